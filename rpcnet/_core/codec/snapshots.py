"""Records a bulky value in the event loop, so that a thread can encode it as it was at that moment.

A *bulky* value has so many objects that encoding it would block the event loop (see ``bulky.py``). But other tasks run
while a thread encodes it. If they move money between the accounts of a result, the thread reads a state that never
existed. An ordinary deep copy would prevent that, but takes even longer than the encoding. So the work has two steps:

1. :class:`Snapshot` records what can change. It goes through the value level by level, and handles all parts of one
   class together, with loops in C. For a million accounts, it keeps one *column*, a list of values, for each field.
2. :meth:`Snapshot.copy` creates the objects from those columns. It takes longer, and can run in the thread.

The rules of this file:

* The copy has the same classes as its original, except that a mapping of another kind than ``dict`` and
  ``frozendict`` becomes a dict. No constructor or validator runs, and no method that a subclass of a container has
  overridden.
* A part that occurs several times has one copy, even if the value contains itself.
* The first step blocks the event loop, and a node that is blocked for seconds is declared failed. So that step records
  at most ``MAX_PARTS`` objects and containers. Any further parts are shared with the original.
* Only the fields that are sent are recorded. The second step reads the other attributes of an object.
* The keys of dicts and the elements of sets are hashable, and count as immutable.
* Some parts are shared with the original, because only code of the application could copy them: registered classes
  without a ``copy`` function. So is an object with a ``__del__``, whose finalizer would run twice, and a container with
  attributes of its own, which the codec refuses. Inside a class of pydantic, a mapping is shared instead of becoming a
  dict, because its serializer may need its class.
"""

from __future__ import annotations

import collections
import contextlib
import functools
import inspect
import operator
import types
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import chain, compress, islice, repeat
from typing import Any

from rpcnet._types.arrays import is_array
from rpcnet._types.core_schemas import has_iterators
from rpcnet._types.custom_types import custom_type_of
from rpcnet._types.frozen_dicts import FROZEN_CONTAINERS, elements_of, with_elements
from rpcnet._types.levels import COLLECTIONS
from rpcnet._types.models import is_model
from rpcnet._types.pydantic_kinds import is_pydantic_dataclass, is_pydantic_model

from .buffer_copies import shared_copy
from .bulky import paced
from .copies import IMMUTABLE, MISSING, Layout, are_immutable, layout_of

CONTAINERS = frozenset({list, dict, set, *COLLECTIONS})
"""The standard mutable containers, including ``deque`` and the dicts of ``collections``, but not further subclasses."""
MAX_PARTS = 2_000_000
"""How many mutable parts a snapshot records at most."""
MAX_PARTS_IN_LOOP = 250_000
"""The same if the event loop must create the copy too, which takes several times as long."""
SLOW_PART_COST = 20
"""How many parts an object counts as if the event loop must copy it whole, as it must a database row."""
_SET_FIELDS = "__pydantic_fields_set__"
"""The attribute of a pydantic model with the names of the fields that were set. It decides which fields are sent."""
_SHORT = 1000
"""A loop over at most this many values need not let other threads run."""


def is_buffer(value: object) -> bool:
    """Return whether a value is an array, or other memory that can change."""
    return isinstance(value, (bytearray, memoryview)) or is_array(value)


class _Objects:
    """The state of some objects of one class."""

    def __init__(self, layout: Layout, originals: list[Any]) -> None:
        self._layout = layout
        self.originals = originals
        self.clones: list[Any] = []
        """A new object for each original, once :meth:`create` has run."""
        self._is_plain = _has_plain_attributes(originals[0].__class__)
        self._set_names: list[str] = []
        """For pydantic's models: the names of the fields that were set, for one object after the other."""
        self._set_counts: list[int] = []
        """How many of these names belong to each object."""
        if self._is_plain:
            columns = {name: _column(originals, name) for name in layout.names}
        else:
            # Reading or setting a field runs code, so only the layout can copy these objects, one by one.
            self.clones = [layout.copy(original, lambda inner: inner) for original in originals]
            rows = map(layout.values, self.clones)
            columns = dict(zip(layout.names, map(list, zip(*rows, strict=True)), strict=False))
        if self._is_plain and is_pydantic_model(type(originals[0])):
            sets = _column(originals, _SET_FIELDS)
            self._set_names = list(chain.from_iterable(sets))
            self._set_counts = list(map(len, sets))
        self._columns = columns
        self.mutable = {name: column for name, column in columns.items() if not are_immutable(column)}
        """The columns that have mutable values, or ``MISSING`` for a field that is not set."""

    def create(self) -> None:
        """Create the new objects, with the immutable fields as they were."""
        if not self._is_plain:
            return
        self.clones = _shallow_copies(self._layout, self.originals)
        for name, column in self._columns.items():
            if name not in self.mutable:
                _store_all(self._layout, self.clones, name, column)
        if self._set_counts:
            sets = map(set, map(islice, repeat(iter(self._set_names)), self._set_counts))
            _store_all(self._layout, self.clones, _SET_FIELDS, sets)

    def fill(self, copies_of: Callable[[list[Any]], list[Any]]) -> None:
        """Give the new objects the copies of their mutable fields."""
        for name, column in self.mutable.items():
            copies = copies_of(column)
            for original, clone, old, new in zip(paced(self.originals), self.clones, column, copies, strict=True):
                needs_value = old is not MISSING if self._is_plain else new is not old
                # For a database row that cannot be sent, the layout has returned the original.
                if needs_value and clone is not original:
                    self._layout.store(clone, name, new)


class Snapshot:
    """The state that a value has when this object is created."""

    def __init__(self, value: Any, max_parts: int = MAX_PARTS) -> None:
        self._value = value
        self._originals: dict[int, Any] = {}
        """The mutable parts by their ids. Keeping them alive ensures that no other object gets one of these ids."""
        self._copies: dict[int, Any] = {}
        """The copies by the ids of their originals. Until :meth:`copy` fills them, they contain original parts."""
        self._objects: list[_Objects] = []
        self._classes: set[type] = set()
        """The classes of the parts that earlier levels have had."""
        self._frozen: dict[int, Any] = {}
        """The tuples and frozendicts that may contain mutable parts, and have no copy yet, by their ids."""
        self._containers: list[Any] = []
        """The copies of the containers that may contain mutable parts."""
        self._is_in_pydantic = False
        """Whether the parts that are being recorded are inside a class of pydantic. These parts come last."""
        level = [value]
        in_pydantic: list[Any] = []
        room = max_parts
        while level:
            groups = _mutable_by_class(level)
            level = []
            for kind, found in groups.items():
                cost = _cost_of(kind)
                if room >= cost and (parts := self._new_parts(kind, found[: room // cost])):
                    room -= cost * len(parts)
                    is_later = not self._is_in_pydantic and (is_pydantic_model(kind) or is_pydantic_dataclass(kind))
                    (in_pydantic if is_later else level).extend(self._record(kind, parts))
            if not level and not self._is_in_pydantic:
                level = in_pydantic
                self._is_in_pydantic = True

    def _new_parts(self, kind: Any, parts: list[Any]) -> list[Any]:
        """Return the parts that were not recorded yet. Repetitions may stay where they cause little work."""
        is_first_level = kind not in self._classes
        self._classes.add(kind)
        if is_first_level and _has_plain_attributes(kind):
            return parts  # Recording an object twice is quicker than the search. A cycle brings its class up again.
        by_id = dict(zip(map(id, parts), parts, strict=True))
        for known in by_id.keys() & self._originals.keys():
            del by_id[known]
        self._originals.update(by_id)
        return list(by_id.values())

    def _record(self, kind: Any, parts: list[Any]) -> Iterable[Any]:
        """Record some parts of one class, and return the values inside them that may be mutable."""
        if hasattr(kind, "__del__"):
            return ()
        if kind in CONTAINERS:
            return self._record_containers(kind, parts, kind.copy)
        if (layout := layout_of(kind)) is not None:
            objects = _Objects(layout, parts)
            self._objects.append(objects)
            return chain.from_iterable(objects.mutable.values())
        if kind in FROZEN_CONTAINERS or (issubclass(kind, tuple) and is_model(kind)):  # The latter is a named tuple.
            return self._record_frozen(parts)
        if issubclass(kind, (*CONTAINERS, tuple, Mapping)) and custom_type_of(parts[0]) is None:
            return self._record_unusual_containers(kind, parts)
        if (copy_of := _copy_function(parts[0])) is not None:
            for part in parts:
                with contextlib.suppress(Exception):  # The codec reports what is wrong with the part.
                    self._copies[id(part)] = copy_of(part)
        return ()

    def _record_frozen(self, containers: list[Any]) -> Iterable[Any]:
        """Record tuples or frozendicts of one class."""
        # A million tuples should not cost a call each.
        are_tuples = all(isinstance(first, tuple) for first in containers[:1])
        contents = containers if are_tuples else list(map(elements_of, containers))
        if are_immutable(chain.from_iterable(contents)):
            return ()
        self._frozen.update(zip(map(id, containers), containers, strict=True))
        return chain.from_iterable(contents)

    def _record_unusual_containers(self, kind: Any, containers: list[Any]) -> Iterable[Any]:
        """Record objects of a subclass of a standard container, or mappings that are not dicts."""
        base = next((base for base in kind.__mro__ if base in CONTAINERS or base in FROZEN_CONTAINERS), None)
        if base is None:
            if self._is_in_pydantic:
                return ()
            try:
                return self._record_containers(dict, containers, dict)
            except Exception:  # noqa: BLE001 - code of the application; the codec reports what is wrong
                return ()
        if kind.__new__ is not base.__new__ and inspect.isbuiltin(kind.__new__):
            return ()  # A class that is written in C, such as `time.struct_time`, needs its own `__new__`.
        without_attributes = [container for container in containers if not object.__getstate__(container)]
        if base in FROZEN_CONTAINERS:
            return self._record_frozen(without_attributes)
        return self._record_containers(base, without_attributes, functools.partial(_copy_of_subclass, base))

    def _record_containers(self, kind: Any, containers: list[Any], copy_of: Callable[[Any], Any]) -> Iterable[Any]:
        """Record some containers. ``copy_of`` returns a shallow copy, which is an instance of the standard ``kind``."""
        copies = list(map(copy_of, containers))
        self._copies.update(zip(map(id, containers), copies, strict=True))
        if kind is set:
            return ()

        def elements() -> Iterator[Any]:
            return chain.from_iterable(map(dict.values if issubclass(kind, dict) else kind.__iter__, copies))

        if are_immutable(elements()):
            return ()
        self._containers += copies
        return elements()

    def copy(self) -> Any:
        """Return a copy of the value as it was. Other threads can run meanwhile. Each call returns the same copy."""
        # All objects must exist before any is filled, because they may refer to each other.
        for objects in self._objects:
            objects.create()
            self._copies.update(zip(map(id, paced(objects.originals)), objects.clones, strict=True))
        while self._frozen:
            self._copy_frozen(self._frozen.popitem()[1])
        for objects in self._objects:
            objects.fill(self._copies_of)
        for container in paced(self._containers):
            self._fill_container(container)
        (self._value,) = self._copies_of([self._value])
        # Free the records before the copy is encoded.
        for record in (self._originals, self._copies, self._objects, self._containers):
            record.clear()
        return self._value

    def _copies_of(self, values: Any) -> list[Any]:
        """Return the values of a collection, in which each recorded part is replaced by its copy."""
        return list(map(self._copies.get, map(id, values), paced(values) if len(values) > _SHORT else values))

    def _copy_frozen(self, original: Any) -> None:
        """Copy a tuple or a frozendict. It cannot be filled later, so such containers inside it are copied first."""
        elements = elements_of(original)
        for inner in elements:
            if id(inner) in self._frozen:
                self._copy_frozen(self._frozen.pop(id(inner)))
        self._copies[id(original)] = with_elements(original, self._copies_of(elements))

    def _fill_container(self, container: Any) -> None:
        # The container's own methods may do something else: the `update` of a `Counter` adds to the old values.
        if isinstance(container, dict):
            keys = list(dict.keys(container))
            dict.update(container, zip(keys, self._copies_of(dict.values(container)), strict=True))
        else:
            base: Any = list if isinstance(container, list) else collections.deque
            elements = self._copies_of(list(base.__iter__(container)))
            base.clear(container)
            base.extend(container, elements)


def copy_now(value: Any) -> Any:
    """Return a copy of a bulky value, for code in the event loop that cannot wait for a thread."""
    return Snapshot(value, MAX_PARTS_IN_LOOP).copy()


def _copy_of_subclass(base: Any, container: Any) -> Any:
    """Return a shallow copy of an object whose class derives from ``base``, using only the methods of ``base``."""
    clone = base.__new__(type(container))
    if base is collections.OrderedDict:
        for key in base.__iter__(container):
            base.__setitem__(clone, key, dict.__getitem__(container, key))
    elif base is collections.defaultdict:
        base.__init__(clone, container.default_factory, dict.items(container))
    elif base is collections.deque:
        base.__init__(clone, base.__iter__(container), container.maxlen)
    elif issubclass(base, dict):
        dict.update(clone, dict.items(container))
    else:
        base.__init__(clone, base.__iter__(container))
    return clone


def _mutable_by_class(values: list[Any]) -> dict[type, list[Any]]:
    """Return the values that may be mutable, by their classes."""
    kinds = set(map(type, values))
    mutable_kinds = kinds - IMMUTABLE
    if mutable_kinds != kinds:
        values = list(compress(values, map(mutable_kinds.__contains__, map(type, values))))
    if len(mutable_kinds) == 1:
        return {mutable_kinds.pop(): values}
    groups = collections.defaultdict(list)
    for value in values:
        groups[type(value)].append(value)
    return groups


def _column(objects: list[Any], name: str) -> list[Any]:
    """Return one field of each object; ``MISSING`` where it is not set."""
    try:
        return list(map(operator.attrgetter(name), objects))
    except AttributeError:
        return [getattr(original, name, MISSING) for original in objects]


def _copy_function(value: Any) -> Callable[[Any], Any] | None:
    """Return the function that copies values like this one, which has no fields; None if they are shared."""
    if (custom := custom_type_of(value)) is not None:
        return custom.copy
    return shared_copy if is_buffer(value) else None


@functools.lru_cache(maxsize=1024)
def _has_plain_attributes(cls: Any) -> bool:
    """Return whether a class has fields, which can be read and set without running any code."""
    layout = layout_of(cls)
    if type(layout) is not Layout or has_iterators(cls):
        return False
    descriptors = (inspect.getattr_static(cls, name, None) for name in layout.names)
    return all(type(found) is types.MemberDescriptorType or not hasattr(found, "__set__") for found in descriptors)


def _cost_of(cls: Any) -> int:
    """Return how many of the ``MAX_PARTS`` an object of a class uses."""
    is_copied_whole = layout_of(cls) is not None and not _has_plain_attributes(cls)
    return SLOW_PART_COST if is_copied_whole else 1


def _shallow_copies(layout: Layout, objects: list[Any]) -> list[Any]:
    """Return objects that have the same attributes as these, including the attributes that are not sent."""
    clones = list(map(layout.new, paced(objects)))
    if hasattr(objects[0], "__dict__"):
        _exhaust(map(dict.update, map(vars, paced(clones)), map(vars, objects)))
    for name, slot in layout.slots.items():
        if name not in (*layout.names, _SET_FIELDS):
            for original, clone in zip(paced(objects), clones, strict=True):
                try:  # noqa: SIM105 - `suppress` would take most of the time
                    slot.__set__(clone, slot.__get__(original))
                except AttributeError:  # The slot is empty.
                    pass
    return clones


def _store_all(layout: Layout, objects: list[Any], name: str, values: Iterable[Any]) -> None:
    """Set one field in each of some objects, even if their class is frozen."""
    if name in layout.slots:
        _exhaust(map(layout.slots[name].__set__, paced(objects), values))
    else:
        _exhaust(map(object.__setattr__, paced(objects), repeat(name), values))


def _exhaust(iterator: Iterator[Any]) -> None:
    collections.deque(iterator, maxlen=0)
