"""Handlers that need asyncio run in one loop per node, inside Trio, or in the asyncio program that hosts Trio.

The rules of this file:

* Only this file imports trio-asyncio, and only when a service needs it: it is an extra, and importing it changes
  asyncio for the whole process.
* If an asyncio program hosts the node (``rpcnet.ext.asyncio``), the handlers run in its loop, without trio-asyncio.
* The loop is open while calls are served, in its own task. Each handler is one asyncio task, which is cancelled with
  its call and has the call's deadline.
"""

from __future__ import annotations

import sys
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from contextvars import ContextVar
from typing import Any, Protocol, TypeAlias

from rpcnet._net.rpc.server_session import IncomingCall
from rpcnet.errors import ConfigError, Unavailable

from .handlers import Invoke

_FIRST_WITHOUT_TRIO_ASYNCIO = (3, 14)

AsyncioHost: TypeAlias = Callable[[Callable[[], Coroutine[Any, Any, Any]]], Awaitable[Any]]
"""Runs an asyncio function in the loop of the program, for a Trio task."""

asyncio_host: ContextVar[AsyncioHost | None] = ContextVar("rpcnet asyncio host", default=None)
"""Runs asyncio functions for the node that is being created, if an asyncio program hosts it."""


class AsyncioRunner(Protocol):
    """Runs handlers under asyncio."""

    def open(self) -> AbstractAsyncContextManager[None]:
        """Return the context manager to enter while calls are served."""

    def invoking(self, function: Callable[..., Any]) -> Invoke:
        """Return a function that runs an asyncio handler."""


def asyncio_runner(method: str) -> AsyncioRunner:
    """Return the runner for the asyncio handlers of the node that is being created.

    Args:
        method: the method that needs it, for the error.

    Raises:
        ConfigError: no asyncio program hosts the node, and trio-asyncio cannot be imported.
    """
    host = asyncio_host.get()
    return AsyncioLoop(method) if host is None else HostLoop(host)


class HostLoop:
    """The loop of an asyncio program that hosts the node.

    Args:
        host: runs a function in the loop.
    """

    def __init__(self, host: AsyncioHost) -> None:
        self._host = host

    def open(self) -> AbstractAsyncContextManager[None]:
        """Return an empty context manager, because the program owns the loop."""
        return nullcontext()

    def invoking(self, function: Callable[..., Any]) -> Invoke:
        """Return a function that runs an asyncio handler."""

        async def invoke(_: IncomingCall, arguments: list[object]) -> object:
            return await self._host(lambda: function(*arguments))

        return invoke


def _remedy(error: Exception) -> str:
    """Return what to do after trio-asyncio could not be imported. Version 0.16 fails on Python 3.14."""
    if isinstance(error, ModuleNotFoundError) and sys.version_info[:2] < _FIRST_WITHOUT_TRIO_ASYNCIO:
        return ": pip install trio-asyncio"
    return (
        f", but trio-asyncio does not run on Python {sys.version_info[0]}.{sys.version_info[1]} ({error}); "
        "serve it from an asyncio program with rpcnet.ext.asyncio.Node, or use Python 3.11 to 3.13"
    )


class AsyncioLoop:
    """The asyncio loop of a node.

    Args:
        method: the method that needs it, for the error.

    Raises:
        ConfigError: trio-asyncio is not installed, or does not run on this Python.
    """

    def __init__(self, method: str) -> None:
        try:
            import trio_asyncio  # noqa: PLC0415 - an extra
        except (ImportError, AttributeError) as error:  # the second if it uses a name that asyncio has removed
            raise ConfigError(f"{method} runs under asyncio{_remedy(error)}") from error
        self._open: Callable[[], Any] = trio_asyncio.open_loop
        self._current: Any = trio_asyncio.current_loop
        self._loop: Any = None

    @asynccontextmanager
    async def open(self) -> AsyncGenerator[None, None]:
        """Run the loop for the duration of a block, in the current task. Tasks that are left in it are cancelled."""
        async with self._open() as loop:
            self._loop = loop
            try:
                yield
            finally:
                self._loop = None

    def invoking(self, function: Callable[..., Any]) -> Invoke:
        """Return a function that runs an asyncio handler."""

        async def invoke(_: IncomingCall, arguments: list[object]) -> object:
            loop = self._loop
            if loop is None:
                raise Unavailable("the asyncio loop of the node is not open")
            self._current.set(loop)  # in the context of this call only
            return await loop.run_aio_coroutine(function(*arguments))

        return invoke
