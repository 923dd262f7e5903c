"""Hypothesis strategies for schedules of faults, which shrink to the simplest schedule that still fails.

``fault_schedules(nodes=3, seconds=20)`` draws schedules. Hypothesis reports an example with as few faults as possible,
of the simplest kinds, at early and round times, on nodes with low numbers::

    @given(schedule=fault_schedules(nodes=3, seconds=20))
    async def test_the_cache_survives(simulated_cluster: SimulatedCluster, schedule: FaultSchedule) -> None: ...

Hypothesis *shrinks* a failing example by making the numbers that it has drawn smaller. This file arranges the numbers
so that smaller numbers mean a simpler schedule. A schedule has ``max_faults`` *drafts*. Each draft is a fixed set of
drawn numbers (``_Draft``), which becomes one fault or none.

The rules of this file:

* Every fault is built from the same few numbers, whatever its kind. The number for the kind also decides whether the
  draft has a fault at all. So each number can shrink without changing the meaning of the others, and a fault can be
  removed without moving another fault.
* The time of a fault is drawn relative to the previous draft, so that related faults move together.
* For the kind, a smaller number means an earlier kind in ``SIMPLEST_FIRST``.
* A time is drawn as two numbers: first its fraction of a second, where a smaller number means a rounder fraction, and
  then its whole seconds. So times become round before they become early.
* Faults that begin at the same moment are ordered by kind, then by nodes.
* All faults end within ``seconds``, and at least ``survivors`` nodes are never permanently gone.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable
from typing import Any, TypeAlias

import attrs

from rpcnet._simulator.membership.scenario import (
    MAX_SECONDS,
    Block,
    BusyLoop,
    HostGone,
    Leave,
    Partition,
    Pause,
    ProcessKilled,
    Restart,
    UpdateTags,
)
from rpcnet._util.checks import check_number, check_whole
from rpcnet.errors import ConfigError

from ._schedules import (
    MAX_NODES,
    Bounce,
    ClockDrift,
    ClusterFault,
    Duplication,
    FaultSchedule,
    Hold,
    Lag,
    Loss,
    LostCommitAnswers,
    Reordering,
    SlowLink,
    StoreOutage,
)

try:
    from hypothesis import strategies as st
except ModuleNotFoundError as _error:
    if _error.name != "hypothesis":
        raise
    raise ModuleNotFoundError(
        "rpcnet.testing.strategies needs Hypothesis: pip install hypothesis",
        name="hypothesis",
    ) from None

__all__ = ["SIMPLEST_FIRST", "fault_schedules"]

Draw: TypeAlias = Callable[[st.SearchStrategy[Any]], Any]

_SHORTEST = 0.1
"""The minimum duration of a fault, in seconds."""
_MOST_FAULTS = 1000
_SPREAD = 1.5
"""Sets the longest gap between two drafts, which is ``_SPREAD * seconds / max_faults``, rounded up.

For 20 seconds and 5 drafts, that is 6 seconds. A draft that falls after the end of the schedule has no fault.
"""

# The *amount* of a fault is its strength, as an index into one of these tables. The values are seconds, except for the
# probabilities and the rates of clock drift.
_AMOUNTS = 4
_PROBABILITIES = (1.0, 0.5, 0.3, 0.1)
_LATENCIES = (3.0, 8.0, 4.0, 0.3)
"""Most of these exceed usual timeouts, so that a request arrives after its caller has given up."""
_LAGS = (1.0, 0.3, 0.1, 0.03)
_RATES = (0.1, -0.1, 0.01, -0.01)
_HOLD_AND_REST = ((1.5, 0.5), (0.3, 0.1), (0.1, 0.1), (0.05, 0.01))
_LATE_BY = (0.05, 0.01, 0.1, 0.3)

_MAX_SHUFFLED = 30
"""Limits ``_Numbers.shuffle``. N nodes have N! orders, and for more nodes than this, only 30! of them are drawn."""
_WEIGHTS: dict[type[ClusterFault], int] = {Pause: 8, Bounce: 9, Partition: 9, SlowLink: 12}
"""These kinds are drawn more often than the others, whose weight is 1. Most bugs of applications need one of them."""
_ROUNDEST_FIRST = sorted(
    range(1000), key=lambda thousandths: (thousandths % 100 != 0, thousandths % 10 != 0, thousandths)
)
"""All fractions of a second, in thousandths: 0, 100, 200 ... 900, then 10, 20 ... 990, then the rest."""


@attrs.frozen
class _Numbers:
    """The numbers from which a fault is built. Each kind of fault uses only some of them."""

    nodes: int
    """The size of the cluster."""
    at: float
    first: int
    """The node that has the fault, or the source of a link. For a partition, it selects the size of the first group."""
    second: int
    """Selects the destination of a link, or the size of the third group of a partition."""
    seconds: float
    amount: int
    """Selects the strength of the fault; below ``_AMOUNTS``."""
    shuffle: int
    """Selects which nodes are in which group of a partition."""

    @property
    def order(self) -> tuple[int, ...]:
        """``Partition.order``: the nodes of all groups but the last; empty if they are simply 0, 1, 2 and so on."""
        # `shuffle` is read in the factorial number system: each digit picks one of the remaining nodes. For example,
        # with 4 nodes, 6 = 2 + 4 * 1 picks index 2 of [0, 1, 2, 3], and then index 1 of [0, 1, 3].
        remaining = list(range(self.nodes))
        digits = self.shuffle
        order = []
        for _ in range(self.nodes - self.groups[-1]):
            digits, index = divmod(digits, len(remaining))
            order.append(remaining.pop(index))
        return () if order == list(range(len(order))) else tuple(order)

    @property
    def link(self) -> tuple[int, int]:
        """The source and the destination of a link, which are different nodes."""
        distance = 1 + self.second % (self.nodes - 1)
        return self.first, (self.first + distance) % self.nodes

    @property
    def groups(self) -> tuple[int, ...]:
        """The sizes of the two or three groups of a partition. No group is empty."""
        first_size = 1 + self.first % (self.nodes - 1)
        third_size = self.second % (self.nodes - first_size)
        second_size = self.nodes - first_size - third_size
        return (first_size, second_size, third_size) if third_size else (first_size, second_size)


_BUILDERS: dict[type[ClusterFault], Callable[[_Numbers], ClusterFault]] = {
    UpdateTags: lambda n: UpdateTags(n.at, n.first),
    Pause: lambda n: Pause(n.at, n.first, n.seconds),
    Leave: lambda n: Leave(n.at, n.first),
    ProcessKilled: lambda n: ProcessKilled(n.at, n.first),
    HostGone: lambda n: HostGone(n.at, n.first),
    Bounce: lambda n: Bounce(n.at, n.first, n.seconds, wipe=n.amount % 2 == 1),
    Partition: lambda n: Partition(n.at, n.groups, n.seconds, n.order),
    Block: lambda n: Block(n.at, *n.link, n.seconds),
    Hold: lambda n: Hold(n.at, *n.link, n.seconds),
    Loss: lambda n: Loss(n.at, *n.link, _PROBABILITIES[n.amount], n.seconds),
    SlowLink: lambda n: SlowLink(n.at, *n.link, _LATENCIES[n.amount], n.seconds),
    Duplication: lambda n: Duplication(n.at, *n.link, _PROBABILITIES[n.amount], n.seconds),
    Reordering: lambda n: Reordering(n.at, *n.link, _PROBABILITIES[n.amount], n.seconds, by=_LATE_BY[n.amount]),
    BusyLoop: lambda n: BusyLoop(n.at, n.first, n.seconds, *_HOLD_AND_REST[n.amount]),
    Lag: lambda n: Lag(n.at, n.first, _LAGS[n.amount], n.seconds),
    ClockDrift: lambda n: ClockDrift(n.at, n.first, _RATES[n.amount], n.seconds),
    # All nodes restart within `seconds`, and each stays down for a share of that time.
    Restart: lambda n: Restart(n.at, n.seconds, n.seconds * n.amount / _AMOUNTS),
    StoreOutage: lambda n: StoreOutage(n.at, n.first, n.seconds, hangs=n.amount % 2 == 1),
    LostCommitAnswers: lambda n: LostCommitAnswers(n.at, n.first, n.seconds),
}
"""For each kind of fault, the function that builds such a fault from the drawn numbers."""
SIMPLEST_FIRST: tuple[type[ClusterFault], ...] = tuple(_BUILDERS)
"""Every kind of fault, in the order in which shrinking tries them."""
_GONE = (HostGone, ProcessKilled, Leave)
"""The kinds that end a node permanently."""
_OF_LINKS = (Partition, Block, Hold, Loss, SlowLink, Duplication, Reordering)
"""The kinds that need at least two nodes."""
_OF_STORE = (StoreOutage, LostCommitAnswers)
"""The kinds that are only drawn on request, because they do nothing to a program without stored values."""


def fault_schedules(
    *,
    nodes: int,
    seconds: float,
    kinds: Collection[type[ClusterFault]] | None = None,
    max_faults: int = 5,
    survivors: int = 1,
) -> st.SearchStrategy[FaultSchedule]:
    """Return a strategy for schedules.

    Args:
        nodes: the number of nodes.
        seconds: the time by which all faults have ended.
        kinds: the kinds of faults, the simplest first; None for all kinds that are possible with this many nodes, in
            the order of ``SIMPLEST_FIRST``, with more pauses, bounces, partitions and slow links than others. The
            faults of the store are only drawn if they are named here.
        max_faults: the maximum number of faults.
        survivors: the number of nodes that are never permanently gone.

    Raises:
        ConfigError: there is nothing to draw from, or a number is out of range.
    """
    for what, value, least, most in (
        ("nodes", nodes, 1, MAX_NODES),
        ("max_faults", max_faults, 0, _MOST_FAULTS),
        ("survivors", survivors, 0, MAX_NODES),
    ):
        check_whole(f"fault_schedules: {what}", value, least, most)
    check_number("fault_schedules: seconds", seconds, 2 * _SHORTEST, MAX_SECONDS)
    if kinds is None:
        chosen = [kind for kind in SIMPLEST_FIRST if kind not in _OF_STORE and _is_possible(kind, nodes, survivors)]
    else:
        chosen = _as_list(kinds)
    for kind in chosen:
        if kind not in _BUILDERS or not _is_possible(kind, nodes, survivors):
            raise ConfigError(f"kinds: {kind!r} is not a fault, or needs more than {nodes} nodes, or fewer survivors")
    if not chosen:
        raise ConfigError(f"fault_schedules: kinds = {kinds!r}: must be one kind at least")
    if kinds is None:
        # Repeat each kind by its weight.
        chosen = [kind for kind in chosen for _ in range(_WEIGHTS.get(kind, 1))]
    return _schedules(tuple(chosen), nodes, seconds, max_faults, survivors)


def _as_list(kinds: object) -> list[type[ClusterFault]]:
    if not isinstance(kinds, Iterable):
        raise ConfigError(f"fault_schedules: kinds = {kinds!r}: must be a sequence of kinds of faults")
    return list(kinds)


def _is_possible(kind: type[ClusterFault], nodes: int, survivors: int) -> bool:
    """Return whether a cluster is large enough for a kind of fault."""
    if kind in _GONE:
        return nodes > survivors
    return nodes > 1 or kind not in _OF_LINKS


@attrs.frozen
class _Draft:
    """What Hypothesis draws for one possible fault."""

    gap: float
    """Seconds since the previous draft."""
    kind: int
    """An index into the allowed kinds; negative if the draft has no fault."""
    where: int
    """``_Numbers.first`` and ``_Numbers.second``, combined as ``second * nodes + first``."""
    length: float
    """The duration in seconds, before it is cut to the remaining time."""
    amount: int
    """Becomes ``_Numbers.amount``."""
    shuffle: int
    """Becomes ``_Numbers.shuffle``."""


@st.composite
def _schedules(  # noqa: PLR0917 - called by Hypothesis
    draw: Draw, kinds: tuple[type[ClusterFault], ...], nodes: int, seconds: float, max_faults: int, survivors: int
) -> FaultSchedule:
    """Draw a schedule. The arguments are those of :func:`fault_schedules`."""
    longest_gap = min(seconds, math.ceil(_SPREAD * seconds / max(1, max_faults)))
    draft_strategy = _drafts(len(kinds), nodes, seconds, longest_gap)
    drafts: list[_Draft] = [draw(draft_strategy) for _ in range(max_faults)]

    # Turn each draft into a fault, or into none.
    faults_with_keys: list[tuple[tuple[float, int, int], ClusterFault]] = []
    gone: set[int] = set()
    at = 0.0
    for draft in drafts:
        at = round(at + draft.gap, 3)
        seconds_left = round(seconds - at, 3)
        if draft.kind < 0 or seconds_left < _SHORTEST:
            continue
        second, first = divmod(draft.where, nodes)
        length = min(max(draft.length, _SHORTEST), seconds_left)
        build = _BUILDERS[kinds[draft.kind]]
        fault = build(_Numbers(nodes, at, first, second, length, draft.amount, draft.shuffle))
        if isinstance(fault, _GONE):
            if len(gone | {fault.node}) > nodes - survivors:
                continue  # Too few nodes would survive.
            gone.add(fault.node)
        sort_key = (at, draft.kind, draft.where)
        faults_with_keys.append((sort_key, fault))
    faults_with_keys.sort(key=lambda pair: pair[0])
    return FaultSchedule(nodes, [fault for _, fault in faults_with_keys])


@st.composite
def _drafts(draw: Draw, kinds: int, nodes: int, seconds: float, longest_gap: float) -> _Draft:
    """Draw one draft, given the number of kinds. Half of all drafts have no fault."""
    return _Draft(
        gap=draw(_times(longest_gap)),
        # Hypothesis shrinks the drawn number towards 0. That makes `kind` negative, which means no fault.
        kind=draw(st.integers(0, 2 * kinds - 1)) - kinds,
        where=draw(st.integers(0, nodes * max(1, nodes - 1) - 1)),
        length=draw(_times(seconds)),
        amount=draw(st.integers(0, _AMOUNTS - 1)),
        shuffle=draw(st.integers(0, math.factorial(min(nodes, _MAX_SHUFFLED)) - 1)),
    )


@st.composite
def _times(draw: Draw, most: float) -> float:
    """Draw a duration: whole seconds up to ``most``, plus a fraction of a second."""
    thousandths = _ROUNDEST_FIRST[draw(st.integers(0, len(_ROUNDEST_FIRST) - 1))]
    return round(float(draw(st.integers(0, int(most))) + thousandths / 1000), 3)
