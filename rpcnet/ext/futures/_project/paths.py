"""Translates absolute paths between the script's machine and a host's mirror. A pickle has those of the script."""

from __future__ import annotations

import functools
import os
from pathlib import PosixPath
from typing import Any

from rpcnet._hosts.project import Project, is_within
from rpcnet._services import layout

tree = ""
"""In a worker with a mirror: its prefix."""
project = Project("/")
shares_project = False
"""Whether the script's own paths are valid here too."""


def use_mirror() -> None:
    """Make this worker process translate paths, if its host has a mirror."""
    global tree, project, shares_project  # noqa: PLW0603 - they describe the process
    if layout.current is not None:
        tree = layout.current.tree
        project = Project(*layout.current.project)
        shares_project = project.directory in layout.current.shared


@functools.lru_cache(1024)
def on_host(path: str) -> str:
    """Return the place in the tree of a mirrored path, of code, or of a directory of the project above either."""
    if path.startswith(f"{tree}/"):
        return path
    name = project.without_alias(os.path.normpath(path))
    if not (project.mirrors(name) or (is_within(name, project.roots) and os.path.exists(tree + name))):
        return path
    # With "..", it may pass through a directory that the tree lacks.
    return tree + (path if os.path.isdir(tree + path.rpartition("/..")[0]) else name)


def on_script(path: str) -> str:
    """Undo :func:`on_host`."""
    return path.removeprefix(tree) if path.startswith(f"{tree}/") else path


def move_script(variables: dict[str, Any]) -> None:
    """Make ``__file__`` in the globals of a function lead into the tree, as that of a module does."""
    if type(file := variables.get("__file__")) is str:
        variables["__file__"] = on_host(file)


def reduce_path(path: PosixPath) -> tuple[Any, ...]:
    """Return how to pickle a path, in either direction."""
    text = on_script(str(path))
    if text[0] != "/":
        return PosixPath, (text,)
    return _absolute_path, (text[1:],)  # Without its slash, `texts.py` does not take it for a string of the program.


def _absolute_path(below_root: str) -> PosixPath:
    text = f"/{below_root}"
    return PosixPath(on_host(text) if tree else text)
