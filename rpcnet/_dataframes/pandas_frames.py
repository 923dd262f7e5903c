"""Converts the frames and series of pandas to typed dicts that rpcnet can send, and back.

``_types/custom_types.py`` uses ``TYPES``, at the end of this file. Programs send the *exact form*. The *JSON form* is
readable, but loses the dtypes::

               exact form                                          JSON form
    a frame    {"pandas": (attrs, index, column labels, values)}   {"columns": ..., "index": ..., "data": ...}
    a series   {"pandas_series": (attrs, index, name, values)}     {"name": ..., "index": ..., "data": ...}

Decoding accepts both forms, so ``PandasFrame`` and ``PandasSeries`` have the keys of both. ``FrameRows`` and
``SeriesValues`` only have the keys of the JSON form.

In the exact form, ``pandas_columns.py`` packs the axes and the columns. The values of a frame are a list of packed
columns, or one ndarray of two dimensions if all columns have the same numeric dtype. ``attrs`` is the dict of metadata
that pandas keeps with each frame and series.

A frame that is sent as one ndarray follows the memory rules of arrays: a long one arrives without a copy, unless it
would keep a much larger message in memory.

A *free value* takes no space in a message, as a null does in Arrow. Their number is limited, because a short message
could otherwise stand for a huge frame; see ``free_values.py``.

These details change when a frame is sent:

* A time zone with a fixed offset loses its name. UTC from any library, such as pydantic or dateutil, arrives as
  ``datetime.UTC``. The exceptions are the UTC zones of zoneinfo and pytz, which are kept.
* Labels and names whose class is a subclass of ``str``, such as those from ``read_sql_table``, arrive as plain ``str``.
"""

import contextlib
import operator
from collections.abc import Callable
from typing import Any, NotRequired, TypedDict

import numpy as np
import pandas as pd
import pyarrow as pa

from rpcnet._types.custom_types import CustomType, JsonForm

from .arrow_headers import FREE_VALUES, MAX_FIELDS
from .arrow_tables import viewed_bytes
from .common import cells_of, check_class, columns_of, common_type, json_cell, naming
from .free_values import free_values, spend_on
from .memory import detached
from .pandas_blocks import MAX_BLOCKS, block_numbers, column_arrays, column_dtypes, frame_of
from .pandas_columns import (
    is_numeric,
    pack_axis,
    pack_cell,
    pack_column,
    plain_label,
    unpack_axis,
    unpack_cell,
    unpack_column,
    unpack_values,
)

_Array = np.ndarray[Any, Any]


class FrameRows(TypedDict):
    """A data frame: the labels of its columns and rows, and the values of each row."""

    columns: list[Any]
    index: NotRequired[list[Any]]
    data: list[list[Any]]


class SeriesValues(TypedDict):
    """A series: its name, its labels and its values."""

    name: NotRequired[Any]
    index: NotRequired[list[Any]]
    data: list[Any]


class PandasFrame(TypedDict, total=False):
    """The fields of the JSON form, or else ``attrs``, both axes and the columns."""

    columns: list[Any]
    index: list[Any]
    data: list[list[Any]]
    pandas: tuple[Any, Any, Any, _Array | list[Any]]


class PandasSeries(TypedDict, total=False):
    """The fields of the JSON form, or else ``attrs``, the index, the name and the values."""

    name: Any
    index: list[Any]
    data: list[Any]
    pandas_series: tuple[Any, Any, Any, _Array | list[Any]]


def _pack_head(value: Any, cls: type) -> tuple[Any, Any]:
    """Pack what frames and series have in common: their ``attrs`` and their index.

    Here and below, ``naming`` adds the name of a part to any error in its block.
    """
    check_class(value, cls)
    if not value.flags.allows_duplicate_labels:
        raise TypeError("its flags would be lost; use set_flags(allows_duplicate_labels=True)")
    with naming("attrs"):
        attributes = pack_cell(value.attrs)
    with naming("the index"):
        return attributes, pack_axis(value.index)


def _unpack_head(attributes: Any, index: Any) -> tuple[Any, Any]:
    with naming("attrs"):
        attributes = unpack_cell(attributes)
        if type(attributes) is not dict:
            raise ValueError("it is not a dict")
    with naming("the index"):
        return attributes, unpack_axis(index)


def _check_shape(rows: int, columns: int) -> None:
    """Limit the size of a frame that is sent column by column. A frame that is sent as one array may be wider."""
    if columns > MAX_FIELDS:
        raise ValueError(f"with more than {MAX_FIELDS} columns, it must have rows, and one dtype of numbers")
    if rows > FREE_VALUES and not columns:
        raise ValueError(f"without columns, it may have {FREE_VALUES} rows")


def _check_free_values(columns: list[Any]) -> None:
    """Limit the free values of all columns together. Each Arrow column is a table, which has this limit by itself."""
    arrow = [column for column in columns if isinstance(column.dtype, pd.ArrowDtype)]
    # Only Arrow columns have free values. `free_values` is negative for ordinary data, whose bytes make up for the free
    # values of other columns. So all columns are only counted if the Arrow columns alone exceed the limit.
    if arrow and free_values(arrow) > FREE_VALUES and free_values(columns) > FREE_VALUES:
        raise ValueError(f"at most {FREE_VALUES} values of all its columns may take no space")


def _encode_frame(frame: Any) -> PandasFrame:
    head = _pack_head(frame, pd.DataFrame)
    with naming("the labels of the columns"):
        labels = pack_axis(frame.columns)
    dtypes = column_dtypes(frame)
    # pandas stores columns of one dtype together, in *blocks*. `numbers` has the block of each column, or is None if
    # the receiver should simply make one block for each dtype; see pandas_blocks.py.
    numbers = block_numbers(frame, dtypes)
    # A single array arrives as one block. For a frame with very many columns, losing its blocks is accepted.
    may_be_one_block = numbers is None or len(dtypes) > MAX_BLOCKS
    if may_be_one_block and len(frame) and len(dtypes) > 1 and _has_one_numeric_dtype(dtypes):
        values = frame.to_numpy()  # The frame is sent as this single array.
        is_contiguous = values.flags.forc  # in Fortran's order or in C's
        # The codec would copy any other array, such as a slice, row by row, which makes its columns slow to use. So
        # such an array is copied here, column by column.
        return {"pandas": (*head, labels, values if is_contiguous else np.asfortranarray(values))}
    _check_shape(*frame.shape)
    columns = column_arrays(frame)
    sent: PandasFrame = {"pandas": (*head, labels, _each_column(pack_column, columns, frame.columns))}
    _check_free_values(columns)
    if numbers is not None:
        # The numbers borrow a field of the JSON form, because a new field would change the contract.
        sent["columns"] = numbers
    return sent


def _has_one_numeric_dtype(dtypes: Any) -> bool:
    # The hash of a categorical dtype is slow, and fails for some categories.
    return is_numeric(dtypes[0]) and all(isinstance(dtype, np.dtype) for dtype in dtypes) and len(set(dtypes)) == 1


def _decode_frame(sent: PandasFrame) -> Any:
    if "pandas" not in sent:  # This is the JSON form.
        columns = list(map(_json_column, columns_of(sent)))
        return _frame(columns, None, _json_index(sent), _json_labels(sent["columns"]))
    attributes, index, axis, values = sent["pandas"]
    attributes, index = _unpack_head(attributes, index)
    with naming("the labels of the columns"):
        labels = unpack_axis(axis)
    if isinstance(values, list) and len(values) == len(labels):
        _check_shape(len(index), len(values))
        # In the exact form, the field "columns" has the numbers of the blocks; see `_encode_frame`.
        frame = _frame(_each_column(unpack_values, values, labels), sent.get("columns"), index, labels)
    elif not isinstance(values, list) and values.size and is_numeric(values.dtype) and values.ndim == 2:
        # The values are a single array. `detached` copies it if it would keep a much larger message in memory.
        frame = pd.DataFrame(detached(values), index, labels, copy=False)
    else:
        # This is a list with the wrong number of columns, or an array that `_encode_frame` would not have sent.
        raise ValueError("its values do not match its labels")
    frame.attrs = attributes
    return frame


def _each_column(convert: Callable[[Any], Any], columns: list[Any], labels: Any) -> list[Any]:
    """Convert each column, and name the column in the error if that fails."""
    converted: list[Any] = []
    # This does not use `naming`, which would need the text of every label in advance. That text can be huge, because a
    # message can repeat one long label many times without taking space for it.
    try:
        converted.extend(map(convert, columns))
    except Exception as error:  # noqa: BLE001 - pandas and pyarrow raise many kinds
        # `extend` keeps what it had converted before the error, so the length of the list is the failing position.
        raise ValueError(f"column {_shown(labels, len(converted))}: {error}") from None
    return converted


def _shown(labels: Any, position: int) -> str:
    """Return the text that names a column in an error: its label if that is simple, or else its position.

    The labels may come from a peer, and a nested Arrow value can be far larger as text than in the message.
    """
    kind = getattr(getattr(labels, "dtype", None), "pyarrow_dtype", None)
    if kind is None or pa.types.is_string(kind):
        label = labels[position]
        if all(map(pd.api.types.is_scalar, label if type(label) is tuple else [label])):
            return f"{label!r:.60}"
    return f"at position {position}"


def _frame(columns: list[Any], numbers: list[Any] | None, index: Any, labels: Any) -> Any:
    """Check unpacked columns, and put them into a frame. ``numbers`` are the numbers of their blocks, if known."""
    _check_free_values(columns)
    for column in columns:
        _check_length(column, index)
    return frame_of(columns, numbers, index, labels)


def _check_length(values: Any, index: Any) -> None:
    if len(values) != len(index):
        raise ValueError(f"it has {len(values)} values for {len(index)} labels")


def _series(values: Any, index: Any, name: Any = None) -> Any:
    _check_length(values, index)
    # Without the explicit dtype, pandas would infer another one for a column of objects.
    series = pd.Series(values, dtype=object if values.dtype == object else None, name=name, copy=False)
    series.index = index
    return series


def _encode_series(series: Any) -> PandasSeries:
    head = _pack_head(series, pd.Series)
    with naming(f"column {series.name!r:.60}"):
        return {"pandas_series": (*head, pack_cell(plain_label(series.name)), pack_column(series))}


def _decode_series(sent: PandasSeries) -> Any:
    if "pandas_series" not in sent:
        return _series(_json_column(cells_of(sent)), _json_index(sent), _json_label(sent.get("name")))
    attributes, index, name, values = sent["pandas_series"]
    attributes, index = _unpack_head(attributes, index)
    name = unpack_cell(name)
    series = _series(_each_column(unpack_column, [values], [name])[0], index, name)
    series.attrs = attributes
    return series


def _count_objects(value: Any) -> int:
    """Return how many cells are Python objects, which encoding has to visit one by one."""
    dtypes = [value.index.dtype, *(column_dtypes(value) if value.ndim == 2 else [value.dtype])]
    columns = sum(isinstance(dtype, np.dtypes.ObjectDType) for dtype in dtypes)
    if isinstance(value.index, pd.MultiIndex):
        columns -= 1  # Its dtype is object, but it is sent as arrays of codes.
    return len(value) * columns


def _least_bytes(value: Any) -> int:
    """Return a lower bound for the encoded size of a frame or a series, from the length of its text.

    Many rows can share one string in memory, but each row is sent in full. So a small frame can have a huge encoding.
    """
    dtypes = column_dtypes(value) if value.ndim == 2 else [value.dtype]
    # Collect what may contain text: the index, and the columns unless they all have plain dtypes of numpy.
    columns = [] if isinstance(value.index, (pd.RangeIndex, pd.MultiIndex)) else [value.index]
    if not all(isinstance(dtype, np.dtype) and dtype.kind != "O" for dtype in dtypes):
        columns += column_arrays(value) if value.ndim == 2 else [value]
    return sum(map(_text_bytes, columns))


def _text_bytes(column: Any) -> int:
    """Return the total length of the values in a column whose rows can share their text; 0 for other columns."""
    dtype = column.dtype
    with contextlib.suppress(Exception):  # If the column is invalid, encoding it reports that.
        if isinstance(dtype, pd.ArrowDtype):
            return viewed_bytes(pa.array(getattr(column, "array", column)))
        if isinstance(dtype, np.dtypes.ObjectDType) or getattr(dtype, "storage", None) == "python":
            return sum(map(operator.length_hint, np.asarray(column)))  # A cell without a length counts as 0.
    return 0


# --- JSON


def _frame_json(frame: Any) -> FrameRows:
    # `spend_on` charges the frame to a budget, and raises if the JSON would be far larger than the frame, as with many
    # free values.
    spend_on([frame.columns, frame.index, *column_arrays(frame)])
    columns = [json_cell(column) for _, column in frame.items()]
    rows = [[column[row] for column in columns] for row in range(len(frame))]
    return {"columns": json_cell(frame.columns), "index": json_cell(frame.index), "data": rows}


def _series_json(series: Any) -> SeriesValues:
    spend_on([series.name, series.index, series])
    return {"name": json_cell(series.name), "index": json_cell(series.index), "data": json_cell(series)}


def _json_column(cells: list[Any]) -> Any:
    """Return the cells of a column from JSON as an array, with a dtype that holds them exactly."""
    kind = common_type(cells)
    if kind is object:
        return np.fromiter(cells, object, len(cells))
    is_masked = kind in (int, bool) and None in cells  # With NaN for None, pandas would round large ints to floats.
    return pd.array(cells, "Int64" if kind is int else "boolean") if is_masked else pd.Series(cells).values.copy()


def _json_label(label: Any) -> Any:
    """Return a label from JSON, in which a list stands for a tuple."""
    if not isinstance(label, list):
        hash(label)  # This raises TypeError for a dict, which cannot be a label.
        return label
    return tuple(map(_json_label, label))


def _json_labels(labels: list[Any]) -> Any:
    """Return an axis for labels from JSON. Tuples stay single labels, and do not become a ``MultiIndex``."""
    return pd.Index(_json_column(list(map(_json_label, labels))), tupleize_cols=False)


def _json_index(sent: Any) -> Any:
    return _json_labels(sent["index"]) if "index" in sent else pd.RangeIndex(len(sent["data"]))


TYPES = {
    "DataFrame": CustomType(
        PandasFrame,
        _encode_frame,
        _decode_frame,
        json=JsonForm(FrameRows, _frame_json),
        copy=pd.DataFrame.copy,
        count_objects=_count_objects,
        least_bytes=_least_bytes,
    ),
    "Series": CustomType(
        PandasSeries,
        _encode_series,
        _decode_series,
        json=JsonForm(SeriesValues, _series_json),
        copy=pd.Series.copy,
        count_objects=_count_objects,
        least_bytes=_least_bytes,
    ),
}
