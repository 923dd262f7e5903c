"""The exceptions: intended changes that make a measure worse than in a release, each with its reason.

An exception is as narrow as its reason. It names the last release without the change, and raises the value of that
release only by what the change must cost, so that further harm in the same history is still found.
"""

from __future__ import annotations

import math
from collections.abc import Callable

import attrs

from campaign.compare.histories import Caller, History
from campaign.compare.measures import Measure

V0_4, V0_5 = "cb6e9977", "90f23570"


@attrs.frozen(kw_only=True)
class Change:
    reason: str
    after: str
    """The last entry of ``RELEASES`` without it."""
    measures: set[Measure]
    applies: Callable[[History], bool]
    expected: Callable[[History, Caller, float], float]
    """Returns the value that is now intended, given that of the release."""


def _retries(history: History) -> int:
    return (history.max_attempts or 3) - 1


def _invalid_seconds(history: History) -> list[float]:
    return [job.seconds + 4 * history.latency for job in history.jobs if not job.is_valid]


def _with_further_work(history: History, caller: Caller, seconds: float) -> float:
    gone = {event.machine for event in history.events if event.what in {"drain", "kill"}}
    capacity = sum(each.slots / each.slowness for at, each in enumerate(history.machines) if at not in gone)
    return seconds + _retries(history) * sum(_invalid_seconds(history)) / capacity


def _with_later_errors(history: History, caller: Caller, seconds: float) -> float:
    slowest = max(each.slowness for each in history.machines)
    backoff = sum(0.05 * (1 << retry) for retry in range(_retries(history)))
    own = sum(not job.is_valid for job in caller.jobs)
    in_turn = own if caller.way == "one by one" else min(own, 1)
    return seconds + in_turn * (_retries(history) * max(_invalid_seconds(history)) * slowest + backoff)


def _retries_jobs(history: History) -> bool:
    return history.is_idempotent and history.limited_by == "concurrency" and history.kind != "gateway"


def _retries_invalid_inputs(history: History) -> bool:
    return _retries_jobs(history) and not all(job.is_valid for job in history.jobs)


def _pauses_without_proof(history: History) -> bool:
    is_repeated = history.is_idempotent and history.max_attempts != 1
    has_invalid_inputs = not all(job.is_valid for job in history.jobs)
    return history.limited_by == "concurrency" and has_invalid_inputs and not is_repeated


def _with_pauses(history: History, caller: Caller, seconds: float) -> float:
    """A pause lasts while another place is sound, and so at most until its job has ended."""
    return seconds + max(job.seconds for job in history.jobs) * max(each.slowness for each in history.machines)


def _uses_all_attempts(history: History) -> bool:
    return _retries_jobs(history) and (history.max_attempts or 3) > 3


def _with_further_uploads(history: History, seconds: float) -> float:
    """The release makes an attempt on each machine, and each further one sends the arguments again."""
    further = max(_retries(history) + 1 - len(history.machines), 0)
    size = sum(each.argument_bytes for each in history.callers for job in each.jobs if not job.is_valid)
    return seconds + further * size * 8 / (history.bits_per_second or math.inf)


def _seconds_to_repairs(history: History) -> list[float]:
    return [event.seconds for event in history.events if event.what == "raises" and event.seconds != math.inf]


def _with_a_late_trial(history: History, caller: Caller, seconds: float) -> float:
    """The trial follows after 5 s or three jobs, or after as long as the machine has failed."""
    return seconds + max(5, 3 * history.job_seconds, *_seconds_to_repairs(history))


def travels_ahead(history: History, caller: Caller) -> bool:
    """Return whether the jobs of a caller are sent before their slot is free, and then need a confirmation."""
    return history.limited_by != "cores" and not history.is_idempotent and caller.argument_bytes > 16 << 10


def _with_confirmations(history: History, caller: Caller, seconds: float) -> float:
    travel_ahead = len(caller.jobs) if travels_ahead(history, caller) else 0
    return seconds + travel_ahead * 2 * history.latency / sum(each.slots for each in history.machines)


def _killed_slots(history: History) -> int:
    killed = {event.machine for event in history.events if event.what == "kill"}
    return sum(each.slots for at, each in enumerate(history.machines) if at in killed)


def _with_all_retries(history: History, caller: Caller, reruns: float) -> float:
    is_cut_short = caller.timeout or history.has("drain", "kill")
    return _retries(history) * sum(not job.is_valid for job in caller.jobs) if is_cut_short else reruns


CHANGES = (
    Change(
        reason="An idempotent job that raises is tried elsewhere, because its machine may be broken.",
        after=V0_4,
        measures={Measure.INVALID_RERUNS},
        applies=_retries_invalid_inputs,
        expected=lambda history, caller, _: _retries(history) * sum(not job.is_valid for job in caller.jobs),
    ),
    Change(
        reason="These further runs of invalid inputs take time.",
        after=V0_4,
        measures={Measure.MEAN_WAIT, Measure.DURATION},
        applies=_retries_invalid_inputs,
        expected=_with_further_work,
    ),
    Change(
        reason="The error of an invalid input arrives after its last attempt.",
        after=V0_4,
        measures={Measure.DURATION},
        applies=_retries_invalid_inputs,
        expected=_with_later_errors,
    ),
    Change(
        reason="Without validate_once, a model with a before validator is validated in several forms, to compare them.",
        after=V0_4,
        measures={Measure.GOOD_RERUNS, Measure.INVALID_RERUNS},
        applies=lambda history: "before validator" in history.features and "validate_once" not in history.features,
        expected=lambda history, caller, _: math.inf,
    ),
    Change(
        reason="A good idempotent job that raises on a broken machine, or without its database, is tried again too.",
        after=V0_4,
        measures={Measure.GOOD_RERUNS},
        applies=lambda history: _retries_jobs(history) and history.has("outage", "raises", "hangs"),
        expected=lambda history, caller, _: _retries(history) * sum(job.is_valid for job in caller.jobs),
    ),
    Change(
        reason="Invalid inputs pause a node if jobs are not repeated, since a lost job is worse than a late one.",
        after=V0_4,
        measures={Measure.MEAN_WAIT, Measure.DURATION},
        applies=_pauses_without_proof,
        expected=_with_pauses,
    ),
    Change(
        reason="Such a pause, or the retries of invalid inputs, can move good jobs into an outage.",
        after=V0_4,
        measures={Measure.FAILED},
        applies=lambda history: (
            (_pauses_without_proof(history) or _retries_invalid_inputs(history)) and history.has("outage")
        ),
        expected=lambda history, caller, failed: failed + sum(each.slots for each in history.machines),
    ),
    Change(
        reason="A machine that is broken or lacks its database fails first attempts until one has succeeded elsewhere.",
        after=V0_5,
        measures={Measure.GOOD_RERUNS},
        applies=lambda history: _retries_jobs(history) and history.has("raises", "outage"),
        expected=lambda history, caller, reruns: reruns + sum(job.is_valid for job in caller.jobs),
    ),
    Change(
        reason="If it has failed all first attempts, its repair is noticed late, because frequent trials lose jobs.",
        after=V0_5,
        measures={Measure.MEAN_WAIT, Measure.DURATION},
        applies=lambda history: _retries_jobs(history) and bool(_seconds_to_repairs(history)),
        expected=_with_a_late_trial,
    ),
    Change(
        reason="Invalid inputs no longer pause nodes, so more of their retries start before a deadline, drain or kill.",
        after=V0_5,
        measures={Measure.INVALID_RERUNS},
        applies=_retries_invalid_inputs,
        expected=_with_all_retries,
    ),
    Change(
        reason="For the same reason, a node that is killed may be running good jobs, which are repeated elsewhere.",
        after=V0_5,
        measures={Measure.GOOD_RERUNS},
        applies=lambda history: _retries_invalid_inputs(history) and history.has("kill"),
        expected=lambda history, caller, reruns: reruns + _killed_slots(history),
    ),
    Change(
        reason="If one of two nodes restarts, it is a third place for the invalid inputs that are left.",
        after=V0_5,
        measures={Measure.INVALID_RERUNS},
        applies=lambda history: _retries_jobs(history) and history.has("restart") and len(history.machines) == 2,
        expected=lambda history, caller, reruns: 1.3 * reruns,
    ),
    Change(
        reason="Jobs that outlast an outage return to the repaired one of two nodes, and so do invalid inputs.",
        after=V0_5,
        measures={Measure.INVALID_RERUNS},
        applies=lambda history: _retries_jobs(history) and history.has("outage") and len(history.machines) == 2,
        expected=lambda history, caller, reruns: 1.6 * reruns,
    ),
    Change(
        reason="A job uses all attempts of a policy with more than three, so that it outlasts an outage.",
        after=V0_5,
        measures={Measure.INVALID_RERUNS},
        applies=_uses_all_attempts,
        expected=lambda history, caller, _: _retries(history) * sum(not job.is_valid for job in caller.jobs),
    ),
    Change(
        reason="These further attempts take time.",
        after=V0_5,
        measures={Measure.MEAN_WAIT, Measure.DURATION},
        applies=lambda history: _uses_all_attempts(history) and _retries_invalid_inputs(history),
        expected=lambda history, caller, seconds: _with_later_errors(
            history, caller, _with_further_work(history, caller, _with_further_uploads(history, seconds))
        ),
    ),
    Change(
        reason="A good job that has failed in an outage uses them too.",
        after=V0_5,
        measures={Measure.GOOD_RERUNS},
        applies=lambda history: _uses_all_attempts(history) and history.has("outage"),
        expected=lambda history, caller, reruns: reruns * _retries(history) / max(len(history.machines) - 1, 1),
    ),
    Change(
        reason="A first batch starts in order. Here it misses an outage, and its 19 saved jobs delay the others.",
        after=V0_5,
        measures={Measure.FAILED, Measure.NEVER_RAN, Measure.MEAN_WAIT, Measure.DURATION},
        applies=lambda history: history.seed == 116,
        expected=lambda history, caller, value: value + sum(job.seconds for job in history.callers[0].jobs),
    ),
    Change(
        reason="Each invalid input is tried on both small machines here, since the large one has had no success since.",
        after=V0_4,
        measures={Measure.DURATION},
        applies=lambda history: history.seed == 195,
        expected=lambda history, caller, seconds: seconds + sum(_invalid_seconds(history)),
    ),
    Change(
        reason="The release meets a deadline by 2 ms here, with first uploads that now start in another order.",
        after=V0_5,
        measures={Measure.FAILED},
        applies=lambda history: history.seed == 1071,
        expected=lambda history, caller, failed: failed + 2,
    ),
    Change(
        reason="A job that has travelled ahead and is not idempotent waits a round trip, so that it is not lost.",
        after=V0_5,
        measures={Measure.MEAN_WAIT, Measure.DURATION},
        applies=lambda history: history.limited_by in {"concurrency", "threads"} and not history.is_idempotent,
        expected=_with_confirmations,
    ),
    Change(
        reason="That also delays the second failure of a broken node here, so it gets one more job before its pause.",
        after=V0_5,
        measures={Measure.FAILED},
        applies=lambda history: history.seed == 657,
        expected=lambda history, caller, failed: failed + 1,
    ),
    Change(
        reason="Failed jobs no longer multiply offers and clog the link, so six more arrive during an outage here.",
        after=V0_5,
        measures={Measure.FAILED},
        applies=lambda history: history.seed == 173,
        expected=lambda history, caller, failed: failed + 6,
    ),
    Change(
        reason="With the same correction, the one slot of a node always has a good job here when that node restarts.",
        after=V0_5,
        measures={Measure.GOOD_RERUNS},
        applies=lambda history: history.seed == 283,
        expected=lambda history, caller, reruns: max(reruns, 1),
    ),
    Change(
        reason="The first uploads of another caller hold all slots here. In the release, they do so in fewer runs.",
        after=V0_5,
        measures={Measure.MEAN_WAIT, Measure.DURATION},
        applies=lambda history: history.seed == 733,
        expected=lambda history, caller, seconds: seconds + 6 * 62_500 * 8 / 2e6,
    ),
    Change(
        reason="After a row of invalid inputs, a broken node gets one more trial, in case the others have broken.",
        after=V0_5,
        measures={Measure.FAILED},
        applies=lambda history: _pauses_without_proof(history) and history.has("raises"),
        expected=lambda history, caller, failed: failed + 1,
    ),
    Change(
        reason="Uploads on a fast link no longer take turns. That saves three jobs here, and costs another caller one.",
        after=V0_5,
        measures={Measure.FAILED},
        applies=lambda history: history.seed == 1835,
        expected=lambda history, caller, failed: max(failed, 1),
    ),
    Change(
        reason="Invalid inputs no longer pause the only working node here, so they take turns with good jobs.",
        after=V0_5,
        measures={Measure.MEAN_WAIT},
        applies=lambda history: history.seed == 2027,
        expected=lambda history, caller, seconds: seconds + 2 * history.job_seconds,
    ),
    Change(
        reason="An outage pauses no node without proof, so a job here can use all three attempts before its end.",
        after=V0_5,
        measures={Measure.FAILED},
        applies=lambda history: history.seed == 2080,
        expected=lambda history, caller, failed: failed + 1,
    ),
)
