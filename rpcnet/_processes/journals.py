"""The *journal* of a worker process: a file in which it records the progress of its call, and which survives a crash.

Only the pool of an executor (``rpcnet.ext.futures``) has journals. There, a call is a *chunk* of many tasks, and a
process runs one call at a time. If the process dies in the middle of a chunk, the finished tasks should not run again.

So the process records its progress in the journal, which it empties before each call. If it dies with something in its
journal, the node returns that content as the result of the call, without interpreting it. The caller thereby learns how
far the chunk has got, and its retry logic does not repeat the whole call.

The file begins with the deadline of the running task::

    | deadline (8 bytes) | content ... |

The node kills a process that misses this deadline, so no task can escape its timeout. The deadline is in the file
because a chunk may have thousands of short tasks, and a message for each task would keep the node busy.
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
"""The environment variable with the descriptor. It is not a setting, so it does not begin with ``RPCNET_``."""
TIMED_OUT = b"Timeout ("
"""Follows the content if a task has missed its deadline. The stacks that ``faulthandler`` writes begin with it too."""
NO_DEADLINE = 0.0
_DEADLINE = struct.Struct("d")
_GRACE = 0.5
"""Seconds after a deadline in which a process may write its stacks, and end by itself."""
_own: list[io.FileIO] = []
"""The journal of this worker process, once it is open. Empty in a process without a journal."""


def create() -> IO[bytes]:
    """Return a new file without a name, in memory if the system can do that; or raise ``OSError``."""
    with contextlib.suppress(OSError):
        return io.FileIO(create_file(b"rpcnet journal"), "r+")
    return tempfile.TemporaryFile(buffering=0)


def inherited() -> io.FileIO:
    """Open the journal of this worker process, and return it. This may only be called once."""
    descriptor = int(os.environ.pop(VARIABLE))
    os.set_inheritable(descriptor, False)  # noqa: FBT003 - positional only
    file = io.FileIO(descriptor, "w", closefd=False)
    _own.append(file)
    file.seek(_DEADLINE.size)
    return file


def clear() -> None:
    """Empty the journal of this worker process, if it has one.

    This is done before the next call starts. The end of a call would be too early, because the response could still be
    lost in a crash.
    """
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
    # Read the clock first. Otherwise a pause of the node would count against a task that has ended meanwhile.
    now = time.monotonic()
    recorded = os.pread(file.fileno(), _DEADLINE.size, 0)
    if len(recorded) < _DEADLINE.size:
        return False
    [deadline] = _DEADLINE.unpack(recorded)
    if deadline == NO_DEADLINE or now < deadline + _GRACE:
        return False
    return recorded == os.pread(file.fileno(), _DEADLINE.size, 0)  # the first read may have overlapped with a write


def as_result(file: IO[bytes], cause: str, *, has_timed_out: bool) -> bytes | None:
    """Return the encoded result of a call whose process has died; None if the journal is empty or cannot be read.

    The result is a list of three byte strings:

    1. An empty string. It tells the caller that the process has died, because in an ordinary response of a worker the
       first part is never empty.
    2. The cause of the process's end.
    3. The journal's content.
    """
    with contextlib.suppress(OSError):
        file.seek(_DEADLINE.size)
        content = file.read()
        if has_timed_out:
            content += TIMED_OUT
        if content:
            return cbor2.dumps([b"", cause.encode(), content])
    return None
