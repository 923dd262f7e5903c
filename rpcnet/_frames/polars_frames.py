"""The frames and series of Polars, which are sent as Arrow tables.

Polars only gets the types and the metadata that it writes itself. It would expand others, such as a dictionary of long
lists, far beyond the size of the message.
"""

import contextlib
import re
from collections.abc import Iterable
from typing import Any, NotRequired, TypedDict

import polars as pl
import pyarrow as pa

from rpcnet._types.custom_types import CustomType, JsonForm
from rpcnet._util.json_budget import spend_on_json

from .arrow_headers import VALUES_PER_BYTE
from .arrow_tables import decode_table, encode_table, fields_in
from .common import cells_of, check_class, columns_of, common_type, json_cell, naming
from .free_values import free_values, repeated_bytes

_KINDS = "null boolean integer floating decimal128 date32 time64 timestamp duration large_string large_binary"
_IS_KNOWN = [getattr(pa.types, f"is_{kind}") for kind in (*_KINDS.split(), "large_list", "fixed_size_list", "struct")]
_METADATA = re.compile(rb"_PL_(ENUM_VALUES|CATEGORICAL)[0-9]*")
_VERSION = tuple(map(int, pl.__version__.split(".")[:2]))
_FREE_IN_COPY = 100_000
"""Polars takes over 100 bytes for each null that it copies into an ``Array``."""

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
    if frame.height and not frame.width:
        raise ValueError("it has rows, but no columns")
    fields, columns = [], []
    for series in frame:
        with naming(f"column {series.name!r:.60}"):
            single = _table(series)
        fields.append(single.field(0))
        columns.append(single.column(0))
    return encode_table(pa.table(columns, schema=pa.schema(fields)))


def _table(series: Any) -> Any:
    """Return a table with one column, if Polars reads that back with the same dtype."""
    single = None if series.dtype == pl.Object else _exported(series)
    if single is None or _series(single.slice(0, 0)).dtype != series.dtype:
        raise TypeError(f"the dtype {series.dtype} is not supported; convert it with cast()")
    return single


def _exported(series: Any) -> Any:
    if series.dtype.is_nested() and _VERSION < (2, 2):  # older ones export slices with wrong offsets, so copy it
        count = 0
        with contextlib.suppress(pa.ArrowException):
            count = free_values(series.to_arrow())
        if count > _FREE_IN_COPY:
            raise ValueError(f"before Polars 2.2, at most {_FREE_IN_COPY} of its values may take no space")
        series = series.gather(pl.int_range(len(series), eager=True))
    return series.to_frame().rechunk().to_arrow()


def _decode(stream: memoryview) -> list[Any]:
    table, columns = decode_table(stream).replace_schema_metadata(), []
    for position, name in enumerate(table.column_names):
        with naming(f"column {name!r:.60}"):
            columns.append(_series(table.select([position])))
    return columns


def _series(single: Any) -> Any:
    """Convert a table with one column."""
    for field in fields_in(single.field(0)):
        kind = field.type
        if pa.types.is_dictionary(kind):
            is_known = pa.types.is_large_string(kind.value_type)
        else:
            is_known = any(check(kind) for check in _IS_KNOWN)
        if not is_known or not all(map(_METADATA.fullmatch, field.metadata or ())):
            raise TypeError(f"the type {kind!s:.80} or its metadata is not supported; convert it with cast()")
    return pl.from_arrow(single).to_series().alias(single.field(0).name)


def _encode_frame(frame: Any) -> PolarsFrame:
    check_class(frame, pl.DataFrame)
    return {"polars": _encode(frame)}


def _decode_frame(sent: PolarsFrame) -> Any:
    columns = _decode(sent["polars"]) if "polars" in sent else list(map(_from_json, columns_of(sent), sent["columns"]))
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
    (series,) = _decode(sent["polars_series"])
    return series


def _from_json(cells: list[Any], name: str) -> Any:
    with naming(f"column {name!r:.60}"):
        kind = common_type(cells)
        if kind is object and any(cell is not None for cell in cells):
            raise ValueError("in JSON, its values must be all numbers of 64 bits, all strings or all booleans")
        return pl.Series(name, cells, pl.Null if kind is object else kind)


def _spend_on(columns: Iterable[Any]) -> None:
    values = repeated = 0
    for series in columns:
        if series.dtype.is_nested() or series.dtype in (pl.Categorical, pl.Enum):
            with naming(f"column {series.name!r:.60}"):
                array = _exported(series).column(0)
                values, repeated = values + free_values(array), repeated + repeated_bytes(array)
        else:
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
        PolarsFrame, _encode_frame, _decode_frame, json=JsonForm(TableRows, _frame_json), copy=pl.DataFrame.clone
    ),
    "Series": CustomType(
        PolarsSeries, _encode_series, _decode_series, json=JsonForm(ColumnValues, _series_json), copy=pl.Series.clone
    ),
}
