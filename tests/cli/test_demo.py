"""The demo as a user runs it: a process with children of its own."""

from __future__ import annotations

import ctypes
import json
import os
import random
import re
import shutil
import signal
import sys
import uuid
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="follows processes by their Linux handles")

PIDFD_OPEN = 434  # the system call, which the module `os` of conda-forge lacks
FILES = 200
PATIENCE = 120
"""Seconds after which a test gives up; a passing test never waits that long."""


@pytest.fixture
def tree(tmp_path: Path) -> Path:
    rng = random.Random(7)
    for number in range(FILES):
        directory = tmp_path / f"part{number % 7}"
        directory.mkdir(exist_ok=True)
        lines = [" ".join(rng.choices(["spam", "eggs", "ham", "bacon"], k=8)) for _ in range(rng.randrange(40))]
        (directory / f"file{number}.txt").write_text("\n".join(lines))
    return tmp_path


def command(tree: Path, *options: str) -> list[str]:
    return [sys.executable, "-m", "rpcnet", "demo", "--input", str(tree), *options]


def size_of(tree: Path) -> int:
    return sum(path.stat().st_size for path in tree.rglob("*.txt"))


def running(pids: list[int]) -> list[int]:
    """Return those of some processes that still run."""
    return [pid for pid in pids if Path(f"/proc/{pid}").exists()]


def processes_of(marker: str) -> list[int]:
    """Return the processes that were started, directly or not, with a marker in their environment."""
    found = []
    for entry in Path("/proc").iterdir():
        try:
            if entry.name.isdigit() and marker.encode() in (entry / "environ").read_bytes():
                found.append(int(entry.name))
        except OSError:
            continue
    return found


@asynccontextmanager
async def running_demo(tree: Path) -> AsyncIterator[tuple[trio.Process, list[int]]]:
    """Run a demo whose workers have all joined; yields it and the handles of its workers' processes."""
    handles: list[int] = []
    process = await trio.lowlevel.open_process(command(tree), stdout=-1)
    try:
        assert process.stdout is not None
        text = ""
        while "workers joined" not in text:
            chunk = await process.stdout.receive_some()
            assert chunk, f"the demo ended early: {text}"
            text += chunk.decode()
        pids = [int(pid) for pid in re.findall(r"started, process (\d+)", text)]
        assert len(pids) == 4
        handles = [ctypes.CDLL(None).syscall(PIDFD_OPEN, pid, 0) for pid in pids]
        assert -1 not in handles
        yield process, pids
        for handle in handles:
            await trio.lowlevel.wait_readable(handle)
    finally:
        process.kill()
        with trio.CancelScope(shield=True):
            await process.wait()
        for handle in handles:
            os.close(handle)


@pytest.mark.slow
async def test_the_demo_survives_the_killed_worker_and_prints_json(tree: Path) -> None:
    output, marker = b"", f"DEMO={uuid.uuid4()}"
    environment = {**os.environ, "MARKER": marker}
    with trio.fail_after(PATIENCE):
        process = await trio.lowlevel.open_process(command(tree, "--json"), stdout=-1, env=environment)
        try:
            # The marker must be visible. Linux shows the environment a moment after the program has started.
            while not processes_of(marker):
                assert process.poll() is None
                await trio.sleep(0.01)
            assert process.stdout is not None
            async for chunk in process.stdout:
                output += chunk
            await process.wait()
        finally:
            process.kill()
    summary = json.loads(output)
    assert (process.returncode, summary["ok"], summary["lost"], summary["equal_to_serial"]) == (0, True, 0, True)
    assert summary["files"] == FILES
    assert summary["bytes"] == size_of(tree)
    assert summary["calls"] >= FILES
    assert sum(summary["calls_per_worker"].values()) == FILES
    assert (summary["killed"] in summary["calls_per_worker"], summary["joined_later"]) == (True, "worker-5")
    assert summary["seconds_from_kill_to_failed"] > 0
    assert processes_of(marker) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    "number",
    [signal.SIGINT, *(pytest.param(one, marks=pytest.mark.release) for one in (signal.SIGTERM, signal.SIGHUP))],
)
async def test_a_signal_ends_the_workers_before_the_demo(tree: Path, number: signal.Signals) -> None:
    with trio.fail_after(PATIENCE):
        async with running_demo(tree) as (process, pids):
            process.send_signal(number)
            assert await process.wait() == 128 + number
            assert running(pids) == []


@pytest.mark.slow
async def test_workers_end_when_the_demo_is_killed(tree: Path) -> None:
    with trio.fail_after(PATIENCE):
        async with running_demo(tree) as (process, _):
            process.kill()
            assert await process.wait() == -signal.SIGKILL


@pytest.mark.release
@pytest.mark.skipif(shutil.which("bash") is None, reason="bash is not installed")
async def test_a_closed_pipe_ends_the_demo_and_its_workers_without_a_traceback(tree: Path) -> None:
    with trio.fail_after(PATIENCE):
        shell = 'set -o pipefail; "$@" | head -1'
        words = ["bash", "-c", shell, "bash", *command(tree)]
        done = await trio.run_process(words, capture_stdout=True, capture_stderr=True, check=False)
    assert (done.returncode, done.stderr) == (128 + signal.SIGPIPE, b"")


@pytest.mark.slow
async def test_a_directory_without_files_is_rejected(tmp_path: Path) -> None:
    done = await trio.run_process(command(tmp_path, "--json"), capture_stdout=True, capture_stderr=True, check=False)
    assert (done.returncode, done.stdout) == (2, b"")
    assert b"no file" in done.stderr


@pytest.mark.slow
async def test_a_single_worker_is_rejected(tree: Path) -> None:
    done = await trio.run_process(command(tree, "--workers", "1"), capture_stderr=True, check=False)
    assert done.returncode == 2


@pytest.mark.parametrize("missing", ["click", "rich"])
async def test_a_missing_extra_is_reported_in_one_line(missing: str) -> None:
    code = f"import sys; sys.modules[{missing!r}] = None; from rpcnet.__main__ import main; main()"
    done = await trio.run_process([sys.executable, "-c", code], capture_stdout=True, capture_stderr=True, check=False)
    assert (done.returncode, done.stdout) == (2, b"")
    assert done.stderr == f"rpcnet: the command line needs {missing}: pip install click rich\n".encode()


@pytest.mark.slow
async def test_help_names_the_commands() -> None:
    done = await trio.run_process([sys.executable, "-m", "rpcnet", "--help"], capture_stdout=True)
    assert b"demo" in done.stdout
