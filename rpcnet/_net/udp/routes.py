"""Checks whether datagrams can leave a port for an address, without sending anything.

A datagram that cannot leave the machine is simply lost, and the caller would only see a timeout. So before a port
dials an address, it asks the kernel for the route. Connecting a UDP socket looks up the route and sends nothing. Each
explanation from this file names the addresses and, if that is known, what to change.
"""

from __future__ import annotations

import errno
import socket

from rpcnet._net.addresses import from_socket, is_link_local, is_loopback, is_wildcard, to_socket

_ANY_PORT = 9  # The port does not matter for the route.
# The options for the MTU of a route on Linux, ip(7) and ipv6(7). The socket module lacks them.
_IP_MTU = 14
_IPV6_MTU = 24
# The size of the IP and UDP headers together.
_HEADER_BYTES = 28
_HEADER_BYTES_6 = 48


class NoRouteError(OSError):
    """No datagram can leave for an address; the message says why."""


def route_problem(bound: str, ip: str) -> str:
    """Return why the kernel cannot send from the IP address ``bound`` to ``ip``; an empty string if it can."""
    if (":" in bound) != (":" in ip):
        has, needs = ("IPv4", "IPv6") if ":" in ip else ("IPv6", "IPv4")
        return (
            f"{ip} is an {needs} address, and this side is bound to the {has} address {bound}; bind it to {_bind(ip)}"
        )
    try:
        with socket.socket(socket.AF_INET6 if ":" in ip else socket.AF_INET, socket.SOCK_DGRAM) as sock:
            sock.bind(to_socket((bound, 0)))
            sock.connect(to_socket((ip, _ANY_PORT)))
    except OSError as error:
        return _why(error, bound, ip)
    return ""


def is_own_address(ip: str) -> bool:
    """Return whether an interface of this machine has an IP address."""
    return not route_problem(ip, ip)


def source_towards(ip: str) -> str | None:
    """Return this machine's address on the route to an IP address; None without a route."""
    try:
        with socket.socket(socket.AF_INET6 if ":" in ip else socket.AF_INET, socket.SOCK_DGRAM) as sock:
            sock.connect(to_socket((ip, _ANY_PORT)))
            return from_socket(sock.getsockname())[0]
    except OSError:
        return None


def max_payload_bytes(ip: str) -> int:
    """Return the largest UDP payload that the first link on the way to an IP address carries; 0 if unknown.

    Links further away may carry less. Sends nothing.
    """
    is_ipv6 = ":" in ip
    try:
        with socket.socket(socket.AF_INET6 if is_ipv6 else socket.AF_INET, socket.SOCK_DGRAM) as sock:
            sock.connect(to_socket((ip, _ANY_PORT)))
            if is_ipv6:
                return sock.getsockopt(socket.IPPROTO_IPV6, _IPV6_MTU) - _HEADER_BYTES_6
            return sock.getsockopt(socket.IPPROTO_IP, _IP_MTU) - _HEADER_BYTES
    except OSError:
        return 0


def scope_problem(ip: str) -> str:
    """Return the problem of a link-local address without an interface; empty for other addresses."""
    if not is_link_local(ip) or "%" in ip:
        return ""
    return f"{ip} is a link-local address, which needs the name of the interface: write [{ip}%eth0]"


def _why(error: OSError, bound: str, ip: str) -> str:
    """Explain why the kernel has refused a route from ``bound`` to ``ip``."""
    if problem := scope_problem(ip):
        return problem
    if is_loopback(bound) and not is_loopback(ip):
        return f"this side is bound to {bound}, from where only this machine can be reached; bind it to {_bind(ip)}"
    source = "" if is_wildcard(bound) else f" from {bound}"
    if error.errno in (errno.ENETUNREACH, errno.EHOSTUNREACH):
        remedy = "if a node advertises that address, give the node a reachable one with --advertise"
        return f"this machine has no route to {ip}{source}; {remedy}"
    return f"this machine cannot send to {ip}{source}: {error.strerror or error}"


def _bind(ip: str) -> str:
    """Return the address to bind to in order to reach an IP address."""
    if is_loopback(ip):
        return "[::1]:0" if ":" in ip else "127.0.0.1:0"
    return "[::]:7946" if ":" in ip else "0.0.0.0:7946"
