"""Refuses data for which pydantic would take exponential time.

pydantic validates a value against every member of a union, and continues with a member's other fields even after a
``Literal`` did not match. If two members contain the union again, each level of the data doubles the work::

    class Add(BaseModel):                  class Neg(BaseModel):
        op: Literal["add"]                     op: Literal["neg"]
        arg: Add | Neg | None                  arg: Add | Neg | None

Data that is nested 40 levels deep fits into a few hundred bytes, and has its innermost dict validated 2**40 times. The
validator cannot be interrupted, so :func:`with_work_limit` counts its work in advance.

A *step* is the validation of one value with one *schema*. A schema is a dict in the tree with which pydantic describes
a class (see ``core_schemas.py``). A long text takes further steps. The *distinct* steps count each pair of value and
schema only once, however often pydantic repeats it. So their number grows only with the size of the data, and the ratio
of all steps to distinct steps says how often the average step is repeated.

The rules of this file:

* The steps are counted in linear time, and only for schemas that have such a union.
* The limit is on how often the average step is repeated, so large data is not refused for its size. Small data may
  repeat more, because each message has an allowance of *free steps*.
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
from .frozen_dicts import DICTS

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
"""Stands for all keys or indices of a value. ``_Branches`` counts a schema such as ``list[Add]`` under this key."""
_STEP_CHARACTERS = 256
"""Validating a text takes one more step for this many characters."""
_SEQUENCES = (list, tuple, set, frozenset, collections.deque)
_CONTAINERS: tuple[type, ...] = (*DICTS, *_SEQUENCES)
_CLASSES = ("model", "dataclass")
TOO_DEEP = "it nests too deep for a recursive union of which pydantic tries each member; use Field(discriminator=...)"
"""The error message for data that is refused."""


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
        # The validator of a dataclass, recognized by the option `self_instance`, gets an `ArgsKwargs`, which has the
        # fields as its keyword arguments.
        value = (data.kwargs or {}) if "self_instance" in options else data
        # The estimate does not look into JSON text, so such a schema is always counted exactly. Any other schema is
        # only counted if `_spend` rejects the estimate. A rejection uses up no free steps.
        if parses_text or not _spend(*estimate(value)):
            counter = _StepCounter(branches.named)
            # The first part is the schema of the whole value. `steps` runs first, and also counts `distinct`.
            if not _spend(counter.steps(parts[0], _Place(value)), counter.distinct):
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
    """Return whether a count of steps is within the limits. If it is, deduct its excess from the free steps.

    For example, 100 distinct steps may take 3,200 steps without any cost. If they take 50,000 steps, the other 46,800
    use up free steps. More than 100,000 steps are refused, however many free steps are left.
    """
    excess = steps - _MAX_LARGE_REPEATS * distinct
    if excess > 0:
        free = _free_steps.get([_FREE_STEPS])  # Outside of `with_shared_limit`, each value has a budget of its own.
        if excess > free[0] or steps > _MAX_REPEATS * distinct:
            return False
        free[0] -= excess
    return True


# --- schemas


class _Branches:
    """Finds the dangerous unions in a schema, and estimates the steps for a value from its keys alone.

    A *reader* of a key is a member of a union that passes the key's value on to a schema that leads back to the union.
    A union *branches*, and so is dangerous, if one key has several readers. In the example at the top, the readers of
    ``"arg"`` are ``Add`` and ``Neg``.

    A schema can only lead back to itself through a *definition*: a part that has a name, its ``ref``, to which other
    parts refer. So this class works in three stages, of which the first two count with :meth:`_readers`:

    1. Once for the schema, ``__init__`` collects the definitions that contain a branching union, in ``refs``.
    2. Once for each type of value, such as ``dict``, :meth:`_most_readers` finds the most readers of each key.
    3. For each value, :meth:`estimate` multiplies the steps under each key by that number of readers.
    """

    def __init__(self, parts: Sequence[Schema]) -> None:
        self._parts = parts
        self.named = {part["ref"]: part for part in parts if "ref" in part}
        """The definitions: the parts that a ``definition-ref`` can refer to, by their ``ref``."""
        parts_of = functools.cache(lambda ref: list(schema_parts(self.named.get(ref))))
        self._refs_in = functools.cache(lambda ref: _refs(parts_of(ref)))
        """Returns the definitions to which a definition refers directly."""
        self._readers_of: Callable[[type], Any] = functools.lru_cache(maxsize=1024)(self._most_readers)
        """:meth:`_most_readers` with a cache."""
        self.refs = {ref for ref in _refs(parts) if any(self._branches(part, ref) for part in parts_of(ref))}
        """The definitions that contain a union that branches. If there is none, the schema is harmless."""

    def estimate(self, value: Any) -> tuple[int, int]:
        """Return the number of all steps for a value, and the number of distinct steps.

        The estimate does not find out which schema applies where. It assumes the most readers for every key. In the
        example at the top, each dict has three steps of its own (itself and two keys) for each of two readers. So a
        dict adds 6 distinct steps, and takes 6 steps plus twice the steps of its ``"arg"``.
        """
        counts = self._readers_of(type(value))
        if counts is None:
            return 1, 1
        readers_by_key, other_readers, most_readers = counts
        items = value.items() if isinstance(value, DICTS) else self._items_of(value)
        own_steps = 1  # the steps at this level, for one reader
        steps = 0
        distinct = 0
        for key, inner in items:
            own_steps += 1
            kind = type(inner)
            if kind is str or kind is bytes:
                own_steps += len(inner) // _STEP_CHARACTERS
            elif kind not in _SCALARS and self._readers_of(kind):  # None would mean that pydantic does not look inside.
                inner_steps, inner_distinct = self.estimate(inner)
                # Each reader of the key validates the whole inner value again.
                steps += inner_steps * readers_by_key.get(key, other_readers)
                distinct += inner_distinct
        # Each reader also repeats the steps of this level. The readers are different schemas, so these are distinct.
        return steps + own_steps * most_readers, distinct + own_steps * most_readers

    def _items_of(self, value: Any) -> Iterable[tuple[Any, Any]]:
        """Return the indices and items of a sequence, or the names and attributes of an object."""
        if isinstance(value, _SEQUENCES):
            return enumerate(value)
        return [(name, inner) for name, inner in getattr(value, "__dict__", {}).items() if name in self._keys]

    @functools.cached_property
    def _keys(self) -> set[str]:
        """The attributes that pydantic may read. The other attributes of an object may form cycles."""
        return {
            path[0] for part in self._parts for field in field_schemas(part).items() for path in input_paths(*field)
        }

    def _most_readers(self, kind: type) -> tuple[dict[Any, int], int, int] | None:
        """Return the highest numbers of readers that the keys of a type of value have, anywhere in the schema.

        The result is ``(readers by key, readers of any other key, the highest of these numbers)``. For a dict in the
        example at the top, that is ``({"arg": 2}, 1, 2)``. It is None if pydantic does not look inside such values.
        """
        # Such a value can occur in any field or item, so look at the schemas of all of them.
        candidates = [inner for part in self._parts for inner in (*field_schemas(part).values(), *_elements(part))]
        most = collections.Counter[Any]()
        for candidate in candidates:
            most |= self._readers(candidate, kind, self.refs)  # `|` keeps the maximum for each key.
        if not most and not issubclass(kind, _CONTAINERS):
            return None
        of_every_key = most.pop(_EVERY_KEY, 0)
        readers = {key: count + of_every_key for key, count in most.items()}
        # A key without any reader is still validated once.
        return readers, of_every_key or 1, max(readers.values(), default=of_every_key or 1)

    def _branches(self, part: Schema, ref: str) -> bool:
        """Return whether a part is a union in which several readers of one key lead to the definition ``ref``."""
        if part["type"] != "union":
            return False
        counts = (self._readers(part, kind, {ref}) for kind in (dict, list))
        # The readers of one key are those that name the key, plus those that read every key.
        return any(readers.pop(_EVERY_KEY, 0) + max(readers.values(), default=0) > 1 for readers in counts)

    def _readers(
        self, schema: Schema, kind: type, refs: set[str], above: tuple[int, ...] = ()
    ) -> collections.Counter[Any]:
        """Return the number of readers of each key, when a schema validates a value.

        In the example at the top, ``Add`` gives ``{"arg": 1}`` for a dict, and ``Add | Neg`` gives ``{"arg": 2}``.
        ``list[Add]`` gives ``{_EVERY_KEY: 1}`` for a list.

        Args:
            schema: the schema that validates the value.
            kind: the type of the value.
            refs: a reader only counts if it leads to one of these definitions.
            above: the ids of the schemas that have passed this same value on. They end the recursion for a union that
                is its own member.
        """
        readers = collections.Counter[Any]()
        if id(schema) in above or not _enters(schema, kind):  # `_enters`: whether the schema looks inside the value.
            return readers

        # A wrapper or a union passes the whole value on, and the readers of its members add up. But a tagged union
        # tries only one member, so `or_` takes the maximum for each key.
        wrapped = wrapped_schema(schema, self.named)
        receivers = [wrapped] if wrapped else list(_tried(schema, kind, self.named))
        if receivers:
            counts = (self._readers(receiver, kind, refs, (*above, id(schema))) for receiver in receivers)
            return functools.reduce(operator.or_ if schema.get("type") == "tagged-union" else operator.add, counts)

        # Any other schema reads the keys itself. `others` are its schemas for the keys that no field names.
        if issubclass(kind, _SEQUENCES):
            others = item_schemas(schema)
        else:
            others = [schema.get("values_schema"), schema.get("extras_schema")] if issubclass(kind, DICTS) else []
            for name, field in field_schemas(schema).items():
                if self._leads_to(refs, field):
                    readers.update({path[0] for path in input_paths(name, field)})
        if self._leads_to(refs, others):
            readers[_EVERY_KEY] = 1  # Each item or extra key is validated by only one of `others`.
        return readers

    def _leads_to(self, refs: set[str], schema: Any) -> bool:
        """Return whether a schema refers to one of the definitions ``refs``, directly or through other definitions."""
        reached = _refs(list(schema_parts(schema)))
        newest = reached
        while newest and refs.isdisjoint(reached):
            newest = set().union(*map(self._refs_in, newest)) - reached
            reached = reached | newest
        return not refs.isdisjoint(reached)


def _refs(parts: Sequence[Schema]) -> set[str]:
    """Return the definitions to which these parts refer."""
    return {part["schema_ref"] for part in parts if part["type"] == "definition-ref"}


def _tried(schema: Schema, kind: type, named: Mapping[str, Schema]) -> Iterator[Schema]:
    """Yield the members of a union that pydantic tries for a type of value; nothing for a schema without members.

    If the value is an object of a member's class, and that member accepts it unchecked, no later member is tried.
    """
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
    revalidates = schema.get("revalidate_instances", config.get("revalidate_instances")) == "always"
    return bool(revalidates if is_own else config.get("from_attributes"))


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
        items = value if isinstance(value, DICTS) else getattr(value, "__dict__", {})
        return {key: _Place(item) for key, item in items.items()}

    @functools.cached_property
    def parsed(self) -> _Place:
        """The place of the data that a ``Json[...]`` would read from the value."""
        return _Place(parsed_text(self.value))

    def at(self, path: Sequence[Any]) -> _Place | None:
        """Return the place at the end of a path of keys and indices; None if the data has nothing there."""
        key, *rest = path
        if type(key) is int and key < 0:
            key += len(self.inner)
        place = self.inner.get(key)
        return place.at(rest) if rest and place is not None else place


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
            if schema.get("type") == "json":
                place = place.parsed
            schema = wrapped
        if id(schema) not in place.steps:
            value = place.value
            own_steps = 1 + (len(value) // _STEP_CHARACTERS if isinstance(value, (str, bytes)) else 0)
            place.steps[id(schema)] = own_steps  # It is stored before the recursion: a union may be its own member.
            self.distinct += own_steps
            # This recurses into each validation that the schema starts. The 0 keeps the list from being empty.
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

    The result is False in two cases: the value is None, or the schema is a class that accepts or rejects the object
    without looking at its attributes.
    """
    if kind is type(None):
        return False
    if schema.get("type") not in _CLASSES or issubclass(kind, DICTS):
        return True
    is_own = schema["cls"] in kind.__mro__
    # A `RootModel` validates any value that is not its own object as its root.
    return _reads_objects(schema, is_own=is_own) or (bool(schema.get("root_model")) and not is_own)


_ANY: Schema = {"type": "any"}


def _inner_steps(schema: Schema, place: _Place) -> Iterator[tuple[Schema, _Place]]:
    """Yield the places of a value's items or fields, each after the schema that validates it."""
    value = place.value
    if isinstance(value, _SEQUENCES):
        if items := item_schemas(schema):
            for index, inner in place.inner.items():
                # A tuple has a schema for each position. The last schema, or a list's only one, takes the rest.
                yield items[min(index, len(items) - 1)], inner
    elif isinstance(value, DICTS) or schema.get("type") in ("model-fields", "dataclass-args"):
        fields = field_schemas(schema)
        for name, field in fields.items():
            for path in input_paths(name, field):
                if (at_path := place.at(path)) is not None:
                    yield field, at_path
        # Even a class that ignores unknown keys takes a step for each.
        others = schema.get("values_schema") or schema.get("extras_schema") or (_ANY if fields else None)
        if others:
            yield from ((others, inner) for key, inner in place.inner.items() if key not in fields)
