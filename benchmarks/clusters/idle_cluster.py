"""Measure the cost of an idle cluster of real nodes, and how soon it detects dead ones.

The nodes run in several processes, each node with a UDP socket on loopback. Up to fifty start at once and join through
one seed. Then they stay idle while their traffic and processor time are counted. Finally, some are killed at once, and
the time until all others list them as failed is measured.

The exit code is 0 unless a live node was declared failed, or a death was missed.
"""

from __future__ import annotations

import argparse
import json
import os
import secrets
import statistics
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import attrs
import trio

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # for the code that all benchmarks share

from harness.cluster_processes import Cluster, Detection, NotReachedError, layout, opened, processes
from harness.measure import busy_seconds, machine

HEADER_BYTES = 28
"""The size of the IPv4 and UDP headers."""
FIRST = 3
"""The number of nodes at the first measurement of memory; each has its own process."""
MOST_ALONE = 50
"""Up to this number of nodes, each has a process of its own by default."""
PROCESSES_PER_CORE = 2
"""The default for larger clusters: with more processes, ninety nodes take four times as long to find each other."""
TIMEOUT = 300.0
"""The default number of seconds after which a step has failed."""


@attrs.frozen(kw_only=True)
class Plan:
    """The parameters of a run."""

    nodes: int
    per_process: int
    seconds: float
    settle: float
    kill: int
    wave: int
    timeout: float
    profile: str


@attrs.frozen(kw_only=True)
class Figures:
    """The results; rates are per node and second."""

    nodes: int
    processes: int
    joined: float
    """Seconds from the start of the nodes until each knew all others."""
    seconds: float
    datagrams: float
    payload_bytes: float
    """UDP datagrams sent; the same number is received."""
    wire_bytes: float
    """With the headers of IPv4 and UDP."""
    wire_bytes_max: float
    """The same for the node that sent most."""
    membership_datagrams: float
    """Without QUIC, which nodes use to join and to compare their member lists."""
    membership_bytes: float
    """Before encryption, which adds 36 bytes."""
    cpu_share: float
    """As a share of one core; the mean of all nodes."""
    cpu_share_max: float
    """The same for the busiest process."""
    rss_bytes: int
    """Resident memory per node, the median of all processes; most of it is shared with the others here."""
    own_bytes: int
    """Memory per node that its process does not share."""
    member_object_bytes: float | None
    """Growth of a node's objects per member, without connections, as tracemalloc counts it."""
    member_rss_bytes: float | None
    """Growth of a node's resident memory per member, including open connections and fragmentation."""
    killed: int
    detection: Detection
    detection_cores: float
    """How many cores of the machine were busy from the kill until all nodes knew."""
    falsely_failed: tuple[str, ...]
    """Live nodes that were declared failed."""


async def measure(cluster: Cluster, plan: Plan) -> Figures:
    """Start the nodes, measure them while they are idle, and kill some."""
    seed, plain, traced, *_ = cluster.groups
    await cluster.start(seed)
    if not await cluster.until(lambda: bool(seed.addresses), plan.timeout):
        raise NotReachedError(f"the first node did not start within {plan.timeout:.0f} s")
    await cluster.start(plain, seed.addresses[0])
    await cluster.start(traced, seed.addresses[0], is_traced=True)
    if not await cluster.until(lambda: bool(plain.addresses and traced.addresses), plan.timeout):
        raise NotReachedError(f"the first {FIRST} nodes did not find each other within {plan.timeout:.0f} s")
    await trio.sleep(2.0)
    before = [await cluster.ask(group, "memory") for group in (plain, traced)]
    joined = await cluster.join(
        plan.timeout,
        0 if plan.wave >= plan.nodes else -(-plan.wave // plan.per_process),
        lambda nodes, seconds: say(f"{nodes} of {plan.nodes} nodes have joined after {seconds:.1f} s"),
    )
    if joined is None:
        raise NotReachedError(f"not all nodes found each other within {plan.timeout:.0f} s: {_reached(cluster)}")
    say(f"{plan.nodes} nodes know each other after {joined:.1f} s; settling for {plan.settle:.0f} s")
    await trio.sleep(plan.settle)
    quiet = await _keep_still(cluster, plan, [group for group in cluster.groups if group is not traced])
    say("measuring memory")
    after = [await cluster.ask(group, "memory") for group in (plain, traced)]
    await cluster.ask(traced, "stop tracing")
    await trio.sleep(plan.settle)  # until the nodes have recovered from the stall of the measurement
    objects = [each["object_bytes"] - each["connection_bytes"] for each in (before[1], after[1])]
    added = plan.nodes - FIRST
    say(f"killing {plan.kill} nodes")
    busy, began = busy_seconds(), time.monotonic()
    detection = await cluster.kill(plan.kill, plan.timeout)
    detection_cores = (busy_seconds() - busy) / (time.monotonic() - began)
    await trio.sleep(5.0 if plan.kill else 0.0)  # to see whether a live node is declared failed as a consequence
    held = [  # last, because measuring this stalls all nodes of a process
        {key: size / len(group.names) for key, size in (await cluster.ask(group, "memory")).items()}
        for group in cluster.groups
        if group is not traced and not group.is_killed
    ]
    return Figures(
        nodes=plan.nodes,
        processes=len(cluster.groups),
        joined=joined,
        **quiet,
        rss_bytes=round(statistics.median(each["rss_bytes"] for each in held)),
        own_bytes=round(statistics.median(each["own_bytes"] for each in held)),
        member_object_bytes=(objects[1] - objects[0]) / added,
        member_rss_bytes=(after[0]["rss_bytes"] - before[0]["rss_bytes"]) / added,
        killed=plan.kill,
        detection=detection,
        detection_cores=detection_cores,
        falsely_failed=tuple(cluster.falsely_failed()),
    )


def _reached(cluster: Cluster) -> str:
    """Describe the progress of the nodes without asking them, because their processes may be too busy to answer."""
    complete = sum(len(group.names) for group in cluster.groups if group.completed_at)
    return (
        f"{cluster.joined} of {cluster.size} have joined, at least {complete} know all others, "
        f"and {len(cluster.falsely_failed())} were falsely declared failed"
    )


async def _keep_still(cluster: Cluster, plan: Plan, groups: Sequence[Any]) -> dict[str, Any]:
    """Return the traffic and processor time of the idle nodes."""
    say(f"keeping still for {plan.seconds:.0f} s")
    counters, cpu, at = [], [], []
    for pause in (plan.seconds, 0.0):
        at.append(time.monotonic())
        cpu.append([group.cpu_seconds / len(group.names) for group in groups])
        counters.append([each for group in groups for each in await cluster.ask(group, "statistics")])
        await trio.sleep(pause)
    seconds = at[1] - at[0]

    def rates(kind: str, key: str) -> list[float]:
        return [(b[kind][key] - a[kind][key]) / seconds for a, b in zip(*counters, strict=True)]

    sent, payload = rates("port", "datagrams_sent"), rates("port", "bytes_sent")
    wire = [size + HEADER_BYTES * count for size, count in zip(payload, sent, strict=True)]
    shares = [(b - a) / seconds for a, b in zip(*cpu, strict=True)]
    sizes = [len(group.names) for group in groups]
    return {
        "seconds": seconds,
        "datagrams": statistics.mean(sent),
        "payload_bytes": statistics.mean(payload),
        "wire_bytes": statistics.mean(wire),
        "wire_bytes_max": max(wire),
        "membership_datagrams": statistics.mean(rates("membership", "sent")),
        "membership_bytes": statistics.mean(rates("membership", "sent_bytes")),
        "cpu_share": sum(share * size for share, size in zip(shares, sizes, strict=True)) / sum(sizes),
        "cpu_share_max": max(shares),
    }


def say(what: str) -> None:
    """Report progress on standard error; standard output is for the result."""
    print(what, file=sys.stderr, flush=True)


def table(figures: Figures) -> str:
    """Return the required and the measured values side by side."""

    def seconds(value: float | None) -> str:
        return "-" if value is None else f"{value:.1f} s"

    def size(value: float | None) -> str:
        return "-" if value is None else f"{value / 1e3:,.2f} KB"

    found = figures.detection
    rows = [
        ("all know each other after a simultaneous start", "<= 10 s at N=200", seconds(figures.joined)),
        ("sent per node and second, UDP payload", "", f"{figures.payload_bytes:,.0f} B"),
        ("the same with IPv4 and UDP headers", "<= 250 B", f"{figures.wire_bytes:,.0f} B"),
        ("of the node that sent most", "", f"{figures.wire_bytes_max:,.0f} B"),
        ("datagrams sent per node and second", "", f"{figures.datagrams:.2f}"),
        ("of these membership's own", "", f"{figures.membership_datagrams:.2f}"),
        ("processor per idle node", "<= 0.4 %", f"{figures.cpu_share:.2%}"),
        ("of the busiest process, per node", "", f"{figures.cpu_share_max:.2%}"),
        ("objects per tracked member", "<= 2 KB", size(figures.member_object_bytes)),
        ("growth of resident memory per tracked member", "", size(figures.member_rss_bytes)),
        (
            "resident memory per node, of which its own",
            "",
            f"{figures.rss_bytes / 1e6:.1f}, {figures.own_bytes / 1e6:.1f} MB",
        ),
        ("killed on a live host: known to one other, p50", "<= 3.5 s at N=10", seconds(found.known_p50)),
        ("known to one other, p95", "<= 6 s at N=10", seconds(found.known_p95)),
        ("known to all others, p50 of the dead", "", seconds(found.all_know_p50)),
        ("known to all others, max", "<= 6.5 s", seconds(found.all_know_max)),
        ("busy cores meanwhile", "", f"{figures.detection_cores:.1f}"),
        ("nodes falsely declared failed", "0", str(len(figures.falsely_failed))),
        ("deaths not noticed by somebody", "0", str(found.not_noticed)),
    ]
    what = f"{figures.nodes} nodes, {figures.processes} processes"
    head = f"{what}, {figures.seconds:.0f} s idle, {figures.killed} killed"
    return "\n".join([f"{head:<54}{'required':>18}{'measured':>18}", *(f"{a:<54}{b:>18}{c:>18}" for a, b, c in rows)])


def arguments() -> Plan:
    """Parse the command line; also return whether to print JSON."""
    parser = argparse.ArgumentParser(description="Measure an idle cluster of real nodes on this host.")
    parser.add_argument("--nodes", type=int, default=50, help="at least 4 more than are killed")
    parser.add_argument(
        "--per-process",
        type=int,
        help=f"nodes per process; default: 1 for up to {MOST_ALONE} nodes, otherwise as many as {PROCESSES_PER_CORE} "
        "processes per core need, but at most --wave",
    )
    parser.add_argument("--seconds", type=float, default=60.0, help="how long they keep still")
    parser.add_argument("--settle", type=float, default=10.0, help="seconds before that, and before they are killed")
    parser.add_argument("--kill", type=int, default=5, help="how many are killed at once")
    parser.add_argument(
        "--wave",
        type=int,
        default=50,
        help="how many nodes start at the same moment; the next ones when these have joined",
    )
    parser.add_argument("--timeout", type=float, default=TIMEOUT, help="seconds after which a step has failed")
    parser.add_argument("--profile", choices=("local", "lan", "wan"), default="lan")
    parser.add_argument("--json", action="store_true", help="print the figures as JSON, the table to stderr")
    given = parser.parse_args()
    if given.nodes < given.kill + FIRST + 1 or given.kill < 0:
        parser.error(f"--nodes: must be at least {FIRST + 1} more than are killed")
    if given.per_process is None:
        processes = PROCESSES_PER_CORE * (os.cpu_count() or 1)
        given.per_process = 1 if given.nodes <= MOST_ALONE else min(-(-given.nodes // processes), given.wave)
    for option in ("wave", "per_process", "timeout"):
        if getattr(given, option) < 1:
            parser.error(f"--{option.replace('_', '-')}: must be at least 1")
    return given


def run() -> int:
    """Measure and print; the exit code says whether the detector was right."""
    given = arguments()
    os.environ.setdefault("RPCNET_SECRET", secrets.token_urlsafe(32))
    plan = Plan(**{field.name: getattr(given, field.name) for field in attrs.fields(Plan)})
    names = layout(plan.nodes, plan.per_process, plan.kill, FIRST)

    async def work() -> Figures:
        async with opened(made, names, "127.0.0.1", plan.profile) as cluster:
            return await measure(cluster, plan)

    began = time.monotonic()
    with processes(len(names)) as made:
        try:
            figures = trio.run(work)
        except* NotReachedError as errors:
            raise SystemExit(str(errors.exceptions[0])) from None
    say(f"done after {time.monotonic() - began:.0f} s")
    if given.json:
        say(table(figures))
        print(json.dumps({"machine": machine(), **attrs.asdict(figures)}, indent=2))
    else:
        print(table(figures))
    return 1 if figures.falsely_failed or figures.detection.not_noticed else 0


if __name__ == "__main__":
    sys.exit(run())
