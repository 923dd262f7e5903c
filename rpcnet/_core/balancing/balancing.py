"""Load balancing: choosing the worker for each call.

A client finds the *candidates* for a call, which are the workers that offer its service and match its selector, and
passes them to a *strategy* in a :class:`WorkerView`. This file has that interface and the three simplest strategies;
``strategies.py`` and ``affinity.py`` have more.

The rules of this file:

* A strategy makes one pure decision over an immutable view. It never waits, and its memory is bounded.
* One instance serves every service and selector of a client, and is fair within each set of candidates.
* The load of a worker includes the calls of this client, and the calls of other clients as far as they are known
  (``load_estimator.py``).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from itertools import takewhile
from typing import TYPE_CHECKING, Protocol

import attrs

from rpcnet._util.bounded_dict import BoundedDict
from rpcnet.events import NodeInfo

from .load_estimator import NO_LOADS, Loads

if TYPE_CHECKING:
    from random import Random as Rng


_MAX_SETS = 256
"""How many sets of candidates a strategy remembers; the oldest is dropped first."""


def _unknown(_node_id: str) -> float | None:
    return None


def _unlimited(_node_id: str) -> float:
    return math.inf


def _uncounted() -> None:
    pass


@attrs.frozen(eq=False)
class WorkerView:
    """The information that a strategy may use for its decision."""

    nodes: tuple[NodeInfo, ...]
    """The candidates, at least one. They match the service and the selector, and none is known to be down."""
    active: Mapping[str, int]
    """Calls in flight from this client, by node id; idle nodes are missing."""
    rng: Rng
    """The only source of randomness that a strategy may use."""
    rtt_of: Callable[[str], float | None] = _unknown
    """Returns the estimated round-trip time to a node id in seconds, or None if it is unknown."""
    key: str | None = None
    """The key of the call: from ``stub(Service, key=...)`` or, if the strategy ``uses_keys``, from the method."""
    own_tags: Callable[[], Mapping[str, str]] = dict
    """Returns the tags of the calling node; empty for clients that are not nodes."""
    loads: Loads = NO_LOADS
    """What is known about the load of the nodes, apart from the calls of this client."""
    capacity_of: Callable[[str], float] = _unlimited
    """Returns the :meth:`load` at which calls begin to queue on a node; infinity if no call has queued recently."""
    _count_spill_over: Callable[[], None] = attrs.field(default=_uncounted, repr=False)
    """Tells the client that a call passes over the owner of its key because of load; for ``affinity.py``."""

    def active_calls(self, node_id: str) -> int:
        """Return the number of calls from this client in flight on a node."""
        return self.active.get(node_id, 0)

    def load(self, node_id: str) -> int:
        """Estimate the number of calls in progress on a node, from all clients."""
        return self.active.get(node_id, 0) + self.loads.others.get(node_id, 0)

    def latency(self, node_id: str) -> float | None:
        """Return the seconds that calls to a node take, including queueing there; None without recent measurements.

        A node with few measurements is averaged with all nodes.
        """
        return self.loads.latencies.get(node_id)

    def rtt(self, node_id: str) -> float | None:
        """Return the round-trip time to a node in seconds, measured or estimated from coordinates; None if unknown.

        It is always unknown to clients that are not members of the cluster.
        """
        return self.rtt_of(node_id)


class ByCandidates[V]:
    """A cache of what a strategy computes for each set of candidates.

    The node's registry of workers returns the same tuple of candidates again and again, so a tuple is first looked up
    by its identity. A tuple that was made for just one call, for example to leave out unreachable nodes, is looked up
    by the identities of its nodes. The oldest set is dropped first.

    Args:
        make: computes the value for a set.
        most: how many sets are cached.
    """

    def __init__(self, make: Callable[[tuple[NodeInfo, ...]], V], most: int = _MAX_SETS) -> None:
        self._make = make
        # `_tuples` is keyed by the id of a tuple, and `_sets` by the ids of its nodes. Each entry is (nodes, value).
        # Holding the tuple keeps its id, and the ids of its nodes, from being reused for other objects.
        self._tuples: BoundedDict[int, tuple[tuple[NodeInfo, ...], V]] = BoundedDict(most)
        self._sets: BoundedDict[tuple[int, ...], tuple[tuple[NodeInfo, ...], V]] = BoundedDict(most)

    def __len__(self) -> int:
        """Return how many sets are cached."""
        return len(self._sets)

    def of(self, nodes: tuple[NodeInfo, ...]) -> V:
        """Return the value for a set of candidates."""
        known = self._tuples.get(id(nodes))
        return known[1] if known is not None else self._find(nodes)

    def _find(self, nodes: tuple[NodeInfo, ...]) -> V:
        """Return the value for a tuple that has not been seen, and compute it if its set of nodes is new too."""
        members = tuple([id(node) for node in nodes])
        known = self._sets.get(members)
        if known is None:
            known = self._sets[members] = (nodes, self._make(nodes))
        _, value = known
        self._tuples[id(nodes)] = (nodes, value)
        return value


class LoadBalancingStrategy(Protocol):
    """Chooses a worker for one call. Any object with this method is a strategy.

    A strategy that chooses by ``workers.key`` must say so with the attribute ``uses_keys = True``. Otherwise the calls
    of methods that declare a key go to the key's owner, and the strategy is not asked.
    """

    def select(self, workers: WorkerView) -> NodeInfo:
        """Return one of ``workers.nodes``."""
        ...


class Random:
    """Chooses any worker, with equal probability."""

    def select(self, workers: WorkerView) -> NodeInfo:
        """Return one of ``workers.nodes``."""
        nodes = workers.nodes
        return nodes[int(workers.rng.random() * len(nodes))]


_FEW = 32
"""Up to this many workers, all are compared."""
_TRIES = 16
"""How many workers are sampled if there are more than ``_FEW``."""


def _ids(nodes: tuple[NodeInfo, ...]) -> tuple[str, ...]:
    return tuple([node.id for node in nodes])


class LeastConnections:
    """Chooses the worker with the fewest calls in progress; ties are broken at random.

    Of more than 32 workers it samples 16 and takes the first idle one. If none is idle, but calls are in flight on
    fewer nodes than there are workers and no other caller is known, an idle worker must exist, and it searches for that
    one. Otherwise it takes the least loaded of the 16. A choice therefore costs about the same for a hundred workers as
    for ten thousand.
    """

    def __init__(self) -> None:
        self._ids = ByCandidates(_ids)

    def select(self, workers: WorkerView) -> NodeInfo:
        """Return one of ``workers.nodes``."""
        if len(workers.nodes) <= _FEW:
            return self._select_exactly(workers)
        nodes = workers.nodes
        active = workers.active
        others = workers.loads.others  # The calls of other clients, by node id.
        random = workers.rng.random
        best = nodes[0]
        fewest = math.inf
        for _ in range(_TRIES):
            node = nodes[int(random() * len(nodes))]
            count = active.get(node.id, 0) + others.get(node.id, 0)
            if not count:
                return node
            if count < fewest:
                best = node
                fewest = count
        if len(active) < len(nodes) and not others:
            # `active` only lists busy workers, and no other client has calls, so an idle worker must exist. Start at a
            # random position, skip the busy workers that follow, and wrap around at the end.
            ids = self._ids.of(nodes)
            start = int(random() * len(nodes))
            busy = list(takewhile(active.__contains__, ids[start:] + ids[:start]))
            return nodes[(start + len(busy)) % len(nodes)]
        return best

    def _select_exactly(self, workers: WorkerView) -> NodeInfo:
        """Compare all workers, and return a random one of the least loaded."""
        active = workers.active
        others = workers.loads.others
        fewest = math.inf
        best: list[NodeInfo] = []
        for node in workers.nodes:
            count = active.get(node.id, 0) + (others.get(node.id, 0) if others else 0)
            if count < fewest:
                best = [node]
                fewest = count
            elif count == fewest:
                best.append(node)
        return best[0] if len(best) == 1 else best[int(workers.rng.random() * len(best))]


@attrs.define(eq=False)
class _Rotation:
    """The position of :class:`RoundRobin` in one set of candidates."""

    turn: int
    """The index of the next worker; negative before the first call. A pickled ``RoundRobin`` contains this name."""


class RoundRobin:
    """Chooses the workers in turn.

    Every set of candidates has its own rotation, which begins at a random worker, so that many clients do not all begin
    with the same one.
    """

    def __init__(self) -> None:
        self._rotations: BoundedDict[tuple[str, ...], _Rotation] = BoundedDict(_MAX_SETS)
        """The rotations by node ids. So a rotation continues when a node gets a new ``NodeInfo``, as for a new tag."""
        self._known = ByCandidates(self._find)
        """A faster cache in front of ``_rotations``, which goes by the identity of the objects."""

    def select(self, workers: WorkerView) -> NodeInfo:
        """Return one of ``workers.nodes``."""
        nodes = workers.nodes
        rotation = self._known.of(nodes)
        turn = rotation.turn
        if turn < 0:
            turn = int(workers.rng.random() * len(nodes))
        rotation.turn = (turn + 1) % len(nodes)
        return nodes[turn]

    def _find(self, nodes: tuple[NodeInfo, ...]) -> _Rotation:
        """Return the rotation of these nodes, even if they are in a new tuple."""
        ids = tuple([node.id for node in nodes])
        rotation = self._rotations.get(ids)
        if rotation is None:
            rotation = self._rotations[ids] = _Rotation(-1)
        return rotation
