"""Describes one level of an annotation, without looking into the members of unions or the fields of classes.

One *level* of ``dict[str, list[int]]`` is "a dict, with the arguments ``str`` and ``list[int]``". :class:`Annotation`
holds that description. This file has the checks that a single level allows, and raises ``Unsupported`` with the rule
that an annotation breaks.

``annotations.py`` builds on this file: it adds unions, fields, and the walk through all levels. Its ``describe`` is the
function that other modules call to get an :class:`Annotation`.
"""

from __future__ import annotations

import collections.abc
import dataclasses
import datetime as dt
import decimal
import enum
import functools
import types
import typing
import uuid
import zlib
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import attrs

from .aliases import MAX_NESTING, QUALIFIERS, is_alias, nesting, unspecified, without_alias
from .annotation_cache import cached_by_identity
from .arrays import data_advice, read_array_type
from .constraints import with_constraints
from .custom_types import is_message_type, protobuf_advice, sent_as
from .fields import Unsupported
from .forms import Form
from .frozen_dicts import FrozenDict
from .models import is_model, without_pydantic
from .pydantic_kinds import has_validator
from .text_types import text_type


@attrs.frozen(cache_hash=True)
class Annotation:
    """The description of one level of an annotation, such as "a list of something" for ``list[list[int]]``."""

    form: Form
    """The kind of annotation."""
    type: Any
    """The runtime type of its values; for LITERAL and UNION the annotation itself."""
    arguments: tuple[Any, ...] = ()
    """What this level consists of, which depends on the form.

    For a container, these are the annotations of its elements, or of its keys and values. For a union, they are the
    members, and for a Literal the values. An array has its ``ArrayType``, a generic class has its type arguments, and a
    registered class has the annotation that it is sent as.
    """
    _order: tuple[Any, ...] = attrs.field(init=False, repr=False)
    """The members of all inner unions, in order, so that ``list[A | B]`` does not equal ``list[B | A]`` here.

    Python considers the two equal, but they may select different members for a value. This is empty for a class with
    fields, so the order of a union in its type arguments does not count.
    """

    @_order.default
    def _members_in_order(self) -> tuple[Any, ...]:
        return () if self.form is Form.CLASS else tuple(_inner_members(self.arguments))

    @property
    def class_name(self) -> str:
        """The name of a class, with its type arguments."""
        name: str = self.type.__name__
        return f"{name}[{', '.join(map(show, self.arguments))}]" if self.arguments else name


def _inner_members(annotations: Iterable[Any]) -> Iterator[Any]:
    """Yield the members of all unions in some annotations, at any depth."""
    for annotation in annotations:
        arguments = typing.get_args(annotation)
        if typing.get_origin(annotation) in (typing.Union, types.UnionType):
            yield from arguments
        yield from _inner_members(arguments)


PLAIN_TYPES: tuple[type, ...] = (type(None), bool, int, float, str, bytes)
"""The types that are sent as they are."""
LEAF_TYPES: tuple[type, ...] = (dt.datetime, dt.date, dt.time, dt.timedelta, decimal.Decimal, uuid.UUID)
"""The types that are sent as one string."""

_CONTAINERS: dict[Any, tuple[Form, type, int]] = {
    list: (Form.LIST, list, 1),
    collections.abc.Sequence: (Form.LIST, collections.abc.Sequence, 1),
    collections.abc.Iterable: (Form.LIST, collections.abc.Sequence, 1),
    collections.abc.MutableSequence: (Form.LIST, list, 1),
    set: (Form.SET, set, 1),
    frozenset: (Form.SET, frozenset, 1),
    dict: (Form.DICT, dict, 2),
    FrozenDict: (Form.DICT, FrozenDict, 2),
    collections.abc.Mapping: (Form.DICT, collections.abc.Mapping, 2),
    collections.abc.MutableMapping: (Form.DICT, dict, 2),
    collections.deque: (Form.LIST, collections.deque, 1),
    collections.OrderedDict: (Form.DICT, collections.OrderedDict, 2),
    collections.defaultdict: (Form.DICT, collections.defaultdict, 2),
    collections.Counter: (Form.DICT, collections.Counter, 1),
}
"""For each container class: its form, the class of the container at run time, and the number of its type arguments.

``Iterable`` is also in ``_PLAIN_STREAMS``. It is a stream as a whole parameter or result, and a list inside a value.
"""
COLLECTIONS = (collections.deque, collections.OrderedDict, collections.defaultdict, collections.Counter)
"""The containers from the module ``collections``."""
REBUILT = (*COLLECTIONS, FrozenDict)
"""The classes that are sent as a plain list or dict, from which the receiver creates them again."""
_FACTORIES = (bool, int, float, str, bytes, list, set, dict, FrozenDict, collections.deque, collections.Counter)
"""The value types that a ``defaultdict`` may have. Its factory is not sent, so the receiver uses the type instead."""

_INSTEAD = {
    "re.Pattern": "write str, and compile it in the handler if you trust the caller: a pattern can take endless time",
    "torch.Tensor": "import it from rpcnet.ext.torch",
}
"""Advice for the error message about classes that users may expect to work, by their full names."""

STREAM_IS_NO_VALUE = "a stream must be a whole parameter or the whole result"
_MAX_TAG = 60
"""If the type arguments in the tag of a union's member have more characters, a checksum replaces them."""


@cached_by_identity
def strip(annotation: Any) -> Any:
    """Return the type inside wrappers that do not change it: ``NewType``, ``Annotated``, ``ReadOnly``, aliases etc.

    An invalid alias is returned as it is.
    """
    while True:
        if annotation is None:
            return type(None)
        if annotation is object:
            return Any
        if isinstance(annotation, typing.NewType):
            annotation = annotation.__supertype__
        elif typing.get_origin(annotation) is typing.Annotated:
            annotation = annotation.__origin__
        elif getattr(typing.get_origin(annotation), "_name", None) in QUALIFIERS:
            # `Required[int]`, `ReadOnly[int]` and the like.
            (annotation,) = typing.get_args(annotation)
        elif is_alias(annotation):
            try:
                annotation = without_alias(annotation)
            except Unsupported:
                return annotation  # describe() reports the reason
        else:
            return without_pydantic(annotation)  # This replaces one of pydantic's own types by its builtin type.


_ASYNC_STREAMS = (collections.abc.AsyncIterator, collections.abc.AsyncIterable, collections.abc.AsyncGenerator)
_PLAIN_STREAMS = (collections.abc.Iterator, collections.abc.Iterable, collections.abc.Generator)


def is_stream(annotation: Any) -> bool:
    """Return whether an annotation is a stream, with or without an item type."""
    return _base(annotation) in _ASYNC_STREAMS or is_plain_stream(annotation)


def is_plain_stream(annotation: Any) -> bool:
    """Return whether an annotation is a stream for functions that run in threads, such as ``Iterator[int]``."""
    return _base(annotation) in _PLAIN_STREAMS


def _base(annotation: Any) -> Any:
    """Return the class of an annotation without its type arguments, such as ``list`` for ``list[int]``."""
    annotation = strip(annotation)
    return typing.get_origin(annotation) or annotation


def describe_single_type(annotation: Any) -> Annotation:
    """Do the work of ``describe`` for an annotation that is stripped already, and is neither a union nor ``Any``."""
    origin = typing.get_origin(annotation)
    if origin is typing.Literal:
        return _describe_literal(annotation)
    if origin is tuple or annotation is tuple:
        return _describe_tuple(annotation)
    cls = origin or annotation
    if isinstance(cls, type) and cls in _CONTAINERS:
        return _describe_container(cls, typing.get_args(annotation))
    if (sent := sent_as(annotation)) is not None:  # a class from `register_type`, a data frame, or the like
        return Annotation(Form.CUSTOM, cls, (sent,))
    if (array := read_array_type(annotation)) is not None:
        array_class, array_type = array
        return Annotation(Form.ARRAY, array_class, (array_type,))
    if is_stream(annotation):
        raise Unsupported(STREAM_IS_NO_VALUE)
    if isinstance(origin, type) and has_fields(origin):
        return _describe_generic(origin, typing.get_args(annotation))
    if origin is not None:
        containers = "list, set, frozenset, tuple, dict, Sequence, Mapping and those of collections"
        raise Unsupported(f"generic types other than {containers} cannot be sent{replacement_advice(origin)}")
    if isinstance(annotation, type):
        return _describe_class(annotation)
    if isinstance(annotation, typing.TypeVar):
        raise Unsupported("a type variable is not a type; use a type, also for inherited fields")
    if isinstance(annotation, (str, typing.ForwardRef)):
        raise Unsupported("an alias that contains itself must be declared with `type` or TypeAliasType")
    raise Unsupported(f"its values cannot be sent{protobuf_advice(annotation)}")


def _describe_class(cls: type) -> Annotation:
    """Describe a class that has no type arguments."""
    if cls in PLAIN_TYPES:
        return Annotation(Form.PLAIN, cls)
    if cls in LEAF_TYPES or text_type(cls) is not None:
        return Annotation(Form.LEAF, cls)
    if cls in (bytearray, memoryview):
        return Annotation(Form.BUFFER, cls)
    if issubclass(cls, enum.Enum):
        return _describe_enum(cls)
    if has_fields(cls):
        parameters = getattr(cls, "__parameters__", ())
        if parameters:
            # A generic class without type arguments, such as `Page` for `Page[T]`. `unspecified` returns what `T` then
            # stands for: its default, its constraints, its bound, or `Any`. That type may restrict its values, as
            # `Annotated[int, Field(gt=0)]` does. If pydantic has built the class, pydantic checks this restriction.
            # Otherwise rpcnet must check it, so `_unspecified` returns the same type with the checks attached.
            default_argument = unspecified if has_validator(cls) else _unspecified
            return _describe_generic(cls, tuple(map(default_argument, parameters)))
        return Annotation(Form.CLASS, cls)
    raise Unsupported(
        "the only classes that can be sent are attrs classes, dataclasses, enums, named tuples, typed dicts, "
        "msgspec structs, pydantic models, protobuf messages, paths, IP addresses, URLs, arrays, frames and those of "
        f"register_type{replacement_advice(cls)}{data_advice(cls)}{protobuf_advice(cls)}"
    )


@functools.cache  # Constraints are compared by identity, so each call must return the same objects.
def _unspecified(parameter: Any) -> Any:
    """Like ``unspecified``, but attach the restrictions of the resulting type, so that rpcnet checks its values."""
    annotation = unspecified(parameter)
    # `with_constraints` returns None if there are no constraints. With `converts=False`, they only check values. Its
    # `default` would be a value that is exempt from them, and a type variable has no such value.
    return with_constraints(annotation, str(parameter), converts=False, default=attrs.NOTHING) or annotation


def replacement_advice(cls: Any) -> str:
    """Return the advice that an error message appends for an unsupported class; empty if there is none."""
    advice = _INSTEAD.get(f"{cls.__module__}.{getattr(cls, '__name__', '')}")
    return "" if advice is None else f"; {advice}"


def _describe_container(cls: Any, arguments: tuple[Any, ...]) -> Annotation:
    form, runtime, count = _CONTAINERS[cls]
    arguments = arguments or (Any,) * count
    if cls is collections.defaultdict and _base(arguments[-1]) not in _FACTORIES:
        raise Unsupported("its factory is not sent, and only follows from values such as int or list; write dict")
    if cls is collections.Counter:
        arguments = (*arguments, int)  # Its annotation only names the type of the keys.
    return Annotation(form, runtime, arguments)


def collection_maker(described: Annotation) -> Callable[[Any], Any]:
    """Return the function that creates one of the ``REBUILT`` classes from a list or dict."""
    # A `defaultdict` gets its value type as its factory: `defaultdict[str, list[int]]` is `defaultdict(list, data)`.
    factory = (_base(described.arguments[-1]),) if described.type is collections.defaultdict else ()
    return functools.partial(described.type, *factory)


def has_fields(cls: type) -> bool:
    """Return whether a class is one of the kinds whose objects are sent field by field."""
    return attrs.has(cls) or dataclasses.is_dataclass(cls) or is_model(cls)


def _describe_generic(cls: Any, arguments: tuple[Any, ...]) -> Annotation:
    """Describe a generic class with fields, such as ``Page[int]``, given ``Page`` and its type arguments."""
    if hasattr(cls, "__struct_fields__"):
        raise Unsupported("generic msgspec structs cannot be sent; use a dataclass")
    if not all(isinstance(parameter, typing.TypeVar) for parameter in cls.__parameters__):
        raise Unsupported("the parameters of a generic class must be single types")
    # With `class Base(Generic[T])`, a class may derive from `Base[T]`, but not from `Base[int]` or `Base[U]`.
    for base in getattr(cls, "__orig_bases__", ()):
        origin = typing.get_origin(base)
        if origin not in (None, typing.Generic) and typing.get_args(base) != getattr(origin, "__parameters__", ()):
            raise Unsupported(f"it derives from {show(base)}; a generic class must keep the type variables of its base")
    if nesting(arguments) > MAX_NESTING:
        raise Unsupported("its type arguments nest too deep; a class must contain itself with the same arguments")
    return Annotation(Form.CLASS, cls, arguments)


def _describe_enum(cls: type[enum.Enum]) -> Annotation:
    members = list(cls.__members__.values())
    if not members:
        raise Unsupported("an enum needs members")
    for member in members:
        if type(member.value) not in (str, int):
            raise Unsupported(f"the value of {cls.__name__}.{member.name} must be a str or an int")
    return Annotation(Form.ENUM, cls)


def _describe_literal(annotation: Any) -> Annotation:
    values = typing.get_args(annotation)
    for value in values:
        if isinstance(value, enum.Enum):
            _describe_enum(type(value))
        elif type(value) not in PLAIN_TYPES:
            raise Unsupported(f"a Literal holds None, bool, int, str, bytes or members of enums, not {value!r}")
    distinct = {(type(sent), sent) for sent in map(sent_literal, values)}  # with the types, because True == 1
    if len(distinct) < len(values):
        raise Unsupported("two of its values are sent alike, because a member of an enum is sent as its value")
    return Annotation(Form.LITERAL, annotation, values)


def sent_literal(value: Any) -> Any:
    """Return a value of a Literal as it is sent."""
    return value.value if isinstance(value, enum.Enum) else value


def _describe_tuple(annotation: Any) -> Annotation:
    arguments = (Any, ...) if annotation in (tuple, typing.Tuple) else typing.get_args(annotation)  # noqa: UP006
    if len(arguments) == 2 and arguments[1] is Ellipsis:  # A *run* is a tuple of any length: `tuple[int, ...]`.
        return Annotation(Form.RUN, tuple, arguments[:1])
    return Annotation(Form.TUPLE, tuple, arguments)


def long_tag(annotation: Any) -> str:
    """Return the tag for a member of a union whose plain name is ambiguous, such as ``dict[str, int]``.

    The *tag* is the name that is sent with a value, to say which member of the union it is. Both sides must compute the
    same tag, so it depends neither on the order of members nor on the version of Python.
    """
    origin = typing.get_origin(annotation)
    arguments = typing.get_args(annotation)
    if origin is typing.Annotated:
        return long_tag(arguments[0])
    if origin in (typing.Union, types.UnionType, typing.Literal):
        return " | ".join(sorted(map(repr if origin is typing.Literal else long_tag, arguments)))
    if is_message_type(annotation):
        return str(annotation.DESCRIPTOR.full_name)
    cls = origin or annotation
    name = "..." if cls is Ellipsis else getattr(cls, "__name__", "NoneType")
    if origin is None and isinstance(cls, type) and has_fields(cls):  # The module tells it apart, as in `shop.Item`.
        return f"{cls.__module__.rpartition('.')[2]}.{name}"
    # A class among the arguments appears without its module, as in `list[Item]`. Tags are sent, so this must stay so.
    inner = ", ".join(part.__name__ if isinstance(part, type) else long_tag(part) for part in arguments)
    if len(inner) > _MAX_TAG:
        inner = f"{zlib.crc32(inner.encode()):08x}"
    return f"{name}[{inner}]" if inner else name


def show(annotation: Any) -> str:
    """Return an annotation as a person would write it."""
    if annotation is type(None):
        return "None"
    origin = typing.get_origin(annotation)
    if isinstance(annotation, type) and origin is None:
        return annotation.__name__
    if isinstance(origin, type) and has_fields(origin):
        return Annotation(Form.CLASS, origin, typing.get_args(annotation)).class_name
    return str(annotation).replace("typing.", "").replace("collections.abc.", "")
