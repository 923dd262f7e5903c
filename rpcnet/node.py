"""A node: one member of a cluster, for the duration of its ``async with`` block.

This file is the public interface. It delegates to the node's *assembly* (``_assembly/node.py``), which builds and runs
the parts. These are a Trio nursery in which ``_tasks/supervisor.py`` runs four tasks, and restarts a task that fails:

* ``_tasks/membership.py`` gossips about the members, and detects partitions.
* ``_tasks/failure_detector.py`` schedules probes, and decides when a member has been silent for too long.
* ``_tasks/registry.py`` keeps the snapshots that the application reads, and serves its subscriptions.
* ``_tasks/rpc_server.py`` runs the handlers of incoming calls.

The tasks never call each other. They exchange ``ClusterEvent`` objects over the bounded channels of ``_tasks/bus.py``.
Below them, ``_net/pump.py`` reads and writes the UDP port.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from types import TracebackType
from typing import TYPE_CHECKING, Self

from ._middleware.middleware import Middleware
from ._util.blocks import AsyncOnly
from ._util.checks import checked, flattened
from ._util.hidden import hides_variables
from ._util.late_imports import import_late, late_types
from ._util.observers import report_node
from .config import NodeConfig
from .errors import NotFound
from .events import ClusterEvent, QueryReceived
from .selectors import Selector

if TYPE_CHECKING:
    from ._assembly.node import NodeAssembly
    from ._builtin.broadcaster import QueryAnswers
    from ._builtin.health import HealthState
    from ._builtin.keys import ClusterKeys
    from ._clients.middleware import ClientCall
    from ._clients.nursery import ClusterNursery
    from ._net.security.identity import Security
    from ._net.seeds.seeds import SeedSource
    from ._tasks.channels.subscriptions import EventStream
    from .call import ServerCall
    from .client import ClientHost, ClusterClient
    from .statistics import NodeStatistics
    from .views import ClusterMembership, NodeRegistry, WorkerRegistry

__all__ = ["Node"]


# The imports for type checkers would load nearly all of rpcnet. At run time, forward references replace them, so that
# `typing.get_type_hints()` still works for the methods of Node.
if not TYPE_CHECKING:
    globals().update(
        late_types(
            "_builtin.broadcaster.QueryAnswers",
            "_builtin.keys.ClusterKeys",
            "_assembly.node.NodeAssembly",
            "_builtin.health.HealthState",
            "_clients.middleware.ClientCall",
            "_clients.nursery.ClusterNursery",
            "_net.security.identity.Security",
            "_net.seeds.seeds.SeedSource",
            "_tasks.channels.subscriptions.EventStream",
            "call.ServerCall",
            "client.ClientHost",
            "client.ClusterClient",
            "statistics.NodeStatistics",
            "views.ClusterMembership",
            "views.NodeRegistry",
            "views.WorkerRegistry",
        )
    )


class Node(AsyncOnly):
    """One member of a cluster; ``async with`` makes it join and serve, and leave at the end of the block.

    Entering binds the port, starts the tasks and contacts the seeds. It returns when the node has joined, or
    immediately if there are no seeds. Leaving first drains: new calls are rejected, and running calls get
    ``config.drain_timeout`` seconds. Then the node tells the cluster that it leaves, and closes its port. All that
    takes a bounded time, and happens even if the block is cancelled. Exceptions of the block are not wrapped in a
    group.

    Services that are async context managers are entered before the node joins. They are left after it has drained, in
    reverse order and all in one task. For that they have the rest of ``config.drain_timeout``, but at least 5 seconds.
    An exception while entering is raised without a group. A later failure, in a nursery that a service keeps open or
    while leaving, ends the node with ``NodeCrashed``.

    Args:
        name: unique in the cluster, at most 128 characters; default ``"<hostname>-<6 random letters>"``.
        bind: the UDP address for gossip and QUIC; port 0 picks a free one.
        advertise: the address that others connect to, if it differs from ``bind``.
        seeds: where to find nodes to join through: addresses, ``"host:port"``; DNS names, ``"dns://name:port"``, with
            all their addresses; DNS services, ``"dns+srv://_rpcnet._udp.example.org"``, with the extra ``dns``;
            files with one address per line, ``"file:///path"``; and objects with the method of :class:`SeedSource`.
            Seeds other than plain addresses are re-resolved periodically. The node's own address is skipped; a node
            whose seeds contain no other address is the first one of its cluster.
        tags: a ``dict[str, str]``, which selectors match. Together with the names of the services, the encoded tags may
            take at most ``config.gossip.max_metadata_bytes``. Up to 512 bytes are sent by gossip; other nodes fetch
            larger tags separately.
        services: objects of classes decorated with :func:`rpcnet.service`.
        middleware: runs around every call that the node serves, the outermost first; see :class:`Middleware`.
        client_middleware: runs around every call that is made through :attr:`client` and :meth:`stub`.
        security: who may join; default :meth:`Security.default`.
        config: settings; default :meth:`NodeConfig.lan`.
        dashboard: the address of a web page that shows the cluster as this node sees it, ``"127.0.0.1:8400"``; requires
            the extra ``dashboard``. If other machines can reach it, ``RPCNET_DASHBOARD_TOKEN`` must be set.
        snapshot: the path of a small file that stores the known nodes and the boot id. With it, a restarted node finds
            its cluster without seeds, and is recognized as restarted even if the clock was set back. Requires ``name``.
            A missing or damaged file is logged and replaced. Another node's file is left unchanged.
        store: where the values of methods with :func:`rpcnet.stored` are kept: the path of a SQLite file, or a URL such
            as ``"postgresql://user@host/database"``, with the extra ``postgresql``. By default ``RPCNET_STORE``.

    Raises:
        ConfigError: an argument is wrong, or the port is taken; the message names it.
        SecurityError: the security settings do not permit this address.
        JoinError: no seed answered within ``config.join_timeout``.
        NameConflict: another live node has this name.
        NodeCrashed: a task of the node failed too often.
    """

    _usage = "async with rpcnet.Node(...) as node:"  # `AsyncOnly` shows this to a user who writes a plain `with`.

    @hides_variables  # The URL of a store may have a password.
    def __init__(
        self,
        name: str | None = None,
        *,
        bind: str = "127.0.0.1:0",
        advertise: str | None = None,
        seeds: Sequence[str | SeedSource] = (),
        tags: Mapping[str, str] | None = None,
        services: Iterable[object] = (),
        middleware: Iterable[Middleware[ServerCall]] = (),
        client_middleware: Iterable[Middleware[ClientCall]] = (),
        security: Security | None = None,
        config: NodeConfig | None = None,
        dashboard: str | None = None,
        snapshot: str | None = None,
        store: str | os.PathLike[str] | None = None,
    ) -> None:
        # Nearly all of rpcnet comes with this import, and a program that only names the class does not need it. It runs
        # here, and not in __aenter__, because a node that has opened its port must not block the event loop.
        self._assembly: NodeAssembly = import_late("_assembly.node.NodeAssembly")(
            self,
            name=name,
            bind=bind,
            advertise=advertise,
            seeds=seeds,
            tags=tags,
            services=services,
            middleware=middleware,
            client_middleware=client_middleware,
            security=security,
            config=config,
            dashboard=dashboard,
            snapshot=snapshot,
            store=store,
        )

    def __repr__(self) -> str:
        """Return the name, and the address if the node was entered."""
        return f"<rpcnet.{type(self).__name__} {self._assembly.describe()}>"

    async def __aenter__(self) -> Self:
        """Bind the port, start the tasks and join the cluster."""
        report_node(self, "joining")  # This only has an effect in a simulation, which observes its nodes.
        try:
            await self._assembly.enter()
        except BaseException:
            report_node(self, "closed")
            raise
        report_node(self, "open")
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool | None:
        """Drain, leave the cluster and close."""
        try:
            return await self._assembly.exit(kind, error, traceback)
        finally:
            report_node(self, "closed")

    @property
    def _running(self) -> NodeAssembly:
        """The assembly, for uses that require the node to have been entered. Raises if it has not been."""
        return self._assembly.running

    def _kill(self) -> None:
        """Skip the goodbye at the end of the block, as if the process were killed; for simulations."""
        self._assembly.is_killed = True

    def _client_host(self) -> ClientHost:
        """Return the parts of this node that a ``ClusterClient`` needs to make its calls through the node."""
        return self._assembly.client_host()

    @property
    def name(self) -> str:
        """The node's name."""
        return self._running.name

    @property
    def id(self) -> str:
        """The node's id, 32 hexadecimal digits."""
        return self._running.local.id

    @property
    def address(self) -> str:
        """The address that others connect to, ``"host:port"``."""
        return self._running.address

    @property
    def dashboard(self) -> str | None:
        """The URL of the dashboard; None if there is none."""
        return self._running.dashboard_url

    @property
    def tags(self) -> Mapping[str, str]:
        """The node's current tags."""
        return self._running.record.info().tags

    @property
    def config(self) -> NodeConfig:
        """The node's settings."""
        return self._assembly.config

    @property
    def membership(self) -> ClusterMembership:
        """The known members, and how certain this node is that they are alive."""
        return self._assembly.membership

    @property
    def registry(self) -> NodeRegistry:
        """Every node with its state and metadata."""
        return self._assembly.registry

    @property
    def health(self) -> HealthState:
        """Where the application reports its health; clients read it from the service :class:`rpcnet.Health`."""
        return self._assembly.health

    @property
    def keys(self) -> ClusterKeys:
        """Lists and changes the keys for membership datagrams, on all nodes of the cluster."""
        return self._assembly.keys

    @property
    def workers(self) -> WorkerRegistry:
        """The nodes that serve something."""
        return self.client.workers

    @property
    def client(self) -> ClusterClient:
        """The default client. It calls the owner of a key or else the least busy worker, with up to three attempts."""
        return self._assembly.client

    def stub[T](
        self,
        service: Callable[..., T],
        *,
        timeout: float | None = None,
        where: str | Selector = "",
        node: str | None = None,
        key: str | None = None,
        wait_for_worker: float = 0.0,
        metadata: Mapping[str, str] | None = None,
    ) -> T:
        """Return a typed proxy for a service; see :meth:`ClusterClient.stub`."""
        return self.client.stub(
            service,
            timeout=timeout,
            where=where,
            node=node,
            key=key,
            wait_for_worker=wait_for_worker,
            metadata=metadata,
        )

    def open_nursery(
        self,
        *,
        where: str | Selector = "",
        wait_for_worker: float = 0.0,
        concurrency: int | None = None,
        cleanup_timeout: float = 5.0,
    ) -> AbstractAsyncContextManager[ClusterNursery]:
        """Open a nursery whose children run on other nodes; see :meth:`ClusterClient.open_nursery`."""
        return self.client.open_nursery(
            where=where, wait_for_worker=wait_for_worker, concurrency=concurrency, cleanup_timeout=cleanup_timeout
        )

    def events(self, *kinds: type[ClusterEvent]) -> AbstractAsyncContextManager[EventStream]:
        """Subscribe to events: first a ``NodeJoined`` for each known member, then every change, without a gap.

        ``async with node.events(NodeFailed) as events: async for event in events: ...``. Without arguments, all kinds
        of events are delivered. A slow subscriber delays nothing: beyond ``config.supervision.subscription_size``
        waiting events, only the latest event about each node is kept, and ``EventsDropped`` reports that. The iteration
        ends with the node.
        """
        return self._assembly.registry.subscribe(*kinds)

    async def publish(self, name: str, payload: bytes = b"") -> None:
        """Send a small event to every node of the cluster, including this one; each receives a ``UserEvent``.

        Events of one sender arrive in the order in which it published them, and never twice. They are sent by gossip
        without confirmation: a node that receives a later event requests the missing ones, but under heavy packet loss,
        the last event before a pause may not reach every node. A node that joins more than
        ``config.gossip.event_gap_timeout`` seconds later does not receive the event.

        Returns when the event is on its way. If ``config.gossip.max_waiting_events`` events are still waiting to be
        sent, the method first waits for room. A checkpoint; a cancelled event may or may not have been published.

        Args:
            name: 1 to 128 characters.
            payload: together with the name at most ``config.gossip.max_event_bytes``.

        Raises:
            ConfigError: the name is invalid, or name and payload are too large; the message has the sizes. Nothing was
                sent.
            RuntimeError: the node does not run, or has left.
        """
        await self._assembly.broadcaster.publish(name, payload)

    async def query(
        self,
        name: str,
        payload: bytes = b"",
        *,
        where: str | Selector = "",
        timeout: float | None = None,  # noqa: ASYNC109 - it is sent with the query
    ) -> QueryAnswers:
        """Send a query to every node whose tags match, including this one, and collect the answers.

        Each of these nodes receives a ``QueryReceived`` event and answers with :meth:`respond`. Returns when all known
        nodes that have not failed have answered, or at the timeout with the answers so far, which is not an error.
        Query and answers are repeated until they are confirmed, so packet loss only costs time. A checkpoint;
        cancelling ends the query.

        Args:
            name: 1 to 128 characters.
            payload: together with the name at most ``config.gossip.max_event_bytes``.
            where: a selector over tags. Regular expressions are not sent: this node replaces them by the matching
                values among the nodes that it knows, and these must fit into the query.
            timeout: seconds, at most ``config.gossip.max_query_timeout``; the default grows with the cluster, see
                ``config.gossip.query_timeout_factor``.

        Raises:
            ConfigError: an argument is wrong, or the query is too large; the message has the sizes.
            RuntimeError: the node does not run, or has left.
        """
        return await self._assembly.broadcaster.query(name, payload, where, timeout)

    async def respond(self, query: QueryReceived, payload: bytes) -> None:
        """Answer a query that this node received. A checkpoint; a cancelled answer may or may not have been sent.

        Args:
            query: the event.
            payload: at most ``config.gossip.max_answer_bytes``.

        Raises:
            ConfigError: the answer is too large, or ``query`` is not a query.
            DeadlineExceeded: the query no longer accepts answers.
            FailedPrecondition: the query was already answered, or was not sent to this node.
            RuntimeError: the node does not run, or has left.
        """
        await self._assembly.broadcaster.respond(query, payload)

    async def update_tags(self, tags: Mapping[str, str]) -> None:
        """Set some tags and notify the cluster; other tags are kept. A checkpoint; cancelling does not undo it.

        Raises:
            ConfigError: the tags are too large or not strings; nothing changed.
        """
        await self._assembly.set_tags({**self._assembly.tags, **tags})

    async def remove_tags(self, *names: str | Iterable[str]) -> None:
        """Remove tags and notify the cluster; unknown names are ignored. A checkpoint; cancelling does not undo it.

        Args:
            *names: names of tags, or collections of them.

        Raises:
            ConfigError: a name is not a string; nothing changed.
        """
        removed = {checked("remove_tags: name", name, str) for name in flattened(names)}
        await self._assembly.set_tags({key: value for key, value in self._assembly.tags.items() if key not in removed})

    async def join(self, seeds: Sequence[str | SeedSource]) -> None:
        """Join the cluster of other nodes now. A checkpoint; cancelling stops the attempt.

        The seeds have the same forms as the argument ``seeds`` of the node. They are not queried again after the node
        has joined.

        Raises:
            JoinError: none of them answered within ``config.join_timeout``.
            NameConflict: another live node has this name.
            RuntimeError: the node has left; only a new one can join again.
        """
        await self._assembly.join(seeds)

    async def drain(self) -> None:
        """Reject new calls, notify the cluster, and wait for running calls; the node stays a member. A checkpoint."""
        await self._assembly.here.drain()

    async def leave(self) -> None:
        """Drain and leave the cluster, in bounded time; the block continues without a cluster. A checkpoint."""
        await self._assembly.here.leave()

    def rtt(self, node: str) -> float | None:
        """Return the round-trip time to another node, by name or id, in seconds; see :meth:`ClusterMembership.rtt`.

        Raises:
            NotFound: no such node is known.
        """
        member = self._assembly.registry.get(node)
        if member is None:
            raise NotFound(f"no node {node!r} is known")
        return self._assembly.membership.rtt(member.id)

    def measure_calls(self) -> None:
        """Start counting the calls that this node serves, by method and with durations; repeated calls have no effect.

        ``statistics().served`` has the counts. The duration of a call is the time from its arrival to its answer or,
        for a stream, to the end of the stream. Measuring reads the clock for every call, so it is off by default.
        """
        self._running.measure_calls()

    def statistics(self) -> NodeStatistics:
        """Return a frozen copy of the node's counters."""
        return self._assembly.statistics()
