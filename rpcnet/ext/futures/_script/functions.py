"""A function that is pickled once for many tasks, and the pickler of their arguments.

The rules of this file:

* An item may need a class that the function lacks. Pickling it for each item would take longer than a short task. If it
  uses mutable globals, it becomes a *supplement*: a further pickle by the function's pickler, which refers to the
  objects of the earlier ones. A task loads all supplements before its own, so other classes get *independent* pickles.
* A function in an item is pickled with that item. If its globals share a mutable object with the mapped function,
  the task is pickled as a whole, as by ``submit``.
* With ``keep_globals``, all classes and top-level functions are supplements, so that their globals are kept too.
* Equal objects must not share what their tasks change. So the digest of a kept function includes whose method it is.
* With ``keep_globals``, ``submit`` remembers large functions. It misses only what a forked pool misses too: changes in
  place to globals. Whatever that pool would pickle, such as the arguments of a ``partial``, is compared each time.
"""

from __future__ import annotations

import itertools
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from enum import Enum
from functools import partial
from logging import Logger
from pathlib import PurePath
from re import Pattern
from types import BuiltinMethodType, CellType, FunctionType, MethodType, ModuleType
from typing import Any, NamedTuple

from rpcnet._core.codec.shared_parts import SHARED_BYTES
from rpcnet.ext.futures._pickles import Pickle, digest_of

from . import scopes
from .kept import Kept
from .names import names_in
from .picklers import Contents, DataPickler, TaskPickler, has_identity, is_definition
from .reducers import Reduced
from .scopes import Namespace

_MAX_SUPPLEMENTS = 64
_MISSING = object()
_WITHOUT_STATE = (
    int,
    float,
    str,
    bytes,
    type(None),
    PurePath,
    ModuleType,
    type,
    FunctionType,
    BuiltinMethodType,
    Logger,
    Pattern,
    Enum,
)


class FunctionPickles(NamedTuple):
    """A function and its supplements."""

    pickles: tuple[Pickle, ...] = ()
    size: int = 0
    digest: bytes | None = None
    """Under which the workers keep it, if they do."""
    independent: tuple[int, ...] = ()
    """The positions of the pickles that are not supplements."""


class FunctionPickler(TaskPickler):
    """Pickles a function immediately, and its supplements on demand. It keeps all their objects alive.

    Args:
        function: any callable.
        contents: where to note what it finds.
        in_files: whether the workers can open files of the script.
        identity: if they keep the function, what tells it from equal ones.
    """

    def __init__(self, function: object, contents: Contents, *, in_files: bool, identity: bytes | None = None) -> None:
        super().__init__(contents, in_files=in_files)
        self.result = FunctionPickles(digest=identity)
        """It is replaced instead of changed, because another thread reads it."""
        self.numbers: dict[int, int] = {}
        """Of the definitions, by address."""
        self.independent: dict[int, int] = {}
        """The positions of the independent classes, by address."""
        self.original = function
        self.globals: dict[int, Namespace] = {}
        """The values that were pickled, by the address of their namespace."""
        self.lock = threading.RLock()
        self._variables: list[tuple[Callable[[], object], object]] = []
        """How to read each global, class attribute and variable of a closure, and what it was."""
        self._addresses: set[int] = set()
        self._room = _MAX_SUPPLEMENTS
        self._attributes: list[tuple[object, set[str]]] = []
        self._append(self.pickled(function))

    def add(self, definition: object) -> None:
        """Pickle a definition for all items, if there is room."""
        if not self._room:
            return
        self._room -= 1
        if self.result.digest is None:
            with suppress(_NotIndependent):
                pickled = _IndependentPickler(self).pickled(definition)
                self.independent[id(definition)] = len(self.result.pickles)
                self._append(pickled)
                return
        before = dict(self.numbers), {key: dict(each) for key, each in self.globals.items()}
        try:
            self._append(self.pickled(definition))
        except BaseException:
            self._room = 0  # its memo has objects that no worker will get
            self.numbers, self.globals = before
            raise

    def addresses(self) -> set[int]:
        """Return those of all objects that the function and its supplements have."""
        self._addresses = self._addresses or set(self.memo.copy())
        return self._addresses

    def is_outdated(self) -> bool:
        """Return whether the script has assigned to a variable that was pickled, or has added one."""
        is_assigned = any(read() is not value for read, value in self._variables)
        return is_assigned or any(not names.issuperset(vars(each)) for each, names in self._attributes)

    def _append(self, pickled: Pickle) -> None:
        earlier, size, digest, _ = self.result
        self._addresses.clear()
        digest = None if digest is None else digest_of(pickled, digest)
        pickled = pickled.captured(in_files=self.in_files).for_sending(in_files=self.in_files)
        self.result = FunctionPickles((*earlier, pickled), size + pickled.size, digest, (*self.independent.values(),))

    def _forget_values(self) -> None:
        pass

    def _shares(self, namespace: Namespace) -> bool:
        return True

    def _choose_globals(self, namespace: Namespace, variables: Namespace) -> Namespace:
        known = self.globals.setdefault(id(namespace), {})
        self._note(partial(namespace.get, name, _MISSING) for name in variables if name not in known)
        return {name: known.setdefault(name, value) for name, value in variables.items()}

    def _number(self, definition: Any, closure: Iterable[CellType]) -> int:
        self._note(partial(_content, cell) for cell in closure)
        self._note(partial(vars(definition).get, name, _MISSING) for name in vars(definition))
        self._attributes.append((definition, {*vars(definition), "__slotnames__"}))
        if type(definition) is FunctionType:
            namespace, names = definition.__globals__, names_in(definition.__code__)
            self._note(partial(namespace.get, name, _MISSING) for name in names if name not in namespace)
        return self.numbers.setdefault(id(definition), len(self.numbers))

    def _note(self, readers: Iterable[Callable[[], object]]) -> None:
        if self.result.digest is not None:
            self._variables += [(read, read()) for read in readers]


def _content(cell: CellType) -> object:
    try:
        return cell.cell_contents
    except ValueError:
        return _MISSING


class ItemPickler(TaskPickler):
    """Pickles the arguments for a function that has a pickle of its own."""

    def __init__(self, function: FunctionPickler) -> None:
        super().__init__(function.contents, in_files=function.in_files)
        self.function = function
        self._is_kept = function.result.digest is not None
        self._shared: list[int] = []
        """The addresses of an item's mutable globals; once it is pickled, of what it shares with the function."""

    def captured(self, value: object) -> Pickle:
        pickled = self.pickled(value)
        if self._shared:
            self._shared.clear()
            pickled = TaskPickler(self.contents, in_files=self.in_files).pickled([self.function.original, value, {}])
        return pickled if pickled.size < SHARED_BYTES else pickled.captured(in_files=self.in_files)

    def _reduce_definition(self, value: Any) -> Reduced:
        function, key = self.function, id(value)
        if key in self.contents.imported:
            return NotImplemented
        with function.lock:
            if key not in function.numbers and key not in function.independent and self._is_for_all_items(value):
                function.add(value)
            if key in function.independent:
                return scopes.independent_class, (function.independent[key],)
            if key in function.numbers:
                return scopes.definition, (function.numbers[key],)
            return super()._reduce_definition(value)

    def _is_for_all_items(self, value: Any) -> bool:
        is_top_level = type(value) is FunctionType and value.__globals__.get(value.__qualname__, _MISSING) is value
        return (isinstance(value, type) or (self._is_kept and is_top_level)) and is_definition(value)

    def _shares(self, namespace: Namespace) -> bool:
        return id(namespace) in self.function.globals

    def _choose_globals(self, namespace: Namespace, variables: Namespace) -> Namespace:
        known = self.function.globals.get(id(namespace), {})
        if self._is_kept:
            return {name: value for name, value in variables.items() if name not in known}
        self._shared += [id(value) for value in variables.values() if _is_mutable(value)]
        return variables

    def _forget_values(self) -> None:
        if self._shared:
            inside = [key for key, (_, value) in self.memo.copy().items() if has_identity(value)]
            self._shared = [*self.function.addresses().intersection(self._shared + inside)]
        super()._forget_values()


class _NotIndependent(Exception):
    pass


class _IndependentPickler(TaskPickler):
    """Gives up on a class that may share something with the function."""

    def __init__(self, function: FunctionPickler) -> None:
        super().__init__(function.contents, in_files=function.in_files)
        self._function = function

    def _reduce_definition(self, value: Any) -> Reduced:
        if id(value) in self._function.numbers:
            return scopes.definition, (self._function.numbers[id(value)],)
        return super()._reduce_definition(value)

    def _shares(self, namespace: Namespace) -> bool:
        return id(namespace) in self._function.globals

    def _choose_globals(self, namespace: Namespace, variables: Namespace) -> Namespace:
        if any(map(_is_mutable, variables.values())):
            raise _NotIndependent
        known = self._function.globals.get(id(namespace), {})
        return {name: known.get(name, value) for name, value in variables.items()}


def _is_mutable(value: object) -> bool:
    return (
        any(map(_is_mutable, value)) if isinstance(value, (tuple, frozenset)) else not isinstance(value, _WITHOUT_STATE)
    )


def _owners(function: Any) -> Iterator[object]:
    """Yield the objects in which a callable has state of its own."""
    if type(function) is partial:
        for each in function.func, *function.args, *function.keywords.values():
            yield from _owners(each)
    elif type(function) is FunctionType:
        yield from function.__closure__ or ()
    elif _is_mutable(owner := function.__self__ if type(function) in (MethodType, BuiltinMethodType) else function):
        yield owner


class RememberedFunctions:
    """What an executor with ``keep_globals`` knows of its latest functions. Any thread may use it."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._picklers = Kept[FunctionPickler]()
        """Those of ``submit``, if they are large."""
        self._identities = Kept[tuple[bytes, list[object]]]()
        """By the addresses of a function's owners, which it keeps alive."""
        self._serials = itertools.count()

    def pickler(self, function: object, contents: Contents, *, in_files: bool) -> FunctionPickler:
        """Pickle a function as it is now."""
        if not (owners := list(_owners(function))):
            return FunctionPickler(function, contents, in_files=in_files, identity=b"")
        with self._lock:
            known = self._identities.get(key := _addresses(owners)) or (b"%d;" % next(self._serials), owners)
        pickler = FunctionPickler(function, contents, in_files=in_files, identity=known[0])
        with self._lock:
            self._identities.put(key, known, pickler.result.size)
        return pickler

    def pickled(
        self, function: object, args: object, contents: Contents, *, in_files: bool
    ) -> tuple[FunctionPickler, Pickle]:
        """Return the pickler of a function, which has ``contents`` if it is new, and the pickle of its arguments."""
        key = digest_of(DataPickler(in_files=in_files).pickled(function), _addresses(_owners(function)))
        with self._lock:
            pickler = self._picklers.get(key)
        if pickler is None or pickler.is_outdated():
            pickler = self.pickler(function, contents, in_files=in_files)
        pickled = ItemPickler(pickler).captured(args)
        with self._lock:
            if pickler.result.size >= SHARED_BYTES:
                self._picklers.put(key, pickler, pickler.result.size)
        return pickler, pickled

    def clear(self) -> None:
        """Make the next ``submit`` pickle its function again."""
        self._picklers = Kept()


def _addresses(values: Iterable[object]) -> bytes:
    return repr([*map(id, values)]).encode()
