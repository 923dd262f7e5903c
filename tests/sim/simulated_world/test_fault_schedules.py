"""Fault schedules as values, as JSON, and applied to a cluster of whole nodes."""

from __future__ import annotations

import math

import pytest
import trio
from _world import World, stub

from rpcnet import ConfigError
from rpcnet.testing import (
    Block,
    Bounce,
    BusyLoop,
    ClockDrift,
    Duplication,
    FaultSchedule,
    Hold,
    HostGone,
    Lag,
    LatencyMixture,
    Leave,
    Loss,
    Partition,
    Pause,
    ProcessKilled,
    Reordering,
    Restart,
    SimulatedCluster,
    SlowLink,
    Trace,
    UpdateTags,
    run,
)

pytestmark = pytest.mark.traced

ONE_OF_EACH = FaultSchedule(
    4,
    [
        UpdateTags(0.5, 0),
        Pause(1.0, 0, 1.5),
        BusyLoop(1.0, 1, 2.0, 0.3, 0.1),
        Block(1.0, 0, 1, 2.0),
        Partition(1.5, (1, 3), 1.0),
        Loss(1.0, 2, 3, 0.5, 2.0),
        SlowLink(1.0, 3, 2, 0.2, 2.0),
        Hold(1.0, 1, 2, 1.0),
        Duplication(1.0, 2, 1, 0.5, 2.0),
        Reordering(1.0, 0, 2, 0.5, 2.0),
        Lag(1.0, 3, 0.05, 2.0),
        ClockDrift(1.0, 2, 0.1, 2.0),
        Bounce(1.5, 1, 1.0, wipe=True),
        Restart(4.0, 2.0, 0.5),
        ProcessKilled(6.5, 1),
        HostGone(6.5, 2),
        Leave(6.5, 3),
    ],
)


def played(schedule: FaultSchedule, *more: FaultSchedule, nodes: int = 0) -> Trace:
    """Play schedules at once on a cluster that has come together; return what befell it, from then on."""
    begun: list[int] = []

    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.start(nodes or schedule.nodes)
        await cluster.converged()
        settings = [link.settings for link in cluster.links()]
        begun.append(len(cluster.trace))
        start = trio.current_time()
        async with trio.open_nursery() as nursery:
            for each in (schedule, *more):
                nursery.start_soon(cluster.play, each)
        assert trio.current_time() - start >= max(each.end for each in (schedule, *more)) - 1e-9
        assert [link.settings for link in cluster.links()] == settings
        assert all((node.lag, node.clock.rate) == (0.0, 1.0) for node in cluster.nodes)
        await cluster.converged(within=60)

    return run(scenario)[begun[0] :]


def told(trace: Trace, *about: str) -> list[tuple[float, str]]:
    """Return what befell nodes, or the network: when, in seconds since the first of it, and what."""
    found = [entry for entry in trace if entry.kind == "fault" and entry.node in about]
    return [(round(entry.at - found[0].at, 3), entry.what) for entry in found]


# --- values


def test_a_schedule_ends_with_its_last_fault() -> None:
    assert FaultSchedule(3).end == 0.0
    assert FaultSchedule(3, [Pause(1.0, 0, 5.0), HostGone(2.0, 1)]).end == 6.0
    assert FaultSchedule(3, [Bounce(2.0, 0, down=3.0)]).end == 5.0
    assert FaultSchedule(3, [Restart(2.0, within=1.0, down=3.0)]).end == 5.0
    assert ONE_OF_EACH.end == 6.5


def test_a_schedule_can_be_saved_as_json_and_loaded() -> None:
    assert FaultSchedule.from_json(ONE_OF_EACH.to_json()) == ONE_OF_EACH
    assert FaultSchedule.from_json('{"nodes": 2, "faults": [{"kind": "Bounce", "at": 1, "node": 0}]}') == FaultSchedule(
        2, [Bounce(1.0, 0, 1.0, wipe=False)]
    )


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("[]", "a schedule is a JSON object"),
        ('{"faults": []}', "nodes: it is missing"),
        (
            '{"nodes": 2, "faults": [{"kind": "Flood"}]}',
            "'Flood' is not the kind of a fault; there are Host",
        ),
        (
            '{"nodes": 2, "faults": [{"kind": "Leave", "at": 1, "node": 2}]}',
            r"faults\[0\]: Leave.node = 2: must be",
        ),
        ('{"nodes": 2, "faults": [{"kind": "Bounce", "at": 1, "node": 0, "wipe": 1}]}', "1 is not true or false"),
    ],
)
def test_an_invalid_schedule_in_json_is_rejected_with_position_and_rule(text: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        FaultSchedule.from_json(text)


@pytest.mark.parametrize(
    ("fault", "message"),
    [
        (Pause(-1.0, 0, 1.0), "at = -1.0"),
        (Pause(1.0, 0, math.nan), "seconds = nan"),
        (Pause(1.0, 1.0, 1.0), "node = 1.0"),  # type: ignore[arg-type]
        (Block(1.0, 1, 1, 1.0), "destination = 1: must be another node"),
        (Loss(1.0, 0, 1, 1.5, 1.0), "probability = 1.5"),
        (Partition(1.0, (1, 1), 1.0), "add up to 3 nodes"),
        (BusyLoop(1.0, 0, 1.0, 0.0, 0.0), "hold, rest"),
        (ClockDrift(1.0, 0, 2.0, 1.0), "rate = 2.0"),
        ("flood", "must be one of HostGone"),
    ],
)
def test_an_invalid_fault_is_rejected(fault: Pause, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        FaultSchedule(3, [fault])


# --- playing


@pytest.mark.slow
def test_all_kinds_of_faults_can_be_active_together_and_end() -> None:
    trace = played(ONE_OF_EACH)
    assert [what for _, what in told(trace, "n0")][-1] == "starts again"
    assert told(trace, "n1")[-1][1] == "is killed"
    assert told(trace, "n2")[-1][1] == "crashes"
    assert told(trace, "n3")[-1][1] == "leaves"


@pytest.mark.slow
def test_the_same_schedule_gives_the_same_run() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.start(4)
        await cluster.play(ONE_OF_EACH)

    run(scenario, seed=5, check_determinism=True)


@pytest.mark.slow
def test_faults_occur_at_their_scheduled_times() -> None:
    trace = played(FaultSchedule(3, [Bounce(4.0, 1, 2.0), Pause(1.0, 1, 1.5)]))
    assert told(trace, "n1") == [(0.0, "is paused"), (1.5, "resumes"), (3.0, "crashes"), (5.0, "starts again")]


@pytest.mark.slow
def test_a_link_is_restored_when_the_last_overlapping_cut_ends() -> None:
    trace = played(FaultSchedule(3, [Block(1.0, 0, 1, 3.0), Block(2.0, 0, 1, 4.0), Partition(3.0, (1, 2), 1.0)]))
    assert told(trace, "network") == [
        (0.0, "partition n0 -> n1"),
        (2.0, "partition n1, n2 -> n0"),
        (2.0, "partition n0 -> n2"),
        (3.0, "repair n1, n2 -> n0"),
        (3.0, "repair n0 -> n2"),
        (5.0, "repair n0 -> n1"),
    ]


@pytest.mark.medium
def test_the_strongest_of_overlapping_faults_applies_across_schedules() -> None:
    trace = played(FaultSchedule(2, [Loss(1.0, 0, 1, 0.2, 5.0)]), FaultSchedule(2, [Loss(2.0, 0, 1, 0.6, 2.0)]))
    lost = [(at, float(what.rpartition(" ")[2])) for at, what in told(trace, "network")]
    assert lost == [(0.0, 0.2), (1.0, 0.6), (3.0, 0.2), (5.0, 0.0)]


@pytest.mark.medium
def test_a_node_resumes_when_the_last_overlapping_pause_ends() -> None:
    trace = played(FaultSchedule(2, [Pause(1.0, 0, 2.0), Pause(2.0, 0, 2.0), BusyLoop(2.0, 0, 3.0, 0.5, 1.0)]))
    assert told(trace, "n0") == [(0.0, "is paused"), (3.0, "resumes")]


def test_a_node_paused_by_the_scenario_stays_paused_after_a_scheduled_pause() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        one, _ = await cluster.start(2)
        cluster.pause(one)
        await cluster.play(FaultSchedule(2, [Pause(1.0, 0, 1.0)]))
        assert one.is_paused
        cluster.resume(one)
        assert not one.is_paused
        await cluster.converged()

    run(scenario)


@pytest.mark.medium
def test_a_process_started_during_the_pause_of_its_predecessor_runs() -> None:
    trace = played(FaultSchedule(2, [Pause(1.0, 0, 6.0), Bounce(2.0, 0, 1.0)]))
    assert told(trace, "n0") == [(0.0, "is paused"), (1.0, "crashes"), (2.0, "starts again")]


@pytest.mark.slow
def test_faults_of_a_stopped_node_have_no_effect_and_are_reported() -> None:
    trace = played(FaultSchedule(3, [ProcessKilled(1.0, 1), Pause(2.0, 1, 1.0), Bounce(3.0, 1), Leave(4.0, 1)]))
    assert told(trace, "n1") == [
        (0.0, "is killed"),
        (1.0, "is down, so this has no effect: Pause(at=2.0, node=1, seconds=1.0)"),
        (2.0, "is down, so this has no effect: Bounce(at=3.0, node=1, down=1.0, wipe=False)"),
        (3.0, "is down, so this has no effect: Leave(at=4.0, node=1)"),
    ]


@pytest.mark.slow
def test_a_removed_host_stays_removed_despite_scheduled_starts() -> None:
    trace = played(FaultSchedule(3, [Bounce(1.0, 1, 3.0), HostGone(2.0, 1)]))
    assert "starts again" not in [what for _, what in told(trace, "n1")]


@pytest.mark.slow
def test_a_node_that_stops_during_its_restart_does_not_end_the_run() -> None:
    cut = Partition(1.0, (1, 2), 8.0)  # so that starting takes long
    trace = played(FaultSchedule(3, [cut, Bounce(2.0, 0, 1.0), Bounce(5.0, 0, 1.0)]))
    assert [what for _, what in told(trace, "n0")][:4] == ["crashes", "starts again", "crashes", "starts again"]


@pytest.mark.slow
def test_a_node_that_starts_without_reachable_seeds_keeps_trying() -> None:
    trace = played(FaultSchedule(2, [Partition(1.0, (1, 1), 20.0), Bounce(2.0, 0, 1.0)]))
    assert "reaches no seed and ends" in [what for _, what in told(trace, "n0")]


@pytest.mark.slow
def test_nodes_that_all_restart_together_find_each_other() -> None:
    trace = played(FaultSchedule(3, [Bounce(1.0, number, 1.0) for number in range(3)]))
    assert [entry.what for entry in trace if entry.kind == "fault"] == ["crashes"] * 3 + ["starts again"] * 3


def test_a_paused_node_changes_its_tags_when_it_resumes() -> None:
    trace = played(FaultSchedule(2, [Pause(1.0, 0, 2.0), UpdateTags(2.0, 0)]))
    ((resumed, _),) = [(entry.at, entry) for entry in trace if entry.what == "resumes"]
    updates = [entry.at for entry in trace if entry.word == "NodeUpdated"]
    assert updates
    assert min(updates) >= resumed


@pytest.mark.medium
def test_earlier_settings_of_the_scenario_are_restored_and_later_ones_kept() -> None:
    slow = LatencyMixture((0.001, 0.5))

    async def scenario(cluster: SimulatedCluster) -> None:
        one, other = await cluster.start(2)
        cluster.set_latency(one, other, slow)
        cluster.set_loss(other, one, 0.01)
        async with trio.open_nursery() as nursery:
            schedule = FaultSchedule(2, [SlowLink(1.0, 0, 1, 0.2, 3.0), Loss(1.0, 1, 0, 0.5, 3.0)])
            nursery.start_soon(cluster.play, schedule)
            await trio.sleep(2.0)
            assert [link.settings.loss for link in cluster.links()] == [0.0, 0.5]
            cluster.set_loss(other, one, 0.02)
        there, back = cluster.links()
        assert (there.settings.latency, back.settings.loss) == (slow, 0.02)

    run(scenario)


@pytest.mark.medium
def test_cancelling_a_schedule_ends_its_active_faults() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.start(3)
        before = [link.settings for link in cluster.links()]
        with trio.move_on_after(2.0):
            await cluster.play(
                FaultSchedule(3, [Partition(1.0, (1, 2), 50.0), Pause(1.0, 0, 50.0), Lag(1.0, 1, 0.1, 50.0)])
            )
        assert trio.current_time() < 10.0
        assert [link.settings for link in cluster.links()] == before
        assert cluster.nodes[1].lag == 0.0
        await cluster.converged()

    run(scenario)


@pytest.mark.medium
@pytest.mark.parametrize("probabilities", [(0.6, 0.2), (0.2, 0.6)])
def test_cancelling_overlapping_faults_of_a_link_restores_it(probabilities: tuple[float, float]) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.start(2)
        with trio.move_on_after(2.0):
            await cluster.play(FaultSchedule(2, [Loss(1.0, 0, 1, each, 50.0) for each in probabilities]))
        assert {link.settings.loss for link in cluster.links()} == {0.0}

    run(scenario)


@pytest.mark.medium
def test_a_leaving_node_no_longer_changes_its_tags() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        world = World(cluster)
        one, other = await world.start(2)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(stub(one, other).once, "long", 2.0)
            await trio.sleep(0.1)
            await cluster.play(FaultSchedule(2, [Leave(0.2, 1), UpdateTags(0.7, 1)]))

    assert "is down, so this has no effect: UpdateTags(at=0.7, node=1)" in [entry.what for entry in run(scenario)]


def test_a_schedule_for_more_nodes_than_the_cluster_has_is_rejected() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.start(2)
        with pytest.raises(ConfigError, match="the schedule is for 3 nodes, the cluster has 2"):
            await cluster.play(FaultSchedule(3))

    run(scenario)
