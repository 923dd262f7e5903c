"""``ClusterExecutor`` with real worker processes. Most tests share one executor, which must survive all of them."""

import asyncio
import atexit
import contextvars
import dataclasses
import decimal
import errno
import itertools
import operator
import os
import random
import signal
import socket
import sys
import threading
import time
import traceback
import tracemalloc
import types
from collections import Counter
from concurrent.futures import BrokenExecutor, CancelledError, as_completed, wait
from concurrent.futures.process import BrokenProcessPool
from functools import partial
from pathlib import Path

import cloudpickle
import numpy as np
import pytest

from _scripted_hosts import eventually
from rpcnet.ext.futures import ClusterExecutor, WorkerLost, _pickles
from rpcnet.ext.futures._dispatcher import Dispatcher
from rpcnet.ext.futures._groups import value_of
from rpcnet.ext.futures._map import Map

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="Windows has no worker processes")
LIMIT = 120


@pytest.fixture(scope="module", autouse=True)
def as_a_script():
    """Send what this file defines by value, like that of a script."""
    cloudpickle.register_pickle_by_value(sys.modules[__name__])
    yield
    cloudpickle.unregister_pickle_by_value(sys.modules[__name__])


@pytest.fixture(scope="module")
def pool():
    with ClusterExecutor(2) as executor:
        yield executor


@pytest.fixture(params=["in files", "in calls"])
def buffers_travel(request, pool, monkeypatch):
    """As to the workers of this machine, or as to other hosts."""
    if request.param == "in calls":
        monkeypatch.setattr(pool._dispatcher, "uses_files", False)
    elif sys.platform != "linux":
        pytest.skip("only Linux has sealed files")
    return request.param


@pytest.fixture
def chunks(monkeypatch):
    """The positions of the tasks in each call."""
    sent, call = [], Dispatcher._call

    def noting(self, chunk):
        sent.append([task.position for task in chunk.tasks])
        return call(self, chunk)

    monkeypatch.setattr(Dispatcher, "_call", noting)
    return sent


def until(condition):
    end = time.monotonic() + LIMIT
    while not condition():
        assert time.monotonic() < end
        time.sleep(0.01)


def hold(directory, name="held"):
    """Tell the test that this task runs, and wait for its permission to end."""
    (directory / f"{name}.{os.getpid()}").touch()
    until((directory / "go").exists)
    return name


def throw(make):
    raise make()


def outcomes_of(pool, function, items, chunksize=None):
    """Return the result or the exception of every item of a map, whose iterator ends at the first exception."""
    tasks = Map(pool._dispatcher, function, zip(items), chunksize, float("inf"))
    tasks.results(None, pool)
    until(lambda: len(tasks._outcomes) == len(items))
    found = [tasks._outcomes[position] for position in range(len(items))]
    return [each() if callable(each) else value_of(each) for each in found]


# --- functions and values


@pytest.mark.quick
def test_lambdas_closures_and_keywords_run_in_other_processes(pool):
    factor = 3
    assert pool.submit(lambda x, *, fn: factor * x + fn, 2, fn=1).result() == 7
    assert pool.submit(os.getpid).result() != os.getpid()
    assert list(pool.map(lambda x, y: x * y, range(5), itertools.repeat(factor))) == [0, 3, 6, 9, 12]
    assert list(pool.map(abs, [])) == list(pool.map(abs)) == []
    assert pool.submit(lambda: lambda: factor).result()() == 3


@pytest.mark.quick
def test_asyncio_runs_functions_in_it(pool):
    async def main():
        return await asyncio.gather(*(asyncio.get_running_loop().run_in_executor(pool, pow, 2, n) for n in range(4)))

    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        assert runner.run(main()) == [1, 2, 4, 8]


@pytest.mark.quick
def test_the_timeout_of_a_wait_is_not_that_of_a_task(pool, tmp_path):
    held, begun = pool.submit(hold, tmp_path), time.monotonic()
    for timeout in -1, 0, 0.15:
        with pytest.raises(TimeoutError):
            held.result(timeout)
        assert wait([held], timeout).not_done
    assert time.monotonic() - begun >= 0.3
    (tmp_path / "go").touch()
    assert str(pool.submit(throw, partial(TimeoutError, "its own")).exception()) == "its own"


def test_waiting_futures_need_no_threads_and_can_be_cancelled(pool, tmp_path):
    running = [pool.submit(hold, tmp_path) for _ in range(2)]
    until(lambda: len(list(tmp_path.iterdir())) == 2)
    threads = threading.active_count()
    futures = [pool.submit((tmp_path / f"ran{n}").touch) for n in range(100)]
    assert threading.active_count() <= threads
    kept = [future for future in futures if not future.cancel()]
    (tmp_path / "go").touch()
    assert not wait(running + futures, LIMIT).not_done
    assert len(list(tmp_path.glob("ran*"))) == len(kept) <= 2


@pytest.mark.medium
@pytest.mark.parametrize("length", [10, 10_000, 20_000, 300_000])
def test_a_task_gets_its_arguments_as_they_were(pool, length, buffers_travel):
    def refilled():
        array = np.zeros(length)
        view = array.view()
        view.flags.writeable = False
        for number in range(8):
            array[:] = number
            yield view, bytearray(array)

    assert list(pool.map(lambda pair: pair[0][-1] + np.frombuffer(pair[1])[-1], refilled())) == list(range(0, 16, 2))


@pytest.mark.medium
@pytest.mark.parametrize("length", [10, 10_000, 20_000, 300_000])
def test_the_tasks_of_a_chunk_share_nothing(pool, length, buffers_travel):
    seen = []

    def change(fixed, item):
        seen.append(1)
        fixed += 1
        item[0] += 1
        item[1] += 2
        assert fixed.flags.aligned
        assert item[0].flags.aligned
        return len(seen), fixed[-1], item[0][-1], item[1][-1]

    item = [np.zeros(length), np.zeros(length)]
    assert list(pool.map(partial(change, np.zeros(length)), [item] * 6, chunksize=3)) == [(1, 1, 1, 2)] * 6


@pytest.mark.medium
@pytest.mark.parametrize("size", [0, (64 << 10) - 8, 64 << 10, (128 << 10) - 8, 128 << 10, (1 << 20) + 8])
def test_buffers_around_the_limits_of_pickle_and_of_the_farm_return_unchanged(pool, size, buffers_travel):
    array = np.arange(size / 8)
    arrays = [array, array[::2], np.asfortranarray([array, -array])]
    others = [array.tobytes(), bytearray(array), "x" * size]
    for found in pool.submit(list, arrays + others).result(), *pool.map(list, [arrays + others] * 2, chunksize=2):
        assert all(map(np.array_equal, found, arrays))
        assert found[3:] == others


@pytest.mark.parametrize("chunksize", [1, 3])
def test_a_context_variable_that_a_task_sets_ends_with_it(pool, chunksize):
    def third(digits):
        if digits:
            decimal.getcontext().prec = int(digits)
        return str(decimal.Decimal(1) / 3)

    found = pool.map(third, map(decimal.Decimal, [2, 0, 0]), chunksize=chunksize)
    assert list(found) == ["0.33", "0." + "3" * 28, "0." + "3" * 28]


def test_a_later_task_of_a_chunk_does_not_change_a_result(pool):
    def fill(number):
        array = vars(sys.modules.setdefault("kept", types.ModuleType("kept"))).setdefault("array", np.zeros(20_000))
        array[:] = number
        return array

    results = list(pool.map(fill, range(6), chunksize=6))
    assert [each[-1] for each in results] == list(range(6))
    assert all(each.flags.writeable and each.flags.aligned for each in results)


def test_a_result_does_not_overwrite_a_class_of_the_script(pool):
    @dataclasses.dataclass
    class Point:
        x: int
        unit = "m"

        def moved(self):
            return Point(self.x + 1)

    method = Point.moved
    results, future = pool.map(lambda point: point.moved(), map(Point, range(50))), pool.submit(Point, 7)
    Point.unit = "km"
    assert list(results) == [Point(x + 1) for x in range(50)]
    assert future.result() == Point(7)
    assert (Point.moved, Point.unit) == (method, "km")


@pytest.mark.medium
@pytest.mark.parametrize("form", ["keyword", "item", "bytes"])
def test_a_repeated_buffer_is_sent_once(pool, form, buffers_travel):
    def sent_bytes():
        _, remote, _ = pool._dispatcher._method.bind()
        return sum(session.link.acknowledged_bytes for session in remote.caller.connections(remote.target))

    data = np.random.default_rng(len(form)).random(400_000)
    before = sent_bytes()
    if form == "keyword":
        results = pool.map(partial(lambda n, data: len(data), data=data), range(20))
    else:
        value = data if form == "item" else data.tobytes()
        results = pool.map(lambda item: len(np.frombuffer(item["data"])), [{"n": n, "data": value} for n in range(20)])
    assert list(results) == [len(data)] * 20
    least, most = (0, 0.1) if buffers_travel == "in files" else (0.5, 3.5)
    assert least < (sent_bytes() - before) / data.nbytes < most


# --- chunks


@pytest.mark.medium
def test_quick_tasks_travel_in_few_calls(pool, chunks):
    assert list(pool.map(operator.neg, range(3000))) == [-n for n in range(3000)]
    assert len(chunks) < 300


def test_chunksize_fixes_the_chunks(pool, chunks):
    assert list(pool.map(time.sleep, [0.05] * 7, chunksize=3)) == [None] * 7
    assert chunks == [[0, 1, 2], [3, 4, 5], [6]]


@pytest.mark.slow
@pytest.mark.parametrize("quick_after", [0, 3000])
def test_slow_tasks_after_quick_ones_spread_over_the_workers(pool, chunks, tmp_path, quick_after):
    """The slow tasks run in lockstep, so the machine's load cannot make one worker faster than the other."""

    def work(position):
        if 1000 <= position < 1016:
            (gate := tmp_path / str(position)).touch()
            time.sleep(0.25)  # longer than a chunk may take
            deadline = time.monotonic() + LIMIT
            while gate.exists() and time.monotonic() < deadline:
                time.sleep(0.01)
        return os.getpid()

    def is_at_rest():
        positions = [int(gate.name) for gate in tmp_path.iterdir()]
        if len(positions) != 1:
            return len(positions) == 2
        held = next(chunk for chunk in reversed(chunks) if positions[0] in chunk)
        counts = pool.statistics()
        return counts.waiting + counts.running == len(held)  # Nothing is left for the other worker.

    results = pool.map(work, range(1016 + quick_after))
    released = 0
    while released < 16:
        eventually(is_at_rest)
        for gate in list(tmp_path.iterdir()):
            gate.unlink()
            released += 1
    pids = list(results)
    assert max(Counter(pids[1000:1016]).values()) <= 10


def test_buffersize_limits_the_items_that_are_taken(pool):
    taken = itertools.count()
    results = pool.map(operator.neg, taken, buffersize=10)
    assert list(itertools.islice(results, 25)) == [-n for n in range(25)]
    results.close()
    assert next(taken) == 35


def test_an_error_of_the_items_follows_the_results_before_it(pool):
    results = pool.map(abs, (6 // n for n in (3, 2, 1, 0)), buffersize=2)
    assert list(itertools.islice(results, 3)) == [2, 3, 6]
    with pytest.raises(ZeroDivisionError):
        next(results)


@pytest.mark.release
def test_with_buffersize_more_items_need_no_more_memory(pool):
    def peak(count):
        tracemalloc.start()
        try:
            assert sum(map(len, pool.map(bytes.upper, (b"%5000d" % n for n in range(count)), buffersize=200)))
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    assert peak(20_000) < peak(2000) + 10_000_000  # the items are 100 MB


def test_closing_the_iterator_cancels_the_tasks_that_wait(pool, tmp_path):
    results = pool.map(lambda n: n and hold(tmp_path, f"ran{n}"), range(50), chunksize=1)
    assert next(results) == 0
    results.close()
    (tmp_path / "go").touch()
    until(lambda: not pool._dispatcher._calls and not pool._dispatcher._queue)
    assert len(list(tmp_path.glob("ran*"))) <= 4


# --- failures


class Finicky(Exception):
    def __init__(self, code, *, reason):
        super().__init__(f"{code}: {reason}")
        self.code, self.lock = code, threading.Lock()


class Doubling(Exception):
    def __init__(self, code):
        super().__init__(f"code {code}")


class Missing(FileNotFoundError):
    def __init__(self, name):
        super().__init__(errno.ENOENT, "is missing", name)


@dataclasses.dataclass(frozen=True)
class Frozen(Exception):
    code: int


@pytest.mark.parametrize(
    "make",
    [
        partial(KeyError, "tea"),
        partial(SystemExit, 3),
        partial(KeyboardInterrupt),
        partial(Finicky, 4, reason="no"),
        partial(Doubling, 4),
        partial(Missing, "a.csv"),
        partial(Frozen, 4),
        partial(ExceptionGroup, "both", [KeyError(1), OSError(2)]),
        partial(ValueError, "\udcff"),
    ],
    ids=lambda make: make.func.__name__,
)
def test_an_exception_arrives_as_itself(pool, make):
    error, expected = pool.submit(throw, make).exception(), make()
    assert (type(error), str(error)) == (type(expected), str(expected))
    assert getattr(error, "code", None) == getattr(expected, "code", None)


def test_the_traceback_names_the_machine_and_has_only_the_frames_of_the_task(pool):
    text = str(pool.submit(throw, KeyError).exception().__cause__)
    assert f" on {socket.gethostname()}:" in text
    assert f'File "{__file__}"' in text
    assert text.count('File "') == 1
    assert "raise make()" in text


def test_an_exception_that_cannot_be_pickled_keeps_its_text(pool):
    error = pool.submit(throw, lambda: ValueError("bad row", threading.Lock())).exception()
    assert type(error) is ValueError
    assert "bad row" in str(error)


def test_an_exception_does_not_wait_for_the_rest_of_its_chunk(pool, tmp_path):
    results = pool.map(lambda n: hold(tmp_path) if n else 1 / n, range(2), chunksize=2, timeout=LIMIT / 2)
    with pytest.raises(ZeroDivisionError):
        next(results)
    (tmp_path / "go").touch()


def test_a_keyboard_interrupt_of_a_task_stops_no_other(pool, tmp_path):
    other = pool.submit(hold, tmp_path)
    with pytest.raises(KeyboardInterrupt):
        list(pool.map(throw, [KeyboardInterrupt]))
    (tmp_path / "go").touch()
    assert other.result() == "held"


class Unloadable:
    def __reduce__(self):
        return __import__, ("no_such_module",)


@pytest.mark.parametrize(
    ("item", "kind", "note"),
    [
        (threading.Lock, TypeError, "the task has run, but its result cannot be pickled"),
        (Unloadable, ModuleNotFoundError, "the task has run, but its result cannot be loaded"),
        (threading.Lock(), TypeError, "arguments of the task cannot be pickled"),
        (Unloadable(), ModuleNotFoundError, "the task cannot be loaded in the worker"),
    ],
)
def test_a_value_that_cannot_travel_fails_only_its_task(pool, item, kind, note):
    results = pool.map(operator.call, [int, int, item, int], chunksize=4)
    assert [next(results), next(results)] == [0, 0]
    with pytest.raises(kind) as caught:
        next(results)
    for error in caught.value, pool.submit(operator.call, item).exception():
        assert type(error) is kind
        assert note in "".join(traceback.format_exception_only(error))


def test_a_value_above_the_limit_fails_only_its_task(pool):
    def huge():
        return np.empty(_pickles.MAX_BYTES + 1, np.uint8)  # no page of it is touched

    for future in pool.submit(len, huge()), pool.submit(huge):
        with pytest.raises(ValueError, match="the limit is 1,000,000,000"):
            future.result()
    assert pool.submit(int).result() == 0


@pytest.mark.slow
def test_values_above_the_usual_limit_of_a_message_travel(pool):
    assert len(pool.submit(lambda array: array[1:], np.zeros(140 << 20, np.uint8)).result()) == (140 << 20) - 1


def test_a_crash_fails_only_its_task(pool, tmp_path):
    other = pool.submit(hold, tmp_path)
    until(lambda: list(tmp_path.iterdir()))
    crash, later = pool.submit(signal.raise_signal, signal.SIGKILL), pool.submit(int)
    with pytest.raises(WorkerLost, match=rf"on {socket.gethostname()}: worker process \d \(pid \d+\) .*SIGKILL"):
        crash.result()
    (tmp_path / "go").touch()
    assert (other.result(), later.result()) == ("held", 0)
    assert issubclass(WorkerLost, BrokenProcessPool)


def eventful(directory, item):
    number, kind = item
    with (directory / "runs").open("a") as runs:
        runs.write(f"{number}\n")
    if kind == "error":
        raise KeyError(number)
    if kind == "crash" or (kind == "crash once" and not (directory / str(number)).exists()):
        (directory / str(number)).touch()
        os._exit(1)
    if kind == "slow":
        time.sleep(0.1)
    return threading.Lock() if kind == "lock" else number


@pytest.mark.slow
@pytest.mark.parametrize("idempotent", [False, True])
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.release) for seed in (1, 2, 3))])
@pytest.mark.parametrize("hosts", [None, pytest.param(["localhost"], marks=pytest.mark.release)])
def test_each_item_of_a_random_batch_has_its_own_outcome(seed, idempotent, hosts, tmp_path):
    kinds = ["quick"] * 600 + ["error", "slow", "lock"] * 6 + ["crash once", "crash"]
    random.Random(seed).shuffle(kinds)
    with ClusterExecutor(2, idempotent=idempotent, hosts=hosts) as pool:
        outcomes = outcomes_of(pool, partial(eventful, tmp_path), list(enumerate(kinds)))
    runs = Counter(map(int, (tmp_path / "runs").read_text().split()))
    crashing = {number for number, kind in enumerate(kinds) if kind.startswith("crash")}
    for number, (kind, outcome) in enumerate(zip(kinds, outcomes, strict=True)):
        if kind == "crash" or (not idempotent and number in crashing):
            assert type(outcome) is WorkerLost
        elif kind == "error":
            assert (type(outcome), outcome.args) == (KeyError, (number,))
        else:
            assert type(outcome) is TypeError if kind == "lock" else outcome == number
        assert runs[number] >= 1
    assert max(runs.values()) <= (4 if idempotent else 1)
    assert {number for number, count in runs.items() if count > 1} <= crashing


@pytest.mark.slow
def test_no_future_hangs_if_its_task_cannot_be_sent(monkeypatch):
    monkeypatch.setattr(Dispatcher, "_call", lambda *_: throw(MemoryError))
    with ClusterExecutor(1) as pool, pytest.raises(BrokenExecutor, match="MemoryError"):
        pool.submit(int).result(LIMIT / 2)


@pytest.mark.slow
@pytest.mark.parametrize(
    "wait_for",
    [
        pytest.param(lambda futures: futures[-1].result(), id="result"),
        pytest.param(lambda futures: next(as_completed(futures)), id="as_completed"),
        pytest.param(wait, id="wait", marks=pytest.mark.release),
    ],
)
def test_ctrl_c_stops_all_tasks_and_the_executor_goes_on(pool, tmp_path, wait_for):
    futures = [pool.submit(hold, tmp_path) for _ in range(6)]
    until(lambda: len(list(tmp_path.iterdir())) == 2)
    pids = [int(path.suffix[1:]) for path in tmp_path.iterdir()]
    threading.Timer(0.2, signal.raise_signal, (signal.SIGINT,)).start()  # the timer's thread receives it
    with pytest.raises(KeyboardInterrupt):
        wait_for(futures)
    for future in futures:
        with pytest.raises(CancelledError):
            future.result(LIMIT / 2)
    until(lambda: not any(Path(f"/proc/{pid}").exists() for pid in pids))
    assert pool.submit(os.getpid).result(LIMIT / 2) not in pids


# --- arguments


@pytest.mark.parametrize("value", [0, -1, 1.5, "2", True])
def test_counts_are_checked(pool, value):
    for name in "max_workers", "max_tasks_per_child":
        with pytest.raises(ValueError, match=f"{name} must be greater than 0"):
            ClusterExecutor(**{name: value})
    for name in "chunksize", "buffersize":
        with pytest.raises(ValueError, match=f"{name} must be greater than 0"):
            pool.map(abs, [1], **{name: value})


def test_a_task_cannot_take_the_executor_along(pool):
    with pytest.raises(TypeError, match="a task cannot use it"):
        pool.submit(lambda: pool.submit(int)).result()


@pytest.mark.slow
def test_a_failing_initializer_breaks_the_executor():
    with ClusterExecutor(1, initializer=throw, initargs=(KeyError,)) as pool:
        with pytest.raises(BrokenExecutor, match="the initializer has failed") as caught:
            list(pool.map(abs, range(100)))
        assert type(caught.value.__cause__) is KeyError
        with pytest.raises(BrokenExecutor):
            pool.submit(int)


@pytest.mark.release
def test_max_tasks_per_child_counts_the_items_of_a_map():
    with ClusterExecutor(1, max_tasks_per_child=3) as pool:
        assert list(Counter(pool.map(lambda _: os.getpid(), range(7))).values()) == [3, 3, 1]


@pytest.mark.slow
def test_a_task_starts_only_when_the_replaced_process_has_ended(tmp_path):
    def take_device(_):
        device = tmp_path / os.environ["RPCNET_WORKER_INDEX"]
        device.touch(exist_ok=False)
        atexit.register(device.unlink)
        atexit.register(time.sleep, 0.7)  # like a framework that shuts down
        return os.getpid()

    with ClusterExecutor(1, max_tasks_per_child=1) as pool:
        assert len(set(pool.map(take_device, range(2)))) == 2


# --- all features together


def state_of_worker():
    """Return a module, in which a worker keeps something between tasks."""
    return sys.modules.setdefault("state", types.ModuleType("state"))


def prepare(weights):
    state = state_of_worker()
    state.weights, state.unit = weights, contextvars.ContextVar("unit", default="none")
    state.unit.set("kg")


def weigh(directory, table, number):
    eventful(directory, (number, {2: "error", 5: "crash once"}.get(number, "quick")))
    table += number
    return table.min(), table.max(), state_of_worker().weights[number], state_of_worker().unit.get(), os.getpid()


@pytest.mark.slow
@pytest.mark.parametrize("idempotent", [pytest.param(False, marks=pytest.mark.release), True])
@pytest.mark.parametrize("form", [pytest.param("map", marks=pytest.mark.release), "asyncio"])
def test_replaced_workers_get_the_initializer_and_the_shared_arguments(form, idempotent, tmp_path):
    """Workers are recycled and crash, while each task changes its copy of a large array."""
    function, count = partial(weigh, tmp_path, np.ones(200_000)), 10

    async def gathered():
        futures = [asyncio.get_running_loop().run_in_executor(pool, function, number) for number in range(count)]
        return await asyncio.gather(*futures, return_exceptions=True)

    options = {"initializer": prepare, "initargs": (np.arange(200_000),), "max_tasks_per_child": 3}
    with ClusterExecutor(1, idempotent=idempotent, **options) as pool:
        if form == "map":
            outcomes = outcomes_of(pool, function, range(count), chunksize=1)
        else:
            with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
                outcomes = runner.run(gathered())
    outcomes = dict(enumerate(outcomes))
    assert type(outcomes.pop(2)) is KeyError
    assert idempotent or type(outcomes.pop(5)) is WorkerLost
    assert [each[:4] for each in outcomes.values()] == [(n + 1, n + 1, n, "kg") for n in outcomes]
    assert 1 < max(Counter(each[4] for each in outcomes.values()).values()) <= 3
    assert sorted(map(int, (tmp_path / "runs").read_text().split())) == sorted([*range(count), *[5] * idempotent])


def test_asyncio_cancels_a_task_that_waits(pool, tmp_path):
    async def main():
        run = partial(asyncio.get_running_loop().run_in_executor, pool)
        held = [run(hold, tmp_path) for _ in range(4)]
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(run((tmp_path / "ran").touch), 0.01)
        (tmp_path / "go").touch()
        return await asyncio.gather(*held, run(int))

    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        assert runner.run(main()) == ["held"] * 4 + [0]
    until(lambda: not pool._dispatcher._calls)
    assert not (tmp_path / "ran").exists()
