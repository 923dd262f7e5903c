"""The messages of a chat, in the same order for all participants. This module is independent of the cluster."""

from __future__ import annotations

import bisect
from collections.abc import Iterator

import attrs
from attrs.validators import max_len

__all__ = ["MAX_ROOM", "MAX_TEXT", "History", "Message"]

MAX_ROOM = 50
MAX_TEXT = 2000
"""The maximum number of characters; longer messages are rejected by the other participants."""


@attrs.frozen(order=True)
class Message:
    """A message of a participant. Messages are ordered by their fields, beginning with the first."""

    clock: int
    """A Lamport clock: higher than the clock of every message that the author knew, so answers follow questions."""
    author: str
    boot: int
    """Identifies the start of the author's program, so that no two messages are equal."""
    room: str = attrs.field(validator=max_len(MAX_ROOM))
    text: str = attrs.field(validator=max_len(MAX_TEXT))


class History:
    """The latest messages, each once, in order. Participants that received the same messages have the same history.

    Args:
        size: the number of messages to keep; the same for all participants.
    """

    def __init__(self, size: int = 500) -> None:
        self.size = size
        self._messages: list[Message] = []

    def __iter__(self) -> Iterator[Message]:
        """Return the messages, the oldest first."""
        return iter(self._messages.copy())

    @property
    def clock(self) -> int:
        """The clock of the latest message."""
        return self._messages[-1].clock if self._messages else 0

    def add(self, message: Message) -> bool:
        """Add a message; return whether it is new: neither known, nor older than all messages in a full history."""
        place = bisect.bisect_left(self._messages, message)
        if message in self._messages[place : place + 1] or (place == 0 and len(self._messages) == self.size):
            return False
        self._messages.insert(place, message)
        if len(self._messages) > self.size:
            del self._messages[0]
        return True
