"""Gives validators the input that they would get in FastAPI, although the gateway has already converted the request.

A gateway converts most arguments from JSON to *packed* data: the plain lists, dicts and scalars of an ordinary message.
The node's codec *unpacks* that data into objects, from the inside out. That is wrong for a pydantic validator with
``mode="before"``, which sees the raw input of its class::

    in FastAPI, it gets:      {"owner": {"name": "Ann"}, "color": "red"}
    from the ordinary codec:  {"owner": User(name="Ann"), "color": Color.RED}

A check that looks for a dict or a string would be skipped. So if a method has such validators, ``node_codec.py``
unpacks its arguments with the classes of this file. A field is *seen* if a validator can see the field's raw input.

Other validators were written for objects, which they get in calls from Python stubs. Such a validator may check
``isinstance(value, User)``, and then skips its check for a dict. So validators may run several times, on *JSON data*
and on objects. ``text_inputs.py`` makes these runs, for two kinds of values:

* A scalar, such as a date, may be a string or an object. Here, JSON data contains a ``Text`` with both forms of it.
  ``read_in_both_forms`` tries both, and ``filled(data, {})`` returns a copy of the data with only the JSON forms.
* An inner model is given as a dict. ``check_inner_objects`` then tries the object. If a validator refuses or changes
  only the object, the request is refused with ``SkippedCheck``. That is a ``Mismatch``, the error for invalid input.

The rules of this file:

* A seen field is turned into JSON data again, and pydantic validates the whole object in one call.
* A value that pydantic would not read back from JSON, such as bytes or an array, is given as an object.
* The types of values are checked as strictly as by the ordinary codec, and have the same limits.

The three classes build on each other. ``_ModelConversions`` handles validators in classes. ``InputConversions`` adds
validators in annotations, as in ``Annotated[User, BeforeValidator(check)]``. ``OnceConversions`` is for
``RpcConfig.validate_once``, and leaves out all further runs.

``has_validator(cls)`` means that pydantic has built a class, whether or not the user has written validators for it. A
*row class* is mapped to a database table by SQLAlchemy, and is always left to the ordinary codec.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import types
import uuid
from collections.abc import Callable, Iterable
from typing import Any

from rpcnet._core.codec.collisions import MAX_COLLISIONS
from rpcnet._core.codec.conversion import Conversions, members_by_wire
from rpcnet._core.codec.copies import copied
from rpcnet._core.codec.scalars import Conversion, Mismatch
from rpcnet._types.annotations import describe, extra_of, fields_of, parts, union_members, union_tags
from rpcnet._types.constraints import for_pydantic, has_input_validator
from rpcnet._types.core_schemas import CoreSchema, gets_input
from rpcnet._types.delegation import check_lengths
from rpcnet._types.fields import UNSET_KEY
from rpcnet._types.forms import Form
from rpcnet._types.input_keys import copied_data
from rpcnet._types.levels import Annotation, strip
from rpcnet._types.pydantic_classes import class_parts, encoders_of, runs_code, validates_by_name
from rpcnet._types.pydantic_kinds import has_validator, is_root_model
from rpcnet._types.rows import is_row_class
from rpcnet._types.validator_runs import checked_result, isolated

from .libraries import (
    adapter_of,
    has_validator_methods,
    is_beyond_pydantic_class,
    needs_objects,
    pydantic,
    written_fields,
)
from .readers import PydanticReader
from .text_inputs import SkippedCheck, Text, check_inner_objects, filled, read_in_both_forms

_Convert = Callable[[Any], Any]
_warn_once = functools.lru_cache(maxsize=1024)(logging.getLogger("rpcnet.rpc").warning)


def is_seen_as_input(annotation: Any, *, once: bool) -> bool:
    """Return whether the values of an annotation need the conversions of this file, because of their validators.

    ``once`` is ``RpcConfig.validate_once``.
    """
    seen_fields = _fields_validated_together if once else fields_seen_as_input
    return any(map(seen_fields, parts(annotation))) or bool(checked_as_data(annotation))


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


def _fields_validated_together(described: Annotation) -> frozenset[str]:
    """Return the fields that count as seen with ``validate_once``: all fields of a class that has any validator.

    If inner objects were created first, pydantic would run their validators again when it validates the outer object.
    """
    cls = described.type
    is_class = described.form is Form.CLASS and not is_row_class(described.type)
    has_code = is_class and has_validator(cls) and validates_by_name() and runs_code(cls)
    return frozenset(fields_of(described) if has_code or fields_seen_as_input(described) else ())


def _has_one_validator(cls: type) -> bool:
    """Return whether at most one validator sees the input, so that giving it objects hides nothing from another."""
    return has_validator(cls) and sum(map(gets_input, class_parts(cls))) < 2


def _fields_with_classes(described: Annotation) -> set[str]:
    """Return the names of the fields that contain classes, whose values are dicts in JSON but objects from a stub."""
    fields = fields_of(described).items()
    return {name for name, field in fields if any(part.form is Form.CLASS for part in parts(field.annotation))}


class _ModelConversions(Conversions):
    """Unpacks like the ordinary codec, except that pydantic creates each class with seen fields from JSON data.

    Args:
        max_depth: how deep a value may nest.
        max_bytes: the size limit of a message.
        tries_objects: whether validators are also run with inner models as objects, to find checks that skip dicts.
    """

    def __init__(self, max_depth: int, max_bytes: int, *, tries_objects: bool = True) -> None:
        super().__init__(max_depth, max_bytes)
        self._tries_objects = tries_objects
        self._inside_seen = type(self)(max_depth, max_bytes, tries_objects=False) if tries_objects else self
        """The conversions for the values inside a seen field. They never try inner models as objects.

        A seen field is converted twice, to JSON data and to objects. If each of these conversions did the same for the
        models inside it, each level of a recursive class would double the work.
        """
        # These caches belong to this object. `OnceConversions` replaces some of the functions.
        self._adapter = functools.cache(lambda described: adapter_of(described.type))
        self._converters = functools.cache(self._field_converters)
        self._reader = functools.cache(_reader)
        self._seen = functools.cache(fields_seen_as_input)
        self._with_classes = functools.cache(_fields_with_classes)

    def _make(self, described: Annotation) -> Conversion:
        """Create the conversion for a type. The base class calls this once for each type."""
        usual = super()._make(described)

        def unpack(packed: Any, _: Any) -> Any:
            seen = self._seen(described)
            if not seen or not _pydantic_can_create(packed, described):
                return usual.unpack(packed, None)
            return self._validated(packed, described, seen)

        return Conversion(usual.exact, usual.pack, unpack) if described.form is Form.CLASS else usual

    def _validated(self, packed: Any, described: Annotation, seen: frozenset[str]) -> Any:
        """Create an object from packed data, giving its validators the ``seen`` fields as JSON data.

        If seen fields contain inner models, which are dicts in JSON data, one of two things may follow:

        * The data is accepted. With ``tries_objects``, the validators run again with the inner models as objects. That
          run only serves to find a skipped check, and its result is discarded.
        * The only validator fails because it expects objects. Validation starts again, with those fields as objects.
        """
        nested = seen & self._with_classes(described)  # the seen fields that contain inner models
        read = self._reader(described).read
        # Validators may modify their input. With inner models, `packed` is needed again, so this step gets a copy.
        data = self._class_input(copied_data(packed) if nested else packed, described, seen)
        tries_objects = nested and self._tries_objects
        if tries_objects:
            read = isolated(read, data)  # Each run gets its own copies, because validators may modify their input.
        try:
            result = read_in_both_forms(read, data)
            if tries_objects and (objects := self._fields_as_objects(packed, described, nested)):
                check_inner_objects(read, data, objects, result)  # This raises `SkippedCheck`.
        except Mismatch as mismatch:
            if nested and _shows_object_was_expected(mismatch.__cause__) and _has_one_validator(described.type):
                # The only validator has read an attribute of a dict, as in `data["owner"].name`, so it was written for
                # objects. Start again, with the inner models as objects.
                return self._validated(packed, described, seen - nested)
            raise _rejection(described, mismatch) from None
        return result

    def _fields_as_objects(self, packed: Any, described: Annotation, names: frozenset[str]) -> dict[str, Any]:
        """Return the named fields as objects, as a stub would send them. Fields that are invalid alone are left out."""
        packed_fields = {"root": packed} if is_root_model(described.type) else packed
        objects = {}
        # With no field seen, every converter returns objects.
        for name, convert in self._converters(described, frozenset()).items():
            try:
                if name in names and packed_fields.get(name) is not None:
                    objects[name] = convert(copied_data(packed_fields[name]))
            except SkippedCheck as mismatch:  # Unlike other mismatches, this one rejects the whole request.
                raise mismatch.inside(f".{name}") from None
            except Mismatch:  # The field is only valid after a validator of the outer class has completed it.
                continue
        return objects

    def _value(self, annotation: Any, packed: Any) -> Any:
        """Unpack a value into its objects, as the ordinary codec does."""
        return self.of(annotation).unpack(packed, None)

    def _data(self, annotation: Any, packed: Any) -> Any:
        """Return the JSON data for a packed value.

        An object becomes a dict with the names of its fields as keys, a member of a tagged union becomes
        ``[tag, value]``, and a scalar that has two forms becomes a ``Text``. Data of the wrong shape falls through to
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
            return self._class_input(packed, described, None)
        if form is Form.UNION and (tags := union_tags(arguments)):
            for member, tag in tags.items():
                if packed_type is list and len(packed) == 2 and packed[0] == tag:
                    data = self._data(member, packed[1])
                    # JSON data keeps the name of its member. Other values, such as finished objects, go without it.
                    return [tag, data] if type(data) in (dict, list, str, int, Text) else data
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
        """Unpack a single value. If pydantic reads the same value from its JSON, return a ``Text`` with both forms."""
        value = self.without_constraints(described).unpack(packed, None)
        data = str(value) if type(value) is uuid.UUID else packed  # A UUID is packed as bytes, but is text in JSON.
        # A plain value, such as an int, is unpacked to the very same object, and so has only one form.
        has_two_forms = data is not value and type(data) in (str, int) and described.form is not Form.CUSTOM
        if has_two_forms:
            with contextlib.suppress(Exception):  # pydantic does not know the type, or reads it in another way.
                by_pydantic = self._adapter(described).validate_python(data)
                if type(by_pydantic) is type(value) and by_pydantic == value:
                    return Text(data, value)
        return value

    def _class_input(self, packed: Any, described: Annotation, seen: frozenset[str] | None) -> Any:
        """Return the input from which pydantic creates an object of a class.

        The ``seen`` fields become JSON data, and the other fields become objects. None stands for all fields.
        """
        converters = self._converters(described, seen)
        extra = extra_of(described)  # the annotation of undeclared fields; None if the class has none
        is_root = is_root_model(described.type)
        packed = {"root": packed} if is_root else packed
        fields = {}
        check_lengths(fields_of(described), packed)  # Refuse data for which pydantic could take quadratic time.
        for name, inner in packed.items():
            try:
                if name in converters:
                    fields[name] = converters[name](inner)
                elif extra is not None:
                    fields[name] = self._data(extra, inner)
            except Mismatch as mismatch:
                raise mismatch.inside(f".{name!s:.40}") from None
        return fields["root"] if is_root else fields

    def _field_converters(self, described: Annotation, seen: frozenset[str] | None) -> dict[str, _Convert]:
        """Return a function for each argument of a class's constructor, which converts it for ``_class_input``."""
        written = written_fields(described)
        encoders = encoders_of(described.type) if has_validator(described.type) else {}

        def converter(name: str, annotation: Any) -> _Convert:
            conversions = self._inside_seen if seen and name in seen else self
            # If the field has a `delegate`, rpcnet leaves its conversion to pydantic, so there is nothing to undo.
            if name in encoders and not fields_of(described)[name].delegate:
                # pydantic decodes the input of this field, as for Base64Str, so the value must be encoded again.
                return lambda packed: encoders[name](conversions._value(annotation, packed))  # noqa: SLF001 - this class
            # `needs_objects`: pydantic would not convert or check this field's JSON, as with `SkipValidation`.
            is_data = (seen is None or name in seen) and not needs_objects(written.get(name))
            return functools.partial(conversions._data if is_data else conversions._value, annotation)  # noqa: SLF001

        fields = fields_of(described).items()
        return {name: converter(name, field.annotation) for name, field in fields if field.argument}


class InputConversions(_ModelConversions):
    """Unpacks the arguments of JSON calls. It adds support for validators in annotations, outside of any class."""

    def __init__(self, max_depth: int, max_bytes: int, *, tries_objects: bool = True) -> None:
        super().__init__(max_depth, max_bytes, tries_objects=tries_objects)
        # Besides the usual conversion, `of` needs a value as JSON data and as an unvalidated object. A separate object
        # provides both. If this object did, each level of a recursive class could double the work.
        simple = _ModelConversions(max_depth, max_bytes, tries_objects=False)
        self._as_data = simple._data  # noqa: SLF001 - of this file
        self._as_object = simple._value  # noqa: SLF001 - of this file
        self._checking_reader = functools.cache(_checking_reader)

    def of(self, annotation: Any) -> Conversion:
        """Return the conversion for an annotation, which runs the annotation's own validators twice.

        For ``Annotated[User, BeforeValidator(check)]``, ``check`` first gets a ``User``, and then a dict.
        """
        usual = super().of(annotation)
        if not _is_checked_as_data(annotation) or (reader := self._checking_reader(annotation)) is None:
            return usual

        def unpack(packed: Any, _: Any) -> Any:
            with_objects = usual.unpack(copied_data(packed), None)  # The first run of the validators, as for a stub.
            if packed == []:  # This needs no second run: it is the same in both forms, and may be an invalid default.
                return with_objects
            unvalidated = self._as_object(strip(annotation), copied_data(packed))  # without these validators
            data = self._as_data(annotation, packed)
            try:
                # The second run gets JSON data, and normally gives the result. But if only the first run has changed
                # the value, as by trimming `user.name` if it gets a `User`, `checked_result` chooses the first result.
                return checked_result(reader.read(filled(data, {})), with_objects, unvalidated)
            except Mismatch as mismatch:
                if not _shows_object_was_expected(mismatch.__cause__):
                    raise
                return with_objects  # A validator was written for objects, so only the first run counts.

        return Conversion(usual.exact, usual.pack, unpack)


class OnceConversions(InputConversions):
    """Unpacks the arguments of JSON calls if ``RpcConfig.validate_once`` is set.

    pydantic runs once for each outermost value that has validators, and gets only JSON data.
    """

    def __init__(self, max_depth: int, max_bytes: int) -> None:
        super().__init__(max_depth, max_bytes, tries_objects=False)
        self._seen = functools.cache(_fields_validated_together)
        self._reader = functools.cache(functools.partial(_reader, once=True))
        self._checking_reader = functools.cache(functools.partial(_checking_reader, once=True))

    def of(self, annotation: Any) -> Conversion:
        """Return a conversion that gives only JSON data to the validators in the annotation itself."""
        reader = self._checking_reader(annotation) if _is_checked_as_data(annotation) else None
        # The second condition covers what pydantic would not convert or check, such as msgspec's constraints.
        if reader is None or needs_objects(for_pydantic(annotation)):
            return super().of(annotation)
        # `super().of` would add the extra runs of `InputConversions`, so its base class is called directly.
        usual = _ModelConversions.of(self, annotation)

        def unpack(packed: Any, _: Any) -> Any:
            if packed == []:  # An empty list may be a default, which need not be valid.
                return usual.unpack(packed, None)
            return reader.read(filled(self._data(annotation, packed), {}))

        return Conversion(usual.exact, usual.pack, unpack)

    def _validated(self, packed: Any, described: Annotation, seen: frozenset[str]) -> Any:
        data = filled(self._class_input(packed, described, seen), {})
        try:
            return self._reader(described).read(data)
        except Mismatch as mismatch:
            raise _rejection(described, mismatch) from None

    def _check_set(self, element: Any, packed: list[Any]) -> None:
        # The check creates the elements, which would run their validators a second time. So it is skipped if the
        # elements contain classes, and the set is too short for its collisions to matter.
        if len(packed) > MAX_COLLISIONS or not any(part.form is Form.CLASS for part in parts(element)):
            super()._check_set(element, packed)


def _rejection(described: Annotation, mismatch: Mismatch) -> Mismatch:
    """Return the same error with the name of the class in its message."""
    return type(mismatch)(f"{described.type.__name__} rejects it: {mismatch.problem}", mismatch.path)


def _checking_reader(annotation: Any, *, once: bool = False) -> PydanticReader | None:
    """Return a reader that runs the validators of an annotation; None if pydantic does not support it."""
    try:
        if validates_by_name():
            return PydanticReader(annotation, adapter_of(for_pydantic(annotation)), is_converted=True, once=once)
    except pydantic().PydanticUserError as error:  # such as typing.TypedDict before Python 3.12
        _warn_once(f"{annotation}: its validators do not see the JSON of requests: {error.message}")
    return None


def _shows_object_was_expected(error: BaseException | None) -> bool:
    """Return whether an error shows that a validator expected an object: it read an attribute that JSON data lacks."""
    if not isinstance(error, AttributeError) or type(error.obj) not in (dict, str, int):
        return False
    # For example, `value.strip()` fails for an int, but shows that the validator expects a string and not an object.
    return not any(hasattr(kind, str(error.name)) for kind in (dict, list, str))


def _pydantic_can_create(packed: Any, described: Annotation) -> bool:
    """Return whether pydantic can create an object of a class from this packed data."""
    if is_beyond_pydantic_class(described.type) or is_row_class(described.type):  # attrs, msgspec or SQLAlchemy
        return False
    # Data with UNSET_KEY does not come from the request's JSON. It is the default of an argument.
    return is_root_model(described.type) or (type(packed) is dict and UNSET_KEY not in packed)


def _reader(described: Annotation, *, once: bool = False) -> PydanticReader:
    """Return the reader that creates the objects of a class, which may be generic."""
    annotation = described.type[described.arguments] if described.arguments else described.type
    return PydanticReader(annotation, adapter_of(annotation), is_converted=True, once=once)
