"""The exception of a task on its way to the script, and the error for a task without an outcome."""

from __future__ import annotations

import linecache
import os
import re
import traceback
from concurrent.futures.process import BrokenProcessPool
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from ._pickles import Pickle
from ._script.picklers import ResultPickler
from ._warnings.remedies import explain_missing_name

_OWN_FILES = str(Path(__file__).parent) + os.sep
OF_A_HOST = (OSError, ImportError)
LOCAL_MANAGERS = (
    "the objects of a multiprocessing.Manager() work only on the script's machine, without hosts or on 'localhost': "
    "return the values instead, and combine them in the script"
)
_MAX_TEXT = 100_000
_WITHOUT_SOURCE = re.compile(r'^  File "(.+)", line (\d+), in .+\n(?!    )', re.MULTILINE)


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
    """An exception, in a form that always arrives."""

    summary: str
    """Its class and its text."""
    traceback: str
    pid: int
    may_be_of_host: bool = False
    """Whether it is an ``OSError`` or an ``ImportError``, which another machine may not raise."""

    def error(self, pickled: Pickle, machine: str) -> BaseException:
        """Return the exception in the script."""
        error: BaseException
        try:
            error = pickled.load(copies=True)
        except Exception as cause:  # noqa: BLE001 - loading runs code of the application
            error = RuntimeError(self.summary)
            error.add_note(f"the exception itself cannot be loaded here: {summary_of(cause)}")
        cause_text = f"in process {self.pid} on {machine}:\n{_WITHOUT_SOURCE.sub(_with_source, self.traceback)}"
        explain_missing_name(error, self.summary, cause_text)
        BaseException.__setattr__(error, "__cause__", RemoteTraceback(cause_text))  # the class may be frozen
        return error


def timeout_error(seconds: float | None, machine: str, stack: str) -> TimeoutError:
    """Return the exception of a task that was stopped."""
    error = TimeoutError(f"the task was stopped on {machine} after task_timeout, {seconds:g} s")
    if stack:
        error.__cause__ = RemoteTraceback(f"it was here:\n{_WITHOUT_SOURCE.sub(_with_source, stack).rstrip()}")
    return error


def _with_source(frame: re.Match[str]) -> str:
    """Add a line that only the script has, such as one of a notebook's cell."""
    line = linecache.getline(frame[1], int(frame[2])).strip()
    return f"{frame[0]}    {line}\n" if line else frame[0]


def failure_of(error: BaseException, pickler: ResultPickler) -> tuple[Failure, Pickle]:
    """Describe an exception in a worker, and pickle as much of it as can be loaded again."""
    frames = error.__traceback__
    while frames is not None and frames.tb_frame.f_code.co_filename.startswith(_OWN_FILES):
        frames = frames.tb_next
    text = "".join(traceback.format_exception(type(error), error, frames)).rstrip()
    failure = Failure(summary_of(error), text[-_MAX_TEXT:], os.getpid(), isinstance(error, OF_A_HOST))
    with suppress(Exception):
        copy = (pickled := pickler.pickled(error)).load(copies=True)
        if summary_of(copy) == failure.summary:  # pickle calls the constructor with `args`, which it may not expect
            return failure, pickled
    state = {name: value for name, value in vars(error).items() if _survives(value, pickler)}
    with suppress(Exception):
        base, args = _builtin_form(error)
        kept = _Rebuilt(type(error), base, args if _survives(args, pickler) else (str(error),), state)
        str((pickled := pickler.pickled(kept)).load(copies=True))
        return failure, pickled
    return failure, pickler.pickled(RuntimeError(failure.summary))


def summary_of(error: BaseException) -> str:
    """Return the class and the text of an exception."""
    try:
        return f"{type(error).__qualname__}: {error}"[:_MAX_TEXT]
    except Exception:  # noqa: BLE001 - from `__str__`
        return type(error).__qualname__


def _survives(value: object, pickler: ResultPickler) -> bool:
    try:
        pickler.pickled(value).load(copies=True)
    except Exception:  # noqa: BLE001 - pickling runs code of the application
        return False
    return True


def _builtin_form(error: BaseException) -> tuple[Any, tuple[object, ...]]:
    """Return the nearest built-in class, and arguments from which it sets fields such as ``errno`` and ``filename``."""
    base: Any = next(each for each in type(error).__mro__ if each.__module__ == "builtins")
    return base, base.__reduce__(error)[1]


class _Rebuilt(NamedTuple):
    """Loads as an exception whose own constructor has not run."""

    cls: type
    base: type
    args: tuple[object, ...]
    state: dict[str, object]

    def __reduce__(self) -> tuple[Any, ...]:
        return _rebuild, tuple(self)


def _rebuild(cls: type, base: Any, args: tuple[object, ...], state: dict[str, object]) -> object:
    error = base.__new__(cls, *args)
    base.__init__(error, *args)
    vars(error).update(state)
    return error
