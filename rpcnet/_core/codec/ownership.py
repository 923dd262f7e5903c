"""Finds out whether a result is the only way to reach its arrays, so that they can be sent without a copy.

A long result is sent over some time. If the handler has kept a reference to an array, it could change the array in the
meantime, so the array must be copied first. But most handlers return a fresh array, and for those the copy is wasted.

An object is *owned* if every reference to it comes from the result, or from another owned object. CPython counts the
references to every object. So this file walks through the result, counts the references that it finds, and compares
that number with ``sys.getrefcount``.

For example, in the result ``{"image": array}``, the walk finds one reference to the array, from the dict. If CPython
counts one too, the array is owned. If the handler has also stored the array in ``self.cache``, CPython counts two.

The rules of this file:

* The result is passed inside a list, and the functions here avoid local variables that refer to its objects, because
  each variable would add to the counts.
* An object in a reference cycle is never owned, because the walk only enters objects whose count is complete.
* An object with a weak reference is not owned, because that could become an ordinary reference while the value is sent.
* Memory of unknown origin, such as a mapped file, is never owned. Nothing is owned where counts are not exact: without
  a global interpreter lock, and in other interpreters than CPython.
"""

from __future__ import annotations

import array
import gc
import sys
import weakref
from collections import Counter
from collections.abc import Callable, Sequence

COUNTS_ARE_EXACT = sys.implementation.name == "cpython" and getattr(sys, "_is_gil_enabled", lambda: True)()
"""Whether the number of references to an object says who can reach it."""
_MOST = 10_000
"""The search stops after it has met this many objects."""
_SAMPLE = {0: object()}
_REFERENCES = sys.getrefcount(_SAMPLE[0]) if COUNTS_ARE_EXACT else 0
"""What ``sys.getrefcount`` returns for an object to which only a dict refers.

``_owned_by`` keeps each object in the dict ``met``. It subtracts this number, so that its own references do not count.
"""


def owned_buffers(value: list[object], buffers: Sequence[object]) -> list[bool]:
    """Return for each buffer whether its memory can only be reached through a value, and through the buffers.

    Args:
        value: a list with the value, to which nothing else refers.
        buffers: the buffers. Nothing but this sequence refers to them.
    """
    owned = _owned_by([value, buffers])
    return [_is_owned(buffer, owned) for buffer in buffers]


def ownership(value: list[object]) -> Callable[[object], bool]:
    """Return a function that says whether the memory of a buffer can only be reached through the value in a list."""
    owned = _owned_by([value])
    return lambda buffer: _is_owned(buffer, owned)


def _owned_by(owners: list[object]) -> set[int]:
    """Return the ids of the objects that can only be reached through ``owners``. The list is used up."""
    met: dict[int, object] = {}  # the objects that the walk has reached, by id
    counts = Counter[int]()  # how many references to each of them the walk has found
    owned = set[int]()
    while COUNTS_ARE_EXACT and owners and len(met) < _MOST:
        for key in _note_inner(owners.pop(), met):
            counts[key] += 1
            # Once the walk has found all references to an object, the object is owned, and the walk enters it.
            is_complete = sys.getrefcount(met[key]) - _REFERENCES == counts[key]
            if is_complete and not weakref.getweakrefcount(met[key]):
                owned.add(key)
                owners.append(met[key])
    return owned


def _note_inner(owner: object, met: dict[int, object]) -> list[int]:
    """Add the objects to which ``owner`` refers to ``met``. Return only their ids, so that no reference remains."""
    inner = _inner(owner)
    met.update((id(referent), referent) for referent in inner)
    return [id(referent) for referent in inner]


def _inner(owner: object) -> list[object]:
    """Return the objects to which ``owner`` refers. An ndarray does not tell the garbage collector about its base."""
    numpy = sys.modules.get("numpy")
    if numpy is not None and isinstance(owner, numpy.ndarray):
        return [] if owner.base is None else [owner.base]
    return gc.get_referents(owner)


def _is_owned(buffer: object, owned: set[int]) -> bool:
    """Return whether a buffer is owned, and so is every view between it and the object that has its memory."""
    while not isinstance(buffer, bytes):  # Nobody can change bytes, so their owner does not matter.
        if id(buffer) not in owned:
            return False
        if isinstance(buffer, (bytearray, array.array)):
            return True
        inner = _inner(buffer)
        if not inner:  # This is the end of the chain of views. Only an ndarray with memory of its own is safe.
            flags = getattr(buffer, "flags", None)  # of an ndarray
            return flags is not None and bool(flags.owndata)
        buffer = inner[0]
    return True
