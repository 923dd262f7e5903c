"""The contract with which ``rpcnet call`` marks its arguments as raw input, and still gets ordinary results.

``bodies.py`` has the format, and ``input_codec.py`` the other side.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from rpcnet._core.codec.method_codec import MethodCodec
from rpcnet._core.codec.native import Engine
from rpcnet._core.schemas.contracts import Contract, contract_of, described_service, use_contract
from rpcnet.services import definition_of

from .bodies import as_raw_input
from .codecs import VariantCodec


def input_contract(description: Mapping[str, Any]) -> type:
    """Return a service class with the one method of a description, whose stubs send raw input."""
    service = described_service(description)
    definition = definition_of(service)
    use_contract(_InputContract(definition, described=contract_of(definition).descriptions))
    return service


class _InputContract(Contract):
    def _compile(self, max_depth: int, max_bytes: int, engine: Engine | None) -> Mapping[str, MethodCodec]:
        return {
            name: _CommandCodec(method, max_depth=max_depth, max_bytes=max_bytes, engine=engine)
            for name, method in self.definition.methods.items()
        }


class _CommandCodec(VariantCodec):
    def encode_arguments(
        self,
        args: tuple[object, ...],
        kwargs: Mapping[str, object],
        may_block: bool = True,  # noqa: FBT001, FBT002 - as in the base class
    ) -> bytes:
        """Encode the arguments, which the command always passes by position."""
        return as_raw_input(bytes(super().encode_arguments(args, kwargs, may_block)), len(args))
