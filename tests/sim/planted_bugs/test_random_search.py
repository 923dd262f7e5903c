"""``random_schedule`` finds the planted bugs, and raises no alarm on the correct programs. CI only replays seeds."""

from __future__ import annotations

import pytest
from _catalogue import BUGGY, CORRECT
from _searches import finding, found_seeds, run_seed, schedule_of, search_seeds, search_with_overlap

import rpcnet
from rpcnet._net.quic.engines import engine_name
from rpcnet.testing import Bounce, FaultSchedule

pytestmark = [pytest.mark.slow, pytest.mark.untraced]

RECORD = "python tests/sim/planted_bugs/planted.py record"
KNOWN_MISSES = (
    "raft.old_term_commit",
    "paxos.forgotten_promise",
    "paxos.reused_ballot",
    "paxos.accept_without_promise",
)


@pytest.fixture
def native_engine(monkeypatch: pytest.MonkeyPatch) -> None:
    """A seed gives another run on each engine. The recorded seeds and the time limit are for the native engine."""
    monkeypatch.setenv("RPCNET_ENGINE", "native")
    try:
        engine_name()
    except rpcnet.ConfigError as error:
        pytest.skip(str(error))


@pytest.mark.parametrize("name", BUGGY)
def test_the_recorded_seed_reveals_the_bug(name: str, native_engine: None) -> None:
    seeds = found_seeds()
    assert name in seeds, f"this bug is new; run: {RECORD} {name}"
    if seeds[name] is None:
        assert name in KNOWN_MISSES
        pytest.skip("the search misses this bug")
    assert finding(BUGGY[name], seeds[name]), f"if a change to rpcnet has changed the runs, run: {RECORD} {name}"


@pytest.mark.parametrize("name", CORRECT)
def test_the_correct_program_passes_a_seed_that_reveals_its_bug(name: str) -> None:
    seeds = found_seeds()
    own_seeds = (seed for bug, seed in seeds.items() if bug.partition(".")[0] == name and seed is not None)
    run_seed(CORRECT[name], next(own_seeds, 0))


@pytest.mark.parametrize("name", ["work_queue.forgotten_leases", "work_queue.forgotten_tokens"])
def test_neither_half_of_the_overlapping_faults_reveals_the_bug(name: str, native_engine: None) -> None:
    seed = found_seeds()[name]
    faults = schedule_of(BUGGY[name], seed).faults
    restarts = [fault for fault in faults if isinstance(fault, Bounce)]
    long_faults = [fault for fault in faults if not isinstance(fault, Bounce)]
    assert finding(BUGGY[name], seed, FaultSchedule(3, restarts)) is None
    assert finding(BUGGY[name], seed, FaultSchedule(3, long_faults)) is None


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", [name for name in BUGGY if name not in KNOWN_MISSES])
def test_three_hundred_seeds_with_overlap_find_the_bug(name: str, native_engine: None) -> None:
    assert search_with_overlap(BUGGY[name]) is not None


@pytest.mark.exhaustive
@pytest.mark.xfail(raises=AssertionError, strict=False, reason="the search misses this target; README.md says why")
def test_the_search_finds_nine_of_ten_bugs_within_a_minute_each(native_engine: None) -> None:
    missed = [name for name, program in BUGGY.items() if not search_seeds(program).is_found]
    assert len(missed) <= len(BUGGY) / 10, missed


@pytest.mark.exhaustive
@pytest.mark.parametrize("first", range(0, 500, 100))
@pytest.mark.parametrize("name", CORRECT)
def test_the_search_raises_no_alarm_on_the_correct_program(name: str, first: int) -> None:
    for seed in range(first, first + 100):
        run_seed(CORRECT[name], seed)
