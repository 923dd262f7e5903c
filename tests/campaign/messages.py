"""Send user events and queries: in the order of each sender, without duplicates or forgeries.

The rules of this file:

* Events travel by gossip and may be lost. They must all arrive only if there was no fault.
* Each start of a node receives a query at most once. The answers are those that the nodes gave.
* A query ends in time. It gets an answer from every node to which the sender has had an undisturbed link.
"""

from __future__ import annotations

import attrs
import trio

import rpcnet

from .world import Load, Start, World

__all__ = ["Messages"]

_LATE = 1.0
_EVENT = "news"
_QUESTION = "who"


@attrs.define(eq=False)
class _Listener:
    """The messages that one start of a node has received."""

    start: Start
    latest: dict[tuple[str, int], int] = attrs.field(factory=dict)
    """The number of the latest event of each start of a sender."""
    told: set[bytes] = attrs.field(factory=set)
    asked: set[tuple[str, int, int]] = attrs.field(factory=set)


class Messages(Load):
    """Sends random events and queries."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._published: dict[bytes, Start] = {}
        self._listeners: list[_Listener] = []
        self._count = 0

    def started(self, start: Start) -> None:
        """Subscribe to the messages of a node."""
        listener = _Listener(start)
        self._listeners.append(listener)
        self.world.nursery.start_soon(self._listen, listener)

    # --- at the receivers

    async def _listen(self, listener: _Listener) -> None:
        async with listener.start.node.events(rpcnet.UserEvent, rpcnet.QueryReceived) as events:
            async for event in events:
                match event:
                    case rpcnet.UserEvent():
                        self._hear(listener, event)
                    case rpcnet.QueryReceived():
                        self._be_asked(listener, event)

    def _hear(self, listener: _Listener, event: rpcnet.UserEvent) -> None:
        world, who = self.world, listener.start.name
        world.counts["messages"] += 1
        before = listener.latest.get((event.sender, event.boot_id), 0)
        listener.latest[event.sender, event.boot_id] = event.number
        if event.number <= before:
            world.violate("message order", f"{who} heard number {event.number} of {event.sender} after {before}")
        if event.payload in listener.told:
            world.violate("message order", f"{who} heard {event.payload!r} twice")
        listener.told.add(event.payload)
        sender = self._published.get(event.payload)
        if event.name != _EVENT or sender is None or sender.node.id != event.sender:
            world.violate("message content", f"{who} heard {event}, which nobody published")

    def _be_asked(self, listener: _Listener, event: rpcnet.QueryReceived) -> None:
        question = event.sender, event.boot_id, event.number
        if question in listener.asked:
            self.world.violate("message order", f"{listener.start.name} was asked twice: {event}")
        listener.asked.add(question)
        self.world.nursery.start_soon(self._answer, listener.start, event)

    async def _answer(self, start: Start, event: rpcnet.QueryReceived) -> None:
        try:
            await start.node.respond(event, answer_of(start.name, event.payload))
        except rpcnet.DeadlineExceeded:
            pass
        except RuntimeError:
            if start.is_up:
                raise

    # --- at the senders

    async def run(self) -> None:
        """Send events and queries until the plan ends, and wait for the last answer."""
        world = self.world
        async with trio.open_nursery() as nursery:
            while trio.current_time() < world.over_at:
                await trio.sleep(self.rng.expovariate(1.0 * world.plan.intensity))
                starts = world.up()
                if starts:
                    start = self.rng.choice(starts)
                    self._count += 1
                    nursery.start_soon(self.rng.choice((self._publish, self._publish, self._ask)), start, self._count)

    async def _publish(self, start: Start, count: int) -> None:
        payload = f"{start.name} {count} ".encode().ljust(self.rng.choice((1, 400)), b".")
        self._published[payload] = start
        with start.inside(), trio.move_on_after(10):
            try:
                await start.node.publish(_EVENT, payload)
            except RuntimeError:
                if start.is_up:
                    raise

    async def _ask(self, start: Start, count: int) -> None:
        begun = trio.current_time()
        collected: list[rpcnet.QueryAnswers] = []
        seconds = self.rng.choice((1.0, 4.0, 8.0))
        question = f"{start.name} {count}".encode()
        try:
            with start.inside():
                collected.append(await start.node.query(_QUESTION, question, timeout=seconds))
        except RuntimeError:
            if start.is_up:
                raise
        for answers in collected:  # none, if the node has ended meanwhile
            self._check_answers(start, begun, seconds, question, answers)

    def _check_answers(
        self, start: Start, begun: float, seconds: float, question: bytes, answers: rpcnet.QueryAnswers
    ) -> None:
        world = self.world
        world.counts["queries"] += 1
        took = trio.current_time() - begun
        if took > seconds + _LATE:
            world.violate("query time", f"a query of {start.name} for {seconds} s took {took:.3f} s")
        for name, answer in answers.items():
            if answer != answer_of(name, question):
                world.violate("message content", f"{start.name} asked {question!r}, and {name} answered {answer!r}")
        if seconds >= 4.0:
            self._check_answered(start, begun, set(answers))

    def _check_answered(self, asker: Start, begun: float, answered: set[str]) -> None:
        world = self.world
        for start in world.up():
            since = world.disturbances.quiet_since(asker.number, start.number)
            if start is not asker:
                since = max(since, asker.at, start.at) + world.plan.bound
            is_quiet = asker.is_up and since < begun
            if (
                is_quiet
                and world.plan.loss <= 0.3
                and start.name not in answered
                and "supervision" not in self._loads()
            ):
                world.violate("answers", f"{asker.name} asked at {begun:.3f} and {start.name} did not answer")

    def _loads(self) -> list[str]:
        return [type(load).__name__.lower() for load in self.world.loads]

    async def settled(self) -> None:
        """Check that every node has received every event, if there was no fault."""
        world = self.world
        if world.plan.faults or world.plan.loss or "supervision" in self._loads():
            return
        await trio.sleep(5)
        for listener in self._listeners:
            missing = self._published.keys() - listener.told
            if missing:
                world.violate("messages arrive", f"{listener.start.name} did not hear {sorted(missing)[:3]}")


def answer_of(name: str, question: bytes) -> bytes:
    """Return the correct answer of a node."""
    return name.encode() + b" heard " + question
