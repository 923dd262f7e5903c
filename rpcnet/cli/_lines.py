"""Standard input and output of commands: lines of text or JSON.

The rules of this file:

* Threads read and write directly on the file descriptors, and are abandoned when the command is cancelled: no lock of
  Python's own streams can keep the process from ending.
* A slow reader slows down a command that ends on its own, and through it the stream from the node. If the reader has
  gone, the command ends: on Linux even if there is nothing to print, elsewhere with the next line.
* A serving command writes to a queue: no reader, slow or gone, affects its node.
* Control characters in a node's data never reach a terminal.
"""

from __future__ import annotations

import errno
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
from rpcnet._util.text import LineDecoder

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
    """A queue of lines for a descriptor.

    Args:
        as_json: print a JSON object per line instead of text.
        descriptor: the file descriptor; standard output by default.
    """

    def __init__(self, *, as_json: bool, descriptor: int = 1) -> None:
        self._as_json = as_json
        self._descriptor = descriptor
        self._send, self._receive = trio.open_memory_channel[tuple[bytes, bool]](math.inf)
        self._room = trio.Semaphore(_WAITING)
        self._written = trio.Event()

    def say(self, text: str, data: Mapping[str, Any]) -> None:
        """Queue a line without waiting; for the few messages about the process itself."""
        self._send.send_nowait((self._line(text, data), False))

    async def tell(self, text: str, data: Mapping[str, Any]) -> None:
        """Queue a line when there is room for it. A checkpoint; if cancelled, nothing is queued."""
        await self._room.acquire()
        self._send.send_nowait((self._line(text, data), True))

    def _line(self, text: str, data: Mapping[str, Any]) -> bytes:
        line = json.dumps(data) if self._as_json else one_line(text)
        return line.encode("utf-8", "backslashreplace") + b"\n"

    async def run(self) -> None:
        """Write until cancelled, or until everything queued before :meth:`finish` is written."""
        is_heard = True
        async for line, took_room in self._receive:
            if is_heard:
                try:
                    await trio.to_thread.run_sync(write_all, self._descriptor, line, abandon_on_cancel=True)
                except OSError:
                    is_heard = False
            if took_room:
                self._room.release()
        self._written.set()

    async def finish(self) -> None:
        """Accept no more lines, and wait for a limited time until the others are written. A checkpoint."""
        self._send.close()
        with trio.move_on_after(_FLUSH_SECONDS):
            await self._written.wait()


def write_all(descriptor: int, line: bytes) -> None:
    """Write all of it; blocks, also if the descriptor is non-blocking."""
    while line:
        try:
            line = line[_write(descriptor, line) :]
        except BlockingIOError:  # the parent process may have made the descriptor non-blocking
            select.select([], [descriptor], [])


if sys.platform == "win32":

    def _write(descriptor: int, data: bytes) -> int:
        """Write through a raw file, which converts UTF-8 for a console; ``os.write`` would use its code page."""
        try:
            with open(descriptor, "wb", buffering=0, closefd=False) as file:
                return file.write(data)
        except OSError as error:
            if error.errno == errno.EINVAL:  # how Windows reports a pipe without a reader
                raise BrokenPipeError(errno.EPIPE, os.strerror(errno.EPIPE)) from error
            raise

else:
    _write = os.write

_CHUNK = 65536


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
    """Wait until the reader of a pipe has gone, as after ``| head``; never returns for other files or systems."""
    if sys.platform != "linux" or not stat.S_ISFIFO(os.fstat(output).st_mode):
        await trio.sleep_forever()
    await trio.lowlevel.wait_readable(output)  # the writing end becomes readable when the reader has gone


class InputLines:
    """An async iterator over the lines of standard input, as text."""

    def __init__(self) -> None:
        self._decoder = LineDecoder()
        self._lines: Iterator[str] = iter(())
        self._has_ended = False

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> str:
        """Return the next line. A checkpoint if it has to wait.

        Raises:
            ValueError: the line is not valid text.
        """
        while (line := next(self._lines, None)) is None:
            if self._has_ended:
                raise StopAsyncIteration
            block = await trio.to_thread.run_sync(_read, abandon_on_cancel=True)
            self._lines = self._decoder.feed(block)
            self._has_ended = not block
        return line


async def input_blocks() -> AsyncGenerator[bytes, None]:
    """Yield standard input in blocks, as it arrives."""
    while block := await trio.to_thread.run_sync(_read, abandon_on_cancel=True):
        yield block


async def read_input() -> bytes:
    """Return all of standard input. A checkpoint."""
    async with aclosing(input_blocks()) as blocks:
        return b"".join([block async for block in blocks])


def _read() -> bytes:
    while True:
        try:
            return os.read(0, _CHUNK)
        except BlockingIOError:  # the parent process may have made the descriptor non-blocking
            select.select([0], [], [])
