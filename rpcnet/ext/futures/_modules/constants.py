"""Keeps the identity of the constants that a setting refers to.

Suppose that a module has ``METRIC = System()``, and the script sets ``units.UNITS = units.METRIC``. A plain pickle
would give the worker a copy, for which ``UNITS == METRIC`` is false. So the pickle of a setting only names such a
*constant*: an object that another variable of an own module or class holds.

The constant travels too, in a pickle of its own, because the script may have changed it in a way that the source does
not show. A worker uses its own object if that has the same content, and otherwise the copy.

If the rest of the setting refers to a part of the constant, as a node of a tree and its constant root do, the constant
is copied with the setting. Otherwise the worker would have that part twice.
"""

from __future__ import annotations

import importlib
from collections.abc import Iterable
from contextlib import suppress
from enum import Enum
from types import ModuleType
from typing import Any

from rpcnet.ext.futures._pickles import digest_of
from rpcnet.ext.futures._script import program, streams
from rpcnet.ext.futures._script.picklers import ResultPickler

from .uses import Place
from .writes import MISSING

loaded: dict[Place, object] = {}
"""In a worker: the object that stands for each constant."""


def find(modules: set[str], classes: Iterable[type], settings: set[Place]) -> dict[int, Place]:
    """In the script: return the place of each constant of some modules and classes, by the ``id`` of the constant."""
    # A module that defines a constant has been imported before the modules that take it from there.
    owners = [Place(module, ()) for module in program.own_modules() if module in modules]
    owners += [Place(cls.__module__, tuple(cls.__qualname__.split("."))) for cls in classes]
    constants: dict[int, Place] = {}
    for module, path in owners:
        owner = Place(module, path).value() if path else importlib.import_module(module)
        for name, value in list(getattr(owner, "__dict__", {}).items()):
            place = Place(module, (*path, name))
            if not name.startswith("__") and place not in settings and _has_identity(value):
                constants.setdefault(id(value), place)
    return constants


def _has_identity(value: object) -> bool:
    """Return whether a program may tell a value from its copy, with ``==`` or with ``is``."""
    kind = type(value)
    if issubclass(kind, (type, ModuleType)) or streams.is_generator(kind):
        return False
    if kind is object or program.is_own(kind.__module__):
        return True
    # Functions, descriptors and None are built in, and are pickled by name.
    return kind.__eq__ is object.__eq__ and kind.__module__ not in ("builtins", "functools")


def is_part(value: object) -> bool:
    """Return whether a program may notice if two pickles each bring their own copy of an object."""
    return _has_identity(value) and not isinstance(value, Enum)


def own_or_copy(place: Place, copy: object) -> object:
    """In a worker: return this process's own constant, unless its content differs from the script's."""
    with suppress(Exception):  # The own object may be impossible to pickle.
        own = place.value()
        # Equal objects can have different pickles, as when only one of them shares a string. A round trip evens that.
        if own is not MISSING and _content(ResultPickler().pickled(own).load(copies=True)) == _content(copy):
            return own
    return copy


def _content(value: object) -> bytes:
    return digest_of(ResultPickler().pickled(value))


def constant_at(place: Place) -> Any:
    """In a worker: return a constant. The pickle of a setting calls this function."""
    return loaded[place]
