"""One gateway holds thousands of slow streams, with the limits of docs/gateway.md."""

from __future__ import annotations

import asyncio
import json
import re
import sys
import time
from collections.abc import AsyncIterator
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path

import pytest
from _gateway_processes import TOKEN, client_of, gateway, started

import rpcnet
from _stepping import PATIENCE

STREAMS = 2000
GATEWAY_OPTIONS = "--max-requests 4096 --max-connections 8192"
NODE_SETTING = "max_calls_per_connection = 4096"
OPEN_FILES = 10000
MAX_BYTES_PER_STREAM = 64 << 10

pytestmark = [
    pytest.mark.release,
    pytest.mark.untraced,
    pytest.mark.skipif(sys.platform != "linux", reason="reads /proc"),
]


@rpcnet.service(asyncio=True)
class Slow:
    def __init__(self) -> None:
        self.next_word, self.open = asyncio.Event(), 0

    @rpcnet.rpc
    async def words(self, name: int) -> AsyncIterator[str]:
        self.open += 1
        try:
            for number in range(4):
                next_word = self.next_word
                yield f"{name}.{number}"
                await next_word.wait()
        finally:
            self.open -= 1

    @rpcnet.rpc
    async def step(self) -> None:
        self.next_word.set()
        self.next_word = asyncio.Event()

    @rpcnet.rpc
    async def count(self) -> int:
        return self.open


@pytest.fixture
def stack():
    """An exit stack, during which this process and its children may open enough files."""
    resource = pytest.importorskip("resource")
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    if before[1] < OPEN_FILES:
        pytest.skip(f"the hard limit of open files is below {OPEN_FILES}")
    resource.setrlimit(resource.RLIMIT_NOFILE, (OPEN_FILES, before[1]))
    with ExitStack() as stack:
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, before)
        yield stack


def resident_bytes(process) -> int:
    return 1024 * int(re.search(r"VmRSS:\s+(\d+)", Path(f"/proc/{process.pid}/status").read_text())[1])


def open_stream(url: str, name: int) -> HTTPConnection:
    connection = HTTPConnection(url.removeprefix("http://"), timeout=4 * PATIENCE)
    headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": "application/json"}
    connection.request("POST", "/Slow/words", json.dumps({"name": name}), headers)
    return connection


def next_line(response) -> str:
    return next(line for line in response if line not in (b"\n", b":\n")).decode().strip()


def test_the_manual_names_these_limits():
    manual = (Path(__file__).parents[2] / "docs/gateway.md").read_text(encoding="utf-8")
    assert all(limit in manual for limit in (GATEWAY_OPTIONS, NODE_SETTING, f"ulimit -n {OPEN_FILES}"))


def test_a_gateway_holds_2000_slow_streams_in_proportional_memory(stack, tmp_path):
    (config := tmp_path / "node.toml").write_text(f"[rpc]\n{NODE_SETTING}\n")
    run = ("run", f"{Path(__file__).stem}:Slow", "--bind=127.0.0.1:0", f"--config={config}", "--json")
    node, line = stack.enter_context(started(*run, prelude="import sys; sys.path.append('..')"))
    front, url = stack.enter_context(gateway(json.loads(line)["address"], "--expose=Slow", *GATEWAY_OPTIONS.split()))
    http = stack.enter_context(client_of(url))
    assert http.post("/Slow/count", json={}).json() == 0
    connections, responses, sizes, probes = [], [], [], []

    def probe() -> None:
        response = http.get("/livez", headers={"connection": "close"})
        assert response.text == "live\n"
        probes.append(response.elapsed.total_seconds())

    for start in range(0, STREAMS, 100):
        if start % (STREAMS // 2) == 0:
            sizes.append((resident_bytes(front), resident_bytes(node)))
        connections += [stack.enter_context(closing(open_stream(url, name))) for name in range(start, start + 100)]
        responses += [connection.getresponse() for connection in connections[start:]]
        probe()
    for number in range(4):
        if number:
            http.post("/Slow/step", json={}).raise_for_status()
        probe()
        assert list(map(next_line, responses)) == [f'data: "{name}.{number}"' for name in range(STREAMS)]
    sizes.append((resident_bytes(front), resident_bytes(node)))
    for name, (idle, half, full) in zip(("gateway", "node"), zip(*sizes, strict=True), strict=True):
        print(f"{name}: {idle / 1e6:.0f}, {half / 1e6:.0f} and {full / 1e6:.0f} MB with no, half and all streams")
        assert full - idle < STREAMS * MAX_BYTES_PER_STREAM
        assert full - half < 1.5 * (half - idle)
    print(f"/livez took at most {max(probes):.2f} s")

    for connection in connections[::2]:
        connection.close()
    until = time.monotonic() + 4 * PATIENCE
    while http.post("/Slow/count", json={}).json() != STREAMS // 2:
        assert time.monotonic() < until
    http.post("/Slow/step", json={}).raise_for_status()
    assert set(map(next_line, responses[1::2])) == {"event: end"}
