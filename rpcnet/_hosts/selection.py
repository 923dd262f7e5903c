"""Finds the project of this program, and checks the arguments ``mirror=`` and ``exclude=`` that select its files.

``mirror=`` lists the paths that are kept equal on this machine and on the *hosts*, the machines that run its tasks.

The project consists of the *roots* above the working directory and above the script: for each, the nearest directory
with ``.git``, ``pyproject.toml`` or ``setup.py``. A *name* is the absolute path under which the project knows a file.

Symbolic links can give a directory a second path, an *alias*, which ``Project.without_alias`` turns into the name:

* A link outside the roots leads into a root. With ``/srv/current -> /srv/v2`` and the root ``/srv/v2``, the link
  ``/srv/current`` is the alias. ``_aliases`` finds these aliases.
* ``mirror=`` lists a link. With ``mirror=["data"]`` and ``data -> /mnt/data``, the target ``/mnt/data`` is the alias,
  because ``Path.resolve()`` gives the script that path for the mirrored ``data``. ``_with_links`` adds these aliases.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from rpcnet._services.scripts import running_script
from rpcnet.errors import ConfigError

from .project import Project, is_within, matcher, parents_of

_MARKS = (".git", "pyproject.toml", "setup.py")


def checked_paths(argument: str, value: object, example: str) -> list[str]:
    """Return the entries of an argument as text, or raise ``ConfigError`` with the given example of a valid value."""
    # A value that is not a list becomes `[None]`, which fails the check below.
    entries: list[Any] = list(value) if isinstance(value, Iterable) and not isinstance(value, (str, bytes)) else [None]
    if not all(isinstance(entry, (str, os.PathLike)) and "\0" not in os.fsdecode(entry) for entry in entries):
        raise ConfigError(f"{argument} = {value!r}: must be a list of paths, as in {argument}={example}")
    return list(map(os.fsdecode, entries))


def find_project(mirror: object, exclude: object, *, translate_text: object = None) -> Project:
    """Return the project around the working directory and the script.

    With ``translate_text``, a ``str`` that has an absolute path of the mirror is translated to the path on the host,
    as a ``pathlib.Path`` always is.

    Raises:
        ConfigError: an argument is wrong.
    """
    patterns = checked_paths("exclude", exclude, "['tests', '*.tmp']")
    entries = checked_paths("mirror", mirror, "['data', 'config.yaml']")
    if not (translate_text is None or isinstance(translate_text, bool)):
        raise ConfigError(f"translate_text = {translate_text!r}: must be True or False")
    if translate_text and not entries:
        raise ConfigError("translate_text = True: it translates the paths of a mirror, so pass mirror= too")
    try:
        if patterns:
            matcher(tuple(patterns))  # This raises if a pattern is invalid.
    except (ValueError, re.error) as error:
        raise ConfigError(f"exclude = {patterns!r}: {error}") from None

    # Find the roots, and the aliases through which the script, `sys.path` or the entries of `mirror=` lead into them.
    script = running_script()
    scripts = [] if script is None else [os.fsdecode(script.path)]
    script_directories = [Path(path).resolve().parent for path in scripts if not _is_installed(path)]
    roots = _outermost(str(_root_above(directory)) for directory in (Path.cwd(), *script_directories))
    names = [os.path.abspath(os.path.expanduser(entry)) for entry in entries]
    aliases = _aliases([*scripts, *map(str, sys.path), *names], roots)
    project = Project(os.getcwd(), roots, aliases, exclude=patterns, translates_text=translate_text)

    # Add the entries of `mirror=` to the project, as names without aliases. Then check each entry.
    names = list(map(project.without_alias, names))
    project = _with_links(project._replace(mirrored=_outermost(names)), names)
    for entry, name in zip(entries, names, strict=True):
        if problem := _why_not_mirrored(project, entry, name):
            raise ConfigError(f"mirror: {entry!r} {problem}")
    return project


def _with_links(project: Project, names: list[str]) -> Project:
    """Return the project with its *followed* links: listed symbolic links for which hosts get a copy of the target.

    With ``mirror=["data"]`` and ``data -> /mnt/data``, a host gets a real directory ``data``. But a link that lies
    inside another mirrored directory and leads to a mirrored path is *carried*: it is copied as a link.
    """
    links = [name for name in names if os.path.islink(name) and not project.carries_link(name, os.readlink(name))]
    followed = {name: os.path.realpath(name) for name in links}
    # The target is the alias, so that `/mnt/data/a.csv` is recognized as the mirrored `data/a.csv`.
    aliases = {real: name for name, real in followed.items() if os.path.isdir(real)}
    return project._replace(followed=followed, aliases={**project.aliases, **aliases})


def _is_installed(script: str) -> bool:
    """Return whether a script is a tool such as Jupyter or pytest, whose place says nothing about the project."""
    return "-packages/" in script or is_within(script, [os.path.dirname(os.__file__), f"{sys.prefix}/bin"])


def _root_above(directory: Path) -> Path:
    """Return the nearest directory that has one of ``_MARKS``, from ``directory`` upwards; or else ``directory``."""
    home = os.path.realpath(os.path.expanduser("~"))
    # Marks in the home directory and in its parents do not count.
    candidates = [candidate for candidate in (directory, *directory.parents) if not is_within(home, [str(candidate)])]
    return next(
        (candidate for candidate in candidates if any(os.path.exists(candidate / mark) for mark in _MARKS)), directory
    )


def _outermost(names: Iterable[str]) -> list[str]:
    """Return the names that are not below another of the names."""
    unique = set(names)
    return sorted(name for name in unique if unique.isdisjoint(map(str, Path(name).parents)))


def _aliases(paths: Iterable[str], roots: list[str]) -> dict[str, str]:
    """Return the aliases through which the paths lead into a root, each with its real path."""
    aliases = {}
    for path in map(os.path.abspath, paths):
        if is_within(path, roots):
            continue
        for alias in map(str, (*reversed(Path(path).parents), path)):  # the shortest first
            real = os.path.realpath(alias)
            if is_within(real, roots) and os.path.isdir(real):
                aliases[alias] = real
                break
    return aliases


def _why_not_mirrored(project: Project, entry: str, name: str) -> str:
    """Return why an entry of ``mirror=``, whose absolute path is ``name``, is invalid; empty if it is valid."""
    if not entry or name == "/":
        return "is not a path in the project"
    if is_within(os.path.realpath(os.path.expanduser("~")), [os.path.realpath(name)]):
        return "contains your home directory, with its keys; list what the tasks need, as in mirror=['data']"
    if not is_within(name, project.roots):
        return f"is outside the project, {' and '.join(project.roots)}; run the script in a directory that contains it"
    for parent in parents_of(name):
        if os.path.islink(parent) and parent not in project.followed:
            return f"leads through a symbolic link; list {project.shown(parent)} itself, and narrow it with exclude="
    if (real := project.followed.get(name)) is not None:
        if not os.path.exists(real):
            return f"is a symbolic link to {real}, which does not exist"
        others = [*project.mirrored, *(target for link, target in project.followed.items() if link != name)]
        if any(is_within(real, [other]) or is_within(other, [real]) for other in others):
            return f"is a symbolic link to {real}, which overlaps with the mirrored paths; list only one of the two"
    if os.path.exists(name) and not (os.path.isfile(name) or os.path.isdir(name)):
        return "is neither a regular file nor a directory"
    if not os.path.exists(name) and re.search(r"[*?]", entry):
        return "is a pattern; list its directory, and leave out files with exclude="
    if not project.mirrors(name, is_directory=os.path.isdir(name)):
        return "is excluded; remove it from mirror=, or change exclude="
    return ""
