"""Finds the mirrored files that may have changed: with inotify where that works, and otherwise with a full scan.

Both the user's *script* and each *host* that runs its tasks have a feed. Each call of :meth:`Feed.look` returns the
*stamps* (summaries of ``stat``) of the files that may have changed since the previous call, by *name*, which is the
path on the script's machine. On a host, the feed also watches the *bell*, a directory that a worker process touches at
the end of each chunk of tasks. A file that was created after the last touch is *newborn*: it belongs to a task that is
still running.

A look either *scans* all files, or *follows* the events of inotify, and examines only the names in them. Reading an
event removes it from the queue of Linux, and three methods read events:

* ``look`` reads them at its start, and uses them.
* ``_note_late_births`` reads them on a host at the end of a look that follows events.
* ``deletions`` reads them on a host between two looks.

The last two keep their events in ``_late_events``, so that the next look gets them too.

The rules of this file:

* Linux queues an event before the system call returns. So reading the events once after a task finds all its changes.
* An event only says where to look. The stamps say what has changed.
* A directory is watched before it is listed, so no change falls between the two. A directory that is new or has moved
  is scanned.
* The paths that ``mirror=`` lists are examined in every look, because nothing watches the directories above them.
* After the queue of events has overflowed, the next look scans. On a network file system, or when the user has run out
  of watches, every look scans.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import sys
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from rpcnet._hosts.project import parents_of

from . import system
from .stamps import Stamp
from .tree import Digests, Tree

try:  # Import this on any system: with install=True, a Linux host only gets the packages that the script has imported.
    from inotify_simple import INotify
except ImportError:
    INotify = None

# From inotify(7). Plain numbers are several times quicker than the library's enum.
_MODIFY = 0x2
_ATTRIB = 0x4
_CLOSE_WRITE = 0x8
_MOVED_FROM = 0x40
_MOVED_TO = 0x80
_CREATE = 0x100
_DELETE = 0x200
_OVERFLOW = 0x4000
_IGNORED = 0x8000
_EXCL_UNLINK = 0x4000000
_IS_DIRECTORY = 0x40000000
_WATCHED = _MODIFY | _ATTRIB | _CLOSE_WRITE | _MOVED_FROM | _MOVED_TO | _CREATE | _DELETE | _EXCL_UNLINK
_MAX_LATE_EVENTS = 16_384
"""As many as Linux queues by default."""
_MAX_DELETIONS = 10_000
"""How many deleted names a host remembers."""


class Sight(NamedTuple):
    """What one look has found."""

    stamps: dict[str, Stamp]
    """The stamps of the names that may have changed, and that exist."""
    names: Collection[str] | None = None
    """The names that were examined; None after a full scan."""
    moved: Collection[str] = ()
    """Directories that were moved away. There are no events for their content."""

    def missing(self, known: Mapping[str, object]) -> set[str]:
        """Return the known names that this look has covered but not found, so they have been deleted."""
        if self.names is None:
            return known.keys() - self.stamps.keys()
        # The look has covered the names that it has examined, and everything in a directory that was moved away.
        covered = {name for name in self.names if name in known}
        if moved_prefixes := tuple(f"{name}/" for name in self.moved if name in known):
            covered.update(name for name in list(known) if name.startswith(moved_prefixes))
        return covered - self.stamps.keys()


class Feed:
    """The changes of one tree, for one thread at a time.

    Args:
        bell: on a host, the directory that a worker process touches at the end of each chunk.
    """

    def __init__(self, bell: str | None = None) -> None:
        self._inotify: Any = None
        self._bell: int | None = None
        """The number of the bell's watch; None in the script, and on a host where inotify could not be set up."""
        self._directories: dict[int, str] = {}
        """The watched directories, by the numbers of their watches."""
        self._tops: dict[str, int | None] = {}
        """The watch of each *top*, a path that ``mirror=`` lists; None if the path is not a watched directory."""
        self._newborn: set[str] = set()
        """On a host: the files and directories that were created since the bell was last touched."""
        self._closed: set[str] = set()
        """On a host: the names that were open for writing, and were closed since the bell was last touched."""
        self.finished: set[str] = set()
        """On a host: the names that were closed like that before the bell was touched, so a result may need them."""
        self._deletions: dict[str, None] = {}
        """On a host: the latest names that were deleted or renamed, as an ordered set with the oldest first.

        A scratch file that a task creates and deletes leaves no stamp. This is how ``changes.py`` still learns of it.
        """
        self._late_events: list[Any] = []
        """The events that were read during or after the last look. They belong to the next look."""
        self._needs_scan = True
        """Whether events may have been missed, so that the next look must scan."""
        if sys.platform == "linux" and INotify is not None:
            try:
                self._inotify = INotify()
                if bell is not None:
                    self._bell = self._inotify.add_watch(bell, _ATTRIB)
            except OSError:  # The user has too many instances or watches.
                self.close()

    @property
    def has_events(self) -> bool:
        """Whether inotify is in use. If it is not, every look is a full scan."""
        return self._inotify is not None

    def close(self) -> None:
        """Stop using inotify. The feed remains usable, but every further look is a full scan."""
        if self._inotify is not None:
            self._inotify.close()
            self._inotify = None

    def is_newborn(self, name: str) -> bool:
        """Return whether a name or a directory above it is known to be newborn, so that no result needs it yet."""
        return bool(self._newborn) and not self._newborn.isdisjoint((name, *parents_of(name)))

    def forget_closings(self, *, except_for: Collection[str]) -> None:
        """On a host: forget that files were closed, unless their changes have not gone to the script yet."""
        self._closed = {name for name in self._closed if name in except_for}
        self.finished = {name for name in self.finished if name in except_for}

    def look(self, tree: Tree, digests: Digests, *, also: Iterable[str] = (), scans: bool = False) -> Sight:
        """Return the stamps of all that may have changed since the last look.

        Args:
            tree: the files.
            digests: returns the known digests of a file. On a tmpfs, a file can change without a new stamp, so
                ``Tree.renew`` compares its content, and touches the file if it has changed.
            also: further names to examine.
            scans: whether to scan everything, even if there are events.

        Raises:
            OSError: a directory cannot be read, or there are too many files. The next look misses nothing.
        """
        events = self._late_events + self._read_events()
        self._late_events = []
        has_gap = self._needs_scan or self._inotify is None or any(event.mask & _OVERFLOW for event in events)
        self._needs_scan = True  # If this look raises, its events are lost, so the next look must scan.
        sight = self._scan(tree) if scans or has_gap else self._follow(tree, events, also)
        tree.renew(sight.stamps, digests)
        self._needs_scan = False
        return sight

    def _read_events(self) -> list[Any]:
        """Take the events that Linux has queued, without waiting. The caller must process them or keep them.

        An event is ``(number of the watch, mask, cookie, name of the entry in the watched directory)``.
        """
        events = [] if self._inotify is None else list(self._inotify.read(timeout=0))
        if self._bell is not None:
            self._note_deletions(events)
        return events

    def _note_deletions(self, events: Iterable[Any]) -> None:
        """Add the deleted and renamed names to :attr:`_deletions`."""
        for watch, mask, _, entry in events:
            if mask & (_DELETE | _MOVED_FROM) and watch in self._directories:
                name = f"{self._directories[watch]}/{entry}"
                self._deletions.pop(name, None)  # A name that is deleted again moves to the end.
                self._deletions[name] = None
        excess = max(len(self._deletions) - _MAX_DELETIONS, 0)
        for name in list(itertools.islice(self._deletions, excess)):
            del self._deletions[name]

    def deletions(self) -> Collection[str]:
        """On a host: return the latest names that have been deleted or renamed until now, as far as events show."""
        self._late_events += self._read_events()
        if len(self._late_events) > _MAX_LATE_EVENTS:
            # Bound the memory between two looks. The next look scans, so it does not need the events.
            self._late_events = []
            self._needs_scan = True
        return self._deletions

    def forget_deletions(self, names: Iterable[str]) -> None:
        """On a host: remove names from :meth:`deletions`, until they are deleted again."""
        self.deletions()  # Read the queued events first, or they would add these names again.
        for name in names:
            self._deletions.pop(name, None)

    def _scan(self, tree: Tree) -> Sight:
        """Examine all files, and renew all watches."""
        self._newborn.clear()
        list(self._replaced_tops(tree))  # Run the generator only to update `_tops`. The scan covers all tops anyway.
        # The scan calls `_watch` for each directory, which fills `_directories` anew. A directory that is already
        # watched keeps its number, so the numbers that are only in `before` belong to watches that are obsolete.
        before = self._directories
        self._directories = {}
        # A draft is a temporary file of the mirror. The scan removes the abandoned drafts inside mirrored directories,
        # but it never meets those beside a path that `mirror=` lists.
        tree.remove_drafts_of_listed_files()
        stamps = tree.scan(tree.project.mirrored, self._watch)
        if self._inotify is not None:
            for watch in before.keys() - self._directories.keys():
                with contextlib.suppress(OSError):  # It has ended with its directory.
                    self._inotify.rm_watch(watch)
        return Sight(stamps)

    def _follow(self, tree: Tree, events: Iterable[Any], also: Iterable[str]) -> Sight:
        """Examine the names that have events, and scan the directories that have appeared."""
        project = tree.project
        names = {*project.mirrored, *also}
        arrived: set[str] = set()  # the directories that were created or moved here
        moved: set[str] = set()  # the directories that were moved away
        for name, mask in self._named(events):
            names.add(name)
            if mask & _IS_DIRECTORY and mask & (_CREATE | _MOVED_TO):
                arrived.add(name)
            elif mask & _IS_DIRECTORY and mask & _MOVED_FROM:
                moved.add(name)
        for name in self._replaced_tops(tree):  # The old directory may have gone, and a new one may have come.
            arrived.add(name)
            moved.add(name)
        stamps = tree.scan([name for name in arrived if project.mirrors(name, is_directory=True)], self._watch)
        # Examine the remaining names one by one. A name that gets no stamp here counts as deleted; see `Sight.missing`.
        for name in sorted(names - stamps.keys()):
            stamp = tree.stamp(name)
            if stamp is None or project.skips(name, is_directory=stamp.is_directory):
                continue
            is_environment = stamp.is_directory and tree.is_environment(name)
            if not is_environment:
                stamps[name] = stamp
        if self._bell is not None:
            self._note_late_births()
        return Sight(stamps, names, moved)

    def _note_late_births(self) -> None:
        """Mark the files as newborn that were created during this look.

        For example, one task creates and deletes ``tmp.dat``, and the next task creates it again during the look. The
        old events then lead the look to the new file, whose own event has not been read yet.
        """
        self._late_events = self._read_events()
        for watch, mask, _, entry in self._late_events:
            if mask & _CREATE and watch in self._directories:
                self._newborn.add(f"{self._directories[watch]}/{entry}")

    def _named(self, events: Iterable[Any]) -> Iterator[tuple[str, int]]:
        """Yield the name and the mask of each event about an entry of a watched directory.

        On the way, this updates :attr:`_newborn` and :attr:`finished`, and forgets the watches that have ended.
        """
        for watch, mask, _, entry in events:
            if watch == self._bell:
                self._newborn.clear()  # A chunk has ended, and its results may need the files created until then.
                self.finished |= self._closed
                self._closed.clear()
            elif mask & _IGNORED:  # The watch has ended, for example because its directory was deleted.
                self._directories.pop(watch, None)
            elif entry and watch in self._directories:
                name = f"{self._directories[watch]}/{entry}"
                if mask & _CREATE and self._bell is not None:
                    self._newborn.add(name)
                if mask & _CLOSE_WRITE and self._bell is not None:
                    self._closed.add(name)
                yield name, mask

    def _replaced_tops(self, tree: Tree) -> Iterator[str]:
        """Watch each top again, update :attr:`_tops`, and yield the tops at which a directory has come or gone.

        Watching the same directory again returns the same number. So a different number means a different directory.
        Inodes would not show that, because they are reused. Without inotify, nothing is known, so every top is yielded.
        """
        for name in tree.project.mirrored:
            watch = self.watch(tree, name)
            if watch != self._tops.get(name) or self._inotify is None:
                self._tops[name] = watch
                yield name

    def watch(self, tree: Tree, name: str) -> int | None:
        """Watch a name if it is a directory, and return the number of the watch."""
        with contextlib.suppress(OSError):
            return self._watch(name, tree.descriptor_of(name))
        return None

    def _watch(self, directory: str, descriptor: int) -> int | None:
        """Watch an open directory. If that is not possible, give up inotify for the whole tree, and return None.

        inotify only accepts paths, so the descriptor is given as a path in ``/proc``.
        """
        if self._inotify is not None and system.is_local(os.fstat(descriptor).st_dev):
            with contextlib.suppress(OSError):  # The user has too many watches.
                watch: int = self._inotify.add_watch(f"/proc/self/fd/{descriptor}", _WATCHED)
                self._directories[watch] = directory
                return watch
        self.close()
        return None
