"""Converts the JSON and the ``key=value`` texts of ``rpcnet call`` to the arguments of a call. A gateway uses it too.

Arguments are sent by position, without the stream. Omitted trailing arguments are not sent, so that the node's own
defaults apply. An argument that is omitted before a given one leaves a *gap*, which is filled with the default from the
node's description. That does not work for a default with objects: the node would take its fields for raw input, and
run the code of their classes a second time.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from rpcnet._core.schemas.schema import ABSENT, FieldSchema, MethodSchema, TypeSchema
from rpcnet._core.schemas.wire_forms import show

from .descriptions import signature
from .invalid import InvalidInput
from .values import Values, read_json


def arguments(method: MethodSchema, values: Values, words: Sequence[str], data: str | None = None) -> list[Any]:
    """Return the arguments of a call, ready to be sent.

    Args:
        method: the method to call.
        values: converts values of its types.
        words: ``key=value`` texts.
        data: JSON text: an object with arguments by name, or an array with arguments by position.

    Raises:
        InvalidInput: they do not match the method; the message names method and parameter.
    """
    try:
        given = {} if data is None else _from_data(data, values, method)
        _add_words(given, words, values, method)
        return in_order(given, method.parameters)
    except InvalidInput as invalid:
        raise InvalidInput(f"{method.full_name}: {invalid}") from None


def _add_words(given: dict[str, Any], words: Sequence[str], values: Values, method: MethodSchema) -> None:
    """Convert ``key=value`` texts, and add them to the arguments that are already ``given``."""
    for word in words:
        name, equals, text = word.partition("=")
        if not equals:
            raise InvalidInput(f"{word!r}: write key=value")
        if name in given:
            raise InvalidInput("is given twice", f".{name}")
        given[name] = _typed_argument(values.from_text, text, name, method)


def _from_data(data: str, values: Values, method: MethodSchema) -> dict[str, Any]:
    """Return the converted arguments in a JSON text, by name."""
    parsed = read_json(data)
    if isinstance(parsed, list):
        if len(parsed) > len(method.parameters):
            raise InvalidInput(f"takes {len(method.parameters)} arguments, got {len(parsed)}")
        parsed = {field.name: value for field, value in zip(method.parameters, parsed, strict=False)}
    if not isinstance(parsed, dict):
        raise InvalidInput("the data must be an object by name, or an array by position")
    return {name: _typed_argument(values.from_json, value, name, method) for name, value in parsed.items()}


def _typed_argument(convert: Any, value: Any, name: str, method: MethodSchema) -> Any:
    """Convert an argument from the command line, which cannot be the stream."""
    if method.requests is not None and name == method.requests_name:
        raise InvalidInput("is a stream: it comes from standard input, a JSON value per line", f".{name}")
    return convert_argument(convert, value, name, method)


def convert_argument(convert: Callable[[Any, TypeSchema], Any], value: Any, name: str, method: MethodSchema) -> Any:
    """Convert the value of one parameter with ``Values.from_json`` or ``Values.from_text``.

    Raises:
        InvalidInput: there is no such parameter, or the value does not match it.
    """
    for parameter in method.parameters:
        if parameter.name == name:
            break
    else:
        raise InvalidInput(f"the method has no parameter {name!r}; it is {signature(method)}")
    try:
        return convert(value, parameter.type)
    except InvalidInput as invalid:
        raise invalid.inside(f".{name}") from None


def has_named_type(kind: TypeSchema) -> bool:
    """Return whether a type contains a class or an enum."""
    return kind.type in ("class", "enum") or any(map(has_named_type, kind.items))


def _has_class(kind: TypeSchema) -> bool:
    return kind.type == "class" or any(map(_has_class, kind.items))


def _can_send_default(parameter: FieldSchema) -> bool:
    """Return whether a parameter's description has a default that means the same as raw input."""
    if parameter.default is ABSENT:
        return False
    return parameter.default in (None, [], {}) or not _has_class(parameter.type)


def in_order(given: dict[str, Any], parameters: Sequence[FieldSchema], gap: Any = ABSENT) -> list[Any]:
    """Return arguments in the order of the parameters, without omitted trailing ones.

    Args:
        given: the arguments by name.
        parameters: the parameters of the method.
        gap: the marker to send for an omitted argument whose default only the node knows; ``ABSENT`` if the node does
            not understand such a marker.

    Raises:
        InvalidInput: an argument is missing; the message names it.
    """
    if len(given) == len(parameters):
        return [given[parameter.name] for parameter in parameters]
    last = max((number for number, parameter in enumerate(parameters) if parameter.name in given), default=-1)
    ordered: list[Any] = []
    for number, parameter in enumerate(parameters):
        if parameter.name in given:
            ordered.append(given[parameter.name])
        elif parameter.required:
            raise InvalidInput(f"is missing: {show(parameter.type)}", f".{parameter.name}")
        elif number >= last:
            continue  # An omitted trailing argument is not sent. The remaining branches fill a gap.
        elif _can_send_default(parameter):
            ordered.append(parameter.default)
        elif gap is not ABSENT:
            ordered.append(gap)
        else:
            raise InvalidInput("must be given too: its default is known to the node alone", f".{parameter.name}")
    return ordered
