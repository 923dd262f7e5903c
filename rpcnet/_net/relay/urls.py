"""Parses the ``ws://`` and ``wss://`` addresses of relays.

A relay forwards the datagrams of clients that cannot use UDP. This file imports none of the relay's optional libraries,
so an address can be checked, and a missing library reported, before anything else is imported.
"""

from __future__ import annotations

import re
from importlib.util import find_spec

import msgspec

from rpcnet._net.addresses import Address, check_setting, parse_address
from rpcnet._util.late_regex import compile_later
from rpcnet.errors import ConfigError

_URL = compile_later(
    r"ws(?P<tls>s?)://(?P<host>\[[\w:.]+\]|[\w.-]+)(?P<port>:\d+)?(?P<target>/[!-\"$-~]*)?", re.ASCII | re.IGNORECASE
)
"""The path (``target``) may contain any printable ASCII character except a space and ``#``."""


class RelayUrl(msgspec.Struct, frozen=True):
    """Where a client finds a relay."""

    text: str
    """The URL as the user wrote it."""
    address: Address
    has_tls: bool
    authority: str
    """The value of the header ``Host``."""
    target: str
    """The path, by which an ingress may choose the relay."""


def check_relay(setting: str, text: str) -> RelayUrl:
    """Return the parts of a ``ws://`` or ``wss://`` address.

    Raises:
        ConfigError: it is invalid, or wsproto is not installed.
    """
    if "@" in text:  # the message leaves out what may be a password
        raise ConfigError(f"{setting}: the address of a relay has no user or password; the cluster's credentials count")
    url = _URL.fullmatch(text)
    if url is None:
        raise ConfigError(f"{setting} = {text!r}: write 'ws://host:port' or 'wss://host:port', and a path if needed")
    default_port = ":443" if url["tls"] else ":80"
    address = url["host"] + (url["port"] or default_port)
    check_setting(f"{setting} = {text!r}", address, is_dialled=True)
    authority = url["host"] + (url["port"] or "")
    if not all(0 < len(label) < 64 for label in authority.removesuffix(".").split(".")):
        raise ConfigError(f"{setting} = {text!r}: each part of a host name must have 1 to 63 characters")
    require_wsproto()
    return RelayUrl(text, parse_address(address), bool(url["tls"]), authority, url["target"] or "/")


def require_wsproto() -> None:
    """Raise a ``ConfigError`` if the library for WebSocket is missing."""
    if find_spec("wsproto") is None:
        raise ConfigError("a relay and its clients need wsproto: pip install wsproto")
