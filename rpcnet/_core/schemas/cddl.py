"""Writes the description of a service as CDDL (RFC 8610), the schema language of CBOR.

The text is for people, and for programs in other languages. In CDDL, a *rule* defines a name, as in ``id = tstr``.

The rules of this file:

* The text describes exactly what is on the wire. Arguments are an array, from whose end optional ones may be missing;
  classes are maps keyed by field name; sets are arrays; dates and decimals are text.
* Each method has a rule for its arguments, its result, the items of a request stream, and each error.
* Arrays of numbers are typed arrays (RFC 8746). Each kind of array has a rule for its elements, and one for its shapes.
* Maps may contain fields that the class does not know, because the reader ignores them.
* Names in CDDL must be ASCII, and must differ from CDDL's predefined names. If a name is taken, a number is appended.
"""

from __future__ import annotations

import json
import math
import string
from collections.abc import Iterator, Mapping
from typing import Any

from rpcnet._core.codec.typed_arrays import tags_of
from rpcnet._types.arrays import ALL_ELEMENTS

from .scalar_types import SCALARS
from .schema import (
    FieldSchema,
    MethodSchema,
    NamedSchema,
    TypeSchema,
    literal_value,
    read_description,
)
from .wire_forms import mask_of

_LETTERS = frozenset(string.ascii_letters + string.digits + "_")

_PRELUDE = (
    *("any", "uint", "nint", "int", "bstr", "bytes", "tstr", "text", "tdate", "time", "number", "biguint", "bignint"),
    *("bigint", "integer", "unsigned", "decfrac", "bigfloat", "eb64url", "eb64legacy", "eb16", "uri", "b64url"),
    *("b64legacy", "regexp", "float16", "float32", "float64", "float", "false", "true", "bool", "nil", "null"),
    "undefined",
)
"""The names that CDDL predefines, as far as Python code could use them."""

_OWN = {
    **{scalar.cddl: scalar.cddl_rule for scalar in SCALARS.values() if scalar.cddl_rule},
    "plain-key": "null / bool / integer / float / tstr / bstr",
}
"""The rules that rpcnet defines for scalar types. Each is written only if it is used."""


def to_cddl(description: Mapping[str, Any]) -> str:
    """Return the schema of a service as CDDL.

    Args:
        description: the result of ``describe_service``.

    Raises:
        ValueError: it is not the description of a service.
    """
    methods = description.get("methods")
    schemas = [read_description(method) for method in methods.values()] if isinstance(methods, Mapping) else []
    if not schemas:
        raise ValueError("not the description of a service: it has no methods")
    writer = _Writer()
    # Writing the methods collects the rules that they refer to, so this must be complete before `rest` is called.
    rules = [rule for method in schemas for rule in writer.method(method)]
    head = f"; service {_comment(description.get('name'))}, version {_comment(description.get('version'))}"
    return "\n".join([head, *rules, *writer.rest()]) + "\n"


def _comment(value: object) -> str:
    """Return a value as text for a comment, without characters that could end the line."""
    return "".join(letter if letter.isprintable() else "?" for letter in str(value))


class _Writer:
    """Writes the rules of one service; a class that several methods use is written once."""

    def __init__(self) -> None:
        self._taken = dict.fromkeys((*_PRELUDE, *_OWN))
        """The names of rules that are in use."""
        self._names: dict[str, str] = {}
        """The name of the rule for each class, enum, array and message, by a text that identifies its meaning."""
        self._named: list[str] = []
        """The text of these rules."""
        self._own: dict[str, None] = {}
        """The rules from ``_OWN`` that are needed."""

    def method(self, method: MethodSchema) -> Iterator[str]:
        """Yield the rules for the arguments, the items, the result and the errors of a method."""
        types = _MethodTypes(self, method)
        name = self.fresh(method.full_name)
        idempotence = f", {'idempotent' if method.idempotent else 'not idempotent'}"
        yield f"\n; {_comment(method.full_name)}, {_comment(method.shape)}{idempotence}"
        yield f"{name}.arguments = {types.arguments()}"
        if method.requests is not None:
            yield f"{name}.item = {types.of(method.requests)}"
        yield f"{name}.result = {types.of(method.result)}"
        for error, described in method.errors.items():
            yield f"{name}.error.{_identifier(error)} = {types.record(described.fields)}"

    def fresh(self, wanted: str) -> str:
        """Return an unused name, based on the wanted one."""
        base = name = ".".join(map(_identifier, wanted.split(".")))
        number = 2
        while name in self._taken:
            name = f"{base}_{number}"
            number += 1
        self._taken[name] = None
        return name

    def named(self, method: MethodSchema, name: str) -> str:
        """Return the name of the rule for a class or an enum, and write the rule if it is new."""
        meaning = _meaning(method, name)
        if meaning not in self._names:
            # The name is recorded before the rule is written, so that a class that contains itself finds it.
            self._names[meaning] = rule = self.fresh(name)
            place = len(self._named)
            self._named.append("")  # Reserve the place, so that the rule precedes the rules that it refers to.
            self._named[place] = f"{rule} = {_MethodTypes(self, method).definition(method.definitions[name])}"
        return self._names[meaning]

    def array(self, schema: TypeSchema) -> str:
        """Return the name of the rule for an array, and write the rule if it is new."""
        meaning = repr((schema.elements, schema.shape))
        if meaning not in self._names:
            only_dtype = schema.elements[0] if len(schema.elements) == 1 else ""
            self._names[meaning] = rule = self.fresh(f"{only_dtype}_array" if only_dtype else "array")
            elements = " / ".join(dict.fromkeys(map(_elements, schema.elements or ALL_ELEMENTS)))
            if schema.shape is not None and len(schema.shape) == 1:  # A vector is sent as its elements alone.
                self._named.append(f"{rule} = {elements}")
            else:
                # Any other array is a pair of its sizes and its elements, with the CBOR tag 40 for row-major order or
                # 1040 for column-major order. Without a declared shape, the array may also be a vector.
                pair = f"[[{_sizes(schema.shape)}], {rule}.elements]"
                or_vector = f"{rule}.elements / " if schema.shape is None else ""
                self._named.append(f"{rule} = {or_vector}#6.40({pair}) / #6.1040({pair})")
                self._named.append(f"{rule}.elements = {elements}")
        return self._names[meaning]

    def message(self, full_name: str) -> str:
        """Return the name of the rule for a protobuf message, and write the rule if it is new."""
        meaning = f"message {full_name}"
        if meaning not in self._names:
            self._names[meaning] = self.fresh(full_name)
            self._named.append(f"{self._names[meaning]} = bstr  ; a serialized protobuf message")
        return self._names[meaning]

    def word(self, kind: str) -> str:
        """Return the name in CDDL of a scalar type, and record the rules that it needs."""
        word = SCALARS[kind].cddl
        if word in _OWN:
            self._own[word] = None
            if word == "plain":  # This is the rule for `Any`, which refers to the rule for the keys of its maps.
                self._own["plain-key"] = None
        return word

    def rest(self) -> Iterator[str]:
        """Yield the rules that the methods refer to."""
        yield from (f"\n{rule}" for rule in self._named)
        yield from (f"\n{word} = {_OWN[word]}" for word in self._own)


class _MethodTypes:
    """Writes the types of one method as CDDL expressions."""

    def __init__(self, writer: _Writer, method: MethodSchema) -> None:
        self._writer = writer
        self._method = method

    def arguments(self) -> str:
        """Return the array of the arguments, with one alternative for each number of optional ones that may be sent."""
        parameters = self._method.parameters
        entries = [f"{_identifier(parameter.name)}: {self.of(parameter.type)}" for parameter in parameters]
        # The shortest array ends with the last required parameter.
        least = max((number for number, parameter in enumerate(parameters, 1) if parameter.required), default=0)
        return "\n  / ".join(f"[{', '.join(entries[:count])}]" for count in range(least, len(entries) + 1))

    def record(self, fields: tuple[FieldSchema, ...]) -> str:
        """Return the map for the fields of a class or an error. ``?`` marks an optional field."""
        entries = [
            f"  {'' if field.required else '? '}{json.dumps(field.name, ensure_ascii=False)}: {self.of(field.type)},\n"
            for field in fields
        ]
        return f"{{\n{''.join(entries)}  * tstr => any,\n}}"

    def definition(self, named: NamedSchema) -> str:
        """Return the expression for a class, an enum or a flag."""
        if named.kind == "class":
            return self.record(named.fields)
        if named.kind == "enum":
            return " / ".join(map(_value, dict.fromkeys(named.values.values())))
        largest = (1 << mask_of(named).bit_length()) - 1  # the value with all bits up to the flag's highest one
        return "integer" if named.open or not 0 < largest < 1 << 64 else f"0..{largest}"

    def of(self, schema: TypeSchema) -> str:
        """Return a type as an expression."""
        items = list(map(self.of, schema.items))
        match schema.type:
            case "class" | "enum":
                return self._writer.named(self._method, schema.name)
            case "literal":
                return " / ".join(_value(literal_value(value)) for value in schema.values)
            case "list" | "set":
                return f"[* {items[0]}]"
            case "tuple":
                return f"[{', '.join(items)}]"
            case "dict":
                key = f"({items[0]})" if "/" in items[0] else items[0]
                return f"{{* {key} => {items[1]}}}"
            case "union" if schema.tags:
                pairs = zip(schema.tags, items, strict=True)
                return " / ".join(f"[{_value(tag)}, {item}]" if tag else item for tag, item in pairs)
            case "union":
                return " / ".join(items)
            case "bytes" if schema.message:
                return self._writer.message(schema.message)
            case _ if schema.exact_type == "array":
                return self._writer.array(schema)
        return self._writer.word(schema.exact_type)


def _sizes(shape: tuple[int | None, ...] | None) -> str:
    """Return the entries of the CDDL array that holds the sizes of an array's dimensions."""
    if shape is None:
        return "* uint"
    return ", ".join("uint" if size is None else str(size) for size in shape)


def _elements(name: str) -> str:
    """Return the expression for the elements of an array with the dtype ``name``."""
    numbers = " / ".join(f"#6.{tag}(bstr)" for tag in tags_of(name))
    if name.startswith(("uint", "int", "float")):
        return numbers
    # RFC 8746 has no tags for other dtypes, so tag 27 adds the name. If that has a unit or a length, it may vary.
    has_unit = name in ("datetime64", "timedelta64", "str", "bytes")
    return f"#6.27([{'tstr' if has_unit else _value(name)}, {numbers}])"


def _meaning(method: MethodSchema, name: str) -> str:
    """Return a string that is equal for two definitions if they, and everything that they refer to, are equal.

    Each method has its own table of definitions. So a name alone does not show whether two methods mean the same class.
    """
    reached: dict[str, str] = {}
    waiting = [name]
    while waiting:
        current = waiting.pop()
        if current in reached:
            continue
        definition = method.definitions[current]
        reached[current] = repr(definition)
        types = [field.type for field in definition.fields]
        while types:
            schema = types.pop()
            types += schema.items
            if schema.name:
                waiting.append(schema.name)
    return repr((name, reached))


def _identifier(name: str) -> str:
    """Return a name that CDDL allows. Other characters are replaced by their code points, as in ``u00e9``."""
    plain = "".join(letter if letter in _LETTERS else f"u{ord(letter):04x}" for letter in name)
    return plain if plain and not plain[0].isdigit() else f"_{plain}"


def _value(value: Any) -> str:
    """Return the expression for one value of a literal or an enum, or its type if CDDL cannot express the value."""
    match value:
        case str():
            return json.dumps(value, ensure_ascii=False)
        case bytes():
            return f"h'{value.hex()}'"
        case float():
            return repr(value) if math.isfinite(value) else "float"
        case None:
            return "null"
        case bool():
            return "true" if value else "false"
    return str(value) if abs(value) < 1 << 63 else "integer"
