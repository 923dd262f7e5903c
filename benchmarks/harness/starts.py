"""Count the instructions that a node, a worker process and a blocking client need for their start.

These are real processes, started as the manual teaches. Valgrind's tool cachegrind writes a file with the count when a
process ends, even if a signal kills it, unless that signal is SIGKILL.
"""

from __future__ import annotations

import os
import re
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from harness.launcher import Child, Launcher
from harness.session import PeerFailed

_APPLICATION = "peers.starting_rpcnet"
_NODE = (sys.executable, "-m", "rpcnet", "run", f"{_APPLICATION}:Greeter", "--bind", "127.0.0.1:0", "--json")
_WORKER = "rpcnet._assembly.run_worker"
_FATAL_SIGNAL = signal.SIGVTALRM
"""No part of rpcnet handles this signal."""
_PATIENCE = 1200.0
"""Seconds that no start takes, even under valgrind on a busy machine."""
_PATIENT_NODE = "[rpc]\nconnect_timeout = 300\nsilence_timeout = 300\nidle_timeout = 600\n"
"""The settings of the client's node. With the defaults, it would drop the handshake of a client under valgrind."""


def _start(launcher: Launcher, command: Sequence[str]) -> Child:
    return launcher.start(command, PYTHONHASHSEED="0", PYTHONDONTWRITEBYTECODE="")


def _run_until_ready(command: Sequence[str]) -> None:
    """Start a node, and end it abruptly when it is ready, so that its shutdown is not counted."""
    with Launcher() as launcher:
        node = _start(launcher, command)
        node.line('"address"', timeout=_PATIENCE)
        # Worker processes end first, because they would get SIGKILL after their node, and then write no count.
        # Meanwhile the node is paused, so that it starts no replacement.
        os.kill(node.process.pid, signal.SIGSTOP)
        for worker in _workers_of(node.process.pid):
            os.kill(worker, _FATAL_SIGNAL)
            _wait_for_zombie(worker)
        os.kill(node.process.pid, _FATAL_SIGNAL)
        os.kill(node.process.pid, signal.SIGCONT)
        node.process.wait()
        node.kill()


def _workers_of(node: int) -> list[int]:
    """Return the process ids of the worker processes of a node."""
    workers = []
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # The process has ended.
            is_child = f"\nPPid:\t{node}\n" in (process / "status").read_text(errors="replace")
            if is_child and _WORKER.encode() in (process / "cmdline").read_bytes():
                workers.append(int(process.name))
    return workers


def _wait_for_zombie(pid: int) -> None:
    """Wait until all threads of a process have ended. Only its parent could wait for that without polling."""
    deadline = time.monotonic() + _PATIENCE
    while time.monotonic() < deadline:
        status = Path(f"/proc/{pid}/status").read_text(errors="replace")
        if "\nState:\tZ" in status and "\nThreads:\t1\n" in status:
            return
        time.sleep(0.05)
    raise PeerFailed(f"the worker process {pid} has not ended")


def _node(prefix: Sequence[str]) -> None:
    _run_until_ready([*prefix, *_NODE])


def _worker_process(prefix: Sequence[str]) -> None:
    _run_until_ready([*prefix, *_NODE, "--workers", "1"])


def _blocking_client(prefix: Sequence[str]) -> None:
    with tempfile.TemporaryDirectory() as directory, Launcher() as launcher:
        settings = Path(directory, "node.toml")
        settings.write_text(_PATIENT_NODE, encoding="utf-8")
        seed = _start(launcher, [*_NODE, "--config", str(settings)]).address()
        client = _start(launcher, [*prefix, sys.executable, "-m", _APPLICATION, seed])
        client.line("Hello, Ada!", timeout=_PATIENCE)
        client.process.wait()


STARTS: dict[str, tuple[Callable[[Sequence[str]], None], str]] = {
    "node": (_node, "rpcnet"),
    "worker process": (_worker_process, _WORKER),
    "blocking client": (_blocking_client, _APPLICATION),
}
"""For each kind of process: the function that runs it behind a prefix of its command, and the module that it runs."""


def count_start(kind: str) -> int:
    """Return the instructions that a kind of process needs for its start."""
    run, module = STARTS[kind]
    run([])  # This writes the bytecode of the modules, whose compilation must not be counted.
    with tempfile.TemporaryDirectory() as directory:
        output = f"--cachegrind-out-file={directory}/%p"
        run(["valgrind", "--tool=cachegrind", "--cache-sim=no", "--trace-children=yes", output])
        reports = [file.read_text(encoding="utf-8") for file in Path(directory).iterdir()]
    for report in reports:
        command = re.search(r"^cmd: (.*)", report, re.MULTILINE)
        total = re.search(r"^summary: (\d+)", report, re.MULTILINE)
        if command and total and f" -m {module} " in command[1]:
            return int(total[1])
    raise PeerFailed(f"valgrind has reported no count for the start of a {kind}")
