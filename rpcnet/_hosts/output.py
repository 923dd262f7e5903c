"""Shows the output of a host on the script's own streams, with the host's name before each line."""

from __future__ import annotations

import codecs
import contextlib
import re
import sys
from typing import Literal

_MAX_LINE_CHARS = 1 << 16
_LINE = re.compile(r"[^\r\n]*(?:\r?\n|\r(?=.))", re.DOTALL)


class Output:
    """One stream of one host. Only whole lines are written, so that those of several hosts do not mix."""

    def __init__(self, name: str, stream: Literal["stdout", "stderr"]) -> None:
        self._prefix, self._stream = f"[{name}] ", stream
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")
        self._rest = ""

    def write(self, data: bytes) -> None:
        text = self._rest + self._decoder.decode(data)
        end = max(text.rfind("\n"), text.rfind("\r", 0, -1)) + 1  # a progress bar ends its lines with \r
        self._rest = text[end:]
        self._show(_LINE.findall(text[:end] + "."))
        if len(self._rest) > _MAX_LINE_CHARS:
            self.flush()

    def flush(self) -> None:
        """Write an incomplete line."""
        rest, self._rest = self._rest, ""
        self._show([f"{rest}\n"] if rest else [])

    def _show(self, lines: list[str]) -> None:
        stream = getattr(sys, self._stream)
        if lines and stream is not None:
            text, encoding = "".join(self._prefix + line for line in lines), getattr(stream, "encoding", "") or "utf-8"
            with contextlib.suppress(OSError, ValueError):  # it is closed, which must not end the jobs
                stream.write(text.encode(encoding, "replace").decode(encoding))
                stream.flush()
