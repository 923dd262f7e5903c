"""The results of a running chunk, in a file that outlives its worker. So a crash or a timeout fails only its own task.

The node keeps the file, and returns it when the process has ended; see ``_processes/journals.py``.

The rules of this file:

* A worker starts the next task of a chunk only after it has appended the result of the previous one. So the first task
  without a result may have started. The others have not, and never will.
* A single task leaves the file empty when it crashes, so that the farm sees an error, and may retry it.
* A task that hangs may hold the GIL and block signals. The watchdog of ``faulthandler`` needs neither: it appends the
  stacks to the file, and ends the process.
* A process has only one such watchdog, and a task may cancel it, as pytest does. So the node keeps the deadline too.
* A task that returns after its deadline ends the process. A kill by the node could otherwise hit the next task.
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
_FRAMES_OF_TASK = re.compile(r"^((?:  File .*\n)*?)  File .*_service\.py.* in _run_task$", re.MULTILINE)


class Journal:
    """The worker's side."""

    def __init__(self, file: io.FileIO, task_timeout: float | None) -> None:
        self._file = file
        self._task_timeout = task_timeout
        self._has_begun = False
        self._deadline = NO_DEADLINE
        self._pid = os.getpid()
        self._now = time.monotonic
        """A task may replace the module's function, as freezegun does."""

    def begin(self) -> None:
        """Begin a chunk of several tasks. If nothing can be written, as with ``ulimit -f``, it runs all the same."""
        self._has_begun = self._write(_BEGUN)

    def append(self, result: Pickle) -> bool:
        """Write a result, and return whether the next task may start."""
        buffers = [pickle.PickleBuffer(each) for each in result.buffers]
        return not self._has_begun or self._write(pickle.dumps((result.pieces, buffers, result.size), 5))

    def _write(self, record: bytes) -> bool:
        try:
            return self._file.write(record) == len(record)
        except OSError:
            return False

    def start_clock(self) -> None:
        if self._task_timeout is not None:
            self._deadline = self._now() + self._task_timeout
            set_deadline(self._file, self._deadline)
            faulthandler.dump_traceback_later(self._task_timeout, file=self._file, exit=True)

    def stop_clock(self) -> None:
        if self._task_timeout is None or os.getpid() != self._pid:  # a fork of the task shares the file
            return
        faulthandler.cancel_dump_traceback_later()
        set_deadline(self._file, NO_DEADLINE)
        if self._now() >= self._deadline:
            self._write(TIMED_OUT)
            os._exit(1)


class Remains(NamedTuple):
    """The script's side: what a worker has left."""

    cause: str
    """Why it has ended."""
    results: list[Pickle] | None
    """Those of the first tasks; None if it has not recorded them."""
    hung_at: str | None
    """The stack of the next task, if that has timed out."""

    @classmethod
    def of(cls, response: Sequence[memoryview]) -> Remains | None:
        """Return None for the response of a worker that lives."""
        if len(response[0]):
            return None
        content = bytes(response[2])
        results = None
        end = 0
        if (file := io.BytesIO(content)).read(len(_BEGUN)) == _BEGUN:
            results = list[Pickle]()
            with suppress(EOFError, pickle.UnpicklingError):  # a crash may have cut off the last one
                while content.startswith(pickle.PROTO, end := file.tell()):
                    results.append(Pickle(*pickle.load(file)))  # noqa: S301 - from the program's own worker
        return cls(
            str(response[1], "utf-8"), results, _stack(content[end:]) if content.startswith(TIMED_OUT, end) else None
        )


def _stack(dump: bytes) -> str:
    """Return the frames of the task in the form of a traceback."""
    found = _FRAMES_OF_TASK.search(dump.decode(errors="replace"))
    frames = reversed(found[1].splitlines(keepends=True) if found else [])
    return "".join(", in ".join(frame.rsplit(" in ", 1)) for frame in frames)
