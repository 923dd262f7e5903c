"""Checks that a database row can be sent. A row is an object of a class that SQLAlchemy or SQLModel maps to a table.

The rules of this file:

* A row only stores the attributes that have been loaded from the database. A missing attribute has an unknown value,
  and not its default, so a row with a field that cannot be loaded is rejected.
* The receiver creates a new row from the fields alone. So a row is also rejected if it has loaded related rows that are
  not among its fields, because they would be lost.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from .pydantic_kinds import is_pydantic_model

ROW_STATE = "_sa_instance_state"
"""The attribute that ties a row to its session. Two objects must never share it."""

_NOT_LOADED = (
    "is not loaded from the database; select this column, and after a commit call session.refresh(row), "
    "or use expire_on_commit=False"
)
_NOT_SENT = (
    "is loaded from the database, but is not sent with its row; send a class without a table that has it as a field, "
    "or only the columns"
)


def is_row_class(cls: type) -> bool:
    """Return whether a class is mapped to a table."""
    return hasattr(cls, "_sa_class_manager")


def empty_row(row: Any) -> Any:
    """Return a row of the same class, without attributes and without a session."""
    return row._sa_class_manager.new_instance()  # noqa: SLF001 - it has no public name


def is_related_rows(value: object) -> bool:
    """Return whether a value is the collection of a relationship, which reports every change to its session."""
    return hasattr(value, "_sa_adapter")


def row_problem(row: Any, fields: Collection[str]) -> tuple[str, str] | None:
    """Return the name of the first attribute that would not arrive intact, and the reason; None if all would.

    ``fields`` has the names of the attributes that are sent.
    """
    stored = vars(row)
    mapped = row._sa_class_manager  # noqa: SLF001 - it has no public name
    is_model = is_pydantic_model(type(row))
    for name in mapped:
        # First, look for a field without a value. An ordinary row may still load it from the database now. A pydantic
        # model is read through its __dict__, which never loads anything.
        if name in fields and name not in stored and (is_model or not _can_load(row, name)):
            return name, _NOT_LOADED
        # Second, look for loaded data that would be lost:
        # * a collection of related rows that is not empty;
        # * outside the fields, a single related row, or in a pydantic model any value other than None.
        value = stored.get(name)
        if is_related_rows(value):
            if len(stored[name]):
                return name, _NOT_SENT
        elif value is not None and name not in fields and (is_model or is_row_class(type(value))):
            return name, _NOT_SENT
    return None


def _can_load(row: Any, name: str) -> bool:
    """Read an attribute, which may query the database, and return whether that has worked."""
    try:
        getattr(row, name)
    except Exception:  # noqa: BLE001 - its session is closed, or the query fails
        return False
    return True
