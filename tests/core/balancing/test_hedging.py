"""Hedging: the delay before a second attempt, and the limit of hedges."""

from __future__ import annotations

import random
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rpcnet._core.balancing.hedging import HedgePolicy, Hedging, ResponseTimes
from rpcnet.errors import ConfigError

METHOD = ("shop", "find")


@settings(deadline=None)
@given(st.lists(st.floats(1e-4, 100), min_size=20, max_size=500), st.floats(1, 99.9))
def test_percentiles_are_at_most_a_tenth_too_high(times: list[float], share: float) -> None:
    known = ResponseTimes()
    for seconds in times:
        known.add(seconds)
    exact = sorted(times)[min(int(len(times) * share / 100 - 1e-9), len(times) - 1)]
    found = known.percentile(share)
    assert found is not None
    assert exact * 0.999 <= found <= exact * 1.101


def test_percentiles_need_twenty_answers() -> None:
    known = ResponseTimes()
    for _ in range(19):
        known.add(1.0)
    assert known.percentile(50) is None
    known.add(1.0)
    assert known.percentile(50) == pytest.approx(1.0, rel=0.11)


def test_extreme_times_fall_into_the_outermost_buckets() -> None:
    known = ResponseTimes()
    for seconds in (0.0, 1e9) * 20:
        known.add(seconds)
    assert known.percentile(50) == pytest.approx(1e-5)
    assert known.percentile(99) == pytest.approx(1e-5 * 1.1**199)


@pytest.mark.medium
def test_a_method_that_slows_down_is_measured_after_some_thousand_calls() -> None:
    known = ResponseTimes()
    for seconds, calls in ((0.01, 100_000), (1.0, 4000)):
        for _ in range(calls):
            known.add(seconds)
    assert known.percentile(50) == pytest.approx(1.0, rel=0.11)


def test_a_fixed_delay_needs_no_measurements() -> None:
    hedging = Hedging(HedgePolicy(delay=0.25))
    assert hedging.begin(METHOD) == 0.25
    hedging.answered(METHOD, 9.0)
    assert hedging.begin(METHOD) == 0.25


def test_the_delay_is_a_percentile_of_the_methods_times() -> None:
    hedging = Hedging(HedgePolicy(percentile=90, min_delay=0.01))
    assert hedging.begin(METHOD) is None
    for number in range(100):
        hedging.answered(METHOD, 1.0 if number % 20 == 0 else 0.1)
        hedging.answered(("shop", "quick"), 0.0001)
    assert hedging.begin(METHOD) == pytest.approx(0.1, rel=0.11)
    assert hedging.begin(("shop", "quick")) == 0.01
    assert hedging.begin(("shop", "other")) is None


@pytest.mark.medium
def test_cancelled_attempts_do_not_distort_the_delay() -> None:
    hedging = Hedging(HedgePolicy(percentile=90))
    rng = random.Random(1)
    for _ in range(5000):
        seconds = rng.random()
        delay = hedging.begin(METHOD)
        if delay is None or seconds <= delay:
            hedging.answered(METHOD, seconds)
        else:
            hedging.abandoned(METHOD, delay * 1.001, delay)
    assert hedging.begin(METHOD) == pytest.approx(0.9, rel=0.2)


def test_attempts_that_the_caller_cancelled_early_are_not_measured() -> None:
    hedging = Hedging(HedgePolicy())
    for _ in range(100):
        hedging.abandoned(METHOD, 0.1, 0.5)
    assert hedging.begin(METHOD) is None


def test_hedges_stop_when_their_budget_is_empty() -> None:
    hedging = Hedging(HedgePolicy(delay=1, budget_burst=2, budget_ratio=0.5))
    assert [hedging.may_hedge() for _ in range(3)] == [True, True, False]
    hedging.begin(METHOD)
    assert not hedging.may_hedge()
    hedging.begin(METHOD)
    assert hedging.may_hedge()


def test_the_oldest_method_is_forgotten_first() -> None:
    hedging = Hedging(HedgePolicy())
    for method in range(1025):
        for _ in range(20):
            hedging.answered(("shop", str(method)), 0.1)
    assert hedging.begin(("shop", "0")) is None
    assert hedging.begin(("shop", "1")) is not None


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"delay": -1}, "HedgePolicy.delay = -1: must be a number from 0 to 3600, or None"),
        ({"delay": "1"}, "HedgePolicy.delay = '1'"),
        ({"delay": True}, "HedgePolicy.delay = True"),
        ({"percentile": 100}, "HedgePolicy.percentile = 100: must be a number from 1 to 99.9"),
        ({"min_delay": -1}, "HedgePolicy.min_delay = -1"),
        ({"max_hedges": 0}, "HedgePolicy.max_hedges = 0: must be a whole number from 1 to 10"),
        ({"budget_ratio": 2}, "HedgePolicy.budget_ratio = 2"),
        ({"budget_burst": 0.5}, "HedgePolicy.budget_burst = 0.5"),
    ],
)
def test_contradictory_hedging_settings_are_rejected(changes: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError) as caught:
        HedgePolicy(**changes)
    assert message in str(caught.value)
