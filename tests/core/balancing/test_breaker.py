"""Nodes that fail calls get none for a while, and then a few to try them."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rpcnet._core.balancing.breaker import Breakers, CircuitBreaker, Verdict, verdict_on
from rpcnet._core.balancing.ejections import Ejections
from rpcnet.errors import (
    CallCancelled,
    ConfigError,
    DeadlineExceeded,
    Internal,
    InvalidArgument,
    NotFound,
    ResourceExhausted,
    StatusError,
    Unauthenticated,
    Unavailable,
)
from rpcnet.events import NodeInfo, NodeState

SUCCEEDED, FAILED, UNKNOWN = Verdict.SUCCEEDED, Verdict.FAILED, Verdict.UNKNOWN
POLICY = CircuitBreaker(failures=3, ejection=5, max_ejection=15, window=10)


def node(name: str, boot_id: int = 1) -> NodeInfo:
    return NodeInfo(id=name, name=name, address="127.0.0.1:1", boot_id=boot_id, incarnation=0, state=NodeState.ALIVE)


A, B, C, D = NODES = tuple(node(name) for name in "abcd")


class Client:
    """Breakers with their table, whose attempts take no time."""

    def __init__(self, policy):
        self.table = Ejections(policy.probes, policy.max_ejected)
        self.breakers = Breakers(policy, self.table)

    ejected = property(lambda self: tuple(each.node.id for each in self.table.current.values()))
    ejections = property(lambda self: self.table.count)

    def candidates(self, nodes, now):
        if now and self.table.due() <= now:
            self.table.on_time(now)
        return self.table.usable("shop.buy", nodes)

    def begin(self, one, now):
        if now:
            self.candidates((), now)
        self.table.begin(one, "shop.buy", now)

    def end(self, one, verdict, now):
        self.breakers.end(one, verdict, now, now)


def fail(breakers: Client, one: NodeInfo, now: float, times: int = 3) -> None:
    for _ in range(times):
        breakers.begin(one, now)
        breakers.end(one, FAILED, now)


def local(error: StatusError) -> StatusError:
    error.is_local = True
    return error


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (None, SUCCEEDED),
        (Unavailable("lost"), FAILED),
        (Unavailable("refused", never_ran=True), FAILED),
        (DeadlineExceeded("late"), FAILED),
        (ResourceExhausted("the node is full", never_ran=True), FAILED),
        (ResourceExhausted("the handler's own quota"), SUCCEEDED),
        (local(ResourceExhausted("the request is too large", never_ran=True)), UNKNOWN),
        (Unauthenticated("somebody else answers there", never_ran=True), FAILED),
        (Unauthenticated("the handler's own opinion"), SUCCEEDED),
        (Internal("a bug"), SUCCEEDED),
        (InvalidArgument("wrong", never_ran=True), SUCCEEDED),
        (NotFound("no such thing"), SUCCEEDED),
        (CallCancelled("the caller gave up"), UNKNOWN),
    ],
)
def test_only_errors_that_concern_the_node_count_as_failures(error: StatusError | None, expected: Verdict) -> None:
    assert verdict_on(error) is expected


def test_a_node_is_ejected_after_consecutive_failures() -> None:
    breakers = Client(POLICY)
    fail(breakers, A, 0, times=2)
    breakers.end(A, SUCCEEDED, 0)
    fail(breakers, A, 0, times=2)
    assert breakers.candidates(NODES, 0) is NODES
    fail(breakers, A, 0, times=1)
    assert breakers.candidates(NODES, 0) == (B, C, D)
    assert breakers.candidates(NODES, 0) is breakers.candidates(NODES, 1)
    assert (breakers.ejected, breakers.ejections) == (("a",), 1)


def test_a_node_is_ejected_when_too_many_of_its_calls_fail() -> None:
    breakers = Client(CircuitBreaker(failures=100, failure_ratio=0.5, min_calls=10, window=10))
    for number in range(9):
        breakers.end(A, FAILED if number % 2 == 0 else SUCCEEDED, number)
    assert not breakers.ejected
    breakers.end(A, SUCCEEDED, 9)
    assert not breakers.ejected, "a call that succeeds ejects nobody"
    breakers.end(A, FAILED, 9)
    assert breakers.ejected == ("a",)


def test_failures_before_the_window_do_not_count() -> None:
    breakers = Client(CircuitBreaker(failures=100, failure_ratio=0.5, min_calls=10, window=10))
    for at, verdict, times in ((0, FAILED, 9), (16, SUCCEEDED, 1), (21, FAILED, 7), (26, FAILED, 1), (31, FAILED, 1)):
        for _ in range(times):
            breakers.end(A, verdict, at)
        assert not breakers.ejected
    for _ in range(8):
        breakers.end(A, FAILED, 32)
    assert breakers.ejected == ("a",)


def test_a_successful_probe_restores_an_ejected_node() -> None:
    breakers = Client(CircuitBreaker(failures=3, ejection=5, probes=2))
    fail(breakers, A, 0)
    assert A not in breakers.candidates(NODES, 4.9)
    for _ in range(2):
        assert breakers.candidates(NODES, 5) is NODES
        breakers.begin(A, 5)
    assert A not in breakers.candidates(NODES, 5)
    breakers.end(A, UNKNOWN, 5)
    assert breakers.ejected == ("a",)
    breakers.end(A, SUCCEEDED, 5.1)
    assert breakers.candidates(NODES, 5.1) is NODES
    assert not breakers.ejected


def test_a_node_that_fails_again_is_ejected_for_twice_as_long() -> None:
    breakers, now = Client(POLICY), 0.0
    fail(breakers, A, now)
    for seconds in (5, 10, 15, 15):
        assert A not in breakers.candidates(NODES, now + seconds - 0.1)
        now += seconds
        assert A in breakers.candidates(NODES, now)
        fail(breakers, A, now, times=1)
    assert breakers.ejections == 5


def test_a_node_whose_probes_never_end_is_probed_again() -> None:
    breakers = Client(POLICY)
    fail(breakers, A, 0)
    breakers.begin(A, 6)
    assert A not in breakers.candidates(NODES, 10.9)
    assert A in breakers.candidates(NODES, 11)


def test_calls_from_before_the_ejection_change_nothing() -> None:
    breakers = Client(POLICY)
    fail(breakers, A, 0)
    for verdict in (SUCCEEDED, FAILED, FAILED, FAILED, FAILED):
        breakers.begin(A, 1)
        breakers.end(A, verdict, 1)
    assert (breakers.ejected, breakers.ejections) == (("a",), 1)
    assert A in breakers.candidates(NODES, 5)


def test_only_a_share_of_the_nodes_is_skipped() -> None:
    breakers = Client(POLICY)
    for one in (C, A, B):
        fail(breakers, one, 0)
    assert breakers.candidates(NODES, 1) == (B, D)
    assert breakers.candidates((A, B, D), 1) == (B, D)
    assert breakers.candidates((A, B), 1) == (B,)


def test_calls_continue_if_no_other_node_is_left() -> None:
    breakers = Client(CircuitBreaker(failures=1, max_ejected=1))
    for one in NODES:
        fail(breakers, one, 0, times=1)
    assert breakers.candidates(NODES, 1) == NODES
    assert breakers.candidates((A,), 1) == (A,)


def test_a_restarted_node_has_a_clean_record() -> None:
    breakers = Client(POLICY)
    fail(breakers, A, 0)
    again = node("a", boot_id=2)
    assert breakers.candidates((again, B), 1) == (again, B)


def test_a_long_success_resets_the_ejection_time() -> None:
    breakers = Client(POLICY)
    fail(breakers, A, 0)
    breakers.begin(A, 5)
    breakers.end(A, SUCCEEDED, 5)
    fail(breakers, A, 100)
    assert A in breakers.candidates(NODES, 105)


@pytest.mark.slow
def test_the_number_of_remembered_failures_is_bounded() -> None:
    breakers = Client(CircuitBreaker(failures=1))
    many = [node(str(number)) for number in range(5000)]
    for one in many:
        fail(breakers, one, 0, times=1)
    assert len(breakers.ejected) == 4096
    assert "0" not in breakers.ejected
    for first in range(300):
        breakers.candidates((A, B, many[first]), 1)
    assert len(breakers.table._usable) <= 256


@settings(deadline=None)
@given(st.lists(st.tuples(st.integers(0, 3), st.sampled_from(Verdict), st.floats(0, 5)), max_size=200))
def test_at_least_half_of_the_workers_always_remain(
    steps: list[tuple[int, Verdict, float]],
) -> None:
    breakers, now = Client(CircuitBreaker(failures=1, ejection=1, max_ejection=8)), 0.0
    for number, verdict, pause in steps:
        now += pause
        assert len(breakers.candidates(NODES, now)) >= 2
        breakers.begin(NODES[number], now)
        breakers.end(NODES[number], verdict, now)
    assert breakers.candidates(NODES, now + 8) == NODES


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"failures": 0}, "CircuitBreaker.failures = 0: must be a whole number from 1 to 1000000"),
        ({"failure_ratio": 0}, "CircuitBreaker.failure_ratio = 0"),
        ({"min_calls": 0.5}, "CircuitBreaker.min_calls = 0.5"),
        ({"window": 0}, "CircuitBreaker.window = 0"),
        ({"ejection": 0}, "CircuitBreaker.ejection = 0"),
        ({"ejection": 100}, "CircuitBreaker.max_ejection = 60.0: must not be below ejection = 100"),
        ({"probes": 0}, "CircuitBreaker.probes = 0"),
        ({"max_ejected": 2}, "CircuitBreaker.max_ejected = 2"),
    ],
)
def test_contradictory_breaker_settings_are_rejected(changes: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError) as caught:
        CircuitBreaker(**changes)
    assert message in str(caught.value)
