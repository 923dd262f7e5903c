"""Keeps the files of tasks that run *in place*, in the script's own directory, from going to other hosts too early.

The *script* is the user's program, in whose process this code runs, and *hosts* run its tasks. Most hosts get copies of
the script's files, but a host that shares the script's disk works in place. No event says which process has written a
file. So each change by such a host looks like a change by the script, and a *transfer* sends it to the hosts that have
copies. That is the safe mistake, because a task there may need the file. This file finds three exceptions, which are
held back:

* A file that another process is still writing (:func:`unfinished_files`).
* A *scratch file*, such as ``tmp.dat``, which a task creates and deletes again. It would collide with the scratch file
  of a task on the receiving host. Any *birth*, a file that a running task has created, may be a scratch file
  (:class:`HostsInPlace`).
* An *output*, a file that a task has finished, until a later *batch* may need it (:class:`OutputsInPlace`). A batch is
  the tasks of one ``map`` or ``submit``, which do not need each other's outputs.

A *name* is the path of a file on the script's machine, and a *stamp* is a summary of its ``stat``. A ``Remote`` is the
connection to a host. Its ``bases`` have the files that it has exchanged with the script, so other names are new to it.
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
    """Return the files that other processes are still writing. A large output would be sent again for each task."""
    open_in_script = system.files_open_for_writing("self")
    unfinished = set()
    for path, is_read_too in system.files_open_for_writing().items():
        name = project.without_alias(path)
        # A worker may open a database or a memory map for reading and writing, and then only read it. Such a file is
        # sent if the receiving host already has a version of it, because that host would otherwise use the old version.
        may_be_input = is_read_too and name in receiver.bases
        if path not in open_in_script and not may_be_input:
            unfinished.add(name)
    return unfinished


class HostsInPlace(NamedTuple):
    """The hosts that work in place. One transfer asks them for the scratch files of their running tasks.

    The transfer calls :meth:`scratch_files` with the changed names, which takes these steps:

    1. It keeps the names that are new to the receiving host.
    2. It asks the receiving host which of these names its own tasks have created too. Such a name is *contested*.
    3. It passes the contested names to the hosts in place, which answer with the :meth:`births` to hold back.
    4. It repeats steps 2 and 3 for files that have changed meanwhile. A file that has vanished is held back too.
    """

    hosts: Sequence[Remote]
    is_for_new_batch: bool
    """Whether a batch of tasks has begun since the previous transfer. The hosts then name fewer :meth:`births`."""

    def scratch_files(self, names: Collection[str], receiver: Remote) -> set[str]:
        """Return which of the changed names must not go to the receiving host. The caller holds that host's lock."""

        def born(candidates: Collection[str]) -> set[str]:
            """Steps 2 and 3: return the candidates that the hosts in place want to be held back."""
            return self.births(receiver.names_in_use(candidates)).intersection(candidates)

        if not self.hosts:
            return set()
        new = {name for name in names if name not in receiver.bases}
        # `find_scratch` is step 4. Its path prefix is empty, because on this machine a name is already a path.
        scratch = find_scratch(new, "", born)
        # The script may have put an input into a directory that a task has created. That directory must be sent.
        return scratch - {parent for name in new - scratch for parent in parents_of(name)}

    def births(self, contested: Used) -> set[str]:
        """Ask all hosts for the births that must be held back; each host decides in ``Agent._scratch_names``.

        A host usually names all of its births. But a new batch may need a birth, such as a checkpoint. For a new batch,
        a host with several workers therefore names only the births that would certainly collide.

        Args:
            contested: the names that would collide, because the tasks of the receiving host have created them too.
        """
        request = ListBirths(contested, self.is_for_new_batch)
        births: set[str] = set()
        for_each(self.hosts, lambda host: births.update(host.births(request)))
        return births


class _Output(NamedTuple):
    stamp: str
    moment: int


class OutputsInPlace:
    """The outputs that tasks have written in place, and that are held back until a later batch begins.

    The executor reports each output with :meth:`add`. A transfer calls :meth:`hold` to learn whether it must skip a
    file, and :meth:`release` to get the skipped files that a later batch may need. All outputs are forgotten when the
    executor becomes idle. A *moment* is a number from ``Ledger.now``, which grows with time.

    Any thread may use this object.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._outputs: dict[str, _Output] = {}
        """In the order of their moments."""
        self._held: set[str] = set()
        """The outputs that a transfer has skipped. ``release`` returns only these, not any name that a host reports."""

    def add(self, stamps: Mapping[str, str], moment: int) -> None:
        """Record reported outputs. A file that was reported before keeps its earlier moment."""
        with self._lock:
            for name, stamp in stamps.items():
                if (earlier := self._outputs.get(name)) is not None:
                    # A batch that began between the two reports may need the file, so its release is not postponed.
                    self._outputs[name] = earlier._replace(stamp=stamp)
                elif len(self._outputs) < MAX_FILES:
                    self._outputs[name] = _Output(stamp, moment)

    def hold(self, name: str, stamp: Stamp | None) -> bool:
        """Hold back a file if it is an output that is still as its task has left it. Return whether it is held back."""
        with self._lock:
            output = self._outputs.get(name)
            if output is None or output.stamp != stamp:
                return False
            self._held.add(name)
            return True

    def release(self, until: float) -> set[str]:
        """Forget the outputs that were reported before a moment. Return the held ones, which must be sent now."""
        with self._lock:
            names = list(itertools.takewhile(lambda name: self._outputs[name].moment < until, self._outputs))
            for name in names:
                del self._outputs[name]
            held = self._held.intersection(names)
            self._held -= held
        return held
