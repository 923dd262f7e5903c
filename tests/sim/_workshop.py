"""Shared parts of the tests of nurseries and scatter: a service that records its calls, on several nodes."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import ExitStack

import attrs
import trio

import rpcnet
from rpcnet.testing import SimulatedCluster, on_exit, run

WIRE = 0.05
"""Virtual seconds that a message and its acknowledgement take at most."""


@attrs.define(eq=False)
class Diary:
    """The calls of the handlers on all nodes."""

    begun: Counter[str] = attrs.field(factory=Counter)
    ended: Counter[str] = attrs.field(factory=Counter)
    cancelled: Counter[str] = attrs.field(factory=Counter)
    running: int = 0
    most_running: int = 0
    deadlines: list[float] = attrs.field(factory=list)
    cleanup: float = 0.0
    """Seconds that a cancelled handler takes to end."""


@rpcnet.service
class Workshop:
    """Works for a given time; the diary counts its calls by key."""

    def __init__(self, name: str, diary: Diary) -> None:
        self.name = name
        self.diary = diary

    async def do(self, key: str, seconds: float) -> str:
        diary = self.diary
        diary.begun[key] += 1
        diary.deadlines.append(rpcnet.current_call().deadline)
        diary.running += 1
        ending = ExitStack()  # runs once: at the end of the handler, or of its process
        ending.callback(lambda: setattr(diary, "running", diary.running - 1))
        on_exit(ending.close)
        diary.most_running = max(diary.most_running, diary.running)
        try:
            await trio.sleep(seconds)
        except trio.Cancelled:
            diary.cancelled[key] += 1
            with trio.CancelScope(shield=True):
                await trio.sleep(diary.cleanup)
            raise
        finally:
            ending.close()
        diary.ended[key] += 1
        return self.name

    @rpcnet.rpc
    async def once(self, key: str, seconds: float = 0.0) -> str:
        """Work; must not run twice."""
        return await self.do(key, seconds)

    @rpcnet.rpc(idempotent=True)
    async def again(self, key: str, seconds: float = 0.0) -> str:
        """Work; may run twice."""
        return await self.do(key, seconds)

    @rpcnet.rpc
    async def fail(self, seconds: float = 0.0) -> str:
        """Work, and fail."""
        await self.do("fail", seconds)
        raise rpcnet.NotFound("no such tool")

    @rpcnet.rpc(idempotent=True)
    async def double(self, number: int) -> int:
        """Return twice a number, after a delay that depends on the number; fail if it is negative."""
        await self.do(f"double {number}", number * 7919 % 13 / 100)
        if number < 0:
            raise rpcnet.OutOfRange(f"{number} is negative")
        return 2 * number

    @rpcnet.rpc(idempotent=True)
    async def again_unless_negative(self, number: int) -> str:
        """Work for a number of seconds; if it is negative, fail after one second."""
        if number < 0:
            await trio.sleep(1)
            raise rpcnet.OutOfRange(f"{number} is negative")
        return await self.do(str(number), number)

    @rpcnet.rpc
    async def nap(self, seconds: float) -> float:
        """Sleep, and return the number of seconds."""
        await self.do("nap", seconds)
        return seconds

    @rpcnet.rpc(idempotent=True)
    async def weigh(self, page: bytes) -> int:
        """Return the length of the argument."""
        return len(page)

    @rpcnet.rpc
    async def open(self, before: float, after: float, values: int = 1) -> AsyncIterator[str]:
        """Yield the node's name after a delay, then continue to work."""
        await self.do("opening", before)
        for _ in range(values):
            yield self.name
        await self.do("open", after)

    @rpcnet.rpc
    async def add_up(self, numbers: AsyncIterator[int]) -> int:
        """Return the sum of a stream."""
        return sum([number async for number in numbers])


@attrs.define(eq=False)
class Shop:
    """A cluster in which all nodes but the first have a workshop; the first one calls."""

    cluster: SimulatedCluster
    diary: Diary = attrs.field(factory=Diary)

    def services(self, name: str) -> list[object]:
        return [] if name == "n0" else [Workshop(name, self.diary)]

    @property
    def node(self) -> rpcnet.Node:
        """The calling node."""
        return self.cluster.nodes[0].node


def simulate(scenario: Callable[[Shop], Awaitable[None]], workers: int = 2) -> None:
    """Run a scenario; check that soon after it no node runs or counts any of its calls."""

    async def main(cluster: SimulatedCluster) -> None:
        shop = Shop(cluster)
        await cluster.start(workers + 1, services=shop.services)
        await cluster.converged()
        await scenario(shop)
        await trio.sleep(WIRE)
        assert shop.diary.running == 0, "a handler has outlived its nursery"
        for handle in cluster.running:
            assert handle.node.statistics().active_calls == 0
            assert set(handle.node.statistics().restarts.values()) == {0}
            assert shop.node.workers.active_calls(handle.node.id) == 0

    run(main)
