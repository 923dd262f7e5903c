"""The core of the membership simulator: a discrete-event simulation of many nodes, without tasks and sockets.

``rpcnet sim`` and the tests of the membership protocol run on it. A ``World`` has a ``Host`` for each node, with the
node's real state machines (``machines.py``), and one heap of future events. Nodes are identified by number, from 0.
The main loop has two steps:

1. ``run_to`` takes the earliest event from the heap, sets the clock to its time, and gives it to a state machine.
2. The state machine returns *effects*, such as a datagram to send. ``perform`` carries them out, which adds new events
   to the heap. It also checks and records what the node reports, such as "n3 has failed".

In such a report, the reporting node is the *observer*, and the node that the report is about is the *subject*. A node's
*record* is what gossip says about that node. In the record, the *boot id* counts the node's starts, and the
*incarnation* grows whenever the node refutes a suspicion.

One thing that is measured is a *false death*: a node is declared failed although it is running. A long pause or a
partition makes that unavoidable, so each of them *excuses* such declarations while it lasts, and for a while after it.

The rules of this file:

* The same seed gives the same run. A running hash of all events, ``trace_hash``, lets tests verify that.
* Entries are never removed from the heap; ``World._arm`` explains how a timer moves nevertheless.
* A paused host keeps as many incoming datagrams as a socket's buffer holds. It resumes in the worst order: its overdue
  timers run before it reads the answers that would have satisfied them.

``Streams``, at the end of this file, simulates what nodes send over QUIC streams instead of in datagrams.
"""

from __future__ import annotations

import hashlib
import heapq
import math
import random
from collections.abc import Callable, Hashable, Iterable, Sequence
from zlib import crc32

import attrs

from rpcnet._core.common_signals import Signal
from rpcnet._core.membership.antientropy import BucketHashes
from rpcnet._core.membership.exchanges import AskerExchange, EmptyView, ReceivedRecord, encode_fetch
from rpcnet._core.membership.members import FIRST_VITALS, MemberRecord
from rpcnet._core.membership.swim import AskOverStream, Deliver, Emit, FetchMetadata, OpenSync, SendDatagram
from rpcnet._core.signals import PeerHeard, ProbeDue
from rpcnet.config import NodeConfig
from rpcnet.events import (
    ClusterEvent,
    NodeEvent,
    NodeFailed,
    NodeInfo,
    NodeReaped,
    NodeState,
    NodeSuspected,
    NodeUpdated,
)

from . import state_log
from .invariants import InvariantBroken, Order, Position, ProbeGaps, check_size, watch
from .machines import Machines, Outcome
from .network import DATAGRAM_OVERHEAD, Network
from .processor import Processor
from .scenario import Latency

_BACKLOG = 256
"""How many datagrams a paused host keeps. Linux's default socket buffer has 208 KiB, and charges 832 bytes for each."""
_OVER_STREAMS = frozenset({OpenSync, FetchMetadata, AskOverStream})
"""The effects that open a stream."""
_EXCUSED_AFTERWARDS = 30.0
"""For this many seconds after a long pause or a partition, false deaths are still excused."""
_MAX_STREAMS = 8
"""How many streams one node may have open at a time."""
_TIMEOUT = 10.0
"""The seconds after which an exchange over a stream is abandoned."""
_FIRST_PAUSE = 0.1
_LONGEST_PAUSE = 2.0
"""The range of the backoff between two attempts to reach a seed, in seconds."""

Take = Callable[[bytes, float], bytes | None]
"""Handles a reply on a stream, given the time. It returns the next request, or None if the exchange is complete."""


def id_of(name: str) -> str:
    """Return the id of the simulated node with this name."""
    return hashlib.blake2b(f"simulated/{name}".encode(), digest_size=16).hexdigest()


@attrs.frozen
class Note:
    """An event that a node has reported, other than a ``NodeEvent``. For example, it has detected a partition."""

    at: float
    observer: int
    event: ClusterEvent


@attrs.define(eq=False, slots=True)
class Host:
    """One life of a node, from a start to its end. A restart creates another object with the same number.

    Three flags give the state of the host. ``is_up`` is checked first, because a host may end during a pause::

        state     flags                    entered by                 a datagram for the host
        running   is_up                    World.start, _resume       is handled (late, if the world is overloaded)
        paused    is_up, is_paused         World.pause                waits in `backlog`
        ended     not is_up                World.crash, World.leave   is lost
        killed    not is_up, refuses       World.kill                 is answered with "port unreachable"
    """

    number: int
    address: str
    id: str
    machines: Machines
    order: Order
    """Checks the order of the node's events."""
    gaps: ProbeGaps
    """Checks that the node probes every other node often enough."""
    started_at: float
    armed: float = math.inf
    """The time of the host's valid timer entry in the heap; infinity if there is none. See ``World._arm``."""
    is_up: bool = True
    refuses: bool = False
    """Whether the process was killed but its machine still runs, and answers datagrams with "port unreachable"."""
    is_paused: bool = False
    stalled_at: float = 0.0
    """The time at which the latest pause began."""
    excused_until: float = -math.inf
    """Until this time, a long pause of this node excuses false deaths: its own, and those that it declares."""
    backlog: list[Callable[[], None]] = attrs.field(factory=list)
    """What has arrived during the pause, as actions to run when the node resumes."""
    streams: dict[Hashable, None] = attrs.field(factory=dict)
    """The open streams of the node, as an ordered set of (kind, peer), such as ``("sync", address)``."""
    is_joined: bool = False
    """Whether a seed has answered the node."""

    @property
    def local(self) -> MemberRecord:
        """The node's own record."""
        return self.machines.swim.local


class World:
    """The hosts of one run, their network, the clock, and the record of what the nodes have reported.

    Args:
        seed: determines everything that is random.
        n_nodes: the size of the cluster, including nodes that start later.
        config: the settings of all nodes.
        latency: the latency of datagrams.
        loss: the probability that a datagram is lost.
        duplication: the probability that a datagram is duplicated.
        zones: the number of values of the tag ``zone``; with 1 there is no such tag.
        converged: whether all nodes run and know each other from the beginning. Otherwise call :meth:`start`.
    """

    def __init__(
        self,
        seed: int,
        n_nodes: int,
        *,
        config: NodeConfig | None = None,
        latency: Latency | None = None,
        loss: float = 0.0,
        duplication: float = 0.0,
        zones: int = 1,
        converged: bool = False,
    ) -> None:
        self.now = 0.0
        self.rng = random.Random(seed)
        self.n_nodes = n_nodes
        self.config = config or NodeConfig()
        self.network = Network(random.Random(self.rng.random()), latency or Latency(), loss, duplication)
        self.hosts: dict[int, Host] = {}
        """The latest life of each node that was ever started, by number."""
        self.log = state_log.StateLog(n_nodes, converged=converged)
        """Every change of the state, such as alive or failed, in which an observer sees a subject."""
        self.notes: list[Note] = []
        self.updates: list[tuple[float, int, int, int]] = []
        """Each ``NodeUpdated`` as (time, observer, subject, metadata version)."""
        self.suspicions: set[tuple[int, int, int]] = set()
        """Each suspicion as (subject, boot id, incarnation), so it counts once however many nodes report it."""
        self.false_deaths: set[tuple[int, int, int]] = set()
        """Each wrong declaration of death, in the same form."""
        self.tap: Callable[[int, ClusterEvent], None] | None = None
        """If set, it is called with the number of a node and each event of that node. Tests use this."""
        self._zones = zones
        self._numbers = {id_of(self.name(i)): i for i in range(n_nodes)}
        """The number of each node, by its id."""
        self._by_address: dict[str, Host] = {}
        self._starts = [0] * n_nodes
        """How often each node has started, which is its boot id."""
        self._known: dict[str, Position] = {}
        """If the world starts converged, the first (boot id, incarnation, metadata version) of each node, by its id."""
        self._heap: list[tuple[float, int, Host | None, object, object]] = []
        """The future events. They are plain tuples for speed, and have three forms:

        * an action: (time, sequence number, None, function, None)
        * a timer: (time, sequence number, host, None, time)
        * a datagram: (time, sequence number, receiving host, payload, sending host)
        """
        self._count = 0
        """The latest sequence number. Events with the same time happen in the order in which they were added."""
        self._trace = 0
        """The running hash of all events."""
        self._partition_excuses_until = -math.inf
        """The time until which a partition excuses every false death; infinity while the partition lasts."""
        self._processor: Processor[Host] | None = None
        """Delays the work of all nodes; None unless the world is overloaded."""
        self._streams = Streams(self)
        if converged:
            self._start_all()

    # --- names

    @staticmethod
    def name(number: int) -> str:
        return f"n{number}"

    @staticmethod
    def address(number: int) -> str:
        """Return the address of a node. It is about as long as IPv4 allows, so that datagrams are not too small."""
        return f"10.{100 + number // 10000}.{100 + number // 100 % 100}.{100 + number % 100}:17946"

    def number(self, node_id: str) -> int:
        """Return the number of the node with an id."""
        return self._numbers[node_id]

    @property
    def trace_hash(self) -> int:
        """A hash of all events so far; equal for equal runs."""
        return self._trace

    def live(self) -> list[Host]:
        """Return the hosts whose process runs, ordered by number."""
        return [host for _, host in sorted(self.hosts.items()) if host.is_up]

    # --- starting

    def _record(self, number: int) -> MemberRecord:
        """Return the record with which a node starts."""
        tags = {"zone": f"zone-{number * self._zones // self.n_nodes}"} if self._zones > 1 else {}
        name = self.name(number)
        return MemberRecord(
            id=id_of(name),
            name=name,
            address=self.address(number),
            boot_id=self._starts[number],
            tags=tags,
            vitals=FIRST_VITALS,
        )

    def _start_all(self) -> None:
        """Start all nodes at once, with complete and shared knowledge of each other, and no updates to spread."""
        self._starts = [1] * self.n_nodes
        records = [self._record(number) for number in range(self.n_nodes)]
        nodes = [record.info() for record in records]
        self._known = {record.id: (record.boot_id, record.incarnation, record.meta_version) for record in records}
        hashes = BucketHashes.of(records)  # The summary for anti-entropy is the same for all nodes, so compute it once.
        for number in range(self.n_nodes):
            seeds = list(map(self.address, self.seeds_of(number)))
            self._add(number, records[number], seeds, records, nodes, hashes=hashes)

    def seeds_of(self, number: int) -> Iterable[int]:
        """Return the usual seeds of a node: the first three nodes, except the node itself."""
        return [seed for seed in range(min(3, self.n_nodes)) if seed != number]

    def start(self, number: int, *, seeds: Iterable[int] = ()) -> Host:
        """Start a node that knows only the addresses of seeds, for the first time or again."""
        self._starts[number] += 1
        addresses = [self.address(seed) for seed in seeds]
        self.log.forget(self.now, number)
        host = self._add(number, self._record(number), addresses, (), ())
        self._streams.join(host, addresses)
        return host

    def _add(
        self,
        number: int,
        local: MemberRecord,
        seeds: Sequence[str],
        known: Sequence[MemberRecord],
        nodes: Sequence[NodeInfo],
        *,
        hashes: BucketHashes | None = None,
    ) -> Host:
        """Create the host and the state machines of a node.

        Args:
            number: the number of the node.
            local: the node's own record.
            seeds: the addresses through which the node can join.
            known: the records that the node has from the start; empty if it has to join.
            nodes: the same records, as ``NodeInfo``.
            hashes: the summary of these records for anti-entropy, if it was computed already.
        """
        machines = Machines(
            local=local,
            config=self.config,
            rng=random.Random(self.rng.random()),
            now=self.now,
            seeds=seeds,
            known=known,
            nodes=nodes,
            hashes=hashes,
        )
        host = Host(
            number=number,
            address=local.address,
            id=local.id,
            machines=machines,
            order=Order(self._known if known else {}),
            gaps=ProbeGaps(self.n_nodes, self.config.detector.probe_interval, self.now),
            started_at=self.now,
        )
        watch(machines.swim, self._own_record)  # From now on, check the invariants inside the state machine.
        self.hosts[number] = self._by_address[local.address] = host
        if self._processor is not None:
            machines.measure_ticks(self.now)  # An overloaded node measures how late its timers are.
        self._arm(host)
        return host

    def _own_record(self, node_id: str) -> MemberRecord:
        """Return the record that a node has of itself. No other node may have a newer record of that node."""
        return self.hosts[self._numbers[node_id]].machines.swim.local

    # --- faults of nodes

    def crash(self, number: int) -> None:
        """End a node together with its host, so that datagrams for the node get no answer at all."""
        self._end(self.hosts[number])

    def _end(self, host: Host) -> None:
        host.is_up = False
        self.network.forget_connections(host.number)

    def kill(self, number: int) -> None:
        """End the process of a node but not its machine, which then reports the port as closed to every sender."""
        self.crash(number)
        self.hosts[number].refuses = True

    def pause(self, number: int, seconds: float, *, handler: str | None = None) -> None:
        """Pause a process. ``handler`` is the name of the RPC handler that the node blames for its stall, if any."""
        host = self.hosts[number]
        if host.is_paused or not host.is_up:
            return
        host.is_paused = True
        host.stalled_at = self.now
        if seconds > self.config.detector.pause_tolerance:  # The detector only promises to tolerate shorter pauses.
            host.excused_until = self.now + seconds + _EXCUSED_AFTERWARDS
        self.at(self.now + seconds, lambda: self._resume(host, handler))

    def when_running(self, host: Host, action: Callable[[], None]) -> None:
        """Let a node run an action: now, or later if the node is paused or overloaded, or never if it has ended."""
        if not host.is_up:
            return
        if host.is_paused:
            host.backlog.append(lambda: self.when_running(host, action))
        elif self._processor is not None:
            self._processor.add(host, action)
        else:
            action()

    def overload(self, shares: Sequence[float]) -> None:
        """Give each node only a share of a processor, by the node's number, until :meth:`end_overload`."""
        self._processor = Processor(
            shares,
            random.Random(self.rng.random()),
            after=lambda seconds, action: self.at(self.now + seconds, action),
            run_timers=self.run_timers,
        )
        for host in self.live():
            host.machines.measure_ticks(self.now)
            self._arm(host)

    def end_overload(self) -> None:
        """Give every node as much of a processor as it needs."""
        processor = self._processor
        self._processor = None
        if processor is not None:
            for host in self.live():
                host.gaps.excuse(self.now)  # Probes that the overload has delayed do not break an invariant.
                self.run_timers(host)
            for host, action in processor.end():  # This is the work that was still waiting for the processor.
                self.when_running(host, action)

    def partition(self, *groups: Iterable[int]) -> None:
        """Block all traffic between groups of nodes."""
        self.network.partition(*map(tuple, groups))
        self._partition_excuses_until = math.inf

    def unite(self) -> None:
        """End a partition. Links that :meth:`block` has blocked stay blocked."""
        self.network.unite()
        # `min` only shortens an excuse, so this call excuses nothing further if there was no partition.
        self._partition_excuses_until = min(self._partition_excuses_until, self.now + _EXCUSED_AFTERWARDS)

    def block(self, source: int, destination: int) -> None:
        """Block all traffic from one node to another."""
        self.network.block(source, destination)

    def repair(self) -> None:
        """End the partition and all blocks."""
        self.network.repair()
        self.unite()

    def leave(self, number: int) -> None:
        """Make a node say goodbye. It ends when the news has spread, or after its ``leave_timeout``."""
        host = self.hosts[number]
        self.perform(host, host.machines.swim.leave(self.now))
        deadline = self.now + self.config.leave_timeout

        def end_if_done() -> None:
            if not host.is_up:
                return
            if host.machines.swim.is_leave_spread or self.now >= deadline:
                self._end(host)
            else:
                self.at(self.now + 0.05, end_if_done)

        self.at(self.now + 0.05, end_if_done)

    def update_tags(self, number: int) -> int:
        """Change a tag of a node; return the version of its metadata."""
        host = self.hosts[number]
        tags = {**host.local.tags, "changed": f"{self.now:.3f}"}
        self.perform(host, host.machines.swim.update_local(self.now, tags=tags))
        return host.local.meta_version

    def restart_membership(self, number: int) -> None:
        """Replace the membership state machine of a running node, as its supervisor does."""
        host = self.hosts[number]
        host.machines.restart_membership(self.now)
        watch(host.machines.swim, self._own_record)
        self._arm(host)

    # --- time

    def at(self, time: float, action: Callable[[], object]) -> None:
        """Schedule an action."""
        self._count += 1
        heapq.heappush(self._heap, (time, self._count, None, action, None))

    def run(self, seconds: float) -> None:
        """Advance time by ``seconds``."""
        self.run_to(self.now + seconds)

    def run_to(self, end: float) -> None:
        """Advance time to ``end``."""
        heap = self._heap
        pop = heapq.heappop
        while heap and heap[0][0] <= end:
            self.now, _, host, what, detail = pop(heap)  # `_heap` documents the three forms.
            if host is None:
                what()  # type: ignore[operator]
            elif what is None:
                self._fire(host, detail)
            else:
                self._arrive(host, what, detail)  # type: ignore[arg-type]
        self.now = end

    def run_until(self, condition: Callable[[], bool], *, within: float, step: float = 0.1) -> float:
        """Advance time until ``condition`` holds; return how long that took.

        Raises:
            AssertionError: the condition does not hold within that many seconds.
        """
        start = self.now
        while not condition():
            if self.now - start >= within:
                raise AssertionError(f"not within {within} s")
            self.run(step)
        return self.now - start

    def _arm(self, host: Host) -> None:
        """Make sure that the heap wakes a host no later than its next timer is due.

        Removing an entry from a heap is slow. So when the next timer of a host changes, its old entry stays:

        * If the timer moves from 5 s to 3 s, it gets a second entry. ``host.armed`` is then 3, so ``_fire`` ignores the
          entry for 5 s.
        * If the timer moves from 5 s to 7 s, nothing changes now. The entry fires at 5 s, the state machines find
          nothing due, and ``perform`` calls this method again.
        """
        due = host.machines.next_timer()
        if due < host.armed:
            due = max(due, self.now)
            host.armed = due
            self._count += 1
            heapq.heappush(self._heap, (due, self._count, host, None, due))

    def _fire(self, host: Host, due: object) -> None:
        """Handle a timer entry, unless ``_arm`` has replaced it. A paused host runs its timers when it resumes."""
        if host.armed != due or host.is_paused or not host.is_up:
            return
        host.armed = math.inf
        if self._processor is not None:
            self._processor.wake(host)  # This calls `run_timers` when the node gets the processor.
        else:
            self.run_timers(host)

    def run_timers(self, host: Host) -> None:
        """Run the timers of a node that are due."""
        if self._processor is not None:
            host.gaps.excuse(self.now)  # An overloaded node cannot probe on time.
        self._trace = hash((self._trace, self.now, host.number))
        self.perform(host, host.machines.on_timer(self.now))

    def _resume(self, host: Host, handler: str | None) -> None:
        """End a pause: run the overdue timers, report the stall, and then handle what has arrived meanwhile."""
        if not host.is_up:
            return
        host.is_paused = False
        # `_fire` may have dropped the timer entry during the pause, so `_arm` must add a new entry.
        host.armed = math.inf
        host.gaps.excuse(self.now)  # Probes that the pause has delayed do not break an invariant.
        self.perform(host, host.machines.on_timer(self.now))
        self.perform(host, host.machines.stalled(self.now - host.stalled_at, self.now, handler))
        backlog = host.backlog
        host.backlog = []
        for arrive in backlog:
            arrive()

    # --- in flight

    def _send(self, host: Host, address: str, payload: bytes) -> None:
        """Count a datagram, and schedule its arrival unless it is lost."""
        check_size(payload)
        network = self.network
        traffic = network.traffic
        traffic.datagrams += 1
        traffic.bytes += len(payload) + DATAGRAM_OVERHEAD
        receiver = self._by_address.get(address)
        if receiver is None or (network.is_cut and not network.reaches(host.number, receiver.number)):
            return
        for delay in network.arrivals():  # A lost datagram never arrives, and a duplicated one arrives twice.
            self._count += 1
            heapq.heappush(self._heap, (self.now + delay, self._count, receiver, payload, host))

    def _arrive(self, host: Host, payload: bytes, sender: Host) -> None:
        """Handle a datagram that reaches its host, which may have ended, restarted or paused since it was sent."""
        if not host.is_up:
            current = self.hosts[host.number]
            if current is not host:  # The node has restarted, and its new process has the same address.
                self._arrive(current, payload, sender)
            elif host.refuses:
                self._refuse(host, sender)
            return
        if host.is_paused:
            if len(host.backlog) < _BACKLOG:
                host.backlog.append(lambda: self._arrive(host, payload, sender))
        elif self._processor is not None:
            self._processor.receive(host, lambda: self._take(host, payload, sender))
        else:
            self._take(host, payload, sender)

    def _take(self, host: Host, payload: bytes, sender: Host) -> None:
        """Give a datagram to the state machines of its receiver."""
        self._trace = hash((self._trace, self.now, host.number, crc32(payload)))
        self.perform(host, host.machines.receive(payload, sender.address, self.now))

    def _refuse(self, host: Host, sender: Host) -> None:
        """Tell a sender that the port is closed, if the reply gets through."""
        if self.network.is_cut and not self.network.reaches(host.number, sender.number):
            return

        def hear() -> None:
            self.mark(sender.number, 0)  # A refusal has no payload, so 0 stands for its checksum.
            self.perform(sender, sender.machines.refused(host.address, self.now))

        for delay in self.network.arrivals()[:1]:  # A refusal may be lost, but it is never duplicated.
            self.at(self.now + delay, lambda: self.when_running(sender, hear))

    def deliver(self, source: Host, destination: Host, delay: float, action: Callable[[], None]) -> None:
        """Run an action at another host after a delay, unless the path is cut now, or that host has ended by then."""
        if self.network.is_cut and not self.network.reaches(source.number, destination.number):
            return
        self.at(self.now + delay, lambda: self.when_running(destination, action))

    def host_at(self, address: str) -> Host | None:
        """Return the host at an address, up or down."""
        return self._by_address.get(address)

    def mark(self, *what: int) -> None:
        """Add an event to ``trace_hash``. The event is described by numbers, such as a node and a checksum."""
        self._trace = hash((self._trace, self.now, *what))

    # --- final checks

    def check_probes(self) -> None:
        """Check that no live member is overdue for a probe from another one.

        Raises:
            InvariantBroken: a member is overdue.
        """
        # Nodes that started recently have had no time for a full round of probes.
        live = [host for host in self.live() if self.now - host.started_at > host.gaps.bound]
        for host in live:
            alive = {node.id for node in host.machines.swim.members() if node.state is NodeState.ALIVE}
            for peer in live:
                if peer is not host and peer.id in alive and host.gaps.is_overdue(peer.number, self.now):
                    raise InvariantBroken(f"{host.local.name} probes {peer.local.name} no more, at {self.now}")

    # --- running a host

    def perform(self, host: Host, outcomes: Iterable[Outcome]) -> None:
        """Carry out what the state machines of a node have returned, and then arm the node's timer.

        An *outcome* is an effect or an event. An event goes to the node's other state machines, which may return
        further outcomes, and these are handled in the same call.
        """
        todo = list(outcomes)
        now = self.now
        machines = host.machines
        for outcome in todo:  # The list grows during the iteration.
            kind = type(outcome)
            if kind is SendDatagram:
                self._send(host, outcome.address, outcome.payload)  # type: ignore[union-attr]
            elif kind in _OVER_STREAMS:
                self._streams.open(host, outcome)  # type: ignore[arg-type]
            elif kind is Deliver:  # A datagram has carried payloads for another state machine.
                todo += machines.deliver(outcome.strings, outcome.source, now)  # type: ignore[union-attr]
            else:
                event: ClusterEvent = outcome.event if kind is Emit else outcome  # type: ignore[union-attr,assignment]
                # A signal is an internal event of the state machines. An application would see all other events.
                if isinstance(event, Signal):
                    if kind is ProbeDue:
                        host.gaps.check(self._numbers[event.node_id], now)  # type: ignore[attr-defined]
                    elif kind is PeerHeard:  # A sign of life from a peer makes its next probe less urgent.
                        host.gaps.met(self._numbers[event.node_id], now)  # type: ignore[attr-defined]
                else:
                    self._note(host, event)
                if self.tap is not None:
                    self.tap(host.number, event)
                todo += machines.route(event, now)
        self._arm(host)

    def _note(self, host: Host, event: ClusterEvent) -> None:
        """Check an event that a node reports, and record it for the measurements."""
        if not isinstance(event, NodeEvent):
            self.notes.append(Note(self.now, host.number, event))
            return
        node = event.node
        if node.id == host.id:  # What a node reports about itself is not measured.
            return
        host.order.check(event)
        observer = host.number
        subject = self._numbers[node.id]
        state = state_log.UNKNOWN if isinstance(event, NodeReaped) else state_log.CODES[node.state]
        self.log.add(self.now, observer, subject, state, node.boot_id)
        if state == state_log.ALIVE and not isinstance(event, NodeUpdated):
            host.gaps.met(subject, self.now)  # The subject has joined or is back, so its wait for a probe begins now.
        match event:
            case NodeUpdated():
                self.updates.append((self.now, observer, subject, node.meta_version))
            case NodeSuspected():
                self.suspicions.add((subject, node.boot_id, node.incarnation))
            case NodeFailed() if self._is_false_death(host, self.hosts[subject], node):
                self.false_deaths.add((subject, node.boot_id, node.incarnation))

    def _is_false_death(self, observer: Host, subject: Host, node: NodeInfo) -> bool:
        """Return whether the observer was wrong to declare the subject dead. ``node`` is the record in its report."""
        if node.boot_id != subject.local.boot_id:
            return False  # That life of the subject has really ended.
        has_left = subject.local.state is NodeState.LEFT
        has_really_failed = not subject.is_up and not has_left
        if has_really_failed:
            return False
        # The declaration is wrong: the subject runs, or it has said goodbye and must be listed as left. But a recent
        # long pause of either node, or a recent partition, excuses the mistake.
        excused_until = max(subject.excused_until, observer.excused_until, self._partition_excuses_until)
        return excused_until < self.now


@attrs.define(eq=False)
class _StreamExchange:
    """One open stream, on which ``host`` sends requests and ``peer`` replies."""

    host: Host
    peer: Host
    key: Hashable
    """The entry in ``host.streams``."""
    take: Take
    """Called with each reply, and returns the next request."""
    fail: Callable[[], None]
    """Called if the exchange times out or is refused."""
    ends_at: float
    """The time at which the exchange times out."""
    is_over: bool = False


def _nothing() -> None:
    """Ignore a failed stream."""


class Streams:
    """Simulates the QUIC streams of a world, which nodes use to join, to fetch metadata, and for anti-entropy.

    In *anti-entropy*, or a *sync*, two nodes compare their member records and repair the differences. Each use of a
    stream is an *exchange*: a series of requests and replies. As in a real node:

    * The number of open streams is limited, and there is at most one stream of each kind per peer.
    * An exchange is abandoned after a timeout. What it has changed up to then remains.
    """

    def __init__(self, world: World) -> None:
        self._world = world

    # --- requests of the membership protocol

    def open(self, host: Host, effect: OpenSync | FetchMetadata | AskOverStream) -> None:
        """Open the stream that a membership state machine asks for, unless the node may not open another stream."""
        world = self._world
        swim = host.machines.swim
        match effect:
            case OpenSync(address=address):
                self._sync(host, address)
            case FetchMetadata(address=address, fetch=fetch):

                def fetched(reply: bytes | None) -> None:
                    world.perform(host, swim.fetched(fetch, reply, world.now))

                request = encode_fetch(fetch.digests)
                is_open = self._run_exchange(
                    host,
                    address,
                    ("fetch", address),
                    request,
                    take=lambda reply, _: fetched(reply),  # This returns None, so the exchange ends after one reply.
                    fail=lambda: fetched(None),
                )
                if not is_open:
                    fetched(None)
            case AskOverStream(node_id=node_id, address=address):
                # The node only wants a sign of life. So the request is empty, and any reply will do.
                request = AskerExchange.show(swim, ()).start(world.now)  # This shows the peer no records.

                def heard(_reply: bytes, now: float) -> None:
                    world.perform(host, [PeerHeard(node_id, at=now)])

                self._run_exchange(host, address, ("ask", node_id), request, take=heard)

    def _sync(self, host: Host, address: str) -> None:
        """Start an anti-entropy exchange with the node at an address."""
        swim = host.machines.swim
        exchange = swim.exchange()  # The asking side of the protocol: it turns each reply into the next request.
        is_recognized = False
        began_at = self._world.now

        def take(reply: bytes, now: float) -> bytes | None:
            nonlocal is_recognized
            if not is_recognized:  # The first reply shows whether the peer belongs to this cluster.
                is_recognized = swim.recognizes(address, reply)
                if not is_recognized:
                    return None
            request = exchange.handle(reply, now)
            # `exchange.records` has the peer's records from this reply.
            self._world.perform(host, swim.receive(exchange.records, now, address))
            if request is None:
                host.machines.partition.note_exchange(began_at)
            return request

        self._run_exchange(host, address, ("sync", address), exchange.start(began_at), take=take)

    # --- joining

    def join(self, host: Host, addresses: Iterable[str]) -> None:
        """Make a node join through the first of its seeds that answers.

        The node asks all its seeds concurrently for their members, without revealing itself. It adopts the first
        complete answer, and then announces itself to that seed. Seeds that do not answer are asked again, with backoff.
        """
        for address in addresses:
            self._ask_seed(host, address, _FIRST_PAUSE)

    def _ask_seed(self, host: Host, address: str, pause: float) -> None:
        """Ask one seed for its members. If that fails, try again after about ``pause`` seconds."""
        if host.is_joined or not host.is_up:
            return
        world = self._world
        swim = host.machines.swim
        # `listing` reads all records of the seed. With the empty view, it shows the seed no records in return.
        listing = AskerExchange.listen(EmptyView(), max_records=host.machines.config.gossip.max_members)
        heard: list[ReceivedRecord] = []

        def take(reply: bytes, now: float) -> bytes | None:
            request = listing.handle(reply, now)
            heard.extend(listing.records)
            if request is not None:
                return request  # The list is not complete yet.
            if host.is_joined:
                return None  # Another seed was faster.
            host.is_joined = True
            world.perform(host, swim.joined(heard, address, now))
            # Announce the node: send its own record to the seed, and ignore the reply.
            announcement = AskerExchange.show(EmptyView(), [host.local]).start(now)
            self._run_exchange(host, address, ("show", address), announcement, take=lambda _reply, _now: None)
            return None

        def fail() -> None:
            next_pause = min(2 * pause, _LONGEST_PAUSE)
            jittered_pause = pause * (0.5 + world.rng.random() / 2)
            world.at(world.now + jittered_pause, lambda: self._ask_seed(host, address, next_pause))

        self._run_exchange(host, address, ("join", address), listing.start(world.now), take=take, fail=fail)

    # --- exchanges

    def _run_exchange(
        self,
        host: Host,
        address: str,
        key: Hashable,
        request: bytes,
        *,
        take: Take,
        fail: Callable[[], None] = _nothing,
    ) -> bool:
        """Open a stream from ``host`` to ``address``, and send its first request.

        ``key`` is the stream's (kind, peer). ``take`` gets each reply, and returns the next request, or None to end the
        exchange. ``fail`` is called if the exchange times out or is refused.

        Returns:
            False if no node has ever had the address, or the host may not open the stream. ``fail`` is not called then.
        """
        world = self._world
        peer = world.host_at(address)
        if peer is None or key in host.streams or len(host.streams) >= _MAX_STREAMS:
            return False
        exchange = _StreamExchange(host, peer, key, take, fail, world.now + _TIMEOUT)
        host.streams[key] = None
        world.at(exchange.ends_at, lambda: self._give_up(exchange))
        self._ask(exchange, request, world.network.opening(host.number, peer.number, world.now))
        return True

    def _ask(self, exchange: _StreamExchange, request: bytes, opening: float) -> None:
        """Send one request, and continue the exchange with its reply. ``opening`` is the seconds for a handshake."""
        world = self._world
        host = exchange.host
        peer = exchange.peer

        def answer() -> None:  # This runs at the peer, when the request arrives.
            world.mark(peer.number, crc32(request))
            reply, effects = peer.machines.swim.answer_exchange(request, world.now)
            world.perform(peer, effects)
            world.deliver(peer, host, world.network.transfer(len(reply)), lambda: hear(reply))

        def hear(reply: bytes) -> None:  # This runs at the host, when the reply arrives.
            if exchange.is_over:
                return
            world.mark(host.number, crc32(reply))
            next_request = exchange.take(reply, world.now)
            if next_request is None:
                self._end(exchange)
            else:
                self._ask(exchange, next_request, 0.0)

        if peer.refuses:  # The refusal takes one round trip.
            world.at(world.now + 2 * world.network.delay(), lambda: self._give_up(exchange))
        else:
            world.deliver(host, peer, opening + world.network.transfer(len(request)), answer)

    def _end(self, exchange: _StreamExchange) -> None:
        exchange.is_over = True
        exchange.host.streams.pop(exchange.key, None)

    def _give_up(self, exchange: _StreamExchange) -> None:
        """End an exchange that has timed out or was refused, and tell its host, unless the exchange is already over."""
        if not exchange.is_over:
            self._end(exchange)
            if exchange.host.is_up:
                exchange.fail()
