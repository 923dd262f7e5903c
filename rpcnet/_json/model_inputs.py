"""Creates objects from *raw input*: the arguments of a gateway or of ``rpcnet call``, which do not have the classes.

Such a caller converts most arguments from JSON to *packed* data: the plain lists, dicts and scalars of an ordinary
message. The ordinary codec would *unpack* that data as if it came from finished objects. That is wrong in two ways. It
would undo what a ``__post_init__`` does, such as hashing a password (see ``codec/rebuilding.py``). And it creates
objects from the inside out, so a pydantic validator with ``mode="before"`` would get other input than it expects::

    in FastAPI, it gets:      {"owner": {"name": "Ann"}, "color": "red"}
    from the ordinary codec:  {"owner": User(name="Ann"), "color": Color.RED}

So if the classes of a method have code, ``input_codec.py`` unpacks its arguments with :class:`InputConversions`.

The rules of this file:

* Each validator, default factory and constructor runs once, and the handler gets its result.
* If a class of pydantic has code, its fields are turned into JSON data again, and pydantic validates the whole object
  in one call. Given inner objects, pydantic would run their validators a second time.
* The same holds for a validator in an annotation, as in ``Annotated[User, BeforeValidator(check)]``.
* A value that pydantic would not read back from JSON, such as bytes or an array, is given as an object.
* The types of values are checked as strictly as by the ordinary codec, and have the same limits.

``has_validator(cls)`` means that pydantic has built a class, whether or not the user has written validators for it. A
*row class* is mapped to a database table by SQLAlchemy, and is never created by pydantic.

Validators can notice these differences from FastAPI:

* If a union is sent as ``[name, value]``, its validators get only the value. If pydantic would choose another member, a
  last run gets an object of the named member, and the request is refused if that run gives different data.
* A class that reads names as well as aliases may be validated in both spellings; see ``request_keys.py``.
* A name is only replaced by its alias where the annotations expect that field. If a validator moves data to another
  place, or parses it out of a string, the client has to use aliases in that data.
* In the default style, validators only get values of the annotated types, in rpcnet's notation. A field with several
  ``AliasChoices`` is passed under its first alias. A field with an ``AliasPath`` must be sent under its name.
* A validator in ``Annotated`` also works on a parameter, and on the field of a plain dataclass. If rpcnet converts that
  value, and it contains neither a class nor an enum, the validator gets an object, such as a ``date``.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import types
import uuid
from collections.abc import Callable, Iterable
from typing import Any

import attrs

from rpcnet._core.codec.classes import unknown_field
from rpcnet._core.codec.collisions import MAX_COLLISIONS
from rpcnet._core.codec.conversion import Conversions, members_by_wire
from rpcnet._core.codec.copies import copied
from rpcnet._core.codec.scalars import Conversion, Mismatch, constrained
from rpcnet._types.annotations import describe, extra_of, fields_of, parts, union_members, union_tags
from rpcnet._types.constraints import constraints_of, for_pydantic, has_constraints, has_input_validator
from rpcnet._types.core_schemas import CoreSchema, class_parts, gets_input
from rpcnet._types.delegation import check_lengths
from rpcnet._types.fields import UNSET_KEY
from rpcnet._types.forms import Form
from rpcnet._types.levels import Annotation, strip
from rpcnet._types.models import forbids_unknown_fields, model_of
from rpcnet._types.pydantic_classes import encoders_of, runs_code, validates_by_name
from rpcnet._types.pydantic_kinds import has_validator, is_root_model
from rpcnet._types.rows import is_row_class

from .libraries import (
    adapter_of,
    has_validator_methods,
    is_beyond_pydantic_class,
    needs_objects,
    pydantic,
    written_fields,
)
from .readers import PydanticReader

_Convert = Callable[[Any], Any]
_warn_once = functools.lru_cache(maxsize=1024)(logging.getLogger("rpcnet.rpc").warning)


def needs_input_conversions(annotation: Any) -> bool:
    """Return whether raw input for an annotation needs the conversions of this file, because its classes have code."""
    classes = [part for part in parts(annotation) if part.form is Form.CLASS]
    return any(map(_has_code, classes)) or bool(checked_as_data(annotation))


def _has_code(described: Annotation) -> bool:
    """Return whether the ordinary codec would repeat, undo or bypass the code of a class, or give it wrong input."""
    fields = fields_of(described)
    model = model_of(described.type, fields)
    may_be_undone = model.has_code and model.can_restore
    has_checked_fields = any(has_constraints(field.annotation) for field in fields.values())
    has_derived_fields = any(field.argument is None for field in fields.values())  # `init=False`
    return may_be_undone or has_checked_fields or has_derived_fields or _is_validated_whole(described)


def checked_as_data(annotation: Any) -> list[Any]:
    """Return the parts of an annotation, at any depth, that are like ``Annotated[User, BeforeValidator(check)]``."""
    # `parts` yields types without their metadata, so the annotations are taken from the places where they are written.
    all_parts = list(parts(annotation))
    fields = [field.annotation for part in all_parts if part.form is Form.CLASS for field in fields_of(part).values()]
    inner = [argument for part in all_parts for argument in part.arguments]
    inner += [member for part in all_parts if part.form is Form.UNION for member in union_members(part.type)]
    return list(filter(_is_checked_as_data, (annotation, *fields, *inner)))


def _is_checked_as_data(annotation: Any) -> bool:
    """Return whether an annotation has a validator for its raw input, and that input contains classes or enums."""
    return has_input_validator(annotation) and any(part.form in (Form.CLASS, Form.ENUM) for part in parts(annotation))


def fields_seen_as_input(described: Annotation) -> frozenset[str]:
    """Return the names of the fields of a class whose raw input a validator can see; empty for other types."""
    cls = described.type
    if described.form is not Form.CLASS or is_row_class(cls):
        return frozenset()
    if not has_validator(cls):
        # This is not one of pydantic's classes. If it has pydantic's decorators anyway, only pydantic can run them.
        return frozenset(fields_of(described) if has_validator_methods(cls) and _checking_reader(cls) else ())
    if not validates_by_name():  # This version of pydantic is too old for `PydanticReader`.
        return frozenset()
    if not any(map(gets_input, class_parts(cls))):  # For a large class, this is much quicker than the search below.
        return frozenset()
    schema = CoreSchema(cls.__pydantic_core_schema__)
    return frozenset(name for name in fields_of(described) if schema.shows_input_of(name))


def _is_validated_whole(described: Annotation) -> bool:
    """Return whether pydantic must create the objects of a class from JSON data, because it runs code for them."""
    cls = described.type
    has_code = has_validator(cls) and not is_row_class(cls) and validates_by_name() and runs_code(cls)
    return has_code or bool(fields_seen_as_input(described))


class InputConversions(Conversions):
    """Unpacks raw input.

    Args:
        max_depth: how deep a value may nest.
        max_bytes: the size limit of a message.
    """

    takes_input = True

    def __init__(self, max_depth: int, max_bytes: int) -> None:
        super().__init__(max_depth, max_bytes)
        # These caches belong to this object.
        self._adapter = functools.cache(lambda described: adapter_of(described.type))
        self._converters = functools.cache(self._field_converters)
        self._reader = functools.cache(_reader)
        self._checking_reader = functools.cache(_checking_reader)
        self._is_validated_whole = functools.cache(_is_validated_whole)

    def of(self, annotation: Any) -> Conversion:
        """Return the conversion for an annotation, whose own validators get JSON data."""
        usual = self.without_constraints(describe(annotation))
        for constraint in constraints_of(annotation):
            # Unlike the field of a finished object, a field of raw input gets what its validators return.
            usual = constrained(usual, attrs.evolve(constraint, apply=constraint.convert))
        if not _is_checked_as_data(annotation) or (reader := self._checking_reader(annotation)) is None:
            return usual

        def unpack(packed: Any, _: Any) -> Any:
            if packed == []:  # It is the same in both forms, and may be a default, which need not be valid.
                return usual.unpack(packed, None)
            return reader.read(self._data(annotation, packed))

        return Conversion(usual.exact, usual.pack, unpack)

    def _make(self, described: Annotation) -> Conversion:
        """Create the conversion for a type. The base class calls this once for each type."""
        usual = super()._make(described)

        def unpack(packed: Any, _: Any) -> Any:
            if not self._is_validated_whole(described) or not _pydantic_can_create(packed, described):
                return usual.unpack(packed, None)
            data = self._class_input(packed, described)
            try:
                return self._reader(described).read(data)
            except Mismatch as mismatch:
                raise Mismatch(f"{described.type.__name__} rejects it: {mismatch.problem}", mismatch.path) from None

        return Conversion(usual.exact, usual.pack, unpack) if described.form is Form.CLASS else usual

    def _value(self, annotation: Any, packed: Any) -> Any:
        """Unpack a value into its objects, as the ordinary codec does."""
        return self.of(annotation).unpack(packed, None)

    def _data(self, annotation: Any, packed: Any) -> Any:
        """Return the JSON data for a packed value.

        An object becomes a dict with the names of its fields as keys, a member of a tagged union becomes
        ``[tag, value]``, and a scalar that has two forms becomes its JSON. Data of the wrong shape falls through to
        ``_scalar``, where the ordinary codec raises its usual error.
        """
        described = describe(annotation)
        form = described.form
        arguments = described.arguments
        packed_type = type(packed)
        if packed_type is list and form is Form.LIST and describe(arguments[0]).form is Form.PLAIN:
            # Plain items are the same in both forms, and the codec checks a long vector more quickly.
            return self._value(types.GenericAlias(list, strip(arguments[0])), packed)
        if form is Form.CLASS and _pydantic_can_create(packed, described):
            return self._class_input(packed, described)
        if form is Form.UNION and (tags := union_tags(arguments)):
            for member, tag in tags.items():
                if packed_type is list and len(packed) == 2 and packed[0] == tag:
                    data = self._data(member, packed[1])
                    # JSON data keeps the name of its member. Other values, such as finished objects, go without it.
                    return [tag, data] if type(data) in (dict, list, str, int) else data
        elif form is Form.UNION and packed_type in (dict, list):  # Without a tag, the packed type selects the member.
            if member := members_by_wire(arguments).get(packed_type):
                return self._data(member, packed)
        elif form is Form.DICT and packed_type is dict:
            # Let the codec unpack the keys alone, and discard the result. It refuses keys whose hashes collide.
            self._value(types.GenericAlias(dict, (strip(arguments[0]), None)), dict.fromkeys(packed))
            keys = [self._data(arguments[0], key) for key in packed]
            values = self._items_as_data((key, arguments[1], item) for key, item in packed.items())
            return dict(zip(keys, values, strict=True))
        elif form is Form.TUPLE and packed_type is list and len(packed) == len(arguments):
            return self._items_as_data(zip(range(len(packed)), arguments, packed, strict=True))
        elif form in (Form.LIST, Form.RUN, Form.SET) and packed_type is list:
            # `RUN` is a tuple of any length, such as `tuple[int, ...]`.
            if form is Form.SET:
                self._check_set(arguments[0], packed)
            return self._items_as_data((index, arguments[0], item) for index, item in enumerate(packed))
        return self._scalar(described, packed)

    def _check_set(self, element: Any, packed: list[Any]) -> None:
        """Refuse a set whose elements have colliding hashes. The codec checks that while it builds a throwaway set."""
        # The check creates the elements, which would run their validators a second time. So it is skipped if the
        # elements contain classes, and the set is too short for its collisions to matter.
        if len(packed) > MAX_COLLISIONS or not any(part.form is Form.CLASS for part in parts(element)):
            self._value(types.GenericAlias(set, strip(element)), copied(packed, {}))

    def _items_as_data(self, items: Iterable[tuple[Any, Any, Any]]) -> list[Any]:
        """Return the JSON data for each ``(index or key, annotation, packed value)`` of a container."""
        converted = []
        for step, annotation, packed in items:
            try:
                converted.append(self._data(annotation, packed))
            except Mismatch as mismatch:
                raise mismatch.inside(f"[{step!r:.40}]") from None
        return converted

    def _scalar(self, described: Annotation, packed: Any) -> Any:
        """Unpack a single value. If pydantic reads the same value from its JSON, return that JSON."""
        # pydantic runs the validators, so those of a union's member must not run here.
        is_untagged = described.form is Form.UNION and not union_tags(described.arguments)
        member = members_by_wire(described.arguments).get(type(packed)) if is_untagged else None
        value = self.without_constraints(described if member is None else describe(member)).unpack(packed, None)
        data = str(value) if type(value) is uuid.UUID else packed  # A UUID is packed as bytes, but is text in JSON.
        # A plain value, such as an int, is unpacked to the very same object, and so has only one form.
        has_two_forms = data is not value and type(data) in (str, int) and described.form is not Form.CUSTOM
        if has_two_forms:
            with contextlib.suppress(Exception):  # pydantic does not know the type, or reads it in another way.
                by_pydantic = self._adapter(described).validate_python(data)
                if type(by_pydantic) is type(value) and by_pydantic == value:
                    return data
        return value

    def _class_input(self, packed: Any, described: Annotation) -> Any:
        """Return the JSON data from which pydantic creates an object of a class."""
        converters = self._converters(described)
        extra = extra_of(described)  # the annotation of undeclared fields; None if the class has none
        is_root = is_root_model(described.type)
        packed = {"root": packed} if is_root else packed
        fields = {}
        declared = fields_of(described)
        check_lengths(declared, packed)  # Refuse data for which pydantic could take quadratic time.
        for name, inner in packed.items():
            try:
                if name in converters:
                    fields[name] = converters[name](inner)
                elif extra is not None:
                    fields[name] = self._data(extra, inner)
            except Mismatch as mismatch:
                raise mismatch.inside(f".{name!s:.40}") from None
            if name not in declared and forbids_unknown_fields(described.type):
                raise unknown_field(described.type, name)
        return fields["root"] if is_root else fields

    def _field_converters(self, described: Annotation) -> dict[str, _Convert]:
        """Return a function for each argument of a class's constructor, which converts it for ``_class_input``."""
        written = written_fields(described)
        encoders = encoders_of(described.type) if has_validator(described.type) else {}

        def converter(name: str, annotation: Any) -> _Convert:
            # If the field has a `delegate`, rpcnet leaves its conversion to pydantic, so there is nothing to undo.
            if name in encoders and not fields_of(described)[name].delegate:
                # pydantic decodes the input of this field, as for Base64Str, so the value must be encoded again.
                return lambda packed: encoders[name](self._value(annotation, packed))
            # `needs_objects`: pydantic would not convert or check this field's JSON, as with `SkipValidation`.
            return functools.partial(self._value if needs_objects(written.get(name)) else self._data, annotation)

        fields = fields_of(described).items()
        return {name: converter(name, field.annotation) for name, field in fields if field.argument}


def _checking_reader(annotation: Any) -> PydanticReader | None:
    """Return a reader that runs the validators of an annotation; None if pydantic does not support it."""
    try:
        if validates_by_name():
            return PydanticReader(annotation, adapter_of(for_pydantic(annotation)), is_converted=True)
    except pydantic().PydanticUserError as error:
        _warn_once(f"{annotation}: its validators do not see the JSON of requests: {error.message}")
    return None


def _pydantic_can_create(packed: Any, described: Annotation) -> bool:
    """Return whether pydantic can create an object of a class from this packed data."""
    if is_beyond_pydantic_class(described.type) or is_row_class(described.type):  # attrs, msgspec or SQLAlchemy
        return False
    # Data with UNSET_KEY does not come from the request's JSON. It is the default of an argument.
    return is_root_model(described.type) or (type(packed) is dict and UNSET_KEY not in packed)


def _reader(described: Annotation) -> PydanticReader:
    """Return the reader that creates the objects of a class, which may be generic."""
    annotation = described.type[described.arguments] if described.arguments else described.type
    return PydanticReader(annotation, adapter_of(annotation), is_converted=True)
