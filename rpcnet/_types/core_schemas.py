"""Reads pydantic's *core schemas*, from which pydantic builds its validators and serializers.

rpcnet needs to know what pydantic will do with a class: whether it runs code of the application, under which keys it
looks for fields, and whether its JSON hides something. The core schema is the only complete record of that. It is a
tree of dicts, each of which has a ``type``. Each such dict is called a *part* here. Shortened, a model looks like
this::

    {
        "type": "model",
        "cls": Job,
        "config": {...},
        "schema": {
            "type": "model-fields",
            "fields": {
                "size": {"type": "model-field", "validation_alias": "Size", "schema": {"type": "int"}},
                "next": {"type": "model-field", "schema": {"type": "definition-ref", "schema_ref": "Job:1"}},
            },
        },
    }

A ``definition-ref`` stands for the part whose ``ref`` has the same value. That is how a class contains itself.

Three more words are used here:

* A function is *foreign* if the application has supplied it. As a rule, that is any function from outside pydantic's
  modules. Serializing and validating have different exceptions to this rule, so each has its own test:
  ``is_foreign_hook`` and ``is_foreign_validator``.
* A part is *customised* if a serializer or a setting of the application changes its JSON.
* A part *hides* something if its JSON leaves out or masks data, as with a ``SecretStr``. rpcnet's *gateway*, which
  answers HTTP requests with JSON, must not show such data in its responses.

The functions fall into three groups:

* Walking a schema: from ``schema_parts`` to ``field_schemas``. ``parsed_text`` and ``containers_in`` walk the input
  instead, so that callers can check its containers before pydantic gets them.
* Finding out which input the application's code sees: ``gets_input``, ``seen_as_input`` and ``shows_input_of``.
* Judging the JSON that pydantic writes: ``is_customised``, ``may_hide`` and ``hidden_aliases``.

To search a schema, choose the traversal by the question::

    the question is about           use                     it follows references
    validating, in a whole schema   schema_parts            no; the whole schema contains their targets
    validating, below one part      CoreSchema.reachable    yes
    serializing too                 _all_parts              no; may_hide shows how to follow them

All three enter inner pydantic classes. ``is_customised`` must stop at those classes, so it has a recursion of its own.
"""

from __future__ import annotations

import functools
import importlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from .pydantic_kinds import has_validator

Schema = Mapping[str, Any]
"""A part of a core schema. Use ``get("type")``: before pydantic 2.14, the field of a named tuple has no ``type``."""


def schema_parts(schema: Any) -> Iterator[Mapping[str, Any]]:
    """Yield a core schema and all schemas inside it that take part in validation."""
    waiting = [schema]
    seen = set[int]()
    while waiting:
        part = waiting.pop()
        if isinstance(part, (list, tuple)):
            waiting += part
        elif isinstance(part, dict) and id(part) not in seen:
            seen.add(id(part))
            if isinstance(part.get("type"), str):  # Otherwise it is a dict of fields, whose keys may be any names.
                yield part
                waiting += [inner for key, inner in part.items() if key not in _NOT_VALIDATING]
            else:
                waiting += part.values()


_NOT_VALIDATING = ("type", "serialization", "metadata", "default", "computed_fields")
"""The keys of a part that :func:`schema_parts` skips, because their values play no role in validation."""


def input_paths(name: str, field: Mapping[str, Any]) -> list[list[Any]]:
    """Return the paths at which pydantic may look for a field: first its aliases, then its name.

    A path is a list of keys and indices. ``["size"]`` is a plain key, and ``["sizes", 0]`` comes from an ``AliasPath``.
    """
    alias = field.get("validation_alias") or field.get("alias") or name
    if isinstance(alias, str):
        paths = [[alias]]
    elif isinstance(alias[0], list):
        paths = alias  # from AliasChoices
    else:
        paths = [alias]  # from AliasPath
    return paths if [name] in paths else [*paths, [name]]


def member_schemas(schema: Schema) -> list[Schema]:
    """Return the schemas to which a union or a chain passes its input."""
    members = schema.get("choices") or schema.get("steps", ())
    if isinstance(members, dict):  # A tagged union has its members by their tags.
        members = members.values()
    return [member[0] if isinstance(member, tuple) else member for member in members]  # A tuple adds a label.


def wrapped_schema(schema: Schema, named: Mapping[str, Schema]) -> Schema | None:
    """Return the inner schema of a part that only wraps one, such as a default or a validator; otherwise None.

    ``named`` has the parts that a ``definition-ref`` can refer to.
    """
    if schema.get("type") == "definition-ref":
        return named.get(schema["schema_ref"])
    if schema.get("type") == "call":
        return schema.get("arguments_schema")
    return next((schema[key] for key in ("schema", "python_schema", "lax_schema") if key in schema), None)


def item_schemas(schema: Schema) -> list[Any]:
    """Return the schemas for the items of a sequence. The last schema also applies to all further items."""
    if schema.get("type") in ("named-tuple", "arguments"):
        return list(field_schemas(schema).values())
    items = schema.get("items_schema", [])
    return [items] if isinstance(items, dict) else items


def field_schemas(schema: Schema) -> dict[str, Schema]:
    """Return the schemas of the fields of a class, by name."""
    if schema.get("type") in ("dataclass", "call"):  # The schema that they wrap has the fields.
        return {}
    fields = schema.get("fields") or schema.get("arguments_schema", ())
    return fields if isinstance(fields, dict) else {field["name"]: field for field in fields}


def parsed_text(value: Any) -> Any:
    """Return the data that a ``Json[...]`` would read from a value; None if the value is not JSON text."""
    if not isinstance(value, (str, bytes, bytearray)):
        return None
    try:
        return importlib.import_module("pydantic_core").from_json(value)
    except ValueError, TypeError:
        return None


def containers_in(data: Any, *, also_in_text: bool = False) -> Iterator[Any]:
    """Yield the lists and dicts in plain data. With ``also_in_text``, strings that hold JSON are searched too."""
    kinds = (list, dict, str, bytes) if also_in_text else (list, dict)
    waiting = [data]
    while waiting:
        value = waiting.pop()
        if type(value) in (list, dict):
            yield value
            elements = value.values() if type(value) is dict else value
            waiting += [element for element in elements if type(element) in kinds]
            if also_in_text and type(value) is dict:
                waiting += value  # Its keys may be JSON text too.
        elif also_in_text and (parsed := parsed_text(value)) is not None:
            waiting.append(parsed)


def is_foreign_hook(function: Any) -> bool:
    """Return whether a function that defines serializing, such as a serializer, is foreign.

    One of pydantic's own functions counts as foreign: with ``PlainSerializer(SecretStr.get_secret_value)``, the
    application has chosen that function in order to reveal the secret.
    """
    function = getattr(function, "func", function)  # It may be a `functools.partial`.
    module = getattr(function, "__module__", None) or ""
    return not module.startswith("pydantic.") or function.__name__ == "get_secret_value"


def is_foreign_validator(function: Any) -> bool:
    """Return whether a value is a foreign function that pydantic calls while it validates.

    pydantic's wrappers for old-style validators count as foreign, because they call functions of the application.
    """
    if not callable(function):
        return False
    if "_fields" in getattr(function, "__dict__", ()):
        return False  # Before 2.14, pydantic creates a named tuple by calling its class like a validator.
    module = getattr(getattr(function, "func", function), "__module__", None) or ""
    return not module.startswith("pydantic.") or module.endswith("_v1")  # That module wraps old-style validators.


def gets_input(part: Schema) -> bool:
    """Return whether a schema passes its input to code of the application, before pydantic has validated it."""
    if part["type"] in ("function-before", "function-wrap", "function-plain"):
        return is_foreign_validator(part["function"]["function"])
    # A model's own `__init__` gets the input too, and so does a function that chooses the member of a union.
    return bool(part.get("custom_init")) or callable(part.get("discriminator"))


def replaced_schema(part: Schema) -> Schema | None:
    """Return the schema that a plain validator replaces, and to which it probably passes its input.

    pydantic no longer validates with that schema, so it only remains in the part's ``serialization``.
    """
    return part.get("serialization", {}).get("schema") if part.get("type") == "function-plain" else None


class CoreSchema:
    """Answers questions about a whole core schema, following its references."""

    def __init__(self, schema: Mapping[str, Any]) -> None:
        self.root = schema
        self.named = {part["ref"]: part for part in _all_parts(schema) if "ref" in part}
        """The parts that a ``definition-ref`` can refer to."""

    def fields(self) -> tuple[Mapping[str, Mapping[str, Any]], list[Mapping[str, Any]], Mapping[str, Any]] | None:
        """Return the schemas of a class's fields by name, the schemas of its computed fields, and its settings.

        The result is the tuple ``(fields, computed_fields, config)``. It is None if the class as a whole has a
        serializer, or its schema has no fields.
        """
        part = self.root
        config = dict[str, Any]()
        while True:  # Unwrap validators and references until the fields appear.
            config = part.get("config", config)
            if self._has_serializer(part):
                return None
            if part["type"] in ("model-fields", "typed-dict"):
                return part["fields"], part.get("computed_fields", []), config
            if part["type"] == "dataclass-args":
                return {field["name"]: field for field in part["fields"]}, part.get("computed_fields", []), config
            if part.get("root_model"):
                return {"root": part}, [], config  # A root model has no part for its only field, so it stands in.
            if part["type"] == "definition-ref":
                part = self.named[part["schema_ref"]]
            elif "schema" in part:
                part = part["schema"]
            else:
                return None

    def seen_as_input(self) -> Iterator[Schema]:
        """Yield the parts whose input code of the application can see, such as a validator with ``mode="before"``."""
        # First find the parts that pass their input to the application. It then sees the input of all parts below.
        return self.reachable([part for part in self.reachable(self.root) if gets_input(part)])

    def shows_input_of(self, name: str) -> bool:
        """Return whether code of the application can see the input for a field of the class, or some of that input."""
        # Unwrap the class's schema. The loop ends in one of two places:
        # * At a part that passes the whole input to the application. The result is then true for every field.
        # * At the innermost part, which has the fields. The result then depends on the schema of this one field.
        part = self.root
        while not gets_input(part) and (inner := wrapped_schema(part, self.named)) is not None:
            part = inner
        # Search the schema of the field, or all of `part` if it has no such field, as in the first case.
        return any(map(gets_input, self.reachable(field_schemas(part).get(name, part))))

    def reachable(self, schemas: Any) -> Iterator[Schema]:
        """Yield the parts of a schema, or of a list of schemas, including the parts that they refer to."""
        waiting = [schemas]
        seen = set[int]()
        while waiting:
            for part in schema_parts(waiting.pop()):
                if id(part) not in seen:
                    seen.add(id(part))
                    yield part
                    if inner := self.named.get(part.get("schema_ref")) or replaced_schema(part):
                        waiting.append(inner)

    def is_customised(self, schema: Any, config: Mapping[str, Any], seen: set[str] | None = None) -> bool:
        """Return whether a serializer or a setting changes the JSON of a part, or of something inside it.

        The search stops at an inner model or pydantic dataclass, because the caller asks about each class separately.
        So the fields of that class do not count, and neither does the ``@model_serializer`` of an inner model.

        Args:
            schema: a part, or a list or dict of parts.
            config: the settings of the class that the part belongs to.
            seen: the references that have been followed already.
        """
        seen = set() if seen is None else seen
        if isinstance(schema, (list, tuple)):
            return any(self.is_customised(inner, config, seen) for inner in schema)
        if not isinstance(schema, dict):
            return False
        kind = schema.get("type")
        if not isinstance(kind, str):  # It is a dict of fields or of choices, by name.
            return self.is_customised(list(schema.values()), config, seen)
        # A serializer of the application counts, unless it is the `@model_serializer` of an inner model.
        if self._has_serializer(schema) and (kind != "model" or not _is_own_serializer(schema)):
            return True
        # A setting of the class may write dates and durations in another form than the default, ISO 8601.
        if kind in _TEMPORAL and any(config.get(name, "iso8601") != "iso8601" for name in _TEMPORAL[kind]):
            return True
        # Stop at an inner pydantic class. `has_validator` tests for pydantic's compiled validator, which every model
        # and pydantic dataclass has. A plain dataclass has none, so the search continues with its fields.
        if kind in ("model", "dataclass") and has_validator(schema["cls"]):
            return False
        if kind == "definition-ref" and schema["schema_ref"] not in seen:
            seen.add(schema["schema_ref"])
            return self.is_customised(self.named[schema["schema_ref"]], config, seen)
        return self.is_customised([inner for key, inner in schema.items() if key not in _NO_SCHEMAS], config, seen)

    def may_hide(self, schema: Mapping[str, Any]) -> bool:
        """Return whether the JSON of a part may leave out or mask some of its data.

        That is the case if the part has a secret, an excluded field or a serializer of the application, at any depth.
        """
        waiting = [schema]
        seen = set[str]()
        while waiting:
            for part in _all_parts(waiting.pop()):
                # pydantic's secret types are recognized by the names of the functions that serialize them.
                is_secret = "secret" in getattr(part.get("serialization", {}).get("function"), "__name__", "")
                is_excluded = part.get("serialization_exclude") or part.get("serialization_exclude_if")
                if is_secret or is_excluded or self._has_serializer(part):
                    return True
                if part["type"] == "definition-ref" and part["schema_ref"] not in seen:
                    seen.add(part["schema_ref"])
                    waiting.append(self.named[part["schema_ref"]])
        return False

    def hidden_aliases(self) -> frozenset[str] | None:
        """Return all keys under which JSON may have a field that has an alias and may hide something.

        For ``token: SecretStr = Field(alias="Token")``, these are ``Token`` and ``token``.

        The result is None if the class as a whole has a serializer, so that nothing is known about its fields.
        """
        described = self.fields()
        if described is None:
            return None
        fields, _, _ = described
        keys = []
        for name, field in fields.items():
            has_alias = "validation_alias" in field or "serialization_alias" in field
            if has_alias and self.may_hide(field):
                keys.append(field.get("serialization_alias", name))
                keys += [path[0] for path in input_paths(name, field)]
        return frozenset(keys)

    def _has_serializer(self, schema: Mapping[str, Any]) -> bool:
        """Return whether a part has a serializer, unless that is known to be one of pydantic's own functions.

        A serializer without a function, such as a format string, always counts.
        """
        serializer = schema.get("serialization")
        return serializer is not None and ("function" not in serializer or is_foreign_hook(serializer["function"]))


_TEMPORAL = {
    **dict.fromkeys(("datetime", "date", "time"), ("ser_json_temporal",)),
    "timedelta": ("ser_json_temporal", "ser_json_timedelta"),
}
"""The settings of a model that change the JSON of each type."""
_NO_SCHEMAS = ("metadata", "default", "config", "definitions", "expected", "members", "function")
"""The keys of a part that ``is_customised`` skips.

The parts in ``definitions`` only count where a reference leads to them. The other keys hold settings and values.
Unlike ``_NOT_VALIDATING``, this leaves the parts for serializing in the search.
"""


def _is_own_serializer(schema: Mapping[str, Any]) -> bool:
    """Return whether the serializer of a model is its own ``@model_serializer``, and not one from an annotation."""
    decorators = schema["cls"].__pydantic_decorators__.model_serializers.values()
    return any(decorator.func is schema["serialization"].get("function") for decorator in decorators)


def _all_parts(schema: Any) -> Iterator[Mapping[str, Any]]:
    """Yield all parts of a schema. Unlike :func:`schema_parts`, this includes the parts that only serializing uses."""
    if isinstance(schema, dict):
        is_schema = isinstance(schema.get("type"), str)
        if is_schema:
            yield schema
        # Continue with the dict's values, as a list. In a part, `metadata` and `default` are skipped. In a dict of
        # fields, these are ordinary names of fields, so nothing is skipped.
        schema = [inner for key, inner in schema.items() if not is_schema or key not in ("metadata", "default")]
    if isinstance(schema, (list, tuple)):
        for inner in schema:
            yield from _all_parts(inner)


@functools.lru_cache(maxsize=1024)
def class_parts(cls: Any) -> Sequence[Mapping[str, Any]]:
    """Return the :func:`schema_parts` of a class."""
    return list(schema_parts(cls.__pydantic_core_schema__))


def has_iterators(cls: Any) -> bool:
    """Return whether a class is one of pydantic's, and has an ``Iterable`` at any depth."""
    return has_validator(cls) and any(part["type"] == "generator" for part in class_parts(cls))
