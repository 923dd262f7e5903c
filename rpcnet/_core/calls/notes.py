"""The *note* of a call: two facts that only its caller knows; see "Notes" in docs/protocol.md.

* The *depth* says how many synchronous (plain ``def``) handlers have led to the call. Each of them holds a thread while
  it waits. So a node must find extra threads for nested calls, which could otherwise wait for ever behind their own
  callers.
* A call *stays* if its caller would not send it to another node. A node that is draining before a shutdown then gains
  nothing by handing the call back.

Most calls have the default values, and carry no note. Otherwise the note is sent before the call's metadata.
"""

from __future__ import annotations

import struct
from functools import lru_cache
from typing import NamedTuple

from .bodies import Hello

MAX_DEPTH = 0xFFFF
"""The largest depth that a note can state. A deeper call is sent with this depth too."""
_NOTE = struct.Struct(">BH?")
_SIZE = _NOTE.size
_MARK = 0xFF
"""The first byte of a note. No CBOR value begins with it, so a note cannot be mistaken for metadata."""
NOTE_BYTES = 4 + _SIZE
"""The bytes that precede the arguments of a call with a note and no metadata: a length of 4 bytes, and the note."""
_NOTES_KEPT = 64


class Note(NamedTuple):
    """What a caller tells about its call."""

    depth: int = 0
    """How many plain handlers, on any node, have led to the call."""
    stays: bool = False
    """Whether the caller would not send the call to another node."""


@lru_cache(maxsize=_NOTES_KEPT)
def encode_note(depth: int, *, stays: bool) -> bytes:
    """Return the bytes of a :class:`Note`."""
    return _NOTE.pack(_MARK, min(depth, MAX_DEPTH), stays)


def implied_note(caller: Hello) -> Note:
    """Return the note that applies to a caller's calls if they carry none, given the caller's HELLO message."""
    return Note(stays=not caller.knows_notes)  # A client of one server has no other node for its calls.


def split_note(metadata: bytes, implied: Note) -> tuple[Note, bytes]:
    """Split the metadata field of a frame into the note and the real metadata; ``implied`` replaces a missing note."""
    if len(metadata) < _SIZE or metadata[0] != _MARK:
        return implied, metadata
    return _decode_note(metadata[:_SIZE], implied), metadata[_SIZE:]


@lru_cache(maxsize=_NOTES_KEPT)  # Few notes differ, and a look-up is faster than a new one.
def _decode_note(encoded: bytes, implied: Note) -> Note:
    _, depth, stays = _NOTE.unpack(encoded)
    return Note(depth, stays or implied.stays)
