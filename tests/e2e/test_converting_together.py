"""Messages with validators, registered types and arrays are converted next to other calls on the same port."""

from __future__ import annotations

import collections
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass

import numpy as np
import pydantic
import pytest
import trio

import rpcnet
from rpcnet._core.codec.bulky import BULKY_ELEMENTS

pytestmark = pytest.mark.medium

PATIENCE = 60
HELD = 1000
"""The number of the order whose conversion is stopped."""


class Gate:
    """Counts the runs of the validator, and stops a thread that converts the label of ``HELD``."""

    def __init__(self) -> None:
        self.runs = collections.Counter[int]()
        self.stops_in: str | None = None
        self.is_reached, self.is_open = threading.Event(), threading.Event()

    def enter(self, number: int, step: str) -> None:
        if number == HELD and step == self.stops_in and threading.current_thread() is not threading.main_thread():
            self.is_reached.set()
            assert self.is_open.wait(PATIENCE)


GATE = Gate()


class Label:
    def __init__(self, number: int) -> None:
        self.number = number


def write_label(label: Label) -> int:
    GATE.enter(label.number, "encoding")
    return label.number


def read_label(number: int) -> Label:
    GATE.enter(number, "decoding")
    return Label(number)


rpcnet.register_type(Label, sent_as=int, encode=write_label, decode=read_label)


class Line(pydantic.BaseModel):
    price: int


class Order(pydantic.BaseModel):
    number: int
    lines: list[Line]

    @pydantic.model_validator(mode="after")
    def check(self) -> Order:
        GATE.runs[self.number] += 1
        if self.number < 0:
            raise ValueError("negative")
        return self


@dataclass
class Receipt:
    number: int
    scores: np.ndarray


@rpcnet.service
class Shop:
    def __init__(self) -> None:
        self.numbers: list[int] = []
        self.scores = np.zeros(3)

    @rpcnet.rpc
    async def buy(self, order: Order, label: Label, padding: list[int]) -> Receipt:
        self.numbers.append(order.number)
        self.scores[:] = order.lines[0].price, label.number, len(padding)  # the next call overwrites them
        return Receipt(order.number, self.scores)


@pytest.fixture
def gate(monkeypatch: pytest.MonkeyPatch) -> Iterator[Gate]:
    gate = Gate()
    monkeypatch.setitem(globals(), "GATE", gate)
    yield gate
    gate.is_open.set()


@asynccontextmanager
async def connected(shop: Shop) -> AsyncIterator[rpcnet.Connection]:
    with trio.fail_after(PATIENCE):
        async with rpcnet.Server([shop], bind="127.0.0.1:0") as server, rpcnet.connect(server.address) as connection:
            yield connection


@pytest.mark.parametrize("step", ["encoding", "decoding"])
async def test_a_call_that_is_cancelled_or_rejected_during_its_conversion_affects_no_other(
    step: str, gate: Gate
) -> None:
    async def buy(number: int, size: int = 0) -> None:
        order = Order.model_construct(number=number, lines=[Line(price=2 * number)])
        receipts.append((await stub.buy(order, Label(number), [1000] * size), [2 * number, number, size]))

    async def be_rejected() -> None:
        with pytest.raises(rpcnet.InvalidArgument, match="order: Order rejects it: negative"):
            await connection.call("Shop.buy", {"number": -1, "lines": [{"price": 1}]}, 1, [])

    shop, receipts, gate.stops_in = Shop(), [], step
    async with connected(shop) as connection:
        stub = connection.stub(Shop)
        async with trio.open_nursery() as held:
            held.start_soon(buy, HELD, BULKY_ELEMENTS + 1)
            assert await trio.to_thread.run_sync(gate.is_reached.wait, PATIENCE)
            async with trio.open_nursery() as others:
                others.start_soon(be_rejected)
                for number in range(8):
                    others.start_soon(buy, number)
            held.cancel_scope.cancel()
        await buy(8)  # after the cancellation
        gate.is_open.set()
        await buy(9, BULKY_ELEMENTS + 1)

    assert sorted(shop.numbers) == list(range(10))
    assert [gate.runs[number] for number in range(-1, 9)] == [1] + [2] * 9  # once at each side that knows the class
    assert [receipt.scores.tolist() for receipt, _ in receipts] == [expected for _, expected in receipts]
    assert all(receipt.scores.flags.writeable for receipt, _ in receipts)
