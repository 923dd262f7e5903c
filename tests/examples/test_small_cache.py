"""The small cache in a simulated cluster: its entries survive crashes, and follow the nodes that join."""

import pytest
import trio

import rpcnet
from examples import small_cache
from examples.small_cache import Cache, Entry, Shard
from rpcnet.testing import SimulatedCluster, run

VALUES = {f"key{number}": b"value%d" % number for number in range(12)}
SETTLE_SECONDS = 30


async def member(name, caches):
    shard = Shard()
    async with rpcnet.Node(name, seeds=["a:7946"], services=[shard]) as node:
        caches[name] = Cache(node, shard)
        await caches[name].rebalance()


async def write_all(cache):
    for key, value in VALUES.items():
        await cache.set(key, value)


async def read_all(cache):
    return {key: await cache.get(key) for key in VALUES}


@pytest.mark.slow
def test_entries_survive_the_crash_of_every_node_that_had_them():
    async def scenario(cluster: SimulatedCluster):
        caches = {}
        a, b, c = [await cluster.spawn(member, name, caches, name=name) for name in "abc"]
        await cluster.converged()
        await cluster.run_on(a, write_all, caches["a"])
        assert [sum(key in cache.shard.entries for cache in caches.values()) for key in VALUES] == [2] * len(VALUES)

        d = await cluster.spawn(member, "d", caches, name="d")
        await cluster.converged()
        for victim in (a, b, c):
            await trio.sleep(SETTLE_SECONDS)
            await cluster.crash(victim)
            assert await cluster.run_on(d, read_all, caches["d"]) == VALUES

    run(scenario)


@pytest.mark.medium
def test_the_later_write_wins_when_a_partition_heals():
    async def scenario(cluster: SimulatedCluster):
        caches = {}
        a, b = [await cluster.spawn(member, name, caches, name=name) for name in "ab"]
        await cluster.converged()
        cluster.partition([a], [b])
        await trio.sleep(SETTLE_SECONDS)
        await cluster.run_on(a, caches["a"].set, "colour", b"red")
        await trio.sleep(1)
        await cluster.run_on(b, caches["b"].set, "colour", b"blue")
        assert await cluster.run_on(a, caches["a"].get, "colour") == b"red"

        cluster.repair()
        await cluster.converged()
        await trio.sleep(SETTLE_SECONDS)
        assert [cache.shard.entries["colour"].value for cache in caches.values()] == [b"blue", b"blue"]

    run(scenario)


async def test_a_full_shard_evicts_its_oldest_entry(monkeypatch):
    monkeypatch.setattr(small_cache, "MAX_ENTRIES", 2)
    shard = Shard()
    for key in "xyz":
        await shard.exchange(key, Entry(0, b""))
    assert list(shard.entries) == ["y", "z"]
