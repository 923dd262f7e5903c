"""The log of a worker process, which goes to the handlers of its node.

The rules of this file:

* A record is sent by the thread that logs it, on a socket of its own, so that it is not lost in a crash.
* An application that configures logging in the worker gets what it has configured, and nothing is sent.
"""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Mapping
from functools import partial
from typing import Any

from rpcnet._util.logs import LogFields

from .worker_socket import Message, WorkerSocket


def log_levels() -> dict[str, int]:
    """Return the levels that were set in this process, by the name of their logger."""
    loggers = [logging.root, *logging.root.manager.loggerDict.values()]
    return {logger.name: logger.level for logger in loggers if isinstance(logger, logging.Logger) and logger.level}


def send_log(sock: WorkerSocket, levels: Mapping[str, int]) -> None:
    """Send the records of this process to its node."""
    if sys.platform == "win32":
        raise NotImplementedError
    for name, level in levels.items():
        logging.getLogger(name).setLevel(level)
    os.register_at_fork(after_in_child=partial(setattr, logging, "lastResort", logging.lastResort))
    logging.lastResort = _Sender(sock)


def log_received(fields: dict[str, Any]) -> None:
    """Pass a record of a worker to the handlers of this process."""
    logging.getLogger(fields["name"]).handle(logging.makeLogRecord(fields))


class _Sender(logging.Handler):
    def __init__(self, sock: WorkerSocket) -> None:
        super().__init__()
        self._socket = sock
        self.addFilter(LogFields())

    def emit(self, record: logging.LogRecord) -> None:
        try:
            self.format(record)  # sets the message, and the text of the traceback
            fields = {**vars(record), "msg": record.message, "args": None, "exc_info": None}
            self._socket.tell(Message.LOG, {name: _plain(value) for name, value in fields.items()})
        except Exception:  # noqa: BLE001 - as in every handler of the standard library
            self.handleError(record)


def _plain(value: object) -> object:
    return value if value is None or type(value) in (bool, int, float) else printable(value)


def printable(value: object) -> str:
    """Return text that can be encoded."""
    return str(value).encode("utf-8", "backslashreplace").decode()
