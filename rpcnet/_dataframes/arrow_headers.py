"""Checks the headers of an Arrow IPC stream from a peer before pyarrow interprets them. pyarrow has no such options.

A stream consists of messages: a schema, its dictionaries, and *batches* of rows. Each message has a header and a body.

The rules of this file:

* The memory and time for reading and validating a stream are proportional to its size. So there is no compression, no
  part is used twice, and there is only one batch, since each would validate the dictionaries again.
* Types whose values may overlap or repeat without taking space are rejected: views and run-end encoding. Nulls take no
  space either, so the number of values has a limit.
* Extension types are rejected, because their names would let a peer choose the class that parses its bytes.

The headers are FlatBuffers. pyarrow verifies them later, so a malformed one only has to fail here in bounded time. The
numbers of their fields are those of ``Message.fbs`` and ``Schema.fbs`` in the Arrow format.
"""

from __future__ import annotations

import struct
import sys
from collections.abc import Iterator

MAX_FIELDS = 10_000
MAX_HEADER_BYTES = 4 << 20
FREE_VALUES = 1 << 25
"""How many values a table may have besides those that its size explains."""
VALUES_PER_BYTE = 16
_CONTINUATION = 0xFFFF_FFFF
_VERSION_5 = 4
_SCHEMA = 1
_DICTIONARY = 2
_BATCH = 3
_TIMESTAMP = 10
_UNION = 14
_LAST_PLAIN_TYPE = 21
_MOST_FIELDS = 7
"""No table that is read here has more."""


class _Table:
    """A table of FlatBuffers. It begins with the distance to a list that has the offset of each numbered field."""

    __slots__ = ("_offsets", "data", "start")

    def __init__(self, data: bytes, start: int) -> None:
        self.data = data
        self.start = start
        offsets = start - self._read("<i", start)
        count = min(max(self._read("<H", offsets) - 3, 0) // 2, _MOST_FIELDS)
        self._offsets: tuple[int, ...] = struct.unpack_from(f"<4x{count}H", data, offsets)

    def _read(self, code: str, position: int) -> int:
        number: int = struct.unpack_from(code, self.data, position)[0]
        return number

    def _position(self, field: int) -> int | None:
        offset = self._offsets[field] if field < len(self._offsets) else 0
        return self.start + offset if offset else None

    def _target(self, field: int) -> int | None:
        position = self._position(field)
        return None if position is None else position + self._read("<I", position)

    def number(self, field: int, code: str) -> int:
        position = self._position(field)
        return 0 if position is None else self._read(f"<{code}", position)

    def table(self, field: int) -> _Table | None:
        start = self._target(field)
        return None if start is None else _Table(self.data, start)

    def required(self, field: int) -> _Table:
        found = self.table(field)
        if found is None:
            raise ValueError("a header is incomplete")
        return found

    def vector(self, field: int, item_bytes: int = 1) -> bytes:
        start = self._target(field)
        return b"" if start is None else self.data[start + 4 : start + 4 + item_bytes * self._read("<I", start)]

    def tables(self, field: int) -> Iterator[_Table]:
        first = (self._target(field) or 0) + 4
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
    """Return the number of values."""
    dictionaries: set[int] | None = None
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
        elif header.number(0, "q") in dictionaries and not header.number(2, "B"):  # its id, and isDelta
            dictionaries.remove(header.number(0, "q"))
            values += _count_values(header.required(1), body_bytes)
        else:
            raise ValueError("a dictionary is unknown, repeated or a delta")
    return values


def _messages(stream: memoryview) -> Iterator[tuple[int, _Table, int]]:
    """Yield the kind, the header and the size of the body of each message. pyarrow's reader would copy metadata."""
    position = 0
    while position < len(stream):
        marker, size = struct.unpack_from("<II", stream, position)
        if marker != _CONTINUATION:
            raise ValueError("it is not in the streaming format")
        if not size:
            return
        if size > MAX_HEADER_BYTES:
            raise ValueError(f"a header has more than {MAX_HEADER_BYTES} bytes")
        data = bytes(stream[position + 8 : position + 8 + size])
        message = _Table(data, int.from_bytes(data[:4], "little"))
        if message.number(0, "h") != _VERSION_5:  # version 4 has another way to turn on compression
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
    if batch.table(3) is not None:  # Field 0 is the length, 1 has the nodes, 2 the buffers, and 3 the compression.
        raise ValueError("it is compressed")
    sizes = [size for _, size in struct.iter_unpack("<QQ", batch.vector(2, 16))]
    if sum(sizes) > body_bytes:
        raise ValueError("its buffers overlap")
    lengths: list[int] = [length for length, _ in struct.iter_unpack("<QQ", batch.vector(1, 16))]
    return max(batch.number(0, "Q"), sum(lengths))


class _SchemaCheck:
    """Checks a schema. pyarrow copies a string for each reference to it, so every reference counts."""

    def __init__(self, schema: _Table) -> None:
        self._schema = schema
        self._bytes_left = len(schema.data)
        self._dictionaries: set[int] = set()

    def run(self) -> set[int]:
        """Return the ids of its dictionaries."""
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
                waiting.append(field.tables(5))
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
            if encoding.number(0, "q") in self._dictionaries:
                raise ValueError(f"{name!r:.60} shares its dictionary with another field")
            self._dictionaries.add(encoding.number(0, "q"))

    def _check_metadata(self, owner: _Table, field: int) -> list[bytes]:
        """Count the keys and values, and return the keys."""
        keys = []
        for pair in owner.tables(field):
            keys.append(self._counted(pair.vector(0)))
            self._counted(pair.vector(1))
        return keys

    def _counted(self, text: bytes) -> bytes:
        """Deduct a string from the size of the schema, which only runs out if strings are used repeatedly."""
        self._bytes_left -= 4 + len(text)
        if self._bytes_left < 0:
            raise ValueError("its schema uses the same bytes several times")
        return text
