"""Check that nothing is left over, neither in idle nodes nor of nodes that have ended.

The rules of this file:

* A node without callers has no call in flight, no streams except the permanent ones of its connections, and no unsent
  data.
* When all nodes have ended, only the frozen tasks of crashed ones are left, no port, and soon none of their objects.
"""

from __future__ import annotations

import gc
import weakref
from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path

import trio

from rpcnet._net.addresses import parse_address
from rpcnet._net.rpc.client_session import ClientSession
from rpcnet._net.rpc.session import Session
from rpcnet.testing import SimulatedCluster

from .world import Start, World

__all__ = ["check_ended", "check_forgotten", "check_idle", "open_files", "tasks"]

_PATIENCE = 30.0
_FILES = Path("/proc/self/fd")


def tasks(root: trio.lowlevel.Task | None = None) -> set[trio.lowlevel.Task]:
    """Return a task and its descendants; by default, all tasks of this run."""
    root = root or trio.lowlevel.current_root_task()
    found: set[trio.lowlevel.Task] = set()
    waiting = [] if root is None else [root]
    while waiting:
        task = waiting.pop()
        found.add(task)
        waiting += [child for nursery in task.child_nurseries for child in nursery.child_tasks]
    return found


def open_files() -> int:
    """Return the number of open file descriptors; 0 on platforms that do not report it."""
    return sum(1 for _ in _FILES.iterdir()) if _FILES.exists() else 0


async def check_idle(world: World) -> None:
    """Wait until each node has been idle at least once, and report what the others still hold.

    They need not be idle at the same time, because the periodic full-state sync takes seconds on lossy links.
    """
    busy = world.up()

    def are_all_idle() -> bool:
        busy[:] = [start for start in busy if any(_holdings(start))]
        return not busy

    await world.until(are_all_idle, within=_PATIENCE)
    for start in busy:
        for text in _holdings(start):
            world.violate("leftovers", f"{start.name} is idle and has {text}")
    for start in world.up():
        _check_counters(world, start)


def _holdings(start: Start) -> Iterator[str]:
    statistics, endpoint = start.node.statistics(), start.node._running.endpoint
    if statistics.active_calls:
        yield f"{statistics.active_calls} calls of others in flight"
    for node_id, calls in statistics.client.per_node.items():
        if calls.active:
            yield f"{calls.active} calls of its own in flight with {node_id}"
    lasting = Counter(session._link for session in endpoint.sessions() for _ in range(_lanes(session)))
    for session in endpoint.sessions():
        if session.is_closed or session._link is None or not session.link.is_ready:
            continue
        streams = session.link.statistics().open_streams
        if session.calls_in_flight or session.has_unsent or streams > 1 + lasting[session.link]:
            yield (
                f"{session.calls_in_flight} calls, {streams} streams, {session.link.buffered_bytes} bytes unsent "
                f"on a connection with {session.peer_name}"
            )


def _lanes(session: Session) -> int:
    """Return the number of lanes of one direction of a connection.

    The client opens all of them at once, and the server sees them as soon as a later stream is used.
    """
    return len(session._lanes) if isinstance(session, ClientSession) else session._config.lanes


def _check_counters(world: World, start: Start) -> None:
    statistics = start.node.statistics()
    if statistics.quic.engine_errors:
        world.violate("errors inside", f"{start.name} counts {statistics.quic.engine_errors} errors of the engine")
    if statistics.port.datagrams_refused:
        world.violate("datagram size", f"{start.name} has sent {statistics.port.datagrams_refused} that are too large")
    if any(statistics.restarts.values()) and "supervision" not in world.plan.workload:
        world.violate("errors inside", f"{start.name} has restarted {dict(statistics.restarts)}")


async def check_ended(world: World, before: set[trio.lowlevel.Task]) -> None:
    """Stop all nodes gracefully, and report what is left of them.

    Args:
        world: the run.
        before: the tasks that existed before the first node.
    """
    async with trio.open_nursery() as nursery:
        for start in world.up():
            nursery.start_soon(world.end, start.number, SimulatedCluster.stop)
    await trio.sleep(1)
    frozen = [tasks(process.task) for process in world.cluster._trees if process.is_dead and process.task]
    for task in sorted(task.name for task in tasks().difference(before, *frozen)):
        world.violate("leftovers", f"the task {task} is left")
    for start in world.current:
        if world.cluster._network.is_bound(parse_address(start.handle.address)):
            world.violate("leftovers", f"the port of {start.name} is left")
        if start.node._running.endpoint._port.receive() is not None:
            world.violate("leftovers", f"{start.name} has left datagrams in its port")


def check_forgotten(nodes: Iterable[weakref.ref[object]]) -> str | None:
    """Describe the ended nodes that are still in memory after a garbage collection; None if there are none."""
    gc.collect()
    left = [node for ref in nodes if (node := ref()) is not None]
    return f"{len(left)} nodes are still in memory: {left}" if left else None
