"""Tracing with OpenTelemetry: a span for each call, at both ends (extra ``opentelemetry``).

``opentelemetry-instrument`` needs no code. To trace only some nodes or clients, give them the middleware::

    tracing = Tracing()
    async with rpcnet.Node("a", services=[...], middleware=[tracing], client_middleware=[tracing]) as node:
        ...
"""

from __future__ import annotations

from ._instrumentor import RpcNetInstrumentor
from ._tracing import Tracing

__all__ = ["RpcNetInstrumentor", "Tracing"]
