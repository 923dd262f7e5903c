"""Lets other threads call functions in a run of Trio, without taking a lock.

``TrioToken.run_sync_soon`` takes a lock. A signal handler may raise at any point in the main thread, as Celery's soft
time limit does. On Python 3.14, that includes the moment after ``with lock:`` has acquired the lock, which then stays
held and blocks all other threads. So :class:`ThreadCalls` uses a deque instead, whose operations are atomic, and wakes
the run through a file descriptor. If Trio runs inside rpcnet's ``CallbackLoop``, that loop serves the queue. Other runs
use :func:`serve_threads_in_task`.

The rules of this file:

* A function either runs, or is refused with ``RunFinishedError``. The functions of one thread run in their order.
* Once the main task has ended, functions go to ``TrioToken.run_sync_soon`` after all, because only Trio knows until
  when it can still run a function.
* The descriptor that wakes the run is closed only when its last reference goes. Otherwise a late thread could write to
  another file that has received the descriptor's number.
"""

from __future__ import annotations

import io
import os
import socket
import sys
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Protocol

import trio
from outcome import Error

from rpcnet._util.concurrency.threads import set_run_soon


class Wakeup(Protocol):
    """Wakes a run from any thread."""

    def wake(self) -> None: ...


class EventWakeup:
    """An eventfd. With edge triggering, each write wakes the run, and the counter need not be read."""

    descriptor: int

    def __init__(self) -> None:
        self._file: io.FileIO | None = None
        if sys.platform == "linux":
            self.descriptor = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
            # This object only serves to close the descriptor. `os.close` would fail under pyfakefs, which replaces that
            # function with one that does not know real descriptors.
            self._file = io.FileIO(self.descriptor)

    def wake(self) -> None:
        if sys.platform == "linux":
            os.eventfd_write(self.descriptor, 1)

    def __del__(self) -> None:
        if self._file is not None:
            self._file.close()


class _SocketWakeup:
    """A pair of sockets, which every system has."""

    def __init__(self, reader: socket.socket, writer: socket.socket) -> None:
        self._reader = reader
        self._writer = writer
        reader.setblocking(False)  # noqa: FBT003 - it takes no keywords
        writer.setblocking(False)  # noqa: FBT003 - as above
        with suppress(OSError):  # Only Windows uses TCP for the pair.
            writer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def wake(self) -> None:
        with suppress(BlockingIOError):  # The socket is full of unread bytes, which wake the run anyway.
            self._writer.send(b"\0")

    async def wait(self) -> None:
        await trio.lowlevel.wait_readable(self._reader)
        with suppress(BlockingIOError):
            self._reader.recv(4096)

    def __del__(self) -> None:
        self._writer.close()
        self._reader.close()


class ThreadCalls:
    """The queue of the current run. Only :meth:`run_soon` may be called in other threads.

    Args:
        wakeup: makes the run call :meth:`run_waiting`.
        call: calls a function, and does not raise its error.
    """

    def __init__(self, wakeup: Wakeup, call: Callable[[Callable[[], object]], None]) -> None:
        self._wakeup: Wakeup | None = wakeup
        """None after :meth:`close`, when functions go to ``TrioToken.run_sync_soon`` instead of the queue."""
        self._call = call
        self._token = trio.lowlevel.current_trio_token()
        self._waiting: deque[Callable[[], object]] = deque()

    def run_soon(self, function: Callable[[], object]) -> None:
        """Call a function in the run.

        Raises:
            trio.RunFinishedError: the run has ended.
        """
        wakeup = self._wakeup
        if wakeup is not None:
            self._waiting.append(function)
            if self._wakeup is not None:  # Check again, because `close` may have run in between.
                wakeup.wake()
                return
            # The run may have emptied the queue for the last time just before the function was added. So take the
            # function back, and give it to the token.
            try:
                self._waiting.remove(function)
            except ValueError:
                return  # The run has taken the function from the queue after all.
        self._token.run_sync_soon(function)

    def run_waiting(self) -> None:
        """Call the functions that wait now."""
        for _ in range(len(self._waiting)):
            try:
                function = self._waiting.popleft()
            except IndexError:  # The run is ending, and a thread has taken its function back.
                return
            self._call(function)

    def close(self) -> None:
        """Leave further functions to the token."""
        self._wakeup = None


def serve_threads_in_task() -> None:
    """Create a :class:`ThreadCalls` for the current run, serve it in a system task, and let other threads find it."""
    token = trio.lowlevel.current_trio_token()
    wakeup = _SocketWakeup(*socket.socketpair())

    def call(function: Callable[[], object]) -> None:
        try:
            function()
        except BaseException as error:  # noqa: BLE001 - Trio cancels all tasks, and then raises it
            token.run_sync_soon(Error(error).unwrap)

    calls = ThreadCalls(wakeup, call)
    trio.lowlevel.spawn_system_task(_serve, calls, wakeup, name="rpcnet calls from threads")
    set_run_soon(calls.run_soon)


async def _serve(calls: ThreadCalls, wakeup: _SocketWakeup) -> None:
    try:
        while True:
            await wakeup.wait()
            calls.run_waiting()
    except trio.Cancelled:  # Trio cancels its system tasks after the main task has ended.
        calls.close()
        calls.run_waiting()
        raise
    finally:
        del wakeup  # The traceback must not keep the sockets open.
