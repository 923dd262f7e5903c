"""Converts one kind of message to bytes and back: the arguments of a method, its items, its results, or an error.

``method_codec.py`` creates one :class:`ValueCodec` for each kind of message that a method has. All kinds take the same
steps, which are in that base class. The subclasses differ mainly in the error that they raise, because different people
are to blame: invalid arguments are the caller's fault, and an invalid result is the server's.

There are two implementations that write the same bytes. The *native codec* (``native.py``) is fast, but only handles
ordinary values, and *declines* the others by returning ``NotImplemented``. The *Python codec* handles everything, in
two steps, between which the value is *packed data*: plain lists, dicts and scalars::

    value  --pack-->  packed data  --write-->  body  --read-->  packed data  --unpack-->  value
        conversion.py             cbor.py           cbor.py                conversion.py

The two codecs can also share a message. The native codec then converts its ordinary parts, the *pieces* (``split.py``).
So each direction has three code paths, which use these fields of ``Native``::

             native alone   shared                                    Python alone
    encode   `writer`       Python packs, then `packed` writes        Python packs and writes
    decode   `reader`       `reader` reads, then `finishing` unpacks  Python reads and unpacks

The rules of this file:

* The native codec gets each message first, except for declared errors. If it declines, the Python codec takes over.
  It also takes over if an object fails the check of its validators, and then reports the error with its path.
* A *bulky* value has so many elements that encoding it would block the event loop; see ``bulky.py``. Encoding stops
  early at such a value, and starts again with a second codec, which is made for threads. With ``may_block=False``, it
  raises ``Bulky`` instead, and the caller tries again in a thread.
* Conversions run code of the application, such as ``__hash__``, which can raise any exception. While decoding, such an
  exception is reported as invalid data.
* Running out of memory says nothing about the data, so it is reported as ``ResourceExhausted``. Only the codec of
  declared errors makes no such difference.

A *body* is the bytes of one message. It is one CBOR item, which a list of time zones may follow; see ``zones.py``. A
long body may be a ``Parts`` or a similar stand-in for ``bytes``, which avoids copies; see ``typed_arrays.py``.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import Any, cast

import msgspec

from rpcnet._types.models import CYCLE
from rpcnet.errors import ApplicationError, Internal, InvalidArgument, ResourceExhausted, RpcNetError
from rpcnet.services import MethodDefinition

from .bulky import BULKY_BYTES, Bulky, TooManyValues, is_out_of_memory
from .cbor import CBOR_ERRORS, LARGE, MessageSizer, TooLarge, reason, size_advice
from .custom import UnsupportedValue
from .native import DECLINING, Native, decode_long
from .omitted import with_omission
from .rebuilding import KNOWN_OUTCOMES, Outcomes, passes_round_trips
from .scalars import Conversion, Mismatch
from .shared_parts import SHARED_BYTES, join_arguments, with_shared_parts
from .typed_arrays import Parts
from .zones import latest_zoned, with_zones

_LIST_OF_ONE = b"\x81"
"""The first byte of a CBOR list with one element. Prepending it takes half the time of encoding such a list."""
_LIST_OF_23 = b"\x97"
"""The first byte of the longest CBOR list whose length fits into that byte."""
_MAX_SEARCHED_BYTES = 16 << 10
"""An invalid request up to this size is read several times, to find out which argument is invalid."""
_ENCODING_ERRORS = (Mismatch, *CBOR_ERRORS)
"""What packing and writing raise for a value that cannot be sent."""


class Method(msgspec.Struct, frozen=True, kw_only=True):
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
    """Whether its annotations have arrays or buffers, which can use the memory of a long body instead of a copy."""
    has_work_limit: bool
    """Whether its values have a union for which pydantic may take exponential time; see ``_types/union_work.py``."""


class ValueCodec(ABC):
    """Converts the messages of one kind to bytes and back.

    Args:
        method: the method that the messages belong to.
        native: the native codecs for these messages.
        conversion: packs and unpacks the messages that the native codec declines.
        for_bulky: returns the second codec, which encodes the bulky messages of this kind.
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
            from rpcnet._types.union_work import with_shared_limit  # noqa: PLC0415 - only for pydantic

            # All objects in a message share one limit, or a peer could use up the limit once for each object.
            self.decode = with_shared_limit(self.decode)  # type: ignore[method-assign, assignment]

    def encode(self, value: object, may_block: bool = True, may_change: bool = True) -> bytes:  # noqa: FBT001, FBT002 - keyword-only parameters make every call slower
        """Encode a value, or raise the error of the subclass.

        Args:
            value: the value.
            may_block: whether to encode a bulky value, which takes long. Otherwise it raises ``Bulky``.
            may_change: whether its arrays may be modified before it has been sent. They are copied then.
        """
        written = self._native.writer.encode(value, may_block)
        if type(written) is bytes:
            return written
        return self.complete(value, written, may_block=may_block, may_change=may_change)

    def complete(self, value: object, written: Any, *, may_block: bool, may_change: bool) -> bytes:
        """Return the body for a value that the native codec has not finished alone.

        ``written`` is ``NotImplemented``, or a pair of the body and the checks that its objects must still pass.
        """
        outcomes: Outcomes = {}
        token = KNOWN_OUTCOMES.set(outcomes)
        try:
            if written is not NotImplemented:
                body, checks = written
                if passes_round_trips(checks):
                    return cast(bytes, body)
            return self._encode_in_python(value, may_block=may_block, may_change=may_change)
        except MemoryError as error:  # from a checkpoint between the checks
            raise self._encoding_error(error, value) from None
        finally:
            KNOWN_OUTCOMES.reset(token)
            outcomes.clear()  # The traceback of an error refers to this dict, and the cycle would keep the value alive.

    def _encode_in_python(self, value: object, *, may_block: bool, may_change: bool) -> bytes:
        """Encode a value that the native codec has declined, or that has failed a check."""
        # The Python codec counts the values and bytes that it packs, to notice a bulky or oversized message early. The
        # codecs of a method share these two counters, so they are reset for each message.
        self._sizer.tally.count = self._sizer.encoded_bytes.count = 0
        zoned_before = latest_zoned()
        packed = value  # for `_encoding_error`, in case packing fails
        try:
            # Values of the `exact` types are packed data already.
            packed = value if type(value) in self._conversion.exact else self._conversion.pack(value)
            # The native codec has declined the value, but may still accept its packed data. `written[0]` is the body.
            written = self._native.packed.encode_piece(packed)
            body = self._write(packed, may_change=may_change) if written is NotImplemented else written[0]
            if latest_zoned() is not zoned_before:  # Packing has met a datetime with a time zone.
                body = with_zones(body, packed)
        except Bulky:
            if not may_block:
                raise
            return self._for_bulky().encode(value, may_change=may_change)
        except TooLarge:
            raise self._size_error(None) from None
        except _ENCODING_ERRORS as error:
            raise self._encoding_error(error, packed) from None
        size = len(body)
        if size > self._max_bytes:
            raise self._size_error(size)
        return body if size < SHARED_BYTES else self._with_shared_parts(body, packed)

    def _with_shared_parts(self, body: bytes, packed: Any) -> bytes:
        """Let a long body share memory with equal parts of other bodies. Only :class:`ArgumentsCodec` does that."""
        return body

    def decode(self, body: bytes) -> Any:
        """Decode a message, or raise the error of the subclass."""
        size = len(body)
        if size > self._max_bytes:
            raise self._size_error(size)
        native = self._native
        value = native.reader.decode(body) if type(body) is bytes and size <= BULKY_BYTES else self._decode_long(body)
        # `finishing` has conversions only if the annotation has parts that need Python, such as a class with a
        # validator. The native reader leaves those parts as packed data.
        if value is not NotImplemented and not native.finishing:
            return value  # The native codec has done all the work.
        try:
            if value is not NotImplemented:  # The codecs share the message: Python unpacks the remaining parts.
                return self._finish(value)
            # The native codec has declined, so the Python codec reads and unpacks.
            value = self._method.read(body)
            return value if type(value) in self._conversion.exact else self._conversion.unpack(value, None)
        except Exception as error:  # noqa: BLE001 - code of the application can raise anything
            failure = [self._decoding_error(error, body)]
        # The error is taken out of a list. In a local variable, it would form a cycle with its traceback and this
        # frame, which would keep the body alive until the garbage collector runs.
        raise failure.pop()

    def _decode_long(self, body: bytes) -> Any:
        """Try the native codec on a body that is long, or is not ``bytes``; ``NotImplemented`` if it declines.

        A method with arrays or buffers is left to the Python codec, which lets them use the memory of the body.
        """
        reader = DECLINING if self._method.has_buffers else self._native.reader  # `DECLINING` declines every body.
        return decode_long(reader, body, self._method.max_values)

    def _finish(self, packed: Any) -> Any:
        """Unpack the packed data that the native codec has read, in which only the pieces are finished values."""
        return self._native.finishing[0].unpack(packed, None)

    def _write(self, packed: Any, *, may_change: bool) -> bytes:
        """Write packed data as CBOR, with the Python codec."""
        return self._sizer.encode(packed, may_change=may_change)

    @abstractmethod
    def _size_error(self, size: int | None) -> Exception:
        """Return the error for a message that exceeds the limit; its size is None if it is not known."""

    @abstractmethod
    def _encoding_error(self, error: BaseException, packed: Any) -> Exception:
        """Return the error for a value that cannot be encoded."""

    @abstractmethod
    def _decoding_error(self, error: Exception, body: bytes) -> Exception:
        """Return the error for a body that cannot be decoded."""

    def _over_limit(self, subject: str, size: int | None, *, never_ran: bool = False) -> RpcNetError:
        """Return the usual error for a message that is too large. ``subject`` includes the verb: "result has"."""
        shown = f"more than {self._max_bytes}" if size is None else size
        message = f"{self._name}: the {subject} {shown} bytes, at most {self._max_bytes} are allowed"
        return ResourceExhausted(f"{message}; {size_advice(self._max_bytes)}", never_ran=never_ran)

    def _memory_error(self, what: str, error: BaseException) -> RpcNetError | None:
        """Return the error for a message that needs too much memory; None if ``error`` has another cause."""
        if isinstance(error, TooManyValues):
            problem = f"{error} in the {what}; {size_advice(self._max_bytes)}"
        elif is_out_of_memory(error):
            problem = f"not enough memory to convert the {what}; send a stream of smaller parts"
        else:
            return None
        return ResourceExhausted(f"{self._name}: {problem}", never_ran=what == "arguments")


def _problem(error: BaseException, verb: str) -> str:
    """Return the end of an error message, which follows the name of the value: ``.size: expected int, got str``."""
    return f"{error.path}: {error.problem}" if isinstance(error, Mismatch) else f": cannot be {verb}: {reason(error)}"


class ResultCodec(ValueCodec):
    """The codec of a result, or of the items of a result stream.

    Invalid results are the fault of the server. The server gets a ``TypeError``, and a client gets ``Internal``.
    """

    def _size_error(self, size: int | None) -> Exception:
        return self._over_limit("result has", size)

    def _encoding_error(self, error: BaseException, packed: Any) -> Exception:
        if isinstance(error, Mismatch):
            what = "an unsupported value" if isinstance(error, UnsupportedValue) else "the wrong type"
            problem = f"{what}: result{error.path}: {error.problem}"
        else:
            problem = f"a value that cannot be sent: {reason(error)}"
        return self._memory_error("result", error) or TypeError(f"{self._name}: returned {problem}")

    def _decoding_error(self, error: Exception, body: bytes) -> Exception:
        if isinstance(error, Mismatch):
            problem = f"result{error.path}: {error.problem}"
        else:
            problem = f"the result cannot be read: {reason(error)}"
        return self._memory_error("result", error) or Internal(f"{self._name}: {problem}")


class RequestCodec(ValueCodec):
    """The codec of the items of a request stream. Invalid items raise ``InvalidArgument`` on both sides."""

    def _size_error(self, size: int | None) -> Exception:
        return self._over_limit(f"item of {self._method.definition.requests_name!r} has", size)

    def _encoding_error(self, error: BaseException, packed: Any) -> Exception:
        invalid = self._invalid(_problem(error, "sent"))
        invalid.is_local = True  # The error comes from this process, and not from the peer.
        return self._memory_error("item", error) or invalid

    def _decoding_error(self, error: Exception, body: bytes) -> Exception:
        return self._memory_error("item", error) or self._invalid(_problem(error, "read"))

    def _invalid(self, problem: str) -> InvalidArgument:
        return InvalidArgument(f"{self._name}: {self._method.definition.requests_name or 'items'}{problem}")


class ErrorCodec(ValueCodec):
    """The codec of the fields of one error class that the method declares. All its failures are ``TypeError``.

    An error of a subclass is sent as the declared class.
    """

    def __init__(
        self,
        method: Method,
        declared: type[ApplicationError],
        conversion: Conversion,
        for_bulky: Callable[[], ValueCodec],
    ) -> None:
        as_declared = msgspec.structs.replace(conversion, pack=lambda error: conversion.pack(_as_base(declared, error)))
        super().__init__(method, Native(), as_declared, for_bulky)  # An empty `Native` declines everything.
        self._blame = f"{self._name}: raised an error that cannot be sent: {declared.__name__}"

    def _size_error(self, size: int | None) -> Exception:
        if size is None:
            return TypeError(f"{self._blame} has more than {self._max_bytes} bytes, the limit of max_message_bytes")
        return TypeError(f"{self._blame} has {size} bytes, at most {self._max_bytes} are allowed (max_message_bytes)")

    def _encoding_error(self, error: BaseException, packed: Any) -> Exception:
        return TypeError(self._blame + _problem(error, "sent"))

    def _decoding_error(self, error: Exception, body: bytes) -> Exception:
        return TypeError(f"{self._name}: the fields of an error do not match")


def _as_base(declared: type[ApplicationError], error: ApplicationError) -> ApplicationError:
    """Return an error as an object of the declared class, which is its own class or one of its base classes."""
    if type(error) is declared:
        return error
    base = declared.__new__(declared)
    base.__dict__.update(error.__dict__)
    return base


class ArgumentsCodec(ValueCodec):
    """The codec of the arguments of a call. It encodes a tuple, and decodes a list.

    Its errors name the parameter. They also say that the call never ran, because the handler has not been called.
    """

    def __init__(
        self, method: Method, native: Native, parameters: Sequence[Conversion], for_bulky: Callable[[], ValueCodec]
    ) -> None:
        parameters = list(map(with_omission, parameters, method.definition.parameters))
        # No type is `exact`, so the base class passes every message to `_pack` or `_unpack`. These apply the
        # conversions in `parameters`, one to each argument.
        conversion = Conversion(frozenset(), self._pack, lambda values, _: self._unpack(values, parameters))
        super().__init__(method, native, conversion, for_bulky)
        self._conversions = parameters
        self._names = [parameter.name for parameter in method.definition.parameters]
        self._required = method.definition.least_arguments

    def invalid(self, problem: str) -> InvalidArgument:
        """Return the error for arguments that do not match the parameters."""
        return InvalidArgument(f"{self._name}: {problem}", never_ran=True)

    def _pack(self, bound: tuple[object, ...]) -> Sequence[object]:
        """Pack the arguments, in the order of the parameters. Trailing arguments may have been omitted."""
        return [
            value if type(value) in conversion.exact else self._convert(index, conversion.pack, value)
            for index, (value, conversion) in enumerate(zip(bound, self._conversions, strict=False))
        ]

    def _write(self, packed: Any, *, may_change: bool) -> bytes:
        """Write the list of arguments.

        A caller may always modify its arrays later, so they are copied whatever ``may_change`` says. But the sizer does
        not make the copies: it gets ``may_change=False``, and returns a ``Parts`` that refers to the caller's memory.
        ``Parts.captured`` then copies the arrays, and lets equal arrays of several calls share one copy.
        """
        if len(packed) > 1 and self._sizer.tally.count >= LARGE:  # `tally` has counted the values during packing.
            return self._write_each(packed)
        # A single argument is written alone, and the head of the list is added afterwards.
        body: bytes | Parts = self._sizer.encode(packed[0] if len(packed) == 1 else packed, may_change=False)
        if isinstance(body, Parts):
            # A body that is too large needs no copy, because `encode` is about to refuse it.
            body = body.captured() if len(body) <= self._max_bytes else body
            return cast(bytes, body.after(_LIST_OF_ONE) if len(packed) == 1 else body)  # `after` prepends its argument.
        return _LIST_OF_ONE + body if len(packed) == 1 else body

    def _write_each(self, packed: Any) -> bytes:
        """Write arguments with many values one by one, so that ``shared_parts.py`` need not search for their ends."""
        written: list[bytes] = []
        for argument in packed:
            if sum(map(len, written)) > self._max_bytes:
                raise TooLarge
            written.append(self._sizer.encode(argument))
        return join_arguments(written)

    def _with_shared_parts(self, body: bytes, packed: Any) -> bytes:
        return with_shared_parts(body, lambda index: self._size_of(packed[index]))

    def _size_of(self, packed: Any) -> int:
        """Return the encoded size of one argument. A wrong answer is harmless: it only prevents some sharing."""
        try:
            return self._sizer.size_of(packed)
        except (TooLarge, RuntimeError, *CBOR_ERRORS):  # Another thread has changed the argument since it was written.
            return 0

    def _finish(self, packed: Any) -> Any:
        """Unpack arguments that the native codec has read. Here, ``finishing`` has one conversion per parameter."""
        return self._unpack(packed, self._native.finishing)

    def _unpack(self, values: Any, conversions: Sequence[Conversion]) -> list[object]:
        if type(values) is not list or not self._required <= len(values) <= len(conversions):
            raise self._wrong_count(values)
        return [
            value if type(value) in conversion.exact else self._convert(index, conversion.unpack, value, None)
            for index, (value, conversion) in enumerate(zip(values, conversions, strict=False))
        ]

    def _convert(self, index: int, function: Callable[..., Any], *arguments: Any) -> Any:
        """Call the ``pack`` or ``unpack`` function of the parameter at ``index``, and name the parameter in errors."""
        name = self._names[index]
        try:
            return function(*arguments)
        except (Mismatch, MemoryError) as error:
            raise self._memory_error("arguments", error) or self.invalid(name + _problem(error, "converted")) from None
        except RecursionError:
            raise self.invalid(f"{name}: {CYCLE}") from None
        except Bulky, TooLarge:
            raise  # These concern the whole message, and `encode` handles them.
        except Exception as error:  # noqa: BLE001 - code of the application can raise anything
            raise self.invalid(name + _problem(error, "converted")) from None

    def _wrong_count(self, values: object) -> InvalidArgument:
        """Return the error for a request that is not a list, or that has too many or too few arguments."""
        if not isinstance(values, list):
            return self.invalid(f"the arguments cannot be read: expected a list, got {type(values).__name__}")
        if len(values) > len(self._names):
            return self.invalid(f"takes {len(self._names)} arguments, got {len(values)}")
        return self.invalid(f"parameter {self._names[len(values)]!r} is missing")

    def _size_error(self, size: int | None) -> Exception:
        subject = f"argument {self._names[0]!r} has" if len(self._names) == 1 else "arguments have"
        return self._over_limit(subject, size, never_ran=True)

    def _encoding_error(self, error: BaseException, packed: Any) -> Exception:
        return self._memory_error("arguments", error) or self._blame_unwritable_argument(packed, error)

    def _blame_unwritable_argument(self, args: Sequence[object], error: BaseException) -> InvalidArgument:
        """Return an error that names the first packed argument that CBOR cannot write.

        Such an argument has, for example, text with lone surrogates, or a list that contains itself.
        """
        attempts = zip(self._names, map(self._writing_problem, args), strict=False)
        failures = ((name, problem) for name, problem in attempts if problem is not None)
        name, problem = next(failures, ("the arguments", error))
        return self.invalid(f"{name}: cannot be sent: {reason(problem)}")

    def _writing_problem(self, value: object) -> BaseException | None:
        """Write one packed argument alone, and return the exception that this raises, if any."""
        try:
            self._sizer.encode(value)
        except CBOR_ERRORS as error:
            return error
        return None

    def _decoding_error(self, error: Exception, body: bytes) -> Exception:
        if not isinstance(error, CBOR_ERRORS):
            return error  # It comes from `_unpack`, and names the parameter already.
        return self._memory_error("arguments", error) or self._blame_unreadable_argument(body, error)

    def _blame_unreadable_argument(self, body: bytes, error: BaseException) -> InvalidArgument:
        """Return an error that names the first argument that is invalid CBOR, if the body is short enough to search.

        The head of the list is replaced, so that the reader stops after one argument, then after two, and so on.
        """
        if len(body) <= _MAX_SEARCHED_BYTES and _LIST_OF_ONE <= body[:1] <= _LIST_OF_23:
            # The first byte of a short list is 0x80 plus its length.
            sent_names = self._names[: body[0] - 0x80]
            for count, name in enumerate(sent_names, 1):
                try:
                    self._method.read(bytes((0x80 + count,)) + body[1:])
                except CBOR_ERRORS as problem:
                    return self.invalid(f"{name}: cannot be read: {reason(problem)}")
        return self.invalid(f"the arguments cannot be read: {reason(error)}")
