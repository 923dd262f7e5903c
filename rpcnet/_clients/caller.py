"""Calls of every shape, with retries, on peers that a subclass chooses.

The rules of this file:

* A :class:`Target` describes what is called, and is fixed when a stub is made. A subclass chooses the peer.
* An attempt is only retried if it cannot have run, or may run twice: see :class:`RetryPolicy`. All attempts share one
  deadline: that of the caller or of the call that the caller serves, whichever is earlier.
* A peer with an incompatible version of the method is skipped before anything is sent. That does not count as an
  attempt: there is no pause, no failure is counted, and it also applies to methods that are not idempotent.
* A streaming call is retried until a server has accepted it; no request is taken from the caller before that.
* Counts are exact: an attempt is active from the moment its peer is chosen until it ends, in whatever way.
* An error names every node on its path; a declared error is raised as its own class.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import AsyncIterable, Awaitable, Callable, Coroutine, Iterable
from contextlib import suppress
from random import Random
from typing import Any, Generic, NoReturn, TypeVar, cast

import trio
from trio.lowlevel import current_task

from rpcnet._core.balancing.resilience import RetryBudget, RetryPolicy, RetryState
from rpcnet._core.bulky import BULKY_BYTES, Bulky
from rpcnet._core.calls.bodies import MethodEntry, join_metadata
from rpcnet._core.calls.framing import CALL, FrameKind, timeout_to_wire
from rpcnet._net.endpoint import Endpoint
from rpcnet._net.rpc.client_session import ClientSession
from rpcnet._net.rpc.codec_threads import decoded, encode_in_thread, encoded
from rpcnet._net.rpc.early import EarlyDataLost
from rpcnet._net.rpc.pending_call import PendingCall, Waiter
from rpcnet._net.rpc.stream_values import send_values
from rpcnet._util.bounded_dict import BoundedDict
from rpcnet._util.context import served_call
from rpcnet._util.middleware import Middleware, check_middleware
from rpcnet._util.threads import check_run, task_and_deadline
from rpcnet.errors import (
    ApplicationError,
    DeadlineExceeded,
    Hop,
    Internal,
    InvalidArgument,
    NoWorkers,
    RpcNetError,
    StatusError,
    Unavailable,
)

from .contracts import Incompatible, compare_contracts, explain_refusal, is_compatible, method_entry
from .targets import Attempt, OpenCall, Peer, Request, Route, Target, status_of, time_left

T = TypeVar("T")
P = TypeVar("P", bound=Peer)
_NEVER = float("inf")
_MAX_ROUTES = 1024


class Caller(ABC, Generic[P]):
    """Calls methods on peers that a subclass chooses.

    Args:
        endpoint: owns the connections.
        retry: when a failed attempt is retried.
        rng: for the pauses between attempts.
        middleware: runs around every call, the outermost first.
    """

    def __init__(
        self, endpoint: Endpoint, retry: RetryPolicy, rng: Random, middleware: Iterable[Middleware[Any]] = ()
    ) -> None:
        self.middleware: tuple[Middleware[Any], ...] = check_middleware(middleware)
        """Runs around every call of a stub, the outermost first."""
        self._endpoint = endpoint
        self.thread: int = endpoint.pump.thread
        """The thread of the Trio run that the caller belongs to."""
        self._sessions = endpoint.sessions_in_use
        self._retry = retry
        self._budget = RetryBudget(retry)
        self._rng = rng
        self._calls = self._retries = self._failures = self._cold = 0
        self._idempotent: dict[tuple[str, str], bool] = {}
        # The routes of targets with a single suitable peer; valid while there are no later workers than these.
        self._routes: BoundedDict[Target, Route[P]] = BoundedDict(_MAX_ROUTES)
        self._workers: object = None
        self._latest_workers: Callable[[], object] = type(None)  # always returns None

    @property
    def name(self) -> str:
        """The name of this side of the calls."""
        return self._endpoint.name

    # --- implemented by subclasses

    @abstractmethod
    def _select(self, target: Target, body: bytes, state: RetryState | None = None) -> P | None:
        """Return the peer for a call with these encoded arguments; None if there is no suitable one."""

    @abstractmethod
    async def _wait_for_peer(self, target: Target, body: bytes) -> P:
        """Wait for a suitable peer, for as long as the target allows.

        Raises:
            NoWorkers: there is still none.
        """

    async def _compatible_peer(self, request: Request, peer: P, refusal: Incompatible) -> P | None:
        """Return another peer instead of one with an incompatible version; None if there is no choice.

        Raises:
            NoWorkers: no peer has a compatible version.
        """
        return None

    @abstractmethod
    def _begin(self, peer: P) -> None:
        """Count the start of an attempt on a peer."""

    @abstractmethod
    def _end(self, peer: P, error: StatusError | None) -> None:
        """Count the end of an attempt, with its error or None for a result."""

    # --- unary calls

    def unary(self, target: Target) -> Callable[..., Coroutine[Any, Any, object]]:
        """Return a function that calls a unary method, given the target and the arguments."""
        return self.call

    async def call(self, target: Target, /, *args: object, **kwargs: object) -> object:
        """Call a unary method. A checkpoint."""
        try:
            body = target.codec.encode_arguments(args, kwargs, False)  # noqa: FBT003 - may_block; this is faster
        except Bulky:
            body = await encode_in_thread(target.codec.encode_arguments, args, kwargs)
        sent = self.send_now(target, body)
        if not isinstance(sent, Waiter):
            return await sent
        try:
            result = await sent.wait()
        except BaseException as error:
            retry = self.end_failed(target, sent, error)
            if retry is None:
                raise
            return await retry
        self._end(sent.peer, None)
        if len(result) > BULKY_BYTES:
            return await decoded(target.codec.decode_result, result)
        return target.codec.decode_result(result)

    async def call_encoded(self, target: Target, body: bytes) -> object:
        """Call a unary method whose arguments are already encoded. A checkpoint."""
        deadline = self.deadline()
        return await self._call_soon(target, await self._admit(target, body, deadline), body, deadline)

    def send_now(self, target: Target, body: bytes) -> Waiter | Coroutine[Any, Any, object]:
        """Send a unary call without waiting for anything; if that is impossible, return a coroutine that makes it."""
        waiter = Waiter()
        waiter.task, deadline = task_and_deadline(self.thread)
        served = served_call.get()
        if served is not None and served.deadline < deadline:
            deadline = served.deadline
        timeout = 0 if deadline == _NEVER else time_left(deadline)
        if timeout < 0:
            return self._raise_deadline_passed(target)
        self._calls += 1
        if not self._budget.is_full:
            self._budget.deposit()
        route = self._routes.get(target)
        if (
            route is not None
            and (session := self._sessions.get(route.key)) is not None
            and session.methods is route.methods
            and session.is_open
            and not session.is_draining
            and self._latest_workers() is self._workers
        ):
            peer, number = route.peer, route.number
        else:
            chosen = self._select(target, body)
            found = None if chosen is None else self._find_method(target, chosen, body)
            if chosen is None or found is None:
                return self._call_soon(target, chosen, body, deadline)
            peer, (session, number) = chosen, found
        if not session.takes(body):
            return self._call_soon(target, peer, body, deadline)
        waiter.session, waiter.peer, waiter.request, waiter.deadline = session, peer, body, deadline
        self._begin(peer)
        try:
            session.send_call(waiter, CALL, number, body, timeout)
        except RpcNetError as error:
            retry = self.end_failed(target, waiter, error)
            if retry is None:
                raise
            return retry
        return waiter

    def _find_method(self, target: Target, peer: P, body: bytes) -> tuple[ClientSession, int] | None:
        """Return the session and the number of a method; None if a call cannot be sent at once."""
        session = self._endpoint.session(peer.address, peer.name)
        if session is None:
            return None
        method = session.methods.get(target.name)
        if method is None or method.schema != target.plain_schema:
            method = self._method_to_send(session, target, body)
            return None if method is None else (session, method.number)
        route = self._routes.get(target)
        if route is not None and route.peer is peer:
            route.methods, route.number = session.methods, method.number
        return session, method.number

    async def _call_soon(self, target: Target, peer: P | None, body: bytes, deadline: float) -> object:
        """Make a call that has to wait for something before it can be sent."""
        if peer is None:
            peer = await self._wait_for_first_peer(target, body)
        try:
            result = await self._attempt(target, peer, body, deadline)
        except StatusError as error:
            return await self.retry(target, peer, error, body, deadline)
        except RpcNetError:
            self._failures += 1
            raise
        return await decoded(target.codec.decode_result, result)

    def end_failed(self, target: Target, sent: Waiter, error: BaseException) -> Coroutine[Any, Any, object] | None:
        """Count the end of an attempt that failed; return a coroutine that retries the call, or None to raise."""
        self._end(sent.peer, status_of(error, sent.deadline))
        if isinstance(error, StatusError):
            return self.retry(target, sent.peer, error, sent.request, sent.deadline)
        sent.send_cancel()
        self._failures += isinstance(error, RpcNetError)
        return None

    async def retry(self, target: Target, peer: P, error: StatusError, body: bytes, deadline: float) -> object:
        """Retry a unary call after its first attempt has failed, as far as the policy allows. A checkpoint."""
        request = self._request(target, body, deadline)
        result = await self._repeat(request, peer, error, lambda peer: self._attempt(target, peer, body, deadline))
        return await decoded(target.codec.decode_result, result)

    async def _attempt(self, target: Target, peer: P, body: bytes, deadline: float) -> bytes:
        self._begin(peer)
        failed = None
        try:
            return await self._with_watchers(self._connect_and_call, target, peer, body, deadline)
        except BaseException as error:
            failed = status_of(error, deadline)
            raise
        finally:
            self._end(peer, failed)
            del failed

    async def _with_watchers(
        self,
        attempt: Callable[[Target, P, bytes, float], Awaitable[T]],
        target: Target,
        peer: P,
        body: bytes,
        deadline: float,
    ) -> T:
        """Make an attempt, and notify those that watch the attempts of this call."""
        if target.on_attempt is None:
            return await attempt(target, peer, body, deadline)
        target, on_end = target.on_attempt(target, peer)
        ended_with: BaseException | None = None
        try:
            return await attempt(target, peer, body, deadline)
        except BaseException as error:
            ended_with = error.answer if isinstance(error, Incompatible) else error
            raise
        finally:
            on_end(ended_with)
            del ended_with

    async def _connect_and_call(self, target: Target, peer: P, body: bytes, deadline: float) -> bytes:
        """Call when something must be done or awaited before the call can be sent."""
        self._cold += self._endpoint.session(peer.address, peer.name) is None
        if target.idempotent:
            session = await self._endpoint.connect(peer.address, peer.name, is_early=True)
            is_early = session.is_early
            try:
                return await self._call_on(session, target, body, deadline)
            except EarlyDataLost:
                pass  # retry once in the normal way
            except Incompatible:
                if not is_early:
                    raise
                # The description came from an earlier process; the current one may have another version.
        session = await self._endpoint.connect(peer.address, peer.name)
        return await self._call_on(session, target, body, deadline)

    async def _call_on(self, session: ClientSession, target: Target, body: bytes, deadline: float) -> bytes:
        frame = await self._frame(session, target, body, deadline)
        return await session.call(*frame, even_draining=target.is_builtin)

    # --- unary calls without a task of their own

    def choose(self, target: Target, body: bytes) -> P | None:
        """Count a new call and return its peer; None if there is currently none, in which case use :meth:`call`."""
        peer = self._select(target, body)
        if peer is not None:
            self._calls += 1
            if not self._budget.is_full:
                self._budget.deposit()
        return peer

    async def call_on(self, target: Target, peer: P, body: bytes, deadline: float) -> object:
        """Make a unary call whose first attempt is on the peer from :meth:`choose`. A checkpoint."""
        if deadline <= trio.current_time():
            await self._raise_deadline_passed(target)
        return await self._call_soon(target, peer, body, deadline)

    def begin(
        self,
        target: Target,
        peer: P,
        body: bytes,
        deadline: float,
        on_end: Callable[[PendingCall], None],
        *,
        about: object,
    ) -> PendingCall | None:
        """Start the first attempt of a unary call without a task if it can be sent immediately; otherwise return None.

        In that case, use :meth:`call_on`. The callback must lead to :meth:`finish` and, if the call has failed, to
        :meth:`retry`.

        Args:
            target: what to call.
            peer: the peer from :meth:`choose`.
            body: the encoded arguments.
            deadline: the result of :meth:`deadline`.
            on_end: called with the call when it has ended; see :class:`PendingCall`.
            about: stored with the call, for ``on_end``.
        """
        timeout = 0 if deadline == _NEVER else time_left(deadline)
        found = None if timeout < 0 else self._find_method(target, peer, body)
        if found is None or not found[0].takes(body):
            return None
        session, number = found
        self._begin(peer)
        call = PendingCall(session, current_task(), peer, on_end, about)
        try:  # noqa: SIM105 - this runs for every item of a scatter, and a context manager takes three calls
            session.send_call(call, CALL, number, body, timeout)
        except RpcNetError:
            pass  # it has already been reported
        return call

    def finish(self, call: PendingCall) -> None:
        """Count the end of an attempt that :meth:`begin` started."""
        if call.error is None:
            self._end(call.peer, None)
            return
        self._failures += not isinstance(call.error, StatusError)  # the others are retried
        self._end(call.peer, status_of(call.error))

    def give_up(self, call: PendingCall, deadline: float) -> None:
        """Cancel a call that :meth:`begin` started with that deadline, and count its end."""
        call.give_up()
        self._end(cast("P", call.peer), status_of(None, deadline))

    # --- streaming calls

    async def open(self, target: Target, body: bytes) -> OpenCall[P]:
        """Start a streaming call, and return when a server has accepted it. A checkpoint.

        The attempt counts as active until :meth:`close` is called.
        """
        deadline = self.deadline()
        peer = await self._admit(target, body, deadline)
        try:
            return await self._with_watchers(self._try_to_open, target, peer, body, deadline)
        except StatusError as error:
            request = self._request(target, body, deadline)
            return await self._repeat(
                request, peer, error, lambda peer: self._with_watchers(self._try_to_open, target, peer, body, deadline)
            )
        except RpcNetError:
            self._failures += 1
            raise

    async def _try_to_open(self, target: Target, peer: P, body: bytes, deadline: float) -> OpenCall[P]:
        self._begin(peer)
        self._cold += self._endpoint.session(peer.address, peer.name) is None
        try:
            session = await self._endpoint.connect(peer.address, peer.name)
            frame = await self._frame(session, target, body, deadline)
            stream = await session.open_call(*frame, even_draining=target.is_builtin)
            return OpenCall(peer, session, stream, target.shape.streams_requests, deadline)
        except BaseException as error:
            self._end(peer, status_of(error, deadline))
            raise

    def close(self, call: OpenCall[P], *, done: bool) -> None:
        """Release a streaming call; if it has not ended, it is cancelled on the server."""
        check_run(self.thread)
        status = None if done else status_of(call.stream.error, call.left_at)
        call.session.close_call(call.stream)
        self._failures += not done
        self._end(call.peer, status)

    async def send_all(self, target: Target, /, *args: object, **kwargs: object) -> object:
        """Call a method that takes a stream of requests and returns one result."""
        codec = target.codec
        args, rest, requests = codec.split_requests(args, kwargs)
        call = await self.open(target, await encoded(codec.encode_arguments, args, rest))
        done = False
        try:
            if requests is not None:
                await self.send_requests(target, call, requests)
            try:
                result = await call.stream.wait_end()
            except StatusError as error:
                raise self.explain(error, call.peer, target) from None
            done = True
        finally:
            self.close(call, done=done)
        return await decoded(codec.decode_result, result)

    async def send_requests(
        self, target: Target, call: OpenCall[P], requests: AsyncIterable[Any] | Iterable[Any]
    ) -> None:
        """Send a stream of requests, until it ends or the server has answered. A checkpoint if it waits.

        An error in the requests ends the call: the server gets its status, and the caller the original exception.
        """
        stream = call.stream
        with trio.CancelScope() as scope:
            stream.on_end = scope.cancel
            if stream.has_ended:
                scope.cancel()
            try:
                await send_values(stream, requests, target.codec.encode_request)
            except StatusError as error:
                stream.send_error(error)
                raise
            except Exception as error:
                stream.send_error(Internal(f"the stream of requests failed with {type(error).__name__}"))
                raise
            stream.send_end()
        stream.on_end = None

    # --- shared

    def deadline(self) -> float:
        """Return the deadline of a call that is made now: the caller's, or that of the call it serves.

        Raises:
            RuntimeError: the caller is in another thread, or in asyncio.
        """
        _, deadline = task_and_deadline(self.thread)
        served = served_call.get()
        return deadline if served is None else min(deadline, served.deadline)

    async def _admit(self, target: Target, body: bytes, deadline: float) -> P:
        """Count a new call, as ``call`` does, and return the peer; a checkpoint only if none is available yet."""
        if deadline <= trio.current_time():
            await self._raise_deadline_passed(target)
        self._calls += 1
        self._budget.deposit()
        peer = self._select(target, body)
        return await self._wait_for_first_peer(target, body) if peer is None else peer

    async def _raise_deadline_passed(self, target: Target) -> NoReturn:
        await trio.lowlevel.checkpoint()  # if the caller itself is cancelled, the cancellation is raised here
        self._failures += 1
        raise DeadlineExceeded(f"the deadline passed before {target.full_name} was called", never_ran=True)

    async def _wait_for_first_peer(self, target: Target, body: bytes) -> P:
        try:
            if self._endpoint.is_closed:
                raise Unavailable("the node or client has stopped; use it inside its block", never_ran=True)
            return await self._wait_for_peer(target, body)
        except RpcNetError:
            self._failures += 1
            raise

    async def _peer_for_retry(self, target: Target, body: bytes) -> P | None:
        """Wait for a peer on which to retry a call, if the caller waits for workers; None if none appears."""
        if target.wait_for_worker:
            with suppress(NoWorkers):
                return await self._wait_for_peer(target, body)
        return None

    def _method(self, session: ClientSession, target: Target, body: bytes) -> MethodEntry | None:
        """Return the server's description of a method; None if it must be asked whether the contract is compatible.

        Raises:
            Incompatible: the server does not accept this call.
        """
        method = method_entry(session, target)
        if target.idempotent is None:
            self._idempotent[target.name] = method.idempotent
        if method.schema != target.schema and target.schema and not is_compatible(session, target, method, body):
            return None
        return method

    def _method_to_send(self, session: ClientSession, target: Target, body: bytes) -> MethodEntry | None:
        """Return the server's description of a method; None if a call cannot be sent at once."""
        try:
            return self._method(session, target, body) if target.is_plain else None
        except Incompatible:
            return None

    async def _frame(
        self, session: ClientSession, target: Target, body: bytes, deadline: float
    ) -> tuple[FrameKind, int, bytes, int]:
        """Return the content of a CALL frame: its kind, the number of the method, the body, and the remaining time."""
        method = self._method(session, target, body)
        if method is None:
            method = method_entry(session, target)
            await compare_contracts(session, target, method, timeout_to_wire(deadline - trio.current_time()))
            is_compatible(session, target, method, body)
        kind = FrameKind.CALL
        if target.metadata:
            kind, body = FrameKind.CALL_WITH_METADATA, join_metadata(target.metadata, body)
        return kind, method.number, body, timeout_to_wire(deadline - trio.current_time())

    def _request(self, target: Target, body: bytes, deadline: float) -> Request:
        return Request(target, body, deadline, RetryState(self._retry, self._budget, target.wait_for_worker))

    async def _repeat(self, request: Request, peer: P, error: StatusError, attempt: Attempt[P, T]) -> T:
        """Retry a call after a failed attempt, and count the call as failed if that does not help."""
        try:
            return await self._try_others(request, peer, error, attempt)
        except RpcNetError:
            self._failures += 1
            raise

    async def _try_others(self, request: Request, peer: P, error: StatusError, attempt: Attempt[P, T]) -> T:
        """Retry after a failed attempt, as far as the policy allows, or raise its error."""
        target, failed = request.target, None
        while True:
            request.state.avoid(peer.id)
            if target.contract is None and isinstance(error, InvalidArgument) and error.never_ran:
                error = await self._explain_refusal(request, peer, error)
            if isinstance(error, Incompatible):
                chosen = await self._replace_incompatible(request, peer, error, failed)
            else:
                request.failed.add(self._name_of(peer), error)
                chosen, failed = await self._next_peer(request, error), (error, peer)
                self._retries += chosen is not None
            if chosen is None:
                raise request.failed.add_note_to(self.explain(*(failed or (error, peer)), target)) from None
            peer = chosen
            try:
                return await attempt(peer)
            except StatusError as next_error:
                error = next_error

    async def _next_peer(self, request: Request, error: StatusError) -> P | None:
        """Wait for the time of the next attempt, and return its peer; None if there is no further attempt."""
        target, deadline, state = request.target, request.deadline, request.state
        if isinstance(error, DeadlineExceeded) and trio.current_time() >= deadline:
            await trio.lowlevel.checkpoint()  # if the caller's own deadline has passed, the cancellation is raised here
        now, idempotent = trio.current_time(), self._may_run_twice(target)
        delay = state.on_failure(error, idempotent=idempotent, rng=self._rng, now=now, deadline=deadline)
        if delay is None:
            return None
        await trio.sleep(delay)
        return self._select(target, request.body, state) or await self._peer_for_retry(target, request.body)

    async def _replace_incompatible(
        self, request: Request, peer: P, refusal: Incompatible, failed: tuple[StatusError, P] | None
    ) -> P | None:
        """Return another peer instead of one with an incompatible version; None if there is no choice."""
        if trio.current_time() >= request.deadline:
            name = request.target.full_name
            raise DeadlineExceeded(f"the deadline passed before {name} was called", never_ran=True)
        try:
            return await self._compatible_peer(request, peer, refusal)
        except NoWorkers:
            if failed is None:
                raise
            return None  # the error of an earlier attempt says more

    async def _explain_refusal(self, request: Request, peer: P, error: StatusError) -> StatusError:
        """Return why a peer rejected the arguments of a call without a contract: its version may be incompatible."""
        session = self._endpoint.session(peer.address, peer.name)
        if session is None or error.is_local:
            return error
        timeout = timeout_to_wire(request.deadline - trio.current_time())
        with suppress(StatusError, ValueError):  # the original error is good enough
            return await explain_refusal(session, request.target, request.body, error, timeout)
        return error

    def _may_run_twice(self, target: Target) -> bool:
        """Return whether a method may run twice, according to the contract or, without one, to a server."""
        return self._idempotent.get(target.name, False) if target.idempotent is None else target.idempotent

    def explain(self, error: StatusError, peer: P, target: Target) -> StatusError:
        """Return the error for the caller: with the called node at the start of the path, and in its declared class."""
        if isinstance(error, Incompatible):
            error = error.answer
        fields = error.wire_fields
        known = None if fields is None else target.codec.decode_application_error(*fields, error.message)
        answer = known or error
        if fields is not None and not isinstance(error, ApplicationError):
            error.wire_fields = None
        answer.call_id = error.call_id
        if not error.never_ran:
            is_passed_on = any(hop.call_id == error.call_id for hop in error.hops)
            hop = Hop(self._name_of(peer), target.full_name, None if is_passed_on else error.call_id)
            answer.hops = (hop, *error.hops)
        if error.remote_traceback is not None:
            answer.remote_traceback = error.remote_traceback
            answer.add_note(f"Traceback on {self._name_of(peer)}:\n{error.remote_traceback}")
        return answer

    def _name_of(self, peer: P) -> str:
        """Return the name of a peer: the expected one, the one that it proved, or its address."""
        session = None if peer.name else self._endpoint.session(peer.address, peer.name)
        return peer.name or (session.peer_name if session is not None else None) or peer.address
