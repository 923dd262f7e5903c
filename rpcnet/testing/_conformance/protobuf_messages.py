"""Hypothesis strategies for protobuf messages, derived from their descriptors, for ``check_service``.

This module needs protobuf, so ``values.py`` imports it only when an annotation names a message class.
"""

from __future__ import annotations

import functools
from typing import Any

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message_factory import GetMessageClass
from hypothesis import strategies as st

from rpcnet._types.protobuf_descriptors import is_repeated, is_required

_MAX_SIZE = 3
"""The maximum number of items in a repeated field or a map."""
_SCALARS: dict[int, st.SearchStrategy[Any]] = {
    FieldDescriptor.CPPTYPE_BOOL: st.booleans(),
    FieldDescriptor.CPPTYPE_STRING: st.text(),
    FieldDescriptor.CPPTYPE_FLOAT: st.floats(allow_nan=False, width=32),
    FieldDescriptor.CPPTYPE_DOUBLE: st.floats(allow_nan=False),
    FieldDescriptor.CPPTYPE_INT32: st.integers(-(1 << 31), (1 << 31) - 1),
    FieldDescriptor.CPPTYPE_UINT32: st.integers(0, (1 << 32) - 1),
    FieldDescriptor.CPPTYPE_INT64: st.integers(-(1 << 63), (1 << 63) - 1),
    FieldDescriptor.CPPTYPE_UINT64: st.integers(0, (1 << 64) - 1),
}
_TIME = {"seconds": st.integers(0, 1 << 32), "nanos": st.integers(0, 999_999_999)}
_VALID_FIELDS: dict[str, dict[str, st.SearchStrategy[Any]]] = {
    "google.protobuf.Timestamp": _TIME,
    "google.protobuf.Duration": _TIME,
    "google.protobuf.Any": {},
    "google.protobuf.FieldMask": {},
}
"""Most random values of these well-known types would be invalid, so only the fields listed here are generated."""


@functools.lru_cache(maxsize=1024)
def messages(descriptor: Any, depth: int) -> st.SearchStrategy[Any]:
    """Return a strategy for messages. Messages that are nested deeper than ``depth`` have only required fields."""
    # The strategy is deferred, because a message may contain itself.
    return st.deferred(lambda: _fields(descriptor, depth).map(functools.partial(_build, descriptor)))


def _fields(descriptor: Any, depth: int) -> st.SearchStrategy[dict[str, Any]]:
    """Return a strategy for the keyword arguments of a message class."""
    if descriptor.full_name in _VALID_FIELDS:
        return st.fixed_dictionaries(_VALID_FIELDS[descriptor.full_name])
    required = {}
    optional = {}
    for field in descriptor.fields:
        if is_required(field):
            required[field.name] = _field(field, depth)
        elif depth > 0:
            optional[field.name] = _field(field, depth)
    return st.fixed_dictionaries(required, optional=optional)


def _build(descriptor: Any, fields: dict[str, Any]) -> Any:
    return GetMessageClass(descriptor)(**fields)  # Of several fields in a oneof, the last one stays.


def _field(field: Any, depth: int) -> st.SearchStrategy[Any]:
    """Return a strategy for the content of a field: a map, a list, or a single value."""
    inner = field.message_type
    if inner is not None and inner.GetOptions().map_entry:
        keys = _value(inner.fields_by_name["key"], depth)
        values = _value(inner.fields_by_name["value"], depth)
        return st.dictionaries(keys, values, max_size=_MAX_SIZE)
    if is_repeated(field):
        return st.lists(_value(field, depth), max_size=_MAX_SIZE)
    return _value(field, depth)


def _value(field: Any, depth: int) -> st.SearchStrategy[Any]:
    """Return a strategy for a single value of a field's type."""
    if field.message_type is not None:
        return messages(field.message_type, max(depth - 1, 0))
    if field.enum_type is not None:
        return st.sampled_from([value.number for value in field.enum_type.values])
    return st.binary() if field.type == FieldDescriptor.TYPE_BYTES else _SCALARS[field.cpp_type]
