"""In a worker: gives the variables of modules the values that they have in the script.

The rules of this file:

* A worker undoes a setting when a chunk arrives without it. So a task sees the values of its own submission, in
  whichever order the tasks run.
* A value is loaded once, and not for each task. Like all state of a module, it keeps the changes that tasks make.
* A path that a module derives from its ``__file__`` is another path on a host. It stays, unless the script's value
  names another file.
* Most scripts import their modules first, and set variables afterwards. So values are assigned after the task has been
  loaded, unless the script has done it the other way round.
"""

from __future__ import annotations

import copy
import importlib
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from types import FunctionType
from typing import Any, NamedTuple

from rpcnet._services import layout
from rpcnet.ext.futures._pickles import Pickle
from rpcnet.ext.futures._script import scopes, streams
from rpcnet.ext.futures._script.hooks import with_complete_classes

from . import constants
from .sending import Changes, Setting, described_path
from .uses import Place
from .writes import MISSING, is_container


class _Value(NamedTuple):
    digest: bytes
    value: Any
    generators: list[tuple[int, Any]]


class Adopter:
    """Changes the modules of this process. Call :meth:`prepare` before a chunk is loaded, and :meth:`finish` after."""

    def __init__(self) -> None:
        self._values: dict[Place | None, _Value] = {}
        """The latest value for each variable. It stays when the setting is undone, because it may be large."""
        self._undo: dict[Place, Callable[[], None]] = {}
        """For each setting that is in effect: the function that restores the module's own value."""
        self._changes = Changes()

    @property
    def has_changes(self) -> bool:
        """Whether the latest chunk has had changes, which the next chunk may have to undo."""
        return any(self._changes) or bool(streams.worker.lasting)

    def prepare(self, changes: Changes | None, pickles: Sequence[Pickle], before_load: Callable[[], object]) -> None:
        """Undo outdated settings, import the plugins, and load the new values.

        ``before_load`` is called before a value is loaded, which may set the attributes of the script's classes.
        """
        changes = self._changes = changes or Changes()
        digests = {setting.place: setting.digest for setting in changes.settings}
        for place in reversed(list(self._undo)):
            if digests.get(place) != self._values[place].digest:
                self._undo.pop(place)()
        needed = [pair for pair in zip(changes.settings, pickles, strict=True) if not self._has_own_path(pair[0])]
        self._changes = changes._replace(settings=tuple(setting for setting, _ in needed))
        in_order = sorted(needed, key=lambda pair: not pair[0].precedes_imports)
        early = [pair for pair in in_order if pair[0].precedes_imports]
        for setting, pickled in early:
            self._load(setting, pickled, before_load)
            self._assign(setting)
        for module in changes.plugins:
            importlib.import_module(module)
        for setting, pickled in in_order[len(early) :]:
            self._load(setting, pickled, before_load)

    def finish(self) -> None:
        """Assign the remaining values, and find the random generators that the tasks use."""
        lasting: list[tuple[int, Any]] = []
        for setting in self._changes.settings:
            self._assign(setting)
            lasting += self._values[setting.place].generators
        for serial, place in self._changes.generators:
            importlib.import_module(place.module)
            if streams.is_generator(type(generator := place.value())):
                lasting.append((serial, generator))
        streams.worker.use(lasting, {serial: place.value() for serial, place in self._changes.drawn_once})
        for setting in self._changes.settings:
            if setting.is_final and setting.place is not None:
                self._undo.pop(setting.place, None)

    def _has_own_path(self, setting: Setting) -> bool:
        """Return whether a setting is a path, and the module has computed this host's version of that very path."""
        if not setting.path or setting.place is None or setting.place in self._undo or layout.current is None:
            return False
        importlib.import_module(setting.place.module)
        own_value = setting.place.value()
        directories = filter(None, (layout.current.copy, layout.current.tree))
        return any(described_path(own_value, below=directory) == setting.path for directory in directories)

    def _load(self, setting: Setting, pickled: Pickle, before_load: Callable[[], object]) -> None:
        known = self._values.get(setting.place)
        if known is None or known.digest != setting.digest:
            before_load()
            self._values[setting.place] = with_complete_classes(_loaded, setting.digest, pickled)
            if setting.is_constant and setting.place is not None:
                constants.loaded[setting.place] = self._constant(setting, setting.place)

    def _constant(self, setting: Setting, place: Place) -> object:
        """Return the object that stands for a constant whose copy has just been loaded."""
        _, value, generators = self._values[place]
        if generators:
            return value  # Only the generators of the copy get the streams of the tasks.
        # The script has imported some modules only after this setting, and the constant may be theirs.
        assigned_modules = {
            other.place.module for other in self._changes.settings if other.place and not other.is_constant
        }
        if not setting.precedes_imports or place.module in assigned_modules:
            importlib.import_module(place.module)
        return constants.own_or_copy(place, value)

    def _assign(self, setting: Setting) -> None:
        place = setting.place
        if place is None or setting.is_constant or place in self._undo:
            return
        importlib.import_module(place.module)
        owner = place.owner()
        if owner is MISSING:
            raise AttributeError(f"the script has set {place}, but a worker has no such object; use an initializer")
        own_value = place.value()
        value = self._values[place].value
        if setting.is_in_place and type(own_value) is FunctionType:  # It is from `functools.singledispatch`.
            for cls, implementation in value.items():
                vars(own_value)["register"](cls, implementation)
            self._undo[place] = lambda: None
        elif setting.is_in_place and _can_fill(own_value, value):
            self._undo[place] = partial(_fill, own_value, copy.copy(own_value))
            _fill(own_value, value)
        else:
            self._undo[place] = partial(_set, owner, place.path[-1], own_value)
            _set(owner, place.path[-1], value)


def _loaded(digest: bytes, pickled: Pickle) -> _Value:
    earlier = scopes.current
    scope = scopes.current = scopes.Scope()
    try:
        return _Value(digest, pickled.load(copies=True), scope.generators)
    finally:
        scopes.current = earlier


def _set(owner: object, name: str, value: object) -> None:
    """Set or delete an attribute, even of a frozen object."""
    base: Any = type if isinstance(owner, type) else object
    if value is not MISSING:
        base.__setattr__(owner, name, value)
    elif hasattr(owner, name):
        base.__delattr__(owner, name)


def _can_fill(container: object, content: object) -> bool:
    have_same_layout = all(getattr(container, name, 0) == getattr(content, name, 0) for name in ("shape", "dtype"))
    return is_container(container) and type(container) is type(content) and have_same_layout


def _fill(container: Any, content: Any) -> None:
    """Give a container the content of another."""
    if isinstance(container, (dict, set)):
        container.clear()
        container.update(content)
    elif isinstance(container, (list, bytearray, deque)):
        container.clear()
        container.extend(content)
    else:
        container[...] = content
