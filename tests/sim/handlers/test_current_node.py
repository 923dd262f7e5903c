"""A service gets its node while it starts."""

from __future__ import annotations

from contextlib import AsyncExitStack

import pytest
import trio

import rpcnet
import rpcnet.ext.asyncio
import rpcnet.ext.sync
from _asyncio_loops import in_loops
from rpcnet.testing import run


@rpcnet.service
class Prices:
    @rpcnet.rpc
    async def caller(self) -> str:
        return rpcnet.current_call().peer.name


@pytest.mark.parametrize("is_here", [True, False])
def test_stubs_clients_tags_and_subscriptions_from_the_start_work_once_the_node_runs(is_here):
    seen = []

    @rpcnet.service
    class Till:
        async def __aenter__(self):
            node = rpcnet.current_node()
            await node.update_tags({"model": "large"})
            assert node.tags == {"zone": "eu", "model": "large"}
            self.prices = rpcnet.ClusterClient(node, balancing=rpcnet.RoundRobin()).stub(Prices)
            with pytest.raises(rpcnet.NoWorkers):
                await self.prices.caller()
            self.stack = AsyncExitStack()
            self.events = await self.stack.enter_async_context(node.events(rpcnet.NodeJoined))
            nursery = await self.stack.enter_async_context(trio.open_nursery())
            nursery.start_soon(self.ask_early)
            await trio.sleep(1)

        async def __aexit__(self, *error):
            await self.stack.aclose()

        async def ask_early(self):
            seen.append(await rpcnet.current_node().stub(Prices, wait_for_worker=60).caller())

        @rpcnet.rpc
        async def ask(self) -> list[str]:
            with rpcnet.detached():
                assert rpcnet.current_node().name == "n1"
            return [await self.prices.caller(), *[(await anext(self.events)).node.name for _ in range(2)]]

    async def scenario(cluster):
        [other] = await cluster.start(services=lambda _: [Prices()] * (not is_here))
        await cluster.start(services=lambda _: [Till(), *[Prices()] * is_here], tags=lambda _: {"zone": "eu"})
        await trio.sleep(1)
        assert seen == ["n1"]
        assert await other.node.stub(Till, where="model=large").ask() == ["n1", "n1", "n0"]

    run(scenario)


@pytest.mark.medium
@in_loops("asyncio", "simulation")
async def test_an_asyncio_service_gets_a_node_for_asyncio():
    @rpcnet.service(asyncio=True)
    class Till:
        async def __aenter__(self):
            await rpcnet.current_node().update_tags({"model": "large"})
            self.prices = rpcnet.ext.asyncio.ClusterClient(rpcnet.ext.asyncio.current_node()).stub(Prices)

        async def __aexit__(self, *error):
            pass

        @rpcnet.rpc
        async def ask(self) -> str:
            return await self.prices.caller()

    async with rpcnet.ext.asyncio.Node("a", services=[Till(), Prices()]) as node:
        assert await node.stub(Till, where="model=large").ask() == "a"


@pytest.mark.medium
async def test_a_plain_service_gets_a_blocking_client_when_it_starts_and_when_it_loads():
    @rpcnet.service
    class Till:
        def __enter__(self):
            self.prices = rpcnet.ext.sync.current_node().stub(Prices)

        def __exit__(self, *error):
            pass

        @rpcnet.loaded()
        def fetched(self):
            return rpcnet.ext.sync.current_node().stub(Prices).caller()

        @rpcnet.rpc
        def ask(self) -> list[str]:
            with self.fetched() as fetched:
                return [self.prices.caller(), fetched]

    async with rpcnet.Node("a", services=[Till(), Prices()]) as node:
        assert await node.stub(Till).ask() == ["a", "a"]
        with pytest.raises(RuntimeError, match="no node serves this code"):
            rpcnet.current_node()


def last_caller(kind, outcomes):
    """Return a service that calls through its node when it exits."""

    class Last:
        @rpcnet.rpc
        def ping(self) -> None: ...

    class InThread(Last):
        def __enter__(self):
            self.stub = rpcnet.ext.sync.current_node().stub(Ledger)

        def __exit__(self, *error):
            for method in (self.stub.save, self.stub.job):
                with pytest.raises(rpcnet.Unavailable, match="has stopped") as failure:
                    method()
                outcomes.append(failure.value.never_ran)

    class InTask(Last):
        async def __aenter__(self):
            self.stub = (rpcnet.ext.asyncio if kind == "asyncio" else rpcnet).current_node().stub(Ledger)

        async def __aexit__(self, *error):
            for method in (self.stub.save, self.stub.job):
                with pytest.raises(rpcnet.Unavailable, match="has stopped") as failure:
                    await method()
                outcomes.append(failure.value.never_ran)

    return rpcnet.service(asyncio=kind == "asyncio")(InThread if kind == "plain" else InTask)()


@rpcnet.service
class Ledger:
    @rpcnet.rpc(idempotent=True)
    async def save(self) -> None: ...

    @rpcnet.rpc(concurrency=1)
    async def job(self) -> None: ...


@pytest.mark.medium
@pytest.mark.parametrize("kind", ["trio", "asyncio", "plain"])
async def test_a_call_through_the_node_fails_instead_of_hanging_while_its_service_exits(kind):
    outcomes = []
    async with (
        rpcnet.Node("ledger", services=[Ledger()]) as ledger,
        rpcnet.Node("till", seeds=[ledger.address], services=[last_caller(kind, outcomes)]) as till,
    ):
        await till.stub(Ledger).job()
    assert outcomes == [True, True]


def test_the_call_of_a_background_task_does_not_cancel_a_slow_exit():
    saved = []

    @rpcnet.service
    class Poller(Prices):
        async def __aenter__(self):
            self.stack, self.is_stopping = AsyncExitStack(), trio.Event()
            self.nursery = await self.stack.enter_async_context(trio.open_nursery())
            self.nursery.start_soon(self.poll)

        async def poll(self):
            await self.is_stopping.wait()
            await rpcnet.current_node().stub(Ledger).save()

        async def __aexit__(self, *error):
            async with self.stack:
                self.is_stopping.set()
                await trio.sleep(2)
                saved.append(True)
                self.nursery.cancel_scope.cancel()

    async def scenario(cluster):
        [ledger] = await cluster.start(services=lambda _: [Ledger()])
        async with rpcnet.Node("till", seeds=[ledger.node.address], services=[Poller()], security=cluster.security):
            pass

    run(scenario)
    assert saved
