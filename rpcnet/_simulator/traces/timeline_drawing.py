"""Draws the trace of a simulated cluster as an SVG picture, for ``rpcnet sim replay``.

The input is a ``Timeline``. Its *flights* are the datagrams, here also called messages, and its *notes* are all other
entries. A *span* is an attempt of a call, or a run of a handler (``spans.py``). ``draw_timeline`` lays out the picture,
and each of the other drawing functions yields the SVG elements of one layer. Unnamed numbers in them are pixels.

What the picture shows:

* Time runs to the right, with a row for each node. The *lifeline* of a row is solid while the node runs, dotted while
  it is down, and thick while it is paused. A *band* behind a row shows that the node is down, paused or cut off.
* A message is an arrow from the row of its sender to the row of its receiver. A lost message is a *stub*: a short line
  that ends near its sender, crossed out. Whatever differs in colour also differs in shape.
* An attempt is a bar above the lifeline of its caller, and a handler is a bar below the lifeline of its server. A bar
  has a label if its call has failed, was ended by a crash, or was served twice.
* Membership events are small *marks* on the lifeline. Faults are numbered vertical lines, and are listed at the bottom.
* Every element has a title with its whole entry, which a browser shows as a tooltip.
* If the picture would be too full, parts are left out, and the heading says so: nodes without faults, messages that
  overlap or are too many, and faults beyond a limit.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from typing import Any

import attrs

from .drawing import INK, PALE, Scale, axis, document, element, line, text
from .spans import CallSpan, call_spans, cuts
from .timeline import Flight, Timeline
from .trace import TraceEntry, host_action

_Point = tuple[float, float]

# The width of the picture and its margins, in pixels.
_WIDTH = 1100
_LEFT = 110
_TOP = 96
_BOTTOM = 56

_MAX_ROWS = 60
_MAX_ARROWS = 2500
"""The limit on arrows of messages that arrive. It also applies to lost messages, and to the bars of calls."""
_MAX_FAULT_LINES = 40
"""The maximum number of lines in the list of faults."""
_MAX_TITLE = 8
"""The maximum number of entries in one tooltip."""
_COLUMN = 2.0
"""The distance in pixels within which messages between the same nodes become one arrow, and events of one kind one
mark.
"""
_NARROW = 1e-6
"""If no selected entry is later than the start time, the picture spans this fraction of it, or at least a second."""
_STUB = 0.4
"""The length of the line for a lost message, relative to the height of a row."""
_NO_NODES = ("network", "cluster", "trace")
"""Subjects of trace entries that are not nodes."""
# The colours of what arrives or succeeds, of what is lost or fails, and of lifelines.
_ARRIVES = "#4a78a8"
_LOST = "#c8402f"
_QUIET = "#9aa3ad"

_LIFELINES: dict[str, dict[str, Any]] = {
    "running": {},
    "down": {"stroke_dasharray": "1 5"},
    "paused": {"stroke_width": 6, "stroke_opacity": 0.5},
}
"""The look of a node's row, by its state."""
_CHANGES = {
    "crash": "down",
    "leave": "down",
    "exit": "down",
    "pause": "paused",
    "start": "running",
    "resume": "running",
}
"""The state of a node after a fault, by the action of the fault."""
_BARS: dict[str, dict[str, Any]] = {
    "result": {"fill": _ARRIVES},
    "error": {"fill": _LOST, "stroke": INK, "stroke_width": 0.6},
    "unfinished": {"fill": "white", "stroke": _LOST},
}
"""The look of an attempt or a handler, by its outcome."""
# The colours of the bands behind a node that is down or paused, and behind a node that is cut off.
_DOWN = "#e4e6e9"
_CUT = "#fbe9c6"
_LETTER_WIDTH = 5.8
"""The estimated width of a letter in a label."""
_CIRCLE = "M-5 0a5 5 0 1 0 10 0a5 5 0 1 0 -10 0z"
_MARKS: dict[str, dict[str, Any]] = {
    "NodeJoined": {"d": _CIRCLE, "fill": "#8fc49b", "stroke": INK},
    "NodeRecovered": {"d": _CIRCLE, "fill": "white", "stroke": "#2e7d43"},
    "NodeSuspected": {"d": "M0 -6L6 5L-6 5z", "fill": "#f2b134", "stroke": INK},
    "NodeFailed": {"d": "M-5 -5L5 5M5 -5L-5 5", "fill": "none", "stroke": _LOST, "stroke_width": 2.5},
    "NodeLeft": {"d": "M-4.5 -4.5h9v9h-9z", "fill": "#5b7db1", "stroke": INK},
    "other events": {"d": "M0 -3L3 0L0 3L-3 0z", "fill": "#8d96a0"},
}
"""The marks of events, by their class, as attributes of an SVG path."""


@attrs.frozen
class _Picture:
    """The layout of a picture."""

    timeline: Timeline
    rows: dict[str, float]
    """The vertical position of each node's row."""
    height: float
    """The height of a row."""
    scale: Scale
    bottom: float
    """The vertical position of the end of the rows."""


def draw_timeline(timeline: Timeline, *, nodes: Sequence[str] = (), title: str = "") -> str:
    """Return an SVG picture of a trace.

    Args:
        timeline: the selected part of the trace.
        nodes: the nodes with a row, in order; rows for other nodes follow below.
        title: the title of the picture.
    """
    # Choose the nodes that get a row, and lay out the rows.
    flights = timeline.flights()
    all_nodes = _all_nodes(nodes, timeline, flights)
    chosen = _chosen(all_nodes, timeline.notes)
    spans = [span for span in call_spans(timeline.notes) if span.entries[0].node in chosen]
    picture = _lay_out(timeline, chosen, has_calls=bool(spans))

    # Choose the messages to draw, which are those from or to a node with a row. Group the faults by their time.
    drawn = [flight for flight in flights if {flight.message.source, flight.message.destination} & picture.rows.keys()]
    arrows, strides = _bundled(drawn, picture.scale)
    faults = grouped((note for note in timeline.notes if note.kind == "fault"), lambda note: note.at)

    # The subtitle says what was left out.
    about = f"{len(chosen)} nodes" if chosen == all_nodes else f"the busiest {len(chosen)} of {len(all_nodes)} nodes"
    if len(spans) > _MAX_ARROWS:
        about += f"; {_MAX_ARROWS} of {len(spans)} attempts and handlers, the unusual ones first"
    arrow_head = (
        '<defs><marker id="arrow" viewBox="0 0 8 8" refX="8" refY="4" markerWidth="7" markerHeight="7" orient="auto">'
        f'<path d="M0 0L8 4L0 8z" fill="{_ARRIVES}"/></marker></defs>'
    )
    # Later elements are drawn on top of earlier elements.
    parts = [
        arrow_head,
        text(20, 22, title, size=15),
        text(20, 43, "; ".join([about, *_about_messages(timeline, drawn, len(arrows), strides)]), fill=PALE),
        *_legend(picture, has_arrows=bool(arrows)),
        *(_legend_of_calls(picture.bottom + 37) if spans else ()),
        *_bands(picture),
        *_lifelines(picture),
        *_draw_calls(spans, picture),
        *(part for bundle in arrows for part in _draw_messages(bundle, picture)),
        *_draw_faults(faults, picture),
        *_draw_events(picture),
        *axis(picture.scale, picture.bottom),
        *_list_faults(faults, picture.bottom + _BOTTOM),
    ]
    n_fault_lines = min(len(faults), _MAX_FAULT_LINES + 1)  # One further line says how many faults are left out.
    return document(_WIDTH, picture.bottom + _BOTTOM + 16 * n_fault_lines + 10, parts)


def _lay_out(timeline: Timeline, nodes: Sequence[str], *, has_calls: bool) -> _Picture:
    """Choose the scale of time, and the position of each node's row."""
    start = timeline.selection.start
    end = min(timeline.selection.end, timeline.end)
    if not end > start:
        end = start + max(1.0, start * _NARROW)
    # The rows share about 900 pixels, within limits for each row. The bars of calls need more room.
    max_height = 84.0 if has_calls else 56.0
    height = max(16.0, min(max_height, 900 / max(1, len(nodes))))
    rows = {node: _TOP + height * (index + 0.5) for index, node in enumerate(nodes)}
    return _Picture(timeline, rows, height, Scale(start, end, _LEFT, _WIDTH - 20), _TOP + height * len(nodes))


def grouped[T](items: Iterable[T], key: Callable[[T], Hashable]) -> list[list[T]]:
    """Group items with the same key, in order."""
    groups: dict[Hashable, list[T]] = {}
    for item in items:
        groups.setdefault(key(item), []).append(item)
    return list(groups.values())


# --- selecting


def _all_nodes(nodes: Iterable[str], timeline: Timeline, flights: Iterable[Flight]) -> list[str]:
    """Return every name that could have a row: the selected ``nodes``, and then any others that the entries mention."""
    wanted = timeline.selection.nodes
    names = {node: None for node in nodes if not wanted or node in wanted}
    names |= {note.node: None for note in timeline.notes if note.node not in _NO_NODES}
    for flight in flights:
        names |= {flight.message.source: None, flight.message.destination: None}
    return list(names)


def _chosen(nodes: Sequence[str], notes: Iterable[TraceEntry]) -> list[str]:
    """Return the nodes that get a row: all nodes, or if they are too many, the nodes with most faults and events."""
    if len(nodes) <= _MAX_ROWS:
        return list(nodes)
    weights = dict.fromkeys(nodes, 0)
    for note in notes:
        if note.node in weights:
            weights[note.node] += 1000 if note.kind == "fault" else 1  # A fault outweighs many events.
    busiest = set(sorted(nodes, key=lambda node: -weights[node])[:_MAX_ROWS])
    return [node for node in nodes if node in busiest]


def _bundled(flights: Iterable[Flight], scale: Scale) -> tuple[list[list[Flight]], tuple[int, int]]:
    """Group the messages whose arrows would coincide into *bundles*, and thin the bundles out if they are too many.

    Return the bundles to draw, and two strides: for the messages that arrive, and for the lost messages. A stride of 3
    means that every third bundle is drawn.
    """

    def arrow_of(flight: Flight) -> Hashable:
        """Return a key that is equal for messages whose arrows would coincide."""
        columns = [None if at is None else scale(at) // _COLUMN for at in (flight.sent, flight.ended)]
        return (*columns, flight.message.source, flight.message.destination, flight.fate)

    bundles = grouped(flights, arrow_of)
    lost = [bundle for bundle in bundles if bundle[0].is_lost]
    arriving = [bundle for bundle in bundles if not bundle[0].is_lost]
    arriving_stride = 1 + len(arriving) // _MAX_ARROWS
    lost_stride = 1 + len(lost) // _MAX_ARROWS
    return arriving[::arriving_stride] + lost[::lost_stride], (arriving_stride, lost_stride)


def _about_messages(
    timeline: Timeline, drawn: Sequence[Flight], arrows: int, strides: tuple[int, int]
) -> Iterator[str]:
    """Yield the parts of the heading that count the messages, and say how many of them are left out."""
    if not timeline.messages and not drawn:
        return
    lost = sum(flight.is_lost for flight in drawn)
    yield f"{timeline.messages} messages" + (f", {lost} of them lost" if lost else "")
    if arrows < len(drawn):
        yield f"{arrows} arrows, since some lie on top of each other"
    arriving_stride, lost_stride = strides
    arriving_stride *= timeline.kept_share  # The timeline may have thinned these messages out already.
    if arriving_stride > 1:
        yield f"one in {arriving_stride} of those that arrive is drawn"
    if lost_stride > 1:
        yield f"one in {lost_stride} of those that are lost"


# --- drawing


def _legend(picture: _Picture, *, has_arrows: bool) -> Iterator[str]:
    """Yield the legend at the top, for those marks and arrows that occur in the picture."""
    x = 24.0
    shown = {_mark_of(note) for note in picture.timeline.notes if note.kind == "event" and note.node in picture.rows}
    for name in _MARKS:
        if name in shown:
            yield _draw_mark(name, (x, 62))
            yield text(x + 10, 66, name)
            x += 28 + 7.2 * len(name)
    if has_arrows:
        yield _arrow((x, 62), (x + 26, 62))
        yield text(x + 32, 66, "arrives")
        yield from _stub((x + 94, 55), 12.0, is_lost=True)
        yield text(x + 104, 66, "is lost")


def _legend_of_calls(y: float) -> Iterator[str]:
    yield text(20, y, "Attempts are above a line, handlers below:", fill=PALE)
    for index, (outcome, look) in enumerate(_BARS.items()):
        yield element("rect", x=300 + 80 * index, y=y - 7, width=16, height=5, **look)
        yield text(322 + 80 * index, y, outcome, fill=PALE)


def _bands(picture: _Picture) -> Iterator[str]:
    """Yield a background for each period in which a node is cut off, down or paused, with a label if that fits."""
    scale = picture.scale
    nodes = list(picture.rows)
    bands = [
        (start, end, node, f"cut off from {', '.join(others)}", _CUT)
        for start, end, node, others in cuts(picture.timeline.faults, nodes)
    ]
    bands += [
        (start, end, node, state, _DOWN)
        for node in nodes
        for start, end, state in _states(node, picture)
        if state != "running"
    ]
    for start, end, node, words, fill in bands:
        left = scale(max(start, scale.start))
        right = scale(min(end, scale.end))
        top = picture.rows[node] - picture.height / 2 + 2
        if right - left >= 1:
            yield element("rect", x=left, y=top, width=right - left, height=picture.height - 4, fill=fill, title=words)
        if right - left > _LETTER_WIDTH * len(words) + 4:
            yield text(left + 4, top + 11, words, size=10, fill=PALE)


def _draw_calls(spans: Sequence[CallSpan], picture: _Picture) -> Iterator[str]:
    """Yield a bar for each attempt and handler, and a line from each attempt to its handler."""
    scale = picture.scale
    labels: dict[float, list[tuple[float, float]]] = {}  # The left and right ends of the labels, by the y of the bar.
    bars: list[str] = []
    # Repeated and failed calls come first, so that they are within the limit and get the room for labels.
    by_importance = sorted(spans, key=lambda span: (not span.is_repeated, span.outcome == "result"))
    for span in by_importance[:_MAX_ARROWS]:
        first = span.entries[0]
        # A span whose end is not in the trace is not unusual: it was merely still running when the trace ended.
        is_unusual = span.is_repeated or (span.outcome != "result" and span.end < math.inf)
        x = scale(first.at)
        y = picture.rows[first.node] + (7 if span.is_handler else -12)  # Below or above the lifeline.
        # For a handler, `span.caller` is the entry with which its attempt began, in the row of the calling node.
        if span.caller is not None and span.caller.node in picture.rows:
            origin = scale(span.caller.at), picture.rows[span.caller.node] - 7
            yield line(origin, (x, y), stroke=_ARRIVES, stroke_opacity=0.9 if is_unusual else 0.2)
        width = max(scale(min(span.end, scale.end)) - x, 3.0)
        bars.append(element("rect", x=x, y=y, width=width, height=5, title=_title(span.entries), **_BARS[span.outcome]))
        if not is_unusual:
            continue

        # Label the bar with its method and arguments, unless that would overlap another label.
        words = first.what.partition(" ")[2][:50]  # The entry's text without its first word, such as "calls".
        if span.is_repeated:
            words += ", served more than once"
        right = min(x + 3 + _LETTER_WIDTH * len(words), _WIDTH)
        left = right - _LETTER_WIDTH * len(words)
        taken = labels.setdefault(y, [])
        if all(right < start or end < left for start, end in taken):
            taken.append((left, right))
            bars.append(text(left, y + (17 if span.is_handler else -4), words, size=10, fill=_LOST))
    yield from reversed(bars)  # This puts the unusual bars on top.


def _lifelines(picture: _Picture) -> Iterator[str]:
    """Yield the name and the lifeline of each node."""
    for node, y in picture.rows.items():
        shown = node if len(node) <= 14 else f"{node[:13]}…"
        yield text(_LEFT - 10, y + 4, shown, anchor="end", title=node if shown != node else "")
        for start, end, state in _states(node, picture):
            yield line((picture.scale(start), y), (picture.scale(end), y), stroke=_QUIET, **_LIFELINES[state])


def _states(node: str, picture: _Picture) -> Iterator[tuple[float, float, str]]:
    """Yield the periods in which a node was running, down or paused, as (start, end, state)."""
    state = "running"
    since = picture.scale.start
    for note in picture.timeline.faults:
        new_state = _CHANGES.get(host_action(note))
        if new_state is not None and note.node == node and note.at <= picture.scale.end:
            if note.at > since:  # A fault before the left edge only determines the first state.
                yield since, note.at, state
                since = note.at
            state = new_state
    yield since, picture.scale.end, state


def _draw_messages(bundle: Sequence[Flight], picture: _Picture) -> Iterator[str]:
    """Draw one arrow or stub for a bundle of messages. A node without a row is placed at the bottom."""
    flight = bundle[0]
    title = _title(bundle)
    start = picture.scale(flight.first), picture.rows.get(flight.message.source, picture.bottom)
    end_y = picture.rows.get(flight.message.destination, picture.bottom)
    if flight.ended is not None and not flight.is_lost:
        yield _arrow(start, (picture.scale(flight.ended), end_y), title)
    else:  # The message is lost, or is still on its way when the trace ends.
        length = math.copysign(_STUB * picture.height, end_y - start[1])  # It points towards the receiver's row.
        yield from _stub(start, length, is_lost=flight.is_lost, title=title)


def _arrow(start: _Point, end: _Point, title: str = "") -> str:
    return line(start, end, stroke=_ARRIVES, stroke_opacity=0.7, marker_end="url(#arrow)", title=title)


def _stub(start: _Point, length: float, *, is_lost: bool, title: str = "") -> Iterator[str]:
    """Yield a short vertical line for a message that does not arrive, and a cross if the message is lost."""
    x = start[0]
    y = start[1] + length
    yield line(start, (x, y), stroke=_LOST if is_lost else _ARRIVES, stroke_dasharray="4 2", title=title)
    if is_lost:
        cross = f"M{x - 3:.1f} {y - 3:.1f}l6 6m0 -6l-6 6"
        yield element("path", d=cross, stroke=_LOST, stroke_width=1.5, title=title)


def _title(what: Sequence[Flight | TraceEntry]) -> str:
    """Return a tooltip with a line for each entry, up to a limit."""
    more = [f"and {len(what) - _MAX_TITLE} more"] if len(what) > _MAX_TITLE else []
    return "\n".join([*(str(entry).strip() for entry in what[:_MAX_TITLE]), *more])


def _mark_of(note: TraceEntry) -> str:
    """Return the key of an event in ``_MARKS``."""
    return note.word if note.word in _MARKS else "other events"


def _draw_mark(name: str, place: _Point, title: str = "") -> str:
    return element("path", transform=f"translate({place[0]:.1f} {place[1]:.1f})", title=title, **_MARKS[name])


def _draw_events(picture: _Picture) -> Iterator[str]:
    """Yield the marks of membership events. Equal marks at the same position are drawn once."""
    events = (note for note in picture.timeline.notes if note.kind == "event" and note.node in picture.rows)
    for notes in grouped(events, lambda note: (note.node, _mark_of(note), picture.scale(note.at) // _COLUMN)):
        place = picture.scale(notes[0].at), picture.rows[notes[0].node]
        yield _draw_mark(_mark_of(notes[0]), place, _title(notes))


def _draw_faults(faults: Sequence[Sequence[TraceEntry]], picture: _Picture) -> Iterator[str]:
    """Draw a numbered line at each moment with faults, and a triangle at the row of each node that has a fault.

    ``faults`` has a group of entries for each moment. Moments that are too close for separate lines share a line.
    """
    numbered = [(number, note) for number, notes in enumerate(faults, 1) for note in notes]
    free_from = 0.0  # A number further left than this would overlap the previous number.
    for column in grouped(numbered, lambda pair: picture.scale(pair[1].at) // _COLUMN):
        number, first = column[0]
        notes = [note for _, note in column]
        x = picture.scale(first.at)
        title = _title(notes)
        yield line((x, _TOP - 8), (x, picture.bottom), stroke_dasharray="3 3", title=title)
        if x >= free_from:
            yield text(x, _TOP - 12, str(number), anchor="middle", title=title)
            free_from = x + 8 + 7 * len(str(number))
        for of_node in grouped((note for note in notes if note.node in picture.rows), lambda note: note.node):
            triangle = f"M{x - 4:.1f} {picture.rows[of_node[0].node] - 9:.1f}h8l-4 8z"
            yield element("path", d=triangle, fill=INK, title=_title(of_node))


def _list_faults(faults: Sequence[Sequence[TraceEntry]], top: float) -> Iterator[str]:
    """Yield the list below the picture, with a line for each numbered moment."""
    for number, notes in enumerate(faults[:_MAX_FAULT_LINES], 1):
        words = "; ".join(f"{note.node} {note.what}" for note in notes[:_MAX_TITLE])
        if len(notes) > _MAX_TITLE:
            words += f"; and {len(notes) - _MAX_TITLE} more"
        shown = words if len(words) <= 150 else f"{words[:149]}…"
        at = f"{number}. {notes[0].at:.3f}  "
        yield text(20, top + 16 * (number - 1), at + shown, title=words if shown != words else "")
    if len(faults) > _MAX_FAULT_LINES:
        yield text(20, top + 16 * _MAX_FAULT_LINES, f"and {len(faults) - _MAX_FAULT_LINES} more")
