"""The sparse matrices and arrays of SciPy. Its compiled code trusts their indices, so the receiver checks them all."""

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
    count = matrix.nnz  # the arrays may have spare room
    positions = matrix.coords if matrix.format == "coo" else (matrix.indices[:count], matrix.indptr)
    _check_shape(matrix.shape, data := matrix.data[:count], positions)
    return {"format": matrix.format, "shape": matrix.shape, "data": data, "positions": tuple(positions)}


def _decode(cls: Any, sent: SparseMatrix) -> Any:
    form = sent["format"]
    shape = sent["shape"]
    data = sent["data"]
    positions = sent["positions"]
    if not cls.__name__.startswith(form) or data.dtype.kind not in "biufc" or not shape:
        raise ValueError(f"got {form} of {data.dtype} in {len(shape)} dimensions")
    _check_shape(shape, data, positions)
    if form == "coo":
        for coordinates, size in zip(positions, shape, strict=True):
            _check_indices(coordinates, size, len(data))
        return cls((data, positions), shape=shape)
    indices, starts = positions
    _check_indices(indices, shape[-1 if form == "csr" else 0], len(data))
    if not len(starts) or starts[0] or starts[-1] != len(data) or (starts[1:] < starts[:-1]).any():
        raise ValueError("indptr must rise from 0 to the number of values")
    return cls((data, indices, starts), shape=shape)


def _check_shape(shape: tuple[int, ...], data: Any, positions: Any) -> None:
    """Limit each dimension, because ``tocsr``, ``tocsc`` and ``sum`` allocate an array of that length."""
    most = FREE_VALUES + VALUES_PER_BYTE * (len(data) + sum(map(len, positions)))
    if max(shape) > most:
        raise ValueError(f"with {len(data)} values, a dimension may have the size {most}; send its arrays instead")


def _check_indices(indices: Any, size: int, count: int) -> None:
    if len(indices) != count or (count and not 0 <= indices.min() <= indices.max() < size):
        raise ValueError("each value needs an index within the shape")


_CLASSES = [getattr(scipy.sparse, f"{form}_{kind}") for form in ("csr", "csc", "coo") for kind in ("array", "matrix")]
TYPES = {
    cls.__name__: CustomType(SparseMatrix, partial(_encode, cls), partial(_decode, cls), copy=cls.copy)
    for cls in _CLASSES
}
