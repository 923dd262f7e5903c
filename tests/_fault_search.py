"""The search of the pytest plugin as a function, so that a test can look at what it has found."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable
from functools import partial

import attrs
import hypothesis
from hypothesis.strategies import SearchStrategy

from rpcnet.testing import FaultSchedule, run
from rpcnet.testing._searching import Search


@attrs.define
class Finding:
    """The outcome of a search."""

    tried: int = 0
    """The schedules up to the first failure."""
    runs: int = 0
    """The simulations, including those for shrinking."""
    schedule: FaultSchedule | None = None
    """The shrunk schedule."""
    cpu_seconds: float = 0.0


def search(
    scenario: Callable[..., Awaitable[None]], schedules: SearchStrategy[FaultSchedule], symptom: str | None = None
) -> Finding:
    """Run a scenario with 100 schedules. An assertion with the symptom is the finding; other errors are raised."""
    found, began = Finding(), time.process_time()

    def once(schedule: FaultSchedule) -> None:
        found.runs += 1
        try:
            run(partial(scenario, schedule=schedule))
        except AssertionError:
            found.schedule = schedule
            raise

    @hypothesis.seed(0)
    @hypothesis.settings(max_examples=100)
    @hypothesis.given(schedules)
    def test(schedule: FaultSchedule) -> None:
        found.tried += found.schedule is None
        searching.run(partial(once, schedule), [schedule])

    searching = Search(test)
    try:
        test()
    except AssertionError as error:
        if symptom is None or symptom not in str(error):
            raise
    found.cpu_seconds = round(time.process_time() - began, 1)
    print(found)
    return found
