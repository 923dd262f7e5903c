"""Whatever a request causes ends only its own call."""

from __future__ import annotations

from decimal import Decimal

import pytest
import trio

import rpcnet


@rpcnet.service
class Book:
    def __init__(self):
        self.has_begun, self.may_end = trio.Event(), trio.Event()

    @rpcnet.rpc
    async def depth(self, levels: dict[Decimal, int]) -> int:
        return len(levels)

    @rpcnet.rpc
    async def pay(self) -> str:
        self.has_begun.set()
        await self.may_end.wait()
        return "paid"


async def test_requests_that_cannot_be_decoded_leave_other_calls_and_the_node_running():
    book, paid = Book(), []
    async with rpcnet.Server([book]) as server, rpcnet.connect(server.address) as connection:

        async def pay():
            paid.append(await connection.stub(Book).pay())

        async with trio.open_nursery() as nursery:
            nursery.start_soon(pay)
            await book.has_begun.wait()
            for _ in range(5):
                with trio.fail_after(60), pytest.raises(rpcnet.InvalidArgument, match="levels"):
                    await connection.call("Book.depth", {"sNaN": 1})
            book.may_end.set()
        assert (paid, server.statistics().active_calls) == (["paid"], 0)
