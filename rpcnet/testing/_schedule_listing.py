"""Writes the fault schedules of a failed run as Python code, which a user can paste into a test."""

from __future__ import annotations

import textwrap
from collections.abc import Iterable, Iterator, Sequence

import attrs

from ._schedules import ClusterFault, FaultSchedule

_MAX_NAMED = 12
"""Up to this many faults, each has a line of its own, and its fields have names."""
_MAX_LISTED = 200
_WIDTH = 116


def listing(played: Iterable[tuple[float, FaultSchedule]], ended_at: float, nodes: Sequence[str]) -> Iterator[str]:
    """Yield the lines that show each schedule, given the time at which it began, up to the end of the run.

    ``nodes`` has the names of the nodes in the order of their numbers.
    """
    for began_at, schedule in played:
        faults = _until(schedule, ended_at - began_at)
        if len(faults) > _MAX_LISTED:
            yield f"The schedule that began at {began_at:.4f} has {len(faults)} faults, which are too many to list."
        elif faults:
            yield f"The faults, whose times count from {began_at:.4f}:"
            yield f"FaultSchedule({schedule.nodes}, ["
            if len(faults) <= _MAX_NAMED:
                yield from (f"    {_code(fault, has_names=True)}," for fault in faults)
            else:
                yield from _packed(f"{_code(fault, has_names=False)}," for fault in faults)
            yield "])"
            yield from _legend(nodes[: schedule.nodes])


def _legend(nodes: Sequence[str]) -> list[str]:
    """Return the lines that tell the name of each node's number. The default names need no such lines."""
    if all(name == f"n{number}" for number, name in enumerate(nodes)):
        return []
    legend = ", ".join(f"{number}={name}" for number, name in enumerate(nodes))
    return textwrap.wrap(f"The numbers of the nodes: {legend}", _WIDTH, break_on_hyphens=False)


def _until(schedule: FaultSchedule, seconds: float) -> list[ClusterFault]:
    """Return the faults that have begun within some seconds, and the next fault after them.

    Without that next fault, ``play`` could return before the time of the failure, and the scenario would go on early.
    """
    later = [fault for fault in schedule.faults if fault.at > seconds]
    following = min(later, key=lambda fault: fault.at, default=None)
    return [fault for fault in schedule.faults if fault.at <= seconds or fault is following]


def _code(fault: ClusterFault, *, has_names: bool) -> str:
    """Return the expression for a fault, without the fields that have their default values."""
    arguments = []
    for field in attrs.fields(type(fault)):
        value = getattr(fault, field.name)
        if value == field.default:
            has_names = True  # The fields after an omitted field need their names.
        elif has_names or field.default is not attrs.NOTHING:
            arguments.append(f"{field.name}={value!r}")
        else:
            arguments.append(repr(value))
    return f"{type(fault).__name__}({', '.join(arguments)})"


def _packed(items: Iterable[str]) -> Iterator[str]:
    """Yield indented lines, each with as many items as fit."""
    line = "   "
    for item in items:
        if line.strip() and len(line) + len(item) >= _WIDTH:
            yield line
            line = "   "
        line += f" {item}"
    yield line
