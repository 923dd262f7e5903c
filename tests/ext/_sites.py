"""A gateway as an ASGI application in front of a real node, for the tests of its JSON."""

from __future__ import annotations

import asyncio
import functools
import json
from contextlib import asynccontextmanager

import httpx
import pytest

import rpcnet.ext.asyncio
from _stepping import PATIENCE, run_program
from rpcnet.ext.gateway import Gateway

LINES = {"content-type": "application/x-ndjson"}
in_both_styles = pytest.mark.parametrize("style", ["rpcnet", "fastapi"])


def in_asyncio(test):
    @functools.wraps(test)
    def run(*args, **kwargs):
        run_program(asyncio.wait_for(test(*args, **kwargs), 4 * PATIENCE))

    return run


def client_of(app):
    return httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://localhost")


@asynccontextmanager
async def site(service, style, expose=None, **options):
    """Yield an HTTP client, and the node that it reaches."""
    gateway = Gateway(expose or [type(service).__name__], json_style=style)
    async with (
        rpcnet.ext.asyncio.Node(bind="127.0.0.1:0", services=[service], **options) as node,
        gateway.serving(node.client),
        client_of(gateway) as http,
    ):
        yield http, node


async def call(http, path, /, **arguments):
    response = await http.post(path, json=arguments)
    assert response.status_code == 200, response.text
    return response.json()


async def refusal(http, path, /, **arguments):
    response = await http.post(path, json=arguments)
    assert response.status_code == 400, response.text
    return response.json()["message"]


def events_of(response):
    """Return the values of a complete stream, read as by a client that ends lines wherever Unicode does."""
    *lines, event, data = [line for line in response.text.splitlines() if line not in ("", ":")]
    assert (event, data) == ("event: end", "data: {}"), response.text
    return [json.loads(line.removeprefix("data: ")) for line in lines]
