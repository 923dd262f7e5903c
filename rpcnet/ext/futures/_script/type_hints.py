"""Keeps annotations that cannot be pickled from failing a task. Most tasks never read them.

Functions and classes of the user's script *travel* to workers by value, that is, pickled with all their attributes.
The rules of this file:

* An annotation travels as an object if it can, because libraries such as pydantic do read annotations.
* An annotation that cannot be pickled travels as text, as with ``from __future__ import annotations``. Testing each
  annotation would slow down all programs. So :func:`despite_annotations` first pickles everything unchanged. Only if
  that fails does it make a *second attempt*, in which each annotation is tested.
* Annotations are evaluated when they are read. That fails if they name something that only a type checker imports.
  Such names travel as forward references.
"""

from __future__ import annotations

import copy
import sys
import typing
from annotationlib import Format, get_annotations
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from types import FunctionType
from typing import Any, TypeAlias, TypeVar

from .scopes import MAIN, Namespace

_CanTravel: TypeAlias = Callable[[object], bool]
"""Tests whether a value can be pickled."""
_is_second_attempt = ContextVar("is_second_attempt", default=False)
"""True during the second attempt of :func:`despite_annotations`. The functions of this file that picklers call read
it."""


def despite_annotations[**P, T](pickle: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
    """Call a function that pickles. If it fails, call it again with text for the annotations that cannot travel."""
    try:
        return pickle(*args, **kwargs)
    except Exception:  # noqa: BLE001 - any other cause fails the second attempt too
        token = _is_second_attempt.set(True)
    # The second attempt is outside the `except` block, so that its error is not chained to the first error.
    try:
        return pickle(*args, **kwargs)
    finally:
        _is_second_attempt.reset(token)


def travelling(annotations: Namespace, can_travel: _CanTravel) -> Namespace:
    """Return the annotations to pickle for a function or a class. Only a second attempt replaces any with text."""
    if not _is_second_attempt.get():
        return annotations
    return {name: _or_text(annotation, can_travel) for name, annotation in annotations.items()}


def _or_text(annotation: object, can_travel: _CanTravel) -> object:
    """Return an annotation itself if it can be pickled, and otherwise its text."""
    if can_travel(annotation):
        return annotation
    return annotation.__qualname__ if isinstance(annotation, type) else repr(annotation)


def correct_class(cls: type, attributes: Namespace, can_travel: _CanTravel) -> None:
    """Adjust the annotations in ``attributes``, the dictionary that is pickled for a class."""
    # A class has a function that computes its annotations, and a cache for the result.
    if vars(cls).get("__annotate_func__") or vars(cls).get("__annotations_cache__"):
        attributes["__annotations_cache__"] = travelling(_evaluated(cls), can_travel)  # cloudpickle may drop them
    if type(attributes.get("__annotations__")) is dict:
        attributes["__annotations__"] = travelling(attributes["__annotations__"], can_travel)
    if _is_second_attempt.get() and "__dataclass_fields__" in attributes:
        # Each field of a dataclass has its annotation too. Change copies, because the script still uses the fields.
        fields = {name: copy.copy(field) for name, field in attributes["__dataclass_fields__"].items()}
        for field in fields.values():
            field.type = _or_text(field.type, can_travel)
        attributes["__dataclass_fields__"] = fields


def are_readable(function: FunctionType) -> bool:
    """Return whether cloudpickle can read the annotations of a function."""
    try:
        return function.__annotations__ is not None
    except Exception:  # noqa: BLE001 - they may be any expression
        return False


def readable_copy(function: FunctionType) -> FunctionType:
    """Return a copy of a function whose annotations can be read: names that do not exist become forward references."""
    twin = FunctionType(function.__code__, function.__globals__, closure=function.__closure__)
    for name in "__name__", "__qualname__", "__module__", "__doc__", "__defaults__", "__kwdefaults__", "__dict__":
        setattr(twin, name, getattr(function, name))
    twin.__annotations__ = _evaluated(function)
    return twin


def _evaluated(definition: Any) -> Namespace:
    """Return the lazy annotations, with forward references or text for the names that do not exist."""
    for form in Format.FORWARDREF, Format.STRING:
        with suppress(Exception):
            return get_annotations(definition, format=form)
    return {}


# --- Reducers for objects of `typing`
#
# Pickle sends `UserId = NewType("UserId", int)` as the name `__main__.UserId`, which a worker cannot import. Each
# reducer returns what `__reduce__` would, to build the object again, or `NotImplemented` for the usual treatment.


def _is_importable(value: Any) -> bool:
    """Return whether a worker can import a value by its module and name, so that the usual pickle works."""
    return value.__module__ != MAIN and getattr(sys.modules.get(value.__module__), value.__name__, None) is value


def _reduce_parameter(parameter: Any) -> Any:
    """Reduce a ``ParamSpec`` or ``TypeVarTuple``."""
    return NotImplemented if _is_importable(parameter) else (type(parameter), (parameter.__name__,))


def _reduce_type_variable(variable: Any) -> Any:
    """Leave a ``TypeVar`` to cloudpickle, unless evaluating its bound or its constraints fails."""
    try:
        _ = variable.__bound__, variable.__constraints__  # For `def f[T: Bound]`, reading them evaluates them.
    except NameError:  # They name something that only a type checker imports, so leave them out.
        return TypeVar, (variable.__name__,)
    return NotImplemented


def _reduce_new_type(value: Any) -> Any:
    """Reduce a ``NewType``. The third element is its state, which restores the module in which it was defined."""
    if _is_importable(value):
        return NotImplemented
    return typing.NewType, (value.__qualname__, value.__supertype__), {"__module__": value.__module__}


def _reduce_forward_reference(reference: Any) -> Any:
    """Reduce a ``ForwardRef`` without the namespaces in which it would be evaluated, which may hold anything."""
    make = partial(reference.__class__, module=reference.__forward_module__, is_class=reference.__forward_is_class__)
    return make, (reference.__forward_arg__,)


def _reduce_alias(alias: Any) -> Any:
    """Reduce an alias from a ``type`` statement."""
    if _is_importable(alias):
        return NotImplemented
    try:
        value = alias.__value__
    except NameError as error:  # The value names something that only a type checker imports. Use that name as text.
        value = error.name
    if alias.__type_params__:
        # A generic alias. If it is recursive, its value travels as text.
        if _contains(value, alias):
            value = repr(value)  # The constructor needs the value before the alias exists.
        return partial(alias.__class__, type_params=alias.__type_params__), (alias.__name__, value)
    # The value may contain the alias itself, as in `type Tree = list[Tree]`. So loading first creates an alias that
    # refers to an empty list, then loads the value, and finally puts the value into that list. The tuple is the long
    # form of `__reduce__`: a function, its arguments, the state, no items of a list or dict, and the state's setter.
    holder: list[object] = []
    return _make_alias, (alias.__name__, holder), (holder, value), None, None, _set_alias_value


def _contains(hint: object, alias: object) -> bool:
    """Return whether a type hint uses a generic alias, as ``list[Tree[T]]`` uses ``Tree``."""
    return typing.get_origin(hint) is alias or any(_contains(inner, alias) for inner in typing.get_args(hint))


def _make_alias(name: str, holder: list[object]) -> object:
    """Return an alias for ``holder[0]``, which is set later. Only the ``type`` statement evaluates a value lazily."""
    code = compile("type Alias = holder[0]", "<alias>", "exec")
    # The name of an alias is read-only, so put the real name into the compiled statement.
    constants = tuple(name if constant == "Alias" else constant for constant in code.co_consts)
    namespace = {"__name__": MAIN, "holder": holder}
    exec(code.replace(co_consts=constants), namespace)  # noqa: S102 - the text above
    return namespace["Alias"]


def _set_alias_value(_: object, state: tuple[list[object], object]) -> None:
    holder, value = state
    holder.append(value)


REDUCERS: dict[type, Callable[[Any], Any]] = {
    typing.NewType: _reduce_new_type,
    typing.ParamSpec: _reduce_parameter,
    typing.ParamSpecArgs: lambda args: (getattr, (args.__origin__, "args")),
    typing.ParamSpecKwargs: lambda kwargs: (getattr, (kwargs.__origin__, "kwargs")),
    typing.TypeVarTuple: _reduce_parameter,
    typing.TypeAliasType: _reduce_alias,
    TypeVar: _reduce_type_variable,
    typing.ForwardRef: _reduce_forward_reference,
}
