"""``@rpcnet.around_calls`` surrounds plain handlers of every shape, in their threads."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator

import pytest
import trio

import rpcnet


class Base:
    def __init__(self):
        self.events, self.threads, self.buffer, self.trouble = [], set(), [], ""

    def note(self, event):
        self.events.append(event)
        self.threads.add(threading.get_ident())

    @rpcnet.around_calls
    def outer(self):
        self.note("open")
        try:
            yield
        except KeyError as error:
            self.note("rollback")
            if self.trouble != "suppress":
                raise rpcnet.NotFound("translated") from error
        except TypeError:
            self.note("rollback")
            raise
        else:
            if self.trouble == "commit":
                raise rpcnet.Aborted("no commit")
        finally:
            self.buffer.clear()
            self.note("close")


@rpcnet.service
class Shop(Base):
    @rpcnet.around_calls
    @contextlib.contextmanager
    def inner(self):
        self.note("inner")
        if self.trouble == "begin":
            raise KeyError
        yield

    def work(self, number):
        self.note("work")
        if number < 0:
            raise KeyError(number)
        self.buffer.append(number or None)  # for 0, the result cannot be sent
        return self.buffer

    @rpcnet.rpc
    def unary(self, number: int) -> list[int]:
        return self.work(number)

    @rpcnet.rpc
    def upload(self, numbers: Iterator[int]) -> list[int]:
        return self.work(*numbers)

    @rpcnet.rpc
    def download(self, number: int) -> Iterator[list[int]]:
        yield self.work(number)

    @rpcnet.rpc
    def chat(self, numbers: Iterator[int]) -> Iterator[list[int]]:
        yield from map(self.work, numbers)

    @rpcnet.rpc
    @rpcnet.batched(max_size=1)
    def batched(self, number: list[int]) -> list[list[int]]:
        return [self.work(*number)]

    @rpcnet.rpc
    def endless(self) -> Iterator[int]:
        try:
            while True:
                yield 0
        finally:
            self.note("work")

    @rpcnet.rpc
    async def in_task(self) -> None: ...

    @rpcnet.around_calls
    async def nothing_around_tasks(self):
        yield


async def call(stub, shape, number):
    pending = getattr(stub, shape)([number] if shape in ("upload", "chat") else number)
    if shape not in ("download", "chat"):
        return await pending
    async with pending as results:
        [result] = [result async for result in results]
        return result


async def passes(_, proceed):
    return await proceed()


@pytest.mark.medium
@pytest.mark.parametrize("middleware", [[], [passes]], ids=["direct", "middleware"])
async def test_it_surrounds_each_shape_and_sees_its_errors(middleware):
    shop = Shop()
    async with rpcnet.Server([shop], middleware=middleware) as server, rpcnet.connect(server.address) as connection:
        stub = connection.stub(Shop)
        for shape in ("unary", "upload", "download", "chat", "batched"):
            for shop.trouble, number, error, events in [
                ("", 7, None, ["work"]),
                ("commit", 7, rpcnet.Aborted, ["work"]),
                ("", -1, rpcnet.NotFound, ["work", "rollback"]),
                ("", 0, rpcnet.Internal, ["work", "rollback"]),
                ("suppress", -1, rpcnet.Internal, ["work", "rollback"]),
                ("begin", 7, rpcnet.NotFound, ["rollback"]),
            ]:
                shop.events, shop.threads = [], set()
                with pytest.raises(error) if error else contextlib.nullcontext():
                    assert await call(stub, shape, number) == [7]
                assert shop.events == ["open", "inner", *events, "close"], shape
                assert len(shop.threads - {threading.get_ident()}) == len(shop.threads) == 1


async def test_it_ends_after_a_stream_that_its_caller_has_left_and_leaves_async_methods_alone():
    shop = Shop()
    async with rpcnet.Server([shop]) as server, rpcnet.connect(server.address) as connection:
        await connection.stub(Shop).in_task()
        async with connection.stub(Shop).endless() as values:
            await anext(values)
        with trio.fail_after(60):
            await server.drain()
    assert shop.events == ["open", "inner", "work", "close"]


@pytest.mark.medium
@pytest.mark.parametrize("middleware", [[], [passes]], ids=["direct", "middleware"])
async def test_a_call_whose_thread_cannot_start_is_refused_and_never_ran(middleware, monkeypatch):
    def refuse(*_, **__):
        raise RuntimeError("can't start new thread")

    shop = Shop()
    async with rpcnet.Server([shop], middleware=middleware) as server, rpcnet.connect(server.address) as connection:
        stub = connection.stub(Shop)
        with monkeypatch.context() as patch:
            patch.setattr(trio.lowlevel, "start_thread_soon", refuse)
            patch.setattr(trio._threads, "start_thread_soon", refuse)
            for shape in ("unary", "upload", "download", "chat", "batched"):
                with pytest.raises(rpcnet.ResourceExhausted, match="refuses another thread") as refusal:
                    await call(stub, shape, 7)
                assert refusal.value.never_ran, shape
        assert not shop.events
        assert await stub.unary(7) == [7]


def test_a_method_that_would_never_run_is_rejected():
    async def in_task(self): ...

    @rpcnet.service
    class OnlyAsync(Base):
        @rpcnet.rpc
        async def work(self) -> None: ...

    with pytest.raises(rpcnet.ConfigError, match="must yield once"):
        rpcnet.around_calls(in_task)
    with pytest.raises(rpcnet.ConfigError, match="takes only self"):
        rpcnet.around_calls(Base.note)
    with pytest.raises(rpcnet.ConfigError, match="OnlyAsync: @around_calls only surrounds plain def"):
        rpcnet.Server([OnlyAsync()])
