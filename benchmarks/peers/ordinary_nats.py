"""Ordinary calls through a NATS broker, without TLS: nats-py's requests in a queue group, with msgspec's MessagePack.

The server starts the broker, and counts its CPU time too.
"""

from __future__ import annotations

import asyncio
import re
import subprocess
import sys
from collections.abc import Sequence
from functools import partial
from typing import Any

import nats
from harness.ordinary_calls import HOST, TIMEOUT, Arguments, announce, call_in_tasks
from harness.peering import AsyncioLoop

from peers.ordinary_limit import ANSWERS, HANDLERS, NUMBERS, REQUESTS, STRUCTS, encode


def start_broker() -> tuple[subprocess.Popen[str], str]:
    """Start a broker that ends with this process, and return it with its port."""
    command = ["setpriv", "--pdeathsig", "KILL", "nats-server", "--addr", HOST, "--port", "-1"]
    broker = subprocess.Popen(command, stderr=subprocess.PIPE, text=True)
    found = (re.search(r"client connections on \S+:(\d+)", line) for line in broker.stderr)
    return broker, next(filter(None, found))[1]


async def serve() -> None:
    async def answer(method: int, message: Any) -> None:
        await message.respond(encode(HANDLERS[method](*REQUESTS[method](message.data))))

    broker, port = start_broker()
    connection = await nats.connect(f"nats://{HOST}:{port}")
    for name, method in NUMBERS.items():
        await connection.subscribe(name, queue="workers", cb=partial(answer, method))
    await connection.flush()
    announce(port, helper_pids=[broker.pid])
    await asyncio.Event().wait()


async def call_server(arguments: Arguments) -> None:
    async def call(method: str, values: Sequence[Any]) -> Any:
        reply = await connection.request(method, encode(values), timeout=TIMEOUT)
        return ANSWERS[NUMBERS[method]](reply.data)

    connection = await nats.connect(f"nats://{arguments.address}")
    await call_in_tasks(AsyncioLoop(), STRUCTS, call)


if __name__ == "__main__":
    given = Arguments(*sys.argv[1:])
    asyncio.run(serve() if given.role == "serve" else call_server(given))
