"""Lets a node distinguish local callers from the clients of a relay that runs on the same machine.

A *relay* forwards the datagrams of remote clients that cannot use UDP. It gives each client a UDP port, so their calls
come from the relay's IP address. A node that allows local callers more than others (``_builtin/admin.py``) would take
these remote clients for local ones.

So the relay *marks* each such port: it binds an abstract Unix socket with the port's number in its name. Such a name
belongs to the same network namespace as the port, and disappears with its process. Only Linux has abstract sockets.
"""

from __future__ import annotations

import errno
import socket
import sys
from contextlib import ExitStack

from rpcnet._net.addresses import parse_address

_NAME = "\0rpcnet-relayed-port-{}"


def _unix_socket(stack: ExitStack) -> socket.socket | None:
    """Return a Unix socket that is closed with the stack; None if this process cannot have abstract sockets."""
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
    """Mark the port at an address until ``stack`` is closed. May raise ``OSError``.

    Close the port before the stack, so that the port is never open without its mark.
    """
    if (sock := _unix_socket(stack)) is not None:
        sock.bind(_NAME.format(parse_address(address)[1]))


def may_be_relayed(address: str) -> bool:
    """Return whether a caller at this address of this machine may be the client of a relay.

    The answer depends on the caller's port:

    * The port is marked: True.
    * The port has no mark, and is open: False.
    * The port has no mark, and is closed: True. A relayed client can leave before its call starts, and its mark is gone
      then.

    An inconclusive test counts as True. But a process that cannot have abstract sockets always gets False.
    """
    host, port = parse_address(address)
    with ExitStack() as stack:
        if (sock := _unix_socket(stack)) is None:
            return False
        # Look for the mark by connecting to it. Only a refused connection proves that there is no mark.
        if sock.connect_ex(_NAME.format(port)) != errno.ECONNREFUSED:
            return True
    # The port has no mark. Test whether it is open, by trying to bind it.
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM) as udp:
        try:
            udp.bind((host, port))
        except OSError as error:
            # "In use" means that the port is open. A privileged port cannot be tested, but a relay never uses one.
            return error.errno not in (errno.EADDRINUSE, errno.EACCES)
    return True  # The bind has succeeded, so the port was closed.
