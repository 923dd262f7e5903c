"""Jobs with data on a link of 10 Mbit/s and 30 ms, as a multiple of an ideal that overlaps transfer and work.

``python benchmarks/jobs/links.py`` runs in virtual time. ``--real`` uses a shaped link between two network namespaces
instead, which needs Linux, root, iproute2 and a C compiler.
"""

from __future__ import annotations

import argparse
import os
import signal
import sys
from contextlib import AsyncExitStack
from pathlib import Path

import trio

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # for the code that all benchmarks share

from harness.farm_scenarios import tell
from harness.launcher import Launcher
from harness.link_cases import BITS_PER_SECOND, CASES, QUEUE, ROUND_TRIP, run_batch, service, simulate
from harness.network import LongPath, NoNetwork, two_hosts
from harness.session import PeerFailed

import rpcnet
from rpcnet._net.quic.engines import engine_name


async def run_side(name: str, kind: str, seed: str, ip: str, *seeds: str) -> None:
    """Run the nodes at one end of a real link; the end that has seeds also runs the batch."""
    case, is_near = CASES[name]._replace(idempotent=kind == "idempotent"), bool(seeds)
    async with AsyncExitStack() as stack:
        for number, slots in enumerate(case.near if is_near else case.far):
            services = [service(slots, idempotent=case.idempotent)()]
            node = rpcnet.Node(f"{ip}-{number}", bind=f"{ip}:0", seeds=seeds, services=services)
            seeds = ((await stack.enter_async_context(node)).address,)
        if is_near:
            client = await stack.enter_async_context(rpcnet.connect_cluster(seeds))
            await client.registry.wait_for(len(case.near + case.far))
            tell(await run_batch(client, case, int(seed)))
        else:
            tell(seeds[0])
        await trio.sleep_forever()


def on_real_link(name: str, seed: int, *, idempotent: bool) -> tuple[float, int]:
    """Run a batch with one process at each end of the link."""
    path = LongPath(rtt=ROUND_TRIP, mbit=BITS_PER_SECOND / 1e6, queue_bytes=int(QUEUE * BITS_PER_SECOND / 8))
    command = [sys.executable, __file__, "--side", name, "idempotent" if idempotent else "once", str(seed)]
    with two_hosts(path) as (far, near), Launcher() as launcher:
        address = launcher.start([*far.prefix, *command, far.address]).receive()
        return launcher.start([*near.prefix, *command, near.address, address]).receive()


def main() -> None:
    """Measure, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", nargs="+", choices=CASES, help="by default all, or with --real the first two")
    parser.add_argument("--draws", type=int, default=3)
    parser.add_argument("--idempotent", action="store_true", help="by default, no retry can hide a failure")
    parser.add_argument("--real", action="store_true")
    parser.add_argument("--side", nargs="+", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.side:
        trio.run(run_side, *options.side)
    os.environ["RPCNET_ENGINE"] = engine_name()  # a simulation would use aioquic
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    print("| case | jobs | time in each draw | failed jobs |\n| --- | --- | --- | --- |")
    for name in options.only or list(CASES)[: 2 if options.real else None]:
        case = CASES[name]._replace(idempotent=options.idempotent)
        try:
            draws = [
                on_real_link(name, n, idempotent=case.idempotent) if options.real else simulate(case, n)
                for n in range(options.draws)
            ]
        except (NoNetwork, PeerFailed) as error:
            sys.exit(str(error))
        jobs = f"{case.jobs} of {case.seconds:.2g} s and {(case.argument_bytes + case.result_bytes) / 1e6:g} MB"
        times = ", ".join(f"{ratio:.2f}" for ratio, _ in draws)
        print(f"| {case.title} | {jobs} | {times} | {sum(failed for _, failed in draws)} |", flush=True)


if __name__ == "__main__":
    main()
