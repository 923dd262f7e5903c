"""Conversion of the classes that the application has registered, by way of the type that they are sent as."""

from __future__ import annotations

from typing import Any

from rpcnet._services.custom_types import CUSTOM_TYPES
from rpcnet._services.models import explain

from .scalars import Conversion, Mismatch


def custom_conversion(cls: type, sent_as: Conversion) -> Conversion:
    """Return the conversion of a registered class. ``decode`` only gets values that ``sent_as`` has checked."""
    custom, name = CUSTOM_TYPES[cls], cls.__name__

    def pack(value: Any) -> Any:
        if not isinstance(value, cls):
            raise Mismatch.of(name, value)
        try:
            encoded = custom.encode(value)
        except Exception as error:  # noqa: BLE001 - code of the application
            raise Mismatch(f"the {name} cannot be sent: {explain(error)[1]}") from None
        return sent_as.pack(encoded)

    def unpack(value: Any, _: Any) -> Any:
        encoded = sent_as.unpack(value, None)
        try:
            decoded = custom.decode(encoded)
        except Exception as error:  # noqa: BLE001 - as above
            raise Mismatch(f"not a valid {name}: {explain(error)[1]}") from None
        if not isinstance(decoded, cls):
            raise Mismatch(f"the decode function of {name} has returned {type(decoded).__name__}")
        return decoded

    return Conversion(frozenset(), pack, unpack)
