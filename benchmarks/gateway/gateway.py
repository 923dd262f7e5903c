"""Requests per second of ``rpcnet gateway`` and a node, next to the same handler in FastAPI alone.

Run it with ``python benchmarks/gateway/gateway.py``; it takes two minutes, and needs Linux and wrk. FastAPI runs on
uvicorn with uvloop and httptools, without an access log. The two take turns, and wrk checks every response. The table
has medians over the rounds. The processor time of rpcnet is that of the gateway plus that of the node.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import secrets
import shutil
import socket
import statistics
import subprocess
import sys
import tempfile
import urllib.request
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Annotated, NamedTuple

import fastapi
import pydantic

import rpcnet

ROOT = Path(__file__).resolve().parents[2]
ENVIRONMENT = {name: value for name, value in os.environ.items() if name != "RPCNET_GATEWAY_TOKEN"}
ENVIRONMENT["RPCNET_SECRET"] = secrets.token_urlsafe(32)
ITEM, PRICED = '{"sku":"tea","pieces":3,"price":1.25}', '{"sku":"tea","pieces":3,"price":2.5}'
SCRIPT = f"""
wrk.method, wrk.body, wrk.headers["Content-Type"] = "POST", '{{"item":{ITEM}}}', "application/json"
right, wrong = 0, 0
function setup(thread) only = thread end
function response(status, headers, body)
  if status == 200 and body == '{PRICED}' then right = right + 1 else wrong = wrong + 1 end
end
function done(summary)
  local e = summary.errors
  print(only:get("right"), only:get("wrong") + e.connect + e.read + e.write + e.timeout, summary.duration)
end
"""


class Item(pydantic.BaseModel):
    """The argument and the result."""

    sku: str
    pieces: int
    price: float


@rpcnet.service(asyncio=True)
class Shop:
    """The handlers behind the gateway."""

    @rpcnet.rpc
    async def price(self, item: Item) -> Item:
        return Item(sku=item.sku, pieces=item.pieces, price=item.price * 2)

    @rpcnet.rpc
    async def count(self, items: AsyncIterator[Item]) -> int:
        return sum([item.pieces async for item in items])

    @rpcnet.rpc
    async def repeat(self, item: Item, times: int) -> AsyncIterator[Item]:
        for _ in range(times):
            yield item


web = fastapi.FastAPI()


@web.post("/Shop/price")
async def price(item: Annotated[Item, fastapi.Body(embed=True)]) -> Item:
    return Item(sku=item.sku, pieces=item.pieces, price=item.price * 2)


class Server(NamedTuple):
    """A candidate, and its processes."""

    url: str
    pids: Sequence[int]


@contextmanager
def running(*arguments: str, stderr: int | None = None) -> Iterator[subprocess.Popen[str]]:
    command = [sys.executable, "-m", *arguments]
    with subprocess.Popen(
        command, cwd=ROOT, env=ENVIRONMENT, stdout=subprocess.PIPE, text=True, stderr=stderr
    ) as process:
        try:
            yield process
        finally:
            process.terminate()


def address_of(process: subprocess.Popen[str]) -> str:
    for line in process.stdout or ():
        if found := re.search(r"127\.0\.0\.1:\d+", line):
            return found[0]
    sys.exit(f"{process.args!r} has ended with {process.wait()}")


def start_rpcnet(stack: ExitStack, app: str, *node_options: str, stderr: int | None = None) -> Server:
    node = stack.enter_context(running("rpcnet", "run", app, "--bind", "127.0.0.1:0", *node_options, stderr=stderr))
    options = ("--expose", app.partition(":")[2], "--seed", address_of(node), "--bind", "127.0.0.1:0")
    gateway = stack.enter_context(running("rpcnet", "gateway", *options, stderr=stderr))
    return Server(f"http://{address_of(gateway)}", (gateway.pid, node.pid))


def start_fastapi(stack: ExitStack) -> Server:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    options = ("--port", str(port), "--loop", "uvloop", "--http", "httptools", "--no-access-log", "--log-level=error")
    process = stack.enter_context(running("uvicorn", "benchmarks.gateway.gateway:web", *options))
    while not is_listening(port):
        with suppress(subprocess.TimeoutExpired):
            sys.exit(f"uvicorn has ended with {process.wait(0.1)}")
    return Server(f"http://127.0.0.1:{port}", (process.pid,))


def is_listening(port: int) -> bool:
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", port)) == 0


def post(url: str, body: str, content_type: str = "application/json") -> str:
    request = urllib.request.Request(url, body.encode(), {"Content-Type": content_type})
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=60) as response:
        return str(response.read().decode())


def processor_seconds(pid: int) -> float:
    user, system = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13]
    return (int(user) + int(system)) / 100  # Linux counts in hundredths of a second


def measure(server: Server, script: str, connections: int, seconds: int) -> list[float]:
    """Return the requests per second, and the microseconds of processor time for one request in each process."""
    before = [processor_seconds(pid) for pid in server.pids]
    command = [
        "wrk",
        "-t1",
        f"-c{connections}",
        f"-d{seconds}s",
        "--timeout=9s",
        "-s",
        script,
        f"{server.url}/Shop/price",
    ]
    report = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    right, wrong, microseconds = map(float, report.splitlines()[-1].split())
    if wrong or not right:
        sys.exit(f"{wrong:.0f} responses were wrong or missing:\n{report}")
    used = [processor_seconds(pid) - start for pid, start in zip(server.pids, before, strict=True)]
    return [1e6 * right / microseconds, *(1e6 * each / right for each in used)]


def measure_streams(server: Server, lines: int) -> list[float]:
    """Return the microseconds of the gateway's processor time for a line of an upload, and for an event."""
    start = processor_seconds(server.pids[0])
    total = post(f"{server.url}/Shop/count", f"{ITEM}\n" * lines, "application/x-ndjson")
    middle = processor_seconds(server.pids[0])
    events = post(f"{server.url}/Shop/repeat", f'{{"item":{ITEM},"times":{lines}}}')
    if json.loads(total) != 3 * lines or events.count(f"data: {ITEM}\n\n") != lines:
        sys.exit("a stream was wrong")
    return [1e6 * used / lines for used in (middle - start, processor_seconds(server.pids[0]) - middle)]


def medians(rounds: Sequence[Sequence[float]]) -> list[float]:
    return [statistics.median(column) for column in zip(*rounds, strict=True)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=int, default=4)
    parser.add_argument("--lines", type=int, default=50_000, help="of an upload, and events of a stream")
    options = parser.parse_args()
    if shutil.which("wrk") is None:
        sys.exit("wrk is not installed")
    with ExitStack() as stack:
        script = stack.enter_context(tempfile.NamedTemporaryFile("w", suffix=".lua", buffering=1))
        script.write(SCRIPT)
        servers = start_rpcnet(stack, "benchmarks.gateway.gateway:Shop"), start_fastapi(stack)
        for server in servers:  # warms it up
            post(f"{server.url}/Shop/price", f'{{"item":{ITEM}}}')
            measure(server, script.name, 32, 1)
        print(
            "| connections | `rpcnet gateway` and a node | FastAPI alone | ratio | µs: gateway + node | µs: FastAPI |"
        )
        print("| --- | --- | --- | --- | --- | --- |")
        for connections in (1, 32):
            rounds = [
                [value for server in servers for value in measure(server, script.name, connections, options.seconds)]
                for _ in range(options.rounds)
            ]
            rate, gateway, node, other_rate, other = medians(rounds)
            rates = f"{rate:,.0f} | {other_rate:,.0f} | {rate / other_rate:#.2g}"
            print(f"| {connections} | {rates} | {gateway:.0f} + {node:.0f} | {other:.0f} |", flush=True)
        line, event = medians([measure_streams(servers[0], options.lines) for _ in range(min(options.rounds, 3))])
        print(f"\nThe gateway spends {line:.0f} µs on a line of an upload, and {event:.0f} µs on an event.")


if __name__ == "__main__":
    main()
