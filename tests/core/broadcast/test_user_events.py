"""User events reach all nodes once, in the order of each sender, on any network."""

from __future__ import annotations

import contextlib
import random

import attrs
import msgspec
import pytest
from _user_world import UserWorld, info

from rpcnet._core.broadcast.event_order import EventOrder, EventRepair, Kept, Window
from rpcnet._core.broadcast.user_event_queue import STRING_OVERHEAD, Key, UserQueue, Waiting
from rpcnet._core.broadcast.user_events import Emit, Send, UserEffect
from rpcnet._core.broadcast.user_messages import (
    MAX_USER_BYTES,
    Event,
    Identity,
    Missing,
    Query,
    Reply,
    ReplyAck,
    check_answer,
    check_event,
    decode_user,
    encode_event,
    encode_missing,
    encode_query,
    encode_reply,
    encode_reply_ack,
    with_remaining,
)
from rpcnet._core.membership.messages import MessageError
from rpcnet._core.signals import Publish
from rpcnet.config import GossipConfig
from rpcnet.errors import ConfigError
from rpcnet.events import NodeState, UserEvent
from rpcnet.selectors import Selector

S, T = "5" * 32, "7" * 32


def event(number: int, *, sender: str = S, boot_id: int = 1, behind: int = 0, payload: bytes = b"") -> Event:
    return Event(Identity(sender, boot_id, number), behind, "e", payload)


def told(effects: list[UserEffect]) -> list[int]:
    return [each.event.number for each in effects if isinstance(each, Emit) and isinstance(each.event, UserEvent)]


def hear(world: UserWorld, *events: Event) -> list[int]:
    """Let node 0 hear events, and return the numbers that it delivers."""
    machine = world.peers[0].machine
    return [number for each in events for number in told(machine.handle(encode_event(each), "n5:1", world.now))]


def ordered(*, max_senders: int = 9, max_held: int = 8) -> EventOrder:
    return EventOrder(
        gap_timeout=3.0, max_senders=max_senders, max_held=max_held, known={}, gossip_delay=lambda: 1.0, interval=0.5
    )


# --- on the wire

QUESTION = Query(Identity(S, 3, 7), 1.5, "a:1", Selector.parse("role=worker"), "q", b"what")
MESSAGES = (
    (event(9, behind=3, payload=b"x"), encode_event(event(9, behind=3, payload=b"x"))),
    (QUESTION, encode_query(QUESTION)),
    (receipt := Reply(Identity(S, 3, 7), T, None, is_relayed=True), encode_reply(receipt)),
    (answer := Reply(Identity(S, 3, 7), T, b""), encode_reply(answer)),
    (thanks := ReplyAck(Identity(S, 3, 7), T, for_answer=True), encode_reply_ack(thanks)),
    (missing := Missing(Identity(S, 3, 7), T, 16), encode_missing(missing)),
)


@pytest.mark.parametrize(("message", "data"), MESSAGES)
def test_messages_are_decoded_as_they_were_encoded(message: object, data: bytes) -> None:
    assert decode_user(data) == message


@pytest.mark.parametrize(("message", "data"), MESSAGES)
def test_a_truncated_string_is_rejected_or_shorter(message: object, data: bytes) -> None:
    for size in range(len(data)):
        with contextlib.suppress(MessageError):
            assert decode_user(data[:size]) != message


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"\x09",
        b"x" * (MAX_USER_BYTES + 1),
        encode_event(event(0)),
        encode_event(event(1, boot_id=2**63)),
        encode_event(attrs.evolve(event(1), name="")),
        encode_reply_ack(thanks) + b"x",
        encode_missing(missing) + b"x",
        encode_missing(msgspec.structs.replace(missing, count=0)),
        encode_missing(msgspec.structs.replace(missing, count=17)),
        encode_reply(receipt)[:-1] + b"\x02",
        encode_query(msgspec.structs.replace(QUESTION, address="nowhere")),
        encode_query(msgspec.structs.replace(QUESTION, remaining=3601)),
        encode_query(msgspec.structs.replace(QUESTION, where=Selector.parse("role=~w.*"))),
        encode_query(QUESTION).replace(b"role=worker", b"role=worke,"),
    ],
)
def test_a_malformed_string_is_rejected(data: bytes) -> None:
    with pytest.raises(MessageError):
        decode_user(data)


def test_the_largest_configurable_event_and_answer_fit_into_a_string() -> None:
    assert len(encode_event(attrs.evolve(event(1), name="ä" * 127, payload=b"x" * (560 - 254)))) <= MAX_USER_BYTES
    assert len(encode_reply(msgspec.structs.replace(answer, payload=b"x" * 550))) == MAX_USER_BYTES
    with pytest.raises(ConfigError, match="max_answer_bytes"):
        GossipConfig(max_answer_bytes=551)
    with pytest.raises(ConfigError, match="max_event_bytes"):
        GossipConfig(max_event_bytes=561)


def test_an_oversized_message_is_rejected_with_both_sizes() -> None:
    with pytest.raises(ConfigError, match="513 bytes, at most 512"):
        check_event("e", b"x" * 512, 512)
    with pytest.raises(ConfigError, match="1 to 128 characters, has 129"):
        check_event("e" * 129, b"", 512)
    with pytest.raises(ConfigError, match="must be bytes, not str"):
        check_event("e", "text", 512)  # type: ignore[arg-type]
    with pytest.raises(ConfigError, match="must be a str, not bytes"):
        check_event(b"e", b"", 512)  # type: ignore[arg-type]
    with pytest.raises(ConfigError, match="must be valid Unicode"):
        check_event("\ud800", b"", 512)
    with pytest.raises(ConfigError, match="at most 255 bytes in UTF-8, has 256"):
        check_event("\u00e4" * 128, b"", 512)
    with pytest.raises(ConfigError, match="the answer takes 513 bytes, at most 512"):
        check_answer(b"x" * 513, 512)


def test_a_message_at_the_limit_is_accepted() -> None:
    check_event("e", b"x" * 511, 512)
    check_answer(b"x" * 512, 512)


@pytest.mark.medium
def test_mutated_strings_are_decoded_or_change_nothing() -> None:
    rng, world = random.Random(3), UserWorld(3)
    machine = world.peers[0].machine
    understood = 0
    for _ in range(5_000):
        data = bytearray(rng.choice(MESSAGES)[1])
        for _ in range(rng.randint(1, 3)):
            data[rng.randrange(len(data))] = rng.randrange(256)
        if rng.random() < 0.3:
            del data[rng.randrange(len(data)) :]
        before, waiting = machine.state(), len(machine)
        try:
            machine.handle(bytes(data), "n5:1", 0.0)
        except MessageError:
            assert machine.state() is before
            assert len(machine) == waiting
        else:
            understood += 1
    assert 250 < understood < 4_750


# --- the queue


def key(number: int) -> Key:
    return ("event", Identity(S, 1, number))


def queue(*sizes: int, **waiting: object) -> UserQueue:
    made = UserQueue(multiplier=4, size=8)
    for number, size in enumerate(sizes, 1):
        made.put(key(number), Waiting(bytes([number]) * size, **waiting))  # type: ignore[arg-type]
    return made


def test_a_string_is_sent_up_to_the_transmit_limit() -> None:
    strings = queue(10)
    assert [len(strings.take(100, 5, 0.0)) for _ in range(10)] == [1] * 8 + [0] * 2
    assert len(strings) == 0


def test_the_least_sent_strings_go_first_and_large_ones_are_skipped() -> None:
    strings = queue(40, 10, 10)
    assert [text[0] for text in strings.take(24, 5, 0.0)] == [2, 3]
    assert [text[0] for text in strings.take(40 + STRING_OVERHEAD, 5, 0.0)] == [1]
    strings.put(key(4), Waiting(b"\x04" * 10))
    assert [text[0] for text in strings.take(12, 5, 0.0)] == [4]


def test_the_queue_returns_the_size_of_the_next_string() -> None:
    assert queue().next_bytes == 0
    assert queue(40, 10).next_bytes == 42


def test_a_full_queue_drops_the_most_sent_string() -> None:
    strings = queue(*[10] * 8)
    strings.take(12, 5, 0.0)
    strings.put(key(9), Waiting(b"\x09"))
    assert key(1) not in strings
    assert (len(strings), strings.dropped) == (8, 1)


def test_a_string_is_sent_with_its_remaining_time_and_dropped_after_its_deadline() -> None:
    strings, data = UserQueue(multiplier=4, size=8), encode_query(QUESTION)
    strings.put(("query", QUESTION.identity), Waiting(data, deadline=2.0))
    assert strings.take(500, 5, 0.5) == [data]
    assert strings.take(500, 5, 1.75) == [with_remaining(data, 0.25)]
    assert decode_user(with_remaining(data, 0.25)) == msgspec.structs.replace(QUESTION, remaining=0.25)
    assert strings.take(500, 5, 2.0) == []
    assert len(strings) == 0


def test_several_datagrams_for_one_receiver_never_repeat_a_string() -> None:
    strings = queue(40, 10, 10, 10, is_own=True)
    assert (strings.n_sent_below(1), strings.waiting_bytes) == (4, 70 + 4 * STRING_OVERHEAD)
    taken = strings.take_many((24, 42, 100), 5, 0.0)
    assert [[text[0] for text in texts] for texts in taken] == [[2, 3], [1], [4]]
    assert (strings.n_own, strings.n_sent_below(1), strings.n_sent_below(2)) == (4, 0, 4)
    for _ in range(7):
        strings.take(100, 5, 0.0)
    assert (len(strings), strings.n_own, strings.waiting_bytes) == (0, 0, 0)


# --- the order


def test_events_are_delivered_in_the_order_of_their_numbers() -> None:
    world = UserWorld(3)
    assert hear(world, event(1)) == [1]
    assert hear(world, event(4), event(3)) == []
    assert hear(world, event(2)) == [2, 3, 4]


def test_a_repeated_event_is_not_delivered_again() -> None:
    world = UserWorld(3)
    assert hear(world, event(1), event(1), event(3), event(3), event(2), event(2)) == [1, 2, 3]
    assert world.peers[0].machine.statistics().repeated == 3


def test_a_missing_event_is_skipped_after_a_while() -> None:
    world = UserWorld(3)
    peer = world.peers[0]
    hear(world, event(1), event(4))
    world.now = 2.0
    hear(world, event(3))
    world.now = 2.99
    assert told(peer.machine.on_timer(world.now)) == []
    world.now = 3.0
    assert told(peer.machine.on_timer(world.now)) == [3, 4]
    assert hear(world, event(2)) == []
    assert hear(world, event(5)) == [5]
    assert peer.machine.statistics().skipped == 1


def test_a_missing_event_is_requested_until_it_is_skipped() -> None:
    order = ordered()
    order.accept(event(1), 0.0)
    order.accept(event(4), 0.5)
    order.accept(event(40, sender=T, behind=30), 0.6)
    asked: list[tuple[float, str, int, int]] = []
    while (now := order.next_timer()) is not None:
        order.due(now)
        asked += [(now, first.sender[0], first.number, count) for first, count in order.missing(now)]
    assert asked[:4] == [(1.5, "5", 2, 2), (1.6, "7", 10, 16), (1.6, "7", 26, 14), (2.0, "5", 2, 2)]
    assert asked[-1][0] < 3.6
    assert order.skipped == 2 + 30


def test_only_events_that_should_have_arrived_are_requested() -> None:
    order = ordered(max_held=20)
    for number in (1, 3, 4, 8, 10):
        order.accept(event(number), 0.0)
    order.accept(event(12), 0.5)
    assert [(first.number, count) for first, count in order.missing(1.0)] == [(2, 1), (5, 3), (9, 1)]
    assert [(first.number, count) for first, count in order.missing(1.5)] == [(2, 1), (5, 3), (9, 1), (11, 1)]


def test_all_gaps_of_one_sender_are_requested_from_the_same_node() -> None:
    world = UserWorld(9)
    hear(world, *[event(number) for number in range(1, 16, 2)])
    machine = world.peers[0].machine
    timer = machine.next_timer()
    assert timer is not None
    requests = [effect for effect in machine.on_timer(timer) if isinstance(effect, Send)]
    assert [decode_user(request.data) for request in requests] == [
        Missing(Identity(S, 1, number), world.peers[0].info.id, 1) for number in range(2, 15, 2)
    ]
    assert len({request.node_id for request in requests}) == 1


def test_a_member_resends_events_of_a_node_that_left() -> None:
    world = UserWorld(3)
    machine = world.peers[0].machine
    hear(world, event(1), event(2))
    effects = machine.handle(encode_missing(Missing(Identity(S, 1, 1), T, 3)), "t:1", 0.0)
    assert effects == [Send(T, "t:1", encode_event(event(number))) for number in (1, 2)]


def test_the_number_of_resent_events_is_bounded() -> None:
    world = UserWorld(3)
    machine = world.peers[0].machine
    for _ in range(30):
        world.peers[0].publish()
    own = Identity(world.peers[0].info.id, 1, 29)

    def sent(identity: Identity, now: float) -> list[int]:
        effects = machine.handle(encode_missing(Missing(identity, T, 16)), "t:1", now)
        messages = [decode_user(effect.data) for effect in effects if isinstance(effect, Send)]
        return [message.identity.number for message in messages]

    assert sent(own, 0.0) == [29, 30]
    assert sent(attrs.evolve(own, boot_id=2), 0.0) == []
    assert sent(attrs.evolve(own, sender=S), 0.0) == []
    assert sum(len(sent(attrs.evolve(own, number=1), 0.1)) for _ in range(9)) == 126
    assert sent(own, 0.2) == [29, 30]


def test_a_sender_keeps_its_latest_events() -> None:
    repair = EventRepair(spread_after=1.0, interval=0.2, known=())
    for number in range(1, 1200):
        repair.keep(Kept(number, 0.0, b"e"))
    assert [kept.number for kept in repair.kept()] == list(range(176, 1200))


def test_the_number_of_kept_events_of_other_nodes_is_bounded() -> None:
    repair = EventRepair(spread_after=1.0, interval=0.2, known=())
    for number in range(1, 1200):
        repair.keep_of_others(Identity(S, 1, number), b"e")

    def is_kept(number: int) -> bool:
        return bool(repair.repair(Missing(Identity(S, 1, number), T, 1), "t:1", 0.0, is_own=False))

    assert [is_kept(number) for number in (1, 175, 176, 1199)] == [False, False, True, True]


def test_a_machine_returns_the_size_of_its_next_string() -> None:
    world = UserWorld(3)
    machine = world.peers[0].machine
    assert machine.next_bytes == 0
    world.peers[0].publish(payload=bytes(100))
    assert [len(string) + STRING_OVERHEAD for string in machine.take(500, 3, 0.0)] == [machine.next_bytes]


def test_a_machine_returns_the_size_of_all_waiting_strings() -> None:
    world = UserWorld(3)
    machine = world.peers[0].machine
    assert machine.waiting_bytes == 0
    for ticket in (1, 2):
        world.peers[0].publish(payload=bytes(100 * ticket))
    assert sum(len(string) + STRING_OVERHEAD for string in machine.take(1000, 3, 0.0)) == machine.waiting_bytes > 300


def test_a_later_event_does_not_extend_the_wait_for_a_gap() -> None:
    world = UserWorld(3)
    hear(world, event(1), event(9))
    world.now = 2.9
    hear(world, event(5))
    world.now = 3.0
    assert told(world.peers[0].machine.on_timer(world.now)) == [5, 9]


def test_a_new_member_starts_with_events_that_are_still_spreading() -> None:
    world = UserWorld(3)
    assert hear(world, event(57)) == [57]
    assert hear(world, event(12, sender=T, behind=2)) == []
    assert hear(world, event(10, sender=T, behind=0)) == [10]
    assert hear(world, event(9, sender=T), event(11, sender=T)) == [11, 12]


def test_an_event_states_how_far_back_events_may_still_be_spreading() -> None:
    world = UserWorld(3)
    said: list[int] = []
    for ticket in range(1, 6):
        world.now = float(ticket)
        world.peers[0].publish()
        (data,) = [text.data for (_, key), text in world.peers[0].machine.state().waiting if key.number == ticket]
        message = decode_user(data)
        assert isinstance(message, Event)
        said.append(message.behind)
    assert said == [0, 1, 2, 3, 3]


def test_a_restarted_sender_begins_a_new_sequence() -> None:
    world = UserWorld(3)
    assert hear(world, event(1), event(2), event(4)) == [1, 2]
    assert hear(world, event(1, boot_id=2)) == [4, 1]
    assert hear(world, event(5), event(2, boot_id=2)) == [2]


def test_this_nodes_own_events_are_ignored_when_they_return() -> None:
    world = UserWorld(3)
    own = event(1, sender=world.peers[0].info.id, boot_id=7)
    assert hear(world, own) == []
    assert len(world.peers[0].machine) == 0


def test_the_least_recent_senders_are_forgotten_first() -> None:
    order = ordered(max_senders=2)
    for number, sender in [(1, "1"), (1, "2"), (2, "1"), (1, "3")]:
        assert order.accept(event(number, sender=sender * 32), 0.0) is not None
    assert [sender[0] for sender in order.heard()] == ["1", "3"]


def test_waiting_events_are_bounded_and_the_oldest_are_delivered() -> None:
    order = ordered(max_held=3)
    order.accept(event(1), 0.0)
    order.accept(event(1, sender=T), 0.0)
    assert order.accept(event(3), 0.1) == []
    assert order.accept(event(3, sender=T), 0.2) == []
    assert order.accept(event(5, sender=T), 0.3) == []
    assert order.accept(event(7, sender=T), 0.4) == [event(3)]
    assert order.skipped == 1


def test_a_window_recognizes_repeated_numbers() -> None:
    window: Window | None = Window(1)
    for number, is_new in [
        (1, True),
        (1, False),
        (5, True),
        (3, True),
        (3, False),
        (400, True),
        (5, False),
        (399, True),
    ]:
        assert window is not None
        added = window.add(1, number)
        assert (added is not None) is is_new, number
        window = added or window
    assert window is not None
    assert window.add(0, 1000) is None
    assert window.add(2, 1) == Window(2, 1, 1)


# --- publishing


def test_there_is_room_again_after_a_full_round_of_gossip() -> None:
    world = UserWorld(3, config=GossipConfig(max_waiting_events=2))
    machine = world.peers[0].machine
    world.peers[0].publish()
    assert machine.has_room
    world.peers[0].publish()
    assert not machine.has_room
    for _ in range(2):
        assert not machine.has_room
        machine.take(100, 3, 0.5)
    assert machine.has_room


def test_a_node_without_peers_delivers_its_events_only_to_itself() -> None:
    world = UserWorld(1, config=GossipConfig(max_waiting_events=1))
    for _ in range(4):
        world.peers[0].publish()
    assert world.peers[0].numbers == [1, 2, 3, 4]
    assert len(world.peers[0].machine) == 0


def test_waiting_strings_do_not_block_a_node_whose_peers_have_left() -> None:
    world = UserWorld(2, config=GossipConfig(max_waiting_events=1))
    world.peers[0].publish()
    world.members = (world.members[0], info(1, state=NodeState.FAILED))
    world.peers[0].publish()
    assert world.peers[0].numbers == [1, 2]


def test_the_state_stays_the_same_object_until_a_change() -> None:
    machine = UserWorld(3).peers[0].machine
    state = machine.state()
    machine.on_timer(1.0)
    assert machine.state() is state
    machine.publish(Publish("e", b"", at=0.0), 0.0)
    assert machine.state() is not state


# --- many nodes


@pytest.mark.medium
@pytest.mark.parametrize("loss", [0.0, 0.3])
def test_every_node_receives_all_events_in_the_order_of_their_senders(loss: float) -> None:
    world = UserWorld(10, seed=4, loss=loss, repeat=0.2, latency=0.15)
    for ticket in range(1, 21):
        for peer in world.peers[:3]:
            world.later(ticket * 0.07, peer.publish)
    world.run(12)
    heard = 0
    for peer in world.peers:
        for sender in ("", "1", "2"):
            numbers = [number for who, number in peer.user_events if who == sender]
            assert numbers == sorted(set(numbers))
            heard += len(numbers)
        assert len(peer.machine) == 0
    assert heard >= 10 * 3 * 20 * (0.995 if loss else 1)


@pytest.mark.medium
@pytest.mark.parametrize("is_sender_gone", [False, True])
def test_no_event_is_lost_at_a_fifth_of_packet_loss(is_sender_gone: bool) -> None:
    world = UserWorld(8, seed=5, loss=0.2)
    for ticket in range(1, 61):
        world.later(ticket * 0.01, lambda: world.peers[0].publish(payload=bytes(250)))
    world.run(1.2)
    world.peers[0].is_up = not is_sender_gone
    world.run(4)
    assert [peer.numbers for peer in world.peers] == [list(range(1, 61))] * 8


def test_a_node_that_joins_later_does_not_get_earlier_events() -> None:
    world = UserWorld(5)
    world.peers[0].publish()
    world.run(5)
    joiner = world.join()
    world.peers[0].publish()
    world.run(5)
    assert joiner.numbers == [2]


def test_no_event_is_delivered_twice_when_tasks_restart() -> None:
    world = UserWorld(8, seed=2, repeat=0.3, latency=0.1)
    for ticket in range(1, 31):
        world.later(ticket * 0.05, world.peers[0].publish)
        world.later(ticket * 0.05 + 0.01, world.peers[ticket % 4].crash_task)
    world.run(10)
    for peer in world.peers:
        assert peer.numbers == sorted(set(peer.numbers))
    assert all(peer.numbers == list(range(1, 31)) for peer in world.peers[4:])


def test_the_next_machine_sends_the_waiting_strings() -> None:
    world = UserWorld(3)
    world.peers[0].publish()
    world.peers[0].crash_task()
    world.run(2)
    assert [peer.numbers for peer in world.peers] == [[1], [1], [1]]


def test_events_of_a_restarted_process_are_delivered() -> None:
    world = UserWorld(4)
    for _ in range(3):
        world.peers[0].publish()
    world.run(3)
    world.peers[0].restart()
    world.peers[0].publish()
    world.run(3)
    assert [peer.numbers for peer in world.peers] == [[1, 2, 3, 1]] * 4


def test_a_flood_from_one_node_is_bounded_at_the_others() -> None:
    config = GossipConfig(max_queued_events=16, max_waiting_events=8)
    world = UserWorld(4, config=config)
    for number in range(1, 200):
        hear(world, event(number, payload=b"x" * 500))
    machine = world.peers[0].machine
    assert len(machine) == 16
    assert machine.statistics().dropped == 199 - 16


def test_events_follow_a_raised_boot_id_without_a_gap() -> None:
    world = UserWorld(3)
    peer = world.peers[0]
    peer.publish()
    peer.info = attrs.evolve(peer.info, boot_id=99)
    peer.crash_task()
    peer.publish()
    (kept,) = peer.machine.state().recent
    published = decode_user(kept.data)
    assert (published.identity, published.behind) == (Identity(peer.info.id, 99, 2), 0)
