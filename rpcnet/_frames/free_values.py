"""Counts the values of a whole frame that take no space, such as nulls and ranges, without expanding them."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import pyarrow as pa

from .arrow_headers import VALUES_PER_BYTE

_FREE_IN_JSON = 4096


def free_values(value: Any) -> int:
    """Return the values in an array or a container, minus those that its bytes explain."""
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
    """Count for numpy or pandas."""
    if hasattr(array.dtype, "pyarrow_dtype"):
        return free_values(pa.array(getattr(array, "array", array)))
    if isinstance(array.dtype, np.dtypes.ObjectDType) and array.size:
        return sum(map(free_values, np.asarray(array).flat)) - VALUES_PER_BYTE * int(array.size)
    return int(math.prod(length or 1 for length in array.shape) - VALUES_PER_BYTE * array.nbytes)


def _arrow_values(array: Any) -> int:
    kind = array.type
    if pa.types.is_dictionary(kind):
        inner = [array.dictionary]
    elif pa.types.is_struct(kind) or pa.types.is_union(kind):
        inner = list(map(array.field, range(kind.num_fields)))
    else:
        inner = [array.values] if kind.num_fields else []
    return len(array) + sum(map(_arrow_values, inner))


def check_for_json(count: int) -> None:
    """Reject a frame with so many free values that a short message would become a huge text."""
    if count > _FREE_IN_JSON:
        raise ValueError(f"in JSON, at most {_FREE_IN_JSON} values may take no space; cast null columns to a type")
