"""Workers with slots, in a simulated cluster."""

from collections import Counter
from collections.abc import AsyncIterator

import trio

import rpcnet
from campaign import job_counts

CHECKED_JOBS, METHODS = 200, ("work", "once", "chat")


@rpcnet.service
class Jobs:
    @rpcnet.rpc(idempotent=True)
    async def work(self, job: int, seconds: float, data: bytes = b"") -> str: ...

    @rpcnet.rpc
    async def once(self, job: int, seconds: float, data: bytes = b"") -> str: ...

    @rpcnet.rpc
    async def chat(self, pauses: AsyncIterator[float]) -> AsyncIterator[str]:
        yield ""


class Farm:
    """Starts workers, and records their jobs. ``limit`` names what gives them their slots."""

    def __init__(self, cluster, limit="concurrency"):
        self.cluster, self.limit = cluster, limit
        self.starts, self.running, self.workers = Counter(), Counter(), {}

    async def add(self, slots, slowness=1.0, **settings):
        concurrency = slots if self.limit == "concurrency" else None

        async def run(method, job, seconds):
            name = rpcnet.current_node().name
            self.starts[job] += 1
            self.running[name, method] += 1
            try:
                assert self.running[name, method] <= slots
                await trio.sleep(seconds * slowness)
                if self.starts.total() < CHECKED_JOBS:
                    job_counts.current[-1].check("Jobs", sum([self.running[name, each] for each in METHODS]))
            finally:
                self.running[name, method] -= 1
            return name

        class Worker(Jobs):
            @rpcnet.rpc(concurrency=concurrency)
            async def work(self, job, seconds, data=b""):
                return await run("work", job, seconds)

            @rpcnet.rpc(concurrency=concurrency)
            async def once(self, job, seconds, data=b""):
                return await run("once", job, seconds)

            @rpcnet.rpc(concurrency=concurrency)
            async def chat(self, pauses):
                async for seconds in pauses:
                    yield await run("chat", -1, seconds)

        class PlainWorker(Jobs):
            @rpcnet.rpc
            def work(self, job, seconds, data=b""):
                return trio.from_thread.run(run, "work", job, seconds)

            @rpcnet.rpc
            def once(self, job, seconds, data=b""):
                return trio.from_thread.run(run, "once", job, seconds)

        if self.limit != "concurrency":
            settings[self.limit] = {"Jobs": slots} if self.limit == "method_limits" else slots
        kind, config = PlainWorker if self.limit == "max_threads" else Worker, rpcnet.RpcConfig(**settings)
        (worker,) = await self.cluster.start(1, services=lambda _: [kind()], config=rpcnet.NodeConfig(rpc=config))
        self.workers[worker] = slots
        return worker

    @classmethod
    async def make(cls, cluster, *sizes, callers=1, limit="concurrency", **settings):
        farm = cls(cluster, limit)
        farm.callers = await cluster.start(callers)
        farm.client = farm.callers[0].node.client
        for slots in sizes:
            await farm.add(slots, **settings)
        await cluster.converged()
        return farm

    def backlog(self):
        return sum(worker.node.statistics().waiting_calls["Jobs"] for worker in self.workers)


async def batch(method, lengths, first=0, **more):
    """Make all calls concurrently, and return the seconds until the last has ended."""
    begun = trio.current_time()

    async def call(job, seconds):
        await method(job, seconds, **more)

    async with trio.open_nursery() as nursery:
        for job, seconds in enumerate(lengths, first):
            nursery.start_soon(call, job, seconds)
    return trio.current_time() - begun
