"""Resumes an interrupted transfer of a file, for ``rpcnet call --continue``.

rpcnet has no protocol for this. The command relies on conventions that the user's service follows. For ``--output``,
a service has methods like these, of which the second is optional::

    async def download(self, name: str, start: int = 0) -> AsyncIterator[bytes]: ...
    async def sha256(self, name: str) -> str: ...

For ``--input``, it has methods like these, and the parameter ``sha256`` is optional::

    async def upload(self, name: str, data: AsyncIterator[bytes], start: int = 0, sha256: str | None = None): ...
    async def partial_size(self, name: str) -> int: ...

The rules of this file:

* A method can resume if it has a parameter for the position to start from: an int with a name from ``POSITIONS``.
* The side that saves the file knows this position. For a download, that is the command, which has the unfinished file,
  the *part*. For an upload, the command asks the service's method ``partial_size``.
* The whole file is verified if the service supports that. For a download, its method ``sha256`` returns the expected
  hash. For an upload, the command passes the hash as the parameter ``sha256``.
* Without a hash, a download requests the last bytes of the part again, the *overlap*, and checks that they match. For
  example, with 5 MiB saved, it starts at 4 MiB and compares the first MiB that arrives.
* Without a hash, a finished file cannot be checked, so it is downloaded again. The user is told what was not checked.
* ``partial_size`` and ``sha256`` get those arguments of the call that have the same names as their parameters.
"""

from __future__ import annotations

import hashlib
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import click
import msgspec
import trio

import rpcnet
from rpcnet._core.schemas.schema import MethodSchema
from rpcnet._core.schemas.wire_forms import show
from rpcnet._json.arguments import in_order
from rpcnet._json.invalid import InvalidInput
from rpcnet.files import partial_path
from rpcnet.services import Shape

from ._method import DescribedMethod
from ._outcomes import printable
from ._transfers import Transfer

POSITIONS = ("start", "offset", "position")
_HASH = "sha256"
_OVERLAP_BYTES = 1 << 20


def position_of(method: MethodSchema) -> str:
    """Return the name of the parameter for the position to start from.

    Raises:
        InvalidInput: the method has no such parameter.
    """
    for parameter in method.parameters:
        if parameter.name in POSITIONS and parameter.type.type == "int":
            return parameter.name
    raise InvalidInput(
        f"{method.full_name}: --continue needs a parameter for the position to start from: an int called "
        f"{', '.join(POSITIONS[:-1])} or {POSITIONS[-1]}"
    )


def can_resume(method: MethodSchema) -> bool:
    """Return whether a method has a parameter for the position to start from."""
    with suppress(InvalidInput):
        position_of(method)
        return True
    return False


class Resumption(msgspec.Struct, frozen=True, eq=False):
    """A call that resumes the transfer of a file."""

    transfer_method: DescribedMethod
    """The method that uploads or downloads the file."""
    args: list[Any]
    """The arguments from the command line, in the order of the method's parameters."""
    find: Callable[[str], Awaitable[DescribedMethod]]
    """Returns another method of the same node, given its full name."""

    async def prepare(self, files: Transfer) -> tuple[list[Any], Transfer] | None:
        """Find out where to start. A checkpoint.

        Returns:
            The arguments and files to call the method with; None if the file has already been saved completely.

        Raises:
            InvalidInput: the service does not tell how much it has saved.
        """
        if files.target is not None:
            return await self._prepare_download(files, files.target)

        # This is an upload, so only the service knows how much it has saved.
        start = await self._call_helper("partial_size", "int")
        method = self.transfer_method.method
        if start is None:
            raise InvalidInput(
                f"{method.full_name}: --continue needs a method {method.service}.partial_size, which returns how many "
                "bytes of the file have been saved"
            )
        sha256 = await self._hash_of_source(files.source)
        if start and sha256 is None and not self._user_arguments().get(_HASH):
            _warn(f"cannot check the {start} bytes that were saved: {method.full_name} has no parameter {_HASH}")
        return self._arguments(start, sha256), msgspec.structs.replace(files, start=start)

    async def _prepare_download(self, files: Transfer, target: Path) -> tuple[list[Any], Transfer] | None:
        """Do the work of :meth:`prepare` for ``--output``."""
        start = rpcnet.partial_size(target)
        sha256 = await self._call_helper(_HASH, "str")
        exists = await trio.Path(target).exists()

        # With a hash, the whole file is verified at the end.
        if sha256 is not None:
            if not start and exists and sha256.lower() == await _hash_of(target):
                return None  # There is no part, and the finished file is the right one.
            return self._arguments(start), msgspec.structs.replace(files, start=start, sha256=sha256)

        # Without a hash and without a part, start from the beginning.
        reason = f"there is no method {self.transfer_method.method.service}.{_HASH}"
        if not start:
            if exists:
                _warn(f"cannot check whether {target} is complete, so it is downloaded again: {reason}")
            return self._arguments(0), files

        # Without a hash, request the end of the part again, so that at least this overlap is checked.
        unchecked = max(0, start - _OVERLAP_BYTES)
        async with await trio.open_file(partial_path(target), "rb") as part:
            await part.seek(unchecked)
            overlap = await part.read(start - unchecked)
        if unchecked:
            _warn(f"cannot check the first {unchecked} of the {start} bytes that were saved: {reason}")
        # The service starts at `unchecked`, but the file continues at `start`: the overlap is compared, and not saved.
        return self._arguments(unchecked), msgspec.structs.replace(files, start=start, overlap=overlap)

    def _user_arguments(self) -> dict[str, Any]:
        """Return the arguments from the command line, by name."""
        return {
            parameter.name: value
            for parameter, value in zip(self.transfer_method.method.parameters, self.args, strict=False)
        }

    def _arguments(self, start: int, sha256: str | None = None) -> list[Any]:
        """Return the arguments of the call, with the position to start from and, if given, the hash."""
        method = self.transfer_method.method
        changed: dict[str, Any] = {position_of(method): start}
        if sha256 is not None:
            changed[_HASH] = sha256
        return in_order(self._user_arguments() | changed, method.parameters)

    async def _hash_of_source(self, source: Path | None) -> str | None:
        """Return the hash of the file to send, if the method takes it and the user has not given it."""
        # `show` returns a type as text, such as "str | None".
        string_parameters = [
            parameter.name for parameter in self.transfer_method.method.parameters if "str" in show(parameter.type)
        ]
        if source is None or _HASH not in string_parameters or self._user_arguments().get(_HASH):
            return None
        return await _hash_of(source)

    async def _call_helper(self, name: str, result_type: str) -> Any:
        """Call a helper method of the service, and return its result.

        Return None if there is no such method, or if it does not fit: it has streams, returns another type, or requires
        an argument that the call does not have.
        """
        try:
            helper = await self.find(f"{self.transfer_method.method.service}.{name}")
        except rpcnet.Unimplemented:
            return None
        method = helper.method
        call_arguments = self._user_arguments()
        if Shape(method.shape) is not Shape.UNARY or show(method.result) != result_type:
            return None
        helper_arguments = {
            parameter.name: call_arguments[parameter.name]
            for parameter in method.parameters
            if parameter.name in call_arguments
        }
        if any(parameter.required and parameter.name not in helper_arguments for parameter in method.parameters):
            return None
        return await helper.function(*in_order(helper_arguments, method.parameters))


def _warn(text: str) -> None:
    click.echo(printable(f"rpcnet: {text}"), err=True)


async def _hash_of(path: Path) -> str:
    def read() -> str:
        with path.open("rb") as file:
            return hashlib.file_digest(file, _HASH).hexdigest()

    return await trio.to_thread.run_sync(read, abandon_on_cancel=True)
