"""Reconstructs periods from the entries of a trace, which are only moments. ``timeline_drawing.py`` draws them as bars.

The periods are the attempts of calls, the runs of handlers, and partitions. They are recognized by the first word of an
entry's text, which ``rpcnet.testing`` writes. All entries of one call have the same number in ``cause``:

* An *attempt*, at the caller, begins with "calls", and ends with "gets" or "fails".
* A *handler*, at the server, begins with "serves" or "runs", and ends with "returns", "answers" or "cancels".
* A partition begins with the fault "partition", and ends with "repair".
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Iterator
from itertools import product

import attrs

from .trace import TraceEntry

_NAME = re.compile(r"[^\s,'\[\]]+")
"""The name of a node in a list such as ``['n0', 'n1']`` or ``n0, n1``."""
_SIDES = re.compile(r" (\||<->|->) ")
"""The sign between the two sides of a partition. Only ``->`` means a single direction."""
_OUTCOMES = {"gets": "result", "returns": "result", "fails": "error", "answers": "error", "cancels": "error"}
"""The outcome of a span, by the first word of the entry that ends it."""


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
        return self.entries[0].word != "calls"

    @property
    def outcome(self) -> str:
        """``"result"``, ``"error"`` or ``"unfinished"``."""
        return _OUTCOMES.get(self.entries[-1].word, "unfinished")

    @property
    def end(self) -> float:
        """The time at which the span ends; infinity if the trace does not show its end."""
        return self.entries[-1].at if len(self.entries) > 1 else math.inf


def call_spans(entries: Iterable[TraceEntry]) -> list[CallSpan]:
    """Return the attempts and handlers, in the order in which they begin. A crash ends all spans of its node."""
    spans: list[CallSpan] = []
    running: dict[str, dict[tuple[int, bool], list[CallSpan]]] = {}
    attempts: dict[int, TraceEntry] = {}
    handlers: dict[int, CallSpan] = {}
    for entry in entries:
        here = running.setdefault(entry.node, {})
        key = (entry.cause, entry.word in ("calls", "gets", "fails"))
        if entry.kind == "fault" and entry.what in ("crashes", "is killed"):
            for span in (span for each in running.pop(entry.node).values() for span in each):
                span.entries.append(entry)
        elif entry.kind == "call" and entry.word in ("calls", "serves", "runs"):
            spans.append(span := CallSpan([entry]))
            here.setdefault(key, []).append(span)
            if span.is_handler:
                first = handlers.setdefault(entry.cause, span)
                span.caller = attempts.get(entry.cause)
                first.is_repeated = span.is_repeated = first is not span
            else:
                attempts[entry.cause] = entry
        elif entry.kind == "call" and entry.word in _OUTCOMES and here.get(key):
            here[key].pop(0).entries.append(entry)
    return spans


def cuts(faults: Iterable[TraceEntry], nodes: list[str]) -> Iterator[tuple[float, float, str, list[str]]]:
    """Yield the beginning and the end of each period in which a node cannot reach some others, with the names."""
    blocked: set[tuple[str, ...]] = set()
    since = 0.0
    for fault in (*faults, TraceEntry(math.inf, "network", "repair")):
        if fault.node != "network" or fault.word not in ("partition", "repair"):
            continue
        for node in nodes if fault.at > since else ():
            if others := [other for other in nodes if other != node and (node, other) in blocked]:
                yield since, fault.at, node, others
        links = _links(fault.what.partition(" ")[2], nodes)
        since = fault.at
        blocked = blocked | links if fault.word == "partition" else blocked - links


def _links(text: str, nodes: list[str]) -> set[tuple[str, ...]]:
    one, sign, other, *_ = *_SIDES.split(text), "|", ""
    ends = [nodes if not (names := _NAME.findall(side)) or "all" in names else names for side in (one, other)]
    return {*product(*ends), *(() if sign == "->" else product(*reversed(ends)))}
