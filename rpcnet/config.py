"""The settings of nodes, servers and clients.

The docstring of each field says what the setting costs, which values are sensible, and how it relates to other
settings. ``make format`` copies the first paragraph of each docstring into the tables of the manual.

Some words that the docstrings use:

* A *probe* is a ping with which a node checks that another member is alive. An *update* is a piece of news about one
  member, such as "joined" or "failed", which gossip spreads.
* *Events* and *queries* in :class:`GossipConfig` are the application's own messages, from ``Node.publish`` and
  ``Node.query``. They travel by gossip too.
* A *seed* is the address of another node, through which a node joins its cluster.
* A *peer* is the node or client at the other end of a connection. "Here" means the side that has the setting.
* A *handler* is the code that serves a call. A *worker* is a node that offers the service in question.
* Some docstrings give a value's name in the paper on SWIM, the membership protocol on which rpcnet builds.

The rules of this file:

* Durations are in seconds, and sizes are in bytes.
* Every field is checked on construction. The error for an invalid value states the rule that the value breaks.
* A profile (:meth:`NodeConfig.local`, :meth:`NodeConfig.lan`, :meth:`NodeConfig.wan`) is a starting point;
  ``attrs.evolve`` changes single fields.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Any, Literal

import attrs

from ._util.by_fields import ByFields
from ._util.checks import between as _between
from ._util.checks import check_whole, is_number
from ._util.log_text import check_logged_keys
from .errors import ConfigError
from .quorum import KeepMajority, KeepOldest, LeaseQuorum, QuorumStrategy, StaticQuorum

__all__ = ["DetectorConfig", "GossipConfig", "NodeConfig", "PartitionConfig", "RpcConfig", "SupervisionConfig"]

HIGHEST_MESSAGE_BYTES = 1 << 30
"""The highest value that ``RpcConfig.max_message_bytes`` may have."""
_LEAST_HANDSHAKE_BYTES = 32 << 10
"""The buffer that each incomplete handshake must be allowed to use."""


# --- validators and converters, in the form that attrs calls them


def _is_bool(instance: object, attribute: attrs.Attribute[Any], value: Any) -> None:
    if not isinstance(value, bool):
        raise ConfigError(f"{type(instance).__name__}.{attribute.name} = {value!r}: must be True or False")


def _is_zone(instance: object, attribute: attrs.Attribute[Any], value: Any) -> None:
    if value is not None and not (isinstance(value, str) and value):
        raise ConfigError(f"{type(instance).__name__}.{attribute.name} = {value!r}: must be the name of a zone")


def _is_congestion_control(instance: object, attribute: attrs.Attribute[Any], value: Any) -> None:
    if value not in ("cubic", "bbr"):
        raise ConfigError(f"{type(instance).__name__}.{attribute.name} = {value!r}: must be 'cubic' or 'bbr'")


def _is_limits(instance: object, attribute: attrs.Attribute[Any], value: Any) -> None:
    if value is None:
        return
    name = f"{type(instance).__name__}.{attribute.name}"
    if not isinstance(value, Mapping):
        raise ConfigError(f"{name} = {value!r}: must be numbers by the name of a service or method, or None")
    for limited_name, limit in value.items():
        check_whole(f"{name}[{limited_name!r}]", limit, 1, 1_000_000)


def _is_queue_timeout(instance: object, attribute: attrs.Attribute[Any], value: Any) -> None:
    if value is not None:
        _between(0, 3600)(instance, attribute, value)


def _names(value: Any) -> Any:
    """Convert a collection of names to a tuple. Any other value is returned unchanged, for the validator to judge."""
    return tuple(value) if isinstance(value, Iterable) and not isinstance(value, str) else value


def _are_names(instance: object, attribute: attrs.Attribute[Any], value: Any) -> None:
    if value is not None and not (isinstance(value, tuple) and all(isinstance(name, str) and name for name in value)):
        raise ConfigError(
            f"{type(instance).__name__}.{attribute.name} = {value!r}: must be None, or a sequence of names"
        )


def _are_keys(instance: object, attribute: attrs.Attribute[Any], value: Any) -> None:
    if not (isinstance(value, tuple) and all(isinstance(key, str) and key and "*" not in key for key in value)):
        raise ConfigError(
            f"{type(instance).__name__}.{attribute.name} = {value!r}: must be a list of metadata keys, without patterns"
        )


@attrs.frozen(eq=False, repr=False, kw_only=True)
class GossipConfig(ByFields):
    """How gossip spreads updates about members (SWIM, section 4), and the application's events and queries."""

    gossip_interval: float = attrs.field(default=0.2, validator=_between(0.01, 10))
    """Seconds between gossip rounds while there are updates. Without updates, no gossip is sent.

    An update reaches nearly all nodes in about ten intervals. A shorter interval sends proportionally more datagrams
    while there are updates. Use 0.1 on one machine, 0.2 in a data centre and 0.5 between continents. Must not be above
    ``pause_tolerance``.
    """
    gossip_fanout: int = attrs.field(default=3, validator=_between(1, 16))
    """Nodes that receive each gossip round.

    A higher value has the same cost and the same benefit as a shorter interval, but sends its datagrams in bursts. Use
    3 or 4; with 1, updates may not reach all nodes.
    """
    transmit_multiplier: int = attrs.field(default=4, validator=_between(1, 16))
    """A node sends an update ``max(8, transmit_multiplier * ceil(log10(N + 1)))`` times in a cluster of N nodes.

    The SWIM paper calls this value lambda. With the default of 4, an update occasionally misses a node, which then
    learns of it when it compares member lists; see ``sync_interval``. A higher value increases the cost of every change
    proportionally.
    """
    sync_interval: float = attrs.field(default=30.0, validator=_between(1, 3600))
    """Seconds between comparisons of the full member list with a random node, which repair what gossip missed.

    Use 15 to 60. Large clusters compare less often: the interval is twice as long above 32 members, three times as long
    above 64, and so on. But if a tenth of the cluster has joined or left, the next comparison follows within seconds. A
    comparison is skipped if the latest answer to a probe shows that both lists are equal.
    """
    heal_interval: float = attrs.field(default=10.0, validator=_between(0.5, 3600))
    """Seconds between attempts to reach a seed or a failed node. These attempts heal partitions.

    A partitioned cluster merges within one or two intervals after the network works again. While nodes are missing,
    each attempt costs a handshake.
    """
    refresh_interval: float = attrs.field(default=300.0, validator=_between(1, 86400))
    """Seconds between a node's announcements that it is alive. They are sent with probes and their answers.

    An announcement takes 23 bytes, and each node receives it six times. A member that has been silent for three times
    this interval is probed immediately.
    """
    refresh_per_member: float = attrs.field(default=5.0, validator=_between(0.01, 60))
    """Stretches ``refresh_interval`` in large clusters, to at least this many seconds times the number of members.

    With the default, 1000 members each announce themselves every 5000 seconds. So all members together send at most
    about one announcement in five seconds. With a lower value, the idle traffic of a large cluster grows with its size.
    """
    dead_reap_after: float = attrs.field(default=86400.0, validator=_between(10, 31536000))
    """Seconds for which a failed or departed node is remembered, so that old updates cannot revive it.

    Use more than four times ``refresh_interval``. In a large cluster, the time is raised to ``4 * refresh_per_member``
    times the number of members, if that is more. Each remembered node takes two kilobytes, and at most ``max_members``
    are remembered.

    A node that was cut off for longer than this time may still list members that everyone else has forgotten. So the
    other nodes only accept such a member if they can reach that member themselves.
    """
    max_members: int = attrs.field(default=100_000, validator=_between(2, 10_000_000))
    """The most members that a node remembers. It ignores further ones, so a faulty member cannot fill its memory."""
    max_metadata_bytes: int = attrs.field(default=64 << 10, validator=_between(512, 128 << 10))
    """Largest encoded size of a node's metadata: its tags and service names. Use the same value on all nodes.

    A node does not fetch metadata above its own limit. Up to 512 bytes are sent with gossip. For larger metadata,
    gossip only contains a digest, and every member fetches the content once after each change. So in a cluster of a
    thousand nodes, one change of 64 KiB causes 64 MB of traffic. A node stores at most 64 MiB of such metadata.
    """
    max_event_bytes: int = attrs.field(default=512, validator=_between(16, 560))
    """Largest size of the name and the payload of a user event or query together.

    The whole event or query must fit into 600 bytes of a datagram. For a query, these bytes also contain the selector
    and the address of the sender.
    """
    max_answer_bytes: int = attrs.field(default=512, validator=_between(0, 550))
    """Largest answer to a query."""
    max_waiting_events: int = attrs.field(default=64, validator=_between(1, 10_000))
    """Events and queries, from any sender, that may wait for their first gossip round. Beyond this, ``publish`` waits.

    Must be below ``max_queued_events``.
    """
    max_queued_events: int = attrs.field(default=1024, validator=_between(2, 100_000))
    """Events and queries, from any sender, that a node keeps in order to forward them by gossip.

    Each takes up to 600 bytes. Beyond the limit, the event that has been forwarded most often is dropped and counted.
    The same limit applies separately to the events that wait for a missing earlier event; see ``event_gap_timeout``.
    """
    event_gap_timeout: float = attrs.field(default=3.0, validator=_between(0.05, 600))
    """Seconds for which an event waits for a missing earlier event of its sender. Then the missing one is skipped.

    Use the time in which an update reaches all nodes: about fifteen times ``gossip_interval``.
    """
    max_event_senders: int = attrs.field(default=4096, validator=_between(1, 1_000_000))
    """Senders for which a node remembers which events it has received, so that it delivers no event twice.

    Each sender takes about 200 bytes. Beyond the limit, the least recent sender is forgotten.
    """
    query_timeout_factor: float = attrs.field(default=16.0, validator=_between(1, 1000))
    """Among N nodes, a query's default timeout is ``query_timeout_factor * gossip_interval * ceil(log10(N + 1))``."""
    max_query_timeout: float = attrs.field(default=60.0, validator=_between(0.1, 3600))
    """Longest timeout of a query."""
    query_relays: int = attrs.field(default=2, validator=_between(0, 8))
    """Other nodes through which a reply to a query is also sent, if its first attempt was not acknowledged."""
    max_query_answers: int = attrs.field(default=100_000, validator=_between(1, 10_000_000))
    """The most replies that are kept for one query.

    A query also never keeps more than one reply per known member, plus 64 for nodes that are not known yet.
    """

    def __attrs_post_init__(self) -> None:
        """Check the fields against each other."""
        if self.max_waiting_events >= self.max_queued_events:
            raise ConfigError(
                f"GossipConfig.max_waiting_events = {self.max_waiting_events}: must be below "
                f"max_queued_events = {self.max_queued_events}"
            )


@attrs.frozen(eq=False, repr=False, kw_only=True)
class DetectorConfig(ByFields):
    """How failed nodes are distinguished from slow ones (SWIM, section 4.2; Lifeguard; Hayashibara's phi).

    Nodes probe each other. A node whose probes get no answer *accuses* the silent node, which is then *suspected*. The
    suspect is declared failed if it does not refute the suspicion in time, and the accusers have enough evidence.

    Evidence is measured in *phi*. A phi of 1 means one chance in ten that a live node would have been so silent, 2
    means one in a hundred, and so on.
    """

    probe_interval: float = attrs.field(default=1.0, validator=_between(0.05, 60))
    """Seconds between probes. Each node probes one other per interval, whatever the cluster's size.

    The SWIM paper calls this the protocol period, T. A shorter interval detects failures sooner and costs more: a ping
    and its answer take about 250 bytes per interval and node. Use at least ten round-trip times: 0.5 on one machine, 1
    in a data centre, 3 between continents. Must not be above ``pause_tolerance``.
    """
    indirect_probes: int = attrs.field(default=3, validator=_between(0, 16))
    """How many other nodes are asked to probe a node that has missed two pings. Each of these helpers is asked twice.

    The SWIM paper calls this value k. It costs nothing while nodes answer, and otherwise about ten datagrams per
    helper. With 0, a single broken link looks like a failed node; more than 4 adds little. Use 3, or 4 between
    continents.
    """
    pause_tolerance: float = attrs.field(default=5.0, validator=_between(0.1, 120))
    """A node that pauses for up to this long (garbage collection, SIGSTOP) is never declared failed.

    So detecting a real failure takes this long too, plus a second or two for gossip. If a node has reported that its
    event loop stalls at times, its stalls are added to the tolerance, up to a total of 60 seconds. Use 2 on one
    machine, 5 in a data centre, 10 between continents. Must not be below ``probe_interval``, so that more than one
    probe observes a pause.
    """
    suspicion_phi: float = attrs.field(default=2.0, validator=_between(0.5, 16))
    """Evidence at which a node suspects another node. 2 means that only 1 in 100 live nodes would be so silent.

    One unanswered probe, with its repetitions and helpers, yields a phi of at most 3. So higher values take several
    probes. A lower value suspects sooner, and more often without reason, which costs gossip. Use 1.5 to 3. Must not be
    above ``conviction_phi``.
    """
    conviction_phi: float = attrs.field(default=8.0, validator=_between(1, 32))
    """Evidence of all accusers together at which a suspected node is declared failed. Large clusters add a margin.

    8 is the usual threshold of such detectors, and three or four accusers reach it. A higher value needs more accusers.
    If there are too few, declaring the failure takes up to four times as long. Use 6 to 12.
    """
    tick_interval: float = attrs.field(default=0.1, validator=_between(0.01, 10))
    """Seconds between checks whether this node's own event loop is late.

    A late check shows a *stall*: a time in which the loop did not run. The node reports its stalls, so that other nodes
    wait longer for it. Each check wakes the process. So while all probes are answered and nothing stalls, a node checks
    five times less often. Use 0.05 to 0.25. Must not be above ``pause_tolerance``, or the node could miss a stall that
    is long enough to get it declared failed.
    """

    def __attrs_post_init__(self) -> None:
        """Check the fields against each other."""
        if self.suspicion_phi > self.conviction_phi:
            raise ConfigError(
                f"DetectorConfig.suspicion_phi = {self.suspicion_phi}: must not be above "
                f"conviction_phi = {self.conviction_phi}"
            )
        if self.pause_tolerance < self.probe_interval:
            raise ConfigError(
                f"DetectorConfig.pause_tolerance = {self.pause_tolerance}: must not be below "
                f"probe_interval = {self.probe_interval}"
            )
        if self.tick_interval > self.pause_tolerance:
            raise ConfigError(
                f"DetectorConfig.tick_interval = {self.tick_interval}: must not be above "
                f"pause_tolerance = {self.pause_tolerance}"
            )


@attrs.frozen(kw_only=True)
class RpcConfig:
    """Limits of the RPC layer. All are enforced before anything is decoded."""

    max_message_bytes: int = attrs.field(default=128 << 20, validator=_between(1024, HIGHEST_MESSAGE_BYTES))
    """Largest encoded request, result or stream item. Send larger data as a stream.

    A sender stops encoding a value soon after it has exceeded this size. A high limit costs no memory by itself,
    because a receiver only allocates memory for the data that has arrived.
    """
    max_depth: int = attrs.field(default=64, validator=_between(4, 500))
    """Maximum nesting depth of a value."""
    lane_limit_bytes: int = attrs.field(default=16 << 10, validator=_between(256, 1 << 20))
    """Largest body of a call that shares one of the ``lanes``.

    A larger call gets a QUIC stream of its own, so that small calls do not wait behind it.
    """
    lanes: int = attrs.field(default=4, validator=_between(1, 64))
    """The number of long-lived QUIC streams that the small calls of one connection share."""
    max_calls_per_connection: int = attrs.field(default=1024, validator=_between(1, 1_000_000))
    """Calls that one peer may have in flight here. The peer knows this limit, and holds further calls back."""
    max_running_handlers: int = attrs.field(default=10_000, validator=_between(1, 1_000_000))
    """Handlers that may run concurrently on this node. Further calls wait.

    Handlers that never suspend do not count, and neither do the handlers of built-in services.
    """
    method_limits: Mapping[str, int] | None = attrs.field(default=None, validator=_is_limits, hash=False)
    """Concurrency limits of individual services and methods on this node: ``{"Printing.submit": 2}``.

    Further calls are refused with ``ResourceExhausted``, and clients retry them on another node. A key is
    ``"service"``, for all of its methods together, or ``"service.method"``. A node refuses to start if a key names
    something that the node does not serve.
    """
    max_watchers: int = attrs.field(default=4096, validator=_between(1, 1_000_000))
    """Streams that clients may keep open here to follow the cluster or to watch health. Further ones are refused."""
    max_waiting_calls: int = attrs.field(default=10_000, validator=_between(0, 10_000_000))
    """Calls that may wait for a handler. Further ones are refused with ``ResourceExhausted``, and retried elsewhere."""
    queue_timeout: float | None = attrs.field(default=None, validator=_is_queue_timeout)
    """Seconds for which a call may wait in a queue of this node. A call that has waited for longer is refused.

    A call may wait for a free slot of a method with ``concurrency``, for ``max_running_handlers``, for a thread, for a
    batch, or for room for a value of ``@loaded``.

    None means no limit, except in two situations that may never end, in which a call waits for at most 30 seconds:
    while no worker process runs, and while all threads are held by streams, or by handlers that wait for queued calls.
    """
    refuse_late_calls: bool = attrs.field(default=True, validator=_is_bool)
    """Whether an overloaded node refuses calls that would miss their deadline, so that other nodes can take them."""
    max_threads: int = attrs.field(default=40, validator=_between(1, 10_000))
    """Plain ``def`` handlers that run concurrently on this node, each in a thread. Further calls wait."""
    deadlock_timeout: float | None = attrs.field(
        default=None, validator=attrs.validators.optional(_between(0.01, 3600))
    )
    """Seconds after which a node starts extra threads, if all of its handler threads wait in blocking clients.

    These handlers may be in a deadlock: their calls may lead back to this node, and need a thread here. The node
    recognizes such calls by itself, but not if they come back through HTTP or a queue. So after this time, up to
    ``max_threads`` more calls start.

    With None, the node waits for 30 seconds. It then only starts calls of methods that have no waiting handler. Further
    calls of the same method may simply be queued behind slow calls, and for them ``max_threads`` must hold.
    """
    blocked_warning: float = attrs.field(default=1.0, validator=_between(0.001, 3600))
    """Seconds for which a handler may block the event loop before a warning with its name is logged."""
    max_connections: int = attrs.field(default=4096, validator=_between(1, 1_000_000))
    """Connections that other peers may open to this node."""
    max_unauthenticated: int = attrs.field(default=256, validator=_between(1, 1_000_000))
    """Connections with an incomplete handshake. Further ones are refused.

    The source address of a datagram can be forged. An address is *verified* once its client has returned a token that
    was sent there. All unverified addresses together may have a quarter of these connections. Beyond that, a client
    must first verify its address, which costs it a round trip. Each verified address may also have at most a quarter.
    """
    max_unauthenticated_bytes: int = attrs.field(default=16 << 20, validator=_between(65536, 1 << 40))
    """Bytes of datagrams that connections with an incomplete handshake may buffer here, in equal shares.

    Must be at least 32 KiB times ``max_unauthenticated``. Each such connection takes about 60 KiB in addition.
    """
    max_connections_per_address: int = attrs.field(default=1024, validator=_between(1, 1_000_000))
    """Connections that other peers may open to this node from one IP address, or from one /64 network of IPv6."""
    max_handshakes_per_second: float = attrs.field(default=300.0, validator=_between(1, 1_000_000))
    """New handshakes per second from each verified address, and also from all unverified addresses together.

    Beyond the limit for unverified addresses, a client must first verify its address; see ``max_unauthenticated``.
    Beyond the limit for one address, the client is refused and tries again. A handshake takes about 1.5 ms of a core.
    """
    send_watermark_bytes: int = attrs.field(default=4 << 20, validator=_between(65536, 1 << 30))
    """Unacknowledged bytes on one connection above which a sender waits. See also ``window_growth_bytes``."""
    stream_window_bytes: int = attrs.field(default=1 << 20, validator=_between(1024, 1 << 30))
    """Unread bytes that one stream may buffer here: its window. Beyond this, the sender waits.

    Each value counts as its encoded length plus 64 bytes. The window may be exceeded by one value, so a stream buffers
    at most its window plus ``max_message_bytes``. The window may grow; see ``window_growth_bytes``.
    """
    window_growth_bytes: int = attrs.field(default=32 << 20, validator=_between(0, 1 << 30))
    """Bytes by which ``stream_window_bytes`` and ``send_watermark_bytes`` may each grow on one connection.

    With a long round-trip time, these two limits restrict the throughput. While one of them does, it grows, up to 16
    times its setting. All stream windows of a connection share one allowance for growth. 0 keeps both limits fixed.
    """
    max_request_bytes: int = attrs.field(default=256 << 20, validator=_between(65536, 1 << 40))
    """Total size of the large requests that one peer may have in flight here. The peer holds further ones back.

    A request counts as large if it is above ``lane_limit_bytes``. A single request above the whole limit waits until no
    other request is in flight. The limit also applies to responses: while more bytes than this wait to be sent to a
    peer, the new calls of that peer do not start.
    """
    share_arguments: bool = attrs.field(default=True, validator=_is_bool)
    """Whether a large argument that repeats crosses a connection only once. Both sides must allow it.

    Turn it off in a service that passes on the data of several users. Otherwise the duration of a call could reveal to
    one user that another user has sent the same data.
    """
    validate_once: bool = attrs.field(default=False, validator=_is_bool)
    """Has no effect, because a request from the gateway is always validated once. Settings files may still have it."""
    max_metadata_bytes: int = attrs.field(default=8192, validator=_between(0, 1 << 20))
    """Largest encoded metadata of a call."""
    propagate_metadata: Collection[str] = attrs.field(default=(), converter=_names, validator=_are_keys)
    """Metadata keys that are copied from an incoming call to the calls that its handler makes through its node."""
    log_metadata: Collection[str] = attrs.field(default=(), converter=_names, validator=_are_keys)
    """Metadata keys that become fields of every log record of a call. A key that names a credential is an error."""
    access_log: bool = attrs.field(default=False, validator=_is_bool)
    """Whether to log each call that is served to the logger ``rpcnet.access``, with its caller, status and duration."""
    tracebacks: bool = attrs.field(default=False, validator=_is_bool)
    """Whether to send handler tracebacks to callers, and to request them. Both sides must enable it."""
    connect_timeout: float = attrs.field(default=5.0, validator=_between(0.05, 300))
    """Seconds that a handshake may take, and that a call waits for a connection. Below 5, this includes the first DNS
    lookup."""
    idle_timeout: float = attrs.field(default=60.0, validator=_between(1, 3600))
    """Seconds after which a connection without traffic is closed. Calls in flight keep it open."""
    silence_timeout: float = attrs.field(default=10.0, validator=_between(0.2, 3600))
    """Seconds after which a connection is closed if the peer acknowledges nothing while calls wait for it.

    Calls that are safe to repeat are then made on another node. The peer is pinged four times within this time, and may
    fall silent just before a ping. So a silence of three quarters of the time may be enough to close the connection.

    This timeout also detects a path that is broken in only one direction. The failure detector does not notice that, as
    long as other nodes can reach the peer.
    """
    reconnect_min: float = attrs.field(default=0.1, validator=_between(0.001, 600))
    """Seconds before an address is dialled again after a first failure.

    The actual wait is a random time between half of this and all of it.
    """
    reconnect_max: float = attrs.field(default=10.0, validator=_between(0.001, 3600))
    """Longest wait before a redial. The wait doubles with every failure. Must not be below ``reconnect_min``."""
    prefer_zone: str | None = attrs.field(default=None, validator=_is_zone)
    """Outgoing calls prefer the workers whose tag ``zone`` has this value, unless they have a key or a strategy."""
    outlier_detection: bool = attrs.field(default=True, validator=_is_bool)
    """Whether outgoing calls avoid nodes that fail, hang or are silent. False also ends retries after ``Internal``."""
    congestion_control: Literal["cubic", "bbr"] = attrs.field(default="cubic", validator=_is_congestion_control)
    """The congestion control of a sender. ``"bbr"`` keeps its throughput on long paths that lose packets at random.

    BBR may take more than its share from other traffic. Only the native engine has it; aioquic ignores the setting.
    """
    resumption: bool = attrs.field(default=True, validator=_is_bool)
    """Whether to issue and use session tickets, with which two nodes reconnect without sending certificates."""
    early_data: bool = attrs.field(default=True, validator=_is_bool)
    """Whether a session ticket allows sending before the handshake completes, which saves a round trip."""
    ticket_lifetime: float = attrs.field(default=7200.0, validator=_between(1, 86400))
    """Seconds for which a session ticket is valid. It never outlasts the certificate that it stands for."""
    max_tickets: int = attrs.field(default=1024, validator=_between(1, 1_000_000))
    """Session tickets that this node keeps for reconnecting to other peers, 2 KiB each. The oldest is dropped first."""
    max_resumable_peers: int = attrs.field(default=4096, validator=_between(1, 1_000_000))
    """Session tickets that this node has issued and still accepts, 2 KiB each. The oldest is dropped first."""

    def __attrs_post_init__(self) -> None:
        """Check the fields against each other."""
        check_logged_keys("RpcConfig.log_metadata", self.log_metadata)
        if self.max_unauthenticated_bytes < _LEAST_HANDSHAKE_BYTES * self.max_unauthenticated:
            raise ConfigError(
                f"RpcConfig.max_unauthenticated_bytes = {self.max_unauthenticated_bytes}: must be at least "
                f"{_LEAST_HANDSHAKE_BYTES} times max_unauthenticated = {self.max_unauthenticated}"
            )
        if self.lane_limit_bytes > self.max_message_bytes:
            raise ConfigError(
                f"RpcConfig.lane_limit_bytes = {self.lane_limit_bytes}: must not be above "
                f"max_message_bytes = {self.max_message_bytes}"
            )
        if self.reconnect_max < self.reconnect_min:
            raise ConfigError(
                f"RpcConfig.reconnect_max = {self.reconnect_max}: must not be below "
                f"reconnect_min = {self.reconnect_min}"
            )


@attrs.frozen(eq=False, repr=False, kw_only=True)
class SupervisionConfig(ByFields):
    """When a failing task ends its node, and how many events may wait for a reader."""

    max_restarts: int = attrs.field(default=3, validator=_between(0, 1000))
    """If a task restarts more often than this within ``restart_window``, the node ends with ``NodeCrashed``."""
    restart_window: float = attrs.field(default=60.0, validator=_between(0.1, 86400))
    """Seconds over which restarts are counted."""
    inbox_size: int = attrs.field(default=4096, validator=_between(16, 1_000_000))
    """Cluster events that may wait for one internal task. Of further ones, only the latest about each node is kept."""
    subscription_size: int = attrs.field(default=1000, validator=_between(1, 1_000_000))
    """Cluster events that may wait for one subscriber. Of further ones, only the latest about each node is kept."""


@attrs.frozen(eq=False, repr=False, kw_only=True)
class PartitionConfig(ByFields):
    """When the loss of many nodes counts as a partition, and which side may continue.

    The side that may continue is *writable*: ``node.membership.writable`` is True on its nodes. By default, that is the
    side with the majority. A member has a *vote* if it counts in that decision.
    """

    strategy: QuorumStrategy | None = attrs.field(factory=KeepMajority)
    """Decides which side may continue. Use the same one on every node.

    With None every side may continue, and partitions are only reported.
    """
    stable_after: float | None = attrs.field(default=None)
    """Seconds for which no member may change its state before a partition is declared, from 0.1 to 3600.

    With None, a cluster of N nodes uses ``max(5, 10 * log10(N)) * pause_tolerance / 5``. By default, that is 7 for 5
    nodes, 20 for 100, and 30 for 1000. If the time is shorter than it takes to declare a suspected node failed, the two
    sides may disagree about which nodes belong to which side.
    """
    least_lost: int = attrs.field(default=2, validator=_between(1, 10_000))
    """Number of members that must be lost simultaneously before a partition is suspected."""
    lost_share: float = attrs.field(default=0.2, validator=_between(0, 1))
    """Share of all members that must also be lost, in addition to ``least_lost``, before a partition is suspected.

    Smaller losses count as crashes. A crashed member loses its vote within about a minute, if the remaining nodes are
    writable. From then on, the majority is counted without that member.

    With ``least_lost=1`` and ``lost_share=0``, every failed member keeps its vote until it returns, leaves, or is
    forgotten after ``dead_reap_after``. This is safer if nodes that were cut off may return while others fail. But each
    crashed member then counts against the majority until it is back.
    """
    zone_tag: str = attrs.field(default="zone")
    """The tag that contains a node's location. Events name the zones that were lost completely."""

    def __attrs_post_init__(self) -> None:
        """Check the fields that have no validator."""
        if not isinstance(self.strategy, KeepMajority | StaticQuorum | KeepOldest | LeaseQuorum | None):
            raise ConfigError(
                f"PartitionConfig.strategy = {self.strategy!r}: must be a strategy such as KeepMajority()"
            )
        after = self.stable_after
        if after is not None and not is_number(after):
            raise ConfigError(f"PartitionConfig.stable_after = {after!r}: must be a number or None")
        if after is not None and not 0.1 <= after <= 3600:
            raise ConfigError(f"PartitionConfig.stable_after = {after!r}: must be from 0.1 to 3600")
        if not isinstance(self.zone_tag, str):
            raise ConfigError(f"PartitionConfig.zone_tag = {self.zone_tag!r}: must be the name of a tag")


@attrs.frozen(eq=False, repr=False, kw_only=True)
class NodeConfig(ByFields):
    """All settings of a node."""

    gossip: GossipConfig = attrs.field(factory=GossipConfig)
    """How updates about members spread."""
    detector: DetectorConfig = attrs.field(factory=DetectorConfig)
    """How failures are detected."""
    partition: PartitionConfig = attrs.field(factory=PartitionConfig)
    """When the cluster counts as partitioned, and which side may continue."""
    rpc: RpcConfig = attrs.field(factory=RpcConfig)
    """Limits of the RPC layer."""
    supervision: SupervisionConfig = attrs.field(factory=SupervisionConfig)
    """When a failing task ends the node."""
    join: Literal["required", "background"] = attrs.field(default="required")
    """If no seed answers, ``"required"`` raises ``JoinError``, and ``"background"`` starts alone and keeps trying."""
    join_timeout: float = attrs.field(default=10.0, validator=_between(0.05, 3600))
    """Seconds within which a seed must answer."""
    drain_timeout: float = attrs.field(default=10.0, validator=_between(0, 3600))
    """Seconds for running handlers to finish when the node leaves."""
    leave_timeout: float = attrs.field(default=2.0, validator=_between(0, 60))
    """Seconds for announcing to the cluster that the node leaves."""
    admins: Collection[str] | None = attrs.field(default=None, converter=_names, validator=_are_names)
    """The callers that may change this node, and the cluster through it, with the built-in service :class:`Admin`.

    None allows every caller that runs on the node's own machine and may connect. A list allows the callers whose
    certificates prove one of its names, wherever they run. ``*`` matches any characters, and ``()`` allows no caller.
    With a shared secret a caller can claim any name, so only ``("*",)`` and ``()`` are accepted.
    """

    def __attrs_post_init__(self) -> None:
        """Check the fields against each other."""
        parts = {
            "gossip": GossipConfig,
            "detector": DetectorConfig,
            "partition": PartitionConfig,
            "rpc": RpcConfig,
            "supervision": SupervisionConfig,
        }
        for name, kind in parts.items():
            if not isinstance(getattr(self, name), kind):
                raise ConfigError(f"NodeConfig.{name} = {getattr(self, name)!r}: must be a {kind.__name__}")
        if self.join not in ("required", "background"):
            raise ConfigError(f"NodeConfig.join = {self.join!r}: must be 'required' or 'background'")
        if self.gossip.gossip_interval > self.detector.pause_tolerance:
            raise ConfigError(
                f"GossipConfig.gossip_interval = {self.gossip.gossip_interval}: must not be above "
                f"DetectorConfig.pause_tolerance = {self.detector.pause_tolerance}"
            )

    @classmethod
    def local(cls) -> NodeConfig:
        """Return the profile for processes on one machine: fast, and tolerant of pauses of two seconds."""
        return cls(
            gossip=GossipConfig(gossip_interval=0.1, sync_interval=15.0, heal_interval=5.0, event_gap_timeout=1.5),
            detector=DetectorConfig(probe_interval=0.5, pause_tolerance=2.0),
        )

    @classmethod
    def lan(cls) -> NodeConfig:
        """Return the profile for one data centre; this is the default."""
        return cls()

    @classmethod
    def wan(cls) -> NodeConfig:
        """Return the profile for nodes with an ocean between them."""
        return cls(
            gossip=GossipConfig(gossip_interval=0.5, gossip_fanout=4, sync_interval=60.0, event_gap_timeout=8.0),
            detector=DetectorConfig(probe_interval=3.0, indirect_probes=4, pause_tolerance=10.0),
        )
