"""A :class:`Contract` holds what is derived from the definition of a service: its codecs, descriptions and hashes.

A *description* is a method as plain data; see ``schema.py``. Client and server compare a short hash of it first. Only
if the hashes differ do they compare the descriptions themselves, with ``compatibility.py``.

The rules of this file:

* A contract is created once per definition, so ``node.stub(Service)`` may be called in a loop. The definition itself
  keeps the contract, so both are freed with their class. A weak dictionary would never free them, because a contract
  refers to its class.
* Two hashes are equal if the wire formats are the same, and the values mean the same. The names of methods, services
  and classes are left out. The names of parameters and enum members are included although they are not sent, so that
  swapping two of them is noticed. Defaults are included too.
* For hashing, anything that has no order on the wire is sorted. Classes are numbered in order of appearance, so a class
  may contain itself. A protobuf message counts by its full name alone.
* A caller without the service's class, such as a gateway, gets a contract from :func:`described_service`. That contract
  uses the server's description unchanged, so it matches that server without further checks. Its values are not
  converted: every annotation is ``Any``, and the caller knows from the description what the values mean.
* For the declared errors of such a contract, classes are created from the description. attrs generates source code
  with the names of their fields, and those names come from a peer, so they must be plain identifiers. An error with any
  other name gets no class, and the caller only sees its status.
"""

from __future__ import annotations

import functools
import hashlib
import json
import keyword
import types
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any

import attrs

from rpcnet._core.codec.method_codec import MethodCodec, compile_service
from rpcnet._core.codec.native import Engine
from rpcnet._util.bounded_dict import BoundedDict
from rpcnet._util.late_regex import compile_later
from rpcnet.errors import ApplicationError, ConfigError, Status
from rpcnet.services import MethodDefinition, Parameter, Requirement, ServiceDefinition, Shape

from .schema import (
    ABSENT,
    ErrorSchema,
    FieldSchema,
    MethodSchema,
    TypeSchema,
    describe_method,
    describe_service,
    method_schemas,
    read_description,
)
from .wire_forms import VALUE_KINDS, Side

_MAX_REPORTED = 256


def schema_hash(description: Mapping[str, Any]) -> str:
    """Return 16 hex digits that are the same for all descriptions with the same wire format and meaning.

    Two descriptions with equal hashes are compatible; those with different hashes may be, too.

    Raises:
        ValueError: it is not the description of a method.
    """
    return hash_of_method(read_description(description))


def hash_of_method(method: MethodSchema) -> str:
    """Return the :func:`schema_hash` of a description that has been read already."""
    try:
        text = json.dumps(_Canonicalizer(method).method(), separators=(",", ":"), sort_keys=True)
    except RecursionError:
        raise ValueError("not the description of a method: it nests too deep") from None
    return hashlib.sha256(text.encode()).hexdigest()[:16]


class _Canonicalizer:
    """Converts a description to the form that is hashed, which has only what matters for compatibility.

    A type becomes a list that starts with its kind. For example, ``list[int]`` becomes ``["list", ["int"]]``.
    """

    def __init__(self, method: MethodSchema) -> None:
        self._side = Side("", method)
        """Looks up the classes and enums of the description. Its name is empty, because it is only for messages."""
        self._numbers: dict[str, int] = {}
        """The number of each class that has appeared so far, by its name."""

    def method(self) -> Any:
        method = self._side.method
        return {
            "shape": method.shape,
            "parameters": list(map(self._field, method.parameters)),
            "requests": None if method.requests is None else self._type(method.requests),
            "result": self._type(method.result),
            "errors": {name: self._fields(error.fields) for name, error in sorted(method.errors.items())},
        }

    def _fields(self, fields: Iterable[FieldSchema]) -> Any:
        ordered = sorted(fields, key=lambda field: field.name)
        return list(map(self._field, ordered))

    def _field(self, field: FieldSchema) -> Any:
        default = [] if field.default is ABSENT else [repr(field.default)]
        return [field.name, field.required, self._type(field.type), *default]

    def _type(self, schema: TypeSchema) -> Any:
        match schema.type:
            case "class":
                # A class is written out where it first appears, and referred to by its number afterwards.
                if schema.name in self._numbers:
                    return ["class", self._numbers[schema.name]]
                self._numbers[schema.name] = len(self._numbers)
                named = self._side.named(schema)
                # `extra` is the type of the undeclared fields, if the class keeps such fields.
                return ["class", self._fields(named.fields), *([self._type(named.extra)] if named.extra else [])]
            case "enum":
                named = self._side.named(schema)
                return [named.kind, named.values, named.open]  # `open` is true for flags that accept any number.
            case "literal":
                values = self._side.finite(schema) or ()
                return ["one of", sorted({f"{VALUE_KINDS[type(value)]} {value!r}" for value in values})]
            # The order of a union's members does not matter, so both cases sort them. A union has tags if CBOR cannot
            # tell its members apart. Each value is then sent with the name of its member, so these names count.
            case "union" if schema.tags:
                members = sorted(zip(schema.tags, schema.items, strict=True), key=lambda pair: pair[0])
                return ["named", [[tag, self._type(member)] for tag, member in members]]
            case "union":
                members_by_kind = sorted(schema.items, key=lambda member: sorted(self._side.kinds(member)))
                return ["union", list(map(self._type, members_by_kind))]
            case "str" if schema.exact_type == "array":  # An array is described as a `str` with the format "array".
                return ["array", sorted(schema.elements), schema.shape]
            case "bytes" if schema.message:  # A protobuf message.
                return ["message", schema.message]
        return [schema.exact_type, *map(self._type, schema.items)]


@attrs.define(eq=False)
class Contract:
    """Everything that is derived from one service definition.

    Other modules also keep their caches for the service here, in the public fields after ``definition``.
    """

    definition: ServiceDefinition
    """The service as declared by its class."""
    reported: BoundedDict[str, None] = attrs.field(factory=lambda: BoundedDict(_MAX_REPORTED), init=False)
    """The warnings about other versions of the contract that have been logged, so that none is logged again."""
    json_descriptions: dict[str, dict[str, Any]] = attrs.field(factory=dict, init=False)
    """A cache of the descriptions of the service's JSON, by the name of the JSON style; see ``_json/describing.py``."""
    fetch_json_description: Callable[[str], Awaitable[dict[str, Any]]] | None = attrs.field(default=None, init=False)
    """Takes a style, and fetches the description of the JSON. It is set if only worker processes have the classes."""
    reflected: dict[str, dict[str, Any]] = attrs.field(factory=dict, init=False)
    """A cache of the descriptions that peers have asked for, by the name of the service or method."""
    is_replaced: bool = attrs.field(default=False, init=False)
    """Whether :func:`use_contract` has replaced this contract, so that a client must not use it for new stubs."""
    _codecs: dict[tuple[int, int, Engine | None], Mapping[str, MethodCodec]] = attrs.field(factory=dict)
    """A cache of the results of :meth:`codecs`, by its arguments."""
    _described: Mapping[str, Mapping[str, Any]] | None = None
    """The descriptions of the methods, if a server has provided them; otherwise they come from ``definition``."""

    def codecs(self, max_depth: int, max_bytes: int, engine: Engine | None = None) -> Mapping[str, MethodCodec]:
        """Return the codec of each method, by name. ``engine`` is the native codec, from ``native_codec()``."""
        key = (max_depth, max_bytes, engine)
        codecs = self._codecs.get(key)
        if codecs is None:
            codecs = self._codecs[key] = self._compile(max_depth, max_bytes, engine)
        return codecs

    def _compile(self, max_depth: int, max_bytes: int, engine: Engine | None) -> Mapping[str, MethodCodec]:
        return compile_service(self.definition, max_depth=max_depth, max_bytes=max_bytes, engine=engine)

    @functools.cached_property
    def descriptions(self) -> Mapping[str, Mapping[str, Any]]:
        """The description of each method, by name."""
        if self._described is not None:
            return self._described
        return {name: describe_method(method) for name, method in self.definition.methods.items()}

    def describe(self) -> dict[str, Any]:
        """Return the description of the whole service."""
        if self._described is None:
            return describe_service(self.definition)
        return {"name": self.definition.name, "version": self.definition.version, "methods": dict(self._described)}

    @functools.cached_property
    def hashes(self) -> Mapping[str, str]:
        """The hash of each method's description, by name."""
        if self._described is None:
            return {name: hash_of_method(method) for name, method in method_schemas(self.definition).items()}
        return {name: schema_hash(description) for name, description in self.descriptions.items()}


def contract_of(definition: ServiceDefinition) -> Contract:
    """Return the contract of a service definition, creating it if necessary."""
    contract: Contract | None = getattr(definition, "_derived", None)
    if contract is None:
        contract = Contract(definition)
        _keep(contract)
    return contract


def _keep(contract: Contract) -> None:
    """Store a contract in its definition, which is otherwise frozen."""
    object.__setattr__(contract.definition, "_derived", contract)


def use_description(definition: ServiceDefinition, descriptions: Mapping[str, Mapping[str, Any]]) -> None:
    """Use a server's own descriptions for the methods of a definition."""
    use_contract(Contract(definition, described=descriptions))


def use_contract(contract: Contract) -> None:
    """Use a contract for the stubs of its definition."""
    contract_of(contract.definition).is_replaced = True
    _keep(contract)


_NAME = compile_later(r"[A-Za-z][A-Za-z0-9_]{0,99}")


def described_service(description: Mapping[str, Any]) -> type:
    """Return a service class with the one method of a description, for use with a stub.

    Args:
        description: the result of ``describe_method`` at the server.

    Raises:
        ValueError: it is not the description of a method.
    """
    return service_of_method(description, read_description(description))


def service_of_method(description: Mapping[str, Any], method: MethodSchema) -> type:
    """Return the :func:`described_service` of a description that has been read already, as ``method``."""
    definition = MethodDefinition(
        name=method.name,
        service_name=method.service,
        shape=_shape(method),
        parameters=tuple(map(_parameter, method.parameters)),
        result=Any,
        idempotent=method.idempotent,
        raises=tuple(
            error for name, described in method.errors.items() if (error := _error(name, described)) is not None
        ),
        requests=None if method.requests is None else Any,
        requests_name=method.requests_name,
        requests_index=method.requests_index,
        key=method.key,
    )
    # Build what `@service` would produce: a class that carries its definition. The 1 is the version of the service.
    service_class = type("Described", (), {"__doc__": f"The service {method.service}, as a server has described it."})
    service = ServiceDefinition(method.service, 1, types.MappingProxyType({method.name: definition}), service_class)
    service_class.__rpcnet_service__ = service  # type: ignore[attr-defined]
    use_description(service, {method.name: description})
    return service_class


def _shape(method: MethodSchema) -> Shape:
    """Return the shape of a described method, after checking that it has a request stream if the shape needs one."""
    shape = Shape(method.shape)
    index = method.requests_index
    has_requests = method.requests is not None and index is not None and 0 <= index <= len(method.parameters)
    if has_requests is not shape.streams_requests:
        raise ValueError(f"not the description of a method: {method.shape}, with requests = {has_requests}")
    return shape


def _parameter(field: FieldSchema) -> Parameter:
    default = None if field.default is ABSENT else field.default
    return Parameter(field.name, Any, Requirement.REQUIRED if field.required else default)


def _error(name: str, described: ErrorSchema) -> type[ApplicationError] | None:
    """Create the class of a described error; None if that is not possible, or not safe."""
    names = [field.name for field in described.fields]
    if described.status not in Status.__members__ or not all(map(_is_plain, (name, *names))):
        return None
    # A server omits the fields for which its own class has defaults, so those are optional here.
    optional = {field.name: attrs.field(default=None, kw_only=True) for field in described.fields if not field.required}
    body = {"__annotations__": dict.fromkeys(names, Any), "status": Status[described.status], **optional}
    try:
        return type(name, (ApplicationError,), body)
    except ConfigError:  # `ApplicationError` checks each of its subclasses, and has rejected this one.
        return None


def _is_plain(name: str) -> bool:
    return _NAME.fullmatch(name) is not None and not keyword.iskeyword(name) and name != "self"
