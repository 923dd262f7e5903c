"""What has come back from the hosts, and the versions that it has replaced or deleted.

A change arrives while other tasks run, and nobody knows which task has made it. If that one fails, the change may be
half a file, or the deletion of an input whose output never comes. So each change is *on trial* until the chunks that
were running on its host have ended, and their files are back. Meanwhile its old version is pending in ``aside.py``::

    on trial -- all those chunks end well --> released -- the new files are flushed --> the old version is deleted
        |                                                                   (kept, if its name was deleted)
        +-- one fails, or the host is lost --> the old version is kept, and the new one loses to that of a retry

A deleted file is kept even if it was an output, because nothing tells the work of a task from that of somebody who
cleans the host's cache. A task's own scratch file has no trial. It is only pending while its successor may be missing.
"""

from __future__ import annotations

import contextlib
import errno
import itertools
import logging
import os
import threading
from collections.abc import Iterable, Iterator
from typing import NamedTuple, TypeAlias

from rpcnet._hosts.project import Project, parents_of
from rpcnet._hosts.record_locks import RecordLocks

from . import system
from .aside import Aside, directory_of
from .decisions import Origin
from .failures import listed
from .messages import Activity
from .remote import Remote
from .stamps import Stamp
from .symlinks import Symlinks
from .tree import NO_LINK

log = logging.getLogger("rpcnet.client")
_SINGLY_FLUSHED = 32
"""More files are flushed sooner with their whole file system."""


class Fetched(NamedTuple):
    """The latest change of a name that the script has taken from a host."""

    stamp: Stamp | None
    """None for a deletion."""
    origin: Origin
    source: Remote


class Held(NamedTuple):
    """A pending version of the script."""

    name: str
    path: str
    digest: str
    stamp: Stamp
    is_deleted: bool = False
    """Otherwise it was replaced, or was a scratch file."""


_Trial: TypeAlias = dict[str, list[Held]]
"""The names that a host has changed, with their old versions."""


class Ledger:
    """The record of one executor. Any thread may use it."""

    def __init__(self, project: Project) -> None:
        self._project = project
        self.aside = Aside(project)
        self.symlinks = Symlinks(project)
        self.now = itertools.count(1).__next__
        """Returns a new *moment*. Moments order the submissions, the results and the transfers of an executor."""
        self.in_place = Origin.FINISHED
        """The worst failure of this round on the hosts that work in place."""
        self.merged: set[str] = set()
        """The files to which several machines have given the same new content in this round."""
        self._lock = threading.RLock()
        self._flushing = threading.Lock()
        self._fetched: dict[str, Fetched] = {}
        self._arriving: set[str] = set()
        self._unforwarded: dict[str, int] = {}
        """The fetched names that the other hosts have not needed yet, each with its earliest moment, in order."""
        self._arrived: dict[tuple[str, int], str] = {}
        """The paths that have arrived in this round, by what a rename preserves: digest and modification time."""
        self._trials: dict[Remote, dict[frozenset[str], _Trial]] = {}
        """By the chunks that they wait for, the oldest first."""
        self._scratch: dict[Remote, list[Held]] = {}
        self._released: list[Held] = []
        self._unflushed: set[str] = set()
        self._interrupted: set[str] = set()
        """The files that were on trial when a task was lost."""
        self._saved: list[str] = []
        """The lines of the warning about old versions."""
        self._deleted_in: set[str] = set()
        self._deleted_files = self._deleted_bytes = 0

    # --- what has come back

    def fetched(self, name: str, stamp: Stamp | None) -> Fetched | None:
        """Return where the script's version is from; None unless it is still as it has come from a host."""
        fetched = self._fetched.get(name)
        return fetched if fetched is not None and fetched.stamp == stamp else None

    @contextlib.contextmanager
    def arriving(self, name: str) -> Iterator[None]:
        """Cover the time until :meth:`add`, in which an output would look like a new file of the script."""
        self._arriving.add(name)
        try:
            yield
        finally:
            self._arriving.discard(name)

    def is_arriving(self, name: str) -> bool:
        return name in self._arriving and name not in self._fetched

    def add(self, name: str, fetched: Fetched, running: frozenset[str], held: Held | None) -> None:
        """Note a change that the script has just taken, while some chunks were running on its host."""
        with self._lock:
            self._fetched[name] = fetched
            self._unforwarded.setdefault(name, self.now())
            trial = self._trials.setdefault(fetched.source, {}).setdefault(running, {})
            if held is not None:
                self._unflushed.add(held.path)  # It may be a copy from another disk.
            self._interrupted.discard(name)
            if held is not None and fetched.origin is not Origin.FINISHED:
                self._save(held)
                held = None
            self._extend(trial, name, [] if held is None else [held])

    def note_arrival(self, path: str, digest: str, stamp: Stamp) -> None:
        """Note a file that must be flushed before its host relies on it."""
        with self._lock:
            self._unflushed.add(path)
            self._arrived[digest, stamp.modified] = path

    def is_unforwarded(self, name: str) -> bool:
        return name in self._unforwarded

    def unforwarded_below(self, directories: Iterable[str]) -> list[str]:
        beginnings = tuple(f"{name}/" for name in directories)
        with self._lock:
            return [name for name in self._unforwarded if name.startswith(beginnings)] if beginnings else []

    def take_unforwarded(self, until: int) -> list[str]:
        """Return the names that were fetched before a moment, and that the other hosts may lack."""
        with self._lock:
            names = list(itertools.takewhile(lambda name: self._unforwarded[name] < until, self._unforwarded))
            for name in names:
                del self._unforwarded[name]
        return names

    # --- trials

    def note_activity(self, remote: Remote, activity: Activity) -> None:
        """Learn of the failures on a host, before its further changes are judged."""
        with self._lock:
            if not remote.prefix:
                self.in_place = max(self.in_place, activity.doubt)
            if activity.doubt is not Origin.FINISHED:
                self._fail_trials(remote, activity.doubt)
            for name in activity.repeated:
                self._doubt(name, remote, Origin.REPEATED)

    def note_losses(self) -> None:
        with self._lock:
            for remote in [remote for remote in self._trials if remote.link.is_closed]:
                self._fail_trials(remote, Origin.INTERRUPTED)

    def confirm(self, remote: Remote, running: frozenset[str]) -> None:
        """Note that the files of all chunks of a host are back, except for those of some that run."""
        with self._lock:
            remaining: dict[frozenset[str], _Trial] = {}
            for chunks, trial in self._trials.pop(remote, {}).items():
                if not (awaited := chunks & running):
                    self._released += itertools.chain(*trial.values())
                elif (older := remaining.setdefault(awaited, trial)) is not trial:
                    for name, versions in trial.items():
                        self._extend(older, name, versions)
            self._trials[remote] = remaining

    def hold_scratch(self, remote: Remote, held: Held) -> None:
        """Note a file that its own task has deleted, and that is kept if its host is lost before the release."""
        with self._lock:
            self._unflushed.add(held.path)
            self._scratch.setdefault(remote, []).append(held)

    def release_scratch(self, remote: Remote, *, except_for: list[Held]) -> None:
        with self._lock:
            self._released += set(self._scratch.pop(remote, [])).difference(except_for)
            if except_for:
                self._scratch[remote] = except_for.copy()

    def _extend(self, trial: _Trial, name: str, later: list[Held]) -> None:
        versions = trial.setdefault(name, [])
        versions += later
        # Beside one long task, a checkpoint may be replaced thousands of times. Its first and last versions suffice.
        self._released += versions[1:-1]
        del versions[1:-1]

    def _fail_trials(self, remote: Remote, origin: Origin) -> None:
        for held in self._scratch.pop(remote, []):
            self._save(held)
        for trial in self._trials.pop(remote, {}).values():
            for name, versions in trial.items():
                self._doubt(name, remote, origin)
                for held in versions:
                    self._save(held)

    def _doubt(self, name: str, remote: Remote, origin: Origin) -> None:
        fetched = self._fetched.get(name)
        if fetched is not None and fetched.source is remote:
            self._fetched[name] = fetched._replace(origin=max(fetched.origin, origin))
            if origin is Origin.INTERRUPTED and fetched.stamp is not None and fetched.stamp.is_file:
                self._interrupted.add(name)

    def _save(self, held: Held) -> None:
        path = self.aside.keep(held.path, held.name, "replaced")
        self._unflushed.add(path)
        self._saved.append(f"that of {self._project.shown(held.name)} is {self._project.shown(path)}")

    # --- the disk

    @property
    def has_released(self) -> bool:
        return bool(self._released)

    def flush(self) -> None:
        """Write the fetched files to the disk, and then give up the released versions.

        Raises:
            OSError: the disk has failed. Nothing is given up.
        """
        with self._flushing:
            with self._lock:
                paths = self._unflushed
                self._unflushed = set()
                released = self._released.copy()
            try:
                _flush(paths)
            except OSError:
                with self._lock:
                    self._unflushed |= paths
                raise
            with self._lock:
                del self._released[: len(released)]
            for held in released:
                self._give_up(held)

    def _give_up(self, held: Held) -> None:
        twin = self._arrived.get((held.digest, held.stamp.modified), held.name)
        is_renamed = twin != held.name and os.path.lexists(twin)
        if held.is_deleted and not is_renamed:
            self.aside.keep(held.path, held.name, "deleted")
            self._deleted_in.add(self._project.shown(directory_of(held.path)))
            self._deleted_files += 1
            self._deleted_bytes += held.stamp.size
        else:
            with contextlib.suppress(OSError):
                os.unlink(held.path)

    def end_round(self) -> None:
        """Warn of the old versions that stay, and forget what only a round needs."""
        with self._lock:
            self.note_losses()
            saved = self._saved
            self._saved = []
            self.symlinks = Symlinks(self._project)
            self.in_place = Origin.FINISHED
            interrupted = list(map(self._project.shown, self._interrupted))
            self._interrupted.clear()
            self._arrived.clear()
            self._unforwarded.clear()
        self.aside.tidy()
        if interrupted:
            log.warning(
                "files have come back beside tasks that were then lost, and may be theirs:%s", listed(interrupted)
            )
        if saved:
            text = "tasks that have failed may have left files incomplete, so the earlier versions are kept:%s"
            log.warning(text, listed(saved))

    def begin_round(self, stamps: dict[str, Stamp]) -> None:
        """Forget what the script no longer has, given all its stamps."""
        with self._lock:
            self._fetched = {name: each for name, each in self._fetched.items() if name in stamps}
            self.merged.clear()

    def close(self) -> None:
        """Keep all that is still pending, and say where the deleted files are."""
        with self._flushing, self._lock:
            for remote in list(self._trials):
                self._fail_trials(remote, Origin.INTERRUPTED)
            while self._released:
                self._save(self._released.pop())
        self.end_round()
        if self._deleted_files:
            log.warning(
                "tasks have deleted %d of the script's files, with %.1f MB, unless a host's cache was cleaned; "
                "they stay in %s until you remove that. Name scratch files in exclude=",
                self._deleted_files,
                self._deleted_bytes / 1e6,
                " and ".join(sorted(self._deleted_in)),
            )


def _flush(paths: set[str]) -> None:
    directories = set(map(os.path.dirname, paths))
    if len(paths) <= _SINGLY_FLUSHED and all(map(_flush_one, [*paths, *directories])):
        return
    by_device = {}
    for directory in directories:
        for candidate in (directory, *parents_of(directory)):  # The script may have moved or deleted it.
            if os.path.isdir(candidate):
                with contextlib.suppress(OSError):
                    by_device[os.stat(candidate).st_dev] = candidate
                    break
    for directory in by_device.values():
        system.flush_file_system(directory)


def _flush_one(path: str) -> bool:
    """Flush a file or a directory, and return whether that was possible."""
    try:
        descriptor = os.open(path, os.O_RDONLY | NO_LINK)
    except OSError:
        return os.path.islink(path)  # A link is a part of its directory.
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno in (errno.EIO, errno.ENOSPC, errno.EDQUOT):
            raise
        return False
    finally:
        RecordLocks().close(descriptor)
    return True
