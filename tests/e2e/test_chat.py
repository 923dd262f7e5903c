"""The example chat, in virtual time and in real terminals."""

from __future__ import annotations

import os
import pty
import random
import re
import secrets
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import attrs
import pytest
import trio
from _launched import PATIENCE, ROOT
from hypothesis import given
from hypothesis import strategies as st

import rpcnet
from _ports import free_address
from examples.chat.history import History, Message
from examples.chat.talk import Talk
from rpcnet.testing import SimulatedCluster, SimulatedNode, random_schedule, run

MEETING = "10.0.0.1:7946"
"""The address of the first one to come."""


@attrs.define(eq=False)
class Participant:
    """A participant of a simulated chat."""

    handle: SimulatedNode
    talk: Talk
    heard: list[str]

    def say(self, text: str) -> None:
        self.talk.hear(Message(self.talk.history.clock + 1, self.handle.name, 0, "lounge", text))


@attrs.define(eq=False)
class Chat:
    """All participants."""

    cluster: SimulatedCluster
    nursery: trio.Nursery
    people: list[Participant] = attrs.field(factory=list)
    made: dict[str, tuple[Talk, list[str]]] = attrs.field(factory=dict)

    async def join(self, count: int) -> None:
        config = rpcnet.NodeConfig.local()
        for handle in await self.cluster.start(count, services=self._make, seeds=[MEETING], config=config):
            self._sit_down(handle)

    async def come_back(self, handle: SimulatedNode) -> None:
        await self.cluster.bounce(handle, seeds=[MEETING])
        self._sit_down(handle)

    def _make(self, name: str) -> list[object]:
        heard: list[str] = []
        self.made[name] = Talk(lambda message: heard.append(message.text)), heard
        return [self.made[name][0]]

    def _sit_down(self, handle: SimulatedNode) -> None:
        self.people.append(Participant(handle, *self.made[handle.name]))
        self.nursery.start_soon(self._take_part, self.people[-1])

    async def _take_part(self, person: Participant) -> None:
        try:
            await self.cluster.run_on(person.handle, person.talk.keep_linked, person.handle.node)
        except trio.BrokenResourceError:
            self.people.remove(person)

    async def all_heard(self, *texts: str) -> None:
        """Wait until every participant has received each of these messages once."""
        with trio.move_on_after(30):
            while any(sorted(person.heard) != sorted(texts) for person in self.people):  # noqa: ASYNC110 - virtual time
                await trio.sleep(0.1)
        assert {person.handle.name: sorted(person.heard) for person in self.people} == {
            person.handle.name: sorted(texts) for person in self.people
        }
        assert len({tuple(person.talk.history) for person in self.people}) == 1


def simulate(scenario: Callable[[Chat], Awaitable[None]], *, seed: int = 1, people: int = 3) -> None:
    async def whole(cluster: SimulatedCluster) -> None:
        async with trio.open_nursery() as nursery:
            chat = Chat(cluster, nursery)
            await chat.join(people)
            await cluster.converged()
            await scenario(chat)
            nursery.cancel_scope.cancel()

    run(whole, seed=seed)


@pytest.mark.slow
def test_every_participant_gets_each_message_once_and_newcomers_get_the_history() -> None:
    async def scenario(chat: Chat) -> None:
        for person in chat.people:
            person.say(f"I am {person.handle.name}")
        await chat.all_heard("I am n0", "I am n1", "I am n2")
        await chat.join(1)
        await chat.all_heard("I am n0", "I am n1", "I am n2")
        assert chat.people[3].heard == [message.text for message in chat.people[0].talk.history]

    simulate(scenario)


@pytest.mark.slow
def test_a_message_reaches_everyone_even_if_its_author_is_killed_while_sending() -> None:
    async def scenario(chat: Chat) -> None:
        author, friend, stranger = chat.people
        await trio.sleep(2)
        chat.cluster.partition(author.handle, stranger.handle)
        author.say("goodbye")
        await trio.sleep(0.1)
        await chat.cluster.crash(author.handle)
        await chat.all_heard("goodbye")
        assert chat.people == [friend, stranger]

    simulate(scenario)


@pytest.mark.slow
def test_both_sides_of_a_partition_exchange_missed_messages(rpcnet_seed: int) -> None:
    async def scenario(chat: Chat) -> None:
        rng = random.Random(rpcnet_seed)
        texts = [str(number) for number in range(20)]
        chat.cluster.set_loss(None, None, 0.1)
        for number, text in enumerate(texts):
            if number == 5:
                one, *others = rng.sample(chat.people, 3)
                chat.cluster.partition(one.handle, [other.handle for other in others])
            if number == 15:
                chat.cluster.repair()
            rng.choice(chat.people).say(text)
            await trio.sleep(rng.uniform(0, 3))
        await chat.cluster.converged(within=60)
        await chat.all_heard(*texts)

    simulate(scenario, seed=rpcnet_seed)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10))
def test_a_message_that_has_reached_one_participant_reaches_all_after_a_random_schedule(seed: int) -> None:
    people: dict[str, tuple[Talk, list[str]]] = {}

    async def program(name: str) -> None:
        heard: list[str] = []
        talk = Talk(lambda message: heard.append(message.text))
        people[name] = talk, heard
        async with rpcnet.Node(name, seeds=[MEETING], services=[talk], config=rpcnet.NodeConfig.local()) as node:
            await talk.keep_linked(node)

    async def scenario(cluster: SimulatedCluster) -> None:
        rng = random.Random(seed)
        hosts = [await cluster.spawn(program, name, name=name) for name in ("ann", "bob", "carl", "dora")]
        await cluster.converged()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cluster.play, random_schedule(seed, nodes=len(hosts), seconds=25))
            for number in range(50):
                await trio.sleep(0.5)
                host = rng.choice(hosts)
                if host.is_running:
                    Participant(host, *people[host.name]).say(str(number))
        await cluster.converged(within=60)
        chat = Chat(cluster, nursery, [Participant(host, *people[host.name]) for host in hosts])
        await chat.all_heard(*{text for person in chat.people for text in person.heard})

    run(scenario, seed=seed)


def test_a_message_that_arrives_while_a_link_is_ending_is_shown_and_forwarded() -> None:
    heard: list[Message] = []
    talk = Talk(heard.append)
    message = Message(1, "ann", 0, "lounge", "hello")
    with talk._outbox() as ending, talk._outbox() as healthy:
        ending.close()  # A call closes its stream of requests before its caller learns that the call has ended.
        talk.hear(message)
        assert heard == [healthy.receive_nowait()] == [message]


@pytest.mark.slow
def test_a_slow_reader_delays_nobody_and_catches_up() -> None:
    async def scenario(chat: Chat) -> None:
        author, _, sleeper = chat.people
        await trio.sleep(2)
        chat.cluster.pause(sleeper.handle)
        for number in range(1800):
            author.say(f"{number} {'x' * 300}")
        await trio.sleep(1)
        chat.cluster.resume(sleeper.handle)
        await trio.sleep(20)
        assert len({tuple(person.talk.history) for person in chat.people}) == 1
        assert sleeper.heard[-1].startswith("1799 ")
        assert len(tuple(sleeper.talk.history)) == 500

    simulate(scenario)


@pytest.mark.slow
def test_the_first_participant_can_leave_and_gets_the_history_when_it_returns() -> None:
    async def scenario(chat: Chat) -> None:
        first = chat.people[0]
        first.say("one")
        await chat.all_heard("one")
        await chat.cluster.stop(first.handle)
        await trio.sleep(1)
        chat.people[0].say("two")
        await chat.all_heard("one", "two")
        await chat.come_back(first.handle)
        await chat.cluster.converged(within=15)
        await chat.all_heard("one", "two")
        assert len(chat.people) == 3

    simulate(scenario)


@pytest.mark.slow
def test_a_participant_with_many_connections_leaves_immediately() -> None:
    async def scenario(chat: Chat) -> None:
        await trio.sleep(2)
        begun = trio.current_time()
        for person in tuple(chat.people):
            await chat.cluster.stop(person.handle)
        assert trio.current_time() - begun < 3

    simulate(scenario)


MESSAGES = st.builds(Message, st.integers(1, 9), st.sampled_from("ab"), st.just(0), st.just(""), st.sampled_from("xy"))


@given(st.lists(MESSAGES, max_size=20), st.randoms(use_true_random=False))
def test_the_history_does_not_depend_on_the_order_of_arrival(messages: list[Message], rng: random.Random) -> None:
    first, second = History(size=5), History(size=5)
    shuffled = rng.sample(messages, len(messages)) + messages
    assert sum(map(first.add, messages)) >= min(5, len(set(messages)))
    for message in shuffled:
        second.add(message)
    assert list(first) == list(second) == sorted(set(messages))[-5:]


@attrs.define(eq=False)
class Screen:
    """A terminal with a user."""

    process: trio.Process
    keyboard: int
    seen: str = ""
    looked: trio.Event = attrs.field(factory=trio.Event)

    async def look(self) -> None:
        while True:
            await trio.lowlevel.wait_readable(self.keyboard)
            try:
                self.seen += os.read(self.keyboard, 4096).decode()
            except OSError:  # the last process has left the terminal
                return
            self.looked.set()
            self.looked = trio.Event()

    def type(self, keys: str) -> None:
        os.write(self.keyboard, keys.encode())

    async def shows(self, pattern: str) -> None:
        """Wait for a matching line; drop everything up to it."""
        while (found := re.search(rf"\x1b\[K{pattern}\r\n", self.seen)) is None:
            await self.looked.wait()
        self.seen = self.seen[found.end() :]


@asynccontextmanager
async def terminal(*command: str, environment: dict[str, str]) -> AsyncIterator[Screen]:
    """Run ``python -m examples.chat`` in its own terminal, where Ctrl-C works as in a real one."""
    keyboard, screen = pty.openpty()
    process = await trio.lowlevel.open_process(
        ["setsid", "--ctty", "--wait", sys.executable, "-m", "examples.chat", *command],
        stdin=screen,
        stdout=screen,
        stderr=subprocess.STDOUT,
        cwd=ROOT,
        env=environment,
    )
    os.close(screen)
    try:
        async with trio.open_nursery() as nursery:
            shown = Screen(process, keyboard)
            nursery.start_soon(shown.look)
            yield shown
            nursery.cancel_scope.cancel()
    finally:
        process.kill()
        with trio.CancelScope(shield=True):
            await process.wait()
        os.close(keyboard)


@pytest.mark.slow
async def test_three_terminals_exchange_messages_and_show_joins_and_leaves() -> None:
    environment = {**os.environ, "RPCNET_SECRET": secrets.token_urlsafe(32)}
    address = free_address()
    meeting = ("--meeting", address)
    with trio.fail_after(PATIENCE):
        async with terminal("ann", *meeting, environment=environment) as ann:
            await ann.shows(r"\* you are ann, in lounge\. .*")
            ann.type("is anybody there?\n")
            await ann.shows(r"ann: is anybody there\?")
            async with terminal("bob", *meeting, environment=environment) as bob:
                await bob.shows(r"ann: is anybody there\?")
                await ann.shows(r"\* bob is here, in lounge")
                ann.type("hal")
                bob.type("yes\x1b[2J\n/join garden\n/wave\n")
                await ann.shows(r"bob: yes\[2J")  # and her screen was not cleared
                ann.type("\x12lo\n")  # Ctrl-R shows the text typed before another participant's line arrived
                await ann.shows(r"ann: hallo")
                await ann.shows(r"\* bob is in garden now")
                await ann.shows(r"\* bob waves to everybody")
                bob.type("/who\n")
                await bob.shows(r"\* ann in lounge, bob in garden")
                os.kill(bob.process.pid, signal.SIGKILL)
                await ann.shows(r"\* bob is gone without a word")
            ann.type("\x03")
            assert await ann.process.wait() == 0
