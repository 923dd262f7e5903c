"""The functions that the native codec calls to write and read short arrays.

rpcnet has two codecs. The *native codec* is written in Rust and is fast, but only handles ordinary values. It
*declines* the others, which the *Python codec* then converts. A *plan* tells the native codec how to convert the values
of one annotation; the plan for an array consists of the functions ``write`` and ``read`` below.

In CBOR, an array consists of a *head*, which has the tags for its element type and its shape, and a string of bytes
with its elements; see ``typed_arrays.py``. The native codec only handles the string, and leaves the head to this file.

The rules of this file:

* The Python codec checks and converts the first array with each head. For numpy's integers and floats, its answer is
  cached, so that further arrays of that type and shape skip the checks.
* The head of a one-dimensional array is the same for any length, so all lengths share one entry in the cache.
* ``write`` declines a long array by raising, because the Python codec can send such an array without a copy.
"""

from __future__ import annotations

import array
import sys
from typing import Any

import cbor2

from rpcnet._core.codec import plans
from rpcnet._types.levels import Annotation

from .cbor import reader
from .scalars import Conversion
from .typed_arrays import LONG_STRING, head_of

_MAX_HEADS = 256
"""How many heads are remembered for one annotation."""
_NUMBERS = "iuf"
"""The kinds of dtypes whose elements need no check or conversion: signed and unsigned integers, and floats."""
_VECTOR_HEAD_BYTES = 2
"""The length of the head of a one-dimensional array of such numbers, which is a single tag."""
_ANY_LENGTH = (-1,)
"""The shape under which one-dimensional arrays are cached. Given -1, ``reshape`` works out the length itself."""
_load = reader(max_depth=5, other_keys=False, arrays=True)
"""Reads one array. The native codec reserves the same five levels for it; see ``ARRAY_DEPTH`` in ``decode.rs``."""


def read_packed(head: bytes, data: bytes) -> Any:
    """Decode an array into a ``TypedArray``, the form that the Python codec checks before it creates the real array."""
    return _load(head + cbor2.dumps(data))


def array_plan(described: Annotation, conversion: Conversion) -> plans.Array:
    """Return the plan for the annotation of an array, given the Python codec's conversion for that annotation."""
    cls = described.type
    (wanted,) = described.arguments  # the element type and the shape that the annotation demands
    is_numpy = cls is not array.array
    takes_any_length = wanted.shape in (None, (None,))
    heads: dict[object, bytes] = {}  # for writing: the head for each dtype, shape and order
    layouts: dict[bytes, tuple[Any, tuple[int, ...], str]] = {}  # for reading: the dtype, shape and order of each head
    numpy: Any = sys.modules.get("numpy")

    def write(value: Any) -> tuple[bytes, bytes]:
        if (value.size if is_numpy else len(value)) * value.itemsize > LONG_STRING:
            raise ValueError("the array is long")
        if not is_numpy or value.dtype.kind not in _NUMBERS:
            packed = conversion.pack(value)
            return head_of(packed), bytes(packed.data)
        shape = _ANY_LENGTH if takes_any_length and value.ndim == 1 else value.shape
        key = (value.dtype, shape, value.flags.fnc)  # `fnc` says whether the array is in Fortran's order.
        head = heads.get(key)
        if head is None:
            head = head_of(conversion.pack(value))
            _remember(heads, key, head)
        return head, value.tobytes("A")  # "A" keeps the array's own order, by rows or by columns.

    def read(head: bytes, data: bytes) -> Any:
        if (layout := layouts.get(head)) is not None:
            dtype, shape, order = layout
            return numpy.frombuffer(data, dtype).reshape(shape, order=order).copy(order)
        unpacked = conversion.unpack(read_packed(head, data), None)
        if is_numpy and unpacked.dtype.kind in _NUMBERS:
            shape = _ANY_LENGTH if takes_any_length and len(head) == _VECTOR_HEAD_BYTES else unpacked.shape
            _remember(layouts, head, (unpacked.dtype, shape, "F" if unpacked.flags.fnc else "C"))
        return unpacked

    return plans.Array(cls, write, read)


def _remember(known: dict[Any, Any], key: object, value: object) -> None:
    """Add an entry to a cache, which is emptied when it is full."""
    if len(known) >= _MAX_HEADS:
        known.clear()
    known[key] = value
