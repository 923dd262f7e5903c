"""Calls a method without having its Python class, for ``rpcnet call`` and ``rpcnet bench``, and prints the results.

The command asks a node for the *description* of the method: its signature and types, as plain data. From that,
``DescribedMethod`` builds a stub, converts the user's JSON to arguments, and converts results back to JSON. For
example, ``rpcnet call Shop.order n=7`` sends the number 7 if the description says that ``n`` is an ``int``, and the
string "7" if it is a ``str``. A parsed description is a ``MethodSchema``, and each type in it is a ``TypeSchema``.

Two kinds of values need more than their description:

* A *frame* is a table of a library such as pandas or Polars. The command needs that library to convert it to JSON.
* Only the node has the classes of protobuf messages. So a method with messages is called as the HTTP gateway calls it:
  the node parses the JSON of the arguments that contain messages, and writes the JSON of results and errors.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import aclosing
from functools import partial
from pathlib import Path
from typing import Any

import attrs
import msgspec
import trio

import rpcnet
from rpcnet._clients.remote_methods import remote_method
from rpcnet._core.schemas.contracts import described_service
from rpcnet._core.schemas.schema import MethodSchema, TypeSchema, every_type
from rpcnet._core.schemas.wire_forms import Side
from rpcnet._json.arguments import arguments, has_named_type
from rpcnet._json.command_codec import input_contract
from rpcnet._json.descriptions import Unreadable, read_method, read_service
from rpcnet._json.parsing import read_line
from rpcnet._json.styles import Style
from rpcnet._json.values import InvalidInput, Values, plain
from rpcnet._types.custom_types import WITH_JSON_FORM, library_type
from rpcnet._types.fields import Unsupported
from rpcnet._util.json_budget import JsonBudget
from rpcnet._util.text import decode_text
from rpcnet.services import Shape

from ._lines import InputLines, input_blocks, print_json, read_input, to_line, write_output
from ._outcomes import Declared
from ._transfers import PIPE, ProgressOf, Transfer, counted
from ._versions import StubMaker, described


async def read_data(data: str) -> str:
    """Return the JSON given by ``--data``: from a file for ``@FILE``, from standard input for ``-``. A checkpoint.

    Raises:
        InvalidInput: the file cannot be read, or is not text.
    """
    if data != "-" and not data.startswith("@"):
        return data
    try:
        return decode_text(await (read_input() if data == "-" else trio.Path(data[1:]).read_bytes()))
    except OSError as error:
        raise InvalidInput(f"--data {data}: {error.strerror or error}") from None
    except ValueError as error:
        raise InvalidInput(f"--data {data}: {error}") from None


async def _save(results: AsyncIterator[bytes], files: Transfer, target: Path, progress_of: ProgressOf) -> None:
    """Write a stream of bytes to the file of ``--output``, or to standard output, and show the progress."""
    progress = progress_of(target, start=files.start)
    if target == PIPE:
        async for block in counted(results, progress):
            await write_output(block)
    elif files.overlap:  # A resumed download repeats the end of the saved part, which is compared and then skipped.
        async with aclosing(files.after_overlap(results)) as rest:
            await rpcnet.save_file(target, rest, start=files.start, progress=progress)
    else:
        await rpcnet.save_file(target, results, start=files.start, sha256=files.sha256, progress=progress)


def _without_optional_frames(method: MethodSchema) -> MethodSchema:
    """Return a copy of the method without the fields that also work without frames: optional ones, and unions."""
    definitions = {
        name: attrs.evolve(
            named, fields=tuple(field for field in named.fields if field.required and field.type.type != "union")
        )
        for name, named in method.definitions.items()
    }
    return attrs.evolve(method, definitions=definitions)


def _frame_readers(method: MethodSchema) -> dict[str, Callable[[Any], Any]]:
    """Return, for each kind of frame in a method, a function that converts a received frame to JSON data.

    Raises:
        InvalidInput: the library of a frame is missing, and the method cannot be called without it.
    """
    readers: dict[str, Callable[[Any], Any]] = {}
    # For a frame, `format` is the name of its class. `WITH_JSON_FORM` lists the frames that can be converted to JSON.
    for name in (kind.format for kind in every_type(method) if kind.format in WITH_JSON_FORM):
        try:
            readers[name] = partial(_read_frame, library_type(name))
        except Unsupported as error:  # The library is not installed. That only matters if a field really needs it.
            if any(kind.format == name for kind in every_type(_without_optional_frames(method))):
                raise InvalidInput(f"{method.full_name} has a {name}: {error}") from None
    return readers


def _read_frame(custom: Any, sent: Any) -> Any:
    """Decode a received frame with the custom type of its library, and return it as JSON data."""
    try:
        # `custom.decode` creates the library's own object, such as a DataFrame.
        return custom.json.write(custom.decode(sent))
    except Exception as error:  # noqa: BLE001 - the libraries raise many kinds
        raise rpcnet.Internal(f"the node has sent a {custom.library_name} that cannot be read: {error}") from None


class _ValuesWithMessages(Values):
    """Leaves the values that may contain protobuf messages as JSON data, for the node to read."""

    def __init__(self, method: MethodSchema) -> None:
        super().__init__(method)
        self._has_messages = Side("server", method).has_messages
        """Returns whether a type may contain a protobuf message."""

    def from_json(self, value: Any, kind: TypeSchema) -> Any:
        return value if self._has_messages(kind) else super().from_json(value, kind)

    def to_json(self, value: Any, kind: TypeSchema) -> Any:
        return plain(value)  # The node has converted it, except for bytes and arrays.


def _contract_and_values(description: Mapping[str, Any], method: MethodSchema) -> tuple[type, Values]:
    """Return a service class that has the method, and the converter between its values and JSON."""
    if not any(kind.message for kind in every_type(method)):
        # Only objects need the mark for raw input. Without it, `rpcnet bench` measures the code path of a stub.
        inputs = [parameter.type for parameter in method.parameters]
        takes_objects = any(map(has_named_type, filter(None, (*inputs, method.requests))))
        contract = input_contract(description) if takes_objects else described_service(description)
        return contract, Values(method, frames=_frame_readers(method))
    from rpcnet._json.gateway_codec import inputs_with_messages, json_contract  # noqa: PLC0415 - rarely needed

    # The method has protobuf messages, so use the gateway's kind of contract, which sends them as JSON. With `parses`,
    # its results are data instead of JSON text.
    values = _ValuesWithMessages(method)
    as_json = inputs_with_messages(method)
    return json_contract(description, method, Style.RPCNET, as_json, values=values, parses=True), values


class DescribedMethod(msgspec.Struct, frozen=True, eq=False):
    """A method of a node, ready to be called."""

    method: MethodSchema
    """The signature and the types of the method, as the node has described them."""
    values: Values
    """Converts values of these types to and from JSON."""
    function: Callable[..., Any]
    """Calls the method."""

    @classmethod
    async def of(cls, stub_of: StubMaker, name: str, metadata: Mapping[str, str]) -> DescribedMethod:
        """Ask a node for a method. A checkpoint.

        Arguments and errors are those of :meth:`read`; ``Unimplemented`` means that there is no such method.
        """
        return cls.read(await described(stub_of, name), stub_of, name, metadata)

    @classmethod
    def read(
        cls, description: Mapping[str, Any], stub_of: StubMaker, name: str, metadata: Mapping[str, str]
    ) -> DescribedMethod:
        """Return the method that a node has described.

        Args:
            description: the node's description.
            stub_of: creates stubs that call the node.
            name: ``"service.method"``.
            metadata: the metadata to send with calls.

        Raises:
            InvalidInput: the name is that of a service.
            Unreadable: the description is invalid.
        """
        if "methods" in description:  # Only the description of a whole service has this key.
            service = read_service(description)
            raise InvalidInput(f"{name} is a service; its methods are: {', '.join(service.methods)}")
        method = read_method(description, name)
        try:
            contract, values = _contract_and_values(description, method)
        except ValueError as error:
            raise Unreadable(str(error)) from None
        stub = stub_of(contract, metadata=metadata)
        return cls(method, values, vars(stub)[method.name])  # A stub has each of its methods as an attribute.

    def arguments(self, words: Sequence[str], data: str | None) -> list[Any]:
        """Convert the ``KEY=VALUE`` words and the JSON of ``--data`` to the arguments of a call.

        Raises:
            InvalidInput: the arguments do not match the method, or are too large to be sent.
        """
        args = arguments(self.method, self.values, words, data)
        # Serialize the arguments once with the stub's own codec, only to find mistakes before the call.
        try:
            remote_method(self.function).target.codec.encode_arguments(tuple(args), {})
        except (rpcnet.InvalidArgument, rpcnet.ResourceExhausted) as error:
            raise InvalidInput(error.message) from None
        return args

    async def run(self, args: list[Any], files: Transfer) -> None:
        """Call the method with arguments from :meth:`arguments`, and print or save its results."""
        streams = Shape(self.method.shape).streams_results
        try:
            with files.shown(prints_results=streams and files.target is None) as progress_of:
                self._add_requests(args, files, progress_of)
                if not streams:
                    result = await self.function(*args)
                else:
                    async with self.function(*args) as results:
                        if files.target is None:
                            async for result in results:
                                await self._print(result)
                        else:
                            await _save(results, files, files.target, progress_of)
            if not streams:  # A single result is printed only now, when the progress bar is gone.
                await self._print(result)
        except rpcnet.ApplicationError as error:
            raise self._declared(error) from None
        except rpcnet.InvalidArgument as error:
            if error.never_ran:  # The node has refused the input, by a limit that its description does not include.
                raise InvalidInput(error.message) from None
            raise

    def _add_requests(self, args: list[Any], files: Transfer, progress_of: ProgressOf) -> None:
        """If the method takes a stream, insert it into ``args``: the file of ``--input``, or lines of JSON."""
        if self.method.requests is None or self.method.requests_index is None:
            return
        # By default the items are lines of JSON. The generator reads nothing until it is used.
        requests: AsyncIterator[Any] = self._requests(self.method.requests)
        if files.source == PIPE:
            requests = counted(input_blocks(), progress_of(files.source))
        elif files.source is not None:
            progress = progress_of(files.source, files.source.stat().st_size, start=files.start)
            requests = rpcnet.read_file(files.source, start=files.start, progress=progress)
        args.insert(self.method.requests_index, requests)

    def repeatable(self, words: Sequence[str], data: str | None) -> Callable[[], Awaitable[object]]:
        """Return a function that makes the same call each time.

        Raises:
            InvalidInput: the arguments are invalid, or the method has streams.
        """
        if Shape(self.method.shape) is not Shape.UNARY:
            raise InvalidInput(f"{self.method.full_name}: has a stream, and cannot be measured")
        return partial(self.function, *arguments(self.method, self.values, words, data))

    async def _requests(self, kind: TypeSchema) -> AsyncGenerator[Any]:
        """Yield a value of this type for each line of JSON on standard input."""
        line_number = 1
        try:
            async for line in InputLines():
                if line.strip():
                    yield self.values.from_line(read_line(line), kind)
                line_number += 1
        except UnicodeDecodeError as problem:  # Whole blocks are decoded, so the line is unknown.
            raise InvalidInput(f"{self.method.full_name}: standard input: {problem}") from None
        except (ValueError, InvalidInput) as problem:
            raise InvalidInput(f"{self.method.full_name}: line {line_number} of standard input: {problem}") from None

    async def _print(self, result: object) -> None:
        """Print a result as a line of JSON. ``JsonBudget`` limits how large the converted data may become."""
        with JsonBudget(self.method.full_name):
            data = self.values.to_json(result, self.method.result)
        await print_json(data)

    def _declared(self, error: rpcnet.ApplicationError) -> Declared:
        """Wrap an error that the method declares, together with its fields as JSON data, for ``_outcomes.py``."""
        name = type(error).__name__
        declared = self.method.errors[name].fields
        with JsonBudget(self.method.full_name):
            fields = {field.name: self.values.to_json(getattr(error, field.name), field.type) for field in declared}
        if "message" not in fields:
            # The error has no message of its own, so show it like a call of its constructor.
            listed = ", ".join(f"{field}={to_line(value)}" for field, value in fields.items())
            error.message = f"{name}({listed})"
        return Declared(error, fields)
