"""A simulated cluster: nodes on hosts of their own, and the faults injected into them.

The rules of this file:

* Every operation is recorded in the trace, with the time of the run.
* A host outlives its node: name, address, disk, clock and lag are kept when the node restarts.
* A host has its address before its node starts, so that faults can hit the node while it joins. If a node fails to
  start, its host is treated like one whose node has ended.
* A node that starts while none runs joins through those that began to start before it: of several nodes that start at
  once, the first founds the cluster.
* Operations on hosts are in ``_host_faults.py``, those on the network in ``_network_faults.py``. How a process
  lives and dies is in ``_processes.py``.
* After the run, operations raise RuntimeError; the recorded state can still be read.

``play`` applies a schedule of faults:

* Every fault uses the public operations of the cluster, so the trace shows it. At one moment, ends come before
  beginnings, and earlier faults of the schedule before later ones.
* A pause affects a process: if the process ends in the meantime, the next one runs. Lag, clock and links affect hosts.
* A fault of a node that is down has no effect other than an entry in the trace. A host that is gone stays gone,
  whatever restarts are scheduled.
* A restarting node that reaches no seed tries again, as under a supervisor, until all faults are over. While no node
  runs, one starts before the others, so that they find it.
* Of several overlapping values for one setting, the strongest applies, including the value from before. When the last
  fault is over, that earlier value is restored. If the scenario itself has changed a setting in the meantime, its value
  is kept.
* Cuts of links are collected, so that a partition takes two lines in the trace instead of one per link.
"""

from __future__ import annotations

import heapq
import inspect
import re
import signal
from collections.abc import Awaitable, Callable, Hashable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import combinations, count
from typing import Any, TypeAlias, TypeVar, cast

import attrs
import trio

from rpcnet._net.addresses import Address, format_address, parse_address
from rpcnet._net.security.identity import Security
from rpcnet._net.seeds.seeds import SeedSource
from rpcnet._simulator.membership.scenario import (
    Block,
    BusyLoop,
    HostGone,
    Leave,
    Partition,
    Pause,
    ProcessKilled,
    Restart,
    UpdateTags,
)
from rpcnet._simulator.net.latency import AnyLatency, Latency
from rpcnet._simulator.net.memory import MemoryNetwork
from rpcnet._simulator.traces.recorder import Recorder
from rpcnet._tasks.channels.proofs import PROOF_PATIENCE, await_proof
from rpcnet._util.checks import check_number, check_whole, checked
from rpcnet.config import NodeConfig
from rpcnet.errors import ConfigError, JoinError
from rpcnet.node import Node

from ._arguments import check_call, check_node
from ._network_faults import NetworkFaults
from ._nodes import Job, NodeToCome, SimulatedNode, differs
from ._processes import RETRY_INTERVAL, Processes
from ._programs import ProgramEnvironment
from ._schedules import (
    Bounce,
    ClockDrift,
    ClusterFault,
    Duplication,
    FaultSchedule,
    Hold,
    Lag,
    Loss,
    Reordering,
    SlowLink,
    end_of,
)
from ._virtual import simulated_security

__all__ = ["SimulatedCluster", "SimulatedNode"]

T = TypeVar("T")
_MAX_START = 10_000
_MAX_WAIT = 1e9
_HOST_NAME = re.compile(r"[A-Za-z][\w.-]{0,62}")
_JITTER = 0.2
_TAG = "updated"
_DIGITS = 9

End: TypeAlias = Callable[[], None]
"""Ends a fault."""
Step: TypeAlias = Callable[[], Awaitable[None]]


class SimulatedCluster(Processes, NetworkFaults):
    """Start nodes and inject faults; created by :func:`rpcnet.testing.run`.

    Args:
        nursery: the nursery in which the nodes run.
        network: the network that connects them.
        recorder: records the trace.
    """

    def __init__(self, nursery: trio.Nursery, network: MemoryNetwork, recorder: Recorder) -> None:
        super().__init__(nursery, network, recorder)
        self._security = simulated_security()
        self._active_faults = ActiveFaults(self)

    @property
    def security(self) -> Security:
        """The security settings of the cluster, for nodes that a scenario creates itself."""
        return self._security

    # --- nodes

    async def start(
        self,
        count: int = 1,
        *,
        services: Callable[[str], Iterable[object]] | None = None,
        tags: Callable[[str], Mapping[str, str]] | None = None,
        config: NodeConfig | None = None,
        security: Security | None = None,
        seeds: Sequence[str | SeedSource] | None = None,
        snapshot: Callable[[str], str] | None = None,
    ) -> list[SimulatedNode]:
        """Start nodes that join through those already running, and return their handles. A checkpoint.

        Args:
            count: the number of nodes.
            services: returns the services of a node, given its name.
            tags: returns the tags of a node, given its name.
            config: the settings of these nodes.
            security: overrides the cluster's security settings, for example to test a mismatch.
            seeds: overrides the seeds, which default to some of the running nodes.
            snapshot: returns the path of a node's snapshot file, given its name. The disk survives crashes.

        Raises:
            ConfigError: an argument is invalid.
            JoinError: a node reached no seed. Its host is down; the nodes started before it keep running.
            trio.BrokenResourceError: a node was ended before it had started.
        """
        self._check_goes_on()
        check_whole("start: count", count, 0, _MAX_START)
        for what, value in (("services", services), ("tags", tags), ("snapshot", snapshot)):
            check_call(value, f"start: {what}")

        def make(name: str, bind: str, again: Sequence[str | SeedSource] | None) -> Node:
            chosen = seeds if again is None else again
            return Node(
                name,
                bind=bind,
                seeds=self._seeds(name) if chosen is None else chosen,
                services=services(name) if services else (),
                tags=tags(name) if tags else {},
                config=config,
                security=security or self._security,
                snapshot=snapshot(name) if snapshot else None,
            )

        started = [await self._start(make) for _ in range(count)]
        await self._await_proofs()
        return started

    async def _start(self, make: Callable[[str, str, Sequence[str | SeedSource] | None], Node]) -> SimulatedNode:
        name = self._next_name()
        host = self._network.next_host()
        address = format_address(host)
        node = SimulatedNode(name, address, make(name, address, None), self._environment.host())
        node.make = partial(make, name)
        return await self._add(node)

    def _next_name(self) -> str:
        taken = {node.name.lower() for node in self._nodes}
        return next(name for number in count(len(taken)) if (name := f"n{number}") not in taken)

    async def _add(self, node: SimulatedNode) -> SimulatedNode:
        node.environment.clock = partial(self._local_time, node)
        self._nodes.append(node)
        self._recorder.know(node.name, parse_address(node.address))
        await self._bring_up(node)
        return node

    async def spawn(
        self, program: Callable[..., Awaitable[object]], *args: Any, name: str | None = None, asyncio: bool = False
    ) -> SimulatedNode:
        """Run a program on a new host, and return its handle once it has begun. A checkpoint.

        The program opens its own nodes, servers or clients, whose default security is that of the cluster. It has
        virtual time and seeded randomness. An undeclared exception in it or in its handlers fails the run.

        Args:
            program: an async function. :meth:`bounce` calls it again.
            *args: its arguments. They survive its crashes, like a database.
            name: the name of the host, also in the simulated DNS; by default n0, n1 and so on. A node that binds no
                particular port is at ``name:7946``.
            asyncio: whether it runs in asyncio, as with ``asyncio.run``, instead of Trio.

        Raises:
            ConfigError: the program is not a function, or the name is invalid or taken.
        """
        self._check_goes_on()
        given: Any = program
        if inspect.iscoroutine(given):
            given.close()
        if not callable(given):
            raise ConfigError(f"spawn: {program!r}: must be an async function; write spawn(main, *args)")
        name = self._next_name() if name is None else checked("spawn: name", name, str)
        if not _HOST_NAME.fullmatch(name):
            raise ConfigError(f"spawn: name = {name!r}: must be a host name that begins with a letter")
        if any(node.name.lower() == name.lower() for node in self._nodes):
            raise ConfigError(f"spawn: name = {name!r}: another host has this name")
        checked("spawn: asyncio", asyncio, bool)
        self._make_virtual()
        address = self._network.next_host()
        self._network.set_name(name, [address[0]])
        environment = ProgramEnvironment(self._environment, name, address, partial(self._on_bind, name))
        node = cast("Node", NodeToCome())
        main = partial(program, *args)
        return await self._add(
            SimulatedNode(name, format_address(address), node, environment, program=main, is_asyncio=asyncio)
        )

    def _on_bind(self, name: str, address: Address) -> None:
        self._recorder.know(name, address)
        self._notify()

    def _seeds(self, name: str) -> list[str]:
        """Return the seeds of a new node: running nodes, or else nodes that began to start before it."""
        others = [
            node
            for node in self._nodes
            if node.name != name and (node.program is None or node.environment.process.nodes)
        ]
        running = [node.address for node in others if node.is_running]
        return (running or [node.address for node in others if not node.ended.is_set()])[:3]

    async def crash(self, node: SimulatedNode) -> None:
        """Crash a node and its host, without a goodbye; unsent data is lost. A checkpoint.

        None of its code runs while the scenario does, not even a ``finally``. If the scenario itself waits for
        something through the node, that wait may never end: in a real process, the waiting code would have died too.
        See :meth:`run_on`. A node that is still starting also ends; a node that is down stays down.
        """
        check_node(node, self._network, "crash")
        self._note_fault(node.name, "crashes")
        await self._kill(node, self._network.crash)

    async def kill(self, node: SimulatedNode) -> None:
        """Kill a node's process, without a goodbye; its host stays up and reports the port as closed. A checkpoint."""
        check_node(node, self._network, "kill")
        self._note_fault(node.name, "is killed")
        await self._kill(node, self._network.kill)

    async def bounce(
        self, node: SimulatedNode, *, seeds: Sequence[str | SeedSource] | None = None, wipe: bool = False
    ) -> None:
        """Crash a node and restart it with the same name, address and snapshot file.

        A checkpoint. A node that is down restarts too. Its services are new objects, created by the functions passed to
        :meth:`start`. A program is called again with the same arguments; :meth:`converged` waits for its node.

        Args:
            node: the node to restart.
            seeds: overrides the seeds that it would use as a new node.
            wipe: whether to erase its disk first.

        Raises:
            JoinError: it reached no seed, and is down.
            trio.BrokenResourceError: it was ended, or bounced again, before it had started.
        """
        check_node(node, self._network, "bounce")
        if node.program is not None and seeds is not None:
            raise ConfigError(f"bounce: {node.name} runs a program, which chooses its own seeds")
        while not node.ended.is_set():
            await self.crash(node)
        made = node.node if node.make is None else node.make(node.address, seeds)
        self._note_fault(node.name, "starts again with an empty disk" if wipe else "starts again")
        if wipe:
            node.disk.files.clear()
        node.node = made
        node.task = None
        node.scope, node.ended = trio.CancelScope(), trio.Event()
        await self._bring_up(node)
        await self._await_proofs()

    async def stop(self, node: SimulatedNode) -> None:
        """Stop a node gracefully: its block exits and it says goodbye. A checkpoint.

        A program gets SIGTERM through ``trio.open_signal_receiver`` or ``loop.add_signal_handler``, or is cancelled if
        it uses neither. A paused node stops after it resumes; a node that is down stays down.
        """
        check_node(node, self._network, "stop")
        self._note_fault(node.name, "leaves")
        if receivers := node.environment.process.signal_receivers:
            with suppress(trio.WouldBlock):  # pending signals merge
                receivers[-1].send_nowait(signal.SIGTERM)
        elif (on_sigterm := node.environment.process.on_sigterm) is not None:
            on_sigterm()
        else:
            node.scope.cancel(reason="stopped by the scenario")
        await node.ended.wait()

    async def end(self) -> None:
        """End every node at once, without a goodbye, and close the cluster."""
        await self._end_processes()
        self._is_over = True

    async def run_on(self, node: SimulatedNode, function: Callable[..., Awaitable[T]], *args: Any) -> T:
        """Run an async function as a task of a node, and return its result. A checkpoint.

        The task pauses, lags, reads the clock and ends with the node. Code that the scenario runs itself, such as a
        call through the node, does not. If the node's clock drifts, always use this method.

        Args:
            node: a running node.
            function: the async function to run.
            *args: its arguments.

        Raises:
            trio.BrokenResourceError: the node ended before the function did.
        """
        check_node(node, self._network, "run_on")
        self._check_goes_on()
        if node.tasks is None:
            raise trio.BrokenResourceError(f"{node.name} does not run")
        job = Job(function, args)
        node.tasks.start_soon(job.run, node.environment, name=f"{node.name}: {function!r}")
        jobs = node.environment.process.jobs
        jobs[job.over] = None
        try:
            return await job.result(node.name)
        finally:
            del jobs[job.over]

    # --- schedules

    async def play(self, schedule: FaultSchedule) -> None:
        """Apply a schedule of faults; return when the last one is over. A checkpoint.

        Times count from now; numbers refer to :attr:`nodes`. Afterwards everything is as before, except for tags and
        nodes that are permanently gone. Faults may overlap, also across schedules: of several faults of one kind, the
        strongest applies. If this call is cancelled, active faults end, and nodes that are down stay down.

        Raises:
            ConfigError: it is not a schedule, or it refers to more nodes than there are.
            JoinError: a restarting node reached no seed, although all faults were over.
        """
        self._check_goes_on()
        self._recorder.schedules.extend(getattr(schedule, "faults", ()))
        self._n_schedules += 1
        try:
            await play(self, self._active_faults, schedule)
        finally:
            self._n_schedules -= 1

    # --- waiting

    async def converged(self, *, within: float = 30.0) -> None:
        """Wait until every running node sees exactly the running nodes as alive. A checkpoint.

        A program takes part with its first node, among the nodes with the same cluster name. One that has opened no
        port yet is waited for, but at most once. With ``StaticQuorum`` or ``LeaseQuorum``, nodes then get up to two
        seconds for the answers that make them writable.

        Raises:
            AssertionError: they do not agree within that many virtual seconds; the message shows each differing view.
        """
        self._check_goes_on()
        check_number("converged: within", within, 0.0, _MAX_WAIT)
        with trio.move_on_after(within) as waiting:
            seen_last: list[SimulatedNode] = []
            while self._silent() or self._joining() or not self._agree(seen_last):
                await self._changed.wait()
            await trio.lowlevel.checkpoint()
        if not waiting.cancelled_caught:
            await self._await_proofs()
            return
        silent = self._silent()
        for node in silent:
            node.environment.process.may_open_node = False
        views = "\n".join(self._disagreements())
        if views or not silent:
            raise AssertionError(f"not converged within {within} virtual seconds:\n{views}")

    async def _await_proofs(self) -> None:
        """Wait for the round trip in which nodes that have just found their quorum get its answers."""
        deadline = trio.current_time() + PROOF_PATIENCE
        for node in self._expected():
            if not node.is_paused and trio.current_time() < deadline:
                await await_proof(node.node._assembly.bus)  # noqa: SLF001 - not public

    def _silent(self) -> list[SimulatedNode]:
        return [node for node in self.running if node.program and node.environment.process.may_open_node]

    def _joining(self) -> list[SimulatedNode]:
        """Return the programs whose node is still to come: it is joining, or they had one before a restart."""
        return [
            node
            for node in self.running
            if node.program
            and (process := node.environment.process).member is None
            and (process.nodes or process.owes_node)
        ]

    def _agree(self, seen_last: list[SimulatedNode]) -> bool:
        """Return whether all agree. Nodes that differed last time are checked first: most often they still differ."""
        expected = self._expected()
        for node in (*[node for node in seen_last if node in expected], *expected):
            if differs(node, expected[node]):
                seen_last[:] = [node]
                return False
        return True

    def _expected(self) -> dict[SimulatedNode, dict[str, str]]:
        """Return the names that each member should see, by id."""
        members = [node for node in self.running if node.program is None or node.environment.process.member]
        has_programs = any(node.program for node in members)
        clusters: dict[str, dict[str, str]] = {}
        expected = {}
        for node in members:
            security = node.node._assembly._security if has_programs else None  # noqa: SLF001 - not public
            expected[node] = clusters.setdefault(security.cluster if security else "", {})
            expected[node][node.node.id] = node.name
            for other, has_joined in node.environment.process.nodes.items() if node.program else ():
                if has_joined and (security := other._assembly._security):  # noqa: SLF001 - as above
                    clusters.setdefault(security.cluster, {})[other.id] = other.name
        return expected

    def _disagreements(self) -> list[str]:
        joining = [f"{node.name} has not joined" for node in self._joining()]
        return [*joining, *filter(None, (differs(*pair) for pair in self._expected().items()))]


@attrs.define(eq=False)
class _Setting:
    """A setting that several faults can change, and its value without them."""

    read: Callable[[], Any]
    write: Callable[[Any], object]
    strength: Callable[[Any], Any]
    before: Any
    active: dict[int, Any] = attrs.field(factory=dict)
    """The value that each active fault wants."""

    def change(self, number: int, *values: Any) -> None:
        """Set the value that a fault wants, or remove it."""
        old = self._strongest()
        self.active.pop(number, None)
        self.active.update((number, value) for value in values)
        new = self._strongest()
        if new != old and self.read() == old:
            self.write(new)

    def _strongest(self) -> Any:
        return max([self.before, *self.active.values()], key=self.strength)


class ActiveFaults:
    """The active faults of one cluster that last for a while, from all schedules.

    Args:
        cluster: the cluster.
    """

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self._settings: dict[Hashable, _Setting] = {}
        self._numbers = count()
        self._cuts: dict[bool, dict[SimulatedNode, list[SimulatedNode]]] = {True: {}, False: {}}

    def begin(self, fault: Pause | BusyLoop | Lag | ClockDrift, node: SimulatedNode) -> End:
        """Begin a fault of a node."""
        cluster = self._cluster
        match fault:
            case Pause() | BusyLoop():
                process = node.task
                return self._begin(
                    ("pause", process),
                    lambda: node.is_paused and node.task is process,
                    lambda is_paused: (cluster.pause if is_paused else cluster.resume)(node),
                    value=True,
                )
            case Lag(lag=seconds):
                return self._begin(("lag", node), lambda: node.lag, partial(cluster.set_lag, node), value=seconds)
            case ClockDrift(rate=rate):
                return self._begin(
                    ("drift", node),
                    lambda: round(node.clock.rate - 1.0, _DIGITS),
                    lambda drift: cluster.set_clock_skew(node, node.environment.offset, drift),
                    value=round(rate, _DIGITS),
                    strength=abs,
                )

    def begin_on_link(
        self,
        fault: Block | Partition | Loss | SlowLink | Hold | Duplication | Reordering,
        source: SimulatedNode,
        destination: SimulatedNode,
    ) -> End:
        """Begin a fault of the link from one node to another; a cut takes effect with :meth:`cut`."""
        cluster = self._cluster
        ends = (source, destination)
        begin = partial(self._begin_on_link, source, destination)
        match fault:
            case Block() | Partition():
                return begin("is_blocked", lambda is_cut: self._cuts[is_cut].setdefault(source, []).append(destination))
            case Hold():
                verbs = {True: cluster.hold_oneway, False: cluster.release_oneway}
                return begin("is_held", lambda is_held: verbs[is_held](*ends))
            case Loss(probability=probability):
                return begin("loss", partial(cluster.set_loss, *ends), value=probability)
            case Duplication(probability=probability):
                return begin("duplication", partial(cluster.set_duplication, *ends), value=probability)
            case Reordering(probability=probability, by=by):
                return begin(
                    "reordering",
                    lambda value: cluster.set_reordering(*ends, value[0], by=value[1]),
                    "reordered_by",
                    value=(probability, by),
                )
            case SlowLink(latency=median):
                latency = Latency(median, _JITTER)
                return begin("latency", partial(cluster.set_latency, *ends), value=latency, strength=_median)

    def _begin_on_link(
        self,
        source: SimulatedNode,
        destination: SimulatedNode,
        field: str,
        write: Callable[[Any], object],
        *others: str,
        value: Any = True,
        strength: Callable[[Any], Any] = lambda value: value,
    ) -> End:
        """Change one or several fields of the :class:`LinkSettings` of a link."""
        network = source.environment.network

        def read() -> Any:
            settings = network.settings(source.host, destination.host)
            values = tuple(getattr(settings, name) for name in (field, *others))
            return values if others else values[0]

        return self._begin((field, source, destination), read, write, value=value, strength=strength)

    def _begin(
        self,
        key: Hashable,
        read: Callable[[], Any],
        write: Callable[[Any], object],
        *,
        value: Any,
        strength: Callable[[Any], Any] = float,
    ) -> End:
        """Change a setting, and return a function that restores it; that has no effect the second time."""
        setting = self._settings.get(key)
        if setting is None:
            setting = self._settings[key] = _Setting(read, write, strength, read())
        number = next(self._numbers)
        setting.change(number, value)

        def end() -> None:
            setting.change(number)
            if not setting.active and self._settings.get(key) is setting:
                del self._settings[key]

        return end

    def cut(self) -> None:
        """Apply the collected cuts and repairs of links, with one entry in the trace for all with the same ends."""
        for is_cut, verb in ((True, self._cluster.partition_oneway), (False, self._cluster.repair_oneway)):
            sources: dict[tuple[SimulatedNode, ...], list[SimulatedNode]] = {}
            for source, destinations in self._cuts[is_cut].items():
                sources.setdefault(tuple(destinations), []).append(source)
            for together, group in sources.items():
                verb(group, together)
            self._cuts[is_cut].clear()


def _median(latency: AnyLatency) -> float:
    return latency.median if isinstance(latency, Latency) else 0.0


async def play(cluster: SimulatedCluster, active: ActiveFaults, schedule: FaultSchedule) -> None:
    """Apply a schedule; see :meth:`SimulatedCluster.play`."""
    if not isinstance(schedule, FaultSchedule):
        raise ConfigError(f"play: {schedule!r}: must be a FaultSchedule")
    if len(cluster.nodes) < schedule.nodes:
        raise ConfigError(f"the schedule is for {schedule.nodes} nodes, the cluster has {len(cluster.nodes)}")
    async with trio.open_nursery() as nursery:
        player = _Player(cluster, active, schedule, nursery)
        await player.run()
    if player.failure is not None:
        raise player.failure


class _Player:
    def __init__(
        self, cluster: SimulatedCluster, active: ActiveFaults, schedule: FaultSchedule, nursery: trio.Nursery
    ) -> None:
        self.failure: JoinError | None = None
        self._cluster = cluster
        self._active = active
        self._schedule = schedule
        self._nursery = nursery
        self._nodes = cluster.nodes
        self._begun = trio.current_time()
        self._steps: list[tuple[float, bool, int, int, Step]] = []
        self._n_steps = 0
        self._lasting: dict[int, list[End]] = {}
        self._gone: dict[SimulatedNode, None] = {}
        self._lives: dict[SimulatedNode, int] = {}
        self._founding = trio.Lock()

    # --- time

    async def run(self) -> None:
        """Run each step at its time, until the last fault is over."""
        for place, fault in enumerate(self._schedule.faults):
            self._plan(fault.at, place, partial(self._begin, place, fault))
        try:
            while self._steps:
                at, _, _, _, step = heapq.heappop(self._steps)
                await trio.sleep_until(self._begun + at)
                await step()
                self._active.cut()
            await trio.sleep_until(self._begun + self._schedule.end)
        finally:
            for place in list(self._lasting):
                self._end_now(place)
            self._active.cut()

    def _plan(self, at: float, place: int, step: Step, *, is_end: bool = False) -> None:
        self._n_steps += 1
        heapq.heappush(self._steps, (at, not is_end, place, self._n_steps, step))

    def _last(self, place: int, until: float, ends: list[End]) -> None:
        """Keep faults active until a given time."""
        self._lasting.setdefault(place, []).extend(ends)
        self._plan(until, place, partial(self._end, place), is_end=True)

    async def _end(self, place: int) -> None:
        self._end_now(place)

    def _end_now(self, place: int) -> None:
        for end in self._lasting.pop(place, ()):
            end()

    # --- faults

    async def _begin(self, place: int, fault: ClusterFault) -> None:
        nodes = self._nodes
        match fault:
            case HostGone() | ProcessKilled() | Leave() | Bounce() | UpdateTags():
                await self._change_node(nodes[fault.node], fault)
            case Restart():
                self._restart(place, fault)
            case BusyLoop():
                await self._block_loop(place, fault, fault.at)
            case Pause() | Lag() | ClockDrift():
                if not self._is_down(nodes[fault.node], fault):
                    self._last(place, end_of(fault), [self._active.begin(fault, nodes[fault.node])])
            case Partition():
                parts = [[nodes[number] for number in side] for side in fault.sides]
                links = [(a, b) for one, other in combinations(parts, 2) for a in one for b in other]
                cuts = [self._active.begin_on_link(fault, *way) for a, b in links for way in ((a, b), (b, a))]
                self._last(place, end_of(fault), cuts)
            case _:
                end = self._active.begin_on_link(fault, nodes[fault.source], nodes[fault.destination])
                self._last(place, end_of(fault), [end])

    async def _block_loop(self, place: int, fault: BusyLoop, at: float) -> None:
        """Block an event loop for a while, and again after a rest."""
        node = self._nodes[fault.node]
        if at < end_of(fault) and not self._is_down(node, fault):
            until = min(at + fault.hold, end_of(fault))
            self._last(place, until, [self._active.begin(fault, node)])
            again = until + fault.rest
            self._plan(again, place, partial(self._block_loop, place, fault, again))

    def _restart(self, place: int, fault: Restart) -> None:
        """Restart all nodes at even intervals, so that the last one starts when the window closes."""
        n = self._schedule.nodes
        interval = max(0.0, fault.within - fault.down) / max(1, n - 1)
        for number in range(n):
            at = fault.at + number * interval
            self._plan(at, place, partial(self._restart_one, self._nodes[number], fault, at))

    async def _restart_one(self, node: SimulatedNode, fault: Restart, at: float) -> None:
        if not self._is_down(node, fault):
            await self._end_node(node, self._cluster.kill)
            self._nursery.start_soon(self._start_again, node, at + fault.down)

    async def _change_node(
        self, node: SimulatedNode, fault: HostGone | ProcessKilled | Leave | Bounce | UpdateTags
    ) -> None:
        if isinstance(fault, HostGone):
            self._gone[node] = None
        if self._is_down(node, fault):
            return
        match fault:
            case HostGone():
                await self._end_node(node, self._cluster.crash)
            case ProcessKilled():
                await self._end_node(node, self._cluster.kill)
            case Leave():
                self._nursery.start_soon(self._end_node, node, self._cluster.stop)
            case Bounce(wipe=wipe):
                await self._end_node(node, self._cluster.crash)
                self._nursery.start_soon(partial(self._start_again, wipe=wipe), node, end_of(fault))
            case UpdateTags():
                self._nursery.start_soon(self._update_tags, node, fault)

    def _is_down(self, node: SimulatedNode, fault: ClusterFault) -> bool:
        """Return whether a node is down; if so, record in the trace that the fault has no effect."""
        if node.ended.is_set():
            self._note(node, f"is down, so this has no effect: {fault}")
        return node.ended.is_set()

    async def _end_node(self, node: SimulatedNode, verb: Callable[[SimulatedNode], Awaitable[None]]) -> None:
        self._lives[node] = self._lives.get(node, 0) + 1
        await verb(node)

    async def _update_tags(self, node: SimulatedNode, fault: UpdateTags) -> None:
        if node.program is not None and node.environment.process.member is None:
            self._note(node, f"has no node, so this has no effect: {fault}")
            return
        try:
            await self._cluster.run_on(node, node.node.update_tags, {_TAG: f"{fault.at:g}"})
        except (trio.BrokenResourceError, RuntimeError):  # the latter if its node has left
            self._note(node, f"is down, so this has no effect: {fault}")

    # --- restarting

    async def _start_again(self, node: SimulatedNode, at: float, *, wipe: bool = False) -> None:
        life = self._lives[node]
        await trio.sleep_until(self._begun + at)
        while node not in self._gone:
            begun = trio.current_time()
            try:
                await self._start(node, wipe=wipe)
            except JoinError as error:
                if begun >= self._begun + self._schedule.end:
                    self.failure = error
                    return
                self._note(node, "reaches no seed and ends")
                await trio.sleep(RETRY_INTERVAL)
            except trio.BrokenResourceError:
                if self._lives[node] == life:
                    raise
                return  # another fault ended the node before it had started
            else:
                return

    async def _start(self, node: SimulatedNode, *, wipe: bool) -> None:
        async with self._founding:
            if not self._cluster.running:
                await self._cluster.bounce(node, wipe=wipe)
                return
        await self._cluster.bounce(node, wipe=wipe)

    def _note(self, node: SimulatedNode, what: str) -> None:
        self._cluster._note(node.name, what)  # noqa: SLF001 - part of the cluster, in a file of its own
