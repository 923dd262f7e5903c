"""Translates absolute paths between the machine of the user's program (the *script*) and a host with ``mirror=``.

Such a host keeps its copy of the project under a directory called the *tree*. The script's ``/home/ann/data.csv`` is
``<tree>/home/ann/data.csv`` there. A pickle always contains the script's paths. A worker translates each
``pathlib.Path`` when it loads a task, and translates it back when it pickles a result. For strings, see ``texts.py``.
"""

from __future__ import annotations

import functools
import os
from pathlib import PosixPath
from typing import Any

from rpcnet._hosts.project import Project, is_within
from rpcnet._services import layout

USE_THE_COPY = "use a relative path, derive the path from __file__, or pass the task a pathlib.Path"
"""The remedy for a task that has missed the copy of a mirrored file, because it has used the script's absolute path."""
tree = ""
"""The directory of the tree. It is empty in the script, and in a worker without a tree."""
project = Project("/")
"""Says which of the script's directories form the project, and which are mirrored. :func:`use_mirror` sets it."""
shares_project = False
"""Whether the script's own paths are valid on this host too. ``texts.py`` then need not report untranslated strings."""


def use_mirror() -> None:
    """Make this worker process translate paths, if its host has a mirror."""
    global tree, project, shares_project  # noqa: PLW0603 - they describe the process
    if layout.current is not None:  # This describes where the host has put the script's files.
        tree = layout.current.tree
        project = Project(*layout.current.project)
        shares_project = project.directory in layout.current.shared


@functools.lru_cache(1024)
def on_host(path: str) -> str:
    """Return where a path of the script is on this host.

    Two kinds of paths lead into the tree:

    * A mirrored path always does, even if it does not exist, because a task may create it.
    * Another path in the project only does if the tree has it. The tree has the project's code, and the directories
      that contain code or mirrored paths.

    All other paths are returned unchanged.
    """
    if path.startswith(f"{tree}/"):  # It is already translated. Without a tree, this holds for every absolute path.
        return path
    name = project.without_alias(os.path.normpath(path))  # This resolves symbolic links to the project's directories.
    leads_into_tree = project.mirrors(name) or (is_within(name, project.roots) and os.path.exists(tree + name))
    if not leads_into_tree:
        return path
    # Keep the path as the script has written it, if possible; the tree has the same symbolic links to the project.
    # But "/p/a/../b" only works if the tree has the directory "/p/a".
    before_last_dots = path.rpartition("/..")[0]  # Empty for a path without "..", which always works.
    works_as_written = os.path.isdir(tree + before_last_dots)
    return tree + (path if works_as_written else name)


def on_script(path: str) -> str:
    """Undo :func:`on_host`."""
    return path.removeprefix(tree) if path.startswith(f"{tree}/") else path


def move_script(variables: dict[str, Any]) -> None:
    """Translate ``__file__`` in the globals of a function, so that it leads into the tree like a module's does."""
    if type(file := variables.get("__file__")) is str:
        variables["__file__"] = on_host(file)


def reduce_path(path: PosixPath) -> tuple[Any, ...]:
    """Return how to pickle a path, in either direction."""
    text = on_script(str(path))
    if text[0] != "/":
        return PosixPath, (text,)
    # Drop the leading slash. Otherwise `texts.py`, which looks for absolute paths in all strings of a pickle, would
    # take this text for one of the program's own strings.
    return _absolute_path, (text[1:],)


def _absolute_path(below_root: str) -> PosixPath:
    text = f"/{below_root}"
    return PosixPath(on_host(text) if tree else text)
