"""The case of ``cliffs.py`` for the start of a process, which imports a library and makes one blocking call."""

from __future__ import annotations

import json
import os
import resource
import statistics
import subprocess
import sys
from functools import partial

from harness.ordinary_calls import HOST, KEY, value_of
from harness.ordinary_report import CANDIDATES
from harness.session import PeerFailed
from ordinary import HERE, Bench, is_installed

from cliff_cases.case import Case, Figures, Row

STARTS = 5
"""The processes that are measured in a turn. One more runs before them, and writes the bytecode."""


def _children_seconds() -> float:
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    return used.ru_utime + used.ru_stime


def _start(name: str, bench: Bench, address: str) -> tuple[float, float]:
    """Return the processor time of one process until its exit, and the peak of its memory in MB."""
    environment = {**os.environ, "RPCNET_SECRET": bench.secret, "no_grpc_proxy": HOST}
    environment.pop("PYTHONDONTWRITEBYTECODE", None)
    command = [sys.executable, HERE / "cliff_cases/first_call.py", name, bench.directory, address, KEY]
    before = _children_seconds()
    done = subprocess.run(command, env=environment, stdout=subprocess.PIPE, check=False)
    seconds = _children_seconds() - before
    if done.returncode:
        raise PeerFailed(f"{name}: the first call ended with code {done.returncode}")
    answer, peak_bytes = json.loads(done.stdout)
    if answer != value_of(KEY, 1):
        raise PeerFailed(f"{name}: the answer to the first call is wrong")
    return seconds, peak_bytes / 1e6


def first_calls(name: str, bench: Bench, count: int = STARTS) -> Figures:
    """Measure fresh processes that call the server of a blocking candidate of ``ordinary.py``."""
    if not all(map(is_installed, CANDIDATES[name].needs)):
        return {}
    with bench.running(name, "serve") as server:
        address = server.answer()["address"]
        seconds, memory = zip(*[_start(name, bench, address) for _ in range(count + 1)][1:], strict=True)
    return {f"{name} seconds": statistics.median(seconds), f"{name} MB": statistics.median(memory)}


_TITLE = "a process that makes one blocking call"
CASES = {
    "start": Case(
        [partial(first_calls, "blocking"), partial(first_calls, "grpc")],
        [
            Row(f"{_TITLE}: CPU time, lower is better", "blocking seconds", "gRPC", "grpc seconds", "s"),
            Row(f"{_TITLE}: memory, lower is better", "blocking MB", "gRPC", "grpc MB", "MB"),
        ],
    )
}
