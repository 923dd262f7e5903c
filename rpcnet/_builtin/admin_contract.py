"""The contract of ``rpcnet.Admin``, the built-in service for operators, and the values that its methods return.

The *contract* is the class that declares the methods, which callers use for their stubs. The implementation is in
``admin.py``. In this file, "the node" and "the reporting node" mean the node that is called. A node *drains* before it
stops: it rejects new calls, and finishes the running ones. A *selector* is a condition on tags, such as ``"zone=eu"``.
"""

# Annotations are not postponed in this file. They are read late, when the public classes claim to be from `rpcnet`.
from collections.abc import AsyncIterator
from typing import Any

import attrs

from rpcnet._core.builtin_contracts import KeyListing
from rpcnet._handlers.call_listing import CallListing
from rpcnet._util.by_fields import ByFields
from rpcnet.events import NodeState
from rpcnet.services import rpc, service
from rpcnet.views import ClusterHealth


@attrs.frozen(eq=False, repr=False)
class MemberReport(ByFields):
    """A member, as the reporting node sees it."""

    name: str
    """The member's name."""
    id: str
    """The member's id."""
    address: str
    """The address that others connect to."""
    state: NodeState
    """The member's state, as the reporting node sees it."""
    age: float
    """Seconds since the member entered this state, in the current run of its process."""
    phi: float | None
    """The suspicion level of the failure detector, see :meth:`ClusterMembership.phi`; None if it has failed or left."""
    rtt: float | None
    """The estimated round-trip time in seconds; None if it is unknown."""
    load: int
    """The estimated number of calls in flight on the member."""
    stall: float
    """The duration of the recent stalls of the member's event loop, in seconds, as the member reports it."""
    tags: dict[str, str]
    """The member's tags."""
    services: list[str]
    """The sorted names of the member's services, without the built-in services."""
    is_full: bool = False
    """Whether the member reports that further calls must wait. It then reports no number: ``load`` is a lower bound."""


@attrs.frozen(eq=False, repr=False)
class NodeReport(ByFields):
    """Information about a node, from the node itself."""

    name: str
    """The node's name."""
    id: str
    """The node's id."""
    address: str
    """The address that others connect to."""
    version: str
    """The node's version of rpcnet."""
    python: str
    """The node's version of Python."""
    state: NodeState
    """``ALIVE``, or ``LEFT`` once the node has left the cluster."""
    draining: bool
    """Whether the node rejects new calls."""
    age: float
    """Seconds since the node started."""
    active_calls: int
    """Incoming calls that are queued or running, except for calls that only watch the node."""
    tags: dict[str, str]
    """The node's tags."""
    services: list[str]
    """The sorted names of the node's services, without the built-in services."""
    cluster: ClusterHealth
    """A summary of the cluster, as the node sees it."""
    statistics: dict[str, Any]
    """The node's counters by group: the result of :meth:`Node.statistics` as plain data."""


@attrs.frozen(eq=False, repr=False)
class MethodReport(ByFields):
    """The finished calls of one method on a node."""

    statuses: dict[int, int]
    """The number of calls for each status, by its number; see :class:`Status`."""
    durations: list[int]
    """Calls by duration: up to 0.5, 1, 2.5, 5, 10, 25, 50, 100, 250, 500 ms, 1, 2.5, 5, 10, 30 s, and longer."""
    seconds: float = 0.0
    """The sum of all durations."""
    longer: list[int] = attrs.Factory(list)
    """The last entry of ``durations`` in detail: up to 1, 2.5, 5, 10, 30 minutes, 1, 2, 6 hours, and longer."""
    runs: int = 0
    """The number of calls whose handlers started."""
    run_seconds: float = 0.0
    """The part of ``seconds`` in which their handlers ran."""


@attrs.frozen(eq=False, repr=False)
class EventReport(ByFields):
    """A cluster event, as the reporting node learnt of it."""

    kind: str
    """The name of the event's class, such as ``"NodeFailed"``."""
    age: float
    """Seconds since the event happened."""
    text: str
    """A human-readable description in one line."""
    fields: dict[str, Any]
    """The fields of the event as plain data, bytes as base64."""


@attrs.frozen(eq=False, repr=False)
class RttReport(ByFields):
    """The round-trip time between two nodes."""

    node: str
    """The name of the other node."""
    estimated: float | None
    """The estimate from the nodes' network coordinates, in seconds; None if it is unknown."""
    measured: list[float]
    """The durations of the test calls, in seconds and in order."""


@attrs.frozen(eq=False, repr=False)
class KeyRings(ByFields):
    """The keys for membership datagrams on each node."""

    nodes: dict[str, KeyListing]
    """The keys of each live node that has answered, by name."""
    errors: dict[str, str]
    """Errors by the name of the node: why the node could not be asked, or did not get the new keys."""


@attrs.frozen(eq=False, repr=False)
class QueryReport(ByFields):
    """The answers to a query."""

    answers: dict[str, bytes]
    """The answers by name of the node, in order of arrival."""
    silent: list[str]
    """The nodes that confirmed the query and have not answered."""
    unreached: list[str]
    """The nodes that should have answered, but did not even confirm the query."""


@service(name="rpcnet.Admin")
class Admin:
    """The built-in service for operators, on every node of a cluster; ``stub(rpcnet.Admin, node=...)``.

    Every client that can connect may read. Only callers that ``NodeConfig.admins`` allows may make changes; others get
    ``PermissionDenied``. No caller can send it code or name a file.
    """

    @rpc(idempotent=True)
    async def info(self) -> NodeReport:
        """Return information about the node."""
        raise NotImplementedError

    @rpc(idempotent=True)
    async def members(self, where: str = "") -> AsyncIterator[MemberReport]:
        """Return all remembered members whose tags match, sorted by name.

        Raises:
            InvalidArgument: the selector is malformed.
        """
        raise NotImplementedError

    @rpc(idempotent=True)
    async def events(self) -> AsyncIterator[EventReport]:
        """Return one ``NodeJoined`` for each known member, then all events, until the node drains."""
        raise NotImplementedError

    @rpc(idempotent=True)
    async def served(self) -> dict[str, MethodReport]:
        """Return the counters of the node's finished incoming calls, by method. Built-in services are left out.

        The node starts counting when this method is first called, unless it counts already; see
        :meth:`Node.measure_calls`.
        """
        raise NotImplementedError

    @rpc(idempotent=True)
    async def calls(
        self,
        older_than: float = 0.0,
        limit: int = 100,
        stacks: bool = False,  # noqa: FBT001, FBT002 - sent as is
        *,
        each_method: bool = False,
    ) -> CallListing:
        """Return the oldest running and waiting calls of the node, without those of built-in services.

        Args:
            older_than: the minimum age, in seconds.
            limit: the maximum number of calls, from 1 to 1000.
            stacks: whether to find out where each call waits.
            each_method: whether the methods share the limit, so that many old streams cannot hide another call.

        Raises:
            PermissionDenied: stacks were requested, and the node or the caller has not set ``RpcConfig.tracebacks``.
            InvalidArgument: a number is out of range.
        """
        raise NotImplementedError

    @rpc(idempotent=True)
    async def rtt(self, node: str, count: int = 3) -> RttReport:
        """Measure the round-trip time from the node to another one, with ``count`` calls, from 1 to 100.

        Raises:
            NotFound: no such node is known.
            InvalidArgument: the count is out of range.
        """
        raise NotImplementedError

    @rpc(idempotent=True)
    async def keys(self) -> KeyRings:
        """Return which keys for membership datagrams the live nodes have, without revealing the keys."""
        raise NotImplementedError

    @rpc(idempotent=True)
    async def code_digests(self, where: str = "") -> dict[str, list[str]]:
        """Return the digests of the application's code on each live member whose tags match, by the member's id.

        The node asks these members, and leaves out any member that has not answered within two seconds.

        Raises:
            InvalidArgument: the selector is malformed.
        """
        raise NotImplementedError

    @rpc
    async def reload(self, wait: bool = False) -> list[str]:  # noqa: FBT001, FBT002 - sent as is
        """Replace the node's worker processes, as SIGHUP does, and return the digests of the code that takes calls.

        Args:
            wait: whether to return only when all processes have been replaced.

        Raises:
            PermissionDenied: the caller may not make changes.
            FailedPrecondition: the node has no worker processes or, with ``wait``, some still have old code.
        """
        raise NotImplementedError

    @rpc(idempotent=True)
    async def join(self, seeds: list[str]) -> int:
        """Make the node join through other nodes, and return how many live members it then knows.

        Args:
            seeds: addresses and DNS names, but no files.

        Raises:
            PermissionDenied: the caller may not make changes.
            InvalidArgument: a seed is invalid.
            Unavailable: no seed answered.
            FailedPrecondition: the node has left.
        """
        raise NotImplementedError

    @rpc(idempotent=True)
    async def leave(self) -> float:
        """Make the node drain and leave, and return the maximum number of seconds that this takes.

        Returns immediately. A process of ``rpcnet run`` or ``rpcnet agent`` then ends; other programs continue without
        a cluster.

        Raises:
            PermissionDenied: the caller may not make changes.
        """
        raise NotImplementedError

    @rpc(idempotent=True)
    async def change_tags(self, changed: dict[str, str], removed: list[str]) -> dict[str, str]:
        """Set some tags of the node and remove others; return all its tags after the change.

        Raises:
            PermissionDenied: the caller may not make changes.
            InvalidArgument: the tags are too large; nothing changed.
        """
        raise NotImplementedError

    @rpc
    async def publish(self, name: str, payload: bytes = b"") -> None:
        """Send an event to every node; see :meth:`Node.publish`.

        Raises:
            PermissionDenied: the caller may not make changes.
            InvalidArgument: the name is invalid, or name and payload are too large.
        """
        raise NotImplementedError

    @rpc
    async def query(
        self,
        name: str,
        payload: bytes = b"",
        where: str = "",
        timeout: float | None = None,  # noqa: ASYNC109 - it is sent with the query
    ) -> QueryReport:
        """Query every node whose tags match; see :meth:`Node.query`.

        Raises:
            PermissionDenied: the caller may not make changes.
            InvalidArgument: an argument is wrong.
        """
        raise NotImplementedError

    @rpc
    async def install_key(self) -> KeyRings:
        """Create a new key for membership datagrams and install it on all nodes; see :meth:`ClusterKeys.install`.

        The node creates the key, which never leaves the nodes, so the operator has no secret to protect.

        Raises:
            PermissionDenied: the caller may not make changes.
            FailedPrecondition: there are three keys already.
        """
        raise NotImplementedError

    @rpc(idempotent=True)
    async def use_key(self, key_id: int, force: bool = False) -> KeyRings:  # noqa: FBT001, FBT002 - sent as is
        """Make all nodes seal (encrypt) their datagrams with an installed key; see :meth:`ClusterKeys.use`.

        Raises:
            PermissionDenied: the caller may not make changes.
            FailedPrecondition: there is no such key, or not all live nodes have it.
        """
        raise NotImplementedError

    @rpc(idempotent=True)
    async def remove_key(self, key_id: int, force: bool = False) -> KeyRings:  # noqa: FBT001, FBT002 - sent as is
        """Remove a key from all nodes, which then reject datagrams sealed with it; see :meth:`ClusterKeys.remove`.

        Raises:
            PermissionDenied: the caller may not make changes.
            FailedPrecondition: the key is in use.
        """
        raise NotImplementedError
