"""Finds and remembers what the tasks of a host have changed, until the script has taken those changes.

This runs on a *host*, a machine that runs tasks for the user's *script* on copies of the script's files. It runs them
in groups called *chunks*. A *name* is the path that a file has on the script's machine.

The host has a *record* of the last version of each file that it has exchanged with the script. Suppose that a task has
written ``out.csv``:

1. :meth:`Changes.look` finds that the file's *stamp*, a summary of ``stat``, differs from its record. The *feed* says
   which files are worth examining (``feed.py``). A look is *early* if tasks may still be running.
2. :meth:`Changes.report` tells the script of the change, and :meth:`Changes.send` sends the content.
3. :meth:`Changes.settle` updates the record when the script has taken the change. Until then the change is *pending*,
   and each report repeats it.

Each change has an *origin*, which says how likely it is to be incomplete. If several hosts have changed one file, the
script prefers the version with the lowest origin (``decisions.py``). So ``max`` yields the worse of two origins::

    FINISHED      nothing has failed
    SUSPECT       a task on this host has raised `OSError`, or may have met a full disk
    INTERRUPTED   a task on this host was lost, or has timed out
    REPEATED      a task has begun or removed this very file, has failed, and gets a second run
    INHERITED     the change is older than this connection, or no task has made it, so the script does not follow it

A look sorts each pending name into one of these groups::

    group         attribute     in the report
    changed       `_versions`   with its new version
    deleted       `_deleted`    as a deletion
    unreadable    `_failed`     with its error
    still open    `_open`       by name only, because it is held back
    waiting       none          not at all, because it is a newborn or special file that is held back

The rules of this file:

* An early look holds back the files that no result needs yet: a file that is open for writing, and a *newborn* file,
  which was created after the last chunk ended. It also holds back special files, which may be a running task's pipes.
  Any other look reports everything.
* An open file is not held back if a finished chunk has left it open, or has written it before a later chunk opened it
  again. Of an open SQLite database, only the main file is reported, and only in a committed state (``databases.py``).
* If such a file keeps changing, it may never keep its stamp until it is fetched. So the look takes a *snapshot*: it
  reads the file as any reader on the host could, and that content is reported and sent.
* To save reading it twice, a new file is reported with ``UNREAD`` instead of its *digest*, the hash of its content. It
  can then only be fetched while its stamp is unchanged. If it keeps changing, like a log, the next look does read it.
* The failure of a task casts doubt on every change that is not settled yet, because nobody knows which task has made
  which change.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Collection, Iterable, Mapping

from rpcnet._hosts.project import parents_of

from . import databases
from . import tree as trees
from .births import find_scratch
from .decisions import Origin
from .failures import CHANGED, Cause, Failure, failure_of
from .feed import Feed
from .index import Record
from .link import Link
from .marks import Marks
from .messages import Activity, Entry, Report, Used, Version
from .replica import Replica
from .stamps import OTHER, UNREAD, Stamp, let_a_tick_pass
from .transfer import digest_of, is_digest, send_content, send_file
from .tree import Tree

_LAST_COMPARISON = 1.0
"""Seconds for reading files at the end, while the script waits. The next run reads all that is left.

Only the files of a tmpfs are read, because they can change without a new stamp.
"""
_MAX_SNAPSHOT_BYTES = 256 << 20
"""The most bytes that the snapshots of one look keep in memory."""


class Changes:
    """The differences between a tree and its records.

    Args:
        replica: has the tree and its records.
        marks: knows the files that running chunks have created.
    """

    def __init__(self, replica: Replica, marks: Marks) -> None:
        self._marks = marks
        self._replica = replica
        self._records = replica.index.records
        # The *bell* is a directory that a worker process touches at the end of each chunk, so that the feed can tell
        # which files were created after that.
        self.feed = Feed(bell=replica.prefix)
        self._umask = os.umask(0o077)  # it can only be read by setting it
        os.umask(self._umask)
        self._doubt = Origin.INHERITED
        """The origin that the next report gives to every pending change whose own origin is better.

        Until the first report, it is the origin of what an earlier run has left. Each report worsens it by the latest
        failures of tasks, applies it, and resets it to FINISHED. A report of a failed look leaves it for the next one.
        """
        self._pending: dict[str, Origin] = {}
        """The origin of each change that is not settled, including the changes that are held back or have failed."""
        self._fresh: set[str] = set()
        """The pending names that the last look was the first to find."""
        self._have_tasks_run = False
        """Whether any task may have run since the last report."""
        self._expected: set[str] = set()
        """The names that the script has just sent, which the next look examines even without an event."""
        # What the last look has found; see the table of groups at the top.
        self._versions: dict[str, Version] = {}
        self._deleted: set[str] = set()
        self._failed: dict[str, Failure] = {}
        self._open: list[str] = []
        self._left_open: dict[str, bool] = {}
        """The names that finished chunks have left open for writing, each with whether it is open for reading too."""
        self._databases: dict[str, bool] = {}
        """The databases that results may need, each with whether its file was in a committed state."""
        self._stamps: Mapping[str, Stamp | None] = {}
        """The stamps of the changes that were due at the last look."""
        self._snapshots: dict[str, bytes] = {}
        self._moving: set[int] = set()
        """The inodes of renamed files whose old names are reported, but whose new names are still held back."""
        self._problem: dict[str, Failure] = {}
        """Why the last look has failed as a whole."""

    def expect(self, tree: Tree, entries: Iterable[Entry]) -> None:
        """Note the files that the script has just sent, so that the next look notices if a task has changed them."""
        for entry in entries:
            # The next look examines this name even without an event. For example, a task may already have replaced the
            # file's directory with a new directory, which the feed does not watch yet.
            self._expected.add(entry.name)
            if entry.stamp.is_directory:
                # Watch it now, or the feed could not tell which files the first tasks have created in it.
                self.feed.watch(tree, entry.name)

    def look(self, *, is_early: bool) -> None:
        """Find and describe the changes, for the next :meth:`report`."""
        if not is_early:
            # No task runs. Forget which names tasks have written and deleted, which only matters while they run.
            self._replica.outputs.clear()
            self.feed.forget_deletions(list(self.feed.deletions()))
        prefix = self._replica.prefix
        self._left_open = {path.removeprefix(prefix): is_read for path, is_read in self._marks.left_open().items()}
        with self._replica.tree() as tree:
            try:
                # A scan examines every file, instead of following events, and only a scan enforces `MAX_FILES`. So if
                # the records have grown beyond that limit, even an early look scans, in order to report the error.
                stamps = self._find(tree, scans=not is_early or len(self._records) > trees.MAX_FILES)
                self._prepare_databases(tree, stamps, is_early=is_early)
            except OSError as error:
                self._problem = {tree.project.directory: Failure(Cause.OTHER, failure_of(error).text)}
                return

            # Every name that differs from its record is pending, whether or not it is reported now.
            self._fresh = stamps.keys() - self._pending.keys()
            self._pending = {name: self._origin_of(name, stamp) for name, stamp in stamps.items()}
            self._expected.clear()
            self.feed.forget_closings(except_for=self._pending)
            self._problem = {}

            # Describe the changes that are due. `_describe` holds back further files, which it lists in `_open`.
            waiting = self._newborn(stamps) if is_early else set()
            due = {name: stamp for name, stamp in stamps.items() if name not in waiting}
            self._describe(tree, due, is_early=is_early)
            self._note_moves(stamps, [*waiting, *self._open])

    def _prepare_databases(self, tree: Tree, stamps: dict[str, Stamp | None], *, is_early: bool) -> None:
        """Find the databases that results may need, and update the changed ``stamps`` for those that are open."""
        # While tasks run, only events show whether a finished chunk has written a database.
        written = self.feed.finished if is_early and self.feed.has_events else stamps.keys()
        self._databases = {}
        for name in set(map(databases.database_of, {*self._left_open, *written})):
            stamp = stamps.get(name) or tree.stamp(name)
            if stamp is None or not databases.may_be_database(stamp) or not tree.project.mirrors(name):
                continue
            if databases.is_database(tree.path_of(name)):
                self._prepare_database(tree, name, stamps, is_early=is_early)

    def _prepare_database(self, tree: Tree, name: str, stamps: dict[str, Stamp | None], *, is_early: bool) -> None:
        """Make the file of a database complete by itself, and take its open companions out of ``stamps``."""
        path = tree.path_of(name)
        companions = [name + suffix for suffix in databases.COMPANIONS if _is_open(tree, name + suffix)]
        uses_log = f"{name}-wal" in companions and databases.has_log(path)
        has_all_commits = not uses_log or databases.checkpoint(path)
        # The stamp comes before the test of the locks. So if the file keeps this stamp, it has a committed state.
        if (stamp := tree.stamp(name)) is None:
            return
        let_a_tick_pass([stamp])
        is_complete = has_all_commits and not databases.is_being_changed(path)
        if not (is_complete or is_early):
            return  # No task runs, so waiting cannot help. The database travels together with its companions.
        self._databases[name] = is_complete
        stamps.update(self._differing({name: stamp}) if is_complete else {name: stamp})
        for companion in companions:
            if companion in self._records:
                stamps[companion] = None  # The script's copy belongs to an earlier state, and must go.
            else:
                stamps.pop(companion, None)

    def _newborn(self, stamps: Mapping[str, Stamp | None]) -> set[str]:
        """Return the changed names that were created after the last chunk ended, and so belong to a running task."""

        def born(names: Collection[str]) -> set[str]:
            """Return which of the names the worker processes have listed as created by a running chunk."""
            births = (path.removeprefix(self._replica.prefix) for path in self._marks.births())
            return _within(names, {name for name in births if name not in self._records})

        # The feed recognizes most newborn files from inotify.
        newborn = set(filter(self.feed.is_newborn, stamps))
        # For the other new names, ask the *births*: the list in which the worker processes note each file that a
        # running chunk creates (`births.py`). `find_scratch` may call `born` repeatedly, because a temporary file that
        # each chunk creates again is missing from the list between two chunks.
        others = [name for name in stamps if name not in self._records and name not in newborn]
        listed_or_vanished = find_scratch(others, self._replica.prefix, born)
        return newborn | _within(others, listed_or_vanished)

    def used_by_tasks(self, tree: Tree, names: Collection[str]) -> Used:
        """Answer the script's question which of these names the tasks here use for files that have not come back.

        These are typically temporary files. The result lists first the names that exist now, and then the names that
        tasks have deleted again.
        """
        present = {name for name in names if name not in self._records and os.path.lexists(tree.path_of(name))}
        gone = {name for name in self.feed.deletions() if name not in self._records}
        return Used(list(present), list(_within(names, gone)))

    def _note_moves(self, stamps: Mapping[str, Stamp | None], waiting: Iterable[str]) -> None:
        """Update :attr:`_moving`, given the names that are held back.

        For example, a running task renames ``a.csv`` to ``b.csv``, and still has it open. The deletion of ``a.csv`` is
        reported now, but ``b.csv`` is held back. Until ``b.csv`` is reported too, the move is unfinished.
        """
        # A renamed file keeps its inode. So look for the former inodes of reported names among the held back files.
        for name in (*self._deleted, *self._versions):
            if (record := self._records.get(name)) is not None:
                self._moving.add(record.stamp.inode)
        self._moving &= {stamp.inode for name in waiting if (stamp := stamps[name]) is not None and stamp.is_file}

    def unfinished_moves(self) -> list[str]:
        """Return a label for each renamed file that is held back.

        The labels are reported like running chunks, so that the script keeps the version with the old name meanwhile.
        """
        return [f"move of {inode}" for inode in self._moving]

    def _find(self, tree: Tree, *, scans: bool) -> dict[str, Stamp | None]:
        """Return the stamps that differ from their records; None for what is deleted."""
        # Without a scan, the feed examines the names that have had events, and `also` these further names. It needs the
        # digests to notice changes on a tmpfs, where a file can change without getting a new stamp.
        # A file that was left open may be mapped into memory, and a write through a map causes no event.
        also = [*self._pending, *self._expected, *filter(tree.project.mirrors, self._left_open)]
        sight = self.feed.look(tree, self._digests, also=also, scans=scans)
        changed: dict[str, Stamp | None] = {}
        for name, stamp in self._differing(sight.stamps).items():
            if not tree.project.is_repository(name):
                changed[name] = stamp
                continue
            # The name is in the project's `.git`. Its change is reported as a deletion, so that the host gets the
            # script's version again.
            is_from_earlier_run = self._doubt is Origin.INHERITED  # See `_doubt`, before the first report.
            # An earlier run may have left commits, or a lock that would block git, so move its files away. Git's index
            # is not worth keeping, because any `git status` writes it.
            if is_from_earlier_run and stamp.is_file and not name.endswith("/index"):
                with contextlib.suppress(OSError):
                    self._replica.keep(name)  # This moves the file out of the tree, into the directory `kept`.
            if name in self._records:
                changed[name] = None

        # Add the deletions: the names that have a record, and that the look has not found.
        for name in sorted(sight.missing(self._records)):
            # Check that the name is really gone. A scan can miss a file that is being replaced, and it skips a
            # directory that has become a virtual environment.
            if tree.stamp(name) is None:
                changed[name] = None
        return changed

    def _differing(self, stamps: Mapping[str, Stamp]) -> dict[str, Stamp]:
        """Return the stamps that differ from their records, or that have no record."""
        get = self._records.get
        return {name: stamp for name, stamp in stamps.items() if (record := get(name)) is None or record.stamp != stamp}

    def _digests(self, name: str, stamp: Stamp) -> set[str]:
        """Return the digests that a name is known to have had with a stamp."""
        known = self._records.get(name), self._versions.get(name)
        return {version.digest for version in known if version is not None and version.stamp == stamp}

    def _origin_of(self, name: str, stamp: Stamp | None) -> Origin:
        """Return the origin that a change keeps from earlier reports. :meth:`report` applies the new failures."""
        # `_describe` has not run yet, so `_versions` and `_deleted` are still those of the previous look.
        is_rewritten = name in self._versions and self._versions[name].stamp != stamp
        if is_rewritten or (name in self._deleted and stamp is not None):
            return Origin.FINISHED  # The doubt was about an earlier version.
        return self._pending.get(name, Origin.FINISHED)

    def _describe(self, tree: Tree, stamps: Mapping[str, Stamp | None], *, is_early: bool) -> None:
        """Sort the changed names into versions, deletions, errors and open files, and compute the needed digests."""
        before = self._versions
        known = {name: version for name, version in before.items() if name not in self._snapshots}
        self._snapshots = {}
        self._versions = {}
        self._deleted = set()
        self._failed = {}
        self._open = []
        due: dict[str, Stamp] = {}
        for name, stamp in stamps.items():
            if stamp is None:
                self._deleted.add(name)
            elif is_early and (snapshot := self._snapshot(tree, name, stamp)) is not None:
                self._versions[name] = snapshot
            elif not self._databases.get(name, True):
                self._failed[name] = CHANGED
            elif name in known and known[name].stamp == stamp and known[name].digest != UNREAD:
                self._versions[name] = known[name]  # It is unchanged since the last look.
            elif (ready := self._ready(tree, name, stamp, is_early=is_early)) is not None:
                due[name] = ready
        self._stamps = stamps
        let_a_tick_pass(due.values())  # so that any write after the reading below changes the stamp
        for name, stamp in due.items():
            # A new file is not read the first time that a look finds it; see `UNREAD` in the rules at the top.
            is_new_file = stamp.is_file and name not in self._records and name not in before
            try:
                # On a tmpfs, a stamp does not show every change, so even a new file needs its digest.
                if is_new_file and not tree.is_in_memory(name):
                    digest = UNREAD
                else:
                    digest = tree.digest(name, stamp, may_grow=name not in self._databases)
                self._versions[name] = self._version(tree, name, stamp, digest)
            except OSError as error:
                self._failed[name] = failure_of(error)

    def _snapshot(self, tree: Tree, name: str, stamp: Stamp) -> Version | None:
        """Take a snapshot if results wait for a file, and it has changed again before the script could fetch it."""
        is_awaited = stamp.is_file and (name in self._left_open or name in self._databases)
        if not is_awaited or name in self._fresh or self._stamps.get(name, stamp) == stamp:
            return None
        if stamp.size + sum(map(len, self._snapshots.values())) > _MAX_SNAPSHOT_BYTES:
            return None
        let_a_tick_pass([stamp])  # so that any write which the snapshot misses changes the stamp
        with contextlib.suppress(OSError):  # The usual way to read the file reports the error.
            if name in self._databases:
                content = databases.committed_content(tree.path_of(name))
            else:
                tree.clean_pages(name)
                content = tree.content(name, stamp.size)
            if content is not None:
                version = self._version(tree, name, stamp.with_size(len(content)), digest_of(content))
                self._snapshots[name] = content
                return version
        return None

    def _ready(self, tree: Tree, name: str, stamp: Stamp, *, is_early: bool) -> Stamp | None:
        """Return the stamp with which a name is reported now; None if it is held back or has failed."""
        if stamp is OTHER:  # a special file, or a link that leaves the mirror
            if not is_early:
                self._refuse(name)
            return None
        if not stamp.is_file:
            return stamp
        try:
            if not is_early:
                tree.clean_pages(name)  # so that a later write through a memory map changes the stamp
                return stamp
            # Take a new stamp, because the look may have seen half a file that has been completed and closed since.
            return tree.stamp_if_closed(name) or self._ready_while_open(tree, name, stamp)
        except OSError as error:
            self._failed[name] = failure_of(error)
            return None

    def _ready_while_open(self, tree: Tree, name: str, stamp: Stamp) -> Stamp | None:
        """Return the stamp of a file that is open for writing, if a result may need the file. Else hold it back."""
        if name in self._databases:
            return stamp
        if name not in self._left_open and name not in self.feed.finished:
            self._open.append(name)
            return None
        may_be_mapped = self._left_open.get(name, True)
        if may_be_mapped:
            # After these two steps, in this order, any further write through the map changes the stamp.
            let_a_tick_pass([stamp])
            tree.clean_pages(name)
        return stamp

    def _version(self, tree: Tree, name: str, stamp: Stamp, digest: str) -> Version:
        """Describe a changed file for the report, including whether a task has written it or has chosen its mode."""
        record = self._records.get(name)
        mode = tree.mode(name)
        if record is None or record.stamp.is_link or record.stamp.is_directory != stamp.is_directory:
            is_written = True
            # There is no earlier version of the same kind, so compare with the mode that a new file gets by default.
            usual_mode = (0o777 if stamp.is_directory else 0o666) & ~self._umask
        else:
            is_written = record.stamp.modified != stamp.modified
            usual_mode = record.mode
        # The origin is preliminary: `report` puts in the real one.
        return Version(digest, stamp, Origin.FINISHED, is_written, mode, mode != usual_mode)

    def _refuse(self, name: str) -> None:
        """Report an error for a name that can never travel, and move it out of the tree."""
        text = "it is a link that leaves the mirror, or a special file"
        with contextlib.suppress(OSError):  # or every later run would fail too
            text += f", and was moved to {self._replica.move_away(name)!r}"
        self._failed[name] = Failure(Cause.OTHER, text)

    def note_tasks(self) -> None:
        """Note that tasks may have made the changes of the next report."""
        self._have_tasks_run = True

    def report(self, activity: Activity, discards: set[str]) -> Report:
        """Return what the last look has found.

        Args:
            activity: what the tasks had done before that look.
            discards: the names that one task has both created and deleted. The script has such a *scratch* file only if
                it came back in the meantime, with the result of another task.
        """
        self._doubt = max(self._doubt, activity.doubt)
        if self._problem:
            return Report(activity, failed=self._problem)
        # Determine the origin of each change.
        self._pending = {name: max(origin, self._doubt) for name, origin in self._pending.items()}
        origins = self._pending  # This is the same dict, so the origins set below also stay for later reports.
        # `repeated` names the files of failed tasks that get a second run. Only for these is the author known.
        for name in _within(origins, origins.keys() & activity.repeated):
            origins[name] = Origin.REPEATED
        if not self._have_tasks_run:
            # Without tasks, only somebody who has cleaned the host's cache can have deleted files. That counts like a
            # change between two runs, so the script keeps its copies.
            origins.update(dict.fromkeys(self._deleted & self._fresh, Origin.INHERITED))
        self._have_tasks_run = False
        self._doubt = Origin.FINISHED

        # Build the report.
        versions = self._versions.copy()
        for name, version in versions.items():
            if origins[name] is not version.origin:
                versions[name] = version._replace(origin=origins[name])
        deleted = {name: origins[name] for name in self._deleted}
        scratch = list(_within(deleted, discards))
        # A report is partial if tasks run, and some pending names are held back or have failed. The script then keeps
        # copies of deleted scratch files, because such a file may be a checkpoint whose successor is held back.
        is_partial = bool(activity.running) and len(origins) > len(versions) + len(deleted)
        awaited = [name for name in {*self._left_open, *self._databases} if name in origins]
        renamed = self._renamed_directories()
        return Report(activity, versions, deleted, self._failed, self._open, scratch, is_partial, awaited, renamed)

    def _renamed_directories(self) -> list[str]:
        directories = [name for name, version in self._versions.items() if version.stamp.is_directory]
        with self._replica.tree() as tree:
            return [name for name in directories if tree.is_renamed(name)]

    def hash(self, tree: Tree, names: Iterable[str]) -> dict[str, str]:
        """Return the digests of reported files. A file that has changed since the report is left out."""
        digests = {}
        for name in names:
            version = self._versions[name]
            with contextlib.suppress(OSError):  # The script looks again, and so learns the reason.
                digests[name] = tree.digest(name, version.stamp, may_grow=False)
                self._versions[name] = version._replace(digest=digests[name])
        return digests

    def send(self, tree: Tree, link: Link, names: Iterable[str]) -> None:
        """Send the contents of reported files to the script."""
        for name in names:
            version = self._versions[name]
            if name in self._snapshots:
                send_content(link, self._snapshots[name], version.mode)
                continue
            # A file with a digest can be sent up to its reported length, even if it has grown since. An unread file
            # must be unchanged. `end` is the digest of what was sent, or else a description of the failure.
            end = send_file(link, tree, name, version.stamp, may_grow=version.digest != UNREAD)
            if version.digest == UNREAD and is_digest(end):
                self._versions[name] = version._replace(digest=end)

    def settle(self, script_stamps: Mapping[str, Stamp | None]) -> None:
        """Record that the script has taken reported changes, given its stamps of them. None stands for a deletion."""
        if deleted := self._deleted.intersection(script_stamps):
            # `used_by_tasks` treats each name in the feed's list of deletions as a temporary file. These files were not
            # temporary, because the script has had them too.
            self.feed.forget_deletions(deleted)
        for name, script_stamp in script_stamps.items():
            del self._pending[name]
            if script_stamp is None:
                self._replica.index.remove(name)
            else:
                version = self._versions.pop(name)
                self._snapshots.pop(name, None)
                self._replica.index.add_output(name, Record(version.digest, script_stamp, version.stamp, version.mode))
                self._replica.outputs.add(name)
        self.feed.forget_closings(except_for=self._pending)

    def unfetched(self) -> list[str]:
        """Return the files that have not come back when the host ends."""
        until = time.monotonic() + _LAST_COMPARISON
        with self._replica.tree() as tree:
            stamps = tree.scan(tree.project.mirrored)
            # `renew` updates `stamps` for the files of a tmpfs whose contents have changed. It reads only the files for
            # which the function returns digests, so this stops reading at `until`.
            tree.renew(stamps, lambda name, stamp: self._digests(name, stamp) if time.monotonic() < until else set())
        return [name for name in self._differing(stamps) if not tree.project.is_repository(name)]


def _is_open(tree: Tree, name: str) -> bool:
    """Return whether a name is a file that a process has open for writing."""
    with contextlib.suppress(OSError):
        return tree.stamp_if_closed(name) is None
    return False


def _within(names: Collection[str], tops: set[str]) -> set[str]:
    """Return the names that are in ``tops``, or below a directory in ``tops``."""
    if not tops:
        return set()
    return {name for name in names if name in tops or not tops.isdisjoint(parents_of(name))}
