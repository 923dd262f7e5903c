"""A slow node collects confirmations with its probes, and sends questions only in proportion to the changes."""

from __future__ import annotations

import pytest
from _partition_bench import Watcher, info
from _swim_bench import datagram, machine, record, sent

from rpcnet._core.membership.members import FIRST_VITALS
from rpcnet._core.membership.swim import Deliver
from rpcnet._core.partition.standings import Standing, decode_standing
from rpcnet._core.signals import ProbeDue, ProbesSlowed
from rpcnet.config import PartitionConfig
from rpcnet.quorum import KeepOldest

IDS = [f"{number:016x}" * 2 for number in range(1000)]


def slow_node(size, **settings):
    *others, own = [info(name, boot) for boot, name in enumerate(IDS[:size])]
    node = Watcher(own, PartitionConfig(**settings), others)
    node.passes(60)
    asked(node, 2)
    return node


def asked(node, seconds):
    """Let time pass with slow probes; answer all questions, and return their receivers."""
    receivers = []
    for _ in range(seconds):
        node.hear(ProbesSlowed(at=node.now))
        node.passes(1)
        for name, question in node.machine.take_messages():
            receivers.append(name)
            node.machine.hear(Standing(name, question.asked_at, 0.0), node.now)
    return receivers


def is_renewed(node):
    return len(node.machine.snapshot().generations.live) == 1


def test_a_join_waits_for_a_majority_of_answers_to_probes():
    node = slow_node(61)
    assert node.machine.question_for(IDS[1], node.now) is None
    node.joined(info(IDS[61]))
    early = asked(node, 60)
    assert len(early) == 19
    for name in [name for name in IDS[:60] if name not in early][:11]:
        assert not is_renewed(node)
        question = decode_standing(node.machine.question_for(name, node.now))
        node.machine.hear(Standing(name, question.asked_at, 0.0), node.now)
        assert node.machine.question_for(name, node.now) is None
        assert asked(node, 2) == []
    assert is_renewed(node)


@pytest.mark.parametrize("size", [20, pytest.param(200, marks=pytest.mark.slow)])
def test_a_rollout_with_a_silent_host_takes_few_questions_for_each_change_and_no_halt(size):
    node, n_questions = slow_node(size), 0
    node.suspects(IDS[:1])
    for old, new in zip(IDS[1 : size - 1], IDS[size:], strict=False):
        node.joined(info(new))
        node.hears_goodbye(old)
        n_questions += len(asked(node, 3))
        assert node.writable
    assert n_questions < 10 * size


@pytest.mark.parametrize("size", [40, 400])
def test_a_departure_takes_the_same_number_of_questions_in_any_cluster(size):
    node = slow_node(size)
    node.hears_goodbye(IDS[0])
    assert len(asked(node, 60)) == 19


def test_a_narrow_majority_continues_half_a_minute_after_some_have_left():
    node = slow_node(40)
    node.hears_goodbye(*IDS[:4])
    asked(node, 30)
    node.loses(IDS[4:21])
    assert node.writable


def test_a_cluster_that_has_tripled_does_not_depend_on_its_first_nodes():
    node = slow_node(20)
    node.joined(*map(info, IDS[20:60]))
    assert len(asked(node, 30)) <= 12
    assert is_renewed(node)


def test_a_halted_member_does_not_wait_for_probes():
    node = slow_node(40)
    node.joined(info(IDS[40], halted=True))
    node.machine.hear(Standing(IDS[40], node.now, 1000.0), node.now)
    asked(node, 60)
    assert is_renewed(node)


def test_only_the_oldest_voter_is_asked_if_it_decides():
    node = slow_node(40, strategy=KeepOldest())
    node.hears_goodbye(IDS[5])
    assert (asked(node, 30), is_renewed(node)) == ([IDS[0]], True)
    node.hears_goodbye(IDS[0])
    asked(node, 30)
    assert is_renewed(node)


def test_a_ping_carries_the_question_and_its_ack_the_answer():
    node = slow_node(20)
    node.joined(info(IDS[20]))
    node.passes(2)
    a, b = record("a", id=IDS[19], vitals=FIRST_VITALS), record("b", id=IDS[2], vitals=FIRST_VITALS)
    asker, target = machine(a, b), machine(b, a)
    asker.questions, target.questions = node.machine, slow_node(3).machine
    ping = sent(asker.probe_due(ProbeDue(b.id, 1, 9, is_first=True, at=node.now), node.now))["b:1"]

    delivery, ack = target.handle_datagram(datagram(ping.head, user=[*ping.user, b"other"]), "a:1", node.now)
    (standing,) = map(decode_standing, sent([ack])["a:1"].user)
    assert (standing.sender, standing.asked_at, standing.voters) == (b.id, node.now, bytes(8))
    assert delivery == Deliver((b"other",), "a:1")

    for text in (b"other", ping.user[0][:-1]):
        delivery, ack = target.handle_datagram(datagram(ping.head, user=[text]), "a:1", node.now)
        assert (delivery.strings, sent([ack])["a:1"].user) == ((text,), ())
