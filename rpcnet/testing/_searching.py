"""Makes Hypothesis practical for tests in which each example costs a whole simulation. The pytest plugin uses this.

Hypothesis expects cheap examples. After the first failure, it runs hundreds more to *shrink* the failing example. Here
an example is usually a ``FaultSchedule``, a list of faults to inject into a simulated cluster. ``Search`` avoids as
many simulations as it can.

The rules of this file:

* Examples have no deadline, and the first failure ends the search for further bugs.
* The phase ``explain`` is off. It traces every line, and then blames lines of rpcnet instead of the user's code.
* Many of the random choices that Hypothesis tries result in the same ``FaultSchedule``. If a test draws nothing but
  schedules, each schedule is simulated only once.
* After ``MAX_SHRINKING_RUNS`` runs of shrinking, a schedule is only simulated if it has fewer faults than the latest
  failing schedule. Any other schedule is reported as passed, without a simulation. It could only improve details of
  the example, such as rounder times, and that is not worth more minutes of waiting.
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
    """Runs the examples of one test with ``@given``. Creating this object changes the settings of the test."""

    def __init__(self, test: Any) -> None:
        attributes = vars(getattr(test, "__func__", test))
        name = "_hypothesis_internal_use_settings"  # This is where `@given` and `@settings` keep the settings.
        if (old_settings := attributes.get(name)) is not None:
            phases = [phase for phase in old_settings.phases if phase is not Phase.explain]
            attributes[name] = settings(old_settings, deadline=None, phases=phases, report_multiple_bugs=False)
        # An example is identified by the repr of its schedules. These two dicts are sets of such keys.
        self._passed: BoundedDict[str, None] = BoundedDict(_MAX_REMEMBERED)
        self._failed: dict[str, None] = {}
        self._failure: tuple[str, int, BaseException] | None = None
        """The latest example that failed, its number of faults, and its error. None until shrinking begins."""
        self._shrinking_runs = 0

    def run(self, once: Callable[[], None], drawn: Sequence[Any]) -> None:
        """Run an example, unless its outcome is already known or is not needed.

        Args:
            once: simulates the example, and raises if the test fails.
            drawn: the arguments that Hypothesis has drawn for the example.
        """
        __tracebackhide__ = True
        has_only_schedules = bool(drawn) and all(isinstance(argument, FaultSchedule) for argument in drawn)
        # The final run repeats the smallest failure for the report, so it must really happen.
        if not has_only_schedules or current_build_context().is_final:
            once()
            return

        key = repr(drawn)
        n_faults = sum(len(schedule.faults) for schedule in drawn)
        if key in self._passed:
            return
        if self._failure is not None:  # An example has failed, so Hypothesis is shrinking.
            failed_key, fewest_faults, error = self._failure
            if key == failed_key:
                raise error
            self._shrinking_runs += 1
            is_worth_running = self._shrinking_runs <= MAX_SHRINKING_RUNS or n_faults < fewest_faults
            # An example that has failed before must not pass now, or Hypothesis would call the test flaky.
            if not is_worth_running and key not in self._failed:
                self._passed[key] = None
                return

        try:
            once()
        except BaseException as error:
            if not isinstance(error, HypothesisException):  # `assume` raises such an exception, which is no failure.
                self._failure = (key, n_faults, error)
                self._failed[key] = None
            raise
        self._passed[key] = None
