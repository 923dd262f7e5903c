"""Check conditional writes to the cache: without faults, no count is lost or made twice.

The rules of this file:

* One key is a counter, and one is a list to which writers append numbers by compare-and-set.
* A result must include everything that was acknowledged before the operation began. After the first fault nothing is
  checked, because two nodes may then decide about one key.
"""

from __future__ import annotations

import itertools

from examples.p2p_cache.cache import Cache

from .world import World

__all__ = ["Counting"]

_COUNTED = "counted"
_LISTED = "listed"


class Counting:
    """Makes changes that depend on the current value.

    Args:
        world: the run.
    """

    def __init__(self, world: World) -> None:
        self._world = world
        self._highest = 0
        self._numbers: set[int] = set()
        self._listed: set[bytes] = set()

    async def count(self, cache: Cache) -> None:
        """Increase the counter, and check the result."""
        before = self._highest
        number = await cache.incr(_COUNTED)
        if self._is_untouched() and (number <= before or number in self._numbers):
            self._world.violate("cache counting", f"counted {number} again, after {before}")
        self._numbers.add(number)
        self._highest = max(self._highest, number)

    async def append(self, cache: Cache, count: int) -> None:
        """Append a number to the list; repeat this until it succeeds."""
        own = str(count).encode()
        await cache.add(_LISTED, b"")
        while True:
            before = set(self._listed)
            found = (await cache.find([_LISTED])).get(_LISTED)
            if found is None:
                self._check_listed(before, b"")
                return
            self._check_listed(before, found.value)
            if await cache.compare_and_set(_LISTED, found.value + b" " + own, found.token):
                self._listed.add(own)
                return

    async def check(self, cache: Cache) -> None:
        """Check that everything was counted once, and that the list is complete."""
        value = await cache.get(_COUNTED)
        if self._is_untouched() and int(value or 0) != len(self._numbers):
            self._world.violate("cache counting", f"{len(self._numbers)} were counted, and there are {value!r}")
        self._check_listed(self._listed, await cache.get(_LISTED) or b"")

    def _check_listed(self, before: set[bytes], value: bytes) -> None:
        lost = before - set(value.split())
        if lost and self._is_untouched():
            self._world.violate("cache comparing", f"{sorted(lost)} were written and are not in {value!r}")

    def _is_untouched(self) -> bool:
        """Return whether no node or link has had a fault since the cluster converged."""
        world = self._world
        links = itertools.combinations(range(world.plan.nodes), 2)
        return (
            world.plan.loss <= 0.01
            and len(world.starts) == world.plan.nodes
            and all(start.is_up and start.drained_at is None for start in world.starts)
            and all(world.disturbances.quiet_since(one, other) < world.begun for one, other in links)
        )
