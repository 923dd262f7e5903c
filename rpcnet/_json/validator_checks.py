"""Finds validators whose checks would be skipped for the input of a gateway or of ``rpcnet call``.

A pydantic validator that sees such input gets the aliases of fields, as in FastAPI, and not their names. The
exception is a class that reads both, in JSON that the gateway has passed on; see ``request_keys.py``.

The rules of this file:

* A validator that looks for the name of an aliased field would silently skip its check, so the node refuses these
  requests for its method. Stubs can still call the method, because the node also tries the names for their objects.
* To find such a validator, this file searches its code for string constants, and also the functions and constants that
  the code refers to. A name that is computed at run time is not found.
"""

from __future__ import annotations

import contextlib
import dis
import functools
import inspect
import itertools
import sys
from collections.abc import Collection, Iterator
from types import CellType, CodeType, FunctionType
from typing import Any

from rpcnet._types.annotations import parts
from rpcnet._types.constraints import for_pydantic
from rpcnet._types.core_schemas import CoreSchema, Schema, field_schemas, gets_input, input_paths, schema_parts
from rpcnet._types.forms import Form
from rpcnet._types.levels import show, strip
from rpcnet._types.pydantic_kinds import has_validator
from rpcnet._util.introspection import signature_of
from rpcnet.services import MethodDefinition

from .libraries import adapter_of, needs_objects, pydantic
from .model_inputs import checked_as_data, fields_seen_as_input
from .request_keys import lenient_fields

_MAX_STEPS = 10
"""How far the search goes from a validator: each function, closure, list or dict on the way to a string is one step."""


def inputs_of(method: MethodDefinition) -> dict[str, Any]:
    """Return the annotation of each parameter, and of the items of the request stream, by name."""
    inputs = {parameter.name: parameter.annotation for parameter in method.parameters}
    return inputs if method.requests is None else inputs | {method.requests_name: method.requests}


def skipped_checks(method: MethodDefinition, as_sent: Collection[str] = ()) -> Iterator[str]:
    """Yield a message with the remedy for each check of a method that raw input would skip.

    ``as_sent`` names the inputs for which pydantic gets the client's own JSON.
    """
    inputs = inputs_of(method)
    yield from _skipped_in([inputs[name] for name in inputs if name not in as_sent], is_as_sent=False)
    yield from _skipped_in([inputs[name] for name in as_sent], is_as_sent=True)


def _skipped_in(annotations: list[Any], *, is_as_sent: bool) -> Iterator[str]:
    classes = dict.fromkeys(part for annotation in annotations for part in parts(annotation) if part.form is Form.CLASS)
    # Validators may also be outside of classes, as in Annotated[User, BeforeValidator(check)].
    outside = [checked for annotation in annotations for checked in checked_as_data(annotation)]
    # Only check the classes with a validator that sees the raw input. Other validators never see an alias.
    for annotation in (*(part.type for part in classes if fields_seen_as_input(part)), *outside):
        yield from _missed_fields(annotation, is_as_sent=is_as_sent)
    for annotation in outside:
        if needs_objects(for_pydantic(annotation)):  # pydantic validates the whole value, and would ignore `Meta`.
            yield f"{show(strip(annotation))} has both a validator and msgspec's Meta; write pydantic's Field for Meta"


def _missed_fields(annotation: Any, *, is_as_sent: bool) -> Iterator[str]:
    """Yield a message if a validator in an annotation mentions the name of a field, but none of its aliases."""
    try:
        is_model = isinstance(annotation, type) and has_validator(annotation)
        root = annotation.__pydantic_core_schema__ if is_model else adapter_of(for_pydantic(annotation)).core_schema
    except pydantic().PydanticUserError:  # pydantic does not support the type, so its validators never see JSON.
        return
    schema = CoreSchema(root)
    may_be_sent = {name for name, _ in lenient_fields(schema)} if is_as_sent else set()
    # A *core schema* is pydantic's tree of dicts that says how a type is validated. Visit each part of that tree which
    # passes raw input to the application: a validator, a model's own `__init__`, or a discriminator function.
    for part in filter(gets_input, schema.reachable(root)):
        function = _function_of(part)
        strings = _strings_of(function)
        if not strings:
            continue
        for name, aliases in _aliases_below(schema, part).items():
            if name in strings and strings.isdisjoint(aliases) and name not in may_be_sent:
                yield (
                    f"{getattr(function, '__qualname__', 'a validator')} in {show(strip(annotation))} mentions the "
                    f"field {name!r} but not its alias {aliases[0]!r}, and only gets the alias from JSON; look up the "
                    'alias too, or write mode="after"'
                )


def _function_of(part: Schema) -> Any:
    """Return the function of the application to which a part of a core schema passes its raw input."""
    if part.get("custom_init"):
        return part["cls"].__init__
    return part["discriminator"] if "discriminator" in part else part["function"]["function"]


def _aliases_below(schema: CoreSchema, validator: Schema) -> dict[str, list[Any]]:
    """Return the aliases of the fields in a validator's input, by the names of the fields.

    A name is left out if the input can have it as a key, because the validator may then rightly mention it.
    """
    aliases = dict[str, list[Any]]()
    keys = set[Any]()  # the keys that the input can have
    for part in schema.reachable(validator):
        for name, field in field_schemas(part).items():
            # A path says where the input may have the field: `["userName"]`, or `["user", 0]` for an `AliasPath`.
            paths = input_paths(name, field)
            keys.add(paths[0][0])  # The first path is the field's main alias, or else its name.
            aliases.setdefault(name, []).extend(path[0] for path in paths if path != [name])
        if part.get("custom_init"):  # A model's own __init__ gets its parameters by their names.
            keys.update(signature_of(part["cls"].__init__).parameters)
    # A class that ignores its aliases takes all of its fields by their names.
    for part in schema_parts(schema.root):
        if part.get("config", {}).get("validate_by_alias") is False:
            keys.update(getattr(part.get("cls"), "__pydantic_fields__", ()))
    return {name: field_aliases for name, field_aliases in aliases.items() if name not in keys}


def _strings_of(function: Any) -> set[str]:
    """Return the strings in a function, in the constants that it refers to, and in the helpers that it calls."""
    owner = getattr(function, "__self__", None)
    strings = set[str]()
    seen = dict[int, Any]()
    level = [function]  # This is a breadth-first search, and a level has the objects at one distance from the start.
    for _ in range(_MAX_STEPS):
        strings.update(value for value in level if type(value) is str)
        fresh = {id(value): value for value in level if id(value) not in seen}
        seen |= fresh  # This also keeps the objects alive, so that their ids are not reused.
        level = [inner for value in fresh.values() for inner in _references(value, owner)]
    return strings


def _references(value: Any, owner: Any) -> Iterator[Any]:
    """Yield the objects to which a value refers. ``owner`` is the validator's class, whose attributes it may use."""
    if type(value) in (tuple, list, set, frozenset, dict):
        yield from value
        yield from value.values() if type(value) is dict else ()
    elif type(value) is CellType:
        with contextlib.suppress(ValueError):  # a variable without a value
            yield value.cell_contents
    elif type(value) is functools.partial:
        yield from (value.func, *value.args, *value.keywords.values())
    elif inspect.ismethod(value) or type(value) in (classmethod, staticmethod):
        yield value.__func__
    elif type(value).__module__ == "pydantic.functional_validators":  # wrapped by `for_pydantic`
        yield getattr(value, "func", None)
    elif type(value) is FunctionType and str(value.__module__).partition(".")[0] not in sys.stdlib_module_names:
        # Search a function's closure, defaults and constants. The standard library is not searched.
        yield from (*(value.__closure__ or ()), *(value.__defaults__ or ()), *(value.__kwdefaults__ or {}).values())
        codes = list(_codes_in(value.__code__))
        yield from (constant for code in codes for constant in _constants_of(code, value.__globals__))
        # `co_names` mixes the names of globals and of attributes, so try each name as both.
        for name in (name for code in codes for name in code.co_names):
            yield value.__globals__.get(name)
            # Skip pydantic's own attributes, such as `model_fields`. They contain the names of all fields, which would
            # then count as mentioned by the validator.
            if not name.startswith(("__", "model_")):
                yield inspect.getattr_static(owner, name, None)


def _constants_of(code: CodeType, module_names: dict[str, Any]) -> list[Any]:
    """Return the constants of some code, without the keywords of calls such as ``User(is_admin=True)``.

    Those keywords create an object, and look nothing up. Others count, as in ``data.update(is_admin=False)``.
    """
    named = (module_names.get(name) for name in code.co_names)
    classes = [cls for cls in named if isinstance(cls, type) and hasattr(cls, "__pydantic_fields__")]
    if not classes:
        return list(code.co_consts)
    of_constructors = []
    for instruction, following in itertools.pairwise(dis.get_instructions(code)):
        if following.opname == "CALL_KW" and instruction.arg is not None:  # The instruction loads the keywords.
            keywords = code.co_consts[instruction.arg]
            if any(set(keywords) <= vars(cls).get("__pydantic_fields__", {}).keys() for cls in classes):
                of_constructors.append(keywords)
    return [constant for constant in code.co_consts if type(constant) is not tuple or constant not in of_constructors]


def _codes_in(code: CodeType) -> Iterator[CodeType]:
    """Yield a code object, and the code of the functions and comprehensions inside it."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _codes_in(constant)
