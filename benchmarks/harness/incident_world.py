"""A simulated cluster under steady open-loop traffic, in which an incident happens; see ``incidents.py``."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from typing import NamedTuple

import trio

import rpcnet
from rpcnet.testing import Latency, SimulatedCluster, run

WORK, SLOTS, WARM_UP = 0.04, 4, 3.0


class Shape(NamedTuple):
    """The size of a cluster, and the timeout of its calls."""

    clients: int
    kind: str  # "member" or "outside"
    workers: int
    timeout: float

    def __str__(self) -> str:
        """Return the label of a row."""
        return f"{self.clients} {self.kind}, {self.workers} workers, {self.timeout:g} s"


@rpcnet.service
class Work:
    """A worker that an incident can slow down or break."""

    def __init__(self, world: World) -> None:
        self.world, self.slots = world, trio.CapacityLimiter(SLOTS)
        self.factor, self.error, self.share, self.calls = 1.0, None, 1.0, 0

    async def _work(self, cost: float) -> None:
        self.calls += self.world.is_watching
        if cost < 0:
            raise ValueError("no node can process this")
        if self.error is not None and self.world.rng.random() < self.share:
            raise self.error("no space left on device")
        async with self.slots:
            await trio.sleep(cost * self.factor)

    @rpcnet.rpc(idempotent=True)
    async def read(self, key: int, cost: float) -> None:
        await self._work(cost)

    @rpcnet.rpc
    async def write(self, key: int, cost: float) -> None:
        self.world.writes[key] += 1
        await self._work(cost)

    @rpcnet.rpc(idempotent=True, key="key", spill_over=8)
    async def keyed(self, key: int, cost: float) -> None:
        self.world.moved += cost > 0 and self.world.owners.setdefault(key, self) is not self
        await self._work(cost)

    @rpcnet.rpc(idempotent=True)
    async def tokens(self, key: int, cost: float) -> AsyncIterator[int]:
        await self._work(cost)
        yield 1

    @rpcnet.rpc(idempotent=True)
    async def cheap(self, key: int, cost: float) -> None:
        """Works even on a broken node."""


class Tier:
    """Passes each call to the tier below."""

    def __init__(self, world: World, below: type) -> None:
        self.world, self.below, self.stub = world, below, None

    async def _pass_on(self, key: int, cost: float) -> None:
        self.stub = self.stub or self.world.client_of(rpcnet.current_node()).stub(self.below)
        await self.stub.read(key, cost)


@rpcnet.service
class Middle(Tier):
    """The second of three tiers."""

    @rpcnet.rpc(idempotent=True)
    async def read(self, key: int, cost: float) -> None:
        await self._pass_on(key, cost)


@rpcnet.service
class Front(Tier):
    """The first of three tiers."""

    @rpcnet.rpc(idempotent=True)
    async def read(self, key: int, cost: float) -> None:
        await self._pass_on(key, cost)


@dataclass
class Incident:
    """What happens, and under which traffic."""

    name: str
    play: Callable
    shapes: tuple[Shape, ...]
    methods: tuple[str, ...] = ("read", "write")
    seconds: float = 20
    regions: float = 0.0  # round trip between two zones
    prefers_zone: bool = False
    is_chain: bool = False
    slow: float = 10 * WORK
    pace: float = 1.0  # factor of the rate
    cost: Callable[[random.Random], float] = lambda _: WORK  # seconds of a call, from the start


@dataclass
class World:
    """One run of an incident."""

    incident: Incident
    shape: Shape
    settings: str
    rate: float
    rng: random.Random
    cost: Callable[[], float] = field(init=False)
    is_watching: bool = False
    is_excused: bool = False
    poison_key: int = 0
    moved: int = 0
    serial: int = 0
    work: dict = field(default_factory=dict)
    owners: dict = field(default_factory=dict)
    clients: list = field(default_factory=list)
    writes: Counter = field(default_factory=Counter)
    counts: Counter = field(default_factory=Counter)
    finished: trio.Semaphore = field(default_factory=lambda: trio.Semaphore(0))
    times: list = field(default_factory=list)

    def policies(self) -> dict:
        chosen = {}
        if self.settings in ("breaker", "all"):
            chosen["breaker"] = rpcnet.CircuitBreaker()
        if self.settings in ("hedge", "all"):
            chosen["hedge"] = rpcnet.HedgePolicy()
        if self.settings in ("latency", "all"):
            chosen["balancing"] = rpcnet.LatencyAware()
        if self.incident.prefers_zone:
            more = {"spill_over": SLOTS} if self.settings == "all" else {}
            chosen["balancing"] = rpcnet.PreferZone(zone="a", then=chosen.get("balancing"), **more)
        return chosen

    def client_of(self, node: rpcnet.Node) -> rpcnet.ClusterClient:
        return rpcnet.ClusterClient(node, **self.policies())

    async def add(self, count: int = 1, zone: str = "a", factor: float = 1.0) -> list:
        def services(name: str) -> list:
            self.work[name] = Work(self)
            self.work[name].factor = factor
            return [self.work[name]]

        return await self.cluster.start(count, services=services, tags=lambda _: {"zone": zone})

    @property
    def sick(self) -> Work:
        return self.work[self.victim.name]

    async def program(self, number: int, seeds: list[str]) -> None:
        if self.shape.kind == "member":
            async with rpcnet.Node(f"c{number}", seeds=seeds) as node:
                await self.traffic(self.client_of(node))
        else:
            async with rpcnet.connect_cluster(seeds, **self.policies()) as client:
                await self.traffic(client)

    async def traffic(self, client: rpcnet.ClusterClient) -> None:
        self.clients.append(client)
        stub = client.stub(Front if self.incident.is_chain else Work, timeout=self.shape.timeout)
        rng = random.Random(self.rng.random())
        await self.go.wait()
        async with trio.open_nursery() as nursery:
            while trio.current_time() < self.began + self.incident.seconds:
                nursery.start_soon(self.call, stub, rng.choice(self.incident.methods))
                await trio.sleep(rng.expovariate(self.rate * self.incident.pace / self.shape.clients))
        self.finished.release()
        await trio.sleep_forever()

    async def call(self, stub: Work, method: str) -> None:
        self.serial += 1
        key = self.rng.randrange(200) if method == "keyed" else self.serial
        start, cost, was_excused, failure = trio.current_time(), self.cost(), self.is_excused, None
        key = self.poison_key if cost < 0 and self.poison_key else key
        try:
            if method == "tokens":
                async with stub.tokens(key, cost) as values:
                    async for _ in values:
                        pass
            else:
                await getattr(stub, method)(key, cost)
        except rpcnet.RpcNetError as error:
            failure = type(error).__name__
        end = trio.current_time()
        if end < self.began:
            return
        self.counts["calls"] += 1
        if cost < 0 or cost > 0.9 * self.shape.timeout or was_excused or self.is_excused:
            return
        self.times.append(end - start)
        if failure:
            self.counts["other" if method == "write" else "idem"] += 1
        elif end - start > max(self.incident.slow, 10 * cost):
            self.counts["slow"] += 1

    async def scenario(self, cluster: SimulatedCluster) -> None:
        self.cluster, self.go, kind, count = cluster, trio.Event(), self.incident, self.shape.workers
        self.cost = lambda: kind.cost(self.rng)
        self.near = await self.add(count - count // 2)
        self.far = await self.add(count // 2, "b")
        self.workers = self.near + self.far
        self.victim = self.workers[1]  # outside clients follow the first worker
        if kind.is_chain:
            await cluster.start(3, services=lambda _: [Middle(self, Work)])
            await cluster.start(3, services=lambda _: [Front(self, Middle)])
        seeds = [node.address for node in self.workers[:3]]
        self.hosts = [await cluster.spawn(self.program, n, seeds, name=f"c{n}") for n in range(self.shape.clients)]
        if kind.regions:
            cluster.set_latency(self.near + self.hosts, self.far, Latency(kind.regions / 2, 0.02), both_ways=True)
        await trio.sleep(20 + self.rng.random() * 3)
        warm_up = WARM_UP * (2 if self.settings in ("hedge", "all") else 1)  # hedging needs 20 calls to begin
        self.began = trio.current_time() + warm_up
        self.go.set()
        await trio.sleep(warm_up)
        self.is_watching = True
        async with trio.open_nursery() as nursery:
            nursery.start_soon(kind.play, self)
            for _ in self.hosts:
                await self.finished.acquire()
            nursery.cancel_scope.cancel()
        self.counts["hedges"] = sum(client.statistics().hedges for client in self.clients)
        self.counts["ejections"] = sum(client.statistics().ejections for client in self.clients)

    def result(self) -> dict:
        times, runs = sorted(self.times) or [0.0], sum(work.calls for work in self.work.values())
        return {
            **{name: self.counts[name] for name in ("calls", "idem", "other", "slow", "ejections", "hedges")},
            "failed": (failed := self.counts["idem"] + self.counts["other"]),
            "percent failed": 100 * failed / self.counts["calls"],
            "mean": 1000 * sum(times) / len(times),
            "worst": times[-1],
            "share": 100 * self.sick.calls / max(runs, 1),
            "runs": runs / self.counts["calls"],
            "moved": self.moved,
            "twice": sum(count > 1 for count in self.writes.values()),
        }


def play(incident: Incident, shape: Shape, seed: int, settings: str = "default", rate: float = 100) -> dict[str, float]:
    """Simulate an incident, and return its figures."""
    world = World(incident, shape, settings, rate, random.Random(seed))
    run(world.scenario, seed=seed, max_trace_entries=100, allow_errors=(OSError, ValueError))
    return world.result()
