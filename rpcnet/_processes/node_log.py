"""The log of the node of ``rpcnet run --workers``, which goes to the handlers of a worker process.

Only worker processes import the application, so only they have its log format and its error reporter.

The rules of this file:

* Nothing is passed on until a worker process has said that it has a log of its own.
* No record is lost. The node writes one itself if no worker process has confirmed it in time, if too many wait, or if
  the pool ends. So it can appear twice.
* An error waits for a worker process even after that, because the successor of a crashed one may take long to start.
"""

from __future__ import annotations

import itertools
import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

import attrs
import trio

from .logs import is_received, on_confirmation, pickled
from .process import State, WorkerProcess
from .process_socket import Message

CONFIRM_TIMEOUT = 5.0
MAX_WAITING = 10_000
_CHECK_INTERVAL = 0.05


@attrs.define(eq=False)
class _Entry:
    record: logging.LogRecord
    due_at: float
    process: WorkerProcess | None = None
    is_written: bool = False


class NodeLog:
    """Diverts the records of a handler to worker processes.

    Args:
        handler: the node's default handler.
        processes: returns those that can take a record now.
    """

    def __init__(self, handler: logging.Handler, processes: Callable[[], Sequence[WorkerProcess]]) -> None:
        self._handler = handler
        self._processes = processes
        self._token = trio.lowlevel.current_trio_token()
        self._waiting: dict[int, _Entry] = {}
        self._numbers = itertools.count(1)
        self._is_wanted = self._is_watching = False

    @contextmanager
    def diverting(self) -> Iterator[None]:
        """Divert records during a block, and write those that are left at its end."""
        self._handler.addFilter(self._divert)
        on_confirmation.append(self._confirm)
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
        self._is_wanted = True
        self._waiting.pop(number, None)

    def _divert(self, record: logging.LogRecord) -> bool:
        """Return whether the handler keeps a record; runs in any thread."""
        if not self._is_wanted or is_received.get():
            return True
        self._token.run_sync_soon(self._add, record)
        return False

    def _add(self, record: logging.LogRecord) -> None:
        number = next(self._numbers)
        entry = _Entry(record, trio.current_time() + CONFIRM_TIMEOUT)
        if not self._is_wanted or len(self._waiting) >= MAX_WAITING:
            self._write(entry)
            return
        self._waiting[number] = entry
        self._send(number, entry, self._processes())
        if not self._is_watching:
            self._is_watching = True
            trio.lowlevel.spawn_system_task(self._watch, name="rpcnet node log")

    def _send(self, number: int, entry: _Entry, processes: Sequence[WorkerProcess]) -> None:
        if processes:
            entry.process = min(processes, key=lambda each: len(each.calls))
            try:
                entry.process.tell(Message.LOG, (number, pickled(entry.record)))
            except Exception:  # noqa: BLE001 - the handler reports a record that cannot be formatted
                self._write(entry)

    async def _watch(self) -> None:
        while self._waiting:
            await trio.sleep(_CHECK_INTERVAL)
            now = trio.current_time()
            processes = self._processes()
            for number, entry in list(self._waiting.items()):
                if entry.process is None or entry.process.state is State.ENDED:
                    self._send(number, entry, processes)
                if now >= entry.due_at:
                    self._write(entry)
                    if entry.process is not None or entry.record.levelno < logging.ERROR:
                        del self._waiting[number]
        self._is_watching = False

    def _write(self, entry: _Entry) -> None:
        if not entry.is_written:
            entry.is_written = True
            self._handler.emit(entry.record)
