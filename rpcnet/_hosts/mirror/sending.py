"""Sends the script's changed files to the hosts.

The *script* is the user's program, and a *host* (a ``Remote``) is another machine that runs its tasks on copies of its
files. The other words used here:

* A *name* is the path of a file on the script's machine, and a *stamp* is a summary of the file's ``stat``.
* A *base* is the last version of a file that a host has exchanged with the script, as a digest and a stamp.
* An *output* is a file that a task has written, and that has come back from its host. The *ledger* records the outputs.
  An output is *unforwarded* until it is due to be sent to the other hosts.
* A *moment* is a number that orders submissions, results and transfers.

A sending while tasks run (:meth:`Sender.send_changes`) has these steps:

1. Collect the *candidates* of each host, the names that it may need. They have three sources:

   * A *look* finds the files that may have changed (``feed.py``). Its result is a ``Sight``.
   * The ledger and ``outputs_in_place`` release the outputs that a task may need by now.
   * ``remote.unchecked`` has names that no look would report again, such as those that an earlier sending held back.

2. Keep the *differences*: the candidates whose stamp is not that of the host's base.
3. Hold back the differences that can wait.
4. :class:`_Transfer` removes what the script no longer has, and sends the rest.

:meth:`Sender.send_all` and :meth:`Sender.catch_up` serve hosts that run no tasks, and take all files as candidates.

The rules of this file:

* The script's files are searched for changes once for all hosts.
* A host refuses to replace or remove a file that differs from its base, so sending destroys nothing.
* While tasks run, outputs arrive in other threads. So the search only finds candidates, and each candidate is examined
  again under the lock of its host. The lock of a host that needs nothing is not waited for.
* An output is only forwarded to the other hosts when a task may need it.
* The tasks of a host that works *in place*, in the script's own directory, change the script's files too.
  ``in_place.py`` holds back some of those changes.
"""

from __future__ import annotations

import contextlib
import functools
import threading
from collections.abc import Iterable, Mapping, Sequence
from typing import TypeAlias

from rpcnet._hosts.project import Project, parents_of

from . import databases, system
from .appends import Ends
from .decisions import Base
from .failures import Cause, Failure, listed
from .feed import Feed, Sight
from .in_place import HostsInPlace, OutputsInPlace, unfinished_files
from .ledger import Ledger
from .messages import Entry, Store, Used, write_request
from .progress import Progress
from .remote import Remote, for_each
from .stamps import DIRECTORY, OTHER, Stamp, let_a_tick_pass
from .transfer import send_file
from .tree import Tree

Failures: TypeAlias = dict[Remote, dict[str, Failure]]
_Differences: TypeAlias = dict[str, Stamp | None]
"""The script's stamp of each name in which a host differs; None for a name that the host must remove."""
_FEW_NAMES = 100
"""With fewer candidates for each host, :func:`_skip_births` is not worth a request."""
_OTHERS = (
    "special files, and links that leave the mirror, do not travel; "
    "list such a link in mirror= to follow it, or leave these out with exclude="
)


class Sender:
    """Finds and sends the script's changes.

    The three methods that send return why some files have failed, and give up when ``stop`` is set. They raise
    ``OSError`` if the script's files cannot be listed.
    """

    def __init__(self, project: Project, ledger: Ledger) -> None:
        self._project = project
        self._ledger = ledger
        self._feed: Feed | None = None
        self.outputs_in_place = OutputsInPlace()
        """The files that tasks have written in place. They are held back until a later task may need them."""
        self.left_open_in_place: set[str] = set()
        """The files that finished tasks have left open in place. A later task may need them as they are."""

    def close(self) -> None:
        if self._feed is not None:
            self._feed.close()

    def _look(self, remotes: Sequence[Remote], *, scans: bool) -> Sight:
        """Find the script's files that may have changed: from inotify's events, or all files if ``scans`` is true."""
        if self._feed is None:
            self._feed = Feed()
        # Writes through a memory map cause no events, so always examine the files that the script has open.
        mapped = filter(self._project.mirrors, map(self._project.without_alias, system.files_open_for_writing("self")))
        with Tree(self._project) as tree:
            return self._feed.look(tree, functools.partial(_digests, remotes), also=mapped, scans=scans)

    def send_all(self, remotes: Sequence[Remote], stop: threading.Event) -> Failures:
        """Make some hosts equal to the script while no task runs. The caller holds their locks."""
        sight = self._look(remotes, scans=True)
        # `OTHER` is the stamp of a special file, or of a link that leaves the mirror.
        if others := [self._project.shown(name) for name, stamp in sight.stamps.items() if stamp is OTHER]:
            raise OSError(_OTHERS + listed(others))
        self._ledger.begin_round(sight.stamps)  # The ledger forgets the outputs that the script no longer has.
        failures: Failures = {}

        def update(remote: Remote) -> None:
            failures[remote] = transfer.update(remote, _differences(sight, remote.bases))
            remote.unchecked = set(failures[remote])  # The next sending tries these names again.

        with Progress("sending files") as progress:
            transfer = _Transfer(self._project, progress, stop, is_early=False)
            for_each(remotes, update)
        return failures

    def catch_up(self, remote: Remote, stop: threading.Event, in_place: HostsInPlace) -> Failures:
        """Send all files to a host that joins while the other hosts work. This may run beside the other methods.

        It therefore scans the files itself, instead of using the feed, whose events belong to the other sendings.
        """
        with Tree(self._project) as tree:
            stamps = tree.scan(self._project.mirrored)
            tree.renew(stamps, functools.partial(_digests, [remote]))  # finds changes that a tmpfs has not recorded
        sight = Sight({name: stamp for name, stamp in stamps.items() if stamp is not OTHER})
        differences = _differences(sight, remote.bases)
        remote.unchecked.update(differences)  # The next sending checks these names again, whatever happens here.
        # Hold back the temporary files of tasks that are running in place.
        differences = _without(differences, in_place.scratch_files(differences, remote))
        with Progress("sending files") as progress:
            return {remote: _Transfer(self._project, progress, stop, is_early=False).update(remote, differences)}

    def send_changes(
        self,
        remotes: Sequence[Remote],
        stop: threading.Event,
        *,
        outputs_until: int,
        in_place: HostsInPlace,
    ) -> Failures:
        """While tasks run: send what the script has changed, and the outputs that were fetched before a moment.

        Args:
            remotes: the hosts.
            stop: interrupts the sending.
            outputs_until: that moment. Later outputs stay behind, because no task needs them yet.
            in_place: the hosts that work in place.
        """
        # Collect the candidates that are known without a look.
        outputs = self._ledger.take_unforwarded(outputs_until)
        outputs += self.outputs_in_place.release(outputs_until)
        candidates: dict[Remote, set[str]] = {}
        for remote in remotes:
            # A fetched file in a new directory is unchecked, because inotify does not watch that directory yet. The
            # look adds the watch, so the names are taken before the look: any change after it has an event.
            # The names are popped singly, because other threads add names.
            unchecked = {remote.unchecked.pop() for _ in range(len(remote.unchecked))}
            candidates[remote] = unchecked.union(outputs)
        failures: Failures = {}

        def update(remote: Remote) -> None:
            """Examine the candidates of one host again under its lock, and send what it needs."""
            with remote.lock:
                differences = self._needed(remote, candidates[remote])
                # The next sending checks these names again, whatever happens here.
                remote.unchecked.update(differences)
                if in_place.hosts:  # Hold back the files that their tasks are still writing, or may delete again.
                    unfinished = unfinished_files(self._project, remote) - self.left_open_in_place
                    differences = _without(differences, unfinished)
                    differences = _without(differences, in_place.scratch_files(differences, remote))
                failures[remote] = transfer.update(remote, differences)

        # Add the candidates that a look finds. If this look fails, the next look scans everything, and so finds the
        # popped names again.
        sight = self._look(remotes, scans=False)
        for remote in remotes:
            # After a full scan, `_differences` iterates over all bases, which another thread may change meanwhile.
            is_full_scan = sight.names is None
            bases = remote.bases.copy() if is_full_scan else remote.bases
            candidates[remote].update(_differences(sight, bases))
        _skip_births(candidates, in_place)
        with Progress("sending files") as progress:
            transfer = _Transfer(self._project, progress, stop, is_early=True)
            # `_needed` runs here without the lock, to skip the hosts that need nothing, and again in `update`.
            for_each([remote for remote in remotes if self._needed(remote, candidates[remote])], update)
        return failures

    def _needed(self, remote: Remote, names: Iterable[str]) -> _Differences:
        """Return the differences among some names that a host needs now, and the differences that they depend on.

        ``_can_wait`` records the names that are held back, so that a later sending finds them again.
        """
        with Tree(self._project) as tree:
            differences = _examined(tree, remote, names)
            needed = {name: stamp for name, stamp in differences.items() if not self._can_wait(remote, name, stamp)}
            # Two kinds of outputs would usually wait, but must go with the needed names:
            # 1. A directory that a task has created, if a name below it is sent.
            parents = {parent for name, stamp in needed.items() if stamp is not None for parent in parents_of(name)}
            mirrored_parents = [name for name in parents if self._project.mirrors(name, is_directory=True)]
            # 2. A deletion by a task, if the directory above it is removed. That directory must be empty first.
            removed_dirs = [name for name, base in _removed(needed, remote.bases).items() if base.digest == DIRECTORY]
            return needed | _examined(tree, remote, [*mirrored_parents, *self._ledger.unforwarded_below(removed_dirs)])

    def _can_wait(self, remote: Remote, name: str, stamp: Stamp | None) -> bool:
        """Return whether a difference need not be sent now. If it must be checked again later, note that."""
        if name in remote.disputed:
            remote.unchecked.add(name)
            return True  # The host has a conflicting version, and would refuse the script's.
        if self._ledger.is_arriving(name):
            remote.unchecked.add(name)
            return True  # An output has just got its name, but its result has not been delivered yet.
        if self.outputs_in_place.hold(name, stamp):
            return True  # A task has written it in place, and no later task needs it yet.
        # An output waits until a task may need it. `fetched` returns None if the script has changed the output since.
        return self._ledger.is_unforwarded(name) and self._ledger.fetched(name, stamp) is not None


class _Transfer:
    """One sending to several hosts.

    ``is_early`` says that tasks may be running on these hosts. A host then also refuses to replace what a running task
    has written, and a file that has grown is appended to. A host that is only joining has no tasks yet.
    """

    def __init__(self, project: Project, progress: Progress, stop: threading.Event, *, is_early: bool) -> None:
        self._project = project
        self._progress = progress
        self._stop = stop
        self._is_early = is_early
        self._ends = Ends()
        """Sends only what was appended to a file."""

    def update(self, remote: Remote, differences: _Differences) -> dict[str, Failure]:
        """Make some names of a host equal to the script's. Return why some of them have failed."""
        failed = remote.remove(_removed(differences, remote.bases), is_early=self._is_early)
        if stamps := {name: stamp for name, stamp in sorted(differences.items()) if stamp is not None}:
            let_a_tick_pass(stamps.values())  # so that any write after the reading below changes the stamp
            with Tree(self._project) as tree:
                if self._is_early:
                    stamps = self._send_ends(remote, tree, stamps)
                if stamps:
                    failed |= self._store(remote, tree, stamps)
        for name in failed.keys() & stamps.keys():
            if failed[name].cause in (Cause.HELD, Cause.LOCKED) and databases.is_leftover_of_reader(name, stamps[name]):
                del failed[name]  # A worker has the database open, and keeps its own version of this file.
        return failed

    def _send_ends(self, remote: Remote, tree: Tree, stamps: Mapping[str, Stamp]) -> dict[str, Stamp]:
        """Send just the new end of each file that has only grown, like a log. Return the stamps of the other files."""
        others = dict(stamps)
        for name, stamp in stamps.items():
            if not self._stop.is_set() and self._ends.send(remote, tree, name, stamp):
                del others[name]
        return others

    def _store(self, remote: Remote, tree: Tree, stamps: Mapping[str, Stamp]) -> dict[str, Failure]:
        """Send files, directories and links, and update the host's bases. Return why some of them have failed."""
        # First announce all entries. Then send the contents that the host needs, in the same order. An entry whose
        # `mode` is None is a file whose content follows, and brings the mode with it.
        entries = [self._entry(tree, name, stamp, remote.bases.get(name)) for name, stamp in stamps.items()]
        self._progress.expect(sum(entry.stamp.size for entry in entries if entry.mode is None))
        write_request(remote.link, Store(entries, self._is_early))
        bases = {}
        for name, stamp, mode in entries:
            content_follows = mode is None
            if content_follows:
                digest = send_file(remote.link, tree, name, stamp, self._count)
            elif stamp.is_file:
                digest = remote.bases[name].digest  # The content is unchanged.
            else:
                digest = tree.digest(name, stamp)
            bases[name] = Base(digest, stamp)
        remote.link.flush()
        failed = remote.read_answer()
        remote.bases.update({name: base for name, base in bases.items() if name not in failed})
        return failed

    def _entry(self, tree: Tree, name: str, stamp: Stamp, base: Base | None) -> Entry:
        """Describe a name for a host. The entry's mode is None if the content of a file must follow.

        If the host already has a file's content, only its time and mode are sent.
        """
        if not stamp.is_file:
            return Entry(name, stamp, stamp.directory_mode)
        if base is not None and base.stamp.size == stamp.size and not self._stop.is_set():
            with contextlib.suppress(OSError):  # The error is reported when the file is sent.
                if tree.digest(name, stamp) == base.digest:
                    return Entry(name, stamp, tree.mode(name))
        return Entry(name, stamp, None)

    def _count(self, size: int) -> None:
        """Count the bytes of a block that is sent, or interrupt the transfer."""
        if self._stop.is_set():
            raise OSError("the transfer was interrupted")
        self._progress.count(size)


def _skip_births(names: Mapping[Remote, set[str]], in_place: HostsInPlace) -> None:
    """Remove from each host's candidates the *births*: the files that running tasks have just created in place.

    This only saves time. A long task may have created thousands, and examining them would delay every sending.
    """
    if all(len(candidates) < _FEW_NAMES for candidates in names.values()):
        return
    births = in_place.births(Used())  # The receiving hosts are not asked here which names their own tasks use.
    for remote, candidates in names.items():
        waiting = {name for name in candidates & births if name not in remote.bases}
        candidates.difference_update(waiting)
        remote.unchecked.update(waiting)


def _without(differences: _Differences, names: set[str]) -> _Differences:
    return {name: stamp for name, stamp in differences.items() if name not in names}


def _differences(sight: Sight, bases: Mapping[str, Base]) -> _Differences:
    """Return the names in which a host differs from what a look has found."""
    differences: _Differences = dict.fromkeys(sight.missing(bases))
    for name, stamp in sight.stamps.items():
        if (base := bases.get(name)) is None or base.stamp != stamp:
            differences[name] = stamp
    return differences


def _examined(tree: Tree, remote: Remote, names: Iterable[str]) -> _Differences:
    """Examine some names again, and return the names in which a host differs from the script right now."""
    differences: _Differences = {}
    for name in sorted(names):
        stamp = tree.stamp(name)
        if stamp is None or stamp is OTHER or tree.project.skips(name, is_directory=stamp.is_directory):
            stamp = None  # What cannot be sent, or is excluded, counts as missing.
        base = remote.bases.get(name)
        if stamp != (None if base is None else base.stamp):
            differences[name] = stamp
    return differences


def _removed(differences: _Differences, bases: Mapping[str, Base]) -> dict[str, Base]:
    """Return what a host must remove: what is gone, and what is a directory on only one side."""
    return {
        name: base
        for name, stamp in differences.items()
        if (base := bases.get(name)) is not None and (stamp is None or stamp.is_directory != (base.digest == DIRECTORY))
    }


def _digests(remotes: Sequence[Remote], name: str, stamp: Stamp) -> set[str]:
    """Return the digests that the bases of any host have for a name with this stamp."""
    return {base.digest for remote in remotes if (base := remote.bases.get(name)) and base.stamp == stamp}
