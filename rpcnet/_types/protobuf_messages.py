"""Converts protobuf messages to bytes and to JSON, and back.

``custom_types.py`` imports this file when an annotation first names a class of messages, so protobuf stays optional.

The rules of this file:

* Only protobuf's own code writes and reads the bytes and the JSON of a message.
* A message with a missing required field is invalid in both directions, although protobuf's parsers accept it.
* Everything that a call needs is imported here, because a request must not cause an import.

A pydantic model needs ``arbitrary_types_allowed=True`` for a field with a message. A message of betterproto that has a
``oneof`` or a nested message raises ``ConfigError`` until it is registered, because its fields do not show which of
them are set.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from typing import Any

# protobuf would import descriptor_pb2 when its JSON code first meets a map.
from google.protobuf import descriptor_pb2, json_format  # noqa: F401

from .protobuf_descriptors import MessageSchemas, Schema, has_own_json, json_schemas, may_lack_fields

_MAX_PROBLEM = 1000
"""How many characters of protobuf's explanation are shown. It may quote the input."""

# protobuf reads the JSON of a Timestamp with strptime, which imports a module when it is first used.
time.strptime("2030", "%Y")


class MessageType:
    """Converts the messages of a class that ``protoc`` has generated."""

    def __init__(self, cls: Any) -> None:
        self._cls = cls
        self._descriptor = cls.DESCRIPTOR
        self.full_name: str = cls.DESCRIPTOR.full_name
        """The name in its ``.proto`` file, with the package."""
        self.serialize: Callable[[Any], bytes] = cls.SerializeToString
        self.parse: Callable[[bytes], Any] = cls.FromString
        if may_lack_fields(self._descriptor):
            # The check visits the whole message, so only the classes that need it pay for it.
            self.parse = lambda data: _with_required_fields(cls.FromString(data))

    def copy(self, message: Any) -> Any:
        """Return a message that shares nothing with its original."""
        copied = self._cls()
        copied.CopyFrom(message)
        return copied

    def content(self, message: Any) -> bytes:
        """Return bytes that are equal for equal messages, even if they have maps, NaN or missing fields."""
        content: bytes = message.SerializePartialToString(deterministic=True)
        return content

    def to_json(self, message: Any) -> Any:
        """Return the JSON data of a message.

        Raises:
            TypeError: it has none, for example because it has an ``Any`` of an unknown type.
        """
        try:
            return json_format.MessageToDict(message, descriptor_pool=self._descriptor.file.pool)
        except MemoryError:
            raise
        except Exception as error:  # noqa: BLE001 - protobuf raises many kinds
            raise TypeError(f"the {self.full_name} has no JSON: {_problem(error)}") from None

    def json_to_bytes(self, data: Any) -> bytes:
        """Serialize the message that JSON data stands for.

        Raises:
            ValueError: the data is not a valid message.
        """
        if type(data) is not dict and not has_own_json(self._descriptor):
            raise ValueError("it must be a JSON object")  # protobuf would take "" and [] for an empty message
        try:
            message = json_format.ParseDict(data, self._cls(), descriptor_pool=self._descriptor.file.pool)
        except MemoryError:
            raise
        except Exception as error:  # noqa: BLE001 - protobuf raises many kinds
            raise ValueError(_problem(error)) from None
        return self.serialize(_with_required_fields(message))

    def json_schemas(self, reference: Callable[[str], Schema], known: Mapping[Any, Schema]) -> MessageSchemas:
        """Return the JSON Schema of the class, and the schemas that it refers to; see ``protobuf_descriptors.py``."""
        return json_schemas(self._descriptor, reference, known)


def _with_required_fields(message: Any) -> Any:
    """Return a message, or raise ``ValueError`` if it lacks a required field."""
    if not message.IsInitialized():
        missing = ", ".join(message.FindInitializationErrors())
        raise ValueError(f"it is missing required fields: {missing[:_MAX_PROBLEM]}")
    return message


def _problem(error: Exception) -> str:
    """Return protobuf's explanation on one line."""
    return " ".join(str(error)[:_MAX_PROBLEM].split()) or type(error).__name__
