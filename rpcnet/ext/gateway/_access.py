"""Decides who may use a gateway, before the body of a request is read.

:class:`Guard` is ASGI middleware with three steps: it checks the source of a request (its address, ``Host`` and
``Origin``), handles CORS, and checks the token. The rules of this file:

* If the gateway has a token, every request needs it, except the CORS preflight of a browser. The token is compared in
  constant time. It is only read from ``Authorization`` or the ``token_header``, which browsers never add by themselves.
* Without a token, only this machine may connect, unless the gateway is explicitly open to everyone. A request
  that a proxy has forwarded is not from this machine, whichever address its headers claim.
* Without a token, ``Host`` must be an IP address, ``localhost`` or a listed host. Otherwise a web page could reach the
  gateway through the page's own domain, by pointing that domain at this machine (DNS rebinding).
* A request from a web page of another origin is rejected unless that origin is listed. The content types that the
  gateway accepts are a second defence: a form cannot send them, and a script needs a preflight for them.
"""

from __future__ import annotations

import functools
import hashlib
import hmac
import ipaddress
import re
from collections.abc import Awaitable, Callable, Iterable, Sequence

from starlette.middleware.cors import CORSMiddleware
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from rpcnet._core.addresses import HTTP_HOST, HTTP_NAME, is_own_host
from rpcnet._util.hidden import hide_authorization
from rpcnet.errors import ConfigError, Status

from ._docs import PAGES, page
from ._errors import HttpError, send_in_time

PERMITTED = "rpcnet.permitted"
"""A server may put an ``asyncio.Event`` under this key into ``scope["state"]``.

The guard sets the event if the request passes. The server can then prefer this connection to those of unknown clients.
"""

_TOKEN = re.compile(r"[!-~]{16,}")
_ORIGIN = re.compile(rf"(?!http://.*:80$|https://.*:443$)[a-z][a-z0-9+.-]*://{HTTP_HOST}")
"""An origin as browsers write it, which is without the default port of its scheme."""
_PROTOCOL_HEADERS = ("authorization", "content-encoding", "connect-protocol-version", "connect-timeout-ms")
_TRACE_HEADERS = ("traceparent", "tracestate")
_PROXY_HEADER = re.compile(rb"forwarded|via|x-real-ip|x-forwarded-.*", re.IGNORECASE)
_RESPONSE_HEADERS = (
    (b"cache-control", b"no-store"),
    (b"content-security-policy", b"default-src 'none'; frame-ancestors 'none'; sandbox"),
    (b"x-content-type-options", b"nosniff"),
)
"""Added to every response that has no such header of its own."""


def listed(setting: str, values: Iterable[str], pattern: re.Pattern[str], rule: str) -> tuple[str, ...]:
    """Return the strings of a setting in lower case.

    Raises:
        ConfigError: a string does not match the pattern. ``rule`` says in the message what is expected.
    """
    if isinstance(values, str):
        raise ConfigError(f"{setting} = {values!r}: must be a list of strings")
    strings = tuple(values)
    for value in strings:
        if not (isinstance(value, str) and pattern.fullmatch(value.lower())):  # type: ignore[redundant-expr]
            raise ConfigError(f"{setting} {value!r}: {rule}")
    return tuple(value.lower() for value in strings)


def header_values(scope: Scope, name: bytes) -> list[str]:
    """Return the values of all headers of a request that have this name."""
    return [value.decode("latin-1") for key, value in scope["headers"] if key == name]


def own_path(scope: Scope) -> str:
    """Return the path of a request, without the prefix at which the gateway is mounted."""
    root = scope.get("root_path", "")
    path = str(scope["path"])
    return path.removeprefix(root) if path.startswith(f"{root}/") else path


class Guard:
    """Passes the permitted requests on to ``app``, and calls ``on_refusal`` for all other requests.

    ``headers`` are the names of the request headers that the gateway passes on to services. ``no_token`` opens the
    gateway to everyone. These and the remaining arguments are the same as for ``Gateway``.
    """

    def __init__(
        self,
        app: ASGIApp,
        *,
        token: str | None,
        token_header: str | None,
        no_token: bool,
        origins: Iterable[str],
        hosts: Iterable[str],
        headers: Sequence[str],
        on_refusal: Callable[[Status], None],
    ) -> None:
        if token is not None and not (isinstance(token, str) and _TOKEN.fullmatch(token)):  # type: ignore[redundant-expr]
            raise ConfigError("the token must have at least 16 printable ASCII characters, and no spaces")
        if type(no_token) is not bool:  # the text "false" would open the gateway
            raise ConfigError(f"no_token = {no_token!r}: must be True or False")
        if token is not None and no_token:
            raise ConfigError("the gateway has a token, but is also told to have none")
        if token is None and token_header is not None:
            raise ConfigError(f"the token header {token_header!r} needs a token, and the gateway has none")
        if token is not None and (name := token_header or "authorization") in headers:
            raise ConfigError(
                f"header {name!r}: it contains the gateway's token, which services must not get; "
                "name another header for that with --token-header or token_header="
            )
        self._token_header = None if token_header is None else token_header.encode()
        headers = [*headers, *([token_header] if token_header else [])]
        self._hidden = frozenset(name.encode() for name in headers)
        """The headers that may hold credentials, and whose values must not show in a ``repr`` of the request."""
        self._on_refusal = on_refusal
        self._digest = None if token is None else _digest(token)
        """The digest of the token; None if the gateway has no token."""
        self._is_open = no_token
        self._origins = listed("origin", origins, _ORIGIN, "write it as browsers do, such as https://app.example.com")
        self._hosts = listed(
            "host", hosts, re.compile(HTTP_NAME), "must be a name without a port, such as api.example.com"
        )
        allowed_headers = (*_PROTOCOL_HEADERS, *_TRACE_HEADERS, *headers)
        self._app = self._behind_token(app, ("GET", "POST"), allowed_headers, docs=PAGES)

    def _behind_token(
        self, app: ASGIApp, methods: Sequence[str], headers: Sequence[str], docs: Sequence[str]
    ) -> ASGIApp:
        """Wrap an application in CORS and in the check of the token.

        Args:
            app: the application.
            methods: the HTTP methods that CORS allows.
            headers: the request headers that CORS allows.
            docs: the paths of the documentation page, which asks its user for the token; empty without it.
        """
        # CORS is the outer layer, because it must answer a browser's preflight, which has no token.
        checked = functools.partial(self._authenticate, app, docs)
        return CORSMiddleware(checked, self._origins, methods, headers) if self._origins else checked

    def around(self, app: ASGIApp) -> ASGIApp:
        """Put one of the user's own applications behind the same checks. Its responses get no security headers."""
        checked = self._behind_token(app, ("*",), ("*",), docs=())

        async def guarded(scope: Scope, receive: Receive, send: Send) -> None:
            if scope["type"] == "lifespan":
                await app(scope, receive, send)
            elif scope["type"] == "websocket":
                await send({"type": "websocket.close"})  # The checks only cover HTTP, so WebSockets are refused.
            else:
                await self._pass_on(checked, scope, receive, send)

        return guarded

    def __call__(self, scope: Scope, receive: Receive, send: Send) -> Awaitable[None]:
        """Answer an HTTP request. Add the security headers to the response, and limit the time for sending it."""
        has_deadline = False  # Whether the deadline of a call limits the sending. If not, `send_in_time` does.

        def send_with_headers(message: Message) -> Awaitable[None]:
            nonlocal has_deadline
            if message["type"] == "http.response.start":
                # A 200 to a POST is always the result of a call, and is sent within that call's deadline. A result has
                # no security headers of its own, so all are added without a search. Other responses, such as the docs,
                # may have some of these headers, and only get the missing ones.
                has_deadline = scope["method"] == "POST" and message["status"] == 200
                present = message["headers"]
                if has_deadline:
                    message["headers"] = [*present, *_RESPONSE_HEADERS]
                else:
                    missing = [(name, value) for name, value in _RESPONSE_HEADERS if name not in dict(present)]
                    message["headers"] = [*present, *missing]
            return send(message) if has_deadline else send_in_time(send, message)

        return self._pass_on(self._app, scope, receive, send_with_headers)

    def _pass_on(self, app: ASGIApp, scope: Scope, receive: Receive, send: Send) -> Awaitable[None]:
        """Hide the credentials of a request from tracebacks, and pass it to ``app`` if its source is allowed."""
        if self._digest is not None or self._hidden:
            hide_authorization(scope, self._hidden)  # This only changes the repr of these headers, not their values.
        error = self._check_source(scope)
        if error is not None:
            return self._refusal(error)(scope, receive, send)
        return app(scope, receive, send)

    def _refusal(self, error: HttpError) -> ASGIApp:
        """Count a refused request, and return its response."""
        self._on_refusal(error.status)
        return error.response()

    def _check_source(self, scope: Scope) -> HttpError | None:
        """Return the error for a request whose address, ``Host`` or ``Origin`` is not allowed; otherwise None."""
        hosts = []
        origins = []
        is_forwarded = False
        for name, value in scope["headers"]:
            if name == b"host":
                hosts.append(value)
            elif name == b"origin":
                origins.append(value.decode("latin-1"))
            # The first letter is checked first, so that most headers skip the regular expression.
            elif name[:1] in b"fvxFVX" and _PROXY_HEADER.fullmatch(name):
                is_forwarded = True
        host = b",".join(hosts).decode("latin-1").lower()  # With several `Host` headers, this is not a valid name.
        if self._digest is None:  # The gateway has no token.
            if not self._is_open and not _is_local((scope.get("client") or ("",))[0]):
                return HttpError(Status.PERMISSION_DENIED, "without a token, the gateway only serves its own machine")
            if not self._is_open and is_forwarded:
                return HttpError(Status.PERMISSION_DENIED, "without a token, the gateway serves no clients of a proxy")
            if not is_own_host(host, self._hosts):
                return HttpError(Status.PERMISSION_DENIED, "the Host header names a host that is not listed")
        # A page may call the gateway if its origin is listed, or is the gateway itself, as for the documentation.
        for origin in origins:
            if origin not in self._origins and origin not in (f"http://{host}", f"https://{host}"):
                return HttpError(Status.PERMISSION_DENIED, "the origin of this page is not listed")
        return None

    def has_own_token(self, header: str) -> bool:
        """Return whether a word in the value of a header is the gateway's token, so that it must not be passed on."""
        # Repeated headers are joined with ", ", and that comma would otherwise count as a part of the word before it.
        return any(map(self._is_token, _TOKEN.findall(header.replace(", ", " "))))

    def _is_token(self, text: str) -> bool:
        return self._digest is not None and hmac.compare_digest(_digest(text.strip()), self._digest)

    def _is_authenticated(self, scope: Scope) -> bool:
        """Return whether a request has the token: in the token header if that is present, or else as a bearer token."""
        if self._token_header is not None and (values := header_values(scope, self._token_header)):
            return self._is_token(values[0])
        scheme, _, token = (header_values(scope, b"authorization") or [""])[0].partition(" ")
        return self._is_token(token) and scheme.lower() == "bearer"

    def _authenticate(
        self, app: ASGIApp, docs: Sequence[str], scope: Scope, receive: Receive, send: Send
    ) -> Awaitable[None]:
        """Pass a request to ``app`` if it has the token or needs none. Otherwise respond with 401."""
        if self._digest is not None and not self._is_authenticated(scope):
            challenge = {"www-authenticate": "Bearer"}
            error = HttpError(Status.UNAUTHENTICATED, "the token is missing or wrong", headers=challenge)
            refusal = self._refusal(error)  # This counts the refusal, even if the page is sent instead.
            is_page = scope["method"] == "GET" and own_path(scope) in docs
            # A browser cannot send a token when it opens the docs. So the page of the docs is the body of the 401, and
            # asks its user for the token.
            return (page(401, challenge) if is_page else refusal)(scope, receive, send)
        if permitted := scope.get("state", {}).get(PERMITTED):
            permitted.set()
        return app(scope, receive, send)


def _digest(token: str) -> bytes:
    """Hash a token, so that the time of a comparison does not reveal its length."""
    return hashlib.sha256(token.encode()).digest()


@functools.lru_cache(maxsize=256)
def _is_local(client: str) -> bool:
    """Return whether a client's IP address is a loopback address, including the form ``::ffff:127.0.0.1``."""
    try:
        address = ipaddress.ip_address(client)
    except ValueError:
        return False
    return (getattr(address, "ipv4_mapped", None) or address).is_loopback
