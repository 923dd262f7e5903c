"""Remembers which of this machine's addresses each peer uses, so that answers are sent from there.

A socket that is bound to ``0.0.0.0`` or ``::`` receives on all addresses of the machine, but the kernel chooses the
source of each answer by the route. If a peer has written to another address than that, the peer or its firewall does
not recognize the answer. So ``UdpPort`` receives and sends through :class:`LocalAddresses`, which asks the kernel for
the destination of each datagram, and passes it back with each answer.

The rules of this file:

* Only Linux supports this (ip(7), IP_PKTINFO; ipv6(7)). Sockets elsewhere, and sockets with one address, do without.
* The source address that :meth:`LocalAddresses.receive` returns is a special tuple, which remembers the local address
  that the datagram was sent to. QUIC passes that same object to :meth:`LocalAddresses.send`, so its answers leave from
  the right address even if one peer writes to several local addresses.
* Membership (the gossip protocol) builds a plain tuple with the same host and port instead. Such an answer leaves from
  the local address of the peer's latest datagram.
* If a local address no longer exists, the kernel chooses another one.
"""

from __future__ import annotations

import errno
import socket
import struct
import sys

from rpcnet._net.addresses import Address, from_socket, is_wildcard
from rpcnet._util.bounded_dict import BoundedDict

# Constants of Linux. On other systems, the socket module lacks some of them.
_IP_PKTINFO = 8
_IPV6_RECVPKTINFO = 49
_IPV6_PKTINFO = 50
_PACKET_INFO = struct.Struct("=I4s4s")  # in_pktinfo: interface, address to answer from, destination
_PACKET_INFO_6 = struct.Struct("=16sI")  # in6_pktinfo: destination, interface
_LINK_LOCAL = b"\xfe\x80"
_ANCILLARY_BYTES = 128
_MAX_PEERS = 4096
_GONE = (errno.EINVAL, errno.EADDRNOTAVAIL, errno.ENETUNREACH)
"""The kernel's errors for a local address that no longer exists."""

_Control = list[tuple[int, int, bytes]]
"""Control messages (ancillary data), as ``recvmsg`` and ``sendmsg`` use them: ``(level, type, data)``."""


class _Source(tuple[str, int]):  # noqa: SLOT001 - a tuple can have no slots with names
    """The source of a datagram, with the data that makes an answer leave from the datagram's destination."""

    packet_info: bytes
    """The kernel's information about the datagram."""
    control: _Control
    """The control message to send with an answer."""


class LocalAddresses:
    """Receives and sends for a socket that is bound to every address."""

    def __init__(self, sock: socket.socket) -> None:
        self._socket = sock
        self._is_ipv4 = sock.family == socket.AF_INET
        self._kind = _IP_PKTINFO if self._is_ipv4 else _IPV6_PKTINFO
        self._latest: BoundedDict[Address, _Source] = BoundedDict(_MAX_PEERS)

    @classmethod
    def of(cls, sock: socket.socket) -> LocalAddresses | None:
        """Return an instance for a bound socket; None if it has only one address, or the kernel lacks support."""
        if not sys.platform.startswith("linux") or not is_wildcard(from_socket(sock.getsockname())[0]):
            return None
        is_ipv4 = sock.family == socket.AF_INET
        level, option = (socket.IPPROTO_IP, _IP_PKTINFO) if is_ipv4 else (socket.IPPROTO_IPV6, _IPV6_RECVPKTINFO)
        try:
            sock.setsockopt(level, option, 1)
        except OSError:
            return None
        return cls(sock)

    def receive(self, size: int) -> tuple[bytes, Address]:
        """Return one datagram and its source, as ``recvfrom`` does.

        Raises:
            OSError: what ``recvmsg`` raises.
        """
        if sys.platform != "linux":  # for the type checker: there is no instance on other systems
            raise NotImplementedError
        data, ancillary, _, name = self._socket.recvmsg(size, _ANCILLARY_BYTES)
        return data, self.learn(name if self._is_ipv4 else from_socket(name), ancillary)

    def learn(self, source: Address, ancillary: _Control) -> Address:
        """Return the source of a datagram as an object that remembers the local address in its control messages."""
        for _, kind, packet_info in ancillary:
            if kind == self._kind:
                known = self._latest.get(source)
                if known is None or known.packet_info != packet_info:
                    known = self._learn(source, packet_info)
                return known
        return source

    def send(self, data: bytes, address: Address) -> int:
        """Send a datagram, from the address that the receiver has written to, if any.

        Raises:
            OSError: what ``sendto`` raises.
        """
        source = address if isinstance(address, _Source) else self._latest.get(address)
        if sys.platform == "linux" and source is not None:
            try:
                return self._socket.sendmsg((data,), source.control, 0, address)
            except OSError as error:
                if error.errno not in _GONE:
                    raise
        return self._socket.sendto(data, address)

    def _learn(self, address: Address, packet_info: bytes) -> _Source:
        """Create the source object for a peer, and remember it as that peer's latest."""
        source = _Source(address)
        source.packet_info = packet_info
        source.control = [_answer_from(packet_info)]
        self._latest.renew(address, source)
        return source


def _answer_from(packet_info: bytes) -> tuple[int, int, bytes]:
    """Return the control message that sends an answer from the address at which a datagram arrived."""
    if len(packet_info) == _PACKET_INFO.size:  # IPv4
        _, local, _ = _PACKET_INFO.unpack(packet_info)
        return socket.IPPROTO_IP, _IP_PKTINFO, _PACKET_INFO.pack(0, local, bytes(4))
    local, interface = _PACKET_INFO_6.unpack(packet_info)
    if not local.startswith(_LINK_LOCAL):
        interface = 0  # Let the kernel choose, because the route to the peer may use another interface by now.
    return socket.IPPROTO_IPV6, _IPV6_PKTINFO, _PACKET_INFO_6.pack(local, interface)
