"""A traceback is logged with the context variables that the handler had."""

import asyncio
import gc
import logging
import weakref
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar

import pytest

import rpcnet
import rpcnet.ext.asyncio
from _asyncio_loops import in_loops

request = ContextVar("request", default=None)


@contextmanager
def identified(call):
    token = request.set(call.metadata["id"])
    try:
        yield
    finally:
        request.reset(token)


@rpcnet.hook
def as_hook(call):
    with identified(call):
        yield


async def as_function(call, proceed):
    with identified(call):
        return await proceed()


class Failing:
    @rpcnet.rpc
    async def awaited(self, item: str) -> None:
        raise KeyError(item)

    @rpcnet.rpc
    def plain(self, item: str) -> None:
        raise KeyError(item)

    @rpcnet.rpc
    @rpcnet.batched(max_size=2, max_wait=60)
    async def batched(self, item: list[str]) -> list[int]:
        raise KeyError(item)

    @rpcnet.rpc
    async def awaited_stream(self, item: str) -> AsyncIterator[int]:
        yield {}[item]

    @rpcnet.rpc
    def plain_stream(self, item: str) -> Iterator[int]:
        yield {}[item]


@rpcnet.service
class InTrio(Failing):
    pass


@rpcnet.service(asyncio=True)
class InAsyncio(Failing):
    pass


@rpcnet.service
class InPlainBlock(Failing):
    @rpcnet.around_calls
    def identify(self):
        with identified(rpcnet.current_call()):
            yield

    @rpcnet.around_calls
    async def nothing_around_tasks(self):
        yield


@rpcnet.service(asyncio=True)
class InAsyncBlock(Failing):
    @rpcnet.around_calls
    def nothing_around_threads(self):
        yield

    @rpcnet.around_calls
    async def identify(self):
        with identified(rpcnet.current_call()):
            yield


@pytest.fixture
def logged():
    seen, logger = [], logging.getLogger("rpcnet.rpc")

    def note(record):
        if record.exc_info:
            seen.append((record.method, request.get()))

    logger.addFilter(note)
    yield seen
    logger.removeFilter(note)


async def fail_twice(service, methods, middleware):
    """Let two concurrent calls of each method fail, and return what the log must have."""

    async def call(method, name):
        made = getattr(node.stub(service, metadata={"id": name}), method)("tea")
        if not method.endswith("stream"):
            return await made
        async with made as values:
            return await anext(values)

    calls = [(method, name) for method in methods for name in "ab"]
    async with rpcnet.ext.asyncio.Node(bind="127.0.0.1:0", services=[service()], middleware=middleware) as node:
        errors = await asyncio.gather(*(call(*each) for each in calls), return_exceptions=True)
    assert {type(error) for error in errors} == {rpcnet.Internal}
    return sorted((f"{service.__name__}.{method}", name) for method, name in calls)


@pytest.mark.medium
@pytest.mark.parametrize("service", [InTrio, InAsyncio])
@pytest.mark.parametrize(
    "layer", [as_hook, as_function, rpcnet.ext.asyncio.middleware(as_function)], ids=["hook", "trio", "asyncio"]
)
@in_loops("asyncio")
async def test_a_traceback_has_the_variables_of_middleware(logged, service, layer):
    methods = ["awaited", "plain", "batched", "awaited_stream", "plain_stream"]
    assert await fail_twice(service, methods, [layer]) == sorted(logged)


@pytest.mark.parametrize(("service", "method"), [(InPlainBlock, "plain"), (InAsyncBlock, "awaited")])
@in_loops("asyncio")
async def test_a_traceback_has_the_variables_of_around_calls(logged, service, method):
    assert await fail_twice(service, [method, f"{method}_stream"], []) == sorted(logged)


@pytest.mark.medium
async def test_the_context_is_freed_if_middleware_handles_the_error():
    values = weakref.WeakSet()

    async def forgive(call, proceed):
        request.set(Failing())
        values.add(request.get())
        with suppress(KeyError):
            await proceed()

    async with rpcnet.Node(bind="127.0.0.1:0", services=[InTrio()], middleware=[forgive]) as node:
        gc.disable()
        try:
            await node.stub(InTrio).awaited("tea")
            assert not values
        finally:
            gc.enable()
