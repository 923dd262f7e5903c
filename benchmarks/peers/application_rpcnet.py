"""The application with rpcnet, as the manual teaches it: pydantic models, a stub for each call, and a hook.

``rpcnet run`` imports the services. As a program, this file is the caller, or a server with its own ``trio.run``.
"""

import asyncio
import time
from contextvars import ContextVar

import pydantic
import trio
import uvloop
from harness.shop import HEADER, SKUS, TIMEOUT, USER, Settings, announce, be_caller, lookup_seconds, product_fields

import rpcnet

SETTINGS = Settings.from_environment()
METHODS = 8
"""The number of a store's methods. Real services have several, and the cost of a stub could depend on that."""
USERS = {SETTINGS.token: USER}
current_user = ContextVar[str]("current_user")

if SETTINGS.style == "plain":
    import rpcnet.ext.sync


class Product(pydantic.BaseModel):
    """The response of a store."""

    sku: str
    title: str
    price: float
    tags: list[str]


@rpcnet.hook
def authenticate(call: rpcnet.ServerCall) -> None:
    if call.is_periodic:
        return
    if call.metadata.get(HEADER) not in USERS:
        raise rpcnet.Unauthenticated("invalid token")
    current_user.set(USERS[call.metadata[HEADER]])


def store_method(name: str) -> object:
    """Return a handler that waits, and returns a product."""

    def in_thread(_self: object, sku: str) -> Product:
        time.sleep(lookup_seconds())
        return Product(**product_fields(sku))

    async def in_asyncio(_self: object, sku: str) -> Product:
        await asyncio.sleep(lookup_seconds())
        return Product(**product_fields(sku))

    async def in_trio(_self: object, sku: str) -> Product:
        await trio.sleep(lookup_seconds())
        return Product(**product_fields(sku))

    handler = {"plain": in_thread, "asyncio": in_asyncio, "trio": in_trio}[SETTINGS.style]
    handler.__name__ = name
    return rpcnet.rpc(handler)


service = rpcnet.service(asyncio=SETTINGS.style == "asyncio")
_names = ["product", *(f"unused{number}" for number in range(1, METHODS))]
Store = service(type("Store", (), {name: store_method(name) for name in _names}))


@service
class Front:
    """Collects the products of a page from the stores."""

    if SETTINGS.style == "plain":

        @rpcnet.rpc
        def page(self, user: str) -> list[Product]:
            if SETTINGS.is_concurrent:
                with rpcnet.ext.sync.scatter(rpcnet.ext.sync.current_node().stub(Store).product, SKUS) as products:
                    return list(products)
            return [rpcnet.ext.sync.current_node().stub(Store).product(sku) for sku in SKUS]

    else:

        @rpcnet.rpc
        async def page(self, user: str) -> list[Product]:
            if not SETTINGS.is_concurrent:
                return [await rpcnet.current_node().stub(Store).product(sku) for sku in SKUS]
            store = rpcnet.current_node().stub(Store)
            if SETTINGS.style == "asyncio":
                return await asyncio.gather(*map(store.product, SKUS))
            return await fetch_in_nursery(store)


async def fetch_in_nursery(store: Store) -> list[Product]:
    products = {}

    async def fetch(sku: str) -> None:
        products[sku] = await store.product(sku)

    async with trio.open_nursery() as nursery:
        for sku in SKUS:
            nursery.start_soon(fetch, sku)
    return [products[sku] for sku in SKUS]


async def serve() -> None:
    options = {}
    if SETTINGS.token:
        options["middleware"] = [authenticate]
        options["config"] = rpcnet.NodeConfig(rpc=rpcnet.RpcConfig(propagate_metadata=[HEADER]))
    service_class = {"Store": Store, "Front": Front}[SETTINGS.role]
    async with rpcnet.Node(services=[service_class()], seeds=SETTINGS.addresses[:1], **options) as node:
        announce(node.address)
        await trio.sleep_forever()


async def call() -> None:
    from rpcnet.ext.asyncio import connect_cluster  # noqa: PLC0415 - the servers do without

    metadata = {HEADER: SETTINGS.token} if SETTINGS.token else {}
    async with connect_cluster(SETTINGS.addresses) as cluster:
        front = cluster.stub(Front, timeout=TIMEOUT, metadata=metadata)
        await be_caller(lambda: front.page(USER))


if __name__ == "__main__":
    if SETTINGS.role == "caller":
        uvloop.run(call())
    else:
        trio.run(serve)
