"""Finds out how much pydantic or msgspec really does when it validates an object of a class.

The *native codec*, rpcnet's fast serializer in Rust, checks the types of fields while it reads them. If validation
would do no more than that, the codec can skip it. If validation runs code of the application, the native codec must
leave that step to Python. ``codec/planner.py`` asks :func:`validation_of` which case applies.

The answer comes from the library's own description of the class. For pydantic, that is the *core schema*, a tree of
dicts that are called *parts*. For msgspec, it is the result of ``msgspec.inspect.type_info``.

The rules of this file:

* The answer is for fields that have exactly the annotated types already, as they do when the native codec has read
  them.
* A schema is *plain* if it accepts such fields unchanged. Only what the tables here list counts as plain, so an option
  that a later version of a library adds is never skipped by accident.
"""

from __future__ import annotations

import enum
import importlib
import typing
from collections.abc import Iterable, Mapping
from typing import Any

from .constraints import is_field_info
from .core_schemas import class_parts
from .pydantic_kinds import has_validator, is_pydantic_model


class Validation(enum.Enum):
    """What validating an object amounts to."""

    TYPES = "types"
    """Validation accepts the fields as they are."""
    CONSTRAINTS = "constraints"
    """Validation may reject or change the fields, but only runs code of the library."""
    CODE = "code"
    """Validation may run code of the application."""


def validation_of(cls: Any) -> Validation:
    """Return what validation amounts to for a class of pydantic or msgspec.

    The caller must have ruled out that the class has validators, because this function does not look for them.
    """
    if hasattr(cls, "__struct_fields__"):  # a msgspec struct
        return Validation.TYPES if _is_plain_struct(cls) else Validation.CONSTRAINTS
    parts = class_parts(cls)
    if any(map(_has_callback, parts)):
        return Validation.CODE
    is_plain = is_pydantic_model(cls) and all(map(_is_plain_schema, parts)) and not _has_own_schema(cls, [])
    return Validation.TYPES if is_plain else Validation.CONSTRAINTS


_PURE_CHECKS = frozenset(
    {
        *("Gt", "Ge", "Lt", "Le", "Interval", "MultipleOf", "MinLen", "MaxLen", "Len", "Meta"),
        *("StringConstraints", "AllowInfNan", "UuidVersion", "UrlConstraints", "_PydanticGeneralMetadata"),
    }
)
"""The names of the classes of constraints that run no code of the application."""


def is_pure(metadata: Iterable[Any]) -> bool:
    """Return whether the constraints in an annotation only run code of their library."""
    return all(
        type(item).__name__ in _PURE_CHECKS
        and type(item).__module__.partition(".")[0] in ("annotated_types", "pydantic", "msgspec")
        for item in metadata
    )


# --- pydantic

_ALIASES = ("validation_alias", "serialization_alias", "serialization_exclude", "serialization_exclude_if")
"""The keys for the aliases of a field and for its exclusion from JSON. They do not affect its value."""
_PLAIN_KEYS: Mapping[str, tuple[str, ...]] = {
    **dict.fromkeys(("any", "none", "bool", "int", "float", "str", "bytes", "date", "uuid"), ()),
    **dict.fromkeys(("datetime", "time", "timedelta"), ("microseconds_precision",)),
    **dict.fromkeys(("list", "set", "frozenset"), ("items_schema",)),
    "tuple": ("items_schema", "variadic_item_index"),
    "dict": ("keys_schema", "values_schema"),
    "literal": ("expected",),
    "enum": ("cls", "members", "sub_type", "missing"),
    "nullable": ("schema",),
    "union": ("choices",),
    "tagged-union": ("choices", "discriminator", "strict", "from_attributes"),
    "default": ("schema", "default", "default_factory", "default_factory_takes_data"),
    "definitions": ("schema", "definitions"),
    "definition-ref": ("schema_ref",),
    "model": ("cls", "schema", "config", "custom_init", "root_model", "frozen", "generic_origin"),
    "model-fields": ("fields", "model_name", "computed_fields"),
    "model-field": ("schema", "frozen", *_ALIASES),
    "dataclass": ("cls", "schema", "config", "fields", "post_init", "frozen", "slots"),
    "dataclass-args": ("dataclass_name", "fields", "computed_fields", "collect_init_only"),
    "dataclass-field": ("name", "schema", "kw_only", "init", "frozen", *_ALIASES),
}
"""The plain types of pydantic's core schemas, each with the keys that it may have and still be plain."""
_COMMON_KEYS = ("type", "ref", "metadata", "serialization")
"""The keys that any plain part may have."""
_PLAIN_SETTINGS = (
    *("title", "from_attributes", "validate_by_alias", "validate_by_name", "serialize_by_alias", "loc_by_alias"),
    *("hide_input_in_errors", "validation_error_cause", "cache_strings", "ser_json_timedelta", "ser_json_bytes"),
)
"""The settings of a class that do not change what happens to valid fields."""


def _is_plain_schema(part: Mapping[str, Any]) -> bool:
    """Return whether one part of a core schema accepts values of its type unchanged."""
    keys = _PLAIN_KEYS.get(part["type"])
    if keys is None or any(key not in keys and key not in _COMMON_KEYS for key in part):
        return False
    # For a union, these are the types of its members. Two kinds of union are not plain, even with plain members.
    choices = [choice.get("type") for choice in part.get("choices", ()) if isinstance(choice, dict)]
    if choices.count("list") > 1:
        return False  # For `list[int] | list[str]`, the native codec would accept a list that mixes both item types.
    if "any" in choices and any(kind in ("model", "dataclass", "definition-ref") for kind in choices):
        return False  # For `Model | Any`, pydantic may turn plain data into an object.
    return all(
        name in _PLAIN_SETTINGS or (name == "extra_fields_behavior" and value in ("ignore", "forbid"))
        for name, value in part.get("config", {}).items()
    )


def _has_own_schema(annotation: Any, seen: list[Any]) -> bool:
    """Return whether the application has replaced pydantic's schema for a part of an annotation.

    Such a schema may accept less than the type does. ``seen`` collects the parts that have been examined.
    """
    if any(annotation is earlier for earlier in seen):
        return False
    seen.append(annotation)
    hook = getattr(annotation, "__get_pydantic_core_schema__", None)
    # pydantic's own classes have this hook too, so only a hook from another module counts.
    is_foreign = hook is not None and not (getattr(hook, "__module__", None) or "").startswith("pydantic.")
    if is_foreign or type(annotation).__name__ == "GetPydanticSchema":
        return True
    # Search everything that the annotation consists of: its arguments, the type behind a NewType, an alias or a type
    # variable, and the fields of a class.
    inner = [typing.get_origin(annotation), *typing.get_args(annotation)]
    inner += [getattr(annotation, name, None) for name in ("__supertype__", "__value__", "__bound__")]
    if is_field_info(annotation):  # pydantic's description of a field
        inner += [annotation.annotation, *annotation.metadata]
    elif has_validator(annotation):  # a model or a dataclass of pydantic
        inner += annotation.__pydantic_fields__.values()
    return any(_has_own_schema(part, seen) for part in inner if part is not None)


def _has_callback(part: Mapping[str, Any]) -> bool:
    """Return whether a schema calls a function that is not a validator: a discriminator or a predicate."""
    # pydantic wraps a `Predicate` or `Not` of annotated_types in a function of its own, so only the closure shows it.
    closure = getattr(part.get("function"), "__closure__", None) or ()
    names = (type(cell.cell_contents).__name__ for cell in closure)
    return callable(part.get("discriminator")) or any(name in ("Predicate", "Not") for name in names)


# --- msgspec

_PLAIN_INFOS = frozenset(
    {
        *("AnyType", "NoneType", "BoolType", "IntType", "FloatType", "StrType", "BytesType", "UUIDType"),
        *("DateTimeType", "DateType", "TimeType", "TimeDeltaType", "DecimalType", "EnumType", "LiteralType"),
        *("ListType", "SetType", "FrozenSetType", "VarTupleType", "TupleType", "DictType", "UnionType"),
        *("StructType", "Field"),
    }
)
"""The classes in ``msgspec.inspect`` that describe plain types, as long as they have no constraints."""
_INNER = ("fields", "type", "types", "item_type", "item_types", "key_type", "value_type")
"""The attributes of a type's description that hold further descriptions."""
_DESCRIPTIVE = (
    *("cls", "values", "name", "encode_name", "required", "default", "default_factory"),
    *("tag_field", "tag", "array_like", "forbid_unknown_fields"),
)
"""The attributes of a type's description that are not constraints."""


def _is_plain_struct(cls: type) -> bool:
    """Return whether a msgspec struct only has plain types without constraints, at any depth."""
    msgspec: Any = importlib.import_module("msgspec")
    try:
        waiting = [msgspec.inspect.type_info(cls)]
    except TypeError:  # msgspec cannot validate it
        return False
    seen = set()  # the ids of the descriptions that were examined, because a struct may contain itself
    while waiting:
        info = waiting.pop()
        if type(info).__name__ not in _PLAIN_INFOS:
            return False
        if id(info) not in seen:
            seen.add(id(info))
            for name, value in msgspec.structs.asdict(info).items():
                if name in _INNER:
                    waiting += value if isinstance(value, tuple) else [value]
                elif name not in _DESCRIPTIVE and value is not None:
                    return False  # The attribute is a constraint, such as `ge`.
    return True
