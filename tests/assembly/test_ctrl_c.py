"""Wherever Ctrl-C lands, a node drains and leaves, and its block raises a bare ``KeyboardInterrupt``."""

from __future__ import annotations

import secrets
import signal
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack

import pytest
import trio

import rpcnet


@pytest.fixture(autouse=True)
def _secret(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RPCNET_SECRET", secrets.token_urlsafe(32))


async def press_ctrl_c() -> None:
    signal.raise_signal(signal.SIGINT)


@rpcnet.service
class Work:
    def __init__(self) -> None:
        self.steps: list[str] = []
        self.running, self._stack = trio.Event(), AsyncExitStack()

    async def __aenter__(self) -> None:
        self._background = await self._stack.enter_async_context(trio.open_nursery())

    async def __aexit__(self, *error) -> None:
        self.steps.append("exited")
        await self._stack.__aexit__(*error)

    @rpcnet.loaded(max_items=1)
    async def model(self, name: str) -> AsyncIterator[str]:
        await press_ctrl_c()
        yield name

    @rpcnet.rpc
    async def interrupt(self, where: str) -> None:
        match where:
            case "child of a handler":
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(press_ctrl_c)
            case "background task":
                self._background.start_soon(press_ctrl_c)
            case "loader":
                async with self.model("small"):
                    pass

    @rpcnet.rpc
    async def slow(self) -> None:
        self.running.set()
        await rpcnet.current_call().draining.wait()
        self.steps.append("drained")


@pytest.mark.slow
@pytest.mark.parametrize("where", ["child of a handler", "background task", "loader"])
def test_ctrl_c_in_a_task_of_a_service_drains_the_node(where: str) -> None:
    async def serve(work: Work, caller: rpcnet.Node, calls: trio.Nursery) -> None:
        async with rpcnet.Node("server", seeds=[caller.address], services=[work]):
            stub = caller.stub(Work, wait_for_worker=30)
            calls.start_soon(stub.slow)
            await work.running.wait()
            calls.start_soon(stub.interrupt, where)
            await trio.sleep_forever()

    async def main() -> None:
        work = Work()
        with trio.fail_after(60):
            async with rpcnet.Node("caller") as caller, trio.open_nursery() as calls:
                with pytest.raises(KeyboardInterrupt):
                    await serve(work, caller, calls)
                await caller.registry.wait_for(1, state=rpcnet.NodeState.LEFT)
        assert work.steps == ["drained", "exited"]

    trio.run(main)


def test_the_tasks_of_the_program_remain_interruptible() -> None:
    async def check() -> None:
        assert not trio.lowlevel.currently_ki_protected()

    async def main() -> None:
        async with rpcnet.Node(), trio.open_nursery() as nursery:
            nursery.start_soon(check)
            await check()

    trio.run(main)
