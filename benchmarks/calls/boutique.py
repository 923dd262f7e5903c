"""A shop with nine services, each in its own process, with rpcnet and with gRPC.

The pattern of its calls follows Google's Online Boutique. The result is Markdown: the servers' CPU time and the latency
of a page, the highest throughput, the CPU time to start, the memory, and the CPU time while idle. It needs Linux, and
the extras dev and bench. See README.md in this directory for the method.
"""

from __future__ import annotations

import argparse
import compileall
import json
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import attrs

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # for the code that all benchmarks share

from harness import BENCHMARKS, CHECKOUT
from harness.certificates import make_certificates
from harness.comparison import conditions_since, exit_on_sigterm, make_parser, markdown_table, progress
from harness.launcher import Child, Launcher
from harness.measure import Moment, family_cpu_seconds, proportional_set_bytes
from harness.ordinary_report import rounded
from ordinary import is_installed

HOST = "127.0.0.1"
SOURCES = BENCHMARKS / "peers" / "boutique"
WAVES = (("Catalog",), ("Currency", "Cart", "Shipping", "Payment", "Email", "Ads"), ("Recommendation", "Checkout"))
"""The services in the order of their start. The first is rpcnet's seed, and the last two call the others."""
STEADY_USERS = 4
STEADY_RATE = 30
"""Pages per second."""
BUSY_USERS = 16


@attrs.frozen
class Candidate:
    """One way to write the shop, and one row of the tables."""

    library: str
    """``rpcnet``, ``grpc`` or ``pygrpc-native``."""
    style: str
    """The kind of handlers: ``asyncio`` or ``plain``."""
    messages: str
    """``dataclasses`` or ``protobuf``."""
    checkout: Path | None = None
    """The directory of another rpcnet."""

    @property
    def title(self) -> str:
        library = {"rpcnet": "rpcnet", "grpc": "gRPC", "pygrpc-native": "pygrpc-native without TLS"}[self.library]
        style = {"asyncio": "asyncio", "plain": "plain `def`"}[self.style]
        title = f"{library}, {style}, {self.messages}"
        if self.checkout:
            return f"{title} ({self.checkout.name})"
        return title

    def with_grpc(self) -> Candidate:
        return Candidate("grpc", self.style, "protobuf")


CANDIDATES = {
    "asyncio": Candidate("rpcnet", "asyncio", "dataclasses"),
    "grpc-asyncio": Candidate("grpc", "asyncio", "protobuf"),
    "native-asyncio": Candidate("pygrpc-native", "asyncio", "protobuf"),
    "asyncio-protobuf": Candidate("rpcnet", "asyncio", "protobuf"),
    "plain": Candidate("rpcnet", "plain", "dataclasses"),
    "grpc-plain": Candidate("grpc", "plain", "protobuf"),
    "native-plain": Candidate("pygrpc-native", "plain", "protobuf"),
    "plain-protobuf": Candidate("rpcnet", "plain", "protobuf"),
}
"""In the order of their turns: gRPC is measured between the candidates that are compared with it."""


@attrs.frozen(kw_only=True)
class Turn:
    """The figures of one shop, from its start to its end. CPU time and memory are sums over the nine servers."""

    cpu_ms_per_page: float
    latency_ms: float
    pages_per_second: float
    start_cpu_seconds: float
    memory_mib: float
    idle_cpu_ms_per_second: float


COLUMNS = {
    "cpu_ms_per_page": f"CPU time for a page at {STEADY_RATE} pages/s, ms",
    "latency_ms": "median latency at that rate, ms",
    "pages_per_second": f"pages/s with {BUSY_USERS} users",
    "start_cpu_seconds": "CPU time to start, s",
    "memory_mib": "memory, MiB",
    "idle_cpu_ms_per_second": "idle CPU time, ms/s",
}
Results = Mapping[Candidate, Sequence[Turn]]


def prepare(directory: Path, candidates: Sequence[Candidate]) -> None:
    """Write the certificates, the bytecode and the generated code that the candidates need."""
    make_certificates(directory, [HOST])
    # An installed package has bytecode. A checkout may have none, which would double the time of its start.
    for checkout in {candidate.checkout or CHECKOUT for candidate in candidates}:
        compileall.compile_dir(checkout / "rpcnet", quiet=1)
    if any(candidate.messages == "protobuf" for candidate in candidates):
        outputs = [f"--python_out={directory}", f"--grpc_python_out={directory}"]
        command = [sys.executable, "-m", "grpc_tools.protoc", "-I.", *outputs, "boutique.proto"]
        subprocess.run(command, cwd=SOURCES, check=True)
        compileall.compile_dir(directory, quiet=1)  # Otherwise the first server would pay for that.


class Shop:
    """The processes of one candidate."""

    def __init__(self, candidate: Candidate, launcher: Launcher, directory: Path) -> None:
        self._candidate = candidate
        self._launcher = launcher
        self._directory = directory
        self._module = "peers.boutique.with_rpcnet" if candidate.library == "rpcnet" else "peers.boutique.with_grpc"
        self._addresses: dict[str, str] = {}
        self._servers: list[Child] = []
        self.start_cpu_seconds = 0.0
        for wave in WAVES:
            self._start_servers(wave)
        self._frontend = self._start("frontend", [self._module])
        self._frontend.line("ready")

    def _start(self, role: str, arguments: Sequence[str]) -> Child:
        settings = {
            "role": role,
            "library": self._candidate.library,
            "style": self._candidate.style,
            "messages": self._candidate.messages,
            "directory": str(self._directory),
            "addresses": self._addresses,
        }
        return self._launcher.start([sys.executable, "-m", *arguments], BOUTIQUE_SETTINGS=json.dumps(settings))

    def _start_servers(self, services: Sequence[str]) -> None:
        arguments = [self._module]
        if self._candidate.library == "rpcnet":
            arguments = ["rpcnet", "run", f"{self._module}:Service", f"--bind={HOST}:0", "--json"]
            if self._addresses:
                arguments.append(f"--seed={self._addresses['Catalog']}")
        servers = {service: self._start(service, arguments) for service in services}
        for service, server in servers.items():
            self._addresses[service] = server.address()
            self.start_cpu_seconds += family_cpu_seconds(server.process.pid)
            self._servers.append(server)

    def load(self, users: int, seconds: float, rate: float | None = None) -> dict[str, Any]:
        """Let users browse, and return their ``pages``, the ``seconds`` that they took, and the median ``latency``."""
        self._frontend.send({"users": users, "seconds": seconds, "rate": rate})
        return json.loads(self._frontend.line(timeout=seconds + 120))

    def cpu_seconds(self) -> float:
        return sum(family_cpu_seconds(server.process.pid) for server in self._servers)

    def memory_bytes(self) -> int:
        return sum(proportional_set_bytes(server.process.pid) for server in self._servers)


def take_turn(candidate: Candidate, directory: Path, seconds: float) -> Turn:
    """Start a shop, and measure it under a steady load, under a full load, and while it is idle."""
    with Launcher(candidate.checkout or CHECKOUT) as launcher:
        shop = Shop(candidate, launcher, directory)
        shop.load(STEADY_USERS, seconds / 4)  # Connections open, and Python specializes code while it runs.

        before = shop.cpu_seconds()
        steady = shop.load(STEADY_USERS, seconds, STEADY_RATE)
        steady_cpu_seconds = shop.cpu_seconds() - before

        busy = shop.load(BUSY_USERS, seconds)

        before = shop.cpu_seconds()
        time.sleep(seconds)
        idle_cpu_seconds = shop.cpu_seconds() - before

        return Turn(
            cpu_ms_per_page=1000 * steady_cpu_seconds / steady["pages"],
            latency_ms=1000 * steady["latency"],
            pages_per_second=busy["pages"] / busy["seconds"],
            start_cpu_seconds=shop.start_cpu_seconds,
            memory_mib=shop.memory_bytes() / 2**20,
            idle_cpu_ms_per_second=1000 * idle_cpu_seconds / seconds,
        )


def measure(candidates: Sequence[Candidate], rounds: int, seconds: float) -> Results:
    """Let the candidates take turns, and report the progress."""
    results: dict[Candidate, list[Turn]] = {candidate: [] for candidate in candidates}
    with tempfile.TemporaryDirectory() as directory:
        prepare(Path(directory), candidates)
        for number in range(1, rounds + 1):
            for candidate in candidates:
                turn = take_turn(candidate, Path(directory), seconds)
                results[candidate].append(turn)
                figures = ", ".join(f"{name} {rounded(value, 3)}" for name, value in attrs.asdict(turn).items())
                progress(f"round {number}, {candidate.title}: {figures}")
    return results


def tables(results: Results) -> Iterator[str]:
    """Yield each table that has rows, with its caption."""

    def median(candidate: Candidate, column: str) -> float:
        return statistics.median(getattr(turn, column) for turn in results[candidate])

    def cell(candidate: Candidate, reference: Candidate, column: str) -> str:
        own = median(candidate, column)
        is_compared = reference != candidate and reference in results and median(reference, column) > 0
        if not is_compared:
            return rounded(own, 3)
        return f"**{rounded(own / median(reference, column))}x** ({rounded(own, 3)})"

    def table(caption: str, candidates: Sequence[Candidate], reference_of: Callable[[Candidate], Candidate]) -> str:
        rows = [
            [candidate.title, *(cell(candidate, reference_of(candidate), column) for column in COLUMNS)]
            for candidate in candidates
        ]
        return f"{caption}:\n\n{markdown_table(['program', *COLUMNS.values()], rows)}"

    yield table("The nine servers, relative to gRPC in the same style", list(results), Candidate.with_grpc)
    twins = {attrs.evolve(candidate, checkout=None): candidate for candidate in results if candidate.checkout}
    if twins:
        yield table("Relative to the other checkout", list(twins), twins.__getitem__)


def selected_candidates(options: argparse.Namespace) -> Iterator[Candidate]:
    """Yield the candidates that the options select, and report the candidates that cannot run."""
    for name in dict.fromkeys(options.only):
        candidate = CANDIDATES[name]
        if candidate.messages == "protobuf" and not is_installed("grpc_tools"):
            progress(f"skipped: {name}, because grpcio-tools is not installed")
            continue
        if candidate.library == "pygrpc-native" and not is_installed("pygrpc_native"):
            progress(f"skipped: {name}, because pygrpc-native is not installed")
            continue
        yield candidate
        if options.against:
            yield attrs.evolve(candidate, checkout=options.against)


def main(arguments: Sequence[str] | None = None) -> None:
    """Measure, and print the tables."""
    parser = make_parser(__doc__, seconds=5.0)
    parser.add_argument("--only", nargs="+", choices=CANDIDATES, default=list(CANDIDATES), help="the candidates")
    options = parser.parse_args(arguments)
    began = Moment.now()
    results = measure(list(selected_candidates(options)), options.rounds, options.seconds)
    print(*tables(results), conditions_since(began, options, ["grpcio", "pygrpc-native", "protobuf"]), sep="\n\n")


if __name__ == "__main__":
    exit_on_sigterm()
    main()
