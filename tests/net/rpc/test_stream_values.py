"""Applications read the values of a stream in order and without loss, and other tasks get their turn."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import attrs
import pytest
import trio
import trio.testing
from _quic_pair import Pair

from rpcnet._core.calls.flow import GrowthBudget
from rpcnet._core.calls.framing import Frame, FrameKind
from rpcnet._net.quic.endpoint import QuicLink
from rpcnet._net.rpc.call_stream import LARGE_BYTES, CallStream
from rpcnet._net.rpc.send_queue import SendQueue
from rpcnet._net.rpc.stream_values import CHUNK, ReceivedValues
from rpcnet.errors import NotFound

WINDOW = 1 << 20


@attrs.define(eq=False)
class Owner:
    """The minimum that a stream needs: a connection, and a record of the data it was given."""

    link: QuicLink = attrs.field(factory=lambda: Pair().connect()[0])
    message_limit: int = 1 << 20
    senders: SendQueue = attrs.field(factory=lambda: SendQueue(WINDOW, 0))
    growth: GrowthBudget = attrs.field(factory=lambda: GrowthBudget(0))
    queued: list[bytes] = attrs.field(factory=list)
    written: list[bytes] = attrs.field(factory=list)

    round_trip: float = 0.0
    next_flush: float = float("inf")

    def is_congested(self) -> bool:
        return self.senders.is_full(self.link)

    async def wait_for_permit(self) -> None:
        await self.senders.wait(self.link)

    def write(self, stream_id: int, data: bytes) -> None:
        self.queued.append(data)

    def write_out(self) -> None:
        self.written += self.queued
        self.queued.clear()


def open_stream(owner: Owner | None = None) -> tuple[CallStream, ReceivedValues[int]]:
    stream = CallStream(owner or Owner(), 0, 1, credit=WINDOW, window=WINDOW, watermark=WINDOW)
    return stream, ReceivedValues(stream, int)


def put(stream: CallStream, numbers: range) -> None:
    for number in numbers:
        stream.put(str(number).encode())


async def run_beside(read: Callable[[], Awaitable[object]]) -> int:
    """Run a function and return how many turns another task got meanwhile."""
    turns = 0

    async def count() -> None:
        nonlocal turns
        while True:
            await trio.lowlevel.checkpoint()
            turns += 1

    async with trio.open_nursery() as nursery:
        nursery.start_soon(count)
        await read()
        nursery.cancel_scope.cancel()
    return turns


async def test_cancelling_a_read_loses_no_value() -> None:
    stream, values = open_stream()
    put(stream, range(500))
    stream.end()
    read: list[int] = []
    cancelled = 0
    while len(read) < 500:
        with trio.CancelScope() as scope:
            scope.cancel()
            while len(read) < 500:
                read.append(await anext(values))
        if scope.cancelled_caught:
            cancelled += 1
            read.append(await anext(values))
    assert read == list(range(500))
    assert cancelled == 500 // (CHUNK + 1)


async def test_cancelling_a_waiting_read_loses_no_value() -> None:
    stream, values = open_stream()
    with trio.CancelScope() as scope:
        async with trio.open_nursery() as nursery:

            @nursery.start_soon
            async def read() -> None:
                await anext(values)

            await trio.testing.wait_all_tasks_blocked()
            scope.cancel()
    put(stream, range(3))
    stream.end()
    assert [value async for value in values] == [0, 1, 2]


async def test_a_fast_stream_yields_to_other_tasks_every_64_values() -> None:
    stream, values = open_stream()
    put(stream, range(10 * CHUNK))
    stream.end()

    async def read() -> None:
        assert [value async for value in values] == list(range(10 * CHUNK))

    assert 7 <= await run_beside(read) <= 11


async def test_waiting_for_a_value_costs_one_scheduler_turn() -> None:
    stream, values = open_stream()
    read: list[int] = []
    note = read.append

    async def consume() -> None:
        async for value in values:
            note(value)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(consume)
        for number in range(3 * CHUNK):
            await trio.testing.wait_all_tasks_blocked()
            put(stream, range(number, number + 1))
            await trio.lowlevel.checkpoint()
            await trio.lowlevel.checkpoint()  # the other task may have run second in the same turn
            assert read == list(range(number + 1))
        stream.end()


async def test_the_final_error_is_raised_after_the_values_and_on_every_further_read() -> None:
    async def explain(error):
        return LookupError(str(error))

    stream, _ = open_stream()
    values = ReceivedValues(stream, int, explain)
    put(stream, range(2))
    stream.end(NotFound("no more"))
    assert [await anext(values), await anext(values)] == [0, 1]
    for _ in range(2):
        with pytest.raises(LookupError, match="no more"):
            await anext(values)


async def test_frames_after_the_values_that_arrived_with_them_are_returned() -> None:
    stream, values = open_stream()
    end = Frame(FrameKind.END, 1, 0, 0, b"")
    frames = [Frame(FrameKind.ITEM, 1, 0, 0, str(number).encode()) for number in range(3)]
    assert stream.take_values([*frames, end]) == [end]
    stream.end()
    assert stream.take_values([*frames, end]) == [*frames, end]
    assert [value async for value in values] == [0, 1, 2]


async def test_large_values_are_passed_to_quic_immediately_and_without_a_copy() -> None:
    owner = Owner()
    stream, _ = open_stream(owner)
    small, large = bytes(LARGE_BYTES), bytes(LARGE_BYTES + 1)
    assert stream.send_nowait(small)
    assert ([len(part) for part in owner.queued], owner.written) == ([15 + LARGE_BYTES], [])
    assert stream.send_nowait(large)
    assert owner.queued == []
    assert owner.written[-1] is large


async def test_a_closed_stream_sends_nothing_and_raises() -> None:
    owner = Owner()
    stream, _ = open_stream(owner)
    stream.finish()
    assert not await stream.send(b"late")
    assert (owner.queued, owner.written) == ([], [])


@pytest.mark.parametrize(
    ("credit", "limit", "second"),
    [(1, WINDOW, b"2"), (WINDOW, 1, b"22"), (WINDOW, WINDOW, bytes(LARGE_BYTES + 1))],
    ids=["no credit", "above the limit", "large"],
)
async def test_values_are_passed_on_directly_until_one_needs_the_reader(credit, limit, second, nursery) -> None:
    owner, read = Owner(message_limit=limit), []
    source, _ = open_stream(Owner(owner.link))
    source.passes_to = CallStream(owner, 0, 1, credit=credit, window=WINDOW, watermark=WINDOW)

    async def keep_reading() -> None:
        while True:
            read.append(await source.receive())

    nursery.start_soon(keep_reading)
    await trio.testing.wait_all_tasks_blocked()
    source.put(b"1", second)
    source.put(b"3")  # must not overtake
    await trio.testing.wait_all_tasks_blocked()
    assert [frame[-1:] for frame in owner.queued] == [b"1"]
    assert read == [second, b"3"]
