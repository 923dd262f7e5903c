"""The limit of one method, in front of a model of handlers that share a pool and are cancelled at their deadline."""

from __future__ import annotations

import heapq
import itertools
import math
from collections import Counter, deque
from collections.abc import Callable
from random import Random

import attrs
import pytest

from rpcnet._core.calls.concurrency_limit import ConcurrencyLimit

TIMEOUT = 2.0
Cost = Callable[[Random, float], float]


@attrs.define(eq=False)
class Call:
    arrived: float
    ahead: int
    begun: float | None = None
    has_ended: bool = False


class Pool:
    """A pool with a number of slots, each of which a call holds for ``cost(rng, now)`` seconds."""

    def __init__(self, places: float, cost: Cost, seed: int = 0) -> None:
        self.limit, self.now = ConcurrencyLimit(), 0.0
        self._free, self._cost, self._rng = places, cost, Random(seed)
        self._is_unlimited = places == math.inf
        self._waiting: deque[Call] = deque()
        self._events: list[tuple[float, int, str, Call | None]] = []
        self._order = itertools.count()

    def offer(self, rate: float, count: int) -> Counter[str]:
        """Let calls arrive at random times, and return how they ended."""
        at, outcomes = self.now, Counter[str]()
        for _ in range(count):
            self._schedule(at, "refused", None)
            at += self._rng.expovariate(rate)
        while self._events:
            self.now, _, outcome, call = heapq.heappop(self._events)
            outcomes[outcome] += not self._arrive() if call is None else self._end(call, is_late=outcome == "late")
            self._hand_out()
        return outcomes

    def _schedule(self, at: float, outcome: str, call: Call | None) -> None:
        heapq.heappush(self._events, (at, next(self._order), outcome, call))

    def _arrive(self) -> bool:
        if self.limit.refusal(TIMEOUT, self.now) is not None:
            return False
        self._waiting.append(call := Call(self.now, self.limit.running))
        self.limit.running += 1
        self._schedule(self.now + TIMEOUT, "late", call)
        return True

    def _end(self, call: Call, *, is_late: bool) -> bool:
        if call.has_ended:
            return False
        call.has_ended = True
        self.limit.running -= 1
        self._free += call.begun is not None
        seconds = self.now - call.arrived
        held = 0.0 if call.begun is None else self.now - call.begun
        work = seconds if self._is_unlimited else min(held, seconds - held)
        self.limit.record(call.ahead, seconds, self.now, work=work, is_late=is_late)
        return True

    def _hand_out(self) -> None:
        while self._free and self._waiting:
            call = self._waiting.popleft()
            if not call.has_ended:
                call.begun, self._free = self.now, self._free - 1
                self._schedule(self.now + self._cost(self._rng, self.now), "answered", call)


@pytest.mark.medium
@pytest.mark.parametrize("load", [3, 8])
@pytest.mark.parametrize("varies", [False, True])
@pytest.mark.parametrize(("places", "seconds"), [(1, 0.05), (1, 0.4), (4, 0.2), (16, 0.8)])
def test_an_overloaded_pool_answers_nearly_its_capacity(places: int, seconds: float, varies: bool, load: int) -> None:
    pool = Pool(places, lambda rng, _: seconds * (rng.uniform(0.2, 1.8) if varies else 1))
    capacity = places / seconds
    outcomes = pool.offer(load * capacity, round(load * capacity * 40))
    assert outcomes["answered"] >= 0.85 * capacity * 40
    assert outcomes["late"] <= 0.1 * outcomes.total()
    assert pool.offer(capacity / 10, 20)["answered"] == 20


def test_the_limit_follows_a_pool_that_becomes_slower() -> None:
    pool = Pool(4, lambda _, now: 0.05 if now < 10 else 0.4)
    outcomes = pool.offer(30, 1200)
    assert outcomes["answered"] >= 300 + 0.85 * 300


def test_bursts_that_fit_are_admitted_whatever_came_before() -> None:
    pool = Pool(4, lambda *_: 0.1)
    for count in (10, 40, 72, 72, 20, 72):
        assert pool.offer(1e6, count)["answered"] == count
    assert pool.offer(1e6, 200)["refused"] >= 100


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize(
    "cost",
    [
        lambda rng, _: rng.uniform(0, 1.9),
        lambda rng, _: rng.expovariate(1 / 0.8),
        lambda rng, _: rng.choice([0.01, 0.01, 5]),
        lambda _, now: 0.01 if now < 5 else 1.5,
        lambda _, now: 0.01 if now < 5 else 100,
        lambda _, now: min(0.05 + max(now - 10, 0) / 6, 1.75),
    ],
    ids=["uniform", "exponential", "some hang", "becomes slow", "begins to hang", "slowly becomes slow"],
)
def test_calls_that_do_not_wait_for_each_other_are_not_refused(cost: Cost, seed: int) -> None:
    pool = Pool(math.inf, cost, seed)
    assert not pool.offer(3, 30)["refused"]
    assert not pool.offer(50, 500)["refused"]


def queued(*, work: float = 0.1) -> ConcurrencyLimit:
    """Return a limit that has seen a queue grow to 20 calls of 0.1 s."""
    limit = ConcurrencyLimit()
    for ahead in range(20):
        limit.record(ahead, 0.1 * (ahead + 1), 0.0, work=work)
    limit.running = 29
    return limit


def test_a_refusal_says_how_long_the_call_would_take_and_spares_calls_with_more_time() -> None:
    assert queued().refusal(TIMEOUT, 0.0) == pytest.approx(3.0)
    assert queued().refusal(4.0, 0.0) is None
    assert queued().refusal(math.inf, 0.0) is None


def test_calls_that_only_wait_are_not_refused() -> None:
    assert queued(work=0.001).refusal(TIMEOUT, 0.0) is None


def test_old_evidence_refuses_nothing() -> None:
    assert queued().refusal(TIMEOUT, 60.0) is None


def test_handlers_that_hang_do_not_keep_the_limit_forever() -> None:
    limit = queued()
    refusals = [limit.refusal(TIMEOUT, now) for now in range(30)]
    assert refusals[0] is not None
    assert refusals[-1] is None


def test_a_call_with_a_very_short_timeout_does_not_change_the_limit() -> None:
    limit = queued()
    limit.record(0, 0.3, 0.0, work=0.0, is_late=True)
    assert limit.refusal(TIMEOUT, 0.0) == pytest.approx(3.0)


@pytest.mark.parametrize("was_full", [False, True])
def test_threads_that_are_all_late_are_limited_without_having_been_seen_alone(was_full: bool) -> None:
    limit = ConcurrencyLimit()
    for _ in range(40):
        limit.record(39, 4.0, 0.0, work=4.0, is_late=True, was_full=was_full)
    limit.running = 39
    assert (limit.refusal(TIMEOUT, 0.0) is not None) is was_full
