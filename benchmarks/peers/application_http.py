"""The application with FastAPI on uvicorn, and aiohttp as its client: JSON over HTTP/1.1 with mutual TLS.

The handlers check the token themselves, which saves the cost of a dependency.
"""

import asyncio
import itertools
import socket
import ssl

import aiohttp
import fastapi
import pydantic
import uvicorn
import uvloop
from harness import shop
from harness.certificates import tls_context
from harness.shop import HEADER, HOST, SKUS, TIMEOUT, USER, lookup_seconds, product_fields

SETTINGS = shop.Settings.from_environment()
_KEEP_ALIVE_SECONDS = 600
app = fastapi.FastAPI()
addresses = itertools.cycle(SETTINGS.addresses)


class Product(pydantic.BaseModel):
    """The response of a store."""

    sku: str
    title: str
    price: float
    tags: list[str]


PAGE = pydantic.TypeAdapter(list[Product])


def authenticate(request: fastapi.Request) -> dict[str, str] | None:
    """Check the token of a request, and return the headers of its nested requests."""
    if not SETTINGS.token:
        return None
    if request.headers.get(HEADER) != SETTINGS.token:
        raise fastapi.HTTPException(401, "invalid token")
    return {HEADER: SETTINGS.token}


async def get(path: str, headers: dict[str, str] | None) -> bytes:
    async with app.state.session.get(f"https://{next(addresses)}{path}", headers=headers) as response:
        body = await response.read()
    if not response.ok:
        raise RuntimeError(body.decode())
    return body


@app.get("/product/{sku}")
async def product(sku: str, request: fastapi.Request) -> Product:
    authenticate(request)
    await asyncio.sleep(lookup_seconds())
    return Product(**product_fields(sku))


@app.get("/page/{user}")
async def page(user: str, request: fastapi.Request) -> list[Product]:  # noqa: ARG001 - all users see the same page
    headers = authenticate(request)
    calls = (get(f"/product/{sku}", headers) for sku in SKUS)
    if SETTINGS.is_concurrent:
        bodies = await asyncio.gather(*calls)
    else:
        bodies = [await call for call in calls]
    return [Product.model_validate_json(body) for body in bodies]


async def serve() -> None:
    config = uvicorn.Config(
        app,
        http="httptools",
        log_level="warning",
        access_log=False,
        proxy_headers=False,
        timeout_keep_alive=_KEEP_ALIVE_SECONDS,
        ssl_certfile=SETTINGS.directory / "server.pem",
        ssl_keyfile=SETTINGS.directory / "server.key",
        ssl_ca_certs=str(SETTINGS.directory / "ca.pem"),
        ssl_cert_reqs=ssl.CERT_REQUIRED,
    )
    with socket.create_server((HOST, 0)) as listener:
        shop.announce(f"{HOST}:{listener.getsockname()[1]}")
        await uvicorn.Server(config).serve([listener])


async def get_page() -> list[Product]:
    headers = {HEADER: SETTINGS.token} if SETTINGS.token else None
    return PAGE.validate_json(await get(f"/page/{USER}", headers))


async def main() -> None:
    context = tls_context(SETTINGS.directory, "client")
    async with aiohttp.ClientSession(
        connector=aiohttp.TCPConnector(ssl=context, keepalive_timeout=_KEEP_ALIVE_SECONDS),
        cookie_jar=aiohttp.DummyCookieJar(),
        timeout=aiohttp.ClientTimeout(total=TIMEOUT),
    ) as session:
        app.state.session = session
        if SETTINGS.role == "caller":
            await shop.be_caller(get_page)
        else:
            await serve()


if __name__ == "__main__":
    uvloop.run(main())
