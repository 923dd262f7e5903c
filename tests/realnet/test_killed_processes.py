"""Processes of every role are killed in every phase of their lives, while all of them call each other.

The first node (through which all others joined), a node that calls, one that is called, one that does neither, a client
of the cluster, a client of one node and a server without a cluster die in one test for each phase; three nodes and a
client survive. All calls of the survivors end, with a result or with a documented error; the survivors agree on the
members; and they hold no more resources than before. No time limits are asserted beyond generous ones.
"""

from __future__ import annotations

import signal
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from typing import Any

import attrs
import pytest
import trio
from _fork_server import ForkServer
from _member_group import Member
from _stage import PATIENCE, Stage, member_processes, stage

STREAMS = ("down", "up", "both")
HELD = 3
"""Calls that each caller has under way with each that is called."""
DOCUMENTED = {"ok", "late", "Unavailable", "DeadlineExceeded", "NoWorkers"}
"""How a call may end that meets a node which dies: see the page on calls, "Errors"."""
SPARE_TASKS = 2
"""Tasks that come and go by themselves: attempts to find dead nodes again, comparisons of tables."""
RPC = {"silence_timeout": 6.0, "idle_timeout": 15.0}
"""Both timeouts are shorter than by default, so that the test is shorter.

The idle timeout is longer than in the other tests with actors. A busy machine may stall a caller for some seconds, and
its held calls would then end before anybody is killed.
"""
DELAYS = (0.0, 0.01, 0.03, 0.1, 0.2, 0.05)
"""Seconds between the moment that somebody says what he is about to do and his death."""


@pytest.fixture(scope="module")
def forks() -> Iterator[ForkServer]:
    with member_processes() as opened:
        yield opened


@attrs.define(eq=False)
class Scene:
    """The surviving processes and those that are killed."""

    stage: Stage
    first: Member
    living: list[Member]
    client: Member
    before: list[dict[str, Any]] = attrs.field(factory=list)
    dying: list[Member] = attrs.field(factory=list)

    async def remember(self) -> None:
        """Run some calls, then record the resources of the survivors; from then on they call all available nodes."""
        for load in ("warm-up", "load"):
            await self.stage.asked([*self.living, self.client], "load", name=load, tasks=2)
            if load == "warm-up":
                for actor in (*self.living, self.client):
                    await self.answered(actor, load, 40)
                await self.stage.asked([*self.living, self.client], "stop load", name=load)
                self.before = await self.stage.asked([*self.living, self.client], "census")

    async def answered(self, actor: Member, load: str, count: int) -> None:
        """Wait until an actor has received this many more results."""
        first = (await self.stage.ask(actor, "load so far", name=load))["endings"].get("ok", 0)
        await self.stage.settled(
            lambda: self.stage.ask(actor, "load so far", name=load),
            lambda told: told["endings"].get("ok", 0) >= first + count,
            f"{count} answers to {actor.name}",
        )

    async def enter_the_dying(self) -> None:
        """Start the processes that will be killed, in addition to the first node."""
        for role, kind in (("caller", "node"), ("callee", "node"), ("bystander", "node"), ("client", "client")):
            self.dying.append(await self.stage.start(role, kind, [self.first], rpc=RPC))
        self.dying.append(await self.stage.start("server", "server", rpc=RPC))
        self.dying.append(await self.stage.start("visitor", "connection", self.living[:1], rpc=RPC))

    def dies(self, name: str) -> Member:
        return next(actor for actor in self.dying if actor.name == name)

    async def all_ready(self) -> None:
        await self.stage.ready(*self.dying)
        nodes = [actor for actor in self.dying if actor.name in ("caller", "callee", "bystander")]
        known = self.stage.group.all_alive([self.first, *self.living, *nodes])
        await self.stage.group.until(known, PATIENCE, "everybody to know everybody")

    async def hold(self, kind: str) -> None:
        """Start calls from every caller to every callee, and wait until they run."""
        server, callee = self.dies("server"), self.dies("callee")
        for actor in (*self.living, self.client):
            await self.stage.ask(actor, "open", address=server.address)
            await self.stage.ask(actor, "hold", name="with server", kind=kind, count=HELD, address=server.address)
            await self.stage.ask(actor, "hold", name="with callee", kind=kind, count=HELD, node="callee")
        for actor in (self.dies("caller"), self.dies("client")):
            for called in self.living:
                await self.stage.ask(actor, "hold", name="with the living", kind=kind, count=HELD, node=called.name)
        await self.stage.ask(self.dies("visitor"), "hold", name="with one", kind=kind, count=HELD)
        visited, *others = self.living
        for called, count in ((callee, 4), (server, 4), (visited, 3), *((each, 2) for each in others)):
            await self.stage.settled(
                lambda called=called: self.stage.ask(called, "census"),  # type: ignore[misc]
                lambda told, count=count: told["running"].get(kind, 0) == HELD * count,  # type: ignore[misc]
                f"the handlers of {called.name}",
            )

    async def kill(self) -> None:
        """Kill them while calls continue."""
        for actor in (*self.living, self.client):
            await self.answered(actor, "load", 20)
        for actor in (*self.dying, self.first):
            actor.signal(signal.SIGKILL)

    async def check(self, *, held: int = 0) -> None:
        """Check every guarantee for the survivors."""
        for actor in (*self.living, self.client):
            await self.answered(actor, "load", 20)
        await self.check_agreement()
        if held:
            await self.check_held(held)
        for actor in (*self.living, self.client):
            told = await self.stage.ask(actor, "stop load", name="load")
            assert sum(told["endings"].values()) == told["begun"]
            assert set(told["endings"]) <= DOCUMENTED, told
        await self.check_nothing_is_left(held=bool(held))

    async def check_agreement(self) -> None:
        names = {actor.name for actor in self.living}

        def is_agreed(told: list[dict[str, list[Any]]]) -> bool:
            usable = [{name for name, (state, _) in each.items() if state in ("alive", "suspect")} for each in told]
            return all(each == names for each in usable) and all(each == told[0] for each in told)

        await self.stage.settled(
            lambda: self.stage.asked(self.living, "members"), is_agreed, "those who live to agree on who is there"
        )
        await self.stage.settled(
            lambda: self.stage.ask(self.client, "members"),
            lambda told: {name for name, (state, _) in told.items() if state == "alive"} == names,
            "their client to know it",
        )

    async def check_held(self, count: int) -> None:
        for actor in (*self.living, self.client):
            for name in ("with server", "with callee"):
                told = await self.stage.settled(
                    lambda actor=actor, name=name: self.stage.ask(actor, "held", name=name),  # type: ignore[misc]
                    lambda told: sum(told["endings"].values()) == told["begun"],
                    f"the calls of {actor.name} {name} to end",
                )
                assert told["endings"] == {"Unavailable": count}

    async def check_nothing_is_left(self, *, held: bool) -> None:
        gone = {actor.name for actor in (*self.dying, self.first)}
        if held:
            await self.stage.asked([*self.living, self.client], "close", address=self.dies("server").address)
        for actor, before in zip((*self.living, self.client), self.before, strict=True):

            def is_as_before(told: dict[str, Any], before: dict[str, Any] = before) -> bool:
                return (
                    told["descriptors"] <= before["descriptors"]
                    and tasks(told) <= tasks(before) + SPARE_TASKS
                    and not told["running"]
                    and told.get("calls", 0) <= 1  # through which their client follows one of them
                    and not gone.intersection(told.get("peers", ()))
                )

            await self.stage.settled(
                lambda actor=actor: self.stage.ask(actor, "census"),  # type: ignore[misc]
                is_as_before,
                f"{actor.name} to hold no more than {before}",
            )


def tasks(census: dict[str, Any]) -> int:
    """Count the tasks except handler tasks, of which some stay and wait for calls."""
    return sum(count for name, count in census["tasks"].items() if not name.endswith("Dispatcher._work"))


@asynccontextmanager
async def scene(forks: ForkServer) -> AsyncIterator[Scene]:
    """Open a cluster of the survivors and the first node, with a client."""
    async with stage(forks) as opened:
        first, *living = await opened.nodes(4, rpc=RPC)
        client = await opened.start("alien", "client", [first, *living], rpc=RPC)
        await opened.ready(client)
        built = Scene(opened, first, living, client)
        await built.remember()
        yield built


async def test_processes_killed_while_joining_are_detected(forks: ForkServer) -> None:
    async with scene(forks) as play:
        await play.enter_the_dying()
        for actor, delay in zip(play.dying, DELAYS, strict=True):
            await play.stage.group.until(lambda actor=actor: "joining" in actor.phases, PATIENCE, "them to begin")  # type: ignore[misc]
            await trio.sleep(delay)
            actor.signal(signal.SIGKILL)
        play.first.signal(signal.SIGKILL)
        await play.check()


async def test_processes_killed_while_idle_are_detected(forks: ForkServer) -> None:
    async with scene(forks) as play:
        await play.enter_the_dying()
        await play.all_ready()
        await play.kill()
        await play.check()


@pytest.mark.parametrize("kind", ["unary", *STREAMS])
async def test_processes_killed_during_calls_are_detected(forks: ForkServer, kind: str) -> None:
    async with scene(forks) as play:
        await play.enter_the_dying()
        await play.all_ready()
        await play.hold(kind)
        await play.kill()
        await play.check(held=HELD)


async def test_processes_killed_while_draining_are_detected(forks: ForkServer) -> None:
    async with scene(forks) as play:
        await play.enter_the_dying()
        await play.all_ready()
        await play.hold("unary")
        for actor in (
            play.first,
            play.dies("caller"),
            play.dies("callee"),
            play.dies("bystander"),
            play.dies("server"),
        ):
            await play.stage.ask(actor, "drain")
        await play.kill()
        await play.check(held=HELD)


async def test_processes_killed_while_leaving_are_detected(forks: ForkServer) -> None:
    async with scene(forks) as play:
        await play.enter_the_dying()
        await play.all_ready()
        leaving = [*play.dying, play.first]
        for actor in leaving:
            actor.is_to_end = True
            await play.stage.group.tell(actor, "leave")
        for actor, delay in zip(leaving, (*DELAYS, 0.0), strict=True):
            await play.stage.group.until(lambda actor=actor: "leaving" in actor.phases, PATIENCE, "them to leave")  # type: ignore[misc]
            await trio.sleep(delay)
            actor.signal(signal.SIGKILL)
        await play.check()
