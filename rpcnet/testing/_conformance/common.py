"""Helpers that all ``check_*`` functions share: they report a broken rule, and call the user's code safely.

The rules of this file:

* A check passes silently or raises one AssertionError. Its message has three parts, which are parameters of most
  functions here: ``where`` names the call that was checked, ``what`` is the observation, and ``rule`` says what must
  hold. For example: "rng(): gave two nodes the same numbers; the rule: every node has a generator of its own".
* An exception from the user's code becomes the cause of that AssertionError.
* If code blocks although it must not, it is interrupted, so that the check does not hang. This needs SIGALRM, so it
  works only in the main thread and only if no other alarm is set.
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
    """Return the repr of a value, or the class and message of an error, cut to a few lines."""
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
        result = await call()
    except kind as error:
        return error
    except Exception as error:
        raise broken(where, f"raised {shown(error)}", rule) from error
    raise broken(where, f"returned {shown(result)}", rule)


def checked_call(method: Any, is_right: Callable[[Any], object], rule: str, *arguments: object) -> Any:
    """Call a method that must neither block nor raise, and return its result. ``is_right`` checks the result."""
    name = (method.func if isinstance(method, partial) else method).__name__
    always = "it never waits and never raises"
    with must_not_raise(f"{name}()", always), promptly(f"{name}()", always):
        result = method(*arguments)
    require(is_right(result), f"{name}({', '.join(map(repr, arguments)):.40})", f"returned {shown(result)}", rule)
    return result


@contextmanager
def promptly(where: str, rule: str) -> Iterator[None]:
    """Interrupt a synchronous block if it does not end within ``PATIENCE``, and report a broken rule."""
    if sys.platform == "win32" or not _can_interrupt():
        yield
        return

    def interrupt(_number: int, _frame: FrameType | None) -> None:
        raise _Stuck

    previous_handler = signal.signal(signal.SIGALRM, interrupt)
    signal.setitimer(signal.ITIMER_REAL, PATIENCE)
    try:
        yield
    except _Stuck:
        raise broken(where, f"did not return within {PATIENCE:g} seconds", rule) from None
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, previous_handler)


def _can_interrupt() -> bool:
    """Return whether SIGALRM is available here, and no other code, such as pytest-timeout, has set an alarm."""
    if sys.platform == "win32" or threading.current_thread() is not threading.main_thread():
        return False
    return signal.getitimer(signal.ITIMER_REAL)[0] == 0.0
