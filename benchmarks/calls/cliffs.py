"""The shapes of calls that cost most, each next to an ordinary call or to another library.

The candidates of a case take turns, each round with fresh processes, and every answer is verified. A case takes about
half a minute. The table is printed in Markdown. To measure another version of rpcnet, run this file with its Python.
"""

from __future__ import annotations

import argparse
import statistics
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # for the code that all benchmarks share

from cliff_cases import clients, codec, start
from cliff_cases.case import Case, Figures
from harness.certificates import make_certificates
from harness.measure import Moment, machine, versions
from harness.ordinary_calls import HOST
from harness.ordinary_report import conditions, rounded
from harness.session import PeerFailed
from ordinary import Bench

from rpcnet._net.quic.engines import engine_name

CASES: dict[str, Case] = codec.CASES | clients.CASES | start.CASES
HEAD = "| case | compared with | ratio | figures |\n| --- | --- | --- | --- |"


def measure(case: Case, bench: Bench, rounds: int) -> Figures:
    """Return the median of each figure, and report the progress."""
    found: dict[str, list[float]] = {}
    for number in range(1, rounds + 1):
        for turn in case.turns:
            for name, figure in turn(bench).items():
                found.setdefault(name, []).append(figure)
                print(f"round {number}, {name}: {rounded(figure, 3)}", file=sys.stderr, flush=True)
    return {name: statistics.median(figures) for name, figures in found.items()}


def lines(case: Case, figures: Figures) -> Iterator[str]:
    """Yield the rows of a case in Markdown."""
    for row in case.rows:
        if row.figure in figures and row.reference in figures:
            own, reference = figures[row.figure], figures[row.reference]
            both = f"{rounded(own, 3)} and {rounded(reference, 3)} {row.unit}"
            yield f"| {row.title} | {row.reference_title} | **{rounded(own / reference)}x** | {both} |"
        else:
            print(f"skipped: {row.title}, because a library is not installed", file=sys.stderr)


def main(arguments: Sequence[str] | None = None) -> None:
    """Measure, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=CASES, default=list(CASES), help="the cases")
    parser.add_argument("--rounds", type=int, default=3, help="turns of each candidate")
    parser.add_argument("--seconds", type=float, default=1.0, help="of measuring, for each workload in a turn")
    options = parser.parse_args(arguments)
    if options.rounds < 1 or not options.seconds > 0:
        parser.error("--rounds and --seconds must be positive")
    began, table = Moment.now(), [HEAD]
    with tempfile.TemporaryDirectory() as directory:
        make_certificates(Path(directory), [HOST])
        bench = Bench(Path(directory), options.seconds)
        try:
            for name in options.only:
                table += lines(CASES[name], measure(CASES[name], bench, options.rounds))
        except PeerFailed as failure:
            sys.exit(str(failure))
    session = {"machine": machine(), "versions": versions(("grpcio", "protobuf", "pydantic")), "engine": engine_name()}
    session |= {"rounds": options.rounds, "seconds": options.seconds, **began.conditions_since()}
    print(*table, "", conditions(session), sep="\n")


if __name__ == "__main__":
    main()
