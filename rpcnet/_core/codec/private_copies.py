"""Copies of values that are sent later than they were handed over, because middleware or another task comes first.

The rules of this file:

* A copy shares nothing mutable that is sent with its original, and has the same classes. See ``copies.py``.
* Whatever is not known to be data stays as it is: middleware may convert it, or the codec reports it. So do objects
  with a finalizer, which would run twice.
* The event loop cannot copy a bulky value, so it copies only its outer parts.
"""

from __future__ import annotations

import copy
import enum
import math
from collections import deque
from collections.abc import Callable, Mapping
from typing import Any

from rpcnet._types.annotations import COLLECTIONS
from rpcnet._types.arrays import is_array
from rpcnet._types.custom_types import CustomType, custom_type_of
from rpcnet._types.models import is_model

from .buffer_copies import LONG_BUFFER, own_copy, shared_copy
from .bulky import BULKY_ELEMENTS, Bulky, paced
from .copies import IMMUTABLE, are_immutable, difference, layout_of
from .ownership import ownership

_CONTAINERS = frozenset({list, dict, set, *COLLECTIONS})
_FEW_ELEMENTS = 1000
_OUTER_DEPTH = 12
_MOST_TEXT_BYTES = 128 << 20
"""A frame with more text is not encoded to copy it, because it probably exceeds the limit of a message."""
_OUTER_BUDGET = 10_000_000
_COPY_COST = 500
"""In elements of a list that are copied; each container or object takes about as long as 500."""


def _is_buffer(value: object) -> bool:
    return isinstance(value, (bytearray, memoryview)) or is_array(value)


def _copy_or_keep(copy_of: Callable[[Any], Any], value: Any) -> Any:
    """Return the copy of a value, or the value if it cannot be copied."""
    try:
        return copy_of(value)
    except (Bulky, _LongBuffer):
        raise
    except Exception:  # noqa: BLE001 - it nests too deep, or its class refuses
        return value


class OuterCopy:
    """Copies the outer parts of values, which is quick however many objects they contain.

    A container with more than 1,000 elements is copied without them. Copying ends at a budget and at a depth.
    """

    def __init__(self) -> None:
        self._left = _OUTER_BUDGET

    def of(self, value: Any, depth: int = _OUTER_DEPTH) -> Any:
        """Return the copy of a value."""
        kind = type(value)
        if kind in IMMUTABLE or self._left <= 0 or not depth or hasattr(kind, "__del__"):
            return value
        self._left -= _COPY_COST
        if (layout := layout_of(kind)) is not None:  # type: ignore[arg-type]
            return layout.copy(value, lambda inner: self.of(inner, depth - 1))
        is_tuple = kind is tuple or (isinstance(value, tuple) and is_model(kind))
        if is_tuple and len(value) <= _FEW_ELEMENTS:
            return tuple.__new__(kind, [self.of(inner, depth - 1) for inner in value])
        if kind not in _CONTAINERS:
            if (custom := custom_type_of(value)) is not None and custom.copy is not None:
                return _copy_or_keep(custom.copy, value)
            return _copy_or_keep(shared_copy, value) if _is_buffer(value) else value
        self._left -= len(value)
        made = value.copy()
        is_mapping = isinstance(made, dict)
        if kind is not set and len(made) <= _FEW_ELEMENTS and not are_immutable(made.values() if is_mapping else made):
            for key, inner in list(made.items() if is_mapping else enumerate(made)):
                made[key] = self.of(inner, depth - 1)
        return made


class _DeepCopy:
    """Copies one value at every depth, or raises ``Bulky``."""

    def __init__(self, copy_buffer: Callable[[Any], Any], *, may_block: bool) -> None:
        self._copy_buffer = copy_buffer
        self._elements = self._objects = math.inf if may_block else BULKY_ELEMENTS
        self._copies: dict[int, Any] = {}
        self._originals: list[object] = []  # so that no other object gets one of their ids

    def of(self, value: Any) -> Any:
        kind = type(value)
        if kind in IMMUTABLE:
            return value
        if (made := self._copies.get(id(value))) is not None:
            return made
        if hasattr(kind, "__del__") or isinstance(value, enum.Enum):
            return value
        self._objects -= kind not in _CONTAINERS
        if self._objects < 0:
            raise Bulky
        self._originals.append(value)
        if (layout := layout_of(kind)) is not None:  # type: ignore[arg-type]
            made = self._copies[id(value)] = layout.new(value)  # first, because a field may refer back to its object
            return layout.copy(value, self.of, made)
        made = self._copies[id(value)] = self._without_fields(value)
        return made

    def _without_fields(self, value: Any) -> Any:
        if type(value) not in _CONTAINERS and (custom := custom_type_of(value)) is not None:
            return self._registered(value, custom)
        if isinstance(value, (list, dict, tuple, set, deque, Mapping)):
            return self._container(value)
        return _copy_or_keep(self._copy_buffer, value) if _is_buffer(value) else value

    def _registered(self, value: Any, custom: CustomType) -> Any:
        """Copy an object through what it is sent as, if possible: ``deepcopy`` takes all of a tensor's storage."""
        if custom.message is not None:
            return _copy_or_keep(custom.message.copy, value)
        if custom.count_objects(value) > self._elements:
            raise Bulky
        if custom.least_bytes(value) > _MOST_TEXT_BYTES:
            return _copy_or_keep(copy.deepcopy, value)
        outer, self._copy_buffer = self._copy_buffer, own_copy  # `decode` may write to them
        try:
            sent = custom.encode(value)
            made = custom.decode(self.of(sent))
            if type(made) is type(value) and (custom.library_name or difference(custom.encode(made), sent) is None):
                return made
        except Bulky:
            raise
        except Exception:  # noqa: BLE001, S110 - a program that only sends the class needs no working `decode`
            pass
        finally:
            self._copy_buffer = outer
        return _copy_or_keep(copy.deepcopy, value)

    def _container(self, value: Any) -> Any:
        self._elements -= len(value)
        if self._elements < 0:
            raise Bulky
        if isinstance(value, tuple):
            kind = type(value)
            is_known = is_model(kind) or (kind.__new__ is tuple.__new__ and not getattr(value, "__dict__", None))
            return tuple.__new__(kind, self._each(value)) if is_known and not are_immutable(value) else value
        made = copy.copy(value) if isinstance(value, (list, dict, set, deque)) else dict(value)
        if isinstance(made, dict):
            if not are_immutable(made.values()):
                dict.update(made, zip(list(made), self._each(made.values()), strict=True))
        elif not isinstance(made, set) and not are_immutable(made):
            elements = self._each(made)
            made.clear()
            made.extend(elements)
        return made

    def _each(self, values: Any) -> list[Any]:
        return [self.of(inner) for inner in (values if self._elements < math.inf else paced(values))]


def copy_of_arguments(value: Any) -> Any:
    """Return a copy of what a caller has passed; of a bulky value, one of the outer parts."""
    try:
        return _copy_or_keep(_DeepCopy(shared_copy, may_block=False).of, value)
    except Bulky:
        return OuterCopy().of(value)


class _LongBuffer(Exception):
    """A value has a buffer for which it is worth finding out whether it needs a copy."""


def _short_copy(buffer: Any) -> Any:
    if (len(buffer) if isinstance(buffer, bytearray) else getattr(buffer, "nbytes", 0)) > LONG_BUFFER:
        raise _LongBuffer
    return own_copy(buffer)


def copy_of_result(held: list[Any], *, may_block: bool) -> Any:
    """Return a copy of what a handler has returned. It keeps the long arrays to which nothing else refers.

    Args:
        held: a list with the result. If nothing else refers to the result, the list must have the only reference.
        may_block: whether to copy a bulky value, which takes long.

    Raises:
        Bulky: the value is bulky, and ``may_block`` is False.
    """
    try:
        return _copy_or_keep(_DeepCopy(_short_copy, may_block=may_block).of, held[0])
    except _LongBuffer:
        pass  # its traceback refers to the value
    is_owned = ownership(held)
    copier = _DeepCopy(lambda buffer: buffer if is_owned(buffer) else own_copy(buffer), may_block=may_block)
    return _copy_or_keep(copier.of, held[0])
