"""Benchmark rpcnet and its peers in one session, print a table, and write the results as JSON.

Run it with ``make bench``. Every figure is the median of several rounds. The peers alternate (A B A B), and each round
has a new server process and a new client process. See README.md in this directory.
"""

from __future__ import annotations

import argparse
import importlib.util
import os
import secrets
import signal
import sys
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

import ordinary
from harness.budgets import verdicts
from harness.certificates import make_certificates
from harness.measure import Moment
from harness.network import NoNetwork, Side, two_hosts
from harness.report import medians, save, table
from harness.session import Result, Session
from harness.workloads import ETHERNET, LOOPBACK, NATIVE, PARTS, PATHS, PEERS, RUST, WORKLOADS, Workload
from peers import rust_peer

ORDINARY = "ordinary"
"""The part that ``ordinary.py`` measures, with its own peers and tables."""
ALL_PARTS = (ORDINARY, *PARTS)
SOAK_GROWTH_BYTES = 4 << 20
"""The allowed growth of each process in the last nine tenths of a soak: 4.7 bytes per call."""


def check_soak(results: Sequence[Result]) -> list[str]:
    """Return a message for each process of a soak whose memory grew too much."""
    said = []
    for result in results:
        load = result.median
        if result.workload.load != "soak" or load is None:
            continue
        for name, side in (("client", load.client), ("server", load.server)):
            before, after = side.rss_bytes - side.rss_growth, side.rss_bytes
            print(
                f"soak, {result.peer}, {name}: {before / 2**20:.1f} MB at 10 % of {result.workload.count:,} calls, "
                f"{after / 2**20:.1f} MB at 100 %; may grow by {SOAK_GROWTH_BYTES / 2**20:g} MB"
            )
            if side.rss_growth > SOAK_GROWTH_BYTES:
                said.append(f"the {name} of the soak grew by {side.rss_growth / 2**20:.1f} MB")
    return said


def parse() -> argparse.Namespace:
    """Parse the command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--only", default=",".join(ALL_PARTS), help=f"parts, with commas between: {','.join(ALL_PARTS)}"
    )
    parser.add_argument("--peers", default=",".join(PEERS), help=f"peers, with commas between: {','.join(PEERS)}")
    parser.add_argument("--rounds", type=int, default=3, help="turns of each peer")
    parser.add_argument("--seconds", type=float, default=2.0, help="of measuring, per turn, after a warm-up of one")
    parser.add_argument("--no-save", action="store_true", help="print the table only")
    options = parser.parse_args()
    for name, known in (("only", ALL_PARTS), ("peers", tuple(PEERS))):
        chosen = [word.strip() for word in getattr(options, name).split(",")]
        if unknown := sorted(set(chosen) - set(known)):
            parser.error(f"--{name}: no {', '.join(unknown)}; there are {', '.join(known)}")
        setattr(options, name, chosen)
    return options


def find_networks(workloads: Sequence[Workload], stack: ExitStack) -> dict[str, tuple[Side, Side]]:
    """Create the networks that the workloads need, and report those that this machine does not allow."""
    networks = {LOOPBACK: (Side("127.0.0.1"), Side("127.0.0.1"))}
    for name in (ETHERNET, *PATHS):
        if any(workload.network == name for workload in workloads):
            try:
                networks[name] = stack.enter_context(two_hosts(PATHS.get(name)))
            except NoNetwork as error:
                print(f"skipped: everything with {name}, because {error}", file=sys.stderr)
    return networks


def find_peers(names: Sequence[str]) -> list[str]:
    """Return the peers that can run here, and report the others."""
    found = list(names)
    if NATIVE in found and importlib.util.find_spec("rpcnet._net.quic._native") is None:
        print(f"skipped: {NATIVE}, because the engine is not installed: run `make engine`", file=sys.stderr)
        found.remove(NATIVE)
    if RUST in found:
        try:
            rust_peer.build()
        except rust_peer.NotBuilt as error:
            print(f"skipped: {RUST}, because {error}", file=sys.stderr)
            found.remove(RUST)
    return found


def run(options: argparse.Namespace) -> list[Result]:
    """Run the selected workloads."""
    os.environ["RPCNET_SECRET"] = secrets.token_urlsafe(32)
    results: list[Result] = []
    wanted = [workload for workload in WORKLOADS if workload.part in options.only]
    peers = find_peers([name for name in options.peers if any(name in workload.peers for workload in wanted)])
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        networks = find_networks(wanted, stack)
        make_certificates(directory, [server.address for server, _ in networks.values()])
        session = Session(directory=directory, rounds=options.rounds, seconds=options.seconds, networks=networks)
        for workload in wanted:
            if workload.network in networks:
                results += session.run(workload, [peer for peer in workload.peers if peer in peers])
    return results


def main() -> None:
    """Measure, print the table, write the file."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))  # so that the networks are removed
    options = parse()
    if ORDINARY in options.only:
        ordinary.main(["--rounds", str(options.rounds), *(["--no-save"] if options.no_save else [])])
        if options.only == [ORDINARY]:
            return
    before = Moment.now()
    results = run(options)
    conditions = {"parts": options.only, "rounds": options.rounds, "seconds": options.seconds}
    conditions |= before.conditions_since()
    lines = verdicts(medians(results))
    print(table(results))
    if lines:
        print("\nbudgets", *lines, sep="\n  ")
    minutes = conditions["session_seconds"] / 60
    print(
        f"\nmedians of {options.rounds} rounds of {options.seconds:g} s, in {minutes:.1f} min; "
        f"{conditions['stolen_share']:.1%} of the processors' time was stolen, "
        f"{conditions['others_share']:.1%} went to other programs"
    )
    grown = check_soak(results)
    if not options.no_save:
        print(f"written to {save(results, conditions, lines)}")
    failed = [f"{result.peer}: {result.workload.name}: {why}" for result in results for why in result.failures]
    if grown or failed:
        sys.exit("\n".join([*grown, *failed]))


if __name__ == "__main__":
    main()
