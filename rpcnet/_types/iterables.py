"""Replaces the iterators inside pydantic's objects by lists.

For a field with the annotation ``Iterable[int]``, pydantic stores a ``ValidatorIterator``, which validates each item
when it is read. Such an iterator can be read only once, and it may be endless. Neither suits a value that is
serialized, perhaps several times.

The rules of this file:

* An iterator is replaced in place, so that the object still has its items after it has been sent.
* The sender reads at most ``MAX_ITERATED_BYTES``. The receiver needs no limit, because the message has one.
* An iterator that has failed is replaced by ``_Unreadable``, so that a second attempt does not send the rest as if it
  were everything.
* A *raw* iterator is one that pydantic has not wrapped, for example because it was assigned later. Before pydantic
  serializes a value, :func:`has_raw_iterator` looks for these, because pydantic would read them without a limit.
"""

from __future__ import annotations

import collections
import dataclasses
import enum
import inspect
import math
import operator
import sys
from collections.abc import Iterable
from typing import Any

import attrs
import msgspec

from .core_schemas import CoreSchema
from .frozen_dicts import DICTS
from .pydantic_kinds import has_validator, is_pydantic_model

_LIST_REMEDY = "assign a list, or use a stream"
MAX_ITERATED_BYTES = 128 << 20
"""How much memory the items may take that a sender reads from the iterators of one object."""
_LEAST_BYTES = 128
"""Each value counts as at least this many bytes, which limits the number of values, and so the time."""
_SCALARS: frozenset[type] = frozenset((int, float, str, bytes, bool, complex, type(None)))
_DATA: tuple[type, ...] = (*_SCALARS, enum.Enum, bytearray, list, tuple, set, frozenset, *DICTS, collections.deque)
"""pydantic writes subclasses of these as data, even if they have ``__next__``."""


def has_raw_iterator(value: Any, *, has_serializer: bool = True) -> bool:
    """Return whether a value contains a raw iterator, at any depth.

    There are three kinds of iterators:

    * Python's own iterators, such as generators, are always raw.
    * pydantic's ``ValidatorIterator`` is never raw.
    * Any other iterator, such as a file or a database cursor, is raw unless a serializer of the application may apply
      to it. Such a serializer may represent the object without iterating.

    With ``has_serializer``, the caller says that a serializer may apply to the whole value, such as one on its field.
    Without it, the search still looks for serializers in the classes of the objects inside the value.
    """
    waiting = [value]
    # The containers and objects that have been searched, by id. Cycles are legal, as a serializer may not follow them.
    seen: dict[int, object] = {}
    while waiting:
        part = waiting.pop()
        cls = type(part)
        if hasattr(cls, "__next__") and not _is_data(cls):
            if cls.__module__ in ("builtins", "itertools"):  # This is one of Python's own iterators.
                return True
            if not has_serializer and cls.__name__ != "ValidatorIterator":
                # The iterator may be inside an object whose class has a serializer. The search does not know which
                # objects enclose it, so any object seen so far counts, and the answer holds for the rest of the search.
                has_serializer = any(map(_has_serializer, {type(container) for container in seen.values()}))
                if not has_serializer:
                    return True
        elif id(part) not in seen:
            # Search inside this part, unless it has only scalars.
            contents = _inside(part)
            if not _SCALARS.issuperset(map(type, contents)):
                seen[id(part)] = part
                waiting += [inner for inner in contents if type(inner) not in _SCALARS]
    return False


def _is_data(cls: type) -> bool:
    """Return whether pydantic writes the objects of a class as data, and never iterates over them with ``next``."""
    return issubclass(cls, _DATA) or has_validator(cls) or dataclasses.is_dataclass(cls)


def _has_serializer(cls: type) -> bool:
    """Return whether pydantic may not write all data of a class: it has a serializer, a secret or an excluded field."""
    schema = getattr(cls, "__pydantic_core_schema__", {})
    return CoreSchema(schema).may_hide(schema)


def _inside(value: Any) -> Iterable[Any]:
    """Return the elements of a container, or the fields of an object."""
    cls = type(value)
    if isinstance(value, (list, tuple, set, frozenset, collections.deque)):
        return value
    if isinstance(value, DICTS):
        return (*value, *value.values())
    if is_pydantic_model(cls):
        return (*map(vars(value).get, cls.__pydantic_fields__), getattr(value, "__pydantic_extra__", None))
    # The names of the fields of a dataclass, an attrs class or a msgspec struct. Any other object has none.
    names: Any = getattr(cls, "__dataclass_fields__", None)
    names = names or (attrs.fields_dict(cls) if attrs.has(cls) else getattr(cls, "__struct_fields__", ()))
    stored = getattr(value, "__dict__", {})  # Reading a deprecated field with getattr would warn.
    if stored:
        # A field that is neither in the `__dict__` nor in a slot is lazy, and reading it may run a database query.
        names = [name for name in names if name in stored or inspect.ismemberdescriptor(getattr(cls, name, None))]
    return [stored[name] if name in stored else getattr(value, name, None) for name in names]


def _bytes_of(value: Any) -> int:
    """Return the memory that a value takes, including everything inside it."""
    return sys.getsizeof(value) + (0 if type(value) in _SCALARS else sum(map(_bytes_of, _inside(value))))


class _Unreadable:
    """Replaces an iterator that has failed. The iterator itself would look empty or shorter to the next reader."""

    def __init__(self, problem: str) -> None:
        self.problem = problem


def with_lists(value: Any) -> Any:
    """Replace pydantic's iterators inside a received value by lists, which validates their items. Return the value."""
    return _Lister(math.inf).whole(value)


def with_limited_lists(value: Any) -> Any:
    """Work like :func:`with_lists`, but within ``MAX_ITERATED_BYTES``, for a value that is about to be sent."""
    return _Lister(MAX_ITERATED_BYTES).whole(value)


class _Lister(msgspec.Struct):
    """Reads the iterators inside one value.

    :meth:`listed` walks through the value, and calls ``_read`` for each iterator. In all methods, ``name`` is the
    outermost field, for error messages. ``is_item`` says whether the current part has come out of an iterator. Only
    such parts count towards the limit.

    If an iterator fails, its error is raised late, so that the half-read iterator does not stay in the value:

    1. The error rises to the ``_read`` of the outermost iterator, which saves it in ``_errors``.
    2. That ``_read`` returns an ``_Unreadable``, which is stored in place of the iterator like any other replacement.
    3. The walk continues, but reads no further iterator.
    4. :meth:`whole` raises the saved error.
    """

    bytes_left: float
    _errors: list[Exception] = msgspec.field(default_factory=list)
    """Empty, or the error of the one iterator that has failed."""

    def whole(self, value: Any) -> Any:
        """Return a value without iterators, or raise the error of the first iterator that fails."""
        listed = self.listed(value, "", is_item=False)
        if self._errors:
            raise self._errors.pop()
        return listed

    def _read(self, iterator: Any, name: str, *, is_item: bool) -> Any:
        """Return the replacement for one of pydantic's iterators."""
        if self._errors:
            return iterator  # The value cannot be sent anyway, so this iterator is not used up.
        if iterator.index:  # pydantic counts the items that have been read.
            raise ValueError(f"an Iterable in {name!r:.40} has already been read; {_LIST_REMEDY}")
        try:
            return [self.listed(item, name, is_item=True) for item in iterator]
        except Exception as error:
            if is_item:
                raise  # This iterator is inside an item of another one. The outermost iterator must be replaced.
            self._errors.append(error)
            problem = "is too long" if self.bytes_left < 0 else f"has raised {type(error).__name__}"
            return _Unreadable(f"an Iterable in {name!r:.40} {problem}; {_LIST_REMEDY}")

    def listed(self, value: Any, name: str, *, is_item: bool) -> Any:
        """Return a part of the value without iterators. It is the same object, unless it is an iterator or a tuple."""
        if is_item:
            self.bytes_left -= max(sys.getsizeof(value), _LEAST_BYTES)
            if self.bytes_left < 0:
                raise ValueError(f"an Iterable in {name!r:.40} is too long; {_LIST_REMEDY}")
        if type(value) in _SCALARS:
            return value
        if type(value).__name__ == "ValidatorIterator":
            return self._read(value, name, is_item=is_item)
        if type(value) is _Unreadable:
            raise ValueError(value.problem)
        if type(value) is tuple or (isinstance(value, tuple) and hasattr(value, "_fields")):
            items = [self.listed(item, name, is_item=is_item) for item in value]
            # A tuple or a named tuple cannot be changed, so it is rebuilt if any of its items was replaced.
            return value if all(map(operator.is_, items, value)) else tuple.__new__(type(value), items)
        self._replace_inside(value, name, is_item=is_item)
        return value

    def _replace_inside(self, value: Any, name: str, *, is_item: bool) -> None:
        """Replace the iterators inside a mutable container or an object, in place."""
        if isinstance(value, (list, dict, collections.deque)):
            for step, inner in list(value.items() if isinstance(value, dict) else enumerate(value)):
                if (listed := self.listed(inner, name or str(step), is_item=is_item)) is not inner:
                    value[step] = listed
            if is_item and isinstance(value, dict):
                # Short keys are not counted. Items such as the rows of a table all share the same key objects.
                self.bytes_left -= sum(size for size in map(_bytes_of, value) if size > _LEAST_BYTES)
        elif is_pydantic_model(type(value)):
            for fields in (vars(value), value.__pydantic_extra__):
                self._replace_inside(fields, name, is_item=is_item)  # Both are dicts, but the extra fields may be None.
        elif dataclasses.is_dataclass(type(value)):
            for field in dataclasses.fields(value):
                # Only the fields that the constructor takes are searched.
                inner = getattr(value, field.name, None) if field.init else None
                if (listed := self.listed(inner, name or field.name, is_item=is_item)) is not inner:
                    object.__setattr__(value, field.name, listed)
        elif is_item:  # Any other object is not searched for iterators, but its memory counts.
            self.bytes_left -= sum(map(_bytes_of, _inside(value)))
