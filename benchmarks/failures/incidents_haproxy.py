"""The worst three incidents with real processes: rpcnet without settings, next to a tuned HAProxy.

Each worker serves the same handler by rpcnet and by HTTP, and both get the same traffic at the same time, as described
in ``incidents.py``. There is one client and one HAProxy, or ten independent ones. It prints the failed calls as rows of
a Markdown table. It needs root, haproxy, iptables and iproute2, and runs in a network namespace of its own.
"""

from __future__ import annotations

import argparse
import json
import logging
import math
import os
import random
import shutil
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from functools import partial
from pathlib import Path

import trio

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # for the code that all benchmarks share

from harness.launcher import Child, Launcher
from harness.network import NoNetwork, leave_network

import rpcnet

WORK, SLOTS, RATE, TIMEOUT, WARM_UP = 0.04, 4, 100, 1.0, 4.0
RPC_PORT, HTTP_PORT, FIRST_PROXY_PORT = 7946, 8000, 9000
INCIDENTS = {"raises": "one worker raises at once", "hangs": "its handlers hang", "zone": "the preferred zone is lost"}
HAPROXY = """
global
    nbthread 1
    maxconn 400
defaults
    mode http
    timeout client 5s
    timeout connect 100ms
    timeout server 300ms
    timeout check 300ms
    retries 2
    option redispatch 1
listen work
    bind 127.0.0.1:{port}
    balance leastconn
    option allbackups
    option httpchk GET /health
    retry-on all-retryable-errors
    http-request disable-l7-retry if METH_POST
    http-reuse always
    default-server check inter 500ms fall 1 downinter 5s fastinter 5s rise 2
    default-server observe layer7 error-limit 2 on-error mark-down
"""
"""Two errors or a failed check take a worker out for ten seconds. A GET is repeated after an error or 300 ms."""


@rpcnet.service
class Work:
    """A handler that can be broken. Its health check does not notice that."""

    def __init__(self) -> None:
        self.fault, self._slots = "", trio.CapacityLimiter(SLOTS)

    @rpcnet.rpc(idempotent=True)
    async def read(self) -> None:
        if self.fault == "raises":
            raise OSError("no space left on device")
        async with self._slots:
            await trio.sleep(math.inf if self.fault == "hangs" else WORK)

    @rpcnet.rpc
    async def write(self) -> None:
        await self.read()


async def serve_http(work: Work, stream: trio.SocketStream) -> None:
    with suppress(trio.BrokenResourceError):
        async for request in stream:  # each fits into one segment
            status = 200
            try:
                if b"/health" not in request:
                    await work.read()
            except OSError:
                status = 500
            await stream.send_all(b"HTTP/1.1 %d -\r\nContent-Length: 0\r\n\r\n" % status)


async def worker(host: str, zone: str, seed: str) -> None:
    by_rpc, by_http = Work(), Work()
    seeds = [] if seed == host else [f"{seed}:{RPC_PORT}"]
    node = rpcnet.Node(bind=f"{host}:{RPC_PORT}", seeds=seeds, tags={"zone": zone}, services=[by_rpc])
    async with node, trio.open_nursery() as nursery:
        await nursery.start(partial(trio.serve_tcp, partial(serve_http, by_http), HTTP_PORT, host=host))
        print("ready", flush=True)
        by_rpc.fault = by_http.fault = json.loads(await trio.to_thread.run_sync(input))


async def call_http(port: int, method: str) -> None:
    async with await trio.open_tcp_stream("127.0.0.1", port) as stream:
        verb = b"GET" if method == "read" else b"POST"
        await stream.send_all(verb + b" / HTTP/1.1\r\nHost: work\r\nContent-Length: 0\r\n\r\n")
        if not (response := await stream.receive_some()).startswith(b"HTTP/1.1 200"):
            raise OSError(response)


async def wait_for_proxy(port: int) -> None:
    with trio.fail_after(30):
        while True:
            with suppress(OSError):
                return await call_http(port, "read")
            await trio.sleep(0.1)


async def traffic(stubs: list[Work], seconds: float, rng: random.Random, failed: Counter[str]) -> None:
    async def count(candidate: str, call: Callable[[], Awaitable[None]]) -> None:
        try:
            with trio.fail_after(TIMEOUT):
                await call()
        except OSError, rpcnet.RpcNetError, trio.TooSlowError, trio.BrokenResourceError:
            failed[candidate] += 1

    due = trio.current_time()
    async with trio.open_nursery() as nursery:
        for _ in range(round(seconds * RATE)):
            number, method = rng.randrange(len(stubs)), rng.choice(["read", "write"])
            nursery.start_soon(count, "rpcnet", getattr(stubs[number], method))
            nursery.start_soon(count, "haproxy", partial(call_http, FIRST_PROXY_PORT + number, method))
            await trio.sleep_until(due := due + rng.expovariate(RATE))


def begin(incident: str, workers: dict[str, Child]) -> None:
    if incident == "zone":
        near = ",".join(list(workers)[:3])
        for side in ("--source", "--destination"):
            subprocess.run(["iptables", "-w", "-A", "INPUT", side, near, "-j", "DROP"], check=True)
    else:
        list(workers.values())[1].send(incident)


async def load(incident: str, count: int, workers: dict[str, Child], seconds: float) -> Counter[str]:
    seeds = [f"{host}:{RPC_PORT}" for host in workers]
    stubs, rng, failed = [], random.Random(0), Counter[str]()
    async with AsyncExitStack() as stack:
        for number in range(count):
            await wait_for_proxy(FIRST_PROXY_PORT + number)
            near = rpcnet.PreferZone(zone="a") if incident == "zone" else None
            client = await stack.enter_async_context(rpcnet.connect_cluster(seeds, balancing=near))
            await client.registry.wait_for(len(workers), where="zone")
            stubs.append(client.stub(Work))
        await traffic(stubs, WARM_UP, rng, early := Counter[str]())
        if early:
            print(f"calls failed before the incident; is the machine busy? {dict(early)}", file=sys.stderr)
        begin(incident, workers)
        await traffic(stubs, seconds, rng, failed)
    return failed


def measure(incident: str, count: int, seconds: float) -> Counter[str]:
    """Return the failed calls of both candidates, with so many balancers each."""
    leave_network()  # a new one, without the rules and sockets of the last run
    zones = {f"127.0.1.{number + 1}": "ab"[number > 2] for number in range(6 if incident == "zone" else 5)}
    with Launcher() as launcher, tempfile.TemporaryDirectory() as directory:
        command = [sys.executable, __file__, "--worker"]
        workers = {host: launcher.start([*command, host, zone, next(iter(zones))]) for host, zone in zones.items()}
        for child in workers.values():
            child.line("ready")
        servers = "".join(
            f"    server {host} {host}:{HTTP_PORT}{' backup' * (incident == 'zone' and zone == 'b')}\n"
            for host, zone in zones.items()
        )
        for port in range(FIRST_PROXY_PORT, FIRST_PROXY_PORT + count):
            path = Path(directory, f"{port}.cfg")
            path.write_text(HAPROXY.format(port=port) + servers, encoding="utf-8")
            subprocess.run(["haproxy", "-c", "-q", "-f", path], check=True)
            launcher.start(["haproxy", "-db", "-f", path])
        os.environ["RPCNET_SECRET"] = launcher.secret
        return trio.run(load, incident, count, workers, seconds)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", choices=INCIDENTS)
    parser.add_argument("--seconds", type=float, default=20, help="the duration of an incident")
    parser.add_argument("--worker", nargs=3, help=argparse.SUPPRESS)
    options = parser.parse_args()
    logging.disable(logging.CRITICAL)
    if options.worker:
        trio.run(worker, *options.worker)
    if missing := [name for name in ("haproxy", "iptables", "ip") if not shutil.which(name)]:
        sys.exit(f"not installed: {', '.join(missing)}")
    print(
        "| failed calls | rpcnet, 1 client | 1 HAProxy | rpcnet, 10 clients | 10 HAProxies |",
        "| --- " * 5 + "|",
        sep="\n",
    )
    for incident in [options.only] if options.only else INCIDENTS:
        try:
            runs = [measure(incident, count, options.seconds) for count in (1, 10)]
        except NoNetwork as error:
            sys.exit(str(error))
        print(f"| {INCIDENTS[incident]} |", *[f"{run['rpcnet']} | {run['haproxy']} |" for run in runs], flush=True)


if __name__ == "__main__":
    main()
