"""The programs of the cache, the coordinator and the hierarchy run unchanged in a simulation, under faults."""

from __future__ import annotations

import sys
from argparse import Namespace
from collections.abc import Awaitable, Callable

import pytest
import trio

from examples.coordinator_workers import director, worker
from examples.hierarchy import member
from examples.hierarchy.routing import Router
from examples.p2p_cache import node as cache_node
from examples.p2p_cache.cache import Cache
from rpcnet.testing import SimulatedCluster, SimulatedNode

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
