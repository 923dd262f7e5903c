"""The CPU time of calls with real pydantic models, as a multiple of a baseline from the same run.

* *stubs*: a caller and a node, next to ``dump_json`` and ``validate_json`` on both sides of a bare asyncio stream.
* *gateway*: a gateway in FastAPI's style and a node, next to FastAPI under uvicorn. The HTTP client does not count.

Each model is sent in lists of 20 and 1,000, as an argument and as a result, with one call in flight. All processes use
uvloop. rpcnet and its baseline take turns, and a cell is the median of the ratios of these pairs. Both must give the
same answers. The models of published packages need the extra interop, and are skipped without it.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import http.client
import json
import os
import re
import statistics
import sys
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import uvloop

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # for the code that all benchmarks share

from harness.comparison import markdown_table, positive_count
from harness.launcher import Launcher
from harness.measure import process_cpu_seconds
from harness.ordinary_report import rounded
from ordinary import is_installed
from peers.real_models import HEAD, OWN_MODELS, PUBLIC_MODELS, SIZES, Case

import rpcnet.ext.asyncio

CELLS = [(size, direction) for size in SIZES for direction in ("argument", "result")]
TURN_SECONDS = 0.03
"""The CPU time of one turn, unless a single call takes longer."""


class Side(NamedTuple):
    """A call, and the processes whose CPU time counts."""

    call: Callable[[], Awaitable[Any]]
    pids: Sequence[int]

    async def seconds_per_call(self, count: int) -> float:
        before = sum(map(process_cpu_seconds, self.pids))
        for _ in range(count):
            await self.call()
        return (sum(map(process_cpu_seconds, self.pids)) - before) / count


async def compare(ours: Side, baseline: Side, rounds: int, parse: Callable[[Any], Any] = lambda x: x) -> float:
    """Return the median ratio of two sides that take turns."""
    if parse(await ours.call()) != parse(await baseline.call()):
        sys.exit("rpcnet and its baseline give different answers")
    counts = [max(1, round(TURN_SECONDS / await side.seconds_per_call(2))) for side in (ours, baseline)]
    ratios = [
        await ours.seconds_per_call(counts[0]) / await baseline.seconds_per_call(counts[1]) for _ in range(rounds)
    ]
    return statistics.median(ratios)


def start(launcher: Launcher, role: str, cases: Sequence[Case]) -> tuple[int, str]:
    """Start a server, and return its process id and its address."""
    child = launcher.start([sys.executable, "-m", "peers.real_models", role, *(case.name for case in cases)])
    return child.process.pid, child.address()


async def measure_stubs(launcher: Launcher, cases: Sequence[Case], rounds: int) -> list[list[float]]:
    async def call_bare(case: Case, size: int, direction: str) -> Any:
        body = case.dump(case.objects[size]) if direction == "argument" else b""
        writer.write(HEAD.pack(cases.index(case), 0 if body else size, len(body)) + body)
        *_, length = HEAD.unpack(await reader.readexactly(HEAD.size))
        answer = await reader.readexactly(length)
        return int(answer) if body else case.adapter.validate_json(answer)

    async def measure(case: Case, stub: Any, size: int, direction: str) -> float:
        call = partial(stub.argument, case.objects[size]) if direction == "argument" else partial(stub.result, size)
        bare = Side(partial(call_bare, case, size, direction), [os.getpid(), stream_pid])
        return await compare(Side(call, [os.getpid(), node_pid]), bare, rounds)

    node_pid, node_address = start(launcher, "node", cases)
    stream_pid, stream_address = start(launcher, "stream", cases)
    reader, writer = await asyncio.open_connection(*stream_address.split(":"), limit=1 << 22)
    security = rpcnet.Security.shared_secret(launcher.secret)
    async with rpcnet.ext.asyncio.connect_cluster([node_address], security=security) as cluster:
        stubs = {case: cluster.stub(case.service(), timeout=60) for case in cases}
        with contextlib.closing(writer):
            return [[await measure(case, stubs[case], *cell) for cell in CELLS] for case in cases]


async def post(connection: http.client.HTTPConnection, path: str, body: bytes) -> bytes:
    """Make a request. This blocks, but nothing else runs in this process."""
    connection.request("POST", path, body, {"Content-Type": "application/json"})
    response = connection.getresponse()
    text = response.read()
    if response.status != 200:
        sys.exit(f"{path}: {response.status} {text!r:.500}")
    return text


async def measure_gateway(launcher: Launcher, cases: Sequence[Case], rounds: int) -> list[list[float]]:
    async def measure(case: Case, size: int, direction: str) -> float:
        body = json.dumps({"items": case.data[size]} if direction == "argument" else {"size": size}).encode()
        path = f"/{case.service_name}/{direction}"
        with (
            contextlib.closing(http.client.HTTPConnection(gateway_address)) as to_gateway,
            contextlib.closing(http.client.HTTPConnection(fastapi_address)) as to_fastapi,
        ):
            ours = Side(partial(post, to_gateway, path, body), [gateway.process.pid, node_pid])
            return await compare(ours, Side(partial(post, to_fastapi, path, body), [fastapi_pid]), rounds, json.loads)

    node_pid, node_address = start(launcher, "node", cases)
    fastapi_pid, fastapi_address = start(launcher, "fastapi", cases)
    options = ["--json-style=fastapi", f"--seed={node_address}", "--bind=127.0.0.1:0", "--wait-for-worker=10"]
    options += [f"--expose={case.service_name}" for case in cases]
    gateway = launcher.start([sys.executable, "-m", "rpcnet", "gateway", *options])
    [gateway_address] = re.findall(r"http://(127\.0\.0\.1:\d+)", gateway.line("http://"))[:1]
    for case in cases:  # At first, the node builds the descriptions of its services in the background.
        await measure(case, SIZES[0], "result")
    return [[await measure(case, *cell) for cell in CELLS] for case in cases]


PATHS = {"stubs": measure_stubs, "gateway": measure_gateway}


def main() -> None:
    installed = [name for name, path in PUBLIC_MODELS.items() if is_installed(re.split(r"[.:]", path)[0])]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=[*OWN_MODELS, *PUBLIC_MODELS], default=[*OWN_MODELS, *installed])
    parser.add_argument("--paths", nargs="+", choices=PATHS, default=list(PATHS))
    parser.add_argument("--rounds", type=positive_count, default=5)
    options = parser.parse_args()
    cases = [Case(name) for name in options.only]
    rows = [[case.name] for case in cases]
    for path in options.paths:
        with Launcher() as launcher:
            for row, ratios in zip(rows, uvloop.run(PATHS[path](launcher, cases, options.rounds)), strict=True):
                row.extend(f"{rounded(first)} / {rounded(second)}" for first, second in (ratios[:2], ratios[2:]))
    heads = [f"{path}, {size:,} objects" for path in options.paths for size in SIZES]
    print("As an argument / as a result:\n\n" + markdown_table(["model", *heads], rows))


if __name__ == "__main__":
    main()
