"""Write the results of ``make bench`` into figures.md.

``python benchmarks/publish.py [FILE]`` takes the newest file in ``results/`` by default. It refuses results from a
machine that was busy with other programs.
"""

from __future__ import annotations

import json
import re
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from harness.report import RESULTS
from harness.workloads import ETHERNET, NATIVE, PATHS

PAGE = RESULTS.parent / "figures.md"
PEERS = (NATIVE, "rpcnet", "grpc.aio")
REFERENCE = "grpc.aio"
MOST_OTHERS = 0.05
"""The share of the processors that other programs may have used."""
_MEASURED = re.compile(r"(?<=<!-- measured -->\n).*?(?=<!-- end of measured -->)", re.DOTALL)
_MEASURED_PATHS = re.compile(r"(?<=<!-- measured paths -->\n).*?(?=<!-- end of measured paths -->)", re.DOTALL)

Results = dict[str, dict[str, dict[str, Any]]]
"""Medians by workload and peer."""


def _rounded(value: float) -> str:
    """Return two significant digits, because rounds of a second do not measure more."""
    return f"{float(f'{value:.2g}'):,.10g}"


def _rate(load: dict[str, Any], reference: dict[str, Any] | None, unit: str) -> str:
    rate = load["count"] / load["seconds"]
    text = f"{_rounded(rate)} {unit}/s"
    return text if reference is None else f"{text} ({rate * reference['seconds'] / reference['count']:.2g}x)"


def _latency(load: dict[str, Any], reference: dict[str, Any] | None) -> str:
    text = f"{_rounded(load['p50'] * 1e6)} us"
    return text if reference is None else f"{text} ({load['p50'] / reference['p50']:.2g}x)"


def _table(results: Results, units: dict[str, str]) -> Iterator[str]:
    peers = [peer for peer in PEERS if any(peer in loads for loads in results.values())]
    yield "| | " + " | ".join("rpcnet with aioquic" if peer == "rpcnet" else peer for peer in peers) + " |"
    yield "| --- |" + " --- |" * len(peers)
    for name, loads in results.items():
        if REFERENCE not in loads:
            continue
        reference = {peer: loads[REFERENCE] if peer != REFERENCE else None for peer in peers}
        known = [(peer, loads.get(peer)) for peer in peers]
        cells = [_rate(load, reference[peer], units[name]) if load else "" for peer, load in known]
        yield f"| {name} | " + " | ".join(cells) + " |"
        if name.endswith(" 1 in flight"):
            cells = [_latency(load, reference[peer]) if load else "" for peer, load in known]
            yield f"| {name}, latency (p50) | " + " | ".join(cells) + " |"


def host_table(data: dict[str, Any]) -> str:
    """Return the results between two hosts as Markdown; empty if the session has none."""
    results: Results = {}
    units = {}
    for result in data["results"]:
        workload = result["workload"]
        if result["median"] is not None and workload["network"] == ETHERNET:
            name = workload["name"].removeprefix(f"{ETHERNET}, ")
            units[name] = workload["unit"]
            results.setdefault(name, {})[result["peer"]] = result["median"]
    if not results:
        return ""
    method = f"Medians of {data['rounds']} alternating rounds of {data['seconds']:g} s"
    return "\n".join([*_table(results, units), "", _conditions(data, method), "", ""])


def path_table(data: dict[str, Any]) -> str:
    """Return the rates on long paths as Markdown; empty if the session has none."""
    rates: dict[str, dict[str, float]] = {}
    for result in data["results"]:
        workload, load = result["workload"], result["median"]
        if workload["network"] in PATHS and load is not None:
            mbit = load["count"] * workload["size"] * 8e-6 / load["seconds"]
            rates.setdefault(workload["network"], {})[result["peer"]] = mbit
    rows = [
        f"| {path} | {mbit[NATIVE]:.1f} Mbit/s ({mbit[NATIVE] / mbit[REFERENCE]:.2f}x) | {mbit[REFERENCE]:.1f} Mbit/s |"
        for path, mbit in rates.items()
        if NATIVE in mbit and REFERENCE in mbit
    ]
    if not rows:
        return ""
    head = [f"| round trip and bottleneck | {NATIVE} | {REFERENCE} |", "| --- | --- | --- |"]
    return "\n".join([*head, *rows, "", _conditions(data, "Single runs"), "", ""])


def _conditions(data: dict[str, Any], method: str) -> str:
    machine, versions = data["machine"], data["versions"]
    conditions = (
        f"{method}, with the ratio to {REFERENCE} in "
        f"parentheses. {machine['processor']}, {machine['usable_cores']} cores, Python {versions['python']}, "
        f"{REFERENCE} {versions['grpcio']}, {machine['date'][:10]}. Other programs used {data['others_share']:.1%} of "
        "the processors."
    )
    return textwrap.fill(conditions, 120)


def main() -> None:
    """Replace the parts of the page that the session has measured."""
    newest = sorted(RESULTS.glob("bench-*.json"), key=lambda path: path.stat().st_mtime)[-1:]
    paths = [Path(argument) for argument in sys.argv[1:]] or newest
    if len(paths) != 1:
        sys.exit("usage: publish.py [FILE]; run `make bench` first")
    data = json.loads(paths[0].read_text(encoding="utf-8"))
    if data["others_share"] > MOST_OTHERS:
        sys.exit(f"other programs used {data['others_share']:.0%} of the processors: measure again on a quiet machine")
    page = PAGE.read_text(encoding="utf-8")
    page = _MEASURED.sub(lambda old: host_table(data) or old[0], page, count=1)
    page = _MEASURED_PATHS.sub(lambda old: path_table(data) or old[0], page, count=1)
    PAGE.write_text(page, encoding="utf-8")
    print(f"wrote the results of {paths[0].name} into {PAGE.name}")


if __name__ == "__main__":
    main()
