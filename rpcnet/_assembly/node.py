"""Checks the settings of a node and assembles its parts; ``_assembly/server.py`` does what servers need too."""

from __future__ import annotations

import functools
import logging
from collections.abc import Iterable, Mapping, Sequence
from random import Random
from typing import Unpack

import trio

from rpcnet._builtin.admin import AdminService, check_admins
from rpcnet._builtin.admin_contract import Admin
from rpcnet._builtin.cluster import ClusterService
from rpcnet._builtin.followers import Followers
from rpcnet._builtin.health import HealthState
from rpcnet._clients.middleware import ClientCall
from rpcnet._clients.nursery import ClusterNursery
from rpcnet._core.balancing.load_estimator import NO_REPORTS, ReportedLoads
from rpcnet._core.broadcast.user_events import UserState, UserStatistics
from rpcnet._core.builtin_contracts import Keys
from rpcnet._core.calls.bodies import Hello
from rpcnet._core.detector.detector_snapshot import DetectorSnapshot, DetectorStatistics
from rpcnet._core.membership.gossip import GossipQueue
from rpcnet._core.membership.members import FIRST_VITALS, MemberRecord, check_metadata, node_id_of
from rpcnet._core.registry.readiness import with_readiness
from rpcnet._core.registry.snapshots import RegistrySnapshot
from rpcnet._core.signals import UpdateRecord
from rpcnet._dashboard import ClusterSource, dashboard_task
from rpcnet._net.ports import Environment
from rpcnet._net.security.identity import Security
from rpcnet._net.seeds.seeds import SeedBook, SeedSource
from rpcnet._net.seeds.snapshot_file import SnapshotFile, next_boot_id
from rpcnet._tasks.bus import Bus
from rpcnet._tasks.joining import Joiner
from rpcnet._tasks.snapshots import MembershipSnapshot, own_tags
from rpcnet._tasks.subscriptions import EventStream, SubscriptionHub
from rpcnet._util.middleware import Middleware, check_middleware
from rpcnet.call import ServerCall
from rpcnet.client import ClientHost, ClientOwner, ClusterClient
from rpcnet.config import NodeConfig
from rpcnet.errors import ConfigError
from rpcnet.events import NodeInfo, NodeState
from rpcnet.statistics import NodeStatistics
from rpcnet.views import ClusterMembership, NodeRegistry, WorkerRegistry

from .broadcaster import Broadcaster, QueryAnswers
from .common import check_seeds, checked, child, hello_of, random_name
from .keys import ClusterKeys, KeyHost, KeysService
from .node_parts import NodeParts
from .server import Assembly, ServerSettings

__all__ = [
    "ClientCall",
    "ClientHost",
    "ClusterClient",
    "ClusterKeys",
    "ClusterMembership",
    "ClusterNursery",
    "EventStream",
    "HealthState",
    "NodeAssembly",
    "NodeRegistry",
    "NodeStatistics",
    "QueryAnswers",
    "Security",
    "SeedSource",
    "ServerCall",
    "WorkerRegistry",
]

log = logging.getLogger("rpcnet.node")


class NodeAssembly(Assembly[NodeParts]):
    """The settings of a node and, after it was entered, its running parts.

    Args:
        node: the public object, which handlers get. The other arguments are those of :class:`Node`.
    """

    kind = "node"

    def __init__(
        self,
        node: ClientOwner,
        *,
        seeds: Sequence[str | SeedSource],
        tags: Mapping[str, str] | None,
        client_middleware: Iterable[Middleware[ClientCall]],
        config: NodeConfig | None,
        dashboard: str | None,
        snapshot: str | None,
        **settings: Unpack[ServerSettings],
    ) -> None:
        config = checked("config", config or NodeConfig.lan(), NodeConfig)
        self._node = node
        bus = Bus(config.supervision.inbox_size)
        self._hub = SubscriptionHub(config.supervision.subscription_size)
        self._followers = Followers(self._hub)
        self.registry = NodeRegistry(bus, self._hub)
        self.membership = ClusterMembership(bus)
        builtin = [
            ClusterService(self._followers, self.registry.nodes, self._reported_loads),
            KeysService(lambda: self.running.endpoint.keys.ring_sync),
            AdminService(self._followers, lambda: self.running),
        ]
        super().__init__(node, config, bus, builtin=builtin, find_node=self.registry.get, **settings)
        self._broadcaster = Broadcaster(bus, config.gossip)
        self.keys = ClusterKeys(self._key_host)
        self._client: ClusterClient | None = None
        self._client_middleware = check_middleware(client_middleware, "client_middleware")
        self._seeds = check_seeds(seeds)
        self.tags = dict(checked("tags", {} if tags is None else tags, Mapping))
        if self.name is not None:
            self._check_metadata(self.name, self.tags)
        self._dashboard = None if dashboard is None else dashboard_task(dashboard)
        self._snapshot = None if snapshot is None else checked("snapshot", snapshot, str)

    def _member(self) -> NodeParts:
        parts = self.here
        if parts.record.state is NodeState.LEFT:
            raise RuntimeError("the node has left; create a new one to rejoin")
        return parts

    @property
    def broadcaster(self) -> Broadcaster:
        """Publishes events, and sends and answers queries.

        Raises:
            RuntimeError: the node does not run, or has left.
        """
        self._member()
        return self._broadcaster

    async def _assemble(self, environment: Environment, security: Security) -> NodeParts:
        self._hub.thread = self.health.thread
        check_admins(self.config.admins, names_are_free=security.name is None)
        rng = environment.rng()
        if self.name is None:
            self.name = security.name or self._random_name(environment, rng)
            self._check_metadata(self.name, self.tags)
        file = None
        if self._snapshot is not None:
            file = SnapshotFile(self._snapshot, environment, security.cluster, self.name)
        last = None if file is None else await file.load()
        endpoint, address = await self._open(environment, security, self.name, rng, find_node=self._find_node)
        self._first_record = local = MemberRecord(
            id=node_id_of(security.cluster, self.name),
            name=self.name,
            address=address,
            boot_id=next_boot_id(last, environment.wall_clock()),
            incarnation=0,
            state=NodeState.ALIVE,
            meta_version=1,
            tags=self.tags,
            services=self._table.service_names,
            vitals=FIRST_VITALS,
        )
        known = [] if last is None else check_seeds([peer.address for peer in last.peers])
        joining = child(rng)
        self._book = SeedBook(
            [*self._seeds, *known],
            environment=environment,
            rng=joining,
            own=(address, endpoint.address),
            is_ipv6=endpoint.address.startswith("["),
        )
        return NodeParts(
            **self._common_parts(endpoint, self.name, address, rng),
            hub=self._hub,
            followers=self._followers,
            local=local,
            publish_readiness=self._publish_tags,
            joiner=Joiner(self._bus, endpoint, local, self.config, joining),
            seeds=self._book,
            must_join=bool(self._seeds),
            file=file,
            dashboard=self._dashboard,
            dashboard_source=self._dashboard_source,
        )

    def _before_start(self) -> None:
        self._client = ClusterClient(self._node, middleware=self._client_middleware)

    @property
    def client(self) -> ClusterClient:
        """The default client.

        Raises:
            RuntimeError: the node does not run.
        """
        if self._client is None:
            raise RuntimeError("the node is not running: use it inside its `async with` block")
        return self._client

    def _dashboard_source(self) -> ClusterSource:
        client = self.client
        here = client.stub(Admin, node=self.running.local.id)
        return ClusterSource(lambda: here, lambda node_id: client.stub(Admin, node=node_id))

    def _random_name(self, environment: Environment, rng: Random) -> str:
        if self._snapshot is not None:
            raise ConfigError(f"snapshot = {self._snapshot!r}: requires a name, which identifies the node in the file")
        return random_name(environment.hostname(), rng)

    def _check_metadata(self, name: str, tags: Mapping[str, str]) -> None:
        check_metadata(name, tags, self._table.service_names, self.config.gossip.max_metadata_bytes)

    def _hello(self) -> Hello:
        snapshot = self._bus.latest(MembershipSnapshot)
        local = self._first_record if snapshot is None else snapshot.local
        said = self._said
        if said is None or (said.node_id, said.boot_id) != (local.id, local.boot_id):
            rpc, services = self.config.rpc, self._table.entries
            said = self._said = hello_of(rpc, node_id=local.id, boot_id=local.boot_id, services=services)
        return said

    def _find_node(self, name: str) -> NodeInfo | None:
        """Return a known node; None while this node starts, when others may already be connected to it."""
        snapshot = self._bus.latest(RegistrySnapshot)
        return None if snapshot is None else snapshot.get(name)

    def _reported_loads(self) -> ReportedLoads:
        return self._bus.latest(ReportedLoads) or NO_REPORTS

    def client_host(self) -> ClientHost:
        """Return what a client needs from the node."""
        parts = self.running
        tags = functools.partial(own_tags, self._bus)
        rtt = self.membership.rtt
        listeners, config = self._hub.listeners, self.config.rpc
        return ClientHost(self.registry, listeners, parts.endpoint, config, child(parts.rng), rtt, tags)

    def _key_host(self) -> KeyHost:
        parts, client = self.running, ClusterClient(self._node)
        return KeyHost(
            name=parts.name,
            endpoint=parts.endpoint,
            nodes=self.registry.nodes,
            stub=lambda node: client.stub(Keys, node=node.id),
            rng=child(parts.rng),
        )

    async def join(self, seeds: Sequence[str | SeedSource]) -> None:
        """Join the cluster of other nodes; see :meth:`Node.join`."""
        await self._member().joiner.join(self._book.others(check_seeds(seeds)))

    async def set_tags(self, tags: dict[str, str]) -> None:
        """Replace all tags and notify the cluster.

        Raises:
            ConfigError: they are too large or not strings; nothing changed.
        """
        self._check_metadata(self.here.name, tags)
        self.tags = tags
        await self._publish_tags()

    async def _publish_tags(self) -> None:
        """Publish the application's tags and, if there is room for it, the one that says what is not ready."""
        name, tags = self.running.name, with_readiness(self.tags, self.health.not_ready())
        try:
            self._check_metadata(name, tags)
        except ConfigError as error:
            log.warning("%s cannot tell the cluster that it is not ready: %s", name, error)
            tags = self.tags
        await self._bus.changes.request(UpdateRecord(tags, at=trio.current_time()))

    def statistics(self) -> NodeStatistics:
        """Return a frozen copy of the node's counters."""
        endpoint = self.running.endpoint
        detector = self._bus.latest(DetectorSnapshot)
        users = self._bus.latest(UserState)
        return NodeStatistics(
            user=UserStatistics() if users is None else users.statistics,
            detector=DetectorStatistics() if detector is None else detector.statistics(trio.current_time()),
            gossip_queue=len(self._bus.latest(GossipQueue) or ()),
            dropped_events={**self._bus.dropped(), "subscriptions": self._hub.dropped},
            restarts=dict(self._supervisor.restarts),
            two_way=endpoint.two_way,
            membership=endpoint.membership.statistics(),
            membership_seconds=self._bus.membership_time.seconds,
            client=self.client.statistics(),
            **self.counters(),
        )
