"""Errors and reports say what has happened: all attempts of a call, the need for UDP, and when members joined."""

from __future__ import annotations

import pytest
import trio
from _workshop import Shop, Workshop, simulate

import rpcnet
from rpcnet._builtin.admin_contract import Admin
from rpcnet.testing import SimulatedCluster, run

pytestmark = pytest.mark.traced

SILENT = "10.8.8.8:7946"


@rpcnet.service
class Pictures:
    """Reports the node on which it is called, and then hangs."""

    def __init__(self, name: str, called: trio.MemorySendChannel[str]) -> None:
        self.name = name
        self.called = called

    @rpcnet.rpc(idempotent=True)
    async def decode(self) -> None:
        self.called.send_nowait(self.name)
        await trio.sleep_forever()


@pytest.mark.slow
def test_the_error_of_a_call_names_every_worker_that_it_has_crashed() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        send, called = trio.open_memory_channel[str](3)
        caller, *workers = await cluster.start(4, services=lambda name: [] if name == "n0" else [Pictures(name, send)])
        await cluster.converged()
        crashed: list[str] = []

        async def crash() -> None:
            for _ in workers:
                crashed.append(await called.receive())
                await cluster.kill(next(worker for worker in workers if worker.name == crashed[-1]))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(crash)
            with pytest.raises(rpcnet.Unavailable) as caught:
                await caller.node.stub(Pictures).decode()
        assert caught.value.__notes__ == [f"3 attempts failed: {', '.join(f'{n} (UNAVAILABLE)' for n in crashed)}"]

    run(scenario)


@pytest.mark.slow
def test_the_error_of_a_single_attempt_has_no_note() -> None:
    async def scenario(shop: Shop) -> None:
        with pytest.raises(rpcnet.NotFound) as caught:
            await shop.node.stub(Workshop).fail()
        assert not hasattr(caught.value, "__notes__")

    simulate(scenario)


@pytest.mark.parametrize("seed", range(4))
def test_an_address_that_does_not_answer_is_reported_with_the_need_for_udp(seed: int) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        for block in (
            rpcnet.connect(SILENT, security=cluster.security),
            rpcnet.connect_cluster([SILENT], security=cluster.security),
            rpcnet.Node("late", bind="10.8.8.7:7946", seeds=[SILENT], security=cluster.security),
        ):
            with pytest.raises(rpcnet.RpcNetError, match="rpcnet needs UDP"):
                async with block:
                    pass

    run(scenario, seed=seed)


@pytest.mark.slow
def test_a_new_stream_of_events_dates_earlier_joins_to_their_time() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        (first,) = await cluster.start(1)
        await trio.sleep(20)
        await cluster.start(1)
        await trio.sleep(10)
        async with first.node.stub(Admin, node="n0").events() as events:
            earlier = [await anext(events) for _ in range(2)]
            await cluster.start(1)
            latest = await anext(events)
        assert [(event.text.split()[:2], round(event.age, -1)) for event in (*earlier, latest)] == [
            (["NodeJoined", "n0"], 30),
            (["NodeJoined", "n1"], 10),
            (["NodeJoined", "n2"], 0),
        ]

    run(scenario)
