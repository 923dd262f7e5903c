"""When the files of an executor travel.

The rules of this file:

* A *round* lasts from the first task of an idle executor to its last result. Changes go out before it, and come back
  at its end. So no file travels while a task writes it, and all versions of a file are judged together.
* A host that joins during a round gets the script's files first. What it has left from before waits for the end,
  unless it is in their way.
* A tree is *owed* from the first result of its tasks until its files are back. If its host is lost, the end of the
  round waits a while for it, and then says where the files are. So does the shutdown.
"""

from __future__ import annotations

import contextlib
import functools
import os
import threading
from collections.abc import Iterable, Mapping

from rpcnet._hosts.project import Project
from rpcnet._util.log_text import on_one_line

from .collection import NOT_ARRIVED, Collection, Doubts, listed
from .decisions import DIRECTORY, outgoing
from .link import Link
from .progress import Progress
from .reminders import Reminders
from .remote import Remote, for_each
from .tree import CHANGED, Tree, reason_of

RETURN_TIMEOUT = 20.0
_ATTEMPTS = 3


class Mirror:
    """The script's side. Its methods block. They return problems as texts, which the executor raises.

    Args:
        project: that of the script.
        retries: whether lost tasks run again.
    """

    def __init__(self, project: Project, *, retries: bool) -> None:
        self.project, self._retries = project, retries
        self._joined = threading.Condition()
        """Held while files travel."""
        self._remotes: dict[str, Remote] = {}
        self._owed: dict[str, Remote] = {}
        """By identity."""
        self._given_up: set[Remote] = set()
        self._unasked: set[Remote] = set()
        self._in_place: set[Remote] = set()
        """The hosts without a tree that take part in this round."""
        self._reminders = Reminders(project.directory)
        self._doubts = Doubts()
        self._postponed: list[str] = []
        """Problems that a join has found, for the next fetch to return."""
        self._ending = threading.Event()
        """Set while the end of a round waits for the lock. It stops the transfer to a host that joins."""
        self._joining: set[Link] = set()
        self._settled: list[Remote] = []
        self._is_abandoned = False
        self.is_in_round = False
        self.stop_sending = threading.Event()

    # --- in any thread

    def slot_of(self, host: str) -> str:
        """Return the name of the slot that a host has last had."""
        remote = self._remotes.get(host)
        return remote.prefix.split("/")[-2] if remote is not None and remote.prefix else ""

    def join(self, host: str, link: Link) -> list[str]:
        """Prepare a host, which must get no task before this returns, and none if there are problems."""
        remote, problems = Remote(host, link, self.project), []
        self._joining.add(link)
        try:
            with self._joined:
                before = self._owed.get(remote.identity, remote)
                if before.machine == remote.machine and before.boot != remote.boot:
                    self._owed[remote.identity] = remote
                    self._postponed.append(
                        f"{host} has rebooted, so the latest files of its tasks may be missing or empty"
                    )
                if self.is_in_round and not self._ending.is_set():
                    problems = self._catch_up(remote)
                self._remotes[host] = remote
                self._unasked.add(remote)
                self._joined.notify_all()
                return [] if self._ending.is_set() else problems
        finally:
            self._joining.discard(link)

    def _catch_up(self, remote: Remote) -> list[str]:
        """Give a host the script's files during a round. Its tasks must not read half a file that it has left."""
        if remote.prefix:
            with contextlib.suppress(OSError), Tree(self.project) as tree:  # sending reports it
                remote.settle(dict.fromkeys(remote.ask("changes").get("missing", ())))
                stamps = tree.scan(functools.partial(_digests, [remote])).stamps
                names = self._doubts.missed.get(remote.host, set()).union(*outgoing(stamps, remote.bases))
                directories = {name for name, stamp in stamps.items() if stamp == DIRECTORY}
                # All else may still get a better version from a retry.
                only = (names - directories) | {f"{name}/" for name in directories}
                self._postponed += Collection(
                    self.project, [remote], self._doubts, expects_leftovers=self._retries, only=only
                ).run()
        return self._send([remote], self._ending, tolerated=[CHANGED])  # hosts that work in place are writing outputs

    def abandon(self) -> None:
        """Make all transfers end now, and for good."""
        self._is_abandoned = True
        for link in [*self._joining, *(remote.link for remote in list(self._remotes.values()))]:
            link.close()

    # --- in the thread of the executor

    def note_result(self, host: str) -> None:
        if (remote := self._remotes[host]).prefix:
            self._owed[remote.identity] = remote

    def prefix_of(self, host: str) -> str:
        """Return the directory of a host's tree; empty if it works in place."""
        return self._remotes[host].prefix

    def is_outdated(self, host: str, name: str) -> bool:
        """Return whether the script has another version of a file than it has sent to a host."""
        with contextlib.suppress(OSError), Tree(self.project) as tree:
            stamp, base = tree.stamp(name), self._remotes[host].bases.get(name)
            return stamp not in (DIRECTORY, None if base is None else base.stamp)
        return False

    def has_new_files(self, host: str, directory: str) -> bool:
        """Return whether the script has files in a directory that it has not sent to a host."""
        bases = self._remotes[host].bases
        with contextlib.suppress(OSError), os.scandir(directory) as entries:
            return any(
                each.path not in bases and each.is_file() and self.project.mirrors(each.path) for each in entries
            )
        return False

    def open(self) -> list[str]:
        """Fetch what earlier runs have left, before the script decides what it still has to compute."""
        with self._joined:
            problems = self._fetch(expects_leftovers=True)
            self._reminders.warn()
        return problems

    def begin_round(self) -> list[str]:
        """Send the script's changes. If there are problems, no round has begun."""
        with self._joined:
            problems = self._fetch(expects_leftovers=self._retries) if self._unasked else []
            problems = problems or self._send(self._connected(), self.stop_sending, tolerated=())
            self.is_in_round = not problems
        return problems

    def end_round(self) -> list[str]:
        """Fetch the changes of all hosts."""
        self._ending.set()
        with self._joined:
            self._ending.clear()
            self.is_in_round = False
            problems = []
            for _ in range(_ATTEMPTS):  # a host may be lost while its files travel
                problems += self._wait_for_lost()
                problems += self._fetch(expects_leftovers=self._retries)
                if not self._lost() - self._given_up:
                    break
            return list(dict.fromkeys(problems + self._give_up()))

    def close(self) -> list[str]:
        """Fetch for the last time."""
        self._ending.set()
        with self._joined, contextlib.closing(self._reminders):
            problems = self.end_round()
            self._settled = [remote for remote in self._connected() if remote not in self._unasked]
            return list(dict.fromkeys([*problems, *map(_not_back, self._lost())]))

    def late_writes(self) -> list[str]:
        """After the hosts have ended: report what their processes have written since the last fetch."""
        return [
            f"{on_one_line(name)} was still written when the workers ended, and is complete only in {remote.place}. "
            "The next run fetches it; close each file before its task returns"
            for remote in self._settled
            if (name := remote.link.take_last_words())
        ]

    def _connected(self) -> list[Remote]:
        return [remote for remote in self._remotes.values() if not remote.link.is_closed]

    def _lost(self) -> set[Remote]:
        present = {remote.identity for remote in self._connected()}
        return {remote for identity, remote in self._owed.items() if identity not in present}

    def _wait_for_lost(self) -> list[str]:
        def is_awaited(remote: Remote) -> bool:
            return not self._is_abandoned and self._remotes[remote.host].link.is_closed

        for _ in range(100):  # `abandon` cannot wait for the lock to notify
            if self._joined.wait_for(
                lambda: not any(map(is_awaited, self._lost() - self._given_up)), RETURN_TIMEOUT / 100
            ):
                break
        return self._give_up()

    def _give_up(self) -> list[str]:
        before, self._given_up = self._given_up, self._lost()
        return sorted(map(_not_back, self._given_up - before))

    def _fetch(self, *, expects_leftovers: bool) -> list[str]:
        problems, self._postponed = self._postponed, []
        self._doubts.is_lost_in_place = any(remote.link.is_closed for remote in self._in_place)
        for remote in set(self._remotes.values()).difference(self._connected()):
            self._doubts.missed.setdefault(remote.host, set())
        self._in_place.clear()
        self._unasked.clear()
        if not any(remote.prefix for remote in self._connected()):
            self._doubts.is_lost_in_place = False
            return problems
        for left in reversed(range(_ATTEMPTS)):
            found = Collection(self.project, self._connected(), self._doubts, expects_leftovers=expects_leftovers)
            problems += found.run()
            passing = (CHANGED, NOT_ARRIVED) if left else ()
            for remote in found.finished:
                if failed := found.failed[remote]:
                    self._unasked.add(remote)
                    problems += self._described(f"files have not come back from {remote.place}", failed, passing)
                else:
                    self._owed.pop(remote.identity, None)
                    self._doubts.missed.pop(remote.host, None)
                    self._reminders.remove(remote)
            if not any(reason in passing for failed in found.failed.values() for reason in failed.values()):
                break
        self._doubts.is_lost_in_place = False
        return list(dict.fromkeys(problems))

    def _send(self, remotes: list[Remote], stop: threading.Event, tolerated: Iterable[str]) -> list[str]:
        self._in_place.update(remote for remote in remotes if not remote.prefix)
        remotes = [remote for remote in remotes if remote.prefix]
        failed: dict[Remote, dict[str, str]] = {}
        try:
            for _ in range(_ATTEMPTS if remotes else 0):
                failed = self._send_once(remotes, stop)
                if not any(CHANGED in each.values() for each in failed.values()):
                    break
        except OSError as error:
            return [f"the script's files cannot be mirrored: {reason_of(error)}"]
        problems = []
        for remote, each in failed.items():
            self._reminders.add(remote)
            problems += self._described(f"files cannot be copied to {remote.place}", each, tolerated)
            if each:
                self._unasked.add(remote)
        return problems

    def _send_once(self, remotes: list[Remote], stop: threading.Event) -> dict[Remote, dict[str, str]]:
        with Tree(self.project) as tree:
            stamps, others = tree.scan(functools.partial(_digests, remotes))
        if others:
            problem = "links and special files do not travel; replace these, or leave them out with exclude="
            raise OSError(problem + listed(list(map(self.project.shown, others))))
        failed: dict[Remote, dict[str, str]] = {}
        with Progress("sending files") as progress:
            for_each(remotes, lambda remote: failed.setdefault(remote, remote.update(stamps, progress, stop)))
        return failed

    def _described(self, problem: str, failed: Mapping[str, str], tolerated: Iterable[str]) -> list[str]:
        lines = [f"{self.project.shown(name)}: {reason}" for name, reason in failed.items() if reason not in tolerated]
        return [f"{problem}:{listed(lines)}"] if lines else []


def _digests(remotes: list[Remote], name: str, stamp: str) -> set[str]:
    return {base.digest for each in remotes if (base := each.bases.get(name)) and base.stamp == stamp}


def _not_back(remote: Remote) -> str:
    return (
        f"{remote.host} was cut off before the files of its tasks came back. They are in {remote.place}; "
        "the next run with that host fetches them"
    )
