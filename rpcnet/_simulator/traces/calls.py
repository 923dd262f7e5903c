"""Joins the entries of each call, so that the report of a failure (``summary.py``) can show a call in one line.

The entries of a call are its *steps*; ``CallStep`` lists their actions.

These steps::

    1.0000  a  calls Shop.order('tea'), attempt 1 at b  #7
    1.5000  a  fails Shop.order('tea'): DeadlineExceeded: the caller's deadline passed  #7
    1.8000  b  serves Shop.order('tea')  #7
    1.8000  b  returns 3 from Shop.order('tea')  #7

become one line, at the time of the handler::

    1.8000  b  serves Shop.order('tea') for a -> 3; sent at 1.0000; a gets DeadlineExceeded at 1.5000  #7
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Container, Hashable, Iterable, Sequence
from functools import cached_property

import attrs

from .faults import ends_process
from .fields import CallStep
from .trace import TraceEntry, call_step, step_action

_NOTABLE_SECONDS = 0.05
"""A line mentions the time on the way, or in the handler, if it is at least this long."""
_RARE = 0.25
UNFINISHED = "unfinished"
"""The outcome of a handler that was still running when its process or the run ended."""


@attrs.define(eq=False)
class TracedCall:
    """One call. Entries are referred to by their index in the trace."""

    method: str
    arguments: str
    destination: str
    """The node to which the first attempt went; empty if there is none."""
    steps: dict[int, TraceEntry] = attrs.field(factory=dict)
    repetitions: list[TracedCall] = attrs.field(factory=list)
    """The later calls that are folded into this call; see :func:`folded`."""
    overlaps: TracedCall | None = None
    """A call of the same method whose handler was still running on the same node when this handler started."""

    def indices(self, *actions: str) -> list[int]:
        """Return the indices of the steps that have one of these actions."""
        return [index for index, step in self.steps.items() if step_action(step) in actions]

    def step(self, *actions: str) -> TraceEntry | None:
        """Return the last step that has one of these actions."""
        indices = self.indices(*actions)
        return self.steps[indices[-1]] if indices else None

    def _fields(self, *actions: str) -> list[CallStep]:
        """Return the fields of the steps that have one of these actions."""
        return [step for step in map(call_step, self.steps.values()) if step is not None and step.action in actions]

    @property
    def values(self) -> str:
        """The arguments and the outcome, as one text."""
        return f"{self.arguments} {self.outcome}"

    @property
    def first_argument(self) -> str:
        """The first argument if it is a number or a simple string, which loses its quotes."""
        return self.arguments.partition(",")[0].strip("'")

    @property
    def sent(self) -> int:
        """The index of the first step."""
        return next(iter(self.steps))

    @cached_property
    def starts(self) -> list[int]:
        """The indices at which handlers start."""
        return self.indices("serves", "runs")

    @property
    def index(self) -> int:
        """The index at which the call takes effect: the start of its first handler, or else its first step."""
        return self.starts[0] if self.starts else self.sent

    @property
    def at(self) -> float:
        return self.steps[self.index].at

    @property
    def server(self) -> str:
        return self.steps[self.index].node if self.starts else self.destination

    @property
    def caller(self) -> str:
        """The node that made the call; empty for a periodic method."""
        first = self.steps[self.sent]
        return first.node if step_action(first) in ("calls", "finds") else ""

    @property
    def fits_one_line(self) -> bool:
        """Whether the call has at most one handler, and no attempt on another node."""
        destinations = {step.peer for step in self._fields("calls")}
        return len(self.starts) <= 1 and len(destinations) <= 1

    @cached_property
    def outcome(self) -> str:
        """How the handler has ended: with its result, with an error, or not at all. Empty without a handler."""
        if not self.starts:
            return ""
        ends = self._fields("returns", "answers", "cancels")
        if not ends:
            return UNFINISHED
        return "cancelled" if ends[-1].action == "cancels" else ends[-1].outcome

    @cached_property
    def failure(self) -> str:
        """The class of the error that the caller has got in the end; empty if there is none."""
        ends = self._fields("fails", "gets")
        return ends[-1].outcome.partition(":")[0] if ends else ""

    @property
    def is_late(self) -> bool:
        """Whether a handler started after the caller had given its attempt up."""
        ends = self.indices("calls", "fails")
        return bool(self.starts and ends) and ends[-1] in self.indices("fails") and ends[-1] < self.starts[-1]

    def remarks(self, shown: Container[int]) -> list[str]:
        """Return what the line of the call says besides its arguments and its outcome.

        ``shown`` has the indices of all lines of the report. A repetition with a line of its own is not counted again.
        """
        remarks = []
        sent_at = self.steps[self.sent].at
        if self.at - sent_at >= _NOTABLE_SECONDS:
            remarks.append(f"sent at {sent_at:.4f}")
        if self.overlaps is not None:
            remarks.append(f"starts while #{self.overlaps.steps[self.overlaps.sent].cause} still runs")
        end = self.step("returns", "answers", "cancels")
        if end is not None and end.at - self.at >= _NOTABLE_SECONDS:
            remarks.append(f"ends at {end.at:.4f}")
        if not self.starts:
            remarks.append("not served")

        answer = self.step("fails", "gets")
        if answer is None:
            if self.caller and end is not None:
                remarks.append(f"{self.caller} gets no answer")
        elif self.failure and not self.outcome.startswith(self.failure):
            remarks.append(f"{self.caller} gets {self.failure} at {answer.at:.4f}")
        elif end is not None and answer.at - end.at >= _NOTABLE_SECONDS:
            remarks.append(f"{self.caller} gets it at {answer.at:.4f}")
        if repetitions := [call for call in self.repetitions if call.index not in shown]:
            times = f"{len(repetitions) + 1} times until {repetitions[-1].at:.4f}"
            # The repetitions are equal in their values, but not in the times that the other remarks give.
            remarks.append(f"the first of {times}" if remarks else times)
        return remarks


def is_cancellation(entry: TraceEntry) -> bool:
    """Return whether an entry says that a caller has given a call up, or that a handler was cancelled."""
    step = call_step(entry)
    if step is None:
        return False
    return step.action == "cancels" or (step.action == "fails" and step.outcome == "CallCancelled: the caller gave up")


def traced_calls(entries: Sequence[TraceEntry]) -> list[TracedCall]:
    """Return the calls of a trace, in the order in which they take effect."""
    calls: dict[int, TracedCall] = {}
    running: dict[str, dict[TracedCall, None]] = {}  # The calls whose handlers run, by node.
    for index, entry in enumerate(entries):
        if ends_process(entry):
            running.pop(entry.node, None)
        step = call_step(entry)
        if step is None:
            continue
        call = calls.get(entry.cause)
        if call is None:
            if not step.method:
                continue  # The trace has discarded the beginning of this call.
            call = calls[entry.cause] = TracedCall(step.method, step.arguments, step.peer)
        call.steps[index] = entry
        handlers = running.setdefault(entry.node, {})
        if step.action == "serves":
            latest = next(reversed(handlers), None)
            if latest is not None and latest is not call and latest.method == call.method:
                call.overlaps = latest
            handlers[call] = None
        elif step.action in ("returns", "answers", "cancels"):
            handlers.pop(call, None)
    _forget_usual_overlaps(calls.values())
    return sorted(calls.values(), key=lambda call: call.index)


def _forget_usual_overlaps(calls: Collection[TracedCall]) -> None:
    """Keep ``overlaps`` only where it is news: the method rarely runs concurrently, and both handlers have returned."""
    n_calls = Counter(call.method for call in calls)
    n_overlapping = Counter(call.method for call in calls if call.overlaps is not None)
    for call in calls:
        if call.overlaps is not None:
            is_usual = n_overlapping[call.method] > _RARE * n_calls[call.method]
            if is_usual or call.step("returns") is None or call.overlaps.step("returns") is None:
                call.overlaps = None


def folded(calls: Iterable[TracedCall], entries: Sequence[TraceEntry]) -> list[TracedCall]:
    """Fold the calls that only repeat an earlier call, such as heartbeats, into that call. Return the other calls.

    A repetition has the same caller, server, arguments and outcome. Nothing new may have happened to the server in
    between, because the same answer after a write or a restart is a fact of its own.
    """
    faults = [(index, entry.node) for index, entry in enumerate(entries) if entry.kind == "fault"]
    faults.reverse()
    known: set[Hashable] = set()
    recent: dict[str, dict[Hashable, TracedCall]] = {}  # By server: the calls since the last new thing.
    kept = []
    for call in calls:
        while faults and faults[-1][0] < call.index:
            recent.pop(faults.pop()[1], None)
        content = (call.caller, call.server, call.method, call.arguments, call.outcome, call.failure)
        if content not in known and call.starts:
            recent.pop(call.server, None)
        known.add(content)
        is_plain = call.fits_one_line and not call.is_late and call.overlaps is None
        first = recent.setdefault(call.server, {}).setdefault(content, call) if is_plain else call
        if first is call:
            kept.append(call)
        else:
            first.repetitions.append(call)
    return kept
