"""How the global random generators of ``random`` and numpy travel from the user's program to a worker.

Functions and objects refer to them unnoticed, as after ``from random import gauss``. A copy would give every task the
same numbers, so such a reference means the worker's own generator. But a program that passes the generator itself as an
argument wants its state, as scikit-learn does after ``numpy.random.seed``. That task gets a copy, as in any pool.
"""

from __future__ import annotations

import copy
import importlib
import sys
from collections.abc import Iterable
from functools import partial
from typing import Any, TypeAlias

_MODULES = ("random", "numpy.random")
CLASS_NAMES = ("Random", "RandomState")
Call: TypeAlias = tuple[Any, Any, Any]
"""A function, its arguments and its keywords."""


def _global_generator(module: str) -> Any:
    return importlib.import_module(module).uniform.__self__


def _module_of(value: object) -> str | None:
    """Return the name of a module if ``value`` is its global generator, to which its function ``uniform`` is bound."""
    if type(value).__name__ in CLASS_NAMES:
        for module in _MODULES:
            if value is getattr(getattr(sys.modules.get(module), "uniform", None), "__self__", None):
                return module
    return None


def reduce_by_name(value: object) -> Any:
    """Reduce a global generator to a reference to the worker's own. Return ``NotImplemented`` for any other value."""
    module = _module_of(value)
    return NotImplemented if module is None else (_global_generator, (module,))


def has_global_generator(values: Iterable[object]) -> bool:
    """Return whether one of some values is a global generator."""
    return any(map(_module_of, values))


class GeneratorCopies:
    """Replaces the global generators among the arguments of one task. A generator that occurs twice gets one copy."""

    def __init__(self) -> None:
        self._memo: dict[int, Any] = {}

    def of(self, value: object) -> Any:
        """Return a copy of a global generator, and any other value as it is."""
        return copy.deepcopy(value, self._memo) if _module_of(value) else value

    def in_call(self, function: object, args: Any, keywords: Any) -> Call:
        """Return a call with copies in place of the global generators among its arguments."""
        if has_global_generator(args):
            args = tuple(map(self.of, args))
        if has_global_generator(keywords.values()):
            keywords = {name: self.of(value) for name, value in keywords.items()}
        return self.in_function(function), args, keywords

    def in_function(self, function: Any) -> Any:
        """Do the same for the arguments inside a ``partial``. Other functions are returned unchanged."""
        if type(function) is partial and has_global_generator((*function.args, *function.keywords.values())):
            inner, args, keywords = self.in_call(function.func, function.args, function.keywords)
            return partial(inner, *args, **keywords)
        return function
