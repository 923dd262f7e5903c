"""Converts the ``name=value`` texts of ``rpcnet run`` to the arguments of a service class or a factory.

The rules of this file:

* A text becomes what a handler with the same annotation would get from ``rpcnet call``.
* Only the annotations of the given arguments are read, so other parameters may have any type.
* If a parameter has no annotation, the type of its default is used, provided that the text matches that type. Any other
  text is read as JSON, or else is a string.
* An error never shows a value, whatever its type, because a password may be a plain string, or a part of a URL.
"""

from __future__ import annotations

import datetime as dt
import enum
import inspect
import json
import logging
import re
import sys
import types
import typing
from collections.abc import Callable, Iterator
from contextlib import suppress
from decimal import Decimal
from pathlib import Path
from typing import Any

from rpcnet._core.codec.method_codec import compile_method
from rpcnet._core.schemas.contracts import described_service
from rpcnet._core.schemas.schema import describe_method, read_description
from rpcnet._services.application import ApplicationConfigError, Arguments, ArgumentText, parameter_for
from rpcnet._types.frozen_dicts import DICTS
from rpcnet._util.hidden import Hidden, hides_variables
from rpcnet.config import RpcConfig
from rpcnet.errors import ConfigError, StatusError
from rpcnet.services import MethodDefinition, definition_of, rpc, service

from .invalid import InvalidInput
from .libraries import message_readers
from .values import Values

log = logging.getLogger("rpcnet.node")

_TYPES_OF_DEFAULTS: tuple[type, ...] = (
    bool,
    str,
    list,
    *DICTS,
    Decimal,
    Path,
    dt.datetime,
    dt.date,
    dt.time,
    dt.timedelta,
)
"""The types of defaults that count as an annotation, subclasses first."""
_BOOLEANS = {"true": True, "yes": True, "on": True, "false": False, "no": False, "off": False}
_LOSES_ZERO = re.compile(r"\d+\.\d+0")
"""Matches a text such as the version ``3.10``, which would become ``3.1`` as a number."""
_SHORTEST_SECRET = 4
"""Shorter values are not removed from an error message, because they are likely to be in it by chance."""


@hides_variables
def converted_arguments(spec: str, found: Any, arguments: Arguments) -> Arguments:
    """Return the arguments of an application, with each :class:`ArgumentText` converted.

    Args:
        spec: the name that the user gave for the application, for messages.
        found: the class or factory of that name.
        arguments: the arguments by name.

    Raises:
        ApplicationConfigError: the application has no such parameter, or a text does not match its annotation.
    """
    # The values may be passwords, and error reporters show the local variables of a traceback. So the values stay in
    # `Hidden` wrappers, and `reveal()` is repeated instead of assigning its result.
    converted = Hidden(dict(arguments.reveal()))
    for name in arguments.reveal():
        try:
            parameter = parameter_for(spec, found, name)
            if isinstance(arguments.reveal()[name], ArgumentText):
                converted.reveal()[name] = _argument(spec, found, name, parameter, str(arguments.reveal()[name]))
        except ApplicationConfigError as error:
            raise ApplicationConfigError(_with_place(str(error), arguments.reveal()[name])) from None
    return converted


def _with_place(problem: str, value: object) -> str:
    """Add the file and the line to the message about a value from a settings file."""
    if not isinstance(value, ArgumentText) or not value.place:
        return problem
    has_needless_quotes = value.startswith('"') and problem.endswith(
        ("expected int", "expected float", "expected bool")
    )
    return f"{value.place}{problem}, got text in quotes" if has_needless_quotes else f"{value.place}{problem}"


def _argument(spec: str, factory: Any, name: str, parameter: inspect.Parameter, text: str) -> object:
    """Convert the text of one argument, by its parameter's annotation or else by its default.

    Without an annotation, the first of these rules that applies decides:

    1. The default is a bool, and the text is one of ``_BOOLEANS``: that bool.
    2. The text converts to the type of the default: that value. See ``_replaces_word`` for an exception.
    3. The text is "false" in any case: False. As a string, "False" would count as true.
    4. The text is read as JSON, or else is a string.
    """
    if parameter.annotation is not parameter.empty:
        return _typed(spec, name, _annotation(spec, factory, parameter), text)

    # Rules 1 and 2 use the default.
    default = parameter.default
    if isinstance(default, bool) and text.lower() in _BOOLEANS:
        return _BOOLEANS[text.lower()]
    kind = _type_of_default(default)
    default_suggests_type = kind is not Any
    if default_suggests_type and not _replaces_word(text, default):
        with suppress(ApplicationConfigError):  # The default is only a hint, so a text of another type is allowed.
            return _typed(spec, name, kind, text)

    # Rules 3 and 4 guess the type, so warn if the result may surprise the user.
    value = False if text.lower() == "false" else _typed(spec, name, Any, text)
    if default_suggests_type or text in ("True", "False", "TRUE", "FALSE", "None"):
        log.warning("%s: %s: is passed as %s; annotate the parameter", spec, name, type(value).__name__)
    elif _LOSES_ZERO.fullmatch(text):
        log.warning("%s: %s: is a number, without its last 0; annotate the parameter as float or str", spec, name)
    return value


def _replaces_word(text: str, default: object) -> bool:
    """Return whether the default is a word, and the text is JSON that is neither a string nor null.

    For example, ``workers=4`` for the default ``"auto"`` means the number 4, although the default is a string.
    """
    if isinstance(default, str) and default.isalpha() and not _LOSES_ZERO.fullmatch(text):
        with suppress(ValueError, RecursionError):
            return not isinstance(json.loads(text), str | None)
    return False


def _typed(spec: str, name: str, annotation: Any, text: str) -> object:
    """Convert a text to a value of an annotation, or raise ``ApplicationConfigError`` without showing the text."""
    if annotation in (bool, bool | None) and text in ("True", "False"):
        return text == "True"  # Python's spelling is accepted too, although JSON only has "true" and "false".
    method = _method_for(spec, name, annotation)
    try:
        return _convert(text, method)
    except InvalidInput as invalid:
        raise ApplicationConfigError(f"{spec}: {name}{invalid.path}: {_without(text, invalid.problem)}") from None
    except StatusError as error:
        # Remove the names of the made-up method and of its parameter, which would mean nothing to the user.
        problem = error.message.removeprefix(f"{method.full_name}: ").removeprefix("value").lstrip(": ")
        raise ApplicationConfigError(f"{spec}: {name}: {_without(text, problem)}") from None


def _without(text: str, problem: str) -> str:
    """Return an error message without the values in the argument's text. A validator may have quoted them too."""
    try:
        values = list(_values_in(json.loads(text, parse_int=str, parse_float=str)))
    except ValueError, RecursionError:
        values = [text]
    # Longer values go first, because a value may contain another one. A value may appear as it is, or as in its repr.
    for value in sorted(values, key=len, reverse=True):
        if len(value) >= _SHORTEST_SECRET:
            problem = problem.replace(repr(value)[1:-1], "...").replace(value, "...")
    return problem.partition(", got ")[0]  # rpcnet's own messages end like "expected int, got VALUE".


def _values_in(data: object) -> Iterator[str]:
    """Yield the strings in JSON data, apart from keys."""
    if isinstance(data, str):
        yield data
    elif isinstance(data, (dict, list)):
        for item in data.values() if isinstance(data, dict) else data:
            yield from _values_in(item)


def _annotation(spec: str, factory: Callable[..., object], parameter: inspect.Parameter) -> Any:
    """Resolve the annotation of one parameter, which may be a string, without resolving those of the others."""
    # The factory is a class, a functools.partial, or a function.
    function = inspect.unwrap(factory.__init__ if isinstance(factory, type) else getattr(factory, "func", factory))  # type: ignore[misc]
    names = {**getattr(sys.modules.get(factory.__module__), "__dict__", {}), **getattr(function, "__globals__", {})}
    # `get_type_hints` resolves all annotations of an object, so give it an object that has only this one.
    holder = types.SimpleNamespace(__annotations__={"value": parameter.annotation})
    try:
        return typing.get_type_hints(holder, names, include_extras=True)["value"]
    except (NameError, AttributeError, TypeError, SyntaxError) as error:
        raise ApplicationConfigError(f"{spec}: {parameter.name}: its annotation cannot be read: {error}") from None


def _type_of_default(default: object) -> Any:
    """Return the annotation that a default suggests; ``Any`` if it suggests none."""
    if isinstance(default, enum.Enum):
        return type(default) | None
    if type(default) in (int, float):
        return int | float | None  # A default such as timeout=5 does not mean that 0.5 is wrong.
    return next((kind | None for kind in _TYPES_OF_DEFAULTS if isinstance(default, kind)), Any)


def _method_for(spec: str, name: str, annotation: Any) -> MethodDefinition:
    """Return a made-up RPC method whose only parameter has this annotation, so that the codec can convert the value."""

    async def start(self: object, value: object) -> None: ...

    start.__annotations__ = {"value": annotation, "return": None}
    try:
        return definition_of(service(type("Application", (), {"start": rpc(start)}))).methods["start"]
    except ConfigError as error:
        problem = str(error).partition(": ")[2]  # The part before the colon names the made-up method.
        raise ApplicationConfigError(
            f"{spec}: {name} cannot be given as text; create it in a function: {problem}"
        ) from None


def _convert(text: str, method: MethodDefinition) -> object:
    """Convert a text as a real call would: encode it as ``rpcnet call`` does, and decode it as the handler does."""
    from .input_codec import InputCodec  # noqa: PLC0415 - most applications get no arguments

    description = describe_method(method)
    config = RpcConfig()
    described = read_description(description)
    values = Values(described, messages=message_readers(method.parameters[0].annotation))
    sent = values.from_text(text, described.parameters[0].type)
    # Compile two codecs. The caller's knows only the description, and so takes the plain data in `sent`. The handler's
    # knows the real annotation, and so creates the application's objects.
    without_classes = definition_of(described_service(description)).methods[method.name]
    caller = compile_method(without_classes, max_depth=config.max_depth, max_bytes=config.max_message_bytes)
    handler = InputCodec(method, max_depth=config.max_depth, max_bytes=config.max_message_bytes, engine=None)
    return handler.decode_arguments(caller.encode_arguments((sent,), {}))[0]
