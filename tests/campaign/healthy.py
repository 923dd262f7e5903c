"""Random clusters in which nothing is broken, where no default may change a result.

Some calls are slow, nodes pause or drain, and users send bursts of bad requests. The checks look at values:

* a register ends with its last acknowledged write;
* a session sees all its turns, until its node leaves;
* each successful call has run once;
* no declared limit is exceeded;
* no good call fails.
"""

from __future__ import annotations

import math
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, contextmanager, suppress
from itertools import count
from random import Random
from typing import Any

import trio

import rpcnet
import rpcnet.ext.sync
from campaign.seeds import chosen_seeds
from rpcnet.testing import SimulatedCluster, SimulatedNode, run

SECONDS, LONGEST_PAUSE, THREADS = 12.0, 1.5, 2
CORES, COST, UTILIZATION = 2, 0.5, 0.6
"""Of ``Store.compute``, whose calls overload the nodes that remain if some are ejected."""


class Site:
    """One cluster, its users, and what they have seen."""

    def __init__(self, seed: int) -> None:
        self.rng = rng = Random(seed)
        self.size, self.tiers, self.clients = rng.randint(2, 5), rng.choice([1, 1, 3]), rng.choice([1, 1, 3])
        self.concurrency = rng.choice([None, CORES])
        self.spill_over = rng.choice([math.inf, 8])
        self.is_loaded = rng.random() < 0.35
        """Whether deadlines are so short that the cluster needs all its nodes, which then neither pause nor drain."""
        self.registers: dict[int, int] = {}
        self.acknowledged: dict[int, int] = {}
        self.runs, self.running = Counter[int](), Counter[tuple[str, str]]()
        self.leaving: set[str] = set()
        self.violations: list[str] = []
        self.numbers = count()

    @contextmanager
    def limit(self, node: str, what: str, most: int | None) -> Iterator[None]:
        self.running[node, what] += 1
        if most is not None and self.running[node, what] > most:
            self.violations.append(f"limit: {node} exceeds that of {what}")
        try:
            yield
        finally:
            self.running[node, what] -= 1

    # --- services

    def store_class(self) -> type[Any]:
        site = self

        @rpcnet.service
        class Store:
            def __init__(self, name: str) -> None:
                self.name, self.turns, self.cores = name, Counter[int](), trio.CapacityLimiter(CORES)

            @rpcnet.rpc(idempotent=True, concurrency=site.concurrency)
            def write(self, register: int, value: int) -> None:
                check(register)
                site.runs[value] += 1
                with site.limit(self.name, "max_threads", THREADS):
                    time.sleep(site.rng.uniform(0.3, 2) if site.rng.random() < 0.04 else 0.005)
                site.registers[register] = value

            @rpcnet.rpc(key="session", spill_over=site.spill_over, concurrency=site.concurrency)
            async def talk(self, session: int) -> tuple[str, int]:
                check(session)
                self.turns[session] += 1
                return self.name, self.turns[session]

            @rpcnet.rpc(concurrency=site.concurrency)
            async def compute(self, number: int) -> int:
                check(number)
                site.runs[number] += 1
                with site.limit(self.name, "concurrency", site.concurrency):
                    async with self.cores:
                        await trio.sleep(COST)
                return -number

        return Store

    def tier_class(self, below: type[Any]) -> type[Any]:
        site = self

        @rpcnet.service(name=f"Above{next(self.numbers)}")
        class Tier:
            def __init__(self, name: str) -> None:
                self.name = name

            @rpcnet.rpc(idempotent=True)
            def write(self, register: int, value: int) -> None:
                with site.limit(self.name, "max_threads", THREADS):
                    rpcnet.ext.sync.current_node().stub(below).write(register, value)

        return Tier

    # --- users

    @contextmanager
    def good_call(self) -> Iterator[None]:
        try:
            yield
        except rpcnet.RpcNetError as error:
            self.violations.append(f"failed call: {error!r}")

    async def write(self, stub: Any) -> None:
        while trio.current_time() < self.ends_at:
            register = next(self.numbers)
            for value in (next(self.numbers), next(self.numbers)):
                with self.good_call():
                    await stub.write(register, value)
                    self.acknowledged[register] = value
            await trio.sleep(self.rng.uniform(0, 2))

    async def talk(self, stubs: list[Any], session: int) -> None:
        owner, turns = "", 0
        while trio.current_time() < self.ends_at:
            await trio.sleep(self.rng.uniform(0, 1.5))
            with self.good_call():
                node, turn = await self.rng.choice(stubs).talk(session)
                if turn != turns + 1 and owner not in self.leaving:
                    self.violations.append(f"session: turn {turn} on {node} follows turn {turns} on {owner}")
                owner, turns = node, turn

    async def compute(self, stubs: list[Any]) -> None:
        async def call(number: int) -> None:
            with self.good_call():
                assert await self.rng.choice(stubs).compute(number) == -number

        async with trio.open_nursery() as nursery:
            while trio.current_time() < self.ends_at:
                nursery.start_soon(call, next(self.numbers))
                await trio.sleep(self.rng.uniform(0.5, 1.5) * COST / (UTILIZATION * CORES * self.size))

    async def send_bad_requests(self, kinds: list[Callable[[int], Awaitable[object]]]) -> None:
        for _ in range(3):
            await trio.sleep(self.rng.uniform(1, 4))
            call = self.rng.choice(kinds)
            for _ in range(self.rng.randint(2, 6 * self.size)):
                with suppress(rpcnet.Internal):
                    await call(-1 - next(self.numbers))

    # --- nodes

    async def disturb(self, cluster: SimulatedCluster, nodes: list[SimulatedNode]) -> None:
        for _ in range(2):
            await trio.sleep(self.rng.uniform(1, 3))
            cluster.pause(node := self.rng.choice(nodes))
            await trio.sleep(self.rng.uniform(0.1, LONGEST_PAUSE))
            cluster.resume(node)
        if self.rng.random() < 0.5:
            await trio.sleep(self.rng.uniform(0, 2))
            self.leaving.add((node := self.rng.choice(nodes)).name)
            await cluster.stop(node)

    async def drain_the_rest(self, cluster: SimulatedCluster, nodes: list[SimulatedNode], stub: Any) -> None:
        """Stop the last node while calls wait there, which have nowhere else to go."""

        async def call(number: int) -> None:
            with self.good_call():
                await stub(node=last.name).compute(number)

        last = next(node for node in nodes if node.name not in self.leaving)
        async with trio.open_nursery() as nursery:
            for _ in range(3 * CORES):
                nursery.start_soon(call, next(self.numbers))
            await trio.sleep(COST / 2)
            await cluster.stop(last)

    async def scenario(self, cluster: SimulatedCluster) -> None:
        config, choose = rpcnet.NodeConfig(rpc=rpcnet.RpcConfig(max_threads=THREADS)), self.rng.choice
        store = front = self.store_class()
        nodes = list(await cluster.start(self.size, services=lambda name: [store(name)], config=config))
        for _ in range(self.tiers - 1):
            front = self.tier_class(front)
            nodes += await cluster.start(2, services=lambda name: [front(name)], config=config)  # noqa: B023 - called now
        await cluster.converged()
        async with AsyncExitStack() as stack:
            clients = [
                await stack.enter_async_context(rpcnet.connect_cluster([node.address], security=cluster.security))
                for node in self.rng.choices(nodes, k=self.clients)
            ]
            fronts = [client.stub(front, timeout=30) for client in clients]
            stores = [client.stub(store, timeout=6 * COST if self.is_loaded else 30) for client in clients]
            bad = [lambda n: choose(stores).compute(n), lambda n: choose(stores).talk(n)]
            self.ends_at = trio.current_time() + SECONDS
            async with trio.open_nursery() as nursery:
                for session in range(6):
                    nursery.start_soon(self.talk, stores, session)
                if self.is_loaded:
                    nursery.start_soon(self.compute, stores)
                    nursery.start_soon(self.send_bad_requests, [bad[0], *bad])
                else:
                    nursery.start_soon(self.disturb, cluster, nodes)
                    nursery.start_soon(self.send_bad_requests, [bad[1], lambda n: choose(fronts).write(n, 0)])
                    for _ in range(5):
                        nursery.start_soon(self.write, choose(fronts))
            await trio.sleep(2)  # for attempts that nobody waits for
            await self.drain_the_rest(cluster, nodes, lambda node: clients[0].stub(store, node=node))


def check(number: int) -> None:
    if number < 0:
        raise ValueError("a bad request")


def play(seed: int) -> list[str]:
    """Run the cluster of a seed, and return the violations."""
    site = Site(seed)
    run(site.scenario, seed=seed, max_trace_entries=100, allow_errors=(ValueError,))
    return [
        *site.violations,
        *(f"runs: call {call} has had {runs}" for call, runs in site.runs.items() if runs > 1),
        *(f"register: {key} has lost {last}" for key, last in site.acknowledged.items() if site.registers[key] != last),
    ]


def main() -> int:
    seeds, kinds = chosen_seeds(__doc__, 200), Counter[str]()
    for seed in seeds:
        if violations := play(seed):
            print(f"seed {seed}: {len(violations)} violations, the first: {violations[0]}", flush=True)
            kinds.update({each.partition(":")[0] for each in violations})
    print(f"{len(seeds)} clusters; with violations: {dict(kinds) or 'none'}")
    return int(bool(kinds))


if __name__ == "__main__":
    sys.exit(main())
