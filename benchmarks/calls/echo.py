"""Echoes of 64 bytes over one connection, as in the benchmark of the Rust crate rpcnet, and next to that crate.

The result is a table in Markdown. The crate is built if cargo is installed, which takes several minutes the first time.
"""

from __future__ import annotations

import argparse
import collections
import contextlib
import itertools
import json
import statistics
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import attrs

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # for the code that all benchmarks share

from harness import CHECKOUT
from harness.certificates import make_certificates
from harness.comparison import conditions_since, exit_on_sigterm, make_parser, markdown_table, positive_count, progress
from harness.launcher import Child, Launcher
from harness.measure import Load, Moment
from harness.ordinary_report import rounded
from harness.peering import Settings
from peers import rust_peer

CRATE = "crate"
TITLES = {
    "trio": "rpcnet, Trio",
    CRATE: "the Rust crate",
    "uvloop": "rpcnet, uvloop",
    "trio-cluster": "rpcnet, Trio, a cluster's client",
    "uvloop-cluster": "rpcnet, uvloop, a cluster's client",
}


@attrs.frozen
class Case:
    """One row of the table."""

    title: str
    variant: str
    command: tuple[str | Path, ...] = (sys.executable, "-m", "peers.echo_rpcnet")
    checkout: Path = CHECKOUT

    def start(self, launcher: Launcher, role: str, settings: Settings) -> Child:
        settings = attrs.evolve(settings, variant=self.variant)
        return launcher.start([*self.command, role, json.dumps(attrs.asdict(settings), default=str)])


def selected_cases(options: argparse.Namespace) -> Iterator[Case]:
    """Yield the cases that the options select, and build the crate if they need it."""
    for name in dict.fromkeys(options.only):
        if name != CRATE:
            yield Case(TITLES[name], name)
            if options.against:
                yield Case(f"{TITLES[name]} ({options.against.name})", name, checkout=options.against)
        elif options.crate:
            yield Case(TITLES[name], name, (options.crate.resolve(),))
        else:
            try:
                rust_peer.build()
            except rust_peer.NotBuilt as error:
                progress(f"skipped: {TITLES[name]}, because {error}")
            else:
                yield Case(TITLES[name], name, (rust_peer.PROGRAM,))


def measure(cases: Sequence[Case], options: argparse.Namespace) -> dict[tuple[str, int], float]:
    """Return the median calls per second, by title and calls in flight. Each turn has a new client process."""
    rates = collections.defaultdict(list)
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        settings = Settings(workload="unary", directory=directory, seconds=options.seconds)
        make_certificates(directory, [settings.host])
        launchers = {case: stack.enter_context(Launcher(case.checkout)) for case in cases}
        servers = {case: case.start(launchers[case], "serve", settings) for case in cases}
        addresses = {case: server.address() for case, server in servers.items()}
        for _, in_flight, case in itertools.product(range(options.rounds), options.in_flight, cases):
            turn = attrs.evolve(settings, address=addresses[case], in_flight=in_flight)
            load = Load.from_json(case.start(launchers[case], "load", turn).receive())
            rates[case.title, in_flight].append(load.rate)
            cores = f"client {load.client.cpu_seconds / load.seconds:.0%}"
            cores += f" and server {load.server.cpu_seconds / load.seconds:.0%} of a core"
            progress(f"{in_flight} in flight, {case.title}: {load.rate:,.0f}/s, {cores}")
    return {key: statistics.median(rounds) for key, rounds in rates.items()}


def table(rates: Mapping[tuple[str, int], float]) -> str:
    """Return the calls per second as Markdown, with their ratios to the crate if that was measured."""

    def cell(title: str, in_flight: int) -> str:
        rate = rates[title, in_flight]
        crate = rates.get((TITLES[CRATE], in_flight))
        if not crate or title == TITLES[CRATE]:
            return rounded(rate)
        return f"**{rounded(rate / crate)}x** ({rounded(rate)})"

    titles = dict.fromkeys(title for title, _ in rates)
    columns = dict.fromkeys(in_flight for _, in_flight in rates)
    rows = [[title, *(cell(title, in_flight) for in_flight in columns)] for title in titles]
    return markdown_table(["echoes per second", *(f"{in_flight} in flight" for in_flight in columns)], rows)


def main(arguments: Sequence[str] | None = None) -> None:
    """Measure, and print the table."""
    parser = make_parser(__doc__, seconds=1.0)
    parser.add_argument("--only", nargs="+", choices=TITLES, default=list(TITLES), help="the candidates")
    parser.add_argument("--in-flight", nargs="+", type=positive_count, default=[64, 512])
    parser.add_argument("--crate", type=Path, metavar="PROGRAM", help="a finished build of peers/rust_crate")
    options = parser.parse_args(arguments)
    cases = list(selected_cases(options))
    began = Moment.now()
    print(table(measure(cases, options)), conditions_since(began, options), sep="\n\n")


if __name__ == "__main__":
    exit_on_sigterm()
    main()
