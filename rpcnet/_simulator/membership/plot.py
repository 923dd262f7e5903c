"""Draws a run of the membership simulator as SVG: in which state the nodes have seen each other over time.

The input is the run's ``StateLog``. There, an *observer* is a node that sees another node, the *subject*, as alive,
suspect, failed, left or unknown.

The rules of this file:

* Time runs to the right. A vertical line marks each moment at which a fault begins or ends.
* Normally there is a row for each subject whose state has changed. The colours of the row are stacked, and the height
  of each colour shows which fraction of the observers see the subject in that state.
* If only one subject has changed its state, there is a row for each observer instead, in the colour of the state in
  which that observer sees the subject.
* Nodes whose state never changed have no row; the heading shows their number.
"""

from __future__ import annotations

from collections.abc import Iterable

import attrs

from rpcnet._simulator.traces.drawing import PALE, Scale, axis, document, line, rectangle, text

from . import state_log
from .running import SimulationResult
from .scenario import Scenario
from .state_log import StateLog

# The width of the picture and its margins, in pixels.
_WIDTH = 1100
_LEFT = 70
_TOP = 64
_BOTTOM = 46

_COLUMNS = 500
"""The number of time slices into which a row is divided."""
_MAX_ROWS = 120
_MAX_LABELS = 4
"""How many of the vertical lines get a label."""
_STATES = {
    state_log.ALIVE: ("alive", "#8fc49b"),
    state_log.SUSPECT: ("suspect", "#f2b134"),
    state_log.FAILED: ("failed", "#c8402f"),
    state_log.LEFT: ("left", "#5b7db1"),
    state_log.UNKNOWN: ("unknown", "#e3e6ea"),
}
"""The name and colour of each state."""
_STACK = (state_log.FAILED, state_log.SUSPECT, state_log.LEFT, state_log.UNKNOWN, state_log.ALIVE)
"""The order of the colours in a row, from the top."""

Counts = tuple[int, ...]
"""A number of observers for each state. The index is the code of the state in ``state_log``."""


@attrs.define
class _Row:
    """One row of the picture."""

    subject: int
    changes: list[tuple[float, Counts]] = attrs.field(factory=list)
    """The time of each change, and the counts from then on."""


def _rows(log: StateLog) -> list[_Row]:
    """Replay a run: for each node, return how many others see it in each state, whenever that changes."""
    n = log.n_nodes
    first = state_log.ALIVE if log.converged else state_log.UNKNOWN
    held = [bytearray([first]) * n for _ in range(n)]
    counts = [[0] * 5 for _ in range(n)]
    rows = []
    for subject in range(n):
        counts[subject][first] = n - 1
        rows.append(_Row(subject, [(0.0, tuple(counts[subject]))]))

    def see(at: float, observer: int, subject: int, state: int) -> None:
        counts[subject][held[subject][observer]] -= 1
        counts[subject][state] += 1
        held[subject][observer] = state
        rows[subject].changes.append((at, tuple(counts[subject])))

    for change in log.changes():
        if not change.forgets:
            see(change.at, change.observer, change.subject, change.state)
            continue
        for subject in range(n):
            if subject != change.observer and held[subject][change.observer] != state_log.UNKNOWN:
                see(change.at, change.observer, subject, state_log.UNKNOWN)
    return rows


def _sampled(row: _Row, seconds: float) -> list[tuple[float, float, Counts]]:
    """Reduce a row to the resolution of the picture, and return its spans as (start, end, counts).

    Each time slice shows its worst counts, so that a short suspicion stays visible. Equal neighbours are merged.
    """
    spans: list[tuple[float, float, Counts]] = []
    step = seconds / _COLUMNS
    place = 0
    current = row.changes[0][1]
    for column in range(_COLUMNS):
        start = column * step
        end = (column + 1) * step
        worst = current
        while place < len(row.changes) and row.changes[place][0] < end:
            current = row.changes[place][1]
            worst = max(worst, current, key=lambda counts: (counts[state_log.FAILED], counts[state_log.SUSPECT]))
            place += 1
        if spans and spans[-1][2] == worst:
            spans[-1] = (spans[-1][0], end, worst)
        else:
            spans.append((start, end, worst))
    return spans


def _chosen(rows: list[_Row]) -> list[_Row]:
    """Return the rows that have changes, or all rows if none has. Of too many rows, the busiest are kept."""
    changed = [row for row in rows if len(row.changes) > 1] or rows
    busiest = sorted(changed, key=lambda row: (-len(row.changes), row.subject))[:_MAX_ROWS]
    return sorted(busiest, key=lambda row: row.subject)


def _by_observer(log: StateLog, subject: int) -> list[_Row]:
    """Return a row for each observer of one subject."""
    initial = state_log.ALIVE if log.converged else state_log.UNKNOWN
    rows = [_Row(observer, [(0.0, _only(initial))]) for observer in range(log.n_nodes)]
    for change in log.changes():
        if change.forgets or change.subject == subject:
            state = state_log.UNKNOWN if change.forgets else change.state
            rows[change.observer].changes.append((change.at, _only(state)))
    return [row for row in rows if row.subject != subject]


def _only(state: int) -> Counts:
    return tuple(int(state == each) for each in range(len(_STATES)))


def plot(result: SimulationResult) -> str:
    """Return an SVG picture of a run.

    Raises:
        ValueError: the run did not record the states.
    """
    if result.beliefs is None:
        raise ValueError("the run did not record how nodes see each other: run it with keeps_beliefs=True")
    log = result.beliefs
    rows = _chosen(_rows(log))
    n_quiet = log.n_nodes - len(rows)
    about = f"how the others see each node{f' ({n_quiet} more: no change)' if n_quiet else ''}:"
    if len(rows) == 1 and 2 < log.n_nodes <= _MAX_ROWS:
        about = f"how each node sees n{rows[0].subject}:"
        rows = _by_observer(log, rows[0].subject)
    row_height = max(5, min(120 if len(rows) <= 5 else 26, 900 // len(rows)))
    bottom = _TOP + row_height * len(rows)
    scale = Scale(0.0, result.scenario.seconds, _LEFT, _WIDTH - 20)
    parts = [*_heading(result, about)]
    for index, row in enumerate(rows):
        parts += _draw_row(row, _TOP + index * row_height, row_height, scale)
    parts += _moments(result.scenario, bottom, scale)
    parts += axis(scale, bottom)
    return document(_WIDTH, bottom + _BOTTOM, parts)


def _heading(result: SimulationResult, about: str) -> Iterable[str]:
    """Yield the title, the subtitle and the legend."""
    title = result.scenario.title or result.scenario.name
    yield text(_LEFT, 20, f"{title} (seed {result.seed})", size=15)
    yield text(_LEFT, 44, about)
    for place, (state, colour) in enumerate(_STATES.values()):
        x = _WIDTH - 20 - (5 - place) * 95
        yield rectangle(x, 34, 12, 12, colour)
        yield text(x + 17, 44, state)


def _draw_row(row: _Row, y: float, height: float, scale: Scale) -> Iterable[str]:
    if height >= 10 or row.subject % 10 == 0:
        yield text(_LEFT - 8, y + min(height, 12) - 1, f"n{row.subject}", anchor="end")
    bar = height - (2 if height >= 10 else 1)
    for start, end, counts in _sampled(row, scale.end):
        total = sum(counts)
        top = y
        if not total:
            continue
        x = scale(start)
        width = scale(end) - scale(start)
        for state in _STACK:
            share = bar * counts[state] / total
            if share:
                yield rectangle(x, top, width, share, _STATES[state][1])
                top += share


def _moments(scenario: Scenario, bottom: float, scale: Scale) -> Iterable[str]:
    """Yield a vertical line for the beginning and the end of each fault, with labels for the first few."""
    moments = []
    for fault in scenario.faults:
        name = type(fault).__name__
        length = getattr(fault, "seconds", None)
        moments += [(fault.at, name)] + ([] if length is None else [(fault.at + length, f"end of {name}")])
    for at, what in moments:
        yield line((scale(at), _TOP - 4), (scale(at), bottom + 4), stroke_dasharray="3 3", title=what)
    for at, what in moments[:_MAX_LABELS]:
        yield text(scale(at), bottom + 37, what, anchor="middle", fill=PALE)
