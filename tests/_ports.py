"""Loopback ports for tests that need the number before they bind it, bind it twice, or rely on it being closed.

A port that was found by binding port 0 is not safe for that: once it is closed, the kernel may give it to any socket.
These ports are below the default ephemeral range of Linux (from 32768) and of macOS and Windows (from 49152).

Each process takes its ports from its own block, and reserves the block by keeping its first port bound. Unlike a lock
file, that works between users and leaves nothing behind.
"""

from __future__ import annotations

import atexit
import functools
import itertools
import socket

BLOCK = 200
_STARTS = range(12_000, 32_000, BLOCK)
_offsets = itertools.cycle(range(1, BLOCK))


def free_port(count: int = 1) -> int:
    """Return the first of ``count`` consecutive ports that are free for both TCP and UDP.

    A port is only returned again after all others of the block.
    """
    found = 0
    for offset in itertools.islice(_offsets, BLOCK + count):
        if offset == 1:
            found = 0
        port = _own_block() + offset
        found = found + 1 if _is_free(port) else 0
        if found == count:
            return port - count + 1
    raise RuntimeError(f"the block at port {_own_block()} has no {count} consecutive free ports")


def free_address() -> str:
    return f"127.0.0.1:{free_port()}"


@functools.cache
def _own_block() -> int:
    reservation = socket.socket(type=socket.SOCK_DGRAM)
    atexit.register(reservation.close)
    for start in _STARTS:
        if _try_bind(reservation, start):
            return start
    raise RuntimeError("other processes have reserved all blocks of ports")


def _is_free(port: int) -> bool:
    with socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
        return _try_bind(tcp, port) and _try_bind(udp, port)


def _try_bind(sock: socket.socket, port: int) -> bool:
    try:
        sock.bind(("127.0.0.1", port))
    except OSError:
        return False
    return True
