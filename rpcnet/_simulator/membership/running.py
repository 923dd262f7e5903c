"""``simulate``, which runs one ``Scenario`` of the membership simulator with one seed.

It creates a ``World``, which holds the simulated nodes, their network and the clock. It lets the cluster settle,
schedules the faults of the scenario, runs the world to the end, and computes the measurements. Each *measure*, such as
the time until all nodes know of a failure, gets a list of *samples* (``figures.py``).

The ``_plan*`` functions do not apply a fault. They schedule its steps with ``world.at(time, action)``.
"""

from __future__ import annotations

import gc
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial

import attrs

from rpcnet.config import NodeConfig

from .figures import statistic
from .measures import measure
from .scenario import (
    Block,
    BusyLoop,
    Fault,
    HostGone,
    Leave,
    Partition,
    Pause,
    ProcessKilled,
    Restart,
    Scenario,
    UpdateTags,
)
from .state_log import StateLog
from .world import World

_JOIN_INTERVAL = 0.05
"""Nodes that start by joining all start within this many seconds."""


@attrs.frozen
class SimulationResult:
    """The result of one run."""

    scenario: Scenario
    seed: int
    """The seed of the run."""
    samples: Mapping[str, tuple[float, ...]]
    """The samples, by measure."""
    trace_hash: int
    """A hash of all events; equal for equal runs."""
    beliefs: StateLog | None = attrs.field(default=None, repr=False, eq=False)
    """The states in which nodes saw each other; None if they were not recorded."""
    core_seconds: float = attrs.field(default=0.0, eq=False)
    """The CPU time of the run, in seconds of one core."""

    def value(self, name: str) -> float:
        """Return a statistic of a measure, as in ``"all_know.p50"``; NaN without samples."""
        return statistic(name, self.samples)


def config_of(scenario: Scenario) -> NodeConfig:
    """Return the settings of a scenario's nodes."""
    profiles: dict[str, Callable[[], NodeConfig]] = {
        "local": NodeConfig.local,
        "lan": NodeConfig.lan,
        "wan": NodeConfig.wan,
    }
    return profiles[scenario.profile]()


def simulate(
    scenario: Scenario, *, seed: int = 0, config: NodeConfig | None = None, keeps_beliefs: bool = True
) -> SimulationResult:
    """Run a scenario in virtual time. Synchronous.

    Args:
        scenario: the scenario to run.
        seed: determines everything that is random.
        config: overrides the settings from the scenario's profile.
        keeps_beliefs: whether to record in which states nodes see each other, for a plot.

    Raises:
        InvariantBroken: an invariant was violated.
    """
    began = time.process_time()
    with _without_collector():
        world = World(
            seed,
            scenario.nodes,
            config=config or config_of(scenario),
            latency=scenario.latency,
            loss=scenario.loss,
            duplication=scenario.duplication,
            zones=scenario.zones,
            converged=scenario.start == "converged",
        )
        if scenario.start == "joining":
            _start_joining(world)

        # Nothing that happens while the cluster settles is measured.
        world.run_to(scenario.settle)
        world.suspicions.clear()
        traffic_before = attrs.evolve(world.network.traffic)  # This makes a copy.

        # Each change of tags will note its version here, under the index of its fault. `measure` can then tell when
        # that change has arrived at the other nodes.
        versions: dict[int, int] = {}
        for index, fault in enumerate(scenario.faults):
            _plan(world, index, fault, versions)
        world.run_to(scenario.seconds)
        world.check_probes()  # This raises if some node has left a live member unprobed for too long.
        samples = measure(scenario, world, versions, traffic_before)
    return SimulationResult(
        scenario,
        seed,
        {name: tuple(values) for name, values in samples.items()},
        world.trace_hash,
        world.log if keeps_beliefs else None,
        time.process_time() - began,
    )


@contextmanager
def _without_collector() -> Iterator[None]:
    """Disable the garbage collector. It would scan millions of objects in vain, because the garbage has no cycles."""
    was_on = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_on:
            gc.enable()


def _start_joining(world: World) -> None:
    """Schedule the start of all nodes. Node 0 founds the cluster."""
    for number in range(world.n_nodes):
        seeds = world.seeds_of(number) if number else ()
        world.at(number * _JOIN_INTERVAL / world.n_nodes, partial(world.start, number, seeds=seeds))


# --- faults


def _plan(world: World, index: int, fault: Fault, versions: dict[int, int]) -> None:
    """Schedule a fault and its end. ``UpdateTags`` will store the new metadata version in ``versions[index]``."""
    match fault:
        case HostGone():
            world.at(fault.at, lambda: world.crash(fault.node))
        case ProcessKilled():
            world.at(fault.at, lambda: world.kill(fault.node))
        case Pause():
            world.at(fault.at, lambda: world.pause(fault.node, fault.seconds))
        case BusyLoop():
            _plan_busy_loop(world, fault)
        case Block():
            world.at(fault.at, lambda: world.block(fault.source, fault.destination))
            world.at(fault.at + fault.seconds, lambda: world.network.unblock(fault.source, fault.destination))
        case Partition():
            world.at(fault.at, lambda: world.partition(*fault.sides))
            world.at(fault.at + fault.seconds, world.unite)
        case Restart():
            _plan_restart(world, fault)
        case Leave():
            _plan_command(world, fault, world.leave)
        case UpdateTags():
            _plan_command(world, fault, lambda node: versions.update({index: world.update_tags(node)}))


def _plan_command(world: World, fault: Leave | UpdateTags, command: Callable[[int], None]) -> None:
    """Schedule something that a node does itself. A paused node does it when it resumes, and a dead node never."""
    world.at(fault.at, lambda: world.when_running(world.hosts[fault.node], lambda: command(fault.node)))


def _plan_busy_loop(world: World, fault: BusyLoop) -> None:
    """Schedule the first of a series of pauses. Each pause schedules the next.

    For ``fault.seconds`` in all, the node alternately pauses for ``fault.hold`` and runs for ``fault.rest`` seconds.
    """

    def hold() -> None:
        world.pause(fault.node, fault.hold, handler="busy")  # The node blames an RPC handler of this name.
        following = world.now + fault.hold + fault.rest
        if following < fault.at + fault.seconds:
            world.at(following, hold)

    if fault.seconds:
        world.at(fault.at, hold)


def _plan_restart(world: World, fault: Restart) -> None:
    """Restart all nodes at even intervals, so that the last node is up again after ``fault.within`` seconds."""
    n_nodes = world.n_nodes
    step = max(0.0, fault.within - fault.down) / max(1, n_nodes - 1)
    for number in range(n_nodes):
        at = fault.at + number * step
        world.at(at, partial(world.kill, number))
        world.at(at + fault.down, partial(world.start, number, seeds=world.seeds_of(number)))
