"""Jobs that compute and carry data, on two worker processes: rpcnet, joblib, ``ProcessPoolExecutor`` and Dask.

rpcnet takes part four times: with a typed service under ``start_workers`` and under ``rpcnet run``, with
``ClusterExecutor.map``, and as a backend of joblib.

Run it with ``python benchmarks/jobs/jobs.py``. It needs the extra ``interop``, Linux, root and iproute2: everything
runs in a network namespace that has only loopback. The first run installs joblib and Dask in a directory of their own.

The candidates take turns with fresh processes, and every result is verified. Memory is the peak of the proportional set
size of all processes, including the items and results. Sampling it takes time, so it has a round of its own.
"""

from __future__ import annotations

import argparse
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import threading
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from farm import DASK_VERSION, LOOPBACK_MTU

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # for the code that all benchmarks share

from harness import BENCHMARKS
from harness.launcher import Launcher
from harness.measure import machine
from harness.network import NoNetwork, leave_network, sent_bytes
from harness.real_jobs import ALL_BATCHES, BATCHES, SLEEPING, checksum
from harness.session import PeerFailed

CANDIDATES = {
    "start_workers": "`start_workers`",
    "rpcnet": "`rpcnet run`",
    "cluster_map": "`ClusterExecutor`",
    "cluster_joblib": "its backend of joblib",
    "joblib": "joblib",
    "executor": "`ProcessPoolExecutor`",
    "dask": "Dask",
}
PACKAGES = {"joblib": "joblib==1.6.0", "cluster_joblib": "joblib==1.6.0", "dask": f"distributed=={DASK_VERSION}"}
ADDRESS = "127.0.0.1:7946"
_ONE_THREAD = dict.fromkeys(["OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS"], "1")


class Round(NamedTuple):
    """One batch of one candidate."""

    seconds: float
    wire_bytes: int
    peak_bytes: int
    checksum: int


def install(package: str, peers: Path) -> None:
    """Install a package in a directory with its name, unless it is there."""
    if not (peers / package).exists():
        print(f"installing {package} in {peers}", file=sys.stderr, flush=True)
        subprocess.run([sys.executable, "-m", "pip", "install", "-q", "--target", peers / package, package], check=True)


def peak_memory(done: threading.Event) -> int:
    """Return the peak memory of all other processes in this network namespace, until the event is set."""
    peak, own = 0, Path("/proc/self").resolve()
    while not (peak and done.wait(0.02)):
        total = 1
        for process in Path("/proc").glob("[0-9]*"):
            with suppress(OSError, IndexError):  # it has ended
                if process != own and (process / "ns/net").samefile(own / "ns/net"):
                    total += 1024 * int((process / "smaps_rollup").read_text().split("\nPss:")[1].split()[0])
        peak = max(peak, total)
    return peak


def run_round(candidate: str, name: str, jobs: int, peers: Path, *, samples_memory: bool) -> Round:
    """Start the processes of a candidate, and run one batch."""
    with tempfile.TemporaryDirectory() as scratch, Launcher() as launcher, ThreadPoolExecutor(1) as sampler:
        variables = {"BATCH": name, "TMPDIR": scratch, **_ONE_THREAD}
        command = [sys.executable, BENCHMARKS / "peers/jobs_callers.py", candidate, str(jobs)]
        if candidate == "rpcnet":
            processes = ALL_BATCHES[name].processes
            node = f"-m rpcnet run peers.jobs_rpcnet:Jobs --workers {processes} --bind {ADDRESS}".split()
            launcher.start([sys.executable, *node], **variables).line(f" at {ADDRESS}")
            command.append(ADDRESS)
        elif candidate in PACKAGES:
            variables["PYTHONPATH"] = f"{BENCHMARKS}{os.pathsep}{peers / PACKAGES[candidate]}"
        caller = launcher.start(command, **variables)
        caller.line("ready")
        done, before = threading.Event(), sent_bytes()
        sampling = sampler.submit(peak_memory, done) if samples_memory else None
        try:
            caller.send("start")
            seconds, wire_bytes = caller.receive(), sent_bytes() - before
        finally:
            done.set()
        peak = sampling.result() if sampling else 0
        caller.send("verify")
        found = caller.receive()
        caller.process.wait(60)  # joblib removes its files in shared memory
    return Round(seconds, wire_bytes, peak, found)


def measure(name: str, options: argparse.Namespace) -> str:
    """Return the row of a batch."""
    batch, rounds = ALL_BATCHES[name], defaultdict(list)
    jobs, shared = options.jobs or batch.jobs, batch.shared()
    serial = (batch.function(batch.item(number), **shared) for number in range(jobs))
    expected = checksum(range(jobs) if name in SLEEPING else serial)
    for number in range(1 + options.rounds):
        for candidate in options.candidates[:: -1 if number % 2 else 1]:
            result = run_round(candidate, name, jobs, options.peers, samples_memory=not number)
            if result.checksum != expected:
                raise PeerFailed(f"{name}: the results of {candidate} are wrong")
            rounds[candidate].append(result)
            print(f"round {number}, {name}, {candidate}: {result.seconds:.2f} s", file=sys.stderr, flush=True)
    cells = []
    for first, *timed in rounds.values():
        seconds = f"{statistics.median(each.seconds for each in timed or [first]):#.2g}".rstrip(".")
        cells.append(f"{seconds} ({first.wire_bytes / 1e6:,.0f}; {first.peak_bytes / 1e6:,.0f})")
    return f"| {jobs:,} {batch.title} | {' | '.join(cells)} |"


def main() -> None:
    """Measure, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", nargs="+", choices=ALL_BATCHES, default=list(BATCHES))
    parser.add_argument("--candidates", nargs="+", choices=CANDIDATES, default=list(CANDIDATES))
    parser.add_argument("--rounds", type=int, default=3, help="with 0, the time is that of the round for memory")
    parser.add_argument("--jobs", type=int, help="run this many jobs of each batch, as a smoke test")
    peers = BENCHMARKS.parent / "build" / "job-peers"
    parser.add_argument("--peers", type=Path, default=peers, help="the directory for joblib and Dask")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    packages = sorted({PACKAGES[each] for each in options.candidates if each in PACKAGES})
    for package in packages:
        install(package, options.peers)
    try:
        leave_network(LOOPBACK_MTU)  # to count bytes, and because Dask would look for a route to a public address
        print(f"| batch | {' | '.join(CANDIDATES[each] for each in options.candidates)} |")
        print("| --- " * (1 + len(options.candidates)) + "|")
        for name in options.only:
            print(measure(name, options), flush=True)
    except (NoNetwork, PeerFailed) as error:
        sys.exit(str(error))
    here = machine()
    print(f"\nSeconds (MB on the network; MB of memory). Medians of {options.rounds} rounds.")
    print(", ".join([f"{here['processor']}, {here['usable_cores']} cores", *packages]))


if __name__ == "__main__":
    main()
