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
    """The other ways in which a request may write an object of a class, besides with the names of its fields."""

    aliases: dict[str, str] = attrs.field(factory=dict)
    """The name of the field for each alias."""
    ignored: tuple[str, ...] = ()
    """The keys of computed fields. Responses have them, and a client must be able to send back what it got."""
    tag: tuple[str, str | int] | None = None
    """The key and the value with which msgspec names the class inside an object, such as ``("type", "Circle")``."""
    is_array: bool = False
    """Whether an object may be written as an array: the value of the tag, if there is one, and then the fields."""


@attrs.frozen
class JsonKey:
    """How the node finds the routing key of a method in JSON that it reads itself; see ``keys.py``."""

    paths: dict[str, list[list[str | int]]] = attrs.field(factory=dict)
    """Where else a field may be found (pydantic's ``AliasPath``), by its path, such as ``order.customer``."""
    encoding: str = "utf8"
    """How a string stands for a key of bytes: ``"utf8"``, ``"base64"`` or ``"hex"``."""


@attrs.frozen
class JsonMethod:
    """The JSON of one method. Its schemas are JSON Schema, and may refer to ``JsonService.schemas``."""

    parameters: dict[str, dict[str, Any]] = attrs.field(factory=dict)
    """The schema of each parameter, by name."""
    requests: dict[str, Any] = attrs.field(factory=dict)
    """The schema of an item in the stream of requests."""
    result: dict[str, Any] = attrs.field(factory=dict)
    """The schema of the result, or of an item in the stream of results."""
    errors: dict[str, dict[str, Any]] = attrs.field(factory=dict)
    """The schema of the fields of each declared error, by name."""
    aliases: dict[str, str] = attrs.field(factory=dict)
    """The name of the parameter for each alias."""
    as_json: tuple[str, ...] = ()
    """The parameters whose JSON the node reads itself, with pydantic or protobuf. The stream may be among them."""
    doc: str = ""
    key: JsonKey = attrs.field(factory=JsonKey)


@attrs.frozen
class JsonService:
    """The JSON of all methods of a service, and of the classes that they use."""

    methods: dict[str, JsonMethod] = attrs.field(factory=dict)
    classes: dict[str, JsonClass] = attrs.field(factory=dict)
    """The classes that have other ways to be written, by their names in the ordinary description of the service."""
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
        service: JsonService = _conversion().unpack(dict(data), None)
    except Mismatch as mismatch:
        raise Unreadable(f"the description of its JSON cannot be read: {mismatch.path}: {mismatch.problem}") from None
    return service


@functools.cache
def _conversion() -> Conversion:
    return Conversions(_MAX_DEPTH).of(JsonService)
