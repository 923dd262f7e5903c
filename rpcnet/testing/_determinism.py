"""Compares two runs of a scenario with the same seed, for ``run(check_determinism=True)``.

A seed only reproduces a failure if nothing else influences the run. If the two runs differ, the error shows the first
entry in which their traces diverge.

The rules of this file:

* Two runs are compared entry by entry: events, faults, and the fate of each datagram. The contents of datagrams are not
  compared, because they are encrypted with keys that must be random.
* The outcome of a run is part of the comparison: whether the run raised, the class of its error, and when it ended.
* The ``Recorder`` of a long run discards its oldest entries, beyond ``run(max_trace_entries=)``, and keeps only a hash
  of them. A difference in these entries is still noticed, but the error cannot show it.
"""

from __future__ import annotations

from collections.abc import Sequence

import attrs

from rpcnet._net.variables import read_variable
from rpcnet._simulator.traces.recorder import Recorder
from rpcnet._simulator.traces.trace import TraceEntry

CHECK_VARIABLE = "RPCNET_CHECK_DETERMINISM"
_SHOWN_COMMON = 5
"""How many entries before the first difference are shown."""
_SHOWN_PARTED = 3
"""How many entries of each trace are shown from the first difference on."""
# The last line of the error message.
_CAUSES = (
    "what comes from elsewhere than from the seed makes runs differ: clocks and generators other than the simulation's "
    "(time, random, uuid, os.urandom), threads, ids of objects, and what one run leaves behind for the next"
)


class NotDeterministic(AssertionError):
    """Two runs of a scenario with the same seed differed: something in it does not depend on the seed alone."""

    difference: Difference | None = None
    """Where the traces diverge; None if the entries that they have kept are equal.

    The runs then differ in their outcomes, or in old entries that were discarded because of ``max_trace_entries``.
    """


@attrs.frozen
class Difference:
    """The point at which two traces diverge."""

    place: int
    """The number of entries in common."""
    common: tuple[TraceEntry, ...]
    """The last common entries."""
    first: tuple[TraceEntry, ...]
    """How the first trace continues; empty if it ends."""
    second: tuple[TraceEntry, ...]
    """How the second trace continues; empty if it ends."""

    def __str__(self) -> str:
        """Return the difference, one line per entry."""
        count = "one entry" if self.place == 1 else f"{self.place} entries"
        lines = [f"{count} in common" + (", the last of them" if self.common else "")]
        lines += [f"    {entry}" for entry in self.common]
        for which, entries in (("first", self.first), ("second", self.second)):
            lines.append(f"the {which} continues" if entries else f"the {which} ends")
            lines += [f"    {entry}" for entry in entries]
        return "\n".join(lines)


def first_difference(first: Sequence[TraceEntry], second: Sequence[TraceEntry]) -> Difference | None:
    """Return where two traces diverge; None if they are equal."""
    if first == second:
        return None
    place = 0
    for first_entry, second_entry in zip(first, second, strict=False):
        if first_entry != second_entry:
            break
        place += 1
    if place == len(first) == len(second):
        return None  # The sequences differ only in their types, as a list and a tuple do.
    return Difference(
        place,
        tuple(first[max(0, place - _SHOWN_COMMON) : place]),
        tuple(first[place : place + _SHOWN_PARTED]),
        tuple(second[place : place + _SHOWN_PARTED]),
    )


@attrs.frozen(eq=False)
class FinishedRun:
    """The outcome of one run."""

    recorder: Recorder
    error: BaseException | None
    """The error that the run raised, if any."""


def compare(first: FinishedRun, second: FinishedRun) -> NotDeterministic | None:
    """Return the error that describes how two runs differ; None if they are equal.

    ``run`` also calls this when no check of determinism was requested. The scenario has then run only once, and
    ``run`` passes that one run as both arguments, so the result is None.
    """
    error_names = [type(run.error).__name__ if run.error is not None else "nothing" for run in (first, second)]
    has_same_end = type(first.error) is type(second.error)
    if has_same_end and (first is second or first.recorder.is_like(second.recorder)):
        return None

    # The runs differ. `is_like` has also compared the hashes of the discarded entries, whereas `compared` lists only
    # the entries that a recorder has kept. So these two lists may still be equal.
    difference = first_difference(first.recorder.compared, second.recorder.compared)
    text = str(difference) if difference is not None else "what is left of their traces is equal"
    end_times = [run.recorder.ended_at for run in (first, second)]
    if end_times[0] != end_times[1] and None not in end_times:
        text += f"\nthe first run ended at {end_times[0]:.10g} virtual seconds, the second at {end_times[1]:.10g}"
    if not has_same_end:
        text += f"\nthe first run failed with {error_names[0]}, the second with {error_names[1]}"
    error = NotDeterministic(f"two runs of the scenario with the same seed are not the same\n{text}\n{_CAUSES}")
    error.difference = difference
    # If the first run has failed, `run` raises that run's error, and this error only becomes a note on it.
    error.__cause__ = second.error if first.error is None else None
    return error


def is_check_wanted() -> bool:
    """Return whether the environment variable asks for every run to be checked."""
    return read_variable(CHECK_VARIABLE) not in (None, "", "0")
