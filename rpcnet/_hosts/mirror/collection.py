"""Brings the files that tasks have changed on some hosts back to the script, in one pass called a *collection*.

The *script* is the user's program, and a *host* is another machine that runs its tasks on copies of its files. Suppose
that a task there has written ``out.csv`` and deleted ``in.csv``. :meth:`Collection.run` then takes these steps:

1. Ask: the host reports both changes.
2. Decide: ``decisions.py`` compares each change with what the script has, and chooses an ``Action``. If two versions
   compete for one path, the loser is *kept aside* in a separate directory (``aside.py``).
3. Fetch: ``out.csv`` arrives as a *draft*, a file without a name yet, and is then given its name.
4. Delete: ``in.csv`` is removed. The *ledger* holds on to the old version, in case the task fails (``ledger.py``).
5. Settle: the host is told that the script has taken both changes, and stops reporting them.

Further words of this file:

* A *name* is the path of a file on the script's machine. *Ours* is what that machine has under a name.
* A *digest* is a hash of a file's content. A *stamp* is a summary of its ``stat``, which changes with each write.
* The *base* of a name is the last version that a host has exchanged with the script.
* Tasks run in groups called *chunks*. A collection is *early* if tasks may still be running.
* A *scratch file* is a file that one task has both created and deleted.
* A *visit* is the part of a collection that concerns one host, and a ``Remote`` is the connection to that host.
* The *origin* of a version says why it may be incomplete. A greater origin is less trusted: ``FINISHED`` (nothing has
  failed), ``SUSPECT`` (a task on its host has raised ``OSError``), ``INTERRUPTED`` (a task there was lost),
  ``REPEATED`` (the task that wrote it has failed, and runs again), and ``INHERITED`` (an earlier run of the script has
  left it, or a lost host has returned with it).

What each action does with the change of a host::

    action     in the fetch step                                          the host's base after settling
    FETCH      the host's version becomes ours                            the host's version
    DISPLACE   as FETCH, and the script's old version is kept aside       the host's version
    TOUCH      ours gets the time and the mode of the host's version      the host's version
    KEEP       the host's version is kept aside, and ours stays           the host's version, with the stamp NEVER
    AGREE      nothing: ours has that content, or another host sends it   that content
    IGNORE     nothing: the host still has the content of its base        unchanged
    FORGET     nothing: the host no longer has the file                   none

The rules of this file:

* A change is only settled after the script has that version, under its name or aside. Until then the host reports the
  change again, so any step may fail.
* The drafts of a host get their names only when all have arrived, and in the order in which they were written.
  Otherwise a *marker*, a file such as ``_SUCCESS`` that announces other files, could appear without its data.
* A directory that a task has renamed appears whole or not at all, in the turn of its last file (``renamed.py``).
* Deletions come last, because if a host is lost before the output of a task is back, the retry needs the input. Only
  what is in the way is removed first, as when a file takes the name of a directory.
* Each version that is replaced or removed goes to the ledger. Any chunk that is running on the host may have made the
  change, so the ledger holds the old version until those chunks have ended well. The exception is a scratch file,
  which needs no copy if all other changes of its host are back.
* A host is not trusted. Each name that it reports must be mirrored, and each link must stay within the mirror.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import logging
import os
import re
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

from rpcnet._hosts.project import Project, parents_of
from rpcnet._hosts.record_locks import open_keeping_locks

from .decisions import Action, Base, Change, Origin, Ours, incoming, must_wait, remover
from .drafts import Draft
from .failures import CHANGED, Cause, Failure, Refused, failure_of, listed
from .ledger import Fetched, Held, Ledger
from .link import RECORD_BYTES, LinkClosed
from .messages import Fetch, Look, Report, Version, write_request
from .progress import Progress
from .remote import Remote, for_each
from .renamed import assemble, members_of
from .stamps import DIRECTORY, NEVER, OTHER, UNREAD, Stamp, let_a_tick_pass
from .transfer import Arrival
from .tree import Attributes, Old, Tree

log = logging.getLogger("rpcnet.client")
_NOT_ARRIVED = Failure(Cause.CHANGED, "the equal file of another host has not arrived")
_NOT_MIRRORED = Failure(Cause.OTHER, "it is not below a path of mirror=")
_IN_USE = Failure(Cause.OTHER, "a worker keeps changing or locking it; close it in the task, or name it in exclude=")
_OPEN_HERE = Failure(Cause.OTHER, "the script's machine has its old version open for writing; close it after each use")
_FILE_DIGEST = re.compile("[0-9a-f]{32}")
_HERE = "the script's machine"
_ARRIVING = (Action.FETCH, Action.DISPLACE, Action.KEEP)
"""The actions for which the content of a file must be fetched."""
NO_SHARING = (
    "Each machine has its own copy of a mirrored file, so a shared database, journal or log cannot work with mirror=. "
    "Give each task its own file, which the script does not create while tasks run, return the data, or use a server"
)


class _Kept(NamedTuple):
    """A version that has lost a conflict, and was put aside at ``path``."""

    name: str
    machine: str
    origin: Origin
    path: str


class _Visit:
    """The part of a collection that concerns one host.

    Each change in the host's report ends in one of four ways. Only the first is settled, so the host reports the other
    three again::

        outcome    where the name is           why
        taken      in `actions`, not `failed`  its action has been carried out
        failed     in `failed`                 it is not valid, or a step has failed; it may be in `actions` too
        disputed   in `disputed`               it has lost a conflict while tasks run, and may yet be deleted
        waiting    in none of these            it is half a file whose task runs again, or a deletion of a lost host
    """

    def __init__(self, project: Project, remote: Remote, report: Report) -> None:
        self._project = project
        self.remote = remote
        """The script's connection to the host, with the host's bases."""
        self.report = report
        self.versions = dict(report.versions)
        """The reported versions, by name. A host leaves the digest of a new file ``UNREAD``; it is filled in here."""
        self.running = frozenset(report.activity.running)
        """The chunks of tasks that were still running on the host when it made the report."""
        self.scratch = frozenset(report.scratch)
        """The deleted names that the host reports as scratch files."""
        self.failed = dict(report.failed)
        """Why some changes cannot come back in this pass, by name."""
        self.actions: dict[str, Action] = {}
        """What happens to each change in this pass, by name. A change that must wait has no entry."""
        self.drafts: dict[str, Draft] = {}
        """The files that have arrived, and wait for their names."""
        self.published: set[str] = set()
        """The names that have appeared together with a renamed directory."""
        self.disputed: set[str] = set()
        """The names with a conflict that is left until no task runs."""
        self.open_here: set[str] = set()
        """The disputed names whose only obstacle is that a process on the script's machine has them open."""
        self.held_scratch: list[Held] = []
        """The deleted scratch files that this pass has given to the ledger."""
        self.is_in_environment = functools.cache(self._is_in_environment)

    @property
    def lacks_files(self) -> bool:
        """Whether the host has changes that do not come back in this pass."""
        return bool(self.report.is_partial or self.failed or self.disputed)

    def awaited(self) -> dict[str, Failure]:
        """Return why some files for which results wait are not back, if a later pass may bring them."""
        obstacles = dict.fromkeys(self.open_here, _OPEN_HERE)
        obstacles |= {name: _IN_USE for name, failure in self.failed.items() if failure.cause is Cause.CHANGED}
        return {name: obstacles[name] for name in self.report.awaited if name in obstacles}

    def order_of_writing(self, name: str) -> tuple[bool, int, int, str]:
        """Return a key that sorts directories first, then files by their change time, and links last.

        Of two files with the same time, the smaller comes last, because it is more likely to be a marker.
        """
        stamp = self.versions[name].stamp
        return stamp.is_link, stamp.changed, -stamp.size, name

    def _is_in_environment(self, directory: str) -> bool:
        """Return whether a directory is in a virtual environment on the script's machine, where no host may write."""
        tree = Tree(self._project)
        # Ignore a directory that the host has a base for. Such an environment was made by a task, and its first files
        # came back before it was recognizable as an environment, so the rest may follow.
        unknown = (name for name in (directory, *parents_of(directory)) if name not in self.remote.bases)
        return any(self._project.mirrors(name, is_directory=True) and tree.is_environment(name) for name in unknown)


class Collection:
    """One pass over the changes of some hosts, whose locks the caller holds.

    Args:
        project: the script's project.
        ledger: records each change that the script takes, and holds the version that the change replaces.
        look: the request for the hosts, which says whether tasks may be running.
        expects_leftovers: whether lost tasks may have run again. The first attempt and the retry then write the same
            files, which is not reported as a conflict.
        is_patient: whether another pass can follow even if no task runs. An awaited file whose old version the script
            has open is then left for that pass, instead of being a conflict.
    """

    def __init__(
        self, project: Project, ledger: Ledger, look: Look, *, expects_leftovers: bool, is_patient: bool
    ) -> None:
        self._is_patient = is_patient
        self._project = project
        self._ledger = ledger
        self._look = look
        self._expects_leftovers = expects_leftovers
        self._visits: dict[str, _Visit] = {}
        self._changes: defaultdict[str, dict[str, Change]] = defaultdict(dict)
        """The changes that this pass deals with, by name and then by host.

        1. :meth:`_take_report` adds all valid changes.
        2. :meth:`_postpone_deletions` takes out the deletions that can wait, so deciding and fetching do not see them.
        3. :meth:`_fail` and :meth:`_ask_digests` drop the changes for which a file cannot be read or removed.
        4. :meth:`_delete` puts the postponed deletions back, except for the deletions of lost hosts.
        """
        self._ours: dict[str, Ours] = {}
        """What the script's machine has under each changed name."""
        self._inherited: list[str] = []
        """The files that an earlier run has fetched shortly before it was killed."""
        self.kept: list[_Kept] = []
        """The versions that this pass has put aside."""
        self.failed: dict[Remote, dict[str, Failure]] = {}
        """Why some files have not come back, for each host that was not lost meanwhile."""

    def run(self, remotes: Iterable[Remote]) -> list[str]:
        """Carry out the collection, and log warnings. Return a list with an error text if there are conflicts."""
        # Ask.
        for_each(remotes, self._ask)
        self._ledger.note_losses()  # If a host was lost, the files that it has sent earlier may be incomplete.
        for host in sorted(self._visits):
            self._take_report(self._visits[host])

        # Decide. First postpone the deletions that can wait, and remove only the names that are in the way.
        deletions = self._postpone_deletions()
        with Tree(self._project) as tree:
            self._remove(tree, self._changes)
            self._decide(tree)

        # Fetch, and then delete.
        answering = [visit.remote for visit in self._visits.values()]
        with Progress("fetching files", is_wanted=not self._look.is_early) as progress:
            for_each(answering, functools.partial(self._fetch, progress))
        self._delete(deletions)

        # Settle. The hosts record the stamps of the fetched files. A write within the same tick of the file system's
        # clock would leave a stamp unchanged and go unnoticed, so first wait for the next tick.
        let_a_tick_pass(ours.stamp for ours in self._ours.values())
        for_each(answering, self._settle)
        if self._inherited or any(kept.origin is Origin.INHERITED for kept in self.kept):
            # An earlier run has not ended properly, so it may have left drafts too.
            self._remove_abandoned_drafts()
        return self._report()

    # --- asking

    def _ask(self, remote: Remote) -> None:
        """Get the report of one host. This runs in several threads concurrently, as do the fetching and settling."""
        report = remote.look(self._look)
        self._ledger.note_activity(remote, report.activity)
        self._visits[remote.host] = _Visit(self._project, remote, report)

    def _take_report(self, visit: _Visit) -> None:
        """Add the valid changes of a host to :attr:`_changes`, and let the others fail."""
        remote = visit.remote
        for name, version in visit.versions.items():
            if self._may_come_back(name, version, visit.is_in_environment):
                details = version.stamp.size, version.origin, version.is_written, version.has_new_mode
                self._changes[name][remote.host] = Change(remote.bases.get(name), version.digest, *details)
            else:
                visit.failed[name] = _NOT_MIRRORED
        for name, origin in visit.report.deleted.items():
            base = remote.bases.get(name)
            if self._project.mirrors(name, is_directory=base is not None and base.digest == DIRECTORY):
                self._changes[name][remote.host] = Change(base, None, origin=origin)
            else:
                visit.failed[name] = _NOT_MIRRORED

    def _may_come_back(self, name: str, version: Version, is_in_environment: Callable[[str], bool]) -> bool:
        """Return whether a version that a host has reported is well-formed, and may be written under its name."""
        stamp = version.stamp
        if not self._project.mirrors(name, is_directory=stamp.is_directory) or self._project.is_repository(name):
            return False
        if is_in_environment(name if stamp.is_directory else name.rpartition("/")[0]):
            return False
        if stamp.is_link:
            # The digest of a link is its stamp, which contains the target.
            if version.digest != stamp or not self._project.carries_link(name, stamp.target):
                return False
            # The target looks fine as text. Check where it really leads, through the links that exist already.
            # `without_alias` turns any other path by which the script knows a directory into the project's own path.
            end = os.path.normpath(os.path.join(os.path.dirname(name), stamp.target))
            real = self._project.without_alias(os.path.realpath(end))
            if real in self._project.roots:
                return False  # Other links could pass through a link to the project's root, and so reach `.git`.
            # `followed` has the real paths of the links that `mirror=` itself lists, which are mirrored too.
            is_inside = self._project.carries_link(name, real) or real in self._project.followed.values()
            return is_inside and not is_in_environment(real)
        # It must be either a directory or a file, and its digest must agree with that.
        return stamp.is_directory == (version.digest == DIRECTORY) and stamp.is_directory != stamp.is_file

    # --- deciding

    def _postpone_deletions(self) -> dict[str, dict[str, Change]]:
        """Remove the deletions that are not in the way of a new version from :attr:`_changes`, and return them."""
        reports = [visit.report for visit in self._visits.values()]
        deleted = self._changes.keys() & {name for report in reports for name in report.deleted}
        if not deleted:
            return {}
        # A deletion is in the way if a host has written the same name, or has replaced a directory above it. Names are
        # compared in lower case, because the file system may ignore case.
        written = {name.lower() for report in reports for name in report.versions}
        names = [name for name in deleted if written.isdisjoint((name.lower(), *parents_of(name.lower())))]
        return {name: self._changes.pop(name) for name in names}

    def _delete(self, deletions: dict[str, dict[str, Change]]) -> None:
        """Carry out the postponed deletions of the hosts that have not been lost.

        These deletions go back into :attr:`_changes`, with the action ``FORGET``, so that ``_settle`` settles them. The
        deletions of a lost host are dropped, because a retry may need those files.
        """
        for name, changes in deletions.items():
            for host, change in changes.items():
                if not self._visits[host].remote.link.is_closed:
                    self._changes[name][host] = change
                    self._visits[host].actions[name] = Action.FORGET
        with Tree(self._project) as tree:
            self._remove(tree, deletions.keys() & self._changes.keys())

    def _remove(self, tree: Tree, changed: Iterable[str]) -> None:
        """Of the ``changed`` names, remove the names that hosts have removed, children before parents.

        A host removes a name by deleting it, or by replacing a file with a directory or the reverse. ``remover``
        returns the host on whose behalf that happens. It returns None if the name must stay, for example because
        another host has written it.
        """
        project = self._project
        names = [name for name in changed if any(change.removes_base for change in self._changes[name].values())]
        for name in sorted(names, reverse=True):
            if project.is_repository(name) or name in (project.directory, *project.roots, *project.followed):
                continue  # A host can never remove `.git`, or a directory on which the mirror itself rests.
            try:
                ours = self._examine(tree, name, tree.stamp(name))
                if (host := remover(ours, self._changes[name])) is not None:
                    self._remove_for(self._visits[host], tree, name, ours)
            except OSError as error:
                # A directory stays if it has files that the task has not seen, such as excluded ones.
                if error.errno not in (errno.ENOTEMPTY, errno.EBUSY):
                    self._fail(name, error)

    def _remove_for(self, visit: _Visit, tree: Tree, name: str, ours: Ours) -> None:
        """Remove one name on behalf of a host, and treat the old version in one of three ways.

        * An ordinary file: the ledger gets a copy that is marked ``is_deleted``, and so keeps the copy for good.
        * A scratch file, while other files of the host are missing: it may be a checkpoint whose successor has not
          arrived. So the ledger gets a copy through ``hold_scratch``, until :meth:`_settle` releases that copy.
        * Any other scratch file, or a directory: there is no copy.
        """
        held = None
        # The script only has a scratch file if a collection for another task has fetched it while it existed.
        is_scratch = ours.is_fetched and name in visit.scratch
        is_dispensable = is_scratch and not visit.lacks_files
        if not (ours.stamp.is_directory or is_dispensable):
            held = self._hold(name, ours)._replace(is_deleted=not is_scratch)
        # `Old` says which stamp the file must still have, and where its content is moved; None discards the content.
        tree.remove(name, Old(ours.stamp, None if held is None else held.path))
        if held is not None and is_scratch:
            self._ledger.hold_scratch(visit.remote, held)
            visit.held_scratch.append(held)
            held = None  # The ledger must not get the same copy again below.
        origin = self._changes[name][visit.remote.host].origin
        self._ledger.add(name, Fetched(None, origin, visit.remote), visit.running, held)

    def _hold(self, name: str, ours: Ours) -> Held:
        """Choose the path at which the ledger will hold the script's current version.

        This copies nothing. The caller passes the path to ``Tree`` in an ``Old``, and ``Tree`` makes the copy.
        """
        return Held(name, self._ledger.aside.pending_path(name, ours.stamp.size), ours.digest or "", ours.stamp)

    def _fail(self, name: str, error: OSError) -> None:
        """Give up a name for all hosts that have changed it."""
        for host in self._changes.pop(name):
            self._visits[host].failed[name] = failure_of(error)

    def _decide(self, tree: Tree) -> None:
        """Choose the action for each change."""
        refused_directories = set()  # the directories of hosts that have lost a conflict
        stamps = self._stamps(tree)
        # A digest is only needed if there is another version to compare it with.
        compared = [name for name, stamp in stamps.items() if stamp is not None or len(self._changes[name]) > 1]
        for_each([visit.remote for visit in self._visits.values()], functools.partial(self._ask_digests, compared))
        for name, stamp in stamps.items():
            changes = self._changes[name]
            # If the parent directory has lost its name, for example to a file of another host, then this name cannot be
            # created either. The stamp `OTHER` is never replaced, so the host's version is put aside.
            is_blocked = name.rpartition("/")[0] in refused_directories
            try:
                ours = self._ours[name] = self._examine(tree, name, OTHER if is_blocked else stamp)
            except OSError as error:
                self._fail(name, error)
                continue
            actions = incoming(ours, changes)
            for host, action in actions.items():
                if action is Action.KEEP and changes[host].digest == DIRECTORY:
                    refused_directories.add(name)
                # While tasks run, `must_wait` postpones two actions, whose changes the host then reports again:
                # * KEEP, for a finished version that has lost a conflict. The name is then disputed.
                # * FETCH, for half a file whose task runs again.
                visit = self._visits[host]
                is_only_open = ours.is_open and ours.digest == changes[host].base_digest
                is_awaited_but_open = is_only_open and name in visit.report.awaited
                may_wait = self._look.is_early or (self._is_patient and is_awaited_but_open)
                if not (may_wait and must_wait(changes[host], action)):
                    visit.actions[name] = action
                elif action is Action.KEEP:
                    visit.disputed.add(name)
                    if is_awaited_but_open:
                        visit.open_here.add(name)

    def _ask_digests(self, names: Iterable[str], remote: Remote) -> None:
        """Get the digests that a host has left ``UNREAD`` for some names. Drop the changes that it cannot read."""
        host = remote.host
        unread = [name for name in names if (change := self._changes[name].get(host)) and change.digest == UNREAD]
        if not unread:
            return
        digests: Mapping[str, str] = {}
        with contextlib.suppress(LinkClosed):
            digests = remote.digests(unread)
        for name in unread:
            if _FILE_DIGEST.fullmatch(digests.get(name, "")):
                self._note_digest(self._visits[host], name, digests[name])
            else:
                del self._changes[name][host]
                self._visits[host].failed[name] = CHANGED

    def _note_digest(self, visit: _Visit, name: str, digest: str) -> None:
        """Fill in the digest of a host's file, which the report has left ``UNREAD``."""
        changes = self._changes[name]
        changes[visit.remote.host] = changes[visit.remote.host]._replace(digest=digest)
        visit.versions[name] = visit.versions[name]._replace(digest=digest)

    def _stamps(self, tree: Tree) -> dict[str, Stamp | None]:
        """Return the script's stamps of the changed names, parents first.

        The value is None for a name that is free, and ``OTHER`` for a name that no host may write.
        """
        stamps: dict[str, Stamp | None] = {}
        for name in sorted(self._changes):
            try:
                # If the parent is already known to be missing, the name is free too, and needs no system call.
                parent = name.rpartition("/")[0]
                is_parent_missing = parent in stamps and stamps[parent] is None
                stamps[name] = None if is_parent_missing else tree.stamp(name, if_blocked=OTHER)
            except OSError as error:
                self._fail(name, error)
        let_a_tick_pass(stamps.values())  # After this, any further write to these files changes their stamps.
        return stamps

    def _examine(self, tree: Tree, name: str, stamp: Stamp | None) -> Ours:
        """Describe what the script's machine has under a name, given its stamp, or None if the name is free."""
        fetched = self._ledger.fetched(name, stamp)
        is_fetched = fetched is not None
        # A version that no host has sent may still be the work of a task: on a host that shares the script's disk.
        # `in_place` is the worst origin that the failures on such hosts could give it.
        origin = self._ledger.in_place if fetched is None else fetched.origin
        if stamp is None:
            return Ours(None, NEVER, origin, is_fetched)
        changes = self._changes[name].values()
        # If a base has the same stamp, its digest saves reading the file.
        known = [change.base.digest for change in changes if change.base is not None and change.base.stamp == stamp]
        # In two cases the file is read anyway, because its content may have changed without its stamp:
        # * It is from an earlier run. If the script's machine has lost power since, the file may be empty.
        # * It is on a tmpfs, where a write through a memory map does not change the stamp.
        is_inherited = any(change.origin is Origin.INHERITED and change.digest is not None for change in changes)
        trusts_stamp = not (is_inherited or tree.is_in_memory(name))
        digest = known[0] if known and trusts_stamp else tree.digest(name, stamp)
        # The search for a writer is slow, and only matters if a host would replace or delete the file.
        is_open = stamp.is_file and any(change.digest != digest for change in changes) and tree.is_being_written(name)
        return Ours(digest, stamp, origin, is_fetched, is_open)

    # --- fetching

    def _fetch(self, progress: Progress, remote: Remote) -> None:
        """Receive all files of a host, and then give them their names."""
        visit = self._visits[remote.host]
        versions = visit.versions
        to_write = [name for name, action in visit.actions.items() if action in (*_ARRIVING, Action.TOUCH)]
        files = [name for name in to_write if visit.actions[name] in _ARRIVING and versions[name].stamp.is_file]
        with Tree(self._project) as tree, contextlib.ExitStack() as cleanup:
            if files:
                progress.expect(sum(versions[name].stamp.size for name in files))
                # The host sends the files one after another, in the order of the request, and then a final answer.
                write_request(remote.link, Fetch(files))
                for name in files:
                    self._receive(visit, tree, name, Arrival(remote.link, progress.count), cleanup)
                remote.read_answer()
            others = set(to_write).difference(files)  # directories, links, and files that only get a new time or mode
            # A file that is kept aside is in neither list, because `_receive` has already written it.
            self._place_all(visit, tree, {*others, *visit.drafts})

    def _place_all(self, visit: _Visit, tree: Tree, names: set[str]) -> None:
        """Carry out the actions for all directories, links and files that have arrived, in the order of writing."""
        fetched = [name for name in names if visit.actions[name] is Action.FETCH] if visit.report.renamed else []
        new = {name: visit.versions[name] for name in fetched if self._ours[name].digest is None}
        renamed = members_of(visit.report.renamed, new)
        # A link has no time, so the turn of a directory is that of its last file, or else its own turn.
        turns: dict[str, str] = {}
        for top, members in renamed.items():
            files = [name for name in members if new[name].stamp.is_file]
            turns[max(files, key=visit.order_of_writing, default=top)] = top
        # A file that has merely changed meanwhile belongs to a running task, and must not hold up the other results.
        missing = [name for name, failure in visit.failed.items() if failure.cause is not Cause.CHANGED]
        incomplete = {directory: visit.failed[name] for name in missing for directory in parents_of(name)}
        for name in sorted(names.difference(*renamed.values()).union(turns), key=visit.order_of_writing):
            if name not in turns:
                self._try_to_place(visit, tree, name)
            elif turns[name] in incomplete:
                failure = incomplete[turns[name]]
                text = f"another file of its directory is missing: {failure.text}"
                visit.failed |= dict.fromkeys(renamed[turns[name]], failure._replace(text=text))
            else:
                self._place_renamed(visit, tree, renamed[turns[name]])

    def _try_to_place(self, visit: _Visit, tree: Tree, name: str) -> None:
        try:
            self._place(visit, tree, name)
        except OSError as error:
            visit.failed[name] = failure_of(error)

    def _place_renamed(self, visit: _Visit, tree: Tree, members: list[str]) -> None:
        """Let a renamed directory appear with all its members, or let them all fail. The directory is the first."""
        top = members[0]
        with contextlib.ExitStack() as stack:
            for name in members:
                stack.enter_context(self._ledger.arriving(name))  # See `_place`.
            try:
                self._publish_whole(visit, tree, stack.enter_context(tree.draft_beside(top)), members)
            except OSError as error:
                failure = failure_of(error)
                if failure.cause is not Cause.CHANGED:
                    visit.failed |= dict.fromkeys(members, failure)
                    return
                # The script or another host has just created the same directory, so the members join it one by one.
            for name in sorted(members, key=visit.order_of_writing):
                self._try_to_place(visit, tree, name)

    def _publish_whole(self, visit: _Visit, tree: Tree, directory: Draft, members: list[str]) -> None:
        """Assemble a renamed directory in its draft, and give that draft its name."""
        versions = {name: visit.versions[name] for name in members}
        assemble(directory, versions, visit.drafts)
        links = {name: version.stamp.target for name, version in versions.items() if version.stamp.is_link}
        # Checking links needs a scan of the mirror, which a directory without links is spared.
        with self._ledger.symlinks.adding(tree, links, visit.is_in_environment) if links else contextlib.nullcontext():
            tree.publish_directory(directory, members[0])
        visit.published.update(members)

    def _receive(self, visit: _Visit, tree: Tree, name: str, arrival: Arrival, cleanup: contextlib.ExitStack) -> None:
        """Put the next file of a host aside, or into a draft."""
        version = visit.versions[name]

        def check(digest: str) -> None:
            """Take the digest of the content, which ``arrival.blocks`` passes here after the last block."""
            if version.digest not in (digest, UNREAD):
                raise Refused(CHANGED)  # The file has changed since the report, on which the decision was based.
            self._note_digest(visit, name, digest)

        draft = None
        try:
            arrival.check()  # If the host could not read the file, fail before any directory is created for it.
            if visit.actions[name] is Action.KEEP:
                self._keep(visit, tree, name, arrival.blocks(check))
            else:
                draft = cleanup.enter_context(tree.draft_beside(self._top_of_new(name)))
                tree.fill(draft, name, arrival.blocks(check), _attributes(version))
                visit.drafts[name] = draft
        except OSError as error:
            visit.failed[name] = failure_of(error)
            if draft is not None:
                draft.close()  # The other files may need its room.
            arrival.skip()  # Read the rest of this file, because the next file follows on the same connection.

    def _top_of_new(self, name: str) -> str:
        """Return the highest directory above a name that does not exist yet, or else the name itself.

        The draft is created beside that directory, because a new directory can be a marker too, and must not appear
        early.
        """
        while (ours := self._ours.get(os.path.dirname(name))) is not None and ours.digest is None:
            name = os.path.dirname(name)
        return name

    def _place(self, visit: _Visit, tree: Tree, name: str) -> None:
        """Carry out the action for a directory, a link, or a file that has arrived."""
        stamp = visit.versions[name].stamp
        if visit.actions[name] is Action.KEEP:
            self._keep(visit, tree, name, None)
        elif stamp.is_link and name not in visit.published:
            # Together with other links, the new link could lead out of the mirror. `adding` raises in that case.
            with self._ledger.symlinks.adding(tree, {name: stamp.target}, visit.is_in_environment):
                self._take(visit, tree, name)
        elif stamp.is_file and self._ours[name].digest is None:
            # Another thread sends the script's new files to the hosts. It must not take this file for one of those
            # in the moment before the ledger has recorded it.
            with self._ledger.arriving(name):
                self._take(visit, tree, name)
        else:
            self._take(visit, tree, name)

    def _keep(self, visit: _Visit, tree: Tree, name: str, blocks: Iterable[memoryview] | None) -> None:
        """Put the version of a host aside. ``blocks`` is the content of a file, or None for a directory or a link."""
        version = visit.versions[name]
        if version.stamp.is_directory and version.origin is Origin.INHERITED:
            return  # An old directory is only worth keeping for its files, and putting those aside creates it.
        path = self._ledger.aside.path_for(name, visit.remote.host, is_directory=version.stamp.is_directory)
        if blocks is None:
            stamp = _write(tree, path, version, None, None)
        else:
            stamp = tree.write(path, blocks, _attributes(version), None)
        # The digest is read from `visit` again, because writing the blocks has filled it in if it was `UNREAD`.
        self._ledger.note_arrival(path, visit.versions[name].digest, stamp)
        self.kept.append(_Kept(name, visit.remote.host, version.origin, path))

    def _take(self, visit: _Visit, tree: Tree, name: str) -> None:
        """Make the version of a host the script's own, and record that in the ledger."""
        version = visit.versions[name]
        action = visit.actions[name]
        draft = visit.drafts.get(name)
        ours = self._ours[name]
        held = None
        if action is Action.TOUCH:
            stamp = _touch(tree, name, version, ours.stamp)
        elif name in visit.published and not version.stamp.is_directory:  # A directory may still need its exact mode.
            stamp = version.stamp if draft is None else tree.stamp_of_published(draft, name)
        elif ours.digest is None:  # The name is free.
            stamp = _write(tree, name, version, draft, None)
        else:
            held = self._hold(name, ours)
            stamp = _write(tree, name, version, draft, Old(ours.stamp, held.path))
        if held is not None and action is Action.DISPLACE:
            # The script's version has lost a conflict, so it is kept for good, and not merely held by the ledger.
            path = self._ledger.aside.keep(held.path, name, "replaced")
            self.kept.append(_Kept(name, self._source_of(name), ours.origin, path))
            held = None
        # `note_arrival` has the file flushed to the disk, and `add` records the change together with the old version.
        self._ledger.note_arrival(name, version.digest, stamp)
        self._ledger.add(name, Fetched(stamp, version.origin, visit.remote), visit.running, held)
        self._ours[name] = Ours(version.digest, stamp, version.origin, is_fetched=True)

    def _remove_abandoned_drafts(self) -> None:
        """Remove the drafts that an earlier run has left when it was killed, before the script sees them as outputs."""
        with Tree(self._project) as tree, contextlib.suppress(OSError):  # The next round scans too, and reports it.
            tree.remove_drafts_of_listed_files()
            tree.scan(self._project.mirrored)  # A scan removes the abandoned drafts that it meets.

    def _settle(self, remote: Remote) -> None:
        """Tell a host which changes were taken, and let the ledger release the old versions that are now unneeded."""
        visit = self._visits[remote.host]
        bases: dict[str, Base | None] = {}  # the new base of each settled name; None for a deletion
        for name, action in visit.actions.items():
            if name in visit.failed:
                continue
            change = self._changes[name][remote.host]
            if change.digest is None:
                bases[name] = None
                continue
            ours = self._ours[name]
            if action is Action.KEEP:
                # The host's version has lost to the script's file. `NEVER` matches no stamp, so the script's file
                # counts as changed, and the next sending brings it to the host.
                bases[name] = Base(change.digest, NEVER)
            elif action is Action.IGNORE:  # The script does not take this change, so the base stays as it was.
                bases[name] = change.base
            elif change.digest != ours.digest:
                # The script was to get the same content from another host, but that transfer has failed.
                visit.failed[name] = _NOT_ARRIVED
            elif action is Action.AGREE:
                bases[name] = self._agreed(name, change, Base(change.digest, ours.stamp))
            else:
                bases[name] = Base(change.digest, ours.stamp)
        remote.settle(bases)
        if remote.link.is_closed:
            return
        # `sending.py` skips the disputed files. If the host is cut off later, the user is told about the disputed files
        # and about the open files, which have both stayed there.
        remote.disputed = visit.disputed
        remote.open_files = visit.report.open_files
        remote.awaited = visit.awaited()
        remote.is_busy = bool(visit.running)
        self.failed[remote] = visit.failed

        # `confirm` releases the old versions that no running chunk may need. All reported changes must be back for
        # that, because a deleted file may in fact have been renamed, and its new name may be among the missing files.
        # Unlike `lacks_files`, this test accepts a partial report, which only omits the changes of running chunks.
        if not (visit.failed or visit.disputed):
            self._ledger.confirm(remote, visit.running)

        # Release the copies of scratch files from earlier passes, if all files of the host are back. On a busy host
        # that may never happen, so they are also released as soon as this pass has held newer copies.
        if visit.held_scratch or not visit.lacks_files:
            self._ledger.release_scratch(remote, except_for=visit.held_scratch)

    def _agreed(self, name: str, change: Change, base: Base) -> Base:
        """Return the new base for a host's change whose content the script already has, so that nothing was fetched.

        Args:
            name: the changed name.
            change: the host's change.
            base: the digest of that content, and the stamp of the script's file.
        """
        is_earlier_output = change.origin is Origin.INHERITED and change.is_written and base.stamp.is_file
        if is_earlier_output and self._ledger.fetched(name, base.stamp) is None:
            # An earlier run has fetched this file, and was killed before it could commit the change.
            self._inherited.append(self._project.shown(name))
        if change.base is not None and change.base.digest == base.digest:
            return change.base  # If the script has a newer time or mode, the host still has to get that.
        self._ledger.note_arrival(name, base.digest, base.stamp)
        if max(change.origin, self._ours[name].origin) <= Origin.SUSPECT:  # Otherwise a retry may have repeated it.
            self._ledger.merged.add(name)  # If tasks have appended to it, two equal appends have become one.
        return base

    # --- messages

    def _report(self) -> list[str]:
        """Warn of the versions that were put aside for a harmless reason, and return an error for the conflicts."""
        shown = self._project.shown
        if self._inherited:
            log.warning("an interrupted run has fetched files that may be incomplete:%s", listed(self._inherited))
        abandoned: list[str] = []
        leftovers: list[str] = []
        conflicts: list[str] = []
        for kept in self.kept:
            line = f"{shown(kept.name)} is as on {self._source_of(kept.name)}; "
            line += f"the version of {kept.machine} is {shown(kept.path)}"
            has_no_rival = self._ours[kept.name].digest in (None, OTHER)
            if kept.origin is Origin.INHERITED and (has_no_rival or self._is_leftover(kept)):
                abandoned.append(shown(kept.path))
            elif self._ours[kept.name].is_open:
                conflicts.append(f"{line} (a process has the file open for writing)")
            elif self._is_leftover(kept):
                leftovers.append(line)
            else:
                conflicts.append(line)
        if abandoned:
            log.warning("a lost host or an earlier run has left files, which are put aside:%s", listed(abandoned))
        if leftovers:
            log.warning("interrupted tasks have left other versions of files:%s", listed(leftovers))
        problem = f"machines have changed the same files, and all conflicting versions are kept:{listed(conflicts)}"
        return [f"{problem}\n{NO_SHARING}"] if conflicts else []

    def _source_of(self, name: str) -> str:
        """Return the machine from which the script's current version of a name has come."""
        fetched = self._ledger.fetched(name, self._ours[name].stamp)
        return _HERE if fetched is None else fetched.source.host

    def _is_leftover(self, kept: _Kept) -> bool:
        """Return whether a version that was put aside is harmless, because a retry or an earlier run explains it.

        Such a *leftover* only causes a warning, and any other loser is a conflict.
        """
        # The winner is the file at `kept.name`, and the loser is the file at `kept.path`. A loser can only be harmless
        # if an earlier run has left it, or if it may be incomplete while lost tasks may have run again.
        is_of_earlier_run = kept.origin is Origin.INHERITED
        if kept.origin is Origin.FINISHED or not (self._expects_leftovers or is_of_earlier_run):
            return False
        if _begins_with(kept.name, kept.path):
            return True  # The loser is only the beginning of the winner, so it was cut short.
        if _begins_with(kept.path, kept.name):
            # The winner is only the beginning of the loser. That is harmless in one case: the host once got the file
            # from the script, an earlier run has appended to it, and the script has reset it since, like a log. In any
            # other case half a file has won, which is a conflict.
            change = self._changes[kept.name].get(kept.machine)
            has_come_from_script = change is not None and change.base is not None
            return is_of_earlier_run and has_come_from_script
        if kept.origin is Origin.REPEATED or is_of_earlier_run:
            return True  # The contents are unrelated, but a retry or an earlier run explains that.
        # Any other loser with unrelated content is a leftover only if its task was lost, and the winner's task was not.
        # SUSPECT is not enough, or any OSError on a host would hide that several machines append to one file.
        return kept.origin > Origin.SUSPECT and self._ours[kept.name].origin <= Origin.SUSPECT


def _attributes(version: Version) -> Attributes:
    """Return the modification time and the permissions for the script's copy of a host's file."""
    # The host's clock may be ahead, and `make` would take a file from the future for new again and again.
    modified = min(version.stamp.modified, time.time_ns())
    return Attributes(modified, version.mode & 0o777, version.has_new_mode)


def _write(tree: Tree, name: str, version: Version, draft: Draft | None, old: Old | None) -> Stamp:
    """Give a file's draft its name. Without a draft, create the link or the directory. Return the new stamp."""
    if draft is not None:
        return tree.publish(draft, name, old)
    if version.stamp.is_link:
        return tree.write_link(name, version.stamp.target, old)
    return tree.make_directory(name, version.mode, is_mode_chosen=version.has_new_mode)


def _touch(tree: Tree, name: str, version: Version, stamp: Stamp) -> Stamp:
    """Give the script's file or directory the time and the mode of a version, and return the new stamp."""
    if stamp.is_directory:
        return _write(tree, name, version, None, None)
    attributes = _attributes(version)
    if not version.is_written:  # The modification time on the host has not changed, so only the mode is copied.
        attributes = attributes._replace(modified=stamp.modified)
    return tree.touch(name, stamp, attributes)


def _begins_with(whole: str, part: str) -> bool:
    """Return whether the file at ``whole`` begins with the content of the file at ``part``."""
    with contextlib.suppress(OSError):
        if os.path.isfile(whole) and os.path.isfile(part):
            with open_keeping_locks(whole) as longer, open_keeping_locks(part) as shorter:
                return all(block == longer.read(len(block)) for block in iter(lambda: shorter.read(RECORD_BYTES), b""))
    return False
