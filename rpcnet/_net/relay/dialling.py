"""Opens a client's tunnel: the WebSocket through which a relay forwards the client's datagrams.

:func:`open_tunnel` takes these steps: a TCP connection, ``CONNECT`` at an HTTP proxy if there is one, TLS for
``wss://``, the upgrade to WebSocket, and the handshake in which both sides send an *authenticator*
(``handshake.py``). The *first hop* is the host that the TCP connection goes to: the proxy, or else the relay.

The rules of this file:

* ``HTTPS_PROXY`` applies to ``ws://`` too (RFC 6455, 4.1). It never applies to a loopback address, which is typically a
  forwarded port on this machine.
* Error messages repeat no text from the network, and no password of a proxy. They call the relay "it", because the
  caller puts the relay's address in front of them.
* A client trusts nothing that a relay says before the relay's authenticator, and follows no redirect.

``HTTPS_PROXY`` is ``http://host:port``, or ``http://user:password@host:port`` with ``/``, ``?`` and ``#``
percent-encoded. ``NO_PROXY`` lists names, domains (``corp.example``, ``.corp.example`` or ``*.corp.example``), IP
addresses and networks.
"""

from __future__ import annotations

import base64
import contextlib
import ipaddress
import math
import re
import ssl
from collections.abc import Sequence
from urllib.parse import unquote_to_bytes, urlsplit
from urllib.request import getproxies_environment, proxy_bypass_environment  # type: ignore[attr-defined]

import trio
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from wsproto import ConnectionType, WSConnection
from wsproto.events import Request
from wsproto.utilities import ProtocolError

from rpcnet._net.addresses import Address, format_address, is_loopback
from rpcnet._net.security.identity import Security
from rpcnet._net.udp.host_names import Lookups, unresolved
from rpcnet._net.udp.udp import RealEnvironment
from rpcnet._util.hidden import Hidden, hides_variables

from .frames import SUBPROTOCOL, TunnelError
from .handshake import TunnelKeys, challenge_of
from .tunnel import Tunnel
from .urls import RelayUrl

_HEAD_START = 0.25
"""Seconds before the next address of a host is tried as well (RFC 8305)."""
_STATUS = re.compile(rb"HTTP/1\.[01] (\d{3})")
_MEANINGS = {
    **dict.fromkeys(range(300, 400), "it redirects, which a client does not follow; use the final address, or wss://"),
    **dict.fromkeys(range(500, 600), "a server in front of the relay has failed"),
    401: "a server in front of the relay requires authentication, which a client cannot provide; exempt the relay",
    403: "a server in front of the relay denies access",
    404: "no relay has this host name and path",
    407: "a proxy requires authentication; put the user and password into HTTPS_PROXY",
    429: "a rate limit in front of the relay was reached",
    502: "nothing answers behind it",
    503: "it is not ready: it is full, or has not reached its cluster",
    504: "a server in front of the relay timed out waiting for it",
}
"""What each HTTP status probably means if it is the answer to the request for a WebSocket."""


class NotReadyError(TunnelError):
    """The relay has answered with status 503, as it does until it has reached its cluster."""


class FirstHops:
    """Looks up the hosts that tunnels connect to: relays, or the proxy in front of them."""

    def __init__(self, environment: RealEnvironment) -> None:
        self.lookups = Lookups(environment)

    async def ips(self, url: RelayUrl, *, within: float = math.inf) -> Sequence[str]:
        """Return the IP addresses of the first hop to a relay; the last known addresses if DNS is slow or down.

        Raises:
            TunnelError: the name does not resolve, or the lookup takes more than ``within`` seconds.
        """
        proxy, _ = proxy_for(url.address)
        host, _ = proxy or url.address
        try:
            with trio.move_on_after(within):
                return await self.lookups.addresses_of(host)
        except OSError as error:
            raise _no_connection(proxy, unresolved(host, error)) from None
        raise _no_connection(proxy, unresolved(host))  # The lookup has timed out.


async def open_tunnel(
    url: RelayUrl, security: Security, name: str, environment: RealEnvironment, ips: Sequence[str] = ()
) -> Tunnel:
    """Return a tunnel on which both sides have proved their credentials; ``ips`` are from :class:`FirstHops`.

    Raises:
        TunnelError: any step has failed.
    """
    proxy, authorization = proxy_for(url.address)
    ips = ips or await FirstHops(environment).ips(url)
    tunnel = Tunnel(await _connect(proxy, url, ips), is_client=True)
    environment.note_connection(tunnel)  # Only the environment of a blocking client keeps track of its descriptors.
    with contextlib.ExitStack() as on_failure:
        on_failure.callback(tunnel.close)
        if proxy is not None:
            await _pass_proxy(tunnel, proxy, authorization, format_address(url.address))
        if url.has_tls:
            try:
                await tunnel.start_tls(url.address[0])
            except ssl.SSLCertVerificationError as error:
                why = f"{error.verify_message}; SSL_CERT_FILE can name another authority"
                raise TunnelError(f"its certificate for TLS is not valid: {why}") from None
            except (OSError, UnicodeError) as error:
                raise TunnelError(f"TLS has failed, perhaps because it expects ws://: {error}") from None
        await upgrade(tunnel, url)
        # The handshake: read the relay's challenge, send this side's challenge and authenticator, and check the relay's
        # authenticator.
        key = X25519PrivateKey.generate()
        tunnel.keys = TunnelKeys(key, await tunnel.read_message(), is_client=True)
        tunnel.write_message(challenge_of(key) + tunnel.keys.prove(security, name))
        tunnel.keys.check(security, await tunnel.read_message())
        on_failure.pop_all()  # All steps have succeeded, so the tunnel stays open.
    return tunnel


@hides_variables
def proxy_for(relay: Address) -> tuple[Address | None, Hidden[str]]:
    """Return the proxy for a relay, or None; and the line of the ``Proxy-Authorization`` header, which may be empty.

    That line contains the password. So it is wrapped in ``Hidden``, and ``hides_variables`` keeps the local variables
    of this function out of tracebacks.
    """
    proxies = getproxies_environment()
    if "https" not in proxies or is_loopback(relay[0]) or _is_exempt(relay, proxies.get("no", "")):
        return None, Hidden("")
    text = proxies["https"].strip()
    with contextlib.suppress(ValueError):  # A malformed URL ends in the error below, which does not quote it.
        url = urlsplit(text if "://" in text else f"http://{text}")
        # An unescaped / ? or # in the password ends the host early, so a part of it would be taken for the host.
        if "@" in url.path + url.query + url.fragment:
            raise TunnelError("HTTPS_PROXY must be like http://user:password@host:port, with /?# as %2F%3F%23")
        if url.scheme == "http" and url.hostname:
            user = base64.b64encode(unquote_to_bytes(f"{url.username}:{url.password or ''}")).decode()
            header = "" if url.username is None else f"Proxy-Authorization: Basic {user}\r\n"
            return (url.hostname, url.port or 80), Hidden(header)
    raise TunnelError("HTTPS_PROXY must be like http://host:port; change it, or list the relay in NO_PROXY")


def _is_exempt(relay: Address, no_proxy: str) -> bool:
    """Return whether ``NO_PROXY`` lists a relay: by its network, by its name or a domain of it, or with a star."""
    entries = [entry.strip().removeprefix("*.") for entry in no_proxy.split(",")]
    for entry in entries:  # Networks such as 10.0.0.0/8 are checked here, because urllib does not know them.
        with contextlib.suppress(ValueError):  # The relay or the entry is a name, and not an IP address.
            if ipaddress.ip_address(relay[0]) in ipaddress.ip_network(entry, strict=False):
                return True
    return "*" in entries or bool(proxy_bypass_environment(format_address(relay), {"no": ",".join(entries)}))


def _no_connection(proxy: Address | None, cause: object) -> TunnelError:
    whom = "" if proxy is None else f" with the proxy {format_address(proxy)}"
    return TunnelError(f"no TCP connection{whom}: {cause}")


async def _connect(proxy: Address | None, url: RelayUrl, ips: Sequence[str]) -> trio.SocketStream:
    """Race the addresses of the first hop, and return the first connection that opens.

    ``trio.open_tcp_stream`` can race too, but only with a host name, which it would look up again.
    """
    _, port = proxy or url.address
    streams: list[trio.SocketStream] = []
    causes: list[BaseException] = []

    async def attempt(ip: str, has_failed: trio.Event) -> None:
        try:
            streams.append(await trio.open_tcp_stream(ip, port))
        except OSError as error:
            # Trio wraps the real error in a group, as the cause of a general error.
            causes.append(error.__cause__.exceptions[0] if isinstance(error.__cause__, ExceptionGroup) else error)
            has_failed.set()
        else:
            nursery.cancel_scope.cancel()

    # Try the first address, then one address of the other family (IPv4 or IPv6), and then the rest. A broken route
    # affects all addresses of its family.
    other_family = [ip for ip in ips if (":" in ip) != (":" in ips[0])]
    try:
        async with trio.open_nursery() as nursery:
            for ip in dict.fromkeys([ips[0], *other_family[:1], *ips]):  # The dict removes repetitions.
                has_failed = trio.Event()
                nursery.start_soon(attempt, ip, has_failed)
                with trio.move_on_after(_HEAD_START):
                    await has_failed.wait()
        if not streams:
            raise _no_connection(proxy, causes[0])
        return streams.pop(0)
    finally:
        # Several attempts may have succeeded at the same moment. Close the connections that are not returned.
        for stream in streams:
            stream.socket.close()


async def _pass_proxy(tunnel: Tunnel, proxy: Address, authorization: Hidden[str], relay: str) -> None:
    """Ask an HTTP proxy to connect this connection to a relay."""
    tunnel.write(f"CONNECT {relay} HTTP/1.1\r\nHost: {relay}\r\n{authorization.reveal()}\r\n".encode())
    try:
        status = _status_of(await tunnel.read_head())
    except TunnelError as error:
        raise TunnelError(f"the proxy {format_address(proxy)} has failed: {error}") from None
    if status // 100 != 2:
        raise TunnelError(f"the proxy {format_address(proxy)} answers with HTTP status {status}")


async def upgrade(tunnel: Tunnel, url: RelayUrl) -> None:
    """Turn a connection into a WebSocket."""
    handshake = WSConnection(ConnectionType.CLIENT)
    tunnel.write(handshake.send(Request(url.authority, url.target, subprotocols=[SUBPROTOCOL])))
    head = await tunnel.read_head()
    if (status := _status_of(head)) != 101:
        meaning = _MEANINGS.get(status, "it is not a relay, or something on the way does not pass WebSocket")
        kind = NotReadyError if status == 503 else TunnelError
        raise kind(f"it answers with HTTP status {status}: {meaning}")
    # wsproto checks the answer. Its first event is the acceptance, with the subprotocol that the server has chosen.
    with contextlib.suppress(ProtocolError, ValueError):
        handshake.receive_data(head)
        if getattr(next(handshake.events(), None), "subprotocol", None) == SUBPROTOCOL:
            return
    raise TunnelError(f"it is not a relay: it does not accept a WebSocket for {SUBPROTOCOL}")


def _status_of(head: bytes) -> int:
    match = _STATUS.match(head)
    if match is None:
        raise TunnelError("it does not answer in HTTP")
    return int(match[1])
