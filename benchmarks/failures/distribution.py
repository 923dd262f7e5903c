"""Simulate how well the balancing strategies spread calls over a thousand workers of different speeds.

Run it with ``python benchmarks/failures/distribution.py``; it prints a table, and ``--plot FILE`` draws it. The same
options give the same figures on every machine. ``benchmarks/figures.md`` explains the results.

The strategies and their inputs are real: each client counts its own calls, learns a worker's load and latency from
every answer, and receives the load that workers report by gossip. The rest is a model in virtual time: calls arrive at
random clients as a Poisson process, a worker runs one job at a time, and the network has no latency.
"""

from __future__ import annotations

import argparse
import heapq
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from random import Random

import attrs

import rpcnet
from rpcnet import NodeInfo, NodeState, WorkerView
from rpcnet._core.balancing.load_estimator import NO_REPORTS, LoadEstimator
from rpcnet._core.common_signals import LoadReported
from rpcnet._core.membership.load_gossip import LoadMeter
from rpcnet._simulator.traces.drawing import PALE, document, rectangle, text

JOBS = {
    "mixed": ((0.010, 0.7), (0.100, 0.2), (1.000, 0.1)),
    "alike": ((0.050, 0.5), (0.100, 0.5)),
}
"""For each kind of load, the durations of jobs on a worker of speed 1, and their shares."""
METERED_EVERY = 0.5
TOLD_AFTER = 5.0
"""Seconds until gossip has reached every client."""
WARM_UP = 0.25
"""The part of the run that is not counted."""
STRATEGIES: Mapping[str, Callable[[], rpcnet.LoadBalancingStrategy]] = {
    "LatencyAware()": rpcnet.LatencyAware,
    "LeastConnections()": rpcnet.LeastConnections,
    'Weighted("capacity")': lambda: rpcnet.Weighted("capacity"),
    "PowerOfTwoChoices()": rpcnet.PowerOfTwoChoices,
    "RoundRobin()": rpcnet.RoundRobin,
    "Random()": rpcnet.Random,
}


@attrs.frozen
class Plan:
    """The parameters of a simulation."""

    workers: int = 1000
    clients: int = 20
    seconds: float = 40.0
    load: float = 0.7
    """The offered load, as a share of the capacity of all workers."""
    fastest: float = 2.0
    """The largest factor between a worker's speed and 1. The speeds are uniform on a logarithmic scale."""
    jobs: str = "mixed"
    """A key of ``JOBS``."""
    seed: int = 1


@attrs.frozen
class Result:
    """The result of a simulation."""

    throughput: float
    """Completed jobs per second."""
    p50: float
    """The median latency in seconds."""
    p99: float


@attrs.define(eq=False)
class _Worker:
    node: NodeInfo
    speed: float
    meter: LoadMeter
    interval: float
    """The minimum seconds between two reports of its load."""
    calls: int = 0
    free_at: float = 0.0
    told: int = 0
    told_at: float = -1e9


@attrs.define(eq=False)
class _Client:
    strategy: rpcnet.LoadBalancingStrategy
    rng: Random
    active: dict[str, int] = attrs.field(factory=dict)
    estimator: LoadEstimator = attrs.field(factory=LoadEstimator)


class Simulation:
    """One run with one strategy.

    Args:
        make: makes the strategy of each client.
        plan: the parameters.
    """

    def __init__(self, make: Callable[[], rpcnet.LoadBalancingStrategy], plan: Plan) -> None:
        self._plan = plan
        self._rng = rng = Random(plan.seed)
        interval = max(2.0, plan.workers / 8)
        self._workers = [
            _Worker(_node(number, speed), speed, LoadMeter(0.0), interval)
            for number in range(plan.workers)
            for speed in [plan.fastest ** rng.uniform(-1, 1)]
        ]
        self._by_id = {worker.node.id: worker for worker in self._workers}
        self._nodes = tuple(worker.node for worker in self._workers)
        self._clients = [_Client(make(), Random(rng.random())) for _ in range(plan.clients)]
        self._told = NO_REPORTS
        self._running: list[tuple[float, int, _Worker, _Client, float]] = []
        self._rumours: list[tuple[float, LoadReported]] = []
        self._durations: list[float] = []

    def run(self) -> Result:
        plan, rng = self._plan, self._rng
        jobs = JOBS[plan.jobs]
        mean = sum(seconds * share for seconds, share in jobs)
        rate = plan.load * sum(worker.speed for worker in self._workers) / mean
        sizes, shares = zip(*jobs, strict=True)
        now, number, metered_at = 0.0, 0, 0.0
        while (now := now + rng.expovariate(rate)) < plan.seconds:
            self._finish(now)
            if now >= metered_at:
                metered_at = now + METERED_EVERY
                self._gossip(now)
            number += 1
            self._call(number, rng.choices(sizes, shares)[0], now)
        self._finish(plan.seconds)
        durations = sorted(self._durations)
        counted = plan.seconds * (1 - WARM_UP)
        return Result(len(durations) / counted, durations[len(durations) // 2], durations[len(durations) * 99 // 100])

    def _call(self, number: int, size: float, now: float) -> None:
        client = self._rng.choice(self._clients)
        loads = client.estimator.loads(self._crowded, now)
        chosen = client.strategy.select(WorkerView(self._nodes, client.active, client.rng, loads=loads)).id
        worker = self._by_id[chosen]
        client.active[chosen] = client.active.get(chosen, 0) + 1
        worker.calls += 1
        worker.free_at = max(worker.free_at, now) + size / worker.speed
        heapq.heappush(self._running, (worker.free_at, number, worker, client, now))

    def _finish(self, until: float) -> None:
        running = self._running
        while running and running[0][0] <= until:
            now, _, worker, client, begun = heapq.heappop(running)
            node_id, active = worker.node.id, client.active
            worker.calls -= 1
            active[node_id] -= 1
            own = active[node_id]
            if not own:
                del active[node_id]
            client.estimator.answered(node_id, now - begun, now)
            client.estimator.reported(node_id, worker.calls - own, now)
            if now >= WARM_UP * self._plan.seconds:
                self._durations.append(now - begun)

    # --- gossip

    def _crowded(self, now: float) -> Mapping[str, float]:
        return self._told.crowded(len(self._nodes), now)

    def _gossip(self, now: float) -> None:
        """Let workers report their load as often as they may, and deliver it to the clients after a delay."""
        for worker in self._workers:
            worker.meter.observe(worker.calls, 0.0, now)
            if worker.meter.load != worker.told and now >= worker.told_at + worker.interval:
                worker.told, worker.told_at = worker.meter.load, now
                told = LoadReported(node_id=worker.node.id, load=worker.told, until=float("inf"), at=now)
                self._rumours.append((now + TOLD_AFTER, told))
        due = [told for at, told in self._rumours if at <= now]
        del self._rumours[: len(due)]
        for told in due:
            self._told = self._told.after(told)


def _node(number: int, speed: float) -> NodeInfo:
    return NodeInfo(
        id=f"{number:032x}",
        name=f"w{number}",
        address="10.0.0.1:7946",
        boot_id=1,
        incarnation=0,
        state=NodeState.ALIVE,
        tags={"capacity": f"{speed:.2f}"},
    )


# --- showing it


def table(results: Mapping[str, Result]) -> str:
    """Return the figures as a table in Markdown."""
    rows = [
        f"| `{name}` | {found.throughput:,.0f} | {found.p50 * 1000:,.0f} ms | {found.p99 * 1000:,.0f} ms |"
        for name, found in results.items()
    ]
    return "\n".join(["| strategy | jobs per second | p50 | p99 |", "| --- | --- | --- | --- |", *rows])


def picture(results: Mapping[str, Result], plan: Plan) -> str:
    """Return the figures as bars, in SVG."""
    left, width, row, top = 170.0, 250.0, 26.0, 62.0
    columns: list[tuple[str, str, Callable[[Result], float]]] = [
        ("p50, milliseconds", "#8fc49b", lambda found: found.p50 * 1000),
        ("p99, milliseconds", "#5b7db1", lambda found: found.p99 * 1000),
    ]
    title = f"{plan.workers:,} workers of different speed, {plan.clients} clients, {plan.load:.0%} busy: call to answer"
    parts = [text(12, 22, title, size=15)]
    for column, (name, colour, value) in enumerate(columns):
        x, most = left + column * (width + 90), max(map(value, results.values()))
        parts.append(text(x, 46, name, fill=PALE))
        for place, found in enumerate(results.values()):
            y, length = top + place * row, width * value(found) / most
            parts.append(rectangle(x, y, max(length, 1.0), row - 8, colour))
            parts.append(text(x + length + 6, y + 13, f"{value(found):,.0f}"))
    parts += [text(left - 10, top + place * row + 13, name, anchor="end") for place, name in enumerate(results)]
    return document(left + 2 * (width + 90), top + len(results) * row + 12, parts)


def main() -> None:
    """Simulate every strategy and print the results."""
    parser = argparse.ArgumentParser(description="How well strategies of load balancing spread calls.")
    for field in attrs.fields(Plan):
        parser.add_argument(f"--{field.name}", type=type(field.default), default=field.default)
    parser.add_argument("--plot", type=Path, metavar="FILE", help="draw the figures to this SVG file")
    chosen = vars(parser.parse_args())
    plot = chosen.pop("plot")
    plan, results = Plan(**chosen), dict[str, Result]()
    for name, make in STRATEGIES.items():
        print(name, file=sys.stderr)
        results[name] = Simulation(make, plan).run()
    print(table(results))
    if plot is not None:
        plot.write_text(picture(results, plan), encoding="utf-8")


if __name__ == "__main__":
    main()
