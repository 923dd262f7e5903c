"""Compares what validators have made of one request in two forms, such as with aliases and with names.

A check may remove or overwrite a value instead of raising an error. The run in which it missed that value must not
provide the result.
"""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import functools
from collections.abc import Collection, Iterator, Mapping
from typing import Any, NamedTuple

from rpcnet._core.codec.copies import difference
from rpcnet._types.pydantic_kinds import is_pydantic_model, is_root_model

from .libraries import adapter_of

_ABSENT = object()
_PERHAPS_MOVED = object()
"""Stands for what was not sent under its own key, but beside other keys, from which a validator may have moved it."""
_UNKNOWN = object()
"""Stands for the parts of a value that cannot be found in what was sent."""
_adapter = functools.lru_cache(maxsize=256)(adapter_of)


class _Difference(NamedTuple):
    path: tuple[Any, ...]
    one: Any
    other: Any
    sent: Any


def checked_result(usual: Any, other: Any, sent: Any) -> Any:
    """Return the usual result, unless only the other one shows that a validator has changed the data that was sent."""
    found = list(_differences(usual, other, sent, ()))
    if any(_has_changed(each.one, each.other, each.sent) for each in found):
        return usual
    return other if any(_has_changed(each.other, each.one, each.sent) for each in found) else usual


def changed_paths(result: Any, other: Any, sent: Any) -> set[tuple[Any, ...]]:
    """Return where a result shows that a validator has changed the data that was sent, and the other one does not."""
    known = (
        each
        for each in _differences(result, other, sent, ())
        if each.sent is not _UNKNOWN and each.sent is not _PERHAPS_MOVED
    )
    return {each.path for each in known if _has_changed(each.one, each.other, each.sent)}


def derived_paths(one: Any, other: Any, sent: Any) -> set[tuple[Any, ...]]:
    """Return where two results have different data, and none was sent."""
    return {each.path for each in _differences(one, other, sent, ()) if _is_unsent(each.sent)}


def absent_paths(one: Any, other: Any) -> set[tuple[Any, ...]]:
    """Return where only the second of two results has data."""
    return {each.path for each in _differences(one, other, _ABSENT, ()) if each.one is _ABSENT}


def differing_paths(one: Any, other: Any) -> set[tuple[Any, ...]]:
    """Return where two results have different data, whatever its classes are."""
    return {each.path for each in _differences(one, other, _ABSENT, ())}


def _has_changed(value: Any, other: Any, sent: Any) -> bool:
    if type(value) is type(other) is type(sent) is str and _folded(value) != _folded(sent) == _folded(other):
        return True
    return (value is _ABSENT and sent is not _ABSENT) or not differing_paths(other, sent)


def _is_unsent(sent: Any) -> bool:
    return sent is _ABSENT or sent is _PERHAPS_MOVED


def _folded(text: str) -> str:
    """Remove the differences that many fields normalize."""
    return text.strip().casefold()


def _differences(one: Any, other: Any, sent: Any, path: tuple[Any, ...]) -> Iterator[_Difference]:
    one, other = (value.root if is_root_model(type(value)) else value for value in (one, other))
    first, second = _parts(one), _parts(other)
    if first is not None and second is not None:
        keys = {**first, **second}.keys()
        given = _with_keys_like(keys, sent) if type(sent) is dict else _parts(sent)
        if given is None:
            missing = sent if _is_unsent(sent) else _UNKNOWN
        else:
            missing = _ABSENT if given.keys() <= keys else _UNKNOWN if isinstance(one, dict) else _PERHAPS_MOVED
        for key in keys:
            a, b, c = first.get(key, _ABSENT), second.get(key, _ABSENT), (given or {}).get(key, missing)
            if a is not b:
                yield from _differences(a, b, c, (*path, key))
    elif difference(one, other) is not None and not _is_read_as(one, other) and not _is_read_as(other, one):
        yield _Difference(path, one, other, sent)


def _parts(value: Any) -> Mapping[Any, Any] | None:
    if is_pydantic_model(type(value)):
        fields = {name: inner for name, inner in vars(value).items() if name in value.model_fields_set}
        return (value.model_extra or {}) | fields
    if dataclasses.is_dataclass(value):
        return {field.name: getattr(value, field.name, _ABSENT) for field in dataclasses.fields(value)}
    if isinstance(value, (list, tuple, collections.deque)):
        return dict(enumerate(value))
    return value if isinstance(value, dict) else None


def _with_keys_like(keys: Collection[Any], sent: dict[Any, Any]) -> dict[Any, Any]:
    """Convert the keys that JSON has as text, such as numbers and UUIDs."""
    kinds = {key.__class__ for key in keys} - {str}

    def converted(key: Any) -> Any:
        for kind in kinds:
            with contextlib.suppress(Exception):  # it is not valid for that type
                if (found := _adapter(kind).validate_python(key)) in keys:
                    return found
        return key

    return {key if key in keys else converted(key): value for key, value in sent.items()} if kinds else sent


def _is_read_as(data: Any, value: Any) -> bool:
    """Return whether JSON data stands for a value of another type, such as a date."""
    if type(data) in (str, int, float, list):
        with contextlib.suppress(Exception):  # it is not valid for that type
            return bool(_adapter(value.__class__).validate_python(data) == value)
    return False
