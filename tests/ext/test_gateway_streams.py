"""The lines of an upload and the events of a response."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator

import pydantic
import pytest
from _sites import LINES, in_asyncio, in_both_styles, site
from _store import Store

import rpcnet
from rpcnet.ext.gateway import Gateway, _requests, _responses
from rpcnet.ext.gateway._methods import Method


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


@pytest.mark.medium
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


def events_up_to(count: int) -> bytes:
    return b"".join(b"data: %d\n\n" % number for number in range(count))


@pytest.mark.medium
@pytest.mark.parametrize("has_large_values", [False, True])
@in_asyncio
async def test_events_that_have_arrived_are_written_together_and_none_waits_for_the_next(monkeypatch, has_large_values):
    monkeypatch.setattr(_responses, "HEAD_AFTER", 3600)
    monkeypatch.setattr(_responses, "_WRITE_BYTES", 200)
    monkeypatch.setattr(Method, "is_large", lambda _, value: has_large_values and value.text == b"77")
    gateway, incoming, writes = Gateway(["Store"]), asyncio.Queue(), []
    headers = [(b"host", b"localhost"), (b"content-type", b"application/json")]
    scope = {"type": "http", "method": "POST", "path": "/Store/news", "headers": headers, "client": ("::1", 1)}

    async def send(message) -> None:
        writes.append(message.get("body", b""))
        if b"data: 499" in writes[-1]:
            incoming.put_nowait({"type": "http.disconnect"})

    incoming.put_nowait({"type": "http.request", "body": b'{"count": 500, "then": "wait"}'})
    async with site(Store(), "rpcnet") as (_, node), gateway.serving(node.client):
        await gateway(scope, incoming.get, send)
    assert b"".join(writes) == events_up_to(500)
    assert len(writes) < 100
    assert max(map(len, writes)) < 200 + len(b"data: 499\n\n")
    assert not has_large_values or any(write.startswith(b"data: 77\n") for write in writes)


@pytest.mark.slow
@in_asyncio
async def test_the_events_before_a_value_that_cannot_be_written_arrive(monkeypatch):
    monkeypatch.setattr(_responses, "HEAD_AFTER", 3600)
    monkeypatch.setattr(Method, "result_json", lambda _, value: {}["a bug"] if value.text == b"5" else value.text)
    async with site(Store(), "rpcnet") as (http, _):
        response = await http.post("/Store/news", json={"count": 10, "then": "end"})
    assert response.content.startswith(events_up_to(5) + b"event: error\n")
