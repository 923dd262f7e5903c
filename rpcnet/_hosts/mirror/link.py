"""The mirror's connection between a thread of the *script*, the user's program, and a thread on another machine.

The threads exchange *records*, which are byte strings. Several records, each after its length, are packed into one
*frame* of the *tunnel*: the standard streams of the command, such as ssh, that connects the two machines.

The reader of the tunnel must never wait, because the tunnel also carries calls and heartbeats. So there is flow
control: a writer may only be ``_WINDOW`` frames ahead of the reading thread, which acknowledges each frame with an
empty frame. There are three kinds of frames:

* An empty frame is an acknowledgement. It gives the writer *credit* for one more frame.
* A frame that begins with ``_LAST_WORDS`` has a final text, and closes the link. It needs no credit. A host that ends
  uses it to name a file that the script has not fetched.
* Any other frame has records.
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
"""How many frames may be unacknowledged. With records of full size, this is twice the window of OpenSSH."""
_LENGTH = struct.Struct("!I")
_LAST_WORDS = b"\xff" * _LENGTH.size
"""Begins the frame of :meth:`Link.write_last_words`. No record has this length."""


class LinkClosed(Exception):
    """The other side is gone."""


class Link:
    """One end of a link. Any thread may deliver and close, but only one thread at a time may read or write."""

    def __init__(self, send: Callable[[bytes], object]) -> None:
        self._send = send
        self._changed = threading.Condition()
        self._frames: deque[bytes] = deque()
        """The frames that have arrived, and have not been read."""
        self._credit = _WINDOW
        """How many more frames may be sent before an acknowledgement."""
        self._frame = memoryview(b"")
        """The frame that is being read."""
        self._at = 0
        """The offset of the next record in ``_frame``."""
        self._unsent: list[bytes] = []
        """The lengths and records that will form the next frame."""
        self._unsent_bytes = 0
        self._last_words = b""
        self.is_closed = False

    def deliver(self, frame: bytes) -> None:
        """Take a frame from the tunnel, without waiting."""
        with self._changed:
            if not frame:
                self._credit += 1
            elif frame.startswith(_LAST_WORDS):
                self._last_words = frame.removeprefix(_LAST_WORDS)
                self.is_closed = True
            elif len(self._frames) < _WINDOW:
                self._frames.append(frame)
            else:
                self.is_closed = True  # The other side has ignored the window.
            self._changed.notify()

    def close(self) -> None:
        with self._changed:
            self.is_closed = True
            self._changed.notify()

    def write(self, record: bytes) -> None:
        """Buffer a record, and send the buffer if it is full."""
        self._unsent += _LENGTH.pack(len(record)), record
        self._unsent_bytes += _LENGTH.size + len(record)
        if self._unsent_bytes >= _FRAME_BYTES:
            self.flush()

    def flush(self) -> None:
        """Send the buffered records as one frame. This blocks until there is credit."""
        if self._unsent:
            with self._changed:
                self._wait_for(lambda: self._credit)
                self._credit -= 1
            self._send(b"".join(self._unsent))
            self._unsent = []
            self._unsent_bytes = 0

    def read(self) -> memoryview:
        """Return the next record. This blocks until it has arrived."""
        if self._at == len(self._frame):
            with self._changed:
                self._wait_for(lambda: self._frames)
                self._frame = memoryview(self._frames.popleft())
                self._at = 0
            self._send(b"")  # the acknowledgement
        start = self._at + _LENGTH.size
        self._at = start + _LENGTH.unpack_from(self._frame, self._at)[0]
        return self._frame[start : self._at]

    def write_value(self, value: object) -> None:
        """Send a value as JSON of any length, followed by an empty record."""
        data = json.dumps(value).encode()
        for at in range(0, len(data), RECORD_BYTES):
            self.write(data[at : at + RECORD_BYTES])
        self.write(b"")
        self.flush()

    def read_value(self) -> Any:
        """Return a value that the other end has sent with :meth:`write_value`."""
        return json.loads(b"".join(iter(self.read, b"")))

    def write_last_words(self, text: str) -> None:
        """Send a short final text, even if this end is closed already. The text closes the other end."""
        self._send(_LAST_WORDS + text.encode(errors="replace"))

    def take_last_words(self) -> str:
        """Return and forget the text that the other end has sent with :meth:`write_last_words`; empty if none."""
        words = self._last_words
        self._last_words = b""
        return words.decode(errors="replace")

    def _wait_for(self, condition: Callable[[], object]) -> None:
        self._changed.wait_for(lambda: self.is_closed or condition())
        if self.is_closed:
            raise LinkClosed
