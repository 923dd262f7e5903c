"""Compare the cache of ``examples/p2p_cache`` with memcached, using the same client and protocol.

Run it with ``python benchmarks/calls/cache.py``; it needs Debian's memcached (``apt-get install memcached``). Each
round measures memcached, one node of the cache, and three nodes with two replicas. The output lists the medians of:

* operations per second of one client process with 32 connections, each of which waits for every answer;
* the servers' processor time per operation, summed over all nodes. This figure is more reliable on a busy machine.
  Besides, the client limits memcached's rate.
"""

from __future__ import annotations

import argparse
import itertools
import math
import os
import platform
import re
import secrets
import shutil
import signal
import socket
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import attrs
import trio

ROOT = Path(__file__).resolve().parents[2]
CONNECTIONS = 32
KEYS = 1000
VALUE = b"x" * 100
MANY = 100
_TICK = os.sysconf("SC_CLK_TCK")


@attrs.frozen
class Work:
    """The operation that a connection repeats."""

    name: str
    request: bytes
    """The request; ``%d`` stands for the number of a key."""
    end: bytes
    """The last bytes of the answer."""
    keys: int = 1
    """The number of keys per request."""


WORK = (
    Work("get", b"get key%d\r\n", b"END\r\n"),
    Work("set", b"set key%%d 0 0 %d\r\n%b\r\n" % (len(VALUE), VALUE), b"STORED\r\n"),
    Work(f"get of {MANY} keys", b"get " + b" ".join(b"key%d" % key for key in range(MANY)) + b"\r\n", b"END\r\n", MANY),
)


@attrs.frozen
class Server:
    """A server, or several nodes, with the port of one of them."""

    name: str
    port: int
    pids: tuple[int, ...]

    def processor_seconds(self) -> float:
        """Return the processor time of its processes so far."""
        fields = [Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split() for pid in self.pids]
        return sum(int(user) + int(system) for *_, user, system in (each[:13] for each in fields)) / _TICK


def is_listening(port: int) -> bool:
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", port)) == 0


@contextmanager
def memcached() -> Iterator[Server]:
    """Run a memcached on a free port."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    process = subprocess.Popen(["memcached", "-u", "nobody", "-l", "127.0.0.1", "-p", str(port), "-U", "0"])
    try:
        while not is_listening(port):  # it prints nothing when it is ready
            if process.poll() is not None:
                sys.exit(f"memcached has ended with {process.returncode}")
            time.sleep(0.05)
        yield Server("memcached", port, (process.pid,))
    finally:
        process.kill()
        process.wait()


@contextmanager
def cluster(nodes: int) -> Iterator[Server]:
    """Run nodes of the cache, each a process."""
    process = subprocess.Popen(
        [sys.executable, "-m", "examples.p2p_cache.cluster", "--nodes", str(nodes), "--port", "0", "--memcached", "0"],
        cwd=ROOT,
        env={**os.environ, "RPCNET_SECRET": secrets.token_urlsafe(32)},
        stdout=subprocess.PIPE,
        text=True,
        start_new_session=True,  # so that all of them can be ended
    )
    assert process.stdout is not None
    try:
        lines = list(itertools.islice(process.stdout, nodes))
        pids = tuple(int(line.split()[-1]) for line in lines)
        found = re.search(r":(\d+) and nodes", lines[0])
        assert found is not None
        yield Server(f"{nodes} node{'s' * (nodes > 1)}", int(found[1]), pids)
    finally:
        os.killpg(process.pid, signal.SIGKILL)
        process.communicate()


async def measure(server: Server, work: Work, seconds: float) -> tuple[float, float]:
    """Return operations per second, and the servers' processor time per operation in microseconds."""
    done = 0
    has_answered = trio.Event()

    async def ask(number: int) -> None:
        nonlocal done
        async with await trio.open_tcp_stream("127.0.0.1", server.port) as stream:
            for key in itertools.count(number * 31):
                await stream.send_all(work.request % (key % KEYS) if b"%d" in work.request else work.request)
                answer = b""
                while not answer.endswith(work.end):
                    answer += await stream.receive_some()
                assert answer.count(VALUE) == work.keys or work.name == "set"
                done += 1
                has_answered.set()

    before = server.processor_seconds()
    begun = time.perf_counter()
    async with trio.open_nursery() as nursery:
        for number in range(CONNECTIONS):
            nursery.start_soon(ask, number)
        await trio.sleep(seconds)
        with trio.fail_after(60):
            await has_answered.wait()  # on a busy machine, a short measurement may have no answer yet
        nursery.cancel_scope.cancel()
    elapsed, used = time.perf_counter() - begun, server.processor_seconds() - before
    return done / elapsed, used / done * 1e6


async def fill(server: Server) -> None:
    """Write all keys once."""
    async with await trio.open_tcp_stream("127.0.0.1", server.port) as stream:
        requests = [WORK[1].request % key for key in range(KEYS)]
        await stream.send_all(b"".join(requests))
        answer = b""
        while answer.count(b"STORED") < KEYS:
            answer += await stream.receive_some()


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=2.0, help="of each measurement (%(default)s)")
    parser.add_argument("--rounds", type=int, default=3, help="(%(default)s)")
    options = parser.parse_args()
    if shutil.which("memcached") is None:
        sys.exit("memcached is not installed: apt-get install memcached")
    with ExitStack() as stack:
        servers = [stack.enter_context(each) for each in (cluster(1), cluster(3), memcached())]
        for server in servers:
            trio.run(fill, server)
        load = os.getloadavg()[0]
        print(f"{platform.machine()}, {os.cpu_count()} cores, Python {platform.python_version()}; load {load:.1f}")
        print(f"{'':18}{'':12}{'per second':>12}{'memcached is':>14}{'CPU us each':>13}{'memcached is':>14}")
        for work in WORK:
            rounds = [
                [trio.run(measure, each, work, options.seconds) for each in servers] for _ in range(options.rounds)
            ]
            rates = [statistics.median(each[number][0] for each in rounds) for number in range(len(servers))]
            costs = [statistics.median(each[number][1] for each in rounds) for number in range(len(servers))]
            for server, rate, cost in zip(servers, rates, costs, strict=True):
                cost_ratio = cost / costs[-1] if costs[-1] else math.nan  # memcached may use less than one tick
                ratios = f"{rates[-1] / rate:13.1f}x{cost:13.0f}{cost_ratio:13.1f}x"
                print(f"{work.name:18}{server.name:12}{rate:12.0f}{ratios}")


if __name__ == "__main__":
    main()
