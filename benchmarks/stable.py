"""Count the instructions of calls and of starts: figures that do not depend on what else the machine does.

An ordinary call has typed values, a deadline, and a choice of two workers. The client and both workers run in one
process, on the simulated network, in virtual time and with a fixed seed. Only the calls after a warm-up are counted.
One case has real sockets, an asyncio caller and plain handlers instead, to count what a simulation replaces.
Three more cases count the start of a real process; see ``harness/starts.py``.

``valgrind`` counts, and the run switches it on and off. Without it, ``perf stat`` counts the difference between a run
with the calls and one without, and the starts are left out. The figures are compared with ``baseline.json``, for the
same counter, Python, libraries and QUIC engine; ``--update`` writes them there. Exit code 1 means that a figure is more
than 10 % above its baseline. With ``CI=true``, a missing counter or baseline is an error too.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import functools
import gc
import json
import math
import os
import platform
import re
import secrets
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from importlib.util import find_spec
from pathlib import Path
from typing import Any
from unittest import mock

import attrs
import trio
from harness.measure import versions
from harness.messages import Item, Order, Row
from harness.starts import STARTS, count_start
from harness.workloads import PEERS

import rpcnet
import rpcnet.ext.asyncio
from rpcnet._util.observers import run_observer
from rpcnet.testing import SimulatedCluster
from rpcnet.testing import run as simulate

BASELINE = Path(__file__).resolve().parent / "baseline.json"
TOLERANCE = 0.1
"""How far a figure may be above its baseline; repeated runs differ by 1 %."""
SEED = 1
TIMEOUT = 10.0
"""Seconds until the deadline of each call."""
REAL = "real"
"""The load that runs on real sockets."""
SECONDS_PER_CALL = 0.0003
"""About what such a call takes without valgrind."""
PATIENCE = 300.0
"""Real seconds that nothing takes, even under valgrind."""
HEADER = "authorization"
TOKEN = "0123456789" * 20
CHUNK = bytes(range(64))
"""Each value of the client stream. Serializing bytes costs little, so the count shows the cost of the stream itself."""


@attrs.frozen
class Case:
    """One figure."""

    name: str
    """Its name in the baseline."""
    load: str
    """What is counted: a key of ``LOADS`` or of ``STARTS``, or ``REAL``."""
    in_flight: int
    """Calls at a time."""
    warm_up: int
    """Calls or values before those that are counted."""
    calls: int
    """Calls or values that are counted."""
    is_nested: bool = False
    """Whether the client calls a fourth node, whose handler calls the workers."""
    has_token: bool = False
    """Whether each call carries a token, which every node checks and passes on."""


CASES = (
    Case("get, 1 in flight", "get", 1, 50, 200),
    Case("get, 32 in flight", "get", 32, 320, 1280),
    Case("get with a key, 32 in flight", "key", 32, 320, 1280),
    Case("order, 32 in flight", "order", 32, 96, 320),
    Case("rows, 1 in flight", "rows", 1, 4, 8),
    Case("a row in a stream", "stream", 1, 500, 3000),
    Case("64 bytes in a client stream", "upload", 1, 2000, 10_000),
    Case("get in a scatter of 32", "scatter", 32, 320, 1280),
    Case("plain get, asyncio, real UDP", REAL, 1, 50, 200),
    Case("get that waits", "wait", 1, 50, 200),
    Case("nested get", "get", 1, 50, 200, is_nested=True),
    Case("nested get with a token", "get", 1, 50, 200, is_nested=True, has_token=True),
    *(Case(f"start of a {kind}", kind, 0, 0, 1) for kind in STARTS),
)
Counter = Callable[[Case], int]
"""Returns the instructions of a case's calls."""


def make_row(number: int) -> Row:
    """Return the row with a number."""
    return Row(number, f"user {number}", f"user{number}@example.org", number / 8, number % 2 == 0, number * 3)


@rpcnet.service
class Store:
    """The service of both workers."""

    @rpcnet.rpc(idempotent=True)
    async def get(self, key: str, version: int) -> str:
        """Return the value of a key."""
        return f"{key}@{version}"

    @rpcnet.rpc(idempotent=True, key="key")
    async def get_from_owner(self, key: str, version: int) -> str:
        """Return the value of a key, on the worker that owns the key."""
        return f"{key}@{version}"

    @rpcnet.rpc(idempotent=True)
    async def wait_and_get(self, key: str, version: int) -> str:
        """Wait as if for a database, and return the value of a key."""
        await trio.sleep(0.001)
        return f"{key}@{version}"

    @rpcnet.rpc
    async def order(self, order: Order) -> Order:
        """Return its argument."""
        return order

    @rpcnet.rpc(idempotent=True)
    async def rows(self, count: int) -> list[Row]:
        """Return rows."""
        return [make_row(number) for number in range(count)]

    @rpcnet.rpc
    async def stream(self, count: int) -> AsyncIterator[Row]:
        """Yield rows."""
        for number in range(count):
            yield make_row(number)

    @rpcnet.rpc
    async def upload(self, chunks: AsyncIterator[bytes]) -> int:
        """Return how many bytes the client has streamed."""
        received_bytes = 0
        async for chunk in chunks:
            received_bytes += len(chunk)
        return received_bytes


@rpcnet.service
class Front:
    """The service that makes nested calls."""

    @rpcnet.rpc(idempotent=True)
    async def get(self, key: str, version: int) -> str:
        """Ask a worker through a new stub, as the manual teaches."""
        return await rpcnet.current_node().stub(Store).get(key, version)


@rpcnet.hook
def authenticate(call: rpcnet.ServerCall) -> None:
    if call.metadata.get(HEADER) != TOKEN:
        raise rpcnet.Unauthenticated("invalid token")


@rpcnet.service
class PlainStore:
    """The service on real sockets, whose handler runs in a thread."""

    @rpcnet.rpc(idempotent=True)
    def get(self, key: str, version: int) -> str:
        """Return the value of a key."""
        return f"{key}@{version}"


async def play_on_sockets(case: Case, *, switches_valgrind: bool) -> None:
    """Make the calls of a case from asyncio, over loopback.

    Valgrind and other programs slow it down, and real timers would then change the count by a third. So the clocks of
    both loops advance by a fixed step for each call, and no thread is interrupted or counts as slow.
    """
    security, now = rpcnet.Security.shared_secret(secrets.token_urlsafe(32)), time.perf_counter()

    def clock() -> float:
        return now

    async def load(count: int) -> None:
        nonlocal now
        for number in range(count):
            now += SECONDS_PER_CALL
            await _get(store, number)

    sys.setswitchinterval(PATIENCE)
    async with contextlib.AsyncExitStack() as stack:  # closing needs the real clock
        with (
            mock.patch("trio._core._run.perf_counter", clock),
            mock.patch.object(asyncio.get_running_loop(), "time", clock),
            mock.patch("rpcnet._handlers.threads.handler_threads._SHORT_WAIT", PATIENCE),
        ):
            server = await stack.enter_async_context(rpcnet.ext.asyncio.Server([PlainStore()], security=security))
            connection = await stack.enter_async_context(rpcnet.ext.asyncio.connect(server.address, security=security))
            store = connection.stub(PlainStore, timeout=TIMEOUT)
            gc.collect()
            await load(case.warm_up)
            with _counted(switches_valgrind=switches_valgrind):
                await load(case.calls)


def play(case: Case, *, switches_valgrind: bool) -> None:
    """Make the calls of a case in a simulation; this is what is counted."""

    async def scenario(cluster: SimulatedCluster) -> None:
        run_observer.set(run_observer.get()._replace(on_endpoint=lambda _: None))  # real nodes trace no calls
        del trio.lowlevel.current_clock().current_time  # nor does a wrapper for drift surround their clock
        load = functools.partial(LOADS[case.load], await _start_nodes(cluster, case), case.in_flight)
        gc.collect()  # otherwise the imports decide whether a collection of their objects is counted
        await load(case.warm_up)
        with _counted(switches_valgrind=switches_valgrind):
            await load(case.calls)

    simulate(scenario, seed=SEED, stuck_after=None)  # under valgrind on a busy machine, imports can take minutes


async def _start_nodes(cluster: SimulatedCluster, case: Case) -> Store | Front:
    """Start the nodes of a case, and return the client's stub."""
    services = {"n0": [], "n1": [Store()], "n2": [Store()]}
    called = Store
    if case.is_nested:
        services["n3"] = [Front()]
        called = Front
    if case.has_token:
        config = rpcnet.NodeConfig(rpc=rpcnet.RpcConfig(propagate_metadata=[HEADER]))
        # `start` takes no middleware.
        with mock.patch("rpcnet.testing._cluster.Node", functools.partial(rpcnet.Node, middleware=[authenticate])):
            client, *_ = await cluster.start(len(services), services=services.get, config=config)
        metadata = {HEADER: TOKEN}
    else:
        client, *_ = await cluster.start(len(services), services=services.get)
        metadata = {}
    await cluster.converged()
    return client.node.stub(called, metadata=metadata)


async def _get(store: Store, number: int) -> None:
    _verify(await store.get("user:42", number), f"user:42@{number}")


async def _get_from_owner(store: Store, number: int) -> None:
    key = f"user:{number % 100}"
    _verify(await store.get_from_owner(key, number), f"{key}@{number}")


async def _wait_and_get(store: Store, number: int) -> None:
    _verify(await store.wait_and_get("user:42", number), f"user:42@{number}")


async def _order(store: Store, number: int) -> None:
    items = [Item(f"sku-{line}", line, line * 1.25) for line in range(20)]
    order = Order(number, "Ada Lovelace", items, {"channel": "web", "region": "eu"})
    _verify(await store.order(order), order)


async def _rows(store: Store, _number: int) -> None:
    rows = await store.rows(1000)
    _verify((len(rows), rows[-1]), (1000, make_row(999)))


async def _call(call: Callable[[Store, int], Awaitable[None]], store: Store, in_flight: int, count: int) -> None:
    numbers = iter(range(count))

    async def caller() -> None:
        for number in numbers:
            with trio.fail_after(TIMEOUT):
                await call(store, number)

    async with trio.open_nursery() as nursery:
        for _ in range(in_flight):
            nursery.start_soon(caller)


async def _stream(store: Store, _in_flight: int, count: int) -> None:
    with trio.fail_after(TIMEOUT):
        async with store.stream(count) as rows:
            _verify([row.number async for row in rows], list(range(count)))


async def _upload(store: Store, _in_flight: int, count: int) -> None:
    async def chunks() -> AsyncIterator[bytes]:
        for _ in range(count):
            yield CHUNK

    with trio.fail_after(TIMEOUT):
        _verify(await store.upload(chunks()), count * len(CHUNK))


async def _scatter(store: Store, in_flight: int, count: int) -> None:
    with trio.fail_after(TIMEOUT):
        async with rpcnet.scatter(functools.partial(store.get, "k"), range(count), concurrency=in_flight) as values:
            _verify([value async for value in values], [f"k@{number}" for number in range(count)])


def _verify(answer: object, expected: object) -> None:
    if answer != expected:
        raise AssertionError("the answer is wrong")


LOADS: dict[str, Callable[[Store, int, int], Awaitable[None]]] = {
    "get": functools.partial(_call, _get),
    "key": functools.partial(_call, _get_from_owner),
    "wait": functools.partial(_call, _wait_and_get),
    "order": functools.partial(_call, _order),
    "rows": functools.partial(_call, _rows),
    "stream": _stream,
    "upload": _upload,
    "scatter": _scatter,
}
"""Each takes the stub, the number of calls in flight, and the number of calls or values."""


@contextlib.contextmanager
def _counted(*, switches_valgrind: bool) -> Iterator[None]:
    if switches_valgrind:
        _switch("on")
    yield
    if switches_valgrind:
        _switch("off")


def _switch(instrumentation: str) -> None:
    subprocess.run(
        ["callgrind_control", "-i", instrumentation, str(os.getpid())], check=True, stdout=subprocess.DEVNULL
    )


def find_counter() -> tuple[str, Counter] | None:
    """Return the name of a tool that can count instructions here, and the function that uses it."""
    # Only some hosts of virtual machines support perf, and the baseline should apply on all of them.
    if shutil.which("valgrind") and shutil.which("callgrind_control"):
        return "valgrind", _count_by_valgrind
    if shutil.which("perf"):
        with contextlib.suppress(subprocess.CalledProcessError, ValueError):
            _perf([sys.executable, "-c", ""])
            return "perf", _count_by_perf
    return None


def _count_by_perf(case: Case) -> int:
    return _perf(_command(case)) - _perf(_command(attrs.evolve(case, calls=0)))


def _perf(command: list[str]) -> int:
    done = subprocess.run(
        ["perf", "stat", "-x", ",", "-e", "instructions:u", "--", *command],
        env=_environment(),
        check=True,
        stderr=subprocess.PIPE,
        text=True,
    )
    line = next((line for line in done.stderr.splitlines() if "instructions" in line), "")
    return int(line.partition(",")[0])


def _count_by_valgrind(case: Case) -> int:
    if case.load in STARTS:
        return count_start(case.load)
    with tempfile.TemporaryDirectory() as directory:
        options = ["--tool=callgrind", "--instr-atstart=no", f"--callgrind-out-file={directory}/out"]
        done = subprocess.run(
            ["valgrind", *options, *_command(case), "--switches-valgrind"],
            env=_environment(),
            check=False,
            stderr=subprocess.PIPE,
            text=True,
        )
    found = re.search(r"Collected\s*:\s*(\d+)", done.stderr)
    if found is None or done.returncode:
        raise SystemExit(f"valgrind reported no count:\n{done.stderr}")
    return int(found[1])


def _command(case: Case) -> list[str]:
    return [sys.executable, __file__, "--play", json.dumps(attrs.asdict(case))]


def _environment() -> dict[str, str]:
    return {**os.environ, "PYTHONHASHSEED": "0", "RPCNET_ENGINE": engine()}


def engine() -> str:
    """Return the QUIC engine to use: that of ``RPCNET_ENGINE``, or the native one if it is installed."""
    return os.environ.get("RPCNET_ENGINE") or ("native" if find_spec("rpcnet._net.quic._native") else "aioquic")


def measure(count: Counter, cases: Sequence[Case]) -> dict[str, int]:
    """Return the instructions of one call, by case. The cases run in parallel, which does not affect counts."""
    with ThreadPoolExecutor(os.cpu_count()) as threads:
        counted = threads.map(count, cases)
        return {case.name: round(total / case.calls) for case, total in zip(cases, counted, strict=True)}


def key_of(counter: str) -> dict[str, str]:
    """Return what figures must have in common to be compared."""
    packages = [package for package in PEERS["rpcnet"].packages if package != "rpcnet"]
    # Two builds of the same version of Python need different numbers of instructions.
    is_optimized = "--enable-optimizations" in (sysconfig.get_config_var("CONFIG_ARGS") or "")
    build = "optimized" if is_optimized else "plain"
    key = {"counter": counter, "processor": platform.machine(), "engine": engine(), "python build": build}
    return key | versions(packages)


def _entries() -> list[dict[str, Any]]:
    if not BASELINE.exists():
        return []
    return json.loads(BASELINE.read_text(encoding="utf-8"))


def baseline_of(counter: str) -> dict[str, int]:
    """Return the recorded instructions that apply here, by case."""
    key = key_of(counter)
    return next((entry["instructions"] for entry in _entries() if entry["key"] == key), {})


def require_baseline(counter: str, cases: Sequence[Case]) -> None:
    """Exit unless every case has a baseline, without which its check could never fail."""
    known = baseline_of(counter)
    if missing := [case.name for case in cases if case.name not in known]:
        sys.exit(
            f"no baseline of {missing} for {json.dumps(key_of(counter))}: "
            f"run `make bench-stable ARGS=--update` on this machine, and commit {BASELINE.name}"
        )


def compare(counter: str, found: dict[str, int], *, update: bool) -> bool:
    """Print the figures with their difference to the baseline, and write a new baseline if asked to.

    Returns:
        Whether all of them are acceptable.
    """
    key = key_of(counter)
    before = baseline_of(counter)
    print(f"instructions per call or value, client and server together, or per start, counted by {counter}")
    for name, instructions in found.items():
        known = before.get(name)
        change = (
            f"{instructions / known - 1:+.1%} to the baseline's {known:,}" if known else "no baseline of these versions"
        )
        print(f"  {name:<30}{instructions:>14,}   {change}")
    if update:
        entries = [entry for entry in _entries() if entry["key"] != key]
        entries.append({"key": key, "instructions": before | found})
        BASELINE.write_text(json.dumps(entries, indent=1) + "\n", encoding="utf-8")
        print(f"written to {BASELINE}")
        return True
    return all(found[name] <= before.get(name, math.inf) * (1 + TOLERANCE) for name in found)


def main(arguments: Sequence[str] | None = None) -> None:
    """Count and compare; or, as the process that is counted, make the calls of a case."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--update", action="store_true", help="make the figures the baseline of these versions")
    names = [case.name for case in CASES]
    parser.add_argument("--only", nargs="+", choices=names, default=names, metavar="CASE", help="the names of cases")
    parser.add_argument("--play", default="", help="a case as JSON: make its calls and count nothing")
    parser.add_argument("--switches-valgrind", action="store_true", help="with --play: only the calls are counted")
    options = parser.parse_args(arguments)
    if options.play:
        case = Case(**json.loads(options.play))
        if case.load == REAL:
            asyncio.run(play_on_sockets(case, switches_valgrind=options.switches_valgrind))
        else:
            play(case, switches_valgrind=options.switches_valgrind)
        return
    is_in_ci = os.environ.get("CI") == "true"
    counter = find_counter()
    if counter is None:
        print("neither 'perf stat -e instructions:u' nor valgrind works here: nothing is counted")
        if is_in_ci:
            sys.exit("CI needs valgrind")
        return
    name, count = counter
    cases = [case for case in CASES if case.name in options.only]
    if name != "valgrind":
        cases = [case for case in cases if case.load not in STARTS]
    if is_in_ci and not options.update:
        require_baseline(name, cases)
    if not compare(name, measure(count, cases), update=options.update):
        sys.exit(f"a figure is more than {TOLERANCE:.0%} above its baseline")


if __name__ == "__main__":
    main()
