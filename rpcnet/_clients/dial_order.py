"""Gives the slots of a new connection to the oldest jobs that wait for it, although Trio wakes them in any order.

Sorting all of them in the backlog instead would cost a round trip.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Awaitable, Callable, Hashable, Iterator
from contextlib import contextmanager
from heapq import nsmallest

import trio

from rpcnet._core.scheduling.job import Job


class _Waiters:
    def __init__(self) -> None:
        self.all: set[Job] = set()
        self.oldest: set[Job] | None = None
        """Those that go first, and have not gone yet; None until the number of slots is known."""
        self.oldest_have_gone = trio.Event()


class DialOrder:
    """The calls of one client that wait for connections."""

    def __init__(self) -> None:
        self._waiters: defaultdict[Hashable, _Waiters] = defaultdict(_Waiters)

    @contextmanager
    def waiting(self, key: Hashable, job: Job) -> Iterator[Callable[[int], Awaitable[None]]]:
        """Count a job among those with a key; yield a function that lets so many of the oldest leave first."""
        waiters = self._waiters[key]

        async def let_oldest_pass(slots: int) -> None:
            if waiters.oldest is None:
                waiters.oldest = set(nsmallest(slots, waiters.all, key=lambda each: each.order))
            if waiters.oldest and job not in waiters.oldest:
                await waiters.oldest_have_gone.wait()

        waiters.all.add(job)
        try:
            yield let_oldest_pass
        finally:
            waiters.all.remove(job)
            if waiters.oldest is not None:
                waiters.oldest.discard(job)
                if not waiters.oldest:
                    waiters.oldest_have_gone.set()
            if not waiters.all:
                del self._waiters[key]
