"""The mathematics of the failure detector."""

from __future__ import annotations

import math
import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rpcnet._core.detector.phi import (
    Credibility,
    LossModel,
    Trial,
    conviction_phi,
    conviction_time,
    joint_phi,
    needed_evidence,
    silence_probability,
)
from rpcnet._core.detector.prober import schedule
from rpcnet._core.detector.round_trips import RoundTripModel
from rpcnet._core.membership.gossip import dissemination_time

pytestmark = pytest.mark.quick


def trained(median: float = 0.002, spread: float = 0.2, peers: int = 10, samples: int = 500) -> RoundTripModel:
    rng = random.Random(1)
    model = RoundTripModel(0.02)
    for i in range(samples):
        model.observe(f"p{i % peers}", median * math.exp(rng.gauss(0, spread)))
    return model


def test_the_model_learns_the_distribution_of_round_trips() -> None:
    model = trained(median=0.002, spread=0.3)
    assert model.predicted("p1") == pytest.approx(0.002, rel=0.5)
    assert model.q90("p1") == pytest.approx(0.002 * math.exp(1.28 * 0.3), rel=0.5)
    assert model.probability_answered("p1", model.q90("p1")) == pytest.approx(0.9)


def test_a_peer_without_history_is_predicted_from_the_others() -> None:
    model = trained(median=0.05)
    assert model.predicted("stranger") == pytest.approx(0.05, rel=0.3)
    model.forget("p1")
    assert model.predicted("p1") == model.predicted("stranger")


def test_a_distant_peer_has_its_own_prediction() -> None:
    model = trained(median=0.002)
    for _ in range(20):
        model.observe("far", 0.2)
    assert model.predicted("far") == pytest.approx(0.2, rel=0.05)
    assert model.predicted("p1") < 0.01


@given(st.floats(1e-4, 1.0), st.floats(0, 10), st.floats(0, 10))
@settings(max_examples=100, deadline=None)
def test_an_answer_becomes_more_probable_over_time(rtt: float, a: float, b: float) -> None:
    model = RoundTripModel(0.02)
    model.observe("p", rtt)
    early, late = sorted((a, b))
    assert 0.0 <= model.probability_answered("p", early) <= model.probability_answered("p", late) <= 1.0


def test_predictions_use_measurements_first_and_then_coordinates() -> None:
    model = RoundTripModel(0.02, {"known": 0.05, "far": 0.05}.get)
    for _ in range(20):
        model.observe("known", 0.01)
    assert model.predicted("known") == pytest.approx(0.01)
    assert model.measured("known") == pytest.approx(0.01)
    assert model.predicted("far") == pytest.approx(0.05)
    assert model.measured("far") is None
    assert model.predicted("stranger") == pytest.approx(model.typical)


def test_predictions_from_coordinates_are_bounded() -> None:
    model = RoundTripModel(0.02, {"moon": 1e9, "here": 0.0}.get)
    assert model.predicted("moon") == pytest.approx(0.25)
    assert model.predicted("here") == pytest.approx(1e-6)


def test_only_recently_measured_peers_have_a_history() -> None:
    model = RoundTripModel(0.02)
    for i in range(2000):
        model.observe("often", 0.001)
        model.observe(f"p{i}", 0.001)
    assert len(model._typical) == 1024
    assert model.measured("often") is not None
    assert model.measured("p0") is None


def test_a_round_trip_of_zero_is_accepted() -> None:
    model = RoundTripModel(0.02)
    model.observe("p", 0.0)
    assert math.isfinite(model.q90("p"))


def test_the_loss_starts_at_one_in_twenty_and_follows_measurements() -> None:
    model = LossModel()
    assert model.round_trip == pytest.approx(0.05)
    rng = random.Random(1)
    for _ in range(300):
        lost = 0
        while rng.random() < 0.51:
            lost += 1
        model.observe(lost=lost)
    assert model.round_trip == pytest.approx(0.51, abs=0.12)
    assert model.one_way == pytest.approx(0.3, abs=0.1)
    for _ in range(300):
        model.observe(lost=0)
    assert model.round_trip < 0.06


@pytest.mark.parametrize("n_earlier", [0, 1000])
def test_the_recent_loss_notices_within_a_few_probes_that_loss_has_begun(n_earlier: int) -> None:
    model = LossModel()
    for _ in range(n_earlier):
        model.observe(lost=0)
    assert model.recent_one_way == model.one_way
    for _ in range(10):
        model.observe(lost=1)
    assert model.one_way < 0.15
    assert 0.19 < model.recent_one_way < 0.3
    for _ in range(50):
        model.observe(lost=0)
    assert model.recent_one_way == model.one_way


def test_a_path_through_a_helper_loses_more_unless_the_helper_repeats() -> None:
    model = LossModel()
    assert model.through_helper(1) > model.round_trip
    assert model.through_helper(3) < model.through_helper(1)


def test_silence_becomes_less_probable_over_time() -> None:
    model = trained(median=0.002)
    trials = [Trial(at=0.0, loss=0.05), Trial(at=0.005, loss=0.05)]
    assert silence_probability(model, "p1", [], 1.0) == 1.0
    assert silence_probability(model, "p1", trials, 0.0) == 1.0
    assert silence_probability(model, "p1", trials, 1.0) == pytest.approx(0.05**2, rel=1e-3)


def test_an_answer_through_a_helper_takes_two_round_trips() -> None:
    model = trained(median=0.1)
    direct, helped = Trial(at=0.0, loss=0.05), Trial(at=0.0, loss=0.05, hops=2)
    assert silence_probability(model, "p1", [helped], 0.2) > silence_probability(model, "p1", [direct], 0.2)


def test_a_healthy_observer_reports_at_most_three_and_an_unhealthy_one_almost_nothing() -> None:
    healthy = Credibility()
    for i in range(20):
        healthy.observe(f"p{i}", failed=False)
    assert -math.log10(healthy.doubt(())) == pytest.approx(3.0)
    sick = Credibility()
    for i in range(20):
        sick.observe(f"p{i}", failed=i % 2 == 0)
    assert -math.log10(sick.doubt(())) == pytest.approx(0.95, abs=0.01)


def test_silent_helpers_count_as_half_a_failed_target() -> None:
    def doubt(*, silent: bool) -> float:
        credibility = Credibility()
        for i in range(20):
            credibility.observe(f"p{i}", failed=i < 4, were_helpers_silent=silent and i == 0)
        return credibility.doubt(())

    assert doubt(silent=False) == pytest.approx((4 / 30) ** 2)
    assert doubt(silent=True) == pytest.approx((4.5 / 30.5) ** 2)


def test_a_nack_reduces_the_helpers_factor_to_lost_pings() -> None:
    model, loss = trained(median=0.002), LossModel()
    silent = Trial(at=0.0, loss=loss.through_helper(3), hops=2)
    nacked = Trial(at=0.0, loss=loss.unanswered(3), hops=0)
    assert silence_probability(model, "p1", [nacked], 1.0) == pytest.approx(loss.round_trip**3)
    assert silence_probability(model, "p1", [nacked], 1.0) < silence_probability(model, "p1", [silent], 1.0) / 10


def test_targets_that_others_accuse_do_not_reduce_credibility() -> None:
    credibility = Credibility()
    for i in range(20):
        credibility.observe(f"p{i}", failed=i < 10)
    assert credibility.doubt([f"p{i}" for i in range(10)]) == pytest.approx(1e-3)


def test_only_the_latest_cycle_to_each_of_twenty_targets_counts() -> None:
    credibility = Credibility()
    for i in range(20):
        credibility.observe(f"old{i}", failed=True)
    for i in range(20):
        credibility.observe(f"new{i}", failed=True)
        credibility.observe(f"new{i}", failed=False)
    assert credibility.doubt(()) == pytest.approx(1e-3)
    credibility.observe("gone", failed=True)
    before = credibility.doubt(())
    credibility.forget("gone")
    assert credibility.doubt(()) < before


@pytest.mark.parametrize(("n", "need"), [(2, 2), (3, 2), (4, 4), (5, 4), (6, 6), (7, 6), (8, 8), (40, 8), (400, 9)])
def test_small_clusters_need_less_evidence(n: int, need: float) -> None:
    assert needed_evidence(conviction_phi(8.0, n), n) == pytest.approx(need)


def test_a_verdict_takes_evidence_and_time() -> None:
    assert joint_phi(8, evidence=8, need=8, elapsed=6.5, min_timeout=6.5) == pytest.approx(8)
    assert joint_phi(8, evidence=80, need=8, elapsed=0, min_timeout=6.5) < 0.5
    assert joint_phi(8, evidence=0, need=8, elapsed=1000, min_timeout=6.5) < 0.5
    assert joint_phi(8, evidence=4, need=8, elapsed=1000, min_timeout=6.5) < 5


@given(st.floats(1, 34), st.floats(0, 1e6), st.floats(2, 34), st.floats(0, 1e6), st.floats(0.1, 130))
@settings(max_examples=200, deadline=None)
def test_phi_stays_finite_for_any_evidence_and_time(
    phi: float, evidence: float, need: float, elapsed: float, min_timeout: float
) -> None:
    least = min(phi * evidence / need, phi * elapsed / min_timeout)
    assert least <= joint_phi(phi, evidence, need, elapsed, min_timeout) <= least + math.log10(2) + 1e-9


@given(st.floats(2, 12), st.floats(0, 40), st.floats(1, 12), st.floats(0.5, 60))
@settings(max_examples=300, deadline=None)
def test_a_verdict_is_due_at_the_threshold_or_after_four_times_the_minimum_timeout(
    phi: float, evidence: float, need: float, min_timeout: float
) -> None:
    elapsed = conviction_time(phi, evidence, need, min_timeout)
    if elapsed < 4 * min_timeout:
        assert joint_phi(phi, evidence, need, elapsed, min_timeout) == pytest.approx(phi, abs=1e-3)
        assert joint_phi(phi, evidence, need, 0.99 * elapsed, min_timeout) < phi
    else:
        assert elapsed == 4 * min_timeout
        assert joint_phi(phi, evidence, need, 0.99 * elapsed, min_timeout) < phi


def test_evidence_alone_does_not_convict_much_before_the_minimum_timeout_ends() -> None:
    assert conviction_time(8.0, 1000.0, 8.0, 6.6) > 0.96 * 6.6


@given(st.integers(2, 2000), st.floats(0, 0.5))
@settings(max_examples=100, deadline=None)
def test_a_tolerated_pause_leaves_time_for_the_refutation(n: int, loss: float) -> None:
    """Suspicion starts 0.3 s into the pause at the earliest; the refutation leaves at its end and needs most of D."""
    tolerance, spread = 5.0, dissemination_time(0.2, 3, n, loss)
    verdict = 0.3 + conviction_time(conviction_phi(8.0, n), 1000.0, 8.0, tolerance + spread)
    assert verdict - tolerance > 0.8 * spread


def test_news_takes_longer_in_larger_clusters_and_with_packet_loss() -> None:
    assert dissemination_time(0.2, 3, 100, 0.0) == pytest.approx(1.84, abs=0.01)
    assert dissemination_time(0.2, 3, 1000, 0.0) > dissemination_time(0.2, 3, 100, 0.0)
    assert dissemination_time(0.2, 3, 100, 0.3) == pytest.approx(1.84 / 0.7, abs=0.01)


def test_six_pings_are_sent_quickly_on_a_fast_network() -> None:
    offsets, end = schedule(0.001, 1.0)
    assert offsets == pytest.approx((0, 0.01, 0.03, 0.07, 0.15, 0.31))
    assert end == pytest.approx(0.63)


def test_no_ping_is_sent_after_half_the_period_on_a_slow_network() -> None:
    offsets, end = schedule(3.0, 1.0)
    assert offsets == pytest.approx((0, 0.125, 0.375))
    assert end == pytest.approx(0.875)


@given(st.floats(1e-6, 100), st.floats(0.05, 60))
@settings(max_examples=100, deadline=None)
def test_a_cycle_fits_into_its_period_and_leaves_time_for_helpers(q90: float, period: float) -> None:
    offsets, end = schedule(q90, period)
    assert 3 <= len(offsets) <= 6
    assert offsets[-1] <= period / 2
    assert offsets[-1] < end <= period
