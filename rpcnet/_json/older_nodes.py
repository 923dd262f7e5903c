"""Describes the JSON of a method for OpenAPI, from its ordinary description alone.

A gateway needs this for older nodes. Newer nodes describe their JSON themselves, with ``describing.py``.
"""

from __future__ import annotations

from collections.abc import Sequence

from rpcnet._core.schemas.schema import ABSENT, FieldSchema, MethodSchema, TypeSchema, literal_value

from .schemas import (
    INPUT,
    Schema,
    choice_schema,
    dict_schema,
    flag_schema,
    key_of,
    object_schema,
    reference,
    scalar_schema,
    tuple_schema,
    union_schema,
)
from .services import JsonMethod, JsonService
from .styles import Style
from .values import Values


def json_service_of(method: MethodSchema, style: Style) -> JsonService:
    """Return a service that has only this method. It has neither docstrings nor constraints, and hides nothing."""
    describer = _Describer(method, style)
    errors = {name: describer.fields(error.fields, is_input=False) for name, error in method.errors.items()}
    for name, error in method.errors.items():
        for field in error.fields:
            if not field.required:  # an error has None for a field that was not sent
                properties = errors[name]["properties"]
                properties[field.name] = {"anyOf": [properties[field.name], {"type": "null"}]}
    described = JsonMethod(
        describer.fields(method.parameters, is_input=True)["properties"],
        {} if method.requests is None else describer.type(method.requests, is_input=True),
        describer.type(method.result, is_input=False),
        errors,
    )
    return JsonService({method.name: described}, schemas=describer.schemas)


class _Describer:
    """Turns the types of one method into JSON Schemas, and collects the schemas of its classes and enums."""

    def __init__(self, method: MethodSchema, style: Style) -> None:
        self._method = method
        self._style = style
        self._values = Values(method, has_bare_unions=style is Style.FASTAPI)
        self._keys: dict[tuple[str, bool], str] = {}
        """The key in ``schemas`` of each class and enum, by its name and ``is_input``."""
        self.schemas: dict[str, Schema] = {}

    def fields(self, fields: Sequence[FieldSchema], *, is_input: bool) -> Schema:
        """Return the schema of an object with these fields or parameters."""
        properties = {field.name: self.type(field.type, is_input=is_input) for field in fields}
        for field in fields:
            if field.default is not ABSENT:
                properties[field.name]["default"] = self._values.to_json(field.default, field.type)
        return object_schema(properties, [field.name for field in fields if field.required], is_input=is_input)

    def type(self, kind: TypeSchema, *, is_input: bool) -> Schema:
        items = [self.type(item, is_input=is_input) for item in kind.items]
        match kind.type:
            case "list" | "set":
                return {"type": "array", "items": items[0]}
            case "tuple":
                return tuple_schema(items)
            case "dict":
                return dict_schema(items[1], has_int_keys=kind.items[0].type == "int")
            case "union":
                return union_schema(items, kind.tags or [None] * len(items), self._style, is_input=is_input)
            case "literal":
                return choice_schema(map(literal_value, kind.values))
            case "class" | "enum":
                return self._named(kind.name, is_input=is_input and kind.type == "class")
        return scalar_schema(kind, self._style)

    def _named(self, name: str, *, is_input: bool) -> Schema:
        """Return a reference to the schema of a class or an enum, which is added to ``schemas`` on first use."""
        if (name, is_input) not in self._keys:
            key = key_of(name) + (INPUT if is_input else "")
            while key in self.schemas:
                key += "_"
            self._keys[name, is_input] = key
            self.schemas[key] = {}  # a placeholder, for a class that contains itself
            named = self._method.definitions[name]
            if named.kind == "class":
                self.schemas[key] = self.fields(named.fields, is_input=is_input)
            elif named.kind == "flag":
                self.schemas[key] = flag_schema(named.values)
            else:
                self.schemas[key] = choice_schema(named.values.values())
        return reference(self._keys[name, is_input])
