"""The handle of a simulated node, which survives restarts; its process, which does not; and its jobs."""

from __future__ import annotations

import hashlib
import inspect
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextvars import copy_context
from functools import cached_property, partial
from typing import Any, Generic, TypeVar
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

T = TypeVar("T")
_LINGER = 3600.0
"""Longer than any closed connection is kept."""
_DEFAULT_THREADS = 40
"""As in Trio."""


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
    """Stands for the node of a program until it has one."""

    def __getattr__(self, name: str) -> Any:
        raise AttributeError(f"node.{name}: this program has not opened a node yet; await cluster.converged() first")


@attrs.define(eq=False)
class SimulatedNode:
    """The handle of a simulated node; it stays valid when the node crashes and restarts."""

    name: str
    """The name of the node."""
    address: str
    """Its address; every node has a host of its own."""
    node: Node
    """The :class:`~rpcnet.Node` of the latest start. For a program, its first one, once that has joined."""
    environment: SimulatedEnvironment = attrs.field(factory=simulated_environment)
    """Its access to the host: network, disk, randomness and time."""
    clock: NodeClock = attrs.field(factory=NodeClock)
    """The clock of its host."""
    lag: float = 0.0
    """The maximum delay in seconds of each turn of its event loop."""
    is_running: bool = False
    """Whether the node is running, that is, inside its block."""
    is_paused: bool = False
    """Whether its process is paused."""
    scope: trio.CancelScope = attrs.field(factory=trio.CancelScope)
    """Cancels its block."""
    ended: trio.Event = attrs.field(factory=trio.Event)
    """Set when its block has ended."""
    make: Callable[[str, Sequence[str | SeedSource] | None], Node] | None = None
    """Creates a new ``Node`` for an address and seeds, for a restart."""
    task: trio.lowlevel.Task | None = None
    """The task that runs its block."""
    tasks: trio.Nursery | None = None
    """The nursery for its own tasks, inside its block."""
    lagging: trio.CancelScope | None = None
    """Cancels its lag."""
    killing: ShieldOpener | None = None
    """Makes it end immediately when the run is over."""
    program: Callable[[], Awaitable[object]] | None = None
    """The program, if it comes from ``spawn``."""
    is_asyncio: bool = False
    """Whether that program runs in asyncio."""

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
    """One start of a node, for the task that waits until it has joined."""

    over: trio.Event = attrs.field(factory=trio.Event)
    """Set when the node has joined, or ended before that."""
    has_succeeded: bool = False
    error: Exception | None = None
    """The error that it raised before it joined."""

    def succeed(self) -> None:
        """Report that the node has joined."""
        self.has_succeeded = True
        self.over.set()


@attrs.define(eq=False)
class Process:
    """One life of a node or a program, or the scenario itself."""

    name: str
    environment: SimulatedEnvironment
    background: trio.Nursery
    """Runs tasks until the process ends."""
    host: SimulatedNode | None = None
    """None for the scenario."""
    scope: trio.CancelScope = attrs.field(factory=trio.CancelScope)
    is_strict: bool = False
    """Whether it has virtual time and seeded randomness, and every undeclared exception fails the run."""
    seed: str = ""
    task: trio.lowlevel.Task | None = None
    start: Start = attrs.field(factory=Start)
    is_dead: bool = False
    """Whether it was killed."""
    is_unwound: trio.Event = attrs.field(factory=trio.Event)
    may_open_node: bool = True
    """Whether a program has opened no port yet, so that it may still turn out to be a member."""
    owes_node: bool = False
    """Whether the previous process of the host had a node, and this one has had none yet."""
    nodes: dict[Node, bool] = attrs.field(factory=dict)
    """Its nodes, and whether each has joined."""
    endpoints: WeakKeyDictionary[Any, None] = attrs.field(factory=WeakKeyDictionary)
    jobs: dict[trio.Event, None] = attrs.field(factory=dict)
    """What the callers of ``run_on`` wait for."""
    exit_callbacks: list[Callable[[], object]] = attrs.field(factory=list)
    signal_receivers: list[trio.MemorySendChannel[int]] = attrs.field(factory=list)
    """Those that take SIGTERM."""
    on_sigterm: Callable[[], object] | None = None
    """Schedules the signal handler of an asyncio loop."""
    loops: list[Any] = attrs.field(factory=list)
    """Each ``SimulatedLoop`` that it has open."""
    limiter: trio.CapacityLimiter = attrs.field(factory=lambda: trio.CapacityLimiter(_DEFAULT_THREADS))
    """Its default for ``trio.to_thread``: a dead process would keep the tokens of a shared one."""
    _draws: Counter[tuple[float, int]] = attrs.field(factory=Counter)

    @property
    def is_program(self) -> bool:
        return self.host is not None and self.host.program is not None

    @property
    def member(self) -> Node | None:
        """Its first node, if that has joined."""
        return next((node if has_joined else None for node, has_joined in self.nodes.items()), None)

    @cached_property
    def expiries(self) -> Expiries:
        """The timeouts of the calls that it makes through the nodes of other processes."""
        expiries = Expiries()
        expiries.serve_in(self.background)
        self.background.start_soon(trio.sleep_forever)  # an empty nursery counts as closed
        return expiries

    def random_bytes(self, size: int) -> bytes:
        """Return seeded bytes. They depend on the time, so a library that draws only once shifts no later ones."""
        key = self.environment.network.clock(), size
        if self._draws and next(iter(self._draws))[0] != key[0]:
            self._draws.clear()
        self._draws[key] += 1
        return hashlib.shake_128(f"{self.seed} {key} {self._draws[key]}".encode()).digest(size)

    def cancel(self) -> None:
        """Cancel its tasks; its nodes will say no goodbye."""
        for node in self.nodes:
            node._kill()  # noqa: SLF001 - there is no public way to kill a node
        self.scope.cancel(reason="crashed by the scenario")

    def close(self) -> None:
        """Close its ports and subscriptions, which the scenario may be using."""
        for endpoint in self.endpoints:
            endpoint.close()
        for node in self.nodes:
            node._assembly.hub.close()  # noqa: SLF001 - as above

    def drop_connections(self) -> None:
        """Free the connections of a dead process, which are half of its memory."""
        for endpoint in self.endpoints:
            quic, now = endpoint._quic, self.environment.clock()  # noqa: SLF001 - as above
            quic.close(now, CLOSE_GOING_AWAY, "the process is dead")
            quic.on_timer(now + _LINGER)


def current_process() -> Process | None:
    """Return the simulated process of the calling code, if any. This works in every thread."""
    if not trio.lowlevel.in_trio_run():
        return None
    process = getattr(current_environment(), "process", None)
    return process if isinstance(process, Process) else None


def on_exit(callback: Callable[[], object]) -> None:
    """Call a plain function when the calling simulated process ends, also by a crash; the latest one first.

    Fakes use it to do what a kernel or a database does for a dead client: close its connection, or roll back. For the
    scenario itself, the function is called at the end of the run.

    Raises:
        ConfigError: it is not a plain function.
        RuntimeError: the caller is not in a simulation.
    """
    given: object = callback
    if not callable(given) or inspect.iscoroutinefunction(given):
        raise ConfigError(f"on_exit: {callback!r}: must be a plain function")
    if (process := current_process()) is None:
        raise RuntimeError("on_exit only works inside a simulation")
    process.exit_callbacks.append(partial(copy_context().run, callback))


@attrs.define(eq=False)
class Job(Generic[T]):
    """A function that runs as a task of a node, on behalf of a caller outside."""

    function: Callable[..., Awaitable[T]]
    args: tuple[Any, ...]
    scope: trio.CancelScope = attrs.field(factory=trio.CancelScope)
    over: trio.Event = attrs.field(factory=trio.Event)
    results: list[T] = attrs.field(factory=list)
    error: Exception | None = None

    async def run(self, environment: SimulatedEnvironment) -> None:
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
    """Describe how a node's view differs from the expected live nodes (names by id); empty if it does not."""
    alive = {member.id: member.name for member in node.node.registry.nodes() if member.state is NodeState.ALIVE}
    if alive.keys() == expected.keys():
        return ""
    missing = sorted(name for node_id, name in expected.items() if node_id not in alive)
    extra = sorted(name for node_id, name in alive.items() if node_id not in expected)
    return f"{node.name} does not see {missing}" + (f", still sees {extra}" if extra else "")
