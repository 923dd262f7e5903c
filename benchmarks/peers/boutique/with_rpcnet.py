"""The shop with rpcnet, as the manual teaches it: default settings, and a stub for each nested call.

``rpcnet run`` imports ``Service``. As a program, this file is the frontend.
"""

from collections.abc import Awaitable
from typing import Any

import rpcnet
from peers.boutique.services import SERVICES, WRITES, methods_of, without_loop
from peers.boutique.settings import ADDRESSES, IS_ASYNCIO, ROLE, TIMEOUT

if IS_ASYNCIO:
    from rpcnet.ext.asyncio import connect_cluster, current_node
else:
    from rpcnet.ext.sync import connect_cluster, current_node


def _call(service: str, method: str, request: Any) -> Any:
    return getattr(current_node().stub(CONTRACTS[service]), method)(request)


async def _call_blocking(service: str, method: str, request: Any) -> Any:
    return _call(service, method, request)


def _handler(name: str, method: Any) -> object:
    """Return the handler for a method of ``services.py``."""
    request_class = method.__annotations__["request"]
    response_class = method.__annotations__["return"]

    async def in_asyncio(_self: object, request: request_class) -> response_class:
        return await method(request, _call)

    def in_thread(_self: object, request: request_class) -> response_class:
        return without_loop(method(request, _call_blocking))

    handler = in_asyncio if IS_ASYNCIO else in_thread
    handler.__name__ = name
    return rpcnet.rpc(idempotent=name not in WRITES)(handler)


def _contract(service: str) -> type:
    handlers = {name: _handler(name, method) for name, method in methods_of(service).items()}
    return rpcnet.service(asyncio=IS_ASYNCIO)(type(service, (), handlers))


CONTRACTS = {service: _contract(service) for service in SERVICES}
Service = CONTRACTS.get(ROLE)


def _stubs(cluster: Any) -> dict[str, Any]:
    return {service: cluster.stub(contract, timeout=TIMEOUT) for service, contract in CONTRACTS.items()}


async def _frontend_in_asyncio() -> None:
    def call(service: str, method: str, request: Any) -> Awaitable[Any]:
        return getattr(stubs[service], method)(request)

    async with connect_cluster([ADDRESSES["Catalog"]]) as cluster:
        stubs = _stubs(cluster)
        await frontend.run_in_tasks(call)


def _frontend_in_threads() -> None:
    async def call(service: str, method: str, request: Any) -> Any:
        return getattr(stubs[service], method)(request)

    with connect_cluster([ADDRESSES["Catalog"]]) as cluster:
        stubs = _stubs(cluster)
        frontend.run_in_threads(call)


if __name__ == "__main__":
    import uvloop

    from peers.boutique import frontend

    if IS_ASYNCIO:
        uvloop.run(_frontend_in_asyncio())
    else:
        _frontend_in_threads()
