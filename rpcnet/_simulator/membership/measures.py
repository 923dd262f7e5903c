"""Computes what the membership simulator measures, from the records of a finished run.

``figures.py`` defines the *measures*, such as ``all_know``. A run yields a list of *samples* for each measure. Most are
the seconds from a fault until the nodes have reacted to it, and are infinite if that never happened. They come from
``world.log``, which has every change of the state in which one node, the *observer*, sees another, the *subject*.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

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

_OF_FEWER = (PartitionStatus.MINORITY, PartitionStatus.ISOLATED)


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
        samples["complete"].append(_until_complete(world, 0.0, 0.0))
    for place, fault in enumerate(scenario.faults):
        _measure_fault(fault, world, versions.get(place, math.inf), samples)
    return {name: found for name, found in samples.items() if found}


def _measure_traffic(scenario: Scenario, world: World, start: Traffic, samples: Samples) -> None:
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
            last = fault.at + max(fault.within, fault.down)
            samples["complete"].append(_until_complete(world, last, last))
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
    ends = (state_log.LEFT,) if isinstance(fault, Leave) else (state_log.FAILED,)
    since = world.log.since(fault.node, ends, after=fault.at)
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


def _since(moment: float | None, start: float) -> float:
    return math.inf if moment is None else moment - start


def _until_complete(world: World, start: float, after: float) -> float:
    boots = [world.hosts[number].local.boot_id if number in world.hosts else 0 for number in range(world.n_nodes)]
    live = [number in world.hosts and world.hosts[number].is_up for number in range(world.n_nodes)]

    def holds(change: Change) -> bool:
        return change.state == state_log.ALIVE and change.boot_id == boots[change.subject]

    moment = world.log.first_moment(lambda o, s: live[o] and live[s], holds, after=after, initially=False)
    return _since(moment, start)


def _measure_partition(fault: Partition, world: World, samples: Samples) -> None:
    side = [group for _, group in sorted((node, group) for group, nodes in enumerate(fault.sides) for node in nodes)]
    end = fault.at + fault.seconds
    separate = world.log.first_moment(
        lambda o, s: side[o] != side[s],
        lambda change: change.state == state_log.FAILED,
        after=fault.at,
        initially=False,
    )
    samples["separate"].append(_since(separate if separate is None or separate <= end else None, fault.at))
    healed = world.log.first_moment(
        lambda o, s: world.hosts[o].is_up and world.hosts[s].is_up,
        lambda change: change.state == state_log.ALIVE,
        after=end,
        initially=world.log.converged,
    )
    samples["healed"].append(_since(healed, end))
    samples["minority"].append(_until_minority(fault, side, world))


def _until_minority(fault: Partition, side: Sequence[int], world: World) -> float:
    largest = fault.groups.index(max(fault.groups))
    said: dict[int, float] = {}
    for note in world.notes:
        is_reported = isinstance(note.event, PartitionDetected) and note.event.status in _OF_FEWER
        if is_reported and fault.at <= note.at <= fault.at + fault.seconds:
            said.setdefault(note.observer, note.at)
    inside = [number for number, group in enumerate(side) if group != largest]
    return max((said.get(number, math.inf) - fault.at for number in inside), default=math.nan)


def _is_link_reported(fault: Block, world: World) -> bool:
    """Return whether one of the two nodes of a blocked link has reported that link as degraded."""
    ends = {fault.source, fault.destination}
    return any(
        isinstance(note.event, LinkDegraded)
        and note.at >= fault.at
        and {note.observer, world.number(note.event.node.id)} == ends
        for note in world.notes
    )
