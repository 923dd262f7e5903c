"""Reads a node's description of a service, and shows it as text that resembles Python code.

The rules of this file:

* A node may be newer than this program, or hostile: unreadable data is rejected, and additional data is ignored.
* Types are written as Python annotations. The members of some unions are sent with names, which are not shown here. If
  a user has to write such a name, the error message lists the names.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

import attrs

from rpcnet._core.schemas.schema import (
    ABSENT,
    FieldSchema,
    MethodSchema,
    NamedSchema,
    TypeSchema,
    read_description,
)
from rpcnet._core.schemas.wire_forms import show
from rpcnet.services import Shape


class Unreadable(Exception):
    """A node's description of itself is invalid; the message says which part."""


@attrs.frozen
class ServiceSchema:
    """The description of a service, with its methods by name."""

    name: str
    version: int
    methods: Mapping[str, MethodSchema] = attrs.field(hash=False)


def read_service(description: Mapping[str, Any]) -> ServiceSchema:
    """Return the service that a node describes.

    Raises:
        Unreadable: it is not a description of a service.
    """
    match description:
        case {"name": str() as name, "version": int() as version, "methods": dict() as methods}:
            return ServiceSchema(
                name, version, {method: read_method(data, f"{name}.{method}") for method, data in methods.items()}
            )
    raise Unreadable("the node's answer is not a description of a service")


def read_method(description: Any, full_name: str) -> MethodSchema:
    """Return the method that a node describes.

    Raises:
        Unreadable: it is not a description of that method.
    """
    try:
        method = read_description(description)
        Shape(method.shape)  # This raises ValueError for an unknown shape.
    except (ValueError, TypeError) as error:
        raise Unreadable(f"what the node tells of {full_name} cannot be read: {error}") from None
    if method.full_name != full_name:
        raise Unreadable(f"the node was asked for {full_name}, and tells of {method.full_name}")
    return method


def signature(method: MethodSchema) -> str:
    """Return the signature of a method: name, parameters, result."""
    fields = [_field(parameter) for parameter in method.parameters]
    if method.requests is not None:
        place = len(fields) if method.requests_index is None else method.requests_index
        fields.insert(place, f"{method.requests_name}: stream of {show(method.requests)}")
    result = show(method.result)
    streams = Shape(method.shape).streams_results
    return f"{method.name}({', '.join(fields)}) -> {f'stream of {result}' if streams else result}"


def service_text(service: ServiceSchema, nodes: Sequence[str] = ()) -> str:
    """Return the text for a service, with its nodes, and the classes, enums and errors that its methods use."""
    methods = service.methods.values()
    on_nodes = f", on {', '.join(nodes)}" if nodes else ""
    lines = [f"service {service.name}, version {service.version}{on_nodes}"]
    lines += [f"  {line}" for method in methods for line in _method_lines(method)]
    # A class that several methods use is shown only once.
    definitions = dict.fromkeys("\n".join(definition) for method in methods for definition in _definitions(method))
    return "\n\n".join(["\n".join(lines), *definitions])


def _method_lines(method: MethodSchema) -> Iterator[str]:
    yield signature(method)
    notes = ["idempotent"] if method.idempotent else []
    if method.key is not None:
        notes.append(f"key {method.key}")
    if method.errors:
        notes.append(f"raises {', '.join(method.errors)}")
    if notes:
        yield f"    {'; '.join(notes)}"


def _field(field: FieldSchema) -> str:
    text = f"{field.name}: {show(field.type)}"
    if field.required:
        return text
    return f"{text} = {'...' if field.default is ABSENT else json.dumps(field.default)}"


def _definitions(method: MethodSchema) -> Iterator[list[str]]:
    """Yield the lines of each class, enum and error of a method, in order of appearance."""
    types = [parameter.type for parameter in method.parameters]
    types += [method.result] if method.requests is None else [method.requests, method.result]
    seen: dict[str, None] = {}
    yield from _reached(method, types, seen)
    for name, error in method.errors.items():
        yield [f"error {name}, {error.status}", *_lines(error.fields)]
        yield from _reached(method, [field.type for field in error.fields], seen)


def _reached(method: MethodSchema, types: Iterable[TypeSchema], seen: dict[str, None]) -> Iterator[list[str]]:
    """Yield the lines of each class and enum inside these types, unless its name is in ``seen``, and add it there."""
    waiting = list(types)
    while waiting:
        kind = waiting.pop(0)
        waiting[:0] = kind.items  # The component types go to the front, to keep the order in which they are written.
        if kind.name and kind.name not in seen:
            seen[kind.name] = None
            definition = method.definitions[kind.name]
            yield _definition_lines(kind.name, definition)
            waiting += [field.type for field in definition.fields]


def _definition_lines(name: str, definition: NamedSchema) -> list[str]:
    values = [f"  {member} = {value!r}" for member, value in definition.values.items()]
    return [f"{definition.kind} {name}", *(_lines(definition.fields) if definition.kind == "class" else values)]


def _lines(fields: Iterable[FieldSchema]) -> list[str]:
    return [f"  {_field(field)}" for field in fields]
