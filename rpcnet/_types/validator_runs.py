"""Compares the results that pydantic's validators have produced for one request in two forms.

rpcnet sometimes validates a request twice, because it cannot know which form of input a validator expects: with aliases
or with names (``spellings.py``), as JSON data or as objects (``_json/model_inputs.py``). Each validation is a *run*,
and its *outcome* is an object or an exception.

It is not enough to see which run raises an error, because a check may also remove or overwrite a value. The run in
which the check missed that value must not provide the result. So :func:`differences` compares the two results with each
other, and with the data that was sent. :func:`isolated` keeps one run from changing the input of the next.
"""

from __future__ import annotations

import collections
import contextlib
import copy
import dataclasses
import datetime as dt
import functools
import importlib
import itertools
import operator
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any, NamedTuple

import attrs

from .arrays import is_array, pack_array
from .pydantic_kinds import is_pydantic_model, is_root_model
from .rows import ROW_STATE

LOOKUP_ERRORS = (KeyError, TypeError, AttributeError)
"""What a validator may raise if it only knows another form of its input."""
ABSENT = object()
"""Stands for a key or a field that one side of a comparison does not have."""
_UNKNOWN = object()
"""Stands for the sent value at a place that cannot be found in the sent data, because that has another shape."""
_adapter = functools.lru_cache(maxsize=256)(lambda kind: importlib.import_module("pydantic").TypeAdapter(kind))


class Difference(NamedTuple):
    """A place at which two results have different data."""

    path: tuple[Any, ...]
    one: Any
    other: Any
    sent: Any
    """The value in the data that was sent, ``ABSENT``, or ``_UNKNOWN``."""
    is_extra: bool = False
    """Whether the place is in an extra field of a model, which is a field that the model does not declare."""

    @property
    def field(self) -> Any:
        """The last name or key in the path, apart from indices; ``"root"`` if there is none."""
        return next((step for step in reversed(self.path) if type(step) is not int), "root")

    @property
    def was_sent(self) -> bool:
        """Whether the sent data is known to have a value at this place."""
        return self.sent is not ABSENT and self.sent is not _UNKNOWN

    def changes(self) -> tuple[bool, bool]:
        """Return for each result whether it shows that a validator has changed what was sent."""
        return _has_changed(self.one, self.other, self.sent), _has_changed(self.other, self.one, self.sent)


def outcome(validate: Callable[..., Any], *data: Any, **options: Any) -> Any:
    """Return the result of a run, or its exception."""
    try:
        return validate(*data, **options)
    except Exception as error:  # noqa: BLE001 - validators are code of the application
        return error


def isolated(validate: Callable[..., Any], data: Any) -> Callable[..., Any]:
    """Give each run after the first its own copies of the objects in the data, because validators may modify those."""
    saved = dict[int, Any]()
    runs = itertools.count()
    _cloned(data, saved)
    return lambda it, **options: validate(_cloned(_cloned(it, saved), {}) if next(runs) and saved else it, **options)


def _cloned(value: Any, copies: dict[int, Any]) -> Any:
    """Copy objects and their fields. Unlike ``deepcopy``, leave private attributes alone: they may hold resources."""
    if (kind := type(value)) in (str, int, float, bool) or value is None:
        return value
    if kind in (dict, list, tuple):
        items = [_cloned(one, copies) for one in (value.values() if kind is dict else value)]
        return kind(zip(value, items, strict=True) if kind is dict else items)
    stored = getattr(value, "__dict__", {})
    if id(value) not in copies and ROW_STATE not in stored:  # A copy of a database row would share its state.
        names = getattr(kind, "__pydantic_fields__", None) or getattr(kind, "__dataclass_fields__", None)
        names = names or (attrs.fields_dict(kind) if attrs.has(kind) else ())
        if names or isinstance(value, (dict, set, collections.deque)) or is_array(value):
            if isinstance(made := outcome(copy.copy, value), Exception):  # such as a dict that forbids changes
                return value
            copies[id(value)] = value, made  # the original keeps its id taken
            for name, inner in (stored or {name: getattr(value, name, None) for name in names}).items():
                if name in names and (own := _cloned(inner, copies)) is not inner:
                    object.__setattr__(made, name, own)
    return copies.get(id(value), [value])[-1]


def error_details(made: Any) -> list[Any]:
    """Return pydantic's errors in an outcome."""
    is_invalid = isinstance(made, importlib.import_module("pydantic_core").ValidationError)
    return made.errors(include_url=False) if is_invalid else []


def error_types(made: Any) -> set[str]:
    """Return the kinds of errors in an outcome."""
    if not isinstance(made, Exception):
        return set()
    return {one["type"] for one in error_details(made)} or {type(made).__name__}


def checked_result(usual: Any, other: Any, sent: Any) -> Any:
    """Return the usual result, unless only the other one shows that a validator has changed the data that was sent."""
    found = [each.changes() for each in differences(usual, other, sent)]
    return other if not any(first for first, _ in found) and any(second for _, second in found) else usual


def differing_paths(one: Any, other: Any) -> set[tuple[Any, ...]]:
    """Return where two results have different data, whatever its classes are."""
    return {each.path for each in differences(one, other)}


def _has_changed(value: Any, other: Any, sent: Any) -> bool:
    """Return whether a validator has produced ``value`` from ``sent``, given the different value of the other run."""
    if type(value) is type(other) is type(sent) is str and _folded(value) != _folded(sent) == _folded(other):
        return True
    return (value is ABSENT and sent is not ABSENT) or not differing_paths(other, sent)


def _folded(text: str) -> str:
    """Return a text without the differences that many fields normalize: case, and surrounding space."""
    return text.strip().casefold()


def differences(
    one: Any, other: Any, sent: Any = ABSENT, path: tuple[Any, ...] = (), seen: set[tuple[int, int]] | None = None
) -> Iterator[Difference]:
    """Yield the differences between two results, given the data that was sent, by name."""
    if type(one) is type(other) is list and len(one) == len(other) and all(map(operator.is_, one, other)):
        return  # much quicker for vectors
    one, other = (value.root if is_root_model(type(value)) else value for value in (one, other))
    first = _parts(one)
    second = _parts(other)
    if first is not None and second is not None:
        if (pair := (id(one), id(other))) in (seen := seen or set()):  # a validator may link a child to its parent
            return
        seen.add(pair)
        keys = {**first, **second}.keys()
        given = _with_keys_like(keys, sent) if type(sent) is dict else _parts(sent)
        missing = ABSENT if sent is ABSENT or (given is not None and given.keys() <= keys) else _UNKNOWN
        for key in keys:
            a = first.get(key, ABSENT)
            b = second.get(key, ABSENT)
            c = (given or {}).get(key, missing)
            if a is not b:
                for each in differences(a, b, c, (*path, key), seen):
                    is_extra = is_pydantic_model(type(one)) and key not in type(one).model_fields
                    yield each._replace(is_extra=True) if is_extra else each
    elif not _are_equal(one, other) and not _is_read_as(one, other) and not _is_read_as(other, one):
        yield Difference(path, one, other, sent)


def _are_equal(one: Any, other: Any) -> bool:
    with contextlib.suppress(Exception):  # classes of the application
        if is_array(one):
            first = pack_array(one)
            second = pack_array(other)
            return first == second and bytes(first.data) == bytes(second.data)
        kind: Any = type(one)
        if kind.__eq__ is object.__eq__ and kind is type(other) and one is not other:
            return not differing_paths(one.__reduce_ex__(4)[1:3], other.__reduce_ex__(4)[1:3])  # what copy would use
        return bool(one == other) and (not isinstance(one, dt.datetime) or one.utcoffset() == other.utcoffset())
    return False


def _parts(value: Any) -> Mapping[Any, Any] | None:
    """Return the fields of an object by name, or the items of a container by key or index; None for other values."""
    if is_pydantic_model(type(value)):
        fields = {name: inner for name, inner in vars(value).items() if name in value.model_fields_set}
        # An extra field with the name of a declared field must not stand in for it, so its key is put into a tuple.
        extra = (value.model_extra or {}).items()
        return {(key,) if key in vars(value) else key: inner for key, inner in extra} | fields
    if dataclasses.is_dataclass(value):
        return {field.name: getattr(value, field.name, ABSENT) for field in dataclasses.fields(value)}
    if isinstance(value, (list, tuple, collections.deque)):
        return dict(enumerate(value))
    return value if isinstance(value, dict) else None


def _with_keys_like(keys: Collection[Any], sent: dict[Any, Any]) -> dict[Any, Any]:
    """Return a sent dict with its keys converted to the types of ``keys``. JSON has numbers and UUIDs as text there."""
    kinds = {key.__class__ for key in keys} - {str}

    def converted(key: Any) -> Any:
        for kind in kinds:
            with contextlib.suppress(Exception):  # The key is not valid for that type.
                if (typed_key := _adapter(kind).validate_python(key)) in keys:
                    return typed_key
        return key

    return {key if key in keys else converted(key): value for key, value in sent.items()} if kinds else sent


def _is_read_as(data: Any, value: Any) -> bool:
    """Return whether JSON data stands for a value of another type, such as a date."""
    if type(data) in (str, int, float, list):
        with contextlib.suppress(Exception):  # The data is not valid for that type.
            return bool(_adapter(value.__class__).validate_python(data) == value)
    return False
