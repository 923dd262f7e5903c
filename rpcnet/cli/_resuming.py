"""Resume an interrupted transfer of a file, for ``rpcnet call --continue``.

The rules of this file:

* A method can resume if it has a parameter for the position to start from: an int with one of the names in
  ``POSITIONS``.
* The side that saves the file knows this position: the command for ``--output``, and for ``--input`` the service, whose
  method ``partial_size`` tells it.
* The whole file is verified if the service can do that: its method ``sha256`` tells the hash of a file to download, and
  a parameter ``sha256`` takes that of an upload.
* Without a hash, a download checks that the end of the saved part matches the source, and a file that is not a part is
  downloaded again. The user is told what could not be checked.
* These methods get the arguments of the call that have the same names as their parameters.
"""

from __future__ import annotations

import hashlib
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import attrs
import trio
import typer

import rpcnet
from rpcnet._core.schemas.schema import MethodSchema
from rpcnet._core.schemas.wire_forms import show
from rpcnet._json.arguments import in_order
from rpcnet._json.invalid import InvalidInput
from rpcnet.files import partial_path
from rpcnet.service import Shape

from ._method import DescribedMethod
from ._outcomes import printable
from ._transfers import Transfer

POSITIONS = ("start", "offset", "position")
_HASH = "sha256"
_OVERLAP_BYTES = 1 << 20


def position_of(method: MethodSchema) -> str:
    """Return the name of the parameter for the position to start from.

    Raises:
        InvalidInput: the method has none.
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


@attrs.frozen(eq=False)
class Resumption:
    """A call that resumes the transfer of a file."""

    asked: DescribedMethod
    """The method to call."""
    args: list[Any]
    """Its arguments."""
    find: Callable[[str], Awaitable[DescribedMethod]]
    """Returns another method of the same node."""

    async def prepare(self, files: Transfer) -> tuple[list[Any], Transfer] | None:
        """Find out where to start. A checkpoint.

        Returns:
            The arguments and files to call the method with; None if the file has already been saved completely.

        Raises:
            InvalidInput: the service does not tell how much it has saved.
        """
        if files.target is not None:
            return await self._prepare_download(files, files.target)
        start = await self._ask("partial_size", "int")
        method = self.asked.method
        if start is None:
            raise InvalidInput(
                f"{method.full_name}: --continue needs a method {method.service}.partial_size, which returns how many "
                "bytes of the file have been saved"
            )
        sha256 = await self._own_hash(files.source)
        if start and sha256 is None and not self._given().get(_HASH):
            _warn(f"cannot check the {start} bytes that were saved: {method.full_name} has no parameter {_HASH}")
        return self._arguments(start, sha256), attrs.evolve(files, start=start)

    async def _prepare_download(self, files: Transfer, target: Path) -> tuple[list[Any], Transfer] | None:
        start = rpcnet.partial_size(target)
        sha256 = await self._ask(_HASH, "str")
        exists = await trio.Path(target).exists()
        if sha256 is not None:
            if not start and exists and sha256.lower() == await _hash_of(target):
                return None
            return self._arguments(start), attrs.evolve(files, start=start, sha256=sha256)
        reason = f"there is no method {self.asked.method.service}.{_HASH}"
        if not start:
            if exists:
                _warn(f"cannot check whether {target} is complete, so it is downloaded again: {reason}")
            return self._arguments(0), files
        unchecked = max(0, start - _OVERLAP_BYTES)
        async with await trio.open_file(partial_path(target), "rb") as part:
            await part.seek(unchecked)
            overlap = await part.read(start - unchecked)
        if unchecked:
            _warn(f"cannot check the first {unchecked} of the {start} bytes that were saved: {reason}")
        return self._arguments(unchecked), attrs.evolve(files, start=start, overlap=overlap)

    def _given(self) -> dict[str, Any]:
        return {
            parameter.name: value for parameter, value in zip(self.asked.method.parameters, self.args, strict=False)
        }

    def _arguments(self, start: int, sha256: str | None = None) -> list[Any]:
        method = self.asked.method
        changed = {position_of(method): start} | ({} if sha256 is None else {_HASH: sha256})
        return in_order(self._given() | changed, method.parameters)

    async def _own_hash(self, source: Path | None) -> str | None:
        """Return the hash of the file to send, if the method takes it and the user has not given it."""
        names = [parameter.name for parameter in self.asked.method.parameters if "str" in show(parameter.type)]
        if source is None or _HASH not in names or self._given().get(_HASH):
            return None
        return await _hash_of(source)

    async def _ask(self, name: str, kind: str) -> Any:
        """Return the result of another method of the service; None if there is no such method."""
        try:
            other = await self.find(f"{self.asked.method.service}.{name}")
        except rpcnet.Unimplemented:
            return None
        method = other.method
        given = self._given()
        if Shape(method.shape) is not Shape.UNARY or show(method.result) != kind:
            return None
        known = {parameter.name: given[parameter.name] for parameter in method.parameters if parameter.name in given}
        if any(parameter.required and parameter.name not in known for parameter in method.parameters):
            return None
        return await other.function(*in_order(known, method.parameters))


def _warn(text: str) -> None:
    typer.echo(printable(f"rpcnet: {text}"), err=True)


async def _hash_of(path: Path) -> str:
    def read() -> str:
        with path.open("rb") as file:
            return hashlib.file_digest(file, _HASH).hexdigest()

    return await trio.to_thread.run_sync(read, abandon_on_cancel=True)
