"""Copies, compares and restores values at every depth, without running the code of their classes.

``rebuilding.py`` needs to know whether a validator or a ``__post_init__`` has changed the fields of an object. So it
saves them with :func:`copied`, runs the code, looks for a :func:`difference`, and may undo the change with
:func:`restored`. ``private_copies.py`` uses the :class:`Layout` of classes from here for its own copies.

The rules of this file:

* Only the fields that are sent count as the content of an object. Its own ``__eq__``, ``__copy__`` and ``__setattr__``
  are not used, because they may skip fields or change them.
* Containers that are sent alike, such as a list and a tuple, count as equal if their elements are equal.
* A *registered* class is sent through the ``encode`` and ``decode`` functions from ``register_type``. The content of
  its objects is the value that they are sent as, so these two functions do run.
* The keys of dicts and the elements of sets are hashable, and count as immutable.
* Lists, dicts and objects with fields are restored in place, so references to them stay valid. Other mutable values,
  such as sets and arrays, are replaced by their saved copies.
"""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import enum
import functools
import operator
import types
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Protocol

import attrs

from rpcnet._types.annotations import class_fields
from rpcnet._types.arrays import is_array, pack_array
from rpcnet._types.core_schemas import has_iterators
from rpcnet._types.custom_types import CUSTOM_TYPES, custom_type_of
from rpcnet._types.fields import EXTRA_KEY, Unsupported, empty_object
from rpcnet._types.frozen_dicts import FROZEN_CONTAINERS, elements_of, with_elements
from rpcnet._types.iterables import with_limited_lists
from rpcnet._types.levels import COLLECTIONS, LEAF_TYPES, PLAIN_TYPES
from rpcnet._types.models import is_model
from rpcnet._types.pydantic_kinds import has_deprecated_fields
from rpcnet._types.rows import ROW_STATE, empty_row, is_related_rows, is_row_class, row_problem

IMMUTABLE = frozenset((*PLAIN_TYPES, *LEAF_TYPES))
MISSING = object()
"""Stands for a field or a key that is not there."""

_CONTAINERS = frozenset({list, dict, set})
_SEQUENCES = (list, tuple, deque)
_CHUNK = 1 << 20
"""How many bytes of two arrays are compared at a time."""


@attrs.frozen
class Layout:
    """Where the objects of a class keep their data."""

    names: tuple[str, ...]
    """The names of the fields that are sent."""
    slots: Mapping[str, Any]
    """The descriptors of all slots, by name."""
    new: Callable[[Any], Any]
    """Takes an object, and returns a new object of its class, into which it can be copied."""
    get: Callable[[Any], tuple[Any, ...]]
    """Returns the values of the fields. Raises AttributeError if a field is not set.

    This is an ``attrgetter``, which only returns a tuple for two or more names. So for a class with fewer fields, the
    tuple ends with *padding*: values without a meaning, which ``zip(names, values, strict=False)`` leaves out.
    """

    def values(self, value: Any) -> tuple[Any, ...]:
        """Return the values of an object's fields, with ``MISSING`` for a field that is not set."""
        try:
            return self.get(value)
        except AttributeError:
            return tuple([getattr(value, name, MISSING) for name in self.names])

    def store(self, target: Any, name: str, value: Any) -> None:
        """Set a field, even if the class is frozen."""
        if name in self.slots:
            self.slots[name].__set__(target, value)
        else:
            object.__setattr__(target, name, value)

    def copy(self, value: Any, copy_field: Callable[[Any], Any], target: Any = None) -> Any:
        """Return a copy of an object, using ``copy_field`` for its mutable fields.

        ``target`` is the object to fill, if the caller has already created it with ``new``.
        """
        target = self.new(value) if target is None else target

        # First copy all attributes, including those that are not sent. Containers get a shallow copy.
        for slot in self.slots.values():
            try:
                inner = slot.__get__(value)
            except AttributeError:  # The slot is empty.
                continue
            slot.__set__(target, inner.copy() if type(inner) in _CONTAINERS else inner)
        if attributes := getattr(value, "__dict__", None):
            target_attributes = target.__dict__
            for name, inner in attributes.items():
                target_attributes[name] = inner.copy() if type(inner) in _CONTAINERS else inner

        # Then replace the mutable fields by deep copies.
        values = self.values(value)
        if not IMMUTABLE.issuperset(map(type, values)):
            for name, inner in zip(self.names, values, strict=False):  # `values` may end with padding.
                if type(inner) not in IMMUTABLE and inner is not MISSING:
                    self.store(target, name, copy_field(inner))
        return target


class _DictLayout(Layout):
    """Reads and writes fields directly in the ``__dict__``, for classes whose attributes warn or have other effects."""

    def values(self, value: Any) -> tuple[Any, ...]:
        return tuple(
            [
                getattr(value, name, MISSING) if name in self.slots else vars(value).get(name, MISSING)
                for name in self.names
            ]
        )

    def store(self, target: Any, name: str, value: Any) -> None:
        if name in self.slots:
            super().store(target, name, value)
        else:
            vars(target)[name] = value


class _RowLayout(_DictLayout):
    """For a database row, whose attributes run queries and report changes to its session."""

    def copy(self, value: Any, copy_field: Callable[[Any], Any], target: Any = None) -> Any:
        target = self.new(value) if target is None else target
        if target is not value:  # For a row that cannot be sent, `new` returns the row itself.
            state = vars(target)[ROW_STATE]  # SQLAlchemy's state of the new row, which the next line overwrites
            super().copy(value, lambda inner: inner if is_related_rows(inner) else copy_field(inner), target)
            vars(target)[ROW_STATE] = state  # The copy must not share the original's tie to its session.
            # Remove the collections of related rows, such as `author.books`, which report changes to the original's
            # session. No data is lost: a row with a non-empty collection cannot be sent, and so does not get here.
            for name in [name for name, inner in vars(target).items() if is_related_rows(inner)]:
                del vars(target)[name]
        return target


@functools.lru_cache(maxsize=1024)
def layout_of(cls: type) -> Layout | None:
    """Return the layout of an attrs class, a dataclass or a model.

    The result is None for other classes, for registered classes, and for named tuples, which are copied as tuples.
    """
    if (
        cls in CUSTOM_TYPES
        or issubclass(cls, tuple)
        or not (attrs.has(cls) or dataclasses.is_dataclass(cls) or is_model(cls))
    ):
        return None
    try:
        names = tuple(class_fields(cls))
    except Unsupported:
        return None
    if hasattr(cls, EXTRA_KEY) and getattr(cls, "model_config", {}).get("extra") == "allow":
        names += (EXTRA_KEY,)  # This attribute of a pydantic model has the fields that its class does not declare.
    # Collect the slots from the base classes down, so that a subclass's slot replaces a slot of the same name.
    members = (member for base in reversed(cls.__mro__) for member in vars(base).items())
    slots = {name: member for name, member in members if isinstance(member, types.MemberDescriptorType)}
    padding = ["__class__"] * (2 - len(names))  # attrgetter only returns a tuple for two or more names.
    get = operator.attrgetter(*names, *padding)

    # The kinds of classes differ in how an empty object is created.
    if hasattr(cls, "__struct_fields__"):  # msgspec cannot create empty objects.
        return Layout(names, slots, copy.copy, get)
    if is_row_class(cls):  # A row that cannot be sent is not copied, so that the codec reports its problem.
        return _RowLayout(names, slots, lambda row: row if row_problem(row, names) else empty_row(row), get)
    new = empty_object(cls)

    def new_with_lists(value: Any) -> Any:
        """Create an empty object for a model with ``Iterable`` fields, whose iterators are first turned into lists."""
        # This changes the original on purpose: it replaces the iterators in place. Otherwise the copy would share the
        # original's iterators, and use them up.
        with contextlib.suppress(Exception):  # The codec reports the error later.
            with_limited_lists(value)
        return new()

    kind = _DictLayout if has_deprecated_fields(cls) else Layout
    return kind(names, slots, new_with_lists if has_iterators(cls) else lambda _: new(), get)


def copied(value: Any, originals: dict[int, Any]) -> Any:
    """Return a deep copy of a value. The parts that are not sent, such as private attributes, may be shared.

    What :func:`restored` later does with a part of the value depends on its kind::

        kind                                       in `originals`   what `restored` returns
        list, deque, mapping, object with fields   yes              the original, with its old content
        tuple, frozendict                          no               a new one with the restored elements
        set, array, buffer, registered object      no               the copy

    Args:
        value: the value.
        originals: receives ``id(copy): original`` for each part that :func:`restored` can restore in place.
    """
    if type(value) in IMMUTABLE:
        return value
    clone: Any
    if (layout := layout_of(type(value))) is not None:  # type: ignore[arg-type]
        clone = layout.copy(value, lambda inner: copied(inner, originals))
    elif (custom := custom_type_of(value)) is not None:
        if custom.message is not None:  # a protobuf message
            return custom.message.copy(value)
        # Copy the value that the object is sent as. The new object replaces the original, so no originals are kept.
        return custom.decode(copied(custom.encode(value), {}))
    elif isinstance(value, FROZEN_CONTAINERS):
        return with_elements(value, _copied_elements(elements_of(value), originals))
    elif isinstance(value, (list, deque)):
        clone = _copied_elements(value, originals)
        if isinstance(value, deque):
            clone = deque(clone, value.maxlen)
    elif isinstance(value, (dict, Mapping)):
        # A mapping of a standard class keeps that class. Any other becomes a dict, so that its `copy` is not run.
        clone = value.copy() if type(value) in COLLECTIONS else dict(value)  # type: ignore[attr-defined]
        if not are_immutable(clone.values()):
            for key, inner in value.items():
                clone[key] = copied(inner, originals)
    elif isinstance(value, memoryview):
        return memoryview(bytearray(value))
    else:
        return copy.copy(value) if isinstance(value, (set, bytearray)) or is_array(value) else value
    originals[id(clone)] = value
    return clone


def _copied_elements(values: Iterable[Any], originals: dict[int, Any]) -> list[Any]:
    return list(values) if are_immutable(values) else [copied(inner, originals) for inner in values]


def are_immutable(values: Iterable[Any]) -> bool:
    """Return whether none of some values needs a copy."""
    return IMMUTABLE.issuperset(map(type, values))


def restored(saved: Any, originals: Mapping[int, Any]) -> Any:
    """Undo all changes that a value has had since it was copied, in place, and return the value.

    Args:
        saved: the copy, from :func:`copied`.
        originals: the dict that :func:`copied` has filled, in which the value is found.
    """
    if isinstance(saved, FROZEN_CONTAINERS) and custom_type_of(saved) is None:
        return with_elements(saved, [restored(inner, originals) for inner in elements_of(saved)])
    value = originals.get(id(saved), saved)
    if value is saved:
        return saved  # No original was recorded: the value is immutable, or its copy replaces it.
    layout = layout_of(type(saved))  # type: ignore[arg-type]
    if layout is not None:
        for name, inner in zip(layout.names, layout.values(saved), strict=False):
            if inner is not MISSING:
                layout.store(value, name, restored(inner, originals))
    elif isinstance(saved, _SEQUENCES):
        value.clear()
        value.extend([restored(inner, originals) for inner in saved])
    else:
        value.clear()
        value.update({key: restored(inner, originals) for key, inner in saved.items()})
    return value


def difference(first: Any, second: Any) -> str | None:
    """Return the path of the first difference between two values, such as ``[0].price``; None if they are equal.

    The path is empty if the values differ as a whole.
    """
    if first is second:
        return None
    if type(first) not in IMMUTABLE:
        layout = layout_of(type(first))  # type: ignore[arg-type]
        if layout is not None and type(first) is type(second):
            return _field_difference(layout, first, second)
        if (custom := custom_type_of(first)) is not None and custom is custom_type_of(second):
            content = custom.encode if custom.message is None else custom.message.content
            # A path inside the encoded form would mean nothing to the user, so the object differs as a whole.
            return None if difference(content(first), content(second)) is None else ""
        if isinstance(first, _SEQUENCES) and isinstance(second, _SEQUENCES):
            return _sequence_difference(first, second)
        if isinstance(first, Mapping) and isinstance(second, Mapping):
            return _mapping_difference(first, second)
    return None if _are_equal(first, second) else ""


class Copier(Protocol):
    """The two functions that go through all fields of an object. The native engine provides faster versions."""

    def copied(self, value: Any, originals: dict[int, Any], /) -> Any:
        """See :func:`copied`."""

    def difference(self, first: Any, second: Any, /) -> str | None:
        """See :func:`difference`."""


COPIER: Copier = types.SimpleNamespace(copied=copied, difference=difference)
"""The Python implementation."""


def _field_difference(layout: Layout, first: Any, second: Any) -> str | None:
    """Return the :func:`difference` of two objects of one class, with a path such as ``.price``."""
    first_values = layout.values(first)
    second_values = layout.values(second)
    if not all(map(operator.is_, first_values, second_values)):  # A shortcut: usually no field has been replaced.
        for name, path in zip(layout.names, map(difference, first_values, second_values), strict=False):
            if path is not None:
                return f".{name}{path}"
    return None


def _sequence_difference(first: Any, second: Any) -> str | None:
    if len(first) != len(second):
        return ""
    if not all(map(operator.is_, first, second)):
        for index, path in enumerate(map(difference, first, second)):
            if path is not None:
                return f"[{index}]{path}"
    return None


def _mapping_difference(first: Mapping[Any, Any], second: Mapping[Any, Any]) -> str | None:
    """Return the :func:`difference` of two mappings. The order of the keys only counts for an ``OrderedDict``."""
    if first.keys() != second.keys() or (type(first) is OrderedDict and list(first) != list(second)):
        return ""
    for key, inner in first.items():
        path = difference(inner, second[key])
        if path is not None:
            return f"[{key!r:.40}]{path}"
    return None


def _are_equal(first: Any, second: Any) -> bool:
    """Compare two values that have neither fields nor elements.

    Unlike with ``==``, a NaN equals a NaN, and two objects without an ``__eq__`` are equal if they have the same state.
    """
    try:
        if is_array(first) or is_array(second):
            return is_array(first) and is_array(second) and _are_equal_arrays(first, second)
        # Two objects that only compare by identity are compared by their state instead.
        if type(first) is type(second) and _has_no_value(first):
            return difference(_state(first), _state(second)) is None
        return bool(first == second or (first != first and second != second))  # noqa: PLR0124 - NaN
    except ValueError, ArithmeticError:  # an array that cannot be sent, or a signalling NaN
        return False


def _has_no_value(value: Any) -> bool:
    """Return whether an object has no ``__eq__`` of its own, so that its state should be compared instead.

    An example is a lock, which another lock could replace. Members of enums, functions and classes are excluded. They
    have no ``__eq__`` either, but for them the identity is what matters.
    """
    kind: Any = type(value)
    return kind.__eq__ is object.__eq__ and not isinstance(value, enum.Enum) and not callable(value)


def _state(value: Any) -> Any:
    """Return the data from which ``copy`` would create an object; None if it has none, like a lock."""
    try:
        return value.__reduce_ex__(4)[1:3]  # The arguments of the constructor, and the state; see `pickle`.
    except TypeError:
        return None


def _are_equal_arrays(first_array: Any, second_array: Any) -> bool:
    """Compare the element type, shape, order and content of two arrays."""
    first = pack_array(first_array)
    second = pack_array(second_array)
    chunks = (slice(start, start + _CHUNK) for start in range(0, len(first.data), _CHUNK))
    # `==` compares everything but the content. The content is compared in chunks, so that the copies stay small.
    return first == second and all(bytes(first.data[chunk]) == bytes(second.data[chunk]) for chunk in chunks)
