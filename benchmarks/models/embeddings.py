"""Throughput and p99 of ``examples/embeddings``, next to the same model under FastAPI and LitServe.

Run it with ``python benchmarks/models/embeddings.py``, after ``pip install '.[embeddings]' litserve``. Each server has
two worker processes with one thread for the model. Callers send sentences of 8 to 24 words, one after the other, and
check every vector. The servers take turns, and the table has medians over the rounds.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import re
import secrets
import signal
import socket
import statistics
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, ExitStack, asynccontextmanager, contextmanager, nullcontext
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import numpy as np

import rpcnet.ext.asyncio

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT))

from examples.embeddings.embedder import Embedder  # noqa: E402
from examples.embeddings.model import Model  # noqa: E402

CALLERS = (1, 32)
WORDS = re.findall(r"[a-z]+", (ROOT / "LICENSE-MIT").read_text(encoding="utf-8"))
Embed = Callable[[str], Awaitable[Any]]
Connect = Callable[[], AbstractAsyncContextManager[Embed]]


@contextmanager
def running(*arguments: str) -> Iterator[int]:
    """Run Python in a process group of its own, and yield its id. LitServe does not end on SIGTERM."""
    command = [sys.executable, *arguments]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.DEVNULL, start_new_session=True) as process:
        try:
            yield process.pid
        finally:
            os.killpg(process.pid, signal.SIGKILL)


def free_port(kind: int = socket.SOCK_STREAM) -> int:
    with socket.socket(type=kind) as sock:
        sock.bind(("127.0.0.1", 0))
        return int(sock.getsockname()[1])


@asynccontextmanager
async def over_http(port: int) -> AsyncIterator[Embed]:
    """Open one connection. A client such as httpx would take a large share of the two cores."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)

    async def embed(text: str) -> Any:
        body = json.dumps({"text": text}).encode()
        head = b"POST /Embedder/embed HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
        writer.write(b"%bContent-Length: %d\r\n\r\n%b" % (head, len(body), body))
        answer = await reader.readuntil(b"\r\n\r\n")
        if not answer.startswith(b"HTTP/1.1 200"):
            raise (ConnectionError if answer.startswith(b"HTTP/1.1 5") else ValueError)(answer)  # 5xx while it starts
        return json.loads(await reader.readexactly(int(re.findall(rb"content-length: (\d+)", answer)[0])))

    try:
        yield embed
    finally:
        writer.close()


async def wait_ready(connect: Connect) -> None:
    async with asyncio.timeout(120):
        while True:
            try:
                async with connect() as embed:
                    await embed("tea")
            except OSError, rpcnet.RpcNetError:
                await asyncio.sleep(0.5)
            else:
                return


async def measure(connect: Connect, callers: int, vectors: dict[str, Any], seconds: float) -> tuple[float, float]:
    """Return the texts per second, and the p99 in milliseconds."""
    begun, durations = time.perf_counter(), list[float]()

    async def call_repeatedly(rng: Random) -> None:
        async with connect() as embed:
            while (start := time.perf_counter()) < begun + seconds or len(durations) < 2:  # a quantile needs two
                text = rng.choice(texts)
                vector = await embed(text)
                durations.append(time.perf_counter() - start)
                assert np.dot(vector, vectors[text]) > 0.9999

    texts = list(vectors)
    await asyncio.gather(*(call_repeatedly(Random(seed)) for seed in range(callers)))
    return len(durations) / (time.perf_counter() - begun), 1000 * statistics.quantiles(durations, n=100)[-1]


async def compare(seed: str, ports: dict[str, int], litserve: int | None, options: argparse.Namespace) -> None:
    async def turn(name: str, callers: int) -> tuple[float, float]:
        if litserve is not None:  # it polls while it is idle
            os.killpg(litserve, signal.SIGCONT if name == "LitServe" else signal.SIGSTOP)
        return await measure(ways[name], callers, vectors, options.seconds)

    rng = Random(0)
    texts = [" ".join(rng.choices(WORDS, k=rng.randint(8, 24))) for _ in range(100)]
    vectors = dict(zip(texts, Model()(texts), strict=True))
    ways: dict[str, Connect] = {name: partial(over_http, port) for name, port in ports.items()}
    for connect in ways.values():
        await wait_ready(connect)
    async with rpcnet.ext.asyncio.connect_cluster([seed]) as cluster:
        ways = {"rpcnet, from asyncio": partial(nullcontext, cluster.stub(Embedder).embed), **ways}
        cells: dict[str, list[str]] = {name: [] for name in ways}
        for callers in CALLERS:
            rounds = [{name: await turn(name, callers) for name in ways} for _ in range(options.rounds)]
            for name, row in cells.items():
                row += [f"{statistics.median(each[name][index] for each in rounds):,.0f}" for index in (0, 1)]
    print("| server |", *(f"texts/s, {callers} in flight | p99 ms |" for callers in CALLERS))
    print("| --- " * (1 + 2 * len(CALLERS)) + "|")
    for name, row in cells.items():
        print("|", " | ".join([name, *row]), "|")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=2.0, help="of each measurement")
    parser.add_argument("--no-litserve", action="store_true", help="leave out LitServe, which no extra installs")
    options = parser.parse_args()
    os.environ["RPCNET_SECRET"] = secrets.token_urlsafe(32)
    seed, gateway, fastapi, litserve = (
        f"127.0.0.1:{free_port(socket.SOCK_DGRAM)}",
        free_port(),
        free_port(),
        free_port(),
    )
    commands = [
        ("-m", "rpcnet", "run", "examples.embeddings.embedder:Embedder", "--workers", "2", "--bind", seed),
        ("-m", "rpcnet", "gateway", "--expose", "Embedder", "--seed", seed, "--bind", f"127.0.0.1:{gateway}"),
        ("benchmarks/peers/embedding_fastapi.py", str(fastapi)),
    ]
    with ExitStack() as stack:
        stack.enter_context(running(*commands[0]))
        ready = [sys.executable, "-m", "rpcnet", "ping", "--ready", "--node", seed]
        if not any(subprocess.run(ready, capture_output=True, check=False).returncode == 0 for _ in range(300)):
            sys.exit("the node has not become ready")
        for command in commands[1:]:  # the gateway needs a node
            stack.enter_context(running(*command))
        ports = {"`rpcnet gateway`": gateway, "FastAPI": fastapi}
        litserve_group = None
        if not options.no_litserve:
            litserve_group = stack.enter_context(running("benchmarks/peers/embedding_litserve.py", str(litserve)))
            ports["LitServe"] = litserve
        asyncio.run(compare(seed, ports, litserve_group, options))


if __name__ == "__main__":
    main()
