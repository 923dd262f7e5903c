"""Addresses as text, ``"host:port"``: parsing, validation and formatting.

The rule of this file: an address is a host, a colon and a decimal port. An IPv6 host is written in brackets, as in a
URL (RFC 3986, 3.2.2).
"""

from __future__ import annotations

import ipaddress
import re
from functools import lru_cache

from rpcnet.errors import ConfigError

Address = tuple[str, int]
"""Host and port, as sockets take them."""

# How many hosts are cached: enough for the members that a node talks to within some minutes, not for all that it knows.
_CACHED = 256
_MAX_HOST = 253
_NOT_IN_HOSTS = re.compile(r"[\s\[\]/@]")
HTTP_NAME = r"[a-z0-9_.-]+"
"""The pattern of a host name or an IPv4 address in HTTP, in lower case."""
HTTP_HOST = rf"(?:({HTTP_NAME})|\[([0-9a-f:.]+)\])(?::[0-9]+)?"
"""The pattern of the header ``Host``, in lower case. Its groups are a name or an IPv4 address, and an IPv6 address."""


def parse_address(address: str) -> Address:
    """Split ``"host:port"``.

    Args:
        address: for example ``"10.0.0.1:7946"``, ``"[::1]:7946"`` or ``"node-a.example:7946"``.

    Raises:
        ConfigError: if the address is not valid; the message names the rule.
    """
    if not isinstance(address, str):
        raise ConfigError(f"address {address!r}: must be a string like 'host:port'")
    if is_relay(address):
        shown = re.sub(r"//.*@", "//", address)
        raise ConfigError(
            f"address {shown!r}: is a relay, which only clients and commands can use, and only if they are given it "
            "directly; nodes reach each other over UDP, at 'host:port'"
        )
    host, colon, port = address.rpartition(":")
    if not colon:
        raise ConfigError(f"address {address!r}: has no port; write 'host:port'")
    bracketed = host.startswith("[") and host.endswith("]")
    if ":" in host and not bracketed:
        raise ConfigError(f"address {address!r}: write an IPv6 host in brackets, like '[::1]:7946'")
    host = host[1:-1] if bracketed else host
    if not host or len(host) > _MAX_HOST or _NOT_IN_HOSTS.search(host):
        raise ConfigError(f"address {address!r}: has no usable host; write 'host:port'")
    if bracketed and not _is_ipv6(host):
        raise ConfigError(f"address {address!r}: only an IPv6 address is written in brackets")
    if not (port.isascii() and port.isdigit() and len(port) <= 5 and int(port) <= 0xFFFF):
        raise ConfigError(f"address {address!r}: the port must be a number from 0 to 65535")
    return host, int(port)


def is_relay(address: object) -> bool:
    """Return whether a value is meant as the WebSocket URL of a relay, through which clients can reach a cluster."""
    return isinstance(address, str) and address[:6].lower().startswith(("ws://", "wss://"))


def check_setting(name: str, address: object, *, is_dialled: bool) -> None:
    """Validate the address in a setting.

    Args:
        name: the name of the setting.
        address: its value.
        is_dialled: whether other nodes connect to the address, which rules out port 0 and wildcard hosts.

    Raises:
        ConfigError: if the address is not valid; the message names the setting, the value and the rule.
    """
    if not isinstance(address, str):
        raise ConfigError(f"{name}: address {address!r}: must be a string like 'host:port'")
    try:
        host, port = parse_address(address)
    except ConfigError as error:
        raise ConfigError(f"{name}: {error}") from None
    if is_dialled and (is_wildcard(host) or not port):
        raise ConfigError(f"{name}: address {address!r}: cannot be dialled; write one host and a port from 1 to 65535")


def format_address(address: Address) -> str:
    """Join host and port; the opposite of :func:`parse_address`."""
    host, port = address
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


@lru_cache(maxsize=_CACHED)
def is_literal(host: str) -> bool:
    """Return whether a host is an IP address rather than a name."""
    return _parse_ip(host) is not None


@lru_cache(maxsize=_CACHED)
def is_loopback(host: str) -> bool:
    """Return whether a host always refers to this machine."""
    ip = _parse_ip(host)
    return host == "localhost" if ip is None else ip.is_loopback


@lru_cache(maxsize=_CACHED)
def is_wildcard(host: str) -> bool:
    """Return whether a host means every address of this machine, such as ``0.0.0.0``."""
    ip = _parse_ip(host)
    return ip is not None and ip.is_unspecified


@lru_cache(maxsize=_CACHED)
def is_link_local(host: str) -> bool:
    """Return whether a host is a link-local IPv6 address."""
    ip = _parse_ip(host)
    return ip is not None and ip.version == 6 and ip.is_link_local


@lru_cache(maxsize=_CACHED)
def is_own_host(header: str, listed_names: tuple[str, ...] = ()) -> bool:
    """Return whether the value of an HTTP ``Host`` header is ``localhost``, a listed name or an IP address.

    A web page can point any other name at this machine, which is known as DNS rebinding.
    """
    match = re.fullmatch(HTTP_HOST, header.lower())
    name = "" if match is None else match[1] or match[2]
    return name == "localhost" or name in listed_names or is_literal(name)


def _parse_ip(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        return ipaddress.ip_address(host)
    except ValueError:
        return None


@lru_cache(maxsize=_CACHED)
def _is_ipv6(host: str) -> bool:
    ip = _parse_ip(host)
    return ip is not None and ip.version == 6
