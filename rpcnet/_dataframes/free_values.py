"""Measures how much a data frame would grow if it were expanded, for example into JSON, without expanding it.

A short message can stand for a huge frame in two ways. *Free values* take no space: a range, or an Arrow column of
nulls, is only a length. *Repeated bytes* are sent once but appear in many rows, such as the label of a category. Both
are counted here, so that a frame can be refused before it fills the memory.
"""

from __future__ import annotations

import json
import math
import operator
from typing import Any

import numpy as np
import pyarrow as pa

from rpcnet._util.json_budget import VALUE_BYTES, spend_on_json

from .arrow_headers import VALUES_PER_BYTE
from .arrow_tables import arrays_in
from .common import json_cell

_LONGEST_ESCAPE = 6
"""JSON may need this many characters for one byte of text."""


def free_values(value: Any) -> int:
    """Return how many values in an array or a container take no space.

    The result for an array is the number of its values, minus ``VALUES_PER_BYTE`` (16) for each of its bytes:

    * A column of 1,000 nulls has no bytes, and gives 1,000.
    * A numpy array of 1,000 single bytes gives 1,000 - 16 * 1,000, which is negative.

    A negative result makes up for free values in other parts of the same frame.

    A Python scalar or container already exists in memory, so it is not free. It counts as -1, plus its contents.
    """
    if value is None or isinstance(value, (str, int, float)):
        return -1
    if isinstance(value, (list, tuple, dict)):
        return sum(map(free_values, value.values() if isinstance(value, dict) else value)) - 1
    if isinstance(value, pa.ChunkedArray):
        return free_values(value.chunks)
    if isinstance(value, pa.Array):
        return _arrow_values(value) - VALUES_PER_BYTE * int(value.get_total_buffer_size())
    return _in_array(value) if getattr(value, "ndim", 0) else -1


def _in_array(array: Any) -> int:
    """Do the work of :func:`free_values` for an array of numpy, or a column or an index of pandas.

    A column or an index keeps its data in the attribute ``array``.
    """
    if hasattr(type(array), "levels"):  # This is a MultiIndex. Its tuples would repeat the labels, so count the codes.
        return free_values(list(array.codes))
    if hasattr(array.dtype, "pyarrow_dtype"):
        return free_values(pa.array(getattr(array, "array", array)))
    if isinstance(array.dtype, np.dtypes.ObjectDType) and array.size:
        # The cells are Python objects, which may be arrays again. Each cell also counts as one byte of this array.
        return sum(map(free_values, np.asarray(array).flat)) - VALUES_PER_BYTE * int(array.size)
    # An empty dimension counts as 1, because the shape (1000, 0) still becomes 1000 lists.
    return int(math.prod(length or 1 for length in array.shape) - VALUES_PER_BYTE * array.nbytes)


def _arrow_values(array: Any) -> int:
    """Return the number of values in an Arrow array, and in the arrays inside it."""
    return len(array) + sum(map(_arrow_values, arrays_in(array)))


def repeated_bytes(value: Any) -> int:
    """Return the size of what is sent once, but written in many rows: categories, levels and the names of fields."""
    if isinstance(value, (list, tuple, dict, pa.ChunkedArray)):
        parts = value.values() if isinstance(value, dict) else getattr(value, "chunks", value)
        return sum(map(repeated_bytes, parts))
    if isinstance(value, pa.Array):
        return _arrow_bytes(value, is_repeated=False)
    if not getattr(value, "ndim", 0):
        return 0
    if hasattr(type(value), "levels"):  # a MultiIndex
        return sum(map(_label_bytes, value.levels, value.codes))
    if hasattr(value.dtype, "categories"):
        return _label_bytes(value.dtype.categories, getattr(value, "array", value).codes)
    if hasattr(value.dtype, "pyarrow_dtype"):
        return repeated_bytes(pa.array(getattr(value, "array", value)))
    return sum(map(repeated_bytes, np.asarray(value).flat)) if isinstance(value.dtype, np.dtypes.ObjectDType) else 0


def _label_bytes(labels: Any, codes: Any) -> int:
    """Return the size of the labels that codes stand for. A negative code is a missing value."""
    used, counts = np.unique(codes[codes >= 0], return_counts=True)
    cells = json_cell([labels[code].as_py() for code in used] if isinstance(labels, pa.Array) else labels.take(used))
    return sum(map(operator.mul, map(_cell_bytes, cells), counts.tolist()))


def _cell_bytes(cell: Any) -> int:
    """Estimate the size of the JSON for one cell. Each container costs a flat ``VALUE_BYTES`` besides its contents."""
    if isinstance(cell, dict):
        cell = [*cell, *cell.values()]
    if isinstance(cell, list):
        return VALUE_BYTES + sum(map(_cell_bytes, cell))
    return 2 * len(cell) if isinstance(cell, bytes) else len(json.dumps(cell))


def _arrow_bytes(array: Any, *, is_repeated: bool) -> int:
    """Return an upper bound of the repeated bytes in an Arrow array.

    An array may consist of inner arrays, such as the fields of a struct or the labels of a dictionary. This function
    descends into them, and multiplies their size by how often one inner value can appear. For example, if the most
    frequent label of a dictionary of lists is used in 500 rows, all of the lists count 500 times.

    ``is_repeated`` says that an outer array repeats the values of this array. Only then do the values themselves count.
    """
    kind = array.type
    inner = arrays_in(array)
    size = VALUE_BYTES * len(array) if is_repeated else 0
    if not inner:
        if is_repeated:
            size += _LONGEST_ESCAPE * int(array.get_total_buffer_size())
        return size

    # Dictionaries and dense unions can use one inner value in many rows. Find the inner position for each row. For all
    # other types, `positions` stays empty, so `times` below is 1.
    positions = np.zeros(0, int)
    if pa.types.is_struct(kind):
        size += len(array) * sum(_cell_bytes(field.name) for field in kind)  # JSON has the names in each row.
    elif pa.types.is_dictionary(kind):
        positions = np.asarray(array.indices.drop_null()).astype(np.int64)
        if not arrays_in(inner[0]):  # Simple categories can be measured exactly.
            return size + _label_bytes(inner[0], positions)
    elif getattr(kind, "mode", "") == "dense" and len(array):
        # A row of a dense union names a member (a code of 8 bits), and an offset in that member's array. Combine both
        # into one number, so that two rows get the same number if they refer to the same value.
        positions = np.asarray(array.offsets).astype(np.int64) << 8 | np.asarray(array.type_codes)

    # For the upper bound, assume that all inner values occur as often as the most frequent one.
    _, counts = np.unique(positions, return_counts=True)
    times = int(counts.max(initial=1))
    return size + times * sum(_arrow_bytes(part, is_repeated=is_repeated or times > 1) for part in inner)


def spend_on(parts: list[Any]) -> None:
    """Count the columns and axes of a frame against the budget of its JSON."""
    spend_on_json(values=free_values(parts), repeated_bytes=repeated_bytes(parts))
