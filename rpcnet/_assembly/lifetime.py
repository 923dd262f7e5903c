"""Runs a node, a server or a client in the background of the user's ``async with`` block.

Here, the *body* is the code inside that block, and the *services* are everything that runs in the background: the
port, the tasks and the service objects.

A plain nursery would not do. If the body were cancelled or raised an error, the nursery would cancel the services at
the same moment, and they could neither finish their calls nor tell the cluster that the node leaves. It would also
wrap the body's error in an exception group. So :func:`serving` ends things in this order: the body, the *goodbye*
(finishing the running calls, and leaving the cluster), the services.

The rules of this file:

* The services run shielded. However the body ends (normally, with an error, or by a cancellation from outside), they
  keep running while the body unwinds, and during the goodbye.
* The goodbye is shielded too, so it must limit its own duration.
* Errors of the body are raised without a group. A crash of the services cancels the body and raises
  :class:`NodeCrashed`.
* ``KeyboardInterrupt`` is never raised inside the services, or in a task that they start. There it would cancel their
  nurseries, and with them the calls that should still finish. Trio delivers it to the main task instead, where it is
  raised without a group.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Protocol

import trio

from rpcnet._middleware.middleware import sole_error
from rpcnet._net.environment import clean_context, is_simulated
from rpcnet._util.context import logged_as
from rpcnet._util.trio_internals import protect_task_tree
from rpcnet.errors import NodeCrashed


class Services(Protocol):
    """What runs in the background for as long as the body."""

    async def run(self, on_crash: Callable[[Exception], None], *, task_status: trio.TaskStatus[None]) -> None:
        """Serve until cancelled; report a crash instead of raising it, so that the goodbye is still possible."""

    async def goodbye(self) -> None:
        """Leave the cluster properly, within bounded time."""


async def _wait_started(started: trio.Event, start_errors: list[Exception]) -> None:
    """Wait until the services have started. If their start has failed, raise its error."""
    await started.wait()
    if start_errors:
        raise start_errors[0]


@asynccontextmanager
async def serving(services: Services, enter: Callable[[], Awaitable[None]], name: str = "") -> AsyncGenerator[None]:
    """Run services around a body.

    Args:
        services: are started before the body. They do not inherit the caller's context variables, but keep its
            environment: the real network or a simulated one.
        enter: runs between the start of the services and the body. A node joins its cluster here.
        name: the name of the node or client, for the log.

    Raises:
        NodeCrashed: the services crashed; the cause is their error.
    """
    # Errors are collected in these lists, and raised after the nursery has closed, so that it cannot wrap them.
    crashes: list[Exception] = []
    body_errors: list[BaseException] = []
    async with _ungrouped_interrupt(), trio.open_nursery() as nursery:
        services_scope = trio.CancelScope(shield=True)
        started = trio.Event()
        start_errors: list[Exception] = []

        def on_crash(error: Exception) -> None:
            crashes.append(error)
            nursery.cancel_scope.cancel(reason="the node has crashed")  # This only reaches the body.

        context = clean_context()
        context.run(logged_as.set, name)
        context.run(nursery.start_soon, _serve, services, services_scope, on_crash, started, start_errors)
        try:
            try:
                await _wait_started(started, start_errors)
                await enter()
                yield
            except BaseException as error:  # noqa: BLE001 - raised again below, ungrouped, once the services have ended
                body_errors.append(error)
            if not start_errors:
                with trio.CancelScope(shield=True):
                    await services.goodbye()
        finally:
            # While the services end, no further error or cancellation may replace the error of the body.
            nursery.cancel_scope.shield = True
            services_scope.cancel(reason="the node is leaving")
    if crashes:
        crashed = NodeCrashed(f"the node has crashed: {crashes[0]}")
        crashed.__context__ = body_errors[0] if body_errors else None
        raise crashed from crashes[0]
    if body_errors:
        raise body_errors[0]


@asynccontextmanager
async def _ungrouped_interrupt() -> AsyncGenerator[None]:
    """Replace an exception group that only contains a ``KeyboardInterrupt`` with that interrupt."""
    try:
        yield
    except BaseExceptionGroup as group:
        if isinstance(interrupt := sole_error(group), KeyboardInterrupt):
            raise interrupt from None
        raise


@trio.lowlevel.enable_ki_protection
async def _serve(
    services: Services,
    scope: trio.CancelScope,
    on_crash: Callable[[Exception], None],
    started: trio.Event,
    start_errors: list[Exception],
) -> None:
    """Run the services until ``scope`` is cancelled. Set ``started`` when their start has succeeded or failed."""
    # Keep `KeyboardInterrupt` out of the services, except in a simulation, whose watchdog must interrupt stuck tasks.
    if not is_simulated():
        protect_task_tree()
    try:
        with scope:
            async with trio.open_nursery() as nursery:
                await nursery.start(services.run, on_crash)
                started.set()
    except Exception as error:  # noqa: BLE001 - any error ends the node, not the nursery
        if isinstance(error, ExceptionGroup) and len(error.exceptions) == 1:
            error = error.exceptions[0]  # The group only comes from the nursery above.
        if started.is_set():
            on_crash(error)
        else:
            start_errors.append(error)
            started.set()
