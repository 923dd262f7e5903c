"""The calls of ``ordinary_grpc.py`` with the layers that the variant names.

Interceptors add and check the token, and the traces come from OpenTelemetry's instrumentation of gRPC.
"""

from __future__ import annotations

import asyncio
import sys
from functools import partial
from typing import Any

import attrs
import grpc
from harness.layers import HEADER, Layers, tracer_provider
from harness.ordinary_calls import Arguments

from peers.ordinary_grpc import call_aio, call_blocking, read_certificates, serve_aio, serve_blocking

_REFUSAL = (grpc.StatusCode.UNAUTHENTICATED, "invalid token")


@attrs.frozen
class AddToken(grpc.UnaryUnaryClientInterceptor):
    """Adds the token to blocking calls."""

    layers: Layers

    def intercept_unary_unary(self, proceed: Any, details: Any, request: Any) -> Any:
        return proceed(details._replace(metadata=(*(details.metadata or ()), (HEADER, self.layers.token))), request)


@attrs.frozen
class AddTokenAio(grpc.aio.UnaryUnaryClientInterceptor):
    """Adds the token to calls from asyncio."""

    layers: Layers

    async def intercept_unary_unary(self, proceed: Any, details: Any, request: Any) -> Any:
        details.metadata.add(HEADER, self.layers.token)
        return await proceed(details, request)


@attrs.frozen
class CheckToken(grpc.ServerInterceptor):
    """Checks the token in a blocking server."""

    layers: Layers

    def intercept_service(self, proceed: Any, details: Any) -> Any:
        if (HEADER, self.layers.token) not in details.invocation_metadata:
            return grpc.unary_unary_rpc_method_handler(lambda _, context: context.abort(*_REFUSAL))
        return proceed(details)


@attrs.frozen
class CheckTokenAio(grpc.aio.ServerInterceptor):
    """Checks the token in an asyncio server."""

    layers: Layers

    async def intercept_service(self, proceed: Any, details: Any) -> Any:
        token = await self.layers.look_up() if self.layers.looks_up else self.layers.token
        if (HEADER, token) not in details.invocation_metadata:
            return grpc.unary_unary_rpc_method_handler(_refuse)
        return await proceed(details)


async def _refuse(_request: Any, context: Any) -> None:
    await context.abort(*_REFUSAL)


def instrument() -> None:
    """Trace the calls of all servers and channels that are created from now on."""
    from opentelemetry.instrumentation import grpc as traced  # noqa: PLC0415 - the other variants do without

    provider = tracer_provider()
    traced.GrpcInstrumentorClient().instrument(tracer_provider=provider)
    traced.GrpcInstrumentorServer().instrument(tracer_provider=provider)
    traced.GrpcAioInstrumentorClient().instrument(tracer_provider=provider)
    traced.GrpcAioInstrumentorServer().instrument(tracer_provider=provider)


def main(arguments: Arguments) -> None:
    def interceptors(kind: type) -> list[Any]:
        return [kind(layers)] if layers.token else []

    layers, address = Layers.of(arguments), arguments.address
    files, credentials = read_certificates(arguments)
    if layers.has_traces:
        instrument()
    match arguments.role, layers.style:
        case "serve", "blocking":
            serve_blocking(files, interceptors(CheckToken))
        case "serve", _:
            asyncio.run(serve_aio(files, partial(grpc.aio.server, interceptors=interceptors(CheckTokenAio))))
        case _, "blocking":
            call_blocking(address, credentials, layers.timeout, interceptors(AddToken))
        case _:
            asyncio.run(call_aio(address, credentials, timeout=layers.timeout, interceptors=interceptors(AddTokenAio)))


if __name__ == "__main__":
    main(Arguments(*sys.argv[1:]))
