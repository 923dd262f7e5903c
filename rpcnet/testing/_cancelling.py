"""Cancels an async function of the user and records how it reacts, for the ``check_*`` functions.

The function under test may be wrong in any way: it may swallow ``trio.Cancelled``, or never end. The check has to
notice that, and must not hang itself.

The rules of this file:

* The function runs inside ``_watched``, which stands between the coroutine and Trio's scheduler. Trio resumes a task by
  sending it the outcome of its wait, and for a cancelled wait that outcome contains ``Cancelled``. So ``_watched`` can
  count how often ``Cancelled`` was delivered, even if the function catches it.
* A function that does not end after its cancellation is ended by force. If it keeps catching ``Cancelled``, it gets
  ``GivenUp`` instead. If it waits in shielded cancel scopes, their shields are removed.
"""

from __future__ import annotations

import types
from collections.abc import Awaitable, Callable, Coroutine, Generator
from typing import Any

import attrs
import outcome
import trio

from ._conformance.common import require, shown
from ._killing import open_shields

_ITERATIONS = 10
"""How many iterations of the scheduler the function gets to reach its next wait."""
_MAX_DELIVERED = 20
"""How often ``Cancelled`` may be delivered. A correct function gets it again at each wait of its cleanup."""
_MAX_OPENED = 20
"""How often the shields of a function are removed. The function may enter new shielded scopes each time."""


class GivenUp(Exception):
    """Thrown into a function that does not end."""


@attrs.define(eq=False)
class Cancellation:
    """The outcome of a cancelled call."""

    delivered: int = 0
    """How often ``Cancelled`` was raised in the function after the cancellation."""
    has_returned: bool = False
    """Whether the function returned normally."""
    value: object = None
    """The return value."""
    error: BaseException | None = None
    """The exception that the function raised, other than ``Cancelled``."""
    is_late: bool = False
    """Whether the function had to be ended by force."""

    @property
    def is_swallowed(self) -> bool:
        """Whether the function returned normally although ``Cancelled`` was raised in it."""
        return self.has_returned and self.delivered > 0


async def call_and_cancel(function: Callable[[], Awaitable[object]], *, within: float, at_once: bool) -> Cancellation:
    """Call an async function, cancel the call, and return the outcome.

    Args:
        function: the function to call.
        within: the seconds that the function may take to end after its cancellation.
        at_once: whether to cancel the call before it begins, instead of while it waits.
    """
    cancellation = Cancellation()
    ended = trio.Event()

    async def call(*, task_status: trio.TaskStatus[tuple[trio.CancelScope, trio.lowlevel.Task]]) -> None:
        scope = trio.CancelScope()
        task_status.started((scope, trio.lowlevel.current_task()))
        try:
            with scope:
                if at_once:
                    scope.cancel(reason="a conformance check cancels it before it begins")
                cancellation.value = await _watched(_as_coroutine(function), scope, cancellation)
                cancellation.has_returned = True
        except trio.Cancelled, KeyboardInterrupt:
            raise
        except BaseException as error:  # noqa: BLE001 - reported to the caller
            cancellation.error = error
        finally:
            ended.set()

    async with trio.open_nursery() as nursery:
        scope, task = await nursery.start(call)
        # Let the function reach a wait, cancel it, and give it `within` seconds to end.
        for _ in range(_ITERATIONS):
            await trio.lowlevel.checkpoint()
        scope.cancel(reason="a conformance check cancels it")
        with trio.move_on_after(within):
            await ended.wait()
        if not ended.is_set():
            cancellation.is_late = True
            await _end_by_force(task, ended)
    if isinstance(cancellation.error, GivenUp):
        cancellation.is_late = True
        cancellation.error = None
    return cancellation


async def must_end(
    where: str, function: Callable[[], Awaitable[object]], within: float, *, at_once: bool = True
) -> None:
    """Require that a function raises ``trio.Cancelled`` when it is cancelled; see :func:`call_and_cancel`.

    ``where`` names the call in error messages. ``require(condition, where, observation, rule)`` raises the
    AssertionError for a broken rule.
    """
    cancellation = await call_and_cancel(function, within=within, at_once=at_once)
    where = f"{where}, cancelled"
    require(not cancellation.is_late, where, f"did not end within {within:g} s", "cancelling ends it")
    require(cancellation.error is None, where, f"raised {shown(cancellation.error)}", "it raises trio.Cancelled")
    # A call that is cancelled before it begins must never return. A call that is cancelled later may have finished by
    # then, so its return is only wrong if `Cancelled` was raised in it.
    has_returned = cancellation.has_returned if at_once else cancellation.is_swallowed
    require(not has_returned, where, "returned", "it is a checkpoint, and raises trio.Cancelled")


async def _as_coroutine(function: Callable[[], Awaitable[object]]) -> object:
    return await function()


@types.coroutine
def _watched(
    coroutine: Coroutine[Any, Any, object], scope: trio.CancelScope, cancellation: Cancellation
) -> Generator[Any, Any, object]:
    """Run a coroutine as ``await`` would, and count how often it gets ``Cancelled`` after ``scope`` was cancelled."""
    value: Any = None
    error: BaseException | None = None
    while True:
        # Resume the coroutine, until it waits again. It then yields a *trap*: a request to Trio's scheduler.
        try:
            trap = coroutine.send(value) if error is None else coroutine.throw(error)
        except StopIteration as stop:
            return stop.value
        value = None
        error = None
        try:
            value = yield trap
        except BaseException as thrown:  # noqa: BLE001 - thrown into the coroutine
            error = thrown
        # The scheduler has answered the trap with an outcome. Look at it, before the coroutine gets it.
        if isinstance(value, outcome.Error) and isinstance(value.error, trio.Cancelled):
            if scope.cancel_called:  # Otherwise one of the function's own timeouts has expired.
                cancellation.delivered += 1
            if cancellation.delivered > _MAX_DELIVERED:
                value = outcome.Error(GivenUp("caught Cancelled and went on"))


async def _end_by_force(task: trio.lowlevel.Task, ended: trio.Event) -> None:
    """Remove the shields of a cancelled task repeatedly, until the task has ended."""
    for _ in range(_MAX_OPENED):
        open_shields(task)
        for _ in range(_ITERATIONS):
            await trio.lowlevel.checkpoint()
        if ended.is_set():
            return
