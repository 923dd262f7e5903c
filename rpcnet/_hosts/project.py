"""The directories of a script's project, and the paths that ``mirror=`` and ``exclude=`` select.

A *name* is an absolute, normalized path on the script's machine. Hosts use the same names, below a prefix.
"""

from __future__ import annotations

import functools
import os
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

RESERVED = ".rpcnet-"
"""Begins the names of rpcnet's own files in a project, which are never mirrored."""
_UPWARDS = re.compile(r"(?<![^/!])\.\.(?=/|$)")


def is_within(name: str, directories: Iterable[str]) -> bool:
    """Return whether a name is one of some directories, or below one."""
    return f"{name}/".startswith(tuple([each.rstrip("/") + "/" for each in directories]))


class Project(NamedTuple):
    """Plain data, which hosts and their worker processes get too."""

    directory: str
    """The working directory of the script."""
    roots: Sequence[str] = ()
    """The directories that form the project, without symbolic links."""
    aliases: Mapping[str, str] = {}
    """Paths with symbolic links by which the script knows directories of the project, and where they lead."""
    mirrored: Sequence[str] = ()
    """None is below another."""
    exclude: Sequence[str] = ()

    def without_alias(self, name: str) -> str:
        for alias, real in self.aliases.items():
            if is_within(name, [alias]):
                return real + name[len(alias) :]
        return name

    def excludes(self, name: str, *, is_directory: bool = False) -> bool:
        """Return whether a pattern matches a name. As in git, one cannot bring back a file of an excluded directory."""
        if not self.exclude:
            return False
        name = self.without_alias(name)
        if is_within(self.directory, [name]):
            return False
        relative = _UPWARDS.sub("^", os.path.relpath(name, self.directory))  # or ".*" would match all that is outside
        return matcher(tuple(self.exclude))(relative + "/" * is_directory)

    def skips(self, name: str, *, is_directory: bool) -> bool:
        """Return whether an entry of a mirrored directory is left out."""
        last = name.rpartition("/")[2]
        return last == "__pycache__" or last.startswith(RESERVED) or self.excludes(name, is_directory=is_directory)

    def mirrors(self, name: str, *, is_directory: bool = False) -> bool:
        """Return whether a name travels. It may be any text."""
        return (
            is_within(name, self.mirrored)
            and name == os.path.normpath(name)
            and not ("\0" in name or "/__pycache__/" in f"{name}/" or f"/{RESERVED}" in name)
            and not self.excludes(name, is_directory=is_directory)
        )

    def shown(self, name: str) -> str:
        """Return a name for a message."""
        return repr(os.path.relpath(name, self.directory))


@functools.lru_cache(16)
def matcher(patterns: tuple[str, ...]) -> Callable[[str], bool]:
    """Return a function that tells whether a relative path is excluded; that of a directory ends with a slash.

    Raises:
        ValueError: a pattern is invalid.
    """
    import pathspec  # noqa: PLC0415 - most runs do without it

    spec = pathspec.GitIgnoreSpec.from_lines(_UPWARDS.sub("^", each) for each in patterns)

    @functools.lru_cache(1024)
    def matches(path: str) -> bool:
        parent = path.rstrip("/").rpartition("/")[0]
        return (bool(parent) and matches(f"{parent}/")) or spec.match_file(path)

    return matches
