"""The conversion of protobuf messages. ``custom_types.py`` imports it when an annotation first names such a class.

The rules of this file:

* Only protobuf's own code writes and reads the bytes and the JSON of a message.
* A message with a missing required field is invalid in both directions, although protobuf's parsers accept it.
* Everything that a call needs is imported here, because a request must not cause an import.
"""

from __future__ import annotations

import functools
from typing import Any

# protobuf would import descriptor_pb2 when its JSON code first meets a map.
from google.protobuf import descriptor_pb2, json_format  # noqa: F401

from .custom_types import CustomType, JsonForm, MessageType
from .protobuf_descriptors import has_own_json, json_schemas, may_lack_fields

_MAX_PROBLEM = 1000
"""How many characters of protobuf's explanation are shown. It may quote the input."""


def message_type(cls: Any) -> CustomType:
    """Return the conversion of a class that ``protoc`` has generated."""
    descriptor = cls.DESCRIPTOR
    # The check for required fields visits the whole message, so only the classes that need it pay for it.
    decode = functools.partial(_parse_and_check, cls) if may_lack_fields(descriptor) else cls.FromString
    message = MessageType(
        full_name=descriptor.full_name,
        json_to_bytes=functools.partial(_json_to_bytes, cls),
        json_schemas=functools.partial(json_schemas, descriptor),
        content=_content,
    )
    return CustomType(
        bytes,
        cls.SerializeToString,
        decode,
        json=JsonForm(Any, _to_json),
        copy=_copy,
        has_public_errors=True,
        library_name="google.protobuf.message.Message",
        message=message,
    )


def _parse_and_check(cls: Any, data: bytes) -> Any:
    return _with_required_fields(cls.FromString(data))


def _with_required_fields(message: Any) -> Any:
    if not message.IsInitialized():
        missing = ", ".join(message.FindInitializationErrors())
        raise ValueError(f"it is missing required fields: {missing[:_MAX_PROBLEM]}")
    return message


def _copy(message: Any) -> Any:
    copied = type(message)()
    copied.CopyFrom(message)
    return copied


def _content(message: Any) -> bytes:
    content: bytes = message.SerializePartialToString(deterministic=True)
    return content


def _to_json(message: Any) -> Any:
    descriptor = message.DESCRIPTOR
    try:
        return json_format.MessageToDict(message, descriptor_pool=descriptor.file.pool)
    except Exception as error:  # noqa: BLE001 - protobuf raises many kinds
        raise TypeError(f"the {descriptor.full_name} has no JSON: {_problem(error)}") from None


def _json_to_bytes(cls: Any, data: Any) -> bytes:
    descriptor = cls.DESCRIPTOR
    if type(data) is not dict and not has_own_json(descriptor):
        raise ValueError("it must be a JSON object")  # protobuf would take "" and [] for an empty message
    try:
        message = json_format.ParseDict(data, cls(), descriptor_pool=descriptor.file.pool)
    except MemoryError:
        raise
    except Exception as error:  # noqa: BLE001 - protobuf raises many kinds
        raise ValueError(_problem(error)) from None
    serialized: bytes = _with_required_fields(message).SerializeToString()
    return serialized


def _problem(error: Exception) -> str:
    """Return protobuf's explanation on one line."""
    return " ".join(str(error)[:_MAX_PROBLEM].split()) or type(error).__name__
