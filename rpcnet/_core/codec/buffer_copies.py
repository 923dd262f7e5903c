"""Copies the arrays and buffers of calls that are sent later, because the caller may change them in the meantime.

For example, a script may queue a thousand calls that all pass the same array of 100 MB. Each call must send the array
as it was when the call was made, but a thousand copies would not fit into memory.

The rules of this file:

* Any number of calls may wait to send the same long array. They share one copy for as long as its content is the same,
  so the copies take no more memory than the distinct values that were passed.
* A shared copy is read-only. Memory that is read-only already, such as a file that is mapped read-only, is not copied.
"""

from __future__ import annotations

import copy
import sys
import weakref
from typing import Any

from rpcnet._types.arrays import pack_array

LONG_BUFFER = 1 << 20
"""Above this size in bytes, avoiding a copy takes less time than making it."""
_SAMPLES = 64
"""How many bytes of a buffer are used to look up an earlier copy."""
_MAX_VIEWS = 32
"""How many views may lie between an array and its memory. The chain may be endless for the arrays of Cython."""


class _SharedCopy(bytearray):
    """A copy that nothing writes to; unlike ``bytes``, it can have a weak reference."""

    __slots__ = ("__weakref__",)


_copies: weakref.WeakValueDictionary[tuple[int, bytes], _SharedCopy] = weakref.WeakValueDictionary()
"""The copies that are in use, by their size and a sample of their bytes."""


def unchanging(memory: memoryview, shared_above: int = LONG_BUFFER) -> memoryview:
    """Return the present content of contiguous bytes, in memory that cannot change.

    If the bytes are longer than ``shared_above``, they share their copy with earlier equal bytes that are still in use.
    """
    if _is_read_only(memory):
        return memory
    if len(memory) <= shared_above:
        return memoryview(memory.tobytes())
    key = len(memory), memory[:: len(memory) // _SAMPLES].tobytes()
    shared = _copies.get(key)
    if shared is None or not shared.startswith(memory):  # The lengths are equal, so this is a fast `==`.
        shared = _copies[key] = _SharedCopy(memory)
    return memoryview(shared).toreadonly()


def immutable_owner(memory: memoryview) -> bytes | bytearray | None:
    """Return the object behind a memoryview if it has exactly the view's bytes and cannot change; otherwise None."""
    owner = memory.obj
    return owner if isinstance(owner, (bytes, _SharedCopy)) and len(owner) == len(memory) else None


def memory_owner(view: Any) -> Any:
    """Return the object that owns the memory of an array or a memoryview."""
    for _ in range(_MAX_VIEWS):
        inner = view.obj if isinstance(view, memoryview) else getattr(view, "base", None)
        if inner is None or inner is view:
            break
        view = inner
    return view


def _is_read_only(memory: memoryview) -> bool:
    """Return whether the object that owns the memory forbids writing.

    It is not enough that the view is read-only, because the memory may still be changed through its owner.
    """
    owner = memory_owner(memory)
    if hasattr(owner, "flags"):  # an ndarray
        return not owner.flags.writeable
    try:
        return isinstance(owner, _SharedCopy) or memoryview(owner).readonly
    except TypeError:  # such as a tensor
        return False


def own_copy(buffer: Any) -> Any:
    """Return a copy of an array or a buffer that can be modified."""
    if not isinstance(buffer, memoryview):
        return copy.copy(buffer)
    return _shaped(memoryview(bytearray(buffer)), buffer) if buffer.nbytes else buffer


def _shaped(memory: memoryview, original: memoryview) -> Any:
    """Return plain bytes as a view with the format and shape of their original."""
    # ctypes puts a byte order into the format, which `cast` refuses. For single bytes, the order does not matter.
    form = original.format.lstrip("<>=!") if original.itemsize == 1 else original.format
    return memory.cast(form, original.shape)  # type: ignore[call-overload]


def shared_copy(buffer: Any) -> Any:
    """Return a copy of an array or a buffer. The copy of a long ndarray or ``memoryview`` is shared and read-only.

    Raises:
        ValueError: it is an array that cannot be sent.
    """
    if getattr(buffer, "nbytes", 0) <= LONG_BUFFER:
        return own_copy(buffer)
    if isinstance(buffer, memoryview):
        memory = buffer.cast("B") if buffer.c_contiguous else memoryview(buffer.tobytes())
        return _shaped(unchanging(memory), buffer)
    if buffer.dtype.hasobject:  # The array's memory only has references to its strings.
        return own_copy(buffer)
    packed = pack_array(buffer)
    flat = sys.modules["numpy"].frombuffer(unchanging(memoryview(packed.data)).toreadonly(), buffer.dtype)
    # `unchanging` only handles flat bytes, so the array gets its shape back here.
    return flat.reshape(buffer.shape, order="F" if packed.by_column else "C")
