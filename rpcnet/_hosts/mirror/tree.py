"""Reads and writes the mirrored files of one machine.

The rules of this file:

* A *stamp* has the size, the two times and the inode of a file. It is only compared with another of the same machine.
* A write in the same tick of the clock as the one before leaves the stamp as it is. So a tick must pass between taking
  a stamp and reading the content for which it stands (git calls the problem "racy").
* A write through a memory map only changes the stamp if its page was clean. So an open file is flushed before it is
  read. A tmpfs has no clean pages, so a scan compares the contents there, and touches the files that have changed.
* Below the root of the project, no symbolic link is followed: each directory is opened from its parent.
* A file is written under a temporary name. It gets its own only if that still has the expected stamp.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import glob
import os
import re
import socket
import stat
import sys
import time
import zlib
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import NamedTuple, Self

from xxhash import xxh3_128

from rpcnet._hosts.project import RESERVED, Project, is_within
from rpcnet._hosts.record_locks import RecordLocks

from .decisions import DIRECTORY, OTHER
from .link import RECORD_BYTES

MAX_FILES = 500_000
CHANGED = "it has changed while it was copied"
_LOCKED = "the script has locked it, as an open database does; close it first, or leave it out with exclude="
_SECOND, _TICK = 10**9, 11 * 10**6
_NO_LINK: int = getattr(os, "O_NOFOLLOW", 0) | getattr(os, "O_NONBLOCK", 0)  # opening a FIFO would wait
_AS_DIRECTORY: int = os.O_RDONLY | getattr(os, "O_DIRECTORY", 0)
_MEMORY_MOUNT = re.compile(rb"^\d+ \d+ (\d+):(\d+) .* - (?:tmpfs|ramfs) ", re.MULTILINE)
PARTIAL = re.compile(rf"{re.escape(RESERVED)}([0-9a-f]{{8}})-(\d{{1,9}})-[0-9a-f]{{12}}\.part")


class Scan(NamedTuple):
    """The content of a tree."""

    stamps: dict[str, str]
    others: list[str]
    """Links and special files."""


def stamp_of(status: os.stat_result) -> str:
    """Return what changes whenever a file does."""
    if stat.S_ISREG(status.st_mode):
        return f"{status.st_size} {status.st_mtime_ns} {status.st_ctime_ns} {status.st_ino}"
    return DIRECTORY if stat.S_ISDIR(status.st_mode) else OTHER


def size_of(stamp: str | None) -> int:
    """Return the size in a stamp; 0 unless it is that of a file."""
    return _field(stamp, 0)


def time_of(stamp: str | None) -> int:
    """Return the modification time in a stamp, in nanoseconds."""
    return _field(stamp, 1)


def _field(stamp: str | None, index: int) -> int:
    return int(stamp.split()[index]) if stamp and " " in stamp else 0


def _tick(stamp: str | None) -> int:
    changed = _field(stamp, 2)  # Lustre counts whole seconds, and FAT even ones
    return changed and _TICK + (0 if changed % _SECOND else _SECOND if changed % (2 * _SECOND) else 2 * _SECOND)


def let_a_tick_pass(stamps: Iterable[str | None]) -> None:
    """Wait until any further write changes these stamps."""
    time.sleep(max(map(_tick, stamps), default=0) / _SECOND)


def reason_of(error: OSError) -> str:
    """Return the text of an error, without the name of a temporary file."""
    return error.strerror or str(error)


class Tree:
    """The files of a project below a prefix, for one thread. Leaving its block closes the directory last used."""

    def __init__(self, project: Project, prefix: str = "") -> None:
        self._project, self._prefix = project, prefix
        self._opened: tuple[str, int] | None = None
        self._locks = RecordLocks()
        self._in_memory: set[str] = set()
        self._partial = f"{RESERVED}{_machine()}-{os.getpid()}-{os.urandom(6).hex()}.part"

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._opened is not None:
            os.close(self._opened[1])
            self._opened = None

    def _parent(self, name: str, *, creates: bool = False) -> tuple[int, str]:
        """Return a descriptor of the directory of a name, and its last part."""
        parent, _, last = name.rpartition("/")
        if name in self._project.roots:
            parent, last = name, "."
        if self._opened is None or self._opened[0] != parent:
            self.__exit__()
            self._opened = parent, self._open_directory(parent, creates=creates)
        return self._opened[1], last

    def _open_directory(self, name: str, *, creates: bool = False) -> int:
        root = "/" if self._prefix else next(each for each in self._project.roots if is_within(name, [each]))
        descriptor = os.open(self._prefix + root, _AS_DIRECTORY)
        for part in filter(None, name[len(root) :].split("/")):
            parent = descriptor
            try:
                if creates:
                    with contextlib.suppress(FileExistsError):
                        os.mkdir(part, dir_fd=parent)
                descriptor = os.open(part, _AS_DIRECTORY | _NO_LINK, dir_fd=parent)
            finally:
                os.close(parent)
        return descriptor

    # --- reading

    def stamp(self, name: str) -> str | None:
        """Return the stamp of a name; None if it is free, and ``OTHER`` if a file or a link is on the way to it."""
        try:
            parent, last = self._parent(name)
            return self._stamp_of(name, os.lstat(last, dir_fd=parent))
        except FileNotFoundError:
            return None
        except OSError as error:
            if error.errno in (errno.ENOTDIR, errno.ELOOP):
                return OTHER
            raise

    def _stamp_of(self, name: str, status: os.stat_result) -> str:
        if status.st_dev in _memory_devices() and stat.S_ISREG(status.st_mode):
            self._in_memory.add(name)
        return stamp_of(status)

    def is_in_memory(self, name: str) -> bool:
        """Return whether a file whose stamp was taken is on a tmpfs, where it can change and keep that stamp."""
        return name in self._in_memory

    def scan(self, digests: Callable[[str, str], set[str]]) -> Scan:
        """Return all mirrored names.

        Args:
            digests: returns those that a name is known to have had with a stamp.

        Raises:
            OSError: there are too many, or a directory cannot be read. Its files must not count as deleted.
        """
        found = Scan({}, [])
        for beside in {os.path.dirname(name): name for name in self._project.mirrored}.values():
            with contextlib.suppress(OSError):  # that is where a listed file is written
                for last in os.listdir(parent := self._parent(beside)[0]):
                    _remove_if_abandoned(last, parent)
        entries = [(name, self.stamp(name)) for name in self._project.mirrored]
        while entries:
            name, stamp = entries.pop()
            if stamp == OTHER:
                found.others.append(name)
            elif stamp is not None:
                found.stamps[name] = stamp
            if stamp == DIRECTORY:
                entries += self._entries(name, room=MAX_FILES - len(found.stamps) - len(found.others) - len(entries))
        for name in sorted(self._in_memory & found.stamps.keys()):
            found.stamps[name] = self._renewed(name, stamp := found.stamps[name], digests(name, stamp)) or stamp
        return found

    def _renewed(self, name: str, stamp: str, digests: set[str]) -> str | None:
        """Touch a file whose content has changed under its stamp, and return the stamp that it has then."""
        try:
            if not digests or digests == {self.digest(name, stamp)}:
                return stamp
            parent, last = self._parent(name)
            os.utime(last, dir_fd=parent, follow_symlinks=False)  # without times, it needs no ownership
        except OSError as error:
            if self.stamp(name) == stamp:
                raise OSError(f"{self._project.shown(name)} cannot be compared: {reason_of(error)}") from None
        return self.stamp(name)

    def _entries(self, directory: str, room: int) -> list[tuple[str, str]]:
        entries, has_patterns = [], bool(self._project.exclude)
        try:
            with (
                contextlib.suppress(FileNotFoundError),
                os.scandir(parent := self._parent(f"{directory}/.")[0]) as found,
            ):
                for entry in found:
                    name = f"{directory}/{entry.name}"
                    try:
                        stamp = self._stamp_of(name, entry.stat(follow_symlinks=False))
                    except FileNotFoundError:
                        continue
                    if (has_patterns or entry.name[0] in "._") and self._project.skips(
                        name, is_directory=stamp == DIRECTORY
                    ):
                        _remove_if_abandoned(entry.name, parent)
                        continue
                    entries.append((name, stamp))
                    if len(entries) > room:
                        break
        except OSError as error:
            raise OSError(f"{self._project.shown(directory)} cannot be listed: {reason_of(error)}") from None
        if len(entries) > room:
            problem = f"with {self._project.shown(directory)}, there are more than {MAX_FILES:,} files and directories"
            raise OSError(f"{problem}; list fewer paths, use exclude=, or pack small files into archives")
        return entries

    def mode(self, name: str) -> int:
        parent, last = self._parent(name)
        return os.lstat(last, dir_fd=parent).st_mode & 0o777

    def read(self, name: str, stamp: str) -> Iterator[bytes]:
        """Yield the permissions of a file as text, and then its blocks. Raise ``OSError`` unless it keeps a stamp."""
        try:
            parent, last = self._parent(name)
            if not self._prefix and self._locks.is_locked(os.lstat(last, dir_fd=parent)):
                raise OSError(_LOCKED)
            descriptor = os.open(last, os.O_RDONLY | _NO_LINK, dir_fd=parent)
        except FileNotFoundError:
            raise OSError(CHANGED) from None
        try:
            if not self.is_in_memory(name) and self.is_being_written(name):
                with contextlib.suppress(OSError):  # not every file system can
                    os.fsync(descriptor)
            if stamp_of(status := os.fstat(descriptor)) != stamp:
                raise OSError(CHANGED)
            yield b"%d" % (status.st_mode & 0o777)
            left = status.st_size
            while left and (block := os.read(descriptor, min(left, RECORD_BYTES))):
                left -= len(block)
                yield block
            if left or stamp_of(os.fstat(descriptor)) != stamp:
                raise OSError(CHANGED)
        finally:
            (os.close if self._prefix else self._locks.close)(descriptor)

    def digest(self, name: str, stamp: str) -> str:
        if stamp in (DIRECTORY, OTHER):
            return stamp
        digest, blocks = xxh3_128(), self.read(name, stamp)
        next(blocks)
        for block in blocks:
            digest.update(block)
        return digest.hexdigest()

    # --- writing

    def is_being_written(self, name: str) -> bool:
        """Return whether a process has a file open for writing. Replacing it would lose all further writes."""
        return self._prefix + name in self._open_for_writing

    @functools.cached_property
    def _open_for_writing(self) -> set[str]:
        found = set()
        for descriptor in glob.iglob("/proc/[0-9]*/fd/*"):
            with contextlib.suppress(OSError):
                if os.lstat(descriptor).st_mode & stat.S_IWUSR:
                    found.add(os.readlink(descriptor))
        return found

    def make_directory(self, name: str, mode: int = 0o777) -> None:
        parent, last = self._parent(name, creates=True)
        with contextlib.suppress(FileExistsError):
            os.mkdir(last, mode & 0o777 | stat.S_IRWXU, dir_fd=parent)
        os.close(os.open(last, _AS_DIRECTORY | _NO_LINK, dir_fd=parent))

    def write(self, name: str, blocks: Iterable[memoryview], mode: int, modified: int, *, replaces: str | None) -> str:
        """Store a file in place of the one with a stamp, or under a free name, and return its stamp."""
        parent, last = self._parent(name, creates=True)
        descriptor = os.open(self._partial, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode, dir_fd=parent)
        try:
            try:
                self._set_permissions(descriptor, mode, None if replaces is None else os.lstat(last, dir_fd=parent))
                for block in blocks:
                    rest = block
                    while rest:
                        rest = rest[os.write(descriptor, rest) :]
                os.utime(descriptor, ns=(time.time_ns(), modified))
                written = os.fstat(descriptor)
            finally:
                os.close(descriptor)  # NFS reports a full disk only now
            self._publish(name, replaces)
        finally:
            with contextlib.suppress(FileNotFoundError):
                os.unlink(self._partial, dir_fd=parent)
        status = os.lstat(last, dir_fd=parent)  # the new name has changed its stamp, and so may another program have
        is_same = (status.st_size, status.st_mtime_ns) == (written.st_size, written.st_mtime_ns)
        return stamp_of(status if is_same else written)

    def _set_permissions(self, descriptor: int, mode: int, old: os.stat_result | None) -> None:
        """Give a host's file the script's permissions. One of the script keeps its own, as if a task had opened it."""
        if sys.platform != "win32":
            try:
                if self._prefix:
                    os.fchmod(descriptor, mode | stat.S_IRUSR)
                elif old is not None:
                    os.fchmod(descriptor, old.st_mode & 0o707)
                    os.fchown(descriptor, -1, old.st_gid)
                    os.fchmod(descriptor, old.st_mode & 0o777)
                    os.fchown(descriptor, old.st_uid, -1)
            except OSError:  # the user may not, or the file system has no permissions
                pass

    def _publish(self, name: str, replaces: str | None) -> None:
        parent, last = self._parent(name)
        if replaces is None:
            with contextlib.suppress(OSError):  # the name is taken, or the file system has no hard links
                os.link(self._partial, last, src_dir_fd=parent, dst_dir_fd=parent)
                return
        if self.stamp(name) != replaces:
            raise OSError(CHANGED)
        os.rename(self._partial, last, src_dir_fd=parent, dst_dir_fd=parent)

    def touch(self, name: str, modified: int | None = None, mode: int | None = None) -> str:
        """Set the time of a file and perhaps its permissions, and return its stamp."""
        parent, last = self._parent(name)
        if mode is not None:
            os.chmod(last, mode | stat.S_IRUSR, dir_fd=parent)
        now = time.time_ns()
        os.utime(last, ns=(now, now if modified is None else modified), dir_fd=parent, follow_symlinks=False)
        return stamp_of(os.lstat(last, dir_fd=parent))

    def remove(self, name: str, stamp: str) -> None:
        """Remove a file or an empty directory. Only hosts do this."""
        parent, last = self._parent(name)
        (os.rmdir if stamp == DIRECTORY else os.unlink)(last, dir_fd=parent)


@functools.cache
def _memory_devices() -> set[int]:
    if sys.platform == "linux":
        with contextlib.suppress(OSError):
            mounts = _MEMORY_MOUNT.findall(Path("/proc/self/mountinfo").read_bytes())
            return {os.makedev(int(major), int(minor)) for major, minor in mounts}
    return set()


def _machine() -> str:
    return f"{zlib.crc32(os.fsencode(socket.gethostname())):08x}"


def _remove_if_abandoned(name: str, parent: int) -> None:
    """Remove the temporary file of a process that was killed. The other side still has the original."""
    if (found := PARTIAL.fullmatch(name)) and found[1] == _machine():
        with contextlib.suppress(OSError):
            try:
                os.kill(int(found[2]), 0)
            except ProcessLookupError:
                os.unlink(name, dir_fd=parent)
