"""Lets a node tell the clients of a relay on its machine from local callers, whose IP address they share.

For each UDP port that it lends, a relay holds an abstract Unix socket with the port's number in its name. Such a name
belongs to the same network namespace as the port, and ends with its process. Only Linux has them.
"""

from __future__ import annotations

import errno
import socket
import sys
from contextlib import ExitStack

from rpcnet._net.addresses import parse_address

_NAME = "\0rpcnet-relayed-port-{}"


def _unix_socket(stack: ExitStack) -> socket.socket | None:
    if sys.platform == "linux":
        try:
            return stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
        except OSError as error:
            if error.errno != errno.EAFNOSUPPORT:  # as with systemd's RestrictAddressFamilies
                raise
    return None


def can_mark() -> bool:
    """Return whether this process can mark its ports."""
    with ExitStack() as stack:
        return _unix_socket(stack) is not None


def mark(address: str, stack: ExitStack) -> None:
    """Mark a port until a stack is closed, which must follow the closing of the port. May raise ``OSError``."""
    if (sock := _unix_socket(stack)) is not None:
        sock.bind(_NAME.format(parse_address(address)[1]))


def may_be_relayed(address: str) -> bool:
    """Return whether a port of this machine is marked, or not open: a client can leave before its call starts."""
    host, port = parse_address(address)
    with ExitStack() as stack:
        if (sock := _unix_socket(stack)) is None:
            return False
        if sock.connect_ex(_NAME.format(port)) != errno.ECONNREFUSED:
            return True
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM) as udp:
        try:
            udp.bind((host, port))
        except OSError as error:
            return error.errno not in (errno.EADDRINUSE, errno.EACCES)  # a relay lends no privileged port
    return True
