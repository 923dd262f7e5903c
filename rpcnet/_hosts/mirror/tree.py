"""Reads and writes the mirrored files of one machine, safely against programs that change them at the same time.

The mirror keeps files equal on the machine of the user's *script*, and on the *hosts* that run its tasks. A *name* is
the absolute path of a file on the script's machine. On a host, the file is at the same path below a *prefix*; on the
script's machine, the prefix is empty.

A *stamp* is a string that summarizes a file's ``stat`` (``stamps.py``). The caller first takes the stamp of a name,
decides what to do, and passes that stamp to the method that reads or writes. If the file no longer has the stamp, the
method raises ``Refused(CHANGED)``, which is an ``OSError``. A *digest* is a hash of a file's content.

The rules of this file:

* Below the root of the project, only the symbolic links that ``mirror=`` lists are followed. To ensure that, each
  directory is opened from its parent, without following links.
* A file is written as a *draft*, which gets its name when it is complete. Only :meth:`Tree.append` writes into the
  existing file. A name is only changed if it still has the expected stamp.
* A virtual environment is not mirrored, unless ``mirror=`` lists it.
* If a file grows while it is read, like a log, only the length in its stamp is read.
* A write through a memory map only changes the stamp if the page was clean, that is, already on the disk. So an open
  file is flushed before it is read. A tmpfs has no clean pages, so there :meth:`Tree.renew` compares the contents.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import os
import shutil
import stat
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple, Self, TypeAlias

from xxhash import xxh3_128

from rpcnet._hosts.project import ENVIRONMENT_MARKS, Project, is_within
from rpcnet._hosts.record_locks import RecordLocks

from . import system
from .drafts import Draft, remove_if_abandoned
from .failures import CHANGED, Cause, Failure, Refused, failure_of
from .link import RECORD_BYTES
from .stamps import DIRECTORY, OTHER, Stamp

MAX_FILES = 500_000
_LOCKED = Failure(
    Cause.LOCKED, "the script has locked it, as an open database does; close it first, or leave it out with exclude="
)
NO_LINK: int = getattr(os, "O_NOFOLLOW", 0) | getattr(os, "O_NONBLOCK", 0)  # opening a FIFO would wait
_AS_DIRECTORY: int = os.O_RDONLY | getattr(os, "O_DIRECTORY", 0)
_BLOCKED = (errno.ENOTDIR, errno.ELOOP)
"""The errors that mean that a parent of a name is a file or a link."""
_replacing = threading.Lock()
"""Held from the check of a stamp to the change of that name, because each host's files arrive in their own thread."""

Digests: TypeAlias = Callable[[str, Stamp], set[str]]
"""Returns the digests that a name is known to have had with a stamp."""


class Attributes(NamedTuple):
    """What a file gets beside its content."""

    modified: int
    """The modification time, in nanoseconds."""
    mode: int
    is_mode_chosen: bool = True
    """Whether a user or a task has set the mode. If not, a new file obeys the umask, and an old file keeps its mode."""


class Old(NamedTuple):
    """The version that a change replaces or removes."""

    stamp: Stamp
    copy: str | None = None
    """A free path at which the old version must be kept; None to discard it."""


class Tree:
    """The files of a project below a prefix, for one thread.

    Files are reached through a descriptor of their directory. The tree keeps one such descriptor open, for the
    directory that it has used last, so use it in a ``with`` block. :meth:`_parent` and :meth:`descriptor_of` lend that
    descriptor, and close it when they are asked for another directory. ``__exit__`` only closes it too, and the tree
    remains usable.

    Args:
        project: the script's project.
        prefix: the directory below which a host has the files. It is empty on the script's machine, so the test
            ``if self._prefix`` means "on a host" throughout this class.
    """

    def __init__(self, project: Project, prefix: str = "") -> None:
        self.project = project
        self._prefix = prefix
        self._followed = {} if prefix else project.followed
        """The real path of each link that ``mirror=`` lists. A host has ordinary files and directories instead."""
        self._opened: tuple[str, int] | None = None
        """The path and the descriptor of the directory that was last used. ``__exit__`` closes it."""
        self._locks = RecordLocks()
        self._in_memory: set[str] = set()
        """The files on a tmpfs whose stamps have been taken."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._opened is not None:
            os.close(self._opened[1])
            self._opened = None

    def path_of(self, name: str) -> str:
        """Return the real path of a name on this machine."""
        if self._followed and (link := self.project.link_above(name)):
            return self._followed[link] + name[len(link) :]
        return self._prefix + name

    def _parent(self, name: str, *, creates: bool = False) -> tuple[int, str]:
        """Return a descriptor of the directory that contains a name, and the last part of the name.

        The caller must not close the descriptor. With ``creates``, missing directories are created.
        """
        parent, _, last = self.path_of(name).rpartition("/")
        if name in self.project.roots:  # The parent of a root is outside the project, so a root is "." in itself.
            parent = self.path_of(name)
            last = "."
        if self._opened is None or self._opened[0] != parent:
            self.__exit__()  # Close the previous directory.
            self._opened = parent, self._open_directory(parent, creates=creates)
        return self._opened[1], last

    def _open_directory(self, path: str, *, creates: bool) -> int:
        """Open a directory part by part from its root, without following links. Optionally create the missing parts."""
        # The target of a followed link may be outside the project, so the directory above it counts as a root too.
        roots = [*self.project.roots, *map(os.path.dirname, self._followed.values())]
        root = self._prefix or next(candidate for candidate in roots if is_within(path, [candidate]))
        descriptor = os.open(root, _AS_DIRECTORY)
        for part in filter(None, path[len(root) :].split("/")):
            parent = descriptor
            try:
                if creates:
                    with contextlib.suppress(FileExistsError):
                        os.mkdir(part, dir_fd=parent)
                descriptor = os.open(part, _AS_DIRECTORY | NO_LINK, dir_fd=parent)
            finally:
                os.close(parent)
        return descriptor

    def descriptor_of(self, directory: str) -> int:
        """Return a descriptor of a directory, which is valid until the next call of any method."""
        return self._parent(f"{directory}/.")[0]  # The parent of `directory/.` is the directory itself.

    # --- looking

    def stamp(self, name: str, *, if_blocked: Stamp | None = None) -> Stamp | None:
        """Return the stamp of a name; None if it is free, and ``if_blocked`` if a parent is a file or a link."""
        try:
            parent, last = self._parent(name)
            return self._stamp_of(name, os.lstat(last, dir_fd=parent))
        except FileNotFoundError:
            return None
        except OSError as error:
            if error.errno in _BLOCKED:
                return if_blocked
            raise

    def _stamp_of(self, name: str, status: os.stat_result) -> Stamp:
        if stat.S_ISLNK(status.st_mode):
            return self._stamp_of_link(name)
        if system.is_in_memory(status.st_dev) and stat.S_ISREG(status.st_mode):
            self._in_memory.add(name)
        return Stamp.of(status)

    def _stamp_of_link(self, name: str) -> Stamp:
        """Return the stamp of a symbolic link; ``OTHER`` if the link is not mirrored, because of where it leads."""
        if name in self._followed:  # A listed link stands for its target.
            return Stamp.of(os.lstat(self._followed[name]))
        parent, last = self._parent(name)
        try:
            target = os.readlink(last, dir_fd=parent).removeprefix(self._prefix)
        except OSError as error:
            if error.errno == errno.EINVAL:  # Something that is not a link has just replaced it.
                return Stamp.of(os.lstat(last, dir_fd=parent))
            raise
        return Stamp.of_link(target) if self.project.carries_link(name, target) else OTHER

    def is_in_memory(self, name: str) -> bool:
        """Return whether a file whose stamp was taken is on a tmpfs, where it can change and keep that stamp."""
        return name in self._in_memory

    def scan(self, tops: Iterable[str], on_directory: Callable[[str, int], object] | None = None) -> dict[str, Stamp]:
        """Return the stamps of some mirrored names, and of all that is below them.

        Args:
            tops: where to begin.
            on_directory: gets the name and a descriptor of each directory before that is listed.

        Raises:
            OSError: there are too many files, or a directory cannot be read. Skipping such a directory would make its
                files count as deleted.
        """
        stamps = {name: stamp for name in tops if (stamp := self.stamp(name)) is not None}
        directories = [name for name, stamp in stamps.items() if stamp.is_directory]
        while directories:
            directory = directories.pop()
            try:
                if self.is_environment(directory):
                    stamps.pop(directory, None)
                    continue
                self.__exit__()  # Close the cached descriptor, because its directory may have moved since.
                if on_directory is not None:
                    on_directory(directory, self.descriptor_of(directory))
                directories += self._list(directory, stamps)
            except OSError as error:
                # A directory that has vanished or was replaced during the scan is skipped.
                if (failure := failure_of(error)).cause is not Cause.CHANGED:
                    raise OSError(f"{self.project.shown(directory)} cannot be listed: {failure.text}") from None
            if len(stamps) > MAX_FILES:
                raise OSError(
                    f"with {self.project.shown(directory)}, there are more than {MAX_FILES:,} files and directories; "
                    "list fewer paths, use exclude=, or pack small files into archives"
                )
        return stamps

    def is_environment(self, directory: str) -> bool:
        """Return whether a directory is a virtual or a conda environment, and ``mirror=`` does not list it."""
        path = self.path_of(directory)
        is_marked = any(os.access(f"{path}/{mark}", os.F_OK) for mark in ENVIRONMENT_MARKS)
        return is_marked and directory not in self.project.mirrored

    def _list(self, directory: str, stamps: dict[str, Stamp]) -> list[str]:
        """Add the entries of a directory to a scan, and return the directories among them."""
        directories = []
        has_patterns = bool(self.project.exclude)
        with os.scandir(parent := self.descriptor_of(directory)) as entries:
            for entry in entries:
                name = f"{directory}/{entry.name}"
                try:
                    stamp = self._stamp_of(name, entry.stat(follow_symlinks=False))
                except FileNotFoundError:
                    continue
                is_directory = stamp.is_directory
                # The fast path: without patterns, only `__pycache__` and rpcnet's own hidden files are skipped.
                may_be_skipped = has_patterns or entry.name[0] in "._"
                if may_be_skipped and self.project.skips(name, is_directory=is_directory):
                    remove_if_abandoned(entry.name, parent)  # It may be the draft of a process that was killed.
                    continue
                stamps[name] = stamp
                if is_directory:
                    directories.append(name)
                if len(stamps) > MAX_FILES:
                    break  # `scan` raises the error.
        return directories

    def remove_drafts_of_listed_files(self) -> None:
        """Remove the abandoned drafts that no scan meets, because they are beside the mirrored paths."""
        one_in_each_directory = {os.path.dirname(name): name for name in self.project.mirrored}
        for name in one_in_each_directory.values():
            with contextlib.suppress(OSError):
                parent, _ = self._parent(name)
                for last in os.listdir(parent):
                    remove_if_abandoned(last, parent)

    def renew(self, stamps: dict[str, Stamp], digests: Digests) -> None:
        """Touch the files of a tmpfs whose contents have changed although their stamps have not. Update ``stamps``.

        A touched file has a new stamp, so the rest of the mirror then notices the change in the usual way.
        ``digests`` returns the digests that a name is known to have had with a stamp. A file with no known digest is
        skipped, and any other file is touched unless its present digest is the only known one.
        """
        for name in sorted(self._in_memory):
            if (stamp := stamps.get(name)) is None or not (known := digests(name, stamp)):
                continue
            try:
                if known == {self.digest(name, stamp)}:
                    continue
                self._expect(name, stamp)
                parent, last = self._parent(name)
                os.utime(last, dir_fd=parent, follow_symlinks=False)  # without times, it needs no ownership
            except OSError as error:
                # If the stamp has changed meanwhile, the error does not matter: the change will be noticed anyway.
                if self.stamp(name) == stamp:
                    raise OSError(f"{self.project.shown(name)} cannot be compared: {failure_of(error).text}") from None
            stamps[name] = self.stamp(name) or stamp

    def mode(self, name: str) -> int:
        parent, last = self._parent(name)
        return os.lstat(last, dir_fd=parent).st_mode & 0o777

    def is_renamed(self, directory: str) -> bool:
        """Return whether a directory may have been renamed since its last entry was added.

        A rename advances the change time of a directory, but not its modification time. So does ``chmod``.
        """
        with contextlib.suppress(OSError):
            parent, last = self._parent(directory)
            status = os.lstat(last, dir_fd=parent)
            return status.st_ctime_ns > status.st_mtime_ns
        return False

    def is_being_written(self, name: str) -> bool:
        """Return whether a process has a file open for writing. Each ``Tree`` lists the open files only once."""
        return self.path_of(name) in self._open_for_writing

    def stamp_if_closed(self, name: str) -> Stamp | None:
        """On a host: return the stamp of a regular file, or None if a process has it open for writing."""
        descriptor = self._open(name)
        try:
            has_writer = system.has_writer(descriptor)
            stamp = Stamp.of(os.fstat(descriptor))
        finally:
            os.close(descriptor)
        if not stamp.is_file:
            raise Refused(CHANGED)
        if has_writer is None:  # The system cannot tell from the descriptor.
            has_writer = self.is_being_written(name)
        return None if has_writer else stamp

    @functools.cached_property
    def _open_for_writing(self) -> dict[str, bool]:
        """The paths that any process has open for writing, each with whether it is open for reading too."""
        return system.files_open_for_writing()

    # --- reading

    def _open(self, name: str) -> int:
        parent, last = self._parent(name)
        return os.open(last, os.O_RDONLY | NO_LINK, dir_fd=parent)

    def _close(self, descriptor: int) -> None:
        """Close a file. In the script, that must not release a lock that the user's program holds on the file."""
        if self._prefix:
            os.close(descriptor)
        else:
            self._locks.close(descriptor)

    def read(self, name: str, stamp: Stamp, *, may_grow: bool = True) -> Iterator[bytes]:
        """Yield a file in four stages: its mode as decimal text, its blocks, one empty block, and its digest.

        Raises:
            OSError: the file no longer has the stamp. With ``may_grow``, a file that was only appended to is accepted.
        """
        if not self._prefix:
            # On the script's machine, the user's program may be using the file right now.
            parent, last = self._parent(name)
            if self._locks.is_locked(os.lstat(last, dir_fd=parent)):
                raise Refused(_LOCKED)
            self.clean_pages(name)
        descriptor = self._open(name)
        try:
            status = os.fstat(descriptor)
            # The file is checked before and after it is read. `_has_grown` itself raises for any change but growth.
            if _has_grown(status, stamp) and not may_grow:
                raise Refused(CHANGED)
            yield b"%d" % (status.st_mode & 0o777)
            digest = xxh3_128()
            for block in _blocks(descriptor, stamp.size):
                digest.update(block)
                yield block
            if _has_grown(os.fstat(descriptor), stamp):
                if not may_grow:
                    raise Refused(CHANGED)
                # The file is longer by now. That is only acceptable if the part that was read is still the same.
                _expect_beginning(descriptor, stamp.size, digest.digest())
        finally:
            self._close(descriptor)
        yield b""
        yield digest.hexdigest().encode()

    def digest(self, name: str, stamp: Stamp, *, may_grow: bool = True) -> str:
        """Return the hash of a file's content, ``DIRECTORY`` for a directory, or the stamp of anything else."""
        if stamp.is_file:
            [digest] = deque(self.read(name, stamp, may_grow=may_grow), maxlen=1)  # keeps only the last item
            return digest.decode()
        return DIRECTORY if stamp.is_directory else stamp

    def content(self, name: str, size: int) -> bytes:
        """On a host: return up to ``size`` bytes of a file, even if it changes meanwhile."""
        with open(self._open(name), "rb") as file:
            return file.read(size)

    def clean_pages(self, name: str) -> None:
        """Flush a file that may be mapped into memory, so that the next write through the map changes its stamp."""
        is_open_read_write = self._open_for_writing.get(self.path_of(name), False)
        if not is_open_read_write:
            # A writable map needs a descriptor that is open for both reading and writing. A log, for example, is only
            # open for writing, so it cannot be mapped, and flushing it would only delay tasks.
            return
        with contextlib.suppress(OSError):  # not every file system can
            descriptor = self._open(name)
            try:
                os.fsync(descriptor)
            finally:
                self._close(descriptor)

    # --- writing

    def make_directory(self, name: str, mode: int, *, is_mode_chosen: bool = True) -> Stamp:
        """Create a directory unless it exists, and return its stamp. Its owner always gets all rights, to fill it."""
        mode = mode & 0o777 | stat.S_IRWXU
        parent, last = self._parent(name, creates=True)
        with contextlib.suppress(FileExistsError):
            os.mkdir(last, mode, dir_fd=parent)
        descriptor = os.open(last, _AS_DIRECTORY | NO_LINK, dir_fd=parent)
        try:
            if is_mode_chosen:
                # Keep the setgid and sticky bits that the directory has, for example from its parent.
                _set_mode(descriptor, mode | os.fstat(descriptor).st_mode & (stat.S_ISGID | stat.S_ISVTX))
            return Stamp.of(os.fstat(descriptor))
        finally:
            os.close(descriptor)

    def write(self, name: str, blocks: Iterable[memoryview], attributes: Attributes, old: Old | None) -> Stamp:
        """Store a file, and return its stamp. ``old`` is the version to replace; None if the name must be free."""
        with self.draft_beside(name) as draft:
            self.fill(draft, name, blocks, attributes)
            return self.publish(draft, name, old)

    def draft_beside(self, name: str) -> Draft:
        """Return an empty draft for a name, or for any name below it. The directories above the name are created."""
        self._parent(name, creates=True)
        # On a host, the draft is made beside the whole tree, where no task sees it. Otherwise it is beside the name.
        directory = os.path.dirname(self._prefix or self.path_of(name))
        return Draft(directory, is_on_host=bool(self._prefix))

    def fill(self, draft: Draft, name: str, blocks: Iterable[memoryview], attributes: Attributes) -> None:
        """Write the content and the attributes into the draft that will get this name."""
        descriptor = draft.open(attributes.mode)
        try:
            if not self._prefix:
                with contextlib.suppress(FileNotFoundError):
                    _inherit_permissions(descriptor, os.lstat(self.path_of(name)))
            if attributes.is_mode_chosen:
                _set_mode(descriptor, attributes.mode | stat.S_IRUSR)
            draft.fill(descriptor, blocks)
            os.utime(descriptor, ns=(time.time_ns(), attributes.modified))
            draft.written = os.fstat(descriptor)
        finally:
            os.close(descriptor)  # NFS reports a full disk only now

    def publish(self, draft: Draft, name: str, old: Old | None) -> Stamp:
        """Give a filled draft its name, and return its stamp."""
        self._parent(name, creates=True)
        self._give_name(draft, name, old)
        return self.stamp_of_published(draft, name)

    def publish_directory(self, draft: Draft, name: str) -> None:
        """Give the draft of a directory a name that must be free."""
        parent, last = self._parent(name)
        with _replacing:
            self._expect(name, None)  # A rename would replace an empty directory.
            draft.replace(parent, last)

    def stamp_of_published(self, draft: Draft, name: str) -> Stamp:
        """Close the draft of a file that has just got its name, and return the stamp of that file."""
        draft.close()
        # Naming the file has changed its change time, so take a new stamp. But if another program has already modified
        # the file, return the draft's stamp, so that this modification is noticed as a change.
        with contextlib.suppress(FileNotFoundError, NotADirectoryError):
            parent, last = self._parent(name)
            status = os.lstat(last, dir_fd=parent)
            if _without_change_time(status) == _without_change_time(draft.written):
                return Stamp.of(status)
        return Stamp.of(draft.written)

    def append(self, name: str, stamp: Stamp, end: bytes, modified: int) -> Stamp:
        """On a host: append to a file that must have the given stamp, and return its new stamp."""
        parent, last = self._parent(name)
        descriptor = os.open(last, os.O_WRONLY | os.O_APPEND | NO_LINK, dir_fd=parent)
        try:
            before = os.fstat(descriptor)
            # If the file has a second hard link here, the script has two separate files, and only one of them has
            # grown. Appending would change both.
            if Stamp.of(before) != stamp or before.st_nlink > 1:
                raise Refused(CHANGED)
            written = 0
            with contextlib.suppress(OSError):
                written = os.write(descriptor, end)
            if os.fstat(descriptor).st_size != stamp.size + written:
                raise Refused(CHANGED)  # A task has written too, so this is a conflict.
            if written < len(end):
                # The disk may be full. Undo the partial write, which would look like the work of a task.
                os.ftruncate(descriptor, stamp.size)
                os.utime(descriptor, ns=(before.st_atime_ns, stamp.modified))
                raise OSError("it cannot grow")
            os.utime(descriptor, ns=(time.time_ns(), modified))
            after = Stamp.of(os.fstat(descriptor))
        finally:
            os.close(descriptor)
        if after.size != stamp.size + written:  # A task has written just now, and the new stamp would hide that.
            raise Refused(CHANGED)
        return after

    def write_link(self, name: str, target: str, old: Old | None) -> Stamp:
        """Store a symbolic link, like :meth:`write`. An absolute target gets the prefix, so it leads into this tree."""
        with self.draft_beside(name) as draft:
            draft.make_link(self._prefix + target if target.startswith("/") else target)
            self._give_name(draft, name, old)
        return Stamp.of_link(target)

    def _give_name(self, draft: Draft, name: str, old: Old | None) -> None:
        """Give a draft a name that must be free, or must have the version ``old``."""
        parent, last = self._parent(name)
        if old is None:
            with contextlib.suppress(OSError):
                draft.take_free_name(parent, last)
                return
            # That has failed, because the name is taken or the file system has no hard links. In the first case,
            # `_give_up` raises below. In the second case, the draft gets the free name through `replace`.
        with _replacing:
            self._give_up(name, old)
            draft.replace(parent, last)

    def remove(self, name: str, old: Old) -> None:
        """Remove a file, a link, or a directory that holds nothing but bytecode."""
        if old.stamp.is_directory:
            shutil.rmtree("__pycache__", ignore_errors=True, dir_fd=self.descriptor_of(name))
        # This comes second, because `descriptor_of` closes the descriptor of the previous directory.
        parent, last = self._parent(name)
        if old.stamp.is_directory:
            os.rmdir(last, dir_fd=parent)
            return
        with _replacing:
            self._give_up(name, old)
            os.unlink(last, dir_fd=parent)

    def _give_up(self, name: str, old: Old | None) -> None:
        """Prepare to replace or remove a name, which this method itself leaves as it is.

        Raise ``Refused(CHANGED)`` unless the name still has the version ``old``, or is free if ``old`` is None. Then
        keep that version at ``old.copy``, if that is given.
        """
        self._expect(name, None if old is None else old.stamp)
        if old is None or old.copy is None:
            return
        parent, last = self._parent(name)
        try:
            os.link(last, old.copy, src_dir_fd=parent, follow_symlinks=False)
        except OSError:  # The copy is on another disk, or the file system has no hard links.
            try:
                shutil.copy2(self.path_of(name), old.copy, follow_symlinks=False)
                self._expect(name, old.stamp)
            except OSError:
                with contextlib.suppress(OSError):
                    os.unlink(old.copy)
                raise

    def _expect(self, name: str, stamp: Stamp | None) -> None:
        """Raise ``Refused(CHANGED)`` unless a name has the given stamp. None means that the name must be free."""
        if self.stamp(name) != stamp:
            raise Refused(CHANGED)

    def touch(self, name: str, stamp: Stamp, attributes: Attributes) -> Stamp:
        """Change the time and the mode of a file that must have the given stamp, and return its new stamp."""
        descriptor = self._open(name)
        try:
            if Stamp.of(os.fstat(descriptor)) != stamp:
                raise Refused(CHANGED)
            if attributes.is_mode_chosen:
                _set_mode(descriptor, attributes.mode & 0o777 | stat.S_IRUSR)
            with contextlib.suppress(PermissionError):  # it belongs to another user
                os.utime(descriptor, ns=(time.time_ns(), attributes.modified))
            touched = Stamp.of(os.fstat(descriptor))
        finally:
            self._close(descriptor)
        if touched.size != stamp.size:  # Another program has written just now, and the new stamp would hide that.
            raise Refused(CHANGED)
        return touched


def _blocks(descriptor: int, size: int) -> Iterator[bytes]:
    """Read exactly ``size`` bytes in blocks, and raise ``Refused(CHANGED)`` if the file is shorter."""
    while size:
        if not (block := os.read(descriptor, min(size, RECORD_BYTES))):
            raise Refused(CHANGED)
        size -= len(block)
        yield block


def _has_grown(status: os.stat_result, stamp: Stamp) -> bool:
    """Return whether a file is longer than its stamp says. Raise ``OSError`` if it has changed in another way."""
    now = Stamp.of(status)
    if now == stamp:
        return False
    if now.inode == stamp.inode and now.size > stamp.size:
        return True
    raise Refused(CHANGED)


def _expect_beginning(descriptor: int, size: int, expected: bytes) -> None:
    """Raise unless a file still begins with what was read, so that it was appended to and not rewritten meanwhile."""
    os.lseek(descriptor, 0, os.SEEK_SET)
    digest = xxh3_128()
    for block in _blocks(descriptor, size):
        digest.update(block)
    if digest.digest() != expected:
        raise Refused(CHANGED)


def _without_change_time(status: os.stat_result) -> tuple[int, ...]:
    return status.st_size, status.st_mtime_ns, status.st_mode, status.st_ino


def _set_mode(descriptor: int, mode: int) -> None:
    if sys.platform != "win32":
        with contextlib.suppress(OSError):  # The user may not, or the file system has no permissions.
            os.fchmod(descriptor, mode)


def _inherit_permissions(descriptor: int, old: os.stat_result) -> None:
    """Give a file the owner and the mode of the file that it replaces, as if a task had overwritten that file."""
    if sys.platform != "win32" and stat.S_ISREG(old.st_mode):
        with contextlib.suppress(OSError):
            # Give the group no rights until it is the right group. The user may not be allowed to change that.
            os.fchmod(descriptor, old.st_mode & 0o707)
            os.fchown(descriptor, -1, old.st_gid)
            os.fchmod(descriptor, old.st_mode & 0o777)
            os.fchown(descriptor, old.st_uid, -1)
