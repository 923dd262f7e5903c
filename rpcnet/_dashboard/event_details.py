"""Writes the second line of an event on the dashboard, which explains the event in plain words.

The line is made from the event's fields. The text that a node sends with an event is meant for logs, and depends on the
node's version, so it is only used for the events that this file does not know.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any

from rpcnet._builtin.admin_contract import EventReport
from rpcnet._core.registry.readiness import ALL_SERVICES, NOT_READY_TAG

_NO_ANSWER = re.compile(r"no answer to (\d+) accusers \(.*\), and no refutation for (\S+) s")
"""The usual ``reason`` of ``NodeFailed``. Its groups are the number of members that got no answer, and the seconds."""


def detail_of(event: EventReport) -> str:
    """Return what an event says beyond its kind and its member; it may be empty."""
    match event.kind, event.fields:
        case "NodeSuspected", {"accusers": [*accusers]}:
            return f"it did not answer {_members(len(accusers))}"
        case "NodeFailed", {"reason": str(reason)} if no_answer := _NO_ANSWER.fullmatch(reason):
            n_accusers, seconds = no_answer.groups()
            return f"it did not answer {_members(int(n_accusers))}, and stayed silent for {seconds} s"
        case "NodeUpdated", {"previous": dict(old), "node": dict(new)}:
            return "; ".join([*_changed_state(old, new), *_changed_tags(old["tags"], new["tags"])])
        case "UserEvent" | "QueryReceived", _:
            return ""  # The first line already shows the whole text.
        case _:
            return event.text.partition(": ")[2]  # The text after the kind and the member.


def _members(count: int) -> str:
    return "1 member" if count == 1 else f"{count} members"


def _changed_state(old: Mapping[str, Any], new: Mapping[str, Any]) -> Iterator[str]:
    if old["address"] != new["address"]:
        yield f"moved to {new['address']}"
    if old["services"] != new["services"]:
        yield f"now serves {', '.join(new['services']) or 'nothing'}"
    if old["stall"] != new["stall"]:
        yield f"slow to respond, by up to {new['stall']:g} s" if new["stall"] else "responds in time again"
    if old["is_halted"] != new["is_halted"]:
        yield "no longer writable, because of a partition" if new["is_halted"] else "writable again"


def _changed_tags(old: Mapping[str, str], new: Mapping[str, str]) -> Iterator[str]:
    """Describe each changed tag. The internal tag that lists the services that are not ready is put into words."""
    for name in sorted({*old, *new}):
        value = new.get(name)
        if value == old.get(name):
            continue
        if name != NOT_READY_TAG:
            yield f"tag {name} removed" if value is None else f"tag {name}={value}"
        elif value is None:
            yield "ready for calls"
        elif value == ALL_SERVICES:
            yield "not ready for calls"
        else:
            yield f"not ready for calls of {value.replace(',', ', ')}"
