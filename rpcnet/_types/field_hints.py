"""Adds constraints, such as ``Annotated[int, Field(ge=1)]``, to the fields of classes.

The fields of a class are first read without their metadata. pydantic and msgspec check the constraints of their own
classes. For all other classes, ``fields_of`` in ``annotations.py`` uses this file to put the constraints back into the
annotations, in the form that ``constraints.py`` describes. The receiver then checks the constraints of each field.
"""

from __future__ import annotations

import functools
import weakref
from collections.abc import Mapping
from typing import Any

import msgspec

from .constraints import with_constraints
from .fields import Field, Unsupported, type_hints
from .pydantic_kinds import has_validator

_WRITTEN: weakref.WeakKeyDictionary[type, dict[str, Any]] = weakref.WeakKeyDictionary()
"""The cache of :func:`written_hints`."""


def written_hints(cls: type) -> Mapping[str, Any]:
    """Return the annotations of a class with their metadata, as they were when the class was first used.

    The result is empty for pydantic's classes.
    """
    if cls not in _WRITTEN:
        try:
            _WRITTEN[cls] = {} if has_validator(cls) else type_hints(cls, include_extras=True)
        except Unsupported:
            # The class's `__module__` has been changed since its fields were read, so the names in its annotations can
            # no longer be resolved.
            _WRITTEN[cls] = {}
    return _WRITTEN[cls]


_CONSTRAINED: weakref.WeakKeyDictionary[type, dict[str, Any]] = weakref.WeakKeyDictionary()
"""For each class, and each of its fields: the result of :func:`_constraint_changes`."""


def constrained_fields(cls: type, fields: Mapping[str, Field]) -> Mapping[str, Field]:
    """Return the fields of a class with their constraints, unless pydantic or msgspec checks the class anyway."""
    if cls not in _CONSTRAINED:
        is_checked = has_validator(cls) or hasattr(cls, "__struct_fields__")
        hints = written_hints(cls)
        _CONSTRAINED[cls] = {
            name: _constraint_changes(hint, f"{cls.__name__}.{name}", fields[name].default)
            for name, hint in hints.items()
            if name in fields and not is_checked
        }
    changes = _CONSTRAINED[cls]
    return {
        name: msgspec.structs.replace(old, **changes[name]) if changes.get(name) else old
        for name, old in fields.items()
    }


def _constraint_changes(hint: Any, where: str, default: Any) -> dict[str, Any]:
    """Return the attributes of a ``Field`` that change because of the constraints in its annotation, by name.

    The result is empty if the annotation has no constraints. ``where`` names the field in errors.
    """
    rewrite = functools.partial(with_constraints, hint, where, converts=False, default=default)
    changes: dict[str, Any]
    try:
        changes = {"annotation": rewrite(beside_any=True)}  # The first attempt keeps all constraints.
    except Unsupported:
        # An alias that contains itself must not have constraints. This one has some in a union with `Any`, which
        # accepts every value anyway, so the second attempt leaves them out.
        #
        # If a pydantic class contains such a class, 0.13.0 lets pydantic convert it. `is_partial`
        # makes this version do the same, so that their nodes can still call each other.
        changes = {"annotation": rewrite(), "is_partial": True}
    return {name: value for name, value in changes.items() if value}
