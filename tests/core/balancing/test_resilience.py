"""A call is repeated only where that can help and can do no harm."""

from __future__ import annotations

import random
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rpcnet._core.balancing.resilience import (
    UNKNOWN_CALLER,
    RetryBudget,
    RetryPolicy,
    RetryState,
    is_insistent,
    may_retry,
)
from rpcnet.errors import (
    Aborted,
    ConfigError,
    DeadlineExceeded,
    Internal,
    InvalidArgument,
    NoWorkers,
    PermissionDenied,
    ResourceExhausted,
    Unauthenticated,
    Unavailable,
)
from rpcnet.events import NodeInfo, NodeState

REFUSED = Unavailable("refused", never_ran=True)
LOST = Unavailable("lost in mid-call")
TOO_LARGE = ResourceExhausted("request of 9 bytes is above the limit of 8", never_ran=True)
TOO_LARGE.is_local = True


def state(policy: RetryPolicy | None = None, budget: RetryBudget | None = None) -> RetryState:
    policy = policy or RetryPolicy()
    return RetryState(policy, budget or RetryBudget(policy))


def delay_of(one: RetryState, error: BaseException = REFUSED, **changes: Any) -> float | None:
    settings_: dict[str, Any] = {"idempotent": False, "rng": random.Random(1), "now": 0.0, **changes}
    return one.on_failure(error, **settings_)


@pytest.mark.parametrize(
    ("error", "idempotent", "expected"),
    [
        (REFUSED, False, True),
        (REFUSED, True, True),
        (LOST, False, False),
        (LOST, True, True),
        (ResourceExhausted("full", never_ran=True), False, True),
        (ResourceExhausted("the handler's own quota"), True, False),
        (Unauthenticated("somebody else answers there", never_ran=True), False, True),
        (Unauthenticated("the handler's own opinion"), True, False),
        (InvalidArgument("wrong", never_ran=True), True, False),
        (DeadlineExceeded("late"), True, False),
        (Internal("bug"), True, False),
        (Aborted("race"), True, False),
        (NoWorkers("none"), True, False),
        (ValueError("mine"), True, False),
        (TOO_LARGE, True, False),
    ],
)
def test_only_calls_that_ran_nowhere_or_are_idempotent_are_retried(
    error: BaseException, idempotent: bool, expected: bool
) -> None:
    assert may_retry(error, idempotent=idempotent) is expected
    assert (delay_of(state(), error, idempotent=idempotent) is not None) is expected


def test_the_first_attempt_counts_towards_the_limit() -> None:
    one = state(RetryPolicy(max_attempts=3))
    assert delay_of(one) is not None
    assert delay_of(one) is not None
    assert delay_of(one) is None
    assert one.failures == 3


def test_a_policy_with_more_attempts_than_the_default_insists_on_them() -> None:
    assert [is_insistent(RetryPolicy(max_attempts=count)) for count in (1, 3, 4)] == [False, False, True]


def test_one_attempt_means_no_retry() -> None:
    assert delay_of(state(RetryPolicy(max_attempts=1))) is None
    assert delay_of(RetryState(RetryPolicy(max_attempts=1), RetryBudget(RetryPolicy()), 10)) is None


@pytest.mark.parametrize("error", [REFUSED, Unauthenticated("another node answers there", never_ran=True)], ids=repr)
def test_attempts_that_did_not_reach_the_node_do_not_count_while_waiting_for_workers(error: BaseException) -> None:
    policy = RetryPolicy(max_attempts=3, budget_burst=2, max_backoff=1)
    budget = RetryBudget(policy)
    one = RetryState(policy, budget, 10)
    for second in range(10):
        assert delay_of(one, error, now=5 + second) is not None
    assert budget.tokens == 2
    assert delay_of(one, LOST, idempotent=True, now=14.5) is not None
    assert delay_of(one, ResourceExhausted("full", never_ran=True), now=14.5) is not None
    assert delay_of(one, LOST, idempotent=True, now=14.5) is None
    assert delay_of(RetryState(policy, budget, 10), now=0, deadline=0) is None


def test_all_attempts_count_after_the_wait_for_workers() -> None:
    one = RetryState(RetryPolicy(), RetryBudget(RetryPolicy()), 10)
    for second in range(10):
        assert delay_of(one, now=second) is not None
    assert delay_of(one, now=10) is None


def test_the_backoff_stays_finite_after_many_failures() -> None:
    assert RetryPolicy(multiplier=10).backoff(100_000) == 2


@settings(deadline=None)
@given(st.integers(1, 20), st.floats(0, 1), st.floats(1, 5), st.integers(0, 1000))
def test_the_backoff_grows_up_to_the_limit_with_full_jitter(
    attempts: int, initial: float, multiplier: float, seed: int
) -> None:
    policy = RetryPolicy(max_attempts=attempts + 1, initial_backoff=initial, max_backoff=1.5, multiplier=multiplier)
    one, rng = state(policy), random.Random(seed)
    for failure in range(1, attempts + 1):
        delay = delay_of(one, rng=rng)
        assert delay is not None
        assert 0 <= delay <= min(1.5, initial * multiplier ** (failure - 1))


def test_jitter_uses_the_whole_range() -> None:
    rng = random.Random(3)
    delays = [delay_of(state(RetryPolicy(initial_backoff=1.0)), rng=rng) or 0.0 for _ in range(200)]
    assert min(delays) < 0.1
    assert max(delays) > 0.9


def test_a_backoff_beyond_the_deadline_is_not_started() -> None:
    policy = RetryPolicy(initial_backoff=1.0)
    budget = RetryBudget(policy)
    rng = random.Random(1)
    wait = random.Random(1).random()
    assert delay_of(state(policy, budget), rng=rng, now=5.0, deadline=5.0 + wait) is None
    assert budget.tokens == policy.budget_burst
    assert delay_of(state(policy, budget), now=5.0, deadline=5.0 + wait + 0.001) == wait


def test_retries_stop_when_the_clients_budget_is_empty() -> None:
    policy = RetryPolicy(budget_burst=2, budget_ratio=0.5)
    budget = RetryBudget(policy)
    outcomes = [delay_of(state(policy, budget)) is not None for _ in range(4)]
    assert outcomes == [True, True, False, False]
    budget.deposit()
    assert delay_of(state(policy, budget)) is None
    budget.deposit()
    assert delay_of(state(policy, budget)) is not None


def test_calls_that_cannot_be_retried_do_not_use_the_budget() -> None:
    policy = RetryPolicy(budget_burst=5)
    budget = RetryBudget(policy)
    delay_of(state(policy, budget), LOST)
    assert budget.tokens == 5


@settings(deadline=None)
@given(st.lists(st.booleans(), max_size=200), st.integers(0, 10), st.floats(0, 1))
def test_retries_never_exceed_burst_and_ratio(steps: list[bool], burst: int, ratio: float) -> None:
    budget = RetryBudget(RetryPolicy(budget_burst=burst, budget_ratio=ratio))
    calls = retries = 0
    for is_call in steps:
        if is_call:
            budget.deposit()
            calls += 1
        else:
            retries += budget.withdraw()
        assert 0 <= budget.tokens <= burst
        assert retries <= burst + calls * ratio + 1e-6


def test_failed_nodes_are_avoided_while_there_are_others() -> None:
    a, b = (
        NodeInfo(id=name, name=name, address="127.0.0.1:1", boot_id=1, incarnation=0, state=NodeState.ALIVE)
        for name in "ab"
    )
    one = state()
    assert one.candidates((a, b)) == (a, b)
    one.avoid("a")
    assert (one.avoids("a"), one.avoids("b")) == (True, False)
    assert one.candidates((a, b)) == (b,)
    assert one.candidates((a,)) == (a,)
    one.avoid("b")
    assert one.candidates((a, b)) == (a, b)
    one.forget("a")
    assert one.candidates((a, b)) == (a,)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"max_attempts": 0}, "RetryPolicy.max_attempts = 0: must be a whole number from 1 to 100"),
        ({"max_attempts": 2.5}, "RetryPolicy.max_attempts = 2.5: must be a whole number"),
        ({"max_attempts": True}, "RetryPolicy.max_attempts = True"),
        ({"initial_backoff": -1}, "RetryPolicy.initial_backoff = -1"),
        ({"initial_backoff": float("nan")}, "RetryPolicy.initial_backoff = nan"),
        ({"max_backoff": 0.01}, "must not be below initial_backoff = 0.05"),
        ({"multiplier": 0.5}, "RetryPolicy.multiplier = 0.5"),
        ({"budget_ratio": 2}, "RetryPolicy.budget_ratio = 2"),
        ({"budget_burst": "x"}, "RetryPolicy.budget_burst = 'x'"),
    ],
)
def test_contradictory_retry_settings_are_rejected(changes: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError) as caught:
        RetryPolicy(**changes)
    assert message in str(caught.value)


def test_each_draining_node_may_refuse_once_without_using_an_attempt_or_the_budget() -> None:
    one, retried = state(RetryPolicy(budget_burst=2)), []
    for node_id in "abcdeaaa":
        one.avoid(node_id)
        retried.append(delay_of(one, Unavailable("the node is draining", never_ran=True)) is not None)
    assert retried == [True] * 7 + [False]


def test_after_a_key_has_moved_the_retry_waits_for_the_news_and_only_avoids_draining_nodes():
    moved = Unavailable("call again")
    moved.key_has_moved = True
    retries = state(RetryPolicy(max_attempts=4))
    delays = []
    draining = Unavailable("b is draining", never_ran=True)
    for node_id, error in [("a", Unavailable("lost")), ("b", draining), ("c", moved)]:
        retries.avoid(node_id)
        delays.append(delay_of(retries, error, idempotent=True))
    assert [delay >= 1 for delay in delays] == [False, False, True]
    assert retries.avoided == ("b",)


@pytest.mark.parametrize(
    ("is_member", "message", "never_ran", "n_retries"),
    [
        (True, f"a {UNKNOWN_CALLER}", True, 14),
        (False, f"a {UNKNOWN_CALLER}", True, 0),
        (True, f"a {UNKNOWN_CALLER}", False, 0),
        (True, "the tags of a do not", True, 0),
    ],
)
def test_only_a_member_that_is_refused_as_unknown_retries_and_needs_no_budget(is_member, message, never_ran, n_retries):
    policy = RetryPolicy(budget_burst=0)
    retries = RetryState(policy, RetryBudget(policy), is_member=is_member)
    *delays, last = [delay_of(retries, PermissionDenied(message, never_ran=never_ran)) for _ in range(n_retries + 1)]
    assert delays == pytest.approx([0.1 * (index + 1) for index in range(n_retries)])
    assert last is None


def test_only_a_refusal_in_a_drain_shows_that_a_node_is_draining():
    one = state(RetryPolicy())
    for node_id, message in [("a", "a is draining"), ("b", "b does not answer")]:
        one.avoid(node_id)
        delay_of(one, Unavailable(message, never_ran=True))
    assert [one.has_found_draining(node_id) for node_id in "abc"] == [True, False, False]
