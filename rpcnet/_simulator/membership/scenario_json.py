"""Read and write scenarios, and other values that contain faults, as JSON.

A scenario file holds one object with the fields of :class:`Scenario`. A fault is an object
with its class under ``"kind"``, as in ``{"kind": "HostGone", "at": 5, "node": 3}``. Omitted fields have their defaults.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from functools import cache
from reprlib import repr as short
from typing import Any, Literal, TypeVar, get_args, get_origin

import attrs
from cattrs import Converter, transform_error
from cattrs.errors import BaseValidationError, ForbiddenExtraKeysError
from cattrs.strategies import configure_tagged_union

from rpcnet.errors import ConfigError

from .scenario import Fault, Latency, Requirement, Scenario

MAX_JSON_BYTES = 1 << 20

T = TypeVar("T")


class _WrongError(ValueError):
    """A value in a file is invalid; the message shows the value and the rule."""


def _number(value: Any, kind: type) -> Any:
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise _WrongError(f"{short(value)} is not a number")
    if kind is int and isinstance(value, float) and not value.is_integer():
        raise _WrongError(f"{value!r} is not a whole number")
    return kind(value)


def _flag(value: Any, _kind: type) -> bool:
    if not isinstance(value, bool):
        raise _WrongError(f"{short(value)} is not true or false")
    return value


def _text(value: Any, _kind: type) -> str:
    if not isinstance(value, str):
        raise _WrongError(f"{short(value)} is not a text")
    return value


def _is_choice(kind: Any) -> bool:
    return bool(get_origin(kind) == Literal)


def _word(value: Any, kind: Any) -> Any:
    if value not in get_args(kind):
        raise _WrongError(f"{short(value)} is not one of {', '.join(get_args(kind))}")
    return value


def _check_list(value: Any) -> None:
    if not isinstance(value, list):
        raise _WrongError(f"{short(value)} is not a list")


def _check_object(value: Any) -> None:
    if not isinstance(value, dict):
        raise _WrongError(f"{short(value)} is not an object")


def _fault_check(faults: Any) -> Callable[[Any], None]:
    kinds = tuple(kind.__name__ for kind in get_args(faults))

    def check(value: Any) -> None:
        _check_object(value)
        kind = value.get("kind")
        if kind not in kinds:
            said = f"{short(kind)} is not the kind of a fault" if "kind" in value else "it has no kind"
            raise _WrongError(f"{said}; there are {', '.join(kinds)}")

    return check


def _check_first(converter: Converter, kind: Any, check: Callable[[Any], None]) -> None:
    """Check values before they are converted to a type."""
    structure = converter.get_structure_hook(kind)

    def checked(value: Any, _kind: Any) -> Any:
        check(value)
        return structure(value, kind)

    converter.register_structure_hook_func(lambda asked: asked == kind, checked)


@cache
def converter_of(faults: Any) -> Converter:
    """Return a converter between values and JSON data, for faults from a union of classes."""
    converter = Converter(forbid_extra_keys=True, omit_if_default=True)
    converter.register_structure_hook(int, _number)
    converter.register_structure_hook(float, _number)
    converter.register_structure_hook(bool, _flag)
    converter.register_structure_hook(str, _text)
    converter.register_structure_hook_func(_is_choice, _word)
    _check_first(converter, tuple[int, ...], _check_list)
    configure_tagged_union(faults, converter, tag_name="kind")
    _check_first(converter, faults, _fault_check(faults))
    _check_first(converter, tuple[faults, ...], _check_list)
    _check_first(converter, Latency, _check_object)
    _check_first(converter, Requirement, _check_object)
    _check_first(converter, tuple[Requirement, ...], _check_list)
    return converter


def scenario_from_json(text: str | bytes) -> Scenario:
    """Read a scenario.

    Raises:
        ConfigError: the text is not valid JSON or not a valid scenario; the message says what and where, in one line.
    """
    return from_json(text, Scenario, converter_of(Fault), "scenario")


def from_json(text: str | bytes, kind: type[T], converter: Converter, what: str) -> T:
    """Read a value.

    Args:
        text: the JSON text.
        kind: the class of the value.
        converter: converts the JSON data.
        what: the name of the value in error messages.

    Raises:
        ConfigError: the text is not valid JSON or not such a value; the message says what and where, in one line.
    """
    if len(text) > MAX_JSON_BYTES:
        raise ConfigError(f"a {what} of {len(text)} bytes, at most {MAX_JSON_BYTES} are read")
    try:
        data = json.loads(text)
    except (ValueError, RecursionError) as error:
        raise ConfigError(f"not JSON: {error}") from None
    if not isinstance(data, dict):
        raise ConfigError(f"a {what} is a JSON object")
    try:
        return converter.structure(data, kind)
    except BaseValidationError as error:
        raise ConfigError("; ".join(map(_placed, transform_error(error, format_exception=_reason)))) from None


def _placed(reason: str) -> str:
    """Put the place before the problem, unless the place is the whole value."""
    what, _, path = reason.rpartition(" @ $")
    return f"{path.removeprefix('.')}: {what}" if path else what


def _reason(error: BaseException, _kind: object) -> str:
    match error:
        case KeyError():
            return "it is missing"
        case ForbiddenExtraKeysError():
            fields = ", ".join(field.name for field in attrs.fields(error.cl))
            return f"there is no field {', '.join(sorted(error.extra_fields))}; there are {fields}"
        case _:
            return str(error)


def scenario_to_json(scenario: Scenario) -> str:
    """Return a scenario as JSON; fields with default values are omitted."""
    return to_json(scenario, converter_of(Fault))


def to_json(value: object, converter: Converter) -> str:
    """Return a value as JSON; fields with default values are omitted."""
    return json.dumps(converter.unstructure(value), indent=2)
