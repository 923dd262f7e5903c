"""A chat without any history, whose subscribers follow their rooms, and traffic that counts its lost messages."""

import contextlib
import itertools
import math
import os
from collections import defaultdict
from collections.abc import AsyncIterator

import pydantic
import trio

import rpcnet

ROOMS = [f"room {number}" for number in range(24)]
FOLLOWS = {"end_if_moved": True}


class Ticket(pydantic.BaseModel):
    room: str

    @pydantic.field_validator("room")
    @classmethod
    def in_upper_case(cls, room):
        return room.upper()


@rpcnet.service
class Chat:
    def __init__(self) -> None:
        self.listeners = defaultdict(dict)

    @rpcnet.rpc(key="room", **FOLLOWS)
    async def listen(self, room: str | None) -> AsyncIterator[int | str]:
        send, receive = trio.open_memory_channel(math.inf)
        self.listeners[room][send] = None
        try:
            yield rpcnet.current_node().name
            async for message in receive:
                yield message
        finally:
            del self.listeners[room][send]

    @rpcnet.rpc(key="room")
    async def say(self, room: str, message: int) -> None:
        for send in self.listeners[room]:
            send.send_nowait(message)

    @rpcnet.rpc(key="room")
    async def pid(self, room: str) -> int:
        return os.getpid()

    @rpcnet.rpc(key="room", end_if_moved=False)
    async def stay(self, room: str) -> AsyncIterator[str]:
        yield rpcnet.current_node().name
        await trio.sleep_forever()

    @rpcnet.rpc(key="ticket.room", **FOLLOWS)
    async def enter(self, ticket: Ticket) -> AsyncIterator[str]:
        yield rpcnet.current_node().name
        await trio.sleep_forever()

    @rpcnet.rpc(key="room", idempotent=True, **FOLLOWS)
    async def poll(self, room: str, seconds: float) -> str:
        await trio.sleep(seconds)
        return rpcnet.current_node().name

    @rpcnet.rpc(key="room", concurrency=1, **FOLLOWS)
    async def alone(self, room: str) -> None:
        self.listeners["alone"][room] = None
        await trio.sleep_forever()

    @rpcnet.rpc
    async def relay(self, room: str) -> None:
        async with rpcnet.current_node().stub(Chat).listen(room) as messages:
            async for _ in messages:
                pass


class Traffic:
    """One subscriber for each room, and two messages per second for each room from other clients."""

    def __init__(self, readers, writers):
        self._readers, self._writers = readers, writers
        self.sent = {room: [] for room in ROOMS}
        self.received = {room: set() for room in ROOMS}

    def start(self, nursery):
        for index, room in enumerate(ROOMS):
            nursery.start_soon(self._subscribe, self._readers[index % len(self._readers)].stub(Chat), room)
            writer = self._writers[index // 2 % len(self._writers)].stub(Chat, timeout=1)
            nursery.start_soon(self._write, nursery, writer, room, index / len(ROOMS) / 2)

    async def _subscribe(self, chat, room):
        while True:
            with contextlib.suppress(rpcnet.Unavailable, rpcnet.NoWorkers):
                async with chat.listen(room) as messages:
                    async for message in messages:
                        self.received[room].add(message)
            await trio.sleep(0.05)

    async def _write(self, nursery, chat, room, offset):
        async def say(number):
            with contextlib.suppress(rpcnet.Unavailable, rpcnet.NoWorkers, rpcnet.DeadlineExceeded):
                await chat.say(room, number)  # A failed message counts as lost too.

        await trio.sleep(1 + offset)
        for number in itertools.count():
            self.sent[room].append((trio.current_time(), number))
            nursery.start_soon(say, number)
            await trio.sleep(0.5)

    def share_lost(self, since, until):
        sent = [(room, number) for room in ROOMS for at, number in self.sent[room] if since <= at < until]
        return sum(number not in self.received[room] for room, number in sent) / len(sent)
