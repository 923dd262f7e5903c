"""Requests per second of ``rpcnet gateway``, next to the hand-written ``examples/fastapi_gateway``.

Run it with ``python benchmarks/gateway.py``. Both gateways run on uvicorn with h11, and call the same worker, which
factors a small number. They take turns. Every response is checked. The table has medians over the rounds, and the
processor time that a gateway's process spends on a request, which needs Linux.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import re
import secrets
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
ENVIRONMENT = {name: value for name, value in os.environ.items() if name != "RPCNET_GATEWAY_TOKEN"}
ENVIRONMENT["RPCNET_SECRET"] = secrets.token_urlsafe(32)
POST = (
    b"POST /Numbers/factor HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nContent-Length: 14\r\n\r\n"
    b'{"number": 12}'
)
GET = b"GET /factors/12 HTTP/1.1\r\nHost: localhost\r\n\r\n"


@contextmanager
def started(*arguments: str) -> Iterator[tuple[int, int]]:
    """Run a module, and yield its process id and the port in its first line."""
    command = [sys.executable, "-m", *arguments]
    with subprocess.Popen(command, cwd=ROOT, env=ENVIRONMENT, stdout=subprocess.PIPE, text=True) as process:
        try:
            line = process.stdout.readline() if process.stdout else ""
            yield process.pid, int(re.findall(r"127\.0\.0\.1:(\d+)", line)[0])
        finally:
            process.terminate()


async def request_until(port: int, request: bytes, end: float) -> int:
    """Send one request after the other on one connection, and return their number."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    count = 0
    while time.monotonic() < end:
        writer.write(request)
        head = await reader.readuntil(b"\r\n\r\n")
        body = await reader.readexactly(int(re.findall(rb"content-length: (\d+)", head)[0]))
        if b"[2,2,3]" not in body:
            raise RuntimeError(f"wrong response: {head + body!r}")
        count += 1
    writer.close()
    return count


def processor_seconds(pid: int) -> float:
    user, system = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13]
    return (int(user) + int(system)) / 100  # Linux counts in hundredths of a second


async def measure(pid: int, port: int, request: bytes, connections: int, seconds: float) -> tuple[float, float]:
    """Return the requests per second, and the microseconds of processor time for each."""
    start, used = time.monotonic(), processor_seconds(pid)
    count = sum(await asyncio.gather(*(request_until(port, request, start + seconds) for _ in range(connections))))
    return count / (time.monotonic() - start), 1e6 * (processor_seconds(pid) - used) / count


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=3.0)
    options = parser.parse_args()
    with ExitStack() as stack:
        worker = ("rpcnet", "run", "examples.fastapi_gateway.worker:Numbers", "--bind", "127.0.0.1:0")
        seed = f"127.0.0.1:{stack.enter_context(started(*worker))[1]}"
        command = ("rpcnet", "gateway", "--expose", "Numbers", "--seed", seed, "--bind", "127.0.0.1:0")
        example = ("examples.fastapi_gateway.gateway", "--port", "0", "--seeds", seed)
        gateways = {
            "`rpcnet gateway`": (*stack.enter_context(started(*command)), POST),
            "`examples/fastapi_gateway`": (*stack.enter_context(started(*example)), GET),
        }
        print("| gateway | connections | requests per second | µs of processor time |\n| --- | --- | --- | --- |")
        for connections in (1, 32):
            rounds = [
                {name: asyncio.run(measure(*one, connections, options.seconds)) for name, one in gateways.items()}
                for _ in range(options.rounds + 1)
            ][1:]  # the first one warms up
            for name in gateways:
                rate, cost = (statistics.median(found[name][index] for found in rounds) for index in (0, 1))
                print(f"| {name} | {connections} | {rate:,.0f} | {cost:,.0f} |")


if __name__ == "__main__":
    main()
