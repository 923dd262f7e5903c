"""How the worker processes of a host tell its agent about their tasks: with files, which outlast a crash.

* While a process runs a chunk, the directory of marks has the empty file ``PID-SERIAL``. If the process is gone and its
  mark is not, a task was lost.
* All processes share one list of births. The end of any chunk deletes it, because its result may need those files.
* At its end, a chunk renames its mark, which works on a full disk too. The new name says whether writing has failed.
* At the end of a chunk, the process touches the prefix of the tree, the *bell*. What has changed later belongs to tasks
  that still run. The bell has the clock of the tree's file system, and its event is in order with those of the files.
  A host that works in place has its bell beside the marks.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import shutil
import subprocess
import time
from collections.abc import Iterable

from .births import add_birth, add_path, change_time, read_paths
from .decisions import Origin
from .stamps import TICK

# The suffixes of files beside the directory of marks.
_ENDED = ".ended"
_RAISED = ".raised"
_BEGUN = ".begun"
_BELL = ".bell"
_BIRTHS = ".births"
_DISCARDS = ".discards"
_TAKEN = ".taken"
_SEPARATED = ".separated"

_NEARLY_FULL_BYTES = 64 << 20
_MAX_CAUSES = 20
_KILL_TIMEOUT = 10.0
"""A task that was cancelled goes on writing until its process is killed, usually after a second."""


class Marker:
    """The side of a worker process. No error reaches a task; without its mark, half a file counts as a conflict."""

    def __init__(self, directory: str, bell: str) -> None:
        self._directory = directory
        self._bell = bell
        self._serials = itertools.count()
        self._mark = ""
        self._rung_at = -TICK
        self._began_at = 0
        self.is_running = False

    def begin(self) -> None:
        self._mark = f"{self._directory}/{os.getpid()}-{next(self._serials)}"
        with contextlib.suppress(OSError):
            os.close(os.open(self._mark, os.O_CREAT | os.O_WRONLY, 0o600))
        self._began_at = time.time_ns()
        self.is_running = True
        if os.access(self._directory + _SEPARATED, os.F_OK):
            # Without events, only their times tell this chunk's files from those of the last one.
            time.sleep(max(self._rung_at + TICK - time.monotonic(), 0))

    def is_input(self, path: str) -> bool:
        """Return whether a path is older than the chunk. Raise ``OSError`` if it is free."""
        return os.lstat(path).st_ctime_ns < self._began_at - TICK * 1e9

    def note_birth(self, path: str) -> bool:
        """Announce a call that creates a path unless it exists, and return whether it is free."""
        return add_birth(self._directory + _BIRTHS, path)

    def note_discard(self, path: str) -> None:
        """Announce a call that deletes or renames what the same task has created."""
        add_path(self._directory + _DISCARDS, path)

    def may_have_cut_files(self, error: BaseException | None) -> bool:
        """Return whether an exception may stand for a failed write. Some libraries raise their own on a full disk."""
        for _ in range(_MAX_CAUSES):
            if error is None:
                break
            if isinstance(error, (OSError, subprocess.SubprocessError, MemoryError)):
                return True
            error = error.__context__ if error.__cause__ is None else error.__cause__
        with contextlib.suppress(OSError):
            return shutil.disk_usage(self._bell).free < _NEARLY_FULL_BYTES
        return False

    def note_repetition(self, begun: Iterable[str], removed: Iterable[str] = ()) -> None:
        """Name the files that a failed task has begun or removed, so that they do not affect its second run."""
        with contextlib.suppress(OSError):
            notes = dict.fromkeys(removed) | {path: _modified(path) for path in begun if os.path.exists(path)}
            draft = f"{self._directory}{_BEGUN}-{os.getpid()}"
            with open(draft, "w", encoding="ascii") as file:
                json.dump(notes, file)
            os.rename(draft, f"{self._directory}{_BEGUN}/{os.path.basename(self._mark)}")

    def end(self, *, has_raised: bool = False) -> None:
        self.is_running = False
        with contextlib.suppress(OSError):
            os.unlink(self._directory + _BIRTHS)
        ring(self._bell or self._directory + _BELL)
        self._rung_at = time.monotonic()
        with contextlib.suppress(OSError):
            if has_raised:
                os.rename(self._mark, self._directory + _RAISED)
            else:
                os.rename(self._mark, self._directory + _ENDED)


def ring(bell: str) -> None:
    """Mark the end of a chunk."""
    with contextlib.suppress(OSError):
        os.utime(bell)


def last_ring(bell: str) -> int:
    """Return when the last chunk has ended, by the clock of the tree."""
    return os.stat(bell).st_ctime_ns


class Marks:
    """The side of the agent."""

    def __init__(self, directory: str) -> None:
        self._directory = directory
        os.mkdir(directory)
        os.mkdir(directory + _BEGUN)
        os.mkdir(directory + _BELL)
        self._dead: set[str] = set()

    def separate_chunks(self) -> None:
        """Make each worker process let a tick pass between its chunks."""
        with contextlib.suppress(OSError):
            os.mkdir(self._directory + _SEPARATED)

    def running(self) -> list[str]:
        """Return the chunks that have not ended, and the failures that :meth:`take_doubt` has not seen."""
        chunks = os.listdir(self._directory)
        return [*chunks, _RAISED] if os.path.exists(self._directory + _RAISED) else chunks

    def has_ended(self) -> bool:
        """Return whether a chunk has ended well since :meth:`take_ended`."""
        return os.path.exists(self._directory + _ENDED)

    def take_ended(self) -> bool:
        return _remove(self._directory + _ENDED)

    def discards(self) -> set[str]:
        """Return the paths that their own tasks have removed since :meth:`take_discards`."""
        return read_paths(self._directory + _DISCARDS)

    def take_discards(self) -> set[str]:
        try:
            os.rename(self._directory + _DISCARDS, self._directory + _TAKEN)  # Workers go on with a new list.
        except OSError:
            return set()
        return read_paths(self._directory + _TAKEN)

    def births(self) -> set[str]:
        """Return the paths that running chunks have created since the last one ended."""
        dead = set(itertools.filterfalse(_is_alive, os.listdir(self._directory)))
        if dead - self._dead:  # A crash has ended a chunk, whose first tasks may have results.
            self._end_lost_chunk()
        self._dead = dead
        return read_paths(self._directory + _BIRTHS)

    def _end_lost_chunk(self) -> None:
        _remove(self._directory + _BIRTHS)
        ring(self._directory + _BELL)

    def changed_by_running_chunks(self, paths: Iterable[str]) -> list[str]:
        """In place: return those of some paths that have changed since the last chunk ended, if another one runs."""
        if not any(map(_is_alive, os.listdir(self._directory))):
            return []
        rung_at = last_ring(self._directory + _BELL)
        return [path for path in paths if (change_time(path) or 0) > rung_at]

    def wait_for_kills(self) -> None:
        until = time.monotonic() + _KILL_TIMEOUT
        while any(map(_is_alive, self.running())) and time.monotonic() < until:
            time.sleep(0.02)

    def take_doubt(self, *, is_early: bool) -> Origin:
        """Return the worst failure since the last call. Unless it is early, a chunk that still runs counts as lost."""
        doubt = Origin.FINISHED
        if _remove(self._directory + _RAISED):
            doubt = Origin.SUSPECT
        for mark in os.listdir(self._directory):
            if is_early and _is_alive(mark):
                continue
            if _remove(f"{self._directory}/{mark}"):
                doubt = Origin.INTERRUPTED
                self._end_lost_chunk()
        return doubt

    def take_repeated(self) -> list[str]:
        """Return the paths that are still as a task has left them which gets a second run."""
        notes: dict[str, int | None] = {}
        for last in os.listdir(directory := self._directory + _BEGUN):
            with open(f"{directory}/{last}", encoding="ascii") as file:
                notes |= json.load(file)
            os.unlink(file.name)
        return [path for path, modified in notes.items() if _modified(path) == modified]


def _modified(path: str) -> int | None:
    with contextlib.suppress(OSError):
        return os.stat(path).st_mtime_ns
    return None


def _remove(path: str) -> bool:
    try:
        os.unlink(path)
    except FileNotFoundError:
        return False
    return True


def _is_alive(mark: str) -> bool:
    with contextlib.suppress(OSError, ValueError):
        os.kill(int(mark.partition("-")[0]), 0)
        return True
    return False
