"""Files as streams of bytes: :func:`read_file` sends a file in blocks, and :func:`save_file` saves one that arrives.

For example, the caller runs ``await stub.upload(read_file("model.bin"))``, and the handler runs
``await save_file("model.bin", blocks)``. The blocks go to ``model.bin.part``, which is renamed when the stream ends.

A transfer can take long. Meanwhile the source may change, the sender may die, and a second transfer may want to write
the same file. The rules make sure that none of this leaves a wrong file behind.

The rules of this file:

* Disk I/O runs in threads, one block at a time. So no thread waits for the network, and the memory in use does not
  depend on the size of the file.
* While a file is being saved, it is a *partial file* with the suffix ``.part``, so that nobody mistakes it for the
  complete file. The partial file is kept after an error, so that the transfer can be resumed.
* A stream ends without an error only if all of its blocks come from the same version of the file.
* Only one transfer at a time writes a partial file, and it locks the file. But if a transfer receives no more blocks, a
  new transfer of the same file may take over.
* Only regular files are replaced, and they keep their permissions. Symbolic links are followed. Pipes and devices are
  written directly.
* Another user who can write to the same directory could plant a link or a file there, to redirect or to read the data.
  So a link of another user is only followed to a file that this other user owns. And in a shared directory like /tmp,
  no data is written to the files and pipes of other users.
"""

from __future__ import annotations

import errno
import hashlib
import io
import os
import stat
import sys
import time
import zlib
from collections.abc import AsyncIterable, AsyncIterator, Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import IO, cast

import trio

from ._util.blocks import StreamClosed
from ._util.concurrency.threads import run_in_thread
from ._util.system import file_system
from .errors import Aborted, DataLoss, FailedPrecondition, InvalidArgument, OutOfRange, ResourceExhausted

__all__ = ["BLOCK_BYTES", "FileBlocks", "blocks_of", "opened_file", "partial_size", "read_file", "save_file"]

BLOCK_BYTES = 1023 << 10
"""The size of the blocks in which files are sent and written; a block fits into a message of 1 MiB.

With 256 KiB, a transfer takes 1.3 to 1.6 times as long, because each block costs a thread switch."""
_FULL = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)
"""The errors which mean that there is no room for the file."""
_TIMESTAMP_RESOLUTION = 2.0
"""Seconds within which two changes of a file may get the same timestamp; FAT has the coarsest."""
_STALLED_AFTER = 3.0
"""Seconds without a block after which a transfer is *stalled*, so that another transfer may take over its file."""
_HANDOVER_TIMEOUT = 5.0
"""Seconds that a stalled transfer has to close its file."""

Progress = Callable[[int], object]
"""Called in the Trio task of the transfer, with the position in the file."""


# --- reading


def opened_file(value: object) -> IO[bytes] | None:
    """Return the value if it is an open binary file, or the file inside a wrapper such as Trio's; otherwise None."""
    file = getattr(value, "wrapped", value)
    return cast("IO[bytes]", file) if hasattr(file, "readinto") and hasattr(file, "read") else None


def blocks_of(file: IO[bytes]) -> Iterator[bytes]:
    """Read an open file in blocks from its current position. To be used in a thread.

    Raises:
        DataLoss: the file has changed meanwhile; raised after the last block.
    """
    raw = getattr(file, "raw", file)
    if not isinstance(raw, io.FileIO):  # an archive, or something else that only looks like a file
        while block := file.read(BLOCK_BYTES):
            yield block
    elif stat.S_ISREG(os.fstat(raw.fileno()).st_mode):
        yield from _blocks_of_one_version(file, raw)
    else:
        yield from _blocks_of_pipe(file)


def _blocks_of_one_version(file: IO[bytes], raw: io.FileIO) -> Iterator[bytes]:
    """Yield the blocks of a regular file, and then raise ``DataLoss`` if they may come from different versions.

    If the file may have changed, the range that was sent is read again and compared by checksum. So it is not an error
    if a file was only touched, or if a log has grown.
    """
    before = os.fstat(raw.fileno())
    # If the file has just been changed, another change could get the same timestamp, and go unnoticed.
    is_recent = time.time() - max(before.st_mtime, before.st_ctime) < _TIMESTAMP_RESOLUTION
    start = file.tell()
    checksum = 0
    while block := file.read(BLOCK_BYTES):
        checksum = zlib.crc32(block, checksum)
        yield block
    end = file.tell()

    after = os.fstat(raw.fileno())
    name = os.path.basename(str(file.name))  # noqa: PTH119 - it may also be a number
    # A truncation shows in one of two ways: the reading has ended early (`end`), or the file is smaller now.
    size = min(end, after.st_size)
    if size < before.st_size:
        raise DataLoss(f"{name}: became shorter while it was sent: {size} bytes instead of {before.st_size}")
    if not before.st_size and not after.st_size:
        return  # The files in /proc have the size 0, and a different content each time they are read.
    may_have_changed = is_recent or _version(after) != _version(before)
    if may_have_changed and _checksum(raw, start, end) != checksum:
        raise DataLoss(f"{name}: was changed while it was sent")


def _version(status: os.stat_result) -> tuple[int, int, int]:
    return status.st_size, status.st_mtime_ns, status.st_ctime_ns


def _checksum(raw: io.FileIO, start: int, end: int) -> int:
    """Read a range of a file again, and return its CRC-32."""
    position = raw.tell()
    checksum = 0
    try:
        for block in _read_range(raw, start, end):
            checksum = zlib.crc32(block, checksum)
    finally:
        raw.seek(position)  # The buffered file around `raw` expects this position.
    return checksum


def _read_range(raw: io.FileIO, start: int, end: int) -> Iterator[bytes]:
    raw.seek(start)
    while block := raw.read(min(BLOCK_BYTES, end - raw.tell())):
        trio.from_thread.check_cancelled()
        yield block


def _blocks_of_pipe(file: IO[bytes]) -> Iterator[bytes]:
    """Yield the data of a pipe or a device: in full blocks if the file is buffered, and otherwise as it arrives."""
    read = getattr(file, "read1", file.read)  # `read1` returns what is available, instead of waiting for more.
    is_unbuffered = isinstance(file, io.FileIO)
    block = bytearray()
    while True:
        file_system.wait_until_ready(file.fileno())
        piece = read(BLOCK_BYTES - len(block))
        if not piece:
            break
        block += piece
        if len(block) == BLOCK_BYTES or is_unbuffered:
            yield bytes(block)
            block.clear()
    if block:
        yield bytes(block)


class FileBlocks(AsyncIterator[bytes]):
    """The blocks of a file, as an async iterator.

    Args:
        blocks: yields the blocks, in a thread.
        start: the position of the first block.
        progress: called with the position after each block that was taken.
        owned: a file to close at the end. A file that the application has opened usually stays open. The exception is
            a file that a handler has returned, because nobody else could close that.
    """

    def __init__(
        self, blocks: Iterator[bytes], start: int = 0, progress: Progress | None = None, owned: IO[bytes] | None = None
    ) -> None:
        self._blocks = blocks
        self._position = start
        self._progress = progress
        self._owned = owned
        self._is_begun = False
        """Whether a block has been requested before."""
        self._is_closed = False

    async def __anext__(self) -> bytes:
        """Read the next block. A checkpoint."""
        if self._is_closed:  # StopAsyncIteration would be mistaken for the end of the file.
            raise trio.ClosedResourceError("this stream has been used; call rpcnet.read_file again")
        # A request for the next block shows that the reader has dealt with the previous block.
        if self._progress is not None and self._is_begun:
            self._progress(self._position)
        self._is_begun = True
        block: bytes = await run_in_thread(self._read)
        if not block:
            raise StopAsyncIteration
        self._position += len(block)
        return block

    async def aclose(self) -> None:
        """Close the file, if it belongs to this object. A checkpoint."""
        await run_in_thread(self._close)

    def _read(self) -> bytes:
        try:
            return next(self._blocks, b"")
        except BaseException:
            self._is_closed = True  # A generator that has raised would look like the end of the file from now on.
            raise

    def _close(self) -> None:
        self._is_closed = True
        close = getattr(self._blocks, "close", None)
        if close is not None:
            close()
        if self._owned is not None:
            self._owned.close()


def read_file(
    path: str | os.PathLike[str], *, start: int = 0, progress: Progress | None = None
) -> AsyncIterator[bytes]:
    """Read a file as a stream of bytes, to pass it to a call or return it from a handler.

    If the file is overwritten or truncated while it is sent, the stream ends with :class:`DataLoss`. A file that has
    only grown, such as a log, is sent up to its end. To tell these cases apart, the sender reads the file a second time
    if it has changed during the transfer, or in the two seconds before.

    Blocks have just under 1 MiB. If you lower ``max_message_bytes`` below that, send your own blocks from a generator.
    To send a file by lines, pass ``(line for line in file)``.

    Args:
        path: the file; it is opened when the first block is needed.
        start: the position to start from, to resume a transfer.
        progress: called with the position after each block that was sent.

    Raises:
        InvalidArgument: ``start`` is negative.
    """
    if start < 0:
        raise InvalidArgument(f"start = {start}: must be at least 0")
    return FileBlocks(_read_from(Path(path), start), start, progress)


def _read_from(path: Path, start: int) -> Iterator[bytes]:
    with file_system.open_for_reading(path) as file:
        status = os.fstat(file.fileno())
        if stat.S_ISREG(status.st_mode) and start > status.st_size:
            raise OutOfRange(f"{path.name}: has {status.st_size} bytes, and is to be sent from {start}")
        if start:
            file.seek(start)
        yield from blocks_of(file)


# --- writing


def partial_size(path: str | os.PathLike[str]) -> int:
    """Return how many bytes of an incomplete :func:`save_file` exist: the position to resume from."""
    status = file_system.status_or_none(partial_path(path))
    return 0 if status is None else status.st_size


def partial_path(path: str | os.PathLike[str]) -> Path:
    """Return where :func:`save_file` keeps a file while it is incomplete."""
    return _partial(_followed(path))


def _followed(path: str | os.PathLike[str]) -> Path:
    """Return the path with all symbolic links resolved."""
    return Path(os.path.realpath(path))  # unlike Path.resolve, this leaves circular links for the system to report


def _partial(path: Path) -> Path:
    return path.with_name(f"{path.name}.part")


async def save_file(
    path: str | os.PathLike[str],
    blocks: AsyncIterable[bytes],
    *,
    start: int = 0,
    sha256: str | None = None,
    progress: Progress | None = None,
) -> None:
    """Save a stream of bytes as a file. A checkpoint.

    The data is written to ``path`` with ``.part`` appended, and gets its name when it is complete. After an error or a
    cancellation, the partial file remains, unless it is empty or the error is :class:`DataLoss`.

    A replaced file also keeps its owner and group if the current user may set them. On Windows, the new file gets the
    permissions of the directory. Other hard links keep the old content. A pipe or a device has no partial file, so
    ``start`` must be 0, and a wrong hash is only reported after the data has been written.

    A symbolic link at the path is only followed if it belongs to the current user, to root, or to the owner of its
    target. Links among the parent directories of the path are always followed. In a directory with the sticky bit, such
    as ``/tmp``, ``save_file`` does not write to a pipe or a partial file of another user. If the file to replace is in
    such a directory and belongs to another user, the new file gets the mode 0600.

    Args:
        path: the file; an existing one is replaced at the end, and keeps its permissions. A symbolic link is followed.
            A pipe or a device is written directly.
        blocks: the stream, such as the results of a call or the requests of a handler.
        start: the position of the stream in the file, to resume a transfer; see :func:`partial_size`.
        sha256: the expected SHA-256 of the whole file, in hex.
        progress: called with the position after each block that was written.

    Raises:
        InvalidArgument: ``start`` or ``sha256`` is invalid.
        OutOfRange: the partial file is shorter than ``start``.
        Aborted: another transfer is saving the file, or has taken over because no block has arrived for 3 seconds.
        FailedPrecondition: something other than a regular file has the name of the partial file, or another user has
            put a link, a pipe or a partial file in the way.
        DataLoss: the SHA-256 is wrong, or the source has changed. The partial file is deleted.
        ResourceExhausted: the disk is full.
        OSError: the file cannot be written for another reason.
    """
    if start < 0:
        raise InvalidArgument(f"start = {start}: must be at least 0")
    if sha256 is not None and (len(sha256) != 64 or not set(sha256.lower()) <= set("0123456789abcdef")):
        raise InvalidArgument(f"sha256 = {sha256!r:.80}: must be 64 hex digits")
    output = await run_in_thread(_output_for, Path(path), start, None if sha256 is None else sha256.lower())
    await _Transfer(output, progress).run(blocks)


class _Transfer:
    """Writes a stream to an output. If the stream stalls, another transfer of the same file may take over.

    The sender of a stalled stream is probably dead, and waiting for its connection to fail would take much longer. The
    upload protocol tus lets a new transfer take over too.
    """

    def __init__(self, output: _Output, progress: Progress | None) -> None:
        self._output = output
        self._progress = progress
        self._stalled_after = _STALLED_AFTER
        """Seconds of waiting after which this transfer counts as stalled; see ``_take_over``."""
        self._waiting_since: float | None = None
        """Since when the transfer has been waiting for its next block; None while it does something else."""
        self._scope = trio.CancelScope()
        """Cancelled by the transfer that takes over."""
        self._ended = trio.Event()
        """Set when the output has been closed, so that another transfer can open it."""

    async def run(self, blocks: AsyncIterable[bytes]) -> None:
        """Save all blocks, and close the output however that ends."""
        output = self._output
        transfers = _transfers_of_run()
        await self._take_over(transfers.get(output.path))
        try:
            # Register this transfer, unless another has the file. Within one Trio run, this works without file locks.
            if isinstance(output, _PartialFile) and transfers.setdefault(output.path, self) is not self:
                raise _busy(output.name)
            await run_in_thread(output.open)
            with self._scope:
                await self._write_all(blocks)
            if self._scope.cancel_called:
                raise Aborted(f"{output.name}: no data arrived, and another transfer has taken over")
            await run_in_thread(output.finish)
        except StreamClosed:
            raise Aborted(f"{output.name}: the stream was closed before its end; save it inside its block") from None
        except DataLoss:
            output.is_damaged = True  # `close` then deletes the partial file.
            raise
        except OSError as error:
            if error.errno in _FULL:  # Unlike other errors of the system, a full disk may be revealed to a caller.
                raise ResourceExhausted(f"{output.name}: {os.strerror(error.errno)}") from error
            raise
        finally:
            try:
                with trio.CancelScope(shield=True):
                    await run_in_thread(output.close)
            finally:  # If the task was ended by force, the thread may not have run. Closing twice does no harm.
                output.close()
                if transfers.get(output.path) is self:
                    del transfers[output.path]
                self._ended.set()

    async def _take_over(self, previous: _Transfer | None) -> None:
        """End the previous transfer of the same file, if there is one and it has stalled."""
        if previous is not None and previous.is_stalled:
            # Until its first write, this transfer may stall for twice as long as the previous one. Otherwise two slow
            # senders could take over from each other forever.
            self._stalled_after = 2 * previous._stalled_after  # noqa: SLF001 - of the same class
            await previous.give_way()

    @property
    def is_stalled(self) -> bool:
        return self._waiting_since is not None and trio.current_time() - self._waiting_since >= self._stalled_after

    async def give_way(self) -> None:
        """Cancel this transfer, and wait a limited time until it has closed its file."""
        self._scope.cancel()
        with trio.move_on_after(_HANDOVER_TIMEOUT):
            await self._ended.wait()

    async def _write_all(self, blocks: AsyncIterable[bytes]) -> None:
        waiting: list[bytes] = []  # Small blocks are collected, because each write costs a thread switch.
        size = 0
        self._waiting_since = trio.current_time()
        async for block in blocks:
            # Anything but bytes is copied, because its producer may reuse the buffer.
            waiting.append(block if type(block) is bytes else bytes(memoryview(block)))
            size += len(waiting[-1])
            if size >= BLOCK_BYTES:
                await self._write(waiting)
                waiting = []
                size = 0
            self._waiting_since = trio.current_time()
        if waiting:
            await self._write(waiting)
        self._waiting_since = None

    async def _write(self, blocks: list[bytes]) -> None:
        self._waiting_since = None
        self._stalled_after = _STALLED_AFTER
        await run_in_thread(self._output.write, blocks)
        if self._progress is not None:
            self._progress(self._output.size)


_transfers: trio.lowlevel.RunVar[dict[Path, _Transfer]] = trio.lowlevel.RunVar("rpcnet files being saved")


def _transfers_of_run() -> dict[Path, _Transfer]:
    """Return the transfers that are saving regular files in this Trio run, by path."""
    try:
        return _transfers.get()
    except LookupError:
        _transfers.set({})
        return _transfers.get()


def _busy(name: str) -> Aborted:
    return Aborted(f"{name}: is already being saved; if that transfer has died, retry in a few seconds")


def _output_for(path: Path, start: int, sha256: str | None) -> _Output:
    """Decide how to write to a path: through a partial file, or directly."""
    target = _followed(path)
    status = file_system.status_or_none(path)
    # The path is resolved a second time, in case a link was replaced during the check.
    if file_system.is_foreign_link(path, target) or _followed(path) != target:
        raise FailedPrecondition(f"{path.name}: is a link of another user to a file that is not theirs; remove it")
    if status is None:
        return _PartialFile(target, path.name, start, sha256)
    # A regular file can only be replaced if it has a name. /dev/stdout, for example, may lead to a deleted file.
    if stat.S_ISREG(status.st_mode) and (status.st_nlink or target.exists()):
        return _PartialFile(target, path.name, start, sha256)
    # Anything else is written directly.
    return _Output(path, path.name, start, sha256, status)


class _Output:
    """A destination that is written directly: a pipe, a device, or a file without a name.

    A transfer calls ``open``, ``write`` and ``finish`` in this order, and ``close`` in any case. These methods block,
    so they run in threads.
    """

    def __init__(
        self, path: Path, name: str, start: int, sha256: str | None, expected: os.stat_result | None = None
    ) -> None:
        self.path = path
        self.name = name
        """The name for errors, which remote callers see."""
        self.size = start
        """The position in the file."""
        self.is_damaged = False
        """Whether the data must not be used to resume."""
        self._sha256 = sha256
        self._expected = expected
        """What ``stat`` said about the path when this output was chosen. The opened file must be the same file."""
        self._hash = hashlib.sha256()
        self._file: io.FileIO | None = None

    def open(self) -> None:
        if self.size:  # At this point, `size` is the position at which the stream starts. This output cannot resume.
            raise OutOfRange(f"{self.name}: is not a regular file, and the stream starts at {self.size}")
        expected = cast("os.stat_result", self._expected)
        self._check_owner(self.path, expected)
        self._file = file_system.open_for_writing(self.path)
        if sys.platform != "win32" and not os.path.samestat(expected, os.fstat(self._file.fileno())):
            raise FailedPrecondition(f"{self.name}: was replaced while it was opened")
        if stat.S_ISREG(expected.st_mode):  # This is a file without a name.
            self._file.truncate(0)

    def _check_owner(self, path: Path, status: os.stat_result) -> None:
        """Refuse a file that another user has put into a shared directory like /tmp."""
        if file_system.is_planted(path, status):
            raise FailedPrecondition(f"{self.name}: {path.name} belongs to another user of this shared folder")

    def write(self, blocks: list[bytes]) -> None:
        data = b"".join(blocks)
        file_system.write_all(cast("io.FileIO", self._file), data)
        self.size += len(data)
        if self._sha256 is not None:
            self._hash.update(data)

    def finish(self) -> None:
        """Check the data after the last block."""
        actual = self._hash.hexdigest()
        if self._sha256 is not None and self._sha256 != actual:
            raise DataLoss(f"{self.name}: the SHA-256 is {actual} instead of {self._sha256}")

    def close(self) -> None:
        if self._file is not None:
            self._file.close()


class _PartialFile(_Output):
    """A regular file that is being written, under another name until it is complete."""

    def open(self) -> None:
        """Open the partial file, and cut it to ``size``, the position at which the stream starts."""
        self._file = file = self._open_locked()
        saved_bytes = os.fstat(file.fileno()).st_size
        if saved_bytes < self.size:
            raise OutOfRange(f"{self.name}: {saved_bytes} bytes were saved, and the stream starts at {self.size}")
        file_system.copy_permissions(self.path, file, also=0o600)  # The owner has to open it again to resume.
        file.truncate(self.size)
        if self._sha256 is not None:  # The expected hash also covers the data that an earlier transfer has saved.
            for block in _read_range(file, 0, self.size):
                self._hash.update(block)

    def _open_locked(self) -> io.FileIO:
        """Open or create the partial file, and lock it."""
        partial = _partial(self.path)
        status = file_system.status_or_none(partial, follow_symlinks=False)
        if status is not None and (not stat.S_ISREG(status.st_mode) or status.st_nlink > 1):
            raise FailedPrecondition(f"{self.name}: {partial.name} is a link or not a regular file; remove it")
        # A file that replaces another starts private, until it gets the permissions of the file that it replaces.
        file = file_system.open_without_following(partial, 0o600 if self.path.exists() else 0o666)
        try:
            self._check_owner(partial, os.fstat(file.fileno()))
        except BaseException:
            file.close()
            raise
        # Between opening and locking, another transfer may have finished and renamed the file.
        if not file_system.try_lock(file) or not file_system.has_name(file, partial):
            file.close()
            raise _busy(self.name)
        return file

    def finish(self) -> None:
        """Check the data, write it to the disk, and give the file its final name."""
        file = cast("io.FileIO", self._file)
        partial = _partial(self.path)
        super().finish()
        os.fsync(file.fileno())
        if not file_system.has_name(file, partial) or os.fstat(file.fileno()).st_size != self.size:
            raise DataLoss(f"{self.name}: {partial.name} was changed by something else while it was written")
        file_system.copy_permissions(self.path, file)  # This time without the owner's extra permissions from `open`.
        self._before_renaming(file)
        partial.replace(self.path)
        file_system.unlock_and_close(file)
        file_system.sync_folder(self.path.parent)

    def close(self) -> None:
        """Close the partial file of a transfer that has not finished. Delete the file if it is damaged or empty."""
        file = self._file
        partial = _partial(self.path)
        if file is None or file.closed:
            return
        with suppress(OSError):  # The transfer has already failed, and that first error is more informative.
            try:
                is_useless = self.is_damaged or not os.fstat(file.fileno()).st_size
                if is_useless and file_system.has_name(file, partial):
                    self._before_renaming(file)
                    partial.unlink()
            finally:
                file_system.unlock_and_close(file)

    def _before_renaming(self, file: io.FileIO) -> None:
        """Close the file on Windows, which cannot rename or delete an open one. Elsewhere, it stays locked."""
        if sys.platform == "win32":
            file.close()
