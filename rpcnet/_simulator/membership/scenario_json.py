"""Reads and writes a ``Scenario``, or a ``FaultSchedule`` of ``rpcnet.testing``, as JSON.

A file holds one object with the fields of the class. Omitted fields have their defaults. A fault is an object with the
name of its class under ``"kind"``, as in ``{"kind": "HostGone", "at": 5, "node": 3}``.

The annotations of the attrs classes drive the conversion. In this file, a parameter ``kind`` is such an annotation, for
example ``tuple[Fault, ...]``. The only unions among these annotations are unions of the classes of faults.

Users write these files by hand, so reading does not stop at the first mistake. It collects all mistakes in the list
``problems``, each with its ``place``, a path such as ``faults[0].at``.
"""

from __future__ import annotations

import json
from functools import cache
from reprlib import repr as short
from types import UnionType
from typing import Any, Literal, get_args, get_origin, get_type_hints

import attrs

from rpcnet._util.checks import is_number
from rpcnet.errors import ConfigError

from .scenario import Scenario

MAX_JSON_BYTES = 1 << 20


def scenario_from_json(text: str | bytes) -> Scenario:
    """Read a scenario.

    Raises:
        ConfigError: the text is not valid JSON or not a valid scenario; the message says what and where, in one line.
    """
    return from_json(text, Scenario, "scenario")


def scenario_to_json(scenario: Scenario) -> str:
    """Return a scenario as JSON; fields with default values are omitted."""
    return to_json(scenario)


def from_json[T](text: str | bytes, kind: type[T], what: str) -> T:
    """Read a value.

    Args:
        text: the JSON text.
        kind: the class of the value.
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
    problems: list[str] = []
    value: T = _read(data, kind, "", problems)
    if problems:
        raise ConfigError("; ".join(problems))
    return value


def to_json(value: object) -> str:
    """Return a value as JSON; fields with default values are omitted."""
    return json.dumps(_written(value, type(value)), indent=2)


@cache
def _types_of(cls: type) -> dict[str, Any]:
    """Return the type of each field of an attrs class. Annotations that are still strings are evaluated."""
    hints = get_type_hints(cls) if any(isinstance(field.type, str) for field in attrs.fields(cls)) else {}
    return {field.name: hints.get(field.name, field.type) for field in attrs.fields(cls)}


# --- writing


def _written(value: Any, kind: Any) -> Any:
    """Convert a value with this annotation to plain data for JSON."""
    if get_origin(kind) is tuple:
        return [_written(item, get_args(kind)[0]) for item in value]
    if isinstance(kind, UnionType):
        return {**_written(value, type(value)), "kind": type(value).__name__}
    if not attrs.has(kind):
        return value
    return {
        field.name: _written(getattr(value, field.name), _types_of(kind)[field.name])
        for field in attrs.fields(kind)
        if getattr(value, field.name) != _default(field)
    }


def _default(field: attrs.Attribute[Any]) -> object:
    """Return the default value of a field; ``attrs.NOTHING`` if it has none."""
    factory = getattr(field.default, "factory", None)
    return field.default if factory is None else factory()


# --- reading


def _read(data: Any, kind: Any, place: str, problems: list[str]) -> Any:
    """Convert plain data to a value with this annotation.

    If the data is invalid, the reasons are added to ``problems``, and the result must not be used. The functions below
    raise ``ConfigError`` for a mistake, and this function, which knows the place, turns that into a problem.
    """
    try:
        if get_origin(kind) is tuple:
            _expect(data, list, "a list")
            return tuple(_read(item, get_args(kind)[0], f"{place}[{at}]", problems) for at, item in enumerate(data))
        if isinstance(kind, UnionType):
            return _read_fault(data, kind, place, problems)
        if attrs.has(kind):
            return _read_object(data, kind, place, problems)
        return _read_scalar(data, kind)
    except (ConfigError, OverflowError) as error:
        problems.append(f"{place}: {error}" if place else str(error))
        return None


def _read_fault(data: Any, faults: UnionType, place: str, problems: list[str]) -> Any:
    """Read an object whose key ``"kind"`` names one of the classes of a union."""
    _expect(data, dict, "an object")
    name = data.get("kind")
    kind = next((kind for kind in get_args(faults) if kind.__name__ == name), None)
    if kind is None:
        problem = f"{short(name)} is not the kind of a fault" if "kind" in data else "it has no kind"
        raise ConfigError(f"{problem}; there are {', '.join(kind.__name__ for kind in get_args(faults))}")
    return _read_object({key: value for key, value in data.items() if key != "kind"}, kind, place, problems)


def _read_object(data: Any, cls: type, place: str, problems: list[str]) -> Any:
    """Read an instance of an attrs class; return None if one of its fields has a problem."""
    _expect(data, dict, "an object")
    types = _types_of(cls)
    n_problems_before = len(problems)
    values = {}
    for field in attrs.fields(cls):
        field_place = f"{place}.{field.name}".removeprefix(".")
        if field.name in data:
            values[field.name] = _read(data[field.name], types[field.name], field_place, problems)
        elif field.default is attrs.NOTHING:
            problems.append(f"{field_place}: it is missing")
    if unknown := sorted(data.keys() - types.keys()):
        raise ConfigError(f"there is no field {', '.join(unknown)}; there are {', '.join(types)}")
    # The class checks its values too, and may raise `ConfigError`, which `_read` reports.
    return cls(**values) if len(problems) == n_problems_before else None


def _read_scalar(data: Any, kind: Any) -> Any:
    """Read a literal, a truth value, a string or a number."""
    if get_origin(kind) is Literal:
        if data not in get_args(kind):
            raise ConfigError(f"{short(data)} is not one of {', '.join(get_args(kind))}")
    elif kind in (bool, str):
        _expect(data, kind, "true or false" if kind is bool else "a string")
    elif not is_number(data):
        raise ConfigError(f"{short(data)} is not a number")
    elif kind is int and data % 1 != 0:
        raise ConfigError(f"{data!r} is not a whole number")
    else:
        return kind(data)  # The annotation decides between int and float, so 5 may become 5.0.
    return data


def _expect(data: object, kind: type, name: str) -> None:
    """Raise ``ConfigError`` unless the data has a type. ``name`` describes that type in the message."""
    if not isinstance(data, kind):
        raise ConfigError(f"{short(data)} is not {name}")
