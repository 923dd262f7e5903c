"""The node's handlers for the methods of worker processes: they pass calls on without decoding them.

The rules of this file:

* A stream is accepted when the worker process has accepted it, so a call that goes to another worker process has lost
  no request.
* Each value is read only when the next hop has room for the one before, so back-pressure reaches from end to end.
* A worker process's error reaches the caller unchanged, with its fields, its traceback and whether a handler ran.
* A cancelled call counts as running until the worker process's handler has ended, as it does without worker processes.
  So does one that middleware has answered meanwhile.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any, TypeVar

import trio

from rpcnet._handlers.capture import Capture, Captured, EncodedResult, Encoding
from rpcnet._handlers.handlers import Invoke, Offload, Owner
from rpcnet._handlers.method_slots import Usage
from rpcnet._handlers.timeouts import HandlerTimeouts
from rpcnet._net.rpc.call_stream import CallStream
from rpcnet._net.rpc.server_session import IncomingCall
from rpcnet._net.rpc.stream_values import CHUNK
from rpcnet.errors import ResourceExhausted, RpcNetError, StatusError
from rpcnet.service import MethodDefinition, Shape

from .process import NotStarted, Route, SentCall
from .process_socket import CallHeader
from .supervisor import PoolSupervisor

T = TypeVar("T")
_plain = str.__str__
"""Returns the text of a subclass of ``str``, such as an enum among the node's own tags, as a plain ``str``."""


class _InProcess:
    """A unary call that was sent without a task; see ``Pending``."""

    __slots__ = ("_resume", "_sent")
    blocked_seconds = 0.0

    def __init__(self, sent: SentCall, resume: Callable[[SentCall], Coroutine[Any, Any, Captured[bytes]]]) -> None:
        self._sent = sent
        self._resume = resume

    def watch(self, on_change: Callable[[], None] | None) -> None:
        self._sent.response.on_end = on_change

    def take_outcome(self) -> bytes | None:
        response = self._sent.response
        return response.result if response.error is None else None

    def wait(self) -> Coroutine[Any, Any, Captured[bytes]]:
        return self._resume(self._sent)


class Forwarder:
    """Passes the calls of one method on to the worker processes of a pool.

    Args:
        pool: the worker processes.
        number: of the method in their table.
        method: the method.
        owner: knows the callers.
        place: where the method runs in them.
        timeouts: learns when the timeout of a handler begins there.
    """

    def __init__(
        self,
        pool: PoolSupervisor,
        number: int,
        method: MethodDefinition,
        owner: Owner,
        place: str,
        *,
        timeouts: HandlerTimeouts,
    ) -> None:
        self.pool = pool
        self._method = method
        self._owner = owner
        self._config = pool.config.rpc
        self.place = place
        self.n_processes = pool.settings.workers
        self._now = trio.lowlevel.current_clock().current_time
        self._route = Route(
            method.service_name,
            number,
            method,
            is_unary=method.shape is Shape.UNARY,
            uses_threads=place == "thread",
            start_timeout=timeouts.start,
        )

    def usage(self) -> Usage:
        """Return the state of the processes."""
        return self.pool.usage(self._route)

    def invoking(self, capture: Capture[T]) -> Invoke[T]:
        """Return a function that passes a call on in a task."""
        return lambda call, _: capture.awaited(self._forward, call, [call, None])

    def offloading(self, encoding: Encoding) -> Offload:
        """Return a function that passes a unary call on without a task, if a worker process is ready."""

        def resume(sent: SentCall) -> Coroutine[Any, Any, Captured[bytes]]:
            return encoding.awaited(self._forward, sent.call, [sent.call, sent])

        def offload(call: IncomingCall, _: list[object]) -> _InProcess | None:
            process = self.pool.choose_now(self._route, call)
            if process is None:
                return None
            sent = process.start_call(self._route, self._header, call, self._config.max_request_bytes)
            return None if sent is None else _InProcess(sent, resume)

        return offload

    async def _forward(self, call: IncomingCall, sent: SentCall | None) -> EncodedResult | None:
        while True:
            try:
                body = await self._finish(call, sent or await self._send(call))
            except NotStarted:
                sent = None
                await trio.lowlevel.checkpoint_if_cancelled()
            except StatusError as error:
                call.final_error = error
                raise
            else:
                return None if self._method.shape.streams_results else EncodedResult(body)

    async def _send(self, call: IncomingCall) -> SentCall:
        call.started_at = None
        process = await self.pool.choose(self._route, call)
        call.started_at = trio.current_time()
        sent = process.start_call(self._route, self._header, call, self._config.max_request_bytes)
        if sent is None:
            raise ResourceExhausted(f"the node is full: too many calls wait for {process}", never_ran=True)
        return sent

    async def _finish(self, call: IncomingCall, sent: SentCall) -> bytes:
        response = sent.response
        try:
            if isinstance(response, CallStream):
                return await self._finish_stream(call, response)
            return await response.wait_end()
        finally:
            if not response.has_ended:
                sent.process.cancel(sent.call_id)
                call.forwarded = response  # if middleware has given up, its answer does not wait
                if call.is_cancelled or trio.current_time() >= call.deadline:
                    with trio.CancelScope(shield=True), suppress(RpcNetError):
                        await response.wait_end()

    async def _finish_stream(self, call: IncomingCall, stream: CallStream) -> bytes:
        try:
            await stream.wait_accepted()
            if not stream.has_ended or self._method.shape.streams_results:
                await self._relay(call, stream)
            return await stream.wait_end()
        finally:
            stream.finish()

    def _header(self, call: IncomingCall, claim: int) -> CallHeader:
        session = call.session
        member = self._owner.member_of(call)
        return CallHeader(
            claim,
            call.deadline - self._now() + time.monotonic(),
            call.metadata,
            _plain(session.peer_name or ""),
            "" if member is None else member.id,
            {} if member is None else {_plain(key): _plain(value) for key, value in member.tags.items()},
            session.peer_address,
            session.knows_unset,
            session.wants_tracebacks,
            call.note[:],
        )

    async def _relay(self, call: IncomingCall, callee: CallStream) -> None:
        """Pass values on in both directions, until the worker process has ended the call."""
        has_requests = self._method.shape.streams_requests
        caller = call.open_stream(self._config.stream_window_bytes if has_requests else 0)
        callee.passes_to = caller
        try:
            await (_copy_both_ways if has_requests else _copy)(callee, caller)
        finally:
            callee.passes_to = None


async def _copy_both_ways(callee: CallStream, caller: CallStream) -> None:
    failure: RpcNetError | None = None
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_relay_requests, caller, callee)
        try:
            await _copy(callee, caller)
        except RpcNetError as error:  # raised again below, outside the nursery and its group
            failure = error
        nursery.cancel_scope.cancel()
    if failure is not None:
        raise failure


async def _relay_requests(caller: CallStream, callee: CallStream) -> None:
    try:
        await _copy(caller, callee)
    except StatusError as error:
        callee.send_error(error)
    else:
        callee.send_end()


async def _copy(source: CallStream, sink: CallStream) -> None:
    count = 0
    while (body := source.receive_nowait()) is not None or (body := await source.receive()) is not None:
        body = bytes(body)
        if not sink.send_nowait(body) and not await sink.send(body):
            return
        count += 1
        if count % CHUNK == 0:
            await trio.lowlevel.checkpoint()
