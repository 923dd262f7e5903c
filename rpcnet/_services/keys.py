"""Keys: the argument, or the field of one, by which calls of a method find their process.

The rules of this file:

* A key is text. It is the same for a Python object and for the plain data that it is sent as, so clients with and
  without the classes agree. Like a wire format, that text must never change.
* A rule may come from a server. So it is bounded, and reads only what the call sends anyway: no other attribute.
"""

from __future__ import annotations

import contextlib
import enum
import functools
import math
import uuid
from collections.abc import Mapping, Sequence
from typing import Any

import attrs

from rpcnet._types.annotations import class_fields, describe, fields_of, show, union_members, union_tags, wire_types
from rpcnet._types.arrays import python_number
from rpcnet._types.custom_types import is_message_type
from rpcnet._types.fields import Unsupported
from rpcnet._types.forms import Form
from rpcnet._types.pydantic_kinds import is_root_model
from rpcnet._util.checks import is_whole_number
from rpcnet.errors import ConfigError

DEFAULT_SPILL_OVER = 8
"""With this margin, the chance differences between workers with many keys move fewer than one call in a hundred."""
NEVER = 0
"""The threshold that stands for no spill-over, since JSON and frames have no infinity."""
MAX_SPILL_OVER = 0xFFFF
_MAX_POSITION = 0xFFFF
_MAX_STEPS = 8
_MAX_CHARS = 256
_UUID_BYTES = 16
_OMITTED = object()
_NONE = type(None)


@attrs.frozen
class KeyRule:
    """Where the calls of a method have their key."""

    position: int
    """The position of the parameter among the arguments that are sent."""
    path: tuple[str, ...]
    """The name of the parameter, and those of the fields that lead to the key."""
    defaults: tuple[str | None, ...]
    """For each name, the key of a call that omits it; None if such a call has no key."""
    spill_over: int
    """The threshold for calls to go to the next owner, or ``NEVER``."""

    def __attrs_post_init__(self) -> None:
        """Reject a rule that no declaration can have."""
        texts = [*self.path, *filter(None, self.defaults)]
        if not (
            0 < len(self.path) == len(self.defaults) <= _MAX_STEPS
            and max(map(len, texts)) <= _MAX_CHARS
            and 0 <= self.position <= _MAX_POSITION
            and 0 <= self.spill_over <= MAX_SPILL_OVER
        ):
            raise ValueError(f"a key has up to {_MAX_STEPS} names; they and its default, up to {_MAX_CHARS} characters")

    def __str__(self) -> str:
        """Return the key as it is declared."""
        return ".".join(self.path)

    def value_in(self, args: Sequence[object], kwargs: Mapping[str, object]) -> object:
        """Return the value that is the key of a call, given its arguments without a stream."""
        path = self.path
        step = 0
        value = args[self.position] if self.position < len(args) else kwargs.get(path[0], _OMITTED)
        for name in path[1:]:
            if value is _OMITTED:
                break
            value, step = _field(value, name), step + 1
        return self.defaults[step] if value is _OMITTED else value


def key_text(value: object) -> str | None:
    """Return the text of a key; None for None, and for a value that cannot be a key."""
    if type(value) is str:
        return value
    match value := python_number(value):
        case enum.Enum():
            return key_text(value.value)
        case str():
            return str.__str__(value)
        case int():
            with contextlib.suppress(ValueError):  # too many digits for Python, and for a node
                return str(int(value))
        case uuid.UUID():
            return key_text(value.bytes)
        case bytes() | bytearray() | memoryview():
            data = bytes(value)
            return str(uuid.UUID(bytes=data)) if len(data) == _UUID_BYTES else data.hex()  # as a UUID is sent
    return None


def _field(value: Any, name: str) -> object:
    if isinstance(value, dict):
        return value.get(name, _OMITTED)
    kind: type = type(value)
    return getattr(value, name, _OMITTED) if name in _sent_fields(kind) else None


@functools.lru_cache(maxsize=256)
def _sent_fields(cls: type) -> frozenset[str]:
    try:
        return frozenset(class_fields(cls) if describe(cls).form is Form.CLASS else ())
    except Unsupported:
        return frozenset()


def threshold_of(spill_over: object, where: str) -> int:
    """Return a setting for spill-over as it is announced and sent.

    Raises:
        ConfigError: it is out of range.
    """
    if spill_over == math.inf:
        return NEVER
    if not (is_whole_number(spill_over) and 1 <= spill_over <= MAX_SPILL_OVER):
        rule = f"must be a whole number from 1 to {MAX_SPILL_OVER}, or math.inf for never"
        raise ConfigError(f"{where}: spill_over = {spill_over!r}: {rule}")
    return int(spill_over)


def key_rule(key: object, threshold: int, parameters: Mapping[str, tuple[Any, Any]], where: str) -> KeyRule:
    """Read the declaration of a key.

    Args:
        key: what the author has written.
        threshold: for spill-over, from :func:`threshold_of`.
        parameters: the annotation and the default of each parameter that is not a stream, by name.
        where: the class and the method.

    Raises:
        ConfigError: it does not name a value that can be a key.
    """
    where = f"{where}: key = {key!r}"
    if not isinstance(key, str) or not all(name.isidentifier() for name in key.split(".")):
        raise ConfigError(f"{where}: must name a parameter, as in 'user', or a field of one, as in 'order.customer'")
    path = key.split(".")
    choices = parameters
    annotation = Any
    defaults: list[str | None] = []
    for step, name in enumerate(path):
        owner = ".".join(path[:step])
        if step:
            choices = _fields_in(annotation, f"{where}: {owner}")
        if name not in choices:
            missing = (
                f"{owner} has no field {name!r}" if step else f"there is no parameter {name!r} that is not a stream"
            )
            raise ConfigError(f"{where}: {missing}; choose from: {', '.join(choices) or 'nothing'}")
        annotation, default = choices[name]
        defaults.append(_default_key(default, path[step + 1 :]))
    if not _can_be_key(annotation):
        allowed = "a str, an int, bytes, a UUID, an enum or a Literal, and may be None"
        raise ConfigError(f"{where}: it is {show(annotation)}, but a key must be {allowed}")
    try:
        return KeyRule(list(parameters).index(path[0]), tuple(path), tuple(defaults), threshold)
    except ValueError as error:
        raise ConfigError(f"{where}: {error}") from None


def _default_key(default: object, fields: Sequence[str]) -> str | None:
    return key_text(functools.reduce(_field, fields, default))


def _members(annotation: Any) -> list[Any]:
    described = describe(annotation)
    return union_members(described.type) if described.form is Form.UNION else [annotation]


def _fields_in(annotation: Any, where: str) -> dict[str, tuple[Any, Any]]:
    """Return the annotation and the default of each field of a class, which may be optional."""
    first, *others = [one for one in map(describe, _members(annotation)) if one.type is not _NONE] or [describe(Any)]
    if is_message_type(first.type):
        raise ConfigError(f"{where} is a protobuf message, whose fields cannot be keys; add a parameter for the key")
    if others or first.form is not Form.CLASS or is_root_model(first.type):
        raise ConfigError(f"{where} is {show(annotation)}, which is not one class with fields")
    return {name: (field.annotation, field.default) for name, field in fields_of(first).items()}


def _can_be_key(annotation: Any) -> bool:
    members = _members(annotation)
    is_plain = all(
        one.form in (Form.PLAIN, Form.ENUM, Form.LITERAL) or one.type is uuid.UUID for one in map(describe, members)
    )
    sent = {kind for member in members for kind in wire_types(member)} - {_NONE} if is_plain else set()
    return bool(sent) and sent <= {str, int, bytes} and not union_tags(members)
