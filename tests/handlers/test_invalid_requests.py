"""Whatever a request causes ends only its own call."""

from __future__ import annotations

from decimal import Decimal

import pytest
import trio

import rpcnet
import rpcnet.ext.asyncio
from _asyncio_loops import run_in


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


class Exit:
    """Ends the program where it is told to, as a careless library might."""

    def __init__(self, where):
        self.where = where


def exit_at(step, where):
    if step == where:
        raise SystemExit(1)
    return where


rpcnet.register_type(
    Exit,
    sent_as=str,
    encode=lambda value: exit_at("encode", value.where),
    decode=lambda where: Exit(exit_at("decode", where)),
)


class StuckError(rpcnet.ApplicationError):
    at: Exit


def outcome(value):
    if value.where == "error":
        raise StuckError(Exit("encode"))
    return Exit(exit_at("handler", value.where))


@rpcnet.service
class Exits:
    @rpcnet.rpc(raises=[StuckError])
    def plain(self, value: Exit) -> Exit:
        return outcome(value)

    @rpcnet.rpc(raises=[StuckError])
    async def at_once(self, value: Exit) -> Exit:
        return outcome(value)

    @rpcnet.rpc(raises=[StuckError])
    async def later(self, value: Exit) -> Exit:
        await trio.lowlevel.checkpoint()
        return outcome(value)

    @rpcnet.rpc(raises=[StuckError], asyncio=True)
    async def in_asyncio(self, value: Exit) -> Exit:
        return outcome(value)

    @rpcnet.rpc(raises=[StuckError])
    @rpcnet.batched()
    def batched(self, value: list[Exit]) -> list[Exit]:
        return list(map(outcome, value))


async def passing_on(_call, proceed):
    return await proceed()


@pytest.mark.medium
@pytest.mark.parametrize("middleware", [[], [passing_on]], ids=["bare", "middleware"])
def test_code_of_a_class_that_exits_ends_only_its_call(middleware, caplog):
    async def main():
        async with (
            rpcnet.ext.asyncio.Server([Exits()], middleware=middleware) as server,
            rpcnet.ext.asyncio.connect(server.address) as connection,
        ):
            for method in ("plain", "at_once", "later", "in_asyncio", "batched"):
                for where in ("decode", "handler", "encode", "error"):
                    with pytest.raises(rpcnet.Internal, match="failed with SystemExit"):
                        await connection.call(f"Exits.{method}", where)
                assert await connection.call(f"Exits.{method}", "nowhere") == "nowhere"
            assert server.statistics().active_calls == 0

    run_in("asyncio", main)
    assert {record.name for record in caplog.records} == {"rpcnet.rpc"}
