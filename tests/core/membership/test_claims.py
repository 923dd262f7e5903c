"""Two nodes with the same name: which one keeps it, and that the other one stops sending."""

from __future__ import annotations

import attrs
import pytest
from _swim_bench import (
    ALIVE,
    FAILED,
    A,
    B,
    C,
    D,
    datagram,
    events,
    kinds,
    machine,
    ping_from,
    record,
    sent,
    show,
    tell,
    wait,
)

from rpcnet._core.membership.exchanges import ReceivedRecord
from rpcnet._core.membership.members import MemberRecord
from rpcnet._core.membership.message_codec import decode_datagram
from rpcnet._core.membership.messages import Ack, Claim, PingReq, Status, Update
from rpcnet._core.membership.own_record import Claims
from rpcnet._core.membership.swim import Effect, SendDatagram, SwimMachine
from rpcnet._core.signals import OwnVitals, PeerHeard, ProbeDue, Suspicion
from rpcnet.events import NameConflictDetected

NAMESAKE = record("a", boot_id=50, address="z:1")


def claim_of(item: MemberRecord, started: int) -> Claim:
    return Claim(item.id, Status.of(item), started, item.address)


def claims(effects: list[Effect]) -> list[tuple[str, Claim]]:
    told = [(e.address, decode_datagram(e.payload).head) for e in effects if isinstance(e, SendDatagram)]
    return [(address, head) for address, head in told if isinstance(head, Claim)]


def gossip(swim: SwimMachine, item: MemberRecord, now: float = 3.0) -> list[Effect]:
    return swim.handle_datagram(datagram(None, Update(item)), "b:1", now)


def conflicts(effects: list[Effect]) -> list[tuple[str, bool]]:
    return [(e.address, e.is_lost) for e in events(effects) if isinstance(e, NameConflictDetected)]


# --- who notices


def test_a_node_with_the_same_name_at_another_address_gets_a_claim() -> None:
    swim = machine(record("a", boot_id=40), B)
    ((address, claim),) = claims(gossip(swim, NAMESAKE))
    assert address == "z:1"
    assert (claim.sender, claim.started, claim.address) == (A.id, 40, "a:1")
    assert claim.status == Status.of(swim.local)
    assert swim.local.boot_id == 51


@pytest.mark.parametrize(
    "told",
    [
        pytest.param(record("a", boot_id=30), id="the past at the same address"),
        pytest.param(record("a", boot_id=50, address="z:1", state=FAILED), id="a namesake that has failed"),
    ],
)
def test_news_about_the_nodes_own_past_causes_no_claim(told: MemberRecord) -> None:
    assert claims(gossip(machine(record("a", boot_id=40), B), told)) == []


def test_a_node_with_the_same_name_and_start_time_gets_a_claim_too() -> None:
    twin = record("a", boot_id=40, address="z:1")
    swim = machine(record("a", boot_id=40), B)
    ((address, _),) = claims(gossip(swim, twin))
    assert address == "z:1"
    assert swim.local.boot_id == 40
    effects = swim.handle_datagram(datagram(claim_of(twin, 40)), "z:1", 4.5)
    assert conflicts(effects) == [("z:1", False)]
    assert (swim.local.boot_id, swim.local.address) == (41, "a:1")


def test_an_exchange_that_reveals_a_name_conflict_causes_a_claim() -> None:
    swim = machine(record("a", boot_id=40), B)
    assert show(swim, NAMESAKE) == []
    assert swim.local.boot_id == 51


def test_records_from_an_earlier_start_at_another_address_do_no_harm() -> None:
    restarted = machine(record("a", boot_id=40, address="new:1"), B)
    effects = gossip(restarted, record("a", boot_id=30, address="old:1"))
    assert [address for address, _ in claims(effects)] == ["old:1"]
    assert conflicts(effects) == []
    assert not restarted.has_lost_name


def test_each_address_gets_one_claim_per_second_and_eight_in_total() -> None:
    swim = machine(record("a", boot_id=40), B)
    asked = [tenth / 10 for tenth in range(30, 300) if claims(gossip(swim, NAMESAKE, now=tenth / 10))]
    assert asked == [3.0, 4.0, 5.0, 6.0, 7.0, 8.0, 9.0, 10.0]


def test_the_number_of_remembered_claim_addresses_is_bounded() -> None:
    table = Claims(1)
    for number in range(1000):
        assert table.may_ask(f"z:{number}", 3.0)
    assert len(table._asked) == 16
    assert not table.may_ask("z:999", 3.5)
    assert table.may_ask("z:999", 4.0)


# --- who keeps the name


def test_the_node_that_started_later_gives_up_the_name() -> None:
    swim = machine(record("a", boot_id=40), B)
    effects = swim.handle_datagram(datagram(claim_of(record("a", boot_id=30, address="z:1"), 30)), "z:1", 3.0)
    assert conflicts(effects) == [("z:1", True)]
    ((address, claim),) = claims(effects)
    assert (address, claim.started, claim.address) == ("z:1", 40, "a:1")
    assert list(sent(effects)) == ["z:1"]
    assert swim.has_lost_name


def test_the_node_that_started_earlier_keeps_the_name() -> None:
    swim = machine(record("a", boot_id=40), B)
    effects = swim.handle_datagram(datagram(claim_of(NAMESAKE, 50)), "z:1", 3.0)
    assert conflicts(effects) == [("z:1", False)]
    assert [address for address, _ in claims(effects)] == ["z:1"]
    assert not swim.has_lost_name
    assert swim.local.boot_id == 51


def test_outbid_boot_ids_do_not_change_which_node_started_first() -> None:
    swim = machine(record("a", boot_id=40), B)
    effects = swim.handle_datagram(datagram(claim_of(record("a", boot_id=999, address="z:1"), 30)), "z:1", 3.0)
    assert conflicts(effects) == [("z:1", True)]
    effects = machine(record("a", boot_id=999), B, started=20).handle_datagram(
        datagram(claim_of(NAMESAKE, 30)), "z:1", 3.0
    )
    assert conflicts(effects) == [("z:1", False)]


def test_the_lower_address_wins_if_both_started_in_the_same_millisecond() -> None:
    one, other = machine(record("a", boot_id=40), B), machine(record("a", boot_id=40, address="z:1"), B)
    to_other = datagram(claim_of(one.local, 40))
    to_one = datagram(claim_of(other.local, 40))
    assert conflicts(one.handle_datagram(to_one, "z:1", 3.0)) == [("z:1", False)]
    assert conflicts(other.handle_datagram(to_other, "a:1", 3.0)) == [("a:1", True)]


def test_a_conflict_always_ends_with_one_loser() -> None:
    for first in (0, 1):
        machines = [machine(record("a", boot_id=40), B), machine(record("a", boot_id=50, address="z:1"), B)]
        by_address = {"a:1": machines[0], "z:1": machines[1]}
        under_way = [
            (by_address[address], datagram(claim))
            for address, claim in claims(gossip(machines[first], machines[1 - first].local))
        ]
        told = 0
        while under_way:
            to, payload = under_way.pop()
            told += 1
            answered = claims(to.handle_datagram(payload, "whatever:1", 3.0))
            under_way += [(by_address[address], datagram(claim)) for address, claim in answered]
        assert [swim.has_lost_name for swim in machines] == [False, True]
        assert told <= 4


def test_claims_for_other_names_or_from_the_own_address_are_ignored() -> None:
    swim = machine(record("a", boot_id=40), B)
    assert swim.handle_datagram(datagram(claim_of(record("c", address="z:1"), 1)), "z:1", 3.0) == []
    assert swim.handle_datagram(datagram(claim_of(record("a", boot_id=3), 3)), "a:1", 3.0) == []


def test_a_node_that_left_ignores_claims() -> None:
    swim = machine(record("a", boot_id=40), B)
    swim.leave(2.0)
    assert swim.handle_datagram(datagram(claim_of(record("a", boot_id=3, address="z:1"), 3)), "z:1", 3.0) == []
    assert not swim.has_lost_name


def test_many_claims_are_answered_and_reported_once_a_second() -> None:
    swim = machine(record("a", boot_id=40), B)
    told = []
    for tenth in range(200):
        storm = claim_of(attrs.evolve(NAMESAKE, boot_id=50 + 10 * tenth), 50)
        told.append(swim.handle_datagram(datagram(storm), "z:1", 3.0 + tenth / 10))
    assert len([effects for effects in told if claims(effects)]) == 8
    assert len([effects for effects in told if conflicts(effects)]) == 8


# --- the loser


def test_a_node_that_lost_its_name_sends_nothing() -> None:
    swim = machine(record("a", boot_id=40), B, C, seeds=["s:1"], dead_reap_after=100)
    swim.handle_datagram(datagram(PingReq(9, B.id, C.id, Status.of(C), 1.0, "c:1")), "b:1", 2.9)
    show(swim, record("d"), now=2.9, age=5000.0)
    tell(swim, record("e", state=FAILED), now=2.9)
    swim.handle_datagram(datagram(claim_of(record("a", boot_id=30, address="z:1"), 30)), "z:1", 3.0)
    caused = [
        *swim.handle_datagram(datagram(ping_from(B, swim.local)), "b:1", 3.1),
        *swim.handle_datagram(datagram(Ack(1, B.id, B.id, Status.of(B), is_sender_unknown=True)), "b:1", 3.1),
        *swim.handle_datagram(datagram(PingReq(9, B.id, C.id, Status.of(C), 1.0, "c:1")), "b:1", 3.1),
        *gossip(swim, NAMESAKE, now=5.0),
        *gossip(swim, record("b", state=FAILED), now=5.0),
        *swim.receive([ReceivedRecord(attrs.evolve(NAMESAKE, address="y:1"), 0.0), ReceivedRecord(D, 0.0)], 5.5),
        *swim.probe_due(ProbeDue(B.id, boot_id=1, seq=4, helpers=(C.id,), remaining=0.5, at=5.5), 5.5),
        *swim.refused("c:1", 5.5),
        *swim.suspicion(Suspicion(B.id, boot_id=1, incarnation=0, phi=3.0, at=5.5), 5.5),
        *swim.peer_heard(PeerHeard(record("e").id, at=5.5), 5.5),
        *swim.own_vitals(OwnVitals(coordinates=(0, 0, 0, 1), stall=4.0, at=5.5), 5.5),
        *swim.send_user(B.id, None, b"for b", 5.5),
        *swim.leave(6.0),
        *swim.on_timer(7.0),
        *[effect for _, effect in wait(swim, 1e6)],
    ]
    assert caused == []


def test_a_node_that_lost_its_name_can_leave_immediately() -> None:
    swim = machine(record("a", boot_id=40), B)
    show(swim, record("d"), now=2.9, age=5000.0)
    swim.handle_datagram(datagram(claim_of(record("a", boot_id=30, address="z:1"), 30)), "z:1", 3.0)
    assert swim.next_timer() is None
    assert kinds(events(swim.leave(4.0))) == []
    assert swim.is_leave_spread
    assert swim.local.state is ALIVE
