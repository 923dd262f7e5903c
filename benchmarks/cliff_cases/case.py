"""What a case of ``cliffs.py`` consists of: turns that measure figures, and rows that compare two of them."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import attrs
from harness.ordinary_report import Candidate
from ordinary import Bench, is_installed

Figures = Mapping[str, float]
"""Positive numbers, by names that are unique within a case."""
Measure = Callable[[Bench], Figures]
"""One turn of a candidate, in fresh processes. It raises ``PeerFailed`` if an answer is wrong."""


@attrs.frozen
class Row:
    """One row of the table. It is left out if one of its figures was not measured."""

    title: str
    figure: str
    """The name of the figure."""
    reference_title: str
    reference: str
    """The name of the figure by which it is divided."""
    unit: str = "calls/s"


@attrs.frozen
class Case:
    """What ``--only`` chooses."""

    turns: Sequence[Measure]
    """Each runs once in a round, in this order. One whose library is not installed returns no figures."""
    rows: Sequence[Row]


def calls(name: str, candidate: Candidate, cells: Sequence[tuple[str, int]]) -> Measure:
    """Return a turn of a program like those of ``ordinary.py``, which measures workloads with so many calls in flight.

    The figure ``"NAME WORKLOAD IN_FLIGHT"`` is the calls per second.
    """

    def measure(bench: Bench) -> Figures:
        if not all(map(is_installed, candidate.needs)):
            return {}
        turns = attrs.evolve(bench, candidates={name: candidate}).turns(name, cells, 1)
        return {f"{name} {turn.workload} {turn.in_flight}": turn.count / turn.seconds for turn in turns}

    return measure
