"""The goodput of a gateway at three times the capacity of its node, with clients that name no deadline.

Run it with ``python benchmarks/gateway/gateway_overload.py``; it takes a minute. Clients disconnect after two seconds,
which the gateway gets eight seconds to learn. The exit code is 1 if less than 85 % of the capacity is then answered in
time.
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
import sys
import tempfile
import time
from collections import Counter
from contextlib import ExitStack, closing
from pathlib import Path

import rpcnet

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from benchmarks.gateway.gateway import post, start_rpcnet

THREADS, WORK, PATIENCE, LEARNING = 4, 0.5, 2.0, 8.0
CAPACITY = THREADS / WORK
RATE = 3 * CAPACITY
REQUEST = b"POST /Slow/work HTTP/1.0\r\nHost: localhost\r\nContent-Type: application/json\r\n\r\n"


@rpcnet.service
class Slow:
    """Its work cannot be cancelled."""

    @rpcnet.rpc
    def work(self) -> None:
        time.sleep(WORK)


async def request(port: int, at: float) -> tuple[int | None, float]:
    """Return the status of a response, or None if it came too late, and the seconds of the wait."""
    await asyncio.sleep(at)
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    begun = time.monotonic()
    with closing(writer):
        writer.write(REQUEST)
        try:
            return int((await asyncio.wait_for(reader.read(), PATIENCE)).split()[1]), time.monotonic() - begun
        except TimeoutError:
            return None, PATIENCE


async def load(port: int, seconds: float) -> list[tuple[int | None, float]]:
    return await asyncio.gather(*(request(port, number / RATE) for number in range(int(seconds * RATE))))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=45)
    parser.add_argument("--min-goodput", type=float, default=0.85, help="as a share of the capacity")
    options = parser.parse_args()
    seconds = options.seconds
    with ExitStack() as stack:
        config = Path(stack.enter_context(tempfile.TemporaryDirectory()), "node.toml")
        config.write_text(f"[rpc]\nmax_threads = {THREADS}\n")
        url = start_rpcnet(stack, "benchmarks.gateway.gateway_overload:Slow", "--config", str(config)).url
        post(f"{url}/Slow/work", "{}")
        outcomes = asyncio.run(load(int(url.rpartition(":")[2]), LEARNING + seconds))[int(LEARNING * RATE) :]
    counts = Counter(status for status, _ in outcomes)
    goodput = counts[200] / (CAPACITY * seconds)
    print(f"Of {len(outcomes)} requests, {counts[200]} were answered, {counts[429]} refused, {counts[None]} given up.")
    print(f"The goodput is {100 * goodput:.0f} % of the capacity.")
    if goodput < options.min_goodput or counts.keys() - {200, 429, None}:
        sys.exit(f"the goodput is too low, or a status is wrong: {dict(counts)}")
    if refusals := [wait for status, wait in outcomes if status == 429]:
        print(f"The median refusal took {1e3 * statistics.median(refusals):.1f} ms.")


if __name__ == "__main__":
    main()
