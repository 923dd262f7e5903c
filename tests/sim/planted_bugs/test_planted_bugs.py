"""Known faults reveal the planted bugs of the small programs and the cache, and ``fault_schedules`` shrinks them."""

from __future__ import annotations

from functools import partial

import _cache
import pytest
from _planted_bugs import (
    DoubleCharge,
    ExpiredLease,
    LateFill,
    LateReservation,
    LostUpdate,
    MissedRestart,
    StaleLock,
    TwoLeaders,
    scenario,
)

from _fault_search import search
from rpcnet.testing import Bounce, FaultSchedule, HostGone, Partition, Pause, SlowLink, run
from rpcnet.testing.strategies import fault_schedules

pytestmark = [pytest.mark.slow, pytest.mark.untraced]

SCHEDULES = fault_schedules(nodes=3, seconds=30)
WITHOUT_CRASHES = fault_schedules(nodes=3, seconds=30, kinds=_cache.KINDS)
SLOW_RING = [SlowLink(14 * turn, turn % 3, (turn + 1) % 3, 3, 13) for turn in range(4)]
BUGS = {
    DoubleCharge: ("charged twice", [Bounce(0.5, 0), Bounce(0.5, 1)]),
    StaleLock: ("never released", [Bounce(0.5, node) for node in range(3)]),
    MissedRestart: ("never finished", [Bounce(0.5, 1)]),
    TwoLeaders: ("issued twice", [Partition(0, (1, 2), 20)]),
    LostUpdate: ("lost update", [Pause(0, 0, 3)]),
    ExpiredLease: ("stale write", [Pause(0.2, 0, 6), Pause(0.2, 1, 8), Pause(0.2, 2, 8), Pause(6.9, 0, 8)]),
    LateReservation: ("cancelled but held", SLOW_RING),
    LateFill: ("stale read", SLOW_RING),
}
"""The symptom of each program, and faults that cause it whichever node has the lock or the lease at first."""
RACES = {
    LateReservation: r"(?s)held: \[[^\n]*('\w+').*serves Stock.cancel\(\1\).*serves Stock.reserve\(\1\)",
    LateFill: r"(?s)read: \(('\S+'), (\d+).*serves Cache.invalidate\(\1.*serves Cache.fill\(\1, \2\)",
}
"""The asyncio programs, and the competing calls that their reports show."""


def test_a_lost_host_is_replaced_before_the_check() -> None:
    run(partial(scenario, TwoLeaders, is_corrected=True, schedule=FaultSchedule(3, [HostGone(0, 0)])))


@pytest.mark.parametrize("program", BUGS)
def test_a_fault_reveals_the_bug_unless_it_is_corrected(program: type) -> None:
    symptom, faults = BUGS[program]
    run(partial(scenario, program, is_corrected=False, schedule=FaultSchedule(3)))
    with pytest.raises(AssertionError, match=RACES.get(program, symptom)):
        run(partial(scenario, program, is_corrected=False, schedule=FaultSchedule(3, faults)))
    run(partial(scenario, program, is_corrected=True, schedule=FaultSchedule(3, faults)))


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "program", [pytest.param(program, marks=[] if program is StaleLock else pytest.mark.exhaustive) for program in BUGS]
)
def test_the_search_finds_the_bug_and_shrinks_it_to_two_faults(program: type) -> None:
    found = search(partial(scenario, program, is_corrected=False), SCHEDULES, BUGS[program][0])
    assert found.schedule is not None
    assert 1 <= len(found.schedule.faults) <= 2
    if program in RACES:
        with pytest.raises(AssertionError, match=RACES[program]):
            run(partial(scenario, program, is_corrected=False, schedule=found.schedule))


@pytest.mark.exhaustive
@pytest.mark.timeout(900)
@pytest.mark.parametrize("program", BUGS)
def test_the_search_passes_the_corrected_program(program: type) -> None:
    assert search(partial(scenario, program, is_corrected=True), SCHEDULES).tried == 100


def test_deleted_keys_return_after_a_partition_only_without_tombstones() -> None:
    schedule = FaultSchedule(3, [Partition(0, (1, 2), 25)])
    run(partial(_cache.scenario, schedule=schedule, bug=None))
    with pytest.raises(AssertionError, match=_cache.SYMPTOM):
        run(partial(_cache.scenario, schedule=schedule, bug=_cache.Bug.NO_TOMBSTONE))


@pytest.mark.exhaustive
@pytest.mark.timeout(900)
def test_the_search_finds_the_returning_keys() -> None:
    found = search(partial(_cache.scenario, bug=_cache.Bug.NO_TOMBSTONE), WITHOUT_CRASHES, _cache.SYMPTOM)
    assert found.schedule is not None
    assert 1 <= len(found.schedule.faults) <= 2


@pytest.mark.release
@pytest.mark.timeout(900)
def test_the_search_passes_the_cache() -> None:
    assert search(partial(_cache.scenario, bug=None), WITHOUT_CRASHES).tried == 100
