"""Counting calls by method, status and duration."""

from __future__ import annotations

from rpcnet._core.calls.call_meter import DURATIONS, OTHER, CallMeter
from rpcnet.errors import Status


def test_a_call_counts_in_the_first_bucket_that_fits() -> None:
    meter = CallMeter(["hello"])
    for seconds in (0.0, DURATIONS[0], DURATIONS[0] * 1.01, DURATIONS[-1] + 1):
        meter.end("hello", seconds, Status.OK)
    assert meter.calls()["hello"].durations == (2, 1, *[0] * (len(DURATIONS) - 2), 1)


def test_statuses_and_durations_are_summed() -> None:
    meter = CallMeter(["hello"])
    for status in (Status.OK, Status.NOT_FOUND, Status.OK, Status.UNAUTHENTICATED):
        meter.end("hello", 0.25, status)
    calls = meter.calls()["hello"]
    assert calls.statuses == {Status.OK: 2, Status.NOT_FOUND: 1, Status.UNAUTHENTICATED: 1}
    assert calls.seconds == 1.0


def test_methods_without_calls_are_omitted() -> None:
    assert CallMeter(["hello"]).calls() == {}


def test_methods_beyond_the_bound_share_one_entry() -> None:
    meter = CallMeter([7], room=1)
    for method in (1, 2, 3, 1, 7):
        meter.end(method, 0.1, Status.OK)
    counts = {name: sum(calls.durations) for name, calls in meter.calls(lambda number: f"m{number}").items()}
    assert counts == {"m7": 1, "m1": 2, OTHER: 2}


def test_waiting_and_running_are_counted_separately_up_to_hours() -> None:
    meter = CallMeter(["job"])
    for seconds, ran in ((7001, 1.0), (7000, None)):
        meter.end("job", seconds, Status.OK)
        meter.split("job", seconds, ran)
    job = meter.calls()["job"]
    assert (job.waits[DURATIONS.index(7200)], job.runs[DURATIONS.index(1)], sum(job.runs)) == (2, 1, 1)


def test_declared_errors_are_counted_by_status_and_name() -> None:
    meter = CallMeter(["hello"])
    for name in ("SoldOut", "Closed", "SoldOut"):
        meter.name_error("hello", Status.NOT_FOUND, name)
        meter.end("hello", 0.25, Status.NOT_FOUND)
    assert meter.calls()["hello"].declared == {Status.NOT_FOUND: {"SoldOut": 2, "Closed": 1}}
