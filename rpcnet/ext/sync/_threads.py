"""The thread in which a blocking client runs Trio, from its first call until it is closed or the process ends.

The first call starts a :class:`ClientThread`. That thread opens the async client, and keeps it open. Other threads wait
in ``opened`` until it has connected, and then hand it their calls through a *bridge* (``ThreadBridge``). Most of the
rest of this file makes that safe in a program that forks, such as a web server.

The rules of this file:

* A thread makes one attempt to connect. If that fails, the thread ends, and the next call starts another thread.
* A forked child shares the encryption keys and packet numbers of its parent's connections, so it must never send on
  them. So the child *abandons* the inherited threads: it replaces their sockets with ``/dev/null``. It keeps their
  objects forever, because freeing a task would run the code that closes the connections.
* A fork waits until all client threads are between two steps of Trio, so that the child inherits no lock that they
  hold.
* A signal handler may raise anywhere in a calling thread. So a call holds no lock that other threads need, and waits on
  a ``Latch``, an event that survives such an interruption. The one lock that a call does take is ``Process.lock``,
  which it releases in any case.
* Some servers fork without telling Python. So the process id decides whether a thread was inherited from a parent.
"""

from __future__ import annotations

import ctypes
import logging
import os
import sys
import threading
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from contextvars import Context
from functools import partial
from typing import Any, cast

import trio

from rpcnet._clients.timeouts import CallTimeout
from rpcnet._net.callback_loop import current_callback_loop, run_with_callbacks
from rpcnet._net.environment import set_environment
from rpcnet._net.ports import DatagramPort
from rpcnet._net.thread_calls import serve_threads_in_task
from rpcnet._net.udp.udp import HasDescriptor, RealEnvironment, UdpPort
from rpcnet._util.concurrency.latch import Latch
from rpcnet._util.concurrency.threads import current_serving_run
from rpcnet._util.exit_handlers import closing_clients
from rpcnet._util.garbage import is_collecting
from rpcnet._util.trio_internals import forget_idle_threads
from rpcnet.errors import ConfigError, JoinError, StatusError, Unavailable

from ._jobs import ThreadBridge, closed_error, next_wait, own_thread_error
from ._pauses import PausingClock

log = logging.getLogger("rpcnet.client")
Opener = Callable[[], AbstractAsyncContextManager[Any]]
"""Returns the async context manager that opens an async client."""
_CLOSE_TIMEOUT = 10.0
"""Seconds that closing a client waits for its thread."""
_PAUSE_TIMEOUT = 1.0
"""Seconds that a fork waits for a thread, and that the thread waits for the fork."""


class _RecordingEnvironment(RealEnvironment):
    """The client's access to the network, which also records two things for :class:`ClientThread`.

    These are its sockets, which a forked child must replace, and the reason why connecting is taking long.
    """

    def __init__(self) -> None:
        super().__init__()
        self.ports: list[HasDescriptor] = []
        self.retry_reason: str | None = None

    async def bind(self, address: str) -> DatagramPort:
        port = cast("UdpPort", await super().bind(address))
        self.ports.append(port)  # Read the attribute only now: `note_connection` may have replaced the list meanwhile.
        return port

    def note_connection(self, connection: HasDescriptor) -> None:
        """Record a further descriptor, such as a TCP connection to a relay, and forget the closed descriptors."""
        self.ports = [*(port for port in self.ports if port.fileno() >= 0), connection]

    def note_retry(self, reason: str | None) -> None:
        """Record why connecting is being retried, for a caller whose deadline passes meanwhile; None clears it."""
        self.retry_reason = reason


class ClientThread:
    """A thread that keeps an async client open.

    The thread goes through these steps, and each step sets the attributes by which other threads recognize it:

    1. Trio runs: ``_bridge`` is set. From now on, :meth:`stop` and :meth:`pause` can reach the run.
    2. The client has connected: ``_opened`` is set, and then ``_settled`` wakes the callers in :meth:`opened`.
    3. The thread ends: ``_is_over`` and ``_settled`` are set, and also ``_error`` if it has failed.

    If connecting fails or is stopped, step 2 is skipped, so the callers wake up and find no ``_opened``. :meth:`stop`
    may come at any time, and sets ``_is_over`` ahead of step 3.

    Args:
        opener: returns the context manager of the client.
        peer: what the client connects to, for errors.
        skips_pauses: whether the client's clock stands still while the program is suspended; see ``_pauses.py``.
    """

    def __init__(self, opener: Opener, peer: str, *, skips_pauses: bool = False) -> None:
        _check_gevent()
        _check_uwsgi()
        self._opener = opener
        self._peer = peer
        self._clock = PausingClock() if skips_pauses else None
        self._pid = os.getpid()
        self._environment = _RecordingEnvironment()
        self._scope = trio.CancelScope()
        self._settled = Latch()
        """Set when connecting has succeeded, or the thread has ended."""
        self._bridge: ThreadBridge | None = None
        """The way into the run from other threads. It exists before the client has connected."""
        self._task: trio.lowlevel.Task | None = None
        """The main task of the run. It is only referred to, so that :meth:`abandon` keeps the whole run alive."""
        self._opened: tuple[ThreadBridge, Any] | None = None
        """The way into the run, and the async client, once that is connected."""
        self._error: BaseException | None = None
        self._is_over = False
        """Whether the thread has ended, or :meth:`stop` has told it to."""
        # The thread runs in an empty context, so that it inherits no context variables from the first caller.
        self._thread = threading.Thread(target=Context().run, args=(self._run,), name="rpcnet client", daemon=True)

    def start(self) -> None:
        """Start connecting."""
        process().threads.add(self)
        try:
            self._thread.start()
        except BaseException:
            self.stop()
            raise

    @property
    def is_usable(self) -> bool:
        """Whether it is connecting or connected, in this process."""
        return not self._is_over and self._pid == os.getpid()

    def check_not_current(self) -> None:
        """Raise ``RuntimeError`` in the thread itself, where a ``__del__`` method may try to make a call."""
        if self._thread is threading.current_thread():
            raise own_thread_error()

    def opened(self, until: float) -> tuple[ThreadBridge, Any]:
        """Wait until the client has connected, and return the bridge to its run and the async client.

        Raises:
            RpcNetError: connecting has failed, or the deadline has passed.
        """
        while (opened := self._opened) is None:
            self.check_not_current()
            seconds = next_wait(until)  # only a part of the remaining time
            deadline_has_passed = not seconds
            has_settled = self._settled.wait(seconds)
            if deadline_has_passed and not has_settled:
                if (reason := self._environment.retry_reason) is not None:
                    raise Unavailable(reason, never_ran=True)  # as when the client itself gives up
                raise CallTimeout(f"the deadline passed while connecting to {self._peer}", never_ran=True)
            if self._settled.is_set() and self._opened is None:  # The thread has ended without connecting.
                raise _for_caller(self._error)
        return opened

    def stop(self) -> None:
        """Close the client, without waiting."""
        self._is_over = True
        if self._bridge is not None:
            self._bridge.run_soon(self._scope.cancel)

    def join(self) -> None:
        """Wait until the thread has ended, unless the garbage collector is closing its client."""
        if is_collecting():
            return
        if self._pid == os.getpid() and self._thread.is_alive() and self._thread is not threading.current_thread():
            self._thread.join(_CLOSE_TIMEOUT)

    def _run(self) -> None:
        try:
            if self._clock is None:
                run_with_callbacks(self._stay)
            else:  # the loop of `run_with_callbacks` has timers of its own, which would not follow this clock
                trio.run(self._stay, clock=self._clock)
        except BaseException as error:  # The callers that wait in `opened` raise it.
            self._error = error
            if self._opened is not None:  # The client was connected, so nobody waits there. Log the error instead.
                log.exception("the client of %s has failed, and its next call connects again", self._peer)
        finally:
            self._is_over = True
            self._task = None
            self._settled.set()
            process().threads.discard(self)

    async def _stay(self) -> None:
        """Be the main task of the thread: open the async client, and keep it open until :meth:`stop`."""
        self._task = trio.lowlevel.current_task()
        if current_callback_loop() is None:
            serve_threads_in_task()  # without that loop, a task must run the functions that other threads send
        self._bridge = bridge = ThreadBridge(current_serving_run(), self._clock)
        if self._is_over:  # `stop` has come before there was a bridge through which to cancel
            return
        set_environment(self._environment)
        with self._scope:
            async with self._opener() as client:
                self._opened = bridge, client
                self._settled.set()
                await trio.sleep_forever()

    def pause(self, forked: Latch) -> None:
        """Hold the thread between two steps of Trio until ``forked`` is set. Return when the thread stands still."""
        if self._bridge is not None and not self._is_over and self._thread is not threading.current_thread():
            paused = Latch()
            self._bridge.run_soon(partial(_pause, paused, forked))
            paused.wait(_PAUSE_TIMEOUT)

    def abandon(self) -> None:
        """Make sure that this process, a forked child, never uses the connections."""
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(self))  # leaks the run on purpose, even when Python shuts down
        for port in self._environment.ports:
            # Replace each open socket instead of closing it. Native code still has its descriptor, and after a close,
            # that number could come to mean another file.
            if port.fileno() >= 0:
                with open(os.devnull, "rb") as nothing:  # noqa: PTH123 - is not a path on every system
                    os.dup2(nothing.fileno(), port.fileno(), inheritable=False)


def _pause(paused: Latch, forked: Latch) -> None:
    """Block the client's thread, in a callback of its loop, until the fork is over."""
    paused.set()
    forked.wait(_PAUSE_TIMEOUT)


def _for_caller(error: BaseException | None) -> BaseException:
    """Return a caller's own copy of the reason why connecting failed; many threads may wait for one attempt."""
    if error is None:
        return closed_error()  # The client was closed while it was connecting.
    if isinstance(error, JoinError):
        return Unavailable(str(error), never_ran=True)
    if isinstance(error, StatusError):
        return type(error)(error.message, never_ran=True)
    return error


def _check_gevent() -> None:
    monkey = sys.modules.get("gevent.monkey")
    if monkey is not None and any(map(monkey.is_module_patched, ("threading", "select", "socket", "queue"))):
        raise ConfigError(
            "rpcnet.ext.sync needs a real thread and real sockets, which gevent's monkey patching has replaced: "
            "use threads instead, as with gunicorn --worker-class gthread"
        )


def _check_uwsgi() -> None:
    """Refuse a thread in uWSGI's first process. It forks without pausing threads, so a child may never get the GIL."""
    uwsgi = sys.modules.get("uwsgi")
    if uwsgi is None or not hasattr(uwsgi, "masterpid") or "py-call-uwsgi-fork-hooks" in uwsgi.opt:
        return
    master = uwsgi.masterpid()
    # Without a master, the first process has no worker id until it has forked the other workers.
    if master == os.getpid() or (not master and uwsgi.worker_id() == 0 and uwsgi.numproc > 1):
        raise ConfigError(
            "a call before uWSGI has forked would freeze some of its workers: "
            "start uWSGI with --lazy-apps, or make the first call in a request"
        )


class Process:
    """The client threads of one process."""

    def __init__(self) -> None:
        self.pid = os.getpid()
        self.threads: set[ClientThread] = set()
        self.lock = threading.RLock()
        """Held while a client starts its thread."""
        self.forks: dict[int, Latch] = {}
        """The forks that are under way, by the id of the forking thread. Each latch is set when its fork is over."""
        self.successors: dict[int, Process] = {}
        """In a forked child: the ``Process`` that replaces this inherited one, under the child's process id.

        Several threads of the child may create a replacement concurrently. ``setdefault`` gives all of them the same
        one, without a lock.
        """


_process = Process()


def process() -> Process:
    """Return the state of this process. In a forked child, the first call abandons the threads of the parent."""
    global _process  # noqa: PLW0603 - replaced as a whole, so that no lock is inherited
    previous = _process
    pid = os.getpid()
    if previous.pid == pid:
        return previous
    for thread in previous.threads:
        thread.abandon()
    forget_idle_threads()  # Trio's cache still lists the parent's idle threads, which do not exist in the child.
    _process = previous.successors.setdefault(pid, Process())
    return _process


def _before_fork() -> None:
    """Pause all client threads until :func:`_after_fork`."""
    here = process()
    forked = here.forks[threading.get_ident()] = Latch()
    for thread in here.threads.copy():
        thread.pause(forked)


def _after_fork() -> None:
    if (forked := process().forks.pop(threading.get_ident(), None)) is not None:
        forked.set()


@closing_clients.callback
def _close_all() -> None:
    """Close all clients, at the end of the program."""
    threads = process().threads.copy()
    for thread in threads:
        thread.stop()
    for thread in threads:
        thread.join()


if sys.platform != "win32":
    os.register_at_fork(before=_before_fork, after_in_parent=_after_fork, after_in_child=process)
