"""Force handlers to end when their server does.

The rules of this file:

* A cancelled handler has ``CLEANUP_TIMEOUT`` seconds for cleaning up, even in shielded scopes. Then its shields are
  removed, and a task that catches every cancellation is not resumed any more.
* A thread cannot be killed. A handler that waits for one is cancelled, and the thread is abandoned. If the thread uses
  Trio later, a system task handles that, and is cancelled at its first checkpoint.
* An asyncio task that catches its cancellation is abandoned in the same way.
* Trio has no public API for any of this. The private names that are used here are covered by tests, which fail if they
  change.
"""

from __future__ import annotations

import ctypes
import logging
from collections.abc import Callable, Iterator, Mapping
from itertools import pairwise
from types import FrameType, SimpleNamespace
from typing import Any, NoReturn

import trio
from outcome import Outcome, Value, capture
from trio.lowlevel import Abort, RaiseCancelT, Task, current_task, reschedule, wait_task_rescheduled

log = logging.getLogger("rpcnet.rpc")
CLEANUP_TIMEOUT = 5.0
"""Seconds that a cancelled handler has for cleaning up when its server stops."""
_GRACE = 0.2
"""Seconds that threads have to notice the cancellation."""
_FOR_THREAD = "to_thread_run_sync"
"""The function in Trio that waits for a thread."""
_FOR_ASYNCIO = ("run_aio_future", "run_in_host")
"""The functions that wait for an asyncio task, in trio-asyncio and in ``rpcnet.ext.asyncio``."""

Running = Callable[[], Mapping[Task, str]]
"""Returns the tasks that are still running, each with the name of its handler."""


async def end_tasks(running: Running, ended: trio.Event) -> None:
    """Wait until cancelled tasks have ended, and force the others to end. A checkpoint; must run in a shielded scope.

    Args:
        running: returns the tasks.
        ended: set when none is left.
    """
    if await _is_set(ended, _GRACE):
        return
    _release(running(), asyncio_too=False)
    if await _is_set(ended, CLEANUP_TIMEOUT - _GRACE):
        return
    for task, name in running().items():
        log.warning("%s has not ended within %g s after it was cancelled, and is ended by force", name, CLEANUP_TIMEOUT)
        for member in _task_tree(task):
            _unshield(member, task)
    if await _is_set(ended, _GRACE):
        return
    _release(running(), asyncio_too=True)
    if await _is_set(ended, _GRACE):
        return
    for task in running():
        for member in _task_tree(task):
            _stop_resuming(member)


async def _is_set(event: trio.Event, timeout: float) -> bool:  # noqa: ASYNC109 - returns the outcome, raises nothing
    with trio.move_on_after(timeout):
        await event.wait()
    return event.is_set()


def _task_tree(task: Task) -> Iterator[Task]:
    """Iterate over a task and its descendants, children first."""
    for nursery in task.child_nurseries:
        for child in nursery.child_tasks:
            yield from _task_tree(child)
    yield task


def _unshield(task: Task, root: Task) -> None:
    """Remove the shields between a task and the handler's root task, so that a cancellation reaches it."""
    outermost = None if root.parent_nursery is None else root.parent_nursery.cancel_scope
    status: Any = task._cancel_status  # noqa: SLF001 - see above
    while status is not None and status._scope is not outermost:  # noqa: SLF001 - see above
        status._scope.shield = False  # noqa: SLF001 - see above
        status = status.parent


# --- threads and asyncio tasks


def _release(running: Mapping[Task, str], *, asyncio_too: bool) -> None:
    """Resume cancelled tasks that wait for a thread or an asyncio task."""
    for task, name in running.items():
        for member in _task_tree(task):
            kind, wait = _found_waiting(member)
            if kind == _FOR_THREAD:
                log.warning("%s still runs in a thread, which is abandoned", name)
                trio.lowlevel.spawn_system_task(_take_over, member, wait, name=f"abandoned thread of {name}")
            elif kind in _FOR_ASYNCIO and asyncio_too and not wait["future"].done():
                log.warning("%s still runs in asyncio, where it is abandoned", name)
                _keep(wait["future"])
                wait["future"].remove_done_callback(wait["done_cb"])
                reschedule(member, capture(wait["raise_cancel"]))


def _found_waiting(task: Task) -> tuple[str, Mapping[str, Any]]:
    """Return the function in which a cancelled task waits for a thread or an asyncio task, with its local variables."""
    if task._next_send_fn is None:  # noqa: SLF001 - see above; otherwise it is already scheduled to run
        for outer, inner in pairwise(_frames(task)):
            name = outer.f_code.co_name
            if inner.f_code.co_name == "wait_task_rescheduled" and name in (_FOR_THREAD, *_FOR_ASYNCIO):
                wait = outer.f_locals
                is_cancelled = wait["cancel_register"][0] if name == _FOR_THREAD else wait["raise_cancel"]
                return (name, wait) if is_cancelled else ("", {})
    return "", {}


def _frames(task: Task) -> Iterator[FrameType]:
    """Iterate over the frames of a task, including those of the handler that it drives."""
    coroutine: Any = task.coro
    while coroutine is not None:
        frame = None
        for frame, _ in Task.iter_await_frames(SimpleNamespace(coro=coroutine)):  # type: ignore[arg-type]
            yield frame
        coroutine = None if frame is None else frame.f_locals.get("driven")


async def _take_over(task: Task, wait: Mapping[str, Any]) -> None:
    """Wait for a thread instead of a task, which is resumed as cancelled."""
    if _found_waiting(task)[0] != _FOR_THREAD:
        return
    register = wait["task_register"]
    register[0] = current_task()
    reschedule(task, Value(capture(wait["cancel_register"][0])))

    def abort(_: RaiseCancelT) -> Abort:  # called when the run ends
        register[0] = None
        return Abort.SUCCEEDED

    while not isinstance(message := await wait_task_rescheduled(abort), Outcome):
        with trio.CancelScope() as scope:
            scope.cancel()
            request = message.run() if hasattr(message, "afn") else message.run_sync()
            if request is not None:
                await request


# --- tasks


class _Ended:
    """Replaces a coroutine that has returned."""

    def send(self, _: object) -> NoReturn:
        raise StopIteration

    throw = send


def _keep(coroutine: object) -> None:
    """Keep a coroutine until the process ends, because Python would resume it once more to close it."""
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(coroutine))


def _stop_resuming(task: Task) -> None:
    """End a task at its next step."""
    _keep(task.coro)
    task.coro = _Ended()  # type: ignore[assignment]
    task._child_nurseries.clear()  # noqa: SLF001 - see above; their tasks end too
