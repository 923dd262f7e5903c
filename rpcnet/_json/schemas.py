"""The building blocks of the JSON Schemas in a gateway's OpenAPI document, and the merging of named schemas.

The rules of this file:

* A class has one schema for results, ``Class``, and one for arguments, ``Class-Input``. Only the second may forbid
  unknown fields, so that a client keeps working when a result gets a new field.
* Only the schema of an object may refer to itself. Clients are generated from these schemas, and TypeScript allows no
  other cycle in the generated types.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, cast

from rpcnet._core.schemas.scalar_types import SCALARS
from rpcnet._core.schemas.schema import TypeSchema

from .styles import Style
from .values import plain

Schema = dict[str, Any]

REFERENCES = "#/components/schemas/"
INPUT = "-Input"
_DIMENSIONS = 4
"""How many dimensions are described for an array without a declared shape. Deeper levels may be anything."""
_FLOAT_OR_TEXT: Schema = {"anyOf": [{"type": "number"}, {"type": "string", "enum": ["NaN", "Infinity", "-Infinity"]}]}
_TYPES = {type(None): "null", bool: "boolean", int: "integer", float: "number", str: "string"}


def scalar_schema(kind: TypeSchema, style: Style) -> Schema:
    """Return the schema of an array of numbers, or of a type that has no parts."""
    if kind.exact_type == "array":
        return _array(kind, style)
    is_float_or_text = kind.type == "float" and style is Style.RPCNET
    return dict(_FLOAT_OR_TEXT if is_float_or_text else SCALARS[kind.exact_type].json_schema)


def _array(kind: TypeSchema, style: Style) -> Schema:
    """Return the schema of an array as nested lists."""
    kinds = {element.rstrip("0123456789") for element in kind.elements}  # "float32" becomes "float".
    if kinds and kinds <= {"int", "uint", "float"}:
        element_type = "float" if "float" in kinds else "int"
    else:
        element_type = "bool" if kinds == {"bool"} else "any"
    element = scalar_schema(TypeSchema(element_type), style)
    if kind.shape is None:
        # Each level is an element or a list of the next level. A schema may not refer to itself, so they are spelt out.
        # The loop builds from the inside out, and begins with the empty schema, which allows anything.
        schema: Schema = {}
        if element:  # Otherwise anything is allowed anyway.
            for _ in range(_DIMENSIONS + 1):
                schema = {"anyOf": [{"type": "array", "items": schema}, *element.get("anyOf", [element])]}
        return schema
    schema = element
    for size in reversed(kind.shape):
        limits = {} if size is None else {"minItems": size, "maxItems": size}
        schema = {"type": "array", "items": schema, **limits}
    return schema


def choice_schema(values: Iterable[Any]) -> Schema:
    """Return the schema of a literal or an enum."""
    # Remove repetitions. The type is part of the key, because True and 1 are equal in Python, but not in JSON.
    choices = [value for _, value in dict.fromkeys((type(value), value) for value in map(plain, values))]
    types = {_TYPES[type(value)] for value in choices}
    if len(types) == 1:
        # A single choice is not written as "const", on which openapi-python-client fails in a union.
        return {"type": types.pop(), "enum": choices}
    # Values of several types get one schema for each type.
    by_type = ([value for value in choices if _TYPES[type(value)] == name] for name in sorted(types))
    return {"anyOf": list(map(choice_schema, by_type))}


def flag_schema(values: Mapping[str, Any]) -> Schema:
    """Return the schema of an enum whose values can be combined."""
    flags = ", ".join(f"{name} = {value}" for name, value in values.items())
    return {"type": "integer", "description": f"A sum of flags: {flags}"}


def tuple_schema(items: Sequence[Schema]) -> Schema:
    """Return the schema of an array with one element of each schema."""
    schema = {"type": "array", "minItems": len(items), "maxItems": len(items)}
    return {**schema, "prefixItems": list(items)} if items else {**schema, "items": {}}


def dict_schema(values: Schema, *, has_int_keys: bool) -> Schema:
    """Return the schema of a dict. JSON keys are strings, so int keys are described as strings of digits."""
    keys = {"propertyNames": {"pattern": "^-?(0|[1-9][0-9]*)$"}} if has_int_keys else {}
    return {"type": "object", "additionalProperties": values or True, **keys}


def union_schema(members: Sequence[Schema], tags: Sequence[str | None], style: Style, *, is_input: bool) -> Schema:
    """Return the schema of a union, given the name that each member is sent with, if any."""
    if style is Style.FASTAPI or not any(tags):
        return {"anyOf": list(members)}
    named = {tag: member for tag, member in zip(tags, members, strict=True) if tag}
    others = [member for tag, member in zip(tags, members, strict=True) if not tag]
    pairs = [tuple_schema([choice_schema([tag]), member]) for tag, member in named.items()]
    if is_input:
        # Each [name, value] is an array. Given a union of arrays, openapi-python-client treats every value as the first
        # member. So the schema has a single array, of any of the names and any of the values. "allOf" keeps the exact
        # pairs for tools that validate.
        pairs = [tuple_schema([choice_schema(named), {"anyOf": list(named.values())}]) | {"allOf": [{"anyOf": pairs}]}]
    return {"anyOf": [*pairs, *others]}


def object_schema(properties: Mapping[str, Schema], required: Iterable[str], *, is_input: bool) -> Schema:
    """Return the schema of an object."""
    schema: Schema = {"type": "object", "properties": dict(properties), "required": list(required)}
    return {**schema, "additionalProperties": False} if is_input else schema


def reference(name: str) -> Schema:
    """Return a schema that refers to a named one."""
    return {"$ref": REFERENCES + name}


def key_of(name: str) -> str:
    """Return a name with only the characters that OpenAPI allows."""
    return re.sub(r"[^A-Za-z0-9_.-]", "_", name)


def adopt(
    target: dict[str, Schema],
    source: Mapping[str, Schema],
    root: Schema,
    name_of: Callable[[str], str],
    copied: dict[str, str] | None = None,
) -> Schema:
    """Copy the named schemas that a schema refers to, and return the schema with references to the copies.

    Args:
        target: gets the copies. If it has a different schema under a name, the copy gets a number, as in ``Item-2``.
        source: the named schemas.
        root: the schema with the references.
        name_of: returns the wanted name of a copy, given the name of the original.
        copied: the name of the copy for each schema of ``source`` that earlier calls have copied. These schemas are not
            visited again, and the new copies are added.
    """
    if copied is None:
        copied = {}
    # Find all named schemas that the root needs. `numbers` has the suffix of each copy's name; 1 means none.
    numbers = dict[str, int]()
    waiting = list(_references(root))
    while waiting:
        if (name := waiting.pop()) not in numbers and name in source and name not in copied:
            numbers[name] = 1
            waiting += _references(source[name])
    # Renaming one schema changes the schemas that refer to it, so repeat until no name clashes.
    while True:
        keys = {name: name_of(name) + (f"-{number}" if number > 1 else "") for name, number in numbers.items()}
        keys |= copied
        copies = {name: _renamed(source[name], keys) for name in numbers}
        taken = dict(target)
        # `setdefault` adds a copy under a free name. An equal schema under that name is no clash.
        clashes = [name for name, copy in copies.items() if taken.setdefault(keys[name], copy) != copy]
        if not clashes:
            target.update(taken)
            copied.update(keys)
            return cast(Schema, _renamed(root, keys))
        for name in clashes:
            numbers[name] += 1


def _references(schema: Any) -> Iterator[str]:
    """Yield the names of the schemas that a schema refers to."""
    # Any string counts, and not only "$ref", because the mapping of a discriminator has references too.
    if isinstance(schema, str) and schema.startswith(REFERENCES):
        yield schema.removeprefix(REFERENCES)
    elif isinstance(schema, (dict, list)):
        for inner in schema.values() if isinstance(schema, dict) else schema:
            yield from _references(inner)


def _renamed(schema: Any, keys: Mapping[str, str]) -> Any:
    """Return a copy of a schema whose references use new names. ``keys`` has the new name for each old name."""
    if isinstance(schema, dict):
        return {key: _renamed(inner, keys) for key, inner in schema.items()}
    if isinstance(schema, list):
        return [_renamed(inner, keys) for inner in schema]
    name = schema.removeprefix(REFERENCES) if isinstance(schema, str) and schema.startswith(REFERENCES) else ""
    return REFERENCES + keys[name] if name in keys else schema
