"""Chooses between the two sizes of a connection's datagrams: the size that its port reports, and the safe size.

A port reports a large size for loopback. But some systems drop such datagrams without an error, as WSL2's mirrored
networking is reported to do. Such a path is called a *black hole* (RFC 8899, 4.3; RFC 9000, 14.3).

The rules of this file:

* A connection falls back to the safe size if it loses large packets three times in a row. Only the acknowledgement of a
  packet that is as large as a lost one ends such a series, because small packets pass a black hole.
* A peer that pauses looks like a black hole. So after falling back, a connection sends *size probes*, which are padded
  packets without data, with exponential backoff. An acknowledged size probe restores the full size.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable

from rpcnet._net.ports import SAFE_DATAGRAM_BYTES

_MAX_LOSSES = 3
"""MAX_PROBES of RFC 8899, 5.1.2."""
_MIN_PROBE_INTERVAL = 0.1
_MAX_PROBE_INTERVAL = 30.0


class DatagramSize:
    """The size of one connection's datagrams.

    Args:
        full_bytes: the size that the port reports, with which the connection begins.
        resize: called with the new size whenever the size changes.
    """

    def __init__(self, full_bytes: int, resize: Callable[[int], None]) -> None:
        self.full_bytes = full_bytes
        self._resize = resize
        self.n_losses = 0
        """How many times in a row large packets were lost."""
        self._smallest_lost = full_bytes
        """The size of the smallest large packet in that series."""
        self.probe_at = math.inf
        """From when the next size probe may be sent; infinity while the connection uses the full size."""
        self._probe_interval = _MIN_PROBE_INTERVAL

    def on_lost(self, sizes: Iterable[int], now: float) -> None:
        """Take the sizes of packets that were found lost together."""
        large = [size for size in sizes if size > SAFE_DATAGRAM_BYTES]
        has_fallen_back = self.probe_at != math.inf
        if not large or has_fallen_back:
            return
        self.n_losses += 1
        self._smallest_lost = min(self._smallest_lost, *large)
        if self.n_losses >= _MAX_LOSSES:
            self._end_series()
            self.probe_at = now
            self._probe_interval = _MIN_PROBE_INTERVAL
            self._resize(SAFE_DATAGRAM_BYTES)

    def on_acknowledged(self, size: int) -> None:
        """Take the size of the largest packet in an acknowledgement; only needed while ``n_losses`` is not 0."""
        if size >= self._smallest_lost:
            self._end_series()

    def on_probe_sent(self, now: float) -> None:
        """Schedule the next size probe."""
        self.probe_at = now + self._probe_interval
        self._probe_interval = min(2 * self._probe_interval, _MAX_PROBE_INTERVAL)

    def on_probe_acknowledged(self) -> None:
        """Return to the full size."""
        self.probe_at = math.inf
        self._resize(self.full_bytes)

    def _end_series(self) -> None:
        self.n_losses = 0
        self._smallest_lost = self.full_bytes
