"""Asks pydantic, msgspec and protobuf what they know about the JSON of an annotation.

The codecs see annotations without their metadata, but JSON depends on it: aliases, serializers, excluded fields. So
this file works with *written* annotations, as they are in the source code. An *adapter* is pydantic's ``TypeAdapter``.

The other files of ``_json`` use these functions to decide who converts a value. If pydantic can convert a whole
annotation, :func:`whole_adapter` returns its adapter. Otherwise rpcnet walks through the value itself, and asks here
about each part: its written annotation, its aliases, and whether it has a serializer.

``has_validator(cls)`` says that pydantic has built the class, as a model or as a pydantic dataclass. In contrast,
:func:`has_validator_methods` is about the decorated methods that the application has written.

The rules of this file:

* The three libraries are optional. Their classes are recognized by the names of their modules, and a library is only
  imported for an annotation that uses it.
* A value is *customised* if the application has defined a serializer for it. Only pydantic may write such a value,
  because only pydantic runs that serializer, which may hide something.

Protobuf's own code converts the JSON of a message. Its parser is lenient: it skips characters that are not base64, and
accepts ``""`` or ``[]`` as an empty message in a field. Requests may use the names of the ``.proto`` file, and numbers
for 64-bit integers and enums. In a query string, a message is JSON, so a ``Timestamp`` needs its quotes. ``rpcnet
call`` calls a method with messages as the gateway does, so its output then also lacks what a model hides.
"""

from __future__ import annotations

import dataclasses
import functools
import importlib
import typing
from collections.abc import Callable, Iterator
from typing import Annotated, Any

import attrs

from rpcnet._types.aliases import QUALIFIERS, alias_value, filled, is_alias
from rpcnet._types.annotation_cache import CACHE_CLEARERS
from rpcnet._types.annotations import fields_of, parts
from rpcnet._types.arrays import is_array, nested_lists, python_number
from rpcnet._types.constraints import is_field_info
from rpcnet._types.core_schemas import CoreSchema, is_foreign_hook, schema_parts
from rpcnet._types.custom_types import CUSTOM_TYPES, custom_type_of
from rpcnet._types.field_hints import written_hints
from rpcnet._types.forms import Form
from rpcnet._types.levels import Annotation
from rpcnet._types.models import read_model
from rpcnet._types.pydantic_classes import HIDES_NOTHING, validates_by_name
from rpcnet._types.pydantic_kinds import has_validator

MASK = "**********"
"""What stands for a secret, as in pydantic."""
_GUARDED = ("fractions", "zoneinfo")
"""The modules of ``Fraction`` and ``ZoneInfo``. pydantic would create these from any text, however long that takes."""
_SERIALIZER_MARKS = ("PlainSerializer", "WrapSerializer", "GetPydanticSchema")
"""The names of pydantic's classes with which the metadata of an annotation can define a serializer."""


# --- recognizing the classes of the libraries


def pydantic() -> Any:
    """Return the module ``pydantic``, which is imported on first use."""
    return importlib.import_module("pydantic")


def comes_from(value: Any, *libraries: str) -> bool:
    """Return whether a class, or the class of an instance, is defined in one of these libraries or derives from one."""
    cls = value if isinstance(value, type) else type(value)
    # The module is None for a class of protobuf messages that was created at run time.
    return any((base.__module__ or "").partition(".")[0] in libraries for base in cls.__mro__)


def is_pydantic_class(cls: Any) -> bool:
    """Return whether a class is a model, or a dataclass with settings or decorators of pydantic."""
    if has_validator(cls):
        return True
    is_configured = hasattr(cls, "__pydantic_config__") or hasattr(cls, "__get_pydantic_core_schema__")
    members = (member for base in cls.__mro__ for member in vars(base).values())
    # A decorated method is a PydanticDescriptorProxy. Once pydantic has seen the class, it moves to a DecoratorInfos.
    is_decorated = any(type(member).__name__ in ("PydanticDescriptorProxy", "DecoratorInfos") for member in members)
    # An attrs class never counts, whatever it is decorated with, because pydantic cannot create it.
    return not attrs.has(cls) and (is_configured or is_decorated)


def has_validator_methods(cls: Any) -> bool:
    """Return whether a class has methods with ``@field_validator`` or ``@model_validator``."""
    members = (member for base in cls.__mro__ for member in vars(base).values())
    return any(map(_is_validator, members))


def _is_validator(member: Any) -> bool:
    """Return whether an attribute of a class is a method with a validator's decorator, or pydantic's record of one."""
    class_name = type(member).__name__
    if class_name == "PydanticDescriptorProxy":
        return "Validator" in type(member.decorator_info).__name__
    return class_name == "DecoratorInfos" and bool(member.field_validators or member.model_validators)


# --- reading written annotations


def outermost(written: Any) -> tuple[Any, tuple[Any, ...]]:
    """Unwrap an annotation, and return its type and the metadata that was around the type.

    For ``Required[Annotated[list[Item], Field(...)]]``, that is ``list[Item]`` and ``(Field(...),)``. Type aliases and
    ``NewType`` are unwrapped too.
    """
    metadata: tuple[Any, ...] = ()
    while True:
        origin = typing.get_origin(written)
        if origin is Annotated:
            metadata = (*written.__metadata__, *metadata)
            written = written.__origin__
        elif getattr(origin, "_name", None) in QUALIFIERS:
            (written,) = typing.get_args(written)
        elif isinstance(written, typing.NewType):
            written = written.__supertype__
        elif is_alias(written):
            written = alias_value(written, include_extras=True)
        else:
            return written, metadata


def _pieces(written: Any, seen: list[Any]) -> Iterator[Any]:
    """Yield the types and the metadata in an annotation, at any depth, but do not enter the fields of classes.

    ``seen`` collects the annotations that have been visited, because a type alias may contain itself.
    """
    if any(written is earlier or (is_alias(written) and written == earlier) for earlier in seen):
        return
    seen.append(written)
    kind, metadata = outermost(written)
    yield from (typing.get_origin(kind) or kind, *metadata)
    # A `Field(...)` keeps its constraints in metadata of its own. The arguments of a Literal are values, not types.
    yield from (inner for mark in metadata if is_field_info(mark) for inner in mark.metadata)
    if typing.get_origin(kind) is not typing.Literal:
        for argument in typing.get_args(kind):
            yield from _pieces(argument, seen)


def written_fields(described: Annotation) -> dict[str, Any]:
    """Return the written annotations of the fields of a class, with pydantic's ``Field`` among their metadata."""
    cls = described.type
    if has_validator(cls):
        hints = {name: Annotated[info.annotation, info] for name, info in cls.__pydantic_fields__.items()}
    else:
        hints = dict(written_hints(cls))
        for field in dataclasses.fields(cls) if dataclasses.is_dataclass(cls) else ():
            if is_field_info(field.default) and field.name in hints:
                hints[field.name] = Annotated[hints[field.name], field.default]
    # For a generic class, replace the type variables by the arguments.
    types_of = dict(zip(getattr(cls, "__parameters__", ()), described.arguments, strict=False))
    return {name: filled(hint, types_of) for name, hint in hints.items()} if types_of else hints


def written_extra(described: Annotation) -> Any:
    """Return the written annotation of the extra fields of a class; None if it allows none."""
    model = read_model(described.type)
    return None if model is None else model.extra


def setting_of(written: Any, name: str) -> Any:
    """Return a setting from pydantic's ``Field`` on the outermost level of an annotation; None if it has none."""
    # If there are several `Field` in the metadata, the last one that has the setting wins.
    settings = (getattr(item, name, None) for item in reversed(outermost(written)[1]) if is_field_info(item))
    return next((item for item in settings if item is not None), None)


def input_names(alias: Any) -> tuple[str, ...]:
    """Return the keys that a ``validation_alias`` stands for, without the paths that lead into other objects."""
    # The alias is None, a string, an AliasPath (which has `path`), or AliasChoices of these (which has `choices`).
    paths = (getattr(choice, "path", [choice]) for choice in getattr(alias, "choices", [alias]))
    return tuple(path[0] for path in paths if len(path) == 1 and isinstance(path[0], str))


# --- adapters


def adapter_of(written: Any) -> Any:
    """Return pydantic's ``TypeAdapter`` for an annotation. It raises an error if pydantic does not support it."""
    library = pydantic()
    kind, metadata = outermost(written)
    marks: list[Any] = []
    for mark in metadata:
        if not is_field_info(mark):
            marks.append(mark)
        else:
            # Outside a class, pydantic warns about a Field with a default or an alias. So replace the Field by its own
            # metadata, such as its constraints, and by its discriminator.
            marks += mark.metadata
            if mark.discriminator is not None:
                marks.append(library.Field(discriminator=mark.discriminator))
    # TypeAdapter refuses a `config` if its type is a class with settings of its own. The NewType hides the class.
    # The None is there because Annotated needs at least one item of metadata.
    config = library.ConfigDict(arbitrary_types_allowed=True)
    return library.TypeAdapter(typing.NewType("Value", Annotated[kind, None, *marks]), config=config)


def whole_adapter(annotation: Any, written: Any) -> Any | None:
    """Return an adapter if an annotation uses pydantic, and pydantic can convert all of it; otherwise None.

    ``annotation`` is the annotation as the codecs see it, and ``written`` is the same annotation with its metadata.
    """
    # Only classes are cached. Other annotations may compare equal although they differ, as `A | B` and `B | A` do.
    is_class = annotation is written and isinstance(written, type)
    return _class_adapter(written) if is_class else _whole_adapter(annotation, written)


@functools.lru_cache(maxsize=1024)
def _class_adapter(cls: type) -> Any | None:
    return _whole_adapter(cls, cls)


CACHE_CLEARERS.append(_class_adapter.cache_clear)


def _whole_adapter(annotation: Any, written: Any) -> Any | None:
    """Do what :func:`whole_adapter` does, without a cache."""
    # Collect everything that occurs in the annotation, including the fields of its classes. `all_parts` has rpcnet's
    # descriptions of the types, and `pieces` has the written types and their metadata.
    all_parts = list(parts(annotation))
    classes = [part for part in all_parts if part.form is Form.CLASS]
    hints = [written, *(hint for part in classes for hint in written_fields(part).values())]
    pieces = [piece for hint in hints for piece in _pieces(hint, [])]
    has_pydantic_class = any(is_pydantic_class(part.type) for part in classes)
    if not has_pydantic_class and not any(comes_from(piece, "pydantic") for piece in pieces):
        return None
    if any(map(_is_beyond_pydantic, all_parts)) or any(comes_from(piece, "msgspec") for piece in pieces):
        return None
    if not validates_by_name():  # This version of pydantic is too old.
        return None
    try:
        return adapter_of(written)
    except pydantic().PydanticUserError:
        return None


def _is_beyond_pydantic(part: Annotation) -> bool:
    """Return whether pydantic cannot convert a type, or could not do so within rpcnet's limits."""
    if part.form is Form.CUSTOM:  # The class has a converter in rpcnet. pydantic only knows it if it is its own class.
        return not comes_from(part.type, "pydantic")
    if part.form is Form.CLASS:
        # A field for which rpcnet has no converter is *delegated*: pydantic reads its JSON data. `hashes` says that
        # pydantic may build a set or a dict from that data, which takes quadratic time for colliding numbers. So rpcnet
        # must limit the length of such a field before pydantic sees it.
        is_limited = any(field.delegate and field.delegate.hashes for field in fields_of(part).values())
        return is_limited or is_beyond_pydantic_class(part.type)
    return part.form in (Form.ARRAY, Form.BUFFER) or (part.form is Form.LEAF and comes_from(part.type, *_GUARDED))


def is_beyond_pydantic_class(cls: type) -> bool:
    """Return whether a class is an attrs class or a msgspec struct, which pydantic cannot create."""
    return attrs.has(cls) or hasattr(cls, "__struct_fields__")


def needs_objects(written: Any) -> bool:
    """Return whether pydantic must be given finished Python objects for a field, instead of JSON data.

    rpcnet then converts the field first. With ``InstanceOf`` or ``SkipValidation``, pydantic would not convert the
    data. With ``Meta``, the class of msgspec's constraints, it would not check these constraints. ``SkipValidation``
    is tested twice, because metadata may contain either an instance of it or the class itself.
    """
    return any(
        type(piece).__name__ in ("InstanceOf", "SkipValidation", "Meta")
        or getattr(piece, "__name__", "") == "SkipValidation"
        for piece in _pieces(written, [])
    )


def customising_adapter(written: Any) -> Any | None:
    """Return an adapter if an annotation has a serializer, apart from those in the fields of classes; otherwise None.

    An example is ``list[Annotated[int, PlainSerializer(hex)]]``.
    """
    # First look for anything that could define a serializer. That needs neither pydantic nor a new adapter. A hook is
    # *foreign* if it comes from the application, and not from pydantic itself.
    hooks = (getattr(piece, "__get_pydantic_core_schema__", None) for piece in _pieces(written, []))
    has_hook = any(is_foreign_hook(hook) for hook in hooks if hook is not None)
    class_names = (base.__name__ for piece in _pieces(written, []) for base in type(piece).__mro__)
    if not has_hook and not any(name in _SERIALIZER_MARKS for name in class_names):
        return None
    adapter = adapter_of(written)
    # The empty dict stands for the settings of the surrounding class, because there is no such class here.
    return adapter if CoreSchema(adapter.core_schema).is_customised(adapter.core_schema, {}) else None


def serializer_of(adapter: Any) -> Any:
    """Return the serializer of an adapter, for values in which each ``Iterable`` is a list.

    pydantic expects an iterator for an ``Iterable``. Given a list, its own serializer would ignore the schema of the
    items, and so write the fields that they hide.
    """
    schema = adapter.core_schema
    if not any(part["type"] == "generator" for part in schema_parts(schema)):
        return adapter.serializer
    try:
        # Build a new serializer. `_use_prebuilt=False` makes the changed schemas apply inside inner models too.
        return importlib.import_module("pydantic_core").SchemaSerializer(
            _with_list_schemas(schema), _use_prebuilt=False
        )
    except TypeError:  # This version of pydantic always reuses the original serializers of inner models.
        if CoreSchema(schema).may_hide(schema):
            # This version would write the hidden fields inside an Iterable. So refuse the type, and say why.
            raise TypeError(HIDES_NOTHING) from None
        return adapter.serializer


def _with_list_schemas(schema: Any) -> Any:
    """Return a copy of a core schema in which each ``Iterable`` is a list."""
    if type(schema) in (list, tuple):
        return type(schema)(map(_with_list_schemas, schema))
    if type(schema) is not dict:
        return schema
    # Under these two keys, a schema has data of the application, which only might look like a schema.
    untouched = ("metadata", "default") if isinstance(schema.get("type"), str) else ()
    changed = {key: inner if key in untouched else _with_list_schemas(inner) for key, inner in schema.items()}
    if changed.get("type") != "generator":
        return changed
    # "generator" is pydantic's name for an Iterable. The order of the keys matters: the schema's own serializer, if it
    # has one, overrides `_as_list`, and "list" overrides the schema's type.
    return {"serialization": {"type": "function-wrap", "function": _as_list}, **changed, "type": "list"}


def _as_list(value: Any, write: Callable[[Any], Any]) -> Any:
    return write(list(value) if isinstance(value, (tuple, Iterator)) else value)


def dumping(adapter: Any, *, by_alias: bool) -> Callable[..., Any]:
    """Return a function with which pydantic converts a value to JSON data."""
    dump = serializer_of(adapter).to_python
    return functools.partial(dump, mode="json", by_alias=by_alias, warnings=False, fallback=unknown_value)


def message_readers(annotation: Any) -> dict[str, Callable[[Any], bytes]]:
    """Return a function for each protobuf message in an annotation, by its full name, that turns JSON into bytes."""
    messages = (CUSTOM_TYPES[part.type].message for part in parts(annotation) if part.form is Form.CUSTOM)
    return {message.full_name: message.json_to_bytes for message in messages if message is not None}


def unknown_value(value: Any) -> Any:
    """Return what pydantic should write for an array, a buffer or an object of a registered class."""
    if (custom := custom_type_of(value)) is not None:
        if custom.is_secret:
            return str(value)  # The text of a secret is a mask.
        return custom.json.write(value) if custom.json else custom.encode(value)
    if is_array(value) or python_number(value) is not value:  # The second test is true for a number of numpy.
        return nested_lists(value)
    if isinstance(value, memoryview):
        return bytes(value)
    raise TypeError(f"pydantic has no JSON for {type(value).__name__}")
