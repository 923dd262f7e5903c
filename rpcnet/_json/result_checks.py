"""Checks the types in a result and estimates its size, without running the code of its classes.

pydantic writes whatever it is given, however wrong, long or slow to write. The ordinary codec refuses such results, but
it also tries whether a stub could create each model again, which takes up to 50 times as long as writing the JSON. A
client of the gateway creates no models, so the *quick check* of this file comes first.

It works on *columns*: lists of values that have the same annotation. For a ``list[User]``, one column has all users,
the next has all their names, and so on. Each column takes a few loops in C, however long it is.

The rules of this file:

* The quick check never refuses a result. It only recognizes the usual ones, whose values have exactly the annotated
  classes, and whose values for ``float`` are finite. The ordinary codec decides about any other, *unusual* result.
* Values are counted before they are visited, so the work is bounded even if a result contains itself.
* The check goes on after an unusual value, because the count says whether the ordinary codec needs a thread.
"""

from __future__ import annotations

import enum
import itertools
import math
import operator
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from rpcnet._core.codec.bulky import BULKY_ELEMENTS, BULKY_PART_BYTES, Bulky, checkpoint
from rpcnet._types.annotations import describe, extra_of, fields_of, runtime_types
from rpcnet._types.forms import Form
from rpcnet._types.levels import PLAIN_TYPES, Annotation
from rpcnet._types.models import is_typed_dict, same_classes
from rpcnet._types.pydantic_kinds import is_pydantic_model
from rpcnet._types.rows import is_row_class

from .libraries import comes_from

_VALUE_BYTES = 16
"""The estimated size of a value with its key, apart from the content of a string."""
_CHARACTER_BYTES = 2
"""The estimated size of a character. With less, the escapes of JSON could exceed the node codec's limit on growth."""
_FEW_VALUES = 2000
"""An unusual result with more values needs a thread, because the ordinary codec may run a slow validator for each."""
_COLUMN = 10_000
"""Longer columns are checked in pieces, so that other threads can run in between."""
_NUMBERS = frozenset((float, int))
_values = operator.methodcaller("values")
_extra_fields = operator.attrgetter("__pydantic_extra__")


class _TooMuch(Exception):
    """A result is too large or too deep for the quick check."""


class _Tally:
    """Counts the values of one result."""

    __slots__ = ("_max_bytes", "_max_count", "count", "size")

    def __init__(self, max_count: int, max_bytes: int) -> None:
        self._max_count = max_count
        self._max_bytes = max_bytes
        self.count = 0
        self.size = _VALUE_BYTES

    def add(self, count: int) -> None:
        self.count += count
        self.size += count * _VALUE_BYTES
        if self.count > self._max_count or self.size > self._max_bytes:
            raise _TooMuch


_Check = Callable[[Sequence[Any], _Tally, int], bool]
"""Takes a column, the tally, and how many levels may still follow. Returns whether all values are usual."""


class QuickCheck:
    """The quick check for the results of one method. Threads may share it.

    Args:
        annotation: the annotation of the result.
        max_depth: how deep a message may nest.
        max_bytes: the size limit of a message.
    """

    def __init__(self, annotation: Any, *, max_depth: int, max_bytes: int) -> None:
        self._levels = max_depth // 2  # In a message, the tag of a union may add a level to each container.
        self._max_bytes = max_bytes
        self._check = _Checks().of(describe(annotation), has_enum_values=False)

    def size_of(self, result: object, *, may_block: bool) -> int | None:
        """Return the estimated size of a result in bytes; None if the result is unusual.

        Raises:
            Bulky: checking and writing the result would take long, and ``may_block`` is False.
        """
        tally = _Tally(self._max_bytes if may_block else BULKY_ELEMENTS, self._max_bytes)
        try:
            is_usual = self._check((result,), tally, self._levels) and tally.size <= self._max_bytes
        except _TooMuch:
            is_usual = False
        takes_long = tally.size > BULKY_PART_BYTES or (not is_usual and tally.count > _FEW_VALUES)
        if takes_long and not may_block:
            raise Bulky
        return tally.size if is_usual else None


class _Checks:
    """Creates the check for each annotation.

    ``has_enum_values`` says that the annotation is in a model with ``use_enum_values``, which stores plain values.
    """

    def __init__(self) -> None:
        self._made: dict[tuple[Annotation, bool], _Check] = {}

    def of(self, described: Annotation, *, has_enum_values: bool) -> _Check:
        key = described, has_enum_values
        if key not in self._made:
            # A type that contains itself finds this stand-in, which calls the finished check later.
            self._made[key] = lambda *arguments: self._made[key](*arguments)  # noqa: PLW0108
            self._made[key] = self._make(described, has_enum_values=has_enum_values)
        return self._made[key]

    def _make(self, described: Annotation, *, has_enum_values: bool) -> _Check:
        def inner() -> list[_Check]:
            return [self.of(describe(argument), has_enum_values=has_enum_values) for argument in described.arguments]

        classes = _classes_of(described, has_enum_values=has_enum_values)
        match described.form:
            case Form.ANY:
                return _check_plain_data
            case Form.PLAIN if described.type in (str, bytes):
                return _strings(classes)
            case Form.PLAIN if described.type is float:
                return _check_floats
            case Form.ENUM if has_enum_values:
                return _choices([*described.type, *(member.value for member in described.type)])
            case Form.LITERAL:
                return _choices(described.arguments)
            case Form.CLASS if not is_row_class(described.type):
                return self._class(described, classes)
            case Form.LIST | Form.RUN | Form.SET:
                return _containers(classes, inner()[0])
            case Form.DICT:
                return _containers(classes, *inner())
            case Form.TUPLE:
                return _tuples(inner())
            case Form.UNION:
                members = (_classes_of(describe(it), has_enum_values=has_enum_values) for it in described.arguments)
                return _union(zip(members, inner(), strict=True))
        # Among the registered classes, only pydantic's own, such as secrets, are known to be small and always valid.
        is_pydantic_type = described.form is Form.CUSTOM and comes_from(described.type, "pydantic")
        if is_pydantic_type or described.form in (Form.PLAIN, Form.LEAF, Form.ENUM):
            return _OnlyClasses(classes)
        return lambda _column, _tally, _levels: False

    def _class(self, described: Annotation, classes: frozenset[type]) -> _Check:
        """Return the check for a class with fields."""
        cls = described.type
        is_dict = is_typed_dict(cls)
        is_model = is_pydantic_model(cls)
        has_enum_values = is_model and bool(cls.model_config.get("use_enum_values"))
        checks = {
            name: self.of(describe(field.annotation), has_enum_values=has_enum_values)
            for name, field in fields_of(described).items()
        }
        if is_dict:
            return _typed_dicts(checks, {name for name, field in fields_of(described).items() if not field.is_optional})
        getter = operator.itemgetter if is_model else operator.attrgetter
        steps = [(getter(name), check_field) for name, check_field in checks.items()]
        extra = extra_of(described)
        check_extra = None if extra is None else self.of(describe(dict[str, extra]), has_enum_values=False)  # type: ignore[valid-type]

        def check(column: Sequence[Any], tally: _Tally, levels: int) -> bool:
            if not classes.issuperset(map(type, column)) or (check_extra is not None and not is_model):
                return False
            levels = _one_level_less(levels)
            tally.add(len(column) * len(steps))
            is_usual = True
            if is_model:
                if extras := list(filter(None, map(_extra_fields, column))):
                    is_usual = check_extra is not None and check_extra(extras, tally, levels)
                column = list(map(vars, column))
                is_usual &= sum(map(len, column)) == len(column) * len(steps)  # No object has further attributes.
            for read, check_field in steps:
                try:
                    values = list(map(read, column))
                except KeyError, AttributeError:  # An object lacks the field.
                    return False
                is_usual &= check_field(values, tally, levels)
            return is_usual

        return check


def _classes_of(described: Annotation, *, has_enum_values: bool) -> frozenset[type]:
    """Return the classes that the usual values of an annotation have."""
    cls = described.type
    if described.form is Form.UNION:
        return frozenset()  # Its members have the classes.
    if described.form is Form.LITERAL:
        return frozenset(map(type, described.arguments))
    if cls is float:
        return _NUMBERS
    if has_enum_values and described.form is Form.ENUM:
        members: Iterable[enum.Enum] = cls
        return frozenset((cls, *(type(member.value) for member in members)))
    if described.form is Form.CLASS:
        return frozenset((dict,) if is_typed_dict(cls) else (cls, *same_classes(cls)))
    if described.form is Form.LEAF:
        return frozenset(runtime_types(cls))
    return frozenset({Sequence: (list, tuple), Mapping: (dict,)}.get(cls, (cls,)))


def _one_level_less(levels: int) -> int:
    if not levels:
        raise _TooMuch
    return levels - 1


class _OnlyClasses:
    """The check for values of which only the class matters."""

    def __init__(self, classes: frozenset[type]) -> None:
        self._classes = classes

    def __call__(self, column: Sequence[Any], _tally: _Tally, _levels: int) -> bool:
        return self._classes.issuperset(map(type, column))


def _strings(classes: frozenset[type]) -> _Check:
    def check(column: Sequence[Any], tally: _Tally, _: int) -> bool:
        if not classes.issuperset(map(type, column)):
            return False
        tally.size += _CHARACTER_BYTES * sum(map(len, column))
        return True

    return check


def _check_floats(column: Sequence[Any], _tally: _Tally, _levels: int) -> bool:
    try:
        return _NUMBERS.issuperset(map(type, column)) and math.isfinite(sum(column, 0.0))
    except OverflowError:  # An int is too large for a float.
        return False


def _choices(values: Sequence[Any]) -> _Check:
    classes = frozenset(map(type, values))
    typed_values = frozenset((type(value), value) for value in values)  # Without its type, True would pass for 1.

    def check(column: Sequence[Any], _tally: _Tally, _levels: int) -> bool:
        are_hashable = classes.issuperset(map(type, column))
        return are_hashable and typed_values.issuperset(zip(map(type, column), column, strict=True))

    return check


def _containers(classes: frozenset[type], check_items: _Check, check_values: _Check | None = None) -> _Check:
    """Return the check for lists and sets, or for dicts, whose items are their keys."""

    def check(column: Sequence[Any], tally: _Tally, levels: int) -> bool:
        if not classes.issuperset(map(type, column)):
            return False
        levels = _one_level_less(levels)
        tally.add(sum(map(len, column)))
        is_usual = _check_contents(check_items, column, tally, levels)
        if check_values is not None:
            is_usual &= _check_contents(check_values, map(_values, column), tally, levels)
        return is_usual

    return check


def _check_contents(check: _Check, containers: Iterable[Iterable[Any]], tally: _Tally, levels: int) -> bool:
    """Check the items of several containers as one column."""
    is_usual = True
    for column in itertools.batched(itertools.chain.from_iterable(containers), _COLUMN, strict=False):
        is_usual &= check(column, tally, levels)
        if tally.count > BULKY_ELEMENTS and len(column) == _COLUMN:  # This only happens in a thread.
            checkpoint()
    return is_usual


def _tuples(checks: Sequence[_Check]) -> _Check:
    def check(column: Sequence[Any], tally: _Tally, levels: int) -> bool:
        if set(map(type, column)) != {tuple} or set(map(len, column)) != {len(checks)}:
            return False
        levels = _one_level_less(levels)
        tally.add(len(column) * len(checks))
        is_usual = True
        for position, check_item in enumerate(checks):
            is_usual &= check_item(list(map(operator.itemgetter(position), column)), tally, levels)
        return is_usual

    return check


def _typed_dicts(checks: Mapping[str, _Check], required: set[str]) -> _Check:
    def check(column: Sequence[Any], tally: _Tally, levels: int) -> bool:
        if set(map(type, column)) != {dict}:
            return False
        levels = _one_level_less(levels)
        unchecked = sum(map(len, column))
        tally.add(unchecked)
        is_usual = True
        for name, check_field in checks.items():
            values = [fields[name] for fields in column if name in fields]
            unchecked -= len(values)
            is_usual &= len(values) == len(column) or name not in required
            is_usual &= not values or check_field(values, tally, levels)
        return is_usual and not unchecked

    return check


def _union(members: Iterable[tuple[frozenset[type], _Check]]) -> _Check:
    """Return the check for a union, given the classes and the check of each member."""
    candidates: dict[type, list[_Check]] = {}
    always_usual = set[type]()
    for classes, check_member in members:
        if isinstance(check_member, _OnlyClasses):
            always_usual |= classes
        for cls in classes:
            candidates.setdefault(cls, []).append(check_member)

    def check(column: Sequence[Any], tally: _Tally, levels: int) -> bool:
        classes = set(map(type, column))
        is_usual = True
        for cls in classes - always_usual:
            values = column if len(classes) == 1 else [value for value in column if type(value) is cls]
            for check_member in candidates.get(cls, ()):  # There are several in `list[int] | list[str]`.
                if check_member(values, tally, levels):
                    break
            else:
                is_usual = False
        return is_usual

    return check


def _check_plain_data(column: Sequence[Any], tally: _Tally, levels: int) -> bool:
    """Check values with the annotation ``Any``."""
    return _PLAIN_DATA(column, tally, levels)


_STRINGS = frozenset((str, bytes))
_OTHER_SCALARS = frozenset(PLAIN_TYPES) - _STRINGS
_SCALAR_MEMBERS: list[tuple[frozenset[type], _Check]] = [
    (_STRINGS, _strings(_STRINGS)),
    (_OTHER_SCALARS, _OnlyClasses(_OTHER_SCALARS)),
]
_PLAIN_DATA = _union(
    [
        *_SCALAR_MEMBERS,
        (frozenset([list]), _containers(frozenset([list]), _check_plain_data)),
        (frozenset([dict]), _containers(frozenset([dict]), _union(_SCALAR_MEMBERS), _check_plain_data)),
    ]
)
