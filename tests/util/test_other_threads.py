"""Objects can only be used in the Trio run that opened them; elsewhere they raise an error without any effect."""

from __future__ import annotations

import threading
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import AsyncExitStack
from typing import Any

import outcome
import pytest
import trio

import rpcnet
from _stepping import run_program
from _trio_asyncio import trio_asyncio

SECURITY = rpcnet.Security.shared_secret(bytes(range(32)))
Use = Callable[[], Coroutine[Any, Any, object]]


@rpcnet.service
class Greeter:
    @rpcnet.rpc
    async def hello(self, name: str = "") -> str:
        return f"hello {name}"

    @rpcnet.rpc
    async def numbers(self) -> AsyncIterator[int]:
        for number in range(3):
            yield number


def in_a_plain_thread(use: Use) -> object:
    return use().send(None)


def in_another_run(use: Use) -> object:
    return trio.run(use)


def in_another_loop(use: Use) -> object:
    return run_program(use())


async def elsewhere(run: Callable[[Use], object], use: Use) -> BaseException | None:
    """Run something in another thread, which Trio did not start; return what it raised."""
    token, ended, results = trio.lowlevel.current_trio_token(), trio.Event(), []

    def work() -> None:
        results.append(outcome.capture(run, use))
        token.run_sync_soon(ended.set)

    threading.Thread(target=work, daemon=True).start()
    await ended.wait()
    return getattr(results[0], "error", None)


async def sync(function: Callable[..., object], *args: object) -> None:
    function(*args)


@pytest.mark.medium
@pytest.mark.parametrize("run", [in_a_plain_thread, in_another_run, in_another_loop])
async def test_use_from_another_thread_is_rejected_and_has_no_effect(run: Callable[[Use], object]) -> None:
    with trio.fail_after(100):
        async with AsyncExitStack() as stack:
            node = await stack.enter_async_context(rpcnet.Node("a", services=[Greeter()], security=SECURITY))
            server = await stack.enter_async_context(rpcnet.Server([Greeter()], security=SECURITY))
            block = rpcnet.connect(server.address, security=SECURITY)
            connection = await stack.enter_async_context(block)
            events = await stack.enter_async_context(node.events())
            nursery = await stack.enter_async_context(node.open_nursery())
            here, there = node.stub(Greeter), connection.stub(Greeter)
            numbers = await stack.enter_async_context(there.numbers())
            results = await stack.enter_async_context(rpcnet.scatter(there.hello, ["x"]))
            child = nursery.start_soon(Greeter.hello, "child")
            uses: dict[str, Use] = {
                "call": here.hello,
                "call of a connection": there.hello,
                "call by name": lambda: connection.call("Greeter.hello"),
                "call of all": lambda: node.client.call_all_workers("Greeter.hello"),
                "stream": there.numbers().__aenter__,
                "value of a stream": numbers.__anext__,
                "scatter": rpcnet.scatter(here.hello, ["x"]).__aenter__,
                "result of scatter": results.__anext__,
                "nursery": node.open_nursery().__aenter__,
                "child": lambda: sync(nursery.start_soon, Greeter.hello),
                "child that starts": lambda: nursery.start(Greeter.numbers),
                "waiting for a child": child.wait,
                "warm connections": node.client.keep_warm(Greeter).__aenter__,
                "subscription": node.events().__aenter__,
                "event": events.__anext__,
                "waiting for nodes": lambda: node.registry.wait_for(2),
                "publish": lambda: node.publish("x"),
                "query": lambda: node.query("x"),
                "tags": lambda: node.update_tags({"a": "b"}),
                "keys": node.keys.list,
                "health": lambda: sync(node.health.set_ready, False),
                "join": lambda: node.join([server.address]),
                "drain": node.drain,
                "drain of a server": server.drain,
                "leave": node.leave,
                "end of a node": lambda: node.__aexit__(None, None, None),
                "end of a server": lambda: server.__aexit__(None, None, None),
                "end of a connection": lambda: block.__aexit__(None, None, None),
            }
            for what, use in uses.items():
                error = await elsewhere(run, use)
                assert isinstance(error, RuntimeError), what
                assert "trio.from_thread.run" in str(error), what
                assert "rpcnet.ext.asyncio" in str(error), what
            assert await here.hello("a") == await there.hello("a") == "hello a"
            assert [number async for number in numbers] == [0, 1, 2]
            assert await anext(results) == "hello x"
            assert await child.wait() == "hello child"
            assert node.health.status().ready
            await node.publish("done")
    error = await elsewhere(run, here.hello)
    assert "trio.from_thread.run" in str(error)
    with pytest.raises(rpcnet.Unavailable, match="has stopped; use it inside its block"):
        await here.hello()


async def test_a_thread_calls_with_the_token_of_the_run() -> None:
    token = trio.lowlevel.current_trio_token()
    async with rpcnet.Node("a", services=[Greeter()], security=SECURITY) as node:
        results: list[object] = []

        def call(use: Use) -> None:
            results.append(trio.from_thread.run(use, trio_token=token))

        assert await elsewhere(call, node.stub(Greeter).hello) is None
        assert results == ["hello "]


@pytest.mark.medium
async def test_use_from_an_asyncio_task_in_the_thread_of_trio_is_rejected_and_has_no_effect() -> None:
    async with rpcnet.Node("a", services=[Greeter()], security=SECURITY) as node:
        greeter = node.stub(Greeter)
        async with trio_asyncio.open_loop():
            for use in (greeter.hello, greeter.numbers().__aenter__, node.drain):
                with pytest.raises(RuntimeError, match=r"asyncio task.*rpcnet\.ext\.asyncio"):
                    await trio_asyncio.aio_as_trio(use)()
        for use in (greeter.hello, greeter.numbers().__aenter__, node.drain):
            with pytest.raises(RuntimeError, match=r"asyncio task.*rpcnet\.ext\.asyncio"):
                run_program(use())
        assert await greeter.hello() == "hello "


def opened() -> dict[str, Any]:
    return {
        "Node": rpcnet.Node(security=SECURITY),
        "Server": rpcnet.Server([Greeter()], security=SECURITY),
        "connect": rpcnet.connect("127.0.0.1:1", security=SECURITY),
        "connect_cluster": rpcnet.connect_cluster(["127.0.0.1:1"], security=SECURITY),
    }


@pytest.mark.parametrize("name", opened())
def test_the_error_for_opening_a_node_in_asyncio_names_the_extension(name: str) -> None:
    async def main() -> None:
        async with opened()[name]:
            pass

    with pytest.raises(RuntimeError, match=r"use rpcnet\.ext\.asyncio"):
        run_program(main())
    with pytest.raises(RuntimeError, match=r"trio\.run\(main\)"):
        main().send(None)
