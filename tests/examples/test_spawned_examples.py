"""The programs of the cache, the coordinator and the hierarchy run unchanged in a simulation, under faults."""

from __future__ import annotations

import sys
from argparse import Namespace
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

import pytest
import trio

import rpcnet
from _fault_search import search
from examples.coordinator_workers import director, worker
from examples.hierarchy import member
from examples.hierarchy.routing import Router
from examples.p2p_cache import node as cache_node
from examples.p2p_cache.cache import Cache, Delete, Outcome
from examples.p2p_cache.cache.contract import Applied
from rpcnet.testing import FaultSchedule, Loss, Partition, Pause, SimulatedCluster, SimulatedNode, run
from rpcnet.testing.strategies import fault_schedules

pytestmark = [pytest.mark.slow, pytest.mark.untraced]


@pytest.fixture
def command(monkeypatch: pytest.MonkeyPatch) -> Callable[..., Awaitable[None]]:
    """Return a program that calls a ``main``, which parses a command line before its first checkpoint."""

    async def program(main: Callable[[], Awaitable[None]], line: str) -> None:
        monkeypatch.setattr(sys, "argv", ["example", *line.split()])
        await main()

    return program


async def test_a_job_survives_crashes_of_its_director_and_a_worker(simulated_cluster, command) -> None:
    cluster, hosts, addresses = simulated_cluster, {}, ["d1:7946", "d2:7946"]
    for name in ("d1", "d2", "w1", "w2"):
        main, bind = (director.main, f"--bind {name}:7946") if name.startswith("d") else (worker.main, "")
        line = f"--name {name} {bind} --directors {' '.join(addresses)}"
        hosts[name] = await cluster.spawn(command, main, line, name=name)
    await cluster.converged()

    async def crash() -> None:
        while not (busy := [name for name in ("d1", "d2") if hosts[name].node.statistics().active_calls]):  # noqa: ASYNC110
            await trio.sleep(0.001)
        crashed.append(busy[0])
        await cluster.crash(hosts[busy[0]])
        await cluster.crash(hosts["w1"])

    crashed: list[str] = []
    jobs = hosts["w2"].node.stub(director.Director, timeout=60)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(crash)
        outcome = await jobs.submit(director.Job(1000))
    assert (outcome.primes, outcome.workers) == (168, {"w2": 16})
    assert outcome.director not in crashed
    await cluster.bounce(hosts["w1"])
    await cluster.converged(within=60)
    assert (await jobs.submit(director.Job(1000))).workers.keys() == {"w1", "w2"}


async def test_a_region_is_reachable_after_its_leader_was_bounced(simulated_cluster, command) -> None:
    cluster, hosts = simulated_cluster, {}
    regions = {"east": ("e1", "e2", "e3"), "west": ("w1",)}
    abroad = " ".join(f"{name}:7947" for names in regions.values() for name in names)
    for region, names in regions.items():
        seeds = " ".join(f"{name}:7946" for name in names)
        for name in names:
            line = f"--region {region} --name {name} --quorum {len(names) // 2 + 1} --bind {name}:7946 --seeds {seeds}"
            line += f" --bind-abroad {name}:7947 --seeds-abroad {abroad}"
            hosts[name] = await cluster.spawn(command, member.main, line, name=name)

    async def leader_of_east() -> str:
        await trio.sleep(20)
        assert (await hosts["w1"].node.stub(Router, timeout=60).ask("east")).region == "east"
        (leader,) = [name for name in regions["east"] if "leader" in hosts[name].node.membership.local.tags]
        return leader

    first = await leader_of_east()
    await cluster.bounce(hosts[first])
    assert await leader_of_east() != first


# --- the cache

WITHOUT_CRASHES = fault_schedules(nodes=3, seconds=30, kinds=(Pause, Partition, Loss))
"""A node that is cut off has the only copy of its tombstones, so the cache promises nothing if it also crashes."""


async def spawn_caches(cluster: SimulatedCluster) -> list[SimulatedNode]:
    common = {"seed": [f"{name}:7946" for name in "abc"], "replicas": 2, "megabytes": 64, "memcached": 0}
    hosts = [
        await cluster.spawn(cache_node.serve, Namespace(name=name, bind=f"{name}:7946", **common), name=name)
        for name in "abc"
    ]
    await cluster.converged()
    return hosts


def cache_of(host: SimulatedNode) -> Cache:
    return host.node.stub(Cache, node=host.name)


async def test_the_cache_survives_a_bounce_and_hands_over_on_sigterm(simulated_cluster) -> None:
    a, b, c = await spawn_caches(simulated_cluster)
    values = {f"key{number}": b"value" for number in range(20)}
    await cache_of(a).set_many(values)
    await simulated_cluster.bounce(c)
    await simulated_cluster.converged()
    await simulated_cluster.stop(a)
    await simulated_cluster.stop(b)
    assert await cache_of(c).get_many(list(values)) == values


async def test_a_cache_operation_does_not_join_the_cluster(simulated_cluster) -> None:
    a, *_ = await spawn_caches(simulated_cluster)
    options = Namespace(name="guest", bind="guest:7946", seed=["a:7946"], timeout=20, operation=["set", "key", "value"])
    await simulated_cluster.spawn(cache_node.operate, options, name="guest")
    await trio.sleep(5)
    assert await cache_of(a).get("key") == b"value"
    assert {peer.name for peer in a.node.registry.nodes()} == {"a", "b", "c"}


async def deletions(cluster: SimulatedCluster, schedule: FaultSchedule) -> None:
    hosts, deleted = await spawn_caches(cluster), []
    keys = [f"key{number}" for number in range(150)]
    await cache_of(hosts[0]).set_many(dict.fromkeys(keys, b"old"))

    async def delete(host: SimulatedNode, own_keys: list[str]) -> None:
        for step in range(10):
            await trio.sleep(3)
            some = own_keys[step::10]
            with suppress(rpcnet.Unavailable, rpcnet.NoWorkers):
                results = zip(some, await cache_of(host).apply([Delete(key) for key in some]), strict=True)
                deleted.extend(key for key, result in results if result.outcome in (Outcome.DONE, Outcome.ABSENT))

    async with trio.open_nursery() as nursery:
        for number, host in enumerate(hosts):
            nursery.start_soon(cluster.run_on, host, delete, host, keys[number::3])
        await cluster.play(schedule)
        nursery.cancel_scope.cancel()
    await cluster.converged(within=60)
    await trio.sleep(10)
    assert not await cache_of(hosts[0]).get_many(deleted), "deleted keys have returned"


def remove_tombstones_of_absent_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    def apply(self, live, version, correct=Delete.apply):
        return Applied(Outcome.ABSENT) if live is None else correct(self, live, version)

    monkeypatch.setattr(Delete, "apply", apply)


def test_deleted_keys_return_after_a_partition_only_without_tombstones(monkeypatch) -> None:
    scenario = partial(deletions, schedule=FaultSchedule(3, [Partition(0, (1, 2), 25)]))
    run(scenario)
    remove_tombstones_of_absent_keys(monkeypatch)
    with pytest.raises(AssertionError, match="have returned"):
        run(scenario)


@pytest.mark.exhaustive
@pytest.mark.timeout(900)
def test_the_search_finds_the_returning_keys(monkeypatch) -> None:
    remove_tombstones_of_absent_keys(monkeypatch)
    found = search(deletions, WITHOUT_CRASHES, "have returned")
    assert found.schedule is not None
    assert 1 <= len(found.schedule.faults) <= 2


@pytest.mark.release
@pytest.mark.timeout(900)
def test_the_search_passes_the_cache() -> None:
    assert search(deletions, WITHOUT_CRASHES).tried == 100
