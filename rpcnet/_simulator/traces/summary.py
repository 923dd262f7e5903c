"""Chooses the lines of a trace that are most likely to explain why a test has failed.

A trace has thousands of entries. ``rpcnet.testing.run`` adds a few dozen lines to the error, under "What happened".
They are found in three stages:

1. The *clues* are the words in the message of the error that look like data, such as ``order-17``. The calls and the
   lines of the log that contain a clue are chosen first.
2. The times of those lines, and of the failure itself, are the *anchors*. The story has probably happened there.
3. The remaining lines go to what is nearest to an anchor: faults, unusual calls, the log, and the calls of each method.
   All methods get the same share. So the calls of a rare method, such as votes, reach far back, and heartbeats do not.

``summary`` lists these priorities. Each has a quota of lines, so that a flood of one kind does not hide the others.
Nothing here knows any protocol. ``clues.py`` finds the clues, and ``calls.py`` joins the entries of a call into one
line. Wherever faults are left out, an additional line says so, because the reader would take a repaired link for cut.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import chain, islice, zip_longest
from typing import TypeAlias

from .calls import UNFINISHED, TracedCall, folded, is_cancellation, traced_calls
from .clues import Clues, contains, is_id
from .faults import FaultsInEffect, ends_process, hosts_in, simultaneous_faults
from .summary_lines import call_line, entry_line, fault_line, method_lines, omission_line
from .timeline_drawing import grouped
from .trace import TraceEntry, step_action

Line: TypeAlias = Callable[[], str]
"""Returns the text of a line. Most candidates for a line are never chosen, so they are formatted late."""
Lines: TypeAlias = dict[int, Line]
"""Lines of the report, by the index of the entry at whose place each line is shown."""

MAX_LINES = 60
_MAX_MENTIONS = 16
"""A number that occurs in more calls than this is not rare."""
_MAX_OVERTAKEN = 16
"""How many calls before a late request are searched for the calls that have overtaken it."""
_LEAD_IN = 1.0
"""The calls of a frequent method are shown from this many seconds before the first anchor."""
_MAX_STEPS = 8
"""The maximum number of lines for a call that is shown step by step."""
_AFTERMATH = 4.0
"""What follows an anchor cannot have caused it, so it counts as this many times further away."""
_TELLING_EVENTS = ("NodeFailed", "NodeLeft", "NodeReplaced", "NodeRecovered", "PartitionDetected")
"""The membership events that are worth a line in the summary."""


def summary(
    trace: Iterable[TraceEntry],
    message: str,
    *,
    parameters: Mapping[str, Sequence[str]] | None = None,
    failed_at: float | None = None,
    raised_at: float | None = None,
) -> list[str]:
    """Return a line for each method, a heading, and at most ``MAX_LINES`` lines of the trace; empty if there are none.

    Args:
        trace: the trace of the run.
        message: the message of the error.
        parameters: the names of the parameters of each method.
        failed_at: the time at which the invariant was broken, if that is known to be before the end of the run.
        raised_at: the time at which the error was raised, if that is known.
    """
    parameters = parameters or {}
    entries = [entry for entry in trace if entry.message is None]  # Datagrams are never shown.
    story = _Story(_without_cleanup(entries, raised_at), message, failed_at)
    story.take(_MAX_STEPS + 1, story.exception())
    story.with_clues |= story.take(12, story.races())
    story.with_clues |= story.take(22, story.mentions())
    story.set_anchors()
    story.take(4, story.faults_of_servers())
    story.take(12, story.faults_between_lines())
    story.take(4, story.faults())
    story.take(8, story.unusual_calls())
    story.take(8, story.log())
    story.take(14, story.calls_of_each_method())
    story.take(3, story.events())
    if not story.with_clues:  # Without a clue, any part of the run may matter.
        story.take(MAX_LINES, _interleaved([story.log(), story.calls_of_each_method(), story.faults()]))
    story.take(10, story.faults_between_lines())
    if not story.chosen:
        return []
    until = "" if failed_at is None else f" until {failed_at:.4f}"
    starred = story.starred(parameters)
    legend = " (* has a value from the error)" if starred else ""
    heading = f"Selected from the trace{until}{legend}:"
    return [*method_lines(story.all_calls, parameters, until), heading, *story.lines(starred)]


class _Story:
    """The lines that are chosen so far. Most methods yield candidates, the best first, for :meth:`take`."""

    def __init__(self, entries: Sequence[TraceEntry], message: str, failed_at: float | None) -> None:
        self.chosen: Lines = {}
        self.with_clues: set[int] = set()
        """The indices of the lines that were chosen for their clues."""
        # Nothing after the failure is chosen. But a call that began before the failure is shown with its outcome.
        n_relevant = _count_until_failure(entries, failed_at)
        self.all_calls = [call for call in traced_calls(entries) if call.index < n_relevant]
        entries = self._entries = entries[:n_relevant]
        self._calls = folded(self.all_calls, entries)
        self._log = [index for index, entry in enumerate(entries) if entry.kind == "log"]
        self._faults = simultaneous_faults(entries)
        self._clues = Clues(message, {entry.node for entry in entries})
        self._calls_by_clue = {clue: self._calls_with(clue) for clue in self._clues.words}
        n_calls = Counter(call.method for call in self.all_calls)
        most_calls = max(n_calls.values(), default=0)
        self._rare_methods = {method for method, count in n_calls.items() if 2 * count <= most_calls}
        self._anchors = [] if failed_at is None else [failed_at]

    def take(self, quota: int, candidates: Iterable[Lines]) -> set[int]:
        """Add up to ``quota`` lines, and return their indices. A candidate is taken completely or not at all."""
        before = set(self.chosen)
        limit = min(len(self.chosen) + quota, MAX_LINES)
        for lines in candidates:
            if len(self.chosen) >= limit:
                break
            is_new = self.chosen.keys().isdisjoint(lines)  # A call may already be shown in its other form.
            if is_new and len(self.chosen) + len(lines) <= limit:
                self.chosen |= lines
        return self.chosen.keys() - before

    def starred(self, parameters: Mapping[str, Sequence[str]]) -> set[int]:
        """Return the indices of the chosen lines that have a value from the error."""
        starred = {index for index in self._log if index in self.with_clues and self._is_about_clue(index)}
        for call in chain.from_iterable(self._calls_by_clue.values()):
            indices = self.with_clues.intersection(call.steps) | (self.chosen.keys() & {call.index})
            if indices and self._clues.is_about_call(call, parameters.get(call.method, ())):
                starred |= indices
        return starred

    def _is_about_clue(self, index: int) -> bool:
        return self._clues.is_about_text(self._entries[index].what)

    def lines(self, starred: Collection[int]) -> Iterator[str]:
        """Yield the chosen lines in the order of time, and a line for each series of faults that are not chosen."""
        in_effect = FaultsInEffect(hosts_in(self._entries))
        has_lost_faults = any(entry.kind == "gap" and "faults" in entry.what for entry in self._entries)
        n_omitted = 0
        for index in sorted(self.chosen.keys() | self._faults.keys()):
            faults = self._faults.get(index, [])
            if index in self.chosen:
                if n_omitted:
                    yield omission_line(n_omitted, None if has_lost_faults else in_effect)
                    n_omitted = 0
                text = self.chosen[index]()
                yield f"*{text.removeprefix(' ')}" if index in starred else text
            else:
                n_omitted += len(faults)
            for fault in faults:
                in_effect.apply(fault)
        if n_omitted:
            yield omission_line(n_omitted, None)

    def _entry(self, index: int) -> Lines:
        return {index: lambda: entry_line(self._entries[index], self._clues.words)}

    def _fault(self, index: int) -> Lines:
        return {index: lambda: fault_line(self._faults[index])}

    def _steps(self, call: TracedCall) -> Lines:
        """Return the lines that show a call step by step. Among too many steps, those of the handlers come first."""
        indices = dict.fromkeys([call.sent, *call.starts, *call.indices("raises"), *call.steps])
        relevant = (index for index in indices if index < len(self._entries))
        return {index: self._entry(index)[index] for index in islice(relevant, _MAX_STEPS)}

    def _call(self, call: TracedCall) -> Lines:
        if call.fits_one_line:
            return {call.index: lambda: call_line(call, self._clues.words, self.chosen)}
        return self._steps(call)

    # --- stage 1: the failure and its clues

    def exception(self) -> Iterator[Lines]:
        """Yield the last exception of a process, with its call. If it has ended the run, it is an anchor."""
        raised = [index for index, entry in enumerate(self._entries) if entry.word == "raises"]
        for index in raised[-1:]:
            if index == len(self._entries) - 1:
                self._anchors.append(self._entries[index].at)
            calls = [call for call in self.all_calls if index in call.steps]
            yield self._entry(index) | (self._steps(calls[0]) if calls else {})

    def _calls_with(self, clue: str) -> list[TracedCall]:
        """Return the calls whose arguments or outcome contain a clue."""
        calls = [call for call in self._calls if contains(call.values, clue)]
        if is_id(clue):
            # The last repetition gets its own line, because the same answer may have become stale by then.
            last_repetitions = [call.repetitions[-1] for call in calls if call.repetitions]
            return sorted([*calls, *last_repetitions], key=lambda call: call.index)
        # A small number counts as a first argument, or else beside an id, or else if it is rare.
        if as_first_argument := [call for call in calls if call.first_argument == clue]:
            return as_first_argument
        if beside_id := [call for call in calls if any(contains(call.values, word) for word in self._clues.ids)]:
            return beside_id
        return calls if len(calls) <= _MAX_MENTIONS else []

    def races(self) -> Iterator[Lines]:
        """Yield each late request with the calls that have overtaken it, if they have the same clue.

        For example, ``put('k1', 1)`` times out, and is served after the later ``delete('k1')``.
        """
        n_clues = Counter(chain.from_iterable(self._calls_by_clue.values()))
        races = {}
        for calls in self._calls_by_clue.values():
            for position, late in enumerate(calls):
                served_before = calls[max(0, position - _MAX_OVERTAKEN) : position]
                overtakers = [call for call in served_before if call.starts and call.sent > late.sent]
                if overtakers and late.is_late:
                    races[late] = overtakers
        for late in sorted(races, key=lambda call: (-n_clues[call], -call.index))[:2]:
            lines = self._steps(late)
            for call in races[late][:2]:
                lines |= self._call(call)
            yield lines

    def mentions(self) -> Iterator[Lines]:
        """Yield the calls and the lines of the log that contain a clue. All clues get the same share."""
        return _interleaved(self._mentions_of(clue) for clue in self._clues.words)

    def _mentions_of(self, clue: str) -> Iterator[Lines]:
        """Yield the lines with one clue: for each method and server the first and the last, and then those between."""
        calls = self._calls_by_clue[clue]
        log = [index for index in self._log if contains(self._entries[index].what, clue)]
        log = [index for index in log if self._entries[index].word != "raises"]
        if len(calls) == 1 and is_id(clue):
            return chain([self._steps(calls[0])], map(self._entry, _from_both_ends(log)))
        groups = grouped(calls, lambda call: (call.method, call.server, bool(call.starts)))
        groups.sort(key=lambda group: not group[0].starts)
        queues = [map(self._call, _from_both_ends(group)) for group in groups]
        return _interleaved([map(self._entry, _from_both_ends(log)), *queues])

    # --- stages 2 and 3: what is near

    def set_anchors(self) -> None:
        """Make the lines so far the anchors. Without any, use the end of the run."""
        times = {self._entries[index].at for index in self.chosen}
        self._anchors = sorted(times.union(self._anchors)) or [entry.at for entry in self._entries[-1:]]

    def _distance(self, index: int) -> float:
        """Return the seconds between an entry and the nearest anchor."""
        at = self._entries[index].at
        return min(anchor - at if at <= anchor else (at - anchor) * _AFTERMATH for anchor in self._anchors)

    def _may_matter(self, call: TracedCall) -> bool:
        """Return whether a call without a clue can be a part of the story."""
        if not self.with_clues:
            return True
        if call.at > self._anchors[-1]:
            return False
        return call.method in self._rare_methods or call.at >= self._anchors[0] - _LEAD_IN

    def faults(self) -> Iterator[Lines]:
        return map(self._fault, sorted(self._faults, key=self._distance))

    def faults_of_servers(self) -> Iterator[Lines]:
        """Yield the faults that have hit a host after it has served a call with a clue, and first its ends.

        Such a fault may have lost what the call has stored, even if no later call mentions the clue.
        """
        first_served: dict[str, int] = {}
        for index in sorted(self.with_clues):
            if step_action(self._entries[index]) in ("serves", "runs"):
                first_served.setdefault(self._entries[index].node, index)
        ends = []
        other_faults = []
        for index in sorted(self._faults, key=self._distance):
            hits = [fault for fault in self._faults[index] if first_served.get(fault.node, index) < index]
            if any(map(ends_process, hits)):
                ends.append(index)
            elif hits:
                other_faults.append(index)
        return map(self._fault, [*ends, *other_faults])

    def faults_between_lines(self) -> Iterator[Lines]:
        """Yield the faults during the period that the lines so far cover, because a gap in them would mislead."""
        first = min(self.chosen, default=0)
        last = max(self.chosen, default=0)
        return (lines for lines in self.faults() if first < min(lines) < last)

    def unusual_calls(self) -> Iterator[Lines]:
        """Yield the unusual calls. The rarer a kind of oddity is for its method, the earlier it comes."""
        unusual = [call for call in self._calls if _oddity(call) and self._may_matter(call)]
        unusual.sort(key=lambda call: self._distance(call.index))
        groups = grouped(unusual, lambda call: (call.method, _oddity(call)))
        groups.sort(key=len)
        for call in _interleaved(groups):
            lines = self._call(call)
            yield lines if call.overlaps is None else self._call(call.overlaps) | lines

    def log(self) -> Iterator[Lines]:
        return map(self._entry, sorted(self._log, key=self._distance))

    def calls_of_each_method(self) -> Iterator[Lines]:
        """Yield the calls that are not shown yet, one of each method in turn. Calls without a handler come last."""
        calls = [call for call in self._calls if call.index not in self.chosen and self._may_matter(call)]
        # If an id is the first argument of a method, the other calls of that method are about other keys or orders.
        keyed_methods = {call.method for call in self._calls if call.first_argument in self._clues.ids}
        calls = [call for call in calls if call.method not in keyed_methods or call.first_argument in self._clues.ids]
        calls.sort(key=lambda call: (not call.starts, self._distance(call.index)))
        return map(self._call, _interleaved(grouped(calls, lambda call: call.method)))

    def events(self) -> Iterator[Lines]:
        """Yield the membership events. Many nodes report the same event, and only the first report is wanted."""
        first_reports: dict[str, int] = {}
        for index, entry in enumerate(self._entries):
            if entry.kind == "event" and entry.word in _TELLING_EVENTS:
                first_reports.setdefault(entry.what, index)
        return map(self._entry, sorted(first_reports.values(), key=self._distance))


def _without_cleanup(entries: Sequence[TraceEntry], raised_at: float | None) -> Sequence[TraceEntry]:
    """Leave out what the error itself has caused: the calls that it has cancelled, and all that has happened later."""
    if raised_at is None:
        return entries
    return [
        entry for entry in entries if entry.at < raised_at or (entry.at == raised_at and not is_cancellation(entry))
    ]


def _count_until_failure(entries: Sequence[TraceEntry], failed_at: float | None) -> int:
    """Return the number of entries up to the failure."""
    if failed_at is not None:
        return bisect_right(entries, failed_at, key=lambda entry: entry.at)
    # An exception in the last instant has ended the run. What follows it, such as the end of all faults, is cleanup.
    for index in reversed(range(len(entries))):
        if entries[index].at < entries[-1].at:
            break
        if entries[index].word == "raises":
            return index + 1
    return len(entries)


def _oddity(call: TracedCall) -> str:
    """Return what is unusual about a call; empty if nothing is."""
    if len(call.starts) > 1:
        return "served twice"
    if call.is_late:
        return "late"
    if call.overlaps is not None:
        return "concurrent"
    if call.outcome in (UNFINISHED, "cancelled"):
        return "cut short"
    if call.failure and call.step("returns") is not None:
        return "lost answer"
    return ""


def _interleaved[T](queues: Iterable[Iterable[T]]) -> Iterator[T]:
    """Yield the first item of each queue, then the second item of each, and so on."""
    return (item for items in zip_longest(*queues) for item in items if item is not None)


def _from_both_ends[T](items: Sequence[T]) -> Iterator[T]:
    """Yield the first item, the last, the second, and so on."""
    return islice(_interleaved([items, reversed(items)]), len(items))
