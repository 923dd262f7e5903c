"""Chat rooms that stay with their key: the subscribers follow a room when it moves, and its messages survive the move.

The name of a room is the key of its calls, so they all reach the room's *owner*. The node that is next in the key's
order, the *second owner*, has a copy. That node was the owner before a join, and becomes the owner after a failure.
The service also works in worker processes: ``rpcnet run examples.rooms:Rooms --workers 2``.

What this cannot promise:

* While nodes disagree about the members, two nodes or none may act as the owner. A copy is not a lock, so this only
  works for state that can be merged, such as a set of messages. It could not sell the last ticket only once.
* A subscriber hears nothing between a move and its new subscription, which takes seconds after a crash. It misses no
  message only because each response is the whole room. For the same reason, this design only suits small rooms.
* A message is lost if its owner fails before the copy is made, and a room is lost if both owners fail within seconds.
"""

import math
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field

import trio

import rpcnet

MAX_MESSAGES = 50
"""How many of its latest messages a room keeps."""
MAX_ROOMS = 500
"""How many rooms a process accepts. It never forgets a room."""
COPY_TIMEOUT = 1.0
"""The seconds after which a call continues without a silent owner."""
COPY_INTERVAL = 5.0
"""The seconds after which all rooms are copied without an event. A restarted worker process causes no event."""


@dataclass(frozen=True, order=True)
class Message:
    """The sender sets the time, so a message that arrives twice is only stored once."""

    sent_at: float
    text: str


@dataclass
class Room:
    """The messages of one room, the oldest first."""

    messages: list[Message] = field(default_factory=list)
    changed: trio.Event = field(default_factory=trio.Event)

    def merge(self, messages: list[Message]) -> None:
        """Add the messages that are new, and wake the subscribers if there are any."""
        merged = sorted({*self.messages, *messages})[-MAX_MESSAGES:]
        if merged != self.messages:
            self.messages = merged
            self.changed.set()
            self.changed = trio.Event()


@rpcnet.service
class Rooms:
    """The rooms that one process stores."""

    def __init__(self) -> None:
        self.rooms: dict[str, Room] = {}
        self._exit_stack = AsyncExitStack()

    async def __aenter__(self) -> None:
        nursery = await self._exit_stack.enter_async_context(trio.open_nursery())
        nursery.start_soon(self._keep_copies)
        self._exit_stack.callback(nursery.cancel_scope.cancel)

    async def __aexit__(self, *exception: object) -> None:
        await self._exit_stack.aclose()

    @rpcnet.rpc(key="name", idempotent=True)
    async def say(self, name: str, message: Message) -> None:
        """Add a message to a room."""
        self._room(name).merge([message])
        await self._copy(name)

    @rpcnet.rpc(key="name", end_if_moved=True)
    async def listen(self, name: str) -> AsyncIterator[list[Message]]:
        """Yield the messages of a room now and after each change. Raise ``Unavailable`` when the room moves."""
        room = self._room(name)
        await self._copy(name)  # This process may have just become the owner.
        while True:
            changed = room.changed
            yield room.messages
            await changed.wait()

    @rpcnet.rpc(key="name", idempotent=True)
    async def exchange(self, name: str, messages: list[Message]) -> list[Message]:
        """Merge the copy of another process, and return the result."""
        room = self._room(name)
        room.merge(messages)
        return room.messages

    def _room(self, name: str) -> Room:
        if name not in self.rooms and len(self.rooms) >= MAX_ROOMS:
            raise rpcnet.ResourceExhausted(f"a process stores at most {MAX_ROOMS} rooms")
        return self.rooms.setdefault(name, Room())

    async def _copy(self, name: str) -> None:
        """Exchange the messages of a room with its first two owners."""
        node = rpcnet.current_node()
        room = self.rooms[name]

        async def exchange_with(owner: rpcnet.NodeInfo) -> None:
            stub = node.stub(Rooms, node=owner.id, timeout=COPY_TIMEOUT)
            with suppress(rpcnet.StatusError, rpcnet.NoWorkers):  # The next round of copies tries again.
                room.merge(await stub.exchange(name, room.messages))

        async with trio.open_nursery() as nursery:
            # This node is not skipped, because the room may belong to another of its worker processes by now.
            for owner in node.workers.owners(Rooms, name)[:2]:
                nursery.start_soon(exchange_with, owner)

    async def _keep_copies(self) -> None:
        """Copy all rooms to their owners whenever these may have changed."""
        async with rpcnet.current_node().events() as events:
            while True:
                with trio.move_on_after(COPY_INTERVAL):
                    if await anext(events, None) is None:
                        return  # The node has ended.
                async with trio.open_nursery() as nursery:
                    for name in self.rooms:
                        nursery.start_soon(self._copy, name)


async def follow(rooms: Rooms, name: str, show: Callable[[list[Message]], object]) -> None:
    """Show a room after each change, wherever it moves. This runs until cancelled."""
    while True:
        with suppress(rpcnet.Unavailable, rpcnet.NoWorkers):
            async with rooms.listen(name) as changes:
                async for messages in changes:
                    show(messages)
        await trio.sleep(0.1)


async def main() -> None:
    """Follow a room while its owner leaves."""
    show, shown = trio.open_memory_channel[list[Message]](math.inf)
    async with rpcnet.Node("a", services=[Rooms()]) as a, trio.open_nursery() as nursery:
        rooms = a.stub(Rooms)
        async with rpcnet.Node("b", seeds=[a.address], services=[Rooms()]):
            await a.registry.wait_for(2)
            print("the owner is", a.workers.owners(Rooms, "garden")[0].name)
            nursery.start_soon(follow, rooms, "garden", show.send_nowait)
            await rooms.say("garden", Message(time.time(), "hello"))
        await rooms.say("garden", Message(time.time(), "still here"))
        print("the owner is", a.workers.owners(Rooms, "garden")[0].name)
        async for messages in shown:
            if len(messages) == 2:
                print([message.text for message in messages])
                nursery.cancel_scope.cancel()


if __name__ == "__main__":
    trio.run(main)
