"""Refuses data for which pydantic would take exponential time.

pydantic validates a value against every member of a union, and continues in a member after a wrong literal. If two
members contain the union again, each level of the data doubles the work. Its validator cannot be interrupted.

The rules of this file:

* The steps are counted in advance, in linear time, and only for schemas that have such a union.
* A step is a value, or a piece of a text, with one schema. The limit is on how often steps are repeated.
* The count assumes that every member is tried, and that validators of the application keep the shape of the data.
"""

from __future__ import annotations

import collections
import functools
import itertools
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from .core_schemas import input_paths, parsed_text, schema_parts

_Schema = Mapping[str, Any]
_MAX_REPEATS = 1000
"""How often the average step may be repeated. A message can have many small objects."""
_MAX_LARGE_REPEATS, _FREE_STEPS = 32, 250_000
"""The same for large data, apart from some steps that take a fraction of a second."""
_STEP_CHARACTERS = 256
_SEQUENCES = (list, tuple, set, frozenset, collections.deque)
_CONTAINERS = (dict, *_SEQUENCES)
_CLASSES = ("model", "dataclass")
_WRAPPED = ("schema", "python_schema", "lax_schema")
_TOO_DEEP = "it nests too deep for a recursive union of which pydantic tries each member; use Field(discriminator=...)"


def with_work_limit(validate: Callable[..., Any], parts: Sequence[_Schema]) -> Callable[..., Any]:
    """Return a validator that raises ``ValueError`` for such data, given the :func:`schema_parts` of its schema."""
    named = {part["ref"]: part for part in parts if "ref" in part}
    if not _has_branching_union(parts, named):
        return validate
    has_plain_input = not any(part["type"] == "json" or _reads_objects(part) for part in parts)

    def limited(data: Any, **options: Any) -> Any:
        given = (data.kwargs or {}) if "self_instance" in options else data  # the arguments of a dataclass
        if not (has_plain_input and _is_flat(given)):
            counter = _StepCounter(named)
            steps = counter.steps(parts[0], _Place(given))
            if steps > min(_MAX_REPEATS * counter.distinct, _FREE_STEPS + _MAX_LARGE_REPEATS * counter.distinct):
                raise ValueError(_TOO_DEEP)
        return validate(data, **options)

    return limited


def _is_flat(data: Any) -> bool:
    """Recognize the usual fields of a tree of models, whose inner objects the codec has already created."""
    if type(data) is not dict:
        return False
    for value in data.values():
        for inner in value if type(value) is list else (value,):
            if isinstance(inner, _CONTAINERS):
                return False
    return True


# --- schemas


def _has_branching_union(parts: Sequence[_Schema], named: Mapping[str, _Schema]) -> bool:
    """Return whether two members of a union take the same kind of container, and lead back to the union."""
    inside = functools.cache(lambda ref: list(schema_parts(named.get(ref))))
    refs_in = functools.cache(lambda ref: _refs(inside(ref)))

    def leads_to(ref: str, found: set[str]) -> bool:
        new = found
        while new and ref not in found:
            new = set().union(*map(refs_in, new)) - found
            found = found | new
        return ref in found

    for ref in _refs(parts):
        for union in (part for part in inside(ref) if part["type"] == "union"):
            recursive = [one for one in _members(union) if leads_to(ref, _refs(list(schema_parts(one))))]
            kinds = [kind for one in recursive for kind in _kinds(one, named)]
            if len(kinds) > len(set(kinds)):
                return True
    return False


def _refs(parts: Sequence[_Schema]) -> set[str]:
    return {part["schema_ref"] for part in parts if part["type"] == "definition-ref"}


def _members(schema: _Schema) -> list[_Schema]:
    """Return the schemas to which a union or a chain passes its input."""
    found = schema.get("choices") or schema.get("steps", ())
    return [one[0] if isinstance(one, tuple) else one for one in (found.values() if isinstance(found, dict) else found)]


def _wrapped(schema: _Schema, named: Mapping[str, _Schema]) -> _Schema | None:
    """Return the only schema to which another one passes its input."""
    if schema["type"] == "definition-ref":
        return named.get(schema["schema_ref"])
    if schema["type"] == "call":
        return schema.get("arguments_schema")
    return next((schema[key] for key in _WRAPPED if key in schema), None)


def _kinds(schema: _Schema, named: Mapping[str, _Schema]) -> tuple[type, ...]:
    seen = set()
    while id(schema) not in seen and (inner := _wrapped(schema, named)) is not None:
        seen.add(id(schema))
        schema = inner
    if "items_schema" in schema:
        return (list,)
    is_dict = "values_schema" in schema or schema["type"] in ("typed-dict", "model-fields", "dataclass-args")
    return (dict,) if is_dict else (list,) if schema["type"] == "chain" else (dict, list)


def _reads_objects(schema: _Schema, *, is_own: bool | None = None) -> bool:
    """Return whether a class validates the attributes of its own objects, of other ones, or of either."""
    config = schema.get("config", {})
    again = schema.get("revalidate_instances", config.get("revalidate_instances")) == "always"
    return (again and is_own is not False) or (bool(config.get("from_attributes")) and not is_own)


def _fields(schema: _Schema) -> dict[str, _Schema]:
    found = schema.get("fields") or schema.get("arguments_schema", ())
    return found if isinstance(found, dict) else {one["name"]: one for one in found}


# --- data


class _Place:
    """A place in the data. An object that occurs twice has two, as it will at the receiver."""

    def __init__(self, value: Any) -> None:
        self.value = value
        self.steps: dict[int, int] = {}
        """By the id of a schema."""

    @functools.cached_property
    def inner(self) -> dict[Any, _Place]:
        value = self.value
        if isinstance(value, _SEQUENCES):
            return dict(enumerate(map(_Place, value)))
        items = value if isinstance(value, dict) else getattr(value, "__dict__", {})
        return {key: _Place(one) for key, one in items.items()}

    @functools.cached_property
    def parsed(self) -> _Place:
        return _Place(parsed_text(self.value))

    def at(self, path: Sequence[Any]) -> _Place | None:
        step, *rest = path
        found = self.inner.get(step + len(self.inner) if type(step) is int and step < 0 else step)
        return found.at(rest) if rest and found is not None else found


class _StepCounter:
    """Counts the steps for one value."""

    def __init__(self, named: Mapping[str, _Schema]) -> None:
        self._named = named
        self.distinct = 1

    def steps(self, schema: _Schema, place: _Place) -> int:
        """Return the steps of validating a place, including the repeated ones."""
        while (wrapped := _wrapped(schema, self._named)) is not None and _enters(schema, place.value):
            schema, place = wrapped, place.parsed if schema["type"] == "json" else place
        if id(schema) not in place.steps:
            value = place.value
            own = 1 + (len(value) // _STEP_CHARACTERS if isinstance(value, (str, bytes)) else 0)
            place.steps[id(schema)] = own  # a union may be its own member
            self.distinct += own
            counts = [0, *itertools.starmap(self.steps, self._next(schema, place))]
            place.steps[id(schema)] += max(counts) if schema["type"] == "tagged-union" else sum(counts)
        return place.steps[id(schema)]

    def _next(self, schema: _Schema, place: _Place) -> Iterator[tuple[_Schema, _Place]]:
        for member in _members(schema):
            yield member, place
            found = self._named.get(member.get("schema_ref", ""), member)
            if found.get("cls") is type(place.value) and not _reads_objects(found, is_own=True):
                break  # an exact match ends the search
        yield from _inner_steps(schema, place)


def _enters(schema: _Schema, value: Any) -> bool:
    """Return whether a schema passes a value to the one that it wraps."""
    if value is None:
        return False
    if schema["type"] not in _CLASSES or isinstance(value, dict):
        return True
    is_own = schema["cls"] in type(value).__mro__
    return _reads_objects(schema, is_own=is_own) or (bool(schema.get("root_model")) and not is_own)


_ANY: _Schema = {"type": "any"}


def _inner_steps(schema: _Schema, place: _Place) -> Iterator[tuple[_Schema, _Place]]:
    kind, value = schema["type"], place.value
    if isinstance(value, _SEQUENCES):
        items: Any = (
            list(_fields(schema).values()) if kind in ("named-tuple", "arguments") else schema.get("items_schema")
        )
        items = [items] if isinstance(items, dict) else items
        yield from ((items[min(at, len(items) - 1)], one) for at, one in (place.inner.items() if items else ()))
    elif isinstance(value, dict) or kind in ("model-fields", "dataclass-args"):
        fields = _fields(schema)
        for name, field in fields.items():
            yield from ((field, one) for path in input_paths(name, field) if (one := place.at(path)) is not None)
        if others := schema.get("values_schema") or schema.get("extras_schema") or (fields and _ANY):
            yield from ((others, one) for key, one in place.inner.items() if key not in fields)
