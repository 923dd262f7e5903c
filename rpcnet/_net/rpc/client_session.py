"""The calling side of a connection: sends calls and waits for their answers.

A :class:`ClientSession` takes encoded requests and returns encoded results; ``dialling.py`` creates and shares the
sessions. The connection is *open* when each side has sent HELLO, the frame that lists its methods and limits.

An ordinary, small call travels on a *lane*, a long-lived QUIC stream that many calls share::

    call         creates a *waiter*, the object that will get the answer, and sleeps on it
    send_call    gives the call an id, and writes it as one frame on a lane
    on_lane      gets the RESULT frame with that id, and wakes the waiter

The waiter is a :class:`PendingCall` for a unary call, or a :class:`CallStream` for a streaming call. Written frames
collect until the *pump*, which does the I/O of the UDP port (``pump.py``), *flushes* them to the network.

A method with *slots* limits its concurrent calls. Further calls wait at the client, which reports them with a DEMAND
frame; the server answers with OFFER when it has room. ``_core/scheduling/backlog.py`` makes these decisions. A
*tentative* call is uploaded before its slot is free, and may start only after this side has sent CONFIRM.

The rules of this file:

* The calls of one flush share a lane, and the next flush uses the next lane. A large or streaming call has its own
  stream.
* Long arguments that repeat in unary calls (*parts*) cross the connection only once; see ``shared_arguments.py``.
* An answer goes directly to its waiter, without a Trio event or channel for each call.
* A caller that stops waiting tells the server, with CANCEL on a lane or with a reset of the call's own stream. Some
  tasks then wait until the server reports that the handler has ended; see ``cancelled_calls.py``.
* When the connection ends, every caller gets ``Unavailable``. Its ``never_ran``, which makes a retry safe, is True only
  for calls that were not sent in full, and for tentative calls that were not confirmed.
* While calls wait, :class:`LivenessCheck` detects a server that no longer answers.
"""

from __future__ import annotations

import logging
import math
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from itertools import cycle
from typing import NamedTuple, cast

import msgspec
import trio

from rpcnet._core.balancing.load_estimator import LoadEstimator
from rpcnet._core.balancing.versions import Limit
from rpcnet._core.calls.bodies import Hello, MethodEntry, check_request, methods_of
from rpcnet._core.calls.calls import MissingPart, OutgoingCalls, refuse_unexpected, status_error_of
from rpcnet._core.calls.framing import (
    RESULT,
    TENTATIVE_CALLS,
    Fields,
    Frame,
    FrameKind,
    StreamKind,
    encode_frame,
    encode_head,
    is_at_deadline,
    pack_head,
)
from rpcnet._core.calls.sharing import MAPPED_BYTES, counted_bytes, join_references
from rpcnet._core.codec.shared_parts import Layout, LongPart, layout_of
from rpcnet._core.codec.typed_arrays import Parts, as_parts
from rpcnet._core.scheduling.backlog import RemoteSlots
from rpcnet._core.scheduling.messages import Demand, decode_offer, encode_demand
from rpcnet._core.scheduling.transfers import SMALL_BYTES, Path
from rpcnet._net.pump import PortPump
from rpcnet._net.quic.endpoint import (
    CloseKind,
    LinkClosed,
    StreamsExhausted,
)
from rpcnet.config import RpcConfig
from rpcnet.errors import (
    ProtocolError,
    ResourceExhausted,
    RpcNetError,
    Status,
    StatusError,
    Unavailable,
    Unimplemented,
    VersionMismatch,
)
from rpcnet.services import Shape

from .byte_semaphore import ByteSemaphore
from .call_stream import CallStream
from .cancelled_calls import CancelledCalls
from .connection_errors import error_of_end
from .liveness import LivenessCheck
from .long_bodies import IncompleteAnswers
from .pending_call import PendingCall
from .session import (
    CLOSE_NORMAL,
    CLOSE_PROTOCOL_ERROR,
    MAX_STATE_BYTES,
    STREAM_CANCELLED,
    STREAM_TIMED_OUT,
    InboundStream,
    Session,
)
from .shared_arguments import SentPart, SentParts

_SAMPLE_INTERVAL = 0.05
"""If measurements of calls begin less than this many seconds apart, calls are skipped; see ``_measure``."""
_MAX_SKIPPED = 7
"""The most calls that go unmeasured between two measurements of a call's duration; see ``_measure``."""
_MIN_SPLIT_CALLS = 8
"""The fewest results in a burst after which the next calls are sent in two halves; see ``on_lane``."""
_MAX_UPLOADS = 2
"""How often a call uploads its shared parts, if the server keeps missing one, before it sends the whole request."""
_OWN_KINDS = (StreamKind.CALL, StreamKind.STATE)  # The kinds of streams that belong to a single request.
_ABOUT_SLOTS = (FrameKind.OFFER, FrameKind.CONFIRM)
_STUCK_SECONDS = 5.0
"""If calls wait this long at the server's limit of calls in flight, and no call ends, a warning is logged."""

log = logging.getLogger("rpcnet.rpc")


class LargeCall(NamedTuple):
    """The arguments of :meth:`ClientSession.call`, for a call with a stream of its own."""

    kind: FrameKind
    number: int
    body: bytes
    timeout_ms: int
    deadline: float
    even_draining: bool
    is_tentative: bool


class ClientSession(Session):
    """Makes calls on one connection. On a two-way connection, each of the two nodes has such a session.

    A session is in one of five states. ``_closed`` and ``failure`` are attributes of :class:`Session`::

        state     was_open  is_open  also          entered by
        opening   False     False                  the constructor
        open      True      True                   `set_open`, when the server's HELLO has arrived
        dormant   True      False                  `dialling.py`, near the idle timeout; it may reopen the session
        failing   either    False    failure set   `fail`, when the server violates the protocol; "closed" follows
        closed    either    False    _closed set   the end of the connection, which calls `on_closed`

    The event ``_opened`` wakes the callers when "opening" is over, so it is also set if the connection closes first.
    ``is_draining`` is independent of the state.

    ``_calls`` has the calls in flight. A call takes one of three routes::

        call       carried by      sent by      answered in       cancelled with
        small      a lane          `send_call`  `on_lane`         a CANCEL frame, by `send_cancel`
        large      its own stream  `_request`   `_on_own_stream`  a reset of the stream, by `send_cancel`
        streaming  its own stream  `open_call`  `_on_own_stream`  a reset of the stream, by `close_call`

    ``waiter.lane`` is negative for a call with its own stream. A cancelled call on a lane stays in ``_calls``, without
    a waiter, until the server has answered it. The other calls leave ``_calls`` as soon as they are cancelled.

    Two optimizations keep state from one call to the next:

    * *Measuring.* The load estimator gets the duration of one small call at a time, ``_measured``. ``_measure`` chooses
      that call, and ``_end_measuring`` reports it.
    * *Splitting a burst.* If ``on_lane`` wakes many callers together, it sets ``_flush_after`` to half their number.
      When that many new calls are queued, ``send_call`` flushes them and resets ``_flush_after`` to 0. So the server
      works on the first half while the callers are still making the second half.
    """

    __slots__ = (  # for speed, as in `ServerSession`
        "_blocked",
        "_calls",
        "_cancelled",
        "_cancelled_streams",
        "_flush_after",
        "_has_warned",
        "_incomplete",
        "_lane",
        "_lane_limit",
        "_lanes",
        "_last_stuck",
        "_max_calls",
        "_measured",
        "_measured_since",
        "_next_lanes",
        "_on_end",
        "_opened",
        "_request_bytes",
        "_sent_parts",
        "_skip_count",
        "_stuck_since",
        "_to_skip",
        "is_draining",
        "is_open",
        "is_two_way",
        "liveness",
        "load_estimator",
        "methods",
        "path",
        "reads_notes",
        "slots",
        "verdicts",
        "was_open",
    )

    def __init__(self, pump: PortPump, config: RpcConfig, hello: Hello, *, on_end: Callable[[], object]) -> None:
        super().__init__(pump, config, hello)
        self._on_end = on_end
        self._opened = trio.Event()
        self._calls: OutgoingCalls[PendingCall | CallStream] = OutgoingCalls()
        self._cancelled = CancelledCalls()  # Cancelled calls whose handlers have yet to report their end, by call id.
        self._cancelled_streams = CancelledCalls()  # The same for streaming calls, by stream id.
        self.methods: Mapping[tuple[str, str], MethodEntry] = {}
        """The server's description of each method, by ``(service name, method name)``."""
        self.slots: dict[int, RemoteSlots] = {}
        """What is known about the server's slots, by method number."""
        self.path: Path = Path()
        """Times the server's answers to DEMAND frames, to find out whether packets queue on the way there."""
        self.reads_notes: bool = False
        """Whether the server's version understands the notes in a call's metadata; see ``_core/calls/notes.py``."""
        self._lanes: list[int] = []
        self._lane = -1  # The lane that the latest call has used.
        self._max_calls = 0  # The server's limit of calls in flight; 0 until the lanes are open.
        self._next_lanes: Iterator[int] = iter(())
        self._blocked: deque[trio.Event] = deque()
        """One event for each task that waits because the server's limit of calls in flight is reached."""
        self._stuck_since: float | None = None
        """When :meth:`warn_if_stuck` first found tasks in ``_blocked``; None again when they have got room."""
        self._last_stuck: trio.Event | None = None
        """The last event in ``_blocked`` at that time."""
        self._has_warned = False
        self._request_bytes = ByteSemaphore(config.max_request_bytes)  # Keeps large requests within the server's limit.
        self._incomplete = IncompleteAnswers(config.max_request_bytes)
        self._sent_parts: SentParts | None = None  # The *parts* (long, repeated arguments) that the server has.
        self._lane_limit = config.lane_limit_bytes
        self.is_open: bool = False
        """Whether calls can be sent immediately. ``dialling.py`` clears this when the idle timeout comes near."""
        self.was_open: bool = False
        """Whether both sides have sent HELLO."""
        self.liveness: LivenessCheck = LivenessCheck()
        """Checks whether the server still answers."""
        self.is_two_way: bool = False
        """Whether the other side may also call on this connection."""
        self.verdicts: dict[tuple[int, str], Limit] = {}
        """Which calls the server's version of a method accepts; a cache that only ``_clients/contracts.py`` uses.

        The key is the method's number and the hash of the caller's version of the method.
        """
        self.is_draining: bool = False
        """Whether the server has said that it accepts no new calls."""
        self.load_estimator: LoadEstimator | None = None
        """Records how busy and how fast the server is."""
        self._measured: PendingCall | None = None
        """The one call whose duration is being measured for the load estimator."""
        self._measured_since = 0.0
        self._skip_count = 0  # How many calls are skipped between two measurements.
        self._to_skip = 0  # How many are left to skip before the next measurement.
        self._flush_after = 0
        """Flush early as soon as this many calls are queued, to split a burst; 0 for never."""

    @property
    def calls_in_flight(self) -> int:
        return len(self._calls)

    @property
    def has_waiting_calls(self) -> bool:
        """Whether calls are in flight, or have not been sent yet because they wait for the server's slots."""
        return bool(self._calls) or any(slots.backlogs for slots in self.slots.values())

    @property
    def is_early(self) -> bool:
        """Whether calls that may run twice can be sent before the server's HELLO. Only a subclass allows that."""
        return False

    @property
    def is_dormant(self) -> bool:
        """Whether the connection may soon reach its idle timeout, so that it must be checked before a new call."""
        return self.was_open and not self.is_open and self._closed is None

    async def wait_open(self) -> None:
        """Wait until both sides have sent HELLO. A checkpoint; cancelling does not affect other callers.

        Raises:
            Unavailable: nothing answered, or the connection was lost.
            Unauthenticated: one side did not prove its identity.
            VersionMismatch: there is no common protocol version.
        """
        await self._opened.wait()
        if self._closed is not None or self.failure is not None:
            raise self._why_closed(never_ran=True)

    def method(self, name: tuple[str, str]) -> MethodEntry:
        """Return the server's description of a method, by ``(service name, method name)``.

        Raises:
            Unimplemented: the server does not have it.
        """
        entry = self.methods.get(name)
        if entry is None:
            raise Unimplemented(f"{self.peer_name} does not serve {'.'.join(name)}", never_ran=True)
        return entry

    def slots_of(self, method: MethodEntry) -> RemoteSlots | None:
        """Return the slots of a method at the server; None if it has announced none."""
        if method.slots is not None and method.number not in self.slots:
            send = partial(self._send_demand, method.number)
            # A call that is uploaded while its slot is still busy must be idempotent or tentative. Only unary calls can
            # be tentative.
            may_upload_ahead = method.idempotent or method.shape is Shape.UNARY
            self.slots[method.number] = RemoteSlots(method.slots, send, self, goes_early=may_upload_ahead)
        return self.slots.get(method.number)

    def bytes_to_send(self, body: bytes) -> int:
        """Return the size of a request without the parts that the server has; 0 if it needs no stream of its own."""
        if len(body) <= self._lane_limit:
            return 0
        layout = layout_of(body)
        parts = self._sent_parts
        if layout is None or parts is None:
            return len(body)
        return len(body) - parts.confirmed_bytes(layout)

    def calls_that_fit(self, name: tuple[str, str], size: int) -> int:
        """Return how many requests of this size for a method fit into the server's ``max_request_bytes``, at most."""
        room = self._request_bytes.size
        counted_size = min(max(size, 1), room)
        # At best, a request to N worker processes counts with 1/N of its size, because they share repeated arguments.
        return room * self.methods[name].processes // counted_size

    def _send_demand(self, number: int, demand: Demand) -> None:
        self.path.on_demand(number, demand.wanted, self._pump.clock.current_time())
        self._write_in_order(encode_demand(number, demand))

    def _send_keep(self, body: bytes) -> None:
        self._write_in_order(encode_frame(FrameKind.KEEP, 0, body=body))

    def _write_in_order(self, frame: bytes) -> None:
        """Write a frame on the first lane. Frames on one stream cannot overtake each other."""
        if self._lanes and self._closed is None:
            lane = self._lanes[0]
            if lane not in self._streams:
                self._begin_lane(lane)
            self.write(lane, frame)

    def _begin_lane(self, lane: int) -> None:
        """Send the first byte of a lane, which tells the server the kind of the stream, and start to read the lane."""
        self.write(lane, bytes([StreamKind.LANE]))
        self.expect(lane, StreamKind.LANE)

    async def call(
        self, kind: FrameKind, number: int, body: bytes, timeout_ms: int, *, even_draining: bool = False
    ) -> bytes:
        """Call a unary method and return its encoded result. A checkpoint; cancelling cancels the handler.

        Args:
            kind: CALL, CALL_WITH_METADATA or CALL_WITH_KEY.
            number: from :meth:`method`.
            body: the encoded arguments.
            timeout_ms: the time left until the deadline, 0 for none.
            even_draining: call a draining server too; it still serves built-in services.

        Raises:
            StatusError: the error that the call ended with.
        """
        deadline = self._deadline_in(timeout_ms)
        if len(self._calls) >= self._max_calls:
            await self._wait_for_room()
        if len(body) > self._lane_limit:
            return await self._call_on_stream(
                LargeCall(kind, number, body, timeout_ms, deadline, even_draining, kind in TENTATIVE_CALLS)
            )
        self._check_open(even_draining=even_draining)
        waiter = PendingCall()
        waiter.is_tentative = kind in TENTATIVE_CALLS
        waiter.deadline = deadline
        self.send_call(waiter, kind, number, body, timeout_ms)
        return await waiter.wait()

    def _deadline_in(self, timeout_ms: int) -> float:
        return self._pump.clock.current_time() + timeout_ms / 1000 if timeout_ms else math.inf

    def can_send(self, body: bytes) -> bool:
        """Return whether a call with these arguments fits on a lane, and is within the limit of calls in flight.

        This does not check whether the connection has ended, or whether the server drains.
        """
        return len(body) <= self._lane_limit and len(self._calls) < self._max_calls

    def send_call(self, waiter: PendingCall, kind: int, number: int, body: bytes, timeout_ms: int) -> None:
        """Send a small call that :meth:`can_send` allows; its answer goes to ``waiter``.

        A lone call is sent immediately, for latency. If more calls may follow, it waits for the next flush, so that the
        calls share packets. If the connection was about to close, the call fails as soon as it has closed.
        """
        waiter.session = self
        waiter.is_in_flight = True
        waiter.call_id = call_id = self._calls.begin(waiter)
        frame = pack_head(len(body), kind, call_id, number, timeout_ms) + body
        if self._measured is None and self.load_estimator is not None:
            self._measure(waiter, self.load_estimator)
        pump = self._pump
        queued = self._output.get(self._lane)
        if queued is not None:  # Calls already wait on the current lane. Join them, to share their packets.
            waiter.lane = self._lane
            queued.append(frame)
            # The first half of a burst of calls is complete. A *busy* pump is about to flush anyway.
            if len(queued) == self._flush_after and not pump.busy:
                self._flush_after = 0
                pump.flush()
            return
        # This is the first call since the last flush, so it takes the next lane.
        waiter.lane = lane = self._lane = next(self._next_lanes)
        if lane not in self._streams:
            self._begin_lane(lane)
        # Other calls are in flight, or `on_lane` has just woken many callers, or the pump is about to flush anyway.
        more_may_follow = len(self._calls) > 1 or self._flush_after or pump.busy
        if more_may_follow:
            self.write(lane, frame)
        elif self._link is None or not pump.send_at_once(self._link, lane, frame):
            # The condition has tried to send the lone call directly. That fails if other output is waiting, or if the
            # QUIC engine has no such fast path. So write the call in the usual way, and flush it now.
            pump.cork()  # The pump now counts as busy, so `write` does not wake its flusher task, which is slower.
            self.write(lane, frame)
            pump.finish()  # This flushes.

    def _measure(self, waiter: PendingCall, estimator: LoadEstimator) -> None:
        """Begin to measure the duration of a call, unless it is skipped because calls are very frequent.

        Whenever a measurement begins within ``_SAMPLE_INTERVAL`` seconds of the previous measurement, one more call is
        skipped before the next, up to ``_MAX_SKIPPED``. After a longer gap, no calls are skipped.
        """
        if self._to_skip:
            self._to_skip -= 1
        elif self.peer_hello is not None:
            now = self._pump.clock.current_time()
            if now >= self._measured_since + _SAMPLE_INTERVAL:
                self._skip_count = 0
            elif self._skip_count < _MAX_SKIPPED:
                self._skip_count += 1
            self._to_skip = self._skip_count
            self._measured = waiter
            self._measured_since = now
            estimator.sent(self.peer_hello.node_id, now)

    def _end_measuring(self, *, has_result: bool) -> None:
        """Tell the load estimator how long the measured call took, or that it ended without a result."""
        self._measured = None
        if self.load_estimator is None or self.peer_hello is None:
            return
        if has_result:
            self.load_estimator.answered(self.peer_hello.node_id, self.heard_at - self._measured_since, self.heard_at)
        else:
            self.load_estimator.abandoned(self.peer_hello.node_id)

    async def _call_on_stream(self, call: LargeCall) -> bytes:
        """Make a call that is too large for a lane."""
        check_request(call.body, self.message_limit, self.peer_name)
        if (layout := layout_of(call.body)) is not None:
            return await self._call_with_parts(call, layout)
        return await self._call_counted(call, len(call.body))

    async def _call_counted(self, call: LargeCall, size: int) -> bytes:
        """Make a large call, once ``size`` bytes of the server's ``max_request_bytes`` are free for it."""
        await self._request_bytes.take(size)
        try:
            await self._wait_to_send(len(call.body))
            self._check_open(even_draining=call.even_draining)
            waiter = self._request(StreamKind.CALL, call.kind, call.number, call.timeout_ms, call.body)
            waiter.is_tentative = call.is_tentative
            waiter.deadline = call.deadline
            return await waiter.wait()
        finally:
            self._request_bytes.release(size)

    async def _call_with_parts(self, call: LargeCall, layout: Layout) -> bytes:
        """Make a call that refers to its repeating parts instead of containing them; failing that, send it whole.

        ``layout`` says where the parts are in the request. The steps are:

        1. Choose the parts that are worth sharing. If there are none, go to step 4.
        2. Upload the chosen parts that the server lacks.
        3. Send the request with *holes* in place of those parts. If the server has dropped a part meanwhile, it answers
           with ``MissingPart``. Then go back to step 2, for at most ``_MAX_UPLOADS`` rounds in total.
        4. If no round has succeeded, send the whole request.
        """
        server = self.peer_hello
        size = len(call.body)
        if server is None or not server.keeps_parts:
            return await self._call_counted(call, size)
        if size >= MAPPED_BYTES and not layout.borrowed_bytes:
            # The request is very large, and shares no bytes with earlier requests. But tasks that were started together
            # with this one may be about to send the same argument. Let them encode it first, to reveal that it repeats.
            await trio.lowlevel.checkpoint()
        if self._sent_parts is None:
            self._sent_parts = SentParts(self._pump, server, self._send_keep)
        parts = self._sent_parts
        with parts.using(layout) as chosen:
            for _ in range(_MAX_UPLOADS if chosen else 0):
                await self._upload(parts, chosen, even_draining=call.even_draining)
                # A hole is the offset, the size and the upload number of a part that is left out of the request.
                holes = [(at, part.size, chosen[part].number) for at, _, part in layout.places if part in chosen]
                # The third argument is the size of what precedes the arguments in the body, such as metadata.
                body = join_references(call.kind, as_parts(call.body), size - layout.size, holes)
                # The server counts the holes against its `max_request_bytes` too, except those that its workers share.
                counted = counted_bytes(size, (hole_size for _, hole_size, _ in holes), server, call.number)
                try:
                    return await self._call_counted(call._replace(kind=FrameKind.SPLICED_CALL, body=body), counted)
                except MissingPart:
                    parts.note_missing({number for _, _, number in holes})
            return await self._call_counted(call, size)

    async def _upload(self, parts: SentParts, chosen: Mapping[LongPart, SentPart], *, even_draining: bool) -> None:
        """Upload the parts that the server lacks, unless another call does so first."""
        if all(sent.is_confirmed for sent in chosen.values()):
            return
        async with parts.uploading:
            missing = {part: sent for part, sent in chosen.items() if not sent.is_confirmed}
            if not missing:
                return
            size = sum(part.size for part in missing)
            await self._request_bytes.take(size)
            uploads: list[tuple[SentPart, PendingCall]] = []
            try:
                parts.begin_uploads(missing.values())
                for part, sent in missing.items():
                    await self._wait_to_send(part.size)
                    self._check_open(even_draining=even_draining)
                    content = cast(bytes, Parts([part.content()]))
                    high, low = divmod(sent.number, 1 << 32)  # The number takes both numeric fields of the header.
                    uploads.append((sent, self._request(StreamKind.CALL, FrameKind.SHARE, high, low, content)))
                for sent, upload in uploads:
                    await upload.wait()
                    sent.is_confirmed = True
            except StatusError as error:
                error.never_ran = True  # the call itself was not sent
                raise
            finally:
                for _, upload in uploads:
                    upload.cancel()
                self._request_bytes.release(size)

    async def _wait_to_send(self, size: int) -> None:
        """Wait until little enough output is unacknowledged, and the limit of calls in flight allows another call."""
        await self.senders.wait_to_call(self.link, size)
        # Both conditions must hold together, and each wait may undo the other.
        while self._closed is None and len(self._calls) >= self._max_calls:
            await self._wait_for_room()
            await self.senders.wait_to_call(self.link, size)

    async def open_call(
        self, kind: FrameKind, number: int, body: bytes, timeout_ms: int, *, even_draining: bool = False
    ) -> CallStream:
        """Call a streaming method; return its stream when the server has accepted the call.

        A checkpoint; cancelling cancels the handler. The caller must end the stream with :meth:`close_call`.

        Args:
            kind: CALL, CALL_WITH_METADATA or CALL_WITH_KEY.
            number: from :meth:`method`.
            body: the encoded arguments, without the stream of requests.
            timeout_ms: the time left until the deadline, 0 for none.
            even_draining: call a draining server too; it still serves built-in services.

        Raises:
            StatusError: the call was rejected; no request was taken from the application's iterator.
        """
        check_request(body, self.message_limit, self.peer_name)
        deadline = self._deadline_in(timeout_ms)
        await self._wait_to_send(len(body))
        self._check_open(even_draining=even_draining)
        config = self._config
        stream = CallStream(  # Its stream id and its call id are set below.
            self, -1, 0, credit=0, window=config.stream_window_bytes, watermark=config.send_watermark_bytes
        )
        stream.call_id = self._calls.begin(stream)
        stream.deadline = deadline
        data = bytes([StreamKind.CALL]) + encode_frame(kind, stream.call_id, number, timeout_ms, bytes(body))

        def begin(stream_id: int) -> None:
            if stream.is_over:  # cancelled before the peer allowed another stream
                self._cancel_stream(stream_id)
                return
            stream.stream_id = stream_id
            inbound = self.expect(stream_id, StreamKind.CALL)
            inbound.call_id = stream.call_id
            inbound.call_stream = stream
            if len(data) > SMALL_BYTES:
                self._time_transfer(len(data))
            self.write(stream_id, data)

        self.with_stream(begin)
        try:
            await stream.wait_accepted()
        except BaseException:
            self.close_call(stream)
            raise
        return stream

    def close_call(self, stream: CallStream) -> None:
        """Release a streaming call; if it has not ended, cancel it at the server."""
        stream.finish()
        if stream.has_ended or self._closed is not None:  # `has_ended` says that the server has finished sending.
            return
        if stream.requests_failed:  # The stream of requests has ended with an error, which the server gets.
            self.write_last(stream.stream_id, b"")  # The server's answer to that error ends the call.
        else:
            self._cancel_call(stream)

    def _cancel_call(self, stream: CallStream) -> None:
        """Cancel a streaming call."""
        self._calls.end(stream.call_id)
        self._make_room()
        if stream.stream_id >= 0:  # Otherwise the call has no stream yet. `begin` in `open_call` will reset it.
            # Most tasks do not wait for the end of a cancelled handler. `add` returns True if the current task will.
            is_awaited = self._cancelled_streams.add(stream.stream_id)
            self._cancel_stream(stream.stream_id, stream.deadline, is_awaited=is_awaited)

    def _cancel_stream(self, stream_id: int, deadline: float = math.inf, *, is_awaited: bool = False) -> None:
        """Reset a call's own stream. With ``is_awaited``, a task waits until the server's handler has ended."""
        self._forget_stream(stream_id)
        self._output.pop(stream_id, None)
        self._long.drop(stream_id)
        code = STREAM_TIMED_OUT if is_at_deadline(self._pump.clock.current_time(), deadline) else STREAM_CANCELLED
        self.link.reset(stream_id, code)
        # STOP_SENDING would make the server end its half immediately. Without it, the server ends that half when the
        # handler has ended, which is the signal that a waiting task needs.
        if not is_awaited:
            self.link.stop(stream_id, code)

    async def exchange_state(self, payload: bytes) -> bytes:
        """Send this node's list of members and return the peer's. A checkpoint; cancelling abandons the exchange.

        Raises:
            Unavailable: the connection was lost.
            ResourceExhausted: the state is too large.
        """
        if len(payload) > MAX_STATE_BYTES:
            raise ResourceExhausted(f"state of {len(payload)} bytes is above the limit of {MAX_STATE_BYTES}")
        self._check_open()
        return bytes(await self._request(StreamKind.STATE, FrameKind.STATE, 0, 0, payload).wait())

    def _request(
        self, stream_kind: StreamKind, kind: FrameKind, number: int, timeout_ms: int, body: bytes
    ) -> PendingCall:
        """Send a request on a stream of its own, and return the object that waits for the answer."""
        waiter = PendingCall()
        waiter.session = self
        waiter.is_in_flight = True
        waiter.call_id = self._calls.begin(waiter)
        head = bytes([stream_kind]) + encode_head(kind, waiter.call_id, number, timeout_ms, len(body))

        def send(stream_id: int) -> None:
            if waiter.is_in_flight:
                waiter.stream_id = stream_id
                self.expect(stream_id, stream_kind).call_id = waiter.call_id
                if len(body) > SMALL_BYTES:
                    self._time_transfer(len(body))
                self.write_last(stream_id, head, body)
            else:  # cancelled before the peer allowed another stream
                self._cancel_stream(stream_id)

        self.with_stream(send)
        return waiter

    def stop_waiting(self, waiter: PendingCall) -> None:
        """Make sure that no answer wakes a cancelled waiter. The waiter later calls :meth:`send_cancel` as well."""
        if waiter is self._measured:
            self._end_measuring(has_result=False)
        if waiter.lane >= 0:  # The lane is -1 for a call with a stream of its own.
            # A call on a lane counts as in flight until the server has answered it, so its id stays, without a waiter.
            self._calls.cancel(waiter.call_id)
        elif self._calls.end(waiter.call_id) is not None:
            self._make_room()

    def send_cancel(self, waiter: PendingCall) -> None:
        """Tell the server that the caller has stopped waiting, and whether its deadline is the reason."""
        if self._closed is not None:
            return
        if waiter.lane >= 0:
            is_late = is_at_deadline(self._pump.clock.current_time(), waiter.deadline)
            reason = Status.DEADLINE_EXCEEDED if is_late else 0
            self.write(waiter.lane, encode_frame(FrameKind.CANCEL, waiter.call_id, reason))
            self._cancelled.add(waiter.call_id)
        elif waiter.stream_id is not None:
            self._cancel_stream(waiter.stream_id, waiter.deadline)

    def _check_open(self, *, even_draining: bool = False) -> None:
        """Raise an error if no call may be sent: the connection has ended, or the server drains (shuts down)."""
        if self._closed is not None:
            raise self._why_closed(never_ran=True)
        if self.is_draining and not even_draining:
            raise Unavailable(f"{self.peer_name} is draining", never_ran=True)

    async def _wait_for_room(self) -> None:
        """Wait until the server's limit of calls in flight allows another call, or the connection has ended."""
        while self._closed is None and len(self._calls) >= self._max_calls:
            event = trio.Event()
            self._blocked.append(event)
            try:
                await event.wait()
            except BaseException:
                if event.is_set():
                    self._make_room()  # This task was woken but will not call, so wake the next task instead.
                else:
                    self._blocked.remove(event)
                    if event is self._last_stuck:  # The next task that gets room ends the watch instead.
                        self._last_stuck = None
                raise

    def _make_room(self) -> None:
        """Wake the first task in :meth:`_wait_for_room`, because a call has ended."""
        if self._blocked:
            event = self._blocked.popleft()
            event.set()
            if self._last_stuck in (event, None):
                self._stuck_since = None

    def warn_if_stuck(self, now: float) -> None:
        """Warn once if calls wait for long at the server's limit. The endpoint calls this periodically."""
        if not self._blocked:
            self._stuck_since = None
        elif self._stuck_since is None:
            self._stuck_since = now
            self._last_stuck = self._blocked[-1]
        elif now - self._stuck_since >= _STUCK_SECONDS and not self._has_warned:
            self._has_warned = True
            log.warning(
                "calls to %s have waited for %.0f s, because the connection has %d calls in flight. "
                "If these are streams or long polls, raise max_calls_per_connection at the server",
                self.peer_name,
                now - self._stuck_since,
                self._max_calls,
                extra={"peer": self.peer_name},
            )

    def _why_closed(self, *, never_ran: bool) -> RpcNetError:
        return error_of_end(self._closed, self.failure, self.peer_name or "the peer", never_ran=never_ran)

    # --- input

    def on_ready(self) -> None:
        """Open the control stream, and send HELLO."""
        try:
            self._control = self.link.open_stream()
        except StreamsExhausted:  # usually, the server has closed the connection at once: that reason is reported
            self.close(CLOSE_PROTOCOL_ERROR, "the server accepts no streams")
            return
        self.expect(self._control, StreamKind.CONTROL)
        self.send_hello(self._control, bytes([StreamKind.CONTROL]))

    def on_hello(self, hello: Hello) -> None:
        """Store the server's description, and wake the waiting callers."""
        self.learn(hello)
        self.open_lanes(hello)
        self.set_open()

    def learn(self, hello: Hello) -> None:
        """Store the server's methods and limits."""
        self.message_limit: int = min(self._config.max_message_bytes, hello.max_message_bytes)
        self._request_bytes = ByteSemaphore(hello.max_request_bytes)
        self._lane_limit = min(self._lane_limit, self.message_limit)
        self.methods = methods_of(hello.services)
        self.slots = {}
        self.reads_notes = hello.knows_notes

    def set_open(self) -> None:
        """Wake the callers that wait for the connection."""
        self.is_open = self.was_open = True
        self._opened.set()

    def open_lanes(self, hello: Hello) -> None:
        """Open the lanes and allow calls. The lanes come first, before large calls can use up the allowed streams.

        Nothing is sent yet: the server learns of a lane when the lane is first used.
        """
        self._max_calls = hello.max_calls
        try:
            self._lanes = [self.link.open_stream() for _ in range(self._config.lanes)]
        except StreamsExhausted:
            if self.link.has_ended:  # the server closed the connection right after HELLO
                return
            raise ProtocolError(f"HELLO frame: the server allows less than {self._config.lanes} lanes") from None
        self._lane = self._lanes[-1]
        self._next_lanes = cycle(self._lanes)

    def on_control(self, frame: Frame) -> None:
        if frame.kind != FrameKind.GOAWAY:
            raise refuse_unexpected(frame, "control")
        self.is_draining = True

    def check_stream(self, stream_id: int, kind: StreamKind) -> None:
        """Allow only result streams to be opened by the server."""
        if kind is not StreamKind.RESULT:
            raise ProtocolError(f"the server may not open a {kind.name} stream")

    def _meet_stream(self, stream_id: int, data: bytes, *, end: bool) -> InboundStream | None:
        """Also reject data on a lane that this side has opened but not used yet."""
        if stream_id in self._lanes and not end:
            raise ProtocolError("the server wrote on a lane that the client has not used")
        return super()._meet_stream(stream_id, data, end=end)

    def on_lane(self, lane: int, stream: InboundStream, frames: Sequence[Fields]) -> None:
        """Wake the callers that these frames answer, and record the server's load from the last result."""
        calls = self._calls
        calls_before = len(calls)
        load = 0  # This stays 0 if the frames have no result for a waiting call.
        noted_code = 0
        # `a` and `b` are the two numbers in a frame's header. In a RESULT, `a` is the server's number of calls in
        # progress, and `b` is the digest of its application code.
        for kind, call_id, a, b, body in frames:
            if kind != RESULT:
                self._on_other_than_result(stream, Frame(kind, call_id, a, b, body))
                continue
            waiter = calls.pop(call_id, None)
            if self._blocked:
                self._make_room()
            if waiter is None or waiter.lane < 0:  # The call was cancelled, or it has a stream of its own.
                self._on_stray_answer(stream, kind, call_id, waiter)
                continue
            if waiter is self._measured:
                self._end_measuring(has_result=True)
            load = a
            if b != noted_code:  # The results of a burst nearly always come from the same code.
                noted_code = b
                if self._pump.code_watchers:
                    self._note_code(b)
            waiter.succeed(body)
        calls_left = len(calls)
        woken = calls_before - calls_left
        if woken >= _MIN_SPLIT_CALLS and woken > 2 * calls_left:
            # The server is nearly idle now, and the woken tasks will probably call again. Send the first half of their
            # calls early, so that the server can begin with them while the other half is being made.
            self._flush_after = woken // 2
        else:
            self._flush_after = 0
        if load and self.load_estimator is not None and self.peer_hello is not None:
            calls_of_others = load - 1 - calls_left  # The server has also counted the call that it answered.
            self.load_estimator.reported(self.peer_hello.node_id, calls_of_others, self.heard_at)

    def _on_other_than_result(self, stream: InboundStream, frame: Frame) -> None:
        """Handle an ERROR frame or a frame about slots, and refuse any other frame."""
        if frame.kind == FrameKind.ERROR:
            self._on_error(stream, frame)
        # In the frames about slots, `a` is the number of the method.
        elif frame.kind in _ABOUT_SLOTS and stream.kind is StreamKind.LANE and frame.a in self.slots:
            self._on_slot_frame(frame)
        else:
            raise refuse_unexpected(frame, stream.kind.name.lower())

    def _on_error(self, stream: InboundStream, frame: Frame) -> None:
        # Decode before the call is removed. If the frame is malformed, the call must fail with the connection.
        error = status_error_of(frame)
        waiter = self._calls.end(frame.call_id)
        self._make_room()
        if waiter is None or waiter.lane < 0:
            self._on_stray_answer(stream, frame.kind, frame.call_id, waiter)
            return
        if waiter is self._measured:
            self._end_measuring(has_result=False)
        waiter.fail(error)

    def _on_stray_answer(
        self, stream: InboundStream, kind: int, call_id: int, waiter: PendingCall | CallStream | None
    ) -> None:
        """Handle an answer for which no call on a lane waits."""
        if waiter is None:  # The call was cancelled, and the answer only says that its handler has ended.
            self._cancelled.has_ended(call_id)
            return
        waiter.fail(Unavailable("the server broke the protocol"))
        raise ProtocolError(f"{FrameKind(kind).name} frame on a {stream.kind.name} stream for a call on another")

    def _note_code(self, digest: int) -> None:
        """Report the digest of the server's code to each running scatter (a call to many servers).

        This happens before the result is delivered, because the result may end the scatter.
        """
        if not digest:
            return
        for watcher in tuple(self._pump.code_watchers):
            watcher(self, digest)

    def expire_streams(self, timeout: float) -> None:
        """Cancel stalled streams, but only while no call waits.

        A stalled RESULT stream may hold the answer of any waiting call, and the server would not send it again.
        """
        if not self._calls:
            super().expire_streams(timeout)

    def count_partial(self, stream: InboundStream, size: int) -> None:
        """Also limit the memory that the incomplete answers of all streams take together."""
        self._incomplete.change(stream.counted, size)
        super().count_partial(stream, size)

    def on_frame(self, stream_id: int, stream: InboundStream, frame: Frame) -> None:
        """Wake the caller that this frame answers."""
        if stream.kind in _OWN_KINDS:
            self._on_own_stream(stream_id, stream, frame)
        else:  # A RESULT stream carries an answer that was too long for the lane of its call.
            self.on_lane(stream_id, stream, (frame,))

    def _on_slot_frame(self, frame: Frame) -> None:
        """Handle an OFFER of free slots, or a CONFIRM that says that a tentative call has got its slot."""
        if frame.kind == FrameKind.OFFER:
            self.path.on_offer(frame.a, self.round_trip, self.unsent_bytes, self._pump.clock.current_time())
            self.slots[frame.a].on_offer(decode_offer(frame))
        elif isinstance(waiter := self._calls.get(frame.call_id), PendingCall) and waiter.is_tentative:
            # The frame is a CONFIRM. The caller still waits, so let the server start the call.
            waiter.is_tentative = False
            self._write_in_order(encode_frame(FrameKind.CONFIRM, frame.call_id, frame.a))

    def _on_own_stream(self, stream_id: int, stream: InboundStream, frame: Frame) -> None:
        """Handle a frame on a call's own stream, up to its answer."""
        kind = frame.kind
        call_stream = stream.call_stream
        if stream.call_id is None:
            raise ProtocolError(f"{FrameKind(kind).name} frame after the answer")
        if call_stream is not None and kind == FrameKind.ITEM:
            call_stream.put(frame.body)
            if call_stream.is_over:  # This side reads no more results, so the server can stop.
                self._cancel_call(call_stream)
            return
        if call_stream is not None and kind == FrameKind.CREDIT:
            call_stream.grant(frame.b)
            return
        # Any other frame must be the answer, which ends the call.
        error = None
        kind_of_success = FrameKind.STATE if stream.kind is StreamKind.STATE else FrameKind.RESULT
        if kind == FrameKind.ERROR:
            error = status_error_of(frame)
        elif kind != kind_of_success:
            raise refuse_unexpected(frame, stream.kind.name.lower())
        waiter = self._calls.end(stream.call_id)
        stream.call_id = None  # Any further frame on this stream is an error.
        if waiter is not None:
            if error is None:
                self._note_code(frame.b)
                waiter.succeed(frame.body)
            else:
                waiter.fail(error)
            self._make_room()
        if call_stream is not None and not call_stream.is_over:
            # The call has its answer, and this side has not finished the stream yet. So close this side's half now.
            self.write_last(stream_id, b"")

    def on_stream_end(self, stream_id: int, stream: InboundStream) -> None:
        """Fail the call of a stream that was closed without an answer."""
        if stream.kind in (StreamKind.CONTROL, StreamKind.LANE):
            raise ProtocolError(f"the server closed a {stream.kind.name} stream")
        self._fail_call(stream_id, stream, "the server closed the call's stream without an answer")

    def on_stream_reset(self, stream_id: int, stream: InboundStream | None) -> None:
        """Fail the call of a stream that was reset."""
        if stream is not None:
            self._fail_call(stream_id, stream, "the server reset the call's stream")
        else:  # This side has cancelled the call and forgotten its stream. The reset says that the handler has ended.
            self._cancelled_streams.has_ended(stream_id)

    def on_stream_stopped(self, stream_id: int) -> None:
        """Keep waiting: a server that has answered wants no more requests."""

    def _fail_call(self, stream_id: int, stream: InboundStream, message: str) -> None:
        """Fail the call of a stream if the call still waits, and reset this side's half of the stream."""
        waiter = None if stream.call_id is None else self._calls.end(stream.call_id)
        if waiter is not None:
            waiter.fail(Unavailable(message))
            self._make_room()
            self.link.reset(stream_id, STREAM_CANCELLED)

    def on_closed(self, reason: LinkClosed) -> None:
        """Fail every call."""
        if self.was_open and reason.kind is CloseKind.UNAUTHENTICATED:
            # `error_of_end` turns this kind into an error with `never_ran`. But the server has sent HELLO, so it may
            # have run calls, and the kind is replaced. A server can really refuse this side after its HELLO: it takes
            # early (0-RTT) data during the handshake, and verifies this side again at the end of the handshake.
            self._closed = msgspec.structs.replace(reason, kind=CloseKind.PROTOCOL)
        self.is_open = False
        self._on_end()
        self._opened.set()
        self._request_bytes.lift_limit()
        if self._sent_parts is not None:
            self._sent_parts.clear()
        if self._measured is not None:
            self._end_measuring(has_result=False)
        self._cancelled.end_all()
        self._cancelled_streams.end_all()
        for waiter in self._calls.end_all():
            never_ran = isinstance(waiter, PendingCall) and (
                waiter.is_tentative or waiter.stream_id in self._long.cut_off
            )
            waiter.fail(self._why_closed(never_ran=never_ran))
        self.slots = {}
        while self._blocked:
            self._blocked.popleft().set()

    def fail(self, error: ProtocolError | VersionMismatch) -> None:
        """Close the connection because the server violated the protocol, and take no more calls."""
        self.is_open = False
        super().fail(error)

    def shut(self) -> None:
        """Close the connection gracefully."""
        self.close(CLOSE_NORMAL, "closed by the client")
