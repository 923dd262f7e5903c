"""Streams that report when they have something to do, so that a flush need not check all of them.

aioquic has one queue for all streams that may have any kind of output, and goes through all of it for each packet,
which is slow with hundreds of calls in flight. So the connection's dict of streams is replaced with a
:class:`StreamTable`. When aioquic adds a stream, the table changes the classes of the stream and of its sender and
receiver to the subclasses in this file, which keep the table's queues up to date.

*Credit* is QUIC's flow control: the offset in a stream up to which the receiver allows data.

The rules of this file:

* A stream with output is in one of two queues. After a small write it is in ``fresh``. After a large write, or if its
  output did not fit into a packet, it is in ``waiting``. Fresh streams go first, so that a small call does not wait
  behind a bulk transfer. But if a fresh stream has overtaken a waiting stream, the next packet starts with a waiting
  stream, so that bulk transfers do not starve.
* A queue keeps the order of arrival, never that of a hash or an address, so that simulated runs are reproducible.
* ``sender.buffer_is_empty`` is False exactly while the stream is in a queue, or has just been taken from its queue to
  fill a packet; see :meth:`StreamTable.next_stream`.
* A table keeps no reference to a removed stream, which is therefore freed without the garbage collector.
* The subclasses keep every method of aioquic's classes, so aioquic's own code still works with these streams.
* The memory for bytes that arrive out of order is limited; see ``StreamReceiver.handle_frame``.
"""

# ruff: noqa: SLF001 - this file knows the private names of aioquic

from __future__ import annotations

from collections import deque
from collections.abc import Iterable

from aioquic.quic.connection import QuicConnectionError
from aioquic.quic.events import StreamDataReceived, StreamReset
from aioquic.quic.packet import QuicErrorCode, QuicFrameType, QuicStreamFrame
from aioquic.quic.packet_builder import QuicDeliveryState
from aioquic.quic.stream import QuicStream, QuicStreamReceiver, QuicStreamSender, TooManyRangesError

from .fast_packets import write_varint
from .fast_recovery import PacketRanges

_ACKED = QuicDeliveryState.ACKED
_SMALL_BYTES = 4096
"""The largest write with which a stream enters the queue ``fresh``."""
_MAX_GAPS = 1024
"""The limit of separate parts (aioquic's *chunks*) of a stream that wait for missing data before them.

aioquic's own limit rises from 64 to this number with the bytes that the parts span. Many small packets on a path that
loses or reorders them exceed the lower limit, so this limit applies from the start.
"""


class StreamTable(dict[int, QuicStream]):
    """The streams of a connection by number, and those that have something to do.

    aioquic creates the streams, and the table converts them to :class:`Stream`.

    For each packet, ``fast.py`` calls :meth:`begin_packet`, and then :meth:`next_stream` for each stream that it puts
    into the packet. Two flags keep the streams in ``waiting`` from starving:

    1. In one packet, :meth:`next_stream` lets a fresh stream overtake a waiting stream, and sets ``_owes_waiting``.
    2. For the next packet, :meth:`begin_packet` moves that debt to ``_starts_with_waiting``.
    3. :meth:`next_stream` then returns a waiting stream first, and clears ``_starts_with_waiting``.

    So under a constant flow of small writes, at least every second packet starts with a waiting stream.
    """

    def __init__(self, max_out_of_order: int) -> None:
        super().__init__()
        self.max_out_of_order = max_out_of_order
        """The limit of the bytes that all streams may buffer behind a gap, including the size of the gaps."""
        self.out_of_order = 0
        """The number of bytes that count towards :attr:`max_out_of_order`."""
        self.unacknowledged = 0
        """Stream bytes that are not acknowledged, whether sent or not."""
        self.fresh: deque[Stream] = deque()
        """Streams with a small write, which have not been served since."""
        self.waiting: deque[Stream] = deque()
        """Streams with a large write, or with output left after their last packet."""
        self.controls: dict[int, Stream] = {}
        """Streams with a frame other than data to send: a reset, or a request to stop."""
        self.limits: dict[int, Stream] = {}
        """Streams that should grant the peer more credit."""
        self.finished: list[Stream] = []
        """Streams that have ended in both directions since the last check."""
        self._owes_waiting = False
        """Whether the next packet must start with a waiting stream."""
        self._starts_with_waiting = False
        """Whether the current packet must start with a waiting stream."""

    def __setitem__(self, stream_id: int, stream: QuicStream) -> None:
        """Add a stream that aioquic has created, and convert it to the classes of this file."""
        stream.__class__ = Stream
        stream.sender.__class__ = StreamSender
        stream.receiver.__class__ = StreamReceiver
        assert isinstance(stream, Stream)  # noqa: S101 - for the type checker
        stream.prefix = write_varint(stream_id)
        stream.sender.adopt(self)
        stream.receiver.table = self
        super().__setitem__(stream_id, stream)

    @property
    def has_data(self) -> bool:
        """Whether a stream has data, or its end, to send."""
        return bool(self.fresh or self.waiting)

    def wants_to_send(self, stream_id: int, size: int) -> None:
        """Queue a stream that has new output, of the given size."""
        stream = self.get(stream_id)
        if isinstance(stream, Stream):
            queue = self.fresh if size <= _SMALL_BYTES else self.waiting
            queue.append(stream)

    def withdraw(self, stream_id: int) -> None:
        """Remove a stream that has nothing to send any more from its queue."""
        self.fresh = deque(stream for stream in self.fresh if stream.stream_id != stream_id)
        self.waiting = deque(stream for stream in self.waiting if stream.stream_id != stream_id)

    def wants_control(self, stream_id: int) -> None:
        """Record a stream that has a frame without data to send."""
        stream = self.get(stream_id)
        if isinstance(stream, Stream):
            self.controls[stream_id] = stream

    def may_have_ended(self, stream_id: int) -> None:
        """Record a stream if it has ended in both directions."""
        stream = self.get(stream_id)
        if isinstance(stream, Stream) and stream.is_finished:
            self.finished.append(stream)

    def has_received(self, stream: Stream) -> None:
        """After data has arrived on a stream, record the stream if the peer should get more credit on it."""
        if stream.owes_limit:
            self.limits[stream.stream_id or 0] = stream  # aioquic's type allows None, but these streams all have ids.

    def remove_finished(self) -> list[int]:
        """Remove the streams that have ended, and return their numbers."""
        gone = []
        for finished in self.finished:
            stream_id = finished.stream_id or 0
            if self.pop(stream_id, None) is not None:  # A stream may be listed more than once.
                gone.append(stream_id)
        self.finished.clear()
        for stream_id in gone:
            self.controls.pop(stream_id, None)
            self.limits.pop(stream_id, None)
        return gone

    def begin_packet(self) -> int:
        """Start a new packet and return the number of queued streams."""
        self._starts_with_waiting = self._owes_waiting
        self._owes_waiting = False
        return len(self.fresh) + len(self.waiting)

    def next_stream(self) -> Stream:
        """Remove and return the next stream from the queues.

        If the stream still has output afterwards, the caller must append it to ``waiting``.
        """
        if not self.fresh or (self._starts_with_waiting and self.waiting):
            self._starts_with_waiting = False
            return self.waiting.popleft()
        if self.waiting:
            self._owes_waiting = True
        return self.fresh.popleft()

    def queue(self) -> dict[int, QuicStream]:
        """Return every stream with output by its number, in the order of service."""
        return {stream.stream_id or 0: stream for stream in (*self.controls.values(), *self.fresh, *self.waiting)}

    def requeue(self, streams: Iterable[QuicStream]) -> None:
        """Rebuild the queues after aioquic has written packets without the fast path, from ``streams`` in order."""
        converted = [stream for stream in streams if isinstance(stream, Stream)]
        self.fresh.clear()
        self.waiting = deque(stream for stream in converted if not stream.sender.buffer_is_empty)
        self.controls = {
            stream_id: stream
            for stream_id, stream in self.controls.items()
            if stream.sender.reset_pending or stream.receiver.stop_pending
        }
        self.limits = {stream_id: stream for stream_id, stream in self.limits.items() if stream.owes_limit}


class StreamSender(QuicStreamSender):
    """The sending half of a stream. Unsent bytes are a single range; only lost bytes need a list of ranges.

    The buffer holds the bytes between two offsets of the stream::

        _buffer_start                       _unsent              _buffer_stop
        | sent, and not all acknowledged    | never sent         |

    Two sets of ranges describe the sent part. Each has two names: the set itself, and its plain list for fast reading::

        ranges                                            changed through    read through
        lost, and to be sent again                        _pending           _lost
        acknowledged, although earlier bytes are not      _acked             _islands

    ``_buffer_fin`` is the offset of the stream's end, once that is written, and ``_pending_eof`` says that the end
    still has to be sent.

    aioquic's name ``buffer_is_empty`` means that there is nothing to *send*. The buffer may still hold bytes that wait
    for their acknowledgement.
    """

    def adopt(self, table: StreamTable) -> None:
        """Join a table; nothing has been written so far."""
        self._table = table
        self._unsent = self._buffer_stop
        self._number = self._stream_id or 0
        self._renew_ranges()

    def _renew_ranges(self) -> None:
        """Start without any lost bytes, and without any bytes that were acknowledged out of order."""
        self._pending = PacketRanges()
        self._acked = PacketRanges()
        self._lost = self._pending.ranges
        self._islands = self._acked.ranges

    @property
    def next_offset(self) -> int:
        """The offset of the next bytes to send."""
        return self._lost[0].start if self._lost else self._unsent

    def write(self, data: bytes, end_stream: bool = False) -> None:  # noqa: FBT001, FBT002 - aioquic's signature
        """Queue bytes to send; ``end_stream`` closes the stream after them.

        Raises:
            RuntimeError: the stream has ended or was reset.
        """
        if self._buffer_fin is not None or self._reset_error_code is not None:
            raise RuntimeError("nothing can be sent on a stream after its end")
        if data:
            self._buffer += data
            self._buffer_stop += len(data)
            self._table.unacknowledged += len(data)
        if end_stream:
            self._buffer_fin = self._buffer_stop
            self._pending_eof = True
        if (data or end_stream) and self.buffer_is_empty:
            self.buffer_is_empty = False
            self._table.wants_to_send(self._number, len(data))

    def take(self, max_size: int, max_offset: int) -> tuple[int, bytearray, bool] | None:
        """Take the content of the next frame: its offset, its bytes, and whether they are the last.

        Args:
            max_size: how many bytes fit; at least 0.
            max_offset: the limit of flow control for the stream.

        Returns:
            None if flow control allows nothing, or there is nothing to send.
        """
        # Lost bytes come first, then new bytes, and then the end of the stream in a frame of its own.
        lost = self._lost
        if lost:
            start = lost[0].start
            stop = min(lost[0].stop, start + max_size, max_offset)
            if stop <= start:
                return None
            self._pending.subtract(start, stop)
        elif self._unsent < self._buffer_stop:
            start = self._unsent
            stop = min(self._buffer_stop, start + max_size, max_offset)
            if stop <= start:
                return None
            self._unsent = self.highest_offset = stop
        elif self._pending_eof and self._buffer_fin is not None:
            start = stop = self._buffer_fin
        else:
            self.buffer_is_empty = True
            return None
        ends = stop == self._buffer_fin
        if ends:
            self._pending_eof = False
        # `lost` is the live list, so it no longer has the bytes that were subtracted above.
        self.buffer_is_empty = self._unsent == self._buffer_stop and not self._pending_eof and not lost
        base = self._buffer_start
        return start, self._buffer[start - base : stop - base], ends

    def get_frame(self, max_size: int, max_offset: int | None = None) -> QuicStreamFrame | None:
        """Take the content of the next frame, for aioquic's own code."""
        if max_size < 0:
            return None  # Not even the header of the frame fits into aioquic's packet.
        taken = self.take(max_size, self._buffer_stop if max_offset is None else max_offset)
        if taken is None:
            return None
        start, data, ends = taken
        return QuicStreamFrame(data=bytes(data), offset=start, fin=ends)

    def on_data_delivery(self, delivery: QuicDeliveryState, start: int, stop: int, fin: bool) -> None:  # noqa: FBT001
        """Handle the acknowledgement or loss of a frame; a lost frame is sent again."""
        if self._reset_error_code is not None or self.is_finished:
            return
        if delivery is not _ACKED:
            self._send_again(start, stop, fin)
            return
        if start == self._buffer_start and not self._islands:  # The usual case: acknowledged in order.
            self._forget(stop - start)
        elif stop > start:  # Record the range. If it closes the gap at the front, the first island can be freed.
            self._acked.add(start, stop)
            first = self._islands[0]
            if first.start == self._buffer_start:
                self._acked.shift()
                self._forget(first.stop - first.start)
        if fin:
            self._acked_fin = True
        if self._acked_fin and self._buffer_start == self._buffer_fin:
            self.is_finished = True
            if not self.buffer_is_empty:  # its end was to be sent again, which is no longer needed
                self.buffer_is_empty = True
                self._table.withdraw(self._number)
            self._table.may_have_ended(self._number)

    def _send_again(self, start: int, stop: int, fin: bool) -> None:  # noqa: FBT001 - as above
        """Queue the bytes of a lost frame, and the end of the stream if the frame had it."""
        if stop > start:
            self._pending.add(start, stop)
        if fin:
            self._pending_eof = True
        if self.buffer_is_empty:
            self.buffer_is_empty = False
            self._table.wants_to_send(self._number, stop - start)

    def _forget(self, size: int) -> None:
        """Free ``size`` bytes at the front of the buffer, because the peer has them or the stream was reset."""
        del self._buffer[:size]
        self._buffer_start += size
        self._table.unacknowledged -= size

    def reset(self, error_code: int) -> None:
        """Stop sending and free undelivered data at once. Does nothing the second time or after the end."""
        if self._reset_error_code is not None or self.is_finished:
            return
        was_queued = not self.buffer_is_empty  # Read this first, because aioquic's `reset` sets `buffer_is_empty`.
        super().reset(error_code=error_code)
        self._forget(self._buffer_stop - self._buffer_start)
        self._unsent = self._buffer_stop
        self._renew_ranges()
        self._pending_eof = False
        if was_queued:
            self._table.withdraw(self._number)
        self._table.wants_control(self._number)

    def on_reset_delivery(self, delivery: QuicDeliveryState, reliable_size: int = 0) -> None:
        """Handle the acknowledgement or loss of the reset; a lost one is sent again."""
        super().on_reset_delivery(delivery, reliable_size)
        if self.is_finished:
            self._table.may_have_ended(self._number)
        else:
            self._table.wants_control(self._number)


class StreamReceiver(QuicStreamReceiver):
    """The receiving half of a stream."""

    table: StreamTable
    _pulled = b""
    """The bytes that the current frame has put in order; kept for the case of too many gaps in ``handle_frame``."""

    @property
    def stop_error_code(self) -> None:
        """Hide a request to stop from aioquic's connection, which would drop the data that still arrives.

        A link promises to deliver that data (``QuicLink.stop``), and the fast path does so too.
        """

    @property
    def out_of_order(self) -> int:
        """The number of bytes from the first missing byte to the last stored byte."""
        return self._chunks[-1].stop - self._buffer_start if self._chunks else 0

    def _pull_data(self) -> bytes:
        self._pulled = super()._pull_data()
        return self._pulled

    def handle_frame(self, frame: QuicStreamFrame) -> StreamDataReceived | None:
        """Store the bytes of a frame; return those that are now in order.

        Flow control already limits the bytes behind gaps. The table's limit holds even if too much credit is granted.
        """
        was_finished = self.is_finished
        buffered_before = self.out_of_order
        # By how many bytes this frame makes `out_of_order` grow, including any gap before the frame.
        growth = frame.offset + len(frame.data) - self._buffer_start - buffered_before
        is_out_of_order = frame.offset > self._buffer_start
        if is_out_of_order and self.table.out_of_order + growth > self.table.max_out_of_order:
            why = "too many bytes out of order"
            raise QuicConnectionError(QuicErrorCode.FLOW_CONTROL_ERROR, QuicFrameType.STREAM_BASE, why)
        event = None
        try:
            event = super().handle_frame(frame)
        except TooManyRangesError:
            # Ignore aioquic's own limit of gaps. It stores the bytes before it raises, so only the event is missing.
            if self._pulled:
                event = StreamDataReceived(data=self._pulled, end_stream=False, stream_id=self._stream_id or 0)
        self._pulled = b""
        self.table.out_of_order += self.out_of_order - buffered_before
        if len(self._chunks) > _MAX_GAPS:
            raise QuicConnectionError(QuicErrorCode.INTERNAL_ERROR, QuicFrameType.STREAM_BASE, "too many gaps")
        stream = self.table.get(self._stream_id or 0)
        if self.is_finished and not was_finished:
            self.table.may_have_ended(self._stream_id or 0)
        elif isinstance(stream, Stream):
            self.table.has_received(stream)
        return event

    def get_pending_reset_event(self) -> StreamReset | None:
        """Let the peer's reset end the stream, which frees the bytes that waited behind a gap.

        aioquic calls this for each reset and each frame, and returns an event at most once.
        """
        buffered_before = self.out_of_order
        event = super().get_pending_reset_event()
        if event is not None:
            self.table.out_of_order -= buffered_before
            self.table.may_have_ended(self._stream_id or 0)
        return event

    def stop(self, error_code: int = QuicErrorCode.NO_ERROR) -> None:
        super().stop(error_code)
        self.table.wants_control(self._stream_id or 0)

    def on_stop_sending_delivery(self, delivery: QuicDeliveryState) -> None:
        """Handle the acknowledgement or loss of the request to stop; a lost one is sent again."""
        super().on_stop_sending_delivery(delivery)
        if self.stop_pending:
            self.table.wants_control(self._stream_id or 0)


class Stream(QuicStream):
    """A stream in a :class:`StreamTable`."""

    sender: StreamSender
    receiver: StreamReceiver
    prefix: bytes
    """The encoded stream number."""

    @property
    def owes_limit(self) -> bool:
        """Whether the peer needs a new limit: it has used half of its credit, or has not been told the latest limit."""
        return self.receiver._final_size is None and (
            self.max_stream_data_local != self.max_stream_data_local_sent or self.is_half_used
        )

    @property
    def is_half_used(self) -> bool:
        """Whether the peer has used over half of its credit, which is when aioquic would grant more."""
        return (self.max_stream_data_local - self.receiver._buffer_start) * 2 < self.max_stream_data_local_window
