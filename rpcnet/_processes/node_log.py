"""Sends the log records of the node of ``rpcnet run --workers`` to the log handlers of a worker process.

Only worker processes import the application, so only they have its log format and its error reporter. The node gives
each record a number, and a worker process confirms that number when it has logged the record (``logs.py``).

The life of a diverted record:

1. ``_divert``, a filter of the node's own handler, takes the record away from that handler.
2. ``_add`` puts the record into ``_waiting``, and sends it to a worker process, if one is available.
3. Normally, that process logs the record, and ``_confirm`` removes it from ``_waiting``.
4. Until then, ``_watch`` resends the record if its process has ended or there was none. After ``CONFIRM_TIMEOUT``,
   ``_watch`` *writes* the record, which means that it passes the record to the node's own handler after all.

The rules of this file:

* No record is sent until a worker process has said that the application has configured logging.
* No record is lost. The node writes a record with its own handler if no worker process has confirmed it in time, if too
  many records are waiting, or if the pool ends. So a record can appear twice.
* If no worker process was available, a record of level ERROR keeps waiting even after the node has written it. The
  application's error reporter should get it, and the successor of a crashed process may take long to start.
"""

from __future__ import annotations

import itertools
import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

import msgspec
import trio

from .logs import is_received, on_confirmation, pickled
from .process import State, WorkerProcess
from .process_socket import Message

CONFIRM_TIMEOUT = 5.0
"""Seconds after which the node writes an unconfirmed record itself."""
MAX_WAITING = 10_000
"""With this many unconfirmed records, the node writes further records itself."""
_CHECK_INTERVAL = 0.05


class _Entry(msgspec.Struct, eq=False):
    """A record that no worker process has confirmed yet."""

    record: logging.LogRecord
    due_at: float
    """When the node writes the record itself."""
    process: WorkerProcess | None = None
    """The process to which the record was last sent; None if it has not been sent."""
    is_written: bool = False
    """Whether the node has written the record itself."""


class NodeLog:
    """Diverts the records of a handler to worker processes.

    Args:
        handler: the node's default handler.
        processes: returns the worker processes that can take a record now.
    """

    def __init__(self, handler: logging.Handler, processes: Callable[[], Sequence[WorkerProcess]]) -> None:
        self._handler = handler
        self._processes = processes
        self._token = trio.lowlevel.current_trio_token()
        self._waiting: dict[int, _Entry] = {}
        """The unconfirmed records, by their number."""
        self._numbers = itertools.count(1)
        self._is_wanted = False
        """Whether records are diverted. The first :meth:`_confirm` sets it, and :meth:`diverting` finally clears it."""
        self._is_watching = False
        """Whether the task of :meth:`_watch` is running."""

    @contextmanager
    def diverting(self) -> Iterator[None]:
        """Divert records during a block, and write those that are left at its end."""
        self._handler.addFilter(self._divert)
        on_confirmation.append(self._confirm)  # `logs.py` calls the functions in this list for each confirmation.
        try:
            yield
        finally:
            self._is_wanted = False
            on_confirmation.remove(self._confirm)
            self._handler.removeFilter(self._divert)
            for entry in self._waiting.values():
                self._write(entry)
            self._waiting.clear()

    def _confirm(self, number: int) -> None:
        """Forget a record that a worker process has logged, and divert records from now on.

        No record has the number 0. A process confirms that number to say that the application has configured logging.
        """
        self._is_wanted = True
        self._waiting.pop(number, None)

    def _divert(self, record: logging.LogRecord) -> bool:
        """Filter the records of the node's handler: return False for a record that is diverted. Runs in any thread."""
        # `is_received` is true for a record that came from a worker process, which must not be sent back.
        if not self._is_wanted or is_received.get():
            return True
        self._token.run_sync_soon(self._add, record)
        return False

    def _add(self, record: logging.LogRecord) -> None:
        """Number a diverted record, and send it to a worker process. Runs in the event loop."""
        number = next(self._numbers)
        entry = _Entry(record, trio.current_time() + CONFIRM_TIMEOUT)
        # The block of `diverting` may have ended since `_divert` has scheduled this call.
        if not self._is_wanted or len(self._waiting) >= MAX_WAITING:
            self._write(entry)
            return
        self._waiting[number] = entry
        self._send(number, entry, self._processes())
        if not self._is_watching:
            self._is_watching = True
            trio.lowlevel.spawn_system_task(self._watch, name="rpcnet node log")

    def _send(self, number: int, entry: _Entry, processes: Sequence[WorkerProcess]) -> None:
        """Send a record to the least busy of the processes, if there are any."""
        if processes:
            entry.process = min(processes, key=lambda process: len(process.calls))
            try:
                entry.process.tell(Message.LOG, (number, pickled(entry.record)))
            except Exception:  # noqa: BLE001 - the handler reports a record that cannot be formatted
                self._write(entry)

    async def _watch(self) -> None:
        """While records wait, resend the records whose process has ended, and write the records that are overdue."""
        while self._waiting:
            await trio.sleep(_CHECK_INTERVAL)
            now = trio.current_time()
            processes = self._processes()
            for number, entry in list(self._waiting.items()):
                if entry.process is None or entry.process.state is State.ENDED:
                    self._send(number, entry, processes)
                if now >= entry.due_at:
                    self._write(entry)
                    keeps_waiting = entry.process is None and entry.record.levelno >= logging.ERROR
                    if not keeps_waiting:
                        del self._waiting[number]
        self._is_watching = False

    def _write(self, entry: _Entry) -> None:
        """Write a record with the node's own handler, at most once."""
        if not entry.is_written:
            entry.is_written = True
            self._handler.emit(entry.record)
