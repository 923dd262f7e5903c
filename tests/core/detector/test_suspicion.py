"""Open suspicions: evidence, time, refusals and confirmers."""

from __future__ import annotations

import math

import pytest

from rpcnet._core.detector.suspicion import CONFIRMERS, OpenSuspicion, SuspicionTable, is_confirmer, open_suspicion

pytestmark = pytest.mark.quick


def case(n: int = 20, *, pause: float = 5.0, spread: float = 1.5, now: float = 0.0) -> OpenSuspicion:
    return open_suspicion(boot_id=1, incarnation=0, phi=8.0, n_members=n, pause=pause, spread=spread, now=now)


def accused(n: int, *accusers: str, refused: int = 0, phi: float = 3.0) -> OpenSuspicion:
    found = case(n)
    for i, accuser in enumerate(accusers):
        found.accuse(accuser, phi, refused=i < refused)
    return found


def test_the_minimum_timeout_is_the_pause_plus_the_time_for_a_refutation() -> None:
    assert case().min_timeout == 6.5
    assert accused(20, "a", "b", "c").verdict_at == pytest.approx(6.5, rel=0.05)
    assert accused(20, "a").verdict_at == 4 * 6.5


def test_the_verdict_time_lies_between_the_bounds_of_lifeguard() -> None:
    """Lifeguard, section IV-B: the timeout falls from its maximum to its minimum as independent suspicions come in."""
    times = [accused(20, *"abcdefgh"[:count]).verdict_at for count in range(9)]
    assert times == sorted(times, reverse=True)
    assert times[0] == 4 * 6.5
    assert times[-1] == pytest.approx(6.5, rel=0.05)


def test_only_a_higher_phi_of_the_same_accuser_counts() -> None:
    found = accused(20, "a")
    found.accuse("a", 3.5)
    assert found.evidence == 3.5
    found.accuse("a", 2.0)
    assert found.evidence == 3.5


def test_a_refusal_counts_at_least_three() -> None:
    assert accused(20, "a", "b", refused=1, phi=0.5).evidence == 3.5


@pytest.mark.parametrize(
    ("n", "refusers", "is_fast"), [(2, 1, True), (3, 1, False), (3, 2, True), (10, 2, False), (10, 3, True)]
)
def test_sufficient_refusals_need_no_pause(n: int, refusers: int, is_fast: bool) -> None:
    found = accused(n, *"abcdefgh"[:refusers], refused=refusers)
    assert found.min_timeout == (1.5 if is_fast else 6.5)


def test_refusals_do_not_combine_with_silence_to_skip_the_pause() -> None:
    assert accused(10, "a", "b", "c", "d", refused=2).min_timeout == 6.5


def test_two_refusals_by_one_node_count_once() -> None:
    found = accused(3, "a", refused=1)
    found.accuse("a", 9.0, refused=True)
    assert found.min_timeout == 6.5


def test_the_table_returns_the_next_suspicion_that_is_due() -> None:
    suspicions = SuspicionTable(0.75)
    suspicions.open("x", case(now=0.0))
    suspicions.open("y", case(now=5.0))
    for accuser in "abc":
        suspicions.accuse("y", accuser, 3.0, 5.0, refused=False)
    assert suspicions.next_timer() == pytest.approx(10.5, abs=0.3)
    assert suspicions.pop(10.0) is None
    popped = suspicions.pop(12.0)
    assert popped is not None
    assert popped[0] == "y"
    suspicions.close("y")
    assert suspicions.next_timer() == 25.25
    assert sorted(suspicions) == ["x"]


def test_late_evidence_makes_a_verdict_due_now() -> None:
    suspicions = SuspicionTable(0.75)
    suspicions.open("x", case(now=0.0))
    for accuser in "abc":
        suspicions.accuse("x", accuser, 3.0, 20.0, refused=False)
    assert suspicions.next_timer() == 20.0


def test_clocks_pause_or_restart() -> None:
    suspicions, running = SuspicionTable(0.75), case(now=0.0)
    suspicions.open("x", running)
    suspicions.delay(3.0, 10.0, judge_from=10.25, is_long=False)
    assert suspicions.next_timer() == 28.25
    running.is_rechecked, running.waits_until = True, 40.0
    suspicions.delay(3.0, 35.0, judge_from=35.25, is_long=False)
    assert suspicions.next_timer() == 43.0
    suspicions.delay(60.0, 100.0, judge_from=100.25, is_long=True)
    assert suspicions.next_timer() == 125.25
    suspicions.delay(0.0, 200.0, judge_from=200.25, is_long=False)
    assert suspicions.next_timer() == 200.25


def test_phi_grows_to_the_threshold_at_the_verdict() -> None:
    found = accused(20, "a", "b", "c", "d", "e")
    assert found.phi(0.0) == pytest.approx(math.log10(2), abs=0.01)
    assert found.phi(found.verdict_at) == pytest.approx(8.0, abs=0.01)


def test_only_accusations_by_others_count_as_support() -> None:
    suspicions = SuspicionTable(0.75)
    suspicions.open("x", case())
    suspicions.accuse("x", "me", 3.0, 0.0, refused=False)
    assert not suspicions.is_supported("x", "me")
    suspicions.accuse("x", "b", 3.0, 0.0, refused=False)
    assert suspicions.is_supported("x", "me")
    assert not suspicions.is_supported("y", "me")


def test_five_members_confirm_a_suspicion_on_average() -> None:
    for n in (20, 100, 1000):
        sizes = [
            sum(is_confirmer(f"s{s}", 1, 0, confirmer_id=f"j{j}", n_members=n) for j in range(n - 2)) for s in range(40)
        ]
        assert sum(sizes) / len(sizes) == pytest.approx(CONFIRMERS, abs=1.0)


def test_every_node_is_a_confirmer_in_a_small_cluster() -> None:
    assert all(is_confirmer("s", 1, 0, confirmer_id=f"j{j}", n_members=7) for j in range(50))


def test_a_sign_of_life_postpones_a_verdict_that_only_the_limit_made_due() -> None:
    suspicions = SuspicionTable(0.75)
    suspicions.open("x", case(now=0.0))
    suspicions.delay(3.0, 10.0, judge_from=10.25, is_long=False, longest_stall=lambda _: 0.25)
    assert suspicions.next_timer() == 26.25
    suspicions.hear("x", 11.0)
    assert suspicions.next_timer() == 28.25


def test_the_limit_allows_twenty_long_stalls() -> None:
    running = case(now=0.0)
    running.pause(1.0, 2.0, 10.0)
    assert running.latest_at == 40.0
