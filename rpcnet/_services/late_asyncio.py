"""Notices asyncio services that are declared after a command has chosen an event loop without asyncio."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeVar

from trio.lowlevel import RunVar

from .definitions import asyncio_services

T = TypeVar("T")
_declared_at_start: RunVar[int] = RunVar("asyncio services at the start")


async def without_asyncio(main: Callable[[], Awaitable[T]]) -> T:
    """Run the main function of such a command."""
    _declared_at_start.set(len(asyncio_services))
    return await main()


def is_asyncio_imported_late() -> bool:
    """Return whether an asyncio service was declared inside :func:`without_asyncio`."""
    return len(asyncio_services) > _declared_at_start.get(len(asyncio_services))
