"""Which node runs a periodic method."""

from __future__ import annotations

import attrs

from rpcnet._core.registry.periodic_choice import (
    PERIODIC_TAG,
    chosen_node,
    has_substitute,
    is_finishing,
    with_periodic,
)
from rpcnet._core.registry.readiness import with_readiness
from rpcnet.events import NodeInfo, NodeState


def node(name, boot_id, methods=("Chat.tidy",), not_ready=(), state=NodeState.ALIVE):
    return NodeInfo(name, name, "", boot_id, 0, state, with_periodic(with_readiness({}, not_ready), methods))


def chosen(*nodes):
    found = chosen_node(nodes, "Chat.tidy")
    assert found is chosen_node(reversed(nodes), "Chat.tidy")
    return found and found.name


def test_the_tag_lists_the_methods_whatever_the_application_has_set():
    assert with_periodic({"a": "b", PERIODIC_TAG: "x"}, ["B.b", "A.a"]) == {"a": "b", PERIODIC_TAG: "A.a,B.b"}
    assert with_periodic({"a": "b", PERIODIC_TAG: "x"}, []) == {"a": "b"}


def test_the_node_that_started_first_is_chosen_even_if_it_is_suspected():
    assert chosen(node("a", 2), node("c", 1), node("b", 1, state=NodeState.SUSPECT)) == "b"


def test_a_halted_node_is_never_chosen():
    halted = attrs.evolve(node("a", 1), is_halted=True)
    assert (chosen(halted, node("b", 2, not_ready=["Chat"])), chosen(halted)) == ("b", None)


def test_a_node_without_the_method_is_never_chosen():
    others = node("a", 1, methods=()), node("b", 1, methods=["Chat.tidy_up"])
    assert chosen(*others) is None
    assert chosen(*others, node("c", 2, methods=["Chat.back_up", "Chat.tidy"])) == "c"


def test_a_node_that_is_not_ready_is_the_last_resort():
    assert chosen(node("a", 1, not_ready=["Chat"]), node("b", 2, not_ready=["Other"])) == "b"
    assert chosen(node("a", 1, not_ready=["Chat"]), node("b", 2, not_ready=["*"])) == "a"


def test_a_draining_node_holds_back_the_methods_that_it_runs_until_it_is_gone():
    tags = with_periodic({PERIODIC_TAG: "Chat.back_up,Chat.tidy"}, (), ["Chat.tidy"])
    suspected, gone = [NodeInfo("a", "a", "", 1, 0, state, tags) for state in (NodeState.SUSPECT, NodeState.LEFT)]
    assert is_finishing([node("b", 2), suspected], "Chat.tidy", "b")
    assert not is_finishing([suspected], "Chat.tidy", "a")
    assert not is_finishing([suspected], "Chat.back_up", "b")
    assert not is_finishing([node("b", 2), gone], "Chat.tidy", "b")


def test_only_another_node_that_is_writable_and_ready_is_a_substitute():
    own = node("a", 1)
    useless = [own, node("b", 2, not_ready=["Chat"]), attrs.evolve(node("c", 2), is_halted=True), node("d", 2, ())]
    assert not has_substitute([own], "Chat.tidy", "a")
    assert not has_substitute(useless, "Chat.tidy", "a")
    assert has_substitute([*useless, node("e", 3)], "Chat.tidy", "a")
