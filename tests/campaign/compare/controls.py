"""Intended changes whose cost has no formula, so that it is measured.

A *control* is the same history, altered so that the release pays what the change must cost. If a caller is worse off
than with the release, but no worse than with the release in a control, that change explains the difference.
"""

from __future__ import annotations

from collections.abc import Callable

import attrs

from campaign.compare.histories import Caller, History, Job
from campaign.compare.intended import V0_5, travels_ahead


@attrs.frozen(kw_only=True)
class Control:
    reason: str
    after: str
    """The last entry of ``RELEASES`` without the change."""
    alter: Callable[[History, Caller], History]
    """Returns the history by which to judge one caller; an equal one if the change does not apply."""


def _with_jobs(history: History, alter: Callable[[Caller, Job], Job]) -> History:
    callers = [attrs.evolve(each, jobs=tuple(alter(each, job) for job in each.jobs)) for each in history.callers]
    return attrs.evolve(history, callers=tuple(callers))


def _with_valid_inputs_of_others(history: History, judged: Caller) -> History:
    if history.limited_by != "concurrency":
        return history
    return _with_jobs(history, lambda caller, job: job if caller is judged else attrs.evolve(job, is_valid=True))


def _with_confirmations(history: History, judged: Caller) -> History:
    def lengthened(caller: Caller, job: Job) -> Job:
        return attrs.evolve(job, seconds=job.seconds + 2 * history.latency) if travels_ahead(history, caller) else job

    return _with_jobs(history, lengthened)


CONTROLS = (
    Control(
        reason="Invalid inputs no longer stall their batch, so other callers share the slots with it as usual.",
        after=V0_5,
        alter=_with_valid_inputs_of_others,
    ),
    Control(
        reason="The round trip that confirms a job can make later ones miss a deadline, or meet a node's end.",
        after=V0_5,
        alter=_with_confirmations,
    ),
)
