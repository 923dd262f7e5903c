"""Reads the fields of attrs classes and dataclasses, and creates objects from fields that have arrived.

An object is sent field by field, so the receiver needs a way to create it again. Calling the constructor is not always
possible or correct: a handwritten ``__init__`` may take other arguments, and an attrs converter may expect raw input.
This file works out, once for each class, how to do it, and returns the answer as a :class:`Model`. ``models.py`` does
the same for the other kinds of classes, and uses :class:`Field` and :class:`Model` from here.

Start with :func:`read_fields` and :func:`plain_model`. The rest is shared with other files: :func:`is_default`,
:func:`evaluate_hints`, and the attributes of ``Field`` and ``Model`` that only matter for pydantic or msgspec.

The rules of this file:

* If calling the constructor stores the fields unchanged, the receiver calls it. Otherwise the receiver creates an empty
  object and sets its fields, as ``copy`` does.
* In both cases the *own code* of the class runs, so that it can reject invalid fields from a peer. That is its
  converters, its validators, its ``__post_init__``, or its handwritten ``__init__``.
* If that code needs more than the fields, no object can be created. Such a class is rejected when a service is
  declared.
"""

from __future__ import annotations

import annotationlib
import collections
import contextlib
import dataclasses
import functools
import inspect
import sys
import threading
import types
import typing
import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import attrs
import msgspec

from rpcnet._util.introspection import signature_of
from rpcnet.errors import ApplicationError

from .frozen_dicts import DICTS
from .pydantic_kinds import is_pydantic_dataclass, is_pydantic_model
from .rows import is_row_class

_HOLDERS = (str, bytes, bytearray, int, float, complex, list, tuple, *DICTS, set, frozenset)
"""Builtins whose objects contain data besides their fields. Their subclasses are rejected: that data would be lost."""
_HASH = "_attrs_cached_hash"
"""Where attrs stores the hash of an object with ``cache_hash=True``; its constructor sets it to None."""

UNSET_KEY = "$rpcnet.unset"
"""A key beside the fields of a pydantic model. It lists the fields that are sent although they were never set."""
EXTRA_KEY = "__pydantic_extra__"
"""A key beside the fields of an object. Its value is the dict of the extra fields, which the class does not declare.

On the wire, extra fields look like the other fields.
"""


class Unsupported(Exception):
    """An annotation that a service cannot use; the message is the rule.

    Users get it as a ConfigError, which adds the place.
    """


class Delegate(msgspec.Struct, frozen=True, eq=False):
    """How pydantic converts a field for which rpcnet has no converter. The field is then sent as pydantic's JSON data.

    See ``delegation.py``.
    """

    dump: Callable[..., Any]
    """Takes the object and ``exclude_unset``, and returns the JSON data of the field."""
    parse: Callable[[Any], Any]
    """Returns the value for JSON data, without running the validators of the class."""
    hashes: bool
    """Whether pydantic may hash numbers from the data, as the elements of a set or the keys of a dict."""
    parses_text: bool
    """Whether the annotation has a ``Json[...]``, whose text may hold further containers."""


class Field(msgspec.Struct, frozen=True, eq=False):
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
    """Runs the field's attrs converter. It takes a value and the object, and returns the value to store."""
    validate: Callable[[Any, Any], object] | None = None
    """Runs the field's attrs validator. It takes the object and a value, and raises if the value is invalid."""
    must_arrive: bool = False
    """Whether the receiver could not compute this field, although the constructor does not take it.

    That is the case in an ``ApplicationError`` with a custom ``__init__``, which does not run at the receiver.
    """
    may_be_absent: bool = False
    """Whether an object may lack this field, as a typed dict may lack a key. An absent field is not sent."""
    declared: Any = None
    """The annotation as the class declares it, if that differs from ``annotation``; otherwise None."""
    delegate: Delegate | None = None
    """How pydantic converts the field; None if rpcnet converts it."""
    is_partial: bool = False
    """Whether ``annotation`` lacks some of the declared members of a union, or some constraints.

    If the field's class is used inside a pydantic class, pydantic then converts it instead of rpcnet.
    """

    @property
    def is_optional(self) -> bool:
        """Whether an object can be created without this field."""
        return self.argument is None or self.may_be_absent or self.default is not attrs.NOTHING

    def default_for(self, instance: Any) -> Any:
        """Return the default for an object whose earlier fields are set; ``attrs.NOTHING`` if there is none."""
        default: Any = self.default
        if isinstance(default, attrs.Factory):  # type: ignore[arg-type]
            return default.factory(instance) if default.takes_self else default.factory()
        return default


class Model(msgspec.Struct, frozen=True, eq=False):
    """How the objects of a class are taken apart and created. It exists for every class, not only for pydantic's."""

    fields: Mapping[str, Field]
    """The fields that are sent."""
    build: Callable[[dict[str, Any]], Any]
    """Creates an object from a dict of its fields. The class's own code runs, and raises if the fields are invalid."""
    content: Callable[[Any], dict[str, Any]]
    """Returns the dict of an object's fields. It raises if the object has further data, which would be lost."""
    has_code: bool = False
    """Whether ``build`` runs code of the application, which may change the fields or the objects inside them."""
    can_restore: bool = False
    """Whether the receiver may undo a change that this code repeats on every run, such as ``self.price *= 100``.

    The sender's object has had that change already. So the receiver runs the code, and then sets the field back to the
    value that has arrived (``codec/rebuilding.py``). This is true for attrs classes and dataclasses.
    """
    is_validated: bool = False
    """Whether pydantic or msgspec validates the objects, at the sender too."""
    knows_unset: bool = False
    """Whether the result of ``content`` may have ``UNSET_KEY``, because pydantic tracks which fields were set."""
    private: Callable[[Any], dict[str, Any]] | None = None
    """Returns the attributes of an object that are not sent, so that the sender can check that none would be lost."""
    extra: Any = None
    """The annotation of the extra fields; None if there are none. Otherwise ``content`` may add ``EXTRA_KEY``."""


def is_sentinel(value: Any) -> bool:
    """Return whether a value is a sentinel of PEP 661, from Python 3.15 or from ``typing_extensions``."""
    kind = type(value)
    return kind.__name__ in ("sentinel", "Sentinel") and kind.__module__ in ("builtins", "typing_extensions")


def without_sentinels(annotation: Any) -> Any:
    """Return a union without its sentinels, which are never sent: ``str | MISSING`` becomes ``str``."""
    members = typing.get_args(annotation) if typing.get_origin(annotation) is typing.Union else ()
    others = tuple([member for member in members if not is_sentinel(member)])
    return typing.Union[others] if 0 < len(others) < len(members) else annotation  # noqa: UP007 - computed


def is_default(value: Any, default: Any) -> bool:
    """Return whether a value is so similar to a default that the default can take its place, so it can be left out.

    Equality is not enough. ``Decimal("0.00")`` equals ``Decimal("0")``, ``(1,)`` equals ``(True,)``, and one instant in
    two time zones is equal too, yet the application can tell them apart.
    """
    if value is default:
        return True
    try:
        # An array, which has a `shape`, only counts if it is the default itself, because its `==` returns an array.
        is_equal = type(value) is type(default) and not hasattr(value, "shape") and value == default
        return is_equal and (type(value) in (int, str, bytes) or _has_same_details(value, default))
    except ValueError, ArithmeticError, RecursionError:  # The value contains arrays, a signalling NaN, or itself.
        return False


def _has_same_details(value: Any, other: Any) -> bool:
    """Return whether two equal values of one class also agree in what comparisons ignore."""
    if isinstance(value, (set, frozenset)):
        elements = {element: element for element in other}  # This finds the element of `other` that equals a given one.
        return all(is_default(element, elements[element]) for element in value)
    parts = _parts(value)
    other_parts = _parts(other)
    if parts is None or other_parts is None:
        # The reprs must be equal too. But a class without a `__repr__` only shows the object's address, which always
        # differs. So a value also passes if its repr is the one that it has inherited from `object`.
        return repr(value) in (repr(other), object.__repr__(value))
    return len(parts) == len(other_parts) and all(map(is_default, parts, other_parts))


def _parts(value: Any) -> Sequence[Any] | None:
    """Return the elements of a container or the fields of an object; None for other values."""
    if isinstance(value, (list, tuple, collections.deque)):
        return value
    if isinstance(value, Mapping):
        return list(value.items())
    if is_pydantic_model(type(value)):
        return [value.__pydantic_fields_set__, *value]  # Which fields were set, and then the pairs of name and value.
    if attrs.has(type(value)):
        names = [field.name for field in attrs.fields(type(value)) if field.init or field.eq]
    elif dataclasses.is_dataclass(value):
        names = [field.name for field in dataclasses.fields(value) if field.init or field.compare]
    elif hasattr(value, "__struct_fields__"):
        names = value.__struct_fields__
    else:
        return None
    return [getattr(value, name, None) for name in names]


_READ: weakref.WeakKeyDictionary[type, Mapping[str, Field]] = weakref.WeakKeyDictionary()
"""The cache of :func:`read_fields`."""


def read_fields(cls: type) -> Mapping[str, Field]:
    """Return the fields of an attrs class or dataclass by name.

    The fields are read once, when the class is first used. By then, all names in its module are defined. Annotations
    are resolved in the module that ``__module__`` names, so the cache also keeps them valid if that attribute changes.

    Raises:
        Unsupported: an annotation is missing or contains an undefined name.
    """
    fields = _READ.get(cls)
    if fields is None:
        fields = _READ[cls] = _resolve(cls)
    return fields


def evaluate_hints(holder: Any, *arguments: Any, **options: Any) -> dict[str, Any]:
    """Return ``typing.get_type_hints(...)``, in which ``pd.Series[float]`` means ``pd.Series``.

    ``pd.Series`` is only generic for type checkers, and subscripting it raises ``TypeError``. In that case, the class
    is made subscriptable while the annotations are evaluated a second time.
    """
    try:
        return typing.get_type_hints(holder, *arguments, **options)
    except TypeError:
        series = getattr(sys.modules.get("pandas"), "Series", None)
        if series is None:
            raise

    def subscript(cls: Any, item: Any) -> Any:
        """Return the class without its argument.

        Other threads see this method too, so a subclass that really is generic, such as pandera's, keeps its behaviour.
        """
        return getattr(super(series, cls), "__class_getitem__", lambda _: cls)(item)

    with _SUBSCRIPTING, contextlib.ExitStack() as stack:
        if not hasattr(series, "__class_getitem__"):
            series.__class_getitem__ = classmethod(subscript)
            stack.callback(delattr, series, "__class_getitem__")
        return typing.get_type_hints(holder, *arguments, **options)


_SUBSCRIPTING = threading.RLock()
"""Held while :func:`evaluate_hints` has made ``pd.Series`` subscriptable."""


def type_hints(cls: type, *, include_extras: bool = False) -> dict[str, Any]:
    """Return the resolved annotations of a class. An annotation that is not needed for sending may be missing.

    Raises:
        Unsupported: the annotation of a field that may be sent contains an undefined name.
    """
    hints = _needed_hints(cls, include_extras=include_extras)
    if is_pydantic_dataclass(cls):
        return hints  # pydantic converts the fields whose unions have sentinels.
    return {name: without_sentinels(hint) for name, hint in hints.items()}


def _needed_hints(cls: type, *, include_extras: bool) -> dict[str, Any]:
    with contextlib.suppress(NameError, AttributeError, TypeError):
        return evaluate_hints(cls, include_extras=include_extras)
    # Some annotation only works for type checkers. That is harmless if it belongs to a `ClassVar` or the like. So read
    # all annotations in the format that leaves such parts unevaluated, and then evaluate only the needed ones.
    hints = evaluate_hints(cls, include_extras=True, format=annotationlib.Format.FORWARDREF)
    holder = types.SimpleNamespace(__annotations__={name: hints[name] for name in hints if _may_be_sent(cls, name)})
    module_names = getattr(sys.modules.get(cls.__module__), "__dict__", {})
    try:
        return evaluate_hints(holder, module_names, include_extras=include_extras)
    except NameError as error:
        raise Unsupported(f"{cls.__name__} names {error.name!r}, which is not defined at module level") from None


def _may_be_sent(cls: Any, name: str) -> bool:
    """Return whether an annotated name is a field that the constructor takes, or that counts in comparisons."""
    if attrs.has(cls):
        return any(field.name == name and (field.init or field.eq) for field in attrs.fields(cls))
    if dataclasses.is_dataclass(cls):
        return any(field.name == name and (field.init or field.compare) for field in dataclasses.fields(cls))
    return True


def _resolve(cls: type) -> Mapping[str, Field]:
    hints = type_hints(cls)
    fields = _attrs_fields(cls, hints) if attrs.has(cls) else _dataclass_fields(cls, hints)
    return {field.name: field for field in fields}


def _attrs_fields(cls: Any, hints: Mapping[str, Any]) -> Iterable[Field]:
    skips_init = issubclass(cls, ApplicationError) and cls.__init__ is not ApplicationError.__init__
    for attribute in attrs.fields(cls):
        yield Field(
            name=attribute.name,
            annotation=_hint(cls, attribute, hints),
            argument=attribute.alias if attribute.init else None,
            default=attribute.default,
            is_compared=bool(attribute.eq),
            convert=_converter(attribute),
            validate=None if attribute.validator is None else _validator(attribute),
            must_arrive=skips_init and not attribute.init and bool(attribute.eq) and attribute.name in hints,
        )


def _dataclass_fields(cls: Any, hints: Mapping[str, Any]) -> Iterable[Field]:
    for declared in dataclasses.fields(cls):
        name = declared.name
        default: Any = declared.default
        if declared.default_factory is not dataclasses.MISSING:
            default = attrs.Factory(declared.default_factory)
        elif default is dataclasses.MISSING:
            default = attrs.NOTHING
        field = Field(name, _hint(cls, declared, hints), name if declared.init else None, default, declared.compare)
        yield _with_pydantic(field, cls.__pydantic_fields__.get(name)) if is_pydantic_dataclass(cls) else field


def _with_pydantic(field: Field, info: Any) -> Field:
    """Return a field with the alias and the default from its ``pydantic.Field``."""
    if info is None:  # pydantic does not know all fields with init=False
        return field
    default = attrs.NOTHING if info.is_required() else info.default
    if info.default_factory is not None:
        default = attrs.Factory(info.default_factory)
    argument = info.validation_alias if isinstance(info.validation_alias, str) else field.name
    is_taken = field.argument is not None and info.init is not False
    return msgspec.structs.replace(field, argument=argument if is_taken else None, default=default)


def _hint(cls: type, field: Any, hints: Mapping[str, Any]) -> Any:
    """Return the annotation of a field. It may only be missing (None) if the constructor does not take the field."""
    if field.init and field.name not in hints:
        raise Unsupported(f"{cls.__name__}.{field.name} has no annotation")
    return hints.get(field.name)


def _converter(field: Any) -> Callable[[Any, Any], Any] | None:
    """Return ``Field.convert`` for an attribute of an attrs class."""
    converter = field.converter
    if converter is None:
        return None
    takes_instance = isinstance(converter, attrs.Converter)

    def convert(value: Any, instance: Any) -> Any:
        try:
            return converter.__call__(value, instance, field) if takes_instance else converter(value)
        except TypeError, AttributeError:
            return value  # The converter expects raw input, such as text, and this value is converted already.

    return convert


def _validator(field: Any) -> Callable[[Any, Any], object]:
    """Return ``Field.validate`` for an attribute of an attrs class."""
    return lambda instance, value: field.validator(instance, field, value)


class OwnCode(msgspec.Struct, frozen=True, eq=False):
    """The code that a class runs when an object is created, besides storing the fields."""

    run: Callable[[Any], object]
    """Runs the code for an object whose fields are set."""
    is_in_constructor: bool
    """Whether the constructor stores the fields unchanged and then runs this code, so that calling it is enough."""


def own_code(cls: Any, fields: Iterable[Field]) -> OwnCode | None:
    """Return the code that a class runs when an object is created; None if it only stores the fields.

    Raises:
        Unsupported: an object cannot be created from its fields alone.
    """
    for base in _HOLDERS:
        if issubclass(cls, base):
            raise Unsupported(f"it derives from {base.__name__}, and its content is not a field")
    if inspect.isabstract(cls):
        raise Unsupported("it is abstract; name the classes that implement it, as in Circle | Square")
    hook = _post_init_hook(cls)

    # A handwritten `__init__` is the class's own code. So is a generated one that first calls `__attrs_pre_init__`.
    # That does not apply to an `ApplicationError`, whose own `__init__` is skipped. Its fields are set directly.
    is_error = issubclass(cls, ApplicationError)
    if not is_error and (not _is_generated(cls.__init__) or hasattr(cls, "__attrs_pre_init__")):
        return OwnCode(_written_constructor(cls, fields), is_in_constructor=False)

    # The constructor is generated. It may still run converters, validators, setters and a hook. The receiver cannot
    # simply call it if a converter would get a value that is converted already, or if it does not take every field.
    stores_unchanged = all(field.convert is None and field.argument is not None for field in fields)
    if is_error and cls.__init__ is not ApplicationError.__init__:
        stores_unchanged = False
    # Storing a field already runs a setter, so `OwnCode.run` has nothing to add. But a setter may change the value, so
    # the class must count as having code.
    has_setters = _has_own_setattr(cls) or any(_is_property(cls, field.name) for field in fields)
    if hook is None and stores_unchanged and not has_setters and not any(field.validate for field in fields):
        return None
    return OwnCode(_generated_constructor(fields, hook), is_in_constructor=stores_unchanged)


def _has_own_setattr(cls: Any) -> bool:
    """Return whether the application has written the ``__setattr__`` of a class, and not attrs or dataclasses."""
    method = cls.__setattr__
    if not isinstance(method, types.FunctionType):
        return False
    return not _is_generated(method) and not method.__globals__.get("__name__", "").startswith("attr.")


def _is_property(cls: type, name: str) -> bool:
    """Return whether assigning a field runs the setter of a descriptor. A slot does not count."""
    descriptor = inspect.getattr_static(cls, name, None)
    return hasattr(type(descriptor), "__set__") and not isinstance(descriptor, types.MemberDescriptorType)


def plain_model(cls: type, fields: Mapping[str, Field]) -> Model:
    """Return the :class:`Model` of an attrs class or a dataclass, given the fields that are sent."""
    code = own_code(cls, fields.values())
    # A database row needs its constructor, because nothing else prepares it for SQLAlchemy.
    if code is None or code.is_in_constructor or is_row_class(cls):
        build = _build_by_calling(cls, fields)
    else:
        build = _build_by_setting(cls, code.run)
    nothing = attrs.NOTHING

    def content(value: Any) -> dict[str, Any]:
        """Return the fields that are set. A field with ``init=False`` may never have been assigned."""
        return {name: inner for name in fields if (inner := getattr(value, name, nothing)) is not nothing}

    return Model(fields, build, content, has_code=code is not None, can_restore=True)


def _build_by_calling(cls: type, fields: Mapping[str, Field]) -> Callable[[dict[str, Any]], Any]:
    """Return a ``Model.build`` that passes the fields to the constructor."""
    # A parameter may have another name than its field, such as `size` for the attrs field `_size`.
    renamed = {name: field.argument for name, field in fields.items() if field.argument != name}
    if not renamed:
        return lambda values: cls(**values)
    return lambda values: cls(**{renamed.get(name) or name: value for name, value in values.items()})


def _build_by_setting(cls: type, run: Callable[[Any], object]) -> Callable[[dict[str, Any]], Any]:
    """Return a ``Model.build`` that sets the fields of an empty object, and then passes the object to ``run``."""
    new = empty_object(cls)
    fields = tuple(read_fields(cls).values())  # This includes the fields that are not sent, which get their defaults.

    def build(values: dict[str, Any]) -> Any:
        instance = new()
        for field in fields:
            value = values[field.name] if field.name in values else field.default_for(instance)
            if value is not attrs.NOTHING:
                object.__setattr__(instance, field.name, value)
        run(instance)
        return instance

    return build


def empty_object(cls: type) -> Callable[[], Any]:
    """Return a function that creates an object without fields, bypassing the constructor."""
    # A `__new__` that is written in Python is bypassed too.
    methods = (vars(base).get("__new__") for base in cls.__mro__)
    builtin_new = next(method for method in methods if isinstance(method, types.BuiltinFunctionType))
    new = functools.partial(builtin_new, cls)
    if not caches_hash(cls):
        return new

    def make() -> Any:
        instance = new()
        object.__setattr__(instance, _HASH, None)
        return instance

    return make


def caches_hash(cls: type) -> bool:
    """Return whether the constructor of an attrs class also prepares the cache for its hash."""
    # Look for the name of the cache in the code of the generated constructor.
    constructors = (getattr(getattr(cls, name, None), "__code__", None) for name in ("__init__", "__attrs_init__"))
    return any(code is not None and _HASH in (*code.co_consts, *code.co_names) for code in constructors)


def _is_generated(function: Any) -> bool:
    """Return whether attrs or dataclasses has generated a function."""
    code = getattr(function, "__code__", None)
    return code is not None and (
        code.co_qualname.startswith("__create_fn__.") or code.co_filename.startswith("<attrs generated ")
    )


def _written_constructor(cls: Any, fields: Iterable[Field]) -> Callable[[Any], object]:
    """Return a function that runs a handwritten ``__init__`` on an object, with the object's fields as arguments.

    Raises:
        Unsupported: ``__init__`` has a required parameter that no field can fill.
    """
    if cls.__init__ is object.__init__:
        return lambda _: None
    parameters = list(signature_of(cls.__init__).parameters.values())[1:]  # without `self`
    names = {field.argument or field.name: field.name for field in fields}  # from parameters to fields
    for parameter in parameters:
        is_variadic = parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
        is_required = parameter.default is parameter.empty and not is_variadic
        if is_required and (parameter.name not in names or parameter.kind is parameter.POSITIONAL_ONLY):
            raise Unsupported(f"its __init__ needs {parameter.name!r}, which is not a field, so it cannot be recreated")
    if not any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters):
        # Without `**kwargs`, pass only the fields for which `__init__` has a parameter.
        names = {parameter.name: names[parameter.name] for parameter in parameters if parameter.name in names}
    return lambda self: self.__init__(**{argument: getattr(self, name) for argument, name in names.items()})


def _post_init_hook(cls: Any) -> Callable[[Any], object] | None:
    """Return a function that runs ``__attrs_post_init__`` or ``__post_init__``; None if the class has neither."""
    if attrs.has(cls):
        attrs_hook: Callable[[Any], object] | None = getattr(cls, "__attrs_post_init__", None)
        return attrs_hook
    hook = getattr(cls, "__post_init__", None)
    if hook is None:
        return None
    # `__post_init__` takes the InitVars as arguments. They are not sent, so it gets their defaults.
    arguments = []
    for field in cls.__dataclass_fields__.values():
        if field._field_type is dataclasses._FIELD_INITVAR:  # type: ignore[attr-defined]  # noqa: SLF001
            if field.default is dataclasses.MISSING:
                raise Unsupported(
                    f"its __post_init__ needs {field.name!r}, an InitVar, which objects do not store; give it a default"
                )
            arguments.append(field.default)
    return (lambda instance: hook(instance, *arguments)) if arguments else hook


def _generated_constructor(fields: Iterable[Field], hook: Callable[[Any], object] | None) -> Callable[[Any], object]:
    """Return a function that does what a generated ``__init__`` does after storing: convert, validate, run the hook."""
    converters = [(field.name, field.convert) for field in fields if field.convert is not None]
    validators = [(field.name, field.validate) for field in fields if field.validate is not None]
    if hook is not None and not converters and not validators:
        return hook

    def run(instance: Any) -> None:
        # A field with `init=False` and without a default is not set yet, so it is skipped. The hook may set it.
        for name, convert in converters:
            if hasattr(instance, name):
                object.__setattr__(instance, name, convert(getattr(instance, name), instance))
        for name, validate in validators:
            if hasattr(instance, name):
                validate(instance, getattr(instance, name))
        if hook is not None:
            hook(instance)

    return run
