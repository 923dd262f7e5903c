"""The simulator detects broken invariants, is deterministic, and measures correctly."""

from __future__ import annotations

import math
import os
import subprocess
import sys
import xml.etree.ElementTree as ET

import attrs
import pytest
from _membership_world import Town, settled

from rpcnet import ConfigError
from rpcnet._core.membership.message_codec import (
    MAX_PAYLOAD_BYTES,
    encode_age,
    encode_datagram,
    encode_head,
    encode_update,
)
from rpcnet._core.membership.swim import Emit, SendDatagram
from rpcnet._core.signals import ProbeDue
from rpcnet._simulator.membership import running, state_log
from rpcnet._simulator.membership.figures import statistic
from rpcnet._simulator.membership.invariants import InvariantBroken
from rpcnet._simulator.membership.network import DATAGRAM_OVERHEAD
from rpcnet._simulator.membership.state_log import StateLog
from rpcnet._simulator.membership.world import World
from rpcnet.events import NodeFailed, NodeState
from rpcnet.testing import (
    SCENARIOS,
    Block,
    HostGone,
    Latency,
    Leave,
    Partition,
    Pause,
    Requirement,
    Restart,
    Scenario,
    UpdateTags,
    plot,
    scenario_from_json,
    scenario_to_json,
    simulate,
)

SMALL = Scenario(name="small", nodes=8, loss=0.2, seconds=25, faults=(HostGone(at=5, node=3),))


# --- invariants


def test_the_world_notices_when_another_node_raises_an_incarnation() -> None:
    town = settled(1, 3)
    forged = encode_age(0.0) + encode_update(attrs.evolve(town.hosts[1].local, incarnation=9))
    datagram = SendDatagram(town.address(2), encode_datagram(encode_head(None), [forged]))
    town.perform(town.hosts[0], [datagram])
    with pytest.raises(InvariantBroken, match="raised by another node"):
        town.run(1)


def test_the_world_notices_when_another_node_raises_a_version_of_tags() -> None:
    town = settled(1, 3)
    forged = encode_age(0.0) + encode_update(attrs.evolve(town.hosts[1].local, meta_version=9))
    datagram = SendDatagram(town.address(2), encode_datagram(encode_head(None), [forged]))
    town.perform(town.hosts[0], [datagram])
    with pytest.raises(InvariantBroken, match="raised by another node"):
        town.run(1)


def test_the_world_notices_a_datagram_that_is_too_large() -> None:
    town = settled(1, 2)
    with pytest.raises(InvariantBroken, match="at most"):
        town.perform(town.hosts[0], [SendDatagram(town.address(1), bytes(MAX_PAYLOAD_BYTES + 1))])


def test_the_world_notices_an_update_that_is_sent_too_often() -> None:
    queue = settled(1, 3).hosts[0].machines.swim._queue
    queue.put("ab" * 16, b"\xab" * 16 + bytes(60), 0.0)

    def forget_the_count() -> None:
        queue._levels[:] = [{subject: update for level in queue._levels for subject, update in level.items()}]
        queue._sent.update(dict.fromkeys(queue._levels[0], 0))

    for _ in range(queue.transmit_limit(3)):
        assert queue.take(1000, 3, now=0.0)
        forget_the_count()
        queue._levels[0].setdefault("ab" * 16, (b"\xab" * 16 + bytes(60), 0.0))
        queue._sent.setdefault("ab" * 16, 0)
    with pytest.raises(InvariantBroken, match="more than"):
        queue.take(1000, 3, now=0.0)


def test_the_world_notices_a_failure_of_a_node_that_never_joined() -> None:
    town = Town(1, 3)
    town.start(0)
    stranger = attrs.evolve(town.hosts[0].local.info(), id="ab" * 16, state=NodeState.FAILED)
    with pytest.raises(InvariantBroken, match="out of order"):
        town.perform(town.hosts[0], [Emit(NodeFailed(stranger, "no reason", at=town.now))])


def test_the_world_notices_events_that_go_back_in_time() -> None:
    town = settled(1, 3)
    old = attrs.evolve(town.hosts[1].local.info(), state=NodeState.FAILED, boot_id=0)
    with pytest.raises(InvariantBroken, match="out of order"):
        town.perform(town.hosts[0], [Emit(NodeFailed(old, "no reason", at=town.now))])


def test_the_world_notices_a_node_that_waits_too_long_for_a_probe() -> None:
    town = settled(1, 3)
    town.hosts[0].gaps.excuse(town.now - 6.0)
    due = ProbeDue(town.hosts[1].id, 1, 5, at=town.now)
    with pytest.raises(InvariantBroken, match="waited"):
        town.perform(town.hosts[0], [due])


def test_the_world_notices_nodes_that_are_no_longer_probed() -> None:
    town = settled(1, 3)
    town.check_probes()
    town.hosts[0].gaps.excuse(-100.0)
    with pytest.raises(InvariantBroken, match="no more"):
        town.check_probes()


# --- the same seed


@pytest.mark.slow
def test_the_same_seed_gives_the_same_run_and_another_seed_another() -> None:
    first = simulate(SMALL, seed=1)
    assert simulate(SMALL, seed=1) == first
    assert simulate(SMALL, seed=2).trace_hash != first.trace_hash


@pytest.mark.slow
def test_a_run_does_not_depend_on_the_hashes_of_strings() -> None:
    code = (
        "from rpcnet.testing import *\n"
        "scenario = Scenario(name='x', nodes=8, loss=0.2, seconds=25, faults=(HostGone(5, 3),))\n"
        "print(simulate(scenario, seed=1).trace_hash)"
    )
    seed = "1" if os.environ.get("PYTHONHASHSEED") != "1" else "2"
    environment = {**os.environ, "PYTHONHASHSEED": seed}
    told = subprocess.run([sys.executable, "-c", code], env=environment, capture_output=True, check=True, text=True)
    assert int(told.stdout) == simulate(SMALL, seed=1).trace_hash


# --- the network


def test_traffic_is_counted_with_sealing_and_headers() -> None:
    town = Town(1, 2)
    town.start(0)
    before = attrs.evolve(town.network.traffic)
    town.perform(town.hosts[0], [SendDatagram(town.address(1), bytes(100))])
    assert town.network.traffic.datagrams == before.datagrams + 1
    assert town.network.traffic.bytes == before.bytes + 100 + 36 + 28
    assert DATAGRAM_OVERHEAD == 64


def test_loss_and_duplication_are_as_frequent_as_they_should_be() -> None:
    town = Town(1, 2, loss=0.3, duplication=0.5)
    arrivals = [len(town.network.arrivals()) for _ in range(20_000)]
    assert sum(arrivals) / 20_000 == pytest.approx(1.5 * 0.7, abs=0.03)


@pytest.mark.parametrize("shape", ["uniform", "lognormal"])
def test_latencies_lie_around_their_median(shape: str) -> None:
    latency = Latency(median=0.05, spread=0.3, shape="uniform" if shape == "uniform" else "lognormal")
    town = Town(1, 2)
    town.network._latency = latency
    delays = sorted(town.network.delay() for _ in range(5000))
    assert delays[2500] == pytest.approx(0.05, rel=0.05)
    assert delays[0] > 0.0
    assert (delays[-1] <= 0.065) is (shape == "uniform")


# --- measuring


def test_statistics_are_of_nearest_rank() -> None:
    samples = {"spread": tuple(float(i) for i in range(1, 101))}
    wanted = {"p50": 50, "p95": 95, "p99": 99, "p9999": 100, "max": 100, "min": 1, "mean": 50.5, "sum": 5050}
    assert {kind: statistic(f"spread.{kind}", samples) for kind in wanted} == wanted
    assert math.isnan(statistic("healed.p50", samples))


def test_a_node_that_changes_its_view_again_does_not_count_as_informed() -> None:
    log = StateLog(3, converged=True)
    for at, observer, state in (
        (1.0, 0, state_log.FAILED),
        (2.0, 1, state_log.FAILED),
        (3.0, 0, state_log.ALIVE),
        (4.0, 0, state_log.FAILED),
    ):
        log.add(at, observer, 2, state, 1)
    assert log.since(2, (state_log.FAILED,), after=0.0) == {0: 4.0, 1: 2.0}


def test_the_first_moment_is_when_the_last_pair_agrees_and_starting_anew_forgets() -> None:
    log = StateLog(2, converged=True)
    assert log.first_moment(lambda o, s: True, lambda c: c.state == state_log.ALIVE, after=1.0, initially=True) == 1.0
    log.forget(2.0, 0)
    log.add(3.0, 0, 1, state_log.ALIVE, 2)
    assert log.first_moment(lambda o, s: True, lambda c: c.state == state_log.ALIVE, after=2.5, initially=True) == 3.0
    log.forget(4.0, 0)
    assert log.first_moment(lambda o, s: True, lambda c: c.state == state_log.ALIVE, after=4.5, initially=True) is None


def test_a_failure_that_no_node_detects_in_time_counts_as_never() -> None:
    result = simulate(attrs.evolve(SMALL, seconds=6.0))
    assert result.value("all_know.max") == math.inf
    assert result.value("false_deaths.sum") == 0


def test_a_live_node_that_is_declared_failed_is_counted() -> None:
    town = settled(1, 4)
    failed = attrs.evolve(town.hosts[1].local.info(), state=NodeState.FAILED)
    town.perform(town.hosts[0], [Emit(NodeFailed(failed, "no reason", at=town.now))])
    assert len(town.false_deaths) == 1


def test_an_isolated_node_may_be_declared_failed() -> None:
    town = settled(1, 4)
    town.partition([0], [1, 2, 3])
    failed = attrs.evolve(town.hosts[1].local.info(), state=NodeState.FAILED)
    town.perform(town.hosts[0], [Emit(NodeFailed(failed, "cut off", at=town.now))])
    assert town.false_deaths == set()


# --- faults of nodes


def test_the_end_of_a_partition_leaves_a_block_as_it_is() -> None:
    town = Town(1, 8)
    running._plan(town, 0, Block(5, 1, 2, 30), {})
    running._plan(town, 1, Partition(6, (5, 3), 2), {})
    town.run_to(7.0)
    assert not town.network.reaches(0, 7)
    town.run_to(9.0)
    assert town.network.reaches(0, 7)
    assert not town.network.reaches(1, 2)
    town.run_to(36.0)
    assert not town.network.is_cut


@pytest.mark.slow
@pytest.mark.parametrize("fault", [Leave(7, 3), UpdateTags(7, 3)], ids=["goodbye", "tags"])
def test_a_process_that_has_ended_does_nothing_more(fault: Leave | UpdateTags) -> None:
    both = simulate(attrs.evolve(SMALL, loss=0.0, faults=(HostGone(5, 3), fault)), seed=1)
    assert both.trace_hash == simulate(attrs.evolve(SMALL, loss=0.0, faults=(HostGone(5, 3),)), seed=1).trace_hash
    assert math.inf in (*both.samples.get("spread", ()), *both.samples["all_know"])


@pytest.mark.slow
def test_a_paused_process_leaves_when_it_resumes() -> None:
    faults = (Pause(5, 3, 3), Leave(6, 3))
    result = simulate(Scenario(name="late", nodes=8, seconds=20, faults=faults), seed=1)
    assert 2.0 < result.value("all_know.max") < 3.0
    assert result.value("failed_leavers.sum") == 0


def test_a_node_that_is_restarted_while_it_leaves_stays() -> None:
    town = settled(1, 4)
    town.leave(3)
    town.kill(3)
    town.start(3, seeds=[0])
    town.run(10)
    assert town.hosts[3].is_up
    assert town.everyone_sees(range(4))


@pytest.mark.slow
def test_the_nodes_of_a_minority_halt_together() -> None:
    town = World(1, 5, converged=True)
    town.run(30)
    town.partition([0, 1, 2], [3, 4])
    town.run(30)
    assert [host.local.vitals.is_halted for host in town.live()] == [False, False, False, True, True]
    assert [node.name for node in town.hosts[3].machines.swim.members() if node.is_halted] == ["n3", "n4"]
    town.repair()
    town.run(30)
    assert not any(node.is_halted for host in town.live() for node in host.machines.swim.members())


def test_the_last_start_counts_however_long_processes_are_down() -> None:
    result = simulate(Scenario(name="slow", nodes=4, seconds=20, faults=(Restart(5, 0.0, down=5.0),)), seed=1)
    assert 0.0 < result.value("complete.max") < 1.0


# --- scenarios as JSON


@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda scenario: scenario.name)
def test_a_scenario_survives_json(scenario: Scenario) -> None:
    assert scenario_from_json(scenario_to_json(scenario)) == scenario


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        ("{", "not JSON: "),
        ("[]", "a scenario is a JSON object"),
        ("{}", "name: it is missing"),
        ('{"name": 3}', "name: 3 is not a string"),
        ('{"name": ""}', "name = '': must be one line that can be printed"),
        ('{"name": "x", "title": "a\\nb"}', "title = 'a\\nb': must be one line that can be printed"),
        ('{"name": "\\ud800"}', "name = '\\ud800': must be one line that can be printed"),
        ('{"name": "x", "nodes": 1.5}', "nodes: 1.5 is not a whole number"),
        ('{"name": "x", "nodes": "5"}', "nodes: '5' is not a number"),
        ('{"name": "x", "nodes": true}', "nodes: True is not a number"),
        ('{"name": "x", "nodes": Infinity}', "nodes: inf is not a whole number"),
        ('{"name": "x", "nods": 3}', "there is no field nods; there are name, title, nodes, "),
        ('{"name": "x", "loss": 2}', "loss = 2.0: must be a number from 0 to 1"),
        ('{"name": "x", "seconds": NaN}', "seconds = nan: must be a number from 0.001 to 1000000"),
        ('{"name": "x", "seconds": 5}', "seconds = 5.0: must be above settle, which is 5"),
        ('{"name": "x", "profile": "moon"}', "profile: 'moon' is not one of local, lan, wan"),
        ('{"name": "x", "latency": 5}', "latency: 5 is not an object"),
        ('{"name": "x", "latency": {"shape": []}}', "latency.shape: [] is not one of uniform, lognormal"),
        ('{"name": "x", "faults": {}}', "faults: {} is not a list"),
        ('{"name": "x", "faults": [5]}', "faults[0]: 5 is not an object"),
        ('{"name": "x", "faults": [{"at": 6}]}', "faults[0]: it has no kind; there are HostGone, "),
        ('{"name": "x", "faults": [{"kind": "Flood"}]}', "faults[0]: 'Flood' is not the kind of a fault; there are "),
        (
            '{"name": "x", "faults": [{"kind": ["Leave"]}]}',
            "faults[0]: ['Leave'] is not the kind of a fault; there are ",
        ),
        ('{"name": "x", "faults": [{"kind": "Leave", "at": 6}]}', "faults[0].node: it is missing"),
        (
            '{"name": "x", "faults": [{"kind": "Leave", "at": 6, "node": 1, "nod": 2}]}',
            "faults[0]: there is no field nod; there are at, node",
        ),
        (
            '{"name": "x", "faults": [{"kind": "Leave", "at": 6, "node": 1}, {"kind": "Leave", "at": 6, "node": 10}]}',
            "faults[1]: Leave.node = 10: must be the number of a node, 0 to 9",
        ),
        (
            '{"name": "x", "faults": [{"kind": "Leave", "at": 1, "node": 1}]}',
            "faults[0]: Leave.at = 1.0: must be a number from 5 to 60",
        ),
        (
            '{"name": "x", "faults": [{"kind": "Partition", "at": 6, "groups": [1], "seconds": 5}]}',
            "faults[0]: Partition.groups = (1,): must be sizes that add up to 10 nodes",
        ),
        (
            '{"name": "x", "faults": [{"kind": "Partition", "at": 6, "groups": [1, "9"], "seconds": 5}]}',
            "faults[0].groups[1]: '9' is not a number",
        ),
        (
            '{"name": "x", "nodes": 2, "faults": ['
            + ", ".join(f'{{"kind": "Partition", "at": {at}, "groups": [1, 1], "seconds": 5}}' for at in (6, 7))
            + "]}",
            "faults: a Partition begins at 7, before the one before it ends at 11",
        ),
        (
            '{"name": "x", "faults": [{"kind": "Block", "at": 6, "source": 1, "destination": 1, "seconds": 5}]}',
            "faults[0]: Block.destination = 1: must be another node than the source",
        ),
        (
            '{"name": "x", "faults": [{"kind": "BusyLoop", "at": 6, "node": 1, "seconds": 5, "hold": 0, "rest": 0}]}',
            "faults[0]: BusyLoop.hold, rest = 0.0, 0.0: must be 0.01 together at least",
        ),
        ('{"name": "x", "required": [{"at_most": 1}]}', "required[0].measure: it is missing"),
        (
            '{"name": "x", "required": [{"measure": "luck.p50", "at_most": 1}]}',
            "required[0]: measure = 'luck.p50': must be one of all_know, known, ",
        ),
        (
            '{"name": "x", "required": [{"measure": "healed.max"}]}',
            "required[0]: at_least = -inf, at_most = inf: one of them must be set, ",
        ),
        (
            '{"name": "x", "required": [{"measure": "healed.max", "at_most": NaN}]}',
            "required[0]: at_least = -inf, at_most = nan: one of them must be set, ",
        ),
    ],
)
def test_an_invalid_scenario_is_rejected_in_one_line(text: str, complaint: str) -> None:
    with pytest.raises(ConfigError) as caught:
        scenario_from_json(text)
    assert str(caught.value).startswith(complaint)
    assert "\n" not in str(caught.value)


def test_a_requirement_prints_its_limits() -> None:
    assert str(Requirement("all_know.p50", at_most=9)) == "<= 9"
    assert str(Requirement("degraded.min", at_least=1)) == ">= 1"
    assert str(Requirement("degraded.min", at_least=1, at_most=1)) == "= 1"
    assert str(Requirement("bytes.mean", at_least=1, at_most=2)) == ">= 1 and <= 2"
    assert not Requirement("all_know.p50", at_most=9).is_met(math.nan)


# --- pictures


@pytest.mark.slow
@pytest.mark.parametrize(
    "scenario",
    [
        SMALL,
        attrs.evolve(SMALL, faults=(Block(5, 1, 2, 10), Partition(6, (5, 3), 15)), nodes=8, seconds=30),
        Scenario(name="joining <&>", title="joining <&>", nodes=5, start="joining", seconds=8),
    ],
    ids=["one gone", "many lost", "joining"],
)
def test_a_run_is_drawn_as_well_formed_svg(scenario: Scenario) -> None:
    root = ET.fromstring(plot(simulate(scenario)))
    assert root.tag.endswith("svg")
    texts = [element.text for element in root.iter() if element.tag.endswith("text")]
    assert any((scenario.title or scenario.name) in (text or "") for text in texts)
    colours = {element.get("fill") for element in root.iter() if element.tag.endswith("rect")}
    assert len(colours) >= 4


@pytest.mark.slow
def test_a_run_without_recorded_states_cannot_be_drawn() -> None:
    with pytest.raises(ValueError, match="keeps_beliefs"):
        plot(simulate(SMALL, keeps_beliefs=False))
