"""Which state machine gets which event: the same in a node, where tasks exchange them, and in a simulation."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from rpcnet._core.membership.members import NO_VITALS, RENEWING_EPOCH, TALLYING_EPOCH
from rpcnet._core.membership.roster import Roster
from rpcnet._core.membership.swim import Effect, Emit, SendDatagram, SwimMachine
from rpcnet._core.partition.lease_prover import LeaseProver
from rpcnet._core.partition.partition import PartitionMachine, PartitionSnapshot
from rpcnet._core.partition.proof_messages import AskProof, ProofAnswer, encode_proof_message
from rpcnet._core.partition.prover import Proof, Prover, bare_answer, proof_duration
from rpcnet._core.partition.standings import AskStanding, Standing, encode_standing
from rpcnet._core.partition.witnesses import StaticWitnesses
from rpcnet._core.signals import (
    Accused,
    DeathConfirmed,
    IsolationEnded,
    LeaseExpired,
    LoadChanged,
    NewsAgeMeasured,
    OwnVitals,
    PeerHeard,
    PeerUnreachable,
    ProbeAnswered,
    ProbeDue,
    ProbeNacked,
    ProbeRefused,
    ProbesSlowed,
    SeedsResolved,
    Stalled,
    SuspectHeard,
    Suspicion,
    Verdict,
    VitalsHeard,
)
from rpcnet.config import NodeConfig
from rpcnet.events import ClusterEvent, NodeEvent, NodeState, SelfIsolated
from rpcnet.quorum import LeaseQuorum, StaticQuorum

DETECTOR_EVENTS = (
    NodeEvent,
    *(ProbeAnswered, ProbeNacked, ProbeRefused, Accused, NewsAgeMeasured, VitalsHeard, LeaseExpired),
    *(PeerHeard, PeerUnreachable, Stalled, SuspectHeard),
)
"""The events that ``DetectorMachine.handle`` takes."""

PARTITION_EVENTS = (NodeEvent, DeathConfirmed, SelfIsolated, IsolationEnded, ProbesSlowed)
"""The events that ``PartitionMachine.handle`` takes."""


def membership_routes(machine: SwimMachine) -> dict[type[ClusterEvent], Callable[[Any, float], Sequence[Effect]]]:
    """Return the method of the membership machine for each event from the other tasks."""

    def change_load(event: LoadChanged, now: float) -> Sequence[Effect]:
        return [Emit(machine.loads.set_own(event.load, now))]

    def isolate(_: SelfIsolated, now: float) -> Sequence[Effect]:
        machine.isolated(now)
        return ()

    def resolve_seeds(event: SeedsResolved, _: float) -> Sequence[Effect]:
        machine.seeds_resolved(event.addresses)
        return ()

    return {
        ProbeDue: machine.probe_due,
        Suspicion: machine.suspicion,
        Verdict: machine.verdict,
        OwnVitals: machine.own_vitals,
        PeerHeard: machine.peer_heard,
        LoadChanged: change_load,
        SelfIsolated: isolate,
        SeedsResolved: resolve_seeds,
    }


def renews_voters(machine: SwimMachine, node_id: str) -> bool:
    """Return whether a node has generations of voters.

    This one has. It is assumed of a forgotten one, and of a process known only from accusations, which have no epoch.
    """
    member = machine.roster.get(node_id)
    if member is None or (member.record.state is not NodeState.ALIVE and member.record.vitals == NO_VITALS):
        return True
    return member.record.vitals.epoch >= RENEWING_EPOCH


def make_prover(
    roster: Callable[[], Roster], config: NodeConfig, now: float, last: Proof | None = None
) -> Prover | None:
    """Return the prover of a node, or None if its strategy needs no proof."""
    strategy = config.partition.strategy
    duration = proof_duration(config.detector.pause_tolerance)
    last = last or Proof()
    if isinstance(strategy, StaticQuorum):
        return Prover(roster, StaticWitnesses(roster, strategy), duration=duration, last=last, now=now)
    if isinstance(strategy, LeaseQuorum):
        return LeaseProver(roster, strategy, config.gossip, duration=duration, last=last, now=now)
    return None


def route_proof_message(
    machine: SwimMachine, prover: Prover | None, message: AskProof | ProofAnswer, source: str, now: float
) -> list[SendDatagram]:
    """Pass a message from the address ``source`` to the prover, and return the answer, if any."""
    if isinstance(message, ProofAnswer):
        if prover is not None:
            prover.hear(message, now)
        return []
    answer = bare_answer(machine.local, message) if prover is None else prover.answer(message, now)
    # The asker may not be a member here yet, or its advertised address may be unreachable.
    return machine.send_bare(source, encode_proof_message(answer))


def announce_halt(
    machine: SwimMachine, partition: PartitionMachine, seen: PartitionSnapshot, now: float
) -> list[Effect]:
    """Tell the other nodes when this one stops or resumes being writable, and send its waiting messages."""
    effects: list[Effect] = []
    reported = machine.local.vitals
    if (reported.is_halted, reported.is_following) != (seen.is_halted, seen.is_following):
        effects += machine.halted(now, is_halted=seen.is_halted, is_following=seen.is_following)
    for node_id, message in partition.take_messages():
        effects += machine.send_user(node_id, None, [_encode_for(machine, node_id, message)], now)
    if partition.prover is not None:
        effects += prover_datagrams(machine, partition.prover)
    return effects


def prover_datagrams(machine: SwimMachine, prover: Prover) -> list[SendDatagram]:
    """Return the datagrams that a prover has waiting."""
    datagrams = []
    for address, question in prover.take_questions():
        datagrams += machine.send_bare(address, encode_proof_message(question))
    if isinstance(prover, LeaseProver):
        datagrams += map(machine.knock, prover.take_knocks())
    return datagrams


def _encode_for(machine: SwimMachine, node_id: str, message: AskStanding | Standing) -> bytes:
    """Encode a message without the parts that its receiver would reject."""
    member = machine.roster.get(node_id)
    if isinstance(message, AskStanding) and (member is None or member.record.vitals.epoch < TALLYING_EPOCH):
        message = AskStanding(message.sender, message.asked_at)
    return encode_standing(message)
