"""Passes log records between a worker process and its node.

Usually the records of a worker process go to the handlers of its node (:func:`send_log`, :func:`log_received`).

With ``rpcnet run --workers``, only the worker processes import the application and have its log handlers, so the node's
records go the other way. A worker process offers that (:func:`offer_own_log`). The node then sends each record with a
number, and the process logs the record and confirms the number (:func:`log_for_node`). ``node_log.py`` is the node's
side of that.

The rules of this file:

* The thread that logs a record also sends it, on a socket that is only used for logs, so that the record is not lost in
  a crash.
* Sending is only the *default* log handler (``default_log.py``). If the application configures logging in the worker
  process, its configuration applies instead, and nothing is sent.
* The node does not import the application, so it cannot unpickle the application's types. The fields of a record keep
  their types if these are common types of the standard library. Any other value becomes a string.
* An *exporter* is a root handler that was there before the default handler and works beside it, such as
  OpenTelemetry's. If both processes have the same exporter, only the process that logs a record exports it.
* An exception is rebuilt with the same name, text, causes and traceback, but without local variables.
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
"""A field that is added to a pickled record: the classes of the exporters that have already exported the record."""
_FORMATTER = logging.Formatter()

is_received: ContextVar[bool] = ContextVar("rpcnet record of another process", default=False)
"""True while the handlers of this process get a record that another process has logged."""
on_confirmation: list[Callable[[int], None]] = []
"""Callbacks in the node. They get the number of a record that a worker process has logged for the node.

The number 0 means that a worker process offers to log the node's records.
"""


def log_levels() -> dict[str, int]:
    """Return the levels that were set in this process, by the name of their logger."""
    loggers = [logging.root, *logging.root.manager.loggerDict.values()]
    levels = {logger.name: logger.level for logger in loggers if isinstance(logger, logging.Logger) and logger.level}
    return {**levels, logging.root.name: logging.root.level}  # The root's level is included even if it is NOTSET (0).


def send_log(sock: ProcessSocket, levels: Mapping[str, int]) -> None:
    """Send the records of this process to its node, given the node's log levels.

    This only chooses the default handler. The caller must install it afterwards with ``start_default_log``.
    """
    for name, level in levels.items():
        logging.getLogger(name).setLevel(level)
    set_default_log(_Sender(sock))


def log_received(argument: bytes | int) -> None:
    """Take a ``Message.LOG`` in the node: a pickled record for its handlers, or a number for ``on_confirmation``."""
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
    """Offer to log the node's records, if the application has configured logging or Sentry in this worker process."""
    loggers = (logging.root, *map(logging.getLogger, ("rpcnet", *LOGGERS)))
    handlers = [handler for logger in loggers for handler in logger.handlers if handler not in exporters]
    has_own_handler = not all(isinstance(handler, (_Sender, logging.NullHandler)) for handler in handlers)
    if "sentry_sdk" in sys.modules or has_own_handler:
        sock.tell(Message.LOG, 0)  # No record has the number 0; it stands for the offer.


def log_for_node(sock: ProcessSocket, number: int, encoded: bytes) -> None:
    """Pass a record of the node to the handlers of this worker process, and confirm that."""
    # If a filter raises, the record is not confirmed, and the node then writes the record itself.
    with contextlib.suppress(Exception):
        record = _unpickled(encoded)
        logger = logging.getLogger(record.name)
        # Sentry keeps its scope in a context variable, and only an error needs that scope. Other records get an empty
        # context, or they would stay in the scope as breadcrumbs.
        context = copy_context() if record.levelno >= logging.ERROR else Context()
        context.run(is_received.set, True)  # noqa: FBT003 - it takes no keywords
        # `logger.handle` would drop the record if the logger is disabled, and by default `dictConfig` disables all
        # existing loggers. So the filters and the handlers are called directly.
        if record.levelno >= logger.level and context.run(logger.filter, record):
            context.run(logger.callHandlers, record)
        sock.tell(Message.LOG, number)


def pickled(record: logging.LogRecord) -> bytes:
    """Pickle a record so that another process can read it without importing the application."""
    _FORMATTER.format(record)  # sets the message, and the text of the traceback
    # The formatted message replaces the template and its arguments, which may be objects of the application.
    fields = {**vars(record), "msg": record.message, "args": (), "exc_info": None}
    del fields["message"]
    fields[_EXPORTED] = [str(type(exporter)) for exporter in exporters if exporter in logging.root.handlers]
    error = record.exc_info[1] if record.exc_info else None
    return pickle.dumps((_plain(fields, ()), _describe(error, [])))


def _unpickled(encoded: bytes) -> logging.LogRecord:
    """Rebuild the record of another process, and make sure that no exporter exports it a second time."""
    fields, described = pickle.loads(encoded)  # noqa: S301 - from a parent or a child, with the same rights
    if described is not None:
        error = described.rebuilt()
        fields["exc_info"] = type(error), error, error.__traceback__
    # The other process has already exported the record with exporters of these classes. An exporter of the same class
    # in this process gets a filter, for good, that rejects all received records. Adding it again has no effect.
    exported_by = fields.pop(_EXPORTED, ())
    for handler in logging.root.handlers:
        if str(type(handler)) in exported_by:
            handler.addFilter(_is_own)
    return logging.makeLogRecord(fields)


def _is_own(_: logging.LogRecord) -> bool:
    """A log filter that only lets the records of this process pass."""
    return not is_received.get()


class _Sender(logging.Handler):
    """The default log handler of a worker process, which sends each record to the node."""

    def __init__(self, sock: ProcessSocket) -> None:
        super().__init__()
        self._socket = sock
        self._pid = os.getpid()
        self.addFilter(LogFields())  # This adds the node, the call and the trace to each record.

    def emit(self, record: logging.LogRecord) -> None:
        if os.getpid() != self._pid:  # the records of a fork would mix with those of its parent
            standard_error_handler().handle(record)
            return
        try:
            self._socket.tell(Message.LOG, pickled(record))
        except Exception:  # noqa: BLE001 - as in every handler of the standard library
            self.handleError(record)


def _plain(value: Any, above: tuple[int, ...]) -> Any:
    """Return a copy of a value that consists only of types of the standard library.

    Args:
        value: any value.
        above: the ids of the collections that contain the value. They reveal cycles, and limit the depth.
    """
    if type(value) in _SCALARS:
        return value
    if type(value) is dt.datetime:  # Its time zone may be of any class, so a fixed offset replaces the zone.
        offset = value.utcoffset()
        return value.replace(tzinfo=None if offset is None else dt.timezone(offset))
    if id(value) not in above and len(above) < _MAX_DEPTH:
        above = (*above, id(value))
        if isinstance(value, dict):
            return {_plain(key, above): _plain(item, above) for key, item in list(value.items())}
        for kind in _COLLECTIONS:
            if isinstance(value, kind):
                return kind([_plain(item, above) for item in list(value)])
    return printable(value)


def printable(value: object) -> str:
    """Return text that can be encoded, even if the value's own code fails."""
    try:
        return str(value).encode("utf-8", "backslashreplace").decode()
    except Exception:  # noqa: BLE001 - it may raise anything
        return f"<unprintable {type(value).__name__}>"


def _describe(error: BaseException | None, seen: list[BaseException]) -> _Error | None:
    """Return an exception as plain data; None if there is none, or if its chain is too long or has a cycle.

    Args:
        error: the exception.
        seen: the exceptions through whose causes, contexts or groups this exception was reached.
    """
    if error is None or len(seen) >= _MAX_DEPTH or any(error is outer for outer in seen):
        return None
    kind = type(error)
    seen = [*seen, error]
    members = [_describe(member, seen) for member in error.exceptions] if isinstance(error, BaseExceptionGroup) else []
    # The nearest built-in base class, such as ValueError. Unlike `kind`, the receiver is sure to have it.
    builtin_base = next(base for base in kind.__mro__ if getattr(builtins, base.__name__, None) is base)
    return _Error(
        module=kind.__module__,
        name=kind.__qualname__,
        base=builtin_base.__name__,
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
