"""What the code that runs handlers needs from the transport: the UDP port of a node, or a worker process's socket.

A *pump* reads calls from that transport into a queue, and sends their answers.

While a pump is *busy*, answers are only buffered, so that several can be sent together. The typical use is ``cork()``,
then several handlers that write their answers, and then ``finish()``.

A pump normally reads by itself. The task that takes calls from the queue may take over that *reading role*, which saves
a task switch for each call.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol


class Pump(Protocol):
    """Reads calls and sends answers; see ``PortPump``."""

    cork: Callable[[], None]
    """Makes the pump busy."""
    uncork: Callable[[], None]
    """Ends the busy state, without sending anything."""

    @property
    def busy(self) -> bool:
        """Whether answers wait for :meth:`finish`."""

    def finish(self) -> None:
        """Stop being busy, and send what was written meanwhile."""

    def take_reading(self) -> bool:
        """Take the reading role if the pump offers it now, and return whether it did."""

    async def wait_and_read(self) -> None:
        """Wait for input and put its calls into the queue; only for the holder of the reading role."""

    def release_reading(self) -> None:
        """Return the reading role."""
