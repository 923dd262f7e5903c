"""The handle of a simulated node, which survives restarts, and the tasks that run on the node."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, Generic, TypeVar

import attrs
import trio

from rpcnet._net.addresses import parse_address
from rpcnet._net.environment import current_environment, set_environment_here
from rpcnet._net.seeds.seeds import SeedSource
from rpcnet._simulator.net.memory import SimulatedDisk, SimulatedEnvironment
from rpcnet.events import NodeState
from rpcnet.node import Node

from ._clocks import NodeClock
from ._killing import ShieldOpener

T = TypeVar("T")


def simulated_environment() -> SimulatedEnvironment:
    """Return the environment of this simulation.

    Raises:
        TypeError: this task does not run in a simulation.
    """
    environment = current_environment()
    if not isinstance(environment, SimulatedEnvironment):
        raise TypeError("a simulated cluster needs a simulated environment; see rpcnet.testing.run")
    return environment


@attrs.define(eq=False)
class SimulatedNode:
    """The handle of a simulated node; it stays valid when the node crashes and restarts."""

    name: str
    """The name of the node."""
    address: str
    """Its address; every node has a host of its own."""
    node: Node
    """The :class:`~rpcnet.Node` of the latest start."""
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
    """Makes it end immediately when it is killed."""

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

    @contextmanager
    def telling(self) -> Iterator[None]:
        """Pass an error raised before the node has joined to the waiting task."""
        try:
            yield
        except Exception as error:
            if self.has_succeeded:
                raise
            self.error = error
        finally:
            self.over.set()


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
