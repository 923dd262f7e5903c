"""What every server of ``serving.py`` computes. The peers' environment imports this file, and has no rpcnet."""

import asyncio
import functools
import time
from collections.abc import AsyncIterator, Iterator
from typing import Any

PORT = 8123
MAX_BATCH = 32
VECTOR = [number / 7 for number in range(384)]
WORDS = [f"word{number}" for number in range(100)]
PACED_WORDS = WORDS[:20]
STEP_SECONDS = 0.01


def batch(texts: list[str]) -> list[list[float]]:
    """Take the same time for a batch of any size, without using the CPU, like a model on a GPU."""
    time.sleep(STEP_SECONDS)
    return [VECTOR for _ in texts]


def model(texts: list[str]) -> Any:
    """Run the model of ``examples/embeddings``. The first call loads it, after the memory has been measured."""
    return _loaded()(texts)


@functools.cache
def _loaded() -> Any:
    from examples.embeddings.model import Model  # noqa: PLC0415

    return Model()


async def burst() -> AsyncIterator[str]:
    for word in WORDS:
        yield word


async def paced() -> AsyncIterator[str]:
    for word in PACED_WORDS:
        await asyncio.sleep(STEP_SECONDS)
        yield word


def plain_burst() -> Iterator[str]:
    yield from WORDS


def plain_paced() -> Iterator[str]:
    for word in PACED_WORDS:
        time.sleep(STEP_SECONDS)
        yield word
