"""The order of probes, and the steps of one probe cycle."""

from __future__ import annotations

import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rpcnet._core.detector.phi import Trial
from rpcnet._core.detector.probe_schedule import Peers, ProbeSchedule
from rpcnet._core.detector.prober import ASKING_AFTER, Cycle, schedule
from rpcnet.events import NodeInfo, NodeState


def info(name: str) -> NodeInfo:
    return NodeInfo(id=name, name=name, address=f"{name}:1", boot_id=1, incarnation=0, state=NodeState.ALIVE)


def turn(ring: Peers, rng: random.Random) -> str | None:
    node = ring.next(rng)
    return None if node is None else node.id


def names(n: int) -> list[str]:
    return [f"n{i:02}" for i in range(n)]


def test_every_member_is_probed_within_two_passes() -> None:
    n = 12
    ring, rng = Peers(), random.Random(3)
    for name in names(n):
        ring.put(info(name), rng)
    last = dict.fromkeys(names(n), 0)
    for period in range(1, 2000):
        target = turn(ring, rng)
        assert target is not None
        assert period - last[target] <= 2 * n - 1
        last[target] = period


@given(st.lists(st.tuples(st.sampled_from(["insert", "remove", "next"]), st.integers(0, 9)), max_size=60))
@settings(max_examples=200, deadline=None)
def test_the_schedule_contains_each_member_once(steps: list[tuple[str, int]]) -> None:
    ring, rng = Peers(), random.Random(1)
    members: set[str] = set()
    for step, i in steps:
        name = str(i)
        if step == "insert":
            ring.put(info(name), rng)
            members.add(name)
        elif step == "remove":
            ring.remove(name)
            members.discard(name)
        else:
            target = turn(ring, rng)
            assert (target in members) if members else target is None
    assert set(ring) == members
    assert len(ring) == len(members)
    for _ in range(len(members)):
        turn(ring, rng)
    assert {turn(ring, rng) for _ in range(2 * len(members))} == (members or set())


def test_a_new_member_does_not_restart_the_pass() -> None:
    ring, rng = Peers(), random.Random(1)
    for name in names(10):
        ring.put(info(name), rng)
    first = [turn(ring, rng) for _ in range(5)]
    ring.put(info("new"), rng)
    rest = [turn(ring, rng) for _ in range(5)]
    assert not {*first} & {name for name in rest if name != "new"}


@given(st.integers(0, 40), st.integers(1, 6), st.integers(0, 40))
@settings(max_examples=100, deadline=None)
def test_a_sample_contains_distinct_eligible_members(size: int, count: int, n_able: int) -> None:
    ring, rng = Peers(), random.Random(1)
    ring.fill([info(name) for name in names(size)])
    able = set(names(size)[:n_able])
    found = [node.id for node in ring.sample(count, rng, able.__contains__)]
    assert len(found) == len(set(found)) <= count
    assert set(found) <= able
    if size <= 4 * count:
        assert len(found) == min(count, len(able))


def test_adding_members_in_bulk_equals_adding_them_one_by_one() -> None:
    ring, rng = Peers(), random.Random(1)
    ring.fill([info(name) for name in names(10)])
    assert {turn(ring, rng) for _ in range(10)} == set(names(10))
    ring.put(info("new"), rng)
    ring.remove("n03")
    assert {turn(ring, rng) for _ in range(20)} == {*names(10), "new"} - {"n03"}
    with pytest.raises(ValueError, match="already"):
        ring.fill([info("late")])


def test_each_pass_has_a_new_random_order() -> None:
    ring, rng = Peers(), random.Random(1)
    ring.fill([info(name) for name in names(20)])
    passes = [tuple(turn(ring, rng) for _ in range(20)) for _ in range(10)]
    assert len(set(passes)) == 10


def test_coordinates_stay_with_their_member() -> None:
    ring, rng = Peers(), random.Random(1)
    for i, name in enumerate(names(30)):
        ring.put(info(name), rng)
        ring.set_coordinates(name, (i / 8, 0.0, 0.25, 0.5))
        turn(ring, rng)
    for name in names(30)[::3]:
        ring.remove(name)
        turn(ring, rng)
    for i, name in enumerate(names(30)):
        assert ring.coordinates(name) == (None if i % 3 == 0 else (i / 8, 0.0, 0.25, 0.5))
    ring.put(info("n00"), rng)
    assert ring.coordinates("n00") is None


# --- cycles


def test_the_queue_for_early_probes_is_bounded() -> None:
    turns = ProbeSchedule(Peers(), 1.0, random.Random(1))
    at_once = [number for number in range(5000) if turns.may_probe(f"{number:04}")]
    assert at_once == list(range(8))
    waiting: list[str] = []
    while True:
        turns.begin_period(0.0)
        later = list(turns.waiting())
        if not later:
            break
        assert len(later) <= 8
        waiting += later
    assert waiting == [f"{number:04}" for number in range(8, 8 + 4096)]


def cycle(*, sent: int = 0, q90: float = 0.005) -> Cycle:
    offsets, length = schedule(q90, 1.0)
    return Cycle("a", 1, 10.0, offsets, length, ASKING_AFTER, seqs=list(range(sent)))


def test_a_cycle_asks_helpers_twice_and_a_connection_once() -> None:
    assert [cycle(sent=i).asks_helpers for i in range(6)] == [False, False, False, False, True, True]
    assert [cycle(sent=i).asks_connection for i in range(6)] == [False, False, False, False, False, True]
    assert cycle().offsets[4] == pytest.approx(0.15)


def test_helpers_are_asked_with_the_third_ping_on_a_slow_network() -> None:
    assert [cycle(sent=i, q90=0.1).asks_helpers for i in range(3)] == [False, False, True]


def test_a_refused_cycle_asks_helpers_once_and_no_connection() -> None:
    refused = [cycle(sent=i) for i in range(6)]
    for each in refused:
        each.is_refused = True
    assert [each.asks_helpers for each in refused] == [False, False, False, False, True, False]
    assert not any(each.asks_connection for each in refused)


def test_a_cycle_with_a_helpers_answer_asks_no_more_helpers() -> None:
    helped = cycle(sent=4)
    helped.is_helped = True
    assert not helped.asks_helpers


def test_a_nack_counts_once_and_only_from_an_asked_helper() -> None:
    asked = cycle(sent=3)
    asked.trials = [Trial(10.0, 0.05), Trial(10.015, 0.3, hops=2)]
    asked.helpers = {(7, "h"): 1}
    assert asked.were_helpers_silent
    assert not asked.nack(8, "h", 0.001)
    assert not asked.nack(7, "stranger", 0.001)
    assert asked.nack(7, "h", 0.001)
    assert not asked.nack(7, "h", 0.001)
    assert asked.trials[1] == Trial(10.015, 0.001, hops=0)
    assert not asked.were_helpers_silent
