"""A call that is refused for an iterator does not harm others on its connection."""

import csv
import secrets
from collections.abc import AsyncIterator

import pydantic
import pytest
import trio
from _peer import PATIENCE, config

import rpcnet
from rpcnet.errors import InvalidArgument

pytestmark = pytest.mark.medium


class Table(pydantic.BaseModel):
    ordinary: list[list[str]] = []
    delegated: list[list[complex]] = []


@rpcnet.service
class Gate:
    def __init__(self) -> None:
        self.opened = trio.Event()
        self.arrived = trio.Semaphore(0)

    @rpcnet.rpc
    async def echo(self, table: Table) -> Table:
        self.arrived.release()
        await self.opened.wait()
        return table

    @rpcnet.rpc
    async def numbers(self) -> AsyncIterator[int]:
        for number in range(4):
            yield number
            await self.opened.wait()


async def test_calls_and_a_stream_in_flight_outlive_a_refused_call() -> None:
    gate, security = Gate(), rpcnet.Security.shared_secret(secrets.token_urlsafe(32))
    with trio.fail_after(PATIENCE):
        async with (
            rpcnet.Node("callee", services=[gate], security=security, config=config()) as callee,
            rpcnet.Node("caller", seeds=[callee.address], security=security, config=config()) as caller,
        ):
            await caller.registry.wait_for(2)
            stub = caller.stub(Gate, node="callee")

            async def call(number: int) -> None:
                table = Table(delegated=[[number * 1j]])
                assert await stub.echo(table) == table

            async with trio.open_nursery() as nursery, stub.numbers() as stream:
                assert await anext(stream) == 0
                for number in range(3):
                    nursery.start_soon(call, number)
                    await gate.arrived.acquire()
                for name in Table.model_fields:
                    rows = csv.reader("123")
                    with pytest.raises(InvalidArgument, match=name):
                        await stub.echo(Table().model_copy(update={name: rows}))
                    assert next(rows) == ["1"]
                gate.opened.set()
                assert [number async for number in stream] == [1, 2, 3]
            assert gate.arrived.value == 0  # no call was repeated, and no refused one was sent
            await call(3)
