"""Reads the parts of a membership message, and checks each length against the bytes that are left."""

from __future__ import annotations

import struct
from collections.abc import Mapping
from typing import Any

from .messages import MessageError

AGE_BYTES = 2
"""Size of the age that precedes each *update* (news about a member) and each *refresh* (a member's sign of life)."""

ID_BYTES = 16
"""Size of a node id, with which every update begins after its age."""


def flag(value: int) -> bool:
    """Convert a byte that must be 0 or 1 to a truth value."""
    if value > 1:
        raise MessageError(f"{value} is neither 0 nor 1")
    return bool(value)


class Reader:
    """Reads a message part by part, and never beyond its end."""

    __slots__ = ("data", "position")

    def __init__(self, data: bytes) -> None:
        self.data = data
        self.position = 0
        """How many bytes were read."""

    def take(self, size: int) -> bytes:
        """Return the next ``size`` bytes."""
        end = self.position + size
        if end > len(self.data):
            raise MessageError(f"truncated: {size} bytes expected at {self.position} of {len(self.data)}")
        part = self.data[self.position : end]
        self.position = end
        return part

    def unpack(self, layout: struct.Struct) -> tuple[Any, ...]:
        """Return the next parts, which have a fixed layout."""
        position = self.position
        end = position + layout.size
        if end > len(self.data):
            raise MessageError(f"truncated: {layout.size} bytes expected at {position} of {len(self.data)}")
        self.position = end
        return layout.unpack_from(self.data, position)

    def byte(self) -> int:
        return self.take(1)[0]

    def skip_known_update(self, known: Mapping[bytes, bytes], needed: bytes) -> bool:
        """Skip the next update if the node has already merged it; return whether it was skipped.

        Gossip repeats each update many times, and skipping the copies saves decoding them. An encoded update determines
        its own length, so it is enough to check that the remaining data begins with the known update.

        Args:
            known: the encoded updates that were merged, by the id of their node.
            needed: the id of a node whose update must not be skipped.
        """
        start = self.position + AGE_BYTES
        node_id = self.data[start : start + ID_BYTES]
        encoded = known.get(node_id)
        if encoded is None or node_id == needed or not self.data.startswith(encoded, start):
            return False
        self.position = start + len(encoded)
        return True

    def flag(self) -> bool:
        """Return the next byte, which must be 0 or 1."""
        return flag(self.byte())

    def text(self) -> str:
        """Return the next string, which is one byte of length followed by UTF-8."""
        data = self.data
        start = self.position + 1
        if start > len(data) or start + data[start - 1] > len(data):
            raise MessageError(f"truncated: a string at {self.position} of {len(data)}")
        self.position = end = start + data[start - 1]
        try:
            return data[start:end].decode()
        except UnicodeDecodeError as error:
            raise MessageError(f"not UTF-8: {error}") from error

    def remaining(self) -> int:
        """Return how many bytes are left."""
        return len(self.data) - self.position

    def finish(self) -> None:
        """Check that no bytes are left."""
        if self.remaining():
            raise MessageError(f"{self.remaining()} bytes too many")
