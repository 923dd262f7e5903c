"""What a node tells a gateway about the JSON of a service, in addition to its ordinary description."""

from __future__ import annotations

import functools
from collections.abc import Mapping
from typing import Any

import attrs

from rpcnet._core.codec.conversion import Conversions
from rpcnet._core.codec.scalars import Conversion, Mismatch

from .descriptions import Unreadable

_MAX_DEPTH = 64


@attrs.frozen
class JsonClass:
    """How requests may write a class, besides as an object with the names of its fields."""

    aliases: dict[str, str] = attrs.field(factory=dict)
    """The names of fields, by their other names."""
    ignored: tuple[str, ...] = ()
    """The keys that responses have besides the fields, so that a client may send back what it got."""
    tag: tuple[str, str | int] | None = None
    """A key and its value, which tell the class from others."""
    is_array: bool = False
    """Whether the tag and the fields may be an array."""


@attrs.frozen
class JsonMethod:
    """A method. Its schemas are JSON Schema, and refer to those of the service."""

    parameters: dict[str, dict[str, Any]] = attrs.field(factory=dict)
    """The schema of each parameter, by name."""
    requests: dict[str, Any] = attrs.field(factory=dict)
    """The schema of an item in the stream of requests."""
    result: dict[str, Any] = attrs.field(factory=dict)
    """The schema of the result, or of an item in the stream of results."""
    errors: dict[str, dict[str, Any]] = attrs.field(factory=dict)
    """The schema of the fields of each declared error, by name."""
    aliases: dict[str, str] = attrs.field(factory=dict)
    """The names of parameters, by their other names."""
    as_json: tuple[str, ...] = ()
    """The parameters whose JSON the node reads itself, including the stream."""
    doc: str = ""


@attrs.frozen
class JsonService:
    """A service."""

    methods: dict[str, JsonMethod] = attrs.field(factory=dict)
    classes: dict[str, JsonClass] = attrs.field(factory=dict)
    """By their names in the ordinary description of the service."""
    schemas: dict[str, dict[str, Any]] = attrs.field(factory=dict)
    """The schemas of classes and enums, by the names that references use."""
    doc: str = ""


def write_json_service(service: JsonService) -> dict[str, Any]:
    """Return a service as plain data."""
    data: dict[str, Any] = _conversion().pack(service)
    return data


def read_json_service(data: Mapping[str, Any]) -> JsonService:
    """Return the service that a node describes.

    Raises:
        Unreadable: it is not such a description.
    """
    try:
        found: JsonService = _conversion().unpack(dict(data), None)
    except Mismatch as mismatch:
        raise Unreadable(f"the description of its JSON cannot be read: {mismatch.path}: {mismatch.problem}") from None
    return found


@functools.cache
def _conversion() -> Conversion:
    return Conversions(_MAX_DEPTH).of(JsonService)
