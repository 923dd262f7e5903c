"""The shop with gRPC: generated code, mutual TLS, one lasting channel for each service, and propagated deadlines."""

import functools
import importlib
import json
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any

import grpc

from peers.boutique.services import methods_of, without_loop
from peers.boutique.settings import ADDRESSES, DIRECTORY, IS_ASYNCIO, IS_NATIVE, ROLE, TIMEOUT

# isort: split
import boutique_pb2_grpc as generated  # The settings have added its directory to the path.

HOST = "127.0.0.1"
THREADS = 40
"""As many as rpcnet has by default."""


def _read(name: str) -> bytes:
    return (DIRECTORY / name).read_bytes()


@functools.cache
def _stub(service: str) -> Any:
    api = grpc.aio if IS_ASYNCIO else grpc
    credentials = grpc.ssl_channel_credentials(_read("ca.pem"), _read("client.key"), _read("client.pem"))
    target = f"ipv4:{ADDRESSES[service]}"
    options = [("grpc.enable_http_proxy", 0)]
    channel = api.insecure_channel(target, options) if IS_NATIVE else api.secure_channel(target, credentials, options)
    return getattr(generated, f"{service}Stub")(channel)


def _call(time_remaining: Callable[[], float], service: str, method: str, request: Any) -> Any:
    return getattr(_stub(service), method)(request, timeout=time_remaining())


async def _call_blocking(time_remaining: Callable[[], float], service: str, method: str, request: Any) -> Any:
    return _call(time_remaining, service, method, request)


def _handler(method: Any) -> object:
    """Return the handler for a method of ``services.py``."""

    async def in_asyncio(request: Any, context: Any) -> Any:
        return await method(request, functools.partial(_call, context.time_remaining))

    def in_thread(request: Any, context: Any) -> Any:
        return without_loop(method(request, functools.partial(_call_blocking, context.time_remaining)))

    return in_asyncio if IS_ASYNCIO else in_thread


def _listen(server: Any) -> int:
    servicer = SimpleNamespace(**{name: _handler(method) for name, method in methods_of(ROLE).items()})
    getattr(generated, f"add_{ROLE}Servicer_to_server")(servicer, server)
    if IS_NATIVE:
        return server.add_insecure_port(f"{HOST}:0")
    identity = (_read("server.key"), _read("server.pem"))
    credentials = grpc.ssl_server_credentials([identity], _read("ca.pem"), require_client_auth=True)
    return server.add_secure_port(f"{HOST}:0", credentials)


def _announce(port: int) -> None:
    print(json.dumps({"address": f"{HOST}:{port}"}), flush=True)


async def _serve_in_asyncio() -> None:
    server = (importlib.import_module("pygrpc_native.aio") if IS_NATIVE else grpc.aio).server()
    port = _listen(server)
    await server.start()
    _announce(port)
    await server.wait_for_termination()


def _serve_in_threads() -> None:
    server = (importlib.import_module("pygrpc_native") if IS_NATIVE else grpc).server(ThreadPoolExecutor(THREADS))
    port = _listen(server)
    server.start()
    _announce(port)
    server.wait_for_termination()


if __name__ == "__main__":
    if IS_ASYNCIO:
        import uvloop  # `rpcnet run` uses it too.

    if ROLE == "frontend":
        from peers.boutique import frontend

        if IS_ASYNCIO:
            uvloop.run(frontend.run_in_tasks(functools.partial(_call, lambda: TIMEOUT)))
        else:
            frontend.run_in_threads(functools.partial(_call_blocking, lambda: TIMEOUT))
    elif IS_ASYNCIO:
        uvloop.run(_serve_in_asyncio())
    else:
        _serve_in_threads()
