"""Records which files have come back from the hosts, and holds the script's old versions until the new ones are safe.

The *script* is the user's program, and *hosts* run its tasks, in groups called *chunks*. Suppose that a task overwrites
``model.bin``, and the new file comes back with the result of another chunk. Nobody knows which task has written it. If
that task then fails, the new file may be incomplete, and the old one would be gone. Likewise, a task may delete its
input, and fail before it has written its output.

So each change is *on trial* until the chunks that were running on its host have ended, and their files are back.
Meanwhile the old version is *pending*: it waits in a separate directory (``aside.py``). An old version goes through
these steps:

1. ``add`` puts it on trial, in ``_trials``.
2. If one of those chunks fails or the host is lost, ``_save`` keeps the old version for good, and a retry may replace
   the new version. The remaining steps do not happen.
3. If all those chunks end well, ``confirm`` *releases* the old version, which moves it to ``_released``.
4. ``flush`` writes the new files to the disk. Only then does ``_give_up`` delete the old version.

If the change is a deletion, the old version is treated in one of two other ways:

* An ordinary file goes through the same steps, but step 4 keeps it for good, unless it was merely renamed. The host
  only reports that the file is gone, and the cause may be a task or somebody who has cleaned the host's cache.
* A *scratch file* is a file that one task is known to have both created and deleted. For example, a task writes
  ``step1.ckpt``, which comes back with the result of another chunk. The task then writes ``step2.ckpt``, and deletes
  ``step1.ckpt``. The script only needs its ``step1.ckpt`` while ``step2.ckpt`` has not come back. So if files of that
  host are missing, ``hold_scratch`` replaces step 1, and ``release_scratch`` replaces step 3. Steps 2 and 4 apply as
  usual: a failure keeps the old version, and otherwise it is deleted. If no files are missing, nothing is held.

Terms:

* A *name* is the path of a file on the script's machine.
* A *stamp* is a summary of a file's ``stat``, and a *digest* is a hash of its content.
* A *round* lasts from the first task of an idle executor to its last result.
* A host that shares the script's disk works *in place*.
* The *origin* of a version says why it may be incomplete. ``Origin`` is an integer, so ``max`` returns the origin that
  deserves the least trust. These are the values that this file names, in ascending order::

      FINISHED       nothing has failed
      INTERRUPTED    a task on the host was lost, or has timed out
      REPEATED       a failed task has changed this very file, and will run again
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
"""With more files than this, flushing their whole file system is quicker than flushing each file."""


class Fetched(NamedTuple):
    """The latest change of a name that the script has taken from a host."""

    stamp: Stamp | None
    """None for a deletion."""
    origin: Origin
    source: Remote
    """The script's record of the host from which the change has come."""


class Held(NamedTuple):
    """A pending version of the script's file ``name``, which is stored at ``path``."""

    name: str
    path: str
    digest: str
    stamp: Stamp
    is_deleted: bool = False
    """Whether the host has reported the name as deleted. False for a replaced version, and for a scratch file."""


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
        """The worst failure of this round on the hosts that work in place.

        Their tasks may have written any file of the script, so this is the origin of every file that was not fetched.
        """
        self.merged: set[str] = set()
        """The files to which several machines have given the same new content in this round.

        When the round ends, the executor raises an error if tasks have appended to one of them.
        """
        self._lock = threading.RLock()
        """Guards the containers below. :meth:`flush` does not hold it while it waits for the disk."""
        self._flushing = threading.Lock()
        """Lets only one thread flush at a time. It is taken before ``_lock``."""
        self._fetched: dict[str, Fetched] = {}
        """The latest change that was taken from a host, by name."""
        self._arriving: set[str] = set()
        """The names at which fetched files are being put right now; see :meth:`arriving`."""
        self._unforwarded: dict[str, int] = {}
        """The fetched names that have not been *forwarded* to the other hosts, with their moments, the oldest first."""
        self._arrived: dict[tuple[str, int], str] = {}
        """The paths that have arrived in this round, by what a rename preserves: digest and modification time."""
        self._trials: dict[Remote, dict[frozenset[str], _Trial]] = {}
        """The open trials, as ``_trials[host][awaited chunks][name] = old versions``. The oldest trial comes first."""
        self._scratch: dict[Remote, list[Held]] = {}
        """The pending scratch files, by host."""
        self._released: list[Held] = []
        """The old versions whose trials have ended well, and that only wait for :meth:`flush`."""
        self._unflushed: set[str] = set()
        """The paths that the next :meth:`flush` writes to the disk."""
        self._interrupted: set[str] = set()
        """The files that were on trial when a task was lost."""
        self._saved: list[str] = []
        """The lines of the warning about old versions that are kept."""
        # For the warning about deleted files: the directories that keep them, and their number and size.
        self._deleted_in: set[str] = set()
        self._deleted_files = 0
        self._deleted_bytes = 0

    # --- what has come back

    def fetched(self, name: str, stamp: Stamp | None) -> Fetched | None:
        """Return how a file has come from a host; None if the file is the script's own.

        ``stamp`` is the file's current stamp. If that differs from the recorded stamp, the script has changed the file
        since it was fetched, and the file counts as the script's own.
        """
        fetched = self._fetched.get(name)
        return fetched if fetched is not None and fetched.stamp == stamp else None

    @contextlib.contextmanager
    def arriving(self, name: str) -> Iterator[None]:
        """Mark a name during the block that puts a fetched file there.

        The file appears on the disk before :meth:`add` records it. Without the mark, another thread would take it for
        a file of the script's own meanwhile.
        """
        self._arriving.add(name)
        try:
            yield
        finally:
            self._arriving.discard(name)

    def is_arriving(self, name: str) -> bool:
        """Return whether a fetched file is being put at a name of which the ledger has no record yet.

        :meth:`add` runs inside the block of :meth:`arriving`. Once ``add`` has recorded the name, :meth:`fetched`
        recognizes the file, so the mark no longer counts.
        """
        return name in self._arriving and name not in self._fetched

    def add(self, name: str, fetched: Fetched, running: frozenset[str], held: Held | None) -> None:
        """Record a change that the script has just taken from a host, and put the change on trial.

        Args:
            name: the changed name.
            fetched: the change.
            running: the chunks that were running on its host.
            held: the script's old version, if there was one.
        """
        with self._lock:
            self._fetched[name] = fetched
            self._unforwarded.setdefault(name, self.now())
            trial = self._trials.setdefault(fetched.source, {}).setdefault(running, {})
            if held is not None:
                self._unflushed.add(held.path)  # It may be a copy from another disk.
            self._interrupted.discard(name)  # The version that the warning would be about has just been replaced.
            if held is not None and fetched.origin is not Origin.FINISHED:
                self._save(held)  # The new version is already in doubt, so the old one is kept without a trial.
                held = None
            self._extend(trial, name, [] if held is None else [held])

    def note_arrival(self, path: str, digest: str, stamp: Stamp) -> None:
        """Note a file that has come back, so that :meth:`flush` writes it to the disk before its host gets ``Commit``.

        Its digest and stamp are remembered, so that ``_give_up`` can recognize it as a deleted file under a new name.
        """
        with self._lock:
            self._unflushed.add(path)
            self._arrived[digest, stamp.modified] = path

    def is_unforwarded(self, name: str) -> bool:
        return name in self._unforwarded

    def unforwarded_below(self, directories: Iterable[str]) -> list[str]:
        """Return the fetched names inside some directories that the other hosts may lack."""
        beginnings = tuple(f"{name}/" for name in directories)
        with self._lock:
            return [name for name in self._unforwarded if name.startswith(beginnings)] if beginnings else []

    def take_unforwarded(self, until: int) -> list[str]:
        """Return and forget the names that were fetched before a moment, so that they are sent to the other hosts."""
        with self._lock:
            names = list(itertools.takewhile(lambda name: self._unforwarded[name] < until, self._unforwarded))
            for name in names:
                del self._unforwarded[name]
        return names

    # --- trials

    def note_activity(self, remote: Remote, activity: Activity) -> None:
        """Learn of the failures on a host, before its further changes are judged.

        ``activity.doubt`` is the worst failure since the host's last report, or ``FINISHED`` if there was none.
        ``activity.repeated`` names the files that failed tasks have begun to write, if those tasks will run again.
        """
        with self._lock:
            if not remote.prefix:  # The host has no directory of copies, so it works in place.
                self.in_place = max(self.in_place, activity.doubt)
            if activity.doubt is not Origin.FINISHED:
                self._fail_trials(remote, activity.doubt)
            for name in activity.repeated:
                self._doubt(name, remote, Origin.REPEATED)

    def note_losses(self) -> None:
        """Let the trials of all hosts fail whose connections are lost."""
        with self._lock:
            for remote in [remote for remote in self._trials if remote.link.is_closed]:
                self._fail_trials(remote, Origin.INTERRUPTED)

    def confirm(self, remote: Remote, running: frozenset[str]) -> None:
        """Release the old versions whose trials are over, given the chunks that still run on a host.

        The caller ensures that the files of all other chunks of that host are back.

        For example, two trials wait for the chunks {a, b} and {b, c}. If only b still runs, both now wait for {b}, and
        become one trial. When b has ended too, the old versions of that trial are released.
        """
        with self._lock:
            remaining: dict[frozenset[str], _Trial] = {}
            for chunks, trial in self._trials.pop(remote, {}).items():
                awaited = chunks & running
                if not awaited:
                    self._released += itertools.chain(*trial.values())
                elif awaited not in remaining:
                    remaining[awaited] = trial
                else:
                    # An older trial now waits for the same chunks, so merge this trial into it.
                    for name, versions in trial.items():
                        self._extend(remaining[awaited], name, versions)
            self._trials[remote] = remaining

    def hold_scratch(self, remote: Remote, held: Held) -> None:
        """Make the old version of a scratch file pending, until :meth:`release_scratch` or a failure on its host."""
        with self._lock:
            self._unflushed.add(held.path)
            self._scratch.setdefault(remote, []).append(held)

    def release_scratch(self, remote: Remote, *, except_for: list[Held]) -> None:
        """Release the pending scratch files of a host, so that the next :meth:`flush` deletes them.

        The caller does this when all files of the host are back. On a busy host that may never happen, so the caller
        also does it after each fetch that has held further scratch files. ``except_for`` lists the files that this
        latest fetch has held. They stay pending, because the files that succeed them may still be missing.
        """
        with self._lock:
            self._released += set(self._scratch.pop(remote, [])).difference(except_for)
            if except_for:
                self._scratch[remote] = except_for.copy()

    def _extend(self, trial: _Trial, name: str, later: list[Held]) -> None:
        """Add later old versions of a name to a trial."""
        versions = trial.setdefault(name, [])
        versions += later
        # One long task keeps a trial open, while other tasks may replace a checkpoint thousands of times. The first and
        # the last old version suffice, so the versions between them are released.
        self._released += versions[1:-1]
        del versions[1:-1]

    def _fail_trials(self, remote: Remote, origin: Origin) -> None:
        """End all trials of a host after a failure: keep the old versions, and mark the new versions as doubtful."""
        for held in self._scratch.pop(remote, []):
            self._save(held)
        for trial in self._trials.pop(remote, {}).values():
            for name, versions in trial.items():
                self._doubt(name, remote, origin)
                for held in versions:
                    self._save(held)

    def _doubt(self, name: str, remote: Remote, origin: Origin) -> None:
        """Lower the trust in the script's version of a name, if that version has come from the given host."""
        fetched = self._fetched.get(name)
        if fetched is not None and fetched.source is remote:
            self._fetched[name] = fetched._replace(origin=max(fetched.origin, origin))
            if origin is Origin.INTERRUPTED and fetched.stamp is not None and fetched.stamp.is_file:
                self._interrupted.add(name)

    def _save(self, held: Held) -> None:
        """Keep a pending version for good: move it to the subdirectory ``replaced``, and add it to the warning."""
        path = self.aside.keep(held.path, held.name, "replaced")
        self._unflushed.add(path)
        self._saved.append(f"that of {self._project.shown(held.name)} is {self._project.shown(path)}")

    # --- the disk

    @property
    def has_released(self) -> bool:
        return bool(self._released)

    def flush(self) -> None:
        """Write the fetched files to the disk. Only then is it safe to delete the released old versions.

        Raises:
            OSError: the disk has failed. No old version has been deleted.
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
                del self._released[: len(released)]  # Versions that were released meanwhile wait for the next flush.
            for held in released:
                self._give_up(held)

    def _give_up(self, held: Held) -> None:
        """Delete a released version, or keep it for good if its file was deleted on a host and not merely renamed."""
        # A host reports a rename as a deletion and a new file. So the file was renamed if a file with the same content
        # and modification time has arrived under another name, and still exists.
        arrived_as = self._arrived.get((held.digest, held.stamp.modified), held.name)  # `held.name` if none has arrived
        is_renamed = arrived_as != held.name and os.path.lexists(arrived_as)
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
        """Forget the fetched files that the script no longer has, given the stamps of all its files."""
        with self._lock:
            self._fetched = {name: fetched for name, fetched in self._fetched.items() if name in stamps}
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
    """Write files and their directories to the disk: one by one if they are few, or else with their file systems."""
    directories = set(map(os.path.dirname, paths))
    if len(paths) <= _SINGLY_FLUSHED and all(map(_flush_one, [*paths, *directories])):
        return
    # There are many files, or one of them could not be flushed alone.
    by_device = {}  # one existing directory on each file system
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
        # Closing any descriptor of a file drops this process's POSIX locks on it, so a locked file is closed later.
        RecordLocks().close(descriptor)
    return True
