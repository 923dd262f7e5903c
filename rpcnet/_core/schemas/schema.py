"""Describes the parameters, results and errors of a method as plain data that can be printed, sent and compared.

Such a *description* lets a client check that its contract is compatible with a server's, and lets a gateway call a
method without having its classes. In the code, it is a :class:`MethodSchema`, with a :class:`TypeSchema` for each type.

The rules of this file:

* A description contains everything that affects the wire format and nothing else: no docstrings, no modules, and no
  distinction between types with the same encoding, such as list and Sequence.
* Classes and enums are listed by name under ``definitions``, and types refer to them, so a class may contain itself. If
  two classes have the same name, the later one gets a number, consistently in all methods of a service.
* The description of each method is self-contained, with its own definitions, even inside the description of a service.
* Where an alias contains itself, the repetition is described as ``any``. The codec still checks its values.
* A peer of the last release must be able to read a description, and it rejects unknown types but ignores unknown keys.
  So a newer type is described as ``str`` with a ``format``, and a protobuf message as ``bytes`` with a ``message``.
* The same classes are used to write and to read descriptions. A description may come from a peer, so an invalid one is
  rejected with the place of the error.
"""

from __future__ import annotations

import enum
import functools
import json
import math
from collections.abc import Iterator, Mapping
from typing import Any, Literal

import attrs
import msgspec

from rpcnet._core.codec.conversion import Conversions
from rpcnet._core.codec.scalars import Conversion, Mismatch, is_closed_flag
from rpcnet._services.keys import KeyRule
from rpcnet._types.annotations import (
    class_fields,
    describe,
    extra_of,
    fields_of,
    is_secret,
    parts,
    root_of,
    shared_types,
    union_tags,
    wire_types,
)
from rpcnet._types.arrays import ALL_ELEMENTS, ArrayType
from rpcnet._types.custom_types import CUSTOM_TYPES
from rpcnet._types.fields import Field
from rpcnet._types.forms import Form
from rpcnet._types.levels import LEAF_TYPES, Annotation, sent_literal
from rpcnet._types.pydantic_kinds import is_root_model
from rpcnet.services import MethodDefinition, Parameter, Requirement, ServiceDefinition

from .scalar_types import SCALARS

_MAX_DEPTH = 64
_MAX_PLACE = 120
"""How many characters of an invalid description an error message shows."""
_PARTS = {"list": 1, "set": 1, "dict": 2}
"""How many ``items`` each kind of container has. Tuples and unions have any number, and other types have none."""
_FORMATS = (*(name for name, scalar in SCALARS.items() if scalar.is_format), "array")
"""Types that are described as ``str`` with this format."""
_COMPOUNDS = ("literal", "enum", "class", "list", "set", "tuple", "dict", "union")
_TYPES = (*(name for name in SCALARS if name not in _FORMATS), *_COMPOUNDS)


class _Absent(enum.Enum):
    ABSENT = "absent"


ABSENT = _Absent.ABSENT
"""Marks a missing default, or one that plain data cannot express."""


@attrs.frozen
class TypeSchema:
    """A type, described by one word and its details."""

    type: str
    """The word for the type, such as ``int``, ``list``, ``class`` or ``union``; see ``_TYPES``."""
    name: str = ""
    """For enums and classes: the name in the definitions."""
    items: tuple[TypeSchema, ...] = ()
    """The component types.

    They are the element type of a list or a set, the type of each element of a tuple, the key and value types of a
    dict, or the members of a union.
    """
    tags: tuple[str, ...] = ()
    """For unions whose members CBOR cannot distinguish: the name that is sent with each member.

    The name of the member None is empty, because None is sent without a name.
    """
    values: tuple[Any, ...] = ()
    """For literals: the allowed values, with bytes as ``{"bytes": "6162"}`` and floats as ``{"float": "1.5"}``."""
    format: str = ""
    """For ``str``: ``time`` or ``timedelta`` if the text has that format; unknown formats are ignored.

    For ``str`` also ``array``, which is an array of numbers and not text. Nodes that do not know this format must not
    call the method.
    For unions: ``overlapping`` if a dict or a list may fit several members. The first member that fits is then chosen.
    For classes: a name such as ``pandas.DataFrame``, which says which library's objects the class encodes.
    """
    elements: tuple[str, ...] = ()
    """For arrays: the accepted types of elements, such as ``float32``; empty if all are."""
    shape: tuple[int | None, ...] | None = None
    """For arrays: the size of each dimension, None for any size; None if the dimensions are not specified."""
    secret: bool = False
    """Whether error messages must not show values of this type. This is not part of the hash."""
    message: str = ""
    """For ``bytes`` that are a serialized protobuf message: its full name."""

    def __attrs_post_init__(self) -> None:
        """Reject incomplete or contradictory descriptions."""
        if self.type not in _TYPES:
            raise ValueError(f"no type is called {self.type!r:.60}")
        allowed_items = len(self.items) if self.type in ("tuple", "union") else _PARTS.get(self.type, 0)
        if len(self.items) != allowed_items:
            raise ValueError(f"{self.type} with {len(self.items)} items")
        if self.tags and len(self.tags) != len(self.items):
            raise ValueError(f"{len(self.items)} items with {len(self.tags)} tags")
        if self.message and self.type != "bytes":
            raise ValueError(f"{self.type} with the name of a message")
        for element in self.elements:
            if element not in ALL_ELEMENTS:
                raise ValueError(f"no element of arrays is called {element!r:.60}")

    @property
    def is_raw_bytes(self) -> bool:
        """Whether the application also sees the values as bytes, so that a stream of them is like a file."""
        return self.type == "bytes" and not self.message

    @property
    def exact_type(self) -> str:
        """The real type: the ``format`` of a ``str`` that stands for a newer type, and otherwise ``type``."""
        return self.format if self.type == "str" and self.format in _FORMATS else self.type


@attrs.frozen
class FieldSchema:
    """A parameter of a method, or a field of a class or of an error."""

    name: str
    type: TypeSchema
    required: bool
    """Whether the reader needs a value for it."""
    default: Any = ABSENT
    """The default value, as it would be sent; absent if JSON cannot express it."""
    may_be_absent: bool = False
    """Whether the sender may leave the field out. Other fields are always sent, even if they have defaults."""


@attrs.frozen
class NamedSchema:
    """A class or an enum."""

    kind: Literal["class", "enum", "flag"]
    """A flag is an enum whose values can be combined."""
    fields: tuple[FieldSchema, ...] = ()
    """For classes: the fields. The reader ignores other fields, unless it has ``extra``."""
    values: dict[str, int | str] = attrs.field(factory=dict)
    """For enums: the values by name; the values are sent."""
    open: bool = False
    """For flags: whether any number is accepted."""
    extra: TypeSchema | None = None
    """For classes that also keep undeclared fields: the type of those fields."""


@attrs.frozen
class ErrorSchema:
    """A declared error."""

    status: str
    fields: tuple[FieldSchema, ...] = ()


@attrs.frozen
class MethodSchema:
    """A method."""

    name: str
    service: str
    """The name of its service."""
    shape: str
    """``unary``, ``server streaming``, ``client streaming`` or ``bidirectional``."""
    idempotent: bool
    """Whether a call may be repeated."""
    parameters: tuple[FieldSchema, ...]
    """The parameters that are sent as arguments, in order."""
    result: TypeSchema
    """The type of the result, or of one item if the result is a stream."""
    requests: TypeSchema | None = None
    """The type of one item in the request stream."""
    requests_name: str = ""
    """The name of the parameter for the request stream."""
    requests_index: int | None = None
    """The position of that parameter among the arguments."""
    errors: dict[str, ErrorSchema] = attrs.field(factory=dict)
    """The declared errors by name."""
    definitions: dict[str, NamedSchema] = attrs.field(factory=dict)
    """The classes and enums by name."""
    key: KeyRule | None = None
    """Which argument is the routing key. This is not part of the hash, because it only affects where calls go."""

    @property
    def full_name(self) -> str:
        """The name that callers use, ``"service.method"``."""
        return f"{self.service}.{self.name}"


def describe_method(definition: MethodDefinition) -> dict[str, Any]:
    """Describe a method as JSON-compatible data; see :class:`MethodSchema`."""
    described: dict[str, Any] = _plain(_Describer(_Shared()).method(definition))
    return described


def method_schemas(definition: ServiceDefinition) -> dict[str, MethodSchema]:
    """Describe the methods of a service, by name."""
    shared = _Shared()
    return {name: _Describer(shared).method(method) for name, method in definition.methods.items()}


def describe_service(definition: ServiceDefinition) -> dict[str, Any]:
    """Describe a service as plain data: its name, its version and its methods by name."""
    methods = _plain(method_schemas(definition))
    return {"name": definition.name, "version": definition.version, "methods": methods}


def class_names(definition: ServiceDefinition) -> dict[Annotation, str]:
    """Return the name that the description of a service has for each class and enum."""
    shared = _Shared()
    for method in definition.methods.values():
        _Describer(shared).method(method)
    return shared.names


def method_with_names(definition: MethodDefinition) -> tuple[MethodSchema, dict[Annotation, str]]:
    """Describe a method, and return the name that this description has for each class and enum."""
    shared = _Shared()
    return _Describer(shared).method(definition), shared.names


def describe_type(annotation: Any) -> TypeSchema:
    """Describe an annotation, without the definitions of its classes and enums."""
    return _Describer(_Shared()).read(annotation)


def read_description(description: Mapping[str, Any]) -> MethodSchema:
    """Read the description of a method, which may be untrusted.

    Raises:
        ValueError: it is not a valid description; the message names the place.
    """
    try:
        method = _description_conversion().unpack(dict(description), None)
    except RecursionError as error:
        raise ValueError(f"not the description of a method: {error}") from None
    except Mismatch as mismatch:
        place = mismatch.path[:_MAX_PLACE] or "it"
        raise ValueError(f"not the description of a method: {place}: {mismatch.problem[:_MAX_PLACE]}") from None
    _check_names(method)
    return method  # type: ignore[no-any-return]


def _check_names(method: MethodSchema) -> None:
    """Check that each class and enum that a type names is defined as such, and that the literals are valid."""
    for inner in every_type(method):
        if inner.type in ("class", "enum"):
            named = method.definitions.get(inner.name)
            # A type "class" must name a class, and a type "enum" must name an enum or a flag.
            if named is None or (named.kind == "class") is not (inner.type == "class"):
                raise ValueError(f"not the description of a method: no {inner.type} is called {inner.name!r:.60}")
        for value in inner.values:
            literal_value(value)  # This raises for an invalid value.


@functools.cache
def _description_conversion() -> Conversion:
    # Only the finished conversion is cached, because threads must not share one that is still being compiled.
    return Conversions(_MAX_DEPTH).of(MethodSchema)


def every_type(method: MethodSchema) -> Iterator[TypeSchema]:
    """Yield every type in a description, including those in definitions and all component types."""
    fields = [*method.parameters]
    for error in method.errors.values():
        fields += error.fields
    for named in method.definitions.values():
        fields += named.fields
    waiting = [method.result, *(field.type for field in fields)]
    waiting += [named.extra for named in method.definitions.values() if named.extra is not None]
    if method.requests is not None:
        waiting.append(method.requests)
    while waiting:
        schema = waiting.pop()
        yield schema
        waiting += schema.items


def literal_value(value: Any) -> Any:
    """Return the value that an entry in a literal's description stands for.

    Raises:
        ValueError: the entry is not valid.
    """
    match value:
        case {"bytes": str() as text, **others} if not others:
            return bytes.fromhex(text)
        case {"float": str() as text, **others} if not others:
            return float(text)
        case None | bool() | int() | str():
            return value
    raise ValueError(f"not the value of a literal: {value!r:.60}")


def _literal(value: Any) -> Any:
    """Return the entry for a value in a literal's description. :func:`literal_value` is the inverse."""
    if isinstance(value, bytes):
        return {"bytes": value.hex()}
    return {"float": repr(value)} if isinstance(value, float) else value


def _plain(description: Any) -> Any:
    """Convert a description to plain data. Attributes that have their default values are left out."""
    if (fields := _defaults(type(description))) is not None:  # type: ignore[arg-type]
        return {name: _plain(value) for name, default in fields if (value := getattr(description, name)) != default}
    if isinstance(description, dict):
        return {name: _plain(value) for name, value in description.items()}
    return [_plain(value) for value in description] if isinstance(description, (list, tuple)) else description


@functools.cache
def _defaults(cls: type) -> list[tuple[str, Any]] | None:
    """Return the name and the default of each attribute of an attrs class; None for other classes."""
    return [(field.name, _omitted(field.default)) for field in attrs.fields(cls)] if attrs.has(cls) else None


def _omitted(default: Any) -> Any:
    """Return the value for which an attribute is left out. All factories in the classes above create dicts."""
    return {} if isinstance(default, attrs.Factory) else default  # type: ignore[arg-type]


class _Shared(msgspec.Struct, frozen=True):
    """What the methods of a service have in common."""

    names: dict[Annotation, str] = msgspec.field(default_factory=dict)
    """The unique name of each class and enum."""
    conversions: Conversions = msgspec.field(default_factory=lambda: Conversions(_MAX_DEPTH))
    """Packs defaults. A new one for each field would compile again, for minutes if classes refer to each other."""
    defined: dict[Annotation, tuple[NamedSchema, list[Annotation]]] = msgspec.field(default_factory=dict)
    """The classes and enums that have been described, each with the classes and enums that its fields mention."""


class _Describer:
    """Describes one method and collects the classes and enums that it uses."""

    def __init__(self, shared: _Shared) -> None:
        self._names = shared.names
        self._default = functools.partial(_default, shared.conversions)
        self._defined = shared.defined
        self._mentioned: list[Annotation] = []
        """The classes and enums that the fields of the class that is being defined have mentioned so far."""
        self._definitions: dict[str, NamedSchema] = {}
        """The classes and enums that this method uses, by name."""

    def method(self, definition: MethodDefinition) -> MethodSchema:
        parameters = tuple(map(self._parameter, definition.parameters))
        requests = None if definition.requests is None else self.read(definition.requests)
        result = self.read(definition.result)
        errors = {
            error.__name__: ErrorSchema(error.status.name, self._fields(class_fields(error)))
            for error in definition.raises
        }
        return MethodSchema(
            name=definition.name,
            service=definition.service_name,
            shape=definition.shape.value,
            idempotent=definition.idempotent,
            parameters=parameters,
            result=result,
            requests=requests,
            requests_name=definition.requests_name,
            requests_index=definition.requests_index,
            errors=errors,
            definitions=self._definitions,
            key=definition.key,
        )

    def read(self, annotation: Any, above: tuple[Annotation, ...] = ()) -> TypeSchema:
        """Describe an annotation. ``above`` has the enclosing types, to notice an alias that contains itself."""
        described = describe(annotation)
        members = map(describe, described.arguments) if described.form is Form.UNION else ()
        # In `type Json = int | list[Json] | None`, the inner `Json` repeats an enclosing type, and is described as
        # `any`. A union also counts as a repetition if one of its members is an enclosing type.
        if any(part in above for part in (described, *members)):
            return TypeSchema("any")
        read_part = functools.partial(self.read, above=(*above, described))
        match described.form:
            case Form.ANY:
                return TypeSchema("any")
            case Form.LEAF if described.type not in LEAF_TYPES:  # a class that is sent as text, such as a path
                return TypeSchema(wire_types(annotation)[0].__name__, secret=is_secret(described))
            case Form.PLAIN | Form.LEAF:
                word = "none" if described.type is type(None) else described.type.__name__.lower()
                return TypeSchema("str", format=word) if word in _FORMATS else TypeSchema(word)
            case Form.BUFFER:
                return TypeSchema("bytes")
            case Form.ARRAY:
                return _describe_array(described.arguments[0])
            case Form.CLASS | Form.CUSTOM if described.form is Form.CUSTOM or is_root_model(described.type):
                # Such a class is sent as another type, so it is described as that type.
                return _with_details(read_part(root_of(described)), described)
            case Form.ENUM | Form.CLASS:
                return TypeSchema(described.form.value, name=self._named(described))
            case Form.LITERAL:
                return TypeSchema("literal", values=tuple(map(_literal, map(sent_literal, described.arguments))))
            case Form.UNION:
                return _union(described, tuple(map(read_part, described.arguments)))
            case form:
                # What remains are the containers. A RUN is a tuple of any length, which is the same as a list.
                word = "list" if form is Form.RUN else form.value
                return TypeSchema(word, items=tuple(map(read_part, described.arguments)))

    def _named(self, described: Annotation) -> str:
        """Return the name of a class or an enum, and add it and everything that it mentions to the definitions.

        Each class is described only once for the whole service, and kept in ``_defined``. But each method needs its own
        ``_definitions``, with every class that it can reach. So ``_defined`` also keeps the classes that the fields of
        a class mention. For example, two methods use ``Order``, which has a field of the class ``Item``:

        1. The first method describes the fields of ``Order``. That calls this function for ``Item``, which adds
           ``Item`` to the method's definitions, and to ``_mentioned``. ``Order`` is stored with ``[Item]``.
        2. The second method finds ``Order`` in ``_defined``, and does not look at its fields. The stored list tells it
           to add ``Item`` to its definitions too.
        """
        if described not in self._names:
            self._names[described] = _unused_name(described.class_name, dict.fromkeys(self._names.values()))
        name = self._names[described]
        if name not in self._definitions:
            self._definitions[name] = NamedSchema("class")  # a placeholder, for a class that contains itself
            mentioned_by_outer = self._mentioned
            self._mentioned = []
            if described not in self._defined:  # step 1
                named = self._define(described)  # This fills `_mentioned`.
                self._defined[described] = named, self._mentioned.copy()
            self._definitions[name], mentioned = self._defined[described]
            for inner in mentioned:  # step 2; directly after step 1, these classes are in the definitions already
                self._named(inner)
            self._mentioned = mentioned_by_outer
        # Record the mention for the enclosing class, whose fields are being described.
        self._mentioned.append(described)
        return name

    def _define(self, described: Annotation) -> NamedSchema:
        """Describe the fields of a class, or the members of an enum."""
        cls = described.type
        if described.form is Form.CLASS:
            fields = self._fields(fields_of(described))
            extra = extra_of(described)
            return NamedSchema("class", fields=fields, extra=None if extra is None else self.read(extra))
        values = {name: member.value for name, member in cls.__members__.items()}
        if not issubclass(cls, enum.Flag):
            return NamedSchema("enum", values=values)
        return NamedSchema("flag", values=values, open=not is_closed_flag(cls))

    def _parameter(self, parameter: Parameter) -> FieldSchema:
        default = parameter.default
        default_value = ABSENT if default is Requirement.REQUIRED else self._default(parameter.annotation, default)
        return FieldSchema(parameter.name, self.read(parameter.annotation), parameter.is_required, default_value)

    def _field_default(self, field: Field) -> Any:
        """Return the default of a class's field, as it would be sent; ``ABSENT`` if it must not or cannot be shown."""
        # A field has a `delegate` if only pydantic can convert it. rpcnet then does not know its type, so the default
        # might be a secret. The default None reveals nothing.
        is_unknown = field.delegate is not None and field.default is not None
        return ABSENT if is_unknown else self._default(field.annotation, field.default)

    def _fields(self, fields: Mapping[str, Field]) -> tuple[FieldSchema, ...]:
        """Describe the fields of a class or of an error."""
        return tuple(
            FieldSchema(
                field.name,
                self.read(field.annotation),
                required=not field.is_optional,
                default=self._field_default(field),
                may_be_absent=field.may_be_absent,
            )
            for field in fields.values()
        )


def _unused_name(wanted: str, taken: Mapping[str, None]) -> str:
    """Return the first of the names ``Item``, ``Item_2``, ``Item_3`` and so on that is not taken."""
    name = wanted
    number = 1
    while name in taken:
        number += 1
        name = f"{wanted}_{number}"
    return name


def _with_details(sent_as: TypeSchema, described: Annotation) -> TypeSchema:
    """Return the description of a class, given the description of the type that it is sent as."""
    if described.form is not Form.CUSTOM:
        return sent_as
    custom = CUSTOM_TYPES[described.type]
    if custom.message is not None:
        return attrs.evolve(sent_as, message=custom.message.full_name)
    # A custom type with a JSON form of its own, such as a data frame, is identified by its name in its library.
    if custom.json is not None:
        return attrs.evolve(sent_as, format=custom.library_name)
    return attrs.evolve(sent_as, secret=True) if custom.is_secret else sent_as


def _union(described: Annotation, items: tuple[TypeSchema, ...]) -> TypeSchema:
    tags = union_tags(described.arguments)
    names = tuple(tags.get(member, "") for member in described.arguments) if tags else ()
    return TypeSchema(
        "union", items=items, tags=names, format="overlapping" if shared_types(described.arguments) else ""
    )


def _describe_array(array: ArrayType) -> TypeSchema:
    return TypeSchema("str", format="array", elements=array.elements, shape=array.shape)


def _default(conversions: Conversions, annotation: Any, default: Any) -> Any:
    """Return a default as it would be sent; ``ABSENT`` if there is none, it is secret, or JSON cannot express it."""
    if default is attrs.NOTHING or isinstance(default, attrs.Factory):  # type: ignore[arg-type]
        return ABSENT
    if default is not None and any(map(is_secret, parts(annotation))):
        return ABSENT
    if default is None and (described := describe(annotation)).form is Form.UNION and type(None) in described.arguments:
        return None  # This shortcut saves compiling the conversions of the other members.
    try:
        packed = conversions.of(annotation).pack(default)
    except Mismatch, RecursionError:
        return ABSENT
    # The round trip through JSON replaces subclasses of builtins by the builtins.
    return json.loads(json.dumps(packed)) if _is_json(packed) else ABSENT


def _is_json(value: Any) -> bool:
    match value:
        case None | bool() | int() | str():
            return True
        case float():
            return math.isfinite(value)
        case list() | tuple():
            return all(map(_is_json, value))
        case dict():
            return all(isinstance(key, str) and _is_json(inner) for key, inner in value.items())
    return False
