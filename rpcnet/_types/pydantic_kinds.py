"""Recognizes pydantic's classes by their attributes, without importing pydantic."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterable, Mapping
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


def aliases_of(infos: Iterable[Any]) -> frozenset[str]:
    """Return the aliases that some fields have in requests and in responses, given their ``FieldInfo`` objects."""
    return frozenset(key for info in infos for key in (info.serialization_alias, *alias_keys(info)) if key)


def alias_keys(info: Any) -> list[Any]:
    """Return the first key of each validation alias of a field, given its ``FieldInfo``; ``[None]`` if it has none."""
    # An `AliasChoices` has several aliases in `choices`, and an `AliasPath` has several keys in `path`.
    aliases = getattr(info.validation_alias, "choices", [info.validation_alias])
    return [getattr(alias, "path", [alias])[0] for alias in aliases]


def reject_repeated(aliases: frozenset[str], extra: Mapping[str, Any]) -> None:
    """Raise ``ValueError`` if an extra field has one of these aliases as its key.

    Such an extra field usually repeats the declared field. If that hides its value in JSON, the extra field would still
    show the value. An extra field that is None shows nothing, and is allowed.
    """
    if taken := [alias for alias in aliases.intersection(extra) if extra[alias] is not None]:
        raise ValueError(f"its extra field {min(taken)!r} is the alias of a field, and would not be hidden; remove it")
