"""A broadcast reaches every worker process exactly once, from each kind of caller and for each kind of handler."""

import asyncio
import sys

import pytest
import trio

import rpcnet
import rpcnet.ext.asyncio
import rpcnet.ext.sync
from rpcnet.testing import local_cluster

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform == "win32", reason="Windows has no worker processes")]
WORKERS = 2
METHODS = ["in_task", "in_thread", "in_asyncio", "in_batch", "as_job", "with_key"]


@rpcnet.service
class Tally:
    def __init__(self) -> None:
        self.words: list[str] = []

    def count(self, word: str) -> int:
        self.words.append(word)
        return self.words.count(word)

    @rpcnet.rpc(idempotent=True)
    async def in_task(self, word: str) -> int:
        return self.count(word)

    @rpcnet.rpc
    def in_thread(self, word: str) -> int:
        return self.count(word)

    @rpcnet.rpc(asyncio=True)
    async def in_asyncio(self, word: str) -> int:
        return self.count(word)

    @rpcnet.rpc
    @rpcnet.batched(max_size=4)
    def in_batch(self, word: list[str]) -> list[int]:
        return [self.count(item) for item in word]

    @rpcnet.rpc(concurrency=1)
    def as_job(self, word: str) -> int:
        return self.count(word)

    @rpcnet.rpc(key="word")
    async def with_key(self, word: str) -> int:
        return self.count(word)


async def passing_on(call, proceed):
    return await proceed()


async def broadcasts(connect, seeds, word, options):
    async with connect(seeds, **options) as client:
        return [
            await client.call_all_workers(getattr(Tally, name), f"{word} {name}", processes="all") for name in METHODS
        ]


def from_trio(seeds, word, **options):
    return trio.run(broadcasts, rpcnet.connect_cluster, seeds, word, options)


def from_asyncio(seeds, word, **options):
    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        return runner.run(broadcasts(rpcnet.ext.asyncio.connect_cluster, seeds, word, options))


def from_thread(seeds, word, **options):
    with rpcnet.ext.sync.connect_cluster(seeds, **options) as client:
        return [client.call_all_workers(getattr(Tally, name), f"{word} {name}", processes="all") for name in METHODS]


@pytest.fixture(scope="module")
def seeds():
    pool = rpcnet.ProcessPool(f"{__name__}:Tally", workers=WORKERS)
    with local_cluster(2, services=lambda name: [pool if name == "n0" else Tally()]) as cluster:
        yield cluster.addresses


@pytest.mark.parametrize("middleware", [[], [passing_on]], ids=["plain", "middleware"])
@pytest.mark.parametrize("caller", [from_trio, from_asyncio, from_thread])
def test_each_process_runs_a_broadcast_once(seeds, caller, middleware, request):
    for answers in caller(seeds, request.node.name, middleware=middleware):
        assert {node.name: counts for node, counts in answers.items()} == {"n0": [1] * WORKERS, "n1": [1]}
