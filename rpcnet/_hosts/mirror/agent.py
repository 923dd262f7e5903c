"""The host's side of ``mirror=``: answers the script's requests about files (``messages.py``), in a keeper's thread.

The *script* is the user's program. A *host* is another machine that runs its tasks, and the *keeper* is the program
that the script starts there. Usually a host keeps its copies of the script's files in a *tree*, which is in a
*workspace*, a directory of its cache (``workspaces.py``). A host that shares the script's disk needs no copies, and
works *in place*.

The agent greets the script, and then answers one request at a time. Typically, ``Store`` brings the inputs of tasks,
``Look`` searches for the files that tasks have changed, and ``Fetch`` sends these files. ``Settle`` says that the
script has them, and ``Commit`` that the script has flushed them to its disk.

A look is *early* if tasks may still be running. It then holds back what they are still working on. For that, the agent
must know about the tasks:

* Worker processes run tasks in groups called *chunks*, and report on them with small files, the *marks* (``marks.py``).
* At the end of each chunk, its process touches the root of the tree, which is called *ringing the bell*. A change from
  before the last ring may belong to a result, so the script needs it now. A later change belongs to a running task.
* A *birth* is a file that a task has created since the last ring. It may be a *scratch file*, which the task deletes
  again, so the mirror holds it back.
* The *origin* of a change says how likely it is to be incomplete, because a task has failed (``decisions.Origin``).
  Nobody knows which task has made which change. So the worst failure since the last report, the *doubt*, applies to all
  changes in a report.

If a keeper ends, its tree may keep changes that the script has never fetched. The next keeper reports these *leftovers*
with the origin ``INHERITED``, and the script puts them aside.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import threading
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from rpcnet._hosts.keeper.copies import mark_copied, unpack
from rpcnet._hosts.keeper.environments import cache_directory, make_private
from rpcnet._hosts.project import RESERVED, Project

from .changes import Changes
from .decisions import Base, Origin
from .failures import failure_of
from .link import Link, LinkClosed
from .marks import Marks, last_ring, ring
from .messages import (
    Activity,
    Answer,
    Append,
    Births,
    Commit,
    Fetch,
    Greeting,
    Hash,
    Hashes,
    ListBirths,
    ListUsed,
    Look,
    Outdated,
    Remove,
    Report,
    Request,
    Settle,
    Store,
    Used,
    read_request,
)
from .replica import Replica
from .tree import Tree
from .workspaces import Workspace, empty_unused, take_workspace

_CLOSE_TIMEOUT = 2.0


class _Mirrored(NamedTuple):
    """The parts of a host that has a tree."""

    replica: Replica
    """Stores the files that the script sends."""
    changes: Changes
    """Finds the files that tasks have changed. Its ``feed`` learns of changes from inotify, or else by scanning."""


class Agent:
    """The mirror of one host.

    Without :meth:`open_tree`, the host works in place. The agent then transfers no files, and only tells the script
    about failed tasks and about scratch files.

    Args:
        project: the fields of the script's project.
        running: a new directory for the marks of the worker processes.
        send: passes a frame to the script.
        workers: the number of the host's worker processes, if the script has chosen it.
    """

    def __init__(
        self, project: Sequence[Any], running: Path, send: Callable[[bytes], object], workers: int | None = None
    ) -> None:
        self._workers = workers
        self._project = Project(*project)
        self._marks = Marks(str(running))
        self._workspace: Workspace | None = None
        """The workspace of this host. :meth:`close` releases it, even if :meth:`open_tree` has failed midway."""
        self._mirrored: _Mirrored | None = None
        """None on a host that works in place, and until :meth:`open_tree` has succeeded."""
        self._identity = ""
        """A random text by which the script tells this tree from all others."""
        self._working = threading.Lock()
        """Held while the tree is in use, so that :meth:`close` does not clean it up meanwhile."""
        self.link = Link(send)
        self.prefix = ""
        """The path of the tree. The copy of the script's ``/a/b`` is ``prefix + "/a/b"``. Empty in place."""

    def open_tree(self, owner: str, preferred: str, code: bytes, *, below: Path | None) -> list[str]:
        """Take a workspace, put the code into its tree, and return warnings for the user.

        Args:
            owner: names the script's machine and this host. With the project, it decides which workspaces are eligible.
            preferred: the workspace that this host had before it was lost, if any.
            code: the archive of the program's code.
            below: the directory for the workspaces; None for the user's cache.
        """
        project = self._project
        places = [cache_directory(), cache_directory() / "mirrors"] if below is None else [below / f"{RESERVED}mirrors"]
        for place in places:
            if not make_private(place):
                raise OSError(f"{place} belongs to another user")
        cache = places[-1].resolve()
        key = hashlib.sha256(ascii((owner, project.directory)).encode()).hexdigest()[:12]
        with self._working:
            workspace = self._workspace = take_workspace(cache, key, preferred)
            notices = workspace.take_notices() + empty_unused(cache)
            replica = Replica(workspace.directory, project)
            replica.drop_unlisted()  # Removes the copies that only an earlier run has mirrored.
            replica.sweep()  # Removes the code of that run, and moves away all other files that are not mirrored.
            self.prefix = replica.prefix
            self._lay_out(code)
            self._identity = workspace.identity()
            self._mirrored = _Mirrored(replica, Changes(replica, self._marks))
            return notices + replica.take_notices()

    def _lay_out(self, code: bytes) -> None:
        """Create the project's directories and links in the tree, and unpack the code, except for mirrored files."""
        project = self._project
        for name in (project.directory, *project.aliases.values(), *map(os.path.dirname, project.mirrored)):
            os.makedirs(self.prefix + name, exist_ok=True)
        # An alias is a path with symbolic links by which the script knows a directory. It must work in the tree too.
        # The mark says that the link is not an output of a task, so that `Replica.sweep` deletes it.
        for alias, real in project.aliases.items():
            os.makedirs(os.path.dirname(self.prefix + alias), exist_ok=True)
            os.symlink(self.prefix + real, self.prefix + alias)
            mark_copied(Path(self.prefix + alias))

        def placed(name: str) -> str:
            """Return the path in the tree for a file of the archive; empty to skip it, because the mirror sends it."""
            real = project.without_alias(f"/{name}")
            return "" if project.mirrors(real) else real[1:]

        unpack(code, Path(self.prefix), placed)

    def serve(self) -> None:
        """Answer until the link is closed."""
        with self._working, contextlib.suppress(LinkClosed):
            # Prepare the answer to the first `Look` while the workers start. That is only safe if the last keeper has
            # ended in order, because after a crash an old process may still be writing.
            was_released = self._workspace is not None and self._workspace.was_released
            prepared = self._look(Look(is_early=False)) if was_released else None
            self.link.write_value(self._greeting())
            while True:
                request = read_request(self.link)
                if prepared and isinstance(request, Look):
                    self.link.write_value(prepared)
                else:
                    self.link.write_value(self._answer(request))
                prepared = None  # It is only valid for the very first request.

    def _greeting(self) -> Greeting:
        if self._mirrored is None:
            return Greeting()
        replica = self._mirrored.replica
        # Tell the script which version of each file this host has, so that the script only sends what is different.
        bases = {name: Base(record.digest, record.script_stamp) for name, record in replica.index.records.items()}
        return Greeting(self._identity, self.prefix, bases)

    def _answer(self, request: Request) -> Report | Used | Births | Hashes | Answer:
        """Carry out one request, and return its response."""
        if isinstance(request, Look):
            return self._look(request)
        if isinstance(request, ListBirths):
            return Births(list(self._scratch_names(request)))
        if self._mirrored is None:
            return Answer()
        replica, changes = self._mirrored
        with replica.tree() as tree:
            match request:
                case ListUsed():
                    return changes.used_by_tasks(tree, request.names)
                case Remove():
                    failed = replica.remove(tree, request)
                    changes.feed.forget_deletions(request.names)  # They must not be reported as the work of tasks.
                    return Answer(failed)
                case Store():
                    return self._store(self._mirrored, tree, request)
                case Append():
                    return Answer(replica.append(tree, self.link, request))
                case Outdated():
                    return self._mark_outdated(request)
                case Hash():
                    return Hashes(changes.hash(tree, request.names))
                case Fetch():
                    changes.send(tree, self.link, request.names)
                case Settle():
                    changes.settle(request.stamps)
                case Commit():
                    replica.index.commit()
        return Answer()

    def _store(self, mirrored: _Mirrored, tree: Tree, request: Store) -> Answer:
        replica, changes = mirrored
        failed = replica.store(tree, self.link, request)
        changes.expect(tree, request.entries)  # The next look checks whether tasks have changed these.
        # A new tree only learns with its first directory whether inotify works there. Without inotify, the chunks must
        # pause, so that the time of a file shows which chunk has written it.
        if not changes.feed.has_events:
            self._marks.separate_chunks()
        return Answer(failed)

    def _mark_outdated(self, request: Outdated) -> Answer:
        try:
            self._marks.set_outdated({self.prefix + name: text for name, text in request.errors.items()})
        except OSError as error:
            return Answer({self._project.directory: failure_of(error)})
        return Answer()

    def _scratch_names(self, request: ListBirths) -> set[str]:
        """In place: return the files that may be scratch files of running tasks, and must not go to other hosts.

        The tasks of this host write into the script's own directory, which the script also sends to the hosts that
        have a tree. So this host's ``tmp.dat`` could overwrite the ``tmp.dat`` of a task on the receiving host. A name
        is *contested* if tasks on the receiving host have created it too, whether or not they have deleted it since.

        The result has the contested files that running chunks have changed, and these births:

        * Usually, all births.
        * If the files are sent for a *new batch*, the tasks of a new ``map`` or ``submit``: only the contested births.
          The new tasks may need any other birth as their input, such as a checkpoint that the script has seen.
        * If this host has one worker: all births, even for a new batch. Its tasks run one at a time, so they often
          share a fixed scratch name, which is not contested until a task on the receiving host has used it.
        """
        if request.contested.deleted:
            # Tasks on the receiving host have created and deleted such a name, so it is a scratch name. To tell which
            # chunk of this host has written that file, its time must be distinct from the end of the previous chunk.
            self._marks.separate_chunks()
        contested = [*request.contested.present, *request.contested.deleted]
        births = self._marks.births()
        if request.is_for_new_batch and self._workers != 1:
            births.intersection_update(contested)
        return births.union(self._marks.changed_by_running_chunks(contested))

    def _look(self, request: Look) -> Report:
        """Report the changed files, together with what the tasks have done since the last report.

        Tasks go on during an early look, so the marks are read on both sides of it:

        1. Before the look, the ``take_`` methods read the marks and reset them. Failures are only read here, so that
           the look finds all that a failed task has changed.
        2. The look finds the changed files.
        3. After the look, the marks are read again, but not reset. So whatever has happened during the look counts for
           this report and for the next.
        """
        marks = self._marks
        if not request.is_early:
            # All results have arrived, but cancelled chunks may still be writing until their processes are killed.
            marks.wait_for_kills()
        if self._mirrored is None:  # In place, there are no files to report, but the script must know of failed tasks.
            return Report(Activity(doubt=marks.take_doubt(is_early=request.is_early)))
        changes = self._mirrored.changes

        # Step 1. `running` collects a label for each chunk that may have made one of the changes, and may yet fail.
        running = set(marks.running())
        had_ended = marks.take_ended()  # whether any chunk has ended since the last report
        discards = marks.take_discards()  # the files that their own tasks have created and deleted
        doubt = marks.take_doubt(is_early=request.is_early)  # the worst failure, as an origin
        # Failed tasks that will run again have begun or removed these files. The report marks them as `REPEATED`.
        repeated = [self._project.without_alias(path.removeprefix(self.prefix)) for path in marks.take_repeated()]
        if request.follows_crash or doubt is Origin.INTERRUPTED:
            # A crashed process could not ring. Without a ring, the files of its finished tasks would be held back.
            ring(self.prefix)

        # Step 2.
        rung_at = last_ring(self.prefix)
        changes.look(is_early=request.is_early)

        # Step 3. A rename whose new name is held back gets a label too, so that the script keeps the old file for now.
        running.update(marks.running(), changes.unfinished_moves())
        if last_ring(self.prefix) != rung_at:
            # A whole chunk may have run during the look. Its name is unknown, so a made-up label stands for it.
            running.add(f"ended after {rung_at}")
        if not changes.feed.has_events:  # Without inotify, only the time of a file shows which chunk has written it.
            marks.separate_chunks()
        if had_ended or running or marks.has_ended() or doubt is not Origin.FINISHED:
            # Tasks may have run. Without this note, the report would assume that somebody has cleaned the cache, and
            # the script would not follow the deletions.
            changes.note_tasks()
        scratch = {path.removeprefix(self.prefix) for path in discards | marks.discards()}
        return changes.report(Activity(sorted(running) if request.is_early else [], doubt, repeated), scratch)

    def close(self) -> list[str]:
        """Leave the workspace after the node has ended; return notices. If that fails, the next keeper cleans up."""
        self.link.close()
        if self._workspace is None or not self._working.acquire(timeout=_CLOSE_TIMEOUT):
            return []
        notices = []
        with contextlib.suppress(OSError):
            if self._mirrored is not None:
                replica, changes = self._mirrored
                changes.feed.close()
                replica.index.save()
                replica.sweep()
                notices = replica.take_notices()
                if late := changes.unfetched():  # For example, a task has left a subprocess that went on writing.
                    notices.append(f"the next run puts aside what has not come back, such as {self.prefix + late[0]!r}")
                    self._tell_script(self._project.shown(late[0]))
                else:
                    self._workspace.mark_fetched()  # Records that the workspace has no output that the script lacks.
        self._workspace.release()
        return notices

    def _tell_script(self, text: str) -> None:
        """Send the script a last text over the closed link, without waiting long."""
        thread = threading.Thread(target=self.link.write_last_words, args=[text], daemon=True)  # it may block forever
        thread.start()
        thread.join(_CLOSE_TIMEOUT)
