"""Call counters per method: statuses and durations.

The rules of this file:

* Counting only adds to integers; readers compute the rest. A call costs up to three searches in a short list of bounds.
* The number of methods is bounded. A server knows its own methods, but clients may send any name, so methods beyond the
  bound count as ``OTHER``.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Mapping

import attrs

from rpcnet.errors import Status

SHORT_DURATIONS = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0)
"""The histogram buckets that nodes and worker processes of every version know."""
DURATIONS = (*SHORT_DURATIONS, 60.0, 150.0, 300.0, 600.0, 1800.0, 3600.0, 7200.0, 21600.0)
"""The upper bounds of the duration buckets, in seconds; the last bucket has none."""

OTHER = "other"
"""The name under which unknown methods, and those beyond the bound, are counted."""

_OTHER = object()  # The key of the counters for ``OTHER``; it cannot collide with a real method.
_N_STATUSES = max(Status) + 1


@attrs.frozen
class MethodCalls:
    """The finished calls of one method."""

    statuses: Mapping[Status, int] = attrs.field(hash=False)
    """How many calls ended with each status, including ``OK``; statuses that never occurred are missing."""
    durations: tuple[int, ...]
    """How many calls fell into each bucket of ``DURATIONS``, and into one more for longer calls."""
    seconds: float
    """The total duration of all calls."""
    waits: tuple[int, ...] = ()
    """On a server: a histogram with the same buckets, of the time from arrival to the handler's start or a refusal."""
    runs: tuple[int, ...] = ()
    """On a server: such a histogram of the time from the start of the handler to its end."""
    run_seconds: float = 0.0
    """The part of ``seconds`` in which handlers ran."""
    declared: Mapping[Status, Mapping[str, int]] = attrs.field(factory=dict, hash=False)
    """On a server: how many of the calls with each status ended with a declared error, by the name of that error."""


class _Method:
    """The counters of one method; :class:`MethodCalls` explains them."""

    __slots__ = ("declared", "durations", "run_seconds", "runs", "seconds", "statuses", "waits")

    def __init__(self) -> None:
        self.durations, self.waits, self.runs = ([0] * (len(DURATIONS) + 1) for _ in range(3))
        self.statuses = [0] * _N_STATUSES
        self.seconds = self.run_seconds = 0.0
        self.declared: dict[Status, Counter[str]] = {}

    def calls(self) -> MethodCalls:
        statuses = {Status(number): count for number, count in enumerate(self.statuses) if count}
        return MethodCalls(
            statuses=statuses,
            durations=tuple(self.durations),
            seconds=self.seconds,
            waits=tuple(self.waits),
            runs=tuple(self.runs),
            run_seconds=self.run_seconds,
            declared={status: dict(names) for status, names in self.declared.items()},
        )


class CallMeter[K: Hashable]:
    """Counts calls by method.

    Args:
        methods: the methods that are known from the start.
        room: how many further methods get their own counters.
    """

    def __init__(self, methods: Iterable[K] = (), room: int = 0) -> None:
        self._methods: dict[object, _Method] = {method: _Method() for method in methods}
        self._room = room

    def end(self, method: K, seconds: float, status: int) -> None:
        """Count a finished call."""
        counted = self._methods.get(method) or self._add_method(method)
        counted.durations[bisect_left(DURATIONS, seconds)] += 1
        counted.statuses[status] += 1
        counted.seconds += seconds

    def split(self, method: K, seconds: float, ran: float | None) -> None:
        """Divide the ``seconds`` of a finished call into waiting and running; ``ran`` is None if it never started."""
        counted = self._methods.get(method) or self._add_method(method)
        if ran is not None:
            ran = min(ran, seconds)  # A worker process rounds its time up, so ``ran`` may exceed the total.
            counted.runs[bisect_left(DURATIONS, ran)] += 1
            counted.run_seconds += ran
            seconds -= ran
        counted.waits[bisect_left(DURATIONS, seconds)] += 1

    def name_error(self, method: K, status: Status, name: str) -> None:
        """Count the name of an error that the method declares. :meth:`end` counts the call itself."""
        counted = self._methods.get(method) or self._add_method(method)
        counted.declared.setdefault(status, Counter())[name] += 1

    def _add_method(self, method: K) -> _Method:
        """Return new counters for an unknown method, or the counters of ``OTHER`` if there is no room for more."""
        key: object = _OTHER
        if self._room:
            self._room -= 1
            key = method
        return self._methods.setdefault(key, _Method())

    def calls(self, name_of: Callable[[K], str] = str) -> dict[str, MethodCalls]:
        """Return the counters by method name; methods that were never called are missing."""
        return {
            OTHER if key is _OTHER else name_of(key): method.calls()  # type: ignore[arg-type]  # all others are of K
            for key, method in self._methods.items()
            if any(method.durations)
        }
