"""The workloads of ``clients.py`` with grpc.aio, protobuf and TLS. For files, the variant is their folder.

A file costs the same work on the disk as with rpcnet: threads read and write it in blocks of the same size, and the
copy is synced and renamed.
"""

import asyncio
import os
import sys
import uuid
from collections.abc import AsyncIterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import grpc
from google.protobuf.wrappers_pb2 import BoolValue, BytesValue, Int64Value
from harness.ordinary_calls import HOST, TIMEOUT, Arguments, announce, call_in_tasks
from harness.peering import AsyncioLoop
from harness.protobuf_messages import MESSAGES, pb

from cliff_cases.clients_calls import FILE_BYTES, SOURCE, answered_with, are_right, items_of

BLOCK_BYTES = 1023 << 10
METHODS = {"generator": (pb.Item, BoolValue), "upload": (BytesValue, Int64Value)}
"""The request and the response of each method."""


async def blocks_of(path: Path) -> AsyncIterator[Any]:
    with path.open("rb") as file:
        while block := await asyncio.to_thread(file.read, BLOCK_BYTES):
            yield BytesValue(value=block)


async def check(items: AsyncIterator[Any], _: object) -> Any:
    return BoolValue(value=await are_right(items))


async def upload(folder: str, blocks: AsyncIterator[Any], _: object) -> Any:
    copy = Path(folder, uuid.uuid4().hex)
    with copy.with_suffix(".part").open("wb") as file:
        async for block in blocks:
            await asyncio.to_thread(file.write, block.value)
        await asyncio.to_thread(_finish, file, copy)
        return Int64Value(value=file.tell())


def _finish(file: Any, copy: Path) -> None:
    file.flush()
    os.fsync(file.fileno())
    Path(file.name).replace(copy)
    folder = os.open(copy.parent, os.O_RDONLY)
    os.fsync(folder)
    os.close(folder)


async def serve(files: dict[str, bytes], folder: str) -> None:
    handle = {"generator": check, "upload": partial(upload, folder)}
    handlers = {
        name: grpc.stream_unary_rpc_method_handler(handle[name], request.FromString, response.SerializeToString)
        for name, (request, response) in METHODS.items()
    }
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("Intake", handlers)])
    keys = [(files["server.key"], files["server.pem"])]
    port = server.add_secure_port(f"{HOST}:0", grpc.ssl_server_credentials(keys, files["ca.pem"], True))  # noqa: FBT003
    await server.start()
    announce(port)
    await server.wait_for_termination()


async def call_intake(address: str, credentials: Any, folder: str) -> None:
    async def call(workload: str, _: Sequence[Any]) -> object:
        requests = blocks_of(Path(folder, SOURCE)) if workload == "upload" else items_of(pb.Item)
        return (await stubs[workload](requests, timeout=TIMEOUT)).value

    workloads = {"generator": answered_with(expected=True), "upload": answered_with(FILE_BYTES)}
    async with grpc.aio.secure_channel(address, credentials) as channel:
        stubs = {
            name: channel.stream_unary(f"/Intake/{name}", request.SerializeToString, response.FromString)
            for name, (request, response) in METHODS.items()
        }
        await call_in_tasks(AsyncioLoop(), MESSAGES, call, workloads)


def main(arguments: Arguments) -> None:
    files = {path.name: path.read_bytes() for path in arguments.directory.iterdir()}
    if arguments.role == "serve":
        asyncio.run(serve(files, arguments.variant))
    else:
        credentials = grpc.ssl_channel_credentials(files["ca.pem"], files["client.key"], files["client.pem"])
        asyncio.run(call_intake(arguments.address, credentials, arguments.variant))


if __name__ == "__main__":
    main(Arguments(*sys.argv[1:]))
