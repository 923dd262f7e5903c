"""Convert the JSON and the query of an HTTP request to the arguments of a call, and to the items of its stream."""

from __future__ import annotations

import codecs
from typing import Any
from urllib.parse import parse_qsl

from rpcnet._core.contracts.schema import MethodDescription, TypeDescription

from .arguments import convert_argument, in_order
from .invalid import InvalidInput
from .values import TooDeep, Values, read_json

_ALSO_TEXT = ("null", "NaN", "Infinity", "-Infinity")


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
    """Reads the requests for one method. All methods raise ``InvalidInput`` if a request does not match it."""

    def __init__(self, method: MethodDescription, values: Values) -> None:
        self._method = method
        self._values = values

    def from_body(self, body: bytes, max_depth: int) -> list[Any]:
        """Return the arguments in a JSON object; an empty body has none."""
        found = parse(body, max_depth) if body else {}
        if not isinstance(found, dict):
            raise InvalidInput("the body must be a JSON object with the arguments by name")
        convert, method = self._values.from_json, self._method
        given = {name: convert_argument(convert, value, name, method) for name, value in found.items()}
        return in_order(given, method.parameters)

    def from_query(self, query: bytes, max_depth: int) -> list[Any]:
        """Return the arguments in a query, without the stream."""
        try:
            pairs = parse_qsl(query.decode(), keep_blank_values=True, errors="strict")
        except ValueError:
            raise InvalidInput("the query is not UTF-8") from None

        def convert(text: str, kind: TypeDescription) -> Any:
            if _is_text(text, kind):
                return self._values.from_json(text, kind)  # even with quotes, which the command line would remove
            try:
                read_json(text, max_depth)
            except TooDeep:
                raise
            except InvalidInput:
                pass  # plain text, such as a date
            return self._values.from_text(text, kind)

        given: dict[str, Any] = {}
        for name, text in pairs:
            if name in given:
                raise InvalidInput("is given twice", f".{name}")
            given[name] = convert_argument(convert, text, name, self._method)
        return in_order(given, self._method.parameters)

    def from_line(self, line: bytes, max_depth: int) -> Any:
        """Return one item of the stream of requests."""
        return self._values.from_json(parse(line, max_depth), self._method.requests or TypeDescription("any"))


def _is_text(text: str, kind: TypeDescription) -> bool:
    """Return whether a value in a query is a string, although it may look like JSON of another type."""
    types = {member.exact_type for member in (kind.items if kind.type == "union" else (kind,))}
    return "str" in types and (types <= {"str", "none"} or text in _ALSO_TEXT)
