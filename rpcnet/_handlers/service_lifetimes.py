"""Enters the service objects that are context managers before the first call, and leaves them after the last one.

For example, a service opens a database pool in ``__aenter__``. The node enters it while it starts, serves calls, and
runs ``__aexit__`` when it stops. This file says *enter* and *leave* for these two steps.

The rules of this file:

* All services are entered and left in one task, so that they may keep nurseries and cancel scopes open in between. They
  are entered in their order, and left in reverse.
* They are left only after the node has waited for its running calls, announced that it leaves the cluster, and
  cancelled the remaining handlers. Leaving has a time limit, and nothing else cancels it.
* If the start of the node is cancelled, only the service that is being entered is cancelled. The services before it
  keep their tasks and their asyncio loop, and are left as usual.
* An error while entering is raised as the error of the start, without a group. A later error, from a nursery of a
  service or while leaving, crashes the node, because the state of its services is unknown.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from typing import Any, cast

import trio
from trio.lowlevel import current_task, enable_ki_protection

from rpcnet._middleware.middleware import sole_error
from rpcnet._services.plain_lifetime import lifetime_of
from rpcnet._util.app_context import note_app_context
from rpcnet._util.context import serving_run
from rpcnet._util.threads import current_serving_run
from rpcnet.service import definition_of

from .abandoning import end_tasks
from .asyncio.hints import add_hint
from .handler_table import HandlerTable

log = logging.getLogger("rpcnet.node")


class ServiceLifetimes:
    """Enters and leaves service objects.

    Two tasks take part. The node's task runs :meth:`entered`, and starts a second task, :meth:`_hold_open`. They signal
    each other with three events::

        _hold_open   enters the managers, and sets `_settled`
        entered      runs the block, and sets `_leaving`; it also does so if the start is cancelled or fails
        _hold_open   leaves the managers, and sets `_left`, for which `entered` waits

    The *managers* are these async context managers, in the order of entering. Each group may be absent:

    1. The asyncio loop, which must run before any service is entered.
    2. The managers in ``around``.
    3. ``loaded.running()``, which keeps the cached values of ``@loaded`` methods, and then :meth:`_reporting`. So the
       services can use these values while they are entered and left.
    4. The services.
    5. ``loaded.closing_unused()``. It is left first, and closes the values that are not in use.

    Args:
        services: the service objects; those that are not context managers are ignored.
        table: has the asyncio loop and the loaded values.
        around: further context managers, which are entered before the services and left after them.
    """

    def __init__(
        self, services: Sequence[object], table: HandlerTable, around: Sequence[AbstractAsyncContextManager[Any]] = ()
    ) -> None:
        self._managers = [lifetime for service in services if (lifetime := _lifetime(service, table)) is not None]
        """The managers, in the order in which they are entered; see the list above."""
        if table.loaded:
            loaded = table.loaded
            self._managers = [loaded.running(), self._reporting(), *self._managers, loaded.closing_unused()]
        self._managers = [*around, *self._managers]
        if table.asyncio is not None:
            self._managers.insert(0, table.asyncio.open())
        self._loop = table.asyncio
        self._on_crash: Callable[[Exception], None] | None = None
        """Set while all managers are entered, until a failure has been reported."""
        self._entering: trio.CancelScope | None = None
        """Surrounds the manager that is being entered."""
        self._settled = trio.Event()
        """Set when entering has ended, with or without success."""
        self._are_entered = False
        """Whether all managers have been entered successfully."""
        self._start_failure: Exception | None = None
        """The error that ended the entering. :meth:`entered` raises it."""
        self._leaving = trio.Event()
        """Tells the task of :meth:`_hold_open` to leave the managers."""
        self._left = trio.Event()
        """Set when that task has left them all."""
        self._task: trio.lowlevel.Task | None = None

    @asynccontextmanager
    async def entered(
        self,
        on_crash: Callable[[Exception], None],
        exit_timeout: Callable[[], float],
        meanwhile: Callable[[], Awaitable[None]],
    ) -> AsyncGenerator[None, None]:
        """Enter all services for the duration of a block. Not a checkpoint if there is nothing to enter.

        Args:
            on_crash: called with an error that a service raises after the start.
            exit_timeout: called at the end of the block; returns the seconds that the services have for leaving.
            meanwhile: runs while the services are being entered, and is then cancelled. A server uses it to answer
                health checks.

        Raises:
            Exception: a service failed while it was being entered. The services before it have been left.
        """
        if not self._managers:
            yield
            return
        outcome: BaseException | None = None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._hold_open, on_crash, exit_timeout)
            # Wait until that task has entered the services, and then run the block.
            try:
                async with trio.open_nursery() as beside:
                    beside.start_soon(meanwhile)
                    await self._settled.wait()
                    beside.cancel_scope.cancel()
                if self._are_entered:
                    yield
            except BaseException as error:  # noqa: BLE001 - raised again below, ungrouped, once all have been left
                outcome = error

            # The block has ended, or the start has failed. Let the other task leave, and wait even if cancelled.
            self._leaving.set()
            if self._entering is not None:
                self._entering.cancel(reason="the start was cancelled")
            with trio.CancelScope(shield=True):
                await self._settled.wait()
                await self._wait_exited(exit_timeout())
            # Without this shield, leaving the nursery could raise `Cancelled` in place of the outcome.
            nursery.cancel_scope.shield = True
        # If entering has failed, the block has not run. That failure is raised even if the start was cancelled too.
        if (outcome := self._start_failure or outcome) is not None:
            raise outcome

    async def _wait_exited(self, exit_timeout: float) -> None:
        """Wait until all services have been left. After the timeout, force the task that leaves them to end."""
        with trio.move_on_after(exit_timeout):
            await self._left.wait()
        if not self._left.is_set() and self._task is not None:
            # `end_tasks` takes a function that returns the remaining tasks, each with its name for the log. There is
            # only one task here, so the `copy` method of a constant dict serves as that function.
            await end_tasks({self._task: "leaving the service objects"}.copy, self._left)

    @enable_ki_protection
    async def _hold_open(self, on_crash: Callable[[Exception], None], exit_timeout: Callable[[], float]) -> None:
        """Be the task that enters all managers, keeps them open until ``_leaving`` is set, and leaves them."""
        self._task = current_task()
        note_app_context()  # records the context variables that the application has set, for its handlers
        serving_run.set(current_serving_run())  # The node's blocking client finds this Trio run through the variable.
        scope = trio.CancelScope(shield=True)  # only its own deadline, which is set for leaving, cancels it
        try:
            with scope:
                async with AsyncExitStack() as stack:
                    try:
                        if await self._enter_all(stack, exit_timeout):
                            self._are_entered = True
                            self._on_crash = on_crash
                            self._settled.set()
                            await self._leaving.wait()
                    except Exception as error:  # This comes from entering, because `wait` only raises `Cancelled`.
                        add_hint(error, "in __aenter__")  # if the service seems to lack `asyncio=True`
                        self._start_failure = error
                        raise
                    finally:  # this runs just before the stack leaves the managers
                        self._entering = None
                        self._settled.set()
                        if self._loop is not None:
                            # An exit may cancel handlers in the asyncio loop. From now on, their callers get
                            # `Unavailable` for that, and can retry on another node.
                            self._loop.is_ending = True
                        scope.deadline = trio.current_time() + exit_timeout()
        except Exception as error:  # noqa: BLE001 - reported through the callback
            if self._are_entered:
                self._report(error)
            elif self._start_failure is None:  # The start was cancelled, and an entered service has then failed.
                self._start_failure = error
        finally:
            self._left.set()
        if scope.cancelled_caught and exit_timeout():  # With a timeout of 0, as after a kill, a warning is pointless.
            log.warning("leaving the service objects took longer than %.1f s, and was cancelled", exit_timeout())

    async def _enter_all(self, stack: AsyncExitStack, exit_timeout: Callable[[], float]) -> bool:
        """Enter each manager in a cancel scope of its own; return False if the start is cancelled between two."""
        for manager in self._managers:
            if self._leaving.is_set():
                return False
            # A cancelled start cancels `_entering`, and so only the manager that is being entered. But `__aenter__` may
            # return nevertheless, for example if it has passed its last checkpoint. Its `__aexit__` would then run in a
            # cancelled scope. For that case there is the inner scope, `exiting`, which becomes a shield.
            self._entering = stack.enter_context(trio.CancelScope())
            exiting = stack.enter_context(trio.CancelScope())
            await stack.enter_async_context(manager)
            note_app_context()  # The service may have set further context variables for its handlers.
            if self._entering.cancel_called:  # The manager was entered after all, so it gets the usual time to exit.
                exiting.shield = True
                exiting.deadline = trio.current_time() + exit_timeout()
        self._entering = None
        return True

    @asynccontextmanager
    async def _reporting(self) -> AsyncGenerator[None, None]:
        """Report the failure of a service before the loaded values are closed.

        Closing a value waits for the handlers that use it, and those only end once the report has crashed the node.
        """
        try:
            yield
        except Exception as error:
            self._report(error)
            raise

    def _report(self, failure: Exception) -> None:
        """Log the first failure of a service after the start, and crash the node."""
        on_crash = self._on_crash
        self._on_crash = None
        if on_crash is not None:
            log.error("a service object has failed", exc_info=failure)
            on_crash(_as_exception(failure))


def _lifetime(service: object, table: HandlerTable) -> AbstractAsyncContextManager[Any] | None:
    """Return what a Trio task enters for a service object; None if the object is not a context manager."""
    lifetime = lifetime_of(service, table.home_of(service))  # The *home* is the service's own thread, if it needs one.
    # An async context manager is its own lifetime. If it is written for asyncio, it must be entered in that loop.
    if lifetime is service and definition_of(service).asyncio:
        from rpcnet._asyncio.serving import entered_in_asyncio  # noqa: PLC0415 - Trio programs do not import asyncio

        return entered_in_asyncio(cast("AbstractAsyncContextManager[Any]", service))
    return lifetime


def _as_exception(error: Exception) -> Exception:
    """Return the error without the group that a service's nursery added."""
    inner = sole_error(error)
    return inner if isinstance(inner, Exception) else error
