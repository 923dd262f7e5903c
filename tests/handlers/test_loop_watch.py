"""A handler that blocks the event loop is named in the log. Only handlers advance the clock of these tests."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio
from _dispatching import Harness, open_harness, quick, slow
from trio.testing import MockClock

from rpcnet._handlers.loop_watch import LoopWatch


class Clock:
    """Time that passes only while somebody blocks."""

    def __init__(self) -> None:
        self.now = 1000.0

    def __call__(self) -> float:
        return self.now


@asynccontextmanager
async def watched(clock: Clock) -> AsyncIterator[Harness]:
    async with open_harness(watch=LoopWatch(limit=1.0, clock=clock)) as harness:
        yield harness


@pytest.fixture
def clock(caplog: pytest.LogCaptureFixture) -> Clock:
    caplog.set_level(logging.WARNING, "rpcnet.rpc")
    return Clock()


def warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    """Return what was logged, without the advice."""
    return [record.getMessage().partition(";")[0] for record in caplog.records]


async def test_a_handler_that_blocks_the_loop_is_named_with_its_duration(
    clock: Clock, caplog: pytest.LogCaptureFixture, autojump_clock: MockClock
) -> None:
    async def block() -> None:
        clock.now += 2.25

    async with watched(clock) as harness:
        await harness.outcomes(quick)
        assert warnings(caplog) == []
        await harness.outcomes(block)
    assert warnings(caplog) == ["service.block blocked the event loop for 2.25 s"]


async def test_a_handler_is_named_that_blocks_before_or_after_it_waits_for_something(
    clock: Clock, caplog: pytest.LogCaptureFixture, autojump_clock: MockClock
) -> None:
    async def before() -> None:
        clock.now += 3
        await trio.sleep(1)

    async def after() -> None:
        await trio.sleep(1)
        await trio.sleep(1)
        clock.now += 4

    async def fail_after() -> None:
        await trio.sleep(1)
        clock.now += 5
        raise KeyError

    async with watched(clock) as harness:
        for work in (before, after, fail_after):
            await harness.outcomes(work)
    assert [line for line in warnings(caplog) if "blocked" in line] == [
        "service.before blocked the event loop for 3.00 s",
        "service.after blocked the event loop for 4.00 s",
        "service.fail_after blocked the event loop for 5.00 s",
    ]


async def test_a_handler_that_waits_for_a_long_time_does_not_block_the_loop(
    clock: Clock, caplog: pytest.LogCaptureFixture, autojump_clock: MockClock
) -> None:
    async def wait() -> None:
        await trio.sleep(100)

    async def patient() -> None:
        for _ in range(50):
            await trio.sleep(2)

    async with watched(clock) as harness, trio.open_nursery() as nursery:
        nursery.start_soon(harness.outcomes, wait, slow, patient)
        for _ in range(100):
            await trio.sleep(1)
            clock.now += 1
    assert warnings(caplog) == []


async def test_one_of_several_handlers_in_a_row_is_named_the_first_time(
    clock: Clock, caplog: pytest.LogCaptureFixture, autojump_clock: MockClock
) -> None:
    async def block() -> None:
        clock.now += 2

    async with watched(clock) as harness:
        await harness.outcomes(quick, block, quick)
    assert warnings(caplog) == ["service.block blocked the event loop for 2.00 s"]


async def test_handlers_that_are_only_slow_together_are_not_reported(
    clock: Clock, caplog: pytest.LogCaptureFixture, autojump_clock: MockClock
) -> None:
    async def slowish() -> None:
        clock.now += 0.5

    async with watched(clock) as harness:
        for _ in range(10):
            await harness.outcomes(*[slowish] * 4)
    assert warnings(caplog) == []


async def test_a_handler_that_blocks_repeatedly_is_logged_once_a_minute(
    clock: Clock, caplog: pytest.LogCaptureFixture, autojump_clock: MockClock
) -> None:
    async def block() -> None:
        clock.now += 2

    async with watched(clock) as harness:
        for _ in range(20):
            await harness.outcomes(block)
        assert len(warnings(caplog)) == 1
        clock.now += 60
        await harness.outcomes(block)
    assert warnings(caplog)[1] == (
        "service.block blocked the event loop for 2.00 s, and 19 more times since the last warning"
    )


async def test_the_callback_gets_each_stall_and_its_handler(clock: Clock, autojump_clock: MockClock) -> None:
    told: list[tuple[float, str]] = []

    async def block() -> None:
        clock.now += 2

    watch = LoopWatch(limit=1.0, clock=clock, on_blocked=lambda seconds, who: told.append((seconds, who)))
    async with open_harness(watch=watch) as harness:
        await harness.outcomes(quick, block)
        await harness.outcomes(block)
        await harness.outcomes(block)
    assert told == [(2.0, "service.block")] * 3


def test_a_late_timer_is_blamed_on_threads_unless_a_step_explains_it(
    clock: Clock, caplog: pytest.LogCaptureFixture
) -> None:
    in_threads: list[str] = []
    watch = LoopWatch(limit=1.0, clock=clock, in_threads=lambda _: in_threads)
    watch.on_late_timer(clock.now - 5)
    in_threads += ["solver.one", "solver.other"]
    watch.on_late_timer(clock.now - 0.5)
    watch.on_step("service.block", clock.now - 5)
    watch.on_late_timer(clock.now - 5)
    clock.now += 10
    for _ in range(2):
        watch.on_late_timer(clock.now - 5)
    assert warnings(caplog) == [
        "service.block blocked the event loop for 5.00 s",
        "solver.one or solver.other ran in a thread while the event loop stood still for 5.00 s",
    ]
