"""Helpers that pandas, Polars and Arrow share: errors that name a column, and the JSON form of a frame.

The JSON form is ``{"columns": ["a", "b"], "data": [[1, 2], [3, 4]]}``, with one list for each row.
"""

from __future__ import annotations

import datetime as dt
import math
from typing import Any

from .arrow_headers import MAX_FIELDS

_EXACT_FLOATS = 1 << 53
"""A float holds every integer up to this size exactly."""


# This is a class, because a context manager from a generator would take several times as long.
class naming:  # noqa: N801 - lower case, like the context managers in contextlib
    """A context manager that turns every error into a ``ValueError`` that starts with a place, such as a column."""

    __slots__ = ("_place",)

    def __init__(self, place: str) -> None:
        self._place = place

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        # The PanicException of Polars does not derive from Exception.
        if isinstance(error, Exception) or type(error).__name__ == "PanicException":
            raise ValueError(f"{self._place}: {error}") from None


def check_class(value: object, cls: type) -> None:
    """Reject an object whose class is a subclass of ``cls``, because it would arrive as a ``cls``."""
    if type(value) is not cls:
        raise TypeError(f"its subclass {type(value).__name__} would be lost; convert it, or use register_type")


def json_cell(cell: Any) -> Any:
    """Return a cell, or a whole column, as plain data. A missing value becomes None; a date or the like, text."""
    if type(cell).__name__ in ("NAType", "NaTType") or (isinstance(cell, float) and math.isnan(cell)):
        return None
    if cell is None or isinstance(cell, (int, float, str, bytes)):
        return cell
    if isinstance(cell, dict):
        return {str(key): json_cell(inner) for key, inner in cell.items()}
    if isinstance(cell, (list, tuple, set, frozenset)) or getattr(cell, "ndim", 0) > 0:
        return list(map(json_cell, cell))
    if hasattr(cell, "isoformat"):
        return cell.isoformat()
    if isinstance(cell, dt.timedelta):
        seconds, rest = divmod(abs(cell), dt.timedelta(seconds=1))
        sign = "-" if cell.days < 0 else ""
        return f"{sign}PT{seconds}.{rest.microseconds:06}S"
    is_numpy_number = hasattr(cell, "item") and cell.dtype.kind in "biuf"
    return json_cell(cell.item()) if is_numpy_number else str(cell)


def columns_of(sent: Any) -> list[list[Any]]:
    """Return the cells of each column in the JSON form of a frame."""
    if "columns" not in sent or "data" not in sent:
        raise ValueError("it needs 'columns', and its rows as 'data'")
    count = len(sent["columns"])
    if count > MAX_FIELDS or any(len(row) != count for row in sent["data"]):
        raise ValueError(f"each row needs one value for each column, of which there may be {MAX_FIELDS}")
    return [[row[position] for row in sent["data"]] for position in range(count)]


def cells_of(sent: Any) -> Any:
    """Return the cells in the JSON form of a series."""
    if "data" not in sent:
        raise ValueError("it needs its values as 'data'")
    return sent["data"]


def common_type(cells: list[Any]) -> type:
    """Return the type that holds all cells from JSON exactly, apart from None: bool, int, float, str or object."""
    kinds = set(map(type, cells)) - {type(None)}
    largest = max((abs(cell) for cell in cells if type(cell) is int), default=0)
    if kinds == {int, float} and largest <= _EXACT_FLOATS:
        return float
    has_one_simple_type = len(kinds) == 1 and kinds <= {bool, int, float, str}
    fits_int64 = largest < 1 << 63
    return kinds.pop() if has_one_simple_type and fits_int64 else object
