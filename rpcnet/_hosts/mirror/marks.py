"""How the worker processes of a host tell the mirror's agent about their tasks: with files, which outlast a crash.

A *host* runs tasks for the user's *script*, and its *agent* sends the files that they change back to the script. The
agent must know which changes belong to running tasks, and whether a task has failed in the middle of writing.
Worker processes run tasks in groups called *chunks*, and write with a :class:`Marker`. The agent reads with
:class:`Marks`.

Each chunk has an empty file, its *mark*. At its end, a chunk renames the mark, which works on a full disk too. From the
marks, the agent derives the *origin* of a change, which says how likely the change is to be incomplete::

    the mark is                         so the chunk                               origin
    MARKS/PID-SERIAL, process alive     runs
    MARKS/PID-SERIAL, process gone      has lost a task                            INTERRUPTED
    MARKS.raised                        has ended, but a write may have failed     SUSPECT
    MARKS.ended                         has ended well                             FINISHED

``MARKS`` is the directory of marks. The agent's ``take_*`` methods consume the files that they report.

* All processes share one list of *births*: the files that running chunks have created (``births.py``). The mirror holds
  these files back, because they may be temporary. The end of any chunk deletes the list, which releases the files,
  because the chunk's result may need them.
* At the end of a chunk, the process touches a directory, the *bell*. This is called *ringing* it. Whatever has changed
  later belongs to tasks that still run.
* If the host has copies of the script's files, the bell is their root directory. So the bell has the same clock as the
  files, and its inotify event is in order with theirs. If the host works *in place*, in the script's own directory, the
  bell is ``MARKS.bell``.
* Before it rings, a process lists the copies that it still has open for writing. The agent holds back other open files,
  but the chunk's results need these.
* In the other direction, the agent lists the *outdated* copies, whose newer versions the script could not send.
* The clock of the file system advances in steps of at most ``TICK`` seconds, so closer times cannot be told apart.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import shutil
import subprocess
import time
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from . import system
from .births import add_birth, add_path, change_time, read_paths
from .decisions import Origin
from .stamps import NEVER, TICK, Stamp

# The suffixes of files beside the directory of marks.
_ENDED = ".ended"  # the mark of the latest chunk that has ended well
_RAISED = ".raised"  # the mark of the latest chunk in which a write may have failed
_BEGUN = ".begun"  # a directory with the notes of `Marker.note_repetition`
_BELL = ".bell"  # the bell of a host that works in place
_BIRTHS = ".births"
_DISCARDS = ".discards"  # the list of files that their own tasks have created and removed
_TAKEN = ".taken"  # that list, after the agent has taken it
_LEFT_OPEN = ".open"  # a directory with the notes of `Marker.note_open_files`, by process id
_OUTDATED = ".outdated"
_SEPARATED = ".separated"  # exists if processes must pause between chunks

_NEARLY_FULL_BYTES = 64 << 20
_MAX_CAUSES = 20
_KILL_TIMEOUT = 10.0
"""A task that was cancelled goes on writing until its process is killed, usually after a second."""


class OutdatedCopy(NamedTuple):
    """A file of which the script has a newer version than the host."""

    stamp: str
    """The stamp of the old copy; ``NEVER`` if the host has no copy."""
    error: str


class Marker:
    """The side of a worker process.

    Its errors never reach a task. If a mark cannot be written, the script does not learn that a half-written file is
    incomplete. That file then counts as a conflict with the version from the task's next run.

    Args:
        directory: the directory of marks.
        bell: the root directory of the host's copies. It is empty if the host works in place, and so has no copies.
    """

    def __init__(self, directory: str, bell: str) -> None:
        self._directory = directory
        self._bell = bell
        self._serials = itertools.count()
        self._mark = ""
        self._rung_at = -TICK
        """When this process last rang the bell, by ``time.monotonic()``. The initial value avoids a first wait."""
        self._began_at = 0
        """When the current chunk began, in nanoseconds of the wall clock."""
        self._left_open: dict[str, bool] = {}
        """The latest note of :meth:`note_open_files`."""
        self.is_running = False
        """Whether a chunk runs. The hooks in the executor's ``announcer.py`` ignore what happens between chunks."""

    def begin(self) -> None:
        """Mark the start of a chunk."""
        self._mark = f"{self._directory}/{os.getpid()}-{next(self._serials)}"
        with contextlib.suppress(OSError):
            os.close(os.open(self._mark, os.O_CREAT | os.O_WRONLY, 0o600))
        self._began_at = time.time_ns()
        self.is_running = True
        if os.access(self._directory + _SEPARATED, os.F_OK):
            # Without inotify, only the times of the files tell the agent which chunk has written them. So wait until
            # the clock of the file system has advanced since the end of the last chunk.
            time.sleep(max(self._rung_at + TICK - time.monotonic(), 0))

    def is_input(self, path: str) -> bool:
        """Return whether a path existed before the chunk began, so that the chunk's tasks cannot have created it.

        A time within one ``TICK`` of the start does not prove that. Raise ``OSError`` if the path does not exist.
        """
        return os.lstat(path).st_ctime_ns < self._began_at - TICK * 1e9

    def note_birth(self, path: str) -> bool:
        """Announce that a task is about to create a path. Return False if the path already exists."""
        return add_birth(self._directory + _BIRTHS, path)

    def note_discard(self, path: str) -> None:
        """Announce that a task is about to delete or rename a path that it has created itself."""
        add_path(self._directory + _DISCARDS, path)

    def may_have_cut_files(self, error: BaseException | None) -> bool:
        """Return whether a task's exception may have left a file incomplete.

        That holds if an I/O error is among its causes. If the disk of the host's copies is nearly full, it holds for
        any exception, because some libraries raise their own types for a failed write. A host that works in place has
        no copies, so its disk is not checked.
        """
        for _ in range(_MAX_CAUSES):
            if error is None:
                break
            if isinstance(error, (OSError, subprocess.SubprocessError, MemoryError)):
                return True
            error = error.__context__ if error.__cause__ is None else error.__cause__
        with contextlib.suppress(OSError):  # In place, `_bell` is empty, so `disk_usage` raises.
            return shutil.disk_usage(self._bell).free < _NEARLY_FULL_BYTES
        return False

    def note_repetition(self, begun: Iterable[str], removed: Iterable[str] = ()) -> None:
        """Name the files that a failed task has begun or removed, before the task runs again on another host.

        The agent reports these changes with the origin ``REPEATED``, so that the second run does not get them.
        """
        with contextlib.suppress(OSError):
            # By path: the modification time of a begun file, or None for a removed file.
            notes = dict.fromkeys(removed) | {path: _modified(path) for path in begun if os.path.exists(path)}
            _write_note(self._directory, f"{_BEGUN}/{os.path.basename(self._mark)}", notes)

    def note_open_files(self) -> None:
        """Name the copies that this process has open for writing. Call this just before :meth:`end`."""
        if not self._bell:
            return  # In place, the script sees the files themselves.
        left_open = system.files_open_for_writing("self", below=self._bell)
        if left_open != self._left_open:
            with contextlib.suppress(OSError):
                _write_note(self._directory, f"{_LEFT_OPEN}/{os.getpid()}", left_open)
                self._left_open = left_open

    def outdated(self) -> dict[str, OutdatedCopy]:
        """Return the copies that tasks must not read, by path."""
        if not os.access(self._directory + _OUTDATED, os.F_OK):
            return {}
        return {path: OutdatedCopy(*fields) for path, fields in _read_note(self._directory + _OUTDATED).items()}

    def end(self, *, has_raised: bool = False) -> None:
        """Mark the end of a chunk. ``has_raised`` says whether it ended with an error that may have cut a file."""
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
    """Touch the bell, to record when the latest chunk has ended."""
    with contextlib.suppress(OSError):
        os.utime(bell)


def stamp_at(path: str) -> Stamp:
    """Return the stamp of a path; ``NEVER`` if it does not exist."""
    with contextlib.suppress(OSError):
        return Stamp.of(os.lstat(path))
    return NEVER


def last_ring(bell: str) -> int:
    """Return when the last chunk has ended, in nanoseconds, by the same clock as the times of the files."""
    return os.stat(bell).st_ctime_ns


class Marks:
    """The side of the agent."""

    def __init__(self, directory: str) -> None:
        self._directory = directory
        os.mkdir(directory)
        os.mkdir(directory + _BEGUN)
        os.mkdir(directory + _BELL)
        os.mkdir(directory + _LEFT_OPEN)
        self._dead: set[str] = set()
        """The marks of dead processes that :meth:`births` has already seen."""

    def separate_chunks(self) -> None:
        """Make each worker process wait between its chunks until the clock of the file system has advanced."""
        with contextlib.suppress(OSError):
            os.mkdir(self._directory + _SEPARATED)

    def running(self) -> list[str]:
        """Return the marks of the chunks that have not ended, including the chunks of dead processes.

        If a write may have failed in a chunk, and :meth:`take_doubt` has not seen that yet, the list also has the entry
        ``_RAISED``. That way the chunk counts as running until its failure is reported, and never as successful.
        """
        chunks = os.listdir(self._directory)
        return [*chunks, _RAISED] if os.path.exists(self._directory + _RAISED) else chunks

    def has_ended(self) -> bool:
        """Return whether a chunk has ended well since :meth:`take_ended`."""
        return os.path.exists(self._directory + _ENDED)

    def take_ended(self) -> bool:
        """Like :meth:`has_ended`, but reset the answer."""
        return _remove(self._directory + _ENDED)

    def left_open(self) -> dict[str, bool]:
        """Return the paths that finished chunks have left open for writing, each with whether it is open to read."""
        paths: dict[str, bool] = {}
        for process in os.listdir(self._directory + _LEFT_OPEN):
            note = f"{self._directory}{_LEFT_OPEN}/{process}"
            if not _is_alive(process):
                _remove(note)
                continue
            for path, is_read_too in _read_note(note).items():
                paths[path] = is_read_too or paths.get(path, False)
        return paths

    def set_outdated(self, errors: Mapping[str, str]) -> None:
        """Replace the list of outdated copies, given the error for a task that opens each path."""
        if errors:
            copies = {path: OutdatedCopy(stamp_at(path), error) for path, error in errors.items()}
            _write_note(self._directory, _OUTDATED, copies)
        else:
            _remove(self._directory + _OUTDATED)

    def discards(self) -> set[str]:
        """Return the paths that their own tasks have removed since :meth:`take_discards`."""
        return read_paths(self._directory + _DISCARDS)

    def take_discards(self) -> set[str]:
        """Like :meth:`discards`, but begin a new list."""
        try:
            os.rename(self._directory + _DISCARDS, self._directory + _TAKEN)  # Workers go on with a new list.
        except OSError:
            return set()
        return read_paths(self._directory + _TAKEN)

    def births(self) -> set[str]:
        """Return the paths that running chunks have created since the last one ended."""
        dead = set(itertools.filterfalse(_is_alive, os.listdir(self._directory)))
        # A newly dead process has crashed in a chunk. The first tasks of that chunk may have results, which may need
        # the files on the list. So the list must end, just as at the normal end of a chunk.
        if dead - self._dead:
            self._end_lost_chunk()
        self._dead = dead
        return read_paths(self._directory + _BIRTHS)

    def _end_lost_chunk(self) -> None:
        """Do for a crashed chunk what :meth:`Marker.end` would have done.

        This only rings the bell of a host that works in place. ``Agent._look`` rings the bell of a host with copies.
        """
        _remove(self._directory + _BIRTHS)
        ring(self._directory + _BELL)

    def changed_by_running_chunks(self, paths: Iterable[str]) -> list[str]:
        """Return which of the paths have changed since the last chunk ended; nothing if no chunk runs.

        This is only for a host that works in place.
        """
        if not any(map(_is_alive, os.listdir(self._directory))):
            return []
        rung_at = last_ring(self._directory + _BELL)
        return [path for path in paths if (change_time(path) or 0) > rung_at]

    def wait_for_kills(self) -> None:
        """Wait a limited time until no chunk runs. After the last result, only cancelled chunks can be left."""
        until = time.monotonic() + _KILL_TIMEOUT
        while any(map(_is_alive, self.running())) and time.monotonic() < until:
            time.sleep(0.02)

    def take_doubt(self, *, is_early: bool) -> Origin:
        """Return the worst failure since the last call, and remove the marks of the failed chunks.

        The result is ``INTERRUPTED`` if a task was lost, else ``SUSPECT`` if a write may have failed, else
        ``FINISHED``.

        Args:
            is_early: whether tasks may still be running. If False, even the chunk of a live process counts as lost.
        """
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
        """Return the paths from :meth:`Marker.note_repetition` that are still as the failed task has left them."""
        notes: dict[str, int | None] = {}
        directory = self._directory + _BEGUN
        for name in os.listdir(directory):
            notes |= _read_note(f"{directory}/{name}")
            os.unlink(f"{directory}/{name}")
        # A removed file has the note None, and `_modified` returns None for as long as the file is missing.
        return [path for path, modified in notes.items() if _modified(path) == modified]


def _write_note(directory: str, suffix: str, note: Mapping[str, object]) -> None:
    """Write a file beside the directory of marks. It is renamed from a draft, so that nobody reads half of it."""
    draft = f"{directory}.draft-{os.getpid()}"
    with open(draft, "w", encoding="ascii") as file:
        json.dump(note, file)
    os.rename(draft, directory + suffix)


def _read_note(path: str) -> dict[str, Any]:
    """Return the content of a note; nothing if it has just been removed."""
    with contextlib.suppress(FileNotFoundError), open(path, encoding="ascii") as file:
        return dict(json.load(file))
    return {}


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
    """Return whether the process of a mark still exists. The entry ``_RAISED`` has no process id, and gives False."""
    with contextlib.suppress(OSError, ValueError):
        os.kill(int(mark.partition("-")[0]), 0)
        return True
    return False
