"""The threads of plain handlers are woken only when they are needed, and a blocked one delays no other call."""

from __future__ import annotations

import threading

import pytest
import trio
import trio.testing

from rpcnet._handlers.threads import handler_threads
from rpcnet._handlers.threads.handler_threads import Job


class HandlerThreads(handler_threads.HandlerThreads):
    async def run(self, method, function, arguments, *, is_alone=False):
        job = Job(method, function, arguments)
        if self.start(job, may_block=is_alone):
            self.wait_briefly()
        return await job.result()


@pytest.fixture
def woken(monkeypatch):
    """The functions of the threads that were woken; they only run when the test starts them."""
    functions = []
    monkeypatch.setattr(trio.lowlevel, "start_thread_soon", lambda function, _: functions.append(function))
    return functions


async def test_calls_that_all_block_all_get_a_thread():
    threads, barrier = HandlerThreads(), threading.Barrier(20, timeout=60)
    for _ in range(3):
        async with trio.open_nursery() as nursery:
            for _ in range(20):
                nursery.start_soon(threads.run, 0, barrier.wait, ())


async def test_short_calls_share_one_thread_and_one_report(woken, monkeypatch):
    threads, results, reports = HandlerThreads(), [], []
    deliver = threads._deliver
    monkeypatch.setattr(threads, "_deliver", lambda: reports.append(deliver()))

    async def call(number):
        results.append(await threads.run(0, pow, (number, 2)))

    async with trio.open_nursery() as nursery:
        for number in range(10):
            nursery.start_soon(call, number)
        await trio.testing.wait_all_tasks_blocked()
        assert len(woken) == 1
        woken[0]()
    assert sorted(results) == [number**2 for number in range(10)]
    assert (len(woken), len(reports)) == (2, 1)  # the second thread was there in case the first one blocked


async def test_a_call_fails_if_there_is_no_thread_and_later_ones_work(monkeypatch):
    def refuse(*_):
        raise RuntimeError("can't start new thread")

    threads, ran = HandlerThreads(), []
    with monkeypatch.context() as patch:
        patch.setattr(trio.lowlevel, "start_thread_soon", refuse)
        with pytest.raises(RuntimeError, match="new thread"):
            await threads.run(0, ran.append, [1])
    await threads.run(0, ran.append, [2])
    assert ran == [2]


async def test_a_function_can_use_trio_and_see_its_cancellation():
    def function():
        assert trio.from_thread.run_sync(trio.lowlevel.current_task) is task
        trio.from_thread.run(trio.sleep, 0)
        trio.from_thread.check_cancelled()
        trio.from_thread.run_sync(scope.cancel)
        trio.from_thread.run_sync(bool)  # by now the task has seen the cancellation
        trio.from_thread.check_cancelled()

    task = trio.lowlevel.current_task()
    with trio.CancelScope() as scope:
        await HandlerThreads().run(0, function, ())
    assert scope.cancelled_caught


async def test_the_only_call_does_not_suspend_if_it_is_short(monkeypatch):
    monkeypatch.setattr(handler_threads, "_SHORT_WAIT", 60)
    threads, steps = HandlerThreads(), trio.lowlevel.current_task()._schedule_points
    assert await threads.run(0, threading.get_ident, (), is_alone=True) != threading.get_ident()
    with pytest.raises(ZeroDivisionError):
        await threads.run(0, divmod, (1, 0), is_alone=True)
    assert trio.lowlevel.current_task()._schedule_points == steps


async def test_the_event_loop_waits_ever_more_rarely_for_a_function_that_blocks(monkeypatch):
    monkeypatch.setattr(handler_threads, "_SHORT_WAIT", 0.0005)
    threads, waited = HandlerThreads(), []
    wait = threads.wait_briefly
    monkeypatch.setattr(threads, "wait_briefly", lambda *arguments: waited.append(number) or wait(*arguments))
    for number in range(20):
        assert await threads.run(0, trio.from_thread.run_sync, (abs, -number), is_alone=True) == number
    assert waited == [0, 2, 6, 14]
