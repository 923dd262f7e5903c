"""Runs CPython's tests of executors on ``ClusterExecutor``: ``python _cpython_suite.py CLASS...``.

The package ``test`` must be on the path. Nothing of it is copied: each class there is a mixin, which gets our executor.
"""

import multiprocessing
import sys
import unittest

from test import test_concurrent_futures as suite

from rpcnet.ext.futures import ClusterExecutor

_INSIDE = "reads private attributes of ProcessPoolExecutor"
_LOADING = "expects a broken pool; here only the task fails, with the error of loading its value"
EXCEPTIONS = {
    "ProcessPoolShutdownTest": f"each of its own tests {_INSIDE}",
    "ProcessPoolExecutorTest.test_max_workers_too_large": "is about Windows, which has no worker processes",
    "ProcessPoolExecutorTest.test_killed_child": f"{_INSIDE}, and expects a crash to break the pool for good",
    "ProcessPoolExecutorTest.test_traceback": "expects a private class of concurrent.futures as the cause",
    "ProcessPoolExecutorTest.test_saturation": _INSIDE,
    "ProcessPoolExecutorTest.test_idle_process_reuse_one": f"{_INSIDE}; all workers start with the executor",
    "ProcessPoolExecutorTest.test_idle_process_reuse_multiple": f"{_INSIDE}; all workers start with the executor",
    "ProcessPoolExecutorTest.test_max_tasks_per_child": _INSIDE,
    "ProcessPoolExecutorTest.test_max_tasks_per_child_defaults_to_spawn_context": _INSIDE,
    "ExecutorDeadlockTest.test_exit_at_task_unpickle": _LOADING,
    "ExecutorDeadlockTest.test_error_at_task_unpickle": _LOADING,
    "ExecutorDeadlockTest.test_error_during_result_unpickle_in_result_handler": _LOADING,
    "ExecutorDeadlockTest.test_exit_during_result_unpickle_in_result_handler": _LOADING,
    "ExecutorDeadlockTest.test_shutdown_deadlock_pickle": _INSIDE,
}
"""The tests that are left out, with the reason. The generic classes have none."""
KEEP_THEIR_EXECUTOR = ("ExecutorTest", "WaitTests", "AsCompletedTests")
"""Their tests share one executor until a test shuts it down, which saves most of the CPU time."""


class Executor(ClusterExecutor):
    """Has the two names of ``ProcessPoolExecutor`` that the tests need."""

    def __init__(self, max_workers, mp_context=None, **options):
        super().__init__(max_workers, **options)

    @property
    def _broken(self):
        return self._dispatcher.broken


class OwnExecutor(suite.ExecutorMixin):
    executor_type = Executor
    worker_count = 2


class WithContext(OwnExecutor):
    def get_context(self):
        return multiprocessing.get_context("spawn")


def pid_with_suite():
    suite.time.sleep(0.05)  # so that the next task goes to another worker
    return suite.os.getpid()


class SharedExecutor(OwnExecutor):
    shared = None

    def setUp(self):
        if SharedExecutor.shared is None or SharedExecutor.shared._dispatcher._is_closing:
            SharedExecutor.shared = Executor(self.worker_count)
            # The tests depend on times, and the first task of each worker takes seconds to import their module.
            pids = set()
            while len(pids) < self.worker_count:
                futures = [self.shared.submit(pid_with_suite) for _ in range(2 * self.worker_count)]
                pids.update(each.result() for each in futures)
        self.executor = SharedExecutor.shared

    def tearDown(self):
        while self.executor._dispatcher._calls:
            suite.time.sleep(0.01)


def with_our_executor(run):
    """Adapt the programs that tests start, which import their executor from ``concurrent.futures``."""

    def run_program(option, program):
        prelude = f"import sys; sys.path[:] = {sys.path!r}\n"
        ours = "from rpcnet.ext.futures import ClusterExecutor as Executor"
        assert "from concurrent.futures import Executor" in program
        return run(option, prelude + program.replace("from concurrent.futures import Executor", ours))

    return run_program


def tests_of(name):
    mixin = getattr(suite, name)
    kind = SharedExecutor if name in KEEP_THEIR_EXECUTOR else WithContext
    case = type(name, (mixin, kind, unittest.TestCase), {})
    own = [each for each in vars(mixin) if each.startswith("test_")]
    assert own
    return [case(each) for each in own if f"{name}.{each}" not in EXCEPTIONS]


if __name__ == "__main__":
    suite.assert_python_ok = with_our_executor(suite.assert_python_ok)
    tests = unittest.TestSuite(test for name in sys.argv[1:] for test in tests_of(name))
    result = unittest.TextTestRunner(verbosity=2).run(tests)
    sys.exit(not result.wasSuccessful() or bool(result.skipped))
