"""Affinity: calls with the same key go to the same node and the same worker process, whichever client makes them.

A service that keeps state for each key, such as a cache or a session, needs all calls of a key in one place, the key's
*owner*. Clients do not talk to each other, so each client must compute the same owner from the list of workers alone.

The rules of this file:

* A key is hashed to one of 65,536 *buckets*. Each worker has a pseudo-random *score* for each bucket, and the worker
  with the highest score owns the bucket (rendezvous hashing; Thaler and Ravishankar, "Using name-based mappings to
  increase hit rates", 1998). When the workers change, a key only moves if its owner has gone, or if a new worker scores
  higher.
* A score depends only on bucket and node id. Like a wire format, the formula must never change, because clients must
  agree on it.
* The owner of a bucket is computed when the bucket is first used. After the workers have changed, the previous owner,
  if it is still there, only has to be compared with the new workers.
* The worker processes of a node are ranked in the same way, with their index in place of the node id.
* The scores also give a key a second owner, a third, and so on. If the program allows it, a call *spills over* from
  a crowded owner to the next that has room. So a hot key spreads over as few workers as it needs (Mirrokni, Thorup and
  Zadimoghaddam, "Consistent Hashing with Bounded Loads", 2018).
* A node is compared with the *whole* loads of the other nodes (``load_estimator.py``). A client with few keys calls few
  nodes, and must not take the other nodes for idle.
"""

from __future__ import annotations

import math
from array import array
from collections.abc import Sequence
from functools import lru_cache
from hashlib import blake2b
from itertools import repeat
from zlib import crc32

from rpcnet._services.keys import NEVER, threshold_of
from rpcnet._util.bounded_dict import BoundedDict
from rpcnet.events import NodeInfo

from .balancing import ByCandidates, LeastConnections, LoadBalancingStrategy, WorkerView

_BUCKETS = 65536
_WORD = (1 << 64) - 1
_GOLDEN = 0x9E3779B97F4A7C15
_FIRST = 0xBF58476D1CE4E5B9
_SECOND = 0x94D049BB133111EB
"""The constants of SplitMix64 (Steele, Lea and Flood, 2014), whose final steps mix every bit into all others."""
_UNKNOWN = -1
_MAX_SETS = 32
"""How many sets of candidates are cached, at a quarter of a megabyte each."""
_MAX_ORDERS = 16
"""For how many buckets of a set the order of all nodes is cached. Only buckets with a crowded owner need that order."""
_MAX_PROCESS_ORDERS = 4096
_MAX_HASHES = 4096


@lru_cache(maxsize=_MAX_HASHES)
def _hash_of(node_id: str) -> int:
    return int.from_bytes(blake2b(node_id.encode(), digest_size=8).digest(), "big")


def bucket_of(key: str) -> int:
    """Return the bucket of a key. A call carries only the bucket to its node, not the key itself."""
    return crc32(key.encode("utf-8", "surrogatepass")) % _BUCKETS


def _score(mixed: int) -> int:
    """Turn a mix of bucket and worker hash into a pseudo-random 64-bit score, with the final steps of SplitMix64."""
    mixed = ((mixed ^ mixed >> 30) * _FIRST) & _WORD
    mixed = ((mixed ^ mixed >> 27) * _SECOND) & _WORD
    return mixed ^ mixed >> 31


def _order(bucket: int, hashes: Sequence[int]) -> array[int]:
    """Return the indices of ``hashes``, by their score for a bucket, the highest first."""
    salt = bucket * _GOLDEN & _WORD
    scores = [_score(salt ^ worker_hash) for worker_hash in hashes]
    return array("i", sorted(range(len(scores)), key=scores.__getitem__, reverse=True))


def rank_of(bucket: int, node_id: str) -> int:
    """Return the score of a node for a bucket. The owner has the highest."""
    return _score((bucket * _GOLDEN & _WORD) ^ _hash_of(node_id))


def owners_of(key: str, nodes: Sequence[NodeInfo]) -> tuple[NodeInfo, ...]:
    """Return nodes in the order of a key, the owner first. Unlike :class:`Owners`, this is safe in any thread."""
    order = _order(bucket_of(key), [_hash_of(node.id) for node in nodes])
    return tuple([nodes[index] for index in order])


@lru_cache(maxsize=_MAX_PROCESS_ORDERS)
def process_order(bucket: int, count: int) -> Sequence[int]:
    """Return the indices of a node's worker processes, the owner of a bucket first."""
    return _order(bucket, _process_hashes(count))


@lru_cache
def _process_hashes(count: int) -> tuple[int, ...]:
    return tuple([_hash_of(str(index)) for index in range(count)])


def first_uncrowded(loads: Sequence[int], spill_over: int) -> int:
    """Return the position of the first owner that is not crowded, given the loads of a key's owners in order.

    An owner is crowded if it has at least ``spill_over`` calls more than twice the average of the other owners.
    ``spill_over`` is ``NEVER`` for keys that always stay with their first owner.
    """
    if spill_over == NEVER or loads[0] < spill_over or len(loads) == 1:
        return 0
    total = sum(loads)
    others = len(loads) - 1
    # The owner with the lowest load is at or below the average of the others, so this search always finds an owner.
    return next(position for position, load in enumerate(loads) if _has_room(load, total - load, others, spill_over))


def _has_room(load: int, load_of_others: int, others: int, spill_over: int) -> bool:
    """Return whether ``load < spill_over + 2 * (the average load of the others)``, computed without a division."""
    return (load - spill_over) * others < 2 * load_of_others


def _first_with_room(nodes: Sequence[NodeInfo], workers: WorkerView, spill_over: int) -> NodeInfo:
    """Return the first of a key's owners that is not crowded, compared with the whole loads of the others."""
    loads = [workers.load(node.id) for node in nodes]
    # Both estimates may include the calls of this client, so they are not added.
    whole = [max(load, workers.loads.whole.get(node.id, 0)) for node, load in zip(nodes, loads, strict=True)]
    total = sum(whole)
    for node, load, whole_load in zip(nodes, loads, whole, strict=True):
        if _has_room(load, total - whole_load, len(nodes) - 1, spill_over):
            return node
    return nodes[0]  # Among several nodes, the least loaded always has room. So this node is the only candidate.


# This class and `Owners._slots` keep their names, because a pickled `ConsistentHash` contains them.
class _Slots:
    """Maps buckets to workers, for one set of candidates.

    Args:
        nodes: the candidates.
        before: the previous set, whose results are reused.
    """

    def __init__(self, nodes: tuple[NodeInfo, ...], before: _Slots | None) -> None:
        known: dict[str, int] = {} if before is None else before.hashes
        self.hashes: dict[str, int] = {
            node.id: known[node.id] if node.id in known else _hash_of(node.id) for node in nodes
        }
        self.winners = array("i", [_UNKNOWN]) * _BUCKETS
        """The index of the winning candidate, by bucket."""
        self._nodes = nodes
        self._orders: BoundedDict[int, array[int]] = BoundedDict(_MAX_ORDERS)
        self._all = tuple([(node_hash, index) for index, node_hash in enumerate(self.hashes.values())])
        """The hash and the index of each candidate."""
        self._before: tuple[array[int], tuple[int, ...]] | None = None
        """The winners of the previous set, and for each index there the index in this set, or ``_UNKNOWN``."""
        self._new: tuple[tuple[int, int], ...] = ()
        """The entries of ``_all`` that were not in the previous set."""
        if before is not None:
            indices = {node.id: index for index, node in enumerate(nodes)}
            self._before = before.winners, tuple([indices.get(node_id, _UNKNOWN) for node_id in before.hashes])
            self._new = tuple([self._all[index] for node_id, index in indices.items() if node_id not in known])

    def of(self, bucket: int) -> NodeInfo:
        """Return the owner of a bucket."""
        index = self.winners[bucket]
        if index == _UNKNOWN:
            index = self.winners[bucket] = self._decide(bucket)
        return self._nodes[index]

    def in_order(self, bucket: int) -> list[NodeInfo]:
        """Return all candidates, the owner of a bucket first."""
        order = self._orders.get(bucket)
        if order is None:
            order = self._orders[bucket] = _order(bucket, list(self.hashes.values()))
        return [self._nodes[index] for index in order]

    def _decide(self, bucket: int) -> int:
        """Return the index of the candidate with the highest score for a bucket."""
        former = _UNKNOWN
        if self._before is not None:
            old_winners, new_indices = self._before
            if old_winners[bucket] != _UNKNOWN:
                former = new_indices[old_winners[bucket]]
        # A former winner that is still here has already beaten all candidates but the new ones.
        rivals = self._all if former == _UNKNOWN else (self._all[former], *self._new)
        salt = bucket * _GOLDEN & _WORD  # The same formula as in ``_order``.
        _, winner = max([(_score(salt ^ node_hash), index) for node_hash, index in rivals])
        return winner


class Owners:
    """Finds the nodes that own keys."""

    def __init__(self) -> None:
        # A cache of one `_Slots` for each set of candidates. It calls `_divide` for a set that it does not know.
        self._slots = ByCandidates(self._divide, _MAX_SETS)
        self._latest: _Slots | None = None

    def first(self, nodes: tuple[NodeInfo, ...], bucket: int) -> NodeInfo:
        """Return the owner of a bucket among at least one node."""
        return self._slots.of(nodes).of(bucket)

    def choose(self, workers: WorkerView, key: str, spill_over: int) -> NodeInfo:
        """Return the first owner of a key that is not crowded."""
        buckets = self._slots.of(workers.nodes)
        bucket = bucket_of(key)
        owner = buckets.of(bucket)
        if spill_over == NEVER:
            return owner
        load = workers.load(owner.id)
        if load < spill_over:  # The owner is not crowded, however idle the others are.
            return owner
        # Add up the calls on all candidates. `workers.active` has this client's calls by node id, and `loads.others`
        # has the calls of other clients; `repeat(0)` is the default for `get`. The whole loads are at least as high as
        # this total. So an owner that has room here needs no comparison with them, which would order all nodes.
        total = sum(
            [sum(map(calls.get, buckets.hashes, repeat(0))) for calls in (workers.active, workers.loads.others)]
        )
        if _has_room(load, total - load, len(buckets.hashes) - 1, spill_over):
            return owner
        chosen = _first_with_room(buckets.in_order(bucket), workers, spill_over)
        if chosen is not owner:
            workers._count_spill_over()  # noqa: SLF001 - private only for users
        return chosen

    def _divide(self, nodes: tuple[NodeInfo, ...]) -> _Slots:
        """Create the table of buckets for a new set of candidates, which builds on the table of the previous set."""
        self._latest = _Slots(nodes, self._latest)
        return self._latest


class ConsistentHash:
    """Chooses the worker that owns the key of the call: from ``@rpc(key=...)`` or ``stub(Service, key=...)``.

    When a worker joins or leaves, only its share of the keys moves. While a worker cannot be called, each of its keys
    goes to another worker, always the same one.

    Args:
        otherwise: the strategy for calls without a key; :class:`LeastConnections` by default.
        spill_over: a call goes to the next owner of its key, among nodes and among worker processes, if the first has
            this many calls more than twice the average of the others. By default it never does.

    Raises:
        ConfigError: ``spill_over`` is out of range.
    """

    uses_keys = True
    """Tells a client that this strategy chooses by the key of a call."""

    def __init__(self, otherwise: LoadBalancingStrategy | None = None, *, spill_over: float = math.inf) -> None:
        self._spill_over = threshold_of(spill_over, "ConsistentHash")
        self._otherwise = otherwise or LeastConnections()
        self._owners = Owners()

    def select(self, workers: WorkerView) -> NodeInfo:
        """Return one of ``workers.nodes``."""
        if workers.key is None:
            return self._otherwise.select(workers)
        return self._owners.choose(workers, workers.key, self._spill_over)


def threshold_in(strategy: LoadBalancingStrategy | None) -> int | None:
    """Return the threshold for spill-over that a strategy sets for all keys; None if it sets none."""
    return strategy._spill_over if isinstance(strategy, ConsistentHash) else None  # noqa: SLF001 - of this file
