"""The small cache in a simulated cluster: its entries survive crashes, and follow the nodes that join."""

import random
from contextlib import suppress

import pytest
import trio

import rpcnet
from examples import small_cache
from examples.small_cache import Cache, Entry, Shard
from rpcnet.testing import Bounce, Restart, SimulatedCluster, random_schedule, run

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


@pytest.mark.slow
def test_a_write_that_a_replica_has_missed_survives_the_crash_of_the_other_replica():
    async def scenario(cluster: SimulatedCluster):
        caches = {}
        hosts = [await cluster.spawn(member, name, caches, name=name) for name in "abc"]
        await cluster.converged()
        await trio.sleep(SETTLE_SECONDS)
        writer, other = [host for host in hosts if host.node.id in caches["a"].replicas("colour")]
        # The third node still reaches both replicas, so this causes no event.
        cluster.partition([writer], [other])
        await cluster.run_on(writer, caches[writer.name].set, "colour", b"blue")
        await trio.sleep(SETTLE_SECONDS)
        cluster.repair()
        await trio.sleep(SETTLE_SECONDS)
        await cluster.crash(writer)
        assert await cluster.run_on(other, caches[other.name].get, "colour") == b"blue"

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10))
def test_the_latest_entries_reach_their_replicas_after_a_random_schedule(seed):
    schedule = random_schedule(seed, nodes=4, seconds=25)
    caches = {}
    written = {}

    async def write(hosts, cluster):
        # Each key has only a few writes, because a later write would hide a lost one.
        for number in range(60):
            await trio.sleep(0.4)
            host = random.choice(hosts)
            key = f"key{number // 2}"
            value = b"%03d" % number
            with suppress(rpcnet.Unavailable, trio.BrokenResourceError):
                await cluster.run_on(host, caches[host.name].set, key, value)
                written[key] = value

    async def scenario(cluster: SimulatedCluster):
        hosts = [await cluster.spawn(member, name, caches, name=name) for name in "abcd"]
        await cluster.converged()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(write, hosts, cluster)
            await cluster.play(schedule)
        await cluster.converged(within=60)
        await trio.sleep(SETTLE_SECONDS)

        stored = sorted((entry, key) for cache in caches.values() for key, entry in cache.shard.entries.items())
        latest = {key: entry for entry, key in stored}
        for key, entry in latest.items():
            replicas = caches["a"].replicas(key)
            copies = [cache.shard.entries.get(key) for cache in caches.values() if cache.node.id in replicas]
            assert copies == [entry, entry], f"{key!r} has not reached its replicas: {copies}"
        if not any(isinstance(fault, Bounce | Restart) for fault in schedule.faults):
            for key, value in written.items():
                assert await cluster.run_on(hosts[0], caches["a"].get, key) >= value, f"{key!r} has lost a write"

    run(scenario, seed=seed, strict=True)


async def test_a_full_shard_evicts_its_oldest_entry(monkeypatch):
    monkeypatch.setattr(small_cache, "MAX_ENTRIES", 2)
    shard = Shard()
    for key in "xyz":
        await shard.exchange(key, Entry(0, b""))
    assert list(shard.entries) == ["y", "z"]
    assert shard.unconfirmed == {"y", "z"}
