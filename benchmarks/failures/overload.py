"""Goodput against offered load: how many calls an overloaded server answers in time, with rpcnet and with grpc.aio.

Run it with ``python benchmarks/failures/overload.py``; it takes five minutes and prints a table. ``--publish`` writes
the table and the plot into ``figures.md``.

Each point has a new server process with default settings and a client process. The client starts calls at random
times, regardless of the earlier ones, and does not retry. The handlers sleep instead of computing, so that
both peers can run at the same time. More points at once would overload two cores, and measure that instead.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import secrets
import statistics
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random
from typing import Any

import attrs
import trio

import rpcnet
from rpcnet._simulator.traces.drawing import PALE, document, element, line, text

PAGE = Path(__file__).resolve().parents[1] / "figures.md"
DOCS = Path(__file__).resolve().parents[2] / "docs"
BEGIN, END = "<!-- measured overload -->", "<!-- end of measured overload -->"
DEADLINE = 2.0
WARM_UP = 5.0
"""Seconds at the start whose calls are not counted: any server answers them, because its queue is still short."""
THREADS, POOL = 40, 4
TABLE_LOAD = 3.0
PEERS = {"rpcnet": "#2a7f45", "grpc.aio": "#b5532a"}
"""The colour of each peer."""


@attrs.frozen
class Workload:
    """Methods that are called equally often, and what limits them."""

    title: str
    costs: Mapping[str, float]
    """Seconds that a call takes alone, by method."""
    servers: int
    """How many calls make progress at once."""

    @property
    def capacity(self) -> float:
        """Calls per second."""
        return self.servers / statistics.mean(self.costs.values())


WORKLOADS = {
    "threads": Workload("def, 800 ms in 40 threads", {"in_thread": 0.8}, THREADS),
    "loop": Workload("async def that blocks for 20 ms", {"block": 0.02}, 1),
    "pool": Workload("async def, 80 ms in a pool of 4", {"use_pool": 0.08}, POOL),
    "mixed": Workload("two def methods, 1 s and 10 ms", {"in_thread": 1.0, "in_thread_too": 0.01}, THREADS),
}

Outcome = tuple[float, str, str, float]
"""When a call was due, its method, its outcome (``answered``, ``refused`` or ``late``), and its duration."""


def schedule(workload: Workload, load: float, seconds: float) -> Iterator[tuple[float, str]]:
    """Yield when each call is due, and its method; the same for both peers."""
    rng, count = Random(1), round(load * workload.capacity * seconds)
    methods = list(workload.costs)
    for number, due in enumerate(sorted(rng.uniform(0, seconds) for _ in range(count))):
        yield due, methods[number % len(methods)]


# --- rpcnet


@rpcnet.service
class Work:
    """Each method takes the seconds that it is given."""

    def __init__(self) -> None:
        self._pool = trio.Semaphore(POOL)

    @rpcnet.rpc
    def in_thread(self, seconds: float) -> None:
        """Occupy a thread."""
        time.sleep(seconds)

    @rpcnet.rpc
    def in_thread_too(self, seconds: float) -> None:
        """Occupy a thread."""
        time.sleep(seconds)

    @rpcnet.rpc
    async def block(self, seconds: float) -> None:
        """Occupy the event loop."""
        time.sleep(seconds)  # noqa: ASYNC251 - stands for computing

    @rpcnet.rpc
    async def use_pool(self, seconds: float) -> None:
        """Occupy a slot in the pool."""
        async with self._pool:
            await trio.sleep(seconds)


async def serve_rpcnet() -> None:
    """Print the address, and serve until killed."""
    async with rpcnet.Server([Work()]) as server:
        print(server.address, flush=True)
        await trio.sleep_forever()


async def call_rpcnet(address: str, workload: Workload, load: float, seconds: float) -> list[Outcome]:
    """Offer a load, and return how each call ended."""
    outcomes: list[Outcome] = []

    async def call(due: float, method: str) -> None:
        kind = "late"
        with trio.move_on_at(begun + due + DEADLINE):
            try:
                await getattr(work, method)(workload.costs[method])
                kind = "answered"
            except rpcnet.ResourceExhausted:
                kind = "refused"
            except rpcnet.DeadlineExceeded:
                pass
        outcomes.append((due, method, kind, trio.current_time() - begun - due))

    once = rpcnet.RetryPolicy(max_attempts=1)
    async with rpcnet.connect(address, retry=once) as connection, trio.open_nursery() as nursery:
        work, begun = connection.stub(Work), trio.current_time()
        for due, method in schedule(workload, load, seconds):
            await trio.sleep_until(begun + due)
            nursery.start_soon(call, due, method)
    return outcomes


# --- grpc.aio

_GRPC_ENDS = {"RESOURCE_EXHAUSTED": "refused", "DEADLINE_EXCEEDED": "late", "CANCELLED": "late"}


async def serve_grpc() -> None:
    """Print the address, and serve until killed."""
    import grpc  # noqa: PLC0415 - the other peer does not need it

    pool = asyncio.Semaphore(POOL)

    def in_thread(seconds: bytes, _: object) -> bytes:
        time.sleep(float(seconds))
        return b""

    async def block(seconds: bytes, context: object) -> bytes:
        return in_thread(seconds, context)

    async def use_pool(seconds: bytes, _: object) -> bytes:
        async with pool:
            await asyncio.sleep(float(seconds))
        return b""

    methods = {"in_thread": in_thread, "in_thread_too": in_thread, "block": block, "use_pool": use_pool}
    handlers = {name: grpc.unary_unary_rpc_method_handler(method) for name, method in methods.items()}
    server = grpc.aio.server(ThreadPoolExecutor(THREADS), [grpc.method_handlers_generic_handler("Work", handlers)])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    print(f"127.0.0.1:{port}", flush=True)
    await server.wait_for_termination()


async def call_grpc(address: str, workload: Workload, load: float, seconds: float) -> list[Outcome]:
    """Offer a load, and return how each call ended."""
    import grpc  # noqa: PLC0415 - as above

    async def call(due: float, method: str) -> Outcome:
        kind, left = "answered", begun + due + DEADLINE - time.monotonic()
        try:
            await methods[method](str(workload.costs[method]).encode(), timeout=left)
        except grpc.aio.AioRpcError as error:
            if error.code().name not in _GRPC_ENDS:
                raise
            kind = _GRPC_ENDS[error.code().name]
        return due, method, kind, time.monotonic() - begun - due

    async with grpc.aio.insecure_channel(address, options=[("grpc.enable_http_proxy", 0)]) as channel:
        await channel.channel_ready()
        methods: dict[str, Callable[..., Awaitable[bytes]]] = {
            method: channel.unary_unary(f"/Work/{method}") for method in workload.costs
        }
        begun, calls = time.monotonic(), []
        for due, method in schedule(workload, load, seconds):
            await asyncio.sleep(begun + due - time.monotonic())
            calls.append(asyncio.create_task(call(due, method)))
        return await asyncio.gather(*calls)


# --- measuring


@attrs.frozen
class Point:
    """How the counted calls of one run ended."""

    goodput: float
    """The work of the calls that were answered in time, as a share of the capacity."""
    late: float
    """The share of the calls that ended at their deadline."""
    answered_after: float | None
    """The median seconds until an answer; None if there was none."""
    refused_after: float | None
    """The same for refusals."""


def point_of(outcomes: Sequence[Outcome], workload: Workload, seconds: float) -> Point:
    """Sum up the calls after the warm-up."""
    counted = [outcome for outcome in outcomes if outcome[0] >= WARM_UP]

    def median(wanted: str) -> float | None:
        found = [after for _, _, kind, after in counted if kind == wanted]
        return statistics.median(found) if found else None

    work = sum(workload.costs[method] for _, method, kind, _ in counted if kind == "answered")
    late = sum(kind == "late" for _, _, kind, _ in counted)
    goodput = work / workload.servers / (seconds - WARM_UP)
    return Point(goodput, late / len(counted), median("answered"), median("refused"))


def measure(peer: str, name: str, load: float, seconds: float) -> Point:
    """Run a server and a client, each in a process."""
    command = [sys.executable, __file__, "--peer", peer]
    environment = {**os.environ, "RPCNET_SECRET": secrets.token_hex(32)}
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environment) as server:
        try:
            assert server.stdout is not None
            address = server.stdout.readline().strip()
            plan = ["--call", address, "--only", name, "--loads", str(load), "--seconds", str(seconds)]
            printed = subprocess.check_output([*command, *plan], env=environment, timeout=seconds + 60)
        finally:
            server.kill()
    return point_of(json.loads(printed), WORKLOADS[name], seconds)


Results = Mapping[tuple[str, str, float], Point]
"""By peer, workload and load."""


# --- showing it


def table(results: Results, load: float) -> str:
    """Return the figures of one load as a table in Markdown."""

    def shown(seconds: float | None) -> str:
        return "none" if seconds is None else f"{seconds * 1000:,.0f} ms"

    rows = ["| handlers | server | goodput | calls that time out | answer after (p50) | refusal after (p50) |"]
    rows.append("| --- " * 6 + "|")
    for (peer, name, offered), point in results.items():
        if offered == load:
            figures = [f"{point.goodput * 100:.0f} %", f"{point.late * 100:.0f} %"]
            cells = [WORKLOADS[name].title, peer, *figures, shown(point.answered_after), shown(point.refused_after)]
            rows.append(f"| {' | '.join(cells)} |")
    return "\n".join(rows)


def picture(results: Results) -> str:
    """Return goodput against offered load, in SVG, with one panel per workload."""
    names = list(dict.fromkeys(name for _, name, _ in results))
    parts = [text(12, 22, f"Work answered within {DEADLINE:g} s, as a share of the capacity", size=15)]
    for place, (peer, colour) in enumerate(PEERS.items()):
        parts.append(line((470.0 + 100 * place, 18.0), (490.0 + 100 * place, 18.0), stroke=colour, stroke_width=2))
        parts.append(text(495 + 100 * place, 22, peer))
    for place, name in enumerate(names):
        parts += _panel(results, name, 60.0 + place % 2 * 340, 210.0 + place // 2 * 225)
    return document(690, 40 + (len(names) + 1) // 2 * 225, parts)


def _panel(results: Results, name: str, left: float, bottom: float) -> Iterator[str]:
    width, height, most = 260.0, 130.0, max(load for _, _, load in results)
    yield text(left, bottom - height - 18, WORKLOADS[name].title)
    for share in (0.0, 0.5, 1.0):
        y = bottom - share * height
        yield line((left, y), (left + width, y), stroke="#ddd")
        yield text(left - 6, y + 4, f"{share * 100:.0f} %", anchor="end", fill=PALE)
    for load in range(int(most) + 1):
        yield text(left + width * load / most, bottom + 18, str(load), anchor="middle", fill=PALE)
    yield text(left + width / 2, bottom + 35, "offered load, times the capacity", anchor="middle", fill=PALE)
    for peer, colour in PEERS.items():
        shares = [(load, point.goodput) for (*key, load), point in results.items() if key == [peer, name]]
        points = [(left + width * load / most, bottom - height * share) for load, share in shares]
        path = " ".join(f"{x:.1f},{y:.1f}" for x, y in points)
        yield element("polyline", points=path, fill="none", stroke=colour, stroke_width=2)
        yield from (element("circle", cx=round(x, 1), cy=round(y, 1), r=3, fill=colour) for x, y in points)


def publish(results: Results) -> None:
    """Write the plot, and replace the measured part of the page."""
    import grpc  # noqa: PLC0415 - as above

    (DOCS / "plots" / "overload.svg").write_text(picture(results), encoding="utf-8")
    before, _, rest = PAGE.read_text(encoding="utf-8").partition(BEGIN)
    measured = (
        "![Goodput against offered load, for rpcnet and grpc.aio](../docs/plots/overload.svg)\n\n"
        "Goodput is the work that a server answers in time, as a share of what its handlers can do. Both servers have\n"
        f"default settings and {THREADS} threads; calls arrive at random, have {DEADLINE:g} s and are not retried. The "
        f"first {WARM_UP:g} s are not counted.\nAt {TABLE_LOAD:g} times the capacity:\n\n"
        f"{table(results, TABLE_LOAD)}\n\n"
        f"Measured with `python benchmarks/failures/overload.py` and grpcio {grpc.__version__}, on loopback with "
        f"{os.cpu_count()} cores."
    )
    PAGE.write_text(f"{before}{BEGIN}\n\n{measured}\n\n{END}{rest.partition(END)[2]}", encoding="utf-8")


def _be_peer(options: Any) -> None:
    if options.call is None:
        trio.run(serve_rpcnet) if options.peer == "rpcnet" else asyncio.run(serve_grpc())
        return
    plan = (options.call, WORKLOADS[options.only[0]], options.loads[0], options.seconds)
    print(json.dumps(trio.run(call_rpcnet, *plan) if options.peer == "rpcnet" else asyncio.run(call_grpc(*plan))))


def main() -> None:
    """Measure every workload at every load, and print the tables."""
    parser = argparse.ArgumentParser(description="Goodput against offered load, with rpcnet and with grpc.aio.")
    parser.add_argument("--only", nargs="+", choices=WORKLOADS, default=list(WORKLOADS), help="the workloads")
    parser.add_argument("--loads", nargs="+", type=float, default=[0.9, 1.5, TABLE_LOAD, 4.0])
    parser.add_argument("--seconds", type=float, default=15.0, help=f"of each run, including {WARM_UP:g} of warm-up")
    parser.add_argument("--plot", type=Path, metavar="FILE", help="draw the figures to this SVG file")
    parser.add_argument("--publish", action="store_true", help="write the table and the plot into the docs")
    parser.add_argument("--peer", choices=PEERS, help=argparse.SUPPRESS)
    parser.add_argument("--call", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.peer is not None:
        _be_peer(options)
        return
    if options.seconds <= WARM_UP or (options.publish and TABLE_LOAD not in options.loads):
        parser.error(f"--seconds must be above {WARM_UP:g}, and --publish needs the load {TABLE_LOAD:g}")
    results: dict[tuple[str, str, float], Point] = {}
    for load in sorted(options.loads):
        keys = [(peer, name, load) for name in options.only for peer in PEERS]
        with ThreadPoolExecutor(len(PEERS)) as runs:
            results.update(zip(keys, runs.map(lambda key: measure(*key, options.seconds), keys), strict=True))
        print(f"\n{load:g} times the capacity\n\n{table(results, load)}", flush=True)
    if options.plot is not None:
        options.plot.write_text(picture(results), encoding="utf-8")
    if options.publish:
        publish(results)


if __name__ == "__main__":
    main()
