"""Run a thousand whole nodes on a few cores, by slowing their clocks.

The nodes have real sockets, QUIC and default settings. Their clocks run ``--factor`` times slower than real time, so
that two cores at a factor of 15 stand for 30. The nodes join at 20 a second, settle, answer one call each, and lose
five members. All times and rates are those of their clocks.

The method hides latency, packet loss and garbage collection, and makes each computation look quicker by the factor.
The last three columns show whether the machine kept up.

The exit code is 0 unless a phase did not finish, or a living node was declared failed or stopped being writable.
"""

from __future__ import annotations

import argparse
import gc
import json
import logging
import os
import resource
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path

import attrs
import trio

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # for the code that all benchmarks share

from harness.launcher import Child, Launcher
from harness.measure import busy_seconds, machine

import rpcnet

VICTIMS = 5
JOINS_PER_SECOND = 20
CALLS_IN_FLIGHT = 10
HEADER_BYTES = 28
"""The size of the IPv4 and UDP headers."""
TICK = 0.1
"""Seconds between two checks of a phase's end, and between two samples of the timers' delay."""
PATIENCE = 90.0
"""Seconds after which a phase has failed, not counting the time in which nodes start."""


@attrs.frozen(kw_only=True)
class Plan:
    """The parameters of a run."""

    nodes: int
    factor: float
    processes: int
    settle: float

    @property
    def survivors(self) -> int:
        """The nodes with lower numbers than this stay alive."""
        return self.nodes - VICTIMS

    @property
    def timeout(self) -> float:
        """Real seconds that no phase takes."""
        return (self.nodes / JOINS_PER_SECOND + self.settle + PATIENCE) * self.factor


@attrs.frozen(kw_only=True)
class Report:
    """What happened in one process since its last report."""

    cpu_seconds: float
    sent_bytes: int
    timer_delays: list[float]
    faults: list[str]


@attrs.frozen
class SlowClock(trio.abc.Clock):
    """A clock that runs ``factor`` times slower than real time."""

    factor: float

    def start_clock(self) -> None:
        """Do nothing, because the system's clock is already running."""

    def current_time(self) -> float:
        """Return the slowed time."""
        return time.monotonic() / self.factor

    def deadline_to_sleep_time(self, deadline: float) -> float:
        """Return the real seconds until a slowed time."""
        return (deadline - self.current_time()) * self.factor


@rpcnet.service
class Identity:
    """The service of every node."""

    def __init__(self, number: int) -> None:
        self._number = number

    @rpcnet.rpc
    async def number(self) -> int:
        """Return the node's number."""
        return self._number


class Group:
    """The nodes of one process. Each public method is a command that the measuring process can send."""

    def __init__(self, plan: Plan, nursery: trio.Nursery) -> None:
        self._plan = plan
        self._nursery = nursery
        self._nodes: list[rpcnet.Node] = []
        self._known_deaths: set[tuple[str, str]] = set()
        self._faults: list[str] = []
        self._timer_delays: list[float] = []
        self._reported_cpu_seconds = 0.0
        self._reported_bytes = 0
        nursery.start_soon(self._sample_timers)

    async def found(self) -> str:
        """Start the first node, and return its address."""
        await self._nursery.start(self._run_node, 0, [])
        return self._nodes[0].address

    async def join(self, numbers: list[int], seed: str) -> None:
        """Start nodes, each at its turn, and wait until they know the whole cluster."""
        async with trio.open_nursery() as starts:
            for number in numbers:
                starts.start_soon(self._nursery.start, self._run_node, number, [seed])
        for node in self._nodes:
            await _until(lambda node=node: len(node.registry.alive()) == self._plan.nodes)

    async def call_all(self) -> None:
        """Call every node of the cluster from one node."""
        stub = rpcnet.ClusterClient(self._nodes[-1], balancing=rpcnet.RoundRobin()).stub(Identity)
        turns = iter(range(self._plan.nodes))
        answers: set[int] = set()

        async def call() -> None:
            for _ in turns:
                answers.add(await stub.number())

        async with trio.open_nursery() as callers:
            for _ in range(CALLS_IN_FLIGHT):
                callers.start_soon(call)
        if len(answers) != self._plan.nodes:
            self._faults.append(f"only {len(answers)} different nodes answered")

    async def await_deaths(self) -> None:
        """Wait until each node has declared each victim failed."""
        await _until(lambda: len(self._known_deaths) == VICTIMS * len(self._nodes))

    async def report(self) -> dict[str, object]:
        """Return the fields of a :class:`Report`, and begin the next one."""
        ports = [node.statistics().port for node in self._nodes]
        sent_bytes = sum(port.bytes_sent + HEADER_BYTES * port.datagrams_sent for port in ports)
        report = Report(
            cpu_seconds=time.process_time() - self._reported_cpu_seconds,
            sent_bytes=sent_bytes - self._reported_bytes,
            timer_delays=self._timer_delays,
            faults=self._faults,
        )
        self._reported_cpu_seconds += report.cpu_seconds
        self._reported_bytes = sent_bytes
        self._timer_delays = []
        self._faults = []
        return attrs.asdict(report)

    async def _run_node(self, number: int, seeds: list[str], *, task_status: trio.TaskStatus[None]) -> None:
        await trio.sleep(number / JOINS_PER_SECOND)
        node = rpcnet.Node(f"n{number}", bind="127.0.0.1:0", seeds=seeds, services=[Identity(number)])
        async with node, node.events(rpcnet.NodeFailed, rpcnet.WritableChanged) as events:
            self._nodes.append(node)
            task_status.started()
            async for event in events:
                if isinstance(event, rpcnet.NodeFailed):
                    self._note_death(node.name, event.node.name)
                elif isinstance(event, rpcnet.WritableChanged) and not event.writable:
                    self._faults.append(f"{node.name} stopped being writable")

    def _note_death(self, observer: str, name: str) -> None:
        if int(name.removeprefix("n")) < self._plan.survivors:
            self._faults.append(f"{observer} declared {name} failed")
        else:
            self._known_deaths.add((observer, name))

    async def _sample_timers(self) -> None:
        while True:
            due = trio.current_time() + TICK
            await trio.sleep_until(due)
            self._timer_delays.append(trio.current_time() - due)


async def _until(is_done: Callable[[], bool]) -> None:
    while not is_done():  # noqa: ASYNC110 - an event for each pair of nodes would add to the measured cost
        await trio.sleep(TICK)


def serve(plan: Plan) -> None:
    """Run a group, which takes one command from each line of the standard input."""

    async def obey() -> None:
        async with trio.open_nursery() as nursery:
            group = Group(plan, nursery)
            while line := await trio.to_thread.run_sync(sys.stdin.readline, abandon_on_cancel=True):
                command, *arguments = json.loads(line)
                print(json.dumps(await getattr(group, command)(*arguments)), flush=True)
            nursery.cancel_scope.cancel()

    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    logging.getLogger("rpcnet").setLevel(logging.ERROR)
    rpcnet.Node()  # This imports the node's modules before the measurement.
    gc.disable()  # The process holds the objects of a hundred nodes, so a collection would stall them all.
    trio.run(obey, clock=SlowClock(plan.factor))


class Table:
    """Prints a row for each phase."""

    _ROW = "{:<28}{:>9}{:>15}{:>14}{:>23}{:>12}{:>16}"

    def __init__(self, plan: Plan, groups: Sequence[Child]) -> None:
        self._plan = plan
        self.faults: list[str] = []
        self._collect(groups)  # The imports belong to no phase.
        self._began = time.monotonic()
        self._busy_seconds = busy_seconds()
        costs = ("core per node", "B/s per node")
        conditions = ("timers late: p99, max", "busy cores", "other programs")
        print(self._ROW.format("phase", "time", *costs, *conditions), flush=True)

    def _collect(self, groups: Sequence[Child]) -> list[Report]:
        for group in groups:
            group.send(["report"])
        reports = [Report(**group.receive()) for group in groups]
        self.faults += [fault for report in reports for fault in report.faults]
        return reports

    def end_phase(self, name: str, groups: Sequence[Child], nodes: int) -> None:
        """Print what the ``nodes`` in these groups have used since the last phase."""
        reports = self._collect(groups)
        real_seconds = time.monotonic() - self._began
        machine_seconds = busy_seconds() - self._busy_seconds
        self._began += real_seconds
        self._busy_seconds += machine_seconds

        seconds = real_seconds / self._plan.factor
        cpu_seconds = sum(report.cpu_seconds for report in reports)
        sent_bytes = sum(report.sent_bytes for report in reports)
        delays = sorted(delay for report in reports for delay in report.timer_delays) or [0.0]
        cells = (
            f"{seconds:.1f} s",
            f"{cpu_seconds / nodes / seconds:.2%}",
            f"{sent_bytes / nodes / seconds:,.0f}",
            f"{delays[int(0.99 * len(delays))] * 1000:.0f}, {delays[-1] * 1000:.0f} ms",
            f"{cpu_seconds / real_seconds:.2f}",
            f"{max(0.0, machine_seconds - cpu_seconds) / real_seconds:.2f}",
        )
        print(self._ROW.format(name, *cells), flush=True)


def measure(plan: Plan, launcher: Launcher) -> list[str]:
    """Run the phases, and return what went wrong."""
    # Node 0 is the seed. The victims have a process of their own, which is killed.
    shares = [range(1 + index, plan.survivors, plan.processes) for index in range(plan.processes)]
    shares.append(range(plan.survivors, plan.nodes))
    groups = [launcher.start([sys.executable, __file__, *sys.argv[1:], "--group"]) for _ in shares]
    *survivors, victims = groups
    first = groups[0]
    table = Table(plan, groups)

    first.send(["found"])
    seed = first.receive()
    for group, numbers in zip(groups, shares, strict=True):
        group.send(["join", list(numbers), seed])
    for group in groups:
        group.line(timeout=plan.timeout)
    table.end_phase("all know each other", groups, plan.nodes)

    time.sleep(plan.settle * plan.factor)
    table.end_phase("they settle", groups, plan.nodes)

    first.send(["call_all"])
    first.line(timeout=plan.timeout)
    table.end_phase("one node calls each", groups, plan.nodes)

    victims.kill()
    for group in survivors:
        group.send(["await_deaths"])
    for group in survivors:
        group.line(timeout=plan.timeout)
    table.end_phase("all know of five deaths", survivors, plan.survivors)
    return table.faults


def main() -> None:
    """Measure and print; or, as one of the measured processes, run nodes."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, default=1000, help="including the five that are killed")
    parser.add_argument("--factor", type=float, default=15.0, help="how many times slower the clocks run")
    parser.add_argument("--processes", type=int, default=4 * (os.cpu_count() or 1), help="for the surviving nodes")
    parser.add_argument("--settle", type=float, default=10.0, help="seconds between the joins and the calls")
    parser.add_argument("--group", action="store_true", help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.nodes <= 2 * VICTIMS:
        parser.error(f"--nodes: must be more than {2 * VICTIMS}, so that a majority survives")
    for option in ("factor", "processes", "settle"):
        if not getattr(given, option) > 0:
            parser.error(f"--{option}: must be positive")
    plan = Plan(nodes=given.nodes, factor=given.factor, processes=given.processes, settle=given.settle)
    if given.group:
        serve(plan)
        return
    print(f"{plan.nodes} nodes, clocks slowed {plan.factor:g} times, on {json.dumps(machine())}", flush=True)
    with Launcher() as launcher:
        faults = measure(plan, launcher)
    if faults:
        sys.exit(f"{len(faults)} faults, of which the first are:\n" + "\n".join(faults[:20]))
    print("No living node was declared failed or stopped being writable.")


if __name__ == "__main__":
    main()
