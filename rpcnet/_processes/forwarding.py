"""The node's handlers for the methods that run in worker processes. They pass calls on without decoding them.

The node has one :class:`Forwarder` for each such method. The *dispatcher*, which starts the handlers of a node, uses it
like any other handler. A call takes one of two code paths:

1. If the call is unary and a process is ready, the call is sent immediately, and the process's result goes straight to
   the caller. That needs no Trio task, and is called *offloading* (:meth:`Forwarder.offloading`).
2. Any other call runs in a task (:meth:`Forwarder.invoking`), which can wait for a process and relay streams.

The rules of this file:

* The node accepts a caller's stream only after the worker process has accepted it. So if the call must go to another
  worker process, none of its requests has been consumed yet.
* Each value of a stream is read only when the next hop has had room for the previous value, so back-pressure reaches
  from end to end.
* A worker process's error reaches the caller unchanged, with its fields, its traceback and whether a handler ran.
* A cancelled call counts as running until its handler in the worker process has ended, as it does without worker
  processes. The same holds for a call that the node's middleware has answered in the meantime.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any

import trio

from rpcnet._handlers.capture import Capture, Captured, EncodedResult, Encoding
from rpcnet._handlers.handlers import Invoke, Offload, Owner
from rpcnet._handlers.jobs.method_slots import Usage
from rpcnet._handlers.timeouts import HandlerTimeouts
from rpcnet._net.rpc.call_stream import CallStream
from rpcnet._net.rpc.incoming_call import IncomingCall
from rpcnet._net.rpc.stream_values import CHUNK
from rpcnet.errors import ResourceExhausted, RpcNetError, StatusError
from rpcnet.services import MethodDefinition, Shape

from .process import NotStarted, Route, SentCall
from .process_socket import CallHeader
from .supervisor import PoolSupervisor

_plain = str.__str__
"""Returns the text of a subclass of ``str``, such as an enum among the node's own tags, as a plain ``str``.

A ``CallHeader`` is serialized with ``marshal``, which refuses or garbles subclasses.
"""


class _InProcess:
    """A unary call that was sent to a worker process without a task. Implements the dispatcher's ``Pending``.

    The dispatcher watches it, and sends its result directly. Only if that is not possible does a task :meth:`wait`.
    """

    __slots__ = ("_resume", "_sent")
    blocked_seconds = 0.0  # The handler runs in another process, so it never blocks the node's event loop.

    def __init__(self, sent: SentCall, resume: Callable[[SentCall], Coroutine[Any, Any, Captured[bytes]]]) -> None:
        self._sent = sent
        self._resume = resume

    def watch(self, on_change: Callable[[], None] | None) -> None:
        """Set the function that is called when the response arrives; None removes it."""
        self._sent.response.on_end = on_change

    def take_outcome(self) -> bytes | None:
        """Return the encoded result of the ended call; None if the call has failed, and so needs a task."""
        response = self._sent.response
        return response.result if response.error is None else None

    def wait(self) -> Coroutine[Any, Any, Captured[bytes]]:
        """Return the coroutine with which a task finishes the call."""
        return self._resume(self._sent)


class Forwarder:
    """Passes the calls of one method on to the worker processes of a pool.

    Args:
        pool: the worker processes.
        number: the number of the method in the handler table of the worker processes.
        method: the method.
        owner: finds the cluster member that has made a call.
        place: where the method runs inside a worker process, for example ``"thread"``.
        timeouts: is told when the timeout of a handler begins in a worker process.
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
        """Return the load and the capacity of the pool for this method."""
        return self.pool.usage(self._route)

    def is_in_wrong_process(self, call: IncomingCall) -> bool:
        """Return whether a call is in one worker process, while another process owns its key."""
        if call.process is None or call.affinity is None:
            return False
        key_bucket, _ = call.affinity
        owner = self.pool.keys.fixed_owner(self._route.service, key_bucket)
        return owner is not None and owner is not call.process

    def invoking[T](self, capture: Capture[T]) -> Invoke[T]:
        """Return a function that passes a call on in a task.

        The dispatcher gives that function a call and its decoded arguments, as for any handler. The arguments are
        ignored here and in :meth:`offloading`, because only the worker process decodes the call.
        """
        # `awaited(function, call, arguments)` awaits `function(*arguments)`, here `_forward(call, None)`, and turns its
        # result or its error into the call's outcome.
        return lambda call, _: capture.awaited(self._forward, call, [call, None])

    def offloading(self, encoding: Encoding) -> Offload:
        """Return a function that passes a unary call on without a task.

        That function returns None if no worker process can take the call now. The call then needs a task.
        """

        def resume(sent: SentCall) -> Coroutine[Any, Any, Captured[bytes]]:
            # The call needs a task after all, for example because it has failed or was cancelled.
            return encoding.awaited(self._forward, sent.call, [sent.call, sent])

        def offload(call: IncomingCall, _: list[object]) -> _InProcess | None:
            process = self.pool.choose_now(self._route, call)
            if process is None:
                return None
            sent = process.start_call(self._route, self._header, call, self._config.max_request_bytes)
            # None means that too much waits for this process. A task then tries again in `_send`, or refuses the call.
            return None if sent is None else _InProcess(sent, resume)

        return offload

    async def _forward(self, call: IncomingCall, sent: SentCall | None) -> EncodedResult | None:
        """Run a call in a worker process, and return its result; None for a method that streams its results.

        Args:
            call: the call.
            sent: the call's attempt that was already sent without a task, if any.
        """
        while True:
            try:
                if sent is None:
                    sent = await self._send(call)
                body = await self._finish(call, sent)
            except NotStarted:
                # The call was taken back from a stalled or dead process. Try another process.
                sent = None
                await trio.lowlevel.checkpoint_if_cancelled()
            except StatusError as error:
                call.final_error = error  # This makes the dispatcher send the worker process's error unchanged.
                raise
            else:
                return None if self._method.shape.streams_results else EncodedResult(body)

    async def _send(self, call: IncomingCall) -> SentCall:
        """Wait for a worker process, and send the call to it. The wait does not count as run time."""
        call.mark_waiting()
        process = await self.pool.choose(self._route, call)
        call.mark_started(trio.current_time())
        # `max_request_bytes` limits the bytes that may wait to be sent to that process.
        sent = process.start_call(self._route, self._header, call, self._config.max_request_bytes)
        if sent is None:
            raise ResourceExhausted(f"the node is full: too many calls wait for {process}", never_ran=True)
        return sent

    async def _finish(self, call: IncomingCall, sent: SentCall) -> bytes:
        """Wait for the end of a sent call, and return its encoded result. An interrupted wait cancels it."""
        response = sent.response
        try:
            if isinstance(response, CallStream):
                return await self._finish_stream(call, response)
            return await response.wait_end()
        finally:
            if not response.has_ended:
                sent.process.cancel(sent.call_id)
                # The handler may take a while to react to the cancellation, and the call keeps counting as running
                # until its response ends. If the caller has cancelled or the deadline has passed, this task waits for
                # that. Otherwise the node's middleware has given up on the call, and its answer is sent immediately.
                call.forwarded = response  # The dispatcher stops counting the call when this response has ended.
                if call.is_cancelled or trio.current_time() >= call.deadline:
                    with trio.CancelScope(shield=True), suppress(RpcNetError):
                        await response.wait_end()

    async def _finish_stream(self, call: IncomingCall, stream: CallStream) -> bytes:
        """Relay the values of a streaming call once the worker process has accepted it, and return its result."""
        try:
            await stream.wait_accepted()
            # If the handler has already returned its single result, there is nothing to relay. But a stream of results
            # that has ended may still have unread values.
            if not stream.has_ended or self._method.shape.streams_results:
                await self._relay(call, stream)
            return await stream.wait_end()
        finally:
            stream.finish()  # This stops reading and sending at the node's end.

    def _header(self, call: IncomingCall, claim: int) -> CallHeader:
        """Return what the worker process needs to know about a call and its caller.

        The *claim* is the serial number with which the node can take the call back until it starts (``claims.py``).
        """
        session = call.session
        member = self._owner.member_of(call)
        return CallHeader(
            claim,
            call.deadline - self._now() + time.monotonic(),  # from Trio's clock to the clock that processes share
            call.metadata,
            _plain(session.peer_name or ""),
            "" if member is None else member.id,
            {} if member is None else {_plain(key): _plain(value) for key, value in member.tags.items()},
            session.peer_address,
            True,  # noqa: FBT003 - see CallHeader.unused
            session.wants_tracebacks,
            call.note[:],  # The slice turns the named tuple into a plain tuple.
        )

    async def _relay(self, call: IncomingCall, callee: CallStream) -> None:
        """Pass values between the caller and ``callee``, the stream to the worker process, until that ends the call."""
        has_requests = self._method.shape.streams_requests
        # This accepts the caller's stream, and grants it credit for its requests, if the method takes any.
        caller = call.open_stream(self._config.stream_window_bytes if has_requests else 0)
        callee.passes_to = caller  # lets the socket's reader forward small results without waking this task
        try:
            if has_requests:
                await _copy_both_ways(callee, caller)
            else:
                await _copy(callee, caller)
        finally:
            callee.passes_to = None


async def _copy_both_ways(callee: CallStream, caller: CallStream) -> None:
    """Copy requests and results concurrently, until the results end."""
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
    """Copy the caller's requests to the worker process, followed by their end or their error."""
    try:
        await _copy(caller, callee)
    except StatusError as error:
        callee.send_error(error)
    else:
        callee.send_end()


async def _copy(source: CallStream, sink: CallStream) -> None:
    """Copy values until the source ends or the sink takes no more. The ``nowait`` methods are the fast path."""
    count = 0
    while True:
        body = source.receive_nowait()
        if body is None:
            body = await source.receive()
        if body is None:
            return
        body = bytes(body)
        # If `send_nowait` returns False, the value may just have to wait. Only False from `send` is final.
        if not sink.send_nowait(body) and not await sink.send(body):
            return
        count += 1
        if count % CHUNK == 0:
            await trio.lowlevel.checkpoint()  # The fast path alone would never let other tasks run.
