"""Calls as they are deployed, with a timeout, a token and traces, next to gRPC with the same layers.

The workloads are those of ``ordinary.py``: pydantic models for rpcnet, and protobuf for gRPC. All candidates stay
running and take short turns, because the speed of a shared machine changes within seconds. All rows take about five
minutes. The result is a table in Markdown.
"""

from __future__ import annotations

import argparse
import contextlib
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

import attrs

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # for the code that all benchmarks share

from harness.certificates import make_certificates
from harness.layers import make_token
from harness.measure import Moment, machine, versions
from harness.ordinary_calls import HOST
from harness.ordinary_report import Candidate, Turn, conditions, rates, rounded, table_of_cells
from harness.report import write_results
from harness.session import PeerFailed
from ordinary import Bench, is_installed, progress

from rpcnet._net.quic.engines import engine_name


def _rpcnet(title: str, variant: str, reference: str) -> Candidate:
    return Candidate(title, "peers/deployed_rpcnet.py", variant, reference=reference)


def _grpc(variant: str) -> Candidate:
    traces = ["opentelemetry.instrumentation.grpc"] if "traces" in variant else []
    return Candidate("gRPC", "peers/deployed_grpc.py", variant, ("grpc", "google.protobuf", *traces), reference="")


_ALL = "timeout,token,traces"
CANDIDATES = {
    "grpc-bare": _grpc("asyncio"),
    "bare": _rpcnet("asyncio, bare", "asyncio", "grpc-bare"),
    "timeout": _rpcnet("asyncio, timeout", "asyncio,timeout", "grpc-timeout"),
    "grpc-timeout": _grpc("asyncio,timeout"),
    "token": _rpcnet("asyncio, timeout and token", "asyncio,timeout,token", "grpc-token"),
    "grpc-token": _grpc("asyncio,timeout,token"),
    "lookup": _rpcnet("asyncio, timeout and a token check that awaits", "asyncio,timeout,token,lookup", "grpc-lookup"),
    "grpc-lookup": _grpc("asyncio,timeout,token,lookup"),
    "asyncio": _rpcnet("asyncio, timeout, token and traces", f"asyncio,{_ALL}", "grpc-asyncio"),
    "asyncio-hooks": _rpcnet("asyncio, all three with hooks", f"asyncio,{_ALL},hooks", "grpc-asyncio"),
    "grpc-asyncio": _grpc(f"asyncio,{_ALL}"),
    "trio": _rpcnet("Trio, timeout, token and traces", f"trio,{_ALL}", "grpc-asyncio"),
    "trio-hooks": _rpcnet("Trio, all three with hooks", f"trio,{_ALL},hooks", "grpc-asyncio"),
    "blocking": _rpcnet("blocking, timeout, token and traces", f"blocking,{_ALL}", "grpc-blocking"),
    "grpc-blocking": _grpc(f"blocking,{_ALL}"),
    "blocking-hooks": _rpcnet("blocking, all three with hooks", f"blocking,{_ALL},hooks", "grpc-blocking"),
}
"""In the order of their turns: each reference is measured close to those that are compared with it."""
ROWS = [name for name, candidate in CANDIDATES.items() if candidate.reference]
CELLS = (("get", 1), ("get", 32), ("order", 1), ("order", 32))
_PACKAGES = (
    *("rpcnet", "trio", "pydantic", "grpcio", "protobuf"),
    *("opentelemetry-sdk", "opentelemetry-instrumentation-grpc"),
)


def candidates_for(rows: Sequence[str]) -> list[str]:
    """Return the rows and their references, each once, in the order of their turns."""
    wanted = {*rows, *(CANDIDATES[row].reference for row in rows)}
    return [name for name in CANDIDATES if name in wanted]


def prepare(directory: Path, seconds: float) -> Bench:
    """Write the certificates and the token, and return the bench that uses them."""
    make_certificates(directory, [HOST])
    make_token(directory)
    return Bench(directory, seconds, candidates=CANDIDATES)


def measure(names: Sequence[str], *, rounds: int, seconds: float) -> list[Turn]:
    """Measure the candidates, and report the progress."""
    turns = []
    with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as stack:
        bench = prepare(Path(directory), seconds)
        running = [stack.enter_context(contextlib.closing(bench.turns(name, CELLS * rounds, 1))) for name in names]
        for index, of_one_cell in enumerate(zip(*running, strict=True)):
            turns += of_one_cell
            for turn in of_one_cell:
                print(f"round {index // len(CELLS) + 1}, {progress(turn)}", file=sys.stderr, flush=True)
    return turns


def table(turns: Sequence[Turn]) -> str:
    """Return the throughput of each measured row relative to gRPC, and in calls per second, as Markdown."""
    found, rows = rates(turns), []
    for name in ROWS:
        if (name, *CELLS[0]) in found:
            row = CANDIDATES[name]
            pairs = [(found[name, *cell], found[row.reference, *cell]) for cell in CELLS]
            rows.append([row.title, *(f"**{rounded(own / other)}x** ({rounded(own, 3)})" for own, other in pairs)])
    return table_of_cells("program", CELLS, rows)


def main(arguments: Sequence[str] | None = None) -> None:
    """Measure, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=ROWS, default=ROWS, help="the rows")
    parser.add_argument("--rounds", type=int, default=11, help="turns of each candidate")
    parser.add_argument("--seconds", type=float, default=0.3, help="of measuring, for each workload in a turn")
    parser.add_argument("--no-save", action="store_true", help="write no file into results/")
    options = parser.parse_args(arguments)
    if options.rounds < 1 or not options.seconds > 0:
        parser.error("--rounds and --seconds must be positive")
    names = candidates_for(options.only)
    if missing := [module for name in names for module in CANDIDATES[name].needs if not is_installed(module)]:
        sys.exit(f"{missing[0]} is not installed: this benchmark needs the extras 'dev' and 'bench'")
    began = Moment.now()
    try:
        turns = measure(names, rounds=options.rounds, seconds=options.seconds)
    except PeerFailed as failure:
        sys.exit(str(failure))
    session = {"machine": machine(), "versions": versions(_PACKAGES), "engine": engine_name()}
    session |= {"rounds": options.rounds, "seconds": options.seconds, **began.conditions_since()}
    print(f"{table(turns)}\n\n{conditions(session)}")
    if not options.no_save:
        print(f"\nwritten to {write_results('deployed', {**session, 'turns': list(map(attrs.asdict, turns))})}")


if __name__ == "__main__":
    main()
