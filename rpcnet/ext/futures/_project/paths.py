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
_project = Project("/")


def use_mirror() -> None:
    """Make this worker process translate paths, if its host has a mirror."""
    global tree, _project
    if layout.current is not None:
        tree, _project = layout.current.tree, Project(*layout.current.project)


@functools.lru_cache(1024)
def on_host(path: str) -> str:
    """Return the place in the tree of a mirrored path, of code, or of a directory of the project above either."""
    name = _project.without_alias(os.path.normpath(path))
    if not (_project.mirrors(name) or (is_within(name, _project.roots) and os.path.exists(tree + name))):
        return path
    # With "..", it may pass through a directory that the tree lacks.
    return tree + (path if os.path.isdir(tree + path.rpartition("/..")[0]) else name)


def move_script(variables: dict[str, Any]) -> None:
    """Make ``__file__`` in the globals of a function lead into the tree, as that of a module does."""
    if type(file := variables.get("__file__")) is str:
        variables["__file__"] = on_host(file)


def reduce_path(path: PosixPath) -> tuple[Any, ...]:
    """Return how to pickle a path, in either direction."""
    text = str(path)
    if tree and text.startswith(f"{tree}/"):
        text = text[len(tree) :]
    return _absolute_path if text[0] == "/" else PosixPath, (text,)


def _absolute_path(text: str) -> PosixPath:
    return PosixPath(on_host(text) if tree else text)
