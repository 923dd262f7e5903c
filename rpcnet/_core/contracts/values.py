"""Codecs for arguments, results, stream items and declared errors: one per method, compiled once.

The rules of this file:

* Arguments are sent as one CBOR array in the order of the parameters, without names; streams are not part of it. A
  result, or an item of a stream, is one CBOR item. The zones of datetimes follow as another one; see ``zones.py``.
* Trailing parameters that the caller omits are not sent, so the server's own defaults apply. A parameter with a default
  can therefore be added at the end: old clients work with new servers, and new clients with old servers unless they use
  it.
* Limits are checked first: the length of the body before decoding, then those of ``cbor.py`` during decoding.
* A declared error is sent as its name and one CBOR map of its fields. It is sent as the class that the method declares,
  or as the nearest declared base class, as in an ``except`` clause. The message and all fields are those of the
  original error. If the reader does not declare the name, or the fields do not match, it uses the status and the
  message, which are sent separately.
* Encoding stops early at a bulky value, and starts again with a second codec, whose conversions suit a thread. With
  ``may_block=False`` it raises ``Bulky`` instead, and the caller tries again in a thread. See ``bulky.py``.
* Decoding hashes and compares objects of the application, so it can raise anything. That means invalid data.
* Running out of memory is ``ResourceExhausted``: it says nothing about the data.
* The native codec gets each message first, except declared errors; see ``native.py``. What it declines is converted by
  ``conversion.py`` and cbor2.
"""

from __future__ import annotations

import datetime as dt
from collections.abc import AsyncIterable, Callable, Iterable, Mapping, Sequence
from types import MappingProxyType
from typing import Any, NoReturn, cast

from rpcnet._core.bulky import BULKY_BYTES, BULKY_ELEMENTS, MAX_VALUES, Bulky, TooManyValues, is_out_of_memory
from rpcnet._core.cbor import CBOR_ERRORS, MAX_INTEGER_BYTES, TooLarge, reader, reason
from rpcnet._core.typed_arrays import Parts
from rpcnet._services.annotations import Description, Form, class_fields, describe, fields_of, parts
from rpcnet._services.keys import KeyRule, key_text
from rpcnet._services.models import read_model
from rpcnet.errors import ApplicationError, Internal, InvalidArgument, ResourceExhausted, RpcNetError
from rpcnet.service import MethodDefinition, Requirement, ServiceDefinition

from .conversion import Conversions
from .native import DECLINING, Codec, Engine, NativeCodecs, decode_long
from .scalars import Conversion, Mismatch
from .zones import ZONES, latest_zoned, with_zones

__all__ = ["MAX_INTEGER_BYTES", "ErrorCodec", "MethodCodec", "compile_method", "compile_service"]


class ErrorCodec:
    """Converts the declared errors of one method to bytes and back.

    Args:
        max_bytes: the size limit of a body.
    """

    __slots__ = ("_classes", "_conversions", "_fields", "_max_bytes", "_name", "_read", "_sizer")

    def __init__(
        self, definition: MethodDefinition, conversions: Conversions, read: Callable[[bytes], Any], max_bytes: int
    ) -> None:
        self._name = definition.full_name
        self._classes = {error.__name__: error for error in definition.raises}
        self._conversions = {error: conversions.of(error) for error in definition.raises}
        self._fields = {error: class_fields(error) for error in definition.raises}
        self._read = read
        self._sizer = conversions.sizer
        self._max_bytes = max_bytes

    def encode(self, error: ApplicationError) -> tuple[str, bytes] | None:
        """Return the name and the encoded fields of an error; None if it is not declared.

        Raises:
            TypeError: a field does not match its annotation, cannot be sent, or is too large.
        """
        declared = next((base for base in type(error).__mro__ if base in self._conversions), None)
        if declared is None:
            return None
        name = declared.__name__
        try:
            self._sizer.tally.count, zoned = 0, latest_zoned()
            packed = self._conversions[declared].pack(_as(declared, error))
            fields = self._sizer.encode(packed)
            if latest_zoned() is not zoned:
                fields = with_zones(fields, packed)
        except Mismatch as mismatch:
            problem = f"{name}{mismatch.path}: {mismatch.problem}"
        except TooLarge:
            problem = f"{name} has more than {self._max_bytes} bytes, the limit of max_message_bytes"
        except CBOR_ERRORS as cause:
            problem = f"{name}: cannot be sent: {reason(cause)}"
        else:
            if len(fields) <= self._max_bytes:
                return name, fields
            problem = f"{name} has {len(fields)} bytes, at most {self._max_bytes} are allowed (max_message_bytes)"
        raise TypeError(f"{self._name}: raised an error that cannot be sent: {problem}")

    def decode(self, name: str, fields: bytes, message: str | None = None) -> ApplicationError | None:
        """Return the error with this name and these fields; None if it does not match the method's declaration.

        Args:
            name: the name of its class.
            fields: its encoded fields.
            message: the message that was sent with it.
        """
        declared = self._classes.get(name)
        if declared is None or len(fields) > self._max_bytes:
            return None
        try:
            error = self._conversions[declared].unpack(self._read(fields), None)
        except Exception:  # noqa: BLE001 - see the rules of this file
            return None
        if message is not None and "message" not in self._fields[declared]:
            error.message = message
            error.args = (message,)
        return error  # type: ignore[no-any-return]


def _as(declared: type[ApplicationError], error: ApplicationError) -> ApplicationError:
    """Convert an error to one of its base classes."""
    if type(error) is declared:
        return error
    base = declared.__new__(declared)
    base.__dict__.update(error.__dict__)
    return base


_LARGER = "send a stream of smaller parts, or raise max_message_bytes in the RpcConfig of both sides"
_ONE = b"\x81"
"""The header of an array with one element. Prepending it gives the same bytes as encoding a list, in half the time."""
_MOST = b"\x97"
"""The header of the longest array whose length fits into the first byte."""
_NO_STREAMS = (str, bytes, bytearray, memoryview, Mapping)
_SHORT = 16 << 10
"""Up to this many bytes, an invalid body is read several times to find the error."""
_ERRORS = (Mismatch, *CBOR_ERRORS)


def _problem(error: BaseException, verb: str) -> str:
    """Return what follows the name of a value in the message for an error of its conversion."""
    return f"{error.path}: {error.problem}" if isinstance(error, Mismatch) else f": cannot be {verb}: {reason(error)}"


def _refuse(*_: object) -> NoReturn:
    raise Mismatch("the method takes no stream")


_NO_STREAM = Conversion(frozenset(), _refuse, _refuse)


def _has_other_keys(annotations: Iterable[Any]) -> bool:
    """Return whether values of these annotations may have map keys other than text and bytes."""
    for annotation in annotations:
        for part in parts(annotation):
            if part.form is Form.ANY:
                return True
            if part.form is Form.DICT and describe(part.arguments[0]).type not in (str, bytes):
                return True
    return False


def _has(annotations: Iterable[Any], *forms: Form) -> bool:
    return any(part.form in forms for annotation in annotations for part in parts(annotation))


def _may_be_bulky(annotation: Any) -> bool:
    """Return whether the values of an annotation can have any number of parts."""
    has_container = _has([annotation], Form.ANY, Form.LIST, Form.SET, Form.RUN, Form.DICT)
    return has_container or any(map(_contains_itself, set(parts(annotation))))


def _contains_itself(part: Description) -> bool:
    """Return whether a part of an annotation is a class or a tuple that can be the node of a tree."""
    if part.form not in (Form.CLASS, Form.TUPLE):
        return False
    inner = part.arguments if part.form is Form.TUPLE else [field.annotation for field in fields_of(part).values()]
    return any(part in parts(annotation) for annotation in inner)


class MethodCodec:
    """Converts the arguments, stream items, results and errors of one method to bytes and back.

    Args:
        native: creates the native codecs.
        max_depth: how deep values may nest.
        max_bytes: the size limit of a body.
    """

    __slots__ = (
        "_bulky",
        "_conversions",
        "_engine",
        "_errors",
        "_has_buffers",
        "_lists_unset",
        "_max_bytes",
        "_max_depth",
        "_max_values",
        "_native_arguments",
        "_native_request",
        "_native_result",
        "_read",
        "_request",
        "_request_exact",
        "_required",
        "_result",
        "_result_exact",
        "_signature",
        "_sizer",
        "definition",
        "returns_buffers",
        "returns_containers",
    )

    def __init__(
        self,
        definition: MethodDefinition,
        conversions: Conversions,
        native: NativeCodecs,
        *,
        max_depth: int,
        max_bytes: int,
    ) -> None:
        self.definition: MethodDefinition = definition
        self._engine = native.engine
        self._sizer = conversions.sizer
        self._conversions = [conversions.of(parameter.annotation) for parameter in definition.parameters]
        self._signature = [(parameter.name, parameter) for parameter in definition.parameters]
        self._required = definition.least_arguments
        self._result = conversions.of(definition.result)
        self._result_exact = self._result.exact
        self._request = _NO_STREAM if definition.requests is None else conversions.of(definition.requests)
        self._request_exact = self._request.exact
        annotations = [parameter.annotation for parameter in definition.parameters]
        annotations += [definition.result, definition.requests, *definition.raises]
        has_zones = any(part.type is dt.datetime for annotation in annotations for part in parts(annotation))
        self._native_arguments, self._native_request, self._native_result = native.of(definition, has_zones=has_zones)
        self._max_values = max(MAX_VALUES, max_bytes // 4)
        self._has_buffers = _has(annotations, Form.ARRAY, Form.BUFFER)
        self._read = reader(
            max_depth=max_depth,
            other_keys=_has_other_keys(annotations),
            arrays=_has(annotations, Form.ANY, Form.ARRAY),
            buffers=_has(annotations, Form.BUFFER),
            max_values=self._max_values,
            trailer=ZONES if has_zones else None,
        )
        self._errors = ErrorCodec(definition, conversions, self._read, max_bytes)
        self._max_bytes, self._max_depth = max_bytes, max_depth
        self._lists_unset = conversions.lists_unset
        self._bulky: MethodCodec | None = None
        self.returns_containers: bool = _may_be_bulky(definition.result)
        """Whether results may be bulky."""
        self.returns_buffers: bool = _has([definition.result], Form.ANY, Form.ARRAY, Form.BUFFER)
        """Whether results may contain memory that can change after they were returned."""

    def _for_bulky(self, *, may_block: bool = True) -> MethodCodec:
        """Return the codec that encodes bulky values, or raise ``Bulky`` if the caller may not block."""
        if not may_block:
            raise Bulky
        if self._bulky is None:
            self._bulky = self._variant(lists_unset=self._lists_unset, is_for_bulky=True)
        return self._bulky

    def without_unset(self) -> MethodCodec | None:
        """Return a codec that does not list the unset fields of models; None if results and errors have no models."""
        sent = (part for annotation in (self.definition.result, *self.definition.raises) for part in parts(annotation))
        models = (read_model(part.type) for part in sent if part.form is Form.CLASS)
        return self._variant(lists_unset=False) if any(model and model.knows_unset for model in models) else None

    def _variant(self, *, lists_unset: bool, is_for_bulky: bool = False) -> MethodCodec:
        conversions = Conversions(self._max_depth, self._max_bytes, lists_unset=lists_unset)
        conversions.sizer.is_for_bulky = is_for_bulky
        native = NativeCodecs(None if is_for_bulky else self._engine, conversions, self._max_depth)
        return MethodCodec(self.definition, conversions, native, max_depth=self._max_depth, max_bytes=self._max_bytes)

    def _decode_long(self, codec: Codec, body: bytes) -> Any:
        """Try the native codec on a body that is long or in parts, unless arrays or buffers could keep its memory."""
        return decode_long(DECLINING if self._has_buffers else codec, body, self._max_values)

    def encode_arguments(
        self,
        args: tuple[object, ...],
        kwargs: Mapping[str, object],
        may_block: bool = True,  # noqa: FBT001, FBT002 - a keyword-only parameter makes every call slower
    ) -> bytes:
        """Bind the arguments as Python would, and encode the body of the request.

        Raises:
            Bulky: the arguments are bulky, and ``may_block`` is False.
            InvalidArgument: the arguments do not match the parameters; the message names method and parameter.
            ResourceExhausted: the body is larger than ``max_bytes``.
        """
        if kwargs or not self._required <= len(args) <= len(self._signature):
            args = self._bind(args, kwargs)
        body: bytes = self._native_arguments.encode(args, may_block)
        if body is not NotImplemented:
            return body
        packed: Sequence[object] = args
        try:
            self._sizer.tally.count, zoned = 0, latest_zoned()
            packed = self._pack(args)
            found: bytes | Parts = self._sizer.encode(packed[0] if len(packed) == 1 else packed, may_change=False)
            if isinstance(found, Parts):
                found = found.captured() if len(found) <= self._max_bytes else found
                body = cast(bytes, found.after(_ONE) if len(packed) == 1 else found)
            else:
                body = _ONE + found if len(packed) == 1 else found
            if latest_zoned() is not zoned:
                body = with_zones(body, packed)
        except Bulky:
            return self._for_bulky(may_block=may_block).encode_arguments(args, {})
        except TooLarge:
            raise self._too_large("arguments", None) from None
        except CBOR_ERRORS as error:
            raise self._exhausted("arguments", error) or self._unwritable(packed, error) from None
        if len(body) > self._max_bytes:
            raise self._too_large("arguments", body)
        return body

    def key_in(self, rule: KeyRule, args: Sequence[object], kwargs: Mapping[str, object]) -> str | None:
        """Return the key of a call whose arguments can be encoded, if it has one."""
        return key_text(rule.value_in(args, kwargs))

    def decode_arguments(self, body: bytes) -> list[object]:
        """Decode the arguments in the body of a request, in order; omitted trailing ones are not in the list.

        Raises:
            InvalidArgument: the body does not match the method's parameters; the message names the parameter and the
                type that arrived.
            ResourceExhausted: the body is larger than ``max_bytes``.
        """
        size = len(body)
        if size > self._max_bytes:
            raise self._too_large("arguments", body)
        native, is_short = self._native_arguments, type(body) is bytes and size <= BULKY_BYTES
        values: list[object] = native.decode(body) if is_short else self._decode_long(native, body)
        if values is not NotImplemented:
            return values
        try:
            values = self._read(body)
        except CBOR_ERRORS as error:
            raise self._exhausted("arguments", error) or self._unreadable(body, error) from None
        return self._unpack(values)

    def split_requests(
        self, args: tuple[object, ...], kwargs: Mapping[str, object]
    ) -> tuple[tuple[object, ...], Mapping[str, object], AsyncIterable[object] | Iterable[object] | None]:
        """Separate the request stream from a caller's other arguments; None if the method has none.

        Raises:
            InvalidArgument: the stream is missing, or is neither an async nor a plain iterable. Text, bytes and
                mappings are rejected too, because nobody means to send their elements.
        """
        index, name = self.definition.requests_index, self.definition.requests_name
        if index is None:
            return args, kwargs, None
        if len(args) > index:
            if name in kwargs:
                raise self._invalid(f"got parameter {name!r} twice")
            requests = args[index]
            args = args[:index] + args[index + 1 :]
        elif name in kwargs:
            requests = kwargs[name]
            kwargs = {key: value for key, value in kwargs.items() if key != name}
        else:
            raise self._invalid(f"parameter {name!r} is missing")
        if not isinstance(requests, (AsyncIterable, Iterable)) or isinstance(requests, _NO_STREAMS):
            raise self._invalid(f"{name}: {Mismatch.of('an iterable or async iterable', requests).problem}")
        return args, kwargs, requests

    def encode_request(self, item: object, *, may_block: bool = True) -> bytes:
        """Encode one item of the request stream.

        Raises:
            Bulky: the item is bulky, and ``may_block`` is False.
            InvalidArgument: the item does not match the annotation, or cannot be sent; the message names method and
                parameter.
            ResourceExhausted: the body is larger than ``max_bytes``.
        """
        body: bytes = self._native_request.encode(item, may_block)
        if body is not NotImplemented:
            return body
        self._sizer.tally.count, zoned = 0, latest_zoned()
        try:
            packed = item if type(item) in self._request_exact else self._request.pack(item)
            body = self._sizer.encode(packed)
            if latest_zoned() is not zoned:
                body = with_zones(body, packed)
        except Bulky:
            return self._for_bulky(may_block=may_block).encode_request(item)
        except TooLarge:
            raise self._too_large("item", None) from None
        except _ERRORS as error:
            invalid = self._bad_item(_problem(error, "sent"))
            invalid.is_local = True
            raise self._exhausted("item", error) or invalid from None
        if len(body) > self._max_bytes:
            raise self._too_large("item", body)
        return body

    def decode_request(self, body: bytes) -> object:
        """Decode one item of the request stream.

        Raises:
            InvalidArgument: the item does not match the annotation; the message names the parameter.
            ResourceExhausted: the body is larger than ``max_bytes``.
        """
        size = len(body)
        if size > self._max_bytes:
            raise self._too_large("item", body)
        native, is_short = self._native_request, type(body) is bytes and size <= BULKY_BYTES
        value = native.decode(body) if is_short else self._decode_long(native, body)
        if value is not NotImplemented:
            return value
        try:
            value = self._read(body)
            return value if type(value) in self._request_exact else self._request.unpack(value, None)
        except Exception as error:  # noqa: BLE001 - see the rules of this file
            failure = self._exhausted("item", error) or self._bad_item(_problem(error, "read"))
        raise failure

    def encode_error(self, error: ApplicationError, *, may_block: bool = True) -> tuple[str, bytes] | None:
        """Return the name and the encoded fields of a declared error; None if the method does not declare it.

        Raises:
            Bulky: its fields are bulky, and ``may_block`` is False.
            TypeError: a field does not match its annotation, cannot be sent, or is too large.
        """
        try:
            return self._errors.encode(error)
        except Bulky:
            return self._for_bulky(may_block=may_block).encode_error(error)

    def message_of(self, error: ApplicationError) -> str:
        """Return the message to send with a declared error."""
        return cast(str, error.message)

    def decode_application_error(self, name: str, fields: bytes, message: str | None = None) -> ApplicationError | None:
        """Return the declared error with this name, fields and message; None if the fields do not match."""
        return self._errors.decode(name, fields, message)

    def encode_own_result(self, value: list[object], *, may_block: bool = True) -> bytes:
        """Encode the result without copying the memory to which only the result refers.

        Args:
            value: a list with the result. If nothing else refers to the result, the list must have the only reference.
            may_block: as for :meth:`encode_result`.

        Raises:
            Bulky, TypeError, ResourceExhausted: as :meth:`encode_result`.
        """
        body: bytes | Parts = self.encode_result(value[0], may_change=False, may_block=may_block)
        return cast(bytes, body.without_shared(value)) if isinstance(body, Parts) else body

    def encode_result(self, value: object, *, may_change: bool = True, may_block: bool = True) -> bytes:
        """Encode the result, or one item of a result stream.

        Args:
            value: the result.
            may_change: whether its arrays may be modified before it has been sent. They are copied then.
            may_block: whether to encode a bulky value, which takes long.

        Raises:
            Bulky: the value is bulky, and ``may_block`` is False.
            TypeError: the value does not match the annotation, or cannot be sent; the message names the method.
            ResourceExhausted: the body is larger than ``max_bytes``.
        """
        body: bytes = self._native_result.encode(value, may_block)
        if body is not NotImplemented:
            return body
        self._sizer.tally.count, zoned = 0, latest_zoned()
        try:
            packed = value if type(value) in self._result_exact else self._result.pack(value)
            body = self._sizer.encode(packed, may_change=may_change)
            if latest_zoned() is not zoned:
                body = with_zones(body, packed)
        except Bulky:
            return self._for_bulky(may_block=may_block).encode_result(value, may_change=may_change)
        except TooLarge:
            raise self._too_large("result", None) from None
        except Mismatch as mismatch:
            raise self._exhausted("result", mismatch) or TypeError(
                f"{self.definition.full_name}: returned the wrong type: result{mismatch.path}: {mismatch.problem}"
            ) from None
        except CBOR_ERRORS as error:
            raise self._exhausted("result", error) or TypeError(
                f"{self.definition.full_name}: returned a value that cannot be sent: {reason(error)}"
            ) from None
        if len(body) > self._max_bytes:
            raise self._too_large("result", body)
        return body

    def decode_result(self, body: bytes) -> object:
        """Decode the result, or one item of a result stream.

        Raises:
            Internal: the body does not match the annotation, because the server has a different contract.
            ResourceExhausted: the body is larger than ``max_bytes``.
        """
        size = len(body)
        if size > self._max_bytes:
            raise self._too_large("result", body)
        native, is_short = self._native_result, type(body) is bytes and size <= BULKY_BYTES
        value = native.decode(body) if is_short else self._decode_long(native, body)
        if value is not NotImplemented:
            return value
        try:
            value = self._read(body)
            return value if type(value) in self._result_exact else self._result.unpack(value, None)
        except Mismatch as mismatch:
            exhausted, problem = self._exhausted("result", mismatch), f"result{mismatch.path}: {mismatch.problem}"
        except Exception as error:  # noqa: BLE001 - see the rules of this file
            exhausted, problem = self._exhausted("result", error), f"the result cannot be read: {reason(error)}"
        raise exhausted or Internal(f"{self.definition.full_name}: {problem}")

    def _bind(self, args: tuple[object, ...], kwargs: Mapping[str, object]) -> tuple[object, ...]:
        bound = list(args)
        named = 0
        for name, parameter in self._signature[len(args) :]:
            if name in kwargs:
                bound.append(kwargs[name])
                named += 1
            elif parameter.default is Requirement.REQUIRED:
                raise self._unbound(args, kwargs, f"parameter {name!r} is missing")
            elif named < len(kwargs):  # a later argument is sent
                bound.append(parameter.make_default())
        if named != len(kwargs) or len(args) > len(self._signature):
            raise self._unbound(args, kwargs, f"takes {len(self._signature)} arguments, got {len(args)}")
        return tuple(bound)

    def _unbound(self, args: tuple[object, ...], kwargs: Mapping[str, object], otherwise: str) -> InvalidArgument:
        names = [name for name, _ in self._signature]
        for name in kwargs:
            if name not in names:
                return self._invalid(f"has no parameter {name!r}")
            if name in names[: len(args)]:
                return self._invalid(f"got parameter {name!r} twice")
        return self._invalid(otherwise)

    def _pack(self, bound: tuple[object, ...]) -> Sequence[object]:
        return [
            value if type(value) in conversion.exact else self._convert(index, conversion.pack, value)
            for index, (value, conversion) in enumerate(zip(bound, self._conversions, strict=False))
        ]

    def _unpack(self, values: Any) -> list[object]:
        if type(values) is not list or not self._required <= len(values) <= len(self._conversions):
            raise self._wrong_count(values)
        return [
            value if type(value) in conversion.exact else self._convert(index, conversion.unpack, value, None)
            for index, (value, conversion) in enumerate(zip(values, self._conversions, strict=False))
        ]

    def _convert(self, index: int, function: Callable[..., Any], *arguments: Any) -> Any:
        name = self.definition.parameters[index].name
        try:
            return function(*arguments)
        except (Mismatch, MemoryError) as error:
            raise self._exhausted("arguments", error) or self._invalid(name + _problem(error, "converted")) from None
        except RecursionError:
            raise self._invalid(f"{name}: nests too deep") from None
        except (Bulky, TooLarge):
            raise
        except Exception as error:  # noqa: BLE001 - see the rules of this file
            raise self._invalid(name + _problem(error, "converted")) from None

    def _wrong_count(self, values: object) -> InvalidArgument:
        if not isinstance(values, list):
            return self._invalid(f"the arguments cannot be read: expected a list, got {type(values).__name__}")
        if len(values) > len(self._conversions):
            return self._invalid(f"takes {len(self._conversions)} arguments, got {len(values)}")
        return self._invalid(f"parameter {self.definition.parameters[len(values)].name!r} is missing")

    def _unwritable(self, args: Sequence[object], error: BaseException) -> InvalidArgument:
        """Find the argument that CBOR cannot encode: text with lone surrogates, or a list that contains itself."""
        reasons = zip(self.definition.parameters, map(self._why_unwritable, args), strict=False)
        guilty = ((parameter.name, why) for parameter, why in reasons if why is not None)
        name, why = next(guilty, ("the arguments", error))
        return self._invalid(f"{name}: cannot be sent: {reason(why)}")

    def _why_unwritable(self, value: object) -> BaseException | None:
        try:
            self._sizer.encode(value)
        except CBOR_ERRORS as error:
            return error
        return None

    def _unreadable(self, body: bytes, error: BaseException) -> InvalidArgument:
        """Find the argument that cannot be decoded, by reading one more each time; only for short bodies."""
        if len(body) <= _SHORT and _ONE <= body[:1] <= _MOST:
            for count, parameter in enumerate(self.definition.parameters[: body[0] & 0x1F], 1):
                try:
                    self._read(bytes((0x80 + count,)) + body[1:])
                except CBOR_ERRORS as why:
                    return self._invalid(f"{parameter.name}: cannot be read: {reason(why)}")
        return self._invalid(f"the arguments cannot be read: {reason(error)}")

    def _bad_item(self, problem: str) -> InvalidArgument:
        return InvalidArgument(f"{self.definition.full_name}: {self.definition.requests_name or 'items'}{problem}")

    def _too_large(self, what: str, body: bytes | None) -> RpcNetError:
        name = self.definition.full_name
        if what == "item":
            what = f"item of {self.definition.requests_name!r}"
        elif what == "arguments" and len(self.definition.parameters) == 1:
            what = f"argument {self.definition.parameters[0].name!r}"
        has = "have" if what == "arguments" else "has"
        size = f"more than {self._max_bytes}" if body is None else str(len(body))
        message = f"{name}: the {what} {has} {size} bytes, at most {self._max_bytes} are allowed; {_LARGER}"
        return ResourceExhausted(message, never_ran=what.startswith("argument"))

    def _exhausted(self, what: str, error: BaseException) -> RpcNetError | None:
        """Return the error for a message that needs too much memory; None if that is not the cause of ``error``."""
        if isinstance(error, TooManyValues):
            problem = f"{error} in the {what}; {_LARGER}"
        elif is_out_of_memory(error):
            problem = f"not enough memory to convert the {what}; send a stream of smaller parts"
        else:
            return None
        return ResourceExhausted(f"{self.definition.full_name}: {problem}", never_ran=what == "arguments")

    def _invalid(self, problem: str) -> InvalidArgument:
        return InvalidArgument(f"{self.definition.full_name}: {problem}", never_ran=True)


def _quick_conversions(max_depth: int, max_bytes: int) -> Conversions:
    """Return conversions that stop at a bulky value."""
    conversions = Conversions(max_depth, max_bytes)
    conversions.sizer.max_count = BULKY_ELEMENTS
    return conversions


def compile_method(
    definition: MethodDefinition, *, max_depth: int, max_bytes: int, engine: Engine | None = None
) -> MethodCodec:
    """Compile the codec of one method.

    Args:
        definition: the method; the service decorator has checked its annotations.
        max_depth: how deep values may nest.
        max_bytes: the size limit of a request or a response.
        engine: the native codec; None to do without.
    """
    conversions = _quick_conversions(max_depth, max_bytes)
    native = NativeCodecs(engine, conversions, max_depth)
    return MethodCodec(definition, conversions, native, max_depth=max_depth, max_bytes=max_bytes)


def compile_service(
    definition: ServiceDefinition, *, max_depth: int, max_bytes: int, engine: Engine | None = None
) -> Mapping[str, MethodCodec]:
    """Compile the codecs of all methods of a service, by method name."""
    conversions = _quick_conversions(max_depth, max_bytes)
    native = NativeCodecs(engine, conversions, max_depth)
    codecs = {
        name: MethodCodec(method, conversions, native, max_depth=max_depth, max_bytes=max_bytes)
        for name, method in definition.methods.items()
    }
    return MappingProxyType(codecs)
