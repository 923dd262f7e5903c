"""Stored timers with an alarm and watchers, in Trio, plain and asyncio handlers.

A timer keeps its whole history. So only committed runs of its alarm count, and a committed value is a prefix of every
later value. The name of a timer begins with what its alarm does:

==========  ==========================================================================
"keeps"     leaves its time in the value, so only the row can remember that it has run
"clears"    removes its time
"repeats"   stores a later time, unless it was set by its own run
"stumbles"  raises during the first half second after its time, and then keeps its time
==========  ==========================================================================
"""

import asyncio
import time
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta

import trio

import rpcnet
from rpcnet.testing import SimulatedCluster, SimulatedNode

RUN_SECONDS = 0.05
"""How long each run of an alarm takes."""


def now() -> datetime:
    return datetime.now(UTC)


def after(seconds: float) -> datetime:
    return now() + timedelta(seconds=seconds)


@dataclass(frozen=True)
class Entry:
    verb: str
    """What has happened: "set", "extend", "repeat", "touch", "run", or "abort" in a block that raises."""
    due_at: datetime | None
    """The time of the timer when the entry was made."""
    made_at: datetime


@dataclass
class Timer:
    due_at: datetime | None = None
    is_pending: bool = False
    history: list[Entry] = field(default_factory=list)

    def change(self, verb: str, due_at: datetime) -> None:
        """Only set a timer that has run, and only extend a timer that has not, so that no change hides a lost alarm."""
        if verb == ("extend" if self.is_pending else "set") or verb == "repeat":
            self.due_at = due_at
            self.is_pending = True
        elif verb != "abort":
            verb = "touch"
        self.history.append(Entry(verb, self.due_at, now()))

    def run(self, name: str) -> None:
        was_repeated = "repeat" in [entry.verb for entry in self.history if entry.due_at == self.due_at]
        self.history.append(Entry("run", self.due_at, now()))
        self.is_pending = False
        if name.startswith("clears"):
            self.due_at = None
        elif name.startswith("repeats") and not was_repeated:
            self.change("repeat", after(0.7))
        elif name.startswith("stumbles") and self.due_at > after(-0.5):
            self.history.append(Entry("abort", self.due_at, now()))
            raise rpcnet.Aborted("the alarm has stumbled")


def _change_all(timers: tuple[Timer, ...], verb: str, due_at: datetime) -> list[Timer]:
    """Change the first timer, and touch the others."""
    timers[0].change(verb, due_at)
    for timer in timers[1:]:
        timer.change("abort" if verb == "abort" else "touch", due_at)
    if verb == "abort":
        raise rpcnet.Aborted("the block has changed nothing")
    return list(timers)


def _in_tasks(sleep, *, is_asyncio: bool) -> type:
    @rpcnet.service(name="Timers", asyncio=is_asyncio)
    class InTasks:
        @rpcnet.stored("timers")
        def timer(self, name: str) -> Timer:
            return Timer()

        @rpcnet.alarm(timer, at=lambda timer: timer.due_at)
        async def ring(self, name: str, timer: Timer) -> None:
            timer.run(name)
            await sleep(RUN_SECONDS)

        @rpcnet.rpc(key="name")
        async def change(
            self, name: str, verb: str, due_at: datetime, others: list[str], seconds: float
        ) -> list[Timer]:
            async with rpcnet.together(*map(self.timer, [name, *others])) as timers:
                try:
                    return _change_all(timers, verb, due_at)
                finally:
                    await sleep(seconds)

        @rpcnet.rpc
        async def get(self, name: str) -> Timer | None:
            return await self.timer(name).get()

        @rpcnet.rpc(key="name", end_if_moved=True)
        async def follow(self, name: str) -> AsyncIterator[Timer]:
            async for timer in self.timer(name).watch():
                yield timer

        @rpcnet.rpc
        async def follow_anywhere(self, name: str) -> AsyncIterator[Timer]:
            async for timer in self.timer(name).watch():
                yield timer

    return InTasks


@rpcnet.service(name="Timers")
class InThreads:
    @rpcnet.stored("timers")
    def timer(self, name: str) -> Timer:
        return Timer()

    @rpcnet.alarm(timer, at=lambda timer: timer.due_at)
    def ring(self, name: str, timer: Timer) -> None:
        timer.run(name)
        time.sleep(RUN_SECONDS)

    @rpcnet.rpc(key="name")
    def change(self, name: str, verb: str, due_at: datetime, others: list[str], seconds: float) -> list[Timer]:
        with rpcnet.together(*map(self.timer, [name, *others])) as timers:
            try:
                return _change_all(timers, verb, due_at)
            finally:
                time.sleep(seconds)

    @rpcnet.rpc
    def get(self, name: str) -> Timer | None:
        return self.timer(name).get()

    @rpcnet.rpc(key="name", end_if_moved=True)
    def follow(self, name: str) -> Iterator[Timer]:
        yield from self.timer(name).watch()

    @rpcnet.rpc
    def follow_anywhere(self, name: str) -> Iterator[Timer]:
        yield from self.timer(name).watch()


Timers = _in_tasks(trio.sleep, is_asyncio=False)
"""All kinds have the same contract, so this class is the stub for each of them."""
KINDS = {"trio": Timers, "thread": InThreads, "asyncio": _in_tasks(asyncio.sleep, is_asyncio=True)}


async def start_timers(cluster: SimulatedCluster, count: int, kind: str = "trio") -> list[SimulatedNode]:
    """Start nodes that serve timers, and wait until the cluster has converged."""
    nodes = await cluster.start(count, services=lambda _: [KINDS[kind]()])
    await cluster.converged()
    return nodes


def check_runs(name: str, timer: Timer) -> None:
    """Check that the alarm has run once for each time that was not extended, and not before that time."""
    expected = None
    for entry in timer.history:
        assert entry.verb != "abort", f"a block of {name} has raised, and was committed"
        if entry.verb == "run":
            assert entry.due_at == expected, f"the alarm of {name} has run twice for {entry.due_at}"
            assert entry.made_at >= entry.due_at, f"the alarm of {name} has run early: {entry}"
            expected = None
        elif entry.verb != "touch":
            expected = entry.due_at
    assert expected is None, f"the alarm of {name} has not run for {expected}"
