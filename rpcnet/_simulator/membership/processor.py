"""Models an overloaded machine for the membership simulator: every node gets only a small share of a processor.

Normally a simulated node handles each datagram and timer in no time. During ``World.overload``, that work goes through
``Processor`` instead, which delays it. This shows whether the protocol mistakes slow nodes for failed ones.

The rules of this file:

* The event loop of a node runs in *iterations*. An iteration handles all timers that are due, and a limited number of
  datagrams. It lasts as long as the CPU time of this work, divided by the node's share of the processor.
* That duration varies randomly from iteration to iteration, as it does beside other programs.
* Datagrams wait in the node's *inbox*, which stands for its socket, until an iteration reads them. If the inbox is
  full, further datagrams are lost.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Sequence
from itertools import islice
from typing import Protocol

# The CPU time, in seconds, of an empty iteration, of one datagram, and of one request or response on a stream.
_ITERATION = 0.001
_DATAGRAM = 0.0003
_EXCHANGE = 0.005  # This includes a share of the handshake.

_MOST_DATAGRAMS = 64
"""The maximum number of items from the inbox in one iteration."""
_BUFFER = 500
"""The capacity of an inbox, in datagrams. The socket of a real node asks for a larger buffer than the default."""


class Process(Protocol):
    """What a processor knows about a process."""

    number: int
    is_up: bool


class Processor[P: Process]:
    """The processor that all nodes share.

    Args:
        shares: the part of a processor that each node gets on average, by number.
        rng: the random generator.
        after: runs an action after a number of seconds.
        run_timers: runs the timers of a node that are due.
    """

    def __init__(
        self,
        shares: Sequence[float],
        rng: random.Random,
        *,
        after: Callable[[float, Callable[[], None]], None],
        run_timers: Callable[[P], None],
    ) -> None:
        self._after = after
        self._run_timers = run_timers
        self._shares = shares
        self._rng = rng
        self._inboxes: dict[P, deque[tuple[float, Callable[[], None]]]] = {}
        """The work that waits for each node, as pairs of CPU time and action."""
        self._busy: dict[P, None] = {}
        """The nodes that are in an iteration."""

    def receive(self, host: P, handle: Callable[[], None]) -> None:
        """Put a datagram into the socket of a node, if there is room."""
        if len(self._inboxes.get(host, ())) < _BUFFER:
            self._add(host, _DATAGRAM, handle)

    def add(self, host: P, action: Callable[[], None]) -> None:
        """Let a node do something in one of its next iterations. This is never lost, because streams retransmit."""
        self._add(host, _EXCHANGE, action)

    def _add(self, host: P, seconds: float, action: Callable[[], None]) -> None:
        self._inboxes.setdefault(host, deque()).append((seconds, action))
        self.wake(host)

    def wake(self, host: P) -> None:
        """Start an iteration of a node, unless the node is already in an iteration."""
        if host in self._busy:
            return
        self._busy[host] = None
        waiting = list(islice(self._inboxes.get(host, ()), _MOST_DATAGRAMS))
        needed = _ITERATION + sum(seconds for seconds, _ in waiting)
        # The random factor is exponentially distributed, with a mean of 1.
        seconds = needed / self._shares[host.number] * self._rng.expovariate(1.0)
        self._after(seconds, lambda: self._end_iteration(host, len(waiting)))

    def _end_iteration(self, host: P, count: int) -> None:
        """Do the work of an iteration when its time is over: the overdue timers, then ``count`` items from the inbox.

        This is the worst order, because a probe times out although its answer is already waiting.
        """
        del self._busy[host]
        inbox = self._inboxes.get(host, deque())
        handlers = [inbox.popleft() for _ in range(min(count, len(inbox)))]
        if not host.is_up:
            return
        self._run_timers(host)
        for _, handle in handlers:
            handle()
        if inbox:
            self.wake(host)

    def end(self) -> list[tuple[P, Callable[[], None]]]:
        """End the overload, and return the actions that are still waiting, each with its node."""
        waiting = [(host, action) for host, inbox in self._inboxes.items() for _, action in inbox]
        self._inboxes.clear()
        return waiting
