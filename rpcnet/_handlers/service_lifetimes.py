"""Enters the service objects that are context managers before the first call, and leaves them after the last one.

For example, a service opens a database pool in ``__aenter__``. The node enters it while it starts, serves calls, and
runs ``__aexit__`` when it stops. This file says *enter* and *leave* for these two steps.

The rules of this file:

* All services are entered and left in one task, so that they may keep nurseries and cancel scopes open in between. They
  are entered in their order, and left in reverse.
* They are left only after the node has waited for its running calls, announced that it leaves the cluster, and
  cancelled the remaining handlers. Leaving may have a time limit, and nothing else cancels it.
* A service that is cancelled at that limit may not have saved its data. That crashes the node, so that its program does
  not report success.
* If the start of the node is cancelled, only the service that is being entered is cancelled. The services before it
  keep their tasks and their asyncio loop, and are left as usual.
* An error while entering is raised as the error of the start, without a group. A later error, from a nursery of a
  service or while leaving, crashes the node, because the state of its services is unknown.
"""

from __future__ import annotations

import logging
import math
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from functools import partial
from typing import Any, NamedTuple, cast

import trio
from trio.lowlevel import current_task, enable_ki_protection

from rpcnet._middleware.middleware import sole_error
from rpcnet._services.plain_lifetime import lifetime_of
from rpcnet._util.app_context import note_app_context
from rpcnet._util.concurrency.threads import current_serving_run
from rpcnet._util.context import entering, is_exiting, serving_run
from rpcnet._util.lost_work import note_lost_work
from rpcnet.services import definition_of

from .abandoning import end_tasks
from .asyncio.hints import add_hint
from .handler_table import HandlerTable

log = logging.getLogger("rpcnet.node")
_LOADED_VALUES = "the loaded values"


class Manager(NamedTuple):
    """An async context manager that is open while a node serves."""

    context: AbstractAsyncContextManager[Any]
    name: str = ""
    """What messages call it; empty if the application loses nothing when its exit is cancelled."""


class ServiceLifetimes:
    """Enters and leaves service objects.

    The services and their helpers form one list of async context managers, the *managers*; see :meth:`_list_managers`.

    Two tasks take part. The *owner* is the task that uses :meth:`entered`. It starts the *holder*, which runs
    :meth:`_hold_open`, and is the only task that enters and leaves managers. An ordinary run has three phases::

        phase         the owner           the holder             the phase ends when
        1. entering   runs `meanwhile`    enters the managers    the holder sets `_settled`
        2. serving    runs its block      waits                  the owner sets `_leaving`
        3. leaving    waits               leaves the managers    the holder sets `_left`

    Three things can disturb that order:

    * The holder meets an error in phase 1. It leaves the managers that it has entered. The owner skips its block, and
      raises the error, which it finds in ``_start_failure``.
    * The owner is cancelled in phase 1. It sets ``_leaving`` early, and cancels ``_entering``. The holder enters no
      further manager, and leaves the managers that it has entered.
    * The holder meets an error in phase 2 or 3. It leaves the managers without waiting for ``_leaving``, and passes the
      error to ``on_crash``. The owner does not raise this error.

    In every case, the holder sets ``_settled`` before it leaves the managers, and ``_left`` afterwards.

    Args:
        services: the service objects; those that are not context managers are ignored.
        table: has the asyncio loop and the loaded values.
        around: further context managers, which are entered before the services and left after them.
    """

    def __init__(self, services: Sequence[object], table: HandlerTable, around: Sequence[Manager] = ()) -> None:
        self._managers = self._list_managers(services, table, around)
        self._loop = table.asyncio
        self._holder: trio.lowlevel.Task | None = None
        self._holder_scope = trio.CancelScope(shield=True)
        """Keeps the owner's cancellation away from the services. :meth:`_begin_leaving` adds a deadline."""

        # The ends of the three phases.
        self._settled = trio.Event()
        """Set when entering has ended, with or without success."""
        self._leaving = trio.Event()
        """Tells the holder to leave the managers."""
        self._has_begun_leaving = False
        self._left = trio.Event()
        """Set when the holder has left all managers."""

        # The progress and the result of entering.
        self._entering: trio.CancelScope | None = None
        """Surrounds the manager that is being entered; None outside of phase 1."""
        self._has_entered_all = False
        """Whether entering has succeeded. It stays true after the managers have been left."""
        self._start_failure: Exception | None = None
        """The error that the owner raises because entering has not succeeded."""
        self._on_crash: Callable[[Exception], None] | None = None
        """Set when entering has succeeded. :meth:`_report` clears it, so that it is called at most once."""
        self._passed_error: Exception | None = None
        """The last error with which a manager has been left."""
        self._unfinished: list[str] = []
        """The names of the managers that have not been left, or whose exit was cancelled; the innermost comes last."""

    @property
    def unfinished_exit(self) -> str:
        """The name of what is being left, or was cancelled at the time limit; else empty. Any thread may read this.

        A service may be saving its data then, also in a thread that has outlived the cancellation.
        """
        if not self._has_begun_leaving:
            return ""
        return next(filter(None, self._unfinished[::-1]), "")

    def _list_managers(
        self, services: Sequence[object], table: HandlerTable, around: Sequence[Manager]
    ) -> list[Manager]:
        """Return the managers in the order of entering. The list is built from the services outwards."""
        managers = [
            Manager(lifetime, f"the service {type(service).__name__}")
            for service in services
            if (lifetime := _lifetime(service, table)) is not None
        ]
        if table.loaded:  # The services have `@loaded` or `@stored` methods.
            loaded = table.loaded
            store = [] if loaded.stored is None else [Manager(loaded.stored.running())]
            managers = [
                # This keeps the values, so that services can use them while they are entered and left.
                Manager(loaded.running(), _LOADED_VALUES),
                *store,
                Manager(self._reporting()),
                *managers,
                # This is left before the services, and closes the values that are not in use.
                Manager(loaded.closing_unused(), _LOADED_VALUES),
            ]
        managers = [*around, *managers]
        if table.asyncio is not None:
            # The asyncio loop must be running before any service is entered.
            managers.insert(0, Manager(table.asyncio.open()))
        return managers

    @asynccontextmanager
    async def entered(
        self,
        on_crash: Callable[[Exception], None],
        exit_timeout: Callable[[], float],
        meanwhile: Callable[[], Awaitable[None]],
        beside_unlimited_exit: Callable[[], Awaitable[None]] = trio.sleep_forever,
    ) -> AsyncGenerator[None]:
        """Enter all services for the duration of a block. Not a checkpoint if there is nothing to enter.

        Args:
            on_crash: called with an error that a service raises after the start.
            exit_timeout: called at the end of the block; returns the seconds that the services have for leaving.
            meanwhile: runs while the services are being entered, and is then cancelled. A server uses it to answer
                health checks.
            beside_unlimited_exit: runs while the services are being left without a time limit, and is then cancelled.

        Raises:
            Exception: a service failed while it was being entered. The services before it have been left.
        """
        if not self._managers:
            yield
            return
        owner_error: BaseException | None = None  # Comes from the block, or from the wait before it.
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._hold_open, on_crash, exit_timeout)
            try:
                # Phase 1: wait while the holder enters the managers.
                await _wait_beside(self._settled, meanwhile)
                # Phase 2: run the block.
                if self._has_entered_all:
                    yield
            except BaseException as error:  # noqa: BLE001 - raised again below, ungrouped, once all have been left
                owner_error = error

            # Phase 3: tell the holder to leave the managers, and wait for that even if this task is cancelled.
            self._leaving.set()
            if self._entering is not None:  # The holder is still in phase 1.
                self._entering.cancel(reason="the start was cancelled")
            with trio.CancelScope(shield=True):
                await self._settled.wait()  # The timeout for leaving only begins when entering has ended.
                await self._wait_until_left(exit_timeout(), beside_unlimited_exit)
            # Without this shield, the end of the nursery could raise `Cancelled` in place of the errors below.
            nursery.cancel_scope.shield = True

        # If the start has failed and was cancelled too, the failure takes precedence.
        outcome = self._start_failure or owner_error
        if outcome is not None:
            raise outcome
        if not self._has_entered_all:
            raise self._replaced_error()

    async def _wait_until_left(self, exit_timeout: float, beside_unlimited_exit: Callable[[], Awaitable[None]]) -> None:
        """Wait until the holder has left all managers. After the timeout, force the holder to end."""
        if exit_timeout == math.inf:
            await _wait_beside(self._left, beside_unlimited_exit)
        with trio.move_on_after(exit_timeout):
            await self._left.wait()
        if not self._left.is_set() and self._holder is not None:
            # `end_tasks` takes a function that returns the remaining tasks, each with its name for the log.
            remaining = {self._holder: "leaving the service objects"}
            await end_tasks(remaining.copy, self._left)
        is_killed = not exit_timeout
        if self.unfinished_exit and not is_killed:
            self._report_cut_off(exit_timeout)

    def _report_cut_off(self, exit_timeout: float) -> None:
        """Log whose exit the time limit has cancelled, and crash the node unless it has failed before."""
        text = (
            f"the exit of {self.unfinished_exit} was cut off after {exit_timeout:.1f} s; "
            "end the tasks or threads that it waits for, or raise drain_timeout"
        )
        log.error("%s", text)
        note_lost_work()
        on_crash = self._on_crash
        self._on_crash = None
        if on_crash is not None:
            on_crash(self._passed_error or TimeoutError(text))

    @enable_ki_protection
    async def _hold_open(self, on_crash: Callable[[Exception], None], exit_timeout: Callable[[], float]) -> None:
        """Run the holder: enter all managers, keep them open until ``_leaving`` is set, and leave them."""
        self._holder = current_task()
        note_app_context()  # records the context variables that the application has set, for its handlers
        serving_run.set(current_serving_run())  # The node's blocking client finds this Trio run through the variable.
        try:
            with self._holder_scope:
                async with AsyncExitStack() as stack:  # The end of this block leaves the managers.
                    try:
                        if await self._enter_all(stack, exit_timeout):
                            self._has_entered_all = True
                            self._on_crash = on_crash
                            self._settled.set()
                            await self._leaving.wait()
                    except Exception as error:  # This comes from entering, because `wait` only raises `Cancelled`.
                        add_hint(error, "in __aenter__")  # if the service seems to lack `asyncio=True`
                        self._start_failure = error
                        raise
                    finally:
                        self._begin_leaving(exit_timeout)
        except Exception as error:  # noqa: BLE001 - reported through the callback
            # Besides the error from above, this catches the errors that appear while the managers are left. If a task
            # in a service's nursery fails, the nursery cancels the code above, and raises the error when it is left.
            if self._has_entered_all:
                self._report(error)
            elif self._start_failure is None:  # Entering was cancelled, and a service that was entered has failed.
                self._start_failure = error
        finally:
            self._left.set()
        if self._holder_scope.cancelled_caught and not self._leaving.is_set():
            # Only an error makes the holder leave unasked, and the cancellation has replaced that error. Without a
            # crash, the node would stay alive without its services.
            self._report(self._replaced_error())

    def _replaced_error(self) -> Exception:
        """Return the error of a service that the cancellation at the time limit for leaving has replaced."""
        return self._passed_error or RuntimeError("a service object has failed, and was not left in time")

    async def _enter_all(self, stack: AsyncExitStack, exit_timeout: Callable[[], float]) -> bool:
        """Enter the managers, and return True; or return False if the start is cancelled between two managers.

        Each manager gets two cancel scopes of its own, which stay open until that manager has been left::

            with self._entering:  # the owner cancels this scope if the start is cancelled
                with exit_guard:  # usually has no effect
                    async with manager:
                        ...  # the later managers, each with its own two scopes

        So a cancelled start does not reach the earlier managers, which are outside of the current ``_entering``.
        """
        for manager in self._managers:
            if self._leaving.is_set():
                return False
            self._unfinished.append(manager.name)
            stack.push(partial(self._note_left, manager.name))
            self._entering = stack.enter_context(trio.CancelScope())
            exit_guard = stack.enter_context(trio.CancelScope())
            with entering(current_task()):
                await stack.enter_async_context(manager.context)
            note_app_context()  # The service may have set further context variables for its handlers.
            if self._entering.cancel_called:
                # `__aenter__` has returned in spite of the cancellation, for example because it had passed its last
                # checkpoint. Shield `__aexit__` from that cancellation, and give it the usual time.
                exit_guard.shield = True
                exit_guard.deadline = trio.current_time() + exit_timeout()
        self._entering = None
        return True

    def _note_left(self, name: str, _kind: object, error: BaseException | None, _traceback: object) -> None:
        """Run after a manager has been left. Remember the error that passes on to the next manager."""
        if isinstance(error, Exception):
            self._passed_error = error
        elif error is not None and self._holder_scope.cancel_called:
            return  # The error is the cancellation at the time limit.
        self._unfinished.remove(name)

    def _begin_leaving(self, exit_timeout: Callable[[], float]) -> None:
        """Move the holder to phase 3, from either of the earlier phases, and start the timeout for leaving."""
        self._entering = None
        self._has_begun_leaving = True
        is_exiting.set(True)
        self._settled.set()
        if self._loop is not None:
            # Leaving may cancel handlers in the asyncio loop. From now on, their callers get `Unavailable` for that,
            # and can retry on another node.
            self._loop.is_ending = True
        self._holder_scope.deadline = trio.current_time() + exit_timeout()

    @asynccontextmanager
    async def _reporting(self) -> AsyncGenerator[None]:
        """Report the failure of a service early, before ``loaded.running()`` is left.

        :meth:`_hold_open` only reports a failure after all managers have been left, which would be too late here.
        Leaving ``loaded.running()`` closes the values, and so waits for the handlers that use them. But those handlers
        only end once the report has crashed the node.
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


async def _wait_beside(event: trio.Event, meanwhile: Callable[[], Awaitable[None]]) -> None:
    """Wait for an event, and run a function until then."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(meanwhile)
        await event.wait()
        nursery.cancel_scope.cancel()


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
