"""How membership answers pings."""

from __future__ import annotations

import pytest
from _swim_bench import (
    ALIVE,
    FAILED,
    LEFT,
    SUSPECT,
    A,
    B,
    C,
    D,
    datagram,
    events,
    kinds,
    machine,
    ping_from,
    placed,
    quiet,
    record,
    record_of,
    sent,
    state_of,
)

from rpcnet._core.membership.members import MemberRecord
from rpcnet._core.membership.messages import Accusation, Ack, Claim, Datagram, Nack, Ping, PingReq, Status, Update
from rpcnet._core.membership.swim import AskOverStream, SendDatagram
from rpcnet._core.signals import (
    AddressRefused,
    DeathConfirmed,
    OwnVitals,
    ProbeAnswered,
    ProbeDue,
    ProbeNacked,
    ProbeRefused,
)
from rpcnet.events import NodeFailed, NodeJoined, NodeLeft, NodeRecovered, NodeState

# --- answering


def test_a_ping_is_answered_to_its_source_address() -> None:
    swim = machine(A, B)
    quiet(swim)
    reply = sent(swim.handle_datagram(datagram(ping_from(B, A)), "elsewhere:9", 3.0))["elsewhere:9"]
    assert reply == Datagram(Ack(7, A.id, A.id, Status.of(A)))


def test_a_node_counts_the_pings_that_reach_it() -> None:
    swim = machine(A, B)
    assert swim.n_pings == 0
    swim.handle_datagram(datagram(ping_from(B, A)), "b:1", 3.0)
    swim.handle_datagram(datagram(ping_from(A, B)), "a:1", 3.0)
    assert swim.n_pings == 1


def test_an_answer_contains_status_and_coordinates() -> None:
    swim = machine(A, B)
    swim.own_vitals(OwnVitals(coordinates=(0.5, -0.25, 0.125, 0.5), stall=1.9, at=2.0), 2.0)
    head = sent(swim.handle_datagram(datagram(ping_from(B, A)), "b:1", 3.0))["b:1"].head
    assert isinstance(head, Ack)
    assert (head.stall, head.coordinates) == (1.0, (0.5, -0.25, 0.125, 0.5))


def test_a_ping_for_another_id_is_answered_with_the_current_id() -> None:
    swim = machine(A, B, C)
    quiet(swim)
    reply = sent(swim.handle_datagram(datagram(ping_from(B, C)), "b:1", 3.0))["b:1"]
    assert reply == Datagram(Ack(7, A.id, A.id, Status.of(A), asked=C.id))


@pytest.mark.parametrize(
    "believed",
    [
        record("a", boot_id=9),
        record("a", boot_id=0),
        record("a", meta_version=4),
        record("a", boot_id=0, meta_version=4),
    ],
)
def test_a_ping_with_an_outdated_status_is_answered_with_the_own_record(believed: MemberRecord) -> None:
    swim = machine(record("a", tags={"x": "y"}, meta_version=5), B)
    quiet(swim)
    reply = sent(swim.handle_datagram(datagram(ping_from(B, believed)), "b:1", 3.0))["b:1"]
    assert [update.record for update in reply.updates] == [swim.local]


def test_a_suspicion_in_a_ping_is_refuted_in_its_answer() -> None:
    swim = machine(A, B)
    reply = sent(swim.handle_datagram(datagram(ping_from(B, record("a", state=SUSPECT))), "b:1", 3.0))["b:1"]
    assert isinstance(reply.head, Ack)
    assert reply.head.status == Status(1, 1, ALIVE, 0)


def test_an_answer_tells_a_suspected_asker_its_listed_status() -> None:
    swim = machine(A, B, record("b", state=FAILED, incarnation=3))
    reply = sent(swim.handle_datagram(datagram(ping_from(B, A)), "b:1", 3.0))["b:1"]
    assert isinstance(reply.head, Ack)
    assert reply.head.you == Status(1, 3, FAILED, 0)


def test_an_answer_to_an_alive_asker_omits_its_status() -> None:
    head = sent(machine(A, B).handle_datagram(datagram(ping_from(B, A)), "b:1", 3.0))["b:1"].head
    assert isinstance(head, Ack)
    assert (head.you, head.is_sender_unknown) == (None, False)


# --- hearing answers


def test_a_node_that_is_listed_as_failed_refutes_immediately() -> None:
    swim = machine(A, B)
    ack = Ack(7, B.id, B.id, Status.of(B), you=Status(1, 3, FAILED, 0))
    reply = sent(swim.handle_datagram(datagram(ack), "b:1", 3.0))["b:1"]
    assert swim.local.incarnation == 4
    assert reply.updates[0].record == swim.local


def test_an_unknown_node_introduces_itself_when_told_so() -> None:
    asker, asked = machine(A, B), machine(B)
    bare = datagram(ping_from(A, B))
    (ack,) = asked.handle_datagram(bare, "a:1", 3.0)
    assert isinstance(ack, SendDatagram)
    answered = asker.handle_datagram(ack.payload, "b:1", 3.0)
    (introduction,) = [effect for effect in answered if isinstance(effect, SendDatagram)]
    assert kinds(events(asked.handle_datagram(introduction.payload, "a:1", 3.0)))[-1] is NodeJoined


def test_an_answer_is_reported_with_its_number_and_coordinates() -> None:
    swim = machine(A, B)
    place = (0.5, 0.25, 0.125, 0.5)
    effects = swim.handle_datagram(datagram(Ack(7, B.id, B.id, Status.of(B), coordinates=place)), "b:1", 3.0)
    (event,) = events(effects)
    assert event == ProbeAnswered(node_id=B.id, seq=7, via=None, coordinates=place, at=3.0, cause=event.cause)


def test_coordinates_in_a_relayed_answer_are_ignored() -> None:
    swim = machine(A, B, C)
    ack = Ack(7, C.id, B.id, Status.of(B), coordinates=(0.5, 0.25, 0.125, 0.5))
    (event,) = events(swim.handle_datagram(datagram(ack), "c:1", 3.0))
    assert isinstance(event, ProbeAnswered)
    assert (event.via, event.coordinates) == (C.id, None)


def test_an_answer_from_another_boot_is_ignored() -> None:
    swim = machine(A, record("b", boot_id=5))
    assert events(swim.handle_datagram(datagram(Ack(7, B.id, B.id, Status.of(B))), "b:1", 3.0)) == []


def test_an_answer_with_a_higher_incarnation_clears_the_suspicion() -> None:
    swim = machine(A, record("b", state=SUSPECT))
    ack = Ack(7, B.id, B.id, Status(1, 1, ALIVE, 0))
    assert kinds(events(swim.handle_datagram(datagram(ack), "b:1", 3.0))) == [NodeRecovered, ProbeAnswered]


def test_an_answer_with_the_same_incarnation_clears_nothing() -> None:
    swim = machine(A, record("b", state=SUSPECT))
    effects = swim.handle_datagram(datagram(Ack(7, B.id, B.id, Status.of(B))), "b:1", 3.0)
    assert state_of(swim, "b") is SUSPECT
    assert sent(effects)["b:1"].updates[0].record.state is SUSPECT


@pytest.mark.parametrize("claimed", [SUSPECT, FAILED])
def test_an_impossible_state_in_an_answer_is_ignored(claimed: NodeState) -> None:
    swim = machine(A, B)
    swim.handle_datagram(datagram(Ack(7, B.id, B.id, Status(1, 5, claimed, 0))), "b:1", 3.0)
    assert record_of(swim, "b") == B


def test_a_node_that_answers_while_leaving_has_left() -> None:
    swim = machine(A, B)
    ack = Ack(7, B.id, B.id, Status(1, 0, LEFT, 0))
    assert kinds(events(swim.handle_datagram(datagram(ack), "b:1", 3.0)))[0] is NodeLeft


# --- asking


def test_a_probe_is_sent_with_the_listed_status_and_to_the_helpers() -> None:
    swim = machine(A, record("b", state=SUSPECT), C, D)
    due = ProbeDue(node_id=B.id, boot_id=1, seq=9, helpers=(C.id, D.id), remaining=0.5, at=3.0)
    out = sent(swim.probe_due(due, 3.0))
    known = Status(1, 0, SUSPECT, 0)
    assert out["b:1"].head == Ping(9, A.id, B.id, known)
    assert out["c:1"].head == out["d:1"].head == PingReq(9, A.id, B.id, known, 0.5, "b:1")


def test_the_last_ping_is_accompanied_by_a_request_over_a_connection() -> None:
    swim = machine(A, B)
    due = ProbeDue(node_id=B.id, boot_id=1, seq=9, fallback=True, at=3.0)
    assert swim.probe_due(due, 3.0)[1:] == [AskOverStream(B.id, "b", "b:1")]


def test_departed_helpers_are_not_asked() -> None:
    swim = machine(A, B, record("c", state=FAILED))
    due = ProbeDue(node_id=B.id, boot_id=1, seq=9, helpers=(C.id, D.id), at=3.0)
    assert list(sent(swim.probe_due(due, 3.0))) == ["b:1"]


@pytest.mark.parametrize("gone", [FAILED, LEFT])
def test_departed_nodes_are_not_probed(gone: NodeState) -> None:
    swim = machine(A, record("b", state=gone))
    assert swim.probe_due(ProbeDue(node_id=B.id, boot_id=1, seq=9, fallback=True, at=3.0), 3.0) == []


# --- GONE: another node answers at the address


def test_a_node_fails_when_another_node_answers_at_its_address() -> None:
    swim = machine(A, B)
    quiet(swim)
    ack = Ack(7, C.id, C.id, Status.of(C), asked=B.id)
    effects = swim.handle_datagram(datagram(ack), "b:1", 3.0)
    confirmed, event = events(effects)
    assert confirmed == DeathConfirmed(B.id, at=3.0, cause=confirmed.cause)
    assert isinstance(event, NodeFailed)
    assert event.reason == "another node has its address now"
    assert state_of(swim, "b") is FAILED
    assert B.id in swim._queue


@pytest.mark.parametrize(
    ("ack", "source"),
    [
        pytest.param(Ack(7, C.id, C.id, Status.of(C), asked=B.id), "c:1", id="from where the node is not"),
        pytest.param(Ack(7, B.id, B.id, Status.of(B), asked=B.id), "b:1", id="from the node itself"),
        pytest.param(Ack(7, C.id, C.id, Status.of(C), asked=D.id), "b:1", id="of a stranger"),
    ],
)
def test_an_inconclusive_answer_fails_nobody(ack: Ack, source: str) -> None:
    swim = machine(A, B, C)
    assert events(swim.handle_datagram(datagram(ack), source, 3.0)) == []
    assert {state_of(swim, name) for name in "abc"} == {ALIVE}


def test_a_restart_under_another_name_is_detected_by_the_first_probe() -> None:
    swim, newcomer = machine(A, B), machine(record("c", address="b:1"), A)
    (ping,) = swim.probe_due(ProbeDue(node_id=B.id, boot_id=1, seq=9, at=3.0), 3.0)
    assert isinstance(ping, SendDatagram)
    answered = newcomer.handle_datagram(ping.payload, "a:1", 3.0)
    (ack,) = [effect for effect in answered if isinstance(effect, SendDatagram)]
    assert NodeFailed in kinds(events(swim.handle_datagram(ack.payload, "b:1", 3.0)))


# --- REFUSED: the port is closed


def test_a_refusal_is_reported_for_every_present_node_at_the_address() -> None:
    failed, left = record("d", address="b:1", state=FAILED), record("e", address="b:1", state=LEFT)
    swim = machine(A, B, record("c", address="b:1"), failed, left)
    found = events(swim.refused("b:1", 3.0))
    assert len(found) == 3
    assert [event.node_id for event in found if isinstance(event, ProbeRefused)] == [B.id, C.id]
    assert [event.node_id for event in found if isinstance(event, DeathConfirmed)] == [D.id]
    assert swim.refused("nobody:1", 3.0) == []


def test_a_nack_is_reported_with_helper_and_refusal() -> None:
    swim = machine(A, B, C)
    for refused in (False, True):
        (event,) = events(swim.handle_datagram(datagram(Nack(7, C.id, B.id, refused)), "c:1", 3.0))
        assert isinstance(event, ProbeNacked)
        assert (event.node_id, event.seq, event.helper, event.refused) == (B.id, 7, C.id, refused)


# --- ourselves


def test_a_datagram_in_this_nodes_own_name_is_ignored() -> None:
    swim = machine(A, B)
    for head in (
        Ping(1, A.id, A.id, Status.of(A)),
        PingReq(1, A.id, B.id, Status.of(B), 1.0, "b:1"),
        Ack(1, A.id, A.id, Status.of(A)),
        Nack(1, A.id, B.id),
        Claim(B.id, Status.of(B), 0, "b:1"),
    ):
        assert swim.handle_datagram(datagram(head), "a:1", 3.0) == []


def test_news_about_the_receiver_is_sent_with_the_ping() -> None:
    swim = machine(A, B, C, D)
    due = ProbeDue(node_id=C.id, boot_id=1, seq=9, at=3.0)
    out = sent(swim.probe_due(due, 3.0))["c:1"]
    assert out.updates[0].record == C
    assert len(out.updates) == 4


def test_an_answer_carries_refreshes_of_other_nodes() -> None:
    swim = machine(A, B, C)
    quiet(swim)
    swim.handle_datagram(datagram(None, refreshes=[(placed(C, 3), 0.5)]), "b:1", 3.0)
    reply = sent(swim.handle_datagram(datagram(ping_from(B, A)), "b:1", 4.0))["b:1"]
    (refresh,) = reply.refreshes
    assert (refresh.key, refresh.boot, refresh.epoch, refresh.age) == (C.id[:16], 1, 3, 1.5)
    assert Update(C) not in reply.updates


def test_a_member_with_an_unpublished_port_is_reached_at_the_source_of_its_pings() -> None:
    swim = machine(A, record("b", address="10.0.0.1:9"))
    quiet(swim)
    swim.handle_datagram(datagram(ping_from(B, A)), "10.0.0.2:1", 3.0)
    effects = swim.refused("10.0.0.1:9", 3.1)
    assert events(effects) == []
    assert sent(effects)["10.0.0.2:1"].head == Nack(0, A.id, B.id, refused=True)
    assert swim.refused("10.0.0.1:9", 3.15) == []
    probe = ProbeDue(node_id=B.id, boot_id=1, seq=1, helpers=(), remaining=1.0, fallback=False, at=3.2)
    assert list(sent(swim.probe_due(probe, 3.2))) == ["10.0.0.2:1"]
    assert list(sent(swim.probe_due(probe, 60.0))) == ["10.0.0.1:9"]


def test_a_refusal_at_the_source_of_a_members_pings_is_reported() -> None:
    swim = machine(A, record("b", address="10.0.0.1:9"))
    swim.handle_datagram(datagram(ping_from(B, A)), "10.0.0.2:1", 3.0)
    swim.refused("10.0.0.1:9", 3.1)
    assert kinds(events(swim.refused("10.0.0.2:1", 3.2))) == [ProbeRefused]


def test_a_host_name_that_resolves_to_the_source_is_not_another_address() -> None:
    swim = machine(A, record("b", address="db-1:7946"))
    swim.handle_datagram(datagram(ping_from(B, A)), "10.0.0.2:7946", 3.0)
    assert kinds(events(swim.refused("db-1:7946", 3.1))) == [ProbeRefused]


def test_a_node_is_told_that_its_address_refuses_datagrams() -> None:
    swim = machine(A, B)
    (event,) = events(swim.handle_datagram(datagram(Nack(0, B.id, A.id, refused=True)), "b:1", 3.0))
    assert isinstance(event, AddressRefused)
    accused = Update(record("a", state=SUSPECT), (Accusation(B.id, 3.0, refused=True),))
    assert AddressRefused in kinds(events(swim.handle_datagram(datagram(None, accused), "b:1", 3.0)))
