"""Prints the table, and writes all results to a file."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import attrs

from harness import BENCHMARKS
from harness.budgets import Loads
from harness.measure import Load, machine, versions
from harness.session import Result
from harness.workloads import NATIVE, PEERS

__all__ = ["medians", "save", "table", "write_results"]

RESULTS = BENCHMARKS / "results"
SATURATED = 0.9
"""A side that used more than this share of a core was the bottleneck."""
ENGINES = ("rpcnet", NATIVE)
"""The peers that the others are compared with."""
BULK_BYTES = 4096
"""From this size on, MB/s are shown."""


def medians(results: Sequence[Result]) -> Loads:
    """Return the medians by workload and peer."""
    return {(result.workload.name, result.peer): load for result in results if (load := result.median) is not None}


def table(results: Sequence[Result]) -> str:
    """Return the results of all workloads, a block for each."""
    lines: list[str] = []
    loads = medians(results)
    for index, result in enumerate(results):
        workload = result.workload
        if not index or results[index - 1].workload != workload:
            lines += ["", _head(result)]
        load = result.median
        if load is None:
            lines.append(f"  {result.peer:<16}failed: {result.failures[0]}")
            continue
        ours = [loads.get((workload.name, peer)) if result.peer not in ENGINES else None for peer in ENGINES]
        row = _row(result.peer, load, ours, workload.size)
        lines.append(row + (_memory(load) if workload.is_memory else ""))
    return "\n".join(lines[1:])


def _head(result: Result) -> str:
    unit = f"{result.workload.unit}/s"
    heads = (unit, "MB/s", "rpcnet is", "native is", "p50 us", "p99 us", "CPU us each", "RSS MB")
    head = "{:>14}{:>8}{:>11}{:>11}{:>11}{:>11}{:>21}{:>13}  limit ".format(*heads)
    return f"{result.workload.name}\n{'':18}{head}" + (
        f"{'KB each':>22}{'traced':>16}" if result.workload.is_memory else ""
    )


def _row(peer: str, load: Load, ours: Sequence[Load | None], size: int) -> str:
    rate = load.rate * size / 1e6
    megabytes = f"{rate:,.{0 if rate >= 100 else 2}f}" if size >= BULK_BYTES else ""
    ratios = "".join(f"{f'{each.rate / load.rate:.2f}x' if each is not None else '':>11}" for each in ours)
    cpu = f"{load.client.cpu_seconds / load.count * 1e6:,.1f} + {load.server.cpu_seconds / load.count * 1e6:,.1f}"
    memory = f"{load.client.rss_bytes / 2**20:,.0f} + {load.server.rss_bytes / 2**20:,.0f}"
    return (
        f"  {peer:<16}{load.rate:>14,.0f}{megabytes:>8}{ratios}{_micro(load.p50):>11}{_micro(load.p99):>11}"
        f"{cpu:>21}{memory:>13}  {limit(load):<6}"
    )


def _memory(load: Load) -> str:
    rss = f"{load.client.rss_growth / load.count / 1000:,.2f} + {load.server.rss_growth / load.count / 1000:,.2f}"
    heap = f"{load.client.heap_growth / load.count / 1000:,.1f} + {load.server.heap_growth / load.count / 1000:,.1f}"
    has_heap = load.client.heap_growth or load.server.heap_growth
    return f"{rss:>22}{heap if has_heap else '':>16}"


def _micro(seconds: float | None) -> str:
    return "" if seconds is None else f"{seconds * 1e6:,.0f}"


def limit(load: Load) -> str:
    """Return the side that was the bottleneck."""
    sides = {"client": load.client, "server": load.server}
    busy = [side for side, used in sides.items() if used.cpu_seconds / load.seconds > SATURATED]
    return "both" if len(busy) == len(sides) else "".join(busy)


def save(results: Sequence[Result], conditions: dict[str, Any], verdicts: Sequence[str]) -> Path:
    """Write the results to a new file under ``results/``, and return its path.

    Args:
        results: the measurements.
        conditions: the rounds, the seconds, and the load of other programs.
        verdicts: the lines about the budgets.
    """
    packages = sorted({package for result in results for package in PEERS[result.peer].packages})
    data = {
        "machine": machine(),
        "versions": versions(packages),
        **conditions,
        "budgets": list(verdicts),
        "results": [_result(result) for result in results],
    }
    return write_results("bench", data)


def write_results(name: str, data: dict[str, Any]) -> Path:
    """Write the data of a session to ``results/<name>-<date>.json``, and return that file."""
    RESULTS.mkdir(exist_ok=True)
    stamp = str(data["machine"]["date"]).replace(":", "").removesuffix("+0000")
    path = RESULTS / f"{name}-{stamp}.json"
    path.write_text(json.dumps(data, indent=1) + "\n", encoding="utf-8")
    return path


def _result(result: Result) -> dict[str, Any]:
    load = result.median
    return {
        "workload": attrs.asdict(result.workload, filter=lambda field, _: field.name not in ("peers", "rounds")),
        "peer": result.peer,
        "limit": limit(load) if load is not None else None,
        "rate": load.rate if load is not None else None,
        "median": attrs.asdict(load) if load is not None else None,
        "rounds": [attrs.asdict(load) for load in result.rounds],
        "failures": list(result.failures),
    }
