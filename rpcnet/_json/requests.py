"""Converts the body or the query of an HTTP request to the arguments of a call, and its lines to the items of a stream.

This runs in the gateway, which only has the description of a method. Most values are converted by ``values.py``. The
node reads some parameters itself, with pydantic or protobuf; those are only skimmed here. Their text is passed on as
the client has sent it. It is only parsed if middleware needs the data, or if ``parsing.py`` has doubts about it.
"""

from __future__ import annotations

import codecs
from collections.abc import Iterable, Mapping
from typing import Any
from urllib.parse import parse_qsl

import attrs

from rpcnet._core.codec.bulky import Bulky
from rpcnet._core.schemas.schema import ABSENT, FieldSchema, MethodSchema, TypeSchema

from .arguments import convert_argument, in_order
from .descriptions import signature
from .gateway_codec import JsonText, Omitted
from .invalid import InvalidInput
from .parsing import TooDeep, can_pass_on, members_of, read_json, read_line
from .services import JsonMethod
from .values import Values

LONG_BYTES = 32 << 10
"""Longer JSON is converted in a thread, so that other requests go on."""
_MOST_SKIMMED_BYTES = 1 << 20
"""The same for JSON that is only passed on, which takes a twentieth of the time."""
_ALSO_TEXT = ("null", "NaN", "Infinity", "-Infinity")
"""In a query, these values are strings if the parameter accepts strings, although JSON would read them otherwise."""


def parse(data: bytes, max_depth: int) -> Any:
    """Parse JSON, which may start with a byte-order mark (RFC 8259, 8.1).

    Raises:
        InvalidInput: it is not valid JSON, or nests too deeply.
    """
    return read_json(_text_of(data), max_depth)


def _text_of(data: bytes) -> str:
    try:
        return data.removeprefix(codecs.BOM_UTF8).decode()
    except UnicodeDecodeError:
        raise InvalidInput("not valid JSON: it is not UTF-8") from None


class RequestReader:
    """Reads the requests for one method. All methods raise ``InvalidInput`` if a request does not match it.

    Args:
        method: the description of the method.
        values: converts the values of its types.
        described: the description of its JSON, which says which parameters the node reads itself (``as_json``).
        parses: whether those parameters must be data instead of a :class:`JsonText`, so that middleware can read them.
    """

    def __init__(self, method: MethodSchema, values: Values, described: JsonMethod, *, parses: bool) -> None:
        self._parses = parses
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

    def from_body(self, body: bytes, max_depth: int, *, may_block: bool = True) -> list[Any]:
        """Return the arguments in a JSON object; an empty body has none.

        Raises:
            Bulky: that would take long, and ``may_block`` is False.
        """
        data = self._members(body, max_depth, may_block=may_block) if body else {}
        convert = self._values.from_json
        method = self._shown
        arguments = {
            name: value if name in self._as_json else convert_argument(convert, value, name, method)
            for name, value in data.items()
        }
        return in_order(arguments, self._parameters, Omitted.OMITTED)

    def _members(self, body: bytes, max_depth: int, *, may_block: bool) -> dict[str, Any]:
        """Return the JSON of each argument by its name: as text if it can be passed on, and otherwise as data."""
        passes_on = self._as_json and not self._parses and (may_block or len(body) <= _MOST_SKIMMED_BYTES)
        texts = members_of(body, max_depth) if passes_on else None
        if texts is not None:
            texts = self._by_name(texts.items())
            bytes_to_convert = sum(len(text) for name, text in texts.items() if name not in self._as_json)
            if not may_block and bytes_to_convert > LONG_BYTES:
                raise Bulky
            return {
                name: JsonText(text) if name in self._as_json else read_json(text.decode())
                for name, text in texts.items()
            }
        if not may_block and len(body) > LONG_BYTES:
            raise Bulky
        data = parse(body, max_depth)
        if not isinstance(data, dict):
            raise InvalidInput("the body must be a JSON object with the arguments by name")
        return self._by_name(data.items()) if self._aliases else data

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
        if self._has_json_items and not self._parses and can_pass_on(line, max_depth):
            return JsonText(line)
        data = read_line(_text_of(line), max_depth)
        if self._has_json_items:
            return data
        return self._values.from_line(data, self._method.requests or TypeSchema("any"))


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
