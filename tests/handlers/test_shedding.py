"""A full node rejects the newest calls immediately, and calls that wait too long."""

from __future__ import annotations

from random import Random

import pytest
import trio
from _dispatching import counts_of, open_harness, quick, slow
from trio.testing import MockClock

from rpcnet.errors import CallCancelled, DeadlineExceeded, ResourceExhausted


def kinds(outcomes: list[object]) -> list[str]:
    return [outcome if isinstance(outcome, str) else type(outcome).__name__ for outcome in outcomes]


async def test_the_newest_calls_are_rejected_when_too_many_wait(autojump_clock: MockClock) -> None:
    async with open_harness(max_running=2, max_waiting=3) as harness:
        begun = trio.current_time()
        outcomes = await harness.outcomes(*[slow] * 9)
        assert kinds(outcomes) == ["slow"] * 5 + ["ResourceExhausted"] * 4
        assert trio.current_time() == begun + 3
        error = outcomes[-1]
        assert isinstance(error, ResourceExhausted)
        assert error.never_ran
        assert "the node is full: 3 calls wait already" in str(error)
        assert harness.queue.shed == 4


async def test_a_long_burst_of_calls_that_never_wait_is_not_an_overload(autojump_clock: MockClock) -> None:
    async with open_harness(max_running=2, max_waiting=0) as harness:
        assert await harness.outcomes(*[quick] * 1000) == ["quick"] * 1000
        assert kinds(await harness.outcomes(slow, slow, quick)) == ["slow", "slow", "ResourceExhausted"]


async def test_a_call_that_waits_too_long_is_rejected_and_the_next_ones_are_served(autojump_clock: MockClock) -> None:
    async def endless() -> str:
        await trio.sleep(10)
        return "endless"

    async with open_harness(max_running=1, queue_timeout=4) as harness:
        begun = trio.current_time()
        first = harness.submit(endless, quick)
        await trio.sleep(3)
        second = harness.submit(quick)
        await trio.sleep(1.5)
        assert isinstance(harness.session.answers[first[1].call_id], ResourceExhausted)
        assert second[0].call_id not in harness.session.answers
        await trio.sleep(3)
        third = harness.submit(quick)
        await harness.queue.wait_idle()
        assert trio.current_time() == begun + 10
        assert harness.session.answers[third[0].call_id] == "quick"
        assert harness.queue.shed == 2


async def test_cancelled_calls_make_room_for_others(autojump_clock: MockClock) -> None:
    async with open_harness(max_running=1, max_waiting=2) as harness:
        calls = harness.submit(slow, quick, quick)
        await trio.sleep(0.1)
        calls[1].cancel()
        last = harness.submit(quick)
        calls[2].cancel()
        await harness.queue.wait_idle()
        assert harness.session.answers[last[0].call_id] == "quick"
        assert isinstance(harness.session.answers[calls[1].call_id], CallCancelled)
        assert harness.queue.shed == 0


async def test_a_call_that_is_cancelled_while_it_waits_is_not_counted_as_rejected(autojump_clock: MockClock) -> None:
    async with open_harness(max_running=1, max_waiting=5, queue_timeout=0.5) as harness:
        calls = harness.submit(slow, quick, quick)
        calls[1].cancel()
        await harness.queue.wait_idle()
        assert isinstance(harness.session.answers[calls[1].call_id], CallCancelled)
        assert harness.queue.shed == 1


@pytest.mark.parametrize("seed", range(20))
async def test_under_any_load_each_call_ends_once_and_the_queue_stays_bounded(
    autojump_clock: MockClock, seed: int
) -> None:
    rng = Random(seed)
    async with open_harness(max_running=3, max_waiting=5, queue_timeout=2) as harness:
        calls = []
        for _ in range(60):
            calls += harness.submit(*rng.choices([slow, quick], k=rng.randrange(4)), timeout_ms=rng.choice([0, 1500]))
            assert len(harness.queue.waiting) <= 5 or counts_of(harness.dispatcher).running < 3
            if rng.random() < 0.2 and calls:
                rng.choice(calls[-5:]).cancel()
            await trio.sleep(rng.random() * 0.6)
        await harness.queue.wait_idle()
        ends = [harness.session.answers[call.call_id] for call in calls]
        assert sum(isinstance(end, ResourceExhausted) for end in ends) == harness.queue.shed
        others = {type(end) for end in ends if not isinstance(end, str)}
        assert others <= {ResourceExhausted, DeadlineExceeded, CallCancelled}
