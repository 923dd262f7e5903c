"""CBOR for messages between nodes: strict reading of untrusted bytes, and writing with a size limit.

The rules of this file:

* Writing a large value stops soon after it exceeds the limit, and so does the conversion before it.
* A declared length never allocates more memory than the bytes fill, and nesting depth is limited while reading.
* The only tags accepted are those of integers beyond 64 bits, up to ``MAX_INTEGER_BYTES``, and on request those of
  arrays; see ``typed_arrays.py``. Items of indefinite length
  and maps with duplicate keys are rejected.
* Map keys other than text and bytes are accepted only on request, because the hashes of numbers can be chosen to
  collide. Those of a long map are checked first; see ``collisions.py``.
* A message with more values than the limit is refused before any is decoded; see ``bulky.py``.
* Bytes after the item are ignored, unless the reader asks for a :class:`Trailer`: the frame around the body defines
  where it ends.
"""

from __future__ import annotations

import contextlib
import functools
import io
import re
import sys
from collections.abc import Callable, Mapping
from typing import Any, NoReturn, cast

import attrs
import cbor2

from rpcnet._types.models import CYCLE
from rpcnet._util.tally import Tally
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
"""The exceptions that reading and writing raise: for invalid data, unless ``bulky.is_out_of_memory`` says otherwise."""

_KNOWN_TAGS = (0, 1, 4, 5, 25, 28, 29, 30, 35, 36, 37, 100, 256, 258, 260, 261, 1004, 43000, 55799)
"""The tags that cbor2 decodes by default, except the two for integers."""


LARGE = 2000
"""The arrays in a message with so many values are copied; finding out whether they must be would take longer."""
_FEW = 16
"""Messages with fewer values are not measured while they are written, which saves a fifth of the time."""
_WRITES_PER_CHECKPOINT = 256
_READ_BYTES = 64 << 10
_LONG_MAP = re.compile(rb"[\xb9-\xbb]")
"""The first byte of a map with more than 255 keys."""


class TooLarge(Exception):
    """A value takes more bytes than allowed. Its full size is not known."""


class Encoded:
    """A value in packed data that is CBOR already. It has no arrays."""

    __slots__ = ("data",)

    def __init__(self, data: bytes) -> None:
        self.data = data


class _Measured(list[bytes]):
    """A writable file that accepts a limited number of bytes."""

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
    """Another object for a file. Getting a new file is the only thing that makes an encoder empty its buffer."""

    def __init__(self, file: _Measured) -> None:
        self.write, self.writable = file.write, file.writable


def _write_with_arrays(packed: Any, max_bytes: int) -> Parts:
    """Encode a message that contains arrays or long buffers, whose elements are not copied, or :class:`Encoded`.

    Raises:
        CBOREncodeError: a value is neither an array nor supported by CBOR.
        TooLarge: the message exceeds the limit even without those elements.
    """
    written = _Measured()
    written.left = max_bytes
    parts: list[bytes | bytearray | memoryview] = []
    start = 0

    def write_array(encoder: cbor2.CBOREncoder, value: object) -> None:
        nonlocal start
        if type(value) is Encoded:
            encoder.write(value.data)
            return
        elements = write_head(encoder, value)
        encoder.fp = _SameFile(written)  # type: ignore[assignment] # it needs no more of a file
        parts.extend((b"".join(written[start:]), elements))
        start = len(written)

    cbor2.CBOREncoder(written, default=write_array).encode(packed)  # type: ignore[arg-type] # as above
    return Parts((*parts, b"".join(written[start:])))


class _PacedInput(io.BytesIO):
    """A message that cbor2 reads through Python, so that other threads can run."""

    def read(self, size: int | None = -1, /) -> bytes:
        checkpoint()
        return super().read(size)


class MessageSizer:
    """Measures a message while it is built.

    Threads may share an instance.

    Args:
        max_bytes: the size limit of a message.
    """

    __slots__ = ("encoded_bytes", "is_for_bulky", "max_bytes", "max_count", "tally")

    def __init__(self, max_bytes: int) -> None:
        self.max_bytes: int = max_bytes
        self.tally: Tally = Tally()
        """The approximate number of values that the current thread has converted so far."""
        self.encoded_bytes: Tally = Tally()
        """The size of the values that it has turned into :class:`Encoded`."""
        self.max_count: int = sys.maxsize
        """A conversion raises ``Bulky`` instead of counting beyond this."""
        self.is_for_bulky: bool = False
        """Whether conversions run in a thread. They copy each container then, because other tasks may change it."""

    def encode(self, packed: Any, *, may_change: bool = True) -> bytes:
        """Encode a message.

        Args:
            packed: the message.
            may_change: whether its arrays may be modified before it has been sent. They are copied then.

        Returns:
            ``bytes``, or :class:`Parts` if it is long.

        Raises:
            TooLarge: the message exceeds the limit. The caller must check the length of the result as well.
        """
        if type(packed) is bytes and len(packed) > LONG_STRING:
            return cast(bytes, long_bytes(packed))
        if type(packed) is str and len(packed) > self.max_bytes:
            raise TooLarge
        is_measured = self.tally.count >= _FEW or self.is_for_bulky
        try:
            return self._measure(packed) if is_measured else cbor2.dumps(packed)
        except cbor2.CBOREncodeError:  # it may contain arrays, which is rare
            parts = _write_with_arrays(packed, self.max_bytes if is_measured else sys.maxsize)
        has_arrays = len(parts.content[0]) > 1
        is_copied = may_change or not has_arrays or len(parts) <= LONG_MESSAGE or self.tally.count >= LARGE
        return bytes(parts) if is_copied and len(parts) <= self.max_bytes else cast(bytes, parts)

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
        try:
            encoder, measured = _encoders.pop()
        except IndexError:
            measured = _Measured()
            encoder = cbor2.CBOREncoder(measured)  # type: ignore[arg-type] # it needs no more of a file
        measured.left = self.max_bytes
        encoder.encode(packed)  # after an error, the encoder is not used again
        data = b"".join(measured)
        measured.clear()
        _encoders.append((encoder, measured))
        return data

    def check(self, packed: Any, start: int) -> int:
        """Measure the part of a message that exists so far, and return the count at which to measure again.

        Args:
            packed: the part.
            start: the count before it.

        Raises:
            TooLarge: the part alone exceeds the limit.
            Bulky: the part is long, and this room has a ``max_count``.
        """
        size = self.size_of(packed)
        most = self.max_bytes if self.max_count == sys.maxsize else min(self.max_bytes, BULKY_PART_BYTES)
        if size > most:
            raise Bulky
        return self.tally.count + int((self.tally.count - start) * max(0.25, most / size - 1))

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
    if not isinstance(payload, bytes):
        raise TypeError("an integer must be bytes")
    if len(payload) > MAX_INTEGER_BYTES:
        raise ValueError(f"an integer of {len(payload)} bytes, at most {MAX_INTEGER_BYTES} are allowed")
    return int.from_bytes(payload)


def _negative(payload: object, immutable: bool) -> int:  # noqa: FBT001 - cbor2's signature
    return -1 - _positive(payload, immutable)


_DECODERS: Mapping[int, Any] = {**dict.fromkeys(_KNOWN_TAGS, _refuse_tag), 2: _positive, 3: _negative}
_WITH_ARRAYS: Mapping[int, Any] = {**_DECODERS, **ARRAY_DECODERS}
_TRAILER_OPTIONS: Mapping[str, Any] = {"max_depth": 4, "strict_hashable_types": True, "semantic_decoders": _DECODERS}


@attrs.frozen
class Trailer:
    """A second item that a message may have."""

    end: bytes
    """Its last bytes. The first item may end with them too, so they only say that it is worth looking."""
    apply: Callable[[Any, Any], Any]
    """Takes both items, and returns the value of the message."""


def _load_stream(data: bytes, trailer: Trailer | None, **options: Any) -> Any:
    stream = _PacedInput(data) if len(data) > BULKY_BYTES else io.BytesIO(data)
    value = cbor2.load(stream, read_size=_READ_BYTES, **options)
    if trailer is None:
        return value
    try:
        second = cbor2.load(stream, read_size=_READ_BYTES, **{**options, **_TRAILER_OPTIONS})
    except CBOR_ERRORS as error:
        if is_out_of_memory(error):
            raise
        return value
    return trailer.apply(value, second)


def reader(
    *,
    max_depth: int,
    other_keys: bool,
    arrays: bool = False,
    buffers: bool = False,
    max_values: int = MAX_VALUES,
    trailer: Trailer | None = None,
) -> Callable[[bytes], Any]:
    """Return a function that decodes one item, or raises one of ``CBOR_ERRORS``.

    Args:
        max_depth: how deep lists and maps may nest.
        other_keys: whether maps may have keys other than text and bytes.
        arrays: whether typed arrays are accepted.
        buffers: whether long strings of bytes may be returned as ``memoryview``, which avoids a copy.
        max_values: how many values a bulky message may have; the function raises ``TooManyValues`` for more.
        trailer: the second item to look for.
    """
    decoders = _WITH_ARRAYS if arrays else _DECODERS
    short = 2 * MAX_COLLISIONS if other_keys else BULKY_BYTES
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
        is_paced = is_bulky(data)
        if is_paced and has_more_values(data, max_values):
            raise TooManyValues(f"more than {max_values} values")
        found = trailer if trailer is not None and data.endswith(trailer.end) else None
        function = functools.partial(_load_stream, trailer=found, **load.keywords) if is_paced or found else load
        decode = functools.partial(function, data, **options)
        if other_keys and _LONG_MAP.search(data):
            if may_repeat:  # most maps only have text keys, which need no check
                with contextlib.suppress(cbor2.CBORDecodeError):
                    return decode(strict_hashable_types=True)
            check_maps(data, max_depth)
        return decode()

    def read(body: bytes | bytearray | ReceivedParts | Spliced) -> Any:
        if type(body) is ReceivedParts:
            string = None if buffers else body.only_string()
            if string is not None:
                return string
            body = body.joined()
        if type(body) is not bytes and isinstance(body, (LongBody, Spliced)):
            rest, put_back = body.cut_out(buffers=buffers)
            is_whole = len(rest) == len(body)  # a string that was cut out is only put back once
            return load_long(rest, may_repeat=is_whole, semantic_decoders={**decoders, **put_back})
        is_simple = len(body) <= short and (trailer is None or body[-len(trailer.end) :] != trailer.end)
        return load(body) if is_simple else load_long(bytes(body))

    return read


def size_advice(limit: int) -> str:
    """Return what to do about a message above a limit. The gateway recognizes the name of the setting."""
    if limit >= HIGHEST_MESSAGE_BYTES:
        return "send a stream of smaller parts, or the path of a file: max_message_bytes cannot be higher"
    return "send a stream of smaller parts, or raise max_message_bytes in the RpcConfig of both sides"


def reason(error: BaseException) -> str:
    """Return the message of one of ``CBOR_ERRORS``, with that of its cause."""
    if isinstance(error, RecursionError):
        return f"it {CYCLE}"
    cause = error.__cause__
    text = str(error)
    if cause is not None:  # the tag of a large integer is an encoding detail; any other tag is the error
        text = str(cause) if str(cause).startswith("an integer") else f"{text}: {cause}"
    return f"{text}; RpcConfig.max_depth is the limit" if "nesting depth" in text else text
