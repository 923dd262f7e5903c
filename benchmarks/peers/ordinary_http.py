"""Ordinary calls with FastAPI on uvicorn, and httpx: pydantic models as JSON, over HTTP/1.1 with mutual TLS."""

import asyncio
import socket
import ssl
import sys
from collections.abc import Callable, Sequence
from typing import Any

import fastapi
import httpx
import pydantic
import uvicorn
from harness.certificates import tls_context
from harness.ordinary_calls import HOST, MODELS, TIMEOUT, Arguments, announce, call_in_tasks, read_order, value_of
from harness.peering import AsyncioLoop

app = fastapi.FastAPI()
_JSON = {"content-type": "application/json"}
_KEEP_ALIVE_SECONDS = 600


@app.get("/get")
async def get(key: str, version: int) -> str:
    return value_of(key, version)


@app.post("/order")
async def order(order: MODELS.order) -> MODELS.order:
    return MODELS.build_order(read_order(order))


@app.get("/rows")
async def rows(count: int) -> list[MODELS.row]:
    return MODELS.build_rows(count)


REQUESTS: dict[str, Callable[..., Any]] = {
    "get": lambda client, key, version: client.get("/get", params={"key": key, "version": version}),
    "order": lambda client, order: client.post("/order", content=order.model_dump_json(), headers=_JSON),
    "rows": lambda client, count: client.get("/rows", params={"count": count}),
}
ANSWERS = {
    name: pydantic.TypeAdapter(kind).validate_json
    for name, kind in {"get": str, "order": MODELS.order, "rows": list[MODELS.row]}.items()
}


async def serve(arguments: Arguments) -> None:
    config = uvicorn.Config(
        app,
        log_level="warning",
        timeout_keep_alive=_KEEP_ALIVE_SECONDS,
        ssl_certfile=arguments.directory / "server.pem",
        ssl_keyfile=arguments.directory / "server.key",
        ssl_ca_certs=str(arguments.directory / "ca.pem"),
        ssl_cert_reqs=ssl.CERT_REQUIRED,
    )
    with socket.socket(proto=socket.IPPROTO_TCP) as listener:  # asyncio only sets TCP_NODELAY if it sees the protocol
        listener.bind((HOST, 0))
        listener.listen()
        announce(listener.getsockname()[1])
        await uvicorn.Server(config).serve([listener])


async def call_server(arguments: Arguments) -> None:
    async def call(method: str, values: Sequence[Any]) -> Any:
        response = await REQUESTS[method](client, *values)
        return ANSWERS[method](response.raise_for_status().content)

    async with httpx.AsyncClient(
        base_url=f"https://{arguments.address}",
        verify=tls_context(arguments.directory, "client"),
        timeout=TIMEOUT,
        limits=httpx.Limits(max_keepalive_connections=None, keepalive_expiry=_KEEP_ALIVE_SECONDS),
        trust_env=False,
    ) as client:
        await call_in_tasks(AsyncioLoop(), MODELS, call)


if __name__ == "__main__":
    given = Arguments(*sys.argv[1:])
    asyncio.run(serve(given) if given.role == "serve" else call_server(given))
