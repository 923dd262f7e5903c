"""An async ``@rpcnet.around_calls`` surrounds async handlers of every shape, in their tasks."""

import asyncio
import contextlib
import contextvars
from collections.abc import AsyncIterator

import pytest
import trio

import rpcnet
import rpcnet.ext.asyncio
from tests.handlers.test_around_calls import call, passes


class Base:
    def __init__(self, library):
        self.events, self.tasks, self.buffer, self.trouble = [], set(), [], ""
        self.library, self.closed = library, library.Event()

    def note(self, event):
        self.events.append(event)
        self.tasks.add((trio.lowlevel if self.library is trio else asyncio).current_task())

    @rpcnet.around_calls
    async def outer(self):
        self.note("open")
        try:
            yield
        except BaseException as error:
            self.note("rollback")
            if self.trouble == "translate":
                raise rpcnet.NotFound("translated") from error
            raise
        else:
            self.note("commit")
            await self.library.sleep(0)
            if self.trouble == "commit":
                raise rpcnet.Aborted("no commit")
        finally:
            self.buffer.clear()
            self.closed.set()

    @rpcnet.around_calls
    @contextlib.asynccontextmanager
    async def inner(self):
        self.note("inner")
        if self.trouble == "begin":
            raise KeyError
        with contextlib.suppress(*[KeyError] * (self.trouble == "suppress")):
            yield

    def work(self, number):
        self.note("work")
        if number < 0:
            raise KeyError(number)
        self.buffer.append(number or None)  # for 0, the result cannot be sent
        return self.buffer


class Shop(Base):
    @rpcnet.rpc
    async def unary(self, number: int) -> list[int]:
        return self.work(number)

    @rpcnet.rpc
    async def upload(self, numbers: AsyncIterator[int]) -> list[int]:
        return self.work(*[number async for number in numbers])

    @rpcnet.rpc
    async def download(self, number: int) -> AsyncIterator[list[int]]:
        yield self.work(number)

    @rpcnet.rpc
    async def chat(self, numbers: AsyncIterator[int]) -> AsyncIterator[list[int]]:
        async for number in numbers:
            yield self.work(number)

    @rpcnet.rpc
    @rpcnet.batched(max_size=1)
    async def batched(self, number: list[int]) -> list[list[int]]:
        return [self.work(*number)]

    @rpcnet.rpc
    async def endless(self) -> AsyncIterator[bytes]:
        while True:
            yield bytes(50_000)

    @rpcnet.rpc
    def in_thread(self) -> None: ...

    @rpcnet.around_calls
    def nothing_around_threads(self):
        yield


def run(library, cls, scenario, middleware=()):
    """Serve a class in a program of Trio or asyncio, and pass its object and its stub to a function."""
    api = rpcnet if library is trio else rpcnet.ext.asyncio
    cls = rpcnet.service(asyncio=library is asyncio)(type(cls.__name__, (cls,), {}))

    async def main():
        service = cls(library)
        async with api.Server([service], middleware=middleware) as server, api.connect(server.address) as connection:
            await scenario(service, connection.stub(cls))

    if library is trio:
        trio.run(main)
    else:
        with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
            runner.run(main())


in_both = pytest.mark.parametrize("library", [trio, asyncio])


@pytest.mark.medium
@in_both
@pytest.mark.parametrize("middleware", [[], [passes]], ids=["direct", "middleware"])
def test_it_surrounds_each_shape_and_sees_its_errors(library, middleware):
    async def scenario(shop, stub):
        for shape in ("unary", "upload", "download", "chat", "batched"):
            for shop.trouble, number, error, events in [
                ("", 7, None, ["work", "commit"]),
                ("commit", 7, rpcnet.Aborted, ["work", "commit"]),
                ("translate", -1, rpcnet.NotFound, ["work", "rollback"]),
                ("", 0, rpcnet.Internal, ["work", "rollback"]),
                ("suppress", -1, rpcnet.Internal, ["work", "rollback"]),
                ("begin", 7, rpcnet.Internal, ["rollback"]),
            ]:
                shop.events, shop.tasks = [], set()
                with pytest.raises(error) if error else contextlib.nullcontext():
                    assert await call(stub, shape, number) == [7]
                assert (shop.events, len(shop.tasks)) == (["open", "inner", *events], 1), shape

    run(library, Shop, scenario, middleware)


@in_both
def test_it_rolls_back_a_stream_that_its_caller_has_left_and_leaves_plain_methods_alone(library):
    async def scenario(shop, stub):
        await stub.in_thread()
        async with stub.endless() as values:
            await anext(values)
        await shop.closed.wait()
        assert shop.events == ["open", "inner", "rollback"]

    run(library, Shop, scenario)


@pytest.mark.medium
@in_both
def test_it_surrounds_a_periodic_run(library):
    class Tidying(Base):
        @rpcnet.periodic(every=0.05)
        async def tidy(self):
            self.note("tidy")

    async def scenario(service, _):
        await service.closed.wait()
        assert service.events[:4] == ["open", "inner", "tidy", "commit"]

    run(library, Tidying, scenario)


@pytest.mark.medium
def test_a_block_that_cancels_its_handler_fails_only_that_call():
    class Impatient(Shop):
        @rpcnet.around_calls
        async def limit(self):
            with trio.move_on_after(0):
                yield

        @rpcnet.rpc
        async def hang(self) -> None:
            await trio.sleep_forever()

    async def scenario(shop, stub):
        with pytest.raises(rpcnet.CallCancelled, match="has cancelled the handler"):
            await stub.hang()
        assert shop.events[-1] == "rollback"
        assert await stub.unary(1) == [1]

    run(trio, Impatient, scenario)


def test_it_is_rejected_in_a_service_without_async_methods():
    @rpcnet.service
    class OnlyPlain(Base):
        @rpcnet.rpc
        def count(self) -> None: ...

    with pytest.raises(rpcnet.ConfigError, match="write outer as a plain def"):
        rpcnet.Server([OnlyPlain(trio)])


@pytest.mark.slow
@pytest.mark.parametrize(("library", "middleware"), [(trio, []), (asyncio, [passes])])
def test_a_bulky_result_that_cannot_be_sent_is_rolled_back(library, middleware):
    class Rows(Base):
        @rpcnet.rpc
        async def rows(self) -> list[dict[str, list[int]]]:
            return [{"id": [number]} for number in (*range(30_000), None)]

    async def scenario(service, stub):
        with pytest.raises(rpcnet.Internal, match="TypeError"):
            await stub.rows()
        assert service.events == ["open", "inner", "rollback"]

    run(library, Rows, scenario, middleware)


@pytest.mark.slow
@in_both
def test_a_bulky_result_is_serialized_before_the_block_changes_it(library):
    def rows():
        return [{"id": [number]} for number in range(30_000)]

    class Expiring(Base):
        @rpcnet.around_calls
        @contextlib.contextmanager
        def expire(self):
            self.rows = rows()
            yield
            for row in self.rows:
                row["id"].clear()

        @rpcnet.around_calls
        async def expire_in_task(self):
            with self.expire():
                yield

        @rpcnet.rpc
        async def in_task(self, number: int) -> list[dict[str, list[int]]]:
            return self.rows

        @rpcnet.rpc
        def in_thread(self, number: int) -> list[dict[str, list[int]]]:
            return self.rows

        @rpcnet.rpc
        @rpcnet.batched(max_size=1)
        def batched(self, number: list[int]) -> list[list[dict[str, list[int]]]]:
            return [self.rows]

    async def scenario(_, stub):
        assert [await method(0) == rows() for method in (stub.in_task, stub.in_thread, stub.batched)] == [True] * 3

    run(library, Expiring, scenario)


@pytest.mark.slow
@pytest.mark.parametrize("middleware", [[], [passes]], ids=["direct", "middleware"])
def test_sqlalchemy_commits_a_session_per_call_and_a_failed_commit_fails_the_call(tmp_path, middleware):
    pytest.importorskip("aiosqlite")
    sql, orm, aio = (pytest.importorskip(f"sqlalchemy{name}") for name in ("", ".orm", ".ext.asyncio"))
    engine = aio.create_async_engine(f"sqlite+aiosqlite:///{tmp_path}/shop.db", connect_args={"timeout": 60})
    session = contextvars.ContextVar("session")

    class Order(orm.declarative_base()):
        __tablename__ = "orders"
        id = sql.Column(sql.Integer, primary_key=True)

    class Orders(Base):
        @rpcnet.around_calls
        async def transaction(self):
            try:
                async with aio.async_sessionmaker(engine).begin() as opened:
                    session.set(opened)
                    yield
            except sql.exc.IntegrityError as error:
                raise rpcnet.AlreadyExists("the order exists") from error

        @rpcnet.rpc
        async def create(self, number: int) -> None:
            session.get().add(Order(id=number))
            if number < 0:
                await session.get().flush()
                raise rpcnet.OutOfRange("negative")

        @rpcnet.rpc
        @rpcnet.batched(max_size=2, max_wait=60)
        async def create_two(self, number: list[int]) -> list[int]:
            session.get().add_all(Order(id=each) for each in number)
            return number

        @rpcnet.rpc
        async def numbers(self) -> list[int]:
            return sorted(await session.get().scalars(sql.select(Order.id)))

    async def outcomes(method, *numbers):
        return [type(each) for each in await asyncio.gather(*map(method, numbers), return_exceptions=True)]

    async def scenario(_, stub):
        try:
            async with engine.begin() as connection:
                await connection.run_sync(Order.metadata.create_all)
            assert await outcomes(stub.create_two, 1, 2) == [int, int]
            assert await outcomes(stub.create, 1, -1, 3) == [rpcnet.AlreadyExists, rpcnet.OutOfRange, type(None)]
            assert await outcomes(stub.create_two, 3, 4) == [rpcnet.Internal] * 2  # Order 4 does not exist.
            assert await stub.numbers() == [1, 2, 3]
        finally:
            await engine.dispose()

    run(asyncio, Orders, scenario, middleware)
