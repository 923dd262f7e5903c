"""Checks the headers of an Arrow IPC stream from a peer before pyarrow reads it, because pyarrow has no such limits.

A stream consists of messages: a schema, its *dictionaries* (the categories of categorical columns), and *batches* of
rows. Each message has a header and a body.

The rules of this file:

* The memory and time for reading and validating a stream are proportional to its size. So there is no compression, no
  part is used twice, and there is only one batch, since each would validate the dictionaries again.
* Types whose values may overlap or repeat without taking space are rejected: views and run-end encoding. Nulls take no
  space either, so the number of values has a limit.
* Extension types are rejected, because their names would let a peer choose the class that parses its bytes.

The headers are FlatBuffers, in which a *table* is a record whose fields have numbers instead of names. The numbers here
are from ``Message.fbs`` and ``Schema.fbs`` in the Arrow format. pyarrow verifies the FlatBuffers later, so a malformed
header only has to fail here in bounded time.
"""

from __future__ import annotations

import struct
import sys
from collections.abc import Iterator

MAX_FIELDS = 10_000
MAX_HEADER_BYTES = 4 << 20
FREE_VALUES = 1 << 25
"""How many values any table may have, however few bytes it has."""
VALUES_PER_BYTE = 16
"""How many more values a table may have for each of its bytes."""
_CONTINUATION = 0xFFFF_FFFF
"""The marker at the start of each message."""
_VERSION_5 = 4  # The enum MetadataVersion counts from 0.
# The kinds of messages, from the union MessageHeader:
_SCHEMA = 1
_DICTIONARY = 2
_BATCH = 3
# The kinds of types, from the union Type:
_TIMESTAMP = 10
_UNION = 14
_LAST_PLAIN_TYPE = 21
"""The types with higher numbers are the views and run-end encoding."""
_MOST_FIELDS = 7
"""No FlatBuffers table that is read here has more fields."""


class _Table:
    """Reads one table of FlatBuffers, at ``start`` in ``data``. Each method takes the number of a field.

    A table begins with the distance back to its *vtable*. The vtable has its own size and the table's size, in two
    bytes each, and then the offset of each field in the table; 0 if the field is absent. A field holds a number, or the
    distance to another table or to a vector. A vector is its length in four bytes, and then its items.
    """

    __slots__ = ("_offsets", "data", "start")

    def __init__(self, data: bytes, start: int) -> None:
        self.data = data
        self.start = start
        vtable = start - self._read("<i", start)
        # The vtable's two sizes take 4 bytes, and then each field takes 2. So there are (size - 4) / 2 fields.
        # Subtracting only 3 rounds that up if the size is odd.
        count = min(max(self._read("<H", vtable) - 3, 0) // 2, _MOST_FIELDS)
        self._offsets: tuple[int, ...] = struct.unpack_from(f"<4x{count}H", data, vtable)

    def _read(self, code: str, position: int) -> int:
        number: int = struct.unpack_from(code, self.data, position)[0]
        return number

    def _position(self, field: int) -> int | None:
        """Return the position of a field in the data; None if it is absent."""
        offset = self._offsets[field] if field < len(self._offsets) else 0
        return self.start + offset if offset else None

    def _target(self, field: int) -> int | None:
        """Return the position of the table or vector that a field refers to; None if the field is absent."""
        position = self._position(field)
        return None if position is None else position + self._read("<I", position)

    def number(self, field: int, code: str) -> int:
        """Return a number in the format ``code`` of the module ``struct``; 0 if the field is absent."""
        position = self._position(field)
        return 0 if position is None else self._read(f"<{code}", position)

    def table(self, field: int) -> _Table | None:
        start = self._target(field)
        return None if start is None else _Table(self.data, start)

    def required(self, field: int) -> _Table:
        table = self.table(field)
        if table is None:
            raise ValueError("a header is incomplete")
        return table

    def vector(self, field: int, item_bytes: int = 1) -> bytes:
        """Return the bytes of a vector or a string; empty if the field is absent."""
        start = self._target(field)
        return b"" if start is None else self.data[start + 4 : start + 4 + item_bytes * self._read("<I", start)]

    def tables(self, field: int) -> Iterator[_Table]:
        """Yield the tables in a vector. Each item is the distance from that item to its table."""
        first = (self._target(field) or 0) + 4  # The items follow the length. If the field is absent, there are none.
        for index, (offset,) in enumerate(struct.iter_unpack("<I", self.vector(field, 4))):
            yield _Table(self.data, first + 4 * index + offset)


def check_stream(stream: memoryview) -> None:
    """Check that a stream is safe to read.

    Raises:
        ValueError: it is not, or is malformed.
    """
    try:
        values = _check_messages(stream)
    except struct.error:
        raise ValueError("a header is malformed") from None
    if values > FREE_VALUES + VALUES_PER_BYTE * len(stream):
        raise ValueError(f"it has {values} values in {len(stream)} bytes; at most {FREE_VALUES} may take no space")


def _check_messages(stream: memoryview) -> int:
    """Check each message and their order, and return the number of values in the stream."""
    dictionaries: set[int] | None = None  # the ids of the dictionaries that may still come; None before the schema
    values = 0
    has_batch = False
    for kind, header, body_bytes in _messages(stream):
        if dictionaries is None and kind == _SCHEMA:
            dictionaries = _SchemaCheck(header).run()
        elif dictionaries is None or has_batch or kind not in (_DICTIONARY, _BATCH):
            raise ValueError("it must have a schema, its dictionaries, and at most one batch")
        elif kind == _BATCH:
            values += _count_values(header, body_bytes)
            has_batch = True
        # In the header of a dictionary, field 0 is its id, 1 has its values, and 2 says whether it is a *delta*, which
        # adds to an earlier dictionary.
        elif header.number(0, "q") in dictionaries and not header.number(2, "B"):
            dictionaries.remove(header.number(0, "q"))
            values += _count_values(header.required(1), body_bytes)
        else:
            raise ValueError("a dictionary is unknown, repeated or a delta")
    return values


def _messages(stream: memoryview) -> Iterator[tuple[int, _Table, int]]:
    """Yield the kind, the header and the size of the body of each message. pyarrow's reader would copy metadata."""
    position = 0
    while position < len(stream):
        # A message is the marker and the size of its header, in four bytes each, then the header, and then the body.
        marker, size = struct.unpack_from("<II", stream, position)
        if marker != _CONTINUATION:
            raise ValueError("it is not in the streaming format")
        if not size:  # This marks the end of the stream.
            return
        if size > MAX_HEADER_BYTES:
            raise ValueError(f"a header has more than {MAX_HEADER_BYTES} bytes")
        data = bytes(stream[position + 8 : position + 8 + size])
        # The header begins with the position of its root table, a Message. In a Message, field 0 is the version, 1 the
        # kind, 2 the header of that kind, 3 the size of the body, and 4 the metadata.
        message = _Table(data, int.from_bytes(data[:4], "little"))
        if message.number(0, "h") != _VERSION_5:  # Version 4 has another way to turn on compression.
            raise ValueError("it must have version 5 of the format")
        if message.vector(4):
            raise ValueError("only the schema and its fields may have metadata")
        body_bytes = message.number(3, "Q")
        position += 8 + size + body_bytes
        if position > len(stream):
            raise ValueError("it is truncated")
        yield message.number(1, "B"), message.required(2), body_bytes


def _count_values(batch: _Table, body_bytes: int) -> int:
    """Check a batch, and return the number of its values at all levels."""
    # Field 0 is the number of rows, 1 has (length, nulls) for each array, 2 has (offset, size) for each buffer, and 3
    # is the compression.
    if batch.table(3) is not None:
        raise ValueError("it is compressed")
    sizes = [size for _, size in struct.iter_unpack("<QQ", batch.vector(2, 16))]
    if sum(sizes) > body_bytes:
        raise ValueError("its buffers overlap")
    lengths: list[int] = [length for length, _ in struct.iter_unpack("<QQ", batch.vector(1, 16))]
    return max(batch.number(0, "Q"), sum(lengths))


class _SchemaCheck:
    """Checks the header with the schema.

    Many fields can refer to the same long string, and pyarrow would copy it for each of them. So the strings are added
    up as often as they are referred to, and the sum must not exceed the size of the header.
    """

    def __init__(self, schema: _Table) -> None:
        self._schema = schema
        self._bytes_left = len(schema.data)
        self._dictionaries: set[int] = set()

    def run(self) -> set[int]:
        """Check the schema, and return the ids of its dictionaries."""
        # In a Schema, field 0 is the byte order (1 for big-endian), 1 has the columns, and 2 the metadata.
        if self._schema.number(0, "h") != (sys.byteorder == "big"):
            raise ValueError("it has another byte order")
        self._check_metadata(self._schema, 2)
        waiting = [self._schema.tables(1)]
        count = 0
        while waiting:
            for field in waiting.pop():
                count += 1
                if count > MAX_FIELDS:
                    raise ValueError(f"it has more than {MAX_FIELDS} columns and nested fields")
                self._check_field(field)
                waiting.append(field.tables(5))  # the fields that are nested in this one
        return self._dictionaries

    def _check_field(self, field: _Table) -> None:
        """Check a Field. Its field 0 is the name, 2 and 3 are the type, 4 is the dictionary, and 6 the metadata."""
        name = self._counted(field.vector(0)).decode(errors="replace")
        kind = field.number(2, "B")
        if kind > _LAST_PLAIN_TYPE:
            raise ValueError(f"{name!r:.60} is a view or is run-end encoded; cast it to a plain type")
        if kind in (_TIMESTAMP, _UNION):
            self._counted(field.required(3).vector(1))  # the time zone, or the ids of the members
        if b"ARROW:extension:name" in self._check_metadata(field, 6):
            raise ValueError(f"{name!r:.60} has an extension type; cast it to its storage type")
        if (encoding := field.table(4)) is not None:
            # The field is categorical. Field 0 of its encoding is the id of its dictionary.
            if encoding.number(0, "q") in self._dictionaries:
                raise ValueError(f"{name!r:.60} shares its dictionary with another field")
            self._dictionaries.add(encoding.number(0, "q"))

    def _check_metadata(self, owner: _Table, field: int) -> list[bytes]:
        """Count the strings in the metadata that ``owner`` has in a field, and return the keys."""
        keys = []
        for pair in owner.tables(field):
            keys.append(self._counted(pair.vector(0)))
            self._counted(pair.vector(1))
        return keys

    def _counted(self, text: bytes) -> bytes:
        """Deduct a string from the size of the schema, which only runs out if strings are used repeatedly."""
        self._bytes_left -= 4 + len(text)  # A string is stored with its length, in four bytes.
        if self._bytes_left < 0:
            raise ValueError("its schema uses the same bytes several times")
        return text
