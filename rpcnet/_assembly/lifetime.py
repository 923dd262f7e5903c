"""The lifetime of a node: its services run until the body has ended and the node has said goodbye.

The rules of this file:

* Services run shielded. Whatever ends the body (its end, an error, a cancellation from outside), they keep running
  while it unwinds and during the goodbye.
* The goodbye is shielded too, and must limit its own duration.
* Errors of the body are raised without a group. A crash of the services cancels the body and raises
  :class:`NodeCrashed`.
* Ctrl-C never lands in the services or in a task that they start: it would cancel their nurseries, and with them the
  calls that should drain. Trio delivers it to the main task instead. It is raised without a group.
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
    """What runs for as long as the body."""

    async def run(self, on_crash: Callable[[Exception], None], *, task_status: trio.TaskStatus[None]) -> None:
        """Serve until cancelled; report a crash instead of raising it, so that the goodbye is still possible."""

    async def goodbye(self) -> None:
        """Leave the cluster properly, within bounded time."""


async def _wait_started(started: trio.Event, failure: list[Exception]) -> None:
    await started.wait()
    if failure:
        raise failure[0]


@asynccontextmanager
async def serving(
    services: Services, enter: Callable[[], Awaitable[None]], name: str = ""
) -> AsyncGenerator[None, None]:
    """Run services around a body.

    Args:
        services: started before the body, in a clean context with the same environment.
        enter: runs between the start of the services and the body.
        name: the name of their owner, for the log.

    Raises:
        NodeCrashed: the services crashed; the cause is their error.
    """
    crashes: list[Exception] = []
    outcome: list[BaseException] = []
    async with _ungrouped_interrupt(), trio.open_nursery() as nursery:
        scope = trio.CancelScope(shield=True)
        started = trio.Event()
        failure = list[Exception]()

        def on_crash(error: Exception) -> None:
            crashes.append(error)
            nursery.cancel_scope.cancel(reason="the node has crashed")

        context = clean_context()
        context.run(logged_as.set, name)
        context.run(nursery.start_soon, _serve, services, scope, on_crash, started, failure)
        try:
            try:
                await _wait_started(started, failure)
                await enter()
                yield
            except BaseException as error:  # noqa: BLE001 - raised again below, ungrouped, once the services have ended
                outcome.append(error)
            if not failure:
                with trio.CancelScope(shield=True):
                    await services.goodbye()
        finally:
            nursery.cancel_scope.shield = True  # an error while the services end must not replace that of the body
            scope.cancel(reason="the node is leaving")
    if crashes:
        crashed = NodeCrashed(f"the node has crashed: {crashes[0]}")
        crashed.__context__ = outcome[0] if outcome else None
        raise crashed from crashes[0]
    if outcome:
        raise outcome[0]


@asynccontextmanager
async def _ungrouped_interrupt() -> AsyncGenerator[None, None]:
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
    failure: list[Exception],
) -> None:
    if not is_simulated():  # the watchdog of a simulation interrupts stuck tasks
        protect_task_tree()
    try:
        with scope:
            async with trio.open_nursery() as nursery:
                await nursery.start(services.run, on_crash)
                started.set()
    except Exception as error:  # noqa: BLE001 - any error ends the node, not the nursery
        if isinstance(error, ExceptionGroup) and len(error.exceptions) == 1:
            error = error.exceptions[0]  # the group comes from the nursery
        if started.is_set():
            on_crash(error)
        else:
            failure.append(error)
            started.set()
