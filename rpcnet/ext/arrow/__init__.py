"""Arrow tables as arguments and results (extra ``arrow``).

Importing this module registers ``pyarrow.Table``: ``from rpcnet.ext.arrow import Table``. A table is sent in the
streaming format of Arrow IPC, and is fully validated when it arrives.
"""

from __future__ import annotations

import pyarrow as pa
from pyarrow import Table

import rpcnet

from ._inspection import check_stream

__all__ = ["Table"]

_ALIGNMENT = 8


def _encode(table: Table) -> memoryview:
    table = _in_one_chunk(table)
    sink = pa.BufferOutputStream()
    options = pa.ipc.IpcWriteOptions(use_threads=False)  # without options, environment variables choose the format
    with pa.ipc.new_stream(sink, table.schema, options=options) as writer:
        writer.write_table(table)
    stream = memoryview(sink.getvalue()).cast("B")
    check_stream(stream)  # so that a result which no caller accepts is reported at the server
    return stream


def _in_one_chunk(table: Table) -> Table:
    try:
        return table.combine_chunks()
    except (pa.ArrowInvalid, pa.ArrowNotImplementedError):  # some dictionaries cannot be joined
        for index, field in enumerate(table.schema):
            column = _joined(table.column(index), field.name)
            table = table.set_column(index, field.with_type(column.type), column)
        return table


def _joined(column: pa.ChunkedArray, name: str) -> pa.ChunkedArray:
    """Return a column in one chunk, with wider indices if its chunks have too many categories together."""
    problem = None
    for index in (pa.int8(), pa.int16(), pa.int32(), pa.int64()):
        try:
            kind = _widened(column.type, index)
            return pa.table([column if kind == column.type else column.cast(kind)], [name]).combine_chunks().column(0)
        except (pa.ArrowInvalid, pa.ArrowNotImplementedError) as error:
            problem = error
    raise ValueError(f"the chunks of {name!r:.60} cannot be joined ({problem}); cast it to a type without dictionaries")


def _widened(kind: pa.DataType, index: pa.DataType) -> pa.DataType:
    """Return a type whose dictionaries have indices that are at least as wide as these."""

    def inside(field: pa.Field) -> pa.Field:
        return field.with_type(_widened(field.type, index))

    if pa.types.is_dictionary(kind) and kind.index_type.bit_width < index.bit_width:
        return pa.dictionary(index, kind.value_type, kind.ordered)
    if pa.types.is_struct(kind):
        return pa.struct(map(inside, kind))
    if pa.types.is_map(kind):
        return pa.map_(inside(kind.key_field), inside(kind.item_field), kind.keys_sorted)
    if pa.types.is_large_list(kind):
        return pa.large_list(inside(kind.value_field))
    if pa.types.is_list(kind) or pa.types.is_fixed_size_list(kind):
        return pa.list_(inside(kind.value_field), getattr(kind, "list_size", -1))
    return kind


def _decode(data: memoryview) -> Table:
    check_stream(data)
    stream = pa.py_buffer(data)
    if stream.address % _ALIGNMENT:
        stream = pa.py_buffer(bytearray(data))
    table = pa.ipc.open_stream(stream, options=pa.ipc.IpcReadOptions(use_threads=False)).read_all()
    table.validate(full=True)  # otherwise a wrong offset would read other memory of the process
    return table


rpcnet.register_type(Table, sent_as=memoryview, encode=_encode, decode=_decode)
