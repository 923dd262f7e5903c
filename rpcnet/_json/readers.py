"""Lets pydantic turn the JSON of an argument into objects, as it does in FastAPI. This runs in the node.

It takes more than one call of pydantic, because rpcnet accepts two things that pydantic does not:

* A field may come under its name as well as under its alias.
* The member of a union may be *named*: ``["Circle", {"radius": 1}]`` says that ``{"radius": 1}``, the *bare* value, is
  a ``Circle``. :class:`PydanticReader` replaces each such pair before pydantic gets the data, either by the bare value
  or by the finished object, ``Circle(radius=1)``. The object leaves pydantic no choice of another member.

The rules of this file:

* A field must not come under both its name and an alias. Middleware in another process may have checked one of the two
  values, while pydantic would use the other.
* pydantic tries several members of a union, so a recursive union can take it too long (see ``_types/union_work.py``).
  The reader then chooses the members by their ``Literal`` fields, and creates the objects from the inside out.
* Validators run once, so pydantic normally gets only bare values. Further runs are only needed if pydantic would not
  choose the named members by itself, which a request for FastAPI could not express.
* The reader's changes to the data must not disable a check. A validator with ``mode="before"`` sees the raw input, and
  may ignore a finished object or an unexpected key. So such validators must also accept the data in the form that
  FastAPI would give them: with the keys that ``request_keys.py`` chooses, and with bare members.
* Building a set or dict takes quadratic time if many keys have the same hash, and a client can choose such numbers.
  pydantic does not prevent that, so the reader checks the hashes first.
"""

from __future__ import annotations

import collections
import enum
import functools
import types
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any

from rpcnet._core.codec.collisions import MAX_COLLISIONS, check_elements, check_keys
from rpcnet._core.codec.copies import copied, difference
from rpcnet._core.codec.scalars import Mismatch
from rpcnet._types.annotations import describe, parts, root_of, runtime_types, union_tags
from rpcnet._types.core_schemas import CoreSchema, containers_in, schema_parts
from rpcnet._types.forms import Form
from rpcnet._types.input_keys import copied_data, has_ambiguous_keys, input_keys
from rpcnet._types.iterables import with_lists
from rpcnet._types.levels import Annotation, sent_literal
from rpcnet._types.models import explain, is_typed_dict
from rpcnet._types.pydantic_kinds import field_reader, is_root_model
from rpcnet._types.union_work import TOO_DEEP, with_shared_limit, with_work_limit
from rpcnet._types.validator_runs import differing_paths

from .layouts import Layout, layout_of
from .libraries import adapter_of, pydantic
from .request_keys import RequestKeys
from .searches import keys_in, lists_in, long_containers_in
from .styles import Style


class _Create(enum.Enum):
    """For which members of unions the reader creates the objects itself, before pydantic validates the whole value."""

    NONE = enum.auto()
    """For no member. Named members only lose their names."""
    PLAIN = enum.auto()
    """For the named members that contain no class, such as a date, and so run no code of the application."""
    MISTAKEN = enum.auto()
    """For the named members whose bare value pydantic would take for another member."""
    NAMED = enum.auto()
    """For all named members."""
    BY_LITERALS = enum.auto()
    """For all named members, and for each dict whose ``Literal`` fields fit only one member."""


class PydanticReader:
    """Reads the JSON data for one annotation.

    :meth:`read` first checks the hashes and the aliases. What pydantic then gets depends on the data, and on whether
    any validator sees raw input. The last column says which members of unions the reader turns into objects first::

        case                                            pydantic validates             _Create
        the data has no named member                    the data as it is              -
        named members that pydantic chooses by itself   the bare form                  NONE or PLAIN
        other members; no validator sees raw input      one form                       NAMED
        other members; a validator sees raw input       two forms, if they differ      NONE and MISTAKEN
        one of the above exceeded the limit on work     one form, in a second attempt  BY_LITERALS

    There is no second attempt if a validator sees the raw input of a union.

    Args:
        annotation: the annotation without its metadata.
        adapter: pydantic's ``TypeAdapter`` for the annotation.
        is_converted: whether the gateway has already converted the request, and ``model_inputs.py`` has turned it into
            JSON data again. In such data, fields have only their names, and the types and hashes have been checked.
    """

    def __init__(self, annotation: Any, adapter: Any, *, is_converted: bool = False) -> None:
        make_validator = functools.partial(_Validator, is_converted=is_converted)
        self._described = describe(annotation)
        self._validator = make_validator(adapter)
        self._is_converted = is_converted
        schema_types = {part["type"] for part in schema_parts(adapter.core_schema)}
        self._is_lazy = "generator" in schema_types
        """Whether the annotation has an ``Iterable``, whose items pydantic validates only when they are read."""
        self._parses_text = "json" in schema_types
        """Whether the annotation has a ``pydantic.Json``, for which a string in the data is parsed as JSON."""
        all_parts = list(parts(annotation))
        unions = (part for part in all_parts if part.form is Form.UNION)
        self._members = {union: _by_tag(union) for union in unions if union_tags(union.arguments)}
        """For each union whose members have names: these members by name."""
        self._names = {tag for members in self._members.values() for tag in members}
        """The names of the members of all those unions."""
        self._layout = functools.cache(lambda described: layout_of(described, Style.FASTAPI))
        # The aliases and hashes of converted data need no check, so `_aliases` and `_key_validators` stay empty.
        parts_to_check = [] if is_converted else all_parts
        classes = (part for part in parts_to_check if part.form is Form.CLASS and not is_root_model(part.type))
        self._aliases = {pair for part in classes for pair in _aliases_in(self._layout(part))}
        """The ``(name, alias)`` of the fields in all classes of the annotation."""
        self._validator_for = functools.cache(lambda member: make_validator(adapter_of(member)))
        """Returns the validator for a part of the annotation, such as one member of a union."""
        # The reader may call pydantic many times for one value. If the work is limited, these calls share one limit.
        shares_limit = self._validator.is_limited and not is_converted
        self._validate = with_shared_limit(self._validate_data) if shares_limit else self._validate_data
        self._schemas_seen_raw = {part["type"] for part in CoreSchema(adapter.core_schema).seen_as_input()}
        """The kinds of pydantic's schemas, such as ``"union"``, whose raw input a validator can see; empty if no
        validator sees any raw input."""
        # Each validator below is for `list[OnErrorOmit[Key]]`, where `Key` is the type of the keys or elements. It
        # skips invalid keys, which the real validation reports later.
        omit = pydantic().OnErrorOmit
        self._key_validators = [
            (part.form, make_validator(adapter_of(types.GenericAlias(list, omit[part.arguments[0]]))))
            for part in parts_to_check
            if _keys_may_collide(part)
        ]
        """For each set or dict with keys that could collide: its form, and a validator that converts a list of keys."""

    def read(self, data: Any) -> Any:
        """Return the object for JSON data. The data may be modified.

        Raises:
            Mismatch: the data is not valid.
        """
        try:
            if self._key_validators:
                self._check_hashes(data)
            # First search quickly, without regard to types, whether the data has both a name and its alias anywhere.
            if self._aliases and _given_twice(dict.fromkeys(keys_in(data)), self._aliases):
                self._check_aliases(data, self._described)
            result = self._validate(data)
            return with_lists(result) if self._is_lazy else result  # This reads, and so validates, each Iterable.
        except Mismatch:
            raise
        except RecursionError:
            raise Mismatch("nests too deep") from None
        except Exception as error:
            place, problem = explain(error)
            raise Mismatch(problem, place) from error

    def _validate_data(self, data: Any) -> Any:
        """Validate data. If pydantic would take too long to choose the members of unions, choose them here."""
        try:
            has_names = self._names and any(map(self._is_named, lists_in(data)))
            return self._validate_with_names(data) if has_names else self._validator(data)
        except Mismatch as mismatch:
            # `TOO_DEEP` is the message of the limit on work. There is no second attempt if a validator sees the raw
            # input of a union, because finished objects could make it skip its check.
            if TOO_DEEP not in mismatch.problem or self._schemas_seen_raw & _UNIONS:
                raise
        return self._validator(self._replace_members(data, self._described, _Create.BY_LITERALS))

    def _validate_with_names(self, data: Any) -> Any:
        """Validate data that has named members, without hiding the raw values from validators."""
        # With a limit on its work, pydantic is spared the choice if no validator can tell.
        prefers_objects = self._validator.is_limited and not self._schemas_seen_raw
        if not prefers_objects and self._are_members_distinct(data):
            create = _Create.NONE if self._schemas_seen_raw else _Create.PLAIN
            result = self._validate_bare(data, create)
            if self._has_named_members(result, data, self._described):
                return result

        if not self._schemas_seen_raw:  # No validator could tell that the named members are already objects.
            return self._validator(self._replace_members(data, self._described, _Create.NAMED))

        # `bare` is what FastAPI would get. `exact` is the same, but has objects wherever pydantic would choose wrongly.
        # For example, if `Cat` and `Dog` have the same fields, pydantic reads the bare value of `["Dog", {...}]` as a
        # `Cat`, so `exact` has a finished `Dog`. Each form starts from its own deep copy of the data.
        bare = self._replace_members(copied(data, {}), self._described, _Create.NONE)
        exact = self._replace_members(copied(data, {}), self._described, _Create.MISTAKEN)
        if difference(exact, bare) is None:  # pydantic chooses every member correctly without its name.
            return self._validator(exact)

        # Some members had to become objects, in which a validator may miss something. So validate the bare form too,
        # which raises if a validator objects. Validators may modify their input, and `bare` may be needed again.
        bare_result = self._validator(copied_data(bare))
        exact_result = self._validator(exact)
        # If a validator sees the raw input of a union, the two results must agree too.
        differing = differing_paths(bare_result, exact_result) if self._schemas_seen_raw & _UNIONS else None
        if differing:
            # Values such as timestamps differ in every run. A second run with the bare form shows their paths.
            differing_in_every_run = differing_paths(bare_result, self._validator(bare))
            if not differing <= differing_in_every_run:
                raise Mismatch(
                    "validators give another result without the name of a member; give its union a discriminator"
                )
        return exact_result

    def _validate_bare(self, data: Any, create: _Create) -> Any:
        """Validate a copy of the data without its names. An error is about a named member, and not about another."""
        named = {container[0] for container in containers_in(data) if self._is_named(container)}
        bare = self._replace_members(copied_data(data), self._described, create)
        return self._validator(bare, other_members=self._names - named)

    def _are_members_distinct(self, data: Any) -> bool:
        """Return whether the keys of each named object tell it from the other members of its union."""
        for container in containers_in(data):
            if self._is_named(container) and type(container[1]) is dict:
                tag, fields = container
                unions = (members for members in self._members.values() if tag in members)
                others = (member for members in unions for name, member in members.items() if name != tag)
                if any(self._fits_keys(fields, describe(member)) for member in others):
                    return False
        return True

    def _fits_keys(self, data: dict[Any, Any], member: Annotation) -> bool:
        """Return whether a dict has all required fields of a class, no unknown fields, and fitting literals."""
        if member.form is not Form.CLASS or is_root_model(member.type):
            return False  # Whether pydantic chooses such a member only shows in its result.
        known = set[str]()
        for name, field in self._layout(member).fields.items():
            keys = (name, *field.aliases)
            if not field.field.is_optional and data.keys().isdisjoint(keys):
                return False
            known.update(keys)
        return data.keys() <= known and self._fits_literals(data, member)

    def _has_named_members(self, value: Any, data: Any, described: Annotation) -> bool:
        """Return whether a validated value certainly has the members of unions that its data has named."""
        if type(data) not in _CONTAINER_FORMS or not any(map(self._is_named, containers_in(data))):
            return True
        if described.form is Form.UNION:
            member = self._members.get(described, {}).get(data[0]) if self._is_named(data) else None
            # Members such as list[Cat] and list[Dog] have the same class, so the class does not tell which was chosen.
            possible = [option for option in described.arguments if type(value) in runtime_types(option)]
            if member is None:
                return len(possible) == 1 and self._has_named_members(value, data, describe(possible[0]))
            is_typed_dict_member = type(value) is dict and describe(member).form is Form.CLASS  # It has no class.
            is_chosen = member in possible and (len(possible) == 1 or is_typed_dict_member)
            return is_chosen and self._has_named_members(value, data[1], describe(member))
        if described.form is Form.CLASS and is_root_model(described.type):
            return self._has_named_members(getattr(value, "root", None), data, describe(root_of(described)))
        annotation_at = self._annotations(described, type(data))
        steps = data.items() if type(data) is dict else enumerate(data)
        values = self._inner_values(value, data, described)
        return len(values) == len(data) and all(
            self._has_named_members(inner_value, inner, describe(annotation))
            for inner_value, (step, inner) in zip(values, steps, strict=True)
            if (annotation := annotation_at(step)) is not None
        )

    def _inner_values(self, value: Any, data: Any, described: Annotation) -> list[Any]:
        """Return what has become of each item of a list or dict in its validated value; empty if that is unknown."""
        if described.form is Form.CLASS and type(data) is dict:
            fields = self._layout(described).fields.items()
            names = {} if self._is_converted else {alias: name for name, field in fields for alias in field.aliases}
            read = value.get if type(value) is dict else functools.partial(field_reader(type(value)), value)
            return [read(names.get(key, key), None) for key in data]
        if isinstance(value, Mapping):
            return list(value.values())
        return list(value) if isinstance(value, (list, tuple, collections.deque)) else []

    def _check_hashes(self, data: Any) -> None:
        """Raise an error if the data could become a set or dict in which too many keys have the same hash.

        Validators and aliases may move a container to any place, so each long container is tried as each set and dict.
        """
        for container in containers_in(data, also_in_text=True) if self._parses_text else long_containers_in(data):
            if len(container) > MAX_COLLISIONS:
                # Equal items do not count as a collision, so remove duplicates. The dict for that has the reprs as its
                # keys, because a client cannot make the hashes of strings collide.
                distinct = list({repr(item): item for item in container}.values())
                for form, convert_keys in self._key_validators:
                    # Lists and dicts cannot be hashed, so they cannot become keys.
                    hashes = [hash(key) for key in convert_keys(distinct) if type(key) not in _CONTAINER_FORMS]
                    _check_collisions(hashes, form)

    def _check_aliases(self, data: Any, described: Annotation) -> None:
        """Refuse a field that is given twice. In a union, that applies to every member that the data could be."""
        waiting = [(data, described)]
        seen = set[tuple[int, Annotation]]()
        while waiting:
            data, described = waiting.pop()
            if type(data) not in _CONTAINER_FORMS or (id(data), described) in seen:
                continue
            seen.add((id(data), described))
            if described.form is Form.UNION:
                # What looks like [name, value] may also be an ordinary list, so both readings are checked.
                readings = (data, data[1]) if self._is_named(data) else (data,)
                waiting += [(reading, describe(member)) for reading in readings for member in described.arguments]
            elif described.form is Form.CLASS and is_root_model(described.type):
                waiting.append((data, describe(root_of(described))))
            elif described.form is Form.CLASS and (twice := _given_twice(data, _aliases_in(self._layout(described)))):
                raise Mismatch(f"its field {twice[0]} is given twice, by its name and by an alias")
            else:
                annotation_at = self._annotations(described, type(data))
                steps = data.items() if type(data) is dict else enumerate(data)
                for step, inner in steps:
                    if (annotation := annotation_at(step)) is not None:
                        waiting.append((inner, describe(annotation)))

    def _is_named(self, value: Any) -> bool:
        """Return whether a value looks like ``[name, value]``, with the name of a member of any union."""
        return type(value) is list and len(value) == 2 and type(value[0]) is str and value[0] in self._names

    def _replace_members(self, data: Any, described: Annotation, create: _Create) -> Any:
        """Return the data with each ``[name, value]`` replaced by its value. Lists and dicts are modified in place.

        The members of unions that ``create`` selects are replaced by their objects instead.
        """
        if type(data) not in (list, dict):
            return data
        if described.form is Form.UNION:
            return self._member(data, described, create)
        if described.form is Form.CLASS and is_root_model(described.type):
            return self._replace_members(data, describe(root_of(described)), create)
        annotation_at = self._annotations(described, type(data))
        for step, inner in list(data.items() if type(data) is dict else enumerate(data)):
            if type(inner) in (list, dict) and (annotation := annotation_at(step)) is not None:
                try:
                    data[step] = self._replace_members(inner, describe(annotation), create)
                except Mismatch as mismatch:
                    raise mismatch.inside(f".{step:.40}" if type(step) is str else f"[{step}]") from None
        return data

    def _annotations(self, described: Annotation, container_type: type) -> Callable[[Any], Any]:
        """Return a function that finds the annotation of an item in a list or dict, given its index or key.

        ``described`` is the annotation of the whole container. The function returns None for an unexpected item.
        """
        arguments = described.arguments
        if described.form is Form.CLASS:
            by_key: dict[object, Any] = {}
            for position, (name, field) in enumerate(self._layout(described).fields.items()):
                aliases = () if self._is_converted else field.aliases
                for key in (position, name, *aliases):  # A named tuple may come as a list.
                    by_key[key] = field.field.annotation
            return by_key.get
        if described.form is Form.TUPLE:
            return dict(enumerate(arguments)).get
        # `Form.RUN` is a tuple of any length, as in `tuple[int, ...]`.
        fitting_forms = (Form.DICT,) if container_type is dict else (Form.LIST, Form.SET, Form.RUN)
        item_annotation = arguments[-1] if described.form in fitting_forms else None
        return lambda _: item_annotation

    def _member(self, data: Any, union: Annotation, create: _Create) -> Any:
        """Return what replaces the list or dict that is given for a union: its bare value, or its object."""
        # Find out which member the data is: by its name, or else by its JSON type and its Literal fields. A member
        # without a name only gets past this step with `BY_LITERALS`.
        member = self._members.get(union, {}).get(data[0]) if self._is_named(data) else None
        if member is not None:
            data = data[1]
        else:
            by_type = [option for option in union.arguments if describe(option).form in _CONTAINER_FORMS[type(data)]]
            if len(by_type) == 1:  # Only one member is this kind of container, so pydantic has no choice to make.
                return self._replace_members(data, describe(by_type[0]), create)
            by_literals = [
                option for option in by_type if type(data) is dict and self._fits_literals(data, describe(option))
            ]
            if len(by_literals) != 1:
                return data  # The member is unknown, so the choice is left to pydantic.
            member = by_literals[0]
            if create is not _Create.BY_LITERALS:  # The other modes only create members that were named.
                return self._replace_members(data, describe(member), create)

        # Replace the members further inside, and then decide whether this member becomes an object.
        data = self._replace_members(data, describe(member), create)
        if describe(member).form is Form.CLASS and is_typed_dict(describe(member).type):
            return data  # The object would be a dict too, which pydantic would validate a second time.
        if create is _Create.NONE:
            return data
        if create is _Create.PLAIN and any(part.form is Form.CLASS for part in parts(member)):
            return data
        if create is _Create.MISTAKEN and not self._is_mistaken(data, member, union):
            return data  # pydantic chooses this member without help.
        if create is _Create.NAMED and self._is_evident(data, member, union):
            # pydantic would give the object to the validators of its class a second time. The bare value suffices,
            # because its `Literal` fields leave pydantic no other choice.
            return data
        return self._validator_for(member)(data)

    def _is_evident(self, data: Any, member: Any, union: Annotation) -> bool:
        """Return whether the data is a dict whose ``Literal`` fields rule out all members of the union but this one."""
        if type(data) is not dict:
            return False
        options = (option for option in map(describe, union.arguments) if option.form in _CONTAINER_FORMS[dict])
        return [option for option in options if self._fits_literals(data, option)] == [describe(member)]

    def _is_mistaken(self, data: Any, member: Any, union: Annotation) -> bool:
        """Return whether pydantic would choose another member of the union for the bare data of this member."""
        if self._is_evident(data, member, union):
            return False
        try:
            chosen = self._validator_for(union.type)(copied(data, {}))
        except Mismatch:  # No member accepts the data by itself.
            return False
        if type(chosen) not in runtime_types(member):
            return True
        if describe(member).form is Form.CLASS:
            return False
        # Members such as list[Cat] and list[Dog] have the same class, so the results themselves are compared.
        return difference(chosen, self._validator_for(member)(copied(data, {}))) is not None

    def _fits_literals(self, data: Any, member: Annotation) -> bool:
        """Return whether a dict has an allowed value for each of the member's ``Literal`` fields that it contains."""
        if member.form is not Form.CLASS or is_root_model(member.type):
            return True
        for name, field in self._layout(member).fields.items():
            field_type = describe(field.field.annotation)
            if field_type.form is Form.LITERAL:
                for key in (name, *field.aliases):
                    if key in data and data[key] not in map(sent_literal, field_type.arguments):
                        return False
        return True


_UNIONS = {"union", "tagged-union"}
"""The kinds of pydantic's schemas that stand for unions."""
_CONTAINER_FORMS: dict[type, tuple[Form, ...]] = {
    dict: (Form.CLASS, Form.DICT),
    list: (Form.LIST, Form.SET, Form.RUN, Form.TUPLE),
}
"""For each of JSON's two containers, the forms of annotations whose values are written as that container."""


def _keys_may_collide(part: Annotation) -> bool:
    """Return whether a type is a set or dict whose keys may be something other than text."""
    if part.form not in (Form.SET, Form.DICT):
        return False
    key = describe(part.arguments[0])
    keys_stay_text = part.form is Form.DICT and key.form is Form.ANY  # In JSON, every key of an object is a string.
    return key.type not in (str, bytes) and not keys_stay_text


def _aliases_in(layout: Layout) -> list[tuple[str, str]]:
    """Return the name and an alias of each field, except for names that are the alias of another field."""
    pairs = [(name, alias) for name, field in layout.fields.items() for alias in field.aliases if alias != name]
    all_aliases = {alias for _, alias in pairs}
    return [(name, alias) for name, alias in pairs if name not in all_aliases]


def _given_twice(data: Any, aliases: Iterable[tuple[str, str]]) -> list[str]:
    """Return the names of the fields that a dict has both by name and by alias; empty if the data is not a dict."""
    return [name for name, alias in aliases if name in data and alias in data] if type(data) is dict else []


def _by_tag(union: Annotation) -> dict[str, Any]:
    """Return the members of a union by their names."""
    return {tag: member for member, tag in union_tags(union.arguments).items()}


class _Validator:
    """Calls pydantic for data whose fields have their names or their aliases; raises ``Mismatch`` if it is invalid.

    The arguments have the same meaning as for :class:`PydanticReader`.
    """

    def __init__(self, adapter: Any, *, is_converted: bool) -> None:
        all_parts = list(schema_parts(adapter.core_schema))
        validate = with_work_limit(adapter.validator.validate_python, all_parts)
        # Converted data has only names. If one field's alias is another field's name, aliases would mix the two up.
        self._by_alias = not (is_converted and has_ambiguous_keys(all_parts))
        # `with_work_limit` returns its argument if no limit is needed.
        self.is_limited = validate != adapter.validator.validate_python
        """Whether the schema has a union that could take too long, so that the work for a value is limited."""
        # Converted data already has checked types, and strict mode would refuse JSON forms, such as text for a date.
        self._validate = functools.partial(validate, strict=False) if is_converted else validate
        self._is_lazy = any(part["type"] == "generator" for part in all_parts)
        schema = CoreSchema(adapter.core_schema)
        keys = input_keys(schema)
        self._keys = None if keys is None else RequestKeys(schema, keys, self._validate_eagerly)
        """Chooses between names and aliases; None if no validator could see which of the two the data uses."""
        self._is_converted = is_converted

    def __call__(self, data: Any, other_members: Collection[str] = ()) -> Any:
        """Validate data. Errors about the ``other_members`` of unions are only reported if there is no other error."""
        try:
            if self._keys is None:
                return self._validate(data, by_alias=self._by_alias, by_name=True)
            return self._keys.validate_converted(data) if self._is_converted else self._keys.validate_sent(data)
        except ValueError as error:
            place, problem = explain(error, other_members)
            raise Mismatch(problem, place) from None

    def _validate_eagerly(self, data: Any, **options: Any) -> Any:
        """Validate data, including the items of each ``Iterable``, which pydantic would leave for later."""
        result = self._validate(data, **options)
        return with_lists(result) if self._is_lazy else result


def _check_collisions(hashes: list[int], form: Form) -> None:
    """Raise an error if building a set or dict from keys with these hashes would take too long."""
    # The Counter is a dict itself, which chosen numbers could slow down too. So its keys are the hashes as text.
    if max(collections.Counter(map(hex, hashes)).values(), default=0) > MAX_COLLISIONS:
        raise Mismatch(f"more than {MAX_COLLISIONS} of its keys or elements have the same hash")
    # Different hashes can still compete for the same buckets of a hash table.
    check = check_elements if form is Form.SET else check_keys
    check(hashes)
