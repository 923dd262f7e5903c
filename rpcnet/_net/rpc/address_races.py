"""Tries the other IP addresses of a host name while the first handshake of a dial is unanswered.

A dead server is often just silent over UDP, and one handshake would use up all of ``connect_timeout``. So each address
only gets a head start on the next (RFC 8305). The handshakes with the further addresses are called *rivals*::

    first      |------------------------ abandoned
    rival 1         |------------------- abandoned
    rival 2              |--- opens, and takes over the callers

``dialling.py`` treats a rival like a spare handshake: a rival carries no early calls, and the callers move to it only
when it has opened. A call that must not run twice is sent only on an open connection, so it reaches only one server.

The rules of this file:

* Earlier handshakes continue, because the network may just be slow.
* No rival starts while a server is answering.
* All races share one timer, so a dial whose first address answers in time wakes no task.

The head start is a second, or half a second between IPv4 and IPv6 (``client_ports.py``).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Protocol

import msgspec
import trio
from trio.lowlevel import enable_ki_protection

_HEAD_START = 1.0
"""Seconds before the next address is tried. A handshake has sent its first packet three times by then."""


class Handshake(Protocol):
    """What a race needs of a ``DialledSession`` (``dialling.py``)."""

    dialled_at: float
    has_failed: bool

    @property
    def is_answered(self) -> bool: ...

    @property
    def was_open(self) -> bool: ...

    @property
    def is_closed(self) -> bool: ...

    def abandon(self, why: str) -> None: ...


class _Race(msgspec.Struct, eq=False):
    """The further addresses of one dial."""

    untried: list[str]
    """The IP addresses without a handshake, the next one first."""
    next_at: float
    """When the next rival starts; infinity if no address is left."""
    rivals: list[Handshake] = msgspec.field(default_factory=list)


class AddressRaces[H: Handshake]:
    """The dials of one port that have further addresses to try; serve them with :meth:`run`.

    Args:
        connect_timeout: the seconds that a dial may take.
        start_rival: called with a first handshake and an IP address. Returns the new handshake with that address, or
            None if there is no route to it.
    """

    def __init__(self, connect_timeout: float, start_rival: Callable[[H, str], H | None]) -> None:
        self._head_start = min(_HEAD_START, connect_timeout / 2)
        self._start_rival = start_rival
        self._races: dict[H, _Race] = {}
        """The race of each first handshake."""
        self._timer = trio.CancelScope()

    def begin(self, first: H, other_ips: Sequence[str]) -> None:
        """Schedule the rivals of a handshake that has just started."""
        if other_ips:
            self._races[first] = _Race(list(other_ips), first.dialled_at + self._head_start)
            self._set_timer()

    def end(self, first: H) -> None:
        """Abandon the unfinished rivals of a handshake that has opened or ended."""
        race = self._races.pop(first, None)
        if race is None:
            return
        self._set_timer()
        for rival in race.rivals:
            if not (rival.was_open or rival.is_closed):
                rival.abandon("the dial has ended")

    @enable_ki_protection
    async def run(self) -> None:
        """Start each rival when it is due, until cancelled."""
        while True:
            with trio.CancelScope() as self._timer:
                self._set_timer()
                await trio.sleep_forever()
            now = trio.current_time()
            for first, race in list(self._races.items()):
                if race.next_at <= now and first in self._races:  # Starting a rival can end other handshakes.
                    self._advance(first, race, now)

    def _advance(self, first: H, race: _Race, now: float) -> None:
        """Try the next address of a race, unless a server is answering."""
        handshakes: list[Handshake] = [first, *race.rivals]
        is_answering = any(handshake.is_answered and not handshake.is_closed for handshake in handshakes)
        if not (is_answering or first.has_failed):
            rival = self._start_rival(first, race.untried.pop(0))
            if rival is not None:
                race.rivals.append(rival)
        race.next_at = now + self._head_start if race.untried else math.inf

    def _set_timer(self) -> None:
        self._timer.deadline = min((race.next_at for race in self._races.values()), default=math.inf)
