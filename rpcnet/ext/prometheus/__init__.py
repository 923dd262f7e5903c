"""Metrics of a node for Prometheus, computed when they are requested (extra ``prometheus``).

For example::

    async with rpcnet.Node("a", services=[Greeter()]) as node, trio.open_nursery() as nursery:
        url = await nursery.start(serve_metrics, node)  # http://127.0.0.1:9464/metrics
"""

from __future__ import annotations

from ._exporter import ClientCalls, Exporter, serve_metrics
from ._gateway import GatewayExporter

__all__ = ["ClientCalls", "Exporter", "GatewayExporter", "serve_metrics"]
