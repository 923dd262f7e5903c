"""Turns the error of a command into an exit code, and into a line of text or JSON for standard error.

The rules of this file:

* A failed call has a status, such as NOT_FOUND. Its exit code is 64 plus the number of that status, so that scripts can
  tell the statuses apart. Other errors have the code 2 if an argument or a setting is invalid, and 1 otherwise.
* An error that the method declares with ``raises=`` is reported with its name and its fields.
* Tracebacks and the log are only shown with ``rpcnet --debug``.
* This file must import neither click nor Trio, because ``_quick_ping.py`` uses it and has to start quickly.
"""

from __future__ import annotations

import errno
import json
import logging
import socket
import sys
import traceback
from collections.abc import Mapping
from contextvars import ContextVar
from typing import Any

import attrs

from rpcnet._json.invalid import InvalidInput
from rpcnet.errors import ApplicationError, ConfigError, SecurityError, StatusError

_NOWHERE = logging.NullHandler()
"""A log handler that discards records. Without any handler, Python would print warnings to standard error."""
BROKEN_PIPE_CODE = 141
"""The exit code if the reader of standard output has gone: 128 + SIGPIPE, also on Windows, which has no such signal."""

debugging: ContextVar[bool] = ContextVar("rpcnet debugging", default=False)
"""Whether ``--debug`` was given."""


def show_traceback(error: BaseException) -> None:
    """Print the traceback of an error if ``--debug`` was given."""
    if debugging.get():
        traceback.print_exception(error)


def keep_log_quiet() -> None:
    """Suppress log output unless ``--debug`` was given: the command reports errors itself."""
    if not debugging.get():
        logging.getLogger("rpcnet").addHandler(_NOWHERE)


_CONTROLS = {code: f"\\u{code:04x}" for code in range(0x7F, 0xA0)}
"""Control characters that JSON permits in strings, and terminals interpret."""


def to_line(data: Any) -> str:
    """Return data as JSON on one line."""
    return json.dumps(data, ensure_ascii=False, allow_nan=False).translate(_CONTROLS)


def printable(text: str) -> str:
    """Return text with all control characters escaped, except line ends, so that it is safe to print to a terminal."""
    return "".join(
        letter if letter.isprintable() or letter == "\n" else letter.encode("unicode_escape").decode()
        for letter in text
    )


def one_line(text: str) -> str:
    """Return text with all control characters escaped, including line ends. Even a node's name can contain them."""
    return printable(text).replace("\n", "\\n")


NO_NODE_HINT = "use --node HOST:PORT, or start a node with 'rpcnet agent'"
_FIRST_STATUS = 64
"""The exit code of a failed call is this number plus the number of its status."""
_TRANSIENT_ERRNOS = frozenset(
    {
        *(errno.EADDRINUSE, errno.EADDRNOTAVAIL, errno.ENETDOWN, errno.ENETUNREACH, errno.EHOSTUNREACH, errno.ENODEV),
        *(errno.EAGAIN, errno.EINTR, errno.EIO, errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM, errno.ESTALE),
        *(errno.ENOSPC, errno.ETIMEDOUT),
    }
)
"""System errors that can disappear without a change of settings."""


@attrs.frozen(eq=False)
class Declared(Exception):
    """Wraps an error that the called method declares, so that it can be reported with its fields."""

    error: ApplicationError
    fields: Mapping[str, Any]
    """The fields of the error, as JSON data."""


def may_pass(error: Exception) -> bool:
    """Return whether the cause of an error may be temporary, such as an address that is still in use.

    A restart may help then, so the error gets the exit code 1 even if it is a ``ConfigError``.
    """
    cause = error.__cause__
    if isinstance(cause, socket.gaierror):
        return cause.errno == socket.EAI_AGAIN
    return isinstance(cause, OSError) and cause.errno in _TRANSIENT_ERRNOS


def exit_code(error: Exception) -> int:
    """Return 64 + the status number (69 for NOT_FOUND, 78 for UNAVAILABLE), 2 for invalid arguments, or else 1."""
    match error:
        case Declared():
            return exit_code(error.error)
        case StatusError():
            return _FIRST_STATUS + error.status
        case ConfigError() | SecurityError() | InvalidInput():
            return 1 if may_pass(error) else 2
    return 1


def report_error(error: Exception, *, as_json: bool) -> int:
    """Print an error on standard error, and return the exit code."""
    show_traceback(error)
    print(to_line(error_data(error)) if as_json else printable(error_line(error)), file=sys.stderr)
    return exit_code(error)


def error_line(error: Exception) -> str:
    """Return an error as one line: its status, its message with the id from the node's log, and its notes."""
    return "; ".join([_line(error), *getattr(error, "__notes__", ())])


def _line(error: Exception) -> str:
    match error:
        case Declared():
            return _line(error.error)
        case StatusError():
            return f"{error.status.name}: {error}"
    return f"rpcnet: {error}"


def error_data(error: Exception) -> dict[str, Any]:
    """Return an error as JSON data."""
    match error:
        case Declared():
            data = error_data(error.error)
            return {**data, "error": type(error.error).__name__, "fields": dict(error.fields)}
        case StatusError():
            return {
                "status": error.status.name,
                "code": int(error.status),
                "message": error.message,
                "call_id": error.call_id,
                "hops": [{"node": hop.node, "method": hop.method, "call_id": hop.call_id} for hop in error.hops],
            }
    return {"error": type(error).__name__, "message": str(error)}
