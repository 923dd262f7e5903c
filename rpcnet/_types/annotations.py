"""Decides which annotations a service may use, and takes an annotation apart into the types that it consists of.

rpcnet serializes a value according to its annotation. The codecs, the schemas and the JSON code therefore ask the same
questions about an annotation, and they get the answers from this module. For ``list[Job | None]``::

    describe(list[Job | None])    Annotation(Form.LIST, list, (Job | None,))         one level only
    describe(Job | None)          Annotation(Form.UNION, ..., (Job, NoneType))
    fields_of(describe(Job))      {"name": Field(...), ...}                          the fields that are sent
    parts(list[Job | None])       the list, the union, Job, the types of its fields, and None

The file has three sections: unions, the fields of classes, and the walk through all levels. They call each other
recursively, which is why they share a file. ``levels.py`` defines :class:`Annotation`, and describes the annotations
that need no recursion. ``forms.py`` lists the forms: for example, ``PLAIN`` is an int or a str, ``LEAF`` a date or a
UUID, and ``CUSTOM`` a registered class. A *part* of an annotation is the annotation itself, or any type inside it.

A type that is too vague for serializing is rejected when the service is declared, by :func:`check_annotation`. The
error names the place. The main rules are:

* A container or generic class without type arguments, such as ``dict``, contains ``Any``. ``object`` means ``Any``.
  As a key or in a set, ``Any`` only allows None, bool, int, float, str and bytes.
* The Python type of a value must select the member of a union. Only dicts, lists and tuples may belong to several
  members, which are then told apart by their content.
* A stream is not a value: it can only be a whole parameter or the whole result, and its items are values. In a field,
  an ``Iterable`` means a ``Sequence``.
* A field may be sent with another annotation than its class declares. The section on the fields of classes says why.

Results are cached until ``register_type`` is called, because a registration changes what annotations mean.
"""

from __future__ import annotations

import collections.abc
import contextlib
import decimal
import enum
import types
import typing
import uuid
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextvars import ContextVar
from typing import Any

import attrs
import msgspec

from rpcnet.errors import ConfigError

from .aliases import filled, without_alias
from .annotation_cache import cached_by_identity, forget_annotations
from .arrays import TypedArray
from .betterproto_messages import is_betterproto_message, reject_lost_presence
from .constraints import Constraint, with_constraints
from .custom_types import CUSTOM_TYPES, is_library_scalar, is_library_type, is_message_type
from .delegation import (
    OPAQUE,
    delegated,
    has_costly_extra,
    has_own_schema,
    is_opaque_class,
    serializes_field,
    serializes_types,
    without_opaque,
)
from .field_hints import constrained_fields, written_hints
from .fields import Field, Unsupported, read_fields
from .forms import Form
from .frozen_dicts import FrozenDict
from .levels import (
    PLAIN_TYPES,
    STREAM_IS_NO_VALUE,
    Annotation,
    describe_single_type,
    has_fields,
    is_stream,
    long_tag,
    replacement_advice,
    sent_literal,
    show,
    strip,
)
from .models import is_typed_dict, model_of, read_model
from .pydantic_kinds import is_pydantic_dataclass, is_pydantic_model, is_root_model
from .text_types import text_type

_LITERAL_TYPES = (*PLAIN_TYPES, enum.Enum)
_KEY_FORMS = (Form.ANY, Form.PLAIN, Form.LEAF, Form.ENUM, Form.LITERAL)


class Forwarded:
    """Annotates an argument that a node only passes on to a worker process.

    It means ``Any``, except that arrays in the argument can be passed on without numpy.
    """


@cached_by_identity
def describe(annotation: Any) -> Annotation:
    """Describe one level of an annotation.

    Raises:
        Unsupported: the annotation is too vague, or is a type that cannot be sent.
    """
    annotation = without_alias(strip(annotation))
    if annotation is Any or annotation is Forwarded:
        return Annotation(Form.ANY, annotation)
    if typing.get_origin(annotation) in (typing.Union, types.UnionType):
        return _describe_union(annotation)
    return describe_single_type(annotation)


# --- unions


@cached_by_identity
def union_members(union: Any) -> list[Any]:
    """Return the members of a union, including the members of nested unions.

    The type of a value must select one member. So Literals with values of the same type are joined into one Literal,
    and values that another member accepts anyway are dropped: ``Literal["a"] | str`` becomes ``str``.
    """
    members = _with_one_list(list(_flattened(union, ())))
    literals = [member for member in members if typing.get_origin(strip(member)) is typing.Literal]
    non_literals = [member for member in members if member not in literals]
    # `kinds` are the types of the Literals' values. The members only change if such a type occurs twice: in two
    # Literals, as in `Literal["a"] | Literal["b"]`, or as a member itself, as in `Literal["a"] | str`.
    kinds = [kind for literal in literals for kind in runtime_types(literal)]
    literals_overlap = len(set(kinds)) < len(kinds)
    if not literals_overlap and not any(kind in non_literals for kind in kinds):
        return members
    # Join all values into one Literal, except for the values whose class is itself a member of the union.
    values = [value for literal in literals for value in describe(literal).arguments if type(value) not in non_literals]
    return [typing.Literal[tuple(values)], *non_literals] if values else non_literals


def _with_one_list(members: list[Any]) -> list[Any]:
    """Replace the lists among the members of a union by a single list.

    ``str | list[str] | list[int]`` becomes ``list[str | int] | str``, with a constraint that rejects a mixed list.
    """
    lists = list(dict.fromkeys(member for member in members if typing.get_origin(member) is list))
    items = [(*typing.get_args(member), Any)[0] for member in lists]  # The item type is Any if none is given.
    if len(items) < 2:
        return members

    def check(values: list[Any]) -> list[Any]:
        if not any(_all_fit(item, values) for item in items):
            raise ValueError(f"expected {' | '.join(map(show, lists))}, got a list that mixes them")
        return values

    joined = types.GenericAlias(list, typing.Union[tuple(items)])  # noqa: UP007 - computed
    others = [member for member in members if member not in lists]
    return [typing.Annotated[joined, Constraint(tuple(lists), check)], *others]


def _all_fit(annotation: Any, values: list[Any]) -> bool:
    """Return whether all values match an annotation, judging by their types, literal values and inner lists.

    The values have been converted already, so the fields of objects need no check.
    """
    described = describe(annotation)
    if described.form is Form.ANY:
        return True

    # Collect what the annotation accepts.
    item_types = []
    literals = set[tuple[type, Any]]()
    classes = list[type]()
    members = _flattened(described.type, ()) if described.form is Form.UNION else (annotation,)
    for member in members:
        part = describe(member)
        if part.form is Form.LITERAL:
            literals.update((type(value), value) for value in part.arguments)
        elif part.type is list:
            item_types.append(part.arguments[0])
        else:
            classes += (float, int) if part.type is float else runtime_types(member)  # An int is accepted as a float.

    # Most values are accepted by their class alone. A subclass is accepted too, except that a bool does not count as an
    # int. The values of all other classes are `remaining`.
    kinds = set(map(type, values))
    kinds -= {kind for kind in kinds if (kind in classes if kind is bool else issubclass(kind, tuple(classes)))}
    remaining = [value for value in values if type(value) in kinds] if kinds else []

    # Each remaining value must be one of the literals, or a list.
    non_lists = (value for value in remaining if type(value) is not list)
    if not all(isinstance(value, _LITERAL_TYPES) and (type(value), value) in literals for value in non_lists):
        return False
    lists = [value for value in remaining if type(value) is list]
    if not lists:
        return True
    if len(item_types) == 1:
        return _all_fit(item_types[0], [item for value in lists for item in value])
    return bool(item_types)  # For a union of several lists, `_with_one_list` has added a check of its own.


def _flattened(union: Any, above: tuple[Any, ...]) -> Iterator[Any]:
    """Yield the members of a union and of its nested unions. ``above`` has the unions that enclose this union."""
    if union in above:
        raise Unsupported("an alias can contain itself only inside a list, tuple, dict or class")
    for member in typing.get_args(union):
        if typing.get_origin(strip(member)) in (typing.Union, types.UnionType):
            yield from _flattened(strip(member), (*above, union))
        else:
            yield member


def _describe_union(annotation: Any) -> Annotation:
    """Describe a union, or raise ``Unsupported`` if the sender or the receiver could not tell its members apart."""
    flat = list(dict.fromkeys(map(strip, union_members(annotation))))
    if Any in flat:
        return Annotation(Form.ANY, Any)
    for runtime, (first, second, *_) in shared_types(flat).items():
        if runtime not in (dict, FrozenDict, list, tuple):
            raise Unsupported(f"{show(first)} and {show(second)} cannot be distinguished: both are {runtime.__name__}")
    tags = union_tags(flat)
    if len(set(tags.values())) < len(tags):
        raise Unsupported("two of its members have the same name")
    return Annotation(Form.UNION, annotation, tuple(flat))


def shared_types(members: Iterable[Any]) -> dict[type, list[Any]]:
    """Return the Python types that belong to several members of a union, each with the list of those members."""
    members_by_type: dict[type, list[Any]] = {}
    for member in members:
        for runtime in runtime_types(member):
            members_by_type.setdefault(runtime, []).append(member)
    return {runtime: alike for runtime, alike in members_by_type.items() if len(alike) > 1}


def union_tags(members: Sequence[Any]) -> dict[Any, str]:
    """Return the tag of each member of a union: the name that is sent with a value to say which member it is.

    The result is empty if CBOR's own types distinguish all members, as in ``int | str``. None never needs a tag.
    """
    # `wire_types` are the types as the receiver sees them. For example, `date | str` needs tags, since both are text.
    kinds = [kind for member in members for kind in wire_types(member)]
    if len(kinds) == len(set(kinds)):
        return {}
    named = [member for member in members if member is not type(None)]
    tags = {member: getattr(describe(member).type, "__name__", "Literal") for member in named}
    counts = collections.Counter(tags.values())
    # The tag is the name of the member's class. Members with the same name get a longer tag.
    return {member: tag if counts[tag] == 1 else long_tag(member) for member, tag in tags.items()}


@cached_by_identity
def wire_types(annotation: Any) -> tuple[type, ...]:
    """Return the types that the values of an annotation have on the wire, such as ``str`` for a date."""
    described = describe(annotation)
    match described.form:
        case Form.PLAIN:
            return (described.type,)
        case Form.LEAF:
            text = text_type(described.type)
            if described.type is uuid.UUID:
                return (bytes,)
            return (str if text is None else text.wire,)
        case Form.BUFFER:
            return (bytes,)
        case Form.ARRAY:
            return (TypedArray,)
        case Form.ENUM:
            # The dict removes duplicates, and keeps the order.
            return tuple({type(member.value): None for member in described.type.__members__.values()})
        case Form.LITERAL:
            return tuple({type(sent_literal(value)): None for value in described.arguments})
        case Form.CLASS | Form.CUSTOM if described.form is Form.CUSTOM or is_root_model(described.type):
            root = strip(root_of(described))
            # The class is sent as another value. If that is `Any` or a union, every type on the wire is assumed.
            is_open = root is Any or typing.get_origin(root) in (typing.Union, types.UnionType)
            return (*PLAIN_TYPES, list, dict, TypedArray) if is_open else wire_types(root)
        case Form.CLASS | Form.DICT:
            return (dict,)
        case _:
            return (list,)


def is_secret(described: Annotation) -> bool:
    """Return whether the values of a type must not appear in schemas and error messages."""
    if described.form is Form.CUSTOM:
        return CUSTOM_TYPES[described.type].is_secret
    return described.form is Form.LEAF and (text := text_type(described.type)) is not None and text.is_secret


def root_of(described: Annotation) -> Any:
    """Return the annotation of the value that a pydantic ``RootModel`` or a registered class is sent as."""
    if described.form is Form.CUSTOM:
        return described.arguments[0]
    # If the root is a union that contains the class itself, `fields_of` calls this function while it examines that
    # union. Calling `fields_of` again would never end, so the declared annotation is returned in that case.
    root = class_fields(described.type)["root"].annotation
    return root if described in _adapting.get() else fields_of(described)["root"].annotation


@cached_by_identity
def runtime_types(annotation: Any) -> tuple[type, ...]:
    """Return the exact Python types of a union member's values."""
    described = describe(annotation)
    if described.form is Form.LITERAL:
        return tuple({type(value): None for value in described.arguments})
    if described.form is Form.LEAF and (text := text_type(described.type)) is not None:
        return text.classes
    if described.type is collections.abc.Sequence:
        return (list, tuple)
    if described.type is collections.abc.Mapping:
        return (dict,)
    if described.form is Form.CLASS and is_typed_dict(described.type):
        return (dict,)
    return (described.type,)


# --- the fields of classes
#
# A field is sent with another annotation than its class declares if rpcnet cannot convert a part of the annotation.
# Users often cannot change a class, for example one from an SDK, so one exotic field should not make it unusable.
# There are two remedies, which `delegation.py` implements:
#    * The field is *narrowed*: the exotic members of its unions are left out, so `str | Callable` is sent as `str`.
#      A type is *unknown* if rpcnet has no conversion for it, and *opaque* if pydantic has none either, like that
#      function. A plain class leaves out all unknown types. A pydantic class only leaves out the opaque types.
#    * In a pydantic class, the field is *delegated*: it is sent as the JSON data that pydantic writes for it.
#    After either remedy, `Field.declared` has the annotation that the class declares.
#
# A *plain class* is a class with fields that is not one of pydantic's, such as a dataclass. If such a class loses an
# unknown type, its field gets the flag `is_partial`. A pydantic class that contains the plain class then delegates it,
# because pydantic may be able to write that type.
#
# The functions below call `without_opaque(annotation, predicate)`. Despite its name, it removes whichever types the
# predicate selects from all unions, and not only opaque types. Its result is always called `rest`:
#
#     rest is annotation   nothing was removed
#     rest is OPAQUE       nothing is left
#     anything else        the narrowed annotation

_FIELDS: weakref.WeakKeyDictionary[type, dict[str, Field]] = weakref.WeakKeyDictionary()
"""The cache of :func:`class_fields`."""


@cached_by_identity
def fields_of(described: Annotation) -> Mapping[str, Field]:
    """Return the fields of a class as they are sent.

    In addition to :func:`class_fields`, this applies constraints and the type arguments of a generic class, leaves out
    the members of unions that cannot be sent, and delegates fields to pydantic.

    Raises:
        Unsupported: for the same reasons as :func:`class_fields`.
    """
    fields = constrained_fields(described.type, class_fields(described.type))
    if described.arguments:
        fields = {
            name: msgspec.structs.replace(field, annotation=_filled(field.annotation, described))
            for name, field in fields.items()
        }
    # Plain classes, here, and typed dicts, below, can only narrow their fields. pydantic's classes can also delegate.
    if not is_typed_dict(described.type) and not _is_pydantic(described):
        return {name: _with_known_members(field) for name, field in fields.items()}
    token = _adapting.set((*_adapting.get(), described))
    try:
        if is_typed_dict(described.type):
            # The opaque members go first, without setting `is_partial`, since pydantic could not write them either.
            # The second step then removes the other unknown members, as for a plain class.
            fields = {name: _key_without_opaque(field) for name, field in fields.items()}
            return {name: _with_known_members(field) for name, field in fields.items()}
        fields = {name: _pydantic_field(described, field) for name, field in fields.items()}
        # A field that may hold other types than it declares is better left to pydantic. That is only done if the class
        # has a delegated field anyway. In any other class, it would change the contract that released nodes have.
        if any(field.delegate for field in fields.values()):
            doubtful = (field for field in fields.values() if _may_hold_other_types(described, field))
            fields |= {field.name: delegated(described.type, field) for field in doubtful}
        return fields
    finally:
        _adapting.reset(token)


_adapting: ContextVar[tuple[Annotation, ...]] = ContextVar("rpcnet classes that are being read", default=())
"""The typed dicts and pydantic classes for which :func:`fields_of` is running, so that ``root_of`` does not recurse."""


def _filled(annotation: Any, owner: Annotation) -> Any:
    """Replace the type variables in the annotation of a field by the type arguments of its class, ``owner``."""
    return filled(annotation, dict(zip(getattr(owner.type, "__parameters__", ()), owner.arguments, strict=False)))


def _is_pydantic(described: Annotation) -> bool:
    cls = described.type
    return described.form is Form.CLASS and (is_pydantic_model(cls) or is_pydantic_dataclass(cls))


def _key_without_opaque(field: Field) -> Field:
    """Return a field of a typed dict, which is one of its keys, without the opaque members of its unions.

    A field that cannot be sent is returned unchanged, so that :func:`check_annotation` reports it.
    """
    try:
        rest = without_opaque(field.annotation, _also_unusable_types(field, _is_opaque))
    except Unsupported:
        return field
    if rest is OPAQUE and field.is_optional:
        rest = type(None)  # The dict can still be sent as long as it has no value for this key.
    if rest is OPAQUE or rest is field.annotation:
        return field
    return msgspec.structs.replace(field, annotation=rest, declared=field.annotation)


def _pydantic_field(owner: Annotation, field: Field) -> Field:
    """Return a field of the pydantic class ``owner`` as it is sent: as declared, narrowed, or delegated.

    A field that cannot be sent is returned unchanged, so that :func:`check_annotation` reports it.
    """
    if _has_converter(field.annotation):
        # rpcnet can convert the whole field. But if the class has a serializer of its own for a recent type, such as a
        # data frame, then that serializer is used.
        if _has_own_conversion(owner, field):
            return delegated(owner.type, field)
        return field

    # rpcnet cannot convert the whole field. See what is left without the opaque members of its unions.
    try:
        rest = without_opaque(field.annotation, _also_unusable_types(field, _is_opaque))
    except Unsupported:
        return field
    if serializes_field(owner.type, field.name):
        return delegated(owner.type, field)  # The class's own serializer may be able to write any member.
    if rest is OPAQUE:
        # No value of the field can be sent. If it has a default, objects that leave it unset can still be sent.
        return delegated(owner.type, field) if field.is_optional else field
    if rest is not field.annotation and _has_converter(rest):
        # rpcnet can convert what is left, so narrowing is enough.
        return msgspec.structs.replace(field, annotation=rest, declared=field.annotation)
    return delegated(owner.type, field)


def _is_recent(part: Annotation) -> bool:
    """Return whether a type is of another library, or an array of text. Programs may have their own way to send it."""
    return is_library_type(part.type) or (part.form is Form.ARRAY and part.arguments[0].has_text)


def _outside_models(annotation: Any) -> list[Annotation]:
    """Return the parts of an annotation, without looking at the fields of pydantic classes."""
    return [part for _, _, part in _walk("", annotation, {}, lambda cls: not _is_pydantic(cls), with_extra=False)]


def _outside_classes(annotation: Any) -> Iterator[Annotation]:
    """Yield the parts of an annotation, without looking at the fields of any class."""
    return (part for _, _, part in _walk("", annotation, {}, lambda _: False))


def _has_own_conversion(owner: Annotation, field: Field) -> bool:
    """Return whether a field has recent types for which its pydantic class defines serializers of its own."""
    field_parts = _outside_models(field.annotation)
    recent = [part.type for part in field_parts if _is_recent(part)]
    hints = (hint for part in field_parts if part.form is Form.CLASS for hint in written_hints(part.type).values())
    return bool(recent) and serializes_types(owner.type, field.name, recent, list(hints))


def _with_known_members(field: Field) -> Field:
    """Narrow a field of a plain class or a typed dict to those members of its unions that rpcnet can send.

    If nothing would be left, or only None, the members stay, so that :func:`check_annotation` reports them.
    """
    try:
        rest = without_opaque(field.annotation, _also_unusable_types(field, _is_unknown))
    except Unsupported:
        return field
    if rest is field.annotation or rest is OPAQUE or rest is type(None):
        return field
    return msgspec.structs.replace(field, annotation=rest, declared=field.declared or field.annotation, is_partial=True)


def _may_hold_other_types(owner: Annotation, field: Field) -> bool:
    """Return whether a field of a pydantic class may hold other types than its annotation names.

    That can happen if the application has replaced the field's schema. A ``date`` may then hold the text "2030". Only
    the types of ``Form.LEAF``, such as dates, are suspected of this.
    """
    if field.declared is not None:
        return False  # The field is narrowed or delegated already.
    written = owner.type.__pydantic_fields__[field.name].rebuild_annotation()
    if not has_own_schema(written) or not _has_converter(field.annotation):
        return False
    field_parts = list(_outside_classes(field.annotation))
    # A Decimal does not count, because it would lose digits if its field were delegated, and so sent as JSON data.
    has_leaf = any(part.form is Form.LEAF and part.type is not decimal.Decimal for part in field_parts)
    return has_leaf and not any(map(is_secret, field_parts))


def _also_unusable_types(field: Field, is_left_out: Callable[[Any], bool]) -> Callable[[Any], bool]:
    """Return a predicate that tells ``without_opaque`` which types to remove from a field.

    The predicate selects:

    * Each type that ``is_left_out`` selects.
    * Each library scalar and protobuf message, but only if the field cannot be sent as it is. Such a type can make a
      field unusable, for example if it cannot be told apart from another member of its union.
    """

    def is_unusable(annotation: Any) -> bool:
        try:
            # `annotation` is one member of a union, and is valid alone. A clash with another member only shows when the
            # annotation of the whole field is examined.
            if is_library_scalar(annotation) or is_message_type(annotation):
                list(_outside_classes(field.annotation))  # This raises if the field cannot be sent.
        except ConfigError:
            return True
        return is_left_out(annotation)

    return is_unusable


def _is_opaque(annotation: Any) -> bool:
    """Return whether neither rpcnet nor pydantic can serialize a type. Raises the errors of :func:`_is_unknown`."""
    cls = typing.get_origin(annotation) or annotation
    return isinstance(cls, type) and is_opaque_class(cls) and _is_unknown(annotation)


def _is_unknown(annotation: Any) -> bool:
    """Return whether rpcnet has no conversion for a class. A class with fields never counts, whatever its fields are.

    Raises:
        Unsupported: rpcnet has advice on what to write instead, which the user should see.
    """
    cls = typing.get_origin(annotation) or annotation
    if not isinstance(cls, type) or has_fields(cls):
        return False
    try:
        describe(annotation)
    except Unsupported:
        if replacement_advice(cls):
            raise
        return True
    return False


def _has_converter(annotation: Any) -> bool:
    """Return whether rpcnet can convert all of an annotation, without narrowing it and without pydantic's help.

    pydantic classes inside the annotation are not examined, because they can delegate their own fields.
    """
    try:
        outer_parts = _outside_models(annotation)
    except ConfigError:
        return False
    classes = (part for part in outer_parts if part.form is Form.CLASS and not _is_pydantic(part))
    return not any(field.is_partial for part in classes for field in fields_of(part).values())


@cached_by_identity
def extra_of(described: Annotation) -> Any:
    """Return the annotation of a class's *extra fields*, which it accepts without declaring them; None if it has none.

    If rpcnet cannot convert the extra fields, the result is ``Any`` if they are delegated, and otherwise ``NoneType``.
    """
    model = read_model(described.type)
    if model is None or model.extra is None:
        return None
    written = _filled(model.extra, described)
    with contextlib.suppress(ConfigError, Unsupported):
        # This raises if the annotation cannot be sent.
        list(_walk("", written, {}, with_extra=False))
        if not model.is_validated:  # Neither pydantic nor msgspec checks the constraints of this class, so rpcnet does.
            return with_constraints(written, described.class_name, converts=False, default=attrs.NOTHING) or written
        if _has_converter(written):
            return written
    # rpcnet cannot convert the extra fields. pydantic may, unless a peer could make that take endless time, for example
    # with a set whose elements all have the same hash.
    is_delegated = model.is_validated and not has_costly_extra(described.type)
    return Any if is_delegated else type(None)  # With NoneType, objects without extra fields can still be sent.


def class_fields(cls: type) -> Mapping[str, Field]:
    """Return the fields of a class that are sent.

    These are all fields that the constructor takes. Attrs classes and dataclasses may have further fields, about which
    :func:`_is_sent_anyway` decides. Their annotations are as declared; :func:`fields_of` adjusts them. The fields are
    read once, when the class is first used, because all names in its module are defined by then.

    Raises:
        Unsupported: an annotation is missing or contains an undefined name, or an object cannot be created from its
            fields.
    """
    fields = _FIELDS.get(cls)
    model = read_model(cls)
    if model is not None:  # The class is neither an attrs class nor a plain dataclass.
        return model.fields
    if fields is None:
        declared = read_fields(cls)
        model_of(cls, declared)  # This raises if the receiver could not create objects.
        # For a class that contains itself, `_is_sent_anyway` comes back here, and must find preliminary fields.
        _FIELDS[cls] = {name: field for name, field in declared.items() if field.argument is not None}
        fields = _FIELDS[cls] = {
            name: field for name, field in declared.items() if field.argument is not None or _is_sent_anyway(cls, field)
        }
        if any(field.argument is None for field in declared.values()):
            forget_annotations()  # The caches may have stored the preliminary fields.
    return fields


def _is_sent_anyway(cls: type, field: Field) -> bool:
    """Return whether a field is sent although the constructor does not take it.

    Such a field is sent if it counts in comparisons and has a precise annotation, with two exceptions. A reader without
    the field must be able to skip it, which it cannot do for a dict whose keys are not ``str`` or ``bytes``.
    And the field must not contain its own class, because an object that refers back to its owner would never end.

    A field that the receiver could not compute is always sent.
    """
    if field.must_arrive:
        return True
    if not field.is_compared or field.annotation is None:
        return False
    if not is_basic(field.annotation):
        return False
    field_parts = [part for _, _, part in _walk("", field.annotation, {}, with_extra=False)]
    return not any(
        part.form is Form.ANY
        or part.type is cls
        or (part.form is Form.DICT and describe(part.arguments[0]).type not in (str, bytes))
        for part in field_parts
    )


def is_basic(annotation: Any) -> bool:
    """Return whether an annotation is supported, and needs none of the features that later versions of rpcnet added.

    The loop below lists those features, such as the recent types. For a type that needs one, existing programs may have
    registered a conversion with ``register_type``, or may rely on a field of that type not being sent.
    """
    try:
        for _, written, part in _walk("", annotation, {}, with_extra=False):
            members = part.arguments if part.form is Form.UNION else ()
            names = [getattr(describe(member).type, "__name__", "") for member in union_tags(members)]
            if _is_recent(part) or is_stream(written):
                return False
            if shared_types(members) or len(set(names)) < len(names):
                return False  # Some members of the union have the same Python type, or the same name.
            if part.form is Form.CLASS and any(field.declared is not None for field in fields_of(part).values()):
                return False  # A field is sent with another annotation than its class declares.
    except ConfigError, Unsupported:
        return False
    return True


# --- the walk through all levels


def parts(annotation: Any) -> Iterator[Annotation]:
    """Return the descriptions of an annotation and of everything inside it, each once.

    Raises:
        Unsupported: a part of it is not supported.
    """
    return iter(_parts(annotation))


@cached_by_identity
def _parts(annotation: Any) -> tuple[Annotation, ...]:
    return tuple(dict.fromkeys(described for _, _, described in _walk("", annotation, {})))


def check_annotation(annotation: Any, where: str) -> None:
    """Reject an annotation that a service cannot use.

    Args:
        annotation: the annotation, already resolved from its string.
        where: the place for the message, for example ``"Printing.submit: parameter 'job'"``.

    Raises:
        ConfigError: the annotation is not supported; the message names the place, the part and the rule.
    """
    # Reject streams inside the value. This pass skips the fields of classes, where an `Iterable` means a `Sequence`.
    for place, written, _ in _walk(where, annotation, {}, lambda _: False):
        if is_stream(written):
            raise ConfigError(f"{place}: {show(written)} is not supported: {STREAM_IS_NO_VALUE}")
    try:
        all_parts = _parts(annotation)  # Its errors name the place inside the annotation.
    except ConfigError as error:
        raise ConfigError(f"{where}{error}") from None
    for part in all_parts:
        if part.form is Form.CLASS and is_betterproto_message(part.type):
            reject_lost_presence(part.type, class_fields(part.type), where)


def _walk(
    where: str,
    annotation: Any,
    seen: dict[Any, None],
    enters: Callable[[Annotation], bool] = lambda _: True,
    *,
    with_extra: bool = True,
) -> Iterator[tuple[str, Any, Annotation]]:
    """Yield each part of an annotation, depth first, as ``(place, annotation, description)``.

    Args:
        where: the place of the annotation, for error messages.
        annotation: the annotation to take apart.
        seen: the descriptions that the walk has entered already. They are yielded again, but not entered again.
        enters: says for the description of a class whether the walk visits its fields.
        with_extra: whether the walk also visits the annotation of the extra fields of a class.

    Raises:
        ConfigError: a part is not supported.
    """
    try:
        described = describe(annotation)
        is_entered = described.form is Form.CLASS and described not in seen and enters(described)
        fields = fields_of(described) if is_entered else {}
    except Unsupported as error:
        raise ConfigError(f"{where}: {show(annotation)} is not supported: {error}") from None
    yield where, annotation, described
    if described in seen:  # This ends the recursion for a type that contains itself.
        return
    seen[described] = None

    # Collect what is inside, each with its place: the fields of a class, or the type arguments of any other form.
    inside = [(f"{where}, field {described.type.__name__}.{name}", field.annotation) for name, field in fields.items()]
    if is_entered and with_extra and (extra := extra_of(described)) is not None:
        inside.append((f"{where}, the extra fields of {described.type.__name__}", extra))
    if described.form not in (Form.CLASS, Form.LITERAL, Form.ARRAY):  # The arguments of these forms are not parts.
        if described.form is Form.DICT:
            _check_key(where, described.arguments[0])
        if described.form is Form.SET:
            _check_hashable(where, described.arguments[0], ())
        inside = [(where, inner) for inner in described.arguments]
    for place, inner in inside:
        yield from _walk(place, inner, seen, enters, with_extra=with_extra)


def _is_hashable(cls: Any) -> bool:
    # In protobuf's Python backend, messages have a __hash__ that raises an error.
    return getattr(cls, "__hash__", None) is not None and not is_message_type(cls)


def _check_key(where: str, key: Any) -> None:
    """Raise ``ConfigError`` unless an annotation is allowed for the keys of a dict."""
    try:
        described = describe(key)
    except Unsupported:
        return  # The walk reaches the key next, and reports the reason.
    # A registered class is allowed if it is hashable, and is sent as an allowed type.
    while described.form is Form.CUSTOM and _is_hashable(described.type) and strip(root_of(described)) is not Any:
        described = describe(root_of(described))
    if described.form not in _KEY_FORMS or described.type is type(None):
        raise ConfigError(f"{where}: {show(key)} is not supported: a dict's key must be a scalar")


def _check_hashable(where: str, element: Any, above: tuple[Annotation, ...]) -> None:
    """Raise ``ConfigError`` unless an annotation is allowed for the elements of a set.

    ``above`` has the tuples and unions between the set and ``element``. Inside of those, ``Any`` is not allowed.
    """
    try:
        described = describe(element)
    except Unsupported:
        return  # The walk reaches the element next, and reports the reason.
    # A *run* is a tuple of any length.
    if described.form in (Form.TUPLE, Form.RUN, Form.UNION) or described.type is FrozenDict:
        if described in above:
            return  # It is an alias that contains itself.
        for argument in described.arguments:
            _check_hashable(where, argument, (*above, described))
    elif described.form is Form.BUFFER or (described.form is Form.ANY and above) or not _is_hashable(described.type):
        raise ConfigError(f"{where}: {show(element)} is not supported: the elements of a set must be hashable")
