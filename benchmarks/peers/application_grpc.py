"""The application with gRPC: protobuf, mutual TLS, round robin, and one stub for all calls.

The handlers check the token themselves, which saves the cost of an interceptor.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc
import uvloop
from google.protobuf import descriptor_pb2, message_factory
from harness import shop
from harness.shop import HEADER, HOST, SKUS, TIMEOUT, USER, lookup_seconds, product_fields

SETTINGS = shop.Settings.from_environment()
FILES = {path.name: path.read_bytes() for path in SETTINGS.directory.iterdir()}
THREADS = 40


def _message_classes() -> list[Any]:
    """Return the classes from a descriptor, as generated code does, so that no compiler is needed."""
    file = descriptor_pb2.FileDescriptorProto(name="shop.proto", syntax="proto3")
    key = file.message_type.add(name="Key")
    key.field.add(name="key", number=1, type="TYPE_STRING")
    product = file.message_type.add(name="Product")
    product.field.add(name="sku", number=1, type="TYPE_STRING")
    product.field.add(name="title", number=2, type="TYPE_STRING")
    product.field.add(name="price", number=3, type="TYPE_DOUBLE")
    product.field.add(name="tags", number=4, type="TYPE_STRING", label="LABEL_REPEATED")
    page = file.message_type.add(name="Page")
    page.field.add(name="products", number=1, type_name=".Product", label="LABEL_REPEATED")
    classes = message_factory.GetMessages([file])
    return [classes[message.name] for message in file.message_type]


Key, Product, Page = _message_classes()
METHODS = {"Store": ("product", Product), "Front": ("page", Page)}


def connect(api: Any, service: str) -> Callable[..., Any]:
    """Return the method of a service, on a channel of ``grpc`` or ``grpc.aio``."""
    options = {"grpc.ssl_target_name_override": "localhost", "grpc.lb_policy_name": "round_robin"}
    options["grpc.enable_http_proxy"] = 0
    credentials = grpc.ssl_channel_credentials(FILES["ca.pem"], FILES["client.key"], FILES["client.pem"])
    channel = api.secure_channel(f"ipv4:{','.join(SETTINGS.addresses)}", credentials, list(options.items()))
    name, response = METHODS[service]
    return channel.unary_unary(
        f"/{service}/{name}", Key.SerializeToString, response.FromString, _registered_method=True
    )


def authenticate(context: Any) -> tuple[tuple[str, str]] | None:
    """Check the token of a call, and return the metadata of its nested calls."""
    if not SETTINGS.token:
        return None
    entry = (HEADER, SETTINGS.token)
    if entry not in context.invocation_metadata():
        raise PermissionError("invalid token")
    return (entry,)


class Plain:
    """The handlers that run in threads."""

    store: Any

    def product(self, request: Any, context: Any) -> Any:
        authenticate(context)
        time.sleep(lookup_seconds())
        return Product(**product_fields(request.key))

    def page(self, _request: Any, context: Any) -> Any:
        metadata = authenticate(context)
        if SETTINGS.is_concurrent:
            futures = [self.store.future(Key(key=sku), context.time_remaining(), metadata) for sku in SKUS]
            return Page(products=[future.result() for future in futures])
        return Page(products=[self.store(Key(key=sku), context.time_remaining(), metadata) for sku in SKUS])


class Async:
    """The handlers that run in asyncio."""

    store: Any

    async def product(self, request: Any, context: Any) -> Any:
        authenticate(context)
        await asyncio.sleep(lookup_seconds())
        return Product(**product_fields(request.key))

    async def page(self, _request: Any, context: Any) -> Any:
        metadata = authenticate(context)
        calls = (self.store(Key(key=sku), timeout=context.time_remaining(), metadata=metadata) for sku in SKUS)
        if SETTINGS.is_concurrent:
            calls = list(calls)  # A call starts when it is created, so it needs no further task.
        return Page(products=[await call for call in calls])


def listen(api: Any, server: Any, handlers: Plain | Async) -> str:
    """Register the handler of this process as generated code does, and return the server's address."""
    if SETTINGS.role == "Front":
        handlers.store = connect(api, "Store")
    name, response = METHODS[SETTINGS.role]
    handler = grpc.unary_unary_rpc_method_handler(getattr(handlers, name), Key.FromString, response.SerializeToString)
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(SETTINGS.role, {name: handler})])
    server.add_registered_method_handlers(SETTINGS.role, {name: handler})
    identity = (FILES["server.key"], FILES["server.pem"])
    credentials = grpc.ssl_server_credentials([identity], FILES["ca.pem"], require_client_auth=True)
    port = server.add_secure_port(f"{HOST}:0", credentials)
    return f"{HOST}:{port}"


def serve_plain() -> None:
    server = grpc.server(ThreadPoolExecutor(THREADS))
    address = listen(grpc, server, Plain())
    server.start()
    shop.announce(address)
    server.wait_for_termination()


async def serve_async() -> None:
    server = grpc.aio.server()
    address = listen(grpc.aio, server, Async())
    await server.start()
    shop.announce(address)
    await server.wait_for_termination()


async def call_front() -> None:
    front = connect(grpc.aio, "Front")
    metadata = ((HEADER, SETTINGS.token),) if SETTINGS.token else None

    async def get_page() -> Any:
        page = await front(Key(key=USER), timeout=TIMEOUT, metadata=metadata)
        return page.products

    await shop.be_caller(get_page)


if __name__ == "__main__":
    if SETTINGS.role == "caller":
        uvloop.run(call_front())
    elif SETTINGS.style == "plain":
        serve_plain()
    else:
        uvloop.run(serve_async())
