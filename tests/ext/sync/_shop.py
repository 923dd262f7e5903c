"""A service for the tests of the blocking client, and servers for it in other threads."""

from __future__ import annotations

import queue
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager

import trio

import rpcnet
import rpcnet.ext.sync

PATIENCE = 60


class SoldOut(rpcnet.ApplicationError):
    item: str


@rpcnet.service
class Shop:
    def __init__(self, name="shop"):
        self.name = name
        self.events = queue.SimpleQueue()
        self.inner = None

    def next_event(self):
        return self.events.get(timeout=PATIENCE)

    @rpcnet.rpc(idempotent=True)
    async def double(self, number: int, plus: int = 0) -> int:
        if number < 0:
            raise rpcnet.NotFound(f"no {number}")
        return 2 * number + plus

    @rpcnet.rpc(idempotent=True)
    async def echo(self, data: bytes) -> bytes:
        return data

    @rpcnet.rpc
    async def total(self, numbers: list[int]) -> int:
        return sum(numbers)

    @rpcnet.rpc
    async def who(self) -> tuple[str, str, dict[str, str]]:
        call = rpcnet.current_call()
        return self.name, call.peer.name, dict(call.metadata)

    @rpcnet.rpc
    async def time_left(self) -> float:
        return rpcnet.current_call().deadline - trio.current_time()

    @rpcnet.rpc
    async def hang(self, number: int = 1) -> int:
        """Wait until cancelled, and report that for 1; return 0 at once, and fail for a negative number."""
        if number <= 0:
            return await self.double(number)
        if number > 1:
            await trio.sleep_forever()
        self.events.put("hangs")
        try:
            await trio.sleep_forever()
        finally:
            self.events.put("cancelled")

    @rpcnet.rpc
    async def late(self) -> None:
        raise rpcnet.DeadlineExceeded("too late")

    @rpcnet.rpc(raises=[SoldOut])
    async def buy(self, item: str) -> None:
        raise SoldOut(item=item)

    @rpcnet.rpc
    async def count(self, to: int, then: str = "") -> AsyncIterator[int]:
        for number in range(to):
            yield number
        if then == "fail":
            raise rpcnet.Aborted("broken")
        if then:
            await self.hang(1 if then == "hang" else 2)

    @rpcnet.rpc
    async def add_up(self, numbers: AsyncIterator[int]) -> int:
        return sum([number async for number in numbers])

    @rpcnet.rpc
    async def doubled(self, numbers: AsyncIterator[int]) -> AsyncIterator[int]:
        async for number in numbers:
            yield 2 * number

    @rpcnet.rpc
    def download(self, path: str) -> AsyncIterator[bytes]:
        return rpcnet.read_file(path)

    @rpcnet.rpc
    def upload(self, path: str, blocks: Iterator[bytes]) -> None:
        rpcnet.ext.sync.save_file(path, blocks)

    @rpcnet.rpc
    def relay(self) -> float:
        """Call what the test has put into ``inner``, in a thread."""
        try:
            return self.inner()
        except BaseException as error:
            self.events.put(error)
            raise


@contextmanager
def in_thread(make):
    """Keep an async block open in another thread; yield what it returns."""
    entered, errors = queue.SimpleQueue(), []

    async def stay():
        async with make() as value:
            leave = trio.Event()
            entered.put((value, leave, trio.lowlevel.current_trio_token()))
            await leave.wait()

    def run():
        try:
            trio.run(stay)
        except BaseException as error:  # noqa: BLE001 - the test fails
            errors.append(error)
            entered.put(None)

    thread = threading.Thread(target=run)
    thread.start()
    opened = entered.get(timeout=PATIENCE)
    assert opened is not None, errors
    try:
        yield opened[0]
    finally:
        opened[2].run_sync_soon(opened[1].set)
        thread.join(PATIENCE)
    assert not errors


def node(shop, **options):
    return in_thread(
        lambda: rpcnet.Node(shop.name, bind=options.pop("bind", "127.0.0.1:0"), services=[shop], **options)
    )


def server(shop, **options):
    return in_thread(lambda: rpcnet.Server([shop], bind=options.pop("bind", "127.0.0.1:0"), **options))
