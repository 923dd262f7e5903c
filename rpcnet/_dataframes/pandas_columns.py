"""Converts the columns, axes and cells of pandas to plain data (*packs* them), and back.

A column of plain numbers is packed as its ndarray. Any other column, axis or special cell becomes a list that starts
with a word for its kind. For example, the ``Int64`` column ``[7, <NA>]`` becomes ``["masked", [7, 0], [False, True]]``,
with two ndarrays. docs/protocol.md has the whole grammar, and ``pandas_frames.py`` puts the parts together.

An *axis* is the index of the rows or of the columns, and its values are *labels*. A *level* is a list of distinct
labels, to which *codes* refer by position: a level of a MultiIndex, or the categories of a categorical column. A *cell*
is a single Python object. In the functions that unpack, ``sent`` is packed data that has not been checked yet.

The rules of this file:

* Whatever is packed arrives equal. The sender rejects every value for which that would not hold.
* The sender's errors quote labels and types, but no cells. If a handler's result is rejected, the caller gets that
  error, and must not learn the data from it.
* The data comes from a peer. So classes and dtypes are chosen here, and never looked up by a name in the data. pandas'
  own Arrow metadata is not read either.
* Unpacking takes memory in proportion to the message. A range or an Arrow column of nulls may have any length without
  taking space, so nothing here expands them.
* A peer can choose numbers whose hashes collide, which makes building a hash table take quadratic time. So only text,
  whose hashes Python randomizes, and short containers are ever hashed. ``MAX_HASHED`` is their limit.

Checks are often nested in expressions: ``_vector``, ``_check_level``, ``_hashable`` and ``_with_known_zones`` return
their input if it is acceptable, and raise otherwise. For example, ``_vector(sent, "iu")`` accepts a flat array whose
``dtype.kind`` is "i" or "u".
"""

from __future__ import annotations

import contextlib
import datetime as dt
import decimal
import functools
import importlib
import math
import operator
import re
import uuid
import zoneinfo
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
from pandas.api.extensions import ExtensionArray, ExtensionDtype
from pandas.tseries.frequencies import to_offset

from rpcnet._types.arrays import ELEMENTS, name_of, pack_array
from rpcnet._types.delegation import MAX_HASHED
from rpcnet._types.time_zones import key_of, zone_keys

from .arrow_tables import decode_table, encode_table, fields_in, in_one_chunk, validate
from .memory import detached

MAX_CELL_DEPTH = 32
_MAX_INTEGER_BITS = 8192
_SAMPLE = 1000
"""How many rows of text are examined to guess whether a column has repetitions."""
_YEAR_NANOSECONDS = 366 * 86_400 * 10**9
_FREQUENCY = re.compile(r"-?[0-9]{0,18}[A-Za-z]{1,4}(-[A-Z0-9]{1,4}){0,4}")
"""The names of frequencies that are passed to pandas, such as ``15min`` or ``W-MON``."""
_OFFSET = re.compile(r"UTC|[-+][0-9]{2}:[0-9]{2}")
_PYTZ_YEARS = dt.datetime.fromisoformat("1901-12-14"), dt.datetime.fromisoformat("2037-12-31")
"""The range in which pytz knows the changes of a zone's offset."""
_LAST_ODD_OFFSET = dt.datetime.fromisoformat("1972-01-08")
"""Since then, the offsets of all zones are whole minutes."""
_NUMERIC_KINDS = "biufcmM"
"""numpy's letters (``dtype.kind``) for bool, signed and unsigned int, float, complex, timedelta and datetime."""
_MASKED = {"b": pd.arrays.BooleanArray, "f": pd.arrays.FloatingArray, **dict.fromkeys("iu", pd.arrays.IntegerArray)}
"""pandas' arrays that have a mask for missing values, by the ``dtype.kind`` of their numbers."""
_MISSING = (None, np.nan, pd.NA, pd.NaT)
_CONTAINERS = {"list": list, "tuple": tuple, "set": set, "frozenset": frozenset}
_FROM_TEXT: dict[str, Any] = {
    "date": dt.date.fromisoformat,
    "Decimal": decimal.Decimal,
    "UUID": uuid.UUID,
    "complex": complex,
}


def is_numeric(dtype: Any) -> bool:
    """Return whether a dtype is one of numpy's dtypes for numbers or times, whose columns are sent as they are."""
    return isinstance(dtype, np.dtype) and name_of(dtype).partition("[")[0] in ELEMENTS


# --- columns


def pack_column(values: Any, depth: int = MAX_CELL_DEPTH) -> Any:
    """Pack the values of a series, an index or a flat array. ``depth`` is how deep its cells may still nest."""
    dtype = values.dtype
    if is_numeric(dtype):
        return np.asarray(values)
    if isinstance(dtype, np.dtypes.ObjectDType):
        return _pack_objects(np.asarray(values), depth)
    array = getattr(values, "array", values)  # The array of pandas inside a series or an index.
    match type(dtype):
        case pd.StringDtype:
            storage = "python" if dtype.storage == "python" else "pyarrow"
            return ["text", storage, pack_cell(dtype.na_value), *_pack_text(pa.array(array, pa.large_string()))]
        case pd.CategoricalDtype:
            return ["category", array.codes, _pack_level(dtype.categories), bool(dtype.ordered)]
        case pd.DatetimeTZDtype:
            return ["zoned", np.asarray(array.tz_convert(None)), _pack_zone(dtype.tz)]  # The times are in UTC.
        case pd.PeriodDtype:
            return ["period", array.asi8, array.freqstr]
        case pd.IntervalDtype:
            return ["interval", pack_column(array.left), pack_column(array.right), array.closed]
        case pd.ArrowDtype:
            return ["arrow", _arrow_stream(pa.table({"values": pa.array(array)}))]
    if type(array) in _MASKED.values():
        return ["masked", array.to_numpy(dtype.numpy_dtype, na_value=dtype.type(0)), array.isna()]
    shown = "Sparse" if isinstance(dtype, pd.SparseDtype) else dtype  # Its full name would quote the fill value.
    raise TypeError(f"the dtype {shown} is not supported; convert it with astype()")


def _arrow_stream(table: Any) -> Any:
    """Return the bytes of the Arrow stream for a table with a single column."""
    validate(table)
    joined = in_one_chunk(_with_known_zones(table))
    if joined.field(0).type != table.field(0).type:  # Joining has widened the codes, so the dtype would change.
        raise TypeError("its chunks have too many categories together; convert it to wider indices")
    return np.frombuffer(encode_table(joined), np.uint8)


def unpack_values(sent: Any) -> Any:
    """Like :func:`unpack_column`, but never copy plain numbers out of the message.

    The code that builds the frame decides later whether to copy them.
    """
    return _checked_vector(sent, _NUMERIC_KINDS) if isinstance(sent, np.ndarray) else unpack_column(sent)


def unpack_column(sent: Any) -> Any:
    """Return the ndarray or the array of pandas that :func:`pack_column` has packed."""
    match sent:
        case np.ndarray():
            return _vector(sent, _NUMERIC_KINDS)
        case ["objects", list(cells)]:
            return np.fromiter(map(unpack_cell, cells), object, len(cells))
        case ["text", "object" | "python" | "pyarrow" as storage, missing, lengths, data, mask]:
            return _text_column(_unpack_text(lengths, _vector(data, "u"), mask), storage, _missing(missing))
        case ["dates", missing, days, mask]:
            return _dates(_missing(missing), _vector(days, "i"), _vector(mask, "b"))
        case ["masked", data, mask]:
            return _masked(_vector(data, "biuf"), _vector(mask, "b"))
        case ["category", codes, categories, bool(ordered)]:
            labels = _unpack_level(categories)
            return pd.Categorical.from_codes(_codes(codes, labels), dtype=_categorical_dtype(labels, ordered=ordered))
        case ["zoned", instants, list(zone)]:
            return _zoned(pd.array(_vector(instants, "M"), copy=False), zone)
        case ["period", ordinals, str(frequency)] if _FREQUENCY.fullmatch(frequency):
            return pd.arrays.PeriodArray(_vector(ordinals, "i"), dtype=pd.PeriodDtype(frequency))
        case ["interval", left, right, str(closed)]:
            return pd.arrays.IntervalArray.from_arrays(_ends(left), _ends(right), closed)
        case ["arrow", stream]:
            (column,) = _with_known_zones(decode_table(_vector(stream, "u").data.cast("B"))).columns
            return pd.arrays.ArrowExtensionArray(column)
    raise ValueError("its values are malformed")


def _vector(sent: Any, kinds: str) -> Any:
    """Check that received data is a flat array whose ``dtype.kind`` is one of the letters in ``kinds``, and return it.

    An array that is only a small part of its message is copied, so that it does not keep the whole message alive.
    """
    return detached(_checked_vector(sent, kinds))


def _checked_vector(sent: Any, kinds: str) -> Any:
    if type(sent) is not np.ndarray or sent.ndim != 1 or sent.dtype.kind not in kinds:
        raise ValueError("an array has the wrong type or shape")
    return sent


def _masked(data: Any, mask: Any) -> Any:
    return _MASKED[data.dtype.kind](data, mask)


def _categorical_dtype(labels: Any, *, ordered: bool) -> Any:
    """Return the categorical dtype for labels that are known to be distinct, without hashing them.

    The public constructor would hash the labels, so it is only used if pandas lacks its private fast path.
    """
    if labels.hasnans:
        raise ValueError("a category is missing")
    getattr(labels, "_cache", {})["is_unique"] = True  # Otherwise pandas may hash the labels anyway.
    return getattr(pd.CategoricalDtype, "_from_fastpath", pd.CategoricalDtype)(labels, ordered)


def _codes(sent: Any, labels: Any) -> Any:
    """Check and return codes: positions in ``labels``, or -1 for a missing value. pandas does not check them."""
    codes = _vector(sent, "i")
    if len(codes) and not -1 <= codes.min() <= codes.max() < len(labels):
        raise ValueError("a code has no label")
    return codes


def _ends(sent: Any) -> Any:
    """Unpack the left or the right ends of a column of intervals."""
    ends = unpack_column(sent)
    if ends.dtype.kind not in "iufmM":
        raise ValueError("the ends of intervals must be numbers or times")
    return ends


def _pack_objects(cells: Any, depth: int) -> list[Any]:
    """Pack a column of objects. A column of only strings or only dates becomes arrays; others go cell by cell.

    The arrays can only represent one kind of missing value, such as None or NaN.
    """
    cell_types = set(map(type, cells))
    value_types = cell_types - set(map(type, _MISSING))
    # A first test, by types alone: the column has one type of value, and at most one type of missing value.
    if len(cell_types) <= 2 and value_types in ({str}, {dt.date}):
        mask = pd.isna(cells)
        # That test takes every float for a NaN, and so lets ["a", 1.5] pass. If the column has a second type, check
        # that all cells of that type are really missing.
        if cell_types == value_types or set(map(type, cells[~mask])) == value_types:
            missing = pack_cell(next(iter(cells[mask]), None))  # The first missing cell stands for all of them.
            if str in value_types:
                return ["text", "object", missing, *_pack_text(pa.array(cells, pa.large_string(), mask=mask))]
            return ["dates", missing, np.fromiter(map(dt.date.toordinal, cells[~mask]), np.int32), mask]
    return ["objects", [pack_cell(cell, depth) for cell in cells]]


def _missing(sent: Any) -> Any:
    """Unpack the object that a column uses for its missing values."""
    missing = unpack_cell(sent)
    if not any(missing is known for known in _MISSING):
        raise ValueError("its missing value is malformed")
    return missing


def _dates(missing: Any, days: Any, mask: Any) -> Any:
    """Return a column of ``date`` objects. ``days`` has the ordinals for the rows that ``mask`` does not mark."""
    cells = np.full(len(mask), np.array(missing, object))  # All rows start as the missing value.
    # Each distinct date is created only once.
    distinct, positions = np.unique(days, return_inverse=True)
    cells[~mask] = np.fromiter(map(dt.date.fromordinal, distinct), object, len(distinct))[positions]
    return cells


def _pack_text(text: Any) -> list[Any]:
    """Return three arrays for Arrow strings: their lengths, their UTF-8, and the mask of missing values or None."""
    if isinstance(text, pa.ChunkedArray):
        text = text.chunk(0) if text.num_chunks == 1 else text.combine_chunks()
    mask = None
    if text.null_count:
        mask = np.asarray(text.is_null())
        text = text.fill_null("")
    # Arrow has all text in one buffer, and a 64-bit offset for each boundary. Lengths are sent, as they are smaller.
    _, offsets, data = text.buffers()
    # A slice shares the buffers of its parent, so its offsets begin at `text.offset`, and need not begin with 0.
    bounds = np.frombuffer(offsets, np.int64, len(text) + 1, 8 * text.offset) if len(text) else np.zeros(1, np.int64)
    lengths = bounds[1:] - bounds[:-1]
    smallest_dtype = np.min_scalar_type(lengths.max(initial=0))
    return [lengths.astype(smallest_dtype), np.frombuffer(data or b"", np.uint8)[bounds[0] : bounds[-1]], mask]


def _unpack_text(lengths: Any, data: Any, mask: Any) -> Any:
    """Return the Arrow strings for the three arrays of ``_pack_text``."""
    bounds = np.zeros(len(_checked_vector(lengths, "u")) + 1, np.int64)
    np.add.accumulate(lengths, dtype=np.int64, out=bounds[1:])
    if bounds[-1] != data.nbytes or (mask is not None and len(_checked_vector(mask, "b")) != len(lengths)):
        raise ValueError("the lengths of its text are wrong")
    # Arrow marks the rows that are present, with one bit for each.
    present = None if mask is None else pa.py_buffer(np.packbits(~mask, bitorder="little"))
    text = pa.Array.from_buffers(pa.large_string(), len(lengths), [present, pa.py_buffer(bounds), pa.py_buffer(data)])
    text.validate(full=True)
    return text


def _text_column(text: Any, storage: str, missing: Any) -> Any:
    """Convert Arrow strings to the kind of column that was sent: of objects, or with a ``StringDtype``."""
    if storage == "object":
        return _text_objects(text, missing)
    dtype = _text_dtype(storage, has_na=missing is pd.NA)
    if dtype.storage == "python":
        return pd.array(_text_objects(text, dtype.na_value), dtype, copy=False)
    return dtype.__from_arrow__(text)


@functools.cache
def _text_dtype(storage: str, *, has_na: bool) -> Any:
    """Return the dtype for text whose missing value is ``pd.NA`` (called "string"), or else NaN (called "str")."""
    if has_na:
        return pd.StringDtype(storage)
    is_old = pd.__version__.startswith("2.2.")  # This version has the dtype "str" under another name.
    return pd.StringDtype("pyarrow_numpy") if is_old else pd.StringDtype(storage, np.nan)


def _text_objects(text: Any, missing: Any) -> Any:
    """Return Arrow strings as Python objects. If the column has repetitions, equal rows share one object."""
    cells = np.asarray(text)
    # Sharing saves memory, but takes time. So first look at the start, and at rows that are spread over the column.
    samples = cells[:_SAMPLE], cells[:: len(cells) // _SAMPLE + 1]
    if any(len(set(sample)) < 0.99 * len(sample) for sample in samples):
        # `setdefault` returns the first object with each text. pyarrow could find the repetitions too, but a peer can
        # make its hashes collide.
        seen: dict[str, str] = {}
        cells = np.fromiter(map(seen.setdefault, cells, cells), object, len(cells))
    return np.where(np.asarray(text.is_null()), np.array(missing, object), cells)


# --- time zones and frequencies


def _pack_zone(zone: Any) -> list[Any] | None:
    """Pack a time zone as its library and its name, or as a fixed offset in seconds."""
    if zone is None:
        return None
    if (key := key_of(zone)) is not None:
        return ["zoneinfo", key]
    if type(zone).__module__.startswith("pytz") and zone.zone in zone_keys():
        return ["pytz", zone.zone]
    offset = zone.utcoffset(None)  # None unless the zone has a fixed offset.
    sent = ["offset", int(offset.total_seconds()) if offset else 0]
    # Send the offset if pandas considers it equal to the zone. An offset of zero is always sent, because it is UTC,
    # even where pandas distinguishes the classes that different libraries have for UTC.
    if offset == dt.timedelta(0) or pd.DatetimeTZDtype(tz=_unpack_zone(sent)) == pd.DatetimeTZDtype(tz=zone):
        return sent
    raise TypeError(f"the time zone {type(zone).__name__} is not supported; use tz_convert() with the name of a zone")


def _unpack_zone(sent: Any) -> Any:
    match sent:
        case None:
            return None
        case ["offset", int(seconds)]:
            return dt.timezone(dt.timedelta(seconds=seconds))
        case ["zoneinfo" | "pytz" as library, str(key)] if key in zone_keys():
            return _pytz().timezone(key) if library == "pytz" and _pytz() else zoneinfo.ZoneInfo(key)
    raise ValueError(f"this machine lacks the time zone {sent!r:.80}; install or update the package tzdata")


@functools.cache
def _pytz() -> Any:
    """Return the module ``pytz``; None if it is not installed."""
    try:
        return importlib.import_module("pytz")
    except ImportError:
        return None


def _zoned(instants: Any, sent: Any) -> Any:
    """Return a Timestamp or an array of them in the packed zone ``sent``, given their clock times in UTC."""
    zone = _unpack_zone(sent)
    zoned = instants.tz_localize(dt.UTC).tz_convert(zone)
    # A zone of pytz is unpacked as a ZoneInfo if this machine lacks pytz. The two libraries can only disagree about a
    # zone whose offset varies. `utcoffset(None)` is None for such a zone.
    if isinstance(zone, zoneinfo.ZoneInfo) and sent[0] == "pytz" and zone.utcoffset(None) is None:
        _check_pytz_agrees(pd.DatetimeIndex([instants] if isinstance(instants, pd.Timestamp) else instants), zone)
    return zoned


def _check_pytz_agrees(instants: Any, zone: zoneinfo.ZoneInfo) -> None:
    """Reject instants for which the sender's pytz would show another clock time than ``zone`` does.

    That happens in three cases:

    * The instant is before pytz's first year, where pytz knows no changes of the offset.
    * The offset has seconds, which pytz rounds to minutes. No zone has had such an offset since 1972.
    * The instant is after pytz's last year, where pytz keeps the last offset, and ``zone`` has another offset.
    """
    first, last = _PYTZ_YEARS
    # No case applies between 1972 and pytz's last year, so skip those instants.
    instants = instants[(instants < _LAST_ODD_OFFSET) | (instants > last)]
    offsets = instants.tz_localize(dt.UTC).tz_convert(zone).tz_localize(None) - instants  # according to ZoneInfo
    is_wrong = (instants < first) | (offsets.total_seconds() % 60 != 0)
    is_wrong |= (instants > last) & (offsets != zone.utcoffset(last))
    if is_wrong.any():
        raise ValueError(
            f"a time in pytz's zone {zone.key} would get another clock time, because this machine lacks pytz; "
            "install it, or use tz_convert() with a ZoneInfo"
        )


def _with_known_zones(table: Any) -> Any:
    """Return a table after checking that the time zones in its column exist.

    pandas takes the name of a zone for the name of a file, so an unchecked name could make it open any file.
    """
    for field in fields_in(table.field(0)):
        if (key := getattr(field.type, "tz", None)) and not _OFFSET.fullmatch(key):
            _unpack_zone(["zoneinfo", key])  # This raises for an unknown zone.
    return table


def _pack_frequency(labels: Any) -> str | None:
    """Return the name of the frequency of an index of times; None if it has none."""
    if not isinstance(labels, (pd.DatetimeIndex, pd.TimedeltaIndex)) or labels.freq is None:
        return None
    name: str = labels.freqstr
    if not _FREQUENCY.fullmatch(name) or to_offset(name) != labels.freq:
        raise TypeError(f"the custom frequency {name} is not supported; set freq to None")
    return name


def _set_frequency(labels: Any, name: str) -> None:
    """Give an index the frequency that was sent, after a quick check that its labels can have that frequency."""
    if not isinstance(labels, (pd.DatetimeIndex, pd.TimedeltaIndex)) or not _FREQUENCY.fullmatch(name):
        raise ValueError("its frequency is malformed")
    offset = to_offset(name)
    if len(labels):
        # A later shift() creates a label for each step of the frequency between the first and the last label. So these
        # two must not be far more steps apart than the index has labels. A calendar frequency, such as a month, has no
        # fixed length, so a year serves as an upper bound for its unit.
        step = offset.nanos if isinstance(offset, (pd.offsets.Tick, pd.offsets.Day)) else offset.n * _YEAR_NANOSECONDS
        span = (int(labels.asi8[-1]) - int(labels.asi8[0])) * pd.Timedelta(1, labels.unit).value
        if abs(span) > 2 * len(labels) * abs(step):
            raise ValueError(f"its labels do not have the frequency {name}")
    # Bypass the public setter, which hashes the labels, or computes each of them again in Python.
    owner = labels if hasattr(labels, "_freq") else labels.array  # This depends on the version of pandas.
    owner._freq = offset  # noqa: SLF001
    if labels.freq is None:  # The private attribute had no effect, so the setter is needed after all.
        labels.freq = name


# --- axes


def pack_axis(labels: Any) -> list[Any]:
    """Pack the labels of the rows or columns."""
    if type(labels) is pd.MultiIndex:
        levels = list(map(_plain_labels, labels.levels))
        if any(map(operator.is_not, levels, labels.levels)):  # Some level had labels that were converted.
            labels = labels.set_levels(levels, verify_integrity=False)
    return _pack_index(_plain_labels(labels))


def plain_label(label: Any) -> Any:
    """Return a label of a subclass of ``str``, such as SQLAlchemy's names of columns, as a ``str``."""
    # Unlike `str(label)`, this bypasses a `__str__` of the subclass.
    return str.__str__(label) if _is_text_subclass(type(label)) else label


def _is_text_subclass(kind: type) -> bool:
    return issubclass(kind, str) and kind not in (str, np.str_)


def _plain_labels(labels: Any) -> Any:
    """Apply :func:`plain_label` to each label of an index. If no label changes, return the same index."""
    if type(labels) is not pd.Index or not isinstance(labels.dtype, np.dtypes.ObjectDType):
        return labels
    cells = np.asarray(labels)
    if not any(map(_is_text_subclass, set(map(type, cells)))):
        return labels
    return pd.Index(np.fromiter(map(plain_label, cells), object), object, name=labels.name, tupleize_cols=False)


def _pack_index(labels: Any) -> list[Any]:
    if type(labels) is pd.RangeIndex:
        return ["range", pack_cell(plain_label(labels.name)), labels.start, labels.stop, labels.step]
    if type(labels) is pd.MultiIndex:
        levels = list(map(_pack_level, labels.levels))
        return ["levels", pack_cell(list(map(plain_label, labels.names))), levels, list(map(np.asarray, labels.codes))]
    if type(labels) is not getattr(pd, type(labels).__name__, None):  # The class is not one of pandas' own.
        raise TypeError(f"a {type(labels).__name__} is not supported")
    return ["labels", pack_cell(plain_label(labels.name)), pack_column(labels), _pack_frequency(labels)]


def unpack_axis(sent: Any) -> Any:
    """Return the index that :func:`pack_axis` has packed. A range may have any length, which the caller must check."""
    match sent:
        case ["range", name, int(start), int(stop), int(step)]:
            return pd.RangeIndex.from_range(range(start, stop, step), name=unpack_cell(name))
        case ["levels", ["list", *names], list(axes), list(codes)]:
            levels = list(map(_unpack_level, axes))
            codes = list(map(_codes, codes, levels, strict=True))
            if len(set(map(len, codes))) == 1:  # Each level must have a code for each row.
                return pd.MultiIndex(levels, codes, names=list(map(unpack_cell, names)), verify_integrity=False)
        case ["labels", name, column, None | str() as frequency]:
            values = unpack_column(column)
            dtype = values.dtype if isinstance(values, np.ndarray) else None  # an array of pandas keeps its own
            labels = pd.Index(values, dtype=dtype, name=unpack_cell(name), copy=False, tupleize_cols=False)
            if frequency is not None:
                _set_frequency(labels, frequency)
            return labels
    raise ValueError("its labels are malformed")


def _pack_level(labels: Any) -> list[Any]:
    """Pack categories, or a level of a MultiIndex.

    pandas expands a range in these places. So a range is sent with all its labels, which makes the size of the message
    limit the receiver's memory.
    """
    _check_level(labels)
    if labels.dtype == object and labels.inferred_type != "string":
        # The result is not needed. The call raises if the receiver, which makes the same call, would raise.
        _are_distinct(labels)
    return [*_pack_index(labels), np.asarray(labels)] if type(labels) is pd.RangeIndex else _pack_index(labels)


def _unpack_level(sent: Any) -> Any:
    """Return the labels that ``_pack_level`` has packed, after checking that they are distinct."""
    match sent:
        case ["range", *_, expanded]:
            # Only the length of `expanded` is used. It proves that the message is as large as the range will become.
            labels = unpack_axis(sent[:-1])
            if len(labels) == len(_vector(expanded, "i")):
                return labels
        case ["labels", *_]:
            labels = _check_level(unpack_axis(sent))
            if _are_distinct(labels):
                return labels
    raise ValueError("its categories or levels repeat, or are malformed")


def _check_level(labels: Any) -> Any:
    """Return the labels of a level, or raise if comparing them could take far more memory than their encoding."""
    kind = getattr(labels.dtype, "pyarrow_dtype", None)  # None unless the labels are an Arrow array.
    # The last condition finds labels that take less than one bit each, as Arrow's nulls do.
    if kind is not None and (
        pa.types.is_nested(kind) or pa.types.is_dictionary(kind) or len(labels) > 8 * labels.array.nbytes + 1
    ):
        raise TypeError(f"categories and levels cannot have the type {kind}")
    if isinstance(labels, pd.MultiIndex):
        raise TypeError("categories and levels cannot be a MultiIndex")
    return labels


def _are_distinct(labels: Any) -> bool:
    """Return whether no label repeats. Raises ``TypeError`` or ``ValueError`` if that cannot be checked safely.

    First, categorical labels and objects are replaced with values that are safe to compare. Then text and short levels
    are checked with a hash table, and all other levels by sorting.
    """
    if isinstance(labels, pd.CategoricalIndex):
        labels = pd.Index(labels.codes)  # The categories are distinct, so equal labels have equal codes.
    if labels.dtype == object:
        # Reject unhashable labels such as arrays. Comparing two arrays can create a far larger one, by broadcasting.
        # Hashing one tuple builds no hash table, so collisions cost nothing here.
        hash(tuple(labels.to_numpy()))
        if labels.inferred_type != "string":
            labels = pd.Index(_comparable(labels), dtype=object, tupleize_cols=False)
    if len(labels) <= MAX_HASHED or labels.inferred_type == "string":
        return bool(labels.is_unique)
    # `is_unique` would hash the labels, which is not safe for so many. Sort them, and compare neighbours instead.
    with contextlib.suppress(TypeError):
        ordered = labels.dropna().sort_values()
        return not (ordered[1:] == ordered[:-1]).any()
    raise TypeError(f"more than {MAX_HASHED} categories or labels of a level must be sortable")


# --- cells


def pack_cell(cell: Any, depth: int = MAX_CELL_DEPTH) -> Any:
    """Pack one object: a label, a name, the ``attrs`` of a frame, or a value in a column of objects.

    ``depth`` is how many more levels of containers the object may have.
    """
    kind = type(cell)
    if kind is str:
        cell.encode()  # This raises for a lone surrogate. If the codec found it later, it could not name the column.
    if cell is None or kind in (str, float, bool, bytes) or (kind is int and cell.bit_length() <= _MAX_INTEGER_BITS):
        return cell
    if kind in (dt.date, decimal.Decimal, uuid.UUID, complex):
        return [kind.__name__, str(cell)]
    if depth <= 0:
        raise ValueError(f"a value nests deeper than {MAX_CELL_DEPTH} levels")
    if kind is dict:
        return ["dict", *(pack_cell(inner, depth - 1) for key in _hashable(cell) for inner in (key, cell[key]))]
    if kind in (list, tuple):
        return [kind.__name__, *(pack_cell(inner, depth - 1) for inner in cell)]
    if kind in (set, frozenset):  # The elements are sorted, so that equal sets are packed alike.
        return [kind.__name__, *sorted((pack_cell(inner, depth - 1) for inner in _hashable(cell)), key=repr)]
    if isinstance(cell, ExtensionArray) or (kind is np.ndarray and cell.ndim == 1 and cell.dtype == object):
        # A column in a cell adds three levels of lists to the packed data.
        return ["column" if kind is np.ndarray else "array", pack_column(cell, depth - 3)]
    if kind is np.ndarray or isinstance(cell, np.generic):
        array = np.asarray(cell)
        pack_array(array)  # This raises for an array that cannot be sent, while the column can still be named.
        return cell if kind is np.ndarray else ["numpy", array]
    if isinstance(cell, (np.dtype, ExtensionDtype)):
        # A dtype is sent as an empty column of that dtype.
        return ["dtype", pack_column(np.empty(0, cell) if isinstance(cell, np.dtype) else pd.array([], cell))]
    return _pack_scalar(cell)


def _pack_scalar(cell: Any) -> list[Any]:
    """Pack a missing value, a time, a duration, a period or an interval. Raise ``TypeError`` for anything else."""
    kind = type(cell)
    if cell is pd.NA or cell is pd.NaT:
        return ["NA" if cell is pd.NA else "NaT"]
    match kind:
        case dt.datetime | dt.time:
            sent = [kind.__name__, cell.isoformat(), _pack_zone(cell.tzinfo), cell.fold]
            _unpack_scalar(sent)  # This raises if the receiver would reject the value.
            return sent
        case dt.timedelta:
            return ["timedelta", cell // dt.timedelta.resolution]
        case pd.Timestamp:
            return ["Timestamp", np.asarray(cell.asm8), _pack_zone(cell.tz)]
        case pd.Timedelta:
            return ["Timedelta", np.asarray(cell.asm8)]
        case pd.Period:
            return ["Period", cell.ordinal, cell.freqstr]
        case pd.Interval:
            return ["Interval", pack_cell(cell.left), pack_cell(cell.right), cell.closed]
    raise TypeError(f"a value of the type {kind.__name__} is {'too large' if kind is int else 'not supported'}")


def unpack_cell(sent: Any) -> Any:
    """Return the value that :func:`pack_cell` has packed."""
    if type(sent) is not list:
        # Containers only find a NaN equal to the same object, so every NaN becomes the one object np.nan.
        return np.nan if type(sent) is float and math.isnan(sent) else sent
    match sent:
        case ["dict", *items]:  # Keys and values alternate.
            cells = list(map(unpack_cell, items))
            return dict(zip(_hashable(cells[::2]), cells[1::2], strict=True))
        case [str(name), *items] if name in _CONTAINERS:
            cells = list(map(unpack_cell, items))
            return _CONTAINERS[name](_hashable(cells) if name.endswith("set") else cells)
        case ["column", column]:
            return unpack_column(column)
        case ["array", column]:
            values = unpack_column(column)
            # pandas' arrays of times and durations are packed as plain ndarrays, and must be wrapped again.
            return pd.array(_vector(values, "mM"), copy=False) if type(values) is np.ndarray else values
        case ["dtype", column]:
            return unpack_column(column).dtype
    return _unpack_scalar(sent)


def _unpack_scalar(sent: list[Any]) -> Any:
    match sent:
        case [str(name), str(text)] if name in _FROM_TEXT:
            return _FROM_TEXT[name](text)
        case ["NA" | "NaT" as name]:
            return pd.NA if name == "NA" else pd.NaT
        case ["numpy", np.ndarray(ndim=0) as array]:
            return array[()]
        case ["datetime" | "time" as name, str(text), zone, int(fold)]:
            return _in_zone((dt.time if name == "time" else dt.datetime).fromisoformat(text), _unpack_zone(zone), fold)
        case ["timedelta", int(microseconds)]:
            return dt.timedelta(microseconds=microseconds)
        case ["Timestamp", np.ndarray(ndim=0, dtype=np.dtype(kind="M")) as instant, zone]:
            return _zoned(pd.Timestamp(instant[()]), zone)
        case ["Timedelta", np.ndarray(ndim=0, dtype=np.dtype(kind="m")) as duration]:
            return pd.Timedelta(duration[()])
        case ["Period", int(ordinal), str(frequency)] if _FREQUENCY.fullmatch(frequency):
            return pd.Period(ordinal=ordinal, freq=frequency)
        case ["Interval", left, right, str(closed)]:
            return pd.Interval(unpack_cell(left), unpack_cell(right), closed)
    raise ValueError("a value is malformed")


def _in_zone(fixed: Any, zone: Any, fold: int) -> Any:
    """Replace the fixed offset of a datetime or a time by its zone, if the zone has that offset at that clock time."""
    if type(fixed) is dt.datetime and hasattr(zone, "localize"):  # pytz has a separate tzinfo for each offset.
        zone = fixed.astimezone(zone).tzinfo
    zoned = fixed.replace(tzinfo=zone, fold=fold)
    if zoned.utcoffset() != fixed.utcoffset():
        raise ValueError(f"the offset of a time contradicts this machine's rules for {zone}")
    return zoned


def _hashable(keys: Any) -> Any:
    """Return the keys of a dict or the elements of a set, or raise ``ValueError`` if hashing them could take long."""
    if len(keys) > MAX_HASHED and set(map(type, keys)) != {str}:
        raise ValueError(f"a set or dict with more than {MAX_HASHED} keys must only have text as keys")
    _comparable(keys)  # This raises for keys that are slow to compare.
    return keys


def _comparable(keys: Any) -> list[Any]:
    """Check keys or labels, and return them in a form that is safe to compare.

    * The check raises ``ValueError`` for keys that are slow to compare: categorical dtypes, and frozensets that have
      more than ``MAX_HASHED`` members besides text, counted over all keys. Comparing two frozensets looks up each
      member of one in the other, so colliding hashes are slow there too.
    * The result has builtins in place of numpy's scalars, also inside tuples. Comparing such a scalar with a tuple
      would turn the tuple into an array.
    """
    set_members = 0  # how many members other than text the frozensets in all keys have so far

    def plain(key: Any) -> Any:
        nonlocal set_members
        if type(key) is frozenset:
            members = list(map(plain, key))  # Only for checking and counting. The frozenset is returned unchanged.
            set_members += sum(type(member) is not str for member in members)
        if set_members > MAX_HASHED or isinstance(key, pd.CategoricalDtype):
            raise ValueError(f"keys cannot be categorical dtypes, or sets with over {MAX_HASHED} values besides text")
        if type(key) is tuple:
            return tuple(map(plain, key))
        return key.item() if isinstance(key, np.generic) else key

    return list(map(plain, keys))
