"""Hypothesis strategies for schedules of faults, which shrink to the simplest schedule that still fails.

``fault_schedules(nodes=3, seconds=20)`` draws schedules. Hypothesis reports an example with as few faults as possible,
of the simplest kinds, at early and round times, on nodes with low numbers::

    @given(schedule=fault_schedules(nodes=3, seconds=20))
    async def test_the_cache_survives(simulated_cluster: SimulatedCluster, schedule: FaultSchedule) -> None: ...

Hypothesis *shrinks* a failing example by making the numbers that it has drawn smaller. This file arranges the numbers
so that smaller numbers mean a simpler schedule. A schedule has ``max_faults`` *slots*. Each slot is a fixed set of
drawn numbers (``_Slot``), which becomes one fault or none.

The rules of this file:

* Every fault is built from the same few numbers, whatever its kind. The number for the kind also decides whether the
  slot has a fault at all. So each number can shrink without changing the meaning of the others, and a fault can be
  removed without moving another fault.
* The time of a fault is drawn relative to the previous slot, so that related faults move together.
* A smaller number means an earlier kind in ``SIMPLEST_FIRST``. A time consists of whole seconds and a fraction, and a
  smaller number means a rounder fraction, so that times become round before they become early.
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
    Reordering,
    SlowLink,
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
"""The sum of the longest gaps, as a multiple of the available seconds."""
_PROBABILITIES = (1.0, 0.5, 0.3, 0.1)
_LATENCIES = (3.0, 8.0, 4.0, 0.3)
"""Most of these exceed usual timeouts, so that a request arrives after its caller has given up."""
_LAGS = (1.0, 0.3, 0.1, 0.03)
_RATES = (0.1, -0.1, 0.01, -0.01)
_TURNS = ((1.5, 0.5), (0.3, 0.1), (0.1, 0.1), (0.05, 0.01))
_LATE_BY = (0.05, 0.01, 0.1, 0.3)
_AMOUNTS = 4
_MAX_SHUFFLED = 30
"""The number that selects the order of the nodes in a partition is below the factorial of this."""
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
        """The nodes of all groups but the last; empty if they are in the order of their numbers."""
        left = list(range(self.nodes))
        rest = self.shuffle
        order = []
        for _ in range(self.nodes - self.groups[-1]):
            rest, place = divmod(rest, len(left))
            order.append(left.pop(place))
        return () if order == list(range(len(order))) else tuple(order)

    @property
    def link(self) -> tuple[int, int]:
        """Two different nodes."""
        return self.first, (self.first + 1 + self.second % (self.nodes - 1)) % self.nodes

    @property
    def groups(self) -> tuple[int, ...]:
        """The sizes of two or three groups."""
        one = 1 + self.first % (self.nodes - 1)
        third = self.second % (self.nodes - one)
        return (one, self.nodes - one - third, third) if third else (one, self.nodes - one)


_MADE: dict[type[ClusterFault], Callable[[_Numbers], ClusterFault]] = {
    UpdateTags: lambda of: UpdateTags(of.at, of.first),
    Pause: lambda of: Pause(of.at, of.first, of.seconds),
    Leave: lambda of: Leave(of.at, of.first),
    ProcessKilled: lambda of: ProcessKilled(of.at, of.first),
    HostGone: lambda of: HostGone(of.at, of.first),
    Bounce: lambda of: Bounce(of.at, of.first, of.seconds, wipe=of.amount % 2 == 1),
    Partition: lambda of: Partition(of.at, of.groups, of.seconds, of.order),
    Block: lambda of: Block(of.at, *of.link, of.seconds),
    Hold: lambda of: Hold(of.at, *of.link, of.seconds),
    Loss: lambda of: Loss(of.at, *of.link, _PROBABILITIES[of.amount], of.seconds),
    SlowLink: lambda of: SlowLink(of.at, *of.link, _LATENCIES[of.amount], of.seconds),
    Duplication: lambda of: Duplication(of.at, *of.link, _PROBABILITIES[of.amount], of.seconds),
    Reordering: lambda of: Reordering(of.at, *of.link, _PROBABILITIES[of.amount], of.seconds, by=_LATE_BY[of.amount]),
    BusyLoop: lambda of: BusyLoop(of.at, of.first, of.seconds, *_TURNS[of.amount]),
    Lag: lambda of: Lag(of.at, of.first, _LAGS[of.amount], of.seconds),
    ClockDrift: lambda of: ClockDrift(of.at, of.first, _RATES[of.amount], of.seconds),
    Restart: lambda of: Restart(of.at, of.seconds, of.seconds * of.amount / _AMOUNTS),
}
SIMPLEST_FIRST: tuple[type[ClusterFault], ...] = tuple(_MADE)
"""Every kind of fault, in the order in which shrinking tries them."""
_GONE = (HostGone, ProcessKilled, Leave)
"""The kinds that end a node permanently."""
_OF_LINKS = (Partition, Block, Hold, Loss, SlowLink, Duplication, Reordering)
"""The kinds that need at least two nodes."""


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
            the order of ``SIMPLEST_FIRST``, with more pauses, bounces, partitions and slow links than others.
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
    chosen = [kind for kind in SIMPLEST_FIRST if _is_possible(kind, nodes, survivors)] if kinds is None else _all(kinds)
    for kind in chosen:
        if kind not in _MADE or not _is_possible(kind, nodes, survivors):
            raise ConfigError(f"kinds: {kind!r} is not a fault, or needs more than {nodes} nodes, or fewer survivors")
    if not chosen:
        raise ConfigError(f"fault_schedules: kinds = {kinds!r}: must be one kind at least")
    if kinds is None:
        # Repeat each kind by its weight.
        chosen = [kind for kind in chosen for _ in range(_WEIGHTS.get(kind, 1))]
    return _schedules(tuple(chosen), nodes, seconds, max_faults, survivors)


def _all(kinds: object) -> list[type[ClusterFault]]:
    if not isinstance(kinds, Iterable):
        raise ConfigError(f"fault_schedules: kinds = {kinds!r}: must be a sequence of kinds of faults")
    return list(kinds)


def _is_possible(kind: type[ClusterFault], nodes: int, survivors: int) -> bool:
    """Return whether a cluster is large enough for a kind of fault."""
    if kind in _GONE:
        return nodes > survivors
    return nodes > 1 or kind not in _OF_LINKS


@attrs.frozen
class _Slot:
    """What Hypothesis draws for one possible fault."""

    gap: float
    """Seconds since the previous slot."""
    kind: int
    """An index into the allowed kinds; negative if the slot has no fault."""
    where: int
    """``_Numbers.first`` and ``_Numbers.second``, combined in one number."""
    length: float
    """The duration in seconds, before it is cut to the remaining time."""
    amount: int
    shuffle: int


@st.composite
def _schedules(  # noqa: PLR0917 - called by Hypothesis
    draw: Draw, kinds: tuple[type[ClusterFault], ...], nodes: int, seconds: float, max_faults: int, survivors: int
) -> FaultSchedule:
    slot = _slots(len(kinds), nodes, seconds, min(seconds, math.ceil(_SPREAD * seconds / max(1, max_faults))))
    faults: list[tuple[float, int, int, ClusterFault]] = []
    gone: set[int] = set()
    at = 0.0
    for made_of in [draw(slot) for _ in range(max_faults)]:
        at = round(at + made_of.gap, 3)
        left = round(seconds - at, 3)
        if made_of.kind < 0 or left < _SHORTEST:
            continue
        second, first = divmod(made_of.where, nodes)
        length = min(max(made_of.length, _SHORTEST), left)
        fault = _MADE[kinds[made_of.kind]](_Numbers(nodes, at, first, second, length, made_of.amount, made_of.shuffle))
        if isinstance(fault, _GONE):
            if len(gone | {fault.node}) > nodes - survivors:
                continue  # Too few nodes would survive.
            gone.add(fault.node)
        faults.append((at, made_of.kind, made_of.where, fault))
    return FaultSchedule(nodes, [fault for *_, fault in sorted(faults, key=lambda item: item[:3])])


@st.composite
def _slots(draw: Draw, kinds: int, nodes: int, seconds: float, longest_gap: float) -> _Slot:
    """Draw one slot, given the number of kinds. Half of all slots have no fault."""
    return _Slot(
        gap=draw(_times(longest_gap)),
        kind=draw(st.integers(0, 2 * kinds - 1)) - kinds,
        where=draw(st.integers(0, nodes * max(1, nodes - 1) - 1)),
        length=draw(_times(seconds)),
        amount=draw(st.integers(0, _AMOUNTS - 1)),
        shuffle=draw(st.integers(0, math.factorial(min(nodes, _MAX_SHUFFLED)) - 1)),
    )


@st.composite
def _times(draw: Draw, most: float) -> float:
    """Draw a duration, up to a second longer than the given maximum."""
    thousandths = _ROUNDEST_FIRST[draw(st.integers(0, len(_ROUNDEST_FIRST) - 1))]
    return round(float(draw(st.integers(0, int(most))) + thousandths / 1000), 3)
