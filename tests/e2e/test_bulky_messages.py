"""Bulky messages are converted in threads, on both sides and for every shape of call, while the event loop runs."""

from __future__ import annotations

import asyncio
import gc
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from operator import methodcaller
from typing import Any

import pytest
import trio

import rpcnet
from rpcnet._core.codec.bulky import BULKY_ELEMENTS
from rpcnet._net.rpc.codec_threads import decode_in_thread
from rpcnet.ext import asyncio as aio

pytestmark = pytest.mark.medium

PATIENCE = 60
NUMBERS = [1000] * (BULKY_ELEMENTS + 1)


class Watch:
    """Sees in which threads the field after the numbers is read and written, and can stop them there."""

    def __init__(self) -> None:
        self.threads: list[int] = []
        self.may_decode = threading.Event()
        self.may_decode.set()
        self.is_decoding = threading.Event()


WATCH = Watch()


class Marks(list[int]):
    """A list that is read when it is encoded."""

    __slots__ = ()

    def __iter__(self) -> Iterator[int]:
        WATCH.threads.append(threading.get_ident())
        return super().__iter__()


@dataclass
class Stamp:
    number: int

    def __post_init__(self) -> None:
        if threading.current_thread() is not threading.main_thread():
            WATCH.is_decoding.set()
            assert WATCH.may_decode.wait(PATIENCE)
        WATCH.threads.append(threading.get_ident())


@dataclass
class Table:
    numbers: list[int]
    stamp: Stamp
    marks: list[int] = field(default_factory=Marks)


TABLE = Table(NUMBERS, Stamp(1))


class Full(rpcnet.ApplicationError):
    table: Table


@rpcnet.service
class Failing:
    @rpcnet.rpc(raises=[Full])
    async def at_once(self) -> int:
        raise Full(TABLE)

    @rpcnet.rpc(raises=[Full])
    async def in_a_nursery(self) -> int:
        async with trio.open_nursery():
            await trio.lowlevel.checkpoint()
            raise Full(TABLE)

    @rpcnet.rpc(raises=[Full])
    def in_a_thread(self) -> int:
        raise Full(TABLE)

    @rpcnet.rpc(raises=[Full])
    async def after_requests(self, numbers: AsyncIterator[int]) -> int:
        raise Full(TABLE)

    @rpcnet.rpc(raises=[Full])
    async def after_a_value(self) -> AsyncIterator[int]:
        yield 1
        raise Full(TABLE)

    @rpcnet.rpc(raises=[Full])
    async def and_change(self) -> int:
        table = Table(NUMBERS.copy(), TABLE.stamp, [1])
        trio.lowlevel.spawn_system_task(empty, table)
        raise Full(table)

    @rpcnet.rpc(raises=[Full])
    async def wrongly(self) -> int:
        raise Full(Table(NUMBERS, TABLE.stamp, ["text"]))  # type: ignore[list-item]


@rpcnet.service(asyncio=True)
class FailingInAsyncio:
    @rpcnet.rpc(raises=[Full])
    async def fail(self, waits: bool) -> int:
        if waits:
            await asyncio.sleep(0)
        raise Full(TABLE)


async def empty(table: Table) -> None:
    table.numbers.clear()
    table.marks = []


@rpcnet.service
class Tables:
    def __init__(self) -> None:
        self.calls = 0

    @rpcnet.rpc(idempotent=True)
    async def swap(self, table: Table) -> Table:
        self.calls += 1
        assert table == TABLE
        return TABLE

    @rpcnet.rpc
    async def swap_all(self, first: Table, tables: AsyncIterator[Table]) -> AsyncIterator[Table]:
        assert [first, *[table async for table in tables]] == [TABLE] * 2
        yield TABLE

    @rpcnet.rpc
    def last(self, tables: Iterator[Table]) -> Table:
        assert list(tables) == [TABLE] * 2
        return TABLE

    @rpcnet.rpc
    async def mixed(self) -> AsyncIterator[Table]:
        yield TABLE
        yield Table([], TABLE.stamp)

    @rpcnet.rpc
    async def serve(self, table: Table) -> AsyncIterator[int]:
        yield len(table.numbers)

    @rpcnet.rpc
    async def anything(self, value: Any) -> Any:
        return value

    @rpcnet.rpc
    async def drain(self) -> Table:
        table = Table(NUMBERS.copy(), TABLE.stamp, [1])
        trio.lowlevel.spawn_system_task(empty, table)
        return table

    @rpcnet.rpc
    async def small(self, number: int) -> Table:
        return Table([number], TABLE.stamp, [])


@pytest.fixture(autouse=True)
def watch(monkeypatch: pytest.MonkeyPatch) -> Iterator[Watch]:
    watch = Watch()
    monkeypatch.setitem(globals(), "WATCH", watch)
    yield watch
    watch.may_decode.set()


@asynccontextmanager
async def connected(service: object, **settings: Any) -> AsyncIterator[Any]:
    with trio.fail_after(PATIENCE):
        async with (
            rpcnet.Server([service], bind="127.0.0.1:0", config=rpcnet.RpcConfig(**settings)) as server,
            rpcnet.connect(server.address) as connection,
        ):
            yield connection


async def read_stream(stub: Tables) -> Table:
    async with stub.swap_all(TABLE, [TABLE]) as tables:
        [table] = [table async for table in tables]
    return table


async def scatter(stub: Tables) -> Table:
    async with rpcnet.scatter(stub.swap, [TABLE]) as tables:
        [table] = [table async for table in tables]
    return table


@pytest.mark.slow
@pytest.mark.parametrize(
    "call",
    [lambda stub: stub.swap(TABLE), read_stream, lambda stub: stub.last([TABLE, TABLE]), scatter],
    ids=["unary", "streams", "plain handler", "scatter"],
)
async def test_the_event_loop_converts_no_bulky_value(call: Any, watch: Watch) -> None:
    async with connected(Tables()) as connection:
        assert await call(connection.stub(Tables)) == TABLE
    assert len(watch.threads) >= 4
    assert threading.get_ident() not in watch.threads


async def read_values(stub: Failing) -> None:
    async with stub.after_a_value() as values:
        assert await anext(values) == 1
        await anext(values)


@pytest.mark.slow
@pytest.mark.parametrize(
    "call",
    [*map(methodcaller, ["at_once", "in_a_nursery", "in_a_thread"]), methodcaller("after_requests", [1]), read_values],
    ids=["at once", "nursery", "plain handler", "requests", "results"],
)
async def test_the_event_loop_converts_no_bulky_error(call: Any, watch: Watch) -> None:
    async with connected(Failing()) as connection:
        with pytest.raises(Full) as caught:
            await call(connection.stub(Failing))
    assert watch.threads
    assert threading.get_ident() not in watch.threads
    assert caught.value.table == TABLE
    assert caught.value.message == "Full(table=<large Table>)"


@pytest.mark.parametrize("waits", [False, True])
def test_asyncio_converts_no_bulky_error(waits: bool, watch: Watch) -> None:
    async def main() -> None:
        async with aio.Server([FailingInAsyncio()]) as server, aio.connect(server.address) as client:
            await asyncio.wait_for(client.stub(FailingInAsyncio).fail(waits), PATIENCE)

    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner, pytest.raises(Full) as caught:
        runner.run(main())
    assert watch.threads
    assert threading.get_ident() not in watch.threads
    assert caught.value.table == TABLE


async def test_a_bulky_error_is_sent_as_it_was_raised_or_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    async with connected(Failing()) as connection:
        with pytest.raises(Full) as caught:
            await connection.stub(Failing).and_change()
        assert caught.value.table == Table(NUMBERS, TABLE.stamp, [1])
        with pytest.raises(rpcnet.Internal):
            await connection.stub(Failing).wrongly()
    assert "Full.table.marks[0]" in caplog.text


@pytest.mark.slow
async def test_a_bulky_error_counts_as_a_running_handler() -> None:
    @rpcnet.service
    class Counting:
        @rpcnet.rpc(raises=[Full])
        async def fail(self) -> None:
            answered.append(sum(sum(calls.statuses.values()) for calls in server.statistics().served.values()))
            raise Full(TABLE)

    async def call() -> None:
        with pytest.raises(Full):
            await client.stub(Counting).fail()

    answered: list[int] = []
    config = rpcnet.RpcConfig(max_running_handlers=1, queue_timeout=PATIENCE)
    with trio.fail_after(PATIENCE):
        async with rpcnet.Server([Counting()], config=config) as server, rpcnet.connect(server.address) as client:
            server.measure_calls()
            async with trio.open_nursery() as nursery:
                for _ in range(3):
                    nursery.start_soon(call)
    assert answered == [0, 1, 2]


def emptied_soon() -> list[int]:
    numbers = NUMBERS.copy()
    asyncio.get_running_loop().call_soon(numbers.clear)
    return numbers


@rpcnet.service(asyncio=True)
class Changing:
    @rpcnet.rpc
    async def count(self, numbers: list[int]) -> int:
        return len(numbers)

    @rpcnet.rpc
    async def result(self) -> list[int]:
        return emptied_soon()

    @rpcnet.rpc
    async def values(self) -> AsyncIterator[list[int]]:
        yield emptied_soon()


@pytest.mark.slow
def test_asyncio_sends_a_bulky_value_as_it_was_before_other_tasks_ran() -> None:
    async def main() -> list[int]:
        async with asyncio.timeout(PATIENCE), aio.Server([Changing()]) as server, aio.connect(server.address) as client:
            stub = client.stub(Changing)
            sizes = [await stub.count(emptied_soon()), len(await stub.result())]
            async with stub.values() as values:
                return sizes + [len(value) async for value in values]

    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        assert runner.run(main()) == [len(NUMBERS)] * 3


async def reading(call: rpcnet.ServerCall, proceed: Any) -> object:
    """Middleware that changes its copy of the arguments."""
    arguments = await call.read_arguments()
    assert arguments in ({"table": TABLE}, {"number": 3})
    if "table" in arguments:
        arguments["table"].numbers.clear()
    return await proceed()


@pytest.mark.slow
async def test_middleware_reads_a_copy_of_bulky_arguments_in_a_thread(watch: Watch) -> None:
    with trio.fail_after(PATIENCE):
        async with rpcnet.Server([Tables()], middleware=[reading]) as server, rpcnet.connect(server.address) as client:
            assert await client.stub(Tables).swap(TABLE) == TABLE
            assert threading.get_ident() not in watch.threads
            assert (await client.stub(Tables).small(3)).numbers == [3]


@pytest.mark.slow
def test_middleware_in_asyncio_reads_bulky_arguments_in_a_thread(watch: Watch) -> None:
    async def main() -> Table:
        async with (
            aio.Server([Tables()], middleware=[aio.middleware(reading)]) as server,
            aio.connect(server.address) as client,
        ):
            return await asyncio.wait_for(client.stub(Tables).swap(TABLE), PATIENCE)

    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        assert runner.run(main()) == TABLE
    assert threading.get_ident() not in watch.threads


@pytest.mark.slow
async def test_scatter_copies_a_bulky_item_for_middleware_in_a_thread(watch: Watch) -> None:
    async def after_the_change(_: rpcnet.ClientCall, proceed: Any) -> object:
        await changed.wait()
        return await proceed()

    async def items() -> AsyncIterator[Table]:
        table = Table(NUMBERS.copy(), TABLE.stamp)
        yield table
        await empty(table)
        changed.set()

    changed = trio.Event()
    with trio.fail_after(PATIENCE):
        async with (
            rpcnet.Server([Tables()], bind="127.0.0.1:0") as server,
            rpcnet.connect(server.address, middleware=[after_the_change]) as connection,
            rpcnet.scatter(connection.stub(Tables).swap, items()) as tables,
        ):
            assert [table async for table in tables] == [TABLE]
    assert threading.get_ident() not in watch.threads


async def test_start_converts_bulky_arguments_in_a_thread_and_sends_them_as_they_were(watch: Watch) -> None:
    table = Table(NUMBERS.copy(), TABLE.stamp)
    with trio.fail_after(PATIENCE):
        async with (
            rpcnet.Node("only", bind="127.0.0.1:0", services=[Tables()]) as node,
            node.open_nursery() as nursery,
            trio.open_nursery() as others,
        ):
            others.start_soon(empty, table)
            assert await nursery.start(Tables.serve, table) == len(NUMBERS)
            with pytest.raises(rpcnet.InvalidArgument, match=r"table\.marks"):
                await nursery.start(Tables.serve, Table(NUMBERS, TABLE.stamp, ["text"]))  # type: ignore[list-item]
    assert watch.threads
    assert threading.get_ident() not in watch.threads


async def test_plain_data_arrives_intact() -> None:
    async with connected(Tables()) as connection:
        assert await connection.stub(Tables).anything({"numbers": NUMBERS}) == {"numbers": NUMBERS}


@pytest.mark.slow
async def test_a_call_that_is_being_decoded_delays_no_other_and_can_be_cancelled(watch: Watch) -> None:
    service = Tables()
    async with connected(service, method_limits={"Tables.swap": 1}) as connection:
        stub = connection.stub(Tables)
        watch.may_decode.clear()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(stub.swap, TABLE)
            await trio.to_thread.run_sync(watch.is_decoding.wait, PATIENCE)
            assert (await stub.small(7)).numbers == [7]
            with pytest.raises(rpcnet.ResourceExhausted, match="method_limits"):
                await stub.swap(Table([], TABLE.stamp))
            nursery.cancel_scope.cancel()
        await stub.small(0)  # after the cancellation
        watch.may_decode.set()
        assert await stub.swap(TABLE) == TABLE
    assert service.calls == 1


async def test_cancelling_a_read_loses_no_bulky_value(watch: Watch) -> None:
    async with connected(Tables()) as connection, connection.stub(Tables).mixed() as tables:
        watch.may_decode.clear()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(anext, tables)
            await trio.to_thread.run_sync(watch.is_decoding.wait, PATIENCE)
            nursery.cancel_scope.cancel()
        watch.may_decode.set()
        assert [len(table.numbers) async for table in tables] == [len(NUMBERS), 0]


async def test_invalid_bulky_arguments_are_refused_as_a_call_that_never_ran() -> None:
    async with connected(Tables()) as connection:
        with pytest.raises(rpcnet.InvalidArgument, match=r"table\.stamp: missing") as caught:
            await connection.call("Tables.swap", {"numbers": NUMBERS})
    assert caught.value.never_ran


async def test_a_bulky_value_is_sent_as_it_was_before_another_task_changed_it() -> None:
    async with connected(Tables()) as connection, trio.open_nursery() as nursery:
        stub, table = connection.stub(Tables), Table(NUMBERS.copy(), TABLE.stamp)
        nursery.start_soon(empty, table)
        assert await stub.anything({"numbers": table.numbers}) == {"numbers": NUMBERS}
        assert await stub.drain() == Table(NUMBERS, TABLE.stamp, [1])


@pytest.mark.skipif(not gc.get_threshold()[2], reason="this Python collects garbage incrementally")
async def test_full_collections_wait_while_a_long_message_is_decoded() -> None:
    def decode(_: bytes) -> None:
        during.append(gc.get_threshold())
        raise rpcnet.InvalidArgument("invalid")

    before, during = gc.get_threshold(), []
    with pytest.raises(rpcnet.InvalidArgument):
        await decode_in_thread(decode, bytes(9 << 20))
    assert during == [(*before[:2], 1 << 30)]
    assert gc.get_threshold() == before


@dataclass
class Account:
    cents: int


@dataclass
class Ledger:
    numbers: list[int]
    accounts: list[Account]


@rpcnet.service
class Bank:
    """Changes an account immediately after it has handed over its ledger."""

    def ledger(self) -> Ledger:
        accounts = [Account(100) for _ in range(2000)]

        async def withdraw() -> None:
            accounts[-1].cents = 0

        trio.lowlevel.spawn_system_task(withdraw)
        return Ledger(Marks(NUMBERS), accounts)  # The native codec declines a subclass, so a thread encodes it.

    @rpcnet.rpc
    async def export(self) -> Ledger:
        return self.ledger()

    @rpcnet.rpc
    async def watch(self) -> AsyncIterator[Ledger]:
        yield self.ledger()


async def test_a_bulky_result_is_sent_as_it_was_when_the_handler_returned_it() -> None:
    async with rpcnet.Server([Bank()]) as server, rpcnet.connect(server.address) as connection:
        bank = connection.stub(Bank)
        assert (await bank.export()).accounts[-1] == Account(100)
        async with bank.watch() as ledgers:
            assert [ledger.accounts[-1] async for ledger in ledgers] == [Account(100)]
