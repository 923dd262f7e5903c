"""Resolves type aliases, which come from the ``type`` statement or from ``typing_extensions.TypeAliasType``.

The rules of this file:

* An alias stands for its value, with its arguments in place of its parameters. After ``type Pair[T] = tuple[T, T]``,
  ``Pair[int]`` stands for ``tuple[int, int]``. A parameter without an argument stands for its default, or for ``Any``.
* Only the outermost level is replaced. So an alias may contain itself, as in ``type Tree = list[Tree]``.
"""

from __future__ import annotations

import sys
import types
import typing
from collections.abc import Mapping, Sequence
from typing import Any

from .fields import Unsupported, evaluate_hints

MAX_NESTING = 16
"""How deep type arguments may nest. A type that contains itself with ever longer arguments would have no end."""
QUALIFIERS = ("Required", "NotRequired", "ReadOnly", "Final")
"""The names of the wrappers from ``typing`` that may enclose the type of a field without changing it."""


def is_alias(annotation: Any) -> bool:
    """Return whether an annotation is an alias, with or without arguments."""
    return type(typing.get_origin(annotation) or annotation).__name__ == "TypeAliasType"


def without_alias(annotation: Any) -> Any:
    """Return what an alias stands for; other annotations are returned unchanged.

    Raises:
        Unsupported: :func:`alias_value` raises it, or the alias only stands for itself.
    """
    for _ in range(MAX_NESTING):
        if not is_alias(annotation):
            return annotation
        annotation = alias_value(annotation)
    raise Unsupported("an alias can contain itself only inside a list, tuple, dict or class")


def alias_value(annotation: Any, *, include_extras: bool = False) -> Any:
    """Return the value of an alias, which may be another alias.

    Args:
        annotation: the alias, with or without arguments.
        include_extras: whether to keep ``Annotated``.

    Raises:
        Unsupported: the value cannot be evaluated, or the arguments do not match the parameters.
    """
    alias = typing.get_origin(annotation) or annotation
    arguments = typing.get_args(annotation)
    parameters = alias.__type_params__
    if not all(isinstance(parameter, typing.TypeVar) for parameter in parameters):
        raise Unsupported("the parameters of an alias must be single types")
    if len(arguments) > len(parameters):
        raise Unsupported(f"{alias.__name__} takes {len(parameters)} type arguments, got {len(arguments)}")
    if nesting(arguments) > MAX_NESTING:
        raise Unsupported("its type arguments nest too deep; an alias must contain itself with the same arguments")
    # The value may have forward references, which can name the alias, its parameters, or anything in its module.
    names = {named.__name__: named for named in (alias, *parameters)}
    module = getattr(sys.modules.get(alias.__module__), "__dict__", {})
    try:
        # `get_type_hints` only evaluates the annotations of an object, so the value is presented as one.
        holder = types.SimpleNamespace(__annotations__={"value": alias.__value__})
        value = evaluate_hints(holder, module, names, include_extras=include_extras)["value"]
        types_of = dict(zip(parameters, arguments, strict=False))
        for parameter in parameters[len(arguments) :]:
            has_default = hasattr(parameter, "has_default") and parameter.has_default()
            types_of[parameter] = filled(parameter.__default__, types_of) if has_default else Any
        return filled(value, types_of)
    except NameError as error:
        raise Unsupported(f"{alias.__name__} names {error.name!r}, which is not defined at module level") from None
    except (TypeError, AttributeError, SyntaxError) as error:
        raise Unsupported(f"the value of {alias.__name__} cannot be read: {error}") from None


def unspecified(parameter: Any) -> Any:
    """Return what a type variable of a class stands for if no type is given, as in pydantic."""
    if hasattr(parameter, "has_default") and parameter.has_default():
        return parameter.__default__
    constraints = getattr(parameter, "__constraints__", ())
    if constraints:
        return typing.Union[constraints]  # noqa: UP007 - computed
    return getattr(parameter, "__bound__", None) or Any


def filled(annotation: Any, types_of: Mapping[Any, Any]) -> Any:
    """Replace the type variables in an annotation. ``types_of`` maps each variable to its type."""
    if isinstance(annotation, typing.TypeVar):
        return types_of.get(annotation, annotation)
    parameters = getattr(annotation, "__parameters__", ()) if typing.get_origin(annotation) else ()
    if not parameters:
        return annotation
    return annotation[tuple([types_of.get(parameter, parameter) for parameter in parameters])]


def nesting(annotations: Sequence[Any]) -> int:
    """Return how deep the arguments of annotations nest."""
    return max((1 + nesting(typing.get_args(annotation)) for annotation in annotations), default=0)
