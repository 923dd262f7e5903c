"""Generate the plan of a run from its seed: a topology, faults with their times, and loads.

The rules of this file:

* A plan is data. The same seed, workload and size give the same plan on every machine.
* A node has at most one fault of its own at a time, and at least one node is always running. Faults of the network may
  overlap.
* The first quarter of a second has no faults, and the last fault ends with the plan.
* Some plans are gentle: no fault in them justifies declaring a node failed. Grave faults excuse too many errors.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from random import Random
from typing import Literal, TypeAlias

import attrs

from .faults import KINDS, Fault

__all__ = ["WORKLOADS", "Plan", "Size", "Workload", "draw"]

Size: TypeAlias = Literal["short", "full"]
Profile: TypeAlias = Literal["local", "lan", "wan"]

_LATENCIES: Mapping[Profile, tuple[float, float]] = {
    "local": (0.0002, 0.002),
    "lan": (0.0005, 0.01),
    "wan": (0.02, 0.15),
}
_TOLERANCES: Mapping[Profile, float] = {"local": 2.0, "lan": 5.0, "wan": 10.0}
_GENTLE_PAUSE = 0.8
"""The longest pause in a gentle plan, as a fraction of the pause that a node tolerates."""
_LOSSES: Mapping[Profile, tuple[float, ...]] = {
    "local": (0.0, 0.0, 0.01, 0.1),
    "lan": (0.0, 0.0, 0.01, 0.05, 0.2, 0.3),
    "wan": (0.0, 0.01, 0.05, 0.1),
}


@attrs.frozen
class Workload:
    """A combination of loads, with suitable faults."""

    loads: tuple[str, ...]
    """The loads, see :data:`campaign.player.LOADS`."""
    weight: int = 1
    """Its share of the runs."""
    faults: Mapping[str, int] = attrs.field(factory=dict, hash=False)
    """Relative frequencies of faults that differ from the usual ones."""
    least_nodes: int = 2
    """The smallest cluster for it."""
    gentle: float = 0.0
    """The fraction of gentle plans."""


WORKLOADS: Mapping[str, Workload] = {
    "membership": Workload(("tags",), weight=3, faults={"drift": 1}, gentle=0.4),
    "calls": Workload(("calls", "tags"), weight=3, faults={"drain": 3}),
    "streams": Workload(("streams",), weight=2),
    "messages": Workload(("messages", "tags"), weight=2),
    "cache": Workload(("cache",), weight=2, least_nodes=3),
    "outsiders": Workload(("outsiders", "calls", "messages"), weight=1),
    "supervision": Workload(("supervision", "calls", "messages", "tags"), weight=2),
    "mixed": Workload(("calls", "streams", "messages", "tags", "cache", "outsiders"), weight=1, least_nodes=3),
}
"""Every workload, by name."""


@attrs.frozen(kw_only=True)
class Plan:
    """The plan of one run."""

    seed: int
    """The seed of the plan, and of everything random in the run."""
    workload: str
    """One of :data:`WORKLOADS`."""
    size: Size
    """Short runs are for the suite."""
    nodes: int
    """The number of nodes."""
    zones: int
    """The number of zones; the latency between zones is three times as high."""
    profile: Profile
    """The settings profile of the nodes."""
    latency: tuple[float, float]
    """The minimum and maximum latency within a zone, in seconds."""
    loss: float
    """The probability that a datagram is lost, on every link."""
    snapshots: bool
    """Whether nodes write snapshot files."""
    seconds: float
    """The duration of faults and loads."""
    faults: tuple[Fault, ...]
    """The faults, ordered by start."""
    intensity: float
    """The rate of each load, relative to the usual one."""

    @property
    def bound(self) -> float:
        """Seconds after the last fault within which all views must be correct."""
        usual = {"local": 30.0, "lan": 40.0, "wan": 80.0}[self.profile]
        return usual * (1.5 if self.loss > 0.05 else 1.0)

    @property
    def pause_tolerance(self) -> float:
        """The pause in seconds that a node tolerates."""
        return _TOLERANCES[self.profile]

    @property
    def zone_of(self) -> tuple[int, ...]:
        """The zone of each node, by its number."""
        return tuple(number * self.zones // self.nodes for number in range(self.nodes))

    def __str__(self) -> str:
        """Return a one-line summary."""
        low, high = self.latency
        return (
            f"{self.workload}: {self.nodes} nodes in {self.zones} zones, {self.profile}, "
            f"{low * 1000:.1f} to {high * 1000:.1f} ms, {self.loss:.0%} loss, {len(self.faults)} faults "
            f"in {self.seconds:.0f} s"
        )


def draw(seed: int, workload: str | None = None, size: Size = "full") -> Plan:
    """Generate a plan.

    Args:
        seed: any number.
        workload: one of :data:`WORKLOADS`; by default the seed chooses.
        size: short plans have fewer nodes, faults and seconds.

    Raises:
        KeyError: there is no such workload.
    """
    if workload is None:
        weights = [each.weight for each in WORKLOADS.values()]
        (workload,) = Random(f"workload {seed}").choices(list(WORKLOADS), weights)
    mixture = WORKLOADS[workload]
    rng = Random(f"plan {seed} {workload} {size}")
    is_gentle = Random(f"gentle {seed}").random() < mixture.gentle
    profile: Profile = rng.choice(("local", "local", "lan")) if size == "short" else _profile(rng)
    nodes = rng.randint(mixture.least_nodes, 5 if size == "short" else 9)
    seconds = rng.uniform(6, 10) if size == "short" else rng.choice((20.0, 40.0, 60.0, 90.0))
    low, high = _LATENCIES[profile]
    least = rng.uniform(low, high / 2)
    return Plan(
        seed=seed,
        workload=workload,
        size=size,
        nodes=nodes,
        zones=rng.choice((1, 1, 2, 3)) if nodes > 3 else 1,
        profile=profile,
        latency=(least, rng.choice((least, rng.uniform(least, high)))),
        loss=rng.choice(_LOSSES[profile]),
        snapshots=rng.random() < 0.3,
        seconds=seconds,
        faults=tuple(
            sorted(_faults(rng, nodes, seconds, profile, mixture, is_gentle=is_gentle), key=lambda fault: fault.at)
        ),
        intensity=1.0 if size == "full" else 0.5,
    )


def _profile(rng: Random) -> Profile:
    return rng.choices(("local", "lan", "wan"), (3, 6, 1))[0]


def _faults(
    rng: Random, nodes: int, seconds: float, profile: Profile, mixture: Workload, *, is_gentle: bool
) -> Iterator[Fault]:
    names = [name for name, kind in KINDS.items() if not (is_gentle and kind.is_grave)]
    weights = [mixture.faults.get(name, KINDS[name].weight) for name in names]
    free_from = [0.25] * nodes
    for _ in range(rng.choice((0, 1, 2, 3, 4, 6, 8))):
        (name,) = rng.choices(names, weights)
        kind = KINDS[name]
        at = rng.uniform(0.25, seconds * 0.8)
        longest = _GENTLE_PAUSE * _TOLERANCES[profile] if is_gentle else seconds
        length = min(kind.length_of(rng, _TOLERANCES[profile]), seconds - at, longest)
        chosen = tuple(rng.sample(range(nodes), kind.count_of(rng, nodes)))
        if kind.is_of_a_node:
            (victim,) = chosen
            if at < free_from[victim] or sum(free > at for free in free_from) >= nodes - 1:
                continue
            free_from[victim] = at + length + 5.0
        yield Fault(at, name, chosen, length, rng.choice(kind.amounts))
