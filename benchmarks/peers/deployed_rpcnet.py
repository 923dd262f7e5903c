"""The calls of ``ordinary_rpcnet.py`` with pydantic models, and with the layers that the variant names."""

from __future__ import annotations

import asyncio
import sys
from functools import partial
from typing import Any

import trio
from harness.layers import HEADER, Layers, tracer_provider
from harness.ordinary_calls import MODELS, Arguments, Call, call_in_tasks, call_in_threads
from harness.peering import AsyncioLoop, Loop

import rpcnet
import rpcnet.ext.asyncio
import rpcnet.ext.sync
from peers.ordinary_rpcnet import async_store, plain_store, serve
from peers.rpcnet_peer import TrioLoop
from rpcnet.ext.opentelemetry import Tracing


def adding_token(layers: Layers) -> Any:
    def hook(call: rpcnet.ClientCall) -> None:
        call.metadata[HEADER] = layers.token

    async def middleware(call: rpcnet.ClientCall, proceed: rpcnet.Proceed) -> object:
        call.metadata[HEADER] = layers.token
        return await proceed()

    return rpcnet.hook(hook) if layers.has_hooks else middleware


def checking_token(layers: Layers) -> Any:
    def hook(call: rpcnet.ServerCall) -> None:
        if call.metadata.get(HEADER) != layers.token:
            raise rpcnet.Unauthenticated("invalid token")

    async def middleware(call: rpcnet.ServerCall, proceed: rpcnet.Proceed) -> object:
        if call.metadata.get(HEADER) != (await layers.look_up() if layers.looks_up else layers.token):
            raise rpcnet.Unauthenticated("invalid token")
        return await proceed()

    if layers.looks_up:
        return rpcnet.ext.asyncio.middleware(middleware)
    return rpcnet.hook(hook) if layers.has_hooks else middleware


def run_server(layers: Layers, service: type, middleware: list[Any]) -> None:
    if layers.style == "asyncio":
        asyncio.run(serve(partial(rpcnet.ext.asyncio.Node, middleware=middleware), service, asyncio.Event().wait))
    else:
        trio.run(serve, partial(rpcnet.Node, middleware=middleware), service, trio.sleep_forever)


def run_client(layers: Layers, service: type, middleware: list[Any], address: str) -> None:
    def through(cluster: Any) -> Call:
        store = cluster.stub(service, timeout=layers.timeout)
        return lambda method, arguments: getattr(store, method)(*arguments)

    async def call(connect: Any, loop: Loop) -> None:
        async with connect([address], middleware=middleware) as cluster:
            await call_in_tasks(loop, MODELS, through(cluster))

    if layers.style == "asyncio":
        asyncio.run(call(rpcnet.ext.asyncio.connect_cluster, AsyncioLoop()))
    elif layers.style == "trio":
        trio.run(call, rpcnet.connect_cluster, TrioLoop())
    else:
        with rpcnet.ext.sync.connect_cluster([address], middleware=middleware) as cluster:
            call_in_threads(MODELS, through(cluster))


def main(arguments: Arguments) -> None:
    layers, is_server = Layers.of(arguments), arguments.role == "serve"
    style = layers.style
    service = plain_store(MODELS) if style == "blocking" else async_store(MODELS, is_asyncio=style == "asyncio")
    middleware = [Tracing(tracer_provider())] if layers.has_traces else []
    if layers.token:
        middleware.append(checking_token(layers) if is_server else adding_token(layers))
    if is_server:
        run_server(layers, service, middleware)
    else:
        run_client(layers, service, middleware, arguments.address)


if __name__ == "__main__":
    main(Arguments(*sys.argv[1:]))
