"""The ASGI application: turns each request into one call.

The rules of this file:

* A method that is not exposed gets the same answer as one that does not exist.
* A request goes to the newest version of its method that accepts the arguments.
* The time limit covers the whole request, and is the deadline of the call. A client can shorten it, but not extend it.
* When the client disconnects, the call is cancelled.
"""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from collections.abc import AsyncGenerator, Iterable, Mapping
from contextlib import asynccontextmanager
from typing import Any, Literal

from starlette.types import Receive, Scope, Send

import rpcnet
import rpcnet.ext.asyncio
from rpcnet._json.invalid import InvalidInput
from rpcnet._json.styles import Style
from rpcnet.errors import Status
from rpcnet.service import Shape

from ._access import Guard, listed
from ._catalog import Catalog, Exposure
from ._errors import HttpError, ResponseAborted, public_error, to_json_bytes
from ._limits import GatewayLimits
from ._methods import Method
from ._openapi import openapi_document
from ._requests import IncomingRequest, requested_timeout
from ._responses import OutgoingResponse
from ._spool import Spools

_HEADER = re.compile(r"[a-z0-9_-]+")


class Gateway:
    """An ASGI application that offers methods of a cluster as ``POST /Service/method``.

    It needs no code of the services, because it asks the workers for their schemas. It runs in asyncio, and answers
    503 outside of :meth:`serving`.

    Args:
        expose: what can be called: ``"Service"`` for all of its methods, or ``"Service.method"``.
        token: the bearer token that every request needs, at least 16 characters. Without one, the gateway only serves
            clients on this machine, and no requests with the headers of a proxy.
        no_token: serve clients on other machines without a token, for example behind a proxy that authenticates them.
        origins: the web pages that may call it, such as ``"https://app.example.com"``.
        hosts: its host names besides ``localhost``; only checked if there is no token.
        headers: the request headers that handlers get as metadata, with their names in lower case.
        limits: what clients may use; default ``GatewayLimits()``.
        json_style: ``"fastapi"`` for the JSON that FastAPI has for the same models: aliases, and members of unions
            without their names. The default has the names of fields, and ``[name, value]``.

    Raises:
        ConfigError: an argument is wrong.
    """

    def __init__(
        self,
        expose: Iterable[str],
        *,
        token: str | None = None,
        no_token: bool = False,
        origins: Iterable[str] = (),
        hosts: Iterable[str] = (),
        headers: Iterable[str] = (),
        limits: GatewayLimits | None = None,
        json_style: Literal["rpcnet", "fastapi"] = "rpcnet",
    ) -> None:
        self._exposure = Exposure(expose)
        if json_style not in [style.value for style in Style]:
            raise rpcnet.ConfigError(f"json_style = {json_style!r}: must be 'rpcnet' or 'fastapi'")
        self._style = Style(json_style)
        self._headers = listed("header", headers, _HEADER, "must be the name of a header, such as X-Request-Id")
        self._limits = limits or GatewayLimits()
        self._has_token = token is not None
        self._guard = Guard(
            self._answer, token=token, no_token=no_token, origins=origins, hosts=hosts, headers=self._headers
        )
        self._catalog: Catalog | None = None
        self._running = 0
        self._spools = Spools()

    @asynccontextmanager
    async def serving(self, cluster: rpcnet.ClusterClient) -> AsyncGenerator[None, None]:
        """Send requests to a cluster while the block runs.

        Args:
            cluster: from ``rpcnet.ext.asyncio.connect_cluster``, or the ``client`` of a ``rpcnet.ext.asyncio.Node``.
                Its balancing, retries and middleware apply.

        Raises:
            RuntimeError: the gateway is already serving.
        """
        if self._catalog is not None:
            raise RuntimeError("the gateway is already serving")
        catalog = self._catalog = Catalog(cluster, self._exposure, self._style)
        try:
            yield
        finally:
            self._catalog = None
            await catalog.aclose()

    def workers(self) -> dict[str, int]:
        """Return how many nodes offer each exposed service, for a check of readiness; 0 outside of :meth:`serving`."""
        found = () if self._catalog is None else self._catalog.workers()
        counts = Counter(worker.service for worker in found)
        return {service: counts[service] for service in sorted(self._exposure.services)}

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Answer a request."""
        if scope["type"] == "http":
            await self._guard(scope, receive, send)
        elif scope["type"] == "websocket":
            await send({"type": "websocket.close"})

    async def _answer(self, scope: Scope, receive: Receive, send: Send) -> None:
        request, response = IncomingRequest(scope, receive, self._limits), OutgoingResponse(scope, send, self._spools)
        self._running += 1
        try:
            if self._running > self._limits.max_requests:
                message = f"the gateway is at its limit of {self._limits.max_requests} requests in progress"
                raise HttpError(Status.RESOURCE_EXHAUSTED, message)  # noqa: TRY301 - answered like all other errors
            await self._route(scope, request, response)
        except ResponseAborted:
            raise
        except Exception as error:  # noqa: BLE001 - the client gets an answer in any case
            public = public_error(error, scope["path"])
            if response.content_type is None:
                await public.response()(scope, receive, send)
            else:
                await response.send_late_error(public)
        finally:
            self._running -= 1

    async def _route(self, scope: Scope, request: IncomingRequest, response: OutgoingResponse) -> None:
        root, catalog = scope.get("root_path", ""), self._catalog
        path = scope["path"].removeprefix(root) if scope["path"].startswith(f"{root}/") else scope["path"]
        service, _, name = path.removeprefix("/").partition("/")
        is_document = path == "/openapi.json"
        if not is_document and not (name.isidentifier() and self._exposure.includes(service, name)):
            raise _not_found()
        allowed = "GET" if is_document else "POST"
        if scope["method"] != allowed:
            raise HttpError(Status.UNIMPLEMENTED, f"the HTTP method must be {allowed}", 405, {"allow": allowed})
        if catalog is None:
            raise rpcnet.Unavailable("the gateway has no cluster yet; if it is mounted, enter gateway.serving(cluster)")
        if is_document:
            document = openapi_document(await catalog.newest(), root, self._headers, has_token=self._has_token)
            await response.send_json(to_json_bytes(document))
            return
        metadata = {name: ", ".join(values) for name in self._headers if (values := request.headers.getlist(name))}
        exchange = _Exchange(catalog, service, name, request=request, response=response, metadata=metadata)
        await exchange.run(self._limits)


def _not_found() -> HttpError:
    return HttpError(Status.UNIMPLEMENTED, "there is no such method; /openapi.json lists the methods", 404)


class _Exchange:
    """One request for an exposed method, from its arguments to the end of its response."""

    def __init__(
        self,
        catalog: Catalog,
        service: str,
        name: str,
        *,
        request: IncomingRequest,
        response: OutgoingResponse,
        metadata: Mapping[str, str],
    ) -> None:
        self._catalog = catalog
        self._service, self._name = service, name
        self._request = request
        self._response = response
        self._metadata = metadata
        self._loop = asyncio.get_running_loop()
        self._started_at = self._loop.time()

    async def run(self, limits: GatewayLimits) -> None:
        """Answer the request, unless the client disconnects first."""

        async def watch() -> None:
            try:
                await self._request.receive_all()
            finally:
                if not is_over:
                    connected.reschedule(0)

        is_over = False
        try:
            async with asyncio.timeout(None) as connected:
                watcher = asyncio.create_task(watch())
                try:
                    await self._try_versions(limits)
                finally:
                    is_over = True
                    watcher.cancel()
        except TimeoutError:
            if not connected.expired():
                raise HttpError(Status.DEADLINE_EXCEEDED, "the deadline has passed") from None

    async def _try_versions(self, limits: GatewayLimits) -> None:
        """Try the known versions, and then those of workers that have just joined."""
        allowed = requested_timeout(self._request.headers)
        tried: list[Method] = []
        errors: list[Exception] = []
        for complete in (False, True):
            async with asyncio.timeout(self._remaining(min(allowed, limits.timeout))):
                versions = await self._catalog.versions(self._service, self._name, complete=complete)
            for method in (method for method in versions if method not in tried):
                tried.append(method)
                limit = limits.timeout if method.shape is Shape.UNARY else limits.stream_timeout
                async with rpcnet.ext.asyncio.timeout(self._remaining(min(allowed, limit))):
                    error = await self._try(method)
                if error is None:
                    return
                errors.append(error)
        unavailable = (error for error in errors if isinstance(error, rpcnet.NoWorkers))
        raise next(unavailable, errors[0] if errors else _not_found())

    def _remaining(self, limit: float) -> float:
        return self._started_at + limit - self._loop.time()

    async def _try(self, method: Method) -> Exception | None:
        """Call one version. If nothing was sent, so that another version may be tried, return the reason."""
        try:
            args = await self._request.arguments(method)
        except InvalidInput as invalid:
            return invalid
        try:
            await self._call(method, args)
        except rpcnet.NoWorkers as error:
            return error
        except rpcnet.ApplicationError as error:
            raise method.explained(error) from None
        except rpcnet.InvalidArgument as error:
            if not error.never_ran or method.shape.streams_requests:
                raise
            return error
        return None

    async def _call(self, method: Method, args: list[Any]) -> None:
        function = method.function(self._metadata)
        if method.shape.streams_results:
            async with function(*args) as results:
                await self._response.send_stream(method, results)
        else:
            await self._response.send_result(method, await function(*args))
