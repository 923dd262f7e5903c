"""Forces handlers to end when their server does.

A nursery waits for all its tasks, so one handler that ignores its cancellation would keep a node from stopping. To
*abandon* a thread or an asyncio task is to stop waiting for it, and to leave it running.

The rules of this file:

* A cancelled handler has ``CLEANUP_TIMEOUT`` seconds for cleaning up, even in shielded scopes. Then its shields are
  removed. If its task still does not end, because it catches every cancellation, that task is never resumed again.
* A thread cannot be killed. So the handler that waits for a thread is cancelled, and the thread is abandoned. If the
  thread later calls into Trio, a system task runs that request, and is cancelled at its first checkpoint.
* An asyncio task that catches its cancellation is abandoned too, so that the Trio task that waits for it can end.
* Trio has no public API for any of this; see ``_util/trio_internals.py``.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping

import trio
from trio.lowlevel import Task

from rpcnet._util.trio_internals import (
    asyncio_wait,
    is_held_by_thread,
    keep_until_cancelled,
    remove_shields,
    stop_resuming,
    take_over_thread,
)

log = logging.getLogger("rpcnet.rpc")
CLEANUP_TIMEOUT = 5.0
"""Seconds that a cancelled handler has for cleaning up when its server stops."""
_GRACE = 0.2
"""Seconds that threads have to notice the cancellation."""

Running = Callable[[], Mapping[Task, str]]
"""Returns the tasks that are still running, each with the name of its handler."""


async def end_tasks(running: Running, ended: trio.Event) -> None:
    """Wait until cancelled tasks have ended, and force them to end if they do not.

    This is a checkpoint, so call it in a shielded scope.

    Args:
        running: returns the tasks.
        ended: an event that the caller sets when no task is left.
    """
    # Each stage is harsher than the one before: abandon threads, remove shields, abandon asyncio tasks, and finally
    # stop resuming the tasks.
    if await _is_set(ended, _GRACE):
        return
    _release(running(), asyncio_too=False)
    if await _is_set(ended, CLEANUP_TIMEOUT - _GRACE):
        return
    for task, name in running().items():
        log.warning("%s has not ended within %g s after it was cancelled, and is ended by force", name, CLEANUP_TIMEOUT)
        for member in _task_tree(task):
            remove_shields(member, task.parent_nursery)
    if await _is_set(ended, _GRACE):
        return
    _release(running(), asyncio_too=True)
    if await _is_set(ended, _GRACE):
        return
    for task in running():
        for member in _task_tree(task):
            stop_resuming(member)


async def _is_set(event: trio.Event, timeout: float) -> bool:  # noqa: ASYNC109 - returns the outcome, raises nothing
    """Wait up to ``timeout`` seconds for an event, and return whether it is set."""
    with trio.move_on_after(timeout):
        await event.wait()
    return event.is_set()


def _task_tree(task: Task) -> Iterator[Task]:
    """Iterate over a task and its descendants, children first."""
    for nursery in task.child_nurseries:
        for child in nursery.child_tasks:
            yield from _task_tree(child)
    yield task


def _release(running: Mapping[Task, str], *, asyncio_too: bool) -> None:
    """Resume the cancelled tasks that wait for a thread or, with ``asyncio_too``, for an asyncio task."""
    for task, name in running.items():
        for member in _task_tree(task):
            if is_held_by_thread(member):
                log.warning("%s still runs in a thread, which is abandoned", name)
                trio.lowlevel.spawn_system_task(take_over_thread, member, name=f"abandoned thread of {name}")
            elif asyncio_too and (wait := asyncio_wait(member)) and wait.future and not wait.future.done():
                log.warning("%s still runs in asyncio, where it is abandoned", name)
                keep_until_cancelled(wait.future)
                wait.abandon(member)
