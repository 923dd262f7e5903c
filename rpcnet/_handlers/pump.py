"""What running calls needs of the transport: the UDP port of a node, or the socket of a worker process."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol


class Pump(Protocol):
    """Reads calls and sends answers; see ``PortPump``."""

    cork: Callable[[], None]
    """Makes it busy."""
    uncork: Callable[[], None]
    """Ends that without a flush."""

    @property
    def busy(self) -> bool:
        """Whether answers wait for :meth:`finish`."""

    def finish(self) -> None:
        """Stop being busy, and send what was written meanwhile."""

    def take_reading(self) -> bool:
        """Take the reading role, if it is on offer."""

    async def wait_and_read(self) -> None:
        """Wait for input and put its calls into the queue; only for the holder of the reading role."""

    def release_reading(self) -> None:
        """Return the reading role."""
