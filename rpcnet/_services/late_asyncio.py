"""Notices asyncio services that are declared after a command has chosen an event loop without asyncio.

A command such as ``rpcnet run`` imports the application, and starts an asyncio loop only if that import has declared an
asyncio service. If the application imports such a service later, for example inside its factory, it is too late. This
file detects that case, so that the error message in ``_asyncio/nested.py`` can name the remedy.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from trio.lowlevel import RunVar

from .definitions import asyncio_services

_declared_at_start: RunVar[int] = RunVar("asyncio services at the start")


async def without_asyncio[T](main: Callable[[], Awaitable[T]]) -> T:
    """Run the main function of a command that has no asyncio loop, and record how many asyncio services exist."""
    _declared_at_start.set(len(asyncio_services))
    return await main()


def is_asyncio_imported_late() -> bool:
    """Return whether an asyncio service was declared inside :func:`without_asyncio`; always False outside of it."""
    declared_now = len(asyncio_services)
    return declared_now > _declared_at_start.get(declared_now)
