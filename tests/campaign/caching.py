"""Load the cache of ``examples/p2p_cache``: acknowledged values survive, and are neither mixed up nor overdue.

The rules of this file:

* There are three kinds of keys. Keys that are written once must survive fewer failures than they had holders when the
  write was acknowledged. Keys that any node overwrites may have any of their values, and all nodes agree in the end.
  Keys with a lifetime expire. ``counting`` checks conditional writes.
* A value names its key. Transfers do not reduce the lifetime, so a value may live longer by their duration, up to
  ``_ttl_slack``.
"""

from __future__ import annotations

import itertools

import attrs
import trio

import rpcnet
from examples.p2p_cache.cache import Cache, ranking

from .counting import Counting
from .world import Load, Start, World

__all__ = ["Caching"]

_SHARED = 4
_AT_ONCE = 3
"""The number of concurrent conditional writes: a single one finds no conflict."""


@attrs.define(eq=False)
class _Written:
    """A key that was written once."""

    key: str
    value: bytes
    at: float
    """The start of the write."""
    ttl: float | None
    acknowledged: float | None = None
    """The time of its acknowledgement."""
    holders: int = 0
    """The number of nodes that had it then."""
    ends: int = 0
    """The number of node starts that had ended before."""


class Caching(Load):
    """Reads and writes on random nodes."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._caches: dict[str, Cache] = {}
        self._following: dict[Start, trio.CancelScope] = {}
        self._replicas = self.rng.choice((2, 2, 3))
        self._written: list[_Written] = []
        self._shared: dict[str, set[bytes]] = {f"shared {number}": set() for number in range(_SHARED)}
        self._count = 0
        self._counting = Counting(world)

    def services(self, name: str) -> list[object]:
        """Return a cache."""
        self._caches[name] = Cache(replicas=self._replicas)
        return [self._caches[name]]

    def started(self, start: Start) -> None:
        """Let the cache follow the cluster."""
        cache = self._caches[start.name]
        cache.attach(start.node)
        self._following[start] = trio.CancelScope()
        self.world.nursery.start_soon(self._follow, start, cache)

    def before_end(self, start: Start) -> None:
        """Stop following the cluster, as a program does before its node ends."""
        self._following[start].cancel(reason="its node ends")

    async def _follow(self, start: Start, cache: Cache) -> None:
        try:
            with self._following[start]:
                await cache.follow()
        except RuntimeError:
            if start.is_up:
                raise

    # --- load

    async def run(self) -> None:
        """Read and write until the plan ends."""
        world = self.world
        async with trio.open_nursery() as nursery:
            while trio.current_time() < world.over_at:
                await trio.sleep(self.rng.expovariate(2.0 * world.plan.intensity))
                starts = [start for start in world.up() if not start.is_paused]
                if starts:
                    does = self.rng.choice((self._write_once, self._write_shared, self._read, self._decide))
                    for _ in range(_AT_ONCE if does == self._decide else 1):
                        self._count += 1
                        nursery.start_soon(self._do, does, self.rng.choice(starts), self._count)

    async def _do(self, does: object, start: Start, count: int) -> None:
        assert callable(does)
        self.world.counts["calls"] += 1
        try:
            with start.inside():
                await does(start, self._caches[start.name], count)
        except rpcnet.Unavailable:
            self.world.counts["errors"] += 1
        except RuntimeError:
            if start.is_up:
                raise
        else:
            self.world.counts["results"] += 1

    async def _write_once(self, start: Start, cache: Cache, count: int) -> None:
        ttl = self.rng.choice((None, None, 3.0, 20.0))
        key = f"key {count}"
        written = _Written(key, f"{key} by {start.name}".encode(), trio.current_time(), ttl)
        self._written.append(written)
        ends = self._ends()
        await cache.set(key, written.value, ttl)
        written.holders = len(self._holders(written))
        written.ends = ends
        written.acknowledged = trio.current_time()

    async def _write_shared(self, start: Start, cache: Cache, count: int) -> None:
        key = self.rng.choice(list(self._shared))
        value = f"{key} by {start.name}, {count}".encode()
        self._shared[key].add(value)
        await cache.set(key, value)

    async def _decide(self, start: Start, cache: Cache, count: int) -> None:
        if self.rng.random() < 0.5:
            await self._counting.count(cache)
        else:
            await self._counting.append(cache, count)

    async def _read(self, start: Start, cache: Cache, count: int) -> None:
        if self._written and self.rng.random() < 0.7:
            written = self.rng.choice(self._written[-20:])
            must_be_there = written.acknowledged is not None
            value = await cache.get(written.key)
            self._check_read(start, written, value)
            if must_be_there and value is None and self._must_be_there(written) and self._is_quiet():
                self.world.violate("cache survival", f"{start.name} misses {written.key!r}, in an undisturbed cluster")
        else:
            key = self.rng.choice(list(self._shared))
            self._check_shared(start, key, await cache.get(key))

    # --- checks

    def _check_read(self, start: Start, written: _Written, value: bytes | None) -> None:
        if value is None:
            return
        now = trio.current_time()
        if value != written.value:
            self.world.violate("cache content", f"{start.name} read {value!r} under {written.key!r}")
        begun = written.acknowledged or now
        if written.ttl is not None and now > begun + written.ttl + self._ttl_slack():
            self.world.violate(
                "cache lifetime", f"{start.name} read {written.key!r} {now - begun:.3f} s after its write"
            )

    def _is_quiet(self) -> bool:
        """Return whether there has been no fault for so long that every read must succeed."""
        world = self.world
        since = max(start.at for start in world.current)
        for one, other in itertools.combinations(range(world.plan.nodes), 2):
            since = max(since, world.disturbances.quiet_since(one, other))
        are_up = all(start.is_up and start.drained_at is None for start in world.current)
        return are_up and world.plan.loss <= 0.01 and trio.current_time() - since > world.plan.bound

    def _ttl_slack(self) -> float:
        """Return by how much a value may exceed its lifetime: transfers to paused nodes have to wait."""
        pauses = [fault.seconds for fault in self.world.plan.faults if fault.kind == "pause"]
        return 5.0 + sum(pauses)

    def _check_shared(self, start: Start, key: str, value: bytes | None) -> None:
        if value is not None and value not in self._shared[key]:
            self.world.violate("cache content", f"{start.name} read {value!r} under {key!r}, which nobody wrote there")

    async def settled(self) -> None:
        """Read every key on every node."""
        await trio.sleep(5)  # for entries to be handed on
        for written in self._written:
            await self._check_survival(written)
        for key in self._shared:
            await self._check_agreement(key)
        for written in self._written:
            if written.ttl is None and written.acknowledged is not None:
                self._check_places(written.key)
        for start in self.world.up():
            await self._counting.check(self._caches[start.name])

    async def _check_survival(self, written: _Written) -> None:
        failures = self._ends() - written.ends
        for start in self.world.up():
            value = await self._caches[start.name].get(written.key)
            self._check_read(start, written, value)
            if value is None and self._must_be_there(written):
                text = (
                    f"{written.key!r} had {written.holders} holders, {failures} nodes ended, and {start.name} misses it"
                )
                self.world.violate("cache survival", text)

    def _must_be_there(self, written: _Written) -> bool:
        """Return whether a key must still have a value: fewer nodes ended than had it, and it has not expired."""
        failures = self._ends() - written.ends
        lives = written.ttl is None or trio.current_time() < written.at + written.ttl
        return written.acknowledged is not None and failures < written.holders and lives

    async def _check_agreement(self, key: str) -> None:
        read = {start.name: await self._caches[start.name].get(key) for start in self.world.up()}
        for start in self.world.up():
            self._check_shared(start, key, read[start.name])
        if len(set(read.values())) > 1:
            self.world.violate("cache agreement", f"{key!r} is read as {read}")
        self._check_places(key)

    def _check_places(self, key: str) -> None:
        """Check that all replicas of a key are equal after a read."""
        by_id = {start.node.id: start.name for start in self.world.up()}
        names = [by_id[node_id] for node_id in ranking(key, by_id)[: self._replicas]]
        having = {name: self._entry(name, key) for name in names}
        if len(set(having.values())) > 1:
            self.world.violate("cache agreement", f"the replicas of {key!r} have {having}")

    def _ends(self) -> int:
        """Return the number of node starts that have ended or are ending."""
        return sum(start.is_over for start in self.world.starts)

    def _holders(self, written: _Written) -> list[str]:
        return [start.name for start in self.world.up() if self._entry(start.name, written.key) == written.value]

    def _entry(self, name: str, key: str) -> bytes | None:
        entry = self._caches[name].held(key)
        return None if entry is None else entry.value
