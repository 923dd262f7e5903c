"""Links with a bandwidth and a bounded queue, and calls that wait for each other on them."""

import math
from random import Random

import pytest
import trio

import rpcnet


@rpcnet.service
class Store:
    @rpcnet.rpc
    async def put(self, data: bytes) -> int:
        return len(data)

    @rpcnet.rpc
    async def get(self, size: int) -> bytes:
        return bytes(size)


async def stores(cluster, count, **settings):
    config = rpcnet.NodeConfig(rpc=rpcnet.RpcConfig(**settings))
    nodes = await cluster.start(count, services=lambda _: [Store()], config=config)
    await cluster.converged()
    return nodes


async def upload(pairs, size=100_000):
    async def put(source, destination):
        assert await source.node.stub(Store, node=destination.name).put(rng.randbytes(size)) == size

    begun, rng = trio.current_time(), Random(0)
    async with trio.open_nursery() as nursery:
        for pair in pairs:
            nursery.start_soon(put, *pair)
    return trio.current_time() - begun


@pytest.mark.slow
async def test_destinations_share_a_line_and_directions_do_not(simulated_cluster):
    a, b, c = await stores(simulated_cluster, 3)
    simulated_cluster.set_bandwidth(a, [b, c], 800_000, both_ways=True)
    assert 1 < await upload([(a, b)]) < 1.3
    assert 2 < await upload([(a, b), (a, c)]) < 2.5
    assert 1 < await upload([(a, b), (c, a)]) < 1.8
    assert await upload([(b, c)]) < 0.2
    simulated_cluster.set_bandwidth(a, None, None)
    assert await upload([(a, b)]) < 0.5


@pytest.mark.medium
@pytest.mark.parametrize(("queue", "drops"), [(0.02, True), (5, False)])
async def test_a_full_queue_drops_datagrams(simulated_cluster, queue, drops):
    a, b = await stores(simulated_cluster, 2)
    simulated_cluster.set_bandwidth(a, b, 800_000, queue=queue)
    await upload([(a, b)])
    assert any(link.lost for link in simulated_cluster.links()) == drops


@pytest.mark.parametrize("wrong", [{"bits_per_second": each} for each in (0, math.nan, "fast")] + [{"queue": -1}])
async def test_an_invalid_number_is_named(simulated_cluster, wrong):
    with pytest.raises(rpcnet.ConfigError, match=next(iter(wrong))):
        simulated_cluster.set_bandwidth(None, None, **{"bits_per_second": 1e6, **wrong})


@pytest.mark.slow
@pytest.mark.parametrize("ahead", ["requests", "results"])
async def test_an_upload_may_wait_behind_other_messages_for_longer_than_the_idle_timeout(simulated_cluster, ahead):
    a, b = await stores(simulated_cluster, 2, idle_timeout=3)
    simulated_cluster.set_bandwidth(a, b, 400_000)
    await upload([(a, b)], 1)
    async with trio.open_nursery() as nursery:
        if ahead == "results":
            nursery.start_soon(b.node.stub(Store, node=a.name).get, 300_000)
        else:
            nursery.start_soon(upload, [(a, b)], 300_000)
        await trio.sleep(0.5)
        nursery.start_soon(upload, [(a, b)] * 2)
        await trio.sleep(0.5)
        await upload([(a, b)], 20_000)  # it overtakes, so the server learns of the streams before it
