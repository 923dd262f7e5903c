"""Short pings, with which idle nodes find out that nothing has changed."""

from __future__ import annotations

import attrs
import pytest
from _swim_bench import (
    FAILED,
    LEFT,
    SUSPECT,
    A,
    B,
    C,
    datagram,
    events,
    kinds,
    machine,
    quiet,
    record,
    record_of,
    sent,
    synced,
    tell,
)

from rpcnet._core.membership.antientropy import BucketHashes
from rpcnet._core.membership.exchanges import ReceivedRecord
from rpcnet._core.membership.members import FIRST_VITALS, MemberRecord, Vitals
from rpcnet._core.membership.messages import Ack, Ping, ShortAck, ShortPing, Status
from rpcnet._core.membership.swim import Effect, Emit, SwimMachine
from rpcnet._core.signals import OwnVitals, ProbeAnswered, ProbeDue, SuspectHeard
from rpcnet.events import NodeState


def new(letter: str, **changes: object) -> MemberRecord:
    """Return the record of a node that understands short pings."""
    return record(letter, vitals=FIRST_VITALS, **changes)


def due(seq: int = 9, *, is_first: bool = True) -> ProbeDue:
    return ProbeDue(node_id=B.id, boot_id=1, seq=seq, at=3.0, is_first=is_first)


def pair(asker: SwimMachine, target: SwimMachine) -> tuple[object, object, list[Effect]]:
    """Let one node probe another; return the ping, the answer, and what the asker makes of it."""
    ping = sent(asker.probe_due(due(), 3.0))["b:1"]
    *events, answer = target.handle_datagram(datagram(ping.head), "a:1", 3.0)
    is_suspect = any(each.id == asker.local.id and each.state is SUSPECT for each in target.records())
    assert events == [Emit(SuspectHeard(asker.local.id, at=3.0))] * is_suspect
    reply = sent([answer])["a:1"]
    return ping.head, reply.head, asker.handle_datagram(answer.payload, "b:1", 3.1)


def quiet_pair() -> tuple[SwimMachine, SwimMachine]:
    swims = machine(new("a"), new("b")), machine(new("b"), new("a"))
    for swim in swims:
        quiet(swim)
    return swims


def test_a_short_ping_is_answered_briefly_if_both_nodes_agree() -> None:
    asker, target = quiet_pair()
    target.own_vitals(OwnVitals(coordinates=(0.5, -0.25, 0.125, 0.5), stall=0.0, at=2.0), 2.0)
    ping, answer, effects = pair(asker, target)
    assert isinstance(ping, ShortPing)
    assert isinstance(answer, ShortAck)
    (heard,) = events(effects)
    assert isinstance(heard, ProbeAnswered)
    assert (heard.node_id, heard.seq, heard.via, heard.coordinates) == (B.id, 9, None, (0.5, -0.25, 0.125, 0.5))
    assert asker.heard_age(B.id, 3.1) == 0.0


@pytest.mark.parametrize(
    ("local", "other", "is_first"),
    [(new("a"), new("b"), False), (new("a"), B, True), (new("a"), new("b", state=SUSPECT), True)],
    ids=["a repeated ping", "a target without vitals", "a suspect"],
)
def test_other_pings_are_complete(local: MemberRecord, other: MemberRecord, is_first: bool) -> None:
    swim = machine(local, other)
    assert isinstance(sent(swim.probe_due(due(is_first=is_first), 3.0))["b:1"].head, Ping)


@pytest.mark.parametrize("changes", [{"incarnation": 4}, {"meta_version": 2, "tags": {"k": "v"}}, {"address": "b:2"}])
def test_an_outdated_check_is_answered_with_the_own_record(changes: dict[str, object]) -> None:
    asker, target = machine(new("a"), new("b")), machine(new("b", **changes), new("a"))
    _, answer, effects = pair(asker, target)
    assert isinstance(answer, Ack)
    assert ProbeAnswered in kinds(events(effects))
    assert Status.of(record_of(asker, "b")) == Status.of(target.local)
    assert record_of(asker, "b").tags == target.local.tags


@pytest.mark.parametrize("is_following", [False, True])
def test_a_node_that_was_halted_says_so_if_the_asker_missed_it(is_following: bool) -> None:
    asker, target = quiet_pair()
    target.halted(2.5, is_halted=True, is_following=is_following)
    pair(asker, target)
    vitals = record_of(asker, "b").vitals
    assert (vitals.is_halted, vitals.is_following) == (True, is_following)
    _, answer, _ = pair(asker, target)
    assert isinstance(answer, ShortAck)


def test_a_restarted_node_answers_a_short_ping_with_its_new_record() -> None:
    asker, target = machine(new("a"), new("b")), machine(new("b", boot_id=2), new("a"))
    pair(asker, target)
    assert record_of(asker, "b").boot_id == 2


def test_an_unknown_sender_is_told_that_it_is_unknown() -> None:
    asker, target = machine(new("a"), new("b")), machine(new("b"))
    _, answer, effects = pair(asker, target)
    assert isinstance(answer, Ack)
    assert answer.is_sender_unknown
    assert asker.local in [update.record for update in sent(effects)["b:1"].updates]


@pytest.mark.parametrize("state", [SUSPECT, FAILED])
def test_an_asker_that_is_not_listed_as_alive_is_told_so(state: NodeState) -> None:
    asker, target = machine(new("a"), new("b")), machine(new("b"), new("a"), record("a", state=state))
    _, answer, _ = pair(asker, target)
    assert isinstance(answer, Ack)
    assert answer.you == Status(1, 0, state, 0)
    assert asker.local.incarnation == 1


def test_a_node_that_left_says_so() -> None:
    asker, target = quiet_pair()
    target.leave(2.5)
    pair(asker, target)
    assert record_of(asker, "b").state is LEFT


def test_short_pings_reveal_where_a_port_is_forwarded_from() -> None:
    _, target = quiet_pair()
    target.handle_datagram(datagram(ShortPing(1, A.id[:16], 0)), "nat:7", 3.0)
    assert target.roster[A.id].source == "nat:7"


@pytest.mark.parametrize("answer", [ShortAck(9, C.id[:16], 1, 0), ShortAck(9, B.id[:16], 2, 0)])
def test_a_short_answer_of_another_node_or_boot_counts_for_nothing(answer: ShortAck) -> None:
    asker, _ = quiet_pair()
    assert asker.handle_datagram(datagram(answer), "b:1", 3.1) == []


def test_a_short_answer_of_a_suspect_lets_it_refute() -> None:
    asker, _ = quiet_pair()
    tell(asker, record("b", state=SUSPECT))
    effects = asker.handle_datagram(datagram(ShortAck(9, B.id[:16], 1, 0)), "b:1", 3.1)
    assert [update.record.state for update in sent(effects)["b:1"].updates] == [SUSPECT]


# --- comparing tables


def comparing(*others: MemberRecord, table: int) -> list[str]:
    """Return whom a node asks for an exchange when one is due, after an answer with this hash of a table."""
    swim = machine(new("a"), *others, sync_interval=10, heal_interval=3600)
    quiet(swim)
    swim.handle_datagram(datagram(ShortAck(9, B.id[:16], 1, table)), "b:1", 3.1)
    return synced(swim.on_timer(11.0))


def test_an_exchange_is_skipped_while_tables_are_equal() -> None:
    equal = BucketHashes.of([A, B, C]).summary
    assert comparing(new("b"), new("c"), table=equal) == []


def test_an_exchange_is_with_the_node_whose_table_differs() -> None:
    others = [record(letter) for letter in "cdef"]
    assert comparing(new("b"), *others, table=BucketHashes.of([A, B]).summary) == ["b:1"]


def test_an_exchange_after_a_gap_ignores_older_comparisons() -> None:
    swim = machine(new("a"), new("b"), sync_interval=3600, heal_interval=3600)
    quiet(swim)
    swim.handle_datagram(datagram(ShortAck(9, B.id[:16], 1, swim.hashes.summary)), "b:1", 3.1)
    swim._syncs.hasten(3.2)
    assert synced(swim.on_timer(6.0)) == ["b:1"]


def test_a_new_node_soon_compares_with_the_node_through_which_it_joined() -> None:
    swim = machine(new("a"), sync_interval=3600, heal_interval=3600)
    others = [record(letter) for letter in "bcdef01"]
    swim.joined([ReceivedRecord(other, 0.0) for other in others[:3]], "c:1", 1.0)
    tell(swim, *others[3:], now=1.1)
    assert synced(swim.on_timer(2.4)) == ["c:1"]
    tell(swim, *(record(letter, boot_id=2) for letter in "bcde"), now=40.0)
    assert synced(swim.on_timer(41.3)) == []


def test_a_new_node_compares_again_while_its_table_differs() -> None:
    swim = machine(new("a"), sync_interval=3600, heal_interval=3600)
    swim.joined([ReceivedRecord(new("b"), 0.0), ReceivedRecord(new("c"), 0.0)], "c:1", 1.0)
    swim.on_timer(4.0)
    for table, address in ((swim.roster.summary, []), (1, ["c:1"])):
        swim.handle_datagram(datagram(ShortAck(9, B.id[:16], 1, table)), "b:1", 5.0)
        assert synced(swim.on_timer(7.5)) == address


def test_a_node_whose_table_differs_from_all_others_soon_compares_it() -> None:
    swim = machine(new("a"), new("b"), sync_interval=3600, heal_interval=3600)
    for at, table in ((5.0, 1), (9.0, swim.roster.summary), (18.0, 1)):
        swim.handle_datagram(datagram(ShortAck(9, B.id[:16], 1, table)), "b:1", at)
        assert synced(swim.on_timer(at + 2.5)) == []
    swim.handle_datagram(datagram(ShortAck(9, B.id[:16], 1, 1)), "b:1", 21.0)
    assert synced(swim.on_timer(23.5)) == ["b:1"]


def test_a_new_node_does_not_pass_on_what_its_seed_lists() -> None:
    swim = machine(new("a"), sync_interval=3600, heal_interval=3600)
    swim.joined([ReceivedRecord(new("b"), 0.0), ReceivedRecord(new("c"), 0.0)], "c:1", 1.0)
    swim.receive([ReceivedRecord(record("d"), 0.0)], 2.0, "c:1")
    swim.receive([ReceivedRecord(record("e"), 0.0)], 2.0, "b:1")
    assert [letter for letter in "de" if letter * 32 in swim._queue] == ["e"]


def test_a_new_node_asks_its_seed_if_there_is_much_old_news() -> None:
    swim = machine(new("a"), sync_interval=3600, heal_interval=3600)
    swim.joined([ReceivedRecord(new("b"), 0.0), ReceivedRecord(new("c"), 0.0)], "c:1", 1.0)
    swim.on_timer(4.0)
    assert tell(swim, *map(record, "def0"), now=5.0, age=60.0) == []
    assert len(swim._checks) == 4  # these are asked themselves, which is quicker
    assert tell(swim, *map(record, "1234"), now=5.0, age=60.0) == []
    assert len(swim._checks) == 4
    assert "c:1" in synced(swim.on_timer(6.3))


def test_a_new_node_of_a_large_cluster_asks_only_its_seed_about_old_news() -> None:
    others = [
        ReceivedRecord(record("b", id=f"{number:032x}", address=f"10.0.0.{number}:1"), 0.0) for number in range(1, 41)
    ]
    swim = machine(new("a"), sync_interval=3600, heal_interval=3600)
    swim.joined(others, "10.0.0.1:1", 1.0)
    assert tell(swim, record("d"), now=5.0, age=60.0) == []
    assert len(swim._checks) == 0


def test_a_new_node_of_a_large_cluster_does_not_repeat_gossip_about_other_new_nodes() -> None:
    others = [
        ReceivedRecord(record("b", id=f"{number:032x}", address=f"10.0.0.{number}:1"), 0.0) for number in range(1, 41)
    ]
    swim = machine(new("a"), sync_interval=3600, heal_interval=3600)
    swim.joined(others, "10.0.0.1:1", 1.0)
    assert len(tell(swim, record("d"), now=5.0)) == 1
    swim.receive([ReceivedRecord(record("e"), 0.0)], 5.0, "e:1")
    tell(swim, record("d", vitals=Vitals(1, 2.0)), now=6.0)
    assert [letter for letter in "de" if letter * 32 in swim._queue] == ["e"]
    tell(swim, record("d", state=FAILED), record("f"), now=32.0)
    assert [letter for letter in "df" if letter * 32 in swim._queue] == ["d", "f"]


def test_a_new_node_of_a_large_cluster_asks_its_seed_until_nothing_changes() -> None:
    others = [ReceivedRecord(record("b", id=f"{number:032x}", address=f"h{number}:1"), 0.0) for number in range(1, 41)]
    swim = machine(new("a"), sync_interval=3600, heal_interval=3600)
    swim.joined([*others, ReceivedRecord(new("b"), 0.0)], "h1:1", 1.0)
    swim.handle_datagram(datagram(ShortAck(9, B.id[:16], 1, swim.roster.summary)), "b:1", 2.0)
    assert [synced(swim.on_timer(at)) for at in (3.5, 6.0, 20.0)] == [["h1:1"], ["h1:1"], []]


def test_a_new_node_drops_its_news_of_joins_when_the_cluster_turns_out_to_be_large() -> None:
    others = [ReceivedRecord(record("b", id=f"{number:032x}", address=f"h{number}:1"), 0.0) for number in range(1, 41)]
    swim = machine(new("a"), sync_interval=3600, heal_interval=3600)
    swim.joined(others[:2], "h1:1", 1.0)
    tell(swim, B, now=1.5)
    assert B.id in swim._queue
    swim.receive(others, 2.0, "h1:1")
    assert (A.id in swim._queue, len(swim._queue)) == (True, 1)


def test_one_different_table_causes_an_exchange_while_a_partition_heals() -> None:
    swim = machine(new("a"), new("b"), record("c"), sync_interval=3600, heal_interval=3600)
    tell(swim, record("c", state=FAILED), now=2.0)
    tell(swim, record("c", incarnation=1), now=3.0)
    swim.handle_datagram(datagram(ShortAck(9, B.id[:16], 1, swim.roster.summary)), "b:1", 4.0)
    assert synced(swim.on_timer(6.0)) == []
    swim.handle_datagram(datagram(ShortAck(9, B.id[:16], 1, 1)), "b:1", 7.0)
    assert len(synced(swim.on_timer(9.5))) == 1


def test_the_hash_of_a_table_covers_every_record() -> None:
    table = BucketHashes.of([A, B]).summary
    assert table == BucketHashes.of([B, attrs.evolve(A, vitals=Vitals(7))]).summary
    assert table != BucketHashes.of([A]).summary
    assert table != BucketHashes.of([A, record("b", state=FAILED)]).summary
