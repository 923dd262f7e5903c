"""If the only healthy worker drains, a call goes to an ejected worker instead of being refused again."""

from contextlib import suppress

import pytest
import trio

import rpcnet

pytestmark = pytest.mark.medium


@rpcnet.service
class Ledger:
    def __init__(self):
        self.entries = []
        self.broken_node = None

    @rpcnet.rpc
    async def add(self, entry: int, attachment: bytes = b"") -> None:
        if rpcnet.current_call().node.name == self.broken_node:
            raise OSError("the disk is full")
        self.entries.append(entry)


@pytest.mark.parametrize(("stalled_for", "size", "n_broken"), [(0.5, 0, 0), (1.5, 70_000, 0), (0.5, 0, 1)])
async def test_calls_wait_for_the_stalled_worker(simulated_cluster, stalled_for, size, n_broken):
    ledger = Ledger()
    stalling, draining, *others = await simulated_cluster.start(2 + n_broken, services=lambda _: [ledger])
    ledger.broken_node = others[0].node.name if others else None
    await simulated_cluster.converged()
    # The client follows the cluster through the stalling node, so only the refusals tell it of the drain.
    connecting = rpcnet.connect_cluster([stalling.address], security=simulated_cluster.security)
    async with connecting as cluster, trio.open_nursery() as nursery:
        add = cluster.stub(Ledger).add
        for _ in range(60):  # The client connects to all workers, and ejects the broken worker.
            with suppress(rpcnet.Internal):
                await add(-1)
        ledger.entries.clear()
        simulated_cluster.pause(stalling)
        for entry in range(4):  # Some of these calls get no acknowledgement, so the client ejects the node.
            nursery.start_soon(add, entry)
        await trio.sleep(stalled_for)
        nursery.start_soon(simulated_cluster.run_on, draining, draining.node.drain)
        for entry in range(4, 24):
            nursery.start_soon(add, entry, bytes(size))
            await trio.sleep(0.001)
        await trio.sleep(2)
        simulated_cluster.resume(stalling)
    assert sorted(ledger.entries) == list(range(24))
