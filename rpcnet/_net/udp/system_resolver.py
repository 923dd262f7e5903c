"""Asks the system's resolver for the addresses of a host, without waiting for the application's threads.

``trio.socket.getaddrinfo`` shares a limit of 40 threads with every ``trio.to_thread.run_sync`` of the application. If
these threads all hang, for example in a database, no name resolves, not even ``localhost``. So lookups have a limit of
their own. Apart from that, they behave like Trio's: they use IDNA 2008, and a custom resolver of Trio replaces them.

A client forgets its server if the name does not exist, but not during an outage of DNS. So a lookup must tell these two
cases apart, which glibc does not always do; see :func:`_look_up`.
"""

from __future__ import annotations

import os
import socket
from functools import partial
from pathlib import Path
from typing import Any

import trio

from rpcnet._net.addresses import from_socket

_MAX_THREADS = 40
_RESOLV_CONF = Path("/etc/resolv.conf")
_limiter: trio.lowlevel.RunVar[trio.CapacityLimiter] = trio.lowlevel.RunVar("rpcnet lookups")


async def addresses_of_host(host: str) -> list[str]:
    """Return the IP addresses of a host name, the best first. A checkpoint; cancelling does not wait for the resolver.

    Raises:
        OSError: the name is unknown or the resolver does not answer.
    """
    try:
        if _has_custom_resolver():
            entries = await trio.socket.getaddrinfo(host, None, type=socket.SOCK_DGRAM)
        else:
            look_up = partial(_look_up, _encoded(host))
            entries = await trio.to_thread.run_sync(look_up, abandon_on_cancel=True, limiter=_own_limiter())
    except UnicodeError as error:  # from IDNA: a label is empty, too long or cannot be encoded
        raise socket.gaierror(socket.EAI_NONAME, "is not a host name") from error
    return list(dict.fromkeys(from_socket(socket_address)[0] for *_, socket_address in entries))


def _look_up(name: bytes) -> list[Any]:
    """Call ``getaddrinfo``, and report a failing search domain as a temporary failure. This blocks.

    glibc tries a name with a dot, such as ``db.eu``, as it is before it appends the search domains. If all attempts
    fail, it reports the first error, "no such name", even if the zone that has the name is only down.
    """
    try:
        return socket.getaddrinfo(name, None, type=socket.SOCK_DGRAM)
    except socket.gaierror as error:
        is_relative_with_dot = b"." in name and not name.endswith(b".")
        if error.errno == socket.EAI_NONAME and is_relative_with_dot:
            _check_search_domains(name)
        raise


def _check_search_domains(name: bytes) -> None:
    """Look a name up in each search domain, and raise the first temporary failure."""
    for domain in _search_domains():
        try:
            socket.getaddrinfo(b"%s.%s." % (name, domain.strip(b".")), None, type=socket.SOCK_DGRAM)
        except socket.gaierror as error:
            if error.errno == socket.EAI_AGAIN:
                raise


def _search_domains() -> list[bytes]:
    """Return the search list of the system's resolver; see resolv.conf(5)."""
    if "LOCALDOMAIN" in os.environ:
        return os.fsencode(os.environ["LOCALDOMAIN"]).split()
    try:
        lines = _RESOLV_CONF.read_bytes().splitlines()
    except OSError:  # Windows has no such file.
        return []
    settings = [line.split() for line in lines if line.startswith((b"search", b"domain"))]
    return settings[-1][1:] if settings else []  # The last of these lines counts.


def _has_custom_resolver() -> bool:
    # Trio only reveals its resolver to a function that replaces it.
    resolver = trio.socket.set_custom_hostname_resolver(None)
    trio.socket.set_custom_hostname_resolver(resolver)
    return resolver is not None


def _encoded(host: str) -> bytes:
    """Return a name as DNS knows it. Python's own codec implements IDNA 2003, which can lead to another host."""
    if host.isascii():
        host.encode("idna")  # This rejects an empty or a long label, without asking DNS.
        return host.encode("ascii")
    import idna  # noqa: PLC0415 - few names need it

    return idna.encode(host, uts46=True)


def _own_limiter() -> trio.CapacityLimiter:
    """Return the limiter of lookups, which is created on its first use in each run."""
    try:
        return _limiter.get()
    except LookupError:
        limiter = trio.CapacityLimiter(_MAX_THREADS)
        _limiter.set(limiter)
        return limiter
