"""In a worker: lets the objects that the initializer has stored see the globals of the running task.

The initializer has its own copy of the script's globals, and so has each task. After ``model = Model(OPTIONS)`` in the
initializer, ``model.options`` is the initializer's copy. A task that changes ``OPTIONS`` would not affect the model.

So after the initializer, the worker looks for *links*: references from stored objects to a mutable global, or to a part
of it. While a task with its own copy of that global runs, each link points to that copy.

Two kinds of changes cannot reach a stored object, and so fail the task:

* A stored function reads globals by their names, from the initializer's dictionary. A link covers a change in place
  there too, but not an assignment.
* A tuple, a set or the key of a dictionary cannot be pointed elsewhere. A global that is held in such a way is
  *pinned*. It gets no links at all, because a mixture of two copies would break lookups by identity.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from functools import partial
from itertools import islice
from types import CellType, FunctionType, MemberDescriptorType, MethodType, ModuleType
from typing import Any, NamedTuple

from rpcnet.ext.futures._pickles import digest_of

from . import scopes, streams
from .caches import CachedFunction
from .functions import is_mutable
from .names import names_in
from .picklers import ResultPickler
from .scopes import MAIN, Namespace

_MAX_OBJECTS = 10_000
"""The most objects that one search visits."""
_MAX_ITEMS = 1000
"""How many items of a container are searched."""
_MAX_COMPARED_BYTES = 64 << 10
"""A pinned global with a longer pickle is not checked for changes, which would slow every task down."""
_MISSING = object()
_SCALARS = frozenset({type(None), bool, int, float, str, bytes})


class _Slot(NamedTuple):
    """A key or an attribute."""

    key: Any
    is_attribute: bool = False

    def read(self, holder: Any) -> Any:
        try:
            return object.__getattribute__(holder, self.key) if self.is_attribute else holder[self.key]
        except LookupError, AttributeError, TypeError, ValueError:
            return _MISSING

    def write(self, holder: Any, value: object) -> None:
        if not self.is_attribute:
            holder[self.key] = value
        elif isinstance(holder, type):
            type.__setattr__(holder, self.key, value)
        else:
            object.__setattr__(holder, self.key, value)


class _Link(NamedTuple):
    holder: Any
    slot: _Slot
    original: object
    paths: list[tuple[_Slot, ...]]
    """The ways from a dictionary of globals to the object."""


class _Reader(NamedTuple):
    """A stored function that reads a global."""

    variable: str
    """The variable that leads to the function."""
    cls: type | None
    """The class through which it does. A task that brings this class has its own copy of the function."""


class StoredObjects:
    """What the initializer has stored. Create it after the initializer has run."""

    def __init__(self) -> None:
        self._globals = scopes.initial.namespaces.get(MAIN, {})
        self._initialized = scopes.initialized.get(MAIN, {})
        self._paths = _paths_in({name: value for name, value in self._globals.items() if name not in self._initialized})
        self._links: dict[tuple[int, _Slot], _Link] = {}
        self._readers: dict[str, set[_Reader]] = {}
        """By the name of each global."""
        self._pinned: dict[str, set[str]] = {}
        """By the name of each pinned global: the stored variables that hold it."""
        self._methods: dict[type, Namespace] = {}
        """The methods of the stored objects' classes, as the initializer has loaded them."""
        for owner, variables in scopes.initialized.items():
            holder = variables if owner == MAIN else scopes.initial.classes.get(owner, scopes.initial.named.get(owner))
            for name, value in variables.items():
                self._search(name, holder, _Slot(name, is_attribute=owner != MAIN), value)
        for cache, function in scopes.initial.caches.values():
            for entry in cache.entries():
                self._search(getattr(function, "__name__", ""), None, _Slot(None), entry)
        self._links = {key: link for key, link in self._links.items() if link.paths[0][0].key not in self._pinned}
        self._pinned = {name: holders for name, holders in self._pinned.items() if _digest(self._globals[name])}

    def __bool__(self) -> bool:
        """Return whether tasks need :meth:`run`."""
        return bool(self._links or self._readers or self._pinned)

    def _search(self, variable: str, holder: object, slot: _Slot, value: object) -> None:
        """Find the links and the functions that one stored variable leads to."""
        unread: deque[tuple[Any, _Slot, Any, type | None]] = deque([(holder, slot, value, None)])
        seen: set[int] = set()
        while unread and len(seen) < _MAX_OBJECTS:
            holder, slot, value, cls = unread.popleft()
            paths = self._paths.get(id(value))
            if paths and holder is not None and not isinstance(holder, tuple):
                self._links[id(holder), slot] = _Link(holder, slot, value, paths)
            elif paths and not streams.is_generator(type(value)):  # Each copy of a generator gets a stream.
                self._pinned.setdefault(paths[0][0].key, set()).add(variable)
            elif id(value) not in seen:
                seen.add(id(value))
                inside = self._inside(value, _Reader(variable, cls))
                # A large table has mostly numbers and strings, which lead nowhere, and would only fill the queue.
                unread += (reference for reference in inside if type(reference[2]) not in _SCALARS)

    def _inside(self, value: Any, reader: _Reader) -> Iterator[tuple[Any, _Slot, Any, type | None]]:
        """Yield what an object refers to: the holder, the slot, the value, and the class that has led there."""
        nowhere = _Slot(None)
        if type(value) is FunctionType:
            for cell in value.__closure__ or ():
                slot = _Slot("cell_contents", is_attribute=True)
                yield cell, slot, slot.read(cell), reader.cls
            if value.__globals__ is self._globals:
                for name in self._globals.keys() & names_in(value.__code__):
                    self._readers.setdefault(name, set()).add(reader)
                    yield self._globals, _Slot(name), self._globals[name], reader.cls
        elif issubclass(type(value), type):
            if any(value is cls for cls in scopes.initial.classes.values()):
                methods = {name: member for name, member in vars(value).items() if _function_of(member) is not None}
                self._methods[value] = methods
                yield from ((None, nowhere, _function_of(member), value) for member in methods.values())
                yield from ((None, nowhere, base, reader.cls) for base in value.__bases__)
        elif type(value) in (MethodType, partial, CachedFunction):
            for name in "__func__", "__self__", "func", "args", "keywords", "__wrapped__":
                yield None, nowhere, getattr(value, name, None), reader.cls
        else:
            yield from ((value, slot, part, reader.cls) for slot, part in _parts(value))
            if type(value) in (dict, set, frozenset):
                yield from ((None, nowhere, key, reader.cls) for key in islice(value, _MAX_ITEMS))
            yield None, nowhere, type(value), reader.cls

    def run(self, function: Callable[..., Any], args: tuple[Any, ...], replaced_globals: Collection[str]) -> Any:
        """Call the function of the task that has just been loaded, with the links pointing to its globals.

        ``replaced_globals`` are the names that refer to other objects in the script by now, and so have no links.
        """
        scope = scopes.current
        variables = scope.namespaces.get(MAIN, {})
        for cls, methods in self._methods.items():
            # An earlier task may have brought the class, and bound its methods to that task's globals.
            if cls not in scope.classes.values():
                for name, method in methods.items():
                    if vars(cls).get(name) is not method:
                        type.__setattr__(cls, name, method)
        moved = self._move_links(variables, replaced_globals)
        before = {name: variables.get(name, _MISSING) for name in self._readers}
        pinned = {name: variables[name] for name in self._pinned if name in variables and name not in replaced_globals}
        digests = {name: _digest(value) for name, value in pinned.items()}
        try:
            result = function(*args)
        finally:
            for link, copy in moved:
                self._move(link, copy, link.original, variables)
        for name, value in before.items():
            if variables.get(name, _MISSING) is not value:
                self._check_assignment(name, variables.get(name), scope)
        for name, value in pinned.items():
            if _digest(value) != digests[name] and (holders := self._pinned[name] & _names_used_in(scope)):
                raise RuntimeError(
                    f"the task has changed the global {name!r}, but {min(holders)!r} from the initializer has its own "
                    "copy; pass the value as an argument"
                )
        return result

    def _move_links(self, variables: Namespace, replaced_globals: Collection[str]) -> list[tuple[_Link, object]]:
        moved: list[tuple[_Link, object]] = []
        for link in self._links.values():
            for path in link.paths:
                copy: Any = variables
                for slot in path:
                    copy = slot.read(copy)
                if path[0].key not in replaced_globals and type(copy) is type(link.original):
                    self._move(link, link.original, copy, variables)
                    moved.append((link, copy))
                    break
        return moved

    def _move(self, link: _Link, old: object, new: object, variables: Namespace) -> None:
        """Point a link to another object, unless a task has assigned to its slot."""
        # Each task starts with the variables that the initializer has set.
        holder = variables if link.holder is self._initialized else link.holder
        current = vars(holder).get(link.slot.key) if isinstance(holder, type) else link.slot.read(holder)
        if current is old:
            with suppress(AttributeError, TypeError):  # The attribute is read-only.
                link.slot.write(holder, new)

    def _check_assignment(self, name: str, value: object, scope: scopes.Scope) -> None:
        """Raise if a stored function that the task can reach has missed its assignment to a global."""
        old = self._globals.get(name)
        if type(value) is type(old) and not is_mutable(value) and value == old:
            return
        names = _names_used_in(scope)
        for reader in self._readers[name]:
            if reader.variable in names and reader.variable != name and reader.cls not in scope.classes.values():
                raise RuntimeError(
                    f"the task has assigned to the global {name!r}, but {reader.variable!r} from the initializer still "
                    f"reads the old value; pass the value as an argument, or keep it in a global dict"
                )


def _names_used_in(scope: scopes.Scope) -> set[str]:
    """Return the globals and attributes that the functions and methods of a task name."""
    members = list(scope.named.values())
    members += [member for cls in scope.classes.values() for member in vars(cls).values()]
    functions = filter(None, map(_function_of, members))
    return {name for function in functions for name in names_in(function.__code__)}


class _ContentPickler(ResultPickler):
    """Leaves out random generators, because drawing from one is no change that a stored object has to see."""

    def _reduce_value(self, value: Any, kind: type) -> Any:
        return (int, ()) if streams.is_generator(kind) else NotImplemented


def _digest(value: object) -> bytes | None:
    """Return the digest of a value; None if it is large or cannot be pickled."""
    with suppress(Exception):  # Pickling runs code of the application.
        pickled = _ContentPickler().pickled(value)
        if pickled.size <= _MAX_COMPARED_BYTES:
            return digest_of(pickled)
    return None


def _function_of(member: Any) -> FunctionType | None:
    """Return the function behind a member of a class, or None."""
    if type(member) in (classmethod, staticmethod):
        member = member.__func__
    elif type(member) is property:
        member = member.fget
    return member if type(member) is FunctionType else None


def _parts(value: Any) -> Iterator[tuple[_Slot, object]]:
    """Yield the first items of a container, and the attributes of an instance."""
    kind = type(value)
    if issubclass(kind, (type, ModuleType, FunctionType, CellType)):
        return
    if issubclass(kind, dict):
        yield from ((_Slot(key), item) for key, item in islice(dict.items(value), _MAX_ITEMS))
    elif issubclass(kind, (list, tuple)):
        yield from ((_Slot(index), item) for index, item in enumerate(islice(value, _MAX_ITEMS)))
    attributes = _Slot("__dict__", is_attribute=True).read(value)
    names = list(attributes) if type(attributes) is dict else []
    for cls in kind.__mro__:
        if "__slots__" in vars(cls):
            names += [name for name, member in vars(cls).items() if type(member) is MemberDescriptorType]
    for name in names:
        slot = _Slot(name, is_attribute=True)
        yield slot, slot.read(value)


def _paths_in(variables: Namespace) -> dict[int, list[tuple[_Slot, ...]]]:
    """Return the ways to each mutable object that some globals lead to, by its ``id``. The shortest way comes first."""
    paths: dict[int, list[tuple[_Slot, ...]]] = {}
    unread: deque[tuple[tuple[_Slot, ...], object]] = deque()
    unread += [((_Slot(name),), value) for name, value in variables.items() if name != "__builtins__"]
    while unread and len(paths) < _MAX_OBJECTS:
        path, value = unread.popleft()
        if value is _MISSING or type(value) is CachedFunction or not is_mutable(value):
            continue
        if id(value) not in paths:
            unread += [((*path, slot), part) for slot, part in _parts(value)]
        paths.setdefault(id(value), []).append(path)
    return paths
