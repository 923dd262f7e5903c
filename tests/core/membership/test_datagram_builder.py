"""The content that is piggybacked on a datagram, its shares, and the size limit."""

from __future__ import annotations

import random

import attrs
import pytest
from _swim_bench import SUSPECT, A, B, C, datagram, machine, ping_from, placed, quiet, record, sent, tell

from rpcnet._core.broadcast.user_event_queue import UserQueue, Waiting
from rpcnet._core.broadcast.user_messages import MAX_USER_BYTES, Identity
from rpcnet._core.membership.datagram_builder import DatagramBuilder
from rpcnet._core.membership.gossip import GossipQueue, RefreshQueue
from rpcnet._core.membership.load_gossip import LoadGossip
from rpcnet._core.membership.members import MAX_BOOT_ID, MAX_INCARNATION, MemberRecord, Vitals
from rpcnet._core.membership.message_codec import MAX_PAYLOAD_BYTES, decode_datagram, encode_refresh, encode_update
from rpcnet._core.membership.messages import Accusation, Ack, Claim, Datagram, Head, Nack, Ping, PingReq, Status, Update
from rpcnet._core.membership.roster import Roster

PING = Ping(1, A.id, B.id, Status.of(B))
LONG_ADDRESS = "h" * 249 + ":65535"
LARGE_STATUS = Status(MAX_BOOT_ID, MAX_INCARNATION, SUSPECT, MAX_INCARNATION)
HEADS: tuple[Head | None, ...] = (
    None,
    PING,
    Ack(1, A.id, A.id, Status.of(A)),
    Ack(1, A.id, B.id, LARGE_STATUS, you=LARGE_STATUS),
    Ack(1, A.id, A.id, LARGE_STATUS, is_sender_unknown=True, asked=C.id),
    PingReq(1, A.id, B.id, LARGE_STATUS, 1.0, LONG_ADDRESS),
    Nack(1, A.id, B.id, refused=True),
    Claim(A.id, LARGE_STATUS, MAX_BOOT_ID, LONG_ADDRESS),
)


@attrs.define(eq=False)
class Bench:
    """A builder and what it fills its datagrams from."""

    queue: GossipQueue = attrs.field(factory=lambda: GossipQueue(multiplier=4, max_subjects=10_000))
    refreshes: RefreshQueue = attrs.field(factory=RefreshQueue)
    user: UserQueue = attrs.field(factory=lambda: UserQueue(multiplier=4, size=1000))
    builder: DatagramBuilder = attrs.field(init=False)
    loads: LoadGossip = attrs.field(init=False)
    count: int = 0

    def __attrs_post_init__(self) -> None:
        roster = Roster(A, [B, C], max_members=100, now=0.0)
        self.loads = LoadGossip(roster, lambda _: False)
        self.builder = DatagramBuilder(roster, self.queue, self.refreshes, self.loads, self.user)

    def add_news(self, number: int, size: int = 0) -> None:
        for _ in range(number):
            self.count += 1
            item = MemberRecord(id=f"{self.count:032x}", name="n", address="n:1", boot_id=1, tags={"k": "v" * size})
            self.queue.put(item.id, encode_update(item), 0.0)

    def add_signs(self, number: int) -> None:
        for i in range(number):
            item = placed(record("b", id=f"{i:016x}" * 2), 1)
            self.refreshes.put(item.id, encode_refresh(item), 0.0)

    def add_user(self, number: int, size: int) -> None:
        for _ in range(number):
            self.count += 1
            self.user.put(("event", Identity(A.id, 1, self.count)), Waiting(b"u" * size))

    def send(self, head: Head | None = None, *first: Update, private: tuple[bytes, ...] = ()) -> Datagram:
        effect = self.builder.send("b:1", head, 0.0, first=first, private=private)
        assert len(effect.payload) <= MAX_PAYLOAD_BYTES
        return decode_datagram(effect.payload)


def gossiped(bench: Bench) -> list[tuple[bytes, ...]]:
    sent_ = bench.builder.gossip("b:1", B.id, 0.0)
    assert all(len(each.payload) <= MAX_PAYLOAD_BYTES for each in sent_)
    return [decode_datagram(each.payload).user for each in sent_]


def n_user(sent_: Datagram) -> int:
    return sum(len(text) + 2 for text in sent_.user)


# --- user data


def test_user_data_gets_a_quarter_of_a_datagram_while_news_waits() -> None:
    bench = Bench()
    bench.add_news(500)
    bench.add_user(500, 60)
    shares = [n_user(bench.send()) for _ in range(20)]
    assert all(200 < share < 400 for share in shares)
    assert 0.22 < sum(shares) / 20 / MAX_PAYLOAD_BYTES < 0.26


def test_user_data_may_fill_a_datagram_without_news() -> None:
    bench = Bench()
    bench.add_user(500, 60)
    assert n_user(bench.send(PING)) > MAX_PAYLOAD_BYTES - 60 - 62 - 5


def test_news_may_fill_a_datagram_without_user_data() -> None:
    bench = Bench()
    bench.add_news(500)
    assert len(bench.send(PING).updates) >= 20


def test_a_large_user_string_waits_until_it_has_accumulated_enough_room() -> None:
    bench = Bench()
    bench.add_news(500)
    bench.add_user(1, MAX_USER_BYTES)
    went = [n_user(bench.send()) for _ in range(12)]
    assert [size > 0 for size in went[:3]] == [False, False, True]
    assert sum(went) / 12 / MAX_PAYLOAD_BYTES <= 0.25


def test_accumulated_room_is_lost_when_no_user_data_waits() -> None:
    bench = Bench()
    bench.add_news(500)
    for _ in range(50):
        bench.send()
    bench.add_user(2, MAX_USER_BYTES)
    assert [n_user(bench.send()) > 0 for _ in range(5)] == [False, False, True, False, True]


def test_private_strings_are_always_included() -> None:
    bench = Bench()
    bench.add_news(500)
    bench.add_user(500, 100)
    for head in HEADS[:3]:
        assert bench.send(head, private=(b"p" * MAX_USER_BYTES,)).user[0] == b"p" * MAX_USER_BYTES


def test_a_gossip_round_sends_as_many_datagrams_as_user_data_needs() -> None:
    bench = Bench()
    bench.add_user(12, 290)
    assert [len(texts) for texts in gossiped(bench)] == [3, 3, 3, 3]
    bench.add_user(90, 290)
    assert len(gossiped(bench)) == 12


def test_a_gossip_round_sends_one_datagram_if_everything_fits() -> None:
    bench = Bench()
    bench.add_news(2)
    bench.add_user(1, 200)
    (payload,) = [sent.payload for sent in bench.builder.gossip("b:1", B.id, 0.0)]
    assert (len(decode_datagram(payload).updates), len(decode_datagram(payload).user)) == (2, 1)


def test_news_precedes_large_amounts_of_user_data() -> None:
    bench = Bench()
    bench.add_news(2)
    bench.add_user(8, 290)
    datagrams = [decode_datagram(sent.payload) for sent in bench.builder.gossip("b:1", B.id, 0.0)]
    assert [(len(each.updates), len(each.user)) for each in datagrams] == [(2, 0), (0, 3), (0, 3), (0, 2)]


def test_private_strings_are_packed_into_few_datagrams() -> None:
    bench = Bench()
    sent = bench.builder.private("b:1", [bytes([number]) * 500 for number in range(5)])
    assert [[text[0] for text in decode_datagram(each.payload).user] for each in sent] == [[0, 1], [2, 3], [4]]
    assert bench.builder.private("b:1", []) == []


# --- news and signs of life


def test_refreshes_are_only_piggybacked_on_probes_and_answers() -> None:
    carried = {}
    for head in HEADS:
        bench = Bench()
        bench.add_signs(3)
        carried[type(head).__name__, id(head)] = len(bench.send(head).refreshes)
    assert {kind for (kind, _), count in carried.items() if count == 3} == {"Ping", "Ack"}
    assert {kind for (kind, _), count in carried.items() if count == 0} == {"NoneType", "PingReq", "Nack", "Claim"}


def test_news_precedes_refreshes() -> None:
    bench = Bench()
    bench.add_news(500)
    bench.add_signs(16)
    assert len(bench.send(PING).refreshes) <= 2
    bench = Bench()
    bench.add_news(1)
    bench.add_signs(30)
    full = bench.send(PING)
    assert (len(full.updates), len(full.refreshes)) == (1, 16)


def test_required_updates_come_first_and_are_not_repeated() -> None:
    bench = Bench()
    bench.queue.put(B.id, encode_update(B), 0.0)
    bench.queue.put(C.id, encode_update(C), 0.0)
    out = bench.send(PING, Update(B))
    assert [update.record for update in out.updates] == [B, C]


def test_news_about_the_receiver_comes_first() -> None:
    swim = machine(A, B)
    quiet(swim)
    for letter in "cdef123456789":
        tell(swim, record(letter, tags={"k": "v" * 300}))
    tell(swim, record("b", state=SUSPECT), by=[Accusation(C.id, 2.0)])
    reply = sent(swim.handle_datagram(datagram(ping_from(B, A)), "b:1", 3.0))["b:1"]
    assert reply.updates[0] == Update(record("b", state=SUSPECT), (Accusation(C.id, 2.0),), 2.0)


# --- size


@pytest.mark.medium
@pytest.mark.parametrize("head", HEADS)
def test_no_datagram_exceeds_the_size_limit(head: Head | None) -> None:
    rng = random.Random(5)
    bench = Bench()
    fullest = 0
    for number in range(300):
        bench.add_news(rng.randrange(3), rng.choice((0, 20, 150, 480)))
        bench.add_signs(rng.randrange(20))
        bench.add_user(rng.randrange(3), rng.choice((1, 50, 300, MAX_USER_BYTES)))
        private = (b"p" * MAX_USER_BYTES,) if rng.random() < 0.2 else ()
        bench.loads.set_own(4 << number % 2, now := 3.0 * number)
        effect = bench.builder.send("b:1", head, now, private=private)
        assert len(effect.payload) <= MAX_PAYLOAD_BYTES
        fullest = max(fullest, len(effect.payload))
        decode_datagram(effect.payload)
    assert fullest > MAX_PAYLOAD_BYTES - 100


@pytest.mark.parametrize("head", HEADS[:5])
def test_the_largest_record_fits_with_every_head(head: Head | None) -> None:
    vitals = Vitals(MAX_INCARNATION, 128.0, (1.0, 1.0, 1.0, 1.0))
    largest = record("b", name="\u00e9" * 127 + "x", address=LONG_ADDRESS, tags={"k": "v" * 504}, vitals=vitals)
    bench = Bench()
    bench.add_news(10)
    bench.add_signs(10)
    assert bench.send(head, Update(largest)).updates[0].record == largest


def test_a_builder_without_user_data_sends_none() -> None:
    roster = Roster(A, [B], max_members=100, now=0.0)
    builder = DatagramBuilder(
        roster, GossipQueue(multiplier=4, max_subjects=10), RefreshQueue(), LoadGossip(roster, lambda _: False), None
    )
    assert decode_datagram(builder.send("b:1", PING, 0.0).payload) == Datagram(PING)
