"""Lets the search of ``_linearizing.py`` return to an earlier state of a model that changes its state in place.

The search tries several operations on one state. If the model changes that state, as a test's fake does, each attempt
would see the effects of the others. A deep copy is no remedy: the copy of a sentinel is not that sentinel, and an
object with a lock cannot be copied at all. So the objects stay themselves, and only their contents are saved and
written back.

A *part* of a state is a container or an instance of a Python class that the state refers to, directly or through other
parts. Its *contents* are the objects that it refers to. For example, a fake with ``self.jobs = ["a"]`` has three parts:
the fake, its ``__dict__`` and the list.

The rules of this file:

* An object that is not a part, such as a lock, a logger or a function, is never read or written.
* An *opaque* part, such as an array or a database connection, keeps data that no attribute shows. It cannot be written,
  so a search that must undo a change of it raises an error. Its pickle shows whether it has changed. If it cannot be
  pickled, it counts as changed by every call of the model.
* A *constant*, such as a frozen dataclass of strings, cannot change. So it is only read once, and is not saved.
* A part is only written if its contents differ. So a model that changes nothing is only observed.
* As long as the model has changed nothing, states are compared with their own ``==``. Afterwards they are compared by
  their contents, because one object then stands for many states.
"""

from __future__ import annotations

import datetime as dt
import functools
import operator
import pickle
from collections import OrderedDict, deque
from collections.abc import Hashable
from decimal import Decimal
from enum import Enum
from itertools import chain
from types import BuiltinFunctionType, FunctionType, MemberDescriptorType, ModuleType, SimpleNamespace
from typing import Any, TypeAlias
from uuid import UUID

import attrs

from rpcnet.errors import ConfigError

_Contents: TypeAlias = tuple[Any, ...]
_Parts: TypeAlias = dict[int, tuple[Any, _Contents]]
"""Parts with their contents, by the ``id`` of each part."""

_SCALARS = frozenset({type(None), bool, int, float, str, bytes, UUID, Decimal, dt.date, dt.datetime})
_IMMUTABLE = _SCALARS | {tuple, frozenset}
_CONTAINERS = (tuple, frozenset, list, deque, bytearray, set, OrderedDict, dict)
_VALUE_PACKAGES = frozenset({"enum", "fractions", "ipaddress", "pathlib", "uuid"})
_FOREIGN_PACKAGES = _VALUE_PACKAGES | {"logging", "threading", "_thread", "rpcnet", "trio"}
"""Objects from these packages are not parts. Values never change, and a logger or a node leads to most objects."""
_UNSET = object()
"""Stands for a slot without a value."""


@attrs.frozen(eq=False)
class Snapshot:
    """One state of a model, with the contents that its parts had at one moment."""

    value: Any
    """The object that the model takes and returns."""
    parts: _Parts


class ModelStates:
    """Saves and restores the states of one search. Call :meth:`reset` at its end."""

    def __init__(self) -> None:
        self._changes_in_place = False
        """Whether the model has ever changed a state."""
        self._current: Snapshot | None = None
        """The snapshot whose contents the parts have now, if that is known."""
        self._originals: _Parts = {}
        """The contents that the parts had before the model changed them."""
        self._constants: dict[int, object] = {}
        """The constants inside the states so far, by their ``id``."""
        self._lost: list[object] = []
        """The opaque parts whose changes could not be undone."""

    def save(self, value: object) -> Snapshot:
        """Return a snapshot of the first state, or of a state that the model has just returned."""
        self._current = Snapshot(value, {} if _is_immutable(value) else self._parts_of(value))
        if self._changes_in_place:
            for key, part_with_contents in self._current.parts.items():
                self._originals.setdefault(key, part_with_contents)
        return self._current

    def restore(self, snapshot: Snapshot) -> Any:
        """Give the parts of a state their saved contents, and return the state.

        Raises:
            ConfigError: the model has changed an opaque part.
        """
        if self._changes_in_place and snapshot is not self._current:
            # The model may also have changed a part of another state, such as a list that was the argument of a write.
            self.reset()
            self._originals = {key: (part, _read(part)) for key, (part, _) in snapshot.parts.items()}
            self._lost += _write_back(snapshot.parts)
            self.check_nothing_is_lost()
            self._current = snapshot
        return snapshot.value

    def note_use(self, snapshot: Snapshot) -> None:
        """Note that the model has been called with a state, which it may have changed."""
        self._current = None
        if snapshot.parts and not self._changes_in_place:
            self._changes_in_place = any(_differs(part, contents) for part, contents in snapshot.parts.values())
            if self._changes_in_place:
                self._originals = dict(snapshot.parts)

    def reset(self) -> None:
        """Undo all changes of the model, so that the next search finds the first state as the user has passed it."""
        self._lost += _write_back(self._originals)
        self._originals = {}
        self._current = None

    def check_nothing_is_lost(self) -> None:
        """Raise ``ConfigError`` if a change of the model could not be undone."""
        if self._lost:
            raise ConfigError(
                f"check: the state of the model contains an object of the class {type(self._lost[0]).__name__}, whose "
                "changes the check cannot undo before it tries another order or key. Keep that data in tuples, lists, "
                "dicts or sets"
            )

    def key(self, snapshot: Snapshot) -> Hashable:
        """Return a value that two snapshots only share if their states are interchangeable."""
        if self._changes_in_place and snapshot.parts:
            return _fingerprint(snapshot)
        state: Hashable = snapshot.value
        return state

    def _parts_of(self, state: object) -> _Parts:
        """Return the parts of a state that can change, or that lead to such parts, with their present contents."""
        parts: _Parts = {}
        unvisited = [state]
        while unvisited:
            value = unvisited.pop()
            if id(value) in parts or _layout_of(value) is None:
                continue
            contents = _read(value)
            parts[id(value)] = (value, contents)
            unvisited += [item for item in contents if type(item) not in _SCALARS and id(item) not in self._constants]
        self._remove_constants(parts, state)
        return dict(parts.items())  # The first dict keeps the memory of its deleted entries.

    def _remove_constants(self, parts: _Parts, state: object) -> None:
        for part, contents in reversed(list(parts.values())):  # This begins with the innermost parts.
            layout = _layout_of(part)
            if not layout.is_frozen:
                continue
            values = (*vars(part).values(), *contents[1:]) if layout.has_dict else contents
            if not parts.keys().isdisjoint(map(id, values)):
                continue
            del parts[id(part)]
            if layout.has_dict:
                parts.pop(id(vars(part)), None)
            # Most steps create a new state and new tuples, which would only fill the memory.
            if part is not state and type(part) not in _IMMUTABLE:
                self._constants[id(part)] = part


def _is_immutable(value: object) -> bool:
    """Return whether a state consists only of scalars, enums, tuples and frozensets. This test must be fast."""
    level: list[Any] = [value]
    while kinds := set(map(type, level)) - _SCALARS:
        kinds = {kind for kind in kinds if not issubclass(kind, Enum)}
        if not kinds <= _IMMUTABLE:
            return False
        containers = [item for item in level if type(item) in kinds]
        level = list(chain.from_iterable(containers))
    return True


# --- reading and writing parts


@attrs.frozen
class _Layout:
    """Where the instances of a class keep their contents. The order is the ``__dict__``, the slots and the items."""

    has_dict: bool
    slots: tuple[MemberDescriptorType, ...]
    container: Any
    """The class in ``_CONTAINERS`` from which the class derives, or None. Its methods bypass those of a subclass."""
    is_frozen: bool
    """Whether the contents cannot be replaced."""


_OPAQUE = _Layout(has_dict=False, slots=(), container=None, is_frozen=False)


@functools.lru_cache(maxsize=256)
def _layout(kind: type) -> _Layout | None:
    """Return the layout of a class; None if its instances are not parts."""
    bases = kind.__mro__
    if any(str(base.__module__).partition(".")[0] in _FOREIGN_PACKAGES for base in bases):
        return None
    # A class that is written in C and has its own `__new__` keeps data that no attribute shows.
    native_base = next(base for base in bases if isinstance(vars(base).get("__new__"), BuiltinFunctionType))
    if native_base not in (object, SimpleNamespace, *_CONTAINERS):
        return _OPAQUE if _may_hide_changes(kind) else None

    has_dict = kind.__dictoffset__ != 0
    members = chain.from_iterable(vars(base).values() for base in bases if "__slots__" in vars(base))
    slots = tuple(member for member in members if isinstance(member, MemberDescriptorType))
    if _is_frozen_by_pydantic(kind):  # This slot has a set, which only changes with the fields.
        slots = tuple(slot for slot in slots if slot.__name__ != "__pydantic_fields_set__")
    container = next((base for base in bases if base in _CONTAINERS), None)
    if not (has_dict or slots or container):
        return _OPAQUE if _may_hide_changes(kind) else None  # For example, an iterator has no `__new__`.
    return _Layout(has_dict, slots, container, _is_frozen(kind))


def _may_hide_changes(kind: Any) -> bool:
    """Return whether the instances of a class without readable contents have data that a model can change."""
    is_empty = kind.__basicsize__ == object.__basicsize__
    is_value = kind.__hash__ not in (None, object.__hash__)  # Only immutable objects are hashed by their data.
    is_code = issubclass(kind, type | FunctionType | ModuleType)
    return not (is_empty or is_value or is_code)


def _is_frozen(kind: Any) -> bool:
    if issubclass(kind, tuple | frozenset):
        return bool(kind.__dictoffset__ == 0)
    if issubclass(kind, _CONTAINERS):
        return False
    # A plain subclass of a frozen dataclass can get further attributes, so the parameters must not be inherited.
    is_frozen_dataclass = getattr(vars(kind).get("__dataclass_params__"), "frozen", False)
    is_frozen_by_attrs = getattr(kind.__setattr__, "__name__", "") == "_frozen_setattrs"
    return is_frozen_dataclass or is_frozen_by_attrs or _is_frozen_by_pydantic(kind)


def _is_frozen_by_pydantic(kind: Any) -> bool:
    return hasattr(kind, "__pydantic_fields_set__") and bool(kind.model_config.get("frozen"))


def _layout_of(value: object) -> Any:
    kind: Any = type(value)
    return _layout(kind)


def _read(part: Any) -> _Contents:
    """Return the contents of a part. The keys and the values of a dict alternate."""
    layout = _layout_of(part)
    if layout is _OPAQUE:
        return (_pickled(part),)
    contents = [vars(part)] if layout.has_dict else []
    contents += [_slot_value(part, slot) for slot in layout.slots]
    if layout.container in (dict, OrderedDict):
        contents += chain.from_iterable(layout.container.items(part))
    elif layout.container is not None:
        contents += layout.container.__iter__(part)
    return tuple(contents)


def _pickled(part: object) -> object:
    """Return the pickle of an opaque part. If there is none, return a new object, which equals nothing."""
    try:
        return pickle.dumps(part)
    except Exception:  # noqa: BLE001 - each class refuses in its own way
        return object()


def _slot_value(part: object, slot: MemberDescriptorType) -> Any:
    try:
        return slot.__get__(part)
    except AttributeError:
        return _UNSET


def _differs(part: object, contents: _Contents) -> bool:
    present = _read(part)
    if _layout_of(part) is _OPAQUE:
        return present != contents
    return len(present) != len(contents) or any(map(operator.is_not, present, contents))


def _write_back(parts: _Parts) -> list[object]:
    """Give parts their saved contents. Return the opaque parts that have changed."""
    lost = []
    for part, contents in parts.values():
        if not _differs(part, contents):
            continue
        if _layout_of(part) is _OPAQUE:
            lost.append(part)
        else:
            _write(part, contents)
    return lost


def _write(part: Any, contents: _Contents) -> None:
    """Replace the contents of a part with contents from ``_read``."""
    layout = _layout_of(part)
    values = iter(contents)
    if layout.has_dict:
        next(values)  # The `__dict__` is a part of its own.
    for slot in layout.slots:
        value = next(values)
        if value is not _UNSET:
            slot.__set__(part, value)
        elif _slot_value(part, slot) is not _UNSET:
            slot.__delete__(part)

    container = layout.container
    if container in (None, tuple, frozenset):
        return
    container.clear(part)
    if container in (dict, OrderedDict):
        for key in values:
            container.__setitem__(part, key, next(values))
    elif container is set:
        set.update(part, values)
    else:
        container.extend(part, values)


# --- comparing


def _fingerprint(snapshot: Snapshot) -> Hashable:
    """Return the contents of a snapshot as a value that later changes of the parts do not affect."""
    # A part without an `==` of its own may be a sentinel, so its identity counts. Of any other part, such as a list,
    # only the class and the place in the state count.
    stand_ins: dict[int, Any] = {
        key: (type(part), place)
        for place, (key, (part, _)) in enumerate(snapshot.parts.items())
        if _has_own_equality(type(part))
    }

    def comparable(value: object) -> Any:
        if id(value) in stand_ins:
            return stand_ins[id(value)]
        return value if is_hashable(value) else object()  # Nothing equals a new object.

    fingerprint: list[Hashable] = [Snapshot, comparable(snapshot.value)]  # No state of a user begins with this class.
    for _, contents in snapshot.parts.values():
        has_only_scalars = _SCALARS.issuperset(map(type, contents))
        fingerprint.append(contents if has_only_scalars else tuple(map(comparable, contents)))
    return tuple(fingerprint)


def _has_own_equality(kind: Any) -> bool:
    return kind.__eq__ is not object.__eq__


def is_hashable(value: object) -> bool:
    """Return whether a value can be the key of a dict."""
    try:
        hash(value)
    except TypeError:
        return False
    return True
