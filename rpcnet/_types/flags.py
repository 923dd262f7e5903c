"""Bounds the memory of flags. Python keeps an object for every number that a flag class was ever called with.

The rules of this file:

* The bound is in the class's ``_missing_``, because validators and handlers call the class with a peer's numbers too.
  Its table stays a plain dict: msgspec misreads any other.
* Beyond the bound, an object is kept only while it is in use. That is necessary for a ``Flag``, whose objects are only
  equal to themselves. An ``IntFlag`` compares as a number, and is not kept at all.
"""

from __future__ import annotations

import inspect
import threading
import weakref
from typing import Any

MAX_COMBINATIONS = 1024
"""How many objects a flag class keeps besides its members."""

_ORIGINAL = "__rpcnet_missing__"
_in_use: weakref.WeakValueDictionary[tuple[type, int], Any] = weakref.WeakValueDictionary()
_lock = threading.RLock()


def bound_combinations(cls: Any) -> None:
    """Keep a flag class from remembering more than ``MAX_COMBINATIONS`` numbers."""
    with _lock:
        if not hasattr(cls, _ORIGINAL):
            setattr(cls, _ORIGINAL, inspect.getattr_static(cls, "_missing_"))
            cls._missing_ = classmethod(_missing)


def has_own_missing(cls: Any) -> bool:
    """Return whether a flag class runs code of the application for a number that is not a member."""
    return bool(getattr(cls, _ORIGINAL, cls._missing_).__module__ != "enum")


def _missing(cls: Any, value: Any) -> Any:
    table = cls._value2member_map_
    max_size = len(cls._member_map_) + MAX_COMBINATIONS
    create = getattr(cls, _ORIGINAL)
    if len(table) < max_size:
        return create(value)
    with _lock:
        flag = _in_use.get((cls, value)) if isinstance(value, int) else None
        if flag is None:
            flag = create(value)
        while len(table) > max_size:
            _, dropped = table.popitem()
            if not isinstance(dropped, int):
                _in_use.setdefault((cls, dropped.value), dropped)
        return _in_use.get((cls, flag.value), flag) if isinstance(flag, cls) else flag
