"""How the global random generators of ``random`` and numpy travel from the user's program to a worker.

``random`` and ``numpy.random`` each have one hidden generator object, to which their functions are bound. A task can
refer to such a *global generator* in two ways:

* Indirectly, as after ``from random import gauss``. If pickle copied the generator, every task would draw the same
  numbers. So the reference loads as the worker's own global generator (:func:`reduce_by_name`), which
  ``streams.py`` seeds for each task.
* As an argument, as scikit-learn passes it after ``numpy.random.seed``. Then the program wants the generator's state.
  So the argument is replaced with a copy before the task is pickled (:class:`GeneratorCopies`), as in any other pool.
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


def global_generator(module: str) -> Any:
    """Return the global generator of ``random`` or ``numpy.random``."""
    return importlib.import_module(module).uniform.__self__


def _module_of(value: object) -> str | None:
    """Return the name of a module if ``value`` is its global generator, to which its function ``uniform`` is bound."""
    if type(value).__name__ in CLASS_NAMES:
        for module in _MODULES:
            if value is getattr(getattr(sys.modules.get(module), "uniform", None), "__self__", None):
                return module
    return None


def reduce_by_name(value: object) -> Any:
    """Return how to pickle a global generator by name, in the form of ``__reduce__``; else ``NotImplemented``."""
    module = _module_of(value)
    return NotImplemented if module is None else (global_generator, (module,))


def has_global_generator(values: Iterable[object]) -> bool:
    """Return whether one of some values is a global generator."""
    return any(map(_module_of, values))


class GeneratorCopies:
    """Replaces the global generators among the arguments of one task. A generator that occurs twice gets one copy."""

    def __init__(self) -> None:
        self._memo: dict[int, Any] = {}
        """The memo of ``deepcopy``, which maps each generator to its copy."""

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
