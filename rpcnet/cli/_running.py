"""Two helpers for commands that run in Trio: the signals that end a command, and tasks that run in its background.

The rules for signals:

* SIGTERM, SIGINT and SIGHUP ask the command to end gracefully. A signal that was ignored when the process began stays
  ignored, as usual for processes that were started with ``nohup`` or in the background.
* A second signal ends the process in the signal handler itself. So it works even if the event loop is blocked, for
  example by the RPC handler that delays the graceful shutdown. ``stop_signals.py`` says what counts as a second signal.

The helpers for background tasks raise an error without an exception group, so that commands can catch it normally.
"""

from __future__ import annotations

import signal
import sys
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager
from functools import partial
from typing import Any

import trio

from rpcnet._processes.stop_signals import STOP_SIGNALS, stop_signals


@contextmanager
def receive_signals(*numbers: int) -> Iterator[AsyncIterator[int]]:
    """Receive signals like :func:`trio.open_signal_receiver`, with Ctrl-Break as SIGTERM."""
    with trio.open_signal_receiver(*numbers) as signals, ExitStack() as stack:
        if sys.platform == "win32":
            before = signal.signal(signal.SIGBREAK, lambda *_: signal.raise_signal(signal.SIGTERM))
            stack.callback(signal.signal, signal.SIGBREAK, before)
        yield signals


@contextmanager
def ending_signals(drain_timeout: float = 0.0) -> Iterator[AsyncIterator[int]]:
    """Receive the first signal that asks this process to end. A second signal ends it with code 128 + its number.

    The first signal also starts the *exit limit*, a deadline after which the process ends even if it is stuck.

    Args:
        drain_timeout: the seconds that the command needs for running calls, which are added to the exit limit.

    Yields:
        an iterator that yields the number of the first signal.
    """
    obeyed = [number for number in STOP_SIGNALS if signal.getsignal(number) is not signal.SIG_IGN]
    sender, signals = trio.open_memory_channel[int](1)
    call_soon: Callable[..., None] = trio.lowlevel.current_trio_token().run_sync_soon
    with stop_signals(obeyed, drain_timeout, partial(call_soon, sender.send_nowait)):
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
