"""What only its caller knows about a call; see "Notes" in docs/protocol.md."""

from __future__ import annotations

import struct
from collections.abc import Mapping
from functools import cache
from typing import NamedTuple

from .bodies import Hello, join_metadata

UNKNOWN_DEPTH = 0xFFFF
_NOTE = struct.Struct(">BH?")
_MARK = 0xFF
"""No CBOR value begins with it."""
NOTE_BYTES = 4 + _NOTE.size
"""What precedes the arguments of a call that has a note and no metadata."""
_COMMON_DEPTHS = 16


class Note(NamedTuple):
    """Precedes the metadata of a call, unless it has the defaults."""

    depth: int = 0
    """How many plain handlers, on any node, have led to the call."""
    stays: bool = False
    """Whether its caller would not send it to another node."""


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
    if len(metadata) < _NOTE.size or metadata[0] != _MARK:
        return implied, metadata
    _, depth, stays = _NOTE.unpack_from(metadata)
    return Note(depth, stays or implied.stays), metadata[_NOTE.size :]


@cache
def common_notes(implied: Note) -> Mapping[bytes, Note]:
    """Return the notes of most calls without metadata, by the first ``NOTE_BYTES`` of their bodies."""
    encoded = [encode_note(depth, stays=stays) for depth in range(_COMMON_DEPTHS) for stays in (False, True)]
    return {join_metadata(each, b""): split_note(each, implied)[0] for each in encoded}
