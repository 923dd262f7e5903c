"""The log of a worker process, which goes to the handlers of its node.

The rules of this file:

* A record is sent by the thread that logs it, on a socket of its own, so that it is not lost in a crash.
* An application that configures logging in the worker process gets what it has configured, and nothing is sent.
* The node does not import the application. So the fields of a record keep their types if these are common ones of the
  standard library, and anything else becomes text.
* If both processes have an exporter, such as OpenTelemetry's handler, only the one that logs a record exports it.
* An exception arrives as one with the same name, text, causes and traceback, but without local variables.
"""

from __future__ import annotations

import builtins
import contextlib
import datetime as dt
import logging
import os
import pickle
import sys
import traceback
from collections.abc import Callable, Mapping
from contextvars import Context, ContextVar, copy_context
from decimal import Decimal
from pathlib import PosixPath
from typing import Any
from uuid import UUID

from rpcnet._handlers.processes.logs import _Error
from rpcnet._util.default_log import exporters, set_default_log, standard_error_handler
from rpcnet._util.logs import LOGGERS, LogFields

from .process_socket import Message, ProcessSocket

_SCALARS = (type(None), bool, int, float, str, bytes, Decimal, UUID, PosixPath, dt.date, dt.timedelta)
_COLLECTIONS = (list, tuple, set, frozenset)
_MAX_DEPTH = 16
_EXPORTED = "rpcnet_exported_by"
_FORMATTER = logging.Formatter()

is_received: ContextVar[bool] = ContextVar("rpcnet record of another process", default=False)
on_confirmation: list[Callable[[int], None]] = []
"""These get the number of a record of the node that a worker process has logged, or 0 for its offer to do so."""


def log_levels() -> dict[str, int]:
    """Return the levels that were set in this process, by the name of their logger."""
    loggers = [logging.root, *logging.root.manager.loggerDict.values()]
    levels = {logger.name: logger.level for logger in loggers if isinstance(logger, logging.Logger) and logger.level}
    return {**levels, logging.root.name: logging.root.level}


def send_log(sock: ProcessSocket, levels: Mapping[str, int]) -> None:
    """Send the records of this process to its node; ``start_default_log`` must follow."""
    for name, level in levels.items():
        logging.getLogger(name).setLevel(level)
    set_default_log(_Sender(sock))


def log_received(argument: bytes | int) -> None:
    """Pass a record of a worker process to the handlers of the node, or take note of a confirmation."""
    if isinstance(argument, int):
        for confirm in on_confirmation:
            confirm(argument)
        return
    record = _unpickled(argument)
    token = is_received.set(True)
    try:
        logging.getLogger(record.name).handle(record)
    finally:
        is_received.reset(token)


def offer_own_log(sock: ProcessSocket) -> None:
    """Tell the node if the application has configured logging or Sentry here; see ``node_log.py``."""
    loggers = (logging.root, *map(logging.getLogger, ("rpcnet", *LOGGERS)))
    handlers = [handler for logger in loggers for handler in logger.handlers if handler not in exporters]
    if "sentry_sdk" in sys.modules or not all(isinstance(each, (_Sender, logging.NullHandler)) for each in handlers):
        sock.tell(Message.LOG, 0)


def log_for_node(sock: ProcessSocket, number: int, encoded: bytes) -> None:
    """Pass a record of the node to the handlers of this worker process, and confirm that."""
    with contextlib.suppress(Exception):  # if a filter fails, the node writes the record
        record = _unpickled(encoded)
        logger = logging.getLogger(record.name)
        # Only an error needs Sentry's scope. Other records would stay there as breadcrumbs.
        context = copy_context() if record.levelno >= logging.ERROR else Context()
        context.run(is_received.set, True)  # noqa: FBT003 - it takes no keywords
        if record.levelno >= logger.level and context.run(logger.filter, record):
            context.run(logger.callHandlers, record)  # even if dictConfig has disabled the logger, which is its default
        sock.tell(Message.LOG, number)


def pickled(record: logging.LogRecord) -> bytes:
    """Return a record for another process."""
    _FORMATTER.format(record)  # sets the message, and the text of the traceback
    fields = {**vars(record), "msg": record.message, "args": (), "exc_info": None}
    del fields["message"]
    fields[_EXPORTED] = [str(type(each)) for each in exporters if each in logging.root.handlers]
    return pickle.dumps((_plain(fields, ()), _describe(record.exc_info[1] if record.exc_info else None, [])))


def _unpickled(encoded: bytes) -> logging.LogRecord:
    fields, described = pickle.loads(encoded)  # noqa: S301 - from a parent or a child, with the same rights
    if described is not None:
        error = described.rebuilt()
        fields["exc_info"] = type(error), error, error.__traceback__
    exported_by = fields.pop(_EXPORTED, ())
    for handler in logging.root.handlers:
        if str(type(handler)) in exported_by:
            handler.addFilter(_is_own)
    return logging.makeLogRecord(fields)


def _is_own(_: logging.LogRecord) -> bool:
    return not is_received.get()


class _Sender(logging.Handler):
    def __init__(self, sock: ProcessSocket) -> None:
        super().__init__()
        self._socket, self._pid = sock, os.getpid()
        self.addFilter(LogFields())

    def emit(self, record: logging.LogRecord) -> None:
        if os.getpid() != self._pid:  # the records of a fork would mix with those of its parent
            standard_error_handler().handle(record)
            return
        try:
            self._socket.tell(Message.LOG, pickled(record))
        except Exception:  # noqa: BLE001 - as in every handler of the standard library
            self.handleError(record)


def _plain(value: Any, above: tuple[int, ...]) -> Any:
    """Return a value that the node can unpickle, given the ids of the collections that it is in."""
    if type(value) in _SCALARS:
        return value
    if type(value) is dt.datetime:
        offset = value.utcoffset()
        return value.replace(tzinfo=None if offset is None else dt.timezone(offset))
    if id(value) not in above and len(above) < _MAX_DEPTH:
        above = (*above, id(value))
        if isinstance(value, dict):
            return {_plain(key, above): _plain(each, above) for key, each in list(value.items())}
        for kind in _COLLECTIONS:
            if isinstance(value, kind):
                return kind([_plain(each, above) for each in list(value)])
    return printable(value)


def printable(value: object) -> str:
    """Return text that can be encoded, even if the value's own code fails."""
    try:
        return str(value).encode("utf-8", "backslashreplace").decode()
    except Exception:  # noqa: BLE001 - it may raise anything
        return f"<unprintable {type(value).__name__}>"


def _describe(error: BaseException | None, seen: list[BaseException]) -> _Error | None:
    if error is None or len(seen) >= _MAX_DEPTH or any(error is each for each in seen):
        return None
    kind, seen = type(error), [*seen, error]
    members = [_describe(each, seen) for each in error.exceptions] if isinstance(error, BaseExceptionGroup) else []
    return _Error(
        module=kind.__module__,
        name=kind.__qualname__,
        base=next(each.__name__ for each in kind.__mro__ if getattr(builtins, each.__name__, None) is each),
        text=printable(error),
        arguments=(error.message,) if isinstance(error, BaseExceptionGroup) else _plain(error.args, ()),
        notes=_plain(getattr(error, "__notes__", None), ()),
        frames=[
            (str(frame.f_globals.get("__name__")), frame.f_code.co_filename, frame.f_code.co_name, line or 0)
            for frame, line in traceback.walk_tb(error.__traceback__)
        ],
        cause=_describe(error.__cause__, seen),
        context=None if error.__suppress_context__ else _describe(error.__context__, seen),
        members=list(filter(None, members)),
    )
