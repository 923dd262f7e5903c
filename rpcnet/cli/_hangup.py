"""SIGHUP to ``rpcnet run``: it reloads the worker processes, and keeps its usual meaning if there are none.

Which of the two applies is only known when the application has been loaded. Until then the signal is held back. This
file imports nothing heavy, so that this begins as early as possible.

The SIGHUP of a closed terminal is no request to reload: the node drains and ends, as after SIGTERM.
"""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any

from rpcnet._util.fork_signals import handle_except_in_forks
from rpcnet._util.terminal import detach_closed_terminal


class _Hangup:
    def __init__(self) -> None:
        self.reloads: Sequence[Callable[[], None]] = ()
        self.worker_pids: Callable[[], Iterable[int]] = tuple
        self.usual: Any = None
        self.has_come = False

    def __call__(self, number: int, _: object) -> None:
        self.has_come = True
        if detach_closed_terminal():
            self.reloads = ()  # the kernel and the shell each send a signal
            signal.raise_signal(signal.SIGTERM)
            for pid in self.worker_pids():  # so that their running calls can still print
                with suppress(ProcessLookupError):
                    os.kill(pid, number)
        for reload in self.reloads:
            reload()


def hold_hangup() -> None:
    """Hold SIGHUP back, unless that is done already."""
    if sys.platform != "win32" and not isinstance(signal.getsignal(signal.SIGHUP), _Hangup):
        hangup = _Hangup()
        hangup.usual = handle_except_in_forks(signal.SIGHUP, hangup)


def release_hangup() -> None:
    """Give SIGHUP its usual meaning again, also for one that was held back."""
    if sys.platform != "win32" and isinstance(hangup := signal.getsignal(signal.SIGHUP), _Hangup):
        signal.signal(signal.SIGHUP, hangup.usual)
        if hangup.has_come:
            signal.raise_signal(signal.SIGHUP)


@contextmanager
def reloading_on_hangup(
    reloads: Sequence[Callable[[], None]], worker_pids: Callable[[], Iterable[int]]
) -> Iterator[None]:
    """Call functions on SIGHUP during a block; without any, release the signal."""
    if sys.platform == "win32" or not reloads:
        release_hangup()
        yield
        return
    hangup = _Hangup()
    hangup.reloads, hangup.worker_pids, before = reloads, worker_pids, signal.getsignal(signal.SIGHUP)
    handle_except_in_forks(signal.SIGHUP, hangup, before.usual if isinstance(before, _Hangup) else before)
    try:
        yield
    finally:
        signal.signal(signal.SIGHUP, before)
