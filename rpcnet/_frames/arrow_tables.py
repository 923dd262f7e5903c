"""Arrow tables, which are sent in the streaming format of Arrow IPC, and fully validated when they arrive.

Views may overlap, so validating them could take quadratic time. Those of text and bytes are sent as plain strings, with
a mark in the metadata of their field.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator

import pyarrow as pa

from rpcnet._types.custom_types import CustomType

from .arrow_headers import check_stream
from .common import naming

_ALIGNMENT = 8
_VIEW_MARK = b"rpcnet:view"
_PLAIN = {pa.string_view().id: pa.large_string(), pa.binary_view().id: pa.large_binary()}
_VIEWS = {pa.large_string().id: pa.string_view(), pa.large_binary().id: pa.binary_view()}


def encode_table(table: pa.Table) -> memoryview:
    """Return the stream for a table."""
    table = _in_one_chunk(_cast(table, _without_view))
    check_stream(memoryview(table.schema.serialize()).cast("B"))  # it names the column, unlike the errors of pyarrow
    sink = pa.BufferOutputStream()
    options = pa.ipc.IpcWriteOptions(use_threads=False)  # without options, environment variables choose the format
    with pa.ipc.new_stream(sink, table.schema, options=options) as writer:
        if table.num_columns:  # without rows, write_table would write no batch, and so no dictionaries
            arrays = list(map(_own_values, table.columns, table.column_names))
            writer.write_batch(pa.record_batch(arrays, schema=table.schema))
        else:
            writer.write_table(table)
    stream = memoryview(sink.getvalue()).cast("B")
    check_stream(stream)  # so that a result which no caller accepts is reported at the server
    return stream


def decode_table(data: memoryview) -> pa.Table:
    """Return the table in a stream from a peer."""
    check_stream(data)
    stream = pa.py_buffer(data)
    if stream.address % _ALIGNMENT:
        stream = pa.py_buffer(bytearray(data))
    table = pa.ipc.open_stream(stream, options=pa.ipc.IpcReadOptions(use_threads=False)).read_all()
    table.validate(full=True)  # otherwise a wrong offset would read other memory of the process
    return _cast(table, _with_view)


def fields_in(field: pa.Field) -> Iterator[pa.Field]:
    """Yield a field and all fields inside it."""
    yield field
    if pa.types.is_dictionary(field.type):
        yield from fields_in(field.with_type(field.type.value_type))
    for index in range(field.type.num_fields):
        yield from fields_in(field.type.field(index))


def _own_values(column: pa.ChunkedArray, name: str) -> pa.Array:
    """Return a column as one array. A slice is copied, because the writer would pad it with the rows that follow."""
    if not column.num_chunks:
        return pa.nulls(0, column.type)
    with naming(f"column {name!r:.60}"):
        is_whole = column.num_chunks == 1 and len(column) and column.nbytes == column.get_total_buffer_size()
        try:
            return column.chunk(0) if is_whole else pa.concat_arrays(column.chunks)
        except pa.ArrowIndexError:  # Polars 1 exports the values of empty lists with an offset, but without memory
            return column.take(pa.array(range(len(column)), pa.int64())).combine_chunks()


def _in_one_chunk(table: pa.Table) -> pa.Table:
    try:
        return table.combine_chunks()
    except (pa.ArrowInvalid, pa.ArrowNotImplementedError):  # some dictionaries cannot be joined
        for index in range(table.num_columns):
            joined = _joined(table.select([index]))
            table = table.set_column(index, joined.field(0), joined.column(0))
        return table


def _joined(single: pa.Table) -> pa.Table:
    """Return a single column in one chunk, with wider indices if its chunks have too many categories together."""
    problem, name = None, single.field(0).name
    for index in (pa.int8(), pa.int16(), pa.int32(), pa.int64()):
        try:
            return _cast(single, functools.partial(_widened, index)).combine_chunks()
        except (pa.ArrowInvalid, pa.ArrowNotImplementedError) as error:
            problem = error
    raise ValueError(f"the chunks of {name!r:.60} cannot be joined ({problem}); cast it to a type without dictionaries")


def _widened(index: pa.DataType, field: pa.Field) -> pa.Field:
    kind = field.type
    is_narrow = pa.types.is_dictionary(kind) and kind.index_type.bit_width < index.bit_width
    return field.with_type(pa.dictionary(index, kind.value_type, kind.ordered)) if is_narrow else field


def _without_view(field: pa.Field) -> pa.Field:
    if field.type.id not in _PLAIN:
        return field
    return field.with_type(_PLAIN[field.type.id]).with_metadata({**(field.metadata or {}), _VIEW_MARK: b""})


def _with_view(field: pa.Field) -> pa.Field:
    metadata = field.metadata or {}
    if metadata.pop(_VIEW_MARK, None) is None or field.type.id not in _VIEWS:
        return field
    return pa.field(field.name, _VIEWS[field.type.id], field.nullable, metadata or None)


def _cast(table: pa.Table, change: Callable[[pa.Field], pa.Field]) -> pa.Table:
    """Apply a change to the fields of a table at every depth."""
    schema = pa.schema([_changed(change, field) for field in table.schema], table.schema.metadata)
    if schema == table.schema:
        return table
    pairs = zip(table.columns, schema.types, strict=True)
    return pa.table([column if column.type == kind else column.cast(kind) for column, kind in pairs], schema=schema)


def _changed(change: Callable[[pa.Field], pa.Field], field: pa.Field) -> pa.Field:
    kind, inside = field.type, functools.partial(_changed, change)
    if pa.types.is_dictionary(kind):
        field = change(field.with_type(kind.value_type))
        kind = pa.dictionary(kind.index_type, field.type, kind.ordered)
    elif pa.types.is_struct(kind):
        kind = pa.struct(map(inside, kind))
    elif pa.types.is_map(kind):
        kind = pa.map_(inside(kind.key_field), inside(kind.item_field), kind.keys_sorted)
    elif pa.types.is_large_list(kind):
        kind = pa.large_list(inside(kind.value_field))
    elif pa.types.is_list(kind) or pa.types.is_fixed_size_list(kind):
        kind = pa.list_(inside(kind.value_field), getattr(kind, "list_size", -1))
    return change(field.with_type(kind))


TYPES = {"Table": CustomType(memoryview, encode_table, decode_table)}
