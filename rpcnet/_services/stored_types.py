"""Which annotations the key and the value of a method with ``@stored`` may have."""

from __future__ import annotations

import uuid
from collections.abc import Callable, Iterable
from typing import Any

import attrs

from rpcnet._types.annotations import describe, union_members
from rpcnet._types.forms import Form
from rpcnet._types.frozen_dicts import FrozenDict

from .keys import key_text

_MUTABLE_FORMS = (Form.LIST, Form.BUFFER, Form.ARRAY)


def key_reader(annotation: Any) -> Callable[[str], Any] | None:
    """Return the inverse of ``key_text`` for a type, which raises ``ValueError``; None if the type cannot be a key."""
    described = describe(annotation)
    if described.form is Form.ENUM:
        return _choice_reader(described.type.__members__.values())
    if described.form is Form.LITERAL:
        return _choice_reader(described.arguments)
    readers: dict[Any, Callable[[str], Any]] = {str: str, int: int, uuid.UUID: uuid.UUID, bytes: _read_bytes}
    return readers.get(described.type) if described.form in (Form.PLAIN, Form.LEAF) else None


def _read_bytes(text: str) -> bytes:
    return bytes.fromhex(text.replace("-", ""))  # 16 bytes have the text of a UUID.


def _choice_reader(choices: Iterable[object]) -> Callable[[str], Any]:
    by_text = {key_text(choice): choice for choice in choices}

    def read(text: str) -> Any:
        if text not in by_text:
            raise ValueError("it is not one of the annotated values")
        return by_text[text]

    return read


def can_change_in_place(annotation: Any) -> bool:
    """Return whether a block can change each value of a type without assigning to its own variable."""
    described = describe(annotation)
    cls = described.type
    if described.form is Form.UNION:
        return all(map(can_change_in_place, union_members(cls)))
    if described.form in (Form.SET, Form.DICT):
        return cls not in (frozenset, FrozenDict)
    if described.form in (Form.CLASS, Form.CUSTOM):
        return not _is_frozen(cls)
    return described.form in _MUTABLE_FORMS


def _is_frozen(cls: Any) -> bool:
    return bool(
        issubclass(cls, (tuple, str, bytes, int, float, frozenset, FrozenDict))
        or (attrs.has(cls) and attrs.inspect(cls).is_frozen)
        or getattr(getattr(cls, "__dataclass_params__", None), "frozen", False)
        or getattr(getattr(cls, "__struct_config__", None), "frozen", False)  # msgspec
        or getattr(cls, "model_config", {}).get("frozen")  # pydantic
    )
