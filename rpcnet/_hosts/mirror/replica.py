"""A host's copy of the mirrored files: stores what the script sends, and cleans up before and after a run.

A *host* runs tasks for the user's *script*, on copies of the script's files. The copies are in the directory ``tree``,
and the script's code is unpacked into the same tree. These terms describe a file::

    name          its absolute path on the script's machine; the host's copy is at `prefix + name`
    stamp         a summary of its `stat`; the script's file and the host's copy each have their own
    digest        a hash of its content
    record        the last version that the host has exchanged with the script (`index.py`):
                  `Record(digest, the script's stamp, the host's stamp, permissions)`
    Old(stamp)    tells the tree which version a change replaces

When the script sends a new ``in.csv``, :meth:`Replica.store` checks that the present copy still equals its record,
writes the new file, and updates the record. If a task has changed the copy, the request fails with ``HELD``, and the
script must first fetch that change. A request is *early* (``is_early``) if tasks may be running.

The rules of this file:

* A file is only changed or removed while it equals its record, because otherwise it has work that the script lacks. Any
  other file that must go is moved to the directory ``kept``.
* A file is not changed or removed if a task that still runs has written it, even if it equals its record. For example,
  tasks on two hosts both use ``tmp.dat``. When one task ends, its version must not replace the other task's file.
* The project's ``.git`` is the exception: there the script's version always wins.
"""

from __future__ import annotations

import contextlib
import functools
import os
import stat
import tempfile
import time
from pathlib import Path

from xxhash import xxh3_128

from rpcnet._hosts.keeper.copies import is_copied
from rpcnet._hosts.project import Project, is_within

from . import databases
from .drafts import PARTIAL
from .failures import HELD, Cause, Failure, Refused, failure_of
from .index import Index, Record
from .link import Link
from .marks import last_ring
from .messages import Append, Entry, Remove, Store
from .stamps import DIRECTORY, NEVER, OTHER, Stamp, let_a_tick_pass
from .transfer import Arrival
from .tree import Attributes, Old, Tree

_OPEN = Failure(Cause.LOCKED, "a process there still has its old version open for writing")


class Replica:
    """The tree, its records and the kept files, all within one directory of the host's cache."""

    def __init__(self, directory: Path, project: Project) -> None:
        self._directory = directory
        self._project = project
        self.prefix = str(directory / "tree")
        self.outputs: set[str] = set()
        """The names whose recorded versions were written by tasks on this host, since the executor was last idle.

        The script also fetches files while tasks run, so the task that wrote such a version may still be running.
        """
        self._moved: list[str] = []
        """The paths in ``kept`` that the user has not been told about."""
        self._kept = ""
        """The current subdirectory of ``kept``."""
        Path(self.prefix).mkdir(exist_ok=True)
        for draft in filter(PARTIAL.fullmatch, os.listdir(directory)):  # the incomplete files of an earlier transfer
            (directory / draft).unlink()
        with self.tree() as tree:
            self.index = Index(directory, tree)

    def tree(self) -> Tree:
        return Tree(self._project, self.prefix)

    # --- from the script

    def remove(self, tree: Tree, request: Remove) -> dict[str, Failure]:
        """Remove what the script no longer has. Return why some names could not be removed."""
        failed = {}
        for name in request.names:
            try:
                if (stamp := self._replaceable(tree, name, is_early=request.is_early)) is not None:
                    if stamp.is_directory:
                        self._empty(tree, name)
                    elif databases.may_be_database(stamp) and databases.is_database(tree.path_of(name)):
                        self._remove_companions(tree, name)
                    tree.remove(name, Old(stamp))
                self.index.remove(name)
                self._disown(name)
            except OSError as error:
                failed[name] = failure_of(error)
        return failed

    def _remove_companions(self, tree: Tree, database: str) -> None:
        """Remove the journal and the log of an open database, which the script has never got."""
        for name in (database + suffix for suffix in databases.COMPANIONS):
            if name not in self.index.records and (stamp := tree.stamp(name)) is not None and stamp.is_file:
                tree.remove(name, Old(stamp))

    def _disown(self, name: str) -> None:
        """Stop treating a name and its directory as outputs of tasks, because the script has just changed the name.

        That change gives both new times. An output with a recent time would count as the work of a running task, and
        could not be replaced (:meth:`_is_of_running_task`).
        """
        self.outputs.discard(name)
        self.outputs.discard(name.rpartition("/")[0])

    def _empty(self, tree: Tree, directory: str) -> None:
        """Move the entries that are not mirrored out of a directory. Raise if it has any mirrored entry.

        ``__pycache__`` stays, because ``Tree.remove`` deletes it together with the directory.
        """
        left = [f"{directory}/{last}" for last in os.listdir(self.prefix + directory) if last != "__pycache__"]
        for name in left:
            is_skipped = self._project.skips(name, is_directory=os.path.isdir(self.prefix + name))
            if not (is_skipped or self._project.is_repository(name) or tree.is_environment(name)):
                raise Refused(HELD)
        for name in left:
            self.keep(name)

    def store(self, tree: Tree, link: Link, request: Store) -> dict[str, Failure]:
        """Store the script's files. Return why some of them have failed."""
        failed = {}
        stamps = []
        for entry in request.entries:
            # `mode` is None if the content of a file follows on the link, because the mode then comes with the content.
            # If storing the file fails, that content must still be read, so that the link is at the next file.
            arrival = Arrival(link) if entry.mode is None else None
            try:
                if entry.stamp.is_directory:
                    record = self._store_directory(tree, entry)
                else:
                    record = self._store_file(tree, entry, arrival, is_early=request.is_early)
            except OSError as error:
                failed[entry.name] = failure_of(error)
                if arrival is not None:
                    arrival.skip()
            else:
                self.index.add_input(entry.name, record)
                self._disown(entry.name)
                stamps.append(record.stamp)
        self.index.save_if_long()
        let_a_tick_pass(stamps)  # Wait for the file system's clock, so that any write by a task changes these stamps.
        return failed

    def _store_directory(self, tree: Tree, entry: Entry) -> Record:
        if (old := tree.stamp(entry.name)) is not None and not old.is_directory:
            raise Refused(HELD)
        self.index.announce(entry.name, entry.stamp, DIRECTORY)
        stamp = tree.make_directory(entry.name, entry.stamp.directory_mode)
        return Record(DIRECTORY, entry.stamp, stamp, stamp.directory_mode)

    def _store_file(self, tree: Tree, entry: Entry, arrival: Arrival | None, *, is_early: bool) -> Record:
        """Store a link or a file, and return its new record.

        There are three cases, in the order of the code::

            the entry                   entry.mode    arrival                 what happens
            a file, same content        set           None                    the copy gets the new time and mode
            a link                      set           None                    the link is written
            a file, new content         None          content and its mode    the file is written
        """
        name, script_stamp, mode = entry
        present = self._replaceable(tree, name, is_early=is_early)
        if present is not None and present.is_directory:
            raise Refused(HELD)
        # The tree makes each file readable for its owner, so the records below add `S_IRUSR` to the mode.
        if script_stamp.is_file and mode is not None:  # No content follows: only the time and the mode have changed.
            record = self.index.records[name]
            # The host must still have the recorded content. Outside of `.git`, `_replaceable` has checked that for a
            # file that exists. What remains is a missing file, or a changed file in `.git`.
            if present is None or (present != record.stamp and self._project.is_repository(name)):
                raise Refused(HELD)  # The script wrongly assumes that the host still has the content.
            stamp = tree.touch(name, present, Attributes(script_stamp.modified, mode))
            return Record(record.digest, script_stamp, stamp, mode | stat.S_IRUSR)
        if present is not None and present.is_file and tree.stamp_if_closed(name) is None:
            raise Refused(_OPEN)
        old = None if present is None else Old(present)
        # The index notes the new version before the file appears, in case this process dies in between.
        announce = functools.partial(self.index.announce, name, script_stamp)
        if arrival is None:
            # It is a link, whose stamp also serves as its digest.
            announce(script_stamp)
            return Record(script_stamp, script_stamp, tree.write_link(name, script_stamp.target, old), 0)
        arrival.check()  # If the script could not read the file, fail before any directory is created for it.
        stamp = tree.write(name, arrival.blocks(announce), Attributes(script_stamp.modified, arrival.mode), old)
        return Record(arrival.digest, script_stamp, stamp, arrival.mode | stat.S_IRUSR)

    def append(self, tree: Tree, link: Link, request: Append) -> dict[str, Failure]:
        """Append the bytes that follow the request to a file. Return the failure by name, or an empty dict."""
        name = request.name
        end = b"".join(iter(link.read, b""))  # An empty block ends the bytes.
        if xxh3_128(end).hexdigest() != request.end_digest:
            return {name: Failure(Cause.OTHER, "it was damaged on its way")}
        record = self.index.records.get(name)
        if record is None or record.mode != request.mode:
            return {name: HELD}
        try:
            # This raises if a task has changed the file. An `Append` does not say whether tasks run, so assume they do.
            self._replaceable(tree, name, is_early=True)
            if tree.stamp_if_closed(name) is None:
                return {name: _OPEN}
            self.index.announce(name, request.stamp, request.digest)
            stamp = tree.append(name, record.stamp, end, request.stamp.modified)
        except OSError as error:
            return {name: failure_of(error)}
        self.index.add_input(name, Record(request.digest, request.stamp, stamp, record.mode))
        self._disown(name)
        self.index.save_if_long()
        let_a_tick_pass([stamp])
        return {}

    def _replaceable(self, tree: Tree, name: str, *, is_early: bool = False) -> Stamp | None:
        """Check that a name may be replaced or removed, and return its stamp; None if nothing has that name.

        Raises:
            OSError: the name must stay, because it has no record, differs from its record, or is a running task's.
        """
        stamp = tree.stamp(name)
        if stamp is None or self._project.is_repository(name):
            return stamp
        record = self.index.records.get(name)
        if record is None or (is_early and self._is_of_running_task(name, stamp, record)):
            raise Refused(HELD)
        # On a tmpfs, a file can change without a new stamp, so its content is compared.
        is_untouched = stamp == record.stamp and not tree.is_in_memory(name)
        if is_untouched or tree.digest(name, stamp) == record.digest:
            return stamp
        raise Refused(HELD)

    def _is_of_running_task(self, name: str, stamp: Stamp, record: Record) -> bool:
        """Return whether a task has written a name after the last chunk of tasks ended, and so must still be running.

        A *chunk* is a group of tasks that a worker process runs together. ``last_ring`` is when the latest one ended.
        """
        if not stamp.is_file:  # The stamp of a directory or a link has no times.
            return name in self.outputs and os.lstat(self.prefix + name).st_ctime_ns > last_ring(self.prefix)
        # A task has written the file if its recorded version is an output, or if it was modified since it was recorded.
        is_written_here = name in self.outputs or stamp.modified != record.stamp.modified
        # Both the file's mtime (`modified`) and its ctime (`changed`) must be later than the end of that chunk.
        return is_written_here and min(stamp.modified, stamp.changed) > last_ring(self.prefix)

    # --- before and after a run

    def drop_unlisted(self) -> None:
        """Remove the copies of what only an earlier run has mirrored."""
        mirrors = self._project.mirrors
        records = self.index.records
        names = [name for name, record in records.items() if not mirrors(name, is_directory=record.digest == DIRECTORY)]
        with self.tree() as tree:
            for name in sorted(names, reverse=True):  # In this order, a directory comes after its content.
                # First, delete the copy if it is unchanged. For a changed copy, `_replaceable` raises.
                with contextlib.suppress(OSError):
                    # A link whose target this run does not mirror now has the stamp `OTHER`, and not its recorded one.
                    if records[name].stamp.is_link and tree.stamp(name) is OTHER:
                        tree.remove(name, Old(OTHER))
                    # `NEVER` marks an output that the script has fetched, but may not have flushed to its disk. This
                    # copy may be the only one, so it is not deleted here, and moves to `kept` below.
                    elif records[name].stamp != NEVER and (stamp := self._replaceable(tree, name)) is not None:
                        tree.remove(name, Old(stamp))
                # Then, move a file that is still there to `kept`, because it may be an output that the script lacks.
                with contextlib.suppress(OSError):
                    if (stamp := tree.stamp(name)) is not None and stamp.is_file:
                        self.keep(name)
                self.index.remove(name)
        self.index.save()

    def sweep(self, directory: str = "") -> None:
        """Clear the tree of all that is not mirrored, so that no later task finds it.

        The unpacked code (``is_copied``) and incomplete transfers are deleted. Files of tasks are moved to ``kept``.
        """
        for path in list(Path(self.prefix + directory).iterdir()):
            name = f"{directory}/{path.name}"
            if is_within(name, self._project.mirrored):
                continue
            with contextlib.suppress(OSError):
                if path.is_dir() and not path.is_symlink():
                    self.sweep(name)
                    path.rmdir()  # This fails, as it should, if something mirrored is still below it.
                elif is_copied(path) or PARTIAL.fullmatch(path.name):
                    path.unlink()
                else:
                    self.keep(name)

    def keep(self, name: str) -> None:
        """Move a name to ``kept``, and tell the user in the next :meth:`take_notices`."""
        self._moved.append(self.move_away(name))

    def move_away(self, name: str) -> str:
        """Move a name to ``kept``, and return its path there."""
        with self.tree() as tree:
            # This raises if a parent of the name is a symbolic link, through which a file outside the tree could move.
            tree.descriptor_of(name.rpartition("/")[0])
        # Begin a new subdirectory for the first file, and whenever the current subdirectory has this name already.
        if not self._kept or os.path.lexists(self._kept + name):
            (self._directory / "kept").mkdir(exist_ok=True)
            self._kept = tempfile.mkdtemp(prefix=time.strftime("%Y%m%d-%H%M%S-"), dir=self._directory / "kept")
        os.makedirs(os.path.dirname(self._kept + name), exist_ok=True)
        os.rename(self.prefix + name, self._kept + name)
        return self._kept + name

    def take_notices(self, hint: str = "add their paths to mirror= to get such files back") -> list[str]:
        """Return one warning if files were moved to ``kept`` since the last call, and otherwise an empty list."""
        moved = self._moved
        self._moved = []
        if not moved:
            return []
        return [f"{len(moved)} of the tasks' files stay on this host, such as {moved[0]!r}; {hint}"]
