"""Keep credentials out of stack traces.

Error reporters such as Sentry send the variables of every frame: their reprs, and the content of plain containers. They
do so for a traceback, and for the live stack of a handler or of a log record.

The rules of this file:

* While a function waits, logs or runs code of the application, it may only have a credential in a :class:`Hidden`, or
  in an attribute that no repr shows.
* A function that has a plain credential in a variable, and that may raise, is decorated with :func:`hides_variables`.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable, Collection, MutableMapping
from typing import Any

from .tracebacks import clear_variables


class Hidden[T]:
    """A value that no repr shows."""

    __slots__ = ("_value",)

    def __init__(self, value: T) -> None:
        self._value = value

    def reveal(self) -> T:
        """Return the value. Pass it on without assigning it to a variable."""
        return self._value

    def __repr__(self) -> str:
        return "<hidden>"


def hides_variables[**P, T](function: Callable[P, T]) -> Callable[P, T]:
    """Decorate a plain function, so that if it raises, its frame and the frames below it have no variables."""

    @functools.wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> T:
        # This frame stays in the traceback with its variables, so it must not show the arguments either.
        bound = Hidden(functools.partial(function, *args, **kwargs))
        handled = sys.exception()
        del args, kwargs
        try:
            return bound.reveal()()
        except BaseException as error:
            clear_variables(error, until=handled)
            raise

    return call


class HiddenText(str):
    """A string that no repr shows."""

    __slots__ = ()

    def __repr__(self) -> str:
        return "<hidden>"


class _HiddenHeader(bytes):
    __slots__ = ()

    def __repr__(self) -> str:
        return "<hidden>"


def hide_authorization(scope: MutableMapping[str, Any], others: Collection[bytes] = ()) -> None:
    """Keep ``Authorization`` and other headers out of the repr of an ASGI scope. Their values stay the same."""
    headers = scope["headers"]
    if not isinstance(headers, list):
        headers = scope["headers"] = list(headers)
    for index, (name, value) in enumerate(headers):
        if name == b"authorization" or name in others:
            headers[index] = (name, _HiddenHeader(value))  # in place, because the frames above have the same list
