"""Slow nodes share the answers of their voters, so each one needs few questions to confirm a change."""

from __future__ import annotations

import math

import msgspec
import pytest
from _partition_bench import Watcher, info
from _swim_bench import machine, record

from rpcnet._core.membership.message_codec import MAX_PAYLOAD_BYTES
from rpcnet._core.membership.messages import MessageError
from rpcnet._core.partition.generations import Roll
from rpcnet._core.partition.standings import (
    MAX_DIGESTS,
    MAX_TALLIED,
    AskStanding,
    Standing,
    Tally,
    decode_standing,
    encode_standing,
)
from rpcnet._core.signals import ProbesSlowed
from rpcnet.config import PartitionConfig

IDS = [f"{number:016x}" * 2 for number in range(1100)]
NEW, NEWER = info(IDS[-2]), info(IDS[-1])


def slow_nodes(count, size):
    """Return the first nodes of a cluster."""
    everyone = [info(name) for name in IDS[:size]]
    nodes = [Watcher(own, PartitionConfig(), [n for n in everyone if n is not own]) for own in everyone[:count]]
    wait(nodes, 3)
    return nodes


def wait(nodes, seconds):
    for node in nodes:
        node.hear(ProbesSlowed(at=node.now))
        node.passes(seconds)


def answer(node, question):
    node.machine.hear(decode_standing(encode_standing(question)), node.now)
    return decode_standing(encode_standing(node.machine.take_messages()[-1][1]))


def talk(nodes, seconds):
    """Exchange messages once a second, and return the questions per node. Other members answer without tallies."""
    by_id, n_questions = {node.own.id: node for node in nodes}, 0
    for _ in range(seconds):
        wait(nodes, 1)
        questions = [(node, *message) for node in nodes for message in node.machine.take_messages()]
        answers = [
            (node, answer(by_id[name], question) if name in by_id else Standing(name, question.asked_at, 0.0))
            for node, name, question in questions
        ]
        for node, standing in answers:
            node.machine.hear(standing, node.now)
        n_questions += len(questions)
    return n_questions / len(nodes)


def sizes(node):
    """Return the sizes of the generations that do not expire without further answers."""
    for _ in range(6):
        wait([node], 5)
    return [len(each.boots) for each in node.machine.snapshot().generations.live]


def last_question(node):
    return node.machine.take_messages()[-1][1]


def hears_from(node, names):
    for name in names:
        node.machine.hear(Standing(name, node.now, 0.0), node.now)


@pytest.mark.medium
@pytest.mark.parametrize("size", [32, pytest.param(150, marks=pytest.mark.slow)])
def test_a_change_takes_a_logarithmic_number_of_questions_and_rounds(size):
    nodes = slow_nodes(size, size + 1)
    for node in nodes:
        node.hears_goodbye(IDS[size])
    assert talk(nodes, math.ceil(2 * math.log2(size))) < 3 * math.log2(size)
    assert not any(node.machine.snapshot().generations.has_vote(IDS[size]) for node in nodes)
    assert talk(nodes, 2) == 0


@pytest.mark.slow
@pytest.mark.parametrize("n_sharing", [1, 12, 36])
@pytest.mark.parametrize("n_lost", [17, 18])
def test_a_narrow_majority_continues_soon_after_some_have_left(n_sharing, n_lost):
    nodes = slow_nodes(n_sharing, 40)
    for node in nodes:
        node.hears_goodbye(*IDS[36:40])
    talk(nodes, 8)
    for node in nodes[: 36 - n_lost]:
        node.loses(IDS[36 - n_lost : 36])
        assert node.writable


@pytest.mark.slow
def test_confirmations_keep_up_with_a_change_in_every_round():
    nodes = slow_nodes(60, 60)
    for name in IDS[60:85]:
        for node in nodes:
            node.joined(info(name))
        assert talk(nodes, 1) < 4
    assert all(sizes(node)[0] > 68 for node in nodes)


@pytest.mark.parametrize(("n_left", "n_joins", "waits"), [(5, 0, True), (60, 0, False), (0, 14, False)])
def test_a_large_cluster_lets_gossip_go_first_unless_much_changes(n_left, n_joins, waits):
    (node,) = slow_nodes(1, 400)
    node.hears_goodbye(*IDS[1 : 1 + n_left])
    for name in IDS[400 : 400 + n_joins]:
        node.joined(info(name))
        wait([node], 0.5)
    assert (talk([node], 10) == 0) == waits
    assert talk([node], 25) > 0


@pytest.mark.release
def test_a_large_cluster_confirms_sooner_than_by_asking_four_in_each_step():
    nodes = slow_nodes(300, 301)
    for node in nodes:
        node.hears_goodbye(IDS[300])
    step = 10 * math.log10(300) / 14
    assert talk(nodes, int(150 / 4 * step)) < 3 * math.log2(300)
    assert not any(node.machine.snapshot().generations.has_vote(IDS[300]) for node in nodes)


def test_late_answers_cause_no_additional_questions():
    (node,) = slow_nodes(1, 100)
    for name in IDS[100:140]:
        node.joined(info(name))
        wait([node], 0.25)
    assert 5 <= len(node.machine.take_messages()) <= 7


def test_a_node_that_is_not_sure_asks_only_after_a_mass_join():
    (node,) = slow_nodes(1, 40)
    node.now += 20  # a pause
    for name in IDS[40:70]:
        node.hear(ProbesSlowed(by_mass_join=True, at=node.now))
        node.joined(info(name))
        assert talk([node], 1) == 0
    talk([node], 30)
    assert sizes(node) == [70]


@pytest.mark.parametrize(("n_answers", "expected"), [(2, [9, 10]), (3, [10])])
def test_a_tally_counts_like_the_answers_in_it(n_answers, expected):
    asker, other = nodes = slow_nodes(2, 9)
    for node in nodes:
        node.joined(NEW)
    wait(nodes, 2)
    hears_from(other, IDS[2 : 2 + n_answers])
    wait(nodes, 1)
    asker.machine.hear(answer(other, last_question(asker)), asker.now)
    assert sizes(asker) == expected


def test_a_tally_does_not_count_its_sender_beyond_when_that_was_sure():
    asker, other = nodes = slow_nodes(2, 9)
    for node in nodes:
        node.joined(NEW)
    wait(nodes, 2)
    hears_from(other, IDS[2:5])
    wait(nodes, 1)
    asker.machine.hear(msgspec.structs.replace(answer(other, last_question(asker)), age=10.0), asker.now)
    assert sizes(asker) == [9, 10]


def test_a_delayed_tally_does_not_confirm_a_generation_that_began_after_its_answers():
    asker, other = nodes = slow_nodes(2, 9)
    other.joined(NEW)
    wait(nodes, 2)
    hears_from(other, IDS[2:9])
    asker.joined(NEW)
    wait(nodes, 1)
    standing = answer(other, last_question(asker))
    assert standing.tally
    wait(nodes, 4)
    asker.machine.hear(standing, asker.now)
    assert sizes(asker) == [9, 10]


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [([NEWER], [], [9, 10, 11]), ([NEWER], [NEW], [9, 10, 11]), ([NEW], [], [10, 11]), ([NEW], [NEWER], [10, 11])],
)
def test_a_node_that_changes_sides_confirms_only_the_voters_that_it_knew_on_the_other_side(before, after, expected):
    asker, mover = nodes = slow_nodes(2, 9)
    mover.joined(*before)
    for node in (NEW, NEWER):
        asker.joined(node)
        wait(nodes, 2)
    hears_from(mover, IDS[2:9])
    mover.joined(*after)
    wait(nodes, 2)
    asker.machine.hear(answer(mover, last_question(asker)), asker.now)
    assert sizes(asker) == expected


@pytest.mark.parametrize(("age", "generation_age", "expected"), [(1, 2, [10]), (1, 1, [9, 10]), (2, 9, [9, 10])])
def test_rounding_never_makes_an_answer_newer_than_a_generation(age, generation_age, expected):
    (node,) = slow_nodes(1, 9)
    node.joined(NEW)
    wait([node], 3)
    newest = node.machine.snapshot().generations.live[-1]
    tally = Tally(True, 1.0, ((newest.roll.digest, generation_age),), bytes([age] * 10))
    node.machine.hear(Standing(IDS[1], newest.since + 2.5, 0.0, tally=tally), node.now)
    assert sizes(node) == expected


def test_a_node_that_has_just_halted_sends_no_tally():
    (node,) = slow_nodes(1, 9)
    node.joined(NEW)
    wait([node], 2)
    question = last_question(node)
    assert answer(node, question).tally
    node.suspects(IDS[1:7])
    assert answer(node, question).tally is None


def test_a_tally_confirms_a_return_to_voters_that_its_sender_has_too():
    asker, other = nodes = slow_nodes(2, 9)
    asker.joined(NEW)
    other.joined(NEWER)
    wait(nodes, 2)
    asker.hears_goodbye(NEW.id)
    wait(nodes, 2)
    hears_from(other, IDS[2:9])
    wait(nodes, 1)
    asker.machine.hear(answer(other, last_question(asker)), asker.now)
    assert (sizes(asker), sizes(other)) == ([9], [10])


def test_a_tally_for_other_processes_of_the_same_nodes_is_ignored():
    (node,) = slow_nodes(1, 9)
    node.joined(NEW)
    wait([node], 2)
    digest = Roll({**node.machine.snapshot().generations.newest, IDS[5]: 2}).digest
    tally = Tally(is_collecting=True, unit=0.01, generations=((digest, 100),), answers=bytes(10))
    node.machine.hear(Standing(IDS[1], node.now, 0.0, tally=tally), node.now)
    assert sizes(node) == [9, 10]


def test_the_largest_tally_fits_into_a_datagram():
    (node,) = slow_nodes(1, 1000)
    for name in IDS[1000:1030]:
        node.joined(info(name))
        wait([node], 0.5)
    standing = answer(node, last_question(node))
    assert (len(standing.tally.generations), len(standing.tally.answers)) == (MAX_DIGESTS, MAX_TALLIED)
    (datagram,) = machine(record("a")).send_user(IDS[1], "b:1", [encode_standing(standing)], 0.0)
    assert len(datagram.payload) <= MAX_PAYLOAD_BYTES


TALLY = Tally(is_collecting=True, unit=2.0, generations=((b"\xcd" * 8, 7),), answers=b"\x03\xff")


def test_a_tally_has_the_documented_bytes():
    plain = Standing(IDS[1], 2.0, 0.0)
    text = encode_standing(plain) + bytes.fromhex("01 4000000000000000 01 cdcdcdcdcdcdcdcd 07 03ff")
    standing = msgspec.structs.replace(plain, tally=TALLY)
    assert (encode_standing(standing), decode_standing(text)) == (text, standing)


@pytest.mark.parametrize(
    "message",
    [
        AskStanding(IDS[1], 0.0, (bytes(8),) * (MAX_DIGESTS + 1)),
        Standing(IDS[1], 0.0, 0.0, tally=msgspec.structs.replace(TALLY, generations=())),
        *(
            Standing(IDS[1], 0.0, 0.0, tally=msgspec.structs.replace(TALLY, unit=unit))
            for unit in (0, -1, math.inf, math.nan)
        ),
    ],
)
def test_invalid_digests_and_tallies_are_rejected(message):
    with pytest.raises(MessageError):
        decode_standing(encode_standing(message))
