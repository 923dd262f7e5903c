"""Validates a request several times, because a validator may expect either JSON data or objects.

Take a pydantic validator with ``mode="before"`` for a field of the type ``date``::

    if isinstance(value, date) and value.year < 2000:
        raise ValueError("too early")

In a call from a Python stub it gets ``date(1999, 1, 2)``, and refuses it. In FastAPI it gets ``"1999-01-02"``, and
silently skips its check. Another validator may work only for the text. rpcnet cannot know which form a validator
expects, so it tries both. One validation is a *run*, and the *outcome* of a run is an object or an exception.
``model_inputs.py`` prepares the data, with a :class:`Text` for each value that has two forms.

There are three kinds of runs, in this order:

1. The *text run* gets the text, as in FastAPI. If a validator cannot read the text of some type at all, the values of
   that type are given as objects from then on.
2. An *object run* gets the values of one further type as objects. If it refuses or changes an object whose text was
   accepted, the validator may have a check for objects. But the validator may also just not understand objects.
3. A *control run* tells these two cases apart. It gets a meaningless ``object()`` in place of each value::

       the object run   the control run                    conclusion
       fails            gives the same kinds of errors     no check: the validator refuses any object
       fails            lacks one of these kinds           a check: the error of the object run is raised
       changes a value  fails on the meaningless object    a check: the result of the object run is used
       changes a value  replaces the meaningless object    no check: the validator replaces anything but text

:func:`read_in_both_forms` makes these runs for scalars, such as dates. :func:`check_inner_objects` makes similar runs
for inner models, whose JSON form is a dict, with two differences. If it finds a check for objects, it refuses the
request. And its control run gets an ``_Unknown`` for each model, which can still be iterated, as a model can.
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
_Objects = dict["Text", Any]
"""The values that a run gets as objects: the object for each of these ``Text``."""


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
        if {dict, list, Text}.isdisjoint(map(type, data)):  # This is quicker for a long list of numbers.
            return data.copy()
        return [filled(item, objects) for item in data]
    return objects.get(data, data.data) if type(data) is Text else data


def read_in_both_forms(read: Callable[[Any], Any], data: Any) -> Any:
    """Validate data that may contain ``Text`` placeholders, and return the object.

    Args:
        read: validates data without placeholders. It is called once for each run.
        data: the JSON data.

    Raises:
        Mismatch: the data is not valid.
    """
    objects_by_type = _objects_by_type(data)
    all_objects = {text: text.value for objects in objects_by_type.values() for text in objects}
    needed: _Objects = {}  # The values that validators are known to need as objects. All later runs get them so.
    if objects_by_type:
        # Validators may modify the objects in their input. So `isolated` saves a copy of every object now, and gives
        # each run after the first its own copies.
        read = isolated(read, filled(data, all_objects))

    def run(objects: _Objects) -> Any:
        """Return the outcome of a run that gets these values and the ``needed`` ones as objects, and others as text."""
        return outcome(read, filled(data, needed | objects))

    # Try the text first. If a validator cannot read it, find the types to blame: give all other types as objects, and
    # see whether the error remains. The types that are to blame become `needed`.
    result = run({})
    if objects_by_type and _cannot_read(result):
        for value_type, objects in list(objects_by_type.items()):
            other_objects = {text: text.value for text in all_objects.keys() - objects.keys()}
            if _cannot_read(run(other_objects)):
                needed |= objects_by_type.pop(value_type)
        result = run({})
    if isinstance(result, Exception):
        raise result

    # If all objects together change nothing, the types need not be tried one by one.
    if len(objects_by_type) > 1 and not differing_paths(result, run(all_objects)):
        return result

    # Try the values of each remaining type as objects. If validators have a check for them, that run's outcome wins.
    for objects in objects_by_type.values():
        with_objects = run(objects)
        if _has_check_for_objects(result, with_objects, objects, run):
            if isinstance(with_objects, Exception):
                raise with_objects
            result = with_objects
            needed = needed | objects
    return result


def _objects_by_type(data: Any) -> dict[type, _Objects]:
    """Find the placeholders in the data, apart from keys, and group them by the classes of their objects."""
    by_type: dict[type, _Objects] = {}
    for container in containers_in([data]):
        for item in container.values() if type(container) is dict else container:
            if type(item) is Text:
                by_type.setdefault(type(item.value), {})[item] = item.value
    return by_type


def check_inner_objects(read: Callable[[Any], Any], data: Any, objects: dict[str, Any], with_dicts: Any) -> None:
    """Raise ``SkippedCheck`` if validators have a check for inner models that they skip when those are dicts.

    Args:
        read: validates the input of the outer model.
        data: the fields of the outer model as JSON data, in which inner models are dicts.
        objects: the fields that contain inner models, by name, as the objects that a stub would send.
        with_dicts: the result of validating ``data``.
    """
    is_root = is_root_model(type(with_dicts))  # The input of a RootModel is the value of its only field, `root`.

    def run(fields: dict[str, Any]) -> Any:
        """Return the outcome for the data with some of its fields replaced."""
        return outcome(read_in_both_forms, read, fields.get("root", data) if is_root else data | fields)

    # Do validators refuse the objects, although they have accepted the dicts? They get copies, which they may modify.
    with_objects = run(copied(objects, {}))
    if isinstance(with_objects, Exception):
        if isinstance(with_objects, Mismatch) and _refuses_values(with_objects, run, _unknown(objects)):
            raise SkippedCheck(with_objects.problem, with_objects.path)
        return

    # Do they change a value in the objects that they have left alone in the dicts? `differences` yields each place at
    # which the two results differ, and compares both results there with the value that was sent.
    sent = objects["root"] if is_root else objects
    changed = [
        place
        for place in differences(with_dicts, with_objects, sent)
        if place.was_sent and place.changes() == (False, True)  # changed only in the second of the two runs
    ]
    # If stand-ins give the same result as the objects, the change does not depend on what the objects contain.
    depends_on_content = changed and differing_paths(with_objects, run(_unknown(objects)))
    if not depends_on_content:
        return
    # The change may also come from validating an inner model twice. Suppose that its validator multiplies a price by
    # 100, and that an outer validator calls `model_dump()` on objects, so that the price is multiplied again. A last
    # run gets dicts that are made from the validated objects. If it agrees with the object run, no check was skipped.
    if any(place.was_sent for place in differences(with_objects, run(_as_dicts(objects)), sent)):
        raise SkippedCheck(
            f'validators change {changed[0].field!r:.40} in an object, but not in a dict; use the mode "after"'
        )


def _unknown(value: Any) -> Any:
    """Replace each object in a value by an ``_Unknown``. Containers keep their classes, which validators may check."""
    if type(value) in _DICTS:
        replaced = copy.copy(value)
        for key, inner in value.items():
            replaced[key] = _unknown(inner)
        return replaced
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


def _has_check_for_objects(
    with_text: Any, with_objects: Any, objects: _Objects, run: Callable[[_Objects], Any]
) -> bool:
    """Return whether validators refuse or change one of some objects, although they have accepted its text.

    Args:
        with_text: the result of the run that got these values as text.
        with_objects: the outcome of the run that got them as objects.
        objects: the values, which all have one type.
        run: returns the outcome of another run, in which the given placeholders are replaced.

    Raises:
        Mismatch: the two results also differ in other values, so that neither result can be chosen.
    """
    if isinstance(with_objects, Exception):
        return _refuses_values(with_objects, run, dict.fromkeys(objects, object()))

    # Find the values that only the object run has changed: the two results differ there, and the result of the text run
    # (`place.first`) still has the value that was sent. For example, a validator may move early `date` objects to the
    # year 2000. Values are compared by their `str`.
    text_run_values = {place.path: str(place.first) for place in differences(with_text, with_objects)}
    if not text_run_values:
        return False
    changed = set(text_run_values.values()).intersection(map(str, objects.values()))
    if not changed:
        return False

    # The control run gives meaningless objects in place of the changed values. A real check either fails on such an
    # object (`value.year` raises an AttributeError, one of the `LOOKUP_ERRORS`), or passes it on, so that pydantic
    # refuses it. If neither happens, the validator simply replaces everything that is not text, whatever its value.
    # That is not a check, and so the result with text is kept.
    meaningless = {text: object() for text, value in objects.items() if str(value) in changed}
    error = _cause(run(meaningless))
    refused_ids = {id(detail["input"]) for detail in error_details(error)}
    is_real_check = isinstance(error, LOOKUP_ERRORS) or refused_ids.issuperset(map(id, meaningless.values()))
    if not is_real_check:
        return False

    # Other values may only differ if they differ in every run, as timestamps do.
    other_paths = {path for path, shown in text_run_values.items() if shown not in changed}
    unstable_paths = differing_paths(with_text, run({}))
    if other_paths - unstable_paths:
        raise Mismatch('validators give one result for text and another for objects; use the mode "after"')
    return True


def _refuses_values(error: Exception, run: Callable[[dict[Any, Any]], Any], meaningless: dict[Any, Any]) -> bool:
    """Return whether the error of a run with objects is about their values, and not only about their being objects.

    A control run gets the ``meaningless`` objects instead. If that run gives the same kinds of errors, the validator
    refuses any object. The error is about the values only if it has a kind that the control run does not give.
    """
    # A KeyError, TypeError or AttributeError for a *real* object shows that the validator only knows JSON data.
    if isinstance(_cause(error), LOOKUP_ERRORS):
        return False
    if isinstance(run({}), Exception):  # Any repeated run fails, for example because a token is only valid once.
        return False
    object_run_errors = error_types(_cause(error))
    control_run_errors = error_types(_cause(run(meaningless)))
    return not object_run_errors <= control_run_errors


def _cannot_read(result: Any) -> bool:
    """Return whether the outcome of a run is an error that shows that a validator did not expect this text."""
    # pydantic collects the ValueErrors of validators in one error, and lets other exceptions through.
    raised = [_cause(detail.get("ctx", {}).get("error")) for detail in error_details(_cause(result))]
    expected_object = isinstance(_cause(result), (TypeError, AttributeError))
    return expected_object or any(_OTHER_FORMAT.match(str(error)) for error in raised)


def _cause(result: Any) -> Any:
    """Return the original error that a ``Mismatch`` or a ``ValueError`` has replaced. Other outcomes are unchanged."""
    while type(result) in (Mismatch, ValueError) and result.__context__ is not None:
        result = result.__context__
    return result
