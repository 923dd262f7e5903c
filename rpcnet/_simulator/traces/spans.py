"""Reconstructs periods from the entries of a trace, which are only moments. ``timeline_drawing.py`` draws them as bars.

The periods are the attempts of calls, the runs of handlers, and partitions. They are recognized by the fields of the
entries. All entries of one call have the same number in ``cause``.

* An *attempt* is one try of a call, at the caller. It begins with "calls", and ends with "gets" (a result) or "fails".
* A *handler* runs at the server. It begins with "serves", or with "runs" for a periodic method, which has no caller. It
  ends with "returns" (a result), "answers" (with an error) or "cancels".
* A partition begins with the fault "partition", and ends with "repair".

Attempts and handlers are both called *spans*.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from itertools import chain

import attrs

from .faults import FaultsInEffect
from .fields import LinkChange
from .trace import TraceEntry, host_action, link_change, step_action

_OUTCOMES = {"gets": "result", "returns": "result", "fails": "error", "answers": "error", "cancels": "error"}
"""The outcome of a span, by the action of the step that ends it."""


@attrs.define(eq=False)
class CallSpan:
    """An attempt at its caller, or a handler at its server."""

    entries: list[TraceEntry]
    """The entry with which the span begins and, if it is known, the entry with which the span ends."""
    caller: TraceEntry | None = None
    """For a handler, the entry with which the latest attempt of its call began."""
    is_repeated: bool = False
    """Whether another handler has run for the same call."""

    @property
    def is_handler(self) -> bool:
        return step_action(self.entries[0]) != "calls"

    @property
    def outcome(self) -> str:
        """``"result"``, ``"error"`` or ``"unfinished"``."""
        return _OUTCOMES.get(step_action(self.entries[-1]), "unfinished")

    @property
    def end(self) -> float:
        """The time at which the span ends; infinity if the trace does not show its end."""
        return self.entries[-1].at if len(self.entries) > 1 else math.inf


def call_spans(entries: Iterable[TraceEntry]) -> list[CallSpan]:
    """Return the attempts and handlers, in the order in which they begin. A crash ends all spans of its node."""
    spans: list[CallSpan] = []
    # The spans that have not ended: by node, and then by the number of the call and whether they are attempts.
    open_spans: dict[str, dict[tuple[int, bool], list[CallSpan]]] = {}
    # By the number of a call: the entry that began its latest attempt, and the span of its first handler.
    latest_attempts: dict[int, TraceEntry] = {}
    first_handlers: dict[int, CallSpan] = {}
    for entry in entries:
        open_here = open_spans.setdefault(entry.node, {})
        action = step_action(entry)
        is_of_attempt = action in ("calls", "gets", "fails")
        key = (entry.cause, is_of_attempt)
        if host_action(entry) == "crash":
            # The node has died, which ends all its spans.
            for span in chain.from_iterable(open_spans.pop(entry.node).values()):
                span.entries.append(entry)
        elif action in ("calls", "serves", "runs"):
            # A span begins.
            span = CallSpan([entry])
            spans.append(span)
            open_here.setdefault(key, []).append(span)
            if span.is_handler:
                span.caller = latest_attempts.get(entry.cause)
                first = first_handlers.setdefault(entry.cause, span)
                if first is not span:
                    first.is_repeated = span.is_repeated = True
            else:
                latest_attempts[entry.cause] = entry
        elif action in _OUTCOMES and open_here.get(key):
            # A span ends. If the call has several open spans here, the entry does not say which, so take the oldest.
            oldest = open_here[key].pop(0)
            oldest.entries.append(entry)
    return spans


def cuts(faults: Iterable[TraceEntry], nodes: list[str]) -> Iterator[tuple[float, float, str, list[str]]]:
    """Yield each period in which a node cannot reach some other nodes, as (start, end, node, the other nodes)."""
    in_effect = FaultsInEffect(nodes)
    since = 0.0  # The time of the latest change of the cuts.
    # This ends the partitions that were never repaired.
    final_repair = TraceEntry(math.inf, "network", "repair", fields=LinkChange("repair"))
    for fault in (*faults, final_repair):
        change = link_change(fault)
        if change is None or change.operation not in ("partition", "repair"):
            continue
        # Yield the period that ends with this fault, and then apply the fault.
        if fault.at > since:
            for node in nodes:
                unreachable = [peer for peer in nodes if peer != node and (node, peer) in in_effect.cut]
                if unreachable:
                    yield since, fault.at, node, unreachable
        since = fault.at
        in_effect.apply(fault)
