"""Notices that a task has changed a global of which the initializer's objects use another copy.

A function keeps the globals with which it was loaded, and a model keeps the dictionary of options that it was given. So
what the initializer has stored in a global or a cache does not see the changes of a task. In a forked pool it would.
"""

from __future__ import annotations

import itertools
import mmap
import pickle
import zlib
from collections.abc import Iterator
from contextlib import suppress
from types import FunctionType
from typing import Any, NamedTuple

from rpcnet.ext.futures._script import scopes
from rpcnet.ext.futures._script.names import globals_read_by
from rpcnet.ext.futures._script.references import kept_parts, reachable

_CHECKED_TASKS = 16
"""In the life of a worker, because each check pickles the globals in question."""
_MAX_PICKLE_BYTES = 1 << 20
"""A larger global is only checked for assignments."""
_MAX_REFERENCES = 300_000
_MODULES_OF_OPTIONS = (scopes.MAIN, "argparse", "collections", "types")


class Unseen(NamedTuple):
    """A task has changed a global, and the objects of the initializer do not see that."""

    name: str


class _Use(NamedTuple):
    """The globals that the objects of the initializer use."""

    read: set[str]
    """Their functions look these up by name."""
    held: set[str]
    """They refer to the values of these, so only a change in place matters."""


_checks = itertools.count()
_use_by_classes: dict[frozenset[str], _Use] = {}
"""It depends on the classes of a task, because their methods get that task's globals."""


class InitializerWatch:
    """One task in the current scope, from just before its start."""

    def __init__(self) -> None:
        self._globals = scopes.current.namespaces.get(scopes.MAIN, {})
        self._values: dict[str, object] = {}
        self._contents: dict[str, tuple[object, int | None]] = {}
        if self._globals and scopes.initialized and next(_checks) < _CHECKED_TASKS:
            read, held = _use()
            self._values = {name: self._globals[name] for name in read & self._globals.keys()}
            for name in ((read | held) & self._globals.keys()) - scopes.initialized[scopes.MAIN].keys():
                self._contents[name] = self._globals[name], _checksum(self._globals[name])

    def reports(self) -> list[Unseen]:
        """Return what the task has done."""
        assigned = [name for name, value in self._values.items() if self._globals.get(name) is not value]
        changed = [name for name, (value, checksum) in self._contents.items() if _checksum(value) != checksum]
        return [*map(Unseen, sorted(assigned + changed))]


def _use() -> _Use:
    if (classes := frozenset(scopes.current.classes)) not in _use_by_classes:
        stored = [value for variables in scopes.initialized.values() for value in variables.values()]
        stored += [cache.entries() for cache, _ in scopes.initial.caches.values() if cache.is_lasting]
        found = {id(each): each for each in reachable(stored, _parts_with_globals, _MAX_REFERENCES)}
        held = {name for name, value in scopes.initial.namespaces.get(scopes.MAIN, {}).items() if id(value) in found}
        _use_by_classes[classes] = _Use({name for each in found.values() for name in _names_read_by(each)}, held)
    return _use_by_classes[classes]


def _parts_with_globals(definition: Any) -> Iterator[object]:
    yield from kept_parts(definition)
    yield from (definition.__globals__.get(name) for name in _names_read_by(definition))


def _names_read_by(value: Any) -> frozenset[str]:
    """Return the globals that a function of the script reads, unless it belongs to the current scope."""
    if type(value) is not FunctionType or value.__globals__ is scopes.current.namespaces[scopes.MAIN]:
        return frozenset()
    return globals_read_by(value.__code__) if value.__globals__.get("__name__") == scopes.MAIN else frozenset()


class _ShallowPickler(pickle.Pickler):
    """Writes only the address of a library's object, which may be huge, or cache something when it is read."""

    def reducer_override(self, value: object) -> Any:
        return NotImplemented if value is int or type(value).__module__ in _MODULES_OF_OPTIONS else (int, (id(value),))


def _checksum(value: object) -> int | None:
    with suppress(Exception), mmap.mmap(-1, _MAX_PICKLE_BYTES) as file:  # a write beyond its end raises
        _ShallowPickler(file, protocol=5).dump(value)
        return zlib.crc32(file[: file.tell()])
    return None
