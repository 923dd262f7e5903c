"""Holds back the files of the tasks that run in the script's own directory.

No event says which process has written a file, so each change there looks like one of the script, and goes out. That is
the safe mistake, because a task may need it. These are the exceptions:

* a file that another process is still writing;
* a scratch file, which would collide with that of a task on the receiving host;
* an output that a worker process has reported, until another batch may need it.
"""

from __future__ import annotations

import itertools
import threading
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from rpcnet._hosts.project import Project, parents_of

from . import system
from .births import find_scratch
from .messages import ListBirths, Used
from .remote import Remote, for_each
from .stamps import Stamp
from .tree import MAX_FILES


def unfinished_files(project: Project, receiver: Remote) -> set[str]:
    """Return what other processes are still writing. A large output would travel again for each task."""
    own = system.files_open_for_writing("self")
    unfinished = set()
    for path, is_read_too in system.files_open_for_writing().items():
        name = project.without_alias(path)
        # A worker may keep a database or a memory map open only to read it. The host would use its old version.
        may_be_input = is_read_too and name in receiver.bases
        if path not in own and not may_be_input:
            unfinished.add(name)
    return unfinished


class HostsInPlace(NamedTuple):
    """The hosts that one sending asks for the scratch files of their running tasks."""

    hosts: Sequence[Remote]
    is_for_new_batch: bool

    def scratch_files(self, names: Collection[str], receiver: Remote) -> set[str]:
        """Return those of some changed names that must not go to a host, whose lock the caller holds."""

        def born(candidates: Collection[str]) -> set[str]:
            return self.births(receiver.names_in_use(candidates)).intersection(candidates)

        if not self.hosts:
            return set()
        new = {name for name in names if name not in receiver.bases}
        scratch = find_scratch(new, "", born)
        # The script may have put an input into a directory that a task has created.
        return scratch - {parent for name in new - scratch for parent in parents_of(name)}

    def births(self, contested: Used) -> set[str]:
        request = ListBirths(contested, self.is_for_new_batch)
        births: set[str] = set()
        for_each(self.hosts, lambda host: births.update(host.births(request)))
        return births


class _Output(NamedTuple):
    stamp: str
    moment: int


class OutputsInPlace:
    """The reported outputs of one round that no other batch has needed yet. Any thread may use it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._outputs: dict[str, _Output] = {}
        """In the order of their moments."""
        self._held: set[str] = set()
        """Those that were about to go out. A host is not trusted with names, so a report alone sends nothing."""

    def add(self, stamps: Mapping[str, str], moment: int) -> None:
        with self._lock:
            for name, stamp in stamps.items():
                if (earlier := self._outputs.get(name)) is not None:
                    self._outputs[name] = earlier._replace(stamp=stamp)  # A task may need the earlier version.
                elif len(self._outputs) < MAX_FILES:
                    self._outputs[name] = _Output(stamp, moment)

    def hold(self, name: str, stamp: Stamp | None) -> bool:
        """Hold back a file if it is still as its task has left it, and return whether it is."""
        with self._lock:
            output = self._outputs.get(name)
            if output is None or output.stamp != stamp:
                return False
            self._held.add(name)
            return True

    def release(self, until: float) -> set[str]:
        """Forget those that were reported before a moment, and return the held ones among them."""
        with self._lock:
            names = list(itertools.takewhile(lambda name: self._outputs[name].moment < until, self._outputs))
            for name in names:
                del self._outputs[name]
            held = self._held.intersection(names)
            self._held -= held
        return held
