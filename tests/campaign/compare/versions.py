"""The versions of rpcnet that are compared, each in a process of its own, and the cache of their outcomes."""

from __future__ import annotations

import hashlib
import importlib
import json
import os
import pickle
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import attrs

from campaign.compare.callers import Record
from campaign.compare.histories import History

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[2]
CACHE = ROOT / "build" / "compare"
PLAYING_FILES = ("histories.py", "callers.py", "simulated.py", "pools.py", "gateways.py", "player.py")
"""A change to one of these invalidates the cache."""

_released = importlib.import_module("test_released_api")  # not an import statement, because tests have no annotations
RELEASES: tuple[str, ...] = _released.RELEASES


@attrs.frozen
class Outcome:
    """One run of a history."""

    records: list[Record]
    """By the number of the job."""
    crash: str | None
    """The traceback, if the run did not end in order."""
    cpu_seconds: float


@attrs.define(eq=False)
class Version:
    commit: str | None
    """None for a checkout, whose outcomes are not cached."""
    process: subprocess.Popen[str]
    cache: Path
    is_native: bool
    first_run: int = 0
    """Added to the number of each run, for other simulation seeds."""

    def play(self, history: History, run: int, engine: str) -> Outcome:
        is_cached = self.commit is not None and history.kind != "processes"  # whose times depend on the machine's load
        name = hashlib.sha256(repr(history).encode()).hexdigest()[:16]
        file = self.cache / f"{self.commit}-{engine}" / f"{name}-{self.first_run + run}.json"
        if is_cached and file.exists():
            return _parse(file.read_text())
        assert self.process.stdin is not None
        print(pickle.dumps((history, self.first_run + run, engine)).hex(), file=self.process.stdin, flush=True)
        outcome = _parse(line := _read_line(self.process))
        if is_cached and outcome.crash is None:
            file.parent.mkdir(parents=True, exist_ok=True)
            (partial := file.with_suffix(f".{self.process.pid}")).write_text(line)
            partial.replace(file)
        return outcome


def _parse(line: str) -> Outcome:
    fields = json.loads(line)
    return Outcome([Record(**each) for each in fields.get("records", ())], fields.get("crash"), fields["cpu_seconds"])


def _read_line(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    line: str = process.stdout.readline()
    if not line:
        raise RuntimeError(f"the process that plays the histories has ended with status {process.wait()}")
    return line


def _unpacked(name: str, cache: Path) -> tuple[str, Path]:
    """Return the hash of a commit, and a directory with its package and the native engine of this checkout."""
    cache.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=cache) as scratch:
        _released.unpack_release(name, fresh := Path(scratch, "package"))
        command = ["git", "-C", str(ROOT), "rev-parse", f"{name}^{{commit}}"]
        commit = subprocess.check_output(command, text=True).strip()
        for engine in (ROOT / "rpcnet/_net/quic").glob("_native*"):
            if engine.suffix in {".so", ".pyd"}:
                shutil.copy(engine, fresh / "rpcnet/_net/quic")
        directory = cache / f"package-{commit}"
        with suppress(OSError):  # an earlier copy has its bytecode, and another process may be using it
            fresh.rename(directory)
    return commit, directory


@contextmanager
def started(name: str | Path, cache: Path = CACHE) -> Iterator[Version]:
    """Start the process of a commit, or of a directory that contains the package."""
    cache = cache.resolve()
    commit, directory = (None, name.resolve()) if isinstance(name, Path) else _unpacked(name, cache)
    source = hashlib.sha256(b"".join((HERE / each).read_bytes() for each in PLAYING_FILES)).hexdigest()[:12]
    environment = {**os.environ, "PYTHONPATH": f"{directory}{os.pathsep}{ROOT / 'tests'}", "PYTHONHASHSEED": "0"}
    environment.pop("PYTHONDONTWRITEBYTECODE", None)  # or each worker process would compile the package again
    command = [sys.executable, "-P", "-m", "campaign.compare.player"]
    with subprocess.Popen(
        command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:
        try:
            greeting = json.loads(_read_line(process))
            if Path(greeting.pop("package")).parents[1] != directory:
                raise RuntimeError(f"{directory} does not contain the package rpcnet")
            yield Version(commit, process, cache / f"outcomes-{source}", **greeting)
        finally:
            process.kill()  # worker processes end with their node
