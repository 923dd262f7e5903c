"""The web application of the dashboard: it serves the static page, and the data that the page fetches.

A *page* is the dashboard in one browser tab. It gets its data from ``/api/feed``, a stream of server-sent events: first
the complete state, and then the differences, a few times per second at most.

The rules of this file:

* Selectors, which are conditions on tags such as ``zone=eu``, are only evaluated here. The page sends their text to
  ``/api/select``.
* Nothing is queued for a page, so a page that is slow or gone costs no memory.
* The dashboard is read-only: the only methods are GET and HEAD.
* Without a token, the dashboard is only for this machine. But a foreign website in a local browser could still reach
  it, by making its own host name resolve to this machine (DNS rebinding). So the header ``Host`` of a request must be
  an IP address or ``localhost``.
* With a token, only requests that contain the token get data. A foreign website does not have it, so the host name does
  not matter then. The token is compared in constant time. It is never part of a URL, so it appears in no log.
* A content security policy makes sure that the page only loads content from this server, and only connects to it.
"""

from __future__ import annotations

import hmac
import json
from pathlib import Path
from typing import Any

import attrs
import trio
from starlette.applications import Starlette
from starlette.datastructures import Headers, MutableHeaders
from starlette.requests import Request
from starlette.responses import JSONResponse, PlainTextResponse, Response
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from rpcnet._builtin.event_forms import plain
from rpcnet._core.addresses import is_own_host
from rpcnet._net.environment import current_environment
from rpcnet.errors import ConfigError, RpcNetError
from rpcnet.selectors import Selector

from .board import Reader
from .watcher import Watcher

_ASSETS = Path(__file__).parent / "assets"
_PACE = 0.25
"""The least seconds between two messages to a page."""
_SILENCE = 1.0
"""Seconds without changes after which a page gets an empty message, which shows that the server is alive."""
_TIMEOUT = 5.0
"""Seconds that a member has to answer when a page asks for its details."""


def application(watcher: Watcher, token: str | None = None) -> ASGIApp:
    """Return the application for an ASGI server.

    Args:
        watcher: provides the data.
        token: the token that is required to read data; None to allow everyone on this machine.
    """
    api = _Api(watcher)
    routes = [
        Route("/api/feed", api.feed),
        Route("/api/select", api.select),
        Route("/api/members/{node_id}", api.member),
        Mount("/", StaticFiles(directory=_ASSETS, html=True)),
    ]
    return _Guard(Starlette(routes=routes), token)


@attrs.frozen(eq=False)
class _Api:
    """The handlers of the paths below ``/api/``."""

    watcher: Watcher

    async def feed(self, request: Request) -> Response:
        return _Feed(self.watcher)

    async def select(self, request: Request) -> Response:
        """Return the ids of the members whose tags match a selector."""
        try:
            selector = Selector.parse(request.query_params.get("where", ""))
        except ConfigError as error:
            return JSONResponse({"error": str(error)}, 400)
        members = self.watcher.board.members.items()
        return JSONResponse([node_id for node_id, member in members if selector.matches(member.record["tags"])])

    async def member(self, request: Request) -> Response:
        """Return the information of one node, including its counters."""
        node_id = request.path_params["node_id"]
        if node_id not in self.watcher.board.members:
            return JSONResponse({"error": "no such member is known"}, 404)
        try:
            with trio.fail_after(_TIMEOUT):
                report = await self.watcher.source.admin_of(node_id).info()
        except (RpcNetError, trio.TooSlowError) as error:
            return JSONResponse({"error": str(error) or "it does not answer"}, 504)
        return JSONResponse(attrs.asdict(report, value_serializer=lambda _, __, value: plain(value)))


class _Feed(Response):
    """A stream of differences, for as long as the page reads them."""

    media_type = "text/event-stream"

    def __init__(self, watcher: Watcher) -> None:
        super().__init__()
        del self.headers["content-length"]  # The response has no end.
        self._watcher = watcher

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        await send({"type": "http.response.start", "status": 200, "headers": self.raw_headers})
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._send_news, send)
            while (await receive())["type"] != "http.disconnect":
                pass
            nursery.cancel_scope.cancel()

    async def _send_news(self, send: Send) -> None:
        """Send the page what has changed on the *board*, which holds all the data, until cancelled."""
        reader = Reader(self._watcher.board)
        with self._watcher.viewer():  # While a page is open, the watcher polls the nodes more often.
            while True:
                news = reader.news(current_environment().wall_clock())
                await send({"type": "http.response.body", "body": _event(news), "more_body": True})
                await trio.sleep(_PACE)
                # Unless the board has changed during that pause, wait for a change. After `_SILENCE`, `news` returns
                # None, and the page gets an empty message.
                if not reader.is_behind:
                    with trio.move_on_after(_SILENCE):
                        await self._watcher.wait_changed()


def _event(news: dict[str, Any] | None) -> bytes:
    """Encode a server-sent event."""
    if news is None:
        return b": nothing new\n\n"  # A line that starts with a colon is a comment.
    return b"data: " + json.dumps(news, separators=(",", ":")).encode() + b"\n\n"


_POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
)
_HEADERS = {
    "content-security-policy": _POLICY,
    "cross-origin-opener-policy": "same-origin",
    "cross-origin-resource-policy": "same-origin",
    "referrer-policy": "no-referrer",
    "x-content-type-options": "nosniff",
    "cache-control": "no-cache",
}


class _Guard:
    """ASGI middleware that rejects forbidden requests, and adds the security headers to every response.

    Args:
        app: the application.
        token: the token that is required to read data; None to allow everyone on this machine.
    """

    def __init__(self, app: ASGIApp, token: str | None) -> None:
        self._app = app
        self._token = None if token is None else f"Bearer {token}".encode()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Answer a request, or reject it."""

        async def send_guarded(message: Message) -> None:
            if message["type"] == "http.response.start":
                MutableHeaders(scope=message).update(_HEADERS)
            await send(message)

        refusal = self._refusal(scope)
        responder = self._app if refusal is None else refusal  # A response is an ASGI application too.
        await responder(scope, receive, send_guarded)

    def _refusal(self, scope: Scope) -> PlainTextResponse | None:
        """Return the response that rejects a request; None if the request is allowed."""
        headers = Headers(scope=scope)
        if scope["method"] not in ("GET", "HEAD"):
            return PlainTextResponse("the dashboard is read only", 405, {"allow": "GET, HEAD"})
        if self._token is None:
            if not is_own_host(headers.get("host", "")):
                return PlainTextResponse("ask by address, or as localhost", 421)
        elif scope["path"].startswith("/api/"):  # The static files contain no data, and need no token.
            authorization = headers.get("authorization", "").encode("latin-1")
            if not hmac.compare_digest(authorization, self._token):
                return PlainTextResponse("the token is missing or wrong", 401, {"www-authenticate": "Bearer"})
        return None
