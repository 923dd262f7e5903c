"""A node that stops refuses a large request that is still arriving, so that the call can go to another node."""

import pytest
import trio

import rpcnet

pytestmark = pytest.mark.medium

SIZE = 250_000
ONE_SECOND_EACH = 8 * SIZE
"""The bandwidth at which an upload takes a second."""


@rpcnet.service
class Archive:
    def __init__(self):
        self.stored = []

    @rpcnet.rpc
    async def store(self, content: bytes) -> None:
        self.stored.append(content)


async def start(cluster, **options):
    """Return a caller, and a server with its service, which the caller has called once over a slow link."""
    archive = Archive()
    (caller,) = await cluster.start(1)
    (server,) = await cluster.start(1, services=lambda _: [archive], **options)
    await cluster.converged()
    await caller.node.stub(Archive).store(b"")
    archive.stored.clear()
    cluster.set_bandwidth(caller, server, ONE_SECOND_EACH)
    return caller, server, archive


@pytest.mark.parametrize("n_calls", [1, 4])
@pytest.mark.parametrize("stop_after", [0, 0.001, 0.3, 0.9])
async def test_the_calls_run_once_on_another_node(simulated_cluster, n_calls, stop_after):
    caller, server, archive = await start(simulated_cluster)
    spare = Archive()
    contents = [bytes([number]) * SIZE for number in range(n_calls)]
    async with trio.open_nursery() as nursery:
        for content in contents:
            nursery.start_soon(caller.node.stub(Archive, wait_for_worker=60).store, content)
        await trio.sleep(stop_after)
        await simulated_cluster.stop(server)
        await simulated_cluster.start(1, services=lambda _: [spare])
    assert archive.stored == []
    assert sorted(spare.stored) == contents


async def test_an_upload_does_not_delay_the_stop_beyond_the_drain_timeout(simulated_cluster):
    async def store():
        with pytest.raises(rpcnet.Unavailable):
            await caller.node.stub(Archive).store(bytes(12 * SIZE))

    caller, server, _ = await start(simulated_cluster, config=rpcnet.NodeConfig(drain_timeout=2))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(store)
        await trio.sleep(0.3)
        began = trio.current_time()
        await simulated_cluster.stop(server)
        assert 2 <= trio.current_time() - began < 5


async def test_the_upload_of_a_lost_caller_does_not_use_up_the_drain_timeout(simulated_cluster):
    caller, server, _ = await start(simulated_cluster, config=rpcnet.NodeConfig(drain_timeout=60))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(caller.node.stub(Archive).store, bytes(12 * SIZE))
        await trio.sleep(0.3)
        simulated_cluster.set_loss(caller, server, 1.0, both_ways=True)
        began = trio.current_time()
        await simulated_cluster.stop(server)
        assert trio.current_time() - began < 6
        nursery.cancel_scope.cancel()
