"""The workloads of ``clients.py`` with rpcnet.

The variant is ``trio`` for ``scatter``, which has no deadline, like the Rust crate. It is ``asyncio`` for streams of
requests, and the folder of the source for files.
"""

import asyncio
import sys
import uuid
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any

import trio
from harness.messages import Item
from harness.ordinary_calls import DATACLASSES, TIMEOUT, Arguments, call_in_tasks
from harness.peering import AsyncioLoop
from peers.ordinary_rpcnet import serve
from peers.rpcnet_peer import TrioLoop

import rpcnet
import rpcnet.ext.asyncio
from cliff_cases.clients_calls import FILE_BYTES, ITEMS, LINES, PAYLOADS, SOURCE, answered_with, are_right, items_of


@rpcnet.service
class Echo:
    """Answers the calls of ``scatter``."""

    @rpcnet.rpc(idempotent=True)
    async def echo(self, data: bytes) -> bytes:
        return data


@rpcnet.service(asyncio=True)
class Intake:
    """Takes streams of requests, and files."""

    @rpcnet.rpc
    async def check(self, items: AsyncIterator[Item]) -> bool:
        return await are_right(items)

    @rpcnet.rpc
    async def upload(self, folder: str, blocks: AsyncIterator[bytes]) -> int:
        copy = Path(folder, uuid.uuid4().hex)
        await rpcnet.ext.asyncio.save_file(copy, blocks)
        return (await asyncio.to_thread(copy.stat)).st_size


async def with_scatter(echo: Echo, in_flight: int) -> list[bytes]:
    async with rpcnet.scatter(echo.echo, PAYLOADS, concurrency=in_flight) as results:
        return [result async for result in results]


async def with_tasks(echo: Echo, in_flight: int) -> list[bytes]:
    async def call_some() -> None:
        for number, payload in left:
            results[number] = await echo.echo(payload)

    results, left = [b""] * ITEMS, enumerate(PAYLOADS)
    await TrioLoop().together([call_some] * in_flight)
    return results


async def call_echo(address: str) -> None:
    async def call(workload: str, _: Sequence[Any]) -> list[bytes]:
        way, in_flight = workload.split()
        return await ways[way](echo, int(in_flight))

    ways = {"scatter": with_scatter, "tasks": with_tasks}
    workloads = {f"{way} {count}": answered_with(PAYLOADS) for way in ways for count in (64, 512)}
    async with rpcnet.connect_cluster([address]) as cluster:
        echo = cluster.stub(Echo)
        await call_in_tasks(TrioLoop(), DATACLASSES, call, workloads)


async def call_intake(address: str, folder: str) -> None:
    async def call(workload: str, _: Sequence[Any]) -> object:
        async with rpcnet.ext.asyncio.timeout(TIMEOUT):
            if workload == "upload":
                return await intake.upload(folder, rpcnet.read_file(Path(folder, SOURCE)))
            return await intake.check(items_of(Item) if workload == "generator" else [Item(*line) for line in LINES])

    workloads = {
        "generator": answered_with(expected=True),
        "list": answered_with(expected=True),
        "upload": answered_with(FILE_BYTES),
    }
    async with rpcnet.ext.asyncio.connect_cluster([address]) as cluster:
        intake = cluster.stub(Intake)
        await call_in_tasks(AsyncioLoop(), DATACLASSES, call, workloads)


def main(arguments: Arguments) -> None:
    match arguments.role, arguments.variant:
        case "serve", "trio":
            trio.run(serve, rpcnet.Node, Echo, trio.sleep_forever)
        case "serve", _:
            asyncio.run(serve(rpcnet.ext.asyncio.Node, Intake, asyncio.Event().wait))
        case _, "trio":
            trio.run(call_echo, arguments.address)
        case _:
            asyncio.run(call_intake(arguments.address, arguments.variant))


if __name__ == "__main__":
    main(Arguments(*sys.argv[1:]))
