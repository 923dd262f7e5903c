"""Which workers a client keeps connections to when there are more than its limit."""

from __future__ import annotations

from collections import Counter

from rpcnet._core.balancing.warm_policy import choose_warm_nodes
from rpcnet.events import NodeInfo, NodeState


def node(name: str) -> NodeInfo:
    return NodeInfo(id=name, name=name, address="127.0.0.1:1", boot_id=1, incarnation=0, state=NodeState.ALIVE)


NODES = tuple(node(f"n{number}") for number in range(50))


def test_connections_are_kept_to_all_workers_if_there_are_few() -> None:
    assert choose_warm_nodes(NODES[:5], 5, 1) == NODES[:5]


def test_a_joining_or_leaving_worker_moves_at_most_one_connection() -> None:
    for salt in range(20):
        before, after = (set(choose_warm_nodes(nodes, 8, salt)) for nodes in (NODES, NODES[1:]))
        assert len(before) == len(after) == 8
        assert len(before - after) <= 1


def test_clients_together_cover_all_workers_evenly() -> None:
    known = Counter(node for salt in range(500) for node in choose_warm_nodes(NODES, 5, salt))
    assert len(known) == len(NODES)
    assert max(known.values()) < 2 * 500 * 5 / len(NODES)
