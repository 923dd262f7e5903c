"""The UDP socket through which a host's keeper passes the script's datagrams to the node on the same machine, and back.

The *script* is the user's program. The *keeper* is the program that it starts on another machine, usually through ssh.

The socket is on loopback, and is connected to the node's socket, so no other program can send it anything.

The rules of this file:

* ssh delivers in bursts, which overflow the node's receive buffer if that has the usual small size. QUIC would take the
  loss for congestion. So the keeper has a descriptor of the node's socket, and on Linux waits for room in that buffer.
* The keeper does not wait for a node that has stopped reading, because it must notice the end of its own input.
"""

from __future__ import annotations

import contextlib
import itertools
import socket
import struct
import sys
import time
from collections.abc import Sequence

_BUFFER_BYTES = 4 << 20
_READ_AT_ONCE = 16
_UDP_SEGMENT = 103  # Linux, udp(7); not in the socket module
# The limits of a *run*: datagrams of equal size that are sent in one system call.
_MAX_RUN_BYTES = 65_000
_MAX_SEGMENTS = 64
_SO_MEMINFO = 55  # Linux, not in the socket module
_MEMORY_INFO = struct.Struct("=2I")  # the used and the allowed bytes of the receive buffer
_POLL_INTERVAL = 0.0002
_STALLED_AFTER = 0.25
"""Seconds without room after which the node counts as not reading."""


class NodeSocket:
    """Exchanges datagrams with the node. One that cannot be sent is lost, as on any network."""

    def __init__(self) -> None:
        self._socket = socket.socket(type=socket.SOCK_DGRAM)
        self._can_segment = sys.platform == "linux"
        self._theirs: socket.socket | None = None
        """The node's own socket, which is only used to look at its receive buffer."""
        self._full_since: float | None = None
        """Since when the node's receive buffer has been more than half full; None if it had room at the last look."""
        for option in (socket.SO_RCVBUF, socket.SO_SNDBUF):
            with contextlib.suppress(OSError):
                self._socket.setsockopt(socket.SOL_SOCKET, option, _BUFFER_BYTES)

    def connect(self, theirs: socket.socket) -> None:
        """Connect to the socket of the node."""
        self._socket.connect(theirs.getsockname())
        self._theirs = theirs

    def receive(self) -> list[bytes]:
        """Wait for a datagram, and return it with those that follow immediately."""
        if sys.platform == "win32":
            raise NotImplementedError
        datagrams: list[bytes] = []
        with contextlib.suppress(BlockingIOError, ConnectionRefusedError):
            while len(datagrams) < _READ_AT_ONCE:
                datagrams.append(self._socket.recv(65536, socket.MSG_DONTWAIT if datagrams else 0))
        return datagrams

    def send(self, datagrams: Sequence[bytes]) -> None:
        """Send datagrams. Neighbours of equal size go in one system call, so that the node wakes less often."""
        for size, neighbours in itertools.groupby(datagrams, len):
            max_run_length = min(_MAX_RUN_BYTES // max(size, 1), _MAX_SEGMENTS) or 1
            while run := list(itertools.islice(neighbours, max_run_length)):
                self._wait_for_room()
                if len(run) > 1 and self._send_together(run, size):
                    continue
                for datagram in run:
                    with contextlib.suppress(OSError):
                        self._socket.send(datagram)

    def _wait_for_room(self) -> None:
        """Wait until the node's receive buffer is at most half full, unless it has been fuller for too long."""
        while self._is_half_full():
            self._full_since = self._full_since or time.monotonic()
            if time.monotonic() > self._full_since + _STALLED_AFTER:
                return
            time.sleep(_POLL_INTERVAL)
        self._full_since = None

    def _is_half_full(self) -> bool:
        if sys.platform == "linux" and self._theirs is not None:
            with contextlib.suppress(OSError, struct.error):  # before Linux 4.12
                used, allowed = _MEMORY_INFO.unpack(
                    self._theirs.getsockopt(socket.SOL_SOCKET, _SO_MEMINFO, _MEMORY_INFO.size)
                )
                return bool(2 * used > allowed)
        return False

    def _send_together(self, run: list[bytes], size: int) -> bool:
        """Send datagrams of one size with UDP segmentation offload. Return whether they were sent.

        After one failure, the offload is never tried again.
        """
        if sys.platform != "win32" and self._can_segment:
            try:
                # This call raises before Linux 4.18, where `sendmsg` would silently send one long datagram.
                self._socket.getsockopt(socket.IPPROTO_UDP, _UDP_SEGMENT)
                self._socket.sendmsg(run, [(socket.IPPROTO_UDP, _UDP_SEGMENT, struct.pack("H", size))])
            except OSError:
                self._can_segment = False
        return self._can_segment
