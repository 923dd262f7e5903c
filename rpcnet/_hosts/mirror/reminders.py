"""Reminds the user of outputs that an interrupted run may have left on a host.

The *script* is the user's program. A *host* is another machine that runs its tasks, whose files are copied back.

The next run with the same host fetches such files, and puts them aside. But if the next run does not use that host, the
files would be forgotten. So before a host gets tasks, the script writes a note into its own cache, and removes the note
when all files are back. The script holds a lock on the note, so an unlocked note belongs to a run that has ended early.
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
        """The open and locked notes of this run."""

    def _path(self, remote: Remote) -> Path:
        """Return the path of the note for a host's connection. The note says where the host keeps its files."""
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
        """Log a warning for each note of an earlier run."""
        for path in set(self._directory.glob(f"{self._key}-*")) - self._held.keys():
            with contextlib.suppress(OSError), path.open("rb+") as file:
                if try_lock(file) and (place := on_one_line(file.read().decode(errors="replace"))):
                    remedy = f"run with that host to fetch them, or copy them yourself and delete {path}"
                    log.warning("an earlier run may have left outputs in %s; %s", place, remedy)

    def close(self) -> None:
        while self._held:
            _, file = self._held.popitem()
            file.close()
