"""A stream that a timeout has cut never looks complete, even if its handler catches the cancellation and returns."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator

import pytest
import trio

import rpcnet
import rpcnet.ext.asyncio
from rpcnet.testing import run

pytestmark = pytest.mark.medium


async def trio_timeout(_call, proceed):
    with trio.move_on_after(1):
        return await proceed()
    raise rpcnet.DeadlineExceeded("the middleware has lost its patience")


@rpcnet.ext.asyncio.middleware
async def asyncio_timeout(_call, proceed):
    async with asyncio.timeout(1):
        return await proceed()


@rpcnet.ext.asyncio.middleware
async def asyncio_wait_for(_call, proceed):
    return await asyncio.wait_for(proceed(), 1)


def export(*, is_asyncio, timeout):
    """Return a service whose streams end quietly when they are cancelled."""

    async def rows():
        with contextlib.suppress(asyncio.CancelledError, trio.Cancelled):
            yield 1
            await (asyncio.sleep if is_asyncio else trio.sleep)(60)
            yield 2

    @rpcnet.service(asyncio=is_asyncio)
    class Export:
        @rpcnet.rpc(timeout=timeout)
        async def rows(self) -> AsyncIterator[int]:
            return rows()

        @rpcnet.rpc(timeout=timeout)
        async def matches(self, keys: AsyncIterator[int]) -> AsyncIterator[int]:
            return rows()

    return Export()


@pytest.mark.parametrize(
    ("is_asyncio", "limit"),
    [
        *[(is_asyncio, limit) for is_asyncio in (False, True) for limit in ("method", "caller", trio_timeout)],
        (True, asyncio_timeout),
        (True, asyncio_wait_for),
    ],
)
def test_a_stream_whose_handler_catches_a_timeout_ends_with_an_error(is_asyncio, limit):
    service = export(is_asyncio=is_asyncio, timeout=1 if limit == "method" else None)
    middleware = [limit] if callable(limit) else []

    async def read(call):
        async with call as rows:
            return [row async for row in rows]

    async def scenario(cluster):
        async with (
            rpcnet.Server([service], middleware=middleware, security=cluster.security) as server,
            rpcnet.connect(server.address, security=cluster.security) as connection,
        ):
            stub = connection.stub(type(service), timeout=1 if limit == "caller" else None)
            for call in (stub.rows(), stub.matches([1])):
                with pytest.raises(rpcnet.DeadlineExceeded):
                    await read(call)

    run(scenario)


def test_a_handler_that_has_recovered_from_a_failed_task_group_completes_its_stream():
    async def fail():
        raise KeyError

    @rpcnet.service(asyncio=True)
    class Export:
        @rpcnet.rpc
        async def rows(self) -> AsyncIterator[int]:
            with contextlib.suppress(ExceptionGroup):  # Before Python 3.13, the task then counts as being cancelled.
                async with asyncio.TaskGroup() as tasks:
                    tasks.create_task(fail())
            yield 1

    async def scenario(cluster):
        for middleware in ([], [asyncio_timeout], [trio_timeout]):
            async with (
                rpcnet.Server([Export()], middleware=middleware, security=cluster.security) as server,
                rpcnet.connect(server.address, security=cluster.security) as connection,
                connection.stub(Export).rows() as rows,
            ):
                assert [row async for row in rows] == [1]

    run(scenario)
