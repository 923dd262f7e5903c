"""The objects that describe one host of a simulated cluster, and what runs on it.

* ``SimulatedNode`` is the handle of a host that the test holds. It stays the same when the host's node restarts.
* ``Process`` is one life of that node, from a start to its end. Each restart creates a new ``Process``.
* ``Job`` is a function that the test runs inside a process, with ``SimulatedCluster.run_on``.

A process runs either a node from ``SimulatedCluster.start``, or a *program* from ``spawn``: an async function of the
user that opens its own nodes, servers or clients. The test's own async function, the *scenario*, has a ``Process`` too.
The node's *block* is its ``async with Node(...)``. ``_processes.py`` starts and ends processes.
"""

from __future__ import annotations

import hashlib
import inspect
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextvars import Context, copy_context
from functools import cached_property, partial
from typing import Any, Literal, TypeAlias
from weakref import WeakKeyDictionary

import attrs
import trio

from rpcnet._net.addresses import parse_address
from rpcnet._net.environment import current_environment, set_environment_here
from rpcnet._net.rpc.expiries import Expiries
from rpcnet._net.rpc.session import CLOSE_GOING_AWAY
from rpcnet._net.seeds.seeds import SeedSource
from rpcnet._simulator.net.memory import SimulatedDisk, SimulatedEnvironment
from rpcnet.errors import ConfigError
from rpcnet.events import NodeState
from rpcnet.node import Node

from ._clocks import NodeClock
from ._killing import ShieldOpener

DiskLoss: TypeAlias = Literal["unsynced", "everything"]
"""What a disk loses: the data that was not synced when its host crashes, or everything when it is wiped."""
_LINGER = 3600.0
"""Seconds; longer than QUIC keeps any closed connection."""
_DEFAULT_THREADS = 40
"""The size of Trio's default limiter for threads."""


def simulated_environment() -> SimulatedEnvironment:
    """Return the environment of this simulation.

    Raises:
        TypeError: this task does not run in a simulation.
    """
    environment = current_environment()
    if not isinstance(environment, SimulatedEnvironment):
        raise TypeError("a simulated cluster needs a simulated environment; see rpcnet.testing.run")
    return environment


class NodeToCome:
    """The placeholder in ``SimulatedNode.node`` until a program has opened a node. Any use raises a helpful error."""

    def __getattr__(self, name: str) -> Any:
        raise AttributeError(f"node.{name}: this program has not opened a node yet; await cluster.converged() first")


@attrs.define(eq=False)
class SimulatedNode:
    """The handle of a simulated node; it stays valid when the node crashes and restarts."""

    name: str
    """The name of the node."""
    address: str
    """The address of the node; every node has a host of its own."""
    node: Node
    """The :class:`~rpcnet.Node` of the latest start. For a program, its first node, once that node has joined."""
    environment: SimulatedEnvironment = attrs.field(factory=simulated_environment)
    """The node's access to its host: network, disk, randomness and time."""
    clock: NodeClock = attrs.field(factory=NodeClock)
    """The clock of the host."""
    lag: float = 0.0
    """The maximum delay in seconds of each iteration of the node's event loop."""
    is_running: bool = False
    """Whether the node is running, that is, inside its ``async with`` block."""
    is_paused: bool = False
    """Whether the node's process is paused."""
    scope: trio.CancelScope = attrs.field(factory=trio.CancelScope)
    """The cancel scope around the node's block."""
    ended: trio.Event = attrs.field(factory=trio.Event)
    """Set when the node's block has ended. A restart replaces the event."""
    make: Callable[[str, Sequence[str | SeedSource] | None], Node] | None = None
    """Creates a new ``Node`` for a restart, given an address and seeds. None for a program."""
    task: trio.lowlevel.Task | None = None
    """The task that runs the node's block. All other tasks of the process are its descendants."""
    tasks: trio.Nursery | None = None
    """The nursery in which ``run_on`` starts tasks; None while the node is not running."""
    lagging: trio.CancelScope | None = None
    """The cancel scope of the task that makes the node lag; None without lag."""
    killing: ShieldOpener | None = None
    """None until the run is over. Then it is the Trio instrument that makes the node's tasks end immediately."""
    program: Callable[[], Awaitable[object]] | None = None
    """The program with its arguments, if the host comes from ``spawn``."""
    is_asyncio: bool = False
    """Whether that program runs in asyncio."""
    _loss_callbacks: dict[Callable[[DiskLoss], object], Context] = attrs.field(factory=dict, init=False, repr=False)
    """The functions that were registered with :func:`on_disk_loss`, each with the context variables of its caller."""

    @property
    def host(self) -> str:
        """The IP address of its host."""
        return parse_address(self.address)[0]

    @property
    def disk(self) -> SimulatedDisk:
        """The disk of its host."""
        return self.environment.disk


@attrs.define(eq=False)
class Start:
    """The outcome of starting a process, for a task in ``SimulatedCluster.start``, ``spawn`` or ``bounce``."""

    over: trio.Event = attrs.field(factory=trio.Event)
    """Set when the start has succeeded, or when the process has ended before that."""
    has_succeeded: bool = False
    error: Exception | None = None
    """The error that the node raised before it had joined."""

    def succeed(self) -> None:
        """Report that the node has joined, or that the program has begun."""
        self.has_succeeded = True
        self.over.set()


@attrs.define(eq=False)
class Process:
    """One life of a node or a program, or the scenario itself.

    ``_processes.py`` records the life of a node or a program in this order:

    1. ``start.over`` is set when the node has joined, the program has begun, or the process has ended before that.
    2. ``is_dead`` becomes true only if the process is killed. Its tasks are frozen, and the host may get a new process.
    3. ``is_unwound`` is set when all its tasks have ended. For a killed process, that is at the end of the run.

    A program may or may not open a node, so ``SimulatedCluster.converged`` has to find out whether to wait for one. It
    waits while any of these holds:

    * ``may_open_node``: the program has opened no port yet, so nobody knows whether it will have a node.
    * ``owes_node``, and no ``member``: the host had a node before its restart, so a new node is expected.
    * ``nodes``, and no ``member``: the first node of the program is joining.
    """

    name: str
    environment: SimulatedEnvironment
    background: trio.Nursery
    """Runs tasks until the process ends."""
    host: SimulatedNode | None = None
    """The handle of the host; None for the scenario."""
    scope: trio.CancelScope = attrs.field(factory=trio.CancelScope)
    """The cancel scope around all tasks of the process."""
    is_strict: bool = False
    """Whether the standard library gives this process virtual time and seeded randomness (``_virtual.py``), and whether
    every undeclared exception in the process fails the run. Programs are always strict.
    """
    seed: str = ""
    """Determines the results of :meth:`random_bytes`."""
    task: trio.lowlevel.Task | None = None
    """The first task of the process, from which all others descend."""
    start: Start = attrs.field(factory=Start)
    is_dead: bool = False
    """Whether the process was killed. Its tasks are frozen then, and still exist until the run ends."""
    is_unwound: trio.Event = attrs.field(factory=trio.Event)
    """Set when all tasks of the process have ended."""
    may_open_node: bool = True
    """True until the program opens its first port, or until ``converged`` gives up waiting for that."""
    owes_node: bool = False
    """Whether the host had a node before this process. It becomes false when a node of the program has joined."""
    nodes: dict[Node, bool] = attrs.field(factory=dict)
    """The open nodes of the process, and whether each node has joined."""
    endpoints: WeakKeyDictionary[Any, None] = attrs.field(factory=WeakKeyDictionary)
    """The ``Endpoint`` of each node, server and client that the process has opened, as an ordered set."""
    jobs: dict[trio.Event, None] = attrs.field(factory=dict)
    """The event ``Job.over`` of each running job. The end of the process sets them, so that ``run_on`` returns."""
    exit_callbacks: list[Callable[[], object]] = attrs.field(factory=list)
    """The functions that were registered with :func:`on_exit`."""
    signal_receivers: list[trio.MemorySendChannel[int]] = attrs.field(factory=list)
    """A channel for each open ``trio.open_signal_receiver`` that includes SIGTERM."""
    on_sigterm: Callable[[], object] | None = None
    """Schedules the handler for SIGTERM that an asyncio program has added, if any."""
    threads: dict[trio.lowlevel.Task, None] = attrs.field(factory=dict)
    """The tasks that run functions of ``trio.to_thread`` for the first task of a program, as an ordered set."""
    loops: list[Any] = attrs.field(factory=list)
    """Each ``SimulatedLoop`` that the process has open."""
    limiter: trio.CapacityLimiter = attrs.field(factory=lambda: trio.CapacityLimiter(_DEFAULT_THREADS))
    """The default limiter for ``trio.to_thread`` in this process.

    A killed process does not return its tokens, so a limiter for all processes would shrink with each crash.
    """
    _draws: Counter[tuple[float, int]] = attrs.field(factory=Counter)
    """How often :meth:`random_bytes` was called at the current instant, by (time, size)."""

    @property
    def is_program(self) -> bool:
        return self.host is not None and self.host.program is not None

    @property
    def member(self) -> Node | None:
        """The first node of the process; None if there is no node, or if that node has not joined yet."""
        for node, has_joined in self.nodes.items():  # The loop only looks at the first item.
            return node if has_joined else None
        return None

    @cached_property
    def expiries(self) -> Expiries:
        """The timer for the deadlines of calls that this process makes through a node of another process.

        That node's own timer stands still while the node is paused, and the calls must time out nevertheless.
        """
        expiries = Expiries()
        expiries.serve_in(self.background)
        self.background.start_soon(trio.sleep_forever)  # `Expiries` starts no timer in a nursery without tasks.
        return expiries

    def random_bytes(self, size: int) -> bytes:
        """Return seeded bytes, in place of ``os.urandom``.

        The bytes are a hash of the seed, the time, the size and a counter, instead of the next output of a generator.
        Some libraries draw random bytes only at their first use. With a generator, that draw would shift all later
        values, and the first run in an interpreter would differ from the second.
        """
        now = self.environment.network.clock()
        key = (now, size)
        if self._draws:  # Start the counters again whenever time has advanced.
            counted_at, _ = next(iter(self._draws))
            if counted_at != now:
                self._draws.clear()
        self._draws[key] += 1
        return hashlib.shake_128(f"{self.seed} {key} {self._draws[key]}".encode()).digest(size)

    def cancel(self) -> None:
        """Cancel the tasks of the process. Its nodes will not say goodbye."""
        for node in self.nodes:
            node._kill()  # noqa: SLF001 - this only makes the node skip its goodbye, and has no public form
        self.scope.cancel(reason="crashed by the scenario")

    def close(self) -> None:
        """Close the ports and event subscriptions of the process, because the scenario may be waiting on them."""
        for endpoint in self.endpoints:
            endpoint.close()
        for node in self.nodes:
            node._assembly.hub.close()  # noqa: SLF001 - not public; the hub serves the subscriptions

    def drop_connections(self) -> None:
        """Free the connections of a dead process, which are half of its memory."""
        for endpoint in self.endpoints:
            quic = endpoint._quic  # noqa: SLF001 - not public
            now = self.environment.clock()
            quic.close(now, CLOSE_GOING_AWAY, "the process is dead")
            quic.on_timer(now + _LINGER)  # Pretend that much time has passed, so that QUIC forgets the connections.


def current_process() -> Process | None:
    """Return the simulated process of the calling code, if any. This works in every thread."""
    if not trio.lowlevel.in_trio_run():
        return None
    process = getattr(current_environment(), "process", None)
    return process if isinstance(process, Process) else None


def on_exit(callback: Callable[[], object]) -> None:
    """Call a plain function when the calling simulated process ends, even by a crash. The latest function runs first.

    Fakes use it to do what a kernel or a database does for a dead client: close its connection, or roll back. For the
    scenario itself, the function is called at the end of the run.

    Raises:
        ConfigError: the callback is not a plain function.
        RuntimeError: the caller is not in a simulation.
    """
    _check_plain("on_exit", callback)
    if (process := current_process()) is None:
        raise RuntimeError("on_exit only works inside a simulation")
    process.exit_callbacks.append(partial(copy_context().run, callback))  # It runs with the caller's context variables.


def on_disk_loss(callback: Callable[[DiskLoss], object]) -> None:
    """Call a plain function whenever the host of the calling simulated process loses data, so that a fake disk can too.

    The function gets ``"unsynced"`` when the host crashes, and ``"everything"`` when ``wipe=True`` erases its disk. It
    is not called when a process is killed or exits, because the kernel still has all that the process has written.

    The function stays registered when the process ends, since a host can also crash while its process is down.
    Registering it again on the same host, such as the same method of the same object, replaces the first registration.

    Raises:
        ConfigError: the callback is not a plain function.
        RuntimeError: the caller does not run on a simulated host.
    """
    _check_plain("on_disk_loss", callback)
    process = current_process()
    if process is None or process.host is None:
        raise RuntimeError(
            "on_disk_loss only works on a simulated host: call it in a program, or in the __aenter__ of a service"
        )
    process.host._loss_callbacks[callback] = copy_context()  # noqa: SLF001 - not for scenarios


def _check_plain(what: str, callback: object) -> None:
    if not callable(callback) or inspect.iscoroutinefunction(callback):
        raise ConfigError(f"{what}: {callback!r}: must be a plain function")


@attrs.define(eq=False)
class Job[T]:
    """A function that runs as a task of a node, on behalf of a caller outside."""

    function: Callable[..., Awaitable[T]]
    args: tuple[Any, ...]
    scope: trio.CancelScope = attrs.field(factory=trio.CancelScope)
    """The cancel scope around the function, which :meth:`result` cancels if its caller is cancelled."""
    over: trio.Event = attrs.field(factory=trio.Event)
    """Set when the function has ended, or when the process has."""
    results: list[T] = attrs.field(factory=list)
    """Empty until the function has returned. It is a list because None is a valid result."""
    error: Exception | None = None

    async def run(self, environment: SimulatedEnvironment) -> None:
        """Run the function, in a task of the node."""
        set_environment_here(environment)
        try:
            with self.scope:
                self.results.append(await self.function(*self.args))
        except Exception as error:  # noqa: BLE001 - raised where the result is waited for
            self.error = error
        finally:
            self.over.set()

    async def result(self, node: str) -> T:
        """Wait for the result, outside the node. Cancelling this cancels the function, once the node gets to run.

        Raises:
            trio.BrokenResourceError: the node ended first.
        """
        try:
            await self.over.wait()
        except trio.Cancelled:
            self.scope.cancel("the caller was cancelled")
            raise
        if self.error is not None:
            raise self.error
        if not self.results:
            raise trio.BrokenResourceError(f"{node} ended before {self.function!r} was done")
        return self.results[0]


def differs(node: SimulatedNode, expected: Mapping[str, str]) -> str:
    """Describe how a node's view differs from ``expected``, which maps ids to names; empty if the view agrees."""
    alive = {member.id: member.name for member in node.node.registry.nodes() if member.state is NodeState.ALIVE}
    if alive.keys() == expected.keys():
        return ""
    missing = sorted(name for node_id, name in expected.items() if node_id not in alive)
    extra = sorted(name for node_id, name in alive.items() if node_id not in expected)
    return f"{node.name} does not see {missing}" + (f", still sees {extra}" if extra else "")


def unknown_services(node: Node, peers: Iterable[Node]) -> list[str]:
    """Return the names of the peers with stored values whose services a node does not know yet.

    Such a peer joins without services, and announces them when it has compared its store with that of the cluster.
    """
    names = []
    for peer in peers:
        if peer._assembly._store_check is None:  # noqa: SLF001 - not public
            continue
        own_record = peer.registry.snapshot().get(peer.id)
        known_record = node.registry.snapshot().get(peer.id)
        if own_record and own_record.services and known_record and not known_record.services:
            names.append(peer.name)
    return names
