"""An asyncio loop inside a Trio program, provided by trio-asyncio or by a simulation.

This is the opposite of ``guest.py``, and is used when a Trio program serves an asyncio service. trio-asyncio is an
optional dependency, so it is only imported when a service needs it.

A *bridge* (``bridge.py``) lets the tasks of that loop run functions in Trio.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from typing import Any

import trio

from rpcnet._services.late_asyncio import is_asyncio_imported_late
from rpcnet._util.observers import run_observer
from rpcnet.errors import ConfigError

from .bridge import AsyncioBridge, BridgedTask
from .trio_asyncio_import import import_trio_asyncio


class NestedLoop(AsyncioBridge):
    """The bridge to a loop of trio-asyncio.

    Args:
        loop: the loop.
        nursery: runs the Trio tasks.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, nursery: trio.Nursery) -> None:
        super().__init__(loop)
        self._nursery = nursery

    @property
    def is_ending(self) -> bool:
        """Whether the loop has been closed."""
        return self.loop.is_closed()

    def make_current(self) -> None:
        """Use this bridge in the current context, also for the functions of trio-asyncio."""
        super().make_current()
        sys.modules["trio_asyncio"].current_loop.set(self.loop)

    def _spawn(self, guest_task: BridgedTask[Any], name: str) -> None:
        self._nursery.start_soon(guest_task.run_or_cancel, name=name)


@asynccontextmanager
async def open_nested_loop(user: str) -> AsyncGenerator[AsyncioBridge]:
    """Run a loop for the duration of a block. Tasks that are left in it are cancelled.

    Args:
        user: the method or middleware that needs it, for the error.

    Raises:
        ConfigError: trio-asyncio is not installed.
    """
    if (simulation := run_observer.get()) is not None:
        async with simulation.open_asyncio_loop() as bridge:
            yield bridge
        return
    try:
        trio_asyncio = import_trio_asyncio()
    except ImportError as error:
        raise ConfigError(f"{user} runs under asyncio{_remedy()}") from error
    async with trio.open_nursery() as nursery:  # outside, because asyncio tasks may need Trio while they clean up
        async with trio_asyncio.open_loop() as loop:
            # The exception handler of trio-asyncio would raise into Trio, and so end the node.
            loop.set_exception_handler(asyncio.BaseEventLoop.default_exception_handler)
            yield NestedLoop(loop, nursery)
        nursery.cancel_scope.cancel()


def _remedy() -> str:
    """Return the end of the error message, which says what to do after trio-asyncio could not be imported."""
    if is_asyncio_imported_late():
        return (
            ", but it was imported after the event loop had started without asyncio; "
            "import the service at the top of the application's module, not inside its factory, "
            "and name its class there if the import is lazy"
        )
    return (
        ": pip install trio-asyncio, or serve it with `rpcnet run` and @rpcnet.service(asyncio=True), "
        "or with rpcnet.ext.asyncio.Node"
    )
