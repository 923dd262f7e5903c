"""Asks the system's resolver for the addresses of a host, without waiting for the application's threads.

``trio.socket.getaddrinfo`` shares a limit of 40 threads with every ``trio.to_thread.run_sync`` of the application. If
these threads all hang, for example in a database, no name resolves, not even ``localhost``. So lookups have a limit of
their own. Apart from that, they behave like Trio's: they use IDNA 2008, and a custom resolver of Trio replaces them.
"""

from __future__ import annotations

import socket
from functools import partial

import trio

from rpcnet._net.addresses import from_socket

_MAX_THREADS = 40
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
            look_up = partial(socket.getaddrinfo, _encoded(host), None, type=socket.SOCK_DGRAM)
            entries = await trio.to_thread.run_sync(look_up, abandon_on_cancel=True, limiter=_own_limiter())
    except UnicodeError as error:  # from IDNA: a label is empty, too long or cannot be encoded
        raise socket.gaierror(socket.EAI_NONAME, "is not a host name") from error
    return list(dict.fromkeys(from_socket(socket_address)[0] for *_, socket_address in entries))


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
