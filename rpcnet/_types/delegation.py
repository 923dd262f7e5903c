"""Handles the fields of pydantic classes and typed dicts for which rpcnet has no converter.

Applications often use classes that they cannot change, such as the models of an SDK. One exotic field should not make
the whole class unusable. This file has the tools to send such a field in another way, in three groups:

1. ``annotations.py`` decides about each field. It removes members of unions with :func:`without_opaque`, asks the
   ``has_*`` and ``serializes_*`` functions how pydantic would treat the field, and may then call :func:`delegated`.
2. The sender calls the ``dump`` that :func:`delegated` has created. For a field such as ``Filter | Any``, which is not
   delegated, it uses :func:`is_partly_typed` and :func:`inferred_json`.
3. The receiver builds the object with :func:`with_delegates`, after :func:`check_lengths`.

Two of pydantic's terms occur here. Its *core schema* is a tree of dicts (*parts*) that says how it validates a type;
see ``core_schemas.py``. A *serializer* is a function with which the application tells pydantic how to write a value.

The rules of this file:

* A type is *opaque* if its objects are not data, such as a function, a class or an open file. The classes of an SDK
  often allow an opaque type beside data, as in ``str | Callable``. So opaque members are removed from unions, and only
  a value of such a type is rejected, when it is sent.
* If a field of a pydantic class still has a type that rpcnet cannot convert, the field is *delegated*: it is sent as
  the JSON data that pydantic writes for it, and the validator of the class reads that data. The sender checks that this
  round trip gives an equal value (``codec/classes.py``).
* Other classes cannot delegate. There, the members that only pydantic could convert are removed like opaque ones.
* A peer could make some of pydantic's conversions take endless time, for example those of ``re.Pattern``. A field with
  such a type is never delegated.
"""

from __future__ import annotations

import collections.abc
import enum
import functools
import importlib
import math
import types
import typing
from collections.abc import Callable, Mapping
from typing import Annotated, Any

import msgspec

from .aliases import QUALIFIERS, alias_value, is_alias, without_alias
from .arrays import is_array
from .core_schemas import CoreSchema, class_parts, containers_in, schema_parts
from .fields import Delegate, Field, Model
from .iterables import has_raw_iterator
from .pydantic_kinds import config_of, field_reader, has_validator, is_root_model

OPAQUE = object()
"""What :func:`without_opaque` returns if nothing is left of an annotation."""
MAX_HASHED = 1000
"""The length limit of containers from which pydantic may build sets or keys: colliding numbers take quadratic time."""
_GUARDED = ("pattern_", "fraction", "validate_str_is_valid_iana_tz")
"""How the names of pydantic's validators for ``re.Pattern``, ``Fraction`` and ``ZoneInfo`` start.

These are the conversions that a peer could abuse.
"""
_CONTAINER_MODULES = ("builtins", "types", "typing", "collections", "collections.abc")
"""The modules whose generic classes have type arguments that are the types of their elements."""


def is_opaque_class(cls: type) -> bool:
    """Return whether pydantic cannot write JSON for a class. The caller has checked that rpcnet cannot send it."""
    if issubclass(cls, enum.Enum):
        return not cls.__members__  # An enum without members, such as `Enum` itself, has no values to write.
    if cls.__module__ in ("collections", "collections.abc"):
        return cls.__name__ == "Callable"  # The other classes there count as containers of data.
    has_schema = hasattr(cls, "__get_pydantic_core_schema__") or hasattr(cls, "__get_validators__")
    # `pydantic.main` has the bare `BaseModel`, which counts as opaque although it has a schema.
    return cls.__module__ == "pydantic.main" or not (has_schema or cls is complex)


def without_opaque(annotation: Any, is_opaque: Callable[[Any], bool], aliases: tuple[Any, ...] = ()) -> Any:
    """Return an annotation without the opaque members of its unions, at any depth.

    If there are no such members, the result is the same object. If nothing is left, the result is ``OPAQUE``. For
    example, ``list[str | Callable]`` becomes ``list[str]``, and ``list[Callable]`` becomes ``OPAQUE``.

    Args:
        annotation: the annotation.
        is_opaque: says which types are removed. Some callers remove other types than the opaque ones.
        aliases: the type aliases that enclose the annotation. They end the recursion if an alias contains itself.
    """
    origin = typing.get_origin(annotation)
    arguments = typing.get_args(annotation)
    if origin is typing.Literal or annotation in aliases:
        return annotation
    if is_alias(annotation):
        value = without_alias(annotation)
        rest = without_opaque(value, is_opaque, (*aliases, annotation))
        return annotation if rest is value else rest  # Keep the alias itself unless something was removed.

    # Decide which arguments of the annotation to search.
    if origin is Annotated:
        # The arguments are the type and its metadata. If the metadata has a serializer, pydantic can write any type, so
        # nothing is searched, and the annotation stays as it is. Otherwise the type is searched.
        arguments = () if has_serializer(arguments[1:]) else arguments[:1]
    # The origin of `A | B` is the class `UnionType`, which `is_opaque` would take for a class that cannot be sent.
    elif origin is not types.UnionType and is_opaque(annotation):
        return OPAQUE
    elif isinstance(origin, type) and origin.__module__ not in _CONTAINER_MODULES:
        return annotation  # The arguments of an array or a generic class need not be types of values.

    inner = [without_opaque(argument, is_opaque, aliases) for argument in arguments]
    if all(new is old for new, old in zip(inner, arguments, strict=True)):
        return annotation

    # Rebuild the annotation. A union can do without some of its arguments, but a container cannot.
    kept = tuple(argument for argument in inner if argument is not OPAQUE)
    if origin in (typing.Union, types.UnionType):
        return typing.Union[kept] if kept else OPAQUE  # noqa: UP007 - computed
    if len(kept) < len(inner):  # A container has lost an argument.
        return OPAQUE
    if origin is Annotated:
        return Annotated[kept[0], *annotation.__metadata__]
    # A qualifier, such as `Required[...]`, is dropped. Any other generic type gets the new arguments.
    return kept[0] if getattr(origin, "_name", None) in QUALIFIERS else origin[kept]


def _hook_modules(metadata: collections.abc.Iterable[Any]) -> list[str]:
    """Return the module of each hook in an annotation's metadata. A hook is a method that changes the core schema."""
    hooks = (getattr(item, "__get_pydantic_core_schema__", None) for item in metadata)
    return [getattr(hook, "__module__", None) or "" for hook in hooks if hook is not None]


def has_serializer(metadata: collections.abc.Sequence[Any]) -> bool:
    """Return whether the metadata of an annotation may tell pydantic how to write its values."""
    if any(type(item).__name__ == "GetPydanticSchema" for item in metadata):
        return True
    # A hook counts if it is one of pydantic's serializers, such as `PlainSerializer`, or if it is not pydantic's own.
    return any(
        module == "pydantic.functional_serializers" or not module.startswith("pydantic.")
        for module in _hook_modules(metadata)
    )


def has_own_schema(annotation: Any) -> bool:
    """Return whether ``Annotated`` metadata of the application replaces the schema of a part of an annotation.

    The field may then hold other types than it declares.
    """
    is_own = any(
        not module.startswith("pydantic.") for module in _hook_modules(getattr(annotation, "__metadata__", ()))
    )
    return is_own or any(map(has_own_schema, typing.get_args(annotation)))


def serializes_field(cls: Any, name: str) -> bool:
    """Return whether a pydantic class may have its own way to write a field, and so may write any member of a union."""
    is_marked = has_serializer(cls.__pydantic_fields__[name].metadata)
    return is_marked or _has_field_serializer(cls, name) or bool(config_of(cls).get("json_encoders"))


def serializes_types(cls: Any, name: str, kinds: list[type], hints: list[Any]) -> bool:
    """Return whether a pydantic class may have its own way to write some types that occur in a field.

    A field that rpcnet could convert itself is delegated anyway if the class has its own serializer for a type of
    another library, because the manual promises that. This function looks for such a serializer.
    Unlike :func:`serializes_field`, it also searches deep inside the annotation, and it only counts ``json_encoders``
    for the given types.

    Args:
        cls: the class.
        name: the name of the field.
        kinds: the types in the field that are of other libraries.
        hints: the annotations of the fields of the plain classes inside the field, which may have serializers too.
    """
    hints = [cls.__pydantic_fields__[name].rebuild_annotation(), *hints]
    is_encoded = any(kind in (config_of(cls).get("json_encoders") or ()) for kind in kinds)
    return is_encoded or _has_field_serializer(cls, name) or any(map(_has_inner_serializer, hints))


def _has_inner_serializer(annotation: Any, aliases: tuple[Any, ...] = ()) -> bool:
    """Return whether :func:`has_serializer` is true at any depth of an annotation. ``aliases`` ends a recursion."""
    if is_alias(annotation) and annotation not in aliases:
        return _has_inner_serializer(alias_value(annotation, include_extras=True), (*aliases, annotation))
    inner = (_has_inner_serializer(argument, aliases) for argument in typing.get_args(annotation))
    return has_serializer(getattr(annotation, "__metadata__", ())) or any(inner)


def _has_field_serializer(cls: Any, name: str) -> bool:
    """Return whether a ``@field_serializer`` of a pydantic class applies to a field."""
    serializers = cls.__pydantic_decorators__.field_serializers.values()
    return any({name, "*"} & set(serializer.info.fields) for serializer in serializers)


# A `@field_serializer` only runs as part of the serializer of the whole class. So `dump` has three cases:
#
#   the field has                            serializer of   is given      returns
#   no `@field_serializer`                   the adapter     the value     the data
#   a `@field_serializer` in a RootModel     the class       the object    the data
#   a `@field_serializer` in other classes   the class       the object    {name: the data}
def delegated(cls: Any, field: Field) -> Field:
    """Return a field of a pydantic class as a delegated field; unchanged if pydantic cannot or must not convert it.

    The new field has the annotation ``Any``, and a ``Delegate`` with the functions that write and read its JSON data.
    """
    pydantic = importlib.import_module("pydantic")
    to_json = importlib.import_module("pydantic_core").to_json
    name = field.name
    info = cls.__pydantic_fields__[name]
    try:
        # TypeAdapter refuses a `config` if its type is a class with settings of its own. The NewType hides the class.
        inside = typing.NewType("inside", info.rebuild_annotation())  # type: ignore[misc]
        adapter = pydantic.TypeAdapter(inside, config={**config_of(cls), "defer_build": False})
    except pydantic.PydanticUserError, ImportError:
        return field
    parts = list(schema_parts(adapter.core_schema))
    if not parts or any(map(_is_guarded, parts)):
        return field

    by_alias = getattr(cls, "__pydantic_custom_init__", False)  # A class with its own `__init__` only reads aliases.
    uses_class = _has_field_serializer(cls, name)
    returns_dict = uses_class and not is_root_model(cls)
    read = field_reader(cls)
    kinds = {part["type"] for part in parts}
    # Normally `dump` rejects any iterator, because pydantic would use it up. But a serializer of the application may
    # write, say, only the name of an open file. So if such a serializer may write the value, or pydantic may mask the
    # value, `dump` only rejects Python's own iterators, such as generators.
    has_custom_output = serializes_field(cls, name) or CoreSchema(adapter.core_schema).may_hide(adapter.core_schema)

    def dump(owner: Any, *, exclude_unset: bool) -> Any:
        """At the sender, return the JSON data for this field of the object ``owner``."""
        value = read(owner, name)
        if has_raw_iterator(value, has_serializer=has_custom_output):
            raise ValueError("it has a generator or another iterator; assign a list")
        serializer = cls.__pydantic_serializer__ if uses_class else adapter.serializer
        data = serializer.to_python(
            owner if uses_class else value,
            mode="json",
            include={name} if returns_dict else None,
            by_alias=by_alias and not uses_class,
            exclude_unset=exclude_unset,
            round_trip=True,
            warnings=False,
        )
        return data[name] if returns_dict else data

    def parse(data: Any) -> Any:
        """Return the field's value for its JSON data, without running the validators of the class."""
        return adapter.validator.validate_json(to_json(data), by_name=True)

    from .union_work import with_work_limit  # noqa: PLC0415 - most programs do not use pydantic

    # `with_work_limit` rejects data for which pydantic would need too many steps to try the members of unions.
    # A part of the type "json" is a `Json[...]`, whose text may hold further containers for `check_lengths`.
    delegate = Delegate(
        dump, with_work_limit(parse, parts), hashes=any(map(_hashes, parts)), parses_text="json" in kinds
    )
    return msgspec.structs.replace(field, annotation=Any, delegate=delegate, declared=field.annotation)


def has_costly_extra(cls: Any) -> bool:
    """Return whether a peer could make pydantic take endless time for the extra fields of a model."""
    extra_parts = list(schema_parts([part.get("extras_schema") for part in class_parts(cls)]))
    # A reference may lead to any part of the class's schema.
    has_references = any(part["type"] == "definition-ref" for part in extra_parts)
    return any(_is_guarded(part) or _hashes(part) for part in (class_parts(cls) if has_references else extra_parts))


def _is_guarded(part: Mapping[str, Any]) -> bool:
    """Return whether a part of a core schema is one of the ``_GUARDED`` conversions.

    pydantic implements a conversion either as one of its functions, or as a type of part, so both names are checked.
    """
    function = part.get("function")
    is_pydantics = (getattr(function, "__module__", None) or "").startswith("pydantic.")
    name = getattr(function, "__name__", "") if is_pydantics else part["type"]
    return bool(name.startswith(_GUARDED))


def _hashes(part: Mapping[str, Any]) -> bool:
    """Return whether a part of a core schema builds a set or dict whose hashes a peer could make collide."""
    if part["type"] in ("set", "frozenset"):
        return part.get("items_schema", {}).get("type") not in ("str", "enum", "literal")
    # The keys in JSON data are strings, so they are harmless unless a schema converts them to something else.
    return part.get("keys_schema", {}).get("type", "any") not in ("any", "str", "enum", "literal")


def inferred_json(value: Any) -> Any:
    """Return the JSON data that pydantic writes for a value without an annotation."""
    serializer = importlib.import_module("pydantic_core").SchemaSerializer({"type": "any"})
    return serializer.to_python(value, mode="json", by_alias=False, exclude_unset=True, round_trip=True)


def is_partly_typed(annotation: Any) -> bool:
    """Return whether an annotation has a union of a pydantic class and ``Any``, such as ``Filter | Any``.

    rpcnet sends such a field as plain data, so a ``Filter`` in it must first become its :func:`inferred_json`.
    """
    arguments = typing.get_args(annotation)
    if typing.get_origin(annotation) in (typing.Union, types.UnionType) and (Any in arguments or object in arguments):
        return any(map(has_validator, arguments))
    return any(map(is_partly_typed, arguments))


def with_delegates(model: Model, fields: Mapping[str, Field]) -> Model:
    """Return a copy of a ``Model`` whose ``build`` takes JSON data for the delegated fields.

    A ``Model`` is rpcnet's description of a class, and its ``build`` creates an object from a dict of its fields.
    """
    build = functools.partial(_build, model.build, fields)
    # Building an object may change its fields (`has_code`). The receiver must not set them back to the values that have
    # arrived (`can_restore`; see `codec/rebuilding.py`), because the value of a delegated field arrives as JSON data.
    return msgspec.structs.replace(model, fields=fields, build=build, has_code=True, can_restore=False)


def check_lengths(fields: Mapping[str, Field], values: Mapping[str, Any]) -> None:
    """Raise ``ValueError`` if pydantic could take quadratic time for the data of a delegated field."""
    for name, data in values.items():
        delegate = fields[name].delegate if name in fields else None
        if delegate and delegate.hashes and _is_long(data, also_in_text=delegate.parses_text):
            raise ValueError(
                f"its field {name!r} has sets or keys, so its containers are limited to {MAX_HASHED} elements"
            )


def _build(build: Callable[[dict[str, Any]], Any], fields: Mapping[str, Field], values: dict[str, Any]) -> Any:
    """Create an object whose delegated fields are given as JSON data."""
    check_lengths(fields, values)
    try:
        return build(values)
    except ValueError as error:
        # A strict field only accepts JSON data if pydantic has parsed it from text. So parse it, and try again.
        delegates = {name: field.delegate for name, field in fields.items() if field.delegate is not None}
        try:
            parsed = {name: delegates[name].parse(data) for name, data in values.items() if name in delegates}
        except Exception:  # noqa: BLE001 - code of the application
            raise error from None  # Parsing has not helped, so report the first error.
    return build(values | parsed)


def _is_long(data: Any, *, also_in_text: bool) -> bool:
    """Return whether plain data has a container or an array with more than ``MAX_HASHED`` elements."""
    for container in containers_in([data], also_in_text=also_in_text):
        if len(container) > MAX_HASHED:
            return True
        elements = container.values() if type(container) is dict else container
        if any(is_array(element) and math.prod(element.shape) > MAX_HASHED for element in elements):
            return True
    return False
