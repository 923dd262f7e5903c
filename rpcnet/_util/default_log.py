"""The log of a process that rpcnet starts, for as long as its application configures none.

``logging.basicConfig`` does nothing once the root logger has a handler, and ``logging.warning`` calls it without
arguments if there is none. So a default handler would either defeat the application's configuration, or be lost to the
first such call. Therefore the function is wrapped: without arguments it adds the default handler, and with arguments
it replaces that one. It also adds ``LogFields`` to the handlers, so that their formats can use the fields of a call.

A handler that was there before the command, such as OpenTelemetry's, is not the application's configuration, unless it
writes to the console.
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
"""The root handlers that were there before the default one, and work beside it."""


class _Formatter(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        """Add the fields of a request. Further lines are indented, because an error may quote a caller's text."""
        first, *rest = super().format(record).split("\n")
        if fields := [f"{name}={value}" for name in request_field_names() if (value := getattr(record, name, ""))]:
            first += f" [{' '.join(fields)}]"
        return _indented("\n".join((first, *rest)))


class _Escaping(logging.Formatter):
    """The application's format, in which the records of rpcnet cannot begin a second line."""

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
    exporters[:] = [each for each in logging.root.handlers if getattr(each, "stream", each) not in console]

    @functools.wraps(configure)
    def configure_or_default(**settings: Any) -> None:
        kept = [each for each in logging.root.handlers if each in exporters]
        if settings:
            for each in (handler, *kept):
                logging.root.removeHandler(each)
            try:
                configure(**settings)
            finally:
                logging.root.handlers += kept
        elif kept == logging.root.handlers:
            logging.root.addHandler(handler)
        for each in logging.root.handlers:
            each.addFilter(_FIELDS)
            if each.formatter is not None and type(each.formatter) is logging.Formatter:
                each.setFormatter(_Escaping(each.formatter))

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
