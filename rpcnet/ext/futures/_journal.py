"""Records the progress of a worker in a file, so that a crash or a timeout fails only the task that has caused it.

A worker runs a *chunk* of tasks in one call, and returns all their results at the end. If the process died in between,
those results would be lost. So the worker also appends each result to its *journal*. The node that supervises the
process keeps this file, and returns its content when the process has ended; see ``_processes/journals.py``. The user's
program then reads it as :class:`Remains`. After a timeout in the third task, the content is::

    "chunk" | pickle of result 1 | pickle of result 2 | "Timeout (" ... the stacks of the threads

The rules of this file:

* A worker starts the next task of a chunk only after it has appended the result of the previous task. So the first task
  without a result may have started. The tasks after it have not, and never will.
* A chunk with a single task records no results, because there is no doubt which task has crashed. The file is then
  empty after a crash, and the call ends with an ordinary error, so that the client can retry it.
* If the host is lost, or the worker cannot write the file, the script cannot know which tasks had started. All tasks of
  the chunk then fail, unless the executor is idempotent.
"""

from __future__ import annotations

import faulthandler
import io
import os
import pickle
import re
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

from rpcnet._processes.journals import NO_DEADLINE, TIMED_OUT, set_deadline

from ._pickles import Pickle

_BEGUN = b"chunk\n"
"""The first record of a journal in which results are recorded."""
_FRAMES_OF_TASK = re.compile(r"^((?:  File .*\n)*?)  File .*_service\.py.* in _run_task$", re.MULTILINE)
"""Captures the frames above ``_run_task`` in a dump of ``faulthandler``, which lists the innermost frame first."""


class Journal:
    """Writes the journal, in a worker."""

    def __init__(self, file: io.FileIO, task_timeout: float | None) -> None:
        self._file = file
        self._task_timeout = task_timeout
        self._has_begun = False
        """Whether results are being recorded."""
        self._deadline = NO_DEADLINE
        self._pid = os.getpid()
        self._now = time.monotonic
        """Saved here, because a task may replace ``time.monotonic``, as freezegun does."""

    def begin(self) -> None:
        """Begin a chunk of several tasks.

        If nothing can be written, as with ``ulimit -f``, the chunk runs without a journal.
        """
        self._has_begun = self._write(_BEGUN)

    def append(self, result: Pickle) -> bool:
        """Write a result. Return False if that has failed, in which case the next task must not start."""
        buffers = [pickle.PickleBuffer(buffer) for buffer in result.buffers]
        if not self._has_begun:
            return True  # The chunk runs without a journal, so the next task may start.
        return self._write(pickle.dumps((result.pieces, buffers, result.size), 5))

    def _write(self, record: bytes) -> bool:
        """Append a record, and return whether all of it was written."""
        try:
            return self._file.write(record) == len(record)
        except OSError:
            return False

    def start_clock(self) -> None:
        """Start the timeout of a task, if the executor has a ``task_timeout``.

        A task that hangs may hold the GIL and block signals. The watchdog of ``faulthandler`` works even then: it
        appends the stacks to the file, and ends the process. But a process has only one such watchdog, and a task may
        cancel it, as pytest does. So ``set_deadline`` also tells the supervising node when to kill the process.
        """
        if self._task_timeout is not None:
            self._deadline = self._now() + self._task_timeout
            set_deadline(self._file, self._deadline)
            faulthandler.dump_traceback_later(self._task_timeout, file=self._file, exit=True)

    def stop_clock(self) -> None:
        """End the timeout of a task, and exit the process if the task was late."""
        # If the task has forked, the child also gets here. It shares the file, and must not change it.
        if self._task_timeout is None or os.getpid() != self._pid:
            return
        faulthandler.cancel_dump_traceback_later()
        set_deadline(self._file, NO_DEADLINE)
        if self._now() >= self._deadline:
            # The node may be about to kill this process, which would hit the next task if the worker went on.
            self._write(TIMED_OUT)
            os._exit(1)


class Remains(NamedTuple):
    """The journal of a worker that has ended, as the user's program reads it."""

    cause: str
    """Why the process has ended."""
    results: list[Pickle] | None
    """The results of the first tasks of the chunk; None if the worker has not recorded results."""
    hung_at: str | None
    """The stack of the task that has timed out; None after a crash."""

    @classmethod
    def of(cls, response: Sequence[memoryview]) -> Remains | None:
        """Parse a response from the node of a dead worker. Return None if it is the ordinary response of a worker."""
        # The node's response has three parts: an empty one, the cause, and the content of the journal. In a worker's
        # response, the first part is never empty.
        if len(response[0]):
            return None
        content = bytes(response[2])
        file = io.BytesIO(content)
        results = None
        end = 0  # Where the results end.
        if file.read(len(_BEGUN)) == _BEGUN:
            results = list[Pickle]()
            end = file.tell()
            with suppress(EOFError, pickle.UnpicklingError):  # A crash may have cut off the last result.
                while content.startswith(pickle.PROTO, end):  # Each pickle begins with this opcode.
                    results.append(Pickle(*pickle.load(file)))  # noqa: S301 - from the program's own worker
                    end = file.tell()
        cause = str(response[1], "utf-8")
        hung_at = _stack(content[end:]) if content.startswith(TIMED_OUT, end) else None
        return cls(cause, results, hung_at)


def _stack(dump: bytes) -> str:
    """Return the frames of the task from a dump of ``faulthandler``, in the order and the format of a traceback."""
    match = _FRAMES_OF_TASK.search(dump.decode(errors="replace"))
    frames = reversed(match[1].splitlines(keepends=True) if match else [])
    # A dump has "line 3 in f" where a traceback has "line 3, in f".
    return "".join(", in ".join(frame.rsplit(" in ", 1)) for frame in frames)
