"""Copies of an exception, for raising it in many tasks or threads.

Each ``raise`` of the same object adds to its traceback, which then shows the frames of all that have raised it before.
"""

from __future__ import annotations

from contextlib import suppress
from types import MemberDescriptorType, TracebackType


def copy_of_error(error: BaseException, traceback: TracebackType | None) -> BaseException:
    """Return a shallow copy of an error with a traceback; the error itself if only an extension can create its kind.

    ``copy.copy`` would call ``__init__`` with ``args``, which fails or changes the message for many classes.
    """
    kind = type(error)
    builtin: type[BaseException] = next(base for base in kind.__mro__ if base.__module__ == "builtins")
    try:
        copied = builtin.__new__(kind, *error.args)
    except (TypeError, ValueError):
        return error.with_traceback(traceback)
    for name in ("args", "__cause__", "__context__"):
        vars(BaseException)[name].__set__(copied, getattr(error, name))  # the class may be frozen
    for slot in [each for base in kind.__mro__ for each in vars(base).values() if type(each) is MemberDescriptorType]:
        with suppress(AttributeError):  # it is empty, or read-only
            if slot.__get__(error) is not getattr(copied, slot.__name__, slot):  # OSError would print a None
                slot.__set__(copied, slot.__get__(error))
    vars(copied).update(vars(error))
    if isinstance(notes := vars(error).get("__notes__"), list):
        vars(copied)["__notes__"] = notes.copy()
    return copied.with_traceback(traceback)
