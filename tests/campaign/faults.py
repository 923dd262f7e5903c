"""The kinds of faults, and how to play them.

The rules of this file:

* Most kinds consist of faults of :class:`rpcnet.testing.FaultSchedule`. The loads have to know when a node ends, so
  :class:`campaign.world.World` ends and restarts nodes. Every fault ends.
* During a fault, :class:`campaign.disturbances.Disturbances` records the affected links; checkers make allowances only
  for these.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping
from random import Random
from typing import TYPE_CHECKING, Any, TypeAlias

import attrs
import trio

from rpcnet.testing import (
    Block,
    ClockDrift,
    Duplication,
    FaultSchedule,
    Hold,
    Lag,
    Loss,
    Pause,
    Reordering,
    SimulatedCluster,
    SimulatedNode,
    SlowLink,
)

if TYPE_CHECKING:
    from .world import World

__all__ = ["KINDS", "Fault", "Kind", "play"]

Link: TypeAlias = tuple[int, int]
Play: TypeAlias = "Callable[[World, Fault], Awaitable[None]]"


@attrs.frozen
class Fault:
    """A temporary fault of nodes or of the network."""

    at: float
    """Seconds after the cluster has converged."""
    kind: str
    """One of the kinds of :data:`KINDS`."""
    nodes: tuple[int, ...]
    """The numbers of the affected nodes."""
    seconds: float
    """Its duration in seconds."""
    amount: float = 0.0
    """Its strength; the unit depends on the kind."""


@attrs.frozen
class Kind:
    """One kind of fault."""

    play: Play
    """Plays a fault from its begin to its end."""
    weight: int = 1
    """Its relative frequency."""
    nodes: int = 1
    """The number of affected nodes; 0 for a random group that leaves out at least one."""
    seconds: tuple[float, ...] = (0.2, 1.0, 3.0, 8.0, 20.0)
    """Approximate durations to choose from, in seconds."""
    is_by_tolerance: bool = False
    """Whether the durations are multiples of the pause that a node tolerates."""
    amounts: tuple[float, ...] = (0.0,)
    """Strengths to choose from."""
    is_of_a_node: bool = True
    """Whether it affects a node with all of its links, rather than single links."""
    is_grave: bool = True
    """Whether affected nodes may be declared failed; a short pause does not justify that."""
    is_standstill: bool = False
    """Whether an affected node does not even answer itself."""

    def length_of(self, rng: Random, tolerance: float) -> float:
        """Choose a duration; nodes tolerate pauses of ``tolerance`` seconds."""
        return rng.choice(self.seconds) * rng.uniform(0.85, 1.15) * (tolerance if self.is_by_tolerance else 1.0)

    def count_of(self, rng: Random, nodes: int) -> int:
        """Choose the number of affected nodes."""
        return rng.randrange(1, nodes) if self.nodes == 0 else self.nodes


def _scheduled(make: Callable[..., Any]) -> Play:
    """Return a function that plays a fault of a schedule on each affected node or link.

    Args:
        make: creates the fault, given the campaign's fault and the numbers of the node or of the ends of the link.
    """

    async def play(world: World, fault: Fault) -> None:
        targets = [fault.nodes] if KINDS[fault.kind].is_of_a_node else links_of(world, fault)
        await world.cluster.play(FaultSchedule(world.plan.nodes, [make(fault, *target) for target in targets]))

    return play


def _ending(how: Callable[[SimulatedCluster, SimulatedNode], Awaitable[None]]) -> Play:
    """Return a function that ends a node, and starts it again when the fault is over."""

    async def play(world: World, fault: Fault) -> None:
        await world.end(fault.nodes[0], how)
        await _over(world, fault)
        await world.start_again(fault.nodes[0])

    return play


async def _drain(world: World, fault: Fault) -> None:
    await world.drain(fault.nodes[0])
    await _over(world, fault)
    await world.end(fault.nodes[0], SimulatedCluster.stop)
    await world.start_again(fault.nodes[0])


def _setting(verb: Callable[..., None], name: str, usual: int = 0) -> Play:
    """Return a function that sets a property of a node, or of a link, to the fault's strength and back."""

    async def play(world: World, fault: Fault) -> None:
        handles = [world.current[number].handle for number in fault.nodes]
        verb(world.cluster, *handles, **{name: fault.amount})
        await _over(world, fault)
        verb(world.cluster, *handles, **{name: usual})

    return play


async def _over(world: World, fault: Fault) -> None:
    await trio.sleep_until(world.begun + fault.at + fault.seconds)


_BLOCK = _scheduled(lambda of, one, other: Block(0.0, one, other, of.seconds))
_HOLD = _scheduled(lambda of, one, other: Hold(0.0, one, other, of.seconds))
_LOSS = _scheduled(lambda of, one, other: Loss(0.0, one, other, of.amount, of.seconds))
_LATENCY = _scheduled(lambda of, one, other: SlowLink(0.0, one, other, of.amount, of.seconds))
_DUPLICATION = _scheduled(lambda of, one, other: Duplication(0.0, one, other, of.amount, of.seconds))
_REORDERING = _scheduled(lambda of, one, other: Reordering(0.0, one, other, of.amount, of.seconds, by=0.01))

KINDS: Mapping[str, Kind] = {
    "crash": Kind(_ending(SimulatedCluster.crash), weight=3),
    "kill": Kind(_ending(SimulatedCluster.kill), weight=2),
    "leave": Kind(_ending(SimulatedCluster.stop), weight=2),
    "drain": Kind(_drain),
    "pause": Kind(
        _scheduled(lambda of, node: Pause(0.0, node, of.seconds)),
        weight=3,
        seconds=(0.3, 0.7, 0.7, 1.5, 4.0),
        is_by_tolerance=True,
        is_grave=False,
        is_standstill=True,
    ),
    "lag": Kind(_scheduled(lambda of, node: Lag(0.0, node, of.amount, of.seconds)), amounts=(0.02, 0.1, 0.4)),
    "wrong clock": Kind(_setting(SimulatedCluster.set_clock_skew, "offset"), amounts=(-900, 900), is_grave=False),
    "drift": Kind(
        _scheduled(lambda of, node: ClockDrift(0.0, node, of.amount, of.seconds)), weight=0, amounts=(-0.05, 0.05)
    ),
    "full disk": Kind(_setting(SimulatedCluster.set_disk, "full"), amounts=(1,), is_grave=False),
    "partition": Kind(_BLOCK, weight=3, nodes=0, is_of_a_node=False),
    "block": Kind(_BLOCK, weight=2, nodes=2, is_of_a_node=False),
    "hold": Kind(_HOLD, nodes=0, is_of_a_node=False),
    "one-way hold": Kind(_HOLD, nodes=2, is_of_a_node=False),
    "loss": Kind(_LOSS, nodes=0, amounts=(0.1, 0.3, 0.6), is_of_a_node=False),
    "one-way loss": Kind(_LOSS, nodes=2, amounts=(0.3, 0.9), is_of_a_node=False),
    "latency": Kind(_LATENCY, nodes=0, amounts=(0.025, 0.15, 0.5), is_of_a_node=False),
    "duplication": Kind(_DUPLICATION, nodes=0, amounts=(0.1, 1.0), is_of_a_node=False, is_grave=False),
    "reordering": Kind(_REORDERING, nodes=0, amounts=(0.1, 0.5), is_of_a_node=False),
    "small MTU": Kind(
        _setting(SimulatedCluster.set_mtu, "size", 1500), nodes=2, amounts=(300, 800), is_of_a_node=False
    ),
}
"""Every kind, by name."""


def links_of(world: World, fault: Fault) -> list[Link]:
    """Return the affected links, with their direction."""
    numbers = range(world.plan.nodes)
    if KINDS[fault.kind].nodes == 2:
        return [(fault.nodes[0], fault.nodes[1])]
    inside = set(fault.nodes)
    pairs = [(one, other) for one in fault.nodes for other in numbers if other not in inside]
    own = [(node, node) for node in fault.nodes if KINDS[fault.kind].is_standstill]
    return [*own, *pairs, *((other, one) for one, other in pairs)]


async def play(world: World, faults: Iterable[Fault]) -> None:
    """Run faults at their times; return when the last one has ended."""
    async with trio.open_nursery() as nursery:
        for fault in faults:
            nursery.start_soon(_play, world, fault)


async def _play(world: World, fault: Fault) -> None:
    kind = KINDS[fault.kind]
    await trio.sleep_until(world.begun + fault.at)
    is_grave = kind.is_grave or fault.seconds > 0.85 * world.plan.pause_tolerance
    victim = fault.nodes[0] if kind.is_of_a_node else None
    with world.disturbances.during(links_of(world, fault), is_grave=is_grave, victim=victim):
        world.counts["faults"] += 1
        await kind.play(world, fault)
