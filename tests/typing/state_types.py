"""Checked by mypy: methods with ``@loaded`` and ``@periodic`` keep their types."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Generator, Iterator
from typing import assert_type

import rpcnet
from rpcnet.testing import call_plain


@rpcnet.service
class Models:
    @rpcnet.loaded(max_items=2, idle_timeout=600)
    def plain(self, name: str, *, size: int = 1) -> Iterator[bytes]:
        yield name.encode() * size

    @rpcnet.loaded()
    async def in_task(self, name: str) -> AsyncIterator[int]:
        yield len(name)

    @rpcnet.loaded()
    async def as_generator(self) -> AsyncGenerator[str, None]:
        yield ""

    @rpcnet.loaded()
    def returned(self) -> list[str]:
        return []

    @rpcnet.loaded()
    async def awaited(self) -> float:
        return 0.5

    @rpcnet.rpc
    def sizes(self, name: str) -> Iterator[int]:
        assert_type(self.plain(name), rpcnet.LoadedValue[bytes])
        self.plain(7)  # type: ignore[arg-type]
        with self.plain(name=name, size=2) as model, self.returned() as words:
            assert_type(words, list[str])
            yield len(model)

    @rpcnet.rpc
    def size(self) -> int:
        with self.in_task("a") as size:
            return size

    @rpcnet.periodic(every=60, on="each")
    async def tidy(self) -> None:
        async with self.in_task("a") as size, self.as_generator() as text, self.awaited() as share:
            assert_type((size, text, share), tuple[int, str, float])

    @rpcnet.periodic(every=0.5)
    def count(self) -> int:
        return 1


def use(models: Models) -> None:
    assert_type(models.count(), int)
    assert_type(call_plain(models.size), int)
    assert_type(call_plain(models.sizes, "a"), Generator[int, None, None])
    call_plain(models.sizes, 7)  # type: ignore[call-overload]
