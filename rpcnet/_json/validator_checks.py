"""Examines the validators of a service when its node starts, because of ``RpcConfig.validate_once``.

A pydantic validator that sees the raw input may look for the name of a field or for its alias. By default, a node
validates a request from the gateway in several forms to satisfy both. With ``validate_once``, it uses only aliases.

The rules of this file:

* With the setting, a validator that looks for the name of an aliased field would silently skip its check, so the node
  refuses to start. To find such a validator, this file searches its code for string constants, and also the functions
  and constants that the code refers to. A name that is computed at run time is not found.
* Without the setting, a warning names the classes whose validators may run several times for one request.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import itertools
import logging
import os
import sys
from collections.abc import Collection, Iterator
from types import CellType, CodeType, FunctionType
from typing import Any

from rpcnet._types.annotations import fields_of, parts
from rpcnet._types.constraints import for_pydantic
from rpcnet._types.core_schemas import CoreSchema, Schema, field_schemas, gets_input, input_paths, schema_parts
from rpcnet._types.forms import Form
from rpcnet._types.input_keys import input_keys
from rpcnet._types.levels import Annotation, show, strip
from rpcnet._types.pydantic_kinds import has_validator
from rpcnet._util.introspection import signature_of
from rpcnet.errors import ConfigError
from rpcnet.service import ServiceDefinition

from .libraries import adapter_of, has_validator_methods, pydantic
from .model_inputs import checked_as_data, fields_seen_as_input

log = logging.getLogger("rpcnet.rpc")
_MAX_NAMED = 5
"""The warning names at most this many classes."""
_MAX_STEPS = 10
"""How far the search goes from a validator: each function, closure, list or dict on the way to a string is one step."""


def check_validators(definition: ServiceDefinition, *, once: bool) -> None:
    """Warn of repeated validation; with ``once``, raise ``ConfigError`` for a validator that would miss its field."""
    methods = definition.methods.values()
    annotations = [parameter.annotation for method in methods for parameter in method.parameters]
    annotations += [method.requests for method in methods if method.requests is not None]
    classes = dict.fromkeys(part for annotation in annotations for part in parts(annotation) if part.form is Form.CLASS)
    # Validators may also be outside of classes, as in Annotated[User, BeforeValidator(check)].
    outside = [checked for annotation in annotations for checked in checked_as_data(annotation)]
    if once:
        # Only check the classes with a validator that sees the raw input. Other validators never see an alias.
        for annotation in (*(part.type for part in classes if fields_seen_as_input(part)), *outside):
            _check_keys(definition.name, annotation)
        return
    if os.environ.get("RPCNET_WORKER_INDEX", "0") != "0":  # In a pool of worker processes, only the first one warns.
        return
    repeated = itertools.chain((part.type for part in classes if _is_repeated(part)), map(strip, outside))
    # Take one class more than the warning names, to know whether it must add "and other classes".
    if names := list(dict.fromkeys(map(show, itertools.islice(repeated, _MAX_NAMED + 1)))):
        log.warning(
            "%s: a request through the gateway may run the validators and default factories of %s several times; "
            "set RpcConfig(validate_once=True) to run them once, as in FastAPI",
            definition.name,
            ", ".join(names[:_MAX_NAMED]) + (" and other classes" if names[_MAX_NAMED:] else ""),
        )


def _is_repeated(described: Annotation) -> bool:
    """Return whether a class's validators may run several times, because they see input that has two forms.

    A key may be a name or an alias, and a value such as a date or an inner model may be JSON data or an object.
    """
    # Find the fields whose raw input a validator sees. `has_validator` is true for pydantic's own classes, such as
    # models, even if the application has written no validator for them.
    if has_validator(described.type):
        seen: Collection[str] = fields_seen_as_input(described)
    else:  # A plain class has no core schema before the first request from a gateway, so all of its fields count.
        seen = fields_of(described) if has_validator_methods(described.type) else ()
    if not seen:
        return False
    # Do the values have two forms? A LEAF is a type without parts that JSON lacks, such as a date or a UUID.
    forms = (part.form for name in seen for part in parts(fields_of(described)[name].annotation))
    if any(form in (Form.CLASS, Form.ENUM, Form.LEAF) for form in forms):
        return True
    # Do the keys have two forms? `input_keys` returns None if no validator could see an alias.
    return has_validator(described.type) and input_keys(CoreSchema(described.type.__pydantic_core_schema__)) is not None


def _check_keys(service: str, annotation: Any) -> None:
    """Raise ``ConfigError`` if a validator in an annotation mentions the name of a field, but none of its aliases."""
    try:
        is_model = isinstance(annotation, type) and has_validator(annotation)
        root = annotation.__pydantic_core_schema__ if is_model else adapter_of(for_pydantic(annotation)).core_schema
    except pydantic().PydanticUserError:  # pydantic does not support the type, so its validators never see JSON.
        return
    schema = CoreSchema(root)
    # A *core schema* is pydantic's tree of dicts that says how a type is validated. Visit each part of that tree which
    # passes raw input to the application: a validator, a model's own `__init__`, or a discriminator function.
    for part in filter(gets_input, schema.reachable(root)):
        function = _function_of(part)
        strings = _strings_of(function)
        if not strings:
            continue
        for name, aliases in _aliases_below(schema, part).items():
            if name in strings and strings.isdisjoint(aliases):
                raise ConfigError(
                    f"{service}: {getattr(function, '__qualname__', 'a validator')} in {show(strip(annotation))} "
                    f"mentions the field {name!r} but not its alias {aliases[0]!r}, and with validate_once it only "
                    'gets the alias; look that up, or use the mode "after"'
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
        yield from (constant for code in codes for constant in code.co_consts)
        # `co_names` mixes the names of globals and of attributes, so try each name as both.
        for name in (name for code in codes for name in code.co_names):
            yield value.__globals__.get(name)
            # Skip pydantic's own attributes, such as `model_fields`. They contain the names of all fields, which would
            # then count as mentioned by the validator.
            if not name.startswith(("__", "model_")):
                yield inspect.getattr_static(owner, name, None)


def _codes_in(code: CodeType) -> Iterator[CodeType]:
    """Yield a code object, and the code of the functions and comprehensions inside it."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _codes_in(constant)
