"""A service that tells which gateway process a call came through, and the client middleware of those processes."""

import os
from collections.abc import AsyncIterator
from pathlib import Path

import trio

import rpcnet

if "RPCNET_WORKER_INDEX" in os.environ and Path("broken").exists():
    raise RuntimeError("this release is broken")

os.environ.pop("RPCNET_GATEWAY_TOKEN", None)  # every process must still demand the token


async def add_pid(call, proceed):
    call.metadata["pid"] = str(os.getpid())
    return await proceed()


def _gateway_pid() -> int:
    return int(rpcnet.current_call().metadata["pid"])


@rpcnet.service
class Turnstile:
    @rpcnet.rpc
    async def enter(self, ledger: str = "") -> int:
        if ledger:
            async with await trio.open_file(ledger, "a", encoding="utf-8") as file:
                await file.write("x")
            await trio.sleep(0.02)  # so that calls are running at any moment
        return _gateway_pid()

    @rpcnet.rpc
    async def stay(self, until: str) -> AsyncIterator[int]:
        yield _gateway_pid()
        while not await trio.Path(until).exists():  # noqa: ASYNC110 - another process creates it
            await trio.sleep(0.05)
        yield 0
