"""Serves a port in the callbacks of the event loop on which Trio runs as a guest.

In guest mode, Trio runs on top of another loop, the *host*: an asyncio loop, or rpcnet's own ``callback_loop.py``. A
guest waits for sockets and timers in a thread, which makes every wake-up slow. So the port's pump (``pump.py``) does
not use Trio tasks then. Instead, :class:`HostedPort` lets the host read the port, flush the output and run the timer of
QUIC. A call from asyncio to an asyncio handler then needs neither that thread nor an iteration of Trio's scheduler.

The rules of this file:

* A loop that cannot watch a socket, like asyncio's default loop on Windows, leaves all of this to Trio.
* An error in a callback is raised in the task of the pump, as it would be without a host.
"""

from __future__ import annotations

import select
import sys
from collections.abc import Callable
from contextlib import ExitStack
from contextvars import Context, copy_context
from typing import Any, Protocol, runtime_checkable

import trio
from trio.lowlevel import enable_ki_protection

from rpcnet._net.udp.deadline_timer import DeadlineTimer

_NEVER = float("inf")
_RESOLUTION = 0.001
"""The shortest delay that loops can handle, in seconds. uvloop does not wait at all for a shorter delay."""
_PUNCTUAL = 0.01
"""Seconds by which a timer may be late although its loop is idle."""


class Handle(Protocol):
    """A callback that a loop will run."""

    def cancel(self) -> None: ...


class HostLoop(Protocol):
    """The part of an asyncio loop that a port needs."""

    def add_reader(self, descriptor: int, callback: Callable[..., object], /, *args: Any) -> None: ...
    def remove_reader(self, descriptor: int, /) -> bool: ...
    def call_soon(self, callback: Callable[..., object], /, *args: Any) -> object: ...
    def call_later(self, delay: float, callback: Callable[..., object], /, *args: Any, context: Context) -> Handle: ...


@runtime_checkable
class WatchablePort(Protocol):
    """A port with a socket of the operating system."""

    on_close: Callable[[], object]
    """Called before the socket is closed."""

    def fileno(self) -> int: ...
    def on_woken(self) -> None:
        """Record that the socket has become readable."""


host_loop: trio.lowlevel.RunVar[HostLoop | None] = trio.lowlevel.RunVar("rpcnet host loop", None)
"""The loop whose guest this run of Trio is."""


class HostedTimer:
    """A timer whose due time can move, like ``DeadlineTimer``, but run by a callback of the host instead of a task.

    If the host fires the timer too early, the timer is set again.

    Args:
        loop: the loop.
        due: returns when to call ``fire``, in Trio time; None for never.
        fire: runs the timers that are due, given the time.
        in_task_after: if the callback is late by more than this many seconds, the task of :meth:`run` calls ``fire``.
    """

    def __init__(
        self,
        loop: HostLoop,
        due: Callable[[], float | None],
        fire: Callable[[float], None],
        *,
        in_task_after: float = _NEVER,
    ) -> None:
        self._loop = loop
        self._due = due
        self._fire = fire
        self._in_task_after = in_task_after
        self._now = trio.lowlevel.current_clock().current_time
        self._timer: Handle | None = None
        self._context = copy_context()
        """The context in which the timer fires; see :meth:`rearm`."""
        self._is_serving = True
        self._needs_task = trio.Event()
        """Wakes :meth:`run`, to fire a late timer, or to raise the ``_error`` of a callback in Trio."""
        self._error: Exception | None = None
        self.at: float = _NEVER
        """When the timer will fire, in Trio time; infinity if it is not set. The pump compares due times with it."""

    def stop(self) -> None:
        """Stop serving; does nothing the second time."""
        self._is_serving = False
        if self._timer is not None:
            self._timer.cancel()

    @enable_ki_protection
    async def run(self) -> None:
        """Serve until cancelled, or raise the error of a callback."""
        try:
            self.rearm()
            while self._error is None:
                await self._needs_task.wait()
                self._needs_task = trio.Event()
                self._guarded(self._fire_now)
        finally:
            self.stop()
        raise self._error

    def rearm(self) -> None:
        """Read the due time again, and move the timer to it. Even a later time is worth that: it saves a wake-up."""
        at = self._due()
        if at is None:
            at = _NEVER
        is_unchanged = at == self.at or abs(at - self.at) <= _RESOLUTION / 2
        if is_unchanged or not self._is_serving:
            return
        self._clear()
        if at != _NEVER:
            self.at = at
            delay = at - self._now()
            delay = max(delay, _RESOLUTION) if delay > 0 else 0
            # By default, the timer would keep the current context. If a handler is running, that context refers to the
            # handler's call, which would then stay in memory until the timer fires.
            self._timer = self._loop.call_later(delay, self._guarded, self._on_timer, context=self._context)

    def _clear(self) -> None:
        self.at = _NEVER
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _guarded(self, callback: Callable[[], None]) -> None:
        """Run a callback unless serving has stopped, and pass its error on to :meth:`run`."""
        if self._is_serving:
            try:
                callback()
            except Exception as error:  # noqa: BLE001 - raised by run()
                self.stop()
                self._error = error
                self._needs_task.set()

    def _on_timer(self) -> None:
        self._timer = None
        if self._now() - self.at > self._in_task_after:
            self._needs_task.set()
        else:
            self._fire_now()

    def _fire_now(self) -> None:
        self._clear()  # While a late timer has waited for its task, `rearm` may have set the timer again.
        self._fire(self._now())
        self.rearm()


def periodic_timer(due: Callable[[], float | None], fire: Callable[[float], None]) -> DeadlineTimer | HostedTimer:
    """Return a timer for the work that wakes an idle node. ``fire`` must not need a Trio task.

    In a process that has just woken up, an iteration of Trio's scheduler costs more than that work. So if the run has a
    host, a callback of the host fires a punctual timer. A late timer fires in a task, as it does without a host. The
    owners of these timers judge by their lateness how slow the node is, which must include the wait for other tasks.
    """
    loop = host_loop.get()
    return DeadlineTimer(due, fire) if loop is None else HostedTimer(loop, due, fire, in_task_after=_PUNCTUAL)


class HostedPort(HostedTimer):
    """The reader, the flusher and the timer of a port, as callbacks of a loop.

    Args:
        loop: the loop.
        port: the port.
        read: reads the datagrams that have arrived, and delivers them.
        flush: sends what was written, if anything.
        due: returns when to call ``fire``, in Trio time; None for never.
        fire: runs the timers that are due, given the time.
    """

    def __init__(
        self,
        loop: HostLoop,
        port: WatchablePort,
        *,
        read: Callable[[], None],
        flush: Callable[[], None],
        due: Callable[[], float | None],
        fire: Callable[[float], None],
    ) -> None:
        super().__init__(loop, due, fire)
        self._port = port
        self._read = read
        self._flush = flush
        self._watching = ExitStack()
        """Undoes what :meth:`start` has set up: it removes the reader from the loop, and closes the epoll object."""
        self._will_flush = False
        """Whether a flush is already scheduled, so that many writes in a row cause only one flush."""

    def start(self, *, is_asyncio: bool) -> bool:
        """Start to serve the port; return False if the loop cannot."""
        with ExitStack() as watching:
            descriptor = self._port.fileno()
            if sys.platform == "linux" and is_asyncio:
                # Let asyncio watch an epoll object that contains the socket, and not the socket itself. A report that
                # a peer's port is closed is an error condition of the socket, and uvloop stops watching a descriptor
                # for good when the descriptor has an error.
                epoll = watching.enter_context(select.epoll())
                epoll.register(descriptor, select.EPOLLIN)
                descriptor = epoll.fileno()
            try:
                self._loop.add_reader(descriptor, self._guarded, self._on_readable)
            except NotImplementedError:
                return False
            watching.callback(self._loop.remove_reader, descriptor)
            self._watching = watching.pop_all()
        self._port.on_close = self.stop
        self.rearm()
        self.flush_soon()
        return True

    def stop(self) -> None:
        super().stop()
        self._watching.close()

    def flush_soon(self) -> None:
        """Flush after the callbacks and tasks that are ready now."""
        if self._is_serving and not self._will_flush:
            self._will_flush = True
            self._loop.call_soon(self._guarded, self._on_flush)

    def _on_readable(self) -> None:
        self._port.on_woken()
        self._read()

    def _on_flush(self) -> None:
        self._will_flush = False
        self._flush()
