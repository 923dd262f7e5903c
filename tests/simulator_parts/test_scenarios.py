"""The built-in scenarios, at sizes and with seeds that fit into a test run; ``rpcnet sim all`` runs them in full.

The bounds are those of the shipped scenarios, so what is required here is what is promised.
"""

from __future__ import annotations

import attrs
import pytest

from rpcnet._simulator.membership.campaign import Report, compare, run_all
from rpcnet._simulator.membership.scenario import HostGone, Partition, Scenario, UpdateTags, resized
from rpcnet._simulator.membership.scenarios import SCENARIOS, scenario_named


def shipped(name: str, **changes: object) -> Scenario:
    found = scenario_named(name)
    assert found is not None
    return attrs.evolve(found, **changes)  # type: ignore[arg-type]


def run(scenario: Scenario, seeds: int = 1) -> Report:
    return run_all([scenario], range(seeds), jobs=1)[0]


SHORT: dict[str, tuple[Scenario, int]] = {
    "one of 100 hosts gone": (shipped("gone-100", seconds=20), 1),
    "one of 30 hosts gone, three datagrams in ten lost": (
        resized(shipped("gone-100-lossy", seconds=20), 30),
        3,
    ),
    "a process killed on a live host": (shipped("killed-10", seconds=15), 5),
    "three datagrams in ten lost for two minutes": (shipped("lossy-100", nodes=30, seconds=125), 1),
    "one of 10 paused": (shipped("pause-10", seconds=30), 3),
    "one of 100 paused": (shipped("pause-100", seconds=25), 1),
    "a one-way block": (shipped("one-way-10", seconds=60), 1),
    "a split": (
        resized(shipped("split-100", seconds=110), 25),
        1,
    ),
    "a restart of all": (shipped("restart-100", nodes=30, seconds=40), 1),
    "a goodbye": (resized(shipped("leave-100"), 50), 2),
    "news among 200": (
        shipped("spread-100", nodes=200, seconds=12, faults=tuple(UpdateTags(5.0 + i, i) for i in range(3))),
        1,
    ),
    "a busy loop": (shipped("busy-10", seconds=40), 1),
}


@pytest.mark.release
@pytest.mark.parametrize(("scenario", "seeds"), SHORT.values(), ids=SHORT.keys())
def test_shipped_scenarios_meet_their_requirements(scenario: Scenario, seeds: int) -> None:
    report = run(scenario, seeds)
    assert [row for row in report.rows() if not row.is_met] == []


@pytest.mark.slow
def test_an_idle_cluster_costs_little_whatever_its_size() -> None:
    small, large = run(shipped("idle-10")), run(shipped("idle-100", seconds=35))
    assert [row for report in (small, large) for row in report.rows() if not row.is_met] == []
    assert large.value("bytes.mean") <= 1.5 * small.value("bytes.mean")


@pytest.mark.slow
def test_a_missed_requirement_is_reported() -> None:
    hasty = shipped("killed-10", faults=(HostGone(at=5, node=5),), seconds=12)
    rows = {row.measure: row for row in run(hasty).rows()}
    assert not rows["all_know.p50"].is_met
    assert rows["false_deaths.sum"].is_met


def test_every_shipped_scenario_has_a_name_of_its_own_and_requires_something() -> None:
    names = [scenario.name for scenario in SCENARIOS]
    assert len(set(names)) == len(names)
    assert all(scenario.required for scenario in SCENARIOS)


@pytest.mark.medium
def test_scenarios_are_compared_when_both_were_run() -> None:
    reports = [run(shipped("idle-10", seconds=8)), run(attrs.evolve(shipped("idle-10", seconds=8), name="idle-1000"))]
    [row] = compare(reports)
    assert row.is_met
    assert row.measured == 1.0
    assert compare(reports[:1]) == []


@pytest.mark.slow
@pytest.mark.parametrize("jobs", [1, 2])
def test_only_the_first_run_records_how_the_nodes_see_each_other(jobs: int) -> None:
    scenario = shipped("killed-10", seconds=8)
    plain, recorded = (run_all([scenario], [5, 6], jobs=jobs, records_first=is_first)[0] for is_first in (False, True))
    assert plain.recorded is None
    assert recorded.recorded.seed == 5
    assert recorded.recorded.beliefs is not None
    assert recorded.samples == plain.samples


@pytest.mark.parametrize(
    ("groups", "scaled"),
    [((60, 40), (6, 4)), ((99, 1), (9, 1)), ((1, 99), (1, 9)), ((50, 1, 49), (5, 1, 4)), ((98, 1, 1), (8, 1, 1))],
)
def test_each_group_of_a_partition_keeps_a_node_in_a_smaller_cluster(groups, scaled):
    scenario = Scenario(name="uneven", nodes=100, faults=(Partition(10, groups, 5),))
    assert resized(scenario, 10).faults == (Partition(10, scaled, 5),)
