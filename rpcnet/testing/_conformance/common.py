"""Shared helpers of the conformance checks: report a broken rule, and call user code safely.

The rules of this file:

* A check passes silently or raises one AssertionError, which says where, what was observed, and the rule.
* An exception from user code becomes the cause of that error.
* Code that must not block is interrupted if it does, so that the check ends. This needs a signal, so it works only in
  the main thread and only if no other alarm is set.
"""

from __future__ import annotations

import signal
import sys
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import partial
from types import FrameType
from typing import Any

PATIENCE = 10.0
"""Real seconds after which code that must not block is reported as stuck."""
_MAX_SHOWN = 300


class _Stuck(BaseException):
    """Raised by the alarm. A BaseException, so that user code does not catch it by accident."""


def broken(where: str, what: str, rule: str) -> AssertionError:
    """Return the error for a broken rule.

    Args:
        where: the call or attribute that was checked.
        what: what was observed.
        rule: what must hold.
    """
    return AssertionError(f"{where}: {what}; the rule: {rule}")


def require(holds: object, where: str, what: str, rule: str) -> None:
    """Raise the error for a broken rule unless the condition holds."""
    if not holds:
        raise broken(where, what, rule)


def shown(value: object) -> str:
    """Return the text of a value, or of an error with its class, cut to a few lines."""
    if isinstance(value, BaseException):
        text = f"{type(value).__name__}: {value}" if str(value) else type(value).__name__
    else:
        text = repr(value)
    return text if len(text) <= _MAX_SHOWN else f"{text[:_MAX_SHOWN]}... ({len(text)} characters)"


@contextmanager
def must_not_raise(where: str, rule: str) -> Iterator[None]:
    """Convert an exception from user code into the error for a broken rule."""
    try:
        yield
    except Exception as error:
        raise broken(where, f"raised {shown(error)}", rule) from error


async def must_raise(
    kind: type[Exception] | tuple[type[Exception], ...], where: str, call: Callable[[], Awaitable[object]], rule: str
) -> Exception:
    """Require that an async call raises an error of this kind, and return it."""
    try:
        found = await call()
    except kind as error:
        return error
    except Exception as error:
        raise broken(where, f"raised {shown(error)}", rule) from error
    raise broken(where, f"returned {shown(found)}", rule)


def checked_call(method: Any, is_right: Callable[[Any], object], rule: str, *arguments: object) -> Any:
    """Call a method that never waits and never raises, and return its result if that is right."""
    name = (method.func if isinstance(method, partial) else method).__name__
    always = "it never waits and never raises"
    with must_not_raise(f"{name}()", always), promptly(f"{name}()", always):
        found = method(*arguments)
    require(is_right(found), f"{name}({', '.join(map(repr, arguments)):.40})", f"returned {shown(found)}", rule)
    return found


@contextmanager
def promptly(where: str, rule: str) -> Iterator[None]:
    """Interrupt code that does not return, and raise the error for a broken rule. For synchronous functions only."""
    if sys.platform == "win32" or not _can_interrupt():
        yield
        return

    def interrupt(_number: int, _frame: FrameType | None) -> None:
        raise _Stuck

    before = signal.signal(signal.SIGALRM, interrupt)
    signal.setitimer(signal.ITIMER_REAL, PATIENCE)
    try:
        yield
    except _Stuck:
        raise broken(where, f"did not return within {PATIENCE:g} seconds", rule) from None
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)


def _can_interrupt() -> bool:
    if sys.platform == "win32" or threading.current_thread() is not threading.main_thread():
        return False
    return signal.getitimer(signal.ITIMER_REAL)[0] == 0.0
