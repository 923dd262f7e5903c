"""A stream of records between a thread of the script and one of a keeper, inside the frames of their tunnel.

The reader of a tunnel must never wait, because it also carries calls and heartbeats. So a writer may only be
``_WINDOW`` frames ahead of the other thread, which acknowledges each frame with an empty one.
"""

from __future__ import annotations

import json
import struct
import threading
from collections import deque
from collections.abc import Callable
from typing import Any

RECORD_BYTES = 256 << 10
_FRAME_BYTES = RECORD_BYTES
_WINDOW = 16
"""With records of full size, this is twice the window of OpenSSH."""
_LENGTH = struct.Struct("!I")
_LAST_WORDS = b"\xff" * _LENGTH.size
"""No record has this length."""


class LinkClosed(Exception):
    """The other side is gone."""


class Link:
    """One end. Any thread may deliver and close; one at a time reads and writes."""

    def __init__(self, send: Callable[[bytes], object]) -> None:
        self._send = send
        self._changed = threading.Condition()
        self._frames: deque[bytes] = deque()
        self._credit = _WINDOW
        self._frame = memoryview(b"")
        self._at = 0
        self._unsent: list[bytes] = []
        self._unsent_bytes = 0
        self._last_words = b""
        self.is_closed = False

    def deliver(self, frame: bytes) -> None:
        with self._changed:
            if not frame:
                self._credit += 1
            elif frame.startswith(_LAST_WORDS):
                self._last_words = frame.removeprefix(_LAST_WORDS)
                self.is_closed = True
            elif len(self._frames) < _WINDOW:
                self._frames.append(frame)
            else:
                self.is_closed = True
            self._changed.notify()

    def close(self) -> None:
        with self._changed:
            self.is_closed = True
            self._changed.notify()

    def write(self, record: bytes) -> None:
        self._unsent += _LENGTH.pack(len(record)), record
        self._unsent_bytes += _LENGTH.size + len(record)
        if self._unsent_bytes >= _FRAME_BYTES:
            self.flush()

    def flush(self) -> None:
        if self._unsent:
            with self._changed:
                self._wait_for(lambda: self._credit)
                self._credit -= 1
            self._send(b"".join(self._unsent))
            self._unsent = []
            self._unsent_bytes = 0

    def read(self) -> memoryview:
        if self._at == len(self._frame):
            with self._changed:
                self._wait_for(lambda: self._frames)
                self._frame = memoryview(self._frames.popleft())
                self._at = 0
            self._send(b"")
        start = self._at + _LENGTH.size
        self._at = start + _LENGTH.unpack_from(self._frame, self._at)[0]
        return self._frame[start : self._at]

    def write_value(self, value: object) -> None:
        """Send JSON of any length."""
        data = json.dumps(value).encode()
        for at in range(0, len(data), RECORD_BYTES):
            self.write(data[at : at + RECORD_BYTES])
        self.write(b"")
        self.flush()

    def read_value(self) -> Any:
        return json.loads(b"".join(iter(self.read, b"")))

    def write_last_words(self, text: str) -> None:
        """Send a short text although the link is closed. It closes the other end too."""
        self._send(_LAST_WORDS + text.encode(errors="replace"))

    def take_last_words(self) -> str:
        words = self._last_words
        self._last_words = b""
        return words.decode(errors="replace")

    def _wait_for(self, condition: Callable[[], object]) -> None:
        self._changed.wait_for(lambda: self.is_closed or condition())
        if self.is_closed:
            raise LinkClosed
