"""Estimates of the load and latency of workers are exact while fresh, and expire."""

from __future__ import annotations

import random
from collections import Counter

import attrs
import pytest

from rpcnet._core.balancing.balancing import LeastConnections, WorkerView
from rpcnet._core.balancing.load_estimator import NO_REPORTS, LoadEstimator, Loads, ReportedLoads
from rpcnet._core.balancing.strategies import LatencyAware, PowerOfTwoChoices, PreferZone
from rpcnet._core.common_signals import LoadReported
from rpcnet.events import NodeFailed, NodeInfo, NodeJoined, NodeLeft, NodeReplaced, NodeState, NodeUpdated


def worker(name: str, **tags: str) -> NodeInfo:
    return NodeInfo(
        id=name, name=name, address="127.0.0.1:1", boot_id=1, incarnation=0, state=NodeState.ALIVE, tags=tags
    )


def nobody(_now: float) -> dict[str, float]:
    return {}


def told(*loads: tuple[str, int], until: float = 100.0, at: float = 0.0) -> ReportedLoads:
    found = NO_REPORTS
    for node_id, load in loads:
        found = found.after(LoadReported(node_id=node_id, load=load, until=until, at=at))
    return found


# --- the calls of others


def test_the_whole_gossiped_load_replaces_an_old_or_missing_answer() -> None:
    estimator = LoadEstimator()
    gossip = told(("never", 16), ("idle", 16), ("busy", 16))
    estimator.reported("idle", 0, 0.0)
    estimator.reported("busy", 20, 0.0)
    seen = [estimator.loads(nobody, now, gossip.calls) for now in (0.0, 4.0, 60.0, 101.0)]
    assert [loads.whole for loads in seen] == [
        {"never": 16, "idle": 0, "busy": 20},
        {"never": 16, "idle": 8, "busy": 18},
        {"never": 16, "idle": 16, "busy": 16},
        {},
    ]
    assert [loads.others for loads in seen] == [{"busy": 20}, {"busy": 10}, {}, {}]  # what strategies go by


def test_a_reported_load_counts_half_after_four_seconds() -> None:
    estimator = LoadEstimator()
    view = WorkerView((worker("a"),), {"a": 2}, random.Random(1), loads=estimator.loads(nobody, 0.0))
    assert view.load("a") == 2
    estimator.reported("a", 8, 0.1)
    view = attrs.evolve(view, loads=estimator.loads(nobody, 0.1))
    assert view.load("a") == 10
    assert view.latency("a") is None
    assert [estimator.loads(nobody, 0.1 + 4.0 * step).others.get("a", 0) for step in range(1, 6)] == [4, 2, 1, 0, 0]


def test_a_report_of_no_other_calls_applies_immediately() -> None:
    estimator = LoadEstimator()
    estimator.reported("a", 8, 0.1)
    estimator.reported("a", 0, 0.1)
    estimator.reported("b", 0, 0.1)
    assert estimator.loads(nobody, 0.1).others == {}
    estimator.reported("a", 8, 0.2)
    estimator.reported("a", 0, 0.2)
    assert estimator.loads(lambda _: {"a": 30.0}, 60.0).others == {"a": 30}


def test_a_report_after_a_long_silence_counts_in_full() -> None:
    estimator = LoadEstimator()
    estimator.loads(nobody, 0.0)
    estimator.reported("a", 8, 1000.0)
    assert estimator.loads(nobody, 1000.0).others == {"a": 8}


def test_only_gossiped_loads_above_twice_the_average_count() -> None:
    loads = told(("a", 40), ("b", 8), ("c", 4))
    assert loads.crowded(9, 0.0) == {"a": 40 - 2 * 12 / 8}
    assert told(("a", 8)).crowded(2, 0.0) == {"a": 8}
    assert loads.crowded(10, 101.0) == {}
    assert told(("a", 8), ("b", 8)).crowded(2, 0.0) == {}


def test_gossip_replaces_old_reports() -> None:
    estimator = LoadEstimator()
    estimator.reported("b", 50, 0.0)
    crowded = {"a": 30.0}
    shares = [estimator.loads(lambda _: crowded, float(second)).others for second in range(0, 61, 20)]
    assert shares[0] == {"a": 30, "b": 50}
    assert shares[-1] == {"a": 30}


def test_a_gossiped_load_ends_when_its_node_leaves_or_restarts() -> None:
    loads, node = told(("a", 40), ("b", 8)), worker("a")
    for event in (
        NodeFailed(node, reason="", at=1.0),
        NodeLeft(node, at=1.0),
        NodeJoined(node, at=1.0),
        NodeReplaced(node, previous=node, at=1.0),
    ):
        assert set(loads.after(event).by_node) == {"b"}
    assert loads.after(NodeUpdated(node, previous=node, at=1.0)) is loads
    assert loads.after(NodeLeft(worker("c"), at=1.0)) is loads
    assert set(loads.after(LoadReported(node_id="a", load=0, until=100.0, at=1.0)).by_node) == {"b"}


def test_a_gossiped_load_that_is_not_repeated_expires() -> None:
    loads = told(("a", 40), until=10.0)
    assert set(loads.after(LoadReported(node_id="b", load=3, until=100.0, at=11.0)).by_node) == {"b"}


def test_several_events_have_the_same_effect_together() -> None:
    loads, node = told(("a", 40), ("b", 8), until=10.0), worker("c")
    events = [
        LoadReported(node_id="c", load=3, until=50.0, at=8.0),
        NodeReplaced(node, previous=node, at=9.0),
        LoadReported(node_id="d", load=5, until=50.0, at=9.0),
        LoadReported(node_id="a", load=6, until=50.0, at=11.0),
        NodeUpdated(node, previous=node, at=12.0),
    ]
    one_by_one = loads
    for event in events:
        one_by_one = one_by_one.after(event)
    assert loads.after(*events).by_node == one_by_one.by_node
    assert set(one_by_one.by_node) == {"a", "d"}
    assert loads.after() is loads


# --- how long calls take


def test_the_latency_of_a_node_gains_weight_with_its_answers() -> None:
    estimator = LoadEstimator()
    for _ in range(900):
        estimator.answered("a", 0.1, 1.0)
    estimator.answered("b", 10.0, 1.0)
    loads = estimator.loads(nobody, 1.0)
    assert loads.usual_latency == pytest.approx(0.1, rel=0.02)
    assert loads.latencies["a"] == pytest.approx(0.1, rel=0.02)
    assert 0.14 < loads.latencies["b"] < 0.16
    for _ in range(99):
        estimator.answered("b", 10.0, 1.0)
    assert estimator.loads(nobody, 2.0).latencies["b"] > 6.0


def test_old_answers_fade_and_uncalled_nodes_are_forgotten() -> None:
    estimator = LoadEstimator()
    for _ in range(900):
        estimator.answered("a", 0.1, 0.0)
    for _ in range(10):
        estimator.answered("b", 10.0, 0.0)
    latencies = []
    for later in range(0, 300, 60):
        latencies.append(estimator.loads(nobody, float(later)).latencies["b"])
        estimator.answered("a", 0.1, float(later))
    assert latencies == sorted(latencies, reverse=True)
    assert latencies[0] > 0.9
    assert latencies[-1] < 0.2
    assert estimator.loads(nobody, 301.0).latencies.keys() == {"a"}


def test_an_unanswered_call_counts_with_its_waiting_time() -> None:
    estimator = LoadEstimator()
    estimator.answered("a", 0.1, 0.0)
    estimator.sent("a", 1.0)
    estimator.sent("b", 1.0)
    loads = estimator.loads(nobody, 31.0)
    assert loads.latencies == {"a": 30.0, "b": 30.0}
    estimator.abandoned("b")
    estimator.answered("a", 30.1, 31.1)
    assert estimator.loads(nobody, 42.0).latencies.keys() == {"a"}


def test_the_number_of_remembered_nodes_is_bounded() -> None:
    estimator = LoadEstimator()
    for number in range(5000):
        estimator.answered(f"n{number}", 0.1, 1.0)
    assert len(estimator._answers) == len(estimator._latencies) == 4096


def test_estimates_are_not_recomputed_for_every_choice() -> None:
    estimator, asked = LoadEstimator(), []

    def crowded(now: float) -> dict[str, float]:
        asked.append(now)
        return {}

    for millisecond in range(2000):
        estimator.loads(crowded, millisecond / 1000)
    assert len(asked) == 4


# --- their use by strategies


def choices(strategy: object, loads: Loads, names: str = "ab", **active: int) -> Counter[str]:
    nodes, rng = tuple(worker(name, zone="eu" if name < "c" else "us") for name in names), random.Random(3)
    view = WorkerView(nodes, active, rng, loads=loads, own_tags=lambda: {"zone": "eu"})
    return Counter(strategy.select(view).name for _ in range(300))  # type: ignore[attr-defined]


def test_calls_go_to_nodes_that_others_do_not_call() -> None:
    loads = Loads(others={"a": 5})
    for strategy in (LeastConnections(), PowerOfTwoChoices()):
        assert choices(strategy, loads) == {"b": 300}
        assert choices(strategy, loads, b=9)["a"] >= 150
    assert choices(PreferZone(spill_over=2), loads, "abc")["c"] > 0
    assert choices(PreferZone(spill_over=3), loads, "abc")["c"] == 0


def test_least_connections_considers_other_callers_among_many_workers() -> None:
    nodes = tuple(worker(f"w{number}") for number in range(100))
    loads = Loads(others={node.id: 3 for node in nodes[1:]})
    active = {nodes[0].id: 1}
    view = WorkerView(nodes, active, random.Random(2), loads=loads)
    found = Counter(LeastConnections().select(view).name for _ in range(500))
    assert found["w0"] > 40  # of sixteen that are looked at, it is one in every sixth time


def test_latency_aware_prefers_fast_workers_until_they_are_busier() -> None:
    loads = Loads(latencies={"a": 0.01, "b": 0.1}, usual_latency=0.05)
    assert choices(LatencyAware(), loads) == {"a": 300}
    assert choices(LatencyAware(), loads, a=6) == {"a": 300}
    assert min(choices(LatencyAware(), loads, a=9).values()) > 110
    assert choices(LatencyAware(), loads, a=13) == {"b": 300}


def test_latency_aware_treats_unknown_workers_as_average() -> None:
    loads = Loads(latencies={"a": 0.1}, usual_latency=0.05)
    assert choices(LatencyAware(), loads) == {"b": 300}
    assert choices(LatencyAware(), attrs.evolve(loads, usual_latency=0.2)) == {"a": 300}


def test_latency_aware_shares_evenly_without_measurements() -> None:
    assert min(choices(LatencyAware(), Loads()).values()) > 110
    assert choices(LatencyAware(), Loads(), a=1) == {"b": 300}


def test_latency_aware_avoids_slow_workers_among_many() -> None:
    nodes = tuple(worker(f"w{number}") for number in range(100))
    loads = Loads(latencies={node.id: 1.0 for node in nodes[:50]}, usual_latency=0.1)
    view = WorkerView(nodes, {}, random.Random(2), loads=loads)
    found = {LatencyAware().select(view).id for _ in range(500)}
    assert found <= {node.id for node in nodes[50:]}
    assert len(found) > 40
