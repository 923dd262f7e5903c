"""More load balancing strategies: by latency, by two random choices, by capacity, by zone, and by affinity.

The rules of this file:

* A choice takes the same time for ten workers as for ten thousand, once a set of candidates is known: anything that
  needs a look at all of them is computed once per set. The exception is ``spill_over``, which counts the calls of a
  whole zone.
* A numeric tag whose value is not a number is ignored, as if the worker did not have it.

Affinity sends calls with the same key to the same worker, whichever client makes them:

* A key maps to one of 65,536 slots, and a slot to the worker with the highest score for it (rendezvous hashing; Thaler
  and Ravishankar, "Using name-based mappings to increase hit rates", 1998). Clients that see the same workers agree.
  When the workers change, only keys that lost their worker, or that a new one wins, move.
* A score depends only on slot and node id. Like a wire format, the formula must never change, because clients must
  agree on it.
* A slot is computed when first used. After a change, its last winner is compared only with the new workers, if it is
  still there.
"""

from __future__ import annotations

import math
from array import array
from bisect import bisect_right
from hashlib import blake2b
from itertools import accumulate
from zlib import crc32

import attrs

from rpcnet._util.checks import is_number
from rpcnet.errors import ConfigError
from rpcnet.events import NodeInfo

from .balancing import ByCandidates, LeastConnections, LoadBalancingStrategy, WorkerView

_LEAST_WEIGHT, _MOST_WEIGHT = 1e-6, 1e9
_LOOKED_AT = 12
"""How many workers ``LatencyAware`` samples."""
_AS_GOOD = 0.8
"""A worker is better if its time is below this part of the other's; otherwise the best one would get all calls."""


class LatencyAware:
    """Chooses the worker that will probably finish first: the latency of its calls times their number.

    Of more than 12 workers it samples 12, and it ignores differences of less than a fifth. Latencies are measured on
    the program's own calls. A worker without recent calls is taken to be average, so it gets its share and is measured.
    Queueing is part of the latency, so slow and crowded workers are avoided alike. Errors are not measured, so a worker
    that fails immediately does not look fast.
    """

    def select(self, workers: WorkerView) -> NodeInfo:
        """Return one of ``workers.nodes``."""
        nodes, random, loads = workers.nodes, workers.rng.random, workers.loads
        active, others, latency = workers.active.get, loads.others.get, loads.latencies.get
        count, usual = len(nodes), loads.usual_latency or 1.0
        start, looks = int(random() * count), min(count, _LOOKED_AT)
        best, good = nodes[start], math.inf
        for look in range(looks):
            node = nodes[int(random() * count)] if count > looks else nodes[(start + look) % count]
            node_id = node.id
            cost = (active(node_id, 0) + others(node_id, 0) + 1) * latency(node_id, usual)
            if cost < good:
                best, good = node, cost * _AS_GOOD
        return best


class PowerOfTwoChoices:
    """Samples two workers and chooses the one with fewer calls in progress.

    This is nearly as even as comparing all workers, and many clients with the same information do not all choose the
    same one (Mitzenmacher, "The Power of Two Choices in Randomized Load Balancing", 2001).
    """

    def select(self, workers: WorkerView) -> NodeInfo:
        """Return one of ``workers.nodes``."""
        nodes, active, others = workers.nodes, workers.active, workers.loads.others
        random, count = workers.rng.random, len(nodes)
        first = int(random() * count)
        one = nodes[first]
        calls = active.get(one.id, 0) + others.get(one.id, 0)
        if count == 1 or not calls:
            return one
        second = int(random() * (count - 1))
        other = nodes[second + (second >= first)]
        return one if calls <= active.get(other.id, 0) + others.get(other.id, 0) else other


@attrs.frozen(eq=False)
class _Weights:
    of: tuple[float, ...]
    sums: tuple[float, ...]


class Weighted:
    """Chooses workers in proportion to a weight in one of their tags, and considers their load.

    It draws two workers in proportion to their weights, and chooses the one with fewer calls in progress per weight. A
    worker of weight 4 gets four times the calls of one of weight 1, and fewer while it is behind.

    Args:
        tag: the name of the tag with the weight, a number from 1e-6 to 1e9. Workers without a valid value have the
            weight 1.

    Raises:
        ConfigError: the name is empty.
    """

    def __init__(self, tag: str) -> None:
        if not tag:
            raise ConfigError(f"Weighted: tag = {tag!r}: must be the name of a tag")
        self._tag = tag
        self._weights = ByCandidates(self._weigh)

    def select(self, workers: WorkerView) -> NodeInfo:
        """Return one of ``workers.nodes``."""
        nodes, load = workers.nodes, workers.load
        weights = self._weights.of(nodes)
        one, other = self._draw(weights, workers), self._draw(weights, workers)
        if one == other:
            return nodes[one]
        busy = (load(nodes[one].id) + 1) / weights.of[one]
        return nodes[one] if busy <= (load(nodes[other].id) + 1) / weights.of[other] else nodes[other]

    def _draw(self, weights: _Weights, workers: WorkerView) -> int:
        sums = weights.sums
        return min(bisect_right(sums, workers.rng.random() * sums[-1]), len(sums) - 1)

    def _weigh(self, nodes: tuple[NodeInfo, ...]) -> _Weights:
        weights = tuple([_weight(node.tags.get(self._tag)) for node in nodes])
        return _Weights(weights, tuple(accumulate(weights)))


def _weight(value: str | None) -> float:
    try:
        weight = math.nan if value is None else float(value)
    except ValueError:
        return 1.0
    return weight if _LEAST_WEIGHT <= weight <= _MOST_WEIGHT else 1.0


class PreferZone:
    """Prefers workers in the caller's own zone, unless they are too busy.

    Args:
        tag: the tag that names the zone of a worker, and of the calling node.
        then: chooses among the workers of the zone, or among all; :class:`LeastConnections` by default.
        zone: the caller's zone; by default, that in the tag of its node. Needed for clients that are not nodes.
        spill_over: the average number of calls in progress per worker of the zone from which on other zones are used,
            too. By default they are used only if the zone has no workers. With a number, a choice takes longer the more
            workers the zone has.

    Raises:
        ConfigError: an argument is out of range.
    """

    def __init__(
        self,
        tag: str = "zone",
        then: LoadBalancingStrategy | None = None,
        *,
        zone: str | None = None,
        spill_over: float = math.inf,
    ) -> None:
        if not tag:
            raise ConfigError(f"PreferZone: tag = {tag!r}: must be the name of a tag")
        if not (is_number(spill_over) and spill_over > 0):
            raise ConfigError(f"PreferZone: spill_over = {spill_over!r}: must be a number above 0")
        self._tag = tag
        self._then = then or LeastConnections()
        self._zone = zone
        self._spill_over = spill_over
        self._zones = ByCandidates(self._divide)

    def select(self, workers: WorkerView) -> NodeInfo:
        """Return one of ``workers.nodes``."""
        zone = self._zone if self._zone is not None else workers.own_tags().get(self._tag)
        near = None if zone is None else self._zones.of(workers.nodes).get(zone)
        if near is None or len(near) == len(workers.nodes) or self._is_busy(near, workers):
            return self._then.select(workers)
        return near[0] if len(near) == 1 else self._then.select(attrs.evolve(workers, nodes=near))

    def _is_busy(self, near: tuple[NodeInfo, ...], workers: WorkerView) -> bool:
        limit, active, others = self._spill_over * len(near), workers.active, workers.loads.others
        if limit == math.inf:
            return False
        calls = sum([active.get(node.id, 0) for node in near])
        return calls >= limit or (bool(others) and calls + sum([others.get(node.id, 0) for node in near]) >= limit)

    def _divide(self, nodes: tuple[NodeInfo, ...]) -> dict[str, tuple[NodeInfo, ...]]:
        zones: dict[str, list[NodeInfo]] = {}
        for node in nodes:
            zone = node.tags.get(self._tag)
            if zone is not None:
                zones.setdefault(zone, []).append(node)
        return {zone: tuple(found) for zone, found in zones.items()}


_SLOTS = 65536
_WORD = (1 << 64) - 1
_GOLDEN, _FIRST, _SECOND = 0x9E3779B97F4A7C15, 0xBF58476D1CE4E5B9, 0x94D049BB133111EB
"""The constants of SplitMix64 (Steele, Lea and Flood, 2014), whose final steps mix every bit into all others."""
_UNKNOWN = -1
_MAX_SETS = 32
"""How many sets of candidates are cached, at a quarter of a megabyte each."""


def _hash_of(node_id: str) -> int:
    return int.from_bytes(blake2b(node_id.encode(), digest_size=8).digest(), "big")


def _slot_of(key: str) -> int:
    return crc32(key.encode("utf-8", "surrogatepass")) % _SLOTS


def _score(mixed: int) -> int:
    mixed = ((mixed ^ mixed >> 30) * _FIRST) & _WORD
    mixed = ((mixed ^ mixed >> 27) * _SECOND) & _WORD
    return mixed ^ mixed >> 31


class _Slots:
    """Maps slots to workers, for one set of candidates.

    Args:
        nodes: the candidates.
        before: the previous set, whose results are reused.
    """

    def __init__(self, nodes: tuple[NodeInfo, ...], before: _Slots | None) -> None:
        known: dict[str, int] = {} if before is None else before.hashes
        self.hashes: dict[str, int] = {
            node.id: known[node.id] if node.id in known else _hash_of(node.id) for node in nodes
        }
        self.winners = array("i", [_UNKNOWN]) * _SLOTS
        """The index of the winning candidate, by slot."""
        self._nodes = nodes
        self._all = tuple([(node_hash, place) for place, node_hash in enumerate(self.hashes.values())])
        self._before: tuple[array[int], tuple[int, ...]] | None = None
        self._new: tuple[tuple[int, int], ...] = ()
        if before is not None:
            places = {node.id: place for place, node in enumerate(nodes)}
            self._before = before.winners, tuple([places.get(node_id, _UNKNOWN) for node_id in before.hashes])
            self._new = tuple([self._all[place] for node_id, place in places.items() if node_id not in known])

    def of(self, slot: int) -> NodeInfo:
        place = self.winners[slot]
        if place == _UNKNOWN:
            place = self.winners[slot] = self._decide(slot)
        return self._nodes[place]

    def _decide(self, slot: int) -> int:
        former = _UNKNOWN
        if self._before is not None:
            winners, places = self._before
            former = _UNKNOWN if winners[slot] == _UNKNOWN else places[winners[slot]]
        rivals = self._all if former == _UNKNOWN else (self._all[former], *self._new)
        salt = slot * _GOLDEN & _WORD
        return max([(_score(salt ^ node_hash), place) for node_hash, place in rivals])[1]


class ConsistentHash:
    """Chooses the worker that owns the key of the call: ``client.stub(Service, key="user:42")``.

    When a worker joins or leaves, only its share of the keys moves. While a worker cannot be called, each of its keys
    goes to another worker, always the same one.

    Args:
        otherwise: the strategy for calls without a key; :class:`LeastConnections` by default.
    """

    def __init__(self, otherwise: LoadBalancingStrategy | None = None) -> None:
        self._otherwise = otherwise or LeastConnections()
        self._slots = ByCandidates(self._divide, _MAX_SETS)
        self._latest: _Slots | None = None

    def select(self, workers: WorkerView) -> NodeInfo:
        """Return one of ``workers.nodes``."""
        if workers.key is None:
            return self._otherwise.select(workers)
        return self._slots.of(workers.nodes).of(_slot_of(workers.key))

    def _divide(self, nodes: tuple[NodeInfo, ...]) -> _Slots:
        self._latest = _Slots(nodes, self._latest)
        return self._latest
