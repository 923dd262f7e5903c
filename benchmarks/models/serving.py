"""Serving a model over HTTP: ``rpcnet gateway`` and a node, next to Ray Serve and LitServe.

Run it with ``python benchmarks/models/serving.py``; it takes up to ten minutes, and needs Linux, root, iproute2, wrk
and the extra ``embeddings``. The first run installs the peers in a virtual environment of their own, and downloads the
model. Everything then runs in a network namespace that has only loopback, and disappears with the benchmark.

"Tuned" is Ray Serve with ``RAY_SERVE_ENABLE_HA_PROXY`` and ``RAY_SERVE_THROUGHPUT_OPTIMIZED``. The candidates take
turns, each with fresh processes in every round, and every response is verified.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import shutil
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import attrs

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # for the code that all benchmarks share

from harness import BENCHMARKS
from harness.measure import Moment, machine, versions
from harness.network import NoNetwork, leave_network
from harness.serving_load import expected, is_stream, run_wrk, time_to_first_token
from harness.serving_report import CANDIDATES, WORKLOADS, Turn, markdown, picture
from harness.serving_servers import PEER_VERSIONS, cpu_seconds, install_peers, memory_bytes, running
from harness.session import PeerFailed

sys.path.insert(0, str(BENCHMARKS.parent))  # for examples/embeddings

LOOPBACK_MTU = 65536
WARM_UP_SECONDS = 0.1
SKIPPED = {
    "litserve": ("plain",),  # it has one endpoint for each stream, with the kind of generator that suits it
    "ray-tuned-json": ("echo", "burst", "paced", "plain"),  # it differs only for floats
}


def measure(candidate: str, workload: str, seconds: float) -> Turn:
    """Run one workload against the running candidate."""
    method, connections, _ = WORKLOADS[workload]
    run_wrk(method, min(connections, 64), WARM_UP_SECONDS)
    before = cpu_seconds()
    load = run_wrk(method, connections, seconds)
    used = cpu_seconds() - before
    first = 1e3 * asyncio.run(time_to_first_token(method, connections, seconds / 4)) if is_stream(method) else None
    return Turn(
        candidate=candidate,
        workload=workload,
        throughput=load.requests / load.seconds,
        p99_ms=1e3 * load.p99_seconds,
        first_token_ms=first,
        cpu_us=1e6 * used / load.requests,
        memory_mb=memory_bytes() / 1e6,
    )


def run_round(options: argparse.Namespace, failures: list[str]) -> Iterator[Turn]:
    """Give each candidate its turn. A failure ends that turn, and is added to the list."""
    for candidate in options.candidates:
        skipped = SKIPPED.get(candidate, ())
        try:
            with running(candidate, options.peers.resolve()):
                run_wrk("echo", 8, options.seconds)  # some processes are still starting after the first response
                for workload in (one for one in WORKLOADS if one in options.workloads and not one.startswith(skipped)):
                    turn = measure(candidate, workload, options.seconds)
                    figures = f"{turn.throughput:,.0f}/s, {turn.cpu_us:,.0f} µs of CPU time each"
                    print(f"{candidate}, {workload}: {figures}", file=sys.stderr, flush=True)
                    yield turn
        except (PeerFailed, OSError, EOFError) as error:
            failures.append(f"{candidate} failed: {str(error) or repr(error)}")
            print(failures[-1], file=sys.stderr, flush=True)


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--candidates", nargs="+", choices=CANDIDATES, default=list(CANDIDATES))
    parser.add_argument("--workloads", nargs="+", choices=WORKLOADS, default=list(WORKLOADS))
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=1.0, help="the duration of each measurement")
    peers = BENCHMARKS.parent / "build" / "serving-peers"
    parser.add_argument("--peers", type=Path, default=peers, help="the virtual environment of Ray Serve and LitServe")
    parser.add_argument("--plot", type=Path, help="write the throughput to this SVG file")
    parser.add_argument("--json", type=Path, help="write every measurement to this file")
    options = parser.parse_args()
    if options.rounds < 1 or options.seconds < WARM_UP_SECONDS:
        parser.error(f"--rounds must be at least 1, and --seconds at least {WARM_UP_SECONDS}")
    return options


def main() -> None:
    options = arguments()
    if shutil.which("wrk") is None:
        sys.exit("wrk is not installed")
    session = {"rounds": options.rounds, "seconds": options.seconds, "machine": machine(), "versions": versions([])}
    if not all(name.startswith("rpcnet") for name in options.candidates):
        install_peers(options.peers)
        session["versions"] |= PEER_VERSIONS
    for workload in options.workloads:
        expected(WORKLOADS[workload].method)  # downloads the model while there is a network
    try:
        leave_network(LOOPBACK_MTU)
    except NoNetwork as error:
        sys.exit(str(error))
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the servers are stopped
    start, failures = Moment.now(), []
    turns = [turn for _ in range(options.rounds) for turn in run_round(options, failures)]
    session |= start.conditions_since()
    print(markdown(turns, session))
    if options.json:
        results = {**session, "failures": failures, "turns": list(map(attrs.asdict, turns))}
        options.json.write_text(json.dumps(results, indent=1) + "\n", encoding="utf-8")
    if options.plot:
        options.plot.write_text(picture(turns), encoding="utf-8")
    sys.exit("\n".join(failures) or None)


if __name__ == "__main__":
    main()
