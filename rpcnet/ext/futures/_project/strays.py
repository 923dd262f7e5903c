"""Warns of tasks on hosts that have used other files than they would on the machine of the user's program (*script*).

A task may look for a file that only the script has, read a file that differs from the script's, or write a file that
stays on the host. Workers report such accesses (``accesses.py``). This file compares each access with the script's own
file, and logs a warning with the remedy. For example::

    a task on gpu1 has read 'data/a.csv', which only the script's machine has; with mirror=['data'], hosts get ...

The *project* is the script's own directories, and ``mirror=`` lists the parts of it that are copied to the hosts and
back. An :class:`Access` has these fields:

* ``name`` is the path on the script's machine, and ``path`` is the path on the host.
* ``use`` says whether the task has looked for, read, listed or written the path.
* ``area`` is ``OUTSIDE`` for a path outside the project, and otherwise ``PROJECT``. A mirrored file is only reported if
  the task has missed the host's copy of it.
* ``found`` describes the host's file. It is None if there is no file, an ``Identity`` (inode, size, time) after a write
  outside the project, and otherwise a *fingerprint*: a small summary of the content.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Iterable

from rpcnet._hosts.project import Project, is_within

from .accesses import LOCKED, Access, Area, FileReport, Identity, Use, fingerprint, identity
from .paths import USE_THE_COPY

log = logging.getLogger("rpcnet.client")
_MAX_WARNINGS = 5
"""The most warnings for each key of ``Strays._warned``."""


class Strays:
    """Compares the reports of workers with the script's files. Reading and writing warn once for each directory."""

    def __init__(self, project: Project) -> None:
        self._project = project
        self._warned: dict[tuple[bool, Area], set[str]] = {}
        """The *subjects* of the warnings so far, by whether the access was a write, and by its area.

        A subject is the file or directory that a warning covers, so that it is not repeated:

        * Outside the project, it is the directory of the file, with everything below it.
        * Otherwise, it is the entry that ``mirror=`` would need: "data" for "data/a/b.csv", with everything below it.
        * For an output directly in the project's directory, it is that directory. As an exception, this subject only
          covers the files directly in it, and not the whole project.
        """
        self._errors: dict[str, str] = {}
        """The result of :meth:`error_of` for each host that has one."""

    def error_of(self, host: str, absent: Iterable[Access]) -> str:
        """Return why the results of a host are wrong, if it has listed a directory that only the script has.

        The error stays with the host, because its worker may have kept the empty listing, as in a module or a cache.
        """
        for access in absent:
            # `exclude=` says that hosts do without a directory. The fingerprint of an empty directory is 0.
            is_wanted = not self._project.excludes(access.name, is_directory=True)
            if host not in self._errors and is_wanted and fingerprint(access.name, Use.LIST):
                text = self._text(host, access, "which only the script's machine has")
                if access.name != self._project.directory:
                    text += f". If hosts can do without it, write exclude=[{self._project.shown(access.name)}]"
                self._errors[host] = text
        return self._errors.get(host, "")

    def check(self, report: FileReport) -> str:
        """Log warnings. Return a note that explains the report's ``FileNotFoundError``, or an empty string."""
        for access in report.accesses:
            self._warn(report.host, access)
        if (missing := report.missing) is None:
            return ""
        if missing.use is Use.WRITE:
            # A write raises FileNotFoundError if the directory is missing, so check that directory instead.
            missing = missing._replace(name=os.path.dirname(missing.name), use=Use.LOOK)
        if not os.path.exists(missing.name):
            return ""  # The task would have failed on the script's machine too.
        problem = self._problem(report.host, missing)
        if not problem:
            return ""
        self._warn(report.host, missing)  # The script may never read the exception.
        return self._text(report.host, missing, problem)

    def _warn(self, host: str, access: Access) -> None:
        """Log a warning if an access has a problem, unless an earlier warning covers its path."""
        warned = self._warned.setdefault((access.use is Use.WRITE, access.area), set())
        if len(warned) >= _MAX_WARNINGS:
            return
        covered_recursively = warned - {self._project.directory}
        if is_within(access.name, covered_recursively):
            return  # An earlier warning covers this file.
        problem = self._problem(host, access)
        if problem and self._subject(access) not in warned:
            warned.add(self._subject(access))
            log.warning("%s", self._text(host, access, problem))

    def _subject(self, access: Access) -> str:
        """Return the file or directory that a warning about an access covers, so that it is not repeated."""
        if access.area is Area.OUTSIDE:
            return os.path.dirname(access.name)
        entry_path = os.path.normpath(os.path.join(self._project.directory, self._entry(access.name)))
        is_top_level_output = access.use is Use.WRITE and entry_path == access.name
        return self._project.directory if is_top_level_output else entry_path

    def _entry(self, name: str) -> str:
        """Return the entry of ``mirror=`` that would cover a name."""
        parts = os.path.relpath(name, self._project.directory).split("/")
        # Keep the first real component: "data/a/b.csv" gives "data", and "../data/b.csv" gives "../data".
        return "/".join(parts[: parts.count("..") + 1])

    def _problem(self, host: str, access: Access) -> str:
        """Return what is wrong with an access, as a clause for the warning; or an empty string if it is harmless."""
        if isinstance(access.found, Identity):
            # The task has written outside the project, which is fine on a file system that both machines share.
            return "which stays there" if _stays_behind(access.found, identity(access.name)) else ""
        is_unread_outside = access.area is Area.OUTSIDE and access.use is not Use.READ
        if is_unread_outside and access.found is not None:
            return ""  # The path exists, and is expected to differ, such as a listing of /tmp.
        if access.use is Use.WRITE:
            # The output is gone again (None), is not a regular file (the fingerprint "no file"), or is a file that
            # `exclude=` keeps on the host.
            is_harmless = access.found in (None, "no file") or self._project.excludes(access.name)
            return "" if is_harmless else f"which stays there as {access.path!r}"
        # The task has looked for, read or listed the path, so compare both sides.
        ours = fingerprint(access.name, access.use)
        if ours in (None, access.found):
            return ""  # The script lacks the file too, or has an equal file.
        if access.found is not None and LOCKED in (ours, access.found):
            return ""  # Both have the file, but one of them has a record lock, and so was not read for a comparison.
        return "which only the script's machine has" if access.found is None else "which differs from the script's"

    def _text(self, host: str, access: Access, problem: str) -> str:
        """Return the warning, with the remedy that suits the location of the file."""
        shown = self._project.shown(access.name)
        if access.area is Area.OUTSIDE:
            shown = repr(access.name)
            remedy = "only the project's files can travel, so use a directory in it, and list that in mirror="
        elif not is_within(access.name, self._project.roots):  # beside a module that is not in the project
            remedy = f"with include=[{shown}], hosts get a copy"
            if access.use is Use.WRITE:
                remedy = "only the project's files can come back, so use a directory in it, and list that in mirror="
        elif self._project.mirrors(access.name):
            remedy = USE_THE_COPY
        elif self._project.excludes(access.name):
            remedy = "exclude= keeps it out of mirror="
        else:
            remedy = f"with mirror=[{self._entry(access.name)!r}], hosts get the script's files, and outputs come back"
            if self._subject(access) == self._project.directory:
                remedy += "; mirror=['.'] also covers those beside it"
        return f"a task on {host} has {access.use.value} {shown}, {problem}; {remedy}"


def _stays_behind(theirs: Identity, ours: Identity) -> bool:
    """Return whether a file that a host has written is invisible to the script, although the script has its directory.

    ``theirs`` is the host's view of the path, and ``ours`` is the script's view. An inode of None means "not there".
    """
    if theirs.inode is None or ours.directory_inode is None:
        return False
    if ours.inode is None:
        # The script does not see the file, but a network file system may show a new file late. So the file only counts
        # as left behind if the two machines have different directories under that path.
        return ours.directory_inode != theirs.directory_inode
    # Both machines have a file there. An equal inode, or an equal size and time, makes it count as the same file.
    return ours.inode != theirs.inode and ours.size_and_time != theirs.size_and_time
