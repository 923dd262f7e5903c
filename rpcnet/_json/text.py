"""Writes plain data as JSON text. Plain data may have bytes, arrays and floats that are not finite, which JSON lacks.

A *vector* is a long list of floats, such as an embedding. The module ``json`` is slow for those, so they have a fast
path.
"""

from __future__ import annotations

import functools
import json
import math
from collections.abc import Callable
from typing import Any

from rpcnet._types.arrays import is_array

from .styles import Style
from .values import plain

_MIN_VECTOR = 32
"""The shortest vector. For shorter lists, the faster library gains less than it costs to take the data apart."""
_MAX_FIELDS = 16
"""Dicts with more keys are not searched for vectors."""
_MAX_DEPTH = 4
"""The search for vectors enters at most this many levels of containers."""


def json_data(data: Any, style: Style) -> Any:
    """Convert plain data to JSON data."""
    return plain(data, keeps_floats=style is Style.RPCNET)


def json_text(data: Any, style: Style) -> bytes:
    """Return plain data as JSON on one line. It is ASCII, so that no character can end a line of server-sent events."""
    try:
        return _ENCODER.encode(data).encode()
    except TypeError, ValueError:  # it has bytes, arrays, or floats that are not finite
        return _ENCODER.encode(json_data(data, style)).encode()


def json_text_with_vectors(data: Any, style: Style) -> bytes:
    """Return the same values as :func:`json_text`, but faster if they have long lists of floats, such as embeddings.

    pydantic-core writes the vectors if it is installed. It gets nothing else, because it would write bytes and keys
    differently. So the containers around the vectors are written here.
    """
    if is_array(data):
        data = json_data(data, style)
    if not _has_vector(data, _MAX_DEPTH) or (write_floats := _float_writer()) is None:
        return json_text(data, style)
    if type(data) is dict:
        pairs = (json_text(key, style) + b":" + json_text_with_vectors(value, style) for key, value in data.items())
        return b"{%b}" % b",".join(pairs)
    if type(data[0]) is not float:
        return b"[%b]" % b",".join(json_text_with_vectors(value, style) for value in data)
    are_finite_floats = set(map(type, data)) == {float} and math.isfinite(sum(data))
    return write_floats(data) if are_finite_floats else json_text(data, style)


def _has_vector(data: Any, depth: int) -> bool:
    """Guess whether data has a long list of floats or a long array, from the first element of each list."""
    if type(data) is list and data:
        if type(data[0]) is float:
            return len(data) >= _MIN_VECTOR
        return depth > 0 and _has_vector(data[0], depth - 1)
    if type(data) is dict and depth and len(data) <= _MAX_FIELDS:
        return any(_has_vector(value, depth - 1) for value in data.values()) and set(map(type, data)) == {str}
    size = getattr(data, "size", None)
    return type(size) is int and size >= _MIN_VECTOR and is_array(data)


@functools.cache
def _float_writer() -> Callable[[list[float]], bytes] | None:
    try:
        from pydantic_core import to_json  # noqa: PLC0415 - optional
    except ImportError:
        return None
    return to_json


_ENCODER = json.JSONEncoder(separators=(",", ":"), allow_nan=False, check_circular=False)
