"""The loop of callbacks saves the iterations of Trio, and a program cannot tell it from `trio.run`."""

import asyncio
import contextvars
import ctypes
import functools
import itertools
import signal
import socket
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest
import sniffio
import trio
from pyfakefs.fake_filesystem_unittest import Patcher

import rpcnet
import rpcnet.ext.sync
from rpcnet._handlers.serving_loop import run_serving
from rpcnet._net import endpoint
from rpcnet._net.callback_loop import current_callback_loop, run_with_callbacks
from rpcnet._net.thread_calls import serve_threads_in_task
from rpcnet._util.concurrency.latch import Latch
from rpcnet._util.concurrency.threads import current_run_soon
from rpcnet.ext.futures._service import Tasks

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs epoll")
in_both_loops = pytest.mark.parametrize("run", [trio.run, run_with_callbacks])


@rpcnet.service
class Store:
    @rpcnet.rpc
    def plain(self, number: int) -> int:
        time.sleep(0.001)  # longer than the event loop blocks for a handler
        return number

    @rpcnet.rpc
    async def waiting(self, number: int) -> int:
        await trio.lowlevel.checkpoint()
        return number


class StepCounter(trio.abc.Instrument):
    steps = 0

    def before_task_step(self, task):
        self.steps += 1


async def with_blocking_stub(function, **options):
    """Serve the store, and return what a function returns for a blocking stub."""

    def call():
        with rpcnet.ext.sync.connect(server.address) as client:
            return function(client.stub(Store, timeout=60))

    async with rpcnet.Server(bind="127.0.0.1:0", services=[Store()], **options) as server:
        return await trio.to_thread.run_sync(call)


@pytest.mark.medium
def test_plain_handlers_and_blocking_callers_take_no_turns_of_trio():
    counter = StepCounter()

    @rpcnet.hook
    def count_steps_here(call):
        trio.lowlevel.add_instrument(counter)

    def call(address):
        with rpcnet.ext.sync.connect(address, middleware=[count_steps_here]) as client:
            stub = client.stub(Store, timeout=60)
            stub.plain(0)
            before = counter.steps
            assert [stub.plain(number) for number in range(200)] == list(range(200))
            return counter.steps - before

    async def main():
        async with rpcnet.Server(bind="127.0.0.1:0", services=[Store()], middleware=[count_steps_here]) as server:
            return await trio.to_thread.run_sync(call, server.address)

    assert run_with_callbacks(main) < 200  # timers take some


@pytest.mark.slow
@in_both_loops
def test_a_thread_that_holds_the_gil_is_named_although_the_server_was_quiet(run, monkeypatch, caplog):
    @rpcnet.service(name="hog")
    class Hog:
        @rpcnet.rpc
        def crunch(self) -> None:
            ctypes.PyDLL(None).usleep(600_000)  # `PyDLL` keeps the GIL

    async def main():
        async with (
            rpcnet.Server(bind="127.0.0.1:0", services=[Hog()], config=rpcnet.RpcConfig(blocked_warning=0.3)) as server,
            rpcnet.connect(server.address) as client,
        ):
            while server._running.endpoint.calls.on_accept is None:  # noqa: ASYNC110 - resting has no event
                await trio.sleep(0.05)
            await client.stub(Hog, timeout=60).crunch()
            await trio.sleep(0.2)  # A timer that was set earlier fires before this one.

    monkeypatch.setattr(endpoint, "_QUIET_AFTER", 0.1)
    run(main)
    assert "hog.crunch ran in a thread while the event loop stood still" in caplog.text


@pytest.mark.medium
def test_calls_for_threads_and_tasks_share_a_port_with_garbage_while_threads_run_out():
    async def call(stub, first, results):
        for number in range(first, 400, 20):
            method = stub.plain if number % 3 else stub.waiting
            results[number] = await method(number)

    async def main():
        results = {}
        config = rpcnet.NodeConfig(rpc=rpcnet.RpcConfig(max_threads=3, max_running_handlers=8))
        async with (
            rpcnet.Node("store", bind="127.0.0.1:0", services=[Store()], config=config) as node,
            rpcnet.connect(node.address) as client,
            trio.open_nursery() as nursery,
        ):
            for first in range(20):
                nursery.start_soon(call, client.stub(Store, timeout=60), first, results)
            host, port = node.address.split(":")
            with socket.socket(type=socket.SOCK_DGRAM) as stranger:
                for number in range(256):
                    stranger.sendto(bytes([number]) * 50, (host, int(port)))
                    await trio.lowlevel.checkpoint()
        return results

    assert run_with_callbacks(main) == {number: number for number in range(400)}


@in_both_loops
def test_the_hook_of_a_plain_handler_finds_itself_in_a_trio_task(run):
    seen = []

    def look():
        with trio.CancelScope() as scope:  # noqa: ASYNC100 - it must not wake the current task
            scope.cancel()
        seen.append((sniffio.current_async_library(), trio.lowlevel.in_trio_task(), asyncio._get_running_loop()))

    @rpcnet.hook
    def hook(call):
        look()
        yield
        look()

    assert run(functools.partial(with_blocking_stub, lambda stub: stub.plain(7), middleware=[hook])) == 7
    assert seen == [("trio", True, None)] * 2


@in_both_loops
def test_the_error_of_the_main_function_is_raised_unchanged(run):
    async def main():
        raise KeyError("key")

    with pytest.raises(KeyError):
        run(main)
    assert not trio.lowlevel.in_trio_run()
    assert not trio.lowlevel.in_trio_task()
    assert sniffio.thread_local.name is None


@in_both_loops
def test_ctrl_c_in_a_callback_goes_to_the_main_task(run):
    steps = []

    def callback():
        signal.raise_signal(signal.SIGINT)
        steps.append("finished")

    async def main():
        current_run_soon()(callback)
        await trio.sleep_forever()

    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            run(main)
    finally:
        signal.signal(signal.SIGINT, before)
    assert steps == ["finished"]


@in_both_loops
def test_an_error_in_a_callback_ends_the_run_after_the_other_callbacks(run):
    steps = []

    async def main():
        current_run_soon()(lambda: 1 / 0)
        current_run_soon()(lambda: steps.append("next"))
        await trio.sleep_forever()

    with pytest.raises(trio.TrioInternalError) as raised:
        run(main)
    assert raised.value.__cause__.subgroup(ZeroDivisionError)
    assert steps == ["next"]


def run_with_queue_in_task(main):
    async def serve():
        serve_threads_in_task()
        return await main()

    return trio.run(serve)


@pytest.mark.parametrize("run", [trio.run, run_with_callbacks, run_with_queue_in_task])
def test_each_function_of_a_thread_runs_in_order_or_is_refused_when_the_run_ends(run):
    accepted = []
    ran = []

    def submit(run_soon, has_begun):
        run_soon(has_begun.set)
        for number in range(100_000):
            try:
                run_soon(functools.partial(ran.append, number))
            except trio.RunFinishedError:
                return
            accepted.append(number)

    async def main():
        has_begun = trio.Event()
        thread = threading.Thread(target=submit, args=(current_run_soon(), has_begun))
        thread.start()
        await has_begun.wait()
        return thread, current_run_soon()

    thread, run_soon = run(main)
    thread.join()
    assert ran == accepted
    with pytest.raises(trio.RunFinishedError):
        run_soon(list)


def test_a_busy_callback_starves_neither_timers_nor_tasks():
    fired = []

    async def main():
        loop = current_callback_loop()
        due = trio.Event()

        def spin():
            loop.call_soon(spin)

        spin()
        loop.call_later(0, fired.append, "cancelled", context=contextvars.Context()).cancel()
        loop.call_later(600, fired.append, "late", context=contextvars.Context())
        loop.call_later(0.002, due.set, context=contextvars.Context())
        await due.wait()
        await trio.sleep(0.001)

    run_with_callbacks(main)
    assert fired == []


_COUNTS_DESCRIPTORS = """
import os, trio
from rpcnet._net.callback_loop import run_with_callbacks

async def main():
    print(len(os.listdir("/proc/self/fd")))
    for end in trio.socket.socketpair():  # they get the numbers that the loop has freed
        with end:
            await trio.lowlevel.wait_writable(end)

trio.run(main)
run_with_callbacks(main)
"""


@pytest.mark.medium
def test_the_loop_takes_as_many_descriptors_as_trio_alone():
    output = subprocess.check_output([sys.executable, "-c", _COUNTS_DESCRIPTORS], text=True, timeout=60)
    in_trio, in_loop = output.split()
    assert in_loop == in_trio


def test_services_get_the_loop_and_the_workers_of_an_executor_do_not():
    async def has_callbacks():
        return current_callback_loop() is not None

    assert run_serving(has_callbacks, Store)
    assert not run_serving(has_callbacks, Tasks, is_executor=True)


_FORKING = """
import os, trio
from rpcnet._net.callback_loop import current_callback_loop, run_with_callbacks

async def main():
    loop = current_callback_loop()
    readable = trio.Event()
    loop.add_reader(reading, readable.set)
    if os.fork() == 0:
        loop.remove_reader(reading)
        os._exit(0)
    os.wait()
    os.write(writing, b"1")
    with trio.fail_after(30):
        await readable.wait()

reading, writing = os.pipe()
before = os.listdir("/proc/self/fd")
run_with_callbacks(main)
print(os.listdir("/proc/self/fd") == before)
"""


@pytest.mark.medium
def test_a_forked_child_cannot_make_the_loop_deaf_and_no_descriptor_is_left():
    assert subprocess.check_output([sys.executable, "-c", _FORKING], text=True, timeout=120) == "True\n"


_EXITING = """
import atexit, signal, sys, trio
from rpcnet._net.callback_loop import current_callback_loop, run_with_callbacks

def signal_when_waiting(frame, event, function):
    if event == "c_call" and function == current_callback_loop()._epoll.poll:
        signal.raise_signal(signal.SIGUSR1)

async def main():
    sys.setprofile(signal_when_waiting)
    await trio.sleep_forever()

async def save():
    print("saved")

signal.signal(signal.SIGUSR1, lambda *_: sys.exit(7))
atexit.register(trio.run, save)
run_with_callbacks(main)
"""


@pytest.mark.medium
def test_an_exit_handler_can_run_trio_after_a_signal_handler_has_exited():
    ended = subprocess.run([sys.executable, "-c", _EXITING], capture_output=True, text=True, timeout=120, check=False)
    assert (ended.returncode, ended.stdout) == (7, "saved\n")


def test_timers_fire_in_order_and_cancelled_ones_do_not_pile_up():
    fired = []

    async def main():
        loop = current_callback_loop()
        context = contextvars.Context()
        due = trio.Event()
        loop.call_later(0.003, due.set, context=context)
        for delay in (-200, -100, -300):
            loop.call_later(delay, fired.append, delay, context=context)
        victim = loop.call_later(-50, fired.append, "cancelled by an earlier timer", context=context)
        loop.call_later(-75, victim.cancel, context=context)
        for _ in range(2000):
            loop.call_later(600, fired.append, "cancelled", context=context).cancel()
        assert len(loop._timer_heap) < 200
        await due.wait()

    run_with_callbacks(main)
    assert fired == [-300, -200, -100]


def test_an_iteration_does_not_look_at_the_timers_of_idle_connections():
    comparisons = []

    class Time(float):
        def __radd__(self, other):
            return Time(other + float(self))

        def __lt__(self, other):
            comparisons.append(other)
            return float(self) < other

    async def main():
        for number in range(1000):
            current_callback_loop().call_later(Time(600 + number), bool, context=contextvars.Context())
        assert comparisons
        comparisons.clear()
        for _ in range(20):
            await trio.lowlevel.checkpoint()

    run_with_callbacks(main)
    assert len(comparisons) < 1000


def test_the_loop_closes_its_descriptors_under_pyfakefs():
    before = len(list(Path("/proc/self/fd").iterdir()))
    with Patcher():
        run_with_callbacks(trio.lowlevel.checkpoint)
    assert len(list(Path("/proc/self/fd").iterdir())) <= before


@pytest.mark.parametrize("name", ["_force_wakeup_fd", "_epoll", "force_wakeup"])
def test_the_program_runs_once_in_trio_itself_if_a_private_name_has_changed(name, monkeypatch):
    manager = trio._core._run.TheIOManager
    runs = []

    def hide_from_rpcnet(self, wanted):
        if wanted == name and sys._getframe(1).f_globals["__name__"].startswith("rpcnet"):
            raise AttributeError(name)
        return object.__getattribute__(self, wanted)

    async def main():
        runs.append(current_callback_loop())
        return await trio.to_thread.run_sync(int, "7")

    monkeypatch.setattr(manager, "__getattribute__", hide_from_rpcnet)
    assert run_with_callbacks(main) == 7
    assert runs == [None]


class TimeLimit(Exception):
    pass


def call_with_interruption(function, step):
    """Raise in the current thread after the given number of built-in calls, as a signal handler may."""
    steps = itertools.count()
    raised = []

    def interrupt(frame, event, argument):
        if event == "c_return" and next(steps) == step:
            raised.append(step)
            raise TimeLimit

    try:
        sys.setprofile(interrupt)
        function()
    except TimeLimit:
        return True
    except rpcnet.Internal as error:
        # The Python codec cannot tell the interruption from an error of the application's own classes.
        if raised and "the result cannot be read" in str(error):
            return True
        raise
    finally:
        sys.setprofile(None)
    return False


@pytest.mark.medium
@pytest.mark.parametrize("has_callbacks", [True, False])
async def test_an_interrupted_call_never_blocks_other_threads(has_callbacks, monkeypatch):
    if not has_callbacks:
        monkeypatch.setattr(rpcnet.ext.sync._threads, "run_with_callbacks", trio.run)

    def interrupt_each_step(stub):
        stub.plain(0)
        for step in itertools.count():
            was_interrupted = call_with_interruption(lambda: stub.plain(1), step)
            other = threading.Thread(target=stub.plain, args=[2], daemon=True)
            other.start()
            other.join(30)
            assert not other.is_alive()
            if not was_interrupted:
                break
        return step

    assert await with_blocking_stub(interrupt_each_step) > 10


@pytest.mark.parametrize("step", range(4))
def test_an_interrupted_wait_for_a_latch_blocks_nobody(step):
    latch = Latch()
    assert call_with_interruption(lambda: latch.wait(0), step) or step > 1
    setter = threading.Thread(target=latch.set, daemon=True)
    setter.start()
    assert latch.wait(30)
    setter.join()
