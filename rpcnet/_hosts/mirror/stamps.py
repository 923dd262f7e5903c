"""The two descriptions of a file: its stamp, which is cheap, and its digest, which two machines can compare.

The mirror uses them to keep files equal on the machine of the user's *script*, and on the *hosts* that run its tasks.

A *stamp* is a summary of ``stat``. A *digest* is the XXH3-128 of a regular file in hexadecimal, ``DIRECTORY`` for a
directory, or the stamp of anything else.

The clock of a file system advances in *ticks*. A second write within the same tick leaves the stamp unchanged. So a
tick must pass between taking a stamp and reading the content for which it stands (git calls the problem "racy").
"""

from __future__ import annotations

import os
import stat
import time
from collections.abc import Iterable

DIRECTORY = "directory"
UNREAD = "unread"
"""The placeholder that a host reports instead of the digest of a new file.

The host computes the digest when the script asks for it, or while it sends the file. So most new files are read only
once, instead of once for the report and again for the transfer.
"""
TICK = 0.011
"""Seconds. Linux updates the clock of its file systems at least 100 times a second."""
_LINK = "link:"
_SECOND = 10**9


class Stamp(str):
    """What changes whenever a file does. It is only compared with another stamp of the same machine.

    A mirror has up to 500,000 of them for each host, so a stamp stays in the compact form that a host's index stores:

    * ``"SIZE MODIFIED CHANGED INODE"`` for a regular file, with times in nanoseconds;
    * ``"directory:MODE"``, or only ``"directory"`` if rpcnet 0.7.0 has written the index;
    * ``"link:TARGET"``, in hexadecimal, for a symbolic link that is copied between machines;
    * ``OTHER`` and ``NEVER``.
    """

    __slots__ = ()

    @classmethod
    def of(cls, status: os.stat_result) -> Stamp:
        """Return the stamp of a regular file or a directory, or else ``OTHER``."""
        if stat.S_ISREG(status.st_mode):
            return cls(f"{status.st_size} {status.st_mtime_ns} {status.st_ctime_ns} {status.st_ino}")
        if stat.S_ISDIR(status.st_mode):
            return cls(f"{DIRECTORY}:{status.st_mode & 0o777:o}")
        return OTHER

    @classmethod
    def of_link(cls, target: str) -> Stamp:
        return cls(_LINK + os.fsencode(target).hex())

    def with_size(self, size: int) -> Stamp:
        """Return the stamp of a regular file with another size."""
        return Stamp(f"{size} {self.partition(' ')[2]}")

    @property
    def is_file(self) -> bool:
        return " " in self

    @property
    def is_directory(self) -> bool:
        return self.startswith(DIRECTORY)

    @property
    def is_link(self) -> bool:
        return self.startswith(_LINK)

    @property
    def target(self) -> str:
        """Where a link leads."""
        return os.fsdecode(bytes.fromhex(self.removeprefix(_LINK)))

    @property
    def directory_mode(self) -> int:
        """The permissions of a directory; 0 for anything else.

        This needs a stamp that :meth:`of` has made. A bare ``"directory"`` from an old index raises ``ValueError``.
        """
        return int(self.partition(":")[2], 8) if self.is_directory else 0

    @property
    def size(self) -> int:
        """Bytes. Like the following numbers, it is 0 unless the stamp is that of a regular file."""
        return self._number(0)

    @property
    def modified(self) -> int:
        return self._number(1)

    @property
    def changed(self) -> int:
        return self._number(2)

    @property
    def inode(self) -> int:
        return self._number(3)

    def _number(self, index: int) -> int:
        return int(self.split()[index]) if " " in self else 0


OTHER = Stamp("other")
"""The stamp of something that the mirror neither copies nor replaces.

That is a special file, such as a FIFO, or a symbolic link whose target is not among the mirrored paths.
"""
NEVER = Stamp("")
"""A stamp that matches no file. It is recorded instead of a real stamp, so that the file later counts as changed:

* A host's version has lost a conflict, and the script has only stored it in a backup directory (``aside.py``). With
  ``NEVER`` as the script's stamp of that version, the script's own file counts as changed, and is sent to the host.
* The script has fetched a file, but may not have flushed it to its disk, so a power cut could destroy that copy. With
  ``NEVER`` as the host's stamp in the index, the host reports the file again in the next run (``index.py``).
"""


def let_a_tick_pass(stamps: Iterable[Stamp | None]) -> None:
    """Wait until any further write changes these stamps."""
    ticks = [_tick(stamp.changed) for stamp in stamps if stamp is not None and stamp.is_file]
    if ticks:
        time.sleep(max(ticks))


def let_rename_show(directory: str) -> None:
    """If a path is a directory, wait until renaming it gives it a change time that is later than its modification."""
    status = os.lstat(directory)
    if stat.S_ISDIR(status.st_mode) and status.st_ctime_ns <= status.st_mtime_ns:
        time.sleep(_tick(status.st_ctime_ns))


def _tick(changed: int) -> float:
    """Return the seconds of one tick, guessed from how round a file's change time is."""
    if changed % _SECOND:
        return TICK
    if changed % (2 * _SECOND):
        return TICK + 1  # Lustre counts whole seconds,
    return TICK + 2  # and FAT only even ones.
