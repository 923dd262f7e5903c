"""Validates a request several times, because a validator may expect either JSON data or objects.

Take a pydantic validator with ``mode="before"`` for a field of the type ``date``::

    if isinstance(value, date) and value.year < 2000:
        raise ValueError("too early")

In a call from a Python stub it gets ``date(1999, 1, 2)``, and refuses it. In FastAPI it gets ``"1999-01-02"``, and
silently skips its check. Another validator may work only for the text. rpcnet cannot know which form a validator
expects, so it tries both. One validation is a *run*, and the *outcome* of a run is an object or an exception.
``model_inputs.py`` prepares the data, with a :class:`Text` for each value that has two forms.

The rules of this file:

* The first run uses the text, as FastAPI would. If a validator cannot read the text of some type at all, the values
  of that type are given as objects from then on.
* Then the values of each other type are tried as objects. If a validator refuses or changes an object whose text it has
  accepted, it has a check for objects, and the outcome of that run is used.
* A validator that only takes text fails on every object, so its failure says nothing about the value. A control run
  with a meaningless ``object()`` in place of the value tells the two cases apart.
* Inner models also have two forms, and are given as dicts. If validators would refuse or change a value only when the
  inner model is an object, the request is refused.
"""

from __future__ import annotations

import copy
import dataclasses
import re
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import attrs

from rpcnet._core.codec.copies import copied
from rpcnet._core.codec.scalars import Mismatch
from rpcnet._types.core_schemas import containers_in
from rpcnet._types.pydantic_kinds import is_pydantic_model, is_root_model
from rpcnet._types.validator_runs import (
    LOOKUP_ERRORS,
    differences,
    differing_paths,
    error_details,
    error_types,
    isolated,
    outcome,
)

_OTHER_FORMAT = re.compile(r"time data .* does not match format|unconverted data remains|not enough values to unpack")
"""The errors of ``strptime``, and of ``day, month, year = text.split(".")``, for a date in an unexpected format."""
_CONTAINERS = (list, tuple, set, frozenset, deque)
"""The classes that count as mere containers. Their subclasses, such as named tuples, count as objects."""
_DICTS = (dict, OrderedDict, defaultdict)


@attrs.frozen(eq=False)
class Text:
    """A placeholder in JSON data for a value that has two forms, such as a date, a UUID or a member of an enum."""

    data: str | int
    """The JSON form, such as ``"2030-01-02"``. It is a number for a member of an enum with numbers as values."""
    value: Any
    """The object, such as ``date(2030, 1, 2)``."""


class SkippedCheck(Mismatch):
    """A validator would refuse or change an inner model if it got the object."""


@attrs.frozen(eq=False)
class _Unknown:
    """Stands in for an object in a control run. It can be iterated, but has neither its class nor its attributes."""

    _value: Any

    def __iter__(self) -> Iterator[Any]:
        return iter(self._value)


def filled(data: Any, objects: Mapping[Text, Any]) -> Any:
    """Return a copy of the data in which each ``Text`` is its entry in ``objects``, or else its JSON form."""
    if type(data) is dict:
        return {filled(key, objects): filled(inner, objects) for key, inner in data.items()}
    if type(data) is list:
        return data.copy() if {dict, list, Text}.isdisjoint(map(type, data)) else [filled(one, objects) for one in data]
    return objects.get(data, data.data) if type(data) is Text else data


def read_in_both_forms(read: Callable[[Any], Any], data: Any) -> Any:
    """Validate data that may contain ``Text`` placeholders, and return the object.

    Args:
        read: validates data without placeholders. It is called once for each run.
        data: the JSON data.

    Raises:
        Mismatch: the data is not valid.
    """
    kinds: dict[type, dict[Text, Any]] = {}
    for container in containers_in([data]):
        for item in container.values() if type(container) is dict else container:
            if type(item) is Text:
                kinds.setdefault(type(item.value), {})[item] = item.value
    every = {text: text.value for objects in kinds.values() for text in objects}
    kept = dict[Text, Any]()
    if kinds:
        read = isolated(read, filled(data, every))

    def run(objects: dict[Text, Any]) -> Any:
        return outcome(read, filled(data, kept | objects))

    made = run({})
    if kinds and _cannot_read(made):  # Find the types whose text cannot be read, even if all others are objects.
        for kind, objects in list(kinds.items()):
            if _cannot_read(run({text: text.value for text in every.keys() - objects.keys()})):
                kept |= kinds.pop(kind)
        made = run({})
    # A shortcut: if all objects together change nothing, the types need not be tried one by one.
    if len(kinds) > 1 and not isinstance(made, Exception) and not differing_paths(made, run(every)):
        return made
    for objects in kinds.values():
        if not isinstance(made, Exception) and _counts(made, other := run(objects), objects, run):
            made = other
            kept = kept | objects
    if isinstance(made, Exception):
        raise made
    return made


def check_inner_objects(read: Callable[[Any], Any], data: Any, objects: dict[str, Any], made: Any) -> None:
    """Raise ``SkippedCheck`` if validators only check inner models when they get them as objects.

    Args:
        read: validates the input of the outer model.
        data: the fields of the outer model as JSON data, in which inner models are dicts.
        objects: the fields that contain inner models, by name, as the objects that a stub would send.
        with_dicts: the result of validating ``data``.
    """

    def run(fields: dict[str, Any]) -> Any:
        """Return the outcome for the data with some of its fields replaced."""
        return outcome(read_in_both_forms, read, fields.get("root", data) if is_root else data | fields)

    is_root = is_root_model(type(made))
    other = run(copied(objects, {}))
    if isinstance(other, Exception):
        if isinstance(other, Mismatch) and _refuses(other, run, _unknown(objects)):
            raise SkippedCheck(other.problem, other.path)
        return

    # Do they change a value in the objects that they have left alone in the dicts?
    sent = objects["root"] if is_root else objects
    changed = [each for each in differences(made, other, sent) if each.was_sent and each.changes() == (False, True)]
    if not changed or not differing_paths(other, run(_unknown(objects))):
        return
    # The validators of the inner model may only have run a second time, as after `model_dump()`.
    if any(each.was_sent for each in differences(other, run(_as_dicts(objects)), sent)):
        raise SkippedCheck(
            f'validators change {changed[0].field!r:.40} in an object, but not in a dict; use the mode "after"'
        )


def _unknown(value: Any) -> Any:
    """Replace each object in a value by an ``_Unknown``. Containers keep their classes, which validators may check."""
    if type(value) in _DICTS:
        made = copy.copy(value)
        for key, inner in value.items():
            made[key] = _unknown(inner)
        return made
    if type(value) in _CONTAINERS:
        return type(value)(map(_unknown, value))
    return value if value is None or type(value) in (str, int, float, bool) else _Unknown(value)


def _as_dicts(value: Any) -> Any:
    """Return a copy of a value in which each model, dataclass and named tuple is a dict of its fields."""
    if is_root_model(type(value)):
        return _as_dicts(value.root)
    if is_pydantic_model(type(value)):
        fields = type(value).model_fields
        value = {name: inner for name, inner in vars(value).items() if name in fields} | (value.model_extra or {})
    elif dataclasses.is_dataclass(value):
        value = {field.name: getattr(value, field.name) for field in dataclasses.fields(value) if field.init}
    elif isinstance(value, tuple) and hasattr(value, "_asdict"):
        value = value._asdict()
    if type(value) in _DICTS:
        return {key: _as_dicts(inner) for key, inner in value.items()}
    return list(map(_as_dicts, value)) if type(value) in _CONTAINERS else copied(value, {})


def _counts(made: Any, other: Any, objects: dict[Text, Any], run: Callable[[dict[Text, Any]], Any]) -> bool:
    """Return whether validators refuse or change one of these objects, although they have accepted its text.

    Args:
        with_text: the result of the run that got these values as text.
        with_objects: the outcome of the run that got them as objects.
        objects: the values, which all have one type.
        run: returns the outcome of another run, in which the given placeholders are replaced.

    Raises:
        Mismatch: the two results also differ in other values, so that neither result can be chosen.
    """
    if isinstance(other, Exception):
        return _refuses(other, run, dict.fromkeys(objects, object()))
    found = {each.path: str(each.first) for each in differences(made, other)}
    changed = set(found.values()).intersection(map(str, objects.values() if found else ()))
    if not changed:
        return False
    made_up = {text: object() for text, value in objects.items() if str(value) in changed}
    error = _cause(run(made_up))
    passed = {id(one["input"]) for one in error_details(error)}
    if not isinstance(error, LOOKUP_ERRORS) and not passed.issuperset(map(id, made_up.values())):
        return False
    if {path for path, one in found.items() if one not in changed} - differing_paths(made, run({})):
        raise Mismatch('validators give one result for text and another for objects; use the mode "after"')
    return True


def _refuses(error: Exception, run: Callable[[dict[Any, Any]], Any], made_up: dict[Any, Any]) -> bool:
    """Return whether the error of a run with objects is about their values: made-up objects give other errors."""
    if isinstance(_cause(error), LOOKUP_ERRORS) or isinstance(run({}), Exception):  # a token may only be valid once
        return False
    return not error_types(_cause(error)) <= error_types(_cause(run(made_up)))


def _cannot_read(made: Any) -> bool:
    """Return whether the outcome of a run is an error that shows that a validator did not expect this text."""
    errors = [_cause(one.get("ctx", {}).get("error")) for one in error_details(_cause(made))]
    return isinstance(_cause(made), (TypeError, AttributeError)) or any(_OTHER_FORMAT.match(str(one)) for one in errors)


def _cause(made: Any) -> Any:
    """Return the error that a ``Mismatch`` or a ``ValueError`` has replaced."""
    while type(made) in (Mismatch, ValueError) and made.__context__ is not None:
        made = made.__context__
    return made
