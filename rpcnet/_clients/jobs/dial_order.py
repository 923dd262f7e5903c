"""Gives the slots of a new connection to the oldest jobs that wait for that connection.

A *job* is a call of a method with ``concurrency``, and a worker has a limited number of *slots* for such calls. When
a dial ends, Trio wakes the waiting tasks in any order, so late jobs could take the slots from early jobs. Therefore,
if the worker has three slots, all tasks but the three oldest wait here until those three have gone ahead.

Putting all jobs into the client's queue would order them too, but would cost a round trip.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Awaitable, Callable, Hashable, Iterator
from contextlib import contextmanager
from heapq import nsmallest

import trio

from rpcnet._core.scheduling.job import Job


class _Waiters:
    """The jobs of one method that wait for the same connection.

    ``oldest`` goes through three states:

    1. None: the dial is still running, so the number of slots is unknown.
    2. A set of jobs: the first job to wake has chosen the oldest jobs, one for each slot. Each of them is removed when
       it leaves its ``waiting`` block. All other jobs wait for ``oldest_have_gone``.
    3. Empty: the oldest jobs have gone, ``oldest_have_gone`` is set, and no job waits any more.
    """

    def __init__(self) -> None:
        self.all: set[Job] = set()
        self.oldest: set[Job] | None = None
        self.oldest_have_gone = trio.Event()


class DialOrder:
    """The calls of one client that wait for connections."""

    def __init__(self) -> None:
        self._waiters: defaultdict[Hashable, _Waiters] = defaultdict(_Waiters)

    @contextmanager
    def waiting(self, key: Hashable, job: Job) -> Iterator[Callable[[int], Awaitable[None]]]:
        """Count a job as waiting during the block. ``key`` identifies the node and the method.

        The block gets an async function, which it calls with the number of slots. For that many of the oldest jobs, it
        returns immediately. For the other jobs, it returns when those oldest jobs have left their blocks.
        """
        waiters = self._waiters[key]

        async def let_oldest_pass(slots: int) -> None:
            if waiters.oldest is None:
                waiters.oldest = set(nsmallest(slots, waiters.all, key=lambda waiter: waiter.order))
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
