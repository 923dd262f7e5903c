"""The mistakes of a new user get an error that says what to write."""

import asyncio
import logging
from dataclasses import dataclass
from datetime import UTC, datetime

import pytest
import trio
from _one_name import served

import rpcnet


@dataclass
class Seat:
    due_at: datetime | None = None


@rpcnet.service
class Seats:
    @rpcnet.stored("seats")
    def seat(self, number: int) -> Seat:
        return Seat()

    @rpcnet.rpc
    async def hold(self, number: int) -> None:
        async with self.seat(number) as seat:
            seat.due_at = datetime.now(UTC)


@pytest.fixture
def path(tmp_path):
    return tmp_path / "state.db"


async def first_failure_of_alarm(service, path):
    """Return the first logged error of the alarm of a held seat, and check that the seat is unchanged."""
    messages, received = trio.open_memory_channel(100)
    handler = logging.Handler(logging.ERROR)
    handler.emit = lambda record: messages.send_nowait(str(record.exc_info[1]))
    logging.getLogger("rpcnet.rpc").addHandler(handler)
    try:
        async with rpcnet.Server([service], store=path):
            await service.hold(1)
            message = await received.receive()
            assert (await service.seat(1).get()).due_at is not None
            return message
    finally:
        logging.getLogger("rpcnet.rpc").removeHandler(handler)


async def test_an_alarm_that_returns_a_new_value_fails(path):
    @rpcnet.service
    class Returning(Seats):
        @rpcnet.alarm(Seats.seat, at=lambda seat: seat.due_at)
        async def expire(self, number: int, seat: Seat):
            return Seat()

    assert "change it in place" in await first_failure_of_alarm(Returning(), path)


async def test_a_block_inside_an_alarm_is_told_to_make_a_call(path):
    @rpcnet.service
    class Nesting(Seats):
        @rpcnet.alarm(Seats.seat, at=lambda seat: seat.due_at)
        async def expire(self, number: int, seat: Seat):
            await self.hold(number + 1)

    assert "Change another key with a call" in await first_failure_of_alarm(Nesting(), path)


def test_an_alarm_with_swapped_parameters_is_refused():
    async def expire(self, seat: Seat, number: int): ...

    with pytest.raises(rpcnet.ConfigError, match="the key first"):
        rpcnet.alarm(Seats.seat, at=lambda seat: seat.due_at)(expire)


@pytest.mark.parametrize("kind", ["trio", "asyncio", "plain"])
async def test_a_block_while_the_service_is_entered_fails_immediately(path, kind):
    class Async:
        async def __aenter__(self):
            await self.hold(1)

        async def __aexit__(self, *error): ...

    class Plain:
        def __enter__(self):
            with self.seat(1):
                pass

        def __exit__(self, *error): ...

    early = type("Early", (Plain if kind == "plain" else Async, Seats), {})
    service = rpcnet.service(asyncio=kind == "asyncio")(early)()
    with pytest.raises(RuntimeError, match="no block can begin before its node has started"):
        async with rpcnet.Node(services=[service], store=path):
            pass


async def test_a_field_of_a_stored_value_needs_a_block(path):
    async with served(path, Seat) as value:
        with pytest.raises(AttributeError, match=r"no attribute 'due_at'\. Use the value in a block"):
            _ = value("k").due_at


async def test_an_event_loop_inside_a_plain_handler_is_told_to_write_with(path):
    service = Seats()
    async with rpcnet.Server([service], store=path):
        with pytest.raises(RuntimeError, match="in a plain def, write `with`"):
            await trio.to_thread.run_sync(lambda: asyncio.run(service.hold(1)))
