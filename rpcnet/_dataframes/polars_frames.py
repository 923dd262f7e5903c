"""Converts the frames and series of Polars to Arrow tables for sending, and back; see ``arrow_tables.py``.

``_types/custom_types.py`` uses ``TYPES``, at the end of this file. JSON has a readable form instead, with ``columns``
and ``data``, and decoding accepts both forms.

A *free value* takes no space in an Arrow message, such as each value in a column of the dtype ``Null``. So a tiny frame
can have billions of them, which do take memory when they are copied or written as JSON. This file counts them before it
does either. The count is an estimate: ``number of values - VALUES_PER_BYTE * bytes that they take``. So 1,000 values of
the dtype ``Null`` count as 1,000, and ordinary data has a negative count, which offsets free values in the same frame.

The rules of this file:

* A table from a peer only reaches Polars if it has types and metadata that Polars writes itself. Polars would expand
  other types, such as a dictionary of long lists, far beyond the size of the message.
* A call into Polars costs as much as thousands of values, so all columns are converted together. Only after a failure
  are they converted one by one, to name the column in the error.
"""

import contextlib
import re
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NotRequired, TypedDict

import polars as pl
import pyarrow as pa

from rpcnet._types.custom_types import CustomType, JsonForm
from rpcnet._util.json_budget import spend_on_json

from .arrow_headers import VALUES_PER_BYTE
from .arrow_tables import check_sizes, decode_table, encode_table, fields_in
from .common import cells_of, check_class, columns_of, common_type, json_cell, naming
from .free_values import free_values, repeated_bytes
from .memory import is_small_part, memory_bytes

_KINDS = "null boolean integer floating decimal128 date32 time64 timestamp duration large_string large_binary"
_IS_KNOWN = [getattr(pa.types, f"is_{kind}") for kind in (*_KINDS.split(), "large_list", "fixed_size_list", "struct")]
"""The predicates for the Arrow types that Polars writes itself, apart from dictionaries."""
_METADATA = re.compile(rb"_PL_(ENUM_VALUES|CATEGORICAL)[0-9]*")
"""The keys that Polars writes into the metadata of a field."""
_VERSION = tuple(map(int, pl.__version__.split(".")[:2]))
_HAS_FLOAT16 = hasattr(pl, "Float16")
"""Versions of Polars without this type would silently read it as ``Float32``."""
_FREE_IN_COPY = 100_000
"""The most free values in a column that is copied. Polars takes over 100 bytes for each null in a copied ``Array``."""

if _VERSION < (1, 35):  # in older ones, some frames change on their way to Arrow
    raise ImportError("Polars is older than 1.35")


class TableRows(TypedDict):
    """A data frame: the names of its columns, and the values of each row."""

    columns: list[str]
    data: list[list[Any]]


class ColumnValues(TypedDict):
    """A series: its name and its values."""

    name: NotRequired[str]
    data: list[Any]


class PolarsFrame(TypedDict, total=False):
    """The fields of the JSON form, or else a table."""

    columns: list[str]
    data: list[list[Any]]
    polars: memoryview


class PolarsSeries(TypedDict, total=False):
    """The fields of the JSON form, or else a table with one column."""

    name: str
    data: list[Any]
    polars_series: memoryview


def _encode(frame: Any) -> memoryview:
    """Return the Arrow stream for a frame."""
    if frame.height and not frame.width:
        raise ValueError("it has rows, but no columns")
    table = _naming_columns(_table, frame, frame.columns, lambda position: frame.to_series(position).to_frame())
    return encode_table(table)


def _naming_columns(convert: Callable[[Any], Any], whole: Any, names: list[str], single: Callable[[int], Any]) -> Any:
    """Return ``convert(whole)``. If that fails, raise the error of the first column that fails alone.

    ``single`` takes the position of a column, and returns a frame or a table with only that column.
    """
    try:  # `naming` turns the errors of the libraries into a ValueError that says what has failed.
        with naming("its columns"):
            return convert(whole)
    except ValueError:
        for position, name in enumerate(names):
            with naming(f"column {name!r:.60}"):
                convert(single(position))
        raise


def _table(frame: Any) -> Any:
    """Return the Arrow table to send for a frame; raise ``TypeError`` if the receiver would get other dtypes."""
    dtypes = frame.dtypes
    table = None if any(isinstance(dtype, pl.Object) for dtype in dtypes) else _frame_to_arrow(frame)
    # Importing the table without its rows shows which dtypes the receiver would get.
    if table is None or _frame_from_arrow(table.slice(0, 0)).dtypes != dtypes:
        # The user only sees this error for a frame of one column, because `_naming_columns` retries each column alone.
        # So `dtypes[0]` is the faulty dtype. An enum is named by its base type, because its full name has its values.
        shown = dtypes[0].base_type() if "Enum" in str(dtypes[0]) else dtypes[0]
        raise TypeError(f"the dtype {shown} is not supported; convert it with cast()")
    return table


def _frame_to_arrow(frame: Any) -> Any:
    """Return a frame as an Arrow table.

    Polars before 2.2 exports slices of nested columns with wrong offsets, so such columns are copied first. The result
    is still validated with ``check_sizes``, because pyarrow may abort the process on an invalid array.
    """
    if _VERSION >= (2, 2) or not any(dtype.is_nested() for dtype in frame.dtypes):
        return frame.rechunk().to_arrow()
    frame = pl.DataFrame({column.name: _copied(column) if column.dtype.is_nested() else column for column in frame})
    with naming(f"Polars {pl.__version__} cannot export it; upgrade to 2.2"):
        table = frame.rechunk().to_arrow()
        for column in table.columns:
            check_sizes(column)
    return table


def _copied(series: Any) -> Any:
    """Return a copy of a nested column, which is no longer a slice. Raise if the copy would take too much memory."""
    if _free_values(series) > _FREE_IN_COPY:
        raise ValueError(f"before Polars 2.2, at most {_FREE_IN_COPY} of its values may take no space")
    return series.gather(pl.int_range(len(series), eager=True))


def _free_values(series: Any) -> int:
    """Return the number of free values in a nested column, even if Polars exports it as an invalid array."""
    size = 0
    try:
        array = series.to_arrow()
        size = array.get_total_buffer_size()
        check_sizes(array)
    except ValueError, pa.ArrowException:
        # The exported array is invalid, and looking inside it could abort the process. So let Polars count the values.
        return sum(map(len, _levels(series))) - VALUES_PER_BYTE * max(size, int(series.estimated_size()))
    return free_values(array)


def _levels(series: Any) -> Iterator[Any]:
    """Yield a series, and the values at each depth inside it."""
    yield series
    if isinstance(series.dtype, pl.Struct):
        for field in series.struct.unnest():
            yield from _levels(field)
    elif series.dtype.is_nested():
        lists = series.alias("values").drop_nulls()
        yield from _levels(lists.list.explode() if isinstance(series.dtype, pl.List) else lists.arr.explode())


def _has_text(dtype: Any) -> bool:
    if isinstance(dtype, pl.Struct):
        return any(_has_text(field.dtype) for field in dtype.fields)
    return _has_text(dtype.inner) if dtype.is_nested() else isinstance(dtype, (pl.String, pl.Binary))


def _least_bytes(value: Any) -> int:
    """Return the size of all text and bytes in the rows, which the message will have at least.

    That can far exceed the memory of the frame, because rows can share one string, as after a join.
    """
    frame = value.to_frame() if isinstance(value, pl.Series) else value
    columns = [frame.to_series(position) for position, dtype in enumerate(frame.dtypes) if _has_text(dtype)]
    with contextlib.suppress(ValueError), naming("its text"):  # If a column is invalid, encoding it reports that.
        levels = [level for column in columns for level in _levels(column)]
        texts = [level.cast(pl.Binary) for level in levels if isinstance(level.dtype, (pl.String, pl.Binary))]
        return int(pl.concat(texts, rechunk=False).bin.size().cast(pl.UInt64).sum()) if texts else 0
    return 0


def _decode(stream: memoryview) -> Any:
    """Return the frame in an Arrow stream from a peer.

    A column normally points into the message, and so keeps the whole message in memory. Therefore ``_detached`` copies
    the small columns out of the message. What counts as small depends on where the message is:

    * In ordinary memory: less than an eighth of that memory.
    * In memory that worker processes share: less than a quarter of the average column. A frame arrives there if it is
      an argument of many calls. Each of these calls copies the small columns again, so fewer columns count as small.
    """
    table = decode_table(stream).replace_schema_metadata()
    message_bytes = memory_bytes(stream)
    is_shared = message_bytes == 0  # `memory_bytes` does not count shared memory.
    if is_shared:
        # Pretend that the message has the size of two average columns: an eighth of that is a quarter of one column.
        message_bytes = 2 * stream.nbytes // max(table.num_columns, 2)
        # An argument is only shared once it repeats, so an earlier call got this frame in an ordinary message, and
        # copied more columns. Arrow's pool would keep the memory of those copies even after they were freed.
        pa.default_memory_pool().release_unused()
    if len(set(table.column_names)) < table.num_columns:
        raise ValueError("two columns have the same name")
    return _naming_columns(
        lambda part: _frame_from_arrow(_detached(part, message_bytes)),
        table,
        table.column_names,
        lambda position: table.select([position]),
    )


def _detached(table: Any, message_bytes: int) -> Any:
    """Return the table with copies of the columns that have less than an eighth of ``message_bytes``."""
    if not table.num_rows:
        return table
    is_worth_copying = is_small_part(0, message_bytes)  # In a short message, not even an empty column counts as small.
    if not is_worth_copying:
        return table
    columns = [
        pa.concat_arrays(column.chunks) if is_small_part(column.get_total_buffer_size(), message_bytes) else column
        for column in table.columns
    ]
    return pa.table(columns, schema=table.schema)


def _frame_from_arrow(table: Any) -> Any:
    """Return an Arrow table as a frame, if Polars can safely read all its types."""
    for field in (inner for column in table.schema for inner in fields_in(column)):
        kind = field.type
        if pa.types.is_float16(kind) and not _HAS_FLOAT16:
            raise TypeError(f"Polars {pl.__version__} lacks the type Float16; upgrade it, or convert it with cast()")
        if pa.types.is_dictionary(kind):
            is_known = pa.types.is_large_string(kind.value_type)
        else:
            is_known = any(check(kind) for check in _IS_KNOWN)
        if not is_known or not all(map(_METADATA.fullmatch, field.metadata or ())):
            raise TypeError(f"the type {kind!s:.80} or its metadata is not supported; convert it with cast()")
    if not table.num_columns:
        return pl.DataFrame()
    names = table.column_names
    if "" not in names:
        return pl.from_arrow(table)
    # Polars would invent a name for a column without one. So import the columns under numbers, and then rename them.
    frame = pl.from_arrow(table.rename_columns(list(map(str, range(len(names))))))
    frame.columns = names
    return frame


def _encode_frame(frame: Any) -> PolarsFrame:
    check_class(frame, pl.DataFrame)
    return {"polars": _encode(frame)}


def _decode_frame(sent: PolarsFrame) -> Any:
    if "polars" in sent:
        return _decode(sent["polars"])
    columns = list(map(_from_json, columns_of(sent), sent["columns"]))
    by_name = {column.name: column for column in columns}  # from a list, Polars would rename a column without a name
    if len(by_name) < len(columns):
        raise ValueError("two columns have the same name")
    return pl.DataFrame(by_name)


def _encode_series(series: Any) -> PolarsSeries:
    check_class(series, pl.Series)
    return {"polars_series": _encode(series.to_frame())}


def _decode_series(sent: PolarsSeries) -> Any:
    if "polars_series" not in sent:
        return _from_json(cells_of(sent), sent.get("name", ""))
    (series,) = _decode(sent["polars_series"])  # Iterating over a frame yields its columns; there must be exactly one.
    return series


def _from_json(cells: list[Any], name: str) -> Any:
    """Return a series for the cells of a column from JSON."""
    with naming(f"column {name!r:.60}"):
        kind = common_type(cells)  # `object` if the cells have no common simple type, or if all are None
        if kind is object and any(cell is not None for cell in cells):
            raise ValueError("in JSON, its values must be all numbers of 64 bits, all strings or all booleans")
        return pl.Series(name, cells, pl.Null if kind is object else kind)


def _spend_on(columns: Iterable[Any]) -> None:
    """Charge what grows in JSON to the size limit of the JSON, before it is written.

    That is the free values, and the *repeated bytes*: text that Arrow stores once, but JSON has in each row, such as
    the names of categories.
    """
    values = 0
    repeated = 0
    for series in columns:
        if series.dtype.is_nested() or series.dtype in (pl.Categorical, pl.Enum):
            with naming(f"column {series.name!r:.60}"):
                array = _frame_to_arrow(series.to_frame()).column(0)
                values += free_values(array)
                repeated += repeated_bytes(array)
        else:  # A column of the dtype Null has only free values. In any other column, assume one byte for each value.
            values += len(series) * (1 if series.dtype == pl.Null else -VALUES_PER_BYTE)
    spend_on_json(values=values, repeated_bytes=repeated)


def _series_json(series: Any) -> ColumnValues:
    _spend_on([series])
    return _column_json(series)


def _column_json(series: Any) -> ColumnValues:
    with naming(f"column {series.name!r:.60}"):
        if series.dtype == pl.Datetime:  # Python's datetime has no nanoseconds
            series = series.dt.to_string("%Y-%m-%dT%H:%M:%S%.f" + ("%:z" if series.dtype.time_zone else ""))
        return {"name": series.name, "data": json_cell(series.to_list())}


def _frame_json(frame: Any) -> TableRows:
    _spend_on(frame)
    columns = [_column_json(series)["data"] for series in frame]
    return {"columns": frame.columns, "data": list(map(list, zip(*columns, strict=True)))}


TYPES = {
    "DataFrame": CustomType(
        PolarsFrame,
        _encode_frame,
        _decode_frame,
        json=JsonForm(TableRows, _frame_json),
        copy=pl.DataFrame.clone,
        least_bytes=_least_bytes,
    ),
    "Series": CustomType(
        PolarsSeries,
        _encode_series,
        _decode_series,
        json=JsonForm(ColumnValues, _series_json),
        copy=pl.Series.clone,
        least_bytes=_least_bytes,
    ),
}
