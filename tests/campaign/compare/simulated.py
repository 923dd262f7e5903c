"""Play a history on whole nodes in virtual time."""

from __future__ import annotations

import time
from contextlib import AsyncExitStack
from typing import Any

import trio

import rpcnet
from campaign.compare.callers import WARM_UP, Callers, Record, Request, Response, respond
from campaign.compare.histories import Event, History
from rpcnet.testing import SimulatedCluster, SimulatedNode, run

TO_NOTICE = 0.002
"""Seconds until a job raises on a broken machine, or without its database."""


class Simulation:
    clock: trio.abc.Clock

    def __init__(self, history: History) -> None:
        self.history, self.jobs = history, history.jobs
        self.callers = Callers(history, lambda: self.clock.current_time())  # noqa: PLW0108 - set later
        self.nodes: dict[int, SimulatedNode] = {}
        # During long jobs, the default probes would take most of the CPU time.
        interval = min(max(1.0, 2 * history.job_seconds), 60) if history.has("kill") else 60
        tolerance = max(interval, 5)
        self.detector = rpcnet.DetectorConfig(
            probe_interval=interval, pause_tolerance=tolerance, tick_interval=min(tolerance, 10)
        )

    def suffers(self, machine: int, *what: str) -> bool:
        now = self.callers.now()
        return any(
            event.what in what and event.machine in {machine, None} and event.at <= now < event.at + event.seconds
            for event in self.history.events
        )

    def begin(self, machine: int, request: Request) -> tuple[float, bool]:
        """Record a run. Return its seconds, and whether the machine lets it work."""
        if request[0] == WARM_UP:
            return request[1], True
        places = self.callers.records[request[0]].places
        places.append(machine)
        if self.suffers(machine, "hangs"):
            return max(caller.timeout or 0 for caller in self.history.callers) + 1, False
        if self.suffers(machine, "raises", "outage"):
            return TO_NOTICE, False
        if len(places) <= self.jobs[request[0]].passing_errors:
            return request[1] / 2, False
        return request[1] * self.history.machines[machine].slowness, True

    def end(self, request: Request, works: bool) -> Response:
        if not works:
            raise OSError("the machine or its database is broken")
        return respond(request)

    def service(self, machine: int) -> type[Any]:
        simulation, history = self, self.history
        slots = history.machines[machine].slots
        cores = trio.CapacityLimiter(slots if history.limited_by == "cores" else 10_000)

        @rpcnet.service(name="Worker")
        class Plain:
            @rpcnet.rpc(idempotent=history.is_idempotent)
            def work(self, request: Request) -> Response:
                seconds, works = simulation.begin(machine, request)
                time.sleep(seconds)
                return simulation.end(request, works)

        @rpcnet.service(name="Worker")
        class Async:
            @rpcnet.rpc(idempotent=history.is_idempotent, concurrency=None if history.limited_by == "cores" else slots)
            async def work(self, request: Request) -> Response:
                seconds, works = simulation.begin(machine, request)
                async with cores:
                    await trio.sleep(seconds)
                return simulation.end(request, works)

        return Plain if history.limited_by == "threads" else Async

    async def start(self, cluster: SimulatedCluster, machine: int) -> None:
        threads = self.history.machines[machine].slots if self.history.limited_by == "threads" else 40
        config = rpcnet.NodeConfig(detector=self.detector, rpc=rpcnet.RpcConfig(max_threads=threads))
        [self.nodes[machine]] = await cluster.start(1, services=lambda _: [self.service(machine)()], config=config)

    async def disturb(self, cluster: SimulatedCluster, event: Event) -> None:
        assert event.machine is not None
        await trio.sleep(event.at)
        await (cluster.kill if event.what == "kill" else cluster.stop)(self.nodes[event.machine])
        if event.what == "restart":
            await self.start(cluster, event.machine)

    async def warm_up(self, service: type[Any]) -> None:
        request = (WARM_UP, min(self.history.job_seconds, 3), True, 0, b"")
        async with trio.open_nursery() as nursery:
            for client in dict.fromkeys(self.callers.clients):
                for node in self.nodes.values():
                    nursery.start_soon(client.stub(service, node=node.name).work, request)
        await trio.sleep(2)

    async def call(self, address: str, security: rpcnet.Security, done: trio.Event) -> None:
        service = self.service(0)
        async with AsyncExitStack() as stack:
            await self.callers.connect(stack, address, security)
            if self.history.is_warm:
                await self.warm_up(service)
            await self.callers.run(service, patience=20 * sum(job.seconds for job in self.history.jobs) + 2000)
        done.set()

    async def scenario(self, cluster: SimulatedCluster) -> None:
        history = self.history
        self.clock = trio.lowlevel.current_clock()  # unlike trio.current_time, it works in threads
        departures = [event for event in history.events if event.what in {"drain", "restart", "kill"}]
        cluster.set_latency(None, None, history.latency)
        seeds = await cluster.start(1, config=rpcnet.NodeConfig(detector=self.detector)) if departures else []
        for machine in range(len(history.machines)):
            await self.start(cluster, machine)
        await cluster.converged(within=300)
        address, done = [*seeds, self.nodes[0]][0].address, trio.Event()
        host = await cluster.spawn(self.call, address, cluster.security, done)
        if history.bits_per_second is not None:
            cluster.set_bandwidth(host, None, history.bits_per_second, both_ways=True)
        for node, each in zip(self.nodes.values(), history.machines, strict=True):
            if each.bits_per_second is not None:
                cluster.set_bandwidth(host, node, each.bits_per_second, both_ways=True)
        await self.callers.started.wait()
        for event in departures:
            await self.disturb(cluster, event)
        await done.wait()


def play(history: History, run_number: int) -> dict[int, Record]:
    simulation = Simulation(history)
    seed = 1000 * history.seed + run_number
    run(simulation.scenario, seed=seed, limit=1e6, max_trace_entries=10, allow_errors=(ValueError, OSError))
    return simulation.callers.records
