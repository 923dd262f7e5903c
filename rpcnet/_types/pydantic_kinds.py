"""Recognizes pydantic's classes by their attributes, without importing pydantic."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any


def has_validator(cls: Any) -> bool:
    """Return whether a class has pydantic's fields, schema, validator and serializer, even if only by inheritance.

    That is true for every model and pydantic dataclass, whether or not the application has written validators for it.
    """
    return hasattr(cls, "__pydantic_validator__") and hasattr(cls, "__pydantic_fields__")


def is_pydantic_model(cls: Any) -> bool:
    """Return whether a class derives from ``BaseModel``."""
    return hasattr(cls, "__pydantic_generic_metadata__")


def is_root_model(cls: type) -> bool:
    """Return whether a class is a ``RootModel``, which is sent as its only field."""
    return getattr(cls, "__pydantic_root_model__", False)


def is_pydantic_dataclass(cls: type) -> bool:
    """Return whether a class is a dataclass whose constructor pydantic has generated."""
    owner = next(base for base in cls.__mro__ if "__init__" in vars(base))
    return dataclasses.is_dataclass(cls) and "__pydantic_validator__" in vars(owner)


def config_of(cls: Any) -> Any:
    """Return pydantic's settings for a model, a dataclass or a typed dict; empty if it has none."""
    return cls.model_config if is_pydantic_model(cls) else getattr(cls, "__pydantic_config__", {})


def has_deprecated_fields(cls: Any) -> bool:
    """Return whether a model has deprecated fields.

    Such a field warns when it is read, and cannot be set, so callers must use the object's ``__dict__`` instead.
    """
    return is_pydantic_model(cls) and any(info.deprecated is not None for info in cls.model_fields.values())


def field_reader(cls: Any) -> Callable[..., Any]:
    """Return a function like ``getattr`` for the fields of a class, which does not warn about deprecated ones."""
    if has_deprecated_fields(cls):
        return lambda value, *name_and_default: vars(value).get(*name_and_default)
    return getattr
