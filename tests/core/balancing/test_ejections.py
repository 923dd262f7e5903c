"""Which nodes a client avoids, why, and how they come back."""

from __future__ import annotations

import math
from random import Random

import attrs
import pytest

from rpcnet._core.balancing.balancing import WorkerView
from rpcnet._core.balancing.capacity import Capacities
from rpcnet._core.balancing.ejections import ALL_METHODS, Ejection, Ejections, Reason, Tie
from rpcnet._core.balancing.failing import FAILING_TAG, Announcements, FailingMethods
from rpcnet._core.balancing.outliers import Outliers
from rpcnet._core.balancing.redialling import Redialling
from rpcnet._core.balancing.resilience import Prospect, RetryBudget, RetryPolicy, RetryState
from rpcnet._core.balancing.strategies import PreferZone
from rpcnet.errors import Hop, Internal, Unavailable
from rpcnet.events import NodeInfo, NodeState

READ, WRITE = "Store.read", "Store.write"
A, B, C, D = NODES = tuple(
    NodeInfo(id=name, name=name, address="127.0.0.1:1", boot_id=1, incarnation=0, state=NodeState.ALIVE)
    for name in "abcd"
)


@pytest.fixture
def table():
    return Ejections(1, 0.5)


@pytest.fixture
def outliers(table):
    made = Outliers(READ, table)
    for node in NODES * 5:
        made.succeeded(node, -0.1, 0)
    return made


def fail(outliers, node, now=0.0, times=1, key=None):
    for _ in range(times):
        outliers.failed(node, Reason.ERRORS, now, now, key=key, is_repeatable=False)


def test_two_failures_eject_a_node_for_one_method_if_its_peers_have_none(table, outliers):
    fail(outliers, A)
    assert not outliers.is_ejected(A)
    fail(outliers, A, times=1000)
    assert table.usable(READ, NODES) == (B, C, D)
    assert table.usable(WRITE, NODES) is NODES
    assert table.count == 1
    assert outliers.works_elsewhere(A)


def test_pauses_double_until_a_trial_succeeds(table, outliers):
    fail(outliers, A, times=2)
    outliers.succeeded(A, -1, 1)  # it began before the ejection
    for due in (4, 12, 28, 58, 88):
        assert table.due() == due
        table.on_time(due)
        assert table.usable(READ, NODES) is NODES
        table.begin(A, READ, due)
        assert A not in table.usable(READ, NODES)
        fail(outliers, A, due)
    for _ in range(20):
        outliers.succeeded(A, 118, 118)
    assert not table.current
    fail(outliers, A, 200, times=2)
    assert table.due() == 204


def test_a_node_is_restored_if_its_trials_go_on_without_failing_and_forgotten_if_it_gets_none(table):
    for node in (A, B):
        table.add(Ejection(node, READ, Reason.ERRORS, 0, 30))
    table.on_time(30)
    table.begin(A, READ, 30)
    table.on_time(45)
    assert [each.node for each in table.current.values()] == [B]
    table.on_time(90)
    assert table.due() == math.inf


def test_a_write_waits_for_the_trials_of_a_read_and_one_recovery_opens_related_ejections(table):
    table.add(read := Ejection(A, READ, Reason.ERRORS, 0, 8, is_repeatable=True))
    for node, method, pause in ((A, WRITE, 4), (B, READ, 30), (C, WRITE, 30)):
        table.add(Ejection(node, method, Reason.ERRORS, 0, pause))
    table.on_time(4)
    assert table.usable(WRITE, NODES) == (B, D)
    table.restore(read, 8)
    assert (table.usable(READ, NODES), table.usable(WRITE, NODES)) == (NODES, (A, B, D))


def test_if_all_fail_all_are_used_but_a_silent_one(table, outliers):
    for node in NODES:
        fail(outliers, node, times=6)
    assert table.usable(READ, NODES) is NODES
    assert not outliers.works_elsewhere(A)
    table.add(Ejection(D, ALL_METHODS, Reason.SILENT, 0, math.inf))
    assert table.usable(READ, NODES) == (A, B, C)


@pytest.mark.medium
@pytest.mark.parametrize("share", [0.01, 0.2, 0.9])
def test_frequent_calls_that_fail_everywhere_eject_no_node(table, share):
    outliers, rng = Outliers(READ, table), Random(0)
    for number in range(4000):
        now, node = number / 1000, NODES[number % 4]
        fail(outliers, node, now) if rng.random() < share else outliers.succeeded(node, now, now)
    assert not table.count


def work(outliers, nodes, now):
    for node in nodes * 5:
        outliers.succeeded(node, now, now)


def test_a_key_counts_once(outliers):
    for now in range(20):
        fail(outliers, A, now, key="poison")
        work(outliers, (B, C), now)
    assert not outliers.is_ejected(A)
    assert not outliers.fails_several_keys(A)
    fail(outliers, A, 20, key="other")
    assert outliers.fails_several_keys(A)


def test_keys_leave_nodes_that_have_only_failed_for_two_seconds_while_others_work(table, outliers):
    fail(outliers, A, times=2)
    for number in range(20):
        fail(outliers, NODES[number % 2], 1, key=str(number))
    work(outliers, (C, D), 2)
    fail(outliers, A, 2.9, key="x")
    assert table.usable(READ, NODES, Tie.KEY) is NODES
    fail(outliers, A, 3, key="y")
    fail(outliers, B, 3, key="z")
    assert table.usable(READ, NODES, Tie.KEY) == (C, D)
    assert table.usable(READ, NODES, Tie.STRICT_KEY) is NODES


@pytest.mark.medium
def test_bursts_of_bad_keys_move_none(table, outliers):
    rng = Random(0)
    for now in range(0, 900, 3):
        for number in range(rng.randint(1, 30)):
            fail(outliers, rng.choice(NODES), now, key=f"{now} {number}")
        work(outliers, tuple(rng.sample(NODES, 3)), now + 1)
    assert not table.count


def test_silence_moves_only_keys_that_may_spill_over(table):
    table.add(silence := Ejection(A, ALL_METHODS, Reason.SILENT, 0, math.inf))
    assert [table.excludes(A, READ, tie) for tie in Tie] == [True, False, False, False]
    table.move_keys(silence)
    assert [A in table.usable(READ, NODES, tie) for tie in Tie] == [False, False, True, True]


@pytest.mark.parametrize("sign", ["overload", "timeout", "recovery"])
def test_ejected_nodes_are_tried_early_if_their_peers_have_trouble_too(table, outliers, sign):
    fail(outliers, A, times=2)
    table.add(Ejection(A, WRITE, Reason.ERRORS, 0, 4))
    if sign == "overload":
        table.reconsider(READ, 0)
    elif sign == "timeout":
        outliers.failed(B, Reason.TIMEOUTS, 0, 1, key=None, is_repeatable=False)
    else:
        fail(outliers, B, times=2)
        outliers.succeeded(B, 0, 0)
        assert table.due() == 0.25
        table.on_time(0.25)
    assert (table.usable(READ, NODES), table.usable(WRITE, NODES)) == (NODES, (B, C, D))


def test_a_node_that_only_refuses_is_ejected_and_keeps_its_keys(table, outliers):
    for _ in range(6):
        outliers.refused(A, 0, 0)
    assert (table.usable(READ, NODES), table.usable(READ, NODES, Tie.KEY)) == ((B, C, D), NODES)
    fail(outliers, B, times=3)
    table.on_time(4)
    for node in (B, A):
        assert outliers.is_ejected(node)
        table.begin(node, READ, 4)
        outliers.refused(node, 4, 4)
    assert table.usable(READ, NODES) == (B, C, D)


@pytest.mark.parametrize("share", [0.1, 0.5, 0.99])
def test_refusals_that_all_nodes_have_eject_none(table, share):
    outliers, rng = Outliers(READ, table), Random(0)
    for now in range(4000):
        (outliers.refused if rng.random() < share else outliers.succeeded)(rng.choice(NODES), now, now)
    assert not table.count


def test_lateness_is_relative_to_the_peers_and_jobs_are_never_late(table, outliers):
    assert Outliers(WRITE, table).late_after(A, 0) == math.inf
    outliers.succeeded_late(A, -0.9, 0)
    assert outliers.late_after(A, 0) == pytest.approx(0.35)
    assert outliers.late_after(B, 0) == pytest.approx(2.75)
    assert outliers.late_after(B, 31) == pytest.approx(0.35)
    assert outliers.late_after(A, 31, running=1.1) == math.inf
    for seconds in [5] + [0.1] * 60:  # one stall does not count
        outliers.succeeded(B, 0, seconds)
    assert outliers.late_after(A, 31) == pytest.approx(0.35)
    assert outliers.is_short()
    for _ in range(10):
        outliers.succeeded(B, 0, 5)
    assert outliers.late_after(A, 31) == math.inf
    assert not outliers.is_short()


def test_a_node_announces_a_method_that_fails_for_several_callers_until_it_succeeds():
    methods = FailingMethods()
    assert not any(methods.failed(7, "poison", 0) for _ in range(100))
    assert [methods.failed(7, caller, 0) for caller in "xyz"] == [False, True, False]
    assert methods.failed(7, "trial", 10)
    assert (methods.announced, methods.expire(10)) == ({7: 2}, 55)
    assert methods.succeeded(7)
    assert not any(methods.failed(7, caller, 11) for caller in "wxyz"), "failures are no longer rare"
    while 7 in methods.watched:
        assert not methods.succeeded(7)
    assert any(methods.failed(7, caller, 20) for caller in "wxyz")
    assert (methods.expire(65), methods.announced) == (math.inf, {})


def test_a_client_follows_announcements(table):
    announcements = Announcements(READ, table, Random(0))

    def hear(tag, now):
        announcements.read((attrs.evolve(A, tags={FAILING_TAG: tag}), B), now, is_repeatable=False)
        return [each.since for each in table.current.values()]

    assert hear(f"{WRITE}:1,,:", 0) == []
    assert hear(f"{WRITE}:1,{READ}:2", 1) == hear(f"{READ}:2", 2) == [1]
    assert hear(f"{READ}:3", 3) == [3]
    assert hear("", 4) == []
    assert hear(f"{READ}:4", 5) == [5]
    table.remove(table.get(A, READ))  # its own trial has succeeded before the news arrives
    assert hear(f"{READ}:4", 6) == hear("", 7) == []


def test_a_zone_spills_over_from_the_load_at_which_calls_queue():
    capacities, near = Capacities(), attrs.evolve(A, tags={"zone": "eu"})

    def chosen(load, now, **options):
        view = WorkerView((near, B), {"a": load}, Random(0), capacity_of=lambda node: capacities.of(node, now))
        return PreferZone(zone="eu", **options).select(view).id

    for seconds in [0.1] * 14 + [0.4] * 3:
        assert chosen(100, 0) == "a"
        capacities.took("a", READ, seconds, 16, 0)
    assert [chosen(3, 1), chosen(4, 1), chosen(4, 11), chosen(4, 1, spill_over=math.inf)] == list("abaa")


def test_the_reachable_nodes_are_computed_once_for_each_change():
    redialling = Redialling(1, 1, Random(0))
    assert redialling.divide(NODES) == (NODES, ())
    redialling.failed((A.address, A.name), Unavailable("no"), 0)
    assert redialling.divide(NODES) == ((B, C, D), (A,))
    assert redialling.divide(NODES)[0] is redialling.divide(NODES)[0]
    for _ in range(2):
        redialling.succeeded((A.address, A.name))
        assert redialling.divide(NODES)[0] is NODES


@pytest.mark.parametrize("kind", [Internal, Unavailable])
@pytest.mark.parametrize("idempotent", [True, False])
@pytest.mark.parametrize(("prospect", "retries"), [(Prospect.NONE, 0), (Prospect.ONCE, 1), (Prospect.GOOD, 2)])
def test_a_bug_or_a_failed_deeper_tier_is_retried_by_its_prospect(kind, idempotent, prospect, retries):
    error, policy = kind("no"), RetryPolicy(max_attempts=9)
    error.hops = (Hop("b", READ, None),)
    state = RetryState(policy, RetryBudget(policy))
    delays = [state.on_failure(error, idempotent=idempotent, rng=Random(0), now=0, prospect=prospect) for _ in "12"]
    assert [delay is not None for delay in delays] == [idempotent and retries > number for number in range(2)]


def test_hedges_count_as_attempts():
    state = RetryState(RetryPolicy(), RetryBudget(RetryPolicy()))
    assert state.has_attempts_left()
    state.hedges = 2
    assert not state.has_attempts_left()
    assert state.on_failure(Unavailable("no"), idempotent=True, rng=Random(0), now=0) is None


@pytest.mark.parametrize("burst", [0, 1])
def test_the_retry_of_a_job_needs_no_budget_unless_there_is_none_at_all(burst):
    policy = RetryPolicy(budget_burst=burst)
    state = RetryState(policy, RetryBudget(policy))
    delays = [
        state.on_failure(Internal("no"), idempotent=True, rng=Random(0), now=0, prospect=Prospect.JOB) for _ in "123"
    ]
    assert [delay is not None for delay in delays] == [burst, burst, False]


def test_failed_jobs_eject_nothing_here_but_show_that_the_method_fails_elsewhere(table, outliers):
    for _ in range(10):
        outliers.failed_job(B, 0)
    assert not table.count
    assert not outliers.works_elsewhere(A)
