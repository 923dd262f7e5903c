"""The caches of a simulated cluster, each with its node, as ``examples/p2p_cache/node.py`` runs it."""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable

import attrs
import trio

import rpcnet
from examples.p2p_cache.cache import Cache, ranking
from rpcnet.testing import SimulatedCluster, SimulatedNode, run

__all__ = ["CONVERGED", "KEYS", "Caches", "Member", "simulate"]

KEYS = [f"key{number}" for number in range(8)]
CONVERGED = 30.0
"""Seconds of virtual time within which a change of membership is known everywhere."""


@attrs.define(eq=False)
class Member:
    """One node of the simulated cache."""

    handle: SimulatedNode
    cache: Cache

    @property
    def id(self) -> str:
        return self.handle.node.id


class Caches:
    """The caches of a simulated cluster."""

    def __init__(self, cluster: SimulatedCluster, nursery: trio.Nursery, make: Callable[[], Cache]) -> None:
        self.cluster = cluster
        self._nursery = nursery
        self._make = make
        self._made: dict[str, Cache] = {}
        self.members: list[Member] = []

    async def start(self, count: int) -> list[Member]:
        """Start nodes, and wait until all of them know each other."""
        started = [self.adopt(handle) for handle in await self.cluster.start(count, services=self._services)]
        await self.cluster.converged(within=CONVERGED)
        return started

    def adopt(self, handle: SimulatedNode) -> Member:
        """Run the cache of a node that has started."""
        member = Member(handle, self._made[handle.name])
        member.cache.attach(handle.node)
        self._nursery.start_soon(self._live, member)
        self.members.append(member)
        return member

    async def crash(self, member: Member) -> None:
        self.members.remove(member)
        await self.cluster.crash(member.handle)

    async def leave(self, member: Member) -> None:
        self.members.remove(member)
        await self.cluster.stop(member.handle)

    async def noticed(self, crashes: int) -> None:
        """Wait until all members know of this many crashes and have moved their entries."""
        for member in self.members:
            await member.handle.node.registry.wait_for(crashes, state=rpcnet.NodeState.FAILED)
        await trio.sleep(5)

    def holders(self, key: str) -> list[Member]:
        """Return the members that should hold a key, the first of its ranking first."""
        by_id = {member.id: member for member in self.members}
        return [by_id[node_id] for node_id in ranking(key, by_id)[:2]]

    def others(self, key: str) -> list[Member]:
        """Return the members that should not hold a key."""
        return [member for member in self.members if member not in self.holders(key)]

    def having(self, key: str) -> list[Member]:
        """Return the members that hold something under a key, sorted by their place in its ranking."""
        by_id = {member.id: member for member in self.members}
        return [by_id[node_id] for node_id in ranking(key, by_id) if by_id[node_id].cache.held(key) is not None]

    async def read_everywhere(self, key: str) -> set[bytes | None]:
        return {await member.cache.get(key) for member in self.members}

    def _services(self, name: str) -> list[object]:
        self._made[name] = self._make()
        return [self._made[name]]

    async def _live(self, member: Member) -> None:
        async def live() -> None:
            async with member.cache.running(member.handle.node):
                await trio.sleep_forever()

        with contextlib.suppress(trio.BrokenResourceError):  # it ended earlier
            await self.cluster.run_on(member.handle, live)


def simulate(
    scenario: Callable[[Caches], Awaitable[None]],
    *,
    nodes: int = 5,
    make: Callable[[], Cache] = Cache,
    seed: int = 7,
) -> None:
    """Run a scenario on a cluster of caches that has converged."""

    async def whole(cluster: SimulatedCluster) -> None:
        async with trio.open_nursery() as nursery:
            caches = Caches(cluster, nursery, make)
            await caches.start(nodes)
            await scenario(caches)
            nursery.cancel_scope.cancel()

    run(whole, seed=seed, strict=True)  # versions contain the time
