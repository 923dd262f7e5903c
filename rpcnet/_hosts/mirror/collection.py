"""Brings the changes of all hosts back once: asks for them, lets ``decisions.py`` choose, fetches, and reports.

The rules of this file:

* A host learns that a change was taken only after the script's disk has that version, under its name or aside. Until
  then it reports the change again, so any step may fail.
* Versions that are kept aside go to a new directory. Beside their files, the next stage would take them for inputs.
"""

from __future__ import annotations

import contextlib
import logging
import os
import sys
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Collection as Many
from collections.abc import Mapping
from itertools import islice
from pathlib import Path
from typing import NamedTuple
from urllib.parse import quote

import attrs

from rpcnet._hosts.project import RESERVED, Project
from rpcnet._hosts.record_locks import open_keeping_locks
from rpcnet._util.log_text import on_one_line

from .decisions import DIRECTORY, OTHER, Action, Base, Change, Origin, Ours, incoming
from .link import RECORD_BYTES
from .progress import Progress
from .remote import Remote, for_each
from .transfer import Arrival
from .tree import Tree, let_a_tick_pass, reason_of, size_of, time_of

log = logging.getLogger("rpcnet.client")
NOT_ARRIVED = "the equal file of another host has not arrived"
_SHOWN = 10
_HERE = "the script's machine"
_ARRIVING = (Action.FETCH, Action.DISPLACE, Action.KEEP)
_NO_SHARING = (
    "Each machine has its own copy of a mirrored file, so a shared database, journal or log cannot work with mirror=. "
    "Give each task its own file, which the script does not create while tasks run, return the data, or use a server"
)


def listed(lines: Many[str]) -> str:
    """Return the first lines of a list for a message."""
    rest = [f"and {len(lines) - _SHOWN:,} more"] * (len(lines) > _SHOWN)
    return "".join(f"\n    {on_one_line(line)}" for line in (*islice(sorted(lines), _SHOWN), *rest))


class _Kept(NamedTuple):
    name: str
    host: str
    path: str


@attrs.define(eq=False)
class Doubts:
    """What lost tasks mean for later collections."""

    is_lost_in_place: bool = False
    """Whether a task of this round was lost on a host that works in place."""
    stamps: dict[str, str | None] = attrs.field(factory=dict)
    """The script's files that have come from hosts with lost tasks."""
    missed: dict[str, set[str]] = attrs.field(factory=dict)
    """For each absent host, the files that others have delivered since."""


class Collection:
    """One pass over the changes of some hosts.

    Args:
        project: that of the script.
        remotes: the hosts, none of which runs a task.
        doubts: is kept up to date.
        expects_leftovers: whether lost tasks have run again, so that their files are no conflicts.
        only: if given, all is left alone except these names and what is below them. One with a final slash
            stands only for itself.
    """

    def __init__(
        self,
        project: Project,
        remotes: Many[Remote],
        doubts: Doubts,
        *,
        expects_leftovers: bool,
        only: set[str] | None = None,
    ) -> None:
        self._project, self._remotes, self._expects_leftovers = project, remotes, expects_leftovers
        self._doubts, self._only = doubts, only
        self._doubted: set[str] = set()
        self._raising_hosts: set[str] = set()
        self._modes: dict[str, int] = {}
        self._changes: defaultdict[str, dict[str, Change]] = defaultdict(dict)
        self._times: dict[tuple[str, str], int] = {}
        self._ours: dict[str, Ours] = {}
        self._actions: dict[str, dict[str, Action]] = {remote.host: {} for remote in remotes}
        self._winners: dict[str, str] = {}
        self._kept: dict[tuple[str, str], _Kept] = {}
        self._aside = ""
        self._lock = threading.Lock()
        self.failed: dict[Remote, dict[str, str]] = {remote: {} for remote in remotes}
        """Why some files have not come back, by name."""
        self.finished: set[Remote] = set()
        """The hosts that were not lost meanwhile."""

    def run(self) -> list[str]:
        """Log warnings, and return the text of an error if there are conflicts."""
        for_each(self._remotes, self._ask)
        with Tree(self._project) as tree:
            self._decide(tree)
        with Progress("fetching files") as progress:
            for_each(self._remotes, lambda remote: self._fetch(remote, progress))
        let_a_tick_pass(ours.stamp for ours in self._ours.values())
        if sys.platform != "win32" and (self._winners or self._kept):
            os.sync()  # After a power cut, empty files would count as the script's changes, and go out.
        for_each(self._remotes, self._settle)
        for name, host in self._winners.items():
            if self._origin(name, host) is not Origin.FINISHED:
                self._doubts.stamps[name] = self._ours[name].stamp
        for remote in set(self._remotes) - self.finished:
            self._doubts.missed.setdefault(remote.host, set())
        for absent, names in self._doubts.missed.items():
            names.update(name for name, host in self._winners.items() if host != absent)
        return self._report()

    def _ask(self, remote: Remote) -> None:
        answer, failed = remote.ask("changes"), self.failed[remote]
        failed.update(answer.get("failed", {}))
        if "problem" in answer:
            failed[self._project.directory] = answer["problem"]
        missing = dict.fromkeys(answer.get("missing", ()), (None, None, answer.get("origin"), False))
        with self._lock:
            if answer.get("has_raised"):
                self._raising_hosts.add(remote.host)
            self._modes |= answer.get("modes", {})
            self._doubts.is_lost_in_place |= bool(answer.get("has_lost_a_task"))
            for name, (digest, stamp, origin, is_written) in (answer.get("files", {}) | missing).items():
                if self._only is not None and self._only.isdisjoint([name, f"{name}/", *map(str, Path(name).parents)]):
                    continue
                base = remote.bases.get(name)
                if self._project.mirrors(name, is_directory=(digest or (base and base.digest)) == DIRECTORY):
                    self._changes[name][remote.host] = Change(base, digest, size_of(stamp), Origin(origin), is_written)
                    self._times[name, remote.host] = time_of(stamp)
                else:
                    failed[name] = "it is not below a path of mirror="

    def _decide(self, tree: Tree) -> None:
        stamps: dict[str, str | None] = {}
        by_host = {remote.host: remote for remote in self._remotes}

        def fail(name: str, error: OSError) -> None:
            for host in self._changes[name]:
                self.failed[by_host[host]][name] = reason_of(error)

        for name in sorted(self._changes):
            try:
                found = stamps.get(name.rpartition("/")[0], DIRECTORY) and tree.stamp(name)
                stamps[name] = found or (OTHER if self._is_unwanted(tree, name, by_host) else None)
            except OSError as error:
                fail(name, error)
        let_a_tick_pass(stamps.values())
        files = set()
        for name, stamp in stamps.items():
            changes = dict(sorted(self._changes[name].items()))
            is_blocked = name.rpartition("/")[0] in files  # one host has made a file, and another a directory
            try:
                ours = self._ours[name] = self._look(tree, name, OTHER if is_blocked else stamp, changes.values())
            except OSError as error:
                fail(name, error)
                continue
            for host, action in incoming(ours, changes).items():
                self._actions[host][name] = action
                if action is Action.KEEP and changes[host].digest == DIRECTORY:
                    files.add(name)

    def _is_unwanted(self, tree: Tree, name: str, by_host: Mapping[str, Remote]) -> bool:
        """Return whether only lost hosts have a file, and the script has since deleted its directory or its retry's."""
        parent = name.rpartition("/")[0]
        return all(
            change.origin is Origin.INHERITED
            and (
                name in self._doubts.missed.get(host, ()) or (parent in by_host[host].bases and not tree.stamp(parent))
            )
            for host, change in self._changes[name].items()
        )

    def _look(self, tree: Tree, name: str, stamp: str | None, changes: Many[Change]) -> Ours:
        if stamp is None:
            return Ours(None, None)
        known = (each.base.digest for each in changes if each.base is not None and each.base.stamp == stamp)
        digest = (not tree.is_in_memory(name) and next(known, None)) or tree.digest(name, stamp)
        if self._doubts.is_lost_in_place or self._doubts.stamps.get(name) == stamp:
            self._doubted.add(name)
        is_open = any(each.digest not in (digest, None) for each in changes) and tree.is_being_written(name)
        return Ours(digest, stamp, size_of(stamp), name in self._doubted, is_open)

    def _fetch(self, remote: Remote, progress: Progress) -> None:
        host = remote.host
        wanted = {name: self._changes[name][host] for name, each in self._actions[host].items() if each in _ARRIVING}
        if not wanted:
            return
        progress.expect(sum(change.size for change in wanted.values()))
        remote.link.write_value(("send", [name for name, change in wanted.items() if change.digest != DIRECTORY]))
        with Tree(self._project) as tree:
            for name, change in wanted.items():
                arrival = None if change.digest == DIRECTORY else Arrival(remote.link, progress.count)
                try:
                    self._store(tree, name, host, arrival)
                except OSError as error:
                    self.failed[remote][name] = reason_of(error)
                    if arrival is not None:
                        arrival.skip()
        remote.link.read_value()

    def _store(self, tree: Tree, name: str, host: str, arrival: Arrival | None) -> None:
        def write(tree: Tree, target: str, replaces: str | None) -> Ours:
            if arrival is None:
                tree.make_directory(target, self._modes.get(name, 0o777))
                return Ours(DIRECTORY, DIRECTORY)
            modified = min(self._times[name, host], time.time_ns())  # make would take it for new until that time
            stamp = tree.write(target, arrival.blocks(), arrival.mode, modified, replaces=replaces)
            return Ours(arrival.digest, stamp)

        action = self._actions[host][name]
        may_be_cut_short = host in self._raising_hosts or self._origin(name, host) is not Origin.FINISHED
        if action is Action.FETCH and may_be_cut_short and self._ours[name].stamp is not None:
            action = Action.DISPLACE  # The script may have the last whole copy.
        if action is Action.KEEP:
            write(tree, path := self._path_aside(name, quote(f"from-{host}", "@#")), None)
            self._kept[name, host] = _Kept(name, host, path)
            return
        if action is Action.DISPLACE:
            path = self._path_aside(name, "replaced")
            blocks = tree.read(name, stamp := self._ours[name].stamp or "")
            mode = int(next(blocks))
            tree.write(path, map(memoryview, blocks), mode, time_of(stamp), replaces=None)
        self._ours[name], self._winners[name] = write(tree, name, self._ours[name].stamp), host
        if action is Action.DISPLACE:
            self._kept[name, _HERE] = _Kept(name, _HERE, path)

    def _path_aside(self, name: str, label: str) -> str:
        with self._lock:
            if not self._aside:
                prefix = time.strftime(f"{RESERVED}kept-%Y%m%d-%H%M%S-")
                self._aside = tempfile.mkdtemp(prefix=prefix, dir=self._project.directory)
        return os.path.normpath(
            f"{self._aside}/{label}/{os.path.relpath(name, os.path.commonpath(self._project.roots))}"
        )

    def _settle(self, remote: Remote) -> None:
        bases: dict[str, Base | None] = {}
        with Tree(self._project) as tree:
            for name, action in self._actions[remote.host].items():
                change, ours = self._changes[name][remote.host], self._ours[name]
                if change.digest is None:
                    bases[name] = None
                elif change.digest == ours.digest:
                    bases[name] = Base(change.digest, ours.stamp or "")
                    if change.is_written and change.digest == change.base_digest:
                        with contextlib.suppress(OSError):  # it shows that this content was written again
                            tree.touch(name)
                elif action is Action.IGNORE:
                    bases[name] = change.base
                elif (name, remote.host) in self._kept:
                    bases[name] = Base(change.digest, "")
                else:
                    self.failed[remote].setdefault(name, NOT_ARRIVED)
        remote.settle(bases)
        if not remote.link.is_closed:
            self.finished.add(remote)

    # --- messages

    def _report(self) -> list[str]:
        shown = self._project.shown
        deleted = [
            f"{shown(name)} on {host}"
            for name, ours in self._ours.items()
            for host, change in self._changes[name].items()
            if change.digest is None and ours.digest is not None and change.origin is not Origin.INHERITED
        ]
        if deleted:
            log.warning("tasks have deleted files, which the script keeps and the hosts get again:%s", listed(deleted))
        if late := [f"{shown(n)} from {h}" for n, h in self._winners.items() if self._origin(n, h) is Origin.INHERITED]:
            log.warning("files of a lost host or an earlier run have come back, and may be incomplete:%s", listed(late))
        conflicts: list[str] = []
        leftovers: list[str] = []
        for kept in self._kept.values():
            source = self._winners.get(kept.name, _HERE)
            line = f"{shown(kept.name)} is as on {source}; the version of {kept.host} is {shown(kept.path)}"
            line += " (a process has the file open for writing)" * self._ours[kept.name].is_open
            (leftovers if self._is_leftover(kept) else conflicts).append(line)
        if leftovers:
            log.warning("interrupted tasks have left other versions of files:%s", listed(leftovers))
        problem = f"machines have changed the same files, and all conflicting versions are kept:{listed(conflicts)}"
        return [f"{problem}\n{_NO_SHARING}"] if conflicts else []

    def _origin(self, name: str, host: str) -> Origin:
        if host == _HERE:
            return Origin.INTERRUPTED if name in self._doubted else Origin.FINISHED
        return self._changes[name][host].origin

    def _is_leftover(self, kept: _Kept) -> bool:
        winner, loser = (self._origin(kept.name, host) for host in (self._winners.get(kept.name, _HERE), kept.host))
        if loser is Origin.FINISHED:
            return kept.host == _HERE  # it was the base, and is only kept as a precaution
        if self._ours[kept.name].is_open or _begins_with(
            kept.path, kept.name
        ):  # an earlier run may have fetched a half
            return False
        return self._expects_leftovers and (winner is Origin.FINISHED or _begins_with(kept.name, kept.path))


def _begins_with(whole: str, part: str) -> bool:
    with contextlib.suppress(OSError):
        if Path(whole).is_file() and Path(part).is_file():
            with open_keeping_locks(whole) as longer, open_keeping_locks(part) as shorter:
                return all(block == longer.read(len(block)) for block in iter(lambda: shorter.read(RECORD_BYTES), b""))
    return False
