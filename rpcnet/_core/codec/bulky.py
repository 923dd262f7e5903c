"""Recognizes *bulky* messages, which have so many values that converting them would block the event loop.

Bulky messages are converted in a thread instead; see ``_net/rpc/codec_threads.py``. Each direction has
its own test:

* Decoding: the receiver asks :func:`is_bulky` beforehand. A message is bulky if it is longer than ``BULKY_BYTES``, and
  also has more than ``_FEW_VALUES`` values. Where JSON stands for protobuf messages, the receiver asks
  :func:`is_bulky_for_protobuf` instead.
* Encoding: the encoder starts in the event loop. It raises :class:`Bulky` when the value exceeds ``BULKY_ELEMENTS`` or
  ``BULKY_PART_BYTES``, and its caller then starts again in a thread.

The rules of this file:

* The work on a message depends on the number of its values, not on its length: a long string or array is not bulky.
* The values of a received message are counted without being decoded, so a message with too many is refused before it
  takes memory.
* In the thread, a long loop in C would hold the GIL, and still block the event loop. So long loops run through
  :func:`paced`, and cbor2 reads and writes through Python functions.
* Those loops call :func:`checkpoint`, which ends the work if nobody waits for it any more, or if memory runs out.
"""

from __future__ import annotations

import functools
import itertools
import mmap
import re
from collections.abc import Callable, Iterable, Iterator
from contextvars import ContextVar

from .typed_arrays import LongBody, Parts, ReceivedParts, heads

BULKY_BYTES = 256 << 10
"""A shorter message is decoded in the event loop, unless it has the JSON of protobuf messages."""
LIGHT_BYTES = 8 << 10
"""Not even the JSON of protobuf messages is bulky up to this size, so a fast path need not ask."""
BULKY_ELEMENTS = 100_000
"""A value whose containers have more elements is encoded in a thread. A smaller one takes about a tenth of a second."""
BULKY_PART_BYTES = 4 << 20
"""A value is also encoded in a thread if one long container in it takes more bytes, as with large objects."""
NATIVE_BULKY_ELEMENTS = 4_000_000
"""Takes the place of ``BULKY_ELEMENTS`` if the native codec encodes a whole value."""
NATIVE_BULKY_BYTES = 64 << 20
"""Takes the place of ``BULKY_PART_BYTES`` if the native codec encodes a whole value."""
MAX_VALUES = 1 << 25
"""The default limit on the values of a message. It bounds the memory: one byte can become a list of 88 bytes."""

_WITH_JSON = (b"\x42", b"\xd9\x01\x06")
"""The first bytes of messages that may hold a JSON document; see ``_json/bodies.py``.

To CBOR, the document is a single string, so its values cannot be counted. Such a long message always counts as bulky.
"""
_FEW_VALUES = 2048
"""A long message with no more values than this is not bulky."""
_STEP = 512
"""How many values one match of a regular expression counts."""
_PACE = 4096
"""How many values a paced loop yields between two checkpoints."""
_SPARE_BYTES = 64 << 20
"""A checkpoint fails unless this much memory can still be allocated."""
_LENGTH_BYTES = {0x59: 2, 0x5A: 4, 0x5B: 8, 0x79: 2, 0x7A: 4, 0x7B: 8}
"""The size of the length of a long string, by its first byte (RFC 8949, 3.1)."""

is_abandoned: ContextVar[Callable[[], bool]] = ContextVar("rpcnet conversion is abandoned", default=lambda: False)
"""Returns whether the task that has started the conversion was cancelled."""


class Bulky(Exception):
    """A value has too many elements to be encoded in the event loop."""


class TooManyValues(ValueError):
    """A message has more values than allowed."""


class Abandoned(BaseException):
    """Ends a conversion whose result nobody wants."""


def checkpoint() -> None:
    """Check that a long conversion should go on.

    Raises:
        Abandoned: nobody waits for the result.
        MemoryError: a limit on memory is near. Extensions written in Rust abort the process if they reach it.
    """
    if is_abandoned.get()():
        raise Abandoned
    try:
        mmap.mmap(-1, _SPARE_BYTES, access=mmap.ACCESS_COPY).close()  # only address space, which is never touched
    except OSError:
        raise MemoryError from None


def paced[T](values: Iterable[T]) -> Iterator[T]:
    """Yield values, so that other threads can run in between, with regular checkpoints."""
    iterator = iter(values)
    while part := list(itertools.islice(iterator, _PACE)):
        yield from part
        if len(part) == _PACE:
            checkpoint()


def is_out_of_memory(error: BaseException | None) -> bool:
    """Return whether an error is a ``MemoryError``, or was raised because of one."""
    seen = set[int]()  # the application's code may have raised an error from itself
    while error is not None and not isinstance(error, MemoryError) and id(error) not in seen:
        seen.add(id(error))
        error = error.__cause__ or error.__context__
    return isinstance(error, MemoryError)


def is_bulky(body: bytes | bytearray | ReceivedParts | Parts) -> bool:
    """Return whether a message that has not been decoded yet should be decoded in a thread."""
    if len(body) <= BULKY_BYTES:
        return False
    if _may_have_json(body):
        return True
    # A long message may have one of the classes of `typed_arrays.py`, which keep its memory in place to avoid copies.
    if isinstance(body, Parts):  # It was encoded in this process, in several pieces of memory.
        # `heads` yields one tuple for each value. Skip the first few, and see whether any value remains.
        return any(itertools.islice(heads(body), _FEW_VALUES, None))
    if isinstance(body, ReceivedParts):  # It is still in the pieces in which it has arrived.
        # A message that is a single string has only one value, so it need not be joined for counting.
        return not body.is_one_string and is_bulky(body.joined())
    # Decoding a `LongBody` hands the memory of its arrays to the result. `readable` is the CBOR that then remains.
    return has_more_values(body.readable if isinstance(body, LongBody) else body, _FEW_VALUES)


def is_bulky_for_protobuf(body: bytes | bytearray | ReceivedParts | Parts) -> bool:
    """Like :func:`is_bulky`, for a value with protobuf messages.

    protobuf parses JSON in Python, and needs about a second for ``BULKY_BYTES`` of small messages.
    """
    return len(body) > LIGHT_BYTES and (_may_have_json(body) or is_bulky(body))


def _may_have_json(body: bytes | bytearray | ReceivedParts | Parts) -> bool:
    return bytes(body[:3]).startswith(_WITH_JSON)


def has_more_values(data: bytes | bytearray, limit: int) -> bool:
    """Return whether CBOR data has more values than a limit, up to its end or its first invalid byte.

    Containers, keys and tags count. Up to 64 values in a row that take one byte and no memory of their own count as
    one: None, booleans and the numbers up to 23.
    """
    if len(data) <= limit:
        return False  # Each value takes at least one byte.
    one_value, full_step, partial_step = _patterns()
    count = 0
    at = 0
    # The loop ends when the count exceeds the limit, or can no longer do so: each further value takes at least a byte,
    # so the final count is at most `count` plus the remaining bytes.
    while count <= limit < count + len(data) - at:
        # A match only tells how many values it covers if it is a full step. The shorter run before a long string or
        # before the end must be counted value by value.
        if match := full_step.match(data, at):
            count += _STEP
            at = match.end()
        elif match := partial_step.match(data, at):
            count += len(one_value.findall(data, at, match.end()))
            at = match.end()
        elif size := _LENGTH_BYTES.get(data[at]):  # a long string, which the patterns cannot skip
            count += 1
            length = int.from_bytes(data[at + 1 : at + 1 + size])
            at += 1 + size + length
        else:
            break  # The data is invalid from here on.
    return count > limit


@functools.cache
def _patterns() -> tuple[re.Pattern[bytes], ...]:
    """Return regular expressions for one CBOR value, for exactly ``_STEP`` values, and for up to ``_STEP`` values.

    They count several times as fast as a loop in Python. For a container or a tag, they match only the *head*, the
    bytes before its content. Any other value is matched whole, except a string of 256 bytes or more, which is not
    matched.
    """

    def first_byte(argument: int, majors: Iterable[int]) -> bytes:
        """Return a pattern for a first byte with one of these major types, and this number in its five low bits."""
        return b"[%s]" % b"".join(b"\\x%02x" % (major << 5 | argument) for major in majors)

    # The first byte of a CBOR value has its major type in the three high bits. Types 2 and 3 are bytes and text.
    strings = (2, 3)
    others = (0, 1, 4, 5, 6, 7)
    kinds = [
        # a run of small numbers, booleans and None
        rb"[\x00-\x17\xf4-\xf6]{1,64}+",
        # the other values and heads that take one byte
        rb"[\x20-\x37\x80-\x97\xa0-\xb7\xc0-\xd7\xe0-\xf3\xf7]",
        # a number, or a head, with 1, 2, 4 or 8 further bytes
        *(first_byte(24 + exponent, others) + b".{%d}" % (1 << exponent) for exponent in range(4)),
        # a string whose length is in its first byte
        *(first_byte(size, strings) + b".{%d}" % size for size in range(24)),
        # a string whose length is in its second byte
        first_byte(24, strings) + b"(?:%s)" % b"|".join(b"\\x%02x.{%d}" % (size, size) for size in range(256)),
    ]
    one_value = b"(?:%s)" % b"|".join(kinds)
    return tuple(re.compile(one_value + count, re.DOTALL) for count in (b"", b"{%d}+" % _STEP, b"{1,%d}" % _STEP))
