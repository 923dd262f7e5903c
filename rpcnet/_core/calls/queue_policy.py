"""Decides which of the calls that wait for a thread, a handler slot or the event loop are refused.

In an overload, a call that waits until its deadline passes is useless, and has delayed all calls behind it. It is
better to refuse it early, while another node can still take it. So the owner of a queue regularly asks for a *review*,
which simulates the queue. As in queueing theory, a *server* is whatever runs one call at a time, such as a thread. The
*cost* of a method is the expected duration of its calls, and a call's *timeout* is the time from its arrival in the
queue to its deadline.

The rules of this file:

* Calls start in the order of their arrival. A review predicts when each would start, from the recent costs of the
  calls before it, and refuses the calls that would miss their deadline. So a burst is served as far as time allows.
* A call without a deadline is never refused. Neither is a call that hardly waits: if its deadline is too short for the
  method, that is not an overload. These calls also keep the costs up to date.
* In doubt, a call is kept. The costs are low estimates (``durations.py``), and the call that is being judged is
  expected to be one of the fast calls of its method.
* A method may have become faster, as after a cold start. So a new queue refuses nothing for a fifth of the timeout.
* Reviews take a bounded share of the time: the longer the queue, the rarer they are.

In a lasting overload, these rules alone would keep the queue so long that every call only just meets its deadline. Such
a *standing* queue adds delay but no throughput (Nichols and Jacobson, "Controlling Queue Delay", 2012):

* A queue becomes standing when it refuses a call although it has not been empty for a whole timeout. From then on,
  "standing" names a mode of the policy, which lasts even if the queue runs empty for a moment.
* A standing queue is *kept short*: each method may only queue a tenth of a second of work, and further calls are
  refused even if they would be in time. The limit is per method, so an expensive method cannot crowd out a cheap one.
* The limit spares calls with a much longer timeout than the calls that were late, because the overload does not affect
  their callers. It also spares calls that an earlier review has kept, so the queue shrinks by refusing new arrivals.
* The queue stops standing when the limit leaves servers idle, or when no call has been refused for a while.
"""

from __future__ import annotations

import heapq
import math
from collections import defaultdict
from collections.abc import Collection, Iterable
from typing import Protocol

from .durations import Cost, Durations

GRACE = 0.2
"""The share of a timeout for which a new queue refuses nothing."""
_UNKNOWN = Cost()
_MARGIN = 0.05
"""The share of a timeout that is left for the network and for errors of the prediction."""
_SHORT_QUEUE = 0.1
"""Seconds of work that one method may have in a standing queue.

The same number is also the idle budget: the queue stops standing once ``QueuePolicy._idle`` exceeds it.
"""
_SIMILAR_TIMEOUT = 1.25
"""The limit of a standing queue applies to calls with up to this multiple of the timeout of the refused calls."""
_CALM_AFTER = 1.0
"""An overload counts as over after this many seconds without a refusal, at the earliest."""
_TOLERATED_IDLE = 0.05
"""The share of the servers that may be idle while the queue is kept short."""
# Seconds between two reviews: a fixed part, and a part for each call that the review has looked at.
_REVIEW_INTERVAL = 0.01
_REVIEW_INTERVAL_PER_CALL = 2e-5


class WaitingCall(Protocol):
    """A call in a queue."""

    number: int
    """The number of the call's method."""
    deadline: float
    waits_since: float | None
    """When it entered the queue; None for just now."""


class QueuePolicy:
    """The policy of one queue.

    An overload takes the queue through three states. The *timeout* is that of the call that is being judged.

    1. *Empty*, after :meth:`on_empty`: ``_busy_since`` is infinite.
    2. *New*: the next review sets ``_busy_since``. For the share ``GRACE`` of the timeout, no call is refused, unless
       the last refusal (``_refused_at``) was within ``_CALM_AFTER``.
    3. *Busy*: the calls that would be late are refused.

    *Standing* is a mode in addition to these states, in which calls that would be in time are refused too, to keep the
    queue short. ``_judge`` turns the mode on when a busy queue refuses a late call a whole timeout after
    ``_busy_since``. :meth:`on_empty` does not turn it off, so a queue can be both empty and standing. Only
    ``_begin_review`` does: when servers have been idle for too long (``_idle``), or when the refusals have stopped.

    Args:
        servers: how many calls run at once.
        durations: for how long the calls of each method occupy a server, if the owner records that itself.
    """

    def __init__(self, servers: int, durations: defaultdict[int, Durations] | None = None) -> None:
        self.servers: int = servers
        self._durations = defaultdict(Durations) if durations is None else durations
        self._reviewed_at = -math.inf
        """The time of the last review."""
        self._refused_at = -math.inf
        """The time of the last refusal."""
        self._counted_at = -math.inf
        """The time up to which ``_idle`` has been counted."""
        self._busy_since = math.inf
        """Since when the queue has not been empty; infinite while it is empty."""
        self._free = 0
        """How many servers have been free since ``_counted_at``."""
        self._idle = 0.0
        """For how many seconds the average server has been idle while the queue was kept short.

        The share ``_TOLERATED_IDLE`` is not counted. For example, if 55 % of the servers are free for 0.2 s, that adds
        (0.55 - 0.05) * 0.2 = 0.1. The queue is no longer kept short once the total exceeds ``_SHORT_QUEUE``.
        """
        self._standing_timeout = 0.0
        """The longest timeout of the late calls that have shown the queue to be standing. It has three roles:

        * It is the flag of the mode: the value is 0 unless the queue is standing.
        * Multiplied by ``_SIMILAR_TIMEOUT``, it is the longest timeout of a call to which the limit applies.
        * It is the time without a refusal after which the queue stops standing, unless ``_CALM_AFTER`` is longer.
        """
        self.review_at: float = -math.inf
        """The earliest time for the next review."""

    @property
    def is_standing(self) -> bool:
        """Whether the queue is kept short, as of the last review."""
        return self._standing_timeout > 0.0

    def record(self, method: int, seconds: float, now: float) -> None:
        """Record for how long a call has occupied its server."""
        self._durations[method].record(seconds, now)

    def assume(self, servers: int, seconds: float, now: float) -> None:
        """Set the number of servers, and the seconds that a call takes, instead of measuring them.

        This is for a queue at a caller, which sees no calls run. Such a queue has only one method, with the number 0.
        """
        self.servers = servers
        self._durations[0].assume(seconds, now)

    def longest(self, method: int) -> float:
        """Return the seconds of a method's longest recent call, ignoring outliers; 0 if it has had no call."""
        return self._durations[method].longest if method in self._durations else 0.0

    def on_empty(self, now: float, free: int = 1) -> None:
        """Record that no call waits, and how many servers are free from now on."""
        self._count_idle(now)
        self._busy_since = math.inf
        self._free = free

    def _count_idle(self, now: float) -> None:
        """Add the time since the last count to ``_idle``. Time in which all servers were busy reduces it."""
        if self.is_standing:
            unused = self._free / self.servers - _TOLERATED_IDLE
            self._idle = max(self._idle + unused * (now - self._counted_at), 0.0)
        self._counted_at = now

    def review[C: WaitingCall](
        self, waiting: Collection[C], running: Iterable[tuple[int, float]], now: float
    ) -> dict[C, float]:
        """Return the calls to refuse, each with the seconds that it would still have to wait.

        Args:
            waiting: the queue, oldest first.
            running: the method and the start of each call that occupies a server.
            now: the time, on the clock of the deadlines.
        """
        self._begin_review(now)
        running = list(running)
        methods = {call.number for call in waiting} | {method for method, _ in running}
        costs = {method: self._durations[method].cost(now) for method in methods if method in self._durations}

        # Simulate the queue. ``free_at`` is a heap with the time at which each server is expected to be free.
        free_at = [_expected_end(begun, costs.get(method, _UNKNOWN).mean, now) for method, begun in running]
        # Add the servers that are free now, but no more than the waiting calls can use.
        free_at += [now] * max(min(self.servers - len(free_at), len(waiting)), 0)
        heapq.heapify(free_at)
        queued: dict[int, float] = {}  # By method: the seconds for which its calls so far keep all servers busy.
        refused: dict[C, float] = {}
        for call in waiting:
            cost = costs.get(call.number, _UNKNOWN)
            ahead = queued.get(call.number, 0.0)
            if call.deadline != math.inf and self._judge(call, free_at[0], cost, ahead, now):
                refused[call] = free_at[0] - now
                self._refused_at = now
            else:
                # The call is kept: it takes the server that is free first, and occupies that server for its cost.
                heapq.heapreplace(free_at, free_at[0] + cost.mean)
                queued[call.number] = ahead + cost.mean / self.servers

        self._reviewed_at = now
        self.review_at = now + _REVIEW_INTERVAL + _REVIEW_INTERVAL_PER_CALL * (len(waiting) + len(free_at))
        return refused

    def _begin_review(self, now: float) -> None:
        """Record that calls wait. Stop keeping the queue short if that leaves servers idle, or is no longer needed."""
        self._count_idle(now)
        # A review only happens while calls wait. So the queue is not empty, and no server is free from now on.
        self._busy_since = min(self._busy_since, now)
        self._free = 0
        if self._idle > _SHORT_QUEUE or now - self._refused_at > max(_CALM_AFTER, self._standing_timeout):
            self._idle = 0.0
            self._standing_timeout = 0.0  # The queue is no longer standing.

    def _judge(self, call: WaitingCall, start: float, cost: Cost, ahead: float, now: float) -> bool:
        """Return True to refuse a call. If the refusal shows that the queue is standing, record that too.

        Args:
            call: the waiting call.
            start: when it is expected to start.
            cost: the cost of its method.
            ahead: the seconds of queued work of its own method before it.
            now: the time.
        """
        since = now if call.waits_since is None else call.waits_since
        timeout = call.deadline - since
        margin = _MARGIN * timeout
        # A queue that has only just formed gets a period of grace, unless calls were still refused a moment ago.
        is_new_queue = now < self._busy_since + GRACE * timeout and now - self._refused_at > _CALM_AFTER
        hardly_waits = start - since <= margin
        if is_new_queue or hardly_waits:
            return False

        # ``cost.least`` is the duration of a fast call of the method.
        if start + cost.least > call.deadline - margin:
            # The call would be late. If the queue has lasted for a whole timeout, it is a standing queue.
            if now - self._busy_since >= timeout:
                self._standing_timeout = max(self._standing_timeout, timeout)
            return True

        # The call would be in time, so it is only refused to keep a standing queue short. A caller with much more time
        # than the late calls had is not affected by the overload. While the queue is not standing, `_standing_timeout`
        # is 0, so no caller is affected.
        is_affected = timeout <= self._standing_timeout * _SIMILAR_TIMEOUT
        # A call that arrived before the last review was admitted by that review, and keeps its place while it is in
        # time. `ahead` only counts the call's own method, so that an expensive method cannot crowd out a cheap one.
        return is_affected and since >= self._reviewed_at and ahead > _SHORT_QUEUE


def _expected_end(begun: float, cost: float, now: float) -> float:
    """Return when a running call is expected to end; the more it is overdue, the longer it will probably go on."""
    overdue = now - begun - cost
    return now + overdue / 2 if overdue > 0 else begun + cost
