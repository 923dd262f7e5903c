"""Check membership in every run: the order of events, false deaths, and agreement in the end.

The rules of this file:

* Every start of every node has a subscriber from the beginning. Its events must be in order, and match the registry.
* A live node whose link has been undisturbed for the bound of the plan is not seen as dead. Without grave disturbances
  in that time, it is not even declared failed.
* A node that learns that another one has failed or left soon closes its connections with it, so that calls on it end.
* After an internal task was restarted, events may be repeated, as ``EventsDropped`` announces.
"""

from __future__ import annotations

import attrs
import trio
import trio.testing

import rpcnet
from rpcnet._net.rpc.session import Session
from rpcnet.events import NodeEvent, NodeInfo, NodeState

from .world import Load, Start, World

__all__ = ["Membership", "Tags"]

_GONE = (NodeState.FAILED, NodeState.LEFT)
_LOOK_EVERY = 1.0
_CUT_WITHIN = 0.6
"""Seconds; it takes a turn of the scheduler, which lags by 0.4 s at most."""
_CUT_LOOKS = 3


@attrs.define(eq=False)
class _Order:
    """The events of one subscriber about one node, and which event may follow."""

    known: NodeInfo | None = None
    is_uncertain: bool = False
    """Whether events were dropped, so that any event may follow."""

    def objection(self, event: NodeEvent) -> str | None:
        """Record the next event; return what is wrong with it, or None."""
        before, node, self.known = self.known, event.node, event.node
        if isinstance(event, rpcnet.NodeReaped):
            self.known = None
        if self.is_uncertain:
            self.is_uncertain = False
            return None
        if before is None:
            return None if isinstance(event, rpcnet.NodeJoined) else "before it joined"
        if (node.boot_id, node.incarnation) < (before.boot_id, before.incarnation):
            return "back in time"
        if node.boot_id == before.boot_id and node.meta_version < before.meta_version:
            return "with older tags"
        return _objection(event, before)


def _objection(event: NodeEvent, before: NodeInfo) -> str | None:
    match event:
        case rpcnet.NodeJoined():
            if before.state not in _GONE or event.node.boot_id == before.boot_id:
                return "although it was there"
        case rpcnet.NodeFailed() | rpcnet.NodeLeft():
            expected = NodeState.FAILED if isinstance(event, rpcnet.NodeFailed) else NodeState.LEFT
            if event.node.state is not expected or before.state is expected:
                return "although it had"
        case rpcnet.NodeRecovered():
            if event.node.boot_id != before.boot_id or before.state not in (NodeState.SUSPECT, NodeState.FAILED):
                return "although nothing was wrong with it"
        case rpcnet.NodeReplaced():
            if event.node.boot_id <= event.previous.boot_id:
                return "by an earlier boot"
    return None


@attrs.define(eq=False)
class _Subscriber:
    """The subscriber of one start of a node."""

    start: Start
    orders: dict[str, _Order] = attrs.field(factory=dict)


class Membership(Load):
    """The checks of membership, which are part of every run."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._subscribers: dict[Start, _Subscriber] = {}

    def started(self, start: Start) -> None:
        """Subscribe to the events of a node."""
        self._subscribers[start] = subscriber = _Subscriber(start)
        self.world.nursery.start_soon(self._listen, subscriber)

    async def _listen(self, subscriber: _Subscriber) -> None:
        async with subscriber.start.node.events() as events:
            async for event in events:
                self.world.counts["events"] += 1
                if isinstance(event, NodeEvent):
                    self._hear(subscriber, event)
                elif isinstance(event, rpcnet.EventsDropped):
                    for order in subscriber.orders.values():
                        order.is_uncertain = True

    def _hear(self, subscriber: _Subscriber, event: NodeEvent) -> None:
        order = subscriber.orders.setdefault(event.node.id, _Order())
        objection = order.objection(event)
        who, whom = subscriber.start.name, event.node.name
        if objection is not None:
            self.world.violate("event order", f"{who} was told {type(event).__name__} of {whom} {objection}: {event}")
        if isinstance(event, rpcnet.NodeFailed):
            self._judge(subscriber.start, event)
        if isinstance(event, (rpcnet.NodeFailed, rpcnet.NodeLeft)):
            self.world.nursery.start_soon(self._check_cut, subscriber.start, event.node)

    async def _check_cut(self, observer: Start, gone: NodeInfo) -> None:
        """Check that the connections with a departed node are closed."""
        endpoint = observer.node._running.endpoint
        open_ones = [session for session in endpoint.sessions() if _is_with(session, gone)]
        for _ in range(_CUT_LOOKS):
            await trio.sleep(_CUT_WITHIN / _CUT_LOOKS)
            open_ones = [session for session in open_ones if not session.is_closed]
            seen = observer.node.registry.get(gone.id)
            is_back = seen is not None and seen.state not in _GONE
            if not open_ones or is_back or observer.is_paused or not observer.is_up:
                return
        text = f"{observer.name} knows that {gone.name} has {gone.state.value}, and keeps {len(open_ones)} connections"
        self.world.violate("cut", text)

    def _judge(self, observer: Start, event: rpcnet.NodeFailed) -> None:
        """Check that a node that was declared failed had a recent fault."""
        subject = self._start_of(event.node)
        if subject is None or not subject.is_up or event.node.boot_id != boot_of(subject):
            return
        quiet = trio.current_time() - self.world.plan.bound
        if (
            max(
                self.world.disturbances.stable_since(subject.number),
                self.world.disturbances.stable_since(observer.number),
            )
            < quiet
        ):
            self.world.violate("false death", f"{observer.name} declared {subject.name} failed: {event.reason}")

    def _start_of(self, node: NodeInfo) -> Start | None:
        return next((start for start in self.world.current if start.name == node.name), None)

    async def run(self) -> None:
        """Check all views repeatedly until the plan ends."""
        while trio.current_time() < self.world.over_at:
            await trio.sleep(_LOOK_EVERY)
            for observer in self.world.up():
                for subject in self.world.up():
                    if observer is not subject:
                        self._look(observer, subject)

    def _look(self, observer: Start, subject: Start) -> None:
        world, now = self.world, trio.current_time()
        since = max(world.disturbances.quiet_since(observer.number, subject.number), observer.at, subject.at)
        if now - since < world.plan.bound:
            return
        seen = observer.node.registry.get(subject.name)
        if seen is None or seen.state in _GONE:
            state = "unknown" if seen is None else seen.state.value
            text = f"{observer.name} believes {subject.name} {state}, undisturbed for {now - since:.1f} s"
            world.violate("live and connected", text)

    async def settled(self) -> None:
        """Check that the events of every subscriber add up to its registry."""
        await trio.testing.wait_all_tasks_blocked()
        for subscriber in self._subscribers.values():
            if subscriber.start.is_up:
                self._compare(subscriber)

    def _compare(self, subscriber: _Subscriber) -> None:
        node = subscriber.start.node
        for info in node.registry.nodes():
            order = subscriber.orders.get(info.id)
            told = None if order is None else order.known
            if info.id != node.id and (told is None or _essence(told) != _essence(info)):
                text = f"{subscriber.start.name} was told {told}, and its registry says {info}"
                self.world.violate("events add up", text)


def _essence(info: NodeInfo) -> tuple[object, ...]:
    return info.boot_id, info.state, info.address, info.meta_version, dict(info.tags), info.services


def _is_with(session: Session, node: NodeInfo) -> bool:
    hello = session.peer_hello
    return session.peer_name == node.name and hello is not None and 0 < hello.boot_id <= node.boot_id


def boot_of(start: Start) -> int:
    """Return the boot id of a running node."""
    return start.node.membership.local.boot_id


class Tags(Load):
    """Nodes change their tags, and in the end all nodes know the latest ones."""

    async def run(self) -> None:
        """Change tags of nodes now and then."""
        count = 0
        while trio.current_time() < self.world.over_at:
            await trio.sleep(self.rng.expovariate(0.3 * self.world.plan.intensity))
            starts = self.world.up()
            if not starts:
                continue
            start = self.rng.choice(starts)
            count += 1
            size = self.rng.choice((1, 20, 20, 900))
            with trio.move_on_after(5):
                try:
                    tags = {"number": f"{count}".rjust(size, "0")}
                    await self.world.cluster.run_on(start.handle, start.node.update_tags, tags)
                except RuntimeError, trio.BrokenResourceError:
                    if start.is_up:
                        raise
            self.world.counts["tag updates"] += 1

    async def settled(self) -> None:
        """Check that all nodes know all tags."""
        await self.world.until(lambda: not self._differences(), within=self.world.plan.bound)
        for text in self._differences():
            self.world.violate("tags", text)

    def _differences(self) -> list[str]:
        return [
            f"{observer.name} believes the tags of {subject.name} to be {_short(seen)}, not {_short(subject.node.tags)}"
            for observer in self.world.up()
            for subject in self.world.up()
            if (seen := _tags(observer, subject)) != dict(subject.node.tags)
        ]


def _tags(observer: Start, subject: Start) -> dict[str, str] | None:
    info = observer.node.registry.get(subject.name)
    return None if info is None else dict(info.tags)


def _short(tags: object) -> str:
    return str(tags)[:80]
