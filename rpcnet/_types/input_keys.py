"""Renames the keys in the input of a pydantic class, between the names of fields and their aliases.

rpcnet accepts a field by its name. pydantic can be told to do the same, but a validator that looks for the alias then
misses the field, and its check is skipped. So ``spellings.py`` validates the data with either kind of key, and this
file produces that data::

    size: int = Field(alias="Size")
    x: int = Field(validation_alias=AliasPath("at", 0))

    {"size": 3, "x": 1}    becomes    {"Size": 3, "at": [1]}

pydantic describes a class with a *core schema*, a tree of dicts that are called *parts* (see ``core_schemas.py``).
:class:`InputKeys` walks through the data and that tree side by side. For each dict in the data, it finds the *shape*:
the part that reads this dict, with its fields and their aliases. The shape then renames the keys of that one dict.

The rules of this file:

* All levels are renamed before any validator runs, because the validator of an outer class may look into inner dicts.
* In a union, a dict gets the keys of the member that it fits best. The members are not tried one after another, so each
  value is visited only once.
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
    """Return the :class:`InputKeys` of a schema; None if no code of the application could see an alias."""
    is_needed = any(part.get("validation_alias") for part in schema.seen_as_input())
    return InputKeys(schema) if is_needed else None


def has_ambiguous_keys(parts: Sequence[Schema]) -> bool:
    """Return whether the alias of a field is the name of another one."""
    return bool(_ambiguous_keys(parts))


def _ambiguous_keys(parts: Iterable[Schema]) -> set[Any]:
    """Return the keys that are the name of one field, and an alias of another field of the same class."""
    return {
        path[0]
        for fields in map(field_schemas, parts)
        for name, field in fields.items()
        for path in input_paths(name, field)
        if path[0] != name and path[0] in fields
    }


class InputKeys:
    """Renames the keys in the data for one schema.

    :meth:`with_keys` walks through the data, and the other methods tell it what to do with each dict. For the two
    fields at the top of this file:

        method                   input                     result
        renamed                  {"size": 3, "x": 1}       {"Size": 3, "at": [1]}
        with_alias, for "size"   {"size": 3, "x": 1}       {"Size": 3, "x": 1}
        by_names                 {"Size": 3, "at": [1]}    {"size": 3, "x": 1}
        with_both                {"size": 3}               {"size": 3, "Size": 3}
    """

    def __init__(self, schema: CoreSchema) -> None:
        self._schema = schema
        parses_text = any(part["type"] == "json" for part in schema_parts(schema.root))
        self._kinds = {dict, list, tuple, *((str, bytes) if parses_text else ())}
        """The types of values that can contain keys. Text only can if the schema has a ``Json[...]``."""
        # The next two facts are only collected here. `spellings.py` reads them to choose how it validates.
        self.takes_names = any(part.get("config", {}).get("validate_by_name") for part in schema_parts(schema.root))
        """Whether any class in the schema is configured to accept the names of its fields."""
        self.has_custom_init = any(part.get("custom_init") for part in schema_parts(schema.root))
        """Whether any class in the schema has an ``__init__`` of its own."""
        self._shapes: dict[int, list[_Shape]] = {}
        """The shapes that a value of a part of the schema may have, by the id of the part."""

    @functools.cached_property
    def aliased_names(self) -> set[str]:
        """The names of all fields that have an alias, at any depth."""
        fields = (item for part in schema_parts(self._schema.root) for item in field_schemas(part).items())
        return {name for name, field in fields if any(path != [name] for path in input_paths(name, field))}

    def renamed(self, data: Any, *, is_by_name: bool, keeps_names: bool) -> Any:
        """Return the data with the keys that its classes are configured to read, which are usually the aliases.

        Args:
            data: the input. Objects in it stay as they are.
            is_by_name: how to read an *ambiguous* key of the input: a key that is both the name of one field and the
                alias of another. If True, it is the name, as in a call from another node. If False, it is the alias.
            keeps_names: whether the result will be validated with pydantic's option ``by_name=True``. Most names then
                stay. Only the names that pydantic would misread or miss even with that option are renamed.

        Raises:
            ValueError: two values would get the same key.
        """
        rename = functools.partial(_Shape.rename, is_by_name=is_by_name, keeps_names=keeps_names)
        return self.with_keys(data, rename, is_by_name=is_by_name)

    def with_alias(self, data: Any, name: str) -> Any:
        """Return data in which only the fields with this name are renamed to their alias.

        ``spellings.py`` validates such data to find out whether a validator checks the alias of this one field.
        """

        def rename(shape: _Shape, value: dict[Any, Any]) -> dict[Any, Any]:
            selected = {name: value.pop(name)} if name in value else {}
            return value | shape.rename(selected, is_by_name=False, keeps_names=False)

        return self.with_keys(data, rename)

    def by_names(self, data: Any) -> Any:
        """Return data with each field under its name, so that it can be compared with the validated objects."""
        return self.with_keys(data, _Shape.by_names)

    def with_both(self, data: Any, watch: Callable[[str, list[str]], str], *, adds_aliases: bool) -> Any:
        """Return a copy of the data in which each field is present under both its name and its alias.

        For example, ``{"size": 3}`` becomes ``{"size": 3, "Size": 3}``. ``spellings.py`` validates such data to find
        out which key a validator looks up. pydantic reads the added key. The original key is replaced by a *watched*
        key, an equal object of a subclass of ``str`` that records its lookups.

        Args:
            data: the input, with names if ``adds_aliases``, and otherwise with aliases.
            watch: takes a key that the data has already and the names of its fields, and returns the key to use.
            adds_aliases: whether the added keys are the aliases or the names.
        """
        # First replace the existing keys by watched keys. Then add each value again, under its other key.
        replace = functools.partial(_Shape.watched, watch=watch, names=adds_aliases)
        to_aliases: Any = functools.partial(_Shape.rename, is_by_name=False, keeps_names=False)
        watched = self.with_keys(data, replace)
        both = self.with_keys(watched, to_aliases if adds_aliases else _Shape.by_names, adds=True)
        return copied_data(both)

    def with_keys(self, data: Any, rename: Callable[..., Any], *, is_by_name: bool = False, adds: bool = False) -> Any:
        """Return the data with each dict, at any depth, replaced by ``rename(shape, dict)``.

        Args:
            data: the input.
            rename: takes a shape and a copy of a dict, which it may modify. This is usually a method of ``_Shape``.
            is_by_name: whether an ambiguous key is a name; see :meth:`renamed`.
            adds: whether the result of ``rename`` is merged into the old dict, instead of replacing it.
        """
        container_types = self._kinds

        def visit(value: Any, schemas: Sequence[Schema]) -> Any:
            """Rename the keys in a value that any of these schemas may read."""
            kind = type(value)
            if kind not in container_types or not schemas:
                return value
            shapes = self._shapes_of(schemas)
            if kind is dict:
                shapes = _best(shapes, value)
                if not shapes:
                    return value
                # Rename inside the values first, and then the keys of this dict. If several shapes fit equally well,
                # all of them are considered for the values, but the first shape renames the keys.
                visited = {
                    key: visit(inner, _at(shapes, key, is_by_name=is_by_name))
                    for key, inner in value.items()
                    if type(inner) in container_types
                }
                renamed = rename(shapes[0], value | visited)
                return value | renamed if adds else renamed
            # A sequence is only visited if at least one of its items is a container.
            if kind in (list, tuple) and not container_types.isdisjoint(map(type, value)):
                # Each shape has a row of schemas for the items, such as two schemas for `tuple[A, B]`. The last schema
                # also applies to all further items, so `list[A]` has only one.
                rows = [shape.items for shape in shapes if shape.items]
                return kind(
                    [visit(item, [row[min(at, len(row) - 1)] for row in rows]) for at, item in enumerate(value)]
                )
            if in_text := [shape.in_text for shape in shapes if shape.in_text]:
                # The value is the text for a `Json[...]`. It is only written again if a key has changed.
                parsed = parsed_text(value)
                renamed = visit(parsed, in_text)
                if renamed != parsed:
                    return importlib.import_module("pydantic_core").to_json(renamed).decode()
            return value

        return visit(data, [self._schema.root])

    def _shapes_of(self, schemas: Sequence[Schema]) -> list[_Shape]:
        """Return the shapes that a value of any of these schemas may have. A union has one for each member."""
        for schema in schemas:
            if id(schema) not in self._shapes:
                self._shapes[id(schema)] = [_Shape(end, owner) for end, owner in self._ends(schema, {}, set())]
        if len(schemas) == 1:
            return self._shapes[id(schemas[0])]
        return list(dict.fromkeys(shape for schema in schemas for shape in self._shapes[id(schema)]))

    def _ends(self, schema: Schema, owner: Schema, seen: set[int]) -> Iterator[tuple[Schema, Schema]]:
        """Follow wrappers and unions, and yield the schemas that finally read a value.

        Each is yielded as (schema, owner). The *owner* is the schema of the enclosing class, which has the settings.
        ``seen`` holds the ids of the visited schemas, because a schema may contain itself.
        """
        if id(schema) in seen:
            return
        seen.add(id(schema))
        if "config" in schema:
            owner = schema
        # A `Json[...]` does not pass the value itself on, but the data in its text.
        wrapped = None if schema.get("type") == "json" else wrapped_schema(schema, self._schema.named)
        # A validator with `mode="plain"` replaces the schema of its type, but probably passes the value on to it.
        wrapped = wrapped or replaced_schema(schema)
        receivers = [wrapped] if wrapped else member_schemas(schema)
        for receiver in receivers:
            yield from self._ends(receiver, owner, seen)
        if not receivers:
            yield schema, owner


class _Shape:
    """The keys or items that one schema reads, and the renaming of a single dict for that schema.

    A *path* is a list of keys and indices at which pydantic looks for a field, such as ``["Size"]`` or ``["at", 0]``.

    For the two fields at the top of this file, a shape has these tables:

        _paths      {"size": [["Size"], ["size"]], "x": [["at", 0], ["x"]]}    where pydantic looks for each field
        _keys       {"size": {"Size", "size"}, "x": {"at", "x"}}               the first keys of those paths
        _known      {"Size", "size", "at", "x"}                                the first keys of all fields together
        _aliases    {"Size", "at"}                                             the first keys that come from aliases
        _targets    {"size": ["Size"], "x": ["at", 0]}                         what `rename` moves, and where to
        _accepted   {"size", "x"}                                              what may stay, with `keeps_names`

    ``_follow_settings`` changes the last three tables for classes with unusual settings.
    """

    def __init__(self, schema: Schema, owner: Schema) -> None:
        self.fields = field_schemas(schema)
        """The schema of each field, by name; empty if the schema has no fields."""
        self.items = item_schemas(schema)
        """The schemas of the items, if the schema reads a list or a tuple."""
        self.others = schema.get("values_schema") or schema.get("extras_schema")
        """The schema for the values under keys that belong to no field; None if there is none."""
        self.in_text = schema.get("schema") if schema["type"] == "json" else None
        """For ``Json[...]``: the schema of the data in the text."""
        self._paths = {name: input_paths(name, field) for name, field in self.fields.items()}
        """The paths of each field, in the order in which pydantic tries them. They always include ``[name]``."""
        self.inner = self.fields | {
            path[0]: _around(self.fields[name], path[1:])
            for name, paths in self._paths.items()
            for path in paths
            if path != [name]
        }
        """The schema for the value of each key, be it a name or an alias. For "at", it describes a list of ``x``."""
        self._keys = {name: {path[0] for path in paths} for name, paths in self._paths.items()}
        """For each field: the keys with which its paths begin."""
        self._known = set().union(*self._keys.values())
        """All names and all first keys of aliases."""
        self._aliases = {key for name, keys in self._keys.items() for key in keys - {name}}
        """The first keys of all aliases, unless such a key is the name of its own field."""
        self._targets = {name: paths[0] for name, paths in self._paths.items() if paths[0] != [name]}
        """For each key that ``rename`` moves: the path to which its value goes."""
        # A path such as `["at", -1]` counts from the end of a list, so `rename` must fill it after the other paths into
        # that list. Removing such entries and adding them again moves them to the end of `_targets`.
        from_end = [name for name, path in self._targets.items() if type(path[-1]) is int and path[-1] < 0]
        self._targets |= {name: self._targets.pop(name) for name in from_end}
        self._accepted = {name for name, path in self._targets.items() if path[0] not in self._paths} - self._aliases
        """The names that pydantic reads correctly with ``by_name=True``, and that therefore need not be renamed.

        Suppose that the field ``a`` has the alias ``"b"``, which is also the name of a field. Then neither name is
        accepted: pydantic tries aliases first, so it would give the value under the key ``"b"`` to the field ``a``.
        """
        self._follow_settings(owner)

    def _follow_settings(self, owner: Schema) -> None:
        """Adjust the renaming for a class that does not read aliases, or that has its own ``__init__``."""
        config = owner.get("config", {})
        if config.get("validate_by_alias") is False:
            # The class only reads names, so the direction is reversed: each plain alias moves to its name. An alias
            # that is also the name of a field stays, and so does a path of several steps.
            self._targets = {
                key: [name]
                for name, paths in self._paths.items()
                for key, *rest in paths
                if not rest and key not in self._paths
            }
            self._aliases = set()
        elif owner.get("custom_init"):
            parameters = signature_of(owner["cls"].__init__).parameters
            if not config.get("validate_by_name"):
                # `__init__` starts a validation of its own, to which rpcnet cannot pass `by_name=True`.
                self._accepted = set()
            # A name that `__init__` takes as a parameter must not be renamed.
            self._targets = {name: path for name, path in self._targets.items() if name not in parameters}

    def fit(self, data: Mapping[Any, Any]) -> tuple[bool, int, int]:
        """Return a score for how well a dict fits this shape; a greater score is better.

        The three parts of the score say whether the dict may be valid, how many of its keys belong to fields, and how
        many of its keys need no renaming.
        """
        if not self.fields:
            # Among the members of a union, pydantic prefers a dict that takes any value.
            takes_any_value = self.others and self.others["type"] == "any"
            return True, len(data) if takes_any_value else 0, len(data)
        may_be_valid = all(_allows(field, self._keys[name], data) for name, field in self.fields.items())
        # The keys that need no renaming are the keys that are not in `_targets`.
        return may_be_valid, len(self._known.intersection(data)), len(data.keys() - self._targets.keys())

    def watched(self, data: dict[Any, Any], *, watch: Callable[..., str], names: bool) -> dict[Any, Any]:
        """Return a dict in which some keys are replaced by what ``watch`` returns; see ``InputKeys.with_both``.

        If ``names`` is True, the names that ``rename`` moves are replaced, such as "size" and "x". Otherwise the first
        keys of the aliases are replaced, such as "Size" and "at". An ambiguous key is never replaced.
        """
        fields_by_key: dict[str, list[str]] = {}
        for name, keys in self._keys.items():
            # Each of the two subtractions removes the ambiguous keys. The second also removes the field's own name.
            watched_keys = (self._targets.keys() & {name}) - self._aliases if names else keys - self.fields.keys()
            for key in watched_keys:
                fields_by_key.setdefault(key, []).append(name)
        return {watch(key, fields_by_key[key]) if key in fields_by_key else key: value for key, value in data.items()}

    def by_names(self, data: dict[Any, Any]) -> dict[Any, Any]:
        """Return a dict in which the values under aliases have moved to the names of their fields."""
        named = {key: value for key, value in data.items() if key not in self._aliases}
        for name, paths in self._paths.items():
            for path in reversed(paths):  # The first path wins, as in pydantic.
                if path[0] in self._aliases:
                    with contextlib.suppress(LookupError, TypeError):  # The data has nothing at this path.
                        named[name] = functools.reduce(operator.getitem, path, data)
        return named

    def rename(self, data: dict[Any, Any], *, is_by_name: bool, keeps_names: bool) -> dict[Any, Any]:
        """Move the values of a dict to their targets, in place. The options are those of ``InputKeys.renamed``."""
        # Take all values out first, because the target of one value may be the old key of another.
        moved = {}
        for key in self._targets:
            # A key may be both the name of this field and the alias of another. Unless `is_by_name`, it counts as that
            # alias, and so is already where it belongs.
            is_alias = not is_by_name and key in self._aliases
            may_stay = keeps_names and key in self._accepted
            if key in data and not is_alias and not may_stay:
                moved[key] = data.pop(key)
        for key, value in moved.items():
            first, *rest = self._targets[key]
            # `_with_value` builds the containers of a longer path. If the key is taken, it also checks for a conflict.
            if rest or first in data:
                data[first] = _with_value(data.get(first, _gap()), rest, value)
            else:
                data[first] = value
        return data


def copied_data(data: Any) -> Any:
    """Return data with copies of its dicts and lists, because validators may modify their input."""
    if type(data) is dict:
        return {key: copied_data(inner) for key, inner in data.items()}
    if type(data) is list:
        return data.copy() if {dict, list}.isdisjoint(map(type, data)) else list(map(copied_data, data))
    return data


def _around(field: Schema, path: Sequence[Any]) -> Schema:
    """Return a schema for the containers through which an ``AliasPath`` leads to a field.

    For the path ``[0]``, that is a list whose items have the field's schema. The type "path" is not one of pydantic's.
    """
    for step in reversed(path):
        if type(step) is int:
            field = {"type": "path", "items_schema": field}
        else:
            field = {"type": "path", "fields": {step: {"schema": field}}}
    return field


def _best(shapes: Sequence[_Shape], data: Mapping[Any, Any]) -> list[_Shape]:
    """Return the shapes that fit a dict best. There are several if they fit equally well."""
    candidates = [shape for shape in shapes if shape.fields or shape.others]
    if len(candidates) < 2:
        return candidates
    fits = [shape.fit(data) for shape in candidates]
    best = max(fits)
    return [shape for shape, fit in zip(candidates, fits, strict=True) if fit == best]


def _at(shapes: Sequence[_Shape], key: Any, *, is_by_name: bool) -> list[Schema]:
    """Return the schemas with which these shapes read the value under a key."""
    schemas = []
    for shape in shapes:
        named_field = shape.fields.get(key) if is_by_name else None
        schema = named_field or shape.inner.get(key, shape.others)
        if schema:
            schemas.append(schema)
    return schemas


def _allows(field: Schema, keys: set[Any], data: Mapping[Any, Any]) -> bool:
    """Return whether a dict may be valid as far as one field is concerned, which has these ``keys``.

    Only two things are checked: a required field must be present, and a ``Literal`` must have one of its values.
    """
    has_default = field["schema"]["type"] == "default"
    # A default wraps the schema of the field's type. Only the schema of a Literal has "expected".
    literal_values = (field["schema"] if has_default else field)["schema"].get("expected")
    if present_keys := keys.intersection(data):
        return literal_values is None or any(data[key] in literal_values for key in present_keys)
    return has_default or not field.get("required", True)


def _gap() -> Any:
    """Return a *gap*: the filler for a place without a value. Given a gap, pydantic uses the default of a field."""
    return importlib.import_module("pydantic_core").PydanticUndefined


def _with_value(place: Any, path: Sequence[Any], value: Any) -> Any:
    """Return a copy of a container with a value at the end of a path of keys and indices.

    If ``place`` is a gap, the containers on the path are created. Lists are padded with gaps. For example, the path
    ``[1]`` and the value 5 turn a gap into ``[gap, 5]``.
    """
    gap = _gap()
    if not path:
        if place is not gap and place != value:
            raise ValueError("two different values are given for one alias")
        return value
    step, *rest = path
    if type(step) is int and (place is gap or type(place) is list):
        items = [] if place is gap else place.copy()
        items += [gap] * (max(step + 1, -step) - len(items))  # Make the index valid.
        if step < 0 and not rest and items[step] not in (gap, value):
            # The position, counted from the end, holds the value of another field. For example, a field with the index
            # 0 has made the list `[1]`, and this field has the index -1. Extend the list to `[1, gap]`.
            items += [gap] * -step
        items[step] = _with_value(items[step], rest, value)
        return items
    if place is gap or type(place) is dict:
        entries = {} if place is gap else place
        return entries | {step: _with_value(entries.get(step, gap), rest, value)}
    # The path leads into an object that is the value of another field. pydantic finds this field inside that object.
    return place
