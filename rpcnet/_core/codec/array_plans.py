"""The functions with which the native codec writes and reads short arrays.

The rules of this file:

* An array is a head, which has its tags, shape and name, and a string of bytes with its elements.
* The Python codec checks and converts the first array with each head. For numpy's integers and floats, its answer is
  remembered. The head of a vector is the same for any length.
* Long arrays are declined, because the Python codec sends them without a copy.
"""

from __future__ import annotations

import array
import sys
from typing import Any

import cbor2

from rpcnet._core.codec import plans
from rpcnet._types.annotations import Annotation

from .cbor import reader
from .scalars import Conversion
from .typed_arrays import LONG_STRING, head_of

_MAX_HEADS = 256
"""How many heads are remembered for one annotation."""
_NUMBERS = "iuf"
"""The kinds of dtypes whose elements arrive as they are, and whose heads have no name."""
_VECTOR_HEAD_BYTES = 2
_ANY_LENGTH = (-1,)
_load = reader(max_depth=5, other_keys=False, arrays=True)
"""The native codec leaves room for as many levels; see ``ARRAY_DEPTH`` in ``decode.rs``."""


def read_packed(head: bytes, data: bytes) -> Any:
    """Return an array as packed data."""
    return _load(head + cbor2.dumps(data))


def array_plan(described: Annotation, conversion: Conversion) -> plans.Array:
    """Return the plan for an array, given its conversion."""
    cls, (wanted,) = described.type, described.arguments
    is_numpy = cls is not array.array
    takes_any_length = wanted.shape in (None, (None,))
    heads: dict[object, bytes] = {}
    layouts: dict[bytes, tuple[Any, tuple[int, ...], str]] = {}
    numpy: Any = sys.modules.get("numpy")

    def write(value: Any) -> tuple[bytes, bytes]:
        if (value.size if is_numpy else len(value)) * value.itemsize > LONG_STRING:
            raise ValueError("the array is long")
        if not is_numpy or value.dtype.kind not in _NUMBERS:
            packed = conversion.pack(value)
            return head_of(packed), bytes(packed.data)
        key = (value.dtype, _ANY_LENGTH if takes_any_length and value.ndim == 1 else value.shape, value.flags.fnc)
        if (head := heads.get(key)) is None:
            _remember(heads, key, head := head_of(conversion.pack(value)))
        return head, value.tobytes("A")

    def read(head: bytes, data: bytes) -> Any:
        if (layout := layouts.get(head)) is not None:
            dtype, shape, order = layout
            return numpy.frombuffer(data, dtype).reshape(shape, order=order).copy(order)
        found = conversion.unpack(read_packed(head, data), None)
        if is_numpy and found.dtype.kind in _NUMBERS:
            shape = _ANY_LENGTH if takes_any_length and len(head) == _VECTOR_HEAD_BYTES else found.shape
            _remember(layouts, head, (found.dtype, shape, "F" if found.flags.fnc else "C"))
        return found

    return plans.Array(cls, write, read)


def _remember(known: dict[Any, Any], key: object, value: object) -> None:
    if len(known) >= _MAX_HEADS:
        known.clear()
    known[key] = value
