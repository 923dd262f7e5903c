"""An application with keys, whose methods say where they run."""

import os
import uuid
from collections.abc import AsyncIterator, Iterator

import pydantic
import trio
from _worker_apps import folder, hold_the_gil

import rpcnet

INDEX = int(os.environ.get("RPCNET_WORKER_INDEX", "-1"))


class Order(pydantic.BaseModel):
    customer: uuid.UUID = pydantic.Field(uuid.UUID(int=7), alias="customerId")
    table: int = 0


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

    @rpcnet.rpc(key="room")
    def listen(self, room: str) -> Iterator[int]:
        yield INDEX

    @rpcnet.rpc(key="room")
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
