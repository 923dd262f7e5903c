"""What more processes gain on one machine, and what they add to the cost of a call.

    gain      a handler that computes for 10 ms, and an empty call, in one process and in two worker processes
    workers   the CPU time of an empty call in each kind of process, as one node gets more worker processes
    nodes     the same with as many nodes, without worker processes
    gateways  the same for an HTTP request, as the gateway before several nodes gets more processes

The result is Markdown, in which computed figures are labelled. It needs Linux. See README.md in this directory.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import os
import statistics
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import attrs

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # for the code that all benchmarks share

from harness import CHECKOUT
from harness.comparison import conditions_since, exit_on_sigterm, make_parser, markdown_table, positive_count, progress
from harness.launcher import Child, Launcher
from harness.measure import Moment, descendants, process_cpu_seconds
from harness.ordinary_report import rounded

PARTS = ("gain", "workers", "nodes", "gateways")
CLAIMED_RATE = 172_000
"""The calls per second that the Rust crate rpcnet claims on its authors' hardware."""
WARM_UP_CALLS = 50
"""For each process with handlers, because Python specializes code while it runs."""


@attrs.frozen(kw_only=True)
class Layout:
    """The servers on the machine."""

    nodes: int = 1
    workers: int = 0
    """The worker processes of each node."""
    gateways: int = 0
    checkout: Path | None = None
    """The directory of another rpcnet."""

    @property
    def title(self) -> str:
        counts = {"gateway": self.gateways, "node": self.nodes, "worker": self.workers}
        title = ", ".join(f"{count} {noun}{'s' if count > 1 else ''}" for noun, count in counts.items() if count)
        if self.checkout:
            return f"{title} ({self.checkout.name})"
        return title


@attrs.frozen
class Workload:
    """The calls of one turn."""

    title: str
    caller: str
    """``rpc``, ``http`` or ``scatter``."""
    method: str
    in_flight: int = 0


@attrs.frozen
class Turn:
    """One measurement."""

    rate: float
    costs: Mapping[str, float]
    """The CPU seconds for one call, summed over the processes of each role."""
    busiest: float
    """The same for the one process that would fill its core first."""

    @classmethod
    def median_of(cls, turns: Sequence[Turn]) -> Turn:
        return cls(
            statistics.median(turn.rate for turn in turns),
            {role: statistics.median(turn.costs[role] for turn in turns) for role in turns[0].costs},
            statistics.median(turn.busiest for turn in turns),
        )


class Machine:
    """The running processes of one layout."""

    def __init__(self, layout: Layout, launcher: Launcher, workloads: Sequence[Workload]) -> None:
        self.layout = layout
        self._launcher = launcher
        self._serving_processes = layout.nodes * max(1, layout.workers)
        self._servers: dict[str, list[int]] = {}
        self._commands: list[Child] = []
        self._callers: dict[str, Child] = {}
        seed = self._start_nodes()
        with_handlers = self._start_caller("scatter", seed).receive()
        if layout.workers:
            self._servers["workers"] = with_handlers
        if layout.gateways:
            self._start_caller("http", self._start_gateway(seed))
        else:
            self._start_caller("rpc", seed)
        for workload in workloads:
            calls = 0
            while calls < WARM_UP_CALLS * self._serving_processes:
                calls += self._load(workload, 0.2)

    def _start_server(self, *arguments: str) -> Child:
        server = self._launcher.start([sys.executable, "-m", "rpcnet", *arguments, "--bind=127.0.0.1:0"])
        self._commands.append(server)
        return server

    def _start_nodes(self) -> str:
        command = ["run", "peers.worker_processes_app:services", "--json"]
        if self.layout.workers:
            command.append(f"--workers={self.layout.workers}")
        first = self._start_server(*command)
        seed = first.address()
        others = [self._start_server(*command, f"--seed={seed}") for _ in range(self.layout.nodes - 1)]
        for node in others:
            node.address()
        self._servers["nodes"] = [node.process.pid for node in [first, *others]]
        return seed

    def _start_gateway(self, seed: str) -> str:
        command = ["gateway", "--expose=Calls", f"--seed={seed}"]
        if self.layout.gateways > 1:
            command.append(f"--processes={self.layout.gateways}")
        gateway = self._start_server(*command)
        url = gateway.line(" offers ").split()[0]
        self._servers["gateways"] = [gateway.process.pid, *descendants(gateway.process.pid)]
        return url.removeprefix("http://")

    def _start_caller(self, kind: str, address: str) -> Child:
        command = [sys.executable, "-m", "peers.worker_processes_callers", kind, address, str(self._serving_processes)]
        self._callers[kind] = self._launcher.start(command)
        return self._callers[kind]

    def stop(self) -> None:
        """Let servers wait for their children. The CPU time of orphans would count as that of other programs."""
        for server in self._commands:
            if descendants(server.process.pid):
                server.process.terminate()
                server.process.wait()

    def reserve_a_core(self) -> None:
        """Give the gateways, or else the nodes, a core to themselves. On a large machine, nothing interrupts them."""
        first, *others = sorted(os.sched_getaffinity(0))
        if not others:
            return
        reserved = self._servers.get("gateways", self._servers["nodes"])
        callers = [caller.process.pid for caller in self._callers.values()]
        for pid in itertools.chain(callers, *self._servers.values()):
            for thread in Path(f"/proc/{pid}/task").iterdir():
                with contextlib.suppress(ProcessLookupError):  # the thread has ended
                    os.sched_setaffinity(int(thread.name), [first] if pid in reserved else others)

    def _load(self, workload: Workload, seconds: float) -> int:
        caller = self._callers[workload.caller]
        caller.send([workload.method, workload.in_flight, seconds])
        return caller.receive()

    def take_turn(self, workload: Workload, seconds: float) -> Turn:
        """Make calls, and return what they cost."""
        self._load(workload, 0)  # Idle threads and connections may have ended during other turns.
        caller = self._callers[workload.caller].process.pid
        roles = {"caller": [caller], **self._servers}
        before = {pid: process_cpu_seconds(pid) for pid in itertools.chain(*roles.values())}
        began = time.perf_counter()
        calls = self._load(workload, seconds)
        rate = calls / (time.perf_counter() - began)
        costs = {pid: (process_cpu_seconds(pid) - earlier) / calls for pid, earlier in before.items()}
        by_role = {role: sum(costs[pid] for pid in pids) for role, pids in roles.items()}
        if workload.caller != "scatter":
            del costs[caller]  # A service can have any number of callers, but a scatter has only one.
        progress(f"{self.layout.title}, {workload.title}: {rate:,.0f}/s")
        return Turn(rate, by_role, max(costs.values()))


Results = dict[tuple[Workload, Layout], Turn]


def measure(
    layouts: Sequence[Layout], workloads: Sequence[Workload], options: argparse.Namespace, *, reserves_core: bool = True
) -> Results:
    """Run the layouts side by side, let them take turns, and return the medians."""
    if options.against:
        # The other checkout may not have `--processes` yet.
        others = [attrs.evolve(layout, checkout=options.against) for layout in layouts if layout.gateways <= 1]
        layouts = [*layouts, *others]
    turns = {key: [] for key in itertools.product(workloads, layouts)}
    with contextlib.ExitStack() as stack:
        machines = []
        for layout in layouts:
            machine = Machine(layout, stack.enter_context(Launcher(layout.checkout or CHECKOUT)), workloads)
            if reserves_core:
                machine.reserve_a_core()
            machines.append(machine)
        for workload, _, machine in itertools.product(workloads, range(options.rounds), machines):
            turns[workload, machine.layout].append(machine.take_turn(workload, options.seconds))
        for machine in machines:
            machine.stop()
    return {key: Turn.median_of(rounds) for key, rounds in turns.items()}


def costs_table(results: Results) -> str:
    """Return the measured CPU times, and the figures that are computed from them."""
    roles = [role for role in ("caller", "gateways", "nodes", "workers") if role in next(iter(results.values())).costs]
    heads = ["calls", "processes", *(f"{role}, µs per call" for role in roles), "calls/s, measured"]
    heads += ["ceiling in calls/s, computed", f"servers' cores for {CLAIMED_RATE:,} calls/s, computed"]
    rows = []
    for (workload, layout), turn in sorted(results.items(), key=lambda entry: entry[0][0].title):
        servers = sum(cost for role, cost in turn.costs.items() if role != "caller")
        figures = [*(turn.costs[role] * 1e6 for role in roles), turn.rate, 1 / turn.busiest, servers * CLAIMED_RATE]
        rows.append([workload.title, layout.title, *map(rounded, figures)])
    return markdown_table(heads, rows)


def gain_table(options: argparse.Namespace) -> str:
    """Compare a node that serves in its own process with one that has two worker processes."""
    computing = Workload("10 ms of work", "rpc", "compute", 8)
    empty = Workload("an empty call", "rpc", "echo", 1)
    results = measure([Layout(), Layout(workers=2)], [computing, empty], options, reserves_core=False)
    rows = []
    for layout in dict.fromkeys(layout for _, layout in results):
        milliseconds = 1000 / results[empty, layout].rate
        rows.append([layout.title, rounded(results[computing, layout].rate), rounded(milliseconds)])
    return markdown_table(["processes", "calls/s that compute for 10 ms", "ms for an empty call"], rows)


def tables(options: argparse.Namespace) -> Iterator[str]:
    """Measure each selected part, and yield its table."""
    calls = [
        Workload(f"async, {options.in_flight} in flight", "rpc", "echo", options.in_flight),
        Workload(f"plain, {options.in_flight} in flight", "rpc", "plain_echo", options.in_flight),
    ]
    scatter = Workload("scatter", "scatter", "echo")
    for part in options.only:
        if part == "gain":
            yield gain_table(options)
        elif part == "gateways":
            layouts = [Layout(nodes=max(options.gateways), gateways=count) for count in options.gateways]
            yield costs_table(measure(layouts, [attrs.evolve(call, caller="http") for call in calls], options))
        else:
            results: Results = {}
            for count in options.counts:  # One at a time, because dozens of idle processes would disturb the others.
                results |= measure([Layout(**{part: count})], [*calls, scatter], options)
            yield costs_table(results)


def main(arguments: Sequence[str] | None = None) -> None:
    """Measure, and print the tables."""
    parser = make_parser(__doc__, seconds=1.0)
    parser.add_argument("--only", nargs="+", choices=PARTS, default=PARTS, help="the parts")
    parser.add_argument("--counts", nargs="+", type=positive_count, default=[2, 8, 32], help="of workers, or of nodes")
    parser.add_argument(
        "--gateways", nargs="+", type=positive_count, default=[1, 4], help="the highest is also the number of nodes"
    )
    parser.add_argument("--in-flight", type=positive_count, default=256)
    options = parser.parse_args(arguments)
    began = Moment.now()
    for table in tables(options):
        print(table, end="\n\n", flush=True)
    print(conditions_since(began, options))


if __name__ == "__main__":
    exit_on_sigterm()
    main()
