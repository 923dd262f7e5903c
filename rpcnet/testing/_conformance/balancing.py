"""``check_balancing``, with which users test a load-balancing strategy of their own.

The check asks the strategy for thousands of decisions, and tests the rules of :class:`LoadBalancingStrategy` and
:class:`WorkerView`. The input of one decision is a ``_Situation``: the workers to choose from, their loads and so on.
A failed check raises an AssertionError that names the call, the observation and the rule; see ``common.py``.

The rules of this file:

* Every group of rules uses a fresh strategy, so that the groups do not affect each other.
* Workers and loads are derived from a seed. So a check gives the same result each time, unless the strategy depends on
  something outside its view.
"""

from __future__ import annotations

import copy
import gc
import inspect
import types
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from random import Random
from typing import Any

import attrs

from rpcnet._core.balancing.balancing import LoadBalancingStrategy, WorkerView
from rpcnet.errors import ConfigError
from rpcnet.events import NodeInfo, NodeState

from .common import broken, must_not_raise, promptly, require, shown

Make = Callable[[], LoadBalancingStrategy]
"""Creates a fresh strategy."""

# The test data is drawn from these values, which include extreme and malformed ones.
_TAGS = ("zone", "capacity", "weight", "version")
_TAG_VALUES = ("", "0", "-1", "1", "2.5", "1000000", "many", "ä")
_ROUND_TRIPS = (None, 0.0, 1e-9, 0.001, 0.25, 30.0, 1e9)
_ACTIVE = (0, 1, 2, 7, 1000, 10**9)
_KEYS = (None, "", "user:42", "\ud800", "ä" * 1000)
_STALLS = (0.0, 0.25, 16.0)

_DECIDES = "a strategy returns one of workers.nodes, whatever their load; there is at least one"
"""The main rule, as error messages state it."""
_FAIR_DECISIONS = 400
"""How many decisions the check of fairness requests for each set of candidates."""
_FAIR_PART = 4
"""A fair strategy gives each worker at least an equal share of the decisions, divided by this number."""
_SEED_OFFSET = 20
"""Makes the generator that the strategy gets differ from the generator of the test data."""


def check_balancing(
    strategy: LoadBalancingStrategy | Make,
    *,
    is_fair: bool = False,
    tags: Sequence[str] = _TAGS,
    remembers: int = 4096,
    seed: int = 0,
) -> None:
    """Check that a strategy follows the rules of :class:`rpcnet.LoadBalancingStrategy`.

    Use it to test your own strategy. It checks that the strategy returns one of the given workers, whether there is one
    or a thousand, while workers join, leave, restart and change places, with all kinds of loads, round trips and tags;
    that it modifies nothing; that it depends only on the view and its ``rng``; and that its memory is bounded.

    Args:
        strategy: a class or function that creates a strategy; or a strategy, of which deep copies are made.
        is_fair: whether to check that no worker starves: each of several equal workers must get at least a quarter of
            an equal share, also when two sets of candidates alternate.
        tags: the names of the tags that the strategy reads; workers get arbitrary values for them, or none.
        remembers: the number of workers that the strategy may remember.
        seed: determines the test data.

    Raises:
        AssertionError: a rule is broken; the message says where, what was observed, and the rule.
    """
    make = _maker(strategy)
    # The last argument of `_situations` has the number of workers for each decision.
    _Examiner(make, "one worker", seed).ask_all(_situations(Random(seed), tags, (1,) * 50))
    _Examiner(make, "two workers", seed).ask_all(_situations(Random(seed), tags, (2,) * 50))
    _Examiner(make, "a thousand workers", seed).ask_all(_situations(Random(seed), tags, (1000,) * 2))
    _Examiner(make, "workers that come and go", seed).ask_all(_churn(Random(seed), tags, 500))
    _check_determinism(make, tags, seed)
    _check_memory(make, remembers, seed)
    if is_fair:
        _check_fairness(make, seed)


def _maker(strategy: Any) -> Make:
    """Return a function that creates fresh strategies, given a class, a factory function or a strategy to copy."""
    if isinstance(strategy, type) or not hasattr(strategy, "select"):
        if not callable(strategy):
            raise ConfigError(
                f"check_balancing: {strategy!r}: must have a method select(), or create an object that has one"
            )
        with must_not_raise("creating a strategy", "it needs no arguments; otherwise pass a function that creates it"):
            sample = strategy()
        if not callable(getattr(sample, "select", None)):
            raise ConfigError(f"check_balancing: {sample!r}: must have a method select()")
        return strategy  # type: ignore[no-any-return]
    try:
        original = copy.deepcopy(strategy)
    except Exception as error:
        raise ConfigError(f"check_balancing: {strategy!r} cannot be copied; pass a function that creates it") from error
    return lambda: copy.deepcopy(original)


class _Examiner:
    """Asks one strategy for decisions and checks every answer.

    Args:
        make: creates the strategy.
        when: describes the test data in error messages.
        seed: seeds the random generator that the strategy gets.
    """

    def __init__(self, make: Make, when: str, seed: int) -> None:
        self.strategy = make()
        self._where = f"select(), with {when}"
        self._rng = Random(seed + _SEED_OFFSET)

    def ask_all(self, situations: Iterator[_Situation]) -> list[str]:
        return [self.ask(situation) for situation in situations]

    def ask(self, situation: _Situation) -> str:
        """Ask for one decision and return the id of the chosen worker."""
        where = self._where
        active_copy = dict(situation.active)  # The strategy gets a copy, so that a change can be detected.
        view = situation.view(active_copy, self._rng)
        with must_not_raise(where, _DECIDES), promptly(where, "a decision never waits"):
            chosen: Any = self.strategy.select(view)
        if inspect.isawaitable(chosen):
            if inspect.iscoroutine(chosen):
                chosen.close()
            raise broken(where, "returned an awaitable", "select() is a plain function, and never waits")
        require(isinstance(chosen, NodeInfo), where, f"returned {shown(chosen)}", _DECIDES)
        # A `NodeInfo` with the same id but other fields is one that the strategy has kept from an earlier decision.
        if chosen not in situation.nodes:
            what = f"returned {chosen.name}, which is not among the {len(situation.nodes)} it was given"
            if any(node.id == chosen.id for node in situation.nodes):
                what = f"returned {chosen.name} in an earlier state, not as it was given"
            raise broken(where, what, _DECIDES)
        rule = "it does not modify the view, which belongs to the client"
        require(active_copy == situation.active, where, "changed workers.active", rule)
        return str(chosen.id)


@attrs.frozen(eq=False)
class _Situation:
    """The input of one decision: the candidates, and what the client knows about them."""

    nodes: tuple[NodeInfo, ...]
    active: Mapping[str, int] = attrs.field(factory=dict)
    """The number of active calls, by the id of the worker."""
    round_trips: Mapping[str, float | None] = attrs.field(factory=dict)
    """The round-trip time in seconds, by the id of the worker."""
    key: str | None = None
    """The key of the call."""
    own_tags: Mapping[str, str] = attrs.field(factory=dict)
    """The tags of the client."""

    def view(self, active: Mapping[str, int], rng: Random) -> WorkerView:
        """Return the view to pass to a strategy."""
        own_tags = dict(self.own_tags)
        return WorkerView(self.nodes, active, rng, self.round_trips.get, self.key, lambda: own_tags)


def _worker(number: int, **more: Any) -> NodeInfo:
    """Return a worker whose id, name and address are derived from a number. ``more`` sets other fields."""
    host = f"10.{number >> 16 & 255}.{number >> 8 & 255}.{number & 255}"
    return NodeInfo(
        id=f"{number:032x}",
        name=f"worker-{number}",
        address=f"{host}:7946",
        boot_id=more.pop("boot_id", 1),
        incarnation=0,
        state=more.pop("state", NodeState.ALIVE),
        services=("Work",),
        **more,
    )


def _any_worker(rng: Random, number: int, tags: Sequence[str]) -> NodeInfo:
    """Return a worker with random tags, state, boot id and *stall*: for how long its loop occasionally blocks."""
    chosen = {tag: rng.choice(_TAG_VALUES) for tag in tags if rng.random() < 0.8}
    state = rng.choice((NodeState.ALIVE, NodeState.ALIVE, NodeState.SUSPECT))
    return _worker(number, boot_id=rng.randint(1, 3), state=state, tags=chosen, stall=rng.choice(_STALLS))


def _any_situation(rng: Random, nodes: Sequence[NodeInfo]) -> _Situation:
    """Give workers random loads and round-trip times."""
    active = {node.id: rng.choice(_ACTIVE) for node in nodes if rng.random() < 0.5}
    # A client may still have active calls on workers that have left.
    active.update({f"{number:032x}": 3 for number in range(10**6, 10**6 + rng.randint(0, 3))})
    possible_times = rng.choice((_ROUND_TRIPS, (None,), (0.0,), (0.01, 0.2)))
    round_trips = {node.id: rng.choice(possible_times) for node in nodes}
    return _Situation(tuple(nodes), active, round_trips, rng.choice(_KEYS), rng.choice(nodes).tags)


def _situations(rng: Random, tags: Sequence[str], sizes: Sequence[int]) -> Iterator[_Situation]:
    """Yield a random situation for each of these numbers of workers."""
    for size in sizes:
        first = rng.randint(0, 3)
        yield _any_situation(rng, [_any_worker(rng, number, tags) for number in range(first, first + size)])


def _churn(rng: Random, tags: Sequence[str], times: int) -> Iterator[_Situation]:
    """Yield situations with up to a dozen workers, which leave, restart, change their tags and change their order."""
    present = {number: _any_worker(rng, number, tags) for number in range(6)}
    for _ in range(times):
        number = rng.randrange(12)
        if number in present and len(present) > 1 and rng.random() < 0.6:
            del present[number]
        else:
            present[number] = _any_worker(rng, number, tags)
        nodes = list(present.values())
        rng.shuffle(nodes)
        yield _any_situation(rng, nodes)


def _check_determinism(make: Make, tags: Sequence[str], seed: int) -> None:
    """Check that two fresh strategies make the same decisions if they get the same input."""
    runs = []
    for _ in range(2):
        rng = Random(seed)
        examiner = _Examiner(make, "the same workers and the same rng", seed)
        unchanging = _any_situation(rng, [_any_worker(rng, number, tags) for number in range(8)])
        decisions = [examiner.ask(unchanging) for _ in range(100)]
        decisions += examiner.ask_all(_churn(rng, tags, 100))
        runs.append(decisions)
    rule = "a decision depends only on the view, workers.rng and earlier decisions"
    for index, (first, second) in enumerate(zip(*runs, strict=True)):
        require(first == second, "select()", f"decision {index} of two fresh strategies was not the same", rule)


def _check_memory(make: Make, remembers: int, seed: int) -> None:
    """Check that the memory of a strategy stops growing.

    The size of the strategy is measured when it has seen twice as many workers as it may remember, and again when it
    has seen four times as many.
    """
    examiner = _Examiner(make, "always new workers", seed)
    sizes = []
    numbers = iter(range(10**9))
    for _ in range(2):
        for _ in range(2 * remembers // 3 + 1):  # Each decision is between three new workers.
            examiner.ask(_Situation(tuple(_worker(next(numbers)) for _ in range(3))))
        sizes.append(_reachable(examiner.strategy))
    grown = sizes[1] - sizes[0]  # Bounded memory may still vary a little, so the check below has a tolerance.
    what = f"its memory grew from {sizes[0]} to {sizes[1]} objects while {2 * remembers} workers came and went"
    rule = f"the memory of a strategy is limited to {remembers} workers, unless `remembers` says otherwise"
    require(grown < remembers / 4, "select(), with always new workers", what, rule)


def _reachable(strategy: object) -> int:
    """Count the objects that can be reached from a strategy and from the attributes of its classes."""
    waiting: list[object] = [strategy]
    for cls in type(strategy).__mro__:
        if cls is not object:
            waiting += [
                value for value in vars(cls).values() if isinstance(value, (dict, list, set, types.FunctionType))
            ]
    seen: dict[int, object] = {}
    while waiting:
        current = waiting.pop()
        if id(current) in seen or isinstance(current, (type, types.ModuleType)):
            continue
        seen[id(current)] = current
        if isinstance(current, types.FunctionType):
            # Leave out the function's globals, through which the whole program could be reached.
            waiting += [*(current.__closure__ or ()), *(current.__defaults__ or ()), vars(current)]
        else:
            waiting += gc.get_referents(current)
        if isinstance(current, dict):
            waiting += current  # Add the keys, because `get_referents` leaves out keys that are strings.
    return len(seen)


def _check_fairness(make: Make, seed: int) -> None:
    """Check that no worker starves. A single round-robin counter fails this when sets of candidates alternate."""
    workers = [_worker(number) for number in range(8)]
    _check_shares(make, "eight idle workers", seed, [_Situation(tuple(workers))])
    sets = [_Situation((workers[0], workers[1])), _Situation((workers[0], workers[2]))]
    _check_shares(make, "two sets of candidates that take turns", seed, sets)
    _check_shares(make, "three sets of candidates that take turns", seed, [_Situation(tuple(workers[:3])), *sets])


def _check_shares(make: Make, when: str, seed: int, situations: Sequence[_Situation]) -> None:
    """Present the situations in turn, many times, and check that each worker of each situation gets its share."""
    examiner = _Examiner(make, when, seed)
    counts: list[Counter[str]] = [Counter() for _ in situations]
    for _ in range(_FAIR_DECISIONS):
        for situation, count in zip(situations, counts, strict=True):
            count[examiner.ask(situation)] += 1
    for situation, count in zip(situations, counts, strict=True):
        equal_share = _FAIR_DECISIONS / len(situation.nodes)
        for node in situation.nodes:
            what = f"{node.name} got {count[node.id]} of {_FAIR_DECISIONS} calls to {len(situation.nodes)} workers"
            rule = f"no worker starves: each gets at least 1/{_FAIR_PART} of an equal share, in each set of candidates"
            require(count[node.id] * _FAIR_PART >= equal_share, f"select(), with {when}", what, rule)
