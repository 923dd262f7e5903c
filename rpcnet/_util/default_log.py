"""Gives a process that rpcnet starts a default log handler, for as long as its application configures none.

``logging.basicConfig`` does nothing once the root logger has a handler. So if rpcnet simply added its default handler,
the application's own call of that function would have no effect. If rpcnet waited instead, a call of
``logging.warning`` would add Python's plain handler, because it calls ``basicConfig`` without arguments.

Therefore ``basicConfig`` is wrapped: without arguments it adds the default handler, and with arguments it replaces the
default handler. It also adds ``LogFields`` to the handlers, so that their formats can use the fields of a call.

A root handler that was there before rpcnet's command started, such as OpenTelemetry's, is called an *exporter*. It does
not count as the application's configuration, unless it writes to the console.
"""

from __future__ import annotations

import copy
import functools
import logging
import sys
from collections.abc import Callable
from typing import Any

from .log_text import on_one_line
from .logs import LOGGERS, LogFields, request_field_names

_FORMAT = "%(asctime)s %(levelname)s %(name)s: %(message)s"
_FIELDS = LogFields()
exporters: list[logging.Handler] = []
"""The root handlers that were there before the default handler, and that work beside it."""


class _Formatter(logging.Formatter):
    """The format of the default handler."""

    def format(self, record: logging.LogRecord) -> str:
        """Add the fields of a request. Further lines are indented, because an error may quote a caller's text."""
        first, *rest = super().format(record).split("\n")
        fields = [f"{name}={value}" for name in request_field_names() if (value := getattr(record, name, ""))]
        if fields:
            first += f" [{' '.join(fields)}]"
        return _indented("\n".join((first, *rest)))


class _Escaping(logging.Formatter):
    """The application's format, but further lines of rpcnet's records are indented, so no caller can forge a record."""

    def __init__(self, plain: logging.Formatter) -> None:
        vars(self).update(vars(plain))

    def format(self, record: logging.LogRecord) -> str:
        if record.name in LOGGERS:
            record = copy.copy(record)  # other handlers get the original
            record.msg = _indented(record.getMessage())
            record.args = ()
            text = record.exc_text or (self.formatException(record.exc_info) if record.exc_info else "")
            record.exc_text = _indented(text)
        return super().format(record)


def _indented(text: str) -> str:
    return "\n  ".join(map(on_one_line, text.split("\n")))


def standard_error_handler() -> logging.Handler:
    """Return a handler that writes to standard error, with timestamps."""
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(_Formatter(_FORMAT))
    handler.addFilter(_FIELDS)
    return handler


def set_default_log(handler: logging.Handler) -> Callable[[], None]:
    """Make a handler the default, and return a function that undoes this. :func:`start_default_log` must follow."""
    configure = logging.basicConfig
    last_resort = logging.lastResort
    console = sys.stdout, sys.stderr
    # A handler without a `stream` is compared itself, so it never counts as writing to the console.
    exporters[:] = [
        other_handler
        for other_handler in logging.root.handlers
        if getattr(other_handler, "stream", other_handler) not in console
    ]

    @functools.wraps(configure)
    def configure_or_default(**settings: Any) -> None:
        """Take the place of ``logging.basicConfig``."""
        kept = [other_handler for other_handler in logging.root.handlers if other_handler in exporters]
        if settings:
            # Remove these handlers for the call, or `basicConfig` would do nothing.
            for other_handler in (handler, *kept):
                logging.root.removeHandler(other_handler)
            try:
                configure(**settings)
            finally:
                logging.root.handlers += kept
        elif kept == logging.root.handlers:  # the application has added no handler
            logging.root.addHandler(handler)
        # Give all handlers the fields of calls, and make plain formats safe against forged lines.
        for other_handler in logging.root.handlers:
            other_handler.addFilter(_FIELDS)
            if other_handler.formatter is not None and type(other_handler.formatter) is logging.Formatter:
                other_handler.setFormatter(_Escaping(other_handler.formatter))

    def undo() -> None:
        exporters.clear()
        logging.root.removeHandler(handler)
        logging.basicConfig = configure
        logging.lastResort = last_resort

    logging.basicConfig = configure_or_default
    logging.lastResort = handler
    return undo


def start_default_log() -> None:
    """Give the root logger the default handler, unless the application has added its own while it was loaded."""
    logging.basicConfig()
