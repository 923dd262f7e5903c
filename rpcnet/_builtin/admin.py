"""The implementation of ``rpcnet.Admin``, the service through which operators inspect and change a node.

The command line and the dashboard are its main clients. ``admin_contract.py`` documents its methods. A handler gets the
node that it runs on from ``current_call().node``.

The rules of this file:

* Every client that can connect may read, because connecting requires the cluster's secret or a certificate.
* Changes require more. By default, the caller must be on the node's own machine. That allows an operator who is logged
  in there, but not every remote process that knows the secret.
* ``NodeConfig.admins`` replaces that default with a list of names, which callers prove with their certificates. A rule
  based on tags would not be safe, because every member chooses its own tags.
* The stacks of running calls are only shown to callers that may also see tracebacks.
* No caller can send code, name a file or see a key. A reload only imports what is already on the node's disk.
"""

from __future__ import annotations

import fnmatch
import platform
from collections.abc import AsyncIterator, Callable, Collection, Iterator
from contextlib import contextmanager, suppress

import attrs
import trio

from rpcnet._core.addresses import format_address, is_loopback, is_wildcard, parse_address
from rpcnet._core.builtin_contracts import Health, KeyListing, Reflection
from rpcnet._core.calls.call_meter import SHORT_DURATIONS, MethodCalls
from rpcnet._core.keys.keyring import GossipKey
from rpcnet._core.membership.load_gossip import FULL
from rpcnet._handlers.call_listing import MAX_CALLS, CallListing
from rpcnet._net.endpoint import Endpoint
from rpcnet._net.environment import current_environment
from rpcnet._net.relay.marks import RELAYED_PORTS, may_be_relayed
from rpcnet._net.udp.udp import RealEnvironment
from rpcnet._version import __version__
from rpcnet.call import current_call
from rpcnet.errors import (
    ConfigError,
    FailedPrecondition,
    InvalidArgument,
    JoinError,
    NameConflict,
    NotFound,
    PermissionDenied,
    RpcNetError,
    SecurityError,
    Unavailable,
)
from rpcnet.events import ClusterEvent, NodeInfo, NodeJoined, NodeState
from rpcnet.selectors import Selector
from rpcnet.services import rpc

from .admin_contract import Admin, EventReport, KeyRings, MemberReport, MethodReport, NodeReport, QueryReport, RttReport
from .event_forms import as_data, as_line, plain
from .followers import Followers
from .keys import KeyReport

_MAX_RTT_CALLS = 100
_KEY_BYTES = 32
_CODE_TIMEOUT = 2.0
"""Seconds that the other nodes have to report the digests (short hashes) of their code."""
_MAX_ASKED = 32
"""How many nodes are asked for these digests concurrently."""
_ANYBODY = "*"
_BUILTIN = "rpcnet."
"""The prefix of the names of built-in services."""


def check_admins(admins: Collection[str] | None, *, names_are_free: bool) -> None:
    """Reject a value of ``NodeConfig.admins`` that looks like a restriction, but would keep nobody out.

    Args:
        admins: patterns of names; None to allow callers on the node's own machine.
        names_are_free: whether every client that can connect may use any name, as with a shared secret.

    Raises:
        ConfigError: the setting depends on names, although names prove nothing.
    """
    if admins is not None and names_are_free and not set(admins) <= {_ANYBODY}:
        raise ConfigError(
            f"NodeConfig.admins = {tuple(admins)!r}: with a shared secret, a caller can claim any name; use "
            "Security.files(), or ('*',) to allow everyone, () to allow no one, or None"
        )


def may_change(name: str, address: str, *, admins: Collection[str] | None, bound: str) -> bool:
    """Return whether a caller may change a node.

    Args:
        name: the name that the caller's certificate proves.
        address: the source address of the caller's datagrams.
        admins: patterns of names; None to allow callers on the node's own machine.
        bound: the address that the node is bound to.
    """
    if admins is not None:
        return any(fnmatch.fnmatchcase(name, pattern) for pattern in admins)
    caller_host, _ = parse_address(address)
    return is_loopback(caller_host) or caller_host == parse_address(bound)[0]


class AdminService(Admin):
    """The implementation of ``rpcnet.Admin``.

    Args:
        followers: keeps track of the clients that stream the node's events.
        endpoint: returns the node's port, with its connections and its queue of incoming calls.
        leave_soon: makes the node leave in the background.
    """

    def __init__(self, followers: Followers, endpoint: Callable[[], Endpoint], leave_soon: Callable[[], None]) -> None:
        self._followers = followers
        self._endpoint = endpoint
        self._leave_soon = leave_soon

    # --- reading

    async def info(self) -> NodeReport:
        node = current_call().node
        local = node.membership.local
        statistics = node.statistics()
        return NodeReport(
            name=node.name,
            id=node.id,
            address=node.address,
            version=__version__,
            python=platform.python_version(),
            state=local.state,
            draining=node.health.status().draining,
            age=self._age(local),
            active_calls=self._active_calls(),
            tags=dict(node.tags),
            services=list(local.services),
            cluster=node.membership.health,
            statistics=attrs.asdict(statistics, value_serializer=lambda _, __, value: plain(value)),
        )

    @rpc(idempotent=True)
    async def members(self, where: str = "") -> AsyncIterator[MemberReport]:
        with _errors_as_statuses():
            selector = Selector.parse(where)
        own_load = self._active_calls()
        for node in current_call().node.registry.nodes():
            if selector.matches(node.tags):
                yield self._report(node, own_load)

    def _report(self, node: NodeInfo, own_load: int) -> MemberReport:
        """Return what this node knows about a member. ``own_load`` is the exact load of this node itself."""
        own_node = current_call().node
        membership = own_node.membership
        # There are two lower bounds for a member's load: what it gossips, and the calls that this node has sent to it.
        # A member at which further calls must wait gossips FULL instead of a number, so it has at least one call.
        reported = own_node.registry._reported_load(node.id, trio.current_time())  # noqa: SLF001 - part of the package
        load = max(own_node.workers.active_calls(node.id), 1 if reported == FULL else reported)
        return MemberReport(
            name=node.name,
            id=node.id,
            address=node.address,
            state=node.state,
            age=self._age(node),
            phi=membership.phi(node.id) if node.is_usable else None,
            rtt=membership.rtt(node.id) if node.is_usable else None,
            load=own_load if node.id == own_node.id else load,
            is_full=reported == FULL,
            stall=node.stall,
            tags=dict(node.tags),
            services=list(node.services),
        )

    def _active_calls(self) -> int:
        """Return the number of active calls on the node, apart from the current call of this service.

        Watching a node should not look like load, so ``in_progress`` stops counting a call of a built-in service when
        its handler first suspends. The current handler has not suspended yet, so its call has to be subtracted.
        """
        return self._endpoint().calls.in_progress - 1

    def _age(self, node: NodeInfo) -> float:
        """Return the seconds since a member entered its current state."""
        now = trio.current_time()
        return now - current_call().node.registry.snapshot().since.get(node.id, now)

    @rpc(idempotent=True)
    async def events(self) -> AsyncIterator[EventReport]:
        registry = current_call().node.registry
        now = trio.current_time()
        since = registry.snapshot().since
        # The stream begins with a NodeJoined for each known member, the oldest first. These members may have joined
        # long ago, so their events get the time at which they entered their state. `pop` uses that time only once, so
        # if a member joins again later, that event keeps its own time.
        known = sorted(registry.nodes(), key=lambda node: since.get(node.id, now))
        joined_at = {node.id: since.get(node.id, now) for node in known if node.is_usable}
        with self._followers.follow((ClusterEvent,), known) as events:
            async for event in events:
                at = joined_at.pop(event.node.id, event.at) if isinstance(event, NodeJoined) else event.at
                age = trio.current_time() - at
                yield EventReport(type(event).__name__, age, as_line(event), as_data(event))

    async def served(self) -> dict[str, MethodReport]:
        node = current_call().node
        node.measure_calls()  # Start to count the calls, unless the node already does.
        served = node.statistics().served
        return {name: _method_report(calls) for name, calls in served.items() if not name.startswith(_BUILTIN)}

    async def calls(
        self,
        older_than: float = 0.0,
        limit: int = 100,
        stacks: bool = False,  # noqa: FBT001, FBT002 - sent as is
        *,
        each_method: bool = False,
    ) -> CallListing:
        if not 1 <= limit <= MAX_CALLS:
            raise InvalidArgument(f"limit = {limit}: must be from 1 to {MAX_CALLS}")
        if not older_than >= 0:  # Unlike `older_than < 0`, this also rejects NaN.
            raise InvalidArgument(f"older_than = {older_than}: must be at least 0")
        call = current_call()
        if stacks and not call.node.config.rpc.tracebacks:
            raise PermissionDenied(
                f"{call.node.name} does not show stacks: set 'tracebacks = true' under [rpc] in its settings file, "
                "or RpcConfig(tracebacks=True)"
            )
        if stacks and not call._incoming.session.wants_tracebacks:  # noqa: SLF001 - private only for users
            raise PermissionDenied("stacks are only sent to a client with RpcConfig(tracebacks=True)")
        assembly = call.node._assembly  # noqa: SLF001 - part of the package
        return await assembly.list_calls(older_than=older_than, limit=limit, stacks=stacks, each_method=each_method)

    async def rtt(self, node: str, count: int = 3) -> RttReport:
        if not 1 <= count <= _MAX_RTT_CALLS:
            raise InvalidArgument(f"count = {count}: must be from 1 to {_MAX_RTT_CALLS}")
        own_node = current_call().node
        target = own_node.registry.get(node)
        if target is None:
            raise NotFound(f"no node {node!r} is known")
        health = own_node.stub(Health, node=target.id)
        await health.check()  # This first call opens the connection, and is not measured.
        measured: list[float] = []
        for _ in range(count):
            begun = trio.current_time()
            await health.check()
            measured.append(trio.current_time() - begun)
        return RttReport(target.name, own_node.membership.rtt(target.id), measured)

    async def keys(self) -> KeyRings:
        return _rings(await current_call().node.keys.list())

    async def code_digests(self, where: str = "") -> dict[str, list[str]]:
        with _errors_as_statuses():
            selector = Selector.parse(where)
        own_node = current_call().node
        digests: dict[str, list[str]] = {}
        workers = (node for node in own_node.registry.nodes() if node.state is NodeState.ALIVE and node.services)
        waiting = [node.id for node in workers if selector.matches(node.tags)]

        async def ask_some() -> None:
            """Ask one node after another. Several such tasks share the list."""
            while waiting:
                with suppress(RpcNetError):
                    node_id = waiting.pop()
                    digests[node_id] = await own_node.stub(Reflection, node=node_id).code_digests()

        with trio.move_on_after(_CODE_TIMEOUT):
            # Nodes that have not answered in time are missing from the result.
            async with trio.open_nursery() as nursery:
                for _ in range(min(len(waiting), _MAX_ASKED)):
                    nursery.start_soon(ask_some)
        return digests

    # --- changing

    async def reload(self, wait: bool = False) -> list[str]:  # noqa: FBT001, FBT002 - see the contract
        with self._permitted():
            return await current_call().node._assembly.reload(wait=wait)  # noqa: SLF001 - part of the package

    async def join(self, seeds: list[str]) -> int:
        with self._permitted():
            for seed in seeds:
                if "://" in seed and not seed.startswith("dns"):  # With file://, a caller could name a file.
                    raise ConfigError(f"seed {seed!r}: must be an address or a name in DNS")
            await current_call().node.join(seeds)
        return len(current_call().node.registry.alive())

    async def leave(self) -> float:
        with self._permitted(even_if_left=True):
            self._leave_soon()
        config = current_call().node.config
        # Return the most seconds that leaving can take: the drain, plus one `leave_timeout` each for two announcements,
        # of the drain and of the departure.
        return config.drain_timeout + 2 * config.leave_timeout

    async def change_tags(self, changed: dict[str, str], removed: list[str]) -> dict[str, str]:
        node = current_call().node
        with self._permitted():
            if changed:
                await node.update_tags(changed)
            if removed:
                await node.remove_tags(*removed)
        return dict(node.tags)

    async def publish(self, name: str, payload: bytes = b"") -> None:
        with self._permitted():
            await current_call().node.publish(name, payload)

    async def query(
        self,
        name: str,
        payload: bytes = b"",
        where: str = "",
        timeout: float | None = None,  # noqa: ASYNC109 - it is sent with the query
    ) -> QueryReport:
        with self._permitted():
            answers = await current_call().node.query(name, payload, where=where, timeout=timeout)
        return QueryReport(dict(answers), list(answers.silent), list(answers.unreached))

    async def install_key(self) -> KeyRings:
        with self._permitted():
            ring = self._endpoint().keys.ring_sync.ring
            while True:  # The id of a key is only one byte, so it may be taken. Then another key is tried.
                key = GossipKey.of(current_environment().token_bytes(_KEY_BYTES))
                if ring.get(key.key_id) is None:
                    return _rings(await current_call().node.keys.install(key.secret))

    async def use_key(self, key_id: int, force: bool = False) -> KeyRings:  # noqa: FBT001, FBT002 - see the contract
        with self._permitted():
            return _rings(await current_call().node.keys.use(key_id, force=force))

    async def remove_key(self, key_id: int, force: bool = False) -> KeyRings:  # noqa: FBT001, FBT002 - see the contract
        with self._permitted():
            return _rings(await current_call().node.keys.remove(key_id, force=force))

    @contextmanager
    def _permitted(self, *, even_if_left: bool = False) -> Iterator[None]:
        """Surround a change: reject callers that may not make it, and convert the node's errors to statuses.

        A node that has left its cluster accepts no changes, unless ``even_if_left`` is true.
        """
        call = current_call()
        peer = call.peer
        admins = call.node.config.admins
        if not may_change(peer.name, peer.address, admins=admins, bound=_own_address(self._endpoint().address)):
            rule = "callers on the node's own machine" if admins is None else "the names in NodeConfig.admins"
            raise PermissionDenied(f"{call.method} is for {rule}, not for {peer.name} at {peer.address}")
        if admins is None:
            _refuse_relayed(call.method, peer.address)
        if call.node.membership.local.state is NodeState.LEFT and not even_if_left:
            raise FailedPrecondition("the node has left its cluster; start a new one to rejoin")
        with _errors_as_statuses():
            yield


def _refuse_relayed(method: str, address: str) -> None:
    """Raise ``PermissionDenied`` if a caller with a local address may be the client of a relay on this machine."""
    if not isinstance(current_environment(), RealEnvironment):  # A simulation has no relays.
        return
    try:
        is_refused = may_be_relayed(address)
    except ConfigError as error:
        raise PermissionDenied(f"{method} is refused, because {error}, or set NodeConfig.admins") from None
    if is_refused:
        raise PermissionDenied(
            f"{method} is not for clients of a relay, unless NodeConfig.admins has them; outside Linux, every caller "
            f"on the ports {RELAYED_PORTS[0]} to {RELAYED_PORTS[-1]} counts as one"
        )


def _own_address(bound: str) -> str:
    """Return the address that a node is bound to. If it is bound to all addresses, return its outward address."""
    host, port = parse_address(bound)
    outward = current_environment().outward_address(is_ipv6=":" in host) if is_wildcard(host) else None
    return bound if outward is None else format_address((outward, port))


@contextmanager
def _errors_as_statuses() -> Iterator[None]:
    """Convert the errors of a node's methods to status errors. Otherwise the caller would only get ``Internal``."""
    try:
        yield
    except ConfigError as error:
        raise InvalidArgument(str(error)) from None
    except JoinError as error:
        raise Unavailable(str(error)) from None
    except (SecurityError, NameConflict) as error:
        raise FailedPrecondition(str(error)) from None


def _method_report(calls: MethodCalls) -> MethodReport:
    """Convert the counters of one method to the form that is sent to the caller."""
    statuses = {int(status): count for status, count in calls.statuses.items()}
    # In the report, `durations` ends with one histogram bucket for all long calls, and `longer` has its details.
    short = calls.durations[: len(SHORT_DURATIONS)]
    longer = list(calls.durations[len(SHORT_DURATIONS) :])
    return MethodReport(statuses, [*short, sum(longer)], calls.seconds, longer, sum(calls.runs), calls.run_seconds)


def _rings(report: KeyReport) -> KeyRings:
    """Convert a report about keys to the form that is sent to the caller."""
    listed = {name: KeyListing(node.changes, list(node.keys)) for name, node in report.nodes.items() if node.keys}
    return KeyRings(listed, {name: str(error) for name, error in report.errors.items()})
