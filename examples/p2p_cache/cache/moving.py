"""Move entries to other nodes: after a change of the cluster, after a missed write, and before this node leaves.

Each key *belongs* on a few nodes, its replicas; see ``peers.py``. For example, a node joins and becomes a replica of a
key. A node that has the key asks the new node whether it lacks that version, and sends the entry. If the sender is no
longer a replica itself, it then drops its own copy.

The rules of this file, in which "this node" is always the local node:

* Versions are sent first, and values only to nodes that lack them. So after a small change, little data is sent.
* An entry that does not belong on this node is dropped only when all nodes on which it belongs have it.
* If a replica cannot be reached, this node records a *hint* (hinted hand-off): a note that the replica has missed a
  key. The move is retried with exponential backoff, until the replica answers or has left the cluster.
* A hint holds only the key. When the replica is reachable again, it gets the entry that is current then.
* If this node stores an entry in place of a replica, it also records a hint. So the write reaches that replica even if
  the node that has made the write dies.
* There are at most ``max_hints``; beyond that, the oldest hints are discarded. Reading such a key then repairs it.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable

import attrs
import trio

import rpcnet

from .contract import Entry, Replica
from .peers import MAX_KEYS, Peers, Progress, by_node
from .reading import keep_all
from .store import Store

__all__ = ["HintBook", "Mover"]


@attrs.define
class _Missing:
    """The keys that one node has missed, as an ordered set, with the time of the next attempt and the backoff."""

    due_at: float
    wait: float
    keys: dict[str, None] = attrs.field(factory=dict)


class HintBook:
    """Which nodes have missed writes to which keys.

    Args:
        max_hints: the maximum number of hints.
        first_wait: seconds until the first attempt.
        longest_wait: the maximum of seconds between two attempts.
    """

    def __init__(self, *, max_hints: int = 10_000, first_wait: float = 0.5, longest_wait: float = 30.0) -> None:
        self._max_hints = max_hints
        self._first_wait = first_wait
        self._longest_wait = longest_wait
        self._missing: dict[str, _Missing] = {}
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def add(self, node_id: str, keys: Iterable[str], now: float) -> None:
        """Record that a node has missed writes to keys."""
        missing = self._missing.get(node_id)
        if missing is None:
            missing = self._missing[node_id] = _Missing(now + self._first_wait, self._first_wait)
        before = len(missing.keys)
        missing.keys.update(dict.fromkeys(keys))
        self._count += len(missing.keys) - before
        while self._count > self._max_hints:
            oldest = next(candidate for candidate in self._missing.values() if candidate.keys)
            del oldest.keys[next(iter(oldest.keys))]
            self._count -= 1

    def next_timer(self) -> float | None:
        """Return the time of the next attempt; None if there are no hints."""
        return min((missing.due_at for missing in self._missing.values() if missing.keys), default=None)

    def take_due(self, now: float) -> list[str]:
        """Remove and return the keys that are due. If the delivery of a key fails, the caller has to add it again."""
        due: dict[str, None] = {}
        for missing in self._missing.values():
            if missing.keys and missing.due_at <= now:
                self._count -= len(missing.keys)
                due.update(missing.keys)
                missing.keys = {}
                missing.wait = min(2 * missing.wait, self._longest_wait)
                missing.due_at = now + missing.wait
        return list(due)

    def answered(self, node_id: str) -> None:
        """Record that a node is reachable, so that its next missed write is retried soon."""
        if node_id in self._missing and not self._missing[node_id].keys:
            del self._missing[node_id]

    def keep_only(self, node_ids: Collection[str]) -> None:
        """Discard the hints of all other nodes: a node that returns is sent everything anyway."""
        for node_id in [node_id for node_id in self._missing if node_id not in node_ids]:
            self._count -= len(self._missing.pop(node_id).keys)


_CHANGES = (
    *(rpcnet.NodeJoined, rpcnet.NodeUpdated, rpcnet.NodeFailed, rpcnet.NodeLeft),
    *(rpcnet.NodeRecovered, rpcnet.NodeReplaced, rpcnet.EventsDropped),
)
"""The events after which keys may belong on other nodes."""

_PAUSE = 0.2
"""Seconds before a leaving node retries the entries that were not accepted."""


class Mover:
    """Moves entries to other nodes.

    Args:
        store: the local entries.
        peers: the nodes.
        hints: the missed writes.
        settle_seconds: how long to wait after a change of the cluster, in case that further changes follow.
    """

    def __init__(self, store: Store, peers: Peers, hints: HintBook, settle_seconds: float) -> None:
        self._store = store
        self._peers = peers
        self._hints = hints
        self._settle_seconds = settle_seconds
        self._changed = trio.Event()
        self._missed = trio.Event()

    def miss(self, node_id: str, keys: Iterable[str]) -> None:
        """Record that a node could not be sent the entries of keys; it gets them when it is reachable."""
        self._hints.add(node_id, keys, trio.current_time())
        self._missed.set()

    def took(self, keys: Iterable[str]) -> None:
        """Record a hint for each key that this node has just stored although it is not one of its replicas."""
        if self._peers.is_attached:
            for key in keys:
                places = self._peers.places(key)
                if places and self._peers.node.id not in places:
                    self.miss(places[0], [key])  # One hint is enough: `move` offers the key to all of its replicas.

    async def follow(self) -> None:
        """Move entries whenever necessary. Runs until it is cancelled, or the node ends."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._move_after_changes)
            nursery.start_soon(self._deliver_hints)
            async with self._peers.node.events(*_CHANGES) as events:
                async for event in events:
                    if not isinstance(event, rpcnet.NodeUpdated) or event.node.services != event.previous.services:
                        self._changed.set()
            nursery.cancel_scope.cancel()

    async def move(self, keys: Iterable[str]) -> None:
        """Send missing entries to the nodes to which they belong, and drop those that do not belong here. A checkpoint.

        Args:
            keys: at most as many keys as fit into one message.
        """
        now = trio.current_time()
        peers = self._peers
        entries = {key: entry for key in keys if (entry := self._store.peek(key, now)) is not None}
        places = {key: peers.places(key) for key in entries}
        keys_by_replica = by_node(
            {key: [node_id for node_id in node_ids if node_id != peers.node.id] for key, node_ids in places.items()}
        )
        # A replica's offer has all entries that belong there. `_bring_up_to_date` sends only the missing entries.
        offers = {node_id: {key: entries[key] for key in offered} for node_id, offered in keys_by_replica.items()}
        # `having` holds the replicas that have answered, and so now have all entries of their offer.
        having, failures = await peers.ask(offers, _bring_up_to_date, timeout=peers.call_timeout)
        for node_id in having:
            self._hints.answered(node_id)
        for node_id in failures:
            self.miss(node_id, offers[node_id])
        # Drop a key if all of its replicas have it. This node has not asked itself, and so is never in `having`. So it
        # keeps the keys of which it is a replica.
        for key, node_ids in places.items():
            if node_ids and having.keys() >= set(node_ids):
                self._store.drop(key, entries[key].version)

    async def hand_over(self) -> None:
        """Move all entries before this node leaves; it must have drained. Has no timeout of its own. A checkpoint.

        Returns when no entries are left here, or when there are no other nodes.
        """
        await self.move_all()
        while len(self._store) and self._peers.ids:
            await trio.sleep(_PAUSE)
            await self.move_all()

    async def move_all(self) -> None:
        """Move all local entries. A checkpoint."""
        keys = self._store.keys()
        for start in range(0, len(keys), MAX_KEYS):
            await self.move(keys[start : start + MAX_KEYS])
        await trio.lowlevel.checkpoint()

    async def _move_after_changes(self) -> None:
        """Move all entries after each change of the cluster."""
        while True:
            await self._changed.wait()
            await trio.sleep(self._settle_seconds)
            self._changed = trio.Event()
            self._hints.keep_only({peer.id for peer in self._peers.node.registry.nodes() if peer.is_usable})
            await self.move_all()

    async def _deliver_hints(self) -> None:
        """Move the keys that other nodes have missed, whenever their hints are due."""
        while True:
            due_at = self._hints.next_timer()
            with trio.move_on_at(math.inf if due_at is None else due_at):
                await self._missed.wait()
                self._missed = trio.Event()
            keys = self._hints.take_due(trio.current_time())
            for start in range(0, len(keys), MAX_KEYS):
                await self.move(keys[start : start + MAX_KEYS])


async def _bring_up_to_date(replica: Replica, entries: dict[str, Entry], progress: Progress) -> None:
    """Send a node the entries that it lacks."""
    lacking = await replica.lacks({key: entry.version for key, entry in entries.items()})
    await keep_all(replica, {key: entries[key] for key in lacking}, progress)
