"""After an isolation, a node continues as soon as all members have answered it."""

from __future__ import annotations

import math

import pytest
from _partition_bench import Watcher, info

from rpcnet._core.partition.standings import Standing, hash_of
from rpcnet._core.signals import IsolationEnded
from rpcnet.config import PartitionConfig
from rpcnet.events import SelfIsolated
from rpcnet.quorum import KeepMajority, KeepOldest, StaticQuorum

MAJORITY = KeepMajority()


def after_isolation(others="bcde", strategy=MAJORITY):
    """Return node a at the end of an isolation of two seconds."""
    node = Watcher(info("a"), PartitionConfig(strategy=strategy), map(info, others))
    node.settle()
    isolate(node)
    return node


def isolate(node):
    node.hear(SelfIsolated(("b", "c"), at=node.now))
    node.passes(2)
    node.machine.take_messages()
    node.hear(IsolationEnded(node.now - 2, at=node.now))


def answer(node, senders, asked_at=None, *, has_exchanged=True):
    if has_exchanged:
        node.machine.note_exchange(node.now)
    for sender in senders:
        node.machine.hear(Standing(sender, node.now if asked_at is None else asked_at, age=math.inf), node.now)


def asked(node, seconds=0.0):
    node.passes(seconds)
    return [receiver for receiver, _ in node.machine.take_messages()]


@pytest.mark.parametrize("strategy", [MAJORITY, KeepOldest(), StaticQuorum(3)])
def test_the_halt_ends_with_the_answer_of_the_last_member(strategy):
    node = after_isolation(strategy=strategy)
    assert set(asked(node)) == set("bcde")
    answer(node, "bcd")
    assert not node.writable
    answer(node, "e")
    assert node.writable
    assert asked(node, 60) == []


def test_a_silent_member_is_asked_again_and_the_halt_has_its_full_length():
    node = after_isolation(strategy=StaticQuorum(3))
    asked(node)
    answer(node, "bcd")
    assert asked(node, 1) == ["e", "e"]
    node.passes(25)
    assert not node.writable
    node.passes(10)
    assert node.writable
    asked(node)
    assert asked(node, 60) == []


def test_only_answers_to_questions_from_after_the_isolation_count():
    node = after_isolation()
    answer(node, "bcde", asked_at=node.now - 0.1)
    answer(node, "bcde", asked_at=node.now + 0.1)
    assert not node.writable


def test_a_further_isolation_discards_the_answers():
    node = after_isolation()
    answer(node, "bcd")
    isolate(node)
    answer(node, "e")
    assert not node.writable


def test_answers_do_not_end_an_isolation_that_the_detector_still_reports():
    node = after_isolation()
    node.hear(SelfIsolated(("b", "c"), at=node.now))
    answer(node, "bcde")
    assert not node.writable


def test_the_node_first_exchanges_tables_with_a_member_that_has_answered():
    node = after_isolation()
    node.machine.note_exchange(node.now - 0.1)
    node.passes(0)
    assert node.machine.take_exchange() is None
    answer(node, "dbce", has_exchanged=False)
    for _ in range(2):  # The first exchange fails.
        node.passes(0.5)
        assert [node.machine.take_exchange(), node.machine.take_exchange()] == ["d", None]
    assert not node.writable
    node.machine.note_exchange(node.now)
    node.passes(0.5)
    assert node.writable
    node.machine.note_exchange(node.now)
    assert node.machine.take_exchange() is None


def test_answers_that_have_waited_during_a_pause_do_not_count():
    node = after_isolation()
    asked_at = node.now
    node.now += 3
    answer(node, "bcde", asked_at)
    assert not node.writable


def test_the_answers_of_two_sides_do_not_add_up():
    node = after_isolation(strategy=StaticQuorum(3))
    answer(node, "bc")
    assert set(asked(node, 3)) == set("bcde")
    answer(node, "de")
    assert not node.writable


def test_a_suspect_must_refute_first():
    node = after_isolation()
    node.suspects("e", seconds=0)
    answer(node, "bcde")
    assert not node.writable
    node.recovers("e")
    assert node.writable


def test_a_member_that_has_joined_meanwhile_must_answer_too():
    node = after_isolation()
    answer(node, "f")  # It is not a member yet.
    node.joined(info("f"))
    answer(node, "bcde")
    assert not node.writable
    answer(node, "f")
    assert node.writable


def test_the_roll_call_waits_while_a_voter_is_lost():
    node = after_isolation(strategy=StaticQuorum(3))
    answer(node, "e")
    node.fails("e")
    assert asked(node, 1) == []
    answer(node, "bcd")
    assert not node.writable
    node.recovers("e")
    assert node.writable


def test_a_node_whose_members_have_all_left_needs_an_answer_or_the_full_wait():
    node = after_isolation("bc")
    node.hears_goodbye("b", "c")
    node.passes(20)
    assert not node.writable


def test_a_very_large_cluster_has_no_roll_call():
    assert asked(after_isolation([f"n{number}" for number in range(256)], StaticQuorum(129)), 1) == []


def test_a_round_asks_the_sixteen_members_whose_ids_follow_the_own_id():
    node = after_isolation("ABCDEFGHIJbcdefghijk", StaticQuorum(11))
    first_round = asked(node)
    assert first_round == list("bcdefghijkABCDEF")
    answer(node, first_round)
    answer(node, asked(node, 0.5))
    assert node.writable


def test_a_node_without_a_strategy_asks_nobody():
    assert asked(after_isolation(strategy=None), 10) == []


def test_a_restarted_machine_repeats_the_roll_call():
    node = after_isolation()
    node.restart()
    assert set(asked(node)) == set("bcde")
    answer(node, "bcde")
    assert node.writable


def test_an_answer_changes_no_voters_of_a_strategy_without_generations():
    node = after_isolation(strategy=StaticQuorum(3))
    node.loses("cde")
    node.machine.hear(Standing("b", node.now, age=0.0, voters=hash_of("ab")), node.now)
    assert node.machine.snapshot().is_held_back
