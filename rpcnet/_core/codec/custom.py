"""The conversions of registered classes, data frames and protobuf messages.

Each of these classes has an entry in ``CUSTOM_TYPES`` (see ``_types/custom_types.py``). Its ``encode`` function turns
an object into a value of a supported type, ``sent_as``, and its ``decode`` function does the reverse. For example,
``Money(5, "EUR")`` may be encoded as the string ``"5 EUR"``.

A ``Conversion`` has two functions: ``pack`` turns a value into plain data for CBOR, and ``unpack`` turns such data
back. Here, ``pack`` calls ``encode``, and then packs the result like any other value of the type ``sent_as``. The first
field of a ``Conversion`` has the types whose values are sent unchanged, and is always empty in this file.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from rpcnet._types.custom_types import CUSTOM_TYPES
from rpcnet._types.models import explain

from .bulky import Bulky
from .cbor import MessageSizer, TooLarge
from .scalars import Conversion, Mismatch


class UnsupportedValue(Mismatch):
    """One of rpcnet's own conversions rejects a value.

    The caller of a method may be shown this message. It may not see the messages of the application's conversions.
    """


def custom_conversion(cls: type, sent_as: Conversion, sizer: MessageSizer) -> Conversion:
    """Return the conversion of a registered class. ``decode`` only gets values that ``sent_as`` has checked."""
    custom = CUSTOM_TYPES[cls]
    name = cls.__name__
    if custom.message is not None:  # It is a class of protobuf messages.
        return _message_conversion(cls, custom.message.full_name, sent_as)
    accepted = (cls, *custom.stands_for)  # For example, a `float` may be passed for an `np.float64`.
    refusal = UnsupportedValue if custom.has_public_errors else Mismatch
    if custom.is_secret:
        sent_as = concealed(sent_as, f"the content of a {name}")

    def pack(value: Any) -> Any:
        if not isinstance(value, accepted):
            raise Mismatch.of(name, value)
        # `encode` cannot be interrupted, so an object that is too large must be recognized before it starts.
        # `Bulky` moves the work from the event loop to a thread, and `TooLarge` rejects the message.
        if custom.count_objects(value) > sizer.max_count:
            raise Bulky
        if custom.least_bytes(value) > sizer.max_bytes:
            raise TooLarge
        try:
            encoded = custom.encode(value)
        except Exception as error:  # noqa: BLE001 - code of the application
            # `explain` returns the pair (place, reason).
            raise refusal(f"the {name} cannot be sent: {explain(error)[1]}") from None
        return sent_as.pack(encoded)

    def unpack(value: Any, _: Any) -> Any:
        encoded = sent_as.unpack(value, None)
        try:
            decoded = custom.decode(encoded)
        except Exception as error:  # noqa: BLE001 - code of the application
            raise Mismatch(f"not a valid {name}: {explain(error)[1]}") from None
        if not isinstance(decoded, cls):
            raise Mismatch(f"the decode function of {name} has returned {type(decoded).__name__}")
        return decoded

    return Conversion(frozenset(), pack, unpack)


def _message_conversion(cls: type, name: str, of_bytes: Conversion) -> Conversion:
    """Return the conversion of a class of protobuf messages. For speed, it omits the checks that cannot fail here."""
    serialize = CUSTOM_TYPES[cls].encode
    parse = CUSTOM_TYPES[cls].decode

    def pack(value: Any) -> Any:
        if not isinstance(value, cls):
            raise _other_class(name, value)
        try:
            return serialize(value)
        except MemoryError:
            raise
        except Exception as error:  # noqa: BLE001 - the kinds depend on protobuf's backend
            raise UnsupportedValue(f"the {name} cannot be sent: {explain(error)[1]}") from None

    def unpack(value: Any, _: Any) -> Any:
        data = value if type(value) is bytes else of_bytes.unpack(value, None)
        try:
            return parse(data)
        except MemoryError:
            raise
        except Exception as error:  # noqa: BLE001 - the kinds depend on protobuf's backend
            raise Mismatch(f"not a valid {name}: {explain(error)[1]}") from None

    return Conversion(frozenset(), pack, unpack)


def _other_class(name: str, value: object) -> Mismatch:
    """Describe a value that is not a message of the expected class."""
    other_name = getattr(getattr(type(value), "DESCRIPTOR", None), "full_name", None)
    if other_name is None:
        return Mismatch.of(name, value)
    if other_name == name:
        return Mismatch(f"expected {name}, got a message of that name from another descriptor pool")
    return Mismatch(f"expected {name}, got {other_name}")


def concealed(conversion: Conversion, name: str) -> Conversion:
    """Wrap the conversion of secret values, so that its errors do not say what is wrong. They might quote a secret."""

    def conceal(convert: Callable[..., Any]) -> Callable[..., Any]:
        def run(*arguments: Any) -> Any:
            try:
                return convert(*arguments)
            except Mismatch:
                raise Mismatch(f"{name} does not match its annotation") from None

        return run

    return Conversion(frozenset(), conceal(conversion.pack), conceal(conversion.unpack))
