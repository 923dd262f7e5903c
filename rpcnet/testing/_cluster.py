"""``SimulatedCluster``, the object through which a test starts nodes and injects faults.

The test's own async function is called the *scenario*. Every simulated *host* has its own address, and runs one
*process* at a time. A process is either a node from ``start``, or a *program* from ``spawn``: an async function of the
user that opens its own nodes, servers or clients. A ``SimulatedNode`` is the handle of a host in both cases.

The class inherits most of its methods. ``_host_faults.py`` has the faults of hosts, ``_network_faults.py`` has the
faults of the network, and ``_processes.py`` explains how a process lives and dies. This file uses these inherited ones:

* ``_bring_up`` starts a process, and waits until its node has joined or its program has begun. ``_kill`` ends it.
* ``_check_goes_on`` raises RuntimeError after the run. ``_note`` adds an entry to the trace. ``_note_fault`` does both.
* ``_notify`` wakes the tasks that wait for the event ``_changed``.

A host is *starting* during ``_bring_up``, then *running* (``is_running``), and *down* once its event ``ended`` is set.
``bounce`` takes a host from down back to starting.

The rules for nodes:

* Every operation is recorded in the trace, with the time of the run.
* A host outlives its node: name, address, disk, clock and lag are kept when the node restarts.
* A host has its address before its node starts, so that faults can hit the node while it joins. If a node fails to
  start, its host is treated like a host whose node has ended.
* A node joins the cluster through other nodes, its *seeds*. A new node uses running nodes as its seeds. If no node is
  running yet, it uses the nodes that began to start before it. So if several nodes start concurrently, the first one
  founds the cluster.
* After the run, operations raise RuntimeError. The recorded state can still be read.

A *member* is a running host that has a node in the cluster. For a handle ``node``, ``node.node`` is its ``Node``, and
``node.environment.process`` is its current ``Process`` (``_nodes.py``).

The second half of the file applies a ``FaultSchedule``: a list of faults, each with its time. ``_Player`` begins and
ends each fault, and ``ActiveFaults`` combines the faults that overlap. Each of the two classes states its rules.
"""

from __future__ import annotations

import heapq
import inspect
import re
import signal
from collections.abc import Awaitable, Callable, Hashable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import combinations, count, product
from typing import Any, TypeAlias, cast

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
from rpcnet._simulator.net.memory_store import STORE_STATES, is_failure_of_store
from rpcnet._simulator.traces.fields import HostChange
from rpcnet._simulator.traces.recorder import Recorder
from rpcnet._tasks.channels.proofs import PROOF_PATIENCE, await_proof
from rpcnet._util.checks import check_number, check_whole, checked
from rpcnet.config import NodeConfig
from rpcnet.errors import ConfigError, JoinError
from rpcnet.node import Node

from ._arguments import check_call, check_node
from ._network_faults import NetworkFaults
from ._nodes import Job, NodeToCome, SimulatedNode, differs, unknown_services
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
    LostCommitAnswers,
    Reordering,
    SlowLink,
    StoreOutage,
    end_of,
)
from ._virtual import simulated_security

__all__ = ["SimulatedCluster", "SimulatedNode"]

_MAX_START = 10_000
"""How many nodes one call of ``start`` may start."""
_MAX_WAIT = 1e9
"""The longest timeout of ``converged``, in seconds."""
_HOST_NAME = re.compile(r"[A-Za-z][\w.-]{0,62}")
_MAX_SEEDS = 3
_JITTER = 0.2
"""The latency of a ``SlowLink`` varies by this fraction."""
_TAG = "updated"
"""The tag that the fault ``UpdateTags`` sets."""
_DIGITS = 9
"""A drift is rounded to this many digits, so that the value read back from a clock equals the value that was set."""

End: TypeAlias = Callable[[], None]
"""A function that ends a fault."""
Step: TypeAlias = Callable[[], Awaitable[None]]
"""Something that a schedule does at one moment."""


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
        """Start nodes that join through the running nodes, and return their handles. A checkpoint.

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

        def make(name: str, bind: str, restart_seeds: Sequence[str | SeedSource] | None) -> Node:
            """Create the ``Node`` for the first start or for a restart; ``bounce`` may pass other seeds."""
            explicit_seeds = seeds if restart_seeds is None else restart_seeds
            return Node(
                name,
                bind=bind,
                seeds=self._seeds(name) if explicit_seeds is None else explicit_seeds,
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
        """Start one node on a new host, and wait until it has joined."""
        name = self._next_name()
        host = self._network.next_host()
        address = format_address(host)
        node = SimulatedNode(name, address, make(name, address, None), self._environment.host())
        node.make = partial(make, name)  # `bounce` uses this to create the `Node` for a restart.
        return await self._add(node)

    def _next_name(self) -> str:
        """Return the next free name of the form n0, n1 and so on."""
        taken = {node.name.lower() for node in self._nodes}
        return next(name for number in count(len(taken)) if (name := f"n{number}") not in taken)

    async def _add(self, node: SimulatedNode) -> SimulatedNode:
        """Add a new host to the cluster, and start its first process."""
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

        While a schedule plays, a program that raises ``JoinError`` or cannot reach its store is restarted after a
        second. The handle's ``node`` is the first node that the program opens, which may not have joined yet. For an
        asyncio program too, it is the Trio ``Node``. Of a ``ThreadPoolExecutor``, only ``max_workers`` has an effect.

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
        argument: Any = program
        if inspect.iscoroutine(argument):
            argument.close()  # Avoid the warning that the coroutine was never awaited.
        if not callable(argument):
            raise ConfigError(f"spawn: {program!r}: must be an async function; write spawn(main, *args)")
        name = self._next_name() if name is None else checked("spawn: name", name, str)
        if not _HOST_NAME.fullmatch(name):
            raise ConfigError(f"spawn: name = {name!r}: must be a host name that begins with a letter")
        if any(node.name.lower() == name.lower() for node in self._nodes):
            raise ConfigError(f"spawn: name = {name!r}: another host has this name")
        checked("spawn: asyncio", asyncio, bool)

        self._make_virtual()  # Programs get the time and the randomness of the standard library from the simulation.
        address = self._network.next_host()
        self._network.set_name(name, [address[0]])
        environment = ProgramEnvironment(self._environment, name, address, partial(self._on_bind, name))
        node = cast("Node", NodeToCome())  # This placeholder stays until the program opens a node.
        main = partial(program, *args)
        return await self._add(
            SimulatedNode(name, format_address(address), node, environment, program=main, is_asyncio=asyncio)
        )

    def _on_bind(self, name: str, address: Address) -> None:
        """Note that a program has opened a port, so that the trace shows the host's name for that address."""
        self._recorder.know(name, address)
        self._notify()

    def _seeds(self, name: str) -> list[str]:
        """Return the seeds of a new node: running nodes, or else nodes that began to start before it."""
        # A program can only be a seed if it has opened a node.
        others = [
            node
            for node in self._nodes
            if node.name != name and (node.program is None or node.environment.process.nodes)
        ]
        seeds = [node.address for node in others if node.is_running]
        if not seeds:  # The hosts that are neither running nor down are starting.
            seeds = [node.address for node in others if not node.ended.is_set()]
        return seeds[:_MAX_SEEDS]

    async def crash(self, node: SimulatedNode) -> None:
        """Crash a node and its host, without a goodbye; unsent data is lost. A checkpoint.

        No code of the node runs while the scenario continues, not even a ``finally``. If the scenario itself waits for
        something through the node, that wait may never end: in a real process, the waiting code would have died too.
        See :meth:`run_on`. A node that is still starting also ends; a node that is down stays down.
        """
        check_node(node, self._network, "crash")
        self._note_fault(node.name, "crashes", HostChange("crash"))
        self._lose_data(node, "unsynced")
        await self._kill(node, self._network.crash)

    async def kill(self, node: SimulatedNode) -> None:
        """Kill a node's process, without a goodbye; its host stays up and reports the port as closed. A checkpoint."""
        check_node(node, self._network, "kill")
        self._note_fault(node.name, "is killed", HostChange("crash"))
        await self._kill(node, self._network.kill)

    async def bounce(
        self, node: SimulatedNode, *, seeds: Sequence[str | SeedSource] | None = None, wipe: bool = False
    ) -> None:
        """Crash a node and restart it with the same name, address and snapshot file.

        A checkpoint. A node that is down restarts too. Its services are new objects, created by the functions passed to
        :meth:`start`. A program is called again with the same arguments; :meth:`converged` waits for its node.

        Args:
            node: the node to restart.
            seeds: overrides the seeds that the node would use as a new node.
            wipe: whether to erase the node's disk first.

        Raises:
            JoinError: the node reached no seed, and is down.
            trio.BrokenResourceError: the node was ended, or bounced again, before it had started.
        """
        check_node(node, self._network, "bounce")
        if node.program is not None and seeds is not None:
            raise ConfigError(f"bounce: {node.name} runs a program, which chooses its own seeds")
        while not node.ended.is_set():  # Another task may restart the node while this one waits for the crash.
            await self.crash(node)
        # A program has no `make`. It opens its next node itself.
        next_node = node.node if node.make is None else node.make(node.address, seeds)
        self._note_fault(node.name, "starts again with an empty disk" if wipe else "starts again", HostChange("start"))
        if wipe:
            node.disk.files.clear()
            self._lose_data(node, "everything")
        # Reset the handle for the new process: its root task, the cancel scope around that task, and its end.
        node.node = next_node
        node.task = None
        node.scope = trio.CancelScope()
        node.ended = trio.Event()
        await self._bring_up(node)
        await self._await_proofs()

    async def stop(self, node: SimulatedNode) -> None:
        """Stop a node gracefully: its block exits and it says goodbye. A checkpoint.

        A program gets SIGTERM through ``trio.open_signal_receiver`` or ``loop.add_signal_handler``, or is cancelled if
        it uses neither of them. A paused node stops after it resumes; a node that is down stays down.
        """
        check_node(node, self._network, "stop")
        self._note_fault(node.name, "leaves", HostChange("leave"))
        # Deliver SIGTERM to the newest signal receiver of Trio, or else to asyncio's handler, or else cancel the task.
        if receivers := node.environment.process.signal_receivers:
            with suppress(trio.WouldBlock):  # A signal is already pending, and equal signals merge.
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

    async def run_on[T](self, node: SimulatedNode, function: Callable[..., Awaitable[T]], *args: Any) -> T:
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
        if node.tasks is None:  # This nursery only exists while the node is running.
            raise trio.BrokenResourceError(f"{node.name} does not run")
        job = Job(function, args)
        node.tasks.start_soon(job.run, node.environment, name=f"{node.name}: {function!r}")
        # A killed process no longer runs, so the job could not set its event `over`. The cluster sets every event in
        # `jobs` when the process ends, so that the wait below ends too.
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
            ConfigError: it is not a schedule, or it refers to more nodes than there are, or a restarting node cannot
                use its store, although all faults were over.
            JoinError: a restarting node reached no seed, although all faults were over.
        """
        self._check_goes_on()
        argument: object = schedule
        if isinstance(argument, FaultSchedule):  # The report of a failure shows it. Anything else is refused below.
            self._recorder.schedules.append((self._clocks.true_time(), schedule))
        self._n_schedules += 1  # While a schedule plays, a program that fails to join is started again.
        try:
            await play(self, self._active_faults, schedule)
        finally:
            self._n_schedules -= 1

    # --- waiting
    #
    # A node from `start` is a member while it runs. A running program has these stages, which its `Process` records:
    #
    #   stage                               sign                                what `converged` does
    #   it has opened no port yet           `may_open_node`                     waits; at the timeout, gives up on it
    #   it had a node before its restart    `owes_node`, and `member` is None   waits for the new node to join
    #   its first node is joining           `nodes`, and `member` is None       waits for that node to join
    #   its first node has joined           `member` is that node               checks the view of that node
    #   it is only a server or a client     none of these                       ignores it
    #
    # `_programs_without_port` finds the first row, and `_joining` the next two. A restarted program begins in both of
    # the first two rows if it had a node.

    async def converged(self, *, within: float = 30.0) -> None:
        """Wait until every running node sees exactly the running nodes as alive. A checkpoint.

        A program takes part with its first node, among the nodes with the same cluster name. A program that has opened
        no port yet might still open a node, so this waits for that program. If it opens no port in time, it counts as
        no member, and later calls do not wait for it again.

        With ``StaticQuorum`` or ``LeaseQuorum``, nodes then get up to two seconds for the answers that make them
        writable.

        Raises:
            AssertionError: the nodes do not agree within that many virtual seconds; the message shows each differing
                view.
        """
        self._check_goes_on()
        check_number("converged: within", within, 0.0, _MAX_WAIT)
        with trio.move_on_after(within) as waiting:
            last_dissenter: list[SimulatedNode] = []
            while self._programs_without_port() or self._joining() or not self._agree(last_dissenter):
                await self._changed.wait()
            await trio.lowlevel.checkpoint()
        if not waiting.cancelled_caught:
            await self._await_proofs()
            return

        # The time is up. A program that still has no port is probably not a member, so stop expecting a node from it.
        non_members = self._programs_without_port()
        for node in non_members:
            node.environment.process.may_open_node = False
        disagreements = "\n".join(self._disagreements())
        if non_members and not disagreements:
            return  # The wait was only for these programs, so the cluster counts as converged.
        # The wait was for the nodes. They have missed the deadline, even if their views agree by now.
        raise AssertionError(f"not converged within {within} virtual seconds:\n{disagreements}")

    async def _await_proofs(self) -> None:
        """Wait until the nodes that have just found their quorum become writable.

        With some quorum strategies, a node is only writable after the members of its quorum have confirmed that it
        reaches them. These answers are called *proofs*.
        """
        # The wait for one node ends by itself after `PROOF_PATIENCE`. No further wait begins after the deadline, so
        # this takes at most twice that time, however many nodes there are.
        deadline = trio.current_time() + PROOF_PATIENCE
        for node in self._expected():
            if not node.is_paused and trio.current_time() < deadline:
                await await_proof(node.node._assembly.bus)  # noqa: SLF001 - not public

    def _programs_without_port(self) -> list[SimulatedNode]:
        """Return the running programs that have opened no port yet, and so may still turn out to be members."""
        return [node for node in self.running if node.program and node.environment.process.may_open_node]

    def _joining(self) -> list[SimulatedNode]:
        """Return the programs whose node is still to come: it is joining, or the program had one before a restart."""
        joining = []
        for node in self.running:
            process = node.environment.process
            if node.program and process.member is None and (process.nodes or process.owes_node):
                joining.append(node)
        return joining

    def _agree(self, last_dissenter: list[SimulatedNode]) -> bool:
        """Return whether every member sees exactly the nodes that it should see.

        Args:
            last_dissenter: holds the node whose view differed in the previous call, and is updated in place. That node
                is checked first, because most often its view still differs.
        """
        expected = self._expected()
        checked_first = [node for node in last_dissenter if node in expected]
        for node in (*checked_first, *expected):
            if differs(node, expected[node]):
                last_dissenter[:] = [node]
                return False
        members = [node.node for node in expected]
        return not any(unknown_services(member, members) for member in members)

    def _expected(self) -> dict[SimulatedNode, dict[str, str]]:
        """Return for each member the nodes that it should see as alive, as a mapping from id to name."""
        members = [node for node in self.running if node.program is None or node.environment.process.member]
        # Programs may form several clusters, which differ in the cluster name of their security settings. Without
        # programs, all nodes count as one cluster, whatever their security settings.
        has_programs = any(node.program for node in members)
        clusters: dict[str, dict[str, str]] = {}
        expected = {}
        for node in members:
            security = node.node._assembly._security if has_programs else None  # noqa: SLF001 - not public
            own_cluster = clusters.setdefault(security.cluster if security else "", {})
            expected[node] = own_cluster  # This is not a copy, so it also gets the nodes that the loop adds later.
            own_cluster[node.node.id] = node.name
            if not node.program:
                continue
            # A program may have opened further nodes. Their views are not checked, but the others must see them.
            for opened, has_joined in node.environment.process.nodes.items():
                security = opened._assembly._security  # noqa: SLF001 - as above
                if has_joined and security:
                    clusters.setdefault(security.cluster, {})[opened.id] = opened.name
        return expected

    def _disagreements(self) -> list[str]:
        """Return a line for each node that keeps the cluster from converging."""
        lines = [f"{node.name} has not joined" for node in self._joining()]
        members = self._expected()
        for node, expected in members.items():
            if difference := differs(node, expected):
                lines.append(difference)
            elif names := unknown_services(node.node, [member.node for member in members]):
                lines.append(f"{node.name} does not know the services of {names}")
        return lines


@attrs.define(eq=False)
class _Setting:
    """A setting that several faults can change at the same time, such as the loss of one link."""

    read: Callable[[], Any]
    write: Callable[[Any], object]
    strength: Callable[[Any], Any]
    """The sort key of values. The value with the highest key applies."""
    before: Any
    """The value from before the first fault."""
    active: dict[int, Any] = attrs.field(factory=dict)
    """The value that each active fault wants, by the number of the fault."""

    def add(self, number: int, value: Any) -> None:
        """Note the value that a new fault wants."""
        old = self._strongest()
        self.active[number] = value
        self._apply(old)

    def remove(self, number: int) -> None:
        """Note that a fault has ended. A second call for the same fault does nothing."""
        old = self._strongest()
        self.active.pop(number, None)
        self._apply(old)

    def _apply(self, old: Any) -> None:
        """Write the strongest value to the setting, if it has changed. ``old`` is the previous strongest value."""
        new = self._strongest()
        # If the setting no longer has the old value, the scenario itself has changed it, and that change is kept.
        if new != old and self.read() == old:
            self.write(new)

    def _strongest(self) -> Any:
        return max([self.before, *self.active.values()], key=self.strength)


class ActiveFaults:
    """The faults of one cluster that have begun and not yet ended, from all schedules that are playing.

    Each fault wants a value for one *setting*, such as the loss of a link, or whether a process is paused. The rules:

    * If several faults change the same setting, the strongest value applies, and the value from before the faults
      counts too. For example, a link loses 20 % of its datagrams. Overlapping faults with 50 % and 10 % raise that to
      50 % while the first fault lasts, and it is 20 % afterwards.
    * If the scenario itself changes the setting meanwhile, its value is kept.
    * A pause affects a process: if that process is killed meanwhile, its successor is not paused. Lag, clock drift and
      faults of links and of the store affect the host, so they survive a restart.
    * Cuts of links are collected and applied together, so that a partition takes two lines in the trace instead of one
      line per link.

    Args:
        cluster: the cluster.
    """

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self._settings: dict[Hashable, _Setting] = {}
        self._numbers = count()
        self._cuts: dict[bool, dict[SimulatedNode, list[SimulatedNode]]] = {True: {}, False: {}}
        """The links to cut (under True) and to repair (under False), as destinations by source; see :meth:`cut`."""

    def begin(self, fault: Pause | BusyLoop | Lag | ClockDrift, node: SimulatedNode) -> End:
        """Begin a fault of a node, and return the function that ends it.

        Each case gives ``_begin`` a key for the setting, a function that reads it, and a function that writes it.
        """
        cluster = self._cluster
        match fault:
            case Pause() | BusyLoop():
                # Pausing is a setting of the process, so the key has the process's task, and not the node.
                process = node.task  # A restart gives the node another task, which this pause must not affect.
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

    def begin_on_store(self, fault: StoreOutage | LostCommitAnswers, node: SimulatedNode) -> End:
        """Begin a fault of the store for one node, and return the function that ends it."""
        match fault:
            case StoreOutage(hangs=hangs):
                state = "hung" if hangs else "down"
            case LostCommitAnswers():
                state = "lossy"
        return self._begin(
            ("store", node),
            lambda: node.environment.stores.state,
            partial(self._cluster.set_store, node),
            value=state,
            strength=STORE_STATES.index,
        )

    def begin_on_link(
        self,
        fault: Block | Partition | Loss | SlowLink | Hold | Duplication | Reordering,
        source: SimulatedNode,
        destination: SimulatedNode,
    ) -> End:
        """Begin a fault of the link from one node to another, and return the function that ends it.

        The beginning and the end of a ``Block`` or ``Partition`` only take effect at the next call of :meth:`cut`.
        """
        cluster = self._cluster
        ends = (source, destination)
        # `begin` takes the name of a field of `LinkSettings`, a function that writes a new value to that field, and the
        # `value` that the fault wants, which is True by default.
        begin = partial(self._begin_on_link, source, destination)
        match fault:
            case Block() | Partition():

                def collect(is_cut: bool) -> None:  # noqa: FBT001 - the value of a setting
                    self._cuts[is_cut].setdefault(source, []).append(destination)

                return begin("is_blocked", collect)
            case Hold():
                verbs = {True: cluster.hold_oneway, False: cluster.release_oneway}
                return begin("is_held", lambda is_held: verbs[is_held](*ends))
            case Loss(probability=probability):
                return begin("loss", partial(cluster.set_loss, *ends), value=probability)
            case Duplication(probability=probability):
                return begin("duplication", partial(cluster.set_duplication, *ends), value=probability)
            case Reordering(probability=probability, by=by):
                # This setting has two fields, so its value is a pair. The third argument names the second field.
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
        *more_fields: str,
        value: Any = True,
        strength: Callable[[Any], Any] = lambda value: value,
    ) -> End:
        """Begin a fault that changes a field of :class:`LinkSettings`; see ``_begin`` for the other arguments.

        With ``more_fields``, the setting consists of several fields, and ``value`` is a tuple with one item for each.
        """
        network = source.environment.network

        def read() -> Any:
            settings = network.settings(source.host, destination.host)
            values = tuple(getattr(settings, name) for name in (field, *more_fields))
            return values if more_fields else values[0]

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
        """Begin a fault, and return the function that ends it.

        Args:
            key: identifies the setting that the fault changes.
            read: returns the present value of the setting.
            write: changes the setting to a value.
            value: the value that the fault wants.
            strength: the sort key by which the strongest value is chosen.
        """
        setting = self._settings.get(key)
        if setting is None:
            setting = self._settings[key] = _Setting(read, write, strength, read())
        number = next(self._numbers)
        setting.add(number, value)

        def end() -> None:
            setting.remove(number)
            # When the last fault of a setting has ended, forget the setting, so that a later fault reads `before` anew.
            if not setting.active and self._settings.get(key) is setting:
                del self._settings[key]

        return end

    def cut(self) -> None:
        """Apply the collected cuts and repairs. Sources with the same destinations share one entry in the trace."""
        for is_cut, operation in ((True, self._cluster.partition_oneway), (False, self._cluster.repair_oneway)):
            sources_by_destinations: dict[tuple[SimulatedNode, ...], list[SimulatedNode]] = {}
            for source, destinations in self._cuts[is_cut].items():
                sources_by_destinations.setdefault(tuple(destinations), []).append(source)
            for shared_destinations, sources in sources_by_destinations.items():
                operation(sources, shared_destinations)
            self._cuts[is_cut].clear()


def _median(latency: AnyLatency) -> float:
    """Return the strength of a latency. A mixture has no median, and counts as weaker than any ``SlowLink``."""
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
    """Applies one schedule. A fault is identified by its ``index`` in the schedule, and times count from its start.

    A *step* is something to do at one moment, such as the beginning or the end of a fault. The rules:

    * Faults are applied through the public methods of the cluster, so the trace shows them. If several steps have the
      same time, faults end before others begin, and otherwise the order of the schedule applies.
    * A fault of a node that is down has no effect other than an entry in the trace, but faults of links and of the
      store apply. After ``HostGone``, the host stays down whatever restarts are scheduled.
    * A restarting node that reaches no seed, or not its store, tries again, as under a process manager, until all
      faults are over. While no node is running, one node restarts before the others, so that the others find a seed.
    """

    def __init__(
        self, cluster: SimulatedCluster, active: ActiveFaults, schedule: FaultSchedule, nursery: trio.Nursery
    ) -> None:
        self.failure: JoinError | ConfigError | None = None
        """The error of a node that could not restart even after all faults were over."""
        self._cluster = cluster
        self._active = active
        self._schedule = schedule
        self._nursery = nursery
        self._nodes = cluster.nodes
        self._begun = trio.current_time()
        self._steps: list[tuple[float, bool, int, int, Step]] = []
        """The steps to come, as a heap; see ``_plan`` for their order."""
        self._n_steps = 0
        self._ends_by_fault: dict[int, list[End]] = {}
        """The functions that end each active fault, by the index of the fault."""
        self._gone: dict[SimulatedNode, None] = {}
        """The nodes that had a ``HostGone``, and must not restart."""
        self._times_ended: dict[SimulatedNode, int] = {}
        """How often this schedule has ended each node. A restart compares this to notice that another fault has hit."""
        self._founding = trio.Lock()
        """Held by a node that restarts while no other node is running."""

    # --- time

    async def run(self) -> None:
        """Run each step at its time, until the last fault is over."""
        for index, fault in enumerate(self._schedule.faults):
            self._plan(fault.at, index, partial(self._begin, index, fault))
        try:
            while self._steps:
                at, _, _, _, step = heapq.heappop(self._steps)
                await trio.sleep_until(self._begun + at)
                await step()
                self._active.cut()  # Apply the cuts and repairs of links that the step has collected.
            await trio.sleep_until(self._begun + self._schedule.end)
        finally:
            for index in list(self._ends_by_fault):
                self._end_now(index)
            self._active.cut()

    def _plan(self, at: float, index: int, step: Step, *, is_end: bool = False) -> None:
        """Schedule a step of a fault."""
        self._n_steps += 1
        # Steps are sorted by time, then with ends first, then by the index of their fault, then as they were planned.
        comes_after_ends = not is_end
        heapq.heappush(self._steps, (at, comes_after_ends, index, self._n_steps, step))

    def _plan_end(self, index: int, at: float, ends: list[End]) -> None:
        """Schedule the end of a fault that has just begun."""
        self._ends_by_fault.setdefault(index, []).extend(ends)
        self._plan(at, index, partial(self._end, index), is_end=True)

    async def _end(self, index: int) -> None:
        """End a fault. This is async only because every step is."""
        self._end_now(index)

    def _end_now(self, index: int) -> None:
        for end in self._ends_by_fault.pop(index, ()):
            end()

    # --- faults

    async def _begin(self, index: int, fault: ClusterFault) -> None:
        """Begin any fault. If the fault has a duration, also schedule its end."""
        nodes = self._nodes
        match fault:
            case HostGone() | ProcessKilled() | Leave() | Bounce() | UpdateTags():
                await self._change_node(nodes[fault.node], fault)
            case Restart():
                self._restart(index, fault)
            case BusyLoop():
                await self._block_loop(index, fault, fault.at)
            case Pause() | Lag() | ClockDrift():
                if not self._skip_if_down(nodes[fault.node], fault):
                    self._plan_end(index, end_of(fault), [self._active.begin(fault, nodes[fault.node])])
            case StoreOutage() | LostCommitAnswers():
                self._plan_end(index, end_of(fault), [self._active.begin_on_store(fault, nodes[fault.node])])
            case Partition():
                self._plan_end(index, end_of(fault), self._begin_partition(fault))
            case _:
                end = self._active.begin_on_link(fault, nodes[fault.source], nodes[fault.destination])
                self._plan_end(index, end_of(fault), [end])

    def _begin_partition(self, fault: Partition) -> list[End]:
        """Cut every link between nodes on different sides, in both directions."""
        ends = []
        for left_side, right_side in combinations(fault.sides, 2):
            for left, right in product(left_side, right_side):
                ends.append(self._active.begin_on_link(fault, self._nodes[left], self._nodes[right]))
                ends.append(self._active.begin_on_link(fault, self._nodes[right], self._nodes[left]))
        return ends

    async def _block_loop(self, index: int, fault: BusyLoop, at: float) -> None:
        """Pause a node for ``fault.hold`` seconds, and schedule the next such pause."""
        node = self._nodes[fault.node]
        if at < end_of(fault) and not self._skip_if_down(node, fault):
            until = min(at + fault.hold, end_of(fault))
            self._plan_end(index, until, [self._active.begin(fault, node)])
            next_at = until + fault.rest
            self._plan(next_at, index, partial(self._block_loop, index, fault, next_at))

    def _restart(self, index: int, fault: Restart) -> None:
        """Restart all nodes at even intervals, so that the last node starts after ``fault.within`` seconds."""
        n_nodes = self._schedule.nodes
        interval = max(0.0, fault.within - fault.down) / max(1, n_nodes - 1)
        for number in range(n_nodes):
            at = fault.at + number * interval
            self._plan(at, index, partial(self._restart_one, self._nodes[number], fault, at))

    async def _restart_one(self, node: SimulatedNode, fault: Restart, at: float) -> None:
        if not self._skip_if_down(node, fault):
            await self._end_node(node, self._cluster.kill)
            self._nursery.start_soon(self._start_again, node, at + fault.down)

    async def _change_node(
        self, node: SimulatedNode, fault: HostGone | ProcessKilled | Leave | Bounce | UpdateTags
    ) -> None:
        """Apply a fault that happens to a node at one moment.

        Anything that has to wait, such as a graceful stop, runs in a task of its own, so that it delays no other step.
        """
        if isinstance(fault, HostGone):
            self._gone[node] = None
        if self._skip_if_down(node, fault):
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

    def _skip_if_down(self, node: SimulatedNode, fault: ClusterFault) -> bool:
        """If the node is down, record in the trace that the fault has no effect, and return True."""
        if node.ended.is_set():
            self._note(node, f"is down, so this has no effect: {fault}")
        return node.ended.is_set()

    async def _end_node(self, node: SimulatedNode, operation: Callable[[SimulatedNode], Awaitable[None]]) -> None:
        """End a node with the cluster's method ``crash``, ``kill`` or ``stop``."""
        self._times_ended[node] = self._times_ended.get(node, 0) + 1
        await operation(node)

    async def _update_tags(self, node: SimulatedNode, fault: UpdateTags) -> None:
        if node.program is not None and node.environment.process.member is None:
            self._note(node, f"has no node, so this has no effect: {fault}")
            return
        try:
            await self._cluster.run_on(node, node.node.update_tags, {_TAG: f"{fault.at:g}"})
        except trio.BrokenResourceError, RuntimeError:  # A node that has left raises RuntimeError.
            self._note(node, f"is down, so this has no effect: {fault}")

    # --- restarting

    async def _start_again(self, node: SimulatedNode, at: float, *, wipe: bool = False) -> None:
        """Restart a node at the given time. If it reaches no seed or no store, retry until the schedule is over."""
        times_ended = self._times_ended[node]
        await trio.sleep_until(self._begun + at)
        while node not in self._gone:
            attempt_began = trio.current_time()
            try:
                await self._start(node, wipe=wipe)
            except (JoinError, ConfigError) as error:
                lacks_store = is_failure_of_store(error)
                if not (lacks_store or isinstance(error, JoinError)):
                    raise
                if attempt_began >= self._begun + self._schedule.end:
                    self.failure = error  # All faults were over when this attempt began, so they cannot explain it.
                    return
                self._note(node, f"reaches no {'store' if lacks_store else 'seed'} and ends", HostChange("leave"))
                await trio.sleep(RETRY_INTERVAL)
            except trio.BrokenResourceError:
                if self._times_ended[node] == times_ended:
                    raise  # No fault of this schedule has ended the node, so something else has.
                return  # Another fault has ended the node before it had started.
            else:
                return

    async def _start(self, node: SimulatedNode, *, wipe: bool) -> None:
        """Make one attempt to restart a node."""
        async with self._founding:
            if not self._cluster.running:
                # This node founds the cluster again. Other restarts wait for the lock, and then use it as their seed.
                await self._cluster.bounce(node, wipe=wipe)
                return
        await self._cluster.bounce(node, wipe=wipe)

    def _note(self, node: SimulatedNode, what: str, change: HostChange | None = None) -> None:
        self._cluster._note(node.name, what, fields=change)  # noqa: SLF001 - the player is a part of the cluster
