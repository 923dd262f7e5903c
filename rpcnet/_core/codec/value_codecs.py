"""Codecs for one kind of message: the arguments of a method, its items, its results, or one of its errors.

The rules of this file:

* All kinds take the same steps, which are in :class:`ValueCodec`. Its subclasses say who is to blame if one fails.
* A message is one CBOR item. The zones of datetimes follow as another one; see ``zones.py``.
* Limits are checked first: the length of the body before decoding, then those of ``cbor.py`` during decoding.
* The native codec gets each message first, except declared errors; see ``native.py``. What it declines is converted by
  ``conversion.py`` and cbor2, or by both codecs together; see ``split.py``.
* Encoding stops early at a bulky value, and starts again with a second codec, whose conversions suit a thread. With
  ``may_block=False`` it raises ``Bulky`` instead, and the caller tries again in a thread. See ``bulky.py``.
* Decoding hashes and compares objects of the application, so it can raise anything. That means invalid data.
* Running out of memory is ``ResourceExhausted``: it says nothing about the data.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import Any, cast

import attrs

from rpcnet._types.models import CYCLE
from rpcnet._types.union_work import with_shared_limit
from rpcnet.errors import ApplicationError, Internal, InvalidArgument, ResourceExhausted, RpcNetError
from rpcnet.service import MethodDefinition

from .bulky import BULKY_BYTES, Bulky, TooManyValues, is_out_of_memory
from .cbor import CBOR_ERRORS, LARGE, MessageSizer, TooLarge, reason, size_advice
from .custom import UnsupportedValue
from .native import DECLINING, Native, decode_long
from .scalars import Conversion, Mismatch
from .shared_parts import SHARED_BYTES, join_arguments, with_shared_parts
from .typed_arrays import Parts
from .zones import latest_zoned, with_zones

_ONE = b"\x81"
"""The header of an array with one element. Prepending it gives the same bytes as encoding a list, in half the time."""
_MOST = b"\x97"
"""The header of the longest array whose length fits into the first byte."""
_SHORT = 16 << 10
"""Up to this many bytes, an invalid body is read several times to find the error."""
_ERRORS = (Mismatch, *CBOR_ERRORS)


@attrs.frozen(kw_only=True)
class Method:
    """What the codecs of one method share."""

    definition: MethodDefinition
    sizer: MessageSizer
    """Writes packed data."""
    read: Callable[[bytes], Any]
    """Returns the packed data in a body."""
    max_bytes: int
    """The size limit of a body."""
    max_values: int
    """How many values a body may have."""
    has_buffers: bool
    """Whether its values may keep the memory of a long body."""
    has_work_limit: bool
    """Whether its values have a union for which pydantic may take exponential time."""


class ValueCodec(ABC):
    """Converts the messages of one kind to bytes and back.

    Args:
        method: the method that they belong to.
        native: gets each message first.
        conversion: converts what that declines.
        for_bulky: returns the codec that encodes bulky messages of this kind.
    """

    def __init__(
        self, method: Method, native: Native, conversion: Conversion, for_bulky: Callable[[], ValueCodec]
    ) -> None:
        self._method = method
        self._native = native
        self._conversion = conversion
        self._for_bulky = for_bulky
        self._name = method.definition.full_name
        self._sizer = method.sizer
        self._max_bytes = method.max_bytes
        if method.has_work_limit:
            self.decode = with_shared_limit(self.decode)  # type: ignore[method-assign, assignment]

    def encode(self, value: object, may_block: bool = True, may_change: bool = True) -> bytes:  # noqa: FBT001, FBT002 - keyword-only parameters make every call slower
        """Encode a value, or raise the error of the subclass.

        Args:
            value: the value.
            may_block: whether to encode a bulky value, which takes long. Otherwise it raises ``Bulky``.
            may_change: whether its arrays may be modified before it has been sent. They are copied then.
        """
        body: bytes = self._native.writer.encode(value, may_block)
        if body is not NotImplemented:
            return body
        self._sizer.tally.count = self._sizer.encoded_bytes.count = 0
        zoned = latest_zoned()
        packed = value
        try:
            packed = value if type(value) in self._conversion.exact else self._conversion.pack(value)
            written = self._native.packed.encode_piece(packed)
            body = self._write(packed, may_change=may_change) if written is NotImplemented else written[0]
            if latest_zoned() is not zoned:
                body = with_zones(body, packed)
        except Bulky:
            if not may_block:
                raise
            return self._for_bulky().encode(value, may_change=may_change)
        except TooLarge:
            raise self._too_large(None) from None
        except _ERRORS as error:
            raise self._unsent(error, packed) from None
        size = len(body)
        if size > self._max_bytes:
            raise self._too_large(size)
        return body if size < SHARED_BYTES else self._long(body, packed)

    def _long(self, body: bytes, packed: Any) -> bytes:
        """Return a long message that the Python codec has written."""
        return body

    def decode(self, body: bytes) -> Any:
        """Decode a message, or raise the error of the subclass."""
        size = len(body)
        if size > self._max_bytes:
            raise self._too_large(size)
        native = self._native
        value = native.reader.decode(body) if type(body) is bytes and size <= BULKY_BYTES else self._decode_long(body)
        if value is not NotImplemented and not native.finishing:
            return value
        try:
            if value is not NotImplemented:
                return self._finish(value)
            value = self._method.read(body)
            return value if type(value) in self._conversion.exact else self._conversion.unpack(value, None)
        except Exception as error:  # noqa: BLE001 - see the rules of this file
            failure = [self._unread(error, body)]
        raise failure.pop()  # a variable would form a cycle with the traceback, and keep the body

    def _decode_long(self, body: bytes) -> Any:
        """Try the native codec on a body that is long or in parts, unless arrays or buffers could keep its memory."""
        reader = DECLINING if self._method.has_buffers else self._native.reader
        return decode_long(reader, body, self._method.max_values)

    def _finish(self, packed: Any) -> Any:
        """Convert packed data with pieces."""
        return self._native.finishing[0].unpack(packed, None)

    def _write(self, packed: Any, *, may_change: bool) -> bytes:
        return self._sizer.encode(packed, may_change=may_change)

    @abstractmethod
    def _too_large(self, size: int | None) -> Exception:
        """Return the error for a message that exceeds the limit; its size is None if it is not known."""

    @abstractmethod
    def _unsent(self, error: BaseException, packed: Any) -> Exception:
        """Return the error for a value that cannot be encoded."""

    @abstractmethod
    def _unread(self, error: Exception, body: bytes) -> Exception:
        """Return the error for a body that cannot be decoded."""

    def _over_limit(self, subject: str, size: int | None, *, never_ran: bool = False) -> RpcNetError:
        shown = f"more than {self._max_bytes}" if size is None else size
        message = f"{self._name}: the {subject} {shown} bytes, at most {self._max_bytes} are allowed"
        return ResourceExhausted(f"{message}; {size_advice(self._max_bytes)}", never_ran=never_ran)

    def _exhausted(self, what: str, error: BaseException) -> RpcNetError | None:
        """Return the error for a message that needs too much memory; None if that is not the cause of ``error``."""
        if isinstance(error, TooManyValues):
            problem = f"{error} in the {what}; {size_advice(self._max_bytes)}"
        elif is_out_of_memory(error):
            problem = f"not enough memory to convert the {what}; send a stream of smaller parts"
        else:
            return None
        return ResourceExhausted(f"{self._name}: {problem}", never_ran=what == "arguments")


def _problem(error: BaseException, verb: str) -> str:
    """Return what follows the name of a value in the message for an error of its conversion."""
    return f"{error.path}: {error.problem}" if isinstance(error, Mismatch) else f": cannot be {verb}: {reason(error)}"


class ResultCodec(ValueCodec):
    """For the result, or the items of a result stream. Invalid ones are the fault of the server."""

    def _too_large(self, size: int | None) -> Exception:
        return self._over_limit("result has", size)

    def _unsent(self, error: BaseException, packed: Any) -> Exception:
        if isinstance(error, Mismatch):
            what = "an unsupported value" if isinstance(error, UnsupportedValue) else "the wrong type"
            problem = f"{what}: result{error.path}: {error.problem}"
        else:
            problem = f"a value that cannot be sent: {reason(error)}"
        return self._exhausted("result", error) or TypeError(f"{self._name}: returned {problem}")

    def _unread(self, error: Exception, body: bytes) -> Exception:
        if isinstance(error, Mismatch):
            problem = f"result{error.path}: {error.problem}"
        else:
            problem = f"the result cannot be read: {reason(error)}"
        return self._exhausted("result", error) or Internal(f"{self._name}: {problem}")


class RequestCodec(ValueCodec):
    """For the items of the request stream."""

    def _too_large(self, size: int | None) -> Exception:
        return self._over_limit(f"item of {self._method.definition.requests_name!r} has", size)

    def _unsent(self, error: BaseException, packed: Any) -> Exception:
        invalid = self._invalid(_problem(error, "sent"))
        invalid.is_local = True
        return self._exhausted("item", error) or invalid

    def _unread(self, error: Exception, body: bytes) -> Exception:
        return self._exhausted("item", error) or self._invalid(_problem(error, "read"))

    def _invalid(self, problem: str) -> InvalidArgument:
        return InvalidArgument(f"{self._name}: {self._method.definition.requests_name or 'items'}{problem}")


class ErrorCodec(ValueCodec):
    """For the fields of one declared error, and of its subclasses. All its failures are ``TypeError``."""

    def __init__(
        self,
        method: Method,
        declared: type[ApplicationError],
        conversion: Conversion,
        for_bulky: Callable[[], ValueCodec],
    ) -> None:
        as_declared = attrs.evolve(conversion, pack=lambda error: conversion.pack(_as(declared, error)))
        super().__init__(method, Native(), as_declared, for_bulky)
        self._blame = f"{self._name}: raised an error that cannot be sent: {declared.__name__}"

    def _too_large(self, size: int | None) -> Exception:
        if size is None:
            return TypeError(f"{self._blame} has more than {self._max_bytes} bytes, the limit of max_message_bytes")
        return TypeError(f"{self._blame} has {size} bytes, at most {self._max_bytes} are allowed (max_message_bytes)")

    def _unsent(self, error: BaseException, packed: Any) -> Exception:
        return TypeError(self._blame + _problem(error, "sent"))

    def _unread(self, error: Exception, body: bytes) -> Exception:
        return TypeError(f"{self._name}: the fields of an error do not match")


def _as(declared: type[ApplicationError], error: ApplicationError) -> ApplicationError:
    """Convert an error to one of its base classes."""
    if type(error) is declared:
        return error
    base = declared.__new__(declared)
    base.__dict__.update(error.__dict__)
    return base


class ArgumentsCodec(ValueCodec):
    """For the arguments, which are sent from a tuple and arrive as a list. Its errors name the parameter."""

    def __init__(
        self, method: Method, native: Native, parameters: Sequence[Conversion], for_bulky: Callable[[], ValueCodec]
    ) -> None:
        conversion = Conversion(frozenset(), self._pack, lambda values, _: self._unpack(values, parameters))
        super().__init__(method, native, conversion, for_bulky)
        self._conversions = parameters
        self._names = [parameter.name for parameter in method.definition.parameters]
        self._required = method.definition.least_arguments

    def invalid(self, problem: str) -> InvalidArgument:
        """Return the error for arguments that do not match the parameters."""
        return InvalidArgument(f"{self._name}: {problem}", never_ran=True)

    def _pack(self, bound: tuple[object, ...]) -> Sequence[object]:
        return [
            value if type(value) in conversion.exact else self._convert(index, conversion.pack, value)
            for index, (value, conversion) in enumerate(zip(bound, self._conversions, strict=False))
        ]

    def _write(self, packed: Any, *, may_change: bool) -> bytes:
        if len(packed) > 1 and self._sizer.tally.count >= LARGE:
            return self._write_each(packed)
        found: bytes | Parts = self._sizer.encode(packed[0] if len(packed) == 1 else packed, may_change=False)
        if isinstance(found, Parts):
            found = found.captured() if len(found) <= self._max_bytes else found
            return cast(bytes, found.after(_ONE) if len(packed) == 1 else found)
        return _ONE + found if len(packed) == 1 else found

    def _write_each(self, packed: Any) -> bytes:
        written: list[bytes] = []
        for each in packed:
            if sum(map(len, written)) > self._max_bytes:
                raise TooLarge
            written.append(self._sizer.encode(each))
        return join_arguments(written)

    def _long(self, body: bytes, packed: Any) -> bytes:
        return with_shared_parts(body, lambda index: self._size_of(packed[index]))

    def _size_of(self, packed: Any) -> int:
        try:
            return self._sizer.size_of(packed)
        except (TooLarge, RuntimeError, *CBOR_ERRORS):  # another thread has changed it since it was written
            return 0

    def _finish(self, packed: Any) -> Any:
        return self._unpack(packed, self._native.finishing)

    def _unpack(self, values: Any, conversions: Sequence[Conversion]) -> list[object]:
        if type(values) is not list or not self._required <= len(values) <= len(conversions):
            raise self._wrong_count(values)
        return [
            value if type(value) in conversion.exact else self._convert(index, conversion.unpack, value, None)
            for index, (value, conversion) in enumerate(zip(values, conversions, strict=False))
        ]

    def _convert(self, index: int, function: Callable[..., Any], *arguments: Any) -> Any:
        name = self._names[index]
        try:
            return function(*arguments)
        except (Mismatch, MemoryError) as error:
            raise self._exhausted("arguments", error) or self.invalid(name + _problem(error, "converted")) from None
        except RecursionError:
            raise self.invalid(f"{name}: {CYCLE}") from None
        except (Bulky, TooLarge):
            raise
        except Exception as error:  # noqa: BLE001 - see the rules of this file
            raise self.invalid(name + _problem(error, "converted")) from None

    def _wrong_count(self, values: object) -> InvalidArgument:
        if not isinstance(values, list):
            return self.invalid(f"the arguments cannot be read: expected a list, got {type(values).__name__}")
        if len(values) > len(self._names):
            return self.invalid(f"takes {len(self._names)} arguments, got {len(values)}")
        return self.invalid(f"parameter {self._names[len(values)]!r} is missing")

    def _too_large(self, size: int | None) -> Exception:
        subject = f"argument {self._names[0]!r} has" if len(self._names) == 1 else "arguments have"
        return self._over_limit(subject, size, never_ran=True)

    def _unsent(self, error: BaseException, packed: Any) -> Exception:
        return self._exhausted("arguments", error) or self._unwritable(packed, error)

    def _unwritable(self, args: Sequence[object], error: BaseException) -> InvalidArgument:
        """Find the argument that CBOR cannot encode: text with lone surrogates, or a list that contains itself."""
        reasons = zip(self._names, map(self._why_unwritable, args), strict=False)
        name, why = next(((name, why) for name, why in reasons if why is not None), ("the arguments", error))
        return self.invalid(f"{name}: cannot be sent: {reason(why)}")

    def _why_unwritable(self, value: object) -> BaseException | None:
        try:
            self._sizer.encode(value)
        except CBOR_ERRORS as error:
            return error
        return None

    def _unread(self, error: Exception, body: bytes) -> Exception:
        if not isinstance(error, CBOR_ERRORS):  # `_unpack` has named the parameter
            return error
        return self._exhausted("arguments", error) or self._unreadable(body, error)

    def _unreadable(self, body: bytes, error: BaseException) -> InvalidArgument:
        """Find the argument that cannot be decoded, by reading one more each time; only for short bodies."""
        if len(body) <= _SHORT and _ONE <= body[:1] <= _MOST:
            for count, name in enumerate(self._names[: body[0] & 0x1F], 1):
                try:
                    self._method.read(bytes((0x80 + count,)) + body[1:])
                except CBOR_ERRORS as why:
                    return self.invalid(f"{name}: cannot be read: {reason(why)}")
        return self.invalid(f"the arguments cannot be read: {reason(error)}")
