"""The contract and the codec with which a gateway or ``rpcnet call`` makes *JSON calls*.

In a JSON call, the node writes the result as JSON, because only the node has the classes. This side only has the
method's description. ``bodies.py`` has the format, and ``node_codec.py`` the other side.

Usually this side converts the arguments from JSON, and sends them as one list, as in an ordinary call. That list has no
way to say "this argument is omitted, use your default", or "this argument is still JSON, read it yourself". The latter
is needed where only the node can convert the JSON: with pydantic, or to protobuf messages. In these cases, each
argument is encoded on its own, and the type of its entry in the list tells the node what it is::

    [None, '{"id": 7}', b"..."]      an omitted argument, JSON text, and the CBOR of a converted argument

The code calls such arguments *separate*.
"""

from __future__ import annotations

import decimal
import enum
import functools
import json
from collections.abc import Collection, Mapping, Sequence
from typing import Any, cast

import attrs

from rpcnet._core.codec.method_codec import MethodCodec, compile_method
from rpcnet._core.codec.native import Engine
from rpcnet._core.codec.shared_parts import unshared
from rpcnet._core.codec.typed_arrays import Parts
from rpcnet._core.schemas.contracts import Contract, contract_of, hash_of_method, service_of_method, use_contract
from rpcnet._core.schemas.schema import MethodSchema
from rpcnet._core.schemas.wire_forms import Side
from rpcnet._services.keys import KeyRule
from rpcnet._types.annotations import class_fields
from rpcnet.errors import ApplicationError, Internal, InvalidArgument, Status
from rpcnet.services import MethodDefinition, Parameter, definition_of

from .bodies import DATA, embed, embedded, head_of
from .codecs import VariantCodec
from .invalid import InvalidInput
from .keys import KeyReader
from .parsing import read_with_floats
from .services import JsonKey
from .styles import Style
from .text import json_data
from .values import Values

JSON_FIELDS = "_json_fields"
"""The attribute of a declared error that has its fields as JSON data."""


class Omitted(enum.Enum):
    """The marker for an argument whose default only the node knows."""

    OMITTED = "omitted"


@attrs.define  # A frozen class is slower to create, and a stream needs one object for each item.
class JsonText:
    """JSON that is passed on as it is: a result as the node has written it, or an argument from an HTTP client."""

    text: bytes


def json_contract(
    description: Mapping[str, Any],
    method: MethodSchema,
    style: Style,
    as_json: Collection[str],
    *,
    values: Values,
    parses: bool,
    key: JsonKey | None = None,
) -> type:
    """Return a service class with one method, whose stubs make JSON calls.

    Args:
        description: the ordinary description of the method, as plain data.
        method: the same description, as the caller has read it. Reading it again would delay a gateway's first request.
        style: the style of the results.
        as_json: the parameters, including the stream, whose JSON the node reads itself. Such a value is either
            JSON data or a :class:`JsonText`.
        values: converts the routing key, if it is inside such a parameter.
        parses: whether results are data instead of a :class:`JsonText`, so that middleware can read them.
        key: how pydantic reads the routing key, if the node has described that.
    """
    service = service_of_method(description, method)
    definition = definition_of(service)
    # An argument with protobuf messages is not read by pydantic, and has bytes in base64.
    rule = definition.methods[method.name].key
    has_messages = rule is not None and method.parameters[rule.position].name in inputs_with_messages(method)
    keys = KeyReader(method, values, JsonKey(encoding="base64") if key is None or has_messages else key)
    # Stubs get their codecs from the `Contract` of their service. The codec cannot be created yet, because it needs the
    # limits of the client. So `make` has all other arguments, and `_JsonContract._compile` adds the limits later.
    make = functools.partial(
        GatewayCodec, definition.methods[method.name], method, style, as_json, keys=keys, parses=parses
    )
    use_contract(_JsonContract(definition, described=contract_of(definition).descriptions, method=method, make=make))
    return service


def inputs_with_messages(method: MethodSchema) -> frozenset[str]:
    """Return the names of the parameters, including the stream, whose values may contain protobuf messages."""
    inputs = {parameter.name: parameter.type for parameter in method.parameters}
    if method.requests is not None:
        inputs[method.requests_name] = method.requests
    server = Side("server", method)
    return frozenset(name for name, kind in inputs.items() if server.has_messages(kind))


@attrs.define(eq=False)
class _JsonContract(Contract):
    """A contract with one method, whose codec is a :class:`GatewayCodec` instead of the ordinary one."""

    _method: MethodSchema = attrs.field(kw_only=True)
    _make: functools.partial[GatewayCodec] = attrs.field(kw_only=True)

    @functools.cached_property
    def hashes(self) -> Mapping[str, str]:
        return {self._method.name: hash_of_method(self._method)}

    def _compile(self, max_depth: int, max_bytes: int, engine: Engine | None) -> Mapping[str, MethodCodec]:
        codec = self._make(max_depth=max_depth, max_bytes=max_bytes, engine=engine)
        return {codec.definition.name: codec}


class GatewayCodec(VariantCodec):
    """Encodes the arguments of JSON calls, and takes the JSON out of their results and errors.

    The base class is the ordinary codec of the method. :func:`json_contract` explains the arguments.
    """

    def __init__(
        self,
        definition: MethodDefinition,
        method: MethodSchema,
        style: Style,
        as_json: Collection[str],
        *,
        keys: KeyReader,
        parses: bool,
        max_depth: int,
        max_bytes: int,
        engine: Engine | None,
    ) -> None:
        super().__init__(definition, max_depth=max_depth, max_bytes=max_bytes, engine=engine)
        self._method = method
        self._style = style
        self._keys = keys
        self._parses = parses
        self._as_json = frozenset(as_json)
        self._with_messages = inputs_with_messages(method)
        self._is_separate = any(parameter.name in as_json for parameter in definition.parameters)
        """Whether the arguments of every call are separate, even if none is omitted."""
        self._compile = functools.partial(compile_method, max_depth=max_depth, max_bytes=max_bytes, engine=engine)
        self._heads = {is_separate: head_of(style, is_separate=is_separate) for is_separate in (False, True)}
        self._streams_bytes = definition.shape.streams_results and method.result.is_raw_bytes
        self._single: dict[str, MethodCodec] = {}
        """The codec for each separate argument, by the name of its parameter."""
        self._error_classes = {error.__name__: error for error in definition.raises}

    def encode_arguments(
        self,
        args: tuple[object, ...],
        kwargs: Mapping[str, object],
        may_block: bool = True,  # noqa: FBT001, FBT002 - as in the base class
    ) -> bytes:
        """Encode the arguments, of which some may be omitted."""
        is_separate = self._is_separate or Omitted in map(type, args)
        if is_separate:
            # Replace each argument by None, JSON text or CBOR bytes. The base class accepts these for any parameter,
            # because `described_service` annotates all parameters as `Any`. Trailing arguments may be missing.
            pairs = zip(self.definition.parameters, args, strict=False)
            args = tuple([self._separate(parameter, value, may_block=may_block) for parameter, value in pairs])
        # If ordinary calls repeat a long argument, it is sent only once; see `shared_parts.py`. `unshared` turns that
        # off, because a quicker response would tell one HTTP client that another has sent the same data.
        body: bytes | Parts = unshared(super().encode_arguments(args, kwargs, may_block))
        head = self._heads[is_separate]
        return cast(bytes, body.after(head)) if isinstance(body, Parts) else head + body

    def key_in(self, rule: KeyRule, args: Sequence[object], kwargs: Mapping[str, object]) -> str | None:
        """Return the routing key of a call, also from an argument that is still JSON; see ``keys.py``."""
        position = rule.position
        if position >= len(args) or args[position] is Omitted.OMITTED:
            # For the key `order.customer`, `rule.defaults` has the key of a call that omits `order`, and then the key
            # of a call that only omits `customer`. Here the whole argument is omitted. None means that there is no key.
            return rule.defaults[0]
        parameter = self._method.parameters[position]
        if parameter.name not in self._as_json:
            return super().key_in(rule, args, kwargs)
        argument = args[position]
        try:
            data = read_with_floats(argument.text) if type(argument) is JsonText else argument
            return self._keys.read(rule, data)
        except InvalidInput as invalid:
            problem = f"{self.definition.full_name}: {rule}: the key of the call cannot be read: {invalid}"
            raise InvalidArgument(problem, never_ran=True) from None

    def _separate(self, parameter: Parameter, value: object, *, may_block: bool) -> str | bytes | None:
        """Return what is sent for one separate argument."""
        if value is Omitted.OMITTED:
            return None
        if parameter.name in self._as_json:
            return self._json_text(parameter.name, value)
        if parameter.name not in self._single:
            # The argument is encoded as if it were the only argument of the method.
            self._single[parameter.name] = self._compile(attrs.evolve(self.definition, parameters=(parameter,)))
        return bytes(self._single[parameter.name].encode_arguments((value,), {}, may_block))

    def _json_text(self, name: str, value: object) -> str:
        """Return the JSON text for an argument or an item that the node reads itself."""
        if type(value) is JsonText:
            return value.text.decode()
        # The parsed JSON has a Decimal for each number with a point. Whether all digits must be sent depends on how the
        # node reads the text. For an argument with protobuf messages, the node keeps the digits, because the number may
        # be meant for a Decimal. Any other argument is for pydantic, which gets such numbers as floats anyway.
        return _with_all_digits(value) if name in self._with_messages else _ENCODER.encode(value)

    def encode_request(self, item: object, *, may_block: bool = True) -> bytes:
        """Encode one item of the request stream."""
        if self.definition.requests_name not in self._as_json:
            return super().encode_request(item, may_block=may_block)
        try:
            return embed(self._json_text(self.definition.requests_name, item).encode())
        except UnicodeEncodeError:
            problem = f"{self.definition.requests_name}: cannot be sent: its text has a lone surrogate"
            raise InvalidArgument(f"{self.definition.full_name}: {problem}") from None

    def decode_result(self, body: bytes) -> object:
        """Return a :class:`JsonText`, plain data, or an item of a stream of bytes."""
        if self._streams_bytes:
            return super().decode_result(body)
        if (text := embedded(body)) is not None:
            return json.loads(text) if self._parses else JsonText(text)
        # Anything else must be plain data behind the marker `DATA`. It is returned as data, which the gateway then
        # writes as JSON.
        if body[: len(DATA)] != DATA:
            raise Internal(f"{self.definition.full_name}: the node has not answered with JSON")
        return super().decode_result(bytes(body[len(DATA) :]))

    def decode_application_error(self, name: str, fields: bytes, message: str | None = None) -> ApplicationError | None:
        """Return a declared error whose attributes are the JSON data of its fields.

        The result is None if the description lacks the error, its status is unknown, or ``fields`` is not marked as
        JSON. The node has written the JSON itself, so it is not checked: invalid JSON raises ``ValueError``.
        """
        declared = self._method.errors.get(name)
        text = embedded(fields)
        if declared is None or text is None or declared.status not in Status.__members__:
            return None
        if name not in self._error_classes:  # The contract only has classes for errors with plain identifiers.
            self._error_classes[name] = type(name, (ApplicationError,), {"status": Status[declared.status]})
        cls = self._error_classes[name]
        data = json_data(json.loads(text), self._style)
        error = cls.__new__(cls)  # The constructor is skipped, because the fields are JSON data and not objects.
        vars(error).update({field: data.get(field) for field in class_fields(cls)})
        vars(error).update({"message": message or name, JSON_FIELDS: data})
        error.args = (error.message,)
        return error


def _with_all_digits(data: object) -> str:
    """Return the text of JSON data. Unlike the module ``json``, it does not round a Decimal to a float."""
    if isinstance(data, decimal.Decimal):
        return str(data)
    if isinstance(data, list):
        return f"[{','.join(map(_with_all_digits, data))}]"
    if isinstance(data, dict):
        pairs = (f"{_ENCODER.encode(key)}:{_with_all_digits(value)}" for key, value in data.items())
        return f"{{{','.join(pairs)}}}"
    return _ENCODER.encode(data)


_ENCODER = json.JSONEncoder(separators=(",", ":"), ensure_ascii=False, check_circular=False, default=float)
