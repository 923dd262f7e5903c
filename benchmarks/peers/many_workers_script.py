"""The script of ``many_workers.py``: it starts the workers of a candidate, and runs a batch for each line of input."""

# ruff: noqa: PLC0415
import json
import sys
import time
from collections.abc import Callable, Iterable

import rpcnet


def nap(number: int, seconds: float) -> int:
    """Sleep, and return the square of the number."""
    time.sleep(seconds)
    return number * number


@rpcnet.service(concurrency=1)
class Jobs:
    """Runs one job in each worker process."""

    @rpcnet.rpc(idempotent=True)
    def nap(self, job: tuple[int, float]) -> int:
        """Run a job."""
        return nap(*job)


def take_part(run: Callable[[range, float], Iterable[int]]) -> None:
    """Print the seconds, the CPU time of this process and the correctness of each batch."""
    for line in sys.stdin:
        jobs, seconds = json.loads(line)
        begun, cpu = time.perf_counter(), time.process_time()
        results = list(run(range(jobs), seconds))
        figures = time.perf_counter() - begun, time.process_time() - cpu
        print(json.dumps([*figures, results == [number * number for number in range(jobs)]]), flush=True)


def start_workers(workers: int) -> None:
    """Use ``scatter``, as the README does."""
    from rpcnet.ext.sync import scatter, start_workers

    def run(numbers: range, seconds: float) -> list[int]:
        with scatter(cluster.method(Jobs.nap), [(number, seconds) for number in numbers]) as results:
            return list(results)

    with start_workers(Jobs, workers=workers) as cluster:
        take_part(run)


def cluster_map(workers: int) -> None:
    """Use ``ClusterExecutor.map``."""
    from rpcnet.ext.futures import ClusterExecutor

    with ClusterExecutor(workers) as pool:
        take_part(lambda numbers, seconds: pool.map(nap, numbers, [seconds] * len(numbers)))


def joblib(workers: int) -> None:
    """Use the defaults, which send short jobs in chunks."""
    from joblib import Parallel, delayed

    take_part(lambda numbers, seconds: Parallel(workers)(delayed(nap)(number, seconds) for number in numbers))


if __name__ == "__main__":
    {each.__name__: each for each in (start_workers, cluster_map, joblib)}[sys.argv[1]](int(sys.argv[2]))
