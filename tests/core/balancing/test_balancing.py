"""Strategies distribute calls as documented."""

from __future__ import annotations

import random
from collections import Counter

import attrs
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rpcnet._core.balancing import affinity
from rpcnet._core.balancing.affinity import ConsistentHash
from rpcnet._core.balancing.balancing import (
    ByCandidates,
    LeastConnections,
    LoadBalancingStrategy,
    Random,
    RoundRobin,
    WorkerView,
)
from rpcnet._core.balancing.strategies import PowerOfTwoChoices, PreferZone, Weighted
from rpcnet.errors import ConfigError
from rpcnet.events import NodeInfo, NodeState


def workers(*names: str) -> tuple[NodeInfo, ...]:
    return tuple(
        NodeInfo(id=name, name=name, address="127.0.0.1:1", boot_id=1, incarnation=0, state=NodeState.ALIVE)
        for name in names
    )


def view(nodes: tuple[NodeInfo, ...], rng: random.Random | None = None, **active: int) -> WorkerView:
    return WorkerView(nodes, active, rng or random.Random(1))


def crowd(count: int, **tags: str) -> tuple[NodeInfo, ...]:
    """Return workers; a * in a tag stands for the worker's number modulo 3."""
    return tuple(
        attrs.evolve(node, tags={name: value.replace("*", str(number % 3)) for name, value in tags.items()})
        for number, node in enumerate(workers(*(f"w{number}" for number in range(count))))
    )


def shares(strategy: LoadBalancingStrategy, nodes: tuple[NodeInfo, ...], calls: int = 6000) -> Counter[str]:
    """Return how many of the calls each worker gets, all of which stay in flight."""
    active: Counter[str] = Counter()
    rng = random.Random(5)
    for _ in range(calls):
        active[strategy.select(WorkerView(nodes, active, rng)).id] += 1
    return active


def test_a_view_counts_the_calls_of_each_node() -> None:
    seen = view(workers("a", "b"), a=3)
    assert seen.active_calls("a") == 3
    assert seen.active_calls("b") == 0


def test_a_view_contains_known_round_trips() -> None:
    nodes, rng = workers("a", "b"), random.Random(1)
    assert view(nodes).rtt("a") is None
    assert WorkerView(nodes, {}, rng, {"a": 0.25}.get).rtt("a") == 0.25


def test_round_robin_serves_all_workers_before_repeating_one() -> None:
    strategy, nodes, rng = RoundRobin(), workers("a", "b", "c"), random.Random(4)
    for _ in range(10):
        assert sorted(strategy.select(view(nodes, rng)).name for _ in range(3)) == ["a", "b", "c"]


def test_round_robin_is_fair_to_alternating_sets() -> None:
    strategy, rng = RoundRobin(), random.Random(4)
    some, others = workers("a", "b"), workers("a", "c")
    counts: Counter[str] = Counter()
    for _ in range(10):
        counts["some:" + strategy.select(view(some, rng)).name] += 1
        counts["others:" + strategy.select(view(others, rng)).name] += 1
    assert set(counts.values()) == {5}
    assert len(counts) == 4


def test_round_robin_continues_in_a_new_snapshot_with_the_same_nodes() -> None:
    strategy, rng = RoundRobin(), random.Random(4)
    chosen = [strategy.select(view(workers("a", "b", "c"), rng)).name for _ in range(6)]
    assert chosen[:3] == chosen[3:]
    assert sorted(chosen[:3]) == ["a", "b", "c"]


def test_round_robins_start_with_different_workers() -> None:
    nodes, rng = workers("a", "b", "c"), random.Random(4)
    assert {RoundRobin().select(view(nodes, rng)).name for _ in range(30)} == {"a", "b", "c"}


def test_round_robin_remembers_a_bounded_number_of_sets() -> None:
    strategy, rng = RoundRobin(), random.Random(4)
    for number in range(1000):
        strategy.select(view(workers("a", f"b{number}"), rng))
    assert len(strategy._rotations) <= 256
    assert len(strategy._known) <= 256


def test_least_connections_chooses_the_least_loaded_worker() -> None:
    strategy = LeastConnections()
    assert strategy.select(view(workers("a", "b", "c"), a=2, b=1, c=2)).name == "b"
    assert strategy.select(view(workers("a", "b", "c"), a=2, b=1)).name == "c"


@pytest.mark.parametrize("strategy", [Random(), LeastConnections()])
def test_idle_workers_share_evenly(strategy: LoadBalancingStrategy) -> None:
    nodes, rng = workers("a", "b", "c", "d"), random.Random(7)
    counts = Counter(strategy.select(view(nodes, rng)).name for _ in range(4000))
    assert all(900 < counts[name] < 1100 for name in "abcd")


def test_equally_loaded_workers_share_the_rest_evenly() -> None:
    nodes, rng = workers("a", "b", "c"), random.Random(7)
    counts = Counter(LeastConnections().select(view(nodes, rng, a=1)).name for _ in range(2000))
    assert counts["a"] == 0
    assert 900 < counts["b"] < 1100


def test_the_only_idle_worker_among_many_is_found() -> None:
    names = [f"n{number:03}" for number in range(500)]
    busy = dict.fromkeys(names[:-1], 1)
    chosen = [LeastConnections().select(view(workers(*names), random.Random(seed), **busy)) for seed in range(5)]
    assert [node.name for node in chosen] == ["n499"] * 5


def test_equally_busy_workers_share_evenly() -> None:
    nodes, rng = workers("a", "b", "c"), random.Random(7)
    counts = Counter(LeastConnections().select(view(nodes, rng, a=2, b=1, c=1)).name for _ in range(2000))
    assert counts["a"] == 0
    assert 900 < counts["b"] < 1100


@settings(deadline=None)
@given(
    st.sets(st.sampled_from("abcdefgh"), min_size=1).map(sorted),
    st.dictionaries(st.sampled_from("abcdefgh"), st.integers(0, 5)),
    st.integers(0, 1000),
)
def test_every_strategy_chooses_one_of_the_candidates(names: list[str], active: dict[str, int], seed: int) -> None:
    nodes = workers(*names)
    for strategy in (RoundRobin(), Random(), LeastConnections()):
        chosen = strategy.select(WorkerView(nodes, active, random.Random(seed)))
        assert chosen in nodes
    assert active.get(chosen.id, 0) == min(active.get(node.id, 0) for node in nodes)


@pytest.mark.parametrize("kind", [RoundRobin, Random, LeastConnections])
def test_the_same_seed_gives_the_same_choices(kind: type[LoadBalancingStrategy]) -> None:
    nodes = workers("a", "b", "c", "d", "e")
    runs = []
    for _ in range(2):
        strategy, rng = kind(), random.Random(11)
        runs.append([strategy.select(view(nodes, rng)).name for _ in range(20)])
    assert runs[0] == runs[1]


# --- two choices


def test_the_less_busy_of_two_samples_is_chosen() -> None:
    nodes, rng = workers("a", "b"), random.Random(3)
    assert {PowerOfTwoChoices().select(view(nodes, rng, a=2, b=1)).name for _ in range(50)} == {"a", "b"} - {"a"}
    assert {PowerOfTwoChoices().select(view(nodes, rng)).name for _ in range(50)} == {"a", "b"}


def test_two_choices_are_nearly_even_and_one_is_not() -> None:
    nodes = crowd(100)
    assert max(shares(PowerOfTwoChoices(), nodes).values()) <= 63
    assert max(shares(Random(), nodes).values()) > 70


# --- many workers


@pytest.mark.slow
def test_least_connections_finds_idle_or_nearly_idle_workers_among_many() -> None:
    nodes = crowd(1000)
    spread = shares(LeastConnections(), nodes, 20_000)
    assert max(spread.values()) <= 22
    assert len(spread) == 1000


# --- capacity


def test_calls_are_shared_in_proportion_to_the_weight() -> None:
    weights = {"a": 1, "b": 2, "c": 5}
    nodes = tuple(attrs.evolve(node, tags={"capacity": str(weights[node.name])}) for node in workers(*weights))
    counts = shares(Weighted("capacity"), nodes, 8000)
    assert counts == {name: pytest.approx(1000 * weight, abs=30) for name, weight in weights.items()}


@pytest.mark.medium
@pytest.mark.parametrize(("concurrency", "least"), [(1, 0.09), (2, 0.08), (8, 0.06), (64, 0.09)])
def test_a_small_weight_gets_its_share_at_any_load(concurrency: int, least: float) -> None:
    nodes = tuple(attrs.evolve(node, tags={"weight": node.name}) for node in workers("9", "1"))
    strategy, rng, chosen = Weighted("weight"), random.Random(5), list[str]()
    for call in range(3000):
        active = Counter(chosen[max(0, call - concurrency + 1) :])
        chosen.append(strategy.select(WorkerView(nodes, active, rng)).id)
    assert least < chosen.count("1") / len(chosen) < 0.11


@pytest.mark.parametrize("value", ["", "many", "0", "-1", "nan", "inf", "1e300", "1e-300"])
def test_an_invalid_weight_counts_as_one(value: str) -> None:
    plain, odd = workers("a", "b")
    counts = shares(Weighted("capacity"), (plain, attrs.evolve(odd, tags={"capacity": value})), 1000)
    assert [counts[name] for name in "ab"] == [pytest.approx(500, abs=20)] * 2


def test_an_empty_tag_name_is_rejected() -> None:
    for make in (Weighted, PreferZone):
        with pytest.raises(ConfigError, match="must be the name of a tag"):
            make("")


# --- zones


def zoned(nodes: tuple[NodeInfo, ...], zone: str | None = "1", **active: int) -> WorkerView:
    tags = {} if zone is None else {"zone": zone}
    return WorkerView(nodes, active, random.Random(3), own_tags=lambda: tags)


def names(strategy: LoadBalancingStrategy, asked: WorkerView) -> set[str]:
    return {strategy.select(asked).name for _ in range(100)}


def test_workers_in_the_callers_zone_come_first() -> None:
    nodes = crowd(9, zone="*")
    assert names(PreferZone(), zoned(nodes)) == {"w1", "w4", "w7"}
    assert names(PreferZone("rack"), zoned(nodes)) == {node.name for node in nodes}
    assert names(PreferZone(zone="2"), zoned(nodes)) == {"w2", "w5", "w8"}


@pytest.mark.parametrize("zone", [None, "elsewhere"])
def test_all_workers_are_candidates_if_the_zone_has_none(zone: str | None) -> None:
    nodes = crowd(4, zone="*")
    assert names(PreferZone(), zoned(nodes, zone)) == {node.name for node in nodes}


def test_workers_without_a_zone_tag_belong_to_no_zone() -> None:
    nodes = (*crowd(3, zone="*"), *workers("x", "y"))
    assert names(PreferZone(), zoned(nodes)) == {"w1"}
    assert names(PreferZone(), zoned(nodes, None)) == {node.name for node in nodes}


def test_calls_spill_over_while_the_zone_is_busy() -> None:
    nodes, strategy = crowd(6, zone="*"), PreferZone(spill_over=3)
    assert names(strategy, zoned(nodes, w1=2, w4=3, w0=9)) == {"w1"}
    assert names(strategy, zoned(nodes, w1=3, w4=3)) == {"w0", "w2", "w3", "w5"}
    assert names(strategy, zoned(nodes, w1=2, w4=3)) == {"w1"}


def test_another_strategy_chooses_within_the_zone() -> None:
    nodes, strategy = crowd(6, zone="*"), PreferZone(then=RoundRobin())
    assert sorted(strategy.select(zoned(nodes)).name for _ in range(4)) == ["w1", "w1", "w4", "w4"]


@pytest.mark.parametrize("limit", [0, -1, float("nan"), "3"])
def test_the_spill_over_limit_must_be_positive(limit: float) -> None:
    with pytest.raises(ConfigError, match="spill_over"):
        PreferZone(spill_over=limit)


# --- affinity


def homes(strategy: ConsistentHash, nodes: tuple[NodeInfo, ...], keys: int = 2000) -> dict[str, str]:
    rng = random.Random(1)
    return {f"k{n}": strategy.select(WorkerView(nodes, {}, rng, key=f"k{n}")).name for n in range(keys)}


@pytest.mark.medium
def test_every_client_sends_a_key_to_the_same_worker() -> None:
    nodes = crowd(20)
    assert homes(ConsistentHash(), nodes) == homes(ConsistentHash(), nodes[::-1])


@pytest.mark.slow
def test_keys_are_spread_evenly() -> None:
    counts = Counter(homes(ConsistentHash(), crowd(20), 20_000).values())
    assert all(700 < count < 1300 for count in counts.values())
    assert len(counts) == 20


def test_the_worker_of_a_key_never_changes_between_versions() -> None:
    assert "".join(homes(ConsistentHash(), workers("a", "b", "c", "d"), 12).values()) == "dcaacccaccab"


@pytest.mark.slow
@pytest.mark.parametrize("is_remembered", [True, False])
@given(gone=st.sets(st.integers(0, 19), max_size=5), came=st.integers(0, 5))
@settings(max_examples=30)
def test_only_keys_of_joining_or_leaving_workers_move(is_remembered: bool, gone: set[int], came: int) -> None:
    strategy, nodes = ConsistentHash(), crowd(25)
    before = tuple(nodes[:20])
    after = tuple([node for place, node in enumerate(before) if place not in gone]) + nodes[20 : 20 + came]
    was = homes(strategy, before, 300)
    now = homes(strategy if is_remembered else ConsistentHash(), after, 300)
    newcomers = {node.name for node in nodes[20:]}
    lost = {nodes[place].name for place in gone}
    assert all(was[key] in lost or now[key] in newcomers for key in was if was[key] != now[key])
    assert not lost & set(now.values())


@pytest.mark.medium
def test_the_path_to_a_set_of_workers_does_not_affect_the_choice() -> None:
    strategy, nodes, rng = ConsistentHash(), crowd(40), random.Random(8)
    for _ in range(60):
        some = tuple(rng.sample(nodes, rng.randrange(1, 30)))
        assert homes(strategy, some, 40) == homes(ConsistentHash(), some, 40)


def test_calls_without_a_key_use_another_strategy() -> None:
    nodes, rng = workers("a", "b"), random.Random(1)
    assert ConsistentHash().select(view(nodes, rng, a=1)).name == "b"
    strategy = ConsistentHash(RoundRobin())
    assert sorted(strategy.select(view(nodes, rng)).name for _ in range(2)) == ["a", "b"]


def test_cached_results_apply_to_a_new_tuple_of_the_same_nodes() -> None:
    made: list[tuple[NodeInfo, ...]] = []

    def make(nodes: tuple[NodeInfo, ...]) -> int:
        made.append(nodes)
        return len(made)

    known, nodes = ByCandidates(make, 2), workers("a", "b", "c")
    assert [known.of(nodes), known.of((*nodes,)), known.of(nodes[:2]), known.of((*nodes[:2],))] == [1, 1, 2, 2]
    assert known.of(nodes[::-1]) == 3  # the first set is forgotten for it
    assert known.of((*nodes,)) == 4
    assert len(known) == 2


def test_the_number_of_cached_sets_is_bounded() -> None:
    strategy, rng = ConsistentHash(), random.Random(1)
    for number in range(100):
        strategy.select(WorkerView(workers("a", f"b{number}"), {}, rng, key="k"))
    assert len(strategy._owners._slots) <= affinity._MAX_SETS
