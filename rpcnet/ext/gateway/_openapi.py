"""Describes the exposed methods in OpenAPI 3.1.

The rules of this file:

* A schema describes the JSON of ``_json/values.py``.
* A class has one schema for results, ``Service.Class``, and one for arguments, ``Service.Class-Input``. Only the second
  forbids unknown fields, so that a client keeps working when a result gets a new one.
* A description has neither docstrings nor constraints, so a request that matches its schema may still be rejected.
"""

from __future__ import annotations

import hashlib
import itertools
import re
from collections.abc import Iterable, Sequence
from typing import Any

from rpcnet._core.contracts.schema import (
    ABSENT,
    FieldDescription,
    MethodDescription,
    NamedDescription,
    TypeDescription,
    literal_value,
)
from rpcnet._json.descriptions import signature
from rpcnet._json.values import Values, plain

from ._errors import HTTP_STATUS, code_of, to_json_bytes
from ._requests import BYTES, JSON, JSON_LINES, request_type
from ._responses import EVENTS, response_type

Schema = dict[str, Any]

_FLOAT: Schema = {"anyOf": [{"type": "number"}, {"type": "string", "enum": ["NaN", "Infinity", "-Infinity"]}]}
_SCALARS: dict[str, Schema] = {
    "any": {},
    "none": {"type": "null"},
    "bool": {"type": "boolean"},
    "int": {"type": "integer"},
    "float": _FLOAT,
    "str": {"type": "string"},
    "bytes": {"type": "string", "format": "byte", "contentEncoding": "base64"},
    "date": {"type": "string", "format": "date"},
    "uuid": {"type": "string", "format": "uuid"},
    # The formats of JSON Schema require a time zone, and forbid signs and fractions in a duration.
    "datetime": {"type": "string", "description": "ISO 8601", "examples": ["2030-01-02T03:04:05+00:00"]},
    "time": {"type": "string", "description": "ISO 8601", "examples": ["03:04:05"]},
    "timedelta": {"type": "string", "description": "ISO 8601, in days and less", "examples": ["PT1H30M"]},
    "decimal": {"type": ["string", "number"], "examples": ["19.99"]},
}
_ERROR: Schema = {
    "type": "object",
    "required": ["code", "message"],
    "properties": {
        "code": {"type": "string", "enum": [code_of(status) for status in HTTP_STATUS]},
        "message": {"type": "string"},
        "details": {"type": "array", "items": {"type": "object"}},
    },
}
_TIMEOUT: Schema = {
    "name": "Connect-Timeout-Ms",
    "in": "header",
    "description": "The deadline of the call, in milliseconds from now.",
    "schema": {"type": "integer", "minimum": 1, "maximum": 9_999_999_999},
}


def openapi_document(
    methods: Iterable[MethodDescription], root_path: str, headers: Sequence[str], *, has_token: bool
) -> Schema:
    """Return the OpenAPI document. Its version is a hash, which changes when the methods do.

    Args:
        methods: the exposed methods.
        root_path: where the gateway is mounted.
        headers: the request headers that become metadata.
        has_token: whether requests need a bearer token.
    """
    schemas: dict[str, Schema] = {"Error": _ERROR}
    shared = [_TIMEOUT, *({"name": name, "in": "header", "schema": {"type": "string"}} for name in headers)]
    owners: dict[str, NamedDescription] = {}
    paths = {
        f"/{one.service}/{one.name}": {"post": _Operation(one, schemas, owners).describe(shared)} for one in methods
    }
    document: Schema = {
        "openapi": "3.1.0",
        "info": {
            "title": "rpcnet gateway",
            "version": hashlib.sha256(to_json_bytes([paths, schemas])).hexdigest()[:12],
        },
        "servers": [{"url": root_path or "/"}],
        "paths": paths,
        "components": {"schemas": schemas},
    }
    if has_token:
        document["components"]["securitySchemes"] = {"token": {"type": "http", "scheme": "bearer"}}
        document["security"] = [{"token": []}]
    return document


def _reference(name: str) -> Schema:
    return {"$ref": f"#/components/schemas/{name}"}


class _Operation:
    """Describes one method, and adds the classes and enums that it uses to ``schemas``."""

    def __init__(
        self, method: MethodDescription, schemas: dict[str, Schema], owners: dict[str, NamedDescription]
    ) -> None:
        self._method = method
        self._values = Values(method)
        self._schemas = schemas
        self._owners = owners
        """The class or enum that each name in ``schemas`` stands for."""

    def describe(self, shared: list[Schema]) -> Schema:
        method = self._method
        query = [] if method.requests is None else list(map(self._query_parameter, method.parameters))
        return {
            "operationId": f"{method.service}_{method.name}",
            "tags": [method.service],
            "summary": signature(method),
            "parameters": [*query, *shared],
            "requestBody": self._request(),
            "responses": {
                "200": self._response(),
                "default": {"description": "An error.", "content": {JSON: {"schema": self._error()}}},
            },
        }

    def _request(self) -> Schema:
        method = self._method
        if method.requests is None:
            return {"required": True, "content": {JSON: {"schema": self._arguments()}}}
        if request_type(method) == BYTES:
            return {"content": {BYTES: {"schema": {"type": "string", "format": "binary"}}}}
        items = {"x-itemSchema": self._type(method.requests, is_input=True)}
        return {"description": "One JSON value per line.", "content": {JSON_LINES: items}}

    def _response(self) -> Schema:
        content_type = response_type(self._method)
        if content_type == BYTES:
            return {"description": "The bytes.", "content": {BYTES: {"schema": {"type": "string", "format": "binary"}}}}
        result = self._type(self._method.result, is_input=False)
        if content_type == JSON:
            return {"description": "The result.", "content": {JSON: {"schema": result}}}
        text = "One server-sent event per result, with JSON as its data. The last event is called end or error."
        return {"description": text, "content": {EVENTS: {"x-itemSchema": result}}}

    def _error(self) -> Schema:
        details = [
            {
                "type": "object",
                "required": ["type", "value", "debug"],
                "properties": {
                    "type": {"const": f"{self._method.service}.{name}"},
                    "value": {"type": "string"},
                    "debug": {"type": "object", "properties": self._error_fields(error.fields)},
                },
            }
            for name, error in self._method.errors.items()
        ]
        if not details:
            return _reference("Error")
        return {"allOf": [_reference("Error"), {"properties": {"details": {"items": {"anyOf": details}}}}]}

    def _error_fields(self, fields: Iterable[FieldDescription]) -> Schema:
        schemas = ((field, self._type(field.type, is_input=False)) for field in fields)
        return {field.name: one if field.required else {"anyOf": [one, _SCALARS["none"]]} for field, one in schemas}

    def _query_parameter(self, field: FieldDescription) -> Schema:
        schema = self._field(field, is_input=True)
        is_plain = field.type.type == "enum" or (field.type.exact_type in _SCALARS and field.type.type != "any")
        form = {"schema": schema} if is_plain else {"content": {JSON: {"schema": schema}}}
        return {"name": field.name, "in": "query", "required": field.required, **form}

    def _arguments(self) -> Schema:
        """Return the schema of the body. An argument without a known default is needed if a later one is given."""
        schema = self._object(self._method.parameters, is_input=True)
        needed: list[str] = []
        for field in self._method.parameters:
            if needed and field.required:
                schema["required"] = list(dict.fromkeys([*schema["required"], *needed]))
            elif needed:
                schema.setdefault("dependentRequired", {})[field.name] = list(needed)
            if not field.required and field.default is ABSENT:
                needed.append(field.name)
        return schema

    def _object(self, fields: Sequence[FieldDescription], *, is_input: bool) -> Schema:
        schema: Schema = {
            "type": "object",
            "properties": {field.name: self._field(field, is_input=is_input) for field in fields},
            "required": [field.name for field in fields if field.required],
        }
        return {**schema, "additionalProperties": False} if is_input else schema

    def _field(self, field: FieldDescription, *, is_input: bool) -> Schema:
        schema = self._type(field.type, is_input=is_input)
        if field.default is ABSENT:
            return schema
        return {**schema, "default": self._values.to_json(field.default, field.type)}

    def _type(self, kind: TypeDescription, *, is_input: bool) -> Schema:
        items = [self._type(item, is_input=is_input) for item in kind.items]
        match kind.exact_type:
            case "list" | "set":
                return {"type": "array", "items": items[0]}
            case "tuple":
                return _tuple(items)
            case "dict":
                keys = {"propertyNames": {"pattern": "^-?(0|[1-9][0-9]*)$"}} if kind.items[0].type == "int" else {}
                return {"type": "object", "additionalProperties": items[1], **keys}
            case "union":
                tags = kind.tags or [""] * len(items)
                members = zip(tags, items, strict=True)
                return {"anyOf": [_tuple([{"const": tag}, item]) if tag else item for tag, item in members]}
            case "literal":
                return {"enum": [plain(literal_value(value)) for value in kind.values]}
            case "class" | "enum":
                return _reference(self._named(kind.name, is_input=is_input and kind.type == "class"))
            case "array":
                return self._array(kind)
            case word:
                return _SCALARS[word]

    def _named(self, name: str, *, is_input: bool) -> str:
        """Add the schema of a class or an enum, and return its name there."""
        named = self._method.definitions[name]
        wanted = key = re.sub(r"[^A-Za-z0-9_.-]", "_", f"{self._method.service}.{name}{'-Input' * is_input}")
        numbers = itertools.count(2)
        while self._owners.setdefault(key, named) != named:  # during an upgrade, a class may have several versions
            key = f"{wanted}-{next(numbers)}"
        if key not in self._schemas:
            self._schemas[key] = {}  # a placeholder, for a class that contains itself
            self._schemas[key] = {"title": name, **self._definition(named, is_input=is_input)}
        return key

    def _definition(self, named: NamedDescription, *, is_input: bool) -> Schema:
        if named.kind == "class":
            return self._object(named.fields, is_input=is_input)
        if named.kind == "enum":
            return {"enum": list(dict.fromkeys(named.values.values()))}
        flags = ", ".join(f"{name} = {value}" for name, value in named.values.items())
        return {"type": "integer", "description": f"A sum of flags: {flags}"}

    def _array(self, kind: TypeDescription) -> Schema:
        kinds = {element.rstrip("0123456789") for element in kind.elements}
        if kinds and kinds <= {"int", "uint", "float"}:
            word = "float" if "float" in kinds else "int"
        else:
            word = "bool" if kinds == {"bool"} else "any"
        schema = _SCALARS[word]
        if kind.shape is None:
            name = f"array-of-{word}"
            self._schemas[name] = {"anyOf": [{"type": "array", "items": _reference(name)}, schema]}
            return _reference(name)
        for size in reversed(kind.shape):
            schema = {
                "type": "array",
                "items": schema,
                **({} if size is None else {"minItems": size, "maxItems": size}),
            }
        return schema


def _tuple(items: list[Schema]) -> Schema:
    return {
        "type": "array",
        "minItems": len(items),
        "maxItems": len(items),
        **({"prefixItems": items} if items else {}),
    }
