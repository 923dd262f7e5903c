"""A query reaches every node that should answer, and every answer returns, on any network."""

from __future__ import annotations

import math
from collections.abc import Iterable

import attrs
import msgspec
import pytest
from _user_world import Peer, UserWorld, info

from rpcnet._core.broadcast.user_events import Send
from rpcnet._core.broadcast.user_messages import (
    Identity,
    Query,
    Reply,
    ReplyAck,
    decode_user,
    encode_query,
    encode_reply,
)
from rpcnet._core.signals import Respond
from rpcnet.config import GossipConfig
from rpcnet.errors import ConfigError, DeadlineExceeded, FailedPrecondition
from rpcnet.events import NodeState, QueryReceived
from rpcnet.selectors import Selector


def by_name(peer: Peer, _query: QueryReceived) -> tuple[bytes, float]:
    """Answer with one's name, soon."""
    return peer.info.name.encode(), 0.05


def default_timeout(n: int) -> float:
    return 16 * 0.2 * math.ceil(math.log10(n + 1))


def names(ids: Iterable[str]) -> list[int]:
    return sorted(int(node_id, 16) for node_id in ids)


def test_every_node_is_asked_and_answers_including_the_asker() -> None:
    world = UserWorld(6, answer=by_name)
    world.peers[0].ask(1, 5.0, payload=b"who?")
    world.run(2)
    outcome = world.peers[0].outcomes[1]
    assert outcome.answers == {peer.info.id: peer.info.name.encode() for peer in world.peers}
    assert all([query.payload for query in peer.questions] == [b"who?"] for peer in world.peers)


def test_a_query_ends_when_all_nodes_have_answered() -> None:
    world = UserWorld(6, answer=by_name)
    world.peers[0].ask(1, 60.0)
    while 1 not in world.peers[0].outcomes:
        world.run(0.01)
    assert world.now < 1.0
    assert not len(world.peers[0].machine)


def test_a_query_ends_at_its_deadline_and_names_silent_nodes() -> None:
    world = UserWorld(5, answer=lambda peer, query: None if peer.info.name == "n3" else by_name(peer, query))
    world.peers[0].ask(1, 3.0)
    world.run(2.99)
    assert 1 not in world.peers[0].outcomes
    world.run(0.02)
    outcome = world.peers[0].outcomes[1]
    assert names(outcome.answers) == [0, 1, 2, 4]
    assert names(outcome.receipts) == [0, 1, 2, 3, 4]


def test_a_failed_node_does_not_confirm_the_query() -> None:
    world = UserWorld(5, answer=by_name)
    world.peers[3].is_up = False
    world.peers[0].ask(1, 3.0)
    world.run(3.1)
    outcome = world.peers[0].outcomes[1]
    assert names(outcome.receipts) == [0, 1, 2, 4]
    assert names(outcome.expected) == [0, 1, 2, 3, 4]


def test_a_node_that_fails_during_the_query_is_not_waited_for() -> None:
    world = UserWorld(5, answer=by_name)
    world.peers[3].is_up = False
    world.peers[0].ask(1, 60.0)
    world.run(3)
    assert 1 not in world.peers[0].outcomes
    world.members = tuple(
        attrs.evolve(node, state=NodeState.FAILED) if node.name == "n3" else node for node in world.members
    )
    world.run(1)
    assert 1 in world.peers[0].outcomes


def test_only_nodes_with_matching_tags_are_asked() -> None:
    world = UserWorld(8, answer=by_name, tags=lambda index: {"zone": "a" if index % 2 else "b"})
    world.peers[0].ask(1, 5.0, where="zone=a")
    world.run(2)
    outcome = world.peers[0].outcomes[1]
    assert names(outcome.answers) == [1, 3, 5, 7]
    assert [len(peer.questions) for peer in world.peers] == [0, 1] * 4


def test_a_query_without_matching_nodes_ends_immediately() -> None:
    world = UserWorld(3, answer=by_name)
    world.peers[0].ask(1, 5.0, where="gpu")
    assert 1 in world.peers[0].outcomes
    assert not len(world.peers[0].machine)


def test_a_node_without_peers_asks_itself() -> None:
    world = UserWorld(1, answer=by_name)
    world.peers[0].ask(1, 5.0)
    world.run(0.1)
    assert world.peers[0].outcomes[1].answers == {world.peers[0].info.id: b"n0"}


@pytest.mark.slow
@pytest.mark.parametrize(("n", "seeds"), [(3, 50), (12, 30), (40, 15)])
def test_at_most_one_of_a_thousand_answers_is_lost_at_30_percent_loss(n: int, seeds: int) -> None:
    answers = receipts = 0
    for seed in range(seeds):
        world = UserWorld(n, seed=seed, loss=0.3, repeat=0.05, latency=0.02, answer=by_name)
        world.peers[0].ask(1, default_timeout(n))
        while 1 not in world.peers[0].outcomes:
            world.run(0.2)
        answers += len(world.peers[0].outcomes[1].answers)
        receipts += len(world.peers[0].outcomes[1].receipts)
    assert answers >= 0.999 * n * seeds
    assert receipts >= answers


def test_every_reply_is_sent_once_without_packet_loss() -> None:
    world = UserWorld(2, answer=lambda _peer, _query: (b"x", 1.9))
    world.peers[0].ask(1, 5.0)
    world.run(1.8)
    told, receipts = 8 + 8, 2  # each node gossips the query eight times; then a receipt and its acknowledgement
    assert world.datagrams == told + receipts
    world.run(1)
    assert world.datagrams == told + receipts + 2
    assert 1 in world.peers[0].outcomes


def test_each_node_receives_a_query_once() -> None:
    world = UserWorld(6, repeat=0.5, latency=0.1)
    world.peers[0].ask(1, 4.0)
    for peer in world.peers:
        world.later(0.7, peer.crash_task)
    world.run(6)
    assert [len(peer.questions) for peer in world.peers] == [1] * 6


def test_queries_and_answers_survive_a_restart_of_the_task() -> None:
    world = UserWorld(6, answer=lambda peer, _query: (peer.info.name.encode(), 0.6))
    world.peers[0].ask(1, 6.0)
    for at in (0.1, 0.55, 0.65, 0.8):
        for peer in world.peers:
            world.later(at, peer.crash_task)
    world.run(6.1)
    assert len(world.peers[0].outcomes[1].answers) == 6


def test_queries_may_be_asked_out_of_order() -> None:
    world = UserWorld(3)
    for number in (2, 1):
        world.peers[0].ask(number, 3.0)
    world.run(2)
    assert [sorted(query.number for query in peer.questions) for peer in world.peers] == [[1, 2]] * 3


def test_only_the_first_answer_of_a_node_counts() -> None:
    world = UserWorld(2)
    world.peers[0].ask(1, 5.0)
    world.run(1)
    (query,) = world.peers[1].questions
    world.peers[1].respond(query, b"first")
    with pytest.raises(FailedPrecondition, match="already answered"):
        world.peers[1].respond(query, b"second")
    world.run(1)
    assert world.peers[0].asked(1).answers == {world.peers[1].info.id: b"first"}


def test_a_late_answer_is_counted_and_acknowledged() -> None:
    world = UserWorld(2)
    peer = world.peers[0]
    peer.ask(1, 1.0)
    world.run(1.1)
    identity = Identity(peer.info.id, 1, 1)
    effects = peer.machine.handle(encode_reply(Reply(identity, world.peers[1].info.id, b"late")), "n1:1", world.now)
    assert peer.outcomes[1].answers == {}
    assert peer.machine.statistics().late_answers == 1
    (thanks,) = [decode_user(effect.data) for effect in effects if isinstance(effect, Send)]
    assert thanks == ReplyAck(identity, world.peers[1].info.id, for_answer=True)


def test_answers_to_queries_of_an_earlier_boot_are_counted_and_acknowledged() -> None:
    world = UserWorld(2)
    peer = world.peers[0]
    peer.ask(1, 5.0)
    reply = Reply(Identity(peer.info.id, 0, 1), world.peers[1].info.id, b"old")
    effects = peer.machine.handle(encode_reply(reply), "n1:1", world.now)
    (thanks,) = [decode_user(effect.data) for effect in effects if isinstance(effect, Send)]
    assert thanks == ReplyAck(reply.identity, reply.node, for_answer=True)
    assert peer.asked(1).answers == {}
    assert peer.machine.statistics().late_answers == 1


def test_replies_to_a_restarted_node_stop() -> None:
    world = UserWorld(2)
    world.peers[0].ask(1, 30.0)
    world.run(2)
    (query,) = world.peers[1].questions
    world.peers[0].restart()
    world.peers[1].respond(query, b"for the earlier boot")
    world.run(2)
    before = world.datagrams
    world.run(10)
    assert world.datagrams == before


def test_replies_from_unknown_nodes_are_bounded() -> None:
    world = UserWorld(2)
    peer = world.peers[0]
    peer.ask(1, 5.0)
    for index in range(500):
        reply = Reply(Identity(peer.info.id, 1, 1), info(1000 + index).id, b"forged")
        peer.machine.handle(encode_reply(reply), "n1:1", world.now)
    assert len(peer.asked(1).receipts) == 2 + 64
    assert peer.machine.statistics().late_answers > 400


def test_a_node_forwards_a_reply_once() -> None:
    world = UserWorld(3)
    reply = Reply(Identity(info(1).id, 1, 1), info(2).id, b"x", is_relayed=True)
    machine = world.peers[0].machine
    (send,) = machine.handle(encode_reply(reply), "n2:1", 0.0)
    assert isinstance(send, Send)
    assert (send.node_id, decode_user(send.data)) == (info(1).id, msgspec.structs.replace(reply, is_relayed=False))
    assert machine.handle(send.data, "n2:1", 0.0) == []


def test_the_remaining_time_of_a_query_shrinks_on_its_way() -> None:
    world = UserWorld(3)
    machine = world.peers[0].machine
    question = Query(Identity(info(1).id, 1, 1), 1.0, "n1:1", Selector(), "q", b"")
    machine.handle(encode_query(question), "n1:1", 0.0)
    (passed_on,) = machine.take(500, 3, 0.75)
    assert decode_user(passed_on) == msgspec.structs.replace(question, remaining=0.25)
    over = msgspec.structs.replace(question, identity=Identity(info(1).id, 1, 2), remaining=0.0)
    assert machine.handle(encode_query(over), "n1:1", 0.75) == []


def test_a_pending_reply_is_dropped_at_the_deadline() -> None:
    world = UserWorld(3)
    machine = world.peers[0].machine
    question = Query(Identity(info(1).id, 1, 1), 1.0, "n1:1", Selector(), "q", b"")
    world.perform(world.peers[0], machine.handle(encode_query(question), "n1:1", 0.0))
    assert [standing.identity for standing in machine.state().queries.received] == [question.identity]
    machine.on_timer(1.0)
    assert machine.state().queries.received == ()
    assert machine.next_timer() is None
    world.now = 1.0
    (query,) = world.peers[0].questions
    with pytest.raises(DeadlineExceeded, match="no longer accepts answers"):
        world.peers[0].respond(query, b"late")


@pytest.mark.medium
def test_an_unacknowledged_reply_is_repeated_until_the_deadline() -> None:
    world = UserWorld(2)
    machine = world.peers[0].machine
    question = Query(Identity(info(1).id, 1, 1), 3600.0, "n1:1", Selector(), "q", b"")
    machine.handle(encode_query(question), "n1:1", 0.0)
    sent = 0
    while (now := machine.next_timer()) is not None:
        sent += sum(isinstance(effect, Send) for effect in machine.on_timer(now))
    assert 3000 < sent < 4600


def test_the_number_of_open_queries_is_bounded() -> None:
    world = UserWorld(3, config=GossipConfig(max_queued_events=4, max_waiting_events=2))
    machine = world.peers[0].machine
    for number in range(1, 8):
        question = Query(Identity(info(1).id, 1, number), 9.0, "n1:1", Selector(), "q", b"")
        machine.handle(encode_query(question), "n1:1", 0.0)
    assert len(machine.state().queries.received) == 4
    assert machine.statistics().refused_questions == 3


def test_a_query_that_is_too_large_with_its_selector_is_rejected() -> None:
    world = UserWorld(3)
    with pytest.raises(ConfigError, match="at most 600 are allowed"):
        world.peers[0].ask(1, 5.0, where="zone=" + "z" * 240, payload=b"x" * 500)
    assert len(world.peers[0].machine) == 0


def test_a_cancelled_query_is_forgotten() -> None:
    world = UserWorld(3)
    peer = world.peers[0]
    peer.ask(1, 5.0)
    assert len(peer.machine) == 1
    for _ in range(2):
        peer.machine.cancel_query(1)
        assert peer.machine.state().queries.sent == ()
        assert len(peer.machine) == 0


def test_a_node_can_answer_only_queries_that_it_received() -> None:
    peer = UserWorld(2).peers[0]
    query = QueryReceived(sender=info(1).id, name="q", payload=b"", number=1, deadline=9.0, boot_id=1, at=0.0)
    with pytest.raises(FailedPrecondition, match="was not sent to this node"):
        peer.respond(query, b"x")


def test_the_state_of_a_query_is_copied_only_after_a_change() -> None:
    peer = UserWorld(3).peers[0]
    peer.ask(1, 5.0)
    before = peer.asked(1)
    peer.publish()
    assert peer.asked(1) is before


def test_an_answered_query_leaves_nothing_behind() -> None:
    world = UserWorld(3, answer=by_name)
    world.peers[0].ask(1, 5.0)
    world.run(2)
    assert len(world.peers[0].outcomes[1].answers) == 3
    assert world.peers[0].machine.state().queries.sent == ()


def test_each_of_two_queries_ends_separately() -> None:
    world = UserWorld(3)
    world.peers[0].ask(1, 5.0)
    world.peers[0].ask(2, 8.0)
    world.run(5.1)
    assert list(world.peers[0].outcomes) == [1]
    world.run(3)
    assert 2 in world.peers[0].outcomes


def test_the_number_of_remembered_askers_is_bounded() -> None:
    world = UserWorld(2, config=GossipConfig(max_event_senders=4))
    machine = world.peers[0].machine
    for sender in range(10, 20):
        question = Query(Identity(info(sender).id, 1, 1), 9.0, "n1:1", Selector(), "q", b"")
        machine.handle(encode_query(question), "n1:1", 0.0)
    assert list(machine.state().queries.windows) == [info(sender).id for sender in range(16, 20)]


def test_a_node_that_asks_only_itself_needs_no_relays() -> None:
    world = UserWorld(6, answer=by_name, tags=lambda index: {"first": "yes"} if index == 0 else {})
    world.peers[0].ask(1, 0.3, where="first")
    world.run(0.2)
    assert world.peers[0].outcomes[1].answers == {info(0).id: b"n0"}
    assert world.datagrams == 0


def test_a_node_without_room_for_its_own_query_does_not_ask_itself() -> None:
    few = GossipConfig(max_queued_events=2, max_waiting_events=1)
    world = UserWorld(2, config=few, tags=lambda index: {"first": "yes"} if index == 0 else {})
    machine = world.peers[0].machine
    for number in (1, 2):
        other = Query(Identity(info(1).id, 1, number), 9.0, "n1:1", Selector(), "q", b"")
        machine.handle(encode_query(other), "n1:1", 0.0)
    machine.take(1000, 2, 0.0)
    world.peers[0].ask(1, 5.0, where="first")
    world.run(4.9)
    assert machine.statistics().refused_questions == 1
    assert world.peers[0].asked(1).receipts == ()
    world.run(0.2)
    assert 1 in world.peers[0].outcomes


def test_a_first_answer_shortly_before_the_deadline_uses_all_paths() -> None:
    world = UserWorld(6)
    machine = world.peers[0].machine
    question = Query(Identity(info(1).id, 1, 1), 9.0, "n1:1", Selector(), "q", b"")
    machine.handle(encode_query(question), "n1:1", 0.0)

    query = QueryReceived(sender=info(1).id, name="q", payload=b"", number=1, deadline=9.0, boot_id=1, at=0.0)
    answers = machine.respond(Respond(query, b"x", at=8.5), 8.5)
    assert sum(isinstance(effect, Send) for effect in answers) == 3
    other = msgspec.structs.replace(question, identity=Identity(info(1).id, 1, 2))
    receipts = machine.handle(encode_query(other), "n1:1", 0.0)
    assert sum(isinstance(effect, Send) for effect in receipts) == 1
