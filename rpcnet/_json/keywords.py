"""The keywords of JSON Schema for the metadata of an annotation: descriptions, examples and constraints."""

from __future__ import annotations

import decimal
import math
from collections.abc import Iterable, Iterator
from typing import Any

from rpcnet._types.constraints import Constraint, is_field_info

from .libraries import comes_from
from .schemas import Schema

_BOUNDS = {
    "gt": "exclusiveMinimum",
    "ge": "minimum",
    "lt": "exclusiveMaximum",
    "le": "maximum",
    "multiple_of": "multipleOf",
}
_LENGTHS = {"string": "Length", "array": "Items", "object": "Properties"}


def _marks(metadata: Iterable[Any]) -> Iterator[Any]:
    for one in metadata:
        if isinstance(one, Constraint) or is_field_info(one):
            yield from _marks(one.metadata)
        if comes_from(one, "pydantic", "annotated_types", "msgspec"):
            yield one


def notes_of(metadata: Iterable[Any]) -> Schema:
    """Return the keywords that explain a value."""
    found: Schema = {}
    for mark in _marks(metadata):
        if isinstance(description := getattr(mark, "description", None), str):
            found["description"] = description
        if isinstance(examples := getattr(mark, "examples", None), list) and _is_json(examples):
            found["examples"] = examples
        if getattr(mark, "deprecated", None):
            found["deprecated"] = True
        for name in ("json_schema_extra", "extra_json_schema"):
            if isinstance(extra := getattr(mark, name, None), dict) and _is_json(extra):
                found |= extra
    return found


def constrained(schema: Schema, metadata: Iterable[Any]) -> Schema:
    """Return a schema with the constraints that apply to its type, or to each member of its union."""
    marks = list(_marks(metadata))
    if "anyOf" in schema and marks:
        return {**schema, "anyOf": [constrained(member, marks) for member in schema["anyOf"]]}
    found = dict(schema)
    kind = schema.get("type")
    for mark in marks:
        if kind in ("integer", "number", ["string", "number"]):
            bounds = ((keyword, getattr(mark, name, None)) for name, keyword in _BOUNDS.items())
            found |= {keyword: _number(bound) for keyword, bound in bounds if _is_number(bound)}
        elif isinstance(kind, str) and kind in _LENGTHS and schema.keys().isdisjoint(("enum", "contentEncoding")):
            lengths = ((end, getattr(mark, f"{end}_length", None)) for end in ("min", "max"))
            found |= {end + _LENGTHS[kind]: length for end, length in lengths if length is not None}
            if kind == "string" and (pattern := getattr(mark, "pattern", None)) is not None:
                found["pattern"] = getattr(pattern, "pattern", pattern)
    return found


def _is_number(value: Any) -> bool:
    return type(value) is int or (isinstance(value, (float, decimal.Decimal)) and math.isfinite(value))


def _number(value: Any) -> int | float:
    return value if type(value) is int else float(value)


def _is_json(value: Any) -> bool:
    if isinstance(value, dict):
        return all(type(key) is str and _is_json(inner) for key, inner in value.items())
    if isinstance(value, list):
        return all(map(_is_json, value))
    return value is None or type(value) in (bool, int, str) or (type(value) is float and math.isfinite(value))
