"""How long a node that wants to leave stays for the quorum, and what a halted node tells its operator."""

from __future__ import annotations

import attrs
import pytest
from _partition_bench import Watcher, cluster, info

from rpcnet._core.partition.departure import CHECK_INTERVAL, Departure
from rpcnet.config import PartitionConfig
from rpcnet.events import SelfIsolated
from rpcnet.quorum import KeepMajority, StaticQuorum


def watcher(members, **settings):
    return cluster(members, KeepMajority(), **settings)["a"]


def stay(node):
    began, departure = node.now, Departure("a", node.config.strategy, node.now)
    while departure.must_wait(node.machine.snapshot(), node.now):
        node.passes(CHECK_INTERVAL)
    return node.now - began


def reason(node):
    return node.machine.snapshot().halt_reason


@pytest.mark.parametrize(("members", "lost"), [("abc", ""), ("abcde", "e"), ("ab", "b"), ("abcde", "cde")])
def test_a_node_leaves_immediately_if_it_is_spare_alone_or_halted(members, lost):
    node = watcher(members)
    node.loses(lost)
    assert stay(node) == 0


def test_a_node_leaves_immediately_if_no_generation_would_expire():
    for node in (watcher("abc", least_lost=1, lost_share=0), cluster("abc", StaticQuorum(2))["a"]):
        node.loses("c")
        assert stay(node) == 0


def test_a_needed_voter_stays_until_the_lost_one_has_no_vote():
    node = watcher("abc")
    node.loses("c")
    assert 6 <= stay(node) <= 7
    assert not node.machine.snapshot().generations.has_vote("c")


def test_a_voter_that_was_needed_stays_while_another_is_suspect_but_not_for_ever():
    node = watcher("abc")
    node.joined(info("x"), info("y"))
    node.suspects("c", 0)
    assert stay(node) == 12


@pytest.mark.parametrize(("members", "seconds"), [("a", 0), ("abc", 7), ("abcd", 0)])
def test_one_of_three_stays_until_its_replacement_has_a_vote(members, seconds):
    node = watcher(members)
    node.joined(info("x"))
    node.passes(0.5)
    assert stay(node) == pytest.approx(seconds, abs=0.5)


def test_a_halted_node_names_the_voters_that_it_still_misses():
    node = watcher("abcde")
    assert reason(node) == ""
    node.loses("cde")
    node.settle()
    node.joined(info("c", 1000))
    assert reason(node).startswith("it does not reach d, e, which")
    node.recovers("d")
    assert reason(node).startswith("enough voters are back")


def test_the_list_of_missing_voters_is_limited():
    names = "bcdefghijklmnopqrstuvwx"
    node = Watcher(info("a"), PartitionConfig(), map(info, names))
    node.loses(names)
    assert "t, u and 3 others, which" in reason(node)


def test_a_halt_without_missing_voters_has_a_remedy_too():
    assert "start the missing ones" in reason(cluster("ab", StaticQuorum(3))["a"])
    seen = Watcher(info("a"), PartitionConfig(), [info("b", halted=True)]).machine.snapshot()
    assert "stop all nodes" in seen.halt_reason
    outdated = attrs.evolve(seen, follower=seen.follower.adopted(0).outdated())
    assert "must reach a writable one" in outdated.halt_reason
    node = watcher("abc")
    node.hear(SelfIsolated(failed=("b", "c"), at=node.now))
    assert "check its network" in reason(node)
