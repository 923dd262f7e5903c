"""Gives data the keys under which the validators of a pydantic class expect its fields.

rpcnet accepts a field by its name. pydantic can be told to do the same, but a validator that looks for the alias then
misses the field, and its check is skipped. So ``spellings.py`` needs the data with either kind of key.

The rules of this file:

* All levels are renamed before any validator runs, because that of an outer class may look into the inner ones.
* In a union, a dict gets the keys of the member that it fits best. Each value is visited once.
* The data is not modified, and a key that stands for no field stays as it is.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import operator
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

from rpcnet._util.introspection import signature_of

from .core_schemas import (
    CoreSchema,
    Schema,
    field_schemas,
    input_paths,
    item_schemas,
    member_schemas,
    parsed_text,
    replaced_schema,
    schema_parts,
    wrapped_schema,
)


def input_keys(schema: CoreSchema) -> InputKeys | None:
    """Return what renames the data for a schema; None if no code of the application could see an alias."""
    is_needed = any(part.get("validation_alias") for part in schema.seen_as_input())
    return InputKeys(schema) if is_needed else None


def has_ambiguous_keys(parts: Sequence[Schema]) -> bool:
    """Return whether the alias of a field is the name of another one."""
    return bool(_ambiguous_keys(parts))


def _ambiguous_keys(parts: Iterable[Schema]) -> set[Any]:
    return {
        path[0]
        for fields in map(field_schemas, parts)
        for name, field in fields.items()
        for path in input_paths(name, field)
        if path[0] != name and path[0] in fields
    }


class InputKeys:
    """Renames the keys in the data for one schema."""

    def __init__(self, schema: CoreSchema) -> None:
        self._schema = schema
        parses_text = any(part["type"] == "json" for part in schema_parts(schema.root))
        self._kinds = {dict, list, tuple, *((str, bytes) if parses_text else ())}
        self.takes_names = any(part.get("config", {}).get("validate_by_name") for part in schema_parts(schema.root))
        self.has_custom_init = any(part.get("custom_init") for part in schema_parts(schema.root))
        self.has_wrap = any(part["type"] == "function-wrap" for part in schema_parts(schema.root))
        self._shapes: dict[int, list[_Shape]] = {}

    @functools.cached_property
    def aliased_names(self) -> set[str]:
        """The names of all fields that have an alias, at any depth."""
        fields = (item for part in schema_parts(self._schema.root) for item in field_schemas(part).items())
        return {name for name, field in fields if any(path != [name] for path in input_paths(name, field))}

    @functools.cached_property
    def ambiguous_names(self) -> set[str]:
        """The names that are also the alias of another field of their class."""
        return _ambiguous_keys(schema_parts(self._schema.root))

    def renamed(self, data: Any, *, is_by_name: bool, keeps_names: bool) -> Any:
        """Return data that pydantic reads with the settings of its classes.

        Args:
            data: may have objects, which stay as they are.
            is_by_name: whether the name of a field means that field, even if it is the alias of another one.
            keeps_names: whether a name stays if pydantic can be told to read it.

        Raises:
            ValueError: two values would get the same key.
        """
        rename = functools.partial(_Shape.rename, is_by_name=is_by_name, keeps_names=keeps_names)
        return self.with_keys(data, rename, is_by_name=is_by_name)

    def with_alias(self, data: Any, name: str) -> Any:
        """Return data in which the fields with one name have their alias."""

        def rename(shape: _Shape, value: dict[Any, Any]) -> dict[Any, Any]:
            own = {name: value.pop(name)} if name in value else {}
            return value | shape.rename(own, is_by_name=False, keeps_names=False)

        return self.with_keys(data, rename)

    def by_names(self, data: Any) -> Any:
        """Return data with each field under its name, as in the validated objects."""
        return self.with_keys(data, _Shape.by_names)

    def with_both(self, data: Any, watch: Callable[[str, list[str]], str], *, adds_aliases: bool) -> Any:
        """Return a copy with aliases or names added. ``watch`` replaces each old key, given the names of its fields."""
        replace = functools.partial(_Shape.watched, watch=watch, names=adds_aliases)
        add: Any = functools.partial(_Shape.rename, is_by_name=False, keeps_names=False)
        both = self.with_keys(self.with_keys(data, replace), add if adds_aliases else _Shape.by_names, adds=True)
        return copied_data(both)

    def with_keys(self, data: Any, rename: Callable[..., Any], *, is_by_name: bool = False, adds: bool = False) -> Any:
        """Return data in which ``rename(shape, value)`` has replaced or extended each dict."""
        kinds = self._kinds

        def visit(value: Any, schemas: Sequence[Schema]) -> Any:
            if (kind := type(value)) not in kinds or not schemas:
                return value
            shapes = self._shapes_of(schemas)
            if kind is dict:
                shapes = _best(shapes, value)
                if not shapes:
                    return value
                inner = {
                    key: visit(one, _at(shapes, key, is_by_name=is_by_name))
                    for key, one in value.items()
                    if type(one) in kinds
                }
                moved = rename(shapes[0], value | inner)
                return value | moved if adds else moved
            if kind in (list, tuple) and not kinds.isdisjoint(map(type, value)):
                rows = [shape.items for shape in shapes if shape.items]
                return kind([visit(one, [row[min(at, len(row) - 1)] for row in rows]) for at, one in enumerate(value)])
            in_text = [shape.in_text for shape in shapes if shape.in_text]
            if in_text and (found := visit(parsed := parsed_text(value), in_text)) != parsed:
                return importlib.import_module("pydantic_core").to_json(found).decode()
            return value

        return visit(data, [self._schema.root])

    def _shapes_of(self, schemas: Sequence[Schema]) -> list[_Shape]:
        for schema in schemas:
            if id(schema) not in self._shapes:
                self._shapes[id(schema)] = [_Shape(*found) for found in self._ends(schema, {}, set())]
        if len(schemas) == 1:
            return self._shapes[id(schemas[0])]
        return list(dict.fromkeys(shape for schema in schemas for shape in self._shapes[id(schema)]))

    def _ends(self, schema: Schema, owner: Schema, seen: set[int]) -> Iterator[tuple[Schema, Schema]]:
        """Yield the schemas to which a value is passed in the end, each with that of its class."""
        if id(schema) in seen:
            return
        seen.add(id(schema))
        owner = schema if "config" in schema else owner
        wrapped = None if schema.get("type") == "json" else wrapped_schema(schema, self._schema.named)
        wrapped = wrapped or replaced_schema(schema)
        for inner in (passed_to := [wrapped] if wrapped else member_schemas(schema)):
            yield from self._ends(inner, owner, seen)
        if not passed_to:
            yield schema, owner


class _Shape:
    """The keys or items that one schema reads."""

    def __init__(self, schema: Schema, owner: Schema) -> None:
        config = owner.get("config", {})
        self.fields, self.items = field_schemas(schema), item_schemas(schema)
        self.others = schema.get("values_schema") or schema.get("extras_schema")
        self.in_text = schema.get("schema") if schema["type"] == "json" else None
        self._paths = paths = {name: input_paths(name, field) for name, field in self.fields.items()}
        self.inner = self.fields | {
            path[0]: _around(self.fields[name], path[1:])
            for name, own in paths.items()
            for path in own
            if path != [name]
        }
        """The schema for the value of each key."""
        self._keys = {name: {path[0] for path in own} for name, own in paths.items()}
        self._known = set().union(*self._keys.values())
        self._aliases = {key for name, keys in self._keys.items() for key in keys - {name}}
        self._targets = {name: own[0] for name, own in paths.items() if own[0] != [name]}
        from_end = [name for name, path in self._targets.items() if type(path[-1]) is int and path[-1] < 0]
        self._targets |= {name: self._targets.pop(name) for name in from_end}  # last, when their lists are complete
        self._accepted = {name for name, path in self._targets.items() if path[0] not in paths} - self._aliases
        if config.get("validate_by_alias") is False:
            self._targets = {
                key: [name] for name, own in paths.items() for key, *rest in own if not rest and key not in paths
            }
            self._aliases = set()
        elif owner.get("custom_init"):
            parameters = signature_of(owner["cls"].__init__).parameters
            self._accepted = self._accepted if config.get("validate_by_name") else set()  # it validates by itself
            self._targets = {name: path for name, path in self._targets.items() if name not in parameters}

    def fit(self, data: Mapping[Any, Any]) -> tuple[bool, int, int]:
        """Return whether a dict may be valid, how many of its keys are known, and how many need no renaming."""
        if not self.fields:  # pydantic prefers a dict that takes any value
            return True, len(data) if self.others and self.others["type"] == "any" else 0, len(data)
        may_be_valid = all(_allows(field, self._keys[name], data) for name, field in self.fields.items())
        return may_be_valid, len(self._known.intersection(data)), len(data.keys() - self._targets.keys())

    def watched(self, data: dict[Any, Any], *, watch: Callable[..., str], names: bool) -> dict[Any, Any]:
        fields: dict[str, list[str]] = {}
        for name, keys in self._keys.items():
            for key in (self._targets.keys() & {name}) - self._aliases if names else keys - self.fields.keys():
                fields.setdefault(key, []).append(name)
        return {watch(key, fields[key]) if key in fields else key: value for key, value in data.items()}

    def by_names(self, data: dict[Any, Any]) -> dict[Any, Any]:
        found = {key: value for key, value in data.items() if key not in self._aliases}
        for name, paths in self._paths.items():
            for path in reversed(paths):
                if path[0] in self._aliases:
                    with contextlib.suppress(LookupError, TypeError):
                        found[name] = functools.reduce(operator.getitem, path, data)
        return found

    def rename(self, data: dict[Any, Any], *, is_by_name: bool, keeps_names: bool) -> dict[Any, Any]:
        moved = {
            key: data.pop(key)
            for key in self._targets
            if key in data and (is_by_name or key not in self._aliases) and not (keeps_names and key in self._accepted)
        }
        for key, value in moved.items():
            first, *rest = self._targets[key]
            data[first] = _with_value(data.get(first, _gap()), rest, value) if rest or first in data else value
        return data


def copied_data(data: Any) -> Any:
    """Return data with new dicts and lists, because validators may modify those."""
    if type(data) is dict:
        return {key: copied_data(inner) for key, inner in data.items()}
    if type(data) is list:
        return data.copy() if {dict, list}.isdisjoint(map(type, data)) else list(map(copied_data, data))
    return data


def _around(field: Schema, path: Sequence[Any]) -> Schema:
    """Return a schema for the containers through which an ``AliasPath`` leads to a field."""
    for step in reversed(path):
        field = {
            "type": "path",
            **({"items_schema": field} if type(step) is int else {"fields": {step: {"schema": field}}}),
        }
    return field


def _best(shapes: Sequence[_Shape], data: Mapping[Any, Any]) -> list[_Shape]:
    found = [shape for shape in shapes if shape.fields or shape.others]
    if len(found) < 2:
        return found
    fits = [shape.fit(data) for shape in found]
    best = max(fits)
    return [shape for shape, fit in zip(found, fits, strict=True) if fit == best]


def _at(shapes: Sequence[_Shape], key: Any, *, is_by_name: bool) -> list[Schema]:
    """Return the schemas that read the value of a key."""
    found = ((is_by_name and one.fields.get(key)) or one.inner.get(key, one.others) for one in shapes)
    return [schema for schema in found if schema]


def _allows(field: Schema, keys: set[Any], data: Mapping[Any, Any]) -> bool:
    """Return whether a dict has a field if that is required, and one of its values if it is a literal."""
    has_default = field["schema"]["type"] == "default"
    expected = (field["schema"] if has_default else field)["schema"].get("expected")
    if given := keys.intersection(data):
        return expected is None or any(data[key] in expected for key in given)
    return has_default or not field.get("required", True)


def _gap() -> Any:
    """Return the value for which pydantic takes the default of a field."""
    return importlib.import_module("pydantic_core").PydanticUndefined


def _with_value(place: Any, path: Sequence[Any], value: Any) -> Any:
    """Return a copy of a container, or a new one for a gap, with a value at the rest of an ``AliasPath``."""
    gap = _gap()
    if not path:
        if place is not gap and place != value:
            raise ValueError("two different values are given for one alias")
        return value
    step, *rest = path
    if type(step) is int and (place is gap or type(place) is list):
        items = [] if place is gap else place.copy()
        items += [gap] * (max(step + 1, -step) - len(items))
        if step < 0 and not rest and items[step] not in (gap, value):
            items += [gap] * -step
        items[step] = _with_value(items[step], rest, value)
        return items
    if place is gap or type(place) is dict:
        found = {} if place is gap else place
        return found | {step: _with_value(found.get(step, gap), rest, value)}
    return place  # the value of another field, from which pydantic reads this one
