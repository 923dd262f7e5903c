"""The state of one run: the cluster, its nodes across restarts, the counters and the violations.

The rules of this file:

* A checker never raises an error: it reports a violation, and the run continues, so that one run finds as much as
  possible.
* Facts about a node belong to one start of it. A crash or a graceful exit ends the start; the next one is separate.
* A node that cannot join, because no other node is reachable, tries again.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from random import Random

import attrs
import trio

import rpcnet
from rpcnet.testing import SimulatedCluster, SimulatedNode

from .disturbances import Disturbances
from .plans import Plan

__all__ = ["Load", "Start", "Violation", "World", "config_of"]


_LOOK_EVERY = 0.5
_HEAD_START = 0.03
"""Seconds between the last action on a node and its end, so that the action is in progress."""


@attrs.frozen
class Violation:
    """An event that must never happen."""

    checker: str
    """The name of the check."""
    text: str
    """The description."""
    at: float
    """The time in virtual seconds."""

    def __str__(self) -> str:
        """Return it as one line."""
        return f"{self.checker}: {self.text} (at {self.at:.3f} s)"


@attrs.define(eq=False)
class Start:
    """One start of a node, until it ends."""

    number: int
    """The number of the node."""
    handle: SimulatedNode
    """The node's handle, which survives restarts."""
    node: rpcnet.Node
    """The node."""
    at: float
    """The time at which it had joined."""
    drained_at: float | None = None
    """The time at which it was asked to drain."""
    lost_handlers_at: float = -math.inf
    """The time of the last failure of its RPC server, which ended all running handlers."""
    is_over: bool = False
    """Whether its end has begun."""
    scopes: list[trio.CancelScope] = attrs.field(factory=list)
    """The scopes of other code in its process; see :meth:`inside`."""

    @property
    def name(self) -> str:
        """The node's name."""
        return self.handle.name

    @property
    def is_up(self) -> bool:
        """Whether it runs, and its end has not begun."""
        return self.handle.is_running and not self.is_over

    @property
    def is_paused(self) -> bool:
        """Whether it is paused."""
        return self.handle.is_paused

    @property
    def drained_for(self) -> float:
        """Seconds since it was asked to drain; 0 if it was not, or has been restarted."""
        if self.drained_at is None or self.handle.node is not self.node:
            return 0.0
        return trio.current_time() - self.drained_at

    @contextmanager
    def inside(self) -> Iterator[None]:
        """Run a block as part of the node's process: it ends when the process is killed."""
        with trio.CancelScope() as scope:
            self.scopes.append(scope)
            try:
                yield
            finally:
                self.scopes.remove(scope)


class Load:
    """A load on the cluster, with its checks. Subclasses override the methods that they need."""

    def __init__(self, world: World) -> None:
        self.world = world
        """The run."""
        self.rng = world.rng(type(self).__name__)
        """Its random generator."""

    def services(self, name: str) -> list[object]:
        """Return the service objects for a new start of a node."""
        return []

    def started(self, start: Start) -> None:
        """Handle a new start of a node."""

    def before_end(self, start: Start) -> None:
        """Handle the imminent end of a node."""

    def before_drain(self, start: Start) -> None:
        """Handle the imminent drain of a node."""

    async def run(self) -> None:
        """Run until the time of the plan is over and everything has ended."""

    async def settled(self) -> None:
        """Check the state after all faults have ended and all views agree."""

    def ended(self) -> None:
        """Check the state after all nodes have ended."""


def config_of(plan: Plan) -> rpcnet.NodeConfig:
    """Return the settings of the nodes."""
    usual = {"local": rpcnet.NodeConfig.local, "lan": rpcnet.NodeConfig.lan, "wan": rpcnet.NodeConfig.wan}
    config = usual[plan.profile]()
    if "supervision" in plan.workload:
        return attrs.evolve(config, supervision=attrs.evolve(config.supervision, max_restarts=1000))
    return config


class World:
    """The state of one run.

    Args:
        cluster: the simulated cluster.
        plan: the plan of the run.
        nursery: runs background tasks of checkers until the run ends.
    """

    def __init__(self, cluster: SimulatedCluster, plan: Plan, nursery: trio.Nursery) -> None:
        self.cluster = cluster
        """The simulated cluster."""
        self.plan = plan
        """The plan of the run."""
        self.nursery = nursery
        """Runs background tasks."""
        self.disturbances = Disturbances(plan.nodes)
        """Since when each link is undisturbed."""
        self.counts: Counter[str] = Counter()
        """Counters for the report."""
        self.violations: list[Violation] = []
        """All violations so far, up to a limit."""
        self.loads: list[Load] = []
        """The loads on the cluster."""
        self.starts: list[Start] = []
        """Every start of every node, in order."""
        self.current: list[Start] = []
        """The latest start of each node, by its number."""
        self.begun = 0.0
        """The time at which the cluster had converged."""

    def rng(self, purpose: str) -> Random:
        """Return a separate random generator for a purpose."""
        return Random(f"{self.plan.seed} {purpose}")

    def violate(self, checker: str, text: str) -> None:
        """Report a violation."""
        if len(self.violations) < 50:
            self.violations.append(Violation(checker, text, trio.current_time()))

    @property
    def over_at(self) -> float:
        """The time at which the plan ends."""
        return self.begun + self.plan.seconds

    def up(self) -> list[Start]:
        """Return the running nodes."""
        return [start for start in self.current if start.is_up]

    async def until(self, is_so: Callable[[], bool], *, within: float) -> None:
        """Wait for a condition, for a limited time; the caller checks whether it holds then."""
        for _ in range(round(within / _LOOK_EVERY)):
            if is_so():
                return
            await trio.sleep(_LOOK_EVERY)

    # --- nodes

    async def start_all(self) -> None:
        """Start all nodes, and wait until the cluster has converged."""
        plan = self.plan
        for number in range(plan.nodes):
            (handle,) = await self.cluster.start(
                1,
                services=self._services,
                tags=lambda name: {"zone": f"z{plan.zone_of[int(name[1:])]}"},
                config=config_of(plan),
                snapshot=(lambda name: f"/{name}.snapshot") if plan.snapshots else None,
            )
            self._begin(number, handle)
            for other in range(number):
                self._connect(handle, number, other)
        await self.cluster.converged(within=plan.bound)
        self.begun = trio.current_time()

    def _connect(self, handle: SimulatedNode, number: int, other: int) -> None:
        """Set the latency and loss between a node and an earlier one."""
        plan = self.plan
        factor = 1 if plan.zone_of[number] == plan.zone_of[other] else 3
        low, high = plan.latency
        ends = handle, self.current[other].handle
        self.cluster.set_latency(*ends, low * factor, high * factor, both_ways=True)
        self.cluster.set_loss(*ends, plan.loss, both_ways=True)

    def _services(self, name: str) -> list[object]:
        return [service for load in self.loads for service in load.services(name)]

    def _begin(self, number: int, handle: SimulatedNode) -> None:
        start = Start(number, handle, handle.node, trio.current_time())
        self.starts.append(start)
        self.current[number:] = [start, *self.current[number + 1 :]]
        for load in self.loads:
            load.started(start)

    async def end(self, number: int, how: Callable[[SimulatedCluster, SimulatedNode], Awaitable[None]]) -> None:
        """End a node with a method of the cluster, if it is running."""
        start = self.current[number]
        if start.is_up:
            for load in self.loads:
                load.before_end(start)
            await trio.sleep(_HEAD_START)
            start.is_over = True
            if how is not SimulatedCluster.stop:
                for scope in start.scopes:
                    scope.cancel(reason="the process was killed")
            await how(self.cluster, start.handle)

    async def drain(self, number: int) -> None:
        """Begin to drain a node."""
        start = self.current[number]
        if start.is_up:
            for load in self.loads:
                load.before_drain(start)
            start.drained_at = trio.current_time()
            self.nursery.start_soon(self._drain, start)
        await trio.lowlevel.checkpoint()

    async def _drain(self, start: Start) -> None:
        try:
            await start.node.drain()
        except RuntimeError:
            if start.is_up:
                raise

    async def start_again(self, number: int) -> None:
        """Start a node that has ended; return when it has joined."""
        handle = self.current[number].handle
        while True:
            try:
                await self.cluster.bounce(handle)
            except rpcnet.JoinError:
                self.counts["could not join"] += 1
                await trio.sleep(1)
            else:
                self._begin(number, handle)
                return
