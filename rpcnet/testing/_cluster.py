"""A simulated cluster: nodes on hosts of their own, and the faults injected into them.

The rules of this file:

* Every operation is recorded in the trace, with the time of the run.
* A host outlives its node: name, address, disk, clock and lag are kept when the node restarts.
* A host has its address before its node starts, so that faults can hit the node while it joins. If a node fails to
  start, its host is treated like one whose node has ended.
* A node that starts while none runs joins through those that began to start before it: of several nodes that start at
  once, the first founds the cluster.
* Operations on hosts are in ``_host_faults.py``, those on the network in ``_network_faults.py``.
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
from collections.abc import Awaitable, Callable, Hashable, Iterable, Mapping, Sequence
from functools import partial
from itertools import combinations, count
from typing import Any, TypeAlias, TypeVar

import attrs
import trio

from rpcnet._net.addresses import format_address
from rpcnet._net.environment import set_environment_here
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
from rpcnet._util.checks import check_number, check_whole
from rpcnet.config import NodeConfig
from rpcnet.errors import ConfigError, JoinError
from rpcnet.events import ClusterEvent, EventsDropped, LinkDegraded, NodeEvent
from rpcnet.node import Node

from ._arguments import check_call, check_node
from ._host_faults import HostFaults
from ._killing import ShieldOpener
from ._network_faults import NetworkFaults
from ._nodes import Job, SimulatedNode, Start, differs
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

__all__ = ["SimulatedCluster", "SimulatedNode"]

T = TypeVar("T")
_MAX_START = 10_000
_MAX_WAIT = 1e9
_SECRET = bytes.fromhex("6f1c1b7d2a93de4580c46b0e97f32a5d1e88c07b45f9a6d3")
_RETRY_INTERVAL = 1.0
_JITTER = 0.2
_TAG = "updated"
_DIGITS = 9

End: TypeAlias = Callable[[], None]
"""Ends a fault."""
Step: TypeAlias = Callable[[], Awaitable[None]]


def _describe(event: ClusterEvent) -> str:
    match event:
        case NodeEvent(node=node):
            return f"{type(event).__name__} {node.name} boot={node.boot_id} inc={node.incarnation} {node.state.value}"
        case LinkDegraded(node=node):
            return f"LinkDegraded {node.name}"
        case EventsDropped(count=count):
            return f"EventsDropped {count}"
        case _:
            return type(event).__name__


class SimulatedCluster(HostFaults, NetworkFaults):
    """Start nodes and inject faults; created by :func:`rpcnet.testing.run`.

    Args:
        nursery: the nursery in which the nodes run.
        network: the network that connects them.
        recorder: records the trace.
    """

    def __init__(self, nursery: trio.Nursery, network: MemoryNetwork, recorder: Recorder) -> None:
        super().__init__(nursery, network, recorder)
        self._security = Security.shared_secret(_SECRET, cluster="simulation")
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

        return [await self._start(make) for _ in range(count)]

    async def _start(self, make: Callable[[str, str, Sequence[str | SeedSource] | None], Node]) -> SimulatedNode:
        name, host = f"n{len(self._nodes)}", self._network.next_host()
        address = format_address(host)
        node = SimulatedNode(name, address, make(name, address, None), self._environment.host())
        node.environment.clock = partial(self._local_time, node)
        node.make = partial(make, name)
        self._nodes.append(node)
        self._recorder.know(name, host)
        await self._bring_up(node)
        return node

    async def _bring_up(self, node: SimulatedNode) -> None:
        start = Start()
        self._nursery.start_soon(self._live, node, start)
        try:
            await start.over.wait()
        except trio.Cancelled:
            with trio.CancelScope(shield=True):
                await self._kill(node)
            raise
        if start.error is not None:
            raise start.error
        if not start.has_succeeded:
            raise trio.BrokenResourceError(f"{node.name} ended before it had started")

    def _seeds(self, name: str) -> list[str]:
        """Return the seeds of a new node: running nodes, or else nodes that began to start before it."""
        others = [node for node in self._nodes if node.name != name]
        running = [node.address for node in others if node.is_running]
        return (running or [node.address for node in others if not node.ended.is_set()])[:3]

    async def crash(self, node: SimulatedNode) -> None:
        """Crash a node and its host, without a goodbye; unsent data is lost. A checkpoint.

        Every task on the node ends, even if it is shielded from cancellation. If the scenario itself waits for
        something through the node, that wait may never end: in a real process, the waiting code would have died too.
        See :meth:`run_on`. A node that is still starting also ends; a node that is down stays down.
        """
        check_node(node, self._network, "crash")
        self._note_fault(node.name, "crashes")
        self._network.crash(node.host)
        await self._kill(node)

    async def kill(self, node: SimulatedNode) -> None:
        """Kill a node's process, without a goodbye; its host stays up and reports the port as closed. A checkpoint."""
        check_node(node, self._network, "kill")
        self._note_fault(node.name, "is killed")
        self._network.kill(node.host)
        await self._kill(node)

    async def bounce(
        self, node: SimulatedNode, *, seeds: Sequence[str | SeedSource] | None = None, wipe: bool = False
    ) -> None:
        """Crash a node and restart it with the same name, address and snapshot file.

        A checkpoint. A node that is down restarts too. Its services are new objects, created by the functions passed to
        :meth:`start`.

        Args:
            node: the node to restart.
            seeds: overrides the seeds that it would use as a new node.
            wipe: whether to erase its disk first.

        Raises:
            JoinError: it reached no seed, and is down.
            trio.BrokenResourceError: it was ended, or bounced again, before it had started.
        """
        check_node(node, self._network, "bounce")
        while not node.ended.is_set():
            await self.crash(node)
        if node.make is None:
            raise RuntimeError(f"{node.name} was never started")
        made = node.make(node.address, seeds)
        self._note_fault(node.name, "starts again with an empty disk" if wipe else "starts again")
        if wipe:
            node.disk.files.clear()
        node.node, node.task = made, None
        node.scope, node.ended = trio.CancelScope(), trio.Event()
        await self._bring_up(node)

    async def stop(self, node: SimulatedNode) -> None:
        """Stop a node gracefully: its block exits and it says goodbye. A checkpoint.

        A paused node does so after it resumes; a node that is down stays down.
        """
        check_node(node, self._network, "stop")
        self._note_fault(node.name, "leaves")
        node.scope.cancel(reason="stopped by the scenario")
        await node.ended.wait()

    async def end(self) -> None:
        """End every node at once, without a goodbye, and close the cluster."""
        for node in self._nodes:
            self._network.crash(node.host)
            await self._kill(node)
        self._is_over = True

    async def _kill(self, node: SimulatedNode) -> None:
        if node.ended.is_set():
            await trio.lowlevel.checkpoint()
            return
        node.node._kill()  # noqa: SLF001 - there is no public way to kill a node
        node.scope.cancel(reason="crashed by the scenario")
        if node.task is not None and node.killing is None:
            node.killing = ShieldOpener(node.task, node.tasks)
            node.killing.begin()
        self._end_lag(node)
        node.is_paused = False
        self._thaw(node, None)
        await node.ended.wait()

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
        return await job.result(node.name)

    async def _live(self, handle: SimulatedNode, start: Start) -> None:
        handle.task = root = trio.lowlevel.current_task()
        self._clocks.put(root, handle.clock)
        set_environment_here(handle.environment)
        try:
            with start.telling(), handle.scope:
                async with handle.node:
                    await self._be(handle, start)
        finally:
            handle.is_running = False
            if handle.killing is not None:
                handle.killing.end()
                handle.killing = None
            self._end_lag(handle)
            self._clocks.remove(root)
            handle.ended.set()
            self._notify()

    async def _be(self, handle: SimulatedNode, start: Start) -> None:
        """Run inside the block of a node: start it, then record its events."""
        try:
            async with trio.open_nursery() as handle.tasks:
                handle.is_running = True
                self._begin_lag(handle)
                async with handle.node.events() as events:
                    start.succeed()
                    async for event in events:
                        self._note(handle.name, _describe(event), "event", event.cause)
        finally:
            handle.tasks = None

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
        await play(self, self._active_faults, schedule)

    # --- waiting

    async def converged(self, *, within: float = 30.0) -> None:
        """Wait until every running node sees exactly the running nodes as alive. A checkpoint.

        Raises:
            AssertionError: they do not agree within that many virtual seconds; the message shows each differing view.
        """
        self._check_goes_on()
        check_number("converged: within", within, 0.0, _MAX_WAIT)
        with trio.move_on_after(within):
            seen_last: list[SimulatedNode] = []
            while not self._agree(seen_last):
                await self._changed.wait()
            await trio.lowlevel.checkpoint()
            return
        views = "\n".join(self._disagreements())
        raise AssertionError(f"not converged within {within} virtual seconds:\n{views}")

    def _agree(self, seen_last: list[SimulatedNode]) -> bool:
        """Return whether all agree. Nodes that differed last time are checked first: most often they still differ."""
        expected = self._expected()
        for node in (*[node for node in seen_last if node.is_running], *self.running):
            if differs(node, expected):
                seen_last[:] = [node]
                return False
        return True

    def _expected(self) -> dict[str, str]:
        return {node.node.id: node.name for node in self.running}

    def _disagreements(self) -> list[str]:
        expected = self._expected()
        return list(filter(None, (differs(node, expected) for node in self.running)))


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
        cluster, ends = self._cluster, (source, destination)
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
            case Partition(groups=groups):
                stops = [sum(groups[: number + 1]) for number in range(len(groups))]
                parts = [nodes[stop - size : stop] for stop, size in zip(stops, groups, strict=True)]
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
        try:
            await self._cluster.run_on(node, node.node.update_tags, {_TAG: f"{fault.at:g}"})
        except trio.BrokenResourceError:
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
                await trio.sleep(_RETRY_INTERVAL)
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
