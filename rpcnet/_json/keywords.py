"""Translates the metadata of an annotation into keywords of JSON Schema: descriptions, examples and constraints.

For example, ``Field(gt=0, description="The price")`` gives ``{"exclusiveMinimum": 0, "description": "The price"}``. One
item of metadata is called a *mark* here.
"""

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
"""The keyword of JSON Schema for each attribute with which a mark limits a number."""
_LENGTHS = {"string": "Length", "array": "Items", "object": "Properties"}
"""For each type of JSON Schema, the ending of its keywords for lengths, as in ``minItems`` and ``maxItems``."""


def _marks(metadata: Iterable[Any]) -> Iterator[Any]:
    """Yield the metadata of the known libraries, including what a ``Field`` or a ``Constraint`` contains."""
    for item in metadata:
        if isinstance(item, Constraint) or is_field_info(item):
            yield from _marks(item.metadata)
        if comes_from(item, "pydantic", "annotated_types", "msgspec"):
            yield item


def notes_of(metadata: Iterable[Any]) -> Schema:
    """Return the keywords that explain a value."""
    keywords: Schema = {}
    for mark in _marks(metadata):
        if isinstance(description := getattr(mark, "description", None), str):
            keywords["description"] = description
        if isinstance(examples := getattr(mark, "examples", None), list) and _is_json(examples):
            keywords["examples"] = examples
        if getattr(mark, "deprecated", None):
            keywords["deprecated"] = True
        for name in ("json_schema_extra", "extra_json_schema"):
            if isinstance(extra := getattr(mark, name, None), dict) and _is_json(extra):
                keywords |= extra
    return keywords


def constrained(schema: Schema, metadata: Iterable[Any]) -> Schema:
    """Return a schema with the constraints that apply to its type, or to each member of its union."""
    marks = list(_marks(metadata))
    if "anyOf" in schema and marks:
        return {**schema, "anyOf": [constrained(member, marks) for member in schema["anyOf"]]}
    result = dict(schema)
    kind = schema.get("type")
    is_numeric = kind in ("integer", "number", ["string", "number"])  # The last is the type of a Decimal.
    is_choice_or_encoded = "enum" in schema or "contentEncoding" in schema
    for mark in marks:
        if is_numeric:
            bounds = ((keyword, getattr(mark, name, None)) for name, keyword in _BOUNDS.items())
            result |= {keyword: _number(bound) for keyword, bound in bounds if _is_number(bound)}
        elif isinstance(kind, str) and kind in _LENGTHS and not is_choice_or_encoded:
            for limit in ("min", "max"):
                length = getattr(mark, f"{limit}_length", None)
                if length is not None:
                    result[limit + _LENGTHS[kind]] = length
            if kind == "string" and (pattern := getattr(mark, "pattern", None)) is not None:
                result["pattern"] = getattr(pattern, "pattern", pattern)  # A compiled pattern gives its text.
    return result


def _is_number(value: Any) -> bool:
    return type(value) is int or (isinstance(value, (float, decimal.Decimal)) and math.isfinite(value))


def _number(value: Any) -> int | float:
    return value if type(value) is int else float(value)


def _is_json(value: Any) -> bool:
    """Return whether a value from a mark consists only of data that JSON can hold."""
    if isinstance(value, dict):
        return all(type(key) is str and _is_json(inner) for key, inner in value.items())
    if isinstance(value, list):
        return all(map(_is_json, value))
    return value is None or type(value) in (bool, int, str) or (type(value) is float and math.isfinite(value))
