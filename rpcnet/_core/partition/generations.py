"""Generations of voters: how the votes follow the members without giving two sides a quorum.

The *voters* are the nodes whose majority, a *quorum*, decides which side of a partition may continue. That side is
*writable*, and the other sides are *halted*. A cluster grows and shrinks, so its voters must change. This is dynamic
voting (Jajodia and Mutchler, 1990). Nodes do not agree on the moment of a change, so old and new voters both decide for
a while, the *overlap*, as in Raft's joint consensus (Ongaro and Ousterhout, 2014). For example::

    members          generations that have not expired     a quorum is
    a b c            (a b c)                               two of a b c
    d and e join     (a b c), (a b c d e)                  two of a b c, and three of all five
    after overlap    (a b c d e)                           three of all five

This file has the generations as immutable values; ``renewal.py`` decides when they begin and expire. A *process* is a
node id together with a boot id, so a node that restarts is a new process.

The ordinary path:

* When the members of a writable node change, they become its next *generation*. A halted node begins no generation.
* A side needs a quorum in every generation that has not expired. Generations overlap for longer than it takes to
  notice a cut. So two sides always have a generation in common, and only one side has a quorum in that generation.
* A voter that leaves or is known to be dead is removed from all generations.

A halted side keeps an old generation while the writable side lets it expire. It must never regain a quorum in it:

* A generation expires only if a quorum of it has stayed writable throughout the overlap, and so has begun a later
  generation. Any other quorum of the expired generation contains one of these nodes, which knows the newer voters and
  makes that side halt (``halt_follower.py``).
* A restart erases that knowledge. Suppose that ``a b c`` have continued without ``d e``, and that c restarts on the
  side of d and e. ``c d e`` would be a quorum of the old five. So a halted node marks the voters that may have
  continued without it as *away*. If such a voter leaves, dies or restarts, it still counts as missing, until no other
  voter is missing (``voters.py``).

A node that keeps stalling may not notice a cut within the overlap, so it needs evidence instead of time. A generation
is *confirmed* when a quorum of its processes, or all that still run, have answered since the next generation began.
The newest generation has no successor, so it is never confirmed. A single time, ``confirmed_until``, marks the border::

    generation   began at   confirmed   for a node that keeps stalling
    first        10         yes         it may expire
    second       20         no          it must not expire, and its voters are away; `confirmed_until` is 20
    third        30         no          it must not expire, and its voters are away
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
"""The most generations that a node keeps. At this limit, a new generation replaces the newest one."""


class Roll:
    """The voters with which a generation began, in a fixed order and with a digest, so that nodes can compare them."""

    def __init__(self, boots: Mapping[str, int]) -> None:
        self._boots = boots

    def processes(self) -> list[tuple[str, int]]:
        """Return the node id and the boot id of each voter, sorted by node id."""
        return list(zip(self._ids, self._sorted_boots, strict=True))

    @cached_property
    def _ids(self) -> list[str]:
        return sorted(self._boots)

    @cached_property
    def _sorted_boots(self) -> list[int]:
        return list(map(self._boots.__getitem__, self._ids))

    @cached_property
    def digest(self) -> bytes:
        """Eight bytes by which nodes name this generation to each other."""
        boots = struct.pack(f"!{len(self._ids)}Q", *self._sorted_boots)
        return blake2b("".join(self._ids).encode() + boots, digest_size=8).digest()


@attrs.frozen
class Generation:
    """The members at one moment, as voters."""

    boots: Mapping[str, int]
    """The boot ids of the voters, by node id."""
    since: float
    """When the generation began, in Trio time."""
    roll: Roll = attrs.field(default=attrs.Factory(lambda self: Roll(self.boots), takes_self=True), eq=False)
    """The original voters. Unlike ``boots``, the roll keeps the voters that have left or died."""

    def has_quorum(self, strategy: QuorumStrategy | None, missing: Collection[str]) -> bool:
        """Return whether the voters without the ``missing`` ones are a quorum of this generation.

        ``strategy`` is None if no strategy is configured. The result then only says whether this side is the majority.
        """
        if isinstance(strategy, KeepMajority) and 2 * len(missing) < len(self.boots):
            # A fast path: even if all missing nodes are voters, a majority remains. During a partition, this method is
            # called for each generation at each of many events.
            return True
        lost = self.boots.keys() & missing
        return not lost or bool(decide(strategy, Side(self.boots, lost)))  # `decide` is true if this side may continue.

    def answered(self, answers: Mapping[tuple[str, int], float], since: float) -> set[str]:
        """Return the voters whose processes have answered at or after ``since``.

        ``answers`` has the time of the latest answer of each process, by (node id, boot id).
        """
        return {node_id for (node_id, boot), at in answers.items() if at >= since and self.boots.get(node_id) == boot}

    def is_confirmed(self, strategy: QuorumStrategy | None, answered: set[str], nodes: Mapping[str, NodeInfo]) -> bool:
        """Return whether the voters that have ``answered`` are a quorum, or are all voters that still run."""
        if all(node_id in answered or has_ended(node_id, boot, nodes) for node_id, boot in self.boots.items()):
            return True
        if isinstance(strategy, KeepMajority) and 2 * len(answered) != len(self.boots):
            # A fast path, which does not visit the silent voters. Only a tie has to be decided by the strategy.
            return 2 * len(answered) > len(self.boots)
        return self.has_quorum(strategy, self.boots.keys() - answered)


class _Union:
    """Caches the union of the voters of several generations, because a stalling node needs it in every step."""

    def __init__(self) -> None:
        self._generations: list[Generation] = []
        self._boots: Mapping[str, int] = {}

    def of(self, generations: list[Generation]) -> Mapping[str, int]:
        """Return all voters of these generations, each with the boot id that it has in the earliest of them.

        The same generations give the same object, so callers can compare the result by identity.
        """
        # The cache can only be extended, so its generations must be the beginning of the requested ones.
        if len(generations) < len(self._generations) or not all(map(is_, generations, self._generations)):
            self._generations = []
            self._boots = {}
        if added := generations[len(self._generations) :]:
            boots: dict[str, int] = {}
            # Later updates overwrite earlier ones, so going backwards leaves the boot id of the earliest generation.
            for generation in reversed(added):
                boots.update(generation.boots)
            self._generations = generations
            self._boots = {**boots, **self._boots}
        return self._boots


@attrs.frozen
class Generations:
    """The generations of one node that have not expired."""

    live: tuple[Generation, ...]
    """The oldest first; never empty."""
    away: Mapping[str, int] = attrs.field(factory=dict)
    """The boot ids of the voters that may have continued without this node, by node id."""
    _unconfirmed: _Union = attrs.field(factory=_Union, eq=False, repr=False)
    """A mutable cache for :meth:`_voters_since`. The values that are derived from this value share it."""

    @classmethod
    def of(cls, boots: Mapping[str, int], now: float) -> Generations:
        """Return a single generation with these voters."""
        return cls((Generation(boots, now),))

    @property
    def newest(self) -> Mapping[str, int]:
        """The boot ids of the voters of the newest generation, by node id."""
        return self.live[-1].boots

    def has_vote(self, node_id: str) -> bool:
        """Return whether a node is a voter in any generation."""
        return any(node_id in generation.boots for generation in self.live)

    def followed_by(self, boots: Mapping[str, int], now: float) -> Generations:
        """Return the generations with a new one of these voters added, unless the newest already has these voters."""
        if boots == self.newest:
            return self
        # At the limit, the slice drops the newest generation. The older generations must stay until they expire.
        return attrs.evolve(self, live=(*self.live[: MAX_GENERATIONS - 1], Generation(boots, now)))

    def confirmed_until(
        self,
        strategy: QuorumStrategy | None,
        answers: Mapping[tuple[str, int], float],
        nodes: Mapping[str, NodeInfo],
        until: float,
    ) -> float:
        """Return when the oldest unconfirmed generation began, or ``until`` if no further generation is confirmed.

        Args:
            strategy: decides what a quorum is.
            answers: the time of the latest answer of each process, by (node id, boot id).
            nodes: the nodes that are still remembered, by id.
            until: an earlier result of this method. Generations that began by then are not checked again.
        """
        for old, new in pairwise(self.live):
            if new.since <= until:
                continue
            if not old.is_confirmed(strategy, old.answered(answers, new.since), nodes):
                break
            until = new.since
        return until

    def expired(self, strategy: QuorumStrategy | None, missing: Collection[str], before: float) -> Generations:
        """Return the generations that remain when the old ones expire.

        The oldest generation expires if its successor began at ``before`` or earlier, and if it has a quorum without
        the ``missing`` voters. The same is then asked of the next generation. To keep the unconfirmed generations, the
        caller passes a ``before`` that is no later than :meth:`confirmed_until`.
        """
        live = self.live
        while len(live) > 1 and live[1].since <= before and live[0].has_quorum(strategy, missing):
            live = live[1:]
        return Generations(live, self.away, self._unconfirmed)

    def with_away(self, nodes: Iterable[NodeInfo]) -> Generations:
        """Return the generations with these nodes marked as away. A node that is already away keeps its boot id."""
        return attrs.evolve(self, away={**{node.id: node.boot_id for node in nodes}, **self.away})

    def with_unconfirmed_away(self, confirmed_until: float) -> Generations:
        """Return the generations with the voters marked as away, from the oldest unconfirmed generation on.

        ``confirmed_until`` is the result of :meth:`confirmed_until`. The newest generation is always included, because
        a generation can only be confirmed once it has a successor. A voter that has restarted is marked with its
        earliest boot id.
        """
        away = self._voters_since(confirmed_until)
        if away is self.away or away.keys() <= self.away.keys():  # The first test is only a shortcut for the second.
            return self
        return attrs.evolve(self, away={**away, **self.away})

    def _voters_since(self, time: float) -> Mapping[str, int]:
        """Return the voters of all generations that began at or after ``time``."""
        return self._unconfirmed.of([generation for generation in self.live if generation.since >= time])

    def reunited(self, nodes: Collection[str], until: float = math.inf) -> Generations:
        """Return the generations with the *away* marks cleared, because no voter has continued without this node.

        By default, all marks are cleared. A node that keeps stalling is only sure up to :meth:`confirmed_until`, and
        passes that time as ``until``. Exactly the voters of the generations that began then or later are then away.

        A voter that loses its mark also loses its vote if it is not among the known ``nodes``. Such a voter has left or
        died while it was away, and has kept its vote only because of the mark.
        """
        away = self._voters_since(until)
        if away is self.away:
            return self
        kept = attrs.evolve(self, away=away)
        # `without` skips the voters that are still away.
        return kept.without([node_id for node_id in self.away if node_id not in nodes])

    def without(self, ended: Iterable[str]) -> Generations:
        """Return the generations without the voters that have left or died. Voters that are away keep their vote."""
        gone = frozenset(node_id for node_id in ended if node_id not in self.away and self.has_vote(node_id))
        if not gone:
            return self
        live = [
            attrs.evolve(
                generation, boots={node_id: boot for node_id, boot in generation.boots.items() if node_id not in gone}
            )
            for generation in self.live
        ]
        return attrs.evolve(self, live=tuple(live))


def has_ended(node_id: str, boot: int, nodes: Mapping[str, NodeInfo]) -> bool:
    """Return whether a process has left, died or restarted."""
    return node_id not in nodes or nodes[node_id].boot_id != boot
