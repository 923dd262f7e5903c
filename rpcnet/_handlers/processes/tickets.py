"""Tickets, with which a node takes back the calls that a worker process has not started.

A worker that holds the GIL cannot be asked for anything, and neither can one that has crashed. So the node writes a
numbered ticket for each call into a pipe, and keeps the reading end open too. The worker starts a call only if it has
read its ticket. The kernel gives each ticket to one reader, so a call whose ticket the node reads has not run and never
will, and can go to another worker even if it is not idempotent.
"""

from __future__ import annotations

import os
import struct
import sys
from typing import Any

if sys.platform == "win32":  # it has no worker processes, but imports this file
    fcntl: Any = None
    termios: Any = None
else:
    import fcntl
    import termios

_TICKET = struct.Struct("Q")
_COUNT = struct.Struct("i")
_BATCH = 8192


def _read(pipe: int, count: int) -> list[int]:
    try:
        return [ticket for (ticket,) in _TICKET.iter_unpack(os.read(pipe, count * _TICKET.size))]
    except BlockingIOError:
        return []


class TicketIssuer:
    """The node's side."""

    def __init__(self) -> None:
        self.pipe, self._writer = os.pipe()
        """The reading end, which the worker inherits."""
        if sys.platform != "win32":  # pragma: no branch: for mypy
            os.set_blocking(self.pipe, False)
            os.set_blocking(self._writer, False)
        self.issued = 0
        """The number of the last ticket."""

    def issue(self) -> int | None:
        """Return a new ticket; None if the pipe is full."""
        try:
            os.write(self._writer, _TICKET.pack(self.issued + 1))
        except BlockingIOError:
            return None
        self.issued += 1
        return self.issued

    @property
    def unclaimed(self) -> int:
        """The number of tickets that the worker has not read."""
        size: int = _COUNT.unpack(fcntl.ioctl(self.pipe, termios.FIONREAD, bytes(_COUNT.size)))[0]
        return size // _TICKET.size

    def take_back(self) -> list[int]:
        """Return the tickets that the worker has not read; it will not get them."""
        tickets: list[int] = []
        while batch := _read(self.pipe, _BATCH):
            tickets += batch
        return tickets

    def close(self) -> None:
        """Close the pipe."""
        os.close(self.pipe)
        os.close(self._writer)


class TicketHolder:
    """The worker's side.

    Args:
        pipe: the reading end.
    """

    def __init__(self, pipe: int) -> None:
        self._pipe = pipe
        self._held: set[int] = set()
        self._last = 0

    def claim(self, ticket: int) -> bool:
        """Return whether a call belongs to this worker, until :meth:`drop`; otherwise the node has taken it back."""
        while self._last < ticket and (found := _read(self._pipe, 1)):
            [self._last] = found
            self._held.add(self._last)
        return ticket in self._held

    def drop(self, ticket: int) -> None:
        """Forget the ticket of a call that has ended, whether it was started or not."""
        self.claim(ticket)
        self._held.discard(ticket)
