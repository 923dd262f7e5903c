"""A peer-to-peer cache in one file. Every node stores a part of the entries, and can read and write all of them.

Each key belongs to two nodes, its *replicas*. Every node computes the replicas from its own registry, so nobody has to
ask where a key is. When a node joins or disappears, the other nodes copy their entries to the new replicas. A node also
passes on each entry that it receives, because the writer may not have reached both replicas.

The cache does not guarantee that a read sees the latest write. A read can miss a write while entries are moving, and
during a network partition. Of two writes, the write with the later wall clock wins. An entry is lost if both replicas
disappear before it was copied. A node keeps its copy of an entry that has moved, until it needs the room.
``p2p_cache/`` is the complete version, with lifetimes, deletions and counters.
"""

import hashlib
import time
from dataclasses import dataclass

import trio

import rpcnet

REPLICAS = 2
MAX_ENTRIES = 10_000
"""How many entries a node stores. Beyond that, it evicts the entry that it has had for the longest time."""
CALL_TIMEOUT = 1.0
"""The seconds after which an operation continues without a silent replica."""
REPAIR_INTERVAL = 5.0
"""The seconds between two attempts to copy an entry to its replicas."""


@dataclass(frozen=True, order=True)
class Entry:
    """A value, and the time at which it was written. The later of two entries compares as greater."""

    written_at: float
    value: bytes


@rpcnet.service
class Shard:
    """The entries that one node stores."""

    def __init__(self) -> None:
        self.entries: dict[str, Entry] = {}
        self.unconfirmed: set[str] = set()
        """The keys whose entries a replica may lack."""

    @rpcnet.rpc(idempotent=True)
    async def exchange(self, key: str, offered: Entry | None) -> Entry | None:
        """Store the offered entry unless this node has a later one, and return the entry that this node has now."""
        if offered is not None and (key not in self.entries or offered > self.entries[key]):
            self.entries[key] = offered
            self.unconfirmed.add(key)
        if len(self.entries) > MAX_ENTRIES:
            oldest_key = next(iter(self.entries))
            del self.entries[oldest_key]
            self.unconfirmed.discard(oldest_key)
        return self.entries.get(key)


class Cache:
    """The whole cache, as one node sees it."""

    def __init__(self, node: rpcnet.Node, shard: Shard) -> None:
        self.node = node
        self.shard = shard

    def replicas(self, key: str) -> list[str]:
        """Return the ids of the nodes to which a key belongs.

        This is rendezvous hashing: when a node joins or disappears, only its own keys move.
        """
        node_ids = [member.id for member in self.node.registry.alive() if "Shard" in member.services]
        node_ids.sort(key=lambda node_id: hashlib.sha256(f"{node_id}/{key}".encode()).digest())
        return node_ids[:REPLICAS]

    async def set(self, key: str, value: bytes) -> None:
        """Write a value, or raise ``Unavailable`` if no replica responds."""
        if not await self._ask_replicas(key, Entry(time.time(), value)):
            raise rpcnet.Unavailable(f"no replica of {key!r} has responded")

    async def get(self, key: str) -> bytes | None:
        """Return the latest value among the replicas that respond, or None if they have no value."""
        entries = [entry for entry in await self._ask_replicas(key, None) if entry is not None]
        return max(entries).value if entries else None

    async def rebalance(self) -> None:
        """Copy this node's entries to the replicas that may lack them. This runs until cancelled."""
        async with self.node.events() as events:
            while True:
                with trio.move_on_after(REPAIR_INTERVAL):
                    if await anext(events, None) is None:
                        return  # The node has ended.
                    self.shard.unconfirmed.update(self.shard.entries)  # Any key may have new replicas now.
                for key in sorted(self.shard.unconfirmed):
                    await self._confirm(key)

    async def _confirm(self, key: str) -> None:
        """Offer this node's entry to its replicas. If a replica does not respond, the key stays unconfirmed."""
        entry = self.shard.entries.get(key)
        responses = await self._ask_replicas(key, entry)
        is_unchanged = self.shard.entries.get(key) == entry
        if is_unchanged and len(responses) == len(self.replicas(key)):
            self.shard.unconfirmed.discard(key)

    async def _ask_replicas(self, key: str, offered: Entry | None) -> list[Entry | None]:
        """Call the replicas of a key concurrently, and return the responses that arrive in time."""
        responses: list[Entry | None] = []

        async def ask(node_id: str) -> None:
            try:
                responses.append(await self.node.stub(Shard, node=node_id).exchange(key, offered))
            except rpcnet.Unavailable, rpcnet.NoWorkers, rpcnet.DeadlineExceeded:
                return  # The other replica may still respond.

        with trio.move_on_after(CALL_TIMEOUT):
            async with trio.open_nursery() as nursery:
                for node_id in self.replicas(key):
                    nursery.start_soon(ask, node_id)
        return responses


async def main() -> None:
    """Write a value on one node, let that node leave, and read the value on another node."""
    shard_a = Shard()
    shard_b = Shard()
    async with rpcnet.Node("a", services=[shard_a]) as a, trio.open_nursery() as nursery:
        cache = Cache(a, shard_a)
        nursery.start_soon(cache.rebalance)
        async with rpcnet.Node("b", seeds=[a.address], services=[shard_b]) as b:
            await Cache(b, shard_b).set("colour", b"blue")
        print(await cache.get("colour"))
        nursery.cancel_scope.cancel()


if __name__ == "__main__":
    trio.run(main)
