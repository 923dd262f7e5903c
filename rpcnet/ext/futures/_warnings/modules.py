"""Notices that a module of the user's program differs between that program (the *script*) and the executor's workers.

Workers import such a module from its file. So they miss it if the script sets ``config.DEBUG = True``, and may keep old
code if the script reloads an edited module. This file finds both cases, and ``advisor.py`` warns of them.

For example, ``config.py`` has the line ``DEBUG = False``, and a task's function reads ``config.DEBUG``. :class:`_Uses`
follows the names in the task's code to that variable, and :func:`_literals` finds its default in the module's source.
If the script's value differs from that default, the variable is returned as a ``Setting``. The rules of this file:

* A module or variable only counts if the code of a task names it, directly or through other functions of the program.
* A changed variable is only a candidate for a warning, because an import or the executor's initializer may make the
  same change in the workers. So a worker later checks whether it still sees the default; see ``watches.py``.
"""

from __future__ import annotations

import ast
import os
import re
import sys
import time
from collections.abc import Iterable
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from types import FunctionType, ModuleType
from typing import Any

import rpcnet
from rpcnet.ext.futures._script.caches import CachedFunction
from rpcnet.ext.futures._script.names import names_in
from rpcnet.ext.futures._script.picklers import Contents
from rpcnet.ext.futures._script.scopes import MAIN

from .watches import Setting, has_default

_LIBRARIES = tuple(f"{Path(library.__file__ or '').parent}{os.sep}" for library in (os, rpcnet))
"""The directories of the standard library and of rpcnet."""
_CACHE = re.compile("cache|memo", re.IGNORECASE)
"""Empty dictionaries with such names are ignored, because a task that finds a cache empty computes the same result."""
_MAX_SEARCHED = 1000
"""The most objects that one search visits."""
_MAX_LITERAL_LINES = 100
_MAX_SOURCE_BYTES = 256 << 10
"""Longer assignments and larger files are not searched for defaults."""
_MAX_USES = 256
"""The most searches whose results are cached."""


class Modules:
    """Tracks changes to the program's own modules, since the start of an executor."""

    def __init__(self) -> None:
        self._started = time.time()
        self._loaded = {name: (_variables(name).get("__spec__"), self._started) for name in list(sys.modules)}
        """For each module: the spec that it had when it was first seen here, and the time of that."""
        self._uses: dict[object, _Uses] = {}
        """Caches the search for each combination of imported objects and code."""

    def differences(self, contents: Contents) -> tuple[list[str], list[Setting]]:
        """Return the names of the modules that were edited and reloaded, and the variables that were changed.

        ``contents`` has the code of some tasks, and the modules, functions and classes that their pickles import.
        """
        imported = [value for value in list(contents.imported.values()) if _own_module(value)]  # no libraries
        if not imported:
            return [], []
        codes = frozenset(contents.code)
        key = frozenset(map(id, imported)), codes
        if (uses := self._uses.get(key)) is None:
            if len(self._uses) >= _MAX_USES:
                self._uses.clear()
            uses = self._uses[key] = _Uses(imported, {name for code in codes for name in names_in(code)})
        # The search is cached, but the present state of each module and variable is examined every time.
        reloaded = [name for name in uses.modules if self._is_reloaded(name)]
        changed = [setting for setting in uses.settings if not has_default(setting)]
        return reloaded, changed

    def _is_reloaded(self, name: str) -> bool:
        """Return whether a module was reloaded, and its file was modified after the module was first seen here."""
        variables = _variables(name)
        first_spec, first_seen_at = self._loaded.setdefault(name, (variables.get("__spec__"), time.time()))
        has_new_spec = first_spec is not variables.get("__spec__")  # `importlib.reload` replaces the spec.
        # IPython's autoreload may replace the code of functions and keep the spec. With it, every edited file counts.
        if has_new_spec or "IPython.extensions.autoreload" in sys.modules:
            with suppress(OSError, KeyError):
                return Path(variables["__file__"]).stat().st_mtime > first_seen_at
        return False


class _Uses:
    """One search for the program's modules and variables that a task may use. The constructor does the search.

    The search starts at the objects that the task imports, and never enters a library or the script::

        from                to
        a module            those of its variables whose names the code uses
        a function          its module, with the names that this function uses; also the function that it wraps
        a class             its bases and its members
        any other object    its class

    Afterwards, ``modules`` has the names of the modules that were reached. ``settings`` has the variables that were
    reached, if they have a literal default.

    Args:
        start: the modules, functions and classes that the task imports.
        names: the globals and attributes that the task's code names. Only these are followed inside a module.
    """

    def __init__(self, start: Iterable[object], names: set[str]) -> None:
        self.modules: set[str] = set()
        self._variables: set[tuple[str, str]] = set()
        """The variables that the task may use, as pairs of module and name."""
        self._start = list(start)  # Keeps them alive, because `Modules._uses` has their addresses in a key.
        seen: dict[object, object] = {}  # The values keep the objects alive, so that their ids are not reused.
        # The objects that have yet to be searched, each with the names that are followed in it.
        unread = [(imported, frozenset(names)) for imported in self._start]
        while unread and len(seen) < _MAX_SEARCHED:
            value, used_names = unread.pop()
            # A module is searched again for each new set of names. Any other object is searched only once.
            key = (id(value), used_names if type(value) is ModuleType else None)
            if key not in seen and (module := _own_module(value)):
                seen[key] = value
                self.modules.add(module)
                unread += self._inside(value, module, used_names)
        literals = {module: _literals(_variables(module)["__file__"]) for module in self.modules}
        self.settings = [
            Setting(module, name, literals[module][name])
            for module, name in self._variables
            if name in literals[module]
        ]

    def _inside(self, value: Any, module: str, names: frozenset[str]) -> list[tuple[object, frozenset[str]]]:
        """Return what to search next from an object, each with the names that are used there.

        For a module, this also adds the variables with these names to ``_variables``.
        """
        inner_values: list[object]
        if type(value) is ModuleType:
            variables = vars(value)
            self._variables.update((module, name) for name in names if name in variables)
            inner_values = [variables[name] for name in names if name in variables]
        elif type(value) in (FunctionType, CachedFunction):
            # A function leads to its own module, in which only the names that the function uses are followed. A cached
            # function has no code of its own, and leads to the function that it wraps.
            names = frozenset(names_in(value.__code__) if type(value) is FunctionType else ())
            inner_values = [sys.modules[module], vars(value).get("__wrapped__")]
        elif issubclass(type(value), type):  # A class leads to its bases and its methods.
            inner_values = [*value.__bases__, *vars(value).values()]
        else:  # Any other object leads to its class.
            inner_values = [type(value)]
        return [(inner, names) for inner in inner_values]


def _variables(module: str) -> dict[str, Any]:
    """Return the globals of a module; empty unless it is an ordinary module that has been imported."""
    loaded = sys.modules.get(module)
    return vars(loaded) if type(loaded) is ModuleType else {}  # any access would make a lazy module load


def _own_module(value: Any) -> str | None:
    """Return the name of the module that an object comes from; None if that is the script or a library."""
    kind = type(value)
    # Functions and classes name their module themselves. Any other object belongs to the module of its class.
    has_module = kind in (FunctionType, CachedFunction) or issubclass(kind, type)
    if kind is ModuleType:
        name = vars(value).get("__name__")
    else:
        name = getattr(value if has_module else kind, "__module__", "")
    file = _variables(name).get("__file__") if isinstance(name, str) and name != MAIN else None
    # Installed libraries are in site-packages or dist-packages.
    return name if isinstance(file, str) and not file.startswith(_LIBRARIES) and "-packages" not in file else None


@lru_cache(maxsize=256)
def _literals(file: str) -> dict[str, object]:
    """Return the variables to which a module assigns a literal at its top level."""
    defaults: dict[str, object] = {}
    with suppress(OSError, SyntaxError, ValueError, RecursionError):
        source = Path(file).read_bytes() if Path(file).stat().st_size <= _MAX_SOURCE_BYTES else b""
        for statement in ast.parse(source, file).body:
            if isinstance(statement, (ast.Assign, ast.AnnAssign)) and statement.value is not None:
                targets = statement.targets if isinstance(statement, ast.Assign) else [statement.target]
                with suppress(ValueError, TypeError):  # The value is not a literal.
                    if (statement.end_lineno or 0) - statement.lineno < _MAX_LITERAL_LINES:
                        value = ast.literal_eval(statement.value)
                        defaults |= {target.id: value for target in targets if isinstance(target, ast.Name)}
    # Leave out caches that start empty; see `_CACHE`.
    return {name: value for name, value in defaults.items() if not (value == {} and _CACHE.search(name))}
