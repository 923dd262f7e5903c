"""Uploads that the application reads after their call has ended."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest
import trio

import rpcnet
from rpcnet.testing import run


@rpcnet.service
class Importer:
    @rpcnet.rpc
    async def upload(self, n_read: int, rows: AsyncIterator[int]) -> None:
        await trio.sleep(1)  # all rows and their end arrive
        for _ in range(n_read):
            await anext(rows)
        self.rows = rows


def test_a_complete_upload_ends_normally_only_if_all_of_it_was_read():
    async def rows():
        for row in range(3):
            yield row

    async def scenario(_):
        async with rpcnet.Node(services=[importer := Importer()]) as node:
            for n_read in (0, 2):
                await node.stub(Importer).upload(n_read, rows())
                with pytest.raises(rpcnet.CallCancelled, match="before all values of its stream were read"):
                    await anext(importer.rows)
            await node.stub(Importer).upload(3, rows())
            assert [row async for row in importer.rows] == []

    run(scenario)
