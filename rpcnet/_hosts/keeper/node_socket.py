"""The keeper's UDP socket on loopback. It is connected to the node's, so no other program can send it anything."""

from __future__ import annotations

import contextlib
import itertools
import socket
import struct
import sys
from collections.abc import Sequence

_BUFFER_BYTES = 4 << 20
_READ_AT_ONCE = 16
_UDP_SEGMENT = 103  # Linux, udp(7); not in the socket module
_MAX_RUN_BYTES, _MAX_SEGMENTS = 65_000, 64


class NodeSocket:
    """Exchanges datagrams with the node. One that cannot be sent is lost, as on any network."""

    def __init__(self) -> None:
        self._socket = socket.socket(type=socket.SOCK_DGRAM)
        self._can_segment = sys.platform == "linux"
        for option in (socket.SO_RCVBUF, socket.SO_SNDBUF):
            with contextlib.suppress(OSError):
                self._socket.setsockopt(socket.SOL_SOCKET, option, _BUFFER_BYTES)

    def connect(self, port: int) -> None:
        self._socket.connect(("127.0.0.1", port))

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
        """Send datagrams, those of equal size together, so that the node wakes less often."""
        for size, equal in itertools.groupby(datagrams, len):
            most = min(_MAX_RUN_BYTES // max(size, 1), _MAX_SEGMENTS) or 1
            while run := list(itertools.islice(equal, most)):
                if not (len(run) > 1 and self._send_together(run, size)):
                    for datagram in run:
                        with contextlib.suppress(OSError):
                            self._socket.send(datagram)

    def _send_together(self, run: list[bytes], size: int) -> bool:
        if sys.platform != "win32" and self._can_segment:
            try:
                self._socket.getsockopt(socket.IPPROTO_UDP, _UDP_SEGMENT)  # before 4.18, it would be one long datagram
                self._socket.sendmsg(run, [(socket.IPPROTO_UDP, _UDP_SEGMENT, struct.pack("H", size))])
            except OSError:
                self._can_segment = False
        return self._can_segment
