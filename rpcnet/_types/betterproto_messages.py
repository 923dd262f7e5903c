"""Recognizes the messages of betterproto, which are dataclasses, but have more state than their fields.

A message also knows which member of a ``oneof`` is set, and whether a nested message is present. If it is sent field by
field, like any other dataclass, the receiver sets all its fields. So ``Delete(id=7)`` arrives as the last member of its
``oneof``, and an absent message arrives as present.

The rules of this file:

* The application may register such a class, although rpcnet could send it as a dataclass.
* An unregistered class is refused if it could lose its meaning. Any other class is sent as a dataclass.
* betterproto is never imported here.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Any

from rpcnet.errors import ConfigError

from .fields import Field

_LIBRARIES = ("betterproto", "betterproto2")


def is_betterproto_message(annotation: Any) -> bool:
    """Return whether an annotation is a class of messages of betterproto, or of its successor betterproto2."""
    bases = annotation.__mro__ if isinstance(annotation, type) else ()
    return any(base.__name__ == "Message" and base.__module__ in _LIBRARIES for base in bases)


def reject_lost_presence(cls: type, fields: Mapping[str, Field], where: str) -> None:
    """Raise ``ConfigError`` if a class of messages would change its meaning as a dataclass with these fields."""
    if any(_has_hidden_presence(field, fields) for field in dataclasses.fields(cls)):
        name = cls.__name__
        raise ConfigError(
            f"{where}: the fields of the betterproto message {name} do not show which member of a oneof is set, or "
            "whether a nested message is absent. Before the services are declared, call "
            f"rpcnet.register_type({name}, sent_as=bytes, encode=bytes, decode={name}.FromString)"
        )


def _has_hidden_presence(field: dataclasses.Field[Any], fields: Mapping[str, Field]) -> bool:
    """Return whether the value of a field does not show if the field is set."""
    metadata = field.metadata.get("betterproto")
    if metadata is None or field.name not in fields:
        return False
    if getattr(metadata, "optional", False):  # Newer versions use None for such a field if it is not set.
        return False
    is_in_oneof = metadata.group is not None
    return is_in_oneof or is_betterproto_message(fields[field.name].annotation)
