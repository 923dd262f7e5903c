"""If the only healthy worker drains, a call goes to an ejected worker instead of being refused again."""

import pytest
import trio

import rpcnet

pytestmark = pytest.mark.medium


@rpcnet.service
class Ledger:
    def __init__(self):
        self.entries = []

    @rpcnet.rpc
    async def add(self, entry: int, attachment: bytes = b"") -> None:
        self.entries.append(entry)


@pytest.mark.parametrize("size", [0, 70_000])
@pytest.mark.parametrize("stalled_for", [0.5, 1.5])
async def test_calls_wait_for_the_stalled_worker(simulated_cluster, stalled_for, size):
    ledger = Ledger()
    stalling, draining = await simulated_cluster.start(2, services=lambda _: [ledger])
    await simulated_cluster.converged()
    # The client follows the cluster through the stalling node, so only the refusals tell it of the drain.
    connecting = rpcnet.connect_cluster([stalling.address], security=simulated_cluster.security)
    async with connecting as cluster, trio.open_nursery() as nursery:
        add = cluster.stub(Ledger).add
        for entry in range(8):
            await add(entry)
        simulated_cluster.pause(stalling)
        for entry in range(8, 12):  # Some of these calls get no acknowledgement, so the client ejects the node.
            nursery.start_soon(add, entry)
        await trio.sleep(stalled_for)
        nursery.start_soon(simulated_cluster.run_on, draining, draining.node.drain)
        for entry in range(12, 32):
            nursery.start_soon(add, entry, bytes(size))
            await trio.sleep(0.001)
        await trio.sleep(2)
        simulated_cluster.resume(stalling)
    assert sorted(ledger.entries) == list(range(32))
