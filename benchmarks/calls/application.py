"""A small application under random arrivals, with rpcnet, gRPC, FastAPI, and without a framework.

For each request, a front makes four calls to three stores, whose handlers wait for 1 to 5 ms. The result is Markdown:
the servers' CPU time for a request, its latency, and the highest rate whose p99 stays below 100 ms. It needs Linux.
See README.md in this directory for the method.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import math
import os
import secrets
import statistics
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import attrs

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # for the code that all benchmarks share

from harness import CHECKOUT
from harness.certificates import make_certificates
from harness.comparison import conditions_since, exit_on_sigterm, make_parser, markdown_table, positive_count, progress
from harness.launcher import Child, Launcher
from harness.measure import Moment, family_cpu_seconds
from harness.ordinary_report import rounded
from harness.shop import HEADER, HOST, LATENCY_LIMIT, Settings
from ordinary import is_installed

STORES = 3
TOKEN_BYTES = 150
"""In Base64, that is about the length of a small JSON Web Token."""
SEARCHED_RATES = (100.0, 6400.0)
"""Six probes narrow this range to 7 %."""


@attrs.frozen
class Candidate:
    """One way to write and run the application."""

    title: str
    library: str
    """Its program is ``peers/application_<library>.py``."""
    style: str
    run_options: tuple[str, ...] | None = None
    """The options of ``rpcnet run``; None if the program serves by itself."""


CANDIDATES = {
    "asyncio": Candidate("rpcnet, asyncio", "rpcnet", "asyncio", ()),
    "grpc-asyncio": Candidate("gRPC, asyncio", "grpc", "asyncio"),
    "trio": Candidate("rpcnet, Trio", "rpcnet", "trio", ()),
    "trio-own": Candidate("rpcnet, Trio, own `trio.run`", "rpcnet", "trio"),
    "fastapi": Candidate("FastAPI and aiohttp", "http", "asyncio"),
    "limit": Candidate("limit: msgspec over asyncio TLS", "limit", "asyncio"),
    "plain": Candidate("rpcnet, plain `def`", "rpcnet", "plain", ()),
    "grpc-plain": Candidate("gRPC, plain `def`", "grpc", "plain"),
    "plain-own": Candidate("rpcnet, plain `def`, own `trio.run`", "rpcnet", "plain"),
    "plain-workers": Candidate("rpcnet, plain `def`, `--workers 1`", "rpcnet", "plain", ("--workers=1",)),
}
"""In the order of their turns: gRPC is measured close to those that are compared with it."""
NEEDS = {
    "rpcnet": ("pydantic",),
    "grpc": ("grpc", "google.protobuf"),
    "http": ("fastapi", "uvicorn", "httptools", "aiohttp"),
    "limit": ("msgspec",),
}
VARIANTS = {"bare": "", "token": ", token", "concurrent": ", token, concurrent calls"}
"""What each variant adds to a title."""


@attrs.frozen
class Case:
    """One row of the tables."""

    name: str
    variant: str = "bare"
    checkout: Path | None = None
    """The directory of another rpcnet."""

    @property
    def title(self) -> str:
        title = CANDIDATES[self.name].title + VARIANTS[self.variant]
        if self.checkout:
            return f"{title} ({self.checkout.name})"
        return title

    def with_grpc(self) -> Case:
        """Return the same case with gRPC. That does not support Trio, so asyncio stands in for it."""
        if CANDIDATES[self.name].style == "plain":
            return Case("grpc-plain", self.variant)
        return Case("grpc-asyncio", self.variant)


@attrs.frozen(kw_only=True)
class Turn:
    """One measurement, with times in seconds."""

    cpu: float
    """The CPU time of all servers for one request."""
    count: int
    failed: int
    p50: float
    p99: float


class Application:
    """The processes of one case."""

    def __init__(self, case: Case, launcher: Launcher, directory: Path) -> None:
        self.case = case
        self._launcher = launcher
        self._candidate = CANDIDATES[case.name]
        self._module = f"peers.application_{self._candidate.library}"
        self._servers: list[Child] = []
        self._settings = Settings(
            role="caller",
            style=self._candidate.style,
            directory=directory,
            token="" if case.variant == "bare" else secrets.token_urlsafe(TOKEN_BYTES),
            is_concurrent=case.variant == "concurrent",
        )
        stores: list[str] = []
        for _ in range(STORES):
            stores.append(self._start_server("Store", stores))
        self._front = self._start_server("Front", stores)
        self._caller = self.start_caller(self._settings.token)

    def _start_server(self, role: str, stores: Sequence[str]) -> str:
        settings = attrs.evolve(self._settings, role=role, addresses=stores)
        server = self._launcher.start([sys.executable, "-m", *self._command(settings)], **settings.to_environment())
        self._servers.append(server)
        return server.address()

    def _command(self, settings: Settings) -> list[str]:
        if self._candidate.run_options is None:
            return [self._module]
        command = ["rpcnet", "run", f"{self._module}:{settings.role}", f"--bind={HOST}:0", "--json"]
        if settings.addresses:
            command.append(f"--seed={settings.addresses[0]}")
        if settings.token:
            command += [f"--middleware={self._module}:authenticate", f"--propagate-metadata={HEADER}"]
        return [*command, *self._candidate.run_options]

    def start_caller(self, token: str) -> Child:
        """Start a caller, and wait until its first request has succeeded."""
        settings = attrs.evolve(self._settings, addresses=[self._front], token=token)
        caller = self._launcher.start([sys.executable, "-m", self._module], **settings.to_environment())
        caller.line("ready")
        return caller

    def load(self, rate: float, seconds: float, seed: int = 0, *, gives_up: bool = False) -> Turn:
        """Send requests, and wait for their responses."""
        before = self._cpu_seconds()
        self._caller.send({"rate": rate, "seconds": seconds, "seed": seed, "gives_up": gives_up})
        result = self._caller.receive()
        return Turn(cpu=(self._cpu_seconds() - before) / result["count"], **result)

    def _cpu_seconds(self) -> float:
        return sum(family_cpu_seconds(server.process.pid) for server in self._servers)

    def take_turn(self, rate: float, seconds: float, seed: int, *, gives_up: bool = False) -> Turn:
        """Warm up, measure, and report the progress."""
        # Idle threads and connections may have ended during the turns of the others.
        self.load(rate, seconds / 10, gives_up=gives_up)
        turn = self.load(rate, seconds, seed, gives_up=gives_up)
        progress(f"{rate:.0f}/s, {self.case.title}: CPU {_milliseconds(turn.cpu)} ms, latency {_latency([turn])} ms")
        return turn


@contextlib.contextmanager
def running(cases: Sequence[Case], warm_up_seconds: float) -> Iterator[list[Application]]:
    """Start the cases concurrently, and keep them running during the block."""

    def start(case: Case, launcher: Launcher) -> Application:
        application = Application(case, launcher, directory)
        application.load(100, warm_up_seconds)  # Python specializes code while it runs.
        return application

    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        make_certificates(directory, [HOST])
        launchers = [stack.enter_context(Launcher(case.checkout or CHECKOUT)) for case in cases]
        with ThreadPoolExecutor(len(os.sched_getaffinity(0)) + 1) as threads:
            applications = list(threads.map(start, cases, launchers))
        yield applications


@attrs.define
class Search:
    """A bisection for the highest rate whose p99 stays below the limit, on a logarithmic scale."""

    low: float = SEARCHED_RATES[0]
    high: float = SEARCHED_RATES[1]

    @property
    def next_rate(self) -> float:
        return math.sqrt(self.low * self.high)

    def record(self, p99: float) -> None:
        """Take the result of a probe at the next rate."""
        if p99 < LATENCY_LIMIT:
            self.low = self.next_rate
        else:
            self.high = self.next_rate

    def result(self) -> str:
        """Return the rate. The ends of the range were never probed, so it claims nothing about them."""
        if self.low == SEARCHED_RATES[0]:
            return f"below {rounded(self.high)}"
        if self.high == SEARCHED_RATES[1]:
            return f"at least {rounded(self.low)}"
        return rounded(self.low)


def highest_rates(applications: Sequence[Application], probes: int, seconds: float) -> str:
    """Search for the highest rate of each case, with alternating probes, and return a table."""
    searches = {application: Search() for application in applications}
    for number in range(probes):
        for application, search in searches.items():
            search.record(application.take_turn(search.next_rate, seconds, number, gives_up=True).p99)
    rows = [[application.case.title, search.result()] for application, search in searches.items()]
    return markdown_table(["program", f"requests per second with a p99 below {LATENCY_LIMIT * 1000:g} ms"], rows)


Results = Mapping[Case, Mapping[int, Sequence[Turn]]]
"""The turns of each case, by rate."""


def measure(applications: Sequence[Application], rates: Sequence[int], rounds: int, seconds: float) -> Results:
    """Let the cases take turns. In one round, all get the same arrivals."""
    results = {application.case: {rate: [] for rate in rates} for application in applications}
    # The highest rate comes last, so that an overload cannot affect the figures of lower rates.
    for rate, number, application in itertools.product(sorted(rates), range(rounds), applications):
        results[application.case][rate].append(application.take_turn(rate, seconds, number))
    return results


def _milliseconds(seconds: float) -> str:
    if math.isinf(seconds):
        return "∞"
    return rounded(seconds * 1000)


def _latency(turns: Sequence[Turn]) -> str:
    p50 = statistics.median(turn.p50 for turn in turns)
    p99 = statistics.median(turn.p99 for turn in turns)
    return f"{_milliseconds(p50)} / {_milliseconds(p99)}{_failures(turns)}"


def _failures(turns: Sequence[Turn]) -> str:
    failed = sum(turn.failed for turn in turns)
    return f" ({failed} failed)" if failed else ""


def tables(results: Results, rates: Sequence[int]) -> Iterator[str]:
    """Yield each table that has rows, with its caption."""

    def cpu(case: Case, rate: int) -> float:
        return statistics.median(turn.cpu for turn in results[case][rate])

    def compared_with(reference_of: Callable[[Case], Case]) -> Callable[[Case, int], str]:
        def cell(case: Case, rate: int) -> str:
            own = _milliseconds(cpu(case, rate)) + _failures(results[case][rate])
            reference = reference_of(case)
            if reference == case or reference not in results:
                return own
            return f"**{rounded(cpu(case, rate) / cpu(reference, rate))}x** ({own})"

        return cell

    def token_cost(case: Case, rate: int) -> str:
        return f"{cpu(case, rate) / cpu(attrs.evolve(case, variant='bare'), rate) - 1:+.0%}"

    def table(caption: str, cases: Sequence[Case], cell: Callable[[Case, int], str]) -> Iterator[str]:
        if cases:
            heads = ["program", *(f"{rate} requests/s" for rate in rates)]
            rows = [[case.title, *(cell(case, rate) for rate in rates)] for case in cases]
            yield f"{caption}:\n\n{markdown_table(heads, rows)}"

    caption = "The servers' CPU time for a request, relative to gRPC in the same style, and in milliseconds"
    yield from table(caption, list(results), compared_with(Case.with_grpc))
    yield from table("p50 / p99 in milliseconds", list(results), lambda case, rate: _latency(results[case][rate]))
    with_token = [case for case in results if case.variant == "token" and attrs.evolve(case, variant="bare") in results]
    yield from table("The CPU time that a token adds", with_token, token_cost)
    twins = {attrs.evolve(case, checkout=None): case for case in results if case.checkout}
    yield from table("The CPU time relative to the other checkout", list(twins), compared_with(twins.__getitem__))


def selected_cases(options: argparse.Namespace) -> Iterator[Case]:
    """Yield the cases that the options select, and report the candidates that cannot run."""
    for name in dict.fromkeys(options.only):
        library = CANDIDATES[name].library
        if missing := [module for module in NEEDS[library] if not is_installed(module)]:
            progress(f"skipped: {name}, because {missing[0]} is not installed")
            continue
        for variant in dict.fromkeys(options.variants):
            yield Case(name, variant)
            if options.against and library == "rpcnet":
                yield Case(name, variant, options.against)


def main(arguments: Sequence[str] | None = None) -> None:
    """Measure, and print the tables."""
    parser = make_parser(__doc__, seconds=2.0)
    parser.add_argument("--only", nargs="+", choices=CANDIDATES, default=list(CANDIDATES), help="the candidates")
    parser.add_argument("--variants", nargs="+", choices=VARIANTS, default=["bare"])
    parser.add_argument("--rates", nargs="*", type=positive_count, default=[20, 100, 300], help="requests per second")
    parser.add_argument("--probes", type=int, default=6, help="the turns in the search for the highest rate, or 0")
    options = parser.parse_args(arguments)
    with running(list(selected_cases(options)), warm_up_seconds=options.seconds / 2) as applications:
        began = Moment.now()
        if options.rates:
            results = measure(applications, options.rates, options.rounds, options.seconds)
            print(*tables(results, options.rates), sep="\n\n", end="\n\n", flush=True)
        if options.probes > 0:
            print(highest_rates(applications, options.probes, options.seconds), end="\n\n")
        print(conditions_since(began, options, ["grpcio", "protobuf", "pydantic", "fastapi", "aiohttp"]))


if __name__ == "__main__":
    exit_on_sigterm()
    main()
