"""A script that uses other machines through ssh: its first result, its throughput, and its batches on a slow link.

The machines are network namespaces with OpenSSH's server, which needs Linux, root and iproute2. ``first`` needs
the extra ``bench``, and ``slow`` a C compiler.
"""

from __future__ import annotations

import argparse
import json
import signal
import statistics
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # for the code that all benchmarks share

from harness.launcher import Child, Launcher
from harness.link_cases import BITS_PER_SECOND, CASES, QUEUE, ROUND_TRIP, ideal_seconds
from harness.network import LongPath

# isort: split
import _lab  # harness has extended sys.path
import _ssh_lab

FIRST_RESULT = {
    "rpcnet": """
from rpcnet.ext.futures import ClusterExecutor

with ClusterExecutor(1, hosts=["m1", "m2", "m3"]) as pool:
    print(pool.submit(lambda: 6 * 7).result(), flush=True)
""",
    "Dask": """
from dask.distributed import Client, SSHCluster

hosts = ["m1", "m1", "m2", "m3"]  # the first is for the scheduler
options = {"worker_options": {"nthreads": 1}, "scheduler_options": {"port": 0, "dashboard": False}}
with SSHCluster(hosts, **options) as cluster, Client(cluster) as client:
    print(client.submit(lambda: 6 * 7).result(), flush=True)
""",
}
BATCH = """
import json, os, sys, time
import rpcnet
from rpcnet.ext.sync import Host, scatter, start_workers

@rpcnet.service(concurrency=1)
class Jobs:
    @rpcnet.rpc
    def work(self, job: tuple[float, bytes, int]) -> tuple[int, bytes]:
        time.sleep(job[0])
        return len(job[1]), os.urandom(job[2])

if __name__ == "__main__":
    with start_workers(Jobs, hosts=[Host(name, workers=n) for name, n in json.loads(input())]) as cluster:
        for line in sys.stdin:
            lengths, sent, returned = json.loads(line)
            noise = os.urandom(sent + len(lengths))  # no two arguments are equal
            jobs = [(seconds, noise[at : at + sent], returned) for at, seconds in enumerate(lengths)]
            began = time.perf_counter()
            with scatter(cluster.method(Jobs.work), jobs) as results:
                assert [(size, len(data)) for size, data in results] == [(sent, returned)] * len(jobs)
            print(time.perf_counter() - began, flush=True)
"""
PLAIN_SSH = """
import os, subprocess, sys, time

with subprocess.Popen(["ssh", "m1", "echo; wc -c"], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as ssh:
    blocks = [os.urandom({size})] * {count}
    ssh.stdout.readline()
    began = time.perf_counter()
    ssh.stdin.writelines(blocks)
    ssh.stdin.close()
    assert int(ssh.stdout.readline()) == {size} * {count}
    print(time.perf_counter() - began, flush=True)
"""
ARGUMENT_BYTES = 8_000_000


def start(launcher: Launcher, laptop: _ssh_lab.Machine, name: str, program: str) -> Child:
    (laptop.files / f"run_{name}.py").write_text(program, encoding="utf-8")
    return launcher.start(laptop.command(sys.executable, f"run_{name}.py"))


def first_result(rounds: int, candidates: list[str]) -> None:
    """Print the medians of alternating rounds, after one that fills the caches."""
    times: dict[str, list[float]] = {name: [] for name in candidates}
    with _lab.hosts(4) as hosts, _ssh_lab.machines(hosts) as (laptop, *_):
        for name in candidates * (rounds + 1):
            with Launcher() as launcher:
                began, child = time.perf_counter(), start(launcher, laptop, name, FIRST_RESULT[name])
                child.line("42")
                times[name].append(time.perf_counter() - began)
                child.process.wait(120)
    for name, seconds in times.items():
        print(f"first result on three hosts, {name}: {statistics.median(seconds[1:]):.2f} s")


def throughput(rounds: int, buffer_bytes: int, arguments: int) -> None:
    """Print the medians of alternating rounds with large arguments, and with the same bytes through plain ssh."""
    times: dict[str, list[float]] = {"rpcnet": [], "plain ssh": []}
    with _lab.hosts(2) as hosts, _ssh_lab.machines(hosts) as (laptop, m1), Launcher() as launcher:
        m1.limit_buffers(buffer_bytes)
        (batch := start(launcher, laptop, "batch", BATCH)).send([("m1", 2)])
        for _ in range(rounds + 1):
            batch.send(([0] * arguments, ARGUMENT_BYTES, 0))
            times["rpcnet"].append(batch.receive())
            plain = PLAIN_SSH.format(size=ARGUMENT_BYTES, count=arguments)
            times["plain ssh"].append(start(launcher, laptop, "plain", plain).receive())
        dropped = _lab.run(*m1.host.prefix, "awk", "NR > 1 { n += $NF } END { print n }", "/proc/net/udp").strip()
    rates = {name: arguments * ARGUMENT_BYTES / statistics.median(each[1:]) / 1e6 for name, each in times.items()}
    for name, rate in rates.items():
        print(f"arguments of 8 MB, {name}: {rate:.0f} MB/s")
    share = rates["rpcnet"] / rates["plain ssh"]
    print(f"rpcnet has {share:.2f} of the throughput of ssh; the host has dropped {dropped} datagrams")


def slow_link(names: list[str]) -> None:
    """Print the times of the batches of ``links.py``, as multiples of their ideals."""
    path = LongPath(rtt=ROUND_TRIP, mbit=BITS_PER_SECOND / 1e6, queue_bytes=int(QUEUE * BITS_PER_SECOND / 8))
    with _lab.hosts_on(path) as hosts, _ssh_lab.machines(hosts) as (laptop, _):
        for case in map(CASES.__getitem__, names):
            with Launcher() as launcher:
                batch = start(launcher, laptop, "batch", BATCH)
                batch.send([*(("m1", slots) for slots in case.far), *(("localhost", slots) for slots in case.near)])
                batch.send((case.lengths(0), case.argument_bytes, case.result_bytes))
                seconds = json.loads(batch.line(timeout=600))
            print(f"{case.title}: {seconds / ideal_seconds(case, 0):.2f} times the ideal", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("what", choices=["first", "throughput", "slow"])
    parser.add_argument("--rounds", type=int, default=3, help="for first and throughput")
    parser.add_argument("--candidates", nargs="+", choices=FIRST_RESULT, default=list(FIRST_RESULT), help="for first")
    parser.add_argument("--arguments", type=int, default=40, help="how many a round sends, for throughput")
    parser.add_argument(
        "--buffer-bytes", type=int, default=_ssh_lab.USUAL_BUFFER_BYTES, help="the host's rmem_max, for throughput"
    )
    parser.add_argument("--cases", nargs="+", choices=CASES, default=["one", "four", "arguments", "results"])
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    if reason := _ssh_lab.why_not():
        sys.exit(f"this benchmark {reason}")
    if options.what == "slow":
        slow_link(options.cases)
    elif options.what == "first":
        first_result(options.rounds, options.candidates)
    else:
        throughput(options.rounds, options.buffer_bytes, options.arguments)


if __name__ == "__main__":
    main()
