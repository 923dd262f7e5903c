"""Writes and reads arrays as CBOR (RFC 8746), and handles long messages without copying their memory.

A message is usually a ``bytes`` object. Copying a long array into such an object, and out of it again, can take longer
than sending it. So a long message may have one of three other classes, which the rest of rpcnet passes around as if
they were ``bytes``:

* :class:`Parts` is a message to send. It is a sequence of pieces, some of which are the memory of the arrays.
* :class:`ReceivedParts` is a received message, still in the pieces in which it arrived.
* :class:`LongBody` is a received message in one piece of writable memory. Its long strings of bytes are *cut out*: each
  is replaced by a short placeholder, only the rest is decoded, and the arrays then use the memory where it is.

A received message goes through these states, and never back. It may also begin in state 2.

1. *In parts*: a ``ReceivedParts``. Its ``only_string()`` can decode a single string without leaving this state.
2. *Joined*: a ``LongBody`` whose bytes are the message. ``ReceivedParts.joined()`` creates it, drops the parts, and
   from then on stands for that ``LongBody``.
3. *Cut*: the same ``LongBody`` after its first decoding, which calls ``cut_out()``. Its arrays may have moved to
   aligned addresses, so its bytes are no longer the message.

The *head* of a CBOR item is its first byte, with its type, and up to eight further bytes with its length or value. A
*tag* is a number in front of an item that says how to interpret it. For example, a 2 x 3 array of float32 is sent as::

    tag 40 [[2, 3], tag 85 <24 bytes>]        40 means "row by row", and 85 means "little-endian float32"

The rules of this file:

* An array with one dimension is a string of bytes with the tag for its elements. Any other array is a pair of its
  dimensions and such a string, with the tag for the order of rows and columns.
* RFC 8746 has no tags for bool, complex numbers, dates, durations and text. They are sent as numbers, and the generic
  tag 27 adds the name of their type.
* The first decoding of a received long message gives the handler arrays that use the message's memory. If the handler
  modifies them, a later decoding sees these changes. So code that only wants to look at the message before the handler
  decodes a copy, from :func:`for_reading`.
* Everything is checked before memory is allocated for it.
"""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from itertools import accumulate, islice
from typing import Any, cast, final

import attrs
import cbor2

from rpcnet._types.arrays import ALL_ELEMENTS, ELEMENTS, TEXT_ELEMENTS, TypedArray, count_texts, is_array, pack_array
from rpcnet._util.late_regex import compile_later

from .buffer_copies import unchanging
from .ownership import owned_buffers

LONG_MESSAGE = 1 << 20
"""Messages with arrays or buffers may be :class:`Parts` above this size; shorter ones are always ``bytes``."""
LONG_STRING = 64 << 10
"""A message that consists of one string of bytes is :class:`Parts` above this size."""

_BYTES = 2
_TEXT = 3
_LIST = 4
_TAG = 6
"""Major types of CBOR (RFC 8949, 3.1)."""
_BY_ROW = 40
_BY_COLUMN = 1040
_NAMED = 27
"""The tags for dimensions in row-major order, for dimensions in column-major order, and for a named type."""
_HEAD_BYTES = 64
"""The longest first piece that :meth:`Parts.after` joins with a prefix. This is not the size of a CBOR head."""
_MAX_DIMENSIONS = 64
"""The most dimensions that numpy supports."""
_NUMBERS = {code: name for name, code in reversed(ELEMENTS.items())}
"""The name of the plain type of number for each code of kind and size, such as ``uint8`` for ``u1``.

Several types share a code: ``bool`` is sent as ``u1`` too. In reversed order, the first type in ``ELEMENTS`` wins.
"""
_UNIT = compile_later(r"(?:datetime64|timedelta64)(?:\[[1-9]?[0-9]{0,8}(?:Y|M|W|D|h|m|s|ms|us|ns|ps|fs|as)\])?")
"""Matches the names of numpy's dates and durations, with their unit."""


def _tag_of(code: str, *, is_little: bool) -> int:
    """Return the tag for a code of kind and size, such as ``f4``. Its bits are defined in RFC 8746, 2.1."""
    kind = code[0]
    size = int(code[1])
    float_bit = 16 if kind == "f" else 0
    signed_bit = 8 if kind == "i" else 0
    little_endian_bit = 4 if is_little and size > 1 else 0
    size_bits = size.bit_length() - (2 if kind == "f" else 1)  # They count up from 2 bytes for floats, else from 1.
    return 64 + float_bit + signed_bit + little_endian_bit + size_bits


def tags_of(element: str) -> list[int]:
    """Return the tags for the numbers of a type of element, in both byte orders."""
    code = ALL_ELEMENTS[element]
    return list(dict.fromkeys(_tag_of(code, is_little=is_little) for is_little in (False, True)))


# --- writing


class Parts:
    """A long encoded message in several pieces of memory, which are only joined if that is necessary.

    The code that sends messages treats it as ``bytes``. It has only those methods of ``bytes`` that this code needs.

    Args:
        parts: the pieces.
        owner: an object to keep alive until the message has been sent, such as the value whose memory the pieces are.
    """

    __slots__ = ("_owner", "_parts", "_starts")

    def __init__(self, parts: Iterable[bytes | bytearray | memoryview], owner: object = None) -> None:
        self._parts = tuple(parts)
        self._starts = (0, *accumulate(map(len, self._parts)))
        """The offset of each piece in the message, followed by the length of the message."""
        self._owner = owner

    def __len__(self) -> int:
        return self._starts[-1]

    def __getitem__(self, index: int | slice) -> Any:
        """Return one byte, or a copy of a range of bytes."""
        if isinstance(index, int):
            return self.views(index, index + 1)[0][0]
        return b"".join(self.views(*index.indices(len(self))[:2]))

    def views(self, start: int, end: int) -> list[memoryview]:
        """Return views of the pieces that make up a range of the message, without a copy."""
        starts = self._starts
        # These are the pieces that overlap the range. The first and the last of them may have to be trimmed.
        indexes = range(bisect_right(starts, start) - 1, min(bisect_left(starts, end), len(self._parts)))
        return [memoryview(self._parts[at])[max(start - starts[at], 0) : end - starts[at]] for at in indexes]

    def __add__(self, after: bytes) -> Parts:
        return Parts((*self._parts, after), self._owner)

    def __radd__(self, before: bytes) -> bytes:
        """Join a prefix and all pieces, which copies the whole message. :meth:`after` adds a prefix without a copy."""
        return b"".join((before, *self._parts))

    def __bytes__(self) -> bytes:
        return b"".join(self._parts)

    @property
    def content(self) -> tuple[tuple[bytes | bytearray | memoryview, ...], object]:
        """The pieces and the owner, from which ``Parts(*content)`` creates the same message."""
        return self._parts, self._owner

    def captured(self) -> Parts:
        """Return the message with copies of all pieces that could change. Equal long pieces share their copy.

        The new message keeps no ``owner`` alive, because it no longer refers to the memory of the encoded value.
        """
        return Parts([part if type(part) is bytes else unchanging(memoryview(part)) for part in self._parts])

    def without_shared(self, value: list[object]) -> Parts:
        """Return the message with copies of its *shared* pieces, which other code could still change.

        A piece is *owned*, and not copied, if it can only be reached through the value that was encoded. An example is
        a fresh array that a handler returns. All other pieces are shared.

        Args:
            value: a list that holds the only reference to the value that was encoded; see ``ownership.py``. The new
                message keeps the list until it has been sent, because a finalizer of the value could reuse its memory.
        """
        owned = owned_buffers(value, self._parts)
        parts = zip(self._parts, owned, strict=True)
        return Parts([part if is_owned else bytes(part) for part, is_owned in parts], value)

    def after(self, head: bytes) -> Parts:
        """Return ``head`` followed by this message, without copying the long pieces."""
        first, *others = self._parts
        return Parts((head + first, *others) if len(first) <= _HEAD_BYTES else (head, first, *others), self._owner)

    def pieces(self, size: int) -> Iterator[bytes]:
        """Yield the message in pieces of at most this size."""
        for part in self._parts:
            view = memoryview(part)
            for start in range(0, len(view), size):
                yield bytes(view[start : start + size])

    def strings(self) -> list[bytes]:
        """Return the pieces as ``bytes`` objects. A piece that is ``bytes`` already is not copied."""
        return [bytes(part) for part in self._parts]


def strings_of(message: bytes | Parts) -> list[bytes]:
    """Return a message as a list of ``bytes`` objects, which give the message when they are joined."""
    return message.strings() if isinstance(message, Parts) else [bytes(message)]


@attrs.frozen
class LongBuffer:
    """Wraps a long buffer, such as a ``bytearray``, so that :func:`write_head` encodes it without copying it."""

    data: memoryview = attrs.field(eq=False, repr=False)
    """The memory, as single bytes."""


def long_bytes(value: bytes) -> Parts:
    """Encode a long string of bytes, without copying it."""
    size = len(value)
    # These are the heads of a string of bytes whose length takes four or eight bytes.
    head = b"\x5a" + size.to_bytes(4) if size < 1 << 32 else b"\x5b" + size.to_bytes(8)
    return Parts((head, value))


def write_head(encoder: cbor2.CBOREncoder, value: object) -> bytes | bytearray | memoryview:
    """Write everything that precedes the elements of an array or a long buffer, and return the memory of the elements.

    Raises:
        CBOREncodeError: the value is neither.
    """
    if isinstance(value, LongBuffer):
        encoder.encode_length(_BYTES, len(value.data))
        return value.data
    if not isinstance(value, TypedArray):
        if not is_array(value):
            raise cbor2.CBOREncodeError(f"cannot encode type {type(value)}")
        value = pack_array(value)
    _write_tags(encoder, value)
    encoder.encode_length(_BYTES, len(value.data))
    return value.data


def head_of(value: TypedArray) -> bytes:
    """Return the tags and the shape that precede an array's string of bytes. By itself, that is incomplete CBOR."""
    return cbor2.dumps(value, default=_write_tags)


def _write_tags(encoder: cbor2.CBOREncoder, value: TypedArray) -> None:
    """Write the tags that precede the bytes of an array: for its shape, its type's name, and its type of number."""
    if len(value.shape) != 1:
        encoder.encode_length(_TAG, _BY_COLUMN if value.by_column else _BY_ROW)
        encoder.encode_length(_LIST, 2)
        encoder.encode(list(value.shape))
    code = ALL_ELEMENTS[value.element.partition("[")[0]]
    if _NUMBERS[code] != value.element:  # The elements are not plain numbers, so their type needs a name.
        encoder.encode_length(_TAG, _NAMED)
        encoder.encode_length(_LIST, 2)
        encoder.encode(value.element)
    encoder.encode_length(_TAG, _tag_of(code, is_little=value.is_little))


# --- reading


def _read_numbers(code: str, is_little: bool, data: object, _: bool) -> TypedArray:  # noqa: FBT001 - cbor2's signature
    """Decode the string of bytes inside the tag for a type of number. The last parameter is cbor2's ``immutable``."""
    size = int(code[1])
    if not isinstance(data, (bytes, bytearray, memoryview)) or len(data) % size:
        raise ValueError(f"a typed array must be bytes, {size} for each element")
    return TypedArray(_NUMBERS[code], data, (len(data) // size,), is_little=is_little)


def _read_named(pair: object, _: bool) -> TypedArray:  # noqa: FBT001 - cbor2's signature
    """Decode ``[name, numbers]``, in which the numbers stand for elements of another type, such as ``str[5]``."""
    match pair:
        case [str() as name, TypedArray(shape=(count,)) as numbers]:
            base_name = name.partition("[")[0]
            # An array of strings arrives as the numbers of its characters.
            if _NUMBERS.get(TEXT_ELEMENTS.get(base_name, "")) == numbers.element:
                return attrs.evolve(numbers, element=name, shape=(count_texts(name, numbers),))
            # The other types are bools, complex numbers, dates and durations.
            code = ELEMENTS.get(base_name, "")
            width = 2 if name.startswith("complex") else 1  # numbers for each element
            is_known = name in ELEMENTS or _UNIT.fullmatch(name) is not None
            if is_known and _NUMBERS[code] == numbers.element and count % width == 0:
                return attrs.evolve(numbers, element=name, shape=(count // width,))
    raise ValueError("not a typed array with the name of its elements")


def _read_shaped(by_column: bool, pair: object, _: bool) -> TypedArray:  # noqa: FBT001 - cbor2's signature
    """Decode ``[dimensions, flat array]``."""
    match pair:
        case [list() as shape, TypedArray(shape=(count,)) as numbers] if len(shape) <= _MAX_DIMENSIONS:
            if all(type(size) is int and 0 <= size < 1 << 63 for size in shape) and math.prod(shape) == count:
                return attrs.evolve(numbers, shape=tuple(shape), by_column=by_column)
    raise ValueError("not a typed array with its dimensions")


ARRAY_DECODERS: Mapping[int, Callable[[Any, bool], object]] = {
    **{
        _tag_of(code, is_little=is_little): partial(_read_numbers, code, is_little)
        for code in _NUMBERS
        for is_little in (False, True)
    },
    68: partial(_read_numbers, "u1", False),  # noqa: FBT003 - JavaScript's Uint8ClampedArray
    _NAMED: _read_named,
    _BY_ROW: partial(_read_shaped, False),  # noqa: FBT003
    _BY_COLUMN: partial(_read_shaped, True),  # noqa: FBT003
}
"""Decoders for the tags of arrays; see ``semantic_decoders`` of cbor2."""

_CUT = 0x5250_434E
"""The tag of the placeholder for a string that was cut out. It is never sent."""
_LONG_BYTES = 64 << 10
"""Received strings of at least this size are cut out. ``LONG_MESSAGE`` and ``LONG_STRING`` are for sending."""
_MAX_HEADS = 4096
"""How many values are searched for long strings. Later strings are decoded as usual, which copies them."""
ALIGNMENT = 8
"""An array whose address is not a multiple of this would have to be copied."""
_WINDOW_BYTES = 512
"""How many bytes of a message are fetched at a time while its heads are read."""
_LONGEST_HEAD = 9
"""The most bytes that a head can have."""
_ONE_ELEMENT = 0x81
"""The head of a list with one element, such as the arguments of a method with one parameter."""
_LONG_HEADS = {0x5A: 5, 0x5B: 9}
"""The length of the head of a long string of bytes, by its first byte."""


class LongBody(bytearray):
    """A long message that has arrived, in one piece of memory.

    The first time that it is decoded, its arrays and buffers take over their part of the memory. If it is decoded
    again, the new arrays and buffers are copies of that memory as it is then.
    """

    __slots__ = ("_cut",)

    def __init__(self, data: bytes | bytearray | memoryview | int = b"") -> None:
        super().__init__(data)
        self._cut: tuple[bytes, list[bytes | slice]] | None = None
        """The result of ``_cut_out``, once that has been called: the rest of the message, and its long strings."""

    @property
    def is_cut(self) -> bool:
        """Whether :meth:`cut_out` has been called, after which the bytes are no longer the message."""
        return self._cut is not None

    @property
    def readable(self) -> bytes | bytearray:
        """The message; after :meth:`cut_out`, without its long strings."""
        return self if self._cut is None else self._cut[0]

    def for_reading(self) -> LongBody:
        """Return a message that can be decoded without changing this one; see :func:`for_reading`.

        A message that has been cut is not copied, because each further decoding copies its strings anyway.
        """
        return self if self.is_cut else LongBody(self)

    def cut_out(self, *, buffers: bool = False) -> tuple[bytes, Mapping[int, Callable[[Any, bool], object]]]:
        """Cut out the long strings of bytes, so that decoding the rest does not copy them.

        Args:
            buffers: whether strings are decoded as ``memoryview`` instead of ``bytes``. It must be the same each time.

        Returns:
            The rest of the message, and the decoder that puts the strings back.
        """
        is_first = self._cut is None
        if self._cut is None:
            self._cut = _cut_out(self, buffers=buffers)
        rest, places = self._cut
        # The first decoding gets views of this memory. Later ones get copies, because slicing a bytearray copies.
        memory = memoryview(self) if is_first else self
        strings = [memoryview(memory[string]) if isinstance(string, slice) else string for string in places]
        return rest, putting_back(strings)


@final
class ReceivedParts:
    """A long message in the parts in which it arrived, which are joined when it is decoded.

    Args:
        parts: the parts; some may be empty, but not all.
    """

    __slots__ = ("_joined", "_parts", "_size")

    def __init__(self, parts: list[bytes | memoryview]) -> None:
        self._parts = [part for part in parts if part]
        self._size = sum(map(len, parts))
        self._joined: LongBody | None = None

    def __len__(self) -> int:
        return self._size

    def __getitem__(self, index: slice) -> bytes:
        # A look at the first bytes does not need the parts to be joined.
        if self._joined is None and index.start is None and 0 < (index.stop or 0) <= len(self._parts[0]):
            return bytes(self._parts[0][index])
        return bytes(self.joined()[index])

    def __bytes__(self) -> bytes:
        return b"".join(self._parts) if self._joined is None else bytes(self._joined)

    def joined(self) -> LongBody:
        """Return the message in one piece. Every call returns the same object."""
        if self._joined is None:
            self._joined = LongBody(self._size)
            fill(self._joined, 0, self._parts)
            self._parts = []
        return self._joined

    def for_reading(self) -> ReceivedParts | LongBody:
        """Return a message that can be decoded without changing this one; see :func:`for_reading`."""
        return ReceivedParts(self._parts) if self._joined is None else self._joined.for_reading()

    def for_sending(self) -> Parts:
        """Return the message as :class:`Parts`, so that it can be passed on without a copy."""
        return Parts(self._parts if self._joined is None else [self._joined])

    @property
    def is_one_string(self) -> bool:
        """Whether :meth:`only_string` can decode the message."""
        return self._joined is None and _string_start(self._parts[0], self._size) > 0

    def only_string(self) -> bytes | list[bytes] | None:
        """Decode a message that is one long string of bytes, or a list with one such string; otherwise return None.

        This copies the string only once, whereas joining and then decoding would copy it twice.
        """
        if self._joined is not None:
            return None
        first, *others = self._parts
        start = _string_start(first, self._size)
        if not start:
            return None
        # If the string has arrived as a part of its own, `bytes` returns that part, usually without a copy.
        is_alone = start == len(first) and len(others) == 1
        string = bytes(others[0]) if is_alone else b"".join((memoryview(first)[start:], *others))
        return [string] if first[0] == _ONE_ELEMENT else string


def for_reading(body: bytes) -> bytes:
    """Return a message that can be decoded without changing this one, and without sharing memory with it.

    A long message is copied, unless it has been decoded before: then decoding copies its arrays and buffers.
    """
    message: object = body
    return cast(bytes, message.for_reading()) if isinstance(message, (LongBody, ReceivedParts)) else body


def for_sending(body: bytes) -> bytes:
    """Wrap a received message so that it can be passed on without a copy.

    The result shares the memory of ``body``. Do not decode ``body``, because decoding may move the bytes of its arrays.
    """
    message: object = body
    if isinstance(message, ReceivedParts):
        return cast(bytes, message.for_sending())
    return cast(bytes, Parts([message])) if isinstance(message, LongBody) else body


def as_parts(body: bytes) -> Parts:
    """Return any kind of message as parts, without a copy; see :func:`for_sending`."""
    message: bytes | Parts = for_sending(body)
    return message if isinstance(message, Parts) else Parts([message])


def drop_start(body: bytearray, count: int) -> None:
    """Remove the first bytes of a long message in place, so that the rest begins at an aligned address again."""
    odd = count % ALIGNMENT
    del body[: count - odd]  # This is quick, because it only moves the start of the bytearray.
    # Deleting the remaining bytes in the same way would leave the start at an address that is not aligned. So the
    # content moves down instead, and the bytearray is shortened at its end.
    if odd:
        with memoryview(body) as memory:
            memory[:-odd] = memory[odd:]
        del body[-odd:]


def _string_start(first: bytes | memoryview, size: int) -> int:
    """Return where the string's content begins if a message is one long string, or a list with one; otherwise 0.

    ``first`` is the first part of the message, which must have the whole head. ``size`` is the message's length.
    """
    # Such a message has this layout:
    #
    #     [head of the list]   0x5A or 0x5B   length of the string   content of the string
    #                          ^ head_start                          ^ start                ^ size
    #
    # If `first` has another byte at `head_start`, or ends before that byte, `start` is at most `head_start`.
    head_start = 1 if first[0] == _ONE_ELEMENT else 0
    start = head_start + _LONG_HEADS.get(first[head_start], 0) if head_start < len(first) else 0
    # The head must be that of a long string, and lie within `first`. Its length must cover the rest of the message.
    has_long_head = head_start < start <= len(first)
    fills_message = has_long_head and int.from_bytes(first[head_start + 1 : start]) == size - start
    return start if fills_message else 0


def own_body(data: memoryview) -> ReceivedParts | LongBody:
    """Copy a long message out of memory that it shares with other messages.

    A message that is one string gets that string as a part of its own, so that decoding does not copy it again.
    """
    start = _string_start(data, len(data))
    return ReceivedParts([bytes(data[:start]), bytes(data[start:])]) if start else LongBody(data)


def fill(body: LongBody, at: int, parts: Iterable[bytes | memoryview]) -> int:
    """Copy parts into a body, and return where they end."""
    with memoryview(body) as memory:
        for part in parts:
            memory[at : at + len(part)] = part
            at += len(part)
    return at


def heads(message: bytearray | Parts, at: int = 0) -> Iterator[tuple[int, int, int, int]]:
    """Yield ``(start, major type, argument, end)`` for each head (RFC 8949, 3) from the offset ``at`` onwards.

    The argument is the length or the value that the head has. An item of indefinite length ends the iteration.
    """
    size = len(message)
    window = b""  # a copy of some bytes of the message, because indexing `Parts` is slow
    base = at  # the offset of the window in the message
    while at < size:
        if at - base + _LONGEST_HEAD > len(window):
            window = bytes(message[at : at + _WINDOW_BYTES])
            base = at
        major = window[at - base] >> 5
        argument = window[at - base] & 31
        end = at + 1
        if argument > 27:  # an indefinite length, or a reserved value
            return
        if argument > 23:  # The real argument follows, in 1, 2, 4 or 8 bytes.
            end += 1 << (argument - 24)
            argument = int.from_bytes(window[at + 1 - base : end - base])
        yield at, major, argument, end
        # The content of a string is skipped. The elements of a list or a map have heads of their own, which come next.
        at = end + argument if major in (_BYTES, _TEXT) else end


def long_strings(message: bytearray | Parts) -> Iterator[tuple[int, int, int, bool]]:
    """Yield ``(start of head, start of content, end, is an array)`` for each long string of bytes in a message."""
    is_array_next = False
    for at, major, length, start in islice(heads(message), _MAX_HEADS):
        if major == _BYTES and length >= _LONG_BYTES and start + length <= len(message):
            yield at, start, start + length, is_array_next
        # A string has the elements of an array if it follows an array's tag. For a tag, `length` is the tag's number.
        is_array_next = major == _TAG and length in ARRAY_DECODERS


def _cut_out(body: bytearray, *, buffers: bool) -> tuple[bytes, list[bytes | slice]]:
    """Return a message with placeholders instead of its long strings, and a list with an entry for each string.

    The entry for an array or a buffer is its slice in the body. The entry for any other string is a copy. The entries
    are not memoryviews, because the body stores them, and such a cycle would only be freed by the garbage collector.
    """
    view = memoryview(body)
    parts: list[bytes | bytearray] = []
    strings: list[bytes | slice] = []
    at = 0
    for head, start, end, is_array_data in long_strings(body):
        parts += body[at:head], placeholder(len(strings))
        if is_array_data:
            # Move the elements down to an aligned address, by at most 7 bytes. The 7 bytes before the elements are no
            # longer needed in the body: they belong to the array's tag (at least 2 bytes) and head (at least 5 bytes).
            aligned = start & -ALIGNMENT  # This rounds down to a multiple of the alignment.
            place = slice(aligned, aligned + end - start)
            view[place] = view[start:end]
            strings.append(place)
        else:
            strings.append(slice(start, end) if buffers else bytes(view[start:end]))
        at = end
    parts.append(body[at:])
    return b"".join(parts), strings


def putting_back(strings: list[Any]) -> Mapping[int, Callable[[Any, bool], object]]:
    """Return the decoder that replaces each :func:`placeholder` with its string."""
    return {_CUT: partial(_put_back, strings)}


def _put_back(strings: list[Any], index: object, is_key: bool) -> object:  # noqa: FBT001 - cbor2's signature
    """Decode a placeholder. A peer could send that tag too, so each string is handed out only once.

    ``is_key`` is cbor2's ``immutable``: it is true if the string must be hashable, as for the key of a dict.
    """
    if not isinstance(index, int) or not 0 <= index < len(strings) or strings[index] is None:
        raise ValueError("CBOR tags are not allowed")
    string = strings[index]
    strings[index] = None
    return bytes(string) if is_key else string


def placeholder(index: int) -> bytes:
    """Return the CBOR that stands for a string that was cut out: the tag ``_CUT`` around the string's index."""
    # 0xDA is the head of a tag, and 0x1A the head of an unsigned integer. Four bytes follow each.
    return b"\xda" + _CUT.to_bytes(4) + b"\x1a" + index.to_bytes(4)
