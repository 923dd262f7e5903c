"""Find the things in a trace that last for a while: attempts, handlers and partitions."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Iterator
from itertools import product

import attrs

from .trace import TraceEntry

_NAME = re.compile(r"[^\s,'\[\]]+")
_SIDES = re.compile(r" (\||<->|->) ")
_OUTCOMES = {"gets": "result", "returns": "result", "fails": "error", "answers": "error", "cancels": "error"}


@attrs.define(eq=False)
class CallSpan:
    """An attempt at its caller, or a handler at its server."""

    entries: list[TraceEntry]
    """Its beginning and, if known, its end."""
    caller: TraceEntry | None = None
    """For a handler, the beginning of its attempt."""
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
        return self.entries[-1].at if len(self.entries) > 1 else math.inf


def call_spans(entries: Iterable[TraceEntry]) -> list[CallSpan]:
    """Return the attempts and handlers, in the order of their beginning. A crash ends those of its node."""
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
