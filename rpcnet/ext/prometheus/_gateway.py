"""The metrics of an HTTP gateway, in the three ways in which a gateway can run.

* An application that mounts a gateway registers a :class:`GatewayExporter`.
* The command ``rpcnet gateway`` uses :func:`serving_metrics`.
* With ``--processes``, each child process sends :func:`plain_metrics` to its parent, which serves them together with
  :func:`serving_gathered_metrics`.

In these functions, ``bind`` is the address of the page, and ``setting`` names that address in error messages.
"""

from __future__ import annotations

import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import TYPE_CHECKING

import trio
from prometheus_client import CollectorRegistry
from prometheus_client.metrics_core import Metric as Family
from prometheus_client.registry import Collector
from starlette.applications import Starlette
from starlette.routing import Route
from starlette.types import ASGIApp

from rpcnet._handlers.processes.app_metrics import Family as PlainFamily
from rpcnet._net.http import HttpListener
from rpcnet._processes import app_metrics

from ._exporter import GatheredPage, MetricsPage, exported_family
from ._metrics import CERTIFICATE, GATEWAY

if TYPE_CHECKING:
    from rpcnet import Security
    from rpcnet.ext.gateway import Gateway


class GatewayExporter(Collector):
    """The metrics of a mounted gateway, for your own registry: ``registry.register(GatewayExporter(gateway))``.

    Serve the registry in the event loop of the gateway, for example with ``prometheus_client.make_asgi_app``.
    """

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway

    def describe(self) -> Iterator[Family]:
        """Return the metrics without values."""
        return (metric.family() for metric in GATEWAY)

    def collect(self) -> Iterator[Family]:
        """Read the metrics."""
        # If nobody reads the gateway's metrics, it reports its waiting requests to a node, which exports that number.
        # Record this scrape, so that the node does not count requests that Prometheus already sees here.
        self._gateway._backend.waiting.scraped_at = time.monotonic()  # noqa: SLF001 - a part of the same package
        statistics = self._gateway.statistics()
        return (metric.family(statistics) for metric in GATEWAY)


class _OfClient(Collector):
    """The metrics of the client with which a gateway calls the cluster."""

    def __init__(self, middleware: Sequence[object], security: Security | None) -> None:
        self._middleware = middleware
        self._security = security

    def collect(self) -> list[Family]:
        return [
            *app_metrics.client_metrics(self._middleware),
            *(metric.family(self._security) for metric in CERTIFICATE),
        ]


def serving_metrics(
    gateway: Gateway, setting: str, bind: str, middleware: Sequence[object], security: Security | None
) -> AbstractAsyncContextManager[str]:
    """Return a context manager for asyncio that serves the metrics of a gateway, and yields their URL.

    If the middleware of the gateway's client has a ``ClientCalls``, its metrics are included.
    Entering it raises ``ConfigError`` if the address is invalid, or cannot be bound.
    """
    from rpcnet._asyncio.managers import BridgedBlock  # noqa: PLC0415 - Trio programs do not import asyncio

    page = MetricsPage(_registry(gateway, middleware, security))
    # `BridgedBlock` runs a Trio context manager for an asyncio caller. Its last argument passes the URL on unchanged.
    return BridgedBlock(lambda: _serving_in_trio(setting, bind, page), None, lambda url, _: url)


def plain_metrics(gateway: Gateway, middleware: Sequence[object], security: Security | None) -> list[PlainFamily]:
    """Return the same metrics as data, which one of several processes sends to its parent."""
    return [PlainFamily.of(family) for family in _registry(gateway, middleware, security).collect()]


def serving_gathered_metrics(
    setting: str, bind: str, gather: Callable[[], Awaitable[list[PlainFamily]]]
) -> AbstractAsyncContextManager[str]:
    """Return a context manager for Trio that serves the metrics of several processes, and yields their URL."""

    async def families() -> list[Family]:
        return [exported_family(family) for family in await gather()]

    return _serving_in_trio(setting, bind, GatheredPage(families))


def _registry(gateway: Gateway, middleware: Sequence[object], security: Security | None) -> CollectorRegistry:
    registry = CollectorRegistry()
    registry.register(GatewayExporter(gateway))
    registry.register(_OfClient(middleware, security))
    return registry


@asynccontextmanager
async def _serving_in_trio(setting: str, bind: str, page: ASGIApp) -> AsyncGenerator[str]:
    """Serve ``page`` as ``/metrics`` for the duration of the block, and yield its URL."""
    listener = await HttpListener.open(setting, bind)
    failure: Exception | None = None
    async with trio.open_nursery() as nursery:
        nursery.start_soon(listener.serve, Starlette(routes=[Route("/metrics", page)]))
        try:
            yield f"{listener.url}metrics"
        except Exception as error:  # noqa: BLE001 - raised again below, outside the nursery and its group
            failure = error
        nursery.cancel_scope.cancel()
    if failure is not None:
        raise failure
