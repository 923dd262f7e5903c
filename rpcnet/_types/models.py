"""Reads the fields of typed dicts, named tuples, msgspec structs and pydantic models.

For each such class, :func:`read_model` returns a ``Model``: its fields, a function that takes an object apart, and a
function that creates an object. ``fields.py`` does the same for attrs classes and dataclasses, and :func:`model_of`
works for every kind of class.

``Model(fields, build, content)`` has the two functions in this order: ``build`` creates an object from a dict of its
fields, and ``content`` returns that dict for an object. ``Field(name, annotation, argument, default)`` describes one
field, where ``argument`` is the name of the constructor's parameter. ``has_code`` says that ``build`` runs code of the
application, and ``is_validated`` that pydantic or msgspec validates the objects.

The rules of this file:

* msgspec and pydantic are optional. Their classes are recognized by their attributes, and each library is only
  imported for a program that uses one of its classes.
* msgspec and pydantic create and validate their own objects. For pydantic, see ``pydantic_classes.py``.
* pydantic's special types, such as ``EmailStr``, are sent as what they contain: text, a date or a number.
* A field that an object does not have is not sent, and is missing at the receiver as well. That applies to an optional
  key of a typed dict, a field of a pydantic model that was never set, and a field of a struct that is ``UNSET``.
"""

from __future__ import annotations

import dataclasses
import datetime as dt
import enum
import sys
import types
import typing
import weakref
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any

import attrs
import msgspec

from .adapters import field_adapters
from .delegation import with_delegates
from .fields import EXTRA_KEY, Field, Model, Unsupported, is_default, plain_model, type_hints
from .pydantic_kinds import aliases_of, config_of, is_pydantic_dataclass, is_pydantic_model, reject_repeated

_PYDANTIC_TYPES: Mapping[str, Any] = {
    "EmailStr": str,
    **dict.fromkeys(("AwareDatetime", "NaiveDatetime", "PastDatetime", "FutureDatetime"), dt.datetime),
    **dict.fromkeys(("PastDate", "FutureDate"), dt.date),
    "ByteSize": int,
    "Json": Any,
}
"""Classes that only occur in annotations, and the types of their values."""
CYCLE = "nests too deep, or has a reference cycle; send a name or an id instead of an object that refers back"
"""The end of the error message for a ``RecursionError``."""
_PYDANTIC_URLS = ("_BaseUrl", "_BaseMultiHostUrl")
"""The names of the base classes of pydantic's URLs."""


def without_pydantic(annotation: Any) -> Any:
    """Return the builtin type of the values if an annotation is one of pydantic's types; otherwise the annotation."""
    if getattr(annotation, "__module__", None) in ("pydantic.types", "pydantic.networks"):
        return _PYDANTIC_TYPES.get(getattr(annotation, "__name__", ""), annotation)
    return annotation


def is_url_class(cls: type) -> bool:
    """Return whether a class is one of pydantic's URLs, which are created from text and return it as ``str(...)``."""
    return any(base.__module__ == "pydantic.networks" and base.__name__ in _PYDANTIC_URLS for base in cls.__mro__)


def is_typed_dict(cls: Any) -> bool:
    """Return whether a class is a ``TypedDict``, from ``typing`` or ``typing_extensions``."""
    return issubclass(cls, dict) and hasattr(cls, "__total__")


def forbids_unknown_fields(cls: Any) -> bool:
    """Return whether a class tells pydantic or msgspec to refuse the fields that it does not declare."""
    if hasattr(cls, "__struct_fields__"):
        return bool(cls.__struct_config__.forbid_unknown_fields)
    return bool(config_of(cls).get("extra") == "forbid")


def same_classes(cls: type) -> tuple[type, ...]:
    """Return the other classes that are accepted for a class: ``Page`` for the pydantic model ``Page[int]``."""
    origin = getattr(cls, "__pydantic_generic_metadata__", {}).get("origin")
    return () if origin is None else (origin,)


def is_model(cls: type) -> bool:
    """Return whether a class is a typed dict, a named tuple, a msgspec struct or a pydantic model."""
    return _reader(cls) is not None


def _reader(cls: type) -> Callable[[Any], Model] | None:
    """Return the function that reads this kind of class; None for the kinds that this file does not read."""
    if attrs.has(cls) or dataclasses.is_dataclass(cls):
        return None
    if is_typed_dict(cls):
        return _typed_dict
    if issubclass(cls, tuple) and hasattr(cls, "_fields"):
        return _named_tuple
    if hasattr(cls, "__struct_fields__"):
        return _struct
    if not is_pydantic_model(cls):
        return None
    from .pydantic_classes import read_pydantic_model  # noqa: PLC0415 - most programs do not use pydantic

    return read_pydantic_model


_READ: weakref.WeakKeyDictionary[type, Model] = weakref.WeakKeyDictionary()
"""The cache of :func:`read_model`."""


def read_model(cls: type) -> Model | None:
    """Return the ``Model`` of a class; None if :func:`is_model` is false for it.

    Raises:
        Unsupported: an annotation is missing or contains an undefined name, or an object cannot be created from its
            fields.
    """
    reader = _reader(cls)
    if reader is None:
        return None
    model = _READ.get(cls)
    if model is None:
        model = _READ[cls] = reader(cls)
    return model


def model_of(cls: type, fields: Mapping[str, Field]) -> Model:
    """Return the ``Model`` of a class of any kind, given the fields that are sent."""
    if not is_pydantic_model(cls) and not is_pydantic_dataclass(cls):
        return read_model(cls) or plain_model(cls, fields)
    from .pydantic_classes import read_pydantic_dataclass, read_pydantic_model  # noqa: PLC0415 - only for pydantic

    # A delegated field is sent as the JSON data that pydantic writes for it. Only pydantic's classes have such fields.
    # `with_delegates` makes `build` accept that data. A pydantic dataclass is first read as a plain dataclass.
    if as_json := [name for name, field in fields.items() if field.delegate]:
        if is_pydantic_dataclass(cls):
            return with_delegates(read_pydantic_dataclass(cls, plain_model(cls, fields), as_json), fields)
        return with_delegates(read_pydantic_model(cls, as_json), fields)
    model = read_model(cls) or plain_model(cls, fields)
    return read_pydantic_dataclass(cls, model) if is_pydantic_dataclass(cls) else model


def _named_tuple(cls: Any) -> Model:
    if "_fields" not in vars(cls):
        raise Unsupported("it derives from a named tuple, and may have data of its own; use a dataclass")
    hints = type_hints(cls)
    for name in cls._fields:
        if name not in hints:
            raise Unsupported(f"{cls.__name__}.{name} has no annotation")
    defaults = cls._field_defaults
    fields = {name: Field(name, hints[name], name, defaults.get(name, attrs.NOTHING)) for name in cls._fields}
    return Model(fields, lambda values: cls(**values), cls._asdict)


def _typed_dict(cls: Any) -> Model:
    full = type_hints(cls, include_extras=True)  # with Required, NotRequired and Annotated
    fields = {
        name: Field(name, hint, name, attrs.NOTHING, may_be_absent=not _is_required(cls, name, full[name]))
        for name, hint in type_hints(cls).items()
    }

    def content(value: dict[str, Any]) -> dict[str, Any]:
        """Return a typed dict as it is, after checking that it only has declared keys."""
        for key in value:
            if key not in fields:
                raise ValueError(f"it has no key {key!r:.40}, which would be lost")
        return value

    # An "open" typed dict also accepts keys that it does not declare. The codec expects these keys in a dict of their
    # own, under `EXTRA_KEY`: `open_content` puts them there, and `open_build` takes them out. None of them may be the
    # alias of a declared key; see `reject_repeated`.
    def open_content(value: dict[str, Any]) -> dict[str, Any]:
        undeclared = {key: inner for key, inner in value.items() if key not in fields}
        reject_repeated(aliases, undeclared)
        return value | {EXTRA_KEY: undeclared} if undeclared else value

    def open_build(values: dict[str, Any]) -> dict[str, Any]:
        undeclared = values.pop(EXTRA_KEY, {})
        reject_repeated(aliases, undeclared)
        values.update(undeclared)
        return values

    if (extra := _extra_items(cls)) is not None:
        aliases = _aliases_of_keys(cls, full)  # The two functions above use this variable.
        return Model(fields, open_build, open_content, extra=extra)
    return Model(fields, lambda values: values, content)


def _aliases_of_keys(cls: Any, hints: Mapping[str, Any]) -> frozenset[str]:
    """Return the aliases that pydantic gives to the keys of a typed dict."""
    # Look for `Field(...)` at any depth of the annotations. The list grows while the loop runs.
    pieces = list(hints.values())
    for piece in pieces:
        pieces += typing.get_args(piece)
    declared = aliases_of(piece for piece in pieces if type(piece).__name__ == "FieldInfo")

    generator = config_of(cls).get("alias_generator")
    if generator is None:
        return declared
    generated: list[Any] = []
    for name in hints:  # The generator is a function, or an `AliasGenerator` with several aliases for each name.
        generated += [generator(name)] if callable(generator) else generator.generate_aliases(name)
    return declared.union(alias for alias in generated if isinstance(alias, str))


def _extra_items(cls: Any) -> Any:
    """Return the annotation of the values under a typed dict's undeclared keys; None if it allows no such keys.

    A typed dict allows them through ``extra_items`` (PEP 728), through pydantic's ``extra="allow"``, or through a base.
    """
    extra = getattr(cls, "__extra_items__", typing.Never)
    if getattr(cls, "__closed__", None):
        return None
    # Without ``extra_items``, the attribute is missing or is the sentinel ``NoExtraItems``. ``Never`` allows no value.
    if extra not in (typing.Never, None) and not repr(extra).endswith("NoExtraItems"):
        # Resolve forward references. `get_type_hints` only takes an object that has annotations, so `holder` is one.
        holder = types.SimpleNamespace(__annotations__={"it": extra})
        module_names = getattr(sys.modules.get(cls.__module__), "__dict__", {})
        try:
            return typing.get_type_hints(holder, module_names, include_extras=True)["it"]
        except NameError:
            return None
    if setting := config_of(cls).get("extra"):
        return Any if setting == "allow" else None
    bases = (typing.get_origin(base) or base for base in getattr(cls, "__orig_bases__", ()))
    return next(filter(None, map(_extra_items, bases)), None)


def _is_required(cls: Any, name: str, hint: Any) -> bool:
    """Return whether a key is required.

    ``Required`` or ``NotRequired`` in the resolved ``hint`` decides first. The class's own ``__required_keys__``
    overlooks these markers if its annotations are strings.
    """
    while getattr(typing.get_origin(hint), "__name__", "") in ("Annotated", "ReadOnly"):
        hint = typing.get_args(hint)[0]
    origin = typing.get_origin(hint)
    return origin is typing.Required or (origin is not typing.NotRequired and name in cls.__required_keys__)


def _struct_fields(cls: Any, hints: Mapping[str, Any]) -> dict[str, Field]:
    """Return the fields of a msgspec struct."""
    fields = {}
    for info in msgspec.structs.fields(cls):
        default: Any = attrs.NOTHING if info.default is msgspec.NODEFAULT else info.default
        if info.default_factory is not msgspec.NODEFAULT:
            default = attrs.Factory(info.default_factory)
        # UNSET is never sent, so `int | UnsetType` becomes `int`.
        hint = hints[info.name]
        others = [kind for kind in typing.get_args(hint) if kind is not msgspec.UnsetType]
        if typing.get_origin(hint) in (typing.Union, types.UnionType) and others:
            hint = typing.Union[tuple(others)]  # noqa: UP007 - computed
        fields[info.name] = Field(info.name, hint, info.name, default, may_be_absent=default is msgspec.UNSET)
    return fields


def _struct(cls: Any) -> Model:
    """Return the ``Model`` of a msgspec struct."""
    hints = type_hints(cls)
    fields = _struct_fields(cls, hints)
    # msgspec rejects some members of enums, and needs their numbers instead; see `_enum_number`. This dict has a
    # function for each field that may contain such a member, at any depth.
    enum_adapters = field_adapters(hints, _enum_number)
    defaults = [(name, field.default) for name, field in fields.items() if field.is_optional]

    def build(values: dict[str, Any]) -> Any:
        # Unlike the constructor, `msgspec.convert` validates the fields. It reads them from this object's attributes.
        source = types.SimpleNamespace(**values)
        for name, adapt in enum_adapters.items():
            if name in values:
                setattr(source, name, adapt(values[name]))
        for name, default in defaults:
            if name in values and is_default(values[name], default):
                # Let msgspec fill the default in. It does not validate defaults, so a class may have an invalid one.
                delattr(source, name)
        return msgspec.convert(source, cls, from_attributes=True)

    def without_unset(value: Any) -> dict[str, Any]:
        return {name: inner for name, inner in msgspec.structs.asdict(value).items() if inner is not msgspec.UNSET}

    may_be_unset = any(field.may_be_absent for field in fields.values())
    content = without_unset if may_be_unset else msgspec.structs.asdict
    return Model(fields, build, content, has_code=hasattr(cls, "__post_init__"), is_validated=True)


def _enum_number(annotation: Any) -> Callable[[Any], Any] | None:
    """Return a function that replaces a member of an enum by its number; None if the annotation needs none.

    msgspec only accepts the member of an enum of numbers if the member is an ``int`` itself.
    """
    if not isinstance(annotation, enum.EnumType) or issubclass(annotation, (int, str)):
        return None

    def number(value: Any) -> Any:
        inner = getattr(value, "value", None)
        return inner if type(value) is annotation and type(inner) is int else value

    return number


def explain(error: Exception, other_members: Collection[str] = ()) -> tuple[str, str]:
    """Return the place and the reason from an error that rejects an object, such as ``(".items[0]", "too long")``.

    pydantic's own message would show the values, which may be secret. pydantic reports an error for each
    member of a union. ``other_members`` are the names of the members that the data was not meant for.
    """
    if isinstance(error, RecursionError):
        return "", f"it {CYCLE}"
    library = type(error).__module__.partition(".")[0]
    if library == "pydantic_core" and hasattr(error, "errors"):
        details = error.errors(include_url=False, include_context=False, include_input=False)
        first = next((detail for detail in details if not _leads_through(detail["loc"], other_members)), details[0])
        steps = (f".{step:.40}" if isinstance(step, str) else f"[{step}]" for step in first["loc"])
        return "".join(steps), first["msg"].removeprefix("Value error, ")
    if library == "msgspec":
        problem, _, place = str(error).partition(" - at `$")
        return place.removesuffix("`"), problem
    return "", str(error)


def _leads_through(location: Iterable[object], members: Collection[str]) -> bool:
    """Return whether the location of a pydantic error is inside one of these members of a union."""
    # The step for a member is its name, or a text such as "function-after[check(), Card]".
    return any(str(step).rstrip("]").rpartition(" ")[2] in members for step in location)
