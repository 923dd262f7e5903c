"""The fixed farms on the last release and on this checkout, and proof that each check of the comparison can fail."""

import shutil

import attrs
import pytest

from campaign.compare.callers import Record, right_value
from campaign.compare.fixed_farms import FARMS
from campaign.compare.histories import Caller, History, Job, Machine, draw
from campaign.compare.verdict import RUNS_OF_A_FARM, Comparison, Totals, check_farm, check_guarantees, compare
from campaign.compare.versions import RELEASES, ROOT, Outcome, started
from campaign.mutations.table import MUTATIONS, apply

pytestmark = pytest.mark.medium


@pytest.fixture(scope="module")
def release(tmp_path_factory):
    with started(RELEASES[-1], tmp_path_factory.mktemp("compare")) as version:
        yield version


@pytest.fixture(scope="module")
def checkout():
    with started(ROOT) as version:
        yield version


@pytest.mark.slow
@pytest.mark.parametrize("farm", FARMS)
def test_a_fixed_farm_is_no_worse_than_with_the_last_release(farm, release, checkout):
    assert check_farm(compare(FARMS[farm], release, checkout, RUNS_OF_A_FARM)) == []


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["healthy", "slow-link", "broken", "processes", "gateway"])
def test_each_kind_of_random_history_keeps_the_guarantees(kind, release, checkout):
    history = next(each for each in map(draw, range(20, 40)) if each.kind == kind)
    assert check_guarantees(compare(history, release, checkout)) == []


@pytest.mark.release
@pytest.mark.parametrize(
    ("harm", "farm", "figure"),
    [
        ("a slot is never offered", "unequal machines", "seconds"),
        ("no prefetching", "short jobs far away", "seconds"),
        ("proof pauses no node", "a broken node", "runs"),
        ("two attempts", "passing errors", "lost"),
        ("the first caller keeps its turn", "two callers", "seconds"),
        ("no upload overlaps a job", "large arguments", "seconds"),
        ("a small window", "256 slots", "seconds"),
    ],
)
def test_the_fixed_farms_notice_a_planted_harm(harm, farm, figure, release, tmp_path):
    shutil.copytree(ROOT / "rpcnet", tmp_path / "rpcnet")
    apply(next(each for each in MUTATIONS if each.name == harm), tmp_path)
    with started(tmp_path) as harmed:
        violations = check_farm(compare(FARMS[farm], release, harmed, RUNS_OF_A_FARM))
    assert figure in [each.partition(":")[0] for each in violations]


CALLER = Caller(way="one by one", jobs=(Job(0, 1.0, True),), starts_at=0.0)
ONE_JOB = History(
    seed=0, kind="healthy", job_seconds=1.0, machines=(Machine(1),), callers=(CALLER,), events=(), is_idempotent=True
)
GOOD = Record(value=right_value(CALLER, CALLER.jobs[0]), error=None, answered=10.0, places=[0])
LOST, TWICE = attrs.evolve(GOOD, value=None, error="Unavailable"), attrs.evolve(GOOD, places=[0, 1])


def after(seconds):
    return attrs.evolve(GOOD, answered=seconds)


def comparison(released, candidate, **changes):
    runs = [[Outcome([each], None, 0.0) for each in side] for side in (released, candidate)]
    return Comparison(attrs.evolve(ONE_JOB, **changes), *runs)


@pytest.mark.parametrize(
    ("record", "is_idempotent", "expected"),
    [
        (attrs.evolve(GOOD, value="2"), True, "wrong value"),
        (TWICE, False, "runs 2 times"),
        (attrs.evolve(GOOD, places=[0] * 4), True, "runs 4 times"),
        (Record(), True, "no response"),
    ],
)
def test_a_broken_guarantee_counts_in_any_run_even_if_the_release_breaks_it_too(record, is_idempotent, expected):
    [violation] = check_guarantees(comparison([GOOD, record], [GOOD, record], is_idempotent=is_idempotent))
    assert expected in violation


def test_a_crash_fails_a_farm():
    crashed = attrs.evolve(comparison([GOOD], []), candidate=[Outcome([], "a traceback", 0.0)])
    assert check_farm(crashed) == ["the candidate crashes:\na traceback"]


@pytest.mark.parametrize(
    ("released", "candidate", "expected"),
    [
        ([GOOD, GOOD], [LOST, LOST], ["lost"]),
        ([GOOD, LOST], [LOST, LOST], []),
        ([GOOD], [after(12.1)], ["seconds"]),
        ([GOOD], [after(11.9)], []),
        ([GOOD], [TWICE], ["runs"]),
    ],
)
def test_a_farm_may_differ_by_the_spread_of_its_losses_and_a_fifth_of_its_costs(released, candidate, expected):
    assert [each.partition(":")[0] for each in check_farm(comparison(released, candidate))] == expected


@pytest.mark.parametrize(
    ("pairs", "passes"),
    [
        ([(GOOD, after(30)), (after(30), GOOD), (GOOD, LOST), (LOST, GOOD)], True),
        ([(GOOD, after(11.1))] * 3, False),
        ([(LOST, LOST)] * 9 + [(GOOD, LOST)], False),
    ],
)
def test_random_histories_only_count_together(pairs, passes):
    assert Totals.of([comparison([old], [new]) for old, new in pairs]).are_acceptable == passes
