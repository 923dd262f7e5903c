"""Finds the variables of own modules that a task may use, and decides which of them a worker must be told about.

The search starts at the objects that a task's pickles import, and never enters the script or the code of a library::

    from                to
    a module            those of its variables whose names the code uses
    a function          its module, its closure, the function that it wraps, and the modules that it imports
    a class             its bases and its members
    a container         the functions, classes and instances of own classes in it, or in its inner containers
    an import           its module. If the script has not loaded that module: the names and imports in its source
    any other object    its class, and those of its attributes whose names the code uses

What becomes of a variable depends on who writes to it. The first row that applies decides. A statement of the script
or of an import only counts if it may have run::

    who writes to it                                    the variable is
    the initializer                                     left to the initializer, which starts from the script's value
    a statement of the script                           a setting
    a function that tasks may call too                  left to the tasks, because it may be a cache or a lazy value
    a function that only the script calls               a setting
    the import of a module that no task needs           a setting if it is plain data, because an import has effects
    the import of a module                              left to that module, which is a plugin
    unknown, but it differs from its literal default    a setting
"""

from __future__ import annotations

import builtins
import enum
import sys
from collections import ChainMap, OrderedDict, defaultdict, deque
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import cached_property, partial
from importlib.util import resolve_name
from itertools import islice
from pathlib import PurePath
from types import CodeType, FunctionType, MappingProxyType, MemberDescriptorType, MethodType, ModuleType
from typing import Any, NamedTuple, TypeAlias

from rpcnet.ext.futures._script import program, streams
from rpcnet.ext.futures._script.caches import CachedFunction
from rpcnet.ext.futures._script.functions import is_mutable
from rpcnet.ext.futures._script.names import imports_in, names_in
from rpcnet.ext.futures._script.reducers import SINGLE_DISPATCH_CODE
from rpcnet.ext.futures._script.scopes import MAIN

from .draws import Draws, Verdict, judge
from .source import Action, Body, source_of, source_of_unloaded
from .writes import MISSING, ExecutedWrites, Sources, Writes, absolute_name, attribute_of, is_container, lazy_import_of

_MAX_SEARCHED = 20_000
"""The most objects that one search visits."""
_MAX_ITEMS = 256
"""How many items of a container are searched."""
_MAX_NESTED_ITEMS = 4 * _MAX_ITEMS
"""About how many items are searched in a container together with the containers inside it."""
_FROZENDICT: type = getattr(builtins, "frozendict", dict)  # Python 3.14 lacks it.
_MAPPINGS = (dict, _FROZENDICT, defaultdict, OrderedDict, ChainMap, MappingProxyType)
_CONTAINERS = (*_MAPPINGS, list, tuple, set, frozenset, deque)
_DESCRIPTORS = (classmethod, staticmethod, property, cached_property)
_COMPUTED_NAMES = frozenset({"getattr", "vars", "globals", "__dict__"})
"""Code with one of these names may use any variable of a module that it has as a value."""


class Place(NamedTuple):
    """Where a variable is: in a module, or in an object that attributes of that module lead to."""

    module: str
    path: tuple[str, ...]

    def __str__(self) -> str:
        return ".".join((self.module, *self.path))

    def owner(self) -> Any:
        """Return the object that has the variable in this process, or ``MISSING``."""
        owner = sys.modules.get(self.module, MISSING)
        for name in self.path[:-1]:
            owner = attribute_of(owner, name)
        return owner

    def value(self) -> Any:
        return attribute_of(self.owner(), self.path[-1])


class Writer(enum.Enum):
    """Who has given a variable its value in the script; see the table at the top of this file."""

    INITIALIZER = enum.auto()
    STATEMENT = enum.auto()
    TASKS = enum.auto()
    FUNCTION = enum.auto()
    UNKNOWN = enum.auto()


class Variable(NamedTuple):
    """A variable that may be a setting."""

    place: Place
    writer: Writer
    default: Any
    """The literal that the module's file assigns, or ``MISSING``."""
    is_in_place: bool
    """Whether the script changes the value in place. Otherwise it gives the variable a new value."""
    is_needed: bool
    """Whether tasks would certainly be wrong without the script's value."""
    precedes_imports: bool
    """Whether the script has set it before it imported a module that reads it."""


class Code(NamedTuple):
    """What runs in a worker."""

    imported: list[object]
    """The modules, functions and classes that are pickled by name."""
    by_value: frozenset[CodeType]


class _Writers(NamedTuple):
    """What each kind of code writes to."""

    script: _ScriptWrites
    initializer: Writes
    tasks: Writes
    imports: _ImportWrites


class Uses:
    """One search for what some tasks use. The constructor does the search."""

    def __init__(self, tasks: Code, initializer: Code) -> None:
        self._code = tasks, initializer  # Keeps the objects alive, whose addresses are the key of this search.
        sources = Sources()
        reach = _Reach()
        reach.add_code(initializer)
        by_initializer = reach.writes(sources)
        initializer_draws = reach.draws(sources)
        reach.add_code(tasks)
        script = _ScriptWrites(sources, tasks.by_value | initializer.by_value)
        late_names = _add_late_modules(reach, sources, script.anywhere.first_line)
        by_tasks = reach.writes(sources)
        reach.whole_modules = by_tasks.whole_modules
        by_imports = _ImportWrites(sources, reach, by_tasks)

        self._sizes = [(attributes, len(attributes)) for attributes in reach.dictionaries()]
        self._script_writes = script.anywhere
        self._reached = set(reach.objects)
        self._script_globals = set(program.variables_of(MAIN))
        self._module_count = len(sys.modules)
        self._own_modules = set(program.own_modules())
        self.modules = reach.modules
        """The names of the own modules that the tasks use."""
        self.variables: list[Variable] = []
        self.generators: list[Place] = []
        """The variables that hold a random generator."""
        self.plugins = by_imports.plugins
        """The modules whose import writes to a variable that the tasks use."""
        self.constants: dict[int, Place] | None = None
        """Caches the result of ``constants.find``."""
        self.classes = reach.classes
        self.lists_subclasses = "__subclasses__" in reach.names
        self.draws = Verdict()
        """Says which generators get no streams."""
        values = [*(value for _, _, value in reach.variables()), *program.variables_of(MAIN).copy().values()]
        if any(streams.is_generator(type(value)) for value in values):
            self.draws = judge(sources, reach.draws(sources), initializer_draws, reach.modules)
        self._add_variables(sources, reach, _Writers(script, by_initializer, by_tasks, by_imports), late_names)

    def _add_variables(self, sources: Sources, reach: _Reach, writers: _Writers, late_names: set[str]) -> None:
        """Apply the second table at the top of this file to each variable that the tasks may use."""
        script, by_initializer, by_tasks, by_imports = writers
        for place, owner, value in reach.variables():
            name = place.path[-1]
            has_streams = streams.is_generator(type(value)) and (place.module, *place.path) not in self.draws.drawn_once
            default = sources[place.module].literals.get(name, MISSING) if len(place.path) == 1 else MISSING
            is_written_by_tasks = by_tasks.touches(owner, name, value)
            is_initialized = by_initializer.touches(owner, name, value)
            if has_streams and not is_initialized:
                self.generators.append(place)
            if _sets(script.in_statements, owner, name, value, has_streams=has_streams):
                writer = Writer.INITIALIZER if is_initialized else Writer.STATEMENT
            elif _sets(script.anywhere, owner, name, value, has_streams=has_streams) and not is_written_by_tasks:
                writer = Writer.FUNCTION
            elif place in by_imports.settings and not is_initialized:
                writer = Writer.UNKNOWN
            elif default is not MISSING and not is_initialized and not by_imports.is_written(owner, name, value):
                writer = Writer.TASKS if is_written_by_tasks else Writer.UNKNOWN
            else:
                continue
            is_changed = script.anywhere.changes(value) or by_imports.changes(value)
            is_in_place = is_changed and not script.anywhere.assigns(owner, name)
            # A function that the script calls, such as `close()`, may not have run yet. Only a default can tell.
            is_certain = script.in_statements.assigns(owner, name) or (
                writer is Writer.FUNCTION and default is not MISSING
            )
            is_needed = is_certain and name in reach.names and not is_written_by_tasks and not is_initialized
            if by_imports.is_written(owner, name, value):
                default = MISSING  # A worker has another value, so even a value that equals the literal must be sent.
            self.variables.append(Variable(place, writer, default, is_in_place, is_needed, name in late_names))

    def is_outdated(self) -> bool:
        """Return whether the script has run a statement, or gained a module or a variable, that may add settings."""
        if self._script_writes.is_outdated():
            return True
        if len(sys.modules) != self._module_count:
            if not self._own_modules.issuperset(program.own_modules()):
                return True
            self._module_count = len(sys.modules)
        variables = program.variables_of(MAIN)
        if len(variables) != len(self._script_globals):
            variables = variables.copy()
            new_values = [variables[name] for name in variables.keys() - self._script_globals]
            if any(id(value) in self._reached or program.own_module_of(value) for value in new_values):
                return True
            self._script_globals = set(variables)
        return any(len(attributes) != count for attributes, count in self._sizes)


def _sets(writes: Writes, owner: object, name: str, value: object, *, has_streams: bool) -> bool:
    """Return whether the script writes to a variable."""
    if writes.assigns(owner, name):
        return True
    if writes.changes(value):
        return not has_streams  # A seed reaches the tasks through their streams.
    # A loop over `setattr` sets options. It does not replace functions, locks or sentinels.
    is_option = is_container(value) or not (is_mutable(value) or callable(value) or type(value) is ModuleType)
    return writes.may_assign_any(owner) and is_option and not name.startswith("__")


class _Reach:
    """The objects that some code may reach."""

    def __init__(self) -> None:
        self.names: set[str] = set()
        """The globals and attributes that the code names."""
        self.modules: set[str] = set()
        self.whole_modules: set[int] = set()
        """The ``id`` of each module that the code uses as a value."""
        self.classes: list[type] = []
        self._owners: list[tuple[Any, Place, set[str]]] = []
        """The modules, classes and instances that have variables, each with the names that have not been followed yet.

        The place of a module has an empty path.
        """
        self.objects: dict[int, object] = {}
        """All that was reached, by ``id``."""
        self._by_value: set[CodeType] = set()
        self._entries: list[tuple[str | None, object]] = []
        """The functions that may be called without a name that leads to them. A method has its name."""
        self._functions: list[object] = []
        self._imported: set[str] = set()
        """The names of the modules that the code imports."""

    def add_code(self, code: Code) -> None:
        self._by_value |= code.by_value
        for by_value in code.by_value:
            self._add_names_and_imports(by_value, MAIN)
        self._entries += [(None, value) for value in code.imported]
        self.add(code.imported)

    def add(self, values: Iterable[object]) -> None:
        """Search from some objects, until no further name leads anywhere."""
        for value in values:
            self._visit(value, None)
        count = None
        while count != (len(self.names), len(self.objects)):
            count = len(self.names), len(self.objects)
            for owner, (module, path), unvisited in self._owners:  # The list grows during the loop.
                for name in sorted(unvisited & self.names):
                    unvisited.remove(name)
                    if type(owner) is ModuleType and (lazy_import := lazy_import_of(owner, name)):
                        self._visit_lazy_import(owner, *lazy_import)
                    self._visit(attribute_of(owner, name), Place(module, (*path, name)))

    def dictionaries(self) -> list[Mapping[Any, object]]:
        """Return the dictionaries that hold the variables."""
        return [_dictionary_of(owner) for owner, _, _ in self._owners]

    def variables(self) -> Iterator[tuple[Place, object, object]]:
        """Yield the place, the owner and the value of each variable that the code may use."""
        computes_names = not self.names.isdisjoint(_COMPUTED_NAMES)
        for owner, (module, path), _ in self._owners:
            # Any object may be used as a whole, as by `dataclasses.asdict`.
            is_used_as_whole = bool(path) or (computes_names and id(owner) in self.whole_modules)
            for name in _attribute_names(owner):
                if name in self.names or is_used_as_whole:
                    yield Place(module, (*path, name)), owner, attribute_of(owner, name)

    def writes(self, sources: Sources) -> Writes:
        """Return what the code may write to."""
        writes = Writes(sources, follows_references=True)
        self._add_to(writes, sources)
        return writes

    def draws(self, sources: Sources) -> Draws:
        """Return which generators the code uses."""
        # A function of the script does not show whether a task calls it, or only a cached function. So a first pass
        # finds the functions that cached functions call, and the second pass only reaches those through their callers.
        first_pass = Draws(sources)
        self._add_to(first_pass, sources)
        draws = Draws(sources)
        for value in program.variables_of(MAIN).copy().values():
            wrapped = vars(value).get("__wrapped__") if type(value) is CachedFunction else None
            if type(wrapped) is FunctionType and wrapped.__code__ in self._by_value:
                first_pass.add_call(value)
                draws.add_call(value)
        self._add_to(draws, sources, except_for=first_pass.bodies_in_sites)
        return draws

    def _add_to(self, writes: Writes, sources: Sources, except_for: Collection[Body] = ()) -> None:
        """Add each function that a worker may call."""
        for name, function in self._entries:
            if name is None or name in self.names or (name.startswith("__") and name != "__init_subclass__"):
                writes.add_call(function)
        for code in self._by_value:
            bodies = sources[MAIN].functions.get(code.co_qualname)
            for body in bodies or ():
                if body not in except_for:
                    writes.add(MAIN, body)
            if not bodies:  # Without its source, the code may call any function that was reached.
                for function in self._functions:
                    writes.add_call(function)

    def _add_names_and_imports(self, code: CodeType, module: str) -> None:
        self.names.update(names_in(code))
        for name in imports_in(code):
            self._visit_import(absolute_name(name, module))

    def _visit_lazy_import(self, importer: ModuleType, module: str, attributes: tuple[str, ...]) -> None:
        """Treat a lazy import like an import inside a function."""
        self.names.update(attributes)
        # `lazy import shop.prices` only binds the name `shop`.
        for name, _ in source_of(importer.__name__).top_level.imported_modules:
            if f"{absolute_name(name, importer.__name__)}.".startswith(".".join((module, *attributes, ""))):
                self._visit_import(absolute_name(name, importer.__name__))
        self._visit_import(module)

    def _visit_import(self, module: str) -> None:
        """Visit a module that the code imports. The script may never have needed it, but it may read a setting."""
        if module in self._imported:
            return
        self._imported.add(module)
        self._visit(sys.modules.get(module), None)
        spec = program.find_unloaded(module)
        if spec is None or not program.is_own_file(spec.origin):
            return
        source = source_of_unloaded(str(spec.origin))
        for body in source.top_level, *(body for bodies in source.functions.values() for body in bodies):
            self.names.update(name for effect in body.effects for name in effect.chain)
            self.names.update(name for _, attributes in body.imports.values() for name in attributes)
            for name, _ in body.imported_modules:
                with suppress(ImportError):  # A relative import leads above its top-level package.
                    self._visit_import(resolve_name(name, spec.parent))

    def _visit(self, value: Any, place: Place | None) -> None:
        kind = type(value)
        if value is MISSING or kind in (int, float, str, bytes, bool, type(None)):
            return
        if id(value) in self.objects or len(self.objects) >= _MAX_SEARCHED:
            return
        self.objects[id(value)] = value
        if kind is ModuleType:
            self._visit_module(value)
        elif kind in (FunctionType, CachedFunction):
            self._visit_function(value)
        elif kind in (MethodType, partial, *_DESCRIPTORS):
            for name in "__func__", "__self__", "func", "fget", "fset":
                self._visit(getattr(value, name, None), None)
        elif issubclass(kind, type):
            self._visit_class(value)
        elif kind in _CONTAINERS:
            for item in _items_of(value):
                if program.own_module_of(item):
                    self._entries.append((None, item))
                    self._visit(item, None)
        else:
            self._visit(kind, None)
            if place is not None:
                self._add_owner(value, place)

    def _add_owner(self, owner: object, place: Place) -> None:
        self._owners.append((owner, place, set(_attribute_names(owner))))

    def _visit_module(self, module: ModuleType) -> None:
        name = vars(module).get("__name__", "")
        if program.is_own(name):
            self.modules.add(name)
        if program.is_own(name) or program.is_namespace_package(module):
            self._add_owner(module, Place(name, ()))

    def _visit_function(self, function: Any) -> None:
        self._visit(vars(function).get("__wrapped__"), None)
        if getattr(function, "__code__", None) is SINGLE_DISPATCH_CODE:
            self.names.add(function.__name__)  # It is a registry, so its variable counts even if no code names it.
            self._visit(dict(function.registry), None)
        module = function.__globals__.get("__name__") if type(function) is FunctionType else None
        if module is None or not program.is_own(module):
            return
        self._functions.append(function)
        self._visit(sys.modules[module], None)
        self._add_names_and_imports(function.__code__, module)
        for cell in function.__closure__ or ():
            with suppress(ValueError):  # The cell is empty.
                self._entries.append((None, cell.cell_contents))
                self._visit(cell.cell_contents, None)

    def _visit_class(self, cls: type) -> None:
        module = program.own_module_of(cls)
        if module is None:
            return
        self.classes.append(cls)
        self._visit(sys.modules[module], None)
        place = Place(module, tuple(cls.__qualname__.split(".")))
        if place.value() is cls:
            self._add_owner(cls, place)
        for name, member in list(vars(cls).items()):
            if type(member) in (FunctionType, CachedFunction, *_DESCRIPTORS):
                self._entries.append((name, getattr(cls, name) if type(member) is classmethod else member))
                self._visit(member, None)
        for base in cls.__bases__:
            self._visit(base, None)


def _items_of(container: object) -> list[Any]:
    """Return the first items of a container, and then some items of the containers inside it."""
    items: list[Any] = [container]
    for item in items:  # The list grows during the loop.
        if type(item) in _CONTAINERS and len(items) < _MAX_NESTED_ITEMS:
            items += islice(item.values() if type(item) in _MAPPINGS else item, _MAX_ITEMS)
    return items


def _dictionary_of(owner: object) -> Mapping[Any, object]:
    if issubclass(type(owner), type):
        return vars(owner)
    with suppress(AttributeError, TypeError):
        attributes = object.__getattribute__(owner, "__dict__")  # A proxy may have its own `__getattribute__`.
        if type(attributes) is dict:
            return attributes
    return {}


def _attribute_names(owner: object) -> list[str]:
    """Return the names of the variables that a module, a class or an instance has itself."""
    names = list(_dictionary_of(owner))
    if not issubclass(type(owner), (type, ModuleType)) and program.own_module_of(owner):
        members = [member for cls in type(owner).__mro__ for member in vars(cls).values()]
        names += [member.__name__ for member in members if type(member) is MemberDescriptorType]
    return [name for name in names if type(name) is str]


class _ScriptWrites:
    """What the script has written to. Its functions count too, unless they are sent to workers."""

    def __init__(self, sources: Sources, sent: frozenset[CodeType]) -> None:
        self.in_statements = ExecutedWrites(sources)
        self.anywhere = ExecutedWrites(sources)
        """This includes the functions of modules that the script calls."""
        script = sources[MAIN]
        sent_names = {code.co_qualname for code in sent}
        functions = [body for name, bodies in script.functions.items() if name not in sent_names for body in bodies]
        for body in script.top_level, *functions:
            self.in_statements.add(MAIN, body, follows_calls=False)
            self.anywhere.add(MAIN, body)


def _add_late_modules(reach: _Reach, sources: Sources, first_write: float) -> set[str]:
    """Find the used modules that the script has imported after its first setting. Return the names that they read.

    Such a module may have copied a setting, as with ``from config import LIMIT``. So those names count as used.
    """
    script = sources[MAIN]
    bodies: list[Body] = [script.top_level, *(body for bodies in script.functions.values() for body in bodies)]
    imports = [(absolute_name(name, MAIN), line) for body in bodies for name, line in body.imported_modules]
    if not any(line > first_write and program.is_own(name) for name, line in imports):
        return set()
    in_order = program.own_modules()
    early = [in_order.index(name) for name, line in imports if line < first_write and name in in_order]
    names: set[str] = set()
    # A module's import ends after those of the modules that it needs. So in reverse, it is reached before them.
    for module in reversed(in_order[max(early, default=-1) + 1 :]):
        if module in reach.modules:
            top_level = sources[module].top_level
            names.update(name for effect in top_level.effects if effect.action is Action.READS for name in effect.chain)
            names.update(name for _, attributes in top_level.imports.values() for name in attributes)
            reach.names |= names
            reach.add([sys.modules.get(absolute_name(name, module)) for name, _ in top_level.imported_modules])
    return names


_ByAddress: TypeAlias = dict[int, list[tuple[Place, object, object]]]
"""The place, owner and value of variables, both under the ``id`` of the owner and under that of the value."""


class _ImportWrites:
    """What the imports of own modules write to. A plugin joins the search, so it may lead to further plugins."""

    def __init__(self, sources: Sources, reach: _Reach, by_tasks: Writes) -> None:
        self.plugins: list[str] = []
        self.settings: set[Place] = set()
        """The variables whose values are sent, so that the modules that write to them need not be imported."""
        self._sources = sources
        self._writes: dict[str, Writes] = {}
        modules = program.own_modules()
        count = None
        while count != len(reach.modules):
            count = len(reach.modules)
            # What tasks write to is a cache or the like, which they fill without the help of a module.
            variables: _ByAddress = defaultdict(list)
            values = set()
            for place, owner, value in reach.variables():
                if not by_tasks.touches(owner, place.path[-1], value):
                    variables[id(owner)].append((place, owner, value))
                    variables[id(value)].append((place, owner, value))
                    if is_container(value):
                        values.add(id(value))
            for module in modules:
                if module not in self._writes and _refers_to(module, reach.modules, values):
                    self._writes[module] = Writes(sources)
                    self._writes[module].add(module, sources[module].top_level)
            needed = _with_their_imports(reach.modules, sources)
            self.plugins = [module for module in modules if self._is_plugin(module, variables, needed)]
            reach.add([sys.modules[module] for module in self.plugins])

    def _is_plugin(self, module: str, variables: _ByAddress, needed: set[str]) -> bool:
        """Return whether workers must import a module. If its values can be sent instead, add them to ``settings``."""
        if (writes := self._writes.get(module)) is None:
            return False
        written = {
            place: value
            for address in writes.addresses()
            for place, owner, value in variables.get(address, ())
            if place.module != module and writes.touches(owner, place.path[-1], value)
        }
        # A module that is still being imported is running the program, like a script.
        is_running = getattr(program.variables_of(module).get("__spec__"), "_initializing", False)
        if is_running or (module not in needed and all(map(_is_plain_data, written.values()))):
            ran = ExecutedWrites(self._sources)
            ran.add(module, self._sources[module].top_level)
            for place, value in written.items():
                # The statements of a running module may still come.
                if is_running or ran.touches(place.owner(), place.path[-1], value):
                    self.settings.add(place)
            return False
        return bool(written)

    def changes(self, value: object) -> bool:
        return any(writes.changes(value) for writes in self._writes.values())

    def is_written(self, owner: object, name: str, value: object) -> bool:
        """Return whether an import writes to a variable, apart from the one assignment of its default."""
        return self.changes(value) or any(
            writes.assigns_in_a_call(owner, name)
            if sys.modules.get(module) is owner
            else writes.touches(owner, name, value)
            for module, writes in self._writes.items()
        )


def _with_their_imports(modules: set[str], sources: Sources) -> set[str]:
    """Return the own modules that importing some modules imports."""
    found: set[str] = set()
    unread = list(modules)
    while unread:
        module = unread.pop()
        if module not in found and program.is_own(module):
            found.add(module)
            unread.append(module.rpartition(".")[0])
            unread += [absolute_name(name, module) for name, _ in sources[module].top_level.imported_modules]
    return found


def _is_plain_data(value: object) -> bool:
    """Return whether a value is small, and consists of numbers, strings, paths and built-in containers."""
    parts: list[Any] = [value]
    for part in parts:  # The list grows during the loop.
        if type(part) in (dict, _FROZENDICT, list, tuple, set, frozenset) and len(parts) + len(part) <= _MAX_ITEMS:
            parts += [*part, *part.values()] if type(part) in _MAPPINGS else part
        elif not issubclass(type(part), (int, float, str, bytes, PurePath, type(None))):
            return False
    return True


def _refers_to(module: str, used_modules: set[str], used_values: set[int]) -> bool:
    """Return whether a module has a global from one of the used modules. Only then is its source worth reading."""
    if module in used_modules:
        return True
    for value in list(program.variables_of(module).values()):
        origin = program.own_module_of(value)
        if id(value) in used_values or origin in used_modules:
            return True
        if type(value) is ModuleType and any(name.startswith(f"{value.__name__}.") for name in used_modules):
            return True
    return False
