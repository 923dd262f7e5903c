"""The directories of a script's project, and the paths that ``mirror=`` and ``exclude=`` select.

The *script* is the user's program, and *hosts* are other machines that run its tasks. ``mirror=`` lists the paths that
are kept equal on all these machines, and ``exclude=`` has patterns as in ``.gitignore``. A *name* is an absolute,
normalized path on the script's machine. A name *travels* if the mirror copies it between the script and the hosts.
"""

from __future__ import annotations

import functools
import os
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

RESERVED = ".rpcnet-"
"""Begins the names of rpcnet's own files in a project, which are never mirrored."""
ENVIRONMENT_MARKS = ("pyvenv.cfg", "conda-meta")
"""A directory with one of these entries is a virtual or a conda environment."""
_END = "/\0"
"""A last part that :func:`_rule` appends to patterns and paths. No real path contains it."""
_UPWARDS = re.compile(r"(?<![^/!])\.\.(?=/|$)")
"""Matches the part ``..``. It is replaced with ``^`` in patterns and paths, so that ``.*`` does not match it.

For example, ``exclude=[".*"]`` means hidden files. It must not exclude ``../data`` because that begins with a dot.
"""


def is_within(name: str, directories: Iterable[str]) -> bool:
    """Return whether a name is one of some directories, or below one."""
    return f"{name}/".startswith(tuple([directory.rstrip("/") + "/" for directory in directories]))


def parents_of(name: str) -> Iterator[str]:
    """Yield the directories above a name, the nearest first, without the root."""
    while name := name.rpartition("/")[0]:
        yield name


class Project(NamedTuple):
    """The script's project, as plain data that hosts and their worker processes get too."""

    directory: str
    """The working directory of the script."""
    roots: Sequence[str] = ()
    """The directories that form the project, without symbolic links."""
    aliases: Mapping[str, str] = {}
    """Paths with symbolic links by which the script knows directories of the project, and where they lead."""
    mirrored: Sequence[str] = ()
    """The outermost names that ``mirror=`` lists. A listed name that is below another listed name is left out."""
    exclude: Sequence[str] = ()
    """The patterns of ``exclude=``, which are relative to ``directory``."""
    followed: Mapping[str, str] = {}
    """The symbolic links that ``mirror=`` lists, and their real paths. A host gets a copy of the target, not a link.

    Such a link may be below a name in ``mirrored``. With ``mirror=["data", "data/big"]`` and ``data/big -> /mnt/big``,
    ``mirrored`` has ``data``, and ``followed`` has ``data/big``.
    """
    translates_text: bool | None = None
    """Whether a ``str`` with an absolute path of the mirror is translated for hosts; None if the user has not said."""

    def link_above(self, name: str) -> str:
        """Return the innermost followed link that is this name or a parent of it; empty if there is none."""
        return max((link for link in self.followed if is_within(name, [link])), key=len, default="")

    def is_repository(self, name: str) -> bool:
        """Return whether a name belongs to the project's ``.git``, which goes to hosts but never comes back."""
        name = name.lower()  # The file system may ignore case, and `.GIT` would then be the same directory.
        return "/.git" in name and is_within(name, [f"{root}/.git".lower() for root in self.roots])

    def carries_link(self, name: str, target: str) -> bool:
        """Return whether a symbolic link travels, which it does if it leads to a mirrored name on every machine.

        For example, with ``mirror=["data"]``, ``data/latest -> run3`` travels, but ``data/up -> ../secrets`` does not.
        """
        if name in self.mirrored or name in self.followed:
            # The next run would follow this link, because `mirror=` lists it. So if a task could create such a link,
            # the link's target would become a part of the mirror.
            return False
        # Resolve the leading `..` parts of the target, but do not climb out of a followed link. Such a link is a plain
        # directory on a host, so its `..` leads to different places on the two machines. That `..` stays in `parts`.
        start = os.path.dirname(name)
        parts = [part for part in target.split("/") if part not in ("", ".")]
        if target.startswith("/"):
            start = "/"
        else:
            while parts[:1] == [".."] and start not in self.followed:
                start = os.path.dirname(start)
                del parts[0]
        if ".." in parts:
            return False  # If an earlier part is a link, `..` leads elsewhere than it seems to.
        end = self.without_alias(os.path.normpath("/".join([start.rstrip("/"), *parts])))
        # Only a link inside `.git` may lead into `.git`.
        return self.mirrors(end) and (self.is_repository(name) or not self.is_repository(end))

    def without_alias(self, name: str) -> str:
        """Return the project's own name for a path that leads through one of the aliases."""
        for alias, real in self.aliases.items():
            if is_within(name, [alias]):
                return real + name[len(alias) :]
        return name

    def excludes(self, name: str, *, is_directory: bool = False) -> bool:
        """Return whether ``exclude=`` matches a name. As in git, all below an excluded directory is excluded."""
        if not self.exclude:
            return False
        name = self.without_alias(name)
        if is_within(self.directory, [name]):
            return False  # The working directory and its parents are never excluded.
        relative = _UPWARDS.sub("^", os.path.relpath(name, self.directory))
        return matcher(tuple(self.exclude))(f"{relative}/" if is_directory else relative)

    def skips(self, name: str, *, is_directory: bool) -> bool:
        """Return whether an entry of a mirrored directory is left out."""
        last = name.rpartition("/")[2]
        return last == "__pycache__" or last.startswith(RESERVED) or self.excludes(name, is_directory=is_directory)

    def mirrors(self, name: str, *, is_directory: bool = False) -> bool:
        """Return whether a name travels. The name may be any text, such as an unchecked report of a host."""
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
    """Return a function that tells whether a relative path is excluded. The path of a directory ends with a slash.

    Raises:
        ValueError: a pattern is invalid.
    """
    # The last pattern that matches decides, so they are tried in reverse order.
    # `_rule` returns None for blank lines and comments.
    rules = [rule for pattern in reversed(patterns) if (rule := _rule(pattern)) is not None]

    @functools.lru_cache(1024)
    def matches(path: str) -> bool:
        bare = path.rstrip("/")
        is_directory = path != bare
        parent = bare.rpartition("/")[0]
        if parent and matches(f"{parent}/"):
            return True  # As in git, no `!` pattern can include a path again whose directory is excluded.
        for rule in rules:
            if (is_directory or not rule.needs_directory) and rule.expression.search(bare + _END):
                return rule.excludes
        return False

    return matches


class _Rule(NamedTuple):
    """One pattern of ``exclude=``."""

    expression: re.Pattern[str]
    needs_directory: bool
    """Whether the pattern ends with a slash, and so only matches directories."""
    excludes: bool
    """False for a pattern that begins with ``!``, which includes a path again."""


def _rule(pattern: str) -> _Rule | None:
    """Compile a line of a ``.gitignore``; None if it is blank or a comment.

    git asks whether a pattern matches a path itself, one level after another. In pathspec, a pattern also matches all
    that is below the path, and ``data/**`` matches ``data``. To get git's behaviour, both the pattern and the path get
    a last part that marks their end.
    """
    import pathspec  # noqa: PLC0415 - most runs do without it

    def compiled(line: str) -> list[Any]:
        """Return pathspec's pattern for a line, in a list; an empty list if the line is not a pattern."""
        return [parsed for parsed in pathspec.GitIgnoreSpec.from_lines([line]).patterns if parsed.include is not None]

    pattern = re.sub(r"(?<!\\)\s+$", "", pattern)  # trailing spaces, unless they are escaped
    if not compiled(pattern):
        return None
    text = _UPWARDS.sub("^", pattern).removeprefix("!")
    body = text.rstrip("/")
    if "/" not in body:
        body = f"**/{body}"  # A pattern without a slash matches at any depth.
    if body.endswith("/**"):
        body += "/*"  # In git, `data/**` matches all below `data`, but not `data` itself.
    if not text.strip("/"):
        return None  # Nothing but slashes is left, which matches no path.
    # The leading slash anchors the pattern at the working directory. For example, `*.log` becomes `/**/*.log/\0`.
    with_end = compiled(f"/{body.lstrip('/')}{_END}")
    if not with_end:
        return None
    expression = re.compile(with_end[0].regex.pattern, re.DOTALL)
    return _Rule(expression, needs_directory=text.endswith("/"), excludes=not pattern.startswith("!"))
