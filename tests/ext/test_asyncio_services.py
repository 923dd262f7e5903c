"""Services with ``asyncio=True``: in asyncio's loop, in uvloop, in Trio programs and in the simulated cluster."""

from __future__ import annotations

import asyncio
import contextvars
import functools
import logging
import sys
from collections.abc import AsyncGenerator, AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any, Self

import aiosqlite
import pytest
import trio

import rpcnet
import rpcnet.ext.asyncio as aio
from _asyncio_loops import in_loops
from _stepping import run_program
from rpcnet.services import Kind, definition_of

pytestmark = pytest.mark.traced

SECURITY = rpcnet.Security.shared_secret(bytes(range(32)))
user = contextvars.ContextVar("user", default="nobody")


class Refused(rpcnet.ApplicationError):
    reason: str


def passing_on(function: Any) -> Any:
    @functools.wraps(function)
    def wrapper(*args: Any) -> Any:
        return function(*args)

    return wrapper


@rpcnet.service(asyncio=True)
class Shop:
    def __init__(self) -> None:
        self.log: list[str] = []
        self.lock = asyncio.Lock()
        self.waiting, self.ended = asyncio.Event(), asyncio.Event()
        self.other: Any = None

    async def __aenter__(self) -> Self:
        await asyncio.sleep(0.001)
        self.task = asyncio.current_task()
        self.log.append("entered")
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        await asyncio.sleep(0.001)
        assert asyncio.current_task() is self.task
        self.log.append("left" if kind is None else f"left after {kind.__name__}")

    @rpcnet.rpc
    async def double(self, number: int) -> int:
        async with self.lock:
            await asyncio.sleep(0)
            return 2 * number

    @rpcnet.rpc
    @passing_on
    async def wrapped(self) -> bool:
        return asyncio.current_task() is not None

    @rpcnet.rpc
    def in_thread(self) -> str:
        return user.get()

    @rpcnet.rpc
    def count_in_thread(self) -> Iterator[int]:
        yield 1

    @rpcnet.rpc
    async def count(self, until: int, size: int = 1) -> AsyncIterator[bytes]:
        try:
            async with asyncio.timeout(600):
                for _ in range(until):
                    yield bytes(size)
        finally:
            await asyncio.sleep(0)
            self.ended.set()

    @rpcnet.rpc
    async def table(self, rows: int) -> AsyncIterator[list[list[int]]]:
        yield [[number] for number in range(rows)]

    @rpcnet.rpc
    async def download(self, path: str) -> AsyncIterator[bytes]:
        return rpcnet.read_file(path)

    @rpcnet.rpc
    async def total(self, numbers: AsyncIterator[int]) -> int:
        return sum([await asyncio.sleep(0, number) async for number in numbers])

    @rpcnet.rpc(raises=[Refused])
    async def echo(self, words: AsyncIterator[str]) -> AsyncIterator[str]:
        async for word in words:
            if not word:
                raise Refused("empty")
            yield await asyncio.sleep(0, word.upper())

    @rpcnet.rpc
    async def hang(self) -> None:
        self.waiting.set()
        try:
            await asyncio.Event().wait()
        finally:
            self.ended.set()

    @rpcnet.rpc(raises=[Refused])
    async def fail(self, how: str, *, waits: bool) -> None:
        if waits:
            await asyncio.sleep(0)
        raise {"declared": Refused("no"), "exit": SystemExit(1), "cancelled": asyncio.CancelledError()}.get(
            how, KeyError(how)
        )

    @rpcnet.rpc
    async def deadline(self) -> float:
        return rpcnet.current_call().deadline

    @rpcnet.rpc
    async def relay(self) -> list[float]:
        return [rpcnet.current_call().deadline, *await asyncio.gather(self.other.deadline(), self.other.deadline())]

    @rpcnet.rpc
    async def relay_streams(self) -> list[int]:
        async def numbers() -> AsyncIterator[int]:
            yield await asyncio.sleep(0, 7)

        async with self.other.count(3) as values:
            return [len([value async for value in values]), await self.other.total(numbers())]

    @rpcnet.rpc
    async def ask_own_node(self) -> int:
        call = rpcnet.current_call()
        assert call.node == call.node
        assert len({call.node, call.node}) == 1
        return await call.node.stub(Shop).double(4)

    @rpcnet.rpc
    async def wait_for_drain(self) -> str:
        self.waiting.set()
        await rpcnet.current_call().draining.wait()
        return "draining"

    @rpcnet.rpc
    async def whoami(self) -> str:
        return user.get()


@asynccontextmanager
async def serving(service: Any, *, server: Any = (), client: Any = (), **options: Any) -> AsyncGenerator[Any]:
    async with (
        aio.Server([service], security=SECURITY, middleware=server, **options) as running,
        aio.connect(running.address, security=SECURITY, middleware=client) as connection,
    ):
        yield connection.stub(type(service))


@pytest.mark.medium
@in_loops()
async def test_all_four_shapes_run_between_entering_and_leaving_the_service() -> None:
    shop = Shop()
    async with serving(shop) as stub:
        assert shop.log == ["entered"]
        assert await asyncio.gather(*map(stub.double, range(50))) == list(range(0, 100, 2))
        async with stub.count(200) as values:
            assert len([value async for value in values]) == 200
        assert await stub.total(range(100)) == 4950
        async with stub.echo(["a", "b"]) as words:
            assert [word async for word in words] == ["A", "B"]
        assert await stub.wrapped()
        assert await stub.in_thread() == "nobody"
    assert shop.log == ["entered", "left"]


@pytest.mark.slow
@in_loops("asyncio")
async def test_a_stream_waits_for_credit_and_sends_bulky_values_and_files(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(b"x" * 300_000)
    async with serving(Shop()) as stub:
        async with stub.count(100, 100_000) as values:
            assert sum([len(value) async for value in values]) == 10_000_000
        async with stub.table(60_000) as tables:
            assert [len(table) async for table in tables] == [60_000]
        async with stub.download(str(tmp_path / "file")) as blocks:
            assert b"".join([block async for block in blocks]) == b"x" * 300_000


@pytest.mark.slow
@in_loops("asyncio", "simulation")
async def test_requests_from_a_generator_keep_their_order_and_wait_for_credit() -> None:
    async def words() -> AsyncIterator[str]:
        for number in range(300):
            taken.append(number)
            yield f"word {number}"

    taken: list[int] = []
    config = rpcnet.RpcConfig(stream_window_bytes=1024, window_growth_bytes=0)
    async with (
        aio.Server([Shop()], security=SECURITY, config=config) as server,
        aio.connect(server.address, security=SECURITY, config=config) as connection,
        connection.stub(Shop).echo(words()) as echoes,
    ):
        for number in range(300):
            assert await anext(echoes) == f"WORD {number}"
            assert len(taken) < number + 40  # two windows of 15 values


@in_loops("asyncio")
async def test_a_generator_of_requests_that_never_waits_needs_few_turns_and_lets_others_run() -> None:
    async def numbers() -> AsyncIterator[int]:
        for number in range(640):
            turns_seen.add(turns)
            yield number

    async def count_turns() -> None:
        nonlocal turns
        while True:
            turns += await asyncio.sleep(0, 1)

    turns, turns_seen = 0, set()
    async with serving(Shop()) as stub, asyncio.TaskGroup() as group:
        counter = group.create_task(count_turns())
        assert await stub.total(numbers()) == sum(range(640))
        counter.cancel()
    assert 10 <= len(turns_seen) <= 20


@pytest.mark.medium
@pytest.mark.parametrize("last", [KeyError("mine"), "not a number"])
@in_loops("asyncio")
async def test_requests_that_fail_after_some_values_do_not_look_complete(last: object) -> None:
    @rpcnet.service(asyncio=True)
    class Tally:
        @rpcnet.rpc
        async def count(self, numbers: AsyncIterator[int]) -> None:
            try:
                async for _ in numbers:
                    pass
            finally:
                ending.set_result(sys.exception())

    async def numbers() -> AsyncIterator[Any]:
        for number in range(100):
            yield number
        if isinstance(last, Exception):
            raise last
        yield last

    ending = asyncio.get_running_loop().create_future()
    async with serving(Tally()) as stub:
        with pytest.raises(KeyError if isinstance(last, Exception) else rpcnet.InvalidArgument):
            await stub.count(numbers())
        assert await ending is not None


@pytest.mark.medium
@pytest.mark.parametrize(
    ("request_", "error"),
    [(7, rpcnet.InvalidArgument), ("x" * 100_000, rpcnet.ResourceExhausted)],
    ids=["type", "size"],
)
@in_loops("asyncio")
async def test_a_request_that_cannot_be_sent_fails_its_call_whatever_the_cleanup_of_its_generator_does(
    request_: object, error: type[Exception], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def with_group() -> AsyncIterator[Any]:
        async with asyncio.TaskGroup():
            yield request_

    async def with_endless_cleanup() -> AsyncIterator[Any]:
        try:
            yield request_
        finally:
            await released.wait()

    monkeypatch.setattr("rpcnet._net.rpc.stream_values.CLOSE_TIMEOUT", 0.01)
    released = asyncio.Event()
    async with serving(Shop(), config=rpcnet.RpcConfig(max_message_bytes=1 << 16)) as stub:
        for words in (with_group, with_endless_cleanup):
            with pytest.raises(error):
                async with stub.echo(words()) as echoes:
                    await anext(echoes)
        released.set()


@pytest.mark.medium
@in_loops("asyncio")
async def test_a_task_that_fails_while_its_generator_is_suspended_is_raised_as_an_ordinary_group() -> None:
    async def fail() -> None:
        await is_suspended.wait()
        raise KeyError("mine")

    async def numbers() -> AsyncIterator[int]:
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(fail())
                is_suspended.set()
                yield 1
        finally:
            is_closed.set()

    is_suspended, is_closed = asyncio.Event(), asyncio.Event()
    async with serving(Shop()) as stub, aio.scatter(stub.double, numbers(), concurrency=1) as results:
        await is_closed.wait()
        assert await anext(results) == 2
        with pytest.RaisesGroup(KeyError):
            await anext(results)


@pytest.mark.medium
@in_loops("asyncio")
async def test_a_generator_of_requests_that_catches_its_cancellation_is_closed() -> None:
    async def numbers() -> AsyncIterator[int]:
        try:
            with suppress(asyncio.CancelledError):
                yield 1
                waiting.set()
                await asyncio.Event().wait()
            yield 2
            log.append("continued")
        finally:
            log.append("closed")

    waiting, log = asyncio.Event(), []
    async with serving(Shop()) as stub:
        call = asyncio.ensure_future(stub.total(numbers()))
        await waiting.wait()
        call.cancel()
        await asyncio.wait([call])
        assert (call.cancelled(), log) == (True, ["closed"])


@pytest.mark.medium
@in_loops()
async def test_leaving_a_stream_closes_its_generator() -> None:
    shop = Shop()
    async with serving(shop) as stub:
        async with stub.count(10**9, 1000) as values:
            await anext(values)
        await shop.ended.wait()


@pytest.mark.slow
@in_loops()
async def test_cancelling_the_caller_cancels_the_handler() -> None:
    shop = Shop()
    async with serving(shop) as stub:
        call = asyncio.create_task(stub.hang())
        await shop.waiting.wait()
        call.cancel()
        await shop.ended.wait()
        assert await asyncio.gather(call, return_exceptions=True)
        assert call.cancelled()
        assert await stub.double(1) == 2


@pytest.mark.slow
@in_loops()
async def test_errors_end_only_their_own_call(caplog: pytest.LogCaptureFixture) -> None:
    async with serving(Shop()) as stub:
        for waits in (False, True):
            for how, kind in [("declared", Refused), ("cancelled", rpcnet.CallCancelled)]:
                with pytest.raises(kind):
                    await stub.fail(how, waits=waits)
            for how in ("exit", "other"):
                with pytest.raises(rpcnet.Internal) as failed:
                    await stub.fail(how, waits=waits)
                assert failed.value.call_id in caplog.text
        with pytest.raises(Refused):
            async with stub.echo(["a", ""]) as words:
                assert not [word async for word in words]


@pytest.mark.slow
@in_loops()
async def test_calls_of_a_handler_inherit_its_deadline() -> None:
    shop = Shop()
    async with serving(Shop()) as shop.other, serving(shop) as stub:
        assert min(await stub.relay()) > trio.current_time() + 2000
        async with aio.timeout(1000):
            own, *inherited = await stub.relay()
        assert inherited == [pytest.approx(own, abs=60)] * 2
        assert await stub.relay_streams() == [3, 7]


@pytest.mark.slow
@in_loops("asyncio", "simulation")
async def test_the_node_and_the_drain_of_the_current_call_are_awaited_from_asyncio() -> None:
    shop = Shop()
    async with aio.Node("a", services=[shop], security=SECURITY) as node:
        assert await node.stub(Shop).ask_own_node() == 8
        call = asyncio.create_task(node.stub(Shop).wait_for_drain())
        await shop.waiting.wait()
        await node.drain()
        assert await call == "draining"


@pytest.mark.medium
def test_a_handler_awaits_the_stubs_of_a_trio_program() -> None:
    async def scenario(cluster: rpcnet.testing.SimulatedCluster) -> None:
        shop = Shop()
        async with (
            rpcnet.Server([Shop()], security=cluster.security) as far,
            rpcnet.connect(far.address, security=cluster.security) as to_far,
            rpcnet.Server([shop], security=cluster.security) as near,
            rpcnet.connect(near.address, security=cluster.security) as to_near,
        ):
            shop.other = to_far.stub(Shop)
            with trio.fail_after(10):
                own, *inherited = await to_near.stub(Shop).relay()
            assert inherited == [pytest.approx(own, abs=0.1)] * 2
            assert await to_near.stub(Shop).relay_streams() == [3, 7]

    rpcnet.testing.run(scenario)


@rpcnet.service(asyncio=True)
class Notes:
    def __init__(self, path: Path) -> None:
        self.path = path

    async def __aenter__(self) -> Self:
        self.database = await aiosqlite.connect(self.path)
        await self.database.execute("create table notes (text)")
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.database.close()

    @rpcnet.rpc
    async def add(self, texts: AsyncIterator[str]) -> None:
        async for text in texts:
            await self.database.execute("insert into notes values (?)", (text,))

    @rpcnet.rpc
    async def read(self) -> AsyncIterator[str]:
        async with self.database.execute("select text from notes order by text") as rows:
            async for (text,) in rows:
                yield text


@pytest.mark.medium
@in_loops("asyncio", "uvloop", "trio")
async def test_a_service_keeps_a_database_connection_open(tmp_path: Path) -> None:
    async with serving(Notes(tmp_path / "notes")) as stub:
        await asyncio.gather(stub.add(["b", "c"]), stub.add(["a"]))
        async with stub.read() as texts:
            assert [text async for text in texts] == ["a", "b", "c"]


@rpcnet.service(asyncio=True)
class Fragile:
    def __init__(self, *, starts: bool) -> None:
        self.starts, self.breaks = starts, asyncio.Event()

    async def __aenter__(self) -> None:
        if not self.starts:
            raise OSError("no database")
        self.group = await asyncio.TaskGroup().__aenter__()
        self.group.create_task(self.watch())

    async def __aexit__(self, *error: object) -> None:
        await self.group.__aexit__(*error)

    async def watch(self) -> None:
        await self.breaks.wait()
        raise OSError("lost the database")

    @rpcnet.rpc
    async def nothing(self) -> None: ...


@pytest.mark.medium
@in_loops("asyncio", "simulation")
async def test_an_error_at_the_start_is_raised_and_leaves_the_earlier_services() -> None:
    shop = Shop()
    with pytest.raises(OSError, match="no database"):
        async with aio.Server([shop, Fragile(starts=False)], security=SECURITY):
            pass
    assert shop.log == ["entered", "left after OSError"]


@in_loops("asyncio", "simulation")
async def test_an_error_in_a_task_group_of_a_service_ends_the_server() -> None:
    fragile = Fragile(starts=True)
    with pytest.raises(rpcnet.NodeCrashed) as crashed:  # noqa: PT012
        async with aio.Server([fragile], security=SECURITY):
            fragile.breaks.set()
            await asyncio.Event().wait()
    assert "lost the database" in repr(crashed.value.__cause__)


# --- middleware


@aio.middleware
async def sign(call: rpcnet.ClientCall, proceed: rpcnet.Proceed) -> Any:
    call.metadata["user"] = await asyncio.sleep(0.001, "ann")
    return await proceed()


@aio.middleware
async def authenticate(call: rpcnet.ServerCall, proceed: rpcnet.Proceed) -> Any:
    if "user" not in call.metadata:
        raise rpcnet.PermissionDenied("who?")
    user.set(await asyncio.sleep(0.001, call.metadata["user"]))
    return await proceed()


@pytest.mark.slow
@in_loops()
async def test_asyncio_middleware_runs_on_both_sides_of_every_kind_of_call() -> None:
    async with serving(Shop(), server=[authenticate], client=[sign]) as stub:
        assert [await stub.whoami(), await stub.in_thread()] == ["ann", "ann"]
        async with stub.echo(["a"]) as words:
            assert [word async for word in words] == ["A"]
        with pytest.raises(Refused):
            await stub.fail("declared", waits=False)
    async with serving(Shop(), server=[authenticate]) as stub:
        with pytest.raises(rpcnet.PermissionDenied):
            await stub.whoami()


@pytest.mark.medium
@pytest.mark.parametrize("side", ["client", "server"])
@in_loops("asyncio", "simulation")
async def test_cancellation_passes_through_asyncio_middleware_in_both_directions(side: str) -> None:
    shop, is_impatient = Shop(), False

    @aio.middleware
    async def watch(_: rpcnet.Call, proceed: rpcnet.Proceed) -> Any:
        rest = asyncio.create_task(proceed())
        if is_impatient:
            await shop.waiting.wait()
            rest.cancel()
            await asyncio.wait([rest])
            with pytest.raises(RuntimeError, match="once"):
                await proceed()
            raise rpcnet.ResourceExhausted("enough")
        return await rest

    async with serving(shop, **{side: [watch]}) as stub:
        call = asyncio.create_task(stub.hang())
        await shop.waiting.wait()
        call.cancel()
        await shop.ended.wait()
        await asyncio.wait([call])
        assert call.cancelled()
        is_impatient, shop.waiting, shop.ended = True, asyncio.Event(), asyncio.Event()
        with pytest.raises(rpcnet.ResourceExhausted, match="enough"):
            await stub.hang()
        await shop.ended.wait()


@rpcnet.service
class InTrio:
    @rpcnet.rpc
    async def whoami(self) -> str:
        await trio.lowlevel.checkpoint()
        return user.get()


def test_asyncio_middleware_gives_the_server_of_a_trio_program_a_loop() -> None:
    async def scenario(cluster: rpcnet.testing.SimulatedCluster) -> None:
        async with rpcnet.Node(services=[InTrio()], middleware=[authenticate], security=cluster.security) as node:
            assert await node.stub(InTrio, metadata={"user": "bob"}).whoami() == "bob"

    rpcnet.testing.run(scenario)


def test_only_functions_can_be_middleware() -> None:
    with pytest.raises(rpcnet.ConfigError, match="must be an async function"):
        aio.middleware([sign])


# --- declaring


def test_subclasses_inherit_the_flag_unless_they_set_it() -> None:
    class Override(Shop):
        async def in_thread(self) -> str: ...

        @rpcnet.rpc
        async def count(self, until: int, size: int = 1) -> AsyncIterator[bytes]:
            yield b""

    inheriting = rpcnet.service(type("Inheriting", (Shop,), {}))
    refusing = rpcnet.service(asyncio=False)(type("Refusing", (Shop,), {}))
    kinds = [
        [definition_of(cls).methods[name].kind for name in ("in_thread", "count")]
        for cls in (Override, inheriting, refusing)
    ]
    assert kinds == [[Kind.ASYNCIO] * 2, [Kind.THREAD, Kind.ASYNCIO], [Kind.THREAD, Kind.ASYNC]]
    with pytest.raises(rpcnet.ConfigError, match="asyncio = 1: must be True or False"):
        rpcnet.service(asyncio=1)(Override)


def test_methods_are_called_on_the_object_itself_in_plain_asyncio() -> None:
    async def main() -> None:
        shop = Shop()
        assert [await shop.double(2), await shop.in_thread()] == [4, "nobody"]
        async with shop.count(5) as values:
            assert await anext(values) == b"\0"
        assert shop.ended.is_set()
        with pytest.raises(RuntimeError, match="call it through a stub"):
            shop.count_in_thread()

    run_program(main())


# --- a forgotten flag

sleep = asyncio.sleep


async def hidden_sleep() -> None:
    await asyncio.sleep(0.01)


async def by_module(self: Any) -> None:
    await asyncio.sleep(1)


async def by_name(self: Any) -> None:
    await sleep(1)


async def by_lock(self: Any) -> None:
    async with self.lock:
        pass


async def by_queue(self: Any) -> None:
    await self.queue.get()


async def harmless(self: Any) -> None:
    self.queue.put_nowait(await trio.to_thread.run_sync(asyncio.run, hidden_sleep()))


@pytest.mark.parametrize(
    ("method", "used"),
    [(by_module, "sleep"), (by_name, "sleep"), (by_lock, "Lock"), (by_queue, "Queue"), (harmless, "")],
)
def test_a_visible_use_of_asyncio_is_logged_at_startup(
    method: Any, used: str, caplog: pytest.LogCaptureFixture
) -> None:
    service = rpcnet.service(type("Forgot", (), {"work": rpcnet.rpc(method)}))()
    service.lock, service.queue = asyncio.Lock(), asyncio.Queue()
    with caplog.at_level(logging.WARNING):
        rpcnet.Server([service], security=SECURITY)
    advice = "declare the service with @rpcnet.service(asyncio=True)"
    assert caplog.messages == ([f"Forgot.work uses asyncio.{used}, but runs in Trio: {advice}"] if used else [])


@rpcnet.service
class Forgetful:
    @rpcnet.rpc
    async def nap(self) -> None:
        await hidden_sleep()


class ForgetfulAtTheStart(Forgetful):
    async def __aenter__(self) -> None:
        await hidden_sleep()

    async def __aexit__(self, *_: object) -> None: ...


@pytest.mark.medium
@in_loops("asyncio", "trio")
async def test_the_first_failure_names_the_flag(caplog: pytest.LogCaptureFixture) -> None:
    async with serving(Forgetful()) as stub:
        with pytest.raises(rpcnet.Internal, match=r"service\(asyncio=True\)"):
            await stub.nap()
    assert "service(asyncio=True)" in caplog.text
    with pytest.raises((RuntimeError, TypeError), match=r"in __aenter__: .*service\(asyncio=True\)"):
        async with serving(ForgetfulAtTheStart()):
            pass


@pytest.mark.medium
def test_an_asyncio_program_does_not_need_trio_asyncio(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        async with serving(Shop()) as stub:
            assert await stub.double(1) == 2

    monkeypatch.setitem(sys.modules, "trio_asyncio", None)
    run_program(main())


@pytest.mark.medium
def test_a_failed_task_that_nobody_awaits_is_logged_and_the_node_of_a_trio_program_goes_on(caplog):
    async def send_receipt():
        raise ConnectionError

    @rpcnet.service(asyncio=True)
    class Orders:
        @rpcnet.rpc
        async def place(self) -> None:
            await asyncio.wait([asyncio.create_task(send_receipt())])

    async def main():
        async with rpcnet.Node(services=[Orders()], bind="127.0.0.1:0", security=SECURITY) as node:
            for _ in range(3):
                await node.stub(Orders).place()
            assert "Task exception was never retrieved" in caplog.text

    trio.run(main)
