"""Checks of arguments and settings, for the whole package. An error names the argument, its value and the rule."""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Any, TypeGuard

import attrs

from rpcnet.errors import ConfigError


def is_number(value: object) -> TypeGuard[float]:
    """Return whether a value is an ``int`` or a ``float``; True and False do not count as numbers."""
    return isinstance(value, (int, float)) and not isinstance(value, bool)


def is_whole_number(value: object) -> TypeGuard[int]:
    """Return whether a value is an ``int``; True and False do not count as numbers."""
    return isinstance(value, int) and not isinstance(value, bool)


def is_between(value: object, low: float, high: float) -> TypeGuard[float]:
    """Return whether a value is a number in a range, including its ends; NaN is not."""
    return is_number(value) and low <= value <= high


def check_number(name: str, value: object, low: float, high: float = math.inf) -> None:
    """Check that a value is a number in a range.

    Raises:
        ConfigError: it is not.
    """
    if not is_between(value, low, high):
        raise ConfigError(f"{name} = {value!r}: must be a number {_range(low, high)}")


def check_whole(name: str, value: object, low: float, high: float = math.inf) -> None:
    """Check that a value is a whole number in a range.

    Raises:
        ConfigError: it is not.
    """
    if not is_whole_number(value) or not low <= value <= high:
        raise ConfigError(f"{name} = {value!r}: must be a whole number {_range(low, high)}")


def _range(low: float, high: float) -> str:
    return f"from {low:.16g}" if high == math.inf else f"from {low:.16g} to {high:.16g}"


def between(low: float, high: float) -> Any:
    """Return an attrs validator for a number in a range; for a whole number if the field is an ``int``."""

    def validate(instance: object, attribute: attrs.Attribute[Any], value: Any) -> None:
        check = check_whole if attribute.type in (int, "int") else check_number
        check(f"{type(instance).__name__}.{attribute.name}", value, low, high)

    return validate


def checked[T](name: str, value: T, kind: type) -> T:
    """Return a setting, after checking its type.

    Raises:
        ConfigError: it has another type.
    """
    if not isinstance(value, kind):
        rule = f"a list, as in {name}=[...]" if kind is Iterable else f"a {kind.__name__}"
        raise ConfigError(f"{name} = {value!r}: must be {rule}")
    return value


def flattened(arguments: Iterable[Any]) -> list[Any]:
    """Return the arguments of a function with ``*names``, with each collection among them replaced by its items."""
    items: list[Any] = []
    for argument in arguments:
        if isinstance(argument, Iterable) and not isinstance(argument, (str, bytes, type)):
            items.extend(argument)
        else:
            items.append(argument)
    return items


def policy_or_none[T](name: str, value: T | None, kind: type[T]) -> T | None:
    """Return an optional argument, after checking its type.

    Raises:
        ConfigError: it has another type.
    """
    if value is not None and not isinstance(value, kind):
        raise ConfigError(f"{name} = {value!r}: must be a {kind.__name__}")
    return value
