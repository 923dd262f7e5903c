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
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, TypeVar

import trio

from rpcnet._net.addresses import format_address
from rpcnet._net.environment import set_environment_here
from rpcnet._net.security.identity import Security
from rpcnet._net.seeds.seeds import SeedSource
from rpcnet._simulator.net.memory import MemoryNetwork
from rpcnet._simulator.traces.recorder import Recorder
from rpcnet.config import NodeConfig
from rpcnet.events import ClusterEvent, EventsDropped, LinkDegraded, NodeEvent
from rpcnet.node import Node

from ._arguments import check_call, check_node, check_number, check_whole
from ._host_faults import HostFaults
from ._killing import ShieldOpener
from ._network_faults import NetworkFaults
from ._nodes import Job, SimulatedNode, Start, differs
from ._schedule_player import ActiveFaults, play
from ._schedules import FaultSchedule

__all__ = ["SimulatedCluster", "SimulatedNode"]

T = TypeVar("T")
_MAX_START = 10_000
_MAX_WAIT = 1e9
_SECRET = bytes.fromhex("6f1c1b7d2a93de4580c46b0e97f32a5d1e88c07b45f9a6d3")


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
        check_whole(count, 0, _MAX_START, "start: count")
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
        check_number(within, 0.0, _MAX_WAIT, "converged: within")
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
