"""The classes that the application converts itself; ``register_type`` in ``registration.py`` adds them."""

from __future__ import annotations

import typing
from collections.abc import Callable
from typing import Any

import attrs

from .constraints import with_constraints


@attrs.frozen
class CustomType:
    """How the objects of a class become values of a supported type, and back."""

    sent_as: Any
    """The annotation of these values."""
    encode: Callable[[Any], Any]
    decode: Callable[[Any], Any]
    is_secret: bool = False
    """Whether its values must not appear in schemas and error messages."""


CUSTOM_TYPES: dict[Any, CustomType] = {}
"""By class. An entry never changes, because contracts and codecs are cached."""


def sent_as(annotation: Any) -> Any | None:
    """Return the annotation that a registered class, or pydantic's ``Secret[T]``, is sent as; None for others."""
    cls = typing.get_origin(annotation) or annotation
    if not isinstance(cls, type):
        return None
    if any((base.__module__, base.__name__) == ("pydantic.types", "Secret") for base in cls.__mro__):
        if cls not in CUSTOM_TYPES:
            CUSTOM_TYPES.setdefault(cls, _secret(cls))
        return next(iter(typing.get_args(annotation)), CUSTOM_TYPES[cls].sent_as)
    custom = CUSTOM_TYPES.get(cls)
    return None if custom is None else custom.sent_as or type(None)


def _secret(cls: type) -> CustomType:
    bases = getattr(cls, "__orig_bases__", ())  # as in `class Salary(Secret[PositiveFloat])`
    content = next((one for base in bases for one in typing.get_args(base)), Any)
    content = Any if isinstance(content, typing.TypeVar) else content
    checked = with_constraints(content, cls.__name__, converts=False, default=attrs.NOTHING)
    return CustomType(checked or content, lambda secret: secret.get_secret_value(), cls, is_secret=True)


def custom_type_of(value: object) -> CustomType | None:
    """Return the conversion for an object of a registered class or of a subclass; None for other objects."""
    return next(filter(None, map(CUSTOM_TYPES.get, type(value).__mro__)), None) if CUSTOM_TYPES else None
