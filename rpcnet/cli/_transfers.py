"""The options ``--input`` and ``--output`` of ``rpcnet call``, which connect files to streams of bytes.

``Transfer`` holds the files of one call, checks that the method fits them, and shows a progress bar on a terminal.
``_method.py`` moves the bytes. For ``--continue``, ``_resuming.py`` fills in the position from which to resume.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TypeAlias

import msgspec

from rpcnet._core.schemas.schema import MethodSchema
from rpcnet._core.schemas.wire_forms import show
from rpcnet._json.invalid import InvalidInput
from rpcnet.errors import DataLoss
from rpcnet.services import Shape

from ._outcomes import printable

ProgressOf: TypeAlias = Callable[..., Callable[[int], None] | None]
"""``progress_of(path, size=None, *, start=0)`` adds a progress bar for a file. It returns the function to call with
each new position, or None if there are no bars.
"""
PIPE = Path("-")
"""Standard input or output in place of a file."""


async def counted(blocks: AsyncIterator[bytes], progress: Callable[[int], None] | None) -> AsyncGenerator[bytes]:
    """Yield the blocks, and call ``progress`` with the number of bytes so far after each block."""
    position = 0
    async for block in blocks:
        yield block
        position += len(block)
        if progress is not None:
            progress(position)


class Transfer(msgspec.Struct, frozen=True):
    """The files of one call."""

    source: Path | None = None
    """The file to send as the stream of requests; None to read JSON values from standard input."""
    target: Path | None = None
    """The file in which to save the results; None to print them."""
    resumes: bool = False
    """Whether to resume an interrupted transfer of the file."""
    start: int = 0
    """The position in the file from which the transfer resumes."""
    sha256: str | None = None
    """The expected hash of the whole file to save."""
    overlap: bytes = b""
    """The last bytes that were saved before ``start``. If there is no hash, they are requested again and compared, to
    notice if the saved part belongs to another file.
    """

    async def after_overlap(self, blocks: AsyncIterator[bytes]) -> AsyncGenerator[bytes]:
        """Check that a stream begins with the overlap, and yield the rest of the stream.

        For example, with the overlap ``b"abc"``, the blocks ``b"ab"`` and ``b"cde"`` yield ``b""`` and ``b"de"``.

        Raises:
            DataLoss: the stream does not begin with the overlap.
        """
        expected = self.overlap  # This is the part of the overlap that has not arrived yet.
        async for block in blocks:
            if block[: len(expected)] != expected[: len(block)]:  # Compare as many bytes as the shorter one has.
                break
            yield block[len(expected) :]
            expected = expected[len(block) :]
        if expected:
            raise DataLoss(f"{self.target}: the saved part belongs to another file; repeat the command to start again")

    def check(self, method: MethodSchema) -> None:
        """Check that the method has streams of bytes for the files.

        Raises:
            InvalidInput: the method has other streams, or none; or the options do not name one file to resume.
        """
        # `--continue` needs exactly one file, and that must be a regular file.
        if self.resumes and (self.source is None) == (self.target is None):
            raise InvalidInput("--continue resumes the transfer of one file: give either --input or --output")
        if self.resumes and PIPE in (self.source, self.target):
            raise InvalidInput("--continue resumes the transfer of a file, not of standard input or output")
        if self.resumes and any(path and path.exists() and not path.is_file() for path in (self.source, self.target)):
            raise InvalidInput("--continue resumes the transfer of a regular file, not of a pipe or a device")
        # Each file needs a stream of bytes in its direction. `show` returns a type as text.
        if self.source is not None and (method.requests is None or not method.requests.is_raw_bytes):
            takes = "no stream" if method.requests is None else f"a stream of {show(method.requests)}"
            raise InvalidInput(f"{method.full_name}: --input sends a stream of bytes, and the method takes {takes}")
        if self.target is not None and not (Shape(method.shape).streams_results and method.result.is_raw_bytes):
            stream = "a stream of " if Shape(method.shape).streams_results else ""
            gives = f"{stream}{show(method.result)}"
            raise InvalidInput(f"{method.full_name}: --output saves a stream of bytes, and the method returns {gives}")
        if self.target is not None and not self.target.parent.is_dir():
            raise InvalidInput(f"--output {self.target}: there is no folder {self.target.parent}")

    @contextmanager
    def shown(self, *, prints_results: bool) -> Iterator[ProgressOf]:
        """Show the progress of the files on a terminal, unless results are printed there meanwhile.

        Yields:
            a function that adds a bar for a file; see ``ProgressOf``.
        """
        if self.source is None and self.target is None:
            yield lambda *_, **__: None
            return
        from rich.console import Console  # noqa: PLC0415 - takes a tenth of a second, which other calls need not spend
        from rich.progress import BarColumn, DownloadColumn, Progress, TextColumn, TransferSpeedColumn  # noqa: PLC0415

        console = Console(stderr=True)
        columns = TextColumn("{task.description}", markup=False), BarColumn(), DownloadColumn(), TransferSpeedColumn()
        is_hidden = prints_results or not console.is_terminal
        with Progress(*columns, console=console, transient=True, disable=is_hidden) as bars:

            def add(path: Path, size: int | None = None, *, start: int = 0) -> Callable[[int], None]:
                task = bars.add_task(printable(path.name), total=size, completed=start)
                return lambda position: bars.update(task, completed=position)

            yield add
