"""Formats the lines that ``summary.py`` chooses. A *clue* is a word from the error, which shortening must keep."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Container, Mapping, Sequence
from itertools import groupby, permutations

import attrs

from .calls import TracedCall
from .clues import WORD, is_id
from .faults import FaultsInEffect
from .fields import Link
from .trace import TraceEntry, link_change, step_action

_MAX_ENTRY = 200
_MAX_ARGUMENTS = 150
_MAX_OUTCOME = 90
_MAX_METHODS = 10
_EVENT_WORDS = 2
"""The summary shows the class of a membership event and its node, but not the boot id, incarnation and state."""
_QUOTED_FIELD = re.compile(r"(?<=[{ ])'([A-Za-z_]+)': ")
"""The name of a field in the repr of a value, which needs no quotes."""


def entry_line(entry: TraceEntry, clues: Collection[str]) -> str:
    """Return the line of one entry."""
    text = entry.what
    if entry.kind == "event":
        text = " ".join(text.split()[:_EVENT_WORDS])
    return str(attrs.evolve(entry, what=_shortened(text, _MAX_ENTRY, clues)))


def call_line(call: TracedCall, clues: Collection[str], shown: Container[int]) -> str:
    """Return the line that shows a whole call. ``shown`` has the indices of all lines of the report."""
    entry = call.steps[call.index]
    text = f"{call.method}({_shortened(call.arguments, _MAX_ARGUMENTS, clues)})"
    if call.starts:
        caller = f" for {call.caller}" if call.caller else ""
        text = f"{step_action(entry)} {text}{caller} -> {_shortened(call.outcome, _MAX_OUTCOME, clues)}"
    else:
        text = f"calls {text} at {call.destination or 'no worker'}"
    return str(attrs.evolve(entry, what="; ".join([text, *call.remarks(shown)])))


def method_lines(calls: Sequence[TracedCall], parameters: Mapping[str, Sequence[str]], until: str) -> list[str]:
    """Return a line for each method, with its parameters and the number of its calls. ``until`` ends the heading."""
    counts = Counter(call.method for call in calls)
    failures = Counter(call.method for call in calls if call.failure)
    lines = []
    for method, count in counts.most_common(_MAX_METHODS):
        names = ", ".join(parameters.get(method, ["..."]))
        failed = f", {failures[method]} failed" if failures[method] else ""
        lines.append(f"{count:10}  {'call ' if count == 1 else 'calls'} of {method}({names}){failed}")
    if len(counts) > _MAX_METHODS:
        lines.append(f"{'':10}  and calls of {len(counts) - _MAX_METHODS} more methods")
    return [f"Calls{until}:", *lines] if lines else []


def fault_line(faults: Sequence[TraceEntry]) -> str:
    """Join simultaneous faults, as in ``a crashes; b crashes``. Links with the same change are listed together."""
    first = faults[0]
    has_one_node = all(fault.node == first.node for fault in faults)
    parts = []
    for shared_change, group in groupby(faults, key=_change_of_one_link):
        if shared_change is None:
            parts += [_fault_text(fault, needs_node=not has_one_node) for fault in group]
            continue
        operation, value = shared_change
        changes = filter(None, map(link_change, group))
        links = [change.sole_link for change in changes if change.sole_link]
        parts.append(f"{operation} {_links(links)}{_new_value(value)}")
    return entry_line(TraceEntry(first.at, first.node if has_one_node else "cluster", "; ".join(parts)), ())


def omission_line(n_faults: int, in_effect: FaultsInEffect | None) -> str:
    """Return the line that stands for faults which are not shown. It lists the faults that are in effect after them."""
    text = "1 fault is not shown" if n_faults == 1 else f"{n_faults} faults are not shown"
    if in_effect is not None:
        states = {
            "down": ", ".join(sorted(in_effect.down)),
            "paused": ", ".join(sorted(in_effect.paused)),
            "cut": _links(sorted(in_effect.cut)),
            "held": _links(sorted(in_effect.held)),
        }
        listed = "; ".join(f"{state}: {which}" for state, which in states.items() if which)
        text += f"; now {listed or 'nothing is down, paused or cut'}"
    return f"{'...':>10}  {'':12} {_shortened(text, _MAX_ENTRY, ())}"


def _change_of_one_link(fault: TraceEntry) -> tuple[str, str] | None:
    """Return the operation and the new value if a fault changes exactly one link, and otherwise None."""
    change = link_change(fault)
    if change is None or change.sole_link is None:
        return None
    return change.operation, change.value


def _fault_text(fault: TraceEntry, *, needs_node: bool) -> str:
    change = link_change(fault)
    if change is not None and change.value:
        return fault.what.removesuffix(f" is {change.value}") + _new_value(change.value)
    return f"{fault.node} {fault.what}" if needs_node and fault.node != "network" else fault.what


def _new_value(value: str) -> str:
    """Return the end of the text of a change. Of a ``Latency``, only the median is worth its room."""
    first_field = value.partition(",")[0]
    if first_field.startswith("Latency(median="):
        return f" is {first_field.removeprefix('Latency(median=')} s"
    return f" is {value}" if value else ""


def _links(links: Sequence[Link]) -> str:
    nodes = sorted({node for link in links for node in link})
    if links and set(links) == set(permutations(nodes, 2)):
        return f"between {', '.join(nodes)}"
    texts = []
    unlisted = dict.fromkeys(links)
    for source, destination in links:
        if (source, destination) in unlisted:
            has_reverse = (destination, source) in unlisted
            unlisted.pop((destination, source), None)
            texts.append(f"{source} {'<->' if has_reverse else '->'} {destination}")
    return ", ".join(texts)


def _shortened(text: str, most: int, clues: Collection[str]) -> str:
    """Shorten a text to about ``most`` characters. Keep its beginning, its end, and the first clue between them."""
    text = _QUOTED_FIELD.sub(r"\1: ", text)
    if len(text) <= most:
        return text
    quarter = most // 4
    end = len(text) - quarter
    for word in WORD.finditer(text):
        is_cut_out = word.end() > 3 * quarter and word.start() < end
        if is_cut_out and word[0] in clues and is_id(word[0]):
            around = text[word.start() - quarter // 2 : min(word.end() + quarter, end)]
            return f"{text[: 2 * quarter]}...{around}...{text[end:]}"
    return f"{text[: 3 * quarter]}...{text[end:]}"
