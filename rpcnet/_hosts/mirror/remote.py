"""The script's view of the mirrored files on one host, and the requests that the script makes there.

The *script* is the user's program, and a *host* runs its tasks on copies of its files. The host's *agent* answers the
requests, which ``messages.py`` describes. A *name* is the path of a file on the script's machine, and its *base* is the
last version that the host has exchanged with the script. A *moment* is a number that orders the submissions, results
and transfers of an executor.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

from rpcnet._hosts.project import Project

from .decisions import Base
from .failures import Failure
from .link import Link, LinkClosed
from .messages import (
    Answer,
    Births,
    Greeting,
    Hash,
    Hashes,
    ListBirths,
    ListUsed,
    Look,
    Remove,
    Report,
    Request,
    Settle,
    Used,
    read_message,
    write_request,
)

_CONCURRENT_HOSTS = 16


class Receipt(NamedTuple):
    """Says that a transfer has dealt with all changes of files that were made before a moment."""

    moment: int = 0
    problem: str = ""
    """Why some of those files have not arrived."""


class Remote:
    """One connection to a host's agent. The constructor and all requests block, and may raise ``LinkClosed``."""

    def __init__(self, host: str, link: Link, project: Project) -> None:
        self.host = host
        self.link = link
        self.lock = threading.RLock()
        """Held for a series of requests, and to change ``bases``."""
        greeting = read_message(link, Greeting)
        self.identity = bytes.fromhex(greeting.identity).hex()  # Only accept hex digits, because it names a file.
        """A random text that identifies the host's directory of copies; see ``reminders.py``."""
        self.prefix = greeting.prefix
        """The directory below which the host keeps its copies; empty if it works in the script's own directory."""
        self.place = f"{self.prefix + project.directory!r} on {host}"
        """Where its tasks run, for messages."""
        self.bases = dict(greeting.bases)
        """The base of each file that the host has, by name."""
        self.unchecked: set[str] = set()
        """The names that the next sending compares with their bases, even if inotify reports no change."""
        self.disputed: set[str] = set()
        """The names of which this host and another machine have conflicting versions. They wait until no task runs."""
        self.confirmed_disputes: set[str] = set()
        """The disputed names for which the other hosts need not be asked again.

        A new conflict may be due to half a file from a task that was lost on another host. So ``rounds.py`` asks the
        other hosts once, and confirms the disputes that remain.
        """
        self.open_files: Sequence[str] = ()
        """The files that the host has last held back, because they are open for writing."""
        self.awaited: Mapping[str, Failure] = {}
        """The files for which results wait, and which the latest fetch could not bring; see ``Report.awaited``."""
        self.is_busy = False
        """Whether tasks were running on the host during the latest fetch."""
        self.outdated: Mapping[str, str] = {}
        """The files of which the host knows that the script has a newer version, each with the reason."""
        self.receipt = Receipt()
        """Up to which moment the host's files have come back."""
        self.uncommitted_since: float | None = None
        """When the script fetched the oldest change that it has not *committed*; None if there is none.

        To commit is to flush the fetched files to the script's disk, and to tell the host that they are safe.
        """
        self.is_left_out = False
        """Whether it gets no further tasks, because it has no room for the files."""

    def look(self, request: Look) -> Report:
        """Return the files that tasks have changed on the host."""
        write_request(self.link, request)
        return read_message(self.link, Report)

    def names_in_use(self, names: Iterable[str]) -> Used:
        """Return which of the names the host's tasks have created and that have not come back, like temporary files."""
        write_request(self.link, ListUsed(list(names)))
        return read_message(self.link, Used)

    def births(self, request: ListBirths) -> Sequence[str]:
        """Return the files that running tasks have just created, on a host that works in the script's directory.

        This method takes the lock itself, because it is called during a transfer to another host.
        """
        with self.lock:
            write_request(self.link, request)
            return read_message(self.link, Births).names

    def digests(self, names: Sequence[str]) -> Mapping[str, str]:
        write_request(self.link, Hash(names))
        return read_message(self.link, Hashes).digests

    def ask(self, request: Request) -> dict[str, Failure]:
        """Make a request, and return why some of its files have failed, by name."""
        write_request(self.link, request)
        return self.read_answer()

    def read_answer(self) -> dict[str, Failure]:
        return dict(read_message(self.link, Answer).failed)

    def settle(self, bases: Mapping[str, Base | None]) -> None:
        """Record new bases for the changes that the script has fetched, here and on the host. None means deleted.

        Until then, the host refuses to replace these files, because it may have their only copy.
        """
        if not bases:
            return
        self.ask(Settle({name: None if base is None else base.stamp for name, base in bases.items()}))
        for name, base in bases.items():
            if base is None:
                self.bases.pop(name, None)
            else:
                self.bases[name] = base
        # A fetched file may be in a new directory that is not watched yet. If the script deletes it, there is no event.
        self.unchecked.update(bases)
        if self.uncommitted_since is None:
            self.uncommitted_since = time.monotonic()

    def remove(self, names: Iterable[str], *, is_early: bool) -> dict[str, Failure]:
        """Remove the host's copies of some names. Return why some of them could not be removed.

        ``is_early`` says that tasks may be running, so the host keeps the files that a running task has written.
        """
        ordered = sorted(names, reverse=True)  # children before parents
        if not ordered:
            return {}
        failed = self.ask(Remove(ordered, is_early))
        for name in ordered:
            if name not in failed:
                del self.bases[name]
        return failed


def for_each(remotes: Iterable[Remote], function: Callable[[Remote], object]) -> None:
    """Call a function for several hosts concurrently. A lost host only ends its own call."""
    waiting = deque(remotes)
    errors = []

    def work() -> None:
        with contextlib.suppress(IndexError):  # no host is left
            while True:
                remote = waiting.popleft()
                try:
                    function(remote)
                except LinkClosed:
                    pass
                except Exception as error:  # noqa: BLE001 - raised below
                    remote.link.close()  # it may be in the middle of a message
                    errors.append(error)

    threads = []
    # An executor may fetch its last files while the program ends. Python may start no thread then.
    with contextlib.suppress(RuntimeError):
        for _ in range(min(len(waiting), _CONCURRENT_HOSTS) - 1):
            thread = threading.Thread(target=work, name="rpcnet mirror", daemon=True)
            thread.start()
            threads.append(thread)
    work()
    for thread in threads:
        thread.join()
    if errors:
        raise errors[0]
