"""All metrics: their names, their descriptions, and how they are read from the counters of a node.

Each entry in the tables below is a :class:`Metric`: a name, a help text, a function that reads the values, and the
names of the labels. ``_one`` makes such a function from a single number, and ``_each`` from a mapping whose keys are
the values of one label. In the lambdas, ``s`` is a statistics object, and ``n`` is a :class:`NodeSeen`.

The rules of this file:

* Names and units follow the conventions of Prometheus: base units, and ``_total`` for counters.
* Labels have few values, such as methods or kinds of errors. Other nodes are not labels: a cluster of a thousand nodes
  would have a million time series.
* Nodes and servers have the metrics in :data:`COMMON`; those in :data:`NODE` need a cluster.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import accumulate
from typing import TYPE_CHECKING, Any

import attrs
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.metrics_core import Metric as Family

import rpcnet
from rpcnet._core.calls.batch_meter import BATCH_SIZES
from rpcnet._core.calls.call_meter import DURATIONS, SHORT_DURATIONS, MethodCalls
from rpcnet._net.security.sealing import REFUSALS
from rpcnet._version import __version__
from rpcnet.processes import PROCESS_STATES
from rpcnet.server import ServerStatistics
from rpcnet.statistics import NodeStatistics
from rpcnet.views import ClusterHealth

if TYPE_CHECKING:
    from rpcnet.ext.gateway import GatewayStatistics

Reading = Iterable[tuple[tuple[str, ...], Any]]
"""The samples of a metric, as pairs of label values and a value. A histogram's value is ``(bucket counts, sum)``."""


@attrs.frozen(eq=False)
class Metric[S]:
    """The definition of one metric, which is read from a source such as the statistics of a node."""

    name: str
    """The name in Prometheus; the name of a counter ends in ``_total``."""
    help: str
    """The description."""
    read: Callable[[S], Reading]
    """Returns the values."""
    labels: tuple[str, ...] = ()
    """The names of the labels."""
    buckets: tuple[float, ...] = ()
    """The upper bounds of a histogram's buckets."""

    @property
    def kind(self) -> str:
        """The type in Prometheus: counter, gauge or histogram."""
        if self.name.endswith("_total"):
            return "counter"
        return "histogram" if self.buckets else "gauge"

    def family(self, source: S | None = None) -> Family:
        """Return the metric for Prometheus, without values if there is no source."""
        values = () if source is None else self.read(source)
        if self.kind == "histogram":
            histogram = HistogramMetricFamily(self.name, self.help, labels=self.labels)
            for labels, (counts, total) in values:
                bounds = (*(f"{bound:g}" for bound in self.buckets), "+Inf")
                # rpcnet counts each bucket by itself, but the buckets of Prometheus include all lower buckets.
                histogram.add_metric(labels, list(zip(bounds, accumulate(counts), strict=True)), total)
            return histogram
        kind = CounterMetricFamily if self.kind == "counter" else GaugeMetricFamily
        family = kind(self.name, self.help, labels=self.labels)
        for labels, value in values:
            family.add_metric(labels, value)
        return family


def _one[S](read: Callable[[S], float]) -> Callable[[S], Reading]:
    """Return a function that reads a metric without labels."""
    return lambda source: [((), read(source))]


def _each[S](read: Callable[[S], Mapping[str, float]]) -> Callable[[S], Reading]:
    """Return a function that reads a metric with one label."""
    return lambda source: [((label,), value) for label, value in read(source).items()]


CERTIFICATE: tuple[Metric[rpcnet.Security], ...] = (
    Metric(
        "rpcnet_certificate_expiry_timestamp_seconds",
        "Unix time at which the certificate in use, or one of its issuers, expires.",
        lambda security: [((), security.expires_at)] if security.expires_at < math.inf else [],
    ),
)


# --- calls by method, served and made

Calls = Mapping[str, MethodCalls]


def _method(name: str) -> tuple[str, str]:
    """Split ``Service.method`` into the values of the labels ``service`` and ``method``."""
    service, _, method = name.rpartition(".")
    return service, method


def _ended(calls: Calls) -> Reading:
    """Read the number of finished calls, by method and status."""
    for name, method in calls.items():
        for status, count in method.statuses.items():
            yield (*_method(name), status.name), count


def _taken(calls: Calls) -> Reading:
    """Read the histogram of durations, by method."""
    return [(_method(name), (method.durations, method.seconds)) for name, method in calls.items()]


CALLS: tuple[Metric[Calls], ...] = (
    Metric(
        "rpcnet_client_calls_total",
        "Completed calls made by this program, by method and status.",
        _ended,
        ("service", "method", "status"),
    ),
    Metric(
        "rpcnet_client_call_duration_seconds",
        "Duration of calls as seen by the caller, including all attempts.",
        _taken,
        ("service", "method"),
        DURATIONS,
    ),
)
"""The metrics of calls that a program makes; see :class:`ClientCalls`."""


# --- nodes and servers

Statistics = NodeStatistics | ServerStatistics


def _restarts(statistics: Statistics) -> Mapping[str, int]:
    """Return the restarts by task. A node counts them for each task, but a server has only one number."""
    restarts = statistics.restarts
    return {"RPC server": restarts} if isinstance(restarts, int) else restarts


def _dropped(statistics: Statistics) -> dict[str, int]:
    """Return the numbers of dropped datagrams by reason, from each layer that drops some."""
    port = statistics.port
    pump = statistics.pump  # The pump reads the UDP port, and passes each datagram on to QUIC or to membership.
    return {
        "not_sent": port.datagrams_refused,
        "overflow": port.datagrams_overflowed,
        "unknown_protocol": pump.datagrams_dropped,
        "strangers": pump.strangers_dropped,
        "no_quic": statistics.quic.garbage,
        "unknown_connection": statistics.quic.unknown_connection,
        "over_limit": statistics.quic.refused,
        **{f"membership_{reason}": getattr(statistics.sealing, reason) for reason in REFUSALS},
    }


def _process_states(statistics: Statistics) -> Reading:
    """Read how many worker processes of each pool are in each state, including the states that no process has."""
    counts = Counter((process.pool, process.state) for process in statistics.processes)
    pools = dict.fromkeys(process.pool for process in statistics.processes)
    return [((pool, state), counts[pool, state]) for pool in pools for state in PROCESS_STATES]


def _process_calls(statistics: Statistics) -> Reading:
    """Read the calls in progress, by pool and index of the worker process."""
    calls = Counter[tuple[str, str]]()
    for process in statistics.processes:  # While a process is being replaced, two processes have the same index.
        calls[process.pool, str(process.index)] += process.calls
    return calls.items()


def _of_loaded(name: str, field: str, description: str) -> Metric[Statistics]:
    """Define a metric for one field in the statistics of the methods with ``@loaded`` or ``@stored``."""

    def read(statistics: Statistics) -> Reading:
        return [(_method(method), getattr(loaded, field)) for method, loaded in statistics.loaded.items()]

    return Metric(f"rpcnet_loaded_{name}", description, read, ("service", "method"))


def _of_store(name: str, field: str, description: str) -> Metric[Statistics]:
    """Define a metric for one field in the statistics of the store. It has no sample without stored values."""

    def read(statistics: Statistics) -> Reading:
        return [] if statistics.store is None else [((), getattr(statistics.store, field))]

    return Metric(f"rpcnet_store_{name}", description, read)


COMMON: tuple[Metric[Statistics], ...] = (
    Metric(
        "rpcnet_server_calls_total",
        "Completed calls on this node, by method and status.",
        lambda s: _ended(s.served),
        ("service", "method", "status"),
    ),
    Metric(
        "rpcnet_server_call_duration_seconds",
        "Time from the arrival of a call to its answer.",
        lambda s: _taken(s.served),
        ("service", "method"),
        DURATIONS,
    ),
    Metric(
        "rpcnet_server_call_wait_seconds",
        "Time from the arrival of a call to the start of its handler, or to its refusal.",
        lambda s: [
            (_method(name), (calls.waits, calls.seconds - calls.run_seconds)) for name, calls in s.served.items()
        ],
        ("service", "method"),
        DURATIONS,
    ),
    Metric(
        "rpcnet_server_call_run_seconds",
        "Time from the start of a handler to its end.",
        lambda s: [(_method(name), (calls.runs, calls.run_seconds)) for name, calls in s.served.items()],
        ("service", "method"),
        DURATIONS,
    ),
    Metric(
        "rpcnet_server_batch_size",
        "Calls in each batch of a batched method.",
        lambda s: [(_method(name), (batches.sizes, batches.calls)) for name, batches in s.batches.items()],
        ("service", "method"),
        BATCH_SIZES,
    ),
    Metric(
        "rpcnet_server_batch_wait_seconds",
        "Time that calls wait for their batch to start.",
        lambda s: [(_method(name), (batches.waits, batches.wait_seconds)) for name, batches in s.batches.items()],
        ("service", "method"),
        SHORT_DURATIONS,
    ),
    _of_loaded("hits_total", "hits", "Uses of a method with @loaded or @stored that found their value in memory."),
    _of_loaded("loads_total", "loads", "Values that a method with @loaded has opened."),
    _of_loaded("failures_total", "failures", "Loads that failed."),
    _of_loaded("evictions_total", "evictions", "Values that left the memory to make room, or after idle_timeout."),
    _of_loaded("load_seconds_total", "load_seconds", "Time that loads have taken."),
    _of_loaded("items", "items", "Values that are open, or are being opened or closed, and stored keys in memory."),
    _of_loaded("waiting", "waiting", "Uses that wait for a load, for room, or for an exclusive or stored value."),
    _of_loaded("handovers_total", "handovers", "Keys of exclusive or stored values that passed to another process."),
    _of_loaded("waits_total", "waits", "Uses of exclusive or stored values that could not begin immediately."),
    _of_loaded("failed_saves_total", "failed_saves", "Blocks of exclusive values whose save has failed."),
    _of_store("commits_total", "commits", "Transactions that have written rows; concurrent blocks share one."),
    _of_store("commit_seconds_total", "commit_seconds", "Time that these transactions have taken."),
    _of_store("written_rows_total", "rows_written", "Rows that these transactions have written or deleted."),
    _of_store("written_bytes_total", "bytes_written", "Size of the values in these rows."),
    _of_store("read_rows_total", "rows_read", "Rows that were read, or whose version was confirmed."),
    _of_store("conflicts_total", "conflicts", "Writes and confirmations refused because the row had changed."),
    _of_store("failures_total", "failures", "Requests to the store that have failed or timed out."),
    _of_store("alarms_total", "alarms", "Alarms that have run, and whose changes were committed."),
    _of_store("alarm_delay_seconds_total", "alarm_delay_seconds", "Time by which these alarms have begun late."),
    _of_store("failed_alarms_total", "failed_alarms", "Attempts to run an alarm that failed or were cancelled."),
    Metric(
        "rpcnet_server_calls_in_flight",
        "Calls that are waiting or running here, without those that only watch the node.",
        _one(lambda s: s.active_calls),
    ),
    Metric(
        "rpcnet_server_calls_waiting",
        "Calls that wait here for the event loop, a slot, a thread or a batch, and those that callers report here.",
        _each(lambda s: s.waiting_calls),
        ("service",),
    ),
    Metric("rpcnet_server_calls_running", "Calls whose handlers run.", _each(lambda s: s.running_calls), ("service",)),
    Metric(
        "rpcnet_server_slots",
        "Slots of the service's methods with concurrency, or else those that it shares, such as threads.",
        _each(lambda s: s.slots),
        ("service",),
    ),
    Metric(
        "rpcnet_server_calls_shed_total",
        "Calls refused because the node was full.",
        _one(lambda s: s.shed_calls),
    ),
    Metric(
        "rpcnet_datagrams_total",
        "Datagrams of the UDP port, of all kinds.",
        _each(lambda s: {"received": s.port.datagrams_received, "sent": s.port.datagrams_sent}),
        ("direction",),
    ),
    Metric(
        "rpcnet_bytes_total",
        "Bytes of these datagrams, without UDP and IP headers.",
        _each(lambda s: {"received": s.port.bytes_received, "sent": s.port.bytes_sent}),
        ("direction",),
    ),
    Metric("rpcnet_datagrams_dropped_total", "Dropped datagrams, by reason.", _each(_dropped), ("reason",)),
    Metric(
        "rpcnet_connections",
        "Open QUIC connections, including those in mid-handshake.",
        _each(lambda s: {"accepted": s.quic.accepted, "dialled": s.quic.links - s.quic.accepted}),
        ("direction",),
    ),
    Metric(
        "rpcnet_handshakes_total",
        "Completed handshakes, by result; resumed ones are verified by a ticket.",
        _each(
            lambda s: {
                "verified": s.quic.established - s.quic.resumed,
                "resumed": s.quic.resumed,
                "unauthenticated": s.quic.unauthenticated,
                "failed": s.quic.handshakes_failed,
            }
        ),
        ("result",),
    ),
    Metric("rpcnet_task_restarts_total", "Restarts of internal tasks after a failure.", _each(_restarts), ("task",)),
    Metric("rpcnet_worker_processes", "Worker processes, by pool and state.", _process_states, ("pool", "state")),
    Metric(
        "rpcnet_worker_calls_in_flight",
        "Calls in progress in each worker process.",
        _process_calls,
        ("pool", "worker"),
    ),
    Metric(
        "rpcnet_worker_restarts_total",
        "Restarts of a worker process that ended or was stuck.",
        lambda s: {(process.pool, str(process.index)): process.restarts for process in s.processes}.items(),
        ("pool", "worker"),
    ),
    Metric(
        "rpcnet_worker_spill_overs_total",
        "Calls with a key that went to another worker process, because this process was overloaded.",
        lambda s: {(process.pool, str(process.index)): process.spill_overs for process in s.processes}.items(),
        ("pool", "worker"),
    ),
)
"""The metrics of both nodes and servers."""


# --- nodes only


@attrs.frozen
class NodeSeen:
    """The state of a node at one moment."""

    name: str
    statistics: NodeStatistics
    health: ClusterHealth

    @classmethod
    def of(cls, node: rpcnet.Node) -> NodeSeen:
        """Return the current state of a node."""
        return cls(node.name, node.statistics(), node.membership.health)


def _members(node: NodeSeen) -> dict[str, int]:
    health = node.health
    return {"alive": health.alive, "suspect": health.suspect, "failed": health.failed, "left": health.left}


def _talk(count: str) -> Callable[[NodeSeen], Reading]:
    """Return a function that reads membership traffic by direction and kind. ``count`` is "datagrams" or "bytes"."""

    def read(node: NodeSeen) -> Iterator[tuple[tuple[str, ...], int]]:
        membership = node.statistics.membership
        for direction, kinds in (("received", membership.received_kinds), ("sent", membership.sent_kinds)):
            for kind, counted in kinds.items():
                yield (direction, kind), getattr(counted, count)

    return read


NODE: tuple[Metric[NodeSeen], ...] = (
    Metric(
        "rpcnet_node_info",
        "Always 1; the labels identify the node.",
        lambda node: [((node.name, __version__), 1)],
        ("node", "version"),
    ),
    Metric("rpcnet_members", "Cluster members known to this node, by state.", _each(_members), ("state",)),
    Metric(
        "rpcnet_writable",
        "1 if this node is on the side of a partition that may write, else 0.",
        _one(lambda n: n.health.writable),
    ),
    Metric("rpcnet_probes_total", "Probes of other members.", _one(lambda n: n.statistics.detector.probes)),
    Metric(
        "rpcnet_probes_failed_total",
        "Probes without an answer, neither directly nor through other members.",
        _one(lambda n: n.statistics.detector.failed_probes),
    ),
    Metric(
        "rpcnet_suspicions_total",
        "Suspicions of members, raised by any node.",
        _one(lambda n: n.statistics.detector.suspicions),
    ),
    Metric(
        "rpcnet_false_suspicions_total",
        "Suspicions that the member refuted.",
        _one(lambda n: n.statistics.detector.false_suspicions),
    ),
    Metric(
        "rpcnet_phi_max",
        "Highest phi of any member: how improbable its silence is, as -log10.",
        _one(lambda n: n.statistics.detector.highest_phi),
    ),
    Metric(
        "rpcnet_gossip_queue",
        "Membership updates waiting to be sent.",
        _one(lambda n: n.statistics.gossip_queue),
    ),
    Metric(
        "rpcnet_membership_datagrams_total",
        "Membership datagrams, by purpose.",
        _talk("datagrams"),
        ("direction", "kind"),
    ),
    Metric(
        "rpcnet_membership_bytes_total",
        "Bytes of these datagrams, before encryption.",
        _talk("bytes"),
        ("direction", "kind"),
    ),
    Metric(
        "rpcnet_events_dropped_total",
        "Events that a reader missed because it was slow.",
        _each(lambda n: n.statistics.dropped_events),
        ("reader",),
    ),
    Metric(
        "rpcnet_loop_lag_max_seconds",
        "Longest delay of the event loop in this minute and the previous one.",
        _one(lambda n: n.statistics.detector.loop_lag),
    ),
    Metric(
        "rpcnet_loop_lag_seconds_total",
        "Total delay of the event loop, sampled two to ten times per second.",
        _one(lambda n: n.statistics.detector.loop_lag_total),
    ),
    Metric(
        "rpcnet_server_avoided",
        "1 for each method for which callers have avoided this node in the last minute.",
        lambda n: [(labels, 1) for labels in n.statistics.avoided],
        ("method", "reason"),
    ),
    Metric(
        "rpcnet_client_avoided",
        "1 for each node and method that the node's own client or one of its worker processes avoids.",
        lambda n: [(labels, 1) for labels in dict.fromkeys(n.statistics.client.avoided)],
        ("peer", "method", "reason"),
    ),
    Metric(
        "rpcnet_client_attempts_in_flight",
        "Attempts in flight from the node's own client and its worker processes.",
        _one(lambda n: sum(peer.active for peer in n.statistics.client.per_node.values())),
    ),
    Metric(
        "rpcnet_client_calls_waiting",
        "Calls of the node and its worker processes that wait for a worker or a slot, unless a worker counts them.",
        # `reported_calls` are the waiting calls that the client has reported to a worker, which then counts them.
        _each(lambda n: Counter(n.statistics.client.waiting_calls) - Counter(n.statistics.client.reported_calls)),
        ("service",),
    ),
    Metric(
        "rpcnet_client_calls_begun_total",
        "Calls started by the node's own client and its worker processes.",
        _one(lambda n: n.statistics.client.calls),
    ),
    Metric(
        "rpcnet_client_calls_failed_total",
        "Calls of these clients that ended with an error.",
        _one(lambda n: n.statistics.client.failures),
    ),
    Metric(
        "rpcnet_client_retries_total",
        "Attempts of these clients after the first one of a call.",
        _one(lambda n: n.statistics.client.retries),
    ),
    Metric(
        "rpcnet_client_spill_overs_total",
        "Attempts of these clients that went to another node, because the owner of their key was overloaded.",
        _one(lambda n: n.statistics.client.spill_overs),
    ),
)
"""The metrics that only nodes have."""


# --- gateways

GATEWAY: tuple[Metric[GatewayStatistics], ...] = (
    Metric(
        "rpcnet_gateway_requests_total",
        "Completed HTTP requests, by method and status.",
        lambda s: _ended(s.requests),
        ("service", "method", "status"),
    ),
    Metric(
        "rpcnet_gateway_request_duration_seconds",
        "Time from the head of a request to the end of its response.",
        lambda s: _taken(s.requests),
        ("service", "method"),
        DURATIONS,
    ),
    Metric("rpcnet_gateway_requests_in_flight", "Requests that are waiting or running.", _one(lambda s: s.running)),
    Metric("rpcnet_gateway_requests_shed_total", "Requests that the gateway refused with 429.", _one(lambda s: s.shed)),
    Metric("rpcnet_gateway_workers", "Nodes that offer an exposed service.", _each(lambda s: s.workers), ("service",)),
    Metric(  # the same name as for a node, so that one query finds all demand for a service
        "rpcnet_client_calls_waiting",
        "Requests that wait for a worker to appear.",
        _each(lambda s: s.waiting),
        ("service",),
    ),
    Metric(
        "rpcnet_gateway_spill_overs_total",
        "Attempts that went to another node, because the owner of their key was overloaded.",
        _one(lambda s: s.spill_overs),
    ),
    Metric(
        "rpcnet_gateway_avoided",
        "1 for each node and method that the gateway avoids.",
        lambda s: [(labels, 1) for labels in dict.fromkeys(s.avoided)],
        ("peer", "method", "reason"),
    ),
)
"""The metrics of an HTTP gateway."""
