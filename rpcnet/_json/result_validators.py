"""Runs the validators of a result that FastAPI would run, before the result is written as JSON.

A validator may mask a value, and the handler may have bypassed it, for example with ``model_copy``. FastAPI validates
each result, but pydantic does not look into finished objects. So only these validators run::

    the validator                                                      runs
    in an annotation, as in Annotated[str, AfterValidator(mask)]       once
    of a TypedDict; a model validator of a plain dataclass             once
    a model validator of pydantic's class, with mode after or wrap     for its corrections
    any validator of a class with revalidate_instances="always"        for its corrections

pydantic's classes have usually run their validators before. A *correction* is a change that one more run leaves alone,
such as a mask. Any other change is a *conversion*, such as adding tax, and must not be repeated. To tell them apart, an
object that the first run changes gets a second run::

    the handler's object    Card(number="4111 1111", cents=120)
    after one run           Card(number="**** 1111", cents=144)
    after two runs          Card(number="**** 1111", cents=172)
    the response            Card(number="**** 1111", cents=120)

The rules of this file:

* Validators only get copies, because the service may keep the handler's objects.
* A result without such validators costs nothing.
"""

from __future__ import annotations

import functools
import sys
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

from rpcnet._core.codec.conversion import Conversions, members_by_class
from rpcnet._core.codec.copies import MISSING, Copier, layout_of
from rpcnet._types.annotations import describe, fields_of, shared_types, union_members, union_tags
from rpcnet._types.arrays import python_number
from rpcnet._types.constraints import Constraint, constraints_of
from rpcnet._types.core_schemas import CoreSchema, wrapped_schema
from rpcnet._types.forms import Form
from rpcnet._types.frozen_dicts import DICTS
from rpcnet._types.levels import COLLECTIONS, Annotation, strip
from rpcnet._types.models import is_typed_dict
from rpcnet._types.pydantic_classes import validates_by_name
from rpcnet._types.pydantic_kinds import has_validator

from .layouts import layout_of as json_layout_of
from .libraries import has_validator_methods, is_beyond_pydantic_class
from .styles import Style

Validate = Callable[[Any], Any]
_VALIDATORS = ("AfterValidator", "BeforeValidator", "PlainValidator", "WrapValidator")
_CONTAINERS = (Form.LIST, Form.RUN, Form.SET, Form.TUPLE, Form.DICT)
_MUTABLE_CONTAINERS = frozenset((list, dict, set, *COLLECTIONS))


def has_result_validators(annotation: Any) -> bool:
    """Return whether any validator runs for a result with this annotation."""
    waiting = [annotation]
    seen = set[Annotation]()
    while waiting:
        annotation = waiting.pop()
        if _own_validators(annotation):
            return True
        described = describe(annotation)
        if described not in seen:
            seen.add(described)
            if _validates_objects(described):
                return True
            waiting += _inner_annotations(described)
    return False


def result_validator(annotation: Any, copier: Copier) -> Validate:
    """Return a function that takes a result of the right type, and returns the value to write.

    That function raises the error of a validator that rejects the result.
    """
    if not has_result_validators(annotation):
        return _same
    own_validators = _own_validators(annotation)
    described = describe(annotation)
    if not own_validators and _validates_objects(described):
        return _for_objects(described, copier)
    for_parts = functools.cache(lambda: _for_parts(described, copier))  # It is late, because a type may contain itself.

    def validate(value: Any) -> Any:
        value = for_parts()(value)
        for constraint in own_validators:
            value = constraint.convert(_copy_of(value, copier))
        return value

    return validate


def _same(value: Any) -> Any:
    return value


def _copy_of(value: Any, copier: Copier) -> Any:
    """Return a copy for a validator, which may also fill a model's private containers, such as an index."""
    copy = copier.copied(value, {})
    if copy is not value and (private := getattr(copy, "__pydantic_private__", None)):
        object.__setattr__(copy, "__pydantic_private__", _with_new_containers(private))
    return copy


def _with_new_containers(value: Any) -> Any:
    """Copy the standard containers in a value. Other objects stay shared, because they may be anything."""
    if type(value) not in _MUTABLE_CONTAINERS:
        return value
    if type(value) is list:
        return list(map(_with_new_containers, value))
    copy = value.copy()
    if isinstance(copy, dict):
        for key, inner in value.items():
            copy[key] = _with_new_containers(inner)
    return copy


def _own_validators(annotation: Any) -> list[Constraint]:
    """Return those constraints on the outermost level of an annotation that have a validator."""
    return [
        constraint
        for constraint in constraints_of(annotation)
        if any(type(check).__name__ in _VALIDATORS for check in constraint.metadata)
    ]


def _validates_objects(described: Annotation) -> bool:
    """Return whether a type is a class for whose finished objects pydantic runs validators."""
    cls = described.type
    if described.form is not Form.CLASS or is_beyond_pydantic_class(cls):
        return False
    if not has_validator(cls) and not has_validator_methods(cls):
        return False
    if is_typed_dict(cls):
        return True  # To pydantic, a dict is never a finished object.
    # The model validators that get finished objects are wrapped around the schema of the class itself.
    schema = CoreSchema(_adapter(described).core_schema)
    part = schema.root
    while part["type"] not in ("model", "dataclass", "function-after", "function-wrap"):
        inner = wrapped_schema(part, schema.named)
        if inner is None:
            return False
        part = inner
    revalidates = part.get("revalidate_instances", part.get("config", {}).get("revalidate_instances")) == "always"
    return revalidates or part["type"] in ("function-after", "function-wrap")


def _adapter(described: Annotation) -> Any:
    return json_layout_of(described, Style.FASTAPI).adapter


def _inner_annotations(described: Annotation) -> list[Any]:
    """Return the annotations of the parts of a value that pydantic would visit."""
    if described.form is Form.UNION:
        return list(union_members(described.type))
    if described.form is Form.CLASS and (is_typed_dict(described.type) or issubclass(described.type, tuple)):
        return [field.annotation for field in fields_of(described).values()]
    return list(described.arguments) if described.form in _CONTAINERS else []


def _for_parts(described: Annotation, copier: Copier) -> Validate:
    """Return the function that validates an object, or the items of a container."""
    if _validates_objects(described):
        return _for_objects(described, copier)
    annotations = _inner_annotations(described)
    inner = [result_validator(annotation, copier) for annotation in annotations]
    if all(validate is _same for validate in inner):
        return _same

    def by_position(value: Any) -> list[Any]:
        return [validate(item) for validate, item in zip(inner, value, strict=True)]

    match described.form:
        case Form.CLASS if is_typed_dict(described.type):
            by_name = dict(zip(fields_of(described), inner, strict=True))
            return lambda value: {name: by_name.get(name, _same)(item) for name, item in value.items()}
        case Form.CLASS | Form.TUPLE:  # The class is a named tuple, whose own code must not run again.
            return lambda value: tuple.__new__(type(value), by_position(value))
        case Form.DICT:
            return lambda value: {inner[0](key): inner[1](item) for key, item in value.items()}
        case Form.UNION:
            return _for_union(described, dict(zip(map(strip, annotations), inner, strict=True)))
        case _:
            container = list if described.type is Sequence else described.type
            return lambda value: container(map(inner[0], value))


def _for_union(described: Annotation, by_member: dict[Any, Validate]) -> Validate:
    if shared_types(described.arguments):  # Only the codec can tell the member: it packs the value as [tag, data].
        conversions = Conversions(sys.maxsize)
        conversions.peer_has_classes = False
        pack = conversions.without_constraints(described).pack
        by_tag = {tag: by_member[member] for member, tag in union_tags(described.arguments).items()}
        return lambda value: None if value is None else by_tag[pack(value)[0]](value)
    by_class = {cls: by_member[member] for cls, member in members_by_class(described.arguments).items()}

    def validate(value: Any) -> Any:
        for base in type(value).__mro__:
            if base in by_class:
                return by_class[base](value)
        number = python_number(value)  # The codec also takes a scalar of numpy for its builtin.
        return by_class.get(type(number), _same)(number)

    return validate


def _for_objects(described: Annotation, copier: Copier) -> Validate:
    """Return the function that validates the objects of a class."""
    validate = _adapter(described).validator.validate_python
    if validates_by_name():  # An object has its fields under their names, not their aliases.
        validate = functools.partial(validate, by_name=True)
    has_private_attributes = getattr(described.type, "__private_attributes__", True)

    def run(value: Any) -> Any:
        copy = _copy_of(value, copier)
        validated = validate(copy)
        # The constructor of a model also works if a validator forgets to return the object.
        return copy if validated is None else validated

    def corrected(original: Any) -> Any:
        once = run(original)
        if copier.difference(original, once) is None:
            # Freeing the copy now is much cheaper. But a computed field may need what validators have stored in it.
            return once if has_private_attributes else original
        try:
            twice = run(once)
        except Exception:  # noqa: BLE001 - for example, the validator does not take a masked number
            return once
        return _without_conversions(original, once, twice, copier)

    has_run_before = has_validator(described.type)
    return corrected if has_run_before else run


def _without_conversions(original: Any, once: Any, twice: Any, copier: Copier) -> Any:
    """Return ``once``, but with the original values wherever the second run has made another change."""
    if original is MISSING or copier.difference(once, twice) is None:
        return once
    if not type(original) is type(once) is type(twice):
        return original
    merge = functools.partial(_without_conversions, copier=copier)
    if (layout := layout_of(type(once))) is not None:  # type: ignore[arg-type]
        merged = map(merge, layout.values(original), layout.values(once), layout.values(twice))
        for name, value in zip(layout.names, merged, strict=False):
            if value is not MISSING:
                layout.store(once, name, value)
        return once
    if isinstance(once, DICTS) and once.keys() == twice.keys():
        return {key: merge(original.get(key, MISSING), value, twice[key]) for key, value in once.items()}
    if type(once) in (list, tuple, deque) and len(once) == len(twice):
        # If the first run has removed items, the others cannot be matched with their originals. They stay removed.
        return type(once)(map(merge, original, once, twice)) if len(original) == len(once) else once
    return original
