"""``mirror=`` beside ``rsync -a`` through the same ssh: to a host, again without changes, and back.

The machines are network namespaces with OpenSSH's server, which needs Linux, root, iproute2 and rsync. A whole script
also starts its workers, so rpcnet's time is what ``mirror=`` adds to a script without it. rsync's includes its login.
"""

from __future__ import annotations

import argparse
import os
import shutil
import signal
import statistics
import subprocess
import sys
import time
from collections import defaultdict
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # for the code that all benchmarks share

import harness  # noqa: F401 - it extends sys.path

# isort: split
import _lab
import _ssh_lab

SCRIPT = """
import os, re, sys
from pathlib import Path
from rpcnet.ext.futures import ClusterExecutor

def status(pid, field):
    return int(re.search(field + r":\\s*(\\d+)", Path(f"/proc/{pid}/status").read_text())[1])

def task(step):
    if step == "back":
        os.rename(os.path.expanduser("~/copy"), "data/back")
    node = os.getppid()
    return status(status(node, "PPid"), "VmHWM")

with ClusterExecutor(1, hosts=["m1"], mirror=[] if sys.argv[1] == "bare" else ["data"]) as pool:
    keeper = pool.submit(task, sys.argv[1]).result()
print(f"peak memory: {status('self', 'VmHWM') >> 10} MiB in the script, {keeper >> 10} MiB in the keeper")
"""
CASES = {"large": (1, 2 * 10**9), "small": (20_000, 4000)}
RSYNC = {"out": ("data/", "m1:copy"), "unchanged": ("data/", "m1:copy"), "back": ("m1:copy/", "../back")}


def generate(data: Path, count: int, size: int) -> None:
    for number in range(count):
        (directory := data / str(number // 200)).mkdir(parents=True, exist_ok=True)
        block = os.urandom(min(size, 10**6))
        with (directory / f"{number}.bin").open("wb") as file:
            file.writelines([block] * (size // len(block)))


def one_round(count: int, size: int, steps: list[str]) -> dict[str, tuple[float, float]]:
    def timed(*command: str) -> tuple[float, str]:
        os.sync()  # or the command would wait while the files of the one before go to the disk
        began = time.perf_counter()
        said = subprocess.check_output(laptop.command("env", "-C", "project", *command), text=True)
        return time.perf_counter() - began, said.strip()

    times = {}
    with _lab.hosts(2) as hosts, _ssh_lab.machines(hosts) as (laptop, _):
        (project := laptop.files / "project").mkdir()
        (project / "run.py").write_text(SCRIPT, encoding="utf-8")
        timed(sys.executable, "run.py", "out")  # compiles the modules
        generate(project / "data", count, size)
        for step in steps:
            bare = timed(sys.executable, "run.py", "bare")[0]
            rsync, (whole, memory) = timed("rsync", "-a", *RSYNC[step])[0], timed(sys.executable, "run.py", step)
            print(
                f"{step}: rsync {rsync:.2f} s, script {whole:.2f} s, without files {bare:.2f} s; {memory}", flush=True
            )
            times[step] = whole - bare, rsync
        assert sum(path.stat().st_size for path in project.glob("data/back/*/*")) == count * size * ("back" in steps)
    return times


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("case", choices=CASES, help="one file of 2 GB, or 20,000 of 4 kB")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--files", type=int, help="another number of files")
    parser.add_argument("--one-way", action="store_true", help="leave out the way back")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    if reason := _ssh_lab.why_not() or (not shutil.which("rsync") and "needs rsync"):
        sys.exit(f"this benchmark {reason}")
    count, size = CASES[options.case]
    pairs = defaultdict(list)
    for _ in range(options.rounds):
        for step, pair in one_round(options.files or count, size, list(RSYNC)[: 3 - options.one_way]).items():
            pairs[step].append(pair)
    for step, each in pairs.items():
        ours, rsync = map(statistics.median, zip(*each, strict=True))
        print(f"{step}: {ours:.2f} s, rsync {rsync:.2f} s, ratio {statistics.median(a / b for a, b in each):.2f}")


if __name__ == "__main__":
    main()
