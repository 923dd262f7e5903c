"""``FaultSchedule``: a list of faults with their times, as data. ``SimulatedCluster.play`` applies a schedule.

Because a schedule is data, Hypothesis can generate and shrink it (``strategies.py``), and a test can keep a schedule
that has found a bug. For example, ``FaultSchedule(3, [Bounce(at=2, node=0), Hold(5, 1, 2, seconds=3)])``.

The rules of this file:

* A schedule is a frozen value that can be written as JSON. Together with the seed of the run, it determines all faults.
* A schedule may contain the faults of the membership simulator (``_simulator/membership/scenario.py``), which have the
  same meaning here. That simulator runs only the membership protocol, so it lacks the faults that are defined below.
* Nodes are numbered in the order in which they were first started. The field ``at`` of each fault is the time at which
  the fault begins, in seconds since the start of the schedule.
* Faults may overlap freely. A fault ends when its time is over, unless it ends a node permanently.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, TypeAlias, get_args

import attrs

from rpcnet._simulator.membership.scenario import (
    Block,
    BusyLoop,
    HostGone,
    Leave,
    Partition,
    Pause,
    ProcessKilled,
    Restart,
    UpdateTags,
    check_fault,
)
from rpcnet._simulator.membership.scenario_json import from_json, to_json
from rpcnet._util.checks import check_whole
from rpcnet.errors import ConfigError

MAX_NODES = 1000


# --- faults of nodes


@attrs.frozen
class Bounce:
    """A host crashes, and its node restarts with the same name and address after ``down`` seconds."""

    at: float
    node: int
    down: float = 1.0
    """Seconds between crash and restart. A node that reaches no seed then tries again repeatedly."""
    wipe: bool = False
    """Whether the disk is erased."""


@attrs.frozen
class Lag:
    """For ``seconds``, a node handles everything up to ``lag`` seconds late."""

    at: float
    node: int
    lag: float
    seconds: float


@attrs.frozen
class ClockDrift:
    """For ``seconds``, the clock of a node runs fast or slow, by ``rate`` seconds per second."""

    at: float
    node: int
    rate: float
    seconds: float


# --- faults of the store, as one node sees it


@attrs.frozen
class StoreOutage:
    """For ``seconds``, the requests of a node to the store of ``@rpcnet.stored`` fail."""

    at: float
    node: int
    seconds: float
    hangs: bool = False
    """Whether the requests hang instead. They arrive after the outage, even if the node has given up or crashed."""


@attrs.frozen
class LostCommitAnswers:
    """For ``seconds``, the store applies the commits of a node, but the node gets an error instead of the answer."""

    at: float
    node: int
    seconds: float


# --- faults of links, in one direction


@attrs.frozen
class Loss:
    """For ``seconds``, datagrams from ``source`` to ``destination`` are lost with a probability."""

    at: float
    source: int
    destination: int
    probability: float
    seconds: float


@attrs.frozen
class SlowLink:
    """For ``seconds``, datagrams from ``source`` to ``destination`` take about ``latency`` seconds."""

    at: float
    source: int
    destination: int
    latency: float
    seconds: float


@attrs.frozen
class Hold:
    """Datagrams from ``source`` to ``destination`` are held back for ``seconds``, then released all at once."""

    at: float
    source: int
    destination: int
    seconds: float


@attrs.frozen
class Duplication:
    """For ``seconds``, datagrams from ``source`` to ``destination`` are duplicated with a probability."""

    at: float
    source: int
    destination: int
    probability: float
    seconds: float


@attrs.frozen
class Reordering:
    """For ``seconds``, some datagrams from ``source`` to ``destination`` are delayed, so that others overtake them."""

    at: float
    source: int
    destination: int
    probability: float
    seconds: float
    by: float = 0.05
    """The maximum delay in seconds."""


ClusterFault: TypeAlias = (
    HostGone
    | ProcessKilled
    | Leave
    | Bounce
    | Restart
    | Pause
    | BusyLoop
    | Lag
    | ClockDrift
    | UpdateTags
    | Block
    | Partition
    | Loss
    | SlowLink
    | Hold
    | Duplication
    | Reordering
    | StoreOutage
    | LostCommitAnswers
)


# --- schedules


def end_of(fault: ClusterFault) -> float:
    """Return the time at which a fault ends."""
    match fault:
        case Bounce(at=at, down=down):
            return at + down
        case Restart(at=at, within=within, down=down):  # All nodes restart in turn, and the last is back at this time.
            return at + max(within, down)
        case HostGone(at=at) | ProcessKilled(at=at) | Leave(at=at) | UpdateTags(at=at):
            return at
        case _:
            return fault.at + fault.seconds


def _all_of(faults: Iterable[ClusterFault]) -> tuple[ClusterFault, ...]:
    """Convert the argument ``faults`` to a tuple."""
    if not isinstance(faults, Iterable):
        raise ConfigError(f"faults = {faults!r}: must be a sequence of faults")
    return tuple(faults)


@attrs.frozen
class FaultSchedule:
    """The faults of a cluster and their times; apply it with :meth:`SimulatedCluster.play`."""

    nodes: int
    """The number of nodes that the schedule refers to; the cluster must have at least as many."""
    faults: tuple[ClusterFault, ...] = attrs.field(default=(), converter=_all_of)
    """The faults, in any order."""

    def __attrs_post_init__(self) -> None:
        """Check the faults against the number of nodes."""
        check_whole("nodes", self.nodes, 1, MAX_NODES)
        for index, fault in enumerate(self.faults):
            if not isinstance(fault, _KINDS):
                names = ", ".join(kind.__name__ for kind in _KINDS)
                raise ConfigError(f"faults[{index}] = {fault!r}: must be one of {names}")
            check_fault(f"faults[{index}]: {type(fault).__name__}", fault, self.nodes)

    @property
    def end(self) -> float:
        """The time at which the last fault ends."""
        return max(map(end_of, self.faults), default=0.0)

    def to_json(self) -> str:
        """Return the schedule as JSON; fields with default values are omitted."""
        return to_json(self)

    @classmethod
    def from_json(cls, text: str | bytes) -> FaultSchedule:
        """Read a schedule from JSON.

        Raises:
            ConfigError: the text is not valid JSON or not a valid schedule; the message says where, in one line.
        """
        return from_json(text, cls, "schedule")


_KINDS: tuple[type[Any], ...] = get_args(ClusterFault)
# Resolve the annotations for JSON now. Later, `rpcnet.testing` changes the `__module__` in which they are looked up.
for _kind in (*_KINDS, FaultSchedule):
    attrs.resolve_types(_kind)
del _kind
