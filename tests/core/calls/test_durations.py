"""The answers to how long the calls of a method take."""

import pytest

from rpcnet._core.calls.durations import Cost, Durations


def measured(*samples, **options):
    durations = Durations(**options)
    for seconds in samples:
        durations.record(seconds, 0)
    return durations


def test_nothing_is_known_without_a_call():
    durations = Durations()
    assert (durations.mean, durations.usual, durations.longest, durations.cost(0)) == (None, None, 0, Cost(0, 0))


def test_the_average_is_usual_after_four_calls():
    assert (measured(1, 2, 6).mean, measured(1, 2, 6).usual) == (3, None)
    assert measured(1, 2, 6, 7).usual == 4


def test_the_average_follows_a_change():
    assert measured(*[1] * 100, 9).mean == 2
    assert measured(*[1] * 100, *[9] * 40).mean == pytest.approx(9, abs=0.05)


def test_a_heavy_first_call_steadies_the_average():
    assert measured(1, 11, first_weight=10).mean == 2
    assert measured(*[1] * 100, 11, first_weight=10).mean == 2


def test_a_new_average_leaves_the_other_answers():
    durations = measured(2, 2, 2, 2)
    durations.restart_mean()
    assert (durations.mean, durations.usual, durations.longest, durations.cost(0)) == (None, None, 2, Cost(2, 2))
    durations.record(1, 0)
    assert (durations.mean, durations.usual) == (1, None)


def test_an_idle_minute_ends_only_the_cost():
    durations = measured(2, 2, 2, 2)
    assert (durations.cost(62), durations.cost(63), durations.usual) == (Cost(2, 2), Cost(0, 0), 2)
    durations.record(1, 100)
    assert (durations.longest, durations.cost(100), durations.usual) == (1, Cost(0, 0), 1.8)


@pytest.mark.parametrize(
    ("samples", "cost"), [([1, 3], Cost(0, 0)), ([1, 60, 3], Cost(2, 1)), ([*[9] * 20, 1, 2, 2, 3], Cost(2, 1))]
)
def test_doubt_favours_a_call(samples, cost):
    assert measured(*samples).cost(0) == cost
