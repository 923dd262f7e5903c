"""Formats the lines that ``summary.py`` chooses. A *clue* is a word from the error, which shortening must keep."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from itertools import groupby, permutations
from typing import TypeAlias

import attrs

from .calls import TracedCall
from .trace import TraceEntry

Line: TypeAlias = Callable[[], str]
"""Returns the text of a line. Most candidates for a line are never chosen, so they are formatted late."""

WORD = re.compile(r"\w+(?:[-/.]\w+)*")
_MAX_ENTRY = 200
_MAX_ARGUMENTS = 150
_MAX_OUTCOME = 90
_MAX_METHODS = 10
_MAX_SMALL_DIGITS = 3
_NOISE = re.compile(r" boot=\d+ inc=\d+ \w+")
"""The part of a membership event that the summary leaves out."""
_QUOTED_FIELD = re.compile(r"(?<=[{ ])'([A-Za-z_]+)': ")
_LATENCY = re.compile(r"Latency\(median=([^,]+),[^)]*\)")
_LINK = re.compile(r"(\w+) (\S+) -> (\S+)((?: is .*)?)")
"""A fault of one link: the operation, the source, the destination, and the new value if there is one."""


def is_id(clue: str) -> bool:
    """Return whether a clue identifies something by itself. A small number does not, because it may agree by chance."""
    return not clue.isdigit() or len(clue) > _MAX_SMALL_DIGITS


def entry_line(entry: TraceEntry, clues: Collection[str]) -> str:
    """Return the line of one entry."""
    return str(attrs.evolve(entry, what=_shortened(_NOISE.sub("", entry.what), _MAX_ENTRY, clues)))


def call_line(call: TracedCall, clues: Collection[str]) -> str:
    """Return the line that shows a whole call."""
    entry = call.steps[call.index]
    text = f"{call.method}({_shortened(call.arguments, _MAX_ARGUMENTS, clues)})"
    if call.starts:
        caller = f" for {call.caller}" if call.caller else ""
        text = f"{entry.word} {text}{caller} -> {_shortened(call.outcome, _MAX_OUTCOME, clues)}"
    else:
        text = f"calls {text} at {call.destination or 'no worker'}"
    return str(attrs.evolve(entry, what="; ".join([text, *call.remarks()])))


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


def fault_lines(entries: Sequence[TraceEntry]) -> dict[int, Line]:
    """Return one line for all faults of each instant, by the index of the first of these faults."""
    indices = [index for index, entry in enumerate(entries) if entry.kind == "fault"]
    lines: dict[int, Line] = {}
    for _, group in groupby(indices, key=lambda index: round(entries[index].at, 6)):
        simultaneous = list(group)
        lines[simultaneous[0]] = partial(_fault_line, [entries[index] for index in simultaneous])
    return lines


def _fault_line(faults: Sequence[TraceEntry]) -> str:
    """Join simultaneous faults, as in ``a crashes; b crashes``. Links with the same change are listed together."""
    first = faults[0]
    has_one_node = all(fault.node == first.node for fault in faults)
    parts: list[tuple[str, str, list[tuple[str, str]]]] = []  # The text before the links, after them, and the links.
    for fault in faults:
        link = _LINK.fullmatch(fault.what) if fault.node == "network" else None
        if link is None:
            is_named = has_one_node or fault.node == "network"
            parts.append((fault.what if is_named else f"{fault.node} {fault.what}", "", []))
        elif parts and parts[-1][2] and parts[-1][:2] == (link[1], link[4]):
            parts[-1][2].append((link[2], link[3]))
        else:
            parts.append((link[1], link[4], [(link[2], link[3])]))
    what = "; ".join(f"{before} {_links(links)}{after}" if links else before for before, after, links in parts)
    what = _LATENCY.sub(r"\1 s", what)
    return entry_line(TraceEntry(first.at, first.node if has_one_node else "cluster", what), ())


def _links(links: Sequence[tuple[str, str]]) -> str:
    nodes = sorted({node for link in links for node in link})
    if set(links) == set(permutations(nodes, 2)):
        return f"between {', '.join(nodes)}"
    return ", ".join(f"{source} -> {destination}" for source, destination in links)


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
