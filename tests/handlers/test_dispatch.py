"""Handlers run eagerly inside workers, and behave there as in a task of their own."""

from __future__ import annotations

import contextvars
from collections import Counter

import pytest
import trio
import trio.testing
from _dispatching import counts_of, open_harness, quick, slow
from trio.testing import MockClock

from rpcnet._handlers.loop_watch import LoopWatch
from rpcnet._net.rpc.incoming_call import IncomingCall
from rpcnet._util.context import inherited_deadline
from rpcnet.errors import (
    Internal,
)

pytestmark = pytest.mark.quick

VARIABLE: contextvars.ContextVar[str] = contextvars.ContextVar("variable", default="untouched")


# --- tasks


async def test_handlers_that_never_suspend_share_one_worker(autojump_clock: MockClock) -> None:
    async with open_harness() as harness:
        tasks = set()

        async def which() -> int:
            tasks.add(id(trio.lowlevel.current_task()))
            return 1

        for _ in range(10):
            assert await harness.outcomes(*[which] * 50) == [1] * 50
        assert len(tasks) == 1
        assert counts_of(harness.dispatcher).tasks == 1


async def test_a_suspended_handler_does_not_block_others(autojump_clock: MockClock) -> None:
    async with open_harness() as harness:
        calls = harness.submit(slow, quick, quick)
        await trio.sleep(0.5)
        assert [harness.session.answers.get(call.call_id) for call in calls] == [None, "quick", "quick"]
        await harness.queue.wait_idle()
        assert harness.session.answers[calls[0].call_id] == "slow"


async def test_a_burst_of_handlers_that_suspend_runs_at_the_same_time(autojump_clock: MockClock) -> None:
    async with open_harness() as harness:
        begun = trio.current_time()
        assert await harness.outcomes(*[slow] * 80) == ["slow"] * 80
        assert trio.current_time() == begun + 1


class Turns(trio.abc.Instrument):
    """Counts the turns of the scheduler."""

    count = 0

    def before_io_wait(self, timeout: float) -> None:
        self.count += 1


async def turns_of_a_burst(step: float) -> list[int]:
    """Return the turn in which each of 40 handlers starts, if each takes some time before it suspends."""
    now, turns, started = 0.0, Turns(), []
    trio.lowlevel.add_instrument(turns)

    async def suspending() -> int:
        nonlocal now
        now += step
        started.append(turns.count)
        position = len(started)
        await trio.sleep(1)
        return position

    async with open_harness(watch=LoopWatch(10.0, lambda: now)) as harness:
        assert await harness.outcomes(*[suspending] * 40) == list(range(1, 41))
    return started


async def test_handlers_of_a_method_that_suspends_start_in_one_turn(autojump_clock: MockClock) -> None:
    assert len(set((await turns_of_a_burst(0.0))[1:])) == 1


async def test_handlers_that_compute_before_they_suspend_let_other_tasks_run(autojump_clock: MockClock) -> None:
    assert max(Counter(await turns_of_a_burst(0.05)).values()) <= 2


async def test_no_worker_is_woken_for_the_waiting_calls_of_another_method(autojump_clock: MockClock) -> None:
    async with open_harness() as harness:
        assert await harness.outcomes(slow, *[quick] * 40) == ["slow", *["quick"] * 40]
        assert counts_of(harness.dispatcher).tasks == 2


async def test_calls_wait_while_the_maximum_of_handlers_is_suspended(autojump_clock: MockClock) -> None:
    async with open_harness(max_running=5) as harness:
        begun = trio.current_time()
        harness.submit(*[slow] * 12)
        await trio.sleep(0.5)
        assert counts_of(harness.dispatcher).running == 5
        assert len(harness.queue.waiting) == 7
        await harness.queue.wait_idle()
        assert trio.current_time() == begun + 3
        assert counts_of(harness.dispatcher).tasks <= 5
        assert await harness.outcomes(quick) == ["quick"]


@pytest.mark.medium
async def test_the_number_of_idle_workers_is_bounded(autojump_clock: MockClock) -> None:
    async with open_harness(max_running=1000) as harness:
        await harness.outcomes(*[slow] * 500)
        await trio.testing.wait_all_tasks_blocked()
        assert counts_of(harness.dispatcher).tasks == 64


async def test_a_free_worker_takes_waiting_calls(autojump_clock: MockClock) -> None:
    async with open_harness(max_running=1) as harness:
        harness.submit(slow)
        await trio.sleep(0.1)
        assert await harness.outcomes(quick, slow, quick) == ["quick", "slow", "quick"]


async def test_handlers_of_a_long_queue_let_other_tasks_run(autojump_clock: MockClock) -> None:
    async with open_harness() as harness:
        turns = 0

        async def count_turns() -> None:
            nonlocal turns
            while True:
                await trio.lowlevel.checkpoint()
                turns += 1

        async with trio.open_nursery() as nursery:
            nursery.start_soon(count_turns)
            await harness.outcomes(*[quick] * 3000)
            nursery.cancel_scope.cancel()
        assert turns >= 8


async def test_calls_may_arrive_from_inside_a_handler(autojump_clock: MockClock) -> None:
    async with open_harness() as harness:
        inner: list[IncomingCall] = []

        async def nested() -> str:
            inner.extend(harness.submit(quick, slow))
            await trio.sleep(2)
            inner.extend(harness.submit(quick))
            return "nested"

        assert await harness.outcomes(nested) == ["nested"]
        assert [harness.session.answers[call.call_id] for call in inner] == ["quick", "slow", "quick"]


# --- contexts


async def test_handlers_share_no_context_variables(autojump_clock: MockClock) -> None:
    VARIABLE.set("the caller's")

    async def change() -> str:
        before = VARIABLE.get()
        VARIABLE.set("changed")
        return before

    async def change_and_wait() -> str:
        before = VARIABLE.get()
        VARIABLE.set("changed while suspended")
        await trio.sleep(0.1)
        assert VARIABLE.get() == "changed while suspended"
        return before

    async with open_harness() as harness:
        for _ in range(3):
            works = [change, change_and_wait] * 5
            assert await harness.outcomes(*works) == ["untouched"] * 10


async def test_tasks_of_a_handler_inherit_its_context(autojump_clock: MockClock) -> None:
    async def spawn() -> list[str]:
        VARIABLE.set("the handler's")
        seen = []

        async def child() -> None:
            seen.append(VARIABLE.get())

        async with trio.open_nursery() as nursery:
            nursery.start_soon(child)
        seen.append(VARIABLE.get())
        return seen

    async with open_harness() as harness:
        assert await harness.outcomes(spawn) == [["the handler's"] * 2]


async def test_a_handler_knows_its_deadline_and_the_next_one_does_not(autojump_clock: MockClock) -> None:
    async def left() -> float:
        return min(inherited_deadline() - trio.current_time(), 1e9)

    async with open_harness() as harness:
        assert await harness.outcomes(left, timeout_ms=1500) == [1.5]
        assert await harness.outcomes(left) == [1e9]


# --- what handlers may do


async def test_scopes_nurseries_locks_and_threads_work_inside_handlers(autojump_clock: MockClock) -> None:
    lock = trio.Lock()
    order: list[int] = []

    async def scope() -> bool:
        with trio.move_on_after(0.1) as inner:
            await trio.sleep_forever()
        return inner.cancelled_caught

    async def too_slow() -> str:
        try:
            with trio.fail_after(0.1):
                await trio.sleep_forever()
        except trio.TooSlowError:
            return "too slow"

    async def nursery() -> list[int]:
        done = []

        async def child(number: int) -> None:
            await trio.sleep(number / 10)
            done.append(number)

        async with trio.open_nursery() as inner:
            for number in (3, 1, 2):
                inner.start_soon(child, number)
        return done

    async def critical() -> str:
        async with lock:
            order.append(1)
            await trio.sleep(0.01)
            order.append(-1)
        return "critical"

    async with open_harness() as harness:
        assert await harness.outcomes(scope, too_slow, nursery) == [True, "too slow", [1, 2, 3]]
        assert await harness.outcomes(*[critical] * 20) == ["critical"] * 20
        assert order == [1, -1] * 20


async def test_a_handler_may_wait_for_a_thread() -> None:
    async def thread() -> int:
        return await trio.to_thread.run_sync(lambda: 5)

    async with open_harness() as harness:
        assert await harness.outcomes(thread, quick) == [5, "quick"]


async def test_an_error_that_a_nursery_of_a_handler_collects_stays_in_its_call(autojump_clock: MockClock) -> None:
    async def failing() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trio.sleep_forever)
            await trio.sleep(0.1)
            raise KeyError

    async with open_harness() as harness:
        failed, fine = await harness.outcomes(failing, slow)
        assert isinstance(failed, Internal)
        assert "KeyError" in str(failed)
        assert fine == "slow"
