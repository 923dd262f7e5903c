"""Network coordinates: they converge to what is measured, and nonsense does not move them."""

from __future__ import annotations

import itertools
import math
import random
from collections.abc import Callable

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rpcnet._core.detector.coordinates import ORIGIN, Position, distance, is_sane, updated
from rpcnet._core.signals import Coordinates

Distances = Callable[[int, int], float]


def settle(n: int, rtt: Distances, *, rounds: int = 4000, noise: float = 0.0, seed: int = 1) -> list[Coordinates]:
    """Let ``n`` nodes measure each other at random."""
    rng = random.Random(seed)
    nodes = [ORIGIN] * n
    for _ in range(rounds):
        for i in range(n):
            j = rng.choice([j for j in range(n) if j != i])
            nodes[i] = updated(nodes[i], nodes[j], rtt(i, j) * math.exp(rng.gauss(0.0, noise)), rng)
    return nodes


def worst_error(nodes: list[Coordinates], rtt: Distances) -> float:
    pairs = itertools.combinations(range(len(nodes)), 2)
    return max(abs(distance(nodes[i], nodes[j]) - rtt(i, j)) / rtt(i, j) for i, j in pairs)


def median_error(nodes: list[Coordinates], rtt: Distances) -> float:
    pairs = list(itertools.combinations(range(len(nodes)), 2))
    errors = sorted(abs(distance(nodes[i], nodes[j]) - rtt(i, j)) / rtt(i, j) for i, j in pairs)
    return errors[len(errors) // 2]


@pytest.mark.parametrize("seed", range(5))
def test_nodes_in_a_triangle_find_their_distances(seed: int) -> None:
    sides = {frozenset((0, 1)): 0.03, frozenset((1, 2)): 0.04, frozenset((0, 2)): 0.05}

    def rtt(i: int, j: int) -> float:
        return sides[frozenset((i, j))]

    assert worst_error(settle(3, rtt, seed=seed), rtt) < 0.05


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(5))
def test_nodes_on_a_line_find_their_distances(seed: int) -> None:
    def rtt(i: int, j: int) -> float:
        return 0.01 * abs(i - j)

    assert median_error(settle(10, rtt, rounds=1500, seed=seed), rtt) < 0.1


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(3))
def test_a_node_behind_a_slow_access_link_gets_a_height(seed: int) -> None:
    def rtt(i: int, j: int) -> float:
        angle = 2 * math.pi * (i - j) / 8
        ring = 0.02 * math.hypot(1 - math.cos(angle), math.sin(angle))
        return ring + 0.05 * ((i == 0) + (j == 0)) + 0.001

    nodes = settle(8, rtt, rounds=2500, seed=seed)
    assert nodes[0][2] == pytest.approx(0.05, abs=0.015)
    assert max(node[2] for node in nodes[1:]) < 0.01
    assert median_error(nodes, rtt) < 0.1


@pytest.mark.parametrize("seed", range(3))
def test_two_clusters_find_their_distance(seed: int) -> None:
    def rtt(i: int, j: int) -> float:
        return 0.1 if (i < 6) != (j < 6) else 0.001

    nodes = settle(12, rtt, rounds=1000, noise=0.1, seed=seed)
    between = [distance(nodes[i], nodes[j]) for i in range(6) for j in range(6, 12)]
    within = [distance(nodes[i], nodes[j]) for i, j in itertools.combinations(range(6), 2)]
    assert max(between) < 0.13
    assert min(between) > 0.07
    assert max(within) < 0.02


def test_certain_nodes_move_less_and_have_more_influence() -> None:
    rng = random.Random(1)
    sure, unsure = (0.01, 0.0, 1e-4, 0.05), (0.01, 0.0, 1e-4, 1.0)

    def step(own: Coordinates, other: Coordinates) -> float:
        moved = updated(own, (-other[0], *other[1:]), 0.1, rng)
        return abs(moved[0] - own[0])

    assert step(sure, unsure) < step(sure, sure) < step(unsure, sure)


def test_the_error_falls_with_good_predictions_and_rises_with_bad_ones() -> None:
    rng = random.Random(1)
    own, other = (0.0, 0.0, 1e-4, 0.5), (0.01, 0.0, 1e-4, 0.5)
    assert updated(own, other, distance(own, other), rng)[3] < 0.5
    assert updated(own, other, 10 * distance(own, other), rng)[3] > 0.5


def test_two_nodes_at_the_same_point_are_moved_apart() -> None:
    rng = random.Random(1)
    moved = updated(ORIGIN, ORIGIN, 0.01, rng)
    assert math.hypot(moved[0], moved[1]) > 0.0005
    assert updated(ORIGIN, ORIGIN, 0.01, random.Random(1)) == updated(ORIGIN, ORIGIN, 0.01, random.Random(1))


NAN, INF = float("nan"), float("inf")


@pytest.mark.parametrize(
    "other",
    [(NAN, 0, 0, 1), (0, INF, 0, 1), (0, 0, NAN, 1), (0, 0, -0.1, 1), (0, 0, 0, NAN), (0, 0, 0, -1), (1e300, 0, 0, 1)],
)
def test_invalid_coordinates_change_nothing(other: Coordinates) -> None:
    assert not is_sane(other)
    own = (0.01, 0.02, 0.001, 0.3)
    assert updated(own, other, 0.01, random.Random(1)) is own


@pytest.mark.parametrize("rtt", [0.0, -1.0, NAN, INF, 1e6])
def test_an_invalid_round_trip_changes_nothing(rtt: float) -> None:
    assert updated(ORIGIN, (0.01, 0.0, 0.0, 0.5), rtt, random.Random(1)) is ORIGIN


@given(
    st.lists(
        st.tuples(
            st.tuples(*[st.floats(allow_nan=True, allow_infinity=True)] * 4) | st.tuples(*[st.floats(0, 10)] * 4),
            st.floats(allow_nan=True, allow_infinity=True) | st.floats(1e-6, 10),
        ),
        max_size=30,
    )
)
@settings(max_examples=200, deadline=None)
def test_a_position_stays_finite_whatever_others_report(said: list[tuple[Coordinates, float]]) -> None:
    own, rng = ORIGIN, random.Random(1)
    for other, rtt in said:
        own = updated(own, other, rtt, rng)
        assert is_sane(own)
        assert own[2] > 0
        assert 0 < own[3] <= 1.5


def test_a_node_that_claims_certainty_has_bounded_influence() -> None:
    own = (0.0, 0.0, 1e-4, 0.5)
    honest, liar = (0.01, 0.0, 1e-4, 0.02), (0.01, 0.0, 1e-4, 0.0)
    assert updated(own, liar, 0.5, random.Random(1)) == updated(own, honest, 0.5, random.Random(1))


def test_coordinates_are_published_after_relevant_changes_at_most_once_a_second() -> None:
    position, rng = Position(), random.Random(1)
    assert not position.should_publish(0.001, 0.0)
    position.measured((0.0, 0.0, 1e-4, 1.0), 0.02, rng)
    assert position.should_publish(0.001, 0.0)
    assert position.publish(0.0) == position.coordinates
    position.measured((0.0, 0.0, 1e-4, 1.0), 0.2, rng)
    assert not position.should_publish(0.001, 0.9)
    assert position.should_publish(0.001, 1.0)
    position.publish(1.0)
    assert not position.should_publish(0.001, 50.0)


def test_a_clock_that_goes_back_does_not_stop_publishing() -> None:
    position, rng = Position(), random.Random(1)
    position.measured((0.0, 0.0, 1e-4, 1.0), 0.02, rng)
    position.publish(1000.0)
    position.measured((0.0, 0.0, 1e-4, 1.0), 0.2, rng)
    assert position.should_publish(0.001, 0.0)


def test_a_shorter_round_trip_to_the_same_point_moves_nothing() -> None:
    x, y, height, _ = updated((0.5, 0.25, 0.1, 0.5), (0.5, 0.25, 0.1, 0.5), 0.05, random.Random(1))
    assert (x, y) == (0.5, 0.25)
    assert height < 0.1


def test_an_invalid_round_trip_teaches_nothing() -> None:
    position = Position()
    position.measured((0.1, 0.1, 0.001, 0.5), -1.0, random.Random(1))
    assert (position.coordinates, position.is_known) == (ORIGIN, False)
    position.measured((0.1, 0.1, 0.001, 0.5), 0.02, random.Random(1))
    assert position.is_known
    assert position.coordinates != ORIGIN
