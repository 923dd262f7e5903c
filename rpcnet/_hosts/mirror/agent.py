"""Answers the script's requests about files, in a thread of a host's keeper."""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import socket
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from rpcnet._hosts.keeper.copies import mark_copied, unpack
from rpcnet._hosts.keeper.environments import cache_directory, make_private
from rpcnet._hosts.project import RESERVED, Project

from .link import Link, LinkClosed
from .replica import Replica
from .slots import Slot, empty_unused, take_slot
from .tree import reason_of

_KILL_TIMEOUT = 10.0
"""A task that was cancelled goes on writing until its process is killed, usually after a second."""
_CLOSE_TIMEOUT = 2.0


class Agent:
    """The mirror of one host. Without :meth:`open_tree`, the host works in place, and only reports lost tasks.

    Args:
        project: the fields of the script's project.
        running: gets a file with the id of each worker process, for as long as that runs tasks.
        send: passes a frame to the script.
    """

    def __init__(self, project: Sequence[Any], running: Path, send: Callable[[bytes], object]) -> None:
        self._project, self._running = Project(*project), running
        self._slot: Slot | None = None
        self._replica: Replica | None = None
        self._greeting: dict[str, object] = {}
        self._working = threading.Lock()
        self.link = Link(send)
        self.prefix = ""
        running.mkdir()

    def open_tree(self, owner: str, preferred: str, code: bytes, *, below: Path | None) -> list[str]:
        """Take a slot in the cache or below a directory, put the code into its tree, and return notices."""
        project = self._project
        places = [cache_directory(), cache_directory() / "mirrors"] if below is None else [below / f"{RESERVED}mirrors"]
        for place in places:
            if not make_private(place):
                raise OSError(f"{place} belongs to another user")
        cache, key = places[-1].resolve(), hashlib.sha256(ascii((owner, project.directory)).encode()).hexdigest()[:12]
        with self._working:
            slot = self._slot = take_slot(cache, key, preferred)
            notices = slot.take_notices() + empty_unused(cache)
            replica = self._replica = Replica(slot.directory, project)
            replica.drop_unlisted()
            replica.sweep()
            self.prefix = replica.prefix
            self._lay_out(code)
            bases = {name: record[:2] for name, record in replica.records.items()}
            self._greeting = {"identity": slot.identity(), "prefix": self.prefix, "bases": bases, "boot": _boot()}
            return notices + replica.take_notices()

    def _lay_out(self, code: bytes) -> None:
        project = self._project
        for name in (project.directory, *project.aliases.values(), *map(os.path.dirname, project.mirrored)):
            os.makedirs(self.prefix + name, exist_ok=True)
        for alias, real in project.aliases.items():
            os.makedirs(os.path.dirname(self.prefix + alias), exist_ok=True)
            os.symlink(self.prefix + real, self.prefix + alias)
            mark_copied(Path(self.prefix + alias))

        def placed(name: str) -> str:
            real = project.without_alias(f"/{name}")
            return "" if project.mirrors(real) else real[1:]

        unpack(code, Path(self.prefix), placed)

    def serve(self) -> None:
        """Answer until the link is closed."""
        with self._working, contextlib.suppress(LinkClosed):
            # This overlaps with the start of the workers. After a crash, an old process may still be writing.
            early: Any = self._answer("changes", None) if self._slot is not None and self._slot.was_released else None
            self.link.write_value(self._greeting)
            self._greeting = {}
            while True:
                request, argument = self.link.read_value()
                self.link.write_value(early if early and request == "changes" else self._answer(request, argument))
                early = None

    def _answer(self, request: str, argument: Any) -> object:
        if (replica := self._replica) is None:
            return {"has_lost_a_task": self._has_lost_a_task()}
        with replica.tree() as tree:
            match request:
                case "changes":
                    try:
                        return replica.changes(
                            tree, has_lost_a_task=self._has_lost_a_task(), unfinished=self._unfinished()
                        ) | {"has_raised": self._has_raised()}
                    except OSError as error:
                        return {"problem": reason_of(error)}
                case "remove":
                    return replica.remove(tree, argument)
                case "receive":
                    return replica.receive(tree, self.link, argument)
                case "send":
                    replica.send(tree, self.link, argument)
                case "settle":
                    replica.settle(argument)
        return None

    def _has_lost_a_task(self) -> bool:
        """Wait until no task runs, and return whether one has not finished."""
        until = time.monotonic() + _KILL_TIMEOUT
        while any(map(_is_alive, marks := list(self._running.iterdir()))) and time.monotonic() < until:
            time.sleep(0.02)
        for mark in marks:
            mark.unlink(missing_ok=True)
        return bool(marks)

    def _has_raised(self) -> bool:
        """Return whether a task has raised ``OSError`` since the last call."""
        try:
            os.unlink(f"{self._running}.raised")
        except FileNotFoundError:
            return False
        return True

    def _unfinished(self) -> set[str]:
        """Return the files that are still as a task has left them which has then failed."""
        names, notes = set(), Path(f"{self._running}.failed")
        with contextlib.suppress(OSError), notes.open("rb") as lines:
            notes.unlink()
            for line in lines:
                with contextlib.suppress(OSError, ValueError):
                    path, modified = json.loads(line)
                    if os.stat(path).st_mtime_ns == modified:
                        names.add(self._project.without_alias(path.removeprefix(self.prefix)))
        return names

    def close(self) -> list[str]:
        """Leave the slot after the node has ended, and return notices. If that fails, the next keeper cleans up."""
        self.link.close()
        if self._slot is None or not self._working.acquire(timeout=_CLOSE_TIMEOUT):
            return []
        notices = []
        with contextlib.suppress(OSError):
            if (replica := self._replica) is not None:
                replica.sweep()
                notices = replica.take_notices()
                if late := replica.unfetched():  # as from a buffer of a worker process
                    notices.append(f"the next run fetches what has not come back, such as {self.prefix + late[0]!r}")
                    self._tell_script(self._project.shown(late[0]))
                else:
                    self._slot.mark_fetched()
        self._slot.release()
        return notices

    def _tell_script(self, text: str) -> None:
        thread = threading.Thread(target=self.link.write_last_words, args=[text], daemon=True)  # it may block forever
        thread.start()
        thread.join(_CLOSE_TIMEOUT)


def _boot() -> tuple[str, str]:
    """Return the name of this machine, and on Linux what changes when it reboots."""
    with contextlib.suppress(OSError):
        return socket.gethostname(), Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii")
    return socket.gethostname(), ""


def _is_alive(mark: Path) -> bool:
    with contextlib.suppress(OSError, ValueError):
        os.kill(int(mark.name), 0)
        return True
    return False
