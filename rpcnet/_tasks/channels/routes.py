"""The wiring between the state machines of a node: which machine gets which event, and which messages it sends.

A real node drives the machines from its tasks. The membership simulator drives the same machines without any task.
Both use the tables and functions of this file, so that they cannot behave differently.

The second half of the file concerns partitions, and uses these terms from ``_core/partition/``:

* A node is *halted* while it is not writable, because its side of a partition has no quorum.
* The *voters* are the members that count towards the quorum. They change over time, in *generations*.
* Halted nodes exchange *standings*, to find out whose voters are newer.
* With ``StaticQuorum`` and ``LeaseQuorum``, a node is only writable while it has a *proof*: recent answers of a quorum.
  The *prover* is the state machine that asks for these answers.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from rpcnet._core.membership.roster import Roster
from rpcnet._core.membership.swim import Effect, Emit, OpenSync, SendDatagram, SwimMachine
from rpcnet._core.partition.lease_prover import LeaseProver
from rpcnet._core.partition.partition import PartitionMachine, PartitionSnapshot
from rpcnet._core.partition.proof_messages import AskProof, ProofAnswer, encode_proof_message
from rpcnet._core.partition.prover import Proof, Prover, bare_answer, proof_duration
from rpcnet._core.partition.standings import encode_standing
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
from rpcnet.events import ClusterEvent, NodeEvent, SelfIsolated
from rpcnet.quorum import LeaseQuorum, StaticQuorum

DETECTOR_EVENTS = (
    # From membership.
    NodeEvent,
    ProbeAnswered,
    ProbeNacked,
    ProbeRefused,
    Accused,
    NewsAgeMeasured,
    VitalsHeard,
    LeaseExpired,
    SuspectHeard,
    # From the RPC server. Membership sends PeerHeard too.
    PeerHeard,
    PeerUnreachable,
    Stalled,
)
"""The events that ``DetectorMachine.handle`` takes."""

PARTITION_EVENTS = (NodeEvent, DeathConfirmed, SelfIsolated, IsolationEnded, ProbesSlowed)
"""The events that ``PartitionMachine.handle`` takes."""


def membership_routes(machine: SwimMachine) -> dict[type[ClusterEvent], Callable[[Any, float], Sequence[Effect]]]:
    """Return the function that passes an event from another task to the membership machine, by the event's class.

    Each function takes the event and the current time, and returns the effects to perform.
    """

    def change_load(event: LoadChanged, now: float) -> Sequence[Effect]:
        return [Emit(machine.loads.set_own(event.load, now))]

    def isolate(_: SelfIsolated, now: float) -> Sequence[Effect]:
        machine.isolated(now)
        return ()

    def resolve_seeds(event: SeedsResolved, _: float) -> Sequence[Effect]:
        machine.seeds_resolved(event.addresses)
        return ()

    # Most methods of the machine have the right signature already. The three functions above adapt the others.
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


# --- partitions


def make_prover(
    roster: Callable[[], Roster], config: NodeConfig, now: float, last: Proof | None = None
) -> Prover | None:
    """Return the prover of a node, or None if its strategy needs no proof.

    If the prover replaces an earlier prover, because its task was restarted, ``last`` is the earlier prover's proof.
    """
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
    """Pass a question or an answer from the address ``source`` to the prover, and return the datagrams to send back."""
    if isinstance(message, ProofAnswer):
        if prover is not None:
            prover.hear(message, now)
        return []
    # A node without a prover answers too, because nodes have different strategies while a rollout changes them.
    answer = bare_answer(machine.local, message) if prover is None else prover.answer(message, now)
    # The answer goes to the source of the datagram. The asker may not be a member here yet, or its advertised address
    # may be unreachable. A *bare* datagram carries no gossip.
    return machine.send_bare(source, encode_proof_message(answer))


def announce_halt(
    machine: SwimMachine, partition: PartitionMachine, seen: PartitionSnapshot, now: float
) -> list[Effect]:
    """Return the effects that carry the output of the partition machine to other nodes.

    These are the news that this node has stopped or resumed being writable, the messages about standings and proofs
    that wait to be sent, and the exchange of member tables that follows an isolation.

    Args:
        machine: the membership machine, which gossips this node's vitals.
        partition: the partition machine.
        seen: the latest snapshot of the partition machine.
        now: the current time.
    """
    effects: list[Effect] = []
    reported = machine.local.vitals
    # `is_following` means that the node is only halted because other nodes are.
    if (reported.is_halted, reported.is_following) != (seen.is_halted, seen.is_following):
        effects += machine.halted(now, is_halted=seen.is_halted, is_following=seen.is_following)
    for node_id, message in partition.take_messages():
        # Standings travel as user data of the membership protocol. The None is the address to use if the receiver is
        # not a known member: there is no such address here.
        effects += machine.send_user(node_id, None, [encode_standing(message)], now)
    partner_id = partition.take_exchange()
    partner = None if partner_id is None else machine.roster.get(partner_id)
    if partner is not None:
        effects.append(OpenSync(partner.record.address))
    if partition.prover is not None:
        effects += prover_datagrams(machine, partition.prover)
    return effects


def prover_datagrams(machine: SwimMachine, prover: Prover) -> list[SendDatagram]:
    """Return the datagrams that a prover wants to send, and remove them from its queue."""
    datagrams = []
    for address, question in prover.take_questions():
        datagrams += machine.send_bare(address, encode_proof_message(question))
    if isinstance(prover, LeaseProver):  # A knock is an empty datagram, which finds out whether a port is closed.
        datagrams += map(machine.knock, prover.take_knocks())
    return datagrams
