"""``random_schedule`` gives valid, varied and reproducible schedules, of which ``play`` ignores no fault."""

from __future__ import annotations

import hashlib
import math
import subprocess
import sys
from functools import cache
from itertools import pairwise, product

import pytest
import trio

import rpcnet
from rpcnet.testing import (
    Block,
    Bounce,
    FaultSchedule,
    Loss,
    Partition,
    Pause,
    Restart,
    SimulatedCluster,
    SlowLink,
    random_schedule,
    run,
)


@cache
def usual_schedules() -> list[FaultSchedule]:
    return [random_schedule(seed, nodes=3, seconds=20) for seed in range(100)]


@cache
def overlapping_schedules() -> list[FaultSchedule]:
    return [random_schedule(seed, nodes=3, seconds=20, overlap=True) for seed in range(2, 100, 3)]


def digest(schedules: list[FaultSchedule]) -> str:
    text = "".join(schedule.to_json() for schedule in schedules)
    return hashlib.sha256(text.encode()).hexdigest()[:16]


def faults_of(schedule: FaultSchedule, kind: type) -> list:
    return [fault for fault in schedule.faults if isinstance(fault, kind)]


def test_the_schedule_of_a_seed_never_changes() -> None:
    """Users keep seeds in their tests. If this fails, undo the change, and leave the digest as it is."""
    schedules = [*usual_schedules(), *(random_schedule(2**70, nodes=nodes, seconds=7.5) for nodes in range(1, 9))]
    assert digest(schedules) == "8a8eb9df6fe1df12"


def test_the_overlapping_schedule_of_a_seed_never_changes() -> None:
    other_sizes = [random_schedule(2**71, nodes=nodes, seconds=7.5, overlap=True) for nodes in range(2, 9)]
    assert digest([*overlapping_schedules(), *other_sizes]) == "f7b346b35e22190e"


def test_overlap_changes_only_every_third_seed() -> None:
    schedules = [random_schedule(seed, nodes=3, seconds=20, overlap=True) for seed in range(30)]
    assert [seed for seed in range(30) if schedules[seed] != usual_schedules()[seed]] == list(range(2, 30, 3))


def test_overlap_has_no_effect_on_a_single_node() -> None:
    assert random_schedule(2, nodes=1, seconds=20, overlap=True) == random_schedule(2, nodes=1, seconds=20)


@pytest.mark.parametrize("overlap", [False, True])
@pytest.mark.parametrize(
    ("nodes", "seconds"),
    [(1, 1), (2, 1.0005), (3, 10), (5, 7.3), pytest.param(4, 600, marks=pytest.mark.medium)],
)
def test_all_faults_end_in_time_and_none_hits_a_node_that_is_down(nodes: int, seconds: float, overlap: bool) -> None:
    for seed in range(30):
        schedule = random_schedule(seed, nodes=nodes, seconds=seconds, overlap=overlap)
        assert schedule.nodes == nodes
        assert schedule.faults
        assert schedule.end <= seconds
        for node in range(nodes):
            periods = [(fault.at, fault.at + fault.within) for fault in faults_of(schedule, Restart)]
            periods += [
                (fault.at, fault.at + fault.down) for fault in faults_of(schedule, Bounce) if fault.node == node
            ]
            periods += [
                (fault.at, fault.at + fault.seconds) for fault in faults_of(schedule, Pause) if fault.node == node
            ]
            assert all(end < start for (_, end), (start, _) in pairwise(sorted(periods)))


@pytest.mark.medium
def test_the_largest_schedule_has_a_bounded_size() -> None:
    schedule = random_schedule(0, nodes=100, seconds=3600)
    assert schedule.end <= 3600
    assert len({fault.at for fault in schedule.faults}) < 1200


def test_a_long_overlapping_schedule_has_a_slower_pace() -> None:
    for seed in range(2, 15, 3):
        schedule = random_schedule(seed, nodes=2, seconds=3600, overlap=True)
        assert 400 < len(faults_of(schedule, Bounce)) <= 500


def test_each_schedule_has_few_kinds_of_faults_and_every_node_returns_with_its_disk() -> None:
    kinds = [{type(fault) for fault in schedule.faults} for schedule in usual_schedules()]
    assert set().union(*kinds) == {Bounce, Restart, Pause, Partition, Block, Loss, SlowLink}
    assert all(len(some - {SlowLink}) <= 2 for some in kinds)
    assert not any(fault.wipe for schedule in usual_schedules() for fault in faults_of(schedule, Bounce))


def restarts_all_while_one_is_down(schedule: FaultSchedule) -> bool:
    bounces = faults_of(schedule, Bounce)
    return any(
        first.at < second.at == third.at and math.isclose(first.at + first.down, third.at + third.down)
        for first, second, third in zip(bounces, bounces[1:], bounces[2:], strict=False)
    )


def isolates_one_node_after_another(schedule: FaultSchedule) -> bool:
    cuts = pairwise(faults_of(schedule, Partition))
    return sum(old.order != new.order and new.at - old.at - old.seconds < 0.01 for old, new in cuts) >= 5


def cuts_one_direction(schedule: FaultSchedule) -> bool:
    cuts = {(fault.at, fault.source, fault.destination) for fault in faults_of(schedule, Block)}
    return any((at, destination, source) not in cuts for at, source, destination in cuts)


def pauses_beyond_a_lease(schedule: FaultSchedule) -> bool:
    return any(fault.seconds > 5 for fault in faults_of(schedule, Pause))


def delays_beyond_a_timeout(schedule: FaultSchedule) -> bool:
    return any(fault.latency > 2 for fault in faults_of(schedule, SlowLink))


@pytest.mark.parametrize(
    "situation",
    [
        restarts_all_while_one_is_down,
        isolates_one_node_after_another,
        cuts_one_direction,
        pauses_beyond_a_lease,
        delays_beyond_a_timeout,
    ],
)
def test_a_hundred_seeds_repeat_each_situation_that_breaks_protocols(situation) -> None:
    assert sum(map(situation, usual_schedules())) >= 3


def episodes_of(schedule: FaultSchedule) -> list[tuple[Pause | Partition, list[Bounce]]]:
    """Return each long fault of an overlapping schedule, with the restarts that begin and end during that fault."""
    bounces = faults_of(schedule, Bounce)
    return [
        (fault, [bounce for bounce in bounces if fault.at < bounce.at < fault.at + fault.seconds - bounce.down])
        for fault in schedule.faults
        if isinstance(fault, Pause | Partition)
    ]


@pytest.mark.parametrize(("nodes", "seconds"), [(2, 1), (3, 1), (3, 2.5), (3, 20), (6, 7.3)])
def test_an_overlapping_schedule_restarts_one_or_all_other_nodes_during_each_fault(nodes: int, seconds: float) -> None:
    for seed in range(2, 300, 3):
        schedule = random_schedule(seed, nodes=nodes, seconds=seconds, overlap=True)
        episodes = episodes_of(schedule)
        assert episodes
        assert schedule.end <= seconds
        assert len(schedule.faults) == sum(1 + len(restarts) for _, restarts in episodes)
        for fault, restarts in episodes:
            (victim,) = [fault.node] if isinstance(fault, Pause) else fault.order
            assert len(restarts) in (1, nodes - 1)
            assert not any(restart.node == victim or restart.wipe for restart in restarts)


def test_a_hundred_seeds_try_each_kind_of_overlap() -> None:
    kinds = set()
    for schedule in overlapping_schedules():
        episodes = episodes_of(schedule)
        if all(restarts[0].at - fault.at < 0.21 for fault, restarts in episodes):
            moment = "start"
        elif all(fault.at + fault.seconds - restarts[0].at < 0.51 for fault, restarts in episodes):
            moment = "end"
        else:
            moment = "any"
        fault, restarts = episodes[0]
        kinds.add((type(fault), moment, len(restarts)))
    assert kinds == set(product([Pause, Partition], ["start", "end", "any"], [1, 2]))


@pytest.mark.medium
@pytest.mark.parametrize(
    ("schedules", "kind"),
    [
        *[(usual_schedules, kind) for kind in (Bounce, Restart, Pause)],
        *[(overlapping_schedules, kind) for kind in (Pause, Partition)],
    ],
)
def test_play_ignores_no_fault(schedules, kind: type) -> None:
    schedule = next(schedule for schedule in schedules() if len(faults_of(schedule, kind)) >= 8)
    starts = []

    async def program() -> None:
        starts.append(trio.current_time())
        await trio.sleep_forever()

    async def scenario(cluster: SimulatedCluster) -> None:
        for _ in range(3):
            await cluster.spawn(program)
        await cluster.play(schedule)
        assert len(cluster.running) == 3

    trace = run(scenario)
    assert not [entry for entry in trace if "no effect" in str(entry)]
    assert len(starts) == 3 + len(faults_of(schedule, Bounce)) + 3 * len(faults_of(schedule, Restart))


@pytest.mark.parametrize(
    ("name", "value"),
    [
        *[("seed", value) for value in (-1, 1.0, "1", None, True)],
        *[("nodes", value) for value in (0, 101, 3.0, ["a", "b"], True)],
        *[("seconds", value) for value in (0.9, 3601, math.nan, math.inf, "10", None)],
    ],
)
def test_an_invalid_argument_is_named(name: str, value: object) -> None:
    with pytest.raises(rpcnet.ConfigError, match=f"random_schedule: {name} = .*: must be a .*number from"):
        random_schedule(**{"seed": 0, "nodes": 3, "seconds": 10, name: value})


@pytest.mark.parametrize("value", [0.3, 1, "no", None])
def test_overlap_must_be_a_bool(value: object) -> None:
    with pytest.raises(rpcnet.ConfigError, match=r"random_schedule: overlap = .*: must be True or False"):
        random_schedule(0, nodes=3, seconds=10, overlap=value)


@pytest.mark.slow
def test_it_needs_no_hypothesis() -> None:
    program = (
        "import sys; sys.modules['hypothesis'] = None; from rpcnet.testing import random_schedule; "
        "print(random_schedule(7, nodes=3, seconds=20).to_json())"
    )
    printed = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout
    assert FaultSchedule.from_json(printed) == usual_schedules()[7]
