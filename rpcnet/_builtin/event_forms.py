"""Formats cluster events for output: as a human-readable line, or as JSON-compatible data for programs.

``Admin.events`` sends both forms, and the command line prints them.

The rules of this file:

* A line starts with the event's class and, if the event is about one node, with the name of that node, so that both can
  be searched for. For example: ``NodeJoined worker-3 at 10.0.0.3:7946``.
* The data has every field of the event under its own name, with bytes in base64.
* Trio's time has no meaning outside the process, so such fields are left out. The code that prints the event adds the
  field ``time`` instead, in UTC.
"""

from __future__ import annotations

import base64
import datetime as dt
import enum
from collections.abc import Iterable, Mapping
from typing import Any

import attrs

from rpcnet.events import (
    ClusterEvent,
    EventsDropped,
    LinkDegraded,
    LocalDegraded,
    NameConflictDetected,
    NodeEvent,
    NodeFailed,
    NodeInfo,
    NodeSuspected,
    NodeUpdated,
    PartitionDetected,
    PartitionHealed,
    PartitionSuspected,
    QueryReceived,
    SelfIsolated,
    UserEvent,
    WritableChanged,
)

_MOST_NAMES = 8
"""The most nodes that a line lists by name."""


def as_line(event: ClusterEvent) -> str:
    """Return a one-line description of an event."""
    about = f" {event.node.name}" if isinstance(event, (NodeEvent, LinkDegraded, NameConflictDetected)) else ""
    return f"{type(event).__name__}{about}{_details(event)}"


def _details(event: ClusterEvent) -> str:
    """Return the part of an event's line that follows its class and its node."""
    match event:
        case NodeFailed() | LinkDegraded():
            return f": {event.reason}"
        case NodeSuspected():
            return f": phi {event.phi:.1f}, missed by {len(event.accusers)}"
        case NodeUpdated(node=node):
            return f": {_difference(event.previous, node)}"
        case NodeEvent(node=node):
            return f" at {node.address}"
        case NameConflictDetected():  # `is_lost` means that this node has to give the name up.
            return f": another node at {event.address} has this name{', and keeps it' if event.is_lost else ''}"
        case UserEvent() | QueryReceived():
            return f" {event.name}: {event.payload!r}" if event.payload else f" {event.name}"
        case PartitionSuspected():
            return f": lost {_names(event.lost)}"
        case PartitionDetected():
            return f": {event.status.value}, unreachable are {_names(event.unreachable)}"
        case PartitionHealed():
            return f": back are {_names(event.merged)}"
        case _:
            return _local_details(event)


def _local_details(event: ClusterEvent) -> str:
    """Return the details of an event that is about the reporting node itself."""
    match event:
        case WritableChanged():
            return f": {'writable' if event.writable else 'not writable'}"
        case SelfIsolated():
            return f": {len(event.failed)} nodes do not answer"
        case LocalDegraded():
            culprit = f" in {event.handler}" if event.handler else ""
            return f": stops for {event.stall:g} s{culprit}"
        case EventsDropped():
            return f" {event.count}"
        case _:
            return ""


def _names(nodes: Iterable[NodeInfo]) -> str:
    names = [node.name for node in nodes]
    more = [f"{len(names) - _MOST_NAMES} more"] if len(names) > _MOST_NAMES else []
    return ", ".join([*names[:_MOST_NAMES], *more]) or "none"


def _difference(old: NodeInfo, new: NodeInfo) -> str:
    """Describe what has changed about a node, as in ``tag zone 'eu' -> 'us'``."""
    compared: list[tuple[str, object, object]] = [
        ("address", old.address, new.address),
        ("services", list(old.services), list(new.services)),
    ]
    compared += [(f"tag {key}", old.tags.get(key), new.tags.get(key)) for key in sorted({*old.tags, *new.tags})]
    compared += [
        ("seconds that its loop stalls", old.stall, new.stall),
        ("halted by a partition", old.is_halted, new.is_halted),
        ("halted because others are", old.is_following, new.is_following),
    ]
    different = (f"{what} {was!r} -> {now!r}" for what, was, now in compared if was != now)
    return ", ".join(different) or "the same address, services and tags as before"


def as_data(event: ClusterEvent) -> dict[str, Any]:
    """Return the fields of an event, without its time, as JSON-compatible data."""
    fields = attrs.asdict(event, value_serializer=lambda _, __, value: plain(value))
    for name in ("at", "cause", "deadline"):  # These are only meaningful inside this process.
        fields.pop(name, None)
    return fields


def timed(kind: str, fields: Mapping[str, Any], *, age: float, now: dt.datetime) -> dict[str, Any]:
    """Return an event as it is printed: its kind, its time and its fields.

    Args:
        kind: the name of the event's class.
        fields: the result of :func:`as_data`.
        age: seconds since the event happened.
        now: the current time of day.
    """
    time = (now - dt.timedelta(seconds=age)).isoformat(timespec="milliseconds")
    return {"event": kind, "time": time, **fields}


def plain(value: Any) -> Any:
    """Return a value as JSON-compatible data: enums by value, bytes as base64, mappings as dictionaries."""
    match value:
        case enum.Enum():
            return value.value
        case bytes():
            return base64.b64encode(value).decode()
        case Mapping():
            return dict(value)
    return value
