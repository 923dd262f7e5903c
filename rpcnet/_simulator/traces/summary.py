"""Chooses the few entries of a trace that are most likely to explain why a test has failed.

A trace has thousands of entries. ``rpcnet.testing.run`` adds about two dozen of them to the error, under "What
happened". The main clue is the message of the error: if an assertion mentions ``order-17``, the calls with that
argument matter. Such a word is called an *identifier* here.

Entries are chosen by priority, and then shown in the order of time. ``_candidates`` lists the priorities. Each priority
has a quota of lines, so that a flood of one kind does not hide the others. The entries of one call are chosen together.

Most functions refer to an entry by its index in the list ``entries``. An entry of a call is recognized by its first
word: the caller "calls", and then "gets" a result or "fails"; the server "serves", and then "returns" a result or
"answers" with an error. A periodic method "runs" instead of being served, a caller that has to wait "finds" no free
worker, and "raises" reports an exception.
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
"""The membership events that are worth a line in the summary."""


def summary(trace: Iterable[TraceEntry], message: str) -> list[str]:
    """Return a heading and at most ``MAX_LINES`` entries as lines, given the message of the failure.

    The result is empty if no entry is worth showing.
    """
    entries = [entry for entry in trace if entry.message is None]  # Datagrams are never shown.
    chosen: set[int] = set()
    for quota, groups in _candidates(entries, message):
        limit = min(len(chosen) + quota, MAX_LINES)
        for group in groups:
            with_group = chosen.union(group)
            if len(with_group) <= limit:  # A group is taken completely or not at all.
                chosen = with_group
    if not chosen:
        return []
    lines = [_NOISE.sub("", str(entries[index])) for index in sorted(chosen)]
    heading = f"{len(chosen)} of the {len(entries)} entries of the trace:"
    return [heading, *(line if len(line) <= _MAX_WIDTH else f"{line[:_MAX_WIDTH]}..." for line in lines)]


def _candidates(entries: Sequence[TraceEntry], message: str) -> Iterator[tuple[int, Iterable[list[int]]]]:
    """Yield the priorities, the highest first. Each is a quota of lines, and groups of entries to fill it with."""
    calls: dict[int, list[int]] = {}  # The entries of each call, by the number of the call.
    by_kind: dict[str, list[int]] = {"call": [], "log": [], "fault": [], "event": [], "gap": []}
    for index, entry in enumerate(entries):
        by_kind[entry.kind].append(index)
        if entry.kind == "call":
            calls.setdefault(entry.cause, []).append(index)
    calls_and_log = sorted(by_kind["call"] + by_kind["log"])
    fault_times = [entries[index].at for index in by_kind["fault"][-MAX_LINES:]]

    def grouped(indices: Iterable[int]) -> Iterator[list[int]]:
        """Yield a group for each entry: the entry alone, or together with the other entries of its call."""
        for index in indices:
            if entries[index].kind == "call":
                yield [index, *calls[entries[index].cause][:_MAX_OF_CALL]]
            else:
                yield [index]

    # Each `yield` is one priority, and its number is the quota of lines. The highest priorities are the last
    # exception, and then the faults, the latest first.
    exceptions = [index for index in calls_and_log if entries[index].word == "raises"]
    yield 9, grouped(exceptions[-1:])
    yield 8, grouped(reversed(by_kind["fault"]))

    # Entries with an identifier from the message, and among them first the calls that were served out of order.
    yield 12, _races(entries, calls.values(), message)
    yield 10, grouped(_mentioned(entries, calls_and_log, message))

    # Unusual calls, the strangest first. Each call is represented by its first entry.
    strangeness = {steps[0]: _strangeness([entries[index] for index in steps]) for steps in calls.values()}
    unusual = [index for index, rank in strangeness.items() if rank > 0]
    yield 8, grouped(sorted(unusual, key=lambda index: -strangeness[index]))

    # Membership events. Many nodes report the same event, and only the earliest report is wanted. A dict keeps the last
    # value for each key, so go through the reports backwards.
    first_reports = {entries[index].what: index for index in reversed(by_kind["event"])}
    yield 3, grouped(index for index in sorted(first_reports.values()) if entries[index].word in _TELLING_EVENTS)

    def distance_to_fault(index: int) -> float:
        """Return the seconds between an entry and the nearest fault. Without faults, later entries count as nearer."""
        return min((abs(entries[index].at - at) for at in fault_times), default=-index)

    # The log around the faults, and finally the end of the run.
    yield 6, grouped(sorted(by_kind["log"], key=distance_to_fault))
    quota = 4 if fault_times else MAX_LINES  # Without faults, the end of the run may fill all remaining lines.
    yield quota, grouped(reversed(calls_and_log[-MAX_LINES:]))


def _identifiers(message: str) -> list[str]:
    """Return the words in the first line of a message that look like data: they are quoted, or not only letters."""
    first_line = message.partition("\n")[0]
    return [word for word in _WORD.findall(first_line) if not word.isalpha() or f"'{word}'" in message]


def _races(entries: Sequence[TraceEntry], calls: Iterable[list[int]], message: str) -> list[list[int]]:
    """Find *races*: requests that were overtaken by a later call with the same identifier among its arguments.

    For example, ``put('k1', 1)`` is delayed, and is served after the later ``put('k1', 2)``. Each returned group has
    the *steps*, the indices of the entries, of the late request and of up to two calls that overtook it. The groups
    whose late request has the most identifiers of the message come first.
    """
    identifiers = set(_identifiers(message))

    # For each start of a handler, collect the steps to show: the first two steps of its call, and the start itself. For
    # a late request, these are typically "calls", then "fails" because the caller has given up, and finally "serves".
    handler_starts = []
    for call in calls:
        steps = [index for index in call if entries[index].word in ("calls", "fails", "serves")]
        starts = [index for index in steps if entries[index].word == "serves"]
        handler_starts += [(start, sorted({*steps[:2], start})) for start in starts]

    # Indices follow the order of time, so `steps[0]`, the entry "calls", says when a call was sent.
    # `newest[identifier][method]` has the steps of the call that was sent last, among the calls served so far.
    newest: dict[str, dict[str, list[int]]] = {identifier: {} for identifier in identifiers}
    races = []  # Pairs of a sort key and a group.
    # Go through the handlers in the order in which they started.
    for index, steps in sorted(handler_starts):
        method, _, arguments = entries[index].what.partition("(")
        # The keys are the identifiers of the message among the arguments of this call.
        words = _WORD.findall(arguments)
        keys = [word for word in words if word in identifiers and not word.isdigit()]
        if not keys and words and words[0] in identifiers:
            keys = words[:1]  # Numbers often agree by chance, so a number only counts as the first argument.
        # The call was overtaken if a call with the same key was sent later, but has been served already. That call
        # may be of any method, as `delete('k1')` may overtake `put('k1', 1)`.
        for key in keys:
            sent_later = [other_steps for other_steps in newest[key].values() if other_steps[0] > steps[0]]
            if sent_later:
                n_shared = len(identifiers.intersection(words))
                race_steps = [*steps, *chain(*sent_later[:2])]
                races.append((-n_shared, race_steps))  # The minus sorts the best race first.
            previous_steps = newest[key].get(method, steps)
            newest[key][method] = max(steps, previous_steps)  # Lists compare by their first step: when they were sent.
    return [group for _, group in sorted(races)]


def _mentioned(entries: Sequence[TraceEntry], indices: Sequence[int], message: str) -> Iterable[int]:
    """Return the entries among ``indices`` that contain a rare identifier of a message, identifier by identifier."""
    mentions: dict[str, list[int]] = {identifier: [] for identifier in _identifiers(message)}
    for index in indices:
        for identifier in mentions.keys() & _WORD.findall(entries[index].what):
            mentions[identifier].append(index)
    return chain.from_iterable(group for group in mentions.values() if len(group) <= _MAX_MENTIONS)


def _strangeness(call: Sequence[TraceEntry]) -> int:
    """Return how unusual a call is, given its entries; 0 if it simply succeeded."""
    words = Counter(entry.word for entry in call)
    handlers_started = words["serves"] + words["runs"]
    handlers_finished = words["returns"] + words["answers"]
    has_failed = words["fails"] > 0 or words["finds"] > 0  # The latter is "finds no free worker".
    if handlers_started > 1:
        return 4  # The call was served twice.
    if handlers_started > handlers_finished:
        return 3  # A handler was cancelled, or has never finished.
    if has_failed and words["returns"]:
        return 2  # The caller saw a failure, but a handler has succeeded.
    if has_failed:
        return 1
    return 0
