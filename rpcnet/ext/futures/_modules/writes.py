"""Finds the variables and objects that some code writes to, also through the own functions that it calls.

``source.py`` says that a statement assigns to ``config.LIMIT``. This file looks ``config`` up in the running program.
The rules of this file:

* A lookup runs no code of the application, such as a property.
* A name is only followed if it is a global, an import, ``self`` in a method whose object is known, or an alias of one
  of these. So a write through any other local variable is missed.
* The code of libraries is not read.
"""

from __future__ import annotations

import inspect
import math
import sys
from collections import deque
from contextlib import suppress
from functools import cached_property, partial
from importlib.util import resolve_name
from types import FunctionType, MemberDescriptorType, MethodType, ModuleType
from typing import Any, NamedTuple

from rpcnet.ext.futures._script import program, streams
from rpcnet.ext.futures._script.caches import CachedFunction
from rpcnet.ext.futures._script.names import LAZY_IMPORT
from rpcnet.ext.futures._script.scopes import MAIN

from . import executed
from .source import MUTATORS, Action, Body, Chain, Effect, Source, source_of

MISSING: Any = object()
"""Stands for a variable that does not exist."""
_CONTAINERS = (dict, list, set, bytearray, deque)
MAX_WRAPPERS = 10


def attribute_of(owner: object, name: str) -> Any:
    """Return an attribute as it is stored, or ``MISSING``."""
    if type(owner) is ModuleType:
        value = vars(owner).get(name, MISSING)
        return _behind_lazy_import(owner, name) if type(value) is LAZY_IMPORT else value
    value = inspect.getattr_static(owner, name, MISSING)
    if type(value) is MemberDescriptorType and not issubclass(type(owner), type):  # It is a slot.
        try:
            return value.__get__(owner)
        except AttributeError, TypeError:
            return MISSING
    return value


def lazy_import_of(module: ModuleType, name: str) -> tuple[str, Chain] | None:
    """If a variable is a lazy import that is still unresolved, return its module and the attributes that lead on."""
    if type(vars(module).get(name)) is not LAZY_IMPORT:
        return None
    imported, attributes = source_of(module.__name__).top_level.imports.get(name, ("", ()))
    return absolute_name(imported, module.__name__), attributes


def _behind_lazy_import(module: ModuleType, name: str) -> Any:
    """Return what a lazy import stands for, if that is loaded already. Resolving it could run a module's code."""
    imported, attributes = lazy_import_of(module, name) or ("", ())
    if (submodule := sys.modules.get(".".join((imported, *attributes)))) is not None:
        return submodule
    value = program.variables_of(imported).get(attributes[0], MISSING) if attributes else MISSING
    return MISSING if type(value) is LAZY_IMPORT else value


def is_container(value: object) -> bool:
    """Return whether a value is a mutable built-in container or an array."""
    return issubclass(type(value), _CONTAINERS) or type(value).__name__ == "ndarray"


def absolute_name(name: str, importer: str) -> str:
    """Return the module that an import statement in the module ``importer`` names."""
    with suppress(ImportError):
        return resolve_name(name, program.variables_of(importer).get("__package__"))
    return name


class Sources(dict[str, Source]):
    """Reads the source of each module once."""

    def __missing__(self, module: str) -> Source:
        source = self[module] = source_of(module)
        return source


class Visit(NamedTuple):
    """A body that is being read."""

    module: str
    body: Body
    receiver: object
    """The object behind the body's first parameter, or ``MISSING``."""
    line: int | None
    """The line of the script that has led here; None in the script itself."""
    context: object = None
    """What a subclass of :class:`Writes` knows about the calls that have led here."""


class Writes:
    """Collects the writes of some code.

    Args:
        sources: where to find the source of modules.
        follows_references: whether naming a function counts as calling it.
    """

    def __init__(self, sources: Sources, *, follows_references: bool = False) -> None:
        self._sources = sources
        self._follows_references = follows_references
        self._assigned: set[tuple[int, str]] = set()
        """The variables that get a new value, each as the ``id`` of its owner and its name."""
        self._assigned_in_calls: set[tuple[int, str]] = set()
        """Those of them that a called function assigns."""
        self._changed: set[int] = set()
        """The ``id`` of each object that is changed in place."""
        self._open_owners: set[int] = set()
        """The ``id`` of each object that gets attributes whose names are computed."""
        self._unread: deque[Visit] = deque()
        self._seen: set[tuple[int, int, object]] = set()
        self._context: object = None
        """The context for the functions that the current effect calls."""
        self.whole_modules: set[int] = set()
        """With ``follows_references``: the ``id`` of each module that is used as a value, as in ``vars(config)``."""
        self.first_line = math.inf
        """The first line of the script that writes to an own module."""

    def assigns(self, owner: object, name: str) -> bool:
        return (id(owner), name) in self._assigned

    def assigns_in_a_call(self, owner: object, name: str) -> bool:
        return (id(owner), name) in self._assigned_in_calls

    def may_assign_any(self, owner: object) -> bool:
        return id(owner) in self._open_owners

    def changes(self, value: object) -> bool:
        return id(value) in self._changed

    def touches(self, owner: object, name: str, value: object) -> bool:
        """Return whether the code may write to a variable in any way."""
        return self.assigns(owner, name) or self.changes(value) or self.may_assign_any(owner)

    def addresses(self) -> set[int]:
        """Return the ``id`` of each object that is changed, or that has a variable which is assigned."""
        return {owner for owner, _ in self._assigned} | self._changed | self._open_owners

    def add(self, module: str, body: Body, *, follows_calls: bool = True) -> None:
        """Add the writes of a body."""
        self._read(Visit(module, body, MISSING, None), follows_calls=follows_calls)
        self._read_calls()

    def add_call(self, function: object) -> None:
        """Add the writes of calling an object."""
        self._context = None
        self._note_call(function, MISSING, None)
        self._read_calls()

    def _read_calls(self) -> None:
        while self._unread:
            self._read(self._unread.popleft())

    def _note_call(self, function: Any, receiver: object, line: int | None) -> None:
        """Queue the functions that a call runs. ``receiver`` is the object of which ``function`` is an attribute."""
        kind = type(function)
        if kind is MethodType:
            self._note_call(function.__func__, function.__self__, line)
        elif kind is classmethod:
            self._note_call(function.__func__, receiver if issubclass(type(receiver), type) else type(receiver), line)
        elif kind is staticmethod:
            self._note_call(function.__func__, MISSING, line)
        elif kind is partial:
            self._note_call(function.func, MISSING, line)
        elif kind is cached_property:
            self._note_call(function.func, receiver, line)
        elif kind is property:
            self._note_call(function.fget, receiver, line)
        elif issubclass(kind, type):
            self._note_function(attribute_of(function, "__init__"), MISSING, line)
        elif kind in (FunctionType, CachedFunction):
            self._note_function(function, receiver, line)
        else:
            self._note_function(attribute_of(kind, "__call__"), function, line)

    def _note_function(self, function: Any, receiver: object, line: int | None) -> None:
        for _ in range(MAX_WRAPPERS):
            if type(function) not in (FunctionType, CachedFunction):
                return
            module = function.__globals__.get("__name__") if type(function) is FunctionType else None
            if module is not None and (module == MAIN or program.is_own(module)):
                for body in self._sources[module].functions.get(function.__code__.co_qualname, ()):
                    self._unread.append(
                        Visit(module, body, receiver, None if module == MAIN else line or 0, self._context)
                    )
            function = vars(function).get("__wrapped__")

    def _read(self, visit: Visit, *, follows_calls: bool = True) -> None:
        key = id(visit.body), id(visit.receiver), visit.context
        if key in self._seen:
            return
        self._seen.add(key)
        for effect in visit.body.effects:
            if effect.action is Action.READS and not self._follows_references:
                continue
            owner, value = self._look_up(visit, without_alias(effect, visit.body))
            if not self._admit(visit, effect, owner, value):
                continue
            if effect.action is Action.READS and type(value) is ModuleType:
                self.whole_modules.add(id(value))
            if self._note_write(visit, effect, owner, value):
                self._note_line(visit, effect)
            if follows_calls:
                self._follow(effect, owner, value, effect.line if visit.line is None else visit.line)

    def _admit(self, visit: Visit, effect: Effect, owner: object, value: object) -> bool:
        """Return whether an effect counts. A subclass may also set ``_context`` here."""
        return True

    def _look_up(self, visit: Visit, chain: Chain) -> tuple[Any, Any]:
        """Return the owner of the variable that a chain names, and its value. Either may be ``MISSING``."""
        body = visit.body
        owner = MISSING
        value: Any = sys.modules.get(visit.module, MISSING)
        if chain[0] == body.first_parameter:
            value = visit.receiver
            chain = chain[1:]
        elif chain[0] in body.imports and body is not self._sources[visit.module].top_level:
            module, attributes = body.imports[chain[0]]
            value = sys.modules.get(absolute_name(module, visit.module), MISSING)
            chain = attributes + chain[1:]
        elif chain[0] in body.locals:
            value = MISSING
        elif chain == ("globals",):
            chain = ()
        for name in chain:
            if value is MISSING:
                return MISSING, MISSING
            owner = value
            value = attribute_of(owner, name)
        return owner, value

    def _note_write(self, visit: Visit, effect: Effect, owner: object, value: object) -> bool:
        """Record an effect if it is a write, and return whether it is."""
        name = effect.chain[-1]
        if effect.action is Action.ASSIGNS and owner is not MISSING:
            self._assigned.add((id(owner), name))
            if visit.line is not None:
                self._assigned_in_calls.add((id(owner), name))
        elif effect.action is Action.SETS_ANY_ATTRIBUTE and value is not MISSING:
            self._open_owners.add(id(value))
        elif effect.action is Action.CHANGES and is_container(value):
            self._changed.add(id(value))
        elif effect.action is Action.CALLS and _is_changed_by(owner, name):
            self._changed.add(id(owner))
        else:
            return False
        return True

    def _note_line(self, visit: Visit, effect: Effect) -> None:
        if visit.line is not None:
            self.first_line = min(self.first_line, visit.line)
            return
        imports = self._sources[visit.module].top_level.imports | visit.body.imports
        module, _ = imports.get(effect.chain[0], ("", ()))
        if program.is_own(absolute_name(module, visit.module)):
            self.first_line = min(self.first_line, effect.line)

    def _follow(self, effect: Effect, owner: object, value: Any, line: int) -> None:
        """Add the writes of the functions that an effect calls."""
        if value is MISSING:
            return
        if effect.action in (Action.CALLS, Action.READS):
            # The first parameter of a module's function, or of a method that is called on its class, is unknown.
            is_bound = type(value) is classmethod or not issubclass(type(owner), (ModuleType, type))
            self._note_call(value, owner if is_bound else MISSING, line)
        elif effect.action is Action.ASSIGNS and type(value) is property:
            self._note_call(value.fset, owner, line)
        elif effect.action is Action.CHANGES:
            self._note_function(attribute_of(type(value), "__setitem__"), value, line)
        elif effect.action is Action.DERIVES and issubclass(type(value), type):
            # The new class inherits the variables of its base, so the base can stand for it.
            for base in value.__mro__:
                if type(hook := vars(base).get("__init_subclass__")) is classmethod:
                    self._note_call(hook, value, line)
            for name in "__new__", "__init__":
                hook = attribute_of(type(value), name)
                self._note_function(getattr(hook, "__func__", hook), value, line)


class ExecutedWrites(Writes):
    """Leaves out the statements that certainly have not run.

    A line of a function may also have run before observing began (``executed.py``). So the context of a visit says
    whether the statement that has led to it was observed. If it was not, all lines of the function count.
    """

    def __init__(self, sources: Sources) -> None:
        super().__init__(sources)
        self._files: dict[str, executed.File | None] = {}
        self._skipped: dict[executed.File, set[int]] = {}
        """The lines of the effects that were left out."""

    def is_outdated(self) -> bool:
        """Return whether a statement that was left out has run since."""
        return not all(lines.isdisjoint(file.lines) for file, lines in self._skipped.items())

    def _admit(self, visit: Visit, effect: Effect, owner: object, value: object) -> bool:
        if visit.module not in self._files:
            self._files[visit.module] = executed.file_of(visit.module)
        file = self._files[visit.module]
        is_observed = visit.context
        if is_observed is None:  # No call has led here.
            is_observed = file is not None and effect.line > file.last_unobserved_line
        self._context = is_observed
        lines = range(effect.line, effect.last_line + 1)
        if file is None or not is_observed or not file.lines.isdisjoint(lines):
            return True
        # Most lines are of no interest. Waiting for them would repeat the search whenever the script has moved on.
        is_relevant = effect.action is not Action.CALLS or _is_changed_by(owner, effect.chain[-1]) or _is_own(value)
        is_script_global = effect.action is Action.ASSIGNS and owner is sys.modules.get(MAIN)
        if is_relevant and not is_script_global and (owner is not MISSING or value is not MISSING):
            self._skipped.setdefault(file, set()).update(lines)
            return False
        return True


def _is_own(function: Any) -> bool:
    """Return whether calling an object may run code of an own module."""
    is_wrapper = type(function) in (MethodType, classmethod, staticmethod, partial)
    return is_wrapper or program.own_module_of(function) is not None


def without_alias(effect: Effect, body: Body) -> Chain:
    """Return the chain of an effect, with an alias at its start replaced by what the alias stands for."""
    first, *rest = effect.chain
    is_definition = effect.action is Action.ASSIGNS and not rest
    return effect.chain if is_definition or first not in body.aliases else (*body.aliases[first], *rest)


def _is_changed_by(value: object, method: str) -> bool:
    """Return whether calling a method of a library's object changes that object."""
    if is_container(value):
        return method in MUTATORS
    if type(value) is FunctionType:
        return method == "register"  # It is from `functools.singledispatch`.
    return method in ("seed", "manual_seed", "setstate", "set_state") and streams.is_generator(type(value))
