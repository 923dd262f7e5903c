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

    node: int
    """The node whose name labels the row: a subject, or an observer in a picture of a single subject."""
    changes: list[tuple[float, Counts]] = attrs.field(factory=list)
    """The time of each change, and the counts from then on."""


def _rows(log: StateLog) -> list[_Row]:
    """Replay a run: for each node, return how many others see it in each state, whenever that changes."""
    n_nodes = log.n_nodes
    initial = state_log.ALIVE if log.converged else state_log.UNKNOWN
    states = [bytearray([initial]) * n_nodes for _ in range(n_nodes)]  # Indexed by subject, then by observer.
    counts = [[0] * len(_STATES) for _ in range(n_nodes)]  # Indexed by subject, then by state.
    rows = []
    for subject in range(n_nodes):
        counts[subject][initial] = n_nodes - 1
        rows.append(_Row(subject, [(0.0, tuple(counts[subject]))]))

    def see(at: float, observer: int, subject: int, state: int) -> None:
        """Record that an observer sees a subject in another state from the time ``at`` on."""
        old_state = states[subject][observer]
        counts[subject][old_state] -= 1
        counts[subject][state] += 1
        states[subject][observer] = state
        rows[subject].changes.append((at, tuple(counts[subject])))

    for change in log.changes():
        if not change.forgets:
            see(change.at, change.observer, change.subject, change.state)
            continue
        # The observer has restarted, so it no longer knows any subject.
        for subject in range(n_nodes):
            if subject != change.observer and states[subject][change.observer] != state_log.UNKNOWN:
                see(change.at, change.observer, subject, state_log.UNKNOWN)
    return rows


def _sampled(row: _Row, seconds: float) -> list[tuple[float, float, Counts]]:
    """Reduce a row to the resolution of the picture, and return its spans as (start, end, counts).

    Each time slice shows its worst counts, so that a short suspicion stays visible. Equal neighbours are merged.
    """
    spans: list[tuple[float, float, Counts]] = []
    step = seconds / _COLUMNS
    next_change = 0
    _, current = row.changes[0]
    for column in range(_COLUMNS):
        start = column * step
        end = (column + 1) * step
        # The worst counts have the most observers that see "failed", and among those, the most that see "suspect".
        worst = current
        while next_change < len(row.changes) and row.changes[next_change][0] < end:
            _, current = row.changes[next_change]
            worst = max(worst, current, key=lambda counts: (counts[state_log.FAILED], counts[state_log.SUSPECT]))
            next_change += 1
        if spans and spans[-1][2] == worst:
            start, _, _ = spans.pop()  # Extend the previous span.
        spans.append((start, end, worst))
    return spans


def _chosen(rows: list[_Row]) -> list[_Row]:
    """Return the rows that have changes, or all rows if none has. Of too many rows, the busiest are kept."""
    changed = [row for row in rows if len(row.changes) > 1] or rows
    busiest = sorted(changed, key=lambda row: (-len(row.changes), row.node))[:_MAX_ROWS]
    return sorted(busiest, key=lambda row: row.node)


def _by_observer(log: StateLog, subject: int) -> list[_Row]:
    """Return a row for each observer of one subject."""
    initial = state_log.ALIVE if log.converged else state_log.UNKNOWN
    rows = [_Row(observer, [(0.0, _only(initial))]) for observer in range(log.n_nodes)]
    for change in log.changes():
        if change.forgets or change.subject == subject:  # An observer that restarts forgets every subject.
            state = state_log.UNKNOWN if change.forgets else change.state
            rows[change.observer].changes.append((change.at, _only(state)))
    return [row for row in rows if row.node != subject]


def _only(state: int) -> Counts:
    """Return the counts for a single observer that sees this state."""
    counts = [0] * len(_STATES)
    counts[state] = 1
    return tuple(counts)


def plot(result: SimulationResult) -> str:
    """Return an SVG picture of a run.

    Raises:
        ValueError: the run did not record the states.
    """
    if result.beliefs is None:
        raise ValueError("the run did not record how nodes see each other: run it with keeps_beliefs=True")
    # Choose the rows, and the subtitle that says what they show. `beliefs` is the `StateLog` of the run.
    log = result.beliefs
    rows = _chosen(_rows(log))
    n_quiet = log.n_nodes - len(rows)
    left_out = f" ({n_quiet} more: no change)" if n_quiet else ""
    about = f"how the others see each node{left_out}:"
    if len(rows) == 1 and 2 < log.n_nodes <= _MAX_ROWS:
        subject = rows[0].node
        about = f"how each node sees n{subject}:"
        rows = _by_observer(log, subject)

    # The rows share about 900 pixels, within limits for each row.
    max_row_height = 120 if len(rows) <= 5 else 26
    row_height = max(5, min(max_row_height, 900 // len(rows)))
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
    for index, (state, colour) in enumerate(_STATES.values()):
        x = _WIDTH - 20 - (len(_STATES) - index) * 95
        yield rectangle(x, 34, 12, 12, colour)
        yield text(x + 17, 44, state)


def _draw_row(row: _Row, y: float, height: float, scale: Scale) -> Iterable[str]:
    """Yield the label of a row, and a stack of coloured rectangles for each of its spans."""
    is_narrow = height < 10
    if not is_narrow or row.node % 10 == 0:  # Narrow rows have room for only every tenth label.
        yield text(_LEFT - 8, y + min(height, 12) - 1, f"n{row.node}", anchor="end")
    gap = 1 if is_narrow else 2
    bar = height - gap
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
        moments.append((fault.at, name))
        length = getattr(fault, "seconds", None)
        if length is not None:
            moments.append((fault.at + length, f"end of {name}"))
    for at, what in moments:
        yield line((scale(at), _TOP - 4), (scale(at), bottom + 4), stroke_dasharray="3 3", title=what)
    for at, what in moments[:_MAX_LABELS]:
        yield text(scale(at), bottom + 37, what, anchor="middle", fill=PALE)
