"""Five echo nodes in a separate process, for benchmarks of a cluster's clients."""

from __future__ import annotations

import os
import secrets
import subprocess
import sys
from collections.abc import Iterator
from contextlib import AsyncExitStack, contextmanager

import trio

import rpcnet

NODES = 5


@rpcnet.service
class Echo:
    """An echo service."""

    @rpcnet.rpc(idempotent=True)
    async def echo(self, data: bytes) -> bytes:
        return data


@contextmanager
def serving() -> Iterator[str]:
    """Run the nodes during the block, and yield the address of one."""
    os.environ["RPCNET_SECRET"] = secrets.token_urlsafe(32)
    with subprocess.Popen([sys.executable, __file__], stdout=subprocess.PIPE, text=True) as server:
        try:
            assert server.stdout is not None
            yield server.stdout.readline().strip()
        finally:
            server.kill()


async def _serve() -> None:
    """Run the nodes until killed."""
    async with AsyncExitStack() as stack:
        first = await stack.enter_async_context(rpcnet.Node("n0", services=[Echo()]))
        for number in range(1, NODES):
            await stack.enter_async_context(rpcnet.Node(f"n{number}", seeds=[first.address], services=[Echo()]))
        print(first.address, flush=True)
        await trio.sleep_forever()


if __name__ == "__main__":
    trio.run(_serve)
