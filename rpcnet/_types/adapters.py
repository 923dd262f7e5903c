"""Finds the parts of a field's value that must be converted before pydantic or msgspec can take the value."""

from __future__ import annotations

import collections
import functools
import typing
from collections.abc import Callable, Mapping, Sequence
from types import UnionType
from typing import Any

from .frozen_dicts import DICTS, FrozenDict

Adapter = Callable[[Any], Any]
"""Converts the value of a field. It returns a value that needs no conversion as it is."""


def field_adapters(annotations: Mapping[str, Any], for_part: Callable[[Any], Adapter | None]) -> dict[str, Adapter]:
    """Return an adapter for each field whose annotation has a part that needs one, at any depth.

    Args:
        annotations: the annotation of each field.
        for_part: returns the adapter for the values of one part of an annotation, or None if they need none.
    """
    adapters = {name: _adapter(annotation, for_part, ()) for name, annotation in annotations.items()}
    return {name: adapt for name, adapt in adapters.items() if adapt is not None}


def _adapter(annotation: Any, for_part: Callable[[Any], Adapter | None], above: tuple[Any, ...]) -> Adapter | None:
    """Return the adapter for an annotation, if it needs one.

    ``above`` has the annotations that enclose this one, which ends the recursion if an alias contains itself.
    """
    direct = for_part(annotation)
    if direct is not None or annotation in above:
        return direct
    inside = functools.partial(_adapter, for_part=for_part, above=(*above, annotation))
    origin = typing.get_origin(annotation)
    arguments = typing.get_args(annotation)
    if origin is typing.Annotated:
        return inside(arguments[0])
    for name in ("__supertype__", "__value__"):  # a NewType or an alias
        if origin is None and hasattr(annotation, name):
            return inside(getattr(annotation, name))
    # The adapters for the type arguments, or None for each that needs none. The arguments of a Literal are not types.
    inner = [] if origin is typing.Literal else [inside(argument) for argument in arguments if argument is not Ellipsis]
    if not any(inner):
        return None
    if origin in (typing.Union, UnionType):
        others = [member for member, adapt in zip(arguments, inner, strict=True) if adapt is None]
        return functools.partial(_adapt_member, others, [adapt for adapt in inner if adapt is not None])
    return functools.partial(_adapt_elements, [adapt or _unchanged for adapt in inner])


def _unchanged(value: Any) -> Any:
    return value


def _adapt_member(others: Sequence[Any], adapters: Sequence[Adapter], value: Any) -> Any:
    """Adapt the value of a union with the first adapter that changes it. ``others`` are the members without one."""
    if type(value) in others:
        return value
    for adapt in adapters:
        adapted = adapt(value)
        if adapted is not value:
            return adapted
    return value


def _adapt_elements(adapters: Sequence[Adapter], value: Any) -> Any:
    """Return a container of the same class with adapted elements, given one adapter for each of its type arguments."""
    if isinstance(value, collections.Counter):
        return collections.Counter({adapters[0](key): count for key, count in value.items()})
    if isinstance(value, DICTS):
        adapted = {adapters[0](key): adapters[-1](inner) for key, inner in value.items()}
        if isinstance(value, FrozenDict):
            return FrozenDict(adapted)
        if isinstance(value, collections.defaultdict):
            return collections.defaultdict(value.default_factory, adapted)
        return collections.OrderedDict(adapted) if isinstance(value, collections.OrderedDict) else adapted
    if type(value) is collections.deque:
        return collections.deque(map(adapters[0], value), value.maxlen)
    if type(value) not in (list, tuple, set, frozenset):
        return value
    # A tuple of fixed length has an adapter for each position. The other containers have only one.
    return type(value)(adapters[index % len(adapters)](inner) for index, inner in enumerate(value))
