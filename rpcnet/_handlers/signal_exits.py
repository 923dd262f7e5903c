"""Lets ``sys.exit`` in a signal handler of the application end a serving process properly.

A signal handler runs between any two steps of the main thread. If it raises while the event loop is waiting, the loop
is abandoned. If it raises while the loop is busy, it breaks the loop's state or leaves a lock held. Either way, the
``__exit__`` of the services would not run. So ``SystemExit`` is caught in the signal handler, the node is stopped in
the usual way, and the exception is raised again afterwards.

The rules of this file:

* Only the first ``SystemExit`` is deferred, and only while the event loop runs. A forked process exits immediately.
* This covers the signal handlers that were installed at import, in a factory or in a constructor, and without worker
  processes also in ``__aenter__``. They are wrapped, so ``signal.getsignal`` returns the wrapper.
* Other exceptions pass, because they are meant for the code that the signal interrupts, as with a time limit.
* The signal of a timer may be such a time limit too. So its ``SystemExit`` passes if it reports a failure, and
  interrupts a call or a task. With the code 0, or if the event loop is only waiting, it means to end the process.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from contextlib import suppress
from types import FrameType

import trio

from rpcnet._net.callback_loop import in_real_task
from rpcnet._util.concurrency.threads import in_asyncio_task
from rpcnet._util.context import served_call
from rpcnet._util.system.fork_signals import has_own_handler

_Handler = Callable[[int, FrameType | None], object]
_OWN_PACKAGES = ("rpcnet", "trio", "asyncio", "uvloop", "_signal")
"""The signal handlers of these packages are not wrapped. They never exit, and some must be found in place later."""
_TIMERS = ("SIGALRM", "SIGVTALRM", "SIGPROF", "SIGXCPU")
"""The signals that report that a time is over. They are given by name, because Windows has none of them."""


class SignalExit:
    """The exit that a signal handler has asked for, if any."""

    def __init__(self) -> None:
        self._pid = os.getpid()
        self._exit: SystemExit | None = None

    def defer(self, stop: Callable[[], object]) -> None:
        """Wrap the signal handlers that the application has set so far. Only the main thread may call this.

        Args:
            stop: called in the signal handler in place of the exit. It may raise ``trio.RunFinishedError``.
        """
        for number in signal.valid_signals():
            if has_own_handler(number):
                # rpcnet's own handler is not wrapped. A forked process would mistake the wrapper for a handler of the
                # application, and would ignore SIGTERM.
                continue
            handler = signal.getsignal(number)
            package = str(getattr(handler, "__module__", "")).partition(".")[0]
            if callable(handler) and package not in _OWN_PACKAGES:
                signal.signal(number, self._wrap(handler, stop))

    @property
    def is_requested(self) -> bool:
        """Whether a ``SystemExit`` is waiting."""
        return self._exit is not None

    def raise_if_requested(self, *, has_failed: bool) -> None:
        """Raise the ``SystemExit`` that has been waiting, unless it would report success after a failure."""
        if self._exit is None:
            return
        reports_success = self._exit.code in (None, 0)
        if not (reports_success and has_failed):
            raise self._exit

    def _wrap(self, handler: _Handler, stop: Callable[[], object]) -> _Handler:
        def on_signal(number: int, frame: FrameType | None) -> None:
            try:
                handler(number, frame)
            except SystemExit as request:
                if request.code not in (None, 0) and _is_time_limit(number):
                    raise
                if self._exit is None and os.getpid() == self._pid:
                    self._exit = SystemExit(request.code)  # The traceback would keep the interrupted frames.
                    with suppress(trio.RunFinishedError):
                        stop()
                        return
                raise  # a second exit, a forked process, or the event loop has ended

        return on_signal


def _is_time_limit(number: int) -> bool:
    """Return whether the signal that is being handled comes from a timer, and has interrupted a call or a task."""
    is_timer = any(number == getattr(signal, name, None) for name in _TIMERS)
    # A handler that never waits, or that is a plain function, runs without a task.
    is_interrupting = served_call.get() is not None or in_real_task() or in_asyncio_task()
    return is_timer and is_interrupting
