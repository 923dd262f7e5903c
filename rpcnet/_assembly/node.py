"""The object behind ``rpcnet.Node``: checks its settings, puts its parts together, and runs them.

A node is a server that is also a member of a cluster. Its base class, ``ServerAssembly`` in ``server.py``, has the
parts that serve calls. It also drives the life of the node, and calls the methods of this file in this order::

    __init__          check the settings, and create the built-in services
    _assemble         open the port, and create the node's record
    _before_start     create the default client; after this, the application's service objects are entered
    _tasks            create the tasks that a supervisor watches: membership, the failure detector and the registry
    _start_more       start the helper tasks
    _after_start      join the cluster through the seeds, which are the addresses of other nodes
                      ... the body of the user's `async with` block runs ...
    leave             drain (reject new calls, and finish the running ones), and say goodbye to the cluster

The base class also calls other methods that this file overrides: ``_on_table_complete``, ``_for_processes`` and
``_is_ready_elsewhere`` for the process pools, ``_is_chosen``, ``_is_replaced``, ``_is_writable`` and ``_announce`` for
periodic methods, ``_hello`` for each connection, and ``_begin_draining`` in ``leave``.

The tasks communicate through the *bus*. ``bus.post`` stores a value, ``bus.latest`` returns the last value of a class,
and ``bus.changes.request`` sends a command to the membership task. The *registry* is this node's view of all members.

A node tells the cluster about itself through its *record*, which gossip spreads. The record has the node's address, its
services, its *boot id* (a number that grows with each restart), and its tags. Besides the application's tags, there are
internal tags, which :meth:`NodeAssembly._publish_tags` adds.

A method with ``@periodic`` usually runs on only one node of the cluster. That node is called the *chosen* node. During
a partition, a node is *writable* if it is on the side that may continue. Only a writable node runs periodic methods.

The start passes these marks, each of which allows something more:

1. ``_tasks`` sets ``_has_tasks``. From then on, new tags go to the membership task instead of into the first record.
2. After ``_start_more``, the base class sets ``_has_started``. No periodic method runs before that.
3. Only with ``LeaseQuorum`` and a required join, ``is_joining(bus)`` is true from ``_assemble`` to the end of
   ``_after_start``. Meanwhile the node is not writable, and runs no periodic method.
4. A node with seeds runs no periodic method until it has met another node, or the time ``_expects_peers_until`` has
   come. That time is ``join_timeout`` seconds after ``_start_more``.

``self.running`` and ``self.here`` both return ``self``, after a check. ``running`` raises if the port is not open yet,
and ``here`` also raises outside of the node's Trio run.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import math
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Unpack

import attrs
import trio

from rpcnet._builtin.admin import AdminService, check_admins
from rpcnet._builtin.admin_contract import Admin
from rpcnet._builtin.broadcaster import Broadcaster
from rpcnet._builtin.cluster import ClusterService
from rpcnet._builtin.followers import Followers
from rpcnet._builtin.keys import ClusterKeys, KeyHost, KeysService
from rpcnet._clients.jobs.demand import UnseenDemand
from rpcnet._clients.middleware import ClientCall
from rpcnet._core.balancing.affinity import owners_of
from rpcnet._core.balancing.ejections import KEYS_STAY
from rpcnet._core.balancing.failing import FAILING_TAG
from rpcnet._core.balancing.load_estimator import NO_REPORTS, ReportedLoads
from rpcnet._core.broadcast.user_events import UserState, UserStatistics
from rpcnet._core.builtin_contracts import Keys, Reflection
from rpcnet._core.calls.bodies import Hello
from rpcnet._core.detector.detector_snapshot import DetectorSnapshot, DetectorStatistics
from rpcnet._core.handover import EXCLUSIVE_TAG
from rpcnet._core.membership.gossip import GossipQueue
from rpcnet._core.membership.members import FIRST_VITALS, MemberRecord, check_metadata, node_id_of
from rpcnet._core.partition.departure import CHECK_INTERVAL, Departure
from rpcnet._core.partition.partition import PartitionSnapshot
from rpcnet._core.registry.periodic_choice import chosen_node, has_substitute, is_finishing, with_periodic
from rpcnet._core.registry.periodic_rest import PeriodicRest
from rpcnet._core.registry.readiness import is_ready, with_readiness
from rpcnet._core.registry.snapshots import RegistrySnapshot
from rpcnet._core.signals import Leave, UpdateRecord
from rpcnet._middleware.middleware import Middleware, check_middleware
from rpcnet._net.addresses import format_address, is_wildcard, parse_address
from rpcnet._net.ports import Environment
from rpcnet._net.security.identity import Security, default_name, export_security
from rpcnet._net.seeds.seeds import SeedBook, SeedSource
from rpcnet._net.seeds.snapshot_file import SnapshotFile, next_boot_id
from rpcnet._net.udp.udp import RealEnvironment
from rpcnet._tasks.bus import Bus
from rpcnet._tasks.channels.proofs import NodeTime, RequiredJoin, await_first_proof, await_proof, is_joining
from rpcnet._tasks.channels.snapshots import MembershipSnapshot, own_tags
from rpcnet._tasks.channels.subscriptions import SubscriptionHub
from rpcnet._tasks.failure_detector import FailureDetectorTask
from rpcnet._tasks.membership import MembershipTask
from rpcnet._tasks.registry import RegistryTask
from rpcnet._tasks.rpc_server import longest_block
from rpcnet._tasks.seeds.joining import Joiner, SeedTask
from rpcnet._tasks.supervisor import NodeTask
from rpcnet._util.checks import checked
from rpcnet._util.randomness import child
from rpcnet.client import ClientHost, ClientOwner, ClusterClient
from rpcnet.config import NodeConfig
from rpcnet.errors import ConfigError, JoinError
from rpcnet.events import NodeEvent, NodeInfo, NodeState, WritableChanged
from rpcnet.quorum import LeaseQuorum
from rpcnet.selectors import Selector
from rpcnet.services import MethodDefinition
from rpcnet.statistics import NodeStatistics
from rpcnet.views import ClusterMembership, NodeRegistry

from .common import check_seeds, hello_of
from .failing import FailureAnnouncer
from .guessed_address import GuessedAddress, SignsOfReach
from .server import ServerAssembly, ServerSettings

if TYPE_CHECKING:
    from rpcnet._dashboard import ClusterSource

    from .handover import ClusterSide
    from .store_check import StoreCheck

log = logging.getLogger("rpcnet.node")
_LONE_PROBES = 2
"""Probe intervals for which a node that is its own seed opens no exclusive value, in case it has been restarted."""


class NodeAssembly(ServerAssembly):
    """The settings and the parts of a node: the parts of a server, and the parts that make it a member of a cluster.

    Args:
        node: the public object, which handlers get. The other arguments are the same as for :class:`Node`.
    """

    kind = "node"

    # These exist once the port is open.
    local: MemberRecord
    """The node's first record; ``record`` is the current one."""
    _joiner: Joiner
    _book: SeedBook
    """The sources of seeds: the configured seeds, and the nodes that this node knew before its restart."""
    _file: SnapshotFile | None = None
    """The file of ``Node(snapshot=...)``, which keeps the known nodes and the boot id across restarts."""
    _guessed_address: GuessedAddress | None = None
    """The address that the node has chosen for itself; None if it was given one, and in a simulation."""
    _rest: PeriodicRest | None = None
    """Knows which periodic methods the node leaves to others; None before the start, and without such methods."""
    _has_tasks = False
    """Whether the supervised tasks are being started or have started, so that membership can take commands."""
    _expects_peers_until = -math.inf
    """The time until which the node expects to meet other nodes; minus infinity if it has no seeds."""
    _joined_at = math.inf
    """When the join ended, or the start of a node that has no seeds."""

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
        self.hub = SubscriptionHub(config.supervision.subscription_size)
        """Delivers cluster events to their subscribers."""
        self._demand = UnseenDemand()
        """Counts the calls that wait in clients and that no serving node knows of, so that the metrics include them."""
        self.followers = Followers(self.hub)
        """The remote clients that stream this node's events."""
        self.registry = NodeRegistry(bus, self.hub)
        self.membership = ClusterMembership(bus)
        self._leave_requested = trio.Event()
        self._has_left = False
        self._failures = FailureAnnouncer(lambda: self.table)
        """Maintains the tag that tells the cluster which methods keep failing on this node."""
        # The table of handlers and the endpoint do not exist yet, so the built-in services get them through lambdas.
        builtin = [
            ClusterService(
                self.followers, self.registry.nodes, self._reported_loads, self._demand, self._failures.on_avoided
            ),
            KeysService(lambda: self.running.endpoint.keys.ring_sync),
            AdminService(self.followers, lambda: self.running.endpoint, self._leave_requested.set),
        ]
        super().__init__(node, config, bus=bus, builtin=builtin, find_node=self._find_caller, **settings)
        self._broadcaster = Broadcaster(bus, config.gossip)
        self.keys = ClusterKeys(self._key_host)
        self._client: ClusterClient | None = None
        self.client_middleware = check_middleware(client_middleware, "client_middleware")
        self._check_middleware_of_pools()
        self._seeds = check_seeds(seeds)
        self.tags = dict(checked("tags", {} if tags is None else tags, Mapping))
        if self._given_name is not None:
            self._check_metadata(self._given_name, self.tags)
        self._dashboard = None if dashboard is None else _dashboard_task(dashboard)
        self.dashboard_url: str | None = None
        self._dashboard_error: ConfigError | None = None
        """Why the dashboard could not be served. It is raised later, because the nursery would wrap it in a group."""
        self._snapshot = None if snapshot is None else checked("snapshot", snapshot, str)

    def _check_middleware_of_pools(self) -> None:
        """Raise ``ConfigError`` if the calls of worker processes would skip the node's client middleware unasked."""
        if not self.client_middleware:
            return
        for pool in self.pools:
            if pool.client_middleware is None:
                raise ConfigError(
                    "Node(client_middleware=) does not apply to the calls that worker processes make; name the "
                    f'middleware for them, or pass []: ProcessPool("{pool.app}", client_middleware="module:attribute")'
                )

    def _check_member(self) -> None:
        """Raise ``RuntimeError`` if the node does not run, or has left its cluster."""
        if self.here.record.state is NodeState.LEFT:
            raise RuntimeError("the node has left; create a new one to rejoin")

    @property
    def record(self) -> MemberRecord:
        """This node's current record, as the membership task has it."""
        snapshot = self.bus.latest(MembershipSnapshot)
        return self.local if snapshot is None else snapshot.local

    @property
    def broadcaster(self) -> Broadcaster:
        """Publishes events, and sends and answers queries.

        Raises:
            RuntimeError: the node does not run, or has left.
        """
        self._check_member()
        return self._broadcaster

    # --- putting the parts together

    async def _assemble(self, environment: Environment, security: Security) -> None:
        """Choose the name, open the port, create the node's first record, and prepare the join."""
        self.hub.thread = self.health.thread  # Subscriptions check that they are used in the node's own thread.
        # With StaticQuorum and LeaseQuorum, a node is only writable while it has a *proof*: recent answers from a
        # quorum of nodes. A proof expires, so code that reads `writable` needs the node's clock.
        self.bus.post(NodeTime(self.read_clock))
        # After `registry.wait_for` has returned with enough nodes, a program expects the node to be writable. So
        # that wait includes the proof.
        self.registry._await_proof = functools.partial(await_proof, self.bus)  # noqa: SLF001 - private only for users

        # Choose the name, and check the settings that depend on it or on the credentials.
        # Without a `name_prefix`, as with a shared secret, a caller can use any name, including the name of an admin.
        check_admins(self.config.admins, names_are_free=not security.name_prefix)
        self.name = self._default_name(environment, security) if self._given_name is None else self._given_name
        self._check_metadata(self.name, self.tags)

        # Read what an earlier run of this node has saved, open the port, and create the record.
        if self._snapshot is not None:
            self._file = SnapshotFile(self._snapshot, environment, security.cluster, self.name)
        previous_run = None if self._file is None else await self._file.load()
        await self._open(environment, security, find_node=self._find_node)
        # If the port is bound to all addresses, the node has chosen one of them to advertise, and may be wrong.
        is_address_guessed = self._advertise is None and self.address != self.endpoint.address
        if is_address_guessed and isinstance(environment, RealEnvironment):
            self._guessed_address = GuessedAddress(parse_address(self.address)[0], environment)
        self.local = MemberRecord(
            id=node_id_of(security.cluster, self.name),
            name=self.name,
            address=self.address,
            boot_id=next_boot_id(previous_run, environment.wall_clock()),
            incarnation=0,
            state=NodeState.ALIVE,
            meta_version=1,
            tags=self._with_periodic(self.tags),
            services=self.table.service_names,
            vitals=FIRST_VITALS,
        )

        # Prepare the join. The nodes that the earlier run knew are additional seeds.
        former_peers = [] if previous_run is None else check_seeds([peer.address for peer in previous_run.peers])
        joining_rng = child(self.rng)
        self._book = SeedBook(
            [*self._seeds, *former_peers],
            environment=environment,
            rng=joining_rng,
            own=(self.address, self.endpoint.address),
            is_ipv6=self.endpoint.address.startswith("["),
        )
        self._joiner = Joiner(self.bus, self.endpoint, self.local, self.config, joining_rng)
        # Before its join, a node knows only itself. With LeaseQuorum, all members would then have answered, and the
        # node would be writable without a lease. To prevent that, this post makes `is_joining(bus)` true.
        if self._must_join and isinstance(self.config.partition.strategy, LeaseQuorum):
            self.bus.post(RequiredJoin(is_pending=True))

    @property
    def _must_join(self) -> bool:
        """Whether the node has seeds, and entering has to wait for the join."""
        return bool(self._book) and self.config.join == "required"

    def _on_table_complete(self) -> None:
        """Check that the services of the process pools fit into the node's record, now that the table has them."""
        super()._on_table_complete()
        self._check_metadata(self.name, self.tags)

    def _prepare_handovers(self) -> None:
        """Also prepare the comparison of stores, and complete the node's first record."""
        super()._prepare_handovers()
        handovers = self._handovers
        if handovers is not None and handovers.stored_names:
            from .store_check import StoreCheck  # noqa: PLC0415 - most programs have no stored values

            handovers.store_check = StoreCheck(
                self._store(),
                handovers.stored_names,
                own_id=self.local.id,
                snapshot=self.registry.snapshot,
                hub=self.hub,
                stub=handovers.stub,
                refuse=handovers.refuse,
            )
        # No call may be routed to a node that has yet to find out whether it has the store of its cluster.
        services = () if self._store_check is not None and self._must_join else self.table.service_names
        self.local = attrs.evolve(self.local, tags=self._with_periodic(self.tags), services=services)

    @property
    def _store_check(self) -> StoreCheck | None:
        return None if self._handovers is None else self._handovers.store_check

    def _cluster_side(self) -> ClusterSide:
        from .handover import ClusterSide  # noqa: PLC0415 - already imported by `_prepare_handovers`

        return ClusterSide(
            node=self._node,
            id=self.local.id,
            boot_id=lambda: self.record.boot_id,
            hub=self.hub,
            snapshot=self.registry.snapshot,
            is_writable=lambda: self.membership.writable,
            knows_its_peers=self._knows_its_peers,
            has_given_up_joining=self._has_given_up_joining,
        )

    def _knows_its_peers(self) -> bool:
        """Return whether the node knows the other members well enough to open its first key."""
        now = trio.current_time()
        others = [node for node in self.registry.nodes() if node.is_usable and node.id != self.local.id]
        if others:
            # Large tags arrive after the join, and say whether a member has exclusive or stored values.
            has_joined = now >= self._joined_at or not self._must_join
            return has_joined and all(node.meta_version > 0 for node in others)
        if not self._book:
            return now >= self._joined_at
        # The node is its own seed. If it was restarted, the members still probe its address.
        has_listened = now >= self._joined_at + _LONE_PROBES * self.config.detector.probe_interval
        is_probed = self.endpoint.membership.count_pings() > 0
        return has_listened and (not is_probed or now >= self._expects_peers_until)

    def _other_owner(self, service: str, key: str) -> str | None:
        candidates = self.registry.snapshot().key_owners(service, Selector(), trio.current_time() - KEYS_STAY)
        owners = owners_of(key, candidates)
        return owners[0].id if owners and owners[0].id != self.local.id else None

    def _has_given_up_joining(self) -> bool:
        is_in_background = self._has_started and bool(self._book) and not self._must_join
        return is_in_background and trio.current_time() >= self._expects_peers_until

    def _note_joined(self) -> None:
        self._joined_at = trio.current_time()
        if self._handovers is not None:
            self._handovers.tick_soon()

    def _is_ready_elsewhere(self, service: str) -> bool:
        """Return whether another live node is ready for calls of a service."""
        others = (node for node in self.registry.alive() if node.id != self.local.id)
        return any(service in node.services and is_ready(node, service) for node in others)

    def _for_processes(self) -> dict[str, object]:
        """Return what worker processes need in order to make calls in the name of this node."""
        # The worker processes run on this machine. If the port is bound to all addresses, they use loopback.
        host, port = parse_address(self.endpoint.address)
        local_host = host
        if is_wildcard(host):
            local_host = "::1" if ":" in host else "127.0.0.1"
        return {
            **super()._for_processes(),
            "id": self.local.id,
            "boot_id": self.local.boot_id,
            "services": self.table.service_names,
            "local_address": format_address((local_host, port)),
            "security": None if self._security is None else export_security(self._security),
        }

    def _before_start(self) -> None:
        """Create the default client, which the service objects may already use while they are entered."""
        self.bus.post(RegistrySnapshot())  # With an empty registry, their calls can wait for workers.
        self._client = ClusterClient(self._node, middleware=self.client_middleware)
        # The calls that wait in this client appear in the node's metrics.
        self._client._caller.waiting.is_exported = True  # noqa: SLF001 - a client and its node are one component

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
        """Return the stubs through which the dashboard reads this node and other nodes."""
        from rpcnet._dashboard import ClusterSource  # noqa: PLC0415 - already imported by `_dashboard_task`

        client = self.client
        own_admin = client.stub(Admin, node=self.running.local.id)
        return ClusterSource(
            here=lambda: own_admin,
            admin_of=lambda node_id: client.stub(Admin, node=node_id),
            reflection_of=lambda node_id: client.stub(Reflection, node=node_id),
        )

    def _default_name(self, environment: Environment, security: Security) -> str:
        """Return a name for a node that was not given one."""
        if self._snapshot is not None and security.name is None:
            raise ConfigError(f"snapshot = {self._snapshot!r}: requires a name, which identifies the node in the file")
        return default_name(security, environment.hostname(), self.rng)

    def _check_metadata(self, name: str, tags: Mapping[str, str]) -> None:
        """Raise ``ConfigError`` if a record with this name and these tags would be invalid or too large."""
        methods = self._single_periodic_methods()
        longest = with_periodic(self._with_exclusive(tags), methods, methods)  # Usually, the node lists fewer methods.
        check_metadata(name, longest, self.table.service_names, self.config.gossip.max_metadata_bytes)

    def _single_periodic_methods(self) -> frozenset[str]:
        """Return the full names of the periodic methods that run on only one node of the cluster."""
        methods = [handler.definition for handler in self.table.periodic.values()]
        return frozenset(method.full_name for method in methods if method.schedule and not method.schedule.on_each)

    def _with_exclusive(self, tags: Mapping[str, str]) -> Mapping[str, str]:
        """Return tags plus an internal tag with the names under which the node hands keys over."""
        application_tags = {name: value for name, value in tags.items() if name != EXCLUSIVE_TAG}
        return application_tags if self._handovers is None else application_tags | self._handovers.tags

    def _with_periodic(self, tags: Mapping[str, str]) -> dict[str, str]:
        """Return tags plus an internal tag with the periodic methods that this node offers to run.

        All nodes read this tag to agree on which node is chosen for each method. Methods that run on every node are
        not listed. The result also has the tag of exclusive methods.
        """
        tags = self._with_exclusive(tags)
        names = self._single_periodic_methods()
        # `self._periodic` makes the periodic calls. It is None until the tasks start; the port may not be open then.
        if self._periodic is not None and self.endpoint.draining.is_set():
            # A draining node is no longer chosen. In another tag, it lists the methods that it is still running, so
            # that no other node starts them.
            return with_periodic(tags, (), names & self._periodic.running)
        if self._rest is not None:
            names -= self._rest.withheld
        return with_periodic(tags, names, () if self._periodic is None else self._periodic.announced)

    async def _rest_after_halts(self, rest: PeriodicRest) -> None:
        """Leave periodic methods to other nodes while this node's link flaps, until cancelled."""
        with contextlib.suppress(trio.EndOfChannel):  # The node has been closed.
            while True:
                announced = rest.withheld
                writable = self.membership.writable
                rest.update(trio.current_time(), is_writable=writable, has_substitute=self._has_substitute)
                if rest.withheld != announced:
                    await self._announce()
                    continue
                # Other nodes only matter while they have to run a method in place of this node.
                news = self.hub.subscribe((WritableChanged, NodeEvent) if rest.withheld else (WritableChanged,), ())
                try:
                    with trio.move_on_at(rest.next_timer()):
                        await news.get()
                finally:
                    self.hub.unsubscribe(news)

    def _has_substitute(self, method: str) -> bool:
        """Return whether another node can run a periodic method, given by its full name."""
        service, _, _ = method.partition(".")
        return has_substitute(self.registry.snapshot().all_workers(service, Selector()), method, self.local.id)

    async def _announce(self) -> None:
        """Publish the current tags, unless the membership task has ended."""
        with contextlib.suppress(RuntimeError):
            await self._publish_tags()

    @property
    def _is_starting(self) -> bool:
        """Whether it is too early for periodic runs, and for a warning that they lack a quorum."""
        return not self._has_started or is_joining(self.bus)

    def _is_writable(self) -> bool:
        """Return False if periodic methods must be skipped, with a warning, because the node lacks its quorum."""
        if self._is_starting:
            return True  # It is too early for the warning, and `_is_chosen` prevents the runs anyway.
        return self.membership.writable

    def _is_chosen(self, method: MethodDefinition) -> bool:
        """Return whether this node should run a periodic method now."""
        if self._is_starting:
            return False
        snapshot = self.registry.snapshot()
        is_alone = len(snapshot.nodes) == 1
        if is_alone and trio.current_time() < self._expects_peers_until:
            return False  # The node is about to meet the others, and one of them may be chosen.
        if method.schedule is not None and method.schedule.on_each:
            return True
        # Another node may still be finishing its last run of the method.
        return self._has_turn(method) and not is_finishing(snapshot.nodes, method.full_name, self.local.id)

    def _is_replaced(self, method: MethodDefinition) -> bool:
        """Return whether another node runs a periodic method, and this node is not chosen for it."""
        if method.schedule is not None and method.schedule.on_each:
            return False
        runs_elsewhere = is_finishing(self.registry.snapshot().nodes, method.full_name, self.local.id)
        return runs_elsewhere and not self._has_turn(method)

    def _has_turn(self, method: MethodDefinition) -> bool:
        """Return whether this node is the one for a periodic method. With the same registry, all nodes agree."""
        chosen = chosen_node(self.registry.snapshot().all_workers(method.service_name, Selector()), method.full_name)
        return chosen is not None and chosen.id == self.local.id

    def _hello(self) -> Hello:
        """Return the first message on a new connection. It is built again if the node's identity has changed."""
        record = self.record
        hello = self._cached_hello
        if hello is None or (hello.node_id, hello.boot_id) != (record.id, record.boot_id):
            hello = hello_of(self.config.rpc, node_id=record.id, boot_id=record.boot_id, services=self.table.entries)
            self._cached_hello = hello
        return hello

    def _find_caller(self, node_id: str) -> NodeInfo | None:
        """Return the member with an id, for checking the tags of a caller; None if there is no trustworthy record."""
        member = self.registry.get(node_id)
        if member is None or self._security is None:
            return None
        # Gossip can pair any id with any name. Only accept a record whose id is really derived from its name.
        return member if member.id == node_id_of(self._security.cluster, member.name) else None

    def _find_node(self, name: str) -> NodeInfo | None:
        """Return the node with a name, or None. The endpoint uses this to match connections with members.

        Other nodes may already connect while this node has no registry yet.
        """
        snapshot = self.bus.latest(RegistrySnapshot)
        return None if snapshot is None else snapshot.get(name)

    def _reported_loads(self) -> ReportedLoads:
        """Return the loads that the members have gossiped."""
        return self.bus.latest(ReportedLoads) or NO_REPORTS

    def client_host(self) -> ClientHost:
        """Return what a client needs from the node."""
        endpoint = self.running.endpoint
        return ClientHost(
            registry=self.registry,
            listeners=self.hub.listeners,
            endpoint=endpoint,
            config=self.config.rpc,
            rng=child(self.rng),
            rtt=self.membership.rtt,
            own_tags=functools.partial(own_tags, self.bus),
            own_id=self.local.id,
            own_services=lambda: self.table.service_names,
            hooks=self._host._client_hooks(),  # noqa: SLF001 - private only for users
            demand=self._demand,
        )

    def _key_host(self) -> KeyHost:
        """Return what ``node.keys`` needs from the node. Its client has none of the application's middleware."""
        name = self.running.name
        client = ClusterClient(self._node)
        return KeyHost(
            name=name,
            endpoint=self.endpoint,
            nodes=self.registry.nodes,
            stub=lambda node: client.stub(Keys, node=node.id),
            rng=child(self.rng),
        )

    # --- running

    def _tasks(self) -> dict[str, Callable[[bool], NodeTask]]:
        """Return a factory for each supervised task, by name. The factory's argument says whether it is a restart."""
        config = self.config
        bus = self.bus
        rng = self.rng
        self._has_tasks = True
        return {
            "membership": lambda _: MembershipTask(
                bus=bus,
                port=self.endpoint.membership,
                local=self.local,
                config=config,
                rng=child(rng),
            ),
            "failure detector": lambda restart: FailureDetectorTask(
                bus=bus,
                local_id=self.local.id,
                config=config.detector,
                gossip=config.gossip,
                rng=child(rng),
                wake_ups=self.endpoint.wake_ups,
                is_restart=restart,
            ),
            "registry": lambda restart: RegistryTask(bus=bus, hub=self.hub, is_restart=restart),
            **super()._tasks(),
        }

    async def _start_more(self, nursery: trio.Nursery) -> None:
        """Start the helper tasks, which are not supervised: for tags, seeds, the snapshot file and the dashboard."""
        book = self._book
        # The book is true if it has any source of seeds. Only then does the node expect to meet other nodes.
        if book:
            self._expects_peers_until = trio.current_time() + self.config.join_timeout
        await nursery.start(self._follow_readiness)
        nursery.start_soon(self._failures.run, self.endpoint.calls, self._announce, name="rpcnet failing methods")
        if self._file is not None:
            from rpcnet._tasks.seeds.snapshot_writer import SnapshotWriter  # noqa: PLC0415 - most nodes have no file

            writer = SnapshotWriter(bus=self.bus, file=self._file, local=self.local, is_killed=lambda: self.is_killed)
            await nursery.start(writer.run)
        seeding = SeedTask(bus=self.bus, seeds=book, config=self.config.gossip, rng=child(self.rng))
        await nursery.start(seeding.run)
        if book and self.config.join == "background":
            nursery.start_soon(self._join_in_background)
        if self._guessed_address is not None:
            environment = self._guessed_address.environment
            nursery.start_soon(self._joiner.check_guessed_address, environment, name="rpcnet address check")
        if methods := self._single_periodic_methods():
            self._rest = PeriodicRest(methods)
            nursery.start_soon(self._rest_after_halts, self._rest, name="rpcnet rest after halts")
        nursery.start_soon(self._leave_on_request, name="rpcnet leaving")
        if self._dashboard is not None:
            try:
                self.dashboard_url = await nursery.start(self._dashboard, self._dashboard_source())
            except ConfigError as error:
                self._dashboard_error = error

    async def _join_in_background(self) -> None:
        await self._joiner.keep_joining(self._book)
        self._note_joined()

    async def _follow_readiness(self, *, task_status: trio.TaskStatus[None]) -> None:
        """Tell the cluster about each change of readiness, until cancelled.

        The task only counts as started when the record has the initial readiness, so that the node does not join
        with a record that says that it is ready.
        """
        published = self.health.not_ready()
        if published:
            await self._publish_tags()
        task_status.started()
        with contextlib.suppress(RuntimeError):  # The membership task has crashed.
            while True:
                await self.health.wait_not_ready_changed(published)
                published = self.health.not_ready()
                await self._publish_tags()

    async def _leave_on_request(self) -> None:
        """Leave the cluster when an operator requests that through the service ``Admin``."""
        await self._leave_requested.wait()
        await self.leave()

    async def _after_start(self) -> None:
        """Join through the seeds, if there are any."""
        if self._dashboard_error is not None:
            raise self._dashboard_error
        if not self._must_join:
            if not self._seeds:  # The nodes in a snapshot file may all have been stopped.
                self._note_joined()
            if self._store_check is not None:
                self._store_check.follow()
            await trio.lowlevel.checkpoint()
            return
        try:
            # `rpcnet run` and `rpcnet agent` are patient: they try again after the timeout, as long as a configured
            # seed is still starting or is not in DNS yet.
            await self._joiner.join(self._book, is_patient=self.is_command and bool(self._seeds))
        except JoinError as error:
            if self._seeds:
                raise
            # The only seeds came from the snapshot file. All of these nodes may have been stopped.
            log.warning("%s found none of the nodes it knew and starts alone: %s", self.name, error)
        # When the user's block begins, `membership.writable` should be based on real answers of the quorum.
        await await_first_proof(self.bus)
        if self._store_check is not None:
            await self._store_check.check_at_join()
            self._store_check.follow()
            if not self.endpoint.draining.is_set():
                await self.bus.changes.request(UpdateRecord(services=self.table.service_names, at=trio.current_time()))
                # In a rolling restart, the next node may stop as soon as this one has started. By then, the callers
                # must know that this node serves.
                others = [node for node in self.registry.nodes() if node.is_usable and node.id != self.local.id]
                await self._joiner.show_record([node.address for node in others])
        self._note_joined()
        if is_joining(self.bus):  # With LeaseQuorum, the node has counted as not writable until now.
            self.bus.post(RequiredJoin(is_pending=False))
            if self.membership.writable:
                self.bus.publish(WritableChanged(writable=True, at=trio.current_time()))

    # --- draining and closing

    async def _begin_draining(self) -> None:
        """Reject new calls, and notify callers, the cluster and the clients that follow it. A checkpoint."""
        await super()._begin_draining()
        self.followers.end()
        # Publish which periodic methods are still running here, so that no other node starts them too early.
        if self._periodic is not None and self._periodic.running:
            await self._announce()
        # Without services in its record, the node gets no more calls. RuntimeError means that membership has crashed.
        with contextlib.suppress(RuntimeError):
            await self.bus.changes.request(UpdateRecord(services=(), at=trio.current_time()))

    async def leave(self) -> None:
        """Drain, and then tell the cluster that this node leaves. After one success, this does nothing.

        The drain takes at most ``drain_timeout``, and the announcement at most ``leave_timeout``.
        """
        if self._has_left:
            return
        await super().leave()
        await self._stay_for_quorum()
        # Gossip the departure, and wait until it has spread. RuntimeError means that the membership task has ended.
        with trio.move_on_after(self.config.leave_timeout), contextlib.suppress(RuntimeError):
            await self.bus.changes.request(Leave(at=trio.current_time()))
            await self.endpoint.membership.left.wait()
        self._has_left = True

    async def _stay_for_quorum(self) -> None:
        """Delay leaving while the other nodes would lose their quorum without this node's vote.

        The delay ends with ``drain_timeout`` at the latest, which counts from the start of the shutdown.
        """
        departure = Departure(self.local.id, self.config.partition.strategy, trio.current_time())

        def must_wait() -> bool:
            partition = self.bus.latest(PartitionSnapshot)
            is_member = self.record.state is not NodeState.LEFT  # Another task may have left in the meantime.
            return is_member and partition is not None and departure.must_wait(partition, trio.current_time())

        if must_wait():
            log.info("%s stays for some seconds, because the quorum needs its vote", self.name)
            # The shutdown has begun already, so `begin_stop` only returns the time at which it began.
            with trio.move_on_at(self.begin_stop() + self.config.drain_timeout):
                while must_wait():  # noqa: ASYNC110 - the need for the vote can expire without an event
                    await trio.sleep(CHECK_INTERVAL)

    def close(self) -> None:
        """Close the port and end all subscriptions."""
        super().close()
        self.hub.close()

    async def wait_for_better_address(self) -> str:
        """Wait until the node's address is useless, and return the IP address that a restart would advertise."""
        if self._guessed_address is None:
            await trio.sleep_forever()
        return await self._guessed_address.wait_for_better(self._signs_of_reach)

    def _signs_of_reach(self) -> SignsOfReach:
        return SignsOfReach(
            n_pings=self.endpoint.membership.count_pings(),
            has_peers=len(self.registry.alive()) > 1,
            is_refused=not self.membership.health.is_reachable,
        )

    # --- for the methods of Node

    async def join(self, seeds: Sequence[str | SeedSource]) -> None:
        """Join the cluster of other nodes; see :meth:`Node.join`."""
        self._check_member()
        await self._joiner.join(self._book.others(check_seeds(seeds)))  # `others` makes a book with only these seeds.
        await await_first_proof(self.bus)

    async def set_tags(self, tags: dict[str, str]) -> None:
        """Replace all tags and notify the cluster.

        Raises:
            ConfigError: the tags are too large or not strings; nothing changed.
        """
        self._check_metadata(self.here.name, tags)
        self.tags = tags
        if self._has_tasks:
            await self._publish_tags()
        else:  # A service is being entered. The first record is not published yet, so it can simply be changed.
            self.local = attrs.evolve(self.local, tags=self._with_periodic(tags))
            await trio.lowlevel.checkpoint()

    async def _publish_tags(self) -> None:
        """Publish the application's tags together with the internal tags.

        The internal tags list the services that are not ready, the methods that keep failing, and the periodic methods.
        The first two are left out if they would make the record too large.
        """
        name = self.running.name
        tags = with_readiness(self.tags, self.health.not_ready())
        try:
            self._check_metadata(name, tags)
        except ConfigError as error:
            log.warning("%s cannot tell the cluster that it is not ready: %s", name, error)
            tags = self.tags
        # A program may have copied an outdated tag about failing methods from `node.tags` into its own tags. Drop
        # that copy, and add the current tag if any method is failing now.
        tags = {key: value for key, value in tags.items() if key != FAILING_TAG}
        if self._failures.tags:
            with contextlib.suppress(ConfigError):  # Without the tag, each client has to notice the failures itself.
                self._check_metadata(name, tags | self._failures.tags)
                tags |= self._failures.tags
        await self.bus.changes.request(UpdateRecord(self._with_periodic(tags), at=trio.current_time()))

    def statistics(self) -> NodeStatistics:
        """Return a frozen copy of the node's counters."""
        endpoint = self.running.endpoint
        detector = self.bus.latest(DetectorSnapshot)
        user_events = self.bus.latest(UserState)
        client = self.client.statistics()
        counters = self.counters()
        # Add the waiting calls that no serving node counts, such as calls for a service that no node has yet.
        for service, count in self._demand.for_metrics(trio.current_time()).items():
            counters["waiting_calls"][service] = counters["waiting_calls"].get(service, 0) + count
        return NodeStatistics(
            user=UserStatistics() if user_events is None else user_events.statistics,
            detector=DetectorStatistics() if detector is None else detector.statistics(trio.current_time()),
            gossip_queue=len(self.bus.latest(GossipQueue) or ()),
            dropped_events={**self.bus.dropped(), "subscriptions": self.hub.dropped},
            restarts=dict(self.supervisor.restarts),
            avoided=self._failures.avoided(),
            blocked_by=longest_block(self.bus),
            # (running calls, limit) for each method that has a `concurrency` of its own. `slots.service` is only set if
            # a whole service shares the limit. The 0 for `capacity` has no effect on the number of slots.
            method_slots={
                method: (slots.running, slots.capacity(0).slots)
                for method, slots in self.table.slots.items()
                if slots.concurrency is not None and slots.service is None
            },
            two_way=endpoint.two_way,
            membership=endpoint.membership.statistics(),
            membership_seconds=self.bus.membership_time.seconds,
            client=client if self._processes is None else self._processes.with_their_calls(client),
            **counters,
        )


def _dashboard_task(bind: str) -> Callable[..., Awaitable[None]]:
    """Return the async function that serves the dashboard at an address."""
    from rpcnet._dashboard import dashboard_task  # noqa: PLC0415 - most nodes have no dashboard

    return dashboard_task(bind)
