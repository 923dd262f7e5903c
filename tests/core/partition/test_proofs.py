"""Provers that talk to each other. No failure detector runs, so only answers decide."""

import math
import random
from collections import Counter

import attrs
import msgspec
import pytest

from rpcnet._core.membership.members import FIRST_VITALS, NO_VITALS, MemberRecord
from rpcnet._core.membership.message_codec import MAX_PAYLOAD_BYTES, decode_datagram
from rpcnet._core.membership.messages import Datagram, MessageError
from rpcnet._core.membership.roster import Origin
from rpcnet._core.membership.swim import SwimMachine
from rpcnet._core.partition.partition import PartitionMachine
from rpcnet._core.partition.proof_messages import (
    MAX_NAMED,
    AskProof,
    NamedWitness,
    ProofAnswer,
    decode_proof_message,
    encode_proof_message,
)
from rpcnet._core.partition.prover import proof_duration
from rpcnet._core.signals import DeathConfirmed
from rpcnet._tasks.channels.routes import PARTITION_EVENTS, make_prover, prover_datagrams, route_proof_message
from rpcnet.config import GossipConfig, NodeConfig, PartitionConfig
from rpcnet.events import NodeState
from rpcnet.quorum import KeepMajority, LeaseQuorum, StaticQuorum


async def unused():
    raise AssertionError("the tests answer for the application")


LEASE = LeaseQuorum(unused)
TICK = 0.125


def record(number, **changes):
    usual = MemberRecord(f"{number:032x}", f"n{number}", f"n{number}:1", boot_id=1, vitals=FIRST_VITALS)
    return attrs.evolve(usual, **changes)


class Node:
    def __init__(self, world, local, strategy):
        self.world = world
        config = NodeConfig(partition=PartitionConfig(strategy=strategy), gossip=world.gossip)
        self.swim = SwimMachine(local=local, config=config.gossip, rng=random.Random(0), now=world.now)
        self.prover = make_prover(lambda: self.swim.roster, config, world.now)
        self.machine = PartitionMachine(
            local=local.info(),
            config=config.partition,
            detector=config.detector,
            gossip=config.gossip,
            now=world.now,
            prover=self.prover,
        )

    @property
    def seen(self):
        return self.machine.snapshot().at(self.world.now)

    @property
    def writable(self):
        return self.seen.writable

    def learn(self, news):
        for event in self.swim.roster.apply(news, Origin(self.world.now)) or ():
            if isinstance(event, PARTITION_EVENTS):
                self.machine.handle(event, self.world.now)

    def answer(self, question):
        question = decode_proof_message(encode_proof_message(question))
        (datagram,) = route_proof_message(self.swim, self.prover, question, "asker:1", self.world.now)
        assert len(datagram.payload) <= MAX_PAYLOAD_BYTES
        (text,) = decode_datagram(datagram.payload).user
        return decode_proof_message(text)

    def request_lease(self, *, has_lease=True, meanwhile=()):
        self.prover.begin_request(self.world.now)
        for news in meanwhile:
            self.learn(news)
        self.prover.end_request(self.world.now, has_lease=has_lease)
        self.machine.lease(self.world.now, has_lease=has_lease)


class World:
    def __init__(self, size, strategy, **gossip):
        self.now = 0.0
        self.strategy = strategy
        self.gossip = GossipConfig(**gossip)
        self.nodes = {}
        self.is_cut = lambda asker, receiver: False
        self.questions = Counter()
        self.held_answers = None
        for number in range(size):
            self.start(number, self.nodes.values())
        self.run(2)

    def __getitem__(self, number):
        return self.nodes[number]

    def start(self, number, peers, strategy=None, **changes):
        node = Node(self, record(number, **changes), strategy or self.strategy)
        for peer in peers:
            peer.learn(node.swim.local)
            node.learn(peer.swim.local)
        self.nodes[number] = node
        return node

    def cut(self, *side):
        self.is_cut = lambda asker, receiver: (asker in side) != (receiver in side)

    def writers(self):
        return [number for number, node in self.nodes.items() if node.writable]

    def run(self, seconds, *, always_writable=()):
        for _ in range(round(seconds / TICK)):
            self.now += TICK
            assert all(self[number].writable for number in always_writable)
            for number, node in self.nodes.items():
                if node.prover is not None and self.now >= node.machine.next_timer():
                    node.machine.on_timer(self.now)
                    for address, question in node.prover.take_questions():
                        self._carry(number, int(address[1:-2]), question)

    def _carry(self, asker, receiver, question):
        self.questions[receiver] += 1
        if receiver in self.nodes and not self.is_cut(asker, receiver):
            answer = self[receiver].answer(question)
            if self.held_answers is None:
                self[asker].prover.hear(answer, self.now)
            else:
                self.held_answers.append((self[asker], answer))


# --- both strategies


@pytest.mark.parametrize(("pause_tolerance", "seconds"), [(0.1, 8), (2, 8), (5, 20), (10, 40)])
def test_a_proof_lasts_as_long_as_the_manual_says(pause_tolerance, seconds):
    assert proof_duration(pause_tolerance) == seconds


@pytest.mark.parametrize("size", [5, pytest.param(41, marks=pytest.mark.slow)])
def test_only_the_majority_renews_its_proof_even_if_all_sources_are_cut_off(size):
    world = World(size, StaticQuorum(size // 2 + 1))
    majority = list(range(size // 2, size))
    world.cut(*majority)
    world.run(20, always_writable=majority)
    assert world.writers() == majority
    assert "has not answered recently" in world[0].seen.halt_reason
    assert (world[0].seen.is_halted, world[0].seen.is_following) == (True, False)
    world.run(30, always_writable=majority)
    world.cut()
    world.run(2)
    assert len(world.writers()) == size


@pytest.mark.parametrize("strategy", [StaticQuorum(2), LEASE])
def test_an_answer_is_as_old_as_its_question(strategy):
    world = World(3, strategy)
    world.held_answers = []
    world.run(10)
    world.is_cut = lambda *_: True
    world.run(15)
    for asker, answer in world.held_answers:
        asker.prover.hear(answer, world.now)
    world.run(1)
    assert world.writers() == [0, 1, 2]
    world.now += 4  # No machine runs.
    assert world.writers() == []


@pytest.mark.medium
@pytest.mark.parametrize("strategy", [StaticQuorum(2), LEASE])
@pytest.mark.parametrize(
    "changes",
    [{}, {"sender": "f" * 32}, {"boot_id": 2}, {"asker_boot_id": 2}, {"asked_at": 1e9}, {"asked_at": math.nan}],
)
def test_only_the_answer_of_a_witness_to_this_process_counts(strategy, changes):
    world = World(2, strategy)
    world.held_answers = []
    world.run(30)
    asker, answer = world.held_answers[-1]
    asker.prover.hear(msgspec.structs.replace(answer, **changes), world.now)
    world.run(1)
    assert asker.writable == (not changes)


@pytest.mark.slow
@pytest.mark.parametrize("size", [40, pytest.param(200, marks=pytest.mark.release)])
@pytest.mark.parametrize("is_static", [True, False])
@pytest.mark.parametrize(("loss", "questions_per_second"), [(0, 0.6), (0.1, 1.5)])
def test_many_nodes_stay_writable_with_few_questions_each(size, is_static, loss, questions_per_second):
    world = World(size, StaticQuorum(size // 2 + 1) if is_static else LEASE)
    rng = random.Random(0)
    world.is_cut = lambda *_: rng.random() < loss or rng.random() < loss
    world.questions.clear()
    for _ in range(40):
        world.run(1)
        assert min(node.seen.valid_until for node in world.nodes.values()) > world.now + 8
    assert world.questions.total() / size / 40 < questions_per_second


def test_a_node_that_is_only_known_from_an_accusation_gives_no_quorum():
    world = World(2, LEASE)
    world[0].learn(record(9, vitals=NO_VITALS, state=NodeState.SUSPECT))
    world.cut(0)
    world.run(20)
    assert world.writers() == []


@pytest.mark.medium
@pytest.mark.parametrize("other", [StaticQuorum(2), LEASE, KeepMajority()])
def test_nodes_with_another_strategy_answer_but_pass_on_no_proof(other):
    world = World(3, other)
    world.start(3, world.nodes.values(), StaticQuorum(4))
    world.run(1)
    world.run(30, always_writable=[3])
    world.is_cut = lambda *ends: ends == (3, 2)
    world.run(20)
    assert not world[3].writable


# --- a static quorum


def test_a_node_and_its_replacement_do_not_count_as_two():
    world = World(5, StaticQuorum(3))
    world.cut(0, 1, 5)
    world.run(30)
    del world.nodes[1]
    world.start(5, [world[0]])
    world.run(2)
    assert world.writers() == [2, 3, 4]


def test_only_nodes_that_still_match_are_witnesses():
    world = World(2, StaticQuorum(1, where="role=core"))
    assert world.writers() == []
    core = world.start(2, world.nodes.values(), tags={"role": "core"})
    world.run(1)
    world.run(30, always_writable=[0, 1, 2])
    (update,) = core.swim.update_local(world.now, tags={})
    core.machine.handle(update.event, world.now)
    world.run(20)
    assert (world.writers(), world.questions[0], world.questions[1]) == ([], 0, 0)


# --- a lease


def after_a_failure(**gossip):
    """Return nodes 0 and 1, which have lost node 2."""
    world = World(3, LEASE, **gossip)
    world.run(10)
    del world.nodes[2]
    for node in world.nodes.values():
        node.learn(record(2, state=NodeState.FAILED))
    world.run(25)
    return world


@pytest.mark.slow
def test_a_broken_link_between_the_first_sources_costs_no_proof():
    world = World(20, LEASE)
    world.is_cut = lambda *ends: sorted(ends) == [0, 1]
    world.run(60, always_writable=range(20))


def test_a_grant_lasts_from_its_request_until_the_next_one_has_timed_out():
    world = after_a_failure()
    node = world[1]
    node.prover.begin_request(world.now)
    world.run(4)
    node.prover.end_request(world.now, has_lease=True)
    node.machine.lease(world.now, has_lease=True)
    world.run(11 - TICK, always_writable=[1])
    world.run(TICK)
    assert not node.writable
    world.run(1)
    for has_lease in (True, False):
        node.request_lease(has_lease=has_lease)
        assert node.writable == has_lease


def test_a_grant_does_not_count_if_its_claimant_is_silent():
    world = after_a_failure()
    world.cut(1)
    world.run(20)
    world[1].request_lease()
    assert not world[1].writable
    world[1].request_lease(meanwhile=[record(0, state=NodeState.FAILED)])
    world.run(1)
    assert not world[1].writable
    world[1].request_lease()
    assert world[1].writable


@pytest.mark.parametrize(("silent", "wanting"), [(2, [True, True, False]), (0, [True, False, False])])
def test_the_lease_is_wanted_before_the_proof_expires_but_not_for_a_silent_claimant(silent, wanting):
    world = World(3, LEASE)
    world.cut(silent)
    world.run(13, always_writable=range(3))
    assert [node.machine.wants_lease for node in world.nodes.values()] == wanting
    world.cut()
    world.run(2)
    assert not any(node.machine.wants_lease for node in world.nodes.values())


def test_lost_witnesses_are_passed_on_from_one_new_process_to_the_next():
    world = after_a_failure()
    first = world.start(3, [world[0]])
    world.run(1)
    first.learn(record(0, state=NodeState.LEFT))
    first.learn(record(1, state=NodeState.LEFT))
    second = world.start(4, [first])
    assert second.seen.proof.is_provisional(world.now)
    world.run(1)
    assert (list(second.seen.proof.lost), second.machine.wants_lease) == ([record(2).id], True)
    assert "does not have the lease" in second.seen.halt_reason
    second.request_lease()
    assert second.writable


@pytest.mark.medium
@pytest.mark.parametrize("news", ["left", "died", "address taken", "restarted"])
def test_a_lost_witness_ends(news):
    world = after_a_failure()
    if news == "restarted":
        world.start(2, world.nodes.values(), boot_id=2)
    for node in (world[0], world[1]):
        if news == "left":
            node.learn(record(2, state=NodeState.LEFT))
        elif news == "died":
            node.machine.handle(DeathConfirmed(record(2).id, at=world.now), world.now)
        elif news == "address taken":
            node.learn(record(7, address="n2:1"))
        world.run(5)
        assert node.seen.proof.lost.keys() <= {record(7).id}


@pytest.mark.parametrize("informed", [0, 1])
def test_a_node_that_has_missed_a_death_learns_of_it(informed):
    world = after_a_failure()
    world[informed].machine.handle(DeathConfirmed(record(2).id, at=world.now), world.now)
    world.run(10)
    assert [node.seen.proof.lost for node in world.nodes.values()] == [{}, {}]


def test_the_death_of_an_earlier_process_does_not_end_a_lost_witness():
    world = after_a_failure()
    world[0].machine.handle(DeathConfirmed(record(2).id, at=world.now), world.now)
    world[1].learn(record(2, boot_id=2))
    world[1].learn(record(2, boot_id=2, state=NodeState.FAILED))
    world.run(10)
    assert [node.seen.proof.lost[record(2).id].boot_id for node in world.nodes.values()] == [2, 2]


@pytest.mark.medium
def test_a_lost_witness_gets_an_empty_datagram_once_a_minute_in_the_end():
    world = after_a_failure()
    world.run(50)
    assert 6 <= len(prover_datagrams(world[0].swim, world[0].prover)) <= 10
    world.run(120)
    knocks = prover_datagrams(world[0].swim, world[0].prover)
    assert [(knock.address, decode_datagram(knock.payload)) for knock in knocks] == [("n2:1", Datagram(None))] * 2


@pytest.mark.medium
def test_a_grant_counts_if_the_claimant_only_answers_other_nodes():
    world = after_a_failure()
    world.start(3, world.nodes.values())
    world.is_cut = lambda *ends: sorted(ends) == [0, 1]
    world.run(10)
    for _ in range(5):
        world[1].request_lease()
        world.run(10, always_writable=[1])


def test_a_grant_counts_if_the_claimant_has_left_during_the_request():
    world = after_a_failure()
    world[1].request_lease(meanwhile=[record(0, state=NodeState.LEFT)])
    world.run(14)
    assert world[1].writable


@pytest.mark.release
def test_one_silent_node_of_two_hundred_does_not_make_the_others_flood_their_sources():
    world = World(200, LEASE)
    del world.nodes[100]
    world.questions.clear()
    world.run(18)
    assert all(node.machine.wants_lease for node in world.nodes.values())
    assert max(world.questions.values()) / 18 < 200


def test_only_a_node_with_the_lease_forgets_a_lost_witness():
    world = after_a_failure(dead_reap_after=100)
    world.run(100)
    world.cut(0)
    world[0].request_lease()
    world.run(1)
    assert [len(node.seen.proof.lost) for node in world.nodes.values()] == [0, 1]


def test_an_answer_names_the_most_doubtful_witnesses_first():
    world = after_a_failure()
    for number in range(99, 10, -1):
        world.now += 1
        world[0].learn(record(number))
    world[0].learn(record(20, state=NodeState.SUSPECT))
    new = world.start(3, [world[0]])
    world.run(1)
    assert list(new.seen.proof.lost)[:4] == [record(number).id for number in (2, 20, 1, 99)]
    assert len(new.seen.proof.lost) == MAX_NAMED


# --- on the wire

QUESTION = AskProof("ab" * 16, 1, 2.0, b"strategy", b"a digest")
NAMED = NamedWitness("cd" * 16, 5, 6.0)
ANSWER = ProofAnswer("ab" * 16, 1, 2, 3.0, 4.0, has_same_strategy=True, is_presuming=False, named=(NAMED,))


@pytest.mark.parametrize(("message", "size"), [(QUESTION, 49), (ANSWER, 76 + 29)])
def test_a_message_is_only_decoded_at_its_exact_size(message, size):
    text = encode_proof_message(message)
    assert (decode_proof_message(text), len(text)) == (message, size)
    for malformed in (text[:20], text[:-1], text + b"\0"):
        with pytest.raises(MessageError):
            decode_proof_message(malformed)


@pytest.mark.parametrize(
    "changes",
    [
        {"proof_age": -1.0},
        {"claimant_age": -1.0},
        {"proof_age": math.nan},
        {"named": (NAMED,) * (MAX_NAMED + 1)},
        {"named": (msgspec.structs.replace(NAMED, lost_for=-1.0),)},
        {"named": (msgspec.structs.replace(NAMED, lost_for=math.inf),)},
    ],
)
def test_an_impossible_answer_is_rejected(changes):
    with pytest.raises(MessageError):
        decode_proof_message(encode_proof_message(msgspec.structs.replace(ANSWER, **changes)))
