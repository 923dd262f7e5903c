"""A worker: counts primes for the directors. Start and stop as many as you like, at any time."""

from __future__ import annotations

import argparse
import math
import signal

import attrs
import trio

import rpcnet

from . import DIRECTORS


@attrs.frozen
class Part:
    """The result of one piece of a job."""

    primes: int
    """The number of primes in the piece."""
    worker: str
    """The name of the worker that counted them."""


@rpcnet.service
class Primes:
    """Counts primes."""

    @rpcnet.rpc(idempotent=True, concurrency=1)
    def count(self, start: int, stop: int) -> Part:
        """Count the primes from ``start`` to ``stop``, exclusive, in a thread, so that the node stays responsive."""
        return Part(count_primes(start, stop), rpcnet.current_call().node.name)


def count_primes(start: int, stop: int) -> int:
    """Count primes the slow way, so that there is some work to share."""
    return sum(all(n % d for d in range(2, math.isqrt(n) + 1)) for n in range(max(start, 2), stop))


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--name", help="a name that no other node of the cluster has (default: a random one)")
    parser.add_argument("--directors", nargs="+", default=DIRECTORS, help="their addresses (%(default)s)")
    options = parser.parse_args()
    with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM) as signals:
        async with rpcnet.Node(
            options.name,
            seeds=options.directors,
            tags={"role": "worker"},
            services=[Primes()],
            config=rpcnet.NodeConfig.local(),
        ) as node:
            print(f"{node.name} serves at {node.address}", flush=True)
            await anext(signals)  # then the block ends: the worker finishes its pieces, says goodbye and leaves


if __name__ == "__main__":
    trio.run(main)
