"""Checks that the next block of a key gets exactly the value that this block has left.

The codec of calls only promises that for the fields that it sends. It drops undeclared attributes, and the code of a
class may overwrite a field each time that the class is read. A call can live with that. A stored value would lose
acknowledged changes.
"""

from __future__ import annotations

import functools
import types
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping
from itertools import chain
from operator import itemgetter
from typing import Any

import attrs

from rpcnet._core.codec.copies import IMMUTABLE, MISSING, are_immutable, difference, layout_of
from rpcnet._types.pydantic_kinds import is_pydantic_model

_SEQUENCES = (list, tuple, deque)
_SETS = (set, frozenset)
_BOOKKEEPING = frozenset(
    {"__pydantic_fields_set__", "__orig_class__", "__weakref__", "__dict__", "_attrs_cached_hash", "_sa_instance_state"}
)
"""The attributes in which libraries keep notes about an object."""


def first_loss(written: Any, read: Any) -> str | None:
    """Return the path of the first part of a value that differs in its decoded copy; None if there is none."""
    kind = type(written)
    if kind in IMMUTABLE:
        return None if written == read else difference(written, read)  # `difference` knows that NaN equals NaN.
    if kind is type(read) and layout_of(kind) is not None:  # type: ignore[arg-type]
        return _loss_in_attributes(written, read)
    if isinstance(written, _SEQUENCES) and isinstance(read, _SEQUENCES) and len(written) == len(read):
        if _are_plainly_equal(list(written), list(read)):
            return None
        losses = ((index, first_loss(*pair)) for index, pair in enumerate(zip(written, read, strict=True)))
    elif isinstance(written, Mapping) and isinstance(read, Mapping) and written.keys() == read.keys():
        if _are_plainly_equal(list(written.values()), [read[key] for key in written]):
            return None
        losses = ((key, first_loss(inner, read[key])) for key, inner in written.items())
    elif isinstance(written, _SETS) and not are_immutable(written) and written == read:
        twins = {element: element for element in read}
        losses = ((element, first_loss(element, twins[element])) for element in written)
    else:
        return difference(written, read)
    return next((f"[{step!r:.40}]{path}" for step, path in losses if path is not None), None)


def _are_plainly_equal(written: list[Any], read: list[Any]) -> bool:
    """Compare two lists of the same length, one attribute of all their objects at a time. False means "not sure".

    For many objects of one class, this is several times faster than a comparison of each pair.
    """
    kinds = set(map(type, written))
    if kinds <= IMMUTABLE:
        return written == read
    kind = kinds.pop()
    if kinds or set(map(type, read)) != {kind}:
        return False
    if len(set(map(id, written))) < len(written):  # If they all share a list or a parent, each round would be larger.
        return False
    if kind is list:
        has_same_lengths = list(map(len, written)) == list(map(len, read))
        return has_same_lengths and _are_plainly_equal(list(chain(*written)), list(chain(*read)))
    layout = layout_of(kind)
    if layout is None:
        return not issubclass(kind, Collection) and not any(map(_differ, written, read))
    try:
        columns = [_columns(objects, layout.slots) for objects in (written, read)]
    except AttributeError, KeyError:  # The objects do not all have the same attributes.
        return False
    before, after = columns
    return before.keys() == after.keys() and all(_are_plainly_equal(before[name], after[name]) for name in before)


def _differ(written: Any, read: Any) -> bool:
    return difference(written, read) is not None


def _columns(objects: list[Any], slots: Mapping[str, Any]) -> dict[str, list[Any]]:
    """Return the values of each attribute that any of some objects has."""
    columns = {name: list(map(slot.__get__, objects)) for name, slot in slots.items() if name not in _BOOKKEEPING}
    if hasattr(objects[0], "__dict__"):
        attributes = list(map(vars, objects))
        for name in set().union(*attributes) - _BOOKKEEPING:
            columns[name] = list(map(itemgetter(name), attributes))
    return columns


def _loss_in_attributes(written: Any, read: Any) -> str | None:
    before = _attributes(written)
    after = _attributes(read)
    if are_immutable(before.values()) and before == after:
        return None
    for name in before | after:
        if name in _BOOKKEEPING or _is_cached_property(type(written), name):
            continue
        # An object that lacks the attribute may get it from its class.
        own = before[name] if name in before else getattr(written, name, MISSING)
        other = after[name] if name in after else getattr(read, name, MISSING)
        path = "" if MISSING is own or MISSING is other else first_loss(own, other)
        if path is not None:
            return path if name.startswith("__pydantic_") else f".{name}{path}"
    return None


def _is_cached_property(cls: type, name: str) -> bool:
    member = getattr(cls, name, None)
    if not isinstance(member, types.MemberDescriptorType):
        return isinstance(member, functools.cached_property)
    # attrs replaces a cached property by a slot that is not a field, and fills that slot in `__getattr__`.
    owner: Any = member.__objclass__
    return attrs.has(owner) and "__getattr__" in vars(owner) and name not in attrs.fields_dict(owner)


def _attributes(instance: Any) -> dict[str, Any]:
    """Return all attributes that an object has, whether or not its class declares them."""
    attributes: dict[str, Any] = getattr(instance, "__dict__", {})
    layout = layout_of(type(instance))  # type: ignore[arg-type]
    if layout is None or not layout.slots:
        return attributes
    attributes = attributes.copy()
    for name, slot in layout.slots.items():
        try:
            attributes[name] = slot.__get__(instance)
        except AttributeError:  # The slot is empty.
            continue
    return attributes


def with_all_fields_set(value: Any, copy: Callable[[Any], Any]) -> Any:
    """Return a value in whose pydantic models every field counts as set. It is a ``copy`` if that needs a change.

    The codec leaves out a field that was never set. A new default would then change the stored value.
    """
    if all(model.__pydantic_fields_set__.issuperset(type(model).__pydantic_fields__) for model in _models_in(value)):
        return value
    value = copy(value)  # The application may still use its models, for example with `exclude_unset`.
    for model in _models_in(value):
        model.__pydantic_fields_set__.update(type(model).__pydantic_fields__)
    return value


def _models_in(value: Any) -> Iterator[Any]:
    """Yield the pydantic models in a value, at every depth."""
    if type(value) in IMMUTABLE:
        return
    parts: Any = ()
    if (layout := layout_of(type(value))) is not None:  # type: ignore[arg-type]
        parts = layout.values(value)[: len(layout.names)]
        if is_pydantic_model(type(value)):
            yield value
    elif isinstance(value, Mapping):
        parts = value.values()
    elif isinstance(value, _SEQUENCES + _SETS):
        parts = value
    if not are_immutable(parts):
        for part in parts:
            yield from _models_in(part)
