"""Gives a process that rpcnet starts a default log handler, for as long as its application configures none.

``logging.basicConfig`` does nothing once the root logger has a handler. So if rpcnet simply added its default handler,
the application's own call of that function would have no effect. If rpcnet waited instead, a call of
``logging.warning`` would add Python's plain handler, because it calls ``basicConfig`` without arguments.

Therefore the default handler is installed in steps:

1. :func:`set_default_log` wraps ``basicConfig``. The root logger does not get the default handler yet.
2. The application is loaded. A call of ``basicConfig`` without arguments now adds the default handler, unless the
   application has added its own. A call with arguments, now or later, replaces the default handler.
3. :func:`start_default_log` makes a call without arguments, in case nothing else has done so.

Each call also adds ``LogFields`` to the root handlers, so that their formats can use the fields of an RPC call.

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
    """A copy of the application's formatter that indents every line but the first in rpcnet's records.

    These records may quote a caller's text. Without the indent, a line break in that text could forge a record.
    """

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
        root_exporters = [other_handler for other_handler in logging.root.handlers if other_handler in exporters]
        if settings:
            # `basicConfig` does nothing if the root logger has handlers. Only the exporters are put back afterwards.
            for other_handler in (handler, *root_exporters):
                logging.root.removeHandler(other_handler)
            try:
                configure(**settings)
            finally:
                logging.root.handlers += root_exporters
        elif root_exporters == logging.root.handlers:  # The root logger has no handlers except exporters.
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
