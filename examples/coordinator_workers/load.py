"""Clients that submit jobs continuously, and check every answer; the exit code is 1 if a job failed."""

from __future__ import annotations

import argparse
import random
import signal
import sys

import trio

import rpcnet

from . import DIRECTORS
from .director import Director, Job

PATIENCE = 60.0
"""Seconds after which a client gives up on a job."""


class Load:
    """The jobs of several clients, with statistics.

    Args:
        director: a stub for the directors.
        rng: generates the jobs.
        largest: the upper limit of the numbers in jobs.
        pause: seconds between two jobs of a client.
    """

    def __init__(self, director: Director, rng: random.Random, *, largest: int = 10_000, pause: float = 0.3) -> None:
        self._director = director
        self._rng = rng
        self._pause = pause
        self._expected = primes_below(largest)
        """The correct answers: ``_expected[n]`` is the number of primes below ``n``."""
        self.done = 0
        self.failed = 0
        self.lately: set[str] = set()
        """The directors and workers that took part in recent jobs."""

    def __str__(self) -> str:
        """Return the statistics."""
        return f"{self.done} jobs done, {self.failed} failed"

    async def ask(self) -> None:
        """Submit jobs one after the other, with a pause in between, until cancelled."""
        while True:
            below = self._rng.randrange(len(self._expected))
            try:
                with trio.fail_after(PATIENCE):
                    outcome = await self._director.submit(Job(below))
                assert outcome.primes == self._expected[below], f"{outcome} is wrong for {below}"
            except (rpcnet.RpcNetError, trio.TooSlowError, AssertionError) as error:
                self.failed += 1
                print(f"a job failed: {type(error).__name__}: {error}", flush=True)
            else:
                self.done += 1
                self.lately |= {outcome.director, *outcome.workers}
            await trio.sleep(self._pause)

    async def tell(self) -> None:
        """Print a line every second, until cancelled."""
        while True:
            await trio.sleep(1)
            print(f"{self}; lately by {' '.join(sorted(self.lately))}", flush=True)
            self.lately.clear()


def primes_below(end: int) -> list[int]:
    """Return the number of primes below each number up to ``end``, by the sieve of Eratosthenes."""
    is_prime = [False, False, *[True] * (end - 2)]
    counts = [0]
    for n, prime in enumerate(is_prime):
        counts.append(counts[-1] + prime)
        if prime:
            is_prime[n * n :: n] = [False] * len(range(n * n, end, n))
    return counts


async def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--directors", nargs="+", default=DIRECTORS, help="their addresses (%(default)s)")
    parser.add_argument("--clients", type=int, default=4, help="how many ask at the same time (%(default)s)")
    options = parser.parse_args()
    # Allow so many attempts that only the deadline of a job limits its retries.
    retry = rpcnet.RetryPolicy(max_attempts=100)
    with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM) as signals:
        async with rpcnet.connect_cluster(options.directors, retry=retry) as client, trio.open_nursery() as nursery:
            load = Load(client.stub(Director, wait_for_worker=PATIENCE), random.Random())
            for _ in range(options.clients):
                nursery.start_soon(load.ask)
            nursery.start_soon(load.tell)
            await anext(signals)
            nursery.cancel_scope.cancel()
    print(load, flush=True)
    return 1 if load.failed else 0


if __name__ == "__main__":
    sys.exit(trio.run(main))
