"""Run a plan on the whole stack, and report the result.

The rules of this file:

* All loads and faults run together until the time of the plan is over. After the last fault, all views must agree
  within a limited time, even if calls are still running. Then every call must end, the views must still agree, the
  nodes must become idle, and nothing may be left when they have ended.
* Every exception from the cluster or from a load is a violation.
"""

from __future__ import annotations

import hashlib
import time
import traceback
import weakref
from collections import Counter
from collections.abc import Mapping

import attrs
import trio

from rpcnet.testing import SimulatedCluster, run

from . import faults, leftovers
from .caching import Caching
from .calls import Calls
from .membership import Membership, Tags
from .messages import Messages
from .monitors import logged_errors, watched_machines
from .outsiders import Outsiders
from .plans import WORKLOADS, Plan
from .streams import Streams
from .supervision import Supervision
from .world import Load, Violation, World

__all__ = ["LOADS", "Report", "play"]

LOADS: Mapping[str, type[Load]] = {
    "cache": Caching,
    "calls": Calls,
    "messages": Messages,
    "outsiders": Outsiders,
    "streams": Streams,
    "supervision": Supervision,
    "tags": Tags,
}
"""All loads, by name."""

_LIMIT = 3600.0


@attrs.frozen
class Report:
    """The result of one run."""

    plan: Plan
    """The plan."""
    violations: tuple[Violation, ...]
    """The violations."""
    counts: Mapping[str, int] = attrs.field(hash=False)
    """Counters: ``faults``, ``calls`` and others."""
    virtual_seconds: float
    """The duration in virtual time."""
    cpu_seconds: float
    """The CPU time."""
    digest: str
    """A hash of the trace; equal for equal plans."""


def play(plan: Plan) -> Report:
    """Run a plan once."""
    begun, files = time.process_time(), leftovers.open_files()
    found: list[Violation] = []
    digest, ended_at, counts, nodes = _run(plan, found)
    for left in (leftovers.check_forgotten(nodes), _files_left(files)):
        if left is not None and not found:
            found.append(Violation("leftovers", left, ended_at))
    return Report(plan, tuple(found), counts, ended_at, time.process_time() - begun, digest)


def _files_left(before: int) -> str | None:
    after = leftovers.open_files()
    return f"{after} file descriptors, {before} before" if after > before else None


def _run(plan: Plan, found: list[Violation]) -> tuple[str, float, Counter[str], list[weakref.ref[object]]]:
    """Run a plan; return the hash of its trace, its end, its counters and its nodes."""
    counts: Counter[str] = Counter()
    nodes: list[weakref.ref[object]] = []
    ended_at = 0.0

    async def scenario(cluster: SimulatedCluster) -> None:
        nonlocal ended_at
        before = leftovers.tasks()
        async with trio.open_nursery() as nursery:
            world = World(cluster, plan, nursery)
            try:
                with watched_machines(), logged_errors(lambda text: world.violate("log", text)):
                    await _play(world, before)
            finally:
                ended_at = trio.current_time()
                found.extend(world.violations)
                counts.update(world.counts)
                nodes.extend(weakref.ref(start.node) for start in world.starts)
            nursery.cancel_scope.cancel()

    try:
        reads_clock = "cache" in WORKLOADS[plan.workload].loads  # its versions contain the time
        allowed = (Exception,) if reads_clock else ()  # logged_errors reports the unexpected ones
        trace = run(scenario, seed=plan.seed, limit=_LIMIT, strict=reads_clock, allow_errors=allowed)
    except Exception as error:  # noqa: BLE001 - reported as a violation
        text = "".join(traceback.format_exception(error)).strip()
        found.append(Violation("nothing is raised", text, ended_at))
        return "", ended_at, counts, []
    digest = hashlib.blake2b("\n".join(map(str, trace)).encode(), digest_size=8).hexdigest()
    return digest, ended_at, counts, nodes


async def _play(world: World, before: set[trio.lowlevel.Task]) -> None:
    names = WORKLOADS[world.plan.workload].loads
    world.loads = [Membership(world), *(LOADS[name](world) for name in names)]
    await world.start_all()
    await _trouble(world)
    await _settle(world)
    await leftovers.check_ended(world, before)
    for load in world.loads:
        load.ended()


async def _trouble(world: World) -> None:
    """Run loads and faults until all have ended."""
    with trio.move_on_after(world.plan.seconds + 2 * world.plan.bound) as scope:
        async with trio.open_nursery() as nursery:
            for load in world.loads:
                nursery.start_soon(load.run)
            await faults.play(world, world.plan.faults)
            await trio.sleep_until(world.over_at)
            await _converge(world, "after the last fault")
    if scope.cancelled_caught:
        world.violate("everything ends", "loads or faults have not ended")


async def _settle(world: World) -> None:
    """Check the state after all faults have ended."""
    await _converge(world, "after the last call")
    for load in world.loads:
        await load.settled()
    await leftovers.check_idle(world)


async def _converge(world: World, when: str) -> None:
    try:
        await world.cluster.converged(within=world.plan.bound)
    except AssertionError as error:
        world.violate("convergence", f"{when}: {error}")
