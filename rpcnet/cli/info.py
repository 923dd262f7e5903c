"""``rpcnet info``: show the state of one node."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from rich.table import Table

import rpcnet

from ._asking import Question, StubMaker, asking
from ._lines import data_of, print_json
from ._tables import duration, listed, print_table, table, text_of

__all__ = ["info"]

_PROCESS = "{pool}: {state}, pid {pid}, calls {calls}, restarts {restarts}"
"""The line for one worker process."""


@asking
def info(question: Question) -> None:
    """Show the state of a node and its view of the cluster, with its counters.

    With --json, everything is on one line.
    """

    async def ask(stub_of: StubMaker) -> None:
        report = await stub_of(rpcnet.Admin).info()
        if question.as_json:
            await print_json(data_of(report))
            return
        await print_table(_listed(_about(report)))
        await print_table(_listed(_counters(report.statistics)))

    question.ask(ask)


def _listed(lines: Iterable[tuple[str, object]]) -> Table:
    """Return a table without a header, with a row for each name and value."""
    shown = table("", "")
    shown.show_header = False
    for name, value in lines:
        shown.add_row(text_of(name), text_of(value))
    return shown


def _about(report: rpcnet.NodeReport) -> Iterator[tuple[str, object]]:
    """Yield the names and values of the first table."""
    cluster = report.cluster
    yield "name", report.name
    yield "id", report.id
    yield "address", report.address if cluster.is_reachable else f"{report.address}, which other nodes cannot reach"
    yield "version", f"rpcnet {report.version}, Python {report.python}"
    if engine := report.statistics.get("quic", {}).get("engine"):
        yield "QUIC engine", engine
    yield "state", f"{report.state.value}{', draining' if report.draining else ''}"
    yield "since", duration(report.age)
    yield "tags", listed(report.tags)
    yield "services", " ".join(report.services)
    yield "calls", report.active_calls
    for process in report.statistics.get("processes", ()):
        yield f"worker {process['index']}", _PROCESS.format_map({**process, "pid": process["pid"] or "none"})
    members = f"{cluster.alive} alive, {cluster.suspect} suspect, {cluster.failed} failed, {cluster.left} left"
    yield "cluster", f"{members}; {cluster.partition.value}, {'writable' if cluster.writable else 'not writable'}"
    # The last line shows what the membership protocol costs in traffic and CPU time.
    counts = report.statistics.get("membership", {})
    cpu_seconds = report.statistics.get("membership_seconds")
    if cpu_seconds is not None:
        sent = sum(map(_wire_bytes, counts["sent_kinds"].values()))
        received = sum(map(_wire_bytes, counts["received_kinds"].values()))
        age = max(report.age, 1.0)
        traffic = f"{sent / age:,.0f} B/s sent, {received / age:,.0f} B/s received"
        yield "membership", f"{traffic}, {cpu_seconds / age:.2%} of a core, on average since the start"


_HEADERS = 64
"""Bytes per datagram in addition to a membership message: 36 for encryption, 28 for UDP and IPv4."""


def _wire_bytes(count: Mapping[str, int]) -> int:
    """Return the bytes on the network for the counters of one kind of membership message."""
    return count["bytes"] + _HEADERS * count["datagrams"]


def _counters(counters: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, object]]:
    """Yield the counters that are not zero, with dotted names. The first table already shows the worker processes."""
    for name, value in counters.items():
        if isinstance(value, Mapping):
            yield from _counters(value, f"{prefix}{name}.")
        elif value and not isinstance(value, str) and f"{prefix}{name}" != "processes":
            yield f"{prefix}{name}", value
