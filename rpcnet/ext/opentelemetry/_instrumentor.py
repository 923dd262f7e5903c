"""Add :class:`Tracing` to every node, server and client of a process.

rpcnet passes each list of middleware through the functions in ``instruments`` before it uses the list. The instrumentor
replaces those functions.

The rules of this file:

* A call gets one span at each end. So nothing is added to a list of middleware that already has a ``Tracing``.
* The span of a server is created where the handler runs, so that the handler's spans are its children.
* Calls of built-in services get no spans: they are polls and endless streams that the application did not make.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from opentelemetry import trace
from opentelemetry.trace import TracerProvider

import rpcnet
from rpcnet._middleware.instruments import Layers, auto_instrumentation_path, instruments
from rpcnet._middleware.middleware import Middleware
from rpcnet._services.definitions import BUILTIN_PREFIX

from ._tracing import Tracing


class RpcNetInstrumentor:
    """Traces all calls of a process. ``opentelemetry-instrument`` loads it under the name ``rpcnet``.

    It puts ``Tracing`` first in each list of middleware that has none yet, and does not trace calls of built-in
    services. To switch it off, name ``rpcnet`` in ``OTEL_PYTHON_DISABLED_INSTRUMENTATIONS``.
    """

    # Not a BaseInstrumentor, because Tracing needs only OpenTelemetry's API.

    def instrument(self, *, tracer_provider: TracerProvider | None = None, **options: object) -> None:
        """Trace the nodes, servers and clients that are created from now on.

        Args:
            tracer_provider: receives the spans; None for the global provider.
            options: what a distribution of OpenTelemetry passes to all instrumentors; not used.
        """
        instruments.middleware = _AutomaticTracing(tracer_provider).added_to
        # Under `opentelemetry-instrument`, the worker processes of a node are instrumented too, and create the spans.
        if auto_instrumentation_path() is not None:
            instruments.forwarding_middleware = _without_global_tracing

    def uninstrument(self, **options: object) -> None:
        """Do not trace the nodes, servers and clients that are created from now on."""
        # Both are functions that get a list of middleware. `tuple` returns the same middleware, and adds nothing.
        instruments.middleware = instruments.forwarding_middleware = tuple


class _AutomaticTracing(Tracing):
    """The ``Tracing`` that the instrumentor adds. It skips built-in services."""

    def added_to(self, middleware: Sequence[Middleware[Any]]) -> Layers:
        """Return a list of middleware with this object in front, unless the list has a ``Tracing`` already."""
        is_traced = any(isinstance(layer, Tracing) for layer in middleware)
        return tuple(middleware) if is_traced else (self, *middleware)

    def _around(self, call: rpcnet.Call) -> Iterator[None] | None:
        return None if call.method.startswith(BUILTIN_PREFIX) else super()._around(call)


def _without_global_tracing(middleware: Sequence[Middleware[Any]]) -> Layers:
    """Return the middleware for calls that a node only forwards to a worker process.

    That process creates the spans for the global provider itself. So a ``Tracing`` with that provider is removed here.
    """
    shared = (None, trace.get_tracer_provider())

    def is_global_tracing(layer: Middleware[Any]) -> bool:
        return type(layer) is Tracing and layer._provider in shared  # noqa: SLF001 - a part of the same package

    return tuple(layer for layer in middleware if not is_global_tracing(layer))
