"""Batches with ``mirror=`` in this checkout and in another, such as that of the last release, through real ssh.

The host is a network namespace with OpenSSH's server, which needs Linux, root and iproute2. The tasks sleep, so that
two cores can run several workers. A time lasts from the first task until the script has all results and files.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import shlex
import shutil
import signal
import statistics
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from mirror import generate  # it extends sys.path

# isort: split
import _lab
import _ssh_lab

SCRIPT = """
import json, os, sys, time
from pathlib import Path
import joblib
import rpcnet
from rpcnet.ext.futures import ClusterExecutor

checkout, (count, seconds, size, _, workers, forms) = json.loads(sys.argv[1])

def task(name):
    time.sleep(seconds)
    if size:
        Path(name).write_bytes(os.urandom(1000) * (size // 1000))

times = {}
with ClusterExecutor(workers, hosts=["m1"], mirror=["data"], initializer=joblib.cpu_count) as pool:
    used = {rpcnet.__file__, *pool.map(lambda _: time.sleep(0.3) or rpcnet.__file__, range(workers))}
    assert used == {checkout + "/rpcnet/__init__.py"}, used
    for form in forms:
        os.makedirs(f"data/out/{form}")
        names = [f"data/out/{form}/{number}" for number in range(count)]
        began = time.perf_counter()
        if form == "map":
            list(pool.map(task, names))
        else:
            joblib.Parallel(-1, pool.joblib_backend())(map(joblib.delayed(task), names))
        times[form] = time.perf_counter() - began
        assert not size or {os.path.getsize(name) for name in names} == {size}
print(json.dumps(times))
"""


class Case(NamedTuple):
    """One batch."""

    tasks: int
    seconds: float
    output_bytes: int
    other_files: int
    workers: int
    forms: tuple[str, ...]


CASES = {
    "small": Case(2000, 0.02, 4000, 0, 8, ("map", "joblib")),
    "crowded": Case(2000, 0.02, 0, 200_000, 8, ("map", "joblib")),
    "large": Case(100, 0.5, 20_000_000, 0, 4, ("map",)),
}


class Lab(NamedTuple):
    """Two machines, and the checkouts by name. Each has its own cache on the host."""

    laptop: _ssh_lab.Machine
    host: _ssh_lab.Machine
    checkouts: dict[str, str]

    def run(self, name: str, case: Case) -> dict[str, float]:
        path = f"PYTHONPATH={self.checkouts[name]}"
        (self.host.files / ".bashrc").write_text(f"export {shlex.quote(path)} XDG_CACHE_HOME=$HOME/{name}\n")
        os.sync()  # or this run would wait while the files of the one before go to the disk
        argument = json.dumps([self.checkouts[name], case])
        said = subprocess.check_output(
            self.laptop.command("env", "-C", "project", path, sys.executable, "run.py", argument)
        )
        shutil.rmtree(self.laptop.files / "project/data/out", ignore_errors=True)
        return dict(json.loads(said))


@contextlib.contextmanager
def prepared(case: Case, other: Path) -> Iterator[Lab]:
    with _lab.hosts(2) as hosts, _ssh_lab.machines(hosts) as (laptop, host):
        lab = Lab(laptop, host, {"this": str(Path(__file__).resolve().parents[1]), "other": str(other.resolve())})
        (project := laptop.files / "project").mkdir()
        (project / "run.py").write_text(SCRIPT, encoding="utf-8")
        generate(project / "data", case.other_files, 100)
        for name in lab.checkouts:
            lab.run(name, case._replace(workers=1, forms=()))  # compiles the modules, and sends the other files
        yield lab


def compare(lab: Lab, case: Case, rounds: int) -> None:
    pairs = []
    for _ in range(rounds):
        pairs.append([lab.run(name, case) for name in lab.checkouts])
        print(*pairs[-1], flush=True)
    for form in case.forms:
        this, other = (statistics.median(pair[side][form] for pair in pairs) for side in range(2))
        ratio = statistics.median(ours[form] / theirs[form] for ours, theirs in pairs)
        print(f"{form}: {this:.2f} s, other checkout {other:.2f} s, ratio {ratio:.2f}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("case", choices=CASES, help="outputs of 4 kB, none beside 200,000 files, or outputs of 20 MB")
    parser.add_argument("other", type=Path, help="the directory of the other checkout")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    if reason := _ssh_lab.why_not():
        sys.exit(f"this benchmark {reason}")
    with prepared(CASES[options.case], options.other) as lab:
        compare(lab, CASES[options.case], options.rounds)


if __name__ == "__main__":
    main()
