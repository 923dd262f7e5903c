"""Gives a pandas frame that arrives the same internal blocks as the frame that was sent, as pickle does.

pandas keeps columns of one dtype together in blocks of two dimensions. Programs notice that: ``frame.values`` is only a
view of a single block, and operations on rows or groups take time for each block.

pandas has no public API that reads blocks, so this file uses its internals. If they are missing, each function has a
fallback, which is either slower, or puts all columns of a dtype into one block.
"""

from __future__ import annotations

from importlib import import_module
from typing import Any

import numpy as np
import pandas as pd

from .memory import stacked

MAX_BLOCKS = 50
"""A frame with more blocks arrives with one for each dtype. pandas is slow with many blocks, and warns above 100."""
_IS_PANDAS_2 = pd.__version__.startswith("2.")
_INTERNALS = import_module("pandas.core.internals" if _IS_PANDAS_2 else "pandas.api.internals")
"""The functions that create blocks. They are private in pandas 2, which no longer changes, and public after that."""
_UNITS = ("s", "ms", "us", "ns")


def column_arrays(frame: Any) -> list[Any]:
    """Return the values of each column."""
    try:
        return list(frame._iter_column_arrays())  # noqa: SLF001 - a Series for each would take longer than all the rest
    except AttributeError:
        return [column for _, column in frame.items()]


def column_dtypes(frame: Any) -> Any:
    """Return the dtype of each column."""
    try:
        return frame._mgr.get_dtypes()  # noqa: SLF001 - `dtypes` would create a Series
    except AttributeError:
        return frame.dtypes.to_numpy()


def block_numbers(frame: Any, dtypes: Any) -> list[int] | None:
    """Return the number of each column's block, with the blocks numbered from the left.

    The result is None if the receiver should make one block for each dtype: because the frame has just those blocks,
    because it has too many, or because its blocks cannot be read.
    """
    try:
        blocks = frame._mgr.blknos.tolist()  # noqa: SLF001 - no public API has the blocks
    except AttributeError:
        return None
    # The dtype of each block that is an ndarray.
    plain = {block: dtype for block, dtype in zip(blocks, dtypes, strict=True) if isinstance(dtype, np.dtype)}
    has_one_per_dtype = len(set(plain.values())) == len(plain)
    if len(plain) > MAX_BLOCKS or has_one_per_dtype:
        return None
    numbers = {block: number for number, block in enumerate(plain)}
    # A column with a dtype of pandas is not in `numbers`. Its 0 is ignored, because it always gets its own block.
    return [numbers.get(block, 0) for block in blocks]


def frame_of(columns: list[Any], numbers: list[Any] | None, index: Any, labels: Any) -> Any:
    """Return a frame with the blocks that ``numbers`` from :func:`block_numbers` describe.

    The caller must check the lengths of the columns, which pandas does not do here.
    """
    if numbers is None:
        numbers = [0] * len(columns)
    elif len(numbers) != len(columns) or not all(type(block) is int and 0 <= block < MAX_BLOCKS for block in numbers):
        raise ValueError("its blocks are malformed")
    columns = list(map(_in_supported_unit, columns))
    # Group the positions of the columns: ndarrays by block number and dtype, and every other column alone.
    groups: dict[Any, list[int]] = {}
    for position, (number, column) in enumerate(zip(numbers, columns, strict=True)):
        key = (number, column.dtype) if type(column) is np.ndarray else position
        groups.setdefault(key, []).append(position)
    blocks = [
        (_block([columns[position] for position in group]), np.array(group, np.intp)) for group in groups.values()
    ]
    if not _IS_PANDAS_2:
        return _INTERNALS.create_dataframe_from_blocks(blocks, index, labels)
    block_objects = [_INTERNALS.api.make_block(values, group, ndim=2) for values, group in blocks]
    manager = _INTERNALS.BlockManager(block_objects, [labels, index])
    return pd.DataFrame._from_mgr(manager, [labels, index])  # noqa: SLF001


def _in_supported_unit(column: Any) -> Any:
    """Convert or reject times that a block cannot hold, as the constructor of a frame does."""
    if type(column) is not np.ndarray or column.dtype.kind not in "mM":
        return column
    unit, count = np.datetime_data(column.dtype)
    return column if unit in _UNITS and count == 1 and column.dtype.isnative else np.array(pd.Series(column))


def _block(columns: list[Any]) -> Any:
    """Return the values of one block. An array of pandas, such as a categorical one, is a block by itself."""
    return stacked(columns) if type(columns[0]) is np.ndarray else columns[0]
