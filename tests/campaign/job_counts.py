"""Checks that the callers, the nodes and the handlers of a simulated farm agree on where its jobs are."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, cast
from unittest.mock import patch

import rpcnet
from rpcnet._clients.attempt import Attempt
from rpcnet._core.scheduling.job import OFFERS, Job, JobState, Slots

NEXT = {
    JobState.NEW: {JobState.BOUND, JobState.WAITING, *OFFERS, JobState.RUNNING, JobState.DONE, JobState.NEW},
    JobState.BOUND: {JobState.RUNNING, JobState.DONE},  # its node has another rule than expected
    JobState.WAITING: {JobState.NEW},
    JobState.OFFERED: {JobState.RUNNING, JobState.NEW, JobState.DONE},
    JobState.EARLY: {JobState.RUNNING, JobState.NEW, JobState.DONE},
    JobState.RUNNING: {JobState.NEW, JobState.DONE},
    JobState.DONE: set[JobState](),
}


class JobCounts:
    """Follows the records of all jobs. Violations are collected, because they happen where nothing may raise."""

    def __init__(self) -> None:
        self.violations: list[str] = []
        self.waiting: dict[Job, None] = {}
        self.holders: dict[Slots, dict[Job, None]] = {}

    def note(self, job: Job, state: JobState, slots: Slots | None) -> None:
        if state not in NEXT[job.state] or (slots is not None) != (state in (*OFFERS, JobState.RUNNING)):
            self.violations.append(f"a job moves from {job.state.name} to {state.name} with the slots {slots}")
        self.waiting.pop(job, None)
        if state is JobState.WAITING:
            self.waiting[job] = None
        if job.slots is not None:
            del self.holders[job.slots][job]
            if not self.holders[job.slots]:
                del self.holders[job.slots]  # tests check that connections are freed
        if slots is not None:
            self.holders.setdefault(slots, {})[job] = None

    def check_callers(self) -> Counter[str]:
        """Check that only live attempts count against slots, and return how many have been sent, by node."""
        sent = Counter[str]()
        for slots, jobs in self.holders.items():
            attempts = cast("list[Attempt[Any]]", list(jobs))
            live = [each for each in attempts if each.count_end is not None or each.leave_queue is not None]
            if slots.in_flight != len(live):
                self.violations.append(f"a caller counts {slots.in_flight} jobs on a node, and has {len(live)}")
            sent.update(each.peer.name for each in live if each.peer is not None)
        return sent

    def check(self, service: str, in_handlers: int, *, all_are_awaited: bool = False) -> None:
        """Compare all counts, in a handler that has waited.

        Args:
            service: that of the handler.
            in_handlers: how many of its jobs the handlers of this node are running.
            all_are_awaited: whether each job has taken a slot at its caller, which waits for its end.
        """
        node = rpcnet.current_node()
        on_node, at_callers = node.statistics().running_calls[service], self.check_callers()[node.name]
        if on_node < in_handlers or (all_are_awaited and at_callers < on_node):
            counts = f"its handlers {in_handlers}, and its callers {at_callers}"
            self.violations.append(f"{node.name} counts {on_node} running jobs, {counts}")


current: list[JobCounts] = []
"""The last one is that of the innermost block."""


@contextmanager
def counted_jobs() -> Iterator[JobCounts]:
    """Follow the jobs of the simulations in a block; fail at its end if a count was wrong, or a job is left."""
    counts, move = JobCounts(), Job.move

    def checked(job: Job, state: JobState, slots: Slots | None = None) -> None:
        counts.note(job, state, slots)
        move(job, state, slots)

    current.append(counts)
    try:
        with patch.object(Job, "move", checked):
            yield counts
    finally:
        current.pop()
    counts.check_callers()
    if left := len(counts.waiting) + sum(map(len, counts.holders.values())):
        counts.violations.append(f"{left} jobs still wait or have a slot")
    assert not counts.violations, counts.violations[:5]
