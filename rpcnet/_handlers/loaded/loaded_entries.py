"""The record of a value of a ``@loaded`` method, and the choice of a busy value that has to make room for another.

A ``@loaded`` method loads values such as models, and ``loaded_values.py`` keeps at most ``max_items`` of them. A *use*
is a ``with`` block in which a handler uses a value. The cache only closes a value that has no use.

For example, the only value is the model A, which took 5 s to load, and a call now needs the model B. A stays available
for its first 5 s. Then A is paused, its last use ends, and it is closed to make room for B.

The rules of this file:

* A value whose uses overlap never becomes unused by itself. So it is *paused*: once its current uses have ended, it is
  closed. New uses wait until it is loaded again, after the other values that are waiting for a place.
* Before a busy value may be paused, it has its *quantum*: it stays available for as long as its load took. So at most
  half of the time is spent on loading.
* A use is *stuck* if it has taken twice as long as any earlier use. A value with such a use is not paused. The use may
  never end, as in an endless stream, or it may be waiting for a new use, so that a pause would be a deadlock.
* The load of one value may use another value, and keep it open. The first value is then a *holder* of the second, and
  is paused and closed together with it.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable
from types import TracebackType
from typing import Any, Protocol

import msgspec
import trio

_SHORTEST_QUANTUM = 1.0
"""The least quantum of a busy value in seconds, however fast it was loaded."""
_SHORTEST_PATIENCE = 1.0
"""Seconds before which no use counts as stuck."""


class EntryCache(Protocol):
    """The cache of a value, as other caches use it."""

    name: str

    def evict(self, entry: Entry) -> bool:
        """Close a value unless it is in use, and return whether it will be closed."""

    def resume(self, entry: Entry) -> None:
        """End the pause of a value."""


class Use(msgspec.Struct, eq=False):
    """A block that uses a value, or waits for it."""

    entry: Entry
    call: object
    """The call or batch that the use belongs to, if any."""
    loading: Entry | None
    """The value whose loading method has begun this use, if any."""
    begun: float
    """When the use began, or when its value became available if the use had to wait."""

    @property
    def holder(self) -> Entry | None:
        """The value in ``loading``, from the end of its load until it is closed; None at any other time."""
        entry = self.loading
        return entry if entry is not None and entry.settled.is_set() and not entry.is_closed else None


class Entry(msgspec.Struct, eq=False):
    """A value, from the first call that wants it until it is closed.

    The cache in ``loaded_values.py`` moves an entry through these states::

        state      meaning                                 what marks the entry
        waiting    it needs one of the cache's places      nothing yet
        loading    its loading method runs                 the event `placed` is set
        open       handlers can use the value              `is_open`; the event `settled` is set
        paused     only its current uses continue          still `is_open`; `paused_for` is not empty
        ending     it is being closed, or has failed       `is_ending` instead of `is_open`
        closed     its place is free again                 `is_closed`; `is_ending` stays set

    If a pause is given up, the entry is open again. If the load fails, the entry goes straight to ending.
    """

    cache: EntryCache
    key: Hashable
    start: Callable[[], Any]
    """Calls the loading method with the arguments of this key."""
    uses: dict[Use, None] = msgspec.field(default_factory=dict)
    """The current uses, as an ordered set."""
    value: Any = None
    load_seconds: float = 0.0
    needs_collection: bool = False
    """Whether the closed value may have reference cycles, so that only the garbage collector can free it."""
    is_open: bool = False
    is_ending: bool = False
    """Whether it is being closed or has failed, so that further calls need a new entry."""
    is_closed: bool = False
    paused_for: set[EntryCache] = msgspec.field(default_factory=set)
    """The caches that have paused the value: its own, or the caches of values that it holds. Empty if none has."""
    quantum_begun: float = 0.0
    """When the value was opened, or its last pause was given up."""
    used_at: float = 0.0
    """When the latest use ended."""
    longest_use: float = 0.0
    """The seconds that the longest use has taken so far."""
    error: BaseException | None = None
    traceback: TracebackType | None = None
    """The traceback of the error at the moment when the load failed."""
    placed: trio.Event = msgspec.field(default_factory=trio.Event)
    """Set when the value has got one of the cache's ``max_items`` places, or never will."""
    settled: trio.Event = msgspec.field(default_factory=trio.Event)
    """Set when the value is open, or never will be."""
    changed: trio.Event = msgspec.field(default_factory=trio.Event)
    """Wakes the task of the value, when the value has become unused or is to be closed."""
    scope: trio.CancelScope = msgspec.field(default_factory=trio.CancelScope)
    """Cancels the load if the node stops, or the task of a value that is given up."""
    abandoned: object = None
    """The context manager of a loading method that is a generator. A thread that has outlived its node may still use
    the value, and this reference keeps the garbage collector from closing the generator meanwhile."""

    def drop_reported_error(self) -> None:
        """Forget the error if nobody waits for it. Its traceback refers to this entry, and to the load's variables."""
        if self.is_ending and not self.uses:
            self.error = self.traceback = None

    def with_holders(self) -> list[Entry]:
        """Return this value, its holders, their holders, and so on."""
        group = [self]
        for entry in group:  # The list grows during the loop, so the holders of holders are visited too.
            for use in list(entry.uses):
                if use.holder is not None and use.holder not in group:
                    group.append(use.holder)
        return group

    def active_uses(self) -> list[Use]:
        """Return the uses of this value and of its holders, except uses by holders, which do not end by themselves."""
        return [use for entry in self.with_holders() for use in list(entry.uses) if use.holder is None]


def choose_to_pause(entries: Iterable[Entry], count: int, now: float) -> list[Entry]:
    """Choose up to ``count`` values to pause, and return them together with their holders."""
    ranks: dict[Entry, tuple[bool, bool, float]] = {}
    for entry in entries:
        uses = entry.active_uses()
        is_in_quantum = now < entry.quantum_begun + max(entry.load_seconds, _SHORTEST_QUANTUM)
        is_stuck = any(now - use.begun > max(2 * use.entry.longest_use, _SHORTEST_PATIENCE) for use in uses)
        if not entry.is_open or (uses and is_in_quantum) or is_stuck:
            continue
        # The lowest rank wins. Prefer unused values, then values that are already paused, then values with short uses.
        ranks[entry] = bool(uses), not entry.paused_for, entry.longest_use
    chosen = sorted(ranks, key=ranks.__getitem__)[:count]
    return [member for entry in chosen for member in entry.with_holders()]
