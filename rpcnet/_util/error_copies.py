"""Copies of an exception, for raising it in many tasks or threads.

Each ``raise`` of the same object adds to its traceback, which would then show the frames of all earlier raises too.
"""

from __future__ import annotations

import copy
from contextlib import suppress
from types import MemberDescriptorType, TracebackType


def copy_of_error(error: BaseException, traceback: TracebackType | None) -> BaseException:
    """Return a shallow copy of an error with a traceback; the error itself if it cannot be copied.

    ``copy.copy`` would call ``__init__`` with ``args``, which fails or changes the message for many classes.
    """
    kind = type(error)
    builtin: type[BaseException] = next(base for base in kind.__mro__ if base.__module__ == "builtins")
    # Create the object without running any constructor of the application.
    try:
        copied = builtin.__new__(kind, *error.args)
    except TypeError, ValueError:
        copied = _copy_by_extension(error)
    if copied is error:  # No copy could be made.
        return error.with_traceback(traceback)
    # Set the attributes through their descriptors, because the class may be frozen.
    for name in ("args", "__cause__", "__context__"):
        vars(BaseException)[name].__set__(copied, getattr(error, name))
    # Copy the attributes that are not in `__dict__`: `__slots__`, and the fields of built-in errors, such as `errno`.
    slots = [member for base in kind.__mro__ for member in vars(base).values() if type(member) is MemberDescriptorType]
    for slot in slots:
        no_value = slot  # A sentinel for an empty slot of the copy: no slot has its own descriptor as its value.
        with suppress(AttributeError):  # the slot is empty, or read-only
            # Only set what differs. An unset field of OSError reads as None, but is printed once it is set to None.
            if slot.__get__(error) is not getattr(copied, slot.__name__, no_value):
                slot.__set__(copied, slot.__get__(error))
    vars(copied).update(vars(error))
    if isinstance(notes := vars(error).get("__notes__"), list):
        vars(copied)["__notes__"] = notes.copy()
    return copied.with_traceback(traceback)


def _copy_by_extension(error: BaseException) -> BaseException:
    """Copy an error that only an extension can create, like pydantic's; return it if the copy would differ."""
    with suppress(Exception):
        copied = copy.copy(error)
        if type(copied) is type(error) and str(copied) == str(error):
            return copied
    return error
