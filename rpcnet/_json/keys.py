"""Finds the routing key of a call in JSON that a gateway passes on for the node to read.

pydantic accepts several spellings of one value, such as ``42`` and ``"00042"``, and may take a field from a nested
object. The gateway has neither the classes nor pydantic, but must choose the same owner as a stub that sends the value.
So the node describes how pydantic finds the key (:func:`describe_key`), and the gateway follows that description.

A key that the gateway cannot read is an error. Sent without its key, the call would reach a node without its state.
"""

from __future__ import annotations

import re
from typing import Any

from rpcnet._core.schemas.schema import MethodSchema, TypeSchema
from rpcnet._services.keys import KeyRule, key_text
from rpcnet._types.annotations import describe, union_members
from rpcnet._types.forms import Form
from rpcnet.services import MethodDefinition

from .invalid import InvalidInput
from .services import JsonKey
from .values import Values

_LAX_INTEGER = re.compile(r"\s*([+-]?[0-9]+(?:_[0-9]+)*)(?:\.0+)?\s*")
"""The strings that pydantic reads as an int."""
_BASE64 = TypeSchema("bytes")
_MISSING = object()


def describe_key(method: MethodDefinition) -> JsonKey:
    """Describe how pydantic reads the key of a method. This runs in the node."""
    if method.key is None:
        return JsonKey()
    annotation = method.parameters[method.key.position].annotation
    paths = {}
    encoding = "utf8"
    for step, name in enumerate(method.key.path[1:], 1):
        cls = _class_in(annotation)
        field = getattr(cls, "__pydantic_fields__", {}).get(name)
        if field is None:
            break  # The class is not pydantic's, so it has no such settings.
        choices = getattr(field.validation_alias, "choices", [field.validation_alias])
        if nested := [choice.path for choice in choices if len(getattr(choice, "path", ())) > 1]:
            paths[".".join(method.key.path[: step + 1])] = nested
        config = getattr(cls, "model_config", None) or getattr(cls, "__pydantic_config__", {})
        # A type such as `Base64Bytes` has its encoder in the metadata.
        has_encoder = any(hasattr(item, "encoder") for item in field.metadata)
        encoding = "base64" if has_encoder else config.get("val_json_bytes", "utf8")
        annotation = field.annotation
    return JsonKey(paths, encoding)


def _class_in(annotation: Any) -> Any:
    """Return the class of an annotation, which may be optional."""
    described = describe(annotation)
    members = map(describe, union_members(described.type)) if described.form is Form.UNION else [described]
    return next((member.type for member in members if member.form is Form.CLASS), None)


class KeyReader:
    """Reads the key of one method's calls from JSON data.

    Args:
        method: the node's description of the method.
        values: converts the JSON of that method.
        described: how the node reads the key.
    """

    def __init__(self, method: MethodSchema, values: Values, described: JsonKey) -> None:
        self._method = method
        self._values = values
        self._described = described

    def read(self, rule: KeyRule, argument: Any) -> str | None:
        """Return the key in the JSON data of the argument that a rule names; None if the call has no key.

        Raises:
            InvalidInput: the key cannot be read.
        """
        value = argument
        kind = self._method.parameters[rule.position].type
        for step, name in enumerate(rule.path[1:], 1):
            if value is None:
                return None
            kind = next((member for member in kind.items if member.type == "class"), kind)  # The class may be optional.
            fields = self._method.definitions[kind.name].fields if kind.type == "class" else ()
            field = next((field for field in fields if field.name == name), None)
            if field is None:
                raise InvalidInput(f"there is no field {name!r}")
            value = self._field_in(value, kind, rule.path[: step + 1])
            if value is _MISSING:
                if field.required:
                    raise InvalidInput(f"the field {name!r} is missing")
                return rule.defaults[step]
            kind = field.type
        return None if value is None else key_text(self._converted(value, kind))

    def _field_in(self, value: Any, kind: TypeSchema, path: tuple[str, ...]) -> Any:
        """Return the last field of a path, under whichever alias the data has it; ``_MISSING`` if it is not there."""
        name = path[-1]
        candidates = [self._values.fields_in(value, kind).get(name, _MISSING)]
        candidates += [_at_path(value, alias) for alias in self._described.paths.get(".".join(path), ())]
        found = [candidate for candidate in candidates if candidate is not _MISSING]
        if any(candidate != found[0] for candidate in found):
            raise InvalidInput(f"the field {name!r} has different values under its aliases")
        return found[0] if found else _MISSING

    def _converted(self, value: Any, kind: TypeSchema) -> Any:
        """Return the value of a key as the node reads it."""
        types = {member.exact_type for member in kind.items} if kind.type == "union" else {kind.exact_type}
        if type(value) is str and "str" not in types:
            if "bytes" in types:
                return self._bytes(value)
            if "int" in types and (integer := _LAX_INTEGER.fullmatch(value)):
                value = integer[1].replace("_", "").removeprefix("+")
                value = re.sub(r"^(-?)0+(?=.)", r"\1", value)  # JSON has no leading zeros.
        try:
            return self._values.from_json(value, kind)
        except InvalidInput:
            if isinstance(value, (dict, list)):
                raise
            return self._values.from_text(str(value), kind)  # A query has all values as text.

    def _bytes(self, text: str) -> Any:
        if self._described.encoding == "base64":
            return self._values.from_json(text, _BASE64)
        try:
            return bytes.fromhex(text) if self._described.encoding == "hex" else text.encode()
        except ValueError:
            raise InvalidInput(f"expected bytes in {self._described.encoding}") from None


def _at_path(value: Any, path: list[str | int]) -> Any:
    """Return what an ``AliasPath`` finds in JSON data; ``_MISSING`` if it finds nothing."""
    for part in path:
        if not isinstance(value, (dict, list)):
            return _MISSING
        try:
            value = value[part]  # type: ignore[index]
        except LookupError, TypeError:
            return _MISSING
    return value
