"""A director: accepts jobs from clients, divides them into pieces, and distributes these to the available workers."""

from __future__ import annotations

import argparse
import functools
import itertools
import signal
from collections import Counter

import attrs
import trio

import rpcnet

from . import DIRECTORS
from .worker import Primes

WORKERS = "role=worker"
"""A selector for the nodes that have this tag."""


@attrs.frozen
class Job:
    """The question: how many primes are there below ``below``?"""

    below: int
    """The upper limit, exclusive."""
    pieces: int = 16
    """The number of calls into which the job is divided."""


@attrs.frozen
class Outcome:
    """The answer to a job."""

    primes: int
    director: str
    """The name of the director that handled the job."""
    workers: dict[str, int]
    """The number of pieces that each worker counted."""


@rpcnet.service
class Director:
    """Accepts jobs. Clients only know this service, not the workers behind it."""

    MAX_PIECES = 1000

    @functools.cached_property
    def _client(self) -> rpcnet.ClusterClient:
        # The deadline of the program that has submitted the job arrives with its call, and applies to the pieces too.
        # Allow so many attempts that this deadline ends the retries of a piece, and not their number.
        return rpcnet.ClusterClient(rpcnet.current_call().node, retry=rpcnet.RetryPolicy(max_attempts=100))

    @rpcnet.rpc(idempotent=True)
    async def submit(self, job: Job) -> Outcome:
        """Run one job on the available workers, and return its result.

        A director stores nothing: a job exists only in its client's call, which is repeated on another director if this
        node dies. In the same way, the pieces of a worker that dies are repeated on other workers.

        Raises:
            InvalidArgument: the job is invalid.
            NoWorkers: there was no worker for a minute.
        """
        if job.below < 0 or not 0 < job.pieces <= self.MAX_PIECES:
            raise rpcnet.InvalidArgument(f"job = {job}: below must be 0 or more, pieces 1 to {self.MAX_PIECES}")
        edges = [job.below * piece // job.pieces for piece in range(job.pieces + 1)]
        # Two pieces per worker: one in progress, and one waiting. Workers that join later still find enough to do.
        concurrency = 2 * max(1, self._client.workers.worker_count(WORKERS))
        async with self._client.open_nursery(where=WORKERS, wait_for_worker=60, concurrency=concurrency) as nursery:
            tasks = [nursery.start_soon(Primes.count, start, stop) for start, stop in itertools.pairwise(edges)]
        parts = [task.result() for task in tasks]
        workers = Counter(part.worker for part in parts)
        director = rpcnet.current_call().node.name
        return Outcome(sum(part.primes for part in parts), director, dict(sorted(workers.items())))


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--name", help="a name that no other node of the cluster has (default: a random one)")
    parser.add_argument("--bind", default=DIRECTORS[0], help="address and UDP port (%(default)s)")
    parser.add_argument("--directors", nargs="+", default=DIRECTORS, help="all of them (%(default)s)")
    options = parser.parse_args()
    # The first director finds no node to join, and no director should wait for another: "background" keeps trying.
    config = attrs.evolve(rpcnet.NodeConfig.local(), join="background")
    with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM) as signals:
        async with rpcnet.Node(
            options.name, bind=options.bind, seeds=options.directors, services=[Director()], config=config
        ) as node:
            print(f"{node.name} serves at {node.address}", flush=True)
            await anext(signals)  # then the block ends: the director finishes its jobs, says goodbye and leaves


if __name__ == "__main__":
    trio.run(main)
