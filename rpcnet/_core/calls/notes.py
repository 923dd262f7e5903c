"""What only its caller knows about a call; see "Notes" in docs/protocol.md."""

from __future__ import annotations

import struct
from functools import lru_cache
from typing import NamedTuple

from .bodies import Hello

UNKNOWN_DEPTH = 0xFFFF
_NOTE = struct.Struct(">BH?")
_SIZE = _NOTE.size
_MARK = 0xFF
"""No CBOR value begins with it."""
NOTE_BYTES = 4 + _SIZE
"""What precedes the arguments of a call that has a note and no metadata."""
_NOTES_KEPT = 64


class Note(NamedTuple):
    """Precedes the metadata of a call, unless it has the defaults."""

    depth: int = 0
    """How many plain handlers, on any node, have led to the call."""
    stays: bool = False
    """Whether its caller would not send it to another node."""


@lru_cache(maxsize=_NOTES_KEPT)
def encode_note(depth: int, *, stays: bool) -> bytes:
    """Return the bytes of a :class:`Note`."""
    return _NOTE.pack(_MARK, min(depth, UNKNOWN_DEPTH), stays)


def implied_note(caller: Hello) -> Note:
    """Return the note of a call that has none. A node of 0.4 relies on threads for nested calls, but marks none."""
    if caller.knows_notes:
        return Note()
    return Note(UNKNOWN_DEPTH if caller.knows_slots and caller.node_id else 0, stays=True)


def split_note(metadata: bytes, implied: Note) -> tuple[Note, bytes]:
    """Split what a frame has in the place of metadata into the note and the rest."""
    if len(metadata) < _SIZE or metadata[0] != _MARK:
        return implied, metadata
    return _decode_note(metadata[:_SIZE], implied), metadata[_SIZE:]


@lru_cache(maxsize=_NOTES_KEPT)  # Few notes differ, and a look-up is faster than a new one.
def _decode_note(encoded: bytes, implied: Note) -> Note:
    _, depth, stays = _NOTE.unpack(encoded)
    return Note(depth, stays or implied.stays)
