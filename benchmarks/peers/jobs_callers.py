"""The caller of each candidate in ``jobs.py``, as its manual recommends. Each imports only its own library."""

# ruff: noqa: PLC0415
from __future__ import annotations

import os
import sys
from functools import partial
from typing import Any

from harness.real_jobs import ALL_BATCHES, PROCESSES, Batch, spin, take_part

_WAKE_ALL = [(0, 0.3)] * 2 * PROCESSES
"""Jobs that make every process of a pool start, and import the functions."""


def start_workers(batch: Batch, jobs: int) -> None:
    """Use a blocking ``scatter`` on the script's own worker processes."""
    from peers.jobs_rpcnet import Jobs
    from rpcnet.ext.sync import start_workers

    with start_workers(Jobs, workers=batch.processes) as cluster:
        take_part(batch, jobs, partial(_scatter, cluster))


def rpcnet(batch: Batch, jobs: int, address: str) -> None:
    """Use a blocking ``scatter`` on the worker processes of ``rpcnet run``."""
    from rpcnet.ext.sync import connect_cluster

    with connect_cluster([address]) as cluster:
        take_part(batch, jobs, partial(_scatter, cluster))


def _scatter(cluster: Any, items: list[Any], shared: dict[str, Any]) -> list[Any]:
    from peers.jobs_rpcnet import Jobs
    from rpcnet.ext.sync import scatter

    job = partial(cluster.method(Jobs.fit), **shared) if shared else cluster.method(Jobs.work)
    with scatter(job, items) as results:
        return list(results)


def cluster_map(batch: Batch, jobs: int) -> None:
    """Use ``ClusterExecutor.map``."""
    from rpcnet.ext.futures import ClusterExecutor

    with ClusterExecutor(batch.processes) as pool:
        list(pool.map(spin, _WAKE_ALL))
        take_part(batch, jobs, lambda items, shared: list(pool.map(partial(batch.function, **shared), items)))


def cluster_joblib(batch: Batch, jobs: int) -> None:
    """Use joblib with the backend of a ``ClusterExecutor``."""
    from joblib import parallel_config

    from rpcnet.ext.futures import ClusterExecutor

    with ClusterExecutor(batch.processes) as pool, parallel_config(backend=pool.joblib_backend()):
        joblib(batch, jobs)


def joblib(batch: Batch, jobs: int) -> None:
    """Use the defaults, which map large arrays into memory and send short jobs in chunks."""
    from joblib import Parallel, delayed

    def run(items: list[Any], shared: dict[str, Any]) -> list[Any]:
        return Parallel(batch.processes)(delayed(batch.function)(item, **shared) for item in items)

    Parallel(batch.processes)(map(delayed(spin), _WAKE_ALL))
    take_part(batch, jobs, run)


def executor(batch: Batch, jobs: int) -> None:
    """Use ``map``, with one call for each item."""
    from concurrent.futures import ProcessPoolExecutor
    from multiprocessing import get_context

    with ProcessPoolExecutor(batch.processes, get_context("spawn")) as pool:
        list(pool.map(spin, _WAKE_ALL))
        take_part(batch, jobs, lambda items, shared: list(pool.map(partial(batch.function, **shared), items)))


def dask(batch: Batch, jobs: int) -> None:
    """Use ``map``, after sending data to the workers with ``scatter``."""
    from distributed import Client, LocalCluster

    def run(items: list[Any], shared: dict[str, Any]) -> list[Any]:
        shared = {name: client.scatter(data, broadcast=True, hash=False) for name, data in shared.items()}
        if not isinstance(items[0], (int, tuple)):
            items = client.scatter(items, hash=False)
        return client.gather(client.map(batch.function, items, pure=False, **shared))

    with (
        LocalCluster(
            n_workers=batch.processes, threads_per_worker=1, host="127.0.0.1", dashboard_address=None
        ) as cluster,
        Client(cluster, direct_to_workers=True) as client,
    ):
        client.run(spin, (0, 0))
        take_part(batch, jobs, run)


if __name__ == "__main__":
    callers = start_workers, rpcnet, cluster_map, cluster_joblib, joblib, executor, dask
    caller = {each.__name__: each for each in callers}[sys.argv[1]]
    caller(ALL_BATCHES[os.environ["BATCH"]], int(sys.argv[2]), *sys.argv[3:])
