"""The processes that a task starts with ``multiprocessing`` get the script's definitions, or the task gets an error."""

import subprocess
import sys

import pytest

from _scripted_hosts import PATIENCE

pytestmark = [pytest.mark.slow, pytest.mark.untraced, pytest.mark.skipif(sys.platform != "linux", reason="forks")]
PRELUDE = """
import functools, multiprocessing, pickle, queue
from concurrent.futures import ProcessPoolExecutor
from multiprocessing.pool import ThreadPool
from rpcnet.ext.futures import ClusterExecutor

def square(x=0):
    return x * x

@functools.cache
def cached(x):
    return x * x

class Model:
    def square(self, x):
        return x * x

def in_pool(function, context=multiprocessing, **options):
    with context.Pool(1, **options) as inner:
        return inner.map(function, [2])

def in_executor():
    with ProcessPoolExecutor(1, initializer=square) as inner:
        return list(inner.map(abs, [2]))

def in_joblib():
    from joblib import Parallel, delayed
    return Parallel(2, "multiprocessing")([delayed(square)(2)])

def beside_a_fork():
    with multiprocessing.get_context("fork").Manager():
        return in_pool(square)

def while_a_child_is_replaced():
    with multiprocessing.Pool(1, maxtasksperchild=1) as inner:
        inner.apply(abs, [2])
        return inner.apply(square, [2])

def without_get():
    results = []
    with multiprocessing.Pool(1) as inner:
        inner.apply_async(square, [2], callback=results.append, error_callback=id)
        inner.close()
        inner.join()
    return results

def waiting_for_callback(method, function, arguments):
    results = queue.Queue()
    with multiprocessing.Pool(1) as inner:
        getattr(inner, method)(function, arguments, callback=results.put)
        return results.get()

def without_result(*arguments, **options):
    with ProcessPoolExecutor(1, **options) as inner:
        inner.submit(*arguments)
    return "done"

def after_other_work():
    with ProcessPoolExecutor(1) as inner:
        inner.submit(abs, 2).result()
        return list(inner.map(square, [2]))

def in_process():
    child = multiprocessing.Process(target=square)
    child.start()
    child.join()
    return child.exitcode

def show(*tasks, **options):
    with ClusterExecutor(1, **options) as pool:
        for future in [pool.submit(task) for task in tasks]:
            print(repr(future.exception() or future.result()))

TASKS = [
    lambda: in_pool(cached),
    lambda: in_pool(Model().square),
    lambda: in_pool(square),
    without_get,
    in_joblib,
    beside_a_fork,
    while_a_child_is_replaced,
    lambda: [waiting_for_callback("apply_async", square, [2])],
    lambda: waiting_for_callback("map_async", functools.partial(square), [2]),
    lambda: waiting_for_callback("starmap_async", square, [[2]]),
    lambda: in_pool(abs, initializer=square),
    in_executor,
    in_process,
]
"""


def run(program, directory):
    (directory / "script.py").write_text(PRELUDE + program)
    command = [sys.executable, "script.py"]
    return subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=PATIENCE, check=False)


def lines_of(program, directory):
    done = run(program, directory)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout.splitlines()


@pytest.mark.parametrize("choice", ["", "multiprocessing.set_start_method('spawn')"], ids=["default", "spawn"])
def test_a_task_that_sends_a_definition_to_a_child_without_the_script_gets_the_remedy(choice, tmp_path):
    *lines, of_next_task = lines_of(f"{choice}\nshow(*TASKS, lambda: in_pool(abs))", tmp_path)
    assert of_next_task == "[2]"
    for line, name in zip(lines, ["cached", "Model", *["square"] * 11], strict=True):
        assert line.startswith(f"PicklingError('a process that a task starts cannot import {name},")
        assert 'multiprocessing.set_start_method("fork")' in line


@pytest.mark.parametrize(
    ("initializer", "task", "error"),
    [
        ("without_get", "int", "BrokenExecutor"),
        ("lambda: without_result(square)", "int", "BrokenExecutor"),
        ("lambda: without_get()[0]", "int", "BrokenExecutor"),
        ("None", "lambda: without_get()[0]", "IndexError"),
        ("None", "lambda: in_pool(square)", "PicklingError"),
        ("None", "lambda: without_result(square)", "PicklingError"),
        ("None", "lambda: without_result(id, Model())", "PicklingError"),
        ("None", "after_other_work", "BrokenProcessPool"),
    ],
)
def test_the_traceback_of_refused_work_has_the_remedy(initializer, task, error, tmp_path):
    program = f"""
import traceback
with ClusterExecutor(1, initializer={initializer}) as pool:
    traceback.print_exception(error := pool.submit({task}).exception())
    print(type(error).__name__)
"""
    done = run(program, tmp_path)
    assert done.stdout.split() == [error]
    assert 'multiprocessing.set_start_method("fork")' in done.stderr


def test_the_check_of_a_function_with_a_callback_has_no_side_effects(tmp_path):
    program = """
def through_a_pipe():
    reader, writer = multiprocessing.Pipe(duplex=False)
    with multiprocessing.Pool(1) as inner, writer:
        inner.apply_async(writer.send, [4], callback=id).get()
    try:
        reader.recv(), reader.recv()
    except EOFError:
        return "closed"

def with_a_lambda():
    with multiprocessing.Pool(1) as inner:
        result = inner.apply_async(lambda: 1, callback=id)
        result.wait()
        return result.successful()

show(through_a_pipe, with_a_lambda)
"""
    assert lines_of(program, tmp_path) == ["'closed'", "False"]


def test_an_executor_that_sends_a_definition_after_it_has_cancelled_other_work_still_shuts_down(tmp_path):
    program = """
import threading

def task():
    is_sending, has_cancelled = threading.Event(), threading.Event()

    class Slow:
        def __reduce__(self):
            is_sending.set()
            has_cancelled.wait()
            return int, ()

    inner = ProcessPoolExecutor(1)
    inner.submit(id, [Slow(), Model()])
    *_, last = [inner.submit(int) for _ in range(10)]
    last.add_done_callback(lambda _: has_cancelled.set())
    is_sending.wait()
    inner.shutdown(cancel_futures=True)

show(task)
"""
    assert run(program, tmp_path).stdout.startswith("PicklingError('a process that a task starts cannot import Model,")


@pytest.mark.parametrize("options", ["", "hosts=['localhost']"], ids=["local", "on a host"])
def test_the_remedy_gives_the_children_the_definitions(options, tmp_path):
    lines = lines_of(f"multiprocessing.set_start_method('fork')\nshow(after_other_work, *TASKS, {options})", tmp_path)
    assert lines == [*["[4]"] * 7, "4", *["[4]"] * 3, "[2]", "[2]", "0"]


def test_a_definition_is_not_refused_if_its_receiver_may_have_it(tmp_path):
    program = """
def beside_a_manager():
    with multiprocessing.Manager():
        return in_pool(square, multiprocessing.get_context("fork"))

def in_threads():
    with ThreadPool(1) as inner:
        return inner.map(lambda x: pickle.loads(pickle.dumps(square))(x), [2])

def in_an_iterator():
    with multiprocessing.Pool(1) as inner:
        return list(inner.imap(abs, (pickle.loads(pickle.dumps(square))(x) for x in [2])))

def through_a_queue():
    queue = multiprocessing.Queue()
    queue.put(Model())
    return queue.get().square(2)

def in_a_forked_executor():
    return without_result(square, mp_context=multiprocessing.get_context("fork"))

def to_the_script_beside_a_pool():
    with multiprocessing.Pool(1):
        models.append(Model())

with multiprocessing.get_context("fork").Manager() as manager:
    models = manager.list()
    show(beside_a_manager, in_threads, in_an_iterator, through_a_queue, in_a_forked_executor)
    show(lambda: waiting_for_callback("apply_async", abs, [-4]))
    show(to_the_script_beside_a_pool)
    print(models[0].square(2))
"""
    assert lines_of(program, tmp_path) == ["[4]", "[4]", "[4]", "4", "'done'", "4", "None", "4"]
