"""Converts between JSON and the values that are sent, using only the description of a method and not its classes.

A gateway and ``rpcnet call`` do not have the application's code. They get a ``MethodSchema`` from the node, in which a
``TypeSchema`` (called ``kind`` here) describes each type. :class:`Values` follows that description to turn the user's
JSON or text into the plain data that the codec sends, and to turn received data into JSON.

In a description, ``kind.type`` is a word such as ``"int"`` or ``"union"``, and ``kind.items`` has the types of the
elements or members. Newer types, such as arrays and durations, are described as a ``"str"`` with a ``kind.format``.
``kind.exact_type`` is that format for such types, and equals ``kind.type`` for all others.

These types have no counterpart in JSON, and are written as follows::

    bytes                                    base64
    dates, times, durations, Decimal, UUID   strings
    floats that are not finite               "NaN", "Infinity", "-Infinity"
    a class                                  an object
    a set, a tuple                           a list
    a key that is not a string               its JSON inside the key, as in {"7": ...}
    an array                                 nested lists; this needs numpy
    an enum                                  its value; input may also have its name, or "READ|WRITE" for a flag
    a protobuf message                       protobuf's canonical JSON; only a process with its class can convert it

The rules of this file:

* If the members of a union look alike on the wire, a value is sent with the name of its member (the *tag*), and is
  written as ``["Circle", {"radius": 1}]``. Input may omit the tag if only one member fits. If several fit, a person
  must usually add the tag. For a program, the member with the exact JSON type wins, so ``1`` does not become ``1.0``.
* ``2.0`` is accepted for an int.
* A command-line argument is read as JSON if that fits the type, and as plain text otherwise: ``7`` is a number or a
  string, whichever is expected.
* Outgoing values must match their type; errors name the path, the expected and the actual value. Incoming values are
  shown even if they do not fit: the node may be newer than its description.
* Where a secret is expected, errors only name the type of the value, and do not quote it.
* JSON may come from the web, so the time and memory for a conversion are proportional to its size.
"""

from __future__ import annotations

import base64
import collections
import contextlib
import copy
import datetime as dt
import decimal
import functools
import importlib
import json
import math
import operator
import re
import sys
import uuid
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from rpcnet._core.codec.collisions import MAX_COLLISIONS, Colliding, check_elements, check_keys
from rpcnet._core.codec.durations import duration_text, read_duration
from rpcnet._core.schemas.schema import MethodSchema, TypeSchema, every_type
from rpcnet._core.schemas.wire_forms import Side, show
from rpcnet._types.arrays import ELEMENTS, is_array, nested_lists, python_number
from rpcnet._types.fields import UNSET_KEY

from .invalid import InvalidInput
from .parsing import ARRAY_ADVICE, TooDeep, read_json
from .services import JsonClass

__all__ = ["InvalidInput", "Values", "is_large", "plain", "read_json"]


def plain(value: Any, *, keeps_floats: bool = True) -> Any:
    """Convert data to JSON data, without knowing its type.

    Floats that are not finite become text such as ``"NaN"``, or None if ``keeps_floats`` is false.
    """
    match value:
        case bytes() | bytearray() | memoryview():
            return base64.b64encode(bytes(value)).decode()
        case float() if not math.isfinite(value):
            return _NOT_FINITE.get(str(value), "NaN") if keeps_floats else None
        case None | int() | float() | str():
            return value
        case list() | tuple():
            return [plain(item, keeps_floats=keeps_floats) for item in value]
        case dict() | Mapping():
            return {_key_text(plain(key)): plain(item, keeps_floats=keeps_floats) for key, item in value.items()}
        case _:
            if (number := python_number(value)) is not value:
                return plain(number, keeps_floats=keeps_floats)
            return _plain_array(value, keeps_floats=keeps_floats) if is_array(value) else value


def _plain_array(value: Any, *, keeps_floats: bool) -> Any:
    """Convert an array to nested lists of JSON data."""
    with contextlib.suppress(AttributeError):  # An array.array has no dtype.
        if value.dtype.kind in "cmM":  # complex numbers, durations and dates
            value = value.astype(str)
        elif value.dtype.kind in "biuf" and sys.modules["numpy"].isfinite(value).all():
            return nested_lists(value)  # Booleans and finite numbers are JSON data already.
    return plain(nested_lists(value), keeps_floats=keeps_floats)


def is_large(value: object) -> bool:
    """Return whether received data has so many values that converting it would block an event loop."""
    waiting = [value]
    count = 0
    while waiting:
        item = waiting.pop()
        count += len(item) if isinstance(item, (list, dict)) else getattr(item, "size", 0)  # the size of an array
        if count > _MANY_VALUES:
            return True
        if isinstance(item, (list, dict)):
            waiting += item.values() if isinstance(item, dict) else item
    return False


class Values:
    """Converts values of the types of one method.

    Args:
        method: the node's description of the method.
        for_programs: whether programs write and read the JSON, as through a gateway, instead of a person. Some
            languages only have 64-bit floats, so the elements of float arrays may then be rounded to the array's type.
        classes: the other ways in which input may write a class, such as with aliases, by the name of the class.
        frames: functions that convert an encoded data frame to plain data, by the ``format`` of its type.
        messages: functions that serialize the JSON data of a protobuf message, by the full name of the message. They
            raise ``ValueError`` for invalid data.
    """

    def __init__(
        self,
        method: MethodSchema,
        *,
        for_programs: bool = False,
        classes: Mapping[str, JsonClass] | None = None,
        frames: Mapping[str, Callable[[Any], Any]] | None = None,
        messages: Mapping[str, Callable[[Any], bytes]] | None = None,
    ) -> None:
        self._frames = frames or {}
        self._messages = messages or {}
        self._classes = classes or {}
        self._side = Side("server", method)
        """Looks up the classes and enums in the method's description."""
        self._for_programs = for_programs
        self._field_types = {
            name: {field.name: field.type for field in named.fields} for name, named in method.definitions.items()
        }
        """The type of each field, by the names of the class and the field."""
        self._required = {
            name: {field.name for field in named.fields if field.required} for name, named in method.definitions.items()
        }
        """The names of the required fields, by the name of the class."""
        self._attempts: dict[tuple[int, int], tuple[Any, list[Any], tuple[str, ...]]] | None = None
        """The cache of ``_outcome``, by the ids of value and type. None, except in a copy that converts one union."""
        self._has_secrets = any(kind.secret for kind in every_type(method))
        self._field_steps = {
            class_name: {name: self._step(kind) for name, kind in types.items()}
            for class_name, types in self._field_types.items()
        }
        """The result of ``_step`` for each field, by the names of the class and the field."""
        self._with_secret: dict[int, tuple[TypeSchema, bool]] = {}
        """The cache of ``_contains_secret``, by the id of the type."""
        if any(kind.exact_type == "array" for kind in every_type(method)):
            with contextlib.suppress(ImportError):  # Without numpy, an error is only raised when an array arrives.
                importlib.import_module("numpy")

    # --- to the network

    def from_text(self, text: str, kind: TypeSchema) -> Any:
        """Convert a command-line argument to the value to send.

        Raises:
            InvalidInput: neither the JSON in it nor the text itself fits.
        """
        if kind.exact_type == "str" and not text.lstrip().startswith('"'):
            return text  # even if it looks like JSON of another type
        try:
            data = read_json(text)
        except TooDeep:
            raise
        except InvalidInput:  # The text is not JSON, so it can only be meant as a string.
            return self.from_json(text, kind)
        try:
            return self.from_json(data, kind)
        except TooDeep:
            raise
        except InvalidInput as invalid:
            # The text may only look like JSON, such as the date 20300102. If it fits neither way, blame the JSON.
            try:
                return self.from_json(text, kind)
            except InvalidInput:
                raise invalid from None

    def from_json(self, value: Any, kind: TypeSchema) -> Any:
        """Convert JSON data to the value to send.

        Raises:
            InvalidInput: it does not match the type.
        """
        try:
            return self._from_json(value, kind)
        except RecursionError:
            raise TooDeep("a value that nests too deeply") from None

    def from_line(self, data: Any, kind: TypeSchema) -> Any:
        """Like :meth:`from_json`, for the data of one line in a stream."""
        try:
            return self.from_json(data, kind)
        except InvalidInput as invalid:
            is_array_of_items = type(data) is list and not invalid.path and invalid.problem.endswith("got a list")
            if is_array_of_items:
                raise InvalidInput(f"{invalid.problem}; {ARRAY_ADVICE}") from None
            raise

    def fields_in(self, value: Any, kind: TypeSchema) -> dict[str, Any]:
        """Return the fields in the JSON data of a class, by their names, without converting them.

        Raises:
            InvalidInput: the data is not an object of that class.
        """
        return self._by_name(value, kind) if kind.name in self._classes else _of_type(dict, value, kind)

    def _from_json(self, value: Any, kind: TypeSchema) -> Any:  # noqa: PLR0912 - a table
        """Convert JSON data of any type. If an error could quote a secret, replace it by one that quotes nothing."""
        try:
            match kind.type:
                case "class":
                    return self._class_from_json(value, kind)
                case "float":
                    return _float(value, kind)
                case "list" | "set":
                    items = self._list_from_json(_of_type(list, value, kind), kind.items[0])
                    return _check_hashes(items, check_elements) if kind.type == "set" else items
                case "tuple":
                    return self._tuple_from_json(_of_type(list, value, kind), kind.items)
                case "dict":
                    return self._dict_from_json(_of_type(dict, value, kind), *kind.items)
                case "union":
                    return self._union_from_json(value, kind)
                case "int" if _is_whole(value):
                    return int(value)
                case "str" if kind.format == "array":  # The description of an array has the type "str".
                    return _array(value, kind, rounds=self._for_programs)
                case "bytes" if kind.message in self._messages:
                    return self._message_from_json(value, kind)
                case "enum" | "literal":
                    return self._choice(value, kind)
                case _:
                    return _SCALARS[kind.exact_type](value, kind)
        except InvalidInput:
            if not self._may_show_secret(value, kind):
                raise
        # This error is raised outside the handler, so that the original error is not attached to it.
        raise InvalidInput(f"expected {show(kind)}, got {_JSON_TYPES.get(type(value), 'a number')}")

    def _may_show_secret(self, value: Any, kind: TypeSchema) -> bool:
        """Return whether the error for a value may quote a secret.

        An error quotes a scalar, and its path quotes the keys of dicts. It never quotes a whole list or object, whose
        parts are checked when they are converted.
        """
        if kind.secret or (kind.type == "dict" and kind.items[0].secret):
            return True
        return self._has_secrets and type(value) not in (list, dict) and self._contains_secret(kind)

    def _contains_secret(self, kind: TypeSchema) -> bool:
        """Return whether a type is secret, or has a secret part at any depth."""
        if id(kind) not in self._with_secret:
            waiting = [kind]
            seen = set[str]()
            while waiting and not waiting[-1].secret:
                part = waiting.pop()
                waiting += part.items
                if part.type == "class" and part.name not in seen:
                    seen.add(part.name)
                    waiting += self._field_types[part.name].values()
                    waiting += filter(None, [self._side.named(part).extra])
            has_found_secret = bool(waiting)  # The loop only leaves types in the list if it has stopped at a secret.
            # The entry keeps `kind` alive, so that no other object gets its id.
            self._with_secret[id(kind)] = kind, has_found_secret
        return self._with_secret[id(kind)][1]

    def _message_from_json(self, value: Any, kind: TypeSchema) -> bytes:
        try:
            return self._messages[kind.message](_any(value, kind))
        except ValueError as error:
            raise InvalidInput(f"not a valid {kind.message}: {error}") from None

    def _list_from_json(self, items: list[Any], item_type: TypeSchema) -> list[Any]:
        convert = self._converter(item_type)
        converted = []
        try:
            for item in items:
                converted.append(convert(item, item_type))  # noqa: PERF401 - an error needs the count so far
        except InvalidInput as invalid:
            raise invalid.inside(f"[{len(converted)}]") from None
        return converted

    def _converter(self, kind: TypeSchema) -> Callable[[Any, TypeSchema], Any]:
        """Return the function to which ``_from_json`` would pass the values of a type, or else that method itself."""
        if kind.type == "class" and not self._has_secrets:
            return self._class_from_json
        return self._scalar_converter(kind) or self._from_json

    def _scalar_converter(self, kind: TypeSchema) -> Callable[[Any, TypeSchema], Any] | None:
        """Return the same for a type without parts; None if only ``_from_json`` can convert its values."""
        if self._has_secrets or kind.type in ("int", "bytes"):
            return None
        return _float if kind.type == "float" else _SCALARS.get(kind.exact_type)

    def _tuple_from_json(self, items: list[Any], types: Sequence[TypeSchema]) -> list[Any]:
        if len(items) != len(types):
            raise InvalidInput(f"expected {len(types)} elements, got {len(items)}")
        return [
            _at(f"[{number}]", self._from_json, *pair) for number, pair in enumerate(zip(items, types, strict=True))
        ]

    def _dict_from_json(self, items: dict[str, Any], key_type: TypeSchema, value_type: TypeSchema) -> dict[Any, Any]:
        keys = [self._key(text, key_type) for text in items]
        _check_hashes(keys, check_keys)
        converted: dict[Any, Any] = {}
        for key, (text, item) in zip(keys, items.items(), strict=True):
            if key in converted:  # Different texts, such as "1" and "1.0", can stand for one key.
                raise InvalidInput("is the same key as an earlier one", f"[{text!r:.40}]")
            converted[key] = _at(f"[{text!r:.40}]", self._from_json, item, value_type)
        return converted

    def _key(self, text: str, kind: TypeSchema) -> Any:
        """Convert a key, which JSON always has as text, even if it stands for a number."""
        try:
            return self._from_json(text, kind)
        except InvalidInput:
            return _at(f"[{text!r:.40}]", self.from_text, text, kind)

    def _class_from_json(self, value: Any, kind: TypeSchema) -> dict[str, Any]:
        fields = self._by_name(value, kind) if kind.name in self._classes else _of_type(dict, value, kind)
        types = self._field_types[kind.name]
        extra = self._side.method.definitions[kind.name].extra  # the type of undeclared fields, if the class has any
        # Unknown fields are only accepted by a class with extra fields. `UNSET_KEY` is never accepted: under that key,
        # the codec lists the fields of a pydantic model that were never set.
        are_allowed = fields.keys() <= types.keys() or (extra and UNSET_KEY not in fields)
        if not are_allowed:
            raise self._wrong_fields(fields, kind)
        has_required_fields = self._required[kind.name] <= fields.keys()
        if not has_required_fields:
            raise self._wrong_fields(fields, kind)
        converted = {}
        name = ""
        steps = self._field_steps[kind.name]
        extra_step = None if extra is None else self._step(extra)
        try:
            for name, item in fields.items():
                unchanged, convert, field_type = steps.get(name, extra_step)  # type: ignore[misc]
                converted[name] = item if type(item) is unchanged else (convert or self._from_json)(item, field_type)
        except InvalidInput as invalid:
            raise invalid.inside(f".{name}") from None
        return converted

    def _step(self, kind: TypeSchema) -> tuple[type | None, Callable[[Any, TypeSchema], Any] | None, TypeSchema]:
        """Return the fast paths of a field: the class of values that stay as they are, a converter, and the type."""
        unchanged = None if kind.format else _UNCHANGED.get(kind.type)  # A `format` marks a special type.
        return unchanged, self._scalar_converter(kind), kind

    def _wrong_fields(self, fields: dict[str, Any], kind: TypeSchema) -> InvalidInput:
        """Return the error for an object that has an unknown field, or that lacks a required field."""
        types = self._field_types[kind.name]
        allows_extra = self._side.named(kind).extra is not None
        if unknown := [name for name in fields if name not in types and (not allows_extra or name == UNSET_KEY)]:
            return InvalidInput(f"{kind.name} has no field {unknown[0]!r}; it has {', '.join(types) or 'none'}")
        name = next(name for name in types if name in self._required[kind.name] and name not in fields)
        return InvalidInput(f"{kind.name} needs the field {name!r}: {show(types[name])}")

    def _by_name(self, value: Any, kind: TypeSchema) -> dict[str, Any]:
        """Return the fields of an object by their names, for a class that has other JSON forms (``classes``).

        Depending on the class, the input may use aliases, or be a list of the fields in their order. A msgspec struct
        may also have a *struct tag*: an entry such as ``"type": "Circle"`` inside the object, which is unrelated to the
        tag of a union. The struct tag is checked, and left out of the result.
        """
        forms = self._classes[kind.name]
        tag_key, tag_value = forms.tag or (None, None)
        if forms.is_array and type(value) is list:
            names = [field.name for field in self._side.named(kind).fields]
            if tag_key is not None:
                names.insert(0, tag_key)
            if len(value) > len(names):
                raise InvalidInput(f"expected {len(names)} elements, got {len(value)}")
            by_key = dict(zip(names, value, strict=False))
            aliases = {}
        else:
            by_key = _of_type(dict, value, kind)
            aliases = forms.aliases
        fields: dict[str, Any] = {}
        for key, item in by_key.items():
            name = aliases.get(key) or key
            if tag_key is not None and key == tag_key:
                if type(item) is not type(tag_value) or item != tag_value:
                    raise InvalidInput(f"expected {json.dumps(tag_value)}, got {_got(item)}", f".{key}")
            elif name in fields:
                raise InvalidInput("is given twice, by its name and by an alias", f".{name}")
            elif key not in forms.ignored:  # Results have computed fields, which a client may send back.
                fields[name] = item
        return fields

    def _is_named_by(self, value: Any, kind: TypeSchema) -> bool:
        """Return whether an object names this class: by its struct tag, or by literal fields that all match."""
        if kind.type != "class" or type(value) is not dict:
            return False
        forms = self._classes.get(kind.name, JsonClass())
        if forms.tag is not None:
            tag_key, tag_value = forms.tag
            return bool(value.get(tag_key) == tag_value)
        literals = {field.name: field.type for field in self._side.named(kind).fields if field.type.type == "literal"}
        fields = ((forms.aliases.get(key, key), item) for key, item in value.items())
        literal_items = [(item, literals[name]) for name, item in fields if name in literals]
        return bool(literal_items) and all(self._attempt(item, literal) for item, literal in literal_items)

    def _choice(self, value: Any, kind: TypeSchema) -> Any:
        """Convert a literal, or the value or the name of a member of an enum."""
        if self._side.is_flag(kind):
            return self._flag(value, kind)
        members = self._side.finite(kind) or ()  # all values of the type
        value = float(value) if isinstance(value, decimal.Decimal) else value
        for member in members:
            written = plain(member)
            if type(written) is type(value) and written == value:
                return member
        # The value is not that of a member, but may be its name. Only an enum has a `name`, and a literal does not.
        if isinstance(value, str) and kind.name and value in self._side.named(kind).values:
            return self._side.named(kind).values[value]
        choices = ", ".join(json.dumps(plain(member)) for member in members)
        raise InvalidInput(f"expected {show(kind)}, one of {choices}, got {_got(value)}")

    def _flag(self, value: Any, kind: TypeSchema) -> int:
        """Convert a combination of flags, which is a number or a text such as ``"READ|WRITE"``."""
        names = self._side.named(kind).values
        total = value
        if isinstance(value, str):
            bits = [names.get(word.strip()) for word in value.split("|")]
            numbers = [bit for bit in bits if isinstance(bit, int)]
            # If any word is not the name of a flag, `total` is None, which leads to the error below.
            total = functools.reduce(operator.or_, numbers) if numbers and len(numbers) == len(bits) else None
        if type(total) is int and self._side.takes(kind, total):
            return total
        raise InvalidInput(f"expected {show(kind)}, a sum of {', '.join(names)}, got {_got(value)}")

    # In a union with tags, the first of these steps that applies chooses the member:
    #
    # 1. The input is `[tag, value]`, and so names the member.
    # 2. Only one member accepts the input.
    # 3. The input is a list or an object, and the union is *overlapping*: some members have the same Python class, as
    #    in `list[int] | list[float]`. The first member that accepts the input normally wins.
    # 4. Only one of the accepting members has the exact JSON type of the input. For a person, this step only applies
    #    to a number such as `2.0`.
    #
    # If no step applies, the input is invalid.
    def _union_from_json(self, value: Any, kind: TypeSchema) -> Any:
        """Convert the value of a union. If the union has tags, the result is ``[tag, converted value]``."""
        if self._attempts is None and type(value) in (list, dict):
            # This is the outermost union, so start a cache for `_outcome`. Other threads may use this `Values` too, so
            # the conversion continues in a copy of it, which has the cache.
            remembering = copy.copy(self)
            remembering._attempts = {}  # noqa: SLF001 - the same class
            return remembering._union_from_json(value, kind)  # noqa: SLF001
        if not kind.tags:
            return self._first_that_fits(value, kind)
        members = {tag: member for tag, member in zip(kind.tags, kind.items, strict=True) if tag}
        match value:
            case None if "" in kind.tags:  # None is the only member that has no tag.
                return None
            case [str() as tag, inner] if tag in members and not self._is_struct_as_list(value, members[tag]):
                return [tag, _at("[1]", self._from_json, inner, members[tag])]

        # Step 2: the input has no tag, so find the members that accept it.
        fitting: dict[str, Any] = {}  # the converted value, by the tag of the member
        for tag, member in members.items():
            if accepted := self._attempt(value, member):
                fitting[tag] = accepted[0]

        # Step 3.
        if kind.format == "overlapping" and type(value) in (list, dict) and len(fitting) > 1:
            # The first member may change the value, by rounding a number or reading a string as base64. So prefer a
            # member that leaves the value unchanged, provided that it has the same field names as the first.
            first = next(iter(fitting))
            alike = (tag for tag in fitting if self._keys(members[tag]) == self._keys(members[first]))
            best = next((tag for tag in alike if fitting[tag] == value), first)
            return [best, fitting[best]]

        # Step 4: the exact type is `str` for a string, `int` for `2`, and `float` for `2.0`.
        if len(fitting) > 1 and (self._for_programs or _is_whole(value)):
            exact_type = _EXACT.get(type(value))
            exact = {tag: converted for tag, converted in fitting.items() if members[tag].exact_type == exact_type}
            fitting = exact or fitting

        if not fitting:
            # If the user evidently meant one member, `_blame` raises the more exact error of that member.
            named = [member for member in members.values() if self._is_named_by(value, member)]
            self._blame(value, named or kind.items)
        if len(fitting) != 1:
            verb = "fits" if fitting else "does not fit"
            raise InvalidInput(
                f"{_got(value)} {verb} {' and '.join(fitting) or show(kind)}: write [name, value], "
                f"the name being one of {', '.join(members)}"
            )
        ((tag, converted),) = fitting.items()
        return [tag, converted]

    def _is_struct_as_list(self, pair: list[Any], kind: TypeSchema) -> bool:
        """Return whether what looks like a union's ``[tag, value]`` is a msgspec struct, as ``[struct tag, field]``."""
        forms = self._classes.get(kind.name)
        if forms is None or not forms.is_array or forms.tag is None:
            return False
        _, struct_tag = forms.tag
        if struct_tag != pair[0]:
            return False
        # Both readings are possible. If the second element is a valid object of the class, the union's reading wins.
        holds_whole_object = type(pair[1]) is dict and self._attempt(pair[1], kind)
        return not holds_whole_object

    def _first_that_fits(self, value: Any, kind: TypeSchema) -> Any:
        """Convert the value of a union without tags, by the strictest member that accepts the value."""
        for member in sorted(kind.items, key=lambda member: _looseness(member, value)):
            if accepted := self._attempt(value, member):
                return accepted[0]
        self._blame(value, kind.items)  # This may raise a more exact error than the next line.
        raise _wrong_type(value, kind)

    def _keys(self, kind: TypeSchema) -> set[str]:
        """Return the names of the fields of a class; empty for other types."""
        return set(self._field_types[kind.name] if kind.type == "class" else ())

    def _blame(self, value: Any, members: Sequence[TypeSchema]) -> None:
        """For a value that fits no member of a union, raise the error of the member that the user evidently meant.

        The member's error is more helpful, because it can say which field is invalid. If no single member stands out,
        this method returns, and its caller raises a general error.
        """
        meant = [member for member in members if member.type != "none"]
        if len(meant) > 1:
            meant = [member for member in meant if _is_meant_for(member, value)]
        if len(meant) == 1:
            _, _, (problem, path) = self._outcome(value, meant[0])
            # If the error only says that the type is wrong, the caller's error is better, as it lists all members.
            if path or problem != _wrong_type(value, meant[0]).problem:
                raise InvalidInput(problem, path)

    def _attempt(self, value: Any, kind: TypeSchema) -> list[Any]:
        """Return ``[converted value]``, or ``[]`` if the value does not fit. A list, because the value may be None."""
        _, accepted, _ = self._outcome(value, kind)
        return accepted

    def _outcome(self, value: Any, kind: TypeSchema) -> tuple[Any, list[Any], tuple[str, ...]]:
        """Try to convert a value. Return ``(value, [converted], ())``, or else ``(value, [], (problem, path))``.

        The outcomes for lists and dicts are cached. Otherwise each level of nested unions would double the work. An
        outcome holds the value itself, so that no other object gets its id while it is in the cache.
        """
        attempts = self._attempts if self._attempts is not None and type(value) in (list, dict) else {}
        key = id(value), id(kind)
        if key not in attempts:
            try:
                attempts[key] = value, [self._from_json(value, kind)], ()
            except InvalidInput as invalid:
                attempts[key] = value, [], (invalid.problem, invalid.path)
        return attempts[key]

    # --- from the network

    def to_json(self, value: Any, kind: TypeSchema) -> Any:
        """Convert received data to JSON data; values that do not match the type are converted as plain data."""
        if type(value) not in _WIRE_TYPES.get(kind.type, (type(value),)):  # Types without an entry take any value.
            return plain(value)
        match kind.type:
            case "uuid" if len(value) == 16:
                return str(uuid.UUID(bytes=value))
            case "list" | "set":
                return [self.to_json(item, kind.items[0]) for item in value]
            case "tuple" if len(value) == len(kind.items):
                return [self.to_json(*pair) for pair in zip(value, kind.items, strict=True)]
            case "dict":
                key_type, value_type = kind.items
                return {
                    _key_text(self.to_json(key, key_type)): self.to_json(item, value_type)
                    for key, item in value.items()
                }
            case "class" if kind.format in self._frames:
                return plain(self._frames[kind.format](value))
            case "class":
                return self._class_to_json(value, kind)
            case "union":
                return self._union_to_json(value, kind)
            case _:
                return plain(value)

    def _class_to_json(self, value: dict[Any, Any], kind: TypeSchema) -> dict[str, Any]:
        fields = self._side.named(kind).fields
        types = {field.name: field.type for field in fields}
        return {
            _key_text(plain(name)): self.to_json(item, types.get(name, self._side.named(kind).extra or _ANY))
            for name, item in value.items()
            if name != UNSET_KEY
        }

    def _union_to_json(self, value: Any, kind: TypeSchema) -> Any:
        if kind.tags:
            match value:
                case [str() as tag, inner] if tag in kind.tags:
                    return [tag, self.to_json(inner, kind.items[kind.tags.index(tag)])]
            return plain(value)
        for member in kind.items:  # Without tags, the members differ in their types on the wire.
            if type(value) in _WIRE_TYPES.get(member.type, ()):
                return self.to_json(value, member)
        return plain(value)


_ANY = TypeSchema("any")
_JSON_TYPES = {type(None): "null", bool: "a boolean", str: "a string", list: "a list", dict: "an object"}
"""What an error says in place of a value that may be a secret."""
_MANY_VALUES = 10_000
"""The limit for :func:`is_large`."""
_MAX_PADDING = 32
"""An array of text with a fixed width may be at most this many times as large as its strings."""
_NOT_FINITE = {"nan": "NaN", "inf": "Infinity", "-inf": "-Infinity"}
_ELEMENT = re.compile(r"NaT|-?[0-9]+(-[0-9]+){0,2}([T ][0-9:.]+)?|\(?[-+.0-9aefin]*j?\)?")
"""An element of an array that is text: a date or time without a zone, or a complex number."""
_LOOSE = {"str": 1, "float": 2, "bytes": 3, "any": 4}
"""The rank of the members of a union that are tried last, because they accept almost any text, or change the value."""
_NUMBERS = frozenset((int, float, decimal.Decimal))
_UNCHANGED = {"str": str, "int": int, "bool": bool}
"""The types whose JSON values are sent as they are."""
_EXACT = {int: "int", float: "float", decimal.Decimal: "float", str: "str"}
"""For each type of parsed JSON, the member of a union that takes such a value without changing it."""

_WIRE_TYPES: dict[str, tuple[type, ...]] = {
    "uuid": (bytes,),
    "bytes": (bytes,),
    "list": (list,),
    "set": (list,),
    "tuple": (list,),
    "dict": (dict,),
    "class": (dict,),
}
"""The Python types that values have on the wire, for the described types whose values need converting to JSON."""


def _is_meant_for(member: TypeSchema, value: Any) -> bool:
    """Return whether a JSON value is the kind of container that a member of a union expects: a list, or an object."""
    if member.message:
        return type(value) is dict
    return type(value) in _WIRE_TYPES.get(member.type, ())  # Containers have the same types in JSON as on the wire.


def _looseness(member: TypeSchema, value: Any) -> int:
    """Return the rank at which a member of a union is tried for a value; the lowest rank comes first."""
    is_exact_number = type(value) is not str and member.exact_type == _EXACT.get(type(value))
    return -1 if is_exact_number else _LOOSE.get(member.exact_type, 0)


def _at(step: str, function: Callable[..., Any], *arguments: Any) -> Any:
    """Call a function that converts a part of a value. If it fails, add ``step``, such as ``[3]``, to the path."""
    try:
        return function(*arguments)
    except InvalidInput as invalid:
        raise invalid.inside(step) from None


def _check_hashes(keys: list[Any], check: Callable[[list[int]], None]) -> list[Any]:
    """Return the keys of a dict or the elements of a set, unless colliding hashes would make building it slow.

    ``check`` is ``check_keys`` or ``check_elements``, which find different hashes that compete for the same buckets of
    a hash table.
    """
    if len(keys) > MAX_COLLISIONS:
        # Only a few ints of up to 64 bits can have the same hash, so only larger ints are counted. The Counter is a
        # dict itself, which chosen numbers could slow down too. So its keys are the hashes as hexadecimal text.
        counts = collections.Counter(hex(hash(key)) for key in keys if type(key) is int and key.bit_length() > 64)
        if max(counts.values(), default=0) > MAX_COLLISIONS:
            raise InvalidInput(f"more than {MAX_COLLISIONS} of its keys or elements have the same hash")
        try:
            check([hash(key) for key in keys if type(key) in (int, float)])
        except Colliding as error:
            raise InvalidInput(str(error)) from None
    return keys


def _key_text(key: Any) -> str:
    return key if isinstance(key, str) else json.dumps(key)


def _got(value: Any) -> str:
    """Return a short text for a value, for the end of an error such as ``expected int, got "seven"``."""
    if isinstance(value, (dict, list)):
        return "an object" if isinstance(value, dict) else "a list"
    return (str(value) if isinstance(value, decimal.Decimal) else json.dumps(value, default=str))[:60]


def _wrong_type(value: Any, kind: TypeSchema) -> InvalidInput:
    return InvalidInput(f"expected {show(kind)}, got {_got(value)}")


def _of_type(wanted: type, value: Any, kind: TypeSchema) -> Any:
    """Return the value if it has exactly the Python type ``wanted``; otherwise raise the error for ``kind``."""
    if type(value) is not wanted:
        raise _wrong_type(value, kind)
    return value


def _is_whole(value: Any) -> bool:
    """Return whether a value is a number such as ``2.0`` or ``1e3``: an integer that a float holds exactly.

    An ``int`` gives False. Only numbers with a point or an exponent count, which :func:`read_json` makes Decimals.
    """
    return isinstance(value, decimal.Decimal) and -(1 << 53) <= value <= 1 << 53 and value == int(value)


def _float(value: Any, kind: TypeSchema) -> float:
    if type(value) not in _NUMBERS:
        if isinstance(value, str) and value in _NOT_FINITE.values():
            return float(value)
        raise _wrong_type(value, kind)
    try:
        number = float(value)
    except OverflowError:
        raise InvalidInput("expected float, got an int that is too large for one") from None
    if math.isinf(number) and isinstance(value, decimal.Decimal):
        raise InvalidInput("expected float, got a number that is too large for one")
    return number


def _decimal(value: Any, kind: TypeSchema) -> str:
    if type(value) not in (int, str, decimal.Decimal):
        raise _wrong_type(value, kind)
    return str(decimal.Decimal(value))


def _duration(value: Any, kind: TypeSchema) -> str:
    try:
        return duration_text(read_duration(_of_type(str, value, kind)))
    except ValueError, ArithmeticError:
        raise InvalidInput(f"expected timedelta, such as PT1H30M, got {_got(value)}") from None


def _bytes(value: Any, kind: TypeSchema) -> bytes:
    """Decode base64, which may use the URL-safe alphabet, and may lack its padding."""
    try:
        text = _of_type(str, value, kind)
        padded = text if "=" in text else text + "=" * (-len(text) % 4)
        return base64.b64decode(padded.replace("-", "+").replace("_", "/"), validate=True)
    except ValueError:
        raise InvalidInput(f"expected bytes in base64, got {_got(value)}") from None


def _array(value: Any, kind: TypeSchema, *, rounds: bool) -> Any:
    """Convert nested lists to an ndarray, with the first dtype that the annotation allows and that holds the elements.

    If ``rounds`` is true, a dtype of floats is also taken if it has to round the numbers.
    """
    try:
        numpy = importlib.import_module("numpy")
    except ImportError:
        raise InvalidInput("an array needs numpy: pip install numpy") from None
    try:
        as_objects = numpy.array(value, object)  # This finds the shape, and leaves the elements as they are.
        text_dtype = next((name for name in ("object", "str", "bytes") if name in kind.elements), None)
        if text_dtype is not None and {str}.issuperset(map(type, as_objects.flat)):
            return as_objects if text_dtype == "object" else _padded(numpy, as_objects, text_dtype)
        numbers = [_element(item) for item in as_objects.flat]
        inferred = numpy.array(numbers).dtype.name
    except ValueError, TypeError, OverflowError, RuntimeError:
        raise _wrong_type(value, kind) from None

    # Try the dtype that numpy has inferred, if it is allowed, and then the allowed dtypes from the widest down.
    # `kind.elements` names the allowed dtypes, and is empty if all are allowed. `ELEMENTS` has those that are not text.
    candidates = kind.elements or ("int64", "uint64", "float64")
    numeric = [name for name in candidates if name in ELEMENTS]
    dtypes = sorted(numeric, key=lambda name: -numpy.dtype(name).itemsize)
    allowed = numeric if kind.elements else ELEMENTS
    if inferred in allowed:
        dtypes.insert(0, inferred)
    for dtype in dtypes:
        raising_on_overflow = numpy.errstate(all="raise", under="ignore")
        with contextlib.suppress(ValueError, TypeError, ArithmeticError, Warning), raising_on_overflow:
            array = numpy.array(numbers, dtype)
            may_round = rounds and array.dtype.kind == "f" and not any(isinstance(number, str) for number in numbers)
            is_time = array.dtype.kind in "mM"  # Dates and durations cannot be compared with their text.
            # Otherwise the dtype must hold each number: exactly, which is quick to check, or in the sense of `_holds`.
            if may_round or is_time or array.tolist() == numbers or all(map(_holds, array, numbers)):
                return array.reshape(as_objects.shape)
    raise InvalidInput(f"expected {show(kind)}, got elements that it cannot hold")


def _padded(numpy: Any, texts: Any, dtype: str) -> Any:
    """Convert an array of Python strings to the dtype ``"str"`` or ``"bytes"``.

    In these dtypes, each string takes as much memory as the longest one. So one long string among many short ones could
    make a small request fill the memory, and such an array is refused.
    """
    strings = [string if dtype == "str" else _bytes(string, TypeSchema("bytes")) for string in texts.flat]
    lengths = [len(string) + 1 for string in strings]
    if max(lengths, default=0) * len(lengths) > _MAX_PADDING * sum(lengths):
        raise InvalidInput(f"its longest string may be {_MAX_PADDING} times as long as the average")
    array = numpy.array(strings, dtype)
    if array.tolist() != strings:  # numpy takes zeros at the end for padding.
        raise InvalidInput("an array cannot hold a string that ends with a zero")
    return array.reshape(texts.shape)


def _element(value: Any) -> Any:
    """Return an element of an array as a number, or as the text of a date or of a complex number."""
    if isinstance(value, decimal.Decimal) or value in _NOT_FINITE.values():
        return _float(value, TypeSchema("float"))
    # Long text is refused, because numpy would give every element the size of the longest.
    if isinstance(value, (int, float)) or (isinstance(value, str) and len(value) <= 64 and _ELEMENT.fullmatch(value)):
        return value
    raise TypeError("not an element")


def _holds(stored: Any, written: Any) -> bool:
    """Return whether an element of an array is still the number that the user wrote."""
    if isinstance(written, str):  # Only a complex number may be written as text.
        return bool(stored.dtype.kind == "c" and complex(str(stored)) == complex(written))
    if stored.item() == written or (math.isnan(written) and stored != stored):  # noqa: PLR0124 - NaN
        return True
    # A whole number must be exact. A fraction only has to print the same: no float32 equals 0.1, but one prints as 0.1.
    is_whole = isinstance(written, int) or (written.is_integer() and abs(written) < 1 << 53)
    return not is_whole and stored.dtype.kind in "fc" and complex(str(stored)) == written


def _any(value: Any, _: TypeSchema) -> Any:
    """Convert JSON data that has no declared type: only the Decimals from :func:`read_json` change, to floats."""
    match value:
        case decimal.Decimal():
            return _float(value, _ANY)
        case list():
            return [_any(item, _ANY) for item in value]
        case dict():
            return {key: _any(item, _ANY) for key, item in value.items()}
        case _:
            return value


def _exactly(wanted: type) -> Callable[[Any, TypeSchema], Any]:
    """Return a converter that accepts values of exactly one Python type, and leaves them as they are."""
    return lambda value, kind: _of_type(wanted, value, kind)


def _in_iso_format(cls: type[dt.date | dt.time]) -> Callable[[Any, TypeSchema], str]:
    """Return the converter for dates or times, which normalizes their text."""
    read = cls.fromisoformat

    def convert(value: Any, kind: TypeSchema) -> str:
        try:
            return read(value).isoformat()
        except TypeError, ValueError, ArithmeticError:
            raise _wrong_type(value, kind) from None

    return convert


def _read_with(read: Callable[[Any, TypeSchema], Any]) -> Callable[[Any, TypeSchema], Any]:
    """Wrap a converter, so that the errors of the parser that it uses become ``InvalidInput``."""

    def convert(value: Any, kind: TypeSchema) -> Any:
        try:
            return read(value, kind)
        except ValueError, ArithmeticError:
            raise _wrong_type(value, kind) from None

    return convert


_SCALARS: dict[str, Callable[[Any, TypeSchema], Any]] = {
    "any": _any,
    "none": _exactly(type(None)),
    "bool": _exactly(bool),
    "int": _exactly(int),
    "str": _exactly(str),
    "bytes": _bytes,
    "datetime": _in_iso_format(dt.datetime),
    "date": _in_iso_format(dt.date),
    "time": _in_iso_format(dt.time),
    "timedelta": _duration,
    "decimal": _read_with(_decimal),
    "uuid": _read_with(lambda value, kind: uuid.UUID(_of_type(str, value, kind)).bytes),
}
"""The converter from JSON for each type that has no parts, by the ``exact_type`` of its description."""
