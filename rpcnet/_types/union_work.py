"""Refuses data for which pydantic would take exponential time.

pydantic validates a value against every member of a union, and continues with a member's other fields even after a
``Literal`` did not match. If two members contain the union again, each level of the data doubles the work::

    class Add(BaseModel):                  class Neg(BaseModel):
        op: Literal["add"]                     op: Literal["neg"]
        arg: Add | Neg | None                  arg: Add | Neg | None

Data that is nested 40 levels deep fits into a few hundred bytes, and has its innermost dict validated 2**40 times. The
validator cannot be interrupted, so :func:`with_work_limit` counts its work in advance.

A *step* is the validation of one value, or of ``_STEP_CHARACTERS`` of a text, with one schema. The *distinct* steps are
those that remain if no step were repeated. Their number grows only with the size of the data.

The rules of this file:

* The steps are counted in linear time, and only for schemas that have such a union.
* The limit is on the ratio of all steps to the distinct ones, so large data is not refused for its size.
* A quick estimate from the keys of the data (``_Branches``) accepts most data. Only the exact count (``_StepCounter``),
  which is slow, can refuse data.
* Both assume that pydantic tries every member, and that validators of the application keep the shape of the data.
"""

from __future__ import annotations

import collections
import functools
import itertools
import operator
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextvars import ContextVar
from typing import Any

from .core_schemas import (
    Schema,
    field_schemas,
    input_paths,
    item_schemas,
    member_schemas,
    parsed_text,
    schema_parts,
    wrapped_schema,
)

_MAX_REPEATS = 1000
"""How often the average step may be repeated, even in small data."""
_MAX_LARGE_REPEATS = 32
"""How often the average step may be repeated without using up free steps. This is the limit for large data."""
_FREE_STEPS = 250_000
"""How many steps each message may take beyond ``_MAX_LARGE_REPEATS``. They take a fraction of a second."""
_free_steps: ContextVar[list[int]] = ContextVar("rpcnet free steps of a message")
"""How many free steps the current message has left. The number is in a list so that it can be changed in place."""
_SCALARS = frozenset((int, float, bool, type(None)))
_EVERY_KEY = object()
"""The key in a count of readers for the schemas that read all keys or items, as the schema of a list does."""
_STEP_CHARACTERS = 256
_SEQUENCES = (list, tuple, set, frozenset, collections.deque)
_CONTAINERS = (dict, *_SEQUENCES)
_CLASSES = ("model", "dataclass")
TOO_DEEP = "it nests too deep for a recursive union of which pydantic tries each member; use Field(discriminator=...)"


def with_work_limit(validate: Callable[..., Any], parts: Sequence[Schema]) -> Callable[..., Any]:
    """Wrap a validator so that it raises ``ValueError`` for data that would take too many steps.

    ``parts`` are the :func:`schema_parts` of its schema. If the schema has no dangerous union, the result is
    ``validate`` itself.
    """
    branches = _Branches(parts)
    if not branches.refs:
        return validate
    estimate = branches.estimate
    parses_text = any(part["type"] == "json" for part in parts)

    def limited(data: Any, **options: Any) -> Any:
        given = (data.kwargs or {}) if "self_instance" in options else data  # the arguments of a dataclass
        if parses_text or not _spend(*estimate(given)):
            counter = _StepCounter(branches.named)
            if not _spend(counter.steps(parts[0], _Place(given)), counter.distinct):
                raise ValueError(TOO_DEEP)
        return validate(data, **options)

    return limited


def with_shared_limit(read: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Wrap a function that reads a message, so that all objects in the message share one budget of free steps."""

    def limited(message: Any) -> Any:
        token = _free_steps.set([_FREE_STEPS])
        try:
            return read(message)
        finally:
            _free_steps.reset(token)

    return limited


def _spend(steps: int, distinct: int) -> bool:
    """Return whether a count of steps is within the limits. If it is, deduct its excess from the free steps."""
    excess = steps - _MAX_LARGE_REPEATS * distinct
    if excess > 0:
        free = _free_steps.get([_FREE_STEPS])
        if excess > free[0] or steps > _MAX_REPEATS * distinct:
            return False
        free[0] -= excess
    return True


# --- schemas


class _Branches:
    """Finds the dangerous unions in a schema, and estimates the steps for a value from its keys alone.

    A *reader* of a key is a member of a union that passes the key's value on to a schema that leads back to the union.
    A union *branches* if one key has several readers. In the example at the top, ``"arg"`` has two.
    """

    def __init__(self, parts: Sequence[Schema]) -> None:
        self._parts = parts
        self.named = {part["ref"]: part for part in parts if "ref" in part}
        """The definitions: the parts that a ``definition-ref`` can refer to, by their ``ref``."""
        inside = functools.cache(lambda ref: list(schema_parts(self.named.get(ref))))
        self._refs_in = functools.cache(lambda ref: _refs(inside(ref)))
        """Returns the definitions to which a definition refers directly."""
        self._readers_of: Callable[[type], Any] = functools.lru_cache(maxsize=1024)(self._most_readers)
        self.refs = {ref for ref in _refs(parts) if any(self._branches(part, ref) for part in inside(ref))}
        """The definitions that contain a union that branches. If there is none, the schema is harmless."""

    def estimate(self, value: Any) -> tuple[int, int]:
        """Return the steps for a value if each key belonged to the worst union, and how many of them are distinct."""
        if (found := self._readers_of(type(value))) is None:
            return 1, 1
        readers, others, most = found
        items = value.items() if isinstance(value, dict) else self._items_of(value)
        own = 1
        steps = 0
        distinct = 0
        for key, inner in items:
            own += 1
            if (kind := type(inner)) is str or kind is bytes:
                own += len(inner) // _STEP_CHARACTERS
            elif kind not in _SCALARS and self._readers_of(kind):
                inner_steps, inner_distinct = self.estimate(inner)
                steps += inner_steps * readers.get(key, others)
                distinct += inner_distinct
        return steps + own * most, distinct + own * most

    def _items_of(self, value: Any) -> Iterable[tuple[Any, Any]]:
        """Return the indices and items of a sequence, or the names and attributes of an object."""
        if isinstance(value, _SEQUENCES):
            return enumerate(value)
        return [item for item in getattr(value, "__dict__", {}).items() if item[0] in self._keys]

    @functools.cached_property
    def _keys(self) -> set[str]:
        """The attributes that pydantic may read. The other attributes of an object may form cycles."""
        return {
            path[0] for part in self._parts for field in field_schemas(part).items() for path in input_paths(*field)
        }

    def _most_readers(self, kind: type) -> tuple[dict[Any, int], int, int] | None:
        """Return how many members may read each key of a type, any other key, and the maximum; None if none does."""
        places = [one for part in self._parts for one in (*field_schemas(part).values(), *_elements(part))]
        found = collections.Counter[Any]()
        for place in places:
            found |= self._readers(place, kind, self.refs)
        if not found and not issubclass(kind, _CONTAINERS):
            return None
        others = found.pop(_EVERY_KEY, 0)
        readers = {key: count + others for key, count in found.items()}
        return readers, others or 1, max(readers.values(), default=others or 1)

    def _branches(self, part: Schema, ref: str) -> bool:
        found = (self._readers(part, kind, {ref}) for kind in (dict, list) if part["type"] == "union")
        return any(readers.pop(_EVERY_KEY, 0) + max(readers.values(), default=0) > 1 for readers in found)

    def _readers(
        self, schema: Schema, kind: type, refs: set[str], above: tuple[int, ...] = ()
    ) -> collections.Counter[Any]:
        """Count how often a schema passes each key of a value to one that leads to some definitions."""
        found = collections.Counter[Any]()
        if id(schema) in above or not _enters(schema, kind):
            return found
        wrapped = wrapped_schema(schema, self.named)
        if inner := [wrapped] if wrapped else list(_tried(schema, kind, self.named)):
            counts = (self._readers(one, kind, refs, (*above, id(schema))) for one in inner)
            return functools.reduce(operator.or_ if schema.get("type") == "tagged-union" else operator.add, counts)

        # Any other schema reads the keys itself.
        if issubclass(kind, _SEQUENCES):
            others = item_schemas(schema)
        else:
            others = [schema.get("values_schema"), schema.get("extras_schema")] if issubclass(kind, dict) else []
            for name, field in field_schemas(schema).items():
                if self._leads_to(refs, field):
                    found.update({path[0] for path in input_paths(name, field)})
        if self._leads_to(refs, others):
            found[_EVERY_KEY] = 1
        return found

    def _leads_to(self, refs: set[str], schema: Any) -> bool:
        new = found = _refs(list(schema_parts(schema)))
        while new and refs.isdisjoint(found):
            new = set().union(*map(self._refs_in, new)) - found
            found = found | new
        return not refs.isdisjoint(found)


def _refs(parts: Sequence[Schema]) -> set[str]:
    return {part["schema_ref"] for part in parts if part["type"] == "definition-ref"}


def _tried(schema: Schema, kind: type, named: Mapping[str, Schema]) -> Iterator[Schema]:
    """Yield the members of a union that pydantic tries for a type of value. An object of a member's class ends that."""
    for member in member_schemas(schema):
        yield member
        resolved = named.get(member.get("schema_ref", ""), member)
        if resolved["type"] in _CLASSES and resolved["cls"] is kind and not _reads_objects(resolved, is_own=True):
            break


def _elements(schema: Schema) -> list[Schema]:
    """Return the schemas for the items of a sequence, the values of a dict, and the extra fields of a class."""
    return [*item_schemas(schema), *(schema[key] for key in ("values_schema", "extras_schema") if key in schema)]


def _reads_objects(schema: Schema, *, is_own: bool) -> bool:
    """Return whether a class validates an object's attributes. ``is_own`` says whether the object is of that class."""
    config = schema.get("config", {})
    again = schema.get("revalidate_instances", config.get("revalidate_instances")) == "always"
    return bool(again if is_own else config.get("from_attributes"))


# --- data


class _Place:
    """A position in the data, with the steps that have been counted for it.

    An object that occurs twice in the data has two places, because the receiver will get two objects.
    """

    def __init__(self, value: Any) -> None:
        self.value = value
        self.steps: dict[int, int] = {}
        """The steps that each schema takes for this place, by the id of the schema."""

    @functools.cached_property
    def inner(self) -> dict[Any, _Place]:
        """The places of the value's items or attributes, by index or key."""
        value = self.value
        if isinstance(value, _SEQUENCES):
            return dict(enumerate(map(_Place, value)))
        items = value if isinstance(value, dict) else getattr(value, "__dict__", {})
        return {key: _Place(item) for key, item in items.items()}

    @functools.cached_property
    def parsed(self) -> _Place:
        """The place of the data that a ``Json[...]`` would read from the value."""
        return _Place(parsed_text(self.value))

    def at(self, path: Sequence[Any]) -> _Place | None:
        step, *rest = path
        found = self.inner.get(step + len(self.inner) if type(step) is int and step < 0 else step)
        return found.at(rest) if rest and found is not None else found


class _StepCounter:
    """Counts the steps for one value exactly. It takes linear time, because each place remembers its counts."""

    def __init__(self, named: Mapping[str, Schema]) -> None:
        self._named = named
        self.distinct = 1
        """The number of distinct steps so far."""

    def steps(self, schema: Schema, place: _Place) -> int:
        """Return the steps of validating a place, including the repeated ones."""
        # Wrappers cost no steps.
        while (wrapped := wrapped_schema(schema, self._named)) is not None and _enters(schema, type(place.value)):
            schema, place = wrapped, place.parsed if schema.get("type") == "json" else place
        if id(schema) not in place.steps:
            value = place.value
            own_steps = 1 + (len(value) // _STEP_CHARACTERS if isinstance(value, (str, bytes)) else 0)
            place.steps[id(schema)] = own_steps  # It is stored before the recursion: a union may be its own member.
            self.distinct += own_steps
            counts = [0, *itertools.starmap(self.steps, self._next(schema, place))]
            # A tagged union tries only one member.
            place.steps[id(schema)] += max(counts) if schema.get("type") == "tagged-union" else sum(counts)
        return place.steps[id(schema)]

    def _next(self, schema: Schema, place: _Place) -> Iterator[tuple[Schema, _Place]]:
        """Yield the validations that a schema starts for a place, each as a schema and its place."""
        yield from ((member, place) for member in _tried(schema, type(place.value), self._named))
        yield from _inner_steps(schema, place)


def _enters(schema: Schema, kind: type) -> bool:
    """Return whether a schema passes values of this type on to its inner schemas.

    The schema of a class does not if it accepts or rejects an object without looking at its attributes.
    """
    if kind is type(None):
        return False
    if schema.get("type") not in _CLASSES or issubclass(kind, dict):
        return True
    is_own = schema["cls"] in kind.__mro__
    return _reads_objects(schema, is_own=is_own) or (bool(schema.get("root_model")) and not is_own)


_ANY: Schema = {"type": "any"}


def _inner_steps(schema: Schema, place: _Place) -> Iterator[tuple[Schema, _Place]]:
    kind, value = schema.get("type"), place.value
    if isinstance(value, _SEQUENCES):
        items = item_schemas(schema)
        yield from ((items[min(at, len(items) - 1)], one) for at, one in (place.inner.items() if items else ()))
    elif isinstance(value, dict) or kind in ("model-fields", "dataclass-args"):
        fields = field_schemas(schema)
        for name, field in fields.items():
            yield from ((field, one) for path in input_paths(name, field) if (one := place.at(path)) is not None)
        if others := schema.get("values_schema") or schema.get("extras_schema") or (fields and _ANY):
            yield from ((others, one) for key, one in place.inner.items() if key not in fields)
