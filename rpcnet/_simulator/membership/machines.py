"""The three state machines of one simulated node: membership (SWIM), failure detection and partition detection.

In a real node, each state machine runs in a task, and the tasks exchange events over a bus. ``Machines`` connects the
same state machines without tasks. Its methods take an input and the time, and return *outcomes*: effects such as a
datagram to send, and events. ``world.py`` performs the effects, and passes each event back to :meth:`Machines.route`.

For example, the membership machine receives the answer to a probe, and returns the event ``ProbeAnswered``. ``route``
gives that event to the failure detector, which may return further outcomes.

The rules of this file:

* The table in ``docs/architecture.md`` lists the sender and the receivers of each event. Here an event is delivered
  immediately and in order, and events are never merged or lost.
* A real node notices its own stalls through a *tick*, a timer that fires ten times per second and measures how late it
  is. Simulating all ticks would be expensive, so a node only has ticks in the cases that are listed below.
* This is the only file of the simulator that connects the state machines.

Ticks are simulated as follows:

1. At first, a node has no ticks: ``_tick_at`` is infinite.
2. ``stalled`` reports one late tick. Further ticks follow for some minutes, until ``_ticks_until``, so that the
   measured values can decay. They report a lateness of 0, unless ``measure_ticks`` has been called.
3. ``measure_ticks`` starts ticks without an end, for a node that is short of CPU time; only a later stall sets an end
   again. From this call on, ``_measures_ticks`` is true, and every tick reports its real lateness.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Sequence

import attrs

from rpcnet._core.detector.detector import DetectorMachine
from rpcnet._core.membership.antientropy import BucketHashes
from rpcnet._core.membership.members import MemberRecord
from rpcnet._core.membership.swim import Effect, SwimMachine
from rpcnet._core.partition.partition import PartitionMachine
from rpcnet._core.partition.proof_messages import PROOF_KINDS, decode_proof_message
from rpcnet._core.partition.standings import STANDING_KINDS, decode_standing
from rpcnet._core.signals import Stalled
from rpcnet._tasks.channels.routes import (
    DETECTOR_EVENTS,
    PARTITION_EVENTS,
    announce_halt,
    make_prover,
    membership_routes,
    route_proof_message,
)
from rpcnet.config import NodeConfig
from rpcnet.events import ClusterEvent, NodeInfo

Outcome = Effect | ClusterEvent
Listener = Callable[..., Sequence[Outcome]]

_TICKS_AFTER_STALL = 300.0
"""For how many seconds punctual ticks are simulated after a stall."""


def _sync_scale(swim: SwimMachine) -> int:
    """Return the factor by which the interval of anti-entropy grows: 1 up to 32 nodes, and 1 more per doubling.

    In *anti-entropy*, or a *sync*, two nodes periodically compare all their member records and repair the differences.
    """
    # `(n - 1).bit_length()` is log2(n), rounded up. For 32 records it is 5, which the subtraction turns into 1.
    return max(1, (len(swim.records()) - 1).bit_length() - 4)


class Machines:
    """The membership protocol, the failure detector and the partition detection of one node.

    Args:
        local: the node's own record.
        config: its settings.
        rng: its random generator.
        now: the time.
        seeds: the addresses through which the node keeps trying to join.
        known: records of all nodes, if the node starts with complete knowledge.
        nodes: the same records as ``NodeInfo``, the form that users see.
        hashes: the summary of these records that nodes compare in anti-entropy, if it was computed already.
    """

    def __init__(
        self,
        *,
        local: MemberRecord,
        config: NodeConfig,
        rng: random.Random,
        now: float,
        seeds: Sequence[str] = (),
        known: Sequence[MemberRecord] = (),
        nodes: Sequence[NodeInfo] = (),
        hashes: BucketHashes | None = None,
    ) -> None:
        self.config = config
        self._rng = rng
        self.swim = SwimMachine(
            local=local, config=config.gossip, rng=rng, now=now, seeds=seeds, known=known, hashes=hashes
        )
        self.detector = DetectorMachine(
            local_id=local.id, config=config.detector, gossip=config.gossip, rng=rng, now=now
        )
        self.detector.reset(nodes, now)
        # Partition detection counts how many *voters*, the nodes that count towards a quorum, this node reaches.
        self.partition = PartitionMachine(
            local=local.info(),
            config=config.partition,
            detector=config.detector,
            gossip=config.gossip,
            now=now,
            # The prover collects the answers that confirm that this node reaches its quorum.
            prover=make_prover(lambda: self.swim.roster, config, now),
        )
        if nodes:
            self.partition.reset(nodes, now)
        self._routes: dict[type[ClusterEvent], tuple[Listener, ...]] = {}
        """The receivers of each class of events; filled on demand."""
        self._tick_at = math.inf
        """The time of the next tick."""
        self._ticks_until = math.inf
        """The time after which no further tick is scheduled."""
        self._measures_ticks = False
        """Whether ticks report their real lateness instead of 0."""
        # The time at which each state machine wants its next timer, as `next_timer` has last found it.
        self._swim_at = self._detector_at = self._partition_at = math.inf
        if nodes:
            self._randomize_sync_phase(now)

    def _randomize_sync_phase(self, now: float) -> None:
        """Move the next anti-entropy exchange to a random point of its period, as in a long-running cluster."""
        syncs = self.swim._syncs  # noqa: SLF001 - only a simulation starts in the middle of a period
        # `syncs.at` is the time of the next exchange. Multiply the wait until then by the factor for a cluster of this
        # size, and take a random part of the result.
        syncs.at = now + (syncs.at - now) * _sync_scale(self.swim) * self._rng.random()

    # --- input

    def receive(self, payload: bytes, source: str, now: float) -> Sequence[Outcome]:
        """Handle a decrypted datagram."""
        return self.swim.handle_datagram(payload, source, now)

    def deliver(self, strings: Sequence[bytes], source: str, now: float) -> list[Outcome]:
        """Handle the messages for other state machines that were piggybacked on a membership datagram.

        ``strings`` are the encoded messages, and the first byte of each says its kind. Only the messages of partition
        detection are simulated. With *standings*, nodes compare whose list of voters is newer. With *proofs*, a node
        confirms that it reaches its quorum.
        """
        messages = [decode_standing(text) for text in strings if text[:1] in STANDING_KINDS]
        events = [event for message in messages for event in self.partition.hear(message, now)]
        # A proof message may cause effects that send an answer.
        answers: list[Outcome] = []
        for text in strings:
            if text[:1] in PROOF_KINDS:
                message = decode_proof_message(text)
                answers += route_proof_message(self.swim, self.partition.prover, message, source, now)
        # `_announce_halt` sends whatever these messages have put into the outbox of the partition machine.
        return [*events, *answers, *self._announce_halt(None, now)]

    def refused(self, address: str, now: float) -> Sequence[Outcome]:
        """Handle the report that the port at an address is closed."""
        return self.swim.refused(address, now)

    def route(self, event: ClusterEvent, now: float) -> list[Outcome]:
        """Deliver an event to the state machines that listen for it; return their effects."""
        listeners = self._routes.get(type(event))
        if listeners is None:
            listeners = self._routes[type(event)] = tuple(self._listeners(event))
        outcomes: list[Outcome] = []
        for hear in listeners:
            outcomes += hear(event, now)
        return outcomes

    def _listeners(self, event: ClusterEvent) -> list[Listener]:
        """Return the methods of the state machines that receive this class of events."""
        route = membership_routes(self.swim).get(type(event))
        listeners: list[Listener] = [] if route is None else [route]
        # These two constants list the classes of events that the same state machines get in a real node.
        if isinstance(event, DETECTOR_EVENTS):
            listeners.append(self.detector.handle)
        if isinstance(event, PARTITION_EVENTS):
            listeners += [self.partition.handle, self._announce_halt]
        return listeners

    def _announce_halt(self, _event: ClusterEvent | None, now: float) -> Sequence[Outcome]:
        """Return the effects that send the output of partition detection to other nodes.

        Despite the name, these are all its messages: standings, proofs, and the news that this node has *halted* (is no
        longer writable) or resumed. The partition machine returns only events, and keeps its messages in an outbox. So
        this method must follow every input of that machine: an event, a message or a timer.

        ``_event`` is ignored. It lets this method be a listener, which runs after each event for partition detection.
        """
        return announce_halt(self.swim, self.partition, self.partition.snapshot(), now)

    # --- time

    def next_timer(self) -> float:
        """Return the time of the next call to :meth:`on_timer`; infinity if no timer is set."""
        swim_at = self.swim.next_timer()
        detector_at = self.detector.next_timer()
        partition_at = self.partition.next_timer()
        self._swim_at = math.inf if swim_at is None else swim_at
        self._detector_at = math.inf if detector_at is None else detector_at
        self._partition_at = math.inf if partition_at is None else partition_at
        return min(self._swim_at, self._detector_at, self._partition_at, self._tick_at)

    def on_timer(self, now: float) -> list[Outcome]:
        """Do the work that is due according to the last :meth:`next_timer`, which is called after every event."""
        outcomes: list[Outcome] = []
        if now >= self._swim_at:
            outcomes += self.swim.on_timer(now)
        if now >= self._detector_at:
            outcomes += self.detector.on_timer(now)
        if now >= self._partition_at:
            outcomes += [*self.partition.on_timer(now), *self._announce_halt(None, now)]
        if now >= self._tick_at:
            lateness = now - self._tick_at if self._measures_ticks else 0.0
            self._tick_at = now + self.config.detector.tick_interval if now < self._ticks_until else math.inf
            outcomes += self.detector.on_tick(lateness, now)
        return outcomes

    def measure_ticks(self, now: float) -> None:
        """Simulate every tick from now on, and measure how late it is. This is for a node that is short of CPU time."""
        self._tick_at = now + self.config.detector.tick_interval
        self._ticks_until = math.inf
        self._measures_ticks = True

    def stalled(self, seconds: float, now: float, handler: str | None) -> list[Outcome]:
        """Handle the end of a pause of this length. ``handler`` names the RPC handler that blocked the loop, if any."""
        # The pause counts as one tick that is late by `seconds`. Punctual ticks follow for a while.
        self._tick_at = now + self.config.detector.tick_interval
        self._ticks_until = now + _TICKS_AFTER_STALL
        outcomes: list[Outcome] = []
        if handler is not None:
            outcomes += self.route(Stalled(seconds, handler, at=now), now)
        return outcomes + list(self.detector.on_tick(seconds, now))

    def restart_membership(self, now: float) -> None:
        """Replace the membership state machine, as its supervisor does after its task has failed."""
        old = self.swim
        rng = random.Random(self._rng.random())
        # The new machine continues with the records of the old machine, and with the next incarnation of this node.
        local = attrs.evolve(old.local, incarnation=old.local.incarnation + 1)
        self.swim = SwimMachine(local=local, config=self.config.gossip, rng=rng, now=now, known=old.records())
        self.detector.reset(self.swim.members(), now)
        self._routes.clear()  # The cached listeners are methods of the old machine.
