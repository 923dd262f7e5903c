"""Notes on the script's machine about trees that may hold outputs, for a next run that does not get those trees.

A note is written before a host gets tasks, and removed when all its files are back. Its script holds a lock on it, so
a note without one is that of a run which has ended early.
"""

from __future__ import annotations

import contextlib
import hashlib
import logging
import os
from pathlib import Path
from typing import IO

from rpcnet._hosts.keeper.copies import try_lock
from rpcnet._hosts.keeper.environments import cache_directory
from rpcnet._util.log_text import on_one_line

from .remote import Remote

log = logging.getLogger("rpcnet.client")


class Reminders:
    """The notes of the project in a directory. A cache that cannot be written only costs the warning."""

    def __init__(self, directory: str) -> None:
        self._directory = cache_directory() / "unfetched"
        self._key = hashlib.sha256(os.fsencode(directory)).hexdigest()[:12]
        self._held: dict[Path, IO[bytes]] = {}

    def _path(self, remote: Remote) -> Path:
        return self._directory / f"{self._key}-{remote.identity}"

    def add(self, remote: Remote) -> None:
        if (path := self._path(remote)) not in self._held:
            with contextlib.suppress(OSError):
                self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
                file = self._held[path] = path.open("wb", buffering=0)
                file.write(remote.place.encode())
                try_lock(file)

    def remove(self, remote: Remote) -> None:
        with contextlib.suppress(OSError):
            self._path(remote).unlink()
        if (file := self._held.pop(self._path(remote), None)) is not None:
            file.close()

    def warn(self) -> None:
        for path in set(self._directory.glob(f"{self._key}-*")) - self._held.keys():
            with contextlib.suppress(OSError), path.open("rb+") as file:
                if try_lock(file) and (place := on_one_line(file.read().decode(errors="replace"))):
                    remedy = f"run with that host to fetch them, or copy them yourself and delete {path}"
                    log.warning("an earlier run may have left outputs in %s; %s", place, remedy)

    def close(self) -> None:
        while self._held:
            self._held.popitem()[1].close()
