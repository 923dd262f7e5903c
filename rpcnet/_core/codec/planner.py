"""Turns annotations into *plans*, which tell the native codec how to convert their values.

The native codec (in the Rust engine) knows nothing about annotations, attrs or pydantic. It only follows a plan, a tree
of the classes in ``plans.py``. For ``list[int | None]``, for example, that is a ``List`` of a ``Union`` of two
``Plain`` plans. The Python codec (``conversion.py``) is the reference, and converts whatever the native codec
*declines*.

The rules of this file:

* An annotation that this file does not know gets the plan ``Unsupported``, so its values are declined. ``split.py``
  then lets both codecs share the work on a message.
* The native codec may decline a message at any point, after which the Python codec starts again. Code of the
  application must not run twice, so no plan runs any: no validators, converters, factories, properties, finalizers or
  hand-written constructors. Most functions in this file find out whether a class has such code. Code of libraries may
  run, such as the constructor that ``dataclass`` generates.
* A class with such code still gets a plan, so that the native codec walks its fields. Python runs the code once the
  native codec has finished: the sender in ``passes_round_trips``, and the receiver in ``split.py``.
* The only exception is ``__hash__`` and ``__eq__`` of keys and of the elements of sets. These methods do run, and at
  other times than in the Python codec.

:func:`copying_plan` makes a different kind of plan, with which the engine copies objects instead of encoding them.
"""

from __future__ import annotations

import collections.abc
import datetime as dt
import decimal
import enum
import functools
import inspect
import sys
import types
import uuid
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Literal

import attrs
import cbor2

from rpcnet._core.codec import plans
from rpcnet._types.annotations import (
    describe,
    extra_of,
    fields_of,
    parts,
    runtime_types,
    shared_types,
    union_members,
    union_tags,
    wire_types,
)
from rpcnet._types.arrays import TypedArray
from rpcnet._types.constraints import Constraint, constraints_of
from rpcnet._types.core_schemas import has_iterators
from rpcnet._types.custom_types import CUSTOM_TYPES, is_message_type
from rpcnet._types.fields import Field, Model, caches_hash, is_default, read_fields
from rpcnet._types.flags import has_own_missing
from rpcnet._types.forms import Form
from rpcnet._types.levels import LEAF_TYPES, PLAIN_TYPES, Annotation, sent_literal, strip
from rpcnet._types.models import is_model, is_typed_dict, model_of, same_classes
from rpcnet._types.pydantic_kinds import config_of, is_root_model
from rpcnet._types.rows import is_row_class
from rpcnet._types.time_zones import key_of, read_zoned
from rpcnet._types.validation import Validation, is_pure, validation_of
from rpcnet._util.introspection import signature_of

from .array_plans import array_plan
from .bulky import checkpoint
from .conversion import Conversions, members_by_class, members_by_wire
from .copies import COPIER, IMMUTABLE, Copier, copied, difference, layout_of
from .plans import Plan
from .rebuilding import Rebuilder
from .scalars import array_conversion

_TEXT_LIBRARIES = ("pathlib", "ipaddress", "fractions", "zoneinfo", "pydantic")
"""The libraries whose classes are sent as text. A subclass from the application could run its code."""
_BUILTIN_LEAVES: Mapping[type, tuple[plans.Function, plans.Function]] = {
    dt.datetime: (dt.datetime.isoformat, dt.datetime.fromisoformat),
    dt.date: (dt.date.isoformat, dt.date.fromisoformat),
    decimal.Decimal: (str, decimal.Decimal),
}
"""The functions in C with which ``scalars.py`` writes and reads the most common leaves.

The native codec calls them directly. It needs none of the checks around them, which take longer than they do.
"""
_WIRE_TYPES = (*PLAIN_TYPES, list, dict, TypedArray)
"""The types of CBOR items that the native codec tells apart. They are called *wire types*."""
_EMPTY = (list, dict, set, frozenset, tuple, bytearray)
"""The default factories that have no side effects."""
_SLOTS = (types.MemberDescriptorType, type(collections.namedtuple("Pair", "first").first))  # type: ignore[attr-defined]  # noqa: PYI024
"""The descriptors that run no code: those of slots, and those of the fields of named tuples."""


class Planner:
    """Creates plans, and caches them by annotation.

    Args:
        conversions: the conversions of the Python codec, which the plans use for dates and the like.
    """

    def __init__(self, conversions: Conversions) -> None:
        self._conversions = conversions
        self._made: dict[Annotation, Plan] = {}
        self._copier: Callable[[], Copier] = lambda: COPIER
        """Returns the copier for the classes that are being planned."""
        self.cannot_decode = plans.Search(plans.stops_decoding)
        """Takes a plan, and returns whether the native codec always declines to receive some part of it."""
        self.may_not_encode = plans.Search(lambda part: plans.stops_encoding(part) or isinstance(part, plans.Array))
        """Takes a plan, and returns whether the native codec may decline to send some part, such as a long array."""

    def of_each(self, annotations: list[Any], copier: Callable[[plans.Copying], Copier]) -> list[Plan]:
        """Return the plans for the annotations of a message. ``copier`` takes a plan, and returns the native copier."""
        self._copier = functools.cache(lambda: copier(copying_plan(annotations)))  # Most messages need none.
        return list(map(self.of, annotations))

    def of(self, annotation: Any) -> Plan:
        """Return the plan for an annotation that :func:`check_annotation` has accepted, with its constraints.

        Each constraint, such as the lower bound in ``Annotated[int, Gt(0)]``, wraps the plan in a check.
        """
        return functools.reduce(_checked, constraints_of(annotation), self.without_constraints(describe(annotation)))

    def without_constraints(self, described: Annotation) -> Plan:
        """Return the plan for an annotation, apart from the constraints on its outermost level."""
        if described not in self._made:
            # A class or an alias that contains itself finds this stand-in while its plan is being made.
            forward = plans.Forward()
            self._made[described] = forward
            forward.target = self._make(described)
            self._made[described] = forward.target
        return self._made[described]

    def _hashable(self, annotation: Any) -> Plan:
        """Return the plan for a dict's keys or a set's elements. There, ``Any`` only allows scalars."""
        if describe(annotation).form is not Form.ANY:
            return self.of(annotation)
        scalar: Plan = plans.AnyScalar()
        return functools.reduce(_checked, constraints_of(annotation), scalar)

    def _make(self, described: Annotation) -> Plan:
        """Create the plan for an annotation, by its ``form``.

        A *plain* type is one that CBOR has itself, such as ``int``. A *leaf* is converted to a plain type, like a date.
        """
        kind = described.type
        arguments = described.arguments
        match described.form:
            case Form.ANY:
                return plans.AnyData()
            case Form.PLAIN:
                return plans.Plain(kind)
            case Form.LEAF if kind is uuid.UUID:
                return plans.Uuid()
            case Form.LEAF if kind is dt.datetime:
                # The native codec writes datetimes itself. It calls `key_of` for the name of a time zone, and
                # `read_zoned` to create a datetime in a named zone.
                return plans.Datetime(self._leaf(kind), key_of, read_zoned, _fixed_zones())
            case Form.LEAF if kind in LEAF_TYPES or kind.__module__.partition(".")[0] in _TEXT_LIBRARIES:
                return self._leaf(kind)
            case Form.ARRAY:
                return array_plan(described, array_conversion(described))
            case Form.ENUM if issubclass(kind, enum.Flag) and not has_own_missing(kind):
                # The Python codec's functions also convert combinations of flags, which a `Choice` does not list. They
                # would run a class's own `_missing_`, so a flag with that method gets a `Choice` like any other enum.
                return self._leaf(kind)
            case Form.ENUM:  # A `Choice` lists each allowed value together with its encoded form.
                return plans.Choice([(member, cbor2.dumps(member.value)) for member in kind])
            case Form.LITERAL:
                return plans.Choice([(value, cbor2.dumps(sent_literal(value))) for value in arguments])
        return self._composite(described)

    def _composite(self, described: Annotation) -> Plan:
        """Return the plan for a container, a union or a class."""
        kind = described.type
        arguments = described.arguments
        match described.form:
            case Form.LIST if kind in (list, collections.abc.Sequence):
                return plans.List(self.of(arguments[0]), takes_list=True, takes_tuple=kind is not list)
            case Form.RUN:  # tuple[T, ...]
                return plans.List(self.of(arguments[0]), takes_list=False, takes_tuple=True)
            case Form.SET:
                return plans.Set(self._hashable(arguments[0]), is_frozen=kind is frozenset)
            case Form.TUPLE:
                return plans.Tuple([self.of(argument) for argument in arguments])
            case Form.DICT if kind in (dict, collections.abc.Mapping):
                return plans.Dict(self._hashable(arguments[0]), self.of(arguments[1]))
            case Form.UNION if not shared_types(arguments):  # The class of a value must be enough to select its member.
                return union_plan(described, lambda member, _: self.of(member))
            case Form.CLASS if not is_root_model(kind):
                return self._class(described)
            case Form.CUSTOM if is_message_type(kind):
                # The native codec reads protobuf messages, but does not write them: it would decline a long message
                # after serializing it, and the work would be done twice. So the first argument, the classes whose
                # objects the codec sends, is empty. The other arguments are the wire type and the two conversions.
                return plans.Leaf((), bytes, CUSTOM_TYPES[kind].encode, CUSTOM_TYPES[kind].decode)
        return plans.Unsupported()

    def _leaf(self, kind: type) -> plans.Leaf:
        """Return a plan that calls the Python codec's functions for a single value, such as a date."""
        if kind in _BUILTIN_LEAVES:
            return plans.Leaf((kind,), str, *_BUILTIN_LEAVES[kind])
        conversion = self._conversions.of(kind)
        unpack = conversion.unpack
        # The arguments are the classes to send, their wire type, and the functions to and from that type.
        return plans.Leaf(runtime_types(kind), wire_types(kind)[0], conversion.pack, lambda sent: unpack(sent, None))

    def _class(self, described: Annotation) -> Plan:
        """Return the plan for a class that is sent as its fields."""
        cls = described.type
        fields = fields_of(described)
        model = model_of(cls, fields)
        storage = self._storage(cls, model)
        if storage is None:
            return plans.Unsupported()
        planned = [
            plans.Field(
                field.name,
                self.of(field.annotation),
                field.default,
                field.is_optional,
                field.may_be_absent,
                _if_missing(field, copies_defaults=model.knows_unset),
            )
            for field in in_sent_order(fields)
        ]
        # Only the extra fields of a pydantic model are in a dict of their own, where the native codec finds them.
        extra = extra_of(described) if model.knows_unset else None
        return plans.Class(
            _classes_of(described),
            planned,
            storage,
            None if extra is None else self.of(extra),
            self._round_trip(cls, model, storage),
        )

    def _round_trip(self, cls: type, model: Model, storage: object) -> Rebuilder | None:
        """Return the ``Rebuilder`` with which Python checks the objects that the native codec has encoded, if any."""
        if not model.is_validated or not plans.stops_decoding(storage):
            return None  # Either the sender checks nothing, or the check runs no code and is left to the native codec.
        if model.has_code and not self._conversions.peer_has_classes:
            return None  # The receiver will not run the code, so the sender need not try it out.
        return Rebuilder(cls, model, self._copier())

    def _storage(self, cls: Any, model: Model) -> plans.Attributes | plans.Items | plans.Model | None:
        """Return how the native codec reads and creates the objects of a class; None if it can do neither.

        ``model`` is rpcnet's description of any class with fields, whatever its library. It is unrelated to
        ``plans.Model``, which is only for pydantic models. The result depends on the kind of class, and on whether
        creating an object runs code of the application:

        | kind of class                       | without such code | with such code                    |
        | ----------------------------------- | ----------------- | --------------------------------- |
        | typed dict                          | ``Items``         | (has none)                        |
        | attrs class, dataclass, named tuple | ``Attributes``    | ``Attributes`` that can only send |
        | pydantic model                      | ``Model``         | ``Model`` that can only send      |
        | msgspec struct, pydantic dataclass  | ``Attributes``    | ``Attributes`` that can only send |
        """
        if is_typed_dict(cls):
            return plans.Items()  # The objects are dicts, whose items are the fields.
        has_code = _has_code(cls, model)

        # attrs classes, dataclasses and named tuples: code only runs when an object is created.
        if not model.is_validated:  # Neither pydantic nor msgspec validates the class.
            can_read = _has_plain_attributes(cls, model.fields)
            if has_code:
                return plans.Attributes(can_read)  # The native codec can send such objects, but not receive them.
            # The other arguments are three ways to create an object. `model.build` takes a dict of the fields, and
            # always works. `_blank` and `_constructor` provide shortcuts, or None if the class does not allow them.
            return plans.Attributes(can_read, model.build, _blank(cls, model.fields), _constructor(cls, model.fields))

        if _needs_code_to_send(cls, model):
            return None
        validation = Validation.CODE if has_code else validation_of(cls)
        is_pydantic_model = model.knows_unset  # No other kind of class records which of its fields were never set.
        if is_pydantic_model:
            return _model_storage(cls, model, validation)

        # msgspec structs and pydantic dataclasses remain.
        can_read = _has_plain_attributes(cls, model.fields)
        if validation is Validation.TYPES:  # Validation would only check the types, which the native codec does anyway.
            constructor = _constructor(cls, model.fields)
            return plans.Attributes(can_read, lambda values: cls(**values), constructor=constructor)
        # The library may create the inner objects again, which would run their code.
        if validation is Validation.CODE or any(map(_runs_code, _inner_parts(model))):
            return plans.Attributes(can_read)
        # Validation checks constraints too, so it must run, and may change a value. `_sender_check` detects that.
        return plans.Attributes(can_read, model.build, check=_sender_check(cls, model))


def _model_storage(cls: type, model: Model, validation: Validation) -> plans.Model:
    """Return how the native codec reads and creates the objects of a pydantic model."""
    # `model.content` finds the members of enums again, if an object only stores their values.
    content = model.content if _enums_stored_as_values(cls, model) else None
    if validation is Validation.CODE:
        return plans.Model(is_default, content, None)
    from rpcnet._types.pydantic_classes import validator_of  # noqa: PLC0415 - only for pydantic

    validate = functools.partial(validator_of(cls), by_name=True, by_alias=False)
    # If validation would only check the types, `direct` lets the native codec create objects without it.
    direct = _direct(cls, model) if validation is Validation.TYPES else None
    return plans.Model(is_default, content, plans.Validation(validate, direct, model.build, _sender_check(cls, model)))


def _needs_code_to_send(cls: type, model: Model) -> bool:
    """Return whether only the Python codec can find out what to send for an object of pydantic or msgspec."""
    if any(field.delegate for field in model.fields.values()):
        return True  # pydantic's serializers write such a field.
    if has_iterators(cls) or is_row_class(cls):
        return True  # Reading an iterator runs its code, and a database row must be examined first.
    enums = _enums_stored_as_values(cls, model)
    if not model.knows_unset:
        return bool(enums)  # The native codec reads the attributes of a dataclass, and would miss the members.
    return any(map(has_own_missing, enums))  # Looking for a member may call `_missing_`.


def _enums_stored_as_values(cls: type, model: Model) -> list[type]:
    """Return the enums in the fields of a pydantic class, if it has ``use_enum_values``."""
    if not config_of(cls).get("use_enum_values"):
        return []
    inside = _inner_parts(model)
    literals = [type(value) for part in inside if part.form is Form.LITERAL for value in part.arguments]
    enums = [part.type for part in inside if part.form is Form.ENUM]
    return enums + [kind for kind in literals if issubclass(kind, enum.Enum)]


def _inner_parts(model: Model) -> list[Annotation]:
    """Return the parts of the annotations of a class's fields, at any depth."""
    return [part for field in model.fields.values() for part in parts(field.annotation)]


def union_plan(described: Annotation, of: Callable[[Any, str | None], Plan]) -> Plan:
    """Return the plan for a union. ``of`` takes a member and its tag, if any, and returns the member's plan."""
    tags = union_tags(described.arguments)
    members = {strip(member): of(member, tags.get(strip(member))) for member in union_members(described.type)}
    # The sender chooses a member by the class of the value. The receiver chooses by the tag, which is the member's
    # name, or by the wire type if the union has no tags. Both tables map a type to the member that it selects.
    by_class = members_by_class(members)
    by_wire = members_by_wire(members)
    planned = []
    for member, plan in members.items():
        classes = [kind for kind, chosen in by_class.items() if chosen == member]
        # With tags, a member lists all of its wire types. Without tags, it only lists the wire types that select it.
        wire = wire_types(member) if tags else [kind for kind, chosen in by_wire.items() if chosen == member]
        native_wire = [kind for kind in wire if kind in _WIRE_TYPES]
        planned.append(plans.Member(plan, classes, native_wire, tags.get(member)))
    return plans.Union(planned)


def _fixed_zones() -> list[type]:
    """Return the classes of the time zones that only have an offset. pydantic has its own, even for UTC."""
    pydantic_core = sys.modules.get("pydantic_core")
    return [dt.timezone] if pydantic_core is None else [dt.timezone, pydantic_core.TzInfo]


def in_sent_order(fields: Mapping[str, Field]) -> list[Field]:
    """Return fields in the order in which they are sent: those that the constructor takes, and then the others."""
    return sorted(fields.values(), key=lambda field: field.argument is None)


def copying_plan(annotations: Iterable[Any]) -> plans.Copying:
    """Return the plan for the *native copier*, the engine's fast version of ``copies.py``, for some annotations."""
    # `parts` yields every level of an annotation. The dicts serve as sets that keep their order.
    inside = dict.fromkeys(part for annotation in annotations for part in parts(annotation))
    classes = dict.fromkeys(cls for part in inside if part.form is Form.CLASS for cls in _classes_of(part))
    enums = dict.fromkeys(part.type for part in inside if part.form is Form.ENUM and _is_plain_enum(part.type))
    layouts = [layout for layout in map(_layout, classes) if layout is not None]
    return plans.Copying([*PLAIN_TYPES, *LEAF_TYPES, *enums], layouts, copied, difference, checkpoint)


def _classes_of(described: Annotation) -> tuple[type, ...]:
    """Return the classes whose objects are accepted for a class, such as both ``Page[int]`` and ``Page``."""
    return (dict,) if is_typed_dict(described.type) else (described.type, *same_classes(described.type))


def _is_plain_enum(cls: Any) -> bool:
    """Return whether ``copies.py`` keeps the members of an enum as they are."""
    is_registered = any(base in CUSTOM_TYPES for base in cls.__mro__)
    return cls._member_type_ in (object, *PLAIN_TYPES) and not is_registered and layout_of(cls) is None


@functools.lru_cache(maxsize=1024)
def _layout(cls: Any) -> plans.Layout | None:
    """Return where the objects of a class keep their data; None if reading or setting their attributes may run code.

    The result is for the native copier, and is derived from the layout that ``copies.py`` uses (``layout_of``).
    """
    layout = layout_of(cls)
    # The first two checks find attrs classes that cache their hash, and pydantic classes with `Iterable` fields.
    if layout is None or caches_hash(cls) or has_iterators(cls) or _has_properties(cls, layout.names):
        return None
    # Only pydantic's own `__getattr__` is harmless. The default lets a class without `__getattr__` pass as well.
    getattr_module = getattr(getattr(cls, "__getattr__", None), "__module__", "pydantic.main")
    has_own_getattr = getattr_module != "pydantic.main"
    # A slot is hidden if its name leads to another attribute of the class.
    slots_are_visible = all(inspect.getattr_static(cls, name) is slot for name, slot in layout.slots.items())
    if has_own_getattr or not slots_are_visible or _is_python(cls, "__getattribute__"):
        return None
    has_dict = cls.__dictoffset__ != 0
    # `is_in_dict` says that the fields can be found in an object's `__dict__`. For that, an attribute of the class
    # that has a field's name must be no more than an immutable default.
    is_in_dict = has_dict and all(type(inspect.getattr_static(cls, name, None)) in IMMUTABLE for name in layout.names)
    return plans.Layout(cls, list(layout.names), list(layout.slots), has_dict, is_in_dict, layout.new)


def _checked(inner: Plan, constraint: Constraint) -> Plan:
    """Add a constraint to a plan. If checking it may run code of the application, receiving is declined."""
    return plans.Checked(inner, constraint.apply if is_pure(constraint.metadata) else None)


def _has_own_factory(field: Field) -> bool:
    """Return whether the default of a field comes from a factory that may be code of the application."""
    default: Any = field.default
    return isinstance(default, attrs.Factory) and default.factory not in _EMPTY  # type: ignore[arg-type]


def _if_missing(field: Field, *, copies_defaults: bool) -> Literal["decline", "use default", "leave out"]:
    """Return what the native codec does if a field was not sent. With "leave out", the class provides the value.

    ``copies_defaults`` says whether the class gives each object its own copy of a mutable default, as pydantic does.
    """
    default: Any = field.default
    if isinstance(default, attrs.Factory):  # type: ignore[arg-type]
        return "decline" if _has_own_factory(field) else "leave out"
    if default is attrs.NOTHING:
        return "leave out" if field.may_be_absent else "decline"
    # The native codec inserts the same default object into all objects, so it must be a default that they may share.
    may_share_default = not copies_defaults or type(default) in IMMUTABLE or isinstance(default, enum.Enum)
    return "use default" if may_share_default else "leave out"


def _is_python(cls: type, name: str) -> bool:
    """Return whether a class has a method of this name that is written in Python."""
    return isinstance(getattr(cls, name, None), types.FunctionType)


def _has_hooks(cls: type) -> bool:
    """Return whether a class runs code when an object is created or deleted, apart from its constructor."""
    has_own_new = _is_python(cls, "__new__") and not issubclass(cls, tuple)  # A named tuple's __new__ is generated.
    return has_own_new or _is_python(type(cls), "__call__") or hasattr(cls, "__del__")


def _local_fields(cls: type, sent: Mapping[str, Field]) -> list[Field]:
    """Return the fields of an attrs class or a dataclass that are not sent, but which its constructor may set."""
    return [] if is_model(cls) else [field for name, field in read_fields(cls).items() if name not in sent]


def _has_code(cls: type, model: Model) -> bool:
    """Return whether creating an object may run code of the application."""
    has_local_code = any(
        field.convert or field.validate or _has_own_factory(field) for field in _local_fields(cls, model.fields)
    )
    return model.has_code or has_local_code or _has_hooks(cls)


def _runs_code(part: Annotation) -> bool:
    """Return whether a part of an annotation is a class for which :func:`_has_code` is true."""
    return part.form is Form.CLASS and _has_code(part.type, model_of(part.type, fields_of(part)))


def _has_plain_attributes(cls: type, fields: Mapping[str, Field]) -> bool:
    """Return whether reading the fields of an object runs no code."""
    return not (_has_properties(cls, fields) or _is_python(cls, "__getattribute__") or _is_python(cls, "__getattr__"))


def _has_properties(cls: type, names: Iterable[str]) -> bool:
    """Return whether reading any of these attributes runs the code of a descriptor, such as a property."""
    attributes = (inspect.getattr_static(cls, name, None) for name in names)
    return any(hasattr(type(attribute), "__get__") and not isinstance(attribute, _SLOTS) for attribute in attributes)


def _constructor(cls: type, fields: Mapping[str, Field]) -> type | None:
    """Return the class if it takes exactly its fields as positional arguments; otherwise None."""
    parameters = signature_of(cls).parameters.values()
    names = [parameter.name if parameter.kind is parameter.POSITIONAL_OR_KEYWORD else "" for parameter in parameters]
    return cls if names == [field.argument for field in fields.values()] else None


def _blank(cls: type, fields: Mapping[str, Field]) -> type | None:
    """Return the class if its constructor only stores its fields, so that the codec may skip it; otherwise None."""
    takes_fields = set(signature_of(cls).parameters) == {field.argument for field in fields.values()}
    return cls if takes_fields and not caches_hash(cls) and not _local_fields(cls, fields) else None


def _direct(cls: type, model: Model) -> plans.Direct:
    """Return what the native codec needs to create the objects of a pydantic model without validating them."""
    defaults = {name: field.default for name, field in model.fields.items()}
    return plans.Direct(cls, defaults, set(defaults))  # The last argument is the names of all fields.


def _sender_check(cls: type, model: Model) -> Callable[[Any], None]:
    """Return a function that raises if validation at the receiver would change an object."""
    check_round_trip = Rebuilder(cls, model).check_round_trip

    def check(value: Any) -> None:
        content = model.content(value)
        # The last argument should be the packed fields, but only their names are used, so `content` serves as well.
        check_round_trip(value, content, content)

    return check
