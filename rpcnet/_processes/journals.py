"""A file in which a worker process records the progress of its call, and which its node keeps beyond a crash.

Only the pool of an executor has these. Its processes run one call at a time, and empty the file before they claim the
next one. If a process ends with something in its file, that is the result of the call, so the caller's farm does not
repeat it. The node does not look at the content.

Before the content, the file has the deadline of the running task. The node kills a process that misses it, so no task
can escape it. A chunk may have thousands of short tasks, and a message for each would keep the node busy.
"""

from __future__ import annotations

import contextlib
import io
import os
import struct
import sys
import tempfile
import time
from typing import IO

import cbor2

from rpcnet._net.rpc.sealed_parts import create_file

VARIABLE = "_RPCNET_JOURNAL"
"""Has the descriptor. It is not a setting, so it lacks the prefix of those."""
TIMED_OUT = b"Timeout ("
"""Follows the content if a task has missed its deadline. The stacks that ``faulthandler`` writes begin with it too."""
NO_DEADLINE = 0.0
_DEADLINE = struct.Struct("d")
_GRACE = 0.5
"""Seconds after a deadline in which a process may write its stacks, and end by itself."""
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
    _own[0].seek(_DEADLINE.size)
    return _own[0]


def clear() -> None:
    """Empty the file of this worker process, if it has one. At the end of a call, its response could still be lost."""
    for file in _own:
        if file.tell() > _DEADLINE.size:
            file.truncate(_DEADLINE.size)
            file.seek(_DEADLINE.size)


def set_deadline(file: io.FileIO, deadline: float) -> None:
    """Record when the running task must have ended, by ``time.monotonic()``."""
    if sys.platform == "win32":
        raise NotImplementedError
    with contextlib.suppress(OSError):  # as with `ulimit -f 0`
        os.pwrite(file.fileno(), _DEADLINE.pack(deadline), 0)


def is_overdue(file: IO[bytes]) -> bool:
    """Return whether the task that a worker process runs has missed its deadline."""
    if sys.platform == "win32":
        raise NotImplementedError
    now = time.monotonic()  # first, or a pause of the node would count against a task that has ended meanwhile
    recorded = os.pread(file.fileno(), _DEADLINE.size, 0)
    if len(recorded) < _DEADLINE.size:
        return False
    [deadline] = _DEADLINE.unpack(recorded)
    if deadline == NO_DEADLINE or now < deadline + _GRACE:
        return False
    return recorded == os.pread(file.fileno(), _DEADLINE.size, 0)  # the first read may have overlapped with a write


def as_result(file: IO[bytes], cause: str, *, has_timed_out: bool) -> bytes | None:
    """Encode a list of an empty part, the cause of the process's end, and the content; None if there is none."""
    with contextlib.suppress(OSError):
        file.seek(_DEADLINE.size)
        content = file.read()
        if has_timed_out:
            content += TIMED_OUT
        if content:
            return cbor2.dumps([b"", cause.encode(), content])
    return None
