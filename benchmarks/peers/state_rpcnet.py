"""The services of the benchmarks in ``state/``, for ``rpcnet run``."""

from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from datetime import UTC, datetime

import rpcnet


@dataclass
class Item:
    """A part of a large value."""

    name: str
    price: int


@dataclass
class Count:
    """A number, and items that make the value large."""

    total: int = 0
    items: list[Item] = field(default_factory=list)


@dataclass
class Timer:
    """A value with an alarm."""

    due_at: datetime | None = None
    seconds_late: float | None = None


@rpcnet.service(asyncio=True)
class Counters:
    """Counters with asyncio handlers."""

    @rpcnet.stored("counts")
    def count(self, key: str) -> Count:
        return Count()

    @rpcnet.rpc(key="key")
    async def add(self, key: str, amount: int) -> int:
        async with self.count(key) as count:
            count.total += amount
            return count.total

    @rpcnet.rpc(key="key")
    async def fill(self, key: str, items: int) -> None:
        async with self.count(key) as count:
            count.items = [Item(f"item {number}", number) for number in range(items)]

    @rpcnet.rpc(key="key")
    async def get(self, key: str) -> int:
        count = await self.count(key).get()
        return count.total

    @rpcnet.rpc(key="key")
    async def move(self, key: str, other: str) -> None:
        async with rpcnet.together(self.count(key), self.count(other)) as (source, target):
            source.total -= 1
            target.total += 1

    @rpcnet.rpc(key="key", end_if_moved=True)
    async def follow(self, key: str) -> AsyncIterator[Count]:
        async for count in self.count(key).watch():
            yield count


@rpcnet.service
class OtherCounters:
    """Counters with the other kinds of handlers."""

    @rpcnet.stored("other-counts")
    def count(self, key: str) -> Count:
        return Count()

    @rpcnet.rpc(key="key")
    async def add_in_trio(self, key: str) -> None:
        async with self.count(key) as count:
            count.total += 1

    @rpcnet.rpc(key="key")
    def add_in_thread(self, key: str) -> None:
        with self.count(key) as count:
            count.total += 1


@rpcnet.service(asyncio=True)
class Timers:
    """Alarms that note how late they are."""

    @rpcnet.stored("timers")
    def timer(self, key: str) -> Timer:
        return Timer()

    @rpcnet.rpc(key="key")
    async def set(self, key: str, due_at: datetime) -> None:
        async with self.timer(key) as timer:
            timer.due_at = due_at

    @rpcnet.alarm(timer, at=lambda timer: timer.due_at)
    async def ring(self, key: str, timer: Timer) -> None:
        timer.seconds_late = (datetime.now(UTC) - timer.due_at).total_seconds()

    @rpcnet.rpc(key="key")
    async def seconds_late(self, key: str) -> float | None:
        timer = await self.timer(key).get()
        return timer.seconds_late


def services() -> list[object]:
    return [Counters(), OtherCounters(), Timers()]
