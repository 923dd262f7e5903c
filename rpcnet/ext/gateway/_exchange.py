"""One request for an exposed method, from its arguments to the end of its response.

The rules of this file:

* A request goes to the newest version of its method that accepts the arguments.
* The time limit covers the whole request, and is the deadline of the call. A client can shorten it, but not extend it.
* A request is only tried again if its call never ran, and nothing of its stream was taken.
* When the client disconnects, the call is cancelled.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import defaultdict
from collections.abc import Mapping
from typing import Any

import attrs

import rpcnet
import rpcnet.ext.asyncio
from rpcnet._core.calls.call_meter import OTHER
from rpcnet._json.invalid import InvalidInput
from rpcnet.errors import Status
from rpcnet.service import Shape

from ._catalog import Catalog
from ._errors import HttpError, not_found, overloaded
from ._limits import GatewayLimits
from ._methods import Method
from ._requests import IncomingRequest
from ._responses import OutgoingResponse
from ._shedding import Shedder
from ._waiting import WaitingRoom

_UNARY = Shape.UNARY  # looking up the member of an enum is slow
_CLOCK_TOLERANCE = 0.1
"""Seconds by which a node may notice a deadline before the gateway does."""


@attrs.define(eq=False)
class Backend:
    """What all exchanges of a gateway share."""

    limits: GatewayLimits
    waiting: WaitingRoom
    catalog: Catalog | None = None
    """None while the gateway has no cluster."""
    shedders: defaultdict[str, Shedder] = attrs.field(factory=lambda: defaultdict(Shedder))
    """By the name of a method that exists."""
    shed: int = 0

    def require_catalog(self) -> Catalog:
        """Return the catalog, or raise ``Unavailable``."""
        if self.catalog is None:
            message = "the gateway has no cluster yet; if it is mounted, enter gateway.serving(cluster)"
            raise rpcnet.Unavailable(message, never_ran=True)
        return self.catalog


class Exchange:
    """One request and its response."""

    def __init__(self, backend: Backend, request: IncomingRequest, response: OutgoingResponse) -> None:
        self._backend = backend
        self.request = request
        self.response = response
        self.started_at = time.monotonic()
        self.method_name = OTHER
        """The full name of the method, once it is known to exist."""
        self.has_disconnected = False
        self._interruption: asyncio.Timeout | None = None
        self._reason: HttpError | None = None
        self._allowed = math.inf
        """The seconds that the client allows."""
        self._limit = "timeout"
        """The field of ``GatewayLimits`` that applies."""

    async def call(self, service: str, name: str, metadata: Mapping[str, str]) -> None:
        """Answer the request with a call, unless the client disconnects first."""
        self._allowed = self.request.timeout()
        try:
            async with asyncio.timeout(None) as interruption:
                self._interruption = interruption
                self.request.start_watching(self._on_disconnect)
                try:
                    await self._wait_for_worker(service, name, metadata)
                finally:
                    self._interruption = None
                    self.request.stop_watching()
        except TimeoutError:
            if self._reason is not None:
                raise self._reason from None
            if not interruption.expired():
                raise self._deadline_error() from None
        except rpcnet.DeadlineExceeded:
            if self._remaining() < _CLOCK_TOLERANCE:
                raise self._deadline_error() from None
            raise

    def interrupt(self, reason: HttpError | None) -> None:
        """Cancel the call, if there is one, and answer with an error; None if nobody would read it."""
        interruption, self._interruption = self._interruption, None
        if interruption is not None:
            self._reason = reason
            interruption.reschedule(0)

    def _on_disconnect(self) -> None:
        if self._interruption is not None and not self.response.is_complete:
            self.has_disconnected = True
            self.interrupt(None)

    def _remaining(self) -> float:
        limit: float = getattr(self._backend.limits, self._limit)
        return self.started_at + min(self._allowed, limit) - time.monotonic()

    def _deadline_error(self) -> HttpError:
        limit = getattr(self._backend.limits, self._limit)
        cause = f": the gateway's {self._limit} is {limit:g} s" if limit < self._allowed else ""
        return HttpError(Status.DEADLINE_EXCEEDED, f"the deadline has passed{cause}")

    async def _wait_for_worker(self, service: str, name: str, metadata: Mapping[str, str]) -> None:
        """Try until a worker takes the call, for as long as the request may wait."""
        waiting = self._backend.waiting
        while True:
            arrival = waiting.arrival
            try:
                await self._try_versions(service, name, metadata)
            except (rpcnet.NoWorkers, rpcnet.Unavailable) as error:
                seconds = self.started_at + waiting.seconds - time.monotonic()
                if seconds <= 0 or not (isinstance(error, rpcnet.NoWorkers) or self._may_repeat(error)):
                    raise
            else:
                return
            async with asyncio.timeout(self._remaining()):
                await waiting.wait(service, arrival, seconds)

    def _may_repeat(self, error: rpcnet.StatusError) -> bool:
        return error.never_ran and not self.request.is_stream_taken and self.response.content_type is None

    async def _try_versions(self, service: str, name: str, metadata: Mapping[str, str]) -> None:
        """Try the known versions, and then those of workers that have just joined."""
        catalog = self._backend.require_catalog()
        tried: list[Method] = []
        errors: list[Exception] = []
        for complete in (False, True):
            async with rpcnet.ext.asyncio.timeout(self._remaining()):
                versions = await catalog.versions(service, name, complete=complete)
            for method in versions:
                if method in tried:
                    continue
                tried.append(method)
                self.method_name = f"{service}.{name}"
                self._limit = "timeout" if method.shape is _UNARY else "stream_timeout"
                async with rpcnet.ext.asyncio.timeout(self._remaining()):
                    error = await self._try(method, metadata)
                if error is None:
                    return
                errors.append(error)
        unavailable = (error for error in errors if isinstance(error, rpcnet.NoWorkers))
        raise next(unavailable, errors[0] if errors else not_found())

    async def _try(self, method: Method, metadata: Mapping[str, str]) -> Exception | None:
        """Call one version. If it has not run, so that another version may be tried, return the reason."""
        try:
            args = await self.request.arguments(method)
        except InvalidInput as invalid:
            return invalid
        function = method.function(metadata)
        try:
            if method.shape is _UNARY:
                await self.response.send_result(method, await self._call_unless_overloaded(function, args))
            elif method.shape.streams_results:
                async with function(*args) as results:
                    await self.response.send_stream(method, results)
            else:
                await self.response.send_result(method, await function(*args))
        except rpcnet.NoWorkers as error:
            return error
        except rpcnet.ApplicationError as error:
            raise method.explained(error) from None
        except rpcnet.InvalidArgument as error:
            if not self._may_repeat(error):
                raise
            return error
        return None

    async def _call_unless_overloaded(self, function: Any, args: list[Any]) -> object:
        shedder, begun = self._backend.shedders[self.method_name], time.monotonic()
        if self._allowed == math.inf and shedder.refuses(begun):  # with a deadline, the node decides
            self._backend.shed += 1
            raise overloaded("the service is overloaded: its recent clients gave up before they were answered")
        ahead = shedder.begin()
        try:
            result = await function(*args)
        finally:
            shedder.end()
            now = time.monotonic()
            if self.has_disconnected:
                shedder.on_disconnect(ahead, now - begun, now)
        shedder.on_answer(ahead, now - begun, now)
        return result
