"""Generates test values for type annotations, and compares a value that was sent with the value that has arrived.

``check_service`` uses both to test that the values of a contract survive serialization. For example, for the annotation
``list[Point]``, ``Maker`` builds a Hypothesis strategy that generates lists of points. If a point arrives changed,
``difference`` returns a text such as ``[0].x was 1 and arrived as 2``.

Both work on the result of ``describe(annotation)``. That result has a ``form``, such as ``Form.LIST``, ``Form.UNION``
or ``Form.CLASS``, a ``type``, and the ``arguments`` in the brackets. Some forms need an explanation:

* ``PLAIN`` and ``LEAF`` contain no other values, like ``int`` and ``datetime``.
* ``RUN`` is a tuple of any length, ``tuple[int, ...]``.
* ``CUSTOM`` is a class that is converted to another type for sending. That other type is its first argument.

The rules of this file:

* Hypothesis is an optional dependency, so it is imported only where it is needed.
* The values depend only on the annotations, so a check gives the same result each time.
* Types may contain themselves, so every strategy has a ``depth``: how many more levels of classes it may nest. At depth
  0, containers are empty, optional fields are omitted, and a union chooses its least nested members.
* An instance is created by calling its class with values for its fields. Values that the class rejects are skipped.
* Two values are compared as their annotation suggests. For a class, every transmitted field must match, and the class's
  own ``==`` must hold too. A list equals a tuple where the annotation is a Sequence.
"""

from __future__ import annotations

import datetime as dt
import decimal
import enum
import functools
import math
import operator
import sys
import uuid
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from random import Random
from typing import TYPE_CHECKING, Any, cast

from rpcnet._core.codec.copies import copied
from rpcnet._types.annotations import describe, fields_of, runtime_types, shared_types, union_members
from rpcnet._types.arrays import ELEMENTS, ArrayType, TypedArray, make_array, pack_array
from rpcnet._types.constraints import Constraint, constraints_of
from rpcnet._types.custom_types import CUSTOM_TYPES, is_message_type
from rpcnet._types.forms import Form
from rpcnet._types.levels import REBUILT, Annotation, collection_maker
from rpcnet._types.models import read_model
from rpcnet._types.text_types import TextType, text_type
from rpcnet.errors import ConfigError

from .common import broken, shown

if TYPE_CHECKING:
    from hypothesis.strategies import SearchStrategy

_DEPTH = 3
"""How deeply generated classes are nested, where they may contain themselves."""
_MAX_SIZE = 3
"""The maximum length of generated containers."""
_INTEGER = 1 << 70
"""The limit of generated integers, which is beyond 64 bits."""


def for_all(where: str, strategy: SearchStrategy[Any], check: Callable[[Any], None], count: int) -> None:
    """Call ``check`` with ``count`` generated values. If it fails, raise its error for the simplest failing value.

    Raises:
        AssertionError: the check failed, or no value can be generated.
    """
    from hypothesis import HealthCheck, given, settings  # noqa: PLC0415 - an extra
    from hypothesis.errors import Unsatisfiable  # noqa: PLC0415 - an extra

    @settings(
        max_examples=count,
        derandomize=True,
        database=None,
        deadline=None,
        suppress_health_check=list(HealthCheck),
        report_multiple_bugs=False,
    )
    @given(strategy)
    def run(value: Any) -> None:
        check(value)

    try:
        run()
    except Unsatisfiable:
        rule = "values can be generated from the annotations; pass `strategies` for classes that reject most values"
        raise broken(where, "no value could be generated, because the class rejected all", rule) from None


class Maker:
    """Creates Hypothesis strategies from annotations.

    Args:
        overrides: the user's strategies, which replace the default for some annotations.

    Raises:
        ConfigError: Hypothesis is not installed.
    """

    def __init__(self, overrides: Mapping[Any, SearchStrategy[Any]]) -> None:
        try:
            from hypothesis import strategies  # noqa: PLC0415 - an extra
        except ImportError as error:
            text = "check_service: generating values needs Hypothesis: pip install hypothesis, or pass generated=0"
            raise ConfigError(text) from error

        self._overrides = overrides
        self._st: Any = strategies
        self._cache: dict[Any, Any] = {}
        """The strategies that were already built, by (form, type, arguments, depth)."""

    def of(self, annotation: Any, depth: int = _DEPTH) -> Any:
        """Return a strategy for values of an annotation."""
        override = self._override_for(annotation)
        if override is not None:
            return override
        if constraints_of(annotation):
            return self._constrained(annotation, depth)
        described = describe(annotation)
        key = (described.form, described.type, described.arguments, depth)
        if key not in self._cache:
            # If a type alias contains itself, `_make` comes back here with the same key. It then finds this
            # placeholder, which has a smaller depth, so that the recursion ends.
            self._cache[key] = self._st.deferred(lambda: self.of(annotation, depth - 1))
            self._cache[key] = self._make(described, depth)
        return self._cache[key]

    def together(self, annotations: Sequence[Any]) -> Any:
        """Return a strategy for tuples with one value of each annotation."""
        return self._st.tuples(*map(self.of, annotations))

    def fields(self, cls: Any, depth: int = _DEPTH, arguments: tuple[Any, ...] = ()) -> Any:
        """Return a strategy for instances of a class. Some instances omit the fields that have defaults."""
        # The strategies for the constructor's keyword arguments; `field.argument` is the name of such an argument.
        required = dict[Any, Any]()
        optional = dict[Any, Any]()
        for field in fields_of(Annotation(Form.CLASS, cls, arguments)).values():
            # Some fields are converted by the library that defines the class, such as pydantic, and not by rpcnet.
            # Random data is rarely valid for such a *delegated* field, so it is left out if it is optional.
            is_delegated = field.delegate is not None
            override = self._override_for(field.declared) if is_delegated else None
            if override is not None:
                group = optional if field.is_optional else required
                group[field.argument] = override
            elif not field.is_optional:
                required[field.argument] = self.of(field.annotation, depth - 1)
            elif depth > 0 and field.argument is not None and not is_delegated:
                # `field.argument` is None for a field that the constructor does not take, which cannot be generated.
                optional[field.argument] = self.of(field.annotation, depth - 1)
        return self._st.fixed_dictionaries(required, optional=optional).map(functools.partial(_build, cls))

    def _constrained(self, annotation: Any, depth: int) -> Any:
        """Return a strategy for an ``Annotated`` type: values that its constraints accept and leave unchanged."""
        st = self._st
        constraints = constraints_of(annotation)
        kind = describe(annotation).type
        options = [self.of(annotation.__origin__, depth)]  # `__origin__` is the type inside `Annotated`.
        # Random values rarely satisfy a narrow range, a pattern or a length, so add values that are aimed at them.
        for marker in (marker for constraint in constraints for marker in constraint.metadata):
            bounds = [bound for name in ("gt", "ge", "lt", "le") if (bound := getattr(marker, name, None)) is not None]
            if bounds and kind in (int, float, decimal.Decimal):
                options.append(st.sampled_from([kind(bound) + step for bound in bounds for step in (-1, 0, 1)]))
            if kind is str and (pattern := getattr(marker, "pattern", None)) is not None:
                options.append(st.from_regex(pattern, fullmatch=True))
            if kind is str and (min_length := getattr(marker, "min_length", None)):
                options.append(st.text(min_size=min_length, max_size=min_length))
        return st.one_of(options).filter(lambda value: all(_accepts(constraint, value) for constraint in constraints))

    def _override_for(self, annotation: Any) -> Any:
        """Return the user's strategy for an annotation; None if there is none."""
        try:
            return self._overrides.get(annotation)
        except TypeError:  # The annotation is not hashable.
            return None

    def _make(self, described: Annotation, depth: int) -> Any:
        """Return a new strategy for an annotation, according to its form."""
        st = self._st
        arguments = described.arguments
        match described.form:
            case Form.ANY:
                return self._plain_data()
            case Form.PLAIN | Form.LEAF:
                return self._single(described.type)
            case Form.BUFFER:
                return st.binary().map(lambda data: described.type(bytearray(data)))
            case Form.ARRAY:
                return self._array(described.type, *arguments)
            case Form.ENUM:
                return self._enum(described.type)
            case Form.LITERAL:
                return st.sampled_from(arguments)
            case Form.CLASS:
                return self.fields(described.type, depth, arguments)
            case Form.CUSTOM:
                return self._converted(described, depth)
            case Form.TUPLE:
                return st.tuples(*(self.of(argument, depth) for argument in arguments))
            case Form.UNION:
                # At depth 0, use only the members with the least nesting, so that a recursive type ends.
                heights = {member: _height(member, {}) for member in union_members(described.type)}
                lowest = min(heights.values())
                members = [member for member, height in heights.items() if depth > 0 or height == lowest]
                return st.one_of([self.of(member, depth) for member in members])
            case form:
                return self._container(form, described, depth)

    def _converted(self, described: Annotation, depth: int) -> Any:
        """Return a strategy for a class that is sent as another type."""
        if is_message_type(described.type):
            from .protobuf_messages import messages  # noqa: PLC0415 - it imports protobuf

            return messages(described.type.DESCRIPTOR, max(depth, 0))
        return self.of(described.arguments[0], depth).map(functools.partial(_decoded, described.type))

    def _array(self, cls: type, wanted: ArrayType) -> Any:
        """Return a strategy for arrays; the bits of their elements are random."""
        st = self._st
        # numpy's types for times need a unit.
        elements = [
            f"{name}[s]" if name.endswith(("time64", "delta64")) else name for name in wanted.elements or ELEMENTS
        ]
        any_size = st.integers(0, _MAX_SIZE)
        if wanted.shape is None:
            shapes = st.lists(any_size, min_size=1, max_size=3)
        else:
            shapes = st.tuples(*(any_size if size is None else st.just(size) for size in wanted.shape))

        def build(element: str, shape: Sequence[int], seed: int) -> Any:
            """Return an array of one element type and shape, with content that depends on a seed."""
            without_unit = element.partition("[")[0]
            if without_unit not in ELEMENTS:  # An array of text needs real strings instead of random bits.
                texts = Random(seed).choices(["", "a", "two words"], k=math.prod(shape))
                return sys.modules["numpy"].array(texts, element).reshape(shape)
            element_bytes = int(ELEMENTS[without_unit][1])  # For example, "f4" means 4 bytes.
            if element.startswith("complex"):
                element_bytes *= 2  # A complex number has two parts of that size.
            data = Random(seed).randbytes(element_bytes * math.prod(shape))
            return make_array(cls, TypedArray(element, data, tuple(shape)))

        return st.builds(build, st.sampled_from(elements), shapes, st.integers(0, 0xFFFF))

    def _container(self, form: Form, described: Annotation, depth: int) -> Any:
        """Return a strategy for a list, a set, a dict, or a tuple of any length (``Form.RUN``)."""
        st = self._st
        builtin = {Form.LIST: list, Form.RUN: tuple, Form.DICT: dict}.get(form, described.type)
        if described.type in REBUILT:
            # Generate the built-in container, and convert it to the annotated class, such as a deque.
            plain = self._container(form, Annotation(form, builtin, described.arguments), depth)
            return plain.map(collection_maker(described))
        if depth <= 0:
            return st.builds(builtin)
        inner = [self.of(argument, depth) for argument in described.arguments]
        if form in (Form.DICT, Form.SET) and describe(described.arguments[0]).form is Form.ANY:
            inner[0] = st.text() | st.integers()  # Keys and members of sets must be hashable.
        if form is Form.DICT:
            return st.dictionaries(*inner, max_size=_MAX_SIZE)
        if form is Form.SET:
            return (st.sets if builtin is set else st.frozensets)(inner[0], max_size=_MAX_SIZE)
        return st.lists(inner[0], max_size=_MAX_SIZE).map(builtin)

    def _single(self, kind: type) -> Any:
        """Return a strategy for a type that contains no other values."""
        st = self._st
        offsets = st.integers(-23, 23).map(lambda hours: dt.timezone(dt.timedelta(hours=hours)))
        factories: dict[type, Callable[[], Any]] = {
            type(None): st.none,
            bool: st.booleans,
            int: lambda: st.integers(-_INTEGER, _INTEGER),
            float: lambda: st.floats(allow_nan=False),
            str: st.text,
            bytes: st.binary,
            dt.datetime: lambda: st.datetimes(timezones=st.none() | offsets),
            dt.date: st.dates,
            dt.time: lambda: st.times(timezones=st.none() | offsets),
            dt.timedelta: st.timedeltas,
            decimal.Decimal: lambda: st.decimals(allow_nan=False),
            uuid.UUID: st.uuids,
        }
        return factories[kind]() if kind in factories else self._text_class(kind)

    def _text_class(self, kind: Any) -> Any:
        """Return a strategy for a class that is sent as a string."""
        st = self._st
        text = cast(TextType, text_type(kind))  # This has the classes of the values, and their type on the wire.
        if text.classes[0].__module__ == "ipaddress":
            return st.one_of([st.from_type(cls) for cls in text.classes])
        if kind.__name__ == "Fraction":
            return st.fractions()
        if kind.__name__ == "NameEmail":
            return st.builds(kind, st.text("ab <."), st.integers(0, 99).map("user{}@example.com".format))
        if kind.__name__ == "ZoneInfo":
            return st.timezone_keys(allow_prefix=False).filter(lambda key: key != "localtime").map(kind)
        if not hasattr(kind, "_constraints"):
            # Only pydantic's URL classes have this attribute. Any other class, such as `Path`, is created from the
            # string or the bytes as which it is sent.
            return (st.text("ab./") if text.wire is str else st.binary()).map(kind)
        # One of pydantic's classes for URLs.
        (scheme, *_) = kind._constraints.allowed_schemes or ["https"]  # noqa: SLF001 - pydantic has no public name for it
        return st.integers(0, 99).map(lambda number: kind(f"{scheme}://example.com/{number}"))

    def _plain_data(self) -> Any:
        """Return a strategy for the annotation ``Any``: scalars, and lists and dicts of them."""
        st = self._st
        single = st.one_of([self._single(kind) for kind in (type(None), bool, int, float, str, bytes)])
        return st.recursive(
            single,
            lambda inner: st.lists(inner, max_size=_MAX_SIZE) | st.dictionaries(st.text(), inner, max_size=_MAX_SIZE),
            max_leaves=_MAX_SIZE,
        )

    def _enum(self, cls: type[enum.Enum]) -> Any:
        """Return a strategy for the members of an enum. For a ``Flag``, it generates combinations of members."""
        st = self._st
        members = list(cls.__members__.values())
        if not issubclass(cls, enum.Flag):
            return st.sampled_from(members)
        return st.lists(st.sampled_from(members), min_size=1).map(lambda some: functools.reduce(operator.or_, some))


def _accepts(constraint: Constraint, value: Any) -> bool:
    """Return whether a constraint accepts a value without changing it."""
    try:
        validated = constraint.apply(value)
        return validated is value or bool(validated == value)
    except Exception:  # noqa: BLE001 - raised by the user's validator
        return False


def _height(annotation: Any, above: Mapping[Any, None]) -> float:
    """Return how deeply classes and tuples are nested in the smallest value of an annotation.

    ``above`` has the classes and tuples that enclose the annotation. The result is infinite for a type that must
    contain itself.
    """
    described = describe(annotation)
    match described.form:
        case Form.CLASS if described.type in above:
            return math.inf
        case Form.CLASS:
            within = {**above, described.type: None}
            required = [field for field in fields_of(described).values() if not field.is_optional]
            return 1 + max((_height(field.annotation, within) for field in required), default=0)
        case Form.TUPLE if described in above:
            return math.inf
        case Form.TUPLE:
            return 1 + max((_height(inner, {**above, described: None}) for inner in described.arguments), default=0)
        case Form.UNION:
            return min(_height(inner, above) for inner in described.arguments)
    return 0


def _build(cls: Any, values: dict[str, Any]) -> Any:
    """Create an instance of a class. If the class rejects the values, tell Hypothesis to try other values."""
    from hypothesis import reject  # noqa: PLC0415 - an extra

    model = read_model(cls)  # None, unless the class is a model of a library such as pydantic or msgspec.
    try:
        instance = cls(**values)
        # A *delegated* field is converted by the library that defines the class, and not by rpcnet.
        is_delegated = any(field.delegate for field in fields_of(describe(cls)).values())
        if model is not None and model.is_validated and not is_delegated:
            # The constructors of msgspec check nothing, so validate the values as a receiver would: take the instance
            # apart, and build it again. The new instance is discarded, because only an error matters. The fields are
            # copied, because validators may modify them. `copied` lists the originals in the dict, which is unused.
            model.build(copied(model.content(instance), {}))
    except Exception:  # noqa: BLE001 - raised by the user's validator
        return reject()
    return instance


def _decoded(cls: type, sent: Any) -> Any:
    """Create an instance of a custom type from its value on the wire, or tell Hypothesis to try another value."""
    from hypothesis import reject  # noqa: PLC0415 - an extra

    try:
        return CUSTOM_TYPES[cls].decode(sent)
    except Exception:  # noqa: BLE001 - raised by the user's function
        return reject()


# --- comparing


def difference(annotation: Any, sent: Any, read: Any, place: str = "") -> str:
    """Return where and how the received value, ``read``, differs from the sent value; empty if they are equal.

    ``place`` is the path from the whole value to this part of it, such as ``.items[2]``.
    """
    described = describe(annotation)
    arguments = described.arguments
    match described.form:
        case Form.CLASS:
            return _class_difference(described, sent, read, place)
        case Form.CUSTOM if _are_both(sent, read, described.type):
            # Compare what is sent for the two values.
            custom = CUSTOM_TYPES[described.type]
            # For a protobuf message, `content` is a deterministic encoding, which is equal for equal messages.
            encode = custom.encode if custom.message is None else custom.message.content
            return difference(arguments[0], encode(sent), encode(read), place)
        case Form.LIST | Form.RUN if _are_both(sent, read, list, tuple, deque):
            return _each_difference([arguments[0]] * len(sent), sent, read, place)
        case Form.TUPLE if _are_both(sent, read, tuple):
            return _each_difference(arguments, sent, read, place)
        case Form.DICT if _are_both(sent, read, Mapping):
            if sent.keys() != read.keys():
                return _mismatch(place, sent, read)
            mismatches = (difference(arguments[1], sent[key], read[key], f"{place}[{key!r}]") for key in sent)
            return next(filter(None, mismatches), "")
        case Form.UNION:
            return _union_difference(arguments, sent, read, place)
        case Form.ANY | Form.PLAIN if _are_numbers(sent, read):
            is_nan = sent != sent  # noqa: PLR0124 - NaN is the only number that differs from itself
            return "" if sent == read or is_nan else _mismatch(place, sent, read)
        case Form.ARRAY if _are_both(sent, read, described.type):
            sent_array = pack_array(sent)
            read_array = pack_array(read)
            is_same = sent_array == read_array and bytes(sent_array.data) == bytes(read_array.data)
            return "" if is_same else _mismatch(place, sent, read)
    # Any other form, or values that do not have the types of their form.
    return "" if sent == read and isinstance(sent, type(read)) else _mismatch(place, sent, read)


def _mismatch(place: str, sent: object, read: object) -> str:
    """Return the description of a difference."""
    return f"{place.lstrip('.') or 'the value'} was {shown(sent)} and arrived as {shown(read)}"


def _are_both(sent: object, read: object, *kinds: type) -> bool:
    """Return whether both values are instances of these classes."""
    return isinstance(sent, kinds) and isinstance(read, kinds)


def _are_numbers(sent: object, read: object) -> bool:
    return all(isinstance(value, (int, float)) and not isinstance(value, bool) for value in (sent, read))


def _each_difference(annotations: Sequence[Any], sent: Sequence[Any], read: Sequence[Any], place: str) -> str:
    """Compare two sequences item by item, given an annotation for each item."""
    if len(sent) != len(read) or len(sent) != len(annotations):
        return _mismatch(place, sent, read)
    for index, (annotation, sent_item, read_item) in enumerate(zip(annotations, sent, read, strict=True)):
        mismatch = difference(annotation, sent_item, read_item, f"{place}[{index}]")
        if mismatch:
            return mismatch
    return ""


def _class_difference(described: Annotation, sent: Any, read: Any, place: str) -> str:
    """Compare two instances field by field, and then with the class's own ``==`` if it has one."""
    if type(sent) is not type(read):
        return _mismatch(place, sent, read)
    for name, field in fields_of(described).items():
        if isinstance(sent, dict):  # a TypedDict, whose keys may be missing
            if name not in sent:
                continue
            sent_field = sent[name]
            read_field = read.get(name)
        else:
            sent_field = getattr(sent, name)
            read_field = getattr(read, name)
        mismatch = difference(field.annotation, sent_field, read_field, f"{place}.{name}")
        if mismatch:
            return mismatch
    if "__eq__" in _names(described.type) and _is_unequal(sent, read):
        return f"{_mismatch(place, sent, read)}, which is not equal: it has state that is not sent"
    return ""


def _is_unequal(sent: Any, read: Any) -> bool:
    """Return whether the class's own ``==`` shows that two values differ; False if it cannot tell."""
    try:
        return bool(sent == sent and sent != read)  # noqa: PLR0124 - a value unequal to itself proves nothing
    except ValueError:  # numpy compares arrays element by element, so their classes often cannot be compared
        return False


def _names(cls: type) -> list[str]:
    """Return the names that a class and its bases define, except ``object``."""
    return [name for base in cls.__mro__ if base is not object for name in vars(base)]


def _union_difference(members: Sequence[Any], sent: Any, read: Any, place: str) -> str:
    """Compare two values as the member of a union to which the sent value belongs."""
    if type(sent) in shared_types(members):  # Several members have this type, so the member is unknown.
        return "" if sent == read else _mismatch(place, sent, read)
    for member in members:
        if type(sent) in runtime_types(member):
            return difference(member, sent, read, place)
    # The value may be an instance of a subclass of a member.
    for member in members:
        if describe(member).form in (Form.CLASS, Form.CUSTOM) and isinstance(sent, describe(member).type):
            return difference(member, sent, read, place)
    return "" if sent == read else _mismatch(place, sent, read)
