"""Validators for settings: errors name the setting, its value and the rule."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, TypeGuard, TypeVar

import attrs

from rpcnet.errors import ConfigError

T = TypeVar("T")


def is_number(value: object) -> TypeGuard[float]:
    """Return whether a value is an ``int`` or a ``float``; True and False do not count as numbers."""
    return isinstance(value, (int, float)) and not isinstance(value, bool)


def is_whole_number(value: object) -> TypeGuard[int]:
    """Return whether a value is an ``int``; True and False do not count as numbers."""
    return isinstance(value, int) and not isinstance(value, bool)


def between(low: float, high: float) -> Any:
    """Return an attrs validator for a number in a range; for a whole number if the field is an ``int``."""

    def check(instance: object, attribute: attrs.Attribute[Any], value: Any) -> None:
        is_whole = attribute.type in (int, "int")
        if not (is_whole_number if is_whole else is_number)(value) or not low <= value <= high:
            owner, number = type(instance).__name__, "whole number" if is_whole else "number"
            raise ConfigError(f"{owner}.{attribute.name} = {value!r}: must be a {number} from {low} to {high}")

    return check


def checked(name: str, value: T, kind: type) -> T:
    """Return a setting, after checking its type.

    Raises:
        ConfigError: it has another type.
    """
    if not isinstance(value, kind):
        rule = f"a list, as in {name}=[...]" if kind is Iterable else f"a {kind.__name__}"
        raise ConfigError(f"{name} = {value!r}: must be {rule}")
    return value


def policy_or_none(name: str, value: T | None, kind: type[T]) -> T | None:
    """Return an optional argument, after checking its type.

    Raises:
        ConfigError: it has another type.
    """
    if value is not None and not isinstance(value, kind):
        raise ConfigError(f"{name} = {value!r}: must be a {kind.__name__}")
    return value
