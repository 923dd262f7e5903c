"""The codec with which a node reads *raw input*: arguments on which the code of their classes has not run yet.

Raw input comes from callers that do not have the classes, which are gateways and ``rpcnet call``. ``bodies.py`` says
how a node recognizes it, and ``model_inputs.py`` how it becomes objects. Results and errors are sent as to any caller;
the subclass in ``node_codec.py`` writes them as JSON.
"""

from __future__ import annotations

import functools
import logging

import attrs

from rpcnet._core.codec.method_codec import MethodCodec
from rpcnet._core.codec.native import NativeCodecs
from rpcnet.errors import Internal
from rpcnet.services import MethodDefinition

from .codecs import VariantCodec
from .model_inputs import InputConversions, needs_input_conversions
from .validator_checks import skipped_checks

log = logging.getLogger("rpcnet.rpc")


class InputCodec(VariantCodec):
    """Reads arguments and the items of a request stream as raw input."""

    def decode_arguments(self, body: bytes) -> list[object]:
        """Decode the list of arguments.

        Raises:
            Internal: a check of the method would be skipped for raw input.
        """
        self._require_all_checks()
        return self._inputs.arguments.decode(body)  # type: ignore[no-any-return]

    def decode_request(self, body: bytes) -> object:
        """Decode one item of the request stream."""
        return self._inputs.request.decode(body)

    def _inputs_as_sent(self) -> list[str]:
        """Return the names of the parameters, including the stream, for which pydantic gets the client's own JSON."""
        return []

    def _require_all_checks(self) -> None:
        if self._skipped_check is not None:
            raise Internal(self._skipped_check, never_ran=True)

    @functools.cached_property
    def _skipped_check(self) -> str | None:
        """Why this method cannot take raw input safely; None if it can. The reason is logged once."""
        problem = next(skipped_checks(self.definition, self._inputs_as_sent()), None)
        if problem is None:
            return None
        message = f"{self.definition.full_name} refuses the gateway and `rpcnet call`: {problem}"
        log.error("%s", message)
        return message

    @functools.cached_property
    def _inputs(self) -> MethodCodec:
        """The codec for arguments and stream items that the caller has already converted from JSON.

        This may be ``self``, so callers use its ``arguments`` and ``request``, and not the overridden methods.
        """
        return self._for_raw_input(self.definition) or self

    def _for_raw_input(self, method: MethodDefinition) -> MethodCodec | None:
        """Return a codec that runs the code of classes as FastAPI does; None if the ordinary codec is enough."""
        annotations = [method.requests, *(parameter.annotation for parameter in method.parameters)]
        if not any(map(needs_input_conversions, annotations)):
            return None
        conversions = InputConversions(self._max_depth, self._max_bytes)
        native = NativeCodecs(None, conversions, self._max_depth)  # Without an engine, all decoding is done in Python.
        method = attrs.evolve(method, result=None, raises=())
        return MethodCodec(method, conversions, native, max_depth=self._max_depth, max_bytes=self._max_bytes)
