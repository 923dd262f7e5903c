"""Converts the sparse matrices and arrays of SciPy to a typed dict for sending, and back.

A sparse matrix stores only its non-zero values, in ``data``, and their *positions*. In the format COO, the positions
are one array of coordinates for each dimension. In CSR, ``indices`` has the column of each value, and ``indptr`` says
where in ``data`` each row starts. CSC is the same with rows and columns swapped.

SciPy's compiled code trusts these positions, and a wrong one makes it access other memory. So the receiver checks them
all. ``_types/custom_types.py`` uses ``TYPES``, at the end of this file.
"""

from functools import partial
from typing import Any, Literal, TypedDict

import numpy as np
import scipy.sparse

from rpcnet._types.custom_types import CustomType

from .arrow_headers import FREE_VALUES, VALUES_PER_BYTE


class SparseMatrix(TypedDict):
    """A sparse matrix. Its positions are ``indices`` and ``indptr``; for COO, the coordinates in each dimension."""

    format: Literal["csr", "csc", "coo"]
    shape: tuple[int, ...]
    data: np.ndarray[tuple[int], np.dtype[Any]]
    positions: tuple[np.ndarray[tuple[int], np.dtype[np.int32 | np.int64]], ...]


def _encode(cls: Any, matrix: Any) -> SparseMatrix:
    if type(matrix) is not cls:
        raise TypeError(f"its subclass {type(matrix).__name__} would be lost; convert it, or use register_type")
    count = matrix.nnz  # This is the number of stored values. The arrays may have spare room after them.
    positions = matrix.coords if matrix.format == "coo" else (matrix.indices[:count], matrix.indptr)
    data = matrix.data[:count]
    _check_shape(matrix.shape, data, positions)
    return {"format": matrix.format, "shape": matrix.shape, "data": data, "positions": tuple(positions)}


def _decode(cls: Any, sent: SparseMatrix) -> Any:
    form = sent["format"]
    shape = sent["shape"]
    data = sent["data"]
    positions = sent["positions"]
    # The format must match the class, such as csr_array, and the values must be booleans or numbers.
    if not cls.__name__.startswith(form) or data.dtype.kind not in "biufc" or not shape:
        raise ValueError(f"got {form} of {data.dtype} in {len(shape)} dimensions")
    _check_shape(shape, data, positions)
    if form == "coo":
        for coordinates, size in zip(positions, shape, strict=True):
            _check_indices(coordinates, size, len(data))
        return cls((data, positions), shape=shape)
    indices, starts = positions  # `starts` is SciPy's indptr.
    _check_indices(indices, shape[-1 if form == "csr" else 0], len(data))  # CSR has indices of columns, CSC of rows.
    if not len(starts) or starts[0] or starts[-1] != len(data) or (starts[1:] < starts[:-1]).any():
        raise ValueError("indptr must rise from 0 to the number of values")
    return cls((data, indices, starts), shape=shape)


def _check_shape(shape: tuple[int, ...], data: Any, positions: Any) -> None:
    """Refuse a dimension that is far larger than the data that is sent.

    A huge empty matrix takes no space in a message, but ``tocsr``, ``tocsc`` and ``sum`` allocate an array that is as
    long as a dimension.
    """
    most = FREE_VALUES + VALUES_PER_BYTE * (len(data) + sum(map(len, positions)))
    if max(shape) > most:
        raise ValueError(f"with {len(data)} values, a dimension may have the size {most}; send its arrays instead")


def _check_indices(indices: Any, size: int, count: int) -> None:
    """Check that there are ``count`` indices, and that each is within a dimension of the given ``size``."""
    if len(indices) != count or (count and not 0 <= indices.min() <= indices.max() < size):
        raise ValueError("each value needs an index within the shape")


_CLASSES = [getattr(scipy.sparse, f"{form}_{kind}") for form in ("csr", "csc", "coo") for kind in ("array", "matrix")]
TYPES = {
    cls.__name__: CustomType(SparseMatrix, partial(_encode, cls), partial(_decode, cls), copy=cls.copy)
    for cls in _CLASSES
}
