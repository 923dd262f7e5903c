"""The codec with which a node serves *JSON calls*: calls from a gateway or ``rpcnet call`` that ask for JSON results.

Only the node has the classes of a service, so only it knows which fields they hide or rename in JSON. It therefore
writes the JSON itself (``writers.py``). Most arguments arrive *converted*: the caller has turned their JSON into the
CBOR of an ordinary call. Some arrive as JSON text, for pydantic to read (``readers.py``). ``bodies.py`` has the format,
and ``gateway_codec.py`` the other side.

A :class:`NodeCodec` inherits the attributes ``arguments``, ``request`` and ``result`` from the method's *ordinary
codec*, and these know nothing of JSON. Its own methods choose among several decoders::

    what arrives                                    is decoded by
    all arguments converted, as one list            _inputs.arguments
    a converted item of the request stream          _inputs.request
    separate arguments, each encoded on its own     _untyped, which only unpacks their list, and then for each:
      a converted argument                          _codec_for_one
      JSON text (also as an item of the stream)     _from_json

A result leaves in the first form that applies::

    the result                                      is sent as
    an item of a stream of bytes                    bytes
    pydantic can write all of it (FastAPI's style)  JSON text from _dump
    its JSON could be too long                      plain data from _write, as CBOR; the gateway writes the JSON
    it is usual, and a library can write it         JSON text from _dump_usual
    any other result                                plain data from _write, as JSON text

The rules of this file:

* The same types are refused as for any other caller, so results and errors are first encoded by the ordinary codec.
  That also shows whether a value is *bulky*, that is, too large to be converted in the event loop. The codec is slow
  for models and for classes with code. So it only gets such a result if ``result_checks.py`` finds the result unusual.
* A validator may mask a part of a result, so the validators that FastAPI would run do run (``result_validators.py``).
* Arrays and bytes are several times as long in JSON. So a long result that may contain them is sent as plain CBOR data,
  which the gateway writes as JSON.
* The items of a stream of bytes are sent as they are, unless they are secret or have a serializer of the application.
* Callers do not have the classes of protobuf messages, so an argument with messages arrives as JSON. It is converted
  here in the way that a gateway converts other arguments, and is then decoded like them.
* Writers and readers are created when they are first used, which is inside a call, so an error only ends that call.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import re
import reprlib
from collections.abc import Callable
from json.encoder import encode_basestring_ascii
from typing import Any, cast

import attrs

from rpcnet._core.codec.bulky import BULKY_BYTES, Bulky
from rpcnet._core.codec.cbor import size_advice
from rpcnet._core.codec.copies import COPIER
from rpcnet._core.codec.method_codec import MethodCodec, compile_method
from rpcnet._core.codec.native import Engine
from rpcnet._core.codec.planner import copying_plan
from rpcnet._core.codec.scalars import Mismatch
from rpcnet._core.codec.typed_arrays import Parts
from rpcnet._core.schemas.schema import describe_type, method_with_names
from rpcnet._types.annotations import Forwarded, class_fields, describe, fields_of, parts
from rpcnet._types.forms import Form
from rpcnet._types.models import explain, model_of
from rpcnet._types.pydantic_kinds import has_validator
from rpcnet._util.json_budget import JsonBudget
from rpcnet.errors import ApplicationError, InvalidArgument, ResourceExhausted
from rpcnet.services import MethodDefinition, Parameter

from .bodies import DATA, HEAD_BYTES, embed, embedded, read_head
from .direct_writers import Dump, pydantic_writer, usual_writer
from .input_codec import InputCodec
from .invalid import InvalidInput
from .layouts import hidden_fields, json_classes, may_hide
from .libraries import message_readers, whole_adapter
from .parsing import ARRAY_ADVICE, TooDeep, read_json, read_with_floats
from .readers import PydanticReader
from .result_checks import QuickCheck
from .result_validators import has_result_validators, result_validator
from .styles import Style
from .text import json_text, json_text_with_vectors
from .validator_checks import inputs_of
from .values import Values
from .writers import Write, Writers

_LONG_BYTES = 64 << 10
"""The JSON of a longer result with arrays or bytes is left to the gateway."""
_FEW_BYTES = 1024
"""For a shorter result, a library's writer gains less time than the quick check takes."""
_SHORT_BYTES = 256
"""A shorter result is not searched for *vectors*: long lists of floats, for which there is a faster writer."""
_MOST_GROWTH = 8
"""JSON is rarely more than this many times as long as the CBOR of the same value."""
_ENDS_LINES = re.compile("\x85|\u2028|\u2029".encode())
"""The characters that JSON allows inside a string, but at which ``str.splitlines`` ends a line."""
_LIKE_REPR = re.compile(r"[\w.]+\(")
"""Matches the start of a text such as ``Overdrawn(balance=3)``."""


def codec_for(
    usual: MethodCodec, style: Style | None, *, max_depth: int, max_bytes: int, engine: Engine | None
) -> InputCodec:
    """Return the codec for raw input, given the method's ordinary codec. Without a style, results are not JSON."""
    method = usual.definition
    # The ordinary codec runs the code of a result's classes, to check that a stub could create them again. These
    # callers create no objects, so they get a codec that leaves out this run.
    sent = (part for annotation in (method.result, *method.raises) for part in parts(annotation))
    runs_code = any(part.form is Form.CLASS and model_of(part.type, fields_of(part)).has_code for part in sent)
    reused = None if runs_code else usual
    if style is None:
        return InputCodec(method, max_depth=max_depth, max_bytes=max_bytes, engine=engine, usual=reused)
    return NodeCodec(method, style, max_depth=max_depth, max_bytes=max_bytes, engine=engine, usual=reused)


class NodeCodec(InputCodec):
    """Reads the arguments of JSON calls, and writes their results and errors in one style.

    ``usual`` is the method's ordinary codec, if that already exists, so that its classes are not compiled again.
    """

    def __init__(
        self,
        definition: MethodDefinition,
        style: Style,
        *,
        max_depth: int,
        max_bytes: int,
        engine: Engine | None,
        usual: MethodCodec | None = None,
    ) -> None:
        super().__init__(definition, max_depth=max_depth, max_bytes=max_bytes, engine=engine, usual=usual)
        self._style = style
        self._limit = max_bytes
        self._depth = max_depth
        self._compile = functools.partial(compile_method, max_depth=max_depth, max_bytes=max_bytes, engine=engine)
        self._readers: dict[str, Callable[[str | bytes], Any]] = {}
        """The function that reads the JSON text of each parameter, by name."""
        self._single: dict[str, MethodCodec] = {}
        """The cache of ``_codec_for_one``."""
        self._error_writers: dict[type, Write] = {}
        self._hidden: dict[type, frozenset[str]] = {}
        """For each declared error: the fields whose JSON may leave out or mask something."""

    # --- arguments

    def decode_arguments(self, body: bytes) -> list[object]:
        """Decode the arguments of a JSON call. An argument that is marked as omitted gets its default."""
        head = read_head(body)
        rest = bytes(body[HEAD_BYTES:])
        if head is None:
            raise self._refusal("the arguments are not those of a JSON call")
        _, is_separate = head  # The first item is the style, which this codec already has.
        if not is_separate:  # The arguments are one ordinary list.
            return super().decode_arguments(rest)
        self._require_all_checks()
        # Each argument was encoded separately, as JSON text or as CBOR. `_untyped` only unpacks the list of them. That
        # list lacks omitted trailing arguments, and `map` stops at its end.
        return list(map(self._argument, self.definition.parameters, self._untyped.decode_arguments(rest)))

    def _inputs_as_sent(self) -> list[str]:
        method = self.definition
        inputs = inputs_of(method) if self._style is Style.FASTAPI else {}
        return [name for name in inputs if whole_adapter(inputs[name], method.written(name)) is not None]

    def _argument(self, parameter: Parameter, sent: object) -> object:
        """Decode a separate argument, which is JSON text (str), CBOR (bytes), or omitted (None)."""
        if isinstance(sent, str):
            return self._from_json(parameter.name, parameter.annotation, sent, never_ran=True)
        if isinstance(sent, bytes):
            return self._codec_for_one(parameter.name, parameter.annotation).decode_arguments(sent)[0]
        if sent is not None or parameter.is_required:
            raise self._refusal(f"parameter {parameter.name!r} is missing")
        return parameter.make_default()

    def _codec_for_one(self, name: str, annotation: Any) -> MethodCodec:
        """Return the codec for one converted argument, or for one converted item of the stream."""
        if name not in self._single:
            single = attrs.evolve(self.definition, parameters=(Parameter(name, annotation),))
            self._single[name] = self._for_raw_input(single) or self._compile(single)
        return self._single[name]

    def decode_request(self, body: bytes) -> object:
        """Decode one item of the request stream, which may be JSON."""
        text = embedded(body)
        method = self.definition
        if text is None:
            return super().decode_request(body)
        return self._from_json(method.requests_name, method.requests, text, never_ran=False)

    def request_decoder(self) -> Callable[[bytes], object]:
        """Return a decoder whose errors start with the number of the item, from which a gateway finds its line."""
        numbers = itertools.count(1)

        def decode(body: bytes) -> object:
            number = next(numbers)
            try:
                return self.decode_request(body)
            except InvalidArgument as error:
                raise InvalidArgument(f"item {number} of the stream: {error.message}") from None

        return decode

    def _from_json(self, name: str, annotation: Any, text: str | bytes, *, never_ran: bool) -> object:
        """Return the value for the JSON text of an argument or a stream item.

        ``never_ran`` is put into errors. It tells the caller that the handler has not started, which is certain for an
        argument, but not for an item of the stream.
        """
        try:
            if name not in self._readers:
                self._readers[name] = self._reader(name, annotation)
            return self._readers[name](text)
        except Mismatch as mismatch:
            problem = f"{self.definition.full_name}: {name}{mismatch.path}: {mismatch.problem}"
            is_line_with_array = isinstance(text, bytes) and text.lstrip().startswith(b"[")  # Arguments come as str.
            if is_line_with_array and describe(annotation).form is Form.CLASS and not mismatch.path:
                problem += f"; {ARRAY_ADVICE}"
            raise InvalidArgument(problem, never_ran=never_ran) from None
        except (InvalidArgument, ResourceExhausted) as error:
            # An item of the stream is decoded like an argument, whose errors say that the handler never ran.
            error.never_ran = never_ran
            raise

    def _reader(self, name: str, annotation: Any) -> Callable[[str | bytes], Any]:
        """Return a function that takes the JSON text of a parameter, and returns its value."""
        if message_readers(annotation):  # The annotation contains protobuf messages.
            return self._reader_with_messages(name, annotation)
        # There is an adapter if pydantic can convert the whole annotation. `written` returns the annotation as it is
        # written in the method's signature, with its metadata.
        adapter = whole_adapter(annotation, self.definition.written(name))
        depth = self._depth
        if adapter is not None:
            read = PydanticReader(annotation, adapter).read
            return lambda text: read(_parsed(text, depth))
        if annotation is Forwarded:  # The value is passed on to a worker process, and is only parsed for middleware.
            return lambda text: _parsed(text, depth)
        raise Mismatch("is JSON for pydantic or protobuf, which this version of the method does not use")

    def _reader_with_messages(self, name: str, annotation: Any) -> Callable[[str | bytes], Any]:
        """Return a reader that converts the JSON and encodes it as a gateway would, and then decodes that."""
        # `values` converts parsed JSON to plain data, as in a gateway. `sender` encodes that data, and `receiver`
        # decodes it with the real annotation.
        receiver = self._codec_for_one(name, annotation)
        sender = self._compile(attrs.evolve(self._untyped.definition, parameters=(Parameter(name, Any),)))
        method, names = method_with_names(receiver.definition)  # The description that a gateway would have.
        classes = json_classes(names, self._style)  # Other spellings that a request may use, such as aliases.
        # `for_programs` selects the rules of a gateway, as opposed to those for JSON that a person has typed.
        values = Values(method, for_programs=True, classes=classes, messages=message_readers(annotation))
        depth = self._depth

        def read(text: str | bytes) -> Any:
            try:
                data = read_json(text if isinstance(text, str) else text.decode(), depth)
                converted = values.from_json(data, method.parameters[0].type)
            except InvalidInput as invalid:
                raise Mismatch(invalid.problem, invalid.path) from None
            except UnicodeDecodeError:
                raise Mismatch("is not valid JSON") from None
            return receiver.decode_arguments(bytes(sender.encode_arguments((converted,), {})))[0]

        return read

    def _refusal(self, problem: str) -> InvalidArgument:
        return InvalidArgument(f"{self.definition.full_name}: {problem}", never_ran=True)

    @functools.cached_property
    def _untyped(self) -> MethodCodec:
        """The codec of this method with ``Any`` for every annotation, which passes plain data through."""
        parameters = tuple(attrs.evolve(parameter, annotation=Any) for parameter in self.definition.parameters)
        return self._compile(attrs.evolve(self.definition, parameters=parameters, result=Any, raises=()))

    # --- results

    def encode_result(self, value: object, *, may_change: bool = True, may_block: bool = True) -> bytes:
        """Encode the result, or one item of a result stream."""
        if self._is_plain_bytes:
            value = self._validated(value)
            return super().encode_result(value, may_change=may_change, may_block=may_block)
        size = self._quick_check.size_of(value, may_block=may_block) if self._is_slow_to_check else None
        is_usual = size is not None
        if size is None:
            # The ordinary encoding checks the value, and gives its size. The bytes themselves are not used, so arrays
            # need not be copied: the last argument is `may_change`.
            size = len(self.result.encode(value, may_block, False))  # noqa: FBT003 - keywords are slower
            if size > BULKY_BYTES and not may_block:
                raise Bulky
            if size > _FEW_BYTES and self._dump_usual is not None and not self._is_slow_to_check:
                is_usual = self._quick_check.size_of(value, may_block=may_block) is not None
        with JsonBudget(self.definition.full_name, size, self._limit):  # It limits how much JSON may be written.
            return self._result_as_json(value, size, is_usual=is_usual, may_block=may_block)

    def _result_as_json(self, value: object, size: int, *, is_usual: bool, may_block: bool) -> bytes:
        """Return the body for a valid result, whose ordinary encoding has about ``size`` bytes."""
        value = self._validated(value)
        if self._streams_bytes:  # The bytes are secret or have a serializer, so send the text that JSON would show.
            return self._untyped.encode_result(str(self._write(value)).encode())
        if self._dump is not None:
            return self._embedded(self._dump(value), "result")
        fits_as_json = size * _MOST_GROWTH < self._limit
        if is_usual and fits_as_json and self._dump_usual is not None:
            with contextlib.suppress(ValueError):  # For example, a string has a lone surrogate.
                return self._embedded(self._dump_usual(value), "result")
        data = self._write(value)  # Plain data, which has yet to become JSON text.
        if fits_as_json and not (size > _LONG_BYTES and self.returns_buffers):  # Buffers are arrays and the like.
            if type(data) is str:  # This is a fast path for streams of text, such as the tokens of a language model.
                return self._embedded(encode_basestring_ascii(data).encode(), "result")
            to_text = json_text if size < _SHORT_BYTES else json_text_with_vectors
            return self._embedded(to_text(data, self._style), "result")
        # The JSON might be too long for a message, or far longer than the data. So the gateway writes it. The prefix
        # `DATA` tells the gateway that the body is CBOR. A long body is in `Parts`, whose `after` adds a prefix.
        body: bytes | Parts = self._untyped.encode_result(data, may_block=may_block)
        return cast(bytes, body.after(DATA)) if isinstance(body, Parts) else DATA + body

    @functools.cached_property
    def _is_slow_to_check(self) -> bool:
        """Whether the result has classes for which the ordinary codec may need Python."""
        classes = (part for part in parts(self.definition.result) if part.form is Form.CLASS)
        return any(has_validator(part.type) or model_of(part.type, fields_of(part)).has_code for part in classes)

    @functools.cached_property
    def _quick_check(self) -> QuickCheck:
        return QuickCheck(self.definition.result, max_depth=self._depth, max_bytes=self._limit)

    @functools.cached_property
    def _validate_result(self) -> Callable[[Any], Any] | None:
        """The function that applies validators to a result; None if no validator runs for it."""
        annotation = self.definition.result
        if not has_result_validators(annotation):
            return None
        copier = COPIER if self._engine is None else self._engine.copier(copying_plan([annotation]))
        return result_validator(annotation, copier)

    def _validated(self, value: object) -> object:
        """Return what the validators make of a result, or raise ``TypeError``."""
        if self._validate_result is None:
            return value
        try:
            return self._validate_result(value)
        except Exception as error:  # noqa: BLE001 - code of the application
            place, problem = explain(error)
        # This is raised outside the handler, because pydantic's own error shows the value, which may be secret.
        raise TypeError(
            f"{self.definition.full_name}: returned a value that a validator rejects: result{place}: {problem}; "
            "as in FastAPI, the model validators of a result must also accept a finished object"
        )

    @functools.cached_property
    def _streams_bytes(self) -> bool:
        return self.definition.shape.streams_results and describe_type(self.definition.result).is_raw_bytes

    @functools.cached_property
    def _is_plain_bytes(self) -> bool:
        """Whether the result is a stream of bytes whose items are sent as they are."""
        return self._streams_bytes and not may_hide(self.definition.result, self.definition.written("return"))

    @functools.cached_property
    def _write(self) -> Write:
        """The function that converts a result to the plain data that its JSON shows."""
        return Writers(self._style).of(self.definition.result, self.definition.written("return"))

    @functools.cached_property
    def _dump(self) -> Dump | None:
        """A function that returns the JSON text of a result, if pydantic writes all of it; otherwise None."""
        method = self.definition
        if self._style is not Style.FASTAPI:
            return None
        return self._for_shape(pydantic_writer(method.result, method.written("return"), by_alias=True))

    @functools.cached_property
    def _dump_usual(self) -> Dump | None:
        """The same for a result that the quick check has found usual."""
        if self._validate_result is not None:
            return None  # Validators may return values that the quick check has not seen.
        return self._for_shape(usual_writer(self.definition.result, self.definition.written("return"), self._style))

    def _for_shape(self, dump: Dump | None) -> Dump | None:
        """Adapt a library's function to the method: an item of a stream must stay on one line."""
        if dump is None or not self.definition.shape.streams_results:
            return dump
        return lambda value: _on_one_line(dump(value))

    def _embedded(self, text: bytes, what: str) -> bytes:
        """Return the body for the JSON text of a result or an error, if it is within the size limit."""
        body = embed(text)
        if len(body) > self._limit:
            raise ResourceExhausted(
                f"{self.definition.full_name}: the JSON of the {what} has {len(body)} bytes, at most {self._limit} are "
                f"allowed; {size_advice(self._limit)}"
            )
        return body

    # --- errors

    def encode_error(self, error: ApplicationError, *, may_block: bool = True) -> tuple[str, bytes] | None:
        """Return the name of a declared error, and its fields as JSON; None if the method does not declare it."""
        encoded = super().encode_error(error, may_block=may_block)
        if encoded is None:
            return None
        name, ordinary_body = encoded
        if len(ordinary_body) > BULKY_BYTES and not may_block:
            raise Bulky
        declared = self._declared(error)
        if declared not in self._error_writers:
            self._error_writers[declared] = Writers(self._style).of(declared, declared)
        with JsonBudget(self.definition.full_name, len(ordinary_body), self._limit):
            return name, self._embedded(json_text(self._error_writers[declared](error), self._style), "error")

    def message_of(self, error: ApplicationError) -> str:
        """Return the message of a declared error. If that is its repr, fields that may hide something are left out."""
        declared = self._declared(error)
        message = str(error.message)
        if declared not in self._hidden:
            self._hidden[declared] = hidden_fields(describe(declared))
        fields = class_fields(declared)
        hidden = self._hidden[declared]
        if "message" in fields:  # The message is a field of the error, and not a repr.
            return declared.__name__ if "message" in hidden else message
        # A subclass may have more fields in its repr. So may an error that has come from another node (`hops`), where
        # it may have had a subclass.
        is_all_shown = not hidden and type(error) is declared and not error.hops
        if is_all_shown:
            return message
        is_repr = _LIKE_REPR.match(message) or message == repr(error)
        if not is_repr:
            return message
        # Build a new repr, with only the declared fields, and with "..." for the hidden ones.
        names = [field.name for field in attrs.fields(declared) if field.repr and field.name in fields]
        shown = (f"{name}={'...' if name in hidden else reprlib.repr(getattr(error, name, None))}" for name in names)
        return f"{type(error).__name__}({', '.join(shown)})"

    def _declared(self, error: ApplicationError) -> Any:
        """Return the class in the method's ``raises`` that an error belongs to. The error may have a subclass."""
        return next(base for base in type(error).__mro__ if base in self.definition.raises)


def _parsed(sent: str | bytes, max_depth: int) -> Any:
    """Parse JSON text, or raise ``Mismatch``. Unlike with ``read_json``, numbers with a point become floats."""
    try:
        return read_with_floats(sent.encode() if isinstance(sent, str) else sent, max_depth)
    except TooDeep:
        raise Mismatch(f"nests deeper than {max_depth} levels, the limit of max_depth") from None
    except InvalidInput as invalid:
        raise Mismatch(f"is {invalid.problem}") from None


def _on_one_line(text: bytes) -> bytes:
    """Escape the characters at which some readers of server-sent events would end a line."""
    return text if text.isascii() else _ENDS_LINES.sub(lambda match: b"\\u%04x" % ord(match[0].decode()), text)
