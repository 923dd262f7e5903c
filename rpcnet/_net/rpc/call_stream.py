"""One end of a streaming call: sends values while there is credit, and receives them as the application reads.

The client and the server each have one :class:`CallStream` for a streaming call, and so do a node and its worker
process. The values are bytes here; ``stream_values.py`` encodes and decodes them for the application.

Two limits make a fast sender wait:

* *Credit* is the number of bytes that the receiver still allows on this one stream. Sending a value spends credit, and
  the receiver grants new credit as its application reads. The *window* is the most credit that may be outstanding.
* The *watermark* limits the unacknowledged bytes of the whole connection. Above it, the senders of all streams take
  turns (``send_queue.py``).

The rules of this file:

* Each direction has at most one waiting task, which is woken directly by rescheduling it. A reader that is not a Trio
  task gets a callback instead.
* A stream that was cut off raises an error, so that incomplete values never look complete. The exception is a stream
  that this end has given up with ``finish``, which sets no error.
* Values are read before the end that follows them: an error that ends a call never overtakes a value.
* Credit is granted as the application reads. So one stream buffers at most its window and one value; see
  ``_core/calls/flow.py``.
* After the call or its connection has ended, ``send`` sends nothing and returns False. If an error has ended the call,
  receiving raises that error.

Three flags say what has ended. Each changes only once, and they may change in any order:

* ``_ended`` becomes true in ``end``: the other end has sent its last value, or the call has failed.
* ``may_send`` becomes false in ``send_end``, ``send_error`` or ``stop_sending``: this end sends no more.
* ``is_over`` becomes true in ``finish``: this end reads no more. ``finish`` also stops the sending.

The other methods combine these steps. ``succeed`` and ``fail`` are ``stop_sending`` and ``end``, with a result or an
error. ``abort`` is ``finish``, with an error if values were missing or unread.

What an application notices:

* ``AsyncIterable`` and ``AsyncGenerator`` mean the same as ``AsyncIterator``. A handler's generator runs and is closed
  in the call's own task, so it may hold nurseries and cancel scopes open across a ``yield``.
* When the requests end, the handler's ``async for`` ends, and the handler can still send results. If a handler returns
  before it has read all requests, the caller stops sending and gets the response.
* A caller's first request is read only after a server has accepted the call. A plain generator runs in a thread, and
  may be 64 KiB and one value ahead. Closing the iterator may take up to 5 seconds. If a plain iterator is blocked at
  that time, as ``iter(queue.get, None)`` can be, the call waits only 0.2 seconds for it. The iterator's thread then
  keeps running. When the next value comes, the thread drops that value and closes the iterator.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import ClassVar, Protocol

import trio
from trio.lowlevel import Abort, RaiseCancelT, Task, current_task, reschedule, wait_task_rescheduled

from rpcnet._core.calls.bodies import encode_error, size_error
from rpcnet._core.calls.flow import GrowthBudget, ReceiveWindow, SendCredit
from rpcnet._core.calls.framing import ITEM, Fields, FrameKind, encode_frame, encode_head
from rpcnet._core.codec.typed_arrays import strings_of
from rpcnet._util.tracebacks import without_traceback
from rpcnet.errors import CallCancelled, RpcNetError, StatusError

LARGE_BYTES = 4096
"""Larger data is written separately: copying it into one buffer with its neighbours costs more than another call."""
FLUSH_INTERVAL = 0.002
"""Seconds after which a sender flushes itself. Until then, values share packets; see :meth:`CallStream.flush`."""
_IS_BEING_READ = "another task is receiving from this stream"


class Backlog(Protocol):
    """The unacknowledged output of a connection."""

    @property
    def buffered_at_most(self) -> int:
        """An upper bound of the unacknowledged bytes, which is faster to read than the exact number."""


class StreamOwner(Protocol):
    """What a stream needs from its connection: a session, or the socket of a worker process."""

    message_limit: int
    """The largest body that both sides accept."""
    growth: GrowthBudget
    """Limits by how much the windows of all streams of the connection may grow in total."""
    next_flush: float
    """The earliest time at which one of its streams calls :meth:`flush` again."""

    @property
    def peer_name(self) -> str | None:
        """The verified name of the peer."""

    @property
    def link(self) -> Backlog:
        """The connection underneath."""

    @property
    def round_trip(self) -> float:
        """The smoothed round-trip time of the connection."""

    def is_congested(self) -> bool:
        """Return whether a sender has to wait for a permit."""

    async def wait_for_permit(self) -> None:
        """Wait until one value may be sent."""

    def write(self, stream_id: int, data: bytes, /) -> None:
        """Queue bytes for the next flush."""

    def write_out(self) -> None:
        """Pass all queued output to QUIC."""

    def flush(self) -> None:
        """Send all queued output now."""


class CallStream:
    """One end of a streaming call.

    Args:
        owner: the connection.
        stream_id: the QUIC stream that carries both directions.
        call_id: the call's number on the connection.
        credit: bytes that this end may send initially.
        window: bytes that the other end may send initially.
        watermark: unacknowledged bytes on the connection up to which sending never waits.
    """

    lane: ClassVar[int] = -1
    """Always -1. The client's session reads this for each call: it is the id of the *lane*, a stream that small calls
    share, or -1 for a call with its own stream."""

    __slots__ = (
        "_accepted",
        "_credit",
        "_ended",
        "_has_received",
        "_link",
        "_owner",
        "_receiver",
        "_sender",
        "_watcher",
        "_watermark",
        "_window",
        "call_id",
        "deadline",
        "error",
        "is_over",
        "may_send",
        "on_end",
        "passes_to",
        "requests_failed",
        "result",
        "stream_id",
    )

    def __init__(
        self, owner: StreamOwner, stream_id: int, call_id: int, *, credit: int, window: int, watermark: int
    ) -> None:
        self._owner = owner
        self._link = owner.link
        self.stream_id: int = stream_id
        self.call_id: int = call_id
        self.deadline: float = math.inf
        """At the client: when the caller stops waiting."""
        self._credit = SendCredit(credit)
        self._window = ReceiveWindow(window, owner.growth)
        self._watermark = watermark
        self._receiver: Task | None = None  # The task that waits in `_wait`.
        self._watcher: Callable[[], object] | None = None  # The callback of a reader that is not a task.
        self._sender: Task | None = None  # The task that waits for credit.
        self._accepted = False  # Whether the server has accepted the call.
        self._ended = False  # Whether the other end has finished sending.
        self._has_received = False  # Whether any value has arrived.
        self.may_send: bool = True
        """Whether values can still be sent; otherwise they are dropped."""
        self.requests_failed: bool = False
        """Whether :meth:`send_error` has ended the values that this end sends, which at a client are the requests."""
        self.is_over: bool = False
        """Whether this end has stopped reading and sending."""
        self.error: RpcNetError | None = None
        """The error that ended the other end's values, if any."""
        self.result: bytes = b""
        """The result that ended the call, at the client."""
        self.on_end: Callable[[], None] | None = None
        """Called when the other end's values are complete, so that a task that still sends may stop."""
        self.passes_to: CallStream | None = None
        """The stream to which the reader forwards every value, if it does nothing else with them.

        While the reader waits, small values are forwarded as they arrive, without waking the reader.
        """

    @property
    def has_ended(self) -> bool:
        """Whether the other end has finished sending."""
        return self._ended

    def is_unanswered(self, *, sends: bool) -> bool:
        """Return whether the other end has sent nothing yet, although this end is waiting for it.

        If the deadline passes in this state, the client counts that as a failure of the server.

        Args:
            sends: whether this end sends values. If so, it waits for the other end only after its last value, or when
                its credit is used up.
        """
        if self._has_received or self._ended:
            return False
        return not sends or not self.may_send or self._credit.is_spent

    @property
    def unread_bytes(self) -> int:
        """The size of the values that wait to be read, plus a fixed overhead for each; 0 only if no value waits."""
        return self._window.unread_bytes

    # --- sending

    def send_nowait(self, body: bytes, has_permit: bool = False) -> bool:  # noqa: FBT001, FBT002 - for speed
        """Send a value if that is possible without waiting; return whether it was sent.

        Args:
            body: the encoded value.
            has_permit: whether the sender has just waited for a permit on the connection.

        Raises:
            ResourceExhausted: the value is above the other side's limit.
        """
        owner = self._owner
        size = len(body)
        if size > owner.message_limit:
            raise size_error("value", size, owner.message_limit, owner.peer_name)
        # The upper bound is a cheap test that usually suffices. Only above the watermark is the connection asked.
        if self._link.buffered_at_most > self._watermark and not has_permit and owner.is_congested():
            return False
        if not self.may_send or not self._credit.spend(size):
            return False
        if size <= LARGE_BYTES:
            owner.write(self.stream_id, encode_frame(ITEM, self.call_id, 0, 0, body))
        else:
            # Write the frame's head and the pieces of the body separately, so that the body is not copied.
            owner.write(self.stream_id, encode_head(ITEM, self.call_id, 0, 0, size))
            for part in strings_of(body):
                owner.write(self.stream_id, part)
            owner.write_out()  # Pass the bytes to QUIC now, because the watermark does not count them until then.
        return True

    async def send(self, body: bytes) -> bool:
        """Send a value when there is credit and room; return False if sending has ended. A checkpoint if it waits."""
        has_permit = False
        while not self.send_nowait(body, has_permit=has_permit):
            if not self.may_send:
                return False
            # Either the connection is congested, or this stream has no credit. If there is credit, wait for a permit on
            # the connection; `has_permit` then lets the next attempt ignore the congestion. Otherwise, wait for
            # `grant`.
            has_permit = not self._credit.is_spent
            if has_permit:
                await self._owner.wait_for_permit()
                continue
            if self._sender is not None:
                raise trio.BusyResourceError("another task is sending on this stream")
            self._sender = current_task()
            await wait_task_rescheduled(self._abort_sender)
        return True

    def flush(self, now: float) -> float:
        """Send the queued values, unless another stream has just done so; return when to call this again.

        Normally the event loop sends the values. But a generator that computes without awaiting keeps the event loop
        from running, so its values would stay in the queue.
        """
        if now >= self._owner.next_flush:
            self._owner.next_flush = now + FLUSH_INTERVAL
            self._owner.flush()
        return self._owner.next_flush

    def send_end(self) -> None:
        """Tell the other end that this end has sent its last value."""
        if self.may_send:
            self._owner.write(self.stream_id, encode_frame(FrameKind.END, self.call_id))
            self.may_send = False

    def send_error(self, error: StatusError) -> None:
        """End this end's values with an error, as when the iterable of a client's requests has raised."""
        if self.may_send:
            body = encode_error(error, self._owner.message_limit)
            self._owner.write(self.stream_id, encode_frame(FrameKind.ERROR, self.call_id, error.status, 0, body))
            self.may_send = False
            self.requests_failed = True

    # --- receiving

    def receive_nowait(self) -> bytes | None:
        """Return the next value, or None if none has arrived. Reading may grant the sender more credit."""
        body = self._window.pop()
        if body is not None:
            granted = self._window.take_grant()  # 0 until enough has been read to be worth a frame
            if granted and not self._ended and not self.is_over:
                # If the window limits the throughput, it grows, and the sender gets the growth as further credit.
                granted += self._window.grow(granted, trio.current_time(), self._owner.round_trip)
                self._owner.write(self.stream_id, encode_frame(FrameKind.CREDIT, self.call_id, 0, granted))
        return body

    async def receive(self) -> bytes | None:
        """Return the next value; None after the last one. A checkpoint if it waits.

        Raises:
            StatusError: the error that ended the values.
        """
        while True:
            body = self.receive_nowait()
            if body is not None:
                return body
            if self._ended or self.is_over:
                if self.error is not None:
                    raise without_traceback(self.error)
                return None
            await self._wait()

    async def wait_end(self) -> bytes:
        """Wait for the end and return the result, dropping values that arrive meanwhile. A checkpoint if it waits.

        Unlike :meth:`receive`, this also waits after :meth:`finish`, because the other end may still be running.

        Raises:
            StatusError: the error that ended the call.
        """
        while not self._ended:
            self._window.clear()
            await self._wait()
        if self.error is not None:
            raise without_traceback(self.error)
        return self.result

    async def wait_accepted(self) -> None:
        """Wait until the other side has accepted or rejected the call. A checkpoint if it waits.

        Raises:
            StatusError: the call was rejected.
        """
        while not self._accepted and not self._ended:
            await self._wait()
        if not self._accepted and self.error is not None:
            raise without_traceback(self.error)

    def watch(self, on_change: Callable[[], object]) -> bool:
        """Call a function whenever values or their end arrive, until :meth:`unwatch`.

        Returns False, and does not watch, if there is something to read already.
        """
        if self._receiver is not None or self._watcher is not None:
            raise trio.BusyResourceError(_IS_BEING_READ)
        if self._ended or self.is_over or self._window:  # The window is true if it has unread values.
            return False
        self._watcher = on_change
        return True

    def unwatch(self) -> None:
        self._watcher = None

    async def _wait(self) -> None:
        """Sleep until ``_wake_receiver`` reports a change: new values, their end, or the acceptance of the call."""
        if self._receiver is not None or self._watcher is not None:
            raise trio.BusyResourceError(_IS_BEING_READ)
        self._receiver = current_task()
        await wait_task_rescheduled(self._abort_receiver)

    # --- called by the owner of the stream

    def take_values(self, frames: list[Fields]) -> list[Fields]:
        """Receive the values at the beginning of some frames, and return the other frames.

        After the end or :meth:`finish`, all frames are returned, because a late value needs the owner's attention. For
        example, a client passes it to :meth:`put`, which drops it, and then cancels the call.

        Raises:
            ProtocolError: the other end had no credit left.
        """
        if self._ended or self.is_over:
            return frames
        bodies = []
        for kind, _, _, _, body in frames:
            if kind != ITEM:
                break
            bodies.append(body)
        if bodies:
            self.put(*bodies)
        return frames[len(bodies) :]

    def put(self, *bodies: bytes) -> None:
        """Receive values, and wake the reader unless they could all be forwarded to :attr:`passes_to`."""
        self._has_received = True
        self._window.put(*bodies)  # This checks the sender's credit, even if the values are then dropped.
        if self.is_over:
            self._window.clear()
        # If there is a stream to forward to and the reader is waiting, `_pass_on` forwards the values. The reader
        # sleeps on only if all of them were forwarded.
        elif self.passes_to is None or self._receiver is None or not self._pass_on(bodies, self.passes_to):
            self._wake_receiver()

    def _pass_on(self, bodies: tuple[bytes, ...], sink: CallStream) -> bool:
        """Forward values that have just arrived to ``sink``, and return whether all of them were forwarded.

        The reader is waiting, so ``bodies`` are the only unread values. Forwarding stops at the first value that is
        large, would have to wait or would fail; the reader then handles the rest.
        """
        for body in bodies:
            if len(body) > LARGE_BYTES or len(body) > sink._owner.message_limit or not sink.send_nowait(body):
                return False
            self.receive_nowait()  # Remove the value from this stream, and grant credit for it.
        return True

    def grant(self, credit: int) -> None:
        """Add credit; the first credit also means that the call was accepted."""
        self._credit.grant(credit)
        if not self._accepted:
            self._accepted = True
            self._wake_receiver()
        if not self._credit.is_spent:
            self._wake_sender()

    def accept(self, credit: int) -> None:
        """Accept the call, and grant the other end its first credit."""
        self._accepted = True
        self._owner.write(self.stream_id, encode_frame(FrameKind.CREDIT, self.call_id, 0, credit))

    def end(self, error: RpcNetError | None = None, result: bytes = b"") -> None:
        """Record the end of the other side's values; only the first call counts."""
        if self._ended:
            return
        self._ended = True
        self.error = self.error or error  # An error that `abort` has set is kept.
        self.result = result
        self._wake_receiver()
        if self.on_end is not None:
            self.on_end()

    def stop_sending(self) -> None:
        """Stop sending, and wake a task that waits to send."""
        self.may_send = False
        self._wake_sender()

    def finish(self) -> None:
        """Stop reading and sending at this end, and wake waiting tasks."""
        self.is_over = True
        self._window.close()
        self.stop_sending()
        self._wake_receiver()

    def abort(self) -> None:
        """Finish because the call has ended here. If values are missing or unread, a later read raises an error."""
        if self.error is None and (not self._ended or self.unread_bytes):
            self.error = CallCancelled("the call ended before all values of its stream were read")
        self.finish()

    def succeed(self, result: bytes) -> None:
        """End a client's call with its result."""
        self.stop_sending()
        self.end(result=result)

    def fail(self, error: RpcNetError) -> None:
        """End both directions with an error, of the call or of the connection."""
        self.stop_sending()
        self.end(error)

    def _wake_receiver(self) -> None:
        if self._receiver is not None:
            task = self._receiver
            self._receiver = None
            reschedule(task)
        elif self._watcher is not None:
            self._watcher()

    def _wake_sender(self) -> None:
        if self._sender is not None:
            task = self._sender
            self._sender = None
            reschedule(task)

    def _abort_receiver(self, _: RaiseCancelT) -> Abort:
        self._receiver = None
        return Abort.SUCCEEDED

    def _abort_sender(self, _: RaiseCancelT) -> Abort:
        self._sender = None
        return Abort.SUCCEEDED
