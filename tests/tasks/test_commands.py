"""Commands of the application: each is processed once and gets its result, whatever happens to either side."""

from __future__ import annotations

import pytest
import trio
import trio.testing

from rpcnet._core.common_signals import Command, Result
from rpcnet._core.signals import Publish
from rpcnet._tasks.channels.commands import CommandChannel

pytestmark = pytest.mark.quick


def command(name: str) -> Publish:
    return Publish(name, b"", at=0.0)


async def serve(channel: CommandChannel, processed: list[str]) -> None:
    """Process all commands; those named ``bad`` fail."""
    while True:
        taken = await channel.get()
        assert isinstance(taken, Publish)
        processed.append(taken.name)
        channel.done()
        error = ValueError("no") if taken.name == "bad" else None
        taken.reply(Result(None, error, at=0.0))


async def test_callers_get_the_value_or_the_error_of_their_own_command() -> None:
    channel = CommandChannel()

    async def answer() -> None:
        for value in ("first", "second"):
            taken = await channel.get()
            channel.done()
            taken.reply(Result(value, at=0.0))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(answer)
        found = [await channel.request(Command[str](at=0.0)) for _ in range(2)]
        assert found == ["first", "second"]
        nursery.start_soon(serve, channel, [])
        with pytest.raises(ValueError, match="no"):
            await channel.request(command("bad"))
        nursery.cancel_scope.cancel()


async def test_commands_are_processed_in_the_order_in_which_they_were_sent() -> None:
    channel, processed = CommandChannel(), list[str]()
    async with trio.open_nursery() as nursery:
        async with trio.open_nursery() as callers:
            for number in range(50):
                callers.start_soon(channel.request, command(str(number)))
                await trio.testing.wait_all_tasks_blocked()
            nursery.start_soon(serve, channel, processed)
        nursery.cancel_scope.cancel()
    assert processed == [str(number) for number in range(50)]


async def test_a_command_in_progress_goes_to_the_next_task_until_it_is_done() -> None:
    channel, processed = CommandChannel(), list[str]()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(channel.request, command("a"))
        taken = await channel.get()
        assert await channel.get() is taken  # as after a failure
        channel.done()
        taken.reply(Result(at=0.0))
        nursery.start_soon(serve, channel, processed)
        await channel.request(command("b"))
        nursery.cancel_scope.cancel()
    assert processed == ["b"]


async def test_a_command_that_is_cancelled_in_time_is_not_processed() -> None:
    channel, processed = CommandChannel(), list[str]()
    async with trio.open_nursery() as nursery:
        async with trio.open_nursery() as callers:
            callers.start_soon(channel.request, command("in hand"))
            await channel.get()
            callers.start_soon(channel.request, command("waiting"))
            await trio.testing.wait_all_tasks_blocked()
            callers.cancel_scope.cancel()
        nursery.start_soon(serve, channel, processed)
        await channel.request(command("later"))
        nursery.cancel_scope.cancel()
    assert processed == ["later"]


async def test_all_callers_fail_when_the_task_has_ended() -> None:
    channel, failed = CommandChannel(), list[str]()

    async def call(name: str) -> None:
        with pytest.raises(RuntimeError, match="the node has stopped"):
            await channel.request(command(name))
        failed.append(name)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(call, "processed but not answered")
        await channel.get()
        channel.done()
        nursery.start_soon(call, "in hand")
        await channel.get()
        nursery.start_soon(call, "waiting")
        await trio.testing.wait_all_tasks_blocked()
        channel.close()
        await call("later")
    assert sorted(failed) == ["in hand", "later", "processed but not answered", "waiting"]
