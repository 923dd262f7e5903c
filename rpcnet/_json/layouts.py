"""The *layout* of a class in JSON: which fields it shows, under which names, and who writes them.

pydantic, msgspec and dataclasses each declare this in their own way. :func:`layout_of` turns all of them into one
:class:`Layout`, which the writers, the readers and the OpenAPI description share. A field or a class is *customised* if
the application has defined a serializer for it. Only pydantic's *adapter* (its ``TypeAdapter``) may write it then.

A layout depends on the gateway's *style*. With ``Style.FASTAPI``, responses show fields under their aliases, and with
``Style.RPCNET`` under their names. Requests may use aliases in both styles.

As a name in the code, ``written`` means an annotation as its author has written it in the source, with metadata such as
serializers. The codecs see a simplified annotation.
"""

from __future__ import annotations

import dataclasses
import functools
import inspect
from collections.abc import Callable, Mapping
from typing import Any

import attrs
import msgspec

from rpcnet._types.annotation_cache import CACHE_CLEARERS
from rpcnet._types.annotations import fields_of, is_secret, parts
from rpcnet._types.constraints import is_field_info
from rpcnet._types.core_schemas import CoreSchema
from rpcnet._types.delegation import is_partly_typed
from rpcnet._types.fields import Field
from rpcnet._types.forms import Form
from rpcnet._types.levels import Annotation

from .libraries import (
    adapter_of,
    customising_adapter,
    input_names,
    is_pydantic_class,
    setting_of,
    written_extra,
    written_fields,
)
from .services import JsonClass
from .styles import Style


class JsonField(msgspec.Struct, frozen=True, eq=False):
    """How JSON shows one field of a class."""

    field: Field
    """The field as the codecs see it."""
    written: Any
    """The annotation of the field as in the source, with all its metadata."""
    key: str
    """The name of the field in responses."""
    aliases: tuple[str, ...] = ()
    """The other names that the field may have in requests."""
    is_excluded: bool = False
    """Whether responses always leave the field out."""
    exclude_if: Callable[[Any], object] | None = None
    """Takes a value of the field, and returns whether a response leaves it out."""
    is_customised: bool = False
    """Whether the field must be written by the adapter of its class."""

    @property
    def default(self) -> Any:
        """The field's default, an ``attrs.Factory``, or ``attrs.NOTHING`` if there is no default to show.

        A class may have pydantic's ``Field(...)`` in the place of a default. That object is not a value of the field.
        """
        return attrs.NOTHING if is_field_info(self.field.default) else self.field.default


class Layout(msgspec.Struct, frozen=True, eq=False):
    """How JSON shows the objects of a class."""

    fields: Mapping[str, JsonField]
    adapter: Any = None
    """pydantic's adapter, if the class is one of pydantic's."""
    is_customised: bool = False
    """Whether the adapter writes the whole object."""
    computed: Mapping[str, str] = msgspec.field(default_factory=dict)
    """The names in responses of the computed fields, which the adapter writes, by the names of their properties."""
    tag: tuple[str, str | int] | None = None
    """The key and the value by which msgspec tells the class from others."""
    is_array: bool = False
    """Whether the library of the class writes the fields as an array."""
    omits_defaults: bool = False
    """Whether the library of the class leaves out fields that have their defaults."""


@functools.lru_cache(maxsize=4096)
def layout_of(described: Annotation, style: Style) -> Layout:
    """Return the layout of a class."""
    if style is Style.FASTAPI:
        return _layout_with_aliases(described)
    # Reading a class is slow, and a node needs both styles. They differ only in the keys of responses.
    layout = layout_of(described, Style.FASTAPI)
    fields = {name: msgspec.structs.replace(field, key=name) for name, field in layout.fields.items()}
    return msgspec.structs.replace(layout, fields=fields, computed={name: name for name in layout.computed})


CACHE_CLEARERS.append(layout_of.cache_clear)


def _layout_with_aliases(described: Annotation) -> Layout:
    """Read a class, and return its layout in the style of FastAPI."""
    cls = described.type
    fields = fields_of(described)
    hints = written_fields(described)
    json_fields = {name: _field(field, hints.get(name, field.annotation)) for name, field in fields.items()}
    if hasattr(cls, "__struct_fields__"):  # It is a msgspec struct.
        return _struct(cls, json_fields)
    if is_pydantic_class(cls):
        # A generic class is given its type arguments again, as in `Page[int]`.
        return _pydantic(cls[described.arguments] if described.arguments else cls, json_fields)
    is_named_tuple = issubclass(cls, tuple)
    if dataclasses.is_dataclass(cls):
        for declared in dataclasses.fields(cls):
            if declared.name in json_fields:
                json_fields[declared.name] = _with_metadata(json_fields[declared.name], declared.metadata)
    return Layout(json_fields, is_array=is_named_tuple)


def _field(field: Field, written: Any) -> JsonField:
    """Return a field with the settings from pydantic's ``Field`` in its annotation, if there is one."""
    return JsonField(
        field,
        written,
        setting_of(written, "serialization_alias") or field.name,
        input_names(setting_of(written, "validation_alias")),
        bool(setting_of(written, "exclude")),
        setting_of(written, "exclude_if"),
    )


def _with_metadata(field: JsonField, metadata: Mapping[str, Any]) -> JsonField:
    """Apply the metadata of a dataclass's field, which pydantic reads as the arguments of ``Field``."""
    is_excluded = field.is_excluded or bool(metadata.get("exclude"))
    return msgspec.structs.replace(
        field, is_excluded=is_excluded, exclude_if=metadata.get("exclude_if") or field.exclude_if
    )


def _struct(cls: Any, fields: Mapping[str, JsonField]) -> Layout:
    """Return the layout of a msgspec struct, which may rename its fields."""
    config = cls.__struct_config__
    keys = dict(zip(cls.__struct_fields__, cls.__struct_encode_fields__, strict=True))
    return Layout(
        {name: msgspec.structs.replace(field, key=keys[name], aliases=(keys[name],)) for name, field in fields.items()},
        tag=None if config.tag is None else (config.tag_field, config.tag),
        is_array=config.array_like,
        omits_defaults=config.omit_defaults,
    )


def _pydantic(cls: Any, fields: Mapping[str, JsonField]) -> Layout:
    """Return the layout of one of pydantic's classes. Its core schema has the final settings of each field."""
    adapter = adapter_of(cls)
    schema = CoreSchema(adapter.core_schema)
    in_schema = schema.fields()
    if in_schema is None:  # The whole class has a serializer, or its schema has no fields.
        return Layout(fields, adapter, is_customised=True)
    field_schemas, computed_schemas, config = in_schema

    def complete(name: str, field: JsonField) -> JsonField:
        """Return a field with the settings from the core schema. A field that the schema lacks is never written."""
        if name not in field_schemas:
            return msgspec.structs.replace(field, is_excluded=True)
        settings = field_schemas[name]
        # A field has a `delegate` if rpcnet has no converter for its type. A partly typed field is like `Filter | Any`:
        # rpcnet treats it as plain data, but pydantic's validation may have put a `Filter` into it.
        needs_pydantic = field.field.delegate is not None or is_partly_typed(field.field.annotation)
        return msgspec.structs.replace(
            field,
            key=settings.get("serialization_alias") or name,
            aliases=_simple_aliases(settings.get("validation_alias")) or field.aliases,
            is_excluded=bool(settings.get("serialization_exclude")),
            exclude_if=settings.get("serialization_exclude_if"),
            is_customised=needs_pydantic or schema.is_customised(settings["schema"], config),
        )

    computed = {}
    for computed_schema in computed_schemas:
        name = computed_schema["property_name"]
        computed[name] = computed_schema.get("alias") or name
    return Layout({name: complete(name, field) for name, field in fields.items()}, adapter, computed=computed)


def _simple_aliases(alias: Any) -> tuple[str, ...]:
    """Return the keys in a core schema's ``validation_alias``, without the paths that lead into other objects."""
    if isinstance(alias, str):
        return (alias,)
    # A list is either one path, such as ["user", "name"], or alternative paths, such as [["name"], ["user", 0]].
    is_list_of_paths = alias and isinstance(alias[0], list)
    return tuple(path[0] for path in alias if len(path) == 1) if is_list_of_paths else ()


def may_hide(annotation: Any, written: Any) -> bool:
    """Return whether the JSON of a value may leave out or mask some of its data, at any depth.

    Callers use this to avoid revealing such data by another route, for example as a default in the OpenAPI description.
    ``annotation`` is the value's type as the codecs see it, and ``written`` is the same annotation as in the source.
    """
    all_parts = list(parts(annotation))
    if any(map(is_secret, all_parts)) or customising_adapter(written) is not None:
        return True
    classes = [part for part in all_parts if part.form is Form.CLASS]
    # The extra fields, which a class accepts but does not declare, may have a serializer too.
    if any(customising_adapter(written_extra(part)) for part in classes):
        return True
    for part in classes:
        layout = layout_of(part, Style.RPCNET)
        if layout.is_customised or any(_hides(field, layout) for field in layout.fields.values()):
            return True
    return False


def hidden_fields(described: Annotation) -> frozenset[str]:
    """Return the names of the fields of a class whose JSON may leave out or mask some of their data.

    If the message of an error is its repr, these fields are shown as ``...`` in the response.
    """
    layout = layout_of(described, Style.RPCNET)
    return frozenset(
        name
        for name, field in layout.fields.items()
        if _hides(field, layout) or may_hide(field.field.annotation, field.written)
    )


def _hides(field: JsonField, layout: Layout) -> bool:
    """Return whether a field itself may be excluded, or has a serializer. The classes inside it are not examined."""
    # `is_customised` is only set for pydantic's classes. In other classes, look for a serializer in the annotation.
    is_customised = field.is_customised or (layout.adapter is None and customising_adapter(field.written) is not None)
    return field.is_excluded or field.exclude_if is not None or is_customised


def own_doc(cls: type) -> str:
    """Return the docstring that the author of a class has written; empty if it is inherited or generated."""
    doc = vars(cls).get("__doc__")
    if not isinstance(doc, str):  # from Python 3.15 on, a dataclass generates it with a descriptor
        return ""
    return "" if doc.startswith(f"{cls.__name__}(") or doc == "An enumeration." else inspect.cleandoc(doc)


def json_classes(names: Mapping[Annotation, str], style: Style) -> dict[str, JsonClass]:
    """Return the other ways in which requests may write classes, such as with aliases, by the names of the classes.

    Classes that can only be written in the ordinary way are left out.
    """
    by_name = {name: _class_of(described, style) for described, name in names.items()}
    return {name: json_class for name, json_class in by_name.items() if json_class != JsonClass()}


def _class_of(described: Annotation, style: Style) -> JsonClass:
    try:
        # The aliases are needed in both styles, because requests may use them in both. An enum has no fields.
        layout = layout_of(described, Style.FASTAPI) if described.form is Form.CLASS else Layout({})
    except Exception:  # noqa: BLE001 - `describing.py` has met the same error, and logged it
        return JsonClass()
    fields = layout.fields
    aliases = {alias: name for name, field in fields.items() for alias in field.aliases if alias != name}
    if style is Style.RPCNET:  # In this style, a field's name means that field, even if it is another field's alias.
        aliases = {alias: name for alias, name in aliases.items() if alias not in fields}
    # A client may send back an object that it has received. So requests may contain computed fields, under their names
    # or their aliases, and those keys are ignored.
    ignored = tuple(dict.fromkeys((*layout.computed, *layout.computed.values())))
    return JsonClass(aliases, ignored, layout.tag, layout.is_array)
