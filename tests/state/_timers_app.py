"""A service with an alarm and watchers, for each kind of handler. Worker processes import it too."""

import asyncio
import os
import time
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path

import trio

import rpcnet

PATIENCE = 60


def now():
    return datetime.now(UTC)


async def until(condition):
    """Wait for something that has no event."""
    with trio.fail_after(PATIENCE):
        while not condition():  # noqa: ASYNC110 - there is no event
            await trio.sleep(0.005)


async def until_rung(stub, name, times=1):
    """Return a timer when its alarm has been committed some number of times."""
    with trio.fail_after(PATIENCE):
        async with stub.follow(name) as timers:
            async for timer in timers:
                if len(timer.rung_at) >= times:
                    return timer
    raise AssertionError("the row was deleted")


@dataclass
class Timer:
    due: datetime | None = None
    note: str = ""
    rung_at: list[datetime] = field(default_factory=list)
    rung_in: int = 0
    """The id of the process."""


class Unarmed:
    """What all the services share. ``on_ring`` takes the key and the value in each run of the alarm."""

    def __init__(self, on_ring=lambda _name, _timer: None):
        self.on_ring = on_ring
        self.watching = set()

    @rpcnet.stored("timers")
    def timer(self, name: str) -> Timer:
        return Timer()

    @rpcnet.rpc(key="name")
    async def set(self, name: str, due: datetime | None = None, note: str = "") -> int:
        async with self.timer(name) as timer:
            timer.due = due
            timer.note = note
        return os.getpid()

    @rpcnet.rpc
    async def get(self, name: str) -> Timer | None:
        return await self.timer(name).get()

    @rpcnet.rpc(key="name")
    async def delete(self, name: str) -> None:
        await self.timer(name).delete()

    @rpcnet.rpc(key="name", end_if_moved=True)
    async def follow(self, name: str) -> AsyncIterator[Timer]:
        self.watching.add(name)
        try:
            async for timer in self.timer(name).watch():
                yield timer
        finally:
            self.watching.discard(name)

    def note_ring(self, name, timer):
        timer.rung_at.append(now())
        timer.rung_in = os.getpid()
        return self.on_ring(name, timer)


@rpcnet.service(name="Timers")
class WithoutAlarm(Unarmed):
    pass


@rpcnet.service(name="Timers")
class Timers(Unarmed):
    @rpcnet.alarm(Unarmed.timer, at=lambda timer: timer.due)
    async def ring(self, name: str, timer: Timer) -> None:
        if (awaitable := self.note_ring(name, timer)) is not None:
            await awaitable


@rpcnet.service(name="Timers", asyncio=True)
class AsyncioTimers(Unarmed):
    @rpcnet.alarm(Unarmed.timer, at=lambda timer: timer.due)
    async def ring(self, name: str, timer: Timer) -> None:
        await asyncio.sleep(0)
        if (awaitable := self.note_ring(name, timer)) is not None:
            await awaitable


@rpcnet.service(name="Timers")
class PlainTimers(Unarmed):
    @rpcnet.alarm(Unarmed.timer, at=lambda timer: timer.due)
    def ring(self, name: str, timer: Timer) -> None:
        self.note_ring(name, timer)

    @rpcnet.rpc
    def ping(self) -> str:
        return "pong"

    @rpcnet.rpc(key="name", end_if_moved=True)
    def follow(self, name: str) -> Iterator[Timer]:
        self.watching.add(name)
        try:
            yield from self.timer(name).watch()
        finally:
            self.watching.discard(name)


@rpcnet.service(name="Timers")
class SlowTimers(PlainTimers):
    def ring(self, name: str, timer: Timer) -> None:
        """Leave a sign beside the file that the timer's note names, and wait for that file."""
        Path(f"{timer.note}-{name}").touch()
        while not Path(timer.note).exists():
            time.sleep(0.01)
        self.note_ring(name, timer)


KINDS = [Timers, AsyncioTimers, PlainTimers]
