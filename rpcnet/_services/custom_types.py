"""The classes that the application converts itself; ``register_type`` in ``registration.py`` adds them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import attrs


@attrs.frozen
class CustomType:
    """How the objects of a class become values of a supported type, and back."""

    sent_as: Any
    """The annotation of these values."""
    encode: Callable[[Any], Any]
    decode: Callable[[Any], Any]


CUSTOM_TYPES: dict[Any, CustomType] = {}
"""By class. An entry never changes, because contracts and codecs are cached."""


def custom_type_of(value: object) -> CustomType | None:
    """Return the conversion for an object of a registered class or of a subclass; None for other objects."""
    return next(filter(None, map(CUSTOM_TYPES.get, type(value).__mro__)), None) if CUSTOM_TYPES else None
