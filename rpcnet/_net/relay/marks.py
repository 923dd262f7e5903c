"""Lets a node distinguish local callers from the clients of a relay that runs on the same machine.

A *relay* forwards the datagrams of remote clients that cannot use UDP. It gives each client a UDP port, so their calls
come from the relay's IP address. A node that allows local callers more than others (``_builtin/admin.py``) would take
these remote clients for local ones. So the relay *marks* each such port:

* On Linux, it binds an abstract Unix socket with the port's number in its name. Such a name belongs to the same network
  namespace as the port, and disappears with its process.
* Other systems have no abstract sockets, so the port's number is the mark: it is one of ``RELAYED_PORTS``. That would
  not work on Linux, where many servers are configured to give any port to any program.
"""

from __future__ import annotations

import errno
import secrets
import socket
import sys
from contextlib import ExitStack, suppress
from typing import cast

from rpcnet._net.addresses import format_address, parse_address, to_socket
from rpcnet._net.udp.udp import RealEnvironment, UdpPort
from rpcnet.errors import ConfigError

RELAYED_PORTS = range(20000, 28000)
"""The ports of relayed clients outside Linux. macOS and Windows choose the ports of other callers above 49151."""
_HAS_ABSTRACT_SOCKETS = sys.platform == "linux"
_NAME = "\0rpcnet-relayed-port-{}"
_ATTEMPTS = 100
"""How many of ``RELAYED_PORTS`` are tried for one client."""


def _unix_socket() -> socket.socket:
    """Return a new Unix socket. Raises ``ConfigError`` if this process may not have one."""
    if sys.platform == "win32":  # for the type checker
        raise NotImplementedError
    try:
        return socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    except OSError as error:
        if error.errno not in (errno.EAFNOSUPPORT, errno.EPERM, errno.EACCES):  # systemd, seccomp, AppArmor
            raise
        problem = "without Unix sockets, the clients of a relay cannot be told from local administrators"
        raise ConfigError(f"{problem}: allow them (with systemd, add AF_UNIX to RestrictAddressFamilies=)") from None


def check_marking() -> None:
    """Raise ``ConfigError`` if this process cannot mark its ports."""
    if _HAS_ABSTRACT_SOCKETS:
        _unix_socket().close()


async def bind_marked(ip: str, stack: ExitStack) -> UdpPort:
    """Return a marked UDP port that is closed with ``stack``. May raise ``ConfigError`` or ``OSError``."""
    if not _HAS_ABSTRACT_SOCKETS:
        for _ in range(_ATTEMPTS - 1):
            with suppress(ConfigError):
                return await _bind(ip, secrets.choice(RELAYED_PORTS), stack)
        return await _bind(ip, secrets.choice(RELAYED_PORTS), stack)
    # The stack closes the mark last, so that the port is never open without it.
    mark = stack.enter_context(_unix_socket())
    port = await _bind(ip, 0, stack)
    mark.bind(_NAME.format(parse_address(port.local_address)[1]))
    return port


async def _bind(ip: str, number: int, stack: ExitStack) -> UdpPort:
    port = cast("UdpPort", await RealEnvironment().bind(format_address((ip, number))))
    stack.callback(port.close)
    return port


def may_be_relayed(address: str) -> bool:
    """Return whether a caller at this address of this machine may be the client of a relay.

    On Linux, the answer depends on the caller's port:

    * The port is marked: True.
    * The port has no mark, and is open: False.
    * The port has no mark, and is closed: True. A relayed client can leave before its call starts, and its mark is gone
      then.

    An inconclusive test counts as True. The answer is wrong if a relayed client leaves, and another program gets the
    same port number before the client's call starts.

    Raises:
        ConfigError: this process cannot look for marks.
    """
    host, port = parse_address(address)
    if not _HAS_ABSTRACT_SOCKETS:
        return port in RELAYED_PORTS
    with _unix_socket() as sock:
        # Look for the mark by connecting to it. Only a refused connection proves that there is no mark.
        if sock.connect_ex(_NAME.format(port)) != errno.ECONNREFUSED:
            return True
    # The port has no mark. Test whether it is open, by trying to bind it.
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM) as udp:
        try:
            udp.bind(to_socket((host, port)))
        except OSError as error:
            # "In use" means that the port is open. A privileged port cannot be tested, but a relay never uses one.
            return error.errno not in (errno.EADDRINUSE, errno.EACCES)
    return True  # The bind has succeeded, so the port was closed.
