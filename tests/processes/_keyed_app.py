"""An application with keys, whose methods say where they run."""

import os
import time
import uuid
from collections.abc import AsyncIterator, Iterator

import pydantic
import trio
from _worker_apps import folder, hold_the_gil

import rpcnet
import rpcnet.ext.sync

INDEX = int(os.environ.get("RPCNET_WORKER_INDEX", "-1"))


class Order(pydantic.BaseModel):
    customer: uuid.UUID = pydantic.Field(uuid.UUID(int=7), alias="customerId")
    table: int = pydantic.Field(0, validation_alias=pydantic.AliasChoices("table", pydantic.AliasPath("seat", "table")))


@rpcnet.service
class Rooms:
    @rpcnet.rpc(key="room")
    async def where(self, room: str = "lobby", padding: bytes = b"") -> int:
        return INDEX

    @rpcnet.rpc(key="number")
    def numbered(self, note: str = "", number: pydantic.PositiveInt = 1) -> int:
        return INDEX

    @rpcnet.rpc(key="order.customer")
    async def order(self, order: Order) -> int:
        return INDEX

    @rpcnet.rpc(key="order.table")
    async def serve(self, order: Order | None) -> int:
        return INDEX

    @rpcnet.rpc(key="room", end_if_moved=False)
    def listen(self, room: str) -> Iterator[int]:
        yield INDEX

    @rpcnet.rpc(key="room", end_if_moved=False)
    async def talk(self, lines: AsyncIterator[str], room: str) -> AsyncIterator[int]:
        yield INDEX

    @rpcnet.rpc
    async def plain(self) -> tuple[int, dict[str, str]]:
        return INDEX, dict(rpcnet.current_call().metadata)

    @rpcnet.rpc(key="room", spill_over=2)
    async def stay(self, room: str) -> AsyncIterator[int]:
        yield INDEX
        await trio.sleep_forever()

    @rpcnet.rpc(key="room")
    async def block(self, room: str) -> int:
        hold_the_gil(room)
        return INDEX

    @rpcnet.rpc(key="room")
    async def set_ready(self, room: str, ready: bool) -> None:
        rpcnet.current_call().node.health.set_ready(ready)

    def __enter__(self):
        if (folder() / f"broken {INDEX}").exists():
            raise RuntimeError("no model")

    def __exit__(self, *error):
        pass


@rpcnet.service
class Chat:
    @rpcnet.rpc(key="room", end_if_moved=True)
    async def listen(self, room: str) -> AsyncIterator[int]:
        yield os.getpid()
        await trio.sleep_forever()

    @rpcnet.rpc(key="room", end_if_moved=True, idempotent=True)
    async def wait_until_owned_by(self, room: str, index: int) -> str:
        (folder() / f"waits in {INDEX}").touch()
        if index != INDEX:
            await trio.sleep_forever()
        return rpcnet.current_node().name

    @rpcnet.rpc(key="room")
    async def where(self, room: str) -> int:
        return os.getpid()

    @rpcnet.rpc(key="room")
    async def block(self, room: str) -> None:
        hold_the_gil(room)

    @rpcnet.rpc(key="room")
    async def set_ready(self, room: str, ready: bool) -> None:
        rpcnet.current_node().health.set_ready(ready)

    @rpcnet.rpc
    async def owners_in_task(self, room: str) -> list[str]:
        return [node.name for node in rpcnet.current_node().workers.owners(Chat, room)]

    @rpcnet.rpc
    def owners_in_thread(self, room: str) -> list[list[str]]:
        registries = (rpcnet.current_node().workers, rpcnet.ext.sync.current_node().workers)
        return [[node.name for node in workers.owners(Chat, room)] for workers in registries]

    def __enter__(self):
        while (folder() / f"slow {INDEX}").exists():
            time.sleep(0.01)

    def __exit__(self, *error):
        pass
