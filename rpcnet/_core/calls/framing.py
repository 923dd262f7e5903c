"""Frames: the encoding of calls, results, errors and cancellations in a stream of bytes.

A connection has many QUIC streams. Small calls share a long-lived stream, called a *lane*; a large or streaming call
has a stream of its own. Every stream carries frames, which arrive in pieces of any size::

    | length of the body 4 | kind 1 | call id 4 | a 2 | b 4 | body ... |

The rules of this file:

* A stream begins with one byte, its :class:`StreamKind`; everything after it is frames.
* A frame is a fixed header of 15 bytes and a body. The header contains the length of the body, the kind, the call id,
  and two small numbers whose meaning depends on the kind (see :class:`FrameKind`). Frames are routed without decoding
  their bodies, and no length beyond the reader's limit is accepted.
* A length that a peer only announces takes no memory. The pieces of a long body are kept as they arrive, and only
  joined when the body is decoded. Joining a very long body would need its memory twice, so from 4 MiB on, the pieces
  are copied into one :class:`LongBody` as they arrive.
* An invalid frame raises :class:`~rpcnet.errors.ProtocolError` with the frame's name. Its connection is closed; others
  are not affected.
* All streams have one parser, :class:`FrameReader`. Its inner loop, :func:`split_frames`, is a pure function with an
  equivalent in the native engine. Both stop before anything unusual, so only the reader buffers and reports errors.
"""

from __future__ import annotations

import enum
import struct
from collections.abc import Callable, Sequence
from functools import partial
from math import ceil
from typing import NamedTuple, TypeAlias, cast

from rpcnet._core.codec.typed_arrays import LongBody, ReceivedParts, fill, own_body
from rpcnet.errors import ProtocolError

LONG_BYTES = 64 << 10
"""A body of more bytes is *long*: it is put together without being copied twice."""
_MAX_PARTS_BYTES = 4 << 20
"""From this size on, the pieces of a long body are copied into one block of memory as they arrive."""
_FEW_BYTES = 64
"""The first piece of a long body may keep this many preceding bytes alive, in order to save a copy."""
_HEADER = struct.Struct(">IBIHI")
HEADER_BYTES = _HEADER.size
"""The length of the header before each frame's body."""
MAX_CONTROL_BYTES = 1 << 20
"""The longest frame on a control stream: a table of about ten thousand methods."""
MAX_LANE_BYTES = 1 << 20
"""The longest frame on a lane: the highest value of ``RpcConfig.lane_limit_bytes``."""
MAX_TIMEOUT_MS = 0xFFFF_FFFF
"""The longest timeout on the wire, 49 days; a longer one is sent as none."""
pack_head = _HEADER.pack
"""Does what :func:`encode_head` does, but faster, for the busiest code. It takes the length of the body first."""
unpack_head = _HEADER.unpack_from
"""Returns the length of the body, and the first four fields of :class:`Frame`, at an offset into some data."""


class StreamKind(enum.IntEnum):
    """The purpose of a stream, which is its first byte."""

    CONTROL = 1
    """One per connection, opened first: HELLO in both directions, later GOAWAY."""
    LANE = 2
    """A long-lived stream that carries many small calls."""
    CALL = 3
    """One call with a large body or a stream of values; the answer comes on the same stream."""
    RESULT = 4
    """One large result of a call that was made on a lane; unidirectional, opened by the server."""
    STATE = 5
    """One exchange of the full membership state."""


class FrameKind(enum.IntEnum):
    """The kinds of frames; ``a`` and ``b`` are the two numbers in the header."""

    CALL = 0
    """``a``: the method's number in the server's HELLO; ``b``: milliseconds left, 0 if unlimited; body: arguments."""
    RESULT = 1
    """``a``: how many calls the node has in progress, including this one, at most 65,535; 0 if it does not report this.

    ``b``: a digest of the code that has produced the result; 0 if it is unknown. Body: the result.
    """
    ERROR = 2
    """``a``: the status; body: see ``bodies.encode_error``.

    ``b``: 1 if no handler ran. ``RETURNED`` and ``MISSING_PART`` in ``_core/calls/calls.py`` are further values.
    """
    CANCEL = 3
    """The caller has cancelled the call. Empty body."""
    CALL_WITH_METADATA = 4
    """Like CALL; body: see ``bodies.join_metadata``."""
    ITEM = 5
    """One value in a stream of requests or results. Body: the value."""
    END = 6
    """The request stream is complete. Empty body."""
    CREDIT = 7
    """``b``: how many more bytes may be sent; each ITEM costs ``flow.cost``. Empty body.

    The server's first CREDIT, possibly of 0 bytes, means that the call was accepted.
    """
    HELLO = 8
    """Body: see ``bodies.Hello``."""
    GOAWAY = 9
    """The server is draining: calls that it has not accepted yet should go elsewhere. Empty body."""
    STATE = 10
    """Body: the full membership state."""
    TWO_WAY = 11
    """The side that dialled also accepts calls on this connection; sent only if the peer understands it. Empty body."""
    CALL_WITH_KEY = 12
    """Like CALL, for methods whose entry in HELLO asks for it; body: see ``bodies.join_key``."""
    LOOSE_CALL = 13
    """Like CALL, but the call could also go to another node, so a full server may return it; see ``slots.py``."""
    LOOSE_CALL_WITH_METADATA = 14
    """Likewise for CALL_WITH_METADATA."""
    DEMAND = 15
    """``a``: a method whose calls wait at the client; ``b`` and body: see ``scheduling.messages.Demand``."""
    OFFER = 16
    """``a``: a method for which the server has room; ``b`` and body: see ``scheduling.messages.Offer``."""
    SHARE = 17
    """Body: a large argument that the server keeps for later requests, called a *part*; ``a`` and ``b``: the high and
    low bits of its number."""
    SPLICED_CALL = 18
    """A call of any kind, with references in place of shared parts; body: see ``sharing.join_references``."""
    KEEP = 19
    """The shared parts that the client still needs; body: see ``sharing.encode_keep``."""
    TENTATIVE_CALL = 20
    """Like LOOSE_CALL, but sent while all slots are still busy: the server only starts it after CONFIRM."""
    TENTATIVE_CALL_WITH_METADATA = 21
    """Likewise for LOOSE_CALL_WITH_METADATA."""
    CONFIRM = 22
    """``a``: the method. From the server: a tentative call has a slot now. From the client: the call may start."""


CALL, CALL_WITH_METADATA, CALL_WITH_KEY, LOOSE_CALL, RESULT, ITEM = (
    int(FrameKind[name]) for name in ("CALL", "CALL_WITH_METADATA", "CALL_WITH_KEY", "LOOSE_CALL", "RESULT", "ITEM")
)
"""Plain integers for the busiest code, because a member of an enum is slower to look up."""

TENTATIVE_CALLS = (int(FrameKind.TENTATIVE_CALL), int(FrameKind.TENTATIVE_CALL_WITH_METADATA))
_MAX_KIND = int(max(FrameKind))
"""The kinds have no gaps, so every number up to this one is valid."""


class Frame(NamedTuple):
    """One frame; see :class:`FrameKind` for ``a`` and ``b``."""

    kind: int
    call_id: int
    a: int
    b: int
    body: bytes
    """:class:`ReceivedParts` or a :class:`LongBody` if it is long; readers of bodies treat all alike."""


Fields: TypeAlias = tuple[int, int, int, int, bytes]
"""A :class:`Frame` as a plain tuple, which Python creates and unpacks faster."""
Splitter: TypeAlias = Callable[[bytes, int, int, int], tuple[list[Fields], int]]
""":func:`split_frames`, or its native twin."""
as_frame: Callable[[Fields], Frame] = partial(tuple.__new__, Frame)
"""Does what ``Frame(*fields)`` does, without the overhead of a Python function."""


class InvalidHeader(ProtocolError):
    """The kind or the length of a frame is not allowed."""

    preceding: Sequence[Fields] = ()
    """The valid frames that arrived in the same data, before the invalid one."""


def split_frames(data: bytes, offset: int, max_body_bytes: int, max_kind: int, /) -> tuple[list[Fields], int]:
    """Return the frames from an offset on that are complete and within the limits, and the offset after them."""
    frames = []
    size = len(data)
    while (start := offset + HEADER_BYTES) <= size:
        length, kind, call_id, a, b = unpack_head(data, offset)
        end = start + length
        if end > size or length > max_body_bytes or kind > max_kind:
            break
        frames.append((kind, call_id, a, b, data[start:end]))
        offset = end
    return frames, offset


def encode_frame(kind: int, call_id: int, a: int = 0, b: int = 0, body: bytes = b"") -> bytes:
    """Encode one frame."""
    return pack_head(len(body), kind, call_id, a, b) + body


def encode_head(kind: int, call_id: int, a: int, b: int, size: int) -> bytes:
    """Encode the header of a frame whose body, of ``size`` bytes, is sent after it without being copied."""
    return pack_head(size, kind, call_id, a, b)


def timeout_to_wire(seconds: float) -> int:
    """Round the remaining time up to whole milliseconds, at least one; 0 means no deadline."""
    milliseconds = seconds * 1000
    if milliseconds >= MAX_TIMEOUT_MS:
        return 0
    return ceil(milliseconds) if milliseconds > 1 else 1


def is_at_deadline(now: float, deadline: float) -> bool:
    """Return whether a call that is cancelled now is cancelled for its deadline.

    The cancellation may come a few milliseconds early, because timeouts are rounded up for the wire, and because
    asyncio and threads have timers of their own.
    """
    return now >= deadline - 0.005


class _Assembly:
    """A long body of which some bytes have arrived.

    New pieces are collected in ``_parts``. Once they are large, they are copied into ``_body``, of which the first
    ``_filled`` bytes are then valid. ``_body`` is a bytearray, and may have spare room after these bytes.
    """

    __slots__ = ("_body", "_filled", "_parts", "_parts_bytes", "_size")

    def __init__(self, size: int, data: bytes | memoryview) -> None:
        self._size = size
        self._body: LongBody | None = None
        self._filled = 0
        self._parts = [data]
        self._parts_bytes = len(data)

    def add(self, data: bytes) -> None:
        self._parts.append(data)
        self._parts_bytes += len(data)
        if self._body is not None or self._parts_bytes >= _MAX_PARTS_BYTES:
            self._copy_parts()

    def room(self) -> memoryview:
        """Allocate the whole body, and return the part of it that is missing."""
        if self._body is None:
            self._body = LongBody(self._size)
        self._copy_parts()
        return memoryview(self._body)[self._filled :]

    def advance(self, count: int) -> None:
        """Record that ``count`` bytes were written into the view from :meth:`room`."""
        self._filled += count

    def finish(self) -> ReceivedParts | LongBody:
        """Return the complete body."""
        if self._body is None:
            return ReceivedParts(self._parts)
        self._copy_parts()
        return self._body

    def _copy_parts(self) -> None:
        """Move the collected pieces into the body, which is never allocated far beyond what has arrived."""
        needed = self._filled + self._parts_bytes
        if self._body is None:
            self._body = LongBody(min(self._size, 2 * needed))
        if needed <= len(self._body):
            fill(self._body, self._filled, self._parts)
        else:
            # Appending writes each byte only once, and a block of this size grows without being copied.
            del self._body[self._filled :]
            for part in self._parts:
                self._body += part
        self._parts = []
        self._parts_bytes = 0
        self._filled = needed


class FrameReader:
    """Splits the bytes of one stream into frames.

    Args:
        max_body_bytes: the longest body that is accepted, checked before the body is buffered.
        split: cuts out the complete, short frames. The native function only takes ``bytes``.
    """

    __slots__ = ("_head", "_long", "_max", "_max_short", "_missing", "_parts", "_split", "buffered_bytes")

    def __init__(self, max_body_bytes: int, split: Splitter = split_frames) -> None:
        self._max = max_body_bytes
        self._max_short = min(max_body_bytes, LONG_BYTES)
        self._split = split
        self._parts: list[bytes] = []
        """The pieces of an incomplete header, or of an incomplete short frame."""
        self._long: _Assembly | None = None
        """The incomplete body of a long frame, whose other fields are in ``_head``."""
        self._head = (0, 0, 0, 0)
        """The kind, the call id, ``a`` and ``b`` of the incomplete long frame."""
        self._missing = 0
        """How many more bytes are needed to complete the header, the short frame or the long body."""
        self.buffered_bytes: int = 0
        """The buffered bytes of an incomplete frame."""

    @property
    def is_between_frames(self) -> bool:
        """Whether the bytes so far end with a complete frame."""
        return not self.buffered_bytes

    def feed(self, data: bytes) -> list[Frame]:
        """Do what :meth:`cut` does, and give the fields their names."""
        return [*map(as_frame, self.cut(data))]

    def cut(self, data: bytes) -> list[Fields]:
        """Add the next bytes and return the frames that they complete.

        Raises:
            InvalidHeader: a kind or a length is not allowed; the reader must not be used again.
        """
        if self.buffered_bytes:
            return self._continue_frame(data)
        # The splitter takes all complete, short frames, and stops at the first frame that is anything else.
        frames, offset = self._split(data, 0, self._max_short, _MAX_KIND)
        if offset < len(data):
            self._cut_rest(data, offset, frames)
        return frames

    def feed_in_place(self, read_into: Callable[[memoryview], int]) -> list[Frame] | None:
        """Let ``read_into`` write the next bytes directly into an incomplete long body.

        ``read_into`` fills a buffer, and returns how many bytes it wrote.

        This is only for a trusted peer, because it allocates the whole announced length.

        Returns:
            A list with the frame if it is complete now, otherwise an empty list. None if no long body has begun, or if
            ``read_into`` had no bytes.
        """
        if self._long is None or not (count := read_into(self._long.room())):
            return None
        self._long.advance(count)
        self._missing -= count
        self.buffered_bytes += count
        return self.feed(b"")  # This adds nothing, but returns the frame if no bytes are missing now.

    def _continue_frame(self, data: bytes) -> list[Fields]:
        """Add the next bytes to an incomplete frame."""
        missing = self._missing
        body = self._long
        if body is None:
            self._parts.append(data)
        else:
            body.add(data[:missing])
        if len(data) < missing:
            self._missing -= len(data)
            self.buffered_bytes += len(data)
            return []

        # The missing bytes are here, and ``data`` may continue with further frames.
        self.buffered_bytes = 0
        if body is None:
            # Parse again from the start of the frame. If only its header is complete now, that buffers it once more.
            joined = b"".join(self._parts)
            self._parts = []
            return self.cut(joined)
        self._long = None
        frames = [(*self._head, cast(bytes, body.finish()))]
        self._cut_rest(data, missing, frames)
        return frames

    def _cut_rest(self, data: bytes, offset: int, frames: list[Fields]) -> None:
        """Append the frames from an offset on, where the next one may be long, incomplete or invalid."""
        size = len(data)
        while offset < size:
            start = offset + HEADER_BYTES
            if start > size:
                # Even the header is incomplete.
                self._parts = [data[offset:]]
                self._missing = start - size
                break
            length, kind, call_id, a, b = unpack_head(data, offset)
            if kind > _MAX_KIND or length > self._max:
                raise self._refusal(length, kind, frames)
            end = start + length
            if end > size:
                # The body is incomplete.
                self._missing = end - size
                if length > LONG_BYTES:
                    # A view saves a copy, but it also keeps alive whatever precedes the body in ``data``.
                    first = memoryview(data)[start:] if start <= _FEW_BYTES else data[start:]
                    self._head = (kind, call_id, a, b)
                    self._long = _Assembly(length, first)
                else:
                    self._parts = [data[offset:]]
                break
            if length > LONG_BYTES:
                frames.append((kind, call_id, a, b, cast(bytes, own_body(memoryview(data)[start:end]))))
                offset = end
            else:
                # Back to the fast path, until the next unusual frame.
                short_frames, offset = self._split(data, offset, self._max_short, _MAX_KIND)
                frames += short_frames
        self.buffered_bytes = size - offset

    def _refusal(self, length: int, kind: int, preceding: list[Fields]) -> InvalidHeader:
        if kind > _MAX_KIND:
            message = f"frame of unknown kind {kind}"
        else:
            message = f"{FrameKind(kind).name} frame of {length} bytes on a stream limited to {self._max} bytes"
        error = InvalidHeader(message)
        error.preceding = preceding
        return error
