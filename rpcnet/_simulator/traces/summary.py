"""Chooses the few entries of a trace that are most likely to explain why a test has failed.

A trace has thousands of entries. ``rpcnet.testing.run`` adds about two dozen of them to the error, under "What
happened". The main clue is the message of the error: if an assertion mentions ``order-17``, the calls with that
argument matter. Such a word is called an *identifier* here.

Entries are chosen by priority, and then shown in the order of time. ``_candidates`` lists the priorities. Each priority
has a quota of lines, so that a flood of one kind does not hide the others. The entries of one call are chosen together.

Most functions refer to an entry by its index in the list ``entries``. An entry of a call is recognized by its first
word: the caller "calls", and then "gets" a result or "fails"; the server "serves", and then "returns" a result or
"answers" with an error.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain

from .trace import TraceEntry

MAX_LINES = 24
_MAX_WIDTH = 140
_MAX_MENTIONS = 16
"""An identifier that occurs in more entries than this is too common to be a clue."""
_MAX_OF_CALL = 8
"""The maximum number of entries that are chosen along with an entry of the same call."""
_WORD = re.compile(r"\w+(?:[-/]\w+)*")
_NOISE = re.compile(r" boot=\d+ inc=\d+ \w+")
"""The part of a membership event that the summary leaves out."""
_TELLING_EVENTS = ("NodeFailed", "NodeLeft", "NodeReplaced", "NodeRecovered", "PartitionDetected")


def summary(trace: Iterable[TraceEntry], message: str) -> list[str]:
    """Return a heading and at most ``MAX_LINES`` entries as lines, given the message of the failure.

    The result is empty if no entry is worth showing.
    """
    entries = [entry for entry in trace if entry.message is None]  # Datagrams are never shown.
    chosen: set[int] = set()
    for quota, groups in _candidates(entries, message):
        most = min(len(chosen) + quota, MAX_LINES)
        for group in groups:
            if len(more := chosen.union(group)) <= most:
                chosen = more
    lines = [_NOISE.sub("", str(entries[place])) for place in sorted(chosen)]
    heading = f"{len(chosen)} of the {len(entries)} entries of the trace:"
    return [heading, *(line if len(line) <= _MAX_WIDTH else f"{line[:_MAX_WIDTH]}..." for line in lines)] * bool(lines)


def _candidates(entries: Sequence[TraceEntry], message: str) -> Iterator[tuple[int, Iterable[list[int]]]]:
    """Yield quotas of lines, each with groups of places in the trace; the most important first."""
    calls: dict[int, list[int]] = {}
    kinds: dict[str, list[int]] = {"call": [], "log": [], "fault": [], "event": [], "gap": []}
    for place, entry in enumerate(entries):
        kinds[entry.kind].append(place)
        if entry.kind == "call":
            calls.setdefault(entry.cause, []).append(place)

    def whole(places: Iterable[int]) -> Iterator[list[int]]:
        for place in places:
            yield [place, *calls[entries[place].cause][:_MAX_OF_CALL]] if entries[place].kind == "call" else [place]

    details = sorted(kinds["call"] + kinds["log"])
    faults = [entries[place].at for place in kinds["fault"][-MAX_LINES:]]
    yield 9, whole([place for place in details if entries[place].word == "raises"][-1:])
    yield 8, whole(reversed(kinds["fault"]))
    yield 12, _races(entries, calls.values(), message)
    yield 10, whole(_mentioned(entries, details, message))
    ranks = {places[0]: _strangeness([entries[place] for place in places]) for places in calls.values()}
    yield 8, whole(sorted(filter(ranks.get, ranks), key=lambda place: -ranks[place]))
    events = {entries[place].what: place for place in reversed(kinds["event"])}  # the first node that saw each
    yield 3, whole(place for place in sorted(events.values()) if entries[place].word in _TELLING_EVENTS)
    near = sorted(kinds["log"], key=lambda at: min((abs(entries[at].at - t) for t in faults), default=-at))
    yield 6, whole(near)
    yield 4 if faults else MAX_LINES, whole(reversed(details[-MAX_LINES:]))


def _identifiers(message: str) -> list[str]:
    return [word for word in _WORD.findall(message.partition("\n")[0]) if not word.isalpha() or f"'{word}'" in message]


def _races(entries: Sequence[TraceEntry], calls: Iterable[list[int]], message: str) -> list[list[int]]:
    """Return each request with the calls that overtook it; first those that share the most words with a message."""
    wanted = set(_identifiers(message))
    served = []
    for places in calls:
        steps = [place for place in places if entries[place].word in ("calls", "fails", "serves")]
        served += [(place, sorted({*steps[:2], place})) for place in steps if entries[place].word == "serves"]
    latest: dict[str, dict[str, list[int]]] = {word: {} for word in wanted}  # the steps of a call, by word and method
    races = []
    for place, steps in sorted(served):
        method, _, arguments = entries[place].what.partition("(")
        words = _WORD.findall(arguments)
        names = [word for word in words if not word.isdigit() and word in wanted]  # numbers often agree by chance
        for word in names or wanted.intersection(words[:1]):
            if rivals := [other for other in latest[word].values() if other[0] > steps[0]]:
                races.append((-len(wanted.intersection(words)), [*steps, *chain(*rivals[:2])]))
            latest[word][method] = max(steps, latest[word].get(method, steps))
    return [places for _, places in sorted(races)]


def _mentioned(entries: Sequence[TraceEntry], places: Sequence[int], message: str) -> Iterable[int]:
    """Return the entries that share a rare word with the first line of a message, in the order of its words."""
    found: dict[str, list[int]] = {word: [] for word in _identifiers(message)}
    for place in places:
        for word in found.keys() & _WORD.findall(entries[place].what):
            found[word].append(place)
    return chain.from_iterable(each for each in found.values() if len(each) <= _MAX_MENTIONS)


def _strangeness(call: Sequence[TraceEntry]) -> int:
    """Return how unusual a call is, given its entries; 0 if it simply succeeded."""
    words = Counter(entry.word for entry in call)
    started = words["serves"] + words["runs"]
    if started > 1:
        return 4
    if started > words["returns"] + words["answers"]:
        return 3
    return 1 + bool(words["returns"]) if words["fails"] or words["finds"] else 0
