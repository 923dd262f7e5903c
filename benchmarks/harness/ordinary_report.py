"""What ``ordinary.py`` measures, and its results as Markdown and as a plot."""

from __future__ import annotations

import math
import statistics
import textwrap
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import attrs

from rpcnet._simulator.traces.drawing import PALE, document, line, rectangle, text


@attrs.frozen
class Candidate:
    """One row of the tables."""

    title: str
    program: str
    variant: str
    needs: tuple[str, ...] = ()
    """The modules without which it is skipped."""
    reference: str = "grpc.aio"
    """The candidate that it is compared with."""

    @property
    def is_rpcnet(self) -> bool:
        return self.program.startswith("peers/ordinary_rpcnet")


_RPCNET, _GRPC = "peers/ordinary_rpcnet.py", ("grpc", "google.protobuf")
CANDIDATES = {
    "asyncio": Candidate("rpcnet: asyncio, asyncio, pydantic", _RPCNET, "asyncio,asyncio,pydantic"),
    "grpc-pydantic": Candidate("grpc.aio, from and to pydantic models", "peers/ordinary_grpc.py", "pydantic", _GRPC),
    "pygrpc-native": Candidate(
        "pygrpc-native, without TLS", "peers/ordinary_grpc.py", "native", (*_GRPC, "pygrpc_native")
    ),
    "nats": Candidate("NATS and msgspec, without TLS", "peers/ordinary_nats.py", "-", ("nats",)),
    "trio": Candidate("rpcnet: Trio, Trio, dataclasses", _RPCNET, "trio,trio,dataclasses"),
    "grpc.aio": Candidate("grpc.aio, protobuf", "peers/ordinary_grpc.py", "aio", _GRPC),
    "asyncio-protobuf": Candidate(
        "rpcnet: asyncio, asyncio, protobuf", "peers/ordinary_rpcnet_protobuf.py", "-", ("google.protobuf",)
    ),
    "trio-pydantic": Candidate("rpcnet: Trio, Trio, pydantic", _RPCNET, "trio,trio,pydantic"),
    "trio-def": Candidate("rpcnet: Trio, plain `def`, dataclasses", _RPCNET, "trio,def,dataclasses"),
    "blocking": Candidate(
        "rpcnet: blocking, plain `def`, dataclasses", _RPCNET, "blocking,def,dataclasses", (), "grpc"
    ),
    "grpc": Candidate("blocking gRPC, protobuf", "peers/ordinary_grpc.py", "blocking", _GRPC, "grpc"),
    "fastapi": Candidate("FastAPI and httpx, pydantic", "peers/ordinary_http.py", "-", ("fastapi", "uvicorn", "httpx")),
    "limit": Candidate("limit: msgspec over asyncio TLS, no deadline", "peers/ordinary_limit.py", "-", ("msgspec",)),
}
"""In the order of their turns: each reference is measured close to those that are compared with it."""
RIVALS = ("grpc-pydantic", "pygrpc-native", "nats")
"""The candidates in a table of their own, which compares ``asyncio`` with them."""
CELLS = (("get", 1), ("get", 32), ("order", 1), ("order", 32), ("rows", 1))
"""The workloads, each with its calls in flight."""
SHARED_CANDIDATES = ("asyncio", "trio", "grpc.aio", "limit")
SHARED_CELLS = (("get", 32), ("order", 32))
"""What is also measured with several client processes."""


@attrs.frozen(kw_only=True)
class Turn:
    """One measurement."""

    candidate: str
    clients: int
    """The number of client processes."""
    workload: str
    in_flight: int
    """The calls in flight of each client."""
    count: int
    seconds: float
    client_cpu_seconds: float
    server_cpu_seconds: float


Rates = dict[tuple[str, str, int], float]
"""Calls per second, by candidate, workload and calls in flight."""


def rates(turns: Iterable[Turn], *, is_shared: bool = False, by_server: bool = False) -> Rates:
    """Return the medians of the turns with one client, or with several.

    With several, or with ``by_server``, they are per second of the server's CPU time.
    """
    found: dict[tuple[str, str, int], list[float]] = {}
    for turn in turns:
        if (turn.clients > 1) is is_shared:
            seconds = turn.server_cpu_seconds if is_shared or by_server else turn.seconds
            found.setdefault((turn.candidate, turn.workload, turn.in_flight), []).append(turn.count / seconds)
    return {key: statistics.median(values) for key, values in found.items()}


def rounded(number: float, digits: int = 2) -> str:
    """Return a number that is not negative with so many significant digits, without an exponent."""
    if number == 0:
        return "0"
    number = float(f"{number:.{digits}g}")
    return f"{number:,.{max(0, digits - 1 - math.floor(math.log10(number)))}f}"


def _names(found: Rates) -> list[str]:
    """Return the candidates that were measured, those with rpcnet first, without the rivals."""
    names = [name for name in CANDIDATES if name not in RIVALS and any(key[0] == name for key in found)]
    return sorted(names, key=lambda name: not CANDIDATES[name].is_rpcnet)


def _ratio(found: Rates, name: str, cell: tuple[str, int]) -> float | None:
    reference = found.get((CANDIDATES[name].reference, *cell))
    return None if reference is None else found[name, *cell] / reference


def table(found: Rates, cells: Sequence[tuple[str, int]]) -> str:
    """Return the rates as Markdown, each with its ratio to gRPC."""
    rows = []
    for name in _names(found):
        rows.append([CANDIDATES[name].title])
        for cell in cells:
            rate, ratio = rounded(found[name, *cell], 3), _ratio(found, name, cell)
            is_compared = ratio is not None and CANDIDATES[name].reference != name
            rows[-1].append(f"**{rounded(ratio)}x** ({rate})" if is_compared else rate)
    return table_of_cells("caller, handler, classes", cells, rows)


def rivals_table(turns: Sequence[Turn]) -> str:
    """Return the ratios of ``asyncio`` to the rivals as Markdown; an empty string if they were not measured."""
    rows = []
    for name in RIVALS:
        for by_server in (False, True):
            found = rates(turns, by_server=by_server)
            if {name, "asyncio"} <= {key[0] for key in found}:
                title = "the same, per second of the server's CPU time" if by_server else CANDIDATES[name].title
                pairs = [(found["asyncio", *cell], found[name, *cell]) for cell in CELLS]
                rows.append([title, *(f"**{rounded(own / other)}x** ({rounded(other, 3)})" for own, other in pairs)])
    return table_of_cells("compared with", CELLS, rows) if rows else ""


def table_of_cells(corner: str, cells: Sequence[tuple[str, int]], rows: Iterable[Sequence[str]]) -> str:
    """Return a Markdown table with a column for each cell."""
    heads = [corner, *(f"{workload}, {in_flight} in flight" for workload, in_flight in cells)]
    return "\n".join(f"| {' | '.join(row)} |" for row in (heads, ["---"] * len(heads), *rows))


def markdown(turns: Sequence[Turn], session: dict[str, Any]) -> str:
    """Return the tables, and the conditions of the session."""
    parts = [table(rates(turns), CELLS)]
    if rivals := rivals_table(turns):
        parts += [
            "The ratio of rpcnet with asyncio and pydantic to other uses of gRPC and to NATS, and their rates:",
            rivals,
        ]
    if shared := rates(turns, is_shared=True):
        clients = max(turn.clients for turn in turns)
        title = f"One server with {clients} client processes, in calls per second of the server's CPU time:"
        parts += [title, table(shared, SHARED_CELLS)]
    return "\n\n".join([*parts, conditions(session)])


def conditions(session: dict[str, Any]) -> str:
    """Return a paragraph that says how and where a session was measured."""
    machine, versions = session["machine"], session["versions"]
    shown = ("grpcio", "pygrpc-native", "nats-py", "protobuf", "pydantic", "fastapi", "aiohttp")
    libraries = "".join(f"{name} {versions[name]}, " for name in shown if name in versions)
    paragraph = (
        f"Medians of {session['rounds']} alternating rounds of {session['seconds']:g} s on loopback, with the engine "
        f"`{session['engine']}`. {machine['processor']}, {machine['usable_cores']} cores, Python {versions['python']}, "
        f"{libraries}{machine['date'][:10]}. Other programs used {session['others_share']:.1%} of the processors."
    )
    return textwrap.fill(paragraph, 120)


_LEFT, _PANEL, _BAR, _TOP, _STEP = 280.0, 135.0, 85.0, 62.0, 22.0


def picture(found: Rates) -> str:
    """Return the calls per second as bars in SVG, with one panel and one scale for each workload."""
    names = [name for name in _names(found) if name != "limit"]
    parts = [text(12, 22, "Calls per second, with typed values and a deadline", size=15)]
    for row, name in enumerate(names):
        parts.append(text(_LEFT - 10, _TOP + row * _STEP + 12, CANDIDATES[name].title.replace("`", ""), anchor="end"))
    for column, cell in enumerate(CELLS):
        parts += _panel(found, names, cell, _LEFT + column * _PANEL)
    return document(_LEFT + len(CELLS) * _PANEL + 5, _TOP + len(names) * _STEP + 10, parts)


def _colour(candidate: Candidate) -> str:
    if candidate.is_rpcnet:
        return "#2a7f45"
    if candidate.program == "peers/ordinary_grpc.py":
        return "#b5532a"
    return "#888"


def _panel(found: Rates, names: Sequence[str], cell: tuple[str, int], left: float) -> Iterator[str]:
    most = max(found[name, *cell] for name in names)
    yield text(left, _TOP - 12, f"{cell[0]}, {cell[1]} in flight")
    for row, name in enumerate(names):
        rate, top = found[name, *cell], _TOP + row * _STEP
        width = round(_BAR * rate / most, 1)
        yield rectangle(left, top, width, 16, _colour(CANDIDATES[name]))
        yield text(left + width + 4, top + 12, rounded(rate), size=11, fill=PALE)
    yield line((left, _TOP - 4), (left, _TOP + len(names) * _STEP - 2), stroke=PALE)
