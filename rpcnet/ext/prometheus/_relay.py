"""The metrics of a relay, which forwards the datagrams of clients that reach the cluster through a tunnel.

Each ``Metric`` has a name, a help text and a function that reads it from the relay. ``_one`` reads a single number.
``_each`` reads a mapping, whose keys become the values of the label that is named last.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from prometheus_client import CollectorRegistry
from prometheus_client.metrics_core import Metric as Family
from prometheus_client.registry import Collector
from starlette.applications import Starlette
from starlette.routing import Route

from ._exporter import MetricsPage
from ._metrics import CERTIFICATE, Metric, _each, _one

if TYPE_CHECKING:
    from rpcnet._net.relay.server import Relay

RELAY: tuple[Metric[Relay], ...] = (
    Metric("rpcnet_relay_clients", "Tunnels that are open.", _one(lambda r: r.counters.clients)),
    Metric("rpcnet_relay_unauthenticated", "Connections before their proof.", _one(lambda r: len(r.unauthenticated))),
    Metric("rpcnet_relay_members", "Members to which the relay forwards.", _one(lambda r: len(r.members.addresses))),
    Metric(
        "rpcnet_relay_connections_total",
        "Connections, by the outcome of their handshake.",
        _each(lambda r: r.counters.connections),
        ("outcome",),
    ),
    Metric(
        "rpcnet_relay_bytes_total",
        "Bytes of the datagrams that the relay has admitted.",
        _each(lambda r: r.counters.forwarded_bytes),
        ("direction",),
    ),
    Metric(
        "rpcnet_relay_datagrams_dropped_total",
        "Datagrams that the relay has dropped.",
        _each(lambda r: r.counters.dropped),
        ("reason",),
    ),
)


class _RelayExporter(Collector):
    def __init__(self, relay: Relay) -> None:
        self._relay = relay

    def collect(self) -> Iterator[Family]:
        yield from (metric.family(self._relay) for metric in RELAY)
        yield from (metric.family(self._relay.security) for metric in CERTIFICATE)


def metrics_application(relay: Relay) -> Starlette:
    """Return an application that serves ``/metrics``."""
    registry = CollectorRegistry()
    registry.register(_RelayExporter(relay))
    return Starlette(routes=[Route("/metrics", MetricsPage(registry))])
