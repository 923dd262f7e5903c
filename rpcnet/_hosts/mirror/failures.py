"""Describes why the mirror could not copy a file between the script and a host, and lists such files in messages."""

from __future__ import annotations

import enum
import errno
from collections.abc import Collection
from typing import NamedTuple

from rpcnet._util.log_text import on_one_line

_SHOWN_LINES = 10
_RACES = (errno.ENOENT, errno.ENOTDIR, errno.EISDIR, errno.ENOTEMPTY, errno.EEXIST, errno.ELOOP)
"""Each of these errors means that a path has changed since the mirror last looked at it."""


class Cause(enum.IntEnum):
    """The kind of a failure, which says what may help against it."""

    CHANGED = enum.auto()
    """Another attempt may succeed."""
    HELD = enum.auto()
    """The host has a change of its own, which must come back first."""
    LOCKED = enum.auto()
    """A process must close the file."""
    NO_ROOM = enum.auto()
    OTHER = enum.auto()


class Failure(NamedTuple):
    """The failure of one file."""

    cause: Cause
    text: str


CHANGED = Failure(Cause.CHANGED, "it has changed while it was copied")
HELD = Failure(Cause.HELD, "the host has a version that has not come back")


class Refused(OSError):
    """The mirror itself has given up a file."""

    def __init__(self, failure: Failure) -> None:
        super().__init__(failure.text)
        self.failure = failure


def failure_of(error: OSError) -> Failure:
    """Describe an error, without the name of a temporary file."""
    if isinstance(error, Refused):
        return error.failure
    text = error.strerror or str(error)
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        return Failure(Cause.NO_ROOM, text)
    if error.errno in _RACES:
        return Failure(Cause.CHANGED, f"{CHANGED.text} ({text})")
    return Failure(Cause.OTHER, text)


def listed(lines: Collection[str]) -> str:
    """Return the first lines of a list for a message."""
    shown = sorted(lines)[:_SHOWN_LINES]
    if len(lines) > len(shown):
        shown.append(f"and {len(lines) - len(shown):,} more")
    return "".join(f"\n    {on_one_line(line)}" for line in shown)
