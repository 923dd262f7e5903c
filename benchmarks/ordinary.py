"""Ordinary calls next to gRPC, FastAPI and the limit of Python: typed values, a deadline, and a choice of workers.

The candidates take turns, each round with fresh processes. It takes about six minutes, and prints tables in Markdown.
``--publish`` writes them and the plot into ``docs/performance.md``.
"""

from __future__ import annotations

import argparse
import contextlib
import importlib.util
import json
import re
import secrets
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import attrs
from harness import peer_environment
from harness.certificates import make_certificates
from harness.measure import Moment, machine, versions
from harness.ordinary_calls import HOST
from harness.ordinary_report import (
    CANDIDATES,
    CELLS,
    SHARED_CANDIDATES,
    SHARED_CELLS,
    Candidate,
    Turn,
    markdown,
    picture,
    rates,
)
from harness.report import write_results
from harness.session import PeerFailed
from publish import MOST_OTHERS

from rpcnet._net.quic.engines import engine_name

HERE = Path(__file__).resolve().parent
WARM_UP = 0.25
"""The time before each measurement, as a share of it."""
_PACKAGES = (
    *("rpcnet", "trio", "pydantic", "msgspec", "grpcio", "pygrpc-native", "nats-py", "protobuf"),
    *("fastapi", "uvicorn", "httptools", "httpx"),
)
PAGE = Path(__file__).resolve().parent.parent / "docs" / "performance.md"
_MEASURED = re.compile(r"(?<=<!-- measured calls -->\n).*?(?=<!-- end of measured calls -->)", re.DOTALL)


class Process:
    """The server or a client of a candidate; see ``ordinary_calls.py``."""

    def __init__(self, name: str, process: subprocess.Popen[str]) -> None:
        self._name, self._process = name, process

    def tell(self, **values: object) -> None:
        """Write one line."""
        print(json.dumps(values), file=self._process.stdin, flush=True)

    def answer(self) -> dict[str, Any]:
        """Read one line. Each call has a deadline, or ends with its connection."""
        line = self._process.stdout.readline()
        if not line:
            raise PeerFailed(f"{self._name} ended with code {self._process.wait()}")
        return json.loads(line)

    def cpu_seconds(self) -> float:
        """Return the processor time of a server."""
        self.tell()
        return self.answer()["cpu_seconds"]


@attrs.frozen
class Bench:
    """Starts the processes of candidates, and measures them."""

    directory: Path
    """Where the certificates are."""
    seconds: float
    secret: str = attrs.field(factory=secrets.token_urlsafe)
    candidates: Mapping[str, Candidate] = CANDIDATES

    @contextlib.contextmanager
    def running(self, name: str, role: str, *address: str) -> Iterator[Process]:
        """Run the program of a candidate in a role until the block ends."""
        candidate, pipe = self.candidates[name], subprocess.PIPE
        command = [sys.executable, HERE / candidate.program, role, candidate.variant, self.directory, *address]
        environment = peer_environment(RPCNET_SECRET=self.secret, no_grpc_proxy=HOST)
        with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, env=environment) as process:
            try:
                yield Process(f"{name}: {role}", process)
            finally:
                process.kill()

    def turns(self, name: str, cells: Sequence[tuple[str, int]], count: int) -> Iterator[Turn]:
        """Measure each cell once, with a fresh server and so many fresh clients.

        Raises:
            PeerFailed: a process has ended, for example because of a wrong answer.
        """
        with contextlib.ExitStack() as stack:
            server = stack.enter_context(self.running(name, "serve"))
            address = server.answer()["address"]
            clients = [stack.enter_context(self.running(name, "call", address)) for _ in range(count)]
            for client in clients:
                client.answer()
            for workload, in_flight in cells:
                _load(clients, workload, in_flight, self.seconds * WARM_UP)
                before = server.cpu_seconds()
                loads = _load(clients, workload, in_flight, self.seconds)
                yield Turn(
                    candidate=name,
                    clients=count,
                    workload=workload,
                    in_flight=in_flight,
                    count=sum(load["count"] for load in loads),
                    seconds=max(load["seconds"] for load in loads),
                    client_cpu_seconds=sum(load["cpu_seconds"] for load in loads),
                    server_cpu_seconds=server.cpu_seconds() - before,
                )


def _load(clients: Sequence[Process], workload: str, in_flight: int, seconds: float) -> list[dict[str, Any]]:
    for client in clients:
        client.tell(workload=workload, in_flight=in_flight, seconds=seconds)
    return [client.answer() for client in clients]


def is_installed(module: str) -> bool:
    """Return whether a module can be imported."""
    try:
        return importlib.util.find_spec(module) is not None
    except ModuleNotFoundError:  # its package is missing
        return False


def measure(names: Sequence[str], *, rounds: int, seconds: float, clients: int) -> list[Turn]:
    """Measure the candidates that are installed, and report the progress."""
    plan = []
    for name in names:
        if missing := [module for module in CANDIDATES[name].needs if not is_installed(module)]:
            print(f"skipped: {name}, because {missing[0]} is not installed", file=sys.stderr)
        elif name == "nats" and shutil.which("nats-server") is None:
            print("skipped: nats, because nats-server is not on the PATH", file=sys.stderr)
        else:
            plan.append((name, CELLS, 1))
    plan += [(name, SHARED_CELLS, clients) for name, _, _ in plan if name in SHARED_CANDIDATES and clients > 1]
    turns = []
    with tempfile.TemporaryDirectory() as directory:
        make_certificates(Path(directory), [HOST])
        bench = Bench(Path(directory), seconds)
        for number in range(1, rounds + 1):
            for name, cells, count in plan:
                for turn in bench.turns(name, cells, count):
                    turns.append(turn)
                    print(f"round {number}, {progress(turn)}", file=sys.stderr, flush=True)
    return turns


def progress(turn: Turn) -> str:
    """Return one line with the throughput of a turn, and its CPU time per call."""
    client, server = (seconds / turn.count * 1e6 for seconds in (turn.client_cpu_seconds, turn.server_cpu_seconds))
    return (
        f"{turn.candidate}, {turn.workload}, {turn.clients} x {turn.in_flight} in flight: "
        f"{turn.count / turn.seconds:,.0f} calls/s, {client:,.0f} + {server:,.0f} us of processor time each"
    )


def publish(turns: Sequence[Turn], session: dict[str, Any]) -> None:
    """Write the plot, and replace the measured part of the page."""
    if session["others_share"] > MOST_OTHERS:
        sys.exit(f"other programs used {session['others_share']:.0%} of the processors: measure on a quiet machine")
    if {turn.candidate for turn in turns} != set(CANDIDATES) or session["engine"] != "native":
        sys.exit("--publish needs all candidates and the native engine")
    (PAGE.parent / "plots" / "ordinary.svg").write_text(picture(rates(turns)), encoding="utf-8")
    plot = "![Calls per second of rpcnet, gRPC and FastAPI](plots/ordinary.svg)"
    measured = f"\n{plot}\n\n{markdown(turns, session)}\n\n"
    PAGE.write_text(_MEASURED.sub(lambda _: measured, PAGE.read_text(encoding="utf-8"), count=1), encoding="utf-8")


def main(arguments: Sequence[str] | None = None) -> None:
    """Measure, and print the tables."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=CANDIDATES, default=list(CANDIDATES), help="the candidates")
    parser.add_argument("--rounds", type=int, default=3, help="turns of each candidate")
    parser.add_argument("--seconds", type=float, default=1.0, help="of measuring, for each workload in a turn")
    parser.add_argument("--clients", type=int, default=3, help="processes that share one server; 1 leaves this out")
    parser.add_argument("--plot", type=Path, metavar="FILE", help="draw the figures to this SVG file")
    parser.add_argument("--publish", action="store_true", help="write the tables and the plot into the docs")
    parser.add_argument("--no-save", action="store_true", help="write no file into results/")
    options = parser.parse_args(arguments)
    if min(options.rounds, options.clients) < 1 or not options.seconds > 0:
        parser.error("--rounds, --seconds and --clients must be positive")
    began = Moment.now()
    try:
        turns = measure(options.only, rounds=options.rounds, seconds=options.seconds, clients=options.clients)
    except PeerFailed as failure:
        sys.exit(str(failure))
    session = {"machine": machine(), "versions": versions(_PACKAGES), "engine": engine_name()}
    session |= {"rounds": options.rounds, "seconds": options.seconds, **began.conditions_since()}
    print(markdown(turns, session))
    if not options.no_save:
        print(f"\nwritten to {write_results('ordinary', {**session, 'turns': list(map(attrs.asdict, turns))})}")
    if options.plot is not None:
        options.plot.write_text(picture(rates(turns)), encoding="utf-8")
    if options.publish:
        publish(turns, session)


if __name__ == "__main__":
    main()
