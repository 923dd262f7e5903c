"""``Gateway``, the ASGI application that turns each HTTP request into one RPC call.

A request first passes the request log (``_request_log.py``), and then the *guard* (``_access.py``), which checks its
token and its source. It is then routed here. A ``POST`` for an exposed method becomes an ``Exchange``
(``_exchange.py``), which makes the call and writes the response. A *worker* is a node that offers an exposed service,
and the ``Catalog`` knows which methods the workers have.

The rules of this file:

* A method that is not exposed gets the same response as a method that does not exist, so clients cannot discover it.
* Every request that passes the guard counts against ``max_requests`` until it has been answered.
"""

from __future__ import annotations

import re
import time
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Iterable
from contextlib import asynccontextmanager
from typing import Literal

from starlette.types import ASGIApp, Receive, Scope, Send

import rpcnet
from rpcnet._core.calls.call_meter import OTHER, CallMeter
from rpcnet._json.styles import Style
from rpcnet._util.checks import checked
from rpcnet._util.hidden import hides_variables
from rpcnet._util.log_text import field_text
from rpcnet._util.logs import request_fields
from rpcnet.errors import Status

from ._access import Guard, listed, own_path
from ._catalog import Catalog, Exposure
from ._docs import PATHS, response_for
from ._errors import HttpError, ResponseAborted, not_found, overloaded, public_error, to_json_bytes
from ._exchange import Backend, Exchange
from ._limits import GatewayLimits
from ._lingering import answer_and_linger, closes_after_a_body
from ._metadata import listed_headers, trace_headers
from ._openapi import openapi_document
from ._request_log import RequestLog, note_field
from ._requests import IncomingRequest
from ._responses import OutgoingResponse
from ._spool import Spools
from ._statistics import GatewayStatistics
from ._waiting import WaitingRoom

_MAX_COUNTED_METHODS = 1000
"""The most methods that get counters of their own. Any further method counts as ``OTHER``."""
_TRACE = "rpcnet.trace"
"""The key of the trace context in the scope of a request."""
_OK, _CANCELLED = Status.OK, Status.CANCELLED  # looking up the member of an enum is slow
_HEADER = re.compile(r"[a-z0-9_-]+")
_HEADER_RULE = "must be the name of a header, such as X-Request-Id"
_TOKEN_HEADER = re.compile(r"(?!(authorization|cookie|traceparent|tracestate)$)[a-z0-9_-]+")
_TOKEN_HEADER_RULE = "must be the name of a header without another use, such as X-Api-Key"  # noqa: S105 - a message


class Gateway:
    """An ASGI application that offers methods of a cluster as ``POST /Service/method``.

    It needs no code of the services, because it asks the workers for their schemas. It runs in asyncio, and answers
    503 outside of :meth:`serving`.

    Args:
        expose: what can be called: ``"Service"`` for all of its methods, or ``"Service.method"``.
        token: the bearer token that every request needs, at least 16 characters. Without a token, the gateway only
            serves clients on this machine, and no requests with the headers of a proxy.
        token_header: a header that may carry the bare token instead, so that ``headers`` can list ``Authorization``.
        no_token: serve clients on other machines without a token, for example behind a proxy that authenticates them.
        origins: the web pages that may call the gateway (CORS), such as ``"https://app.example.com"``.
        hosts: the gateway's host names besides ``localhost``; only checked if there is no token.
        headers: the request headers that handlers get as metadata, with their names in lower case.
        trace_context: whether a valid ``traceparent``, and its ``tracestate``, become metadata too.
        log_metadata: the request headers that become fields of the gateway's log records. If ``x-request-id`` is among
            them, the gateway generates an id for a request that has none, and returns the id in the response.
        access_log: whether to log each request to the logger ``rpcnet.access``.
        limits: what clients may use; default ``GatewayLimits()``.
        json_style: ``"fastapi"`` for the JSON that FastAPI has for the same models: aliases, and members of unions
            without their names. The default has the names of fields, and ``[name, value]``.
        wait_for_worker: seconds that a request waits if its service has no worker, or the gateway has no cluster yet.
            They count towards its time limit.

    Raises:
        ConfigError: an argument is wrong.
    """

    @hides_variables
    def __init__(
        self,
        expose: Iterable[str],
        *,
        token: str | None = None,
        token_header: str | None = None,
        no_token: bool = False,
        origins: Iterable[str] = (),
        hosts: Iterable[str] = (),
        headers: Iterable[str] = (),
        trace_context: bool = True,
        log_metadata: Iterable[str] = (),
        access_log: bool = False,
        limits: GatewayLimits | None = None,
        json_style: Literal["rpcnet", "fastapi"] = "rpcnet",
        wait_for_worker: float = 0.0,
    ) -> None:
        self._exposure = Exposure(expose)
        if json_style not in [style.value for style in Style]:
            raise rpcnet.ConfigError(f"json_style = {json_style!r}: must be 'rpcnet' or 'fastapi'")
        self._style = Style(json_style)
        # `listed` checks each name against a pattern, and raises a `ConfigError` with the rule if one does not match.
        self._headers = listed("header", headers, _HEADER, _HEADER_RULE)
        logged = listed("log_metadata", log_metadata, _HEADER, _HEADER_RULE)
        if token_header is not None:
            [token_header] = listed("token_header", [token_header], _TOKEN_HEADER, _TOKEN_HEADER_RULE)
            if token_header in logged:
                raise rpcnet.ConfigError(f"log_metadata: {token_header!r} has the token, which is never logged")
        self._token_header = token_header
        self._has_traces = checked("trace_context", trace_context, bool)
        # A request goes from `_log` through `_guarded` to `_guard`, which passes it to `_answer`.
        self._log = RequestLog(self._guarded, logged, has_access_log=checked("access_log", access_log, bool))
        self._backend = Backend(limits or GatewayLimits(), WaitingRoom(wait_for_worker))
        self._meter = CallMeter([OTHER], room=_MAX_COUNTED_METHODS)
        self._has_token = token is not None
        self._guard = Guard(
            self._answer,
            token=token,
            token_header=token_header,
            no_token=no_token,
            origins=origins,
            hosts=hosts,
            headers=self._headers,
            on_refusal=self._on_refusal,
        )
        self._running: set[Exchange] = set()
        self._spools = Spools()

    @asynccontextmanager
    async def serving(self, cluster: rpcnet.ClusterClient) -> AsyncGenerator[None]:
        """Send requests to a cluster while the block runs.

        Args:
            cluster: from ``rpcnet.ext.asyncio.connect_cluster``, or the ``client`` of a ``rpcnet.ext.asyncio.Node``.
                Its balancing, retries and middleware apply.

        Raises:
            RuntimeError: the gateway is already serving.
        """
        if self._backend.catalog is not None:
            raise RuntimeError("the gateway is already serving")
        catalog = self._backend.catalog = Catalog(cluster, self._exposure, self._style)
        try:
            # The waiting room follows the cluster, to wake the requests that wait for a worker when one appears.
            async with self._backend.waiting.following(cluster, catalog, lambda: self.statistics().waiting):
                yield
        finally:
            self._backend.catalog = None
            await catalog.aclose()

    def guard(self, app: ASGIApp) -> ASGIApp:
        """Return an ASGI application that passes on to ``app`` only the requests that this gateway would permit.

        It checks the token, the client's address, the host and the origin, and refuses WebSockets. The gateway's limits
        do not apply. Use it for routes of your own: ``app.mount("/v1", gateway.guard(routes))``.
        """
        return self._guard.around(app)

    def workers(self) -> dict[str, int]:
        """Return how many nodes offer each exposed service, for a check of readiness.

        The counts are 0 outside of :meth:`serving`. Without ``wait_for_worker``, they are also 0 once no node has been
        reachable for 10 seconds.
        """
        counts: Counter[str] = Counter()
        if (catalog := self._backend.catalog) is not None:
            # A gateway whose requests wait must keep getting requests, because they make an autoscaler start a node.
            may_wait = self._backend.waiting.seconds > 0
            if may_wait or not catalog.has_lost_cluster():
                counts.update(worker.service for worker in catalog.workers())
        return {service: counts[service] for service in sorted(self._exposure.services)}

    def statistics(self) -> GatewayStatistics:
        """Return the counters of the gateway."""
        waiting = Counter(exchange.awaited_service for exchange in self._running)
        client = None if self._backend.catalog is None else self._backend.catalog.client_statistics()
        return GatewayStatistics(
            requests=self._meter.calls(),
            running=len(self._running),
            waiting={service: waiting[service] for service in sorted(self._exposure.services)},
            shed=self._backend.shed,
            workers=self.workers(),
            avoided=() if client is None else client.avoided,
            spill_overs=0 if client is None else client.spill_overs,
        )

    def cancel_requests(self) -> None:
        """Cancel the calls in progress, at the end of a drain. Their clients get 503, or a stream that fails."""
        for exchange in self._running:
            exchange.interrupt(HttpError(Status.UNAVAILABLE, "the gateway is shutting down"))

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Answer a request."""
        if scope["type"] == "websocket":
            await send({"type": "websocket.close"})
        elif scope["type"] == "http":
            trace = scope[_TRACE] = trace_headers(scope) if self._has_traces else {}
            if trace or self._log.is_enabled:
                await self._log.answer(scope, receive, send, trace)
            else:  # There is nothing to log, and no trace context for the log's fields, so the log is skipped.
                await self._guarded(scope, receive, send)

    def _guarded(self, scope: Scope, receive: Receive, send: Send) -> Awaitable[None]:
        """Pass a request to the guard, which calls :meth:`_answer` if it permits the request."""
        # If the connection closes while the body is still arriving, the client may never see an early answer, such as
        # a 401. So `answer_and_linger` reads the rest of the body first.
        if closes_after_a_body(scope):
            return answer_and_linger(self._guard, scope, receive, send)
        return self._guard(scope, receive, send)

    def _on_refusal(self, status: Status) -> None:
        """Count and log a request that the guard has refused."""
        self._meter.end(OTHER, 0.0, status)
        note_field("status", status.name)

    async def _answer(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Answer a request that has passed the guard, turn any error into a response, and count the request."""
        request = IncomingRequest(scope, receive, self._backend.limits)
        response = OutgoingResponse(scope, send, self._spools)
        exchange = Exchange(self._backend, request, response)
        status = _CANCELLED  # It stays so after a disconnect, a cancellation or an aborted response.
        self._running.add(exchange)
        try:
            await self._route(scope, exchange)
            if not exchange.has_disconnected:
                status = _OK
        except ResponseAborted:  # It must reach the ASGI server, which then closes the connection.
            raise
        except Exception as error:  # noqa: BLE001 - the client gets an answer in any case
            # The name `error` is reused, because Python deletes it after this block. Any other variable would keep the
            # exception, whose traceback refers to this frame, and so form a reference cycle.
            error = public_error(error, scope["path"])
            status = error.status
            if response.content_type is None:  # The response has not started yet.
                await error.response()(scope, receive, send)
            else:
                await response.send_late_error(error)
        finally:
            self._running.remove(exchange)
            self._meter.end(exchange.method_name, time.monotonic() - exchange.started_at, status)
            if status is not _OK:
                note_field("status", status.name)

    def _route(self, scope: Scope, exchange: Exchange) -> Awaitable[None]:
        """Choose between a call and a page, and return the coroutine that answers the request.

        Like ``_guarded``, this is not an ``async def``, which saves one coroutine for each request.
        """
        if len(self._running) > (limit := self._backend.limits.max_requests):  # `_running` includes this request.
            self._backend.shed += 1
            raise overloaded(f"the gateway is at its limit of {limit} requests in progress")
        path = own_path(scope)  # The path without the prefix under which the gateway is mounted.
        service, _, name = path.removeprefix("/").partition("/")
        is_method = name.isidentifier() and self._exposure.includes(service, name)
        if not is_method or scope["method"] != "POST":
            return self._send_page(scope, path, exchange.response, is_method=is_method)
        if (fields := request_fields.get()) is not None:  # The fields for the log records of this request, if any.
            fields["method"] = field_text(f"{service}.{name}")
        return exchange.call(service, name, self._metadata(scope) if self._headers else scope[_TRACE])

    def _metadata(self, scope: Scope) -> dict[str, str]:
        """Return the metadata for the call of a request: its trace context, and the headers in ``headers``.

        ``Authorization`` is left out if it has the gateway's own token.
        """
        return {**scope[_TRACE], **listed_headers(scope, self._headers, self._guard.has_own_token)}

    async def _send_page(self, scope: Scope, path: str, response: OutgoingResponse, *, is_method: bool) -> None:
        """Answer a request that is not a call. ``is_method`` says whether its path names an exposed method."""
        if path in PATHS and scope["method"] == "GET":  # The documentation page, or one of its files.
            await response.send_whole(await response_for(path))
        elif path == "/openapi.json" and scope["method"] == "GET":
            methods = await self._backend.require_catalog().newest()
            root = scope.get("root_path", "")
            document = openapi_document(
                methods, root, self._headers, has_token=self._has_token, token_header=self._token_header
            )
            await response.send_json(to_json_bytes(document))
        elif is_method or path == "/openapi.json":
            allowed = "POST" if is_method else "GET"
            raise HttpError(Status.UNIMPLEMENTED, f"the HTTP method must be {allowed}", 405, {"allow": allowed})
        else:
            raise not_found()
