"""Lets pydantic or msgspec write the whole JSON text of a result, which is several times as fast as ``writers.py``.

In FastAPI's style, pydantic's JSON is right by definition. Everywhere else, a library only gets an annotation if it
writes each part exactly as ``writers.py`` would::

    the part                                                 FastAPI's style   the default style
    None, bool, int, str, date, Decimal, UUID, most enums    yes               yes
    list, tuple, dict with strings as keys                   yes               yes
    a class whose fields are all written in the usual way    yes               yes
    a union                                                  yes               if its members need no names
    float                                                    yes               if it is finite
    datetime                                                 yes               no: the libraries write Z for +00:00
"""

from __future__ import annotations

import dataclasses
import datetime as dt
import decimal
import functools
import inspect
import uuid
from collections.abc import Callable
from typing import Any

import msgspec

from rpcnet._types.annotations import describe, extra_of, parts, union_tags
from rpcnet._types.forms import Form
from rpcnet._types.levels import Annotation
from rpcnet._types.pydantic_kinds import is_pydantic_model

from .layouts import layout_of, may_hide
from .libraries import serializer_of, unknown_value, whole_adapter
from .styles import Style

Dump = Callable[[Any], bytes]
_SCALARS = (type(None), bool, int, float, str, dt.date, decimal.Decimal, uuid.UUID)


def pydantic_writer(annotation: Any, written: Any, *, by_alias: bool) -> Dump | None:
    """Return the function with which pydantic writes a result; None unless pydantic converts all of it."""
    adapter = whole_adapter(annotation, written)
    if adapter is None:
        return None
    return functools.partial(serializer_of(adapter).to_json, by_alias=by_alias, warnings=False, fallback=unknown_value)


def usual_writer(annotation: Any, written: Any, style: Style) -> Dump | None:
    """Return a library's function for the results that ``result_checks.py`` finds usual; None if there is none."""
    all_parts = list(parts(annotation))
    if not all(_is_written_alike(part, style) for part in all_parts) or may_hide(annotation, written):
        return None
    if any(is_pydantic_model(part.type) for part in all_parts if part.form is Form.CLASS):
        return pydantic_writer(annotation, written, by_alias=style is Style.FASTAPI)
    return msgspec.json.encode


def _is_written_alike(part: Annotation, style: Style) -> bool:
    """Return whether both libraries write one level of an annotation as ``writers.py`` does."""
    match part.form:
        case Form.PLAIN | Form.LEAF:
            return part.type in _SCALARS or (part.type is dt.datetime and style is Style.FASTAPI)
        case Form.ENUM:
            return all(type(member.value) in (int, str) for member in part.type)
        case Form.LITERAL:
            return all(type(value) in (bool, int, str) for value in part.arguments)
        case Form.LIST | Form.RUN | Form.TUPLE:
            return part.type in (list, tuple)
        case Form.DICT:
            return part.type is dict and describe(part.arguments[0]).type is str
        case Form.UNION:
            return style is Style.FASTAPI or not union_tags(part.arguments)
        case Form.CLASS:
            return _has_usual_fields(part, style)
    return False


def _has_usual_fields(described: Annotation, style: Style) -> bool:
    """Return whether a class is a model or a plain dataclass whose JSON has just its fields, under their names."""
    layout = layout_of(described, style)
    is_plain_dataclass = dataclasses.is_dataclass(described.type) and layout.adapter is None
    if not is_plain_dataclass and not is_pydantic_model(described.type):
        return False
    if is_plain_dataclass and not _stores_just(described.type, list(layout.fields)):
        return False
    if layout.computed or extra_of(described) is not None:
        return False
    return all(
        field.key == name and not name.startswith("_") and field.field.argument is not None
        for name, field in layout.fields.items()
    )


def _stores_just(cls: Any, names: list[str]) -> bool:
    """Return whether msgspec finds just these attributes in the objects of a dataclass, with their visible values.

    It writes all that the class declares: also an ``InitVar``, a ``ClassVar``, and fields that are not sent. And it
    reads an object's ``__dict__`` directly, past a descriptor that may mask the value.
    """
    members = (inspect.getattr_static(cls, name, None) for name in names)
    has_descriptor = any(inspect.isdatadescriptor(it) and not inspect.ismemberdescriptor(it) for it in members)
    return list(cls.__dataclass_fields__) == names and not has_descriptor
