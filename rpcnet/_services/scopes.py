"""What the names and the type variables in the annotations of a service's method stand for.

A method may be inherited from a generic class::

    class Repo[T]:
        @rpcnet.rpc
        async def get(self, key: str) -> T | None: ...


    @rpcnet.service
    class Users(Repo[User]): ...

In the contract of ``Users``, the result of ``get`` is ``User | None``.
"""

from __future__ import annotations

import inspect
import sys
import types
import typing
from collections.abc import Callable, Mapping
from typing import Any

import msgspec

from rpcnet._types.fields import evaluate_hints


class Scope(msgspec.Struct, frozen=True):
    """The context in which the annotations of one method of a class are evaluated."""

    cls: type
    """The class, which may have inherited the method."""
    names: Mapping[str, Any]
    """The names that the annotations may use in addition to those of the method's module."""
    types_of: Mapping[Any, Any]
    """The type for each type variable of the generic class that defines the method."""

    def evaluate(self, holder: Any, *, include_extras: bool) -> dict[str, Any]:
        """Return the evaluated annotations of an object. Raises the errors of ``typing.get_type_hints``."""
        if not self.types_of:
            return evaluate_hints(holder, localns=dict(self.names), include_extras=include_extras)
        generic = evaluate_hints(holder, localns=dict(self.names), include_extras=True)
        specific = {name: _substituted(hint, self.types_of) for name, hint in generic.items()}
        # The type arguments are evaluated too, because they may be strings, as in `Repo["User"]`, or have metadata.
        module_names = getattr(sys.modules.get(self.cls.__module__), "__dict__", {})
        holder = types.SimpleNamespace(__annotations__=specific)
        return evaluate_hints(holder, module_names, dict(self.names), include_extras=include_extras)


def names_in(cls: type) -> Mapping[str, type]:
    """Return the names that annotations in a class may use in addition to those of its module."""
    # Methods are not included: one called "list" must not hide the type from the other methods.
    inner = {name: member for name, member in vars(cls).copy().items() if isinstance(member, type)}
    return {**inner, cls.__name__: cls}


def scope_of(cls: type, function: Callable[..., Any], names: Mapping[str, type]) -> Scope:
    """Return the scope of a method that a class defines or inherits. ``names`` is the result of :func:`names_in`."""
    definer = _definer(cls, function)
    variables = {variable.__name__: variable for variable in definer.__type_params__}
    return Scope(cls, {**variables, **names}, _type_arguments(cls, definer, {}))


def _definer(cls: type, function: Callable[..., Any]) -> type:
    """Return the class in whose body a method was written. A subclass may have a wrapper of the same method."""
    original = inspect.unwrap(function)
    for base in reversed(cls.__mro__):
        member = vars(base).get(function.__name__)
        if inspect.isfunction(member) and inspect.unwrap(member) is original:
            return base
    return cls


def _type_arguments(cls: type, wanted: type, own: Mapping[Any, Any]) -> Mapping[Any, Any]:
    """Return what the type variables of the base class ``wanted`` stand for. ``own`` says that for those of ``cls``."""
    if cls is wanted:
        return own
    for written in types.get_original_bases(cls):
        base = typing.get_origin(written) or written
        if wanted in getattr(base, "__mro__", ()):
            arguments = (_substituted(argument, own) for argument in typing.get_args(written))
            of_base = dict(zip(getattr(base, "__parameters__", ()), arguments, strict=False))
            if found := _type_arguments(base, wanted, of_base):
                return found
    return {}


def _substituted(annotation: Any, types_of: Mapping[Any, Any]) -> Any:
    """Replace the type variables in an annotation, including those of pydantic's generic models."""
    if isinstance(annotation, typing.TypeVar):
        return types_of.get(annotation, annotation)
    # pydantic's `Page[T]` is a class of its own, in which `typing` sees no variable.
    if isinstance(annotation, type):
        variables = getattr(annotation, "__pydantic_generic_metadata__", {}).get("parameters", ())
        if types_of.keys().isdisjoint(variables):
            return annotation
        return annotation[tuple([types_of.get(variable, variable) for variable in variables])]  # type: ignore[index]
    arguments = typing.get_args(annotation)
    replaced = tuple([_substituted(argument, types_of) for argument in arguments])
    if all(new is old for new, old in zip(replaced, arguments, strict=True)):
        return annotation
    origin: Any = typing.get_origin(annotation)
    return origin[replaced if len(replaced) > 1 else replaced[0]]
