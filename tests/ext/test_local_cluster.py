"""Real nodes for tests: from asyncio, from Trio, and from plain functions."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

import rpcnet
from _asyncio_loops import in_loops
from rpcnet.testing import local_cluster, open_local_cluster

pytestmark = [pytest.mark.traced, pytest.mark.slow]


@rpcnet.service
class Named:
    def __init__(self, name: str) -> None:
        self.name = name

    @rpcnet.rpc(idempotent=True)
    async def who(self) -> str:
        return self.name


@rpcnet.service(name="Named", asyncio=True)
class NamedInAsyncio(Named):
    async def __aenter__(self) -> None:
        await asyncio.sleep(0.001)
        if self.name == "broken":
            raise OSError("cannot start")

    async def __aexit__(self, *_: object) -> None:
        if self.name == "stuck":
            raise OSError("cannot stop")


@in_loops("asyncio")
async def test_an_asyncio_test_calls_real_nodes_and_stops_one() -> None:
    async with open_local_cluster(2, services=lambda name: [NamedInAsyncio(name)]) as cluster:
        assert await cluster.stub(Named).who() in ("n0", "n1")
        assert len(cluster.nodes[1].registry.alive()) == len(cluster.addresses) == 2
        await cluster.nodes[1].update_tags({"a": "b"})
        await cluster.stop(0)
        assert await cluster.stub(Named).who() == "n1"


async def test_a_trio_test_gets_its_own_error_unchanged() -> None:
    with pytest.raises(KeyError, match="n0"):
        async with open_local_cluster(1, services=lambda name: [Named(name)]) as cluster:
            raise KeyError(await cluster.stub(Named).who())


@pytest.mark.parametrize("service", [Named, NamedInAsyncio])
def test_a_plain_test_calls_real_nodes_and_stops_one(service: type[Named]) -> None:
    with local_cluster(2, services=lambda name: [service(name)]) as cluster:
        stub = cluster.stub(Named, timeout=60)
        assert stub.who() in ("n0", "n1")
        cluster.stop(0)
        assert stub.who() == "n1"


def test_a_plain_test_calls_methods_with_their_types() -> None:
    @rpcnet.service
    class Doubler:
        @rpcnet.rpc
        async def double(self, number: int) -> int:
            return 2 * number

    with local_cluster(1, services=lambda _: [Doubler()]) as cluster:
        assert cluster.method(Doubler.double, timeout=60)(2) == cluster.call(Doubler.double, number=2) == 4


def test_errors_of_the_nodes_are_raised_in_the_thread_of_the_test() -> None:
    with pytest.raises(OSError, match="cannot start"), local_cluster(1, services=lambda _: [NamedInAsyncio("broken")]):
        pass
    with pytest.raises(rpcnet.NodeCrashed), local_cluster(1, services=lambda _: [NamedInAsyncio("stuck")]):
        pass


@pytest.mark.parametrize(("count", "services"), [(0, lambda _: ()), (1, [Named("a")])])
def test_wrong_arguments_are_rejected(count: int, services: Any) -> None:
    with pytest.raises(rpcnet.ConfigError, match="must be"):
        open_local_cluster(count, services=services)
