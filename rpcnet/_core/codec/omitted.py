"""Sends an argument as *omitted* if it is its parameter's default, and does not match the annotation.

Arguments are sent by position, so a call such as ``update(pages=7)`` must fill the place of an earlier parameter. It
normally sends the default. But a sentinel cannot be sent, as in ``title: str | None = UNCHANGED``. CBOR's ``undefined``
then takes its place, and the receiver uses its own default. The native codec declines both the sentinel and the marker.
"""

from __future__ import annotations

from typing import Any

import cbor2

from rpcnet.services import Parameter

from .scalars import Conversion, Mismatch


def with_omission(conversion: Conversion, parameter: Parameter) -> Conversion:
    """Return the conversion of a parameter, given that of its annotation."""
    if parameter.is_required:
        return conversion

    def pack(value: Any) -> Any:
        try:
            return conversion.pack(value)
        except Mismatch:
            if value is parameter.default:
                return cbor2.undefined
            raise

    def unpack(value: Any, _: Any) -> Any:
        return parameter.make_default() if value is cbor2.undefined else conversion.unpack(value, None)

    return Conversion(conversion.exact, pack, unpack)
