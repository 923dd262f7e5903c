"""How a node measures the stalls of its event loop."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rpcnet._core.membership.stalls import StallMonitor, longest_of_class, stall_class
from rpcnet.events import LocalDegraded


@pytest.mark.parametrize(
    ("seconds", "expected"),
    [(-1, 0), (0, 0), (0.249, 0), (0.25, 0.25), (0.49, 0.25), (0.5, 0.5), (1, 1), (7.9, 4), (64, 64), (1e9, 64)],
)
def test_a_stall_class_is_a_lower_bound_that_doubles(seconds: float, expected: float) -> None:
    assert stall_class(seconds) == expected


def test_nan_is_not_a_stall() -> None:
    assert stall_class(float("nan")) == 0.0


@given(st.floats(0.25, 127.9))
def test_a_stall_never_exceeds_the_bound_of_its_class(seconds: float) -> None:
    assert stall_class(seconds) <= seconds < longest_of_class(stall_class(seconds))


def test_the_class_rises_immediately_and_falls_after_a_quiet_minute() -> None:
    meter = StallMonitor(0.0)
    assert meter.observe(0.01, 1.0) is None
    assert meter.observe(3.0, 10.0) is not None
    assert meter.stall == 2.0
    assert meter.observe(5.0, 11.0) is not None
    assert meter.stall == 4.0
    changes = [now for now in range(12, 300) if meter.observe(0.0, float(now)) is not None]
    assert changes == [120]
    assert meter.stall == 0.0


def test_the_class_falls_to_the_longest_recent_stall() -> None:
    meter = StallMonitor(0.0)
    meter.observe(9.0, 1.0)
    lateness = {now: 0.6 if now % 30 == 0 else 0.0 for now in range(2, 400)}
    changes = [(now, meter.stall) for now, late in lateness.items() if meter.observe(late, float(now)) is not None]
    assert changes == [(120, 0.5)]


def test_one_stall_per_minute_does_not_make_the_class_oscillate() -> None:
    meter = StallMonitor(0.0)
    meter.observe(2.0, 30.0)
    changes = [meter.observe(2.0 if now % 60 == 31 else 0.0, float(now)) for now in range(31, 1000)]
    assert not any(change is not None for change in changes)


def test_old_stalls_do_not_count_after_a_long_silence() -> None:
    meter = StallMonitor(0.0)
    meter.observe(9.0, 1.0)
    assert meter.observe(0.0, 1000.0) is not None
    assert meter.stall == 0.0


def test_the_application_is_notified_once_with_the_blocking_handler() -> None:
    watch = StallMonitor(0.0)
    assert watch.observe(0.6, 1.0) == []
    watch.record_handler("work.crunch", 1.5, 3.0)
    (event,) = watch.observe(1.5, 3.2) or []
    assert event == LocalDegraded(stall=1.0, handler="work.crunch", at=3.2)
    assert watch.observe(5.0, 9.0) == []
    assert watch.observe(0.0, 200.0) == []
    assert watch.stall == 0.0
    (again,) = watch.observe(2.5, 300.0) or []
    assert isinstance(again, LocalDegraded)
    assert again.handler is None


def test_a_blocking_handler_counts_even_if_no_tick_was_late() -> None:
    watch = StallMonitor(0.0)
    watch.record_handler("work.crunch", 0.6, 1.0)
    assert watch.needs_fast_ticks
    assert watch.observe(0.0, 1.1) == []
    assert watch.stall == 0.5
    assert watch.observe(0.0, 130.0) == []
    assert not watch.needs_fast_ticks


def test_a_node_is_punctual_again_ten_seconds_after_its_last_stall() -> None:
    watch = StallMonitor(0.0)
    for now, lateness in ((1.0, 0.0), (2.0, 0.6), (8.0, 0.3), (17.0, 0.0), (18.0, 0.0)):
        watch.observe(lateness, now)
        assert watch.needs_fast_ticks is (now not in (1.0, 18.0))
    assert watch.stall == 0.5


def test_a_tick_within_the_same_class_emits_no_event() -> None:
    watch = StallMonitor(0.0)
    assert watch.observe(0.1, 1.0) is None
    assert watch.observe(0.3, 1.0) == []
    assert watch.observe(0.3, 1.0) is None


def test_repeated_stalls_are_added_up_but_not_the_longest() -> None:
    meter = StallMonitor(0.0)
    meter.observe(2.0, 1.0)
    assert meter.repeated == 0.0
    for now in range(2, 12):
        meter.observe(0.3 if now % 2 else 0.01, float(now))
    assert meter.repeated == pytest.approx(1.5)
    meter.observe(0.2, 61.0)
    assert meter.repeated == pytest.approx(1.7)
    meter.observe(0.0, 122.0)
    assert meter.repeated == 0.0
