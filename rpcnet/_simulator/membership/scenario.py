"""``Scenario``, the input of the membership simulator: the nodes, their network, the faults and the requirements.

``running.py`` runs a scenario, and ``scenarios.py`` has examples. The classes of faults are also used in the fault
schedules of ``rpcnet.testing``.

The rules of this file:

* A scenario is a frozen value; together with a seed, it determines a run completely. It can be written as JSON
  (``scenario_json.py``).
* Nodes are identified by number, from 0. The field ``at`` of a fault is the time at which the fault begins, in seconds
  since the start of the run.
* A requirement limits a statistic of something that is measured, over runs with many seeds. For example,
  ``Requirement("all_know.p95", at_most=12)`` says that in 95 % of the cases all nodes know of a failure within 12
  seconds. ``figures.py`` lists the measures and the statistics.
"""

from __future__ import annotations

import math
from itertools import accumulate, islice, pairwise
from typing import Any, Literal, get_args

import attrs

from rpcnet._simulator.net.latency import Latency
from rpcnet._util.checks import check_number, is_between
from rpcnet.errors import ConfigError

from .figures import MEASURES, STATISTICS, is_figure

__all__ = [
    "Block",
    "BusyLoop",
    "Fault",
    "HostGone",
    "Latency",
    "Leave",
    "Partition",
    "Pause",
    "ProcessKilled",
    "Profile",
    "Requirement",
    "Restart",
    "Scenario",
    "UpdateTags",
    "check_fault",
    "resized",
]

MAX_NODES = 20_000
MAX_SECONDS = 1_000_000.0
_SHORTEST_CYCLE = 0.01
"""The minimum of ``hold + rest`` for a ``BusyLoop``, in seconds."""

Profile = Literal["local", "lan", "wan"]


# --- faults


@attrs.frozen
class HostGone:
    """A host disappears with its node, and nothing answers in its place."""

    at: float
    node: int


@attrs.frozen
class ProcessKilled:
    """The process of a node ends without a goodbye; its host reports the port as closed."""

    at: float
    node: int


@attrs.frozen
class Pause:
    """A process stops (SIGSTOP, garbage collection, a sleeping laptop) and continues after ``seconds``."""

    at: float
    node: int
    seconds: float


@attrs.frozen
class BusyLoop:
    """For ``seconds``, a node's event loop is blocked for ``hold`` seconds at a time, ``rest`` seconds apart."""

    at: float
    node: int
    seconds: float
    hold: float = 1.5
    rest: float = 0.5


@attrs.frozen
class Block:
    """All traffic from ``source`` to ``destination`` is lost for ``seconds``; the other direction works."""

    at: float
    source: int
    destination: int
    seconds: float


@attrs.frozen
class Partition:
    """The network splits into groups of these sizes, by node number, and is reunited after ``seconds``."""

    at: float
    groups: tuple[int, ...]
    seconds: float
    order: tuple[int, ...] = ()
    """The nodes that fill the groups first; the others follow by number. ``groups=(1, 4), order=(3,)`` isolates 3."""

    @property
    def sides(self) -> tuple[tuple[int, ...], ...]:
        """The numbers of the nodes in each group."""
        nodes = iter(dict.fromkeys([*self.order, *range(sum(self.groups))]))  # The dict drops repeated numbers.
        return tuple(tuple(islice(nodes, size)) for size in self.groups)


@attrs.frozen
class Restart:
    """All nodes are restarted under their old names, one after the other, within ``within`` seconds."""

    at: float
    within: float
    down: float = 0.1
    """Seconds between the end of a process and its next start."""


@attrs.frozen
class Leave:
    """A node says goodbye and ends."""

    at: float
    node: int


@attrs.frozen
class UpdateTags:
    """A node changes its tags; the time until the others know is measured."""

    at: float
    node: int


Fault = HostGone | ProcessKilled | Pause | BusyLoop | Block | Partition | Restart | Leave | UpdateTags


@attrs.frozen
class Requirement:
    """A requirement: a statistic of a measure, over all runs, must be within limits."""

    measure: str
    """The name of a measure and of a statistic, as in ``"all_know.p95"``."""
    at_most: float = math.inf
    at_least: float = -math.inf

    def __attrs_post_init__(self) -> None:
        """Check that the measure and the statistic exist, and that there is a limit."""
        if not is_figure(self.measure):
            raise ConfigError(
                f"measure = {self.measure!r}: must be one of {', '.join(MEASURES)}, "
                f"a dot, and one of {', '.join(STATISTICS)}"
            )
        if not self.at_least <= self.at_most or (self.at_least, self.at_most) == (-math.inf, math.inf):
            raise ConfigError(
                f"at_least = {self.at_least}, at_most = {self.at_most}: "
                "one of them must be set, and the first not be above the second"
            )

    def is_met(self, value: float) -> bool:
        """Return whether a measured value is within the limits. NaN, which stands for no samples, is not."""
        return self.at_least <= value <= self.at_most

    def __str__(self) -> str:
        """Return the limits, without the name of the measure."""
        if self.at_least == self.at_most:
            return f"= {self.at_most:g}"
        bounds = []
        if self.at_least > -math.inf:
            bounds.append(f">= {self.at_least:g}")
        if self.at_most < math.inf:
            bounds.append(f"<= {self.at_most:g}")
        return " and ".join(bounds)


_RANGES = {
    **dict.fromkeys(("at", "seconds", "down", "within", "hold", "rest"), (0.0, MAX_SECONDS)),
    **dict.fromkeys(("latency", "by"), (0.0, 60.0)),
    "lag": (0.001, 60.0),
    "probability": (0.0, 1.0),
    "rate": (-0.5, 0.5),
}
"""The lowest and the highest value for the numeric fields of all faults, by the name of the field.

Some of these fields, such as ``lag`` and ``rate``, belong to the further faults that ``rpcnet.testing`` defines.
"""


def _check_order(where: str, order: Any, nodes: int) -> None:
    """Check ``Partition.order``."""
    is_list = isinstance(order, tuple | list) and all(type(node) is int and 0 <= node < nodes for node in order)
    if not is_list or len(set(order)) < len(order):
        raise ConfigError(f"{where} = {order!r}: must be different numbers of nodes, 0 to {nodes - 1}")


def check_fault(what: str, fault: Any, nodes: int) -> None:
    """Check a fault of any class, including the classes of :mod:`rpcnet.testing`. A field's name selects its check.

    Args:
        what: the name of the fault in error messages.
        fault: the fault.
        nodes: the number of nodes.

    Raises:
        ConfigError: a field is invalid.
    """
    for field in attrs.fields(type(fault)):
        value = getattr(fault, field.name)
        where = f"{what}.{field.name}"
        if field.name in _RANGES:
            check_number(where, value, *_RANGES[field.name])
        elif field.name in ("node", "source", "destination"):
            if not isinstance(value, int) or not is_between(value, 0, nodes - 1):
                raise ConfigError(f"{where} = {value!r}: must be the number of a node, 0 to {nodes - 1}")
        elif field.name == "groups":
            is_list = isinstance(value, tuple | list) and all(isinstance(size, int) and size > 0 for size in value)
            if not is_list or sum(value) != nodes:
                raise ConfigError(f"{where} = {value}: must be sizes that add up to {nodes} nodes")
        elif field.name == "order":
            _check_order(where, value, nodes)
        elif not isinstance(value, bool):  # Every remaining field is a flag.
            raise ConfigError(f"{where} = {value!r}: must be True or False")
    if hasattr(fault, "source") and fault.source == fault.destination:
        raise ConfigError(f"{what}.destination = {fault.destination}: must be another node than the source")
    if isinstance(fault, BusyLoop) and fault.hold + fault.rest < _SHORTEST_CYCLE:
        pair = f"{fault.hold!r}, {fault.rest!r}"
        raise ConfigError(f"{what}.hold, rest = {pair}: must be {_SHORTEST_CYCLE} together at least")


@attrs.frozen(kw_only=True)
class Scenario:
    """A simulation to run: its nodes, network, faults and requirements."""

    name: str
    """The name in tables, and on the command line for scenarios that come with rpcnet."""
    title: str = ""
    """A description for humans."""
    nodes: int = 10
    """The number of nodes."""
    profile: Profile = "lan"
    """The settings profile of the nodes."""
    latency: Latency = attrs.field(factory=Latency)
    """The latency of datagrams."""
    loss: float = 0.0
    """The probability that a datagram is lost."""
    duplication: float = 0.0
    """The probability that a datagram is duplicated; the copy arrives up to a second later."""
    start: Literal["converged", "joining"] = "converged"
    """Whether all nodes know each other from the start, or start together and join through the first three."""
    settle: float = 5.0
    """Seconds before the measurement begins."""
    seconds: float = 60.0
    """The time at which the run ends."""
    faults: tuple[Fault, ...] = ()
    """The faults; none may begin before ``settle``."""
    required: tuple[Requirement, ...] = ()
    """The requirements over all runs."""
    zones: int = 1
    """The number of values of the tag ``zone``, which is assigned to blocks of consecutive nodes."""

    def __attrs_post_init__(self) -> None:
        for what, text in (("name", self.name), ("title", self.title or "-")):  # Only the title may be empty.
            if not text or not text.isprintable():
                raise ConfigError(f"{what} = {text!r}: must be one line that can be printed")
        check_number("nodes", self.nodes, 1, MAX_NODES)
        check_number("seconds", self.seconds, 0.001, MAX_SECONDS)
        check_number("settle", self.settle, 0.0, MAX_SECONDS)
        if self.settle >= self.seconds:
            raise ConfigError(f"seconds = {self.seconds!r}: must be above settle, which is {self.settle:g}")
        check_number("loss", self.loss, 0.0, 1.0)
        check_number("duplication", self.duplication, 0.0, 1.0)
        check_number("latency.median", self.latency.median, 0.0, 60.0)
        check_number("latency.spread", self.latency.spread, 0.0, 10.0 if self.latency.shape == "lognormal" else 1.0)
        check_number("zones", self.zones, 1, self.nodes)
        for index, fault in enumerate(self.faults):
            what = f"faults[{index}]: {type(fault).__name__}"
            check_fault(what, fault, self.nodes)
            check_number(f"{what}.at", fault.at, self.settle, self.seconds)
        self._check_partitions()

    def _check_partitions(self) -> None:
        """Check that partitions do not overlap, because the simulated network has only one partition at a time."""
        cuts = sorted((fault.at, fault.at + fault.seconds) for fault in self.faults if isinstance(fault, Partition))
        for (_, end), (start, _) in pairwise(cuts):
            if start < end:
                raise ConfigError(f"faults: a Partition begins at {start:g}, before the one before it ends at {end:g}")


def resized(scenario: Scenario, nodes: int) -> Scenario:
    """Return a scenario with another number of nodes; the nodes of faults and the sizes of groups are scaled.

    Raises:
        ConfigError: the number is too small for the scenario, or too large.
    """
    check_number("nodes", nodes, 1, MAX_NODES)
    faults = tuple(_scaled(fault, scenario.nodes, nodes) for fault in scenario.faults)
    return attrs.evolve(scenario, nodes=nodes, faults=faults, zones=min(scenario.zones, nodes))


def _scaled_groups(groups: tuple[int, ...], old: int, new: int) -> tuple[int, ...]:
    """Convert the sizes of a partition's groups from ``old`` nodes to ``new`` nodes. No group becomes empty.

    The boundaries between the groups are scaled instead of their sizes, so that the sizes add up despite rounding.
    For example, (60, 40) of 100 nodes end at 60 and 100. With 10 nodes they end at 6 and 10, which gives (6, 4).
    """
    sizes: list[int] = []
    start = 0
    for old_end in accumulate(groups):
        later_groups = len(groups) - len(sizes) - 1
        end = round(old_end * new / old)
        end = max(end, start + 1)  # This group needs a node.
        end = min(end, new - later_groups)  # So does each later group.
        sizes.append(end - start)
        start = end
    return tuple(sizes)


def _scaled(fault: Fault, old: int, new: int) -> Fault:
    """Convert a fault for a cluster of ``old`` nodes to the same relative position in a cluster of ``new`` nodes."""
    if isinstance(fault, Partition):
        if new < len(fault.groups):
            raise ConfigError(f"{len(fault.groups)} groups need as many nodes, {new} are too few")
        order = tuple(dict.fromkeys(node * new // old for node in fault.order))
        return attrs.evolve(fault, order=order, groups=_scaled_groups(fault.groups, old, new))
    if isinstance(fault, Block):
        source = fault.source * new // old
        destination = fault.destination * new // old
        if destination == source:  # In a smaller cluster, two nodes may get the same number.
            destination = (source + 1) % new
        return attrs.evolve(fault, source=source, destination=destination)
    if isinstance(fault, Restart):
        return fault  # It affects all nodes.
    return attrs.evolve(fault, node=fault.node * new // old)


# Turn the annotations from strings into types, which `scenario_json.py` needs. This must happen now: they are looked up
# in the `__module__` of each class, and `rpcnet.testing` later changes that to its own name.
for _kind in (*get_args(Fault), Latency, Requirement, Scenario):
    attrs.resolve_types(_kind)
del _kind
