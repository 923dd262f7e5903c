"""Services for the tests of the HTTP gateway; also an application for ``rpcnet run``."""

from __future__ import annotations

import datetime as dt
import decimal
import enum
import hashlib
import uuid
from collections.abc import AsyncIterator
from typing import Any, Literal

import attrs
import numpy as np
import pydantic
import trio
from numpy.typing import NDArray

import rpcnet

BLOCK = 1 << 16


class Size(enum.Enum):
    SMALL = "s"
    LARGE = "l"


class Extras(enum.Flag):
    MILK = 1
    SUGAR = 2


@attrs.frozen
class Item:
    name: str
    count: int = 1
    size: Size = Size.SMALL


@attrs.frozen
class Box:
    inside: Box | Bag | None


@attrs.frozen
class Bag:
    inside: Box | Bag | None


class Customer(pydantic.BaseModel):
    name: str = pydantic.Field(max_length=10)
    country: str = "FR"


@attrs.frozen
class Everything:
    number: float
    data: bytes
    id: uuid.UUID
    day: dt.date
    moment: dt.datetime
    clock: dt.time
    duration: dt.timedelta
    price: decimal.Decimal
    pair: tuple[int, bool]
    counts: dict[int, list[str]]
    mode: Literal["a", 2]
    extras: Extras
    wrapping: Box | Bag | None
    anything: Any


class SoldOut(rpcnet.ApplicationError):
    left: int


@rpcnet.service
class Types:
    """Returns its arguments, and has no other effect."""

    @rpcnet.rpc
    async def everything(self, value: Everything) -> Everything:
        return value

    @rpcnet.rpc
    async def customer(self, name: str) -> Customer:
        return Customer(name=name[:10])

    @rpcnet.rpc
    async def greet(self, customer: Customer) -> str:
        return customer.name

    @rpcnet.rpc
    async def unwrap(self, wrapping: Box | Bag) -> None:
        pass

    @rpcnet.rpc
    async def vector(self, values: NDArray[np.float32]) -> NDArray[np.float32]:
        return values

    @rpcnet.rpc
    async def points(self, rows: np.ndarray[tuple[int, Literal[2]], np.dtype[np.int64]]) -> int:
        return len(rows)

    @rpcnet.rpc
    async def gaps(self, first: bytes = b"a", second: int = 0) -> int:
        return second

    @rpcnet.rpc(raises=[SoldOut])
    async def order(self, item: Item, note: str = "") -> float:
        if not 0 <= item.count <= 10:
            raise SoldOut(left=10)
        return 2.5 * item.count

    @rpcnet.rpc
    async def countdown(self, start: Literal[0, 1, 2, 3]) -> AsyncIterator[Item]:
        for number in range(start, 0, -1):
            yield Item("tea\n\u2028", number)


@rpcnet.service
class Store:
    def __init__(self) -> None:
        self.log: list[str] = []
        self.blocks_sent = 0

    @rpcnet.rpc
    async def history(self) -> list[str]:
        return self.log

    @rpcnet.rpc
    async def about(self) -> dict[str, Any]:
        call = rpcnet.current_call()
        return {"metadata": dict(call.metadata), "seconds": call.deadline - trio.current_time()}

    @rpcnet.rpc
    async def fail(self, status: str) -> None:
        if status == "bug":
            raise KeyError("password of 10.1.2.3")
        raise rpcnet.errors.error_for_status(rpcnet.Status[status], "about 10.1.2.3")

    @rpcnet.rpc
    async def fail_further_on(self) -> None:
        await rpcnet.current_call().node.stub(Store).fail("NOT_FOUND")

    @rpcnet.rpc
    async def call_wrongly(self, mistake: Literal["argument", "constraint", "item"]) -> None:
        node = rpcnet.current_call().node
        if mistake == "argument":
            await node.stub(Store).fail(7)
        elif mistake == "constraint":
            await node.stub(Types).greet(Customer.model_construct(name="much too long"))
        else:
            await node.stub(Store).upload("a", [7])

    @rpcnet.rpc
    async def distinct(self, numbers: set[int]) -> int:
        return len(numbers)

    @rpcnet.rpc(allow="role=secret-role")
    async def guarded(self) -> None:
        pass

    @rpcnet.rpc
    async def wait(self) -> None:
        self.log.append("waiting")
        try:
            await trio.sleep_forever()
        finally:
            self.log.append("cancelled")

    @rpcnet.rpc
    async def news(self, count: int, then: Literal["end", "fail", "wait"]) -> AsyncIterator[int]:
        for number in range(count):
            yield number
        await self._finish(then)

    @rpcnet.rpc
    async def download(self, count: int, then: Literal["end", "fail", "wait"] = "end") -> AsyncIterator[bytes]:
        for number in range(count):
            self.blocks_sent += 1
            yield bytes([number % 256]) * BLOCK
        await self._finish(then)

    @rpcnet.rpc
    async def upload(self, name: str, blocks: AsyncIterator[bytes], day: dt.date | None = None) -> list[str]:
        digest = hashlib.sha256()
        try:
            async for block in blocks:
                digest.update(block)
                self.log[:] = ["receiving"]
        except BaseException:
            self.log.append("broken")
            raise
        self.log.append("complete")
        return [name, str(day), digest.hexdigest()]

    @rpcnet.rpc
    async def refuse(self, blocks: AsyncIterator[bytes]) -> None:
        raise rpcnet.AlreadyExists("that file exists")

    @rpcnet.rpc
    async def echo(self, item: Item) -> Item:
        return item

    @rpcnet.rpc
    async def ignore(self, blocks: AsyncIterator[bytes]) -> None:
        await self.wait()

    @rpcnet.rpc
    async def totals(self, items: AsyncIterator[Item], start: int = 0) -> AsyncIterator[int]:
        async for item in items:
            start += item.count
            yield start

    async def _finish(self, then: str) -> None:
        if then == "fail":
            raise rpcnet.OutOfRange("no more")
        if then == "wait":
            await self.wait()


services = [Types, Store]
