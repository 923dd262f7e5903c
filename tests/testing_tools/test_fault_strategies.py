"""The Hypothesis strategies for fault schedules: what they draw, and that failures shrink to the simplest schedule."""

from __future__ import annotations

import runpy
import sys

import pytest
import trio
from hypothesis import find, given, settings
from hypothesis import strategies as st

from rpcnet import ConfigError
from rpcnet.testing import (
    Bounce,
    FaultSchedule,
    HostGone,
    Leave,
    Partition,
    Pause,
    ProcessKilled,
    Reordering,
    SimulatedCluster,
    SimulatedNode,
    UpdateTags,
    run,
)
from rpcnet.testing.strategies import SIMPLEST_FIRST, fault_schedules

NAMES = ("n0", "n1", "n2")
GONE = (HostGone, ProcessKilled, Leave)
FAST = settings(database=None, derandomize=True, deadline=None, max_examples=2000)


@pytest.mark.slow
@given(data=st.data(), nodes=st.integers(1, 5), most=st.integers(0, 6), survivors=st.integers(0, 2))
def test_all_faults_are_over_in_time_and_some_nodes_stay(
    data: st.DataObject, nodes: int, most: int, survivors: int
) -> None:
    schedule = data.draw(fault_schedules(nodes=nodes, seconds=10.0, max_faults=most, survivors=survivors))
    assert schedule.nodes == nodes
    assert len(schedule.faults) <= most
    assert schedule.end <= 10.0
    assert [fault.at for fault in schedule.faults] == sorted(fault.at for fault in schedule.faults)
    gone = {fault.node for fault in schedule.faults if isinstance(fault, GONE)}
    assert not gone or nodes - len(gone) >= survivors
    assert FaultSchedule.from_json(schedule.to_json()) == schedule


@pytest.mark.slow
@pytest.mark.parametrize(
    "simplest",
    [
        Partition(0.0, (1, 2), 0.1),
        Bounce(0.0, 0, 0.1, wipe=False),
        Reordering(0.0, 0, 1, 1.0, 0.1, 0.05),
    ],
)
def test_one_fault_is_left_of_many_at_once_and_on_the_first_nodes(simplest: Partition | Bounce | Reordering) -> None:
    drawn = fault_schedules(nodes=3, seconds=20.0, max_faults=3)
    found = find(drawn, lambda schedule: any(type(fault) is type(simplest) for fault in schedule.faults), settings=FAST)
    assert found == FaultSchedule(3, [simplest])


@pytest.mark.slow
@given(number=st.integers(0, len(SIMPLEST_FIRST) - 1), data=st.data())
def test_every_kind_can_be_drawn_alone(number: int, data: st.DataObject) -> None:
    kind = SIMPLEST_FIRST[number]
    schedule = data.draw(fault_schedules(nodes=2, seconds=5.0, kinds=[kind], max_faults=3))
    assert {type(fault) for fault in schedule.faults} <= {kind}


@pytest.mark.slow
def test_a_time_is_round_before_it_is_early() -> None:
    def late(schedule: FaultSchedule) -> bool:
        return any(isinstance(fault, Pause) and fault.at > 3.456 and fault.seconds > 1.2 for fault in schedule.faults)

    schedule = find(fault_schedules(nodes=3, seconds=20.0, kinds=[Pause], max_faults=2), late, settings=FAST)
    assert schedule == FaultSchedule(3, [Pause(4.0, 0, 2.0)])


@pytest.mark.slow
def test_what_is_possible_depends_on_the_number_of_nodes() -> None:
    alone = find(
        fault_schedules(nodes=1, seconds=5.0, max_faults=2), lambda found: len(found.faults) == 2, settings=FAST
    )
    assert alone == FaultSchedule(1, [UpdateTags(0.0, 0), UpdateTags(0.0, 0)])
    with pytest.raises(ConfigError, match="Partition"):
        fault_schedules(nodes=1, seconds=5.0, kinds=[Partition])
    with pytest.raises(ConfigError, match="HostGone"):
        fault_schedules(nodes=2, seconds=5.0, kinds=[HostGone], survivors=2)
    with pytest.raises(ConfigError, match="SimulatedNode"):
        fault_schedules(nodes=2, seconds=5.0, kinds=[SimulatedNode])  # type: ignore[list-item]


@pytest.mark.parametrize("wrong", [{"nodes": 0}, {"seconds": 0.1}, {"max_faults": -1}, {"kinds": []}])
def test_a_number_out_of_range_is_refused(wrong: dict[str, object]) -> None:
    settled: dict[str, object] = {"nodes": 3, "seconds": 5.0, **wrong}
    with pytest.raises(ConfigError, match=next(iter(wrong))):
        fault_schedules(**settled)  # type: ignore[arg-type]


class Ledger:
    """An application with a race: from second 2 on, it fails if a node ends while it handles the end of another."""

    def __init__(self) -> None:
        self.is_lost = False
        self._before: tuple[float, object] | None = None

    def node_ended(self, at: float, node: object) -> None:
        """Handle the end of a node."""
        if self._before is not None and at >= 2.0 and at - self._before[0] < 1.0 and node is not self._before[1]:
            self.is_lost = True
        self._before = at, node


def _loses_all(schedule: FaultSchedule) -> bool:
    """Return the application's outcome without a cluster, because thousands of schedules are tried."""
    ledger = Ledger()
    up_again: dict[int, float] = {}
    for fault in schedule.faults:
        if isinstance(fault, Bounce) and fault.at >= up_again.get(fault.node, 0.0):
            ledger.node_ended(fault.at, NAMES[fault.node])
            up_again[fault.node] = fault.at + fault.down
    return ledger.is_lost


def _loses_all_in_a_cluster(schedule: FaultSchedule) -> bool:
    ledger = Ledger()

    async def scenario(cluster: SimulatedCluster) -> None:
        async def follow(node: SimulatedNode) -> None:
            while True:
                await node.ended.wait()
                ledger.node_ended(trio.current_time() - begun, node)
                while node.ended.is_set():  # noqa: ASYNC110 - each start has an event of its own
                    await trio.sleep(0.01)

        async with trio.open_nursery() as nursery:
            for node in await cluster.start(schedule.nodes):
                nursery.start_soon(follow, node)
            begun = trio.current_time()
            await cluster.play(schedule)
            nursery.cancel_scope.cancel()

    run(scenario)
    return ledger.is_lost


@pytest.mark.release
def test_a_race_between_two_faults_is_reported_with_the_minimal_schedule() -> None:
    drawn = fault_schedules(nodes=3, seconds=10.0, kinds=(Pause, Partition, Bounce), max_faults=3)
    found = find(drawn, _loses_all, settings=settings(FAST, max_examples=20_000))
    assert found == FaultSchedule(3, [Bounce(2.0, 0, 0.1), Bounce(2.0, 1, 0.1)])
    assert _loses_all_in_a_cluster(found)
    assert not any(_loses_all_in_a_cluster(FaultSchedule(3, [fault])) for fault in found.faults)


def test_without_hypothesis_the_error_names_the_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "hypothesis", None)
    monkeypatch.delitem(sys.modules, "rpcnet.testing.strategies")
    with pytest.raises(ModuleNotFoundError, match="pip install hypothesis"):
        runpy.run_module("rpcnet.testing.strategies")
