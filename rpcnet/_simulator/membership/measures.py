"""Computes what the membership simulator measures, from the records of a finished run.

``figures.py`` defines the *measures*. For example, ``all_know`` is the time until every node knows that some node has
ended. A run yields a list of *samples* for each measure. Most samples are the seconds from a fault until the nodes have
reacted to it, and are infinite if that never happened.

The ``World`` of the run has three records. In all three, the *observer* is the node that sees or reports something, and
the *subject* is the node that this is about:

* ``world.log`` has every change of the state, such as alive or failed, in which an observer sees a subject.
* ``world.updates`` says when an observer has learned a subject's new tags.
* ``world.notes`` has the other events that nodes have reported, such as a detected partition.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

from rpcnet.events import (
    LinkDegraded,
    LocalDegraded,
    PartitionDetected,
    PartitionStatus,
)

from . import state_log
from .figures import MEASURES
from .network import Traffic
from .scenario import Block, BusyLoop, Fault, HostGone, Leave, Partition, ProcessKilled, Restart, Scenario, UpdateTags
from .state_log import Change
from .world import World

Samples = dict[str, list[float]]

_MINORITY_STATUSES = (PartitionStatus.MINORITY, PartitionStatus.ISOLATED)


def measure(scenario: Scenario, world: World, versions: Mapping[int, int], start: Traffic) -> dict[str, list[float]]:
    """Return the samples of all measures for a finished run.

    Args:
        scenario: the scenario that was run.
        world: the final state of the run.
        versions: for each ``UpdateTags``, by its index among the faults, the metadata version that it has produced.
        start: the counters of traffic at the time when the measurement began.
    """
    samples: Samples = {name: [] for name in MEASURES}
    _measure_traffic(scenario, world, start, samples)
    samples["false_deaths"].append(float(len(world.false_deaths)))
    minutes = (scenario.seconds - scenario.settle) / 60
    samples["suspicions"].append(len(world.suspicions) / scenario.nodes / minutes)
    if scenario.start == "joining":
        samples["complete"].append(_until_complete(world, 0.0))
    for index, fault in enumerate(scenario.faults):
        _measure_fault(fault, world, versions.get(index, math.inf), samples)
    return {name: values for name, values in samples.items() if values}


def _measure_traffic(scenario: Scenario, world: World, start: Traffic, samples: Samples) -> None:
    """Add the samples for traffic, each per node and second. The first ``scenario.settle`` seconds do not count."""
    end = world.network.traffic
    node_seconds = scenario.nodes * (scenario.seconds - scenario.settle)
    streamed = end.stream_bytes - start.stream_bytes
    samples["datagrams"].append((end.datagrams - start.datagrams) / node_seconds)
    samples["stream_bytes"].append(streamed / node_seconds)
    samples["bytes"].append((end.bytes - start.bytes + streamed) / node_seconds)


def _measure_fault(fault: Fault, world: World, version: float, samples: Samples) -> None:
    """Add the samples of one fault. ``version`` only matters for ``UpdateTags``."""
    match fault:
        case HostGone() | ProcessKilled() | Leave():
            _measure_end(fault, world, samples)
        case UpdateTags():
            samples["spread"] += _arrivals(fault, version, world)
        case Partition():
            _measure_partition(fault, world, samples)
        case Restart():
            # The nodes restart one after the other within `within` seconds, and each is down for `down` seconds.
            last_start = fault.at + max(fault.within, fault.down)
            samples["complete"].append(_until_complete(world, last_start))
        case Block():
            samples["link_degraded"].append(float(_is_link_reported(fault, world)))
        case BusyLoop():
            reported = any(
                note.observer == fault.node and isinstance(note.event, LocalDegraded) for note in world.notes
            )
            samples["degraded"].append(float(reported))


def _witnesses(world: World, subject: int) -> list[int]:
    """Return the numbers of the nodes that are running at the end, except the subject."""
    return [host.number for host in world.live() if host.number != subject]


def _measure_end(fault: HostGone | ProcessKilled | Leave, world: World, samples: Samples) -> None:
    """Add the samples for a node that has ended: how long each other node took to know it."""
    final_state = state_log.LEFT if isinstance(fault, Leave) else state_log.FAILED
    # For each observer, the time since which it has seen the node in that state.
    since = world.log.since(fault.node, (final_state,), after=fault.at)
    known = [since.get(number, math.inf) - fault.at for number in _witnesses(world, fault.node)]
    samples["known"] += known
    samples["all_know"].append(max(known, default=math.inf))
    if isinstance(fault, Leave):
        failed = any(
            change.subject == fault.node and change.state == state_log.FAILED for change in world.log.changes()
        )
        samples["failed_leavers"].append(float(failed))


def _arrivals(fault: UpdateTags, version: float, world: World) -> list[float]:
    """Return for each other node the seconds until it had this version of the changed tags, or a later version."""
    arrived_at: dict[int, float] = {}
    for at, observer, subject, seen_version in world.updates:
        if subject == fault.node and seen_version >= version:
            arrived_at.setdefault(observer, at)
    return [arrived_at.get(number, math.inf) - fault.at for number in _witnesses(world, fault.node)]


def _seconds_until(moment: float | None, start: float) -> float:
    """Return the seconds from ``start`` to a moment; infinity for None, which means that the moment never came."""
    return math.inf if moment is None else moment - start


def _until_complete(world: World, start: float) -> float:
    """Return the seconds from ``start`` until all running nodes see each other as alive, with their latest boot ids.

    A node's boot id grows with each start. So an observer does not count while it only knows the node's previous life.
    """
    boots = [world.hosts[number].local.boot_id if number in world.hosts else 0 for number in range(world.n_nodes)]
    live = [number in world.hosts and world.hosts[number].is_up for number in range(world.n_nodes)]

    def holds(change: Change) -> bool:
        return change.state == state_log.ALIVE and change.boot_id == boots[change.subject]

    moment = world.log.first_moment(
        lambda observer, subject: live[observer] and live[subject], holds, after=start, initially=False
    )
    return _seconds_until(moment, start)


def _measure_partition(fault: Partition, world: World, samples: Samples) -> None:
    """Add the samples ``separate``, ``healed`` and ``minority`` of one partition."""
    side_of = {node: side for side, nodes in enumerate(fault.sides) for node in nodes}
    end = fault.at + fault.seconds

    # `first_moment` takes two functions: which pairs of nodes matter, and what must hold for each of these pairs.
    # The sides have separated when every node sees all nodes of the other sides as failed.
    separated_at = world.log.first_moment(
        lambda observer, subject: side_of[observer] != side_of[subject],
        lambda change: change.state == state_log.FAILED,
        after=fault.at,
        initially=False,
    )
    if separated_at is not None and separated_at > end:
        separated_at = None  # The sides did not separate while the partition lasted.
    samples["separate"].append(_seconds_until(separated_at, fault.at))

    # The cluster has healed when all running nodes see each other as alive. `first_moment` replays the whole log, so
    # `initially` says whether the condition held at the start of the run.
    healed_at = world.log.first_moment(
        lambda observer, subject: world.hosts[observer].is_up and world.hosts[subject].is_up,
        lambda change: change.state == state_log.ALIVE,
        after=end,
        initially=world.log.converged,
    )
    samples["healed"].append(_seconds_until(healed_at, end))
    samples["minority"].append(_until_minority(fault, side_of, world))


def _until_minority(fault: Partition, side_of: Mapping[int, int], world: World) -> float:
    """Return the seconds until every node outside the largest side has reported that it is in a minority."""
    largest = fault.groups.index(max(fault.groups))  # `groups` has the size of each side.
    reported_at: dict[int, float] = {}
    for note in world.notes:
        is_reported = isinstance(note.event, PartitionDetected) and note.event.status in _MINORITY_STATUSES
        if is_reported and fault.at <= note.at <= fault.at + fault.seconds:
            reported_at.setdefault(note.observer, note.at)
    minority = [number for number, side in side_of.items() if side != largest]
    return max((reported_at.get(number, math.inf) - fault.at for number in minority), default=math.nan)


def _is_link_reported(fault: Block, world: World) -> bool:
    """Return whether one of the two nodes of a blocked link has reported that link as degraded."""
    ends = {fault.source, fault.destination}
    return any(
        isinstance(note.event, LinkDegraded)
        and note.at >= fault.at
        and {note.observer, world.number(note.event.node.id)} == ends
        for note in world.notes
    )
