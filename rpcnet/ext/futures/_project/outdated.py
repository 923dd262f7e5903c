"""In a worker: fails a task that would read an outdated copy of a mirrored file.

The *mirror* sends the changed files of the user's program (the *script*) to a host before each task. It cannot send a
file that the script has locked or keeps rewriting, or that a worker has open for writing. The host's copy is then
*outdated*. Most tasks never use such a file, which may be the script's own log or its database of results. So only the
tasks that open it get an error.

The functions of Python that open files, including ``sqlite3.connect``, raise audit events. An audit hook slows down
other calls and cannot be removed, so a process only adds the hook when it first learns of an outdated copy.
"""

from __future__ import annotations

import functools
import os
import sys
from collections.abc import Mapping
from typing import Any

from rpcnet._hosts.mirror import system
from rpcnet._hosts.mirror.marks import OutdatedCopy, stamp_at

copies: dict[str, OutdatedCopy] = {}
"""The outdated copies, by path. It is empty between chunks, which are the tasks of one call."""


def set_copies(latest: Mapping[str, OutdatedCopy]) -> None:
    """Set the copies that tasks must not read from now on."""
    copies.clear()
    if latest:
        copies.update(latest)
        _add_hook()


def check_open_files() -> None:
    """Raise ``OSError`` if this process has an outdated copy open, such as the database of its initializer."""
    for path, is_read_too in system.files_open_for_writing("self").items():
        if is_read_too:
            _check(path)


@functools.cache
def _add_hook() -> None:
    sys.addaudithook(_audit)


def _audit(event: str, arguments: tuple[Any, ...]) -> None:
    if not copies:
        return
    if event == "open":
        file, _, flags = arguments
        reads_old_content = not flags & (os.O_WRONLY | os.O_TRUNC)
        if reads_old_content and not isinstance(file, int):
            _check(os.path.realpath(os.fsdecode(file)))
    elif event == "sqlite3.connect":
        _check(os.path.realpath(_file_of(os.fsdecode(arguments[0]))))


def _file_of(database: str) -> str:
    """Return the path of a database, which may be given as a URI."""
    if not database.startswith("file:"):
        return database
    from urllib.parse import unquote, urlsplit  # noqa: PLC0415 - few tasks need it

    return unquote(urlsplit(database).path)


def _check(path: str) -> None:
    copy = copies.get(path)
    # With another stamp, the file has arrived after all, or a task has written its own file of that name.
    if copy is not None and stamp_at(path) == copy.stamp:
        raise OSError(copy.error)
