"""The script's view of one host's tree, and the requests that it makes there."""

from __future__ import annotations

import contextlib
import threading
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from rpcnet._hosts.project import Project

from .decisions import DIRECTORY, Base, outgoing
from .link import Link, LinkClosed
from .progress import Progress
from .transfer import send_file
from .tree import Tree, let_a_tick_pass, size_of

_CONCURRENT_HOSTS = 16


class Remote:
    """One run of a host's agent. The constructor and all requests block, and may raise ``LinkClosed``."""

    def __init__(self, host: str, link: Link, project: Project) -> None:
        self.host, self.link, self._project = host, link, project
        greeting = link.read_value()
        self.identity = bytes.fromhex(greeting.get("identity", "")).hex()
        self.prefix = str(greeting.get("prefix", ""))
        """Empty if the host works in place."""
        self.machine, self.boot = greeting.get("boot", ("", ""))
        self.bases = {name: Base(*each) for name, each in greeting.get("bases", {}).items()}

    @property
    def place(self) -> str:
        """Where its tasks run, for messages."""
        return f"{self.prefix + self._project.directory!r} on {self.host}"

    def ask(self, request: str, argument: object = None) -> Any:
        self.link.write_value((request, argument))
        return self.link.read_value()

    def settle(self, bases: Mapping[str, Base | None]) -> None:
        """Tell the host that the script has taken some changes, so that they may be replaced there."""
        if bases:
            self.ask("settle", {name: None if base is None else base.stamp for name, base in bases.items()})
        for name, base in bases.items():
            if base is None:
                self.bases.pop(name, None)
            else:
                self.bases[name] = base

    def update(self, stamps: Mapping[str, str], progress: Progress, stop: threading.Event) -> dict[str, str]:
        """Make the host's files equal to the script's, and return the reasons for those that are not."""
        removed, sent = outgoing(stamps, self.bases)
        failed: dict[str, str] = self.ask("remove", removed) if removed else {}
        for name in set(removed) - failed.keys():
            del self.bases[name]
        return failed | (self._send({name: stamps[name] for name in sent}, progress, stop) if sent else {})

    def _send(self, stamps: Mapping[str, str], progress: Progress, stop: threading.Event) -> dict[str, str]:
        def count(size: int) -> None:
            if stop.is_set():
                raise OSError("the transfer was interrupted")
            progress.count(size)

        let_a_tick_pass(stamps.values())
        digests = {}
        with Tree(self._project) as tree:
            entries = [
                (name, stamp, None if stop.is_set() else self._mode_if_only_touched(tree, name, stamp))
                for name, stamp in stamps.items()
            ]
            progress.expect(sum(size_of(stamp) for _, stamp, mode in entries if mode is None))
            self.link.write_value(("receive", entries))
            for name, stamp, mode in entries:
                if mode is not None:
                    digests[name] = self.bases[name].digest
                else:
                    digests[name] = stamp if stamp == DIRECTORY else send_file(self.link, tree, name, stamp, count)
        self.link.flush()
        failed: dict[str, str] = self.link.read_value()
        self.bases.update({name: Base(digests[name], stamp) for name, stamp in stamps.items() if name not in failed})
        return failed

    def _mode_if_only_touched(self, tree: Tree, name: str, stamp: str) -> int | None:
        base = self.bases.get(name)
        if base is not None and stamp != DIRECTORY and size_of(base.stamp) == size_of(stamp):
            with contextlib.suppress(OSError):  # sending it reports that
                return tree.mode(name) if tree.digest(name, stamp) == base.digest else None
        return None


def for_each(remotes: Iterable[Remote], function: Callable[[Remote], object]) -> None:
    """Call a function for several hosts concurrently. A lost host only ends its own call."""
    waiting, errors = deque(remotes), []

    def work() -> None:
        with contextlib.suppress(IndexError):
            while True:
                remote = waiting.popleft()
                try:
                    function(remote)
                except LinkClosed:
                    pass
                except Exception as error:  # noqa: BLE001 - raised below
                    remote.link.close()  # it may be in the middle of a message
                    errors.append(error)

    # A ThreadPoolExecutor takes no work while the program ends, which is when an executor may fetch its last files.
    threads = [threading.Thread(target=work, daemon=True) for _ in range(min(len(waiting), _CONCURRENT_HOSTS) - 1)]
    for thread in threads:
        thread.start()
    work()
    for thread in threads:
        thread.join()
    if errors:
        raise errors[0]
