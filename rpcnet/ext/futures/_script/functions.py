"""A function that is pickled once for many tasks, and the pickler of their arguments.

The rules of this file:

* An item may need a definition that the function lacks. Pickling it for each item would take longer than a short task,
  and would copy the globals that both use. So it becomes a *supplement*: a further pickle by the function's pickler,
  which refers to the objects of the earlier ones. The items only have its number.
* A lambda or a closure differs from item to item, so it stays in its item, without the globals that the function has.
* With ``keep_globals``, ``submit`` remembers large functions. It misses only what a forked pool misses too: changes in
  place to globals. Whatever that pool would pickle, such as the arguments of a ``partial``, is compared each time.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable
from functools import partial
from types import CellType, FunctionType, ModuleType
from typing import Any, NamedTuple

from rpcnet._core.codec.shared_parts import SHARED_BYTES
from rpcnet.ext.futures._pickles import Pickle, digest_of

from . import scopes
from .kept import Kept
from .picklers import Contents, DataPickler, TaskPickler, is_definition
from .reducers import Reduced
from .scopes import Namespace

_MAX_SUPPLEMENTS = 64
_MISSING = object()
_WITHOUT_IDENTITY = (int, float, str, bytes, type(None), ModuleType)


class FunctionPickles(NamedTuple):
    """A function and its supplements."""

    pickles: tuple[Pickle, ...] = ()
    size: int = 0
    digest: bytes | None = None
    """Under which the workers keep it, if they do."""


class FunctionPickler(TaskPickler):
    """Pickles a function immediately, and its supplements on demand. It keeps all their objects alive.

    Args:
        function: any callable.
        contents: where to note what it finds.
        in_files: whether the workers can open files of the script.
        is_kept: whether they keep the function.
    """

    def __init__(self, function: object, contents: Contents, *, in_files: bool, is_kept: bool) -> None:
        super().__init__(contents, in_files=in_files)
        self.result = FunctionPickles(digest=b"" if is_kept else None)
        """It is replaced instead of changed, because another thread reads it."""
        self.numbers: dict[int, int] = {}
        """Of the definitions, by address."""
        self.globals: dict[int, Namespace] = {}
        """The values that were pickled, by the address of their namespace."""
        self.lock = threading.RLock()
        self._variables: list[tuple[Callable[[], object], object]] = []
        """How to read each global, class attribute and variable of a closure, and what it was."""
        self._room = _MAX_SUPPLEMENTS
        self._append(function)

    def supplement(self, definition: object) -> None:
        """Give a definition a number, if there is room."""
        if self._room:
            self._room -= 1
            before = dict(self.numbers), {key: dict(each) for key, each in self.globals.items()}
            try:
                self._append(definition)
            except BaseException:
                self._room = 0  # its memo has objects that no worker will get
                self.numbers, self.globals = before
                raise

    def is_outdated(self) -> bool:
        """Return whether the script has assigned to a variable that was pickled."""
        return any(read() is not value for read, value in self._variables)

    def _append(self, value: object) -> None:
        pickled, (earlier, size, digest) = self.pickled(value), self.result
        digest = None if digest is None else digest_of(pickled, digest)
        pickled = pickled.captured(in_files=self.in_files).for_sending(in_files=self.in_files)
        self.result = FunctionPickles((*earlier, pickled), size + pickled.size, digest)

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

    def _reduce_definition(self, value: Any) -> Reduced:
        if id(value) in self.contents.imported:
            return NotImplemented
        with self.function.lock:
            if id(value) not in self.function.numbers and is_definition(value) and self._is_supplement(value):
                self.function.supplement(value)
            if id(value) in self.function.numbers:
                return scopes.definition, (self.function.numbers[id(value)],)
            return super()._reduce_definition(value)

    def _is_supplement(self, value: Any) -> bool:
        if type(value) is not FunctionType:
            return isinstance(value, type)
        if value.__globals__.get(value.__qualname__, _MISSING) is not value:
            return False
        # A task loads all supplements before its own. So unrelated functions with their own data stay in the items.
        known = self.function.globals.get(id(value.__globals__), {})
        shared = (known[name] for name in value.__code__.co_names if name in known)
        return self._is_kept or not all(isinstance(each, _WITHOUT_IDENTITY) for each in shared)

    def _shares(self, namespace: Namespace) -> bool:
        return id(namespace) in self.function.globals

    def _choose_globals(self, namespace: Namespace, variables: Namespace) -> Namespace:
        known = self.function.globals.get(id(namespace), {})
        if self._is_kept:
            return {name: value for name, value in variables.items() if name not in known}
        return {name: value for name, value in variables.items() if known.get(name, _MISSING) is not value}


class RememberedFunctions:
    """The latest functions of ``submit`` with ``keep_globals``, if they are large. Any thread may use it."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._picklers = Kept[FunctionPickler]()

    def pickled(
        self, function: object, args: object, contents: Contents, *, in_files: bool
    ) -> tuple[FunctionPickler, Pickle]:
        """Return the pickler of a function, which has ``contents`` if it is new, and the pickle of its arguments."""
        key = digest_of(DataPickler(in_files=in_files).pickled(function))
        with self._lock:
            pickler = self._picklers.get(key)
        if pickler is None or pickler.is_outdated():
            pickler = FunctionPickler(function, contents, in_files=in_files, is_kept=True)
        pickled = ItemPickler(pickler).captured(args)
        with self._lock:
            if pickler.result.size >= SHARED_BYTES:
                self._picklers.put(key, pickler, pickler.result.size)
        return pickler, pickled

    def clear(self) -> None:
        """Make the next ``submit`` pickle its function again."""
        self._picklers = Kept()
