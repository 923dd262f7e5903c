"""Sends many datagrams with one system call, by UDP segmentation offload (Linux, udp(7)).

The kernel can take one long buffer and cut it into datagrams of a given size. That works for a *run*: consecutive
datagrams to one address, which all have the same size, except that the last one may be shorter. The relay uses this
through ``UdpPort.send_in_runs``.
"""

from __future__ import annotations

import socket
import sys
from collections.abc import Iterator, Sequence

from rpcnet._net.addresses import Address, to_socket

_UDP_SEGMENT = 103  # not in the socket module
_MAX_SEGMENTS = 64
_MAX_BYTES = 65000
Datagrams = Sequence[tuple[bytes, Address]]


def runs_of(datagrams: Datagrams) -> Iterator[Datagrams]:
    """Split datagrams into runs for one address, in which all but the last have the same size."""
    start = 0
    for at in range(1, len(datagrams)):
        first, address = datagrams[start]
        data, destination = datagrams[at]
        previous, _ = datagrams[at - 1]
        count = at - start
        # A shorter datagram may join a run, but nothing can follow it.
        fits = destination == address and len(data) <= len(first) and len(previous) == len(first)
        is_full = count == _MAX_SEGMENTS or (count + 1) * len(first) > _MAX_BYTES
        if not fits or is_full:
            yield datagrams[start:at]
            start = at
    yield datagrams[start:]


def send_run(sock: socket.socket, run: Datagrams) -> int:
    """Send a run without empty datagrams, and return its size in bytes; 0 if they must be sent one by one."""
    if sys.platform != "linux" or len(run) < 2:
        return 0
    first, address = run[0]
    try:
        # This raises on kernels before 4.18, which would ignore the option and send one long datagram.
        sock.getsockopt(socket.IPPROTO_UDP, _UDP_SEGMENT)
        option = (socket.IPPROTO_UDP, _UDP_SEGMENT, len(first).to_bytes(2, sys.byteorder))
        return sock.sendmsg([data for data, _ in run], [option], 0, to_socket(address))
    except OSError:
        return 0
