"""Shows the output of a host on the script's own streams.

Text for a reader gets the host's name before each line, and loses its control sequences. But if standard output goes to
a file or a pipe, it is data, such as the rows of a table. Its bytes then stay as the tasks have written them.
"""

from __future__ import annotations

import codecs
import contextlib
import re
import sys
from typing import BinaryIO, Literal

_MAX_LINE_CHARS = 1 << 16
_MAX_DATA_LINE_BYTES = 16 << 20
"""A longer line of data is written in parts, between which the lines of other hosts can appear."""
_LINE = re.compile(r"[^\r\n]*(?:\r?\n|\r(?=.))", re.DOTALL)
"""Matches a line with its end, which may also be the lone carriage return of a progress bar."""
_CONTROL = re.compile(
    r"(\x1b\[[0-9;:]*m)"  # a colour, which is kept
    r"|\x1b\[[0-?]*[ -/]*[@-~]|\x1b\][^\x00-\x1f]*(?:\x07|\x1b\\)"  # other sequences of ECMA-48, with their text
    r"|[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f]"
)
"""Terminal control sequences. With them, a host could overwrite lines, set the clipboard, or make the terminal type."""


class Output:
    """One stream of one host. Only whole lines are written, so that the lines of several hosts do not mix."""

    def __init__(self, name: str, stream: Literal["stdout", "stderr"]) -> None:
        self._prefix = f"[{name}] "
        self._stream = stream
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")
        self._rest = ""
        """The beginning of a line whose end has not arrived."""
        self._data = bytearray()
        """The same for a line that goes to a file or a pipe."""

    def write(self, data: bytes) -> None:
        """Take bytes of the host's output, and show the lines that they complete."""
        if self._file() is not None:
            self._write_data(data)
            return
        text = self._rest + self._decoder.decode(data)
        # A progress bar ends its lines with \r. But a \r at the very end may be the first half of \r\n.
        end = max(text.rfind("\n"), text.rfind("\r", 0, -1)) + 1
        self._rest = text[end:]
        self._show(_LINE.findall(text[:end] + "."))  # `_LINE` needs a character after a \r. The dot is not shown.
        if len(self._rest) > _MAX_LINE_CHARS:
            self.flush()

    def flush(self) -> None:
        """Write an incomplete line."""
        self._pass_on(len(self._data))
        rest = self._rest
        self._rest = ""
        self._show([f"{rest}\n"] if rest else [])

    def _file(self) -> BinaryIO | None:
        """Return the script's standard output if this stream goes there, and that is a file or a pipe."""
        with contextlib.suppress(AttributeError, ValueError):  # A notebook's stream has no `buffer`.
            if self._stream == "stdout" and not sys.stdout.isatty():
                return sys.stdout.buffer
        return None

    def _write_data(self, data: bytes) -> None:
        self._data += data
        incomplete = len(data.rpartition(b"\n")[2])
        if len(self._data) > _MAX_DATA_LINE_BYTES:
            self._pass_on(len(self._data))
        elif incomplete < len(data):
            self._pass_on(len(self._data) - incomplete)

    def _pass_on(self, size: int) -> None:
        """Write the first bytes of the waiting data unchanged."""
        data = bytes(self._data[:size])
        del self._data[:size]
        if not data:
            return
        file = self._file()
        if file is None:  # The script has replaced `sys.stdout` in the middle of a line.
            self._show([data.decode(errors="replace")])
            return
        with contextlib.suppress(OSError, ValueError):  # it is closed, which must not end the jobs
            sys.stdout.flush()  # What the script has printed comes first.
            file.write(data)
            file.flush()

    def _show(self, lines: list[str]) -> None:
        stream = getattr(sys, self._stream)
        if lines and stream is not None:
            text = _CONTROL.sub(r"\1", "".join(self._prefix + line for line in lines))
            encoding = getattr(stream, "encoding", "") or "utf-8"
            with contextlib.suppress(OSError, ValueError):  # it is closed, which must not end the jobs
                stream.write(text.encode(encoding, "replace").decode(encoding))
                stream.flush()
