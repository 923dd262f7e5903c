"""The nodes of the cache: the assignment of keys to them, and concurrent calls.

The rules of this file:

* Keys are assigned to nodes by rendezvous hashing (Thaler and Ravishankar, 1998): every node computes the same ranking
  of nodes for a key, without communication. The first nodes of that ranking are the key's *replicas*. When a node joins
  or leaves, only the keys assigned to it move.
* The replicas of a key are determined from this node's registry alone. Registries agree a moment after every change.
* A node no longer takes part in writes once it is suspected of having failed, is about to stop (*drains*), or is gone.
* A node that does not answer delays each operation that calls it by the timeout, and has no other effect.
* Data for one node is divided into messages of limited size, called *parcels*.
"""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from typing import TypeAlias

import trio

import rpcnet

from .contract import SERVICE, Replica

__all__ = ["MAX_KEYS", "PARCEL_BYTES", "Peers", "Progress", "by_node", "parcels", "ranking"]

Progress: TypeAlias = Callable[[], None]
"""Reports progress in a call that consists of several messages."""

PARCEL_BYTES = 1 << 20
"""The maximum bytes of keys and values in one message, unless a single value is larger; a quarter of rpcnet's limit."""
MAX_KEYS = 500
"""The maximum number of keys in one message, so that no message occupies a node for long."""

log = logging.getLogger("p2p_cache")


def parcels[T](items: Iterable[T], size: Callable[[T], int]) -> Iterator[list[T]]:
    """Divide items into lists that fit into one message each, in order; no list is empty."""
    parcel: list[T] = []
    total = 0
    for item in items:
        cost = size(item)
        if parcel and (total + cost > PARCEL_BYTES or len(parcel) >= MAX_KEYS):
            yield parcel
            parcel = []
            total = 0
        parcel.append(item)
        total += cost
    if parcel:
        yield parcel


def ranking(key: str, node_ids: Iterable[str]) -> list[str]:
    """Rank nodes for a key, the best first."""

    def weight(node_id: str) -> bytes:
        return hashlib.blake2b(f"{node_id}/{key}".encode(), digest_size=8).digest()

    return sorted(node_ids, key=lambda node_id: (weight(node_id), node_id), reverse=True)


class Peers:
    """The nodes of the cache, as seen by this node.

    Args:
        local: this node's own part.
        replicas: the number of nodes that store each key.
        call_timeout: seconds after which an operation continues without a silent node.
        unsettled_seconds: how long after a change entries may still be on their previous nodes.
    """

    def __init__(self, local: Replica, *, replicas: int, call_timeout: float, unsettled_seconds: float) -> None:
        self.replicas = replicas
        """The number of nodes that store each key."""
        self.call_timeout = call_timeout
        """Seconds after which an operation continues without a silent node."""
        self._local = local
        self._unsettled_seconds = unsettled_seconds
        self._node: rpcnet.Node | None = None
        self._snapshot: object = None
        """The snapshot of the registry from which ``_ids`` was computed."""
        self._ids: tuple[str, ...] = ()
        self._changed_at = 0.0
        """When the set of nodes last changed."""
        self._stubs: dict[str, Replica] = {}
        self._leaving: str | None = None
        """The id of this node, once it has begun to leave."""

    def attach(self, node: rpcnet.Node) -> None:
        """Set the node that serves this cache."""
        self._node = node

    def leave(self) -> None:
        """Stop assigning keys to this node, before the others know that it leaves."""
        self._leaving = self.node.id
        self._snapshot = None

    @property
    def is_attached(self) -> bool:
        """Whether the node has been set."""
        return self._node is not None

    @property
    def node(self) -> rpcnet.Node:
        """The node that serves this cache.

        Raises:
            Unavailable: it has not been set yet.
        """
        if self._node is None:
            raise rpcnet.Unavailable("this cache is not attached to its node yet", never_ran=True)
        return self._node

    @property
    def ids(self) -> tuple[str, ...]:
        """The ids of the nodes of the cache, sorted. This node is among them unless it is about to stop."""
        registry = self.node.registry
        snapshot = registry.snapshot()
        if snapshot is not self._snapshot:
            holding = {peer.id for peer in registry.alive() if SERVICE in peer.services}
            ids = tuple(sorted(holding - {self._leaving}))
            if ids != self._ids:
                self._changed_at = trio.current_time()
                self._stubs.clear()
            self._snapshot = snapshot
            self._ids = ids
        return self._ids

    @property
    def is_unsettled(self) -> bool:
        """Whether the cluster has changed recently, so that entries may not be on their replicas yet."""
        return self.ids != () and trio.current_time() - self._changed_at < self._unsettled_seconds

    def ranked(self, key: str) -> list[str]:
        """Return the nodes in order of their responsibility for a key; the first ones are its replicas."""
        return ranking(key, self.ids)

    def places(self, key: str) -> list[str]:
        """Return the replicas of a key."""
        return self.ranked(key)[: self.replicas]

    def deciding(self, key: str) -> list[str]:
        """Return the nodes that may apply the changes of a key, the best first: its replicas, then this node."""
        places = self.places(key)
        local_id = self.node.id
        return [*places, local_id] if local_id in self.ids and local_id not in places else places

    def usable(self) -> list[str]:
        """Return all nodes that hold entries and may answer, including suspected ones."""
        return [peer.id for peer in self.node.registry.nodes() if peer.is_usable and SERVICE in peer.services]

    async def ask[T, R](
        self,
        work: Mapping[str, T],
        call: Callable[[Replica, T, Progress], Awaitable[R]],
        *,
        timeout: float | None = None,  # noqa: ASYNC109 - per call
    ) -> tuple[dict[str, R], dict[str, rpcnet.RpcNetError]]:
        """Call several nodes at once, each with its own work; return results and failures by node. A checkpoint.

        Args:
            work: the argument of each call, by node id.
            call: calls one node. If it sends several messages, it reports progress after each, which restarts the
                timeout.
            timeout: seconds after which a call has failed. If this is None, other nodes get ``call_timeout``, and this
                node is called first, directly and without a timeout. ``call`` must then only read or store entries,
                because nothing would end it if it hung.
        """
        results: dict[str, R] = {}
        failures: dict[str, rpcnet.RpcNetError] = {}

        async def ask_one(node_id: str, what: T) -> None:
            # The failure is recorded in advance, and stays if the timeout cancels the call.
            failures[node_id] = rpcnet.DeadlineExceeded(f"{node_id} did not answer in time")
            seconds = self.call_timeout if timeout is None else timeout
            with trio.move_on_after(seconds) as scope:

                def progress() -> None:
                    scope.deadline = trio.current_time() + seconds

                try:
                    results[node_id] = await call(self.at(node_id), what, progress)
                    del failures[node_id]
                except rpcnet.RpcNetError as error:
                    failures[node_id] = error
                    if not isinstance(error, rpcnet.Unavailable | rpcnet.NoWorkers | rpcnet.DeadlineExceeded):
                        log.warning("a call to %s failed: %r", node_id, error)

        remote = dict(work)
        if timeout is None and (local_id := self.node.id) in remote:
            results[local_id] = await call(self._local, remote.pop(local_id), lambda: None)
        if len(remote) == 1:  # the usual case, and a nursery costs half as much as a call
            await ask_one(*remote.popitem())
        elif remote:
            async with trio.open_nursery() as nursery:
                for node_id, what in remote.items():
                    nursery.start_soon(ask_one, node_id, what)
        else:
            await trio.lowlevel.checkpoint()
        return results, failures

    def at(self, node_id: str) -> Replica:
        """Return a node's part of the cache."""
        if node_id == self.node.id:
            return self._local
        if node_id not in self._stubs:
            self._stubs[node_id] = self.node.stub(Replica, node=node_id)
        return self._stubs[node_id]


def by_node[T](places: Mapping[T, Iterable[str]]) -> dict[str, list[T]]:
    """Invert a mapping from items to nodes: ``{"k": ["a", "b"]}`` becomes ``{"a": ["k"], "b": ["k"]}``."""
    items_by_node: dict[str, list[T]] = {}
    for item, node_ids in places.items():
        for node_id in node_ids:
            items_by_node.setdefault(node_id, []).append(item)
    return items_by_node
