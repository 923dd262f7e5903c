"""Describes the JSON of a service as JSON Schema, for a gateway's OpenAPI. It runs in the node, which has the classes.

For example, the parameter ``limit: Annotated[int, Field(ge=1)] = 10`` gets this schema::

    {"type": "integer", "minimum": 1, "default": 10}

Many functions take an annotation in two forms. ``annotation`` is the simplified form that the codecs use. ``written``
is the form in the source code, which still has all metadata, such as descriptions and serializers.

A *whole* is an entire parameter, result or error. A *serializer* is a function of the application with which pydantic
writes a value. A class or a field ``is_customised`` if pydantic must write it, for example because of a serializer.
The methods of ``_Describer`` descend from a whole to its parts in this order::

    _whole        passes the whole to pydantic if the style allows that and pydantic can convert it
    _value        passes a value of a result to pydantic if its annotation has a serializer
    _type         adds the constraints and descriptions from the metadata
    _bare_type    selects by the kind of type; calls `_type` for elements, and `_named` for classes and enums
    _named        stores the schema of a class or an enum once, and returns a reference to that schema
    _class        lists the fields
    _field        passes a field to pydantic, or starts again at `_value` or `_type`

The rules of this file:

* A class has two schemas: one for requests (``is_input``), and one for results, which matches what ``writers.py``
  writes.
* The schemas depend on the gateway's style of JSON. In ``Style.RPCNET``, fields have their own names. In
  ``Style.FASTAPI``, fields have their aliases, and pydantic converts a whole parameter or result if it can.
* Where pydantic converts a value, pydantic also generates the schema. ``adapter`` is always its ``TypeAdapter``.
* The description is public, so it must not reveal what a class *hides*: a value that the class's JSON excludes, masks,
  or passes through a serializer. Excluded fields are not described for results, and a default is only shown if no part
  of it is hidden.
* If a type cannot be described, its schema allows anything, and the log says why. The method can still be called.
"""

from __future__ import annotations

import enum
import functools
import importlib
import inspect
import itertools
import logging
import math
import types
import typing
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import attrs

from rpcnet._core.schemas.schema import class_names, describe_type
from rpcnet._types.aliases import is_alias
from rpcnet._types.annotations import describe, extra_of, is_secret, parts, root_of, union_members, union_tags
from rpcnet._types.core_schemas import CoreSchema
from rpcnet._types.custom_types import CUSTOM_TYPES
from rpcnet._types.forms import Form
from rpcnet._types.levels import Annotation, sent_literal, strip
from rpcnet._types.pydantic_kinds import is_root_model
from rpcnet.services import MethodDefinition, Parameter, ServiceDefinition

from .keys import describe_key
from .keywords import constrained, notes_of
from .layouts import JsonField, Layout, json_classes, layout_of, may_hide, own_doc
from .libraries import (
    comes_from,
    customising_adapter,
    input_names,
    message_readers,
    outermost,
    setting_of,
    whole_adapter,
    written_extra,
)
from .schemas import (
    INPUT,
    REFERENCES,
    Schema,
    adopt,
    choice_schema,
    dict_schema,
    flag_schema,
    key_of,
    object_schema,
    reference,
    scalar_schema,
    tuple_schema,
    union_schema,
)
from .services import JsonMethod, JsonService, write_json_service
from .styles import Style
from .text import json_data
from .writers import Writers

if TYPE_CHECKING:
    from rpcnet._types.protobuf_messages import MessageType

logger = logging.getLogger("rpcnet.rpc")

_FORMATS = {"EmailStr": "email", "IPv4Address": "ipv4", "IPv6Address": "ipv6", "_BaseUrl": "uri"}
"""The ``format`` in JSON Schema for classes that are sent as text, by the name of the class or of a base class."""


def describe_json(definition: ServiceDefinition, style: Style) -> dict[str, Any]:
    """Describe the JSON of a service as plain data; see :class:`JsonService`."""
    describer = _Describer(style)
    methods = {name: describer.method(method) for name, method in definition.methods.items()}
    classes = json_classes(class_names(definition), style)
    return write_json_service(JsonService(methods, classes, describer.schemas, own_doc(definition.contract)))


class _Describer:
    """Describes methods in one style, and collects the schemas of the classes and enums that they use."""

    def __init__(self, style: Style) -> None:
        self._style = style
        self._keys: dict[tuple[Annotation, bool], str] = {}
        """The key in ``schemas`` of each class and enum, by its type and ``is_input``."""
        self._messages: dict[Any, Schema] = {}
        """A reference to the schema of each of protobuf's messages and enums, by its descriptor."""
        self._wholes: dict[tuple[int, int, bool], tuple[Schema, bool]] = {}
        """The cache of ``_whole``."""
        self._generated: dict[tuple[Any, bool], Any] = {}
        """The root schema and the named schemas that pydantic has generated, by adapter and ``is_input``."""
        self.schemas: dict[str, Schema] = {}
        """The schemas of classes and enums, by the keys with which other schemas refer to them."""

    def method(self, method: MethodDefinition) -> JsonMethod:
        """Describe the parameters, the result and the declared errors of a method."""
        inputs = {parameter.name: parameter.annotation for parameter in method.parameters}
        # The further names under which a request may give a parameter. An alias never hides another parameter.
        aliases = {
            alias: name
            for name in inputs
            for alias in input_names(setting_of(method.written(name), "validation_alias"))
            if alias not in inputs
        }
        # A stream of requests is described like a parameter, by the type of its items, unless it is raw bytes.
        if method.requests is not None and not describe_type(method.requests).is_raw_bytes:
            inputs[method.requests_name] = method.requests
        schemas = {}
        as_json = []  # the inputs whose JSON the gateway must pass on unconverted, for the node to read
        for name, annotation in inputs.items():
            schemas[name], is_pydantic = self._whole(method, annotation, method.written(name), is_input=True)
            if is_pydantic or message_readers(annotation):  # The latter finds protobuf messages.
                as_json.append(name)
        return JsonMethod(
            parameters={
                parameter.name: schemas[parameter.name] | self._parameter_default(parameter, method)
                for parameter in method.parameters
            },
            requests=schemas.get(method.requests_name, {}),
            result=self._whole(method, method.result, method.written("return"), is_input=False)[0],
            errors={error.__name__: self._whole(method, error, error, is_input=False)[0] for error in method.raises},
            aliases=aliases,
            as_json=tuple(as_json),
            doc=inspect.cleandoc(method.doc),
            key=describe_key(method),
        )

    def _whole(self, method: MethodDefinition, annotation: Any, written: Any, *, is_input: bool) -> tuple[Schema, bool]:
        """Return the schema of a parameter, a result or an error, and whether pydantic converts all of it."""
        key = id(annotation), id(written), is_input  # The service keeps both alive, so their ids are not reused.
        if key not in self._wholes:
            self._wholes[key] = self._describe_whole(method, annotation, written, is_input=is_input)
        return self._wholes[key]

    def _describe_whole(
        self, method: MethodDefinition, annotation: Any, written: Any, *, is_input: bool
    ) -> tuple[Schema, bool]:
        """Do the work of ``_whole``, without its cache."""
        adapter = None
        before = (dict(self.schemas), dict(self._keys), dict(self._messages))
        try:
            # There is only an adapter if the annotation uses pydantic, and pydantic can convert all of it.
            adapter = whole_adapter(annotation, written) if self._style is Style.FASTAPI else None
            if adapter is None:
                return self._value(annotation, written, is_input=is_input, may_have_serializer=True), False
            return self._from_pydantic(adapter, is_input=is_input) | _notes(written), True
        except Exception as error:  # noqa: BLE001 - classes may describe themselves with code of their own
            logger.warning("%s: OpenAPI cannot describe a type: %r", method.full_name, error)
            self.schemas, self._keys, self._messages = before  # Remove the schemas that were left unfinished.
            return {}, adapter is not None

    def _parameter_default(self, parameter: Parameter, method: MethodDefinition) -> Schema:
        """Return the keyword ``default`` for the schema of a parameter. ``attrs.NOTHING`` stands for no default."""
        default = attrs.NOTHING if parameter.is_required else parameter.default
        return self._default(default, parameter.annotation, method.written(parameter.name))

    def _default(self, default: Any, annotation: Any, written: Any) -> Schema:
        """Return ``{"default": ...}``; empty if there is no default, or if it might reveal something hidden."""
        if default is None:
            return {"default": None} if _allows_none(annotation) else {}
        # msgspec's UNSET is not a value, but marks a field that is absent.
        if default is attrs.NOTHING or isinstance(default, attrs.Factory) or comes_from(default, "msgspec"):  # type: ignore[arg-type]
            return {}
        try:
            if type(default) in (list, dict) and not default:
                # An empty container has no items that could hide something, so the slow `may_hide` is not needed. Only
                # a serializer in the annotation itself matters, for which `customising_adapter` returns an adapter.
                return {"default": default.copy()} if customising_adapter(written) is None else {}
            # A default with bytes is left out if pydantic reads the request. `Writers` would show the bytes in base64,
            # which pydantic would not decode.
            if may_hide(annotation, written) or (self._style is Style.FASTAPI and _has_bytes(annotation, written)):
                return {}
            write = Writers(self._style).of(annotation, written)
            data = json_data(write(default), self._style)
        except Exception:  # noqa: BLE001 - nothing has checked that the default matches its annotation
            return {}
        return {} if data is None else {"default": data}  # For example, the style of FastAPI turns NaN into null.

    # --- schemas that pydantic generates

    def _from_pydantic(self, adapter: Any, *, is_input: bool, field: str | None = None) -> Schema:
        """Return pydantic's schema for an annotation, or for one field of a class.

        pydantic generates a root schema, and named schemas for the classes in it. ``adopt`` copies the named schemas
        that are needed into ``self.schemas``, and makes the references point to the copies.
        """
        if (adapter, is_input) not in self._generated:
            # Unlike json_schema, json_schemas also gives the outermost class a named schema.
            roots, definitions = adapter.json_schemas(
                [("root", "validation" if is_input else "serialization", adapter)],
                by_alias=self._style is Style.FASTAPI,
                ref_template=REFERENCES + "{model}",
                schema_generator=_generator(),
            )
            # `roots` has one entry, so the list is [root schema, named schemas]. `json_data` makes plain JSON of it.
            # `Style.FASTAPI` is passed for either style of the gateway, because it leaves no NaN or infinity.
            self._generated[adapter, is_input] = json_data(
                [*roots.values(), definitions.get("$defs", {})], Style.FASTAPI
            )
        schema, named = self._generated[adapter, is_input]
        if field is not None:
            of_class = named[schema["$ref"].removeprefix(REFERENCES)] if "$ref" in schema else schema
            schema = of_class.get("properties", {}).get(field, {})

        def key_for(name: str) -> str:
            is_enum = "enum" in named[name]  # An enum has one schema for both requests and results.
            return key_of(name) + (INPUT if is_input and not is_enum else "")

        return adopt(self.schemas, named, schema, key_for)

    # --- schemas that rpcnet generates

    def _value(self, annotation: Any, written: Any, *, is_input: bool, may_have_serializer: bool) -> Schema:
        """Return the schema of a value, which is pydantic's if the annotation has a serializer.

        ``may_have_serializer`` is false for the fields of a pydantic class, whose serializers ``_field`` has handled.
        """
        # A serializer only affects results.
        adapter = customising_adapter(written) if may_have_serializer and not is_input else None
        if adapter is not None:
            return self._from_pydantic(adapter, is_input=False) | _notes(written)
        # The written annotation has more information, but `_type` can only use it if `describe` accepts it.
        try:
            describe(_without_unset(outermost(written)[0]))
        except Exception:  # noqa: BLE001 - its metadata cannot be hashed, or it has a type variable
            written = annotation
        return self._type(written, (), is_input=is_input)

    def _type(self, written: Any, aliases: tuple[Any, ...], *, is_input: bool) -> Schema:
        """Return the schema of a written annotation, with its constraints and descriptions.

        ``aliases`` are the type aliases that enclose it. Where an alias contains itself, any value is allowed.
        """
        if is_alias(written):
            if written in aliases:
                return {}
            aliases = (*aliases, written)
        kind, metadata = outermost(written)
        schema = self._bare_type(_without_unset(kind), aliases, is_input=is_input)
        return constrained(schema, metadata) | notes_of(metadata)

    def _bare_type(self, kind: Any, aliases: tuple[Any, ...], *, is_input: bool) -> Schema:
        """Return the schema of a type whose outermost metadata has been removed. Its arguments still have theirs."""
        described = describe(kind)  # For `list[int]`, the form is LIST, the type `list`, and the arguments `(int,)`.
        schema_of = functools.partial(self._type, aliases=aliases, is_input=is_input)
        if is_secret(described) and not is_input:
            return {"type": "string", "format": "password"}
        match described.form:
            case Form.CUSTOM:  # a class from `register_type`
                custom = CUSTOM_TYPES[described.type]
                if custom.message is not None:  # a protobuf message
                    return self._message(custom.message)
                # The class is described by the type that it is sent as, or by its separate form for JSON.
                return schema_of(root_of(described) if custom.json is None else custom.json.annotation)
            case Form.CLASS | Form.ENUM:
                return self._named(described, is_input=is_input and described.form is Form.CLASS)
            case Form.LITERAL:
                return choice_schema(map(sent_literal, described.arguments))
            case Form.UNION:
                members = union_members(kind)
                tags = union_tags(described.arguments)  # The names of the members that are sent with their name.
                names = [tags.get(strip(member)) for member in members]
                return union_schema(list(map(schema_of, members)), names, self._style, is_input=is_input)
            case Form.TUPLE:
                return tuple_schema(list(map(schema_of, described.arguments)))
            case Form.DICT:
                has_int_keys = describe(described.arguments[0]).type is int
                return dict_schema(schema_of(described.arguments[1]), has_int_keys=has_int_keys)
            case Form.LIST | Form.RUN | Form.SET:  # RUN is tuple[T, ...].
                unique = {"uniqueItems": True} if described.form is Form.SET else {}
                return {"type": "array", "items": schema_of(described.arguments[0]), **unique}
        formats = [_FORMATS[base.__name__] for base in getattr(kind, "__mro__", ()) if base.__name__ in _FORMATS]
        return scalar_schema(describe_type(kind), self._style) | ({"format": formats[0]} if formats else {})

    def _message(self, message: MessageType) -> Schema:
        """Return the schema of a protobuf message, and add the messages and enums inside it to ``schemas``."""
        new = message.json_schemas(reference, self._messages)
        keys: dict[str, str] = {}  # `adopt` fills this in. A key differs from the name if that name is taken.
        schema = adopt(self.schemas, new.named, new.root, key_of, keys)
        for name, key in keys.items():
            self._messages[new.descriptors[name]] = reference(key)
        return schema

    def _named(self, described: Annotation, *, is_input: bool) -> Schema:
        """Return a reference to the schema of a class or an enum, which is added to ``schemas`` on first use."""
        if (described, is_input) not in self._keys:
            wanted = key_of(described.class_name) + (INPUT if is_input else "")
            # Different classes may have the same name. They get the keys Item, Item-2, Item-3 and so on.
            keys = itertools.chain([wanted], (f"{wanted}-{number}" for number in itertools.count(2)))
            key = self._keys[described, is_input] = next(key for key in keys if key not in self.schemas)
            self.schemas[key] = {}  # a placeholder, for a class that contains itself
            schema = _enum(described.type) if described.form is Form.ENUM else self._class(described, is_input=is_input)
            doc = own_doc(described.type)
            self.schemas[key] = schema | ({"description": doc} if doc else {})
        return reference(self._keys[described, is_input])

    def _class(self, described: Annotation, *, is_input: bool) -> Schema:
        """Return the schema of a class with fields."""
        layout = layout_of(described, self._style)  # how the class and its fields appear in JSON
        is_fastapi = self._style is Style.FASTAPI
        is_root = is_root_model(described.type)  # Such a model has one field, `root`, and its JSON is that field alone.
        # Only pydantic knows the JSON that it writes for a customised class.
        if not is_input and (layout.is_customised or (is_root and layout.fields["root"].is_customised)):
            return self._from_pydantic(layout.adapter, is_input=False)

        # Describe the fields, under the keys that they have in the JSON.
        if is_input and is_fastapi:
            fields = {field.aliases[0] if field.aliases else name: field for name, field in layout.fields.items()}
        elif is_input:
            fields = dict(layout.fields)
        else:
            fields = {field.key: field for field in layout.fields.values() if not field.is_excluded}
        properties = {key: self._field(field, layout, is_input=is_input) for key, field in fields.items()}
        if is_root:
            return properties["root"]
        # A field with `exclude_if` may be missing from a result, depending on its value.
        required = [
            key for key, field in fields.items() if not field.field.is_optional and (is_input or not field.exclude_if)
        ]

        # Add the keys that are not fields: computed fields, msgspec's tag, and extra fields.
        if not is_input:
            for key in layout.computed.values():
                properties[key] = self._from_pydantic(layout.adapter, is_input=False, field=key)
                required.append(key)
        if is_fastapi and layout.tag is not None:
            tag_key, tag_value = layout.tag
            properties = {tag_key: choice_schema([tag_value])} | properties
            required = [tag_key, *required]
        if is_fastapi and layout.is_array:  # msgspec's `array_like`: the values in order, without their keys
            return tuple_schema(list(properties.values())) | {"minItems": len(required)}
        schema = object_schema(properties, required, is_input=is_input)
        if (extra := extra_of(described)) is not None:
            extra_schema = self._value(extra, written_extra(described), is_input=is_input, may_have_serializer=True)
            schema["additionalProperties"] = extra_schema or True  # An empty schema allows anything, as True does.
        return schema

    def _field(self, field: JsonField, layout: Layout, *, is_input: bool) -> Schema:
        """Return the schema of a field of a class, with its default if that may be shown.

        ``field`` describes the field in JSON, and ``field.field`` is the codec's description of the same field.
        ``layout.adapter`` is None unless the class is one of pydantic's.
        """
        annotation = field.field.annotation
        only_pydantic_converts = field.field.delegate is not None  # rpcnet has no converter for the field's type.
        if only_pydantic_converts or (field.is_customised and not is_input):
            schema = self._from_pydantic(layout.adapter, is_input=is_input, field=field.key)
        elif field.field.declared is not None:
            # The field is sent as a narrower type than the class declares, such as `str` for `str | Callable`. Describe
            # the type that is sent, but keep the description and the examples from the source.
            schema = self._type(annotation, (), is_input=is_input) | _notes(field.written)
        else:  # an ordinary field
            is_pydantic_class = layout.adapter is not None
            schema = self._value(
                annotation, field.written, is_input=is_input, may_have_serializer=not is_pydantic_class
            )
        # A serializer of the field, or of the whole class (`layout`), may hide the value, and so the default.
        is_hidden = field.is_excluded or field.is_customised or layout.is_customised or field.exclude_if is not None
        return schema if is_hidden else schema | self._default(field.default, annotation, field.written)


def _notes(written: Any) -> Schema:
    """Return the description, the examples and similar keywords from the outermost metadata of an annotation."""
    _, metadata = outermost(written)
    return notes_of(metadata)


def _enum(cls: type[enum.Enum]) -> Schema:
    values = {name: member.value for name, member in cls.__members__.items()}
    return flag_schema(values) if issubclass(cls, enum.Flag) else choice_schema(values.values())


def _without_unset(kind: Any) -> Any:
    """Remove msgspec's ``UnsetType`` from a union."""
    members = typing.get_args(kind) if typing.get_origin(kind) in (typing.Union, types.UnionType) else ()
    others = tuple(member for member in members if getattr(member, "__name__", "") != "UnsetType")
    return kind if len(others) == len(members) else typing.Union[others]  # noqa: UP007 - computed


def _allows_none(annotation: Any) -> bool:
    described = describe(annotation)
    return described.form is Form.ANY or type(None) in (described.type, *described.arguments)


def _has_bytes(annotation: Any, written: Any) -> bool:
    """Return whether pydantic converts an annotation that contains bytes. Unlike rpcnet, it does not use base64."""
    return any(part.type is bytes for part in parts(annotation)) and whole_adapter(annotation, written) is not None


def _without_hidden_defaults(schema: Mapping[str, Any], json_schema: Schema) -> Schema:
    """Remove the defaults from the JSON Schema of a class if it has a serializer, which may hide any field.

    ``schema`` is pydantic's core schema of the class.
    """
    if "serialization" in schema:
        for part in (json_schema, *json_schema.get("properties", {}).values()):
            part.pop("default", None)
    return json_schema


@functools.cache
def _generator() -> type:
    """Return a subclass of pydantic's generator of JSON Schemas that follows the rules of this file.

    pydantic calls its methods with parts of the *core schema*, which is pydantic's internal description of a type. The
    class is defined in a function because pydantic is optional.
    """
    base: Any = importlib.import_module("pydantic.json_schema").GenerateJsonSchema

    class Generator(base):  # type: ignore[misc]
        def generate_definitions(self, inputs: Any) -> Any:
            _, _, core_schema = inputs[0]  # `_from_pydantic` asks for only one schema.
            self._schema = CoreSchema(core_schema)  # The methods below ask it what a part hides.
            return super().generate_definitions(inputs)

        def field_title_should_be_set(self, _: Any) -> bool:
            return False  # Generators of clients name types after titles, and would give different types one name.

        def emit_warning(self, *_: Any) -> None:
            pass  # pydantic only warns that it has left out a default or a discriminator.

        def handle_invalid_for_json_schema(self, *_: Any) -> Schema:
            return {}  # A type that pydantic cannot describe allows anything.

        def enum_schema(self, schema: Mapping[str, Any]) -> Schema:
            is_flag = issubclass(schema["cls"], enum.Flag)  # pydantic would allow no combinations of flags.
            return _enum(schema["cls"]) if is_flag else super().enum_schema(schema)

        def default_schema(self, schema: Mapping[str, Any]) -> Schema:
            json_schema: Schema = super().default_schema(schema)
            # pydantic writes a default according to the class of the value, and ignores the annotation. For
            # `password: SecretStr = "hunter2"`, the default is a plain str, so the schema would show it unmasked.
            if json_schema.get("default") not in (None, [], {}) and self._schema.may_hide(schema["schema"]):
                del json_schema["default"]
            return json_schema

        def model_schema(self, schema: Mapping[str, Any]) -> Schema:
            return _without_hidden_defaults(schema, super().model_schema(schema))

        def dataclass_schema(self, schema: Mapping[str, Any]) -> Schema:
            return _without_hidden_defaults(schema, super().dataclass_schema(schema))

        def model_field_schema(self, schema: Mapping[str, Any]) -> Schema:
            # Describe a field, without its default if the field is excluded from JSON or has a serializer.
            json_schema: Schema = self.generate_inner(schema["schema"])
            default = json_schema.get("default")
            is_hidden = schema.get("serialization_exclude") or schema.get("serialization_exclude_if")
            if is_hidden or (isinstance(default, float) and not math.isfinite(default)):  # JSON has no such floats.
                json_schema.pop("default", None)
            # Only serializers matter here, so `{}` replaces the settings of the class. With the real settings,
            # `is_customised` would also report a changed format of dates, which hides nothing.
            elif "default" in json_schema and self._schema.is_customised(schema["schema"], {}):
                del json_schema["default"]
            return json_schema

        dataclass_field_schema = typed_dict_field_schema = model_field_schema

    return Generator
