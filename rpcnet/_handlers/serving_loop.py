"""Chooses the event loop for a program that only serves, such as ``rpcnet run`` or a worker process.

With asyncio services, Trio runs as the guest of an asyncio loop. Otherwise it runs inside a ``CallbackLoop``
(``_net/callback_loop.py``), which can start and answer simple calls without a Trio task.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial

import trio

from rpcnet._middleware.middleware import NEEDS_ASYNCIO
from rpcnet._net.callback_loop import run_with_callbacks
from rpcnet._services.definitions import asyncio_services
from rpcnet._services.late_asyncio import without_asyncio


def run_serving[T](
    main: Callable[[], Awaitable[T]],
    application: object,
    middleware: Sequence[object] = (),
    *,
    is_executor: bool = False,
) -> T:
    """Run a Trio function that serves an application, inside an asyncio loop or else a loop of callbacks.

    Args:
        main: the function.
        application: a service, its class, or a sequence of these. For anything else, such as a factory, the loop is
            asyncio if any asyncio service has been declared.
        middleware: middleware, or lists of it, which may need asyncio too.
        is_executor: whether this process is a worker of a ``ClusterExecutor``. Its tasks come in chunks that share
            a wake-up, so it uses a plain ``trio.run``.
    """
    if not needs_asyncio_loop(application, middleware):
        run = trio.run if is_executor else run_with_callbacks
        return run(partial(without_asyncio, main))
    from rpcnet._asyncio.program import run_as_guest  # noqa: PLC0415 - Trio programs do not import asyncio

    return run_as_guest(main)


def needs_asyncio_loop(application: object, middleware: Sequence[object]) -> bool:
    """Return whether :func:`run_serving` would use asyncio."""
    return _needs_asyncio(application) or _is_for_asyncio(middleware)


def _is_for_asyncio(middleware: object) -> bool:
    """Return whether a middleware, or any in nested lists of middleware, needs asyncio."""
    if isinstance(middleware, (list, tuple)):
        return any(map(_is_for_asyncio, middleware))
    return hasattr(middleware, NEEDS_ASYNCIO)


def _needs_asyncio(application: object) -> bool:
    """Return whether an application has an asyncio service; see :func:`run_serving`."""
    definition = getattr(application, "__rpcnet_service__", None)
    if definition is not None:
        return bool(definition.asyncio)
    if isinstance(application, Sequence) and not isinstance(application, str):
        return any(map(_needs_asyncio, application))
    return bool(asyncio_services)  # its services are unknown so far, so go by all that have been declared
