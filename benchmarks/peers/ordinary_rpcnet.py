"""Ordinary calls with rpcnet: a node with default settings, and a client of its cluster.

The variant is the style of the caller, that of the handlers, and the kind of classes, as in ``trio,def,dataclasses``.
"""

import asyncio
import sys
from collections.abc import Sequence
from typing import Any

import trio
from harness.ordinary_calls import (
    DATACLASSES,
    HOST,
    MODELS,
    TIMEOUT,
    Arguments,
    Classes,
    announce,
    call_in_tasks,
    call_in_threads,
    read_order,
    value_of,
)
from harness.peering import AsyncioLoop

import rpcnet
from peers.rpcnet_peer import TrioLoop


def async_store(classes: Classes, *, is_asyncio: bool) -> type:
    @rpcnet.service(asyncio=is_asyncio)
    class Store:
        @rpcnet.rpc(idempotent=True)
        async def get(self, key: str, version: int) -> str:
            return value_of(key, version)

        @rpcnet.rpc
        async def order(self, order: classes.order) -> classes.order:
            return classes.build_order(read_order(order))

        @rpcnet.rpc(idempotent=True)
        async def rows(self, count: int) -> list[classes.row]:
            return classes.build_rows(count)

    return Store


def plain_store(classes: Classes) -> type:
    @rpcnet.service
    class Store:
        @rpcnet.rpc(idempotent=True)
        def get(self, key: str, version: int) -> str:
            return value_of(key, version)

        @rpcnet.rpc
        def order(self, order: classes.order) -> classes.order:
            return classes.build_order(read_order(order))

        @rpcnet.rpc(idempotent=True)
        def rows(self, count: int) -> list[classes.row]:
            return classes.build_rows(count)

    return Store


async def serve(node_class: Any, service: type, forever: Any) -> None:
    async with node_class("server", bind=f"{HOST}:0", services=[service()]) as node:
        announce(node.address.rpartition(":")[2])
        await forever()


async def call_from_trio(address: str, service: type, classes: Classes) -> None:
    async def call(method: str, arguments: Sequence[Any]) -> Any:
        with trio.fail_after(TIMEOUT):
            return await getattr(store, method)(*arguments)

    async with rpcnet.connect_cluster([address]) as cluster:
        store = cluster.stub(service)
        await call_in_tasks(TrioLoop(), classes, call)


async def call_from_asyncio(address: str, service: type, classes: Classes) -> None:
    from rpcnet.ext.asyncio import connect_cluster, timeout  # noqa: PLC0415 - the other styles do without

    async def call(method: str, arguments: Sequence[Any]) -> Any:
        async with timeout(TIMEOUT):
            return await getattr(store, method)(*arguments)

    async with connect_cluster([address]) as cluster:
        store = cluster.stub(service)
        await call_in_tasks(AsyncioLoop(), classes, call)


def call_blocking(address: str, service: type, classes: Classes) -> None:
    from rpcnet.ext.sync import connect_cluster  # noqa: PLC0415 - as above

    with connect_cluster([address]) as cluster:
        store = cluster.stub(service, timeout=TIMEOUT)
        call_in_threads(classes, lambda method, arguments: getattr(store, method)(*arguments))


def main(arguments: Arguments) -> None:
    caller, handler, kind = arguments.variant.split(",")
    classes = MODELS if kind == "pydantic" else DATACLASSES
    service = plain_store(classes) if handler == "def" else async_store(classes, is_asyncio=handler == "asyncio")
    if arguments.role == "serve" and handler == "asyncio":
        from rpcnet.ext.asyncio import Node  # noqa: PLC0415 - as above

        asyncio.run(serve(Node, service, asyncio.Event().wait))
    elif arguments.role == "serve":
        trio.run(serve, rpcnet.Node, service, trio.sleep_forever)
    elif caller == "trio":
        trio.run(call_from_trio, arguments.address, service, classes)
    elif caller == "asyncio":
        asyncio.run(call_from_asyncio(arguments.address, service, classes))
    else:
        call_blocking(arguments.address, service, classes)


if __name__ == "__main__":
    main(Arguments(*sys.argv[1:]))
