"""A full node rejects the newest calls immediately, and calls that wait too long."""

from __future__ import annotations

from random import Random

import pytest
import trio
from _pool import open_pool, quick, slow
from trio.testing import MockClock

from rpcnet.errors import CallCancelled, DeadlineExceeded, ResourceExhausted


def kinds(outcomes: list[object]) -> list[str]:
    return [outcome if isinstance(outcome, str) else type(outcome).__name__ for outcome in outcomes]


async def test_the_newest_calls_are_rejected_when_too_many_wait(autojump_clock: MockClock) -> None:
    async with open_pool(max_running=2, max_waiting=3) as pool:
        begun = trio.current_time()
        outcomes = await pool.outcomes(*[slow] * 9)
        assert kinds(outcomes) == ["slow"] * 5 + ["ResourceExhausted"] * 4
        assert trio.current_time() == begun + 3
        error = outcomes[-1]
        assert isinstance(error, ResourceExhausted)
        assert error.never_ran
        assert "the node is full: 3 calls wait already" in str(error)
        assert pool.queue.shed == 4


async def test_a_long_burst_of_calls_that_never_wait_is_not_an_overload(autojump_clock: MockClock) -> None:
    async with open_pool(max_running=2, max_waiting=0) as pool:
        assert await pool.outcomes(*[quick] * 1000) == ["quick"] * 1000
        assert kinds(await pool.outcomes(slow, slow, quick)) == ["slow", "slow", "ResourceExhausted"]


async def test_a_call_that_waits_too_long_is_rejected_and_the_next_ones_are_served(autojump_clock: MockClock) -> None:
    async def endless() -> str:
        await trio.sleep(10)
        return "endless"

    async with open_pool(max_running=1, queue_timeout=4) as pool:
        begun = trio.current_time()
        first = pool.submit(endless, quick)
        await trio.sleep(3)
        second = pool.submit(quick)
        await trio.sleep(1.5)
        assert isinstance(pool.session.answers[first[1].call_id], ResourceExhausted)
        assert second[0].call_id not in pool.session.answers
        await trio.sleep(3)
        third = pool.submit(quick)
        await pool.queue.wait_idle()
        assert trio.current_time() == begun + 10
        assert pool.session.answers[third[0].call_id] == "quick"
        assert pool.queue.shed == 2


async def test_cancelled_calls_make_room_for_others(autojump_clock: MockClock) -> None:
    async with open_pool(max_running=1, max_waiting=2) as pool:
        calls = pool.submit(slow, quick, quick)
        await trio.sleep(0.1)
        calls[1].cancel()
        last = pool.submit(quick)
        calls[2].cancel()
        await pool.queue.wait_idle()
        assert pool.session.answers[last[0].call_id] == "quick"
        assert isinstance(pool.session.answers[calls[1].call_id], CallCancelled)
        assert pool.queue.shed == 0


async def test_a_call_that_is_cancelled_while_it_waits_is_not_counted_as_rejected(autojump_clock: MockClock) -> None:
    async with open_pool(max_running=1, max_waiting=5, queue_timeout=0.5) as pool:
        calls = pool.submit(slow, quick, quick)
        calls[1].cancel()
        await pool.queue.wait_idle()
        assert isinstance(pool.session.answers[calls[1].call_id], CallCancelled)
        assert pool.queue.shed == 1


@pytest.mark.parametrize("seed", range(20))
async def test_under_any_load_each_call_ends_once_and_the_queue_stays_bounded(
    autojump_clock: MockClock, seed: int
) -> None:
    rng = Random(seed)
    async with open_pool(max_running=3, max_waiting=5, queue_timeout=2) as pool:
        calls = []
        for _ in range(60):
            calls += pool.submit(*rng.choices([slow, quick], k=rng.randrange(4)), timeout_ms=rng.choice([0, 1500]))
            assert len(pool.queue.waiting) <= 5 or pool.dispatcher.statistics().running < 3
            if rng.random() < 0.2 and calls:
                rng.choice(calls[-5:]).cancel()
            await trio.sleep(rng.random() * 0.6)
        await pool.queue.wait_idle()
        ends = [pool.session.answers[call.call_id] for call in calls]
        assert sum(isinstance(end, ResourceExhausted) for end in ends) == pool.queue.shed
        others = {type(end) for end in ends if not isinstance(end, str)}
        assert others <= {ResourceExhausted, DeadlineExceeded, CallCancelled}
