"""Compare the membership of rpcnet with hashicorp/memberlist: costs, crashes, packet loss, busy processors.

``python benchmarks/clusters/membership.py`` takes about ten minutes.

Both run the same number of nodes, one per process, with their default settings for a LAN, in a network namespace. All
nodes start at the same moment and join through one seed. Then they stay idle, and finally five of them are killed.
"""

from __future__ import annotations

import argparse
import json
import os
import secrets
import sys
import textwrap
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import attrs
import trio

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # for the code that all benchmarks share

from harness import network
from harness.cluster_processes import Cluster, Detection, hogs, layout, opened, processes
from harness.measure import busy_seconds, machine, versions
from harness.report import RESULTS
from peers import memberlist_peer

TIMEOUT = 30.0
"""Seconds after which a step has failed; the measurement continues."""
PEERS = {"rpcnet": (), "memberlist": (str(memberlist_peer.PROGRAM),)}


@attrs.frozen
class Condition:
    """The conditions of a run."""

    title: str
    loss: float = 0.0
    """The share of packets that are lost."""
    hogs: int = 0
    """Programs per core that compute all the time, from before the start of the nodes."""
    settle: float = 10.0
    """Seconds from the start until the measurement."""


CONDITIONS = (
    Condition("nothing else happens", settle=70.0),  # until the connections for joining have closed
    Condition("30 % packet loss", loss=0.3),
    Condition("busy processors", hogs=2),
)


@attrs.frozen(kw_only=True)
class Result:
    """The result of one peer under one condition."""

    peer: str
    condition: str
    nodes: int
    joined: float | None
    """Seconds from the start until all nodes knew each other; None if it took too long."""
    sent_bytes: float
    """Per node and second, with all headers."""
    cpu_share: float
    """As a share of one core, per node."""
    detection: Detection
    falsely_failed: int
    """Live nodes that were declared failed."""
    others_share: float
    """The share of the processors that other programs used while the nodes were idle."""


async def measure(cluster: Cluster, given: argparse.Namespace, peer: str, condition: Condition) -> Result:
    """Start the nodes, measure them while they are idle, and kill some."""
    joined = await cluster.join(TIMEOUT)
    await trio.sleep(condition.settle if given.settle is None else given.settle)

    def counters() -> tuple[float, float, float, float]:
        cpu = sum(group.cpu_seconds for group in cluster.groups)
        return time.monotonic(), network.sent_bytes(), cpu, busy_seconds()

    before = counters()
    await trio.sleep(given.seconds)
    seconds, sent, cpu, busy = (b - a for a, b in zip(before, counters(), strict=True))
    detection = await cluster.kill(given.kill, TIMEOUT)
    await trio.sleep(2.0)  # to see whether a live node is declared failed as a consequence
    return Result(
        peer=peer,
        condition=condition.title,
        nodes=cluster.size,
        joined=joined,
        sent_bytes=sent / seconds / cluster.size,
        cpu_share=cpu / seconds / cluster.size,
        detection=detection,
        falsely_failed=len(cluster.falsely_failed()),
        others_share=max(busy - cpu, 0.0) / seconds / (os.cpu_count() or 1),
    )


def run(given: argparse.Namespace, peer: str, condition: Condition) -> Result:
    """Measure one peer under one condition."""
    names = layout(given.nodes, 1, given.kill)

    async def work() -> Result:
        async with opened(made, names, network.PRIVATE_IP) as cluster:
            return await measure(cluster, given, peer, condition)

    network.lose(condition.loss)
    with ExitStack() as stack:
        stack.enter_context(hogs(condition.hogs * (os.cpu_count() or 1)))
        made = stack.enter_context(processes(len(names), PEERS[peer]))
        return trio.run(work)


def _seconds(value: float | None) -> str:
    return f"not within {TIMEOUT:.0f} s" if value is None else f"{value:.1f} s"


def _row(title: str, cells: Sequence[str]) -> str:
    return f"| {title} | {' | '.join(cells)} |"


def tables(data: dict[str, Any]) -> str:
    """Return the results of one session as Markdown."""
    results = [Result(**{**each, "detection": Detection(**each["detection"])}) for each in data["results"]]
    peers = list(dict.fromkeys(result.peer for result in results))
    nodes, quiet = results[0].nodes, [result for result in results if result.condition == CONDITIONS[0].title]
    head = [_row(f"{nodes} idle nodes", peers), _row("---", ["---"] * len(peers))]
    lines = [
        *head,
        _row("sent per node and second, with headers", [f"{result.sent_bytes:,.0f} B" for result in quiet]),
        _row("processor time per node", [f"{result.cpu_share:.2%} of a core" for result in quiet]),
        "",
        _row("", [f"{peer}: {what}" for what in ("all know of a crash", "falsely declared failed") for peer in peers]),
        _row("---", ["---"] * 2 * len(peers)),
    ]
    for condition in dict.fromkeys(result.condition for result in results):
        found = [result for result in results if result.condition == condition]
        known = [_seconds(result.detection.all_know_p50) for result in found]
        lines.append(_row(condition, [*known, *(f"{result.falsely_failed} nodes" for result in found)]))
    conditions = (
        f"Medians of {data['killed']} nodes that were killed at once, and the number of living nodes that any other "
        f"declared failed. {data['machine']['processor']}, {data['machine']['usable_cores']} cores, Python "
        f"{data['versions']['python']}, memberlist {memberlist_peer.VERSION}, {data['machine']['date'][:10]}."
    )
    return "\n".join([*lines, "", textwrap.fill(conditions, 120), "", ""])


def arguments() -> argparse.Namespace:
    """Parse the command line."""
    parser = argparse.ArgumentParser(description="Compare the membership of rpcnet with hashicorp/memberlist.")
    parser.add_argument("--nodes", type=int, default=50, help="each has a process of its own")
    parser.add_argument("--seconds", type=float, default=30.0, help="how long they stay idle")
    parser.add_argument("--settle", type=float, help="seconds before that; default: 70 if undisturbed, otherwise 10")
    parser.add_argument("--kill", type=int, default=5, help="how many are killed at once")
    parser.add_argument("--no-save", action="store_true", help="write no file into results/")
    given = parser.parse_args()
    if not 1 <= given.kill <= given.nodes - 2:
        parser.error("--kill: must be at least 1, and leave two nodes")
    return given


def main() -> None:
    """Measure all peers under all conditions, and print the tables."""
    given = arguments()
    os.environ.setdefault("RPCNET_SECRET", secrets.token_urlsafe(32))
    peers = list(PEERS)
    try:
        memberlist_peer.build()
    except memberlist_peer.NotBuilt as error:
        print(f"without memberlist: {error}", file=sys.stderr)
        peers.remove("memberlist")
    try:
        network.leave_network()
    except network.NoNetwork as error:
        raise SystemExit(str(error)) from error
    results = []
    for condition in CONDITIONS:
        for peer in peers:
            print(f"{condition.title}: {peer}", file=sys.stderr, flush=True)
            results.append(attrs.asdict(run(given, peer, condition)))
    data = {"machine": machine(), "versions": versions(()), "killed": given.kill, "results": results}
    if not given.no_save:
        RESULTS.mkdir(exist_ok=True)
        path = RESULTS / f"membership-{time.strftime('%Y%m%d-%H%M%S')}.json"
        path.write_text(json.dumps(data, indent=2), encoding="utf-8")
    print(tables(data))


if __name__ == "__main__":
    main()
