"""The check of strategies passes for the built-in ones, and fails for one broken strategy per rule."""

from __future__ import annotations

import itertools
import random
import threading
from collections.abc import Callable
from typing import Any

import attrs
import pytest

import rpcnet
from rpcnet import ConfigError, LoadBalancingStrategy, NodeInfo, WorkerView
from rpcnet.testing import check_balancing

FAST = 64
"""How many workers the strategies of this file may remember, where that is not what is checked."""


@pytest.mark.slow
@pytest.mark.parametrize(
    "kind",
    [
        rpcnet.RoundRobin,
        rpcnet.LeastConnections,
        rpcnet.Random,
        rpcnet.PowerOfTwoChoices,
        lambda: rpcnet.Weighted("capacity"),
        rpcnet.PreferZone,
        lambda: rpcnet.PreferZone("version", rpcnet.RoundRobin(), spill_over=2),
        rpcnet.ConsistentHash,
    ],
    ids=["round robin", "least connections", "random", "two choices", "weighted", "zone", "spilling over", "hash"],
)
def test_the_strategies_of_rpcnet_keep_the_rules_and_are_fair(kind: Callable[[], LoadBalancingStrategy]) -> None:
    check_balancing(kind, is_fair=True, remembers=1024)


@pytest.mark.slow
def test_an_object_is_copied_and_not_used_up() -> None:
    strategy = rpcnet.RoundRobin()
    check_balancing(strategy, remembers=1024)
    assert not strategy._rotations


@pytest.mark.slow
def test_a_strategy_may_prefer_one_worker_forever() -> None:
    class First:
        def select(self, workers: WorkerView) -> NodeInfo:
            return workers.nodes[0]

    check_balancing(First, remembers=FAST)
    with pytest.raises(AssertionError, match=r"eight idle workers: worker-1 got 0 of 400 calls to 8 workers"):
        check_balancing(First, remembers=FAST, is_fair=True)


# --- one broken strategy per rule


class Base:
    """The correct behaviour, which each subclass breaks."""

    def select(self, workers: WorkerView) -> Any:
        return workers.nodes[int(workers.rng.random() * len(workers.nodes))]


class ReturnsNothing(Base):
    def select(self, workers: WorkerView) -> Any:
        return None if workers.rng.random() < 0.01 else super().select(workers)


class ReturnsAnId(Base):
    def select(self, workers: WorkerView) -> Any:
        return super().select(workers).id


class IsAsync(Base):
    async def select(self, workers: WorkerView) -> Any:
        return super().select(workers)


class KeepsAnIndex(Base):
    """Assumes that the number of workers never shrinks."""

    index = 0

    def select(self, workers: WorkerView) -> Any:
        self.index = self.index + 1 if self.index + 1 < len(workers.nodes) or len(workers.nodes) < 3 else 0
        return workers.nodes[self.index]


class KeepsToOne(Base):
    chosen: NodeInfo | None = None

    def select(self, workers: WorkerView) -> Any:
        if self.chosen is None or len(workers.nodes) < 3:
            self.chosen = super().select(workers)
        return self.chosen


class KeepsToOneAsItWas(Base):
    chosen: NodeInfo | None = None

    def select(self, workers: WorkerView) -> Any:
        if self.chosen is None or self.chosen.id not in [node.id for node in workers.nodes]:
            self.chosen = super().select(workers)
        return self.chosen


class DividesByTheLoad(Base):
    def select(self, workers: WorkerView) -> Any:
        return max(workers.nodes, key=lambda node: 1 / workers.active_calls(node.id))


class NeedsTwo(Base):
    def select(self, workers: WorkerView) -> Any:
        return workers.rng.sample(workers.nodes, 2)[0]


class NeedsRoundTrips(Base):
    def select(self, workers: WorkerView) -> Any:
        return min(workers.nodes, key=lambda node: workers.rtt(node.id))  # type: ignore[arg-type, return-value]


class NeedsNumbersInTags(Base):
    def select(self, workers: WorkerView) -> Any:
        return max(workers.nodes, key=lambda node: float(node.tags.get("capacity", "1")))


class NeedsSomeWeight(Base):
    def select(self, workers: WorkerView) -> Any:
        weights = [float(node.tags.get("capacity") == "1") for node in workers.nodes]
        return workers.rng.choices(workers.nodes, weights)[0]


class NeedsToKnowWhoIsCalled(Base):
    """Takes all that are called for candidates."""

    def select(self, workers: WorkerView) -> Any:
        by_id = {node.id: node for node in workers.nodes}
        return by_id[min(workers.active, key=workers.active_calls)] if workers.active else super().select(workers)


class TriesForEver(Base):
    """Waits for one of a thousand to be what it is not."""

    def select(self, workers: WorkerView) -> Any:
        if len(workers.nodes) == 1000:
            threading.Event().wait()
        return super().select(workers)


class CountsInTheView(Base):
    def select(self, workers: WorkerView) -> Any:
        chosen = super().select(workers)
        workers.active[chosen.id] = workers.active_calls(chosen.id) + 1  # type: ignore[index]
        return chosen


class ForgetsInTheView(Base):
    def select(self, workers: WorkerView) -> Any:
        workers.active.clear()  # type: ignore[attr-defined]
        return super().select(workers)


class HasChanceOfItsOwn(Base):
    def __init__(self) -> None:
        self.rng = random.Random()

    def select(self, workers: WorkerView) -> Any:
        return self.rng.choice(workers.nodes)


class SharesStateBetweenAll(Base):
    """Has its counter on the class."""

    turns = itertools.count(1)

    def select(self, workers: WorkerView) -> Any:
        return workers.nodes[next(self.turns) * 7919 // 3 % len(workers.nodes)]


class RemembersAll(Base):
    def __init__(self) -> None:
        self.calls: dict[str, int] = {}

    def select(self, workers: WorkerView) -> Any:
        chosen = super().select(workers)
        self.calls[chosen.id] = self.calls.get(chosen.id, 0) + 1
        return chosen


class RemembersAllOnTheClass(Base):
    seen: dict[str, NodeInfo] = {}  # noqa: RUF012 - that is what is broken

    def select(self, workers: WorkerView) -> Any:
        chosen = super().select(workers)
        self.seen[chosen.id] = chosen
        return chosen


BROKEN: dict[type[Base], str] = {
    ReturnsNothing: r"returned None; the rule: a strategy returns one of workers.nodes, whatever their load",
    ReturnsAnId: r"select\(\), with one worker: returned '0{31}\d'; the rule: a strategy returns one of workers.nodes",
    IsAsync: r"select\(\), with one worker: returned an awaitable; the rule: select\(\) is a plain function",
    KeepsAnIndex: r"select\(\), with .* worker.*: raised IndexError",
    KeepsToOne: r"with a thousand workers: returned worker-\d+, which is not among the 1000|in an earlier state",
    KeepsToOneAsItWas: r"returned worker-\d in an earlier state, not as it was given",
    DividesByTheLoad: r"with one worker: raised ZeroDivisionError",
    NeedsTwo: r"with one worker: raised ValueError: Sample larger than population",
    NeedsRoundTrips: r"with two workers: raised TypeError: '<' not supported",
    NeedsNumbersInTags: r"with one worker: raised ValueError: could not convert string to float",
    NeedsSomeWeight: r"with one worker: raised ValueError: Total of weights must be greater than zero",
    NeedsToKnowWhoIsCalled: r"raised KeyError",
    TriesForEver: r"with a thousand workers: did not return within 0.05 seconds; the rule: a decision never waits",
    CountsInTheView: r"with one worker: changed workers.active; the rule: it does not modify the view",
    ForgetsInTheView: r"changed workers.active; the rule: it does not modify the view",
    HasChanceOfItsOwn: r"decision \d+ of two fresh strategies was not the same; .* depends only on the view, ",
    SharesStateBetweenAll: r"decision \d+ of two fresh strategies was not the same",
    RemembersAll: r"grew from \d+ to \d+ objects while 128 workers came and went; .* is limited to 64 workers",
    RemembersAllOnTheClass: r"grew from \d+ to \d+ objects while 128 workers came and went",
}


@pytest.mark.medium
@pytest.mark.parametrize("kind", BROKEN, ids=lambda kind: kind.__name__)
@pytest.mark.timeout(method="thread")  # the check needs SIGALRM itself
def test_a_broken_strategy_is_reported_with_its_rule(kind: type[Base], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rpcnet.testing._conformance.common.PATIENCE", 0.05 if kind is TriesForEver else 60.0)
    with pytest.raises(AssertionError, match=BROKEN[kind]):
        check_balancing(kind, remembers=FAST)


@pytest.mark.slow
def test_one_rotation_for_all_sets_of_candidates_starves_a_worker() -> None:
    @attrs.define
    class OneRotation:
        turn: int = 0

        def select(self, workers: WorkerView) -> NodeInfo:
            self.turn += 1
            return workers.nodes[self.turn % len(workers.nodes)]

    check_balancing(OneRotation, remembers=FAST)
    with pytest.raises(AssertionError, match=r"two sets of candidates that take turns: worker-\d got 0 of 400 calls"):
        check_balancing(OneRotation, remembers=FAST, is_fair=True)


@pytest.mark.slow
def test_a_strategy_that_remembers_as_much_as_it_says_passes() -> None:
    class Bounded(Base):
        def __init__(self) -> None:
            self.known: dict[str, NodeInfo] = {}

        def select(self, workers: WorkerView) -> Any:
            chosen = super().select(workers)
            self.known[chosen.id] = chosen
            while len(self.known) > 200:
                del self.known[next(iter(self.known))]
            return chosen

    check_balancing(Bounded, remembers=300)
    with pytest.raises(AssertionError, match="limited to 64 workers"):
        check_balancing(Bounded, remembers=64)


@pytest.mark.parametrize("strategy", [7, object, lambda: 7])
def test_an_object_that_is_not_a_strategy_is_rejected(strategy: Any) -> None:
    with pytest.raises(ConfigError, match=r"must have a method select\(\)"):
        check_balancing(strategy)


@pytest.mark.slow
def test_what_cannot_be_copied_must_be_made() -> None:
    class Locked(Base):
        def __init__(self) -> None:
            self.lock = threading.Lock()

    with pytest.raises(ConfigError, match="cannot be copied; pass a function that creates it"):
        check_balancing(Locked())
    check_balancing(Locked, remembers=FAST)


@pytest.mark.medium
def test_a_type_that_cannot_be_generated_is_reported() -> None:
    class Needy(Base):
        def __init__(self, tag: str) -> None:
            self.tag = tag

    with pytest.raises(AssertionError, match=r"creating a strategy: raised TypeError.*it needs no arguments"):
        check_balancing(Needy)  # type: ignore[arg-type]
    check_balancing(lambda: Needy("zone"), remembers=FAST)
