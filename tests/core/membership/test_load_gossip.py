"""Loads are piggybacked on probes: rarely, in steps, and only while there is something to report."""

from __future__ import annotations

import itertools

import attrs
import pytest
from _swim_bench import A, B, C, datagram, ping_from, quiet, record, sent, tell
from _swim_bench import machine as make

from rpcnet._core.broadcast.user_messages import decode_user
from rpcnet._core.common_signals import LoadReported
from rpcnet._core.membership.exchanges import ReceivedRecord
from rpcnet._core.membership.load_gossip import FULL, LOADS, LoadMeter, step_of, value_of
from rpcnet._core.membership.members import MemberRecord
from rpcnet._core.membership.messages import MessageError
from rpcnet._core.membership.swim import SwimMachine
from rpcnet.events import NodeState


def machine(local: MemberRecord = A, *others: MemberRecord) -> SwimMachine:
    swim = make(local, *others)
    quiet(swim)
    return swim


def said(swim: SwimMachine, now: float, asker: MemberRecord = B) -> list[bytes]:
    """Return the strings of loads in the answer to a ping."""
    effects = swim.handle_datagram(_ping(asker, swim), asker.address, now)
    return [text for text in sent(effects)[asker.address].user if text[:1] == LOADS]


def _ping(asker: MemberRecord, swim: SwimMachine) -> bytes:
    return datagram(ping_from(asker, swim.local))


def heard(swim: SwimMachine, texts: list[bytes], now: float) -> list[tuple[str, int]]:
    return [(told.node_id[0], told.load) for text in texts for told in swim.loads.receive(text, now)]


# --- the scale


def test_loads_are_rounded_down_in_steps_of_half_an_octave() -> None:
    assert [value_of(step) for step in range(12)] == [0, 1, 2, 3, 4, 6, 8, 12, 16, 24, 32, 48]
    assert [value_of(step_of(load)) for load in (0, 0.9, 1, 1.9, 5, 6, 7.5, 100)] == [0, 0, 1, 1, 4, 6, 6, 96]
    assert value_of(step_of(1e9)) == FULL
    assert all(step_of(value_of(step)) == step for step in range(42))


# --- measuring


def measured(meter: LoadMeter, calls: int, seconds: float, start: float = 0.0, lateness: float = 0.0) -> list[int]:
    """Return the reports while a number of calls are in progress."""
    ticks = range(1, round(seconds * 10) + 1)
    return [meter.load for tick in ticks if meter.observe(calls, lateness, start + tick / 10)]


def test_a_constant_load_is_reported_in_a_few_steps() -> None:
    meter = LoadMeter(0.0)
    told = measured(meter, 20, 60.0)
    assert told == sorted(told)
    assert len(told) < 8
    assert 12 <= meter.load <= 24
    assert measured(meter, 20, 600.0, 60.0) == []


def test_a_fluctuating_load_is_reported_once() -> None:
    meter = LoadMeter(0.0)
    measured(meter, 10, 20.0)
    ticks = itertools.cycle([0, 20, 5, 15, 10])
    assert sum(meter.observe(next(ticks), 0.0, 20.0 + tick / 10) for tick in range(10_000)) <= 1


def test_a_node_without_calls_is_idle_after_some_seconds() -> None:
    meter = LoadMeter(0.0)
    measured(meter, 10, 20.0)
    assert measured(meter, 0, 20.0, 20.0)[-1] == 0


def test_a_restarted_node_reports_that_it_is_idle() -> None:
    meter = LoadMeter(0.0, 24)
    assert not meter.observe(24, 0.0, 100.0)
    meter = LoadMeter(0.0, 24)
    assert measured(meter, 0, 1.0) == [0]


def test_a_late_event_loop_increases_the_load() -> None:
    meter = LoadMeter(0.0)
    meter.observe(0, 0.0, 0.0, was_called=True)
    measured(meter, 0, 20.0, lateness=0.1)
    assert 6 <= meter.load <= 12


def test_a_single_pause_is_not_load() -> None:
    assert not LoadMeter(0.0).observe(0, 1.5, 2.0, was_called=True)


def test_a_late_event_loop_is_not_load_without_a_call_in_the_last_minute() -> None:
    meter = LoadMeter(0.0)
    assert measured(meter, 0, 20.0, lateness=0.1) == []
    meter.observe(0, 0.0, 20.0, was_called=True)
    assert measured(meter, 0, 59.0, 20.0, lateness=0.1)[-1] > 0
    assert measured(meter, 0, 20.0, 79.0, lateness=0.1)[-1] == 0


def test_a_node_at_its_handler_limit_reports_the_highest_load() -> None:
    meter = LoadMeter(0.0)
    assert meter.observe(4, 0.0, 0.1, is_full=True)
    assert meter.load == FULL
    assert not meter.observe(4, 0.0, 0.2, is_full=True)
    assert meter.observe(4, 0.0, 0.3)
    assert meter.load < 4


# --- telling


def test_an_idle_node_reports_no_load() -> None:
    swim = machine(A, B)
    assert [said(swim, 3.0 + second) for second in range(100)] == [[]] * 100


def test_a_load_is_sent_with_four_answers_and_repeated_after_half_a_minute() -> None:
    swim = machine(A, B)
    swim.loads.set_own(8, 3.0)
    told = [second for second in range(3, 100) if said(swim, float(second))]
    assert told == [3, 4, 5, 6, 33, 34, 35, 36, 63, 64, 65, 66, 93, 94, 95, 96]


def test_a_changing_load_is_reported_every_two_seconds() -> None:
    swim, other = machine(A, B), machine(B, A)
    news = []
    for tenth in range(30, 230):
        now = tenth / 10
        swim.loads.set_own(4 << tenth % 3, now)
        news += heard(other, said(swim, now), now)
    assert 8 <= len(news) <= 11


@pytest.mark.medium
def test_large_clusters_report_loads_less_often() -> None:
    crowd = [record("b", id=f"{number:032x}", name=f"n{number}", address=f"h{number}:1") for number in range(1, 400)]
    swim = machine(A, B, *crowd)
    told = []
    for second in range(3, 203):
        swim.loads.set_own(4 << second % 2, float(second))
        told += [second] if said(swim, float(second)) else []
    assert [second for second in told if second - 1 not in told] == [3, 54, 105, 156]


def test_a_node_that_has_just_joined_a_large_cluster_reports_no_load() -> None:
    for size, first in ((20, 3), (40, 31)):
        others = [record("b", id=f"{number:032x}", name=f"n{number}", address=f"h{number}:1") for number in range(size)]
        swim = machine(A)
        swim.joined([ReceivedRecord(other, 0.0) for other in [B, *others]], "b:1", 1.0)
        swim.loads.set_own(8, 2.0)
        assert next(second for second in range(3, 100) if swim.loads.take(1000, float(second))) == first


def test_a_received_load_is_relayed_once_with_its_age() -> None:
    a, b, c = machine(A, B, C), machine(B, A, C), machine(C, A, B)
    a.loads.set_own(12, 3.0)
    text = said(a, 3.0)
    (told,) = b.loads.receive(text[0], 5.0)
    assert told == LoadReported(node_id=A.id, load=12, until=95.0, at=5.0)
    assert heard(b, text, 5.1) == []
    passed_on = said(b, 9.0, C)
    (told,) = c.loads.receive(passed_on[0], 9.0)
    assert (told.node_id, told.load, told.until) == (A.id, 12, 95.0)
    assert heard(a, passed_on, 9.0) == []  # a node does not need its own load


def test_a_load_belongs_to_one_boot_of_a_member() -> None:
    a, b = machine(A, B), machine(B, attrs.evolve(A, boot_id=2))
    a.loads.set_own(12, 3.0)
    text = said(a, 3.0)
    assert heard(b, text, 3.0) == []
    assert heard(machine(B, C), text, 3.0) == []
    assert heard(machine(B, attrs.evolve(A, state=NodeState.FAILED)), text, 3.0) == []


def test_the_load_of_a_restarted_node_is_accepted_immediately() -> None:
    b = machine(B, A)
    first, again = machine(A, B), machine(attrs.evolve(A, boot_id=2), B)
    first.loads.set_own(12, 3.0)
    assert heard(b, said(first, 3.0), 3.0) == [("a", 12)]
    tell(b, attrs.evolve(A, boot_id=2), now=3.1)
    again.loads.set_own(2, 3.2)
    assert heard(b, said(again, 3.2), 3.2) == [("a", 2)]


def test_no_more_loads_are_stored_than_members_exist() -> None:
    members = [
        record("a", id=f"{number:032x}"[::-1], name=f"n{number}", address=f"h{number}:1") for number in range(1, 30)
    ]
    b = machine(B, *members)
    for number, member in enumerate(members):
        swim = machine(member, B)
        swim.loads.set_own(3, 3.0)
        assert len(heard(b, said(swim, 3.0), 3.0 + number)) == 1
        tell(b, attrs.evolve(member, state=NodeState.LEFT), now=4.0 + number)
    assert len(b.loads._heard) <= 2


def test_a_node_that_left_reports_no_load() -> None:
    swim = machine(A, B)
    swim.leave(3.0)
    swim.loads.set_own(8, 3.0)
    assert swim.loads.take(1000, 4.0) == []


def test_loads_wait_until_a_datagram_has_room() -> None:
    swim = machine(A, B)
    swim.loads.set_own(8, 3.0)
    assert swim.loads.take(13, 3.0) == []
    assert len(swim.loads.take(14, 3.0)[0]) == 14


@pytest.mark.parametrize("text", [LOADS + bytes(12), LOADS + bytes(14), LOADS + bytes(12) + b"\x2a"])
def test_malformed_loads_are_rejected(text: bytes) -> None:
    loads = machine(A, B).loads
    with pytest.raises(MessageError):
        loads.receive(text, 3.0)
    assert loads.take(1000, 3.0) == []


def test_older_nodes_ignore_only_the_string_of_loads() -> None:
    """Older nodes read every string by itself; one of an unknown kind is malformed to them, the datagram is not."""
    swim = machine(A, B)
    swim.loads.set_own(8, 3.0)
    with pytest.raises(MessageError, match="unknown kind 7"):
        decode_user(said(swim, 3.0)[0])
