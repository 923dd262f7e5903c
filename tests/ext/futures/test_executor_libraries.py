"""Libraries that take an executor, its ``map``, or its backend for joblib."""

import os
import sys
import time
from types import SimpleNamespace

import joblib
import numpy as np
import pytest
from joblib import Parallel, delayed

from rpcnet.ext.futures import ClusterExecutor

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="Windows has no worker processes")


@pytest.fixture(scope="module")
def pool():
    with ClusterExecutor(3) as executor:
        yield executor


@pytest.fixture
def backend(pool):
    with joblib.parallel_config(backend=pool.joblib_backend(), n_jobs=-1):
        yield


def test_joblib_uses_threads_in_a_task_that_imports_it(pool):
    def nested():
        import joblib  # noqa: PLC0415 - the worker has not imported it yet

        return set(joblib.Parallel(2)(joblib.delayed(os.getpid)() for _ in range(4))) == {os.getpid()}

    assert pool.submit(nested).result()


@pytest.mark.medium
@pytest.mark.parametrize("return_as", ["list", "generator", "generator_unordered"])
def test_joblib_runs_its_jobs_in_the_workers(backend, return_as):
    assert joblib.effective_n_jobs(-1) == 3
    results = list(Parallel(return_as=return_as)(delayed(lambda n: (n, os.getpid()))(n) for n in range(200)))
    numbers, pids = zip(*(sorted(results) if "unordered" in return_as else results), strict=True)
    assert numbers == tuple(range(200))
    assert os.getpid() not in pids


def test_nested_jobs_stay_in_their_worker(pool, backend):
    def outer(inner_backend):
        return set(Parallel(2, backend=inner_backend)(delayed(os.getpid)() for _ in range(4))) == {os.getpid()}

    assert Parallel()(map(delayed(outer), [None, pool.joblib_backend()] * 3)) == [True] * 6


@pytest.mark.medium
def test_the_jobs_of_joblib_can_come_from_the_same_executor(pool, backend):
    first = Parallel(return_as="generator")(map(delayed(abs), pool.map(abs, range(100), buffersize=4)))
    assert Parallel(timeout=120)(map(delayed(str), first)) == list(map(str, range(100)))


@pytest.mark.medium
def test_batches_grow_although_they_wait_long_for_the_script(pool):
    class Delayed(type(pool.joblib_backend())):
        def batch_completed(self, batch_size, duration):
            sizes.append(batch_size)
            super().batch_completed(batch_size, duration + 1)

    sizes = []
    delayed_backend = Delayed(submit=pool._submit, dispatcher=pool._dispatcher)
    assert Parallel(backend=delayed_backend)(map(delayed(abs), range(300))) == list(range(300))
    assert max(sizes) > 1


@pytest.mark.medium
def test_the_small_last_batches_of_joblib_are_merged(pool):
    class OfFixedSize(type(pool.joblib_backend())):
        def batch_completed(self, batch_size, duration):
            self._effective_batch_size = 20

        def submit(self, func, callback=None):
            sizes.append(len(func))
            return super().submit(func, callback)

    sizes = []
    backend, count = OfFixedSize(submit=pool._submit, dispatcher=pool._dispatcher), 6 + 59  # 6 are sent first
    assert Parallel(backend=backend)(map(delayed(abs), range(count))) == list(range(count))
    assert len(sizes) < count / 2
    assert max(sizes) <= 20
    assert sizes[-3:] == [1, 1, 1]


def test_n_jobs_limits_the_jobs_that_run_concurrently(backend):
    def interval():
        return time.monotonic(), time.sleep(0.05) or time.monotonic()

    times = Parallel(2, batch_size=1, pre_dispatch="all")(delayed(interval)() for _ in range(9))
    assert max(sum(start <= moment < end for start, end in times) for moment, _ in times) <= 2


def test_an_error_stops_only_its_own_parallel(backend, tmp_path):
    def held():
        while not (tmp_path / "go").exists():
            time.sleep(0.01)
        return "done"

    other = Parallel(return_as="generator")([delayed(held)()])
    with Parallel() as parallel:
        with pytest.raises(ZeroDivisionError):
            parallel(delayed(divmod)(1, n - 5) for n in range(200))
        assert parallel(delayed(abs)(-n) for n in range(3)) == [0, 1, 2]
    (tmp_path / "go").touch()
    assert list(other) == ["done"]


@pytest.mark.parametrize("parallel", [SimpleNamespace(), SimpleNamespace(_ready_batches=[1])])
def test_a_call_starts_if_joblib_has_changed_its_private_queue(pool, parallel):
    backend, before = pool.joblib_backend(), repr(parallel)
    backend.parallel = parallel
    backend.start_call()
    assert backend.compute_batch_size() == 1
    assert repr(parallel) == before


def test_options_that_only_joblibs_own_processes_have_are_not_ignored(backend):
    with pytest.raises(ValueError, match="pass the initializer to ClusterExecutor"):
        Parallel(initializer=int)([delayed(int)()])


@pytest.mark.medium
def test_jobs_write_to_the_file_of_a_memmap_but_other_tasks_do_not(pool, backend, tmp_path, caplog):
    output = np.memmap(tmp_path / "out", int, "w+", offset=24, shape=(4, 3))
    write = lambda view, index: view.__setitem__(index, index + 1)  # noqa: E731
    views = output[0], output[1, ::-1], np.asarray(output)[2]
    Parallel()(delayed(write)(view, index) for view in views for index in range(3))
    Parallel()([delayed(lambda: output.flush())()])  # noqa: PLW0108 - the array is in the closure
    assert not caplog.text
    pool.submit(write, output[3], 0).result()
    assert output.tolist() == [[1, 2, 3], [3, 2, 1], [1, 2, 3], [0, 0, 0]]


@pytest.mark.medium
@pytest.mark.parametrize("obstacle", ["host", "deleted file"])
def test_a_job_that_cannot_reach_the_file_of_a_memmap_can_only_read(pool, backend, tmp_path, monkeypatch, obstacle):
    output = np.memmap(tmp_path / "out", int, "w+", shape=3)
    output[:] = 2
    if obstacle == "host":
        monkeypatch.setattr(pool._dispatcher, "uses_files", False)
    else:
        (tmp_path / "out").unlink()
    assert Parallel()([delayed(np.sum)(output)]) == [6]
    with pytest.raises(ValueError, match="read-only"):
        Parallel()([delayed(np.copyto)(output, 1)])


@pytest.mark.slow
def test_a_grid_search_has_its_serial_result(pool, monkeypatch):
    monkeypatch.setenv("KMP_DUPLICATE_LIB_OK", "True")  # importing scikit-learn sets these two
    monkeypatch.setenv("KMP_INIT_AT_FORK", "FALSE")
    selection, linear = (pytest.importorskip(f"sklearn.{name}") for name in ("model_selection", "linear_model"))
    x = np.random.default_rng(0).random((3000, 20))
    y = x[:, 0] + x[:, 1] > 1

    def search():
        return selection.GridSearchCV(linear.RidgeClassifier(), {"alpha": [1, 100, 10_000]}, cv=3).fit(x, y)

    serial = search()
    with joblib.parallel_config(backend=pool.joblib_backend(), n_jobs=-1):
        parallel = search()
    assert "sklearn" in {name for _ in range(9) for name in pool.submit(lambda: list(sys.modules)).result()}
    assert parallel.cv_results_["mean_test_score"].tolist() == serial.cv_results_["mean_test_score"].tolist()
    assert pool.submit(parallel.predict, x).result().tolist() == serial.predict(x).tolist()


@pytest.mark.slow
def test_dask_computes_its_serial_result(pool):
    dask = pytest.importorskip("dask")
    total = dask.delayed(sum)([dask.delayed(lambda n: n * n)(n) for n in range(50)])
    pid = dask.delayed(os.getpid)()
    result, worker = dask.compute(total, pid, scheduler=pool)
    assert result == total.compute(scheduler="synchronous")
    assert worker != os.getpid()


@pytest.mark.slow
def test_scipy_finds_its_serial_result(pool):
    optimize = pytest.importorskip("scipy.optimize")

    def minimum(workers):
        options = {"seed": 1, "maxiter": 10, "updating": "deferred", "polish": False, "workers": workers}
        return optimize.differential_evolution(lambda x: ((x - 1) ** 2).sum(), [(-3, 3)] * 2, **options).x.tolist()

    assert minimum(pool.map) == minimum(1)
