"""Generations of voters: how the votes follow the members without giving two sides a quorum.

This is dynamic voting (Jajodia and Mutchler, 1990). Nodes do not agree on the moment of a change, so old and new voters
both decide for a while, as in Raft's joint consensus (Ongaro and Ousterhout, 2014).

The rules of this file:

* When the members of a writable node change, they become its next *generation*. A halted node begins none.
* A side needs a quorum in every generation that has not expired. Generations overlap for longer than it takes to
  notice a cut, so two sides have one in common, in which only one of them has a quorum.
* A generation expires only if a quorum of it has stayed writable throughout the overlap, and so has begun a later one.
  Any other quorum of the expired generation contains such a node, which stops it (``halt_follower.py``).
* A node can only do so while it runs. So a voter that was *away* from a halted node, and then leaves, dies or restarts,
  still counts as lost there until no other voter is.
* Any other voter that leaves or is known to be dead is removed from all generations.
* A node that cannot notice a cut needs evidence instead of time. A generation is *confirmed* when a quorum of its
  processes, or all that still run, have answered since the next one began. Until then, all of its voters are away, and
  it does not expire.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Collection, Iterable, Mapping
from functools import cached_property
from hashlib import blake2b
from itertools import pairwise
from operator import is_

import attrs

from rpcnet.events import NodeInfo
from rpcnet.quorum import KeepMajority, QuorumStrategy

from .sides import Side, decide

MAX_GENERATIONS = 256
"""Beyond this number, a generation replaces the newest one."""


class Roll:
    """The voters with which a generation began, in a form that nodes can compare."""

    def __init__(self, boots: Mapping[str, int]) -> None:
        self._boots = boots

    def processes(self) -> list[tuple[str, int]]:
        """Return their node ids and boot ids, sorted."""
        return list(zip(self._ids, self._sorted_boots, strict=True))

    @cached_property
    def _ids(self) -> list[str]:
        return sorted(self._boots)

    @cached_property
    def _sorted_boots(self) -> list[int]:
        return list(map(self._boots.__getitem__, self._ids))

    @cached_property
    def digest(self) -> bytes:
        boots = struct.pack(f"!{len(self._ids)}Q", *self._sorted_boots)
        return blake2b("".join(self._ids).encode() + boots, digest_size=8).digest()


@attrs.frozen
class Generation:
    """The members at one moment."""

    boots: Mapping[str, int]
    """Their boot ids, by node id."""
    since: float
    """Trio time."""
    roll: Roll = attrs.field(default=attrs.Factory(lambda self: Roll(self.boots), takes_self=True), eq=False)
    """Unlike ``boots``, it keeps the voters that have ended."""

    def has_quorum(self, strategy: QuorumStrategy | None, missing: Collection[str]) -> bool:
        if isinstance(strategy, KeepMajority) and 2 * len(missing) < len(self.boots):
            return True  # a fast path: during a partition, each of many events asks each of many generations
        lost = self.boots.keys() & missing
        return not lost or bool(decide(strategy, Side(self.boots, lost)))

    def answered(self, answers: Mapping[tuple[str, int], float], since: float) -> set[str]:
        """Return the voters whose processes have confirmed this time."""
        return {node_id for (node_id, boot), at in answers.items() if at >= since and self.boots.get(node_id) == boot}

    def is_confirmed(self, strategy: QuorumStrategy | None, answered: set[str], nodes: Mapping[str, NodeInfo]) -> bool:
        if all(node_id in answered or has_ended(node_id, boot, nodes) for node_id, boot in self.boots.items()):
            return True
        if isinstance(strategy, KeepMajority) and 2 * len(answered) != len(self.boots):
            return 2 * len(answered) > len(self.boots)  # a fast path, which does not visit the silent ones
        return self.has_quorum(strategy, self.boots.keys() - answered)


class _Union:
    """Caches the voters of some generations, because a blind node needs them in every step."""

    def __init__(self) -> None:
        self._generations: list[Generation] = []
        self._boots: Mapping[str, int] = {}

    def of(self, generations: list[Generation]) -> Mapping[str, int]:
        """Return the first boot id of each of their voters; the same object for the same generations."""
        if len(generations) < len(self._generations) or not all(map(is_, generations, self._generations)):
            self._generations = []
            self._boots = {}
        if added := generations[len(self._generations) :]:
            boots: dict[str, int] = {}
            for generation in reversed(added):
                boots.update(generation.boots)
            self._generations, self._boots = generations, {**boots, **self._boots}
        return self._boots


@attrs.frozen
class Generations:
    """The generations of one node that have not expired."""

    live: tuple[Generation, ...]
    """The oldest first; never empty."""
    away: Mapping[str, int] = attrs.field(factory=dict)
    """The boot ids of the voters that may have continued without this node, by node id."""
    _unconfirmed: _Union = attrs.field(factory=_Union, eq=False, repr=False)

    @classmethod
    def of(cls, boots: Mapping[str, int], now: float) -> Generations:
        return cls((Generation(boots, now),))

    @property
    def newest(self) -> Mapping[str, int]:
        return self.live[-1].boots

    def has_vote(self, node_id: str) -> bool:
        return any(node_id in generation.boots for generation in self.live)

    def followed_by(self, boots: Mapping[str, int], now: float) -> Generations:
        if boots == self.newest:
            return self
        return attrs.evolve(self, live=(*self.live[: MAX_GENERATIONS - 1], Generation(boots, now)))

    def confirmed_until(
        self,
        strategy: QuorumStrategy | None,
        answers: Mapping[tuple[str, int], float],
        nodes: Mapping[str, NodeInfo],
        until: float,
    ) -> float:
        """Return when the last generation began whose predecessors are all confirmed.

        ``answers`` has the latest time that each process has confirmed, by node id and boot id. ``until`` is an earlier
        result.
        """
        for old, new in pairwise(self.live):
            if new.since <= until:
                continue
            if not old.is_confirmed(strategy, old.answered(answers, new.since), nodes):
                break
            until = new.since
        return until

    def expired(self, strategy: QuorumStrategy | None, missing: Collection[str], before: float) -> Generations:
        """Return these without the ones that had a successor at ``before``, and have a quorum without ``missing``."""
        live = self.live
        while len(live) > 1 and live[1].since <= before and live[0].has_quorum(strategy, missing):
            live = live[1:]
        return Generations(live, self.away, self._unconfirmed)

    def with_away(self, nodes: Iterable[NodeInfo]) -> Generations:
        return attrs.evolve(self, away={**{node.id: node.boot_id for node in nodes}, **self.away})

    def with_unconfirmed_away(self, confirmed_until: float) -> Generations:
        """Return these with the voters of all unconfirmed generations away, each as the first of its processes."""
        away = self._voters_since(confirmed_until)
        if away is self.away or away.keys() <= self.away.keys():
            return self
        return attrs.evolve(self, away={**away, **self.away})

    def _voters_since(self, time: float) -> Mapping[str, int]:
        return self._unconfirmed.of([generation for generation in self.live if generation.since >= time])

    def reunited(self, nodes: Collection[str], until: float = math.inf) -> Generations:
        """Return these after the node has become sure that no voter continued without it before ``until``."""
        away = self._voters_since(until)
        if away is self.away:
            return self
        kept = attrs.evolve(self, away=away)
        return kept.without([node_id for node_id in self.away if node_id not in nodes])

    def without(self, ended: Iterable[str]) -> Generations:
        gone = frozenset(node_id for node_id in ended if node_id not in self.away and self.has_vote(node_id))
        if not gone:
            return self
        live = [attrs.evolve(each, boots={k: v for k, v in each.boots.items() if k not in gone}) for each in self.live]
        return attrs.evolve(self, live=tuple(live))


def has_ended(node_id: str, boot: int, nodes: Mapping[str, NodeInfo]) -> bool:
    """Return whether a process has left, died or restarted."""
    return node_id not in nodes or nodes[node_id].boot_id != boot
