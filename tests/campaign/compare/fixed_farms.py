"""Farms that users have, each with enough jobs that chance hardly moves its figures."""

from __future__ import annotations

from collections.abc import Container
from math import inf
from random import Random
from typing import Any

from campaign.compare.histories import Caller, Event, History, Job, Machine, passing_errors


def _batch(
    count: int,
    seconds: float,
    *,
    invalid: Container[int] = (),
    fails_after: float = 0.05,
    error_rate: float = 0.0,
    interval: float = 0.0,
    first: int = 0,
    starts_at: float = 0.0,
    **options: Any,
) -> Caller:
    """Return a ``scatter``, or calls at an interval. An invalid input fails after a share of a job's time."""
    rng = Random(0)
    jobs = [
        Job(
            first + number,
            seconds * rng.uniform(0.7, 1.3) * (fails_after if number in invalid else 1),
            is_valid=number not in invalid,
            due=number * interval,
            passing_errors=passing_errors(rng, error_rate),
        )
        for number in range(count)
    ]
    return Caller(way="on schedule" if interval else "scatter", jobs=tuple(jobs), starts_at=starts_at, **options)


def _farm(machines: list[int | Machine], caller: Caller, *events: Event, **options: Any) -> History:
    settings: dict[str, Any] = {"is_idempotent": True, "latency": 0.0005, "callers": (caller,)} | options
    return History(
        seed=0,
        kind="broken" if any(each.what in {"raises", "hangs"} for each in events) else "healthy",
        job_seconds=sorted(job.seconds for job in caller.jobs)[len(caller.jobs) // 2],
        machines=tuple(Machine(each) if isinstance(each, int) else each for each in machines),
        events=events,
        **settings,
    )


_LONG_BATCH = _batch(260, 0.2)
_LATE_BATCH = _batch(40, 0.2, first=260, starts_at=1.0)

FARMS = {
    "unequal machines": _farm([2, 2, Machine(4, slowness=3)], _batch(200, 0.2)),
    "short jobs far away": _farm([2, 2], _batch(400, 0.01), latency=0.02),
    "passing errors": _farm([4, 4, 4], _batch(200, 0.3, error_rate=0.2)),
    "a broken node": _farm([4, 4, 4], _batch(200, 0.3, interval=0.06), Event("raises", 0, 0, inf)),
    "no retries": _farm([4, 4, 4], _batch(200, 0.3), Event("raises", 1, 0, inf), is_idempotent=False),
    "a large node is repaired": _farm([12, 2], _batch(200, 1), Event("raises", 2, 0, 3)),
    "a row of invalid inputs": _farm([4, 2, 2], _batch(250, 0.3, invalid=range(40, 100))),
    "inputs that fail late": _farm([12, 1], _batch(200, 0.5, invalid=range(0, 200, 4), fails_after=1)),
    "a short outage": _farm([6, 6, 6], _batch(200, 2), Event("outage", 7, None, 0.7)),
    "lasting overload": _farm([2, 2], _batch(300, 0.3, interval=0.045, timeout=2)),
    "large results": _farm([4, Machine(8, bits_per_second=1e6)], _batch(200, 0.2, result_bytes=70_000)),
    "two callers": _farm([2, 2], _LONG_BATCH, callers=(_LONG_BATCH, _LATE_BATCH)),
    # Datagrams cost much CPU time, and with two equal slots, chance hardly matters even for few jobs.
    "large arguments": _farm([1, 1], _batch(24, 0.3, argument_bytes=70_000), bits_per_second=4e6),
    "256 slots": _farm([64, 64, 64, 64], _batch(512, 2)),
}
