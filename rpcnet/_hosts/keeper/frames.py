"""The messages between a script and the *keeper*, the program that it runs on a host: a kind, a length and the bytes.

The script sends pickles, because it runs its code on the host anyway. The keeper sends only bytes, text and JSON, so
that a host cannot run code in the script.
"""

from __future__ import annotations

import contextlib
import enum
import hashlib
import os
import struct
import sys
from collections.abc import Iterable

_HEADER = struct.Struct("!BI")
READ_BYTES = 256 << 10
_PIPE_BYTES = 1 << 20
HEARTBEAT_INTERVAL = 1.0


class Kind(enum.IntEnum):
    """What a frame contains. No value is a character of text, so that stray output is not taken for a frame."""

    FILES = 0xC0
    """A piece of the transfer of the files in ``mirror=`` (``mirror/link.py``), in either direction."""
    SHARING = 0xC1
    """From the keeper: what it sees of the script's directories, as JSON. To the keeper: which of them are shared."""
    DATAGRAM = 0xF5
    """A QUIC datagram, in either direction."""
    HEARTBEAT = 0xF6
    """A sign of life without content, in either direction."""
    START = 0xF7
    """To the keeper: the pickled settings, with the code."""
    PACKAGES = 0xF8
    """From the keeper: nothing, to ask for rpcnet and pip. To the keeper: the archive of these."""
    DIRECTORY = 0xF9
    """From the keeper: the path of its temporary directory."""
    READY = 0xFA
    """From the keeper: its node takes calls. The versions of its packages and the missing variables, as JSON."""
    FAILED = 0xFB
    """From the keeper: why it ends."""
    NOTICE = 0xFC
    """From the keeper: a warning."""
    STDOUT = 0xFD
    STDERR = 0xFE
    STEP = 0xFF
    """From the keeper: the name of the :class:`Step` that it begins."""


class Step(enum.Enum):
    """The steps of a keeper until its node is ready. Each value is a description, and the remedy if the step hangs."""

    RECEIVE = "receiving the code", "check the network, or send less with include="
    ENTER = "entering its working directory", "check that file system, or choose another with Host(directory=...)"
    CLEAN = "removing old copies of the code", "check the file system of its TMPDIR"
    INSTALL = "installing packages", "check that its pip reaches an index, and that no other installation hangs"
    STORE = "storing the code", "check the file systems of its Python and its TMPDIR"
    MIRROR = "preparing its mirror", "check the file system of its cache"
    START = "starting its workers", "look for an import, a constructor or an initializer that waits there"


_KINDS = {kind.value: kind for kind in Kind}


class FrameError(Exception):
    """The stream contains something other than frames; the message shows it."""


def encode_frame(kind: Kind, data: bytes = b"") -> bytes:
    """Return the bytes of a frame."""
    return _HEADER.pack(kind, len(data)) + data


def encode_datagrams(datagrams: Iterable[bytes]) -> list[bytes]:
    """Return the parts of the frames of some datagrams, which are not copied."""
    return [part for data in datagrams for part in (_HEADER.pack(Kind.DATAGRAM, len(data)), data)]


def digest_of_variable(name: str) -> str:
    """Return a digest of an environment variable, by which two machines compare it; empty if it is not set."""
    value = os.environ.get(name)
    return "" if value is None else hashlib.sha256(os.fsencode(f"{name}={value}")).hexdigest()


def enlarge_pipe(descriptor: int) -> None:
    """Ask for a larger buffer, with which both ends wake less often."""
    if sys.platform == "linux":
        import fcntl  # noqa: PLC0415 - Windows lacks it

        with contextlib.suppress(OSError):
            fcntl.fcntl(descriptor, fcntl.F_SETPIPE_SZ, _PIPE_BYTES)


class FrameReader:
    """Splits a stream into frames of at most ``max_bytes``."""

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._buffer = bytearray()

    def feed(self, data: bytes | memoryview) -> list[tuple[Kind, bytes]]:
        """Return the frames that are complete with these bytes.

        Raises:
            FrameError: the stream is damaged.
        """
        self._buffer += data
        frames = []
        at = 0
        with memoryview(self._buffer) as view:
            while len(view) - at >= _HEADER.size:
                number, size = _HEADER.unpack_from(view, at)
                if number not in _KINDS or size > self._max_bytes:
                    raise FrameError(repr(bytes(view[at : at + 80])))
                end = at + _HEADER.size + size
                if end > len(view):
                    break
                frames.append((_KINDS[number], bytes(view[end - size : end])))
                at = end
        del self._buffer[:at]
        return frames
