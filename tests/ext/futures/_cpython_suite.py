"""Runs CPython's tests of executors on ``ClusterExecutor``: ``python _cpython_suite.py CLASS...``.

The package ``test`` must be on the path. Nothing of it is copied: each class there is a mixin, which gets our executor.
"""

import functools
import multiprocessing
import os
import sys
import time
import unittest

from test.test_concurrent_futures import (
    executor,
    test_as_completed,
    test_deadlock,
    test_init,
    test_process_pool,
    test_shutdown,
    test_wait,
    util,
)

from rpcnet.ext.futures import ClusterExecutor

MODULES = (executor, test_as_completed, test_deadlock, test_init, test_process_pool, test_shutdown, test_wait)
_INSIDE = "reads private attributes of ProcessPoolExecutor"
_LOADING = "expects a broken pool; here only the task fails, with the error of loading its value"
_FORCED = "needs terminate_workers() or kill_workers(), which only ProcessPoolExecutor has"
EXCEPTIONS = {
    "ExecutorTest.test_map_buffersize_type_validation": "expects a TypeError; here every bad option is a ConfigError",
    "ExecutorTest.test_map_buffersize_value_validation": "expects the standard library's wording of the ValueError",
    "ProcessPoolShutdownTest": f"each of its own tests {_INSIDE}",
    "ProcessPoolExecutorTest.test_max_workers_too_large": "is about Windows, which has no worker processes",
    "ProcessPoolExecutorTest.test_killed_child": f"{_INSIDE}, and expects a crash to break the pool for good",
    "ProcessPoolExecutorTest.test_traceback": "expects a private class of concurrent.futures as the cause",
    "ProcessPoolExecutorTest.test_saturation": _INSIDE,
    "ProcessPoolExecutorTest.test_idle_process_reuse_one": f"{_INSIDE}; all workers start with the executor",
    "ProcessPoolExecutorTest.test_idle_process_reuse_multiple": f"{_INSIDE}; all workers start with the executor",
    "ProcessPoolExecutorTest.test_max_tasks_per_child": _INSIDE,
    "ProcessPoolExecutorTest.test_max_tasks_per_child_defaults_to_spawn_context": _INSIDE,
    "ProcessPoolExecutorTest.test_broken_process_pool_traceback": _INSIDE,
    "ProcessPoolExecutorTest.test_shutdown_no_wait_max_tasks_gh119592": _INSIDE,
    "ProcessPoolExecutorTest.test_gc_during_max_tasks_worker_exit_gh152967": _INSIDE,
    "ProcessPoolExecutorTest.test_force_shutdown_during_max_tasks_worker_exit": _INSIDE,
    "ProcessPoolExecutorTest.test_failed_worker_replacement_breaks_pool": _INSIDE,
    "ProcessPoolExecutorTest.test_python_finalization_error": "makes a thread of ProcessPoolExecutor fail to start",
    "ProcessPoolExecutorTest.test_terminate_workers": _FORCED,
    "ProcessPoolExecutorTest.test_kill_workers": _FORCED,
    "ProcessPoolExecutorTest.test_force_shutdown_workers": _FORCED,
    "ProcessPoolExecutorTest.test_force_shutdown_workers_invalid_op": _FORCED,
    "ProcessPoolExecutorTest.test_force_shutdown_workers_dead_workers": _FORCED,
    "ProcessPoolExecutorTest.test_force_shutdown_workers_not_started_yet": _FORCED,
    "ProcessPoolExecutorTest.test_force_shutdown_workers_stops_pool": _FORCED,
    "ExecutorDeadlockTest.test_exit_at_task_unpickle": _LOADING,
    "ExecutorDeadlockTest.test_error_at_task_unpickle": _LOADING,
    "ExecutorDeadlockTest.test_error_during_result_unpickle_in_result_handler": _LOADING,
    "ExecutorDeadlockTest.test_exit_during_result_unpickle_in_result_handler": _LOADING,
    "ExecutorDeadlockTest.test_shutdown_deadlock_pickle": _INSIDE,
}
"""The tests that are left out, with the reason."""
KEEP_THEIR_EXECUTOR = ("ExecutorTest", "WaitTests", "AsCompletedTests")
"""Their tests share one executor until a test shuts it down, which saves most of the CPU time."""


class Executor(ClusterExecutor):
    """Has the two names of ``ProcessPoolExecutor`` that the tests need."""

    def __init__(self, max_workers, mp_context=None, **options):
        super().__init__(max_workers, **options)

    @property
    def _broken(self):
        return self._dispatcher.broken


@functools.cache
def event_manager():
    return multiprocessing.get_context("spawn").Manager()


class OwnExecutor(util.ExecutorMixin):
    executor_type = Executor
    worker_count = 2

    def create_event(self):
        return event_manager().Event()


class WithContext(OwnExecutor):
    def get_context(self):
        return multiprocessing.get_context("spawn")


def pid_after_importing(modules):
    time.sleep(0.05)  # so that the next task goes to another worker
    return os.getpid()


class SharedExecutor(OwnExecutor):
    shared = None

    def setUp(self):
        if SharedExecutor.shared is None or SharedExecutor.shared._dispatcher._is_closing:
            SharedExecutor.shared = Executor(self.worker_count)
            # The tests depend on times, and the first task of each worker takes seconds to import their module.
            pids = set()
            while len(pids) < self.worker_count:
                futures = [self.shared.submit(pid_after_importing, MODULES) for _ in range(2 * self.worker_count)]
                pids.update(each.result() for each in futures)
        self.executor = SharedExecutor.shared

    def tearDown(self):
        while self.executor._dispatcher._calls:
            time.sleep(0.01)


def with_our_executor(run):
    """Adapt the programs that tests start, which import their executor from ``concurrent.futures``."""

    def run_program(option, program):
        prelude = f"import sys; sys.path[:] = {sys.path!r}\n"
        ours = "from rpcnet.ext.futures import ClusterExecutor as Executor"
        assert "from concurrent.futures import Executor" in program
        return run(option, prelude + program.replace("from concurrent.futures import Executor", ours))

    return run_program


def tests_of(name):
    mixin = next(getattr(module, name) for module in MODULES if hasattr(module, name))
    kind = SharedExecutor if name in KEEP_THEIR_EXECUTOR else WithContext
    case = type(name, (mixin, kind, unittest.TestCase), {})
    own = [each for each in vars(mixin) if each.startswith("test_")]
    assert own
    return [case(each) for each in own if f"{name}.{each}" not in EXCEPTIONS]


if __name__ == "__main__":
    test_shutdown.assert_python_ok = with_our_executor(test_shutdown.assert_python_ok)
    tests = unittest.TestSuite(test for name in sys.argv[1:] for test in tests_of(name))
    result = unittest.TextTestRunner(verbosity=2).run(tests)
    sys.exit(not result.wasSuccessful() or bool(result.skipped))
