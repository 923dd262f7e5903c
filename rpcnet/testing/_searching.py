"""Adapt a search by Hypothesis to examples that each cost a whole simulation.

The rules of this file:

* There is no deadline, the first failure ends the search, and the phase ``explain`` is off: it traces every line, and
  then names those of rpcnet.
* Many of the numbers that Hypothesis tries give the same schedule. If a test draws only schedules, each runs once.
* After some runs of shrinking, only schedules with fewer faults still run. Rounder times are not worth more minutes.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from hypothesis import Phase, settings
from hypothesis.control import current_build_context
from hypothesis.errors import HypothesisException

from rpcnet._util.bounded_dict import BoundedDict

from ._schedules import FaultSchedule

MAX_SHRINKING_RUNS = 60
_MAX_REMEMBERED = 10_000


class Search:
    """The examples of one test with ``@given``, whose settings this changes."""

    def __init__(self, test: Any) -> None:
        attributes = vars(getattr(test, "__func__", test))
        name = "_hypothesis_internal_use_settings"
        if (given := attributes.get(name)) is not None:
            phases = [phase for phase in given.phases if phase is not Phase.explain]
            attributes[name] = settings(given, deadline=None, phases=phases, report_multiple_bugs=False)
        self._passed: BoundedDict[str, None] = BoundedDict(_MAX_REMEMBERED)
        self._failed: dict[str, None] = {}
        self._failure: tuple[str, int, BaseException] | None = None
        """The latest example that failed, its number of faults, and its error."""
        self._shrinking_runs = 0

    def run(self, once: Callable[[], None], drawn: Sequence[Any]) -> None:
        """Run an example, given its arguments, unless its outcome is known or not needed."""
        __tracebackhide__ = True
        if not drawn or not all(isinstance(each, FaultSchedule) for each in drawn) or current_build_context().is_final:
            once()
            return
        key = repr(drawn)
        size = sum(len(schedule.faults) for schedule in drawn)
        if key in self._passed:
            return
        if self._failure is not None:
            latest, smallest, error = self._failure
            if key == latest:
                raise error
            self._shrinking_runs += 1
            if self._shrinking_runs > MAX_SHRINKING_RUNS and size >= smallest and key not in self._failed:
                self._passed[key] = None
                return
        try:
            once()
        except BaseException as error:
            if not isinstance(error, HypothesisException):  # as from `assume`
                self._failure, self._failed[key] = (key, size, error), None
            raise
        self._passed[key] = None
