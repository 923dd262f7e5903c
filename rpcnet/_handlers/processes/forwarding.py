"""The node's handlers for the methods of worker processes: they pass calls on without decoding them.

The rules of this file:

* A stream is accepted when the worker has accepted it, so a call that goes to another worker has lost no request.
* Each value is read only when the next hop has room for the one before, so back-pressure reaches from end to end.
* A worker's error reaches the caller unchanged, with its fields, its traceback and whether a handler ran.
* A cancelled call counts as running until the worker's handler has ended, as it does without workers.
"""

from __future__ import annotations

import time
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple, cast

import trio

from rpcnet._core.addresses import format_address
from rpcnet._core.contracts.values import MethodCodec
from rpcnet._handlers.capture import Capture, Captured, EncodedResult, Encoding, Failed
from rpcnet._handlers.errors import FinalAnswer
from rpcnet._handlers.handler_table import InMiddleware
from rpcnet._handlers.handlers import Handler, Host, Invoke, answering, guard_of, unchanged
from rpcnet._handlers.shedding import Overloaded
from rpcnet._net.rpc.call_stream import CallStream
from rpcnet._net.rpc.server_session import IncomingCall
from rpcnet._net.rpc.stream_values import BATCH
from rpcnet._util.middleware import sole_error
from rpcnet.errors import ResourceExhausted, RpcNetError, StatusError
from rpcnet.service import MethodDefinition, Shape

from .channel import CallHeader
from .process import NotStarted, WorkerProcess
from .supervisor import PoolSupervisor

_plain = str.__str__
"""Returns the text of a subclass of ``str``, such as an enum among the node's own tags, as a plain ``str``."""


class _Attempt(NamedTuple):
    """A call in one worker; see ``SentCall``."""

    worker: WorkerProcess
    stream: CallStream


class Forwarder:
    """Passes the calls of one method on to the workers of a pool.

    Args:
        pool: the workers.
        number: of the method in their table.
        method: the method.
        host: knows the callers.
    """

    def __init__(self, pool: PoolSupervisor, number: int, method: MethodDefinition, host: Host) -> None:
        self._pool = pool
        self._number = number
        self._method = method
        self._host = host
        self._config = pool.config.rpc
        self._errors: dict[IncomingCall, StatusError] = {}

    def handler(self, codec: MethodCodec, in_middleware: InMiddleware) -> Handler:
        """Return the handler of the method.

        Args:
            codec: only used if middleware reads the arguments, or returns a result of its own.
            in_middleware: puts the node's middleware around a handler.
        """
        encoding, send = Encoding(codec), None

        def running(capture: Capture[Any]) -> Invoke[Any]:
            nonlocal send
            if capture is encoding and self._method.shape is Shape.UNARY:
                send = self._send_now
            return lambda call, sent: capture.awaited(self._forward, call, [call, sent])

        run = in_middleware(running, encoding)

        async def invoke(call: IncomingCall, arguments: list[object]) -> Captured[bytes]:
            try:
                captured = await run(call, arguments)
            finally:
                answer = self._errors.pop(call, None)
            if answer is None or not isinstance(captured, Failed) or answer is not sole_error(captured.error):
                return captured
            is_refused = isinstance(answer, ResourceExhausted) and answer.never_ran
            return Failed(Overloaded(answer.message, call) if is_refused else FinalAnswer(answer))

        guard = guard_of(self._method, self._host)
        return Handler(
            self._method, codec, None, answering(invoke), guard, encode=unchanged, is_forwarded=True, send=send
        )

    async def _forward(self, call: IncomingCall, sent: list[object]) -> EncodedResult | None:
        while True:
            try:
                body = await self._finish(call, cast("_Attempt", sent.pop()) if sent else await self._send(call))
            except NotStarted:
                await trio.lowlevel.checkpoint_if_cancelled()
            except StatusError as error:
                self._errors[call] = error
                raise
            else:
                return None if self._method.shape.streams_results else EncodedResult(body)

    def _send_now(self, call: IncomingCall) -> _Attempt | None:
        worker = self._pool.choose_now(self._method.service_name)
        return None if worker is None else self._send_to(worker, call)

    async def _send(self, call: IncomingCall) -> _Attempt:
        worker = await self._pool.choose(self._method.service_name)
        attempt = self._send_to(worker, call)
        if attempt is None:
            raise ResourceExhausted(f"the node is full: too many calls wait for {worker}", never_ran=True)
        return attempt

    def _send_to(self, worker: WorkerProcess, call: IncomingCall) -> _Attempt | None:
        service, room = self._method.service_name, self._config.max_request_bytes
        stream = worker.start_call(service, self._number, partial(self._header, call), call.body, room)
        return None if stream is None else _Attempt(worker, stream)

    async def _finish(self, call: IncomingCall, attempt: _Attempt) -> bytes:
        worker, stream = attempt
        try:
            if self._method.shape is not Shape.UNARY:
                await stream.wait_accepted()
                if not stream.has_ended or self._method.shape.streams_results:
                    await self._relay(call, stream)
            return await stream.wait_end()
        finally:
            stream.finish()
            if not stream.has_ended:
                worker.cancel(stream)
                if call.is_cancelled or trio.current_time() >= call.deadline:
                    with trio.CancelScope(shield=True), suppress(RpcNetError):
                        await stream.wait_end()

    def _header(self, call: IncomingCall, ticket: int) -> CallHeader:
        session, member = call.session, self._host.member_of(call)
        return CallHeader(
            ticket,
            call.deadline - trio.current_time() + time.monotonic(),
            call.metadata,
            _plain(session.peer_name or ""),
            "" if member is None else member.id,
            {} if member is None else {_plain(key): _plain(value) for key, value in member.tags.items()},
            format_address(session.link.address),
            session.knows_unset,
            session.wants_tracebacks,
        )

    async def _relay(self, call: IncomingCall, worker: CallStream) -> None:
        """Pass values on in both directions, until the worker has ended the call."""
        has_requests = self._method.shape.streams_requests
        caller = call.open_channel(self._config.stream_window_bytes if has_requests else 0)
        failure: RpcNetError | None = None
        async with trio.open_nursery() as nursery:
            if has_requests:
                nursery.start_soon(_relay_requests, caller, worker)
            try:
                await _copy(worker, caller)
            except RpcNetError as error:  # raised again below, outside the nursery and its group
                failure = error
            nursery.cancel_scope.cancel()
        if failure is not None:
            raise failure


async def _relay_requests(caller: CallStream, worker: CallStream) -> None:
    try:
        await _copy(caller, worker)
    except StatusError as error:
        worker.send_error(error)
    else:
        worker.send_end()


async def _copy(source: CallStream, sink: CallStream) -> None:
    count = 0
    while (body := await source.receive()) is not None and await sink.send(bytes(body)):
        count += 1
        if count % BATCH == 0:
            await trio.lowlevel.checkpoint()
