"""Addresses as sockets use them, ``(host, port)``, and the functions for addresses as text.

The rules of this file:

* rpcnet's ``Address`` is always a pair, also for IPv6. A link-local IPv6 address belongs to one interface, whose name
  is written into the host: ``("fe80::1%eth0", 7946)``.
* IPv6 sockets use four values instead, with the number of the interface in the last: ``("fe80::1", 7946, 0, 2)``. So
  addresses pass through :func:`to_socket` and :func:`from_socket`.
"""

from __future__ import annotations

import socket
from functools import lru_cache
from typing import Any

from rpcnet._core.addresses import (
    Address,
    check_setting,
    format_address,
    is_link_local,
    is_literal,
    is_loopback,
    is_relay,
    is_wildcard,
    parse_address,
)

__all__ = [
    "Address",
    "check_setting",
    "format_address",
    "from_socket",
    "has_interface",
    "is_link_local",
    "is_literal",
    "is_loopback",
    "is_relay",
    "is_wildcard",
    "parse_address",
    "to_socket",
]


def from_socket(name: Any) -> Address:
    """Convert a socket's address, which has two or four values, to host and port."""
    if len(name) == 2:
        return (name[0], name[1])
    host, port, _, scope = name
    if scope and "%" not in host:
        host = f"{host}%{_interface(scope)}"
    return (host, port)


def to_socket(address: Address) -> tuple[Any, ...]:
    """Convert an address to the form that sockets take, with the number of its interface.

    Raises:
        OSError: this machine has no interface of that name.
    """
    host, port = address
    ip, mark, scope = host.partition("%")
    if not mark:
        return address
    try:
        interface_number = int(scope) if scope.isdecimal() else socket.if_nametoindex(scope)
    except OSError as error:  # Its own text is only "No such device".
        raise OSError(error.errno, f"this machine has no interface {scope!r}") from error
    return ip, port, 0, interface_number


def has_interface(name: str) -> bool:
    """Return whether this machine has a network interface of that name or number."""
    try:
        return bool(socket.if_indextoname(int(name)) if name.isdecimal() else socket.if_nametoindex(name))
    except OSError:
        return False


@lru_cache(maxsize=64)
def _interface(number: int) -> str:
    """Return the name of a network interface, or its number as a string if it has no name any more."""
    try:
        return socket.if_indextoname(number)
    except OSError:  # the interface is gone
        return str(number)
