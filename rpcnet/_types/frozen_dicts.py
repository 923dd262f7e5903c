"""The builtin ``frozendict`` of Python 3.15, under a name that also exists in Python 3.14.

A ``frozendict`` is sent like a ``dict``, and each is accepted where the other is declared. The receiver gets the
declared class. It is not a subclass of ``dict``, so a test for dicts in the application's values needs ``DICTS``.

For copying, it resembles a tuple: it cannot be filled afterwards, but its values may change.
"""

from __future__ import annotations

import builtins
from collections.abc import Collection, Iterable
from typing import Any


class _Unavailable:
    """Stands for ``frozendict`` in Python 3.14. No value has this class."""


FrozenDict: Any = getattr(builtins, "frozendict", _Unavailable)
DICTS: tuple[type[dict[Any, Any]], ...] = (dict, FrozenDict)
FROZEN_CONTAINERS: tuple[Any, ...] = (tuple, FrozenDict)
"""The containers that cannot change, but whose elements can."""


def elements_of(container: Any) -> Collection[Any]:
    """Return the elements of a tuple, or the values of a ``frozendict``."""
    elements: Collection[Any] = container if isinstance(container, tuple) else FrozenDict.values(container)
    return elements


def with_elements(container: Any, elements: Iterable[Any]) -> Any:
    """Return a tuple or a ``frozendict`` with other elements. It keeps its class, whose code does not run."""
    if isinstance(container, tuple):
        return tuple.__new__(type(container), elements)
    return FrozenDict.__new__(type(container), zip(FrozenDict.keys(container), elements, strict=True))
