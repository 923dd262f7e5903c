"""The claims of benchmarks/figures.md about the distribution of calls, checked with a small run of its benchmark."""

from __future__ import annotations

import runpy
from pathlib import Path
from typing import Any

import pytest

pytestmark = pytest.mark.medium

MODEL: dict[str, Any] = runpy.run_path(str(Path(__file__).parents[3] / "benchmarks" / "failures/distribution.py"))
PLAN = MODEL["Plan"](workers=40, clients=8, seconds=60.0)


@pytest.fixture(scope="module")
def results() -> dict[str, Any]:
    return {name: MODEL["Simulation"](make, PLAN).run() for name, make in MODEL["STRATEGIES"].items()}


@pytest.mark.slow
def test_strategies_that_compare_more_workers_are_faster(results: dict[str, Any]) -> None:
    order = ["LeastConnections()", 'Weighted("capacity")', "PowerOfTwoChoices()", "RoundRobin()"]
    medians = [results[name].p50 for name in order]
    assert medians == sorted(medians)
    assert results["LatencyAware()"].p50 < results['Weighted("capacity")'].p50
    assert results["Random()"].p99 > 3 * results["LeastConnections()"].p99


@pytest.mark.slow
def test_only_strategies_that_consider_load_keep_up(results: dict[str, Any]) -> None:
    done = {name: result.throughput for name, result in results.items()}
    lost = {name for name, count in done.items() if count < 0.97 * done["LeastConnections()"]}
    assert lost == {"RoundRobin()", "Random()"}


@pytest.mark.slow
def test_latency_is_the_better_guide_for_equal_jobs_on_unequal_workers() -> None:
    plan = MODEL["Plan"](workers=40, clients=8, seconds=30.0, fastest=4.0, jobs="alike")
    latency, least = (
        MODEL["Simulation"](MODEL["STRATEGIES"][name], plan).run() for name in ("LatencyAware()", "LeastConnections()")
    )
    assert latency.p99 < 0.7 * least.p99


@pytest.mark.slow
def test_the_same_plan_gives_the_same_figures(results: dict[str, Any]) -> None:
    again = MODEL["Simulation"](MODEL["STRATEGIES"]["LeastConnections()"], PLAN).run()
    assert again == results["LeastConnections()"]


@pytest.mark.slow
def test_calls_of_other_clients_matter(monkeypatch: pytest.MonkeyPatch, results: dict[str, Any]) -> None:
    """The same strategy is slower without the loads from answers and gossip."""
    simulation = MODEL["Simulation"](MODEL["STRATEGIES"]["LeastConnections()"], PLAN)
    for client in simulation._clients:
        monkeypatch.setattr(client.estimator, "reported", lambda *_: None)
    simulation._crowded = lambda _now: {}
    assert simulation.run().p50 > 1.5 * results["LeastConnections()"].p50


def test_the_table_and_the_picture_include_every_strategy(results: dict[str, Any]) -> None:
    for text in (MODEL["table"](results), MODEL["picture"](results, PLAN)):
        assert all(name.split("(")[0] in text for name in results)
