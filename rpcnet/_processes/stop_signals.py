"""The signals that stop a command: the first starts a graceful shutdown, and a second cuts that short.

One request to stop often arrives as several signals. For example, a process manager sends SIGTERM to a process group
with ``uv run`` and its child, and ``uv run`` forwards its own SIGTERM to the child a moment later. Other wrappers
answer a terminal's Ctrl-C with a SIGTERM. When a terminal is closed, the kernel and the shell each send a SIGHUP, a
*hangup*.

The rules of this file:

* Any signal within a second of the first signal is a *copy*, and is ignored.
* A hangup can be the first signal, but never the second: nobody closes a terminal in order to cut a shutdown short.
* SIGHUP is left alone if it is ignored, as under ``nohup``, or if it has a handler, such as the one that reloads.
* The hangup of a terminal that the process writes to counts as SIGTERM. So does Ctrl-Break, which process managers send
  on Windows, because they cannot send SIGTERM there.
* The first signal starts the *exit limit*, a deadline after which the process ends even if it is stuck.
* An idle server may have stopped before the copy arrives. So after the first signal, a command keeps these handlers
  until its process ends. Otherwise the copy would kill the process in its exit handlers.
"""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from time import monotonic

from rpcnet._util.system.fork_signals import handle_except_in_forks
from rpcnet._util.system.terminal import detach_closed_terminal

from .exit_limit import exit_limit, kill_children

STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)
COPY_SECONDS = 1.0
"""For this long after the first signal, further signals are copies of it."""

_SIGHUP: int | None = getattr(signal, "SIGHUP", None)  # Windows has none.
_SIGBREAK: int | None = getattr(signal, "SIGBREAK", None)  # Only Windows has it.


def end_immediately(number: int) -> None:  # pragma: no cover: ends the process before coverage is written
    """End the process and its children, with the code 128 + the number of a signal."""
    try:
        kill_children()
    finally:
        os._exit(128 + number)


def unhandled_hangup() -> list[int]:
    """Return SIGHUP in a list if that signal would kill this process, and otherwise an empty list."""
    if sys.platform == "win32" or signal.getsignal(signal.SIGHUP) is not signal.SIG_DFL:
        return []
    return [signal.SIGHUP]


class _StopHandler:
    """The handler of all these signals. The arguments are those of :func:`stop_signals`."""

    def __init__(
        self, drain_timeout: float, on_first: Callable[[int], object], on_second: Callable[[int], object]
    ) -> None:
        self._drain_timeout = drain_timeout
        self._on_first = on_first
        self.on_second = on_second
        self.first_at: float | None = None
        """When the first signal has arrived, by ``monotonic()``."""

    def __call__(self, number: int, _: object) -> None:
        now = monotonic()
        # This comes before any system call, during which the handler of a copy could interrupt this handler.
        first_at = self.first_at
        if first_at is None:
            self.first_at = now
        is_hangup = number == _SIGHUP
        # Any signal may be due to a closed terminal: a child in a session of its own gets SIGTERM from its parent then.
        is_terminal_closed = detach_closed_terminal()
        if number == _SIGBREAK or (is_hangup and is_terminal_closed):
            number = signal.SIGTERM

        if first_at is None:
            exit_limit.start(self._drain_timeout)
            self._on_first(number)
        elif not is_hangup and now >= first_at + COPY_SECONDS:
            self.on_second(number)


@contextmanager
def stop_signals(
    numbers: Iterable[int],
    drain_timeout: float,
    on_first: Callable[[int], object],
    on_second: Callable[[int], object] = end_immediately,
) -> Iterator[None]:
    """Handle the signals that stop a command during a block.

    Both functions get the number of the signal. They run in the signal handler, even if the event loop is blocked.

    Args:
        numbers: which of ``STOP_SIGNALS`` to obey. A hangup and Ctrl-Break are added.
        drain_timeout: the seconds that the command needs for running calls, which are added to the exit limit.
        on_first: called for the first signal.
        on_second: called for each later signal that is neither a copy nor a hangup.
    """
    obeyed = [*numbers, *unhandled_hangup()]
    if _SIGBREAK is not None:
        obeyed.append(_SIGBREAK)
    handler = _StopHandler(drain_timeout, on_first, on_second)
    previous_handlers = {number: signal.getsignal(number) for number in obeyed}
    for number in obeyed:
        # The previous handler of SIGINT belongs to the event loop, which a fork of the application does not run.
        handler_for_forks = signal.default_int_handler if number == signal.SIGINT else previous_handlers[number]
        handle_except_in_forks(number, handler, handler_for_forks)
    try:
        yield
    finally:
        handler.on_second = end_immediately  # The given function may need the event loop.
        # Without an exit limit, the command is embedded in a program that goes on, and needs its handlers back.
        is_process_ending = handler.first_at is not None and exit_limit.has_started
        for number, previous in previous_handlers.items():
            signal.signal(number, handler if is_process_ending else previous)
