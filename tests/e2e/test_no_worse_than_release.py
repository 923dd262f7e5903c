"""The short form of the campaign that compares with a release, and proof that it can fail."""

import attrs
import pytest

from campaign.compare.callers import Record
from campaign.compare.histories import Caller, History, Job, Machine, draw
from campaign.compare.intended import CHANGES, V0_4, V0_5
from campaign.compare.verdict import changes_since, compare
from campaign.compare.versions import RELEASES, ROOT, Outcome, started

HEALTHY, SLOW_LINK, BROKEN, PROCESSES, GATEWAY = (0, 1, 2, 38, 71, 215, 440, 1972), (3, 493), (7, 517), 49, 19


@pytest.fixture(scope="module")
def cache(tmp_path_factory):
    return tmp_path_factory.mktemp("compare")


@pytest.fixture(scope="module")
def release_and_checkout(cache):
    with started(RELEASES[-1], cache) as release, started(ROOT, cache) as checkout:
        yield release, checkout


@pytest.mark.slow
@pytest.mark.parametrize("number", [*HEALTHY, *SLOW_LINK, *BROKEN, PROCESSES, GATEWAY])
def test_no_caller_is_worse_off_than_with_the_last_release(number, release_and_checkout):
    comparison = compare(draw(number), *release_and_checkout)
    assert comparison.differences == [], comparison.history


@pytest.mark.release
def test_the_campaign_finds_that_a_small_machine_delays_failing_inputs_since_0_4_0(cache):
    with started(V0_4, cache) as release, started(V0_5, cache) as candidate:
        [difference] = compare(draw(38), release, candidate).differences
    assert "seconds until the last response" in difference


def test_an_exception_applies_only_to_the_releases_before_its_change():
    assert {change.after for change in CHANGES} <= set(RELEASES)
    assert changes_since(V0_4) == list(CHANGES)
    assert all(change.after != V0_4 for change in changes_since(V0_5))
    assert changes_since(None) == []


GOOD = Record(value="1", error=None, answered=10.0, places=[0], finished=10.0)
LATE, LOST = attrs.evolve(GOOD, answered=20.0), attrs.evolve(GOOD, value=None, error="Unavailable")


@attrs.frozen
class Scripted:
    """A version whose runs of a history with one job have these outcomes in turn."""

    records: list[Record]
    commit = None
    is_native = True

    def play(self, history, run, engine):
        return Outcome([self.records[run % len(self.records)]], None, 0.0)


@pytest.mark.parametrize(
    ("released", "candidate", "expected"),
    [
        ([GOOD], [attrs.evolve(GOOD, value="2"), GOOD], "another value"),
        ([GOOD], [attrs.evolve(GOOD, places=[0, 1]), GOOD], "runs 2 times"),
        ([GOOD], [Record()], "no response"),
        ([GOOD], [LOST], "good calls that fail"),
        ([GOOD], [LOST, LOST, LOST, GOOD], "good calls that fail"),
        ([GOOD], [LATE], "mean seconds"),
        ([GOOD], [attrs.evolve(GOOD, answered=11.0)], None),
        ([GOOD, LATE], [LATE, GOOD], None),
        ([GOOD], [LOST] + [GOOD] * 15, None),
        ([LATE], [GOOD], None),
    ],
)
def test_a_difference_counts_if_it_is_certain_or_clear_and_repeatable(released, candidate, expected):
    history = History(
        seed=0,
        kind="healthy",
        job_seconds=1.0,
        machines=(Machine(1),),
        callers=(Caller(way="one by one", jobs=(Job(0, 1.0, True),), starts_at=0.0),),
        events=(),
        is_idempotent=False,
    )
    differences = compare(history, Scripted(released), Scripted(candidate)).differences
    assert expected in differences[0] if expected else differences == []


@attrs.frozen
class Shared:
    """A version in which the outcome of a good job depends on whether the input of another caller is valid."""

    beside_invalid: Record
    beside_valid: Record
    commit: str | None = None
    is_native = True

    def play(self, history, run, engine):
        return Outcome([self.beside_valid, GOOD] if history.jobs[1].is_valid else [self.beside_invalid, LOST], None, 0)


@pytest.mark.parametrize(
    ("commit", "control", "candidate", "is_explained"),
    [
        (V0_5, LATE, LATE, True),
        (V0_5, GOOD, LATE, False),
        (V0_5, LATE, LOST, False),
        (V0_5, LATE, attrs.evolve(GOOD, answered=30.0), False),
        (V0_5, attrs.evolve(GOOD, places=[0, 0]), attrs.evolve(GOOD, places=[0, 0]), False),
        ("0123abcd", LATE, LATE, False),
    ],
)
def test_a_control_only_excuses_what_it_costs_the_release(commit, control, candidate, is_explained):
    history = History(
        seed=0,
        kind="healthy",
        job_seconds=1.0,
        machines=(Machine(1),),
        callers=tuple(Caller(way="one by one", jobs=(Job(n, 1.0, n == 0),), starts_at=0.0) for n in range(2)),
        events=(),
        is_idempotent=True,
    )
    comparison = compare(history, Shared(GOOD, control, commit), Shared(candidate, candidate))
    assert (bool(comparison.explained), bool(comparison.differences)) == (is_explained, not is_explained)
