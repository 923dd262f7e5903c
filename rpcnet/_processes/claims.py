"""Claims, with which a node takes back the calls that a worker process has not started.

A worker process that holds the GIL cannot be asked for anything, and neither can one that has crashed. So the node
writes a numbered claim for each call into a pipe, and keeps the reading end open too. The worker process starts a call
only if it has read its claim. The kernel gives each claim to one reader, so a call whose claim the node reads has not
run and never will, and can go to another worker process even if it is not idempotent.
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
_CHUNK = 8192


def _read(pipe: int, count: int) -> list[int]:
    try:
        return [claim for (claim,) in _CLAIM.iter_unpack(os.read(pipe, count * _CLAIM.size))]
    except BlockingIOError:
        return []


class ClaimIssuer:
    """The node's side."""

    def __init__(self) -> None:
        self.pipe, self._writer = os.pipe()
        """The reading end, which the worker process inherits."""
        if sys.platform != "win32":  # pragma: no branch: for mypy
            os.set_blocking(self.pipe, False)
            os.set_blocking(self._writer, False)
        self.issued = 0
        """The number of the last claim."""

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
        """Return the claims that the worker process has not read; it will not get them."""
        claims: list[int] = []
        while chunk := _read(self.pipe, _CHUNK):
            claims += chunk
        return claims

    def close(self) -> None:
        """Close the pipe."""
        os.close(self.pipe)
        os.close(self._writer)


class ClaimHolder:
    """The worker process's side.

    Args:
        pipe: the reading end.
    """

    def __init__(self, pipe: int) -> None:
        self._pipe = pipe
        self._held: set[int] = set()
        self._last = 0

    def take(self, claim: int) -> bool:
        """Return whether a call belongs to this process, until :meth:`drop`; if not, the node has taken it back."""
        while self._last < claim and (found := _read(self._pipe, 1)):
            [self._last] = found
            self._held.add(self._last)
        return claim in self._held

    def drop(self, claim: int) -> None:
        """Forget the claim of a call that has ended, whether it was started or not."""
        self.take(claim)
        self._held.discard(claim)
