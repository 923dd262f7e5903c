"""The errors for wrongly used blocks and calls say what to write instead."""

from __future__ import annotations

import functools
import gc
import inspect
import warnings
from collections.abc import AsyncIterator
from typing import Any

import pytest
import trio

import rpcnet

SECURITY = rpcnet.Security.shared_secret(bytes(range(32)))


@rpcnet.service
class Feed:
    @rpcnet.rpc
    async def latest(self) -> int:
        return 1

    @rpcnet.rpc
    async def news(self) -> AsyncIterator[int]:
        yield 1


async def proceed(_: rpcnet.ClientCall, further: rpcnet.Proceed) -> Any:
    return await further()


async def test_blocks_name_the_right_way_to_enter_them() -> None:
    async with rpcnet.Node("a", services=[Feed()], security=SECURITY, client_middleware=[proceed]) as node:
        plain = rpcnet.ClusterClient(node)
        blocks = {
            "async with rpcnet.Node(...) as node:": rpcnet.Node(security=SECURITY),
            "async with rpcnet.Server(...) as server:": rpcnet.Server([], security=SECURITY),
            "async with rpcnet.connect(...) as connection:": rpcnet.connect(node.address),
            "async with rpcnet.connect_cluster(...) as client:": rpcnet.connect_cluster([node.address]),
            "async with rpcnet.scatter(...) as results:": rpcnet.scatter(plain.stub(Feed).latest, []),
            "async with node.events() as events:": node.events(),
            "async with node.open_nursery() as nursery:": node.open_nursery(),
            "async with service.news(...) as values:": Feed().news(),
        }
        streams = [plain.stub(Feed).news(), node.stub(Feed).news()]
        for usage, block in [*blocks.items(), *[("async with stub.method(...) as values:", each) for each in streams]]:
            ways: dict[str, Any] = {}
            with pytest.raises(TypeError) as ways["with"], block:
                pass
            if not isinstance(block, (rpcnet.Node, rpcnet.Server)):
                with pytest.raises(TypeError) as ways["async for"]:
                    async for _ in block:
                        pass
                with pytest.raises(TypeError) as ways["anext"]:
                    await anext(block)
            assert not inspect.isawaitable(block)  # `rpcnet run` and others ask this
            for way, raised in ways.items():
                assert f"write `{usage}`" in str(raised.value), way
        with pytest.raises(
            AttributeError, match="'stub' is an attribute of what this block returns: write `async with"
        ):
            rpcnet.connect(node.address).stub(Feed)


async def test_a_forgotten_await_is_reported_with_the_name_of_the_method() -> None:
    async with rpcnet.Node("a", services=[Feed()], security=SECURITY, client_middleware=[proceed]) as node:
        for client in (rpcnet.ClusterClient(node), node):
            with warnings.catch_warnings(record=True) as caught:
                warnings.simplefilter("always")
                client.stub(Feed).latest()
                gc.collect()
            assert [str(warning.message) for warning in caught] == ["coroutine 'Feed.latest' was never awaited"]


async def test_the_methods_of_a_stub_have_names_for_decorators_and_logs() -> None:
    async with rpcnet.Node("a", services=[Feed()], security=SECURITY, client_middleware=[proceed]) as node:
        for stub in (rpcnet.ClusterClient(node).stub(Feed), node.stub(Feed)):
            assert (stub.latest.__name__, stub.latest.__qualname__) == ("latest", "Feed.latest")
            assert (stub.news.__name__, stub.news.__qualname__) == ("news", "Feed.news")


async def test_a_nursery_refuses_a_wrapper_that_it_would_skip_and_scatter_runs_it() -> None:
    async with rpcnet.Node("a", services=[Feed()], security=SECURITY) as node:
        wrapper = functools.wraps(node.stub(Feed).latest)(lambda item: trio.to_thread.run_sync(str, item))
        async with rpcnet.scatter(wrapper, [1]) as results, node.open_nursery() as nursery:
            assert await anext(results) == "1"
            with pytest.raises(rpcnet.ConfigError, match=r"a wrapper around Feed\.latest would not run"):
                nursery.start_soon(wrapper)
