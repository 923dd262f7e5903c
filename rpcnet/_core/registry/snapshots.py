"""The registry: immutable snapshots of all known nodes, which are read without locks.

Every call asks which nodes offer its service and match its selector, which is a condition on tags. These nodes are its
*workers*. :class:`RegistryMachine` follows the events of membership, and :class:`RegistrySnapshot` answers such
questions for one moment. A node is *usable* while it is alive or suspect, and *degraded* if its event loop stalls.

The rules of this file:

* A snapshot caches the results of selectors, so a selector is evaluated once per change of the cluster, not per call.
* A snapshot is only built and sorted when it is first read. Until then, it consists of an earlier state, which many
  snapshots share, and the few changes since. So a join does not copy the whole table.
* Events are applied in order. An event that is older than the known state of its node is ignored.
* Calls go to alive nodes. Suspected nodes are used if no alive node matches, and failed or departed nodes never. A
  draining node advertises no services, so it is not a worker.

Four methods select workers. A node is *ready* unless it says that it should get no calls (``readiness.py``). A
preference narrows the choice only if some node is left::

    method          starts from                                         then prefers, in this order
    all_workers     the usable nodes that match service and selector    nothing
    workers         all_workers                                         alive, not degraded
    ready_workers   all_workers                                         alive, ready, not degraded (optional)
    key_owners      all_workers, with recent suspects counted as alive  alive, ready
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from types import MappingProxyType
from typing import TypeAlias

from rpcnet._util.bounded_dict import BoundedDict
from rpcnet.events import ClusterEvent, NodeEvent, NodeInfo, NodeReaped, NodeState
from rpcnet.selectors import Selector
from rpcnet.services import BUILTIN_PREFIX

from .readiness import ready_first

_MAX_REMEMBERED = 256
"""How many selections a snapshot caches. Most programs use a few selectors, but some create new ones for every call."""


_Entry: TypeAlias = tuple[NodeInfo, float | None]
"""A node, and the time at which it entered its state."""
_Selections: TypeAlias = BoundedDict[tuple[str | None, Selector, bool | tuple[str, ...]], tuple[NodeInfo, ...]]
"""The cache that two methods share. Their keys cannot collide, because the third item has another type:

* ``ready_workers`` uses ``(service, where, degraded)``.
* ``key_owners`` uses ``(service, where, ids of the recent suspects)``.
"""


class RegistrySnapshot:
    """All nodes at one moment. Immutable, and cheap to query.

    Args:
        nodes: every node, in any order.
        since: when each node entered its state, by id, in Trio time.
    """

    __slots__ = (
        "_by_name",
        "_by_service",
        "_changed",
        "_known",
        "_nodes",
        "_ready",
        "_selected",
        "_since",
        "_suspects",
    )

    def __init__(self, nodes: Iterable[NodeInfo] = (), since: Mapping[str, float] = MappingProxyType({})) -> None:
        self._known: Mapping[str, _Entry] = {node.id: (node, since.get(node.id)) for node in nodes}
        self._changed: Mapping[str, _Entry | None] = {}
        """The entries that replace the ones in ``_known``; None marks a forgotten node."""
        # The other attributes are caches, which are filled on first use.
        self._nodes: tuple[NodeInfo, ...] | None = None
        self._since: Mapping[str, float] | None = None
        self._by_name: Mapping[str, NodeInfo] | None = None
        self._by_service: Mapping[str, tuple[NodeInfo, ...]] | None = None
        self._suspects: list[tuple[str, float]] | None = None
        """The id of each suspect, and the time at which it became suspect."""
        self._selected: BoundedDict[tuple[str | None, Selector], tuple[NodeInfo, ...]] = BoundedDict(_MAX_REMEMBERED)
        """The results of :meth:`workers`."""
        self._ready: _Selections | None = None
        """The results of :meth:`ready_workers` and of :meth:`key_owners`."""

    def __repr__(self) -> str:
        states = ", ".join(f"{node.name}={node.state.value}" for node in self.nodes)
        return f"RegistrySnapshot({states})"

    @classmethod
    def after(cls, known: Mapping[str, _Entry], changed: Mapping[str, _Entry | None]) -> RegistrySnapshot:
        """Create a snapshot from an earlier state and later changes, in which None marks a forgotten node.

        Neither mapping may be modified afterwards.
        """
        snapshot = cls()
        snapshot._known = known
        snapshot._changed = changed
        return snapshot

    def _entries(self) -> list[_Entry]:
        return [entry for entry in {**self._known, **self._changed}.values() if entry is not None]

    @property
    def nodes(self) -> tuple[NodeInfo, ...]:
        """Every node, sorted by name."""
        if self._nodes is None:
            self._nodes = tuple(sorted([node for node, _ in self._entries()], key=_order))
        return self._nodes

    @property
    def since(self) -> Mapping[str, float]:
        """When each node entered its state, by id, in Trio time."""
        if self._since is None:
            self._since = MappingProxyType({node.id: at for node, at in self._entries() if at is not None})
        return self._since

    def get(self, id_or_name: str) -> NodeInfo | None:
        """Return the node with this id or name, or None."""
        # Look for an id first, which needs no index. A forgotten node is None in `_changed`, which hides `_known`.
        entry = self._changed.get(id_or_name, self._known.get(id_or_name))
        if entry is not None:
            node, _ = entry
            return node
        if self._by_name is None:
            entries = self._entries()
            by_name = {node.name: node for node, _ in entries}
            # If nodes share a name, the sorted order decides, and the highest id wins. Otherwise sorting is not needed.
            self._by_name = by_name if len(by_name) == len(entries) else {node.name: node for node in self.nodes}
        return self._by_name.get(id_or_name)

    def alive(self) -> tuple[NodeInfo, ...]:
        """Return the alive nodes, sorted by name."""
        return self.where(Selector(), NodeState.ALIVE)

    def where(self, selector: Selector, state: NodeState | None = None) -> tuple[NodeInfo, ...]:
        """Return the nodes whose tags match, sorted by name; optionally only those in one state."""
        return tuple(
            [node for node in self.nodes if (state is None or node.state is state) and selector.matches(node.tags)]
        )

    def services(self) -> Mapping[str, tuple[NodeInfo, ...]]:
        """Return the usable nodes by service name; services and nodes are sorted by name."""
        if self._by_service is None:
            by_service: dict[str, list[NodeInfo]] = {}
            for node in self.nodes:
                if node.is_usable:
                    for service in node.services:
                        by_service.setdefault(service, []).append(node)
            self._by_service = MappingProxyType({service: tuple(by_service[service]) for service in sorted(by_service)})
        return self._by_service

    def workers(self, service: str | None, where: Selector) -> tuple[NodeInfo, ...]:
        """Return the nodes that a call may go to, sorted by name.

        Args:
            service: the name of the service; None for nodes with any service.
            where: the selector that their tags must match.

        Returns:
            The alive nodes that are not degraded; if there are none, the degraded ones; otherwise the suspected ones.
            The same arguments return the same tuple for the lifetime of the snapshot.
        """
        key = (service, where)
        workers = self._selected.get(key)
        if workers is None:
            workers = self._selected[key] = self._select(service, where)
        return workers

    def ready_workers(self, service: str | None, where: Selector, *, degraded: bool = False) -> tuple[NodeInfo, ...]:
        """Return the nodes that a balanced call may go to: like :meth:`workers`, but preferring nodes that are ready.

        A node is *ready* unless it says that it should get no calls (``readiness.py``). If ``degraded`` is true,
        degraded nodes count like the others.
        """
        if self._ready is None:
            self._ready = BoundedDict(_MAX_REMEMBERED)
        key = (service, where, degraded)
        workers = self._ready.get(key)
        if workers is None:
            nodes = self.all_workers(service, where)
            alive = tuple([node for node in nodes if node.state is NodeState.ALIVE])
            ready = ready_first(alive or nodes, service)  # The ready nodes among these; all of them if none is ready.
            workers = self._ready[key] = ready if degraded else best_of(ready)
        return workers

    def key_owners(self, service: str, where: Selector, suspected_after: float) -> tuple[NodeInfo, ...]:
        """Return the nodes among which the keys of a service are divided.

        A key's state is on its owner, so keys do not leave a node for a short stall. A ready worker therefore stays an
        owner while it is degraded, or a *recent suspect*: a node that became suspect after ``suspected_after``.
        """
        ready = self.ready_workers(service, where, degraded=True)
        if self._suspects is None:
            self._suspects = [
                (node.id, at) for node, at in self._entries() if node.state is NodeState.SUSPECT and at is not None
            ]
        recent_suspects = tuple([node_id for node_id, at in self._suspects if at > suspected_after])
        if not recent_suspects or self._ready is None:  # `ready_workers` has set `_ready`; that test is for mypy.
            return ready
        key = (service, where, recent_suspects)
        owners = self._ready.get(key)
        if owners is None:
            nodes = [
                node
                for node in self.all_workers(service, where)
                if node.state is NodeState.ALIVE or node.id in recent_suspects
            ]
            owners = self._ready[key] = ready_first(tuple(nodes), service) or ready
        return owners

    def _select(self, service: str | None, where: Selector) -> tuple[NodeInfo, ...]:
        return best_of(self.all_workers(service, where))

    def all_workers(self, service: str | None, where: Selector) -> tuple[NodeInfo, ...]:
        """Return all candidates of :meth:`workers`, including degraded and suspected nodes."""
        if service is None:
            serving = tuple([node for node in self.nodes if node.services and node.is_usable])
        elif service.startswith(BUILTIN_PREFIX):  # Every node serves the built-in services, without advertising them.
            serving = tuple([node for node in self.nodes if node.is_usable])
        else:
            serving = self.services().get(service, ())
        return tuple([node for node in serving if where.matches(node.tags)])


def best_of(nodes: tuple[NodeInfo, ...]) -> tuple[NodeInfo, ...]:
    """Return the alive nodes that are not degraded; if there are none, all alive ones; otherwise all nodes."""
    alive = tuple([node for node in nodes if node.state is NodeState.ALIVE])
    return tuple([node for node in alive if not node.is_degraded]) or alive or nodes


def _order(node: NodeInfo) -> tuple[str, str]:
    return (node.name, node.id)


class RegistryMachine:
    """Keeps the latest state of every node, based on events."""

    def __init__(self) -> None:
        self._entries: dict[str, _Entry] = {}
        """The current state."""
        self._known: Mapping[str, _Entry] = {}
        """An earlier copy of ``_entries``, which is never modified, so that snapshots can share it."""
        self._changed: dict[str, _Entry | None] = {}
        """What has changed since that copy."""
        self._snapshot: RegistrySnapshot | None = RegistrySnapshot()
        """The snapshot of the current state; None after a change, until :meth:`snapshot` creates the next one."""

    def apply(self, event: ClusterEvent) -> bool:
        """Apply an event; events that do not concern a node are ignored.

        Returns:
            Whether the next snapshot differs from the last one.
        """
        if not isinstance(event, NodeEvent):
            return False
        node = event.node
        known, since = self._entries.get(node.id, _NOTHING)
        if known is not None and _version(node) < _version(known):
            return False
        if isinstance(event, NodeReaped):  # Membership has forgotten a node that had failed or left.
            return self._forget(known)
        if node == known:
            return False
        entry = (node, event.at if _has_new_state(known, node) else since)
        self._entries[node.id] = entry
        self._changed[node.id] = entry
        self._snapshot = None
        return True

    def reset(self, nodes: Iterable[NodeInfo], now: float) -> bool:
        """Replace the state of all nodes, for example after lost events.

        Args:
            nodes: every node.
            now: the time to record for nodes whose state has changed.

        Returns:
            Whether the next snapshot differs from the last one.
        """
        fresh: dict[str, _Entry] = {}
        for node in nodes:
            known, since = self._entries.get(node.id, _NOTHING)
            fresh[node.id] = (node, now if _has_new_state(known, node) else since)
        if fresh == self._entries:
            return False
        self._entries = fresh
        self._known = fresh.copy()
        self._changed = {}
        self._snapshot = None
        return True

    def snapshot(self) -> RegistrySnapshot:
        """Return the current state of all nodes; the same object until something changes."""
        if self._snapshot is None:
            # Each snapshot copies the changes. Once their number exceeds the square root of the table's size, it is
            # cheaper to copy the whole table once, and to start again without changes.
            if len(self._changed) ** 2 > len(self._entries):
                self._known = self._entries.copy()
                self._changed = {}
            self._snapshot = RegistrySnapshot.after(self._known, self._changed.copy())
        return self._snapshot

    def _forget(self, known: NodeInfo | None) -> bool:
        """Remove a node; return whether it was known."""
        if known is None:
            return False
        del self._entries[known.id]
        self._changed[known.id] = None
        self._snapshot = None
        return True


_NOTHING: tuple[None, None] = (None, None)
"""Stands in for the entry of an unknown node."""


def _has_new_state(known: NodeInfo | None, node: NodeInfo) -> bool:
    """Return whether a node is new, has changed its state, or has restarted."""
    return known is None or (known.state, known.boot_id) != (node.state, node.boot_id)


def _version(node: NodeInfo) -> tuple[int, int]:
    """Return a value that grows when a node restarts or refutes a suspicion."""
    return (node.boot_id, node.incarnation)
