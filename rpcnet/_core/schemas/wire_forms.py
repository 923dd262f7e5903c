"""Says how the types in the description of a method look on the wire, for comparing two contracts.

Two different types can be compatible because they are sent alike, such as an enum of strings and ``str``. So this file
answers two questions about a ``TypeSchema``: which CBOR items are written for it, and which items does it accept?

A ``TypeSchema`` has the name of a type (``type``, and more precisely ``exact_type``) and its component types
(``items``): the members of a union, the element of a list, or the key and the value of a dict.

The rules of this file:

* Each CBOR item has a *kind*: none, bool, int, float, text, bytes, list, map or array. A union reads an item with the
  member of that kind. An int is read as a float if no member is an int.
* A *finite* type, such as a literal, is represented by the list of its values. Any other type has a single kind.
* A union member that is sent with its name (its *tag*) is treated as a tuple of that name and the value.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import msgspec

from rpcnet._core.codec.scalars import has_unknown_bits
from rpcnet._types.arrays import show_shape

from .scalar_types import SCALARS
from .schema import MethodSchema, NamedSchema, TypeSchema, every_type, literal_value

KINDS = {
    **{name: scalar.kind for name, scalar in SCALARS.items()},
    "array": "array",
    **dict.fromkeys(("list", "set", "tuple"), "list"),
    **dict.fromkeys(("dict", "class"), "map"),
}
"""The kind of CBOR item for each type, by its ``exact_type``. Literals, enums and unions have no fixed kind."""
VALUE_KINDS = {type(None): "none", bool: "bool", int: "int", float: "float", str: "text", bytes: "bytes"}
"""The kind of CBOR item for a single value, by its Python type."""


class Side(msgspec.Struct, frozen=True, eq=False):
    """The client or the server. It answers questions about the types in that side's description of a method."""

    who: str
    """``client`` or ``server``, for messages."""
    method: MethodSchema

    def named(self, schema: TypeSchema) -> NamedSchema:
        """Return the definition of a class or an enum."""
        return self.method.definitions[schema.name]

    def is_flag(self, schema: TypeSchema) -> bool:
        """Return whether a type is an enum whose values can be combined."""
        return schema.type == "enum" and self.named(schema).kind == "flag"

    def finite(self, schema: TypeSchema) -> tuple[Any, ...] | None:
        """Return all values of a type as they are sent; None if they cannot be listed."""
        match schema.type:
            case "none":
                return (None,)
            case "bool":
                return (False, True)
            case "literal":
                return tuple(map(literal_value, schema.values))
            case "enum" if not self.is_flag(schema):
                return tuple(self.named(schema).values.values())
        return None

    def kinds(self, schema: TypeSchema) -> list[str]:
        """Return the kinds of CBOR items that represent values of a type."""
        values = self.finite(schema)
        if values is not None:
            return [VALUE_KINDS[type(value)] for value in values]
        return ["int" if self.is_flag(schema) else KINDS[schema.exact_type]]

    def readers(self, schema: TypeSchema, kind: str) -> list[TypeSchema]:
        """Return the members of a union, or else the type itself, if they can read a CBOR item of this kind."""
        options = alternatives(schema)
        chosen = [option for option in options if kind in self.kinds(option)]
        if not chosen and kind == "int":
            return [option for option in options if option.type == "float"]
        return chosen

    def takes(self, schema: TypeSchema, value: Any) -> bool:
        """Return whether a type accepts a scalar value."""
        readers = self.readers(schema, VALUE_KINDS[type(value)])
        return schema.type == "any" or any(self._takes(reader, value) for reader in readers)

    def _takes(self, schema: TypeSchema, value: Any) -> bool:
        """Return whether a type that is no union accepts a value, which is known to be the right kind of CBOR item."""
        values = self.finite(schema)
        if values is not None:
            # The types are compared too, because `True == 1` in Python, but not on the wire.
            return any(type(value) is type(allowed) and value == allowed for allowed in values)
        if self.is_flag(schema):
            return _flag_takes(self.named(schema), value)
        # Some scalars are parsed from what is sent, and may refuse it. For example, not every text is a valid date.
        parse = SCALARS[schema.exact_type].parse
        if parse is None:
            return True
        try:
            parse(value)
        except ValueError, ArithmeticError:
            return False
        return True

    def has_messages(self, schema: TypeSchema) -> bool:
        """Return whether values of a type may contain protobuf messages, directly or in nested classes."""
        waiting = [schema]
        seen: dict[str, None] = {}
        while waiting:
            part = waiting.pop()
            if part.message:  # the name of a protobuf message, which is sent as bytes
                return True
            waiting += part.items
            if part.type == "class" and part.name not in seen:
                seen[part.name] = None
                named = self.named(part)
                waiting += [field.type for field in named.fields]
                waiting += filter(None, [named.extra])  # the type of undeclared fields, if the class keeps them
        return False

    def reads_other_keys(self) -> bool:
        """Return whether this side reads dicts with keys other than text and bytes.

        A codec only accepts such keys if some type of its method needs them; see ``codec/method_codec.py``.
        """
        return any(
            schema.type == "any" or (schema.type == "dict" and schema.items[0].type not in ("str", "bytes"))
            for schema in every_type(self.method)
        )

    def has_other_keys(self, schema: TypeSchema, classes: Mapping[str, None]) -> bool:
        """Return whether values of a type may contain dicts with keys other than text and bytes.

        Args:
            schema: the type.
            classes: the names of the classes that contain such dicts, from :meth:`classes_with_other_keys`.
        """
        return any(
            (part.type == "class" and part.name in classes)
            or (part.type == "dict" and not {"text", "bytes"}.issuperset(self.kinds(part.items[0])))
            for part in flatten(schema)
        )

    def classes_with_other_keys(self) -> Mapping[str, None]:
        """Return the names of the classes whose values may contain dicts with keys other than text and bytes.

        Such a dict may be in the class's own fields, or in nested classes.
        """
        # First find the classes that have such a dict in their own fields.
        holders: dict[str, list[str]] = {}  # for each class, the classes that have it in a field
        waiting: list[str] = []
        for name, named in self.method.definitions.items():
            for field in named.fields:
                if self.has_other_keys(field.type, {}):
                    waiting.append(name)
                for inner in flatten(field.type):
                    if inner.type == "class":
                        holders.setdefault(inner.name, []).append(name)
        # Then add every class that holds one of them.
        names: dict[str, None] = {}
        while waiting:
            name = waiting.pop()
            if name not in names:
                names[name] = None
                waiting += holders.get(name, ())
        return names


def flatten(schema: TypeSchema) -> Iterator[TypeSchema]:
    """Yield a type and all its component types, without the fields of classes."""
    waiting = [schema]
    while waiting:
        part = waiting.pop()
        yield part
        waiting += part.items


def alternatives(schema: TypeSchema) -> Sequence[TypeSchema]:
    """Return the members of a union, or else the type itself. A member with a tag becomes a tuple of tag and value."""
    if schema.type != "union":
        return (schema,)
    if not schema.tags:
        return schema.items
    return [
        TypeSchema("tuple", items=(TypeSchema("literal", values=(tag,)), member)) if tag else member
        for tag, member in zip(schema.tags, schema.items, strict=True)
    ]


def tag_of(schema: TypeSchema) -> str | None:
    """Return the tag in a tuple of tag and value, as :func:`alternatives` creates them; None for any other type."""
    if schema.type == "tuple" and len(schema.items) == 2 and len(schema.items[0].values) == 1:
        tag = schema.items[0].values[0]
        return tag if isinstance(tag, str) else None
    return None


def mask_of(flag: NamedSchema) -> int:
    """Return the bits that a flag defines."""
    mask = 0
    for value in flag.values.values():
        mask |= value if isinstance(value, int) else 0
    return mask


def _flag_takes(flag: NamedSchema, value: int) -> bool:
    """Return whether a flag accepts a number: the flag is open to any number, or defines all bits of this number."""
    return flag.open or not has_unknown_bits(value, mask_of(flag))


def show(schema: TypeSchema, *, as_sent: bool = False) -> str:
    """Return a type as a Python annotation; with ``as_sent``, also say which values are sent with their names."""
    items = [show(item, as_sent=as_sent) for item in schema.items]
    match schema.exact_type:
        case "union":
            return " | ".join(items) + (", each with its name" if as_sent and schema.tags else "")
        case "tuple" if as_sent and tag_of(schema) is not None:
            return f"{items[1]} with its name"
        case "tuple" if not items:
            return "tuple" if as_sent else "tuple[()]"
        case "literal":
            return f"Literal[{', '.join(repr(literal_value(value)) for value in schema.values)}]"
        case "class" | "enum":
            return schema.name
        case "array":
            return _show_array(schema)
        case "bytes" if schema.message:
            return schema.message
        case word if word in SCALARS:
            return SCALARS[word].python_name
    return f"{schema.type}[{', '.join(items)}]"


def _show_array(schema: TypeSchema) -> str:
    details = [" | ".join(schema.elements)] if schema.elements else []
    if schema.shape is not None:
        details.append(show_shape(schema.shape))
    return f"array[{', '.join(details)}]" if details else "array"
