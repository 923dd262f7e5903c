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


async def start(cluster, service=Archive, caller_config=None, **options):
    """Return a caller, and a server with its service, which the caller has called once over a slow link."""
    archive = service()
    (caller,) = await cluster.start(1, config=caller_config)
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


SMALL_WATERMARK = rpcnet.NodeConfig(rpc=rpcnet.RpcConfig(send_watermark_bytes=65536))
"""With this, the requests of these tests are *long*: the caller sends them one after another."""


@pytest.mark.parametrize(("n_calls", "latency"), [(1, 0.001), (10, 0.1)])
@pytest.mark.parametrize("config", [None, SMALL_WATERMARK], ids=["together", "one after another"])
async def test_slow_uploads_are_refused_without_waiting_for_their_end(simulated_cluster, config, n_calls, latency):
    caller, server, archive = await start(simulated_cluster, caller_config=config)
    simulated_cluster.set_bandwidth(caller, server, ONE_SECOND_EACH / 40)
    simulated_cluster.set_latency(caller, server, latency, both_ways=True)
    spare = Archive()
    contents = [bytes([number]) * (SIZE // 3) for number in range(n_calls)]
    async with trio.open_nursery() as nursery:
        for content in contents:
            nursery.start_soon(caller.node.stub(Archive, wait_for_worker=60).store, content)
        await trio.sleep(1)
        began = trio.current_time()
        await simulated_cluster.stop(server)
        assert trio.current_time() - began < 10  # Each upload would take 13 s.
        await simulated_cluster.start(1, services=lambda _: [spare])
    assert archive.stored == []
    assert sorted(spare.stored) == contents


@pytest.mark.parametrize("stop_after", [0.6, 0.8, 1.2, 2])
async def test_uploads_that_the_server_has_not_seen_yet_run_on_another_node(simulated_cluster, stop_after):
    caller, server, archive = await start(simulated_cluster, caller_config=SMALL_WATERMARK)
    simulated_cluster.set_bandwidth(caller, server, ONE_SECOND_EACH / 40)
    simulated_cluster.set_latency(caller, server, 0.1, both_ways=True)
    spare = Archive()
    contents = [bytes([number]) * (SIZE // 3) for number in range(4)]
    async with trio.open_nursery() as nursery:
        for content in contents:
            nursery.start_soon(caller.node.stub(Archive, wait_for_worker=60).store, content)
        await trio.sleep(stop_after)
        await simulated_cluster.stop(server)
        await simulated_cluster.start(1, services=lambda _: [spare])
    assert archive.stored == []
    assert sorted(spare.stored) == contents


@pytest.mark.parametrize("stop_after", [0.95, 1.03, 1.1])
@pytest.mark.parametrize("loss", [0, 0.05])
async def test_a_call_runs_once_if_the_stop_meets_the_end_of_its_upload(simulated_cluster, stop_after, loss):
    async def store(content, after):
        await trio.sleep(after)
        await caller.node.stub(Archive, wait_for_worker=60).store(content)

    caller, server, archive = await start(simulated_cluster)
    simulated_cluster.set_loss(caller, server, loss, both_ways=True)
    spare = Archive()
    contents = [bytes(SIZE), *(bytes([number]) for number in range(1, 15))]  # Small calls share the connection.
    async with trio.open_nursery() as nursery:
        for number, content in enumerate(contents):
            nursery.start_soon(store, content, number / 10)
        await trio.sleep(stop_after)
        await simulated_cluster.stop(server)
        await simulated_cluster.start(1, services=lambda _: [spare])
    assert sorted(archive.stored + spare.stored) == contents


async def test_small_calls_that_queue_on_a_slow_link_run_once(simulated_cluster):
    caller, server, archive = await start(simulated_cluster)
    simulated_cluster.set_bandwidth(caller, server, ONE_SECOND_EACH / 5)
    spare = Archive()
    contents = [bytes([number]) * (SIZE // 25) for number in range(25)]
    async with trio.open_nursery() as nursery:
        for content in contents:
            nursery.start_soon(caller.node.stub(Archive, wait_for_worker=60).store, content)
        await trio.sleep(0.3)
        await simulated_cluster.stop(server)
        await simulated_cluster.start(1, services=lambda _: [spare])
    assert sorted(archive.stored + spare.stored) == contents


async def test_an_upload_takes_no_time_from_the_services(simulated_cluster):
    class SlowArchive(Archive):
        async def __aenter__(self):
            return self

        async def __aexit__(self, *error):
            await trio.sleep(9)
            saved.append(True)

    async def store():
        with pytest.raises(rpcnet.Unavailable):
            await caller.node.stub(Archive, wait_for_worker=0).store(bytes(12 * SIZE))

    saved = []
    caller, server, _ = await start(simulated_cluster, SlowArchive)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(store)
        await trio.sleep(0.3)
        simulated_cluster.set_loss(server, caller, 1.0)  # So the server waits in vain for an acknowledgement.
        await simulated_cluster.stop(server)
        nursery.cancel_scope.cancel()
    assert saved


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
