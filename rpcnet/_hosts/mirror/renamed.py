"""Gives a directory that a task has renamed its name on the script's machine in one step, with all that is in it.

The *script* is the user's program, whose tasks run on *hosts*. A careful task fills ``out/tmp1`` and renames it to
``out/model``, so that the next run of the script can skip each output that exists. If the files of ``out/model`` got
their names one by one, a script that is killed meanwhile would leave half a directory, which looks complete.

So such a directory is first assembled as a *draft*, under a hidden name (``drafts.py``). Its *members* are the
directory itself and all that is below it. The rules of this file:

* Only renamed directories are treated like this. Several tasks may write into any other directory, and each of their
  files must appear in its own turn, because a file elsewhere may announce it.
* A host is not trusted. The parent of a member is always a directory of the same draft, and never a link.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterable, Mapping

from .drafts import Draft
from .messages import Version


def members_of(renamed: Iterable[str], new: Mapping[str, Version]) -> dict[str, list[str]]:
    """Return the members of each outermost renamed directory, parents first.

    Args:
        renamed: the directories that a host reports as renamed.
        new: the host's versions that are fetched to names which are free on the script's machine.
    """
    tops = set(renamed)
    members: dict[str, list[str]] = {}
    top_of: dict[str, str] = {}  # For each directory among the members: its outermost renamed directory.
    for name in sorted(new):
        is_directory = new[name].stamp.is_directory
        top = top_of.get(os.path.dirname(name))
        if top is None and is_directory and name in tops:
            top = name
        if top is not None:
            members.setdefault(top, []).append(name)
            if is_directory:
                top_of[name] = top
    return members


def assemble(directory: Draft, members: Mapping[str, Version], files: Mapping[str, Draft]) -> None:
    """Fill the empty draft of a directory with its members, which come parents first. ``files`` has their drafts."""
    top, *inner = members
    root = directory.make_directory(_mode_of_directory(members[top]))
    for name in inner:
        path = root + name.removeprefix(top)
        version = members[name]
        if version.stamp.is_directory:
            os.mkdir(path, _mode_of_directory(version))
        elif version.stamp.is_link:
            os.symlink(version.stamp.target, path)
        else:
            files[name].move_to(path)


def _mode_of_directory(version: Version) -> int:
    return version.mode & 0o777 | stat.S_IRWXU  # Its owner needs all rights, to fill it.
