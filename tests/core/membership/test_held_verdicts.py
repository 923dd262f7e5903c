"""When a node believes another node's verdict, and how the subject of an outdated verdict refutes it."""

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
    events,
    gossip,
    kinds,
    machine,
    quiet,
    record,
    record_of,
    sent,
    show,
    state_of,
    wait,
)

from rpcnet._core.membership.effects import Emit, SendDatagram
from rpcnet._core.membership.gossip import dissemination_time
from rpcnet._core.membership.members import MemberRecord
from rpcnet._core.membership.messages import Accusation, Ping
from rpcnet._core.membership.swim import SwimMachine
from rpcnet._core.signals import DeathConfirmed, ProbeRefused
from rpcnet._simulator.membership.world import World
from rpcnet.config import GossipConfig
from rpcnet.events import ClusterEvent, NodeFailed, NodeRecovered, NodeSuspected

VERDICT = record("b", state=FAILED)
SUSPICION = record("b", state=SUSPECT)
BY_C = [Accusation(C.id, 2.0)]
REFUTATION_TIME = dissemination_time(GossipConfig().gossip_interval, GossipConfig().gossip_fanout, 4, 0.0)


def observer() -> SwimMachine:
    swim = machine(A, B, C, D, sync_interval=3600, heal_interval=3600)
    quiet(swim)
    return swim


def failures(swim: SwimMachine, until: float) -> list[float]:
    """Run the timers, and return the times at which the node reports a failure."""
    return [at for at, effect in wait(swim, until) if isinstance(effect, Emit) and isinstance(effect.event, NodeFailed)]


def test_an_unexpected_verdict_is_passed_on_as_a_suspicion_and_the_first_answer_refutes_it() -> None:
    swim = observer()
    assert kinds(gossip(swim, VERDICT, now=10.0)) == [NodeSuspected]
    effects = swim.on_timer(10.0)
    passed_on = [update.record for out in sent(effects).values() for update in out.updates]
    assert SUSPICION in passed_on
    assert VERDICT not in passed_on

    ping = next(effect for effect in effects if isinstance(effect, SendDatagram) and effect.address == B.address)
    answers = machine(B, A).handle_datagram(ping.payload, A.address, 10.01)
    (answer,) = [effect for effect in answers if isinstance(effect, SendDatagram)]
    assert NodeRecovered in kinds(events(swim.handle_datagram(answer.payload, B.address, 10.02)))
    assert gossip(swim, VERDICT, now=10.03) == []
    assert failures(swim, 30.0) == []
    assert state_of(swim, "b") is ALIVE


def test_an_unrefuted_verdict_is_accepted_on_time_however_often_it_is_repeated() -> None:
    swim = observer()
    pings = 0
    for now in (10.0, 10.1, 10.2, 10.0 + REFUTATION_TIME - 0.1):
        assert NodeFailed not in kinds(gossip(swim, VERDICT, now=now))
        for _, effect in wait(swim, now + 0.09):
            pings += sum(isinstance(out.head, Ping) for out in sent([effect]).values())
    assert pings == 3
    assert failures(swim, 30.0) == [pytest.approx(10.0 + REFUTATION_TIME)]


@pytest.mark.parametrize("deliver", [gossip, show])
@pytest.mark.parametrize(("after", "expected"), [(-0.001, []), (0.001, [NodeFailed])])
def test_a_verdict_is_only_believed_after_a_suspicion_that_could_have_been_refuted(deliver, after, expected) -> None:
    swim = observer()
    gossip(swim, SUSPICION, by=BY_C, now=10.0)
    assert kinds(deliver(swim, VERDICT, now=10.0 + REFUTATION_TIME + after)) == expected


def test_a_closed_port_makes_a_verdict_credible_immediately() -> None:
    swim = observer()
    gossip(swim, SUSPICION, by=[Accusation(C.id, 3.0, refused=True)], now=10.0)
    assert kinds(gossip(swim, VERDICT, now=10.0)) == [DeathConfirmed, NodeFailed]


def test_a_ping_that_finds_the_port_closed_confirms_a_held_verdict_and_the_death() -> None:
    swim = observer()
    gossip(swim, VERDICT, now=10.0)
    swim.on_timer(10.0)
    assert NodeFailed not in kinds(events(swim.refused(C.address, 10.01)))
    assert kinds(events(swim.refused(B.address, 10.01))) == [ProbeRefused, DeathConfirmed, NodeFailed]
    assert failures(swim, 30.0) == []


def test_a_closed_port_ends_the_wait_of_a_held_verdict() -> None:
    swim = observer()
    gossip(swim, VERDICT, now=10.0)
    gossip(swim, SUSPICION, by=[Accusation(C.id, 3.0, refused=True)], now=10.0)
    assert failures(swim, 30.0) == [10.0]


@pytest.mark.parametrize(
    "news",
    [record("b", incarnation=1, state=SUSPECT), record("b", boot_id=2, state=SUSPECT), record("b", state=LEFT)],
)
def test_a_held_verdict_does_not_apply_to_a_later_status(news: MemberRecord) -> None:
    swim = observer()
    gossip(swim, VERDICT, now=10.0)
    gossip(swim, news, now=10.1)
    assert failures(swim, 30.0) == []
    assert record_of(swim, "b") == news


def test_an_old_suspicion_does_not_support_a_verdict_about_a_later_incarnation() -> None:
    swim = observer()
    gossip(swim, SUSPICION, by=BY_C, now=2.0)
    assert kinds(gossip(swim, record("b", incarnation=1, state=FAILED), now=10.0)) == [NodeSuspected]
    assert failures(swim, 30.0) == [pytest.approx(10.0 + REFUTATION_TIME)]


@pytest.mark.medium
@pytest.mark.parametrize("loss", [0.0, 0.05])
@pytest.mark.parametrize("delay", [0.0, 0.05, 0.3])
def test_a_partition_that_heals_just_after_a_verdict_of_the_minority_fails_nobody_within_a_side(loss, delay) -> None:
    minority, majority = range(3), range(3, 7)
    for seed in range(3):
        world = World(seed, 7, converged=True, loss=loss)
        verdicts: list[tuple[int, int]] = []

        def note(number: int, event: ClusterEvent, world=world, verdicts=verdicts) -> None:
            if isinstance(event, NodeFailed):
                verdicts.append((number, world.number(event.node.id)))

        world.tap = note
        world.partition(minority, majority)
        while not any(number in minority for number, _ in verdicts):
            world.run(0.01)
        world.run(delay)
        world.repair()
        world.run(10)
        assert [
            (number, subject) for number, subject in verdicts if (number in minority) == (subject in minority)
        ] == []
