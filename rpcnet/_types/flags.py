"""Limits the memory that ``enum.Flag`` classes use for the numbers that peers send.

Python keeps an object for every number that a flag class was ever called with. They are in the class's *table*, the
dict ``_value2member_map_``. A peer that sends ever new combinations of bits could therefore fill the memory of a node.

The rules of this file:

* The limit is enforced in the class's ``_missing_`` method, and not in the codec, because validators and handlers call
  the class with a peer's numbers too. The table stays a plain dict, because msgspec misreads any other mapping.
* Once the table is full, a new object is kept only while it is in use. That much is necessary for a ``Flag``, whose
  objects are only equal to themselves. An ``IntFlag`` compares as a number, so its objects are not kept at all.
"""

from __future__ import annotations

import inspect
import threading
import weakref
from typing import Any

MAX_COMBINATIONS = 1024
"""How many objects a flag class keeps besides its members."""

_ORIGINAL = "__rpcnet_missing__"
"""The attribute under which a flag class keeps the ``_missing_`` that it had before."""
_in_use: weakref.WeakValueDictionary[tuple[type, int], Any] = weakref.WeakValueDictionary()
"""The flag objects that did not fit into the table of their class, by class and number."""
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
    """Return the object for a number that is not in the table of a flag class. This replaces ``_missing_``."""
    table = cls._value2member_map_
    max_size = len(cls._member_map_) + MAX_COMBINATIONS
    create = getattr(cls, _ORIGINAL)
    if len(table) < max_size:
        return create(value)
    with _lock:
        flag = _in_use.get((cls, value)) if isinstance(value, int) else None
        if flag is None:
            flag = create(value)
        # Creating the object has added entries to the table. Take the newest entries out again, and keep only weak
        # references to them. The objects of an `IntFlag` are ints, and need none.
        while len(table) > max_size:
            _, dropped = table.popitem()
            if not isinstance(dropped, int):
                _in_use.setdefault((cls, dropped.value), dropped)
        return _in_use.get((cls, flag.value), flag) if isinstance(flag, cls) else flag
