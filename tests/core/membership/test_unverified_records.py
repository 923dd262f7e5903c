"""Stale records of unknown nodes: which are accepted, which are verified, and that dead nodes stay dead."""

from __future__ import annotations

import random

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
    exchange,
    kinds,
    knows,
    machine,
    quiet,
    record,
    record_of,
    sent,
    show,
    state_of,
    tell,
    wait,
)

from rpcnet._core.membership.members import MemberRecord
from rpcnet._core.membership.message_codec import decode_datagram
from rpcnet._core.membership.messages import FIRST_CHECK_SEQ, Ack, Ping, Status, Update
from rpcnet._core.membership.swim import SendDatagram, SwimMachine
from rpcnet._core.membership.unverified_records import UnverifiedRecords
from rpcnet.events import NodeFailed, NodeJoined, NodeRecovered, NodeReplaced, NodeState


def checks(swim: SwimMachine, until: float) -> list[tuple[float, str]]:
    """Return when a machine sends probes by itself, to which nodes, and to which addresses."""
    asked = []
    for at, effect in wait(swim, until):
        if isinstance(effect, SendDatagram) and isinstance(head := decode_datagram(effect.payload).head, Ping):
            assert head.seq >= FIRST_CHECK_SEQ
            asked.append((round(at, 3), effect.address))
    return asked


# --- what is believed


@pytest.mark.parametrize("age", [0.0, 1.0, 3.5])
def test_fresh_gossip_about_an_unknown_node_is_accepted(age: float) -> None:
    assert kinds(tell(machine(A, C), B, age=age)) == [NodeJoined]


@pytest.mark.parametrize("state", [ALIVE, SUSPECT])
def test_old_gossip_about_an_unknown_node_is_verified_first(state: NodeState) -> None:
    swim = machine(A, C)
    quiet(swim)
    assert tell(swim, record("b", state=state), age=10.0) == []
    assert not knows(swim, "b")
    assert B.id not in swim._queue
    assert B.id in swim._checks


def test_old_gossip_about_a_member_needs_no_verification() -> None:
    swim = machine(A, B)
    tell(swim, record("b", incarnation=2), age=60.0)
    assert record_of(swim, "b").incarnation == 2
    assert len(swim._checks) == 0


@pytest.mark.parametrize("state", [FAILED, LEFT])
def test_a_departure_is_accepted_at_any_age(state: NodeState) -> None:
    swim = machine(A)
    tell(swim, record("b", state=state), age=65.0)
    assert state_of(swim, "b") is state


def test_records_from_an_exchange_are_accepted_while_their_lease_lasts() -> None:
    swim = machine(A, C, refresh_interval=10, refresh_per_member=1)
    assert kinds(show(swim, B, age=30.0)) == [NodeJoined]
    assert show(swim, D, age=31.0) == []
    assert D.id in swim._checks


# --- the dead


def test_a_stale_record_does_not_revive_a_failed_node() -> None:
    swim = machine(A, C, record("b", state=FAILED, incarnation=2))
    for stale in (B, record("b", incarnation=2), record("b", incarnation=2, state=SUSPECT)):
        assert tell(swim, stale, age=0.0) == []
        assert tell(swim, stale, age=60.0) == []
        assert show(swim, stale) == []
        assert show(swim, stale, age=60000.0) == []
    assert state_of(swim, "b") is FAILED


def test_an_old_record_with_a_higher_incarnation_does_not_revive_a_failed_node() -> None:
    swim = machine(A, C, B, record("b", state=FAILED))
    assert tell(swim, record("b", incarnation=9), age=60.0) == []
    assert state_of(swim, "b") is FAILED
    assert kinds(tell(swim, record("b", incarnation=9), age=0.5)) == [NodeRecovered]


def test_a_forgotten_node_is_not_revived_by_a_node_that_remembers_it_alive() -> None:
    swim = machine(A, C, B, dead_reap_after=100, sync_interval=3600, heal_interval=3600)
    tell(swim, record("b", state=FAILED), now=10.0)
    wait(swim, 200.0)
    assert not knows(swim, "b")
    assert show(swim, B, now=200.0, age=50000.0) == []
    asked = checks(swim, 300.0)
    assert [address for _, address in asked] == ["b:1"] * 3
    assert not knows(swim, "b")
    assert len(swim._checks) == 0


@pytest.mark.medium
def test_old_news_never_revives_failed_nodes_in_random_clusters() -> None:
    """A node that has learned of a death never lists the dead node again, whatever the others send, in any order."""
    for seed in range(5):
        rng = random.Random(seed)
        machines = [
            machine(
                record(letter), dead_reap_after=10_000, sync_interval=3600, heal_interval=3600, refresh_interval=86400
            )
            for letter in "0123456789"
        ]
        everyone = [swim.local for swim in machines]
        for swim in machines:
            show(swim, *[item for item in everyone if item != swim.local], record("d"), now=1.0)
        for number, swim in enumerate(machines[:5]):
            tell(swim, record("d", state=FAILED), now=100.0 + number)
        for step in range(120):
            one, other = rng.sample(machines, 2)
            exchange(one, other, 3000.0 + step)
            assert all(state_of(swim, "d") is FAILED for swim in machines[:5])


# --- checks


def test_a_record_is_dropped_after_three_unanswered_pings_at_growing_intervals() -> None:
    swim = machine(A, C, sync_interval=3600, heal_interval=3600, refresh_interval=86400)
    quiet(swim)
    tell(swim, B, now=10.0, age=60.0)
    assert checks(swim, 15.99) == [(10.0, "b:1"), (11.0, "b:1")]
    assert B.id in swim._checks
    assert checks(swim, 100.0) == [(16.0, "b:1")]
    assert len(swim._checks) == 0
    assert not knows(swim, "b")


def test_a_node_that_answers_a_verification_ping_becomes_a_member() -> None:
    swim, checked = machine(A, C), machine(B)
    quiet(swim)
    tell(swim, B, now=10.0, age=60.0)
    ping = next(e for e in swim.on_timer(10.0) if isinstance(e, SendDatagram) and e.address == "b:1")
    (ack,) = checked.handle_datagram(ping.payload, "a:1", 10.1)
    assert isinstance(ack, SendDatagram)
    assert NodeJoined in kinds(events(swim.handle_datagram(ack.payload, "b:1", 10.2)))
    assert len(swim._checks) == 0
    assert record_of(swim, "b") == B
    assert checks(swim, 100.0) == []


def test_a_verified_node_that_restarted_is_listed_with_its_current_boot() -> None:
    swim, checked = machine(A, C), machine(record("b", boot_id=7))
    quiet(swim)
    tell(swim, B, now=10.0, age=60.0)
    ping = next(e for e in swim.on_timer(10.0) if isinstance(e, SendDatagram) and e.address == "b:1")
    for effect in checked.handle_datagram(ping.payload, "a:1", 10.1):
        if isinstance(effect, SendDatagram):
            swim.handle_datagram(effect.payload, "b:1", 10.2)
    assert record_of(swim, "b").boot_id == 7


def test_an_answer_from_another_boot_does_not_verify_a_record() -> None:
    swim = machine(A, C)
    tell(swim, B, now=10.0, age=60.0)
    ack = Ack(FIRST_CHECK_SEQ, B.id, B.id, Status(9, 0, ALIVE, 0))
    assert events(swim.handle_datagram(datagram(ack), "b:1", 10.2)) == []
    assert not knows(swim, "b")


def test_fresh_gossip_replaces_a_pending_verification() -> None:
    swim = machine(A, C, sync_interval=3600, heal_interval=3600, refresh_interval=86400)
    quiet(swim)
    tell(swim, B, now=10.0, age=60.0)
    assert kinds(tell(swim, B, now=10.5)) == [NodeJoined]
    swim.handle_datagram(datagram(Ack(FIRST_CHECK_SEQ, B.id, B.id, Status.of(B))), "b:1", 10.6)
    assert record_of(swim, "b") == B


def test_the_newer_of_two_unverified_records_is_kept() -> None:
    swim = machine(A, C)
    quiet(swim)
    tell(swim, record("b", boot_id=3, address="new:1"), B, now=10.0, age=60.0)
    assert list(sent(swim.on_timer(10.0))) == ["new:1"]


def test_a_verification_ping_carries_the_listed_status_so_that_the_node_can_refute_it() -> None:
    swim = machine(A, C)
    quiet(swim)
    tell(swim, record("b", state=SUSPECT, incarnation=4), now=10.0, age=60.0)
    head = sent(swim.on_timer(10.0))["b:1"].head
    assert head == Ping(FIRST_CHECK_SEQ, A.id, B.id, Status(1, 4, SUSPECT, 0))


# --- the table


def unknown(number: int) -> MemberRecord:
    return MemberRecord(id=f"{number:032x}", name="n", address="n:1", boot_id=1)


def test_unverified_records_are_bounded_and_pinged_a_few_at_a_time() -> None:
    table = UnverifiedRecords()
    for number in range(3000):
        table.add(unknown(number), 0.0)
    assert len(table) == 1024
    assert [len(table.due(0.0)) for _ in range(129)] == [8] * 128 + [0]
    assert table.next_timer() == 1.0


def test_every_unverified_record_is_settled_eventually() -> None:
    table = UnverifiedRecords()
    for number in range(1024):
        table.add(unknown(number), 0.0)
    asked = 0
    while (timer := table.next_timer()) is not None:
        asked += len(table.due(timer))
        assert timer < 60
    assert asked == 3 * 1024


# --- tombstones


def test_failed_nodes_are_forgotten_on_every_node() -> None:
    """Exchanges between nodes with and without a tombstone never keep it forever."""
    rng = random.Random(8)
    machines = [
        machine(record(letter), dead_reap_after=1000, sync_interval=3600, heal_interval=3600, refresh_interval=86400)
        for letter in "012345678"
    ]
    everyone = [swim.local for swim in machines]
    for number, swim in enumerate(machines):
        show(swim, *[item for item in everyone if item != swim.local], now=1.0)
        if number < 4:
            tell(swim, B, now=1.0)
            tell(swim, record("b", state=FAILED), now=2.0)
    for step in range(60):
        now = 100.0 + 30.0 * step
        for swim in machines:
            while (timer := swim.roster.next_reap(1000)) is not None and timer <= now:
                swim.on_timer(now)
        for _ in range(4):
            one, other = rng.sample(machines, 2)
            exchange(one, other, now)
        if now > 2 + 1.5 * 1000:
            assert not any(knows(swim, "b") for swim in machines), f"still known at {now}"


def test_a_failed_node_is_only_listed_while_others_still_remember_it() -> None:
    swim = machine(A, C, dead_reap_after=1000)
    assert show(swim, record("b", state=FAILED), age=500.0) == []
    assert not knows(swim, "b")
    assert show(swim, record("b", state=FAILED), age=499.0) == []
    assert state_of(swim, "b") is FAILED


def test_news_about_known_departed_nodes_is_merged_at_any_age() -> None:
    swim = machine(A, C, record("b", state=FAILED), dead_reap_after=1000)
    show(swim, record("b", boot_id=2, state=FAILED), age=900.0)
    assert record_of(swim, "b").boot_id == 2


# --- what becomes of a node that comes back


def test_a_failed_node_returns_only_by_its_own_record() -> None:
    swim = machine(A, C, B, record("b", state=FAILED))
    ack = Ack(7, B.id, B.id, Status(1, 1, ALIVE, 0))
    assert NodeRecovered in kinds(events(swim.handle_datagram(datagram(ack), "b:1", 3.0)))
    assert kinds(tell(swim, record("b", boot_id=2))) == [NodeReplaced]
    assert kinds(tell(swim, record("b", boot_id=2, state=FAILED))) == [NodeFailed]
    assert Update(B) not in [update for out in sent(swim.on_timer(3.0)).values() for update in out.updates]
