"""Carries the exception of a task from its worker to the script, which is the program that owns the executor.

Many exceptions do not survive pickling: they hold a lock or a socket, or their constructor expects other arguments than
``args``. So a worker sends two things (:func:`failure_of`): a :class:`Failure`, which is only text and always arrives,
and the best pickle that it can load again itself. The script turns both into an exception (:meth:`Failure.error`).

Pickles are loaded with ``copies=True`` here, so that the arrays in an exception do not use the pickle's own memory.

This file also has the errors for tasks that end without an outcome of their own: after a crash, and after a timeout.
"""

from __future__ import annotations

import linecache
import os
import re
import socket
import traceback
from concurrent.futures.process import BrokenProcessPool
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from rpcnet.errors import NoWorkers, RpcNetError, StatusError

from ._pickles import Pickle
from ._script.picklers import ResultPickler
from ._warnings.remedies import explain_missing_name

_OWN_FILES = str(Path(__file__).parent) + os.sep
OF_A_HOST = (OSError, ImportError)
"""The exceptions that may be the fault of a machine, so that the task could succeed on another machine."""
READ_ONLY = "a memmap is read-only on a host, where its file is not the script's: return the values, or write to a copy"
LOCAL_MANAGERS = (
    "the objects of a multiprocessing.Manager() work only on the script's machine, without hosts or on 'localhost': "
    "return the values instead, and combine them in the script"
)
"""The note for an exception for which :func:`is_from_manager_proxy` is true."""
_MAX_TEXT = 100_000
"""The most characters of a summary or a traceback."""
_WITHOUT_SOURCE = re.compile(r'^  File "(.+)", line (\d+), in .+\n(?!    )', re.MULTILINE)
"""Matches a frame of a formatted traceback that no line of source code follows. The groups are its file and line."""


class WorkerLost(BrokenProcessPool):
    """The process or the host of a task has ended, and the task may have run in part. The executor goes on."""


class RemoteTraceback(Exception):
    """The ``__cause__`` of an exception from a worker. Its text is the traceback there."""


def is_ctrl_c(error: BaseException) -> bool:
    """Return whether the script was interrupted. A ``KeyboardInterrupt`` that a task raises is only its outcome."""
    return isinstance(error, KeyboardInterrupt) and not isinstance(error.__cause__, RemoteTraceback)


def is_from_manager_proxy(error: BaseException) -> bool:
    """Return whether loading the proxy of a ``multiprocessing.Manager`` has failed, which connects to that manager."""
    return any(frame.name == "RebuildProxy" for frame in traceback.extract_tb(error.__traceback__))


class Failure(NamedTuple):
    """The description of an exception. Unlike the exception itself, it can always be pickled and loaded."""

    summary: str
    """The class and the message of the exception."""
    traceback: str
    pid: int
    may_be_of_host: bool = False
    """Whether it is an ``OSError`` or an ``ImportError``, which another machine may not raise."""

    def error(self, pickled: Pickle, machine: str) -> BaseException:
        """Load the exception in the script, with the worker's traceback as its cause.

        ``pickled`` is the pickle from :func:`failure_of`, and ``machine`` is the name of the worker's machine.
        """
        error: BaseException
        try:
            error = pickled.load(copies=True)
        except Exception as cause:  # noqa: BLE001 - loading runs code of the application
            error = RuntimeError(self.summary)
            error.add_note(f"the exception itself cannot be loaded here: {summary_of(cause)}")
        cause_text = f"in process {self.pid} on {machine}:\n{_WITHOUT_SOURCE.sub(_with_source, self.traceback)}"
        explain_missing_name(error, self.summary, cause_text)  # Adds a note if the task has missed a global.
        BaseException.__setattr__(error, "__cause__", RemoteTraceback(cause_text))  # the class may be frozen
        return error


def timeout_error(seconds: float | None, machine: str, stack: str) -> TimeoutError:
    """Return the exception for a task that was stopped after ``task_timeout``."""
    error = TimeoutError(f"the task was stopped on {machine} after task_timeout, {seconds:g} s")
    if stack:
        error.__cause__ = RemoteTraceback(f"it was here:\n{_WITHOUT_SOURCE.sub(_with_source, stack).rstrip()}")
    return error


def _with_source(frame: re.Match[str]) -> str:
    """Return a frame with its line of source code, if the script has that line, as it does for a notebook's cell."""
    line = linecache.getline(frame[1], int(frame[2])).strip()
    return f"{frame[0]}    {line}\n" if line else frame[0]


def failure_of(error: BaseException, pickler: ResultPickler) -> tuple[Failure, Pickle]:
    """Describe an exception in a worker, and pickle as much of it as can be loaded again."""
    # The traceback begins in the application's code, without the executor's own frames.
    frames = error.__traceback__
    while frames is not None and frames.tb_frame.f_code.co_filename.startswith(_OWN_FILES):
        frames = frames.tb_next
    text = "".join(traceback.format_exception(type(error), error, frames)).rstrip()
    failure = Failure(summary_of(error), text[-_MAX_TEXT:], os.getpid(), isinstance(error, OF_A_HOST))

    # First choice: the ordinary pickle. Loading it calls the constructor with `args`, which may give a different
    # exception. For example, a constructor that builds the message from its argument would build it a second time.
    with suppress(Exception):
        pickled = pickler.pickled(error)
        copy = pickled.load(copies=True)
        if summary_of(copy) == failure.summary:
            return failure, pickled

    # Second choice: the same class without its constructor, with those attributes that can be pickled.
    state = {name: value for name, value in vars(error).items() if _survives(value, pickler)}
    with suppress(Exception):
        base, args = _builtin_form(error)
        if not _survives(args, pickler):
            args = (str(error),)
        pickled = pickler.pickled(_Rebuilt(type(error), base, args, state))
        str(pickled.load(copies=True))  # `__str__` may need an attribute that was left out.
        return failure, pickled

    # Last resort: only the text.
    return failure, pickler.pickled(RuntimeError(failure.summary))


def summary_of(error: BaseException) -> str:
    """Return the class and the text of an exception."""
    try:
        return f"{type(error).__qualname__}: {error}"[:_MAX_TEXT]
    except Exception:  # noqa: BLE001 - from `__str__`
        return type(error).__qualname__


def _survives(value: object, pickler: ResultPickler) -> bool:
    """Return whether a value can be pickled and loaded again."""
    try:
        pickler.pickled(value).load(copies=True)
    except Exception:  # noqa: BLE001 - pickling runs code of the application
        return False
    return True


def _builtin_form(error: BaseException) -> tuple[Any, tuple[object, ...]]:
    """Return the first built-in base class of an exception, and the arguments for that class's constructor.

    From those arguments, the constructor sets fields such as ``errno`` and ``filename``.
    """
    base: Any = next(cls for cls in type(error).__mro__ if cls.__module__ == "builtins")
    return base, base.__reduce__(error)[1]  # `__reduce__` returns the class, the arguments, and perhaps the state.


class _Rebuilt(NamedTuple):
    """Loads as an exception whose own constructor has not run."""

    cls: type
    base: type
    """The built-in base class, whose constructor runs instead, with ``args``."""
    args: tuple[object, ...]
    state: dict[str, object]
    """The attributes of the exception."""

    def __reduce__(self) -> tuple[Any, ...]:
        return _rebuild, tuple(self)


def _rebuild(cls: type, base: Any, args: tuple[object, ...], state: dict[str, object]) -> object:
    error = base.__new__(cls, *args)
    base.__init__(error, *args)
    vars(error).update(state)
    return error


def machine_of(node: str) -> str:
    """Return the name of a node's machine, for messages."""
    return socket.gethostname() if node == "local" else node


def cause_of(error: RpcNetError) -> tuple[str | None, str]:
    """Return the host on which a call was lost, if any, and why."""
    if isinstance(error, StatusError) and error.hops:
        return error.hops[0].node, error.message
    if isinstance(error, NoWorkers):
        return None, "no host is left, and none has come back in time"
    return None, str(error)
