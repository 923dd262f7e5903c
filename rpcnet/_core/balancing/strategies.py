"""More load balancing strategies: by latency, by two random choices, by capacity, and by zone.

A strategy chooses one of the *candidates* for a call; ``balancing.py`` has the interface and the simplest strategies.

The rules of this file:

* A choice takes the same time for ten workers as for ten thousand, once a set of candidates is known: anything that
  needs a look at all of them is computed once per set. The exception is ``spill_over``, which counts the calls of a
  whole zone.
* A numeric tag whose value is not a number is ignored, as if the worker did not have it.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from itertools import accumulate

import attrs
import msgspec

from rpcnet._util.checks import is_number
from rpcnet.errors import ConfigError
from rpcnet.events import NodeInfo

from .balancing import ByCandidates, LeastConnections, LoadBalancingStrategy, WorkerView

_LEAST_WEIGHT = 1e-6
_MOST_WEIGHT = 1e9
_LOOKED_AT = 12
"""How many workers ``LatencyAware`` samples."""
_AS_GOOD = 0.8
"""A worker only replaces the best one so far if its cost is below this share of the best one's. Otherwise a worker that
is just slightly faster would get all calls."""


class LatencyAware:
    """Chooses the worker that will probably finish first: the latency of its calls times their number.

    Of more than 12 workers it samples 12, and it ignores differences of less than a fifth. Latencies are measured on
    the program's own calls. A worker without recent calls is taken to be average, so it gets its share and is measured.
    Queueing is part of the latency, so slow and crowded workers are avoided alike. Errors are not measured, so a worker
    that fails immediately does not look fast.
    """

    def select(self, workers: WorkerView) -> NodeInfo:
        """Return one of ``workers.nodes``."""
        nodes = workers.nodes
        random = workers.rng.random
        loads = workers.loads
        # The methods are looked up once, outside the loop. All three take a node's id. `active` gives this client's
        # calls in progress there, `others` the calls of other clients, and `latency` the seconds that a call takes.
        active = workers.active.get
        others = loads.others.get
        latency = loads.latencies.get
        count = len(nodes)
        usual = loads.usual_latency or 1.0
        start = int(random() * count)
        looks = min(count, _LOOKED_AT)
        best = nodes[start]
        cost_to_beat = math.inf
        for look in range(looks):
            # Many workers are sampled. A few are all visited, from a random start.
            node = nodes[int(random() * count)] if count > looks else nodes[(start + look) % count]
            node_id = node.id
            cost = (active(node_id, 0) + others(node_id, 0) + 1) * latency(node_id, usual)
            if cost < cost_to_beat:
                best = node
                cost_to_beat = cost * _AS_GOOD
        return best


class PowerOfTwoChoices:
    """Samples two workers and chooses the one with fewer calls in progress.

    This is nearly as even as comparing all workers, and many clients with the same information do not all choose the
    same one (Mitzenmacher, "The Power of Two Choices in Randomized Load Balancing", 2001).
    """

    def select(self, workers: WorkerView) -> NodeInfo:
        """Return one of ``workers.nodes``."""
        nodes = workers.nodes
        active = workers.active
        others = workers.loads.others
        random = workers.rng.random
        count = len(nodes)
        first_index = int(random() * count)
        first = nodes[first_index]
        calls = active.get(first.id, 0) + others.get(first.id, 0)  # The calls of this client, and of other clients.
        if count == 1 or not calls:
            return first
        # Draw from the remaining workers, by skipping the index of the first one.
        second_index = int(random() * (count - 1))
        if second_index >= first_index:
            second_index += 1
        second = nodes[second_index]
        return first if calls <= active.get(second.id, 0) + others.get(second.id, 0) else second


class _Weights(msgspec.Struct, frozen=True, eq=False):
    of: tuple[float, ...]
    """The weight of each candidate."""
    sums: tuple[float, ...]
    """The running totals of the weights."""


class Weighted:
    """Chooses workers in proportion to a weight in one of their tags, and considers their load.

    It draws two workers in proportion to their weights, and chooses the first, unless the second would have fewer calls
    in progress per weight even with this call. A worker of weight 4 gets four times the calls of one of weight 1, and
    fewer while it is behind.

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
        nodes = workers.nodes
        weights = self._weights.of(nodes)
        first = self._draw(weights, workers)
        second = self._draw(weights, workers)
        if first == second:
            return nodes[first]
        # Only the second worker is charged for the new call. Otherwise an idle small worker would always lose.
        first_load = workers.load(nodes[first].id) / weights.of[first]
        second_load = (workers.load(nodes[second].id) + 1) / weights.of[second]
        return nodes[first] if first_load <= second_load else nodes[second]

    def _draw(self, weights: _Weights, workers: WorkerView) -> int:
        """Return the index of a random candidate, with a probability in proportion to its weight."""
        sums = weights.sums
        return min(bisect_right(sums, workers.rng.random() * sums[-1]), len(sums) - 1)

    def _weigh(self, nodes: tuple[NodeInfo, ...]) -> _Weights:
        weights = tuple([_weight(node.tags.get(self._tag)) for node in nodes])
        return _Weights(weights, tuple(accumulate(weights)))


def _weight(value: str | None) -> float:
    """Return the weight in the value of a tag; 1 if the tag is missing, not a number, or out of range."""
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
        zone: the caller's zone; by default, the value of the tag on its node. Needed for clients that are not nodes.
        spill_over: the average number of calls in progress per worker of the zone from which on other zones are used,
            too; a choice then takes longer the more workers the zone has. By default, they are used when calls queue on
            the chosen worker. With ``math.inf``, they are only used if the zone has no usable worker.

    Raises:
        ConfigError: an argument is out of range.
    """

    def __init__(
        self,
        tag: str = "zone",
        then: LoadBalancingStrategy | None = None,
        *,
        zone: str | None = None,
        spill_over: float | None = None,
    ) -> None:
        if not tag:
            raise ConfigError(f"PreferZone: tag = {tag!r}: must be the name of a tag")
        if spill_over is not None and not (is_number(spill_over) and spill_over > 0):
            raise ConfigError(f"PreferZone: spill_over = {spill_over!r}: must be a number above 0")
        self._tag = tag
        self._then = then or LeastConnections()
        self._zone = zone
        self._spill_over = spill_over
        self._zones = ByCandidates(self._divide)
        self.uses_keys: bool = getattr(then, "uses_keys", False)
        """Whether ``then`` chooses by the key of a call."""

    def select(self, workers: WorkerView) -> NodeInfo:
        """Return one of ``workers.nodes``."""
        zone = self._zone if self._zone is not None else workers.own_tags().get(self._tag)
        # `near` has the candidates in the caller's zone, and is None if the zone is unknown or has no candidate.
        near = None if zone is None else self._zones.of(workers.nodes).get(zone)
        if near is None or len(near) == len(workers.nodes) or self._is_busy(near, workers):
            return self._then.select(workers)
        node = near[0] if len(near) == 1 else self._then.select(attrs.evolve(workers, nodes=near))
        if self._spill_over is None and workers.key is None and workers.load(node.id) >= workers.capacity_of(node.id):
            # Calls queue on the chosen worker, so choose again among all zones. A call with a key is exempt, and stays
            # with the worker that its key has selected.
            return self._then.select(workers)
        return node

    def _is_busy(self, near: tuple[NodeInfo, ...], workers: WorkerView) -> bool:
        """Return whether the workers of the caller's zone have reached an explicit ``spill_over``."""
        limit = (self._spill_over or math.inf) * len(near)
        if limit == math.inf:
            return False
        active = workers.active
        others = workers.loads.others
        calls = sum([active.get(node.id, 0) for node in near])
        return calls >= limit or (bool(others) and calls + sum([others.get(node.id, 0) for node in near]) >= limit)

    def _divide(self, nodes: tuple[NodeInfo, ...]) -> dict[str, tuple[NodeInfo, ...]]:
        """Group the candidates by their zone."""
        zones: dict[str, list[NodeInfo]] = {}
        for node in nodes:
            zone = node.tags.get(self._tag)
            if zone is not None:
                zones.setdefault(zone, []).append(node)
        return {zone: tuple(members) for zone, members in zones.items()}
