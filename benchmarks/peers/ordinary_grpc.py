"""Ordinary calls with gRPC, protobuf and mutual TLS. The variant is ``aio`` or ``blocking``, on both sides.

Two more variants are like ``aio``:

* ``pydantic``: like ``aio``, but the caller and the handlers begin and end with pydantic models, as with rpcnet.
* ``native``: the server is that of pygrpc-native, which has no TLS.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc
from harness.ordinary_calls import (
    HOST,
    MODELS,
    TIMEOUT,
    Arguments,
    Classes,
    announce,
    call_in_tasks,
    call_in_threads,
    read_order,
)
from harness.peering import AsyncioLoop
from harness.protobuf_messages import ANSWERS, MESSAGES, METHODS, REQUESTS, pb

THREADS = 40


def _order_message(order: Any) -> Any:
    return MESSAGES.build_order(read_order(order))


def _order_model(message: Any) -> Any:
    return MODELS.build_order(read_order(message))


def _rows_message(rows: Sequence[Any]) -> Any:
    message = pb.Rows()
    add = message.rows.add
    for row in rows:
        add(
            number=row.number,
            name=row.name,
            email=row.email,
            score=row.score,
            is_active=row.is_active,
            visits=row.visits,
        )
    return message


def _row_models(message: Any) -> list[Any]:
    model = MODELS.row
    return [
        model(
            number=row.number,
            name=row.name,
            email=row.email,
            score=row.score,
            is_active=row.is_active,
            visits=row.visits,
        )
        for row in message.rows
    ]


def use_models() -> None:
    """Convert each message from or to the models that the caller and the handlers use."""
    METHODS["order"] = (
        pb.Order,
        pb.Order,
        lambda request, _: _order_message(MODELS.build_order(read_order(_order_model(request)))),
    )
    METHODS["rows"] = (pb.Count, pb.Rows, lambda request, _: _rows_message(MODELS.build_rows(request.count)))
    REQUESTS["order"] = _order_message
    ANSWERS.update(order=_order_model, rows=_row_models)


def _as_coroutine(handle: Callable[[Any, Any], Any]) -> Callable[[Any, Any], Any]:
    async def handler(request: Any, context: Any) -> Any:
        return handle(request, context)

    return handler


def _listen(server: Any, files: dict[str, bytes] | None, adapt: Callable[[Any], Any]) -> int:
    handlers = {
        name: grpc.unary_unary_rpc_method_handler(adapt(handle), request.FromString, response.SerializeToString)
        for name, (request, response, handle) in METHODS.items()
    }
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("Store", handlers)])
    server.add_registered_method_handlers("Store", handlers)
    if files is None:
        return server.add_insecure_port(f"{HOST}:0")
    keys = [(files["server.key"], files["server.pem"])]
    return server.add_secure_port(f"{HOST}:0", grpc.ssl_server_credentials(keys, files["ca.pem"], True))  # noqa: FBT003


def _stubs(channel: Any) -> dict[str, Any]:
    return {
        name: channel.unary_unary(
            f"/Store/{name}", request.SerializeToString, response.FromString, _registered_method=True
        )
        for name, (request, response, _) in METHODS.items()
    }


async def serve_aio(files: dict[str, bytes] | None, create: Callable[[], Any] = grpc.aio.server) -> None:
    server = create()
    port = _listen(server, files, _as_coroutine)
    await server.start()
    announce(port)
    await server.wait_for_termination()


def serve_blocking(files: dict[str, bytes], interceptors: Sequence[Any] = ()) -> None:
    server = grpc.server(ThreadPoolExecutor(THREADS), interceptors=list(interceptors))
    port = _listen(server, files, lambda handle: handle)
    server.start()
    announce(port)
    server.wait_for_termination()


async def call_aio(
    address: str,
    credentials: Any,
    classes: Classes = MESSAGES,
    timeout: float | None = TIMEOUT,  # noqa: ASYNC109 - per call
    interceptors: Sequence[Any] = (),
) -> None:
    async def call(method: str, arguments: Sequence[Any]) -> Any:
        return ANSWERS[method](await stubs[method](REQUESTS[method](*arguments), timeout=timeout))

    if credentials:
        channel = grpc.aio.secure_channel(address, credentials, interceptors=list(interceptors))
    else:
        channel = grpc.aio.insecure_channel(address)
    async with channel:
        stubs = _stubs(channel)
        await call_in_tasks(AsyncioLoop(), classes, call)


def call_blocking(
    address: str, credentials: Any, timeout: float | None = TIMEOUT, interceptors: Sequence[Any] = ()
) -> None:
    def call(method: str, arguments: Sequence[Any]) -> Any:
        return ANSWERS[method](stubs[method](REQUESTS[method](*arguments), timeout=timeout))

    with grpc.secure_channel(address, credentials) as channel:
        stubs = _stubs(grpc.intercept_channel(channel, *interceptors))
        call_in_threads(MESSAGES, call)


def read_certificates(arguments: Arguments) -> tuple[dict[str, bytes], Any]:
    """Return the files for the server, and the credentials of the client."""
    files = {path.name: path.read_bytes() for path in arguments.directory.iterdir()}
    return files, grpc.ssl_channel_credentials(files["ca.pem"], files["client.key"], files["client.pem"])


def main(arguments: Arguments) -> None:
    files, credentials = read_certificates(arguments)
    if arguments.variant == "pydantic":
        use_models()
    match arguments.role, arguments.variant:
        case "serve", "blocking":
            serve_blocking(files)
        case "serve", "native":
            from pygrpc_native.aio import server  # noqa: PLC0415 - the other variants do without

            asyncio.run(serve_aio(None, server))
        case "serve", _:
            asyncio.run(serve_aio(files))
        case _, "blocking":
            call_blocking(arguments.address, credentials)
        case _, "native":
            asyncio.run(call_aio(arguments.address, None))
        case _, variant:
            asyncio.run(call_aio(arguments.address, credentials, MODELS if variant == "pydantic" else MESSAGES))


if __name__ == "__main__":
    main(Arguments(*sys.argv[1:]))
