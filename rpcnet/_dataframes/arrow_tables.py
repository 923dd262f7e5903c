"""Converts Arrow tables to the streaming format of Arrow IPC, and back. Polars and some columns of pandas use it too.

pyarrow trusts the offsets in a table, so a table from a peer is fully validated when it arrives. ``arrow_headers.py``
first checks that the stream is cheap to read and to validate. It allows only one batch of rows, so the sender joins the
*chunks* of each column, which are the separate arrays that a column may consist of. A *dictionary* is Arrow's
categorical type: an array of categories, and an index into it for each row.

In Arrow's *view* types (``string_view``, ``binary_view``), each value is a reference into a common buffer. Views may
overlap, so validating them could take quadratic time. They are therefore sent as plain strings, with a mark in the
metadata of their field, from which the receiver turns them into views again.

The chunks of a dictionary column may together have more categories than its index type can count, as after
``concat_tables``. Such a column arrives with a wider index type.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
from collections.abc import Callable, Iterable, Iterator

import pyarrow as pa

from rpcnet._types.custom_types import CustomType

from .arrow_headers import check_stream
from .common import naming

_ALIGNMENT = 8
_VIEW_MARK = b"rpcnet:view"
_PLAIN = {pa.string_view().id: pa.large_string(), pa.binary_view().id: pa.large_binary()}
"""The plain type that is sent for each view type, by the id of the view type."""
_VIEWS = {pa.large_string().id: pa.string_view(), pa.large_binary().id: pa.binary_view()}
"""The reverse of ``_PLAIN``."""
_VIEW = pa.binary(16)
"""One view as plain bytes. The first four are the length of the value that it refers to."""


def encode_table(table: pa.Table) -> memoryview:
    """Return the stream for a table."""
    validate(table)  # This comes first, because the next steps would read beyond the buffers of a malformed table.
    table = in_one_chunk(_cast(table, _without_view))
    try:
        stream = _written(table)
    except ValueError, pa.ArrowException:
        # If the writer has failed because of an unsupported type, checking the schema alone raises a better error.
        # Unlike pyarrow's, that error names the column.
        check_stream(memoryview(table.schema.serialize()).cast("B"))
        raise
    check_stream(stream)  # The receiver checks this too, but a server should learn that its result is unacceptable.
    return stream


def _written(table: pa.Table) -> memoryview:
    """Return the stream for a table whose columns have at most one chunk."""
    sink = pa.BufferOutputStream()
    options = pa.ipc.IpcWriteOptions(use_threads=False)  # without options, environment variables choose the format
    with pa.ipc.new_stream(sink, table.schema, options=options) as writer:
        if table.num_columns:
            # For a table without rows, `write_table` would write no batch, and so no dictionaries.
            arrays = list(map(_own_values, table.columns, table.column_names))
            writer.write_batch(pa.record_batch(arrays, schema=table.schema))
        else:
            writer.write_table(table)
    return memoryview(sink.getvalue()).cast("B")


def decode_table(data: memoryview) -> pa.Table:
    """Return the table in a stream from a peer."""
    check_stream(data)
    stream = pa.py_buffer(data)
    if stream.address % _ALIGNMENT:  # Arrow needs aligned memory, so copy the data into a new buffer.
        stream = pa.py_buffer(bytearray(data))
    table = pa.ipc.open_stream(stream, options=pa.ipc.IpcReadOptions(use_threads=False)).read_all()
    validate(table, full=True)  # otherwise a wrong offset would read other memory of the process
    return _cast(table, _with_view)


def validate(table: pa.Table, *, full: bool = False) -> None:
    """Check the sizes of a table's buffers and nested arrays; if ``full``, also check every offset and all text."""
    try:
        table.validate(full=full)
    except pa.ArrowException:  # Its message only has the number of the column. Check again to get the name.
        _validate_columns(table, range(table.num_columns), full=full)
        raise
    # pyarrow's own validation misses some faults in nested columns.
    _validate_columns(table, [index for index, kind in enumerate(table.schema.types) if _has_parts(kind)], full=False)


def _validate_columns(table: pa.Table, indices: Iterable[int], *, full: bool) -> None:
    for index in indices:
        with naming(f"column {table.field(index).name!r:.60}"):
            check_sizes(table.column(index))
            table.column(index).validate(full=full)


def _has_parts(kind: pa.DataType) -> bool:
    """Return whether the arrays of a type contain other arrays, as lists, structs and dictionaries do."""
    return bool(kind.num_fields) or isinstance(kind, pa.DictionaryType)


def check_sizes(values: pa.ChunkedArray | pa.Array) -> None:
    """Check that the parts of an array are long enough. If not, pyarrow reads other memory, or aborts the process.

    Raises:
        ValueError: a part is too short, as in some slices that Polars exports.
    """
    values.validate()
    waiting = list(getattr(values, "chunks", [values])) if _has_parts(values.type) else []
    while waiting:
        array = waiting.pop()
        # A list of fixed size has no offsets. Row i has the next `size` values from (array.offset + i) * size on.
        size = getattr(array.type, "list_size", 0)
        if size and len(array) and len(array.values) < (array.offset + len(array)) * size:
            raise ValueError("a list of fixed size lacks values")  # pyarrow 18 overlooks the offset
        waiting += arrays_in(array)


def viewed_bytes(values: pa.Table | pa.ChunkedArray | pa.Array) -> int:
    """Return the total size of the values in views. It can far exceed their memory, because views may overlap.

    This is a lower bound of the encoded size, by which a table that is too large is refused before it is encoded. Views
    inside dictionaries and maps are not counted.
    """
    if isinstance(values, pa.Table):
        kinds = enumerate(values.schema.types)
        return sum(viewed_bytes(values.column(index)) for index, kind in kinds if kind.num_fields or kind.id in _PLAIN)
    if not any(field.type.id in _PLAIN for field in fields_in(pa.field("", values.type))):
        return 0
    with contextlib.suppress(ValueError, pa.ArrowException):  # If the array is invalid, encoding it reports that.
        check_sizes(values)
        return sum(map(_viewed_bytes, getattr(values, "chunks", [values])))
    return 0


def _viewed_bytes(array: pa.Array) -> int:
    """Do the work of :func:`viewed_bytes` for one chunk."""
    kind = array.type
    if kind.id in _PLAIN and len(array):
        # Only the first two buffers of the array are needed: the bitmap of nulls, and the views themselves. Drop the
        # nulls, and read the views as 32-bit words. Each view has four words, of which the first is the length.
        views = pa.Array.from_buffers(_VIEW, len(array), array.buffers()[:2], offset=array.offset).drop_null()
        words = memoryview(views.buffers()[1] or b"")[16 * views.offset : 16 * (views.offset + len(views))].cast("I")
        return sum(words[::4])
    if pa.types.is_struct(kind):
        return sum(_viewed_bytes(array.field(index)) for index in range(kind.num_fields))
    is_list = pa.types.is_list(kind) or pa.types.is_large_list(kind) or pa.types.is_fixed_size_list(kind)
    return _viewed_bytes(array.flatten()) if is_list else 0


def fields_in(field: pa.Field) -> Iterator[pa.Field]:
    """Yield a field and all fields inside it."""
    yield field
    if pa.types.is_dictionary(field.type):
        yield from fields_in(field.with_type(field.type.value_type))
    for index in range(field.type.num_fields):
        yield from fields_in(field.type.field(index))


def _own_values(column: pa.ChunkedArray, name: str) -> pa.Array:
    """Return a column as one array.

    A slice is copied. The writer would otherwise pad it with the rows that follow, which were not meant to be sent.
    """
    if not column.num_chunks:
        return pa.nulls(0, column.type)
    with naming(f"column {name!r:.60}"):
        # If the column uses all of its buffers, it is not a slice.
        is_whole = column.num_chunks == 1 and len(column) and column.nbytes == column.get_total_buffer_size()
        try:
            return column.chunk(0) if is_whole else pa.concat_arrays(column.chunks)
        except pa.ArrowIndexError:  # Polars 1 exports the values of empty lists with an offset, but without memory
            return column.take(pa.array(range(len(column)), pa.int64())).combine_chunks()


def in_one_chunk(table: pa.Table) -> pa.Table:
    """Join the chunks of each column.

    Raises:
        ValueError: the chunks of a column cannot be joined, or joining them would reorder ordered categories.
    """
    try:
        joined = table.combine_chunks()
    except pa.ArrowInvalid, pa.ArrowNotImplementedError:  # Some dictionaries cannot be joined as they are.
        joined = table
        for index in range(table.num_columns):
            single = _joined(table.select([index]))
            joined = joined.set_column(index, single.field(0), single.column(0))
    for index, column in enumerate(table.columns):
        if column.num_chunks > 1 and any(getattr(field.type, "ordered", 0) for field in fields_in(table.field(index))):
            with naming(f"column {table.field(index).name!r:.60}"):
                _check_order(column, joined.column(index))
    return joined


def _check_order(column: pa.ChunkedArray, joined: pa.ChunkedArray) -> None:
    """Check that joining a column has kept the order of each chunk's ordered categories.

    Joining appends the categories that a later chunk adds, so ``[low, high]`` and ``[low, medium, high]`` would become
    ``[low, high, medium]``.
    """
    for position, categories in enumerate(_ordered_categories(joined.chunk(0))):
        for chunk in filter(len, column.chunks):
            of_chunk = _ordered_categories(chunk)[position]
            # Reduced to the categories that this chunk has, the joined categories must be in the chunk's order.
            if not of_chunk.equals(categories) and not categories.filter(_is_in(categories, of_chunk)).equals(of_chunk):
                raise ValueError("its chunks have different ordered categories; give all of them the same dictionary")


def _is_in(values: pa.Array, others: pa.Array) -> pa.Array:
    return importlib.import_module("pyarrow.compute").is_in(values, others)  # its import is slow, and rarely needed


def _ordered_categories(array: pa.Array) -> list[pa.Array]:
    """Return the categories of each ordered dictionary in an array, at any depth."""
    if pa.types.is_dictionary(array.type):
        return [array.dictionary] if array.type.ordered else []
    return [categories for inner in arrays_in(array) for categories in _ordered_categories(inner)]


def arrays_in(array: pa.Array) -> list[pa.Array]:
    """Return the arrays that an array consists of. It must have passed :func:`check_sizes`."""
    kind = array.type
    if pa.types.is_dictionary(kind):
        return [array.dictionary]
    if pa.types.is_struct(kind) or pa.types.is_union(kind):
        return list(map(array.field, range(kind.num_fields)))
    return [array.values] if kind.num_fields else []


def _joined(single: pa.Table) -> pa.Table:
    """Return a single column in one chunk, with wider indices if its chunks have too many categories together."""
    problem = None
    name = single.field(0).name
    for index_type in (pa.int8(), pa.int16(), pa.int32(), pa.int64()):
        try:
            return _cast(single, functools.partial(_widened, index_type)).combine_chunks()
        except (pa.ArrowInvalid, pa.ArrowNotImplementedError) as error:
            problem = error
    raise ValueError(f"the chunks of {name!r:.60} cannot be joined ({problem}); cast it to a type without dictionaries")


def _widened(index_type: pa.DataType, field: pa.Field) -> pa.Field:
    """Return a field whose dictionary has at least this type of indices. Other fields are unchanged."""
    kind = field.type
    is_narrow = pa.types.is_dictionary(kind) and kind.index_type.bit_width < index_type.bit_width
    return field.with_type(pa.dictionary(index_type, kind.value_type, kind.ordered)) if is_narrow else field


def _without_view(field: pa.Field) -> pa.Field:
    """Replace a view type by its plain type, and mark the field."""
    if field.type.id not in _PLAIN:
        return field
    return field.with_type(_PLAIN[field.type.id]).with_metadata({**(field.metadata or {}), _VIEW_MARK: b""})


def _with_view(field: pa.Field) -> pa.Field:
    """Undo ``_without_view``."""
    metadata = field.metadata or {}
    if metadata.pop(_VIEW_MARK, None) is None or field.type.id not in _VIEWS:
        return field
    return pa.field(field.name, _VIEWS[field.type.id], field.nullable, metadata or None)


def _cast(table: pa.Table, change: Callable[[pa.Field], pa.Field]) -> pa.Table:
    """Apply ``change`` to the fields of a table at every depth, and cast the columns to the resulting types."""
    schema = pa.schema([_changed(change, field) for field in table.schema], table.schema.metadata)
    if schema == table.schema:
        return table
    pairs = zip(table.columns, schema.types, strict=True)
    return pa.table([column if column.type == kind else column.cast(kind) for column, kind in pairs], schema=schema)


def _changed(change: Callable[[pa.Field], pa.Field], field: pa.Field) -> pa.Field:
    """Apply ``change`` to the fields inside a field, and then to the field itself."""
    kind = field.type
    inside = functools.partial(_changed, change)
    if not _has_parts(kind):
        return change(field)
    if pa.types.is_dictionary(kind):
        # `change` takes a field, but the categories only have a type. So pass the dictionary's own field with that
        # type. If `change` adds a mark to the metadata, the mark then ends up on the dictionary's field.
        field = change(field.with_type(kind.value_type))
        kind = pa.dictionary(kind.index_type, field.type, kind.ordered)
    elif pa.types.is_struct(kind):
        kind = pa.struct(map(inside, kind))
    elif pa.types.is_map(kind):
        kind = pa.map_(inside(kind.key_field), inside(kind.item_field), kind.keys_sorted)
    elif pa.types.is_large_list(kind):
        kind = pa.large_list(inside(kind.value_field))
    elif pa.types.is_list(kind) or pa.types.is_fixed_size_list(kind):
        kind = pa.list_(inside(kind.value_field), getattr(kind, "list_size", -1))  # -1 means a variable size.
    return change(field.with_type(kind))


TYPES = {"Table": CustomType(memoryview, encode_table, decode_table, least_bytes=viewed_bytes)}
"""The classes of pyarrow that can be sent, by name. A table is sent as a ``memoryview`` of its stream."""
