"""Two helpers for commands that run in Trio: the signals that end a command, and tasks that run in its background.

The rules for signals:

* SIGTERM and SIGINT both ask the command to end gracefully. A signal that was ignored when the process began stays
  ignored, as usual for processes that were started with ``nohup`` or in the background.
* Windows cannot send SIGTERM to another process. Ctrl-Break, which process managers send there, counts as SIGTERM.
* A second signal ends the process in the signal handler itself. So it works even if the event loop is blocked, for
  example by the RPC handler that delays the graceful shutdown.

The helpers for background tasks raise an error without an exception group, so that commands can catch it normally.
"""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager, nullcontext
from types import FrameType
from typing import Any

import trio

from rpcnet._processes.exit_limit import exit_limit, kill_children
from rpcnet._util.system.fork_signals import handle_except_in_forks

_ENDING = (signal.SIGTERM, signal.SIGINT)


@contextmanager
def receive_signals(*numbers: int) -> Iterator[AsyncIterator[int]]:
    """Receive signals like :func:`trio.open_signal_receiver`, with Ctrl-Break as SIGTERM."""
    with trio.open_signal_receiver(*numbers) as signals, ExitStack() as stack:
        if sys.platform == "win32":
            before = signal.signal(signal.SIGBREAK, lambda *_: signal.raise_signal(signal.SIGTERM))
            stack.callback(signal.signal, signal.SIGBREAK, before)
        yield signals


@contextmanager
def ending_signals(drain_timeout: float = 0.0) -> Iterator[AsyncIterator[int] | None]:
    """Receive the first signal that asks this process to end. A second signal ends it with code 128 + its number.

    The first signal also starts the *exit limit*, a deadline after which the process ends even if it is stuck.

    Args:
        drain_timeout: the seconds that the command needs for running calls, which are added to the exit limit.

    Yields:
        an iterator that yields the number of the first signal; None if all these signals are ignored.
    """
    obeyed = [number for number in _ENDING if signal.getsignal(number) is not signal.SIG_IGN]
    # If the application forks a process, that process must not inherit the signal handlers below.
    handlers_for_forks = {signal.SIGTERM: signal.getsignal(signal.SIGTERM), signal.SIGINT: signal.default_int_handler}
    receiver = receive_signals(*obeyed) if obeyed else nullcontext()
    with receiver as signals, exit_limit.started_by(obeyed, drain_timeout):
        # The line above has installed a handler for each signal. Wrap these handlers, so that they only get the first
        # signal, and a second signal ends the process.
        inner_handlers: dict[int, Any] = {number: signal.getsignal(number) for number in obeyed}
        has_come = False

        def on_signal(number: int, frame: FrameType | None) -> None:
            nonlocal has_come
            if has_come:  # pragma: no cover: ends the process before coverage is written
                try:
                    kill_children()
                finally:
                    os._exit(128 + number)
            has_come = True
            inner_handlers[number](number, frame)

        for number in obeyed:
            handle_except_in_forks(number, on_signal, handlers_for_forks[number])  # This installs `on_signal`.
        yield signals


@asynccontextmanager
async def in_background(task: Callable[[], Awaitable[None]]) -> AsyncGenerator[None]:
    """Run a task concurrently with a block, and cancel it at the end of the block."""

    async def run(task_status: trio.TaskStatus[None]) -> None:
        task_status.started()
        await task()

    async with started_in_background(run):
        yield


@asynccontextmanager
async def started_in_background(task: Callable[..., Awaitable[object]]) -> AsyncGenerator[Any]:
    """Start a task, yield the value that it reports as started, and cancel the task at the end of the block.

    If the block or the task fails, the first error is raised, without an exception group.
    """
    failures: list[Exception] = []  # They are raised again below, outside of the nursery and its group.
    try:
        async with trio.open_nursery() as nursery:
            try:
                yield await nursery.start(task)
            except Exception as error:  # noqa: BLE001 - see above
                failures.append(error)
            nursery.cancel_scope.cancel()
    except ExceptionGroup as group:  # The task has failed.
        failures += group.exceptions
    if failures:
        raise failures[0]
