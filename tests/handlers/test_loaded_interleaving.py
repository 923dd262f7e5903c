"""With ``@loaded(interleave=True)``, a cold load delays no warm key, and handlers still compute one at a time."""

import asyncio
import threading
from contextlib import asynccontextmanager

import pytest
import trio

import rpcnet
from _stepping import PATIENCE
from rpcnet._handlers import batcher
from tests.handlers.test_loaded_in_threads import until

pytestmark = pytest.mark.medium

IN_ASYNCIO = "asyncio_batch"


@asynccontextmanager
async def serving(kind, *, interleave=True):
    """Yield a method, a nursery, a log, the queue of the method, and the events that "cold" and "slow" wait for."""
    log, gates = [], {name: threading.Event() for name in ("cold", "slow")}

    def compute(name):
        log.append(f"start {name}")
        if name == "slow":
            gates[name].wait(PATIENCE)
        log.append(f"end {name}")

    @rpcnet.service(asyncio=kind == "asyncio_batch")
    class Models:
        @rpcnet.loaded(max_items=3, interleave=interleave)
        def model(self, name):
            if name.startswith("cold"):
                log.append("load")
                gates["cold"].wait(PATIENCE)
            return name

        @rpcnet.rpc
        def one_thread(self, name: str) -> str:
            with self.model(name) as model:
                compute(name)
                return model

        @rpcnet.rpc(key="name")
        @rpcnet.batched()
        def plain_batch(self, name: list[str]) -> list[str]:
            return [self.one_thread(name[0])] * len(name)

        @rpcnet.rpc(key="name")
        @rpcnet.batched()
        async def batch(self, name: list[str]) -> list[str]:
            async with self.model(name[0]) as model:
                await (asyncio.to_thread if kind == "asyncio_batch" else trio.to_thread.run_sync)(compute, model)
                return [model] * len(name)

    async def ask(name):
        assert await getattr(node.stub(Models), method)(name) == name

    method = kind.removeprefix("asyncio_")
    # With a short queue, calls wait at the node.
    config = rpcnet.NodeConfig(rpc=rpcnet.RpcConfig(max_threads=1, max_waiting_calls=100, refuse_late_calls=False))
    with trio.fail_after(PATIENCE):
        async with rpcnet.Node(services=[Models()], config=config) as node, trio.open_nursery() as nursery:
            table = node._assembly.table
            try:
                yield ask, nursery, log, table.batchers.get(f"Models.{method}", table.threads), gates
            finally:
                for gate in gates.values():
                    gate.set()


@pytest.mark.parametrize("kind", ["one_thread", "plain_batch", "batch", IN_ASYNCIO])
async def test_warm_keys_run_during_a_load_and_the_cold_one_continues_between_them(kind):
    async with serving(kind) as (ask, nursery, log, queue, gates):
        nursery.start_soon(ask, "cold")
        await until(lambda: log)
        nursery.start_soon(ask, "cold")
        await ask("warm")
        nursery.start_soon(ask, "slow")
        await until(lambda: "start slow" in log)
        gates["cold"].set()
        await until(lambda: queue._returning)
    assert log[1:] == [f"{step} {name}" for name in ("warm", "slow", "cold", "cold") for step in ("start", "end")]


@pytest.mark.parametrize("kind", ["plain_batch", "batch", IN_ASYNCIO])
async def test_a_batch_that_is_cancelled_while_it_waits_leaves_its_key_usable(kind):
    async with serving(kind) as (ask, nursery, log, queue, _):
        async with trio.open_nursery() as impatient:
            impatient.start_soon(ask, "cold")
            await until(lambda: log)
            nursery.start_soon(ask, "slow")
            await until(lambda: "start slow" in log)
            impatient.cancel_scope.cancel()
        await until(lambda: queue._returning)
        assert len(queue.owners) == 1
        nursery.start_soon(ask, "cold")
    assert log == ["load", "start slow", "end slow", "start cold", "end cold"]


@pytest.mark.parametrize(("kind", "is_full"), [("one_thread", False), ("batch", False), ("batch", True)])
async def test_nothing_runs_in_the_middle_of_a_handler_by_default_or_above_the_limit(kind, is_full, monkeypatch):
    monkeypatch.setattr(batcher, "_MAX_ASIDE", 0 if is_full else 1)
    async with serving(kind, interleave=is_full) as (ask, nursery, log, queue, _):
        nursery.start_soon(ask, "cold")
        await until(lambda: log)
        nursery.start_soon(ask, "warm")
        await until(lambda: queue._waiting)
    assert log == ["load", "start cold", "end cold", "start warm", "end warm"]


@pytest.mark.parametrize("kind", ["plain_batch", "batch", IN_ASYNCIO])
async def test_a_batch_above_the_limit_does_not_block_those_whose_values_it_waits_for(kind, monkeypatch):
    monkeypatch.setattr(batcher, "_MAX_ASIDE", 3)
    async with serving(kind) as (ask, nursery, log, queue, _):
        for number in range(6):
            nursery.start_soon(ask, f"cold {number}")
        await until(lambda: log.count("load") == 3 and len(queue._waiting) == 2)
    assert log.count("load") == 6
