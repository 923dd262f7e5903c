"""Ordinary calls with rpcnet and asyncio, and with the same protobuf messages as gRPC."""

import asyncio
import sys
from collections.abc import Sequence
from typing import Any

from harness.ordinary_calls import HOST, TIMEOUT, Arguments, announce, call_in_tasks, read_order, value_of
from harness.peering import AsyncioLoop
from harness.protobuf_messages import ANSWERS, MESSAGES, REQUESTS, pb

import rpcnet
from rpcnet.ext.asyncio import Node, connect_cluster


@rpcnet.service(asyncio=True)
class Store:
    """Each method takes one message, and returns one message."""

    @rpcnet.rpc(idempotent=True)
    async def get(self, request: pb.Key) -> pb.Value:
        return pb.Value(value=value_of(request.key, request.version))

    @rpcnet.rpc
    async def order(self, request: pb.Order) -> pb.Order:
        return MESSAGES.build_order(read_order(request))

    @rpcnet.rpc(idempotent=True)
    async def rows(self, request: pb.Count) -> pb.Rows:
        return MESSAGES.build_rows(request.count)


async def serve() -> None:
    async with Node("server", bind=f"{HOST}:0", services=[Store()]) as node:
        announce(node.address.rpartition(":")[2])
        await asyncio.Event().wait()


async def make_calls(address: str) -> None:
    async def call(method: str, arguments: Sequence[Any]) -> Any:
        return ANSWERS[method](await getattr(store, method)(REQUESTS[method](*arguments)))

    async with connect_cluster([address]) as cluster:
        store = cluster.stub(Store, timeout=TIMEOUT)
        await call_in_tasks(AsyncioLoop(), MESSAGES, call)


if __name__ == "__main__":
    command_line = Arguments(*sys.argv[1:])
    if command_line.role == "serve":
        asyncio.run(serve())
    else:
        asyncio.run(make_calls(command_line.address))
