"""One test for each use of Trio's private parts. A failure here means that a new version of Trio has changed them."""

from __future__ import annotations

import asyncio
import select
import sys
import threading
from collections import deque

import pytest
import sniffio
import trio
from outcome import capture
from trio.lowlevel import current_task
from trio.testing import MockClock, wait_all_tasks_blocked

from _trio_asyncio import trio_asyncio
from rpcnet._util import trio_internals as internals

pytestmark = pytest.mark.quick


async def shielded(*, task_status):
    with trio.CancelScope(shield=True) as scope:
        task_status.started((current_task(), scope))
        await trio.sleep_forever()


async def test_shields_are_removed_only_below_the_given_nursery():
    with trio.CancelScope(shield=True) as outer:
        async with trio.open_nursery() as nursery:
            task, inner = await nursery.start(shielded)
            internals.remove_shields(task, nursery)
            assert (outer.shield, inner.shield) == (True, False)
            internals.remove_shields(task, None)
            assert not outer.shield
            nursery.cancel_scope.cancel()


async def test_a_scope_knows_its_tasks_and_nurseries():
    assert internals.task_inside(trio.CancelScope()) is None
    with trio.CancelScope() as outer:
        async with trio.open_nursery() as nursery:
            task, inner = await nursery.start(shielded)
            assert internals.task_inside(inner) is task
            assert internals.task_inside(outer) in (task, current_task())
            assert internals.encloses(outer, nursery)
            assert not internals.encloses(inner, nursery)
            inner.cancel()


async def test_a_task_has_a_waiting_frame_until_it_is_scheduled():
    async with trio.open_nursery() as nursery:
        task, scope = await nursery.start(shielded)
        await wait_all_tasks_blocked()
        assert internals.waiting_frame(task).f_code.co_name == "sleep_forever"
        scope.cancel()
        assert internals.waiting_frame(task) is None


async def test_a_task_that_is_not_resumed_ends_at_its_next_step():
    go, steps = trio.Event(), []

    async def waiting():
        await go.wait()
        steps.append("resumed")

    async with trio.open_nursery() as nursery:
        nursery.start_soon(waiting)
        await wait_all_tasks_blocked()
        internals.stop_resuming(*nursery.child_tasks)
        go.set()
    assert steps == []


async def test_a_task_is_freed_from_its_thread_which_may_still_use_trio():
    release, results = threading.Event(), []

    def blocking():
        release.wait(60)
        results.append(trio.from_thread.run_sync(lambda: "answered"))
        results.append(type(capture(trio.from_thread.run, trio.sleep_forever).error))

    async with trio.open_nursery() as outer:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trio.to_thread.run_sync, blocking)
            await wait_all_tasks_blocked()
            (task,) = nursery.child_tasks
            assert not internals.is_held_by_thread(task)
            await internals.take_over_thread(task)  # does nothing without a cancellation
            nursery.cancel_scope.cancel()
            assert internals.is_held_by_thread(task)
            outer.start_soon(internals.take_over_thread, task)
        assert results == []
        release.set()
    assert results == ["answered", trio.Cancelled]


async def test_the_start_of_threads_can_be_replaced():
    with internals.threads_started_by(lambda function, deliver, _name=None: deliver(capture(function))):
        assert await trio.to_thread.run_sync(threading.get_ident) == threading.get_ident()
    assert await trio.to_thread.run_sync(threading.get_ident) != threading.get_ident()


async def test_any_thread_can_act_as_a_worker_of_a_task():
    checks = []
    internals.set_thread_state(internals.thread_state(lambda: checks.append(1), trio.lowlevel.current_trio_token()))
    try:
        trio.from_thread.check_cancelled()
    finally:
        internals.set_thread_state({})
    assert checks == [1]
    with pytest.raises(RuntimeError):
        trio.from_thread.check_cancelled()


def test_a_seed_determines_the_order_of_tasks():
    async def order():
        found = []

        async def note(number):
            found.append(number)

        async with trio.open_nursery() as nursery:
            for number in range(20):
                nursery.start_soon(note, number)
        return found

    def run(seed):
        with internals.seeded_scheduler(seed):
            return trio.run(order)

    assert run(1) == run(1) != run(2)


def test_runnable_tasks_pass_through_the_replaced_queue():
    seen = []

    class Queue(deque):
        def append(self, task):
            seen.append(task)
            super().append(task)

    async def main():
        internals.replace_run_queue(Queue())
        await trio.lowlevel.checkpoint()
        assert current_task() in seen

    trio.run(main)


def test_deadlines_expire_at_the_converted_time():
    async def main():
        factor = 2
        with trio.move_on_at(10):  # registered before the replacement
            deadlines = internals.ConvertedDeadlines(lambda _, deadline: deadline * factor)
            await trio.sleep_forever()
        assert trio.current_time() == 20
        with trio.move_on_at(30):
            factor = 3
            deadlines.map_again()
            await trio.sleep_forever()
        assert trio.current_time() == 90

    trio.run(main, clock=MockClock(autojump_threshold=0))


def test_a_forgotten_thread_gets_no_work(monkeypatch):
    monkeypatch.setattr(trio._core._thread_cache.THREAD_CACHE, "_idle_workers", {"a thread of the parent": None})
    internals.forget_idle_threads()
    assert not trio._core._thread_cache.THREAD_CACHE._idle_workers


async def test_only_a_thread_state_in_the_thread_of_its_own_run_is_inline():
    async def in_another_run():
        return internals.runs_inline()

    assert not internals.runs_inline()
    assert not await trio.to_thread.run_sync(internals.runs_inline)
    assert not await trio.to_thread.run_sync(trio.run, in_another_run)
    internals.set_thread_state(internals.thread_state(bool, trio.lowlevel.current_trio_token()))
    try:
        assert internals.runs_inline()
    finally:
        internals.set_thread_state({})


async def test_only_a_thread_that_a_task_waits_for_is_a_worker():
    assert not internals.is_worker_thread()
    assert await trio.to_thread.run_sync(internals.is_worker_thread)


async def test_a_thread_can_borrow_the_run() -> None:
    clock = await trio.to_thread.run_sync(internals.lend_run(), trio.lowlevel.current_clock)
    assert clock is trio.lowlevel.current_clock()
    assert not await trio.to_thread.run_sync(trio.lowlevel.in_trio_run)


async def test_a_thread_can_borrow_the_task() -> None:
    def look():
        return trio.lowlevel.current_task(), sniffio.current_async_library()

    def borrow(lent):
        return lent(look), trio.lowlevel.in_trio_task(), sniffio.thread_local.name

    assert await trio.to_thread.run_sync(borrow, internals.lend_task()) == (look(), False, None)


async def test_the_default_limiter_can_be_chosen() -> None:
    limiter = trio.CapacityLimiter(1)
    with internals.default_limiter_from(lambda: limiter):
        assert await trio.to_thread.run_sync(lambda: limiter.borrowed_tokens) == 1
    assert trio.to_thread.current_default_thread_limiter() is not limiter


async def test_the_innermost_scope_changes_only_inside_a_further_one():
    outer = internals.innermost_scope()
    with trio.CancelScope():
        await trio.lowlevel.checkpoint()
        assert internals.innermost_scope() is not outer
    assert internals.innermost_scope() is outer
    assert await trio.to_thread.run_sync(internals.innermost_scope) is None


@pytest.mark.skipif(sys.platform != "linux", reason="needs epoll")
def test_a_host_runs_the_turns_of_a_guest():
    ticks, reports, event = [], [], trio.Event()
    trio.lowlevel.start_guest_run(event.wait, run_sync_soon_threadsafe=ticks.append, done_callback=reports.append)
    guest = internals.SteppedGuest(ticks.pop())
    guest.report_to(lambda: reports.append("work"), lambda: reports.append("close"))
    while guest.iterate() == 0:
        pass
    trio.lowlevel.current_trio_token().run_sync_soon(int)
    readable, _, _ = select.select([guest.descriptor], [], [], 0)
    event.set()
    while guest.iterate() is not None:
        pass
    assert (readable, ticks, reports) == ([guest.descriptor], [], ["work", "close", capture(lambda: None)])


async def test_descendants_inherit_the_protection_from_ctrl_c():
    async def child():
        assert trio.lowlevel.currently_ki_protected()

    internals.protect_task_tree()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(child)


async def test_a_cancelled_wait_of_trio_asyncio_is_found():
    started = trio.Event()

    async def wait():
        started.set()
        await asyncio.Event().wait()

    async with trio_asyncio.open_loop(), trio.open_nursery() as nursery:
        nursery.start_soon(trio_asyncio.aio_as_trio(wait))
        await started.wait()
        [task] = nursery.child_tasks
        assert internals.asyncio_wait(task) is None
        nursery.cancel_scope.cancel()
        assert internals.asyncio_wait(task) is not None
