"""A client remembers incompatible workers per process, and in bounded memory."""

from __future__ import annotations

import cbor2
import pytest

from rpcnet._core.balancing.versions import (
    ANY_NUMBER,
    MAX_CONTRACTS,
    Compatibility,
    Limit,
    count_arguments,
    explain,
)
from rpcnet.events import NodeInfo, NodeState

CONTRACT = (("shop", "price"), "abc")
NONE_FITS = Limit(-1, 1, "does not have it")


def node(name: str, boot_id: int = 1) -> NodeInfo:
    return NodeInfo(name, name, f"{name}:1", boot_id, 0, NodeState.ALIVE)


@pytest.mark.parametrize("count", [0, 1, 23, 24, 255, 256, 70_000])
def test_arguments_are_counted_without_decoding(count: int) -> None:
    assert count_arguments(cbor2.dumps([None] * count)) == count
    assert count_arguments(cbor2.dumps(b"\0\1") + cbor2.dumps([None] * count)) == count  # a JSON call


def test_a_worker_that_knows_fewer_parameters_gets_calls_without_the_others() -> None:
    table, nodes = Compatibility(), (node("a"), node("b"))
    table.learn(CONTRACT, nodes[0], 1, Limit(2, 1, "takes 2"), here=["a", "b"])
    assert table.compatible_nodes(CONTRACT, 2, nodes) is nodes
    assert table.compatible_nodes(CONTRACT, 3, nodes) == nodes[1:]
    assert table.compatible_nodes(CONTRACT, 3, nodes) is table.compatible_nodes(CONTRACT, 3, nodes)
    assert table.compatible_nodes((CONTRACT[0], "other"), 3, nodes) is nodes


def test_limits_do_not_apply_to_a_restarted_process() -> None:
    table = Compatibility()
    table.learn(CONTRACT, node("a", 1), 2, NONE_FITS, here=["a"])  # the connection showed a boot that is not known yet
    assert not table.compatible_nodes(CONTRACT, 0, (node("a", 1),))
    assert not table.compatible_nodes(CONTRACT, 0, (node("a", 2),))
    assert table.compatible_nodes(CONTRACT, 0, (node("a", 3),))


def test_the_compatibility_table_is_bounded() -> None:
    table = Compatibility()
    for number in range(MAX_CONTRACTS + 5):
        table.learn((("shop", "price"), str(number)), node("a"), 1, NONE_FITS, here=["a"])
    assert len(table.known) == MAX_CONTRACTS
    for number in range(50):
        table.learn(CONTRACT, node(f"n{number}"), 1, NONE_FITS, here=[f"n{number}"])
    assert len(table.known[CONTRACT].limits) == 1


def test_the_number_of_cached_selections_per_contract_is_bounded() -> None:
    table, nodes = Compatibility(), (node("a"),)
    table.learn(CONTRACT, nodes[0], 1, Limit(100, 1, "takes 100"), here=["a"])
    for count in range(200):
        assert table.compatible_nodes(CONTRACT, count, nodes) == (nodes if count <= 100 else ())
    assert len(table.known[CONTRACT].selections) <= 64


def test_workers_with_the_same_version_are_explained_together() -> None:
    table, nodes = Compatibility(), [node(f"n{number}") for number in range(8)]
    names = [each.id for each in nodes]
    for each in nodes[:7]:
        table.learn(CONTRACT, each, 1, Limit(-1, 1, "does not have it"), here=names)
    table.learn(CONTRACT, nodes[7], 1, Limit(ANY_NUMBER, 2, ""), here=names)
    assert explain(table.limits(CONTRACT, 1, nodes)) == (
        "n0, n1, n2, n3, n4 and 2 more serve version 1: does not have it"
    )
