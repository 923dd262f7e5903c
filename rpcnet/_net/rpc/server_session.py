"""The serving side of a connection: receives calls, queues them and sends the answers.

A :class:`ServerSession` turns the frames of one connection into :class:`IncomingCall` objects, and hands them to the
*sink*, which is the call queue of the port. The code that runs the handlers later ends each call with one of three
methods: ``answer`` sends a result, ``refuse`` sends an error, and ``forget`` ends the call without an answer.

The base class (``session.py``) cuts the bytes of the QUIC connection, the *link*, into frames, and calls the ``on_*``
methods here. A small call arrives on a *lane*, a long-lived stream that many calls share. A large or streaming call has
a stream of its own. A call is *in flight* from its arrival until it has ended here. Answers collect until the *pump*,
which does the I/O of the UDP port (``pump.py``), *flushes* them to the network.

The life of a call:

1. Its frame arrives in ``on_lane`` or, on a stream of its own, in ``on_frame``. ``_call_of`` creates the call.
2. ``_accept`` counts the call as in flight (``_incoming``), or refuses it at a limit. ``on_lane`` has a fast path.
3. If the client is behind with reading, the call waits in ``_held``, until ``link_progress`` releases it.
4. The sink gets the call, and its handler runs.
5. ``answer`` or ``refuse`` passes the answer to ``_send``, and ``_end`` stops counting the call. ``answer`` has a fast
   path. An answer that needs a RESULT stream first waits for that stream, and its call is in flight meanwhile.
6. While a long answer (see below) is being sent on a RESULT stream, its call is in ``_long_results``, so that a CANCEL
   frame can still stop the answer.

The rules for calls:

* A call is passed on undecoded; the RPC server interprets it.
* An answer returns on the stream of its call. An answer that is too large for a lane gets a new stream, a RESULT
  stream.
* A CANCEL frame, or a reset or stop of a call's own stream, cancels the handler. The call stays in flight until the
  handler has ended. Some callers wait for that, so it is reported: with an ERROR on the lane, or by ending the stream.
* A client that is a node may also accept calls on the same connection (``two_way.py``). Each node then has a
  ``ServerSession`` and a ``ClientSession``. In this file, "the client" is always the peer, whichever side has dialled.

The rules that bound the memory which one client can make this side use:

* The *watermark* (``send_watermark_bytes``) is how much output may be unacknowledged. Above it, new requests are *held
  back*: they count as in flight, but do not go to the sink yet. So a client that reads nothing makes this side buffer
  at most the watermark and one answer per call in flight.
* A *long* answer is one that exceeds the watermark by itself. Long answers wait here, and are sent one after another
  (``long_bodies.py``). While they take more than ``max_request_bytes``, new requests are held back as well.
* A large request counts towards ``max_request_bytes`` from its first byte until the call has ended. A call that exceeds
  this limit is refused. A client learns the limit from this side's HELLO (the first frame of each side).

This file also carries the frames about *slots*, with which a method limits its concurrent calls. They are explained
beside their methods, under "slots".
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Protocol, cast

import attrs
import trio

from rpcnet._core.addresses import format_address
from rpcnet._core.calls.bodies import (
    Hello,
    encode_error,
    size_error,
    split_key,
    split_metadata,
)
from rpcnet._core.calls.calls import (
    MISSING_PART,
    RETURNED,
    IncomingCalls,
    MissingPart,
    Returned,
    refuse_unexpected,
    status_error_of,
)
from rpcnet._core.calls.framing import (
    CALL,
    CALL_WITH_KEY,
    CALL_WITH_METADATA,
    LOOSE_CALL,
    RESULT,
    TENTATIVE_CALLS,
    Fields,
    Frame,
    FrameKind,
    StreamKind,
    as_frame,
    encode_frame,
    encode_head,
    pack_head,
)
from rpcnet._core.calls.notes import implied_note, split_note
from rpcnet._core.calls.sharing import check_offsets, counted_bytes, split_references
from rpcnet._core.codec.spliced import Spliced
from rpcnet._core.scheduling.messages import MAX_OFFERS, Demand, Offer, decode_demand, encode_offer
from rpcnet._core.scheduling.transfers import LARGE_RESULT_BYTES, Distance, Sent
from rpcnet._net.pump import PortPump
from rpcnet._net.quic.endpoint import LinkClosed, QuicLink
from rpcnet.config import RpcConfig
from rpcnet.errors import CallCancelled, ProtocolError, ResourceExhausted, Status, StatusError, Unavailable

from .call_stream import CallStream
from .incoming_call import LOOSE, IncomingCall
from .session import MAX_STATE_BYTES, STREAM_CANCELLED, STREAM_DONE, STREAM_TIMED_OUT, InboundStream, Session
from .shared_arguments import KeptParts
from .two_way import ReverseClientSession

# Sets of frame kinds. A *loose* call may be returned to its caller, and a *tentative* call needs its caller's
# confirmation before it starts; see "slots" below.
_LOOSE_CALLS = frozenset({LOOSE_CALL, int(FrameKind.LOOSE_CALL_WITH_METADATA), *TENTATIVE_CALLS})
_CALLS = _LOOSE_CALLS | {CALL, CALL_WITH_METADATA, CALL_WITH_KEY}
_WITH_METADATA = _CALLS - {CALL, LOOSE_CALL, int(FrameKind.TENTATIVE_CALL)}
_LANE = StreamKind.LANE  # A global is faster to look up than a member of an enum.
_CONTROL = StreamKind.CONTROL
_CONTROL_STREAM = 0
"""The id of the first stream that a QUIC client opens."""
_MAX_OVERTAKING = 64 << 10
"""How many bytes may arrive on other streams before HELLO."""
_MAX_LANES = 64
_MAX_STATES = 4
"""How many exchanges of the membership state a peer may have open."""
_MAX_LOAD = 0xFFFF
"""Each result reports the number of calls in progress, in a field of 16 bits."""
_MAX_UNREAD_OFFERS = 1 << 16
"""After this many OFFER frames in a row to a client that is behind with reading, another DEMAND is an error."""
_UPLOAD_PAUSE = 1.0
"""Seconds without a new byte after which an incomplete request no longer counts as arriving."""
_CANCELLED = encode_error(CallCancelled("given up by the caller"))
# Values of the outcome in an ERROR frame; `RETURNED` and `MISSING_PART` are further values.
_MAY_HAVE_RUN = 0
_NEVER_RAN = 1


@attrs.frozen
class StateRequest:
    """A *state exchange*: a peer has sent its whole list of cluster members, and waits for this node's list."""

    payload: bytes
    """The peer's state, undecoded."""
    reply: Callable[[bytes], None] = attrs.field(eq=False)
    """Sends this node's state back; does nothing if the peer has gone."""


class CallSink(Protocol):
    """Takes the calls that have arrived, so that their handlers run; see ``CallQueue`` in ``endpoint.py``."""

    in_progress: int
    """The number of calls that the node is processing, including the one that is being answered."""
    code: int
    """The digest of the application's code in this process; 0 if it has no services of the application."""
    waiting: deque[IncomingCall]
    """Calls that have arrived and not started."""
    on_demand: Callable[[ServerSession, int, Demand], None] | None
    """Takes a caller's session, a method number and its DEMAND; raises ProtocolError if the method has no slots."""
    on_confirm: Callable[[IncomingCall], None] | None
    """Takes a tentative call that its caller has confirmed."""

    def accept(self, calls: Sequence[IncomingCall]) -> None:
        """Accept calls, in this order; must not raise."""


StateSink = Callable[[StateRequest], None]
"""Answers full-state exchanges; must not raise."""


class ServerSession(Session):
    """Receives the calls of the peer on one connection.

    The methods use this state of the base class::

        peer_hello    the client's HELLO; None until it has arrived
        _hello        this side's HELLO
        _closed       why the connection has ended; None while it is open
        _control      the id of the control stream; -1 until it is open
        _output       what has been written since the last flush, by stream id
        _long         the long answers that are still being sent, by stream id
        _streams      an `InboundStream` for each stream on which the client sends, by stream id

    An ``InboundStream`` shows how far the request on a call's own stream has come::

        call_id is None            the first frame is incomplete; `counted` bytes of it have arrived
        call_id is set             the first frame has arrived
        call_stream is set too     the call is an accepted streaming call, and later frames go to `call_stream`

    Args:
        pump: the pump of the connection's port.
        config: limits.
        hello: this side's HELLO.
        calls: takes the calls that arrive.
        states: answers the peer's exchanges of the membership state.
        on_end: called when the connection has ended.
        on_two_way: called when the client allows calls in the other direction; None if this side never makes any.
    """

    __slots__ = (  # Python finds the attributes of an object much more slowly if its dict has more than 30
        "_demands",
        "_held",
        "_implied_note",
        "_incoming",
        "_kept_parts",
        "_lane_count",
        "_long_results",
        "_on_end",
        "_on_two_way",
        "_overtaking",
        "_own_streams",
        "_request_bytes",
        "_short",
        "_sink",
        "_state_sink",
        "_states",
        "_unread_offers",
        "_watermark",
        "began_early",
        "distance",
        "is_client_draining",
        "is_two_way",
        "results",
        "reverse",
    )

    def __init__(
        self,
        pump: PortPump,
        config: RpcConfig,
        hello: Hello,
        *,
        calls: CallSink,
        states: StateSink,
        on_end: Callable[[ServerSession], None],
        on_two_way: Callable[[ServerSession], object] | None = None,
    ) -> None:
        super().__init__(pump, config, hello)
        self._on_two_way = on_two_way
        self._sink = calls
        self._state_sink = states
        self._states: set[int] = set()
        """The ids of the streams whose state exchange is not answered yet."""
        self._on_end = on_end
        self._incoming: IncomingCalls[IncomingCall] = IncomingCalls(config.max_calls_per_connection)
        self._own_streams: dict[int, IncomingCall] = {}  # The calls with a stream of their own, by stream id.
        self._request_bytes = 0  # The bytes of incomplete frames, and of the large requests in flight.
        self._kept_parts = KeptParts(pump, hello)
        self._short = 0
        """The largest result that both fits on a lane and is within the client's limit; 0 until that limit is known."""
        self._long_results: dict[int, tuple[int, IncomingCall]] = {}
        """The stream id and the call of each long result that is being sent, by call id, so that CANCEL can stop it."""
        self.began_early: bool = False
        """Whether this session received data before the handshake was complete."""
        self.is_two_way: bool = False
        """Whether the client accepts calls on this connection as well."""
        self.is_client_draining: bool = False
        """Whether the client has said that it accepts no new calls."""
        self.reverse: ReverseClientSession | None = None
        """The session through which this side calls the client; None before the first such call."""
        self._overtaking: list[tuple[int, bytes, bool]] = []
        """The ``(stream id, data, end)`` that arrived before HELLO. QUIC keeps no order between streams."""
        self._lane_count = 0
        self._demands: dict[int, int] = {}
        """The lane on which the latest DEMAND arrived, by method number."""
        self.results: dict[int, Sent] = {}
        """For each method with a DEMAND, how the sending of its latest large result went; by method number."""
        self.distance: Distance = Distance()
        """The round trip of the connection when nothing queues on its path."""
        self._unread_offers = 0
        """How many offers in a row were written while the client was behind with reading."""
        self._implied_note = IncomingCall.note  # For calls that carry no note; depends on the client's version.
        self._watermark = config.send_watermark_bytes
        self._held: deque[Callable[[], None]] = deque()
        """One function for each request that is held back, which passes the request to its sink."""

    @property
    def calls_in_flight(self) -> int:
        return len(self._incoming)

    @property
    def peer_id(self) -> str:
        """The id in the cluster that the peer claims to have; empty if it has none."""
        return "" if self.peer_hello is None else self.peer_hello.node_id

    @property
    def peer_address(self) -> str:
        """The source address of the peer's datagrams."""
        return format_address(self.link.address)

    @property
    def carries_both(self) -> bool:
        """Whether both sides make calls on the connection."""
        if self.reverse is not None:
            return self.reverse.has_called
        # If this side has dialled (`link.is_client`), it makes its calls through the session that has dialled, and
        # never has a `reverse`. Both sides then make calls as soon as the peer has opened a lane.
        return self._lane_count > 0 and self.link.is_client

    def send_goaway(self) -> None:
        """Tell the client that no new calls are accepted."""
        if self.peer_hello is not None and not self.is_closed:
            self.write(self._control, encode_frame(FrameKind.GOAWAY, 0))

    def refuse_uploads(self, error: StatusError) -> None:
        """Refuse the large requests that have only partly arrived. Their rest is ignored, so they can never run."""
        body = encode_error(error)
        for stream_id, stream in list(self._streams.items()):
            if stream.kind is StreamKind.CALL and stream.call_id is None:
                # The call id is 0, because a client knows a call with a stream of its own by that stream.
                self.write_last(stream_id, encode_frame(FrameKind.ERROR, 0, error.status, _NEVER_RAN, body))
                self._stop_reading(stream_id)

    # --- slots
    #
    # A method with slots runs a limited number of calls concurrently. Further calls wait at the client:
    #
    #     client -> server    DEMAND      calls of this method are waiting
    #     server -> client    OFFER       there is room for some of them
    #     client -> server    the calls
    #
    # A *loose* call may be returned to its caller if there is no room after all. A *tentative* call is uploaded while
    # its slot is still busy. When the slot is free, the server sends CONFIRM, and the call starts only after the client
    # has answered with CONFIRM. This file only carries these frames; `_core/scheduling/` makes the decisions.

    @property
    def is_uploading(self) -> bool:
        """Whether a large request is arriving."""
        recently = trio.current_time() - _UPLOAD_PAUSE
        # Look for a stream whose first frame has begun (`counted`), is not complete (no call id yet), and still grows.
        return any(
            stream.counted and stream.call_id is None and stream.since > recently for stream in self._streams.values()
        )

    def send_offer(self, number: int, offer: Offer) -> None:
        """Answer the client's demand for a method."""
        if self._closed is None:
            # Count the offers that pile up unread, so that `_on_demand` can refuse a client that only asks for more.
            self._unread_offers = self._unread_offers + 1 if self._is_full() else 0
            self.write(self._demands[number], encode_offer(number, offer))

    def ask_to_confirm(self, call: IncomingCall) -> None:
        """Tell the client that a tentative call has a slot."""
        if self._closed is None:
            self.write(self._demands[call.number], encode_frame(FrameKind.CONFIRM, call.call_id, call.number))

    def _on_confirm(self, call: IncomingCall | None) -> None:
        # The call is None if it has been returned to its caller meanwhile.
        if call is not None and call.is_tentative and self._sink.on_confirm is not None:
            self._sink.on_confirm(call)

    def _on_demand(self, lane: int, frame: Frame) -> None:
        if self.link.is_early or self._unread_offers > _MAX_UNREAD_OFFERS:
            raise ProtocolError("DEMAND frame before the handshake is complete, or while the offers are not read")
        demand = decode_demand(frame)
        number = frame.a  # The first number in the frame's header is the number of the method.
        if self._sink.on_demand is not None:
            self._demands[number] = lane  # This comes first, because the sink may answer with `send_offer` immediately.
            try:
                self._sink.on_demand(self, number, demand)
            except ProtocolError:
                del self._demands[number]  # The method has no slots, so `on_closed` must not withdraw this demand.
                raise

    # --- answers

    def answer(self, call: IncomingCall, body: bytes) -> None:
        """Send the result of a call; a result above the client's limit becomes ``ResourceExhausted``.

        The frame also tells the client this node's load, and the digest of the code that has produced the result: the
        code of a worker process (``call.code``) if the handler has run there, and otherwise the code of this process.
        """
        size = len(body)
        call_id = call.call_id
        is_short = size <= self._short and self._closed is None
        if is_short and not (call.own_stream or call.is_cancelled):
            # The fast path, for most answers. It does the same as `_send`, with fewer function calls.
            del self._incoming[call_id]
            if (load := self._sink.in_progress) > _MAX_LOAD:  # min() is slower
                load = _MAX_LOAD
            frame = pack_head(size, RESULT, call_id, load, call.code or self._sink.code) + body
            parts = self._output.get(call.stream_id)
            if parts is not None:  # Other answers on this lane already wait for the next flush.
                parts.append(frame)
                return
            pump = self._pump
            # Waiting for the next flush only pays if other answers may share it.
            is_only_call = load == 1  # The load includes this call.
            # The pump is *busy* while a burst of calls that it has read together is being handled.
            ends_burst = pump.busy and not self._sink.waiting
            is_last = is_only_call or ends_burst
            if not (is_last and pump.send_at_once(self.link, call.stream_id, frame)):
                self.write(call.stream_id, frame)
            return
        if size > self.message_limit:
            self.refuse(call, size_error("result", size, self.message_limit, self.peer_name))
            return
        if size > LARGE_RESULT_BYTES and call.number in self._demands and self._closed is None:
            # The scheduler of the method's slots takes into account how long a large result needs to reach the client.
            self.results[call.number] = self._time_transfer(size)
        load = min(self._sink.in_progress, _MAX_LOAD)
        self._send(call, encode_head(RESULT, call.call_id, load, call.code or self._sink.code, size), body)

    def refuse(self, call: IncomingCall, error: StatusError) -> None:
        """Send the error that a call ended with."""
        body = encode_error(error, self.message_limit)
        # The outcome tells the client whether it may safely send the call again.
        if not error.never_ran:
            outcome = _MAY_HAVE_RUN
        elif isinstance(error, Returned):
            outcome = RETURNED
        else:
            outcome = _NEVER_RAN
        head = encode_head(FrameKind.ERROR, call.call_id, error.status, outcome, len(body))
        self._send(call, head, body)

    def forget(self, call: IncomingCall) -> None:
        """End a call without an answer. If the client has cancelled the call, tell it that the handler has ended."""
        self._end(call)
        if self.is_closed:
            return
        if call.own_stream:
            self.link.reset(call.stream_id, STREAM_CANCELLED)
        elif call.is_cancelled:  # The 0 in the frame is the outcome, `_MAY_HAVE_RUN`.
            self.write(call.stream_id, encode_frame(FrameKind.ERROR, call.call_id, Status.CANCELLED, 0, _CANCELLED))

    def open_stream(self, call: IncomingCall, window: int) -> CallStream:
        """Accept a streaming call, allow the client to send ``window`` bytes, and return the call's stream."""
        credit = 0 if self.peer_hello is None else self.peer_hello.stream_window_bytes
        # `credit` is how many bytes this side may send at first, and `window` is the same for the client.
        call.stream = CallStream(
            self, call.stream_id, call.call_id, credit=credit, window=window, watermark=self._watermark
        )
        inbound = self._streams.get(call.stream_id)
        if inbound is not None:
            inbound.call_stream = call.stream
            call.stream.accept(window)
        elif call.is_cancelled:  # The stream is gone because the client has reset it, or the connection has ended.
            call.stream.fail(CallCancelled("cancelled by the caller"))
        else:  # The client has already closed its half of the stream, so no values will come.
            call.stream.accept(0)  # This accepts the call, and grants no credit.
            call.stream.end()
        return call.stream

    def _end(self, call: IncomingCall) -> None:
        """Stop counting a call as in flight, and release what it holds."""
        self._incoming.end(call.call_id)
        if call.own_stream:
            self._own_streams.pop(call.stream_id, None)
            self._request_bytes -= call.size
            call.size = 0
        if call.stream is not None:
            call.stream.abort()

    def _send(self, call: IncomingCall, head: bytes, body: bytes) -> None:
        """End a call, and send its answer on the call's own stream, on its lane, or on a new RESULT stream."""
        if call.is_cancelled or self._closed is not None:
            self.forget(call)
            return
        if call.own_stream:
            self._end(call)
            self.write_last(call.stream_id, head, body)
            if call.stream is not None and not call.stream.has_ended:
                # The handler has answered before the client's last value, so ask the client to stop sending.
                self.link.stop(call.stream_id, STREAM_DONE)
        elif len(body) <= self._config.lane_limit_bytes:
            self._end(call)
            self.write(call.stream_id, head + body)
        else:
            # The client limits the number of streams, so `_send_large` may only be called later.
            self.with_stream(lambda stream_id: self._send_large(stream_id, call, head, body), unidirectional=True)

    def _send_large(self, stream_id: int, call: IncomingCall, head: bytes, body: bytes) -> None:
        """Send an answer that is too large for its lane on a RESULT stream that has just been opened."""
        self._end(call)
        if call.is_cancelled:  # The caller gave up while the answer waited for its stream.
            self.link.reset(stream_id, STREAM_CANCELLED)
            self.forget(call)  # This tells the client on the lane that the call is over. Ending it twice is harmless.
        else:
            self.write_last(stream_id, bytes([StreamKind.RESULT]) + head, body)
            if self._long:  # Some long answers are still being sent.
                # Update `_long_results`: drop the results that have been sent meanwhile, and add this one if necessary.
                self._long_results = {
                    call_id: (result_stream, answered)
                    for call_id, (result_stream, answered) in self._long_results.items()
                    if result_stream in self._long
                }
                if stream_id in self._long:
                    self._long_results[call.call_id] = (stream_id, call)

    def _stop_result(self, stream_id: int, call: IncomingCall) -> None:
        """Stop sending a long result whose caller has given up."""
        if self._long.drop(stream_id):
            self.link.reset(stream_id, STREAM_CANCELLED)
            # The call has ended already. With this flag, `forget` sends the ERROR that replaces the lost answer.
            call.is_cancelled = True
            self.forget(call)

    # --- input

    def link_early(self, link: QuicLink) -> None:
        """Accept data before the handshake is complete; it may be replayed by an attacker."""
        self._link = link
        self.began_early = True

    def link_early_lost(self, link: QuicLink) -> None:
        """Do nothing: only the dialling side loses early data."""

    def link_data(self, link: QuicLink, stream_id: int, data: bytes, end: bool) -> None:  # noqa: FBT001
        """Process bytes of a stream; data that has overtaken HELLO waits for it."""
        if self.peer_hello is None and stream_id != _CONTROL_STREAM and self._closed is None and self.failure is None:
            self._overtaking.append((stream_id, data, end))
            if sum(len(held) for _, held, _ in self._overtaking) > _MAX_OVERTAKING:
                self.fail(ProtocolError("more than 64 KiB before HELLO"))
            return
        super().link_data(link, stream_id, data, end)
        if self._overtaking and self.peer_hello is not None:
            overtaking = self._overtaking
            self._overtaking = []
            for held in overtaking:
                super().link_data(link, *held)

    def on_ready(self) -> None:
        """Do nothing: the client sends its HELLO first."""

    def on_hello(self, hello: Hello) -> None:
        """Answer with this side's HELLO."""
        self._learn(hello)
        self.send_hello(self._control)

    def serve_back(self, client: Session, hello: Hello) -> None:
        """Accept calls on a connection that this side has dialled.

        Args:
            client: this side's own ``ClientSession``, whose link and limits this session takes over.
            hello: the peer's HELLO, which that session has received.
        """
        self.share(client, hello)
        self._learn(hello)

    def _learn(self, hello: Hello) -> None:
        """Derive this session's settings from the peer's HELLO."""
        self._implied_note = implied_note(hello)
        self._short = min(self._config.lane_limit_bytes, self.message_limit)

    def on_control(self, frame: Frame) -> None:
        """Handle TWO_WAY, with which the client accepts calls too, and GOAWAY, with which it stops accepting them."""
        # TWO_WAY is valid only once, only after the handshake, and only if this side makes calls. In all other cases
        # `on_two_way` is None, so the frame is refused below.
        on_two_way = None if self.is_two_way or self.link.is_early else self._on_two_way
        if frame.kind == FrameKind.TWO_WAY and on_two_way is not None:
            self.is_two_way = True
            on_two_way(self)
        elif frame.kind == FrameKind.GOAWAY and self.is_two_way:
            self.is_client_draining = True
            if self.reverse is not None:
                self.reverse.is_draining = True
        else:
            raise refuse_unexpected(frame, "control")

    def check_stream(self, stream_id: int, kind: StreamKind) -> None:
        """Allow one control stream, lanes, calls and state exchanges."""
        if kind is StreamKind.RESULT:
            raise ProtocolError("a client may not open a RESULT stream")
        if kind is StreamKind.CONTROL:
            if self._control >= 0:  # The id of the control stream is already known.
                raise ProtocolError("a second CONTROL stream")
            self._control = stream_id
        elif kind is StreamKind.LANE:
            self._lane_count += 1
            if self._lane_count > _MAX_LANES:
                raise ProtocolError(f"more than {_MAX_LANES} LANE streams")

    def count_partial(self, stream: InboundStream, size: int) -> None:
        """Count the bytes of an incomplete request, and raise ProtocolError if all requests together take too much.

        The values of a streaming call are not counted here, because the credit of their stream limits them.
        """
        # `stream.counted` is the size that was counted for this stream last time. The base class sets it to `size`.
        if stream.call_stream is not None:
            self._request_bytes -= stream.counted
            size = 0
        elif stream.kind is not _CONTROL:
            self._request_bytes += size - stream.counted
            # This bound closes the connection, so it is well above the limit at which `_accept` refuses single calls.
            # Its last term is the size of the largest single frame.
            limit = 2 * self._config.max_request_bytes + max(self._config.max_message_bytes, MAX_STATE_BYTES)
            if self._request_bytes > limit:
                raise ProtocolError(f"CALL frame: more than {limit} bytes of requests in flight")
        super().count_partial(stream, size)

    def on_lane(self, lane: int, stream: InboundStream, frames: Sequence[Fields]) -> None:
        """Handle the frames of a lane in their order. Calls that follow each other go to the sink together."""
        incoming = self._incoming
        must_hold_back = self._is_full()
        now = self._pump.clock.current_time()
        accepted: list[IncomingCall] = []
        try:
            for fields in frames:
                if fields[0] not in _CALLS:  # The first field is the kind of the frame.
                    if accepted:  # The frame may refer to one of these calls, so the sink must have them first.
                        self._sink.accept(accepted)
                        accepted = []
                    self._on_other_than_call(lane, stream, as_frame(fields))
                    must_hold_back = self._is_full()
                    continue
                call = self._call_of(lane, fields, now)
                has_room = not must_hold_back and len(incoming) < incoming.limit
                # The fast path of `_accept`. `setdefault` registers the call as in flight, unless its id is in use.
                if has_room and incoming.setdefault(call.call_id, call) is call:
                    accepted.append(call)
                else:
                    self._accept(call)  # This holds the call back, refuses it, or reports that its id is in use.
        finally:
            if accepted:  # These calls are in flight now, even if a later frame is invalid.
                self._sink.accept(accepted)

    def _on_other_than_call(self, lane: int, stream: InboundStream, frame: Frame) -> None:
        """Handle a frame on a lane that is not a call."""
        if frame.kind == FrameKind.CANCEL:
            running = self._incoming.get(frame.call_id)
            if running is not None:
                running.has_timed_out = frame.a == Status.DEADLINE_EXCEEDED  # The first number is the caller's reason.
                running.cancel()
            elif frame.call_id in self._long_results:
                self._stop_result(*self._long_results.pop(frame.call_id))
        elif frame.kind == FrameKind.DEMAND:
            self._on_demand(lane, frame)
        elif frame.kind == FrameKind.CONFIRM:
            self._on_confirm(self._incoming.get(frame.call_id))
        else:
            self._on_sharing(lane, stream, frame)

    def on_frame(self, stream_id: int, stream: InboundStream, frame: Frame) -> None:
        """Handle a call with a stream of its own, a state exchange or a frame of a streaming call."""
        kind = frame.kind
        # A stream has no `call_id` until its first frame has arrived.
        if stream.call_stream is not None:
            self._on_call_stream(stream.call_stream, frame)
        elif kind in _CALLS and stream.kind is StreamKind.CALL and stream.call_id is None:
            stream.call_id = frame.call_id
            call = self._call_of(stream_id, frame, trio.current_time())
            call.own_stream = True
            call.size = len(frame.body)
            self._accept(call)
        elif kind == FrameKind.STATE and stream.kind is StreamKind.STATE and stream.call_id is None:
            if self.link.is_early:
                raise ProtocolError("STATE frame before the handshake is complete")
            stream.call_id = frame.call_id
            self._accept_state(stream_id, frame)
        else:
            self._on_sharing(stream_id, stream, frame)

    def _on_sharing(self, stream_id: int, stream: InboundStream, frame: Frame) -> None:
        """Handle a frame about shared parts: long arguments that are uploaded once for many calls.

        SHARE uploads a part, SPLICED_CALL is a call that refers to uploaded parts, and KEEP lists the parts that the
        client still needs; see ``shared_arguments.py``. The callers come here last, so any other frame is refused.
        """
        may_share = self._hello.keeps_parts and not self.link.is_early
        kind = frame.kind if may_share else None  # None matches no case, so the frame is refused.
        is_first = stream.kind is StreamKind.CALL and stream.call_id is None  # The first frame of a call's own stream.
        if kind == FrameKind.KEEP and stream.kind is _LANE:
            self._kept_parts.on_keep(bytes(frame.body))
        elif kind == FrameKind.SHARE and is_first:
            stream.call_id = frame.call_id
            part_number = frame.a << 32 | frame.b  # The number takes both numeric fields of the header.
            self._kept_parts.add(part_number, frame.body)
            self.write_last(stream_id, encode_frame(RESULT, frame.call_id))
        elif kind == FrameKind.SPLICED_CALL and is_first:
            stream.call_id = frame.call_id
            try:
                self._accept(self._spliced_call(stream_id, frame))
            except MissingPart as error:
                answer = encode_frame(FrameKind.ERROR, frame.call_id, error.status, MISSING_PART, encode_error(error))
                self.write_last(stream_id, answer)
        else:
            raise refuse_unexpected(frame, stream.kind.name.lower())

    def _spliced_call(self, stream_id: int, frame: Frame) -> IncomingCall:
        """Return the call in a SPLICED_CALL frame, whose body refers to parts that were uploaded earlier."""
        kind, references, rest = split_references(frame.body)
        if kind not in _CALLS:
            raise ProtocolError(f"SPLICED_CALL frame: kind {kind} is not a call")
        own_bytes = len(rest)
        call = self._call_of(stream_id, frame._replace(kind=kind, body=rest), trio.current_time())
        check_offsets(references, len(call.body))
        kept = self._kept_parts.find(references)
        sizes = [len(part.memory) for _, part in kept]
        size = own_bytes + sum(sizes)
        if size > self._config.max_message_bytes:
            raise ProtocolError(f"SPLICED_CALL frame: with its parts it has {size} bytes, which is above the limit")
        call.body = cast(bytes, Spliced(call.body, kept))
        call.own_stream = True
        call.size = counted_bytes(size, sizes, self._hello, call.number)
        return call

    def _on_call_stream(self, call_stream: CallStream, frame: Frame) -> None:
        """Handle a later frame of a streaming call: a value, more credit for sending, or the end of the values."""
        kind = frame.kind
        if kind == FrameKind.ITEM and not call_stream.has_ended:
            call_stream.put(frame.body)
        elif kind == FrameKind.CREDIT:
            call_stream.grant(frame.b)  # The second number in the frame's header is the credit in bytes.
        elif kind == FrameKind.END and not call_stream.has_ended:
            call_stream.end()
        elif kind == FrameKind.ERROR and not call_stream.has_ended:
            call_stream.end(status_error_of(frame))
        else:
            raise refuse_unexpected(frame, "call")

    def _call_of(self, stream_id: int, fields: Fields, now: float) -> IncomingCall:
        """Return the call in a frame.

        The body may have up to three items before the arguments, in this order: a routing key, a :class:`Note`, and the
        application's metadata.
        """
        kind, call_id, number, timeout_ms, body = fields
        call = IncomingCall(self, stream_id, call_id, number, body)
        call.note = self._implied_note
        if timeout_ms:
            call.deadline = now + timeout_ms / 1000
        if kind in _LOOSE_CALLS:
            call.binding = LOOSE
            if kind in TENTATIVE_CALLS:
                if number not in self._demands:  # CONFIRM goes out on the lane of the demand.
                    raise ProtocolError("TENTATIVE_CALL frame: its method has had no DEMAND")
                call.is_tentative = True
        if kind in _WITH_METADATA:
            metadata, call.body = split_metadata(body)
            if kind == CALL_WITH_KEY:
                call.affinity, metadata = split_key(metadata)
            if metadata:
                call.note, call.metadata = split_note(metadata, call.note)
        if self.began_early:  # Most connections have had no early data, and need not ask the link.
            call.is_early = self.link.is_early
        return call

    def _accept(self, call: IncomingCall) -> None:
        """Pass a call to the sink, hold it back until the client has read more answers, or refuse it at a limit."""
        config = self._config
        limit = config.max_calls_per_connection
        # A client stops counting a call as soon as it resets the call's stream, and sends the next call. That call may
        # overtake the reset, and the old handler may need time to end. So allow for every call with its own stream.
        allowance = min(len(self._own_streams), limit)
        if not self._incoming.begin(call.call_id, call, allowance):  # Too many calls are in flight.
            if self._is_full():  # A refusal would only add to the output that the client does not read.
                raise ProtocolError(f"CALL frame: more than {limit} calls in flight, and their answers are not read")
            self._refuse_unaccepted(call, f"more than {limit} calls in flight on one connection")
            return
        if call.own_stream:
            self._own_streams[call.stream_id] = call
            self._request_bytes += call.size
        # A single request may exceed the limit, as long as it is the only one.
        if call.size and self._request_bytes > max(config.max_request_bytes, call.size):
            self._end(call)
            self._refuse_unaccepted(
                call, f"more than {config.max_request_bytes} bytes of requests in flight on one connection"
            )
        elif self._is_full():
            self._hold(partial(self._sink.accept, (call,)))
        else:
            self._sink.accept((call,))

    def _accept_state(self, stream_id: int, frame: Frame) -> None:
        """Pass a state exchange to membership, or hold it back like a call."""
        self._states.add(stream_id)
        if len(self._states) > _MAX_STATES:
            raise ProtocolError(f"STATE frame: more than {_MAX_STATES} exchanges at once")
        request = StateRequest(bytes(frame.body), lambda reply: self._reply_state(stream_id, frame.call_id, reply))
        if self._is_full():
            self._hold(partial(self._state_sink, request))
        else:
            self._state_sink(request)

    def _refuse_unaccepted(self, call: IncomingCall, message: str) -> None:
        """Refuse a call that has reached a limit of the connection, and is not counted as in flight."""
        body = encode_error(ResourceExhausted(message))
        frame = encode_frame(FrameKind.ERROR, call.call_id, ResourceExhausted.status, _NEVER_RAN, body)
        if call.own_stream:
            self.write_last(call.stream_id, frame)
        else:
            self.write(call.stream_id, frame)

    def _is_full(self) -> bool:
        """Return whether the client is behind with reading, so that a new request must be held back.

        That also holds while earlier requests are held back. The number of calls in flight plays no part here.
        """
        if self._link is None or self._held:
            return True
        return self._has_backlog(self._link)

    def _has_backlog(self, link: QuicLink) -> bool:
        """Return whether too much output is unacknowledged, or too many bytes of long answers wait."""
        # `buffered_at_most` is a cheap upper bound, which usually saves the exact check.
        is_full = link.buffered_at_most > self._watermark and self.senders.is_full(link)
        return is_full or self._long.size > self._config.max_request_bytes

    def _hold(self, accept: Callable[[], None]) -> None:
        """Hold a request back; ``link_progress`` calls ``accept`` when the client has read enough."""
        self.link.awaits_progress = True  # Ask for a call of `link_progress` at the client's next acknowledgement.
        self._held.append(accept)

    def link_progress(self, link: QuicLink) -> None:
        """Also release the requests that were held back, as far as the client has acknowledged output."""
        super().link_progress(link)
        while self._held and not self._has_backlog(link):
            self._held.popleft()()
        if self._held:
            link.awaits_progress = True

    def _reply_state(self, stream_id: int, call_id: int, payload: bytes) -> None:
        if stream_id in self._states and not self.is_closed:
            self._states.discard(stream_id)
            self.write_last(stream_id, encode_frame(FrameKind.STATE, call_id, body=payload))

    def on_stream_end(self, stream_id: int, stream: InboundStream) -> None:
        """Accept that the client closes its half; the answer is still to come."""
        if stream.kind is StreamKind.CONTROL:
            raise ProtocolError("the client closed the CONTROL stream")
        if stream.kind in (StreamKind.CALL, StreamKind.STATE) and stream.call_id is None:
            raise ProtocolError(f"{stream.kind.name} stream without a frame")
        if stream.call_stream is not None:
            stream.call_stream.end()

    def link_reset(self, link: QuicLink, stream_id: int, code: int) -> None:
        """Also record why the client has reset the stream."""
        self._note_timeout(stream_id, code)
        super().link_reset(link, stream_id, code)

    def link_stopped(self, link: QuicLink, stream_id: int, code: int) -> None:
        """Also record why the client has stopped the stream."""
        self._note_timeout(stream_id, code)
        super().link_stopped(link, stream_id, code)

    def _note_timeout(self, stream_id: int, code: int) -> None:
        if code == STREAM_TIMED_OUT and (call := self._own_streams.get(stream_id)) is not None:
            call.has_timed_out = True

    def on_stream_reset(self, stream_id: int, stream: InboundStream | None) -> None:
        """Cancel the call of a stream that was reset."""
        call = self._own_streams.get(stream_id)
        if call is not None:
            call.cancel()
        elif stream_id in self._abandoned_streams:
            pass  # This side has ended its half already. A reset could lose the answer of `refuse_uploads`.
        # The stream has never had a complete frame, or it is a state exchange that has not been answered.
        elif stream is None or stream.call_id is None or stream_id in self._states:
            self.link.reset(stream_id, STREAM_CANCELLED)  # No answer will end this side's half, so end it now.
        self._states.discard(stream_id)

    def on_stream_stopped(self, stream_id: int) -> None:
        """Cancel a call whose answer is no longer wanted."""
        if (call := self._own_streams.get(stream_id)) is not None:
            call.cancel()

    def on_closed(self, reason: LinkClosed) -> None:
        """Cancel every handler, because no caller waits any more."""
        self._held.clear()
        self._kept_parts.clear()
        self._own_streams.clear()
        for call in self._incoming.end_all():
            call.cancel()
            if call.stream is not None:
                call.stream.fail(Unavailable(f"connection with {self.peer_name} ended: {reason.message}"))
        # Pretend that the client has sent a last DEMAND for each method: it wants 0 further offers, and gives back as
        # many offers as it can possibly hold.
        for number in self._demands:
            if self._sink.on_demand is not None:
                self._sink.on_demand(self, number, Demand(0, declined=MAX_OFFERS))
        self._on_end(self)
