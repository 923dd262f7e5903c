"""In the script: pickles the settings and lists the plugins that some tasks need."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from concurrent.futures import Executor
from contextlib import suppress
from functools import lru_cache
from pathlib import PosixPath
from types import CodeType
from typing import Any, NamedTuple

from rpcnet._core.codec.shared_parts import SHARED_BYTES
from rpcnet.errors import ConfigError
from rpcnet.ext.futures._pickles import Pickle, digest_of
from rpcnet.ext.futures._script import generators, program, streams
from rpcnet.ext.futures._script.names import imports_in, names_in
from rpcnet.ext.futures._script.picklers import Contents, TaskPickler, is_definition
from rpcnet.ext.futures._script.reducers import SINGLE_DISPATCH_CODE
from rpcnet.ext.futures._script.scopes import MAIN
from rpcnet.ext.futures._script.type_hints import despite_annotations
from rpcnet.ext.futures._warnings.watches import Default

from . import constants
from .uses import Code, Place, Uses, Variable, Writer
from .writes import MISSING, absolute_name

_MAX_USES = 256
"""The most searches whose results are cached."""
_MAX_OF_LIBRARIES = 4096


class Setting(NamedTuple):
    """Says what to do with the pickle of a value."""

    place: Place | None
    """None for subclasses, which only have to exist."""
    digest: bytes
    is_in_place: bool = False
    """Whether the worker changes its own container, to which other modules may refer, instead of replacing it."""
    precedes_imports: bool = False
    is_final: bool = False
    """Whether the variable belongs to the initializer from now on."""
    path: bytes = b""
    """The result of :func:`described_path` for the value."""
    is_constant: bool = False
    """Whether the value is not assigned, but only named by the pickle of a later setting; see ``constants.py``."""


class Changes(NamedTuple):
    """How a worker's modules must differ from their files."""

    plugins: tuple[str, ...] = ()
    settings: tuple[Setting, ...] = ()
    generators: tuple[tuple[int, Place], ...] = ()
    """The random generators of modules, each with its serial."""
    unsent: tuple[Default, ...] = ()
    """The variables that differ in the script, but cannot be sent. A worker reports those that have their default."""
    drawn_once: tuple[tuple[int, Place], ...] = ()
    """The random generators that get no streams, each with its serial; see ``draws.py``."""


class _ValuePickler(TaskPickler):
    """Pickles the value of a setting. Like a global, it is no argument, so its random generators get streams.

    Args:
        known_constants: the places of the objects that are only named, by their ``id``.
    """

    def __init__(
        self, contents: Contents, known_constants: Mapping[int, Place] = {}, *, in_files: bool = False
    ) -> None:
        super().__init__(contents, in_files=in_files)
        self._known_constants = known_constants
        self.constants: dict[Place, Pickle] = {}
        """The pickles of the constants that the value has named."""
        self._parts: dict[int, object] = {}
        """The objects that were copied into the pickle, by their ``id``."""
        self._parts_of_constants: dict[int, dict[int, object]] = {}
        """The same for the pickle of each named constant, by the ``id`` of that constant."""

    def reducer_override(self, value: Any) -> Any:
        place = self._known_constants.get(id(value))
        if place is not None and place.value() is value:
            pickler = _ValuePickler(self.contents, in_files=self.in_files)
            pickled = pickler.pickled(value)
            if pickled.size < SHARED_BYTES:  # A larger object is data, which would take long to compare.
                self.constants[place] = pickled
                self._parts_of_constants[id(value)] = pickler._parts
                return constants.constant_at, (place,)
        if constants.is_part(value):
            self._parts[id(value)] = value
        return super().reducer_override(value)

    def pickled(self, value: object) -> Pickle:
        self._open_definitions.append(None)
        pickled = super().pickled(value)
        shared = {key for key, parts in self._parts_of_constants.items() if not parts.keys().isdisjoint(self._parts)}
        if shared:  # These constants must be in the same pickle as the rest of the value.
            others = {key: place for key, place in self._known_constants.items() if key not in shared}
            pickler = _ValuePickler(self.contents, others, in_files=self.in_files)
            pickled = pickler.pickled(value)
            self.constants = pickler.constants
        return pickled

    def _counted_bytes(self, buffer: Any) -> int:
        return len(buffer)  # A worker copies a setting into its memory, even from a file.


class Settings:
    """Finds the changes for the tasks of one executor. Any thread may use it."""

    def __init__(self, initializer: Contents) -> None:
        self._initializer = initializer
        self._uses: dict[object, Uses] = {}
        """Caches each search. The present values of its variables are examined for every call."""
        self._of_libraries: dict[int, object] = {}
        """The imported objects that are known to come from libraries, by ``id``, which saves time for each call."""

    def of(self, contents: Contents, *, in_files: bool) -> tuple[Changes | None, list[Pickle], set[str]]:
        """Return the changes for some tasks, a pickle for each setting, and the own modules that the tasks use.

        The functions, classes and generators in the settings are added to ``contents``.
        """
        while (uses := self._uses_of(contents)) is not None:
            size = len(contents.imported), len(contents.code)
            changes, pickles = _collect(uses, contents, in_files=in_files, is_initializer=contents is self._initializer)
            if size == (len(contents.imported), len(contents.code)):  # Otherwise the settings may use further settings.
                pickles = [pickled.captured(in_files=in_files).for_sending(in_files=in_files) for pickled in pickles]
                return changes if any(changes) else None, pickles, uses.modules
        return None, [], set()

    def _uses_of(self, contents: Contents) -> Uses | None:
        tasks = self._code_of(contents)
        initializer = self._code_of(self._initializer)
        by_value = tasks.by_value | initializer.by_value
        imported = tasks.imported + initializer.imported
        if not imported and not contents.generators and not any(map(_needs_search, by_value)):
            return None
        key = frozenset(map(id, imported)), by_value, id(sys.modules.get(MAIN)), len(program.cells())
        if (uses := self._uses.get(key)) is None or uses.is_outdated():
            if len(self._uses) >= _MAX_USES:
                self._uses.clear()
            uses = self._uses[key] = Uses(tasks, initializer)
        return uses

    def _code_of(self, contents: Contents) -> Code:
        imported = []
        for address in contents.imported.keys() - self._of_libraries.keys():
            value = contents.imported[address]
            if program.own_module_of(value) or program.is_namespace_package(value):
                imported.append(value)
            elif len(self._of_libraries) < _MAX_OF_LIBRARIES:
                self._of_libraries[address] = value
        return Code(imported, frozenset(contents.code))


def _needs_search(code: CodeType) -> bool:
    """Return whether a function of the script depends on other definitions without having them as globals."""
    return _lists_subclasses(code) or any(_is_own_import(absolute_name(name, MAIN)) for name in imports_in(code))


def _is_own_import(module: str) -> bool:
    return program.is_own(module) if module in sys.modules else _is_own_unloaded(module)


@lru_cache(maxsize=1024)
def _is_own_unloaded(module: str) -> bool:
    spec = program.find_unloaded(module)
    return spec is not None and program.is_own_file(spec.origin)


@lru_cache(maxsize=1024)
def _lists_subclasses(code: CodeType) -> bool:
    return "__subclasses__" in names_in(code)


def _collect(uses: Uses, contents: Contents, *, in_files: bool, is_initializer: bool) -> tuple[Changes, list[Pickle]]:
    if uses.draws.error:
        raise ConfigError(uses.draws.error)
    settings: list[Setting] = []
    pickles: list[Pickle] = []
    unsent: list[Default] = []
    if uses.lists_subclasses and (subclasses := _subclasses([*uses.classes, *contents.classes.values()])):
        pickles.append(despite_annotations(_ValuePickler(contents).pickled, subclasses))
        settings.append(Setting(None, digest_of(pickles[-1])))
    for variable in uses.variables:
        place = variable.place
        value = place.value()
        is_final = variable.writer is Writer.INITIALIZER
        if value is MISSING or _equals(value, variable.default) or (is_final and not is_initializer):
            continue
        if issubclass(type(value), Executor):
            continue  # A pool belongs to its process. It is only reached through the code that submits the tasks.
        pickler = _ValuePickler(contents, _constants_of(uses), in_files=in_files)
        pickled = _pickled(variable, value, pickler)
        # An initializer that assigns to a large variable loads that value itself.
        if pickled is not None and not (is_final and pickled.size >= SHARED_BYTES):
            digest = digest_of(pickled)
            for constant, content in pickler.constants.items():
                pickles.append(content)
                is_early = variable.precedes_imports
                settings.append(
                    Setting(constant, digest_of(content) + b"constant", precedes_imports=is_early, is_constant=True)
                )
                digest += settings[-1].digest  # A worker must load the value again if its constant has changed.
            pickles.append(pickled)
            path = described_path(value)
            settings.append(Setting(place, digest, variable.is_in_place, variable.precedes_imports, is_final, path))
        elif variable.default is not MISSING and variable.default != {} and not is_final:  # `{}` is likely a cache.
            unsent.append(Default(place.module, place.path[-1], variable.default))
    streamed: dict[int, Place] = {}
    for place in uses.generators:
        generator = place.value()
        is_sent = any(setting.place == place for setting in settings)
        if streams.is_generator(type(generator)) and not is_sent and not generators.has_global_generator([generator]):
            serial = streams.serial_of(generator)
            contents.generators[serial] = generator
            streamed[serial] = place
    places = [Place(module, (name,)) for module, name in uses.draws.drawn_once]
    drawn_once = tuple((streams.serial_of(place.value()), place) for place in places)
    return Changes(tuple(uses.plugins), tuple(settings), tuple(streamed.items()), tuple(unsent), drawn_once), pickles


def _constants_of(uses: Uses) -> dict[int, Place]:
    if uses.constants is None:
        settings = {variable.place for variable in uses.variables}
        uses.constants = constants.find(uses.modules, uses.classes, settings)
    return uses.constants


def described_path(value: Any, *, below: str = "") -> bytes:
    """Return the class and the text of an absolute path, without the directory ``below``; empty for any other value.

    The result is not a ``str``, which a host would take for a path that the task uses.
    """
    if type(value) not in (str, PosixPath) or not str(value).startswith(f"{below}/"):
        return b""
    return f"{type(value).__name__} {str(value).removeprefix(below)}".encode(errors="surrogatepass")


def _subclasses(bases: list[type]) -> list[type]:
    """Return all classes that derive from some classes, in the order in which ``__subclasses__`` lists them."""
    found: dict[type, None] = {}
    # A base comes first, because loading one of its subclasses out of turn would change the order.
    for base in sorted(bases, key=lambda cls: len(cls.__mro__)):
        unread = [base]
        for cls in unread:  # The list grows during the loop.
            unread += type.__subclasses__(cls)
        found |= dict.fromkeys(unread[1:])
    # If a module has created a class that has no name there, it does so in the worker too.
    return [cls for cls in found if cls.__module__ == MAIN or not is_definition(cls)]


def _equals(value: object, default: object) -> bool:
    with suppress(Exception):  # A container may hold arrays, whose comparison has no truth value.
        return type(value) is type(default) and bool(value == default)
    return False


def _pickled(variable: Variable, value: Any, pickler: _ValuePickler) -> Pickle | None:
    """Return the pickle of a setting; None if the variable is left to the workers.

    Raises:
        Exception: the script has certainly set the variable, and its value cannot be pickled.
    """
    if variable.writer is Writer.TASKS:
        return None
    if variable.is_in_place and getattr(value, "__code__", None) is SINGLE_DISPATCH_CODE:
        value = dict(value.registry)
    try:
        return despite_annotations(pickler.pickled, value)
    except Exception as error:
        if not variable.is_needed:
            return None
        error.add_note(
            f"tasks use {variable.place}, which the script has set to a value that cannot be pickled; "
            "set it in an initializer too"
        )
        raise
