"""Which waiting calls are refused: those that would be late, and those that keep a standing queue long."""

from __future__ import annotations

import math
from collections import defaultdict

import attrs
import pytest

from rpcnet._core.calls.durations import Durations
from rpcnet._core.calls.queue_policy import QueuePolicy

EXPENSIVE, CHEAP = 0, 1


@attrs.define(eq=False)
class Call:
    number: int
    deadline: float
    waits_since: float | None


def calls(count: int, now: float = 0.0, *, timeout: float = 2.0, method: int = EXPENSIVE) -> list[Call]:
    return [Call(method, now + timeout, now) for _ in range(count)]


def measured(*seconds: float, servers: int = 1) -> QueuePolicy:
    policy = QueuePolicy(servers)
    for each in seconds or [0.125] * 3:
        policy.record(EXPENSIVE, each, 0.0)
    policy.review([], [], -0.5)  # the queue is not new
    return policy


def standing(servers: int = 1) -> QueuePolicy:
    """Return a policy whose queue has been too long from 0 s to 2 s."""
    policy = measured(servers=servers)
    for now in (0.0, 1.0, 2.0):
        assert not policy.is_standing
        assert policy.review(calls(30 * servers, now), [], now)
    assert policy.is_standing
    return policy


@pytest.mark.parametrize("servers", [1, 4])
def test_a_burst_is_served_as_far_as_time_allows(servers: int) -> None:
    burst = calls(100)
    refused = measured(servers=servers).review(burst, [], 0.0)
    assert list(refused) == burst[15 * servers :]
    assert set(refused.values()) == {1.875}


def test_calls_without_a_deadline_are_kept_and_delay_the_others() -> None:
    hasty, patient = calls(1), calls(1, timeout=60)
    assert list(measured().review(calls(100, timeout=math.inf) + hasty + patient, [], 0.0)) == hasty


def test_a_cheap_call_is_kept_where_an_expensive_one_is_refused() -> None:
    expensive = calls(1)
    assert list(measured().review(calls(15) + expensive + calls(50, method=CHEAP), [], 0.0)) == expensive


def test_a_call_that_need_not_wait_is_kept_although_its_deadline_is_too_short() -> None:
    second = Call(EXPENSIVE, 0.01, None)
    assert list(measured().review([Call(EXPENSIVE, 0.01, None), second], [], 0.0)) == [second]


@pytest.mark.parametrize("seconds", [(5.0, 5.0), (5.0, 0.001, 0.001)])
def test_a_few_slow_calls_refuse_nothing(seconds: tuple[float, ...]) -> None:
    assert not measured(*seconds).review(calls(100), [], 0.0)


def test_a_new_queue_refuses_nothing_at_first_unless_an_overload_goes_on() -> None:
    policy, burst = measured(), calls(100)
    policy.on_empty(0.0)
    assert not policy.review(burst, [], 0.0)
    assert policy.review(burst, [], 0.4)
    policy.on_empty(0.5)
    assert policy.review(calls(100, 0.6), [], 0.6)


def test_only_the_latest_calls_count_if_they_were_much_faster() -> None:
    assert not measured(*[1.0] * 28, *[0.01] * 4).review(calls(100), [], 0.0)


def test_a_call_of_a_method_whose_costs_vary_may_be_a_fast_one() -> None:
    policy = measured(*[0.001, 10.0] * 8)
    assert not policy.review(calls(1), [(EXPENSIVE, -4.0)], 0.0)


def test_old_costs_are_forgotten() -> None:
    policy = measured()
    assert not policy.review(calls(100, 100.0), [], 100.0)
    policy.record(EXPENSIVE, 0.125, 100.0)
    assert not policy.review(calls(100, 100.0), [], 100.0)


def test_running_calls_delay_the_queue_and_overdue_ones_are_expected_to_go_on() -> None:
    policy = measured(1.0, 1.0, 1.0)
    assert not policy.review(calls(1), [(EXPENSIVE, -0.5)], 0.0)
    assert list(policy.review(calls(1), [(EXPENSIVE, 0.0)], 0.0).values()) == [1.0]
    assert list(policy.review(calls(1), [(CHEAP, -60.0)], 0.0).values()) == [30.0]


def test_a_standing_queue_is_kept_short_for_each_method() -> None:
    admitted, new = calls(5, 1.9), calls(5, 2.1)
    others = calls(20, 2.1, method=CHEAP) + calls(5, 2.1, timeout=60)
    assert list(standing().review(admitted + new + others, [], 2.1)) == new


def test_a_queue_stops_standing_when_its_servers_are_idle() -> None:
    policy = standing()
    policy.on_empty(2.0)
    assert policy.review(calls(10, 2.05), [], 2.05)
    policy.on_empty(2.05)
    policy.on_empty(2.14)
    assert not policy.review(calls(10, 2.15), [], 2.15)


@pytest.mark.parametrize(("free", "stays"), [(1, True), (20, False)])
def test_a_few_idle_servers_of_many_do_not_end_a_standing_queue(free: int, stays: bool) -> None:
    policy = standing(40)
    policy.on_empty(2.0, free)
    assert bool(policy.review(calls(200, 2.5), [], 2.5)) is stays


def test_a_queue_stops_standing_when_it_refuses_nothing() -> None:
    assert not standing().review(calls(10, 4.1), [], 4.1)


def test_a_policy_reads_shared_durations_and_keeps_nothing_for_an_unknown_method() -> None:
    durations = defaultdict(Durations)
    policy = QueuePolicy(1, durations)
    policy.review([], [], -0.5)
    for _ in range(3):
        durations[EXPENSIVE].record(0.125, 0.0)
    assert len(policy.review(calls(30) + calls(1, method=999, timeout=60), [], 0.0)) == 15
    assert (policy.longest(999), list(durations)) == (0, [EXPENSIVE])


def test_a_long_queue_is_reviewed_more_rarely() -> None:
    policy = measured()
    policy.review(calls(1), [], 0.0)
    assert policy.review_at == pytest.approx(0.01, abs=0.001)
    policy.review(calls(10_000), [], 0.0)
    assert policy.review_at > 0.2


@pytest.mark.parametrize(
    ("samples", "longest"), [([], 0), ([3], 3), ([1, 1.3, 0.7], 1.3), ([1, 60, 1.2, 1], 1.2), ([0, 3], 3)]
)
def test_the_longest_call_of_a_method_is_no_outlier(samples: list[float], longest: float) -> None:
    policy = QueuePolicy(1)
    for seconds in samples:
        policy.record(EXPENSIVE, seconds, 0)
    policy.record(CHEAP, 2, 0)
    assert policy.longest(EXPENSIVE) == longest
