"""Compares the results that pydantic's validators have produced for one request in two forms.

rpcnet sometimes validates a value twice, because it cannot know which form of input a validator expects: the object of
a stub with aliases or with names (``spellings.py``), and a member of a union with or without its name
(``_json/readers.py``). Each validation is a *run*, and its *outcome* is an object or an exception.

It is not enough to see which run raises an error, because a check may also remove or overwrite a value. The run in
which the check missed that value must not provide the result. So :func:`differences` compares the two results with each
other, and with the data that was sent. :func:`isolated` keeps one run from changing the input of the next.

For example, ``{"role": "admin"}`` was sent. One run gives ``User(role="guest")``, and the other ``User(role="admin")``.
The difference has the path ``("role",)``, and shows that only the first run has changed the value, as a check would.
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
from .frozen_dicts import DICTS
from .pydantic_kinds import is_pydantic_model, is_root_model
from .rows import ROW_STATE

LOOKUP_ERRORS = (KeyError, TypeError, AttributeError)
"""What a validator may raise if it only knows another form of its input. The callers test outcomes against this."""
ABSENT = object()
"""Stands for a key or a field that one side of a comparison does not have."""
_UNKNOWN = object()
"""Stands for the sent value at a place that cannot be found in the sent data, because that has another shape."""
_adapter = functools.lru_cache(maxsize=256)(lambda kind: importlib.import_module("pydantic").TypeAdapter(kind))
"""Returns pydantic's ``TypeAdapter`` for a type."""


class Difference(NamedTuple):
    """A place at which two results have different data."""

    path: tuple[Any, ...]
    """The names of fields, the keys and the indices that lead to the place."""
    first: Any
    """The value in the first result, or ``ABSENT``."""
    second: Any
    """The value in the second result, or ``ABSENT``."""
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
        """Return whether a validator has changed the sent value in the first run, and whether in the second run."""
        return _has_changed(self.first, self.second, self.sent), _has_changed(self.second, self.first, self.sent)


def outcome(validate: Callable[..., Any], *data: Any, **options: Any) -> Any:
    """Return the result of a run, or its exception."""
    try:
        return validate(*data, **options)
    except Exception as error:  # noqa: BLE001 - validators are code of the application
        return error


def isolated(validate: Callable[..., Any], data: Any) -> Callable[..., Any]:
    """Wrap a validator so that each run after the first gets its own copies of the objects in ``data``.

    Validators may modify the objects in their input, and a later run must not see those changes. The input of a run may
    be another form of ``data``, with other lists and dicts around the same objects.

    1. Before any run, a copy of each object in ``data`` is saved. No validator ever gets these saved copies.
    2. The first run gets the original objects, and may modify them.
    3. Each later run gets its input with fresh copies of the saved copies in place of the originals.
    """
    saved_copies = dict[int, Any]()  # the untouched copy of each object; see `_cloned`
    runs = itertools.count()
    _cloned(data, saved_copies)  # This saves a copy of each object, before any validator has touched it.

    def validate_copy(run_data: Any, **options: Any) -> Any:
        is_first_run = next(runs) == 0
        if not is_first_run and saved_copies:
            # The inner call replaces the objects by their saved copies, and the outer call makes the fresh copies.
            run_data = _cloned(_cloned(run_data, saved_copies), {})
        return validate(run_data, **options)

    return validate_copy


def _cloned(value: Any, copies: dict[int, Any]) -> Any:
    """Copy objects and their fields. Unlike ``deepcopy``, leave private attributes alone: they may hold resources.

    ``copies`` maps ``id(original)`` to ``(original, copy)``, and is both input and output. An object that is in
    ``copies`` already is replaced by its copy, and each newly copied object is added. Plain dicts, lists and tuples are
    never added: they are rebuilt every time.
    """
    kind = type(value)
    if kind in (str, int, float, bool) or value is None:
        return value
    if kind in DICTS:
        return kind({key: _cloned(inner, copies) for key, inner in value.items()})
    if kind in (list, tuple):
        return kind([_cloned(inner, copies) for inner in value])
    stored = getattr(value, "__dict__", {})
    # A row of SQLAlchemy is not copied, because the copy would share the state that ties the row to its session.
    if id(value) not in copies and ROW_STATE not in stored:
        # `names` are the declared fields of a pydantic model, a dataclass or an attrs class; empty for other values.
        names = getattr(kind, "__pydantic_fields__", None) or getattr(kind, "__dataclass_fields__", None)
        names = names or (attrs.fields_dict(kind) if attrs.has(kind) else ())
        if names or isinstance(value, (dict, set, collections.deque)) or is_array(value):
            clone = outcome(copy.copy, value)
            if isinstance(clone, Exception):  # For example, it is a dict that forbids changes.
                return value
            copies[id(value)] = value, clone  # The original stays alive, so that no other object gets its id.
            # The clone is shallow so far, so now clone its fields too. A class with slots has no `__dict__`.
            attributes = stored or {name: getattr(value, name, None) for name in names}
            for name, inner in attributes.items():
                if name in names and (inner_clone := _cloned(inner, copies)) is not inner:
                    object.__setattr__(clone, name, inner_clone)
    return copies[id(value)][1] if id(value) in copies else value


def error_details(result: Any) -> list[Any]:
    """Return the list of errors if an outcome is pydantic's ``ValidationError``; otherwise an empty list."""
    is_invalid = isinstance(result, importlib.import_module("pydantic_core").ValidationError)
    return result.errors(include_url=False) if is_invalid else []


def error_types(result: Any) -> set[str]:
    """Return the kinds of errors in an outcome: pydantic's names, such as ``missing``, or the exception's class."""
    if not isinstance(result, Exception):
        return set()
    return {error["type"] for error in error_details(result)} or {type(result).__name__}


def differing_paths(first: Any, second: Any) -> set[tuple[Any, ...]]:
    """Return the paths at which two results have different data. An object and a dict with its fields are alike."""
    return {difference.path for difference in differences(first, second)}


def _has_changed(value: Any, other: Any, sent: Any) -> bool:
    """Return whether a validator has changed the ``sent`` value in one run, whose result has ``value``.

    ``other`` is the value that the other run has at the same place, and is known to differ from ``value``.

    Comparing ``value`` with ``sent`` would prove nothing, because parsing changes a value too, as from text to a date.
    So a change only counts in these three cases::

        sent      value    other    why it counts
        " Admin"  "guest"  "admin"  this run has replaced a string, and the other run has at most normalized it
        5         ABSENT   any      this run has removed the value
        5         0        5        the other run shows that the value can arrive intact
    """
    if type(value) is type(other) is type(sent) is str and _folded(value) != _folded(sent) == _folded(other):
        return True
    was_removed = value is ABSENT and sent is not ABSENT
    return was_removed or not differing_paths(other, sent)


def _folded(text: str) -> str:
    """Return a text without the differences that many fields normalize: case, and surrounding space."""
    return text.strip().casefold()


def differences(
    first: Any, second: Any, sent: Any = ABSENT, path: tuple[Any, ...] = (), seen: set[tuple[int, int]] | None = None
) -> Iterator[Difference]:
    """Yield the innermost places at which two results differ.

    Args:
        first: one result, or a part of it.
        second: the same part of the other result.
        sent: the same part of the data that was sent, with fields under their names. It is ``ABSENT`` if that part was
            not sent, and ``_UNKNOWN`` if there is no way to tell. It is only copied into each ``Difference``, and does
            not affect which places differ.
        path: the path to this part.
        seen: the ids of the pairs of containers and objects that have been compared already.
    """
    if type(first) is type(second) is list and len(first) == len(second) and all(map(operator.is_, first, second)):
        return  # This is much quicker for long vectors.
    if is_root_model(type(first)):
        first = first.root
    if is_root_model(type(second)):
        second = second.root
    first_parts = _parts(first)
    second_parts = _parts(second)
    if first_parts is None or second_parts is None:  # One of them is a single value, so they are compared as a whole.
        # The same value may be JSON data in one run and an object in the other, such as a date and its text.
        if not _are_equal(first, second) and not _is_read_as(first, second) and not _is_read_as(second, first):
            yield Difference(path, first, second, sent)
        return

    seen = seen or set()
    pair = id(first), id(second)
    if pair in seen:  # There may be cycles, because a validator may link a child to its parent.
        return
    seen.add(pair)

    # Both are containers or objects, so compare them key by key.
    keys = {**first_parts, **second_parts}.keys()
    sent_parts = _with_keys_like(keys, sent) if type(sent) is dict else _parts(sent)
    # If the sent data has keys that no result has, a validator may have renamed them. It is then unknown whether a key
    # that the sent data lacks was really not sent.
    is_absence_certain = sent is ABSENT or (sent_parts is not None and sent_parts.keys() <= keys)
    sent_if_missing = ABSENT if is_absence_certain else _UNKNOWN
    for key in keys:
        in_first = first_parts.get(key, ABSENT)
        in_second = second_parts.get(key, ABSENT)
        in_sent = (sent_parts or {}).get(key, sent_if_missing)
        if in_first is not in_second:
            for difference in differences(in_first, in_second, in_sent, (*path, key), seen):
                is_extra = is_pydantic_model(type(first)) and key not in type(first).model_fields
                yield difference._replace(is_extra=True) if is_extra else difference


def _are_equal(first: Any, second: Any) -> bool:
    """Return whether two values have the same data, even if they are arrays, or objects that compare by identity."""
    with contextlib.suppress(Exception):  # The classes of the application may raise anything.
        if is_array(first):
            packed_first = pack_array(first)
            packed_second = pack_array(second)
            # The equality of packed arrays only covers their description, such as the shape, and not their data.
            return packed_first == packed_second and bytes(packed_first.data) == bytes(packed_second.data)
        kind: Any = type(first)
        if kind.__eq__ is object.__eq__ and kind is type(second) and first is not second:
            # Compare what `copy` would use: the arguments of the constructor, and the state.
            return not differing_paths(first.__reduce_ex__(4)[1:3], second.__reduce_ex__(4)[1:3])
        if not bool(first == second):
            return False
        # Equal datetimes may still be in different time zones.
        return not isinstance(first, dt.datetime) or first.utcoffset() == second.utcoffset()
    return False


def _parts(value: Any) -> Mapping[Any, Any] | None:
    """Return the fields of an object by name, or the items of a container by key or index; None for other values."""
    if is_pydantic_model(type(value)):
        # Only the fields that were set count. A field that has just its default is absent.
        fields = {name: inner for name, inner in vars(value).items() if name in value.model_fields_set}
        # An extra field with the name of a declared field must not stand in for it, so its key is put into a tuple.
        extra = (value.model_extra or {}).items()
        return {(key,) if key in vars(value) else key: inner for key, inner in extra} | fields
    if dataclasses.is_dataclass(value):
        return {field.name: getattr(value, field.name, ABSENT) for field in dataclasses.fields(value)}
    if isinstance(value, (list, tuple, collections.deque)):
        return dict(enumerate(value))
    return dict(value) if isinstance(value, DICTS) else None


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
