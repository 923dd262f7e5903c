"""The first half of ``check_service``: everything about a service that can be checked without calling a handler.

The *contract* of a service is the signatures of its methods. Its *description* is that contract as plain data, which
nodes exchange. This file checks three things:

* Values of all annotations survive a round trip: they are serialized and deserialized with the codec that clients and
  servers use, and must be equal afterwards. No network is needed for that.
* The description of each method is stable, and is enough to call the method.
* The contract is compatible with the deployed version. The test for that is ``_core/schemas/compatibility.py``, which
  nodes use too.

``require(condition, where, what, rule)`` raises an AssertionError if the condition is false, and ``broken`` creates
such an error. Its message names what was checked, what was observed, and the rule that is broken.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from rpcnet._core.codec.method_codec import MethodCodec
from rpcnet._core.schemas.compatibility import differences
from rpcnet._core.schemas.contracts import contract_of, described_service, schema_hash
from rpcnet._core.schemas.schema import describe_method, describe_service
from rpcnet.config import RpcConfig
from rpcnet.errors import ApplicationError, ConfigError
from rpcnet.services import MethodDefinition, ServiceDefinition, definition_of

from .call_examples import CallExample
from .common import broken, require, shown
from .values import Maker, difference, for_all

if TYPE_CHECKING:
    from hypothesis.strategies import SearchStrategy

_ROUND_TRIP_RULE = "every value that matches its annotation can be sent, and arrives unchanged"

_Send = Callable[[Any], Any]
"""Serializes a value and deserializes it again, and returns what the receiver would get."""


def codecs_of(definition: ServiceDefinition) -> Mapping[str, MethodCodec]:
    """Return the codecs of a service by method, with the default limits of a node."""
    limits = RpcConfig()
    return contract_of(definition).codecs(limits.max_depth, limits.max_message_bytes)


def check_contract(
    definition: ServiceDefinition,
    examples: Mapping[str, Sequence[CallExample]],
    deployed: Mapping[str, Any] | None,
    strategies: Mapping[Any, SearchStrategy[Any]],
    generated: int,
) -> None:
    """Check everything about a contract that needs no handler.

    Args:
        definition: the service.
        examples: calls whose values are encoded and decoded.
        deployed: the description of the deployed service, if any.
        strategies: Hypothesis strategies for some annotations.
        generated: the number of values to generate for each annotation.

    Raises:
        AssertionError: a rule is broken.
        ConfigError: Hypothesis is missing, or the deployed service is a different one.
    """
    described = describe_service(definition)
    codecs = codecs_of(definition)
    for name, method in definition.methods.items():
        _check_description(method, described["methods"][name])
        for example in examples.get(name, ()):
            _check_example_values(codecs[name], example)
    if deployed is not None:
        _check_deployed(described, deployed)
    if generated:
        maker = Maker(strategies)
        for codec in codecs.values():
            _check_values(codec, maker, generated)


# --- values


def _check_values(codec: MethodCodec, maker: Maker, count: int) -> None:
    """Check that generated values for a method's contract arrive as they were sent.

    ``maker`` turns annotations into Hypothesis strategies. ``method.requests`` is the annotation of the items that a
    caller streams to the method, or None.
    """
    method = codec.definition
    name = method.full_name
    where = f"{name}: its arguments"
    arguments = maker.together([parameter.annotation for parameter in method.parameters])
    for_all(where, arguments, lambda values: _check_arguments(codec, where, values), count)
    _check_each(f"{name}: its result", maker.of(method.result), method.result, _result_sender(codec), count)
    if method.requests is not None:
        where = f"{name}: an item of {method.requests_name!r}"
        _check_each(where, maker.of(method.requests), method.requests, _request_sender(codec), count)
    for error in method.raises:
        _check_each(f"{name}: error {error.__name__}", maker.fields(error), error, _error_sender(codec), count)


def _check_example_values(codec: MethodCodec, example: CallExample) -> None:
    """Check that the values of an example arrive as they were sent."""
    method = codec.definition
    where = example.where
    _check_arguments(codec, where, example.arguments)
    for item in example.requests or ():
        _check_round_trip(
            f"{where}: an item of {method.requests_name!r}", method.requests, item, _request_sender(codec)
        )
    for result in example.results or ():
        _check_round_trip(f"{where}: its result", method.result, result, _result_sender(codec))
    error = example.error
    if isinstance(error, ApplicationError):
        is_declared = isinstance(error, method.raises)
        rule = f"an ApplicationError in an example must be declared in raises=[...] of {method.full_name}"
        require(is_declared, where, f"ends with {type(error).__name__}, which the method does not declare", rule)
        if type(error) in method.raises:  # An undeclared subclass of a declared error is allowed, but is not checked.
            _check_round_trip(f"{where}: its error", type(error), error, _error_sender(codec))


def _check_each(where: str, strategy: Any, annotation: Any, send: _Send, count: int) -> None:
    """Check ``count`` values from a Hypothesis strategy."""
    for_all(where, strategy, lambda value: _check_round_trip(where, annotation, value, send), count)


def _check_arguments(codec: MethodCodec, where: str, values: tuple[Any, ...]) -> None:
    """Check that a tuple of arguments arrives as it was sent."""
    received = _round_trip(
        where, values, lambda values: codec.decode_arguments(bytes(codec.encode_arguments(values, {})))
    )
    for parameter, sent_value, received_value in zip(codec.definition.parameters, values, received, strict=False):
        mismatch = difference(parameter.annotation, sent_value, received_value)
        require(not mismatch, f"{where}: parameter {parameter.name!r}", mismatch, _ROUND_TRIP_RULE)


def _check_round_trip(where: str, annotation: Any, value: Any, send: _Send) -> None:
    """Check that one value arrives as it was sent."""
    mismatch = difference(annotation, value, _round_trip(where, value, send))
    require(not mismatch, where, mismatch, _ROUND_TRIP_RULE)


def _round_trip(where: str, value: Any, send: _Send) -> Any:
    """Return a value after its round trip; report a broken rule if it cannot be sent."""
    try:
        return send(value)
    except Exception as error:
        raise broken(where, f"{shown(value)} cannot be sent: {shown(error)}", _ROUND_TRIP_RULE) from error


def _result_sender(codec: MethodCodec) -> _Send:
    return lambda value: codec.decode_result(bytes(codec.encode_result(value)))


def _request_sender(codec: MethodCodec) -> _Send:
    return lambda value: codec.decode_request(bytes(codec.encode_request(value)))


def _error_sender(codec: MethodCodec) -> _Send:
    def send(error: Any) -> Any:
        encoded = codec.encode_error(error)
        received = None if encoded is None else codec.decode_application_error(*encoded)
        if received is None:
            raise ValueError("its fields cannot be read, so the caller gets its status alone")
        return received

    return send


# --- descriptions


def _check_description(method: MethodDefinition, described: Mapping[str, Any]) -> None:
    """Check that the description of a method is stable, survives JSON, and is read back as the same contract."""
    where = f"{method.full_name}: its description"
    require(describe_method(method) == described, where, "differs the second time", "it depends only on the class")
    copied = json.loads(json.dumps(described))
    require(copied == described, where, "is not the same after JSON", "it is plain data")
    require(schema_hash(copied) == schema_hash(described), where, "has a different hash after JSON", "it is plain data")
    conflicts = differences(described, copied)
    rule = "a client is compatible with a server of the same class"
    require(not conflicts, where, f"conflicts with itself: {'; '.join(conflicts)}", rule)

    # Build a service class from the description, as a caller without the original class does, and compare the two.
    rebuilt = definition_of(described_service(copied)).methods[method.name]
    rule = "the description alone is enough to call the method"
    for field in ("shape", "idempotent", "service_name", "requests_name", "requests_index"):
        expected = getattr(method, field)
        actual = getattr(rebuilt, field)
        require(expected == actual, where, f"has {field} = {actual!r} instead of {expected!r}", rule)
    expected = [(parameter.name, parameter.is_required) for parameter in method.parameters]
    actual = [(parameter.name, parameter.is_required) for parameter in rebuilt.parameters]
    require(expected == actual, where, f"has the parameters {actual} instead of {expected}", rule)
    names = [error.__name__ for error in rebuilt.raises]
    lost = [error.__name__ for error in method.raises if error.__name__ not in names]
    rule = "names of declared errors and their fields are plain ASCII words, so that any caller can have their class"
    require(not lost, where, f"cannot name the error {', '.join(lost)}", rule)


def _check_deployed(described: Mapping[str, Any], deployed: Mapping[str, Any]) -> None:
    """Check that a service and its deployed version can call each other.

    Raises:
        AssertionError: the two versions are incompatible.
        ConfigError: ``deployed`` is not a description of this service.
    """
    name = described["name"]
    old_methods = deployed.get("methods")
    if deployed.get("name") != name or not isinstance(old_methods, Mapping):
        raise ConfigError(f"check_service: deployed = {shown(deployed)}: must be the description of a service {name!r}")
    for method, old in old_methods.items():
        where = f"{name}.{method}"
        new = described["methods"].get(method)
        require(new is not None, where, "is gone", "old clients can call the new service")
        for client, server, rule in (
            (old, new, "old clients can call the new service"),
            (new, old, "new clients can call the deployed service"),
        ):
            try:
                conflicts = differences(client, server)
            except ValueError as error:
                raise ConfigError(f"check_service: deployed: {where}: {error}") from None
            require(not conflicts, where, "; ".join(conflicts), rule)
