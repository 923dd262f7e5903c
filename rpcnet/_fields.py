"""The fields of attrs classes and dataclasses, and the code that a class runs when an object is created.

The rules of this file:

* An object is rebuilt from its fields, as ``copy`` does. Then the code of the class checks them: converters,
  validators, ``__post_init__`` or a custom ``__init__``.
* A class whose code needs more than the fields cannot be rebuilt, and is rejected when a service is declared.
"""

from __future__ import annotations

import dataclasses
import functools
import inspect
import types
import typing
import weakref
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from rpcnet import _attrs as attrs

from ._util.introspection import signature_of
from .errors import ApplicationError

_HOLDERS = (str, bytes, bytearray, int, float, complex, list, tuple, dict, set, frozenset)
"""Builtins whose objects contain data besides their fields."""
_HASH = "_attrs_cached_hash"
"""Where attrs stores the hash of an object with ``cache_hash=True``; its constructor sets it to None."""


class Unsupported(Exception):
    """An annotation that a service cannot use; the message is the rule.

    Users get it as a ConfigError, which adds the place.
    """


@attrs.frozen(eq=False)
class Field:
    """A field of a class."""

    name: str
    """The name of the field."""
    annotation: Any
    """The resolved annotation."""
    argument: str | None
    """The name of the constructor's parameter; None if the constructor does not take the field."""
    default: Any
    """The default, an :class:`attrs.Factory` for it, or ``attrs.NOTHING``."""
    is_compared: bool = True
    """Whether the field counts when objects are compared."""
    convert: Callable[[Any, Any], Any] | None = None
    """Takes a value and the object, and returns the value of the field."""
    validate: Callable[[Any, Any], object] | None = None
    """Takes the object and a value, and raises an error if the value is invalid."""
    may_be_absent: bool = False
    """Whether there are objects without this field, which is not sent then."""

    @property
    def is_optional(self) -> bool:
        """Whether an object can be created without it."""
        return self.argument is None or self.may_be_absent or self.default is not attrs.NOTHING

    def default_for(self, made: Any) -> Any:
        """Return the default for an object whose earlier fields are set; ``attrs.NOTHING`` if there is none."""
        default: Any = self.default
        if isinstance(default, attrs.Factory):  # type: ignore[arg-type]
            return default.factory(made) if default.takes_self else default.factory()
        return default


_READ: weakref.WeakKeyDictionary[type, Mapping[str, Field]] = weakref.WeakKeyDictionary()


def read_fields(cls: type) -> Mapping[str, Field]:
    """Return the fields of an attrs class or dataclass by name.

    They are read once, when the class is first used: by then, all names in its module are defined, and the fields stay
    known if the class gets the name of another module later.

    Raises:
        Unsupported: an annotation is missing or contains an undefined name.
    """
    fields = _READ.get(cls)
    if fields is None:
        fields = _READ[cls] = _resolve(cls)
    return fields


def type_hints(cls: type, *, include_extras: bool = False) -> dict[str, Any]:
    """Return the resolved annotations of a class.

    Raises:
        Unsupported: one of them contains an undefined name.
    """
    try:
        return typing.get_type_hints(cls, include_extras=include_extras)
    except NameError as error:
        raise Unsupported(f"{cls.__name__} names {error.name!r}, which is not defined at module level") from None


def _resolve(cls: type) -> Mapping[str, Field]:
    hints = type_hints(cls)
    found = _attrs_fields(cls, hints) if attrs.has(cls) else _dataclass_fields(cls, hints)
    return {field.name: field for field in found}


def _attrs_fields(cls: Any, hints: Mapping[str, Any]) -> Iterable[Field]:
    for each in attrs.fields(cls):
        yield Field(
            each.name,
            _hint(cls, each, hints),
            each.alias if each.init else None,
            each.default,
            bool(each.eq),
            _converter(each),
            None if each.validator is None else _validator(each),
        )


def _dataclass_fields(cls: Any, hints: Mapping[str, Any]) -> Iterable[Field]:
    for each in dataclasses.fields(cls):
        default: Any = each.default
        if each.default_factory is not dataclasses.MISSING:
            default = attrs.Factory(each.default_factory)
        elif default is dataclasses.MISSING:
            default = attrs.NOTHING
        yield Field(each.name, _hint(cls, each, hints), each.name if each.init else None, default, each.compare)


def _hint(cls: type, field: Any, hints: Mapping[str, Any]) -> Any:
    if field.init and field.name not in hints:
        raise Unsupported(f"{cls.__name__}.{field.name} has no annotation")
    return hints.get(field.name)


def _converter(field: Any) -> Callable[[Any, Any], Any] | None:
    converter = field.converter
    if converter is None:
        return None

    def convert(value: Any, made: Any) -> Any:
        try:
            return converter.__call__(value, made, field) if is_full else converter(value)
        except (TypeError, AttributeError):
            return value  # it expects raw input, such as text, and this value is already converted

    is_full = isinstance(converter, attrs.Converter)
    return convert


def _validator(field: Any) -> Callable[[Any, Any], object]:
    return lambda made, value: field.validator(made, field, value)


@attrs.frozen(eq=False)
class OwnCode:
    """The code that a class runs when an object is created, besides storing the fields."""

    run: Callable[[Any], object]
    """Runs the code for an object whose fields are set."""
    is_in_constructor: bool
    """Whether calling the constructor with converted fields stores these and then runs the same code."""


def own_code(cls: Any, fields: Iterable[Field]) -> OwnCode | None:
    """Return the code that a class runs when an object is created; None if it only stores and validates the fields.

    Raises:
        Unsupported: an object cannot be created from its fields alone.
    """
    for base in _HOLDERS:
        if issubclass(cls, base):
            raise Unsupported(f"it derives from {base.__name__}, and its content is not a field")
    if inspect.isabstract(cls):
        raise Unsupported("it is abstract; name the classes that implement it, as in Circle | Square")
    hook = _hook(cls)
    is_error = issubclass(cls, ApplicationError)
    if not is_error and (not _is_generated(cls.__init__) or hasattr(cls, "__attrs_pre_init__")):
        return OwnCode(_written_constructor(cls, fields), is_in_constructor=False)
    is_stored = all(field.convert is None and field.argument is not None for field in fields)
    is_stored = is_stored and (not is_error or cls.__init__ is ApplicationError.__init__)
    if hook is None and is_stored:
        return None
    return OwnCode(_generated_constructor(fields, hook), is_in_constructor=is_stored)


def empty_object(cls: type) -> Callable[[], Any]:
    """Return a function that creates an object without fields, bypassing the constructor."""
    made_by = (vars(base).get("__new__") for base in cls.__mro__)
    new = functools.partial(next(each for each in made_by if isinstance(each, types.BuiltinFunctionType)), cls)
    constructors = (getattr(getattr(cls, name, None), "__code__", None) for name in ("__init__", "__attrs_init__"))
    if not any(code is not None and _HASH in (*code.co_consts, *code.co_names) for code in constructors):
        return new

    def make() -> Any:
        made = new()
        object.__setattr__(made, _HASH, None)
        return made

    return make


def _is_generated(function: Any) -> bool:
    code = getattr(function, "__code__", None)
    return code is not None and (
        code.co_qualname.startswith("__create_fn__.") or code.co_filename.startswith("<attrs generated ")
    )


def _written_constructor(cls: Any, fields: Iterable[Field]) -> Callable[[Any], object]:
    if cls.__init__ is object.__init__:
        return lambda _: None
    parameters = list(signature_of(cls.__init__).parameters.values())[1:]
    names = {field.argument or field.name: field.name for field in fields}
    for parameter in parameters:
        is_required = parameter.default is parameter.empty and parameter.kind not in (
            parameter.VAR_POSITIONAL,
            parameter.VAR_KEYWORD,
        )
        if is_required and (parameter.name not in names or parameter.kind is parameter.POSITIONAL_ONLY):
            raise Unsupported(f"its __init__ needs {parameter.name!r}, which is not a field, so it cannot be recreated")
    if not any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters):
        names = {parameter.name: names[parameter.name] for parameter in parameters if parameter.name in names}
    return lambda made: made.__init__(**{argument: getattr(made, name) for argument, name in names.items()})


def _hook(cls: Any) -> Callable[[Any], object] | None:
    if attrs.has(cls):
        attrs_hook: Callable[[Any], object] | None = getattr(cls, "__attrs_post_init__", None)
        return attrs_hook
    hook = getattr(cls, "__post_init__", None)
    if hook is None:
        return None
    arguments = []
    for field in cls.__dataclass_fields__.values():
        if field._field_type is dataclasses._FIELD_INITVAR:  # type: ignore[attr-defined]  # noqa: SLF001
            if field.default is dataclasses.MISSING:
                raise Unsupported(
                    f"its __post_init__ needs {field.name!r}, an InitVar, which objects do not store; give it a default"
                )
            arguments.append(field.default)
    return (lambda made: hook(made, *arguments)) if arguments else hook


def _generated_constructor(fields: Iterable[Field], hook: Callable[[Any], object] | None) -> Callable[[Any], object]:
    converters = [(field.name, field.convert) for field in fields if field.convert is not None]
    validators = [(field.name, field.validate) for field in fields if field.validate is not None]
    if hook is not None and not converters and not validators:
        return hook

    def run(made: Any) -> None:
        for name, convert in converters:
            if hasattr(made, name):
                object.__setattr__(made, name, convert(getattr(made, name), made))
        for name, validate in validators:
            if hasattr(made, name):
                validate(made, getattr(made, name))
        if hook is not None:
            hook(made)

    return run
