"""What ``serving.py`` measures, and its results as Markdown and as a plot."""

from __future__ import annotations

import statistics
import textwrap
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import attrs

from harness.ordinary_report import rounded
from rpcnet._simulator.traces.drawing import PALE, document, rectangle, text


class Workload(NamedTuple):
    """One row of the tables."""

    method: str
    connections: int
    title: str


WORKLOADS = {
    f"{method.replace('_', '-')}-{connections}": Workload(method, connections, f"{title}, {connections}")
    for method, title, counts in (
        ("echo", "echo", (1, 64)),
        ("batch", "batches of 10 ms, 384 floats", (1, 64)),
        ("burst", "100 words", (1, 8)),
        ("plain_burst", "100 words, plain `def`", (8,)),
        ("paced", "20 words, 10 ms apart", (200,)),
        ("plain_paced", "20 words, 10 ms apart, plain `def`", (32,)),
        ("model", "all-MiniLM-L6-v2", (64,)),  # last, so that the others show the memory without it
    )
    for connections in counts
}
CANDIDATES = {
    "rpcnet": "rpcnet",
    "rpcnet-worker": "with a worker process",
    "ray-tuned": "Ray Serve, tuned",
    "ray-tuned-json": "tuned, with fast JSON",
    "ray": "Ray Serve",
    "litserve": "LitServe",
}
REFERENCE = "ray-tuned"


@attrs.frozen(kw_only=True)
class Turn:
    """One measurement."""

    candidate: str
    workload: str
    throughput: float
    p99_ms: float
    first_token_ms: float | None
    cpu_us: float
    """The CPU time of all the candidate's processes for one request."""
    memory_mb: float
    """Their proportional set size afterwards."""


def medians(turns: Sequence[Turn], field: str) -> dict[str, dict[str, float]]:
    """Return the medians of a field, by workload and candidate."""
    found: dict[str, dict[str, list[float]]] = {workload: {} for workload in WORKLOADS}
    for turn in turns:
        if (value := getattr(turn, field)) is not None:
            found[turn.workload].setdefault(turn.candidate, []).append(value)
    return {key: {name: statistics.median(row[name]) for name in row} for key, row in found.items() if row}


def _names(turns: Sequence[Turn]) -> list[str]:
    return [name for name in CANDIDATES if any(turn.candidate == name for turn in turns)]


def markdown(turns: Sequence[Turn], session: dict[str, Any]) -> str:
    """Return the tables, and the conditions of the session."""
    rates, p99, first, memory = (medians(turns, one) for one in ("throughput", "p99_ms", "first_token_ms", "memory_mb"))
    names = _names(turns)

    def throughput(workload: str, name: str) -> str:
        rate, reference = rates[workload][name], rates[workload].get(REFERENCE)
        is_compared = reference is not None and name.startswith("rpcnet")
        return f"**{rounded(rate / reference)}x** ({rounded(rate, 3)})" if is_compared else rounded(rate, 3)

    def latency(workload: str, name: str) -> str:
        return rounded(p99[workload][name]) + (f" ({rounded(first[workload][name])})" if workload in first else "")

    def most_memory(name: str) -> str:
        sizes = [row[name] for key, row in memory.items() if name in row and WORKLOADS[key].method != "model"]
        return rounded(max(sizes), 3) if sizes else ""

    def table(cell: Callable[[str, str], str], *more: list[str]) -> str:
        heads = ["workload, connections", *map(CANDIDATES.get, names)]
        rows = [
            [WORKLOADS[key].title, *(cell(key, one) if one in rates[key] else "" for one in names)] for key in rates
        ]
        return "\n".join(f"| {' | '.join(row)} |" for row in (heads, ["---"] * len(heads), *rows, *more))

    parts = [
        "Requests per second, and the ratio to the tuned Ray Serve:",
        table(throughput, ["memory without a model (PSS), MB", *map(most_memory, names)]),
        "The p99 of a whole response in ms and, in parentheses, the median time to the first token:",
        table(latency),
        _conditions(session),
    ]
    return "\n\n".join(parts)


def _conditions(session: dict[str, Any]) -> str:
    machine, libraries = session["machine"], ", ".join(map(" ".join, session["versions"].items()))
    paragraph = (
        f"Medians of {session['rounds']} alternating rounds of {session['seconds']:g} s on loopback. "
        f"{machine['processor']}, {machine['usable_cores']} cores shared with the client, {libraries}, "
        f"{machine['date'][:10]}. Other programs used {session['others_share']:.1%} of the processors."
    )
    return textwrap.fill(paragraph, 120)


_COLOURS = {"rpcnet": "#2a7f45", "ray": "#b5532a", "litserve": "#888"}
_LEFT, _PANEL, _BAR, _TOP, _STEP, _COLUMNS = 160.0, 235.0, 170.0, 62.0, 20.0, 4


def picture(turns: Sequence[Turn]) -> str:
    """Return the requests per second as bars in SVG, with one panel and one scale for each workload."""
    names, bottom = _names(turns), _TOP
    parts = [text(12, 22, "Requests per second over HTTP, by workload and number of connections", size=15)]
    for number, (workload, rates) in enumerate(medians(turns, "throughput").items()):
        row, column = divmod(number, _COLUMNS)
        left, bottom = _LEFT + column * _PANEL, _TOP + row * (len(names) + 2) * _STEP
        parts.append(text(left, bottom - 8, WORKLOADS[workload].title.replace("`", "")))
        for name in names:
            if not column:
                parts.append(text(_LEFT - 10, bottom + 12, CANDIDATES[name], anchor="end"))
            if name in rates:
                width = round(_BAR * rates[name] / max(rates.values()), 1)
                parts.append(rectangle(left, bottom, width, 15, _COLOURS[name.partition("-")[0]]))
                parts.append(text(left + width + 4, bottom + 12, rounded(rates[name]), size=11, fill=PALE))
            bottom += _STEP
    return document(_LEFT + _COLUMNS * _PANEL, bottom + 10, parts)
