"""Sends messages that are too long to be passed to QUIC in one piece, and limits their memory at the receiver.

QUIC copies what it is given, and keeps the copy until the peer acknowledges it. A message is *long* if it exceeds the
*watermark* (``send_watermark_bytes``), which is how much may be unacknowledged on a connection. Each session sends its
long messages through :class:`LongBodies`. At a client, :class:`IncompleteAnswers` limits the memory of the long answers
that are arriving.

The rules of this file:

* A long message is passed to QUIC in pieces, as the peer acknowledges earlier pieces. So the message is never in memory
  twice, and other calls do not wait behind it.
* Long messages are sent one after another, so that the peer assembles only one at a time.
* If shorter messages wait for room as well (``send_queue.py``), they and the long messages take turns.
"""

from __future__ import annotations

from collections.abc import Iterator

from rpcnet._core.codec.typed_arrays import Parts
from rpcnet._net.quic.endpoint import QuicLink
from rpcnet.errors import ProtocolError

_PIECE_BYTES = 256 << 10
_SHORT_BYTES = 4 << 20
"""The first bytes of each incomplete answer, up to this size, do not count towards the limit."""
_MAX_INCOMPLETE = 4
"""The incomplete answers of one server may take this many times ``max_request_bytes``."""


class LongBodies:
    """The long messages that one connection still has to send, each as the end of its own stream.

    Args:
        watermark: the unacknowledged bytes on the connection above which nothing more is passed on.
    """

    __slots__ = ("_piece", "_waiting", "_watermark", "_went_last", "cut_off", "size")

    def __init__(self, watermark: int) -> None:
        self._watermark = watermark
        self._piece = min(_PIECE_BYTES, watermark // 4)
        self._waiting: dict[int, tuple[Iterator[bytes], int]] = {}
        """The remaining pieces and the full size of each message, by stream id, oldest first."""
        self._went_last = False
        """Whether the long messages got the room of the last acknowledgement, so that the other senders are next."""
        self.size: int = 0
        """The total size of the messages, including those that are partly passed on."""
        self.cut_off: set[int] = set()
        """After :meth:`close`, the streams whose message lacks some bytes, so that the peer cannot have acted on it."""

    def __len__(self) -> int:
        return len(self._waiting)

    def __contains__(self, stream_id: int) -> bool:
        """Return whether some of the message on a stream is still to be passed on."""
        return stream_id in self._waiting

    def takes(self, body: bytes) -> bool:
        """Return whether a message is long."""
        return len(body) > self._watermark

    def add(self, link: QuicLink, stream_id: int, head: bytes, body: bytes | Parts) -> None:
        """Send a message and close its stream after it."""
        self._waiting[stream_id] = (self._pieces(head, body), len(body))
        self.size += len(body)
        self.feed(link, others_wait=False)

    def _pieces(self, head: bytes, body: bytes | Parts) -> Iterator[bytes]:
        yield head
        yield from (body if isinstance(body, Parts) else Parts([body])).pieces(self._piece)

    def feed(self, link: QuicLink, *, others_wait: bool, limit: int = 0) -> None:
        """Pass as many pieces to QUIC as fit; called whenever the peer has acknowledged something.

        Args:
            link: the connection.
            others_wait: whether shorter messages wait for the same room.
            limit: the send queue's current limit of unacknowledged bytes, which grows with the bytes in flight. It
                replaces the watermark if it is higher.
        """
        # There are three cases:
        #
        #     others wait    went last            the long messages
        #     no             either               leave one piece of room, so that a short message need not wait
        #     yes            no                   use all the room
        #     yes            yes                  give way
        #
        # They only give way while some bytes are unacknowledged. Otherwise there may be no further acknowledgement
        # to call this method again.
        if others_wait and self._went_last and link.buffered_bytes:
            self._went_last = False
            return
        self._went_last = True
        most_buffered = max(self._watermark, limit) - (0 if others_wait else self._piece)
        while self._waiting and link.buffered_bytes <= most_buffered:
            stream_id, (pieces, _) = next(iter(self._waiting.items()))
            piece = next(pieces, None)
            if piece is None:
                link.send(stream_id, b"", end=True)
                self.drop(stream_id)
            else:
                link.send(stream_id, piece)

    def drop(self, stream_id: int) -> bool:
        """Forget a message whose stream has ended; return whether some of it was still to be sent."""
        message = self._waiting.pop(stream_id, None)
        if message is None:
            return False
        _, size = message
        self.size -= size
        return True

    def close(self) -> None:
        """Note which messages the end of the connection cuts off, and forget all. Both of its sessions call this."""
        # A message without further pieces only lacked the end of its stream, so the peer may have received all of it.
        self.cut_off |= {stream_id for stream_id, (pieces, _) in self._waiting.items() if any(map(len, pieces))}
        self.clear()

    def clear(self) -> None:
        """Forget all messages."""
        self._waiting.clear()
        self.size = 0


class IncompleteAnswers:
    """Limits the memory for answers that one server has begun to send.

    Args:
        max_request_bytes: this side's setting of that name, from which the limit is derived.
    """

    __slots__ = ("_limit", "_size")

    def __init__(self, max_request_bytes: int) -> None:
        self._limit = _MAX_INCOMPLETE * max_request_bytes
        self._size = 0

    def change(self, before: int, size: int) -> None:
        """Record that the incomplete part of one answer has changed from ``before`` to ``size`` bytes.

        Raises:
            ProtocolError: the long answers take too much.
        """
        self._size += max(0, size - _SHORT_BYTES) - max(0, before - _SHORT_BYTES)
        if self._size > self._limit:
            raise ProtocolError(f"RESULT frame: more than {self._limit} bytes of incomplete answers")
