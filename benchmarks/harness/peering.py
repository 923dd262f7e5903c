"""The parts of a peer's program: a server, its client, and their event loop.

The rules of this file:

* A peer is one small program with two roles. ``serve`` prints its address as JSON and serves until killed; ``load``
  prints what it measured as JSON and ends.
* The loads are written once, in ``loads.py``, over :class:`Client` and :class:`Loop`. So every peer does the same work,
  and every answer is compared with what was sent.
"""

from __future__ import annotations

import asyncio
import functools
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

import attrs

from harness.measure import Usage

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import NDArray

__all__ = ["AsyncioLoop", "Client", "Dial", "Event", "Gate", "Loop", "Peer", "Settings", "check", "message", "messages"]


@attrs.frozen(kw_only=True)
class Settings:
    """The settings of one measurement, for the server and the load."""

    workload: str
    """The function of ``loads.py``."""
    directory: Path
    """The directory of the certificates."""
    host: str = "127.0.0.1"
    """The IP address of this process."""
    address: str = ""
    """The server's address and port; empty for the server."""
    variant: str = ""
    """The variant of the peer, if it has several."""
    congestion_control: str = "cubic"
    """For QUIC; TCP takes it from the route."""
    in_flight: int = 1
    """Calls at a time; connections of the load ``idle``."""
    size: int = 64
    """Bytes of one payload or message."""
    count: int = 0
    """Messages of one stream; calls of the load ``soak``."""
    seconds: float = 5.0
    """The duration of the measurement, unless ``count`` decides it."""


class Client(Protocol):
    """One open connection, seen by a load."""

    async def echo(self, data: bytes) -> bytes:
        """Send the payload, and return the server's echo."""

    async def usage(self) -> Usage:
        """Return the resource usage of the server's process so far."""

    async def hold(self, number: int, everybody: int) -> int:
        """Return the number, once that many of these calls have arrived at the server."""

    def count(self, count: int, size: int) -> AbstractAsyncContextManager[AsyncIterator[bytes]]:
        """Stream :func:`messages` from the server."""

    async def total(self, chunks: AsyncIterator[bytes]) -> int:
        """Stream messages to the server, and return how many it received."""

    async def echo_array(self, values: NDArray[np.float64]) -> NDArray[np.float64]:
        """Return the server's echo of an array; only the peers of the load ``arrays`` have this."""

    def echo_all(self, chunks: AsyncIterator[bytes]) -> AbstractAsyncContextManager[AsyncIterator[bytes]]:
        """Stream messages to the server, and read their echo at the same time."""


class Echoer(Protocol):
    """A connection that is opened only to measure its cost."""

    async def echo(self, data: bytes) -> bytes:
        """Return the server's echo; called once."""


Dial = Callable[[], AbstractAsyncContextManager[Echoer]]
"""Opens a connection of its own, and closes it at the end of the block."""


class Event(Protocol):
    """The common interface of the events of asyncio and Trio."""

    def set(self) -> None:
        """Wake the waiting tasks."""

    async def wait(self) -> object:
        """Wait until it is set."""


class Loop(Protocol):
    """An event loop."""

    def run[T](self, function: Callable[[], Awaitable[T]]) -> T:
        """Run an async function to completion."""

    def event(self) -> Event:
        """Return a new event."""

    async def sleep(self, seconds: float) -> None:
        """Wait for some seconds."""

    async def together(self, functions: Sequence[Callable[[], Awaitable[None]]]) -> None:
        """Run the functions concurrently, until all have ended."""

    async def in_thread[T](self, function: Callable[[], T]) -> T:
        """Run a blocking function in a thread."""


class Peer(Protocol):
    """One library under test."""

    async def serve(self) -> None:
        """Serve until killed."""

    def connect(self) -> AbstractAsyncContextManager[Client]:
        """Open a connection."""

    def dialling(self, *, resume: bool = False) -> AbstractAsyncContextManager[Dial]:
        """Prepare to open many connections, concurrently or one after another.

        Args:
            resume: leave out the certificates from the second connection on.
        """

    async def echo_each(self, client: Client, items: Sequence[bytes], in_flight: int) -> Sequence[bytes]:
        """Return the server's echo of each item; only the peers of the load ``scatter`` have this."""


class AsyncioLoop:
    """asyncio as a :class:`Loop`."""

    def run[T](self, function: Callable[[], Awaitable[T]]) -> T:

        async def main() -> T:
            return await function()

        return asyncio.run(main())

    def event(self) -> Event:
        return asyncio.Event()

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def together(self, functions: Sequence[Callable[[], Awaitable[None]]]) -> None:

        async def one(function: Callable[[], Awaitable[None]]) -> None:
            await function()

        async with asyncio.TaskGroup() as group:
            for function in functions:
                group.create_task(one(function))

    async def in_thread[T](self, function: Callable[[], T]) -> T:
        """Run a blocking function in a thread."""
        return await asyncio.to_thread(function)


class Gate:
    """Holds calls until all have arrived; the server's side of :meth:`Client.hold`."""

    def __init__(self, new_event: Callable[[], Event]) -> None:
        self._new_event = new_event
        self._arrived = 0
        self._opened: Event | None = None

    async def pass_through(self, everybody: int) -> None:
        """Wait until that many have called this."""
        if self._opened is None:
            self._opened = self._new_event()
        opened = self._opened
        self._arrived += 1
        if self._arrived == everybody:
            self._opened, self._arrived = None, 0
            opened.set()
        await opened.wait()


@functools.cache
def _filler(size: int) -> bytes:
    return bytes(i % 251 for i in range(size))


def message(number: int, size: int) -> bytes:
    """Return the message with a number; every message of a stream is different."""
    return number.to_bytes(8, "big") + _filler(size - 8)


async def messages(count: int, size: int) -> AsyncIterator[bytes]:
    """Yield ``count`` messages of a size."""
    for number in range(count):
        yield message(number, size)


def check(number: int, received: bytes) -> None:
    """Check that a received message is the one that :func:`messages` yields."""
    if received != message(number, len(received)):
        raise AssertionError(f"message {number} is not what was sent")
