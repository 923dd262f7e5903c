"""Standard input and output for commands that run in Trio: lines of text or JSON.

Reading or writing a pipe can block for any time, and ``print`` would then block the event loop. So threads do the I/O.

The rules of this file:

* The threads use the file descriptors directly, and are abandoned when the command is cancelled. An abandoned thread
  that held a lock of ``sys.stdout`` or ``sys.stdin`` could keep the process from ending.
* A command that asks a node uses the ``print_*`` functions, which wait for the reader. So a slow reader slows down the
  command, and through it the stream from the node. If the reader has gone, the command ends: on Linux immediately, and
  on other systems when it prints its next line.
* A command that runs a node uses the queue ``Output``, so that a reader that is slow or gone cannot affect the node.
* Data from a node may contain control characters, which a terminal would interpret. They are always escaped.
"""

from __future__ import annotations

import codecs
import errno
import io
import json
import math
import os
import select
import stat
import sys
from collections.abc import AsyncGenerator, Iterator, Mapping
from contextlib import aclosing
from typing import Any, Self

import attrs
import trio

from rpcnet._builtin.event_forms import plain

from ._outcomes import one_line, printable, to_line

__all__ = [
    "InputLines",
    "Output",
    "data_of",
    "input_blocks",
    "print_json",
    "print_raw",
    "print_text",
    "printable",
    "read_input",
    "to_line",
    "wait_reader_gone",
    "write_all",
    "write_output",
]

_WAITING = 64
"""The maximum number of lines of :meth:`Output.tell` in the queue."""
_FLUSH_SECONDS = 1.0
"""How long to wait for the reader at the end."""


class Output:
    """A queue of lines to print. A task must run :meth:`run`, which writes them.

    Args:
        as_json: print a JSON object per line instead of text.
        descriptor: the file descriptor; standard output by default.
    """

    def __init__(self, *, as_json: bool, descriptor: int = 1) -> None:
        self._as_json = as_json
        self._descriptor = descriptor
        self._send, self._receive = trio.open_memory_channel[tuple[bytes, bool]](math.inf)
        self._room = trio.Semaphore(_WAITING)
        """Limits how many lines from :meth:`tell` are queued. The channel itself has no limit, so that :meth:`say`
        never has to wait. Each item in the channel is a line, and whether the line holds a token of this semaphore.
        """
        self._written = trio.Event()
        """Set when :meth:`run` has written the last line, after :meth:`finish`."""

    def say(self, text: str, data: Mapping[str, Any]) -> None:
        """Queue a line without waiting. This is for the few messages about the process itself.

        Only one of ``text`` and ``data`` is printed, depending on ``as_json``.
        """
        self._send.send_nowait((self._line(text, data), False))

    async def tell(self, text: str, data: Mapping[str, Any]) -> None:
        """Queue a line like :meth:`say`, but wait for room first. A checkpoint; if cancelled, nothing is queued."""
        await self._room.acquire()
        self._send.send_nowait((self._line(text, data), True))

    def _line(self, text: str, data: Mapping[str, Any]) -> bytes:
        line = json.dumps(data) if self._as_json else one_line(text)
        return line.encode("utf-8", "backslashreplace") + b"\n"

    async def run(self) -> None:
        """Write until cancelled, or until everything queued before :meth:`finish` is written."""
        has_reader = True
        async for line, took_room in self._receive:
            if has_reader:
                try:
                    await trio.to_thread.run_sync(write_all, self._descriptor, line, abandon_on_cancel=True)
                except OSError:
                    has_reader = False  # Further lines are discarded.
            if took_room:
                self._room.release()
        self._written.set()

    async def finish(self) -> None:
        """Accept no more lines, and wait for a limited time until the queued lines are written. A checkpoint."""
        self._send.close()
        with trio.move_on_after(_FLUSH_SECONDS):
            await self._written.wait()


def write_all(descriptor: int, line: bytes) -> None:
    """Write all bytes to a descriptor. This blocks, even if the descriptor is non-blocking."""
    while line:
        try:
            n_written = _write(descriptor, line)
            line = line[n_written:]
        except BlockingIOError:  # The parent process may have made the descriptor non-blocking.
            select.select([], [descriptor], [])


if sys.platform == "win32":

    def _write(descriptor: int, data: bytes) -> int:
        """Write through a raw file, which converts UTF-8 for a console; ``os.write`` would use its code page."""
        try:
            with open(descriptor, "wb", buffering=0, closefd=False) as file:
                return file.write(data)
        except OSError as error:
            if error.errno == errno.EINVAL:  # This is how Windows reports a pipe without a reader.
                raise BrokenPipeError(errno.EPIPE, os.strerror(errno.EPIPE)) from error
            raise

else:
    _write = os.write

_CHUNK = 65536
"""How many bytes of standard input are read at a time."""


def data_of(report: attrs.AttrsInstance) -> dict[str, Any]:
    """Return a node's report as JSON data: its fields by name."""
    return attrs.asdict(report, value_serializer=lambda _, __, value: plain(value))


async def print_json(data: Any) -> None:
    """Print data as one line of JSON. A checkpoint; if cancelled, part of the line may have been printed."""
    await print_raw(to_line(data))


async def print_text(text: str) -> None:
    """Print text, with control characters escaped. A checkpoint."""
    await print_raw(printable(text))


async def print_raw(text: str) -> None:
    """Print text unchanged. A checkpoint; if cancelled, part of it may have been printed."""
    await write_output(text.encode("utf-8", "backslashreplace") + b"\n")


async def write_output(data: bytes) -> None:
    """Write data to standard output. A checkpoint; if cancelled, part of it may have been written."""
    await trio.to_thread.run_sync(write_all, 1, data, abandon_on_cancel=True)


async def wait_reader_gone(output: int = 1) -> None:
    """Wait until the reader of a pipe has gone, as after ``| head``. Except for a pipe on Linux, this waits forever."""
    if sys.platform != "linux" or not stat.S_ISFIFO(os.fstat(output).st_mode):
        await trio.sleep_forever()
    # Nothing can be read from the writing end of a pipe. But Linux reports an error on that end when the reader has
    # gone, and Trio wakes a task in `wait_readable` for errors too.
    await trio.lowlevel.wait_readable(output)


class InputLines:
    """An async iterator over the lines of standard input, as text."""

    def __init__(self) -> None:
        self._decoder: io.IncrementalNewlineDecoder | None = None
        self._unfinished: list[str] = []
        """The pieces of the current line."""
        self._lines: Iterator[str] = iter(())
        """The remaining lines of the latest block."""
        self._has_ended = False

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> str:
        """Return the next line. A checkpoint if it has to wait.

        Raises:
            UnicodeDecodeError: this line or one of the next lines is not valid text.
        """
        while (line := next(self._lines, None)) is None:
            if self._has_ended:
                raise StopAsyncIteration
            block = await trio.to_thread.run_sync(_read, abandon_on_cancel=True)
            self._has_ended = not block
            self._lines = iter(self._lines_of(block))
        return line.removeprefix("\ufeff")  # After `cat a b`, the byte-order mark of the second file begins a line.

    def _lines_of(self, block: bytes) -> list[str]:
        """Return the lines that a block completes. An empty block is the end, and completes the last line."""
        if self._decoder is None:
            decoder = codecs.getincrementaldecoder(json.detect_encoding(block))()
            self._decoder = io.IncrementalNewlineDecoder(decoder, translate=True)
        text = self._decoder.decode(block, final=not block)
        self._unfinished.append(text)
        if block and "\n" not in text:
            return []
        lines = "".join(self._unfinished).split("\n")
        if block:
            self._unfinished = [lines.pop()]
        return lines


async def input_blocks() -> AsyncGenerator[bytes]:
    """Yield standard input in blocks, as it arrives."""
    while block := await trio.to_thread.run_sync(_read, abandon_on_cancel=True):
        yield block


async def read_input() -> bytes:
    """Return all of standard input. A checkpoint."""
    async with aclosing(input_blocks()) as blocks:
        return b"".join([block async for block in blocks])


def _read() -> bytes:
    """Read the next block of standard input; empty at its end. This blocks."""
    while True:
        try:
            return os.read(0, _CHUNK)
        except BlockingIOError:  # The parent process may have made the descriptor non-blocking.
            select.select([0], [], [])
