"""Reads the descriptor of a protobuf message, to find its required fields and to describe its JSON for OpenAPI.

A *descriptor* is protobuf's description of a class of messages: its name, its fields and their types.

The rules of this file:

* The JSON Schema of a message describes protobuf's canonical JSON mapping, as the module ``json_format`` writes it.
* A message has the same schema in results and in arguments. The schema shows the canonical names (``lowerCamelCase``)
  and values. It allows other properties too, because arguments may also use the names in the ``.proto`` file.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import msgspec
from google.protobuf.descriptor import FieldDescriptor

Schema = dict[str, Any]

_FLOAT: Schema = {"anyOf": [{"type": "number"}, {"type": "string", "enum": ["NaN", "Infinity", "-Infinity"]}]}
_BYTES: Schema = {"type": "string", "format": "byte", "contentEncoding": "base64"}
_SCALARS: dict[int, Schema] = {
    FieldDescriptor.CPPTYPE_BOOL: {"type": "boolean"},
    FieldDescriptor.CPPTYPE_STRING: {"type": "string"},
    FieldDescriptor.CPPTYPE_FLOAT: _FLOAT,
    FieldDescriptor.CPPTYPE_DOUBLE: _FLOAT,
    FieldDescriptor.CPPTYPE_INT32: {"type": "integer", "minimum": -(1 << 31), "maximum": (1 << 31) - 1},
    FieldDescriptor.CPPTYPE_UINT32: {"type": "integer", "minimum": 0, "maximum": (1 << 32) - 1},
    FieldDescriptor.CPPTYPE_INT64: {"type": "string", "pattern": "^-?[0-9]+$", "examples": ["0"]},
    FieldDescriptor.CPPTYPE_UINT64: {"type": "string", "pattern": "^[0-9]+$", "examples": ["0"]},
}
_WELL_KNOWN: dict[str, Schema] = {
    "google.protobuf.Any": {"type": "object", "properties": {"@type": {"type": "string"}}},
    "google.protobuf.Duration": {"type": "string", "pattern": r"^-?[0-9]+(\.[0-9]{1,9})?s$", "examples": ["1.5s"]},
    "google.protobuf.FieldMask": {"type": "string", "examples": ["name,price.units"]},
    "google.protobuf.ListValue": {"type": "array", "items": {}},
    "google.protobuf.Struct": {"type": "object", "additionalProperties": True},
    "google.protobuf.Timestamp": {"type": "string", "format": "date-time"},
    "google.protobuf.Value": {},
}
"""The schemas of the messages whose JSON is not an object with their fields, apart from those in ``_WRAPPERS``."""
_WRAPPERS = "google/protobuf/wrappers.proto"
"""The file of the messages whose JSON is the JSON of their only field, such as ``StringValue``."""


def has_own_json(descriptor: Any) -> bool:
    """Return whether the JSON of a message is something other than an object with its fields."""
    return descriptor.full_name in _WELL_KNOWN or descriptor.file.name == _WRAPPERS


def may_lack_fields(descriptor: Any) -> bool:
    """Return whether a message, or a message inside it, may have required fields."""
    waiting = [descriptor]
    seen = {descriptor.full_name}
    while waiting:
        message = waiting.pop()
        if message.extension_ranges:
            return True  # A module that is imported later may add an extension with required fields.
        for field in message.fields:
            if is_required(field):
                return True
            inner = field.message_type
            if inner is not None and inner.full_name not in seen:
                seen.add(inner.full_name)
                waiting.append(inner)
    return False


def is_required(field: Any) -> bool:
    """Return whether a field must be set."""
    # protobuf 6 has replaced `label` with properties.
    return bool(field.is_required if hasattr(field, "is_required") else field.label == field.LABEL_REQUIRED)


def is_repeated(field: Any) -> bool:
    """Return whether a field is a list or a map."""
    return bool(field.is_repeated if hasattr(field, "is_repeated") else field.label == field.LABEL_REPEATED)


class MessageSchemas(msgspec.Struct, frozen=True):
    """The result of :func:`json_schemas`."""

    root: Schema
    """The schema to use where the message occurs."""
    named: dict[str, Schema]
    """The schemas of the messages and enums that were not known yet, by their full names."""
    descriptors: dict[str, Any]
    """The descriptor for each of those names."""


def json_schemas(descriptor: Any, reference: Callable[[str], Schema], known: Mapping[Any, Schema]) -> MessageSchemas:
    """Return the JSON Schema of a message, and the schemas that it refers to.

    Args:
        descriptor: describes the message.
        reference: takes a full name, and returns a schema that refers to it.
        known: a reference for the descriptor of each message and enum that has a schema already. These are not
            described again, because the methods of a large service share most of their messages.
    """
    describer = _Describer(reference, known)
    root = describer.message(descriptor)
    describer.define_messages()
    return MessageSchemas(root, describer.named, describer.descriptors)


class _Describer:
    """Collects the schemas of messages and enums."""

    def __init__(self, reference: Callable[[str], Schema], known: Mapping[Any, Schema]) -> None:
        self._reference = reference
        self._known = known
        self._undefined: list[Any] = []
        """The descriptors of the messages that only have a placeholder in ``named`` so far."""
        self.named: dict[str, Schema] = {}
        self.descriptors: dict[str, Any] = {}

    def message(self, descriptor: Any) -> Schema:
        """Return the schema to use where a message occurs. That is usually a reference to an entry in ``named``."""
        name = descriptor.full_name
        if name in _WELL_KNOWN:
            return dict(_WELL_KNOWN[name])
        if descriptor.file.name == _WRAPPERS:
            return self._value(descriptor.fields_by_name["value"])
        if descriptor in self._known:
            return dict(self._known[descriptor])
        if name not in self.named:
            self.named[name] = {}  # a placeholder, for a message that contains itself
            self.descriptors[name] = descriptor
            self._undefined.append(descriptor)
        return self._reference(name)

    def define_messages(self) -> None:
        """Replace the placeholders by schemas. This is a loop, because recursion would overflow on a long chain."""
        while self._undefined:
            descriptor = self._undefined.pop()
            self.named[descriptor.full_name] = {
                "type": "object",
                "properties": {field.json_name: self._field(field) for field in descriptor.fields},
                "required": [field.json_name for field in descriptor.fields if is_required(field)],
            }

    def _field(self, field: Any) -> Schema:
        """Return the schema of a field, which may be a map, a list or a single value."""
        inner = field.message_type
        if inner is not None and inner.GetOptions().map_entry:  # A map is described as a list of such entries.
            return {"type": "object", "additionalProperties": self._value(inner.fields_by_name["value"]) or True}
        schema = self._value(field)
        if is_repeated(field):
            return {"type": "array", "items": schema}
        oneof = field.containing_oneof
        if oneof is not None and len(oneof.fields) > 1:
            names = ", ".join(member.json_name for member in oneof.fields)
            return schema | {"description": f"At most one of these fields may be set: {names}"}
        return schema

    def _value(self, field: Any) -> Schema:
        """Return the schema of a field's value, or of one of its values if the field is repeated."""
        if field.message_type is not None:
            return self.message(field.message_type)
        if field.enum_type is not None:
            return self._enum(field.enum_type)
        return dict(_BYTES if field.type == FieldDescriptor.TYPE_BYTES else _SCALARS[field.cpp_type])

    def _enum(self, descriptor: Any) -> Schema:
        if descriptor.full_name == "google.protobuf.NullValue":
            return {"type": "null"}
        if descriptor in self._known:
            return dict(self._known[descriptor])
        schema: Schema = {"type": "string", "enum": [value.name for value in descriptor.values]}
        if not descriptor.is_closed:
            schema = {"anyOf": [schema, {"type": "integer"}]}  # A value without a name is written as its number.
        self.named[descriptor.full_name] = schema
        self.descriptors[descriptor.full_name] = descriptor
        return self._reference(descriptor.full_name)
