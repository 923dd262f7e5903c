"""The same asyncio operations have the same results in the loop of trio-asyncio as in asyncio's own."""

from __future__ import annotations

import asyncio
import contextvars
import signal
import socket
import subprocess
import sys
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor

import pytest
import trio

from _trio_asyncio import trio_asyncio

PATIENCE = 30
"""Seconds after which a thread gives up, so that a failing test ends."""
OPERATIONS = []


def gives(expected):
    def add(operation):
        OPERATIONS.append(pytest.param(operation, expected, id=operation.__name__))
        return operation

    return add


async def outcome_of(awaitable):
    try:
        return await awaitable
    except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001 - the error is the result
        return type(error).__name__


class Blocker:
    """A function for a thread, which runs until it is released."""

    def __init__(self):
        self._loop = asyncio.get_running_loop()
        self.started = asyncio.Event()
        self.release = threading.Event()
        self.has_ended = False

    def __call__(self):
        self._loop.call_soon_threadsafe(self.started.set)
        self.release.wait(PATIENCE)
        self.has_ended = True


# --- Threads


@gives(("CancelledError", False))
async def cancel_a_task_that_waits_for_a_thread():
    blocker = Blocker()
    task = asyncio.create_task(asyncio.to_thread(blocker))
    await blocker.started.wait()
    task.cancel()
    result = await outcome_of(task), blocker.has_ended
    blocker.release.set()
    return result


@gives(("TimeoutError", False))
async def time_out_in_a_thread():
    blocker = Blocker()
    future = asyncio.get_running_loop().run_in_executor(None, blocker)
    await blocker.started.wait()
    result = await outcome_of(asyncio.wait_for(future, 0.001)), blocker.has_ended
    blocker.release.set()
    return result


@gives([8, "ValueError", "RuntimeError", "set"])
async def get_results_and_errors_from_threads():
    variable = contextvars.ContextVar("variable")
    variable.set("set")
    calls = [(pow, 2, 3), (int, "x"), (next, iter(())), (variable.get,)]
    return [await outcome_of(asyncio.to_thread(*call)) for call in calls]


@gives("chosen_0")
async def set_the_default_executor():
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1, "chosen"))
    return await asyncio.to_thread(lambda: threading.current_thread().name)


@gives("RuntimeError")
async def use_an_executor_that_is_shut_down():
    await asyncio.get_running_loop().shutdown_default_executor()
    return await outcome_of(asyncio.to_thread(int))


@gives(["kept"])
async def cancel_a_threadsafe_callback():
    loop = asyncio.get_running_loop()
    called = []
    done = asyncio.Event()
    loop.call_soon_threadsafe(called.append, "cancelled").cancel()
    loop.call_soon_threadsafe(called.append, "kept")
    loop.call_soon_threadsafe(done.set)
    await done.wait()
    return called


# --- Timers


@gives([0, "TimeoutError", "TimeoutError", "slept", True])
async def wait_for_a_time_that_has_passed():
    loop = asyncio.get_running_loop()

    async def in_timeout():
        async with asyncio.timeout(-1):
            await loop.create_future()

    called = asyncio.Event()
    loop.call_later(-1, called.set)
    done, _ = await asyncio.wait([loop.create_future()], timeout=-1)
    return [
        len(done),
        await outcome_of(asyncio.wait_for(loop.create_future(), -1)),
        await outcome_of(in_timeout()),
        await asyncio.sleep(-1, "slept"),
        await called.wait(),
    ]


@gives((True, [0, 1, 2, 3, 4]))
async def cancel_many_timers_among_others():
    loop = asyncio.get_running_loop()
    fired = []
    earliest = loop.call_later(500, int)  # asyncio would drop the cancelled timers at the front of its heap anyway.
    soon = loop.time() + 0.05
    for number in (3, 1, 4, 0, 2):
        loop.call_at(soon + number / 1000, fired.append, number)
    references = []
    for _ in range(500):
        timer = loop.call_later(1000, int)
        await asyncio.sleep(0)
        timer.cancel()
        references.append(weakref.ref(timer))
    await asyncio.sleep(0.06)
    earliest.cancel()
    return sum(reference() is not None for reference in references) < 150, fired


@gives(["callback", "earlier", "later"])
async def start_timers_that_are_overdue():
    loop = asyncio.get_running_loop()
    fired = []
    now = loop.time()
    loop.call_at(now - 1, fired.append, "later")
    loop.call_at(now - 2, fired.append, "earlier")
    loop.call_soon(fired.append, "callback")
    await asyncio.sleep(0.001)
    return fired


@gives(["inner", "outer"])
async def nest_and_move_timeouts():
    expired = []
    try:
        async with asyncio.timeout(None) as outer:
            try:
                async with asyncio.timeout(0.001):
                    await asyncio.Event().wait()
            except TimeoutError:
                expired.append("inner")
            outer.reschedule(asyncio.get_running_loop().time())
            await asyncio.Event().wait()
    except TimeoutError:
        expired.append("outer")
    return expired


# --- Tasks


@gives(["cleaned up", "ValueError"])
async def fail_in_a_task_group():
    steps = []

    async def wait():
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0)
            steps.append("cleaned up")

    async def fail():
        raise ValueError

    try:
        async with asyncio.TaskGroup() as group:
            group.create_task(wait())
            group.create_task(fail())
    except* ValueError:
        steps.append("ValueError")
    return steps


@gives(("TimeoutError", "finished"))
async def shield_a_task_from_a_timeout():
    release = asyncio.Event()

    async def finish():
        await release.wait()
        return "finished"

    task = asyncio.create_task(finish())
    first = await outcome_of(asyncio.wait_for(asyncio.shield(task), 0.001))
    release.set()
    return first, await task


@gives(["eager", "creator", "callback", "eager again", "ordinary"])
async def run_tasks_and_callbacks_in_order():
    steps = []

    async def eager():
        steps.append("eager")
        await asyncio.sleep(0)
        steps.append("eager again")

    async def ordinary():
        steps.append("ordinary")

    loop = asyncio.get_running_loop()
    loop.call_soon(steps.append, "callback")
    tasks = [loop.create_task(eager(), eager_start=True), loop.create_task(ordinary())]
    steps.append("creator")
    await asyncio.gather(*tasks)
    return steps


@gives(True)
async def drop_an_async_generator():
    closed = asyncio.Event()

    async def count():
        try:
            yield 1
        finally:
            await asyncio.sleep(0)
            closed.set()

    await anext(count())
    return await closed.wait()


# --- Sockets, processes and signals


@gives(("TimeoutError", b"late"))
async def receive_again_after_a_timeout():
    loop = asyncio.get_running_loop()
    ours, theirs = socket.socketpair()
    with ours, theirs:
        ours.setblocking(False)
        first = await outcome_of(asyncio.wait_for(loop.sock_recv(ours, 10), 0.001))
        loop.call_later(0.001, theirs.send, b"late")
        return first, await loop.sock_recv(ours, 10)


@gives(("TimeoutError", 1 << 20))
async def stream_more_than_the_buffers_hold():
    ours, theirs = socket.socketpair()
    reader, unused = await asyncio.open_connection(sock=ours)
    _, writer = await asyncio.open_connection(sock=theirs)
    first = await outcome_of(asyncio.wait_for(reader.read(1), 0.001))
    writer.write(bytes(1 << 20))
    writer.close()
    received = await reader.read()
    unused.close()
    await asyncio.gather(writer.wait_closed(), unused.wait_closed())
    return first, len(received)


@gives(("TimeoutError", -signal.SIGTERM))
async def stop_a_process_after_a_timeout():
    child = await asyncio.create_subprocess_exec(sys.executable, "-Sc", "input()", stdin=subprocess.PIPE)
    first = await outcome_of(asyncio.wait_for(child.wait(), 0.001))
    child.terminate()
    return first, await child.wait()


@gives("second")
async def replace_a_signal_handler():
    loop = asyncio.get_running_loop()
    handled = loop.create_future()
    loop.add_signal_handler(signal.SIGUSR1, handled.set_result, "first")
    try:
        loop.add_signal_handler(signal.SIGUSR1, handled.set_result, "second")
        signal.raise_signal(signal.SIGUSR1)
        return await handled
    finally:
        loop.remove_signal_handler(signal.SIGUSR1)


def in_asyncio(operation):
    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        return runner.run(operation())


def in_trio_asyncio(operation):
    return trio_asyncio.run(trio_asyncio.aio_as_trio(operation))


@pytest.mark.parametrize(("operation", "expected"), OPERATIONS)
def test_an_operation_has_the_same_result_in_both_loops(operation, expected):
    assert in_trio_asyncio(operation) == in_asyncio(operation) == expected


@pytest.mark.parametrize("run", [in_asyncio, in_trio_asyncio])
def test_the_end_of_the_loop_waits_for_the_thread_of_a_cancelled_task(run):
    saved = []

    async def main():
        blocker = Blocker()

        def save():
            blocker()
            threading.Event().wait(0.05)  # The loop would have ended by now, if it did not wait.
            saved.append("checkpoint")

        task = asyncio.create_task(asyncio.to_thread(save))
        await blocker.started.wait()
        task.cancel()
        await outcome_of(task)
        blocker.release.set()

    run(main)
    assert saved == ["checkpoint"]


def test_a_cancelled_function_that_waits_for_a_thread_never_runs():
    ran = []

    async def main():
        loop = asyncio.get_running_loop()
        executor = trio_asyncio.TrioExecutor(max_workers=1)
        blocker = Blocker()
        first = loop.run_in_executor(executor, blocker)
        await blocker.started.wait()
        await outcome_of(asyncio.wait_for(loop.run_in_executor(executor, ran.append, "cancelled"), 0.001))
        blocker.release.set()
        await first
        loop.run_in_executor(executor, ran.append, "never awaited")

    in_trio_asyncio(main)
    assert ran == ["never awaited"]


def test_a_thread_of_the_default_executor_can_call_trio():
    async def main():
        return await asyncio.to_thread(trio.from_thread.run_sync, trio.lowlevel.in_trio_run)

    assert in_trio_asyncio(main)
