"""Short plain handlers run without a task, several at once, and behave as they do alone."""

from __future__ import annotations

import contextlib
import gc
import sys
import threading
import weakref
from collections.abc import Callable

import pytest
import trio
import trio.testing
from _dispatching import HOST, counts_of, new_harness

import rpcnet
from rpcnet._handlers import dispatch
from rpcnet._handlers.handler_table import HandlerTable
from rpcnet._handlers.loop_watch import LoopWatch
from rpcnet._handlers.threads import handler_threads
from rpcnet._net.callback_loop import current_callback_loop, run_with_callbacks
from rpcnet._net.rpc.incoming_call import IncomingCall

PLAIN, ASYNC = 0, 1


@rpcnet.service
class Runner:
    """Runs the function with a number."""

    def __init__(self) -> None:
        self.functions: list[Callable[[], int]] = []

    @rpcnet.rpc
    def plain(self, number: int) -> int:
        return self.functions[number]()

    @rpcnet.rpc
    async def waiting(self, number: int) -> int:
        await trio.lowlevel.checkpoint()
        return self.functions[number]()


class Server:
    """A dispatcher without a port."""

    def __init__(self, nursery, *, max_running=100, max_threads=40, watch=None):
        self.runner, self.table = Runner(), HandlerTable([], rpcnet.RpcConfig(max_threads=max_threads), HOST)
        self.table.add(self.runner)
        harness = new_harness(nursery, self.table, watch, max_running_handlers=max_running)
        self.dispatcher, self.queue, self.session = harness.dispatcher, harness.queue, harness.session
        self.table.threads.queued = self.queue.waiting

    def submit(self, functions, methods=None):
        """Let calls arrive together."""
        calls = []
        for function, method in zip(functions, methods or [PLAIN] * len(functions), strict=True):
            number = len(self.runner.functions)
            self.runner.functions.append(function)
            body = self.table.get(method).codec.encode_arguments((number,), {})
            calls.append(IncomingCall(self.session, 0, number, method, body))
        self.queue.accept(calls)
        self.dispatcher.on_calls()
        return calls

    async def answers(self, calls):
        with trio.fail_after(60):
            await self.queue.wait_idle()
        return [self.session.answers[call.call_id] for call in calls]


@contextlib.asynccontextmanager
async def serving(**settings):
    async with trio.open_nursery() as nursery:
        server = Server(nursery, **settings)
        yield server
        assert counts_of(server.dispatcher).running == 0
        await server.dispatcher.end()


def returning(value):
    return lambda: value


@pytest.fixture
def patient(monkeypatch):
    """Makes the wait for short handlers independent of the speed of the machine."""
    monkeypatch.setattr(handler_threads, "_SHORT_WAIT", 60)
    monkeypatch.setattr(dispatch, "SLICE_SECONDS", 60)


@pytest.fixture
def together(monkeypatch):
    """Starts all calls in one slice on every system, and waits for them as briefly as usual."""
    monkeypatch.setattr(handler_threads, "_SHORT_WAIT", 0.0005)
    monkeypatch.setattr(dispatch, "SLICE_SECONDS", 60)


@pytest.mark.usefixtures("patient")
@pytest.mark.parametrize("max_threads", [3, 40])
async def test_short_handlers_run_in_threads_without_a_task_of_their_own(max_threads):
    async with serving(max_threads=max_threads) as server:
        idents = await server.answers(server.submit([threading.get_ident] * 100))
        assert threading.get_ident() not in idents
        assert await server.answers(server.submit([returning(number) for number in range(100)])) == list(range(100))
        assert counts_of(server.dispatcher).tasks == 1


@pytest.mark.usefixtures("patient")
async def test_in_a_worker_process_only_a_call_that_is_alone_needs_no_task():
    async with serving() as server:
        server.table.threads.claims_calls = True
        assert await server.answers(server.submit([returning(1)])) == [1]
        assert counts_of(server.dispatcher).tasks == 1
        assert await server.answers(server.submit([returning(2), returning(3)])) == [2, 3]
        assert counts_of(server.dispatcher).tasks > 1


@pytest.mark.skipif(sys.platform != "linux", reason="the loop of callbacks needs epoll")
@pytest.mark.usefixtures("patient")
def test_the_callbacks_of_a_worker_process_start_one_call_in_each_iteration_without_a_task():
    waiting = []

    def count_waiting(server):
        waiting.append(len(server.queue.waiting))
        if server.queue.waiting:
            current_callback_loop().call_soon(count_waiting, server)

    async def main():
        async with serving() as server:
            server.table.threads.claims_calls = True
            calls = server.submit([threading.Barrier(4, timeout=30).wait] * 4)  # they must overlap
            count_waiting(server)
            assert set(await server.answers(calls)) == {0, 1, 2, 3}
            assert counts_of(server.dispatcher).tasks == 0

    run_with_callbacks(main)
    assert waiting == [4, 3, 2, 1, 0]


@pytest.mark.usefixtures("patient")
async def test_an_error_only_ends_its_own_call(caplog):
    def missing():
        raise rpcnet.NotFound("no such thing")

    async with serving() as server:
        answers = await server.answers(server.submit([returning(1), missing, lambda: 1 // 0, returning("x"), int]))
    assert [type(answer) for answer in answers] == [int, rpcnet.NotFound, rpcnet.Internal, rpcnet.Internal, int]
    assert "ZeroDivisionError" in caplog.text


@pytest.mark.medium
@pytest.mark.usefixtures("together")
async def test_handlers_that_block_delay_neither_each_other_nor_later_calls():
    barrier = threading.Barrier(11, timeout=60)
    async with serving() as server:
        calls = server.submit([barrier.wait] * 10 + [returning(-1)] * 5 + [returning(-2)], [PLAIN] * 15 + [ASYNC])
        with trio.fail_after(60):
            while len(server.session.answers) < 6:
                await trio.lowlevel.checkpoint()
        calls += server.submit([barrier.wait])
        assert sorted(await server.answers(calls)) == [-2, *[-1] * 5, *range(11)]


@pytest.mark.usefixtures("together")
async def test_each_handler_can_use_trio_in_a_task_of_its_own_with_its_own_deadline():
    barrier = threading.Barrier(10, timeout=60)

    def deadline():
        found = trio.from_thread.run_sync(trio.current_effective_deadline)  # before the call has a task
        barrier.wait()
        return int(found - now)

    async with serving() as server:
        calls, now = server.submit([deadline] * 10), trio.current_time()
        for number, call in enumerate(calls):
            call.deadline = now + 100.5 + number
        assert await server.answers(calls) == list(range(100, 110))


@pytest.mark.usefixtures("together")
async def test_calls_that_are_cancelled_while_they_move_to_a_task_notice_it(monkeypatch):
    async with serving() as server:
        start = server.dispatcher.calls._start_task
        monkeypatch.setattr(server.dispatcher.calls, "_start_task", lambda moved: (start(moved), moved.call.cancel()))
        calls = server.submit([lambda: trio.from_thread.run(trio.sleep_forever)] * 5)
        assert [type(answer) for answer in await server.answers(calls)] == [rpcnet.CallCancelled] * 5


@pytest.mark.usefixtures("together")
async def test_idle_tasks_do_not_keep_the_calls_that_moved_to_them():
    release = threading.Event()
    async with serving() as server:
        calls = [weakref.ref(call) for call in server.submit([lambda: int(release.wait(60))] * 5)]
        await trio.testing.wait_all_tasks_blocked()
        for call in calls:
            call().cancel()
        await trio.testing.wait_all_tasks_blocked()
        release.set()
        await server.answers([])
        gc.collect()
        assert counts_of(server.dispatcher).idle >= 5
        assert [call() for call in calls] == [None] * 5


@pytest.mark.usefixtures("together")
async def test_load_shedding_learns_that_slow_calls_have_emptied_the_queue():
    async with serving() as server:
        calls = server.submit([lambda: trio.from_thread.run_sync(int)] * 5)
        for call in calls:
            call.deadline = trio.current_time() + 100
        assert await server.answers(calls) == [0] * 5
        assert not server.dispatcher.calls.shedder.is_behind


@pytest.mark.usefixtures("together")
async def test_calls_without_a_task_keep_the_limit_of_running_handlers():
    release = threading.Event()
    async with serving(max_running=4) as server:
        calls = server.submit([lambda: int(release.wait(60))] * 10)
        await trio.testing.wait_all_tasks_blocked()
        assert (counts_of(server.dispatcher).running, len(server.queue.waiting)) == (4, 6)
        release.set()
        assert await server.answers(calls) == [1] * 10


@pytest.mark.usefixtures("together")
async def test_a_server_that_stops_abandons_the_threads_of_calls_without_a_task(caplog):
    release = threading.Event()
    async with trio.open_nursery() as nursery:
        server = Server(nursery)
        calls = server.submit([lambda: int(release.wait(60))] * 5)
        await trio.testing.wait_all_tasks_blocked()
        with trio.CancelScope(shield=True):
            await server.dispatcher.end()
    release.set()
    assert [type(answer) for answer in await server.answers(calls)] == [rpcnet.Unavailable] * 5
    assert caplog.text.count("still runs in a thread") == 5


@pytest.mark.usefixtures("patient")
async def test_a_server_that_is_cancelled_while_it_starts_calls_answers_every_call(monkeypatch):
    def cancel(call, _handler):  # as a validator of an argument could
        if call is calls[1]:
            nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        server = Server(nursery)
        monkeypatch.setattr(server.dispatcher.calls, "_gate", cancel)
        calls = server.submit([returning(number) for number in range(3)])
    assert await server.answers(calls) == [0, 1, 2]
    assert counts_of(server.dispatcher).running == 0


@pytest.mark.usefixtures("patient")
async def test_calls_that_take_long_to_start_are_named_and_let_other_tasks_run(monkeypatch, caplog):
    monkeypatch.setattr(dispatch, "SLICE_SECONDS", 5)
    ticks = iter(range(0, 10_000, 2))
    async with serving(watch=LoopWatch(1.0, lambda: next(ticks))) as server:
        calls = server.submit([returning(number) for number in range(20)])
        while not server.session.answers:
            await trio.lowlevel.checkpoint()
        assert server.queue.waiting
        assert await server.answers(calls) == list(range(20))
    assert "Runner.plain" in caplog.text


@pytest.mark.medium
@pytest.mark.usefixtures("together")
async def test_middleware_keeps_the_task_in_which_it_started():
    async def in_one_task(call, proceed):
        with trio.fail_after(60):
            task, result = trio.lowlevel.current_task(), await proceed()
        assert trio.lowlevel.current_task() is task
        return result

    @rpcnet.service
    class Meeting:
        @rpcnet.rpc
        def meet(self, _number: int) -> int:
            return barrier.wait()

    barrier = threading.Barrier(5, timeout=60)
    async with (
        rpcnet.Server([Meeting()], middleware=[in_one_task]) as server,
        rpcnet.connect(server.address) as connection,
        rpcnet.scatter(connection.stub(Meeting).meet, range(5)) as results,
    ):
        assert sorted([result async for result in results]) == list(range(5))
