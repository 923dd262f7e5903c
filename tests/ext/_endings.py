"""A service with a method of each shape, whose calls take and return large values and end as the caller says."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pydantic
import trio

import rpcnet

SIZE = 100_000


class Document(pydantic.BaseModel):
    text: str
    pages: pydantic.PositiveInt = 1


class Unreadable(rpcnet.ApplicationError):
    page: int


@rpcnet.service
class Endings:
    def __init__(self) -> None:
        self._waits = 0

    @rpcnet.rpc
    async def waits(self) -> int:
        return self._waits

    @rpcnet.rpc(raises=[Unreadable])
    async def unary(self, document: Document, then: str) -> Document:
        await self._finish(then)
        return document

    @rpcnet.rpc(raises=[Unreadable])
    async def events(self, document: Document, then: str) -> AsyncIterator[Document]:
        yield document
        await self._finish(then)

    @rpcnet.rpc(raises=[Unreadable])
    async def download(self, document: Document, then: str) -> AsyncIterator[bytes]:
        yield document.text.encode()
        await self._finish(then)

    @rpcnet.rpc(raises=[Unreadable])
    async def lines(self, documents: AsyncIterator[Document], then: str) -> list[Document]:
        found = [document async for document in documents]
        await self._finish(then)
        return found

    @rpcnet.rpc(raises=[Unreadable])
    async def upload(self, blocks: AsyncIterator[bytes], then: str) -> str:
        found = b"".join([block async for block in blocks])
        await self._finish(then)
        return found.decode()

    @rpcnet.rpc(raises=[Unreadable])
    async def both(self, documents: AsyncIterator[Document], then: str) -> AsyncIterator[Document]:
        async for document in documents:
            yield document
        await self._finish(then)

    async def _finish(self, then: str) -> None:
        match then:
            case "pause":
                await trio.sleep(0.05)
            case "refuse":
                raise rpcnet.NotFound("no such document")
            case "declare":
                raise Unreadable(page=1)
            case "crash":
                raise KeyError("a bug")
            case "wait":
                self._waits += 1
                await trio.sleep_forever()
