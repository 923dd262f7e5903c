"""Calls by name, ``"service.method"``, for callers that do not have the class of the service.

A call needs a ``Target``, which describes the method and has a codec for its values. A stub gets that from the
annotations of the service. Here there are none, so this file makes up a definition from the arguments of each call.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import attrs

from rpcnet._core.calls.bodies import encode_metadata
from rpcnet._core.codec.method_codec import MethodCodec, compile_method
from rpcnet._net.quic.engines import native_codec
from rpcnet.config import RpcConfig
from rpcnet.errors import ConfigError
from rpcnet.selectors import Selector
from rpcnet.services import MethodDefinition, Parameter, Shape

from .targets import Target

_MAX_CODECS = 256


def split_name(full_name: object) -> tuple[str, str]:
    """Return the names of service and method; the name of a built-in service itself contains a dot.

    Raises:
        ConfigError: it is not of the form ``"service.method"``.
    """
    service, _, method = full_name.rpartition(".") if isinstance(full_name, str) else ("", "", "")
    if not service or not method:
        raise ConfigError(f"method = {full_name!r}: must be 'service.method'")
    return service, method


class MethodsByName:
    """Makes targets for unary methods that are only known by name.

    An argument of an attrs class is converted according to that class, and any other argument must be plain data.
    Results are plain data too, so an object arrives as a dict of its fields.

    Args:
        config: limits for values.
    """

    def __init__(self, config: RpcConfig) -> None:
        self._config = config
        self._codecs: dict[object, MethodCodec] = {}
        """By the name of the method and the annotations that were derived from the arguments."""

    def target(
        self,
        full_name: str,
        args: tuple[object, ...],
        *,
        where: str | Selector = "",
        node: str | None = None,
        key: str | None = None,
        wait_for_worker: float = 0.0,
        metadata: Mapping[str, str] | None = None,
    ) -> Target:
        """Return the target for a call of a method with these arguments.

        Raises:
            ConfigError: the name or the selector is malformed.
        """
        service, method = split_name(full_name)
        annotations = tuple(type(arg) if attrs.has(type(arg)) else Any for arg in args)
        codec = self._codecs.get((full_name, annotations))
        if codec is None:
            if len(self._codecs) >= _MAX_CODECS:
                self._codecs.clear()
            codec = self._codecs[full_name, annotations] = self._compile(service, method, annotations)
        return Target(
            name=(service, method),
            codec=codec,
            shape=Shape.UNARY,
            idempotent=None,
            where=Selector.parse(where),
            node=node,
            key=key,
            wait_for_worker=wait_for_worker,
            shares_arguments=self._config.share_arguments,
            metadata=encode_metadata(metadata or {}, self._config.max_metadata_bytes),
        )

    def _compile(self, service: str, method: str, annotations: tuple[Any, ...]) -> MethodCodec:
        """Make up a definition of the method that fits the arguments, and return its codec."""
        parameters = tuple(Parameter(f"argument {i}", kind) for i, kind in enumerate(annotations, 1))
        definition = MethodDefinition(method, service, Shape.UNARY, parameters, Any, idempotent=False)
        depth = self._config.max_depth
        size = self._config.max_message_bytes
        return compile_method(definition, max_depth=depth, max_bytes=size, engine=native_codec())
