"""Streams whose values, pauses and endings follow from a seed."""

import asyncio
import random
import threading
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import rpcnet


def tokens_of(seed: int) -> list[str]:
    """Return short and long values, which take different paths through a node; some exceed its window together."""
    rng = random.Random(seed)
    sizes = rng.choices([0, 4000, 5000, 100_000], [60, 30, 5, 1], k=rng.choice([0, 1, 70, 600]))
    return [f"{seed}.{number}" + "x" * size for number, size in enumerate(sizes)]


def computed(folder: str) -> Iterator[int]:
    """Block before each token, and after it until its reader has created a file."""
    until = time.monotonic() + 30
    for number in range(3):
        time.sleep(0.01)
        yield number
        while not Path(folder, str(number)).exists():
            assert time.monotonic() < until
            time.sleep(0.01)


@rpcnet.service
class TrioTokens:
    @rpcnet.rpc
    async def computing(self, folder: str) -> AsyncIterator[int]:
        for number in computed(folder):
            yield number


@rpcnet.service(asyncio=True)
class Tokens:
    def __init__(self) -> None:
        self.seen = threading.Semaphore(0)
        self.closed = asyncio.Semaphore(0)

    @rpcnet.rpc
    async def generate(self, seed: int, ending: str) -> AsyncIterator[str]:
        rng = random.Random(seed)
        try:
            for token in tokens_of(seed):
                yield token
                if rng.random() < 0.1:
                    await asyncio.sleep(rng.choice([0, 0.002]))
            if ending == "error":
                raise rpcnet.Aborted("the model has failed")
            if ending == "disconnect":
                yield "last"
                await asyncio.Event().wait()
        finally:
            self.closed.release()

    @rpcnet.rpc
    async def wait_closed(self) -> None:
        await self.closed.acquire()

    @rpcnet.rpc
    def blocking(self) -> Iterator[int]:
        for number in range(3):
            yield number
            assert self.seen.acquire(timeout=60)

    @rpcnet.rpc
    async def awaiting(self) -> AsyncIterator[int]:
        for number in range(3):
            yield number
            assert await asyncio.to_thread(self.seen.acquire, timeout=60)

    @rpcnet.rpc
    async def acknowledge(self) -> None:
        self.seen.release()

    @rpcnet.rpc
    async def computing(self, folder: str) -> AsyncIterator[int]:
        for number in computed(folder):
            yield number


services = [Tokens, TrioTokens]
