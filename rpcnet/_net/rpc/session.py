"""What both ends of a connection have in common: streams of frames over a QUIC connection.

:class:`Session` is the base class of ``ClientSession``, which makes calls, and ``ServerSession``, which receives them.
The QUIC connection below a session is its *link*. The link reports events through the ``link_*`` methods; the session
cuts the bytes into frames, and passes the frames to the ``on_*`` methods of its subclass. A connection that carries
calls in both directions has two sessions at each end, and ``two_way.py`` routes the link's events to the right session.

The first byte of each stream says what kind of stream it is:

* The *control stream* carries HELLO, in which each side describes its identity, limits and services.
* A *lane* is a long-lived stream that carries many small calls and their answers, so that they need no stream each.
* A CALL stream carries one large or streaming call, a RESULT stream one large answer to a call on a lane, and a STATE
  stream one exchange of the membership state. These streams are temporary.

The rules of this file:

* The dialling side opens the control stream and sends HELLO first; the other side answers with its own HELLO. Any other
  frame before HELLO is a protocol error. Calls may overtake HELLO on the network, so ``ServerSession`` holds their data
  back, and only passes it to this class after HELLO.
* Output collects per stream, so that small frames share packets. The *pump*, which does the I/O of the UDP port
  (``pump.py``), then *flushes* the output to the network. Data that is given directly to ``link.send`` also leaves with
  the next flush, for which the link itself asks.
* A stream that violates the protocol closes its connection, with the frame's name in the reason. Other connections are
  not affected.
* All input takes one route: ``link_data`` cuts it into frames. The frames of a lane go to ``on_lane`` together, so that
  a burst of calls or results shares its checks. The frames of other streams are handled one by one.
* Control streams and lanes last as long as the connection. A peer that ends, resets or stops one ends the connection.
* A QUIC stream has two halves, one for each direction. When one half is over and nothing will follow on the other half,
  the other half is reset, so that the stream leaves no state behind.

The states of a temporary stream that the peer has opened::

    state      recorded in           entered when
    silent     _silent               the stream is open, but its first byte has not arrived
    reading    _streams              the first byte has arrived
    abandoned  _abandoned_streams    `expire_streams` finds the stream stalled; its late data is ignored
    forgotten  nowhere               the peer ends or resets a silent stream, or a stream that is being read

A stream that this side has opened is in ``_streams`` from :meth:`Session.expect` until it ends or is cancelled.

The link does not report acknowledgements unless it is asked to. So wherever something has to wait for the peer, the
session sets ``link.awaits_progress``, and the link then calls :meth:`Session.link_progress` once. Five things wait::

    _unopened     callers of `with_stream`, until the peer allows another stream
    _long         long messages, until QUIC has room for their next piece
    senders       tasks of streaming calls, until less output is unacknowledged
    _all_sent     tasks in `wait_sent`, until all output is acknowledged
    _throughput   the measurement of a large message, until that message is acknowledged
"""

from __future__ import annotations

import logging
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress

import trio

from rpcnet._core.calls.bodies import Hello, decode_hello, encode_hello
from rpcnet._core.calls.flow import GrowthBudget
from rpcnet._core.calls.framing import (
    MAX_CONTROL_BYTES,
    MAX_LANE_BYTES,
    Fields,
    Frame,
    FrameKind,
    FrameReader,
    InvalidHeader,
    StreamKind,
    as_frame,
    encode_frame,
)
from rpcnet._core.codec.typed_arrays import strings_of
from rpcnet._core.scheduling.transfers import Sent, Throughput
from rpcnet._net.addresses import Address
from rpcnet._net.pump import PortPump
from rpcnet._net.quic.endpoint import LinkClosed, QuicLink, StreamsExhausted
from rpcnet._net.quic.engines import frame_splitter
from rpcnet.config import RpcConfig
from rpcnet.errors import ProtocolError, VersionMismatch

from .call_stream import LARGE_BYTES, CallStream
from .long_bodies import LongBodies
from .send_queue import SendQueue

PROTOCOL_MIN = PROTOCOL_MAX = 1
# The codes with which a session closes a connection.
CLOSE_NORMAL = 0x100
CLOSE_PROTOCOL_ERROR = 0x101
CLOSE_VERSION_MISMATCH = 0x102
CLOSE_GOING_AWAY = 0x103
CLOSE_PEER_FAILED = 0x104
# The codes with which a session resets or stops a stream.
STREAM_CANCELLED = 0x110
STREAM_DONE = 0x111
STREAM_TIMED_OUT = 0x112
MAX_STATE_BYTES = 32 << 20
"""The largest full-state exchange, in bytes: about 200,000 members."""
_MAX_CANCELLED = 1024
"""How many abandoned streams a session remembers, in order to ignore their late data."""
_MAX_STALLS = 3  # See `expect_progress`.
# The two lowest bits of a stream id (RFC 9000, 2.1).
_OPENED_BY_SERVER = 1
_UNIDIRECTIONAL = 2
_CREDIT = FrameKind.CREDIT
_CONTROL = StreamKind.CONTROL  # a member of an enum is slower to look up
_LANE = StreamKind.LANE
_LASTING = (_CONTROL, _LANE)

log = logging.getLogger("rpcnet.rpc")


def check_versions(ours: Hello, theirs: Hello) -> None:
    """Check that two HELLOs have a protocol version in common.

    Raises:
        VersionMismatch: there is none; the message names both ranges and which side is older.
    """
    if ours.protocol_min <= theirs.protocol_max and theirs.protocol_min <= ours.protocol_max:
        return
    older = "the peer" if theirs.protocol_max < ours.protocol_min else "this side"
    raise VersionMismatch(
        f"no common protocol version: this side (rpcnet {ours.library}) speaks {ours.protocol_min} to "
        f"{ours.protocol_max}, the peer (rpcnet {theirs.library}) {theirs.protocol_min} to {theirs.protocol_max}; "
        f"{older} is older"
    )


class InboundStream:
    """The receiving half of one stream: its purpose, and the reader of its frames."""

    __slots__ = ("call_id", "call_stream", "counted", "kind", "reader", "since")

    def __init__(self, kind: StreamKind, reader: FrameReader, since: float) -> None:
        self.kind: StreamKind = kind
        self.reader: FrameReader = reader
        self.since: float = since
        """When the stream was opened, or an incomplete frame last grew, in Trio time."""
        self.counted: int = 0
        """The size of the stream's incomplete frame, as last counted by ``Session.count_partial``."""
        self.call_id: int | None = None
        """The call that the stream carries, if any."""
        self.call_stream: CallStream | None = None
        """Receives the values of a streaming call."""


class Session(ABC):
    """The streams and frames of one connection, on either side; the handler of its :class:`QuicLink`.

    Args:
        pump: the pump of the connection's port.
        config: limits.
        hello: this side's HELLO.
    """

    def __init__(self, pump: PortPump, config: RpcConfig, hello: Hello) -> None:
        self._pump = pump
        self.next_flush: float = float("-inf")
        """The earliest time at which a streaming call flushes by itself again; see :meth:`CallStream.flush`."""
        self._config = config
        self._hello = hello
        self._link: QuicLink | None = None
        self._closed: LinkClosed | None = None
        self._streams: dict[int, InboundStream] = {}
        self._split = frame_splitter()  # The function with which the readers of all streams cut bytes into frames.
        self._silent: dict[int, float] = {}
        """The streams that the peer has opened without sending a byte, and since when."""
        self._abandoned_streams: dict[int, None] = {}
        """The peer's streams that :meth:`_stop_reading` has given up, oldest first."""
        self._output: dict[int, list[bytes]] = {}
        """What has been written since the last flush, by stream id."""
        self._queued = False
        """Whether this session is registered with the pump for the next flush."""
        self._long = LongBodies(config.send_watermark_bytes)
        """The messages that are so long that they are passed to QUIC in pieces; false while there are none."""
        self._throughput = Throughput()
        self._all_sent = trio.Event()
        """Starts out set. :meth:`wait_sent` replaces it with a fresh event, which :meth:`_report_all_sent` sets."""
        self._all_sent.set()
        self._unopened: deque[tuple[Callable[[int], None], bool]] = deque()
        """The ``(use, unidirectional)`` of each :meth:`with_stream` that waits until the peer allows another stream."""
        self._last_progress = 0  # The value of `progress` at the last `expect_progress`.
        self._stalls = 0  # How many of those checks in a row have found no progress.
        self._control = -1
        """The id of the control stream; -1 until it is open."""
        self.senders: SendQueue = SendQueue(config.send_watermark_bytes, config.window_growth_bytes)
        """The tasks that wait because too much output is unacknowledged."""
        self.growth: GrowthBudget = GrowthBudget(config.window_growth_bytes)
        """Limits by how much the receive windows of the connection's streaming calls may grow in total."""
        self.peer_hello: Hello | None = None
        """The other side's HELLO; None until it has arrived."""
        self.message_limit: int = 0
        """The largest body that both sides accept; 0 as long as the other side is unknown."""
        self.heard_at: float = float("-inf")
        """When data of the verified peer last arrived, in Trio time."""
        self.failure: Exception | None = None
        """The peer's violation of the protocol, if this side has closed the connection because of one."""

    @property
    def peer_name(self) -> str | None:
        """The verified name of the peer; None before the handshake is complete."""
        return None if self._link is None else self._link.peer_name

    @property
    def far_end(self) -> Address | None:
        """The peer's address if this side has dialled it or has verified the peer; otherwise None."""
        link = self._link
        # `dial_key` is only set on the side that has dialled, and `verified` once the peer's certificate is verified.
        if link is None or (link.dial_key is None and link.verified is None):
            return None
        return link.address

    @property
    def link(self) -> QuicLink:
        if self._link is None:
            raise RuntimeError("the session has no link yet")
        return self._link

    @property
    def round_trip(self) -> float:
        """The smoothed round-trip time."""
        return self.link.engine.smoothed_rtt

    def is_congested(self) -> bool:
        """Return whether the sender of a stream has to wait for a permit."""
        return self.senders.is_full(self.link)

    async def wait_for_permit(self) -> None:
        """Wait until the sender of a stream may send one value."""
        await self.senders.wait(self.link)

    @property
    def progress(self) -> int:
        """A counter that grows whenever the peer acknowledges data."""
        return 0 if self._link is None else self._link.progress

    @property
    @abstractmethod
    def calls_in_flight(self) -> int:
        """The number of calls that have not ended."""

    @property
    def wants_tracebacks(self) -> bool:
        """Whether the peer wants the tracebacks of failed handlers."""
        return self.peer_hello is not None and self.peer_hello.tracebacks

    @property
    def is_closed(self) -> bool:
        return self._closed is not None

    # --- output

    def write(self, stream_id: int, data: bytes) -> None:
        """Queue bytes for a stream; they are sent with the next flush, together with other output."""
        parts = self._output.get(stream_id)
        if parts is None:
            self._output[stream_id] = [data]
            if not self._queued:
                self._queued = True
                self._pump.add_writer(self)
        else:
            parts.append(data)

    def take_only_output(self) -> tuple[QuicLink, int, bytes] | None:
        """Remove and return the output as ``(link, stream id, data)``; None if it is long or for several streams.

        The pump calls this instead of :meth:`write_out` if no other session has output, for a faster path through QUIC.
        """
        output = self._output
        link = self._link
        if len(output) != 1 or link is None or self._closed is not None:
            return None
        [(stream_id, parts)] = output.items()
        if len(parts[-1]) > LARGE_BYTES:  # See `write_out`.
            return None
        self._queued = False
        self._output = {}
        return link, stream_id, parts[0] if len(parts) == 1 else b"".join(parts)

    def write_out(self) -> None:
        """Pass all queued output to QUIC."""
        self._queued = False
        output = self._output
        if not output:
            return
        self._output = {}
        if self._closed is not None or self._link is None:
            return
        send = self._link.send
        for stream_id, parts in output.items():
            if len(parts) == 1:
                send(stream_id, parts[0])
            elif len(parts[-1]) > LARGE_BYTES:
                # Joining would copy a large body. Only the last part is checked, because `CallStream` calls this method
                # right after it has written a large body.
                for part in parts:
                    send(stream_id, part)
            else:
                send(stream_id, b"".join(parts))

    def flush(self) -> None:
        """Send all queued output now."""
        self._pump.flush()

    def write_last(self, stream_id: int, *parts: bytes) -> None:
        """Send bytes, without joining the parts into one copy, and close the sending half of a stream."""
        self.write_out()  # Earlier output of the stream must come first.
        *heads, body = parts
        if self._long.takes(body):  # The body is so long that `link_progress` passes it to QUIC piece by piece.
            self.link.awaits_progress = True
            self._long.add(self.link, stream_id, b"".join(heads), body)
            return
        *pieces, last = strings_of(body)  # A body with arrays consists of several buffers.
        for part in heads + pieces:
            self.link.send(stream_id, part)
        self.link.send(stream_id, last, end=True)

    def with_stream(self, use: Callable[[int], None], *, unidirectional: bool = False) -> None:
        """Open a stream and call ``use`` with its id: immediately, or as soon as the peer allows another stream.

        Callers that have to wait are served in order.
        """
        if not self._unopened:
            try:
                stream_id = self.link.open_stream(unidirectional=unidirectional)
            except StreamsExhausted:
                pass
            else:
                use(stream_id)
                return
        self.link.awaits_progress = True
        self._unopened.append((use, unidirectional))

    def _open_streams(self) -> None:
        """Serve the waiting calls of :meth:`with_stream`, as far as the peer allows more streams."""
        while self._unopened and self._closed is None:
            use, unidirectional = self._unopened[0]
            try:
                stream_id = self.link.open_stream(unidirectional=unidirectional)
            except StreamsExhausted:
                return
            self._unopened.popleft()
            use(stream_id)

    async def wait_sent(self, max_silence: float) -> None:
        """Wait until the peer has acknowledged all output, or has stopped acknowledging. A checkpoint if it waits.

        Args:
            max_silence: seconds to wait for a peer that acknowledges nothing.
        """
        while self._closed is None and self.has_unsent:
            before = self.progress
            if self._link is not None:
                self._link.awaits_progress = True
            if self._all_sent.is_set():
                self._all_sent = trio.Event()
            with trio.move_on_after(max_silence):
                await self._all_sent.wait()
            if self.progress == before:
                return

    @property
    def has_unsent(self) -> bool:
        """Whether some output is not acknowledged yet."""
        if self._output or self._unopened or self._long:
            return True
        return self._link is not None and self._link.buffered_bytes > 0

    @property
    def unsent_bytes(self) -> int:
        """An estimate of the output that is not acknowledged.

        A long message counts in full until all of it is passed to QUIC. Its pieces in QUIC are then part of both
        numbers below, so their sum would count these pieces twice.
        """
        return max(self.link.buffered_bytes, self._long.size)

    @property
    def throughput(self) -> Throughput:
        """How fast the peer acknowledges output, as of now."""
        # Read `unsent_bytes` first. It reads `link.buffered_bytes`, which brings `link.acknowledged_bytes` up to date.
        unsent = self.unsent_bytes if self._closed is None else 0
        self._throughput.update(self.link.acknowledged_bytes, unsent, self._pump.clock.current_time())
        return self._throughput

    def _time_transfer(self, size: int) -> Sent:
        """Measure the throughput until a large message, which is about to be written, has been acknowledged.

        The subclasses call this. The result is the record of this message in the measurement.
        """
        self.link.awaits_progress = True
        return self.throughput.add(size, self._pump.clock.current_time())

    def _report_all_sent(self) -> None:
        """Wake :meth:`wait_sent` if all output is acknowledged, or the connection has ended."""
        if not self._all_sent.is_set() and (self._closed is not None or not self.has_unsent):
            self._all_sent.set()

    def close(self, code: int, message: str) -> None:
        """Close the connection; ``link_closed`` follows."""
        if self._closed is None and self._link is not None:
            self.write_out()
            self._link.close(code, message)
            # The pump may be postponing its flush for tasks that are about to write. The close must not wait for them.
            self._pump.expect_nothing()

    def fail(self, error: ProtocolError | VersionMismatch) -> None:
        """Close the connection because the peer violated the protocol, and remember the reason."""
        self.failure = error
        code = CLOSE_VERSION_MISMATCH if isinstance(error, VersionMismatch) else CLOSE_PROTOCOL_ERROR
        peer = self.peer_name or self.link.address
        log.warning("closing the connection with %s: %s", peer, error, extra={"peer": peer})
        self.close(code, str(error))

    # --- input: the callbacks of the link

    def attach(self, link: QuicLink) -> None:
        """Set the link before it is ready, so that it can be closed."""
        self._link = link

    def share(self, other: Session, hello: Hello | None) -> None:
        """Join the connection of another session, in order to handle the calls of the opposite direction.

        Args:
            other: the session that already uses the connection. Both sessions share its limits for sending.
            hello: the peer's HELLO, from this connection or an earlier one.
        """
        self._link = other.link
        self._control = other._control
        self._long = other._long
        self.senders = other.senders
        self.growth = other.growth
        self._throughput = other._throughput
        self.peer_hello = hello
        self.message_limit = other.message_limit

    def link_ready(self, link: QuicLink) -> None:
        """Start, now that the peer is verified."""
        self._link = link
        link.awaits_progress = True  # Ask for `link_progress`, because something may have been written already.
        self.on_ready()

    def link_data(self, link: QuicLink, stream_id: int, data: bytes, end: bool) -> None:  # noqa: FBT001
        """Cut the bytes that have arrived on a stream into frames, and handle the frames."""
        if self.failure is not None or self._closed is not None:
            return
        self.heard_at = self._pump.now
        try:
            stream = self._streams.get(stream_id)
            if stream is None:
                stream = self._meet_stream(stream_id, data, end=end)
                if stream is None:
                    return
                data = data[1:]  # The first byte was the kind of the stream.
            reader = stream.reader
            frames = reader.cut(data)
            # Update the count of incomplete bytes before handling the frames. Otherwise a request that has just become
            # complete would be counted twice.
            if reader.buffered_bytes != stream.counted:
                self.count_partial(stream, reader.buffered_bytes)
                # Tell `expire_streams` that the peer is still sending. The time is stored on the link, because it
                # counts for both sessions of the connection. `count_partial` has just set `stream.since` to now.
                link.frame_grew_at = stream.since
            if stream.kind is _LANE:
                self.on_lane(stream_id, stream, frames)
            else:
                self._take_frames(stream_id, stream, frames)
            if end:
                self._end_stream(stream_id, stream)
        except InvalidHeader as error:
            if stream is not None and stream.kind is _LANE:
                # The frames before the invalid header belong to other calls, and are still valid.
                with suppress(ProtocolError):
                    self.on_lane(stream_id, stream, error.preceding)
            self.fail(ProtocolError(str(error)))  # The session keeps its failure, which must not keep the frames.
        except (ProtocolError, VersionMismatch) as error:
            self.fail(error)

    def link_progress(self, link: QuicLink) -> None:
        """Do what had to wait for an acknowledgement, or for permission to open more streams, as far as possible."""
        if self._unopened:
            self._open_streams()
        if self._long:  # Long messages take turns with the tasks that wait in `senders`, and share their limit.
            self._long.feed(link, others_wait=bool(self.senders), limit=self.senders.limit(link))
        self.senders.serve(link)
        self._report_all_sent()
        # `is_busy` says that a large message is being timed. `_throughput` is cheap to read, but may be out of date.
        # The property `throughput` first counts the new acknowledgements, which may complete the measurement.
        is_measuring = self._throughput.is_busy and self.throughput.is_busy
        # The link reports progress only once per request, so ask again while anything still waits.
        if is_measuring or self._unopened or self._long or self.senders or not self._all_sent.is_set():
            link.awaits_progress = True

    def link_reset(self, link: QuicLink, stream_id: int, code: int) -> None:
        """Handle that the peer will send nothing more on a stream (RESET_STREAM)."""
        if self.failure is not None or self._closed is not None:
            return
        stream = self._streams.get(stream_id)
        if stream is not None and stream.kind in _LASTING:
            self.fail(ProtocolError(f"the peer reset a {stream.kind.name} stream"))
            return
        self._forget_stream(stream_id)
        self.on_stream_reset(stream_id, stream)

    def link_stopped(self, link: QuicLink, stream_id: int, code: int) -> None:
        """Handle that the peer wants nothing more on a stream (STOP_SENDING)."""
        if self.failure is not None or self._closed is not None:
            return
        self._output.pop(stream_id, None)
        self._long.drop(stream_id)
        stream = self._streams.get(stream_id)
        if stream is not None and stream.kind in _LASTING:
            self.fail(ProtocolError(f"the peer stopped a {stream.kind.name} stream"))
        else:
            self.on_stream_stopped(stream_id)

    def _forget_stream(self, stream_id: int) -> None:
        stream = self._streams.pop(stream_id, None)
        self._silent.pop(stream_id, None)
        if stream is not None:
            self.count_partial(stream, 0)

    def link_closed(self, link: QuicLink, reason: LinkClosed) -> None:
        """Handle the end of the connection, once."""
        self._link = link
        self._closed = reason
        self._streams.clear()
        self._silent.clear()
        self._output.clear()
        self._long.close()
        self._unopened.clear()
        self.senders.close()
        self._report_all_sent()
        self.on_closed(reason)

    def _meet_stream(self, stream_id: int, data: bytes, *, end: bool) -> InboundStream | None:
        """Handle data on a stream that is not in ``_streams``. Return the stream if it is new and has a first byte."""
        # The lowest bit of the id is 1 if the server has opened the stream, and `is_client` is 1 (True) on the client.
        # So the two are equal for a stream that the peer has opened, and differ for a stream of this side.
        is_own = stream_id & _OPENED_BY_SERVER != self.link.is_client
        if is_own:  # This side has cancelled and forgotten the stream, and the data was already on its way.
            if end:  # This tells a waiting client that the handler of its cancelled call has ended.
                self.on_stream_reset(stream_id, None)
            return None
        if stream_id in self._abandoned_streams:  # This side has stopped reading, and has ended its own half.
            return None
        if not data:
            self._note_silent(stream_id, end=end)
            return None
        return self._begin_stream(stream_id, data[0])

    def _take_frames(self, stream_id: int, stream: InboundStream, frames: list[Fields]) -> None:
        """Handle the frames of a stream that is not a lane."""
        if stream.call_stream is not None:
            # A streaming call takes consecutive values in one step. Its first values often arrive right behind the
            # CREDIT frame that accepts the call, so handle that frame first. The first field of a frame is its kind.
            if frames and frames[0][0] == _CREDIT:
                self.on_frame(stream_id, stream, as_frame(frames.pop(0)))
            frames = stream.call_stream.take_values(frames)
        for fields in frames:
            if stream.kind is _CONTROL:
                self._take_control(as_frame(fields))
            else:
                self.on_frame(stream_id, stream, as_frame(fields))

    def _end_stream(self, stream_id: int, stream: InboundStream) -> None:
        self._streams.pop(stream_id, None)
        if not stream.reader.is_between_frames:
            raise ProtocolError(f"{stream.kind.name} stream ended in the middle of a frame")
        self.on_stream_end(stream_id, stream)

    def _note_silent(self, stream_id: int, *, end: bool) -> None:
        """Remember a stream that was opened without data; see :meth:`expire_streams`.

        If the stream has also ended without data, only this side's half is left, which is reset.
        """
        if end:
            self._silent.pop(stream_id, None)
            self.link.reset(stream_id, STREAM_CANCELLED)
        elif stream_id not in self._silent:
            self._silent[stream_id] = trio.current_time()

    def _begin_stream(self, stream_id: int, first_byte: int) -> InboundStream:
        """Check a stream that the peer has opened, and start reading its frames."""
        self._silent.pop(stream_id, None)
        try:
            kind = StreamKind(first_byte)
        except ValueError:
            raise ProtocolError(f"stream of unknown kind {first_byte}") from None
        if kind is not StreamKind.CONTROL and not self.message_limit:  # The limit is 0 until HELLO is known.
            raise ProtocolError(f"{kind.name} stream before HELLO")
        self.check_stream(stream_id, kind)
        is_unidirectional = bool(stream_id & _UNIDIRECTIONAL)
        if (kind is StreamKind.RESULT) != is_unidirectional:  # RESULT streams are the only unidirectional ones.
            raise ProtocolError(f"{kind.name} stream that is {'uni' if is_unidirectional else 'bi'}directional")
        return self.expect(stream_id, kind)

    def expect(self, stream_id: int, kind: StreamKind) -> InboundStream:
        """Start reading frames on a stream."""
        limit = self._config.max_message_bytes
        if kind is StreamKind.STATE:
            limit = MAX_STATE_BYTES
        elif kind is StreamKind.CONTROL:
            limit = MAX_CONTROL_BYTES
        elif kind is StreamKind.LANE:
            limit = min(limit, MAX_LANE_BYTES)
        stream = self._streams[stream_id] = InboundStream(kind, FrameReader(limit, self._split), trio.current_time())
        return stream

    def expire_streams(self, timeout: float) -> None:
        """Cancel the peer's streams that have stalled for ``timeout`` seconds, before their first frame or within one.

        Nothing is cancelled while a frame grows on any stream of the connection: the peer sends long messages one after
        another, so the other streams may simply be queued.
        """
        cutoff = trio.current_time() - timeout
        if self._link is None or self._link.frame_grew_at >= cutoff:
            return
        silent = [stream_id for stream_id, since in self._silent.items() if since < cutoff]
        stuck = []
        for stream_id, stream in self._streams.items():
            is_opened_by_peer = stream_id & _OPENED_BY_SERVER == self.link.is_client  # See `_meet_stream`.
            if is_opened_by_peer and stream.since < cutoff and self.is_stuck(stream):
                stuck.append(stream_id)
        for stream_id in silent + stuck:
            self._abandon_stream(stream_id)

    def expect_progress(self) -> None:
        """Close the connection if this check and the three before it found output waiting and nothing acknowledged.

        The endpoint calls this periodically. QUIC times out silent peers by itself. This check is for peers that keep
        sending but acknowledge nothing.
        """
        is_stalled = self.progress == self._last_progress and self.link.buffered_bytes > 0
        self._stalls = self._stalls + 1 if is_stalled else 0
        self._last_progress = self.progress
        if self._stalls > _MAX_STALLS:
            self.close(CLOSE_PEER_FAILED, "the peer takes nothing of what is sent")

    def _abandon_stream(self, stream_id: int) -> None:
        """Cancel both halves of a stream of the peer that has stalled."""
        stream = self._streams.get(stream_id)
        if stream is not None and stream.kind is StreamKind.LANE:
            # A lane lasts as long as its connection, so it cannot be cancelled alone.
            self.fail(ProtocolError("LANE stream: a frame was begun and not completed"))
            return
        self.link.reset(stream_id, STREAM_CANCELLED)
        self._stop_reading(stream_id)
        self.on_stream_reset(stream_id, stream)

    def _stop_reading(self, stream_id: int) -> None:
        """Ask the peer to stop sending on a stream that it has opened, and ignore the data that still arrives."""
        self._forget_stream(stream_id)
        self.link.stop(stream_id, STREAM_CANCELLED)
        self._abandoned_streams[stream_id] = None
        if len(self._abandoned_streams) > _MAX_CANCELLED:
            del self._abandoned_streams[next(iter(self._abandoned_streams))]

    def is_stuck(self, stream: InboundStream) -> bool:
        """Return whether a stream owes its first frame, or the rest of a frame. The caller checks for how long."""
        if stream.kind is StreamKind.CONTROL:
            return False
        # A temporary stream has no call until its first frame is complete. A lane may be empty for any length of time.
        waits_for_first = stream.call_id is None and stream.kind is not StreamKind.LANE
        return waits_for_first or not stream.reader.is_between_frames

    def count_partial(self, stream: InboundStream, size: int) -> None:
        """Record that a stream has ``size`` bytes of an incomplete frame.

        Subclasses extend this method to limit the total of these bytes over all streams.
        """
        stream.counted = size
        stream.since = trio.current_time()

    def _take_control(self, frame: Frame) -> None:
        """Handle a frame on the control stream. The first frame must be HELLO, and no later frame may be."""
        if frame.kind != FrameKind.HELLO:
            if self.peer_hello is None:
                raise ProtocolError(f"{FrameKind(frame.kind).name} frame on a control stream before HELLO")
            self.on_control(frame)
            return
        if self.peer_hello is not None:
            raise ProtocolError("HELLO frame: it was already received")
        hello = decode_hello(frame.body)
        self.peer_hello = hello
        self.message_limit = min(self._config.max_message_bytes, hello.max_message_bytes)
        check_versions(self._hello, hello)
        self.on_hello(hello)

    def send_hello(self, stream_id: int, prefix: bytes = b"") -> None:
        self.write(stream_id, prefix + encode_frame(FrameKind.HELLO, 0, body=encode_hello(self._hello)))

    # --- implemented by each side

    @abstractmethod
    def on_ready(self) -> None:
        """Called when the handshake is complete and the peer verified."""

    @abstractmethod
    def on_hello(self, hello: Hello) -> None:
        """Called when the peer's HELLO has arrived and the versions match."""

    @abstractmethod
    def on_control(self, frame: Frame) -> None:
        """Called for a control frame other than HELLO."""

    @abstractmethod
    def check_stream(self, stream_id: int, kind: StreamKind) -> None:
        """Raise ProtocolError if the peer may not open such a stream."""

    @abstractmethod
    def on_lane(self, lane: int, stream: InboundStream, frames: Sequence[Fields]) -> None:
        """Called for the frames that have arrived together on a lane."""

    @abstractmethod
    def on_frame(self, stream_id: int, stream: InboundStream, frame: Frame) -> None:
        """Called for a frame on any other stream."""

    @abstractmethod
    def on_stream_end(self, stream_id: int, stream: InboundStream) -> None:
        """Called when the peer has closed its half of a stream between two frames."""

    @abstractmethod
    def on_stream_reset(self, stream_id: int, stream: InboundStream | None) -> None:
        """Called when the peer has reset a temporary stream, or this side has cancelled it because no data came.

        Also called when the peer ends a stream that this side has opened and then cancelled. ``stream`` is None if the
        stream is forgotten, or has never had data.
        """

    @abstractmethod
    def on_stream_stopped(self, stream_id: int) -> None:
        """Called when the peer wants no more data on a temporary stream; the rest is dropped."""

    @abstractmethod
    def on_closed(self, reason: LinkClosed) -> None:
        """Called when the connection has ended."""
