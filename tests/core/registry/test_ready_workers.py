"""Which workers get balanced calls if some are not ready."""

from __future__ import annotations

import pytest

from rpcnet import NodeInfo, NodeState
from rpcnet._core.registry.readiness import with_readiness
from rpcnet._core.registry.snapshots import RegistrySnapshot
from rpcnet.selectors import Selector


def node(name: str, *not_ready: str, state: NodeState = NodeState.ALIVE, stall: float = 0.0) -> NodeInfo:
    return NodeInfo(name, name, "host:1", 1, 0, state, with_readiness({}, not_ready), ("a", "ab"), stall=stall)


@pytest.mark.parametrize(
    ("nodes", "service", "chosen"),
    [
        ([node("x", "*"), node("y")], "a", "y"),
        ([node("x", "*"), node("y")], None, "y"),
        ([node("x", "*"), node("y")], "rpcnet.Health", "xy"),
        ([node("x", "ab"), node("y", "a", "ab")], "a", "x"),
        ([node("x", "ab"), node("y", "a", "ab")], "ab", "xy"),
        ([node("x", "*"), node("y", stall=2.0)], "a", "y"),
        ([node("x", "*"), node("y", state=NodeState.SUSPECT)], "a", "x"),
        ([node("x", "*", state=NodeState.SUSPECT), node("y", state=NodeState.SUSPECT)], "a", "y"),
    ],
)
def test_ready_workers_come_first_among_the_alive_ones(nodes: list[NodeInfo], service: str | None, chosen: str) -> None:
    snapshot = RegistrySnapshot(nodes)
    found = snapshot.ready_workers(service, Selector())
    assert "".join(each.name for each in found) == chosen
    assert snapshot.ready_workers(service, Selector()) is found


def test_degraded_and_newly_suspected_workers_keep_their_keys() -> None:
    nodes = (node("x"), node("y", stall=2.0), node("z", state=NodeState.SUSPECT))
    snapshot = RegistrySnapshot(nodes, {"z": 5.0})
    assert snapshot.key_owners("a", Selector(), 3.0) is snapshot.key_owners("a", Selector(), 4.0) == nodes
    assert snapshot.key_owners("a", Selector(), 5.0) == nodes[:2]
