"""An *exchange* is one HTTP request for an exposed method, from its arguments to the end of its response.

In the ordinary case, an exchange reads the arguments, makes one RPC call, and sends the result. But the service may
have no *worker* at the moment, which is a node that offers it. And during an upgrade, the workers may have different
*versions* of the method; the ``Catalog`` lists them. So an :class:`Exchange` has these layers, from the outside in::

    call                handles the deadline, and interruptions by a disconnect or a shutdown
    _wait_for_worker    repeats the attempt while the service has no worker; only with `wait_for_worker`
    _try_versions       goes through the versions of the method
    _try                reads the arguments for one version, makes the call, and sends the response
    _try_own_workers    after a refusal, runs `_try` once more, only on the workers of that version

The rules of this file:

* A request goes to the newest version of its method that accepts the arguments.
* Its call may go to any worker with a compatible contract, or else the first upgraded node would get all the load. But
  a contract does not show everything that a node checks, such as the fields of a protobuf message. So if a node refuses
  the arguments, the call is repeated on the workers that have described this very version.
* The time limit covers the whole request, and is the deadline of the call. A client can shorten it, but not extend it.
* A request is only tried again if its call never ran, and nothing has been read from the stream that it uploads.
* When the client disconnects, the call is cancelled. Noticing a disconnect takes an extra task, which is expensive. So
  an exchange starts *unwatched*, and only gets that task if it lasts for ``WATCH_AFTER``.
* A request must be freed when it ends, without the garbage collector, because its body may be large. The traceback of
  an error refers to the frames that hold the body. So no variable or attribute keeps an error after it was raised.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any

import rpcnet
import rpcnet.ext.asyncio
from rpcnet._core.calls.call_meter import OTHER
from rpcnet._json.invalid import InvalidInput
from rpcnet.errors import Status
from rpcnet.services import Shape

from ._catalog import Catalog
from ._errors import HttpError, not_found, overloaded
from ._limits import GatewayLimits
from ._methods import Method
from ._requests import IncomingRequest
from ._responses import OutgoingResponse
from ._shedding import Shedder
from ._waiting import WaitingRoom

WATCH_AFTER = 0.05
"""Seconds after which a task watches for a disconnect. Most calls end sooner, and a task is expensive."""
_UNARY = Shape.UNARY  # looking up the member of an enum is slow
_CLOCK_TOLERANCE = 0.1
"""Seconds by which a node may notice a deadline before the gateway does."""


class Backend:
    """What all exchanges of a gateway share."""

    def __init__(self, limits: GatewayLimits, waiting: WaitingRoom) -> None:
        self.limits = limits
        self.waiting = waiting
        """Where requests wait for a worker. Its ``seconds`` is 0 if they must not wait."""
        self.catalog: Catalog | None = None
        """None while the gateway has no cluster."""
        self.shedders = defaultdict[str, Shedder](Shedder)
        """The load shedder of each method, by its full name. Only methods that exist get an entry."""
        self.shed = 0
        """How many requests were refused because of overload."""
        self.unwatched: set[Exchange] = set()
        """The running exchanges for which no task watches for a disconnect yet."""
        self._timer_loop: asyncio.AbstractEventLoop | None = None
        """The loop in which the timer of :meth:`watch_soon` is pending; None if it is not."""

    def require_catalog(self) -> Catalog:
        """Return the catalog, or raise ``Unavailable``."""
        if self.catalog is None:
            message = "the gateway has no cluster yet; if it is mounted, enter gateway.serving(cluster)"
            raise rpcnet.Unavailable(message, never_ran=True)
        return self.catalog

    def watch_soon(self, loop: asyncio.AbstractEventLoop) -> None:
        """Start the one timer that all unwatched exchanges share, unless it runs."""
        if self._timer_loop is not loop:
            self._timer_loop = loop
            loop.call_later(WATCH_AFTER, self._watch, loop)

    def _watch(self, loop: asyncio.AbstractEventLoop) -> None:
        """Start watching the exchanges that have lasted long enough."""
        self._timer_loop = None
        before = time.monotonic() - WATCH_AFTER
        # `start_watching` returns False while the exchange is waiting for its body, where it notices a disconnect by
        # itself. The exchange then stays in the set, and the next timer tries again.
        self.unwatched -= {
            exchange
            for exchange in self.unwatched
            if exchange.started_at <= before and exchange.request.start_watching()
        }
        if self.unwatched:
            self.watch_soon(loop)


class Exchange:
    """One request and its response.

    A disconnect or a shutdown *interrupts* an exchange in these steps:

    1. While :meth:`call` runs, ``_task`` is its task.
    2. :meth:`interrupt` cancels that task, and sets ``_is_interrupted`` and ``_reason``. It also clears ``_task``, so
       a second interruption does nothing. After a disconnect, ``has_disconnected`` is set, and ``_reason`` is None.
    3. :meth:`call` catches the cancellation, and undoes it. It raises ``_reason``, or returns if the client has gone.
    """

    method_name = OTHER
    """The full name of the method, for the statistics. It is ``OTHER`` until the method is known to exist."""
    has_disconnected = False
    _task: asyncio.Task[Any] | None = None
    """The task that makes the call, for as long as it can be interrupted."""
    _is_interrupted = False
    """Whether :meth:`interrupt` has cancelled that task. :meth:`call` must then undo the cancellation."""
    _reason: HttpError | None = None
    """The error with which an interrupted request is answered."""
    _allowed = math.inf
    """The client's own time limit in seconds; infinite if the client has named no deadline."""
    _has_streams = False
    """Whether the method that is being tried takes or returns a stream."""
    _awaited: str | None = None
    """The service for whose worker the request has begun to wait; None again once a new worker has appeared."""

    def __init__(self, backend: Backend, request: IncomingRequest, response: OutgoingResponse) -> None:
        self._backend = backend
        self.request = request
        self.response = response
        self.started_at = time.monotonic()

    @property
    def awaited_service(self) -> str | None:
        """The service for whose worker the request waits, if any. The gateway's statistics count these requests."""
        return self._awaited if self._is_untouched else None

    @property
    def _is_untouched(self) -> bool:
        """Whether the request could start again: nothing was read from its stream, and its response has not begun."""
        return not self.request.is_stream_taken and self.response.content_type is None

    async def call(self, service: str, name: str, metadata: Mapping[str, str]) -> None:
        """Answer the request with a call, unless the client disconnects first."""
        self._allowed = self.request.timeout()
        task: asyncio.Task[Any] = asyncio.current_task()  # type: ignore[assignment]
        self._task = task
        earlier_cancellations = task.cancelling()
        backend = self._backend
        self.request.on_disconnect = self._on_disconnect
        backend.unwatched.add(self)
        backend.watch_soon(task.get_loop())
        try:
            if backend.waiting.seconds:
                await self._wait_for_worker(service, name, metadata)
            else:
                await self._try_versions(service, name, metadata)
        except asyncio.CancelledError:
            # `interrupt` cancels the task exactly once. Any other cancellation comes from outside, and must propagate.
            is_from_outside = not self._is_interrupted or task.cancelling() > earlier_cancellations + 1
            if is_from_outside:
                raise
            if self._reason is not None:  # Without a reason, the client has gone, and there is nobody to answer.
                raise self._reason from None
        except (TimeoutError, rpcnet.DeadlineExceeded) as error:
            # `TimeoutError` comes from the time limits in this file, and `DeadlineExceeded` from the call. If the
            # request still has time, that error is about another deadline, such as that of a call by the handler.
            if isinstance(error, TimeoutError) or self._remaining() < _CLOCK_TOLERANCE:
                raise self._deadline_error() from None
            raise
        finally:
            if self._is_interrupted:
                task.uncancel()
            self._task = self._reason = None
            backend.unwatched.discard(self)
            self.request.stop_watching()

    def interrupt(self, reason: HttpError | None) -> None:
        """Cancel the call, if it is running, and answer with ``reason``. That is None if the client has gone."""
        task = self._task
        self._task = None
        if task is not None:
            self._is_interrupted = True
            self._reason = reason
            task.cancel()

    def _on_disconnect(self) -> None:
        if self._task is not None and not self.response.is_complete:
            self.has_disconnected = True
            self.interrupt(None)

    def _remaining(self) -> float:
        """Return the seconds that are left, under the gateway's limit and the client's."""
        limits = self._backend.limits
        limit = limits.stream_timeout if self._has_streams else limits.timeout
        return self.started_at + min(self._allowed, limit) - time.monotonic()

    def _deadline_error(self) -> HttpError:
        """Return the error for a request that has run out of time. It names the gateway's limit if that was shorter."""
        name = "stream_timeout" if self._has_streams else "timeout"
        limit = getattr(self._backend.limits, name)
        cause = f": the gateway's {name} is {limit:g} s" if limit < self._allowed else ""
        return HttpError(Status.DEADLINE_EXCEEDED, f"the deadline has passed{cause}")

    async def _wait_for_worker(self, service: str, name: str, metadata: Mapping[str, str]) -> None:
        """Try until a worker takes the call, for as long as the request may wait."""
        waiting = self._backend.waiting
        while True:
            arrival = waiting.arrival  # Take the event before the attempt, so that no new worker is missed.
            try:
                await self._try_versions(service, name, metadata)
            except (rpcnet.NoWorkers, rpcnet.Unavailable) as error:
                seconds = self.started_at + waiting.seconds - time.monotonic()
                if seconds <= 0:  # The request may not wait any longer.
                    raise
                is_safe_to_repeat = isinstance(error, rpcnet.NoWorkers) or self._may_repeat(error)
                if not is_safe_to_repeat:
                    raise
            else:
                return
            self._awaited = service
            async with asyncio.timeout(self._remaining()):
                await waiting.wait(arrival, seconds)
            # The event `arrival` is set if a new worker has appeared. Otherwise the next attempt can only dial a node
            # that is already known, and probably gone. So the statistics still count the request as waiting.
            if arrival.is_set():
                self._awaited = None

    def _may_repeat(self, error: rpcnet.StatusError) -> bool:
        """Return whether a failed call can safely be made again."""
        return error.never_ran and self._is_untouched

    async def _try_versions(self, service: str, name: str, metadata: Mapping[str, str]) -> None:
        """Try each version of the method once, in two passes, until a version takes the request.

        1. The versions that the catalog already knows. This pass only waits if the catalog knows no version.
        2. With ``complete``: the further versions that appear after waiting for new workers and renewed descriptions.
        """
        catalog = self._backend.require_catalog()
        errors: dict[Method, Exception] = {}  # The versions that were tried, and why each has not taken the request.
        try:
            for complete in (False, True):
                versions = [] if complete else catalog.known_versions(service, name)
                if not versions:
                    async with asyncio.timeout(self._remaining()):
                        versions = await catalog.versions(service, name, complete=complete)
                for method in versions:
                    if method in errors:  # This version has been tried already.
                        continue
                    self.method_name = f"{service}.{name}"
                    self._has_streams = method.shape is not _UNARY
                    # Unlike asyncio's own timeout, rpcnet's also sends the deadline to the node with the call.
                    async with rpcnet.ext.asyncio.timeout(self._remaining()):
                        await self._try(method, metadata, errors)
                    is_answered = method not in errors  # Otherwise `_try` has added the reason to `errors`.
                    if is_answered:
                        return
            # Prefer to raise `NoWorkers`, because a version without workers might have accepted the arguments. Without
            # such an error, all keys are False, so `max` returns the error of the first version that was tried.
            raise max(errors.values(), key=lambda error: isinstance(error, rpcnet.NoWorkers), default=not_found())
        finally:
            errors.clear()  # Their tracebacks refer to this dict, and the cycle would keep the body alive.

    async def _try(
        self,
        method: Method,
        metadata: Mapping[str, str],
        errors: dict[Method, Exception],
        excluded: Sequence[rpcnet.NodeInfo] = (),
    ) -> None:
        """Call one version. If it has not run, so that another version may be tried, add the reason to ``errors``.

        The call avoids the workers in ``excluded``.
        """
        try:
            args = await self.request.arguments(method)
        except InvalidInput as invalid:
            errors[method] = invalid
            return
        function = method.function(metadata, excluded)  # It makes the RPC call.
        try:
            if not self._has_streams:
                await self.response.send_result(method, await self._call_unless_overloaded(function, args))
            elif method.shape.streams_results:
                await self.response.send_stream(method, function(*args))
            else:
                await self.response.send_result(method, await function(*args))
        except rpcnet.NoWorkers as error:
            errors[method] = error
        except rpcnet.ApplicationError as error:  # An error that the method declares; the client gets its fields.
            raise method.explained(error) from None
        except rpcnet.InvalidArgument as error:
            if not self._may_repeat(error):
                # If the error is about an item of an uploaded stream, `with_line` names the line of that item.
                raise self.request.with_line(error) from None
            errors[method] = error  # The node has rejected the arguments, but another version may accept them.
            # A call with a key stays with the owner of that key, because only the owner has the key's state.
            if not excluded and method.description.key is None:
                await self._try_own_workers(method, metadata, errors)

    async def _try_own_workers(
        self, method: Method, metadata: Mapping[str, str], errors: dict[Method, Exception]
    ) -> None:
        """Repeat a refused call on the workers of its version, if the refusal may have come from another worker."""
        others = self._backend.require_catalog().other_workers(method)
        if not others:
            return
        refusal = errors.pop(method)
        try:
            await self._try(method, metadata, errors, others)
        except rpcnet.Unavailable as error:
            if not self._may_repeat(error):
                raise
            # In every upgrade, the last worker of a version stops. An invalid request must still get its 400 then.
            errors[method] = refusal

    async def _call_unless_overloaded(self, function: Callable[..., Awaitable[object]], args: list[Any]) -> object:
        """Make a call without streams, unless its client would give up before the answer.

        The ``Shedder`` decides that. It learns from each call how long the method takes, and how long clients wait.
        """
        shedder = self._backend.shedders[self.method_name]
        begun = time.monotonic()
        # If the client has named a deadline, the node sheds the load, and the gateway does not.
        if self._allowed == math.inf and shedder.refuses(begun):
            if not await self._passes_as_probe(shedder, begun):
                self._backend.shed += 1
                raise overloaded("the service is overloaded: its recent clients gave up before they were answered")
            begun = time.monotonic()
        ahead = shedder.begin()  # The number of calls of this method that are already running.
        try:
            result = await function(*args)
        finally:
            shedder.end()
            now = time.monotonic()
            if self.has_disconnected:  # The disconnect has cancelled the call, which shows how long the client waited.
                shedder.on_disconnect(ahead, now - begun, now)
        shedder.on_answer(ahead, now - begun, now)
        return result

    async def _passes_as_probe(self, shedder: Shedder, begun: float) -> bool:
        """Let a refused request wait here if the shedder picks it as a *probe*, to learn how patient its client is.

        Return True if the request was a probe, and may now make its call. For example, a probe that has waited for 4 s
        may do so if more than 2 s of its time are left. If the client leaves, the disconnect cancels this method.
        """
        # `start_probe` returns how long the probe should wait, or 0 if no probe is due.
        seconds = min(shedder.start_probe(begun), self._remaining() - _CLOCK_TOLERANCE)
        if seconds <= 0:
            return False
        try:
            await asyncio.sleep(seconds)
        finally:
            now = time.monotonic()
            shedder.end_probe(now - begun, now, has_left=self.has_disconnected)
        return self._remaining() > seconds / 2
