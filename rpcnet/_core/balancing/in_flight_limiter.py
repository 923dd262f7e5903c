"""Client-side load shedding: limits on calls in flight per worker, and a bounded queue for the rest.

The rules of this file:

* A worker at the client's limit gets no more calls; they go to other matching workers.
* When all matching workers are full, calls wait. The slot of a finished call goes to the oldest waiting call that may
  use that worker, not to a new call. Otherwise a caller that makes one call after another would starve all others.
* Workers may join and leave meanwhile. Slots of a new worker go to waiting calls; calls without any worker left are
  woken up.
* Waiting is bounded in number and time. Rejected calls were never sent.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable

import attrs

from rpcnet._util.checks import between
from rpcnet.events import NodeInfo


@attrs.frozen(kw_only=True)
class LoadLimit:
    """How many calls a client has in flight on each worker, and how many may wait."""

    max_in_flight: int = attrs.field(default=100, validator=between(1, 1_000_000))
    """Calls from this client on one worker at once, including streams and retries."""
    max_waiting: int = attrs.field(default=1000, validator=between(0, 1_000_000))
    """Calls that may wait while all matching workers are full; others fail with ``ResourceExhausted`` immediately."""
    max_wait: float = attrs.field(default=5.0, validator=between(0, 3600))
    """Seconds that a call may wait before it fails with ``ResourceExhausted``."""


@attrs.define(eq=False)
class WaitingCall:
    """A call that waits for a slot."""

    group: Hashable
    """Equal for all calls that match the same workers."""
    workers: Callable[[], tuple[NodeInfo, ...]]
    """Returns the workers that match."""
    wake: Callable[[], None]
    """Resumes the call."""
    node: NodeInfo | None = None
    """The worker with the slot, once the call resumes; None if no worker is left."""


class InFlightLimiter:
    """Counts the calls of one client in flight on each worker.

    Args:
        limit: the limits.
    """

    def __init__(self, limit: LoadLimit) -> None:
        self.limit = limit
        """The limits."""
        self._taken: dict[str, int] = {}
        self._full: dict[str, None] = {}
        self._waiting: dict[WaitingCall, None] = {}
        self.shed = 0
        """How many calls were rejected."""

    @property
    def waiting(self) -> int:
        """How many calls wait."""
        return len(self._waiting)

    def free(self, nodes: tuple[NodeInfo, ...]) -> tuple[NodeInfo, ...]:
        """Return the nodes that have a free slot."""
        full = self._full
        return tuple([node for node in nodes if node.id not in full]) if full else nodes

    def take(self, node: NodeInfo) -> None:
        """Begin a call on a node, even on a full one: a call whose worker is chosen is always made."""
        taken = self._taken[node.id] = self._taken.get(node.id, 0) + 1
        if taken >= self.limit.max_in_flight:
            self._full[node.id] = None

    def release(self, node: NodeInfo) -> None:
        """End a call on a node, and pass its slot to the first waiting call that can use it."""
        taken = self._taken[node.id] = self._taken[node.id] - 1
        if taken < self.limit.max_in_flight:
            self._full.pop(node.id, None)
            if self._waiting:
                self.wake_waiting(1)
        if not self._taken[node.id]:
            del self._taken[node.id]

    def wake_waiting(self, most: float = math.inf) -> None:
        """Resume waiting calls, oldest first: those that get a slot, and those without any worker left.

        Must be called when workers have joined, left or changed.

        Args:
            most: how many slots to hand out, if it is known that no more are free.
        """
        full: set[Hashable] = set()
        going: list[WaitingCall] = []
        for call in self._waiting:
            if call.group in full:
                continue
            workers = call.workers()
            if free := self.free(workers):
                call.node = min(free, key=lambda node: self._taken.get(node.id, 0))
                self.take(call.node)
                most -= 1
            elif workers:
                full.add(call.group)
                continue
            going.append(call)
            if most <= 0:
                break
        for call in going:
            del self._waiting[call]
            call.wake()

    def wait(self, call: WaitingCall) -> bool:
        """Queue a call; return False if the queue is full."""
        if len(self._waiting) >= self.limit.max_waiting:
            self.shed += 1
            return False
        self._waiting[call] = None
        return True

    def claim(self, call: WaitingCall) -> NodeInfo | None:
        """Stop waiting, and return the node where the call has a slot. The caller must take that slot immediately.

        None if the call timed out, which counts as rejected, or if no worker is left for it.
        """
        if call.node is not None:
            self._taken[call.node.id] -= 1
        elif call in self._waiting:
            del self._waiting[call]
            self.shed += 1
        return call.node

    def leave(self, call: WaitingCall) -> None:
        """Stop waiting because the call was cancelled."""
        if call.node is None:
            self._waiting.pop(call, None)
        else:
            self.release(call.node)
