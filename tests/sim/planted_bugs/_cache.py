"""The peer-to-peer cache of the examples. A deletion leaves a tombstone, even if the key is absent from its node."""

from __future__ import annotations

import enum
from argparse import Namespace
from contextlib import nullcontext, suppress
from unittest import mock

import trio
from _hosts import HOSTS

import rpcnet
from examples.p2p_cache import node as cache_node
from examples.p2p_cache.cache import Cache, Delete, Outcome
from examples.p2p_cache.cache.contract import Applied
from rpcnet.testing import FaultSchedule, Loss, Partition, Pause, SimulatedCluster, SimulatedNode

SECONDS = 30
SYMPTOM = "have returned"
KINDS = (Pause, Partition, Loss)
"""A node that is cut off has the only copy of its tombstones, so the cache promises nothing if it also crashes."""


class Bug(enum.Enum):
    NO_TOMBSTONE = "the deletion of an absent key leaves no tombstone"


def apply_without_tombstone(self, live, version, correct=Delete.apply):
    return Applied(Outcome.ABSENT) if live is None else correct(self, live, version)


def cache_of(host: SimulatedNode) -> Cache:
    return host.node.stub(Cache, node=host.name)


async def delete(host: SimulatedNode, keys: list[str], deleted: list[str]) -> None:
    for step in range(10):
        await trio.sleep(3)
        some = keys[step::10]
        with suppress(rpcnet.Unavailable, rpcnet.NoWorkers):
            results = zip(some, await cache_of(host).apply([Delete(key) for key in some]), strict=True)
            deleted.extend(key for key, result in results if result.outcome in (Outcome.DONE, Outcome.ABSENT))


async def scenario(cluster: SimulatedCluster, schedule: FaultSchedule, bug: Bug | None) -> None:
    common = {"seed": [f"{name}:7946" for name in HOSTS], "replicas": 2, "megabytes": 64, "memcached": 0}
    hosts = [
        await cluster.spawn(cache_node.serve, Namespace(name=name, bind=f"{name}:7946", **common), name=name)
        for name in HOSTS
    ]
    await cluster.converged()
    keys = [f"key{number}" for number in range(150)]
    deleted: list[str] = []
    await cache_of(hosts[0]).set_many(dict.fromkeys(keys, b"old"))

    with mock.patch.object(Delete, "apply", apply_without_tombstone) if bug else nullcontext():
        async with trio.open_nursery() as nursery:
            for number, host in enumerate(hosts):
                nursery.start_soon(cluster.run_on, host, delete, host, keys[number::3], deleted)
            await cluster.play(schedule)
            nursery.cancel_scope.cancel()
        await cluster.converged(within=60)
        await trio.sleep(10)
    returned = await cache_of(hosts[0]).get_many(deleted)
    assert not returned, f"deleted keys have returned: {sorted(returned)}"
