"""Claims, with which a node takes back the calls that a worker process has not started.

A worker process that holds the GIL or has crashed cannot tell the node which calls it has started. So for each call,
the node writes a serial number, the *claim*, into a pipe. Both processes have the reading end of that pipe:

* The worker process starts a call only if it has read the call's claim.
* The node takes calls back by reading the claims that are still in the pipe.

The kernel gives each claim to exactly one reader. So if the node reads a claim, the call has not run and never will,
and it can go to another worker process even if it is not idempotent.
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

_CLAIM = struct.Struct("Q")
_COUNT = struct.Struct("i")
"""The result of the ioctl ``FIONREAD``: the number of unread bytes in a pipe."""
_CHUNK = 8192
"""How many claims the node takes back with one read."""


def _read(pipe: int, count: int) -> list[int]:
    """Read at most ``count`` claims without blocking."""
    try:
        return [claim for (claim,) in _CLAIM.iter_unpack(os.read(pipe, count * _CLAIM.size))]
    except BlockingIOError:
        return []


class ClaimIssuer:
    """The node's side: writes claims, and takes back the unread ones."""

    def __init__(self) -> None:
        self.pipe, self._writer = os.pipe()
        """The reading end, which the worker process inherits."""
        if sys.platform != "win32":  # pragma: no branch: for mypy
            os.set_blocking(self.pipe, False)
            os.set_blocking(self._writer, False)
        self.issued = 0
        """The number of the latest claim. Claims are numbered from 1."""

    def issue(self) -> int | None:
        """Return a new claim; None if the pipe is full."""
        try:
            os.write(self._writer, _CLAIM.pack(self.issued + 1))
        except BlockingIOError:
            return None
        self.issued += 1
        return self.issued

    @property
    def unclaimed(self) -> int:
        """The number of claims that the worker process has not read."""
        size: int = _COUNT.unpack(fcntl.ioctl(self.pipe, termios.FIONREAD, bytes(_COUNT.size)))[0]
        return size // _CLAIM.size

    def take_back(self) -> list[int]:
        """Read and return the claims that are still in the pipe, so that the worker process cannot get them."""
        claims: list[int] = []
        while chunk := _read(self.pipe, _CHUNK):
            claims += chunk
        return claims

    def close(self) -> None:
        """Close the pipe."""
        os.close(self.pipe)
        os.close(self._writer)


class ClaimHolder:
    """The worker process's side: reads claims.

    Args:
        pipe: the reading end.
    """

    def __init__(self, pipe: int) -> None:
        self._pipe = pipe
        self._held: set[int] = set()
        """The claims that this process has read, and whose calls have not ended."""
        self._last = 0
        """The latest claim that this process has read."""

    def take(self, claim: int) -> bool:
        """Try to read a claim. Return True if this process holds it, or False if the node has taken it back.

        Claims are in the pipe in their order, so this also reads all earlier claims. The process holds a claim until
        :meth:`drop`.
        """
        while self._last < claim and (claims := _read(self._pipe, 1)):
            [self._last] = claims
            self._held.add(self._last)
        return claim in self._held

    def drop(self, claim: int) -> None:
        """Forget the claim of a call that has ended, whether it was started or not."""
        self.take(claim)  # If the call was never started, its claim may still be in the pipe.
        self._held.discard(claim)
