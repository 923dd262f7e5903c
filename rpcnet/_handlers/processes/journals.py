"""A file in which a worker process records the progress of its call, and which its node keeps beyond a crash.

Only the pool of an executor has these. Its processes run one call at a time, and empty the file before they claim the
next one. If a process ends with something in its file, that is the result of the call, so the caller's farm does not
repeat it. The node does not look at the content.
"""

from __future__ import annotations

import contextlib
import io
import os
import tempfile
from typing import IO

import cbor2

from rpcnet._net.rpc.sealed_parts import create_file

VARIABLE = "_RPCNET_JOURNAL"
"""Has the descriptor. It is not a setting, so it lacks the prefix of those."""
_own: list[io.FileIO] = []


def create() -> IO[bytes]:
    """Return a new file without a name, in memory if the system can do that; or raise ``OSError``."""
    with contextlib.suppress(OSError):
        return io.FileIO(create_file(b"rpcnet journal"), "r+")
    return tempfile.TemporaryFile(buffering=0)


def inherited() -> io.FileIO:
    """Return the file of this worker process, once."""
    os.set_inheritable(descriptor := int(os.environ.pop(VARIABLE)), False)  # noqa: FBT003 - positional only
    _own.append(io.FileIO(descriptor, "w", closefd=False))
    return _own[0]


def clear() -> None:
    """Empty the file of this worker process, if it has one. At the end of a call, its response could still be lost."""
    for file in _own:
        if file.tell():
            file.truncate(0)
            file.seek(0)


def as_result(file: IO[bytes], cause: str) -> bytes | None:
    """Encode a list of an empty part, the cause of the process's end, and the content; None if there is none."""
    with contextlib.suppress(OSError):
        file.seek(0)
        if content := file.read():
            return cbor2.dumps([b"", cause.encode(), content])
    return None
