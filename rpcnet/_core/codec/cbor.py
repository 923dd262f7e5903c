"""Writes plain data as CBOR (RFC 8949) with a size limit, and reads untrusted CBOR strictly. Both use cbor2.

The Python codec (as opposed to the *native codec*, its faster twin in Rust) serializes a value in two steps. First,
``conversion.py`` *packs* the value into plain lists, dicts and scalars, which are called *packed data*. Then this file
writes the packed data as bytes. :class:`MessageSizer` writes, and :func:`reader` returns the function that reads.

The rules for writing:

* Writing a large value stops soon after it exceeds the limit, and so does the packing before it.
* A long message with arrays may be returned as ``Parts``: a sequence of pieces of memory that stands in for ``bytes``,
  so that the arrays are not copied. See ``typed_arrays.py``.

The rules for reading, where the bytes may come from a hostile peer:

* A declared length never allocates more memory than the bytes fill. The depth of nesting is limited, and so is the
  number of values.
* Only the tags of large integers are accepted, and on request the tags of arrays. Items of indefinite length and maps
  with duplicate keys are rejected.
* Map keys other than text and bytes are accepted only on request, because a peer can choose numbers whose hashes
  collide. The keys of a long map are then checked before it is decoded; see ``collisions.py``.
* Bytes after the first item are ignored, unless the reader asks for a :class:`Trailer`. It is the frame around the body
  that defines where a message ends.

A *bulky* message has so many values that it is converted in a thread. There, cbor2 reads and writes through Python
functions, so that the event loop gets the GIL in between. These functions call ``checkpoint``, which ends the work if
nobody waits for it any more; see ``bulky.py``.
"""

from __future__ import annotations

import contextlib
import functools
import io
import re
import sys
from collections.abc import Callable, Mapping
from typing import Any, NoReturn, cast

import cbor2
import msgspec

from rpcnet._types.models import CYCLE
from rpcnet._util.concurrency.tally import Tally
from rpcnet.config import HIGHEST_MESSAGE_BYTES

from .bulky import (
    BULKY_BYTES,
    BULKY_PART_BYTES,
    MAX_VALUES,
    Bulky,
    TooManyValues,
    checkpoint,
    has_more_values,
    is_bulky,
    is_out_of_memory,
)
from .collisions import MAX_COLLISIONS, check_maps
from .spliced import Spliced
from .typed_arrays import (
    ARRAY_DECODERS,
    LONG_MESSAGE,
    LONG_STRING,
    LongBody,
    Parts,
    ReceivedParts,
    long_bytes,
    write_head,
)

MAX_INTEGER_BYTES = 1024
"""The largest integer, in bytes: 2,466 decimal digits, below the 4,300 that Python converts to text."""

CBOR_ERRORS = (cbor2.CBORError, ValueError, TypeError, ArithmeticError, RecursionError, MemoryError)
"""The exceptions that reading and writing raise. They mean invalid data, unless ``is_out_of_memory`` says otherwise."""

_KNOWN_TAGS = (0, 1, 4, 5, 25, 28, 29, 30, 35, 36, 37, 52, 54, 100, 256, 258, 260, 261, 1004, 43000, 55799)
"""The tags that cbor2 decodes by default, except the two for integers."""


LARGE = 2000
"""In a message with this many values, ``MessageSizer.encode`` always copies the arrays, and never returns ``Parts``.

``value_codecs.py`` writes the arguments of such a call one by one.
"""
_FEW = 16
"""Messages with fewer values are not measured while they are written, which saves a fifth of the time."""
_WRITES_PER_CHECKPOINT = 256
_READ_BYTES = 64 << 10
_LONG_MAP = re.compile(rb"[\xb9-\xbb]")
"""The first byte of a map with more than 255 keys."""


class TooLarge(Exception):
    """A value takes more bytes than allowed. Its full size is not known."""


class Encoded:
    """A part of packed data that the native codec has encoded as CBOR already. It contains no arrays."""

    __slots__ = ("data",)

    def __init__(self, data: bytes) -> None:
        self.data = data


class _Measured(list[bytes]):
    """A file for cbor2 that collects what is written in a list, and raises ``TooLarge`` after ``left`` bytes."""

    left = 0

    def writable(self) -> bool:
        return True

    def write(self, data: bytes) -> int:
        self.left -= len(data)
        if self.left < 0:
            raise TooLarge
        self.append(data)
        if not len(self) % _WRITES_PER_CHECKPOINT:
            checkpoint()
        return len(data)


_encoders: list[tuple[cbor2.CBOREncoder, _Measured]] = []
"""Idle encoders, at most one for each thread that has encoded at the same time. A new one takes 2 microseconds."""


class _SameFile:
    """A second object that writes to the same file, used to flush a cbor2 encoder.

    The encoder only flushes its buffer when it gets a new file. So it is given this object, which looks like one.
    """

    def __init__(self, file: _Measured) -> None:
        self.write = file.write
        self.writable = file.writable


def _write_with_arrays(packed: Any, max_bytes: int) -> Parts:
    """Encode a message that contains arrays, long buffers or :class:`Encoded`, which cbor2 does not know.

    The memory of each array and buffer becomes one part of the result, without being copied.

    Raises:
        CBOREncodeError: a value is neither an array nor supported by CBOR.
        TooLarge: the message exceeds the limit even without the memory of its arrays and buffers.
    """
    written = _Measured()
    written.left = max_bytes
    parts: list[bytes | bytearray | memoryview] = []
    start = 0  # the first entry of `written` that is not in `parts` yet

    def write_array(encoder: cbor2.CBOREncoder, value: object) -> None:
        nonlocal start
        if type(value) is Encoded:
            encoder.write(value.data)
            return
        elements = write_head(encoder, value)
        # Flush the encoder, so that `written` has everything that precedes the elements.
        encoder.fp = _SameFile(written)  # type: ignore[assignment] # it needs no more of a file
        parts.extend((b"".join(written[start:]), elements))
        start = len(written)

    # cbor2 calls `write_array` for each value that it does not know. The parts then alternate between ordinary CBOR,
    # which ends with the head of an array, and the memory of that array's elements.
    cbor2.CBOREncoder(written, default=write_array).encode(packed)  # type: ignore[arg-type] # as above
    return Parts((*parts, b"".join(written[start:])))


class _PacedInput(io.BytesIO):
    """A message that cbor2 reads through Python, so that other threads can run."""

    def read(self, size: int | None = -1, /) -> bytes:
        checkpoint()
        return super().read(size)


class MessageSizer:
    """Writes messages, and keeps count of a message while it is packed, so that an oversized one fails early.

    The converters of ``conversion.py`` add to ``tally`` while they pack, and call :meth:`check` for growing containers.
    Threads may share an instance, because a ``Tally`` has a separate count for each thread.

    A codec sets ``max_count`` and ``is_for_bulky`` when it creates its converters. They select one of three modes::

        mode                 setting                      what packing does with a bulky value
        unrestricted         neither is set               packs it like any other value
        in the event loop    max_count < sys.maxsize      raises `Bulky`, so that a thread packs the value instead
        in that thread       is_for_bulky                 packs it, and always measures it while it is written

    Args:
        max_bytes: the size limit of a message.
    """

    __slots__ = ("encoded_bytes", "is_for_bulky", "max_bytes", "max_count", "tally")

    def __init__(self, max_bytes: int) -> None:
        self.max_bytes: int = max_bytes
        self.tally: Tally = Tally()
        """Its ``count`` is roughly how many values the current thread has packed for its message so far."""
        self.encoded_bytes: Tally = Tally()
        """The size of the :class:`Encoded` parts of that message. Only ``split.py``, which creates them, uses it."""
        self.max_count: int = sys.maxsize
        """Packing raises ``Bulky`` rather than let ``tally`` exceed this. A thread then packs the value instead."""
        self.is_for_bulky: bool = False
        """Whether packing runs in such a thread. It then copies each container, because other tasks may change it."""

    def encode(self, packed: Any, *, may_change: bool = True) -> bytes:
        """Encode a message.

        Args:
            packed: the message, as packed data.
            may_change: whether its arrays may be modified before it has been sent. They are copied then.

        Returns:
            ``bytes``, or :class:`Parts` if it is long. The caller must check the length of the result: a message with
            few values is not measured, and neither are a single string of bytes or the memory of arrays.

        Raises:
            TooLarge: what was measured exceeds the limit.
        """
        # A message that is only one string needs no encoder to copy it, or to find that it is too long.
        if type(packed) is bytes and len(packed) > LONG_STRING:
            return cast(bytes, long_bytes(packed))
        if type(packed) is str and len(packed) > self.max_bytes:
            raise TooLarge

        # Most messages only have what cbor2 knows, and end with this attempt.
        is_measured = self.tally.count >= _FEW or self.is_for_bulky
        try:
            return self._measure(packed) if is_measured else cbor2.dumps(packed)
        except cbor2.CBOREncodeError:  # The message may contain arrays, which is rare.
            parts = _write_with_arrays(packed, self.max_bytes if is_measured else sys.maxsize)

        # The message is now in pieces that refer to the memory of its arrays. Joining the pieces copies the arrays.
        pieces, _ = parts.content
        has_arrays = len(pieces) > 1  # There is only one piece if `Encoded` was all that cbor2 did not know.
        # The pieces stay apart for a long message with few values, if it has arrays and they will not change.
        wants_join = may_change or not has_arrays or len(parts) <= LONG_MESSAGE or self.tally.count >= LARGE
        # They also stay apart if the message is too large, because the caller then only looks at its length.
        return bytes(parts) if wants_join and len(parts) <= self.max_bytes else cast(bytes, parts)

    def size_of(self, packed: Any) -> int:
        """Return the size of a message, without copying its arrays.

        Raises:
            TooLarge: the message exceeds the limit.
        """
        try:
            return len(self._measure(packed))
        except cbor2.CBOREncodeError:
            size = len(_write_with_arrays(packed, self.max_bytes))
        if size > self.max_bytes:
            raise TooLarge
        return size

    def _measure(self, packed: Any) -> bytes:
        """Encode packed data without arrays, and raise ``TooLarge`` as soon as it exceeds the limit."""
        try:
            encoder, measured = _encoders.pop()
        except IndexError:
            measured = _Measured()
            encoder = cbor2.CBOREncoder(measured)  # type: ignore[arg-type] # it needs no more of a file
        measured.left = self.max_bytes
        encoder.encode(packed)  # After an error, the encoder is dropped instead of being returned to the list.
        data = b"".join(measured)
        measured.clear()
        _encoders.append((encoder, measured))
        return data

    def check(self, packed: Any, start: int) -> int:
        """Measure a container that is being packed, and return the count of ``tally`` at which to measure it again.

        Args:
            packed: the container, with the elements that are packed so far.
            start: the count of ``tally`` before its first element.

        Raises:
            TooLarge: these elements alone exceed the limit.
            Bulky: they take more than ``BULKY_PART_BYTES``, and this sizer packs in the event loop.
        """
        size = self.size_of(packed)
        # A sizer with a `max_count` packs in the event loop. Its limit is lower: above it, the work moves to a thread.
        limit = self.max_bytes if self.max_count == sys.maxsize else min(self.max_bytes, BULKY_PART_BYTES)
        if size > limit:  # This only happens in the event loop, because `size_of` has enforced `max_bytes`.
            raise Bulky
        # Measure again when the container would reach the limit at its present rate, but not before it has grown by a
        # quarter. So the measurements together take linear time. For example, if 1,000 values take a tenth of the
        # limit, the next measurement comes after 9,000 more.
        growth = max(0.25, limit / size - 1)
        return self.tally.count + int((self.tally.count - start) * growth)

    def check_plain(self, value: Any) -> None:
        """Measure a value that is expected to be plain data; values that CBOR cannot encode are ignored here.

        Raises:
            TooLarge: the value exceeds the limit.
        """
        with contextlib.suppress(*CBOR_ERRORS):
            self.size_of(value)


def _refuse_tag(*_: object) -> NoReturn:
    raise ValueError("CBOR tags are not allowed")


def _positive(payload: object, _: bool) -> int:  # noqa: FBT001 - cbor2's signature
    """Decode the content of CBOR's tag 2, a positive integer beyond 64 bits."""
    if not isinstance(payload, bytes):
        raise TypeError("an integer must be bytes")
    if len(payload) > MAX_INTEGER_BYTES:
        raise ValueError(f"an integer of {len(payload)} bytes, at most {MAX_INTEGER_BYTES} are allowed")
    return int.from_bytes(payload)


def _negative(payload: object, immutable: bool) -> int:  # noqa: FBT001 - cbor2's signature
    """Decode the content of CBOR's tag 3, a negative integer beyond 64 bits."""
    return -1 - _positive(payload, immutable)


_DECODERS: Mapping[int, Any] = {**dict.fromkeys(_KNOWN_TAGS, _refuse_tag), 2: _positive, 3: _negative}
"""The function that decodes each tag. These functions replace cbor2's own."""
_WITH_ARRAYS: Mapping[int, Any] = {**_DECODERS, **ARRAY_DECODERS}
_TRAILER_OPTIONS: Mapping[str, Any] = {"max_depth": 4, "strict_hashable_types": True, "semantic_decoders": _DECODERS}


class Trailer(msgspec.Struct, frozen=True):
    """A second CBOR item that may follow the value of a message, such as the time zones of ``zones.py``."""

    end: bytes
    """The last bytes of a trailer. A value may end with these bytes too, so they only say that it is worth looking."""
    apply: Callable[[Any, Any], Any]
    """Takes the first item and the trailer, and returns the value of the message."""


def _load_stream(data: bytes, trailer: Trailer | None, **options: Any) -> Any:
    """Decode a message as a stream, which lets other threads run, and allows reading a trailer after the first item."""
    stream = _PacedInput(data) if len(data) > BULKY_BYTES else io.BytesIO(data)
    value = cbor2.load(stream, read_size=_READ_BYTES, **options)
    if trailer is None:
        return value
    try:
        second = cbor2.load(stream, read_size=_READ_BYTES, **{**options, **_TRAILER_OPTIONS})
    except CBOR_ERRORS as error:
        if is_out_of_memory(error):
            raise
        return value  # Bytes that are no valid trailer are ignored.
    return trailer.apply(value, second)


# A reader consists of three functions, from the outside in:
#
# * `read` is the result. A short message without a trailer goes straight to `load`, and any other to `load_long`.
# * `load_long` takes the precautions: it counts the values of a bulky message, and checks the keys of long maps. It
#   then calls `load`, or `_load_stream` with the same options (`load.keywords`).
# * `load` is one call of cbor2 with the strict options.
#
# The arguments of `reader`:
#
# * `max_depth`: how deep lists and maps may nest.
# * `other_keys`: whether maps may have keys other than text and bytes.
# * `arrays`: whether typed arrays are accepted.
# * `buffers`: whether long strings of bytes may be returned as `memoryview`, which avoids a copy.
# * `max_values`: how many values a bulky message may have; `read` raises `TooManyValues` for more.
# * `trailer`: the second item to look for.
#
# `read` has special cases for three types of body:
#
# * `ReceivedParts` is a long message that is still in the pieces in which it arrived.
# * `LongBody` is a long message in one piece of memory; see typed_arrays.py.
# * `Spliced` is a request, plus parts that the receiver has kept from earlier.
#
# cbor2 would copy the long strings of a `LongBody` or a `Spliced`. So cbor2 reads `rest`, which has a tag in the place
# of each such string. `put_back` has the decoder that turns the tag into its string again.
#
# A message of up to `max_short_bytes` needs no precautions, because it cannot be bulky. With `other_keys`, it must also
# be too short for more than `MAX_COLLISIONS` map entries, each of which takes at least two bytes.
def reader(
    *,
    max_depth: int,
    other_keys: bool,
    arrays: bool = False,
    buffers: bool = False,
    max_values: int = MAX_VALUES,
    trailer: Trailer | None = None,
) -> Callable[[bytes], Any]:
    """Return a function that decodes one item, or raises one of ``CBOR_ERRORS``."""
    decoders = _WITH_ARRAYS if arrays else _DECODERS
    max_short_bytes = 2 * MAX_COLLISIONS if other_keys else BULKY_BYTES
    load = functools.partial(
        cbor2.loads,
        max_depth=max_depth,
        allow_indefinite=False,
        allow_duplicate_keys=False,
        strict_hashable_types=not other_keys,
        semantic_decoders=decoders,
        tag_hook=_refuse_tag,
    )

    def load_long(data: bytes, *, may_repeat: bool = True, **options: Any) -> Any:
        """Decode with all precautions. ``may_repeat`` says whether the data may be decoded twice."""
        is_paced = is_bulky(data)
        if is_paced and has_more_values(data, max_values):
            raise TooManyValues(f"more than {max_values} values")
        likely_trailer = trailer if trailer is not None and data.endswith(trailer.end) else None
        # Only a stream lets other threads run, and only a stream can be read beyond the first item.
        function = (
            functools.partial(_load_stream, trailer=likely_trailer, **load.keywords)
            if is_paced or likely_trailer
            else load
        )
        decode = functools.partial(function, data, **options)
        if other_keys and _LONG_MAP.search(data):  # The message may have a long map, whose keys could collide.
            # Most maps only have text keys, which need no check. So first decode with `strict_hashable_types`, which
            # fails at any other kind of key. Only if that fails are the keys checked, and the data decoded again.
            if may_repeat:
                with contextlib.suppress(cbor2.CBORDecodeError):
                    return decode(strict_hashable_types=True)
            check_maps(data, max_depth)
        return decode()

    def read(body: bytes | bytearray | ReceivedParts | Spliced) -> Any:
        if type(body) is ReceivedParts:
            string = None if buffers else body.only_string()  # A message that is a single string needs no decoder.
            if string is not None:
                return string
            body = body.joined()
        if type(body) is not bytes and isinstance(body, (LongBody, Spliced)):
            rest, put_back = body.cut_out(buffers=buffers)
            # A string can be put back only once, so the message may only be decoded twice if nothing was cut out.
            is_whole = len(rest) == len(body)
            return load_long(rest, may_repeat=is_whole, semantic_decoders={**decoders, **put_back})
        is_simple = len(body) <= max_short_bytes and (trailer is None or body[-len(trailer.end) :] != trailer.end)
        return load(body) if is_simple else load_long(bytes(body))

    return read


def size_advice(limit: int) -> str:
    """Return what to do about a message above a limit. The gateway recognizes the name of the setting."""
    if limit >= HIGHEST_MESSAGE_BYTES:
        return "send a stream of smaller parts, or the path of a file: max_message_bytes cannot be higher"
    return "send a stream of smaller parts, or raise max_message_bytes in the RpcConfig of both sides"


def reason(error: BaseException) -> str:
    """Return the message of one of ``CBOR_ERRORS``, together with the message of its cause."""
    if isinstance(error, RecursionError):
        return f"it {CYCLE}"
    cause = error.__cause__
    text = str(error)
    if cause is not None:
        # For an integer that is too large, cbor2's own message would only name its tag, a detail of the encoding.
        text = str(cause) if str(cause).startswith("an integer") else f"{text}: {cause}"
    return f"{text}; RpcConfig.max_depth is the limit" if "nesting depth" in text else text
