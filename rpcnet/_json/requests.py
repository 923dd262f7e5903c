"""Converts the body or the query of an HTTP request to the arguments of a call, and its lines to the items of a stream.

This runs in the gateway, which only has the description of a method. Most values are converted by ``values.py``. The
node reads some parameters itself, with pydantic or protobuf; those are only parsed here, and stay JSON data.
"""

from __future__ import annotations

import codecs
from collections.abc import Iterable, Mapping
from typing import Any
from urllib.parse import parse_qsl

import attrs

from rpcnet._core.schemas.schema import ABSENT, FieldSchema, MethodSchema, TypeSchema

from .arguments import convert_argument, in_order
from .descriptions import signature
from .gateway_codec import Omitted
from .invalid import InvalidInput
from .services import JsonMethod
from .values import TooDeep, Values, read_json

_ALSO_TEXT = ("null", "NaN", "Infinity", "-Infinity")
"""In a query, these values are strings if the parameter accepts strings, although JSON would read them otherwise."""


def parse(data: bytes, max_depth: int) -> Any:
    """Parse JSON, which may start with a byte-order mark (RFC 8259, 8.1).

    Raises:
        InvalidInput: it is not valid JSON, or nests too deeply.
    """
    try:
        return read_json(data.removeprefix(codecs.BOM_UTF8).decode(), max_depth)
    except UnicodeDecodeError:
        raise InvalidInput("not valid JSON: it is not UTF-8") from None


class RequestReader:
    """Reads the requests for one method. All methods raise ``InvalidInput`` if a request does not match it.

    Args:
        method: the description of the method.
        values: converts the values of its types.
        described: the description of its JSON, which says which parameters the node reads itself (``as_json``).
    """

    def __init__(self, method: MethodSchema, values: Values, described: JsonMethod) -> None:
        self._method = method
        self._values = values
        self._aliases = described.aliases
        self._as_json = {parameter.name for parameter in method.parameters if parameter.name in described.as_json}
        """The names of the parameters that the node reads itself."""
        # A default in the description is not JSON data, so it cannot replace an argument that stays JSON.
        self._parameters = [
            attrs.evolve(parameter, default=ABSENT) if parameter.name in self._as_json else parameter
            for parameter in method.parameters
        ]
        self._json_in_query = {parameter.name for parameter in method.parameters if is_json_in_query(parameter.type)}
        self._has_json_items = method.requests_name in described.as_json
        shown = (_as_shown(parameter, described.parameters[parameter.name]) for parameter in method.parameters)
        self._shown = attrs.evolve(method, parameters=tuple(shown))
        """The method as error messages show it: with only the defaults that OpenAPI shows. Others may be secret."""
        self.signature = signature(self._shown)
        """The signature of that method, as text."""

    def from_body(self, body: bytes, max_depth: int) -> list[Any]:
        """Return the arguments in a JSON object; an empty body has none."""
        data = parse(body, max_depth) if body else {}
        if not isinstance(data, dict):
            raise InvalidInput("the body must be a JSON object with the arguments by name")
        if self._aliases:
            data = self._by_name(data.items())
        convert = self._values.from_json
        method = self._shown
        arguments = {
            name: value if name in self._as_json else convert_argument(convert, value, name, method)
            for name, value in data.items()
        }
        return in_order(arguments, self._parameters, Omitted.OMITTED)

    def _by_name(self, pairs: Iterable[tuple[str, Any]]) -> dict[str, Any]:
        """Return values by the names of their parameters, given keys that may be aliases. No name may occur twice."""
        by_name: dict[str, Any] = {}
        for key, value in pairs:
            name = self._aliases.get(key, key)
            if name in by_name:
                raise InvalidInput("is given twice", f".{name}")
            by_name[name] = value
        return by_name

    def from_query(self, query: bytes, max_depth: int) -> list[Any]:
        """Return the arguments in a query, without the stream."""
        try:
            pairs = parse_qsl(query.decode(), keep_blank_values=True, errors="strict")
        except ValueError:
            raise InvalidInput("the query is not UTF-8") from None

        def convert(text: str, kind: TypeSchema) -> Any:
            if _is_text(text, kind):
                return self._values.from_json(text, kind)  # Quotes stay in the string; `from_text` would remove them.
            try:
                read_json(text, max_depth)  # This only applies the limit of depth, which `from_text` does not know.
            except TooDeep:
                raise
            except InvalidInput:
                pass  # plain text, such as a date
            return self._values.from_text(text, kind)

        def argument(name: str, text: str) -> Any:
            if name in self._as_json:  # A scalar stays text, because pydantic reads numbers from text too.
                return parse(text.encode(), max_depth) if name in self._json_in_query else text
            return convert_argument(convert, text, name, self._shown)

        arguments = {name: argument(name, text) for name, text in self._by_name(pairs).items()}
        return in_order(arguments, self._parameters, Omitted.OMITTED)

    def from_line(self, line: bytes, max_depth: int) -> Any:
        """Return one item of the stream of requests."""
        data = parse(line, max_depth)
        if self._has_json_items:
            return data
        return self._values.from_json(data, self._method.requests or TypeSchema("any"))


def _as_shown(parameter: FieldSchema, schema: Mapping[str, Any]) -> FieldSchema:
    """Return a parameter with the default from its JSON Schema, which has none if the default may be secret."""
    return attrs.evolve(parameter, default=schema.get("default", ABSENT))


def is_json_in_query(kind: TypeSchema) -> bool:
    """Return whether the values of a type are JSON in a query, rather than plain text."""
    if kind.type == "union":
        return any(map(is_json_in_query, kind.items))
    # Containers have `items`, and protobuf messages have a `message`. Some newer types are described as `str`, and only
    # `exact_type` tells them apart.
    return bool(kind.items or kind.message) or kind.exact_type in ("any", "class", "tuple", "array")


def _is_text(text: str, kind: TypeSchema) -> bool:
    """Return whether a value in a query is a string, although it may look like JSON of another type."""
    types = {member.exact_type for member in (kind.items if kind.type == "union" else (kind,))}
    return "str" in types and (types <= {"str", "none"} or text in _ALSO_TEXT)
