"""The lines of an upload and the events of a response."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator

import pydantic
import pytest
from _sites import LINES, in_asyncio, in_both_styles, site

import rpcnet
from rpcnet.ext.gateway import _requests


class Row(pydantic.BaseModel):
    count: pydantic.PositiveInt


@rpcnet.service
class Rows:
    @rpcnet.rpc
    async def in_task(self, rows: AsyncIterator[Row]) -> int:
        return len([row async for row in rows])

    @rpcnet.rpc
    def in_thread(self, rows: Iterator[Row]) -> int:
        return len(list(rows))


@in_both_styles
@pytest.mark.parametrize("method", ["in_task", "in_thread"])
@in_asyncio
async def test_the_error_for_an_invalid_value_names_its_line(style, method):
    valid = '{"count": 1}\n'
    async with site(Rows(), style) as (http, _):
        for before in ["", "\n", valid * 300, f"\r\n{valid}\n \n{valid}{valid}"]:
            for invalid in ['{"count": []}', '{"count": 0}']:
                response = await http.post(f"/Rows/{method}", content=f"{before}{invalid}\n\n{valid}", headers=LINES)
                line, _, problem = response.json()["message"].partition(": ")
                assert (response.status_code, line) == (400, f"line {len(before.splitlines()) + 1}")
                assert "count: " in problem


@in_asyncio
async def test_an_invalid_value_before_too_many_blank_lines_has_its_number(monkeypatch):
    monkeypatch.setattr(_requests, "_MAX_GAPS", 2)
    async with site(Rows(), "fastapi") as (http, _):
        response = await http.post("/Rows/in_task", content='\n{"count": 0}\n' * 3, headers=LINES)
    assert response.json()["message"].startswith("item 1 of the stream: ")
