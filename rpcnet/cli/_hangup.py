"""Handles SIGHUP for ``rpcnet run``.

If the application has worker processes, SIGHUP reloads them. Otherwise the signal stops the node, as it stops any
other command (``stop_signals.py``). Which case applies is only known once the application has been loaded, and a reload
that is requested during the start must not kill the node. So there are three steps:

1. ``hold_hangup`` installs a handler that only remembers the signal. This file imports nothing heavy, so that this can
   happen as early as possible.
2. With worker processes, ``reloading_on_hangup`` then installs the handler that reloads. A remembered signal causes no
   reload.
3. Without them, ``release_hangup`` restores the previous handler, and raises a remembered signal again.

A terminal that is closed also sends SIGHUP. That is not a request to reload: the node drains and ends, as after
SIGTERM. If SIGHUP was ignored when the process began, the node only stops writing to the terminal.
"""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any

from rpcnet._processes.exit_limit import exit_limit
from rpcnet._util.system.fork_signals import handle_except_in_forks
from rpcnet._util.system.terminal import detach_closed_terminal


class _Hangup:
    """A handler for SIGHUP. Without ``reloads``, it only remembers the signal."""

    def __init__(self) -> None:
        self.reloads: Sequence[Callable[[], None]] = ()
        """The functions to call for each signal."""
        self.worker_pids: Callable[[], Iterable[int]] = tuple
        """Returns the ids of the worker processes. The default returns an empty tuple."""
        self.usual: Any = None
        """The handler from before the signal was held back."""
        self.has_come = False
        """Whether a SIGHUP has arrived."""

    def __call__(self, number: int, _: object) -> None:
        self.has_come = True
        if detach_closed_terminal():  # This is true if the signal comes from a terminal that was closed.
            if self.usual is not signal.SIG_IGN:
                self._stop()
            # Let the worker processes detach from the terminal too, so that a `print` in a running call does not fail.
            for pid in self.worker_pids():
                with suppress(ProcessLookupError):
                    os.kill(pid, number)
            return
        for reload in self.reloads:
            reload()

    def _stop(self) -> None:
        # The kernel and the shell each send a SIGHUP. The output is already detached when the second one arrives, so
        # that signal would look like a request to reload.
        self.reloads = ()
        if not exit_limit.has_started:  # During a shutdown, SIGTERM would be a second signal, and cut the calls.
            signal.raise_signal(signal.SIGTERM)


def hold_hangup() -> None:
    """Hold SIGHUP back: remember the signal instead of acting on it. This does nothing the second time."""
    if sys.platform != "win32" and not isinstance(signal.getsignal(signal.SIGHUP), _Hangup):
        hangup = _Hangup()
        # This is like `signal.signal`, except that a forked process gets the previous handler back.
        hangup.usual = handle_except_in_forks(signal.SIGHUP, hangup)


def release_hangup() -> None:
    """Give SIGHUP its usual meaning again. If a signal was held back, it takes effect now."""
    if sys.platform != "win32" and isinstance(hangup := signal.getsignal(signal.SIGHUP), _Hangup):
        signal.signal(signal.SIGHUP, hangup.usual)
        if hangup.has_come:
            signal.raise_signal(signal.SIGHUP)


@contextmanager
def reloading_on_hangup(
    reloads: Sequence[Callable[[], None]], worker_pids: Callable[[], Iterable[int]]
) -> Iterator[None]:
    """Call the functions ``reloads`` at each SIGHUP during a block. If there are none, release the signal instead."""
    if sys.platform == "win32" or not reloads:
        release_hangup()
        yield
        return
    hangup = _Hangup()
    hangup.reloads = reloads
    hangup.worker_pids = worker_pids
    before = signal.getsignal(signal.SIGHUP)
    # A process that the application forks must not reload the node. So it gets the handler that was in place before
    # `hold_hangup`.
    hangup.usual = before.usual if isinstance(before, _Hangup) else before
    handle_except_in_forks(signal.SIGHUP, hangup, hangup.usual)
    try:
        yield
    finally:
        signal.signal(signal.SIGHUP, before)
